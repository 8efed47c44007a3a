//! Applies a delta to its base catalog. The result is a full catalog, so no other reader needs to know about deltas.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use model::FeatureLevel;
use model::planted_bugs::planted;
use tiering::inventory::{CatalogFormat, CatalogSummary, CorruptInput};
use tiering::{Chunk, IndexedChunkList};

use crate::format::catalog::{self, Deployment};
use crate::format::checkpoint::{GroupRow, PieceKind, PieceWriter, next_piece};
use crate::format::codec::{Malformed, Reader, Writer};
use crate::format::keyed_rows::put_row_changes;
use crate::shard::checkpoint::delta::ChunkChange;
use crate::shard::checkpoint::keyed_rows::get_keyed_rows;
use crate::shard::checkpoint::page::SnapshotPage;
use crate::shard::checkpoint::rows::put_tiered;
use crate::stream::checkpoint_row::get_row;
use crate::stream::table::slot_of;

/// The functions with which the inventory of a tier decodes catalogs.
pub const CATALOG_FORMAT: CatalogFormat = CatalogFormat { summarize: summarize_verified, apply_delta };

/// Like [`catalog::summarize`], but also decodes each piece, because no checksum covers the kind of a piece.
fn summarize_verified(bytes: &[u8]) -> Option<CatalogSummary> {
    let summary = catalog::summarize(bytes)?;
    // The caller refuses a later level, whose pieces may be unknown.
    let is_later = catalog::feature_level(bytes) > FeatureLevel::LATEST;
    (is_later || decode_each_piece(bytes).is_ok()).then_some(summary)
}

fn decode_each_piece(bytes: &[u8]) -> Result<(), Malformed> {
    let group = catalog::group(bytes)?;
    let mut r = Reader::new(catalog::open(bytes)?.1);
    let mut has_group_row = false;
    while !r.is_empty() {
        let start = r.rest();
        let (kind, _) = next_piece(&mut r)?;
        let page = SnapshotPage::decode(&start[..start.len() - r.rest().len()], group)?;
        if kind == PieceKind::Group as u8 {
            if has_group_row || page.group.is_none() {
                return Err(Malformed);
            }
            has_group_row = true;
        }
    }
    Ok(())
}

/// Returns the full catalog that a base catalog and a delta describe together.
pub(crate) fn apply_delta(base: &[u8], delta: &[u8]) -> Result<Bytes, CorruptInput> {
    if catalog::feature_level(delta) > FeatureLevel::LATEST {
        // The caller refuses this level. Reporting corruption would make it fall back to an older catalog.
        return Ok(Bytes::copy_from_slice(delta));
    }
    let delta = Delta::decode(delta).map_err(|_| CorruptInput::Delta)?;
    delta.apply_to(base).map_err(|_| CorruptInput::Base)
}

/// A decoded delta.
struct Delta<'a> {
    deployment: Deployment,
    group: GroupRow,
    base_index: u64,
    tiered_up_to: u64,
    chunk_changes: Vec<ChunkChange>,
    /// The keyed rows and the table slots whose contents in the base catalog are obsolete.
    changed_keys: BTreeSet<Bytes>,
    changed_slots: BTreeSet<u32>,
    /// The payloads of the pieces with keyed rows and with streams.
    keyed_pages: Vec<&'a [u8]>,
    stream_pages: Vec<&'a [u8]>,
}

impl<'a> Delta<'a> {
    fn decode(delta: &'a [u8]) -> Result<Self, Malformed> {
        let summary = catalog::summarize(delta).ok_or(Malformed)?;
        let deployment = Deployment {
            groups_count: summary.groups_count as usize,
            segment_bytes: summary.segment_bytes.ok_or(Malformed)?,
            feature_level: catalog::feature_level(delta),
        };
        let mut r = Reader::new(catalog::open(delta)?.1);
        let group = GroupRow::decode(expect_piece(&mut r, PieceKind::Group)?)?;
        let mut head = Reader::new(expect_piece(&mut r, PieceKind::Delta)?);
        let mut decoded = Self {
            deployment,
            group,
            base_index: head.u64()?,
            tiered_up_to: head.u64()?,
            chunk_changes: Vec::new(),
            changed_keys: BTreeSet::new(),
            changed_slots: BTreeSet::new(),
            keyed_pages: Vec::new(),
            stream_pages: Vec::new(),
        };
        // The checksum of a piece does not cover its kind, so only the order reveals a corrupt one.
        let mut previous = PieceKind::Delta;
        while !r.is_empty() {
            let (kind, payload) = next_piece(&mut r)?;
            previous = *successors(previous).iter().find(|next| **next as u8 == kind).ok_or(Malformed)?;
            decoded.add_piece(kind, payload)?;
        }
        if previous == PieceKind::VacantSlots { Ok(decoded) } else { Err(Malformed) }
    }

    fn add_piece(&mut self, kind: u8, payload: &'a [u8]) -> Result<(), Malformed> {
        let mut p = Reader::new(payload);
        if kind == PieceKind::ChunkChanges as u8 {
            while !p.is_empty() {
                self.chunk_changes.push(ChunkChange::get(&mut p)?);
            }
        } else if kind == PieceKind::KeyedRows as u8 {
            self.changed_keys.extend(get_keyed_rows(&mut p)?.1.into_iter().map(|(key, _)| key));
            self.keyed_pages.push(payload);
        } else if kind == PieceKind::Rows as u8 {
            self.changed_slots.extend(StreamPage::split(payload)?.rows.into_keys());
            self.stream_pages.push(payload);
        } else if kind == PieceKind::VacantSlots as u8 {
            while !p.is_empty() {
                self.changed_slots.insert(p.u32()?);
            }
        } else {
            return Err(Malformed);
        }
        Ok(())
    }

