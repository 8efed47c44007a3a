//! Whether a node runs on an old copy of its directory. It has forgotten votes and entries then, and with its old say somebody could come to lead who
//! lacks what was acknowledged. A copy cannot know that it is one, so nodes remember each other (docs/adr/0026).
//!
//! A directory records its *lives*, one for each start, and how old each has become. Every link begins with them. Whoever has been told of a life
//! that is not among them, or of a greater age, refuses the link.
//!
//! Invariant: nobody is told of a life or an age before it is durable here.

use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::{Mutex, MutexGuard, PoisonError};

use serde::{Deserialize, Serialize};

use super::identity::random;
use super::membership::{Mark, NodeId};
use super::whole_file;

/// The time of one process on a directory.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Life {
    /// Counts the starts.
    number: u64,
    /// Random: a copy gives the same numbers again.
    name: u64,
    /// Counts [`Lives::grow_older`].
    age: u64,
}

/// Those of this directory, and the last of each other node.
#[derive(Debug)]
pub(crate) struct Lives {
    data: PathBuf,
    known: Mutex<Known>,
    /// Held while the file is written. True once this is known to be an old copy: then the file is the next process's.
    is_over: Mutex<bool>,
}

#[derive(Debug, Clone, Default, Serialize, Deserialize)]
struct Known {
    /// In order.
    own: Vec<Life>,
    others: BTreeMap<NodeId, Life>,
}

/// How the lives of another node go with what it has told before.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Met {
    /// It lives on.
    Again,
    /// It has begun since.
    Anew,
    /// It knows nothing of this.
    Forgetful(Life),
}

impl Lives {
    /// Begins a life. On a full disk the last one goes on.
    ///
    /// # Errors
    /// When the system refuses to read what was recorded, or has no randomness.
    pub(crate) fn begin(data: &Path) -> io::Result<Self> {
        let known = match std::fs::read(data.join(FILE)) {
            // With a damaged one it is taken for an old copy, which heals.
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
            tracing::warn!("cannot record this start in {}: {error}", data.join(FILE).display());
        }
        Ok(lives)
    }

    /// What others are told.
    #[must_use]
    pub(super) fn own(&self) -> Vec<Life> {
        lock(&self.known).own.clone()
    }

    /// From now on a copy that was made before is an old one. What others have told is durable, too. It blocks.
    ///
    /// # Errors
    /// When the system refuses.
    pub(super) fn grow_older(&self) -> io::Result<()> {
        self.record(|own| own.last_mut().into_iter().for_each(|life| life.age = life.age.saturating_add(1)))
    }

    /// Another node tells its lives.
    pub(super) fn meet(&self, node: NodeId, lives: &[Life]) -> Met {
        let others = &mut lock(&self.known).others;
        let before = others.get(&node).copied();
        if let Some(forgotten) = before.filter(|before| !before.is_among(lives)) {
            return Met::Forgetful(forgotten);
        }
        others.extend(lives.last().map(|last| (node, *last)));
        if before.map(|life| life.name) == lives.last().map(|life| life.name) { Met::Again } else { Met::Anew }
    }

    /// Whether this directory has had such a life. An answer may be to what was said before it grew older.
    #[must_use]
    pub(super) fn has_had(&self, life: Life) -> bool {
        life.is_among(&lock(&self.known).own)
    }

    /// This is an old copy. From its next start on it has no say until it has all again, and so the others may listen to it. It blocks. False
    /// when that was known.
    ///
    /// # Errors
    /// When the system refuses.
    pub(super) fn own_up(&self, forgotten: Life) -> io::Result<bool> {
        let mut is_over = lock(&self.is_over);
        if *is_over {
            return Ok(false);
        }
        Mark::damaged(&self.data).begin()?;
        let mut known = lock(&self.known).clone();
        let last = known.own.last().map_or(0, |last| last.number).max(forgotten.number);
        // A third node may know of some more.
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

    /// Whether whoever has had these lives knows of this one.
    fn is_among(self, lives: &[Self]) -> bool {
        lives.first().is_some_and(|first| self.number < first.number)
            || lives.iter().any(|life| life.name == self.name && life.age >= self.age)
    }
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

const FILE: &str = "lives.json";
/// Earlier ones are forgotten, and whatever somebody remembers of that time is taken for true.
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
        let Met::Forgetful(forgotten) = other.meet(NODE, &copy.own()) else { panic!("it is an old copy") };
        assert!(lives.has_had(forgotten) && !copy.has_had(forgotten));
        assert!(copy.own_up(forgotten).expect("recorded") && Mark::damaged(copy_dir.path()).is_there());
        copy.grow_older().expect("nothing is written");
        assert_eq!(other.meet(NODE, &copy.own()), Met::Forgetful(forgotten), "this process has its old say");
        assert_eq!(other.meet(NODE, &begin(&copy_dir).own()), Met::Anew);
        assert!(matches!(other.meet(NODE, &begin(&node).own()), Met::Forgetful(_)), "now the first one is old");
    }
}
