//! The read path.
//!
//! A read resolves its start position, locates the records through the in-memory index or the tables, and fetches them
//! from the tail cache, the log or the tier. It replies with as many records as its limits allow. See
//! `docs/reference/s2-compatibility.md` for the semantics.

mod base;
pub(crate) mod disk;
pub(crate) mod lost;
mod removals;
mod replaced;
pub(crate) mod reply;
mod scan;
pub(crate) mod search;
pub(crate) mod subscriptions;
mod tailing;
pub(super) mod tier;
mod watch;

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use bytes::Bytes;
use model::planted_bugs::planted;
use model::pool::Usage;
use model::{BasinName, Failure, GroupId, Holder, Position, StreamId};
use table::{Block, BlockId, CursorStep, Lookup, Row, Seek, SeekGoal};

use crate::event::{Effects, LogReadId, Read, ReadFailure, ReadLimits, ReadReply, ReadStart, Reply, ReplyTo, Target};
use crate::format::frame::FrameHeader;
use crate::log::{Lsn, SegmentNo};
use crate::read::collect::Collector;
use crate::read::raw_frames::skip_frames;
use crate::read::start_position::resolve_start;
use crate::read::waiters::{Waiter, Waiters};
use crate::read::watches::Watches;
use crate::shard::config::ShardConfig;
use crate::shard::context::Context;
use crate::shard::groups::group::ApplyPoint;
use crate::shard::groups::lookup::{StreamRef, not_found, stream_deleting};
use crate::shard::groups::step::Step;
use crate::shard::index::Indexer;
use crate::shard::log::Log;
use crate::shard::read::base::{fetched_stream, owner_reply, route_read};
use crate::shard::read::disk::{DiskRequests, LogRanges, RANGES_MAX, ReadQueue};
use crate::shard::read::lost::{lost_gap, pass_lost_records, readable_end};
use crate::shard::read::reply::{busy_reply, empty_read_reply, read_reply, reply_at_tail, with_trim_point};
use crate::shard::read::scan::{ReadProgress, scan_log, trim_grace_for};
use crate::shard::read::search::{CopySearch, ReadMode};
use crate::shard::step_budget::READ_COST;
use crate::stream::index::IndexEntry;
use crate::stream::pending::{PendingStatus, StreamView};
use crate::stream::skipped::SkipTime;
use crate::stream::state::Stream;

/// The readers of a shard: those that wait for new records, and those that wait for a device.
#[derive(Debug, Default)]
pub(crate) struct Reader {
    waiters: Waiters,
    watches: Watches,
    /// The watches that a follower may serve.
    follower_watches: BTreeSet<ReplyTo>,
    /// Readers whose records have arrived but that have not been served yet. They no longer count as waiting.
    woken: VecDeque<Waiter>,
    /// The reads that wait for a device or the tier, by the ID of their first request.
    reads: BTreeMap<LogReadId, ReadConsumer>,
    /// The bytes that the log reads among them take from the budget, which is `read_bytes_max`.
    charged_bytes: usize,
    queued: ReadQueue,
    /// The reads from the tier that are in flight although their clients have cancelled them.
    cancelled_fetches: Usage,
}

/// The reason why a read cannot continue without another component.
pub(crate) enum ReadStall {
    /// The records are corrupt or unreadable, in this segment if it is known. The string describes the problem.
    Corrupt(PendingRead, Option<SegmentNo>, String),
    /// The next record is in the tier. The header is that of its placeholder in the log, if the read has found one.
    Tiered(PendingRead, Option<FrameHeader>),
    /// The records are in these ranges, which are not in memory. The first one is in this segment.
    Fetch(PendingRead, SegmentNo, LogRanges),
}

/// A read in progress.
#[derive(Debug, Clone)]
pub(crate) struct PendingRead {
    to: ReplyTo,
    target: Target,
    /// The base of the target, while the read is in it.
    base: Option<StreamId>,
    /// The next sequence number to return.
    next_seq_num: u64,
    /// The end of the trimmed or lost records that the read has passed over, or 0.
    removed_end: u64,
    /// The minimum timestamp of the first record, for a read by timestamp.
    seek: Option<u64>,
    limits: ReadLimits,
    may_follow: bool,
    /// See [`Read::is_continuation`].
    is_continuation: bool,
    /// The LSN at which scanning resumes.
    resume_at: Lsn,
    /// The first sequence number of the index entry that contains the resume position.
    entry_seq_num: u64,
    /// The arrival time of the next record's index entry in Unix seconds, or 0. It selects the chunks to search.
    arrived_s: u32,
    /// The minimum size of the next log read, so that it contains a whole frame.
    bytes_min: usize,
    /// True if the client no longer waits for the reply.
    is_cancelled: bool,
    /// The rows that were found in the tables.
    table_rows: Option<Box<TableRows>>,
    mode: ReadMode,
    /// True if the read fetches only one index entry at a time, so that the corruption of later ones cannot fail it.
    is_narrow: bool,
    search: Option<Box<CopySearch>>,
}

