//! The read path.
//!
//! A read resolves its start position, locates the records through the in-memory index or the tables, and fetches them
//! from the tail cache, the log or the tier. It replies with as many records as its limits allow. See
//! `docs/reference/s2-compatibility.md` for the semantics.

pub(crate) mod reply;
mod tailing;

use bytes::Bytes;
use model::limits::BATCH_RECORDS_MAX;
use model::planted_bugs::{Mutation, planted};
use model::{Failure, Position};
use replication::ReplicaId;
use smallvec::SmallVec;
use table::{Block, BlockId, CursorStep, Lookup, Row, Seek, SeekGoal};

use crate::event::{
    Effect, Effects, LogReadId, Now, Read, ReadFailure, ReadLimits, ReadReply, Reply, ReplyTo, StreamSpec, Target,
};
use crate::format::batch::UnsupportedBatch;
use crate::format::frame::{FrameHeader, TIERED};
use crate::log::{BLOCK_BYTES, Lsn, SegmentNo};
use crate::read::collect::Collector;
use crate::read::spans::{LogSource, ScanOutcome, gather};
use crate::read::start_position::resolve_start;
use crate::read::trim_grace::RetainedTrims;
use crate::shard::Shard;
use crate::shard::index::retention::ExpirySearch;
use crate::shard::index::tables::TABLE_BLOCK_BYTES;
use crate::shard::read::reply::{busy_reply, empty_read_reply, read_reply, reply_at_tail};
use crate::shard::state::group::ApplyPoint;
use crate::shard::step_budget::READ_COST;
use crate::shard::write::append::{PendingFailure, StreamRef, not_found, stream_deleting};
use crate::stream::index::IndexEntry;
use crate::stream::pending::{PendingStatus, StreamView};
use crate::stream::state::Stream;

/// A read in progress.
#[derive(Debug, Clone)]
pub(crate) struct PendingRead {
    to: ReplyTo,
    target: Target,
    /// The next sequence number to return.
    next_seq_num: u64,
    /// The minimum timestamp of the first record, for a read by timestamp.
    seek: Option<u64>,
    limits: ReadLimits,
    may_follow: bool,
    /// See [`Read::is_continuation`].
    is_continuation: bool,
    /// The start of the log range that was requested, and the LSN at which scanning resumes.
    range: (Lsn, Lsn),
    /// The first sequence number of the index entry that contains the resume position.
    entry_seq_num: u64,
    /// The minimum size of the next log read, so that it contains a whole frame.
    bytes_min: usize,
    /// True if the client no longer waits for the reply.
    is_cancelled: bool,
    /// The rows that were found in the tables.
    table_rows: Option<Box<TableRows>>,
}

/// Consecutive table rows that a read is working through.
#[derive(Debug, Clone)]
struct TableRows {
    lookup: Lookup,
    /// The value of [`Tables::relocation_epoch`] when the lookup started.
    relocation_epoch: u64,
    /// See [`TableQuery::below`].
    below: u64,
    entries: SmallVec<[IndexEntry; TABLE_ROWS_MAX]>,
    /// The sequence number after the last row.
    end: u64,
    /// The timestamp of the last record of the last row.
    last_timestamp: u64,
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
    /// A client read that waits for a log range.
    Log(PendingRead),
    /// A client read that waits for a table block.
    Block(PendingRead, BlockId),
    /// A client read that waits for records from the tier.
    Tier(PendingRead),
    /// An expiry search that waits for a table block.
    Expiry(Box<ExpirySearch>, BlockId),
    /// A liveness scan that waits for the blocks starting at this one.
    LivenessScan(BlockId),
    /// The log cleaner, which waits for the log range starting at this LSN.
    Cleaner(Lsn),
    /// Follower catch-up, which waits for the log range starting at this LSN.
    Peer(ReplicaId, Lsn),
}

/// A block-aligned range of the log to read.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct ReadRange {
    base: Lsn,
    from: Lsn,
    bytes: u32,
}

impl PendingRead {
    pub(crate) const fn to(&self) -> ReplyTo {
        self.to
    }

