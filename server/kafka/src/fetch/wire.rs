//! Translation between the Fetch messages and the types of this module.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use kafka_protocol::messages::fetch_request::FetchTopic;
use kafka_protocol::messages::fetch_response::{
    AbortedTransaction, FetchableTopicResponse, LeaderIdAndEpoch, NodeEndpoint, PartitionData,
};
use kafka_protocol::messages::{BrokerId, FetchRequest, FetchResponse, TopicName};
use kafka_protocol::protocol::StrBytes;
use model::kafka::{ErrorCode, TopicId};
use node::memory::Charge;
use uuid::Uuid;

use super::reader::{PartitionReader, TakenRecords};
use super::session::{PartitionDemand, PartitionKey, SessionRequest, TopicRef};
use crate::context::RequestContext;
use crate::isolation::Isolation;
use crate::outcome::FetchOutcome;
use crate::partition_status::kafka_offset;
use crate::time_slice::{collect_paced, extend_paced};
use crate::topics::{TopicKey, current_leader, resolve_topic};

/// Removes and returns the topics whose names are too long to exist. A session must not compare or retain such names.
pub(super) fn take_overlong_topics(request: &mut FetchRequest) -> Vec<FetchTopic> {
    let is_overlong = |name: &TopicName| name.len() > model::kafka::TopicName::BYTES_MAX;
    request.forgotten_topics_data.retain(|topic| !is_overlong(&topic.topic));
    request.topics.extract_if(.., |topic| is_overlong(&topic.topic)).collect()
}

/// Returns the session fields and the partitions of a request. The result shares no memory with it.
pub(super) async fn session_request(version: i16, request: &FetchRequest) -> SessionRequest {
    let uses_topic_ids = version >= 13;
    let topic_ref = |name: &TopicName, id: Uuid| match uses_topic_ids {
        true => TopicRef::Id(TopicId(id.as_u128())),
        false => TopicRef::Name(name.as_str().into()),
    };
    let mut changed = Vec::new();
    let mut forgotten = BTreeSet::new();
    for topic in &request.topics {
        let topic_ref = topic_ref(&topic.topic, topic.topic_id);
        let demands = topic.partitions.iter().map(|wanted| {
            let offset = wanted.fetch_offset;
            let bytes_max = wanted.partition_max_bytes;
            let demand = PartitionDemand { offset, bytes_max, leader_epoch: wanted.current_leader_epoch };
            ((topic_ref.clone(), wanted.partition), demand)
        });
        extend_paced(&mut changed, demands).await;
    }
    for topic in &request.forgotten_topics_data {
        let topic_ref = topic_ref(&topic.topic, topic.topic_id);
        extend_paced(&mut forgotten, topic.partitions.iter().map(|partition| (topic_ref.clone(), *partition))).await;
    }
    SessionRequest { id: request.session_id, epoch: request.session_epoch, uses_topic_ids, changed, forgotten }
}

/// Returns the key with which to look up a topic.
pub(super) fn topic_key(topic: &TopicRef) -> TopicKey<'_> {
    match topic {
        TopicRef::Name(name) => TopicKey::Name(name),
        TopicRef::Id(id) => TopicKey::Id(*id),
    }
}

/// A Fetch response under construction.
#[derive(Default)]
pub(super) struct ResponseBuilder {
    response: FetchResponse,
    last_topic: Option<TopicRef>,
    records: Vec<Vec<Bytes>>,
    charges: Vec<Charge>,
    endpoints: BTreeMap<i32, NodeEndpoint>,
}

impl ResponseBuilder {
    /// Returns a response that has only an error.
    pub(super) fn failed(code: ErrorCode) -> FetchOutcome {
        let response = FetchResponse::default().with_error_code(code.code());
        FetchOutcome { response, records: Vec::new(), charges: Vec::new() }
    }