/// The state of a read after it was offered frames that are not from the local log.
#[must_use]
pub(crate) enum Resumption {
    Replied,
    /// The read has no reply yet, and continues in the local log.
    Local(PendingRead),
    /// The frames lack the next record.
    Unreadable(PendingRead),
}

/// Consecutive table rows that a read is working through.
#[derive(Debug, Clone)]
struct TableRows {
    lookup: Lookup,
    /// The value of `Tables::relocation_epoch` when the lookup started.
    relocation_epoch: u64,
    /// See [`TableQuery::below`].
    below: u64,
    entries: Vec<IndexEntry>,
    /// The sequence number after the last row.
    end: u64,
    /// The timestamp of the last record of the last row.
    last_timestamp: u64,
    /// True if the search continues when a table block has arrived.
    awaits_block: bool,
}

/// A search of the tables for records that are no longer indexed in memory.
#[derive(Debug, Clone, Copy)]
struct TableQuery {
    seek: Seek,
    /// The first and last segment that may hold the records.
    segments: (SegmentNo, SegmentNo),
    /// The first sequence number indexed in memory. A lookup that started earlier does not cover entries flushed since.
    below: u64,
}

/// The consumer of an outstanding read of the log, a table or the tier.
#[derive(Debug, Clone)]
pub(crate) enum ReadConsumer {
    /// A client read that waits for ranges of the log.
    Log(PendingRead, DiskRequests),
    /// A client read that waits for a table block.
    Block(PendingRead, BlockId),
    /// A client read that waits for records from the tier.
    Tier(PendingRead),
}

impl PendingRead {
    /// Returns a read that continues at `next_seq_num` of a resolved stream, and may follow it.
    const fn continuation(to: ReplyTo, target: Target, next_seq_num: u64, limits: ReadLimits) -> Self {
        Self {
            to,
            target,
            base: None,
            next_seq_num,
            removed_end: 0,
            seek: None,
            limits,
            may_follow: true,
            is_continuation: true,
            resume_at: Lsn(0),
            entry_seq_num: 0,
            arrived_s: 0,
            bytes_min: 0,
            is_cancelled: false,
            table_rows: None,
            mode: ReadMode::Records,
            is_narrow: false,
            search: None,
        }
    }

    pub(crate) fn with_mode(self, mode: ReadMode) -> Self {
        Self { mode, is_narrow: mode != ReadMode::Records, ..self }
    }

    pub(crate) const fn mode(&self) -> ReadMode {
        self.mode
    }

    /// Makes the read fetch only one index entry at a time. Returns false if it already does.
    pub(crate) const fn narrow(&mut self) -> bool {
        !std::mem::replace(&mut self.is_narrow, true)
    }

    /// Makes the read fetch its span in small pieces, after the device error `reason`.
    ///
    /// Returns false if it already does, or if a client's read can use a replica or the tier instead. Many small reads
    /// are slow on a failing device.
    fn split(&mut self, config: &ShardConfig, reason: &str) -> bool {
        let prefers_other_copy = self.mode == ReadMode::Records && (config.membership.has_peers || config.has_tier);
        if prefers_other_copy || self.search().is_piecewise {
            return false;
        }
        let search = self.search();
        search.is_piecewise = true;
        reason.clone_into(&mut search.problem);
        true
    }

    /// Returns true after [`Self::split`], so that an unreadable sector costs only the records near it.
    fn is_piecewise(&self) -> bool {
        self.search.as_ref().is_some_and(|search| search.is_piecewise)
    }

    /// Returns the search for an intact copy of the next record, which starts with the first call.
    pub(crate) fn search(&mut self) -> &mut CopySearch {
        let seq_num = self.next_seq_num;
        self.search.take_if(|search| search.seq_num != seq_num);
        self.search.get_or_insert_with(|| Box::new(CopySearch { seq_num, ..CopySearch::default() }))
    }

