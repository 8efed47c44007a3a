//! The manifest: the list of a log's tables, its encoding (docs/contributors/formats.md), and the compaction policy.
//!
//! Tables are ordered by the files that they reference, and no two tables share a file. Compaction is tiered: the table
//! of one segment has level 0, and eight adjacent tables of one level merge into one table of the next level. Each
//! level therefore has at most about seven tables, and there are log8(n) levels.
//!
//! ```text
//! 0 magic "MRTABS01" | 8 crc u32 (over all following bytes) | 12 version u32 | 16 next id u64 | 24 tables u32 | table*
//! table   id u64 | level u32 | blocks u32 | rows u64 | files u32 | footer_crc u32 | first file u64 | last file u64
//!         | first key | last key                                                    88 bytes
//! ```

use std::error::Error;
use std::fmt;
use std::ops::RangeInclusive;

use crate::footer::{
    BLOCK_BYTES, BLOCKS_MAX, FILES_MAX, FOOTER_BYTES, Footer, KEY_BYTES, TableDecodeError, TableId, VERSION, key_at,
    put_key, put_u32, put_u64, tail_bytes, u32_at, u64_at,
};
use crate::row::{FileId, Key};

/// The manifest entry of a table. It suffices to locate the table's tail and to verify the table's identity.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct TableInfo {
    /// The table's ID.
    pub id: TableId,
    /// The compaction level: the number of times that the rows have been merged.
    pub level: u32,
    /// Number of blocks. The blocks are at the start of the table.
    pub blocks_count: u32,
    /// Number of rows.
    pub rows_count: u64,
    /// Number of files that the table references.
    pub files_count: u32,
    /// The checksum of the footer, which covers everything except the blocks.
    pub footer_crc: u32,
    /// The lowest referenced file.
    pub first_file: FileId,
    /// The highest referenced file.
    pub last_file: FileId,
    /// The key of the first row.
    pub first_key: Key,
    /// The key of the last row.
    pub last_key: Key,
}

impl TableInfo {
    pub(crate) const fn new(footer: &Footer, footer_crc: u32, first_file: FileId, last_file: FileId) -> Self {
        Self {
            id: footer.id,
            level: footer.level,
            blocks_count: footer.blocks_count,
            rows_count: footer.rows_count,
            files_count: footer.files_count,
            footer_crc,
            first_file,
            last_file,
            first_key: footer.first_key,
            last_key: footer.last_key,
        }
    }

    /// Returns the offset of the tail, which follows the blocks and is the input of [`crate::Table::open`].
    #[must_use]
    pub const fn tail_offset(&self) -> u64 {
        self.blocks_count as u64 * BLOCK_BYTES as u64
    }

    /// Returns the size of the table in bytes, a multiple of 4096.
    #[must_use]
    pub const fn image_bytes(&self) -> u64 {
        self.tail_offset() + tail_bytes(self.blocks_count, self.files_count)
    }

    /// Verifies the tail in consecutive pieces of whole blocks, starting with a `crc` of 0. `offset` is that of the
    /// piece in the table. Only the last piece can yield false.
    #[must_use]
    pub fn verify_tail_piece(&self, offset: u64, piece: &[u8], crc: &mut u32) -> bool {
        if offset + (piece.len() as u64) < self.image_bytes() {
            *crc = crc32c::crc32c_append(*crc, piece);
            return true;
        }
        Footer::decode(piece).is_ok_and(|(footer, footer_crc)| {
            let index_crc = crc32c::crc32c_append(*crc, &piece[..piece.len() - FOOTER_BYTES]);
            (footer_crc, footer.index_crc) == (self.footer_crc, index_crc)
        })
    }

    /// Returns the range of files that the table may reference.
    #[must_use]
    pub const fn files(&self) -> RangeInclusive<FileId> {
        self.first_file..=self.last_file
    }

    pub(crate) fn shares_files(&self, files: &RangeInclusive<FileId>) -> bool {
        self.first_file <= *files.end() && *files.start() <= self.last_file
    }

    fn encode(&self, out: &mut Vec<u8>) {
        put_u64(out, self.id.0);
        put_u32(out, self.level);
        put_u32(out, self.blocks_count);
        put_u64(out, self.rows_count);
        put_u32(out, self.files_count);
        put_u32(out, self.footer_crc);
        put_u64(out, self.first_file.0);
        put_u64(out, self.last_file.0);
        put_key(out, &self.first_key);
        put_key(out, &self.last_key);
    }

