//! Oracle for one Raft group: its hard state, entries, streams and stream names.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use engine::format::codec::Reader;
use engine::format::frame::{FrameHeader, FrameKind};
use engine::log::Lsn;
use engine::stream::lease::LeaseGrant;
use engine::stream::op::ControlOp;
use model::{BasinId, GroupId, StreamId, StreamName};
use replication::Descriptor;

use crate::attempts::{Attempts, LeaseOperation};
use crate::oracle::ExtentContext;
use crate::oracle::basins::MetadataOracle;
use crate::oracle::lease::{
    GrantedGenerations, ObservedLeaseEvents, apply_expiry, apply_lease, check_grant, check_holder,
};
use crate::oracle::stream::{LoggedBatch, StreamOracle, seconds};
use crate::payload::Attempt;
use crate::violation::{Rule, Violation, violated};

/// A client request that changes which streams exist. The oracle counts them to detect unrequested changes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum LifecycleRequest {
    /// Create a stream.
    Create,
    /// Delete a stream.
    Delete,
}

/// The history of one stream name.
#[derive(Debug, Default, Clone)]
pub(crate) struct NameOracle {
    /// Stream that currently has the name.
    pub current: Option<StreamId>,
    /// Earlier streams with the name, oldest first.
    pub former: Vec<StreamId>,
    /// Last simulated time at which the name was free. `deleting_us` likewise holds the last time it was being deleted.
    absent_us: Option<u64>,
    deleting_us: Option<u64>,
    /// Number of outstanding create requests. `deletes` counts delete requests.
    creates: u64,
    deletes: u64,
}

/// Events observed in the log, for coverage.
#[derive(Debug, Default, Clone, Copy)]
pub(crate) struct ObservedEvents {
    /// Records expired.
    pub expired: bool,
    /// A stream was deleted for being empty.
    pub emptied: bool,
    /// A name was reused.
    pub recreated: bool,
    /// The cleaner moved a frame.
    pub moved: bool,
    /// Lease events.
    pub leases: ObservedLeaseEvents,
}

/// A Raft entry in the log.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct LoggedEntry {
    /// Term of the entry.
    pub term: u64,
    /// Index of the entry.
    pub index: u64,
    /// Position of the extent that contains the entry.
    pub lsn: Lsn,
}

/// The oracle for one group.
#[derive(Debug)]
pub(crate) struct GroupOracle {
    /// Events observed so far.
    pub observed: ObservedEvents,
    id: GroupId,
    term: u64,
    /// Minimum term of new entries. Earlier incarnations used lower terms.
    term_min: u64,
    vote: u64,
    /// Highest commit index recorded in a hard state.
    commit: u64,
    index: u64,
    /// Position of the last entry.
    entry_lsn: Lsn,
    generation: u64,
    streams: BTreeMap<StreamId, StreamOracle>,
    /// Removed streams, oldest first, kept for checking in-flight replies.
    removed: VecDeque<(StreamId, StreamOracle)>,
    names: BTreeMap<(BasinId, StreamName), NameOracle>,
    dropped: BTreeSet<BasinId>,
    pending: Vec<(FrameHeader, Vec<u8>, usize)>,
    pending_crc: u32,
    /// Set after the fence of a lease acquisition, which the lease record must follow directly.
    fenced: Option<(StreamId, Attempt)>,
    generations: GrantedGenerations,
}

impl GroupOracle {
    pub(super) fn new(id: GroupId) -> Self {
        Self {
            observed: ObservedEvents::default(),
            id,
            term: 0,
            term_min: 0,
            vote: 0,
            commit: 0,
            index: 0,
            entry_lsn: Lsn(0),
            generation: 0,
            streams: BTreeMap::new(),
            removed: VecDeque::new(),
            names: BTreeMap::new(),
            dropped: BTreeSet::new(),
            pending: Vec::new(),
            pending_crc: 0,
            fenced: None,
            generations: GrantedGenerations::default(),
        }
    }

