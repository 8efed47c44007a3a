//! The client of a named consumer. It creates the consumer, runs its members, commits cursors, seeks, and
//! finally deletes the consumer. It repeats a request by time, whether or not an earlier one is still in flight.

use coordinators::CoordinatorResponse;
use engine::event::{ConsumerAction, ConsumerReply, MemberKey, MemberSession, Op, Reply, SeekPage, StreamPosition};
use engine::tasks::subscription::SubscriptionSource;
use model::consumer::{ConsumerId, ConsumerKey, ConsumerStart, CursorKey, MemberId};
use model::{Failure, GroupId, Rejected};
use registry::{ConsumerChange, ConsumerOutcome, ConsumerState, NewConsumer, RegistryRequest, RegistryResponse};

use super::history::{of_group, raise};
use super::sessions::{SHORT_TIMEOUT_S, SessionSpec, has_bad_handler};
use super::stream_key::StreamKey;
use super::{Basin, Caller, ConsumerWorkload, PREFIXES};
use crate::cluster::Cluster;
use crate::cluster::worker::Destination;
use crate::violation::{ScenarioViolation, violation};

pub(super) struct NamedConsumer {
    basin: Basin,
    id: Option<ConsumerId>,
    is_permanent: bool,
    /// The ID of each of its processes. A consumer with one process always has the same member.
    members: Vec<MemberId>,
    /// True if it has had only one process from the start, so only a failed stream waits for its commit.
    pub(super) is_single: bool,
    /// True if it starts sessions before it is active.
    is_eager: bool,
    is_active: bool,
    /// True once one of its processes has left for good, near the end of the run.
    has_shrunk: bool,
    deleted_at_us: u64,
    next_request_us: u64,
}

/// The context of a request about a consumer.
#[derive(Debug)]
pub(super) enum NamedCall {
    Create,
    Commit(GroupId, Vec<StreamPosition>),
    Seek(StreamKey),
    /// A commit to a group that was recovered after it had issued the cursors.
    StaleCommit(GroupId),
    /// It is sent only for an active consumer, which every group must have.
    Lag(GroupId),
    Delete,
}

impl NamedConsumer {
    pub(super) fn key(&self) -> Option<ConsumerKey> {
        self.id.map(|id| ConsumerKey { basin: self.basin.id, id })
    }

    /// Requests the deletion of a temporary consumer, because group 0 may have lost its creation.
    pub(super) const fn on_registry_rewound(&mut self) {
        if !self.is_permanent && self.id.is_some() {
            self.deleted_at_us = 0;
            self.next_request_us = 0;
        }
    }
}

impl ConsumerWorkload {
    pub(super) fn add_consumer(&mut self, basin: Basin, is_permanent: bool) {
        let number = self.next_number();
        let is_kafka = basin.id != self.basin.id;
        let prefix = if is_permanent { "" } else { self.rng.pick(&PREFIXES) };
        let start = self.rng.pick(&[ConsumerStart::Now, ConsumerStart::Earliest]);
        self.history.add_subscriber(number, prefix, start, is_kafka);
        let members_count = self.rng.pick(&[1, 2, 3]);
        let consumer = NamedConsumer {
            basin,
            id: None,
            is_permanent,
            members: (0..members_count).map(|_| MemberId(self.rng.below(u64::MAX))).collect(),
            is_single: members_count == 1,
            is_eager: !self.rng.one_in(3),
            is_active: false,
            has_shrunk: members_count == 1,
            deleted_at_us: u64::MAX,
            next_request_us: 0,
        };
        self.consumers.insert(number, consumer);
    }

    pub(super) fn drive_consumers(&mut self, cluster: &mut Cluster) -> Result<(), ScenarioViolation> {
        if cluster.has_faults && self.consumers.values().filter(|it| !it.is_permanent).count() < TEMPORARY_COUNT {
            self.add_consumer(self.basin.clone(), false);
        }
        let due = self.consumers.iter().filter(|(_, consumer)| consumer.next_request_us <= cluster.now_us);
        for number in due.map(|(number, _)| *number).collect::<Vec<_>>() {
            self.drive_consumer(cluster, number);
            self.drive_members(cluster, number)?;
        }
        Ok(())
    }

