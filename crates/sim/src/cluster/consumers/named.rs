//! The client of a named consumer. It creates the consumer, starts a session for each part, commits cursors, and
//! finally deletes the consumer. It repeats a request by time, whether or not an earlier one is still in flight.

use coordinators::CoordinatorResponse;
use coordinators::registry::{ConsumerChange, ConsumerOutcome, NewConsumer, RegistryRequest, RegistryResponse};
use engine::event::{ConsumerAction, ConsumerReply, Op, Reply, StreamPosition, SubscriptionSource};
use model::consumer::{ConsumerId, ConsumerKey, ConsumerStart, CursorKey};
use model::{Failure, GroupId, Rejected};

use super::history::{StreamKey, of_group, raise};
use super::sessions::SessionSpec;
use super::{Basin, Caller, ConsumerWorkload, PREFIXES};
use crate::cluster::Cluster;
use crate::violation::{ScenarioViolation, violation};

pub(super) struct NamedConsumer {
    basin: Basin,
    id: Option<ConsumerId>,
    is_permanent: bool,
    parts_count: u32,
    /// The highest epoch that a reply has contained.
    pub(super) last_epoch: u64,
    deleted_at_us: u64,
    next_request_us: u64,
}

/// The context of a request about a consumer.
#[derive(Debug)]
pub(super) enum NamedCall {
    Create,
    /// With the highest epoch that was known when the request was sent.
    TakeEpoch(u64),
    Commit(Vec<(StreamKey, u64)>),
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
}

impl ConsumerWorkload {
    pub(super) fn add_consumer(&mut self, basin: Basin, is_permanent: bool) {
        let (number, is_kafka) = (self.next_number(), basin.id != self.basin.id);
        let prefix = if is_permanent { "" } else { self.rng.pick(&PREFIXES) };
        let start = self.rng.pick(&[ConsumerStart::Now, ConsumerStart::Earliest]);
        self.history.add_subscriber(number, prefix, start, is_kafka);
        let consumer = NamedConsumer {
            basin,
            id: None,
            is_permanent,
            parts_count: self.rng.pick(&[1, 1, 2]),
            last_epoch: 0,
            deleted_at_us: u64::MAX,
            next_request_us: 0,
        };
        self.consumers.insert(number, consumer);
    }

    pub(super) fn drive_consumers(&mut self, cluster: &mut Cluster) {
        if cluster.has_faults && self.consumers.values().filter(|it| !it.is_permanent).count() < TEMPORARY_COUNT {
            self.add_consumer(self.basin.clone(), false);
        }
        let due = self.consumers.iter().filter(|(_, consumer)| consumer.next_request_us <= cluster.now_us);
        for number in due.map(|(number, _)| *number).collect::<Vec<_>>() {
            self.drive_consumer(cluster, number);
        }
    }

    fn drive_consumer(&mut self, cluster: &mut Cluster, number: u64) {
        let consumer = self.consumers.get_mut(&number).expect("the consumer is due");
        // During a long pause, trims overtake the consumer.
        let pauses = cluster.has_faults && self.rng.one_in(150);
        let pause_us = if pauses { self.rng.below(PAUSE_US_MAX) } else { self.rng.delay_us(REQUEST_INTERVAL_US) };
        consumer.next_request_us = cluster.now_us + pause_us;
        let (last_epoch, is_expired) = (consumer.last_epoch, cluster.now_us >= consumer.deleted_at_us);
        let Some(key) = consumer.key() else { return self.create_consumer(cluster, number) };
        if is_expired {
            self.history.subscribers.remove(&number);
            let change = ConsumerChange::Delete { id: key.id, name: name_of(number) };
            return self.change_consumer(cluster, number, NamedCall::Delete, change);
        }
        let supersedes = cluster.has_faults && self.rng.one_in(50);
        if last_epoch == 0 || supersedes || self.find_free_part(number).is_some() {
            self.change_consumer(cluster, number, NamedCall::TakeEpoch(last_epoch), ConsumerChange::TakeEpoch(key.id));
        }
        let group = self.rng.pick(cluster.routes.data_groups());
        self.commit(cluster, number, key, group);
        if last_epoch > 0 && cluster.has_faults {
            let op = Op::consumer(group, ConsumerAction::Lag(key));
            self.submit(cluster, Caller::Consumer(number, NamedCall::Lag(group)), op);
        }
    }

