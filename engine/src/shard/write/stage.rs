//! Group commit: operations are staged in the open extent, which is then sealed with one Raft entry per group and
//! written.
//!
//! See ADR 0003.

use std::collections::BTreeSet;

use bytes::Bytes;
use model::planted_bugs::{Mutation, planted};
use model::stored::{self, PayloadKind};
use model::{Batch, StreamId};
use replication::{Descriptor, EntryHeader, Output, Persist, Replica};

use crate::event::{AppendTimes, Effect, Effects, Now, Reply, ReplyTo};
use crate::format::entry::{EntryPayload, encode_hard_state};
use crate::format::frame::{FLAG_COMMANDS, FrameHeader, FrameKind};
use crate::log::Lsn;
use crate::log::extent::StagedFrame;
use crate::log::writer::LogWriter;
use crate::shard::Shard;
use crate::shard::state::group::{LogEntry, Spans};
use crate::shard::state::now_s;
use crate::shard::step_budget::{COPIED_BYTES_PER_UNIT, STAGE_COST};
use crate::stream::admit::AdmittedBatch;
use crate::stream::op::{BatchOp, ControlOp};

/// A staged operation and its pending reply.
#[derive(Debug)]
pub(crate) enum StagedOp {
    Batch(BatchOp, BatchReply, AppendTimes),
    Control(ControlOp, Option<(ReplyTo, Reply)>),
}

impl StagedOp {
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
    pub(crate) group: usize,
    pub(crate) ops: Vec<StagedOp>,
    frames: Descriptor,
    spans: Spans,
}

/// The contents of the open extent.
#[derive(Debug)]
pub(crate) struct StagingArea {
    parts: Vec<GroupPart>,
    /// The number of operations, both staged and replicated.
    pub(crate) ops_count: usize,
    /// The persist requests written for replicas, as group index and request number.
    pub(crate) replicated_persists: Vec<(usize, u64)>,
    /// The groups with frames in this extent that no entry will cover, or with overwritten entries.
    pub(crate) orphaned_groups: BTreeSet<usize>,
    /// True if some group has state to persist even though nothing was staged.
    pub(crate) must_seal: bool,
    /// True if the extent must record each group's applied index as its commit index.
    pub(crate) records_applied: bool,
}

/// A sealed extent that is not yet durable.
#[derive(Debug)]
pub(crate) struct InFlightExtent {
    pub(crate) lsn: Lsn,
    pub(crate) bytes: u64,
    /// The persist requests that this extent completes, as group index and request number.
    pub(crate) persists: Vec<(usize, u64)>,
}

impl StagingArea {
    pub(crate) const fn new() -> Self {
        Self {
            parts: Vec::new(),
            ops_count: 0,
            replicated_persists: Vec::new(),
            orphaned_groups: BTreeSet::new(),
            must_seal: false,
            records_applied: false,
        }
    }

    /// Returns true if the extent can take more operations. They are limited because all of them are applied in one
    /// step.
    pub(crate) const fn has_capacity(&self) -> bool {
        self.ops_count < OPS_MAX
    }

    fn add(&mut self, group: usize, frame: &StagedFrame, op: StagedOp) {
        self.ops_count += 1;
        let part = match self.parts.iter().position(|p| p.group == group) {
            Some(at) => &mut self.parts[at],
            None => {
                let frames = Descriptor { frames_count: 0, frames_bytes: 0, frames_crc: 0 };
                self.parts.push(GroupPart { group, ops: Vec::new(), frames, spans: Spans::default() });
                self.parts.last_mut().expect("just added")
            }
        };
        let frame_bytes = frame.add_to_descriptor(&mut part.frames);
        part.spans.add(frame.offset, frame_bytes);
        part.ops.push(op);
    }

    /// Returns true if a group has staged operations that are not yet proposed.
    pub(crate) fn has_part(&self, group: usize) -> bool {
        self.parts.iter().any(|part| part.group == group)
    }

    /// Removes and returns a group's staged operations. Their frames stay in the extent, uncovered by any entry.
    pub(crate) fn withdraw(&mut self, group: usize) -> Vec<StagedOp> {
        let at = self.parts.iter().position(|part| part.group == group);
        at.map_or_else(Vec::new, |at| {
            self.orphaned_groups.insert(group);
            self.parts.swap_remove(at).ops
        })
    }
}

