//! The nodes of a cluster change: one is lost for good, and another takes its place (`millrace cluster replace`), or there are more of them, or fewer.
//! Each records that while it serves, and listens to the lost one no more; the rest is in force after its next start.

use std::path::{Path, PathBuf};
use std::sync::{Mutex, OnceLock, PoisonError};

use replication::PeerFilter;

use super::membership::{Mark, Membership};

/// What has changed since this node was started.
#[derive(Debug)]
pub(crate) struct Change {
    data: PathBuf,
    /// The filter that applies until a change is recorded.
    initial_filter: PeerFilter,
    /// The recorded change and the filter that follows from it. A process records at most one change.
    recorded: OnceLock<(Membership, PeerFilter)>,
    /// Held while something is recorded: others may come through other fronts.
    recording: Mutex<()>,
}

impl Change {
    /// Returns the state of a node that has started with the membership `active`. `data` is the data directory.
    #[must_use]
    pub(crate) fn none(data: &Path, active: &Membership) -> Self {
        let mut initial_filter = PeerFilter::new(&active.configuration());
        // The origin counts the learners' votes before they record that step (ADR 0018). This is safe because the
        // origin is the only voter, and therefore the first node to record any other step.
        if let Some(grown) = active.grown() {
            initial_filter.record(&grown.configuration());
        }
        Self { data: data.to_owned(), initial_filter, recorded: OnceLock::new(), recording: Mutex::new(()) }
    }

    /// Returns the filter that decides which peers this node receives messages from.
    #[must_use]
    pub(crate) fn filter(&self) -> &PeerFilter {
        self.recorded.get().map_or(&self.initial_filter, |(_, filter)| filter)
    }

    /// Returns the membership that this node has recorded for its next start, if it differs from the active one.
    #[must_use]
    pub(crate) fn next(&self) -> Option<&Membership> {
        self.recorded.get().map(|(next, _)| next)
    }

    /// Records what the cluster is from now on. `now` is in force.
    ///
    /// # Errors
    /// When it does not follow from what is in force, or cannot be recorded. The text is for the operator.
    pub(crate) fn take(&self, now: &Membership, next: &Membership) -> Result<(), String> {
        let _recording = self.recording.lock().unwrap_or_else(PoisonError::into_inner);
        let recorded = Membership::load(&self.data)?;
        let is_recorded = recorded.as_ref() == Some(next);
        if is_recorded && now == next {
            return Ok(());
        }
        if !is_recorded && recorded.as_ref() != Some(now) {
            return Err(format!("it has recorded a different membership change. {FINISH_OTHER_CHANGE}"));
        }
        if !now.precedes(next) {
            let (active, next) = (now.configuration().id(), next.configuration().id());
            return Err(format!(
                "configuration {next} cannot follow its configuration {active}. {FINISH_OTHER_CHANGE}"
            ));
        }
        // A retry writes the file again, because an attempt can fail between the rename and the directory sync.
        next.record(&self.data).map_err(|error| format!("it cannot record it: {error}"))?;
        self.recorded.get_or_init(|| {
            let mut filter = self.initial_filter.clone();
            filter.record(&next.configuration());
            (next.clone(), filter)
        });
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

const FINISH_OTHER_CHANGE: &str = "Finish the interrupted `millrace cluster` command first, by running it on that node";