    /// Returns the group's ID.
    #[must_use]
    pub(crate) const fn id(&self) -> GroupId {
        self.id
    }

    /// Returns the last entry.
    #[must_use]
    pub(crate) const fn last_entry(&self) -> LoggedEntry {
        LoggedEntry { term: self.term, index: self.index, lsn: self.entry_lsn }
    }

    /// Records a restart of the shard, which must lead in a new term.
    pub(super) const fn begin_incarnation(&mut self) {
        self.term_min = self.term + 1;
    }

    pub(super) const fn has_pending(&self) -> bool {
        !self.pending.is_empty()
    }

    pub(super) fn push_pending(&mut self, frame: &FrameHeader, payload: &[u8], offset: usize) -> Result<(), Violation> {
        self.pending_crc = crc32c::crc32c_append(self.pending_crc, &frame.encode());
        self.pending.push((*frame, payload.to_vec(), offset));
        Ok(())
    }

    pub(super) fn apply_hard_state(&mut self, payload: &[u8]) -> Result<(), Violation> {
        let mut r = Reader::new(payload);
        let (Ok(term), Ok(vote), Ok(commit)) = (r.u64(), r.u64(), r.u64()) else {
            return violated(Rule::Consensus, "cannot decode a hard state");
        };
        let changed_vote = term == self.term && self.vote != 0 && vote != self.vote;
        if term < self.term || changed_vote {
            let message = format!(
                "group {}: term {term} with vote {vote} follows term {} with vote {}",
                self.id.0, self.term, self.vote
            );
            return violated(Rule::Consensus, message);
        }
        if commit < self.commit || commit > self.index {
            let message = format!(
                "group {}: invalid commit index {commit}; the last entry is {} and the previous commit index is {}",
                self.id.0, self.index, self.commit
            );
            return violated(Rule::Consensus, message);
        }
        self.term = term;
        self.vote = vote;
        self.commit = commit;
        Ok(())
    }

    /// Processes a moved frame, which must be an exact copy of an existing batch.
    pub(super) fn apply_moved_frame(&mut self, frame: &FrameHeader, payload: &[u8], lsn: Lsn) -> Result<(), Violation> {
        self.observed.moved = true;
        match self.streams.get_mut(&frame.stream) {
            Some(stream) => stream.apply_moved_frame(frame, payload, lsn),
            None if self.removed.iter().any(|(id, _)| *id == frame.stream) => Ok(()),
            None => violated(
                Rule::DeleteLawful,
                format!("a moved frame belongs to stream {}, which never existed", frame.stream.0),
            ),
        }
    }

    /// Processes an entry, which commits the pending frames. Returns the number of batches among them.
    pub(super) fn apply_entry(
        &mut self,
        payload: &[u8],
        context: ExtentContext,
        attempts: &mut Attempts,
        basins: &mut MetadataOracle,
    ) -> Result<u64, Violation> {
        let mut r = Reader::new(payload);
        let (Ok(term), Ok(index), Ok(descriptor)) = (r.u64(), r.u64(), r.take(payload.len().saturating_sub(16))) else {
            return violated(Rule::Consensus, "cannot decode an entry");
        };
        if index != self.index + 1 || term != self.term || term < self.term_min {
            let message = format!(
                "group {}: entry {index} of term {term} follows entry {}, and the hard state has term {}",
                self.id.0, self.index, self.term
            );
            return violated(Rule::Consensus, message);
        }
        self.index = index;
        self.entry_lsn = context.lsn;
        if descriptor.is_empty() {
            return Ok(0);
        }
        let frames_count = u32::try_from(self.pending.len()).expect("an extent has few frames");
        let frames_bytes = self.pending.iter().map(|(frame, ..)| frame.frame_bytes()).sum::<usize>();
        let frames_bytes = u32::try_from(frames_bytes).expect("an extent is a few MiB");
        let frames_crc = std::mem::take(&mut self.pending_crc);
        let actual = Descriptor { frames_count, frames_bytes, frames_crc, is_configuration: false };
        if Descriptor::decode(descriptor) != Ok(actual) {
            return violated(
                Rule::Consensus,
                format!("group {}: the descriptor of entry {index} does not match its frames", self.id.0),
            );
        }
        let mut batches_count = 0;
        for (frame, payload, offset) in std::mem::take(&mut self.pending) {
            match frame.kind {
                FrameKind::Batch => {
                    self.check_lease_follows()?;
                    self.apply_batch(&frame, &payload, offset, context, attempts)?;
                    batches_count += 1;
                }
                FrameKind::Control => {
                    let Ok(op) = ControlOp::decode(&payload) else {
                        return violated(Rule::Consensus, "cannot decode a control operation");
                    };
                    self.apply_control(op, context, attempts, basins)?;
                }
                FrameKind::Entry
                | FrameKind::HardState
                | FrameKind::Moved
                | FrameKind::Relocated
                | FrameKind::Unknown(_) => {
                    unreachable!("only batch and control frames are pending")
                }
            }
        }
        self.check_lease_follows()?;
        Ok(batches_count)
    }

