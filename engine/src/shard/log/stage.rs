//! The staging area: the operations in the open extent, by group, until the extent is sealed.

use std::collections::BTreeSet;
use std::ops::Range;

use bytes::Bytes;
use model::kafka::KafkaBatch;
use model::limits::BATCH_RECORDS_MAX;
use model::record::Command;
use model::{Batch, stored};
use replication::Descriptor;
use smallvec::SmallVec;

use crate::event::{AppendTimes, Effect, Effects, Now, Reply, ReplyTo};
use crate::format::batch::BatchPayload;
use crate::format::frame::FrameHeader;
use crate::log::Lsn;
use crate::log::extent::StagedFrame;
use crate::shard::congestion::Load;
use crate::shard::group_slot::GroupSlot;
use crate::shard::log::Log;
use crate::stream::op::{BatchOp, ControlOp};

/// The byte ranges within an extent that hold an entry's frames, in order.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct Spans(SmallVec<Range<u32>, 2>);

impl Spans {
    pub(crate) fn single(span: Range<u32>) -> Self {
        Self(SmallVec::from([span]))
    }

    pub(crate) fn add(&mut self, offset: u32, bytes: u32) {
        match self.0.last_mut() {
            Some(last) if last.end == offset => last.end += bytes,
            Some(_) | None => self.0.push(offset..offset + bytes),
        }
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = Range<usize>> + '_ {
        self.0.iter().map(|span| span.start as usize..span.end as usize)
    }

    /// Returns the smallest range that contains all spans.
    pub(crate) fn hull(&self) -> Range<u32> {
        self.0.first().zip(self.0.last()).map_or(0..0, |(first, last)| first.start..last.end)
    }
}

/// The first of the [`AppendTimes`], which are known when an append is staged.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct StagingTimes {
    pub(crate) arrived_us: u64,
    pub(crate) admitted_us: u64,
}

impl StagingTimes {
    /// Returns the times of an append that is acknowledged at `now_us`, given those of its entry.
    pub(crate) fn complete(self, submitted_us: u64, synced_us: Option<u64>, now_us: u64) -> AppendTimes {
        let Self { arrived_us, admitted_us } = self;
        let synced_us = synced_us.unwrap_or(now_us);
        AppendTimes { arrived_us, admitted_us, submitted_us, synced_us, durable_us: now_us, forwarded_to: None }
    }
}

/// A staged operation and its pending reply.
#[derive(Debug)]
pub(crate) enum StagedOp {
    Batch(BatchOp, BatchReply, StagingTimes),
    Control(ControlOp, Option<(ReplyTo, Reply)>),
}

impl StagedOp {
    /// Returns true if the operation replaces the members of its group.
    pub(crate) const fn is_configuration(&self) -> bool {
        matches!(self, Self::Control(ControlOp::Reconfigure(_), _))
    }

    /// Returns true if the operation may delete records, a stream or a basin.
    pub(crate) fn deletes_data(&self) -> bool {
        match self {
            Self::Batch(op, ..) => op.commands.iter().any(|(_, command)| matches!(command, Command::Trim(_))),
            Self::Control(op, _) => op.deletes_data(),
        }
    }

    /// Returns the number of operations as which this one counts, in an extent and when it is applied.
    pub(crate) const fn ops_count(&self) -> usize {
        if let Self::Control(ControlOp::ChangeConsumer(_, it), _) = self { 1 + it.streams_count() / 2 } else { 1 }
    }

    /// Consumes the operation and returns the requester that waits for it.
    pub(crate) fn into_requester(mut self) -> Option<ReplyTo> {
        self.take_requester()
    }

    /// Detaches and returns the requester that waits for the operation.
    pub(crate) fn take_requester(&mut self) -> Option<ReplyTo> {
        match self {
            Self::Batch(_, reply, _) => match std::mem::replace(reply, BatchReply::NoReply) {
                BatchReply::Ack(to) | BatchReply::With(to, _) => Some(to),
                BatchReply::NoReply => None,
            },
            Self::Control(_, reply) => reply.take().map(|(to, _)| to),
        }
    }
}

