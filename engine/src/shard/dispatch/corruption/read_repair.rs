//! The search for an intact copy, which all reads share: those of clients, snapshots, backups, compaction and repairs.
//!
//! ```text
//! local copy -> other replicas -> tier -> survey of the tier, if the read reports holes -> error, or hole
//! ```
//!
//! A read of evicted records starts with the tier, and then tries the other replicas, which may still have them. A read
//! of records that a recovery has replaced tries the local copy between the two. A read for another replica never
//! queries further replicas, because the requester does that itself.
//!
//! Each copy that fails is listed, which schedules its repair (`crate::shard::repair`).

use bytes::Bytes;
use model::{Failure, Position, Unavailable};
use tiering::{Coverage, TierError};

use crate::event::{Reply, VerifiedFrames};
use crate::format::extent::verify_frames_from;
use crate::log::SegmentNo;
use crate::shard::Dispatcher;
use crate::shard::groups::lookup::StreamRef;
use crate::shard::groups::step::Step;
use crate::shard::raft::read_repair::{RepairFetch, WantedRecords};
use crate::shard::read::lost::limit_hole_to_unmarked;
use crate::shard::read::reply::busy_reply;
use crate::shard::read::search::{ChunkFault, Copies, ReadMode};
use crate::shard::read::tier::is_at_timed_skip;
use crate::shard::read::{PendingRead, Resumption, SALVAGE_WORKER, continue_read_with};
use crate::shard::repair::{LocalCopy, RecordLocation};
use crate::stream::span::RecordSpan;

impl Dispatcher {
    /// Continues a read whose next record is corrupt or unreadable in the local log. `segment` is the affected segment
    /// if known, and `problem` describes the failure.
    pub(crate) fn start_read_repair(
        &mut self,
        step: &mut Step<'_>,
        mut read: PendingRead,
        segment: Option<SegmentNo>,
        problem: String,
    ) {
        step.cx.stats.corrupt_reads_total += 1;
        // A piecewise read reports the device's error, which is more specific than the checksum failure that follows.
        if !read.search().is_piecewise {
            read.search().problem = problem;
        }
        if segment.is_none() {
            self.on_unindexed(step, &mut read);
        } else if let Some(location) = locate_next_record(step, &mut read) {
            self.repairs.list(step, location);
        }
        self.try_next_copy(step, read);
    }

    /// Continues a read whose next frames are in the tier. A skip whose time is in the stream's row needs no fetch.
    pub(crate) fn read_tier(&mut self, step: &mut Step<'_>, mut read: PendingRead) {
        if is_at_timed_skip(step, &read) {
            let resumption = continue_read_with(step, &self.indexer, read, &[], 0);
            return self.resume_read(step, resumption, Self::try_next_copy);
        }
        match read.mode() {
            ReadMode::Records | ReadMode::Holes(Copies::All) => self.reader.fetch_from_tier(step, read),
            ReadMode::Holes(Copies::Local | Copies::Disk | Copies::Tier) => {
                locate_next_record(step, &mut read);
                self.try_next_copy(step, read);
            }
        }
    }

    /// Handles a completed read from the tier.
    pub(crate) fn on_tier_read(&mut self, step: &mut Step<'_>, id: u64, result: Result<VerifiedFrames, TierError>) {
        let Some(read) = self.reader.end_tier_job(step, id) else { return };
        let (resumption, reason) = match result {
            Ok(VerifiedFrames { frames, bytes }) => {
                step.cx.work.add(frames.len() as u64);
                (continue_read_with(step, &self.indexer, read, &frames, bytes), None)
            }
            // A trim or a compaction may have removed the chunk since the read started, which is not a loss.
            Err(TierError::Lost(reason)) => (continue_read_with(step, &self.indexer, read, &[], 0), Some(reason)),
            Err(TierError::Unavailable(_)) => {
                return step.effects.reply(read.to(), Reply::Failed(Unavailable::TierUnreachable.into()));
            }
        };
        self.resume_read(step, resumption, |this, step, read| this.on_missing_from_tier(step, read, reason));
    }