    fn create_consumer(&mut self, cluster: &mut Cluster, number: u64) {
        if !cluster.has_faults && !self.consumers[&number].is_permanent {
            self.consumers.remove(&number);
            self.history.subscribers.remove(&number);
            return;
        }
        let subscriber = &self.history.subscribers[&number];
        let (prefix, start) = (subscriber.prefix.to_owned(), subscriber.start);
        let new = NewConsumer { name: name_of(number), prefix, start, cursor_key: CursorKey([0; 32]) };
        self.change_consumer(cluster, number, NamedCall::Create, ConsumerChange::Create(new));
    }

    fn change_consumer(&mut self, cluster: &mut Cluster, number: u64, call: NamedCall, change: ConsumerChange) {
        let op = Op::registry(RegistryRequest::Consumer { basin: self.consumers[&number].basin.id, change });
        self.submit(cluster, Caller::Consumer(number, call), op);
    }

    /// Commits cursors of one group. During the faults it omits some, and repeats others, also of deleted streams.
    fn commit(&mut self, cluster: &mut Cluster, number: u64, consumer: ConsumerKey, group: GroupId) {
        let subscriber = self.history.subscribers.get_mut(&number).expect("the deletion has not been requested");
        let chosen = of_group(&subscriber.delivered, group).filter(|(key, seq_num)| {
            let is_new = subscriber.committed.get(key) < Some(seq_num);
            if cluster.has_faults { self.rng.percent(if is_new { 70 } else { 10 }) } else { is_new }
        });
        let cursors: Vec<_> = chosen.take(StreamPosition::PER_COMMIT_MAX).collect();
        if cursors.is_empty() {
            return;
        }
        cursors.iter().for_each(|(key, seq_num)| raise(&mut subscriber.resume_max, *key, *seq_num));
        let positions = cursors.iter().map(|&((_, stream), seq_num)| StreamPosition { stream, seq_num }).collect();
        let term = *subscriber.stale_terms.get(&group).unwrap_or(&subscriber.terms[&group]);
        let recovery = cluster.oracle.map.group(group).and_then(|row| row.assignment.recovery);
        let is_stale = recovery.is_some_and(|recovery| recovery.term > term.into());
        let call = if is_stale { NamedCall::StaleCommit(group) } else { NamedCall::Commit(cursors) };
        let op = Op::consumer(group, ConsumerAction::Commit { consumer, positions, term });
        self.submit(cluster, Caller::Consumer(number, call), op);
    }

