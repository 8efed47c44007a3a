//! The search for a record by its Kafka timestamp. It decides what to read next, and performs no I/O.
//!
//! The index holds running maxima, which reach a value at the first record whose own timestamp does. One read therefore
//! finds that record, unless a trim or compaction has removed it. The search then scans the records that are left.

use bytes::Bytes;
use engine::event::{ReadReply, ReadStart, WholeFrames};
use engine::format::frame::FrameHeader;
use model::Position;
use model::kafka::{BatchHeader, Compression};
use model::stored::StoredRecords;
use records::{CorruptBatch, find_max_timestamp, find_timestamp, kafka_timestamp};

/// The result of a lookup.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct FoundOffset {
    pub(super) offset: u64,
    /// The record's timestamp, or -1.
    pub(super) timestamp: i64,
    /// The epoch in which the record was written, or -1 if that is unknown.
    pub(super) leader_epoch: i32,
}

/// A search in one partition.
#[derive(Debug)]
pub(super) struct TimeSearch {
    /// The search ends at the first record with at least this timestamp.
    goal: i64,
    /// If true, the record with the highest timestamp is the result if none reaches the goal.
    seeks_maximum: bool,
    next: Option<ReadStart>,
    trim_point: u64,
    /// Records from this sequence number on are newer than the search.
    end: u64,
    scanned_bytes: u64,
    found: Option<FoundOffset>,
}

impl TimeSearch {
    /// Starts a search for the first record whose timestamp is at least `timestamp`, which must not be negative.
    pub(super) fn for_timestamp(timestamp: i64, trim_point: u64, tail: Position) -> Self {
        let may_exist = trim_point < tail.seq_num && timestamp.cast_unsigned() <= tail.timestamp;
        let next = may_exist.then_some(ReadStart::Timestamp(timestamp.cast_unsigned()));
        Self {
            goal: timestamp,
            seeks_maximum: false,
            next,
            trim_point,
            end: tail.seq_num,
            scanned_bytes: 0,
            found: None,
        }
    }

    /// Starts a search for the first of the records that have the highest timestamp.
    pub(super) fn for_maximum(trim_point: u64, tail: Position) -> Self {
        let highest = i64::try_from(tail.timestamp).unwrap_or(i64::MAX);
        Self { seeks_maximum: true, ..Self::for_timestamp(highest, trim_point, tail) }
    }

    /// Returns the start and the size in bytes of the next read, or `None` once the search has ended.
    pub(super) fn next_read(&self) -> Option<(ReadStart, u64)> {
        let bytes = if matches!(self.next?, ReadStart::Timestamp(_)) { 1 } else { READ_BYTES };
        self.next.map(|start| (start, bytes))
    }

    pub(super) const fn result(&self) -> Option<FoundOffset> {
        self.found
    }

    /// Examines the reply to the read that [`Self::next_read`] described.
    ///
    /// # Errors
    /// If a frame cannot be decoded.
    pub(super) fn scan(&mut self, reply: &ReadReply) -> Result<(), CorruptBatch> {
        let was_seeking = matches!(self.next.take(), Some(ReadStart::Timestamp(_)));
        for (frame, payload) in &reply.frames.list {
            self.scanned_bytes += frame.frame_bytes().max(frame.metered_bytes as usize) as u64;
            self.scan_frame(frame, payload, reply.frames.from_seq_num)?;
            if self.found.is_some_and(|found| found.timestamp >= self.goal) {
                return Ok(());
            }
        }
        if was_seeking && self.seeks_maximum {
            // The record that set the maximum is gone, so any other may now have the highest timestamp.
            self.next = Some(ReadStart::SeqNum(self.trim_point));
            self.found = None;
        } else if reply.next_seq_num < self.end && self.scanned_bytes < SCANNED_BYTES_MAX {
            self.next = Some(ReadStart::SeqNum(reply.next_seq_num));
        } else if reply.next_seq_num < self.end && !self.seeks_maximum {
            // No earlier record matches, so a consumer that starts here misses none.
            self.found = Some(FoundOffset { offset: reply.next_seq_num, timestamp: self.goal, leader_epoch: -1 });
        }
        Ok(())
    }