impl Shard {
    /// Writes an admitted batch to the open extent. This is the only copy of the records on the append path.
    pub(crate) fn stage_batch(
        &mut self,
        now: Now,
        (group, stream): (usize, StreamId),
        batch: &Batch,
        admitted: AdmittedBatch,
        (to, arrived_us): (BatchReply, u64),
    ) {
        let header = FrameHeader {
            payload_kind: PayloadKind::Sequenced as u8,
            flags: if admitted.commands.is_empty() { 0 } else { FLAG_COMMANDS },
            stream,
            first_seq_num: admitted.first.seq_num,
            first_timestamp: admitted.first.timestamp,
            last_timestamp: admitted.end.timestamp,
            numbers_count: u32::try_from(batch.records().len()).expect("at most 1000"),
            metered_bytes: batch.metered_bytes(),
            arrived_s: now_s(now),
            ..FrameHeader::new(FrameKind::Batch, self.state.groups[group].id)
        };
        let timestamps = &self.timestamps;
        let frame = self.writer.open().put(header, batch.stored_bytes_max(), |buffer| {
            stored::put_batch(buffer, batch, admitted.first.seq_num, timestamps)
        });
        let op = BatchOp {
            stream,
            first: admitted.first,
            end: admitted.end,
            metered_bytes: batch.metered_bytes(),
            arrived_s: header.arrived_s,
            offset: frame.offset,
            frame_bytes: u32::try_from(frame.header.frame_bytes()).expect("an extent is a few MiB"),
            commands: admitted.commands,
        };
        self.work.add(STAGE_COST + (frame.header.frame_bytes() / COPIED_BYTES_PER_UNIT) as u64);
        let index = self.state.groups[group].next_index();
        let (pending, applied) = self.state.groups[group].pending_and_applied();
        pending.streams.append(&applied.catalog, &op, index);
        let times = AppendTimes { arrived_us, admitted_us: now.mono_us, ..AppendTimes::default() };
        self.stage.add(group, &frame, StagedOp::Batch(op, to, times));
    }

    /// Writes a control operation to the open extent.
    pub(crate) fn stage_control(&mut self, group: usize, op: ControlOp, reply: Option<(ReplyTo, Reply)>) {
        self.work.add(STAGE_COST);
        let header = FrameHeader::new(FrameKind::Control, self.state.groups[group].id);
        let frame = self.writer.open().put_bytes(header, &op.encode());
        self.stage.add(group, &frame, StagedOp::Control(op, reply));
    }

    /// Ensures that `bytes` fit in the open extent, sealing it first if necessary. Returns false if the caller must
    /// wait.
    pub(crate) fn ensure_extent_space(&mut self, now: Now, bytes: usize, effects: &mut Effects) -> bool {
        self.ensure_extent_fits(now, |writer| writer.has_space_for(bytes), effects)
    }

    /// Like [`Self::ensure_extent_space`], for data that fitted in another node's extent.
    pub(crate) fn ensure_replicated_space(&mut self, now: Now, bytes: usize, effects: &mut Effects) -> bool {
        self.ensure_extent_fits(now, |writer| writer.has_space_for_replicated(bytes), effects)
    }

    fn ensure_extent_fits(&mut self, now: Now, fits: impl Fn(&LogWriter) -> bool, effects: &mut Effects) -> bool {
        let has_capacity = |shard: &Self| fits(&shard.writer) && shard.stage.has_capacity();
        has_capacity(self) || (self.writer.has_slot() && self.seal(now, effects) && has_capacity(self))
    }

    /// Seals and writes the open extent if it has content and the limit on writes in flight allows.
    pub(crate) fn flush(&mut self, now: Now, effects: &mut Effects) {
        if !self.writer.has_frames() && !self.stage.must_seal {
            return;
        }
        if self.writer.may_seal() || (self.writer.has_slot() && self.are_all_entries_committed()) {
            self.move_frames(now, effects);
            self.seal(now, effects);
        } else if !self.stage.parts.is_empty() && self.are_all_entries_committed() && self.writer.has_spare_slot() {
            // Followers receive an entry only when it is sealed. Allow extra writes in flight when their disks are much
            // faster than this one.
            self.seal(now, effects);
        }
    }

