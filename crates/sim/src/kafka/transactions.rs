//! Transactional producers, the delivery of their markers, and `read_committed` consumers.
//!
//! Some requests and markers are delivered late or twice. The rules are:
//!
//! - a consumer receives all records of a committed transaction, and none of any other ([`ledger`], [`partition`]);
//! - a producer gets no definite error unless it was fenced or its transaction timed out ([`producer`]);
//! - a batch is acknowledged only at its own offsets, also if it reuses a sequence number;
//! - a stable offset is that of the latest committed transaction ([`offsets`]);
//! - after the faults, every transaction completes, the last stable offset reaches the tail, and compaction removes all
//!   markers and aborted records.
//!
//! A rewind may fence any producer, and may split the transactions whose markers it does not keep in all partitions.
//! Even those never become visible unless their producer has requested the commit.

mod abort_burst;
mod call;
mod consumer;
mod histories;
mod ledger;
mod markers;
mod offsets;
mod partition;
mod plan;
mod producer;
mod reader;

use std::collections::BTreeSet;
use std::fmt;

use coordinators::CoordinatorResponse;
use coordinators::transactions::{ListRequest, TransactionRequest, TransactionResponse, TransactionVersion};
use engine::event::{BasinInfo, Op, Reply, Target};
use engine::tasks::rewinds::{BasinPartitions, Partition};
use model::kafka::{TopicName, TransactionOutcome};
use model::{BasinId, GroupId, Routes, Unavailable};
use registry::RegistryRequest;

use self::abort_burst::{AbortBursts, BurstCall};
use self::call::TransactionCall;
use self::consumer::{CommittedConsumer, FetchCall};
use self::histories::{COMPACTED, Histories, PARTITIONS};
use self::markers::{MarkerCall, MarkerTask};
use self::offsets::OffsetFetch;
use self::producer::TransactionalProducer;
use self::reader::{CommittedReader, FetchProgress};
use super::partition::{TOPIC_ID, TOPIC_NAME};
use super::{Connection, transient_failure};
use crate::rewind::Rewind;
use crate::rng::Rng;
use crate::violation::{ScenarioViolation, violation};

/// All transactional clients of a run, and what they have observed.
pub(crate) struct TransactionWorkload {
    rng: Rng,
    basin: BasinId,
    histories: Histories,
    producers: Vec<TransactionalProducer>,
    bursts: AbortBursts,
    consumers: Vec<CommittedConsumer>,
    marker_tasks: Vec<MarkerTask>,
    /// The requests that are held back, each with the time at which it is sent.
    delayed: Vec<(u64, WorkloadCall, Op)>,
    data_groups: Vec<GroupId>,
    /// The data groups that have had no unfinished transaction since the producers stopped.
    quiet_groups: BTreeSet<GroupId>,
    is_running: bool,
}

/// The context of a request.
#[derive(Debug, Clone)]
pub(crate) enum WorkloadCall {
    Producer(usize, TransactionCall),
    Burst(BurstCall),
    Consumer(usize, FetchCall),
    Markers(usize, MarkerCall),
    Offsets(OffsetFetch),
    /// A listing of the unfinished transactions of a data group.
    List(GroupId),
    Trim,
}

/// Statistics of one run.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct TransactionCounts {
    committed: u64,
    aborted: u64,
    /// Pages of aborted ranges that consumers have read.
    pages: u64,
}

impl TransactionWorkload {
    pub(crate) fn new(seed: u64, routes: &Routes, basin: &BasinInfo) -> Self {
        let mut rng = Rng::new(seed ^ 0x0074_786e);
        let mut histories = Histories::new(routes, basin);
        let versions = [TransactionVersion::V1, TransactionVersion::V2].into_iter().cycle().take(PRODUCERS);
        Self {
            basin: basin.id,
            producers: versions.map(|version| TransactionalProducer::new(version, histories.ledger.new_id())).collect(),
            bursts: AbortBursts::new(rng.index(PARTITIONS)),
            consumers: (0..PARTITIONS).map(CommittedConsumer::new).collect(),
            marker_tasks: routes.data_groups().iter().copied().map(MarkerTask::new).collect(),
            delayed: Vec::new(),
            data_groups: routes.data_groups().to_vec(),
            quiet_groups: BTreeSet::new(),
            is_running: true,
            rng,
            histories,
        }
    }

