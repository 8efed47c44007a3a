//! The response to a Produce request, which is filled in as its partitions succeed or fail.

use std::time::Duration;

use engine::event::Appended;
use kafka_protocol::messages::ProduceResponse;
use kafka_protocol::messages::produce_request::TopicProduceData;
use kafka_protocol::messages::produce_response::{
    BatchIndexAndErrorMessage, LeaderIdAndEpoch, NodeEndpoint, PartitionProduceResponse, TopicProduceResponse,
};
use kafka_protocol::protocol::StrBytes;
use model::kafka::ErrorCode;
use model::{Failure, Rejected};
use records::{InvalidBatch, RECORD_ERRORS_MAX, RecordError};
use registry::Topic;

use crate::context::RequestContext;
use crate::topics::{PartitionLeader, current_leader};

/// The number of partitions in one response whose message names a missing grant.
const EXPLAINED_DENIALS_MAX: usize = 100;

/// A response under construction.
pub(super) struct ResponseBuilder {
    version: i16,
    response: ProduceResponse,
    has_failure: bool,
    throttle_time: Duration,
    /// The number of invalid records that the response may still list.
    record_errors_left: usize,
    /// The number of denials that the response may still explain. A message is much larger than an empty partition.
    denials_left: usize,
}

/// The position of a partition in the response.
#[derive(Clone, Copy)]
pub(super) struct Place {
    topic: usize,
    partition: usize,
}

impl ResponseBuilder {
    pub(super) fn new(version: i16, topics_count: usize) -> Self {
        let response = ProduceResponse::default().with_responses(Vec::with_capacity(topics_count));
        Self {
            version,
            response,
            has_failure: false,
            throttle_time: Duration::ZERO,
            record_errors_left: RECORD_ERRORS_MAX,
            denials_left: EXPLAINED_DENIALS_MAX,
        }
    }

    pub(super) fn add_topic(&mut self, data: &TopicProduceData) {
        let topic = TopicProduceResponse::default().with_name(data.name.clone()).with_topic_id(data.topic_id);
        self.response.responses.push(topic.with_partition_responses(Vec::with_capacity(data.partition_data.len())));
    }

    /// Adds a partition to the last topic.
    pub(super) fn add_partition(&mut self, index: i32) -> Place {
        let topic = self.response.responses.len() - 1;
        let partitions = &mut self.response.responses[topic].partition_responses;
        partitions.push(PartitionProduceResponse::default().with_index(index).with_base_offset(-1));
        Place { topic, partition: partitions.len() - 1 }
    }

    pub(super) fn add_throttle_time(&mut self, time: Duration) {
        self.throttle_time += time;
    }

    /// Records an acknowledgement. `append_time_ms` is the timestamp that this request gave to the records, if any.
    pub(super) fn succeed(&mut self, place: Place, appended: &Appended, append_time_ms: Option<i64>) {
        let partition = self.partition(place);
        partition.base_offset = appended.start.seq_num.cast_signed();
        partition.log_start_offset = appended.trim_point.cast_signed();
        // The acknowledgement has an earlier timestamp only for a retry, whose first attempt was stored with that one.
        let stored_ms = i64::try_from(appended.end.timestamp).unwrap_or(i64::MAX);
        partition.log_append_time_ms = append_time_ms.map_or(-1, |time_ms| time_ms.min(stored_ms));
    }

    pub(super) fn fail(&mut self, place: Place, InvalidBatch { code, message, mut records }: InvalidBatch) {
        self.has_failure = true;
        records.truncate(self.record_errors_left);
        self.record_errors_left -= records.len();
        let denials = [ErrorCode::TopicAuthorizationFailed, ErrorCode::TransactionalIdAuthorizationFailed];
        let is_denial = denials.contains(&code) && !message.is_empty();
        let has_message = !message.is_empty() && (!is_denial || self.denials_left > 0);
        self.denials_left = self.denials_left.saturating_sub(usize::from(is_denial));
        let code = code_for_version(code, self.version);
        let partition = self.partition(place);
        partition.error_code = code.code();
        partition.error_message = has_message.then(|| StrBytes::from_string(message));
        partition.record_errors = records.into_iter().map(record_error).collect();
    }