    pub(crate) const fn target(&self) -> &Target {
        &self.target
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

    /// Limits the read to at most `count` records.
    pub(crate) fn limit(&mut self, count: u64) {
        self.limits.count = Some(self.limits.count.map_or(count, |before| before.min(count)));
    }

    /// Returns the limits of the reply.
    pub(crate) const fn limits(&self) -> ReadLimits {
        self.limits
    }

    /// Returns true if the client no longer waits for the reply.
    pub(crate) const fn is_cancelled(&self) -> bool {
        self.is_cancelled
    }

    /// Returns the approximate arrival time of the next record in Unix seconds, or 0 if it was not found in the tables.
    pub(crate) fn arrived_s(&self) -> u32 {
        let entries = self.table_rows.iter().flat_map(|found| found.entries.iter().rev());
        entries.clone().find(|entry| entry.first_seq_num <= self.next_seq_num).map_or(0, |entry| entry.last_arrived_s)
    }
}

impl Shard {
    pub(crate) fn check_tail(
        &mut self,
        now: Now,
        to: ReplyTo,
        target: &Target,
        create: Option<StreamSpec>,
        effects: &mut Effects,
    ) {
        match self.resolve_to_read(now, to, target, create) {
            Err(failure) => self.fail(to, failure, effects),
            Ok(stream_ref) => {
                let stream = self.stream(stream_ref);
                let reply = Reply::Tail(planted!(stream.applied.tail, TailUncommitted => stream.next()));
                // A stream whose creation is pending is empty, but must not be visible before it is durable.
                let apply_point =
                    if stream.is_visible() { ApplyPoint::IMMEDIATE } else { self.apply_point(stream_ref) };
                self.reply_after(apply_point, to, reply, effects);
            }
        }
    }

    /// Returns the stream to read. Creates a missing stream if `create` is given.
    fn resolve_to_read(
        &mut self,
        now: Now,
        to: ReplyTo,
        target: &Target,
        create: Option<StreamSpec>,
    ) -> Result<StreamRef, PendingFailure> {
        match self.find_stream(target)? {
            Some(stream_ref) => match self.stream(stream_ref).status() {
                PendingStatus::Creating | PendingStatus::Active | PendingStatus::DeletePending => Ok(stream_ref),
                PendingStatus::CreateAndDeletePending => Err((stream_deleting(target), self.apply_point(stream_ref))),
                // A snapshot includes the stream until it is purged. A group that needs the snapshot for its quorum
                // could not purge it first.
                PendingStatus::Deleting if Self::is_peer_read(to) => Ok(stream_ref),
                PendingStatus::Deleting => Err((stream_deleting(target), ApplyPoint::IMMEDIATE)),
            },
            None => match create {
                Some(spec) => self.stage_create(now, target, spec, None, None),
                None => Err((not_found(target), ApplyPoint::IMMEDIATE)),
            },
        }
    }

    pub(crate) fn read(&mut self, now: Now, to: ReplyTo, read: Read, effects: &mut Effects) {
        let Read { target, create, start, clamp, may_follow, is_continuation, limits } = read;
        let (group, id) = match self.resolve_to_read(now, to, &target, create) {
            Ok(stream_ref) => stream_ref,
            Err(failure) => return self.fail(to, failure, effects),
        };
        if may_follow {
            self.mark_active_reader(now, (group, id));
        }
        let stream = self.stream((group, id));
        let apply_point = if stream.is_visible() { ApplyPoint::IMMEDIATE } else { self.apply_point((group, id)) };
        let stream = stream.applied;
        let tail = stream.tail;
        if limits.is_exhausted() {
            let nothing = ReadReply { done: true, ..empty_read_reply(stream) };
            return self.reply_after(apply_point, to, Reply::Read(nothing), effects);
        }
        let (next, seek) = match resolve_start(start, tail, clamp) {
            Ok(begin) => begin,
            Err(rejected) => return self.fail(to, (rejected.into(), apply_point), effects),
        };
        if next >= tail.seq_num {
            return self.reply_after(apply_point, to, reply_at_tail(stream, may_follow), effects);
        }
        let target = Target { incarnation: Some(id), ..target };
        let range = (Lsn(0), Lsn(0));
        let (entry_seq_num, bytes_min, is_cancelled, table_rows) = (0, 0, false, None);
        let read = PendingRead {
            to,
            target,
            next_seq_num: next,
            seek,
            limits,
            may_follow,
            is_continuation,
            range,
            entry_seq_num,
            bytes_min,
            is_cancelled,
            table_rows,
        };
        self.advance_read(read, ReadInput::Nothing, effects);
    }

