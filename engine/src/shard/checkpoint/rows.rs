//! Encodes streams, basins, access tokens and chunk lists as pieces, for checkpoints, snapshots and catalogs.

use std::ops::Range;

use bytes::Bytes;
use model::planted_bugs::planted;
use model::{BasinName, FeatureLevel, GroupId, TokenId};
use tiering::Chunk;

use crate::format::checkpoint::{PieceKind, PieceWriter};
use crate::format::chunk::put_chunks;
use crate::format::codec::Writer;
use crate::format::peer::SnapshotCursor;
use crate::metadata::Basin;
use crate::shard::checkpoint::Checkpointer;
use crate::shard::checkpoint::keyed_rows::put_keyed_rows;
use crate::shard::checkpoint::keys::put_keys;
use crate::shard::context::Context;
use crate::shard::group_slot::GroupSlot;
use crate::shard::groups::Groups;
use crate::shard::groups::group::Group;

use crate::shard::step_budget::ROW_COST;
use crate::stream::checkpoint_row::put_row_without_index;
use crate::stream::op::put_basin;
use crate::stream::state::Stream;
use crate::stream::token_codec::put_token;

impl Checkpointer {
    /// Encodes a page of the group's applied state, excluding the chunk list, and returns it with the next cursor.
    /// Returns `None` if the cursor does not apply to this group.
    pub(crate) fn encode_rows_from(
        &self,
        cx: &mut Context,
        groups: &Groups,
        slot: GroupSlot,
        from: &SnapshotCursor,
    ) -> Option<(Bytes, Option<SnapshotCursor>)> {
        let is_metadata = groups[slot].id == GroupId::METADATA;
        let mut file = PieceWriter::default();
        let next =
            match from {
                SnapshotCursor::Start => {
                    file.push(PieceKind::Group, self.group_row(&groups[slot]).encode());
                    Some(first_rows(groups[slot].id, !groups[slot].applied.keyed_rows.is_empty()))
                }
                SnapshotCursor::KeyedRows(after) => {
                    let last = put_keyed_rows(cx, &groups[slot], &mut file, after.as_deref());
                    Some(last.map_or_else(
                        || first_rows(groups[slot].id, false),
                        |last| SnapshotCursor::KeyedRows(Some(last)),
                    ))
                }
                SnapshotCursor::Keys(wanted) => {
                    let rest = put_keys(&mut cx.work, &groups[slot], &mut file, wanted.clone())?;
                    // The receiver may have keyed rows to remove, even if this replica has none.
                    Some(if rest.is_empty() { SnapshotCursor::KeyedRows(None) } else { SnapshotCursor::Keys(rest) })
                }
                SnapshotCursor::Basins(after) if is_metadata => {
                    let as_of = groups[slot].metadata_as_of();
                    let last = put_basins(cx, groups, &mut file, as_of, after.as_ref());
                    Some(last.map_or(SnapshotCursor::Tokens(None), |last| SnapshotCursor::Basins(Some(last))))
                }
                SnapshotCursor::Tokens(after) if is_metadata => {
                    let last = put_tokens(cx, groups, &mut file, after.as_ref());
                    Some(last.map_or(SnapshotCursor::Streams(0), |last| SnapshotCursor::Tokens(Some(last))))
                }
                SnapshotCursor::Streams(start) => {
                    let start = usize::try_from(*start).unwrap_or(usize::MAX);
                    let slots = start..start.saturating_add(PAGE_SLOTS);
                    put_rows(cx, &groups[slot], &mut file, slots, put_row_without_index)
                        .map(|next| SnapshotCursor::Streams(next as u64))
                }
                SnapshotCursor::Basins(_) | SnapshotCursor::Tokens(_) | SnapshotCursor::Chunks { .. } => return None,
            };
        Some((file.finish(), next))
    }
}

/// Returns the cursor that follows the row and the chunk list of a group.
pub(crate) fn first_rows(group: GroupId, has_keyed_rows: bool) -> SnapshotCursor {
    if has_keyed_rows {
        SnapshotCursor::KeyedRows(None)
    } else if group == GroupId::METADATA {
        SnapshotCursor::Basins(None)
    } else {
        SnapshotCursor::Streams(0)
    }
}

