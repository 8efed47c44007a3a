//! The nodes of a cluster change: one is lost for good, and another takes its place (`millrace cluster replace`), or there are more of them, or fewer.
//! Each records that while it serves, and listens to the lost one no more; the rest is in force after its next start.

use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Mutex, PoisonError};

use replication::ReplicaId;

use super::membership::{Mark, Membership};

/// What has changed since this node was started.
#[derive(Debug)]
pub(crate) struct Change {
    data: PathBuf,
    /// 0: nobody.
    lost: AtomicU64,
    /// Held while something is recorded: others may come through other fronts.
    recording: Mutex<()>,
}

impl Change {
    /// None yet. `data` is the data directory.
    #[must_use]
    pub(crate) fn none(data: &Path) -> Self {
        Self { data: data.to_owned(), lost: AtomicU64::new(0), recording: Mutex::new(()) }
    }

    /// Whether a node is none of the cluster any more.
    #[must_use]
    pub(crate) fn is_lost(&self, node: ReplicaId) -> bool {
        self.lost.load(Ordering::Acquire) == node.0
    }

    /// Whether a node is part of the cluster as that is recorded, for all that is known.
    #[must_use]
    pub(crate) fn has_place(&self, node: ReplicaId) -> bool {
        Membership::load(&self.data).ok().flatten().is_none_or(|recorded| recorded.member(node).is_some())
    }

    /// Records what the cluster is from now on. `now` is in force.
    ///
    /// # Errors
    /// When it does not follow from what is in force, or cannot be recorded. The text is for the operator.
    pub(crate) fn take(&self, now: &Membership, next: &Membership) -> Result<(), String> {
        let _recording = self.recording.lock().unwrap_or_else(PoisonError::into_inner);
        let recorded = Membership::load(&self.data)?;
        if recorded.as_ref() == Some(next) {
            return Ok(());
        }
        if recorded.as_ref() != Some(now) {
            return Err("it has recorded another change, which is in force after its next start".to_owned());
        }
        let lost = now.lost_by(next);
        if lost.is_none() && !now.leads_to(next) {
            return Err("that does not follow from what it knows of the cluster".to_owned());
        }
        next.record(&self.data).map_err(|error| format!("it cannot record it: {error}"))?;
        if let Some(lost) = lost {
            self.lost.store(lost.0, Ordering::Release);
        }
        Ok(())
    }

    /// Whether it would begin without a say, as it has taken the place of another.
    #[must_use]
    pub(crate) fn newcomer(&self) -> Mark {
        Mark::newcomer(&self.data)
    }

    /// Whether it would begin without a say, as a part of its log was damaged.
    #[must_use]
    pub(crate) fn damaged(&self) -> Mark {
        Mark::damaged(&self.data)
    }

    /// Those of both that are there.
    #[must_use]
    pub(crate) fn unsettled(&self) -> Vec<Mark> {
        [self.newcomer(), self.damaged()].into_iter().filter(Mark::is_there).collect()
    }

    /// Whether the others have no vote of their own yet.
    #[must_use]
    pub(crate) fn first(&self) -> Mark {
        Mark::first(&self.data)
    }
}