    fn scan_frame(&mut self, frame: &FrameHeader, payload: &Bytes, from: u64) -> Result<(), CorruptBatch> {
        if !frame.is_kafka() {
            for record in StoredRecords::new(payload) {
                let record = record.map_err(|_| CorruptBatch::Record)?;
                if record.position.seq_num >= from && record.command().is_none() {
                    let offset = record.position.seq_num;
                    let timestamp = kafka_timestamp(&record);
                    self.consider(FoundOffset { offset, timestamp, leader_epoch: -1 });
                }
            }
            return Ok(());
        }
        let batch = BatchHeader::parse(payload).map_err(|_| CorruptBatch::Record)?;
        let record = match self.seeks_maximum {
            true if self.is_improved_by(batch.max_timestamp) => find_max_timestamp(payload.clone(), from)?,
            true => None,
            false => find_timestamp(payload.clone(), from, self.goal)?,
        };
        if let Some(record) = record {
            let leader_epoch = batch.leader_epoch;
            self.consider(FoundOffset { offset: record.offset, timestamp: record.timestamp, leader_epoch });
        }
        Ok(())
    }

    fn consider(&mut self, record: FoundOffset) {
        if self.is_improved_by(record.timestamp) {
            self.found = Some(record);
        }
    }

    /// Returns whether a later record with this timestamp replaces the result.
    fn is_improved_by(&self, timestamp: i64) -> bool {
        match self.found {
            Some(found) => self.seeks_maximum && timestamp > found.timestamp,
            None => timestamp >= if self.seeks_maximum { 0 } else { self.goal },
        }
    }
}

/// Returns whether scanning these frames may need decompression.
pub(super) fn has_compressed_batch(frames: &WholeFrames) -> bool {
    let batches = frames.list.iter().filter(|(frame, _)| frame.is_kafka());
    batches.filter_map(|(_, batch)| BatchHeader::parse(batch).ok()).any(|batch| batch.compression != Compression::None)
}

/// The size of each read after the first, which takes one frame.
const READ_BYTES: u64 = 1 << 20;
/// A search gives up after this many bytes of records. It then returns the position that it has reached, or the highest
/// timestamp so far.
const SCANNED_BYTES_MAX: u64 = 256 << 20;

#[cfg(test)]
mod tests {
    use model::StreamId;

    use super::*;
    use crate::test_frames::kafka_frame;

    /// Searches a partition that has two batches. Returns the offset, the timestamp and the number of reads.
    fn run(trim_point: u64, start: impl Fn(u64, Position) -> TimeSearch) -> Option<(u64, i64, usize)> {
        let first = kafka_frame(0, &[10, 90, 30], Compression::Lz4);
        let second = kafka_frame(3, &[20, 50, 50], Compression::None);
        let frames = [first, second].map(|(frame, batch)| (FrameHeader { last_timestamp: 90, ..frame }, batch));
        let tail = Position { seq_num: 6, timestamp: 90 };
        let mut search = start(trim_point, tail);
        let mut reads_count = 0;
        while let Some((start, _)) = search.next_read() {
            let from_seq_num = if let ReadStart::SeqNum(seq_num) = start { seq_num } else { trim_point };
            let list: Vec<_> =
                frames.iter().find(|(frame, _)| frame.end_seq_num() > from_seq_num).cloned().into_iter().collect();
            let next_seq_num = list[0].0.end_seq_num();
            let frames = WholeFrames { from_seq_num, list, key_header: None };
            let stream = StreamId(1);
            let reply = ReadReply {
                stream,
                cipher: None,
                batches: Vec::new(),
                frames,
                next_seq_num,
                tail,
                trim_point: 0,
                done: false,
                pinned_bytes: 0,
            };
            search.scan(&reply).unwrap();
            reads_count += 1;
        }
        search.result().map(|found| (found.offset, found.timestamp, reads_count))
    }

    #[test]
    fn one_read_finds_a_record_that_set_the_running_maximum() {
        assert_eq!(run(0, |trim_point, tail| TimeSearch::for_timestamp(40, trim_point, tail)), Some((1, 90, 1)));
        assert_eq!(run(0, |trim_point, tail| TimeSearch::for_timestamp(91, trim_point, tail)), None);
        assert_eq!(run(0, TimeSearch::for_maximum), Some((1, 90, 1)));
    }

    #[test]
    fn the_remaining_records_are_scanned_once_that_record_is_trimmed() {
        assert_eq!(run(2, |trim_point, tail| TimeSearch::for_timestamp(40, trim_point, tail)), Some((4, 50, 2)));
        assert_eq!(run(2, |trim_point, tail| TimeSearch::for_timestamp(60, trim_point, tail)), None);
        assert_eq!(run(2, TimeSearch::for_maximum), Some((4, 50, 3)));
        assert_eq!(run(6, TimeSearch::for_maximum), None);
    }
}