/// The reply to send when a batch is applied.
#[derive(Debug)]
pub(crate) enum BatchReply {
    /// Acknowledge the append with the batch's position.
    Ack(ReplyTo),
    /// Send this reply, for a request that is implemented by a batch.
    With(ReplyTo, Box<Reply>),
    /// No reply. The batch is replicated or replayed, or another operation of the same request carries the reply.
    NoReply,
}

/// The operations of one group in the open extent.
#[derive(Debug)]
pub(crate) struct GroupPart {
    pub(crate) slot: GroupSlot,
    pub(crate) ops: Vec<StagedOp>,
    pub(crate) frames: Descriptor,
    pub(crate) spans: Spans,
    /// The appends of clients among `ops`.
    pub(crate) load: Load,
}

/// The contents of the open extent.
#[derive(Debug)]
pub(crate) struct StagingArea {
    parts: Vec<GroupPart>,
    /// The number of operations, both staged and replicated.
    ops_count: usize,
    /// The persist requests written for followers.
    replicated_persists: Vec<PersistId>,
    /// The groups with frames in this extent that no entry will cover, or with overwritten entries.
    orphaned_groups: BTreeSet<GroupSlot>,
    /// True if any group may have state to persist even though nothing was staged.
    must_seal: bool,
    /// True if the extent must be written, although no group may have anything to persist.
    is_requested: bool,
    /// The groups for which replication needs this extent. One may be listed several times, or have been removed.
    replicated_groups: Vec<GroupSlot>,
    /// True if the extent must record each group's applied index as its commit index.
    records_applied: bool,
}

/// A request of a Raft replica to persist entries or a hard state.
#[derive(Debug, Clone, Copy)]
pub(crate) struct PersistId {
    pub(crate) slot: GroupSlot,
    /// The number that is reported back to the replica once the request is durable.
    pub(crate) number: u64,
}

/// A sealed extent that is not yet durable.
#[derive(Debug)]
pub(crate) struct InFlightExtent {
    pub(crate) lsn: Lsn,
    pub(crate) bytes: u64,
    /// The time at which the write was submitted, on the clock of `Now::mono_us`.
    pub(crate) submitted_us: u64,
    /// The persist requests that this extent completes.
    pub(crate) persists: Vec<PersistId>,
}

impl StagingArea {
    pub(crate) const fn new() -> Self {
        Self {
            parts: Vec::new(),
            ops_count: 0,
            replicated_persists: Vec::new(),
            orphaned_groups: BTreeSet::new(),
            must_seal: false,
            is_requested: false,
            replicated_groups: Vec::new(),
            records_applied: false,
        }
    }

    /// Returns true if the extent can take more operations. They are limited because all of them are applied in one
    /// step.
    const fn has_capacity(&self) -> bool {
        self.ops_count < OPS_MAX
    }

    fn add(&mut self, slot: GroupSlot, frame: &StagedFrame, op: StagedOp) {
        self.ops_count += op.ops_count();
        let part = match self.parts.iter().position(|p| p.slot == slot) {
            Some(position) => &mut self.parts[position],
            None => {
                let frames = Descriptor { frames_count: 0, frames_bytes: 0, frames_crc: 0, is_configuration: false };
                self.parts.push(GroupPart {
                    slot,
                    ops: Vec::new(),
                    frames,
                    spans: Spans::default(),
                    load: Load::default(),
                });
                self.parts.last_mut().expect("just added")
            }
        };
        let frame_bytes = frame.add_to_descriptor(&mut part.frames);
        part.frames.is_configuration |= op.is_configuration();
        part.spans.add(frame.offset, frame_bytes);
        if matches!(op, StagedOp::Batch(_, BatchReply::Ack(_), _)) {
            part.load = part.load + Load::of_append(frame_bytes as usize);
        }
        part.ops.push(op);
    }

    /// Returns the load of the staged appends.
    pub(crate) fn load(&self) -> Load {
        self.parts.iter().fold(Load::default(), |sum, part| sum + part.load)
    }

    /// Returns true if a group has staged operations that are not yet proposed.
    pub(crate) fn has_part(&self, slot: GroupSlot) -> bool {
        self.parts.iter().any(|part| part.slot == slot)
    }

