//! The driver of subscription sessions. Each runs the production [`Subscription`] on the worker of one node.

use engine::event::{ConsumerAction, Lane, MemberSession, Op, ReadLimits, ReadReply, ReadStart, Reply};
use engine::read::view::records_of;
use engine::tasks::subscription::{
    Event, RequestId, Subscription, SubscriptionConfig, SubscriptionEnd, SubscriptionSource, TurnRead,
};
use model::consumer::{ConsumerStart, MemberId};
use model::{Failure, GroupId, NamePrefix};

use super::fences::Fence;
use super::handler::{Handler, Job, Outcome};
use super::history::{Delivery, SeqNums};
use super::stream_key::{StreamKey, key_of};
use super::{Basin, Caller, ConsumerCall, ConsumerWorkload, PREFIXES};
use crate::cluster::worker::Destination;
use crate::cluster::{Cluster, PendingClusterRequest};
use crate::violation::{ScenarioViolation, violation};

/// The streams that a session follows.
pub(super) struct SessionSpec {
    pub(super) subscriber: u64,
    pub(super) basin: Basin,
    pub(super) source: SubscriptionSource,
    /// True if no other member ever shares its streams.
    pub(super) is_alone: bool,
}

pub(super) struct Session {
    node: usize,
    incarnation: u32,
    /// `None` for an unnamed subscription.
    member: Option<MemberSession>,
    handler: Option<Handler>,
    is_alone: bool,
    /// True if its client has reconnected, and its node has not noticed. Its events reach no client.
    is_abandoned: bool,
    /// True if its client sends no heartbeats during the faults.
    is_silent: bool,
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
    /// The report of a failure, with its stream and the time at which it was sent.
    Fail(StreamKey, u64),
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

    /// Returns the member whose client reads this session.
    pub(super) fn member(&self) -> Option<MemberId> {
        self.delivery.member.filter(|_| !self.is_abandoned)
    }

    /// Returns the end of the last event that the client has received of each stream.
    pub(super) const fn cursors(&self) -> &SeqNums {
        &self.delivery.cursors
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
        let SessionSpec { subscriber, basin, source, is_alone } = spec;
        let groups: Vec<_> = cluster.groups().skip(1).collect();
        let member = if let SubscriptionSource::Named(member) = &source { Some(member.clone()) } else { None };
        let mut delivery = Delivery::new(subscriber);
        delivery.member = member.as_ref().map(|member| member.key.id);
        let has_bad_handler = delivery.member.is_some_and(has_bad_handler);
        delivery.may_fail = has_bad_handler || member.as_ref().is_some_and(|it| it.commit_timeout_s == SHORT_TIMEOUT_S);
        let handler = member.as_ref().map(|member| Handler::new(&mut self.rng, member.session, has_bad_handler));
        // The Kafka producers write too much for small reads.
        let records_max = self.rng.pick(&[Some(1), Some(1), Some(4), None]).filter(|_| basin.id == self.basin.id);
        let first_id = self.rng.below(u64::MAX);
        let config = SubscriptionConfig {
            basin_id: basin.id,
            basin: basin.name,
            source,
            includes_commands: true,
            event_records_max: None,
            first_id,
        };
        let turns_max = self.rng.pick(&[1, 1, 3, usize::MAX]);
        let session = Session {
            node,
            incarnation: cluster.nodes[node].incarnation,
            member,
            handler,
            is_alone,
            is_abandoned: false,
            is_silent: self.rng.one_in(5),
            machine: Subscription::new(cluster.now_us, config, &groups).with_group_turns_max(turns_max),
            delivery,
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
            let ends = if cluster.has_faults { self.rng.one_in(TICKS_PER_SESSION) } else { session.is_abandoned };
            if ends || !session.is_alive(cluster) {
                self.close_session(cluster, number);
                continue;
            }
            let released = if self.rng.one_in(4) { std::mem::take(&mut session.held) } else { Vec::new() };
            for (turn, reply) in released {
                self.deliver(cluster, number, &turn, reply)?;
            }
            self.run_handler(cluster, number);
            self.advance_session(cluster, number)?;
        }
        let unnamed_count = self.sessions.values().filter(|session| session.member.is_none()).count();
        let is_due = unnamed_count < UNNAMED_COUNT && cluster.now_us < self.writes_until_us && self.rng.one_in(20);
        let Some(node) = self.pick_node(cluster).filter(|_| is_due) else { return Ok(()) };
        let subscriber = self.next_number();
        let prefix = self.rng.pick(&PREFIXES);
        let basin = self.basin.clone();
        self.history.add_subscriber(subscriber, prefix, ConsumerStart::Now, false);
        let prefix = NamePrefix::of_stream(prefix).expect("valid");
        let source = SubscriptionSource::Unnamed(prefix);
        self.open_session(cluster, node, SessionSpec { subscriber, basin, source, is_alone: true })
    }