    /// Returns the approximate arrival time of the next record, in Unix seconds.
    pub(crate) const fn arrived_s(&self) -> u32 {
        self.arrived_s
    }

    pub(crate) const fn set_arrived_s(&mut self, arrived_s: u32) {
        self.arrived_s = arrived_s;
    }

    /// Returns the holder towards whose places in the queues for the disk and the tier the read counts.
    fn holder(&self) -> Holder {
        self.target.holder.or_basin(self.target.basin_id)
    }

    pub(crate) const fn to(&self) -> ReplyTo {
        self.to
    }

    pub(crate) const fn target(&self) -> &Target {
        &self.target
    }

    /// Returns the stream that stores the next record: the target or its base.
    pub(crate) fn stored_in(&self) -> StreamId {
        self.base.or(self.target.stream_id).expect("a pending read has a resolved stream")
    }

    /// Discards everything that is known about the location of the next record.
    fn forget_location(&mut self) {
        self.resume_at = Lsn(0);
        self.bytes_min = 0;
        self.table_rows = None;
        self.search = None;
    }

    /// Returns the next sequence number to read.
    pub(crate) const fn next_seq_num(&self) -> u64 {
        self.next_seq_num
    }

    /// Returns the table rows that were found, each with its end sequence number and a bound on its last timestamp.
    pub(crate) fn rows(&self) -> impl Iterator<Item = (&IndexEntry, Position)> {
        self.table_rows.iter().flat_map(|found| {
            let TableRows { entries, end, last_timestamp, .. } = &**found;
            let next =
                entries.iter().skip(1).map(|e| Position { seq_num: e.first_seq_num, timestamp: e.first_timestamp });
            entries.iter().zip(next.chain([Position { seq_num: *end, timestamp: *last_timestamp }]))
        })
    }

    /// Returns the index entry of `stream` or the table row that has the next record, with its end sequence number and
    /// a bound on its last timestamp.
    pub(crate) fn next_entry<'a>(&'a self, stream: &'a Stream) -> Option<(&'a IndexEntry, Position)> {
        let (entries, end) = match &self.table_rows {
            Some(found) => (&found.entries[..], Position { seq_num: found.end, timestamp: found.last_timestamp }),
            None => (stream.index.entries(), stream.tail),
        };
        let after = entries.partition_point(|entry| entry.first_seq_num <= self.next_seq_num);
        let start = |next: &IndexEntry| Position { seq_num: next.first_seq_num, timestamp: next.first_timestamp };
        let end = entries.get(after).map_or(end, start);
        (self.next_seq_num < end.seq_num).then_some((entries[..after].last()?, end))
    }

    /// Makes the read stop before `end_seq_num`.
    pub(crate) fn stop_at(&mut self, end_seq_num: u64) {
        self.limits.end_seq_num = Some(self.limits.end_seq_num.map_or(end_seq_num, |before| before.min(end_seq_num)));
    }

    /// Returns an upper bound on the number of records that the limits still allow.
    fn records_left(&self) -> u64 {
        let numbers_left = self.limits.end_seq_num.map_or(u64::MAX, |end| end.saturating_sub(self.next_seq_num));
        numbers_left.min(self.limits.count.unwrap_or(u64::MAX))
    }

    /// Returns true if one read from the tier may cover several chunks. A search by timestamp often wants one record,
    /// and a consumer reads a chunk for all its streams before the next one (docs/contributors/design/tier.md#sweeps).
    const fn may_span_chunks(&self) -> bool {
        self.seek.is_none() && !self.limits.is_turn() && !self.is_narrow
    }

    /// Returns the limits of the reply.
    pub(crate) const fn limits(&self) -> ReadLimits {
        self.limits
    }
}

/// The data that a read was waiting for.
pub(crate) enum ReadInput {
    Nothing,
    LogRanges(Vec<(Lsn, Bytes)>),
    Block(BlockId, Block),
}

enum SearchOutcome {
    Located,
    Nothing,
    Need(BlockId),
}

impl Reader {
    /// Returns true if a follow or a watch waits for records of this stream.
    pub(crate) fn is_awaited(&self, stream: (GroupId, StreamId)) -> bool {
        self.waiters.has_waiters(stream) || self.watches.is_watched(stream)
    }

