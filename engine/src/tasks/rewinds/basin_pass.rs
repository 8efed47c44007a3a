//! One attempt to end the transactions that a rewind has left open in one basin:
//!
//! 1. It finds the parts of transactions that are open in partitions and consumer groups.
//! 2. It gets the verdict of each part's coordinator.
//! 3. It fences the producers of the undecided transactions that may have lost records.
//! 4. It ends each part as its coordinator decided. If that is unknown, it fences the producer and aborts the part.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use coordinators::CoordinatorResponse;
use coordinators::consumer_groups::{GroupKey, GroupRequest, GroupResponse, GroupTransaction, Page, ReplicaRead};
use coordinators::producers::ProducerStatus;
use coordinators::transactions::{
    ListRequest, OpenPart, Participant, TransactionDescription, TransactionKey, TransactionOp, TransactionRequest,
    TransactionResponse, TransactionState, Verdict,
};
use model::kafka::{ErrorCode, Marker, TopicId, TransactionOutcome};
use model::{Failure, GroupId, Routes, Slot};
use registry::AbortedPart;

use super::partitions::BasinPartitions;
use crate::event::{Op, ProducersAction, Reply};

pub(super) struct BasinPass {
    basin: BasinPartitions,
    routes: Routes,
    /// The groups that were rewound before `seen_ms`, which is in Unix milliseconds.
    rewound: BTreeSet<GroupId>,
    seen_ms: u64,
    phase: Phase,
    /// The steps of the phase that have not been sent.
    steps: VecDeque<BasinStep>,
    in_flight_count: usize,
    /// The parts that the latest search has found.
    open: BTreeSet<Found>,
    /// The IDs of their producers.
    producer_ids: BTreeSet<u64>,
    /// The transactional IDs that were unfinished or had an open part, by producer ID.
    known: BTreeMap<u64, TransactionDescription>,
    /// The parts that no coordinator will end.
    verdicts: Vec<(Found, Verdict)>,
    failure: Option<ErrorCode>,
}

/// One request of a pass.
#[derive(Debug)]
pub(super) enum BasinStep {
    FindInPartition(TopicId, u32),
    /// Lists the open parts in the consumer groups of a data group, after a consumer group and a producer ID.
    FindInConsumerGroups(GroupId, Option<(GroupKey, u64)>),
    /// Lists transactional IDs. They come from the coordinator if it is local, and otherwise from its committed rows.
    Load {
        group: GroupId,
        after: Option<TransactionKey>,
        is_local: bool,
    },
    /// Queries the first of the coordinators that may know the part.
    Judge(Found, VecDeque<TransactionKey>),
    /// Aborts an undecided transaction, so that its producer cannot commit the parts that have lost nothing.
    FenceIncomplete(TransactionDescription),
    /// Fences the producer of a part whose outcome is unknown.
    FenceUnknown(Found, TransactionKey),
    End(Found, Verdict),
}

/// An open part of a transaction.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Found {
    part: OpenPart,
    /// The offset of its first record, if it is in a partition.
    first_offset: Option<u64>,
}

/// Each phase starts when all requests of the previous one have their replies.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Phase {
    Find,
    /// A coordinator records a participant before its first write, so this order finds every part that it knows.
    Load,
    /// All verdicts come first, because a coordinator knows less once it has fenced the producer.
    Judge,
    Fence,
    /// A coordinator also knows nothing about a part whose transaction it has completed in the meantime.
    FindAgain,
    End,
    Done,
}

impl BasinStep {
    pub(super) const fn is_local(&self) -> bool {
        matches!(self, Self::Load { is_local: true, .. })
    }
}

impl BasinPass {
    pub(super) fn new(basin: BasinPartitions, routes: Routes, rewound: BTreeSet<GroupId>, seen_ms: u64) -> Self {
        Self {
            steps: search(&basin, &routes),
            basin,
            routes,
            rewound,
            seen_ms,
            phase: Phase::Find,
            in_flight_count: 0,
            open: BTreeSet::new(),
            producer_ids: BTreeSet::new(),
            known: BTreeMap::new(),
            verdicts: Vec::new(),
            failure: None,
        }
    }

