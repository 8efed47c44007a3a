//! Encodes pages of idempotency keys, for checkpoints and snapshots. Catalogs and backups have none.

use std::ops::Range;

use crate::format::checkpoint::{PieceKind, PieceWriter};
use crate::shard::groups::group::Group;
use crate::shard::step_budget::{ENCODED_BYTES_PER_UNIT, StepBudget};

/// Adds a piece with the first of the `wanted` keys of a group, and charges it to the step. Returns the numbers that
/// remain, or `None` if the group has not reached their end.
pub(super) fn put_keys(
    work: &mut StepBudget,
    group: &Group,
    file: &mut PieceWriter,
    wanted: Range<u64>,
) -> Option<Range<u64>> {
    let page = group.applied.keys.page(group.id, wanted.clone())?;
    let payload = page.encode();
    work.add((payload.len() / ENCODED_BYTES_PER_UNIT) as u64);
    file.push(PieceKind::IdempotencyKeys, payload);
    Some(page.end()..wanted.end)
}
