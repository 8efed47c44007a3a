//! TxnOffsetCommit: offsets that take effect only if the producer's transaction commits (KIP-447).
//!
//! The group coordinator accepts the first offsets of a transaction only after the transaction coordinator has
//! confirmed that it is open (KIP-890). From version 5, that step also adds the group to the transaction.

use coordinators::consumer_groups::{CommitRequest, CommittedOffset, TransactionalCommit, Verification, split_commit};
use coordinators::transactions::Participant;
use kafka_protocol::messages::txn_offset_commit_response::{
    TxnOffsetCommitResponsePartition, TxnOffsetCommitResponseTopic,
};
use kafka_protocol::messages::{TxnOffsetCommitRequest, TxnOffsetCommitResponse};
use model::kafka::{ErrorCode, ProducerEpoch};

use super::calls::{self, CommitOutcome};
use super::coordinator::{Group, membership};
use super::offset_writes::{merge, separate, to_offset, wait_for_rate_limit};
use crate::context::RequestContext;
use crate::permissions::{CONSUME_GROUP, USE_TRANSACTION};
use crate::time_slice::collect_paced;
use crate::transactions::{WriteApi, confirm_participants};

/// The number of times that a commit is sent. A third time is needed only if a marker or a failover has intervened.
const ATTEMPTS_MAX: usize = 4;

/// Handles TxnOffsetCommit.
pub(crate) async fn txn_offset_commit(cx: &RequestContext, request: TxnOffsetCommitRequest) -> TxnOffsetCommitResponse {
    let partitions = request.topics.iter().flat_map(|topic| topic.partitions.iter().map(move |it| (topic, it)));
    let permitted = USE_TRANSACTION.check(cx, &request.transactional_id);
    let permitted = permitted.and_then(|()| CONSUME_GROUP.check(cx, &request.group_id));
    let (offsets, checks) = separate(partitions.map(|(topic, it)| {
        permitted?;
        to_offset(
            cx,
            &topic.name,
            it.partition_index,
            it.committed_offset,
            it.committed_leader_epoch,
            it.committed_metadata.as_deref(),
        )
    }))
    .await;
    let mut codes = merge(checks, commit(cx, &request, offsets).await);
    let topics = request.topics.into_iter().map(|topic| {
        let partitions = topic.partitions.iter().zip(&mut codes).map(|(partition, code)| {
            TxnOffsetCommitResponsePartition::default()
                .with_partition_index(partition.partition_index)
                .with_error_code(code)
        });
        TxnOffsetCommitResponseTopic::default().with_partitions(partitions.collect()).with_name(topic.name)
    });
    TxnOffsetCommitResponse::default().with_topics(collect_paced(topics).await)
}

/// Commits offsets, and returns the result for each. After a part has failed, the later parts fail with it.
async fn commit(
    cx: &RequestContext,
    request: &TxnOffsetCommitRequest,
    offsets: Vec<CommittedOffset>,
) -> Vec<ErrorCode> {
    let count = offsets.len();
    let mut results = Vec::new();
    if count == 0 {
        return results;
    }
    let commit_parts = async {
        let group = Group::resolve(cx, &request.group_id, CONSUME_GROUP)?;
        let producer = ProducerEpoch::from_wire(request.producer_id.0, request.producer_epoch);
        let producer = producer.ok_or(ErrorCode::InvalidProducerIdMapping)?;
        for offsets in split_commit(offsets).into_iter().filter(|part| !part.is_empty()) {
            wait_for_rate_limit(cx, &request.group_id, &offsets).await?;
            let member = membership(
                &request.member_id,
                request.group_instance_id.as_deref(),
                request.generation_id_or_member_epoch,
            );
            let commit = CommitRequest::new(member, offsets);
            let part = TransactionalCommit { producer, verification: None, commit };
            results.extend(commit_part(cx, &group, &request.transactional_id, part).await?);
        }
        Ok::<(), ErrorCode>(())
    };
    if let Err(error) = commit_parts.await {
        results.resize(count, error);
    }
    // Clients that send versions 0 and 1 treat COORDINATOR_LOAD_IN_PROGRESS as fatal (KAFKA-7296).
    for code in results.iter_mut().filter(|code| cx.version < 2 && **code == ErrorCode::CoordinatorLoadInProgress) {
        *code = ErrorCode::CoordinatorNotAvailable;
    }
    results
}

async fn commit_part(
    cx: &RequestContext,
    group: &Group<'_>,
    transactional_id: &str,
    mut part: TransactionalCommit,
) -> Result<Vec<ErrorCode>, ErrorCode> {
    for _ in 0..ATTEMPTS_MAX {
        let guard = match group.call(calls::commit_in_transaction(part.clone())).await? {
            CommitOutcome::PerPartition(results) => return Ok(results),
            CommitOutcome::Unverified(guard) => guard,
        };
        let api = WriteApi::TxnOffsetCommit;
        let participants = vec![Participant::Group(group.key.id().to_owned())];
        let confirmation = confirm_participants(cx, api, transactional_id, part.producer, participants).await;
        confirmation.results.into_iter().collect::<Result<(), _>>()?;
        part.verification = Some(Verification { guard, last_transaction_number: confirmation.last_transaction_number });
    }
    Err(ErrorCode::CoordinatorLoadInProgress)
}
