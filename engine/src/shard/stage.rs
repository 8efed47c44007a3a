//! Staging and sealing: operations gather in the open extent, one raft entry per group covers them, and off they go.

use std::collections::BTreeSet;

use bytes::Bytes;
use model::mutation::{Mutation, planted};
use model::stored::{self, PayloadKind};
use model::{Batch, StreamId};
use replication::{Descriptor, EntryHead, Output, Persist, Replica};

use crate::event::{AppendTimes, Effect, Effects, Now, Reply, ReplyTo};
use crate::format::entry::{EntryPayload, encode_hard_state};
use crate::format::frame::{FLAG_COMMANDS, FrameHeader, FrameKind};
use crate::log::Lsn;
use crate::log::extent::PutFrame;
use crate::log::writer::LogWriter;
use crate::shard::Shard;
use crate::shard::group::{LogEntry, Spans};
use crate::shard::state::now_s;
use crate::shard::work::{COPIED_BYTES, STAGED};
use crate::stream::admit::Admitted;
use crate::stream::op::{BatchOp, ControlOp};

/// An operation on its way, with whom to answer.
#[derive(Debug)]
pub(crate) enum Staged {
    Batch(BatchOp, Answer, AppendTimes),
    Control(ControlOp, Option<(ReplyTo, Reply)>),
}

impl Staged {
    /// Who waits for it.
    pub(crate) fn asker(mut self) -> Option<ReplyTo> {
        self.take_asker()
    }

    /// The same; from now on nobody does.
    pub(crate) fn take_asker(&mut self) -> Option<ReplyTo> {
        match self {
            Self::Batch(_, answer, _) => match std::mem::replace(answer, Answer::Nobody) {
                Answer::Ack(to) | Answer::With(to, _) => Some(to),
                Answer::Nobody => None,
            },
            Self::Control(_, answer) => answer.take().map(|(to, _)| to),
        }
    }
}

/// Who hears of a batch, and what.
#[derive(Debug)]
pub(crate) enum Answer {
    /// Whoever appended it: where it is.
    Ack(ReplyTo),
    /// Whoever asked for something that a batch does.
    With(ReplyTo, Box<Reply>),
    /// It is part of something that is answered by its other part.
    Nobody,
}

/// What one group has in an extent.
#[derive(Debug)]
pub(crate) struct Part {
    pub(crate) group: usize,
    pub(crate) ops: Vec<Staged>,
    frames: Descriptor,
    spans: Spans,
}

/// What gathers in the open extent.
#[derive(Debug)]
pub(crate) struct Stage {
    parts: Vec<Part>,
    /// Operations in them, and in what was followed.
    pub(crate) ops_count: usize,
    /// What other replicas wanted in it: (group, number to tell its consensus).
    pub(crate) followed: Vec<(usize, u64)>,
    /// Groups of which it has frames that no entry will ever cover, or entries that are overwritten.
    pub(crate) dead: BTreeSet<usize>,
    /// Groups have something to persist although nothing was staged.
    pub(crate) must_seal: bool,
    /// It says how far each group is applied.
    pub(crate) tells_applied: bool,
}

/// A sealed extent until it is durable.
#[derive(Debug)]
pub(crate) struct SealedExtent {
    pub(crate) lsn: Lsn,
    pub(crate) bytes: u64,
    /// (group, number to tell its consensus) of all that is persisted with it.
    pub(crate) persists: Vec<(usize, u64)>,
}

impl Stage {
    pub(crate) const fn new() -> Self {
        Self {
            parts: Vec::new(),
            ops_count: 0,
            followed: Vec::new(),
            dead: BTreeSet::new(),
            must_seal: false,
            tells_applied: false,
        }
    }

    /// Whether the extent may have more operations: all of them are applied in one step.
    pub(crate) const fn has_room(&self) -> bool {
        self.ops_count < OPS_MAX
    }

