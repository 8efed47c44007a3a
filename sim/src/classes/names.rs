//! Linearizability checker for the operations on one stream name (Herlihy and Wing, 1990).
//!
//! The model state is either no stream, or a stream with a class and a length. The checker makes one pass over the
//! history and tracks every possible state, each with the set of concurrent operations that have already taken effect.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use model::config::MeteredClass;

use super::Broken;

/// Observations by name, each with its logical start and end time.
#[derive(Default)]
pub(super) struct Names(BTreeMap<usize, Vec<(Range<u64>, Deed)>>);

/// The result of an operation as its client observed it. Each batch has one record.
#[derive(Debug, Clone, Copy)]
pub(super) enum Deed {
    Created(MeteredClass),
    /// A record was appended at this sequence number.
    Appended(u64),
    Deleted,
    Missing,
    Exists,
    IsOf(MeteredClass),
    EndsAt(u64),
    MayCreate(MeteredClass),
    MayAppend,
    MayDelete,
}

/// Class and length of the stream, or `None` if it does not exist.
type State = Option<(MeteredClass, u64)>;

impl Deed {
    /// Returns the state after this operation, or `None` if the operation is impossible in `state`.
    fn on(self, state: State) -> Option<State> {
        match (self, state) {
            (Self::Created(class) | Self::MayCreate(class), None) => Some(Some((class, 0))),
            (Self::Appended(at), Some((class, len))) => (at == len).then_some(Some((class, len + 1))),
            (Self::MayAppend, Some((class, len))) => Some(Some((class, len + 1))),
            (Self::Deleted | Self::MayDelete, _) | (Self::Missing, None) => Some(None),
            (Self::Exists, Some(_)) => Some(state),
            (Self::IsOf(said), Some((class, _))) => (said == class).then_some(state),
            (Self::EndsAt(said), Some((_, len))) => (said == len).then_some(state),
            (Self::Created(_) | Self::MayCreate(_) | Self::Missing, Some(_))
            | (Self::Appended(_) | Self::MayAppend | Self::Exists | Self::IsOf(_) | Self::EndsAt(_), None) => None,
        }
    }

    const fn is_sure(self) -> bool {
        !matches!(self, Self::MayCreate(_) | Self::MayAppend | Self::MayDelete)
    }
}

impl Names {
    pub(super) fn note(&mut self, name: usize, during: Range<u64>, deed: Deed) {
        self.0.entry(name).or_default().push((during, deed));
    }

    pub(super) fn prove(&self) -> Result<(), Broken> {
        self.0.iter().try_for_each(|(name, deeds)| prove(deeds).map_err(|what| format!("s{name}: {what}")))
    }
}

fn prove(deeds: &[(Range<u64>, Deed)]) -> Result<(), Broken> {
    let mut moments: Vec<_> =
        (0..).zip(deeds).flat_map(|(at, (during, _))| [(during.start, at), (during.end, at)]).collect();
    moments.sort_unstable();
    let (mut open, mut worlds) = (Vec::new(), BTreeSet::from([(None, BTreeSet::new())]));
    for (moment, at) in moments {
        let (during, deed): &(Range<u64>, Deed) = &deeds[at];
        if moment == during.start {
            open.push(at);
            continue;
        }
        let mut unseen: Vec<_> = worlds.iter().cloned().collect();
        while let Some((state, done)) = unseen.pop() {
            let undone = open.iter().filter(|other| !done.contains(*other));
            // Among equivalent indefinite operations, try only the one that ends first. Otherwise the number of subsets
            // explodes.
            for other in
                undone.clone().filter(|other| !undone.clone().any(|rival| is_before(&deeds[*rival], &deeds[**other])))
            {
                let Some(next) = deeds[*other].1.on(state) else { continue };
                let world = (next, done.iter().chain([other]).copied().collect());
                unseen.extend(worlds.insert(world.clone()).then_some(world));
            }
        }
        open.retain(|other| *other != at);
        let states: BTreeSet<_> = worlds.iter().map(|(state, _)| *state).collect();
        let lives = |(state, mut done): (State, BTreeSet<usize>)| {
            (done.remove(&at) || !deed.is_sure()).then_some((state, done))
        };
        worlds = worlds.into_iter().filter_map(lives).collect();
        if worlds.is_empty() {
            return Err(format!("a client observed {deed:?} during {during:?}, but the possible states are {states:?}"));
        }
    }
    Ok(())
}

fn is_before((during, deed): &(Range<u64>, Deed), (other_during, other): &(Range<u64>, Deed)) -> bool {
    matches!((deed, other), (Deed::MayAppend, Deed::MayAppend)) && during.end < other_during.end
}

#[cfg(test)]
mod tests {
    use super::Deed::{Appended, Created, Deleted, EndsAt, MayAppend, Missing};
    use super::*;

    const NEW: (Range<u64>, Deed) = (0..1, Created(MeteredClass::Express));

    #[test]
    fn what_overlaps_may_be_in_any_order_and_nothing_else() {
        assert!(prove(&[NEW, (2..5, Appended(0)), (3..4, EndsAt(0))]).is_ok());
        assert!(prove(&[NEW, (2..3, Appended(0)), (4..5, EndsAt(0))]).is_err());
        assert!(prove(&[NEW, (2..9, Deleted), (3..4, Missing), (5..6, EndsAt(0))]).is_err());
        assert!(prove(&[NEW, (2..3, NEW.1)]).is_err());
    }

    #[test]
    fn what_may_have_happened_has_once_or_never() {
        let read =
            |first, second| prove(&[NEW, (2..3, MayAppend), (4..5, EndsAt(first)), (6..7, EndsAt(second))]).is_ok();
        assert_eq!([read(0, 0), read(1, 1), read(0, 1), read(1, 0), read(2, 2)], [true, true, false, false, false]);
    }
}