    /// Returns the idempotent operations that must succeed before the first poll.
    pub(crate) fn setup_ops(&self) -> impl Iterator<Item = Op> {
        let raise = Op::registry(RegistryRequest::RaiseFeatureLevel { level: FEATURE_LEVEL });
        self.histories.partitions.iter().map(|partition| partition.history.create_op()).chain([raise])
    }

    pub(crate) fn targets(&self) -> impl Iterator<Item = Target> {
        self.histories.partitions.iter().map(|partition| partition.history.target().clone())
    }

    /// Returns the partitions, as a server finds them in the registry.
    pub(super) fn partitions(&self) -> BasinPartitions {
        let topic = TopicName::try_from(TOPIC_NAME).expect("valid");
        let partitions = self.histories.partitions.iter().map(|partition| {
            let index = u32::try_from(partition.index).expect("a few partitions");
            let target = partition.history.target().clone();
            ((TOPIC_ID, index), Partition { topic: topic.clone(), target, is_in_class: false })
        });
        let name = self.histories.partitions[0].history.target().basin.clone();
        BasinPartitions { id: self.basin, name, partitions: partitions.collect() }
    }

    pub(super) fn abort_in_compacted_partition(&mut self) {
        self.bursts = AbortBursts::new(COMPACTED);
    }

    pub(super) fn compacted_group(&self) -> GroupId {
        self.histories.partitions[COMPACTED].history.target().group
    }

    pub(super) fn mark(&mut self, written_index: &impl Fn(GroupId) -> u64) {
        self.histories.partitions.iter_mut().for_each(|partition| partition.mark(written_index));
    }

    /// Forgets what a rewind may lose. Any group can have a coordinator, so it affects all unfinished transactions.
    pub(super) fn rewind(&mut self, rewind: Rewind) {
        let Histories { ledger, partitions, offsets, is_rewinding, .. } = &mut self.histories;
        *is_rewinding = true;
        offsets.forget_stored();
        for (partition, consumer) in partitions.iter_mut().zip(&mut self.consumers) {
            partition.rewind(rewind, ledger);
            if partition.history.target().group == rewind.group {
                consumer.on_rewind();
            }
        }
        self.producers.iter_mut().for_each(TransactionalProducer::on_rewind);
    }

    pub(super) const fn on_rewinds_handled(&mut self) {
        self.histories.is_rewinding = false;
    }

    /// Returns the requests that are due. Unless `is_running`, each producer stops after one more commit.
    pub(crate) fn poll(&mut self, now_us: u64, is_running: bool) -> Vec<(WorkloadCall, Op)> {
        self.histories.now_us = now_us;
        self.is_running = is_running;
        let due = self.delayed.extract_if(.., |(at_us, ..)| *at_us <= now_us);
        let mut requests: Vec<_> = due.map(|(_, call, op)| (call, op)).collect();
        self.poll_producers(&mut requests);
        self.poll_marker_tasks(&mut requests);
        let is_quiet = self.is_quiet();
        let Self { rng, histories, bursts, consumers, .. } = self;
        let burst = bursts.poll(is_running, histories, rng);
        requests.extend(burst.into_iter().map(|(call, op)| (WorkloadCall::Burst(call), op)));
        for (at, consumer) in consumers.iter_mut().enumerate() {
            let sent = consumer.poll(is_quiet, histories);
            requests.extend(sent.map(|(call, op)| (WorkloadCall::Consumer(at, call), op)));
        }
        requests.extend(self.poll_tools());
        requests
    }

    /// Checks a reply, and passes it to its client.
    pub(crate) fn on_reply(&mut self, call: WorkloadCall, reply: Reply) -> Result<(), ScenarioViolation> {
        let Self { rng, histories, .. } = self;
        match call {
            WorkloadCall::Producer(at, call) => {
                self.producers[at].on_reply(call, reply, self.is_running, histories, rng)
            }
            WorkloadCall::Burst(call) => self.bursts.on_reply(call, reply, histories),
            WorkloadCall::Consumer(at, call) => self.consumers[at].on_reply(call, reply, histories, rng),
            WorkloadCall::Markers(at, call) => self.marker_tasks[at].on_reply(call, reply, histories),
            WorkloadCall::Offsets(call) => histories.offsets.on_fetched(call, reply, &mut histories.ledger).map(drop),
            WorkloadCall::List(group) if transient_failure(&reply).is_none() => {
                let response = transaction_response(reply)?;
                if response == (TransactionResponse::Listed { items: Vec::new(), resume_after: None }) {
                    self.quiet_groups.insert(group);
                }
                Ok(())
            }
            WorkloadCall::List(_) | WorkloadCall::Trim => Ok(()),
        }
    }

