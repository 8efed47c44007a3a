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

use super::{Asked, Broken, Cluster, What, Who, small};
use crate::payload::{self, Attempt, BODY_BYTES_MIN, Part};

/// The client's knowledge at the time that it sent a request.
#[derive(Debug, Clone, Copy)]
pub(super) struct Sent {
    /// Index of the client, session, lease client or reader.
    pub(super) client: usize,
    pub(super) stream: usize,
    /// End sequence number of the acknowledged records in the stream.
    pub(super) acked_before: u64,
}

/// The outcome of an append, as reported to its client.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Fate {
    Appended,
    Refused(Failure),
    /// The batch may or may not have been appended.
    Open,
}

/// A session number and the index of an input in that session.
pub(super) type Place = (u64, u64);

/// The latest lease of a stream known to any client: its generation, and whether it was released.
pub(super) type Told = (u64, bool);

/// The outcomes of all appends to one stream.
#[derive(Default)]
pub(super) struct Written {
    /// Acknowledged attempts, by first sequence number.
    pub(super) acked: BTreeMap<u64, Attempt>,
    pub(super) acked_end: u64,
    pub(super) refused: BTreeSet<Attempt>,
    /// Attempts that readers received, by first sequence number.
    pub(super) read: BTreeMap<u64, Attempt>,
    /// Highest trim point that any client requested.
    pub(super) trimmed: u64,
    /// Attempts that are session inputs.
    pub(super) inputs: BTreeMap<Attempt, Place>,
    /// Attempts sent with a fencing token, which must be current wherever they are stored.
    pub(super) fenced: BTreeMap<Attempt, FencingToken>,
    /// The latest lease known to any client.
    pub(super) lease: Told,
    /// Generations of all leases granted to clients.
    pub(super) leases: BTreeSet<u64>,
}

impl Cluster {
    pub(super) fn begin_clients(&mut self) {
        self.sessions = (0..SESSIONS).map(|_| self.new_session()).collect();
        self.readers = (0..READERS).map(|at| self.new_reader(at)).collect();
        self.workers = (0..WORKERS).map(|at| self.new_worker(at)).collect();
        let clients = (0..CLIENTS).map(Who::Client).chain((0..SESSIONS).map(Who::Session));
        let clients = clients.chain((0..WORKERS).map(Who::Worker)).chain((0..READERS).map(Who::Reader));
        clients.chain([Who::Issuer, Who::Mayor, Who::Flood]).for_each(|who| self.act_again(who, 1_000));
    }

    pub(super) fn act(&mut self, who: Who) {
        match who {
            Who::Client(at) => self.drive_client(at),
            Who::Session(at) => self.drive_session(at),
            Who::Worker(at) => self.drive_worker(at),
            Who::Reader(at) => self.drive_reader(at),
            Who::Issuer => self.drive_tokens(),
            Who::Mayor => self.drive_mayor(),
            Who::Flood => self.drive_flood(),
        }
    }

    pub(super) fn act_again(&mut self, who: Who, after_us: u64) {
        self.soon(after_us, 0, What::Act(who));
    }

    fn drive_client(&mut self, client: usize) {
        let after_us = self.rng.after(THINK_US);
        self.act_again(Who::Client(client), after_us);
        let is_own = |asked: &&Asked| match asked {
            Asked::Append(sent) | Asked::Tail(sent) => sent.client == client,
            Asked::Input(_)
            | Asked::Passed(..)
            | Asked::Fenced(..)
            | Asked::Lease(_)
            | Asked::Records(_)
            | Asked::Token(_) => false,
        };
        if !self.has_faults || self.pending.values().filter(is_own).count() >= IN_FLIGHT_MAX {
            return;
        }
        if self.rng.one_in(100) {
            self.break_link_of(client);
        }
        let (node, stream) = (self.clients[client], self.rng.at(STREAMS));
        if self.nodes[node].shard.is_none() {
            self.turn_to_another(client);
            return;
        }
        let (attempt, sent) = (self.token(node), self.sent(client, stream));
        if self.rng.one_in(8) {
            self.pending.insert(attempt, Asked::Tail(sent));
            self.ask(node, attempt, Op::CheckTail { target: self.target(stream), create: None });
        } else {
            let (mut append, through) = (self.batch(attempt, stream), self.somebody());
            self.pass(through, attempt, &mut append);
            if self.rng.one_in(30) && self.recall(attempt, sent, false) {
                // The connection broke with the request in flight. It still arrives, possibly after a leader change.
                let node = self.shard_with(node, append.target.group);
                let request = self.request(node, attempt, Op::Append(append));
                let after_us = self.rng.after(LATE_US);
                self.soon(after_us, node, What::Event(Box::new(Event::Request(request))));
                return;
            }
            self.pending.insert(attempt, Asked::Append(sent));
            self.ask(node, attempt, Op::Append(append));
        }
    }

