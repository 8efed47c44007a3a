//! Simulated Kafka clients, which send the operations of the Kafka listener to real shards.
//!
//! The workload performs no I/O and has its own random numbers. A scenario polls it for requests, delivers them to any
//! node, and passes each reply back with its [`Call`]. Clients retry after timeouts, so a reply may be late or missing.
//!
//! The histories check every reply, whether or not its client still waits for it:
//!
//! - no acknowledged batch is lost, duplicated or reordered, and a retried batch gets its first offset;
//! - no offset shows two values;
//! - a committed offset never regresses, and a refused commit is never seen;
//! - a generation of a group has one leader and one assignment, and fences all earlier generations;
//! - no producer ID is issued twice, and a deleted basin leaves no groups behind;
//! - compaction follows the rules in [`compacted`];
//! - transactions follow the rules in [`transactions`], and the consumer group protocol those in [`consumer_group`].
//!
//! The clients stay active when a group is [rewound](KafkaWorkload::rewind). The rules then hold for everything that
//! the group has kept, and for everything that follows.

mod admin;
pub(crate) mod compacted;
pub(crate) mod compaction;
mod consumer;
pub(crate) mod consumer_group;
mod group;
pub(crate) mod partition;
mod producer;
pub(crate) mod transactions;

use std::collections::BTreeSet;

use engine::event::{BasinInfo, Op, Reply};
use engine::tasks::rewinds::BasinPartitions;
use model::{Failure, GroupId, Rejected, Routes, Unavailable};

use self::admin::{Admin, AdminCall};
use self::compaction::{CompactionCall, CompactionWorkload};
use self::consumer::{Consumer, ConsumerCall};
use self::consumer_group::{GroupWorkload, MemberCall};
use self::group::{GroupCall, GroupHistory};
use self::partition::{PartitionHistory, ReadCall};
use self::producer::{Producer, ProducerCall};
use self::transactions::{TransactionCounts, TransactionWorkload, WorkloadCall};
use crate::rewind::Rewind;
use crate::rng::Rng;
use crate::violation::ScenarioViolation;

/// All Kafka clients of a run, and what they have observed.
pub(crate) struct KafkaWorkload {
    rng: Rng,
    partitions: Vec<PartitionHistory>,
    /// The first group has the consumers as members. The others only have offsets.
    groups: Vec<GroupHistory>,
    producer_ids: BTreeSet<u64>,
    producers: Vec<Producer>,
    consumers: Vec<Consumer>,
    admin: Admin,
    compaction: CompactionWorkload,
    transactions: TransactionWorkload,
    consumer_group: GroupWorkload,
    phase: WorkloadPhase,
    /// The time at which the partitions are next created, once a group may have started empty. In a server, the topic
    /// reconciler does that.
    create_at_us: Option<u64>,
}

/// The phase of a run, which determines the behaviour of the clients.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum WorkloadPhase {
    Running,
    /// Producers finish their batches, and consumers stay in their group. See [`KafkaWorkload::unfinished_work`].
    Settling,
    Stopped,
}

/// The context of a request: its sender, and what was known when it was sent.
#[derive(Debug)]
pub(crate) enum Call {
    Producer(usize, ProducerCall),
    Consumer(usize, ConsumerCall),
    Admin(AdminCall),
    Compaction(CompactionCall),
    Transactions(WorkloadCall),
    Member(MemberCall),
    /// A request of a tool that commits or fetches the offsets of a group.
    Offsets(usize, GroupCall),
    /// A read of a partition by a client outside any group.
    Read(usize, ReadCall),
    /// A trim or the creation of a partition, whose outcome does not matter.
    Unchecked,
}

/// A sequence of requests that must all reach the same node.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Connection {
    Fetch { fetch: u64, consumer: usize },
    Markers { poll: u64, task: usize },
}

