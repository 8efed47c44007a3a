//! The end of the append path: once an entry is committed and locally durable, it is applied, replies are sent, and
//! waiting readers are woken.

use std::collections::BTreeSet;

use model::planted_bugs::{Mutation, planted};
use model::{GroupId, StreamId};

use crate::event::{Appended, Effect, Effects, Now, Reply};
use crate::log::Lsn;
use crate::shard::Shard;
use crate::shard::group_slot::GroupSlot;
use crate::shard::groups::group::LogEntry;
use crate::shard::groups::lookup::StreamRef;
use crate::shard::groups::{ApplyEffects, IndexingParams};
use crate::shard::log::stage::PersistId;
use crate::shard::log::stage::{BatchReply, StagedOp};
use crate::shard::step_budget::APPLY_COST;
use crate::shard::tier::write_through::AckTiming;
use crate::stream::op::{BatchOp, ControlOp};

/// The streams that received records and have waiting readers.
pub(crate) type WokenStreams = BTreeSet<(GroupId, StreamId)>;

impl Shard {
    /// Handles a completed extent write. Only the contiguous prefix of durable extents is acknowledged.
    pub(super) fn on_extent_durable(&mut self, now: Now, lsn: Lsn, effects: &mut Effects) {
        self.log.mark_durable(lsn);
        self.process_durable_extents(now, effects);
        // Writes to object storage cannot be torn and each object costs money, so storage-class shards skip the idle
        // extent, which only records that the previous extent is durable.
        if self.cx.config.class_group().is_none() {
            self.timer.note_durable(now);
        }
        self.retry_deferred(now, effects);
    }

    /// Applies durable extents and serves the readers that they wake, within the step's budget. The rest is handled in
    /// a later step, after other pending events.
    pub(super) fn process_durable_extents(&mut self, now: Now, effects: &mut Effects) {
        let mut woken = WokenStreams::new();
        while self.cx.work.units() < APPLY_WORK_MAX {
            let Some((before, extent)) = self.log.pop_durable_extent() else { break };
            let lsn = extent.lsn;
            if !self.cx.config.voters.is_single_node() {
                self.replicator.record_extent(before);
            }

            self.cx.stats.extents_total += 1;
            self.cx.stats.extent_bytes_total += extent.bytes;
            for persist in extent.persists {
                self.on_persisted(now, persist, lsn, &mut woken, effects);
            }
            self.on_snapshot_frames_durable(now, lsn, effects);
        }
        self.wake_all(now, woken, effects);
        self.serve_early_ack_waiters(now, effects);
    }

    /// Wakes and serves the readers that wait on these streams.
    pub(super) fn wake_all(&mut self, now: Now, woken: WokenStreams, effects: &mut Effects) {
        for (group, id) in woken {
            let stream = self.groups.applied_stream(group, id);
            self.reader.wake_readers((group, id), stream.map_or(u64::MAX, |stream| stream.last_stable_offset()));
        }
        self.serve_woken(now, effects);
    }

    /// Returns true if work is ready that needs only another step, not an event.
    pub(super) fn has_ready_work(&self) -> bool {
        self.log.writer().has_durable() || self.reader.has_woken() || self.replicator.has_snapshot_reads_to_start()
    }

    /// The planted bug [`Mutation::AckBeforeDurable`].
    pub(super) fn acknowledge_early(&mut self, now: Now, effects: &mut Effects) {
        let Some((lsn, persists)) = self.log.take_last_persists() else { return };
        for persist in persists {
            self.on_persisted(now, persist, lsn, &mut WokenStreams::new(), effects);
        }
    }

    /// Reports to a group's replica that the log is durable through the extent at `lsn`, and applies the entries that
    /// this commits.
    fn on_persisted(
        &mut self,
        now: Now,
        PersistId { slot, number }: PersistId,
        lsn: Lsn,
        woken: &mut WokenStreams,
        effects: &mut Effects,
    ) {
        if !self.groups.contains(slot) {
            // The group was removed while the extent was being written.
            return;
        }
        self.replicator.record_local_sync(&self.cx.config, &self.groups, now, slot);
        self.groups[slot].log.mark_durable(lsn);
        self.groups[slot].replica.on_persisted(number);
        self.replicator.handle_ready(&self.cx.config, &mut self.log, &mut self.groups, slot, &mut Vec::new(), effects);
        self.apply_committed(now, slot, woken, effects);
    }