    /// Breaks the connection that carried a forwarded append, while both nodes keep running.
    fn break_link_of(&mut self, client: usize) {
        let is_passed = |(token, asked): (&u64, &Asked)| {
            let Asked::Append(sent) = asked else { return None };
            (sent.client == client && self.passed.contains_key(token)).then_some((*token, *sent))
        };
        if let Some((attempt, sent)) = self.pending.iter().find_map(is_passed)
            && self.recall(attempt, sent, false)
        {
            self.pending.remove(&attempt);
        }
    }

    pub(super) fn sent(&self, client: usize, stream: usize) -> Sent {
        Sent { client, stream, acked_before: self.streams[stream].acked_end }
    }

    /// Builds an append of a few records, sometimes followed by a trim.
    pub(super) fn batch(&mut self, attempt: Attempt, stream: usize) -> Append {
        let mut parts = vec![Part::Data(BODY_BYTES_MIN + self.rng.skewed(4_000, 2), None); 1 + self.rng.skewed(6, 1)];
        if self.rng.one_in(60) {
            let written = &mut self.streams[stream];
            let kept = if stream == LONG_STREAM { LONG_KEPT } else { 0 };
            let up_to = written.acked_end.saturating_sub(kept + self.rng.below(40));
            parts.push(Part::Trim(up_to));
            written.trimmed = written.trimmed.max(up_to);
        }
        self.append_of(attempt, stream, &parts)
    }

