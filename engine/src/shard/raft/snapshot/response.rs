//! Assembles the response to a request for records, from a replica that installs a snapshot or repairs a read, or from
//! a backup.
//!
//! A read ends where its piece of the log ends, so a stream with scattered records takes one read per record. A
//! response therefore gathers many reads, several at a time, until it reaches its limit in bytes, frames or time.

use std::collections::VecDeque;

use bytes::Bytes;
use model::limits::BATCH_RECORDS_MAX;
use model::{Failure, GroupId, Position, Rejected, Unavailable};
use table::Row;

use crate::event::{ReadBatch, ReadLimits, ReadReply, Reply};
use crate::format::frame::{FRAME_HEADER_BYTES, FrameHeader, FrameKind, TIERED};
use crate::format::peer::{RecordRange, SnapshotMessage};
use crate::log::index_job::join_rows;
use crate::read::raw_frames::{batches_to_frames, gap_frames};
use crate::shard::groups::group::Group;
use crate::shard::read::search::Hole;
use crate::stream::index::ENTRY_GAP_S_MAX;

/// The kind of request that a response belongs to.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum RequestKind {
    /// [`SnapshotMessage::FetchRanges`].
    Ranges,
    /// [`SnapshotMessage::FetchRecords`], which gets the result of a single read, and no placeholders.
    Records,
}

/// A response that is being assembled.
#[derive(Debug)]
pub(super) struct RecordsResponse {
    pub(super) kind: RequestKind,
    group: GroupId,
    parts: Vec<RangePart>,
    /// Positions of the parts that can take another read.
    ready: VecDeque<usize>,
    reads_count: usize,
    bytes: usize,
    frames_count: usize,
    /// The largest result of a read so far, in bytes. `None` before the first result.
    largest_bytes: Option<usize>,
    deadline_us: u64,
    /// True if a read has failed because the bucket is unreachable.
    pub(super) has_tier_outage: bool,
}

/// The part of a response that belongs to one range.
#[derive(Debug)]
struct RangePart {
    range: RecordRange,
    /// Frames for the sequence numbers from the start of the range up to `encoded_to`.
    encoded: Vec<Bytes>,
    encoded_to: u64,
    /// The rows that the latest placeholder stands for, joined into one.
    placeholder: Option<Row>,
    /// Records from `encoded_to` up to `reached`. They stay unencoded so that small batches can be merged.
    batches: Vec<ReadBatch>,
    /// The whole frames that follow `batches`.
    frames: Vec<(FrameHeader, Bytes)>,
    reached: Position,
    is_unavailable: bool,
}

impl RecordsResponse {
    /// Starts a response. `ranges` must not be empty.
    pub(super) fn new(kind: RequestKind, group: GroupId, ranges: Vec<RecordRange>, now_us: u64) -> Self {
        Self {
            kind,
            group,
            ready: (0..ranges.len()).collect(),
            parts: ranges.into_iter().map(RangePart::new).collect(),
            reads_count: 0,
            bytes: 0,
            frames_count: 0,
            largest_bytes: None,
            deadline_us: now_us + READING_US_MAX,
            has_tier_outage: false,
        }
    }

    /// Returns true if no read is outstanding.
    pub(super) const fn is_idle(&self) -> bool {
        self.reads_count == 0
    }

    /// Returns true if another read may start now.
    pub(super) fn wants_read(&self, now_us: u64) -> bool {
        let is_late = now_us >= self.deadline_us && self.largest_bytes.is_some();
        !self.ready.is_empty() && !self.is_full() && !is_late && self.reads_count < self.concurrency()
    }

    /// Starts a read. Returns the position of its part, the rest of that part's range, and the limits for the read.
    pub(super) fn start_read(&mut self) -> Option<(usize, RecordRange, ReadLimits)> {
        let at = self.ready.pop_front()?;
        self.reads_count += 1;
        let rest = self.remaining_range(at);
        let end_seq_num = (self.kind == RequestKind::Ranges).then_some(rest.end);
        let batches = if self.concurrency() == 1 { BATCHES_MAX } else { 1 };
        Some((at, rest, ReadLimits { end_seq_num, batches, split_by_age: true, ..ReadLimits::default() }))
    }