    /// Returns the number of follows and watches that wait for records.
    pub(crate) fn waiting_count(&self) -> usize {
        self.waiters.len() + self.watches.len()
    }

    /// Handles a completed request for a range of the log or a table block. Continues the read if it was its last one.
    pub(crate) fn on_device_read(
        &mut self,
        step: &mut Step<'_>,
        indexer: &mut Indexer,
        id: LogReadId,
        result: Result<Bytes, ReadFailure>,
    ) -> Option<ReadStall> {
        let first_id = *self.reads.range(..=id).next_back().expect("only requested reads complete").0;
        let (read, segment, input) = match self.reads.remove(&first_id).expect("the ID was just found") {
            ReadConsumer::Log(mut read, mut requests) => {
                requests.complete(id.0 - first_id.0, result);
                if requests.in_flight_count() > 0 {
                    self.reads.insert(first_id, ReadConsumer::Log(read, requests));
                    return None;
                }
                self.charged_bytes -= requests.charged_bytes();
                let segment = step.log.geometry().segment(requests.start());
                let input = match requests.into_buffers() {
                    // The unreadable sector may belong to a later record.
                    Err(ReadFailure::Device(reason) | ReadFailure::Truncated(reason))
                        if read.narrow() || read.split(&step.cx.config, &reason) =>
                    {
                        Ok(ReadInput::Nothing)
                    }
                    buffers => buffers.map(ReadInput::LogRanges),
                };
                (read, Some(segment), input)
            }
            ReadConsumer::Block(mut read, at) => {
                let block = indexer.verify_and_cache(at, result).map_err(|failure| match failure {
                    ReadFailure::Device(reason) | ReadFailure::Truncated(reason) => {
                        ReadFailure::Device(format!("shard {} {reason}", step.cx.config.shard.0))
                    }
                    ReadFailure::Transient(_) => failure,
                });
                let input = match (block, read.table_rows.as_deref_mut().filter(|found| !found.entries.is_empty())) {
                    (Ok(block), _) => Ok(ReadInput::Block(at, block)),
                    (Err(failure), None) => Err(failure),
                    // Only the first row can fail a read.
                    (Err(_), Some(found)) => {
                        found.awaits_block = false;
                        Ok(ReadInput::Nothing)
                    }
                };
                (read, None, input)
            }
            ReadConsumer::Tier(_) => unreachable!("tier reads complete through a different event"),
        };
        if planted!(read.is_cancelled, CancelledFetchReplied => false) {
            return None;
        }
        match input {
            Ok(input) => self.advance_read(step, indexer, read, input),
            Err(ReadFailure::Device(reason) | ReadFailure::Truncated(reason)) => {
                Some(ReadStall::Corrupt(read, segment, reason))
            }
            Err(ReadFailure::Transient(_)) => {
                step.effects.reply(read.to, busy_reply());
                None
            }
        }
    }