    pub(super) const fn is_idle(&self) -> bool {
        self.in_flight_count == 0
    }

    pub(super) const fn failure(&self) -> Option<ErrorCode> {
        self.failure
    }

    /// Returns the next request that may be sent now. The pass has ended if there is none, and it is idle.
    pub(super) fn next_request(&mut self) -> Option<(BasinStep, Op)> {
        loop {
            let only_reads = matches!(self.phase, Phase::Find | Phase::Load | Phase::FindAgain);
            let in_flight_max = if only_reads { READS_MAX } else { 1 };
            if self.in_flight_count >= in_flight_max {
                return None;
            }
            if let Some(step) = self.steps.pop_front() {
                let Some(op) = self.op_of(&step) else { continue };
                self.in_flight_count += 1;
                return Some((step, op));
            }
            if !self.is_idle() || self.phase == Phase::Done {
                return None;
            }
            self.start_next_phase();
        }
    }

    /// Handles the result of a step. Returns the parts that it has aborted without their coordinator's decision.
    pub(super) fn on_reply(&mut self, step: BasinStep, result: Result<Reply, Failure>) -> Vec<AbortedPart> {
        self.in_flight_count -= 1;
        if self.phase == Phase::Done {
            return Vec::new();
        }
        self.handle(step, result).unwrap_or_else(|code| {
            self.failure = Some(code);
            // The participants that have responded to a search do not wait for the others.
            if !matches!(self.phase, Phase::Find | Phase::FindAgain) {
                self.phase = Phase::Done;
                self.steps.clear();
            }
            Vec::new()
        })
    }

    fn start_next_phase(&mut self) {
        self.phase = match self.phase {
            Phase::Find => {
                self.producer_ids = self.open.iter().map(|found| found.part.producer.id).collect();
                let load = |group: &GroupId| BasinStep::Load { group: *group, after: None, is_local: true };
                self.steps = self.routes.data_groups().iter().map(load).collect();
                Phase::Load
            }
            Phase::Load => {
                for found in std::mem::take(&mut self.open) {
                    let judges = self.judges_of(&found.part);
                    self.query_judge(found, judges);
                }
                Phase::Judge
            }
            Phase::Judge => {
                let incomplete = self.known.values().filter(|transaction| self.may_be_incomplete(transaction));
                self.steps = incomplete.cloned().map(BasinStep::FenceIncomplete).collect();
                Phase::Fence
            }
            Phase::Fence if self.verdicts.is_empty() => Phase::Done,
            Phase::Fence => {
                self.steps = search(&self.basin, &self.routes);
                Phase::FindAgain
            }
            Phase::FindAgain => {
                let verdicts = std::mem::take(&mut self.verdicts);
                let still_open = verdicts.into_iter().filter(|(found, _)| self.open.contains(found));
                self.steps = still_open.map(|(found, verdict)| self.first_step_to_end(found, verdict)).collect();
                Phase::End
            }
            Phase::End | Phase::Done => Phase::Done,
        };
    }

