//! Cuts stored frames to a reader's limits and packs them into batches that fit the wire (s2-wire.md 2.6, 4.6).
//! Whole frames pass without a look at their records; only the first and the last may have to be cut. A slice keeps the
//! whole buffer that it is of, so what is less than a quarter of its buffer is copied.

use bytes::Bytes;
use model::Position;
use model::limits::{BATCH_METERED_BYTES_MAX, BATCH_RECORDS_MAX, FRAME_PAYLOAD_BYTES_MAX};
use model::mutation::{Mutation, planted};
use model::stored::StoredRecords;
use smallvec::SmallVec;

use crate::event::{ReadBatch, ReadLimits};
use crate::format::batch::{BatchPayload, UnknownBatch};
use crate::format::frame::{FLAG_SPARSE, FrameHeader};
use crate::stream::index::ENTRY_GAP_S_MAX;

/// Whether the collector wants more.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Flow {
    /// Frames that follow are welcome.
    More,
    /// The answer is as large as it may be, or complete.
    Full,
}

/// Why a frame is of no use.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Unreadable {
    /// Its records cannot be told apart, or it is not the next of its stream: the piece of the log that it came in is not the
    /// one that was asked for.
    Damaged,
    /// A later version wrote it.
    Unknown(UnknownBatch),
}

/// Gathers the answer to one read.
#[derive(Debug)]
pub struct Collector {
    next: u64,
    seek: Option<u64>,
    tail: u64,
    count_left: u64,
    bytes_left: u64,
    until: Option<u64>,
    batches_max: usize,
    by_age: bool,
    /// Of the frame that is offered.
    arrived_s: u32,
    batches: Vec<ReadBatch>,
    open: ReadBatch,
    open_stored_bytes: usize,
    small: Vec<u8>,
    done: bool,
    buffer: Buffer,
    pinned_bytes: usize,
}

/// The buffer that frames are slices of at present, and what was taken of it.
#[derive(Debug, Default)]
struct Buffer {
    memory_bytes: usize,
    taken_bytes: usize,
    /// The slices: positions of the batch and of the run in it.
    slices: SmallVec<[(usize, usize); 2]>,
}

/// What a collector gathered.
#[derive(Debug, PartialEq, Eq)]
pub struct Collected {
    /// Batches, none empty.
    pub batches: Vec<ReadBatch>,
    /// Where to go on.
    pub next_seq_num: u64,
    /// A limit was reached or `until` was met.
    pub done: bool,
    /// The timestamp that was looked for was not met yet.
    pub seeking: bool,
    /// Memory that the batches keep.
    pub pinned_bytes: usize,
}

const fn empty_batch() -> ReadBatch {
    ReadBatch { runs: Vec::new(), records_count: 0, metered_bytes: 0, last: Position::ZERO, arrived_s: 0 }
}

impl Collector {
    /// Wants records from `next` on, the first of them with `seek` as its timestamp or a later one; none at or above
    /// `tail`. Frames are offered in order, and the first of them holds `next` or ends before it.
    #[must_use]
    pub fn new(next: u64, seek: Option<u64>, tail: u64, limits: ReadLimits) -> Self {
        let count_left = limits.count.unwrap_or(u64::MAX);
        let bytes_left = limits.bytes.unwrap_or(u64::MAX);
        Self {
            next,
            seek,
            tail,
            count_left,
            bytes_left,
            until: limits.until,
            batches_max: limits.batches.max(1),
            by_age: limits.by_age,
            arrived_s: 0,
            batches: Vec::new(),
            open: empty_batch(),
            open_stored_bytes: 0,
            small: Vec::new(),
            done: count_left == 0 || bytes_left == 0,
            buffer: Buffer::default(),
            pinned_bytes: 0,
        }
    }

    /// The frames that follow are slices of a buffer of this many bytes.
    pub fn enter(&mut self, memory_bytes: usize) {
        self.leave();
        self.buffer.memory_bytes = memory_bytes;
    }

    /// Copies what was taken of the last buffer if that is too little to keep all of it.
    fn leave(&mut self) {
        let Buffer { memory_bytes, taken_bytes, slices } = &mut self.buffer;
        let pays = *taken_bytes * PINNED_FACTOR_MAX >= *memory_bytes;
        self.pinned_bytes += if pays && !slices.is_empty() { *memory_bytes } else { *taken_bytes };
        for (batch, run) in slices.drain(..).filter(|_| !pays) {
            let run = &mut self.batches.get_mut(batch).unwrap_or(&mut self.open).runs[run];
            *run = Bytes::copy_from_slice(run);
        }
        *taken_bytes = 0;
    }

    /// Whether it wants nothing more: a limit is met, the answer is as large as it may be, or nothing more is committed.
    #[must_use]
    pub const fn is_full(&self) -> bool {
        self.done || self.batches.len() >= self.batches_max || self.next >= self.tail
    }

    /// Whether all records below this number were offered.
    #[must_use]
    pub const fn has_come_to(&self, seq_num: u64) -> bool {
        self.next >= seq_num
    }

