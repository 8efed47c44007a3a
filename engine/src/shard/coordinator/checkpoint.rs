//! Starts and completes checkpoints, and keeps the snapshot install informed of their progress.

use crate::event::{Effects, Now};
use crate::shard::Shard;
use crate::shard::raft::snapshot::InstallPhase;

impl Shard {
    /// Starts a checkpoint if enough log has been written since the last one, if it would free as much space or
    /// urgently needed segments, or if another component is waiting for one.
    pub(super) fn consider_checkpoint(&mut self, now: Now, effects: &mut Effects) {
        let is_wanted = self.replicator.snapshots().wants_checkpoint();
        if self.checkpointer.is_checkpoint_due(
            &self.cx.config,
            &self.log,
            &self.groups,
            &self.indexer,
            now,
            (is_wanted, || {
                self.replicator.can_replay_less(&self.cx.config, &self.log, &self.groups, &self.checkpointer)
            }),
        ) {
            self.begin_checkpoint(effects);
        }
    }

    /// Starts draining for shutdown: the shard rejects new requests and ends with a checkpoint.
    pub(super) fn drain(&mut self, now: Now) {
        self.cx.is_draining = true;
        self.checkpointer.request_final_checkpoint(now);
    }

    /// Starts the final checkpoint of a draining shard once no requests are pending. Skips the checkpoint if it is
    /// unnecessary or its deadline has passed.
    pub(super) fn begin_final_checkpoint(&mut self, now: Now, effects: &mut Effects) {
        if self.checkpointer.is_final_due()
            && self.checkpointer.poll_final_checkpoint(&self.cx.config, &self.log, now, self.has_no_pending_requests())
        {
            self.begin_checkpoint(effects);
        }
    }

    pub(crate) fn begin_checkpoint(&mut self, effects: &mut Effects) {
        self.replicator.transition_install(InstallPhase::Complete, InstallPhase::Checkpointing);
        self.replicator.begin_saving_snapshots();
        self.indexer.on_checkpoint_started();
        self.checkpointer.start_checkpoint(&self.log, &self.groups, effects);
    }

    /// Writes the next piece of the checkpoint, or commits it.
    pub(super) fn checkpoint_written(&mut self, now: Now, effects: &mut Effects) {
        if self.checkpointer.is_committing() {
            self.checkpointer.finish_checkpoint(&mut self.cx);
            self.replicator.on_snapshot_checkpointed(&mut self.log, &mut self.groups, &mut self.indexer);
            self.cx.stats.checkpoints_total += 1;
            self.replicator.transition_install(InstallPhase::Checkpointing, InstallPhase::Durable);
            self.checkpointer.advance_replay_start(&mut self.log);
            return self.retry_deferred(now, effects);
        }
        if self.checkpointer.needs_replay_start() {
            let replay = self.replicator.choose_replay_start(&self.cx.config, &self.log, &mut self.groups);
            self.checkpointer.set_replay_start(replay);
        }
        self.checkpointer.write_next_part(
            &mut self.cx,
            &mut self.log,
            &self.groups,
            &self.indexer,
            self.tier.uploaded_through(),
            effects,
        );
    }

    /// Abandons the checkpoint in progress and schedules a retry. The active checkpoint remains valid.
    pub(super) fn checkpoint_failed(&mut self, now: Now, is_resource_error: bool) {
        // A draining shard stops without a final checkpoint.
        self.checkpointer.abort_checkpoint(now, is_resource_error);
        self.replicator.transition_install(InstallPhase::Checkpointing, InstallPhase::Complete);
    }
}
