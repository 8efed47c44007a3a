//! Adapter for tonic's stock services: health, which reflects readiness and draining, and reflection (v1 and v1alpha).

use std::cell::RefCell;
use std::convert::Infallible;
use std::fmt;
use std::future::{Future, poll_fn};
use std::pin::Pin;
use std::rc::Rc;
use std::task::{Context, Poll};
use std::time::Duration;

use api::compression::{Compression, Decompressor};
use api::grpc::frame::{self, MessageDecoder};
use api::grpc::metadata;
use bytes::Bytes;
use http::request::Parts;
use http::{Request, Response};
use http_body::{Body as _, Frame};
use node::auth::Access;
use node::connection::timeouts::ClientConnection;
use node::memory::MemoryCategory;
use node::worker::Worker;
use telemetry::task;
use tokio::sync::mpsc;
use tonic::Status;
use tonic::body::Body;
use tonic::codegen::Service;
use tonic_health::ServingStatus;
use tonic_health::server::HealthReporter;

use super::anonymous::AnonymousCalls;
use super::body::{GrpcBody, GrpcBodyState};
use super::status::CallError;
use super::tonic_body::TonicBody;
use super::{grpc_response, rpc};
use crate::request_body::RequestBody;
use crate::response::{HttpResponse, header};
use crate::response_body::ResponseContent as PayloadKind;

/// The tonic services of one worker.
pub struct TonicServices {
    services: Vec<(&'static str, RefCell<BoxedService>)>,
    reporter: HealthReporter,
    anonymous_calls: Rc<AnonymousCalls>,
}

type ResponseFuture = Pin<Box<dyn Future<Output = Result<Response<Body>, Infallible>>>>;
type BoxedService = Box<dyn FnMut(Request<ChannelBody>) -> ResponseFuture>;

impl TonicServices {
    /// Creates the services, with the health status `SERVING`.
    ///
    /// # Errors
    /// Fails if the compiled-in descriptors are inconsistent, which is a bug.
    pub async fn new() -> Result<Self, tonic_reflection::server::Error> {
        let builder = || {
            tonic_reflection::server::Builder::configure()
                .register_encoded_file_descriptor_set(api::grpc::DESCRIPTORS)
                .register_encoded_file_descriptor_set(tonic_health::pb::FILE_DESCRIPTOR_SET)
        };
        let (reporter, health) = tonic_health::server::health_reporter();
        let v1 = builder().build_v1()?;
        let v1alpha = builder().build_v1alpha()?;
        let services = vec![
            ("/grpc.health.v1.Health/", RefCell::new(boxed(health))),
            ("/grpc.reflection.v1.ServerReflection/", RefCell::new(boxed(v1))),
            ("/grpc.reflection.v1alpha.ServerReflection/", RefCell::new(boxed(v1alpha))),
        ];
        let services = Self { services, reporter, anonymous_calls: Rc::default() };
        services.report(ServingStatus::Serving).await;
        Ok(services)
    }

    /// Sets the status that the health service reports to its clients.
    pub async fn set_serving(&self, is_serving: bool) {
        self.report(if is_serving { ServingStatus::Serving } else { ServingStatus::NotServing }).await;
    }

    /// Wakes all open streaming calls.
    pub fn wake_all(&self) {
        self.anonymous_calls.wake_all();
    }

