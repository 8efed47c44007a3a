//! The on-disk record index: immutable sorted tables, similar to the SSTables of an LSM tree
//! (docs/contributors/design/log.md#index-tables).
//!
//! A [`Row`] locates frames of one stream that are close together in one file.
//!
//! - [`TableBuilder`] builds a table from sorted rows.
//! - [`Table`] is the in-memory part of a table, with one fence pointer per 4 KiB block.
//! - [`TableSet`] holds all tables of a log, as listed in a [`Manifest`].
//! - [`Lookup`] finds the rows of a stream, and [`Merge`] compacts several tables into one.
//! - [`BlockCache`] caches frequently used blocks.
//!
//! The crate performs no I/O. The caller supplies the blocks that it has, and each step returns either a row or the
//! [`BlockId`] to fetch before the next step:
//!
//! ```
//! use model::{GroupId, StreamId};
//! use table::*;
//!
//! let (group, stream) = (GroupId(1), StreamId(7));
//! let row = |seq_num: u64| Row {
//!     key: Key { group, stream, first_seq_num: seq_num },
//!     end_seq_num: seq_num + 10,
//!     first_timestamp: 1000 * seq_num,
//!     last_timestamp: 1000 * seq_num + 9000,
//!     location: FileOffset { file: FileId(3), offset: 4160 + 200 * seq_num },
//!     span_bytes: 1500,
//!     frames_bytes: 1500,
//!     frames_count: 1,
//!     records_count: 10,
//!     metered_bytes: 900,
//!     arrived_s: 1_767_225_600,
//! };
//!
//! // Build a table from the rows of a sealed segment.
//! let mut set = TableSet::default();
//! let mut builder = TableBuilder::new(set.manifest().next_id(), 0);
//! for seq_num in (0..1000).step_by(10) {
//!     builder.push(&row(seq_num))?;
//! }
//! let BuiltTable { info, bytes: file } = builder.finish().expect("the table has rows");
//!
//! // Install the manifest once it is durable. Recovery does the same with all listed tables.
//! let manifest = set.manifest().with_edit(&ManifestEdit { add: vec![info], remove: vec![] })?;
//! let manifest = Manifest::decode(&manifest.encode())?;
//! let tail = usize::try_from(info.tail_offset())?;
//! set.install(manifest, [Table::open(&file[tail..])?])?;
//!
//! // Seek to a timestamp.
//! let seek = Seek { group, stream, from_seq_num: 0, goal: SeekGoal::Timestamp(555_000) };
//! let mut cache = BlockCache::new(64 << 20);
//! let mut lookup = set.lookup(seek, FileId(3)..=FileId(3));
//! let mut budget = 1000;
//! let found = loop {
//!     match lookup.step(|id| cache.get(id), |row| row.location.file >= FileId(2), &mut budget) {
//!         CursorStep::NeedBlock(id) => {
//!             let table = set.table(id.table).expect("the lookup keeps the table alive");
//!             let start = usize::try_from(table.offset(id.block))?;
//!             cache.insert(id, table.block(id.block, &file[start..start + BLOCK_BYTES])?);
//!         }
//!         found @ (CursorStep::Found(_) | CursorStep::Done | CursorStep::Paused) => break found,
//!     }
//! };
//! assert_eq!(found, CursorStep::Found(row(550)));
//! # Ok::<(), Box<dyn std::error::Error>>(())
//! ```
//!
//! A cache may evict a block before the next step uses it, so the caller must hold a fetched block until that step.
//!
//! # The relocation invariant
//!
//! Rows of a stream overlap only where records were relocated. A relocated row has a greater location than the original
//! row and covers sequence numbers of only that row. Together, the relocated rows cover all untrimmed records of the
//! original. Therefore, if two rows cover a sequence number, either may be read as long as its file exists. If two rows
//! have the same key, the row with the greater location supersedes the other.
//!
//! There are two exceptions. A replica that received the same records twice, split differently, has equally valid rows
//! that overlap arbitrarily. [`Lookup::with_lookback`] finds a row that such rows hide. And a
//! [coalesced](Row::is_coalesced) row stands for several original rows, so no shorter row supersedes it.

#![forbid(unsafe_code)]

mod block;
mod build;
mod cache;
mod cursor;
mod footer;
mod lookup;
mod manifest;
mod merge;
mod row;
mod row_codec;
mod seek;
mod set;
mod table;

pub use block::{Block, BlockRows};
pub use build::{AddRowError, BuiltTable, TableBuilder};
pub use cache::BlockCache;
pub use cursor::{BlockId, CursorStep};
pub use footer::{BLOCK_BYTES, FileStats, TableDecodeError, TableId, TableSummary};
pub use lookup::Lookup;
pub use manifest::{MERGE_TABLES, Manifest, ManifestEdit, ManifestEditError, MergePlan, TableInfo};
pub use merge::{Merge, MergeProgress, MergingCursor};
pub use row::{FileId, FileOffset, InvalidRow, Key, Row};
pub use seek::{Seek, SeekGoal};
pub use set::{MissingTable, TableSet};
pub use table::Table;
