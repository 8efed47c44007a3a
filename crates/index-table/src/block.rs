//! Table blocks: sorted rows in 4 KiB, protected by a checksum (docs/contributors/formats.md).
//!
//! ```text
//! 0 crc u32 (over table id, block number, bytes 4..4096) | 4 rows u16 | 6 end of the rows u16
//! 8 rows | zeros | offset u16 of each restart point except the first, stored backwards from the end of the block
//! ```
//!
//! Each row is delta-encoded against the previous row. As in LevelDB, restart points bound the cost of a search: every
//! 32nd row is encoded in full.

use std::sync::Arc;

use crate::footer::{BLOCK_BYTES, Fence, TableDecodeError, TableId, u16_at, u32_at};
use crate::row::{Key, Row};
use crate::row_codec::{decode, encode};

/// A verified block: its checksum matches, and its rows are valid, sorted and consistent with the table's fence.
#[derive(Debug, Clone)]
pub struct Block(Arc<[u8; BLOCK_BYTES]>);

impl Block {
    /// Verifies and parses block `number` of a table. `fence` is absent if the table's tail is lost.
    pub(crate) fn parse(
        table: TableId,
        number: u32,
        bytes: &[u8],
        fence: Option<&Fence>,
    ) -> Result<Self, TableDecodeError> {
        let bytes: &[u8; BLOCK_BYTES] =
            bytes.try_into().map_err(|_| TableDecodeError::Corrupt("table block is not 4 KiB"))?;
        if u32_at(bytes, 0) != crc(table, number, &bytes[4..]) {
            return Err(TableDecodeError::Corrupt("table block checksum mismatch"));
        }
        let computed = validate_rows(bytes).ok_or(TableDecodeError::Corrupt("table block contains invalid rows"))?;
        if fence.is_some_and(|fence| computed != *fence) {
            return Err(TableDecodeError::Corrupt("table block does not match its fence"));
        }
        Ok(Self(Arc::new(*bytes)))
    }

    /// Returns the number of rows, which is at least one.
    #[must_use]
    pub fn rows_count(&self) -> usize {
        usize::from(u16_at(&*self.0, 4))
    }

    /// Iterates over all rows.
    #[must_use]
    pub fn rows(&self) -> BlockRows {
        BlockRows { block: self.clone(), at: RowPosition::restart(&self.0, 0) }
    }

    /// Iterates from the last row that is not greater than `key`, or from the first row if all rows are greater.
    #[must_use]
    pub fn rows_from(&self, key: &Key) -> BlockRows {
        let mut rows = BlockRows { block: self.clone(), at: self.find_restart(key) };
        let mut start = rows.at;
        loop {
            let position = rows.at;
            match rows.advance() {
                Some(row) if row.key <= *key => start = position,
                Some(_) | None => break,
            }
        }
        rows.at = start;
        rows
    }

    /// Returns the last restart point whose row is not greater than `key`, or the first restart point.
    fn find_restart(&self, key: &Key) -> RowPosition {
        let mut low = 0;
        let mut high = (self.rows_count() - 1) / RESTART_ROWS;
        while low < high {
            let middle = (low + high).div_ceil(2);
            match RowPosition::restart(&self.0, middle).next(&self.0) {
                Some(row) if row.key <= *key => low = middle,
                Some(_) | None => high = middle - 1,
            }
        }
        RowPosition::restart(&self.0, low)
    }
}

/// An iterator over the rows of a block.
#[derive(Debug, Clone)]
pub struct BlockRows {
    block: Block,
    at: RowPosition,
}

impl BlockRows {
    /// Returns the row that was yielded last.
    pub(crate) const fn current(&self) -> &Row {
        &self.at.row
    }

    /// Advances to the next row and returns it.
    pub(crate) fn advance(&mut self) -> Option<&Row> {
        if self.at.index == self.block.rows_count() {
            return None;
        }
        let row = self.at.next(&self.block.0);
        assert!(row.is_some(), "a block is verified before its rows are read");
        row
    }
}