    /// Marks a stream as actively read, so that trims give its readers a grace period.
    pub(crate) fn mark_active_reader(&mut self, now: Now, (group, id): StreamRef) {
        // A stream whose creation is pending has no records. It is marked when the creation is applied.
        if let Some(stream) = self.state.groups[group].applied.catalog.get_mut(id) {
            stream.last_tailed_s = u32::try_from(now.mono_us / 1_000_000).unwrap_or(u32::MAX).max(1);
        }
    }

    /// Ends all trim grace periods early because space is needed. Returns true if that released any index entries.
    pub(crate) fn end_trim_grace(&mut self) -> bool {
        let (retained, frees) = self.trim_grace.clear();
        self.stats.trim_grace_aborts_total += u64::from(frees);
        let frees_now = !retained.is_empty();
        self.release_entries(&retained);
        self.tables.on_grace_ended();
        frees_now
    }

    /// Handles a completed read of the log or of a table.
    pub(crate) fn on_log_read(
        &mut self,
        now: Now,
        id: LogReadId,
        result: Result<Bytes, ReadFailure>,
        effects: &mut Effects,
    ) {
        let consumer = self.reads.remove(&id).expect("only requested reads complete");
        let reclaims_space =
            matches!(consumer, ReadConsumer::LivenessScan(_) | ReadConsumer::Cleaner(_) | ReadConsumer::Expiry(..));
        if reclaims_space && matches!(result, Err(ReadFailure::Transient(_))) {
            self.tables.on_scan_blocked();
        }
        let (read, block) = match consumer {
            ReadConsumer::Log(read) => (read, None),
            ReadConsumer::Block(read, at) => (read, Some(at)),
            ReadConsumer::Tier(_) => unreachable!("tier reads complete through a different event"),
            ReadConsumer::LivenessScan(first) => return self.on_scan_blocks_read(now, first, result, effects),
            ReadConsumer::Peer(to, base) => return self.peers.catch_up.on_log_read(to, base, result),
            ReadConsumer::Cleaner(base) => {
                self.on_cleaner_read(now, base, result, effects);
                return self.retry_deferred(now, effects);
            }
            ReadConsumer::Expiry(expiry, at) => {
                let block = result.ok().and_then(|bytes| self.tables.verify_and_cache(at, &bytes).ok());
                match block {
                    Some(block) => self.advance_expiry_search(now, *expiry, Some((at, block)), effects),
                    None => self.abandon_expiry_search(expiry.stream_key),
                }
                return self.retry_deferred(now, effects);
            }
        };
        if planted!(read.is_cancelled, CancelledFetchReplied => false) {
            return;
        }
        match (result, block) {
            (Ok(bytes), None) => self.advance_read(read, ReadInput::LogRange(bytes), effects),
            (Ok(bytes), Some(at)) => match self.tables.verify_and_cache(at, &bytes) {
                Ok(block) => self.advance_read(read, ReadInput::Block(at, block), effects),
                Err(reason) => {
                    let problem = format!("shard {} {reason}", self.config.shard.0);
                    self.start_read_repair(read, (None, problem), effects);
                }
            },
            (Err(ReadFailure::Device(reason)), block) => {
                let segment = self.geometry.segment(read.range.0);
                self.start_read_repair(read, (Some(segment).filter(|_| block.is_none()), reason), effects);
            }
            (Err(ReadFailure::Transient(_)), _) => {
                effects.reply(read.to, busy_reply());
            }
        }
    }