    /// Adds a partition with its records.
    pub(super) fn add(&mut self, key: &PartitionKey, reader: &PartitionReader, taken: Option<TakenRecords>) {
        let (slices, aborted) = taken.map_or_else(Default::default, |taken| {
            self.charges.push(taken.charge);
            (taken.slices, taken.aborted.into_entries())
        });
        let aborted = aborted.into_iter().map(|(producer_id, first_offset)| {
            AbortedTransaction::default()
                .with_producer_id(producer_id.cast_signed().into())
                .with_first_offset(kafka_offset(first_offset))
        });
        let watermarks = reader.watermarks();
        let is_committed = reader.buffer.isolation() == Isolation::ReadCommitted;
        let partition = PartitionData::default()
            .with_high_watermark(kafka_offset(watermarks.high))
            .with_last_stable_offset(kafka_offset(watermarks.last_stable))
            .with_log_start_offset(kafka_offset(watermarks.log_start))
            .with_preferred_read_replica(reader.preferred_replica.unwrap_or(BrokerId(-1)))
            .with_aborted_transactions(is_committed.then(|| aborted.collect()));
        self.push(key, partition, slices);
    }

    /// Adds a partition that has failed. Names the current leader if that helps the client (KIP-951).
    pub(super) fn add_error(&mut self, cx: &RequestContext, key: &PartitionKey, code: ErrorCode) {
        // Clients of versions up to 5 do not know KAFKA_STORAGE_ERROR.
        let code =
            if code == ErrorCode::KafkaStorageError && cx.version <= 5 { ErrorCode::NotLeaderOrFollower } else { code };
        let mut partition = PartitionData::default().with_error_code(code.code()).with_high_watermark(-1);
        if cx.version >= 16
            && matches!(code, ErrorCode::NotLeaderOrFollower | ErrorCode::FencedLeaderEpoch)
            && let Ok(topic) = resolve_topic(cx, topic_key(&key.0))
            && let Some(leader) = current_leader(cx, &topic, key.1)
        {
            let broker = &leader.broker;
            partition.current_leader =
                LeaderIdAndEpoch::default().with_leader_id(broker.id.into()).with_leader_epoch(leader.epoch);
            self.endpoints.entry(broker.id).or_insert_with(|| {
                NodeEndpoint::default()
                    .with_node_id(broker.id.into())
                    .with_host(StrBytes::from_string(broker.host.clone()))
                    .with_port(broker.port.into())
                    .with_rack(broker.rack.clone().map(StrBytes::from_string))
            });
        }
        self.push(key, partition, Vec::new());
    }

    /// Adds a topic that does not exist, with an error for each of its partitions.
    pub(super) async fn add_unknown_topic(&mut self, topic: FetchTopic) {
        let code = ErrorCode::UnknownTopicOrPartition.code();
        let failed = PartitionData::default().with_error_code(code).with_high_watermark(-1);
        let partitions = topic.partitions.iter().map(|wanted| failed.clone().with_partition_index(wanted.partition));
        let partitions = collect_paced(partitions).await;
        self.records.resize(self.records.len() + partitions.len(), Vec::new());
        self.last_topic = None;
        self.response
            .responses
            .push(FetchableTopicResponse::default().with_topic(topic.topic).with_partitions(partitions));
    }

    pub(super) fn finish(self, session_id: i32, throttle_time_ms: i32) -> FetchOutcome {
        let Self { response, records, charges, endpoints, .. } = self;
        let response = response.with_session_id(session_id).with_throttle_time_ms(throttle_time_ms);
        FetchOutcome { response: response.with_node_endpoints(endpoints.into_values().collect()), records, charges }
    }

    fn push(&mut self, (topic, number): &PartitionKey, partition: PartitionData, records: Vec<Bytes>) {
        if self.last_topic.as_ref() != Some(topic) {
            self.last_topic = Some(topic.clone());
            let response = FetchableTopicResponse::default();
            self.response.responses.push(match topic {
                TopicRef::Name(name) => response.with_topic(TopicName(StrBytes::from_string(name.to_string()))),
                TopicRef::Id(id) => response.with_topic_id(Uuid::from_u128(id.0)),
            });
        }
        let topic = self.response.responses.last_mut().expect("the partition's topic is the last one");
        topic.partitions.push(partition.with_partition_index(*number));
        self.records.push(records);
    }
}
