//! The rule for erasure in a cluster: after the deadline, no disk and no chunk has a trimmed or deleted record.
//!
//! The only exception is a Kafka batch that still has live records. The check reads only the headers of frames, also
//! those that a recycled file has kept. [`crate::erasure`] searches every byte, but runs only one shard.

use std::collections::{BTreeMap, BTreeSet};

use engine::format::extent::{EXTENT_HEADER_BYTES, ExtentHeader};
use engine::format::frame::{FrameHeader, FrameKind};
use engine::log::BLOCK_BYTES;
use engine::shard::LogImage;
use model::lineage::restores_between;
use model::{GroupId, StreamId};
use tiering::{ChunkId, OpenChunk};

use super::Cluster;
use super::node::ShardFiles;
use super::scenario::ScenarioKind;
use crate::violation::{ScenarioViolation, violation};

/// The streams that replicas have had. A stream that only an overwritten entry has created was never deleted.
#[derive(Debug, Default)]
pub(super) struct StreamCensus {
    streams: BTreeSet<(GroupId, StreamId)>,
    next_us: u64,
}

/// The end of the trimmed or deleted records of each stream.
struct Deletions(BTreeMap<(GroupId, StreamId), u64>);

impl Cluster {
    /// Adds the current streams to the census, if that is due.
    pub(super) fn take_stream_census(&mut self) {
        if self.now_us >= self.census.next_us {
            self.census.next_us = self.now_us + CENSUS_INTERVAL_US;
            let streams = self.trim_points().into_keys();
            self.census.streams.extend(streams);
        }
    }

    /// Runs until all records that are deleted now have been erased, and fails if that takes too long. The faults must
    /// have ended. Confirms the latest rewind, and may restart all nodes.
    ///
    /// Does nothing unless the nodes have a deadline of seconds. Only some runs check the tier.
    pub(super) fn verify_erasure(&mut self) -> Result<(), ScenarioViolation> {
        if self.nodes.iter().any(|node| node.config.erasure_deadline.is_none()) {
            return Ok(());
        }
        let mut ends: BTreeMap<_, _> = self.census.streams.iter().map(|stream| (*stream, u64::MAX)).collect();
        ends.extend(self.trim_points());
        let deletions = Deletions(ends);
        self.await_erasure(DISKS_US_MAX, |cluster| cluster.find_on_disks(&deletions))?;
        let checks_tier = self.scenario.kind == ScenarioKind::Damage || self.rng.one_in(RUNS_PER_TIER_CHECK);
        if self.scenario.has_tier && checks_tier { self.verify_tier_erasure(&deletions) } else { Ok(()) }
    }

    fn verify_tier_erasure(&mut self, deletions: &Deletions) -> Result<(), ScenarioViolation> {
        self.confirm_restore();
        let mut clean = BTreeSet::new();
        self.await_erasure(CHUNKS_US_MAX, |cluster| {
            let is_listed = |group, id| cluster.is_chunk_listed(group, id);
            cluster.find_in_chunks(deletions, &mut clean, is_listed)
        })?;
        let mut find_in_any_chunk = |cluster: &Self| {
            let is_released = |group, _| cluster.is_rewind_confirmed(group);
            cluster.find_in_chunks(deletions, &mut clean, is_released)
        };
        if find_in_any_chunk(self).is_some() {
            // Leaders look for orphans once an hour, and soon after their start.
            self.running_nodes().into_iter().for_each(|node| self.kill(node));
        }
        self.await_erasure(ORPHANS_US_MAX, find_in_any_chunk)
    }

    /// Runs until `find` describes no deleted records.
    fn await_erasure(
        &mut self,
        us_max: u64,
        mut find: impl FnMut(&Self) -> Option<String>,
    ) -> Result<(), ScenarioViolation> {
        let until_us = self.now_us + us_max;
        while let Some(finding) = find(self) {
            if self.now_us >= until_us {
                return Err(violation!("after the erasure deadline, {finding}"));
            }
            self.run_for(POLL_US)?;
        }
        Ok(())
    }

    /// Returns the trim point of each stream, from the replica of its group that has applied the most.
    fn trim_points(&self) -> BTreeMap<(GroupId, StreamId), u64> {
        let mut points = BTreeMap::new();
        for group in self.groups() {
            let shards = (0..self.nodes.len()).flat_map(|node| self.machines(node));
            let replicas = shards.filter_map(|shard| {
                let replica = shard.replica_reports().find(|replica| replica.group == group && replica.is_exact)?;
                Some((replica.applied_index, shard))
            });
            let newest = replicas.max_by_key(|(applied_index, _)| *applied_index);
            let streams = newest.into_iter().flat_map(|(_, shard)| shard.trim_points(group));
            points.extend(streams.map(|(stream, trim_point)| ((group, stream), trim_point)));
        }
        points
    }