    /// Advances a read until it replies or has to wait for I/O.
    fn advance_read(&mut self, mut read: PendingRead, input: ReadInput, effects: &mut Effects) {
        let mut scan_budget = FRAMES_SCANNED_MAX;
        let (mut bytes, fetched) = match input {
            ReadInput::Nothing => (None, None),
            ReadInput::LogRange(bytes) => (Some(bytes), None),
            ReadInput::Block(at, block) => (None, Some((at, block))),
        };
        loop {
            let found = self.find_stream(&read.target);
            let stream_ref = match found {
                Ok(Some(stream_ref)) => stream_ref,
                Ok(None) => return self.fail(read.to, (not_found(&read.target), ApplyPoint::IMMEDIATE), effects),
                Err(failure) => return self.fail(read.to, failure, effects),
            };
            let stream = self.stream(stream_ref);
            if stream.status() == PendingStatus::Deleting && !Self::is_peer_read(read.to) {
                return self.fail(read.to, (stream_deleting(&read.target), ApplyPoint::IMMEDIATE), effects);
            }
            if let Some(query) = self.table_query_for(&mut read, stream.applied) {
                match self.search_tables(&mut read, query, fetched.as_ref()) {
                    SearchOutcome::Located => {}
                    SearchOutcome::Nothing => {
                        if read.seek.is_none() {
                            let problem = format!(
                                "shard {}: no index table locates the records of stream `{}` in basin `{}` from \
                                 sequence number {}",
                                self.config.shard.0, read.target.stream, read.target.basin, read.next_seq_num
                            );
                            return self.start_read_repair(read, (None, problem), effects);
                        }
                        // All records in the tables are older than the requested timestamp.
                        let stream = self.stream(stream_ref);
                        let Stream { index, tail, .. } = stream.applied;
                        read.next_seq_num = read.next_seq_num.max(index.first_hot(tail.seq_num));
                        read.table_rows = None;
                    }
                    SearchOutcome::Need(at) => {
                        let offset = self.tables.offset(at).expect("a table is kept while it is being read");
                        let block = (at.table, offset, TABLE_BLOCK_BYTES);
                        return self.read_table(ReadConsumer::Block(read, at), block, effects);
                    }
                }
            }
            let stream = self.stream(stream_ref);
            let progress = self.scan_log(&mut read, stream, bytes.take(), &mut scan_budget);
            match progress {
                ReadProgress::Done(reply) => {
                    self.record_frames_scanned(scan_budget);
                    return self.send_read_reply(read.to, reply, effects);
                }
                ReadProgress::Corrupt(segment, problem) => {
                    self.record_frames_scanned(scan_budget);
                    return self.start_read_repair(read, (Some(segment), problem), effects);
                }
                ReadProgress::Tiered => {
                    self.record_frames_scanned(scan_budget);
                    return self.read_tier(read, effects);
                }
                ReadProgress::Retry => {}
                ReadProgress::Fetch(range) => {
                    self.record_frames_scanned(scan_budget);
                    return self.start_log_read(read, range, effects);
                }
            }
        }
    }

    fn send_read_reply(&mut self, to: ReplyTo, reply: Reply, effects: &mut Effects) {
        if let Reply::Read(reply) = &reply {
            self.stats.read_metered_bytes_total += reply.batches.iter().map(|b| b.metered_bytes).sum::<u64>();
        }
        effects.reply(to, reply);
    }

    /// Continues a read with frames from another replica or the tier. The frames pin `memory_bytes` of buffers, and
    /// `problem` describes why the local read failed.
    pub(crate) fn continue_read_with(
        &mut self,
        mut read: PendingRead,
        (frames, memory_bytes): (&[(FrameHeader, Bytes)], usize),
        problem: String,
        effects: &mut Effects,
    ) {
        let stream_ref = self.find_stream(&read.target).ok().flatten();
        let is_available =
            |stream: &&Stream| stream.trim_point <= read.next_seq_num || self.trim_grace_for(&read, stream).is_some();
        let stream = stream_ref.map(|stream_ref| self.stream(stream_ref).applied).filter(is_available);
        if let Some(stream) = stream {
            let mut collector = Collector::new(read.next_seq_num, read.seek, stream.tail.seq_num, read.limits);
            collector.begin_buffer(memory_bytes);
            let is_readable = collector.offer_all(frames);
            let collected = collector.finish();
            if collected.done || !collected.batches.is_empty() {
                let reply = read_reply(stream, collected);
                return self.send_read_reply(read.to, reply, effects);
            }
            if !is_readable || collected.next_seq_num == read.next_seq_num {
                return effects.reply(read.to, Reply::Failed(Failure::Corrupt(problem)));
            }
            read.next_seq_num = collected.next_seq_num;
            read.seek = read.seek.filter(|_| collected.seeking);
        }
        (read.range, read.bytes_min, read.table_rows) = ((Lsn(0), Lsn(0)), 0, None);
        self.advance_read(read, ReadInput::Nothing, effects);
    }

