//! Assembly of a read reply. Applies the reader's limits to stored frames, and packs the records into batches that fit
//! S2's wire limits.
//!
//! Whole frames pass through without parsing their records, and only the first and last frame may need to be split. A
//! slice pins its whole buffer, so data that uses less than a quarter of its buffer is copied.
//!
//! The records of an indivisible frame are left to the reader, because unpacking them takes unbounded time. That frame
//! and all later ones of the reply are returned whole ([`WholeFrames`]).

use bytes::Bytes;
use model::Position;
use model::limits::{BATCH_METERED_BYTES_MAX, BATCH_RECORDS_MAX, FRAME_PAYLOAD_BYTES_MAX};
use model::planted_bugs::planted;
use model::stored::StoredRecords;
use records::S2Reader;
use smallvec::SmallVec;

use crate::event::{ReadBatch, ReadLimits, WholeFrames};
use crate::format::batch::{BatchPayload, UnsupportedBatch};
use crate::format::frame::{FLAG_SPARSE, FrameHeader, PREFIX_FLAGS};
use crate::read::raw_frames::without_records_below;
use crate::stream::index::ENTRY_GAP_S_MAX;

/// Indicates whether the collector accepts more frames.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Flow {
    /// The collector accepts further frames.
    More,
    /// The reply is complete or has reached its maximum size.
    Full,
}

/// The reason why a frame cannot be read.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum UnreadableFrame {
    /// The records cannot be parsed, or the frame does not continue its stream, so the data is not the requested part
    /// of the log.
    Corrupt,
    /// The frame uses a feature that this version does not support.
    Unsupported(UnsupportedBatch),
}

/// The decision about one record.
enum Admission {
    /// The record precedes the start position.
    Skip,
    Take,
    /// The record is beyond a limit, or the reply has no room for it.
    Stop,
}

/// Builds the reply to one read.
#[derive(Debug)]
pub struct Collector {
    next: u64,
    seek: Option<u64>,
    tail: u64,
    count_left: u64,
    bytes_left: u64,
    until: Option<u64>,
    end_seq_num: u64,
    batches_max: usize,
    split_by_age: bool,
    whole_frames: bool,
    /// Arrival time of the current frame.
    arrived_s: u32,
    batches: Vec<ReadBatch>,
    open: ReadBatch,
    open_stored_bytes: usize,
    small: Vec<u8>,
    frames: WholeFrames,
    /// Total bytes of the payloads in `frames`.
    payload_bytes: usize,
    /// True if the reply can take no further frame, although the read may continue.
    is_closed: bool,
    done: bool,
    buffer: SourceBuffer,
    pinned_bytes: usize,
}

/// The buffer that the current frames are slices of, and the slices taken from it.
#[derive(Debug, Default)]
struct SourceBuffer {
    memory_bytes: usize,
    taken_bytes: usize,
    /// The location of each slice: the index of its batch, and of the run in that batch.
    slices: SmallVec<(usize, usize), 2>,
    /// The whole frames from this index on are slices too.
    first_frame: usize,
}

/// The output of a [`Collector`].
#[derive(Debug, PartialEq, Eq)]
pub struct CollectedRecords {
    /// The batches, none of which is empty.
    pub batches: Vec<ReadBatch>,
    /// The frames that follow the batches.
    pub frames: WholeFrames,
    /// The sequence number at which to continue.
    pub next_seq_num: u64,
    /// True if a limit or `until` was reached.
    pub done: bool,
    /// True if the requested start timestamp has not been reached yet.
    pub seeking: bool,
    /// Bytes of memory that the batches pin.
    pub pinned_bytes: usize,
}

impl CollectedRecords {
    /// Returns whether there is anything to reply with: records, or the end of the read.
    #[must_use]
    pub const fn has_reply(&self) -> bool {
        self.done || !self.batches.is_empty() || !self.frames.list.is_empty()
    }
}

const fn empty_batch() -> ReadBatch {
    ReadBatch { runs: Vec::new(), records_count: 0, metered_bytes: 0, last: Position::ZERO, arrived_s: 0 }
}

