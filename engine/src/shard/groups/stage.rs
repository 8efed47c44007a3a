//! Stages operations on the leader: writes each to the open extent, which is the next write of the log, and records it
//! in its group's pending state. Later requests are validated against that state.

use std::sync::Arc;

use bytes::Bytes;
use coordinators::producers::{IndexChange, ProducedBatch, ProducerEvent, WrittenMarker};
use model::config::ResolvedStreamConfig;
use model::kafka::{KafkaBatch, Marker, TransactionOutcome};
use model::key_check::KeyRule;
use model::planted_bugs::planted;
use model::record::{BatchBuilder, Span};
use model::stored::PayloadKind;
use model::{Batch, FencingToken, Position};
use replication::{EntryHeader, Output, Persist, Replica};

use crate::event::{BasinInfo, Now, Produce, Provision, Reply, ReplyTo, TokenChange};
use crate::format::batch::BatchPayload;
use crate::format::entry::{EntryPayload, encode_hard_state};
use crate::format::frame::{FLAG_COMMANDS, FrameHeader, FrameKind};
use crate::log::Lsn;
use crate::log::extent::StagedFrame;
use crate::metadata::Basin;
use crate::shard::group_slot::GroupSlot;
use crate::shard::groups::group::{ApplyPoint, LogEntry};
use crate::shard::groups::lookup::{PendingFailure, StreamRef};
use crate::shard::groups::step::Step;
use crate::shard::groups::{Groups, now_s};
use crate::shard::log::Log;
use crate::shard::log::decode::batch_op;
use crate::shard::log::stage::{BatchReply, GroupPart, PersistId, StagedOp, StagingTimes};
use crate::shard::step_budget::{COPIED_BYTES_PER_UNIT, STAGE_COST};
use crate::stream::admit::{AdmittedBatch, AppendConditions, admit};
use crate::stream::lease::{Lease, LeaseGrant};
use crate::stream::op::{BatchOp, ControlOp};
use crate::stream::state::Stream;

