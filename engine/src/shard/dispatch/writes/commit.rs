//! The end of the append path: once an entry is committed and locally durable, it is applied, replies are sent, and
//! waiting readers are woken.

use std::collections::BTreeSet;

use model::planted_bugs::planted;
use model::{GroupId, StreamId};

use crate::event::{Appended, Effect};
use crate::log::Lsn;
use crate::shard::Dispatcher;
use crate::shard::group_slot::GroupSlot;
use crate::shard::groups::committed::AppendAck;
use crate::shard::groups::group::LogEntry;
use crate::shard::groups::lookup::StreamRef;
use crate::shard::groups::step::Step;
use crate::shard::groups::{ApplyEffects, IndexingParams};
use crate::shard::log::stage::{BatchReply, PersistId, StagedOp};
use crate::shard::step_budget::APPLY_COST;
use crate::shard::tier::catalog::needs_prompt_catalog;
use crate::stream::index::IndexEntry;
use crate::stream::op::{BatchOp, ControlOp};

/// The streams that received records and have waiting readers.
pub(crate) type WokenStreams = BTreeSet<(GroupId, StreamId)>;

impl Dispatcher {
    /// Handles a completed extent write. Only the contiguous prefix of durable extents is acknowledged.
    pub(crate) fn on_extent_durable(&mut self, step: &mut Step<'_>, lsn: Lsn) {
        step.log.mark_durable(lsn);
        self.process_durable_extents(step);
        // Writes to object storage cannot be torn and each object costs money, so storage-class shards skip the idle
        // extent, which only records that the previous extent is durable.
        if step.cx.config.class_group().is_none() {
            self.timer.note_durable(step.now);
        }
        // The extent is sealed at the end of the burst, so that it also takes the rest of the burst.
        self.stage_deferred(step);
    }

    /// Applies durable extents and serves the readers that they wake, within the step's budget. The rest is handled in
    /// a later step, after other pending events.
    pub(crate) fn process_durable_extents(&mut self, step: &mut Step<'_>) {
        let mut woken = WokenStreams::new();
        while step.cx.work.units() < APPLY_WORK_MAX {
            let Some((before, extent)) = step.log.pop_durable_extent() else { break };
            let lsn = extent.lsn;
            if step.cx.config.membership.has_peers {
                self.replicator.record_extent(before);
            }

            step.cx.stats.extents_total += 1;
            step.cx.stats.extent_bytes_total += extent.bytes;
            let sync_us = step.now.mono_us.saturating_sub(extent.submitted_us);
            step.cx.stats.extent_sync_us_total += sync_us;
            self.replicator.record_sync(sync_us, !extent.persists.is_empty());
            for persist in extent.persists {
                self.on_persisted(step, persist, lsn, &mut woken);
            }
            self.on_snapshot_frames_durable(step, lsn);
        }
        self.wake_all(step, woken);
        self.serve_queued_reads(step);
        self.serve_early_ack_waiters(step);
    }

    /// Wakes and serves the readers that wait on these streams.
    pub(crate) fn wake_all(&mut self, step: &mut Step<'_>, woken: WokenStreams) {
        for (group, id) in woken {
            let stream = step.groups.applied_stream(group, id);
            self.reader.wake_readers((group, id), stream.map_or(u64::MAX, |stream| stream.last_stable_offset()));
        }
        self.serve_woken(step);
        self.subscriptions.serve_woken(step, &mut self.indexer);
    }

    /// Returns true if work is ready that needs only another step, not an event.
    pub(crate) fn has_ready_work(&self, step: &Step<'_>) -> bool {
        step.log.writer().has_durable()
            || self.reader.has_woken()
            || self.subscriptions.has_woken()
            || self.reader.can_dequeue(&step.cx.config)
            || self.replicator.has_snapshot_reads_to_start()
    }

    /// Reports to a group's replica that the log is durable through the extent at `lsn`, and applies the entries that
    /// this commits.
    fn on_persisted(
        &mut self,
        step: &mut Step<'_>,
        PersistId { slot, number }: PersistId,
        lsn: Lsn,
        woken: &mut WokenStreams,
    ) {
        if !step.groups.contains(slot) {
            // The group was removed while the extent was being written.
            return;
        }
        self.replicator.record_local_sync(step.cx, step.groups, step.now, slot);
        step.groups[slot].mark_durable(lsn, step.now.mono_us);
        step.groups[slot].replica.on_persisted(number);
        self.replicator.handle_ready(step, slot, &mut Vec::new());
        self.apply_committed(step, slot, woken);
    }

