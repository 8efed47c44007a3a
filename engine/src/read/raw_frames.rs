//! Extraction of raw frames for copying to another location, such as the cleaner, the tier or another replica. Also
//! converts read results back into frames.

use std::ops::Range;

use bytes::Bytes;
use model::stored::{PayloadKind, StoredRecords};
use model::{GroupId, Position, StreamId};
use table::{FileId, FileOffset, Key, Row};

use crate::event::ReadBatch;
use crate::format::batch::{BatchPayload, records_count};
use crate::format::frame::{FRAME_HEADER_BYTES, FrameHeader, FrameKind, PREFIX_FLAGS};
use crate::log::{Geometry, Lsn};
use crate::read::frame_iter::{FrameIter, FrameStep};
use crate::stream::index::IndexEntry;
use crate::stream::lost::LostRange;

/// Returns all frames of an index row after verifying them, or `None` if any is missing or corrupt.
pub(crate) fn read_row_frames(
    row: &Row,
    base: Lsn,
    piece: Bytes,
    geometry: Geometry,
    budget: &mut u32,
) -> Option<Vec<(FrameHeader, Bytes)>> {
    let entry = IndexEntry::from_row(row, geometry);
    let mut iter = FrameIter::new(piece, base, entry.lsn..entry.end(), true, row.key.group, row.key.stream);
    // A row is copied completely or not at all, so do not pause.
    let mut unlimited = u32::MAX;
    let next = || {
        if let FrameStep::Frame(header, payload) = iter.step(&mut unlimited) { Some((header, payload)) } else { None }
    };
    let frames = select_row_frames(row, std::iter::from_fn(next))?;
    *budget = budget.saturating_sub(u32::MAX - unlimited);
    Some(frames)
}

/// Selects the frames of a row from the frames of its stream in its span. Returns `None` if they are incomplete.
pub(crate) fn select_row_frames(
    row: &Row,
    mut candidates: impl Iterator<Item = (FrameHeader, Bytes)>,
) -> Option<Vec<(FrameHeader, Bytes)>> {
    let mut frames = Vec::with_capacity(row.frames_count as usize);
    let mut next = row.key.first_seq_num;
    let mut bytes = 0;
    while next < row.end_seq_num {
        let (header, payload) = candidates.next()?;
        // Skip frames that were moved into this segment. They are interleaved with the row's frames, but have lower
        // sequence numbers.
        if header.end_seq_num() <= next {
            continue;
        }
        bytes += FRAME_HEADER_BYTES + payload.len();
        if header.first_seq_num != next || bytes > row.frames_bytes as usize {
            return None;
        }
        next = header.end_seq_num();
        frames.push((header, payload));
    }
    (next == row.end_seq_num).then_some(frames)
}

/// Converts the result of a read with `split_by_age`, from sequence number `from` up to `end`, into frames for another
/// log. Each frame is a header and its payload runs. A Kafka batch stays as it is, so the first frame may start before
/// `from`.
///
/// Returns `None` if a batch cannot be converted, so that its records are not mistaken for a gap.
pub(crate) fn batches_to_frames<'a>(
    group: GroupId,
    stream: StreamId,
    batches: &'a [ReadBatch],
    whole: &'a [(FrameHeader, Bytes)],
    from: u64,
    end: Position,
) -> Option<Vec<(FrameHeader, &'a [Bytes])>> {
    let mut frames = Vec::with_capacity(batches.len() + whole.len());
    let mut next = Position { seq_num: from, timestamp: 0 };
    let without_payload = |gap| (gap, &[][..]);
    let converted = batches.iter().map(|batch| batch_to_frame(group, stream, batch));
    let whole = whole.iter().map(|(header, payload)| Some((*header, std::slice::from_ref(payload))));
    for frame in converted.chain(whole) {
        let (header, runs) = frame?;
        let first = Position { seq_num: header.first_seq_num, timestamp: header.first_timestamp };
        frames.extend(gap_frames(group, stream, next, first).map(without_payload));
        let header = FrameHeader { kind: FrameKind::Moved, ..header };
        let frame = if header.is_gap() { without_payload(cut_gap(header, from, end.seq_num)?) } else { (header, runs) };
        next = Position { seq_num: frame.0.end_seq_num(), timestamp: header.last_timestamp };
        frames.push(frame);
    }
    frames.extend(gap_frames(group, stream, next, end).map(without_payload));
    Some(frames)
}

