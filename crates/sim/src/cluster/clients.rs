//! Basic clients of the cluster simulation.
//!
//! They append, trim and check tails through any node, and check each reply against earlier acknowledgements.

use std::collections::{BTreeMap, BTreeSet};
use std::num::NonZeroU32;
use std::sync::Arc;

use engine::event::{Append, Caller, Op, Reply, StreamSpec, Target};
use model::config::BasinConfig;
use model::{BasinId, BasinName, Failure, FencingToken, GroupId, Holder, Slot, StreamName, Unavailable};

use super::scenario::STREAMS;
use super::skips::Skips;
use super::worker::Destination;
use super::{Actor, Cluster, PendingClusterRequest, to_usize};
use crate::kafka::transient_failure;
use crate::payload::{self, Attempt, BODY_BYTES_MIN, RecordSpec};
use crate::rewind::Marks;
use crate::violation::{ScenarioViolation, violation};

/// The client's knowledge at the time that it sent a request.
#[derive(Debug, Clone, Copy)]
pub(super) struct RequestContext {
    /// Index of the client, session, lease client or reader.
    pub(super) client: usize,
    pub(super) stream: usize,
    /// End sequence number of the acknowledged records in the stream.
    pub(super) acked_before: u64,
}

/// The outcome of an append, as reported to its client.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum AppendOutcome {
    Appended,
    Rejected(Failure),
    /// The batch may or may not have been appended.
    Unknown,
}

/// A session number and the index of an input in that session.
pub(super) type SessionInputId = (u64, u64);

/// The latest lease of a stream known to any client: its generation, and whether it was released.
pub(super) type KnownLease = (u64, bool);

/// The outcomes of all appends to one stream.
#[derive(Default)]
pub(super) struct StreamOutcomes {
    /// Acknowledged attempts, by first sequence number.
    pub(super) acked: BTreeMap<u64, Attempt>,
    pub(super) acked_end: u64,
    pub(super) rejected: BTreeSet<Attempt>,
    /// Attempts that readers received, by first sequence number.
    pub(super) read: BTreeMap<u64, Attempt>,
    /// Highest trim point that any client requested.
    pub(super) trimmed: u64,
    /// Attempts that are session inputs.
    pub(super) inputs: BTreeMap<Attempt, SessionInputId>,
    /// Attempts sent with a fencing token, which must be current wherever they are stored.
    pub(super) fenced: BTreeMap<Attempt, FencingToken>,
    /// The latest lease known to any client.
    pub(super) lease: KnownLease,
    pub(super) lease_marks: Marks<KnownLease>,
    /// Generations of all leases granted to clients.
    pub(super) leases: BTreeSet<u64>,
    pub(super) skips: Skips,
    /// The time of the latest rewind, which has fenced the holders of all earlier leases.
    pub(super) rewound_us: u64,
}

impl Cluster {
    pub(super) fn start_clients(&mut self) {
        self.sessions = (0..SESSIONS).map(|_| self.new_session()).collect();
        self.readers = (0..READERS).map(|at| self.new_reader(at)).collect();
        self.lease_clients = (0..LEASE_CLIENTS).map(|at| self.new_lease_client(at)).collect();
        let clients = (0..CLIENTS).map(Actor::Client).chain((0..SESSIONS).map(Actor::Session));
        let clients = clients.chain((0..LEASE_CLIENTS).map(Actor::LeaseClient)).chain((0..READERS).map(Actor::Reader));
        clients
            .chain([Actor::TokenIssuer, Actor::StreamChurner, Actor::LogFiller])
            .for_each(|actor| self.schedule_actor(actor, 1_000));
    }

    /// Returns a random pause of a client, whose mean is `factor` times the think time.
    pub(super) fn think_us(&mut self, factor: u64) -> u64 {
        self.rng.delay_us(factor * if self.scenario.is_large() { 3 * THINK_US } else { THINK_US })
    }