    fn record_frames_scanned(&mut self, scan_budget: u32) {
        let scanned = u64::from(FRAMES_SCANNED_MAX - scan_budget);
        self.stats.read_frames_scanned_total += scanned;
        self.work.add(scanned + READ_COST);
    }

    fn start_log_read(&mut self, mut read: PendingRead, range: ReadRange, effects: &mut Effects) {
        let segment = self.geometry.segment(range.base);
        if self.config.has_tier && segment <= self.tier.uploaded_through() && self.send_placeholders(&mut read) {
            return;
        }
        if self.config.has_tier && !self.space.contains(segment) {
            return self.read_tier(read, effects);
        }
        self.last_read_id += 1;
        let id = LogReadId(self.last_read_id);
        read.range = (range.base, range.from);
        self.reads.insert(id, ReadConsumer::Log(read));
        self.stats.log_reads_total += 1;
        effects.push(Effect::ReadLog { id, segment, offset: self.geometry.offset(range.base), len: range.bytes });
    }

    /// Returns the table search that a read needs, if its records are not indexed in memory and have not been located
    /// yet.
    fn table_query_for(&self, read: &mut PendingRead, stream: &Stream) -> Option<TableQuery> {
        let retained = self.trim_grace_for(read, stream);
        if planted!(retained.is_none(), TrimmedServed => false) {
            read.next_seq_num = read.next_seq_num.max(stream.trim_point);
        }
        if read.table_rows.as_ref().is_some_and(|found| read.next_seq_num < found.end) {
            return None;
        }
        let is_retained_in_memory = retained.is_some_and(|retained| retained.entries_from(read.next_seq_num).is_some());
        let first_hot =
            if is_retained_in_memory { read.next_seq_num } else { stream.index.first_hot(stream.tail.seq_num) };
        // A trim may have removed all of the stream's flushed entries.
        let (first_hot, segments) = match (retained.filter(|retained| retained.is_cold()), stream.index.cold()) {
            (Some(_), _) => (first_hot, (SegmentNo(0), self.tables.indexed_through())),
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
        &mut self,
        read: &mut PendingRead,
        TableQuery { seek, segments, below }: TableQuery,
        fetched: Option<&(BlockId, Block)>,
    ) -> SearchOutcome {
        // Restart the lookup if rows were relocated, because older tables may point to freed segments.
        let relocation_epoch = self.tables.relocation_epoch();
        let is_same_search = |found: &TableRows| {
            found.lookup.seek().from_seq_num == seek.from_seq_num
                && (found.relocation_epoch, found.below) == (relocation_epoch, below)
        };
        let mut lookup = match read.table_rows.take().filter(|found| is_same_search(found)) {
            Some(found) => found.lookup,
            None => self.tables.lookup(seek, segments),
        };
        let mut entries = SmallVec::new();
        let (mut end, mut last_timestamp) = (seek.from_seq_num, 0);
        let Self { tables, space, geometry, .. } = self;
        let mut scan_budget = FRAMES_SCANNED_MAX;
        while entries.len() < TABLE_ROWS_MAX {
            let blocks = |at| match fetched {
                Some((fetched_at, block)) if *fetched_at == at => Some(block.clone()),
                Some(_) | None => tables.cache.get(at),
            };
            let keep = |row: &Row| space.is_local_or_evicted(SegmentNo(row.location.file.0));
            let may_look_back = entries.is_empty() && !lookup.has_lookback();
            match lookup.step(blocks, keep, &mut scan_budget) {
                step if may_look_back && may_hide_row(&step, &seek) => {
                    lookup = lookup.with_lookback(seek, ROW_NUMBERS_MAX);
                }
                // This row overlaps the previous one, so the next search starts with it.
                CursorStep::Found(row) if row.key.first_seq_num < end && !entries.is_empty() => break,
                // Sequence numbers are dense, so only a timestamp search may skip any before a row.
                CursorStep::Found(row)
                    if row.key.first_seq_num > end && (seek.goal == SeekGoal::Any || !entries.is_empty()) =>
                {
                    break;
                }
                CursorStep::Found(row) => {
                    entries.push(IndexEntry::from_row(&row, *geometry));
                    (end, last_timestamp) = (row.end_seq_num, row.last_timestamp);
                }
                CursorStep::NeedBlock(at) if entries.is_empty() => {
                    // Keep the lookup's progress until the block arrives.
                    let found = TableRows { lookup, relocation_epoch, below, entries, end, last_timestamp };
                    read.table_rows = Some(Box::new(found));
                    return SearchOutcome::Need(at);
                }
                CursorStep::Paused if entries.is_empty() => scan_budget = FRAMES_SCANNED_MAX,
                CursorStep::NeedBlock(_) | CursorStep::Paused | CursorStep::Done => break,
            }
        }
        if entries.is_empty() {
            return SearchOutcome::Nothing;
        }
        read.table_rows = Some(Box::new(TableRows { lookup, relocation_epoch, below, entries, end, last_timestamp }));
        SearchOutcome::Located
    }

    /// Collects records from the fetched range or the tail cache, or returns the log range that is needed.
    fn scan_log(
        &self,
        read: &mut PendingRead,
        view: StreamView<'_>,
        range: Option<Bytes>,
        scan_budget: &mut u32,
    ) -> ReadProgress {
        let found = read.table_rows.take();
        let progress = self.scan_entries(read, view, found.as_deref(), range, scan_budget);
        // Relocated rows must be looked up again.
        let has = |entry: &IndexEntry| self.space.is_local_or_evicted(self.geometry.segment(entry.lsn));
        read.table_rows = found.filter(|found| found.entries.iter().all(has));
        progress
    }

    fn scan_entries(
        &self,
        read: &mut PendingRead,
        view: StreamView<'_>,
        found: Option<&TableRows>,
        range: Option<Bytes>,
        scan_budget: &mut u32,
    ) -> ReadProgress {
        let stream = view.applied;
        let retained = self.trim_grace_for(read, stream).filter(|_| found.is_none());
        let entries = found.map_or_else(|| stream.index.entries(), |found| &found.entries);
        let at = match (found, read.seek) {
            (Some(_), _) => entries.partition_point(|e| e.first_seq_num <= read.next_seq_num).saturating_sub(1),
            (None, Some(timestamp)) => {
                stream.index.entry_of_timestamp(timestamp).max(stream.index.entry_of(read.next_seq_num).unwrap_or(0))
            }
            (None, None) => stream.index.entry_of(read.next_seq_num).unwrap_or(0),
        };
        // Entries retained for the trim grace period precede all entries of the index.
        let retained = retained.filter(|_| entries.first().is_none_or(|first| first.first_seq_num > read.next_seq_num));
        let retained = retained.and_then(|retained| retained.entries_from(read.next_seq_num));
        // Flushed entries may lie between the two.
        let follows = retained.as_ref().is_none_or(|(_, end)| entries.first().is_none_or(|e| e.first_seq_num == *end));
        let following = if follows { &entries[at.min(entries.len())..] } else { &[] };
        let spans = retained.into_iter().flat_map(|(retained, _)| retained).chain(following);
        let Some(entry) = spans.clone().next().filter(|_| read.next_seq_num < stream.tail.seq_num) else {
            return ReadProgress::Done(all_trimmed_reply(stream, read));
        };
        // Sequence numbers are dense, so only a timestamp search may skip any before the entry.
        read.next_seq_num = read.next_seq_num.max(entry.first_seq_num);
        let seen_to = if read.entry_seq_num == entry.first_seq_num { read.range.1 } else { Lsn(0) };
        let from = seen_to.max(stream.index.scan_start(entry, read.next_seq_num));
        if from >= entry.end() {
            return self.on_unreadable_frame(read, stream, from, "are corrupt");
        }
        // A concurrent trim may have moved the read past the fetched range. Once the step's scan budget is spent, the
        // rest is read from disk, which lets other requests run.
        let range = range.map(|bytes| LogSource::Disk(read.range.0, bytes)).filter(|range| range.contains(from));
        let memory = || Some(LogSource::Memory(&self.cache)).filter(|memory| *scan_budget > 0 && memory.contains(from));
        let Some(source) = range.or_else(memory) else {
            read.entry_seq_num = entry.first_seq_num;
            return ReadProgress::Fetch(self.plan_log_read(spans, from, read));
        };
        let reads_uncommitted = Mutation::ReadUncommitted.is_on() || Mutation::ReadBeforeQuorum.is_on();
        let tail = if reads_uncommitted { view.next() } else { stream.tail };
        let mut collector = Collector::new(read.next_seq_num, read.seek, tail.seq_num, read.limits);
        let stream_key = (read.target.group, stream.id);
        // Uncommitted frames are in no span, so the planted bug has to scan beyond the last one.
        let beyond = entries
            .last()
            .filter(|_| reads_uncommitted && found.is_none())
            .map(|last| IndexEntry { span_bytes: BEYOND_BYTES, ..*last });
        let started_in = entry.first_seq_num;
        let (ended, ended_in) = gather(spans.chain(&beyond), from, &source, stream_key, scan_budget, &mut collector);
        self.finish_scan(read, stream, collector, ((from, started_in), (ended, ended_in)))
    }

    /// Returns the trimmed entries that are retained for a read that started before the trim.
    fn trim_grace_for(&self, read: &PendingRead, stream: &Stream) -> Option<&RetainedTrims> {
        if !read.is_continuation || read.seek.is_some() || read.next_seq_num >= stream.trim_point {
            return None;
        }
        self.trim_grace.get((read.target.group, stream.id), read.next_seq_num)
    }

    /// Chooses the log range to read: whole index spans, as long as they are close together.
    fn plan_log_read<'a>(
        &self,
        spans: impl Iterator<Item = &'a IndexEntry>,
        from: Lsn,
        read: &PendingRead,
    ) -> ReadRange {
        let few = read.limits.batches == 1 && read.limits.count.is_some_and(|c| c <= FEW_RECORDS);
        let bytes_max =
            if few { FEW_BYTES } else { READ_BYTES_MAX.min(read.limits.batches.max(1) as u64 * BATCH_READ_BYTES) };
        // With small records, a reply reaches its record limit long before that size.
        let records_max = (read.limits.batches.max(1) * BATCH_RECORDS_MAX) as u64;
        let unwanted = read.next_seq_num.saturating_add(records_max.min(read.limits.count.unwrap_or(u64::MAX)));
        let segment = self.geometry.segment(from);
        let mut end = from.plus(1);
        for (at, entry) in spans.enumerate() {
            // Relocated spans can be in any order.
            let near = (entry.lsn >= from || at == 0)
                && entry.lsn.0 <= end.0 + GAP_BYTES
                && entry.end().0 <= from.0 + bytes_max;
            if at > 0 && (!near || entry.first_seq_num >= unwanted || self.geometry.segment(entry.lsn) != segment) {
                break;
            }
            end = entry.end().max(end);
        }
        let end = Lsn(end.0.min(from.0 + bytes_max)).max(from.plus(read.bytes_min as u64));
        let base = Lsn(from.0 - from.0 % BLOCK_BYTES as u64);
        let bytes = (end.0 - base.0).next_multiple_of(BLOCK_BYTES as u64).min(self.geometry.end(segment).0 - base.0);
        ReadRange { base, from, bytes: u32::try_from(bytes).expect("a read is at most a few MiB") }
    }

