//! The in-memory part of a table: 32 bytes per block and per file, enough to find the block for any key.

use crate::block::Block;
use crate::footer::{
    BLOCK_BYTES, FOOTER_BYTES, Fence, FileStats, Footer, INDEX_ENTRY_BYTES, TableDecodeError, TableSummary, tail_bytes,
};
use crate::manifest::TableInfo;
use crate::row::{FileId, Key};
use crate::seek::Seek;

/// The metadata of a table. Its blocks are fetched separately.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Table {
    info: TableInfo,
    summary: TableSummary,
    /// One fence per block, in key order. Empty if the tail is lost.
    fences: Box<[Fence]>,
    /// Statistics per file, in file order.
    files: Box<[FileStats]>,
}

impl Table {
    /// Parses a suffix of a table that includes at least the tail, which is the range from [`TableInfo::tail_offset`]
    /// to [`TableInfo::image_bytes`].
    ///
    /// # Errors
    ///
    /// Fails if the tail is corrupt or has an unsupported version.
    pub fn open(tail: &[u8]) -> Result<Self, TableDecodeError> {
        let (footer, crc) = Footer::decode(tail)?;
        let tail_bytes = tail_bytes(footer.blocks_count, footer.files_count);
        let expected_bytes = u64::from(footer.blocks_count) * BLOCK_BYTES as u64 + tail_bytes;
        let start = usize::try_from(tail_bytes).ok().and_then(|bytes| tail.len().checked_sub(bytes));
        let Some(start) = start.filter(|_| footer.image_bytes == expected_bytes) else {
            return Err(TableDecodeError::Corrupt("table is truncated"));
        };
        let index = &tail[start..tail.len() - FOOTER_BYTES];
        if crc32c::crc32c(index) != footer.index_crc {
            return Err(TableDecodeError::Corrupt("table index checksum mismatch"));
        }
        let (fences, rest) = index.split_at(footer.blocks_count as usize * INDEX_ENTRY_BYTES);
        let files = &rest[..footer.files_count as usize * INDEX_ENTRY_BYTES];
        let fences: Box<[_]> = fences.chunks(INDEX_ENTRY_BYTES).map(Fence::decode).collect();
        let files: Box<[_]> = files.chunks(INDEX_ENTRY_BYTES).map(FileStats::decode).collect();
        let is_sorted =
            fences.is_sorted_by(|a, b| a.first_key() < b.first_key()) && files.is_sorted_by(|a, b| a.file < b.file);
        let rows_count = files.iter().try_fold(0u64, |sum, stats| sum.checked_add(stats.rows_count));
        match (&*fences, &*files) {
            ([first, .., last] | [first @ last], [first_file, .., last_file] | [first_file @ last_file])
                if is_sorted
                    && first.first_key() == footer.first_key
                    && last.first_key() <= footer.last_key
                    && rows_count == Some(footer.rows_count) =>
            {
                let info = TableInfo::new(&footer, crc, first_file.file, last_file.file);
                Ok(Self { info, summary: footer.summary, fences, files })
            }
            _ => Err(TableDecodeError::Corrupt("table index is inconsistent with the footer")),
        }
    }

    /// Returns a table whose tail is lost. Its intact blocks can be read, but a search must read them all in order.
    ///
    /// `files` are the files that its rows may point into, in order. Each counts as having one row.
    #[must_use]
    pub fn without_tail(info: TableInfo, files: impl IntoIterator<Item = FileId>) -> Self {
        let files = files.into_iter().map(|file| FileStats { rows_count: 1, ..FileStats::new(file) }).collect();
        Self { info, summary: TableSummary::EMPTY, fences: Box::default(), files }
    }

    /// Returns false for the result of [`Self::without_tail`].
    #[must_use]
    pub const fn has_tail(&self) -> bool {
        !self.fences.is_empty()
    }

    /// Returns the table's manifest entry.
    #[must_use]
    pub const fn info(&self) -> &TableInfo {
        &self.info
    }

    /// Returns statistics over all rows.
    #[must_use]
    pub const fn summary(&self) -> &TableSummary {
        &self.summary
    }

    /// Returns the statistics for each referenced file, in file order.
    #[must_use]
    pub fn files(&self) -> &[FileStats] {
        &self.files
    }

    /// Returns the memory used by this value, in bytes.
    #[must_use]
    pub fn memory_bytes(&self) -> usize {
        size_of::<Self>() + size_of_val(&*self.fences) + size_of_val(&*self.files)
    }

    /// Returns the byte offset of a block within the table. A block is [`BLOCK_BYTES`] long.
    #[must_use]
    pub fn offset(&self, block: u32) -> u64 {
        assert!(block < self.info.blocks_count, "block number is within the table");
        u64::from(block) * BLOCK_BYTES as u64
    }

    /// Verifies and parses a block.
    ///
    /// # Errors
    ///
    /// Fails if the bytes are corrupt or belong to another block.
    pub fn block(&self, number: u32, bytes: &[u8]) -> Result<Block, TableDecodeError> {
        if number >= self.info.blocks_count {
            return Err(TableDecodeError::Corrupt("table block number is out of range"));
        }
        Block::parse(self.info.id, number, bytes, self.fences.get(number as usize))
    }

    /// Returns the block that contains the last row not greater than `key`, or the first block if there is no such row.
    /// If that row belongs to another stream, the table has no earlier row of the key's stream.
    #[must_use]
    pub fn search(&self, key: &Key) -> u32 {
        let at = self.fences.partition_point(|fence| fence.first_key() <= *key).saturating_sub(1);
        u32::try_from(at).expect("the block count fits in u32")
    }

    /// Returns the first block, starting at `from`, that may contain a match for `seek`.
    pub(crate) fn next_matching_block(&self, from: u32, seek: &Seek) -> Option<u32> {
        if !self.has_tail() {
            return (from < self.info.blocks_count).then_some(from);
        }
        let stream_end = Key { first_seq_num: u64::MAX, ..seek.key() };
        let fences = self.fences.get(from as usize..)?.iter().take_while(|fence| fence.first_key() <= stream_end);
        (from..).zip(fences).find(|(_, fence)| seek.may_match_block(fence)).map(|(number, _)| number)
    }
}
