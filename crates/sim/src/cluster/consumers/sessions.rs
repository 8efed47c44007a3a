//! The driver of subscription sessions. Each runs the production [`Subscription`] on the worker of one node.

use engine::event::{ConsumerAction, Op, ReadLimits, ReadReply, ReadStart, Reply, SubscriptionSource};
use engine::read::view::records_of;
use engine::subscription::{
    Event, KnownReplicas, Request, RequestId, Subscription, SubscriptionConfig, SubscriptionEnd, TurnRead,
};
use model::consumer::ConsumerStart;
use model::{Failure, GroupId, NamePrefix};

use super::history::{Delivery, key_of};
use super::{Basin, Caller, ConsumerCall, ConsumerWorkload, PREFIXES};
use crate::cluster::worker::Destination;
use crate::cluster::{Cluster, PendingClusterRequest};
use crate::violation::{ScenarioViolation, violation};

/// The streams that a session follows.
pub(super) struct SessionSpec {
    pub(super) subscriber: u64,
    pub(super) basin: Basin,
    pub(super) source: SubscriptionSource,
    pub(super) part: u32,
    pub(super) parts_count: u32,
}

pub(super) struct Session {
    node: usize,
    incarnation: u32,
    /// `None` for an unnamed subscription.
    epoch: Option<u64>,
    part: u32,
    machine: Subscription,
    delivery: Delivery,
    /// The turns that it may hold in each group.
    turns_max: usize,
    /// The records that it reads in one turn, while the writer runs.
    records_max: Option<u64>,
    /// True if its client applies backpressure, so that turns stay open for a while after their reads.
    is_slow: bool,
    held: Vec<(TurnRead, ReadReply)>,
}

/// The context of a session's request.
#[derive(Debug)]
pub(super) enum SessionCall {
    Poll(RequestId),
    /// Any other request of the state machine.
    Attach(RequestId),
    Read(Box<ReadCall>),
}

#[derive(Debug)]
pub(super) struct ReadCall {
    turn: TurnRead,
    limits: ReadLimits,
    /// True if it goes to the follower on the session's node. If that fails, the leader decides.
    is_local: bool,
}

impl Session {
    pub(super) const fn subscriber(&self) -> u64 {
        self.delivery.subscriber
    }

    pub(super) const fn part(&self) -> u32 {
        self.part
    }

    fn is_alive(&self, cluster: &Cluster) -> bool {
        cluster.is_running(self.node) && cluster.nodes[self.node].incarnation == self.incarnation
    }
}

impl ConsumerWorkload {
    pub(super) fn open_session(
        &mut self,
        cluster: &mut Cluster,
        node: usize,
        spec: SessionSpec,
    ) -> Result<(), ScenarioViolation> {
        let SessionSpec { subscriber, basin, source, part, parts_count } = spec;
        let groups: Vec<_> = cluster.groups().skip(1).filter(|group| group.0 % parts_count == part).collect();
        let epoch = if let SubscriptionSource::Named { epoch, .. } = &source { Some(*epoch) } else { None };
        // The Kafka producers write too much for small reads.
        let records_max = self.rng.pick(&[Some(1), Some(1), Some(4), None]).filter(|_| basin.id == self.basin.id);
        let (has_peers, first_attachment) = (!cluster.is_standalone, self.rng.below(u64::MAX));
        let config = SubscriptionConfig { basin_id: basin.id, basin: basin.name, source, has_peers, first_attachment };
        let turns_max = self.rng.pick(&[1, 1, 3, usize::MAX]);
        let session = Session {
            node,
            incarnation: cluster.nodes[node].incarnation,
            epoch,
            part,
            machine: Subscription::new(cluster.now_us, config, &groups).with_group_turns_max(turns_max),
            delivery: Delivery::new(subscriber),
            turns_max,
            records_max,
            is_slow: self.rng.one_in(3),
            held: Vec::new(),
        };
        let number = self.next_number();
        self.sessions.insert(number, session);
        self.advance_session(cluster, number)
    }