    /// Offers a frame of the stream.
    ///
    /// # Errors
    /// When its records cannot be told apart or read by this version, or records between it and the one before are missing.
    pub fn offer(&mut self, frame: &FrameHeader, payload: &Bytes) -> Result<Flow, Unreadable> {
        if self.is_full() {
            return Ok(Flow::Full);
        }
        if frame.end_seq_num() <= self.next {
            return Ok(Flow::More);
        }
        if planted!(frame.first_seq_num > self.next, ReadHoleServed => false) {
            return Err(Unreadable::Damaged);
        }
        let is_apart = || frame.is_gap() || frame.arrived_s.abs_diff(self.open.arrived_s) > ENTRY_GAP_S_MAX;
        if self.by_age && self.open.records_count > 0 && is_apart() {
            self.close_batch();
        }
        self.arrived_s = frame.arrived_s;
        let records;
        let payload = match frame.is_plain() {
            true => payload,
            false => {
                let taken_apart = BatchPayload::of(frame, payload).map_err(Unreadable::Unknown)?;
                records = payload.slice(taken_apart.records_offset..);
                &records
            }
        };
        let (count, metered) = (u64::from(frame.numbers_count), u64::from(frame.metered_bytes));
        let whole = frame.flags & FLAG_SPARSE == 0
            && self.seek.is_none()
            && frame.first_seq_num >= self.next
            && (count <= self.count_left || Mutation::CountIgnored.is_on())
            && metered <= self.bytes_left
            && (self.until.is_none_or(|until| frame.last_timestamp < until) || Mutation::UntilIgnored.is_on())
            && payload.len() <= STORED_BYTES_MAX;
        if !whole {
            return self.offer_records(frame, payload);
        }
        if !self.make_room(count, metered, payload.len()) {
            return Ok(Flow::Full);
        }
        let last = Position { seq_num: frame.end_seq_num() - 1, timestamp: frame.last_timestamp };
        self.take(payload.clone(), count, metered, last);
        Ok(self.flow())
    }

    /// Offers frames, one after the other, until it wants no more; whether all of those could be read.
    pub fn offer_all(&mut self, frames: &[(FrameHeader, Bytes)]) -> bool {
        let mut offers = frames.iter().map(|(frame, payload)| self.offer(frame, payload));
        offers.find(|offer| !matches!(offer, Ok(Flow::More))).is_none_or(|offer| offer.is_ok())
    }

    const fn flow(&self) -> Flow {
        if self.is_full() { Flow::Full } else { Flow::More }
    }

    fn offer_records(&mut self, frame: &FrameHeader, payload: &Bytes) -> Result<Flow, Unreadable> {
        let mut records = StoredRecords::new(payload);
        loop {
            let start = records.offset();
            let Some(record) = records.next() else {
                // The last of its numbers may have none.
                if frame.flags & FLAG_SPARSE != 0 {
                    self.next = frame.end_seq_num();
                }
                return Ok(self.flow());
            };
            let record = record.map_err(|_| Unreadable::Damaged)?;
            if record.position.seq_num < self.next {
                continue;
            }
            if self.seek.is_some_and(|timestamp| record.position.timestamp < timestamp) {
                self.next = record.position.seq_num + 1;
                continue;
            }
            self.seek = None;
            let met_until = self.until.is_some_and(|until| record.position.timestamp >= until);
            if met_until || record.metered_bytes > self.bytes_left {
                self.done = true;
                return Ok(Flow::Full);
            }
            if !self.make_room(1, record.metered_bytes, record.stored_bytes) {
                return Ok(Flow::Full);
            }
            let run = payload.slice(start..start + record.stored_bytes);
            self.take(run, 1, record.metered_bytes, record.position);
            if self.is_full() {
                return Ok(Flow::Full);
            }
        }
    }

    /// Closes the open batch if this does not fit beside it; false when no further batch may be opened.
    fn make_room(&mut self, count: u64, metered: u64, stored: usize) -> bool {
        let fits = self.open.records_count + count <= BATCH_RECORDS_MAX as u64
            && self.open.metered_bytes + metered <= BATCH_METERED_BYTES_MAX
            && self.open_stored_bytes + stored <= STORED_BYTES_MAX;
        if !fits {
            self.close_batch();
        }
        self.batches.len() < self.batches_max
    }

    fn take(&mut self, run: Bytes, count: u64, metered: u64, last: Position) {
        assert!(last.seq_num >= self.next, "a record is handed out once");
        self.open_stored_bytes += run.len();
        if run.len() < SMALL_RUN_BYTES {
            self.small.extend_from_slice(&run);
        } else {
            self.flush_small();
            self.buffer.taken_bytes += run.len();
            self.buffer.slices.push((self.batches.len(), self.open.runs.len()));
            self.open.runs.push(run);
        }
        self.open.records_count += count;
        self.open.metered_bytes += metered;
        self.open.last = last;
        self.open.arrived_s = self.open.arrived_s.max(self.arrived_s);
        self.next = last.seq_num + 1;
        self.count_left -= count;
        self.bytes_left -= metered;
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

    /// The answer.
    #[must_use]
    pub fn finish(mut self) -> Collected {
        self.leave();
        self.close_batch();
        Collected {
            batches: self.batches,
            next_seq_num: self.next,
            done: self.done,
            seeking: self.seek.is_some(),
            pinned_bytes: self.pinned_bytes,
        }
    }
}

/// Shorter runs are copied together: a slice would keep its whole extent in memory, and cost a write of its own.
const SMALL_RUN_BYTES: usize = 4096;
/// Slices of a buffer that are together less than this part of it are copied. So an answer keeps at most this many times
/// the memory of what is in it.
const PINNED_FACTOR_MAX: usize = 4;
/// Bytes of records in one wire batch; the rest of the frame is for the tail.
const STORED_BYTES_MAX: usize = FRAME_PAYLOAD_BYTES_MAX - 64;

#[cfg(test)]
#[allow(clippy::cast_possible_truncation)]
#[path = "collect_tests.rs"]
mod tests;
