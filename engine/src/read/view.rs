//! Converts stored frames to S2 batches for a reader, and applies its start position and limits exactly.
//!
//! A shard returns Kafka batches and sparse frames as they are stored. Unpacking them can take long, so it happens
//! outside the shard. A compressed frame can also hold far more records than a reply, so the view yields one bounded
//! reply at a time and keeps its place in the frame.

use bytes::Bytes;
use model::kafka::{BatchHeader, Compression};
use model::stored::StoredRecords;
use records::S2Reader;

use crate::event::{ReadLimits, ReadReply, ReadStart, WholeFrames};
use crate::format::frame::FrameHeader;
use crate::read::collect::{Collector, Flow, UnreadableFrame};

/// The part of a shard's reply that an S2 reader has not received yet.
#[derive(Debug)]
pub struct RecordView {
    /// The shard's reply. Its frames are in reverse order, and `frames.from_seq_num` advances with the reader.
    rest: ReadReply,
    /// The minimum timestamp of the first record, for a read by timestamp.
    seek: Option<u64>,
    /// The position in the next frame, if that is a Kafka batch that was unpacked in part.
    reader: Option<S2Reader>,
    is_finished: bool,
}

impl RecordView {
    /// Returns the view of the reply to a read from `start`.
    #[must_use]
    pub fn new(mut reply: ReadReply, start: ReadStart) -> Self {
        let seek = match start {
            ReadStart::Timestamp(timestamp) => Some(timestamp),
            ReadStart::SeqNum(_) | ReadStart::TailOffset(_) => None,
        };
        if reply.frames.list.is_empty() {
            reply.frames.from_seq_num = reply.next_seq_num;
        }
        reply.frames.list.reverse();
        Self { rest: reply, seek, reader: None, is_finished: false }
    }

    /// Returns the next records as a reply without whole frames. It is empty only if the view is then finished.
    ///
    /// `limits` are those of the shard's read, less the batches that this method has returned.
    ///
    /// # Errors
    ///
    /// If a frame cannot be decoded.
    pub fn next_reply(&mut self, limits: ReadLimits) -> Result<ReadReply, UnreadableFrame> {
        let mut batches = std::mem::take(&mut self.rest.batches);
        let mut limits = ReadLimits { whole_frames: false, split_by_age: false, ..limits };
        batches.iter().for_each(|batch| limits.consume(batch));
        let mut pinned_bytes = if batches.is_empty() { 0 } else { self.rest.pinned_bytes };
        let mut done = false;
        if batches.len() < limits.batches.max(1) {
            let limits = ReadLimits { batches: limits.batches.max(1) - batches.len(), ..limits };
            let mut collector = Collector::new(self.next_seq_num(), self.seek, u64::MAX, limits);
            collector.begin_buffer(self.rest.pinned_bytes);
            self.offer_frames(&mut collector)?;
            let mut collected = collector.finish();
            self.rest.frames.from_seq_num = collected.next_seq_num;
            self.seek = self.seek.filter(|_| collected.seeking);
            batches.append(&mut collected.batches);
            done = collected.done;
            pinned_bytes += collected.pinned_bytes;
        }
        let ReadReply { stream, cipher, tail, trim_point, .. } = self.rest;
        let next_seq_num = self.next_seq_num();
        let is_exhausted = self.rest.frames.list.is_empty();
        let done = done || (is_exhausted && self.rest.done);
        self.is_finished = done || is_exhausted;
        let frames = WholeFrames::NONE;
        Ok(ReadReply { stream, cipher, batches, frames, next_seq_num, tail, trim_point, done, pinned_bytes })
    }

    /// Returns the sequence number at which the last reply ended.
    #[must_use]
    pub const fn next_seq_num(&self) -> u64 {
        self.rest.frames.from_seq_num
    }

    /// Returns whether the view has no further reply.
    #[must_use]
    pub const fn is_finished(&self) -> bool {
        self.is_finished
    }

