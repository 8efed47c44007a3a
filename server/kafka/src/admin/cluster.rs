//! DescribeCluster and FindCoordinator.

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use engine::event::BasinInfo;
use kafka_protocol::messages::describe_cluster_response::DescribeClusterBroker;
use kafka_protocol::messages::find_coordinator_response::Coordinator;
use kafka_protocol::messages::{
    BrokerId, DescribeClusterRequest, DescribeClusterResponse, FindCoordinatorRequest, FindCoordinatorResponse,
};
use kafka_protocol::protocol::StrBytes;
use model::kafka::ErrorCode;
use xxhash_rust::xxh3::xxh3_128_with_seed;

use super::wire::{OPERATIONS_OMITTED, cluster_operations, text};
use crate::brokers::Brokers;
use crate::context::RequestContext;
use crate::error::KafkaError;
use crate::permissions::{DESCRIBE_GROUP, DESCRIBE_TRANSACTION};
use crate::time_slice::collect_paced;
use crate::topics::{coordinator_group, group_leader};

pub(crate) async fn describe_cluster(cx: &RequestContext, request: DescribeClusterRequest) -> DescribeClusterResponse {
    let response = DescribeClusterResponse::default();
    if request.endpoint_type != BROKER_ENDPOINT {
        let is_known = request.endpoint_type == CONTROLLER_ENDPOINT;
        let code = if is_known { ErrorCode::MismatchedEndpointType } else { ErrorCode::UnsupportedEndpointType };
        return response.with_error_code(code.code()).with_error_message(Some("this is a broker endpoint".into()));
    }
    let brokers = Brokers::load(cx).await;
    let fenced = brokers.offline.iter().filter(|_| request.include_fenced_brokers).map(|broker| (broker, true));
    let listed = brokers.online.iter().map(|broker| (broker, false)).chain(fenced).map(|(broker, is_fenced)| {
        let address = DescribeClusterBroker::default().with_host(text(&broker.host)).with_port(broker.port.into());
        address
            .with_broker_id(BrokerId(broker.id))
            .with_rack(broker.rack.as_deref().map(text))
            .with_is_fenced(is_fenced)
    });
    let includes_operations = request.include_cluster_authorized_operations;
    response
        .with_cluster_id(cluster_id(&cx.basin))
        .with_controller_id(brokers.controller())
        .with_brokers(listed.collect())
        .with_cluster_authorized_operations(if includes_operations {
            cluster_operations(cx)
        } else {
            OPERATIONS_OMITTED
        })
}

pub(crate) async fn find_coordinator(cx: &RequestContext, request: FindCoordinatorRequest) -> FindCoordinatorResponse {
    let response = FindCoordinatorResponse::default().with_error_message(None);
    if cx.version >= BATCHED_VERSION {
        let coordinators = request.coordinator_keys.into_iter().enumerate().map(|(at, key)| {
            let found = coordinator(cx, request.key_type, key);
            if at < EXPLAINED_KEYS_MAX { found } else { found.with_error_message(None) }
        });
        return response.with_coordinators(collect_paced(coordinators).await);
    }
    let found = coordinator(cx, request.key_type, request.key);
    let response = response.with_error_code(found.error_code).with_error_message(found.error_message);
    response.with_node_id(found.node_id).with_host(found.host).with_port(found.port)
}

/// Returns the ID of the Kafka cluster that a basin (a namespace of streams) represents. It has Kafka's format, and
/// changes if the basin is created again.
pub(super) fn cluster_id(basin: &BasinInfo) -> StrBytes {
    let hash = xxh3_128_with_seed(basin.name.as_str().as_bytes(), basin.created_at_ms);
    // With the highest bit clear, the ID starts with a letter.
    StrBytes::from_string(URL_SAFE_NO_PAD.encode((hash >> 1).to_be_bytes()))
}

fn coordinator(cx: &RequestContext, key_type: i8, key: StrBytes) -> Coordinator {
    let permitted = match key_type {
        GROUP_KEY => DESCRIBE_GROUP.require(cx, &key),
        TRANSACTION_KEY => DESCRIBE_TRANSACTION.require(cx, &key),
        _ => {
            Err(KafkaError::new(ErrorCode::InvalidRequest, "the key must be a consumer group ID or a transactional ID"))
        }
    };
    let message = permitted.as_ref().err().map(|refusal| text(&refusal.message));
    let find = |()| group_leader(cx, coordinator_group(cx, &key)).ok_or(ErrorCode::CoordinatorNotAvailable);
    let leader = permitted.map_err(|refusal| refusal.code).and_then(find);
    let entry = Coordinator::default().with_key(key).with_error_message(message);
    match leader.map(|leader| leader.broker) {
        Ok(broker) => {
            entry.with_node_id(BrokerId(broker.id)).with_host(text(&broker.host)).with_port(broker.port.into())
        }
        Err(code) => entry.with_error_code(code.code()).with_node_id(BrokerId(-1)).with_port(-1),
    }
}

const BROKER_ENDPOINT: i8 = 1;
const CONTROLLER_ENDPOINT: i8 = 2;
const GROUP_KEY: i8 = 0;
const TRANSACTION_KEY: i8 = 1;
/// The first version of FindCoordinator that has a list of keys.
const BATCHED_VERSION: i16 = 4;
/// The number of keys whose errors have a message, which is much larger than a key.
const EXPLAINED_KEYS_MAX: usize = 100;
