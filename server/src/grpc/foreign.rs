//! Services that are not ours, as tonic has them: health (which follows the drain) and reflection, v1 and v1alpha.

use std::cell::RefCell;
use std::convert::Infallible;
use std::fmt;
use std::future::{Future, poll_fn};
use std::pin::Pin;
use std::rc::Rc;
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::Bytes;
use http::request::Parts;
use http::{Request, Response};
use http_body::{Body as _, Frame};
use tokio::sync::mpsc;
use tonic::body::Body;
use tonic::codec::CompressionEncoding::{Gzip, Zstd};
use tonic::codegen::Service;
use tonic_health::ServingStatus;
use tonic_health::server::HealthReporter;

use super::body::{GrpcBody, Kind};
use super::foreign_body::Foreign;
use super::guests::Guests;
use super::refused::Refused;
use super::{begun, rpc};
use crate::access::Access;
use crate::http::Front;
use crate::http::answer::Answer;
use crate::http::inflow::Inflow;
use crate::http::ledger::Purpose;
use crate::http::payload::Kind as PayloadKind;
use crate::http::watch::Connection;

/// The services of one front.
pub(crate) struct Services {
    services: Vec<(&'static str, RefCell<Serve>)>,
    reporter: HealthReporter,
    guests: Rc<Guests>,
}

type Answering = Pin<Box<dyn Future<Output = Result<Response<Body>, Infallible>>>>;
type Serve = Box<dyn FnMut(Request<Fed>) -> Answering>;

impl Services {
    /// Healthy, and able to tell what is served.
    ///
    /// # Errors
    /// When the descriptors do not fit each other, which is our mistake.
    pub(crate) async fn new() -> Result<Self, tonic_reflection::server::Error> {
        let builder = || {
            tonic_reflection::server::Builder::configure()
                .register_encoded_file_descriptor_set(api::grpc::DESCRIPTORS)
                .register_encoded_file_descriptor_set(tonic_health::pb::FILE_DESCRIPTOR_SET)
        };
        let (reporter, health) = tonic_health::server::health_reporter();
        // Clients that compress do so whatever they call.
        let health =
            health.accept_compressed(Gzip).accept_compressed(Zstd).max_decoding_message_size(REQUEST_BYTES_MAX);
        let v1 = builder().build_v1()?.accept_compressed(Gzip).accept_compressed(Zstd);
        let v1 = v1.max_decoding_message_size(REQUEST_BYTES_MAX);
        let v1alpha = builder().build_v1alpha()?.accept_compressed(Gzip).accept_compressed(Zstd);
        let v1alpha = v1alpha.max_decoding_message_size(REQUEST_BYTES_MAX);
        let services = vec![
            ("/grpc.health.v1.Health/", RefCell::new(boxed(health))),
            ("/grpc.reflection.v1.ServerReflection/", RefCell::new(boxed(v1))),
            ("/grpc.reflection.v1alpha.ServerReflection/", RefCell::new(boxed(v1alpha))),
        ];
        let services = Self { services, reporter, guests: Rc::default() };
        services.report(ServingStatus::Serving).await;
        Ok(services)
    }

    /// Sets the status that the health service reports to its clients.
    pub(crate) async fn set_serving(&self, is_serving: bool) {
        self.report(if is_serving { ServingStatus::Serving } else { ServingStatus::NotServing }).await;
    }

    /// Wakes the calls that are open.
    pub(crate) fn wake_all(&self) {
        self.guests.wake_all();
    }

