//! Finds the intact copies of all records in the bytes of the disks and of the bucket.
//!
//! A copy is a frame with valid checksums, in a segment that its shard has not released or in a chunk that its group
//! lists. Of several frames with a record on one disk, only the newest counts. A corrupt header hides the later frames
//! of its extent, and a truncated chunk has no copies.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use bytes::Bytes;
use engine::format::extent::{EXTENT_HEADER_BYTES, ExtentHeader};
use engine::format::frame::{FRAME_HEADER_BYTES, FrameHeader, FrameKind};
use engine::log::{BLOCK_BYTES, SegmentNo};
use engine::shard::LogImage;
use model::GroupId;
use tiering::{Chunk, ChunkId, ChunkListUpdate, ChunkRegistry, MemoryChunkStore, TierQuery};

use super::workload::{Record, Workload};
use crate::cluster::{Cluster, SEGMENT_BYTES};

/// The intact copies of one record.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct Copies {
    /// The frame on each node that has one.
    pub(super) disks: BTreeMap<usize, FramePlace>,
    pub(super) chunks: Vec<(GroupId, Chunk)>,
}

/// The place of a frame on a disk. Later frames are greater.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct FramePlace {
    pub(super) segment: SegmentNo,
    pub(super) offset: usize,
    pub(super) bytes: usize,
}

#[derive(Debug, Default)]
pub(super) struct Census {
    /// The segments that each node had not released when it last ran.
    local_segments: BTreeMap<usize, Vec<SegmentNo>>,
    /// The chunks that each group's latest leader has listed.
    listed_chunks: BTreeMap<GroupId, Vec<Chunk>>,
    /// The newest frame that each node has had of each record, even if it is no longer readable.
    newest: BTreeMap<(usize, Record), FramePlace>,
    /// The intact frames of each chunk that has been read.
    chunk_frames: BTreeMap<(GroupId, ChunkId), Vec<FrameHeader>>,
    damaged_chunks: BTreeSet<(GroupId, ChunkId)>,
}

impl fmt::Display for Record {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "record {} of s{}", self.seq_num, self.stream)
    }
}

impl Copies {
    pub(super) fn count(&self) -> usize {
        self.disks.len() + self.chunks.len()
    }
}

impl Census {
    /// Notes the current segments and chunks. Returns true if they have changed.
    pub(super) fn refresh(&mut self, cluster: &Cluster) -> bool {
        let mut has_changed = false;
        for node in 0..cluster.nodes.len() {
            let Some(shard) = cluster.machines(node).next() else { continue };
            let segments: Vec<_> = shard.local_segments().collect();
            has_changed |= self.local_segments.insert(node, segments.clone()) != Some(segments);
        }
        for group in cluster.groups() {
            let Some(leader) = cluster.leader_of(group) else { continue };
            let listed = cluster.nodes[leader].directory.shards[0].disk.known_chunks.chunks(group);
            let chunks: Vec<_> = listed.iter().copied().collect();
            has_changed |= self.listed_chunks.insert(group, chunks.clone()) != Some(chunks);
        }
        has_changed
    }

    /// Returns the copies of every acknowledged record.
    pub(super) fn take(&mut self, cluster: &Cluster, workload: &Workload) -> BTreeMap<Record, Copies> {
        self.refresh(cluster);
        let mut all: BTreeMap<_, _> = workload.records().keys().map(|record| (*record, Copies::default())).collect();
        for (&node, segments) in &self.local_segments {
            let disk = &cluster.nodes[node].directory.shards[0].disk;
            for (place, frame, payload) in segments.iter().flat_map(|it| frames_of_segment(*it, disk.bytes(*it))) {
                for record in records_of(workload, &frame) {
                    let newest = self.newest.entry((node, record)).or_insert(place);
                    *newest = place.max(*newest);
                    let disks = &mut all.entry(record).or_default().disks;
                    if *newest == place && is_intact(&frame, payload) {
                        disks.insert(node, place);
                    } else {
                        disks.remove(&node);
                    }
                }
            }
        }
        for (&group, chunks) in &self.listed_chunks {
            for chunk in chunks {
                let read = || intact_frames_of_chunk(&cluster.tier.chunks, group, chunk);
                let frames = self.chunk_frames.entry((group, chunk.id)).or_insert_with(read);
                for record in frames.iter().flat_map(|frame| records_of(workload, frame)) {
                    all.entry(record).or_default().chunks.push((group, *chunk));
                }
            }
        }
        all
    }