/// Returns the rest of a frame of S2 records from `seq_num` on. Copies join many appends into one frame, so erasure
/// cannot wait until all of it is trimmed.
///
/// Returns `None` if the frame must stay as it is: `seq_num` is not within it, or it has no S2 records. The payload
/// must have been verified, because the result has a new checksum.
pub(crate) fn without_records_below(
    frame: &FrameHeader,
    payload: &Bytes,
    seq_num: u64,
) -> Option<(FrameHeader, Bytes)> {
    let is_within = frame.first_seq_num < seq_num && seq_num < frame.end_seq_num();
    if !is_within || payload.is_empty() || frame.is_kafka() {
        return None;
    }
    let mut rest = FrameHeader {
        flags: frame.flags & !PREFIX_FLAGS,
        first_seq_num: seq_num,
        numbers_count: u32::try_from(frame.end_seq_num() - seq_num).ok()?,
        ..*frame
    };
    let mut offset = BatchPayload::parse(frame, payload).ok()?.records_offset;
    for record in StoredRecords::new(&payload[offset..]) {
        let record = record.ok()?;
        rest.first_timestamp = record.position.timestamp;
        if record.position.seq_num >= seq_num {
            break;
        }
        offset += record.stored_bytes;
        rest.metered_bytes = rest.metered_bytes.saturating_sub(u32::try_from(record.metered_bytes).ok()?);
    }
    let records = payload.slice(offset..);
    rest.payload_bytes = u32::try_from(records.len()).ok()?;
    rest.payload_crc = crc32c::crc32c(&records);
    Some((rest, records))
}

/// Returns a frame as a chunk stores it, with its row.
pub(crate) fn encode_frame(header: &FrameHeader, payload: &[u8]) -> (Row, Bytes) {
    (row_for_frame(header, payload), [&header.encode()[..], payload].concat().into())
}

/// Returns the index row of a single frame. The chunk builder fills in the location.
pub(crate) fn row_for_frame(frame: &FrameHeader, payload: &[u8]) -> Row {
    let bytes = u32::try_from(frame.frame_bytes()).expect("a frame is a few MiB");
    Row {
        key: Key { group: frame.group, stream: frame.stream, first_seq_num: frame.first_seq_num },
        end_seq_num: frame.end_seq_num(),
        first_timestamp: frame.first_timestamp,
        last_timestamp: frame.last_timestamp,
        location: FileOffset { file: FileId(0), offset: 0 },
        span_bytes: bytes,
        frames_bytes: bytes,
        frames_count: 1,
        records_count: records_count(frame, payload),
        metered_bytes: frame.metered_bytes,
        arrived_s: frame.arrived_s,
    }
}

/// Returns the part of a gap that lies between two sequence numbers, or `None` if there is none.
fn cut_gap(gap: FrameHeader, from: u64, end: u64) -> Option<FrameHeader> {
    let first_seq_num = gap.first_seq_num.max(from);
    let numbers_count = u32::try_from(gap.end_seq_num().min(end).checked_sub(first_seq_num)?).ok()?;
    (numbers_count > 0).then_some(FrameHeader { first_seq_num, numbers_count, ..gap })
}

/// Returns gap frames for sequence numbers without records. A range of more than `u32::MAX` numbers needs several
/// frames.
pub(crate) fn gap_frames(
    group: GroupId,
    stream: StreamId,
    first: Position,
    end: Position,
) -> impl Iterator<Item = FrameHeader> {
    // The timestamps before the first known record are unknown.
    let timestamp = if first.timestamp == 0 { end.timestamp } else { first.timestamp };
    (first.seq_num..end.seq_num).step_by(u32::MAX as usize).map(move |seq_num| {
        let to = end.seq_num.min(seq_num.saturating_add(u32::MAX.into()));
        FrameHeader::new(FrameKind::Moved, group).gap(
            stream,
            Position { seq_num, timestamp },
            Position { seq_num: to, ..end },
        )
    })
}

