//! Incarnations: detection of a node that runs on a stale copy of its data directory (ADR 0026).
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

use serde::{Deserialize, Serialize};

use super::identity::random;
use super::membership::{Mark, NodeId};
use super::whole_file;

/// One run of a process on a data directory.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Life {
    /// The number of the start.
    number: u64,
    /// A random ID, because a copy of the directory would reuse the same numbers.
    name: u64,
    /// The number of calls to [`Lives::grow_older`].
    age: u64,
}

/// This node's incarnation history, and the latest known incarnation of each peer.
#[derive(Debug)]
pub(crate) struct Lives {
    data: PathBuf,
    known: Mutex<Known>,
    /// Locked while the file is written. True once the directory is known to be stale, after which only the next
    /// process may write the file.
    is_over: Mutex<bool>,
}

#[derive(Debug, Clone, Default, Serialize, Deserialize)]
struct Known {
    /// This node's incarnations, oldest first.
    own: Vec<Life>,
    others: BTreeMap<NodeId, Life>,
}

/// The result of comparing a peer's incarnations with the one that this node remembers.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Met {
    /// The peer is in the same incarnation.
    Again,
    /// The peer has restarted, or was not known before.
    Anew,
    /// The peer has no record of this incarnation, so its data directory is stale.
    Forgetful(Life),
}

impl Lives {
    /// Starts a new incarnation. If it cannot be written, as on a full disk, the previous incarnation continues.
    ///
    /// # Errors
    ///
    /// If the file cannot be read, or the system's random number generator fails.
    pub(crate) fn begin(data: &Path) -> io::Result<Self> {
        let known = match std::fs::read(data.join(FILE)) {
            // With a corrupt file the node looks like a stale copy, from which it recovers by itself.
            Ok(text) => serde_json::from_slice(&text).unwrap_or_default(),
            Err(error) if error.kind() == io::ErrorKind::NotFound => Known::default(),
            Err(error) => return Err(error),
        };
        let life = Life::behind(known.own.last().map_or(0, |last| last.number))?;
        let lives = Self { data: data.to_owned(), known: Mutex::new(known), is_over: Mutex::new(false) };
        let begun = lives.record(|own| {
            own.push(life);
            own.drain(..own.len().saturating_sub(LIVES_MAX));
        });
        if let Err(error) = begun {
            tracing::warn!(path = %data.join(FILE).display(), %error, "failed to record the new incarnation");
        }
        Ok(lives)
    }

    /// Returns this node's durable incarnation history, for the handshake.
    #[must_use]
    pub(super) fn own(&self) -> Vec<Life> {
        lock(&self.known).own.clone()
    }

    /// Advances the age of the current incarnation, which makes every earlier copy of the directory detectably stale.
    ///
    /// Also persists the peers' incarnations. Blocks on disk I/O.
    ///
    /// # Errors
    ///
    /// If the file cannot be written.
    pub(super) fn grow_older(&self) -> io::Result<()> {
        self.record(|own| own.last_mut().into_iter().for_each(|life| life.age = life.age.saturating_add(1)))
    }

    /// Checks a peer's incarnation history against the remembered incarnation, and remembers the latest one.
    pub(super) fn meet(&self, node: NodeId, lives: &[Life]) -> Met {
        let others = &mut lock(&self.known).others;
        let before = others.get(&node).copied();
        if let Some(forgotten) = before.filter(|before| !before.is_among(lives)) {
            return Met::Forgetful(forgotten);
        }
        others.extend(lives.last().map(|last| (node, *last)));
        if before.map(|life| life.name) == lives.last().map(|life| life.name) { Met::Again } else { Met::Anew }
    }

    /// Returns whether this directory has had the incarnation. A peer's rejection may refer to an outdated handshake.
    #[must_use]
    pub(super) fn has_had(&self, life: Life) -> bool {
        life.is_among(&lock(&self.known).own)
    }