    /// Records that an object has been damaged. Damage outside its frames costs no copy.
    pub(super) fn on_chunk_damaged(&mut self, group: GroupId, id: ChunkId, affects_frames: bool) {
        self.damaged_chunks.insert((group, id));
        if affects_frames {
            self.chunk_frames.remove(&(group, id));
        }
    }

    pub(super) fn on_chunk_restored(&mut self, group: GroupId, id: ChunkId) {
        self.damaged_chunks.remove(&(group, id));
        self.chunk_frames.remove(&(group, id));
    }

    pub(super) fn damaged_chunks(&self) -> BTreeSet<(GroupId, ChunkId)> {
        self.damaged_chunks.clone()
    }

    /// Forgets the positions in the logs, because some logs start again.
    pub(super) fn forget_disks(&mut self) {
        self.newest.clear();
        self.local_segments.clear();
    }
}

fn records_of(workload: &Workload, frame: &FrameHeader) -> Vec<Record> {
    let has_records = matches!(frame.kind, FrameKind::Batch | FrameKind::Moved);
    let stream = workload.find_stream(frame.group, frame.stream).filter(|_| has_records);
    stream.map_or_default(|stream| workload.records_in(stream, frame.first_seq_num..frame.end_seq_num()).collect())
}

fn is_intact(frame: &FrameHeader, payload: &[u8]) -> bool {
    !payload.is_empty() && crc32c::crc32c(payload) == frame.payload_crc
}

/// Returns the frames with a valid header, but not those that an earlier segment has left in the same file.
fn frames_of_segment(segment: SegmentNo, file: &[u8]) -> Vec<(FramePlace, FrameHeader, &[u8])> {
    let mut found = Vec::new();
    let mut at = BLOCK_BYTES;
    while let Some(rest) = file.get(at..) {
        let lsn = segment.0 * SEGMENT_BYTES + at as u64;
        let Some((header, _)) = ExtentHeader::decode(rest).filter(|(header, _)| header.lsn.0 == lsn) else {
            at += BLOCK_BYTES;
            continue;
        };
        let frames = frames_of(&rest[EXTENT_HEADER_BYTES..]).take(header.frames_count as usize);
        found.extend(frames.map(|(offset, frame, payload)| {
            let place = FramePlace { segment, offset: at + EXTENT_HEADER_BYTES + offset, bytes: frame.frame_bytes() };
            (place, frame, payload)
        }));
        at += header.extent_bytes();
    }
    found
}

/// Returns consecutive frames with their offsets and payloads, up to the first corrupt header.
fn frames_of(bytes: &[u8]) -> impl Iterator<Item = (usize, FrameHeader, &[u8])> {
    let mut end = 0;
    std::iter::from_fn(move || {
        let offset = end;
        let frame = FrameHeader::decode(bytes.get(offset..)?).ok()?;
        end += frame.frame_bytes();
        Some((offset, frame, bytes.get(offset + FRAME_HEADER_BYTES..)?.get(..frame.payload_bytes as usize)?))
    })
}

/// Reads each row of a chunk by itself, so that a corrupt one costs no other.
fn intact_frames_of_chunk(store: &MemoryChunkStore, group: GroupId, chunk: &Chunk) -> Vec<FrameHeader> {
    let mut registry = ChunkRegistry::default();
    registry.apply(group, ChunkListUpdate::Add(*chunk));
    let rows = store.read_rows(group, chunk).unwrap_or_default();
    let runs = rows.iter().filter(|row| row.span_bytes <= tiering::ROW_BYTES).flat_map(|row| {
        let query = TierQuery::single_record(group, row.key.stream, row.key.first_seq_num);
        store.find(&registry, &query.into(), |run| Some(run.clone())).unwrap_or_default()
    });
    let intact_frames = |run: Bytes| -> Vec<_> {
        frames_of(&run).filter(|(_, frame, payload)| is_intact(frame, payload)).map(|(_, frame, _)| frame).collect()
    };
    runs.flat_map(intact_frames).collect()
}