    pub(super) fn drive_sessions(&mut self, cluster: &mut Cluster) -> Result<(), ScenarioViolation> {
        for number in self.sessions.keys().copied().collect::<Vec<_>>() {
            let session = self.sessions.get_mut(&number).expect("a session closes no other one");
            if !session.is_alive(cluster) || (cluster.has_faults && self.rng.one_in(TICKS_PER_SESSION)) {
                self.close_session(cluster, number);
                continue;
            }
            let released = if self.rng.one_in(4) { std::mem::take(&mut session.held) } else { Vec::new() };
            for (turn, reply) in released {
                self.deliver(cluster, number, &turn, reply)?;
            }
            self.advance_session(cluster, number)?;
        }
        let unnamed_count = self.sessions.values().filter(|session| session.epoch.is_none()).count();
        let is_due = unnamed_count < UNNAMED_COUNT && cluster.now_us < self.writes_until_us && self.rng.one_in(20);
        let Some(node) = self.pick_node(cluster).filter(|_| is_due) else { return Ok(()) };
        let (subscriber, prefix, basin) = (self.next_number(), self.rng.pick(&PREFIXES), self.basin.clone());
        self.history.add_subscriber(subscriber, prefix, ConsumerStart::Now, false);
        let prefix = NamePrefix::of_stream(prefix).expect("valid");
        let source = SubscriptionSource::Unnamed { basin: basin.id, prefix, start: ConsumerStart::Now };
        self.open_session(cluster, node, SessionSpec { subscriber, basin, source, part: 0, parts_count: 1 })
    }

    /// Sends the requests and reads that are due, and closes the session if it has ended.
    fn advance_session(&mut self, cluster: &mut Cluster, number: u64) -> Result<(), ScenarioViolation> {
        let Some(session) = self.sessions.get_mut(&number).filter(|it| it.is_alive(cluster)) else { return Ok(()) };
        let (node, now_us) = (session.node, cluster.now_us);
        while let Some(request) = session.machine.next_request(now_us, |group| known_replicas(cluster, node, group)) {
            if let Some(group) = attached_by(&request.op).filter(|_| session.epoch.is_some()) {
                self.history.on_attach(&mut session.delivery, group);
            }
            let call =
                if request.op.is_follow() { SessionCall::Poll(request.id) } else { SessionCall::Attach(request.id) };
            cluster.submit_for(node, destination_of(&request), Caller::Session(number, call), request.op);
        }
        if let Some(end) = session.machine.end().cloned() {
            return self.on_end(cluster, number, &end);
        }
        if session.epoch.is_none() && session.machine.has_started() {
            let subscriber = self.history.subscribers.get_mut(&session.subscriber());
            subscriber.expect("it lasts as long as its session").started_us.get_or_insert(now_us);
        }
        while let Some(turn) = session.machine.next_read() {
            cluster.counts.turns += 1;
            if session.turns_max == 1 {
                self.history.check_fairness(&mut session.delivery, &turn)?;
            }
            let count = session.records_max.filter(|_| now_us < self.writes_until_us);
            let limits =
                ReadLimits { count, batches: 1 + self.rng.index(4), keeps_fetched: true, ..ReadLimits::default() };
            let replicas = known_replicas(cluster, node, turn.target.group);
            let is_local = replicas.has_local && replicas.leader.is_some_and(|leader| leader != replicas.me);
            send_read(cluster, node, number, ReadCall { turn, limits, is_local });
        }
        Ok(())
    }

    fn on_end(&mut self, cluster: &mut Cluster, number: u64, end: &SubscriptionEnd) -> Result<(), ScenarioViolation> {
        let session = &self.sessions[&number];
        let subscriber = session.subscriber();
        let last_epoch = self.consumers.get(&subscriber).map(|consumer| consumer.last_epoch);
        match (end, session.epoch) {
            (SubscriptionEnd::Superseded, Some(epoch)) if Some(epoch) < last_epoch => cluster.counts.superseded += 1,
            (SubscriptionEnd::Lost, None) => cluster.counts.subscriptions_lost += 1,
            (SubscriptionEnd::Failed(Failure::Unavailable(_)), None) => {}
            (_, epoch) => {
                return Err(violation!("a session of subscriber {subscriber}, epoch {epoch:?}, ends: {end:?}"));
            }
        }
        self.close_session(cluster, number);
        Ok(())
    }

    pub(super) fn on_session_reply(
        &mut self,
        cluster: &mut Cluster,
        number: u64,
        call: SessionCall,
        reply: Reply,
    ) -> Result<(), ScenarioViolation> {
        let Some(session) = self.sessions.get_mut(&number).filter(|it| it.is_alive(cluster)) else { return Ok(()) };
        match (call, reply) {
            (SessionCall::Poll(id) | SessionCall::Attach(id), reply) => {
                session.machine.on_reply(cluster.now_us, id, reply);
            }
            (SessionCall::Read(call), Reply::Read(reply)) => {
                let ReadCall { turn, limits, .. } = *call;
                let reply = records_of(reply, ReadStart::SeqNum(turn.seq_num), limits);
                let reply = reply.map_err(|error| violation!("the frames of {turn:?} are unreadable: {error:?}"))?;
                if session.is_slow {
                    session.held.push((turn, reply));
                } else {
                    self.deliver(cluster, number, &turn, reply)?;
                }
            }
            (SessionCall::Read(call), _) if call.is_local => {
                send_read(cluster, session.node, number, ReadCall { is_local: false, ..*call });
            }
            (SessionCall::Read(call), Reply::Failed(failure)) => {
                self.on_read_failed(cluster, number, &call.turn, &failure)?;
            }
            (SessionCall::Read(call), reply) => return Err(violation!("unexpected reply to {call:?}: {reply:?}")),
        }
        self.advance_session(cluster, number)
    }