impl Collector {
    /// Returns a collector for the records from `next` up to, but excluding, `tail`. If `seek` is set, skips records
    /// until the first with at least that timestamp.
    ///
    /// Frames must be offered in order, and the first must contain `next` or end before it.
    #[must_use]
    pub fn new(next: u64, seek: Option<u64>, tail: u64, limits: ReadLimits) -> Self {
        let count_left = limits.count.unwrap_or(u64::MAX);
        let bytes_left = limits.bytes.unwrap_or(u64::MAX);
        let end_seq_num = limits.end_seq_num.unwrap_or(u64::MAX);
        Self {
            next,
            seek,
            tail,
            count_left,
            bytes_left,
            until: limits.until,
            end_seq_num,
            batches_max: limits.batches.max(1),
            split_by_age: limits.split_by_age,
            whole_frames: limits.whole_frames,
            arrived_s: 0,
            batches: Vec::new(),
            open: empty_batch(),
            open_stored_bytes: 0,
            small: Vec::new(),
            frames: WholeFrames::NONE,
            payload_bytes: 0,
            is_closed: false,
            done: count_left == 0 || bytes_left == 0,
            buffer: SourceBuffer::default(),
            pinned_bytes: 0,
        }
    }

    /// Declares that the following frames are slices of a buffer of `memory_bytes`.
    pub fn begin_buffer(&mut self, memory_bytes: usize) {
        self.end_buffer();
        self.buffer.memory_bytes = memory_bytes;
    }

    /// Finishes the current buffer. Copies its slices if they are too small to justify pinning it.
    fn end_buffer(&mut self) {
        let SourceBuffer { memory_bytes, taken_bytes, slices, first_frame } = &mut self.buffer;
        let frames_count = self.frames.list.len();
        let frames = &mut self.frames.list[std::mem::replace(first_frame, frames_count)..];
        let should_pin = *taken_bytes * PINNED_FACTOR_MAX >= *memory_bytes;
        let has_slices = !slices.is_empty() || !frames.is_empty();
        self.pinned_bytes += if should_pin && has_slices { *memory_bytes } else { *taken_bytes };
        for (batch, run) in slices.drain(..).filter(|_| !should_pin) {
            let run = &mut self.batches.get_mut(batch).unwrap_or(&mut self.open).runs[run];
            *run = Bytes::copy_from_slice(run);
        }
        for (_, payload) in frames.iter_mut().filter(|_| !should_pin) {
            *payload = Bytes::copy_from_slice(payload);
        }
        *taken_bytes = 0;
    }

    /// Returns whether the collector is finished: a limit is reached, the reply has its maximum size, or the read is at
    /// the tail.
    #[must_use]
    pub const fn is_full(&self) -> bool {
        self.is_done() || self.is_closed || self.batches.len() >= self.batches_max || self.next >= self.tail
    }

    const fn is_done(&self) -> bool {
        self.done || self.next >= self.end_seq_num
    }

    /// Returns the sequence number at which the read continues.
    pub(crate) const fn next_seq_num(&self) -> u64 {
        self.next
    }

    /// Returns whether all records below `seq_num` have been offered.
    #[must_use]
    pub const fn has_reached(&self, seq_num: u64) -> bool {
        self.next >= seq_num
    }