impl Iterator for BlockRows {
    type Item = Row;

    fn next(&mut self) -> Option<Row> {
        self.advance().copied()
    }
}

/// A decoding position between two rows of a block, or before the first row.
#[derive(Debug, Clone, Copy)]
struct RowPosition {
    /// Index of the next row.
    index: usize,
    /// Byte offset of the next row.
    offset: usize,
    /// The previous row, which is the base for delta decoding.
    row: Row,
}

impl RowPosition {
    /// Returns the position of restart point `number`.
    fn restart(bytes: &[u8; BLOCK_BYTES], number: usize) -> Self {
        let offset = if number == 0 { HEADER_BYTES } else { usize::from(u16_at(bytes, BLOCK_BYTES - 2 * number)) };
        Self { index: number * RESTART_ROWS, offset, row: Row::NONE }
    }

    /// Decodes the next row. Returns `None` if the bytes, which may be unverified, do not contain one.
    fn next(&mut self, bytes: &[u8; BLOCK_BYTES]) -> Option<&Row> {
        let rows = bytes.get(..usize::from(u16_at(bytes, 6)))?;
        if self.index.is_multiple_of(RESTART_ROWS) {
            self.row = Row::NONE;
        }
        self.offset = decode(rows, self.offset, &mut self.row)?;
        self.index += 1;
        Some(&self.row)
    }
}

/// Validates the rows of a block and computes their fence. Returns `None` if the block is malformed.
fn validate_rows(bytes: &[u8; BLOCK_BYTES]) -> Option<Fence> {
    let rows_count = usize::from(u16_at(bytes, 4));
    let restarts_count = rows_count.checked_sub(1)? / RESTART_ROWS;
    let end = usize::from(u16_at(bytes, 6));
    if end + 2 * restarts_count > BLOCK_BYTES {
        return None;
    }
    let mut at = RowPosition::restart(bytes, 0);
    let mut fence: Option<Fence> = None;
    for index in 0..rows_count {
        if index.is_multiple_of(RESTART_ROWS) && RowPosition::restart(bytes, index / RESTART_ROWS).offset != at.offset {
            return None;
        }
        let previous_key = at.row.key;
        let row = at.next(bytes)?;
        if row.check().is_err() || (index > 0 && row.key <= previous_key) {
            return None;
        }
        fence.get_or_insert(Fence::new(row.key)).include(row);
    }
    fence.filter(|_| at.offset == end)
}

/// Builds the blocks of a table, one at a time.
#[derive(Debug)]
pub(crate) struct BlockBuilder {
    /// The header and the rows encoded so far.
    bytes: Vec<u8>,
    restarts: Vec<u16>,
    rows_count: u16,
    previous: Row,
    fence: Fence,
}

impl BlockBuilder {
    pub(crate) fn new() -> Self {
        let mut bytes = Vec::with_capacity(2 * BLOCK_BYTES);
        bytes.resize(HEADER_BYTES, 0);
        Self { bytes, restarts: Vec::new(), rows_count: 0, previous: Row::NONE, fence: Fence::new(Key::MIN) }
    }

    pub(crate) const fn is_empty(&self) -> bool {
        self.rows_count == 0
    }

    /// Appends a row, which must sort after the previous row. Returns false if it does not fit. Any row fits in an
    /// empty block.
    pub(crate) fn push(&mut self, row: &Row) -> bool {
        let is_restart = self.rows_count > 0 && usize::from(self.rows_count).is_multiple_of(RESTART_ROWS);
        let previous = if is_restart { &Row::NONE } else { &self.previous };
        let offset = self.bytes.len();
        encode(row, previous, &mut self.bytes);
        let restarts_count = self.restarts.len() + usize::from(is_restart);
        if self.bytes.len() + 2 * restarts_count > BLOCK_BYTES {
            self.bytes.truncate(offset);
            return false;
        }
        if is_restart {
            self.restarts.push(u16::try_from(offset).expect("below 4096"));
        }
        if self.is_empty() {
            self.fence = Fence::new(row.key);
        }
        self.fence.include(row);
        self.rows_count += 1;
        self.previous = *row;
        true
    }

