//! Bit rot: records that a checkpoint covers become corrupt on running nodes, and the scrubbers make frequent passes.
//!
//! Any node may have corrupt records, but each record is corrupt on at most one. The checks are:
//!
//! - No replica reports a record without an intact copy, unless it is behind, or the run has also lost a disk or
//!   rewound a group.
//! - Only the corrupt records fail reads.
//! - After the faults, one pass repairs everything, without the help of a reader.

use std::collections::BTreeSet;
use std::ops::Range;

use engine::format::extent::{ExtentHeader, verify_frames};
use engine::format::frame::{FRAME_HEADER_BYTES, FrameHeader, FrameKind};
use engine::log::{BLOCK_BYTES, SegmentNo};
use engine::shard::{CorruptRange, LogImage, RepairState, Shard};
use model::{GroupId, StreamId};

use super::node::ShardFiles;
use super::scenario::Procedure;
use super::{Actor, Cluster, SEGMENT_BYTES, to_usize};
use crate::disk::Disk;
use crate::rng::Rng;
use crate::violation::{ScenarioViolation, violation};

pub(super) struct BitRot {
    rng: Rng,
    /// The frames that have been corrupted on some node.
    frames: Vec<(GroupId, StreamId, Range<u64>)>,
    /// The node, the stream and the first record of each range of which a replica found no copy while it was behind.
    excused: BTreeSet<(usize, usize, u64)>,
}

/// A bit that could be flipped, and the frames that it would make unreadable.
struct Target {
    segment: SegmentNo,
    offset: usize,
    frames: Vec<FrameHeader>,
}

impl Cluster {
    /// Adds bit rot to every other seed.
    pub(super) fn start_bit_rot(&mut self, seed: u64) {
        if seed % 2 == 1 {
            self.bit_rot =
                Some(BitRot { rng: Rng::new(seed ^ 0xb17_207), frames: Vec::new(), excused: BTreeSet::new() });
            for node in &mut self.nodes {
                node.config.scrub_interval_s = SCRUB_INTERVAL_S;
                node.config.checkpoint_log_bytes = CHECKPOINT_LOG_BYTES;
            }
            self.schedule_actor(Actor::BitRot, INTERVAL_US);
        }
    }

    pub(super) fn drive_bit_rot(&mut self) {
        self.schedule_actor(Actor::BitRot, INTERVAL_US);
        self.check_holes();
        if self.has_faults {
            self.flip_checkpointed_bit();
        }
    }

    /// Returns true if bit rot has hit a record of this group that has this sequence number.
    pub(super) fn has_rotted(&self, group: GroupId, seq_num: u64) -> bool {
        let mut frames = self.bit_rot.iter().flat_map(|rot| &rot.frames);
        frames.any(|(of_group, _, seq_nums)| *of_group == group && seq_nums.contains(&seq_num))
    }

    /// Returns true if a request may fail, because it needs a corrupt record whose other copies are unreachable.
    pub(super) fn may_fail_for_rot(&self) -> bool {
        self.has_faults && self.counts.rotted_bits > 0
    }

    /// Waits until the scrubbers have repaired all corruption. The pass after that must find none.
    pub(super) fn verify_repairs(&mut self) -> Result<(), ScenarioViolation> {
        if self.bit_rot.is_none() {
            return Ok(());
        }
        self.await_passes()?;
        let before = self.failed_reads();
        self.await_passes()?;
        let after = self.failed_reads();
        if after == before { Ok(()) } else { Err(violation!("a pass has left corruption: {before:?}, then {after:?}")) }
    }

    fn await_passes(&mut self) -> Result<(), ScenarioViolation> {
        let started_ms: Vec<_> = (0..self.nodes.len()).map(|node| self.now(node).wall_ms).collect();
        let is_done = |shard: &Shard, node: usize| {
            let stats = shard.stats();
            stats.scrub.verified_ms > started_ms[node] && stats.unrepaired_ranges_count == 0
        };
        let busy_node = |cluster: &Self| {
            (0..cluster.nodes.len()).find(|node| cluster.machines(*node).any(|shard| !is_done(shard, *node)))
        };
        self.run_until(REPAIR_US_MAX, |cluster| busy_node(cluster).is_none())?;
        busy_node(self).map_or(Ok(()), |node| {
            let shards: Vec<_> = self.machines(node).map(|it| (it.stats().scrub, it.corrupt_ranges())).collect();
            Err(violation!("node {node} has not completed its pass and its repairs: {shards:?}"))
        })
    }

