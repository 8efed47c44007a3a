//! The history of the offsets that transactions commit for one consumer group.
//!
//! Each transactional ID commits for a partition of its own, and the offset is the number of the transaction. A stable
//! offset therefore shows that its transaction has committed. It also shows that all later transactions that had
//! already stored an offset were aborted, because the offset would otherwise be unstable or newer.

use std::collections::{BTreeMap, BTreeSet};

use coordinators::consumer_groups::{
    CommitRequest, GroupKey, GroupOp, GroupRequest, GroupResponse, Membership, TransactionalCommit, Verification,
};
use coordinators::transactions::Participant;
use engine::event::{BasinInfo, Op, Reply};
use model::kafka::{ProducerEpoch, TransactionOutcome};
use model::{GroupId, Routes, Slot};

use super::ledger::{Ledger, Witness};
use crate::kafka::group::{committed_offset, group_response};
use crate::kafka::transient_failure;
use crate::violation::{ScenarioViolation, violation};

pub(super) struct OffsetHistory {
    key: GroupKey,
    group: GroupId,
    /// For each transactional ID, the transactions whose offset the group has acknowledged since the last restore.
    stored: BTreeMap<usize, BTreeSet<usize>>,
}

/// The context of a fetch: for each requested ID, the latest transaction that had stored an offset.
#[derive(Debug, Clone)]
pub(crate) struct OffsetFetch(Vec<(usize, Option<usize>)>);

impl OffsetHistory {
    pub(super) fn new(routes: &Routes, basin: &BasinInfo) -> Self {
        let group = routes.group(Slot::of_consumer_group(&basin.name, GROUP_NAME));
        Self { key: GroupKey::new(basin.id, GROUP_NAME).expect("valid"), group, stored: BTreeMap::new() }
    }

    pub(super) fn participant() -> Participant {
        Participant::Group(GROUP_NAME.to_owned())
    }

    /// Addresses a request to the group's coordinator.
    pub(super) fn op(&self, request: impl FnOnce(GroupKey) -> GroupRequest) -> Op {
        Op::consumer_group(self.group, request(self.key.clone()))
    }

    pub(super) fn commit_op(
        &self,
        id: usize,
        transaction: usize,
        producer: ProducerEpoch,
        verification: Option<Verification>,
    ) -> Op {
        let offsets = vec![committed_offset(partition_of(id), i64::try_from(transaction).expect("small"))];
        let commit =
            CommitRequest { member: Membership::NONE, supports_member_epoch: true, retention_ms: None, offsets };
        let op = GroupOp::CommitInTransaction(TransactionalCommit { producer, verification, commit });
        self.op(|key| GroupRequest::Group(key, op))
    }

    pub(super) fn on_stored(&mut self, id: usize, transaction: usize) {
        self.stored.entry(id).or_default().insert(transaction);
    }

    /// Allows for a restore, which may lose any offset.
    pub(super) fn forget_stored(&mut self) {
        self.stored.clear();
    }

    /// Returns a fetch of the offsets of some transactional IDs.
    pub(super) fn fetch(&self, ids: impl Iterator<Item = usize>) -> (OffsetFetch, Op) {
        let latest: Vec<_> = ids.map(|id| (id, self.stored.get(&id).and_then(BTreeSet::last).copied())).collect();
        let partitions = latest.iter().map(|(id, _)| committed_offset(partition_of(*id), 0).partition).collect();
        (OffsetFetch(latest), self.op(|key| GroupRequest::Group(key, GroupOp::FetchOffsets(partitions))))
    }

    /// Checks the reply to a fetch. Returns true if all offsets were stable.
    pub(super) fn on_fetched(
        &self,
        OffsetFetch(latest): OffsetFetch,
        reply: Reply,
        ledger: &mut Ledger,
    ) -> Result<bool, ScenarioViolation> {
        if transient_failure(&reply).is_some() {
            return Ok(false);
        }
        let response = group_response(reply)?;
        let GroupResponse::Offsets { page, unstable } = response else {
            return Err(violation!("unexpected response to a fetch of offsets: {response:?}"));
        };
        for (id, latest) in latest.into_iter().filter(|(id, _)| unstable.iter().all(|it| it.index != partition_of(*id)))
        {
            let fetched = page.items.iter().find(|it| it.partition.index == partition_of(id));
            let committed = fetched.map(|it| usize::try_from(it.offset).expect("the number of a transaction"));
            if let Some(transaction) = committed {
                ledger.observe(transaction, TransactionOutcome::Commit, Witness::OffsetFetch)?;
            }
            let stored = self.stored.get(&id).into_iter().flatten().rev().skip_while(|it| Some(**it) > latest);
            for skipped in stored.take_while(|it| Some(**it) > committed) {
                ledger.observe(*skipped, TransactionOutcome::Abort, Witness::OffsetFetch)?;
            }
        }
        Ok(unstable.is_empty())
    }
}

fn partition_of(id: usize) -> u32 {
    u32::try_from(id).expect("a run has fewer IDs")
}

const GROUP_NAME: &str = "copiers";
