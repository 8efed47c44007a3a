//! Encodes and decodes pages of keyed rows, for checkpoints, snapshots and catalogs.

use bytes::Bytes;
use model::GroupId;

use crate::format::checkpoint::{PieceKind, PieceWriter};
use crate::format::codec::{Malformed, Reader, Writer};
use crate::format::keyed_rows::{RowChange, change_bytes, get_row_changes, put_row_changes};
use crate::shard::context::Context;
use crate::shard::groups::group::Group;
use crate::shard::step_budget::{COPIED_BYTES_PER_UNIT, ROW_COST, StepBudget, StepKind};

/// Adds a piece with the rows of a group that follow `after`, if there are any, and charges it to the step. Returns the
/// last key written, or `None` if no rows remain.
pub(super) fn put_keyed_rows(
    cx: &mut Context,
    group: &Group,
    file: &mut PieceWriter,
    after: Option<&[u8]>,
) -> Option<Bytes> {
    let rows = group.applied.keyed_rows.after(after).map(|(key, value)| (key.clone(), Some(value.clone())));
    put_keyed_page(&mut cx.work, group.id, file, rows)
}

/// Like [`put_keyed_rows`], for the first of any rows or removals in key order.
pub(super) fn put_keyed_page(
    work: &mut StepBudget,
    group: GroupId,
    file: &mut PieceWriter,
    rows: impl Iterator<Item = RowChange>,
) -> Option<Bytes> {
    let mut page = Vec::new();
    let mut page_bytes = 0;
    let mut rows = rows.peekable();
    while let Some(row) = rows.next_if(|_| page.len() < PAGE_ROWS_MAX && page_bytes < PAGE_BYTES) {
        page_bytes += change_bytes(&row);
        page.push(row);
    }
    let (last, _) = page.last()?;
    let mut w = Writer::new();
    put_row_changes(w.u32(group.0), &page);
    file.push(PieceKind::KeyedRows, w);
    if page_bytes > 4 * PAGE_BYTES {
        // A large row cannot be split. Copying it takes as long as the change that wrote it.
        work.reclassify(StepKind::Change);
    }
    work.add(page.len() as u64 * ROW_COST + (page_bytes / COPIED_BYTES_PER_UNIT) as u64);
    rows.peek().map(|_| last.clone())
}

/// Decodes the payload of a piece that [`put_keyed_rows`] wrote.
pub(crate) fn get_keyed_rows(p: &mut Reader<'_>) -> Result<(GroupId, Vec<RowChange>), Malformed> {
    Ok((GroupId(p.u32()?), get_row_changes(p)?))
}

/// A page takes no further row once it has this many bytes, or [`PAGE_ROWS_MAX`] rows.
const PAGE_BYTES: usize = 64 << 10;
const PAGE_ROWS_MAX: usize = 768;