    /// Applies the entries that are committed and locally durable.
    pub(crate) fn apply_committed(&mut self, step: &mut Step<'_>, slot: GroupSlot, woken: &mut WokenStreams) {
        if self.replicator.is_awaiting_snapshot(step.groups, slot) {
            return;
        }
        let commit = step.groups[slot].committed;
        let has_peers = step.cx.config.membership.has_peers;
        let configuration_index = step.groups[slot].replica.configuration().index;
        while let Some(entry) = step.groups[slot].log.pop_committed(commit) {
            let group = &step.groups[slot];
            assert!(
                group.replica.is_committed(entry.index, entry.term),
                "only the entry that Raft committed is applied"
            );
            if has_peers {
                let group = &mut step.groups[slot];
                group.log.retain_applied(&entry, group.replica.retained_count(entry.index));
            }
            step.groups[slot].advance(entry.index, entry.term);
            let is_exact = step.groups[slot].is_exact();
            step.groups.record_applied(step.log.geometry(), slot, &entry, is_exact);
            self.replicator.on_entry_applied(slot, entry.index, entry.term, step.effects);
            self.tier.backdate_early_ack(step, slot, &entry);
            self.apply_entry(step, slot, entry, woken);
        }
        let group = &mut step.groups[slot];
        self.tier.schedule_flush(&step.cx.config, group);
        group.replica.on_applied(group.applied_index);
        step.cx.work.add(group.release_replies(step.effects));
        if has_peers {
            self.on_role_change(step, slot);
            self.ack_committed_early(step, slot);
            self.replicator.fail_stale_outcome_queries(step.groups, slot, step.effects);
        }
        if step.groups[slot].replica.configuration().index != configuration_index {
            self.on_reconfigured(step, slot, woken);
        }
    }

    fn apply_entry(&mut self, step: &mut Step<'_>, slot: GroupSlot, entry: LogEntry, woken: &mut WokenStreams) {
        let group_id = step.groups[slot].id;
        let index = entry.index;
        let lsn = entry.lsn;
        step.cx.work.add(entry.ops.iter().map(StagedOp::ops_count).sum::<usize>() as u64 * APPLY_COST);
        let mut last = None;
        let may_be_reflected = index <= step.groups[slot].rows_as_of.max(step.groups[slot].basins_as_of);
        for op in entry.ops {
            if may_be_reflected
                && !step.groups[slot].should_apply(index, &op).unwrap_or_else(|problem| panic!("{problem}"))
            {
                if matches!(op, StagedOp::Batch(..)) {
                    // An `Origin` operation may follow, and it must not be matched with the previous batch.
                    last = None;
                }
                continue;
            }
            match op {
                StagedOp::Batch(op, to, times) => {
                    let times = times.complete(entry.submitted_us, entry.durable_us, step.now.mono_us);
                    let frame_lsn = lsn.plus(u64::from(op.offset));
                    let tail = self.apply_batch(step, slot, index, &op, frame_lsn);
                    let stream = (group_id, op.stream);
                    if self.reader.is_awaited(stream) {
                        woken.insert(stream);
                    }
                    let written = step.groups[slot].applied.streams.get(op.stream);
                    let class = written
                        .map_or(step.cx.config.default_class, |written| step.cx.config.class_of(&written.config));
                    let start = op.first;
                    let end = op.end;
                    let trim_point = written.map_or(0, |written| written.trim_point);
                    let appended =
                        Appended { start, end, tail, trim_point, stream: op.stream, class, is_repeat: false, times };
                    last = Some(appended);
                    match to {
                        BatchReply::Ack(to) => {
                            let ack = AppendAck { to, appended, group: group_id, frame_bytes: op.frame_bytes };
                            self.tier.ack_with_backpressure(step, &mut self.replicator, ack);
                        }
                        BatchReply::With(to, reply) => {
                            self.replicator.reply_committed(&step.cx.config, to, *reply, step.effects);
                        }
                        BatchReply::NoReply => {}
                    }
                }
                // Keys concern no other component, and each keyed append has such an operation.
                StagedOp::Control(ControlOp::ChangeKeys(change), _) => {
                    step.groups[slot].change_keys(&change, Some(step.now.mono_us));
                }
                StagedOp::Control(op, reply) => {
                    let change = step.groups.apply_control(slot, index, &op);
                    if matches!(op, ControlOp::Repeat(_)) {
                        self.limit_writers(step);
                    }
                    let indexed_end = step.log.geometry().end(self.indexer.tables().indexed_through());
                    let released_end = change.released.last().map_or(indexed_end, IndexEntry::end);
                    let is_uploaded = step.groups[slot].uploads.pending.is_uploaded_to(released_end);
                    if needs_prompt_catalog(&op, reply.is_some(), is_uploaded) {
                        self.tier.request_catalog(slot, step.now);
                    }
                    if step.groups[slot].leader_state.is_some() {
                        step.cx.stats.unread_records_deleted_total += change.unread_count;
                    }
                    self.count_trimmed(step, slot, &change);
                    if !change.lost.is_empty() {
                        self.repairs.retry(step.groups[slot].id);
                    }
                    self.propagate_change(step, group_id, change);
                    if let ControlOp::CreateStream { id, .. } = &op {
                        // Readers that arrived during the creation will continue, so count the stream as actively read.
                        step.groups.mark_active_reader(step.now, StreamRef { slot, id: *id });
                    }
                    self.on_control_applied(step, slot, &op);
                    self.on_rows_changed(step, slot, &op);
                    if let ControlOp::Origin { node, number } = op {
                        self.replicator.on_forwarded_append_applied(step, slot, node, number, last.take());
                    }
                    if let Some((to, reply)) = reply {
                        self.replicator.reply_committed(&step.cx.config, to, reply, step.effects);
                    }
                }
            }
        }
    }