    /// Finishes the jobs of a member that are due, and sends its heartbeat.
    ///
    /// After the faults, it commits and reports an urgent event at once, as the clients do. Each probe waits for both.
    fn run_handler(&mut self, cluster: &mut Cluster, number: u64) {
        let mut has_committed = false;
        loop {
            let session = self.sessions.get_mut(&number).expect("the session is open");
            let Some(handler) = session.handler.as_mut().filter(|_| !session.is_abandoned) else { return };
            match handler.finish_next(cluster.now_us, cluster.has_faults, &mut self.rng) {
                Some(Outcome::Handled(job)) if job.delivery.is_urgent && !cluster.has_faults => {
                    let node = session.node;
                    let subscriber = session.subscriber();
                    self.commit_retried(cluster, node, subscriber, job.group);
                    has_committed = true;
                }
                Some(Outcome::Handled(_)) => {}
                Some(Outcome::Failed(job)) => self.fail(cluster, number, &job),
                Some(Outcome::Returned(job)) => self.return_event(cluster, number, &job),
                Some(Outcome::Crashed) => return self.close_session(cluster, number),
                None => break,
            }
        }
        let session = self.sessions.get_mut(&number).expect("the session is open");
        let Some((handler, member)) = session.handler.as_mut().zip(session.member.as_ref()) else { return };
        let is_due = has_committed || handler.is_report_due() || self.rng.one_in(TICKS_PER_HEARTBEAT);
        if is_due && !(session.is_silent && cluster.has_faults) {
            let report = Some(handler.report(cluster.now_us));
            // Any group relays a report if the home group does not respond.
            let group = member.home.filter(|_| !self.rng.one_in(8));
            let group = group.unwrap_or_else(|| self.rng.pick(cluster.routes.data_groups()));
            let heartbeat = Op::consumer(group, ConsumerAction::Heartbeat { member: member.key, is_own: true, report });
            let token = cluster.next_token(session.node);
            cluster.submit_to(session.node, Destination::Leader, token, heartbeat);
        }
    }

    /// Reports a failed event. The client is careless: it keeps committing the later events of the stream.
    fn fail(&mut self, cluster: &mut Cluster, number: u64, job: &Job) {
        let session = &self.sessions[&number];
        let Some(subscriber) = self.history.subscribers.get_mut(&session.subscriber()) else { return };
        let event = job.failure(self.rng.one_in(2).then_some(200));
        let key = (job.group, event.end.stream);
        let sent_us = cluster.now_us;
        let is_uncommitted = subscriber.resume_max.get(&key).is_some_and(|max| *max < event.end.seq_num);
        let is_only_member = self.consumers.get(&session.subscriber()).is_some_and(|consumer| consumer.is_single);
        // The group ignores a failure that follows an earlier one, and forgets it after a seek.
        if subscriber.retried.insert(key) && is_uncommitted && is_only_member && !subscriber.sharing.is_sought(key) {
            let fence = Fence { end_seq_num: event.end.seq_num, term: job.term, sent_us, is_acknowledged: false };
            subscriber.fences.on_sent(key, fence);
        }
        cluster.counts.failed_events += 1;
        let member = session.member.as_ref().expect("only a member has a handler").key;
        let op = Op::consumer(job.group, ConsumerAction::Fail { member, events: vec![event], term: job.term });
        let caller = Caller::Session(number, SessionCall::Fail(key, sent_us));
        cluster.submit_for(session.node, Destination::Leader, caller, op);
    }