    async fn report(&self, status: ServingStatus) {
        self.reporter.set_service_status("", status).await;
        for service in rpc::services() {
            self.reporter.set_service_status(service, status).await;
        }
    }
}

fn boxed<S>(mut service: S) -> BoxedService
where
    S: Service<Request<ChannelBody>, Response = Response<Body>, Error = Infallible> + 'static,
    S::Future: 'static,
{
    Box::new(move |request| Box::pin(service.call(request)))
}

/// Handles a call outside the `millrace.v1` package. These calls need no access token, because they reveal only
/// documented information. A streaming call occupies an anonymous call slot.
///
/// # Errors
/// Fails if the method does not exist, the compression is unknown, or no slot is available.
pub(crate) async fn serve(
    worker: &Rc<Worker>,
    services: &TonicServices,
    connection: &Rc<ClientConnection>,
    parts: &Parts,
    body: RequestBody,
) -> Result<HttpResponse, CallError> {
    let path = parts.uri.path();
    let Some((_, service)) = services.services.iter().find(|(prefix, _)| path.starts_with(prefix)) else {
        return Err(CallError::no_such_method(path));
    };
    let encoding = metadata::encoding(header(&parts.headers, "grpc-encoding"))?;
    let is_streaming = !matches!(path, "/grpc.health.v1.Health/Check" | "/grpc.health.v1.Health/List");
    let slot = is_streaming.then(|| services.anonymous_calls.acquire_slot(connection.id())).transpose()?;
    let slot =
        slot.map(|slot| (slot, connection.budget_client.force_charge(MemoryCategory::Responses, STREAMING_CALL_BYTES)));
    let response_future = service.borrow_mut()(tonic_request(parts, ChannelBody::spawn(body, encoding)));
    let Ok(tonic_response) = tokio::time::timeout(REQUEST_TIME_MAX, response_future).await else {
        return Err(CallError::deadline_exceeded(false));
    };
    let (tonic_response, body) = tonic_response.unwrap_or_else(|never| match never {}).into_parts();
    // A trailers-only response has no body.
    let kind = if body.is_end_stream() {
        PayloadKind::Empty
    } else {
        let tonic_body =
            TonicBody { body, budget_client: Rc::clone(&connection.budget_client), slot, worker: Rc::clone(worker) };
        PayloadKind::Framed(Box::pin(GrpcBody::new(GrpcBodyState::Tonic(Box::new(tonic_body)), None, &Access::Open)))
    };
    let mut response = grpc_response(kind);
    *response.headers_mut() = tonic_response.headers;
    Ok(response)
}

/// Builds the request for a tonic service. Copies only the relevant headers, because the service may retain the request
/// for a long time.
fn tonic_request(parts: &Parts, body: ChannelBody) -> Request<ChannelBody> {
    let mut request = Request::new(body);
    *request.method_mut() = parts.method.clone();
    *request.version_mut() = parts.version;
    *request.uri_mut() = parts.uri.path().parse().expect("the path of a URI is a valid URI");
    let is_relevant =
        |name: &str| (name.starts_with("grpc-") && name != "grpc-encoding") || matches!(name, "content-type" | "te");
    let headers =
        parts.headers.iter().filter(|(name, value)| is_relevant(name.as_str()) && value.len() <= VALUE_BYTES_MAX);
    request.headers_mut().extend(headers.map(|(name, value)| (name.clone(), value.clone())));
    request
}

/// A `Send` request body, as tonic requires. A local task feeds it from the non-`Send` body.
///
/// Its messages are already decompressed. A client that enables compression uses it for every service, and tonic's own
/// support for zstd would link the decoders of obsolete formats.
struct ChannelBody(mpsc::Receiver<Result<Bytes, Status>>);

impl ChannelBody {
    fn spawn(body: RequestBody, encoding: Compression) -> Self {
        let (sender, receiver) = mpsc::channel(1);
        task::spawn("gRPC request body", async move {
            tokio::select! {
                result = forward_messages(body, encoding, &sender) => {
                    if let Err(status) = result {
                        sender.send(Err(status)).await.ok();
                    }
                }
                () = sender.closed() => {}
            }
        });
        Self(receiver)
    }
}

/// Sends each message of `body`, decompressed and with its prefix, until the body ends or the service drops it.
async fn forward_messages(
    mut body: RequestBody,
    encoding: Compression,
    sender: &mpsc::Sender<Result<Bytes, Status>>,
) -> Result<(), Status> {
    let bad_frame = |error: api::ApiError| Status::invalid_argument(api::subscription::message_of(&error));
    let too_large = || Status::out_of_range(format!("a request message may have at most {REQUEST_BYTES_MAX} bytes"));
    let mut decoder = MessageDecoder::new(encoding);
    // A transport error ends the body early.
    while let Some(Ok(frame)) = poll_fn(|cx| Pin::new(&mut body).poll_frame(cx)).await {
        let Ok(data) = frame.into_data() else { continue };
        decoder.push(data);
        while let Some(payload) = decoder.next_payload().map_err(bad_frame)? {
            if payload.bytes.len() > REQUEST_BYTES_MAX {
                return Err(too_large());
            }
            let message = Decompressor::default().decompress_payload(payload, REQUEST_BYTES_MAX);
            let message = message.map_err(Status::invalid_argument)?;
            let framed = [&frame::head(message.len())[..], &message].concat();
            if sender.send(Ok(framed.into())).await.is_err() {
                return Ok(());
            }
        }
        if decoder.held_bytes() > frame::HEAD_BYTES + REQUEST_BYTES_MAX {
            return Err(too_large());
        }
    }
    decoder.finish().map_err(bad_frame)
}

impl http_body::Body for ChannelBody {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        self.0.poll_recv(cx).map(|message| message.map(|message| message.map(Frame::data)))
    }
}

impl fmt::Debug for TonicServices {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("TonicServices").finish_non_exhaustive()
    }
}

/// Maximum size of a request message, which only contains a name. Larger messages are rejected.
const REQUEST_BYTES_MAX: usize = 4096;
/// Approximate memory of an open streaming call, in bytes.
const STREAMING_CALL_BYTES: usize = 8 << 10;
/// Maximum length of a forwarded header value. These headers only contain encodings and timeouts.
const VALUE_BYTES_MAX: usize = 256;
/// The call ends if its first message does not arrive within this time.
const REQUEST_TIME_MAX: Duration = Duration::from_secs(10);
