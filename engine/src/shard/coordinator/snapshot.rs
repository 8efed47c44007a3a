//! Drives both sides of a snapshot: applies the rows that the replicator receives, and starts the reads it needs.

use bytes::Bytes;
use model::Position;
use replication::ReplicaId;

use crate::event::{Effects, Now};
use crate::format::peer::{RecordRange, SnapshotCursor, SnapshotMessage};
use crate::log::Lsn;
use crate::shard::Shard;
use crate::shard::group_slot::GroupSlot;
use crate::shard::groups::lookup::StreamRef;
use crate::shard::raft::read_repair::WantedRecords;
use crate::shard::raft::snapshot::fetcher::MissingRecords;
use crate::shard::raft::snapshot::response::RequestKind;
use crate::shard::raft::snapshot::{InstallStep, SnapshotResponse};
use crate::shard::step_budget::StepKind;
use crate::stream::catalog::generation_of;
use crate::stream::op::ControlOp;
use crate::stream::state::Stream;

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

impl Shard {
    /// Repeats timed-out requests at another replica, and restarts installs that a crash interrupted.
    pub(super) fn poll_snapshot_install(&mut self, now: Now, effects: &mut Effects) {
        self.replicator.retry_snapshot_requests(&self.cx.config, &self.groups, now, effects);
        self.advance_install(now, effects);
    }

    /// Processes received rows and records until the install has to wait.
    fn advance_install(&mut self, now: Now, effects: &mut Effects) {
        self.write_snapshot_frames(now, effects);
        self.replicator.request_records(&self.groups, now, effects);
        loop {
            let (slot, as_of, row, is_fetched) =
                match self.replicator.next_install_step(&mut self.cx, &mut self.log, &mut self.groups, now, effects) {
                    InstallStep::Wait => return,
                    InstallStep::Suspended => return self.tier.request_check(),
                    InstallStep::Row { slot, as_of, row, is_fetched } => (slot, as_of, row, is_fetched),
                };
            match self.prepare_snapshot_row(now, slot, as_of, &row, effects) {
                RowStatus::UpToDate => self.replicator.record_install_progress(),
                RowStatus::Complete => {
                    self.groups.install_snapshot_row(slot, as_of, *row);
                    self.replicator.record_install_progress();
                }
                RowStatus::MissingFrom(_) if !self.replicator.has_space_for_snapshot(&self.log, now) => {
                    self.replicator.record_install_progress()
                }
                RowStatus::MissingFrom(_) if !is_fetched => {
                    return self.fetch_records(now, slot, (as_of, row), false, effects);
                }
                RowStatus::SourceBehind if self.replicator.snapshots().is_stuck() => {
                    // The replica that was further along is gone, and the leader may need this replica to make
                    // progress.
                    return self.fetch_records(now, slot, (as_of, row), true, effects);
                }
                // The row is outdated: the sender no longer has its stream, or is behind this replica.
                RowStatus::MissingFrom(_) | RowStatus::SourceBehind => {
                    return self.replicator.refetch_rows(now, row.id);
                }
            }
        }
    }

    /// Requests the missing records of `first` and of all remaining rows of its page. With `purges`, streams that are
    /// newer here than their rows are copied again from the start.
    fn fetch_records(
        &mut self,
        now: Now,
        slot: GroupSlot,
        first: (u64, Box<Stream>),
        purges: bool,
        effects: &mut Effects,
    ) {
        let Some(mut rows) = self.replicator.take_snapshot_rows() else { return };
        rows.push_front(first);
        let mut missing = Vec::new();
        for (as_of, row) in &rows {
            let mut status = self.prepare_snapshot_row(now, slot, *as_of, row, effects);
            if purges && matches!(status, RowStatus::SourceBehind) {
                self.apply_snapshot_op(now, slot, &ControlOp::PurgeStream { id: row.id }, effects);
                self.indexer.discard_collected_rows((self.groups[slot].id, row.id));
                status = self.prepare_snapshot_row(now, slot, *as_of, row, effects);
            }
            if let RowStatus::MissingFrom(from) = status {
                missing.push((row.id, MissingRecords { next: from, trim_point: row.trim_point, tail: row.tail }));
            }
        }
        self.replicator.fetch_missing_records(&self.log, now, rows, missing);
        self.advance_install(now, effects);
    }

    /// Applies a response of the snapshot's source, and advances the install.
    fn on_snapshot_response(
        &mut self,
        now: Now,
        sender: ReplicaId,
        response: (SnapshotMessage, &Bytes),
        effects: &mut Effects,
    ) {
        let Some(response) =
            self.replicator.accept_snapshot_response(&self.groups, &self.checkpointer, now, sender, response, effects)
        else {
            return;
        };
        if let SnapshotResponse::Page { slot, from, as_of, page } = response
            && let Some(ops) =
                self.replicator.apply_snapshot_page(&mut self.log, &mut self.groups, slot, &from, (as_of, page))
        {
            if from == SnapshotCursor::Start {
                self.groups.publish_chunks(&self.cx.config, slot, effects);
            }
            for op in ops {
                self.apply_snapshot_op(now, slot, &op, effects);
            }
        }
        self.advance_install(now, effects);
    }

    /// Applies a synthetic operation that brings the local state in line with the snapshot.
    fn apply_snapshot_op(&mut self, now: Now, slot: GroupSlot, op: &ControlOp, effects: &mut Effects) {
        let (group, index) = (self.groups[slot].id, self.groups[slot].applied_index);
        let change = self.groups.apply_control(slot, index, op);
        self.replicator.pin_released(&mut self.log, &mut self.indexer, op, &change);
        self.on_rows_changed(slot, op, effects);
        self.propagate_change(group, change, now.mono_us, effects);
    }