    /// Advances a read until it replies or has to wait for I/O.
    pub(crate) fn advance_read(
        &mut self,
        step: &mut Step<'_>,
        indexer: &mut Indexer,
        mut read: PendingRead,
        input: ReadInput,
    ) -> Option<ReadStall> {
        let mut scan_budget = FRAMES_SCANNED_MAX;
        let (mut buffers, fetched) = match input {
            ReadInput::Nothing => (None, None),
            ReadInput::LogRanges(buffers) => (Some(buffers), None),
            ReadInput::Block(at, block) => (None, Some((at, block))),
        };
        loop {
            let found = step.groups.find_stream(step.cx, &read.target);
            let stream_ref = match found {
                Ok(Some(stream_ref)) => stream_ref,
                Ok(None) => {
                    step.fail(read.to, (not_found(&read.target), ApplyPoint::Immediate));
                    return None;
                }
                Err(failure) => {
                    step.fail(read.to, failure);
                    return None;
                }
            };
            let stream = step.groups.stream(stream_ref);
            if stream.status() == PendingStatus::Deleting && !is_peer_read(read.to) {
                step.fail(read.to, (stream_deleting(&read.target), ApplyPoint::Immediate));
                return None;
            }
            let owner = stream.applied;
            let base_before = read.base;
            let stream = match route_read(&step.groups[stream_ref.slot].applied.streams, &mut read, owner) {
                Ok(stored) if stored.is_base => StreamView::from_applied(stored),
                Ok(_) => stream,
                Err(problem) => {
                    step.effects.reply(read.to, Reply::Failed(Failure::Corrupt(problem)));
                    return None;
                }
            };
            buffers.take_if(|_| read.base != base_before);
            // Rows that were relocated while the read waited must be looked up again.
            let segments = step.log.segments();
            let geometry = step.log.geometry();
            let is_relocated = |entry: &IndexEntry| !segments.is_local_or_evicted(geometry.segment(entry.lsn));
            read.table_rows.take_if(|found| found.entries.iter().any(is_relocated));
            let query = table_query_for(indexer, &mut read, owner, stream.applied);
            if let Some(gap) = lost_gap(step.groups, &read, stream.applied) {
                read = pass_lost_records(step, indexer, read, gap)?;
                continue;
            }
            if let Some(query) = query {
                match search_tables(step.log, indexer, &mut read, query, fetched.as_ref()) {
                    SearchOutcome::Located => {}
                    SearchOutcome::Nothing => {
                        if read.seek.is_none() {
                            let problem = format!(
                                "shard {}: no index table locates the records of stream `{}` in basin `{}` from \
                                 sequence number {}",
                                step.cx.config.shard.0, read.target.stream, read.target.basin, read.next_seq_num
                            );
                            return Some(ReadStall::Corrupt(read, None, problem));
                        }
                        // All records in the tables are older than the requested timestamp.
                        let Stream { index, tail, .. } = stream.applied;
                        read.next_seq_num = read.next_seq_num.max(index.first_hot(tail.seq_num));
                        read.table_rows = None;
                    }
                    SearchOutcome::Need(at) => {
                        let id = indexer.tables().read_block(step, at);
                        self.reads.insert(id, ReadConsumer::Block(read, at));
                        return None;
                    }
                }
            }
            let progress = scan_log(step, indexer, &mut read, stream.applied, buffers.take(), &mut scan_budget);
            match progress {
                ReadProgress::Done(reply) => {
                    let Some(reply) = owner_reply(&mut read, owner, stream.applied, reply) else { continue };
                    record_frames_scanned(step.cx, scan_budget);
                    send_read_reply(step.cx, read.to, read.with_removals(reply, owner), step.effects);
                    return None;
                }
                ReadProgress::Corrupt(segment, problem) => {
                    record_frames_scanned(step.cx, scan_budget);
                    return Some(ReadStall::Corrupt(read, Some(segment), problem));
                }
                ReadProgress::Tiered(placeholder) => {
                    record_frames_scanned(step.cx, scan_budget);
                    return Some(ReadStall::Tiered(read, placeholder));
                }
                ReadProgress::Retry => {}
                ReadProgress::Fetch(ranges) => {
                    record_frames_scanned(step.cx, scan_budget);
                    return Some(ReadStall::Fetch(read, geometry.segment(ranges[0].start), ranges));
                }
            }
        }
    }

    /// Returns the number of reads that this component has in flight.
    pub(crate) fn reads_count(&self) -> usize {
        let requests_count = |consumer: &ReadConsumer| match consumer {
            ReadConsumer::Log(_, requests) => requests.in_flight_count(),
            ReadConsumer::Block(..) | ReadConsumer::Tier(_) => 1,
        };
        self.reads.values().map(requests_count).sum()
    }

    /// Panics if an invariant that holds between steps is violated.
    pub(crate) fn check_invariants(&self) {
        let mut charged_bytes = 0;
        for consumer in self.reads.values() {
            match consumer {
                ReadConsumer::Log(read, requests) => {
                    assert!(requests.start() <= read.resume_at, "a log read must include the first wanted frame");
                    assert!(requests.in_flight_count() > 0, "a read must continue when its ranges have arrived");
                    charged_bytes += requests.charged_bytes();
                }
                ReadConsumer::Block(read, _) => {
                    assert!(read.table_rows.is_some(), "a block read must continue a search")
                }
                ReadConsumer::Tier(read) => {
                    assert!(read.target.stream_id.is_some(), "a tier read must name its stream")
                }
            }
        }
        assert_eq!(self.charged_bytes, charged_bytes, "exactly the log reads in flight must be charged");
    }
}

/// Returns true if a reply belongs to a read that copies stored records: for another replica, a backup or a repair.
pub(crate) const fn is_peer_read(to: ReplyTo) -> bool {
    matches!(to.worker, SNAPSHOT_WORKER | SALVAGE_WORKER)
}

