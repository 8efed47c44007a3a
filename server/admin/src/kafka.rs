//! The admin endpoints for Kafka topics, consumer groups and transactions: authorization, parameters and limits.

use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use api::admin::{AbortedQuery, AddPartitionsRequest, DeleteOffsetsQuery, PartitionQuery, TopicFilter, parse_request};
use api::query::ListQuery;
use api::{ApiError, Code};
use bytes::Bytes;
use engine::event::BasinInfo;
use http::header::CONTENT_TYPE;
use http::request::Parts;
use http::uri::Authority;
use http::{Method, StatusCode};
use kafka::aborted_records::list_aborted;
use kafka::consumer_groups::inspect::{describe_group, list_groups};
use kafka::context::KafkaWorker;
use kafka::gateway::Gateway;
use kafka::inspect::{Inspector, describe_topic, list_topics};
use kafka::transactions::inspect::list_transactions;
use model::token::AccessTarget;
use model::{BasinName, Holder, Operation};
use node::auth::Access;
use node::connection::timeouts::ClientConnection;
use node::service::Services;
use node::service::basins::auto_create_basin;
use node::shard_client::SharedQueue;
use node::shard_client::router::{Router, check_not_deleting};
use node::worker::Worker;
use s2::http::control::stream_name;
use s2::operation;
use s2::response::{self, HttpResponse, encode, encode_large};
use s2::route::{AdminRoute, KafkaRoute, Route, decode_segment};

use super::state::AdminState;

/// Authorizes and serves a request.
pub(super) async fn serve(
    admin: &AdminState,
    worker: &Rc<Worker>,
    connection: &Rc<ClientConnection>,
    parts: &Parts,
    route: KafkaRoute<'_>,
    body: &[u8],
) -> Result<HttpResponse, ApiError> {
    let services = &worker.services;
    let access = worker.authenticate(&parts.headers, connection).await?;
    let name = Router::basin_name(&parts.headers, parts.uri.authority().map(Authority::as_str))?;
    authorize(&access, &name, route, &parts.method)?;
    if parts.method == Method::GET && !matches!(route, KafkaRoute::TopicConfig(_)) {
        let inspection = async {
            let place = services.shard_client.place_in(SharedQueue::KafkaInspections, access.holder()).await;
            let _permit = admin.kafka_permits.acquire().await;
            drop(place);
            let basin = current_basin(services, &access, &name).await?;
            let inspector = Inspector { services, access: &access, basin: &basin };
            let body = inspect(inspector, route, parts.uri.query().unwrap_or_default()).await?;
            Ok(response::json(StatusCode::OK, body))
        };
        return limit_time(inspection, "the request timed out; retry, with a lower `limit` or a `prefix`").await;
    }
    // A change takes no permit, because it mostly waits. It has the limits of a Kafka request instead.
    let change = async {
        if route == KafkaRoute::Topics && name == admin.kafka_settings.kafka_basin.0 {
            create_default_basin(services, &name).await?;
        }
        let basin = current_basin(services, &access, &name).await?;
        let gateway = Gateway::new(KafkaWorker::new(worker, &admin.kafka_settings), connection, &access, basin);
        call_gateway(&gateway, access.holder(), parts, route, body).await
    };
    limit_time(change, "the request timed out, but may still take effect").await
}

/// Checks that the client has the operation of a request at all. The handlers check each topic and group.
fn authorize(access: &Access, basin: &BasinName, route: KafkaRoute<'_>, method: &Method) -> Result<(), ApiError> {
    let operations = operation::required_operations(&Route::Admin(AdminRoute::Kafka(route)), method);
    access.permit_any(operations, AccessTarget::basin(basin))?;
    if !access.stream_prefix().is_empty() {
        let reason =
            "Kafka topics and consumer groups cannot be used with an access token that has `auto_prefix_streams`";
        return Err(access.deny_because(operations[0], AccessTarget::basin(basin), reason));
    }
    Ok(())
}

async fn current_basin(services: &Services, access: &Access, name: &BasinName) -> Result<Arc<BasinInfo>, ApiError> {
    services.refresh_metadata(None).await?;
    access.check()?;
    let basin = services.router.basin_named(name)?;
    check_not_deleting(&basin)?;
    Ok(basin)
}

