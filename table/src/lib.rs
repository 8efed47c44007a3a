//! Immutable sorted tables of where records are in a log: the index of a stream that has left memory.
//!
//! A [`Row`] stands for frames of one stream that lie close together in one file. [`Builder`] makes a table of sorted rows,
//! [`Table`] is what memory keeps of one (a fence for each block of 4 KiB), [`Set`] is all tables of a log with the
//! [`Manifest`] that says so, [`Lookup`] finds a stream's rows in them, [`Merge`] makes one table of several, [`BlockCache`]
//! keeps the blocks that are asked for again.
//!
//! Everything here decides and nothing waits. Who wants a row says which blocks it has; the answer is a row, or the
//! [`BlockAt`] to fetch before asking again:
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
//!     place: Place { file: FileId(3), offset: 4160 + 200 * seq_num },
//!     span_bytes: 1500,
//!     frames_bytes: 1500,
//!     frames_count: 1,
//!     records_count: 10,
//!     metered_bytes: 900,
//!     arrived_s: 1_767_225_600,
//! };
//!
//! // A segment is sealed: its rows become a file.
//! let mut set = Set::default();
//! let mut builder = Builder::new(set.manifest().next_id(), 0);
//! for seq_num in (0..1000).step_by(10) {
//!     builder.push(&row(seq_num))?;
//! }
//! let Built { info, bytes: file } = builder.finish().expect("it has rows");
//!
//! // The list of tables is in force once it is durable; so it is after a start, with the tables that it names.
//! let manifest = set.manifest().with(&Edit { add: vec![info], remove: vec![] })?;
//! let manifest = Manifest::decode(&manifest.encode())?;
//! let tail = usize::try_from(info.tail_offset())?;
//! set.install(manifest, [Table::open(&file[tail..])?])?;
//!
//! // A read from a timestamp on.
//! let seek = Seek { group, stream, from_seq_num: 0, goal: Goal::Timestamp(555_000) };
//! let mut cache = BlockCache::new(64 << 20);
//! let mut lookup = set.lookup(seek, FileId(3)..=FileId(3));
//! let mut looks_left = 1000;
//! let found = loop {
//!     match lookup.step(|at| cache.get(at), |row| row.place.file >= FileId(2), &mut looks_left) {
//!         Step::Need(at) => {
//!             let table = set.table(at.table).expect("it is searched");
//!             let start = usize::try_from(table.offset(at.block))?;
//!             cache.insert(at, table.block(at.block, &file[start..start + BLOCK_BYTES])?);
//!         }
//!         found @ (Step::Found(_) | Step::Nothing | Step::Paused) => break found,
//!     }
//! };
//! assert_eq!(found, Step::Found(row(550)));
//! # Ok::<(), Box<dyn std::error::Error>>(())
//! ```
//!
//! A cache may have let go of a block before it is asked for: who waits for one keeps it until the next step.
//!
//! **The law of moved rows.** Rows of a stream overlap only where records were written again elsewhere: rows of the copies
//! have a greater place, each covers numbers of one older row only, and together they cover all of it that is not trimmed.
//! So of two rows that cover a number any whose file exists may be read, and of two with the same key the one with the
//! greater place stands for both. A replica that has got records a second time, in other pieces, has left rows beside those which overlap
//! in any way and are as true: [`Lookup::looking_back`] finds what one of them hides.

#![forbid(unsafe_code)]

mod block;
mod build;
mod cache;
mod coding;
mod cursor;
mod layout;
mod lookup;
mod manifest;
mod merge;
mod row;
mod seek;
mod set;
mod table;

pub use block::{Block, Rows};
pub use build::{Builder, Built, NotAdded};
pub use cache::BlockCache;
pub use cursor::{BlockAt, Step};
pub use layout::{BLOCK_BYTES, FileTally, Summary, TableId, Unreadable};
pub use lookup::Lookup;
pub use manifest::{BadEdit, Edit, MERGE_TABLES, Manifest, MergePlan, TableInfo};
pub use merge::{Merge, Progress, Union};
pub use row::{BadRow, FileId, Key, Place, Row};
pub use seek::{Goal, Seek};
pub use set::{NotInstalled, Set};
pub use table::Table;
