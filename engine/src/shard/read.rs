//! Reads: where to begin, from memory or from the device, cut to the limits, answered or left to wait (s2-wire.md 4.5-4.6).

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

/// A read on its way through the log.
#[derive(Debug, Clone)]
pub(crate) struct PendingRead {
    to: ReplyTo,
    target: Target,
    /// The first number wanted.
    next: u64,
    /// The timestamp that the first record must reach.
    seek: Option<u64>,
    limits: ReadLimits,
    may_follow: bool,
    /// See [`Read::goes_on`].
    goes_on: bool,
    /// The piece of the log that was asked for, and from where in it to look,
    piece: (Lsn, Lsn),
    /// which is in the entry that begins with this number.
    within: u64,
    /// Bytes that the piece must have so that it holds a frame.
    at_least: usize,
    /// Nobody waits for the answer any more.
    is_cancelled: bool,
    /// What was found of it in tables.
    found: Option<Box<Found>>,
}

/// Some rows of tables, one after the other, that a read goes through.
#[derive(Debug, Clone)]
struct Found {
    lookup: Lookup,
    /// See [`Tables::moves`].
    moves: u64,
    /// See [`Sought::below`].
    below: u64,
    entries: SmallVec<[IndexEntry; FOUND_MAX]>,
    /// The number behind the last of them,
    end: u64,
    /// and the timestamp of what comes before that.
    last_timestamp: u64,
}

/// What has left memory and is looked for in tables.
#[derive(Debug, Clone, Copy)]
struct Sought {
    seek: Seek,
    /// The first and the last segment where it may be.
    segments: (SegmentNo, SegmentNo),
    /// The first number that is in memory. Tables of a search that began before are silent about what has left since.
    below: u64,
}

/// Who waits for bytes of the log or of a table.
#[derive(Debug, Clone)]
pub(crate) enum Waiting {
    /// A read, for a piece of the log.
    Log(PendingRead),
    /// A read, for a block of a table.
    Block(PendingRead, BlockAt),
    /// A read, for records that the log has let go of.
    Tier(PendingRead),
    /// A search for what has expired.
    Expiry(Box<Expiry>, BlockAt),
    /// A sweep, from this block on.
    Sweep(BlockAt),
    /// What is moved elsewhere, for a piece of the log from here on.
    Mover(Lsn),
    /// Another replica, for a piece of the log from here on.
    Peer(ReplicaId, Lsn),
}

