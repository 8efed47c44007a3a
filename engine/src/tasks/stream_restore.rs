//! Restore of one stream from a backup into a running server (docs/contributors/design/backups.md).
//!
//! ```text
//! backup -> StreamCopy (command) -> ReceivedFrames (worker) -> Op::Restore (shard)
//! ```
//!
//! The records keep their sequence numbers and timestamps. They travel in sparse frames, like the survivors of key
//! compaction, so that every number without a record becomes a gap: those of trimmed and compacted records, of
//! transaction markers, and of transactions that were not committed. Skipped numbers keep gap frames of their own, so
//! that the restored stream lists them as skipped too.

mod received;

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use bytes::Bytes;
use coordinators::producers::AbortedRange;
use model::kafka::BatchHeader;
use model::stored::{PayloadKind, StoredRecords};
use model::{Position, StreamId};
use records::{CorruptBatch, Retained, retain_kafka};

pub use self::received::{FRAMES_BYTES_MAX, InvalidFrames, ReceivedFrames, encode_frames};
use crate::compaction::frame_writer::{FrameWriter, Piece};
use crate::format::batch::{BatchPayload, UnsupportedBatch, aborted_page};
use crate::format::frame::FrameHeader;
use crate::stream::lease::Lease;
use crate::stream::state::Stream;

/// Converts the frames of a stream in a backup to those of its restored copy.
#[derive(Debug)]
pub struct StreamCopy {
    writer: FrameWriter,
    /// The end of the frames that have been pushed.
    next_seq_num: u64,
    /// The tail of the original stream.
    tail: Position,
    /// The last offset of each aborted or open transaction, by producer and first offset.
    uncommitted: BTreeMap<(u64, u64), u64>,
    /// The offsets of the markers whose pages of aborted transactions are not in `uncommitted` yet.
    missing_pages: BTreeSet<u64>,
}

/// The reason why a stream of a backup cannot be copied.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum CopyError {
    /// The frame at this sequence number has no usable records.
    #[error("at sequence number {0}, the backup has {1}")]
    Unsupported(u64, UnsupportedBatch),
    /// The records of the frame at this sequence number cannot be decoded.
    #[error("the records at sequence number {0} are corrupt")]
    Corrupt(u64, #[source] CorruptBatch),
    /// It is unknown which records are aborted.
    #[error("the backup lacks the list of aborted transactions at offset {0}")]
    MissingPage(u64),
}

/// Returns the lease of a restored copy of `row`. The copy has no fencing token, so no earlier holder can append.
///
/// If the copy `takes_name` of the original, the holder may believe that it still has the lease, and the next one must
/// wait for its expiry.
#[must_use]
pub fn restored_lease(row: &Stream, takes_name: bool) -> Lease {
    let lease = row.lease.as_deref();
    let generation = lease.map_or(0, |lease| lease.generation);
    let held = lease.filter(|lease| takes_name && lease.is_running()).and_then(|lease| lease.held.clone());
    Lease { generation, held, has_expired: false }
}

impl StreamCopy {
    /// Starts a copy of the stream `row`. The restored stream already has the records before `from`.
    #[must_use]
    pub fn new(row: &Stream, from: Position) -> Self {
        let aborted = row.aborted_in(from.seq_num..u64::MAX);
        let open = row.producers().open_transactions().iter();
        let mut copy = Self {
            writer: FrameWriter::continuing(from),
            next_seq_num: from.seq_num,
            tail: row.tail,
            uncommitted: open.map(|open| ((open.producer_id, open.first_offset), u64::MAX)).collect(),
            missing_pages: aborted.pages.iter().map(|page| page.offset).collect(),
        };
        copy.add_aborted(&aborted.ranges);
        // Of the trimmed numbers, only the count of the skipped ones matters. The others used nonces of the cipher.
        let first_seq_num = row.first_seq_num();
        copy.writer.close(first_seq_num - row.skipped.records_in(0..first_seq_num));
        copy
    }

    /// Returns the streams that store the records still to be copied, in order, each with its sequence numbers.
    #[must_use]
    pub fn sources(&self, row: &Stream) -> Vec<(StreamId, Range<u64>)> {
        let all = row.base.iter().flat_map(|link| link.ranges()).chain([(row.id, row.trim_point..row.tail.seq_num)]);
        all.filter(|(_, numbers)| numbers.end > numbers.start.max(self.next_seq_num)).collect()
    }

    /// Returns true while the stream's own frames must be passed to [`Self::find_page`], before any is pushed.
    #[must_use]
    pub fn lacks_pages(&self) -> bool {
        !self.missing_pages.is_empty()
    }

    /// Takes the aborted transactions from a frame, if it is a marker with a page that the copy lacks.
    pub fn find_page(&mut self, frame: &FrameHeader, payload: &[u8]) {
        let is_wanted = frame.is_kafka() && self.missing_pages.contains(&frame.first_seq_num);
        if is_wanted && let Some(ranges) = aborted_page(payload) {
            self.missing_pages.remove(&frame.first_seq_num);
            self.add_aborted(&ranges);
        }
    }

