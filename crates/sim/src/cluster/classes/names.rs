//! Linearizability checker for the operations on one stream name (Herlihy and Wing, 1990).
//!
//! The model state is either no stream, or a stream with a class and a length. The checker makes one pass over the
//! history and tracks every possible state, each with the set of concurrent operations that have already taken effect.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use model::config::MeteredClass;

use crate::violation::{ScenarioViolation, violation};

/// Observations by name, each with its logical start and end time.
#[derive(Default)]
pub(super) struct NameHistories(BTreeMap<usize, Vec<(Range<u64>, Observation)>>);

/// The result of an operation as its client observed it. Each batch has one record.
#[derive(Debug, Clone, Copy)]
pub(super) enum Observation {
    Created(MeteredClass),
    /// A record was appended at this sequence number.
    Appended(u64),
    Deleted,
    Missing,
    Exists,
    HasClass(MeteredClass),
    EndsAt(u64),
    MayCreate(MeteredClass),
    MayAppend,
    MayDelete,
}

/// Class and length of the stream, or `None` if it does not exist.
type NameState = Option<(MeteredClass, u64)>;

impl Observation {
    /// Returns the state after this operation, or `None` if the operation is impossible in `state`.
    fn apply(self, state: NameState) -> Option<NameState> {
        match (self, state) {
            (Self::Created(class) | Self::MayCreate(class), None) => Some(Some((class, 0))),
            (Self::Appended(at), Some((class, len))) => (at == len).then_some(Some((class, len + 1))),
            (Self::MayAppend, Some((class, len))) => Some(Some((class, len + 1))),
            (Self::Deleted | Self::MayDelete, _) | (Self::Missing, None) => Some(None),
            (Self::Exists, Some(_)) => Some(state),
            (Self::HasClass(observed), Some((class, _))) => (observed == class).then_some(state),
            (Self::EndsAt(observed), Some((_, len))) => (observed == len).then_some(state),
            (Self::Created(_) | Self::MayCreate(_) | Self::Missing, Some(_))
            | (Self::Appended(_) | Self::MayAppend | Self::Exists | Self::HasClass(_) | Self::EndsAt(_), None) => None,
        }
    }

    const fn is_definite(self) -> bool {
        !matches!(self, Self::MayCreate(_) | Self::MayAppend | Self::MayDelete)
    }
}

impl NameHistories {
    pub(super) fn record(&mut self, name: usize, interval: Range<u64>, observation: Observation) {
        self.0.entry(name).or_default().push((interval, observation));
    }

    pub(super) fn verify(&self) -> Result<(), ScenarioViolation> {
        self.0.iter().try_for_each(|(name, observations)| {
            verify(observations).map_err(|message| violation!("s{name}: {message}"))
        })
    }
}

fn verify(observations: &[(Range<u64>, Observation)]) -> Result<(), ScenarioViolation> {
    let mut moments: Vec<_> =
        (0..).zip(observations).flat_map(|(at, (interval, _))| [(interval.start, at), (interval.end, at)]).collect();
    moments.sort_unstable();
    let mut open = Vec::new();
    let mut candidates = BTreeSet::from([(None, BTreeSet::new())]);
    for (moment, at) in moments {
        let (interval, observation): &(Range<u64>, Observation) = &observations[at];
        if moment == interval.start {
            open.push(at);
            continue;
        }
        let mut frontier: Vec<_> = candidates.iter().cloned().collect();
        while let Some((state, done)) = frontier.pop() {
            let undone = open.iter().filter(|other| !done.contains(*other));
            // Among equivalent indefinite operations, try only the one that ends first. Otherwise the number of subsets
            // explodes.
            for other in undone
                .clone()
                .filter(|other| !undone.clone().any(|rival| is_before(&observations[*rival], &observations[**other])))
            {
                let Some(next) = observations[*other].1.apply(state) else { continue };
                let candidate = (next, done.iter().chain([other]).copied().collect());
                frontier.extend(candidates.insert(candidate.clone()).then_some(candidate));
            }
        }
        open.retain(|other| *other != at);
        let states: BTreeSet<_> = candidates.iter().map(|(state, _)| *state).collect();
        let survives = |(state, mut done): (NameState, BTreeSet<usize>)| {
            (done.remove(&at) || !observation.is_definite()).then_some((state, done))
        };
        candidates = candidates.into_iter().filter_map(survives).collect();
        if candidates.is_empty() {
            return Err(violation!(
                "a client observed {observation:?} during {interval:?}, but the possible states are {states:?}"
            ));
        }
    }
    Ok(())
}

fn is_before(
    (interval, observation): &(Range<u64>, Observation),
    (other_interval, other): &(Range<u64>, Observation),
) -> bool {
    matches!((observation, other), (Observation::MayAppend, Observation::MayAppend))
        && interval.end < other_interval.end
}

#[cfg(test)]
mod tests {
    use super::Observation::{Appended, Created, Deleted, EndsAt, MayAppend, Missing};
    use super::*;

    const NEW: (Range<u64>, Observation) = (0..1, Created(MeteredClass::Express));

    #[test]
    fn only_overlapping_operations_may_be_reordered() {
        assert!(verify(&[NEW, (2..5, Appended(0)), (3..4, EndsAt(0))]).is_ok());
        assert!(verify(&[NEW, (2..3, Appended(0)), (4..5, EndsAt(0))]).is_err());
        assert!(verify(&[NEW, (2..9, Deleted), (3..4, Missing), (5..6, EndsAt(0))]).is_err());
        assert!(verify(&[NEW, (2..3, NEW.1)]).is_err());
    }

    #[test]
    fn indefinite_append_takes_effect_at_most_once() {
        let read =
            |first, second| verify(&[NEW, (2..3, MayAppend), (4..5, EndsAt(first)), (6..7, EndsAt(second))]).is_ok();
        assert_eq!([read(0, 0), read(1, 1), read(0, 1), read(1, 0), read(2, 2)], [true, true, false, false, false]);
    }
}