/// A piece of the log to read.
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

    /// The first number wanted.
    pub(crate) const fn next(&self) -> u64 {
        self.next
    }

    /// The rows that it was found in, each with the number behind it and its last timestamp.
    pub(crate) fn rows(&self) -> impl Iterator<Item = (&IndexEntry, Position)> {
        self.found.iter().flat_map(|found| {
            let Found { entries, end, last_timestamp, .. } = &**found;
            let next =
                entries.iter().skip(1).map(|e| Position { seq_num: e.first_seq_num, timestamp: e.first_timestamp });
            entries.iter().zip(next.chain([Position { seq_num: *end, timestamp: *last_timestamp }]))
        })
    }

    /// Wants no more than this many records.
    pub(crate) fn limit(&mut self, count: u64) {
        self.limits.count = Some(self.limits.count.map_or(count, |before| before.min(count)));
    }

    /// What its answer may hold.
    pub(crate) const fn limits(&self) -> ReadLimits {
        self.limits
    }

    /// Nobody waits for the answer any more.
    pub(crate) const fn is_cancelled(&self) -> bool {
        self.is_cancelled
    }

    /// About when it arrived, if that was found in tables.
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
                // A stream that is just being created is empty, but may only be seen once it is durable.
                let ticket = if stream.is_visible() { Ticket::AT_ONCE } else { self.ticket(place) };
                self.reply_after(ticket, to, reply, effects);
            }
        }
    }

    /// The stream to read, created if it is missing and may be.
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
                // It is copied as long as it is there: a group that needs its copy to be served cannot purge it before.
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

    /// Notes that somebody reads on and on, so that a trim takes nothing from him for a while.
    pub(crate) fn attend(&mut self, now: Now, (group, id): Place) {
        // Of one that is only being created there is nothing to take; it is attended once it is there.
        if let Some(stream) = self.state.groups[group].agreed.catalog.get_mut(id) {
            stream.attended_s = u32::try_from(now.mono_us / 1_000_000).unwrap_or(u32::MAX).max(1);
        }
    }

    /// Lets go of what trims took from attached readers before its time, since there is need; whether that freed anything.
    pub(crate) fn hasten_trims(&mut self) -> bool {
        let (kept, frees) = self.trimmed.clear();
        self.stats.trims_hastened_total += u64::from(frees);
        let frees_now = !kept.is_empty();
        self.release(&kept);
        self.tables.none_is_kept();
        frees_now
    }

    /// A piece of the log or of a table has come.
    pub(crate) fn log_read(
        &mut self,
        now: Now,
        id: LogReadId,
        result: Result<Bytes, ReadFailure>,
        effects: &mut Effects,
    ) {
        let waiting = self.reads.remove(&id).expect("only reads that were asked for end");
        let makes_room = matches!(waiting, Waiting::Sweep(_) | Waiting::Mover(_) | Waiting::Expiry(..));
        if makes_room && matches!(result, Err(ReadFailure::NotNow(_))) {
            self.tables.could_not_look();
        }
        let (read, block) = match waiting {
            Waiting::Log(read) => (read, None),
            Waiting::Block(read, at) => (read, Some(at)),
            Waiting::Tier(_) => unreachable!("what the tier has comes proved"),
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

    /// Takes a read as far as it goes: to its answer, or to the next piece of the log.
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
                                "shard {}: no table says where records of stream `{}` in basin `{}` from {} on are",
                                self.config.shard.0, read.target.stream, read.target.basin, read.next
                            );
                            return self.borrow(read, (None, what), effects);
                        }
                        // All that has left memory is older than what is sought.
                        let stream = self.stream(place);
                        let Stream { index, tail, .. } = stream.agreed;
                        read.next = read.next.max(index.first_hot(tail.seq_num));
                        read.found = None;
                    }
                    Searched::Need(at) => {
                        let offset = self.tables.offset(at).expect("a table stays as long as it is read");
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

    /// A read goes on with frames that another replica had, and keeps a buffer of so many bytes; `what` is damaged here.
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

    /// What has to be looked for in tables before a read can go on: what it wants has left memory, and was not found yet.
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
        // A trim may have taken all that had left memory.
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

    /// Looks for rows of a stream.
    fn search(
        &mut self,
        read: &mut PendingRead,
        Sought { seek, segments, below }: Sought,
        fetched: Option<&(BlockAt, Block)>,
    ) -> Searched {
        // What was moved meanwhile may be gone from where older tables say.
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
                // It overlaps the one before, and is the first of the next search.
                Step::Found(row) if row.key.first_seq_num < end && !entries.is_empty() => break,
                // Numbers are dense: below a row nothing is missing but what the timestamp rules out.
                Step::Found(row) if row.key.first_seq_num > end && (seek.goal == Goal::Any || !entries.is_empty()) => {
                    break;
                }
                Step::Found(row) => {
                    entries.push(IndexEntry::of_row(&row, *geometry));
                    (end, last_timestamp) = (row.end_seq_num, row.last_timestamp);
                }
                Step::Need(at) if entries.is_empty() => {
                    // What was fetched is held until the search goes on.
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

    /// Reads what has come, or what is in memory; or says which piece of the log is needed.
    fn look_up(&self, read: &mut PendingRead, view: View<'_>, piece: Option<Bytes>, looks_left: &mut u32) -> Progress {
        let found = read.found.take();
        let progress = self.look_in(read, view, found.as_deref(), piece, looks_left);
        // What was moved elsewhere has to be looked for again.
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
        // What is kept of a trim lies before all entries of the index.
        let kept = kept.filter(|_| entries.first().is_none_or(|first| first.first_seq_num > read.next));
        let kept = kept.and_then(|kept| kept.entries_from(read.next));
        // What has left memory may lie between both.
        let follows = kept.as_ref().is_none_or(|(_, end)| entries.first().is_none_or(|e| e.first_seq_num == *end));
        let behind = if follows { &entries[at.min(entries.len())..] } else { &[] };
        let spans = kept.into_iter().flat_map(|(kept, _)| kept).chain(behind);
        let Some(entry) = spans.clone().next().filter(|_| read.next < stream.tail.seq_num) else {
            return Progress::Answer(nothing_left(stream, read));
        };
        // Numbers are dense: below the entry nothing is missing but what the timestamp rules out.
        read.next = read.next.max(entry.first_seq_num);
        let seen_to = if read.within == entry.first_seq_num { read.piece.1 } else { Lsn(0) };
        let from = seen_to.max(stream.index.place_in(entry, read.next));
        if from >= entry.end() {
            return self.damaged(read, stream, from, "are damaged");
        }
        // What was trimmed meanwhile may have moved the read beyond its piece; and the device is asked for the rest of a
        // span that has more frames than a step may look at, which lets others have their turn.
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
        // Uncommitted frames are in no span: only a walk beyond the last one meets them.
        let beyond = entries
            .last()
            .filter(|_| reads_on && found.is_none())
            .map(|last| IndexEntry { span_bytes: BEYOND_BYTES, ..*last });
        let started_in = entry.first_seq_num;
        let (ended, ended_in) = gather(spans.chain(&beyond), from, &source, whose, looks_left, &mut collector);
        self.conclude(read, stream, collector, ((from, started_in), (ended, ended_in)))
    }

    /// What is kept of a trim for a read that was there before it.
    fn kept_for(&self, read: &PendingRead, stream: &Stream) -> Option<&Kept> {
        if !read.goes_on || read.seek.is_some() || read.next >= stream.trim_point {
            return None;
        }
        self.trimmed.of((read.target.group, stream.id), read.next)
    }

    /// The piece of the log that serves a read best: whole spans of entries, as far as they lie close together.
    fn piece<'a>(&self, spans: impl Iterator<Item = &'a IndexEntry>, from: Lsn, read: &PendingRead) -> Piece {
        let few = read.limits.batches == 1 && read.limits.count.is_some_and(|c| c <= FEW_RECORDS);
        let bytes_max =
            if few { FEW_BYTES } else { PIECE_BYTES.min(read.limits.batches.max(1) as u64 * BATCH_PIECE_BYTES) };
        // Of small records an answer holds far less than that.
        let records_max = (read.limits.batches.max(1) * BATCH_RECORDS_MAX) as u64;
        let unwanted = read.next.saturating_add(records_max.min(read.limits.count.unwrap_or(u64::MAX)));
        let segment = self.geometry.segment(from);
        let mut end = from.plus(1);
        for (at, entry) in spans.enumerate() {
            // What was moved lies in any order.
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
        Piece { base, from, bytes: u32::try_from(bytes).expect("a piece is a few MiB") }
    }

    /// Decides what the gathered records mean, which were looked for from a place on.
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
            // A frame lies within a segment, and a longer piece holds it: the next look gets further.
            Ended::CutOff(lsn, bytes) if lsn.plus(bytes as u64) <= self.geometry.end(self.geometry.segment(lsn)) => {
                (read.piece.1, read.at_least) = (lsn, bytes);
            }
            Ended::CutOff(lsn, _) => return self.damaged(read, stream, lsn, "are damaged"),
            Ended::Here(lsn) if lsn > from || ended_in != started_in => read.piece.1 = lsn,
            // Neither a frame nor an extent begins where the index says that one does: another look would see the same.
            Ended::Here(lsn) | Ended::Damaged(lsn) => return self.damaged(read, stream, lsn, "are damaged"),
            Ended::Unknown(_, UnknownBatch::PayloadKind(TIERED)) if self.config.has_tier => return Progress::Tiered,
            Ended::Unknown(lsn, what) => {
                return self.damaged(read, stream, lsn, &format!("cannot be read: the frame has {what}"));
            }
            Ended::Paused(lsn) => read.piece.1 = lsn,
            Ended::Full => unreachable!("a collector is full only of an answer"),
        }
        Progress::Again
    }

    /// The log at `lsn` does not hold what the index says.
    fn damaged(&self, read: &mut PendingRead, stream: &Stream, lsn: Lsn, how: &str) -> Progress {
        // What was trimmed or moved elsewhere meanwhile may be recycled meanwhile: that is no damage.
        let is_trimmed = stream.trim_point > read.next && self.kept_for(read, stream).is_none();
        let is_cold = read.next < stream.index.first_hot(stream.tail.seq_num);
        if is_trimmed || (is_cold && !self.space.has(self.geometry.segment(lsn))) {
            read.piece = (Lsn(0), Lsn(0));
            return Progress::Again;
        }
        let (segment, offset) = (self.geometry.segment(lsn), self.geometry.offset(lsn));
        let what = format!(
            "shard {} segment {:016x}.seg offset {offset}: records of stream `{}` in basin `{}` from {} on {how}",
            self.config.shard.0, segment.0, read.target.stream, read.target.basin, read.next
        );
        Progress::Damaged(segment, what)
    }
}