    fn drive_consumer(&mut self, cluster: &mut Cluster, number: u64) {
        let consumer = self.consumers.get_mut(&number).expect("the consumer is due");
        // During a long pause, trims overtake the consumer, and events time out.
        let pauses = cluster.has_faults && self.rng.one_in(150);
        let pause_us = if pauses { self.rng.below(PAUSE_US_MAX) } else { self.rng.delay_us(REQUEST_INTERVAL_US) };
        consumer.next_request_us = cluster.now_us + pause_us;
        let Some(key) = consumer.key() else { return self.create_consumer(cluster, number) };
        if cluster.now_us >= consumer.deleted_at_us {
            self.history.subscribers.remove(&number);
            let change = ConsumerChange::Delete { id: key.id, name: name_of(number) };
            return self.change_consumer(cluster, number, NamedCall::Delete, change);
        }
        consumer.is_active |= is_active_anywhere(cluster, key);
        let is_active = consumer.is_active;
        // A commit reminds a group of its stream, and would hide that the group has missed the last append.
        let delays_commits = consumer.is_single
            && !cluster.has_faults
            && (cluster.now_us < self.writes_until_us || self.history.find_undelivered_to(number).is_some());
        let group = self.rng.pick(cluster.routes.data_groups());
        let Some(node) = self.pick_node(cluster) else { return };
        if is_active {
            let subscriber = self.history.subscribers.get_mut(&number).expect("the deletion has not been requested");
            subscriber.started_us.get_or_insert(cluster.now_us);
        }
        if is_active && cluster.has_faults {
            let op = Op::consumer(group, ConsumerAction::Describe(key));
            self.submit(cluster, Caller::Consumer(number, NamedCall::Lag(group)), op);
            if key.basin == self.basin.id && self.rng.one_in(20) {
                self.seek(cluster, node, number, key, group);
            }
        }
        // Through the same node, a commit often reaches the group while the seek is still being written.
        let cursors = self.choose_cursors(cluster, number, group, delays_commits);
        self.commit(cluster, node, number, group, cursors);
    }

    /// Starts a session for one process, if that has none. During the faults, it sometimes replaces one.
    fn drive_members(&mut self, cluster: &mut Cluster, number: u64) -> Result<(), ScenarioViolation> {
        let Some(consumer) = self.consumers.get_mut(&number) else { return Ok(()) };
        let Some(key) = consumer.key().filter(|_| consumer.is_active || consumer.is_eager) else { return Ok(()) };
        let is_ending = !cluster.has_faults && cluster.now_us + LAST_LEAVE_US >= self.writes_until_us;
        if is_ending && !std::mem::replace(&mut consumer.has_shrunk, true) {
            // No later append or election reminds the others of its streams.
            let leaving = consumer.members.pop();
            self.close_sessions(cluster, |session| session.member() == leaving);
            return Ok(());
        }
        let index = self.rng.index(consumer.members.len());
        let id = consumer.members[index];
        let is_running = self.sessions.values().any(|session| session.member() == Some(id));
        if is_running && !(cluster.has_faults && self.rng.one_in(25)) {
            return Ok(());
        }
        let is_alone = consumer.has_shrunk && consumer.members.len() == 1;
        if !is_alone && self.rng.one_in(2) {
            consumer.members[index] = MemberId(self.rng.below(u64::MAX));
        }
        let member = MemberKey { consumer: key, id: consumer.members[index] };
        let basin = consumer.basin.clone();
        if has_bad_handler(id) && self.rng.one_in(3) {
            self.leave(cluster, MemberKey { consumer: key, id });
        }
        self.abandon_sessions(cluster, id, member.id == id);
        let groups = cluster.routes.data_groups();
        let session = MemberSession {
            key: member,
            session: cluster.now_us,
            name: "".into(),
            home: Some(groups[usize::from(member.id.0.to_le_bytes()[0]) % groups.len()]),
            commit_timeout_s: if !is_alone && member.id.0.is_multiple_of(5) { SHORT_TIMEOUT_S } else { 3_600 },
            concurrency: 1,
        };
        let spec = SessionSpec { subscriber: number, basin, source: SubscriptionSource::Named(session), is_alone };
        self.pick_node(cluster).map_or(Ok(()), |node| self.open_session(cluster, node, spec))
    }