/// Statistics of one run.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct KafkaCounts {
    pub(crate) batches: u64,
    /// Acknowledgements of batches whose offsets were already known.
    pub(crate) retries: u64,
    pub(crate) commits: u64,
    pub(crate) generations: u64,
    pub(crate) compaction_passes: u64,
    /// Records whose removal by compaction a read has verified.
    pub(crate) removals: u64,
    pub(crate) transactions: TransactionCounts,
    /// Partitions that a member has received in the group that uses both protocols.
    pub(crate) assigned_partitions: u64,
}

impl KafkaWorkload {
    /// Creates the clients of one topic in `basin`.
    pub(crate) fn new(seed: u64, routes: &Routes, basin: &BasinInfo) -> Self {
        let partition = |index| PartitionHistory::new(routes, basin, index);
        Self {
            rng: Rng::new(seed ^ 0x6b61_666b),
            partitions: (0..PARTITIONS).map(partition).collect(),
            groups: (0..GROUPS).map(|index| GroupHistory::new(routes, basin, index)).collect(),
            producer_ids: BTreeSet::new(),
            producers: (0..PRODUCERS).map(|index| Producer::new(index % PARTITIONS)).collect(),
            consumers: (0..CONSUMERS).map(|_| Consumer::new()).collect(),
            admin: Admin::new(routes.clone()),
            compaction: CompactionWorkload::new(seed, routes, basin),
            transactions: TransactionWorkload::new(seed, routes, basin),
            consumer_group: GroupWorkload::new(seed, routes, basin),
            phase: WorkloadPhase::Running,
            create_at_us: None,
        }
    }

    /// Returns the idempotent operations that create the partitions. They must succeed before the first poll.
    pub(crate) fn setup_ops(&self) -> Vec<Op> {
        let partitions = self.partitions.iter().map(PartitionHistory::create_op);
        partitions.chain(self.compaction.setup_ops()).chain(self.transactions.setup_ops()).collect()
    }

    /// Returns the requests that are due. Call this about every [`POLL_US`].
    pub(crate) fn poll(&mut self, now_us: u64) -> Vec<(Call, Op)> {
        let Self { rng, partitions, groups, producers, consumers, phase, .. } = self;
        if *phase == WorkloadPhase::Stopped {
            return Vec::new();
        }
        let mut requests = Vec::new();
        let is_running = *phase == WorkloadPhase::Running;
        for (at, producer) in producers.iter_mut().enumerate() {
            let sent = producer.poll(now_us, is_running, partitions, rng);
            requests.extend(sent.into_iter().map(|(call, op)| (Call::Producer(at, call), op)));
        }
        for (at, consumer) in consumers.iter_mut().enumerate() {
            let sent = consumer.poll(now_us, is_running, &mut groups[0], partitions, rng);
            requests.extend(sent.map(|(call, op)| (Call::Consumer(at, call), op)));
        }
        requests.extend(is_running.then(|| self.poll_tools()).flatten());
        let compacted = self.compaction.poll(now_us, is_running);
        requests.extend(compacted.into_iter().map(|(call, op)| (Call::Compaction(call), op)));
        let transactional = self.transactions.poll(now_us, is_running);
        requests.extend(transactional.into_iter().map(|(call, op)| (Call::Transactions(call), op)));
        let members = self.consumer_group.poll(now_us, is_running);
        requests.extend(members.into_iter().map(|(call, op)| (Call::Member(call), op)));
        if self.create_at_us.is_some_and(|at_us| at_us <= now_us) {
            self.create_at_us = Some(now_us + CREATE_INTERVAL_US);
            let creations = self.setup_ops().into_iter().filter(|op| matches!(op, Op::EnsureStream { .. }));
            requests.extend(creations.map(|op| (Call::Unchecked, op)));
        }
        requests
    }

    /// Returns the request that the compactor of a running shard sends to that shard, if one is due.
    pub(crate) fn poll_compactor(&mut self, now_us: u64, shard: usize) -> Option<(Call, Op)> {
        if self.phase == WorkloadPhase::Stopped {
            return None;
        }
        let (call, op) = self.compaction.poll_compactor(now_us, shard, self.phase == WorkloadPhase::Running)?;
        Some((Call::Compaction(call), op))
    }