impl Step<'_> {
    /// Stages the creation of a stream, whose ID the pending state has allocated.
    pub(crate) fn stage_stream(&mut self, slot: GroupSlot, stream: Stream, reply: Option<(ReplyTo, Reply)>) {
        let Stream { id, basin, cipher, created_ms, request_key, holder, .. } = stream;
        let name = stream.name.clone();
        let rule = stream.key_rule();
        let config = Arc::clone(&stream.config);
        let index = self.groups[slot].next_index();
        self.groups[slot].leader_state().pending.streams.create(stream, index);
        let op = ControlOp::CreateStream { id, basin, name, config, cipher, created_ms, request_key, holder };
        self.stage_control(slot, op, reply);
        if rule != KeyRule::Any {
            self.stage_key_rule(StreamRef { slot, id }, rule);
        }
    }

    pub(crate) fn stage_key_rule(&mut self, StreamRef { slot, id }: StreamRef, rule: KeyRule) {
        let index = self.groups[slot].next_index();
        let (pending, applied) = self.groups[slot].pending_and_applied();
        pending.streams.set_key_rule(&applied.streams, id, rule, index);
        self.stage_control(slot, ControlOp::SetKeyRule { id, rule }, None);
    }

    pub(crate) fn stage_configure(
        &mut self,
        StreamRef { slot, id }: StreamRef,
        config: Arc<ResolvedStreamConfig>,
        reply: Option<(ReplyTo, Reply)>,
    ) {
        let index = self.groups[slot].next_index();
        let is_new_fallback = self.cx.config.is_native_fallback(&config)
            && self.groups[slot].view(id).is_some_and(|stream| !self.cx.config.is_native_fallback(stream.config()));
        self.cx.stats.native_fallbacks_total += u64::from(is_new_fallback);
        // New appends use the new configuration immediately.
        let (pending, applied) = self.groups[slot].pending_and_applied();
        pending.streams.configure(&applied.streams, id, Arc::clone(&config), index);
        self.stage_control(slot, ControlOp::ConfigureStream { id, config }, reply);
    }

    pub(crate) fn stage_delete(&mut self, StreamRef { slot, id }: StreamRef, reply: Option<(ReplyTo, Reply)>) {
        let index = self.groups[slot].next_index();
        let (pending, applied) = self.groups[slot].pending_and_applied();
        pending.streams.delete(&applied.streams, id, index);
        self.stage_control(slot, ControlOp::DeleteStream { id, at_ms: self.now.wall_ms }, reply);
    }

    pub(crate) fn stage_basin(&mut self, info: BasinInfo, request_key: Option<u64>, to: ReplyTo, provision: Provision) {
        let reply = Reply::Basin(info.clone(), provision);
        self.stage_put_basin(Basin { info: Arc::new(info), request_key }, Some((to, reply)));
    }

    pub(crate) fn stage_put_basin(&mut self, basin: Basin, reply: Option<(ReplyTo, Reply)>) {
        let op = ControlOp::PutBasin { info: Arc::clone(&basin.info), request_key: basin.request_key };
        let slot = self.groups.metadata_slot();
        let group = &mut self.groups[slot];
        let index = group.next_index();
        let (pending, applied) = group.pending_and_applied();
        pending.basins.put(&applied.metadata, basin, index);
        self.stage_control(slot, op, reply);
    }

    /// Stages a fence record. A token that differs from the current one ends the lease.
    pub(crate) fn stage_fence(
        &mut self,
        stream_ref: StreamRef,
        token: &FencingToken,
        pending_reply: BatchReply,
    ) -> Result<(), PendingFailure> {
        let batch = fence_batch(token, self.now.wall_ms);
        let conditions = AppendConditions { match_seq_num: None, fencing_token: None };
        let stream = self.groups[stream_ref.slot].view(stream_ref.id).expect("the stream was just resolved");
        let apply_point = ApplyPoint::Entry { slot: stream_ref.slot, index: stream.last_index() };
        let admitted = admit(stream, &batch, conditions, self.now.wall_ms, self.log.timestamps_mut());
        let admitted = admitted.map_err(|rejected| (rejected.into(), apply_point))?;
        self.stage_batch(stream_ref, &batch, admitted, pending_reply, self.now.mono_us);
        Ok(())
    }

    pub(crate) fn stage_lease(
        &mut self,
        StreamRef { slot, id }: StreamRef,
        held: LeaseGrant,
        generation: u64,
        reply: Option<(ReplyTo, Reply)>,
    ) {
        self.groups[slot].set_pending_lease(self.now, id, Lease::granted(held.clone(), generation));
        self.stage_control(slot, ControlOp::PutLease { id, held, generation }, reply);
    }

    /// Removes the fencing token of a stream if its lease has set that token. The lease stays, with its full duration,
    /// unless it has expired.
    pub(crate) fn stage_lease_token_removal(&mut self, stream_ref: StreamRef) {
        let stream = self.groups.stream(stream_ref);
        let Some(Lease { generation, held: Some(held), has_expired }) =
            stream.lease().filter(|_| stream.token().is_some()).cloned()
        else {
            return;
        };
        // A stream that cannot take a fence record cannot take the holder's records either.
        if self.stage_fence(stream_ref, &FencingToken::empty(), BatchReply::NoReply).is_ok() && !has_expired {
            self.stage_lease(stream_ref, held, generation, None);
        }
    }

    pub(crate) fn stage_token(&mut self, change: TokenChange, reply: Option<(ReplyTo, Reply)>) {
        let slot = self.groups.metadata_slot();
        let index = self.groups[slot].next_index();
        let (pending, applied) = self.groups[slot].pending_and_applied();
        pending.tokens.stage(&applied.tokens, &change, index);
        self.stage_control(slot, ControlOp::ChangeToken(change), reply);
    }

    /// Writes an admitted batch to the open extent. This is the only copy of the records on the append path.
    pub(crate) fn stage_batch(
        &mut self,
        StreamRef { slot, id: stream }: StreamRef,
        batch: &Batch,
        admitted: AdmittedBatch,
        to: BatchReply,
        arrived_us: u64,
    ) {
        let prefix = BatchPayload::new(admitted.writer, admitted.new_epoch);
        let commands_flag = if admitted.commands.is_empty() { 0 } else { FLAG_COMMANDS };
        let header = FrameHeader {
            payload_kind: PayloadKind::Sequenced as u8,
            flags: commands_flag | prefix.flags(),
            stream,
            first_seq_num: admitted.first.seq_num,
            first_timestamp: admitted.first.timestamp,
            last_timestamp: admitted.end.timestamp,
            numbers_count: u32::try_from(batch.records().len()).expect("at most 1000"),
            metered_bytes: batch.metered_bytes(),
            arrived_s: now_s(self.now),
            ..FrameHeader::new(FrameKind::Batch, self.groups[slot].id)
        };
        let frame = self.log.put_batch(header, prefix, batch);
        let op = BatchOp { commands: admitted.commands, writer: admitted.writer, ..staged_batch_op(&frame) };
        let times = StagingTimes { arrived_us, admitted_us: self.now.mono_us };
        self.stage_batch_frame(slot, &frame, op, to, times);
    }

    /// Writes an admitted Kafka batch to the open extent. This is the only copy of the records on the produce path.
    pub(crate) fn stage_produce(
        &mut self,
        stream_ref: StreamRef,
        Produce { batch, leader_epoch, .. }: &Produce,
        first: Position,
        end: Position,
        to: ReplyTo,
        arrived_us: u64,
    ) {
        let frame = self.log.put_kafka_batch(
            self.groups.kafka_frame(self.now, stream_ref, batch, first, end),
            batch,
            *leader_epoch,
        );
        let producer = ProducedBatch::of(&batch.header(), first.seq_num).map(ProducerEvent::Batch);
        let op = BatchOp { producer, ..staged_batch_op(&frame) };
        let times = StagingTimes { arrived_us, admitted_us: self.now.mono_us };
        self.stage_batch_frame(stream_ref.slot, &frame, op, BatchReply::Ack(to), times);
    }

    /// Writes a transaction marker with its attachment to the open extent.
    pub(crate) fn stage_marker(&mut self, stream_ref: StreamRef, marker: Marker, attachment: &[u8], to: ReplyTo) {
        let batch = records::build_marker(marker, self.now.wall_ms.cast_signed(), attachment);
        // The frame keeps the stream's timestamp, so that later records with older event times keep theirs too.
        let first = self.groups.stream(stream_ref).next();
        let offset = first.seq_num;
        let end = Position { seq_num: first.seq_num + 1, ..first };
        // The leader epoch of a storage class is not the term of its shard, and -1 stands for an unknown one.
        let term = self.cx.config.class_group().is_none().then(|| self.groups[stream_ref.slot].replica.term());
        let leader_epoch = term.map_or(-1, |term| i32::try_from(term).unwrap_or(i32::MAX));
        let frame = self.log.put_kafka_batch(
            self.groups.kafka_frame(self.now, stream_ref, &batch, first, end),
            &batch,
            leader_epoch,
        );
        let written = WrittenMarker { marker, offset, index_change: IndexChange::decode(attachment, offset) };
        let op = BatchOp { producer: Some(ProducerEvent::Marker(written)), ..staged_batch_op(&frame) };
        let reply = BatchReply::With(to, Box::new(Reply::Done));
        self.stage_batch_frame(stream_ref.slot, &frame, op, reply, StagingTimes::default());
        match marker.outcome {
            TransactionOutcome::Abort => self.cx.stats.abort_markers_total += 1,
            TransactionOutcome::Commit => self.cx.stats.commit_markers_total += 1,
        }
    }

    /// Writes sparse frames that continue a stream. The reply follows the last.
    pub(crate) fn stage_frames(&mut self, stream_ref: StreamRef, frames: &[(FrameHeader, Bytes)], mut to: BatchReply) {
        let StreamRef { slot, id: stream } = stream_ref;
        let group = self.groups[slot].id;
        let now_us = self.now.mono_us;
        let times = StagingTimes { arrived_us: now_us, admitted_us: now_us };
        for (position, (header, payload)) in frames.iter().enumerate() {
            // The tier finds a frame by its arrival time, so that must be the time of this write.
            let header = FrameHeader { group, stream, arrived_s: now_s(self.now), ..*header };
            let frame = self.log.put_frame(header, payload);
            let op = batch_op(&frame.header, payload, frame.offset as usize).expect("the caller validated the frame");
            let reply = if position + 1 == frames.len() {
                std::mem::replace(&mut to, BatchReply::NoReply)
            } else {
                BatchReply::NoReply
            };
            self.stage_batch_frame(slot, &frame, op, reply, times);
        }
    }

    fn stage_batch_frame(
        &mut self,
        slot: GroupSlot,
        frame: &StagedFrame,
        op: BatchOp,
        to: BatchReply,
        times: StagingTimes,
    ) {
        self.cx.work.add(STAGE_COST + (frame.header.frame_bytes() / COPIED_BYTES_PER_UNIT) as u64);
        let index = self.groups[slot].next_index();
        let (pending, applied) = self.groups[slot].pending_and_applied();
        pending.streams.append(&applied.streams, &op, index);
        self.log.stage_op(slot, frame, StagedOp::Batch(op, to, times));
    }

    /// Writes a control operation to the open extent.
    pub(crate) fn stage_control(&mut self, slot: GroupSlot, op: ControlOp, reply: Option<(ReplyTo, Reply)>) {
        self.cx.work.add(STAGE_COST);
        let header = FrameHeader::new(FrameKind::Control, self.groups[slot].id);
        let frame = self.log.put_frame(header, &op.encode());
        self.log.stage_op(slot, &frame, StagedOp::Control(op, reply));
    }
}

