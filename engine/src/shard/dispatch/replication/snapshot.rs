//! Drives both sides of a Raft snapshot. The protocol is described in `raft/snapshot.rs`.
//!
//! The receiver compares each stream's row with its local state, and fetches the records that it lacks. The sender
//! starts the reads for those records.

use bytes::Bytes;
use model::{NodeId, Position};

use crate::event::{Effect, PeerMessage};
use crate::format::peer::{RecordRange, SnapshotCursor, SnapshotMessage};
use crate::log::Lsn;
use crate::shard::Dispatcher;
use crate::shard::group_slot::GroupSlot;
use crate::shard::groups::lookup::StreamRef;
use crate::shard::groups::step::Step;
use crate::shard::raft::read_repair::WantedRecords;
use crate::shard::raft::snapshot::fetcher::MissingRecords;
use crate::shard::raft::snapshot::response::RequestKind;
use crate::shard::raft::snapshot::{InstallStep, SnapshotResponse};
use crate::shard::step_budget::StepKind;
use crate::stream::op::ControlOp;
use crate::stream::span::RecordSpan;
use crate::stream::state::Stream;
use crate::stream::table::generation_of;

/// The local state of a stream, compared with a received row.
enum RowStatus {
    /// The local state is at least as new as the row.
    UpToDate,
    /// The records from this sequence number on are missing.
    MissingFrom(u64),
    /// All of the row's records are present.
    Complete,
    /// The local stream is further along than the source's row.
    SourceBehind,
}

impl Dispatcher {
    /// Repeats timed-out requests at another replica, and restarts installs that a crash interrupted.
    pub(super) fn poll_snapshot_install(&mut self, step: &mut Step<'_>) {
        if self.replicator.suspend_if_silent(step) {
            self.tier.request_check();
        }
        self.replicator.retry_snapshot_requests(step);
        self.advance_install(step);
    }

    /// Processes received rows and records until the install has to wait.
    fn advance_install(&mut self, step: &mut Step<'_>) {
        self.write_snapshot_frames(step);
        self.replicator.request_records(step);
        loop {
            let (slot, as_of, row, is_fetched) = match self.replicator.next_install_step(step) {
                InstallStep::Wait => return,
                // The snapshot may have raised the tiered index, and a full log can append no entry that does.
                InstallStep::Suspended | InstallStep::Finished => return self.tier.request_check(),
                InstallStep::Row { slot, as_of, row, is_fetched } => (slot, as_of, row, is_fetched),
            };
            match self.prepare_snapshot_row(step, slot, as_of, &row) {
                RowStatus::UpToDate => self.replicator.record_install_progress(),
                RowStatus::Complete => {
                    step.groups[slot].applied.streams.require(row.required_level());
                    step.groups[slot].applied.streams.generation_bound.raise(row.lease.as_deref());
                    step.groups.install_snapshot_row(slot, as_of, *row);
                    self.replicator.record_install_progress();
                }
                RowStatus::MissingFrom(_) if !self.replicator.has_space_for_snapshot(step.log, step.now) => {
                    self.replicator.record_install_progress()
                }
                RowStatus::MissingFrom(_) if !is_fetched => {
                    return self.fetch_records(step, slot, (as_of, row), false);
                }
                RowStatus::MissingFrom(from) if self.replicator.suspend_if_unavailable(step, (row.id, from)) => {
                    return self.tier.request_check();
                }
                RowStatus::SourceBehind if self.replicator.snapshots().is_stuck() => {
                    // The replica that was further along is gone, and the leader may need this replica to make
                    // progress.
                    return self.fetch_records(step, slot, (as_of, row), true);
                }
                // The row is outdated: the sender no longer has its stream, or is behind this replica.
                RowStatus::MissingFrom(_) | RowStatus::SourceBehind => {
                    return self.replicator.refetch_rows(step.now, row.id);
                }
            }
        }
    }

    /// Requests the missing records of `first` and of all remaining rows of its page. With `purges`, streams that are
    /// newer here than their rows are copied again from the start.
    fn fetch_records(&mut self, step: &mut Step<'_>, slot: GroupSlot, first: (u64, Box<Stream>), purges: bool) {
        let Some(mut rows) = self.replicator.take_snapshot_rows() else { return };
        rows.push_front(first);
        let mut missing = Vec::new();
        for (as_of, row) in &rows {
            let mut status = self.prepare_snapshot_row(step, slot, *as_of, row);
            if purges && matches!(status, RowStatus::SourceBehind) {
                self.apply_snapshot_op(step, slot, &ControlOp::PurgeStream { id: row.id });
                self.indexer.discard_collected_rows(|it| it.key.belongs_to(step.groups[slot].id, row.id));
                status = self.prepare_snapshot_row(step, slot, *as_of, row);
            }
            if let RowStatus::MissingFrom(from) = status {
                missing.push((row.id, MissingRecords { next: from, trim_point: row.trim_point, tail: row.tail }));
            }
        }
        self.replicator.fetch_missing_records(step.log, step.now, rows, missing);
        self.advance_install(step);
    }