    fn decode(bytes: &[u8]) -> Self {
        Self {
            id: TableId(u64_at(bytes, 0)),
            level: u32_at(bytes, 8),
            blocks_count: u32_at(bytes, 12),
            rows_count: u64_at(bytes, 16),
            files_count: u32_at(bytes, 24),
            footer_crc: u32_at(bytes, 28),
            first_file: FileId(u64_at(bytes, 32)),
            last_file: FileId(u64_at(bytes, 40)),
            first_key: key_at(bytes, 48),
            last_key: key_at(bytes, 48 + KEY_BYTES),
        }
    }
}

/// An immutable list of the tables of a log. An edit produces a new manifest, which takes effect once it is durable.
///
/// Invariant: `tables` are ordered by file and share no file, and their IDs are unique and less than `next_id`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Manifest {
    next_id: u64,
    tables: Vec<TableInfo>,
}

/// An atomic change to a manifest. For example, a merge adds one table and removes eight.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ManifestEdit {
    /// The tables to add.
    pub add: Vec<TableInfo>,
    /// The tables to remove.
    pub remove: Vec<TableId>,
}

/// The reason why an edit was rejected.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ManifestEditError {
    /// A table to remove is not in the manifest.
    Missing(TableId),
    /// The ID of a new table has been used before.
    DuplicateId(TableId),
    /// The file range of a new table is empty or overlaps that of another table.
    SharesFiles(TableId),
}

impl fmt::Display for ManifestEditError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Missing(id) => write!(f, "table {} is not in the manifest", id.0),
            Self::DuplicateId(id) => write!(f, "table ID {} has already been used", id.0),
            Self::SharesFiles(id) => write!(f, "the file range of table {} is empty or overlaps another table", id.0),
        }
    }
}

impl Error for ManifestEditError {}

/// Tables to merge.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct MergePlan {
    /// Adjacent tables, oldest first.
    pub inputs: Vec<TableId>,
    /// The level of the output table.
    pub level: u32,
}

impl Default for Manifest {
    fn default() -> Self {
        Self { next_id: 1, tables: Vec::new() }
    }
}

impl Manifest {
    /// Returns the tables, ordered by file from oldest to newest.
    #[must_use]
    pub fn tables(&self) -> &[TableInfo] {
        &self.tables
    }

    /// Returns the lowest ID above all IDs that any manifest has listed. Table files from this ID on are orphans and
    /// are deleted at startup.
    #[must_use]
    pub const fn next_id(&self) -> TableId {
        TableId(self.next_id)
    }

    /// Returns the manifest that results from `edit`.
    ///
    /// # Errors
    ///
    /// Fails if a removed table is missing, or if an added table reuses an ID or overlaps another table.
    pub fn with_edit(&self, edit: &ManifestEdit) -> Result<Self, ManifestEditError> {
        let mut tables = self.tables.clone();
        for id in &edit.remove {
            let at = tables.iter().position(|table| table.id == *id).ok_or(ManifestEditError::Missing(*id))?;
            tables.remove(at);
        }
        let mut next_id = self.next_id;
        for table in &edit.add {
            if table.id.0 < self.next_id || edit.add.iter().filter(|other| other.id == table.id).count() > 1 {
                return Err(ManifestEditError::DuplicateId(table.id));
            }
            let files = table.files();
            if files.is_empty() || tables.iter().any(|other| other.shares_files(&files)) {
                return Err(ManifestEditError::SharesFiles(table.id));
            }
            next_id = next_id.max(table.id.0.saturating_add(1));
            tables.insert(tables.partition_point(|other| other.first_file < table.first_file), *table);
        }
        Ok(Self { next_id, tables })
    }