    /// Returns an event that a busy member has not started. The client is as careless as after a failure.
    fn return_event(&mut self, cluster: &mut Cluster, number: u64, job: &Job) {
        let session = &self.sessions[&number];
        let Some(subscriber) = self.history.subscribers.get_mut(&session.subscriber()) else { return };
        let event = job.returned();
        subscriber.retried.insert((job.group, event.end.stream));
        let member = session.member.as_ref().expect("only a member has a handler").key;
        let op = Op::consumer(job.group, ConsumerAction::Return { member, events: vec![event] });
        let token = cluster.next_token(session.node);
        cluster.submit_to(session.node, Destination::Leader, token, op);
    }

    /// Ends the sessions of a member for its client. If `may_linger`, their nodes sometimes do not notice that.
    pub(super) fn abandon_sessions(&mut self, cluster: &mut Cluster, member: MemberId, may_linger: bool) {
        if may_linger && self.rng.one_in(2) {
            let sessions = self.sessions.values_mut().filter(|session| session.member() == Some(member));
            sessions.for_each(|session| session.is_abandoned = true);
        } else {
            self.close_sessions(cluster, |session| session.member() == Some(member));
        }
    }

    /// Sends the requests and reads that are due, and closes the session if it has ended.
    fn advance_session(&mut self, cluster: &mut Cluster, number: u64) -> Result<(), ScenarioViolation> {
        let Some(session) = self.sessions.get_mut(&number).filter(|it| it.is_alive(cluster)) else { return Ok(()) };
        let node = session.node;
        let now_us = cluster.now_us;
        while let Some(request) = session.machine.next_request(now_us) {
            match attached_by(&request.op) {
                Some(group) if session.member.is_some() => self.history.on_attach(&mut session.delivery, group),
                Some(_) => cluster.counts.unnamed_reattachments += u64::from(session.machine.has_started()),
                None => {}
            }
            let call =
                if request.op.is_follow() { SessionCall::Poll(request.id) } else { SessionCall::Attach(request.id) };
            cluster.submit_for(node, Destination::Leader, Caller::Session(number, call), request.op);
        }
        if let Some(end) = session.machine.end().cloned() {
            return self.on_end(cluster, number, &end);
        }
        if session.member.is_none() && session.machine.has_started() {
            let subscriber = self.history.subscribers.get_mut(&session.subscriber());
            subscriber.expect("it lasts as long as its session").started_us.get_or_insert(now_us);
        }
        while let Some(turn) = Lane::ALL.into_iter().find_map(|lane| session.machine.next_read(now_us, lane)) {
            cluster.counts.turns += 1;
            let has_one_lane = session.member.is_none() || !cluster.scenario.has_tier;
            if session.turns_max == 1 && session.is_alone && !session.is_abandoned && has_one_lane {
                self.history.check_fairness(&mut session.delivery, &turn)?;
            }
            let count = session.records_max.filter(|_| now_us < self.writes_until_us);
            let limits =
                ReadLimits { count, batches: 1 + self.rng.index(4), keeps_fetched: true, ..ReadLimits::default() };
            let limits = turn.limit(limits);
            let is_local = is_followed_on(cluster, node, turn.target.group);
            send_read(cluster, node, number, ReadCall { turn, limits, is_local });
        }
        Ok(())
    }