    /// Returns why the workload has not settled after it was stopped, or `None` if it has.
    pub(crate) fn unfinished_work(&self) -> Option<&'static str> {
        let unfinished = self.consumers.iter().position(|consumer| !consumer.is_finished());
        if !self.are_producers_idle() {
            Some("a transactional producer cannot commit")
        } else if !self.is_quiet() {
            Some("a transaction does not complete")
        } else if self.histories.partitions[unfinished?].is_compacted {
            Some("a compacted partition keeps an open transaction, a marker or an aborted record")
        } else {
            Some("the last stable offset does not reach the tail")
        }
    }

    /// Reads all partitions and offsets through `send`, which must return a reply that is not transient. No transaction
    /// may be open.
    pub(crate) fn verify(
        &mut self,
        send: &mut impl FnMut(Op) -> Result<Reply, ScenarioViolation>,
    ) -> Result<(), ScenarioViolation> {
        (0..PARTITIONS).try_for_each(|partition| self.verify_partition(partition, send))?;
        let Histories { ledger, offsets, .. } = &mut self.histories;
        for first in (0..ledger.ids_count()).step_by(FETCHED_IDS_MAX) {
            let (call, op) = offsets.fetch((first..ledger.ids_count()).take(FETCHED_IDS_MAX));
            if !offsets.on_fetched(call, send(op)?, ledger)? {
                return Err(violation!("an offset is unstable although no transaction is open"));
            }
        }
        Ok(())
    }

    /// Fails the requests that are held back, because their worker has crashed.
    pub(crate) fn fail_delayed(&mut self) -> Result<(), ScenarioViolation> {
        let mut delayed = std::mem::take(&mut self.delayed).into_iter();
        delayed.try_for_each(|(_, call, _)| self.on_reply(call, Reply::Failed(Unavailable::NotLeader.into())))
    }

    /// Continues on a restored node, after verifying it. No request may be outstanding.
    pub(crate) fn reload(
        &mut self,
        send: &mut impl FnMut(Op) -> Result<Reply, ScenarioViolation>,
    ) -> Result<(), ScenarioViolation> {
        self.producers.iter_mut().for_each(TransactionalProducer::on_restore);
        self.bursts.restart();
        self.consumers.iter_mut().for_each(CommittedConsumer::on_restore);
        self.marker_tasks = self.data_groups.iter().copied().map(MarkerTask::new).collect();
        self.histories.offsets.forget_stored();
        self.histories.partitions.iter_mut().try_for_each(|partition| partition.reload(send))?;
        self.verify(send)
    }

    pub(crate) fn counts(&self) -> TransactionCounts {
        TransactionCounts {
            committed: self.histories.ledger.count(TransactionOutcome::Commit),
            aborted: self.histories.ledger.count(TransactionOutcome::Abort),
            pages: self.consumers.iter().map(|consumer| consumer.reader.pages_count).sum(),
        }
    }

    fn are_producers_idle(&self) -> bool {
        self.producers.iter().all(TransactionalProducer::is_idle) && self.bursts.is_idle()
    }

    fn is_quiet(&self) -> bool {
        self.quiet_groups.len() == self.data_groups.len()
    }

    fn poll_producers(&mut self, requests: &mut Vec<(WorkloadCall, Op)>) {
        for at in 0..PRODUCERS {
            let sent = self.producers[at].poll(self.is_running, &mut self.histories, &mut self.rng);
            let Some((call, op)) = sent else { continue };
            if call.is_delayed() {
                self.delay(WorkloadCall::Producer(at, call), op);
                continue;
            }
            if self.is_running && call.may_repeat() && self.rng.one_in(12) {
                self.producers[at].on_request_copied();
                self.delay(WorkloadCall::Producer(at, call.clone()), op.clone());
            }
            requests.push((WorkloadCall::Producer(at, call), op));
        }
    }

    fn poll_marker_tasks(&mut self, requests: &mut Vec<(WorkloadCall, Op)>) {
        for at in 0..self.marker_tasks.len() {
            for (call, op) in self.marker_tasks[at].poll(self.histories.now_us) {
                if self.is_running && matches!(call, MarkerCall::Write(..)) && self.rng.one_in(5) {
                    self.delay(WorkloadCall::Markers(at, call.clone()), op.clone());
                }
                requests.push((WorkloadCall::Markers(at, call), op));
            }
        }
    }

    /// Returns a request of a client that keeps no state between requests.
    fn poll_tools(&mut self) -> Option<(WorkloadCall, Op)> {
        match self.rng.below(10) {
            0 => {
                let (call, op) = self.histories.offsets.fetch(self.producers.iter().map(TransactionalProducer::id));
                Some((WorkloadCall::Offsets(call), op))
            }
            1 if self.is_running && self.rng.one_in(200) => {
                let partition = &mut self.histories.partitions[self.rng.index(PARTITIONS)];
                Some((WorkloadCall::Trim, partition.history.trim_op(&mut self.rng)))
            }
            2 if self.are_producers_idle() && !self.is_quiet() => {
                let group = self.rng.pick(&self.data_groups);
                let list = ListRequest { basin: self.basin, after: None, only_unfinished: true };
                Some((WorkloadCall::List(group), Op::transaction(group, TransactionRequest::List(list))))
            }
            _ => None,
        }
    }

    fn delay(&mut self, call: WorkloadCall, op: Op) {
        self.delayed.push((self.histories.now_us + self.rng.delay_us(DELAY_US), call, op));
    }

    fn verify_partition(
        &mut self,
        partition: usize,
        send: &mut impl FnMut(Op) -> Result<Reply, ScenarioViolation>,
    ) -> Result<(), ScenarioViolation> {
        let mut reader = CommittedReader::new(partition);
        let index = self.histories.partitions[partition].index;
        let mut fetched_at = None;
        loop {
            match reader.on_reply(send(reader.request(&self.histories))?, &mut self.histories)? {
                FetchProgress::Continue => {}
                FetchProgress::Done if fetched_at < Some(reader.position()) => fetched_at = Some(reader.position()),
                FetchProgress::CaughtUp { stable, tail } if stable == tail => {
                    return self.histories.partitions[partition].history.check_tail(tail);
                }
                FetchProgress::Done | FetchProgress::CaughtUp { .. } => {
                    return Err(violation!("a consumer of partition {index} is stuck at {}", reader.position()));
                }
            }
        }
    }
}