    async fn report(&self, status: ServingStatus) {
        self.reporter.set_service_status("", status).await;
        for service in rpc::SERVICES {
            self.reporter.set_service_status(service, status).await;
        }
    }
}

fn boxed<S>(mut service: S) -> Serve
where
    S: Service<Request<Fed>, Response = Response<Body>, Error = Infallible> + 'static,
    S::Future: 'static,
{
    Box::new(move |request| Box::pin(service.call(request)))
}

/// Answers a call that is none of the package. No access token is needed: nothing is told that the documentation does not
/// say. Whoever stays has a place among the guests.
///
/// # Errors
/// When there is no such method, or no place.
pub(crate) async fn serve(
    front: &Rc<Front>,
    services: &Services,
    connection: &Rc<Connection>,
    parts: &Parts,
    body: Inflow,
) -> Result<Answer, Refused> {
    let path = parts.uri.path();
    let Some((_, service)) = services.services.iter().find(|(prefix, _)| path.starts_with(prefix)) else {
        return Err(Refused::no_such_method(path));
    };
    let stays = !matches!(path, "/grpc.health.v1.Health/Check" | "/grpc.health.v1.Health/List");
    let place = stays.then(|| services.guests.enter(connection.id())).transpose()?;
    let place = place.map(|place| (place, connection.party.take(Purpose::Answers, STAY_BYTES)));
    let answering = service.borrow_mut()(request(parts, body));
    let Ok(answered) = tokio::time::timeout(REQUEST_TIME_MAX, answering).await else {
        return Err(Refused::too_late(false));
    };
    let (answered, body) = answered.unwrap_or_else(|never| match never {}).into_parts();
    // An answer that has nothing but a status ends with its head.
    let kind = if body.is_end_stream() {
        PayloadKind::Empty
    } else {
        let foreign = Foreign { body, party: Rc::clone(&connection.party), place, front: Rc::clone(front) };
        PayloadKind::Framed(Box::pin(GrpcBody::new(Kind::Foreign(Box::new(foreign)), None, &Access::Open)))
    };
    let mut answer = begun(kind);
    *answer.headers_mut() = answered.headers;
    Ok(answer)
}

/// The request as the service gets it: it may keep what it gets for long, so of the head only what concerns it.
fn request(parts: &Parts, body: Inflow) -> Request<Fed> {
    let mut request = Request::new(Fed::by(body));
    *request.method_mut() = parts.method.clone();
    *request.version_mut() = parts.version;
    *request.uri_mut() = parts.uri.path().parse().expect("the path of a URI is one");
    let concerns = |name: &str| name.starts_with("grpc-") || matches!(name, "content-type" | "te");
    let headers =
        parts.headers.iter().filter(|(name, value)| concerns(name.as_str()) && value.len() <= VALUE_BYTES_MAX);
    request.headers_mut().extend(headers.map(|(name, value)| (name.clone(), value.clone())));
    request
}

/// A body that may be sent to another thread, as these services want it: fed from one that may not.
struct Fed(mpsc::Receiver<Bytes>);

impl Fed {
    fn by(mut body: Inflow) -> Self {
        let (feed, fed) = mpsc::channel(1);
        tokio::task::spawn_local(async move {
            loop {
                let frame = tokio::select! {
                    frame = poll_fn(|cx| Pin::new(&mut body).poll_frame(cx)) => frame,
                    () = feed.closed() => return,
                };
                // What breaks off ends early: a message that is cut short is refused.
                let Some(Ok(frame)) = frame else { return };
                if let Ok(data) = frame.into_data()
                    && feed.send(data).await.is_err()
                {
                    return;
                }
            }
        });
        Self(fed)
    }
}

impl http_body::Body for Fed {
    type Data = Bytes;
    type Error = Infallible;

    fn poll_frame(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, Infallible>>> {
        self.0.poll_recv(cx).map(|data| data.map(|data| Ok(Frame::data(data))))
    }
}

impl fmt::Debug for Services {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Services").finish_non_exhaustive()
    }
}

/// Largest message of a request: a name. A larger one is refused.
const REQUEST_BYTES_MAX: usize = 4096;
/// What is kept for a call that stays, in round figures.
const STAY_BYTES: usize = 8 << 10;
/// Largest value of a header that such a service gets to see: names of codings and times.
const VALUE_BYTES_MAX: usize = 256;
/// The first message of a request has to come within this time, or the call ends.
const REQUEST_TIME_MAX: Duration = Duration::from_secs(10);