impl Groups {
    /// Returns the frame header of a Kafka batch with these first and end positions.
    fn kafka_frame(
        &self,
        now: Now,
        StreamRef { slot, id: stream }: StreamRef,
        batch: &KafkaBatch,
        first: Position,
        end: Position,
    ) -> FrameHeader {
        FrameHeader {
            payload_kind: PayloadKind::Kafka as u8,
            stream,
            first_seq_num: first.seq_num,
            first_timestamp: first.timestamp,
            last_timestamp: end.timestamp,
            numbers_count: u32::try_from(end.seq_num - first.seq_num).expect("a batch counts its records in 32 bits"),
            metered_bytes: batch.metered_bytes(),
            arrived_s: now_s(now),
            ..FrameHeader::new(FrameKind::Batch, self.groups[slot].id)
        }
    }

    /// Writes the groups' new entries and hard states to the open extent, which will be sealed at `lsn`. This moves the
    /// staged operations into their groups' logs.
    ///
    /// `installed_group` is the group whose snapshot is completely transferred but not yet in effect.
    pub(crate) fn write_raft_frames(
        &mut self,
        log: &mut Log,
        lsn: Lsn,
        mut parts: Vec<GroupPart>,
        now: Now,
        installed_group: Option<GroupSlot>,
    ) -> Vec<PersistId> {
        let mut persists = Vec::new();
        let records_applied = log.take_records_applied();
        // Outputs caused by peers are handled on arrival, and a new leader forces an extent with `request_seal`.
        let mut slots: Vec<_> = match log.sealing_groups() {
            Some(requesters) => requesters.iter().copied().chain(parts.iter().map(|part| part.slot)).collect(),
            None => self.slots().collect(),
        };
        slots.sort_unstable();
        slots.dedup();
        for slot in slots {
            let Some(group) = self.groups.get_mut(slot) else { continue };
            group.on_extent_sealed(lsn);
            let persist = group.leader_state.as_ref().and_then(|_| next_persist(&mut group.replica));
            let hard_state = persist
                .as_ref()
                .map(|persist| persist.hard_state)
                .filter(|hard_state| planted!(group.must_write(*hard_state), HardStateNotWritten => false));
            // Until a snapshot is checkpointed, recovery uses the entries from before it, and would treat overwritten
            // ones as committed.
            let applied = || group.applied_hard_state().filter(|_| records_applied && installed_group != Some(slot));
            if let Some(hard_state) = hard_state.or_else(applied) {
                log.put_frame(FrameHeader::new(FrameKind::HardState, group.id), &encode_hard_state(hard_state));
                group.written_hard_state = hard_state;
            }
            let Some(persist) = persist else { continue };
            for entry in &persist.entries {
                let EntryHeader { index, term, descriptor } = *entry;
                let payload = EntryPayload { term, index, descriptor }.encode();
                log.put_frame(FrameHeader::new(FrameKind::Entry, group.id), &payload);
                let part = parts.iter().position(|p| p.slot == slot).filter(|_| descriptor.is_some());
                let part = part.map(|part| parts.swap_remove(part));
                let staged = part.as_ref().map(|part| part.frames);
                assert_eq!(descriptor, staged, "an entry describes exactly the frames that were staged for it");
                let (ops, spans) = part.map_or_else(Default::default, |part| (part.ops, part.spans));
                let submitted_us = now.mono_us;
                group.log.push(LogEntry { index, term, descriptor, lsn, spans, durable_us: None, submitted_us, ops });
            }
            persists.push(PersistId { slot, number: persist.number });
        }
        assert!(parts.is_empty(), "every staged operation must be covered by an entry");
        persists
    }
}

