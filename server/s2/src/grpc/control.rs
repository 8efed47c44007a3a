//! The control plane of `millrace.v1`. A call is served by the handler of its HTTP route (`api::grpc::control`), which
//! checks the permissions, meters the operation and writes the audit log.

use std::pin::Pin;
use std::rc::Rc;

use api::grpc::control::{BINDINGS, Binding, adapt_error};
use api::grpc::frame::OutgoingMessage;
use api::{ApiError, Code};
use bytes::Bytes;
use http::header::{CONTENT_ENCODING, CONTENT_TYPE};
use http::request::Parts;
use http::{HeaderValue, Method, Uri};
use node::connection::timeouts::ClientConnection;
use node::memory::MemoryCategory;
use node::offload::{JobQueue, offload_if};

use super::status::CallError;
use super::{CallOutput, GrpcCall, charge_response};
use crate::request_body::RequestBody;
use crate::response::{HttpResponse, header};
use crate::response_body::ResponseContent;
use crate::route::Route;

/// The full names of the control plane's services.
pub(crate) const SERVICES: &[&str] = &[
    "millrace.v1.AccessTokenService",
    "millrace.v1.GrantService",
    "millrace.v1.NetworkPolicyService",
    "millrace.v1.RateLimitService",
    "millrace.v1.LocationService",
    "millrace.v1.UsageService",
    "millrace.v1.AdminService",
    "millrace.v1.BasinService",
    "millrace.v1.KafkaService",
    "millrace.v1.StreamService",
    "millrace.v1.ConsumerService",
];

/// The bytes of JSON that a worker converts to protobuf itself, which takes about half a millisecond.
const INLINE_TRANSCODED_BYTES_MAX: usize = 16 << 10;

/// The handlers of the HTTP API.
pub(crate) trait HttpRoutes {
    /// Authenticates, authorizes and serves a request.
    fn serve_route<'a>(
        &'a self,
        connection: &'a Rc<ClientConnection>,
        parts: &'a Parts,
        body: RequestBody,
    ) -> Pin<Box<dyn Future<Output = Result<HttpResponse, ApiError>> + 'a>>;
}

/// A method of the control plane.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct ControlRpc(&'static Binding);

impl ControlRpc {
    /// Returns the method with a name such as `BasinService/ListBasins`.
    pub(crate) fn parse(method: &str) -> Option<Self> {
        let (service, name) = method.split_once('/')?;
        BINDINGS.iter().find(|binding| binding.name == name && binding.service == service).map(Self)
    }

    /// Returns the metrics row, which is that of the method's route.
    pub(crate) fn metrics_row(self) -> usize {
        self.route().metrics_row(&self.http_method())
    }

    /// Returns true if the method has side effects.
    pub(crate) fn is_mutating(self) -> bool {
        self.0.http_method != "GET"
    }

    /// Returns true if only the method's handler may authenticate the client. The admin API must work without a quorum,
    /// and a revocation while the client's shares are used up.
    pub(crate) fn authenticates_itself(self) -> bool {
        self.0.service == "AdminService" || matches!(self.route(), Route::AccessToken(_))
    }

    fn route(self) -> Route<'static> {
        Route::parse(self.0.path).expect("every method is bound to a route")
    }

    fn http_method(self) -> Method {
        self.0.http_method.parse().expect("every method is bound to an HTTP method")
    }
}

