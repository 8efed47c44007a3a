//! The end of the append path: when an extent becomes durable, its entries are committed and applied, replies are sent,
//! and waiting readers are woken.

use std::collections::BTreeSet;

use model::mutation::{Mutation, planted};
use model::{GroupId, StreamId};

use crate::event::{Appended, Effect, Effects, Now, Reply};
use crate::log::Lsn;
use crate::read::trimmed::GRACE_US;
use crate::shard::Shard;
use crate::shard::append::full_bytes;
use crate::shard::control::METADATA;
use crate::shard::group::LogEntry;
use crate::shard::stage::{Answer, Staged};
use crate::shard::state::{Change, Indexing, Retained};
use crate::shard::tier::through::Hears;
use crate::shard::work::{APPLIED, REMOVED};
use crate::stream::index::{ENTRY_BYTES, IndexEntry};
use crate::stream::op::{BatchOp, ControlOp};

/// The streams that received records and have waiting readers.
pub(crate) type Woken = BTreeSet<(GroupId, StreamId)>;

impl Shard {
    /// Handles a completed extent write. Only the contiguous prefix of durable extents is acknowledged.
    pub(crate) fn extent_durable(&mut self, now: Now, lsn: Lsn, effects: &mut Effects) {
        self.writer.durable(lsn);
        self.catch_up(now, effects);
        // Writes to object storage cannot be torn and each object costs money, so storage-class shards write no idle
        // extent.
        if self.config.class().is_none() {
            self.timer.note_durable(now);
        }
        self.go_on(now, effects);
    }

    /// Applies durable extents and serves the readers that they wake, within the step's budget. The rest is handled in
    /// a later step, after other pending events.
    pub(crate) fn catch_up(&mut self, now: Now, effects: &mut Effects) {
        let mut woken = Woken::new();
        while self.work.units() < APPLY_WORK_MAX {
            let before = self.writer.replay_from();
            let Some(lsn) = self.writer.pop_durable() else { break };
            if !self.config.voters.is_sole() {
                self.peers.extents.push_back(before);
            }
            let at = self.sealed.iter().position(|e| e.lsn == lsn).expect("every written extent was sealed");
            let extent = self.sealed.remove(at).expect("the position was just found");
            self.applied_end = Lsn(lsn.0 + extent.bytes);
            self.stats.extents_total += 1;
            self.stats.extent_bytes_total += extent.bytes;
            for (group, number) in extent.persists {
                self.persisted(now, (group, number), lsn, &mut woken, effects);
            }
            self.copies_durable(now, lsn, effects);
        }
        self.wake_all(now, woken, effects);
        self.serve_told(now, effects);
    }

    /// Wakes and serves the readers that wait on these streams.
    pub(crate) fn wake_all(&mut self, now: Now, woken: Woken, effects: &mut Effects) {
        for stream in woken {
            self.wake(stream);
        }
        self.serve_woken(now, effects);
    }

    /// Returns true if work is ready that needs only another step, not an event.
    pub(crate) fn is_behind(&self) -> bool {
        self.writer.has_durable() || !self.woken.is_empty() || self.has_snapshot_reads_to_start()
    }

    /// The planted bug [`Mutation::AckBeforeDurable`].
    pub(crate) fn acknowledge_early(&mut self, now: Now, effects: &mut Effects) {
        let Some(extent) = self.sealed.back_mut() else { return };
        let (lsn, persists) = (extent.lsn, std::mem::take(&mut extent.persists));
        for persist in persists {
            self.persisted(now, persist, lsn, &mut Woken::new(), effects);
        }
    }

    /// Reports to a group's replica that the log is durable through the extent at `lsn`, and applies the entries that
    /// this commits.
    fn persisted(
        &mut self,
        now: Now,
        (group, number): (usize, u64),
        lsn: Lsn,
        woken: &mut Woken,
        effects: &mut Effects,
    ) {
        let of = &self.state.groups[group];
        if !self.config.voters.is_sole()
            && of.lead.is_some()
            && let Some(entry) = of.log.iter().find(|entry| !entry.is_durable)
        {
            let us = now.mono_us.saturating_sub(entry.submitted_us);
            self.peers.health.record_write(us, entry.index <= of.committed);
            self.peers.waits.own_disk.record(us);
        }
        self.state.groups[group].log.durable(lsn);
        self.state.groups[group].replica.persisted(number);
        self.hear(group, &mut Vec::new(), effects);
        self.apply_committed(now, group, woken, effects);
    }

