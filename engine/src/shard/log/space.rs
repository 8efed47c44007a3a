//! Free space in the log, and how much of it each kind of write must leave.
//!
//! The free space of a shard is an equal part of the node's (see [`crate::allowances`]). Compared with an equal part of
//! the node's capacity, it therefore shows how full the node is. Thresholds for background work use that capacity, and
//! not the shard's allowance, of which a large shard has little free even in an almost empty node.

use model::ResolvedStreamConfig;

use crate::event::{Effect, Effects, Now};
use crate::shard::config::ShardConfig;
use crate::shard::log::Log;

/// The kind of a log write, which determines how much free space the write must leave.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum WritePurpose {
    /// Records, streams, basins and access tokens, which occupy space indefinitely.
    Data,
    /// Background work that may use the compaction reserve: the new base of a pass, and the scan or removal of a
    /// consumer's positions.
    Compaction,
    /// Offset commits, configuration changes, fences and leases. They are small, but clients can send any number.
    Control,
    /// Changes to the members of consumer groups, without which consumers cannot read.
    Membership,
    /// Configuration changes that shorten a retention. They free space, but their number is not bounded.
    Retention,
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
    /// Returns the purpose of a write that replaces the configuration `old` of a stream.
    pub(crate) fn of_reconfiguration(old: &ResolvedStreamConfig, new: &ResolvedStreamConfig) -> Self {
        if old.is_pending_claim() {
            // This happens once for each claim, and the deletion of its stream needs it.
            Self::Reclaim
        } else if new.retains_less_than(old) {
            Self::Retention
        } else {
            Self::Control
        }
    }

    const fn leaves_cleaner_reserve(self) -> bool {
        match self {
            Self::Data | Self::Compaction | Self::Control | Self::Membership | Self::Retention => true,
            Self::Replicated | Self::QuorumCritical | Self::Cleaner | Self::Reclaim => false,
        }
    }

    const fn reserved_bytes(self, segment_bytes: u64) -> u64 {
        match self {
            Self::Data => RESERVE_BYTES + cleaner_reserve_bytes(segment_bytes),
            Self::Compaction => CONTROL_RESERVE_BYTES + cleaner_reserve_bytes(segment_bytes),
            Self::Control => MEMBERSHIP_RESERVE_BYTES + cleaner_reserve_bytes(segment_bytes),
            Self::Membership => RETENTION_RESERVE_BYTES + cleaner_reserve_bytes(segment_bytes),
            Self::Retention => RECLAIM_RESERVE_BYTES + cleaner_reserve_bytes(segment_bytes),
            Self::Replicated | Self::Cleaner => RECLAIM_RESERVE_BYTES,
            Self::QuorumCritical => cleaner_reserve_bytes(segment_bytes) - segment_bytes / 2,
            Self::Reclaim => 0,
        }
    }
}

impl Log {
    /// Returns half of an equal part of the node's capacity.
    pub(crate) const fn half_capacity_bytes(&self, config: &ShardConfig) -> u64 {
        config.segments_max * self.geometry.segment_bytes / 2
    }

    /// Returns the bytes that appends can use in an equal part of the node's capacity, without a compaction reserve.
    pub(crate) const fn data_capacity_bytes(&self, config: &ShardConfig) -> u64 {
        let segment_bytes = self.geometry.segment_bytes;
        (config.segments_max * segment_bytes).saturating_sub(full_threshold_bytes(segment_bytes))
    }

    /// Like [`Self::data_capacity_bytes`], for the current limit of this log.
    pub(crate) const fn allowed_data_bytes(&self) -> u64 {
        let segment_bytes = self.geometry.segment_bytes;
        (self.space.segments_max() * segment_bytes).saturating_sub(full_threshold_bytes(segment_bytes))
    }

    /// Returns the segments that no allowance may take away: those for the reserves, and for the writes that are
    /// already admitted. `queued_bytes` of these are not in an extent yet.
    pub(crate) fn reserve_count(&self, queued_bytes: u64) -> u64 {
        let segment_bytes = self.geometry.segment_bytes;
        let reserved_bytes = full_threshold_bytes(segment_bytes) + self.compaction_reserve_bytes;
        (reserved_bytes + self.writer.pending_bytes() + queued_bytes).div_ceil(segment_bytes)
    }

    /// Applies an allowance of `segments_count` segments. See [`Self::reserve_count`] for `queued_bytes`.
    pub(crate) fn set_allowance(&mut self, segments_count: u64, queued_bytes: u64) {
        self.space.set_allowance(segments_count, self.reserve_count(queued_bytes));
    }

    /// Deletes a free segment if the log has more than its limit. See [`Self::reserve_count`] for `queued_bytes`.
    pub(crate) fn remove_surplus_segment(&mut self, now: Now, queued_bytes: u64, effects: &mut Effects) {
        if let Some(segment) = self.space.remove_surplus(now.mono_us, self.reserve_count(queued_bytes)) {
            self.assert_released(segment);
            effects.push(Effect::RemoveSegment(segment));
        }
    }