impl TransactionCounts {
    pub(crate) const fn add(&mut self, other: Self) {
        self.committed += other.committed;
        self.aborted += other.aborted;
        self.pages += other.pages;
    }
}

impl fmt::Display for TransactionCounts {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { committed, aborted, pages } = self;
        write!(f, "{committed} transactions committed, {aborted} aborted; {pages} pages of aborted ranges read")
    }
}

impl WorkloadCall {
    pub(crate) const fn connection(&self) -> Option<Connection> {
        match self {
            Self::Consumer(at, call) => Some(call.connection(*at)),
            Self::Markers(at, call) => call.connection(*at),
            Self::Producer(..) | Self::Burst(_) | Self::Offsets(_) | Self::List(_) | Self::Trim => None,
        }
    }

    /// Returns true if the request gets no reply until there is work.
    pub(crate) const fn is_long_poll(&self) -> bool {
        matches!(self, Self::Markers(_, MarkerCall::Take(_)))
    }
}

/// Returns the response of a transaction coordinator in a reply.
fn transaction_response(reply: Reply) -> Result<TransactionResponse, ScenarioViolation> {
    if let Reply::Coordinator(response) = &reply
        && let CoordinatorResponse::Transactions(response) = &**response
    {
        return Ok(response.clone());
    }
    Err(violation!("unexpected reply from a transaction coordinator: {reply:?}"))
}

const PRODUCERS: usize = 4;

/// Nothing needs this level. Raising it is a write that the regression seeds depend on.
const FEATURE_LEVEL: u32 = 2;

/// The number of transactional IDs whose offsets one request fetches.
const FETCHED_IDS_MAX: usize = 256;

/// The mean time for which a request is held back.
const DELAY_US: u64 = 100_000;