    /// Offers the next frame of the stream.
    ///
    /// # Errors
    ///
    /// If the frame is corrupt or unsupported, or records are missing between it and the previous frame.
    pub fn offer(&mut self, frame: &FrameHeader, payload: &Bytes) -> Result<Flow, UnreadableFrame> {
        if self.is_full() {
            return Ok(Flow::Full);
        }
        if frame.end_seq_num() <= self.next {
            return Ok(Flow::More);
        }
        if planted!(frame.first_seq_num > self.next, ReadHoleServed => false) {
            return Err(UnreadableFrame::Corrupt);
        }
        let records_offset = match frame.is_plain() {
            true => 0,
            false => BatchPayload::parse(frame, payload).map_err(UnreadableFrame::Unsupported)?.records_offset,
        };
        if self.seek.is_some_and(|timestamp| frame.last_timestamp < timestamp) {
            self.next = frame.end_seq_num();
            return Ok(self.flow());
        }
        let must_be_whole = frame.is_kafka() || frame.is_indivisible() || (self.split_by_age && frame.is_gap());
        let follows_whole = !self.frames.list.is_empty();
        if must_be_whole || self.whole_frames || (follows_whole && !self.split_by_age) {
            // A copy must not get trimmed records, whose erasure deadline would start again there.
            if self.split_by_age
                && let Some((rest, records)) = without_records_below(frame, payload, self.next)
            {
                return Ok(self.offer_whole(&rest, &records));
            }
            if records_offset > 0 {
                let records = payload.slice(records_offset..);
                return Ok(self.offer_whole(&without_prefix(frame, &records), &records));
            }
            return Ok(self.offer_whole(frame, payload));
        }
        if follows_whole {
            // Another replica gets plain records as batches, which can be merged and cut.
            self.is_closed = true;
            return Ok(Flow::Full);
        }
        if records_offset > 0 {
            return self.offer_run(frame, &payload.slice(records_offset..));
        }
        self.offer_run(frame, payload)
    }

    /// Offers a frame whose payload is a run of S2 records, and cuts it as the limits require, even if it is sparse.
    /// The collector must not be full, and the frame must end after the records that were offered before.
    pub(crate) fn offer_run(&mut self, frame: &FrameHeader, payload: &Bytes) -> Result<Flow, UnreadableFrame> {
        let is_much_newer = || frame.arrived_s.abs_diff(self.open.arrived_s) > ENTRY_GAP_S_MAX;
        if self.split_by_age && self.open.records_count > 0 && is_much_newer() {
            self.close_batch();
        }
        self.arrived_s = frame.arrived_s;
        let count = u64::from(frame.numbers_count);
        let metered = u64::from(frame.metered_bytes);
        let whole = frame.flags & FLAG_SPARSE == 0
            && self.seek.is_none()
            && frame.first_seq_num >= self.next
            && frame.end_seq_num() <= self.end_seq_num
            && planted!(count <= self.count_left, CountIgnored => true)
            && metered <= self.bytes_left
            && planted!(self.until.is_none_or(|until| frame.last_timestamp < until), UntilIgnored => true)
            && payload.len() <= STORED_BYTES_MAX;
        if !whole {
            return self.offer_records(frame, payload);
        }
        if !self.reserve(count, metered, payload.len()) {
            return Ok(Flow::Full);
        }
        let last = Position { seq_num: frame.end_seq_num() - 1, timestamp: frame.last_timestamp };
        self.push_run(payload.clone(), count, metered, last);
        Ok(self.flow())
    }

    /// Offers frames until the collector is full. Returns whether all offered frames were readable.
    pub fn offer_all(&mut self, frames: &[(FrameHeader, Bytes)]) -> bool {
        let mut offers = frames.iter().map(|(frame, payload)| self.offer(frame, payload));
        offers.find(|offer| !matches!(offer, Ok(Flow::More))).is_none_or(|offer| offer.is_ok())
    }

    const fn flow(&self) -> Flow {
        if self.is_full() { Flow::Full } else { Flow::More }
    }