    /// Decides the next step of a read from the result of a scan that started at `from`.
    fn finish_scan(
        &self,
        read: &mut PendingRead,
        stream: &Stream,
        collector: Collector,
        ((from, started_in), (ended, ended_in)): ((Lsn, u64), (ScanOutcome, u64)),
    ) -> ReadProgress {
        let collected = collector.finish();
        let has_reply = collected.done || !collected.batches.is_empty();
        let at_tail_now = collected.next_seq_num >= stream.tail.seq_num;
        if !has_reply && at_tail_now {
            return ReadProgress::Done(all_trimmed_reply(stream, read));
        }
        if has_reply {
            return ReadProgress::Done(read_reply(stream, collected));
        }
        read.next_seq_num = collected.next_seq_num;
        read.seek = read.seek.filter(|_| collected.seeking);
        read.bytes_min = 0;
        read.entry_seq_num = ended_in;
        match ended {
            // A frame never crosses a segment boundary, so a longer read will contain it.
            ScanOutcome::Truncated(lsn, bytes)
                if lsn.plus(bytes as u64) <= self.geometry.end(self.geometry.segment(lsn)) =>
            {
                (read.range.1, read.bytes_min) = (lsn, bytes);
            }
            ScanOutcome::Truncated(lsn, _) => return self.on_unreadable_frame(read, stream, lsn, "are corrupt"),
            ScanOutcome::Exhausted(lsn) if lsn > from || ended_in != started_in => read.range.1 = lsn,
            // No frame or extent starts where the index points, so a retry would fail in the same way.
            ScanOutcome::Exhausted(lsn) | ScanOutcome::Corrupt(lsn) => {
                return self.on_unreadable_frame(read, stream, lsn, "are corrupt");
            }
            ScanOutcome::Unsupported(_, UnsupportedBatch::PayloadKind(TIERED)) if self.config.has_tier => {
                return ReadProgress::Tiered;
            }
            ScanOutcome::Unsupported(lsn, problem) => {
                return self.on_unreadable_frame(
                    read,
                    stream,
                    lsn,
                    &format!("cannot be read: the frame has {problem}"),
                );
            }
            ScanOutcome::Paused(lsn) => read.range.1 = lsn,
            ScanOutcome::Full => unreachable!("a full collector has records to reply with"),
        }
        ReadProgress::Retry
    }