    /// Applies a response of the snapshot's source, and advances the install.
    fn on_snapshot_response(&mut self, step: &mut Step<'_>, sender: NodeId, message: SnapshotMessage, frames: &Bytes) {
        let Some(response) =
            self.replicator.accept_snapshot_response(step, &self.checkpointer, sender, message, frames)
        else {
            return;
        };
        if let SnapshotResponse::Page { slot, from, as_of, page } = response
            && let Some(ops) = self.replicator.apply_snapshot_page(step, slot, &from, as_of, page)
        {
            if from == SnapshotCursor::Start {
                step.groups.publish_chunks(&step.cx.config, slot, step.effects);
                self.on_role_change(step, slot);
            }
            if matches!(from, SnapshotCursor::Keys(_)) {
                self.replicator.record_install_progress();
            }
            // The rows of any page may reflect trims and deletions.
            step.groups.count_deletion();
            for op in ops {
                self.apply_snapshot_op(step, slot, &op);
            }
        }
        self.advance_install(step);
    }

    /// Applies a synthetic operation that brings the local state in line with the snapshot.
    fn apply_snapshot_op(&mut self, step: &mut Step<'_>, slot: GroupSlot, op: &ControlOp) {
        let group = step.groups[slot].id;
        let index = step.groups[slot].applied_index;
        let change = step.groups.apply_control(slot, index, op);
        self.replicator.pin_released(step.log, &mut self.indexer, op, &change);
        self.on_rows_changed(step, slot, op);
        self.propagate_change(step, group, change);
    }

    /// Makes the local stream a prefix of `row`, and reports which records are still missing.
    fn prepare_snapshot_row(&mut self, step: &mut Step<'_>, slot: GroupSlot, as_of: u64, row: &Stream) -> RowStatus {
        let streams = &step.groups[slot].applied.streams;
        let same_name = streams.find(row.basin, &row.name).filter(|id| *id != row.id);
        // After a restart, a partly installed stream inherits its group's index, so that index does not show that the
        // stream is current.
        let is_current = |stream: &Stream| stream.as_of >= as_of && stream.as_of > step.groups[slot].applied_index;
        if streams.is_dropped(row.basin)
            || same_name.is_some_and(|id| generation_of(id) > generation_of(row.id))
            || streams.get(row.id).is_some_and(is_current)
        {
            return RowStatus::UpToDate;
        }
        let same_slot = streams.in_slot_of(row.id).map(|stream| stream.id).filter(|id| *id != row.id);
        for id in same_name.into_iter().chain(same_slot) {
            self.apply_snapshot_op(step, slot, &ControlOp::PurgeStream { id });
        }
        if step.groups[slot].applied.streams.get(row.id).is_some() {
            self.apply_snapshot_op(step, slot, &ControlOp::TrimStream { id: row.id, up_to: row.trim_point });
        } else {
            let new = Stream::new(row.id, row.basin, row.name.clone(), row.config.clone(), row.created_ms);
            step.groups[slot].applied.streams.insert(Stream { holder: row.holder, ..new });
        }
        let stream = step.groups[slot].applied.streams.get_mut(row.id).expect("the stream exists or was just inserted");
        // The stream is not current to any entry until it is complete. After a crash, the source may be a replica that
        // is less far along.
        stream.as_of = 0;
        if stream.tail.seq_num < row.trim_point {
            // All local records are trimmed, and so are those between the local tail and the trim point.
            stream.tail = Position { seq_num: row.trim_point, timestamp: stream.tail.timestamp };
            stream.trim_point = row.trim_point;
        }
        if stream.trim_point > row.trim_point {
            // A row from a replica that is further along was partly installed earlier.
            return RowStatus::SourceBehind;
        }
        match stream.tail.seq_num.cmp(&row.tail.seq_num) {
            std::cmp::Ordering::Less => RowStatus::MissingFrom(stream.tail.seq_num),
            std::cmp::Ordering::Equal => RowStatus::Complete,
            std::cmp::Ordering::Greater => RowStatus::SourceBehind,
        }
    }

    /// Writes received frames to the open extent, as far as space allows.
    pub(crate) fn write_snapshot_frames(&mut self, step: &mut Step<'_>) {
        while let Some(bytes) = self.replicator.next_snapshot_frame_bytes() {
            if !self.replicator.has_space_for_snapshot(step.log, step.now) || !self.ensure_extent_space(step, bytes) {
                return;
            }
            self.replicator.write_snapshot_frame(step.log);
        }
    }