    /// Adds the next frame of the source with these `numbers`. Records outside them are left out.
    ///
    /// # Errors
    ///
    /// See [`CopyError`].
    pub fn push(&mut self, numbers: &Range<u64>, frame: &FrameHeader, payload: &Bytes) -> Result<(), CopyError> {
        if let Some(offset) = self.missing_pages.first() {
            return Err(CopyError::MissingPage(*offset));
        }
        let numbers = numbers.start.max(self.next_seq_num)..numbers.end.min(frame.end_seq_num());
        if numbers.is_empty() {
            return Ok(());
        }
        if frame.is_gap() {
            self.writer.close(numbers.start);
            self.writer.close_at(Position { seq_num: numbers.end, timestamp: frame.last_timestamp });
            self.next_seq_num = numbers.end;
            return Ok(());
        }
        let BatchPayload { kind, records_offset, .. } =
            BatchPayload::parse(frame, payload).map_err(|reason| CopyError::Unsupported(numbers.start, reason))?;
        let records = payload.slice(records_offset..);
        self.next_seq_num = numbers.end;
        let pushed = match kind {
            PayloadKind::Sequenced => self.push_run(&numbers, &records),
            PayloadKind::Kafka => self.push_batch(&numbers, frame, &records),
        };
        pushed.map_err(|error| CopyError::Corrupt(numbers.start, error))
    }

    /// Returns the frames for one append, once there are enough.
    pub fn take_if_full(&mut self) -> Option<Vec<(FrameHeader, Bytes)>> {
        self.writer.is_full().then(|| self.writer.take())
    }

    /// Returns the frames for the remaining appends, which end at the tail of the original stream.
    pub fn finish(mut self) -> impl Iterator<Item = Vec<(FrameHeader, Bytes)>> {
        self.writer.close_at(self.tail);
        std::iter::from_fn(move || Some(self.writer.take()).filter(|frames| !frames.is_empty()))
    }

    fn add_aborted(&mut self, ranges: &[AbortedRange]) {
        let by_start = ranges.iter().map(|range| ((range.producer_id, range.first_offset), range.last_offset));
        self.uncommitted.extend(by_start);
    }

    fn push_run(&mut self, numbers: &Range<u64>, run: &Bytes) -> Result<(), CorruptBatch> {
        let mut piece = None::<Piece<Range<usize>>>;
        let mut at = 0;
        for record in StoredRecords::new(run) {
            let record = record.map_err(|_| CorruptBatch::Record)?;
            let first = record.position;
            let end = at + record.stored_bytes;
            if numbers.contains(&first.seq_num) {
                let piece = piece.get_or_insert(Piece { payload: at..at, metered_bytes: 0, first, last: first });
                piece.payload.end = end;
                piece.last = record.position;
                piece.metered_bytes += u32::try_from(record.metered_bytes).map_err(|_| CorruptBatch::TooLarge)?;
            }
            at = end;
        }
        if let Some(Piece { payload, metered_bytes, first, last }) = piece {
            self.writer.push(PayloadKind::Sequenced, Piece { payload: run.slice(payload), metered_bytes, first, last });
        }
        Ok(())
    }

    fn push_batch(&mut self, numbers: &Range<u64>, frame: &FrameHeader, batch: &[u8]) -> Result<(), CorruptBatch> {
        let header = BatchHeader::parse(batch).map_err(|_| CorruptBatch::Header)?;
        if header.is_control() || self.is_uncommitted(&header) {
            return Ok(());
        }
        // A consumer that has seen a higher epoch than the new partition has would reject its metadata as stale.
        let mut batch = batch.to_vec();
        BatchHeader::patch(&mut batch, header.base_offset, NO_LEADER_EPOCH);
        let batch = Bytes::from(batch);
        let retained = if numbers.start <= header.base_offset && header.end_offset() <= numbers.end {
            Retained::All
        } else {
            retain_kafka(batch.clone(), frame.first_timestamp, |record| numbers.contains(&record.position.seq_num))?
        };
        match retained {
            Retained::All => {
                let first = Position { seq_num: header.base_offset, timestamp: frame.first_timestamp };
                let last = Position { seq_num: header.end_offset() - 1, timestamp: frame.last_timestamp };
                let metered_bytes = frame.metered_bytes;
                self.writer.push(PayloadKind::Kafka, Piece { payload: batch, metered_bytes, first, last });
            }
            Retained::Part(batches) => {
                for survivors in batches {
                    self.writer.push(PayloadKind::Kafka, survivors?.into());
                }
            }
            Retained::Nothing => {}
        }
        Ok(())
    }

    fn is_uncommitted(&self, batch: &BatchHeader) -> bool {
        let Some(producer) = batch.producer.filter(|_| batch.is_transactional()) else { return false };
        let latest = self.uncommitted.range((producer.id, 0)..=(producer.id, batch.base_offset)).next_back();
        latest.is_some_and(|(_, last_offset)| batch.base_offset <= *last_offset)
    }
}

const NO_LEADER_EPOCH: i32 = -1;
