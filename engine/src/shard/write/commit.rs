//! The end of the append path: when an extent becomes durable, its entries are committed and applied, replies are sent,
//! and waiting readers are woken.

use std::collections::BTreeSet;

use model::planted_bugs::{Mutation, planted};
use model::{GroupId, StreamId};

use crate::event::{Appended, Effect, Effects, Now, Reply};
use crate::log::Lsn;
use crate::read::trim_grace::GRACE_US;
use crate::shard::Shard;
use crate::shard::control::METADATA;
use crate::shard::state::group::LogEntry;
use crate::shard::state::{ApplyEffects, IndexingParams, NewIndexEntry};
use crate::shard::step_budget::{APPLY_COST, REMOVE_COST};
use crate::shard::tier::write_through::AckTiming;
use crate::shard::write::append::full_threshold_bytes;
use crate::shard::write::stage::{BatchReply, StagedOp};
use crate::stream::index::{ENTRY_BYTES, IndexEntry};
use crate::stream::op::{BatchOp, ControlOp};

/// The streams that received records and have waiting readers.
pub(crate) type WokenStreams = BTreeSet<(GroupId, StreamId)>;

impl Shard {
    /// Handles a completed extent write. Only the contiguous prefix of durable extents is acknowledged.
    pub(crate) fn on_extent_durable(&mut self, now: Now, lsn: Lsn, effects: &mut Effects) {
        self.writer.mark_durable(lsn);
        self.process_durable_extents(now, effects);
        // Writes to object storage cannot be torn and each object costs money, so storage-class shards write no idle
        // extent.
        if self.config.class_group().is_none() {
            self.timer.note_durable(now);
        }
        self.retry_deferred(now, effects);
    }

    /// Applies durable extents and serves the readers that they wake, within the step's budget. The rest is handled in
    /// a later step, after other pending events.
    pub(crate) fn process_durable_extents(&mut self, now: Now, effects: &mut Effects) {
        let mut woken = WokenStreams::new();
        while self.work.units() < APPLY_WORK_MAX {
            let before = self.writer.replay_from();
            let Some(lsn) = self.writer.pop_durable() else { break };
            if !self.config.voters.is_single_node() {
                self.peers.extents.push_back(before);
            }
            let at = self.sealed.iter().position(|e| e.lsn == lsn).expect("every written extent was sealed");
            let extent = self.sealed.remove(at).expect("the position was just found");
            self.applied_end = Lsn(lsn.0 + extent.bytes);
            self.stats.extents_total += 1;
            self.stats.extent_bytes_total += extent.bytes;
            for (group, number) in extent.persists {
                self.on_persisted(now, (group, number), lsn, &mut woken, effects);
            }
            self.on_snapshot_frames_durable(now, lsn, effects);
        }
        self.wake_all(now, woken, effects);
        self.serve_early_ack_waiters(now, effects);
    }

    /// Wakes and serves the readers that wait on these streams.
    pub(crate) fn wake_all(&mut self, now: Now, woken: WokenStreams, effects: &mut Effects) {
        for stream in woken {
            self.wake_readers(stream);
        }
        self.serve_woken(now, effects);
    }

    /// Returns true if work is ready that needs only another step, not an event.
    pub(crate) fn has_ready_work(&self) -> bool {
        self.writer.has_durable() || !self.woken.is_empty() || self.has_snapshot_reads_to_start()
    }

    /// The planted bug [`Mutation::AckBeforeDurable`].
    pub(crate) fn acknowledge_early(&mut self, now: Now, effects: &mut Effects) {
        let Some(extent) = self.sealed.back_mut() else { return };
        let (lsn, persists) = (extent.lsn, std::mem::take(&mut extent.persists));
        for persist in persists {
            self.on_persisted(now, persist, lsn, &mut WokenStreams::new(), effects);
        }
    }

