//! The read path.
//!
//! A read resolves its start position, locates the records through the in-memory index or the tables, and fetches them
//! from the tail cache, the log or the tier. It replies with as many records as its limits allow. See
//! `docs/reference/s2-compatibility.md` for the semantics.

mod waiting;

use bytes::Bytes;
use model::limits::BATCH_RECORDS_MAX;
use model::mutation::{Mutation, planted};
use model::{Failure, Position};
use replication::ReplicaId;
use smallvec::SmallVec;
use table::{Block, BlockAt, Goal, Lookup, Row, Seek, Step};

use crate::event::{
    Effect, Effects, LogReadId, Now, Read, ReadFailure, ReadLimits, ReadReply, Reply, ReplyTo, StreamSpec, Target,
};
use crate::format::batch::UnknownBatch;
use crate::format::frame::{FrameHeader, TIERED};
use crate::log::{BLOCK_BYTES, Lsn, SegmentNo};
use crate::read::begin::begin;
use crate::read::collect::Collector;
use crate::read::spans::{Ended, Source, gather};
use crate::read::trimmed::Kept;
use crate::shard::Shard;
use crate::shard::answer::{answer_of, at_tail, busy, nothing_of};
use crate::shard::append::{Place, Refusal, deleting, not_found};
use crate::shard::expired::Expiry;
use crate::shard::group::Ticket;
use crate::shard::tables::TABLE_BLOCK_BYTES;
use crate::shard::work::READ;
use crate::stream::ahead::{Outlook, View};
use crate::stream::index::IndexEntry;
use crate::stream::state::Stream;

/// A read in progress.
#[derive(Debug, Clone)]
pub(crate) struct PendingRead {
    to: ReplyTo,
    target: Target,
    /// The next sequence number to return.
    next: u64,
    /// The minimum timestamp of the first record, for a read by timestamp.
    seek: Option<u64>,
    limits: ReadLimits,
    may_follow: bool,
    /// See [`Read::goes_on`].
    goes_on: bool,
    /// The start of the log range that was requested, and the LSN at which scanning resumes.
    piece: (Lsn, Lsn),
    /// The first sequence number of the index entry that contains the resume position.
    within: u64,
    /// The minimum size of the next log read, so that it contains a whole frame.
    at_least: usize,
    /// True if the client no longer waits for the reply.
    is_cancelled: bool,
    /// The rows that were found in the tables.
    found: Option<Box<Found>>,
}

/// Consecutive table rows that a read is working through.
#[derive(Debug, Clone)]
struct Found {
    lookup: Lookup,
    /// The value of [`Tables::relocation_epoch`] when the lookup started.
    moves: u64,
    /// See [`TableQuery::below`].
    below: u64,
    entries: SmallVec<[IndexEntry; FOUND_MAX]>,
    /// The sequence number after the last row.
    end: u64,
    /// The timestamp of the last record of the last row.
    last_timestamp: u64,
}

/// A search of the tables for records that are no longer indexed in memory.
#[derive(Debug, Clone, Copy)]
struct Sought {
    seek: Seek,
    /// The first and last segment that may hold the records.
    segments: (SegmentNo, SegmentNo),
    /// The first sequence number indexed in memory. A lookup that started earlier does not cover entries flushed since.
    below: u64,
}

/// The consumer of an outstanding read of the log, a table or the tier.
#[derive(Debug, Clone)]
pub(crate) enum Waiting {
    /// A client read that waits for a log range.
    Log(PendingRead),
    /// A client read that waits for a table block.
    Block(PendingRead, BlockAt),
    /// A client read that waits for records from the tier.
    Tier(PendingRead),
    /// An expiry search that waits for a table block.
    Expiry(Box<Expiry>, BlockAt),
    /// A liveness scan that waits for the blocks starting at this one.
    Sweep(BlockAt),
    /// The log cleaner, which waits for the log range starting at this LSN.
    Mover(Lsn),
    /// Follower catch-up, which waits for the log range starting at this LSN.
    Peer(ReplicaId, Lsn),
}