    /// Selects the oldest eight adjacent tables of the lowest level that has eight, skipping tables that are already
    /// being merged.
    #[must_use]
    pub fn next_merge(&self, is_busy: impl Fn(TableId) -> bool) -> Option<MergePlan> {
        let is_mergeable = |run: &&[TableInfo]| {
            let is_one_level = run.iter().all(|table| table.level == run[0].level && !is_busy(table.id));
            let blocks_count = run.iter().map(|table| table.blocks_count as usize).sum::<usize>();
            let files_count = run.iter().map(|table| table.files_count as usize).sum::<usize>();
            // The encoded size of a row depends on its neighbours. Half the block limit leaves enough margin for that.
            is_one_level && blocks_count <= BLOCKS_MAX / 2 && files_count <= FILES_MAX
        };
        let run = self.tables.windows(MERGE_TABLES).filter(is_mergeable).min_by_key(|run| run[0].level)?;
        Some(MergePlan { inputs: run.iter().map(|table| table.id).collect(), level: run[0].level + 1 })
    }

    /// Returns the tables whose files have all been deleted. These tables can be removed without a merge.
    pub fn obsolete_tables(
        &self,
        mut has_any: impl FnMut(RangeInclusive<FileId>) -> bool,
    ) -> impl Iterator<Item = TableId> {
        self.tables.iter().filter(move |table| !has_any(table.files())).map(|table| table.id)
    }

    /// Encodes the manifest.
    #[must_use]
    pub fn encode(&self) -> Vec<u8> {
        let mut out = Vec::with_capacity(HEADER_BYTES + self.tables.len() * TABLE_BYTES);
        out.extend_from_slice(MAGIC);
        put_u32(&mut out, 0);
        put_u32(&mut out, VERSION);
        put_u64(&mut out, self.next_id);
        put_u32(&mut out, u32::try_from(self.tables.len()).expect("the table count fits in u32"));
        self.tables.iter().for_each(|table| table.encode(&mut out));
        let crc = crc32c::crc32c(&out[12..]);
        out[8..12].copy_from_slice(&crc.to_le_bytes());
        out
    }

    /// Decodes a manifest.
    ///
    /// # Errors
    ///
    /// Fails if the bytes are corrupt or have an unsupported version.
    pub fn decode(bytes: &[u8]) -> Result<Self, TableDecodeError> {
        if bytes.len() < HEADER_BYTES || bytes[..8] != *MAGIC || u32_at(bytes, 8) != crc32c::crc32c(&bytes[12..]) {
            return Err(TableDecodeError::Corrupt("table manifest checksum mismatch"));
        }
        if u32_at(bytes, 12) != VERSION {
            return Err(TableDecodeError::UnsupportedVersion(u32_at(bytes, 12)));
        }
        let tables = &bytes[HEADER_BYTES..];
        if tables.len() as u64 != u64::from(u32_at(bytes, 24)) * TABLE_BYTES as u64 {
            return Err(TableDecodeError::Corrupt("table manifest length does not match its table count"));
        }
        let all = ManifestEdit { add: tables.chunks(TABLE_BYTES).map(TableInfo::decode).collect(), remove: Vec::new() };
        let manifest = Self { next_id: 0, tables: Vec::new() };
        let next_id = u64_at(bytes, 16);
        match manifest.with_edit(&all) {
            Ok(manifest) if manifest.next_id <= next_id && manifest.tables == all.add => {
                Ok(Self { next_id, ..manifest })
            }
            Ok(_) | Err(_) => Err(TableDecodeError::Corrupt("table manifest is inconsistent")),
        }
    }
}

/// Number of input tables of a merge.
pub const MERGE_TABLES: usize = 8;
const MAGIC: &[u8; 8] = b"MRTABS01";
const HEADER_BYTES: usize = 28;
const TABLE_BYTES: usize = 48 + 2 * KEY_BYTES;

#[cfg(test)]
mod tests {
    use super::*;

    fn table(id: u64, level: u32, first_file: u64, last_file: u64) -> TableInfo {
        TableInfo {
            id: TableId(id),
            level,
            blocks_count: 1,
            rows_count: 1,
            files_count: 1,
            footer_crc: 0,
            first_file: FileId(first_file),
            last_file: FileId(last_file),
            first_key: Key::MIN,
            last_key: Key::MIN,
        }
    }

    fn apply_edit(manifest: &Manifest, add: &[TableInfo], remove: &[u64]) -> Result<Manifest, ManifestEditError> {
        manifest.with_edit(&ManifestEdit { add: add.to_vec(), remove: remove.iter().copied().map(TableId).collect() })
    }