    fn apply_to(&self, base: &[u8]) -> Result<Bytes, Malformed> {
        let GroupRow { id, applied_index, hard_state, .. } = self.group;
        let mut r = Reader::new(catalog::open(base)?.1);
        let row = GroupRow::decode(expect_piece(&mut r, PieceKind::Group)?)?;
        if row.id != id || row.applied_index != self.base_index || row.hard_state.term != hard_state.term {
            return Err(Malformed);
        }
        let mut file = PieceWriter::default();
        file.push(PieceKind::Group, self.group.encode());
        let mut chunks = Vec::new();
        while !r.is_empty() {
            let start = r.rest();
            let (kind, payload) = next_piece(&mut r)?;
            if kind == PieceKind::Tiered as u8 {
                chunks = SnapshotPage::decode(&start[..start.len() - r.rest().len()], id)?.chunks;
            } else if kind == PieceKind::KeyedRows as u8 {
                copy_keyed_rows(payload, &self.changed_keys, &mut file)?;
            } else if kind == PieceKind::Rows as u8 {
                copy_streams(payload, &self.changed_slots, &mut file)?;
            } else {
                return Err(Malformed);
            }
        }
        self.keyed_pages.iter().try_for_each(|page| copy_keyed_rows(page, &BTreeSet::new(), &mut file))?;
        self.stream_pages.iter().try_for_each(|page| copy_streams(page, &BTreeSet::new(), &mut file))?;
        put_tiered(&mut file, id, self.tiered_up_to, &self.change_chunks(chunks));
        Ok(catalog::wrap(&file.finish(), self.deployment, id, applied_index))
    }

    fn change_chunks(&self, chunks: Vec<Chunk>) -> Vec<Chunk> {
        let mut list: IndexedChunkList = chunks.into_iter().collect();
        for change in &self.chunk_changes {
            list.replace(planted!(&change.removed[..], DeltaKeepsRemovedChunks => &[]), change.put);
        }
        list.iter().copied().collect()
    }
}

/// Returns the kinds of piece that may follow one of this kind in a delta.
fn successors(kind: PieceKind) -> &'static [PieceKind] {
    use PieceKind::{ChunkChanges, Delta, KeyedRows, Rows, VacantSlots};
    let order: [(_, &[_]); 5] = [
        (Delta, &[ChunkChanges]),
        (ChunkChanges, &[ChunkChanges, KeyedRows, Rows]),
        (KeyedRows, &[KeyedRows, Rows]),
        (Rows, &[VacantSlots]),
        (VacantSlots, &[Rows]),
    ];
    order.into_iter().find(|(before, _)| *before == kind).map_or(&[], |(_, after)| after)
}

/// A piece with streams, split into their encoded rows.
struct StreamPage<'a> {
    group: u32,
    as_of: u64,
    /// The rows by table slot.
    rows: BTreeMap<u32, &'a [u8]>,
}

impl<'a> StreamPage<'a> {
    fn split(payload: &'a [u8]) -> Result<Self, Malformed> {
        let mut p = Reader::new(payload);
        let mut page = Self { group: p.u32()?, as_of: p.u64()?, rows: BTreeMap::new() };
        for _ in 0..p.u32()? {
            let start = p.rest();
            let slot = slot_of(get_row(&mut p)?.id);
            page.rows.insert(slot, &start[..start.len() - p.rest().len()]);
        }
        Ok(page)
    }
}

/// Copies a piece with streams, without those in the `omitted` table slots.
fn copy_streams(payload: &[u8], omitted: &BTreeSet<u32>, to: &mut PieceWriter) -> Result<(), Malformed> {
    let StreamPage { group, as_of, mut rows } = StreamPage::split(payload)?;
    rows.retain(|slot, _| !omitted.contains(slot));
    let mut w = Writer::new();
    w.u32(group).u64(as_of).u32(u32::try_from(rows.len()).expect("the piece has counted them in 32 bits"));
    for row in rows.values() {
        w.raw(row);
    }
    to.push(PieceKind::Rows, w);
    Ok(())
}

/// Copies a piece with keyed rows, without removals and without the `omitted` keys.
fn copy_keyed_rows(payload: &[u8], omitted: &BTreeSet<Bytes>, to: &mut PieceWriter) -> Result<(), Malformed> {
    let (group, mut rows) = get_keyed_rows(&mut Reader::new(payload))?;
    rows.retain(|(key, value)| value.is_some() && !omitted.contains(key));
    let mut w = Writer::new();
    put_row_changes(w.u32(group.0), &rows);
    to.push(PieceKind::KeyedRows, w);
    Ok(())
}

/// Returns the payload of the next piece, which must be of this kind.
fn expect_piece<'a>(r: &mut Reader<'a>, expected: PieceKind) -> Result<&'a [u8], Malformed> {
    let (kind, payload) = next_piece(r)?;
    if kind == expected as u8 { Ok(payload) } else { Err(Malformed) }
}