    /// Returns the remainder of a part's range.
    pub(super) fn remaining_range(&self, at: usize) -> RecordRange {
        RecordRange { from: self.parts[at].reached.seq_num, ..self.parts[at].range }
    }

    /// Ends a read with the shard's reply.
    pub(super) fn add_reply(&mut self, at: usize, reply: Reply) {
        if let Reply::Read(read) = reply {
            if read.is_empty() && read.next_seq_num < read.tail.seq_num {
                // A trim has passed the end of the range during the read. The gap must end where a frame starts, and
                // needs that frame's timestamp. The receiver requests the range again.
                self.reads_count -= 1;
                return;
            }
            let group = self.group;
            let reached = Position { seq_num: read.next_seq_num, ..read.tail };
            self.add(at, reached, |part| part.push_reply(group, read));
        } else if let Reply::Failed(Failure::Rejected(Rejected::Unwritten(tail))) = reply {
            // The stream has no records from there on.
            self.add(at, tail, |_| (0, 1));
        } else if let Reply::Failed(Failure::Unavailable(reason)) = reply {
            // The failure is transient, and the receiver requests the range again.
            self.has_tier_outage |= reason == Unavailable::TierUnreachable;
            self.reads_count -= 1;
        } else {
            self.add_unavailable(at);
        }
    }

    /// Ends a read with placeholders for consecutive rows whose records are in the tier.
    pub(super) fn add_placeholders(&mut self, at: usize, rows: &[Row]) {
        let Some(first) = rows.first() else { return self.add_unavailable(at) };
        let Some(last) = rows.last() else { return self.add_unavailable(at) };
        let reached = Position { seq_num: last.end_seq_num, timestamp: last.last_timestamp };
        let first = Position { seq_num: first.key.first_seq_num, timestamp: first.first_timestamp };
        self.add_tiered(at, first, reached, |part| rows.iter().for_each(|row| part.push_placeholder(row)));
    }

    /// Ends a read with a copy of a placeholder in the log.
    pub(super) fn forward_placeholder(&mut self, at: usize, frame: &FrameHeader) {
        let first = Position { seq_num: frame.first_seq_num, timestamp: frame.first_timestamp };
        let end = Position { seq_num: frame.end_seq_num(), timestamp: frame.last_timestamp };
        let header = FrameHeader::new(FrameKind::Moved, self.group).without_records(TIERED, frame.stream, first, end);
        let header = FrameHeader { metered_bytes: frame.metered_bytes, arrived_s: frame.arrived_s, ..header };
        self.add_tiered(at, first, end, |part| part.encoded.push(Bytes::copy_from_slice(&header.encode())));
    }

    /// Ends a read with the placeholders that `push` encodes, which stand for the records from `first` to `reached`.
    fn add_tiered(&mut self, at: usize, first: Position, reached: Position, push: impl FnOnce(&mut RangePart)) {
        let group = self.group;
        self.add(at, reached, |part| {
            if !part.encode(group) {
                return (0, 0);
            }
            let before = part.encoded.len();
            let trimmed = gap_frames(group, part.range.stream, Position { timestamp: 0, ..part.reached }, first);
            part.encoded.extend(trimmed.map(|header| Bytes::copy_from_slice(&header.encode())));
            push(part);
            part.encoded_to = reached.seq_num;
            (0, part.encoded.len() - before)
        });
    }

    /// Ends a read of records that this replica does not have.
    pub(super) fn add_unavailable(&mut self, at: usize) {
        self.reads_count -= 1;
        self.parts[at].is_unavailable = true;
    }

    /// Ends a read that has found a hole. The receiver learns where this replica may have records again.
    pub(super) fn add_hole(&mut self, at: usize, hole: &Hole) {
        let part = &mut self.parts[at];
        // A trim may have moved the read.
        if hole.seq_nums.start == part.encoded_to {
            part.encoded.push(Bytes::copy_from_slice(&hole.frame(self.group, part.range.stream).encode()));
        }
        self.add_unavailable(at);
    }

