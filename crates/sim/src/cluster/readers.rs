//! Tailing readers that follow a stream across leader changes and moves, at its leader or at followers.
//!
//! They must receive records in order, each sequence number once, and never a record that is later lost. A read
//! returns everything that was acknowledged before it began.

use engine::event::{Follow, Op, Read, ReadLimits, ReadReply, ReadStart, Reply, Target};
use model::stored::StoredRecords;
use model::{Failure, Rejected, StreamId};

use super::clients::RequestContext;
use super::worker::{ClientRequest, Destination};
use super::{Actor, Cluster, NodeEvent, PendingClusterRequest};
use crate::payload;
use crate::violation::{ScenarioViolation, violation};

/// A client that reads a stream from its start and then waits at the tail.
pub(super) struct TailingReader {
    stream: usize,
    node: usize,
    /// Token of the in-flight request.
    pending_token: Option<u64>,
    /// Next sequence number to read.
    next: u64,
    /// Incarnation of the stream, set once the reader has reached the tail.
    follows: Option<StreamId>,
    /// End of the acknowledged records when the read that the follows continue was sent.
    acked_at_open: u64,
    /// True if each request goes to a replica that need not lead, with an index from the leader.
    uses_followers: bool,
}

impl Cluster {
    pub(super) fn new_reader(&mut self, stream: usize) -> TailingReader {
        let node = self.entry_node();
        TailingReader {
            stream,
            node,
            pending_token: None,
            next: 0,
            follows: None,
            acked_at_open: 0,
            uses_followers: false,
        }
    }

    /// Readers continue after faults end, because they must reach the tails of their streams.
    pub(super) fn drive_reader(&mut self, at: usize) {
        let after_us = self.think_us(4);
        self.schedule_actor(Actor::Reader(at), after_us);
        let TailingReader { stream, node, pending_token, follows, uses_followers, .. } = self.readers[at];
        let is_cancelled = self.has_faults && self.rng.one_in(100);
        if is_cancelled || !self.is_running(node) {
            self.cancel_read(at);
            return self.reconnect_reader(at);
        } else if pending_token.is_some() {
            return;
        }
        let token = self.next_token(node);
        let mut context = self.request_context(at, stream);
        if follows.is_none() || uses_followers {
            self.readers[at].acked_at_open = context.acked_before;
        }
        // A follow is part of the client's read, so its tail must cover what was acknowledged before that read began.
        context.acked_before = self.readers[at].acked_at_open;
        let op = self.next_read(at);
        self.readers[at].pending_token = Some(token);
        self.pending.insert(token, PendingClusterRequest::Read(context));
        if uses_followers {
            let query = self.next_token(node);
            let group = self.target(stream).group;
            self.pending.insert(query, PendingClusterRequest::ReadIndex(token, Box::new(op)));
            self.submit(node, query, Op::AppliedIndex { group });
        } else {
            self.submit(node, token, op);
        }
    }

    /// Sends a read to a replica in the node's zone, or sometimes to any member, now that the leader's index is known.
    pub(super) fn on_read_index(
        &mut self,
        node: usize,
        token: u64,
        op: Op,
        reply: Reply,
    ) -> Result<(), ScenarioViolation> {
        let Reply::Applied(index) = &reply else {
            return self.on_reply(node, token, reply);
        };
        let Some(group) = op.group() else {
            return self.on_reply(node, token, reply);
        };
        let members = &self.oracle.configuration(group).members;
        let any = members[self.rng.index(members.len())].store.node;
        let zone = self.facts(node).zone;
        let near = self.process(node).worker.routing.map.replica_in_zone(group, &zone);
        let destination = Destination::Node(near.filter(|_| self.rng.one_in(2)).unwrap_or(any));
        // Without a delay, the follower has mostly not applied the index yet.
        let after_us = self.rng.pick(&[1, 20_000, 150_000]);
        let request = ClientRequest { token, destination, op: op.on_follower(*index) };
        self.schedule_on(node, after_us, NodeEvent::LateRequest(Box::new(request)));
        Ok(())
    }

    /// Makes the readers of a stream start again at its beginning.
    pub(super) fn restart_readers(&mut self, stream: usize) {
        for at in 0..self.readers.len() {
            if self.readers[at].stream == stream {
                self.cancel_read(at);
                self.readers[at] = self.new_reader(stream);
            }
        }
    }

    fn cancel_read(&mut self, at: usize) {
        if let Some(token) = self.readers[at].pending_token.take() {
            self.pending.remove(&token);
            self.submit_and_forget(self.readers[at].node, Op::CancelFollow(token));
        }
    }

    fn next_read(&mut self, at: usize) -> Op {
        let count = self.rng.one_in(4).then(|| 1 + self.rng.below(50));
        let limits = ReadLimits { count, batches: 1 + self.rng.index(8), keeps_fetched: true, ..ReadLimits::default() };
        let TailingReader { stream, next, follows, .. } = self.readers[at];
        let target = self.target(stream);
        if follows.is_some() {
            return Op::Follow(Follow { target: Target { stream_id: follows, ..target }, from_seq_num: next, limits });
        }
        let start = ReadStart::SeqNum(next);
        Op::Read(Read { clamp: false, is_continuation: next > 0, ..Read::new(target, start, limits) })
    }

