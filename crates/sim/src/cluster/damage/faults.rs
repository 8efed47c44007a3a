//! The faults of the damage scenario: flipped bits, truncations and removals, in every kind of file and object.

use bytes::Bytes;
use engine::format::frame::FRAME_HEADER_BYTES;
use engine::log::{BLOCK_BYTES, Geometry, SegmentNo};
use engine::shard::{LogImage, Shard};
use model::GroupId;
use tiering::{Chunk, ChunkId, HEADER_BYTES};

use super::DamageScenario;
use super::census::{Copies, FramePlace};
use super::workload::Record;
use crate::cluster::{SEGMENT_BYTES, to_usize};
use crate::rng::Rng;
use crate::violation::ScenarioViolation;

/// The intact object of a chunk, and its records.
pub(super) struct OriginalChunk {
    group: GroupId,
    id: ChunkId,
    object: Bytes,
    records: Vec<Record>,
}

/// A change to the bytes of a file or an object.
#[derive(Debug, Clone, Copy)]
enum Damage {
    /// Flips a bit of the byte at this offset.
    Flip(usize),
    /// Keeps this many bytes.
    Truncate(usize),
    Remove,
}

impl Damage {
    fn choose(len: usize, rng: &mut Rng) -> Self {
        match rng.below(6) {
            _ if len == 0 => Self::Remove,
            0 => Self::Remove,
            1 => Self::Truncate(rng.index(len)),
            _ => Self::Flip(rng.index(len)),
        }
    }

    /// Returns the damaged contents, or `None` if the file is removed.
    fn apply(self, mut bytes: Vec<u8>) -> Option<Vec<u8>> {
        match self {
            Self::Flip(offset) => bytes.get_mut(offset).into_iter().for_each(|byte| *byte ^= 1 << (offset % 8)),
            Self::Truncate(len) => bytes.truncate(len),
            Self::Remove => return None,
        }
        Some(bytes)
    }
}

