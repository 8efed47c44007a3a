//! The basin IDs that a leader skips before it has checked the tier
//! (docs/contributors/design/recovery.md#streams-without-a-claim).
//!
//! Such a leader may run on an old copy. The other history has then used the next IDs, and its Standard and Express
//! streams would appear in the new basin. The number of skipped IDs follows from the creation time of that basin, so an
//! adoption finds them again without further state.

use model::{BasinId, BasinInfo};

/// Returns the number of IDs that precede a basin which is created at `created_at_ms` (Unix milliseconds).
pub(crate) const fn skipped_count(created_at_ms: u64) -> u64 {
    SKIPPED_MIN + created_at_ms % SKIPPED_MIN
}

/// Returns true if `id` is among the first IDs that were skipped for `next`, the basin with the next higher ID.
///
/// The later ones do not count. They would include the IDs of deleted basins if nothing was skipped for `next`.
pub(crate) fn was_skipped_for(next: &BasinInfo, id: BasinId) -> bool {
    let first = next.id.0.checked_sub(skipped_count(next.created_at_ms));
    first.is_some_and(|first| (first..first + SKIPPED_MIN / 2).contains(&id.0))
}

const SKIPPED_MIN: u64 = 1 << 20;