    /// Moves the reader to another node after a lost or failed request.
    pub(super) fn reconnect_reader(&mut self, at: usize) {
        let node = self.entry_node();
        let uses_followers = self.has_controller() && self.rng.one_in(2);
        let reader = &mut self.readers[at];
        reader.pending_token = None;
        reader.follows = None;
        reader.node = node;
        reader.uses_followers = uses_followers;
    }

    pub(super) fn on_read_reply(&mut self, context: RequestContext, reply: Reply) -> Result<(), ScenarioViolation> {
        let RequestContext { client: at, stream, acked_before } = context;
        self.readers[at].pending_token = None;
        let next = self.readers[at].next;
        if let Reply::Read(read) = reply {
            if read.tail.seq_num < acked_before.max(next) {
                let end = read.tail.seq_num;
                return Err(violation!(
                    "a reader of s{stream} at {next} got tail {end}, but records up to {acked_before} were \
                     acknowledged"
                ));
            }
            self.counts.follower_reads += u64::from(self.readers[at].uses_followers);
            return self.check_records(at, &read);
        }
        // The server repeats a read at the leader if the follower's copy is corrupt.
        let is_corrupt_copy = self.readers[at].uses_followers && matches!(reply, Reply::Failed(Failure::Corrupt(_)));
        // Old copies of the directories list chunks that the abandoned history has deleted.
        let may_lack_chunk = !self.are_copies_settled() && matches!(reply, Reply::Failed(Failure::Corrupt(_)));
        // The replicas with intact copies may be unreachable.
        let has_rotted =
            matches!(reply, Reply::Failed(Failure::Corrupt(_))) && self.has_rotted(self.target(stream).group, next);
        if is_corrupt_copy || has_rotted || may_lack_chunk || matches!(reply, Reply::Failed(Failure::Unavailable(_))) {
            self.reconnect_reader(at);
            return Ok(());
        }
        let is_missing = matches!(reply, Reply::Failed(Failure::Rejected(Rejected::StreamNotFound(..))));
        if is_missing && acked_before.max(next) == 0 {
            return Ok(());
        }
        Err(violation!("unexpected reply to a reader of s{stream} at {next}: {reply:?}"))
    }

    fn check_records(&mut self, at: usize, read: &ReadReply) -> Result<(), ScenarioViolation> {
        let reader = &mut self.readers[at];
        let stream = reader.stream;
        let history = &mut self.streams[reader.stream];
        let advance = |next: &mut u64, at: u64| {
            // A gap is allowed only if it was trimmed, or if a rewind has skipped it. The final read checks its place.
            let untrimmed = history.trimmed.clamp(*next, at.max(*next));
            let is_skipped = || history.skips.may_have_gaps() && history.acked.range(untrimmed..at).next().is_none();
            let is_next = at == *next || (at > *next && (at <= history.trimmed || is_skipped()));
            let before = std::mem::replace(next, at);
            if is_next {
                Ok(())
            } else {
                Err(violation!("a reader of s{stream} got record {at} but expected {before}"))
            }
        };
        for run in read.batches.iter().flat_map(|batch| &batch.runs) {
            for record in StoredRecords::new(run) {
                let record = record.map_err(|error| violation!("s{stream}: {error:?}"))?;
                let number = record.position.seq_num;
                advance(&mut reader.next, number)?;
                reader.next += 1;
                if record.command().is_some() {
                    continue;
                }
                let origin = payload::identify(&record, None);
                let (attempt, index_in_batch) =
                    origin.ok_or_else(|| violation!("s{stream} has a record that no client sent"))?;
                if index_in_batch > 0 {
                    continue;
                }
                let before = history.read.insert(number, attempt);
                let other = before.or_else(|| history.acked.get(&number).copied()).filter(|other| *other != attempt);
                if other.is_some() || history.rejected.contains(&attempt) {
                    return Err(violation!(
                        "a reader of s{stream} got attempt {attempt} at {number}, which was rejected or conflicts \
                     with {other:?}"
                    ));
                }
            }
        }
        advance(&mut reader.next, read.next_seq_num)?;
        reader.follows = (read.next_seq_num == read.tail.seq_num).then_some(read.stream);
        Ok(())
    }

    /// Verifies that readers have received all acknowledged records.
    pub(super) fn check_readers(&self) -> Result<(), ScenarioViolation> {
        let is_behind = |reader: &&TailingReader| reader.next < self.streams[reader.stream].acked_end;
        match self.readers.iter().find(is_behind) {
            Some(TailingReader { stream, node, pending_token, next, .. }) => {
                let end = self.streams[*stream].acked_end;
                Err(violation!(
                    "a reader of s{stream} stopped at {next} of {end}, waiting for request {pending_token:?} on node \
                     {node}"
                ))
            }
            None => Ok(()),
        }
    }
}
