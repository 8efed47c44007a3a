//! Incarnations: detection of a node that runs on a stale copy of its data directory
//! (docs/contributors/design/peers.md#stale-directories-and-clocks).
//!
//! Such a node has forgotten votes and entries. If it voted, a node that is missing acknowledged entries could become
//! leader. A copy cannot detect that it is stale, so nodes remember each other's incarnations.
//!
//! A data directory records one incarnation for each start, with an age that advances while the process runs. Every
//! handshake carries this history. A peer that remembers an incarnation that is not in the history, or a greater age,
//! rejects the connection.
//!
//! Invariant: an incarnation or an age is sent to a peer only after it is durable on this node.

use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::{Mutex, MutexGuard, PoisonError};

use model::NodeId;
use serde::{Deserialize, Serialize};

use super::identity::random;
use super::{atomic_file, checked_json};

/// One run of a process on a data directory.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Incarnation {
    /// The number of the start.
    number: u64,
    /// A random ID, because a copy of the directory would reuse the same numbers.
    name: u64,
    /// The number of calls to [`Incarnations::advance`].
    age: u64,
}

/// This node's incarnation history, and the latest known incarnation of each peer.
#[derive(Debug)]
pub struct Incarnations {
    data: PathBuf,
    state: Mutex<IncarnationState>,
    /// Locked while the file is written. True once the directory is known to be stale, after which only the next
    /// process may write the file.
    is_stale: Mutex<bool>,
}

#[derive(Debug, Clone, Default, Serialize, Deserialize)]
struct IncarnationState {
    /// This node's incarnations, oldest first.
    own: Vec<Incarnation>,
    others: BTreeMap<NodeId, Incarnation>,
}

/// The result of comparing a peer's incarnations with the one that this node remembers.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum IncarnationCheck {
    /// The peer is in the same incarnation.
    Unchanged,
    /// The peer has restarted, or was not known before.
    Restarted,
    /// The peer has no record of this incarnation, so its data directory is stale.
    Stale(Incarnation),
}

impl Incarnations {
    /// Deletes the history in a data directory.
    ///
    /// # Errors
    ///
    /// If the file cannot be deleted.
    pub fn delete(data: &Path) -> io::Result<()> {
        atomic_file::remove_durably(data, FILE)
    }

    /// Starts a new incarnation. If it cannot be written, as on a full disk, the previous incarnation continues.
    ///
    /// # Errors
    ///
    /// If the file cannot be read, or the system's random number generator fails.
    pub fn start(data: &Path) -> io::Result<Self> {
        let state = match std::fs::read(data.join(FILE)) {
            // With a corrupt file the node looks like a stale copy, from which it recovers by itself.
            Ok(text) => checked_json::decode(&text).unwrap_or_else(|| {
                tracing::warn!(path = %data.join(FILE).display(), "ignoring a corrupt incarnation history");
                IncarnationState::default()
            }),
            Err(error) if error.kind() == io::ErrorKind::NotFound => IncarnationState::default(),
            Err(error) => return Err(error),
        };
        let incarnation = Incarnation::after(state.own.last().map_or(0, |last| last.number))?;
        let incarnations = Self { data: data.to_owned(), state: Mutex::new(state), is_stale: Mutex::new(false) };
        let recorded = incarnations.record(|own| {
            own.push(incarnation);
            own.drain(..own.len().saturating_sub(INCARNATIONS_MAX));
        });
        if let Err(error) = recorded {
            tracing::warn!(path = %data.join(FILE).display(), %error, "failed to record the new incarnation");
        }
        Ok(incarnations)
    }

    /// Returns this node's durable incarnation history, for the handshake.
    #[must_use]
    pub(crate) fn own_history(&self) -> Vec<Incarnation> {
        lock(&self.state).own.clone()
    }

    /// Advances the age of the current incarnation, which makes every earlier copy of the directory detectably stale.
    ///
    /// Also persists the peers' incarnations. Blocks on disk I/O.
    ///
    /// # Errors
    ///
    /// If the file cannot be written.
    pub(crate) fn advance(&self) -> io::Result<()> {
        self.record(|own| {
            own.last_mut().into_iter().for_each(|incarnation| incarnation.age = incarnation.age.saturating_add(1))
        })
    }

    /// Checks a peer's incarnation history against the remembered incarnation, and remembers the latest one.
    pub(crate) fn check_peer(&self, node: NodeId, history: &[Incarnation]) -> IncarnationCheck {
        let others = &mut lock(&self.state).others;
        let remembered = others.get(&node).copied();
        if let Some(forgotten) = remembered.filter(|remembered| !remembered.is_covered_by(history)) {
            return IncarnationCheck::Stale(forgotten);
        }
        others.extend(history.last().map(|last| (node, *last)));
        if remembered.map(|incarnation| incarnation.name) == history.last().map(|incarnation| incarnation.name) {
            IncarnationCheck::Unchanged
        } else {
            IncarnationCheck::Restarted
        }
    }

    /// Forgets the incarnations of all peers but those that `keep` accepts.
    pub(crate) fn retain(&self, keep: impl Fn(NodeId) -> bool) {
        lock(&self.state).others.retain(|node, _| keep(*node));
    }