    fn apply_batch(
        &mut self,
        step: &mut Step<'_>,
        slot: GroupSlot,
        index: u64,
        op: &BatchOp,
        lsn: Lsn,
    ) -> model::Position {
        let indexed_through = self.indexer.tables().indexed_through();
        let indexing = IndexingParams {
            geometry: step.log.geometry(),
            window_bytes: self.indexer.window_bytes(&step.cx.config),
            indexed_through,
        };
        let change = step.groups.apply_batch(slot, index, op, lsn, indexing);
        self.count_trimmed(step, slot, &change);
        step.cx.stats.writers_evicted_early_total += step.groups[slot].applied.streams.take_early_evictions();
        if op.writer.is_some() {
            self.limit_writers(step);
        }
        let id = step.groups[slot].id;
        let stream = step.groups[slot].applied.streams.get(op.stream);
        // Only the leader counts, so that the sum over all nodes has each append once.
        let is_leader = !step.cx.config.membership.has_peers || step.groups[slot].leader_state.is_some();
        if is_leader && !op.is_gap && stream.is_none_or(|stream| !stream.is_base && !stream.config.is_restoring) {
            step.cx.stats.appends_total += 1;
            step.cx.stats.records_total += op.end.seq_num - op.first.seq_num;
            step.cx.stats.append_metered_bytes_total += u64::from(op.metered_bytes);
        }
        // Commands change the stream's row, and a compaction pass waits for a catalog with its base.
        if !op.commands.is_empty() || stream.is_some_and(|stream| stream.is_base) {
            self.tier.request_catalog(slot, step.now);
        }
        stream.into_iter().for_each(|stream| self.subscriptions.on_stream_changed(&step.groups[slot], stream));
        let tail = stream.map_or(op.end, |stream| stream.tail);
        self.propagate_change(step, id, change);
        tail
    }

    /// Propagates a state change to the segment reference counts, the readers and the workers.
    pub(crate) fn propagate_change(&mut self, step: &mut Step<'_>, group: GroupId, mut change: ApplyEffects) {
        self.indexer.account_entries(step.cx, step.log, group, &change);
        if let Some(stream) = change.trim.map(|trim| trim.stream).or(change.expired) {
            self.reader.wake_watches((group, stream));
        }
        let kept_trim = change.trim.filter(|trim| self.reader.should_retain_trimmed(step, (group, trim.stream)));
        self.indexer.release_trimmed(step.log, group, &mut change, kept_trim, step.now.mono_us);
        for stream in change.closed {
            planted!(self.reader.close_readers((group, stream), step.effects), ReadersNotClosed => ());
        }
        if let Some(change) = change.published {
            step.effects.push(Effect::PublishBasin(change));
        }
        if let Some(change) = planted!(change.published_token, TokenPublishedOnLeaderOnly =>
            change.published_token.filter(|_| step.groups.metadata().leader_state.is_some()))
        {
            step.effects.push(Effect::PublishToken(change));
        }
    }

    fn on_control_applied(&mut self, step: &mut Step<'_>, slot: GroupSlot, op: &ControlOp) {
        let group = step.groups[slot].id;
        self.subscriptions.on_control_applied(&step.groups[slot], op, step.now.mono_us, step.effects);
        self.timer.note_consumers(&step.groups[slot], step.now);
        self.tier.note_catalog_change(&step.groups[slot], op);
        if let ControlOp::DropBasin { basin } = op {
            self.reader.close_basin_readers(step, group, *basin);
            step.groups.notify_basin_dropped(slot, *basin, step.effects);
        }
        if let ControlOp::ChangeLineage(_) = op {
            self.lineage.wake();
            self.tier.on_access_granted(step.now);
        }
        if let ControlOp::ChangeChunks { put, removed, .. } = op {
            self.tier.on_chunk_added(&step.cx.config, &step.groups[slot], *put, step.effects);
            self.tier.on_chunks_dropped(step, group, removed);
        }
    }

    /// Acknowledges the appends of a group that are committed but not yet durable locally.
    fn ack_committed_early(&mut self, step: &mut Step<'_>, slot: GroupSlot) {
        for ack in step.groups.take_early_acks(&step.cx.config, step.now, slot) {
            self.tier.ack_with_backpressure(step, &mut self.replicator, ack);
        }
    }
}

/// A step applies another extent only while its work is below this.
const APPLY_WORK_MAX: u64 = 2_048;