/// A block-aligned range of the log to read.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Piece {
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
    pub(crate) const fn next(&self) -> u64 {
        self.next
    }

    /// Returns the table rows that were found, each with its end sequence number and a bound on its last timestamp.
    pub(crate) fn rows(&self) -> impl Iterator<Item = (&IndexEntry, Position)> {
        self.found.iter().flat_map(|found| {
            let Found { entries, end, last_timestamp, .. } = &**found;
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
        let entries = self.found.iter().flat_map(|found| found.entries.iter().rev());
        entries.clone().find(|entry| entry.first_seq_num <= self.next).map_or(0, |entry| entry.last_arrived_s)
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
            Err(refusal) => self.fail(to, refusal, effects),
            Ok(place) => {
                let stream = self.stream(place);
                let reply = Reply::Tail(planted!(stream.agreed.tail, TailUncommitted => stream.next()));
                // A stream whose creation is pending is empty, but must not be visible before it is durable.
                let ticket = if stream.is_visible() { Ticket::AT_ONCE } else { self.ticket(place) };
                self.reply_after(ticket, to, reply, effects);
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
    ) -> Result<Place, Refusal> {
        match self.find(target)? {
            Some(place) => match self.stream(place).outlook() {
                Outlook::Creating | Outlook::Active | Outlook::DeletingSoon => Ok(place),
                Outlook::DeletingUnseen => Err((deleting(target), self.ticket(place))),
                // A snapshot includes the stream until it is purged. A group that needs the snapshot for its quorum
                // could not purge it first.
                Outlook::Deleting if Self::is_for_copy(to) => Ok(place),
                Outlook::Deleting => Err((deleting(target), Ticket::AT_ONCE)),
            },
            None => match create {
                Some(spec) => self.stage_create(now, target, spec, None, None),
                None => Err((not_found(target), Ticket::AT_ONCE)),
            },
        }
    }

    pub(crate) fn read(&mut self, now: Now, to: ReplyTo, read: Read, effects: &mut Effects) {
        let Read { target, create, start, clamp, may_follow, goes_on, limits } = read;
        let (group, id) = match self.resolve_to_read(now, to, &target, create) {
            Ok(place) => place,
            Err(refusal) => return self.fail(to, refusal, effects),
        };
        if may_follow {
            self.attend(now, (group, id));
        }
        let stream = self.stream((group, id));
        let ticket = if stream.is_visible() { Ticket::AT_ONCE } else { self.ticket((group, id)) };
        let stream = stream.agreed;
        let tail = stream.tail;
        if limits.are_spent() {
            let nothing = ReadReply { done: true, ..nothing_of(stream) };
            return self.reply_after(ticket, to, Reply::Read(nothing), effects);
        }
        let (next, seek) = match begin(start, tail, clamp) {
            Ok(begin) => begin,
            Err(rejected) => return self.fail(to, (rejected.into(), ticket), effects),
        };
        if next >= tail.seq_num {
            return self.reply_after(ticket, to, at_tail(stream, may_follow), effects);
        }
        let target = Target { incarnation: Some(id), ..target };
        let piece = (Lsn(0), Lsn(0));
        let (within, at_least, is_cancelled, found) = (0, 0, false, None);
        let read = PendingRead {
            to,
            target,
            next,
            seek,
            limits,
            may_follow,
            goes_on,
            piece,
            within,
            at_least,
            is_cancelled,
            found,
        };
        self.drive(read, Came::Nothing, effects);
    }

    /// Marks a stream as actively read, so that trims give its readers a grace period.
    pub(crate) fn attend(&mut self, now: Now, (group, id): Place) {
        // A stream whose creation is pending has no records. It is marked when the creation is applied.
        if let Some(stream) = self.state.groups[group].agreed.catalog.get_mut(id) {
            stream.attended_s = u32::try_from(now.mono_us / 1_000_000).unwrap_or(u32::MAX).max(1);
        }
    }

    /// Ends all trim grace periods early because space is needed. Returns true if that released any index entries.
    pub(crate) fn hasten_trims(&mut self) -> bool {
        let (kept, frees) = self.trimmed.clear();
        self.stats.trims_hastened_total += u64::from(frees);
        let frees_now = !kept.is_empty();
        self.release(&kept);
        self.tables.none_is_kept();
        frees_now
    }

    /// Handles a completed read of the log or of a table.
    pub(crate) fn log_read(
        &mut self,
        now: Now,
        id: LogReadId,
        result: Result<Bytes, ReadFailure>,
        effects: &mut Effects,
    ) {
        let waiting = self.reads.remove(&id).expect("only requested reads complete");
        let makes_room = matches!(waiting, Waiting::Sweep(_) | Waiting::Mover(_) | Waiting::Expiry(..));
        if makes_room && matches!(result, Err(ReadFailure::NotNow(_))) {
            self.tables.could_not_look();
        }
        let (read, block) = match waiting {
            Waiting::Log(read) => (read, None),
            Waiting::Block(read, at) => (read, Some(at)),
            Waiting::Tier(_) => unreachable!("tier reads complete through a different event"),
            Waiting::Sweep(first) => return self.swept_blocks(now, first, result, effects),
            Waiting::Peer(to, base) => return self.peers.behind.read(to, base, result),
            Waiting::Mover(base) => {
                self.piece_to_move(now, base, result, effects);
                return self.go_on(now, effects);
            }
            Waiting::Expiry(expiry, at) => {
                let block = result.ok().and_then(|bytes| self.tables.take(at, &bytes).ok());
                match block {
                    Some(block) => self.expiry_on(now, *expiry, Some((at, block)), effects),
                    None => self.expiry_failed(expiry.whose),
                }
                return self.go_on(now, effects);
            }
        };
        if planted!(read.is_cancelled, CancelledFetchAnswered => false) {
            return;
        }
        match (result, block) {
            (Ok(bytes), None) => self.drive(read, Came::Piece(bytes), effects),
            (Ok(bytes), Some(at)) => match self.tables.take(at, &bytes) {
                Ok(block) => self.drive(read, Came::Block(at, block), effects),
                Err(reason) => {
                    let what = format!("shard {} {reason}", self.config.shard.0);
                    self.borrow(read, (None, what), effects);
                }
            },
            (Err(ReadFailure::Device(reason)), block) => {
                let segment = self.geometry.segment(read.piece.0);
                self.borrow(read, (Some(segment).filter(|_| block.is_none()), reason), effects);
            }
            (Err(ReadFailure::NotNow(_)), _) => {
                effects.reply(read.to, busy());
            }
        }
    }

    /// Advances a read until it replies or has to wait for I/O.
    fn drive(&mut self, mut read: PendingRead, came: Came, effects: &mut Effects) {
        let mut looks_left = LOOKS_MAX;
        let (mut bytes, fetched) = match came {
            Came::Nothing => (None, None),
            Came::Piece(bytes) => (Some(bytes), None),
            Came::Block(at, block) => (None, Some((at, block))),
        };
        loop {
            let found = self.find(&read.target);
            let place = match found {
                Ok(Some(place)) => place,
                Ok(None) => return self.fail(read.to, (not_found(&read.target), Ticket::AT_ONCE), effects),
                Err(refusal) => return self.fail(read.to, refusal, effects),
            };
            let stream = self.stream(place);
            if stream.outlook() == Outlook::Deleting && !Self::is_for_copy(read.to) {
                return self.fail(read.to, (deleting(&read.target), Ticket::AT_ONCE), effects);
            }
            if let Some(sought) = self.seek_of(&mut read, stream.agreed) {
                match self.search(&mut read, sought, fetched.as_ref()) {
                    Searched::Found => {}
                    Searched::Nothing => {
                        if read.seek.is_none() {
                            let what = format!(
                                "shard {}: no index table locates the records of stream `{}` in basin `{}` from \
                                 sequence number {}",
                                self.config.shard.0, read.target.stream, read.target.basin, read.next
                            );
                            return self.borrow(read, (None, what), effects);
                        }
                        // All records in the tables are older than the requested timestamp.
                        let stream = self.stream(place);
                        let Stream { index, tail, .. } = stream.agreed;
                        read.next = read.next.max(index.first_hot(tail.seq_num));
                        read.found = None;
                    }
                    Searched::Need(at) => {
                        let offset = self.tables.offset(at).expect("a table is kept while it is being read");
                        let block = (at.table, offset, TABLE_BLOCK_BYTES);
                        return self.read_table(Waiting::Block(read, at), block, effects);
                    }
                }
            }
            let stream = self.stream(place);
            let progress = self.look_up(&mut read, stream, bytes.take(), &mut looks_left);
            match progress {
                Progress::Answer(reply) => {
                    self.note_looks(looks_left);
                    return self.answer(read.to, reply, effects);
                }
                Progress::Damaged(segment, what) => {
                    self.note_looks(looks_left);
                    return self.borrow(read, (Some(segment), what), effects);
                }
                Progress::Tiered => {
                    self.note_looks(looks_left);
                    return self.read_tier(read, effects);
                }
                Progress::Again => {}
                Progress::Fetch(piece) => {
                    self.note_looks(looks_left);
                    return self.fetch(read, piece, effects);
                }
            }
        }
    }

    fn answer(&mut self, to: ReplyTo, reply: Reply, effects: &mut Effects) {
        if let Reply::Read(reply) = &reply {
            self.stats.read_metered_bytes_total += reply.batches.iter().map(|b| b.metered_bytes).sum::<u64>();
        }
        effects.reply(to, reply);
    }

    /// Continues a read with frames from another replica or the tier. The frames pin `memory_bytes` of buffers, and
    /// `problem` describes why the local read failed.
    pub(crate) fn go_on_with(
        &mut self,
        mut read: PendingRead,
        (frames, memory_bytes): (&[(FrameHeader, Bytes)], usize),
        what: String,
        effects: &mut Effects,
    ) {
        let place = self.find(&read.target).ok().flatten();
        let is_there = |stream: &&Stream| stream.trim_point <= read.next || self.kept_for(&read, stream).is_some();
        let stream = place.map(|place| self.stream(place).agreed).filter(is_there);
        if let Some(stream) = stream {
            let mut collector = Collector::new(read.next, read.seek, stream.tail.seq_num, read.limits);
            collector.enter(memory_bytes);
            let is_readable = collector.offer_all(frames);
            let collected = collector.finish();
            if collected.done || !collected.batches.is_empty() {
                let reply = answer_of(stream, collected);
                return self.answer(read.to, reply, effects);
            }
            if !is_readable || collected.next_seq_num == read.next {
                return effects.reply(read.to, Reply::Failed(Failure::Corrupt(what)));
            }
            read.next = collected.next_seq_num;
            read.seek = read.seek.filter(|_| collected.seeking);
        }
        (read.piece, read.at_least, read.found) = ((Lsn(0), Lsn(0)), 0, None);
        self.drive(read, Came::Nothing, effects);
    }

    fn note_looks(&mut self, looks_left: u32) {
        let looks = u64::from(LOOKS_MAX - looks_left);
        self.stats.read_looks_total += looks;
        self.work.add(looks + READ);
    }

    fn fetch(&mut self, mut read: PendingRead, piece: Piece, effects: &mut Effects) {
        let segment = self.geometry.segment(piece.base);
        if self.config.has_tier && segment <= self.tier.through() && self.send_placeholders(&mut read) {
            return;
        }
        if self.config.has_tier && !self.space.has(segment) {
            return self.read_tier(read, effects);
        }
        self.last_read += 1;
        let id = LogReadId(self.last_read);
        read.piece = (piece.base, piece.from);
        self.reads.insert(id, Waiting::Log(read));
        self.stats.log_reads_total += 1;
        effects.push(Effect::ReadLog { id, segment, offset: self.geometry.offset(piece.base), len: piece.bytes });
    }

    /// Returns the table search that a read needs, if its records are not indexed in memory and have not been located
    /// yet.
    fn seek_of(&self, read: &mut PendingRead, stream: &Stream) -> Option<Sought> {
        let kept = self.kept_for(read, stream);
        if planted!(kept.is_none(), TrimmedServed => false) {
            read.next = read.next.max(stream.trim_point);
        }
        if read.found.as_ref().is_some_and(|found| read.next < found.end) {
            return None;
        }
        let is_kept_hot = kept.is_some_and(|kept| kept.entries_from(read.next).is_some());
        let first_hot = if is_kept_hot { read.next } else { stream.index.first_hot(stream.tail.seq_num) };
        // A trim may have removed all of the stream's flushed entries.
        let (first_hot, segments) = match (kept.filter(|kept| kept.is_cold()), stream.index.cold()) {
            (Some(_), _) => (first_hot, (SegmentNo(0), self.tables.left())),
            (None, Some(cold)) => (first_hot, (cold.first, cold.last)),
            (None, None) => (read.next, (SegmentNo(0), SegmentNo(0))),
        };
        let oldest = stream.index.entries().first();
        let is_young = |timestamp| oldest.is_some_and(|entry| entry.first_timestamp < timestamp);
        if read.next >= first_hot || read.seek.is_some_and(is_young) {
            read.found = None;
            return None;
        }
        let goal = read.seek.map_or(Goal::Any, Goal::Timestamp);
        let seek = Seek { group: read.target.group, stream: stream.id, from_seq_num: read.next, goal };
        Some(Sought { seek, segments, below: stream.index.first_hot(stream.tail.seq_num) })
    }

    /// Searches the tables for the next rows of a stream.
    fn search(
        &mut self,
        read: &mut PendingRead,
        Sought { seek, segments, below }: Sought,
        fetched: Option<&(BlockAt, Block)>,
    ) -> Searched {
        // Restart the lookup if rows were relocated, because older tables may point to freed segments.
        let moves = self.tables.moves();
        let goes_on = |found: &Found| {
            found.lookup.seek().from_seq_num == seek.from_seq_num && (found.moves, found.below) == (moves, below)
        };
        let mut lookup = match read.found.take().filter(|found| goes_on(found)) {
            Some(found) => found.lookup,
            None => self.tables.lookup(seek, segments),
        };
        let mut entries = SmallVec::new();
        let (mut end, mut last_timestamp) = (seek.from_seq_num, 0);
        let Self { tables, space, geometry, .. } = self;
        let mut looks_left = LOOKS_MAX;
        while entries.len() < FOUND_MAX {
            let blocks = |at| match fetched {
                Some((here, block)) if *here == at => Some(block.clone()),
                Some(_) | None => tables.cache.get(at),
            };
            let keep = |row: &Row| space.knows(SegmentNo(row.place.file.0));
            let may_look_back = entries.is_empty() && !lookup.looks_back();
            match lookup.step(blocks, keep, &mut looks_left) {
                step if may_look_back && may_hide_row(&step, &seek) => {
                    lookup = lookup.looking_back(seek, ROW_NUMBERS_MAX);
                }
                // This row overlaps the previous one, so the next search starts with it.
                Step::Found(row) if row.key.first_seq_num < end && !entries.is_empty() => break,
                // Sequence numbers are dense, so only a timestamp search may skip any before a row.
                Step::Found(row) if row.key.first_seq_num > end && (seek.goal == Goal::Any || !entries.is_empty()) => {
                    break;
                }
                Step::Found(row) => {
                    entries.push(IndexEntry::of_row(&row, *geometry));
                    (end, last_timestamp) = (row.end_seq_num, row.last_timestamp);
                }
                Step::Need(at) if entries.is_empty() => {
                    // Keep the lookup's progress until the block arrives.
                    let found = Found { lookup, moves, below, entries, end, last_timestamp };
                    read.found = Some(Box::new(found));
                    return Searched::Need(at);
                }
                Step::Paused if entries.is_empty() => looks_left = LOOKS_MAX,
                Step::Need(_) | Step::Paused | Step::Nothing => break,
            }
        }
        if entries.is_empty() {
            return Searched::Nothing;
        }
        read.found = Some(Box::new(Found { lookup, moves, below, entries, end, last_timestamp }));
        Searched::Found
    }

    /// Collects records from the fetched range or the tail cache, or returns the log range that is needed.
    fn look_up(&self, read: &mut PendingRead, view: View<'_>, piece: Option<Bytes>, looks_left: &mut u32) -> Progress {
        let found = read.found.take();
        let progress = self.look_in(read, view, found.as_deref(), piece, looks_left);
        // Relocated rows must be looked up again.
        let has = |entry: &IndexEntry| self.space.knows(self.geometry.segment(entry.lsn));
        read.found = found.filter(|found| found.entries.iter().all(has));
        progress
    }

    fn look_in(
        &self,
        read: &mut PendingRead,
        view: View<'_>,
        found: Option<&Found>,
        piece: Option<Bytes>,
        looks_left: &mut u32,
    ) -> Progress {
        let stream = view.agreed;
        let kept = self.kept_for(read, stream).filter(|_| found.is_none());
        let entries = found.map_or_else(|| stream.index.entries(), |found| &found.entries);
        let at = match (found, read.seek) {
            (Some(_), _) => entries.partition_point(|e| e.first_seq_num <= read.next).saturating_sub(1),
            (None, Some(timestamp)) => {
                stream.index.entry_of_timestamp(timestamp).max(stream.index.entry_of(read.next).unwrap_or(0))
            }
            (None, None) => stream.index.entry_of(read.next).unwrap_or(0),
        };
        // Entries retained for the trim grace period precede all entries of the index.
        let kept = kept.filter(|_| entries.first().is_none_or(|first| first.first_seq_num > read.next));
        let kept = kept.and_then(|kept| kept.entries_from(read.next));
        // Flushed entries may lie between the two.
        let follows = kept.as_ref().is_none_or(|(_, end)| entries.first().is_none_or(|e| e.first_seq_num == *end));
        let behind = if follows { &entries[at.min(entries.len())..] } else { &[] };
        let spans = kept.into_iter().flat_map(|(kept, _)| kept).chain(behind);
        let Some(entry) = spans.clone().next().filter(|_| read.next < stream.tail.seq_num) else {
            return Progress::Answer(nothing_left(stream, read));
        };
        // Sequence numbers are dense, so only a timestamp search may skip any before the entry.
        read.next = read.next.max(entry.first_seq_num);
        let seen_to = if read.within == entry.first_seq_num { read.piece.1 } else { Lsn(0) };
        let from = seen_to.max(stream.index.place_in(entry, read.next));
        if from >= entry.end() {
            return self.damaged(read, stream, from, "are corrupt");
        }
        // A concurrent trim may have moved the read past the fetched range. Once the step's scan budget is spent, the
        // rest is read from disk, which lets other requests run.
        let piece = piece.map(|bytes| Source::Piece(read.piece.0, bytes)).filter(|piece| piece.holds(from));
        let memory = || Some(Source::Memory(&self.cache)).filter(|memory| *looks_left > 0 && memory.holds(from));
        let Some(source) = piece.or_else(memory) else {
            read.within = entry.first_seq_num;
            return Progress::Fetch(self.piece(spans, from, read));
        };
        let reads_on = Mutation::ReadUncommitted.is_on() || Mutation::ReadBeforeQuorum.is_on();
        let tail = if reads_on { view.next() } else { stream.tail };
        let mut collector = Collector::new(read.next, read.seek, tail.seq_num, read.limits);
        let whose = (read.target.group, stream.id);
        // Uncommitted frames are in no span, so the planted bug has to scan beyond the last one.
        let beyond = entries
            .last()
            .filter(|_| reads_on && found.is_none())
            .map(|last| IndexEntry { span_bytes: BEYOND_BYTES, ..*last });
        let started_in = entry.first_seq_num;
        let (ended, ended_in) = gather(spans.chain(&beyond), from, &source, whose, looks_left, &mut collector);
        self.conclude(read, stream, collector, ((from, started_in), (ended, ended_in)))
    }

    /// Returns the trimmed entries that are retained for a read that started before the trim.
    fn kept_for(&self, read: &PendingRead, stream: &Stream) -> Option<&Kept> {
        if !read.goes_on || read.seek.is_some() || read.next >= stream.trim_point {
            return None;
        }
        self.trimmed.of((read.target.group, stream.id), read.next)
    }

    /// Chooses the log range to read: whole index spans, as long as they are close together.
    fn piece<'a>(&self, spans: impl Iterator<Item = &'a IndexEntry>, from: Lsn, read: &PendingRead) -> Piece {
        let few = read.limits.batches == 1 && read.limits.count.is_some_and(|c| c <= FEW_RECORDS);
        let bytes_max =
            if few { FEW_BYTES } else { PIECE_BYTES.min(read.limits.batches.max(1) as u64 * BATCH_PIECE_BYTES) };
        // With small records, a reply reaches its record limit long before that size.
        let records_max = (read.limits.batches.max(1) * BATCH_RECORDS_MAX) as u64;
        let unwanted = read.next.saturating_add(records_max.min(read.limits.count.unwrap_or(u64::MAX)));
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
        let end = Lsn(end.0.min(from.0 + bytes_max)).max(from.plus(read.at_least as u64));
        let base = Lsn(from.0 - from.0 % BLOCK_BYTES as u64);
        let bytes = (end.0 - base.0).next_multiple_of(BLOCK_BYTES as u64).min(self.geometry.end(segment).0 - base.0);
        Piece { base, from, bytes: u32::try_from(bytes).expect("a read is at most a few MiB") }
    }

    /// Decides the next step of a read from the result of a scan that started at `from`.
    fn conclude(
        &self,
        read: &mut PendingRead,
        stream: &Stream,
        collector: Collector,
        ((from, started_in), (ended, ended_in)): ((Lsn, u64), (Ended, u64)),
    ) -> Progress {
        let collected = collector.finish();
        let has_answer = collected.done || !collected.batches.is_empty();
        let at_tail_now = collected.next_seq_num >= stream.tail.seq_num;
        if !has_answer && at_tail_now {
            return Progress::Answer(nothing_left(stream, read));
        }
        if has_answer {
            return Progress::Answer(answer_of(stream, collected));
        }
        read.next = collected.next_seq_num;
        read.seek = read.seek.filter(|_| collected.seeking);
        read.at_least = 0;
        read.within = ended_in;
        match ended {
            // A frame never crosses a segment boundary, so a longer read will contain it.
            Ended::CutOff(lsn, bytes) if lsn.plus(bytes as u64) <= self.geometry.end(self.geometry.segment(lsn)) => {
                (read.piece.1, read.at_least) = (lsn, bytes);
            }
            Ended::CutOff(lsn, _) => return self.damaged(read, stream, lsn, "are corrupt"),
            Ended::Here(lsn) if lsn > from || ended_in != started_in => read.piece.1 = lsn,
            // No frame or extent starts where the index points, so a retry would fail in the same way.
            Ended::Here(lsn) | Ended::Damaged(lsn) => return self.damaged(read, stream, lsn, "are corrupt"),
            Ended::Unknown(_, UnknownBatch::PayloadKind(TIERED)) if self.config.has_tier => return Progress::Tiered,
            Ended::Unknown(lsn, what) => {
                return self.damaged(read, stream, lsn, &format!("cannot be read: the frame has {what}"));
            }
            Ended::Paused(lsn) => read.piece.1 = lsn,
            Ended::Full => unreachable!("a full collector has records to reply with"),
        }
        Progress::Again
    }

    /// Handles a mismatch between the index and the log at `lsn`.
    fn damaged(&self, read: &mut PendingRead, stream: &Stream, lsn: Lsn, how: &str) -> Progress {
        // The segment may have been recycled after a concurrent trim or relocation, which is not corruption.
        let is_trimmed = stream.trim_point > read.next && self.kept_for(read, stream).is_none();
        let is_cold = read.next < stream.index.first_hot(stream.tail.seq_num);
        if is_trimmed || (is_cold && !self.space.has(self.geometry.segment(lsn))) {
            read.piece = (Lsn(0), Lsn(0));
            return Progress::Again;
        }
        let (segment, offset) = (self.geometry.segment(lsn), self.geometry.offset(lsn));
        let what = format!(
            "shard {} segment {:016x}.seg offset {offset}: records of stream `{}` in basin `{}` from sequence \
             number {} {how}",
            self.config.shard.0, segment.0, read.target.stream, read.target.basin, read.next
        );
        Progress::Damaged(segment, what)
    }
}

/// Returns the reply to a read whose records are all trimmed. That is an error only for a timestamp read that may not
/// wait.
fn nothing_left(stream: &Stream, read: &PendingRead) -> Reply {
    at_tail(stream, read.may_follow || read.seek.is_none())
}

/// The data that a read was waiting for.
enum Came {
    Nothing,
    Piece(Bytes),
    Block(BlockAt, Block),
}

enum Searched {
    Found,
    Nothing,
    Need(BlockAt),
}

enum Progress {
    Answer(Reply),
    /// The records are not where the index points.
    Damaged(SegmentNo, String),
    Again,
    /// The records are in the tier.
    Tiered,
    Fetch(Piece),
}

/// Returns true if a search step may have missed the row that contains the start position. A replica that received
/// records twice, after corruption or in a second snapshot, still has the earlier rows, which can hide it.
fn may_hide_row(step: &Step, seek: &Seek) -> bool {
    let is_older = |row: &Row| matches!(seek.goal, Goal::Timestamp(sought) if row.first_timestamp < sought);
    match step {
        Step::Found(row) => row.key.first_seq_num > seek.from_seq_num && !is_older(row),
        Step::Nothing => true,
        Step::Need(_) | Step::Paused => false,
    }
}

/// An upper bound on the records in one row, whose frames total about 1 MiB.
const ROW_NUMBERS_MAX: u64 = 1 << 18;
/// The number of frames of any stream that a read scans in one step, which takes about a millisecond. A read that needs
/// more replies with the records so far, or continues in another step.
const LOOKS_MAX: u32 = 8192;
/// The number of table rows that a read takes at once.
const FOUND_MAX: usize = 16;
/// The maximum size of one log read.
const PIECE_BYTES: u64 = 4 << 20;
/// The log bytes that a 1 MiB batch takes, including its frame headers.
const BATCH_PIECE_BYTES: u64 = 5 << 18;
/// Reads of at most this many records fetch at most `FEW_BYTES` at once.
const FEW_RECORDS: u64 = 32;
const FEW_BYTES: u64 = 128 << 10;
/// Spans closer than this are read together, because reading the gap costs about as much as another disk request.
const GAP_BYTES: u64 = 64 << 10;
/// The distance that the planted bugs scan beyond the last span.
const BEYOND_BYTES: u32 = 1 << 20;