    /// Reports to a group's replica that the log is durable through the extent at `lsn`, and applies the entries that
    /// this commits.
    fn on_persisted(
        &mut self,
        now: Now,
        (group, number): (usize, u64),
        lsn: Lsn,
        woken: &mut WokenStreams,
        effects: &mut Effects,
    ) {
        let group_state = &self.state.groups[group];
        if !self.config.voters.is_single_node()
            && group_state.leader_state.is_some()
            && let Some(entry) = group_state.log.iter().find(|entry| !entry.is_durable)
        {
            let latency_us = now.mono_us.saturating_sub(entry.submitted_us);
            self.peers.health.record_write(latency_us, entry.index <= group_state.committed);
            self.peers.waits.local_sync.record(latency_us);
        }
        self.state.groups[group].log.mark_durable(lsn);
        self.state.groups[group].replica.on_persisted(number);
        self.handle_ready(group, &mut Vec::new(), effects);
        self.apply_committed(now, group, woken, effects);
    }

    /// Applies the entries that are committed and locally durable.
    pub(crate) fn apply_committed(&mut self, now: Now, group: usize, woken: &mut WokenStreams, effects: &mut Effects) {
        if self.peers.snapshots.is_installing_group(group) {
            return;
        }
        let (commit, is_sole) = (self.state.groups[group].committed, self.config.voters.is_single_node());
        while let Some(entry) = self.state.groups[group].log.pop_committed(commit) {
            if !is_sole {
                let group_state = &mut self.state.groups[group];
                group_state.log.retain_applied(&entry, group_state.replica.retained_count(entry.index));
            }
            self.state.groups[group].advance(entry.index, entry.term);
            let end = Some(entry.index).filter(|_| self.state.groups[group].is_exact());
            self.state.segment_ends.record(self.geometry.segment(entry.lsn), group, end);
            self.peers.forwarded.on_entry_applied((group, entry.index), entry.term, effects);
            self.apply_entry(now, group, entry, woken, effects);
        }
        let group_state = &mut self.state.groups[group];
        group_state.replica.on_applied(group_state.applied_index);
        self.work.add(group_state.release_replies(effects));
        if !is_sole {
            self.on_role_change(now, group, effects);
            self.ack_committed_early(now, group, effects);
            self.fail_stale_outcome_queries(group, effects);
        }
    }