    fn deliver(
        &mut self,
        cluster: &mut Cluster,
        number: u64,
        turn: &TurnRead,
        reply: ReadReply,
    ) -> Result<(), ScenarioViolation> {
        let session = self.sessions.get_mut(&number).expect("the session is open");
        let events = session.machine.on_read(cluster.now_us, turn, reply);
        for event in &events {
            cluster.counts.trim_events += u64::from(matches!(event, Event::Trimmed(_)));
            cluster.counts.empty_events += u64::from(matches!(event, Event::Batch { batch: None, .. }));
        }
        self.history.on_events(&mut session.delivery, turn, &events)
    }

    /// A session gives up on a stream whose read is rejected, so a rejection needs a cause.
    fn on_read_failed(
        &mut self,
        cluster: &mut Cluster,
        number: u64,
        turn: &TurnRead,
        failure: &Failure,
    ) -> Result<(), ScenarioViolation> {
        let session = self.sessions.get_mut(&number).expect("the session is open");
        let is_unreadable = session.machine.on_read_failed(cluster.now_us, turn, failure);
        match failure {
            Failure::Unavailable(_) => {}
            Failure::Rejected(_) if !is_unreadable && self.history.stream(key_of(turn)).may_be_deleted => {}
            Failure::Corrupt(_) if cluster.counts.corruptions > 0 => self.close_session(cluster, number),
            Failure::Rejected(_) | Failure::Corrupt(_) | Failure::Redirect(_) => {
                return Err(violation!("the read of {turn:?} fails: {failure:?}"));
            }
        }
        Ok(())
    }

    pub(super) fn close_sessions(&mut self, cluster: &mut Cluster, is_closed: impl Fn(&Session) -> bool) {
        let closed = self.sessions.iter().filter(|(_, session)| is_closed(session));
        for number in closed.map(|(number, _)| *number).collect::<Vec<_>>() {
            self.close_session(cluster, number);
        }
    }

    /// Cancels the requests of a session that may wait indefinitely, and usually releases its attachments.
    fn close_session(&mut self, cluster: &mut Cluster, number: u64) {
        let session = self.sessions.remove(&number).expect("the session is open");
        if session.epoch.is_none() {
            self.history.subscribers.remove(&session.subscriber());
        }
        if !session.is_alive(cluster) {
            return;
        }
        let may_wait = |_: &u64, request: &mut PendingClusterRequest| {
            let PendingClusterRequest::Consumer(ConsumerCall(Caller::Session(owner, call))) = request else {
                return false;
            };
            *owner == number && !matches!(call, SessionCall::Attach(_))
        };
        for (token, _) in cluster.pending.extract_if(.., may_wait).collect::<Vec<_>>() {
            cluster.submit_and_forget(session.node, Op::CancelFollow(token));
        }
        for request in session.machine.detach_requests().filter(|_| !self.rng.one_in(4)) {
            let token = cluster.next_token(session.node);
            cluster.submit_to(session.node, destination_of(&request), token, request.op);
        }
    }
}

fn send_read(cluster: &mut Cluster, node: usize, session: u64, call: ReadCall) {
    let op = call.turn.op(call.limits);
    let (destination, op) =
        if call.is_local { (Destination::Local(None), op.on_follower(0)) } else { (Destination::Leader, op) };
    cluster.submit_for(node, destination, Caller::Session(session, SessionCall::Read(Box::new(call))), op);
}

fn known_replicas(cluster: &Cluster, node: usize, group: GroupId) -> KnownReplicas {
    let leaders = &cluster.nodes[node].process.as_ref().expect("the node runs").worker.routing.leaders;
    let has_local = leaders.shard_of(group).is_some();
    KnownReplicas { me: leaders.local_id(), has_local, leader: leaders.leader_of(group) }
}

fn destination_of(request: &Request) -> Destination {
    request.node.map_or(Destination::Leader, Destination::Node)
}

/// Returns the group to which `op` attaches a session, if it does.
fn attached_by(op: &Op) -> Option<GroupId> {
    let Op::Consumer(request) = op.inner() else { return None };
    matches!(request.action, ConsumerAction::Attach(..)).then_some(request.group)
}

const UNNAMED_COUNT: usize = 3;
/// The mean number of ticks after which a client closes its session during the faults.
const TICKS_PER_SESSION: u64 = 1_500;