    /// Returns the operation of a step, or `None` if the step has nothing to do.
    fn op_of(&self, step: &BasinStep) -> Option<Op> {
        let basin = self.basin.id;
        match step {
            BasinStep::FindInPartition(topic_id, index) => {
                self.partition_op(*topic_id, *index, ProducersAction::Describe)
            }
            BasinStep::FindInConsumerGroups(group, after) => {
                let read = ReplicaRead::Transactions { basin, after: after.clone() };
                Some(Op::consumer_group(*group, GroupRequest::ReadReplica(read)))
            }
            BasinStep::Load { group, after, is_local } => {
                let list = ListRequest { basin, after: after.clone(), only_unfinished: self.producer_ids.is_empty() };
                let request =
                    if *is_local { TransactionRequest::List(list) } else { TransactionRequest::ReadReplica(list) };
                Some(Op::transaction(*group, request))
            }
            BasinStep::Judge(found, judges) => {
                Some(self.coordinator_op(judges.front()?, TransactionOp::Judge(found.part.clone())))
            }
            BasinStep::FenceIncomplete(TransactionDescription { key, producer, .. }) => {
                Some(self.coordinator_op(key, TransactionOp::Fence { producer_id: producer.id }))
            }
            BasinStep::FenceUnknown(found, key) => {
                Some(self.coordinator_op(key, TransactionOp::Fence { producer_id: found.part.producer.id }))
            }
            BasinStep::End(found, verdict) => self.end_op(found, *verdict),
        }
    }

    /// Returns the operation that ends a part. It has no effect on a later transaction.
    fn end_op(&self, Found { part, first_offset }: &Found, verdict: Verdict) -> Option<Op> {
        let producer = if verdict == Verdict::Unknown { part.producer.bumped() } else { part.producer };
        match (&part.participant, verdict) {
            // Only a partition has parts that are in doubt.
            (_, Verdict::Pending) | (Participant::Group(_), Verdict::Committed) => None,
            (Participant::Partition { topic_id, index }, Verdict::Committed) => {
                let action =
                    ProducersAction::CommitInDoubt { producer_id: producer.id, first_offset: (*first_offset)? };
                self.partition_op(*topic_id, *index, action)
            }
            (Participant::Partition { topic_id, index }, Verdict::Aborted | Verdict::Unknown) => {
                let opened_before = first_offset.map_or(0, |offset| offset + 1);
                self.partition_op(*topic_id, *index, ProducersAction::Abort { producer, opened_before })
            }
            (Participant::Group(id), Verdict::Aborted | Verdict::Unknown) => {
                let transaction_number = part.last_transaction_number + 1;
                let marker = Marker { producer, outcome: TransactionOutcome::Abort, transaction_number };
                let key = GroupKey::new(self.basin.id, id).ok()?;
                Some(Op::consumer_group(self.coordinator_group(id), GroupRequest::WriteMarker(key, marker)))
            }
        }
    }

    fn handle(&mut self, step: BasinStep, result: Result<Reply, Failure>) -> Result<Vec<AbortedPart>, ErrorCode> {
        match step {
            // The partition has no stream, so it has no transactions.
            BasinStep::FindInPartition(..) if matches!(result, Err(Failure::Rejected(_))) => {}
            BasinStep::FindInPartition(topic_id, index) => self.on_producers(topic_id, index, reply_of(result)?)?,
            BasinStep::FindInConsumerGroups(group, _) => self.on_group_transactions(group, reply_of(result)?)?,
            BasinStep::Load { group, after, is_local } => match transaction_response(result) {
                Err(ErrorCode::NotCoordinator) if is_local => {
                    self.steps.push_front(BasinStep::Load { group, after, is_local: false });
                }
                response => self.on_listed(group, response?)?,
            },
            BasinStep::Judge(found, judges) => self.on_judged(found, judges, transaction_response(result)?)?,
            BasinStep::FenceIncomplete(transaction) => {
                if transaction_response(result)? == Some(TransactionResponse::Fenced { has_aborted: true }) {
                    let affected = transaction.participants.iter().filter(|it| self.is_rewound(it));
                    return Ok(affected.map(|it| self.report(transaction.producer.id, it, None)).collect());
                }
            }
            BasinStep::FenceUnknown(found, _) => {
                transaction_response(result)?;
                self.steps.push_front(BasinStep::End(found, Verdict::Unknown));
            }
            BasinStep::End(Found { part, first_offset }, verdict) => {
                if group_response(reply_of(result)?).is_some_and(|response| response != GroupResponse::Done) {
                    return Err(UNEXPECTED);
                }
                if verdict == Verdict::Unknown {
                    return Ok(vec![self.report(part.producer.id, &part.participant, first_offset)]);
                }
            }
        }
        Ok(Vec::new())
    }