    /// Discards the results of the ranges for which `is_intact` is false, and reports them as unavailable.
    pub(super) fn discard_unless(&mut self, is_intact: impl Fn(&RecordRange) -> bool) {
        for part in self.parts.iter_mut().filter(|part| !is_intact(&part.range)) {
            *part = RangePart { is_unavailable: true, ..RangePart::new(part.range) };
        }
    }

    /// Returns the message and its frames, or `None` if all reads failed transiently.
    pub(super) fn finish(mut self, source: &Group) -> Option<(SnapshotMessage, Vec<Bytes>)> {
        let first = self.parts.first().map(|part| (part.range.stream, part.range.from))?;
        let mut frames = Vec::new();
        let mut unavailable = Vec::new();
        for part in &mut self.parts {
            part.encode(self.group);
            if part.is_unavailable {
                unavailable.push((part.range.stream, part.encoded_to));
            }
            frames.append(&mut part.encoded);
        }
        let has_result = !frames.is_empty() || !unavailable.is_empty();
        let message = match self.kind {
            RequestKind::Ranges => SnapshotMessage::Ranges {
                first,
                unavailable,
                applied_index: source.applied_index,
                term: source.replica.term(),
            },
            RequestKind::Records => SnapshotMessage::Records(first.0, first.1),
        };
        has_result.then_some((message, frames))
    }

    /// Ends a read that got as far as `reached`. `push` stores the result, and returns its bytes and frames.
    fn add(&mut self, at: usize, reached: Position, push: impl FnOnce(&mut RangePart) -> (usize, usize)) {
        if reached.seq_num <= self.parts[at].reached.seq_num {
            return self.add_unavailable(at);
        }
        self.reads_count -= 1;
        if self.is_full() {
            // Reads that ran concurrently were larger than expected. Dropping this result bounds the message.
            return;
        }
        let part = &mut self.parts[at];
        let (bytes, frames_count) = push(part);
        let bytes = bytes + frames_count * FRAME_HEADER_BYTES;
        part.reached = reached;
        if self.kind == RequestKind::Ranges && reached.seq_num < part.range.end && !part.is_unavailable {
            self.ready.push_front(at);
        }
        self.bytes += bytes;
        self.frames_count += frames_count;
        self.largest_bytes = self.largest_bytes.max(Some(bytes));
    }

    const fn is_full(&self) -> bool {
        self.bytes >= FULL_BYTES || self.frames_count >= FULL_FRAMES
    }

    /// Returns how many reads are expected to fit into the rest of the response.
    fn concurrency(&self) -> usize {
        let fitting = self.largest_bytes.map_or(1, |largest| FULL_BYTES.saturating_sub(self.bytes) / largest.max(1));
        fitting.clamp(1, CONCURRENCY_MAX)
    }
}

impl RangePart {
    const fn new(range: RecordRange) -> Self {
        Self {
            range,
            encoded: Vec::new(),
            encoded_to: range.from,
            placeholder: None,
            batches: Vec::new(),
            frames: Vec::new(),
            reached: Position { seq_num: range.from, timestamp: 0 },
            is_unavailable: false,
        }
    }

    /// Appends the records of a reply. Returns the bytes and frames that were added.
    fn push_reply(&mut self, group: GroupId, read: ReadReply) -> (usize, usize) {
        if !self.frames.is_empty() && !self.encode(group) {
            return (0, 0);
        }
        let (bytes, frames_count) = self.push_batches(read.batches);
        let added = (bytes + read.frames.payload_bytes(), frames_count + read.frames.list.len());
        self.frames = read.frames.list;
        added
    }