/// Returns the gap frames for `seq_nums`, which are a part of a lost range.
pub(crate) fn lost_frames(
    group: GroupId,
    stream: StreamId,
    lost: &LostRange,
    seq_nums: Range<u64>,
) -> impl Iterator<Item = FrameHeader> {
    let at = |seq_num| Position { seq_num, timestamp: lost.timestamp };
    let gaps = gap_frames(group, stream, at(seq_nums.start), at(seq_nums.end));
    gaps.map(|gap| FrameHeader { arrived_s: lost.arrived_s, ..gap })
}

/// Returns the gap frames of a log entry that makes a stream skip `count` sequence numbers after its `tail`.
/// `arrived_s` is the time of the skip in Unix seconds. The gaps expire like records of that time.
pub(crate) fn skip_frames(
    group: GroupId,
    stream: StreamId,
    tail: Position,
    count: u64,
    arrived_s: u32,
) -> impl Iterator<Item = FrameHeader> {
    let end = Position { seq_num: tail.seq_num.saturating_add(count), ..tail };
    gap_frames(group, stream, tail, end).map(move |gap| FrameHeader { kind: FrameKind::Batch, arrived_s, ..gap })
}

fn batch_to_frame(group: GroupId, stream: StreamId, batch: &ReadBatch) -> Option<(FrameHeader, &[Bytes])> {
    let first = StoredRecords::new(batch.runs.first()?).next()?.ok()?.position;
    let payload_bytes = batch.runs.iter().map(Bytes::len).sum::<usize>();
    let header = FrameHeader {
        payload_kind: PayloadKind::Sequenced as u8,
        payload_bytes: u32::try_from(payload_bytes).ok()?,
        payload_crc: batch.runs.iter().fold(0, |crc, run| crc32c::crc32c_append(crc, run)),
        stream,
        first_seq_num: first.seq_num,
        first_timestamp: first.timestamp,
        last_timestamp: batch.last.timestamp,
        numbers_count: u32::try_from(batch.records_count).ok()?,
        metered_bytes: u32::try_from(batch.metered_bytes).ok()?,
        arrived_s: batch.arrived_s,
        ..FrameHeader::new(FrameKind::Moved, group)
    };
    Some((header, &batch.runs))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::read::test_frames::{kafka, plain, sparse, timestamp_of};

    #[test]
    fn the_rest_of_a_frame_equals_a_frame_that_never_had_the_earlier_records() {
        let (header, payload) = plain(3..9, 20);
        assert_eq!(without_records_below(&header, &payload, 5), Some(plain(5..9, 20)));
        assert_eq!([3, 9].map(|seq_num| without_records_below(&header, &payload, seq_num)), [None, None]);
    }

    #[test]
    fn a_sparse_frame_is_cut_between_its_records_and_a_kafka_batch_never() {
        let (header, payload) = sparse(0..10, &[2, 7, 9], 20);
        let (rest, records) = without_records_below(&header, &payload, 4).expect("the frame has earlier records");
        assert_eq!((rest.first_seq_num..rest.end_seq_num(), rest.first_timestamp), (4..10, timestamp_of(7)));
        assert_eq!(records, sparse(4..10, &[7, 9], 20).1);
        let (header, payload) = kafka(0..10, 20, model::kafka::Compression::None);
        assert_eq!(without_records_below(&header, &payload, 4), None);
    }

    #[test]
    fn a_large_gap_is_split_into_several_frames() {
        let end = Position { seq_num: 3 << 32, timestamp: 7 };
        let frames =
            batches_to_frames(GroupId(1), StreamId(2), &[], &[], 5, end).expect("there are no batches to convert");
        let ends: Vec<u64> = frames.iter().map(|(frame, _)| frame.end_seq_num()).collect();
        let starts = frames.iter().map(|(frame, _)| frame.first_seq_num);
        assert!(starts.eq([5].into_iter().chain(ends[..ends.len() - 1].iter().copied())), "{ends:?}");
        assert_eq!((ends.last(), frames[0].0.first_timestamp), (Some(&end.seq_num), 7));
        assert_eq!(
            batches_to_frames(GroupId(1), StreamId(2), &[], &[], 9, Position { seq_num: 9, ..end }),
            Some(vec![])
        );
    }
}