    fn add(&mut self, group: usize, frame: &PutFrame, op: Staged) {
        self.ops_count += 1;
        let part = match self.parts.iter().position(|p| p.group == group) {
            Some(at) => &mut self.parts[at],
            None => {
                let frames = Descriptor { frames_count: 0, frames_bytes: 0, frames_crc: 0 };
                self.parts.push(Part { group, ops: Vec::new(), frames, spans: Spans::default() });
                self.parts.last_mut().expect("just added")
            }
        };
        let frame_bytes = frame.cover(&mut part.frames);
        part.spans.add(frame.offset, frame_bytes);
        part.ops.push(op);
    }

    /// Whether a group has staged something that is not proposed yet.
    pub(crate) fn has_part(&self, group: usize) -> bool {
        self.parts.iter().any(|part| part.group == group)
    }

    /// Takes out what a group has staged. Its frames stay in the extent, and nothing covers them.
    pub(crate) fn withdraw(&mut self, group: usize) -> Vec<Staged> {
        let at = self.parts.iter().position(|part| part.group == group);
        at.map_or_else(Vec::new, |at| {
            self.dead.insert(group);
            self.parts.swap_remove(at).ops
        })
    }
}

impl Shard {
    /// Puts an admitted batch into the open extent: the one copy on its way in.
    pub(crate) fn stage_batch(
        &mut self,
        now: Now,
        (group, stream): (usize, StreamId),
        batch: &Batch,
        admitted: Admitted,
        (to, arrived_us): (Answer, u64),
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
        let frame = self.writer.open().put(header, batch.stored_bytes_max(), |room| {
            stored::put_batch(room, batch, admitted.first.seq_num, timestamps)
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
        self.work.add(STAGED + (frame.header.frame_bytes() / COPIED_BYTES) as u64);
        let index = self.state.groups[group].next_index();
        let (ahead, agreed) = self.state.groups[group].faces();
        ahead.streams.append(&agreed.catalog, &op, index);
        let times = AppendTimes { arrived_us, admitted_us: now.mono_us, ..AppendTimes::default() };
        self.stage.add(group, &frame, Staged::Batch(op, to, times));
    }

    /// Puts any other operation into the open extent.
    pub(crate) fn stage_control(&mut self, group: usize, op: ControlOp, reply: Option<(ReplyTo, Reply)>) {
        self.work.add(STAGED);
        let header = FrameHeader::new(FrameKind::Control, self.state.groups[group].id);
        let frame = self.writer.open().put_bytes(header, &op.encode());
        self.stage.add(group, &frame, Staged::Control(op, reply));
    }

    /// Makes room for so many bytes in the open extent, by sealing it if that may be; false when that has to wait.
    pub(crate) fn make_room(&mut self, now: Now, bytes: usize, effects: &mut Effects) -> bool {
        self.make_room_by(now, |writer| writer.has_room_for(bytes), effects)
    }

    /// The same for what another node has had room for.
    pub(crate) fn make_room_for_another(&mut self, now: Now, bytes: usize, effects: &mut Effects) -> bool {
        self.make_room_by(now, |writer| writer.has_room_for_another(bytes), effects)
    }

    fn make_room_by(&mut self, now: Now, fits: impl Fn(&LogWriter) -> bool, effects: &mut Effects) -> bool {
        let has_room = |shard: &Self| fits(&shard.writer) && shard.stage.has_room();
        has_room(self) || (self.writer.has_slot() && self.seal(now, effects) && has_room(self))
    }

    /// Sends the open extent on its way, if there is anything in it and the device has room.
    pub(crate) fn flush(&mut self, now: Now, effects: &mut Effects) {
        if !self.writer.has_frames() && !self.stage.must_seal {
            return;
        }
        if self.writer.may_seal() || (self.writer.has_slot() && self.is_told()) {
            self.move_frames(now, effects);
            self.seal(now, effects);
        } else if !self.stage.parts.is_empty() && self.is_told() && self.writer.has_spare_slot() {
            // Others get an entry when it is sealed. Where their disks are many times faster than this one, so many are on their way here.
            self.seal(now, effects);
        }
    }

    /// Seals the open extent; false when no segment is ready for it.
    pub(crate) fn seal(&mut self, now: Now, effects: &mut Effects) -> bool {
        let Some(lsn) = self.writer.place(&mut self.space) else { return false };
        self.work.add(self.state.groups.len() as u64);
        self.stage.ops_count = 0;
        let parts = std::mem::take(&mut self.stage.parts);
        for part in &parts {
            let proposed = self.state.groups[part.group].replica.propose(part.frames);
            proposed.expect("only a leader stages");
        }
        let mut persists = std::mem::take(&mut self.stage.followed);
        let proposed = self.put_consensus(lsn, parts, now);
        if !self.config.voters.is_sole() {
            // Others are told while it is being written.
            proposed.iter().for_each(|(group, _)| self.hear(*group, &mut Vec::new(), effects));
        }
        persists.extend(proposed);
        let sealed = self.writer.seal(now.wall_ms);
        for group in std::mem::take(&mut self.stage.dead) {
            self.state.groups[group].overwritten_to = lsn.plus(sealed.bytes.len() as u64);
        }
        assert_eq!(sealed.lsn, lsn, "an extent is written where its place was found");
        self.cache.push(lsn, sealed.bytes.clone());
        self.sealed.push_back(SealedExtent { lsn, bytes: sealed.bytes.len() as u64, persists });
        if Mutation::AckBeforeDurable.is_on() {
            self.acknowledge_early(now, effects);
        }
        self.stage.must_seal = false;
        self.place_moved(now, lsn);
        self.peers.copies.placed(lsn);
        self.write(lsn, sealed.bytes, effects);
        true
    }

    fn write(&self, lsn: Lsn, bytes: Bytes, effects: &mut Effects) {
        let (segment, offset) = (self.geometry.segment(lsn), self.geometry.offset(lsn));
        effects.push(Effect::WriteExtent { lsn, segment, offset, bytes });
    }

    /// Puts entries and promises of all groups that have any into the open extent, which goes to `lsn`. From here on what
    /// was staged is in its group's log.
    fn put_consensus(&mut self, lsn: Lsn, mut parts: Vec<Part>, now: Now) -> Vec<(usize, u64)> {
        let mut persists = Vec::new();
        let tells_applied = std::mem::take(&mut self.stage.tells_applied);
        let open = self.writer.open();
        for (at, group) in self.state.groups.iter_mut().enumerate() {
            // What others say is heard when it comes, and who begins to lead has an extent of his own.
            if !self.stage.must_seal && !parts.iter().any(|part| part.group == at) {
                continue;
            }
            group.placed(lsn);
            let persist = group.lead.as_ref().and_then(|_| next_persist(&mut group.replica));
            let promises = persist
                .as_ref()
                .map(|persist| persist.hard_state)
                .filter(|promises| planted!(group.must_write(*promises), HardStateNotWritten => false));
            // Until a copy is in force a start goes by the entries from before it, and would take dead ones for committed.
            let applied = || group.applied_promises().filter(|_| tells_applied && !self.peers.copies.is_complete(at));
            if let Some(promises) = promises.or_else(applied) {
                open.put_bytes(FrameHeader::new(FrameKind::HardState, group.id), &encode_hard_state(promises));
                group.written = promises;
            }
            let Some(persist) = persist else { continue };
            for entry in &persist.entries {
                let EntryHead { index, term, descriptor } = *entry;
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
        assert!(parts.is_empty(), "an entry covers whatever is staged");
        persists
    }
}

/// What a leader has to make durable of what it has just proposed. All that came before was heard when it came.
fn next_persist(replica: &mut Replica) -> Option<Persist> {
    match replica.poll()? {
        Output::Persist(persist) => Some(persist),
        other @ (Output::Send(..) | Output::Committed(_) | Output::Confirmed(_) | Output::Lacks(_)) => {
            unreachable!("{other:?} comes of what is durable, or of peers")
        }
    }
}

/// Operations in an extent: some hundred microseconds of work once it is durable.
const OPS_MAX: usize = 1024;