    /// Handles a mismatch between the index and the log at `lsn`.
    fn on_unreadable_frame(
        &self,
        read: &mut PendingRead,
        stream: &Stream,
        lsn: Lsn,
        description: &str,
    ) -> ReadProgress {
        // The segment may have been recycled after a concurrent trim or relocation, which is not corruption.
        let is_trimmed = stream.trim_point > read.next_seq_num && self.trim_grace_for(read, stream).is_none();
        let is_cold = read.next_seq_num < stream.index.first_hot(stream.tail.seq_num);
        if is_trimmed || (is_cold && !self.space.contains(self.geometry.segment(lsn))) {
            read.range = (Lsn(0), Lsn(0));
            return ReadProgress::Retry;
        }
        let (segment, offset) = (self.geometry.segment(lsn), self.geometry.offset(lsn));
        let problem = format!(
            "shard {} segment {:016x}.seg offset {offset}: records of stream `{}` in basin `{}` from sequence \
             number {} {description}",
            self.config.shard.0, segment.0, read.target.stream, read.target.basin, read.next_seq_num
        );
        ReadProgress::Corrupt(segment, problem)
    }
}

/// Returns the reply to a read whose records are all trimmed. That is an error only for a timestamp read that may not
/// wait.
fn all_trimmed_reply(stream: &Stream, read: &PendingRead) -> Reply {
    reply_at_tail(stream, read.may_follow || read.seek.is_none())
}

/// The data that a read was waiting for.
enum ReadInput {
    Nothing,
    LogRange(Bytes),
    Block(BlockId, Block),
}

enum SearchOutcome {
    Located,
    Nothing,
    Need(BlockId),
}

enum ReadProgress {
    Done(Reply),
    /// The records are not where the index points.
    Corrupt(SegmentNo, String),
    Retry,
    /// The records are in the tier.
    Tiered,
    Fetch(ReadRange),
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

/// An upper bound on the records in one row, whose frames total about 1 MiB.
const ROW_NUMBERS_MAX: u64 = 1 << 18;
/// The number of frames of any stream that a read scans in one step, which takes about a millisecond. A read that needs
/// more replies with the records so far, or continues in another step.
const FRAMES_SCANNED_MAX: u32 = 8192;
/// The number of table rows that a read takes at once.
const TABLE_ROWS_MAX: usize = 16;
/// The maximum size of one log read.
const READ_BYTES_MAX: u64 = 4 << 20;
/// The log bytes that a 1 MiB batch takes, including its frame headers.
const BATCH_READ_BYTES: u64 = 5 << 18;
/// Reads of at most this many records fetch at most `FEW_BYTES` at once.
const FEW_RECORDS: u64 = 32;
const FEW_BYTES: u64 = 128 << 10;
/// Spans closer than this are read together, because reading the gap costs about as much as another disk request.
const GAP_BYTES: u64 = 64 << 10;
/// The distance that the planted bugs scan beyond the last span.
const BEYOND_BYTES: u32 = 1 << 20;