    pub(super) fn on_named_reply(
        &mut self,
        cluster: &mut Cluster,
        node: usize,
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
                return self.on_created(cluster, node, number, id);
            }
            (NamedCall::TakeEpoch(known), Some(ConsumerOutcome::Epoch(epoch)), _) if epoch > *known => {
                return self.on_epoch(cluster, node, number, epoch);
            }
            (NamedCall::Commit(cursors), _, Reply::Consumer(ConsumerReply::Committed { deleted })) => {
                cluster.counts.cursor_commits += 1;
                cluster.counts.deleted_cursors += deleted.len() as u64;
                return self.on_committed(number, cursors, deleted);
            }
            (NamedCall::StaleCommit(group), _, Reply::Failed(Failure::Rejected(Rejected::Invalid(_)))) => {
                cluster.counts.stale_commits += 1;
                self.history.subscribers.entry(number).and_modify(|it| _ = it.stale_terms.remove(group));
            }
            (NamedCall::Lag(group), _, Reply::Consumer(ConsumerReply::NotInstalled)) if is_rewound(group) => {}
            (NamedCall::Commit(cursors), _, Reply::Consumer(ConsumerReply::NotInstalled))
                if is_rewound(&cursors[0].0.0) => {}
            // Deleted consumers take up room for a while, and a new one has no epochs until it is active.
            (NamedCall::Create, Some(ConsumerOutcome::Refused(_)), _)
            | (NamedCall::TakeEpoch(0), Some(ConsumerOutcome::NotFound), _)
            | (NamedCall::Lag(_), _, Reply::Consumer(ConsumerReply::Lag(_))) => {}
            (NamedCall::Lag(group), ..) => {
                return Err(violation!("consumer {number} is active, but {group:?} replies {reply:?}"));
            }
            _ => return Err(violation!("unexpected reply to {call:?} of consumer {number}: {reply:?}")),
        }
        Ok(())
    }

    /// Some consumers get a session at once. It meets groups that lack the consumer or are still scanning, as a
    /// session of a server does after a restore and in a new class shard.
    fn on_created(
        &mut self,
        cluster: &mut Cluster,
        node: usize,
        number: u64,
        id: ConsumerId,
    ) -> Result<(), ScenarioViolation> {
        let Some(consumer) = self.consumers.get_mut(&number).filter(|it| it.id.is_none()) else { return Ok(()) };
        consumer.id = Some(id);
        if !consumer.is_permanent {
            consumer.deleted_at_us = cluster.now_us + self.rng.between(2_000_000, 10_000_000);
        }
        if self.rng.one_in(3) { Ok(()) } else { self.open_part(cluster, node, number, 0, 0) }
    }

    fn on_epoch(
        &mut self,
        cluster: &mut Cluster,
        node: usize,
        number: u64,
        epoch: u64,
    ) -> Result<(), ScenarioViolation> {
        let consumer = self.consumers.get_mut(&number).expect("the consumer exists");
        let is_first = consumer.last_epoch == 0;
        consumer.last_epoch = consumer.last_epoch.max(epoch);
        let subscriber = self.history.subscribers.get_mut(&number).expect("the deletion has not been requested");
        subscriber.started_us.get_or_insert(cluster.now_us);
        let taken = (cluster.has_faults && !is_first).then_some(0);
        let Some(part) = self.find_free_part(number).or(taken) else { return Ok(()) };
        self.open_part(cluster, node, number, part, epoch)
    }

    fn on_committed(
        &mut self,
        number: u64,
        cursors: &[(StreamKey, u64)],
        deleted: &[u32],
    ) -> Result<(), ScenarioViolation> {
        for (index, &(key, seq_num)) in (0u32..).zip(cursors) {
            if deleted.contains(&index) && !self.history.stream(key).may_be_deleted {
                return Err(violation!("a commit of consumer {number} reports {key:?} as deleted"));
            }
            let subscriber = self.history.subscribers.get_mut(&number).expect("the deletion has not been requested");
            raise(&mut subscriber.committed, key, seq_num);
        }
        Ok(())
    }

    /// Returns a part of a consumer that has no session.
    fn find_free_part(&self, number: u64) -> Option<u32> {
        let is_served = |part: u32| self.sessions.values().any(|it| it.subscriber() == number && it.part() == part);
        (0..self.consumers[&number].parts_count).find(|part| !is_served(*part))
    }

    fn open_part(
        &mut self,
        cluster: &mut Cluster,
        node: usize,
        number: u64,
        part: u32,
        epoch: u64,
    ) -> Result<(), ScenarioViolation> {
        let consumer = &self.consumers[&number];
        let source = SubscriptionSource::Named { consumer: consumer.key().expect("the consumer exists"), epoch };
        let (basin, parts_count) = (consumer.basin.clone(), consumer.parts_count);
        self.open_session(cluster, node, SessionSpec { subscriber: number, basin, source, part, parts_count })
    }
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