    /// Checks a reply, and passes it to its client.
    pub(crate) fn on_reply(&mut self, call: Call, reply: Reply) -> Result<(), ScenarioViolation> {
        let is_awaiting_creation = self.create_at_us.is_some() && is_stream_missing(&reply);
        let reply = if is_awaiting_creation { Reply::Failed(Unavailable::NotLeader.into()) } else { reply };
        let Self { rng, partitions, groups, producer_ids, producers, consumers, admin, .. } = self;
        match call {
            Call::Producer(at, call) => producers[at].on_reply(call, reply, partitions, producer_ids, rng),
            Call::Consumer(at, call) => consumers[at].on_reply(call, reply, &mut groups[0], partitions),
            Call::Admin(call) => admin.on_reply(call, reply),
            Call::Offsets(at, call) => groups[at].on_reply(&call, reply).map(drop),
            Call::Read(at, call) => partitions[at].on_read(call, &reply).map(drop),
            Call::Compaction(call) => self.compaction.on_reply(call, reply),
            Call::Transactions(call) => self.transactions.on_reply(call, reply),
            Call::Member(call) => self.consumer_group.on_reply(call, reply),
            Call::Unchecked => Ok(()),
        }
    }

    /// Sends the bursts of aborted transactions to the compacted partition. Call this before the first poll.
    pub(crate) fn abort_in_compacted_partition(&mut self) {
        self.transactions.abort_in_compacted_partition();
    }

    /// Returns the group of the compacted partition that receives transactions.
    pub(crate) fn compacted_group(&self) -> GroupId {
        self.transactions.compacted_group()
    }

    pub(crate) fn transactional_partitions(&self) -> BasinPartitions {
        self.transactions.partitions()
    }

    /// Marks the knowledge of all histories. `written_index` returns the highest index that a group has had.
    pub(crate) fn mark(&mut self, written_index: &impl Fn(GroupId) -> u64) {
        self.partitions.iter_mut().for_each(|partition| partition.mark(written_index));
        self.groups.iter_mut().for_each(|group| group.mark(written_index));
        self.compaction.mark(written_index);
        self.transactions.mark(written_index);
    }

    /// Forgets what a group may lose. Call this before the group serves again, and [`Self::on_rewinds_handled`] later.
    pub(crate) fn rewind(&mut self, rewind: Rewind) {
        self.partitions.iter_mut().for_each(|partition| partition.rewind(rewind));
        self.producers.iter_mut().for_each(|producer| producer.rewind(rewind, &self.partitions));
        self.groups.iter_mut().for_each(|group| group.rewind(rewind));
        self.admin.on_rewind();
        self.compaction.rewind(rewind);
        self.transactions.rewind(rewind);
        self.consumer_group.rewind(rewind);
        if rewind.index == 0 {
            self.create_at_us = Some(0);
        }
    }

    /// Notes that the transactions which the rewinds have left open are ended, so no further producer is fenced.
    pub(crate) const fn on_rewinds_handled(&mut self) {
        self.transactions.on_rewinds_handled();
    }

    pub(crate) fn set_phase(&mut self, phase: WorkloadPhase) {
        self.phase = phase;
        self.consumers.iter_mut().for_each(Consumer::forget_confirmation);
    }