    fn apply_entry(
        &mut self,
        now: Now,
        group: usize,
        entry: LogEntry,
        woken: &mut WokenStreams,
        effects: &mut Effects,
    ) {
        let group_id = self.state.groups[group].id;
        let index = entry.index;
        let (lsn, submitted_us, durable_us) = (entry.lsn, entry.submitted_us, now.mono_us);
        self.work.add(entry.ops.len() as u64 * APPLY_COST);
        let mut last = None;
        let may_be_reflected = index <= self.state.groups[group].rows_as_of.max(self.state.groups[group].basins_as_of);
        for op in entry.ops {
            if may_be_reflected
                && !self.state.groups[group].should_apply(index, &op).unwrap_or_else(|problem| panic!("{problem}"))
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
                    let at = lsn.plus(u64::from(op.offset));
                    let tail = self.apply_batch((group, index), &op, at, durable_us, effects);
                    let ack_timing = self.buffer_write_through_batch((group, index), &op, at);
                    let stream = (group_id, op.stream);
                    if self.waiters.has_waiters(stream) {
                        woken.insert(stream);
                    }
                    let written = self.state.groups[group].applied.catalog.get(op.stream);
                    let class =
                        written.map_or(self.config.default_class, |written| self.config.class_of(&written.config));
                    let appended = Appended { start: op.first, end: op.end, tail, stream: op.stream, class, times };
                    last = Some((op.stream, appended));
                    match to {
                        BatchReply::Ack(to) if ack_timing == AckTiming::Now => {
                            let written = (stream, op.frame_bytes);
                            self.ack_with_backpressure(now, written, (to, Reply::Appended(appended)), effects);
                        }
                        BatchReply::Ack(to) => {
                            self.reply_applied(now, ack_timing, (to, Reply::Appended(appended)), effects)
                        }
                        BatchReply::With(to, reply) => self.reply_applied(now, ack_timing, (to, *reply), effects),
                        BatchReply::NoReply => {}
                    }
                }
                StagedOp::Control(op, reply) => {
                    let change = self.state.apply_control(group, index, &op);
                    self.propagate_change(group_id, change, durable_us, effects);
                    if let ControlOp::CreateStream { id, .. } = &op {
                        // Readers that arrived during the creation will continue, so count the stream as actively read.
                        self.mark_active_reader(now, (group, *id));
                    }
                    self.on_control_applied(group_id, &op, effects);
                    if let ControlOp::Origin { node, number } = op
                        && node == self.config.voters.local_id
                    {
                        let appended = last.take().filter(|(stream, _)| !self.is_write_through((group, *stream)));
                        self.on_forwarded_append_applied(
                            now,
                            (group, number),
                            appended.map(|(_, appended)| appended),
                            effects,
                        );
                    }
                    let ack_timing = self.buffer_write_through_change((group, index), &op);
                    if let Some(reply_to_send) = reply {
                        self.reply_applied(now, ack_timing, reply_to_send, effects);
                    }
                }
            }
        }
    }

    fn apply_batch(
        &mut self,
        (group, index): (usize, u64),
        op: &BatchOp,
        lsn: Lsn,
        now_us: u64,
        effects: &mut Effects,
    ) -> model::Position {
        let indexed_through = self.tables.indexed_through();
        let indexing = IndexingParams { geometry: self.geometry, window_bytes: self.window_bytes(), indexed_through };
        let change = self.state.apply_batch(group, index, op, lsn, indexing);
        let records = op.end.seq_num - op.first.seq_num;
        self.stats.appends_total += 1;
        self.stats.records_total += records;
        self.stats.append_metered_bytes_total += u64::from(op.metered_bytes);
        let (id, tail) = {
            let group = &self.state.groups[group];
            (group.id, group.applied.catalog.get(op.stream).map_or(op.end, |s| s.tail))
        };
        self.propagate_change(id, change, now_us, effects);
        tail
    }

    /// Propagates a state change to the segment reference counts, the readers and the workers.
    pub(crate) fn propagate_change(
        &mut self,
        group: GroupId,
        change: ApplyEffects,
        now_us: u64,
        effects: &mut Effects,
    ) {
        if let Some(NewIndexEntry { stream, lsn, is_first }) = change.retained {
            self.space.retain(lsn);
            self.index_bytes += ENTRY_BYTES;
            if is_first {
                self.tables.record_entry(self.geometry.segment(lsn), (group, stream));
            }
        }
        self.work.add(change.released.len() as u64 + change.closed.len() as u64 * REMOVE_COST);
        self.tables.record_dead(change.cold_bytes);
        // Entries retained for the trim grace period have a separate bound.
        self.index_bytes -= change.released.len() * ENTRY_BYTES;
        let kept_trim = change.trim.filter(|trim| self.should_retain_trimmed((group, trim.stream), now_us));
        match kept_trim {
            Some(trim) => {
                let evicted = self.trim_grace.retain(group, trim, change.released, now_us);
                self.release_entries(&evicted);
            }
            None => self.release_entries(&change.released),
        }
        // Entries from an earlier trim are retained only if all later ones are too.
        let lost = change.trim.filter(|_| kept_trim.is_none()).map(|trim| trim.stream);
        let ends_grace = change.expired.or(lost);
        for stream in ends_grace.into_iter().chain(change.closed.iter().copied()) {
            let kept = self.trim_grace.remove((group, stream));
            self.release_entries(&kept);
        }
        for stream in change.closed.into_iter().filter(|_| !Mutation::ReadersNotClosed.is_on()) {
            self.close_readers((group, stream), effects);
        }
        if let Some(change) = change.published {
            effects.push(Effect::PublishBasin(change));
        }
        let is_published =
            planted!(true, TokenPublishedOnLeaderOnly => self.state.groups[METADATA].leader_state.is_some());
        if let Some(change) = change.published_token.filter(|_| is_published) {
            effects.push(Effect::PublishToken(change));
        }
    }

    /// Releases the segment references that these index entries held.
    pub(crate) fn release_entries(&mut self, entries: &[IndexEntry]) {
        for entry in entries {
            let segment = self.geometry.segment(entry.lsn);
            self.tables.on_entry_released(segment, self.space.is_pinned(segment), entry.metered_bytes);
            self.space.release(entry.lsn);
            if Mutation::ReleasedTwice.is_on() {
                self.space.release(entry.lsn);
            }
        }
    }

    /// Returns true if trimmed records of this stream are retained for the grace period.
    fn should_retain_trimmed(&mut self, stream_key: (GroupId, StreamId), now_us: u64) -> bool {
        if !self.has_active_reader(stream_key, now_us) {
            return false;
        }
        let needs_space = self.needs_trimmed_space();
        self.stats.trim_grace_aborts_total += u64::from(needs_space);
        !needs_space
    }

    /// Returns true if space is so low that the log needs all the space that trims free.
    pub(crate) fn needs_trimmed_space(&self) -> bool {
        let segment_bytes = self.geometry.segment_bytes;
        self.space.free_bytes(self.writer.end()) < full_threshold_bytes(segment_bytes) + 2 * segment_bytes
    }

    /// Returns true if a reader is waiting on the stream or has recently continued a read of it.
    fn has_active_reader(&self, stream_key: (GroupId, StreamId), now_us: u64) -> bool {
        if Mutation::TrimGraceSkipped.is_on() {
            return false;
        }
        let group = self.state.group_index(stream_key.0).expect("applied entries belong to a group of this shard");
        let last_read_s =
            self.state.groups[group].applied.catalog.get(stream_key.1).map_or(0, |stream| stream.last_tailed_s);
        let recently = last_read_s != 0 && u64::from(last_read_s) * 1_000_000 + GRACE_US > now_us;
        recently || self.waiters.has_waiters(stream_key)
    }

    fn on_control_applied(&mut self, group: GroupId, op: &ControlOp, effects: &mut Effects) {
        if let ControlOp::DropBasin { basin } = op {
            self.close_basin_readers(group, *basin, effects);
            let group = self.state.group_index(group).expect("applied entries belong to a group of this shard");
            self.notify_basin_dropped(group, *basin, effects);
        }
        if let ControlOp::ChangeChunks { put, removed: gone, .. } = op {
            self.on_chunk_added(group, *put, effects);
            self.on_chunks_dropped(group, gone, effects);
        }
    }

    /// Returns the span of log that one index entry may cover. The span grows as index memory runs low.
    pub(crate) fn window_bytes(&self) -> u32 {
        let index_bytes = self.index_bytes;
        let window = if index_bytes < self.config.index_bytes_max / 2 {
            WINDOW_BYTES
        } else if index_bytes < self.config.index_bytes_max / 4 * 3 {
            WINDOW_BYTES * 2
        } else {
            WINDOW_BYTES * 4
        };
        // The cleaner must be able to relocate a whole window in one extent.
        window.min(u32::try_from(self.config.extent_bytes_max / 2).unwrap_or(u32::MAX))
    }
}

/// A step applies another extent only while its work is below this.
const APPLY_WORK_MAX: u64 = 2_048;
/// The base for [`Shard::window_bytes`]. Reading this much takes little time compared with the disk's latency, and it
/// is large compared with an index entry.
const WINDOW_BYTES: u32 = 256 << 10;