    pub(super) fn drive_client(&mut self, client: usize) {
        if !self.has_faults {
            return;
        }
        let after_us = self.think_us(1);
        self.schedule_actor(Actor::Client(client), after_us);
        let is_own = |request: &&PendingClusterRequest| {
            use PendingClusterRequest::{Append, Tail};
            matches!(request, Append(context) | Tail(context) if context.client == client)
        };
        if self.pending.values().filter(is_own).count() >= IN_FLIGHT_MAX {
            return;
        }
        let node = self.clients[client];
        let stream = self.rng.index(self.streams.len());
        if !self.is_running(node) || self.rng.one_in(100) {
            return self.switch_node(client);
        }
        let attempt = self.next_token(node);
        let context = self.request_context(client, stream);
        let (pending_request, op) = if self.rng.one_in(8) {
            (PendingClusterRequest::Tail(context), self.tail_request(stream))
        } else {
            (PendingClusterRequest::Append(context), Op::Append(self.batch(attempt, stream)))
        };
        self.pending.insert(attempt, pending_request);
        self.submit(node, attempt, op);
    }

    pub(super) fn request_context(&self, client: usize, stream: usize) -> RequestContext {
        RequestContext { client, stream, acked_before: self.streams[stream].acked_end }
    }

    /// Builds an append of a few records, sometimes followed by a trim.
    pub(super) fn batch(&mut self, attempt: Attempt, stream: usize) -> Append {
        let mut parts =
            vec![RecordSpec::Data(BODY_BYTES_MIN + self.rng.skewed(4_000, 2), None); 1 + self.rng.skewed(6, 1)];
        if self.rng.one_in(60) {
            let history = &mut self.streams[stream];
            let retained = if stream == LONG_STREAM { LONG_STREAM_RETAINED } else { 0 };
            let up_to = history.acked_end.saturating_sub(retained + self.rng.below(40));
            parts.push(RecordSpec::Trim(up_to));
            history.trimmed = history.trimmed.max(up_to);
        }
        self.build_append(attempt, stream, &parts)
    }