/// Returns the read with which a replica copies the stored records of a stream from `from_seq_num` on.
pub(crate) fn copying_read(group: GroupId, stream: &Stream, from_seq_num: u64, limits: ReadLimits) -> Read {
    let target = Target {
        group,
        basin_id: stream.basin,
        // The name appears only in error messages, which are discarded.
        basin: BasinName::try_from("of-another-replica").expect("a valid name"),
        stream: stream.name.clone(),
        stream_id: Some(stream.id),
        create_token: model::claim::CreateToken::default(),
        holder: Holder::ANONYMOUS,
    };
    Read { may_follow: false, ..Read::new(target, ReadStart::SeqNum(from_seq_num), limits) }
}

/// Resolves the start position of a read. Returns the read unless it could be replied to without any records.
pub(crate) fn position_read(
    step: &mut Step<'_>,
    to: ReplyTo,
    stream_ref: StreamRef,
    read: Read,
) -> Option<PendingRead> {
    let Read { target, create: _, start, clamp, may_follow, is_continuation, limits } = read;
    if may_follow {
        step.groups.mark_active_reader(step.now, stream_ref);
    }
    let stream = step.groups.stream(stream_ref);
    let apply_point = if stream.is_visible() { ApplyPoint::Immediate } else { step.groups.apply_point(stream_ref) };
    let stream = stream.applied;
    let tail = stream.tail;
    if limits.is_exhausted() {
        let nothing = ReadReply { done: true, ..empty_read_reply(stream) };
        step.reply_after(apply_point, to, with_trim_point(Reply::Read(nothing), stream, limits));
        return None;
    }
    let (next, seek) = match resolve_start(start, tail, &stream.skipped, clamp) {
        Ok(begin) => begin,
        Err(rejected) => {
            step.fail(to, (rejected.into(), apply_point));
            return None;
        }
    };
    if next >= tail.seq_num {
        step.reply_after(apply_point, to, with_trim_point(reply_at_tail(stream, may_follow), stream, limits));
        return None;
    }
    let target = Target { stream_id: Some(stream_ref.id), ..target };
    Some(PendingRead { seek, may_follow, is_continuation, ..PendingRead::continuation(to, target, next, limits) })
}

fn send_read_reply(cx: &mut Context, to: ReplyTo, reply: Reply, effects: &mut Effects) {
    if let Reply::Read(reply) = &reply {
        let in_frames = reply.frames.list.iter().map(|(frame, _)| u64::from(frame.metered_bytes));
        cx.stats.read_metered_bytes_total +=
            reply.batches.iter().map(|b| b.metered_bytes).chain(in_frames).sum::<u64>();
    }
    effects.reply(to, reply);
}

/// Continues a read with frames from another replica or the tier. The frames pin `memory_bytes` of buffers.
pub(crate) fn continue_read_with(
    step: &mut Step<'_>,
    indexer: &Indexer,
    mut read: PendingRead,
    frames: &[(FrameHeader, Bytes)],
    memory_bytes: usize,
) -> Resumption {
    let stream_ref = step.groups.find_stream(step.cx, &read.target).ok().flatten();
    let is_available =
        |stream: &&Stream| stream.trim_point <= read.next_seq_num || trim_grace_for(indexer, &read, stream).is_some();
    let streams = stream_ref.and_then(|stream_ref| {
        let owner = step.groups.stream(stream_ref).applied;
        Some((owner, fetched_stream(&step.groups[stream_ref.slot].applied.streams, &read, owner).filter(is_available)?))
    });
    if let Some((owner, stream)) = streams {
        let lost = lost_gap(step.groups, &read, stream);
        if lost.is_some() && frames.first().map(|(frame, _)| *frame) != lost {
            read.forget_location();
            return Resumption::Local(read);
        }
        let end_seq_num = lost.map_or_else(|| readable_end(step.groups, &read, stream), |gap| gap.end_seq_num());
        let mut collector = Collector::new(read.next_seq_num, read.seek, end_seq_num, read.limits);
        collector.begin_buffer(memory_bytes);
        let gap = missing_gap(stream, &read, frames);
        // A frame that cannot be read leaves the read at its first record.
        collector.offer_all(gap.as_ref().map_or(frames, std::slice::from_ref));
        let collected = collector.finish();
        if collected.has_reply() {
            let reply = read.with_removals(read_reply(owner, collected), owner);
            send_read_reply(step.cx, read.to, reply, step.effects);
            return Resumption::Replied;
        }
        if collected.next_seq_num != read.next_seq_num {
            read.next_seq_num = collected.next_seq_num;
            read.seek = read.seek.filter(|_| collected.seeking);
        } else if read.next_seq_num < stream.trim_point {
            // Each replica has its own trim grace period, so another may have dropped these records without uploading
            // them. The read sees the trim, like a new one.
            read.is_continuation = false;
        } else {
            return Resumption::Unreadable(read);
        }
    }
    read.forget_location();
    Resumption::Local(read)
}