/// Returns the operation that the header of a batch frame describes, without commands, producer or writer.
fn staged_batch_op(StagedFrame { header, offset, .. }: &StagedFrame) -> BatchOp {
    BatchOp {
        stream: header.stream,
        first: Position { seq_num: header.first_seq_num, timestamp: header.first_timestamp },
        end: Position { seq_num: header.end_seq_num(), timestamp: header.last_timestamp },
        metered_bytes: header.metered_bytes,
        arrived_s: header.arrived_s,
        offset: *offset,
        frame_bytes: u32::try_from(header.frame_bytes()).expect("an extent is a few MiB"),
        commands: Vec::new(),
        producer: None,
        writer: None,
        is_gap: header.is_gap(),
    }
}

/// Returns a batch with one fence command. It is valid for any stream, because commands are never encrypted.
fn fence_batch(token: &FencingToken, now_ms: u64) -> Batch {
    let mut raw = FENCE_HEADER.to_vec();
    raw.extend_from_slice(token.as_str().as_bytes());
    let headers = Span::new(0, FENCE_HEADER.len()).expect("small");
    let body = Span::new(FENCE_HEADER.len(), token.as_str().len()).expect("small");
    let mut builder = BatchBuilder::new(Bytes::from(raw));
    builder.push(Some(now_ms), headers, body).expect("a well formed command");
    builder.finish().expect("one record")
}

/// Returns the persist request for a leader's latest proposal. All earlier outputs have already been handled.
fn next_persist(replica: &mut Replica) -> Option<Persist> {
    match replica.poll()? {
        Output::Persist(persist) => Some(persist),
        other @ (Output::Send(..)
        | Output::Renew(..)
        | Output::Committed(_)
        | Output::LeadershipConfirmed(_)
        | Output::SnapshotNeeded(_)) => {
            unreachable!("unexpected {other:?}: only persistence or a peer message produces it")
        }
    }
}

/// The encoded `AppendRecord.headers` of a fence command: an empty name and the value `fence`.
const FENCE_HEADER: &[u8] = b"\x12\x07\x12\x05fence";