    /// Returns the memory that the view holds, in bytes.
    #[must_use]
    pub fn memory_bytes(&self) -> usize {
        self.rest.pinned_bytes + self.reader.as_ref().map_or(0, S2Reader::memory_bytes)
    }

    /// Returns whether the next reply may need more than about a millisecond of decompression.
    #[must_use]
    pub fn is_expensive(&self) -> bool {
        let is_compressed = |(frame, payload): &&(FrameHeader, Bytes)| {
            frame.is_kafka() && BatchHeader::parse(payload).is_ok_and(|batch| batch.compression != Compression::None)
        };
        let compressed = self.rest.frames.list.iter().filter(is_compressed);
        // A hostile batch can have much input that yields no records.
        let cost = |(frame, payload): &(FrameHeader, Bytes)| {
            u64::from(frame.metered_bytes).max(payload.len() as u64) + DECODER_COST_BYTES
        };
        compressed.map(cost).sum::<u64>() > CHEAP_BYTES_MAX
    }

    /// Offers frames until the collector is full, and drops those that it has passed.
    fn offer_frames(&mut self, collector: &mut Collector) -> Result<(), UnreadableFrame> {
        while !collector.is_full()
            && let Some((frame, payload)) = self.rest.frames.list.pop()
        {
            let flow = self.offer_frame(collector, &frame, &payload)?;
            if flow == Flow::Full && !collector.has_reached(frame.end_seq_num()) {
                let rest = remainder(frame, payload, collector.next_seq_num());
                self.rest.frames.list.push(rest);
                return Ok(());
            }
            self.reader = None;
        }
        Ok(())
    }

    fn offer_frame(
        &mut self,
        collector: &mut Collector,
        frame: &FrameHeader,
        payload: &Bytes,
    ) -> Result<Flow, UnreadableFrame> {
        if !frame.is_kafka() {
            return if frame.is_indivisible() {
                collector.offer_run(frame, payload)
            } else {
                collector.offer(frame, payload)
            };
        }
        let reader = match self.reader.take() {
            Some(reader) => reader,
            None => {
                let reader = S2Reader::new(payload.clone(), frame.first_timestamp, self.rest.frames.key_header());
                let mut reader = reader.map_err(|_| UnreadableFrame::Corrupt)?;
                reader.skip_to(collector.next_seq_num()).map_err(|_| UnreadableFrame::Corrupt)?;
                reader
            }
        };
        collector.offer_kafka(frame, self.reader.insert(reader))
    }
}

/// Returns all records of a shard's reply as batches. `start` and `limits` are those of the read.
///
/// The result can be far larger than the reply, so this suits only tests and the simulator.
///
/// # Errors
///
/// If a frame cannot be decoded.
pub fn records_of(reply: ReadReply, start: ReadStart, limits: ReadLimits) -> Result<ReadReply, UnreadableFrame> {
    if reply.frames.list.is_empty() {
        return Ok(reply);
    }
    RecordView::new(reply, start).next_reply(ReadLimits { batches: usize::MAX, ..limits })
}

/// Drops the records below `next` from a sparse run, so that the next reply need not walk them again.
fn remainder(frame: FrameHeader, payload: Bytes, next: u64) -> (FrameHeader, Bytes) {
    if frame.is_kafka() || !frame.is_indivisible() {
        return (frame, payload);
    }
    let passed = StoredRecords::new(&payload).flatten().take_while(|record| record.position.seq_num < next);
    let passed_bytes: usize = passed.map(|record| record.stored_bytes).sum();
    (frame, payload.slice(passed_bytes..))
}

/// The slowest codec decompresses this much in about a millisecond.
const CHEAP_BYTES_MAX: u64 = 256 << 10;
/// The cost of setting up a decoder, as the bytes that it could decompress in that time.
const DECODER_COST_BYTES: u64 = 8 << 10;

#[cfg(test)]
#[path = "view_tests.rs"]
mod tests;