    fn on_end(&mut self, cluster: &mut Cluster, number: u64, end: &SubscriptionEnd) -> Result<(), ScenarioViolation> {
        let session = &self.sessions[&number];
        let subscriber = session.subscriber();
        match (end, &session.member) {
            (SubscriptionEnd::Expired(_) | SubscriptionEnd::CutOff, Some(_)) => cluster.counts.expired_sessions += 1,
            // The temporary consumers of sessions that have crashed take up room for a while.
            (
                SubscriptionEnd::Lost | SubscriptionEnd::AtLimit | SubscriptionEnd::Failed(Failure::Unavailable(_)),
                None,
            ) => {}
            (_, member) => return Err(violation!("a session of subscriber {subscriber}, {member:?}, ends: {end:?}")),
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
            (SessionCall::Fail(key, sent_us), Reply::Done) => {
                let subscriber = self.history.subscribers.entry(session.subscriber());
                subscriber.and_modify(|subscriber| subscriber.fences.on_acknowledged(key, sent_us));
            }
            (SessionCall::Fail(..), _) => {}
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
        if session.is_abandoned {
            return Ok(());
        }
        if let Some(handler) = &mut session.handler {
            events.iter().try_for_each(|event| handler.receive(turn, event))?;
        }
        if let Some(subscriber) = self.history.subscribers.get_mut(&session.delivery.subscriber)
            && events.iter().any(|event| event.delivery.is_some_and(|(delivery, _)| delivery.is_urgent))
        {
            subscriber.retried.insert(key_of(turn));
        }
        let events: Vec<_> = events.into_iter().map(|it| it.event).collect();
        for event in &events {
            cluster.counts.trim_events += u64::from(matches!(event, Event::Trimmed(_)));
            cluster.counts.empty_events += u64::from(matches!(event, Event::Batch(batch) if batch.runs.is_empty()));
        }
        self.history.on_events(cluster, &mut session.delivery, turn, &events)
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
            Failure::Corrupt(_) if cluster.counts.corruptions + cluster.counts.rotted_bits > 0 => {
                self.close_session(cluster, number)
            }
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
        if session.member.is_none() {
            self.history.subscribers.remove(&session.subscriber());
        }
        if !session.is_alive(cluster) {
            return;
        }
        let may_wait = |_: &u64, request: &mut PendingClusterRequest| {
            let PendingClusterRequest::Consumer(ConsumerCall(Caller::Session(owner, call))) = request else {
                return false;
            };
            *owner == number && matches!(call, SessionCall::Poll(_) | SessionCall::Read(_))
        };
        for (token, _) in cluster.pending.extract_if(.., may_wait).collect::<Vec<_>>() {
            cluster.submit_and_forget(session.node, Op::CancelFollow(token));
        }
        for request in session.machine.detach_requests().filter(|_| !self.rng.one_in(4)) {
            let token = cluster.next_token(session.node);
            cluster.submit_to(session.node, Destination::Leader, token, request.op);
        }
    }
}

fn send_read(cluster: &mut Cluster, node: usize, session: u64, call: ReadCall) {
    let op = Op::Follow(call.turn.follow(call.limits));
    let (destination, op) =
        if call.is_local { (Destination::Local(None), op.on_follower(0)) } else { (Destination::Leader, op) };
    cluster.submit_for(node, destination, Caller::Session(session, SessionCall::Read(Box::new(call))), op);
}

/// Returns true if a node has a replica of a group, and knows that another node leads it.
fn is_followed_on(cluster: &Cluster, node: usize, group: GroupId) -> bool {
    let leaders = &cluster.nodes[node].process.as_ref().expect("the node runs").worker.routing.leaders;
    leaders.shard_of(group).is_some() && leaders.remote_leader(group).is_some()
}

/// Returns true if the handler of a member fails and crashes. Its late reports can also affect its later sessions.
pub(super) const fn has_bad_handler(member: MemberId) -> bool {
    member.0.is_multiple_of(3)
}

/// Returns the group to which `op` attaches a session, if it does.
fn attached_by(op: &Op) -> Option<GroupId> {
    let Op::Consumer(request) = op.inner() else { return None };
    matches!(request.action, ConsumerAction::Attach(..)).then_some(request.group)
}

const UNNAMED_COUNT: usize = 3;
/// The mean number of ticks after which a client closes its session during the faults.
const TICKS_PER_SESSION: u64 = 1_500;
const TICKS_PER_HEARTBEAT: u64 = 100;
/// The commit timeout of the members whose events time out when their consumer pauses.
pub(super) const SHORT_TIMEOUT_S: u32 = 2;