/// Returns a gap to serve in place of the fetched `frames`, if the read is at a skipped number and they lack its gap.
///
/// The chunk with the gap may be lost. A chunk that a restore has kept for another stream may also have abandoned
/// records with these numbers. The read cannot just move on, because Kafka fetches and compaction take that for a trim.
///
/// If the row lacks the time of the skip, there is no result for a replica or a backup, which would store that time.
fn missing_gap(stream: &Stream, read: &PendingRead, frames: &[(FrameHeader, Bytes)]) -> Option<(FrameHeader, Bytes)> {
    let seq_num = read.next_seq_num;
    let skipped_count = stream.skipped.next_unskipped(seq_num) - seq_num;
    let next_frame = frames.iter().map(|(frame, _)| frame).find(|frame| frame.end_seq_num() > seq_num);
    if skipped_count == 0 || next_frame.is_some_and(FrameHeader::is_gap) {
        return None;
    }
    let estimate = (!read.limits.split_by_age).then_some(SkipTime { timestamp: 0, arrived_s: read.arrived_s });
    let SkipTime { timestamp, arrived_s } = stream.skipped.time_at(seq_num).or(estimate)?;
    let first = Position { seq_num, timestamp };
    let gap = skip_frames(read.target.group, stream.id, first, skipped_count, arrived_s).next()?;
    Some((gap, Bytes::new()))
}

fn record_frames_scanned(cx: &mut Context, scan_budget: u32) {
    let scanned = u64::from(FRAMES_SCANNED_MAX - scan_budget);
    cx.stats.read_frames_scanned_total += scanned;
    cx.work.add(scanned + READ_COST);
}

/// Returns the table search that a read needs, if its records are not indexed in memory and have not been located
/// yet. `stream` is `owner` or a part of its base.
fn table_query_for(indexer: &Indexer, read: &mut PendingRead, owner: &Stream, stream: &Stream) -> Option<TableQuery> {
    let retained = trim_grace_for(indexer, read, stream);
    if planted!(retained.is_none(), TrimmedServed => false) {
        read.pass_trimmed(owner, stream.trim_point);
    }
    if read.table_rows.as_ref().is_some_and(|found| read.next_seq_num < found.end && !found.awaits_block) {
        return None;
    }
    let is_retained_in_memory = retained.is_some_and(|retained| retained.entries_from(read.next_seq_num).is_some());
    let first_hot = if is_retained_in_memory { read.next_seq_num } else { stream.index.first_hot(stream.tail.seq_num) };
    // A trim may have removed all of the stream's flushed entries.
    let (first_hot, segments) = match (retained.filter(|retained| retained.is_cold()), stream.index.cold()) {
        (Some(_), _) => (first_hot, (SegmentNo(0), indexer.tables().indexed_through())),
        (None, Some(cold)) => (first_hot, (cold.first, cold.last)),
        (None, None) => (read.next_seq_num, (SegmentNo(0), SegmentNo(0))),
    };
    let oldest = stream.index.entries().first();
    let is_young = |timestamp| oldest.is_some_and(|entry| entry.first_timestamp < timestamp);
    if read.next_seq_num >= first_hot || read.seek.is_some_and(is_young) {
        read.table_rows = None;
        return None;
    }
    let goal = read.seek.map_or(SeekGoal::Any, SeekGoal::Timestamp);
    let seek = Seek { group: read.target.group, stream: stream.id, from_seq_num: read.next_seq_num, goal };
    Some(TableQuery { seek, segments, below: stream.index.first_hot(stream.tail.seq_num) })
}