    /// Checks the ranges without an intact copy. If other faults may have taken their copies, it reverts the flips.
    fn check_holes(&mut self) {
        let may_have_lost_copies = self.scenario.has_rewinds()
            || self.scenario.has(Procedure::Backups)
            || self.counts.disks_lost + self.counts.drives_failed + self.counts.corruptions > 0
            // A node that an operator has stopped may never return.
            || self.nodes.iter().any(|node| !node.is_powered);
        let ranges = |node| self.machines(node).flat_map(Shard::corrupt_ranges).map(move |range| (node, range));
        let holes = (0..self.nodes.len()).flat_map(ranges).filter(|(_, range)| !range.holes.is_empty());
        for (node, range) in holes.collect::<Vec<_>>() {
            if may_have_lost_copies {
                let shards = self.nodes.iter_mut().flat_map(|node| &mut node.directory.shards);
                return shards.for_each(ShardFiles::revert_bit_flips);
            }
            if range.state == RepairState::NoCopy && !self.excuse_hole(node, &range) {
                self.violation.get_or_insert(violation!("a replica has an intact copy of {range:?}"));
            }
        }
    }

    /// Returns true if a node may find no copy of a range, because it was behind at the time: the other replicas may
    /// have trimmed the records, or evicted them to a chunk that the node does not know yet.
    fn excuse_hole(&mut self, node: usize, range: &CorruptRange) -> bool {
        let is_stream = |at: &usize| Some(range.basin) == self.basin && self.target(*at).stream == range.stream;
        // Only the basic clients record what they have trimmed.
        let Some(stream) = (0..self.streams.len()).find(is_stream) else { return true };
        if range.holes.iter().all(|hole| hole.start < self.streams[stream].trimmed) {
            return true;
        }
        let group = self.target(stream).group;
        let applied = |node| self.replica(node, group).map(|replica| replica.applied_index);
        let may_lack_chunk =
            self.scenario.has_tier && (0..self.nodes.len()).any(|other| applied(other) > applied(node));
        let Some(BitRot { excused, .. }) = &mut self.bit_rot else { return false };
        let hole = (node, stream, range.seq_nums.start);
        excused.extend(may_lack_chunk.then_some(hole));
        excused.contains(&hole)
    }

    fn flip_checkpointed_bit(&mut self) {
        let Some(BitRot { rng, frames, .. }) = &mut self.bit_rot else { return };
        let node = rng.index(self.nodes.len());
        let shard = rng.index(self.nodes[node].directory.shards.len().max(1));
        let files = self.nodes[node].directory.shards.get(shard);
        let Some(target) = files.and_then(|files| choose_target(&files.disk, rng)) else { return };
        let has_rotted = |frame: &FrameHeader| {
            frames.iter().any(|(group, stream, seq_nums)| {
                (*group, *stream) == (frame.group, frame.stream)
                    && seq_nums.start < frame.end_seq_num()
                    && frame.first_seq_num < seq_nums.end
            })
        };
        if target.frames.iter().any(has_rotted) || !target.frames.iter().all(|frame| self.is_redundant(frame.group)) {
            return;
        }
        let config = self.shard_config(node, shard);
        if !self.nodes[node].directory.shards[shard].flip_before_replay(&config, target.segment, target.offset) {
            return;
        }
        let spans =
            target.frames.iter().map(|frame| (frame.group, frame.stream, frame.first_seq_num..frame.end_seq_num()));
        let spans: Vec<_> = spans.collect();
        self.note(node, format_args!("has bit rot on shard {shard} in {:?}: {:?}", target.segment, spans[0]));
        self.bit_rot.iter_mut().for_each(|rot| rot.frames.extend(spans.iter().cloned()));
        self.counts.rotted_bits += 1;
    }
}

/// Chooses a bit of a frame with records. The corruption of a header also hides the later frames of its extent.
fn choose_target(disk: &Disk, rng: &mut Rng) -> Option<Target> {
    let segments = disk.segments();
    let segment = *segments.get(rng.index(segments.len().max(1)))?;
    let bytes = disk.bytes(segment);
    let start = segment.0 * SEGMENT_BYTES;
    let extents = (0..bytes.len()).step_by(BLOCK_BYTES).filter_map(|at| {
        let (header, _) = ExtentHeader::decode(&bytes[at..])?;
        (to_usize(header.lsn.0.checked_sub(start)?) == at).then_some((at, header))
    });
    let extents: Vec<_> = extents.collect();
    let first = rng.index(extents.len().max(1));
    extents.iter().skip(first).find_map(|(extent_at, header)| {
        let mut frames = verify_frames(header, &bytes[*extent_at..]).ok()?;
        frames.retain(|(frame, payload, _)| frame.kind == FrameKind::Batch && !payload.is_empty());
        let chosen = rng.index(frames.len().max(1));
        let (_, payload, frame_at) = *frames.get(chosen)?;
        let (offset, end) = if rng.one_in(4) {
            (rng.index(FRAME_HEADER_BYTES), frames.len())
        } else {
            (FRAME_HEADER_BYTES + rng.index(payload.len()), chosen + 1)
        };
        let frames = frames[chosen..end].iter().map(|(frame, ..)| *frame).collect();
        Some(Target { segment, offset: extent_at + frame_at + offset, frames })
    })
}

const INTERVAL_US: u64 = 400_000;
const SCRUB_INTERVAL_S: u32 = 10;
const CHECKPOINT_LOG_BYTES: u64 = 1 << 20;
const REPAIR_US_MAX: u64 = 180_000_000;
