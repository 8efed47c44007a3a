//! Starts and completes checkpoints, and keeps the snapshot install informed of their progress.

use crate::shard::Dispatcher;
use crate::shard::groups::step::Step;
use crate::shard::raft::snapshot::InstallPhase;
use crate::shard::skipped_deletion::SkippedDeletion;

impl Dispatcher {
    /// Starts a checkpoint if enough log has been written since the last one or a change is old enough, if it would
    /// free as much space or urgently needed segments, or if another component is waiting for one.
    pub(crate) fn consider_checkpoint(&mut self, step: &mut Step<'_>) {
        if self.keeps_log(step) {
            return;
        }
        self.checkpointer.schedule_periodic(step);
        let snapshots = self.replicator.snapshots();
        let is_wanted = snapshots.wants_checkpoint() || self.changes.wants_checkpoint(step.groups);
        let is_unwanted = snapshots.is_starting();
        let is_wanted = is_wanted || (self.erasure.needs_checkpoint && !is_unwanted);
        if self.checkpointer.is_checkpoint_due(step, &self.indexer, is_wanted, is_unwanted, || {
            self.replicator.can_replay_less(&step.cx.config, step.log, step.groups, &self.checkpointer)
        }) {
            self.begin_checkpoint(step);
        }
    }

    /// Starts draining for shutdown: the shard rejects new requests and ends with a checkpoint.
    pub(crate) fn drain(&mut self, step: &mut Step<'_>) {
        step.cx.is_draining = true;
        if !self.keeps_log(step) {
            self.checkpointer.request_final_checkpoint(step.now);
        }
    }

    /// Returns true while all replicas are silent, and none is being replaced or forced. Recovery may have skipped a
    /// corrupt extent then, and a checkpoint would free the intact records after it, of which no other copy may exist.
    fn keeps_log(&self, step: &Step<'_>) -> bool {
        let mut groups = step.groups.iter().peekable();
        groups.peek().is_some() && groups.all(|group| group.replica.is_silent()) && self.changes.pending.is_empty()
    }

    /// Starts the final checkpoint of a draining shard once no requests are pending. Skips the checkpoint if it is
    /// unnecessary or its deadline has passed.
    pub(crate) fn begin_final_checkpoint(&mut self, step: &mut Step<'_>) {
        if self.checkpointer.is_final_due()
            && self.checkpointer.poll_final_checkpoint(step, self.has_no_pending_requests(step.log, step.groups))
        {
            self.begin_checkpoint(step);
        }
    }

    pub(crate) fn begin_checkpoint(&mut self, step: &mut Step<'_>) {
        if self.changes.is_forcing_metadata(step.groups) {
            return;
        }
        self.erasure.needs_checkpoint = false;
        self.make_replica_changes(step);
        self.replicator.transition_install(InstallPhase::Complete, InstallPhase::Checkpointing);
        self.replicator.begin_saving_snapshots();
        self.indexer.on_checkpoint_started();
        self.checkpointer.start_checkpoint(step.log, step.effects);
    }

    /// Writes the next piece of the checkpoint, or commits it.
    pub(crate) fn checkpoint_written(&mut self, step: &mut Step<'_>) {
        if self.checkpointer.is_committing() {
            self.checkpointer.finish_checkpoint(step.cx, step.now);
            self.replicator.on_snapshot_checkpointed(step.log, step.groups, &mut self.indexer);
            step.cx.stats.checkpoints_total += 1;
            self.replicator.transition_install(InstallPhase::Checkpointing, InstallPhase::Durable);
            self.checkpointer.advance_replay_start(step.log);
            self.on_replica_changes_saved(step);
            return self.retry_deferred(step);
        }
        if let Some(group) = self.checkpointer.find_truncated_group(step.groups) {
            step.cx.record_skipped(SkippedDeletion::Checkpoint(group));
            return self.checkpoint_failed(step, false);
        }
        if self.checkpointer.needs_replay_start() {
            let replay = self.replicator.choose_replay_start(&step.cx.config, step.log, step.groups);
            self.checkpointer.set_replay_start(replay);
            // Replay will not repeat the deletions so far.
            self.track_deletions(step);
        }
        self.checkpointer.write_next_part(step, &self.indexer, self.tier.uploaded_through());
    }

    /// Abandons the checkpoint in progress and schedules a retry. The active checkpoint remains valid.
    pub(crate) fn checkpoint_failed(&mut self, step: &mut Step<'_>, is_resource_error: bool) {
        // A draining shard stops without a final checkpoint.
        self.checkpointer.abort_checkpoint(step.now, is_resource_error);
        self.replicator.transition_install(InstallPhase::Checkpointing, InstallPhase::Complete);
    }
}