    fn on_producers(&mut self, topic_id: TopicId, index: u32, reply: Reply) -> Result<(), ErrorCode> {
        let Reply::Producers(producers) = reply else { return Err(UNEXPECTED) };
        for status in producers.into_iter().filter(|status| status.open_offset.is_some()) {
            let ProducerStatus { producer, open_offset, is_in_doubt, last_transaction_number, started_s, .. } = status;
            let participant = Participant::Partition { topic_id, index };
            let part = OpenPart { producer, participant, last_transaction_number, started_s, is_in_doubt };
            self.open.insert(Found { part, first_offset: open_offset });
        }
        Ok(())
    }

    fn on_group_transactions(&mut self, group: GroupId, reply: Reply) -> Result<(), ErrorCode> {
        let Some(GroupResponse::Transactions(Page { items, has_more })) = group_response(reply) else {
            return Err(UNEXPECTED);
        };
        if has_more {
            let after = items.last().map(|last| (last.key.clone(), last.producer.id));
            self.steps.push_front(BasinStep::FindInConsumerGroups(group, after));
        }
        for GroupTransaction { key, producer, last_transaction_number } in items {
            let participant = Participant::Group(key.id().to_owned());
            let part = OpenPart { producer, participant, last_transaction_number, started_s: 0, is_in_doubt: false };
            self.open.insert(Found { part, first_offset: None });
        }
        Ok(())
    }

    fn on_listed(&mut self, group: GroupId, response: Option<TransactionResponse>) -> Result<(), ErrorCode> {
        let Some(TransactionResponse::Listed { items, resume_after }) = response else { return Err(UNEXPECTED) };
        for transaction in items {
            if transaction.state.is_unfinished() || self.producer_ids.contains(&transaction.producer.id) {
                self.known.insert(transaction.producer.id, transaction);
            }
        }
        if resume_after.is_some() {
            self.steps.push_front(BasinStep::Load { group, after: resume_after, is_local: true });
        }
        Ok(())
    }

    fn on_judged(
        &mut self,
        found: Found,
        mut judges: VecDeque<TransactionKey>,
        response: Option<TransactionResponse>,
    ) -> Result<(), ErrorCode> {
        match response {
            None | Some(TransactionResponse::Judged(Verdict::Unknown)) => {
                judges.pop_front();
                self.query_judge(found, judges);
            }
            Some(TransactionResponse::Judged(Verdict::Pending)) => {}
            Some(TransactionResponse::Judged(verdict)) => self.verdicts.push((found, verdict)),
            Some(_) => return Err(UNEXPECTED),
        }
        Ok(())
    }

    /// Returns the transactional IDs that may know a part. The last decision of a producer ID replaces that ID, so
    /// every completing transaction may be the right one.
    fn judges_of(&self, part: &OpenPart) -> VecDeque<TransactionKey> {
        match self.known.get(&part.producer.id) {
            Some(own) => VecDeque::from([own.key.clone()]),
            None => self.known.values().filter(|it| it.may_end(part.producer)).map(|it| it.key.clone()).collect(),
        }
    }

    fn query_judge(&mut self, found: Found, judges: VecDeque<TransactionKey>) {
        if judges.is_empty() {
            self.verdicts.push((found, Verdict::Unknown));
        } else {
            self.steps.push_back(BasinStep::Judge(found, judges));
        }
    }

    fn first_step_to_end(&self, found: Found, verdict: Verdict) -> BasinStep {
        match self.known.get(&found.part.producer.id).filter(|_| verdict == Verdict::Unknown) {
            Some(transaction) => BasinStep::FenceUnknown(found, transaction.key.clone()),
            None => BasinStep::End(found, verdict),
        }
    }