    /// Like [`Self::fail`], but also names the partition's leader if the client must go there (KIP-951).
    pub(super) fn fail_with_hint(&mut self, cx: &RequestContext, place: Place, topic: &Topic, refusal: InvalidBatch) {
        let needs_hint = refusal.code == ErrorCode::NotLeaderOrFollower && self.version >= LEADER_HINT_VERSION;
        self.fail(place, refusal);
        let partition = self.partition(place);
        let Some(PartitionLeader { broker, epoch }) =
            needs_hint.then(|| current_leader(cx, topic, partition.index)).flatten()
        else {
            return;
        };
        partition.current_leader =
            LeaderIdAndEpoch::default().with_leader_id(broker.id.into()).with_leader_epoch(epoch);
        let endpoints = &mut self.response.node_endpoints;
        if endpoints.iter().all(|endpoint| endpoint.node_id.0 != broker.id) {
            let endpoint = NodeEndpoint::default().with_node_id(broker.id.into()).with_port(broker.port.into());
            let rack = broker.rack.clone().map(StrBytes::from_string);
            endpoints.push(endpoint.with_host(StrBytes::from_string(broker.host.clone())).with_rack(rack));
        }
    }

    pub(super) const fn has_failure(&self) -> bool {
        self.has_failure
    }

    pub(super) fn finish(self) -> ProduceResponse {
        self.response.with_throttle_time_ms(self.throttle_time.as_millis().try_into().unwrap_or(i32::MAX))
    }

    fn partition(&mut self, place: Place) -> &mut PartitionProduceResponse {
        &mut self.response.responses[place.topic].partition_responses[place.partition]
    }
}

/// Returns a refusal that its code explains fully.
pub(super) fn refused(code: ErrorCode) -> InvalidBatch {
    InvalidBatch::new(code, String::new())
}

/// Returns the refusal for a failed request to a shard.
pub(super) fn failed(failure: &Failure) -> InvalidBatch {
    match failure {
        Failure::Rejected(Rejected::Kafka(code)) => refused(*code),
        Failure::Rejected(Rejected::EpochMismatch(epoch)) => {
            let message = format!(
                "the partition's stream has the epoch {epoch}, which a Kafka producer cannot send; append through \
                 Millrace's API with that epoch, or clear the epoch"
            );
            InvalidBatch::new(ErrorCode::for_partition(failure), message)
        }
        Failure::Rejected(_) | Failure::Unavailable(_) | Failure::Corrupt(_) | Failure::Redirect(_) => {
            InvalidBatch::new(ErrorCode::for_partition(failure), failure.to_string())
        }
    }
}

/// Replaces a retriable code with another if the clients of this version would not retry it.
fn code_for_version(code: ErrorCode, version: i16) -> ErrorCode {
    if code == ErrorCode::KafkaStorageError && version < STORAGE_ERROR_VERSION {
        ErrorCode::NotLeaderOrFollower
    } else if code == ErrorCode::ConcurrentTransactions && version < TRANSACTION_VERSION_2 {
        ErrorCode::NotEnoughReplicas
    } else {
        code
    }
}

fn record_error(RecordError { index, message, .. }: RecordError) -> BatchIndexAndErrorMessage {
    let error = BatchIndexAndErrorMessage::default().with_batch_index(index.cast_signed());
    error.with_batch_index_error_message(Some(StrBytes::from_static_str(message)))
}

/// The first version whose producers use transaction version 2.
pub(super) const TRANSACTION_VERSION_2: i16 = 12;
/// The first version whose clients know `KAFKA_STORAGE_ERROR`.
const STORAGE_ERROR_VERSION: i16 = 4;
const LEADER_HINT_VERSION: i16 = 10;