    /// Applies the entries that are committed and locally durable.
    pub(crate) fn apply_committed(&mut self, now: Now, group: usize, woken: &mut Woken, effects: &mut Effects) {
        if self.peers.copies.is_of(group) {
            return;
        }
        let (commit, is_sole) = (self.state.groups[group].committed, self.config.voters.is_sole());
        while let Some(entry) = self.state.groups[group].log.take_up_to(commit) {
            if !is_sole {
                let of = &mut self.state.groups[group];
                of.log.keep(&entry, of.replica.kept_count(entry.index));
            }
            self.state.groups[group].advance(entry.index, entry.term);
            let end = Some(entry.index).filter(|_| self.state.groups[group].is_exact());
            self.state.ends.note(self.geometry.segment(entry.lsn), group, end);
            self.peers.fates.settle((group, entry.index), entry.term, effects);
            self.apply(now, group, entry, woken, effects);
        }
        let of = &mut self.state.groups[group];
        of.replica.applied(of.applied_index);
        self.work.add(of.answer(effects));
        if !is_sole {
            self.settle_role(now, group, effects);
            self.tell_ahead(now, group, effects);
            self.decide(group, effects);
        }
    }

    fn apply(&mut self, now: Now, group: usize, entry: LogEntry, woken: &mut Woken, effects: &mut Effects) {
        let group_id = self.state.groups[group].id;
        let index = entry.index;
        let (lsn, submitted_us, durable_us) = (entry.lsn, entry.submitted_us, now.mono_us);
        self.work.add(entry.ops.len() as u64 * APPLIED);
        let mut last = None;
        let may_be_done = index <= self.state.groups[group].rows_to.max(self.state.groups[group].basins_to);
        for op in entry.ops {
            if may_be_done && !self.state.groups[group].wants(index, &op).unwrap_or_else(|what| panic!("{what}")) {
                if matches!(op, Staged::Batch(..)) {
                    // An `Origin` operation may follow, and it must not be matched with the previous batch.
                    last = None;
                }
                continue;
            }
            match op {
                Staged::Batch(op, to, mut times) => {
                    (times.submitted_us, times.durable_us) = (submitted_us, durable_us);
                    let at = lsn.plus(u64::from(op.offset));
                    let tail = self.apply_batch((group, index), &op, at, durable_us, effects);
                    let hears = self.gather_batch((group, index), &op, at);
                    let stream = (group_id, op.stream);
                    if self.waiters.wait_on(stream) {
                        woken.insert(stream);
                    }
                    let written = self.state.groups[group].agreed.catalog.get(op.stream);
                    let class =
                        written.map_or(self.config.default_class, |written| self.config.class_of(&written.config));
                    let appended = Appended { start: op.first, end: op.end, tail, stream: op.stream, class, times };
                    last = Some((op.stream, appended));
                    match to {
                        Answer::Ack(to) if hears == Hears::Now => {
                            let written = (stream, op.frame_bytes);
                            self.answer_in_turn(now, written, (to, Reply::Appended(appended)), effects);
                        }
                        Answer::Ack(to) => self.answer_applied(now, hears, (to, Reply::Appended(appended)), effects),
                        Answer::With(to, reply) => self.answer_applied(now, hears, (to, *reply), effects),
                        Answer::Nobody => {}
                    }
                }
                Staged::Control(op, reply) => {
                    let change = self.state.apply_control(group, index, &op);
                    self.carry(group_id, change, durable_us, effects);
                    if let ControlOp::CreateStream { id, .. } = &op {
                        // Readers that arrived during the creation will continue, so count the stream as actively read.
                        self.attend(now, (group, *id));
                    }
                    self.applied_control(group_id, &op, effects);
                    if let ControlOp::Origin { node, number } = op
                        && node == self.config.voters.me
                    {
                        let appended = last.take().filter(|(stream, _)| !self.is_through((group, *stream)));
                        self.came_back(now, (group, number), appended.map(|(_, appended)| appended), effects);
                    }
                    let hears = self.gather_change((group, index), &op);
                    if let Some(answer) = reply {
                        self.answer_applied(now, hears, answer, effects);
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
        let left = self.tables.left();
        let indexing = Indexing { geometry: self.geometry, window_bytes: self.window_bytes(), left };
        let change = self.state.apply_batch(group, index, op, lsn, indexing);
        let records = op.end.seq_num - op.first.seq_num;
        self.stats.appends_total += 1;
        self.stats.records_total += records;
        self.stats.append_metered_bytes_total += u64::from(op.metered_bytes);
        let (id, tail) = {
            let group = &self.state.groups[group];
            (group.id, group.agreed.catalog.get(op.stream).map_or(op.end, |s| s.tail))
        };
        self.carry(id, change, now_us, effects);
        tail
    }

    /// Propagates a state change to the segment reference counts, the readers and the workers.
    pub(crate) fn carry(&mut self, group: GroupId, change: Change, now_us: u64, effects: &mut Effects) {
        if let Some(Retained { stream, lsn, is_first }) = change.retained {
            self.space.retain(lsn);
            self.index_bytes += ENTRY_BYTES;
            if is_first {
                self.tables.list(self.geometry.segment(lsn), (group, stream));
            }
        }
        self.work.add(change.released.len() as u64 + change.closed.len() as u64 * REMOVED);
        self.tables.died(change.cold_bytes);
        // Entries retained for the trim grace period have a separate bound.
        self.index_bytes -= change.released.len() * ENTRY_BYTES;
        let kept_trim = change.trim.filter(|trim| self.keeps_trimmed((group, trim.stream), now_us));
        match kept_trim {
            Some(trim) => {
                let let_go = self.trimmed.keep(group, trim, change.released, now_us);
                self.release(&let_go);
            }
            None => self.release(&change.released),
        }
        // Entries from an earlier trim are retained only if all later ones are too.
        let lost = change.trim.filter(|_| kept_trim.is_none()).map(|trim| trim.stream);
        let ends_kept = change.expired.or(lost);
        for stream in ends_kept.into_iter().chain(change.closed.iter().copied()) {
            let kept = self.trimmed.remove((group, stream));
            self.release(&kept);
        }
        for stream in change.closed.into_iter().filter(|_| !Mutation::ReadersNotClosed.is_on()) {
            self.close_readers((group, stream), effects);
        }
        if let Some(change) = change.published {
            effects.push(Effect::Publish(change));
        }
        let is_shown = planted!(true, TokenShownByLeaderAlone => self.state.groups[METADATA].lead.is_some());
        if let Some(change) = change.published_token.filter(|_| is_shown) {
            effects.push(Effect::PublishToken(change));
        }
    }

    /// Releases the segment references that these index entries held.
    pub(crate) fn release(&mut self, entries: &[IndexEntry]) {
        for entry in entries {
            let segment = self.geometry.segment(entry.lsn);
            self.tables.released(segment, self.space.is_pinned(segment), entry.metered_bytes);
            self.space.release(entry.lsn);
            if Mutation::ReleasedTwice.is_on() {
                self.space.release(entry.lsn);
            }
        }
    }

    /// Returns true if trimmed records of this stream are retained for the grace period.
    fn keeps_trimmed(&mut self, whose: (GroupId, StreamId), now_us: u64) -> bool {
        if !self.is_attended(whose, now_us) {
            return false;
        }
        let needs_it = self.needs_trimmed();
        self.stats.trims_hastened_total += u64::from(needs_it);
        !needs_it
    }

    /// Returns true if space is so low that the log needs all the space that trims free.
    pub(crate) fn needs_trimmed(&self) -> bool {
        let segment_bytes = self.geometry.segment_bytes;
        self.space.room_bytes(self.writer.end()) < full_bytes(segment_bytes) + 2 * segment_bytes
    }

    /// Returns true if a reader is waiting on the stream or has recently continued a read of it.
    fn is_attended(&self, whose: (GroupId, StreamId), now_us: u64) -> bool {
        if Mutation::TrimTakesFromReaders.is_on() {
            return false;
        }
        let group = self.state.group(whose.0).expect("applied entries belong to a group of this shard");
        let asked_s = self.state.groups[group].agreed.catalog.get(whose.1).map_or(0, |stream| stream.attended_s);
        let recently = asked_s != 0 && u64::from(asked_s) * 1_000_000 + GRACE_US > now_us;
        recently || self.waiters.wait_on(whose)
    }

    fn applied_control(&mut self, group: GroupId, op: &ControlOp, effects: &mut Effects) {
        if let ControlOp::DropBasin { basin } = op {
            self.close_readers_of(group, *basin, effects);
            let group = self.state.group(group).expect("applied entries belong to a group of this shard");
            self.tell_dropped(group, *basin, effects);
        }
        if let ControlOp::ChangeChunks { put, gone, .. } = op {
            self.chunk_put(group, *put, effects);
            self.chunks_dropped(group, gone, effects);
        }
    }

    /// Returns the span of log that one index entry may cover. The span grows as index memory runs low.
    pub(crate) fn window_bytes(&self) -> u32 {
        let index_bytes = self.index_bytes;
        let wide = if index_bytes < self.config.index_bytes_max / 2 {
            WINDOW_BYTES
        } else if index_bytes < self.config.index_bytes_max / 4 * 3 {
            WINDOW_BYTES * 2
        } else {
            WINDOW_BYTES * 4
        };
        // The cleaner must be able to relocate a whole window in one extent.
        wide.min(u32::try_from(self.config.extent_bytes_max / 2).unwrap_or(u32::MAX))
    }
}

/// A step applies another extent only while its work is below this.
const APPLY_WORK_MAX: u64 = 2_048;
/// The base for [`Shard::window_bytes`]. Reading this much takes little time compared with the disk's latency, and it
/// is large compared with an index entry.
const WINDOW_BYTES: u32 = 256 << 10;
