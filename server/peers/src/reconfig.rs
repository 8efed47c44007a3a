//! Membership changes on a running node: replacing, adding or removing a member.
//!
//! A node records the new membership while it serves, and immediately fences any node that was removed or replaced. The
//! rest of the change takes effect at its next start.

use std::path::{Path, PathBuf};
use std::sync::{Mutex, OnceLock, PoisonError};

use anyhow::{Context as _, bail};
use replication::PeerFilter;

use super::membership::{MarkerFile, Membership};

/// The membership change that this node has recorded since it started, if any.
#[derive(Debug)]
pub struct Reconfiguration {
    data: PathBuf,
    /// The filter that applies until a change is recorded.
    initial_filter: PeerFilter,
    /// The recorded change and the filter that follows from it. A process records at most one change.
    recorded: OnceLock<(Membership, PeerFilter)>,
    /// Serializes recording, because requests can arrive on several workers.
    recording: Mutex<()>,
    has_started_as_origin: bool,
}

impl Reconfiguration {
    /// Returns the state of a node that has started with the membership `active`. `data` is the data directory.
    #[must_use]
    pub fn new(data: &Path, active: &Membership) -> Self {
        let mut initial_filter = PeerFilter::new(&active.configuration());
        // The origin counts the learners' votes before they record that step (ADR 0018). This is safe because the
        // origin is the only voter, and therefore the first node to record any other step.
        if let Some(promoted) = active.with_origin_promotion() {
            initial_filter.record(&promoted.configuration());
        }
        Self {
            data: data.to_owned(),
            initial_filter,
            recorded: OnceLock::new(),
            recording: Mutex::new(()),
            has_started_as_origin: MarkerFile::origin(data).exists(),
        }
    }

    /// Returns the filter that decides which peers this node receives messages from.
    #[must_use]
    pub fn filter(&self) -> &PeerFilter {
        self.recorded.get().map_or(&self.initial_filter, |(_, filter)| filter)
    }

    /// Returns the membership that this node has recorded for its next start, if it differs from the active one.
    #[must_use]
    pub fn next(&self) -> Option<&Membership> {
        self.recorded.get().map(|(next, _)| next)
    }

    /// Durably records `next` as the membership for the next start. `current` is the active membership.
    ///
    /// # Errors
    ///
    /// A message for the operator, if `next` is not a valid step from `current` or cannot be written.
    pub fn record_next(&self, current: &Membership, next: &Membership) -> anyhow::Result<()> {
        let _recording = self.recording.lock().unwrap_or_else(PoisonError::into_inner);
        let recorded = Membership::load(&self.data)?;
        let is_recorded = recorded.as_ref() == Some(next);
        if is_recorded && current == next {
            return Ok(());
        }
        if !is_recorded && recorded.as_ref() != Some(current) {
            bail!("the node has recorded a different membership change. {FINISH_OTHER_CHANGE}");
        }
        if !current.precedes(next) {
            let (active, next) = (current.configuration().id(), next.configuration().id());
            bail!("configuration {next} cannot follow the node's configuration {active}. {FINISH_OTHER_CHANGE}");
        }
        // A retry writes the file again, because an attempt can fail between the rename and the directory sync.
        next.record(&self.data).context("the node cannot write the new membership to disk")?;
        self.recorded.get_or_init(|| {
            let mut filter = self.initial_filter.clone();
            filter.record(&next.configuration());
            (next.clone(), filter)
        });
        Ok(())
    }

    /// Returns the marker that keeps this node non-voting because it replaces another node.
    #[must_use]
    pub fn replacement_marker(&self) -> MarkerFile {
        MarkerFile::replacement(&self.data)
    }

    /// Returns the marker that keeps this node non-voting because its log was corrupt or its data directory stale.
    #[must_use]
    pub fn corruption_marker(&self) -> MarkerFile {
        MarkerFile::corruption(&self.data)
    }

    /// Returns the replacement and corruption markers that currently exist.
    #[must_use]
    pub fn recovery_markers(&self) -> Vec<MarkerFile> {
        [self.replacement_marker(), self.corruption_marker()].into_iter().filter(MarkerFile::exists).collect()
    }

    /// Returns the marker that exists on the origin until all other nodes are voters.
    #[must_use]
    pub fn origin_marker(&self) -> MarkerFile {
        MarkerFile::origin(&self.data)
    }

    /// Returns true if the origin marker existed when this process started, so that at least one restart is still due.
    #[must_use]
    pub const fn has_started_as_origin(&self) -> bool {
        self.has_started_as_origin
    }
}

const FINISH_OTHER_CHANGE: &str = "Finish the interrupted `millrace cluster` command first, by running it on that node";