/// All from where a read began is gone. That it began before the tail is no mistake, unless it asked for what there never was.
fn nothing_left(stream: &Stream, read: &PendingRead) -> Reply {
    at_tail(stream, read.may_follow || read.seek.is_none())
}

/// What a read waited for.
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
    /// Records are not where they should be.
    Damaged(SegmentNo, String),
    Again,
    /// Records are in the tier.
    Tiered,
    Fetch(Piece),
}

/// Whether a search has come to something else than the row in which what is sought begins. A replica that got records twice, behind damage or in a
/// second copy, still has rows of the first time.
fn may_hide_row(step: &Step, seek: &Seek) -> bool {
    let is_older = |row: &Row| matches!(seek.goal, Goal::Timestamp(sought) if row.first_timestamp < sought);
    match step {
        Step::Found(row) => row.key.first_seq_num > seek.from_seq_num && !is_older(row),
        Step::Nothing => true,
        Step::Need(_) | Step::Paused => false,
    }
}

/// No row has more records: its frames are a MiB or so.
const ROW_NUMBERS_MAX: u64 = 1 << 18;
/// Frames that a read looks at in one step, of whatever stream: about a millisecond. One that needs more answers with what
/// it has, or goes on in another step.
const LOOKS_MAX: u32 = 8192;
/// Rows of tables that a read takes at once.
const FOUND_MAX: usize = 16;
/// Most bytes read at once.
const PIECE_BYTES: u64 = 4 << 20;
/// Bytes of the log that a batch of 1 MiB takes, with its frames' headers.
const BATCH_PIECE_BYTES: u64 = 5 << 18;
/// Reads of so few records take small pieces.
const FEW_RECORDS: u64 = 32;
const FEW_BYTES: u64 = 128 << 10;
/// Spans closer together than this are read as one: a device spends about as long on a request of its own.
const GAP_BYTES: u64 = 64 << 10;
/// How far a planted bug walks on behind the last span.
const BEYOND_BYTES: u32 = 1 << 20;