    /// Adds a frame to the reply as it is, if it fits. The first frame of an empty reply always fits.
    fn offer_whole(&mut self, frame: &FrameHeader, payload: &Bytes) -> Flow {
        if self.until.is_some_and(|until| frame.first_timestamp >= until) {
            self.done = true;
            return Flow::Full;
        }
        self.close_batch();
        let batches_left = self.batches_max.saturating_sub(self.batches.len());
        let bytes_max = batches_left.saturating_mul(FRAME_BYTES_PER_BATCH);
        let bytes_max = bytes_max.min(usize::try_from(self.bytes_left).unwrap_or(usize::MAX));
        let is_first = self.batches.is_empty() && self.frames.list.is_empty();
        if !is_first && (batches_left == 0 || self.payload_bytes + payload.len() > bytes_max) {
            self.is_closed = true;
            return Flow::Full;
        }
        if self.frames.list.is_empty() {
            self.frames.from_seq_num = self.next;
        }
        self.frames.list.push((*frame, payload.clone()));
        self.payload_bytes += payload.len();
        self.buffer.taken_bytes += payload.len();
        // An upper bound, because each record has at least 8 metered bytes.
        let records_count = (frame.end_seq_num() - self.next).min(u64::from(frame.metered_bytes) / 8);
        self.count_left = self.count_left.saturating_sub(records_count);
        self.next = frame.end_seq_num();
        self.seek = None;
        self.is_closed = self.count_left == 0
            || self.payload_bytes >= bytes_max
            || self.frames.list.len() >= batches_left.saturating_mul(FRAMES_PER_BATCH);
        self.flow()
    }

    fn offer_records(&mut self, frame: &FrameHeader, payload: &Bytes) -> Result<Flow, UnreadableFrame> {
        let mut records = StoredRecords::new(payload);
        loop {
            let start = records.offset();
            let Some(record) = records.next() else {
                // The last sequence numbers of a sparse frame may have no records.
                if frame.flags & FLAG_SPARSE != 0 {
                    self.next = frame.end_seq_num();
                }
                return Ok(self.flow());
            };
            let record = record.map_err(|_| UnreadableFrame::Corrupt)?;
            match self.admit(record.position, record.metered_bytes, record.stored_bytes) {
                Admission::Skip => continue,
                Admission::Stop => return Ok(Flow::Full),
                Admission::Take => {}
            }
            let run = payload.slice(start..start + record.stored_bytes);
            self.push_run(run, 1, record.metered_bytes, record.position);
            if self.is_full() {
                return Ok(Flow::Full);
            }
        }
    }

    /// Offers the remaining records of a Kafka frame. If the result is [`Flow::Full`], `reader` is at the first record
    /// that was not taken. The collector must not be full.
    pub(crate) fn offer_kafka(&mut self, frame: &FrameHeader, reader: &mut S2Reader) -> Result<Flow, UnreadableFrame> {
        self.arrived_s = frame.arrived_s;
        while let Some(record) = reader.next_record().map_err(|_| UnreadableFrame::Corrupt)? {
            if record.position.seq_num >= frame.end_seq_num() {
                return Err(UnreadableFrame::Corrupt);
            }
            match self.admit(record.position, record.metered_bytes, record.stored_bytes) {
                Admission::Skip => continue,
                Admission::Stop => {
                    reader.unread();
                    return Ok(Flow::Full);
                }
                Admission::Take => {}
            }
            record.encode(&mut self.small);
            self.count_run(record.stored_bytes, 1, record.metered_bytes, record.position);
            if self.is_full() {
                return Ok(Flow::Full);
            }
        }
        self.next = frame.end_seq_num();
        Ok(self.flow())
    }

    /// Applies the start position and the limits to one record, and makes room for it.
    fn admit(&mut self, position: Position, metered: u64, stored: usize) -> Admission {
        if position.seq_num < self.next {
            return Admission::Skip;
        }
        if self.seek.is_some_and(|timestamp| position.timestamp < timestamp) {
            self.next = position.seq_num + 1;
            return Admission::Skip;
        }
        if position.seq_num >= self.end_seq_num {
            self.next = self.end_seq_num;
            return Admission::Stop;
        }
        self.seek = None;
        // A Kafka record can exceed the limit that every unary read has. Such a read returns it alone.
        let is_alone =
            self.bytes_left == BATCH_METERED_BYTES_MAX && self.batches.is_empty() && self.open.records_count == 0;
        if self.until.is_some_and(|until| position.timestamp >= until) || (metered > self.bytes_left && !is_alone) {
            self.done = true;
            return Admission::Stop;
        }
        if self.reserve(1, metered, stored) { Admission::Take } else { Admission::Stop }
    }

