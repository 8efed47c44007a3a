//! The admin endpoints for Kafka topics, consumer groups and transactions: authorization, parameters and limits.

use std::time::Duration;

use api::admin::{
    AbortedQuery, AbortedRecords, ConsumerGroupDescription, ConsumerGroupList, PartitionQuery, TopicDescription,
    TopicList, TransactionList,
};
use api::query::ListQuery;
use api::{ApiError, Code};
use http::request::Parts;
use http::uri::Authority;
use kafka::aborted_records::list_aborted;
use kafka::consumer_groups::inspect::{describe_group, list_groups};
use kafka::inspect::{Inspector, describe_topic, list_topics};
use kafka::transactions::inspect::list_transactions;
use model::Operation;
use model::token::AccessTarget;
use node::connection::timeouts::ClientConnection;
use node::shard_client::router::{Router, check_not_deleting};
use node::worker::Worker;
use s2::http::control::stream_name;
use s2::operation;
use s2::route::{AdminRoute, KafkaRoute, Route, decode_segment};
use serde::Serialize;

use super::state::AdminState;

/// The response of one of the endpoints.
#[derive(Serialize)]
#[serde(untagged)]
pub(super) enum KafkaResponse {
    Topics(TopicList),
    Topic(TopicDescription),
    Groups(ConsumerGroupList),
    Group(ConsumerGroupDescription),
    Transactions(TransactionList),
    Aborted(AbortedRecords),
}

/// Authorizes and serves a request.
pub(super) async fn serve(
    admin: &AdminState,
    worker: &Worker,
    connection: &ClientConnection,
    parts: &Parts,
    route: KafkaRoute<'_>,
) -> Result<KafkaResponse, ApiError> {
    let services = &worker.services;
    let access = services.authenticate(&parts.headers, &connection.token_cache).await?;
    let name = Router::basin_name(&parts.headers, parts.uri.authority().map(Authority::as_str))?;
    let operations = operation::required_operations(&Route::Admin(AdminRoute::Kafka(route)), &parts.method);
    access.permit_any(operations, AccessTarget { basin: Some(&name), ..AccessTarget::default() })?;
    if !access.stream_prefix().is_empty() {
        let reason = "Kafka topics and groups cannot be used with an access token that has `auto_prefix_streams`";
        return Err(ApiError::new(Code::PermissionDenied, reason));
    }
    let inspect = async {
        let _permit = admin.kafka_permits.acquire().await;
        services.refresh_metadata(None).await?;
        access.check()?;
        let basin = services.router.basin_named(&name)?;
        check_not_deleting(&basin)?;
        let inspector = Inspector { services, access: &access, basin: &basin };
        dispatch(inspector, route, parts.uri.query().unwrap_or_default()).await
    };
    tokio::time::timeout(TIMEOUT, inspect).await.unwrap_or_else(|_| {
        Err(ApiError::new(Code::UpstreamTimeout, "the request timed out; retry, with a lower `limit` or a `prefix`"))
    })
}

async fn dispatch(inspector: Inspector<'_>, route: KafkaRoute<'_>, query: &str) -> Result<KafkaResponse, ApiError> {
    // A group ID has the same maximum length as a stream name.
    let (names, partitions) = (|| ListQuery::parse_streams(query), || PartitionQuery::parse(query));
    Ok(match route {
        KafkaRoute::Topics => KafkaResponse::Topics(list_topics(inspector, &names()?)),
        KafkaRoute::Topic(name) => {
            KafkaResponse::Topic(describe_topic(inspector, &decode_segment(name)?, partitions()?).await?)
        }
        KafkaRoute::Groups => KafkaResponse::Groups(list_groups(inspector, &names()?).await?),
        KafkaRoute::Group(id) => {
            KafkaResponse::Group(describe_group(inspector, &decode_segment(id)?, partitions()?).await?)
        }
        KafkaRoute::Transactions => KafkaResponse::Transactions(list_transactions(inspector, &names()?).await?),
        KafkaRoute::Aborted(segment) => {
            let stream = stream_name(segment)?;
            let target = AccessTarget { basin: Some(&inspector.basin.name), stream: Some(&stream), token: None };
            inspector.access.permit_any(&[Operation::Read], target)?;
            KafkaResponse::Aborted(list_aborted(inspector, stream, AbortedQuery::parse(query)?).await?)
        }
    })
}

/// Maximum duration of a request, including the wait for a permit.
const TIMEOUT: Duration = Duration::from_secs(20);