    pub(super) fn append_of(&self, attempt: Attempt, stream: usize, parts: &[Part<'_>]) -> Append {
        Append {
            target: self.target(stream),
            batch: payload::batch(attempt, parts, None),
            match_seq_num: None,
            fencing_token: None,
            create: Some(StreamSpec { config: self.config_of(stream), cipher: None }),
            session: None,
            origin: None,
        }
    }

    /// Returns true for write-through streams: every second stream, if there is a tier.
    pub(super) fn is_through(&self, stream: usize) -> bool {
        self.nodes[0].config.has_tier && stream % 2 == 1
    }

    fn config_of(&self, stream: usize) -> Arc<ResolvedStreamConfig> {
        let storage_class =
            self.is_through(stream).then(|| if stream % 4 == 1 { "standard" } else { "express" }.into());
        Arc::new(StreamConfig { storage_class, ..StreamConfig::default() }.resolve(&StreamConfig::default()))
    }

    /// Sends a request. Requests arrive in order, as they do on the queue from a worker to a shard.
    pub(super) fn ask(&mut self, node: usize, token: u64, op: Op) {
        for shard in self.route(node, &op) {
            let request = self.request(shard, token, op.clone());
            let after_us = self.rng.between(5, 300);
            self.nodes[shard].lane.push_back(request);
            self.soon(after_us, shard, What::Request);
        }
    }

    fn request(&self, node: usize, token: u64, op: Op) -> Request {
        // Clients switch to another entry node every few seconds, and all groups follow them.
        let through = Some(self.nodes[small(self.now_us / 7_000_000) % self.nodes.len()].config.voters.me);
        Request { reply_to: ReplyTo { front: 0, token }, arrived_us: self.now(node).mono_us, through, op }
    }

    pub(super) fn leads(&self, node: usize, stream: usize) -> bool {
        self.leads_group(node, self.target(stream).group)
    }

    pub(super) fn leads_group(&self, node: usize, group: GroupId) -> bool {
        let mut replicas = self.nodes[self.shard_with(node, group)].shard.iter().flat_map(Shard::replicas);
        replicas.any(|replica| replica.group == group && replica.is_leader)
    }

    /// Returns the stream's leader most of the time, as leader hints would, and a random node otherwise.
    pub(super) fn whom_to_ask(&mut self, stream: usize) -> usize {
        let leader = (0..self.nodes.len()).find(|node| self.leads(*node, stream));
        leader.filter(|_| !self.rng.one_in(4)).unwrap_or_else(|| self.rng.at(self.nodes.len()))
    }

    pub(super) fn turn_to_another(&mut self, client: usize) {
        self.clients[client] = self.rng.at(self.nodes.len());
    }

    pub(super) fn reply(&mut self, node: usize, to: ReplyTo, reply: Reply) -> Result<(), Broken> {
        self.passed.remove(&to.token);
        let Some(asked) = self.pending.remove(&to.token) else {
            self.answers.insert(to.token, reply);
            return Ok(());
        };
        match asked {
            Asked::Passed(sent, attempt, is_input) => {
                self.counts.known +=
                    u64::from(!matches!(reply, Reply::Failed(Failure::Unavailable(Unavailable::Unheard))));
                let fate = self.settle(node, attempt, sent, reply)?;
                if is_input { self.input_answered(sent.client, attempt, fate) } else { Ok(()) }
            }
            Asked::Append(sent) => {
                if self.settle(node, to.token, sent, reply)? != Fate::Appended {
                    self.turn_to_another(sent.client);
                }
                Ok(())
            }
            Asked::Input(sent) => {
                let fate = self.settle(node, to.token, sent, reply)?;
                self.input_answered(sent.client, to.token, fate)
            }
            Asked::Fenced(sent, fence) => {
                let fate = self.settle(node, to.token, sent, reply)?;
                self.fenced_answered(sent, fence, &fate)
            }
            Asked::Lease(wish) => self.lease_answered(wish, reply),
            Asked::Records(sent) => self.records_came(sent, reply),
            Asked::Token(wish) => self.tokens_answered(node, wish, reply),
            Asked::Tail(sent) => self.tail_told(node, sent, &reply),
        }
    }

    /// Handles the death of a node: the outcomes of its outstanding requests are unknown.
    pub(super) fn lose_asked(&mut self, node: usize) {
        let is_lost = |token: &u64, _: &mut Asked| small(token >> 48) == node;
        for (token, asked) in self.pending.extract_if(.., is_lost).collect::<Vec<_>>() {
            match asked {
                Asked::Append(sent) => {
                    self.recall(token, sent, false);
                    self.turn_to_another(sent.client);
                }
                Asked::Tail(sent) => self.turn_to_another(sent.client),
                Asked::Input(sent) if self.recall(token, sent, true) => {}
                Asked::Input(sent) => self.input_lost(sent.client, token),
                Asked::Passed(sent, attempt, true) => self.input_lost(sent.client, attempt),
                Asked::Passed(..) => {}
                Asked::Fenced(..) => {}
                Asked::Lease(wish) => self.lease_unheard(&wish),
                Asked::Records(sent) => self.read_elsewhere(sent.client),
                Asked::Token(_) => self.tokens_unheard(),
            }
        }
    }

    fn tail_told(&mut self, node: usize, sent: Sent, reply: &Reply) -> Result<(), Broken> {
        let Sent { client, stream, acked_before } = sent;
        if matches!(reply, Reply::Failed(Failure::Unavailable(_))) {
            self.turn_to_another(client);
            return Ok(());
        }
        // A missing stream counts as empty.
        let tail = if let Reply::Tail(tail) = reply { tail.seq_num } else { 0 };
        if tail < acked_before {
            return Err(format!("node {node} reports tail {tail} for s{stream}, but records up to {acked_before} were acknowledged"));
        }
        Ok(())
    }

    /// Records the outcome of a batch. For an acknowledged batch, verifies its position and its durability on a quorum.
    fn settle(&mut self, node: usize, attempt: Attempt, sent: Sent, reply: Reply) -> Result<Fate, Broken> {
        let Sent { stream, acked_before, .. } = sent;
        if let Reply::Failed(failure) = reply {
            self.counts.refusals += 1;
            if matches!(failure, Failure::Unavailable(Unavailable::Unheard | Unavailable::TierLate)) {
                return Ok(Fate::Open);
            }
            self.streams[stream].refused.insert(attempt);
            return Ok(Fate::Refused(failure));
        }
        let Reply::Appended(appended) = reply else { return Err(format!("unexpected reply to an append: {reply:?}")) };
        self.counts.acks += 1;
        let first = appended.start.seq_num;
        if first < acked_before {
            return Err(format!("s{stream} assigned {first} to an append sent after records up to {acked_before} were acknowledged"));
        }
        // During a membership change, the committing leader may have used another configuration than this node.
        if !self.nodes.iter().any(|node| self.is_on_majority(&node.runs_with, attempt, first)) {
            return Err(format!(
                "node {node} acknowledged attempt {attempt} at {first} of s{stream}, but it is not durable on a \
                 quorum"
            ));
        }
        let written = &mut self.streams[stream];
        if written.refused.contains(&attempt) {
            return Err(format!("attempt {attempt} was acknowledged after an earlier input of its session was rejected"));
        }
        if let Some(other) = written.acked.insert(first, attempt) {
            return Err(format!("s{stream} assigned sequence number {first} to both {other} and {attempt}"));
        }
        written.acked_end = written.acked_end.max(appended.end.seq_num);
        Ok(Fate::Appended)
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
            incarnation: None,
            ticket: model::claim::Ticket::default(),
        }
    }