    /// Checks that no acquisition's fence is still missing its lease record.
    fn check_lease_follows(&self) -> Result<(), Violation> {
        match self.fenced {
            Some((_, attempt)) => {
                violated(Rule::Leases, format!("the fence of acquisition {attempt} is not followed by its lease"))
            }
            None => Ok(()),
        }
    }

    fn apply_batch(
        &mut self,
        frame: &FrameHeader,
        payload: &[u8],
        offset: usize,
        context: ExtentContext,
        attempts: &mut Attempts,
    ) -> Result<(), Violation> {
        let Some(stream) = self.streams.get_mut(&frame.stream) else {
            return violated(
                Rule::DeleteLawful,
                format!("a batch belongs to stream {}, which does not exist", frame.stream.0),
            );
        };
        let lsn = context.lsn.plus(offset as u64);
        let batch: LoggedBatch = stream.decode(frame, payload, lsn, context)?;
        let attempt = match (batch.attempt, &*batch.commands) {
            (Some(attempt), _) => attempt,
            (None, [(_, command)]) => {
                match attempts.find_by_command(stream.basin, &stream.name, stream.token.current(), command) {
                    Some(attempt) => attempt,
                    None => {
                        return violated(
                            Rule::SentOnce,
                            format!("stream `{}`: no client sent {command:?}", stream.name),
                        );
                    }
                }
            }
            (None, _) => {
                return violated(Rule::Atomic, format!("stream `{}`: a batch has no data record", stream.name));
            }
        };
        attempts.record_logged(attempt, frame.stream, batch.first)?;
        let sent = attempts.get(attempt).expect("just found");
        stream.check_admission(sent, &batch).map_err(|v| Violation {
            message: format!("{} (append {attempt}, stream id {:x}, lsn {})", v.message, frame.stream.0, lsn.0),
            ..v
        })?;
        let lease = attempts.leases.get(attempt);
        match lease.map(|sent| &sent.operation) {
            None => self.observed.leases.fenced |= stream.apply_batch(batch, context.now_us),
            Some(LeaseOperation::Acquire { .. }) => {
                check_grant(stream.lease.current().as_ref(), context.decided, &mut self.observed.leases)
                    .map_err(|v| v.in_stream(&stream.name))?;
                stream.apply_batch(batch, context.now_us);
                self.fenced = Some((frame.stream, attempt));
            }
            Some(LeaseOperation::Renew { .. } | LeaseOperation::Release { .. } | LeaseOperation::Inspect) => {
                let sent = lease.expect("just seen");
                check_holder(stream.lease.current().as_ref(), sent, context.decided.incarnation)
                    .map_err(|v| v.in_stream(&stream.name))?;
                self.observed.leases.released = true;
                stream.apply_batch(batch, context.now_us);
            }
        }
        Ok(())
    }

