//! Bit rot: records that a checkpoint covers become corrupt on running nodes, and the scrubbers make frequent passes.
//!
//! Any node may have corrupt records, but each record is corrupt on at most one. The checks are:
//!
//! - No replica reports a record without an intact copy, unless it has missed the trim of that record or its chunk, or
//!   the run has also lost a disk or rewound a group.
//! - Only the corrupt records fail reads.
//! - After the faults, one pass repairs everything, without the help of a reader.

use std::collections::BTreeMap;
use std::ops::Range;

use engine::event::{Op, ReadStart};
use engine::format::extent::{ExtentHeader, verify_frames};
use engine::format::frame::{FRAME_HEADER_BYTES, FrameHeader, FrameKind};
use engine::log::{BLOCK_BYTES, SegmentNo};
use engine::shard::{CorruptRange, LogImage, RepairState, Shard};
use model::{GroupId, StreamId, StreamName};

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
    /// The period in which a node has been behind for a hole, by the node, the stream and the first record of the hole.
    behind_us: BTreeMap<(usize, StreamName, u64), Range<u64>>,
}

/// The record that a request needs first.
#[derive(Debug, Clone, Copy)]
pub(super) struct WantedRecord {
    group: GroupId,
    /// `None` if only the shard knows it, as in a search by time or a pass of key compaction.
    seq_num: Option<u64>,
}

impl WantedRecord {
    /// Returns `None` if the request belongs to no group.
    pub(super) fn of(op: &Op) -> Option<Self> {
        let seq_num = if let Op::Read(read) = op
            && let ReadStart::SeqNum(seq_num) = read.start
        {
            Some(seq_num)
        } else {
            None
        };
        Some(Self { group: op.replica_group()?, seq_num })
    }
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
                Some(BitRot { rng: Rng::new(seed ^ 0xb17_207), frames: Vec::new(), behind_us: BTreeMap::new() });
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
    pub(super) fn may_fail_for_rot(&self, WantedRecord { group, seq_num }: WantedRecord) -> bool {
        let mut frames = self.bit_rot.iter().flat_map(|rot| &rot.frames);
        let is_wanted = |seq_nums: &Range<u64>| seq_num.is_none_or(|seq_num| seq_nums.contains(&seq_num));
        self.has_faults && frames.any(|(of_group, _, seq_nums)| *of_group == group && is_wanted(seq_nums))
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

    /// Returns true if a node may find no copy of a range, because it is or has just been behind for all of its holes.
    fn excuse_hole(&mut self, node: usize, range: &CorruptRange) -> bool {
        range.holes.iter().all(|hole| {
            let is_behind = self.is_behind_for(node, hole);
            let now_us = self.now_us;
            let Some(BitRot { behind_us, .. }) = &mut self.bit_rot else { return false };
            let key = (node, range.stream.clone(), hole.start);
            if is_behind {
                behind_us.entry(key.clone()).or_insert(now_us..now_us).end = now_us;
            }
            // The pause between two attempts doubles, so the next one is about as far away as the first.
            behind_us.get(&key).is_some_and(|period| now_us < period.end + (period.end - period.start) + RETRY_US_MAX)
        })
    }

    /// Returns true if another replica has deleted the corrupt records of a hole, or has them in a chunk that the node
    /// does not list yet.
    fn is_behind_for(&self, node: usize, hole: &Range<u64>) -> bool {
        let frames = self.bit_rot.iter().flat_map(|rot| &rot.frames);
        frames.filter(|(.., seq_nums)| seq_nums.contains(&hole.start)).any(|&(group, stream, _)| {
            let is_live =
                |shard: &Shard| shard.trim_points(group).any(|(id, point)| id == stream && point <= hole.start);
            let has_replica = |shard: &&Shard| shard.replica_reports().any(|replica| replica.group == group);
            let replicas = (0..self.nodes.len()).flat_map(|other| self.machines(other)).filter(has_replica);
            if !replicas.into_iter().all(is_live) {
                return true;
            }
            let listed = |node: usize| -> Vec<_> {
                let lists = self.nodes[node].directory.shards.iter().map(|files| files.disk.known_chunks.chunks(group));
                lists.flat_map(|list| list.iter().copied().collect::<Vec<_>>()).collect()
            };
            let own = listed(node);
            let unknown = (0..self.nodes.len()).flat_map(listed).filter(|chunk| !own.contains(chunk));
            let mut rows = unknown.flat_map(|chunk| self.tier.chunks.read_rows(group, &chunk).unwrap_or_default());
            rows.any(|row| row.key.stream == stream && row.covers(hole.start))
        })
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
/// The time in which a node that has caught up repeats a recent attempt, also through a few faults.
const RETRY_US_MAX: u64 = 10_000_000;
const SCRUB_INTERVAL_S: u32 = 10;
const CHECKPOINT_LOG_BYTES: u64 = 1 << 20;
const REPAIR_US_MAX: u64 = 180_000_000;