    /// Closes the open batch if the given records do not fit in it. Returns false if no further batch may be opened.
    fn reserve(&mut self, count: u64, metered: u64, stored: usize) -> bool {
        let fits = self.open.records_count + count <= BATCH_RECORDS_MAX as u64
            && self.open.metered_bytes + metered <= BATCH_METERED_BYTES_MAX
            && self.open_stored_bytes + stored <= STORED_BYTES_MAX;
        if !fits {
            self.close_batch();
        }
        self.batches.len() < self.batches_max
    }

    fn push_run(&mut self, run: Bytes, count: u64, metered: u64, last: Position) {
        self.count_run(run.len(), count, metered, last);
        if run.len() < SMALL_RUN_BYTES {
            self.small.extend_from_slice(&run);
        } else {
            self.flush_small();
            self.buffer.taken_bytes += run.len();
            self.buffer.slices.push((self.batches.len(), self.open.runs.len()));
            self.open.runs.push(run);
        }
    }

    /// Accounts for records that are added to the open batch.
    fn count_run(&mut self, stored: usize, count: u64, metered: u64, last: Position) {
        assert!(last.seq_num >= self.next, "a record is delivered only once");
        self.open_stored_bytes += stored;
        self.open.records_count += count;
        self.open.metered_bytes += metered;
        self.open.last = last;
        self.open.arrived_s = self.open.arrived_s.max(self.arrived_s);
        self.next = last.seq_num + 1;
        self.count_left -= count;
        self.bytes_left = self.bytes_left.saturating_sub(metered);
        self.done = self.count_left == 0 || self.bytes_left == 0;
    }

    fn flush_small(&mut self) {
        if !self.small.is_empty() {
            self.pinned_bytes += self.small.len();
            self.open.runs.push(Bytes::from(std::mem::take(&mut self.small)));
        }
    }

    fn close_batch(&mut self) {
        self.flush_small();
        if self.open.records_count > 0 {
            self.batches.push(std::mem::replace(&mut self.open, empty_batch()));
        }
        self.open_stored_bytes = 0;
    }

    /// Returns the collected records.
    #[must_use]
    pub fn finish(mut self) -> CollectedRecords {
        self.end_buffer();
        self.close_batch();
        CollectedRecords {
            done: self.is_done(),
            next_seq_num: self.next,
            seeking: self.seek.is_some(),
            pinned_bytes: self.pinned_bytes + self.frames.list.len() * size_of::<(FrameHeader, Bytes)>(),
            batches: self.batches,
            frames: self.frames,
        }
    }
}

/// Returns the header of a frame that has only `records`. No reader sees the tag of a writer, or an epoch.
fn without_prefix(frame: &FrameHeader, records: &[u8]) -> FrameHeader {
    let payload_bytes = u32::try_from(records.len()).expect("a frame is a few MiB");
    FrameHeader { flags: frame.flags & !PREFIX_FLAGS, payload_bytes, payload_crc: crc32c::crc32c(records), ..*frame }
}

/// A reply has room for this many bytes of whole frames, and for [`FRAMES_PER_BATCH`] frames, in place of each batch.
const FRAME_BYTES_PER_BATCH: usize = 1 << 20;
const FRAMES_PER_BATCH: usize = 1024;
/// Shorter runs are copied together, because each slice would pin its whole extent and cost a separate write.
const SMALL_RUN_BYTES: usize = 4096;
/// Maximum ratio of pinned memory to data in a reply. Slices that together use a smaller share of their buffer are
/// copied.
const PINNED_FACTOR_MAX: usize = 4;
/// Maximum bytes of records in one wire batch. The rest of the wire frame is reserved for the tail.
const STORED_BYTES_MAX: usize = FRAME_PAYLOAD_BYTES_MAX - 64;

#[cfg(test)]
#[allow(clippy::cast_possible_truncation)]
#[path = "collect_tests.rs"]
mod tests;