    /// Continues a read whose next record the tier has not returned. `reason` is absent if its chunk is intact.
    fn on_missing_from_tier(&mut self, step: &mut Step<'_>, mut read: PendingRead, reason: Option<String>) {
        if reason.is_some() && read.narrow() {
            return self.reader.fetch_from_tier(step, read);
        }
        step.cx.stats.tier_corrupt_reads_total += u64::from(reason.is_some() && !read.search().is_unindexed);
        let problem = format!(
            "shard {}: the records from sequence number {} are corrupt or missing in the tier: {}",
            step.cx.config.shard.0,
            read.next_seq_num(),
            reason.as_deref().unwrap_or("no replica had an intact copy for their upload"),
        );
        let location = locate_next_record(step, &mut read);
        let has_skipped_local_copy = location.as_ref().is_some_and(|it| it.local.is_some()) && read.prefers_tier(step);
        if let Some(location) = location.filter(|it| it.is_uploaded(step)) {
            self.repairs.list_in_tier(step, location);
        }
        let search = read.search();
        if !search.is_unindexed {
            search.problem = problem;
        }
        search.has_read_tier = true;
        search.has_missed_in_tier = reason.is_none();
        if has_skipped_local_copy {
            return self.run_read(step, read);
        }
        self.try_next_copy(step, read);
    }

    /// Handles the result of a survey of the tier.
    pub(crate) fn on_tier_surveyed(&mut self, step: &mut Step<'_>, id: u64, result: Result<Coverage, TierError>) {
        if self.indexer.tables().rebuilder.is_surveying(id) {
            return self.indexer.on_gap_surveyed(step, result);
        }
        let Some(mut read) = self.reader.end_tier_job(step, id) else { return };
        let checks_reach = read.mode() == ReadMode::Holes(Copies::Tier) && read.search().has_missed_in_tier;
        match result {
            // The reads of clients do not survey the tier, so they cannot find these records. Reporting a hole makes
            // the repair upload a supplement with the arrival time that the index has.
            Ok(Coverage::Covered(_, row))
                if checks_reach && row.records_count > 0 && row.arrived_s != read.arrived_s() =>
            {
                read.search().limit_hole(Position { seq_num: row.end_seq_num, timestamp: row.last_timestamp });
            }
            Ok(Coverage::Covered(chunk, row)) => {
                // The index of the log knows the arrival time only roughly, so an earlier read may have missed the row.
                let may_be_intact = !read.search().has_read_tier || read.arrived_s() != row.arrived_s;
                read.set_arrived_s(row.arrived_s);
                let search = read.search();
                search.limit_hole(Position { seq_num: row.end_seq_num, timestamp: row.last_timestamp });
                let fault = if row.records_count == 0 { ChunkFault::Omitted } else { ChunkFault::Corrupt };
                search.fault = Some(fault(chunk.id));
                if may_be_intact {
                    return self.reader.fetch_from_tier(step, read);
                }
            }
            Ok(Coverage::Unreadable(chunk, next)) => {
                read.search().fault = Some(ChunkFault::Corrupt(chunk));
                next.into_iter().for_each(|next| read.search().limit_hole(next));
            }
            Ok(Coverage::Missing(next)) => next.into_iter().for_each(|next| read.search().limit_hole(next)),
            Err(_) => return step.effects.reply(read.to(), Reply::Failed(Unavailable::TierUnreachable.into())),
        }
        self.try_next_copy(step, read);
    }

    /// Sends a read to the next copy that it has not tried, or ends it.
    fn try_next_copy(&mut self, step: &mut Step<'_>, mut read: PendingRead) {
        let (uses_replicas, uses_tier) = match read.mode() {
            ReadMode::Records => (!self.replicator.is_read_for_replica(read.to()), true),
            ReadMode::Holes(Copies::All) => (true, true),
            ReadMode::Holes(Copies::Tier) => (false, read.search().is_uploaded),
            ReadMode::Holes(Copies::Local | Copies::Disk) => (false, false),
        };
        let uses_tier = uses_tier && step.cx.config.has_tier;
        let reports_holes = read.mode() != ReadMode::Records;
        let search = read.search();
        let may_read_tier = uses_tier && search.is_uploaded && !search.has_read_tier;
        if uses_replicas && !std::mem::replace(&mut search.has_queried_replicas, true) {
            self.query_replicas(step, read, may_read_tier);
        } else if may_read_tier {
            self.reader.fetch_from_tier(step, read);
        } else if uses_tier && reports_holes && !std::mem::replace(&mut search.has_surveyed_tier, true) {
            self.reader.survey_tier(step, read);
        } else {
            self.end_search(step, read);
        }
    }

    fn query_replicas(&mut self, step: &mut Step<'_>, read: PendingRead, may_read_tier: bool) {
        let Some(slot) = step.groups.slot(read.target().group) else { return self.try_next_copy(step, read) };
        let stream = StreamRef { slot, id: read.stored_in() };
        if read.mode() != ReadMode::Records || self.replicator.has_room_for_fetch() {
            let fetch = self.replicator.new_fetch(step, read, stream, may_read_tier);
            self.query_next_replica(step, fetch);
        } else if may_read_tier {
            self.try_next_copy(step, read);
        } else {
            step.effects.reply(read.to(), busy_reply());
        }
    }