    /// Announces to all groups that a member leaves. That can arrive after the start of its next session.
    fn leave(&mut self, cluster: &mut Cluster, member: MemberKey) {
        let Some(node) = self.pick_node(cluster) else { return };
        for group in cluster.routes.data_groups().to_vec() {
            let token = cluster.next_token(node);
            cluster.submit_to(node, Destination::Leader, token, Op::consumer(group, ConsumerAction::Leave(member)));
        }
    }

    /// Moves one stream of a group back by a few records.
    fn seek(&mut self, cluster: &mut Cluster, node: usize, number: u64, consumer: ConsumerKey, group: GroupId) {
        let subscriber = self.history.subscribers.get_mut(&number).expect("the deletion has not been requested");
        let is_candidate = |(key, delivered): &(StreamKey, u64)| *delivered > 0 && !subscriber.sharing.is_sought(*key);
        let candidates: Vec<_> = of_group(&subscriber.delivered, group).filter(is_candidate).collect();
        if candidates.is_empty() || subscriber.rewound.contains(&group) {
            return;
        }
        let (key, delivered) = self.rng.pick(&candidates);
        let target = delivered.saturating_sub(self.rng.between(1, 5));
        subscriber.sharing.on_seek_sent(key, target, delivered);
        subscriber.fences.forget(key);
        let targets = vec![StreamPosition::new(key.1, target)];
        let page = SeekPage { claim: cluster.now_us, targets, if_position: None };
        let op = Op::consumer(group, ConsumerAction::Seek(consumer, page.clone()));
        cluster.submit_for(node, Destination::Leader, Caller::Consumer(number, NamedCall::Seek(key)), op);
        self.abandon_seek(cluster, number, consumer, group, page);
    }

    fn create_consumer(&mut self, cluster: &mut Cluster, number: u64) {
        if !cluster.has_faults && !self.consumers[&number].is_permanent {
            self.consumers.remove(&number);
            self.history.subscribers.remove(&number);
            return;
        }
        let subscriber = &self.history.subscribers[&number];
        let prefix = subscriber.prefix.to_owned();
        let start = subscriber.start;
        let new = NewConsumer { name: name_of(number), prefix, start, cursor_key: CursorKey([0; 32]) };
        self.change_consumer(cluster, number, NamedCall::Create, ConsumerChange::Create(new));
    }

    fn change_consumer(&mut self, cluster: &mut Cluster, number: u64, call: NamedCall, change: ConsumerChange) {
        let op = Op::registry(RegistryRequest::Consumer { basin: self.consumers[&number].basin.id, change });
        self.submit(cluster, Caller::Consumer(number, call), op);
    }

    /// Returns cursors of one group. During the faults it omits some, and repeats others, also of deleted streams.
    fn choose_cursors(
        &mut self,
        cluster: &Cluster,
        number: u64,
        group: GroupId,
        is_delayed: bool,
    ) -> Vec<StreamPosition> {
        let subscriber = &self.history.subscribers[&number];
        // The retry of a failed stream has lower cursors than the first delivery.
        let sessions = self.sessions.values().filter(|session| session.subscriber() == number);
        let latest = sessions.flat_map(|session| of_group(session.cursors(), group));
        let retries = latest.filter(|(key, seq_num)| subscriber.delivered.get(key) > Some(seq_num));
        let chosen = of_group(&subscriber.delivered, group).chain(retries).filter(|(key, seq_num)| {
            let is_new = subscriber.committed.get(key) < Some(seq_num);
            let is_chosen = if cluster.has_faults { self.rng.percent(if is_new { 70 } else { 10 }) } else { is_new };
            is_chosen && !subscriber.sharing.is_sought(*key) && (!is_delayed || subscriber.retried.contains(key))
        });
        let chosen = chosen.map(|((_, stream), seq_num)| StreamPosition::new(stream, seq_num));
        let is_due = |position: &StreamPosition| !is_delayed || subscriber.retried.contains(&(group, position.stream));
        let sought = subscriber.sharing.sought_cursors(group).filter(is_due);
        chosen.chain(sought).take(StreamPosition::PER_COMMIT_MAX).collect()
    }

