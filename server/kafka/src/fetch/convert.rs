//! Conversion of stored frames to the record batches of a Fetch response.
//!
//! A Kafka frame is a batch already, and is sent without a copy. S2 records become uncompressed batches. Those have no
//! leader epoch: the current one could be higher than that of a later stored batch, and clients expect epochs to rise.

use bytes::Bytes;
use engine::event::WholeFrames;
use engine::read::committed::BatchRole;
use model::Position;
use model::kafka::{BatchHeader, Compression};
use model::stored::{StoredRecord, StoredRecords};
use records::{CorruptBatch, KafkaWriter, filler_batch};

/// One or more complete batches, which a response includes together or not at all.
#[derive(Debug, Clone)]
pub(super) struct Batches {
    pub(super) bytes: Bytes,
    /// The offset that a consumer fetches next.
    pub(super) end_offset: u64,
    pub(super) metered_bytes: u64,
    pub(super) is_zstd: bool,
    /// True if `bytes` is part of the shard's reply, and false if it was allocated here.
    pub(super) is_shared: bool,
    /// The part in a transaction. It is determined only for `read_committed` consumers.
    pub(super) role: BatchRole,
}

/// Converts frames. S2 records are split into pieces of at most `bytes_max`, unless a single record is larger.
///
/// The result is empty only if there are no frames, so that a consumer always advances, even through a gap.
///
/// # Errors
/// If a frame cannot be decoded.
pub(super) fn convert(frames: &WholeFrames, bytes_max: usize) -> Result<Vec<Batches>, CorruptBatch> {
    let mut converter = Converter { frames, bytes_max: bytes_max.min(PIECE_BYTES_MAX), open: None, out: Vec::new() };
    for (frame, payload) in &frames.list {
        if frame.is_kafka() {
            converter.push_batch(payload, frame.metered_bytes)?;
            continue;
        }
        for record in StoredRecords::new(payload) {
            converter.push_record(&record.map_err(|_| CorruptBatch::Record)?, payload.len())?;
        }
    }
    converter.close();
    if let Some((last, _)) = frames.list.last().filter(|_| converter.out.is_empty()) {
        let position = Position { seq_num: last.end_seq_num() - 1, timestamp: last.last_timestamp };
        converter.out.push(Batches::converted(filler_batch(position, NO_EPOCH), last.end_seq_num(), 0));
    }
    Ok(converter.out)
}

/// Returns true if `frames` have so many S2 records and headers that a helper thread should convert them.
pub(super) fn is_slow_to_convert(frames: &WholeFrames) -> bool {
    let s2_frames = frames.list.iter().filter(|(frame, _)| !frame.is_kafka());
    // The stored size of a header exceeds its metered size by at least two bytes.
    let fields_counts = s2_frames.map(|(frame, payload)| {
        let records_count = frame.end_seq_num() - frame.first_seq_num;
        records_count + (payload.len() as u64).saturating_sub(frame.metered_bytes.into()) / 2
    });
    fields_counts.sum::<u64>() > INLINE_FIELDS_MAX
}

impl Batches {
    fn converted(bytes: Vec<u8>, end_offset: u64, metered_bytes: u64) -> Self {
        Self {
            bytes: bytes.into(),
            end_offset,
            metered_bytes,
            is_zstd: false,
            is_shared: false,
            role: BatchRole::Plain,
        }
    }
}

struct Converter<'a> {
    frames: &'a WholeFrames,
    bytes_max: usize,
    /// The S2 records that are not in `out` yet, with their end offset and their metered bytes.
    open: Option<(KafkaWriter<'a>, u64, u64)>,
    out: Vec<Batches>,
}