    /// Appends batches, and merges small ones: each frame costs the receiver an index entry. Returns the bytes and
    /// frames that were added.
    fn push_batches(&mut self, batches: Vec<ReadBatch>) -> (usize, usize) {
        let before = self.batches.len();
        let bytes = batches.iter().flat_map(|batch| &batch.runs).map(Bytes::len).sum();
        for batch in batches {
            match self.batches.last_mut().filter(|last| can_merge(last, &batch)) {
                Some(last) => {
                    last.runs.extend(batch.runs);
                    last.records_count += batch.records_count;
                    last.metered_bytes += batch.metered_bytes;
                    last.last = batch.last;
                    last.arrived_s = last.arrived_s.max(batch.arrived_s);
                }
                None => self.batches.push(batch),
            }
        }
        (bytes, self.batches.len() - before)
    }

    /// Appends a placeholder for a row, or extends the latest one. The rows of one segment are in the same few chunks,
    /// which the receiver finds by one arrival time. That does not hold for rows that were only in the tier before.
    fn push_placeholder(&mut self, row: &Row) {
        let has_records = |row: &Row| {
            !row.is_coalesced() && row.frames_bytes as usize > row.frames_count as usize * FRAME_HEADER_BYTES
        };
        let last = self
            .placeholder
            .filter(|last| last.location.file == row.location.file && has_records(last) && has_records(row));
        // The receiver's merges join longer periods as the records age.
        let joined = last.and_then(|last| join_rows(&last, row, row.arrived_s));
        if joined.is_some() {
            // No sequence number lies between the two rows, so no frame follows the latest placeholder.
            self.encoded.pop();
        }
        let Row { key, end_seq_num, first_timestamp, last_timestamp, metered_bytes, arrived_s, .. } =
            *self.placeholder.insert(joined.unwrap_or(*row));
        let first = Position { seq_num: key.first_seq_num, timestamp: first_timestamp };
        let end = Position { seq_num: end_seq_num, timestamp: last_timestamp };
        let header = FrameHeader::new(FrameKind::Moved, key.group).without_records(TIERED, key.stream, first, end);
        self.encoded.push(Bytes::copy_from_slice(&FrameHeader { metered_bytes, arrived_s, ..header }.encode()));
    }

    /// Turns the batches into frames. Returns false, and marks the rest of the range unavailable, if one is malformed.
    fn encode(&mut self, group: GroupId) -> bool {
        let batches = std::mem::take(&mut self.batches);
        let whole = std::mem::take(&mut self.frames);
        let Some(frames) = batches_to_frames(group, self.range.stream, &batches, &whole, self.encoded_to, self.reached)
        else {
            self.is_unavailable = true;
            return false;
        };
        if self.is_unavailable && batches.is_empty() && whole.is_empty() {
            // Sequence numbers that could not be encoded must not be sent as a gap.
            return false;
        }
        for (header, runs) in frames {
            self.encoded.push(Bytes::copy_from_slice(&header.encode()));
            self.encoded.extend_from_slice(runs);
        }
        self.encoded_to = self.reached.seq_num;
        true
    }
}

const fn can_merge(first: &ReadBatch, second: &ReadBatch) -> bool {
    first.last.seq_num + second.records_count == second.last.seq_num
        && first.records_count + second.records_count <= BATCH_RECORDS_MAX as u64
        && first.metered_bytes + second.metered_bytes <= MERGED_BYTES_MAX
        && first.arrived_s.abs_diff(second.arrived_s) <= ENTRY_GAP_S_MAX
}

/// A response takes no more results once it has this many bytes. The last result adds up to [`BATCHES_MAX`] batches.
const FULL_BYTES: usize = 1 << 20;
/// The same for frames, which the receiver verifies in one step.
const FULL_FRAMES: usize = 2048;
/// A response starts no more reads after this time, so that a slow disk does not make the receiver time out.
const READING_US_MAX: u64 = 100_000;
/// Concurrent reads of one response.
const CONCURRENCY_MAX: usize = 16;
/// Batches in the result of a read that runs alone.
const BATCHES_MAX: usize = 4;
/// Batches are merged up to this many metered bytes.
const MERGED_BYTES_MAX: u64 = 64 << 10;