    /// Returns whether this directory has had the incarnation. A peer's rejection may refer to an outdated handshake.
    #[must_use]
    pub(crate) fn contains(&self, incarnation: Incarnation) -> bool {
        incarnation.is_covered_by(&lock(&self.state).own)
    }

    /// Records that this directory is a stale copy. Returns false if that was already recorded. Blocks on disk I/O.
    ///
    /// `advance_epoch` must durably silence the node's replicas from its next start. Only then is the history changed,
    /// so that the peers accept the node again.
    ///
    /// # Errors
    ///
    /// If `advance_epoch` fails, or the file cannot be written.
    pub(crate) fn mark_stale(
        &self,
        forgotten: Incarnation,
        advance_epoch: impl FnOnce() -> io::Result<()>,
    ) -> io::Result<bool> {
        let mut is_stale = lock(&self.is_stale);
        if *is_stale {
            return Ok(false);
        }
        advance_epoch()?;
        let mut state = lock(&self.state).clone();
        let last = state.own.last().map_or(0, |last| last.number).max(forgotten.number);
        // Skip ahead, because a third node may remember later incarnations.
        state.own = vec![Incarnation::after(last.saturating_add(INCARNATIONS_MAX as u64))?];
        self.write(&state)?;
        *is_stale = true;
        Ok(true)
    }

    fn record(&self, change: impl FnOnce(&mut Vec<Incarnation>)) -> io::Result<()> {
        let is_stale = lock(&self.is_stale);
        if !*is_stale {
            let mut next = lock(&self.state).clone();
            change(&mut next.own);
            self.write(&next)?;
            lock(&self.state).own = next.own;
        }
        Ok(())
    }

    fn write(&self, state: &IncarnationState) -> io::Result<()> {
        atomic_file::write_atomically(&self.data, FILE, &checked_json::encode(state)?)
    }
}

impl Incarnation {
    fn after(number: u64) -> io::Result<Self> {
        Ok(Self { number: number.saturating_add(1), name: u64::from_le_bytes(random()?), age: 0 })
    }

    /// Returns whether this incarnation is in `history`, or is older than all of it.
    fn is_covered_by(self, history: &[Self]) -> bool {
        history.first().is_some_and(|first| self.number < first.number)
            || history.iter().any(|incarnation| incarnation.name == self.name && incarnation.age >= self.age)
    }
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

const FILE: &str = "lives.json";
/// Maximum length of the history. An older incarnation that a peer remembers is assumed to be genuine.
const INCARNATIONS_MAX: usize = 64;

#[cfg(test)]
mod tests {
    use tempfile::TempDir;

    use super::*;

    const NODE: NodeId = NodeId(u64::MAX);

    fn dirs<const N: usize>() -> [TempDir; N] {
        [(); N].map(|()| tempfile::tempdir().expect("a directory"))
    }

    fn start(dir: &TempDir) -> Incarnations {
        Incarnations::start(dir.path()).expect("begun")
    }

    #[test]
    fn peer_is_accepted_after_any_number_of_restarts() {
        let [node, other] = dirs();
        let other = start(&other);
        for unseen_count in [0, 1, INCARNATIONS_MAX - 1, INCARNATIONS_MAX] {
            (0..unseen_count).for_each(|_| drop(start(&node)));
            let incarnations = start(&node);
            assert_eq!(other.check_peer(NODE, &incarnations.own_history()), IncarnationCheck::Restarted);
            incarnations.advance().expect("recorded");
            assert_eq!(other.check_peer(NODE, &incarnations.own_history()), IncarnationCheck::Unchanged);
        }
    }

    #[test]
    fn stale_copy_is_rejected_until_it_restarts_in_a_new_epoch() {
        let [node, copy_dir, other_dir] = dirs();
        let incarnations = start(&node);
        let other = start(&other_dir);
        std::fs::copy(node.path().join(FILE), copy_dir.path().join(FILE)).expect("copied");
        incarnations.advance().expect("recorded");
        other.check_peer(NODE, &incarnations.own_history());
        other.advance().expect("recorded");
        let copy = start(&copy_dir);
        let other = start(&other_dir);
        let IncarnationCheck::Stale(forgotten) = other.check_peer(NODE, &copy.own_history()) else {
            panic!("the copy is stale")
        };
        assert!(incarnations.contains(forgotten) && !copy.contains(forgotten));
        assert!(copy.mark_stale(forgotten, || Err(io::ErrorKind::StorageFull.into())).is_err());
        let restarted = start(&copy_dir).own_history();
        assert_eq!(other.check_peer(NODE, &restarted), IncarnationCheck::Stale(forgotten), "the epoch is unchanged");
        assert!(copy.mark_stale(forgotten, || Ok(())).expect("recorded"));
        copy.advance().expect("nothing is written");
        assert_eq!(
            other.check_peer(NODE, &copy.own_history()),
            IncarnationCheck::Stale(forgotten),
            "this process is still a voter"
        );
        assert_eq!(other.check_peer(NODE, &start(&copy_dir).own_history()), IncarnationCheck::Restarted);
        assert!(
            matches!(other.check_peer(NODE, &start(&node).own_history()), IncarnationCheck::Stale(_)),
            "now the original is stale"
        );
    }
}