/// Creates the default basin of Kafka clients if it is missing, as their first request does.
async fn create_default_basin(services: &Services, name: &BasinName) -> Result<(), ApiError> {
    services.refresh_metadata(Some(name)).await?;
    if services.router.basin(name).is_none() {
        auto_create_basin(services.shard_client.authorized(&Access::INTERNAL), name.clone()).await?;
    }
    Ok(())
}

async fn limit_time(
    request: impl Future<Output = Result<HttpResponse, ApiError>>,
    message: &str,
) -> Result<HttpResponse, ApiError> {
    tokio::time::timeout(TIMEOUT, request).await.unwrap_or_else(|_| Err(ApiError::new(Code::UpstreamTimeout, message)))
}

async fn inspect(inspector: Inspector<'_>, route: KafkaRoute<'_>, query: &str) -> Result<Bytes, ApiError> {
    // A group ID has the same maximum length as a stream name.
    let names = || ListQuery::parse_streams(query);
    let partitions = || PartitionQuery::parse(query);
    let topic = || TopicFilter::parse(query).map(|filter| filter.0);
    let holder = inspector.access.holder();
    Ok(match route {
        KafkaRoute::Topics => encode_large(holder, list_topics(inspector, &names()?).await).await,
        KafkaRoute::Topic(name) => {
            encode_large(holder, describe_topic(inspector, &decode_segment(name)?, partitions()?).await?).await
        }
        KafkaRoute::Groups => encode_large(holder, list_groups(inspector, &names()?, topic()?.as_deref()).await?).await,
        KafkaRoute::Group(id) => {
            encode_large(
                holder,
                describe_group(inspector, &decode_segment(id)?, partitions()?, topic()?.as_deref()).await?,
            )
            .await
        }
        KafkaRoute::Transactions => encode_large(holder, list_transactions(inspector, &names()?).await?).await,
        KafkaRoute::Aborted(segment) => {
            let stream = stream_name(segment)?;
            inspector.access.authorize(Operation::Read, AccessTarget::stream(&inspector.basin.name, &stream))?;
            encode_large(holder, list_aborted(inspector, stream, AbortedQuery::parse(query)?).await?).await
        }
        KafkaRoute::TopicConfig(_) | KafkaRoute::Partitions(_) | KafkaRoute::Offsets(_) => {
            unreachable!("the gateway serves {route:?}")
        }
    })
}

async fn call_gateway(
    gateway: &Gateway,
    holder: Holder,
    parts: &Parts,
    route: KafkaRoute<'_>,
    body: &[u8],
) -> Result<HttpResponse, ApiError> {
    let content_type = parts.headers.get(CONTENT_TYPE).and_then(|value| value.to_str().ok());
    match route {
        KafkaRoute::Topics => {
            let topic = gateway.create_topic(parse_request(content_type, body)?).await?;
            return Ok(response::json(StatusCode::CREATED, encode(&topic)));
        }
        KafkaRoute::Topic(name) => gateway.delete_topic(&decode_segment(name)?).await?,
        KafkaRoute::TopicConfig(name) if parts.method == Method::GET => {
            return Ok(response::json(StatusCode::OK, encode(&gateway.topic_settings(&decode_segment(name)?).await?)));
        }
        KafkaRoute::TopicConfig(name) => {
            gateway.configure_topic(&decode_segment(name)?, parse_request(content_type, body)?).await?;
        }
        KafkaRoute::Partitions(name) => {
            let AddPartitionsRequest { partitions_count } = parse_request(content_type, body)?;
            gateway.add_partitions(&decode_segment(name)?, partitions_count).await?;
        }
        KafkaRoute::Group(id) => gateway.delete_group(&decode_segment(id)?).await?,
        KafkaRoute::Offsets(id) if parts.method == Method::POST => {
            let changes = gateway.reset_offsets(&decode_segment(id)?, &parse_request(content_type, body)?).await?;
            return Ok(response::json(StatusCode::OK, encode_large(holder, changes).await));
        }
        KafkaRoute::Offsets(id) => {
            let query = DeleteOffsetsQuery::parse(parts.uri.query().unwrap_or_default())?;
            gateway.delete_offsets(&decode_segment(id)?, &query).await?;
        }
        KafkaRoute::Groups | KafkaRoute::Transactions | KafkaRoute::Aborted(_) => {
            unreachable!("{route:?} has only GET")
        }
    }
    Ok(response::empty(StatusCode::NO_CONTENT))
}

/// Maximum duration of a request, including the wait for a permit.
const TIMEOUT: Duration = Duration::from_secs(20);
