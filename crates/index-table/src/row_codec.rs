//! Delta encoding of rows (docs/contributors/formats.md).
//!
//! A row is one byte of flags, which mark the fields that can be derived from the previous row, followed by varints for
//! the other fields. A row takes about 16 bytes for a single record of a quiet stream, and about 20 bytes for a busy
//! stream.

use model::varint::{get, push};
use model::{GroupId, StreamId};

use crate::row::{FileId, Row};

/// The group and stream equal those of the previous row.
const SAME_STREAM: u8 = 1 << 0;
/// The row starts at the previous row's end sequence number, or at 0 if the stream differs.
const CONSECUTIVE: u8 = 1 << 1;
/// The file equals that of the previous row.
const SAME_FILE: u8 = 1 << 2;
/// The row has one frame with one record.
const SINGLE_RECORD: u8 = 1 << 3;
/// The row has a record for every sequence number in its range.
const DENSE: u8 = 1 << 4;
/// The span contains only this row's frames.
const CONTIGUOUS: u8 = 1 << 5;
/// The skew between arrival time and last timestamp equals that of the previous row.
const SAME_SKEW: u8 = 1 << 6;
/// The span and metered sizes equal those of the previous row.
const SAME_SIZE: u8 = 1 << 7;

/// Appends the encoding of `row`, relative to `previous`, to `out`.
pub(crate) fn encode(row: &Row, previous: &Row, out: &mut Vec<u8>) {
    let flags = flags(row, previous);
    let has_flag = |flag| flags & flag != 0;
    out.push(flags);
    if !has_flag(SAME_STREAM) {
        let (high, low) = halves(row.key.stream);
        let (high_base, low_base) = stream_base(row.key.group, previous);
        push(out, u64::from(row.key.group.0 - previous.key.group.0));
        push(out, u64::from(high - high_base));
        push(out, zigzag(i64::from(low) - i64::from(low_base)));
    }
    if !has_flag(CONSECUTIVE) {
        push(out, row.key.first_seq_num - seq_num_base(has_flag(SAME_STREAM), previous));
    }
    push(out, difference(row.first_timestamp, previous.last_timestamp));
    if !has_flag(SINGLE_RECORD) {
        let seq_nums_count = row.end_seq_num - row.key.first_seq_num;
        push(out, seq_nums_count);
        if !has_flag(DENSE) {
            push(out, seq_nums_count - u64::from(row.records_count));
        }
        push(out, row.last_timestamp - row.first_timestamp);
        push(out, u64::from(row.frames_count));
    }
    if !has_flag(SAME_FILE) {
        push(out, difference(row.location.file.0, previous.location.file.0));
    }
    push(out, difference(row.location.offset, offset_base(has_flag(SAME_FILE), previous)));
    if !has_flag(SAME_SIZE) {
        push(out, u64::from(row.span_bytes));
        push(out, u64::from(row.metered_bytes));
    }
    if !has_flag(CONTIGUOUS) {
        push(out, u64::from(row.span_bytes - row.frames_bytes));
    }
    if !has_flag(SAME_SKEW) {
        push(out, zigzag(skew(row)));
    }
}

fn flags(row: &Row, previous: &Row) -> u8 {
    let seq_nums_count = row.end_seq_num - row.key.first_seq_num;
    let same_stream = row.key.belongs_to(previous.key.group, previous.key.stream);
    let same_size = (row.span_bytes, row.metered_bytes) == (previous.span_bytes, previous.metered_bytes);
    [
        (SAME_STREAM, same_stream),
        (CONSECUTIVE, row.key.first_seq_num == expected_seq_num(same_stream, previous)),
        (SAME_FILE, row.location.file == previous.location.file),
        (
            SINGLE_RECORD,
            (seq_nums_count, row.records_count, row.frames_count) == (1, 1, 1)
                && row.first_timestamp == row.last_timestamp,
        ),
        (DENSE, seq_nums_count == u64::from(row.records_count)),
        (CONTIGUOUS, row.frames_bytes == row.span_bytes),
        (SAME_SKEW, skew(row) == skew(previous)),
        (SAME_SIZE, same_size),
    ]
    .iter()
    .fold(0, |flags, (flag, holds)| if *holds { flags | flag } else { flags })
}