impl DamageScenario<'_> {
    /// Injects one fault that costs no node its state.
    pub(super) fn inject_fault(&mut self) -> Result<(), ScenarioViolation> {
        self.check_last_copies()?;
        let before = self.take_census();
        // Most records are only in the tier, where a fault leaves nothing to repair.
        let rng = &mut self.cluster.rng;
        let candidates_count = rng.pick(&[1, 8, 8]);
        let candidates = (0..candidates_count).filter_map(|_| before.values().nth(rng.index(before.len().max(1))));
        let Some(copies) = candidates.max_by_key(|copies| copies.count()) else { return Ok(()) };
        let node = self.cluster.rng.index(self.cluster.nodes.len());
        let place = copies.disks.get(&node).copied();
        match self.cluster.rng.below(12) {
            0..3 => self.damage_copies(copies),
            3..6 => copies.chunks.iter().for_each(|(group, chunk)| self.damage_chunk(*group, chunk)),
            6..9 => self.damage_table(node),
            9 => place.into_iter().for_each(|place| self.damage_segment_file(node, place)),
            10 if self.cluster.scenario.has_tier => self.damage_catalog(),
            _ => self.damage_spare_file(node),
        }
        self.observe_fault(&before);
        self.await_replicas()
    }

    /// Damages the files without which a node cannot keep its state, or replaces its disk.
    pub(super) fn lose_state(&mut self) -> Result<(), ScenarioViolation> {
        let cluster = &mut *self.cluster;
        let node = cluster.rng.index(cluster.nodes.len());
        cluster.kill(node);
        cluster.counts.files_damaged += 1;
        let directory = &mut cluster.nodes[node].directory;
        directory.is_corrupt = true;
        let disk = &mut directory.shards[0].disk;
        let mut flip = |file: &mut Option<Vec<u8>>| {
            *file = file.take().and_then(|bytes| Damage::Flip(cluster.rng.index(bytes.len())).apply(bytes));
        };
        if node.is_multiple_of(2) {
            disk.checkpoints_mut().iter_mut().for_each(flip);
        } else {
            flip(disk.list_mut());
        }
        cluster.note(node, format_args!("has a corrupt table list, or no intact checkpoint"));
        self.wait(2_000_000)?;
        self.await_replicas()?;
        self.census.forget_disks();
        Ok(())
    }

    /// Flips a bit in the frames of a chunk, which a restore does not read.
    pub(super) fn corrupt_chunk_frames(&mut self) {
        let before = self.take_census();
        let chunks: Vec<_> = before.values().flat_map(|copies| copies.chunks.iter().copied()).collect();
        let Some((group, chunk)) = chunks.get(self.cluster.rng.index(chunks.len().max(1))) else { return };
        let frames = self.frames_range(*group, chunk);
        let offset = frames.start + self.cluster.rng.index(frames.len().div_ceil(2));
        self.apply_to_chunk(*group, chunk, Damage::Flip(offset));
        self.observe_fault(&before);
    }

    /// Damages a record that is not in the tier yet, on all nodes except `holder`.
    pub(super) fn damage_pending_record(&mut self, holder: usize) {
        let before = self.take_census();
        let pending: Vec<_> = before.values().filter(|copies| copies.chunks.is_empty()).collect();
        let Some(copies) = pending.get(self.cluster.rng.index(pending.len().max(1))) else { return };
        for (node, place) in copies.disks.iter().filter(|(node, _)| **node != holder) {
            self.apply_to_segment(*node, place.segment, Damage::Flip(place.offset + place.bytes - 1));
        }
        self.observe_fault(&before);
    }

    /// Sometimes restores the objects of the damaged chunks, as an operator does who has a copy of the bucket. Their
    /// records must then be readable. Returns true if it has restored any.
    pub(super) fn put_objects_back(&mut self) -> bool {
        let originals = std::mem::take(&mut self.originals);
        // Erasure replaces a corrupt chunk without waiting for the operator.
        let erases_often = self.cluster.nodes[0].config.erasure_deadline.is_some();
        if originals.is_empty() || erases_often || self.cluster.rng.one_in(2) {
            return false;
        }
        for OriginalChunk { group, id, object, records } in originals {
            self.cluster.note(0, format_args!("and all others see the intact {id:?} of {group:?} again"));
            self.cluster.tier.chunks.delete(group, id);
            self.cluster.tier.chunks.put(group, id, object);
            self.census.on_chunk_restored(group, id);
            self.oracle.on_copies_restored(&records);
        }
        true
    }

    /// Returns a record of which no fault has damaged any copy.
    pub(super) fn choose_intact_record(&mut self) -> Option<Record> {
        let records = self.workload.records();
        let record = *records.keys().nth(self.cluster.rng.index(records.len().max(1)))?;
        (!self.oracle.is_endangered(record)).then_some(record)
    }

    /// Damages all copies of a record, or all but one.
    fn damage_copies(&mut self, copies: &Copies) {
        let spared = self.cluster.rng.index(copies.count() + 1);
        for (_, (node, place)) in copies.disks.iter().enumerate().filter(|(at, _)| *at != spared) {
            let rng = &mut self.cluster.rng;
            let offset = if rng.one_in(4) { rng.index(FRAME_HEADER_BYTES) } else { rng.index(place.bytes) };
            self.apply_to_segment(*node, place.segment, Damage::Flip(place.offset + offset));
        }
        for (_, (group, chunk)) in (copies.disks.len()..).zip(&copies.chunks).filter(|(at, _)| *at != spared) {
            self.damage_chunk(*group, chunk);
        }
    }

    /// Truncates the segment of a frame, or flips a bit in the header of the segment or of a block.
    fn damage_segment_file(&mut self, node: usize, place: FramePlace) {
        let rng = &mut self.cluster.rng;
        let block = place.offset - place.offset % BLOCK_BYTES;
        let header_offset = rng.index(FRAME_HEADER_BYTES);
        let damage = [Damage::Truncate(place.offset), Damage::Flip(header_offset), Damage::Flip(block + header_offset)];
        let damage = rng.pick(&damage);
        self.apply_to_segment(node, place.segment, damage);
    }

    /// Damages a segment, unless that would change what a start replays.
    fn apply_to_segment(&mut self, node: usize, segment: SegmentNo, damage: Damage) {
        let config = self.cluster.shard_config(node, 0);
        let disk = &mut self.cluster.nodes[node].directory.shards[0].disk;
        let replay = |disk: &crate::disk::Disk| {
            Shard::recover(config.clone(), disk).ok().map(|(_, summary)| (summary.end, summary.extents_count))
        };
        let before = replay(disk);
        let Some(intact) = disk.file_mut(segment).cloned() else { return };
        let replace = |disk: &mut crate::disk::Disk, bytes| disk.file_mut(segment).map(|file| *file = bytes);
        replace(disk, damage.apply(intact.clone()).unwrap_or_default());
        if replay(disk) == before {
            self.cluster.counts.files_damaged += 1;
            self.cluster.note(node, format_args!("has {damage:?} in {segment:?}"));
        } else {
            replace(disk, intact);
        }
    }

    fn damage_table(&mut self, node: usize) {
        let cluster = &mut *self.cluster;
        let tables = cluster.nodes[node].directory.shards[0].disk.tables_mut();
        let Some(id) = tables.keys().nth(cluster.rng.index(tables.len().max(1))).copied() else { return };
        let bytes = tables.remove(&id).unwrap_or_default();
        let damage = Damage::choose(bytes.len(), &mut cluster.rng);
        tables.extend(damage.apply(bytes).map(|bytes| (id, bytes)));
        cluster.counts.files_damaged += 1;
        cluster.note(node, format_args!("has {damage:?} in {id:?}"));
        // A running shard has the file open, and some of its blocks in memory.
        if cluster.rng.one_in(2) {
            cluster.kill(node);
        }
    }

    /// Stops a node, and damages one copy of its checkpoint or a segment that it has not used yet.
    fn damage_spare_file(&mut self, node: usize) {
        let cluster = &mut *self.cluster;
        cluster.kill(node);
        let files = &mut cluster.nodes[node].directory.shards[0];
        let last_used = Geometry { segment_bytes: SEGMENT_BYTES }.segment(files.durable_log.end());
        let unused = files.disk.segments().into_iter().find(|segment| *segment > last_used);
        if let Some(segment) = unused.filter(|_| cluster.rng.one_in(2)) {
            let len = to_usize(cluster.rng.between(SEGMENT_BYTES / 2, SEGMENT_BYTES));
            let flip = Damage::Flip(cluster.rng.index(FRAME_HEADER_BYTES));
            let damage = cluster.rng.pick(&[flip, Damage::Truncate(len)]);
            let file = files.disk.file_mut(segment).expect("the segment exists");
            *file = damage.apply(std::mem::take(file)).unwrap_or_default();
            cluster.note(node, format_args!("has {damage:?} in the unused {segment:?}"));
        } else if let [Some(first), Some(second)] = files.disk.checkpoints_mut()
            && first == second
        {
            let damage = Damage::choose(first.len(), &mut cluster.rng);
            let copy = &mut files.disk.checkpoints_mut()[cluster.rng.index(2)];
            *copy = copy.take().and_then(|bytes| damage.apply(bytes));
            cluster.note(node, format_args!("has {damage:?} in a checkpoint"));
        }
        cluster.counts.files_damaged += 1;
    }

    fn damage_chunk(&mut self, group: GroupId, chunk: &Chunk) {
        let damage = Damage::choose(to_usize(chunk.bytes), &mut self.cluster.rng);
        // The frames compress well, so most bytes of an object are its index.
        let frames = self.frames_range(group, chunk);
        let in_frames = Damage::Flip(frames.start + self.cluster.rng.index(frames.len().max(1)));
        let damage = self.cluster.rng.pick(&[damage, damage, in_frames]);
        self.apply_to_chunk(group, chunk, damage);
    }

    /// Damages a chunk, unless that has been done before.
    fn apply_to_chunk(&mut self, group: GroupId, chunk: &Chunk, damage: Damage) {
        if self.census.damaged_chunks().contains(&(group, chunk.id)) {
            return;
        }
        let frames = self.frames_range(group, chunk);
        let affects_frames = !matches!(damage, Damage::Flip(offset) if !frames.contains(&offset));
        let census = self.take_census().into_iter();
        let records = census.filter(|(_, copies)| copies.chunks.contains(&(group, *chunk))).map(|(record, _)| record);
        let store = &mut self.cluster.tier.chunks;
        let Ok(object) = store.get_range(group, chunk.id, 0..chunk.bytes) else { return };
        store.delete(group, chunk.id);
        damage.apply(object.to_vec()).into_iter().for_each(|object| store.put(group, chunk.id, object));
        self.originals.push(OriginalChunk { group, id: chunk.id, object, records: records.collect() });
        self.census.on_chunk_damaged(group, chunk.id, affects_frames);
        self.cluster.counts.objects_damaged += 1;
        self.cluster.note(0, format_args!("and all others see {damage:?} in {chunk:?} of {group:?}"));
    }

    /// Returns the bytes of an intact chunk between its header and its table.
    fn frames_range(&self, group: GroupId, chunk: &Chunk) -> std::ops::Range<usize> {
        let tail = self.cluster.tier.chunks.get_range(group, chunk.id, chunk.trailer_range());
        let open = tail.ok().and_then(|tail| chunk.open(&tail).ok());
        HEADER_BYTES..open.map_or(HEADER_BYTES, |open| to_usize(open.block(0).start))
    }

    /// Damages a catalog, a base catalog or a delta.
    fn damage_catalog(&mut self) {
        let cluster = &mut *self.cluster;
        let catalogs = &mut cluster.tier.catalogs;
        let Some(key) = catalogs.keys().nth(cluster.rng.index(catalogs.len().max(1))).cloned() else { return };
        let bytes = catalogs.remove(&key).unwrap_or_default();
        let damage = Damage::choose(bytes.len(), &mut cluster.rng);
        catalogs.extend(damage.apply(bytes.to_vec()).map(|bytes| (key.clone(), bytes.into())));
        cluster.counts.objects_damaged += 1;
        cluster.note(0, format_args!("and all others see {damage:?} in {}", key.1));
    }
}
