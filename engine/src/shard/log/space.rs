//! Free space in the log, and how much of it each kind of write must leave.

use crate::shard::config::ShardConfig;
use crate::shard::log::Log;

/// The kind of a log write, which determines how much free space the write must leave.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum WritePurpose {
    /// Records, streams, basins and access tokens, which occupy space indefinitely.
    Data,
    /// Configuration changes, fences and leases. They are small, but clients can send any number of them.
    Control,
    /// Frames replicated from a leader, which had space for them. The space that they leave is for votes.
    Replicated,
    /// Replicated frames that cannot reach a quorum without this replica. They may use half of a spare segment.
    QuorumCritical,
    /// Frames that the log cleaner relocates to free their segments.
    Cleaner,
    /// Trims, deletions and revocations. Their number is bounded, so they may use all remaining space.
    Reclaim,
}

impl WritePurpose {
    const fn reserved_bytes(self, segment_bytes: u64) -> u64 {
        match self {
            Self::Data => RESERVE_BYTES + cleaner_reserve_bytes(segment_bytes),
            Self::Control => RECLAIM_RESERVE_BYTES + cleaner_reserve_bytes(segment_bytes),
            Self::Replicated | Self::Cleaner => RECLAIM_RESERVE_BYTES,
            Self::QuorumCritical => cleaner_reserve_bytes(segment_bytes) - segment_bytes / 2,
            Self::Reclaim => 0,
        }
    }
}

impl Log {
    /// Returns half of the log's capacity.
    pub(crate) const fn half_capacity_bytes(&self, config: &ShardConfig) -> u64 {
        config.segments_max * self.geometry.segment_bytes / 2
    }

    /// Returns true if the log is low on space.
    pub(crate) fn is_space_low(&self) -> bool {
        let segment_bytes = self.geometry.segment_bytes;
        self.free_bytes() < full_threshold_bytes(segment_bytes) + LOW_SPACE_SEGMENTS * segment_bytes
    }

    /// Returns true if there is enough log space for `purpose`, given `free_bytes` of writable log.
    pub(crate) fn has_log_space(&self, free_bytes: u64, purpose: WritePurpose) -> bool {
        let mut reserved_bytes = purpose.reserved_bytes(self.geometry.segment_bytes);
        if purpose == WritePurpose::Cleaner && self.space.cannot_create() {
            // Relocation frees nothing until the writer moves to another segment, so keep the rest for trims and
            // deletions.
            reserved_bytes = RESERVE_BYTES;
        }
        if matches!(purpose, WritePurpose::Data | WritePurpose::Control) && self.space.cannot_create() {
            // Segments that cannot be created cannot be reserved, and that space returns without the cleaner's help.
            reserved_bytes -= cleaner_reserve_bytes(self.geometry.segment_bytes);
        }
        if matches!(purpose, WritePurpose::Data | WritePurpose::Control | WritePurpose::Replicated) {
            reserved_bytes += self.space.spare_bytes();
        }
        let needed = self.writer.pending_bytes() + MARGIN_BYTES + reserved_bytes;
        // A log that is still preparing its first segment is not full: the request waits in the open extent.
        free_bytes >= needed || (self.space.current().is_none() && free_bytes > 0)
    }

    /// Returns true if space is so low that the log needs all the space that trims free.
    pub(crate) fn needs_trimmed_space(&self) -> bool {
        let segment_bytes = self.geometry.segment_bytes;
        self.free_bytes() < full_threshold_bytes(segment_bytes) + 2 * segment_bytes
    }
}

/// Returns the log space reserved for the cleaner: one segment to relocate frames into and one to continue in, because
/// relocated frames take effect only after the writer has left their segment. Without this reserve, a log full of dead
/// records could never be cleaned.
pub(crate) const fn cleaner_reserve_bytes(segment_bytes: u64) -> u64 {
    2 * segment_bytes
}

/// Returns the amount of free space below which appends are rejected.
pub(crate) const fn full_threshold_bytes(segment_bytes: u64) -> u64 {
    MARGIN_BYTES + WritePurpose::Data.reserved_bytes(segment_bytes)
}

/// Space is low when fewer than this many segments remain before appends are rejected. Any dead data then triggers a
/// scan, because the scan and the following checkpoint take a while.
const LOW_SPACE_SEGMENTS: u64 = 3;
/// Log space reserved for writes other than data.
const RESERVE_BYTES: u64 = 4 << 20;
/// The part of the reserve that only space-reclaiming writes may use. Otherwise, repeated configuration changes could
/// block a full log permanently.
const RECLAIM_RESERVE_BYTES: u64 = 256 << 10;
/// Log space that in-flight extents may need in addition to their frames, for the unused ends of segments.
const MARGIN_BYTES: u64 = 3 << 20;
