//! Encodes a catalog delta: the changes to a data group since its base catalog started
//! (docs/contributors/design/tier.md#catalogs).
//!
//! ```text
//! delta             header | 2 group | 31 delta | 32 chunk changes+ | 20 keyed* | (9 rows, 33 vacant slots)+ | end
//! 31 delta          index of the base catalog u64 | up_to u64
//! 32 chunk changes  (count u32 | (term u64 | number u32)* removed | is put u8 | [chunk])*
//! 33 vacant slots   slot u32*
//! ```
//!
//! A stream row replaces whichever row the base catalog has in its table slot. Every deletion is explicit: a vacant
//! slot, a keyed row without a value, or a removed chunk.
//!
//! Like a full catalog, a delta is written in pages while entries are applied. A row that it omits had not changed when
//! its turn came, so base catalog and delta together are a full catalog that could have been written at the same time.

pub(crate) mod apply;

use std::ops::Range;

use bytes::Bytes;
use model::FeatureLevel;
use tiering::{Chunk, ChunkId};

use crate::format::checkpoint::{GroupRow, PieceKind, PieceWriter};
use crate::format::chunk::{get_chunk, get_chunk_ids, put_chunk, put_chunk_ids};
use crate::format::codec::{Malformed, Reader, Writer};
use crate::shard::checkpoint::Checkpointer;
use crate::shard::checkpoint::keyed_rows::put_keyed_page;
use crate::shard::checkpoint::rows::{PAGE_SLOTS, PIECE_BYTES};
use crate::shard::groups::group::Group;
use crate::shard::step_budget::{ROW_COST, StepBudget};
use crate::stream::checkpoint_row::put_row_without_index;

/// One change to a group's chunk list. See [`tiering::IndexedChunkList::replace`].
#[derive(Debug)]
pub(crate) struct ChunkChange {
    pub(crate) removed: Vec<ChunkId>,
    pub(crate) put: Option<Chunk>,
}

/// The position of the next page of a delta.
#[derive(Debug)]
pub(crate) enum DeltaCursor {
    /// The group's row.
    Start(Box<GroupRow>),
    /// These changes to the chunk list. Later ones are newer than the group's row.
    Chunks(Range<usize>),
    /// The keyed rows after this key.
    KeyedRows(Option<Bytes>),
    /// The streams after this table slot.
    Streams(Option<u32>),
}

impl DeltaCursor {
    /// Returns the cursor of the first page, which must be encoded in the same step.
    pub(crate) fn start(checkpointer: &Checkpointer, group: &Group) -> Self {
        Self::Start(Box::new(checkpointer.group_row(group)))
    }
}

/// The state from which a delta is encoded. The tables of the group must have recorded their changes since the start of
/// the base catalog.
pub(crate) struct DeltaSource<'a> {
    pub(crate) group: &'a Group,
    pub(crate) level: FeatureLevel,
    pub(crate) base_index: u64,
    pub(crate) chunk_changes: &'a [ChunkChange],
}

impl DeltaSource<'_> {
    /// Encodes a page, and returns it with the next cursor.
    pub(crate) fn encode_page(&self, work: &mut StepBudget, from: DeltaCursor) -> (Bytes, Option<DeltaCursor>) {
        let mut file = PieceWriter::default();
        let next = match from {
            DeltaCursor::Start(row) => {
                file.push(PieceKind::Group, row.encode());
                let mut w = Writer::new();
                w.u64(self.base_index).u64(self.group.applied.tiered.up_to);
                file.push(PieceKind::Delta, w);
                Some(self.put_chunk_changes(work, &mut file, 0..self.chunk_changes.len()))
            }
            DeltaCursor::Chunks(range) => Some(self.put_chunk_changes(work, &mut file, range)),
            DeltaCursor::KeyedRows(after) => {
                let rows = &self.group.applied.keyed_rows;
                let changes = rows.changed.after(after.as_ref()).map(|key| (key.clone(), rows.get(key).cloned()));
                let last = put_keyed_page(work, self.group.id, &mut file, changes);
                Some(last.map_or(DeltaCursor::Streams(None), |last| DeltaCursor::KeyedRows(Some(last))))
            }
            DeltaCursor::Streams(after) => {
                self.put_streams(work, &mut file, after).map(|last| DeltaCursor::Streams(Some(last)))
            }
        };
        (file.finish(), next)
    }

    fn put_chunk_changes(&self, work: &mut StepBudget, file: &mut PieceWriter, mut range: Range<usize>) -> DeltaCursor {
        let mut w = Writer::new();
        while w.len() < PIECE_BYTES
            && let Some(at) = range.next()
        {
            self.chunk_changes[at].put(&mut w);
            work.add(ROW_COST);
        }
        file.push(PieceKind::ChunkChanges, w);
        if range.is_empty() { DeltaCursor::KeyedRows(None) } else { DeltaCursor::Chunks(range) }
    }

    /// Adds the changed table slots that follow `after`. Returns the last one written, or `None` if no more remain.
    fn put_streams(&self, work: &mut StepBudget, file: &mut PieceWriter, after: Option<u32>) -> Option<u32> {
        let streams = &self.group.applied.streams;
        let mut slots = streams.changed.after(after.as_ref()).copied().enumerate().peekable();
        let mut rows = Writer::new();
        let mut rows_count = 0;
        let mut vacant = Writer::new();
        let mut last = None;
        while let Some((_, slot)) = slots.next_if(|(count, _)| *count < PAGE_SLOTS && rows.len() < PIECE_BYTES) {
            if let Some(stream) = streams.in_slot(slot).filter(|stream| !streams.is_purging(stream.basin)) {
                put_row_without_index(&mut rows, stream, self.level);
                rows_count += 1;
            } else {
                vacant.u32(slot);
            }
            work.add(ROW_COST);
            last = Some(slot);
        }
        // A leader writes catalogs only while no row is ahead of its applied index.
        let mut w = Writer::new();
        w.u32(self.group.id.0).u64(self.group.applied_index).u32(rows_count).raw(&rows.finish());
        file.push(PieceKind::Rows, w);
        file.push(PieceKind::VacantSlots, vacant);
        slots.peek().and(last)
    }
}

impl ChunkChange {
    fn put(&self, w: &mut Writer) {
        put_chunk_ids(w, &self.removed);
        w.u8(u8::from(self.put.is_some()));
        self.put.iter().for_each(|chunk| put_chunk(w, chunk));
    }

    fn get(r: &mut Reader<'_>) -> Result<Self, Malformed> {
        let removed = get_chunk_ids(r)?;
        let put = if r.u8()? == 0 { None } else { Some(get_chunk(r)?) };
        Ok(Self { removed, put })
    }
}