/// Adds a piece with the basins that follow `after`, marked as current to entry `index`. Returns the last name
/// written, or `None` if no basins remain.
pub(super) fn put_basins(
    cx: &mut Context,
    groups: &Groups,
    file: &mut PieceWriter,
    index: u64,
    after: Option<&BasinName>,
) -> Option<BasinName> {
    let mut rows = Writer::new();
    let mut count = 0u32;
    let mut next = None;
    let basins = &groups.metadata().applied.metadata;
    for Basin { info, request_key } in basins.after(after) {
        put_basin(&mut rows, info);
        rows.option_u64(*request_key);
        count += 1;
        if rows.len() >= PIECE_BYTES {
            next = Some(info.name.clone());
            break;
        }
    }
    let mut w = Writer::new();
    w.u64(index).u64(basins.last_id()).u32(count).raw(&rows.finish());
    file.push(PieceKind::Basins, w);
    cx.work.add(u64::from(count) * ROW_COST);
    next
}

/// Adds a piece with the access tokens that follow `after`, if any. Returns the last ID written, or `None` if no
/// tokens remain.
pub(super) fn put_tokens(
    cx: &mut Context,
    groups: &Groups,
    file: &mut PieceWriter,
    after: Option<&TokenId>,
) -> Option<TokenId> {
    let mut rows = Writer::new();
    let mut count = 0u32;
    let mut next = None;
    let tokens = groups.metadata().applied.tokens.after(after);
    for token in tokens {
        put_token(&mut rows, token);
        count += 1;
        if rows.len() >= PIECE_BYTES {
            next = Some(token.id.clone());
            break;
        }
    }
    if planted!(count > 0, TokenNotInCheckpoint => false) {
        let mut w = Writer::new();
        w.u32(count).raw(&rows.finish());
        file.push(PieceKind::Tokens, w);
    }
    cx.work.add(u64::from(count) * ROW_COST);
    next
}

/// Adds pieces with the streams in these stream table slots of a group, up to the size limit of a piece. Returns the
/// next slot, or `None` at the end of the table.
pub(super) fn put_rows(
    cx: &mut Context,
    group: &Group,
    file: &mut PieceWriter,
    slots: Range<usize>,
    put: impl Fn(&mut Writer, &Stream, FeatureLevel),
) -> Option<usize> {
    let level = group.feature_level(cx);
    let is_last = slots.end >= group.applied.streams.slots_count();
    let mut next = (!is_last).then_some(slots.end);
    // All rows of a piece are current to the same entry.
    let mut rows = Writer::new();
    let mut count = 0;
    let mut as_of = group.applied_index;
    let mut bytes = 0;
    let mut all_count = 0;
    let mut push = |rows: Writer, count: u32, as_of: u64| {
        let mut w = Writer::new();
        w.u32(group.id.0).u64(as_of).u32(count).raw(&rows.finish());
        file.push(PieceKind::Rows, w);
    };
    for (at, stream) in group.applied.streams.streams_in_slots(slots) {
        if planted!(bytes + rows.len() >= PIECE_BYTES, CheckpointInOnePiece => false) {
            next = Some(planted!(at, RowLostBetweenPieces => at + 1));
            break;
        }
        // The stream's basin is deleted; the stream just has not been removed yet.
        if group.applied.streams.is_purging(stream.basin) {
            continue;
        }
        if group.row_as_of(stream) != as_of {
            bytes += rows.len();
            push(std::mem::replace(&mut rows, Writer::new()), std::mem::take(&mut count), as_of);
            as_of = group.row_as_of(stream);
        }
        put(&mut rows, stream, level);
        count += 1;
        all_count += 1;
    }
    push(rows, count, as_of);
    cx.work.add(all_count * ROW_COST);
    next
}

/// Adds a piece with these chunks of a group, whose records are in the tier up to the entry `up_to`. A group that has
/// never used the tier gets no piece.
pub(crate) fn put_tiered(file: &mut PieceWriter, group: GroupId, up_to: u64, chunks: &[Chunk]) {
    if up_to == 0 && chunks.is_empty() {
        return;
    }
    let mut w = Writer::new();
    w.u32(group.0).u64(up_to);
    put_chunks(&mut w, chunks);
    file.push(PieceKind::Tiered, w);
}

/// The number of stream table slots covered by one page.
pub(crate) const PAGE_SLOTS: usize = 1024;
/// The target size of a piece, which takes well under a millisecond to encode.
pub(super) const PIECE_BYTES: usize = 64 << 10;