    pub(super) fn token(&mut self, node: usize) -> u64 {
        self.last_token += 1;
        (node as u64) << 48 | self.last_token
    }

    /// Tries each node in turn until one serves the request.
    pub(super) fn insist(&mut self, op: &Op) -> Result<Reply, Broken> {
        self.try_hard(op)?
    }

    /// Like `send_with_retries`, but separates the errors. The inner error means that no node served the request, and
    /// the outer error that an invariant was violated meanwhile.
    pub(super) fn try_hard(&mut self, op: &Op) -> Result<Result<Reply, String>, Broken> {
        let mut refusals = vec![None; self.nodes.len()];
        for attempt in 0..200 {
            let node = attempt % self.nodes.len();
            let token = self.token(node);
            self.ask(node, token, op.clone());
            self.go_on(50_000)?;
            match self.answers.remove(&token) {
                None => refusals[node] = None,
                Some(Reply::Failed(Failure::Unavailable(why))) => refusals[node] = Some(why),
                Some(reply) => return Ok(Ok(reply)),
            }
        }
        Ok(Err(format!("no node served {op:?} within ten seconds: {refusals:?}\n{}", self.doing())))
    }

    pub(super) fn make_basin(&mut self) -> Result<(), Broken> {
        let config = BasinConfig::default();
        let reply = self.insist(&Op::EnsureBasin { basin: basin_name(), config })?;
        let Reply::Basin(info, _) = reply else { return Err(format!("unexpected reply to EnsureBasin: {reply:?}")) };
        self.basin = Some(info.id);
        Ok(())
    }
}

fn basin_name() -> BasinName {
    BasinName::try_from("test-basin").expect("valid")
}

pub(super) const CLIENTS: usize = 4;
const SESSIONS: usize = 6;
const WORKERS: usize = 4;
const READERS: usize = 3;
const IN_FLIGHT_MAX: usize = 8;
pub(super) const STREAMS: usize = 6;
/// The stream whose trims always retain `LONG_STREAM_RETAINED` records.
const LONG_STREAM: usize = STREAMS - 1;
const LONG_KEPT: u64 = 20_000;
pub(super) const THINK_US: u64 = 20_000;
/// Mean delivery delay of a request on a broken connection.
const LATE_US: u64 = 500_000;