    /// Returns true if a transaction is undecided, and may have lost writes.
    fn may_be_incomplete(&self, transaction: &TransactionDescription) -> bool {
        transaction.state == TransactionState::Ongoing
            && transaction.started_at_ms <= Some(self.seen_ms)
            && transaction.participants.iter().any(|participant| self.is_rewound(participant))
    }

    fn is_rewound(&self, participant: &Participant) -> bool {
        match participant {
            Participant::Partition { topic_id, index } => {
                let partition = self.basin.partitions.get(&(*topic_id, *index));
                partition.is_some_and(|it| !it.is_in_class && self.rewound.contains(&it.target.group))
            }
            Participant::Group(id) => self.rewound.contains(&self.coordinator_group(id)),
        }
    }

    fn report(&self, producer_id: u64, participant: &Participant, first_offset: Option<u64>) -> AbortedPart {
        let participant = match participant {
            Participant::Partition { topic_id, index } => {
                let partition = self.basin.partitions.get(&(*topic_id, *index));
                format!("{}-{index}", partition.map_or("", |partition| partition.topic.as_str()))
            }
            Participant::Group(id) => format!("consumer group {id}"),
        };
        let transactional_id = self.known.get(&producer_id).map(|transaction| transaction.key.id().to_owned());
        AbortedPart { basin: self.basin.name.to_string(), transactional_id, producer_id, participant, first_offset }
    }

    fn partition_op(&self, topic_id: TopicId, index: u32, action: ProducersAction) -> Option<Op> {
        Some(Op::producers(self.basin.partitions.get(&(topic_id, index))?.target.clone(), topic_id, action))
    }

    fn coordinator_op(&self, key: &TransactionKey, op: TransactionOp) -> Op {
        Op::transaction(self.coordinator_group(key.id()), TransactionRequest::Transaction(key.clone(), op))
    }

    /// Returns the data group of a consumer group or of a transactional ID.
    fn coordinator_group(&self, id: &str) -> GroupId {
        self.routes.group(Slot::of_consumer_group(&self.basin.name, id))
    }
}

/// Returns the steps that find the open parts in all participants.
fn search(basin: &BasinPartitions, routes: &Routes) -> VecDeque<BasinStep> {
    let in_partitions = basin.partitions.keys().map(|(topic_id, index)| BasinStep::FindInPartition(*topic_id, *index));
    let in_groups = routes.data_groups().iter().map(|group| BasinStep::FindInConsumerGroups(*group, None));
    in_partitions.chain(in_groups).collect()
}

fn reply_of(result: Result<Reply, Failure>) -> Result<Reply, ErrorCode> {
    result.map_err(|failure| ErrorCode::for_coordinator(&failure))
}

/// Returns the response of a transaction coordinator, or `None` if the transactional ID has expired.
fn transaction_response(result: Result<Reply, Failure>) -> Result<Option<TransactionResponse>, ErrorCode> {
    let Reply::Coordinator(response) = reply_of(result)? else { return Err(UNEXPECTED) };
    let CoordinatorResponse::Transactions(response) = *response else { return Err(UNEXPECTED) };
    if let TransactionResponse::Failed(code) = response {
        return if code == ErrorCode::InvalidProducerIdMapping { Ok(None) } else { Err(code) };
    }
    Ok(Some(response))
}

fn group_response(reply: Reply) -> Option<GroupResponse> {
    let Reply::Coordinator(response) = reply else { return None };
    if let CoordinatorResponse::Groups(response) = *response { Some(response) } else { None }
}

/// The number of reads in flight. A reply can describe 65,536 producers. All other requests are sent one at a time.
const READS_MAX: usize = 16;
/// The failure after any other response than the expected one. The attempt is then repeated.
const UNEXPECTED: ErrorCode = ErrorCode::CoordinatorNotAvailable;