    /// Records that this directory is a stale copy. Returns false if that was already recorded. Blocks on disk I/O.
    ///
    /// From its next start the node is non-voting until it has caught up, so its peers can safely accept it again.
    ///
    /// # Errors
    ///
    /// If the marker or the file cannot be written.
    pub(super) fn own_up(&self, forgotten: Life) -> io::Result<bool> {
        let mut is_over = lock(&self.is_over);
        if *is_over {
            return Ok(false);
        }
        Mark::damaged(&self.data).begin()?;
        let mut known = lock(&self.known).clone();
        let last = known.own.last().map_or(0, |last| last.number).max(forgotten.number);
        // Skip ahead, because a third node may remember later incarnations.
        known.own = vec![Life::behind(last.saturating_add(LIVES_MAX as u64))?];
        self.write(&known)?;
        *is_over = true;
        Ok(true)
    }

    fn record(&self, change: impl FnOnce(&mut Vec<Life>)) -> io::Result<()> {
        let is_over = lock(&self.is_over);
        if !*is_over {
            let mut next = lock(&self.known).clone();
            change(&mut next.own);
            self.write(&next)?;
            lock(&self.known).own = next.own;
        }
        Ok(())
    }

    fn write(&self, known: &Known) -> io::Result<()> {
        whole_file::put(&self.data, FILE, &serde_json::to_string(known)?)
    }
}

impl Life {
    fn behind(number: u64) -> io::Result<Self> {
        Ok(Self { number: number.saturating_add(1), name: u64::from_le_bytes(random()?), age: 0 })
    }

    /// Returns whether this incarnation is in `history`, or is older than all of it.
    fn is_among(self, lives: &[Self]) -> bool {
        lives.first().is_some_and(|first| self.number < first.number)
            || lives.iter().any(|life| life.name == self.name && life.age >= self.age)
    }
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

const FILE: &str = "lives.json";
/// Maximum length of the history. An older incarnation that a peer remembers is assumed to be genuine.
const LIVES_MAX: usize = 64;

#[cfg(test)]
mod tests {
    use tempfile::TempDir;

    use super::*;

    const NODE: NodeId = NodeId(u64::MAX);

    fn dirs<const N: usize>() -> [TempDir; N] {
        [(); N].map(|()| tempfile::tempdir().expect("a directory"))
    }

    fn begin(dir: &TempDir) -> Lives {
        Lives::begin(dir.path()).expect("begun")
    }

    #[test]
    fn a_node_is_known_again_however_often_it_has_begun_meanwhile() {
        let [node, other] = dirs();
        let other = begin(&other);
        for unseen_count in [0, 1, LIVES_MAX - 1, LIVES_MAX] {
            (0..unseen_count).for_each(|_| drop(begin(&node)));
            let lives = begin(&node);
            assert_eq!(other.meet(NODE, &lives.own()), Met::Anew);
            lives.grow_older().expect("recorded");
            assert_eq!(other.meet(NODE, &lives.own()), Met::Again);
        }
    }

    #[test]
    fn a_copy_of_a_running_node_is_refused_until_it_has_begun_without_a_say() {
        let [node, copy_dir, other_dir] = dirs();
        let (lives, other) = (begin(&node), begin(&other_dir));
        std::fs::copy(node.path().join(FILE), copy_dir.path().join(FILE)).expect("copied");
        lives.grow_older().expect("recorded");
        other.meet(NODE, &lives.own());
        other.grow_older().expect("recorded");
        let (copy, other) = (begin(&copy_dir), begin(&other_dir));
        let Met::Forgetful(forgotten) = other.meet(NODE, &copy.own()) else { panic!("the copy is stale") };
        assert!(lives.has_had(forgotten) && !copy.has_had(forgotten));
        assert!(copy.own_up(forgotten).expect("recorded") && Mark::damaged(copy_dir.path()).is_there());
        copy.grow_older().expect("nothing is written");
        assert_eq!(other.meet(NODE, &copy.own()), Met::Forgetful(forgotten), "this process is still a voter");
        assert_eq!(other.meet(NODE, &begin(&copy_dir).own()), Met::Anew);
        assert!(matches!(other.meet(NODE, &begin(&node).own()), Met::Forgetful(_)), "now the original is stale");
    }
}