impl Converter<'_> {
    fn push_batch(&mut self, batch: &Bytes, metered_bytes: u32) -> Result<(), CorruptBatch> {
        let header = BatchHeader::parse(batch).map_err(|_| CorruptBatch::Record)?;
        // The frame of a compacted batch can cover more offsets than the batch.
        if header.end_offset() > self.frames.from_seq_num {
            self.close();
            self.out.push(Batches {
                bytes: batch.clone(),
                end_offset: header.end_offset(),
                metered_bytes: metered_bytes.into(),
                is_zstd: header.compression == Compression::Zstd,
                is_shared: true,
                role: BatchRole::Plain,
            });
        }
        Ok(())
    }

    fn push_record(&mut self, record: &StoredRecord<'_>, frame_bytes: usize) -> Result<(), CorruptBatch> {
        if record.position.seq_num < self.frames.from_seq_num || record.command().is_some() {
            return Ok(());
        }
        let added_bytes_max = BatchHeader::BYTES + record.stored_bytes;
        if self.open.as_ref().is_some_and(|(writer, ..)| writer.written_bytes() + added_bytes_max > self.bytes_max) {
            self.close();
        }
        let (writer, end_offset, metered_bytes) = self.open.get_or_insert_with(|| {
            let mut writer = KafkaWriter::new(self.frames.key_header(), NO_EPOCH);
            writer.reserve((BatchHeader::BYTES + frame_bytes).min(self.bytes_max));
            (writer, 0, 0)
        });
        *end_offset = record.position.seq_num + 1;
        *metered_bytes += record.metered_bytes;
        writer.push(record)
    }

    fn close(&mut self) {
        if let Some((writer, end_offset, metered_bytes)) = self.open.take() {
            self.out.push(Batches::converted(writer.finish(), end_offset, metered_bytes));
        }
    }
}

/// The number of records and headers that a worker converts in about a millisecond.
const INLINE_FIELDS_MAX: u64 = 32_000;
const NO_EPOCH: i32 = -1;
/// The largest piece of converted records. Small pieces let a response come close to its size limit.
const PIECE_BYTES_MAX: usize = 128 << 10;

#[cfg(test)]
mod tests {
    use engine::format::frame::FrameHeader;

    use super::*;
    use crate::test_frames::{kafka_frame, s2_frame};

    /// Returns the base offset and the end offset of each piece, and whether it is a filler.
    fn pieces(list: Vec<(FrameHeader, Bytes)>, from_seq_num: u64, bytes_max: usize) -> Vec<(u64, u64, bool)> {
        let converted = convert(&WholeFrames { from_seq_num, list, key_header: None }, bytes_max).unwrap();
        let describe = |piece: &Batches| {
            let header = BatchHeader::parse(&piece.bytes).unwrap();
            assert_eq!((header.end_offset(), header.batch_bytes as usize), (piece.end_offset, piece.bytes.len()));
            assert!(piece.is_shared || piece.bytes.len() <= bytes_max);
            (header.base_offset, piece.end_offset, header.is_control())
        };
        converted.iter().map(describe).collect()
    }

    #[test]
    fn a_kafka_batch_is_sent_whole_and_s2_records_start_at_the_fetch_offset() {
        let frames = || vec![s2_frame(0..4, 0..4), s2_frame(4..9, [6]), kafka_frame(9, &[1, 2, 3], Compression::Gzip)];
        assert_eq!(pieces(frames(), 2, 1 << 20), [(2, 7, false), (9, 12, false)]);
        assert_eq!(pieces(frames(), 10, 1 << 20), [(9, 12, false)]);
        assert_eq!(pieces(frames(), 0, 400), [(0, 2, false), (2, 4, false), (6, 7, false), (9, 12, false)]);
    }

    #[test]
    fn a_gap_without_later_records_becomes_a_filler_at_its_last_offset() {
        assert_eq!(pieces(vec![s2_frame(0..10, [1]), s2_frame(10..500, [])], 2, 1 << 20), [(499, 500, true)]);
        let (frame, batch) = kafka_frame(0, &[1, 2], Compression::None);
        assert_eq!(pieces(vec![(FrameHeader { numbers_count: 8, ..frame }, batch)], 2, 1 << 20), [(7, 8, true)]);
    }
}
