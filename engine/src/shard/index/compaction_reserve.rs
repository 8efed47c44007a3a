//! The compaction reserve: the log space that appends must leave, so that key compaction can always run
//! (docs/contributors/design/compaction.md#the-compaction-reserve).
//!
//! A pass needs space for only one part of a base. But streams share segments, so the log cleaner can free one only
//! after passes over a quarter of the streams in it. The reserve is therefore as large as all compacted streams
//! together, up to a share of the log. It is derived from the liveness scan, so followers have it too, and it counts
//! bytes as they are stored.

use crate::shard::config::ShardConfig;
use crate::shard::groups::Groups;
use crate::shard::index::Indexer;
use crate::shard::log::Log;
use crate::stream::base::owner_of;
use crate::stream::state::Stream;
use crate::stream::table::StreamTable;

/// The stored bytes of compacted streams, as counted by a liveness scan.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct CompactedBytes {
    /// Records that no pass has rewritten yet.
    pub(crate) dirty: u64,
    /// Bases that readers use.
    linked: u64,
    /// Bases that a pass is writing, or that are about to be purged.
    unlinked: u64,
}

impl CompactedBytes {
    /// Counts `bytes` of the frames of any stream.
    pub(super) fn add(&mut self, streams: &StreamTable, stream: &Stream, bytes: u64) {
        let owner = if stream.is_base { owner_of(&stream.name).and_then(|id| streams.get(id)) } else { Some(stream) };
        let Some(owner) = owner.filter(|owner| owner.config.compaction.is_some()) else { return };
        if !stream.is_base {
            self.dirty += bytes;
        } else if owner.base_parts().any(|part| part == stream.id) {
            self.linked += bytes;
        } else {
            self.unlinked += bytes;
        }
    }
}

impl Indexer {
    /// Recomputes the reserve, and requests a liveness scan if the last one is too old for that.
    pub(super) fn update_compaction_reserve(&mut self, config: &ShardConfig, log: &mut Log, groups: &mut Groups) {
        let has_compacted = groups.summary().has_compacted;
        let had_compacted = std::mem::replace(&mut self.has_compacted, has_compacted);
        let unscanned_count = self.tables.unscanned_segments_count;
        if has_compacted && (!had_compacted || unscanned_count > log.segments().segments_max() / UNSCANNED_DIVISOR) {
            self.tables.request_urgent_scan();
        }
        // With a tier, uploads free the log without the help of a pass.
        if !has_compacted || config.has_tier {
            return log.set_compaction_reserve(0);
        }
        let segment_bytes = config.segment_bytes;
        let capacity_bytes = log.allowed_data_bytes();
        let CompactedBytes { dirty, linked, unlinked } = self.tables.compacted_bytes;
        // Any segment that the scan has not seen may be full of compacted records.
        let unscanned_bytes = (unscanned_count + self.tables.unflushed_segments_count()) * segment_bytes;
        // Appends must be able to close a segment, because only closed segments are reclaimed.
        let bytes_max =
            (capacity_bytes / 100 * RESERVE_PERCENT_MAX).min(capacity_bytes.saturating_sub(2 * segment_bytes));
        // A running pass uses the reserve, so it must not take the same space from appends again.
        log.set_compaction_reserve((dirty + linked + unscanned_bytes).min(bytes_max).saturating_sub(unlinked));
    }
}

/// The largest reserve, as a percentage of the allowance. If half of the allowance is live, it holds half of the
/// survivors.
const RESERVE_PERCENT_MAX: u64 = 25;
/// A scan is due once more than one in this many segments of the log have been indexed since the last.
const UNSCANNED_DIVISOR: u64 = 32;