    /// Appends the finished block to `out` and starts a new one.
    pub(crate) fn finish(&mut self, table: TableId, number: u32, out: &mut Vec<u8>) -> Fence {
        assert!(!self.is_empty(), "a block has a row");
        let end = u16::try_from(self.bytes.len()).expect("at most 4096");
        self.bytes[4..6].copy_from_slice(&self.rows_count.to_le_bytes());
        self.bytes[6..8].copy_from_slice(&end.to_le_bytes());
        self.bytes.resize(BLOCK_BYTES - 2 * self.restarts.len(), 0);
        for restart in self.restarts.iter().rev() {
            self.bytes.extend_from_slice(&restart.to_le_bytes());
        }
        let crc = crc(table, number, &self.bytes[4..]);
        self.bytes[..4].copy_from_slice(&crc.to_le_bytes());
        out.extend_from_slice(&self.bytes);
        let fence = self.fence;
        *self = Self::new();
        fence
    }
}

/// Computes a block's checksum. It covers the table ID and the block number, so a misplaced block fails verification.
fn crc(table: TableId, number: u32, bytes: &[u8]) -> u32 {
    let seed = crc32c::crc32c_append(crc32c::crc32c(&table.0.to_le_bytes()), &number.to_le_bytes());
    crc32c::crc32c_append(seed, bytes)
}

const HEADER_BYTES: usize = 8;
/// Number of rows between restart points.
const RESTART_ROWS: usize = 32;

#[cfg(test)]
mod tests {
    use model::{GroupId, StreamId};

    use super::*;

    fn row(seq_num: u64) -> Row {
        let key = Key { group: GroupId(1), stream: StreamId(1), first_seq_num: seq_num };
        Row {
            key,
            end_seq_num: seq_num + 1,
            span_bytes: 9,
            frames_bytes: 9,
            frames_count: 1,
            records_count: 1,
            ..Row::NONE
        }
    }

    /// Encodes rows into a block without validating them.
    fn block(rows: impl IntoIterator<Item = Row>) -> (Vec<u8>, Fence) {
        let mut builder = BlockBuilder::new();
        let mut bytes = Vec::new();
        assert!(rows.into_iter().all(|row| builder.push(&row)));
        let fence = builder.finish(TableId(1), 0, &mut bytes);
        (bytes, fence)
    }

    fn is_parsable(rows: impl IntoIterator<Item = Row>) -> bool {
        let (bytes, fence) = block(rows);
        Block::parse(TableId(1), 0, &bytes, Some(&fence)).is_ok()
    }

    #[test]
    fn invalid_rows_are_rejected_despite_a_valid_checksum() {
        let interval = RESTART_ROWS as u64;
        assert!(is_parsable((0..=interval).map(row)));
        assert!(!is_parsable((0..interval).map(row).chain([row(interval - 1)])), "duplicate key");
        assert!(!is_parsable((1..=interval).map(row).chain([row(0)])), "out of order");
        assert!(!is_parsable([row(0), Row { frames_count: 0, ..row(1) }]), "invalid row");
    }

    #[test]
    fn block_that_does_not_match_its_fence_is_rejected() {
        let (bytes, fence) = block([row(3), row(4)]);
        let parse = |fence| Block::parse(TableId(1), 0, &bytes, Some(&fence)).is_ok();
        let mut later = fence;
        let mut newer = fence;
        later.max_timestamp = 1;
        newer.max_arrived_s = 1;
        assert!(parse(fence));
        assert!(!parse(later));
        assert!(!parse(newer));
        assert!(!parse(Fence::new(row(2).key)));
    }
}
