//! The repair path for records that are corrupt or unreadable in the local log.
//!
//! A read tries the other replicas and then the tier, whether it is for a client, a backup or key compaction. The log
//! cleaner and uploads try the other replicas. A read for another replica tries only the tier, because that replica
//! queries the others itself.
//!
//! The corrupt range is listed for the operator. In a cluster without a tier, the cleaner then rewrites its segment.

use bytes::Bytes;
use model::Failure;
use table::Row;

use crate::event::Reply;
use crate::format::extent::verify_frames_from;
use crate::log::SegmentNo;
use crate::shard::Dispatcher;
use crate::shard::corrupt_ranges::{CorruptLocation, RepairState};
use crate::shard::groups::lookup::StreamRef;
use crate::shard::groups::step::Step;
use crate::shard::raft::read_repair::{FailedRead, FetchedRow, RepairOutcome, RowRewriter, WantedRecords};
use crate::shard::read::reply::busy_reply;
use crate::shard::read::{PendingRead, continue_read_with};
use crate::stream::index::IndexEntry;

impl Dispatcher {
    /// Continues a read whose records are unreadable locally, from another replica or the tier. `segment` is the
    /// affected segment if known, and `problem` describes the failure.
    pub(super) fn start_read_repair(
        &mut self,
        step: &mut Step<'_>,
        read: PendingRead,
        segment: Option<SegmentNo>,
        problem: String,
    ) {
        step.cx.stats.corrupt_reads_total += 1;
        let location = segment.map(|segment| location_of_read(step, &read, segment));
        location.iter().for_each(|location| self.on_corruption(step, location));
        let is_uploaded = step.cx.config.has_tier && location.is_some_and(|it| it.is_uploaded(step.groups));
        let stream_ref = step.groups.find_stream(step.cx, read.target()).ok().flatten();
        let slot = stream_ref.map(|it| it.slot).filter(|slot| step.groups[*slot].other_voters().next().is_some());
        let failed = FailedRead { read, problem, is_uploaded };
        match slot.filter(|_| !self.replicator.is_read_for_replica(failed.read.to())) {
            Some(slot) if self.replicator.has_room_for_fetch() => {
                let stream = StreamRef { slot, id: failed.read.stored_in() };
                let outcome = self.replicator.fetch_for_read(step, failed, stream);
                self.deliver_outcome(step, outcome);
            }
            Some(_) if !is_uploaded => step.effects.reply(failed.read.to(), busy_reply()),
            Some(_) | None => self.read_last_copy(step, failed),
        }
    }

    /// Fetches the records of an index row that cannot be rewritten because they are corrupt locally.
    pub(super) fn fetch_row_from_peer(&mut self, step: &mut Step<'_>, row: Row, writer: RowRewriter) {
        step.cx.stats.corrupt_rewrites_total += 1;
        self.on_corruption(step, &location_of_row(step, &row));
        let outcome = self.replicator.fetch_row(step, row, writer);
        self.deliver_outcome(step, outcome);
    }

    /// Lists a corrupt range, and schedules its repair. With a tier, the upload repairs it.
    fn on_corruption(&mut self, step: &Step<'_>, location: &CorruptLocation) {
        self.corrupt_ranges.record(step, location);
        let group = step.groups.slot(location.group).map(|slot| &step.groups[slot]);
        if !step.cx.config.has_tier && group.is_some_and(|group| group.other_voters().next().is_some()) {
            self.indexer.mark_corrupt(location.segment);
        }
    }

    /// Continues a read that no other replica has served.
    fn read_last_copy(&mut self, step: &mut Step<'_>, FailedRead { read, problem, is_uploaded }: FailedRead) {
        if is_uploaded {
            self.read_tier(step, read);
        } else {
            step.effects.reply(read.to(), Reply::Failed(Failure::Corrupt(problem)));
        }
    }

    /// Delivers the result of a fetch, if it has ended, to the component that requested it.
    fn deliver_outcome(&mut self, step: &mut Step<'_>, outcome: Option<RepairOutcome>) {
        match outcome {
            Some(RepairOutcome::Served { failed: FailedRead { read, problem, .. }, frames, memory_bytes }) => {
                if let Some(read) = continue_read_with(step, &self.indexer, read, &frames, memory_bytes, problem) {
                    self.run_read(step, read);
                }
            }
            Some(RepairOutcome::Unserved(failed)) => self.read_last_copy(step, failed),
            Some(RepairOutcome::Row(fetched)) => self.deliver_fetched_row(step, fetched),
            None => {}
        }
    }

    fn deliver_fetched_row(&mut self, step: &mut Step<'_>, FetchedRow { writer, row, frames }: FetchedRow) {
        let state = match (frames.as_deref(), writer) {
            (Some([]), _) => RepairState::Failed,
            (Some(_), RowRewriter::Cleaner) => RepairState::Rewritten,
            (Some(_), RowRewriter::Tier) | (None, _) => RepairState::Pending,
        };
        self.corrupt_ranges.set_state(&location_of_row(step, &row), state);
        match writer {
            RowRewriter::Cleaner => self.indexer.on_row_fetched(step.now, row, frames),
            RowRewriter::Tier => self.tier.on_tier_row_fetched(step, &self.indexer, &row, frames),
        }
    }

    /// Retries timed-out fetches with the next replica, and the repairs for which no replica had responded.
    pub(super) fn poll_repair_fetches(&mut self, step: &mut Step<'_>) {
        self.indexer.retry_unanswered_repairs(step.now);
        for fetch in self.replicator.take_late_fetches(step.now) {
            let outcome = self.replicator.fetch_from_next_peer(step, fetch);
            self.deliver_outcome(step, outcome);
        }
    }

    /// Handles a replica's response. `frames` is empty if that replica lacks the records too.
    pub(super) fn on_repair_response(&mut self, step: &mut Step<'_>, wanted: WantedRecords, frames: &Bytes) {
        let matching = self.replicator.take_matching_fetches(wanted);
        if matching.is_empty() {
            return;
        }
        let verified = verify_frames_from(frames, 0).map(|(verified, _)| verified).unwrap_or_default();
        let found: Vec<_> = verified.iter().map(|(frame, payload, _)| (*frame, frames.slice_ref(payload))).collect();
        for fetch in matching {
            let outcome = self.replicator.advance_fetch(step, fetch, &found, frames.len());
            self.deliver_outcome(step, outcome);
        }
    }
}

/// Returns the location of the index entry that has the next record of a read, which is in `segment`.
fn location_of_read(step: &Step<'_>, read: &PendingRead, segment: SegmentNo) -> CorruptLocation {
    let group = read.target().group;
    let stream = read.stored_in();
    let (seq_nums, end) = match step.groups.applied_stream(group, stream).and_then(|it| read.next_entry(it)) {
        Some((entry, end_seq_num)) => (entry.first_seq_num..end_seq_num, entry.end()),
        None => (read.next_seq_num()..read.next_seq_num() + 1, step.log.geometry().end(segment)),
    };
    CorruptLocation { group, stream, seq_nums, segment, end }
}

fn location_of_row(step: &Step<'_>, row: &Row) -> CorruptLocation {
    CorruptLocation {
        group: row.key.group,
        stream: row.key.stream,
        seq_nums: row.key.first_seq_num..row.end_seq_num,
        segment: SegmentNo(row.location.file.0),
        end: IndexEntry::from_row(row, step.log.geometry()).end(),
    }
}