    /// Indexes the installed records in all extents up to the one at `lsn`, which are now durable.
    pub(crate) fn on_snapshot_frames_durable(&mut self, step: &mut Step<'_>, lsn: Lsn) {
        while let Some((group, change)) = self.replicator.apply_snapshot_frame(step, &mut self.indexer, lsn) {
            self.propagate_change(step, group, change);
        }
        self.advance_install(step);
    }

    /// Handles a snapshot request or response from another replica.
    pub(super) fn on_snapshot_message(
        &mut self,
        step: &mut Step<'_>,
        from: NodeId,
        slot: GroupSlot,
        message: SnapshotMessage,
        frames: &Bytes,
    ) {
        let replica = &step.groups[slot].replica;
        // A replica that is behind may have a leader that its configuration does not list yet.
        if replica.configuration().member(from).is_none() && replica.leader() != Some(from) {
            return;
        }
        let may_serve = step.groups[slot].is_exact() && !replica.is_silent();
        match message {
            SnapshotMessage::FetchRows(cursor) if may_serve => {
                self.replicator.send_snapshot_rows(step, &self.checkpointer, from, slot, cursor)
            }
            SnapshotMessage::FetchRanges(ranges) if may_serve => {
                self.replicator.begin_response(step.groups, step.now, from, slot, RequestKind::Ranges, ranges)
            }
            SnapshotMessage::FetchRows(_) | SnapshotMessage::FetchRanges(_) => {}
            SnapshotMessage::FetchRecords(id, from_seq_num) => {
                let wanted = WantedRecords { peer: from, stream: StreamRef { slot, id }, from_seq_num };
                self.on_records_request(step, wanted, may_serve);
            }
            SnapshotMessage::Records(id, from_seq_num) => {
                let wanted = WantedRecords { peer: from, stream: StreamRef { slot, id }, from_seq_num };
                self.on_repair_response(step, wanted, frames);
            }
            SnapshotMessage::Rows { .. } | SnapshotMessage::Ranges { .. } => {
                // Late and duplicate responses are ignored.
                if self.replicator.snapshots().is_installing_group(slot) {
                    self.on_snapshot_response(step, from, message, frames);
                }
            }
        }
    }

    /// Handles the request of a replica whose own copy is corrupt. This replica denies having the record only if that
    /// is certain, because an administrator may then give it up.
    fn on_records_request(&mut self, step: &mut Step<'_>, wanted: WantedRecords, may_serve: bool) {
        let WantedRecords { peer, stream: StreamRef { slot, id }, from_seq_num } = wanted;
        let group = &step.groups[slot];
        if group.applied.streams.get(id).is_some_and(|stream| from_seq_num < stream.tail.seq_num) {
            if step.cx.config.has_tier {
                // If the tier lacks the record too, this copy must not be evicted, and a leader uploads it.
                self.inspector.check_tier(RecordSpan {
                    group: group.id,
                    stream: id,
                    seq_nums: from_seq_num..from_seq_num + 1,
                });
            }
            if may_serve {
                let ranges = vec![RecordRange { stream: id, from: from_seq_num, end: u64::MAX }];
                self.replicator.begin_response(step.groups, step.now, peer, slot, RequestKind::Records, ranges);
            }
        } else if (group.log.is_empty() || !group.is_complete()) && !group.replica.is_silent() {
            let message = PeerMessage::Snapshot(SnapshotMessage::Records(id, from_seq_num));
            step.effects.push(Effect::send_peer(peer, group.id, message));
        }
    }

    /// Starts reads for other replicas as far as this step has work left, and sends the responses that are complete.
    pub(crate) fn poll_snapshot_responses(&mut self, step: &mut Step<'_>) {
        // A read can outlast its response, which ends when the replica is removed.
        self.replicator.collect_snapshot_reads(step.effects);
        if !self.replicator.has_snapshot_responses() {
            return;
        }
        // The budget of a checkpoint step has no room for a read.
        while step.cx.work.last().0 != StepKind::Checkpoint
            && step.cx.work.units() < READING_WORK_MAX
            && let Some(id) = self.replicator.next_snapshot_read(step.now)
        {
            if let Some((to, read, mode)) = self.replicator.start_snapshot_read(step.cx, step.groups, id) {
                self.read_in_mode(step, to, read, mode);
            }
            self.replicator.collect_snapshot_reads(step.effects);
        }
        self.replicator.send_complete_responses(step);
    }
}

/// A step that has done this much work starts no more reads for other replicas.
const READING_WORK_MAX: u64 = 2048;
