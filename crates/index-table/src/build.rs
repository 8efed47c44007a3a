//! Streaming table builder. It keeps only the current block, the fences and the per-file statistics in memory.

use std::collections::BTreeMap;
use std::error::Error;
use std::fmt;

use crate::block::BlockBuilder;
use crate::footer::{
    BLOCK_BYTES, BLOCKS_MAX, FILES_MAX, FOOTER_BYTES, Fence, FileStats, Footer, TableId, TableSummary, tail_bytes,
};
use crate::manifest::TableInfo;
use crate::row::{FileId, InvalidRow, Key, Row};

/// Builds a table from sorted rows.
#[derive(Debug)]
pub struct TableBuilder {
    id: TableId,
    level: u32,
    block: BlockBuilder,
    last_key: Option<Key>,
    rows_count: u64,
    fences: Vec<Fence>,
    files: BTreeMap<FileId, FileStats>,
    summary: TableSummary,
    /// Finished blocks that have not been taken yet.
    out: Vec<u8>,
}

/// The result of finishing a table.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct BuiltTable {
    /// The table's manifest entry.
    pub info: TableInfo,
    /// The rest of the table: all bytes that [`TableBuilder::take`] has not returned.
    pub bytes: Vec<u8>,
}

/// The reason why a row was rejected. The builder is unchanged.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum AddRowError {
    /// The row does not sort after the previous row.
    Unsorted,
    /// The row is invalid.
    Invalid(InvalidRow),
    /// The table has reached the maximum number of blocks or referenced files.
    Full,
}

impl fmt::Display for AddRowError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Unsorted => f.write_str("table rows are out of order"),
            Self::Invalid(error) => error.fmt(f),
            Self::Full => f.write_str("table has reached its size limit"),
        }
    }
}

impl Error for AddRowError {}

impl TableBuilder {
    /// Starts an empty table.
    #[must_use]
    pub fn new(id: TableId, level: u32) -> Self {
        Self {
            id,
            level,
            block: BlockBuilder::new(),
            last_key: None,
            rows_count: 0,
            fences: Vec::new(),
            files: BTreeMap::new(),
            summary: TableSummary::EMPTY,
            out: Vec::new(),
        }
    }

    /// Replaces the level that [`TableBuilder::new`] received.
    pub const fn set_level(&mut self, level: u32) {
        self.level = level;
    }

    /// Appends a row.
    ///
    /// # Errors
    ///
    /// Fails if the row is invalid or out of order, or if the table is full.
    pub fn push(&mut self, row: &Row) -> Result<(), AddRowError> {
        row.check().map_err(AddRowError::Invalid)?;
        if self.last_key.is_some_and(|last| row.key <= last) {
            return Err(AddRowError::Unsorted);
        }
        let is_full = self.fences.len() + 1 >= BLOCKS_MAX
            || (self.files.len() == FILES_MAX && !self.files.contains_key(&row.location.file));
        if is_full {
            return Err(AddRowError::Full);
        }
        if !self.block.push(row) {
            self.finish_block();
            let fits = self.block.push(row);
            assert!(fits, "any row fits in an empty block");
        }
        self.last_key = Some(row.key);
        self.rows_count += 1;
        self.summary.include(row);
        self.files.entry(row.location.file).or_insert(FileStats::new(row.location.file)).include(row);
        Ok(())
    }

    /// Records that the table covers `file`, even if no row points into that file.
    pub fn cover_file(&mut self, file: FileId) {
        if self.files.len() < FILES_MAX {
            self.files.entry(file).or_insert(FileStats::new(file));
        }
    }

    /// Removes and returns the blocks finished since the last call. They follow the previously returned blocks in the
    /// table.
    #[must_use]
    pub fn take(&mut self) -> Vec<u8> {
        std::mem::take(&mut self.out)
    }

    /// Finishes the table. Returns `None` if it has no rows, because a table cannot be empty.
    #[must_use]
    pub fn finish(mut self) -> Option<BuiltTable> {
        let last_key = self.last_key?;
        self.finish_block();
        let index_start = self.out.len();
        for fence in &self.fences {
            fence.encode(&mut self.out);
        }
        for tally in self.files.values() {
            tally.encode(&mut self.out);
        }
        let blocks_count = u32::try_from(self.fences.len()).expect("at most BLOCKS_MAX");
        let files_count = u32::try_from(self.files.len()).expect("at most FILES_MAX");
        let tail_bytes = tail_bytes(blocks_count, files_count);
        let tail_len = usize::try_from(tail_bytes).expect("the tail fits in memory");
        self.out.resize(index_start + tail_len - FOOTER_BYTES, 0);
        let footer = Footer {
            id: self.id,
            level: self.level,
            blocks_count,
            rows_count: self.rows_count,
            image_bytes: u64::from(blocks_count) * BLOCK_BYTES as u64 + tail_bytes,
            files_count,
            index_crc: crc32c::crc32c(&self.out[index_start..]),
            first_key: self.fences[0].first_key(),
            last_key,
            summary: self.summary,
        };
        let (bytes, crc) = footer.encode();
        self.out.extend_from_slice(&bytes);
        let first_file = self.files.first_key_value()?;
        let last_file = self.files.last_key_value()?;
        let info = TableInfo::new(&footer, crc, *first_file.0, *last_file.0);
        Some(BuiltTable { info, bytes: self.out })
    }

    fn finish_block(&mut self) {
        let number = u32::try_from(self.fences.len()).expect("at most BLOCKS_MAX");
        self.fences.push(self.block.finish(self.id, number, &mut self.out));
    }
}
