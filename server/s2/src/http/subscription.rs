//! HTTP handlers for subscriptions and commits (docs/concepts/subscriptions.md).

use std::rc::Rc;

use api::ApiError;
use api::negotiate::{self, ReadKind};
use api::resume::ResumeQuery;
use api::subscription::{Commit, SubscribeQuery};
use engine::event::BasinInfo;
use http::StatusCode;
use http::header::{ACCEPT, CONTENT_TYPE};
use http::request::Parts;
use node::auth::Access;
use node::connection::timeouts::ClientConnection;
use node::worker::Worker;

use super::append::S2_FORMAT;
use super::control::ControlRequest;
use crate::keepalive::Keepalive;
use crate::response::{self, HttpResponse, header};
use crate::response_body::ResponseContent;
use crate::route::decode_segment;
use crate::subscription::{self, SubscriptionWire};

/// Handles GET `/subscription`. The response has server-sent events, unless the client requests s2s frames.
///
/// # Errors
/// See [`subscription::open`]. Once the session has started, its errors are sent in the response body.
pub(crate) async fn subscribe(
    worker: &Rc<Worker>,
    connection: &Rc<ClientConnection>,
    parts: &Parts,
    basin: &BasinInfo,
    access: &Access,
) -> Result<HttpResponse, ApiError> {
    let headers = &parts.headers;
    let query_string = parts.uri.query().unwrap_or_default();
    let query = SubscribeQuery::parse(query_string)?;
    let (wire, content_type, keepalive) =
        match negotiate::read_kind(header(headers, CONTENT_TYPE), header(headers, ACCEPT)) {
            ReadKind::S2s => {
                let compression = negotiate::session_compression(response::requested_encodings(headers));
                (SubscriptionWire::S2s(compression), "s2s/proto", None)
            }
            ReadKind::Sse | ReadKind::Unary(_) => {
                let wire = SubscriptionWire::Sse(negotiate::format(header(headers, &S2_FORMAT))?);
                (wire, "text/event-stream", ResumeQuery::parse(query_string)?.keepalive)
            }
        };
    let session = subscription::open(worker, connection, access, headers, basin, query, wire).await?;
    let mut response = response::streaming(content_type, ResponseContent::Subscription(Box::new(session)));
    if let Some(interval) = keepalive {
        let budget_client = connection.budget_client_for(access, Some(basin.id));
        response.body_mut().set_keepalive(Keepalive::new(interval, budget_client, &worker.services.shard_client));
    }
    Ok(response)
}

impl ControlRequest<'_> {
    /// Handles POST `/consumers/{consumer}/commit`.
    ///
    /// # Errors
    /// See [`subscription::commit`].
    pub(crate) async fn commit(&self, basin: &BasinInfo, segment: &str) -> Result<HttpResponse, ApiError> {
        let name = decode_segment(segment)?;
        let commit = Commit::parse(self.required_json()?)?;
        let committed = subscription::commit(self.worker, &self.access, basin, &name, commit).await?;
        Ok(response::serialized(StatusCode::OK, &committed))
    }
}