    /// Commits the streams of a group whose delivery has failed, unless the consumer is being deleted.
    pub(super) fn commit_retried(&mut self, cluster: &mut Cluster, node: usize, number: u64, group: GroupId) {
        if self.history.subscribers.contains_key(&number) {
            let cursors = self.choose_cursors(cluster, number, group, true);
            self.commit(cluster, node, number, group, cursors);
        }
    }

    fn commit(
        &mut self,
        cluster: &mut Cluster,
        node: usize,
        number: u64,
        group: GroupId,
        positions: Vec<StreamPosition>,
    ) {
        let subscriber = self.history.subscribers.get_mut(&number).expect("the deletion has not been requested");
        let Some(consumer) = self.consumers[&number].key().filter(|_| !positions.is_empty()) else { return };
        for position in &positions {
            raise(&mut subscriber.resume_max, (group, position.stream), position.seq_num);
            subscriber.fences.on_commit_sent((group, position.stream), position.seq_num);
        }
        let term = *subscriber.stale_terms.get(&group).unwrap_or(&subscriber.terms[&group]);
        let recovery = cluster.oracle.map.group(group).and_then(|row| row.assignment.recovery);
        let is_stale = recovery.is_some_and(|recovery| recovery.term > term.into());
        let call = if is_stale { NamedCall::StaleCommit(group) } else { NamedCall::Commit(group, positions.clone()) };
        let op = Op::consumer(group, ConsumerAction::Commit { consumer, positions, term });
        cluster.submit_for(node, Destination::Leader, Caller::Consumer(number, call), op);
    }

    pub(super) fn on_named_reply(
        &mut self,
        cluster: &mut Cluster,
        number: u64,
        call: NamedCall,
        reply: Reply,
    ) -> Result<(), ScenarioViolation> {
        if matches!(reply, Reply::Failed(Failure::Unavailable(_))) || !self.consumers.contains_key(&number) {
            return Ok(());
        }
        let is_deleting = !self.history.subscribers.contains_key(&number);
        let is_rewound = |group| self.history.subscribers[&number].rewound.contains(group);
        match (&call, outcome_of(&reply), &reply) {
            (NamedCall::Delete, Some(ConsumerOutcome::Done | ConsumerOutcome::NotFound), _) => {
                cluster.counts.consumers_deleted += 1;
                self.consumers.remove(&number);
                self.close_sessions(cluster, |session| session.subscriber() == number);
            }
            _ if is_deleting => {}
            (NamedCall::Create, Some(ConsumerOutcome::Created(id) | ConsumerOutcome::Exists(id)), _) => {
                self.on_created(cluster, number, id);
            }
            (NamedCall::Seek(key), _, Reply::Done) => {
                self.history.subscribers.entry(number).and_modify(|it| it.sharing.on_seek_acknowledged(*key));
            }
            (
                NamedCall::Commit(group, positions),
                _,
                Reply::Consumer(ConsumerReply::Committed { deleted, stale, refused }),
            ) => {
                cluster.counts.cursor_commits += 1;
                cluster.counts.deleted_cursors += deleted.len() as u64;
                cluster.counts.refused_cursors += refused.len() as u64;
                return self.on_committed(cluster, number, *group, positions, [deleted, stale, refused]);
            }
            (NamedCall::StaleCommit(group), _, Reply::Failed(Failure::Rejected(Rejected::Invalid(_)))) => {
                cluster.counts.stale_commits += 1;
                self.history.subscribers.entry(number).and_modify(|it| _ = it.stale_terms.remove(group));
            }
            (
                NamedCall::Lag(group) | NamedCall::Commit(group, _) | NamedCall::Seek((group, _)),
                _,
                Reply::Consumer(ConsumerReply::NotInstalled),
            ) if is_rewound(group) => {}
            // Deleted consumers take up room for a while.
            (NamedCall::Create, Some(ConsumerOutcome::Refused(_)), _)
            | (NamedCall::Seek(_), _, Reply::Consumer(ConsumerReply::Superseded(_)))
            | (NamedCall::Lag(_), _, Reply::Consumer(ConsumerReply::Description { .. })) => {}
            (NamedCall::Lag(group), ..) => {
                return Err(violation!("consumer {number} is active, but {group:?} replies {reply:?}"));
            }
            _ => return Err(violation!("unexpected reply to {call:?} of consumer {number}: {reply:?}")),
        }
        Ok(())
    }