    /// Makes the local stream a prefix of `row`, and reports which records are still missing.
    fn prepare_snapshot_row(
        &mut self,
        now: Now,
        slot: GroupSlot,
        as_of: u64,
        row: &Stream,
        effects: &mut Effects,
    ) -> RowStatus {
        let catalog = &self.groups[slot].applied.catalog;
        let same_name = catalog.find(row.basin, &row.name).filter(|id| *id != row.id);
        // After a restart, a partly installed stream inherits its group's index, so that index does not show that the
        // stream is current.
        let is_current = |stream: &Stream| stream.as_of >= as_of && stream.as_of > self.groups[slot].applied_index;
        if catalog.is_dropped(row.basin)
            || self.groups.is_basin_deleted(row.basin)
            || same_name.is_some_and(|id| generation_of(id) > generation_of(row.id))
            || catalog.get(row.id).is_some_and(is_current)
        {
            return RowStatus::UpToDate;
        }
        let same_slot = catalog.in_slot_of(row.id).map(|stream| stream.id).filter(|id| *id != row.id);
        for id in same_name.into_iter().chain(same_slot) {
            self.apply_snapshot_op(now, slot, &ControlOp::PurgeStream { id }, effects);
        }
        if self.groups[slot].applied.catalog.get(row.id).is_some() {
            self.apply_snapshot_op(now, slot, &ControlOp::TrimStream { id: row.id, up_to: row.trim_point }, effects);
        } else {
            let new = Stream::new(row.id, row.basin, row.name.clone(), row.config.clone(), row.created_ms);
            self.groups[slot].applied.catalog.insert(new);
        }
        let stream = self.groups[slot].applied.catalog.get_mut(row.id).expect("the stream exists or was just inserted");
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
    pub(super) fn write_snapshot_frames(&mut self, now: Now, effects: &mut Effects) {
        while let Some(bytes) = self.replicator.next_snapshot_frame_bytes() {
            if !self.replicator.has_space_for_snapshot(&self.log, now) || !self.ensure_extent_space(now, bytes, effects)
            {
                return;
            }
            self.replicator.write_snapshot_frame(&mut self.log);
        }
    }

    /// Indexes the installed records in all extents up to the one at `lsn`, which are now durable.
    pub(super) fn on_snapshot_frames_durable(&mut self, now: Now, lsn: Lsn, effects: &mut Effects) {
        while let Some((group, change)) =
            self.replicator.apply_snapshot_frame(&mut self.cx, &self.log, &mut self.groups, &mut self.indexer, lsn)
        {
            self.propagate_change(group, change, now.mono_us, effects);
        }
        self.advance_install(now, effects);
    }

    /// Handles a snapshot request or response from another replica.
    pub(super) fn on_snapshot_message(
        &mut self,
        now: Now,
        from: ReplicaId,
        slot: GroupSlot,
        (message, frames): (SnapshotMessage, &Bytes),
        effects: &mut Effects,
    ) {
        let is_exact = self.groups[slot].is_exact();
        match message {
            SnapshotMessage::FetchRows(cursor) if is_exact => self.replicator.send_snapshot_rows(
                &mut self.cx,
                &mut self.log,
                &mut self.groups,
                &self.checkpointer,
                (from, slot, cursor),
                effects,
            ),
            SnapshotMessage::FetchRanges(ranges) if is_exact => {
                self.replicator.begin_response(&self.groups, now, (from, slot), RequestKind::Ranges, ranges)
            }
            SnapshotMessage::FetchRecords(stream, first) if is_exact => {
                let ranges = vec![RecordRange { stream, from: first, end: u64::MAX }];
                self.replicator.begin_response(&self.groups, now, (from, slot), RequestKind::Records, ranges);
            }
            SnapshotMessage::FetchRows(_) | SnapshotMessage::FetchRanges(_) | SnapshotMessage::FetchRecords(..) => {}
            SnapshotMessage::Records(id, from_seq_num) => {
                self.on_repair_response(WantedRecords { stream: StreamRef { slot, id }, from_seq_num }, frames, effects)
            }
            SnapshotMessage::Rows { .. } | SnapshotMessage::Ranges { .. } => {
                // Late and duplicate responses are ignored.
                if self.replicator.snapshots().is_installing_group(slot) {
                    self.on_snapshot_response(now, from, (message, frames), effects);
                }
            }
        }
    }

    /// Starts reads for other replicas as far as this step has work left, and sends the responses that are complete.
    pub(super) fn poll_snapshot_responses(&mut self, now: Now, effects: &mut Effects) {
        if !self.replicator.has_snapshot_responses() {
            return;
        }
        self.replicator.collect_snapshot_reads(effects);
        // The budget of a checkpoint step has no room for a read.
        while self.cx.work.last().0 != StepKind::Checkpoint
            && self.cx.work.units() < READING_WORK_MAX
            && let Some(id) = self.replicator.next_snapshot_read(now)
        {
            if let Some((to, read)) = self.replicator.start_snapshot_read(&mut self.cx, &self.groups, id) {
                self.read(now, to, read, effects);
            }
            self.replicator.collect_snapshot_reads(effects);
        }
        self.replicator.send_complete_responses(&self.groups, now, effects);
    }
}

/// A step that has done this much work starts no more reads for other replicas.
const READING_WORK_MAX: u64 = 2048;