impl GrpcCall<'_> {
    /// Serves a call of the control plane.
    pub(super) async fn control(&self, rpc: ControlRpc, message: Bytes) -> Result<CallOutput, CallError> {
        let response = self.call_route(rpc, message).await?;
        let mut outgoing = OutgoingMessage::with_capacity(response.len());
        outgoing.buffer_mut().extend_from_slice(&response);
        // After a change, a lack of memory must not become an error, because that would report "no effect".
        let force_charge = || self.connection.budget_client.force_charge(MemoryCategory::Responses, response.len());
        Ok(CallOutput::Message(outgoing, rpc.is_mutating().then(force_charge)))
    }

    /// Converts the request message, passes it to the handler of its route, and returns the response message.
    async fn call_route(&self, rpc: ControlRpc, message: Bytes) -> Result<Bytes, ApiError> {
        let request = rpc.0.request(&message)?;
        let mut parts = self.parts.clone();
        parts.method = rpc.http_method();
        parts.uri = with_target(&self.parts.uri, &request.target)?;
        parts.headers.remove(CONTENT_ENCODING);
        parts.headers.insert(CONTENT_TYPE, HeaderValue::from_static("application/json"));
        for (name, value) in request.headers {
            parts.headers.insert(name, HeaderValue::try_from(value).expect("the value is printable ASCII"));
        }
        let body = RequestBody::buffered(request.body.into(), self.connection);
        let response = self.routes.serve_route(self.connection, &parts, body).await.map_err(adapt_error)?;
        if !response.status().is_success() {
            return Err(ApiError::new(Code::Other, format!("the route responded with {}", response.status())));
        }
        let json =
            if let ResponseContent::Full(json) = response.body().content() { json.clone() } else { Bytes::new() };
        let provision = header(response.headers(), "s2-provision-result").map(str::to_owned);
        let is_slow = json.len() > INLINE_TRANSCODED_BYTES_MAX;
        // Like the response itself, the JSON is charged even if memory is short once a change has been made.
        let charge = if rpc.is_mutating() {
            self.connection.budget_client.force_charge(MemoryCategory::Responses, json.len())
        } else {
            charge_response(self.connection, json.len())?
        };
        let transcode = move || rpc.0.response(&json, provision.as_deref()).map(Bytes::from);
        offload_if(is_slow, JobQueue::Responses(charge.holder()), transcode).await
    }
}

/// Replaces the path and query of `uri`.
fn with_target(uri: &Uri, target: &str) -> Result<Uri, ApiError> {
    let too_long = || ApiError::new(Code::Invalid, "the names in the request are too long");
    let mut parts = uri.clone().into_parts();
    parts.path_and_query = Some(target.parse().map_err(|_| too_long())?);
    Uri::from_parts(parts).map_err(|_| too_long())
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns true for the routes that no method of the control plane covers.
    fn is_left_out(route: Route<'_>) -> bool {
        // Pages for browsers, probes and Prometheus. gRPC has its own health and reflection services.
        let is_system = matches!(route, Route::System(_));
        let has_internal_format =
            matches!(route, Route::Backup | Route::Restore | Route::Admin(crate::route::AdminRoute::ClusterCommands));
        // RecordService, LeaseService and SubscriptionService cover these.
        let is_data_plane = matches!(
            route,
            Route::Records(_)
                | Route::Tail(_)
                | Route::LegacyAppend(..)
                | Route::Locate(_)
                | Route::AppendMany
                | Route::Lease(_)
                | Route::ClearEpoch(_)
                | Route::Subscription
                | Route::ConsumerCommit(_)
        );
        // Only the commands and the console use it.
        let is_conditional_change = matches!(route, Route::Incarnation(..));
        is_system || has_internal_format || is_data_plane || is_conditional_change
    }

    /// Returns the route and method as text, without the names of the route's segments.
    fn shape(route: Route<'_>, method: &str) -> String {
        format!("{method} {}", format!("{route:?}").split('"').step_by(2).collect::<String>())
    }

    #[test]
    fn every_route_of_the_control_plane_has_exactly_one_method() {
        let mut routes = Vec::new();
        for route in Route::all().filter(|route| !is_left_out(*route)) {
            routes.extend(route.allowed_methods().split(", ").map(|method| shape(route, method)));
        }
        let mut methods: Vec<_> = BINDINGS.iter().map(|it| shape(ControlRpc(it).route(), it.http_method)).collect();
        routes.sort();
        methods.sort();
        assert_eq!(routes, methods);
    }
}