    fn put_lease(
        &mut self,
        id: StreamId,
        held: LeaseGrant,
        generation: u64,
        context: ExtentContext,
        attempts: &mut Attempts,
    ) -> Result<(), Violation> {
        let fenced = self.fenced.take();
        if let Some((_, attempt)) = fenced.filter(|(fenced, _)| *fenced != id) {
            return violated(Rule::Leases, format!("acquisition {attempt} fences one stream and leases another"));
        }
        let mut observed = self.observed.leases;
        let stream = self.existing(id, "leased")?;
        let renewal = || {
            let from = stream.lease.current().as_ref().map_or(held.duration, |before| before.held.duration);
            attempts.leases.find_renewal(stream.basin, &stream.name, stream.token.current(), from, held.duration)
        };
        let Some(attempt) = fenced.map(|(_, attempt)| attempt).or_else(renewal) else {
            return violated(Rule::Leases, format!("stream `{}`: no client requested {held:?}", stream.name));
        };
        let sent = attempts.leases.get(attempt).expect("just found");
        let before = (stream.lease.current().as_ref(), stream.lease_generation);
        let holding = apply_lease(before, held.clone(), generation, sent, context.decided, &mut observed);
        let holding = holding.map_err(|v| v.in_stream(&stream.name))?;
        stream.lease_generation = generation;
        stream.lease.push(Some(holding));
        attempts.leases.record_logged(attempt, held, generation);
        self.observed.leases = observed;
        if fenced.is_some() { self.generations.add(generation, context.decided, context.wall_ms_max) } else { Ok(()) }
    }

    fn apply_control(
        &mut self,
        op: ControlOp,
        context: ExtentContext,
        attempts: &mut Attempts,
        basins: &mut MetadataOracle,
    ) -> Result<(), Violation> {
        if !matches!(op, ControlOp::PutLease { .. }) {
            self.check_lease_follows()?;
        }
        match op {
            ControlOp::CreateStream { id, basin, name, config, cipher, created_ms, .. } => {
                let stream = StreamOracle::new(basin, name, config, cipher, created_ms);
                self.create(id, stream, context)
            }
            ControlOp::ConfigureStream { id, config } => {
                self.existing(id, "configured")?.configure(config);
                Ok(())
            }
            ControlOp::DeleteStream { id, at_ms } => self.delete(id, at_ms, context),
            ControlOp::PurgeStream { id } => match self.existing(id, "purged")?.deleted_ms {
                Some(_) => {
                    self.remove(id, context);
                    Ok(())
                }
                None => violated(Rule::DeleteLawful, format!("stream {} was purged without being deleted", id.0)),
            },
            ControlOp::TrimStream { id, up_to } => {
                self.observed.expired = true;
                self.existing(id, "trimmed")?.expire(up_to, context)
            }
            ControlOp::MarkLost { id, .. } => self.existing(id, "marked").map(drop),
            // The operation only selects the copy that a read uses, and the reads are checked.
            ControlOp::PreferTier { .. } => Ok(()),
            ControlOp::PutLease { id, held, generation } => self.put_lease(id, held, generation, context, attempts),
            ControlOp::SetLease { id, lease } => {
                let stream = self.existing(id, "leased")?;
                let expired = apply_expiry(stream.lease.current().as_ref(), &lease, context.decided);
                stream.lease.push(Some(expired.map_err(|v| v.in_stream(&stream.name))?));
                Ok(())
            }
            ControlOp::SetKeyRule { id, rule } => self.existing(id, "given a key")?.set_key_rule(rule),
            ControlOp::SetAside { id, .. } => {
                violated(Rule::DeleteLawful, format!("stream {} was set aside outside a class shard", id.0))
            }
            ControlOp::DropBasin { basin } => {
                let ids: Vec<_> = self.streams.iter().filter(|(_, s)| s.basin == basin).map(|(id, _)| *id).collect();
                for id in ids {
                    self.remove(id, context);
                }
                self.dropped.insert(basin);
                Ok(())
            }
            ControlOp::PutBasin { info, .. } => basins.put(&info, context.now_us),
            ControlOp::PurgeBasin { name } => basins.purge(&name, context.now_us),
            // The chunk list is verified whenever the log releases a segment, and by every read.
            ControlOp::ChangeChunks { .. } | ControlOp::ChangeLineage(_) => Ok(()),
            ControlOp::ChangeRows(_) | ControlOp::DropRows { .. } => {
                violated(Rule::SentOnce, "found keyed rows in a run without Kafka clients")
            }
            ControlOp::SetEpoch { .. } | ControlOp::Repeat(_) | ControlOp::ChangeKeys(_) => {
                violated(Rule::SentOnce, "found a key or an epoch in a run without them")
            }
            ControlOp::ChangeConsumer(..) => violated(Rule::SentOnce, "found a consumer in a run without consumers"),
            ControlOp::CreateBase(_) | ControlOp::SwitchBase { .. } => {
                violated(Rule::SentOnce, "found a base in a run without compaction")
            }
            ControlOp::Origin { .. } => {
                violated(Rule::SentOnce, "found a forwarded append in a single-node run".to_owned())
            }
            ControlOp::Reconfigure(_) => violated(Rule::Consensus, "found a configuration entry in a single-node run"),
            ControlOp::ChangeToken(change) => basins.tokens.change(&change, context.now_us, context.wall_ms_max),
        }
    }