    /// Removes and returns a group's staged operations. Their frames stay in the extent, uncovered by any entry.
    pub(crate) fn withdraw(&mut self, slot: GroupSlot) -> Vec<StagedOp> {
        let position = self.parts.iter().position(|part| part.slot == slot);
        position.map_or_else(Vec::new, |position| {
            self.orphaned_groups.insert(slot);
            self.parts.swap_remove(position).ops
        })
    }

    pub(super) fn check_invariants(&self) {
        for (at, part) in self.parts.iter().enumerate() {
            assert!(!part.ops.is_empty(), "a group without staged operations must have no part");
            assert_eq!(part.ops.len(), part.frames.frames_count as usize, "every staged operation must have one frame");
            assert!(self.parts[..at].iter().all(|other| other.slot != part.slot), "a group must have one part");
        }
        let staged_count: usize = self.parts.iter().map(|part| part.ops.len()).sum();
        assert!(staged_count <= self.ops_count, "every staged operation must be counted");
    }
}

impl Log {
    /// Returns the scratch space for the timestamps of the next batch.
    pub(crate) fn timestamps_mut(&mut self) -> &mut [u64; BATCH_RECORDS_MAX] {
        &mut self.timestamps
    }

    /// Copies a frame into the open extent, which must have space for it.
    pub(crate) fn put_frame(&mut self, header: FrameHeader, payload: &[u8]) -> StagedFrame {
        self.writer.open().put_bytes(header, payload)
    }

    /// Copies encoded frames into the open extent, and returns their offset in it.
    pub(crate) fn put_frames(&mut self, frames: &[u8]) -> u32 {
        self.writer.open().put_frames(frames)
    }

    /// Requests that the open extent is sealed even if it has no frames.
    pub(crate) fn request_seal(&mut self) {
        self.stage.must_seal = true;
    }

    /// Like [`Self::request_seal`], if no group has anything to persist. The seal then visits none of them.
    pub(crate) const fn request_empty_extent(&mut self) {
        self.stage.is_requested = true;
    }

    /// Like [`Self::request_seal`], for the replicated entries or the hard state of one group.
    pub(crate) fn request_seal_for(&mut self, slot: GroupSlot) {
        self.stage.replicated_groups.push(slot);
    }

    /// Returns the groups that have requested a seal, or `None` if a request concerns all groups.
    pub(crate) fn sealing_groups(&self) -> Option<&[GroupSlot]> {
        (!self.stage.must_seal).then_some(&self.stage.replicated_groups)
    }

    /// Requests an extent that records the applied index of every group.
    pub(crate) fn request_applied_indexes(&mut self) {
        self.stage.records_applied = true;
        self.stage.must_seal = true;
    }

    pub(crate) fn take_records_applied(&mut self) -> bool {
        std::mem::take(&mut self.stage.records_applied)
    }

    /// Counts operations that were written without being staged against the limit of the open extent.
    pub(crate) fn count_ops(&mut self, count: usize) {
        self.stage.ops_count += count;
    }

    /// Makes further operations wait for the next extent if a configuration is staged, so that none shares its entry.
    pub(crate) fn isolate_configurations(&mut self) {
        if self.stage.parts.iter().any(|part| part.frames.is_configuration) {
            self.stage.ops_count += OPS_MAX;
        }
    }

    /// Records that the open extent may hold frames of a group that no entry covers.
    pub(crate) fn mark_orphaned(&mut self, slot: GroupSlot) {
        self.stage.orphaned_groups.insert(slot);
    }

    pub(crate) fn take_orphaned_groups(&mut self) -> BTreeSet<GroupSlot> {
        std::mem::take(&mut self.stage.orphaned_groups)
    }

    /// Records that the open extent completes a follower's persist request.
    pub(crate) fn add_replicated_persist(&mut self, slot: GroupSlot, number: u64) {
        self.stage.replicated_persists.push(PersistId { slot, number });
    }

    /// Returns true if the open extent can take another operation of this size.
    pub(crate) const fn has_extent_capacity(&self, bytes: usize) -> bool {
        self.writer.has_space_for(bytes) && self.stage.has_capacity()
    }

    pub(crate) fn has_staged_ops(&self) -> bool {
        !self.stage.parts.is_empty()
    }