    fn on_created(&mut self, cluster: &Cluster, number: u64, id: ConsumerId) {
        let Some(consumer) = self.consumers.get_mut(&number).filter(|it| it.id.is_none()) else { return };
        consumer.id = Some(id);
        // The first session of an eager consumer meets groups that lack it or are still scanning, as a session of a
        // server does after a restore and in a new class shard.
        consumer.next_request_us = cluster.now_us;
        if !consumer.is_permanent {
            consumer.deleted_at_us = cluster.now_us + self.rng.between(2_000_000, 10_000_000);
        }
    }

    fn on_committed(
        &mut self,
        cluster: &Cluster,
        number: u64,
        group: GroupId,
        positions: &[StreamPosition],
        [deleted, stale, refused]: [&[u32]; 3],
    ) -> Result<(), ScenarioViolation> {
        for (index, position) in (0u32..).zip(positions) {
            let key = (group, position.stream);
            if deleted.contains(&index) && !self.history.stream(key).may_be_deleted {
                return Err(violation!("a commit of consumer {number} reports {key:?} as deleted"));
            }
            let subscriber = self.history.subscribers.get_mut(&number).expect("the deletion has not been requested");
            if stale.contains(&index) && !subscriber.sharing.is_sought(key) {
                return Err(violation!("a commit of consumer {number} reports a seek of {key:?}"));
            }
            if refused.contains(&index) {
                if !subscriber.retried.contains(&key) {
                    return Err(violation!("a commit of consumer {number} reports a failure in {key:?}"));
                }
                continue;
            }
            let terms = (0..cluster.nodes.len()).filter_map(|node| cluster.replica(node, group)).map(|it| it.term);
            let is_certain = !deleted.contains(&index) && (0..cluster.nodes.len()).all(|node| cluster.is_running(node));
            if let Some(fence) =
                terms.max().and_then(|term| subscriber.fences.find_skipped(key, position.seq_num, term))
                && is_certain
            {
                return Err(violation!("consumer {number} commits {position:?} in {group:?}, and skips {fence:?}"));
            }
            raise(&mut subscriber.committed, key, position.seq_num);
        }
        Ok(())
    }
}

/// Returns true if a running node knows that every group has had the consumer.
fn is_active_anywhere(cluster: &Cluster, key: ConsumerKey) -> bool {
    let mut views = cluster.nodes.iter().filter_map(|node| node.process.as_ref()).map(|process| &process.registry);
    views.any(|view| view.consumer(key).is_some_and(|consumer| consumer.state == ConsumerState::Active))
}

fn outcome_of(reply: &Reply) -> Option<ConsumerOutcome> {
    let Reply::Coordinator(response) = reply else { return None };
    let CoordinatorResponse::Registry(RegistryResponse::Consumer(outcome)) = &**response else { return None };
    Some(*outcome)
}

fn name_of(number: u64) -> String {
    format!("c{number}")
}

/// The number of consumers that are deleted after a few seconds, and replaced.
const TEMPORARY_COUNT: usize = 3;
const REQUEST_INTERVAL_US: u64 = 100_000;
const PAUSE_US_MAX: u64 = 12_000_000;
/// The time before the writer's end at which a process leaves for good. Its member is gone only after that end.
const LAST_LEAVE_US: u64 = 600_000;
