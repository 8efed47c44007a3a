//! Basic clients of the cluster simulation.
//!
//! They append, trim and check tails at the node that they believe to be the leader, and check each reply against
//! earlier acknowledgements.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use engine::event::{Append, Event, Op, Reply, ReplyTo, Request, StreamSpec, Target};
use engine::shard::Shard;
use model::config::{BasinConfig, ResolvedStreamConfig};
use model::{BasinId, BasinName, Failure, FencingToken, GroupId, Slot, StreamConfig, StreamName, Unavailable};

use super::{Actor, Cluster, ClusterEvent, PendingClusterRequest, to_usize};
use crate::kafka::{KafkaWorkload, transient_failure};
use crate::payload::{self, Attempt, BODY_BYTES_MIN, RecordSpec};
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
    /// Generations of all leases granted to clients.
    pub(super) leases: BTreeSet<u64>,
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

    pub(super) fn act(&mut self, actor: Actor) {
        match actor {
            Actor::Client(at) => self.drive_client(at),
            Actor::Session(at) => self.drive_session(at),
            Actor::LeaseClient(at) => self.drive_lease_client(at),
            Actor::Reader(at) => self.drive_reader(at),
            Actor::TokenIssuer => self.drive_tokens(),
            Actor::StreamChurner => self.drive_churner(),
            Actor::LogFiller => self.drive_log_filler(),
            Actor::Kafka => self.drive_kafka(),
        }
    }

    pub(super) fn schedule_actor(&mut self, actor: Actor, after_us: u64) {
        self.schedule(after_us, 0, ClusterEvent::Act(actor));
    }

    fn drive_client(&mut self, client: usize) {
        let after_us = self.rng.delay_us(THINK_US);
        self.schedule_actor(Actor::Client(client), after_us);
        let is_own = |pending_request: &&PendingClusterRequest| match pending_request {
            PendingClusterRequest::Append(context) | PendingClusterRequest::Tail(context) => context.client == client,
            PendingClusterRequest::Input(_)
            | PendingClusterRequest::OutcomeQuery(..)
            | PendingClusterRequest::Fenced(..)
            | PendingClusterRequest::Lease(_)
            | PendingClusterRequest::Read(_)
            | PendingClusterRequest::Kafka(_)
            | PendingClusterRequest::Token(_) => false,
        };
        if !self.has_faults || self.pending.values().filter(is_own).count() >= IN_FLIGHT_MAX {
            return;
        }
        if self.rng.one_in(100) {
            self.break_connection(client);
        }
        let (node, stream) = (self.clients[client], self.rng.index(STREAMS));
        if self.nodes[node].shard.is_none() {
            self.switch_node(client);
            return;
        }
        let (attempt, context) = (self.next_token(node), self.request_context(client, stream));
        if self.rng.one_in(8) {
            self.pending.insert(attempt, PendingClusterRequest::Tail(context));
            self.send_request(node, attempt, Op::CheckTail { target: self.target(stream), create: None });
        } else {
            let (mut append, entry_node) = (self.batch(attempt, stream), self.choose_forwarder());
            self.mark_forwarded(entry_node, attempt, &mut append);
            if self.rng.one_in(30) && self.query_outcome(attempt, context, false) {
                // The connection broke with the request in flight. It still arrives, possibly after a leader change.
                let node = self.shard_with(node, append.target.group);
                let request = self.request(node, attempt, Op::Append(append));
                let after_us = self.rng.delay_us(LATE_US);
                self.schedule(after_us, node, ClusterEvent::Event(Box::new(Event::Request(request))));
                return;
            }
            self.pending.insert(attempt, PendingClusterRequest::Append(context));
            self.send_request(node, attempt, Op::Append(append));
        }
    }

    /// Breaks the connection that carried a forwarded append, while both nodes keep running.
    fn break_connection(&mut self, client: usize) {
        let is_forwarded = |(token, pending_request): (&u64, &PendingClusterRequest)| {
            let PendingClusterRequest::Append(context) = pending_request else { return None };
            (context.client == client && self.forwarded.contains_key(token)).then_some((*token, *context))
        };
        if let Some((attempt, context)) = self.pending.iter().find_map(is_forwarded)
            && self.query_outcome(attempt, context, false)
        {
            self.pending.remove(&attempt);
        }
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
        Append {
            create: Some(StreamSpec { config: self.config_of(stream), cipher: None }),
            ..Append::new(self.target(stream), payload::batch(attempt, parts, None))
        }
    }

    /// Returns true for write-through streams: every second stream, if there is a tier.
    pub(super) fn is_write_through(&self, stream: usize) -> bool {
        self.nodes[0].config.has_tier && stream % 2 == 1
    }

    fn config_of(&self, stream: usize) -> Arc<ResolvedStreamConfig> {
        let storage_class =
            self.is_write_through(stream).then(|| if stream % 4 == 1 { "standard" } else { "express" }.into());
        Arc::new(StreamConfig { storage_class, ..StreamConfig::default() }.resolve(&StreamConfig::default()))
    }

    /// Sends a request. Requests arrive in order, as they do on the queue from a worker to a shard.
    pub(super) fn send_request(&mut self, node: usize, token: u64, op: Op) {
        for shard in self.route(node, &op) {
            let request = self.request(shard, token, op.clone());
            let after_us = self.rng.between(5, 300);
            self.nodes[shard].lane.push_back(request);
            self.schedule(after_us, shard, ClusterEvent::Request);
        }
    }

    pub(super) fn request(&self, node: usize, token: u64, op: Op) -> Request {
        // Clients switch to another entry node every few seconds, and all groups follow them. They stay while the
        // Kafka clients settle, because a compaction pass over records in the tier can take longer than that.
        let is_settling = self.kafka.as_ref().is_some_and(KafkaWorkload::is_settling);
        let turn = if is_settling { 0 } else { to_usize(self.now_us / 7_000_000) };
        let entry_node = Some(self.nodes[turn % self.nodes.len()].config.voters.local_id);
        Request {
            reply_to: ReplyTo { worker: 0, token },
            arrived_us: self.now(node).mono_us,
            forwarded_by: entry_node,
            op,
        }
    }

    pub(super) fn leads(&self, node: usize, stream: usize) -> bool {
        self.leads_group(node, self.target(stream).group)
    }

    pub(super) fn leads_group(&self, node: usize, group: GroupId) -> bool {
        let mut replicas = self.nodes[self.shard_with(node, group)].shard.iter().flat_map(Shard::replicas);
        replicas.any(|replica| replica.group == group && replica.is_leader)
    }

    /// Returns the stream's leader most of the time, as leader hints would, and a random node otherwise.
    pub(super) fn presumed_leader(&mut self, stream: usize) -> usize {
        let leader = (0..self.nodes.len()).find(|node| self.leads(*node, stream));
        leader.filter(|_| !self.rng.one_in(4)).unwrap_or_else(|| self.rng.index(self.nodes.len()))
    }

    pub(super) fn switch_node(&mut self, client: usize) {
        self.clients[client] = self.rng.index(self.nodes.len());
    }

    pub(super) fn on_reply(&mut self, node: usize, to: ReplyTo, on_reply: Reply) -> Result<(), ScenarioViolation> {
        self.forwarded.remove(&to.token);
        let Some(pending_request) = self.pending.remove(&to.token) else {
            self.replies.insert(to.token, on_reply);
            return Ok(());
        };
        match pending_request {
            PendingClusterRequest::OutcomeQuery(context, attempt, is_input) => {
                self.counts.outcomes_resolved +=
                    u64::from(!matches!(on_reply, Reply::Failed(Failure::Unavailable(Unavailable::LeaderUnreachable))));
                let outcome = self.settle(node, attempt, context, on_reply)?;
                if is_input { self.on_input_reply(context.client, attempt, outcome) } else { Ok(()) }
            }
            PendingClusterRequest::Append(context) => {
                if self.settle(node, to.token, context, on_reply)? != AppendOutcome::Appended {
                    self.switch_node(context.client);
                }
                Ok(())
            }
            PendingClusterRequest::Input(context) => {
                let outcome = self.settle(node, to.token, context, on_reply)?;
                self.on_input_reply(context.client, to.token, outcome)
            }
            PendingClusterRequest::Fenced(context, fence) => {
                let outcome = self.settle(node, to.token, context, on_reply)?;
                self.on_fenced_append_reply(context, fence, &outcome)
            }
            PendingClusterRequest::Lease(lease_or_token_op) => self.on_lease_reply(lease_or_token_op, on_reply),
            PendingClusterRequest::Read(context) => self.on_read_reply(context, on_reply),
            PendingClusterRequest::Token(lease_or_token_op) => self.on_token_reply(node, lease_or_token_op, on_reply),
            PendingClusterRequest::Tail(context) => self.on_tail_reply(node, context, &on_reply),
            PendingClusterRequest::Kafka(call) => self.on_kafka_reply(call, on_reply),
        }
    }

    /// Handles the death of a node: the outcomes of its outstanding requests are unknown.
    pub(super) fn fail_requests_to(&mut self, node: usize) {
        let is_lost = |token: &u64, _: &mut PendingClusterRequest| to_usize(token >> 48) == node;
        for (token, pending_request) in self.pending.extract_if(.., is_lost).collect::<Vec<_>>() {
            match pending_request {
                PendingClusterRequest::Append(context) => {
                    self.query_outcome(token, context, false);
                    self.switch_node(context.client);
                }
                PendingClusterRequest::Tail(context) => self.switch_node(context.client),
                PendingClusterRequest::Input(context) if self.query_outcome(token, context, true) => {}
                PendingClusterRequest::Input(context) => self.on_input_lost(context.client, token),
                PendingClusterRequest::OutcomeQuery(context, attempt, true) => {
                    self.on_input_lost(context.client, attempt)
                }
                PendingClusterRequest::OutcomeQuery(..) => {}
                PendingClusterRequest::Fenced(..) => {}
                PendingClusterRequest::Lease(lease_or_token_op) => self.on_lease_reply_lost(&lease_or_token_op),
                PendingClusterRequest::Read(context) => self.reconnect_reader(context.client),
                PendingClusterRequest::Token(_) => self.on_token_reply_lost(),
                PendingClusterRequest::Kafka(call) => self.on_kafka_reply_lost(call),
            }
        }
    }

    fn on_tail_reply(&mut self, node: usize, context: RequestContext, reply: &Reply) -> Result<(), ScenarioViolation> {
        let RequestContext { client, stream, acked_before } = context;
        if matches!(reply, Reply::Failed(Failure::Unavailable(_))) {
            self.switch_node(client);
            return Ok(());
        }
        // A missing stream counts as empty.
        let tail = if let Reply::Tail(tail) = reply { tail.seq_num } else { 0 };
        if tail < acked_before {
            return Err(violation!(
                "node {node} reports tail {tail} for s{stream}, but records up to {acked_before} were acknowledged"
            ));
        }
        Ok(())
    }

    /// Records the outcome of a batch. For an acknowledged batch, verifies its position and its durability on a quorum.
    fn settle(
        &mut self,
        node: usize,
        attempt: Attempt,
        context: RequestContext,
        reply: Reply,
    ) -> Result<AppendOutcome, ScenarioViolation> {
        let RequestContext { stream, acked_before, .. } = context;
        if let Reply::Failed(failure) = reply {
            self.counts.rejections += 1;
            if matches!(failure, Failure::Unavailable(Unavailable::LeaderUnreachable | Unavailable::TierTimeout)) {
                return Ok(AppendOutcome::Unknown);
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
        // During a membership change, the committing leader may have used another configuration than this node.
        if !self.nodes.iter().any(|node| self.is_on_majority(&node.active_voters, attempt, first)) {
            return Err(violation!(
                "node {node} acknowledged attempt {attempt} at {first} of s{stream}, but it is not durable on a \
                 quorum"
            ));
        }
        let history = &mut self.streams[stream];
        if history.rejected.contains(&attempt) {
            return Err(violation!(
                "attempt {attempt} was acknowledged after an earlier input of its session was rejected"
            ));
        }
        if let Some(other) = history.acked.insert(first, attempt) {
            return Err(violation!("s{stream} assigned sequence number {first} to both {other} and {attempt}"));
        }
        history.acked_end = history.acked_end.max(appended.end.seq_num);
        Ok(AppendOutcome::Appended)
    }

    pub(super) fn target(&self, stream: usize) -> Target {
        let (basin, name) = (basin_name(), format!("s{stream}"));
        let stream = StreamName::try_from(name.as_str()).expect("valid");
        let group = self.routes.group(Slot::of(&basin, &stream));
        Target {
            group,
            basin_id: self.basin.unwrap_or(BasinId(0)),
            basin,
            stream,
            stream_id: None,
            create_token: model::claim::CreateToken::default(),
        }
    }

    pub(super) fn next_token(&mut self, node: usize) -> u64 {
        self.last_token += 1;
        (node as u64) << 48 | self.last_token
    }

    /// Tries each node in turn until one serves the request.
    pub(super) fn send_with_retries(&mut self, op: &Op) -> Result<Reply, ScenarioViolation> {
        self.try_send_with_retries(op)?
    }

    /// Like `send_with_retries`, but separates the errors. The inner error means that no node served the request, and
    /// the outer error that an invariant was violated meanwhile.
    pub(super) fn try_send_with_retries(
        &mut self,
        op: &Op,
    ) -> Result<Result<Reply, ScenarioViolation>, ScenarioViolation> {
        let mut errors = vec![None; self.nodes.len()];
        for attempt in 0..200 {
            let node = attempt % self.nodes.len();
            let token = self.next_token(node);
            self.send_request(node, token, op.clone());
            self.run_for(50_000)?;
            match self.replies.remove(&token) {
                None => errors[node] = None,
                Some(reply) if transient_failure(&reply).is_some() => errors[node] = transient_failure(&reply).cloned(),
                Some(reply) => return Ok(Ok(reply)),
            }
        }
        Ok(Err(violation!("no node served {op:?} within ten seconds: {errors:?}\n{}", self.debug_state())))
    }

    pub(super) fn create_basin(&mut self) -> Result<(), ScenarioViolation> {
        let config = BasinConfig::default();
        let reply = self.send_with_retries(&Op::EnsureBasin { basin: basin_name(), config })?;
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
pub(super) const STREAMS: usize = 6;
/// The stream whose trims always retain `LONG_STREAM_RETAINED` records.
const LONG_STREAM: usize = STREAMS - 1;
const LONG_STREAM_RETAINED: u64 = 20_000;
pub(super) const THINK_US: u64 = 20_000;
/// Mean delivery delay of a request on a broken connection.
const LATE_US: u64 = 500_000;