    /// Returns true if the open extent or an extent in flight completes a persist request of a group.
    pub(crate) fn has_pending_persist(&self, slot: GroupSlot) -> bool {
        let of_group = |persist: &PersistId| persist.slot == slot;
        self.stage.replicated_persists.iter().any(of_group)
            || self.sealed.iter().any(|extent| extent.persists.iter().any(of_group))
    }

    /// Encodes a batch into the open extent, after its writer's tag, with the timestamps in [`Self::timestamps_mut`].
    pub(crate) fn put_batch(&mut self, header: FrameHeader, prefix: BatchPayload, batch: &Batch) -> StagedFrame {
        let first_seq_num = header.first_seq_num;
        let timestamps = &self.timestamps;
        let offset = prefix.records_offset;
        self.writer.open().put(header, offset + batch.stored_bytes_max(), |buffer| {
            prefix.write_to(buffer);
            offset + stored::put_batch(&mut buffer[offset..], batch, first_seq_num, timestamps)
        })
    }

    /// Copies a Kafka batch into the open extent, with the frame's first sequence number as its base offset.
    pub(crate) fn put_kafka_batch(
        &mut self,
        header: FrameHeader,
        batch: &KafkaBatch,
        leader_epoch: i32,
    ) -> StagedFrame {
        self.writer.open().put(header, batch.stored_bytes(), |buffer| {
            batch.write_to(buffer, header.first_seq_num, leader_epoch);
            buffer.len()
        })
    }

    /// Assigns the open extent its place in the log. Returns `None` if no segment has space for it.
    pub(crate) fn allocate_lsn(&mut self) -> Option<Lsn> {
        let before = self.space.current();
        let lsn = self.writer.allocate_lsn(&mut self.space)?;
        if let Some(filled) = before.filter(|before| *before != self.geometry.segment(lsn)) {
            self.deleted_bytes.iter_mut().for_each(|deleted_bytes| deleted_bytes.on_filled(filled));
        }
        Some(lsn)
    }

    /// Takes the staged operations of all groups, and the followers' persist requests that the open extent completes.
    pub(crate) fn take_staged(&mut self) -> (Vec<GroupPart>, Vec<PersistId>) {
        self.stage.ops_count = 0;
        (std::mem::take(&mut self.stage.parts), std::mem::take(&mut self.stage.replicated_persists))
    }

    /// Seals the open extent at `lsn`, caches it and returns its bytes.
    pub(crate) fn seal_extent(&mut self, now: Now, lsn: Lsn, persists: Vec<PersistId>) -> Bytes {
        let sealed = self.writer.seal(now.wall_ms);
        assert_eq!(sealed.lsn, lsn, "an extent must be sealed at its assigned LSN");
        self.cache.push(lsn, sealed.bytes.clone());
        let bytes = sealed.bytes.len() as u64;
        self.sealed.push_back(InFlightExtent { lsn, bytes, submitted_us: now.mono_us, persists });
        sealed.bytes
    }

    pub(crate) fn must_seal(&self) -> bool {
        self.stage.must_seal || self.stage.is_requested || !self.stage.replicated_groups.is_empty()
    }

    /// Submits a sealed extent to the device, which satisfies any request to seal.
    pub(crate) fn write_extent(&mut self, lsn: Lsn, bytes: Bytes, effects: &mut Effects) {
        self.stage.must_seal = false;
        self.stage.is_requested = false;
        self.stage.replicated_groups.clear();
        let segment = self.geometry.segment(lsn);
        let offset = self.geometry.offset(lsn);
        effects.push(Effect::WriteExtent { lsn, segment, offset, bytes });
    }

    /// Removes and returns a group's staged operations. Their frames stay in the extent, uncovered by any entry.
    pub(crate) fn withdraw_ops(&mut self, slot: GroupSlot) -> Vec<StagedOp> {
        self.stage.withdraw(slot)
    }

    pub(crate) fn stage_op(&mut self, slot: GroupSlot, frame: &StagedFrame, op: StagedOp) {
        self.stage.add(slot, frame, op);
    }
}

/// The maximum number of operations in an extent. Applying them takes a few hundred microseconds.
const OPS_MAX: usize = 1024;