    fn find_on_disks(&self, deletions: &Deletions) -> Option<String> {
        for node in self.running_nodes() {
            for (shard, machine) in self.running_shards(node) {
                let disk = &self.nodes[node].directory.shards[shard].disk;
                for segment in disk.segments() {
                    if let Some(records) = deletions.find_in_segment(disk.bytes(segment)) {
                        let delay_s = machine.stats().erasure_delay_seconds;
                        return Some(format!(
                            "{segment:?} of shard {shard} on node {node} has {records}. It reports {delay_s} s of delay"
                        ));
                    }
                }
            }
        }
        None
    }

    /// Searches the chunks that `is_wanted` selects, except those in `clean`. Adds those without deleted records to it.
    fn find_in_chunks(
        &self,
        deletions: &Deletions,
        clean: &mut BTreeSet<(GroupId, ChunkId)>,
        is_wanted: impl Fn(GroupId, ChunkId) -> bool,
    ) -> Option<String> {
        for (group, id, object) in self.tier.chunks.objects() {
            if clean.contains(&(group, id)) || !is_wanted(group, id) {
                continue;
            }
            if let Some(records) = self.find_in_chunk(deletions, group, id, object) {
                return Some(format!("{id:?} has {records}"));
            }
            clean.insert((group, id));
        }
        None
    }

    /// If the frames of the chunk are corrupt, its index shows the rows that have only deleted records.
    fn find_in_chunk(&self, deletions: &Deletions, group: GroupId, id: ChunkId, object: &[u8]) -> Option<String> {
        let chunk = *OpenChunk::from_suffix(id, object.len() as u64, object).ok()??.chunk();
        if let Ok(frames) = self.tier.chunks.read_frames(group, &chunk) {
            return deletions.find_in_frames(&frames);
        }
        let mut rows = self.tier.chunks.read_rows(group, &chunk).ok()?.into_iter().filter(|row| row.records_count > 0);
        let row = rows.find(|row| row.end_seq_num <= deletions.end_of(group, row.key.stream))?;
        Some(format!("the deleted records of {:?}", row.key))
    }

    fn is_chunk_listed(&self, group: GroupId, id: ChunkId) -> bool {
        let leader = self.leader_of(group).map(|node| &self.nodes[node].directory.shards);
        let is_in = |shards: &Vec<ShardFiles>| {
            shards.iter().any(|files| files.disk.known_chunks.chunks(group).iter().any(|chunk| chunk.id == id))
        };
        leader.is_none_or(is_in)
    }

    fn is_rewind_confirmed(&self, group: GroupId) -> bool {
        let confirmed_term = self.tier.confirmed_terms.get(&group).copied().unwrap_or(0);
        restores_between(confirmed_term, self.tier.catalog_term(group)) == 0
    }
}

impl Deletions {
    fn end_of(&self, group: GroupId, stream: StreamId) -> u64 {
        self.0.get(&(group, stream)).copied().unwrap_or(0)
    }

    fn find_in_segment(&self, file: &[u8]) -> Option<String> {
        let mut extents =
            (0..file.len()).step_by(BLOCK_BYTES).filter(|at| ExtentHeader::decode(&file[*at..]).is_some());
        extents.find_map(|at| self.find_in_frames(&file[at + EXTENT_HEADER_BYTES..]))
    }

    /// Describes the first frame with deleted records, among those before the first corrupt header.
    fn find_in_frames(&self, mut frames: &[u8]) -> Option<String> {
        loop {
            let frame = FrameHeader::decode(frames).ok()?;
            let FrameHeader { kind, group, stream, first_seq_num, .. } = frame;
            let deleted_end = self.end_of(group, stream);
            let has_records = matches!(kind, FrameKind::Batch | FrameKind::Moved) && frame.payload_bytes > 0;
            let end = frame.end_seq_num();
            let has_deleted = if frame.is_kafka() { end <= deleted_end } else { first_seq_num < deleted_end };
            if has_records && has_deleted {
                return Some(format!(
                    "a {kind:?} frame with the records {first_seq_num}..{end} of {stream:?} in {group:?}, whose \
                     records are deleted up to {deleted_end}"
                ));
            }
            frames = frames.get(frame.frame_bytes()..)?;
        }
    }
}

const CENSUS_INTERVAL_US: u64 = 1_000_000;
const POLL_US: u64 = 5_000_000;
/// The deadline of 24 s, and the waits that do not shrink with it: the grace period of a trim, which restarts may
/// repeat, the flush to the tier, and the pauses of the cleaner.
const DISKS_US_MAX: u64 = 60_000_000;
/// Garbage collection needs up to three rounds of a minute for a chunk, whatever the deadline: to find a live stream,
/// to find another if that one was deleted, and to rewrite it. Rewritten chunks shrink, and may then be merged with one
/// that still waits. The result needs two more rounds, which can happen once in each of the three size classes.
const CHUNKS_US_MAX: u64 = 600_000_000;
/// These rounds double the cost of a run.
const RUNS_PER_TIER_CHECK: u64 = 4;
/// The first round after a start, and the catalog that precedes a deletion.
const ORPHANS_US_MAX: u64 = 45_000_000;