/// Decodes the row at offset `at`. On entry `row` is the previous row, and it is overwritten with the result.
///
/// Returns the end offset, or `None` if the input is truncated or a field overflows. The caller checks the row's
/// validity ([`Row::check`]) and order.
pub(crate) fn decode(bytes: &[u8], at: usize, row: &mut Row) -> Option<usize> {
    let flags = *bytes.get(at)?;
    let has_flag = |flag| flags & flag != 0;
    let mut fields = Varints { bytes, at: at + 1 };
    let previous_skew = skew(row);
    let base_seq_num = if has_flag(CONSECUTIVE) {
        expected_seq_num(has_flag(SAME_STREAM), row)
    } else {
        seq_num_base(has_flag(SAME_STREAM), row)
    };
    if !has_flag(SAME_STREAM) {
        let group = GroupId(row.key.group.0.checked_add(fields.u32()?)?);
        let (high_base, low_base) = stream_base(group, row);
        let high = high_base.checked_add(fields.u32()?)?;
        let low = u32::try_from(i64::from(low_base).checked_add(unzigzag(fields.u64()?))?).ok()?;
        row.key.group = group;
        row.key.stream = StreamId(u64::from(high) << 32 | u64::from(low));
    }
    row.key.first_seq_num =
        if has_flag(CONSECUTIVE) { base_seq_num } else { base_seq_num.checked_add(fields.u64()?)? };
    row.first_timestamp = row.last_timestamp.wrapping_add_signed(unzigzag(fields.u64()?));
    if has_flag(SINGLE_RECORD) {
        row.end_seq_num = row.key.first_seq_num.checked_add(1)?;
        row.records_count = 1;
        row.frames_count = 1;
        row.last_timestamp = row.first_timestamp;
    } else {
        let seq_nums_count = fields.u64()?;
        row.end_seq_num = row.key.first_seq_num.checked_add(seq_nums_count)?;
        let missing = if has_flag(DENSE) { 0 } else { fields.u64()? };
        row.records_count = u32::try_from(seq_nums_count.checked_sub(missing)?).ok()?;
        row.last_timestamp = row.first_timestamp.checked_add(fields.u64()?)?;
        row.frames_count = fields.u32()?;
    }
    let offset_base = offset_base(has_flag(SAME_FILE), row);
    if !has_flag(SAME_FILE) {
        row.location.file = FileId(row.location.file.0.wrapping_add_signed(unzigzag(fields.u64()?)));
    }
    row.location.offset = offset_base.wrapping_add_signed(unzigzag(fields.u64()?));
    if !has_flag(SAME_SIZE) {
        row.span_bytes = fields.u32()?;
        row.metered_bytes = fields.u32()?;
    }
    let foreign_bytes = if has_flag(CONTIGUOUS) { 0 } else { fields.u32()? };
    row.frames_bytes = row.span_bytes.checked_sub(foreign_bytes)?;
    let skew = if has_flag(SAME_SKEW) { previous_skew } else { unzigzag(fields.u64()?) };
    row.arrived_s = u32::try_from(skew.checked_add(seconds(row.last_timestamp))?).ok()?;
    Some(fields.at)
}

/// Splits a stream ID into halves. They are delta-encoded separately, because both often grow from row to row.
const fn halves(stream: StreamId) -> (u32, u32) {
    ((stream.0 >> 32) as u32, (stream.0 & 0xffff_ffff) as u32)
}

/// Returns the base for the stream ID delta. It is zero in a new group, because the IDs of different groups are
/// unrelated.
fn stream_base(group: GroupId, previous: &Row) -> (u32, u32) {
    if group == previous.key.group { halves(previous.key.stream) } else { (0, 0) }
}

const fn expected_seq_num(same_stream: bool, previous: &Row) -> u64 {
    if same_stream { previous.end_seq_num } else { 0 }
}

const fn seq_num_base(same_stream: bool, previous: &Row) -> u64 {
    if same_stream { previous.key.first_seq_num } else { 0 }
}

const fn offset_base(same_file: bool, previous: &Row) -> u64 {
    if same_file { previous.location.offset.wrapping_add(previous.span_bytes as u64) } else { 0 }
}

/// Returns the seconds from the last timestamp to the arrival time. This is 0 for server-assigned timestamps, and
/// constant for a client with a clock offset.
fn skew(row: &Row) -> i64 {
    i64::from(row.arrived_s) - seconds(row.last_timestamp)
}

fn seconds(timestamp_ms: u64) -> i64 {
    i64::try_from(timestamp_ms / 1000).expect("u64::MAX / 1000 fits in i64")
}

const fn difference(to: u64, from: u64) -> u64 {
    zigzag(to.wrapping_sub(from).cast_signed())
}

/// Applies zigzag encoding, which maps small signed values to small unsigned values.
const fn zigzag(value: i64) -> u64 {
    (value << 1 ^ value >> 63).cast_unsigned()
}

const fn unzigzag(value: u64) -> i64 {
    (value >> 1).cast_signed() ^ -(value & 1).cast_signed()
}

struct Varints<'a> {
    bytes: &'a [u8],
    at: usize,
}

impl Varints<'_> {
    fn u64(&mut self) -> Option<u64> {
        // Fast path for one-byte values, which are the most common.
        if let Some(byte) = self.bytes.get(self.at).filter(|byte| **byte < 0x80) {
            self.at += 1;
            return Some(u64::from(*byte));
        }
        let (value, end) = get(self.bytes, self.at)?;
        self.at = end;
        Some(value)
    }

    fn u32(&mut self) -> Option<u32> {
        u32::try_from(self.u64()?).ok()
    }
}