    /// Describes the work that the clients have not finished in the settling phase, if there is any.
    pub(crate) fn unfinished_work(&self) -> Option<&'static str> {
        let conditions = [
            (self.producers.iter().all(Producer::is_idle), "a batch is not acknowledged"),
            (self.consumers.iter().all(Consumer::is_confirmed), "a consumer cannot commit"),
            (self.compaction.is_settled(), "a superseded record is not removed"),
            (self.consumer_group.is_settled(), "a partition is not assigned"),
        ];
        let unmet = conditions.into_iter().find(|(is_met, _)| !is_met);
        unmet.map(|(_, work)| work).or_else(|| self.transactions.unfinished_work())
    }

    /// Reads all partitions and offsets through `send`, which must return a reply that is not transient.
    pub(crate) fn verify(
        &mut self,
        mut send: impl FnMut(Op) -> Result<Reply, ScenarioViolation>,
    ) -> Result<(), ScenarioViolation> {
        self.partitions.iter_mut().try_for_each(|partition| partition.verify(&mut send))?;
        self.compaction.verify(&mut send)?;
        self.transactions.verify(&mut send)?;
        self.groups.iter_mut().try_for_each(|group| {
            let (call, op) = group.fetch();
            group.on_reply(&call, send(op)?).map(drop)
        })
    }

    pub(crate) fn counts(&self) -> KafkaCounts {
        KafkaCounts {
            batches: self.partitions.iter().map(|partition| partition.acks_count).sum(),
            retries: self.partitions.iter().map(|partition| partition.repeated_acks_count).sum(),
            commits: self.groups.iter().map(|group| group.commits_count).sum(),
            generations: self.groups.iter().map(GroupHistory::generations_count).sum(),
            compaction_passes: self.compaction.passes_count,
            removals: self.compaction.removed_count(),
            transactions: self.transactions.counts(),
            assigned_partitions: self.consumer_group.assigned_count,
        }
    }

    /// Returns a request of a client that keeps no state between requests.
    fn poll_tools(&mut self) -> Option<(Call, Op)> {
        let Self { rng, partitions, groups, admin, .. } = self;
        let group = rng.index(GROUPS);
        let partition = rng.index(PARTITIONS);
        match rng.below(40) {
            0..8 if group > 0 => {
                let (call, op) = groups[group].commit_random(rng);
                Some((Call::Offsets(group, call), op))
            }
            8..14 => {
                let (call, op) = groups[group].fetch();
                Some((Call::Offsets(group, call), op))
            }
            14..17 => {
                let (call, op) = partitions[partition].read_random(rng);
                Some((Call::Read(partition, call), op))
            }
            17 if rng.one_in(20) => Some((Call::Unchecked, partitions[partition].trim_op(rng))),
            18..21 => {
                let (call, op) = admin.next_request(rng);
                Some((Call::Admin(call), op))
            }
            _ => None,
        }
    }
}

impl Call {
    pub(crate) const fn connection(&self) -> Option<Connection> {
        if let Self::Transactions(call) = self { call.connection() } else { None }
    }

    /// Returns true if the request gets no reply until there is work.
    pub(crate) const fn is_long_poll(&self) -> bool {
        matches!(self, Self::Transactions(call) if call.is_long_poll())
    }
}

impl KafkaCounts {
    pub(crate) const fn add(&mut self, other: Self) {
        self.batches += other.batches;
        self.retries += other.retries;
        self.commits += other.commits;
        self.generations += other.generations;
        self.compaction_passes += other.compaction_passes;
        self.removals += other.removals;
        self.transactions.add(other.transactions);
        self.assigned_partitions += other.assigned_partitions;
    }
}

/// Returns the cause of a failure that a retry can overcome. A watch of one stream reports it for that stream.
pub(crate) fn transient_failure(reply: &Reply) -> Option<&Unavailable> {
    if let Reply::Watched(statuses) = reply
        && let [Err(Failure::Unavailable(cause))] = &statuses[..]
    {
        return Some(cause);
    }
    if let Reply::Failed(Failure::Unavailable(cause)) = reply { Some(cause) } else { None }
}

fn is_stream_missing(reply: &Reply) -> bool {
    let is_missing = |failure: &Failure| matches!(failure, Failure::Rejected(Rejected::StreamNotFound(..)));
    if let Reply::Watched(statuses) = reply {
        return statuses.iter().any(|status| status.as_ref().is_err_and(is_missing));
    }
    matches!(reply, Reply::Failed(failure) if is_missing(failure))
}

/// The interval between two polls.
pub(crate) const POLL_US: u64 = 5_000;

/// The largest difference between the wall clocks of two simulated nodes.
const CLOCK_SKEW_MS: u64 = 2_000;

const CREATE_INTERVAL_US: u64 = 500_000;

const PARTITIONS: usize = 3;
const GROUPS: usize = 3;
const PRODUCERS: usize = 4;
const CONSUMERS: usize = 3;