    /// Seals and writes the open extent. Returns false if no segment is ready for it.
    pub(crate) fn seal(&mut self, now: Now, effects: &mut Effects) -> bool {
        let Some(lsn) = self.writer.allocate_lsn(&mut self.space) else { return false };
        self.work.add(self.state.groups.len() as u64);
        self.stage.ops_count = 0;
        let parts = std::mem::take(&mut self.stage.parts);
        for part in &parts {
            let proposed = self.state.groups[part.group].replica.propose(part.frames);
            proposed.expect("only a leader stages");
        }
        let mut persists = std::mem::take(&mut self.stage.replicated_persists);
        let proposed = self.write_raft_frames(lsn, parts, now);
        if !self.config.voters.is_single_node() {
            // Replicate in parallel with the local write.
            proposed.iter().for_each(|(group, _)| self.handle_ready(*group, &mut Vec::new(), effects));
        }
        persists.extend(proposed);
        let sealed = self.writer.seal(now.wall_ms);
        for group in std::mem::take(&mut self.stage.orphaned_groups) {
            self.state.groups[group].overwritten_to = lsn.plus(sealed.bytes.len() as u64);
        }
        assert_eq!(sealed.lsn, lsn, "an extent must be sealed at its assigned LSN");
        self.cache.push(lsn, sealed.bytes.clone());
        self.sealed.push_back(InFlightExtent { lsn, bytes: sealed.bytes.len() as u64, persists });
        if Mutation::AckBeforeDurable.is_on() {
            self.acknowledge_early(now, effects);
        }
        self.stage.must_seal = false;
        self.assign_moved_frames(now, lsn);
        self.peers.snapshots.on_extent_sealed(lsn);
        self.write_extent(lsn, sealed.bytes, effects);
        true
    }

    fn write_extent(&self, lsn: Lsn, bytes: Bytes, effects: &mut Effects) {
        let (segment, offset) = (self.geometry.segment(lsn), self.geometry.offset(lsn));
        effects.push(Effect::WriteExtent { lsn, segment, offset, bytes });
    }

    /// Writes the groups' new entries and hard states to the open extent, which will be sealed at `lsn`. This moves the
    /// staged operations into their groups' logs.
    fn write_raft_frames(&mut self, lsn: Lsn, mut parts: Vec<GroupPart>, now: Now) -> Vec<(usize, u64)> {
        let mut persists = Vec::new();
        let records_applied = std::mem::take(&mut self.stage.records_applied);
        let open = self.writer.open();
        for (at, group) in self.state.groups.iter_mut().enumerate() {
            // Outputs caused by peers are handled on arrival, and a new leader forces an extent with `must_seal`.
            if !self.stage.must_seal && !parts.iter().any(|part| part.group == at) {
                continue;
            }
            group.on_extent_sealed(lsn);
            let persist = group.leader_state.as_ref().and_then(|_| next_persist(&mut group.replica));
            let hard_state = persist
                .as_ref()
                .map(|persist| persist.hard_state)
                .filter(|hard_state| planted!(group.must_write(*hard_state), HardStateNotWritten => false));
            // Until a snapshot is checkpointed, recovery uses the entries from before it, and would treat overwritten
            // ones as committed.
            let applied =
                || group.applied_hard_state().filter(|_| records_applied && !self.peers.snapshots.is_complete(at));
            if let Some(hard_state) = hard_state.or_else(applied) {
                open.put_bytes(FrameHeader::new(FrameKind::HardState, group.id), &encode_hard_state(hard_state));
                group.written_hard_state = hard_state;
            }
            let Some(persist) = persist else { continue };
            for entry in &persist.entries {
                let EntryHeader { index, term, descriptor } = *entry;
                let payload = EntryPayload { term, index, descriptor }.encode();
                open.put_bytes(FrameHeader::new(FrameKind::Entry, group.id), &payload);
                let part = parts.iter().position(|p| p.group == at).filter(|_| descriptor.is_some());
                let part = part.map(|part| parts.swap_remove(part));
                let (ops, spans) = part.map_or_else(Default::default, |part| (part.ops, part.spans));
                let (is_durable, submitted_us) = (false, now.mono_us);
                group.log.push(LogEntry { index, term, descriptor, lsn, spans, is_durable, submitted_us, ops });
            }
            persists.push((at, persist.number));
        }
        assert!(parts.is_empty(), "every staged operation must be covered by an entry");
        persists
    }
}

/// Returns the persist request for a leader's latest proposal. All earlier outputs have already been handled.
fn next_persist(replica: &mut Replica) -> Option<Persist> {
    match replica.poll()? {
        Output::Persist(persist) => Some(persist),
        other @ (Output::Send(..)
        | Output::Committed(_)
        | Output::LeadershipConfirmed(_)
        | Output::SnapshotNeeded(_)) => {
            unreachable!("unexpected {other:?}: only persistence or a peer message produces it")
        }
    }
}

/// The maximum number of operations in an extent. Applying them takes a few hundred microseconds.
const OPS_MAX: usize = 1024;