    fn existing(&mut self, id: StreamId, action: &str) -> Result<&mut StreamOracle, Violation> {
        match self.streams.get_mut(&id) {
            Some(stream) => Ok(stream),
            None => violated(Rule::DeleteLawful, format!("stream {} was {action} but does not exist", id.0)),
        }
    }

    fn create(&mut self, id: StreamId, stream: StreamOracle, context: ExtentContext) -> Result<(), Violation> {
        let generation = id.0 >> 32;
        if generation <= self.generation {
            return violated(
                Rule::Existence,
                format!("generation {generation} was allocated after {}", self.generation),
            );
        }
        if self.dropped.contains(&stream.basin) {
            return violated(Rule::DeleteLawful, format!("stream `{}` was created in a dropped basin", stream.name));
        }
        self.generation = generation;
        let name = self.names.entry((stream.basin, stream.name.clone())).or_default();
        if name.creates == 0 {
            return violated(Rule::Existence, format!("stream `{}` was created without a request", stream.name));
        }
        if let Some(before) = name.current.replace(id) {
            return violated(
                Rule::Existence,
                format!("stream `{}` was created while stream ID {} exists", stream.name, before.0),
            );
        }
        // An in-flight delete request for an earlier stream with the name may still apply to this one.
        name.absent_us = Some(context.now_us);
        self.observed.recreated |= !name.former.is_empty();
        self.streams.insert(id, stream);
        Ok(())
    }

    fn delete(&mut self, id: StreamId, at_ms: u64, context: ExtentContext) -> Result<(), Violation> {
        let stream = self.existing(id, "deleted")?;
        if stream.deleted_ms.is_some() {
            return violated(Rule::DeleteLawful, format!("stream `{}` was deleted twice", stream.name));
        }
        let is_empty = stream.is_empty_too_long(at_ms) && at_ms <= context.wall_ms_max;
        stream.deleted_ms = Some(at_ms);
        let basin = stream.basin;
        let name = stream.name.clone();
        let delete_requests = self.names.get_mut(&(basin, name.clone())).map_or(0, |n| n.deletes);
        self.observed.emptied |= delete_requests == 0;
        if delete_requests == 0 && !is_empty {
            let stream = &self.streams[&id];
            let message = format!(
                "stream `{name}` was deleted at {} s without a request; it was last written at {} s and holds \
                 records {} to {}",
                seconds(at_ms),
                stream.written_s,
                stream.trim_point,
                stream.tail.seq_num
            );
            return violated(Rule::DeleteLawful, message);
        }
        Ok(())
    }