    /// Records the end of an attempt to delete a segment.
    pub(crate) fn on_removal_ended(&mut self, is_removed: bool, now: Now) {
        let segment = self.space.on_removal_ended(is_removed, now.mono_us);
        if let Some(deleted_bytes) = self.deleted_bytes.as_mut().filter(|_| is_removed) {
            deleted_bytes.forget(segment);
        }
    }

    /// Returns the bytes that can be written before appends are rejected.
    pub(crate) fn appendable_bytes(&self) -> u64 {
        let reserved_bytes = full_threshold_bytes(self.geometry.segment_bytes) + self.compaction_reserve_bytes;
        self.free_bytes().saturating_sub(reserved_bytes)
    }

    pub(crate) const fn compaction_reserve_bytes(&self) -> u64 {
        self.compaction_reserve_bytes
    }

    pub(crate) const fn set_compaction_reserve(&mut self, bytes: u64) {
        self.compaction_reserve_bytes = bytes;
    }

    /// Returns true if the log is low on space.
    pub(crate) fn is_space_low(&self) -> bool {
        self.appendable_bytes() < LOW_SPACE_SEGMENTS * self.geometry.segment_bytes
    }

    /// Returns true if there is enough log space for `purpose`, given `free_bytes` of writable log.
    pub(crate) fn has_log_space(&self, free_bytes: u64, purpose: WritePurpose) -> bool {
        let mut reserved_bytes = purpose.reserved_bytes(self.geometry.segment_bytes);
        if purpose == WritePurpose::Cleaner && self.space.cannot_create() {
            // Relocation frees nothing until the writer moves to another segment, so keep the rest for trims and
            // deletions.
            reserved_bytes = RESERVE_BYTES;
        }
        if purpose.leaves_cleaner_reserve() && self.space.cannot_create() {
            // Segments that cannot be created cannot be reserved, and that space returns without the cleaner's help.
            reserved_bytes -= cleaner_reserve_bytes(self.geometry.segment_bytes);
        }
        if purpose == WritePurpose::Data && !self.space.cannot_create() {
            // On a full file system, the few prepared segments could never cover this reserve.
            reserved_bytes += self.compaction_reserve_bytes;
        }
        if purpose.leaves_cleaner_reserve() || purpose == WritePurpose::Replicated {
            reserved_bytes += self.space.spare_bytes();
        }
        let needed = self.writer.pending_bytes() + MARGIN_BYTES + reserved_bytes;
        // A log that is still preparing its first segment is not full: the request waits in the open extent.
        free_bytes >= needed || (self.space.current().is_none() && free_bytes > 0)
    }

    /// Returns true if space is so low that the log needs all the space that trims free.
    pub(crate) fn needs_trimmed_space(&self) -> bool {
        self.appendable_bytes() < 2 * self.geometry.segment_bytes
    }
}

/// Returns the smallest number of segments with which a log works: the current one, and the reserves.
#[must_use]
pub const fn segments_min(segment_bytes: u64) -> u64 {
    1 + full_threshold_bytes(segment_bytes).div_ceil(segment_bytes)
}

/// Returns the log space reserved for the cleaner: one segment to relocate frames into and one to continue in, because
/// relocated frames take effect only after the writer has left their segment. Without this reserve, a log full of dead
/// records could never be cleaned.
pub(crate) const fn cleaner_reserve_bytes(segment_bytes: u64) -> u64 {
    2 * segment_bytes
}

/// Returns the amount of free space below which appends are rejected, without the compaction reserve.
pub(crate) const fn full_threshold_bytes(segment_bytes: u64) -> u64 {
    MARGIN_BYTES + WritePurpose::Data.reserved_bytes(segment_bytes)
}

/// Space is low when fewer than this many segments remain before appends are rejected. Any dead data then triggers a
/// scan, because the scan and the following checkpoint take a while.
const LOW_SPACE_SEGMENTS: u64 = 3;
/// Log space reserved for writes other than data.
const RESERVE_BYTES: u64 = 4 << 20;
/// The part of the reserve that compaction must leave.
const CONTROL_RESERVE_BYTES: u64 = MEMBERSHIP_RESERVE_BYTES + (1 << 20);
/// The part of the reserve that offset commits and other control writes must leave.
const MEMBERSHIP_RESERVE_BYTES: u64 = RETENTION_RESERVE_BYTES + (1 << 20);
/// The part of the reserve that consumer groups must leave.
const RETENTION_RESERVE_BYTES: u64 = RECLAIM_RESERVE_BYTES + (512 << 10);
/// The part of the reserve that only space-reclaiming writes may use. Otherwise, repeated configuration changes could
/// block a full log permanently.
const RECLAIM_RESERVE_BYTES: u64 = 256 << 10;
/// Log space that in-flight extents may need in addition to their frames, for the unused ends of segments.
const MARGIN_BYTES: u64 = 3 << 20;
