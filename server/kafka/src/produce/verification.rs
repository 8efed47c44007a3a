//! The verification of transactional batches (KIP-890), which precedes the submission of a request's batches.
//!
//! The shards report the partitions in which a batch would open a transaction. One request to the coordinator then
//! confirms all of them, and the shards check that no marker has arrived meanwhile. If one has, it may belong to the
//! previous transaction, so the coordinator is called again. `coordinators::producers::Guard` describes the guarantee.

use std::collections::BTreeMap;

use coordinators::producers::Guard;
use coordinators::transactions::Participant;
use engine::call;
use kafka_protocol::messages::ProduceRequest;
use model::Operation;
use model::kafka::{BatchHeader, ErrorCode, ProducerEpoch, TopicId};
use records::InvalidBatch;

use super::response::{TRANSACTION_VERSION_2, failed, refused};
use super::{NOT_SUBMITTED, requested_topic, submit_when_ready};
use crate::context::RequestContext;
use crate::permissions::USE_TRANSACTION;
use crate::time_slice::pace;
use crate::topics::{PartitionRoute, resolve_partition};
use crate::transactions::{WriteApi, confirm_participants};

/// The results of verification for the partitions of one request.
#[derive(Default)]
pub(super) struct Verification {
    has_transactional_id: bool,
    /// Set if the client may not use the transactional ID.
    denial: Option<InvalidBatch>,
    /// The producer of the request's first transactional batch.
    producer: Option<ProducerEpoch>,
    results: BTreeMap<Partition, Result<Option<Guard>, InvalidBatch>>,
}

/// A topic and the index of one of its partitions.
type Partition = (TopicId, i32);

/// A partition that has no result yet.
struct Candidate {
    partition: Partition,
    route: PartitionRoute,
    guard: Option<Guard>,
}

impl Verification {
    /// Verifies the transactional batches of a request. If the future is dropped, the results so far stay valid.
    pub(super) async fn run(&mut self, cx: &RequestContext, transactional_id: &str, request: &ProduceRequest) {
        self.has_transactional_id = true;
        // A batch of an open transaction never reaches the coordinator, so the ID is authorized here.
        if let Err(refusal) = USE_TRANSACTION.require(cx, transactional_id) {
            self.denial = Some(InvalidBatch::new(refusal.code, refusal.message));
            return;
        }
        let candidates = self.collect_candidates(cx, request).await;
        let Some(producer) = self.producer else { return };
        let mut candidates = self.check(cx, producer, candidates).await;
        for _ in 0..CONFIRMATIONS_MAX {
            if candidates.is_empty() {
                return;
            }
            let confirmed = self.confirm(cx, transactional_id, producer, candidates).await;
            candidates = self.check(cx, producer, confirmed).await;
        }
        for candidate in candidates {
            self.results.insert(candidate.partition, Err(refused(ErrorCode::ConcurrentTransactions)));
        }
    }

    /// Returns the guard to submit with a batch, if it needs one.
    pub(super) fn guard_for(&self, partition: Partition, header: &BatchHeader) -> Result<Option<Guard>, InvalidBatch> {
        let Some(producer) = transactional_producer(header) else { return Ok(None) };
        if !self.has_transactional_id {
            return Err(InvalidBatch::new(ErrorCode::TransactionalIdAuthorizationFailed, NO_TRANSACTIONAL_ID));
        }
        if let Some(denial) = &self.denial {
            return Err(denial.clone());
        }
        if self.producer.is_some_and(|first| first != producer) {
            return Err(InvalidBatch::new(ErrorCode::InvalidProducerIdMapping, SEVERAL_PRODUCERS));
        }
        let timed_out = || Err(InvalidBatch::new(ErrorCode::RequestTimedOut, NOT_SUBMITTED));
        self.results.get(&partition).cloned().unwrap_or_else(timed_out)
    }

    async fn collect_candidates(&mut self, cx: &RequestContext, request: &ProduceRequest) -> Vec<Candidate> {
        let mut candidates = Vec::new();
        for data in &request.topic_data {
            pace().await;
            let Ok(topic) = requested_topic(cx, request.acks, data) else { continue };
            for data in &data.partition_data {
                pace().await;
                let header = data.records.as_ref().and_then(|batch| BatchHeader::parse(batch).ok());
                let Some(producer) = header.as_ref().and_then(transactional_producer) else { continue };
                if *self.producer.get_or_insert(producer) != producer {
                    continue;
                }
                let partition = (topic.id, data.index);
                match resolve_partition(cx, &topic, data.index, Operation::Append) {
                    Ok(route) => candidates.push(Candidate { partition, route, guard: None }),
                    Err(code) => drop(self.results.insert(partition, Err(refused(code)))),
                }
            }
        }
        candidates
    }

    /// Lets the shards check the guards. Returns the partitions with a new guard, for the coordinator to confirm.
    async fn check(&mut self, cx: &RequestContext, producer: ProducerEpoch, all: Vec<Candidate>) -> Vec<Candidate> {
        let mut submitted = Vec::with_capacity(all.len());
        for candidate in all {
            pace().await;
            let Candidate { partition: (topic_id, _), ref route, guard } = candidate;
            let check = call::CheckTransaction { target: route.target.clone(), topic_id, producer, guard };
            match submit_when_ready(cx, check).await {
                Ok(reply) => submitted.push((candidate, reply)),
                Err(refusal) => drop(self.results.insert(candidate.partition, Err(refusal))),
            }
        }
        let mut unconfirmed = Vec::new();
        for (candidate, reply) in submitted {
            pace().await;
            let result = match reply.await {
                Ok(Some(tail)) => {
                    let guard = Guard { tail: tail.seq_num, is_version_2: cx.version >= TRANSACTION_VERSION_2 };
                    unconfirmed.push(Candidate { guard: Some(guard), ..candidate });
                    continue;
                }
                Ok(None) => Ok(candidate.guard),
                Err(failure) => Err(failed(&failure)),
            };
            self.results.insert(candidate.partition, result);
        }
        unconfirmed
    }

    /// Calls the coordinator. Returns the partitions that belong to the producer's transaction.
    async fn confirm(
        &mut self,
        cx: &RequestContext,
        transactional_id: &str,
        producer: ProducerEpoch,
        candidates: Vec<Candidate>,
    ) -> Vec<Candidate> {
        let participant = |&Candidate { partition: (topic_id, index), .. }: &Candidate| Participant::Partition {
            topic_id,
            index: index.cast_unsigned(),
        };
        let participants = candidates.iter().map(participant).collect();
        let confirmation = confirm_participants(cx, WriteApi::Produce, transactional_id, producer, participants).await;
        let mut confirmed = Vec::new();
        for (candidate, result) in candidates.into_iter().zip(confirmation.results) {
            pace().await;
            match result {
                Ok(()) => confirmed.push(candidate),
                Err(code) => drop(self.results.insert(candidate.partition, Err(refused(code)))),
            }
        }
        confirmed
    }
}

fn transactional_producer(header: &BatchHeader) -> Option<ProducerEpoch> {
    Some(header.producer.filter(|_| header.is_transactional() && !header.is_control())?.producer_epoch())
}

/// The number of calls to the coordinator after which a partition fails with a retriable error. A correct producer
/// needs at most two.
const CONFIRMATIONS_MAX: usize = 3;
const NO_TRANSACTIONAL_ID: &str = "a request with a transactional batch must have a transactional ID";
const SEVERAL_PRODUCERS: &str = "the transactional batches of a request must have the same producer ID and epoch";