    /// Returns a manifest with one single-file table for each of `levels`.
    fn manifest_with_levels(levels: &[u32]) -> Manifest {
        let tables: Vec<_> = (1..).zip(levels).map(|(id, level)| table(id, *level, 10 * id, 10 * id)).collect();
        apply_edit(&Manifest::default(), &tables, &[]).unwrap()
    }

    #[test]
    fn edit_is_applied_atomically_or_rejected() {
        let three = manifest_with_levels(&[0, 0, 0]);
        assert_eq!(three.next_id(), TableId(4));
        let merged = apply_edit(&three, &[table(4, 1, 10, 20)], &[1, 2]).unwrap();
        assert_eq!(merged.tables().iter().map(|table| table.id.0).collect::<Vec<_>>(), [4, 3]);
        for (add, remove, expected) in [
            (vec![], vec![9], ManifestEditError::Missing(TableId(9))),
            (vec![], vec![1, 1], ManifestEditError::Missing(TableId(1))),
            (vec![table(3, 0, 99, 99)], vec![3], ManifestEditError::DuplicateId(TableId(3))),
            (vec![table(5, 0, 99, 99), table(5, 0, 100, 100)], vec![], ManifestEditError::DuplicateId(TableId(5))),
            (vec![table(5, 0, 20, 25)], vec![1], ManifestEditError::SharesFiles(TableId(5))),
            (vec![table(5, 0, 5, 15)], vec![2], ManifestEditError::SharesFiles(TableId(5))),
            (vec![table(5, 0, 98, 99), table(6, 0, 99, 99)], vec![], ManifestEditError::SharesFiles(TableId(6))),
            (vec![table(5, 0, 99, 98)], vec![], ManifestEditError::SharesFiles(TableId(5))),
        ] {
            assert_eq!(apply_edit(&three, &add, &remove), Err(expected));
        }
    }

    #[test]
    fn the_oldest_eight_of_the_lowest_level_are_merged() {
        let next = |levels: &[u32], busy: &[u64]| {
            let plan = manifest_with_levels(levels).next_merge(|id| busy.contains(&id.0))?;
            Some((plan.inputs[0].0, plan.inputs.len(), plan.level))
        };
        assert_eq!(next(&[0; 7], &[]), None);
        assert_eq!(next(&[0; 8], &[]), Some((1, 8, 1)));
        assert_eq!(next(&[0; 17], &[]), Some((1, 8, 1)));
        assert_eq!(next(&[0; 17], &[1, 2, 3, 4, 5, 6, 7, 8]), Some((9, 8, 1)), "while the first eight are merged");
        assert_eq!(next(&[0; 15], &[1, 2, 3, 4, 5, 6, 7, 8]), None);
        assert_eq!(next(&[2, 1, 1, 1, 1, 1, 1, 1, 1, 0, 0], &[]), Some((2, 8, 2)));
        assert_eq!(next(&[1, 1, 1, 1, 1, 1, 1, 1, 0, 0, 0, 0, 0, 0, 0, 0], &[]), Some((9, 8, 1)));
        assert_eq!(next(&[0, 0, 0, 0, 1, 0, 0, 0, 0], &[]), None, "neighbours only");
    }

    #[test]
    fn tables_without_remaining_files_are_obsolete() {
        let manifest = manifest_with_levels(&[0, 0, 0]);
        let obsolete: Vec<_> = manifest.obsolete_tables(|files| files.contains(&FileId(20))).collect();
        assert_eq!(obsolete, [TableId(1), TableId(3)]);
    }

    #[test]
    fn inconsistent_manifest_is_rejected() {
        let mut manifest = manifest_with_levels(&[0, 0]);
        manifest.tables[1].first_file = FileId(1);
        assert!(matches!(Manifest::decode(&manifest.encode()), Err(TableDecodeError::Corrupt(_))));
        let mut manifest = manifest_with_levels(&[0, 0]);
        manifest.tables.swap(0, 1);
        assert!(matches!(Manifest::decode(&manifest.encode()), Err(TableDecodeError::Corrupt(_))));
        let mut manifest = manifest_with_levels(&[0, 0]);
        manifest.next_id = 2;
        assert!(matches!(Manifest::decode(&manifest.encode()), Err(TableDecodeError::Corrupt(_))));
        assert_eq!(Manifest::decode(&Manifest::default().encode()), Ok(Manifest::default()));
    }
}