    pub(super) fn build_append(&self, attempt: Attempt, stream: usize, parts: &[RecordSpec<'_>]) -> Append {
        // A few timeouts are so short that they pass during a leadership transfer, or in a congested shard.
        let timeout_us = NonZeroU32::new(2_000).filter(|_| attempt.is_multiple_of(11));
        Append {
            caller: Caller { connection: u32::from(attempt.is_multiple_of(2)), timeout_us },
            create: Some(StreamSpec { config: Arc::default(), cipher: None }),
            ..Append::new(self.target(stream), payload::batch(attempt, parts, None))
        }
    }

    pub(super) fn any_running_node(&mut self) -> Option<usize> {
        let running = self.running_nodes();
        (!running.is_empty()).then(|| self.rng.pick(&running))
    }

    /// Returns the node for a new connection, with or without a replica. Most clients prefer the same node, which
    /// changes every few seconds during the faults, so that the leaders follow them.
    pub(super) fn entry_node(&mut self) -> usize {
        let preferred = to_usize(self.now_us / 7_000_000) % self.nodes.len();
        if self.has_faults && self.is_running(preferred) && !self.rng.one_in(3) {
            return preferred;
        }
        self.any_running_node().unwrap_or(preferred)
    }

    /// Returns the group's leader most of the time, and a random node otherwise.
    pub(super) fn presumed_leader(&mut self, group: GroupId) -> usize {
        self.leader_of(group).filter(|_| !self.rng.one_in(4)).unwrap_or_else(|| self.rng.index(self.nodes.len()))
    }

    fn switch_node(&mut self, client: usize) {
        self.clients[client] = self.entry_node();
    }

    /// Passes a reply to the client of a node's worker.
    pub(super) fn on_reply(&mut self, node: usize, token: u64, reply: Reply) -> Result<(), ScenarioViolation> {
        let Some(pending_request) = self.pending.remove(&token) else {
            if !self.on_agent_reply(node, token, &reply) {
                self.replies.insert(token, reply);
            }
            return Ok(());
        };
        match pending_request {
            PendingClusterRequest::Append(context) => {
                if self.settle(token, context, reply)? != AppendOutcome::Appended {
                    self.switch_node(context.client);
                }
                Ok(())
            }
            PendingClusterRequest::Input(context) => {
                let outcome = self.settle(token, context, reply)?;
                self.on_input_reply(context.client, token, outcome)
            }
            PendingClusterRequest::Fenced(context, fence) => {
                let outcome = self.settle(token, context, reply)?;
                self.on_fenced_append_reply(context, fence, &outcome)
            }
            PendingClusterRequest::Idempotent(request) => self.on_writer_reply(request, token, reply),
            PendingClusterRequest::Keyed(request) => self.on_keyed_reply(request, reply),
            PendingClusterRequest::Lease(pending_op) => self.on_lease_reply(pending_op, reply),
            PendingClusterRequest::Read(context) => self.on_read_reply(context, reply),
            PendingClusterRequest::ReadIndex(read_token, op) => self.on_read_index(node, read_token, *op, reply),
            PendingClusterRequest::Token(pending_op) => self.on_token_reply(node, pending_op, reply),
            PendingClusterRequest::Tail(context) => self.on_tail_reply(node, context, &reply),
            PendingClusterRequest::Kafka(call, wanted) => self.on_kafka_reply(call, wanted, reply),
            PendingClusterRequest::Consumer(call) => self.on_consumer_reply(node, call, reply),
            PendingClusterRequest::Command(request) => self.on_command_reply(node, &request, reply),
        }
    }

    /// Handles the death of a node: the outcomes of its clients' requests are unknown.
    pub(super) fn fail_requests_to(&mut self, node: usize) {
        let is_lost = |token: &u64, _: &mut PendingClusterRequest| to_usize(token >> 48) == node;
        for (token, pending_request) in self.pending.extract_if(.., is_lost).collect::<Vec<_>>() {
            match pending_request {
                PendingClusterRequest::Append(context) | PendingClusterRequest::Tail(context) => {
                    self.switch_node(context.client);
                }
                PendingClusterRequest::Input(context) => self.on_input_lost(context.client, token),
                PendingClusterRequest::Keyed(request) => self.on_keyed_reply_lost(request),
                PendingClusterRequest::Lease(pending_op) => self.on_lease_reply_lost(&pending_op),
                PendingClusterRequest::Read(context) => self.reconnect_reader(context.client),
                PendingClusterRequest::Kafka(call, _) => self.on_kafka_reply_lost(call),
                PendingClusterRequest::Fenced(..)
                | PendingClusterRequest::Idempotent(_)
                | PendingClusterRequest::ReadIndex(..)
                | PendingClusterRequest::Token(_)
                | PendingClusterRequest::Consumer(_)
                | PendingClusterRequest::Command(_) => {}
            }
        }
    }

    /// Half of the streams get their tails from Locate.
    fn tail_request(&self, stream: usize) -> Op {
        let target = self.target(stream);
        if stream.is_multiple_of(2) {
            Op::Locate { target, create: None }
        } else {
            Op::CheckTail { target, create: None }
        }
    }

    fn on_tail_reply(&mut self, node: usize, context: RequestContext, reply: &Reply) -> Result<(), ScenarioViolation> {
        let RequestContext { client, stream, acked_before } = context;
        if matches!(reply, Reply::Failed(Failure::Unavailable(_))) {
            self.switch_node(client);
            return Ok(());
        }
        // A missing stream counts as empty.
        let tail = if let Reply::Tail(tail) | Reply::Located(_, tail) = reply { tail.seq_num } else { 0 };
        if tail < acked_before {
            return Err(violation!(
                "node {node} reports tail {tail} for s{stream}, but records up to {acked_before} were acknowledged"
            ));
        }
        Ok(())
    }

    /// Records the outcome of a batch. For an acknowledged batch, verifies its position.
    pub(super) fn settle(
        &mut self,
        attempt: Attempt,
        context: RequestContext,
        reply: Reply,
    ) -> Result<AppendOutcome, ScenarioViolation> {
        let RequestContext { stream, acked_before, .. } = context;
        let was_acknowledged = self.oracle.acknowledged.remove(&attempt);
        if let Reply::Failed(failure) = reply {
            self.counts.rejections += 1;
            if matches!(failure, Failure::Unavailable(Unavailable::LeaderUnreachable | Unavailable::TierTimeout)) {
                return Ok(AppendOutcome::Unknown);
            }
            if was_acknowledged {
                return Err(violation!("attempt {attempt} is committed, but its client receives {failure:?}"));
            }
            self.streams[stream].rejected.insert(attempt);
            return Ok(AppendOutcome::Rejected(failure));
        }
        let Reply::Appended(appended) = reply else {
            return Err(violation!("unexpected reply to an append: {reply:?}"));
        };
        self.counts.acks += 1;
        let first = appended.start.seq_num;
        if first < acked_before {
            return Err(violation!(
                "s{stream} assigned {first} to an append sent after records up to {acked_before} were acknowledged"
            ));
        }
        let history = &mut self.streams[stream];
        if history.rejected.contains(&attempt) {
            return Err(violation!(
                "attempt {attempt} was acknowledged after an earlier input of its session was rejected"
            ));
        }
        if let Some(seen_end) = history.skips.find_reissue(attempt, appended.stream, first) {
            return Err(violation!(
                "s{stream} assigned {first} after a rewind, although clients had seen the numbers up to {seen_end}"
            ));
        }
        if let Some(other) = history.acked.insert(first, attempt) {
            return Err(violation!("s{stream} assigned sequence number {first} to both {other} and {attempt}"));
        }
        history.acked_end = history.acked_end.max(appended.end.seq_num);
        history.skips.on_ack(appended.stream, appended.end.seq_num);
        Ok(AppendOutcome::Appended)
    }

    pub(super) fn target(&self, stream: usize) -> Target {
        let basin = basin_name();
        let name = format!("s{stream}");
        let stream = StreamName::try_from(name.as_str()).expect("valid");
        let group = self.routes.group(Slot::of(&basin, &stream));
        Target {
            group,
            basin_id: self.basin.unwrap_or(BasinId(0)),
            basin,
            stream,
            stream_id: None,
            create_token: model::claim::CreateToken::default(),
            holder: Holder::ANONYMOUS,
        }
    }

    /// Repeats a request at the leader of its group until that serves it.
    pub(super) fn send_with_retries(&mut self, op: &Op) -> Result<Reply, ScenarioViolation> {
        let group = op.replica_group().expect("the request belongs to a group");
        self.retry(Destination::Local(None), op, |cluster| cluster.leader_of(group))
    }

    /// Repeats a request at the node that `choose` returns, until it gets a reply that is no transient failure.
    pub(super) fn retry(
        &mut self,
        destination: Destination,
        op: &Op,
        choose: impl Fn(&Self) -> Option<usize>,
    ) -> Result<Reply, ScenarioViolation> {
        let until_us = self.now_us + RETRY_US_MAX;
        let mut last = None;
        while self.now_us < until_us {
            if let Some(node) = choose(self).filter(|node| self.is_running(*node)) {
                match self.call(node, destination, op.clone())? {
                    Some(reply) if transient_failure(&reply).is_none() => return Ok(reply),
                    reply => last = Some((node, reply)),
                }
            }
            self.run_for(50_000)?;
        }
        Err(violation!("no node served {op:?} within ten seconds; the last node and its reply: {last:?}"))
    }

    /// Sends a request once to the leader of a group. Returns `None` if there is no leader, or no reply in time.
    pub(super) fn call_leader(&mut self, group: GroupId, op: Op) -> Result<Option<Reply>, ScenarioViolation> {
        self.leader_of(group).map_or(Ok(None), |node| self.call(node, Destination::Local(None), op))
    }

    /// Sends a request, and runs until its reply arrives or [`CALL_US_MAX`] have passed.
    fn call(&mut self, node: usize, destination: Destination, op: Op) -> Result<Option<Reply>, ScenarioViolation> {
        let token = self.next_token(node);
        let until_us = self.now_us + CALL_US_MAX;
        self.submit_to(node, destination, token, op);
        while self.now_us < until_us && !self.replies.contains_key(&token) {
            self.run_for(2_000)?;
        }
        Ok(self.replies.remove(&token))
    }

    pub(super) fn create_basin(&mut self) -> Result<(), ScenarioViolation> {
        let config = BasinConfig::default();
        let reply =
            self.send_with_retries(&Op::EnsureBasin { basin: basin_name(), config, holder: Holder::ANONYMOUS })?;
        let Reply::Basin(info, _) = reply else { return Err(violation!("unexpected reply to EnsureBasin: {reply:?}")) };
        self.basin = Some(info.id);
        Ok(())
    }
}

fn basin_name() -> BasinName {
    BasinName::try_from("test-basin").expect("valid")
}

pub(super) const CLIENTS: usize = 4;
const SESSIONS: usize = 6;
const LEASE_CLIENTS: usize = 4;
const READERS: usize = 3;
const IN_FLIGHT_MAX: usize = 8;
/// The stream whose trims always retain `LONG_STREAM_RETAINED` records.
pub(super) const LONG_STREAM: usize = STREAMS - 1;
const LONG_STREAM_RETAINED: u64 = 20_000;
const THINK_US: u64 = 20_000;
const CALL_US_MAX: u64 = 2_000_000;
const RETRY_US_MAX: u64 = 10_000_000;