    fn query_next_replica(&mut self, step: &mut Step<'_>, fetch: RepairFetch) {
        if let Some(read) = self.replicator.fetch_from_next_peer(step, fetch) {
            self.try_next_copy(step, read);
        }
    }

    /// Ends a read that has found no intact copy of its next record.
    fn end_search(&mut self, step: &mut Step<'_>, mut read: PendingRead) {
        let to = read.to();
        if read.search().awaits_rebuild && self.should_await_rebuild(to) {
            return step.effects.reply(to, busy_reply());
        }
        limit_hole_to_unmarked(step.groups, &mut read);
        let mut search = std::mem::take(read.search());
        let failure = Failure::Corrupt(std::mem::take(&mut search.problem));
        let mut may_shrink = false;
        if let Some(ChunkFault::Corrupt(chunk)) = search.fault {
            let group = read.target().group;
            // The chunk has proved intact if the report of the first read is gone.
            if !self.salvages.has_waited(to) {
                self.report_corrupt_chunk(step, group, chunk);
            }
            may_shrink = self.repairs.chunks.is_pending((group, chunk));
        }
        let is_uploaded = search.is_uploaded;
        let hole = search.into_hole(read.arrived_s());
        if is_uploaded && hole.as_ref().is_some_and(|hole| self.replicator.send_placeholder_for_hole(&read, hole)) {
            return;
        }
        match hole.filter(|_| read.mode() != ReadMode::Records) {
            Some(hole) if to.worker == SALVAGE_WORKER => self.salvages.on_hole(step.now, to.token, hole, may_shrink),
            Some(hole) => self.replicator.respond_with_hole(to, &hole),
            None => step.effects.reply(to, Reply::Failed(failure)),
        }
    }

    fn resume_read(
        &mut self,
        step: &mut Step<'_>,
        resumption: Resumption,
        on_unreadable: impl FnOnce(&mut Self, &mut Step<'_>, PendingRead),
    ) {
        match resumption {
            Resumption::Replied => {}
            Resumption::Local(read) => self.run_read(step, read),
            Resumption::Unreadable(read) => on_unreadable(self, step, read),
        }
    }

    /// Retries timed-out fetches with the next replica.
    pub(crate) fn poll_repair_fetches(&mut self, step: &mut Step<'_>) {
        for fetch in self.replicator.take_late_fetches(step.now) {
            self.query_next_replica(step, fetch);
        }
    }

    /// Handles a replica's response. If it lacks the records too, `frames` is empty, or a `LOST` frame with their
    /// range.
    pub(crate) fn on_repair_response(&mut self, step: &mut Step<'_>, wanted: WantedRecords, frames: &Bytes) {
        let matching = self.replicator.take_matching_fetches(wanted);
        if matching.is_empty() {
            return;
        }
        let verified = verify_frames_from(frames, 0).map(|(verified, _)| verified).unwrap_or_default();
        let found: Vec<_> = verified.iter().map(|(frame, payload, _)| (*frame, frames.slice_ref(payload))).collect();
        for mut fetch in matching {
            if let Some((hole, _)) = found.first().filter(|(frame, _)| frame.is_lost()) {
                let seq_num = hole.first_seq_num.saturating_add(hole.numbers_count.into());
                fetch.read.search().limit_hole(Position { seq_num, timestamp: hole.last_timestamp });
            }
            let RepairFetch { read, progress } = fetch;
            let is_repair = read.to().worker == SALVAGE_WORKER;
            let resumption = continue_read_with(step, &self.indexer, read, &found, frames.len());
            step.cx.stats.peer_served_reads_total += u64::from(matches!(resumption, Resumption::Replied) && !is_repair);
            self.resume_read(step, resumption, |this, step, read| {
                this.query_next_replica(step, RepairFetch { read, progress });
            });
        }
    }
}

/// Returns the location of a read's next record, and passes what the index knows to the read's search.
///
/// An evicted row can stand for hours of records, so the location then has only the next one.
fn locate_next_record(step: &Step<'_>, read: &mut PendingRead) -> Option<RecordLocation> {
    let group = read.target().group;
    let stream = step.groups.applied_stream(group, read.stored_in())?;
    let (entry, end) = read.next_entry(stream)?;
    let local = LocalCopy::of(step, entry);
    let seq_num = read.next_seq_num();
    let seq_nums = if local.is_some() { entry.first_seq_num..end.seq_num } else { seq_num..seq_num + 1 };
    let location = RecordLocation { records: RecordSpan { group, stream: stream.id, seq_nums }, local };
    let search = read.search();
    search.is_uploaded = location.is_uploaded(step);
    search.limit_hole(end);
    Some(location)
}