    fn remove(&mut self, id: StreamId, context: ExtentContext) {
        let Some(mut stream) = self.streams.remove(&id) else { return };
        stream.drop_all();
        if let Some(name) = self.names.get_mut(&(stream.basin, stream.name.clone())) {
            name.current = None;
            name.deleting_us = Some(context.now_us);
            name.former.push(id);
            if name.former.len() > FORMER_MAX {
                name.former.remove(0);
            }
        }
        self.removed.push_back((id, stream));
        if self.removed.len() > REMOVED_MAX {
            self.removed.pop_front();
        }
    }

    /// Returns an existing stream.
    #[must_use]
    pub(crate) fn stream(&self, id: StreamId) -> Option<&StreamOracle> {
        self.streams.get(&id)
    }

    /// Returns an existing stream, for recording what clients were sent.
    pub(crate) fn stream_mut(&mut self, id: StreamId) -> Option<&mut StreamOracle> {
        self.streams.get_mut(&id)
    }

    /// Returns an existing or recently removed stream.
    #[must_use]
    pub(crate) fn stream_or_removed(&self, id: StreamId) -> Option<&StreamOracle> {
        self.streams.get(&id).or_else(|| self.removed.iter().rev().find(|(gone, _)| *gone == id).map(|(_, s)| s))
    }

    /// Returns all existing streams.
    pub(crate) fn streams(&self) -> impl Iterator<Item = (&StreamId, &StreamOracle)> {
        self.streams.iter()
    }

    /// Returns the stream with this name.
    #[must_use]
    pub(crate) fn stream_by_name(&self, basin: BasinId, name: &StreamName) -> Option<(StreamId, &StreamOracle)> {
        let id = self.names.get(&(basin, name.clone()))?.current?;
        self.streams.get(&id).map(|stream| (id, stream))
    }

    /// Returns the history of a name.
    #[must_use]
    pub(crate) fn name(&self, basin: BasinId, name: &StreamName) -> Option<&NameOracle> {
        self.names.get(&(basin, name.clone()))
    }

    /// Records that a client sent a request.
    pub(crate) fn on_request_sent(&mut self, basin: BasinId, name: &StreamName, request: LifecycleRequest) {
        let name = self.names.entry((basin, name.clone())).or_default();
        match request {
            LifecycleRequest::Create => name.creates += 1,
            LifecycleRequest::Delete => name.deletes += 1,
        }
    }

    /// Records that a request can no longer take effect.
    pub(crate) fn on_request_settled(&mut self, basin: BasinId, name: &StreamName, request: LifecycleRequest) {
        let Some(name) = self.names.get_mut(&(basin, name.clone())) else { return };
        match request {
            LifecycleRequest::Create => name.creates -= 1,
            LifecycleRequest::Delete => name.deletes -= 1,
        }
    }

    /// Returns true if the name was free at some time since `since_us`.
    #[must_use]
    pub(crate) fn was_absent(&self, basin: BasinId, name: &StreamName, since_us: u64) -> bool {
        self.name(basin, name).is_none_or(|n| n.current.is_none() || n.absent_us.is_some_and(|at| at >= since_us))
    }

    /// Returns true if the stream was being deleted at some time since `since_us`.
    #[must_use]
    pub(crate) fn was_deleting(&self, basin: BasinId, name: &StreamName, since_us: u64) -> bool {
        let Some(known) = self.name(basin, name) else { return false };
        let is_now = self.stream_by_name(basin, name).is_some_and(|(_, s)| s.deleted_ms.is_some());
        is_now || known.deleting_us.is_some_and(|at| at >= since_us)
    }
}

/// Number of earlier streams kept per name.
const FORMER_MAX: usize = 8;
/// Number of removed streams kept.
const REMOVED_MAX: usize = 8192;