    /// Applies the entries that are committed and locally durable.
    pub(super) fn apply_committed(
        &mut self,
        now: Now,
        slot: GroupSlot,
        woken: &mut WokenStreams,
        effects: &mut Effects,
    ) {
        if self.replicator.snapshots().is_installing_group(slot) {
            return;
        }
        let (commit, is_sole) = (self.groups[slot].committed, self.cx.config.voters.is_single_node());
        while let Some(entry) = self.groups[slot].log.pop_committed(commit) {
            if !is_sole {
                let group_state = &mut self.groups[slot];
                group_state.log.retain_applied(&entry, group_state.replica.retained_count(entry.index));
            }
            self.groups[slot].advance(entry.index, entry.term);
            let end = Some(entry.index).filter(|_| self.groups[slot].is_exact());
            self.groups.record_segment_end(self.log.geometry().segment(entry.lsn), slot, end);
            self.replicator.on_entry_applied((slot, entry.index), entry.term, effects);
            self.apply_entry(now, slot, entry, woken, effects);
        }
        let group_state = &mut self.groups[slot];
        group_state.replica.on_applied(group_state.applied_index);
        self.cx.work.add(group_state.release_replies(effects));
        if !is_sole {
            self.on_role_change(now, slot, effects);
            self.ack_committed_early(now, slot, effects);
            self.replicator.fail_stale_outcome_queries(&self.groups, slot, effects);
        }
    }

    fn apply_entry(
        &mut self,
        now: Now,
        slot: GroupSlot,
        entry: LogEntry,
        woken: &mut WokenStreams,
        effects: &mut Effects,
    ) {
        let group_id = self.groups[slot].id;
        let index = entry.index;
        let (lsn, submitted_us, durable_us) = (entry.lsn, entry.submitted_us, now.mono_us);
        self.cx.work.add(entry.ops.len() as u64 * APPLY_COST);
        let mut last = None;
        let may_be_reflected = index <= self.groups[slot].rows_as_of.max(self.groups[slot].basins_as_of);
        for op in entry.ops {
            if may_be_reflected
                && !self.groups[slot].should_apply(index, &op).unwrap_or_else(|problem| panic!("{problem}"))
            {
                if matches!(op, StagedOp::Batch(..)) {
                    // An `Origin` operation may follow, and it must not be matched with the previous batch.
                    last = None;
                }
                continue;
            }
            match op {
                StagedOp::Batch(op, to, mut times) => {
                    (times.submitted_us, times.durable_us) = (submitted_us, durable_us);
                    let frame_lsn = lsn.plus(u64::from(op.offset));
                    let tail = self.apply_batch((slot, index), &op, frame_lsn, durable_us, effects);
                    let ack_timing = self.tier.buffer_write_through_batch(
                        &self.cx.config,
                        &self.log,
                        &mut self.groups,
                        (slot, index),
                        &op,
                        frame_lsn,
                    );
                    let stream = (group_id, op.stream);
                    if self.reader.is_awaited(stream) {
                        woken.insert(stream);
                    }
                    let written = self.groups[slot].applied.catalog.get(op.stream);
                    let class = written
                        .map_or(self.cx.config.default_class, |written| self.cx.config.class_of(&written.config));
                    let (start, end, trim_point) = (op.first, op.end, written.map_or(0, |written| written.trim_point));
                    let appended = Appended { start, end, tail, trim_point, stream: op.stream, class, times };
                    last = Some((op.stream, appended));
                    match to {
                        BatchReply::Ack(to) if ack_timing == AckTiming::Now => {
                            let written = (stream, op.frame_bytes);
                            self.tier.ack_with_backpressure(
                                &mut self.cx,
                                &self.log,
                                &mut self.replicator,
                                now,
                                (written, (to, Reply::Appended(appended))),
                                effects,
                            );
                        }
                        BatchReply::Ack(to) => self.tier.reply_applied(
                            &self.cx.config,
                            &mut self.replicator,
                            now,
                            ack_timing,
                            (to, Reply::Appended(appended)),
                            effects,
                        ),
                        BatchReply::With(to, reply) => self.tier.reply_applied(
                            &self.cx.config,
                            &mut self.replicator,
                            now,
                            ack_timing,
                            (to, *reply),
                            effects,
                        ),
                        BatchReply::NoReply => {}
                    }
                }
                StagedOp::Control(op, reply) => {
                    let change = self.groups.apply_control(slot, index, &op);
                    self.propagate_change(group_id, change, durable_us, effects);
                    if let ControlOp::CreateStream { id, .. } = &op {
                        // Readers that arrived during the creation will continue, so count the stream as actively read.
                        self.groups.mark_active_reader(now, StreamRef { slot, id: *id });
                    }
                    self.on_control_applied(slot, &op, effects);
                    self.on_rows_changed(slot, &op, effects);
                    if let ControlOp::Origin { node, number } = op
                        && node == self.cx.config.voters.local_id
                    {
                        let appended = last.take().filter(|(stream, _)| {
                            !self.groups.is_write_through(&self.cx.config, StreamRef { slot, id: *stream })
                        });
                        self.replicator.on_forwarded_append_applied(
                            now,
                            (slot, number),
                            appended.map(|(_, appended)| appended),
                            effects,
                        );
                    }
                    let ack_timing =
                        self.tier.buffer_write_through_change(&self.cx.config, &mut self.groups, (slot, index), &op);
                    if let Some(reply_to_send) = reply {
                        self.tier.reply_applied(
                            &self.cx.config,
                            &mut self.replicator,
                            now,
                            ack_timing,
                            reply_to_send,
                            effects,
                        );
                    }
                }
            }
        }
    }