/// Searches the tables for the next rows of a stream.
fn search_tables(
    log: &Log,
    indexer: &mut Indexer,
    read: &mut PendingRead,
    TableQuery { seek, segments, below }: TableQuery,
    fetched: Option<&(BlockId, Block)>,
) -> SearchOutcome {
    // Restart the lookup if rows were relocated, because older tables may point to freed segments.
    let relocation_epoch = indexer.tables().relocation_epoch();
    let earlier =
        read.table_rows.take().filter(|found| (found.relocation_epoch, found.below) == (relocation_epoch, below));
    let mut entries = Vec::new();
    let mut end = seek.from_seq_num;
    let mut last_timestamp = 0;
    let mut lookup = match earlier {
        Some(found) if found.awaits_block && seek.from_seq_num < found.end && !found.entries.is_empty() => {
            entries = found.entries;
            end = found.end;
            last_timestamp = found.last_timestamp;
            found.lookup
        }
        Some(found) if found.lookup.seek().from_seq_num == seek.from_seq_num => found.lookup,
        Some(_) | None => indexer.tables().lookup(seek, segments.0..=segments.1),
    };
    // A table block costs far less than another round trip to the bucket.
    let wanted_end = below.min(read.next_seq_num.saturating_add(read.records_left()));
    let is_worth_a_block =
        |last: &IndexEntry, end: u64| end < wanted_end && read.may_span_chunks() && log.is_evicted(last);
    let mut needed = None;
    let mut scan_budget = FRAMES_SCANNED_MAX;
    // Each row may need a range of its own.
    let rows_max = read.records_left().clamp(TABLE_ROWS_MIN, RANGES_MAX as u64);
    while (entries.len() as u64) < rows_max {
        let may_look_back = entries.is_empty() && !lookup.has_lookback();
        match indexer.step_lookup(log, &mut lookup, fetched, &mut scan_budget) {
            step if may_look_back && may_hide_row(&step, &seek) => {
                lookup = lookup.with_lookback(seek, Row::NUMBERS_MAX);
            }
            // This row overlaps the previous one, so the next search starts with it.
            CursorStep::Found(row) if row.key.first_seq_num < end && !entries.is_empty() => break,
            // Frames cover every sequence number, so only a timestamp search may skip any before a row.
            CursorStep::Found(row)
                if row.key.first_seq_num > end && (seek.goal == SeekGoal::Any || !entries.is_empty()) =>
            {
                break;
            }
            CursorStep::Found(row) => {
                entries.push(IndexEntry::from_row(&row, log.geometry()));
                end = row.end_seq_num;
                last_timestamp = row.last_timestamp;
            }
            CursorStep::NeedBlock(at) if entries.last().is_none_or(|last| is_worth_a_block(last, end)) => {
                needed = Some(at);
                break;
            }
            CursorStep::Paused if entries.is_empty() => scan_budget = FRAMES_SCANNED_MAX,
            CursorStep::NeedBlock(_) | CursorStep::Paused | CursorStep::Done => break,
        }
    }
    if entries.is_empty() && needed.is_none() {
        return SearchOutcome::Nothing;
    }
    let awaits_block = needed.is_some();
    let found = TableRows { lookup, relocation_epoch, below, entries, end, last_timestamp, awaits_block };
    read.table_rows = Some(Box::new(found));
    needed.map_or(SearchOutcome::Located, SearchOutcome::Need)
}

/// Returns true if a search step may have missed the row that contains the start position. A replica that received
/// records twice, after corruption or in a second snapshot, still has the earlier rows, which can hide it.
fn may_hide_row(step: &CursorStep, seek: &Seek) -> bool {
    let is_older = |row: &Row| matches!(seek.goal, SeekGoal::Timestamp(sought) if row.first_timestamp < sought);
    match step {
        CursorStep::Found(row) => row.key.first_seq_num > seek.from_seq_num && !is_older(row),
        CursorStep::Done => true,
        CursorStep::NeedBlock(_) | CursorStep::Paused => false,
    }
}

/// The pseudo worker ID that marks reads on behalf of other replicas.
pub(crate) const SNAPSHOT_WORKER: u16 = u16::MAX;
/// The same for the reads of repairs.
pub(crate) const SALVAGE_WORKER: u16 = u16::MAX - 1;
/// The number of frames of any stream that a read scans in one step, which takes about a millisecond. A read that needs
/// more replies with the records so far, or continues in another step.
const FRAMES_SCANNED_MAX: u32 = 8192;
/// The number of table rows that a read takes at once, even if it wants fewer records.
const TABLE_ROWS_MIN: u64 = 16;