    fn apply_batch(
        &mut self,
        (slot, index): (GroupSlot, u64),
        op: &BatchOp,
        lsn: Lsn,
        now_us: u64,
        effects: &mut Effects,
    ) -> model::Position {
        let indexed_through = self.indexer.tables().indexed_through();
        let indexing = IndexingParams {
            geometry: self.log.geometry(),
            window_bytes: self.indexer.window_bytes(&self.cx.config),
            indexed_through,
        };
        let change = self.groups.apply_batch(slot, index, op, lsn, indexing);
        let (id, stream) = (self.groups[slot].id, self.groups[slot].applied.catalog.get(op.stream));
        if stream.is_none_or(|stream| !stream.is_base) {
            self.cx.stats.appends_total += 1;
            self.cx.stats.records_total += op.end.seq_num - op.first.seq_num;
            self.cx.stats.append_metered_bytes_total += u64::from(op.metered_bytes);
        }
        let tail = stream.map_or(op.end, |stream| stream.tail);
        self.propagate_change(id, change, now_us, effects);
        tail
    }

    /// Propagates a state change to the segment reference counts, the readers and the workers.
    pub(super) fn propagate_change(
        &mut self,
        group: GroupId,
        mut change: ApplyEffects,
        now_us: u64,
        effects: &mut Effects,
    ) {
        self.indexer.account_entries(&mut self.cx, &mut self.log, group, &change);
        if let Some(stream) = change.trim.map(|trim| trim.stream).or(change.expired) {
            self.reader.wake_watches((group, stream));
        }
        let kept_trim = change.trim.filter(|trim| {
            self.reader.should_retain_trimmed(&mut self.cx, &self.log, &self.groups, (group, trim.stream), now_us)
        });
        self.indexer.release_trimmed(&mut self.log, group, &mut change, kept_trim, now_us);
        for stream in change.closed.into_iter().filter(|_| !Mutation::ReadersNotClosed.is_on()) {
            self.reader.close_readers((group, stream), effects);
        }
        if let Some(change) = change.published {
            effects.push(Effect::PublishBasin(change));
        }
        let is_published =
            || planted!(true, TokenPublishedOnLeaderOnly => self.groups.metadata().leader_state.is_some());
        if let Some(change) = change.published_token.filter(|_| is_published()) {
            effects.push(Effect::PublishToken(change));
        }
    }

    fn on_control_applied(&mut self, slot: GroupSlot, op: &ControlOp, effects: &mut Effects) {
        let group = self.groups[slot].id;
        if let ControlOp::DropBasin { basin } = op {
            self.reader.close_basin_readers(&mut self.cx, &self.groups, group, *basin, effects);
            self.groups.notify_basin_dropped(slot, *basin, effects);
        }
        if let ControlOp::ChangeChunks { put, removed: gone, .. } = op {
            self.tier.on_chunk_added(&self.cx.config, group, *put, effects);
            self.tier.on_chunks_dropped(&self.cx.config, &self.groups, group, gone, effects);
        }
    }

    /// Acknowledges the appends of a group that are committed but not yet durable locally.
    fn ack_committed_early(&mut self, now: Now, slot: GroupSlot, effects: &mut Effects) {
        for (written, reply) in self.groups.take_early_acks(&self.cx.config, now, slot) {
            self.tier.ack_with_backpressure(
                &mut self.cx,
                &self.log,
                &mut self.replicator,
                now,
                (written, reply),
                effects,
            );
        }
    }
}

/// A step applies another extent only while its work is below this.
const APPLY_WORK_MAX: u64 = 2_048;
