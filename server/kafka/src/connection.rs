//! A Kafka connection, from its first request to its close.
//!
//! As in Apache Kafka, requests take effect and get responses in the order of their arrival. Produce requests are
//! pipelined: the next one starts once the previous one is submitted, so that they can share a log write. Any other
//! request runs alone.
//!
//! One task polls both the request loop and the [`ResponseQueue`]. When the loop ends, the responses of all started
//! requests are still written.
//!
//! Kafka has no response that announces a shutdown, and clients can use only the leader of a partition. A stopping
//! node therefore serves them until it has transferred its leadership, and closes their connections last.

use std::cell::{OnceCell, RefCell};
use std::convert::Infallible;
use std::future::poll_fn;
use std::net::SocketAddr;
use std::pin::pin;
use std::rc::Rc;
use std::sync::Arc;
use std::task::Poll;
use std::time::Duration;

use api::kafka::{CheckedRequest, DecodeError, RequestHeader, api_versions, api_versions_fallback};
use bytes::Bytes;
use kafka_protocol::messages::ApiKey;
use model::{Holder, Unavailable};
use node::connection::stream::{ClientStream, ConnectionFuture};
use node::connection::timeouts::{ConnectionGuard, OpenRequest};
use node::connection::unauthenticated::Progress;
use node::memory::{BudgetClient, Charge, MemoryCategory};
use node::offload::{JobQueue, offload};
use node::settings::kafka_listeners::BoundListener;
use node::shutdown_phase::ShutdownPhase;
use telemetry::stalls::{self, RequestKind};
use tokio::io::{AsyncRead, AsyncWrite, AsyncWriteExt as _};
use tokio::time::Instant;

use super::apis::{self, APIS, Handler, Start};
use super::close_reason::CloseReason;
use super::context::{ConnectionState, KafkaWorker, RequestContext};
use super::frame_reader::{Frame, FrameReader};
use super::limits::{
    ADD_OFFSETS_IDLE_SECS_MAX, Deadline, ELEMENT_BYTES, INLINE_ELEMENTS_MAX, REQUEST_SECS_MAX, RESPONSE_BYTES_MIN,
    RequestLimits, STALL_SECS_MAX,
};
use super::outcome::{EncodedResponse, LocalFuture, Outcome, small_outcome};
use super::response_queue::{ResponseQueue, Ticket};
use super::sasl::SaslSession;

/// Serves a connection until it closes.
pub fn serve(
    kafka: Rc<KafkaWorker>,
    listener: Arc<BoundListener>,
    stream: ClientStream,
    guard: ConnectionGuard,
    peer: SocketAddr,
) -> ConnectionFuture {
    let state = Rc::new(ConnectionState::new(Rc::clone(&guard.connection), peer, listener));
    let stream = guard.connection.share_stream(stream);
    Box::pin(serve_stream(kafka, stream, guard, state))
}

async fn serve_stream<S: AsyncRead + AsyncWrite + Unpin>(
    kafka: Rc<KafkaWorker>,
    stream: S,
    guard: ConnectionGuard,
    state: Rc<ConnectionState>,
) {
    let _open = kafka.worker.metrics.kafka.open_connection();
    let stream = RefCell::new(stream);
    let peer = state.peer;
    let reason = exchange(&kafka, &stream, &guard, state).await;
    report(&kafka, peer, &reason);
    if !matches!(reason, CloseReason::Aborted | CloseReason::Io(_)) {
        // Closing a socket with unread data resets the connection, and the client may lose its last responses.
        let mut stream = stream.into_inner();
        let linger = async {
            stream.shutdown().await?;
            tokio::io::copy(&mut stream, &mut tokio::io::sink()).await
        };
        let _ = tokio::time::timeout(LINGER_TIME_MAX, guard.connection.run_until_aborted(linger)).await;
    }
}

/// Runs requests and writes their responses. Returns the reason to close the connection.
async fn exchange<S: AsyncRead + AsyncWrite + Unpin>(
    kafka: &Rc<KafkaWorker>,
    stream: &RefCell<S>,
    guard: &ConnectionGuard,
    state: Rc<ConnectionState>,
) -> CloseReason {
    let deadline = Deadline::new(guard);
    let queue = RefCell::new(ResponseQueue::new(guard, &kafka.worker.metrics.kafka));
    let reader = FrameReader::new(stream, &deadline);
    let sasl = SaslSession::new(kafka, &state);
    let budget = Rc::clone(&guard.connection.budget_client);
    let mut request_loop =
        RequestLoop { kafka, guard, deadline: &deadline, queue: &queue, state, reader, sasl, budget };
    let mut requests = pin!(async {
        let Err(reason) = request_loop.run().await;
        request_loop.deadline.clear();
        request_loop.wait_for_queue(ResponseQueue::is_empty).await;
        reason
    });
    let closed = poll_fn(|cx| {
        if guard.connection.poll_aborted(cx) {
            return Poll::Ready(CloseReason::Aborted);
        }
        for _ in 0..ROUNDS_PER_POLL_MAX {
            if let Poll::Ready(reason) = requests.as_mut().poll(cx) {
                return Poll::Ready(reason);
            }
            match queue.borrow_mut().advance(&mut *stream.borrow_mut(), cx) {
                Ok(true) => {}
                Ok(false) => return Poll::Pending,
                Err(reason) => return Poll::Ready(reason),
            }
        }
        cx.waker().wake_by_ref();
        Poll::Pending
    });
    let reason = closed.await;
    queue.borrow_mut().detach_running();
    reason
}

/// Reads the requests of a connection, and starts them in order.
struct RequestLoop<'a, S> {
    kafka: &'a Rc<KafkaWorker>,
    guard: &'a ConnectionGuard,
    deadline: &'a Deadline<'a>,
    queue: &'a RefCell<ResponseQueue<'a>>,
    state: Rc<ConnectionState>,
    reader: FrameReader<'a, S>,
    sasl: SaslSession,
    /// The budget client of the last request. The next one is charged to it while it arrives.
    budget: Rc<BudgetClient>,
}

impl<'a, S: AsyncRead + Unpin> RequestLoop<'a, S> {
    async fn run(&mut self) -> Result<Infallible, CloseReason> {
        let shutdown = &self.kafka.worker.services.shutdown;
        if self.sasl.identity().is_some() {
            self.deadline.end_setup();
        }
        let connected_at = Instant::now().into_std();
        while shutdown.phase() < ShutdownPhase::Closing {
            let limits = match self.sasl.identity() {
                Some(_) => RequestLimits::for_memory_budget(self.kafka.settings.worker_bytes_max.as_usize()),
                None => RequestLimits::UNAUTHENTICATED,
            };
            let frame = shutdown.run_until(ShutdownPhase::Closing, self.reader.read(limits.bytes_max, &self.budget));
            let frame = frame.await.ok_or(CloseReason::Draining)??;
            self.start(frame, limits).await?;
            if self.sasl.identity().is_some() {
                self.deadline.end_setup();
            }
            self.deadline.clear();
            if let Some(halt) = self.kafka.worker.halt_that_closes(connected_at) {
                return Err(CloseReason::Unavailable(Unavailable::Halted(halt).into()));
            }
            self.wait_for_queue(ResponseQueue::has_space).await;
        }
        Err(CloseReason::Draining)
    }

    /// Runs a request until the next one may start.
    async fn start(&mut self, mut frame: Frame, limits: RequestLimits) -> Result<(), CloseReason> {
        if self.sasl.expects_raw_token() {
            let (ticket, _charge) = self.admit_alone(ApiKey::SaslAuthenticate, &frame, 0).await;
            let outcome = Box::pin(self.sasl.authenticate_raw(&frame.bytes)).await;
            self.queue.borrow_mut().push_complete(ticket, Ok(outcome?));
            return Ok(());
        }
        let header = RequestHeader::parse(&frame.bytes)?;
        stalls::set_request(RequestKind::Kafka(header.api));
        let Some(handler) = apis::handler_for(header) else { return self.reject_version(header, &frame).await };
        if !matches!(handler, Handler::Negotiation) && self.sasl.identity().is_none() {
            let reason = CloseReason::Unauthenticated(header.api);
            self.sasl.record_failure(&reason);
            return Err(reason);
        }
        if header.api == ApiKey::AddOffsetsToTxn {
            self.reader.idle_secs_max = ADD_OFFSETS_IDLE_SECS_MAX;
        }
        let elements_max = match handler {
            Handler::Negotiation => RequestLimits::UNAUTHENTICATED.elements_max,
            Handler::Serial(_) | Handler::Waiting(_) | Handler::Pipelined(_) => limits.elements_max,
        };
        frame.charge.mark_waiting_for_server();
        let request = check(&frame.bytes, elements_max, self.budget.holder()).await?;
        if let Handler::Pipelined(start) = handler {
            return self.start_pipelined(start, request, frame).await;
        }
        // The request waits until the client has read all earlier responses.
        frame.charge.record_progress();
        let (ticket, _charge) = self.admit_alone(header.api, &frame, request.elements_count()).await;
        drop(frame);
        let outcome = match handler {
            Handler::Negotiation => Box::pin(self.negotiate(request)).await,
            Handler::Serial(start) => start(self.context(&request).await?, request).await,
            Handler::Waiting(start) => {
                let handled = start(self.context(&request).await?, request);
                self.run_while_wanted(handled).await
            }
            Handler::Pipelined(_) => unreachable!("handled above"),
        };
        self.queue.borrow_mut().push_complete(ticket, Ok(outcome?));
        self.sasl.check_not_failed()
    }

    async fn start_pipelined(
        &mut self,
        start: Start<LocalFuture<Outcome>>,
        request: CheckedRequest,
        Frame { bytes, mut charge, mut growth }: Frame,
    ) -> Result<(), CloseReason> {
        let arrived_at = Instant::now();
        self.deadline.set(REQUEST_SECS_MAX);
        let total_bytes = request_bytes(bytes.len(), request.elements_count());
        drop(bytes);
        if !growth.has_allowed_for(total_bytes) {
            // Such requests can wait for each other's memory, and eviction must then end some of them.
            charge.record_progress();
        }
        poll_fn(|cx| growth.poll(&charge, total_bytes, total_bytes, cx)).await;
        charge.resize(total_bytes);
        self.deadline.set(STALL_SECS_MAX);
        charge.mark_waiting_for_server();
        let ticket = self.ticket(request.header().api, arrived_at).await;
        let completion = start(self.context(&request).await?, request).await?;
        let completion = async move {
            let _charge = charge;
            completion.await
        };
        self.queue.borrow_mut().push_running(ticket, Box::pin(completion));
        Ok(())
    }

    /// Waits until all earlier responses are written and memory is available. Returns the charge for the request.
    async fn admit_alone(&self, api: ApiKey, frame: &Frame, elements_count: usize) -> (Ticket, Charge) {
        let arrived_at = Instant::now();
        self.deadline.clear();
        self.wait_for_queue(ResponseQueue::is_empty).await;
        self.deadline.set(STALL_SECS_MAX);
        let bytes = request_bytes(frame.bytes.len(), elements_count);
        let mut charge = self.guard.connection.budget_client.charge(MemoryCategory::Requests, bytes).await;
        // The client chooses how long a request waits, so a request that waits for long may be evicted.
        charge.record_progress();
        (self.ticket(api, arrived_at).await, charge)
    }

    /// Waits until the pool for responses has space, so that no response is built while unread ones exhaust it.
    async fn ticket(&self, api: ApiKey, arrived_at: Instant) -> Ticket {
        let ConnectionGuard { monitor, connection } = self.guard;
        let response_charge = connection.budget_client.charge(MemoryCategory::Responses, RESPONSE_BYTES_MIN).await;
        self.deadline.clear();
        Ticket { api, arrived_at, response_charge, _open: OpenRequest::new(monitor, connection) }
    }

    /// Completes when the queue satisfies `condition`. It needs no waker, because [`exchange`] polls the loop again
    /// whenever the queue changes.
    async fn wait_for_queue(&self, condition: fn(&ResponseQueue<'a>) -> bool) {
        poll_fn(|_| if condition(&self.queue.borrow()) { Poll::Ready(()) } else { Poll::Pending }).await;
    }

    async fn context(&mut self, request: &CheckedRequest) -> Result<RequestContext, CloseReason> {
        let identity = self.sasl.identity().ok_or(CloseReason::Unauthenticated(request.header().api))?;
        // A client with a certificate has had no SASL exchange.
        self.sasl.count_connection(identity)?;
        let basin = identity.prepare_request(self.kafka).await?;
        self.budget = self.guard.connection.budget_client_for(&identity.access, Some(basin.id));
        Ok(RequestContext {
            version: request.header().version,
            client_id: String::from_utf8_lossy(request.client_id()).into(),
            access: identity.access.clone(),
            basin,
            budget: Rc::clone(&self.budget),
            kafka: Rc::clone(self.kafka),
            connection: Rc::clone(&self.state),
            large_response_turn: OnceCell::new(),
        })
    }

    /// Runs a handler, and cancels it if the client disconnects or the server closes its connections.
    ///
    /// After a disconnect, the request gets no response. Later ones still run, because they may be Produce requests.
    async fn run_while_wanted(&self, handled: LocalFuture<Outcome>) -> Outcome {
        let handled = self.kafka.worker.services.shutdown.run_until(ShutdownPhase::Closing, handled);
        match self.guard.connection.run_until_hangup(handled).await {
            Ok(outcome) => outcome.unwrap_or(Err(CloseReason::Draining)),
            Err(_hangup) => Ok(EncodedResponse::default()),
        }
    }

    async fn negotiate(&mut self, request: CheckedRequest) -> Outcome {
        let header = request.header();
        let metrics = &self.kafka.worker.metrics.kafka;
        if header.api == ApiKey::SaslHandshake {
            self.guard.connection.record_progress(Progress::Authenticating);
            small_outcome(&self.sasl.handshake(&request.decode()?, header.version), header, metrics)
        } else if header.api == ApiKey::SaslAuthenticate {
            small_outcome(&self.sasl.authenticate(request.decode()?, header.version).await?, header, metrics)
        } else {
            let supported = APIS.iter().map(|api| (api.key, api.versions.clone()));
            small_outcome(&api_versions(&request.decode()?, header.version, supported), header, metrics)
        }
    }

    /// Handles an unsupported API or version. Only ApiVersions has a response that the client is sure to understand.
    async fn reject_version(&self, header: RequestHeader, frame: &Frame) -> Result<(), CloseReason> {
        let Some(api) = APIS.iter().find(|api| api.key == header.api && api.key == ApiKey::ApiVersions) else {
            return Err(DecodeError::Unsupported(header.api, header.version).into());
        };
        let (ticket, _charge) = self.admit_alone(header.api, frame, 0).await;
        let (header, response) = api_versions_fallback(header, &api.versions);
        self.queue
            .borrow_mut()
            .push_complete(ticket, small_outcome(&response, header, &self.kafka.worker.metrics.kafka));
        Ok(())
    }
}

impl<S> Drop for RequestLoop<'_, S> {
    fn drop(&mut self) {
        // A handler's state may own a task whose context refers back to that state.
        self.state.clear();
    }
}

/// Verifies the lengths in a request. A helper thread does so for a request with many elements.
async fn check(frame: &Bytes, elements_max: usize, holder: Holder) -> Result<CheckedRequest, DecodeError> {
    match CheckedRequest::new(frame, elements_max.min(INLINE_ELEMENTS_MAX)) {
        Err(DecodeError::TooManyElements) if elements_max > INLINE_ELEMENTS_MAX => {
            let frame = frame.clone();
            Box::pin(offload(JobQueue::Requests(holder), move || CheckedRequest::new(&frame, elements_max))).await
        }
        result => result,
    }
}

/// Returns the memory charge for a request while it runs.
const fn request_bytes(frame_bytes: usize, elements_count: usize) -> usize {
    REQUEST_OVERHEAD_BYTES + frame_bytes + elements_count * ELEMENT_BYTES
}

/// Logs and counts the end of a connection.
fn report(kafka: &KafkaWorker, peer: SocketAddr, reason: &CloseReason) {
    let metrics = &kafka.worker.metrics.kafka;
    let is_noteworthy = match reason {
        CloseReason::Disconnected
        | CloseReason::Io(_)
        | CloseReason::Aborted
        | CloseReason::Draining
        | CloseReason::ProduceFailed => false,
        CloseReason::InvalidSize { .. } | CloseReason::Malformed(_) => {
            metrics.invalid_requests_total.add(1);
            true
        }
        CloseReason::Unauthenticated(_) | CloseReason::AuthenticationFailed(_) => {
            metrics.authentication_failures_total.add(1);
            true
        }
        CloseReason::TooManyConnections | CloseReason::BasinMissing(_) | CloseReason::Unavailable(_) => true,
        CloseReason::Unencodable(..) => {
            return tracing::error!(%peer, %reason, "closed a Kafka connection because of a bug");
        }
    };
    if is_noteworthy && kafka.should_warn() {
        tracing::warn!(%peer, %reason, "closed a Kafka connection");
    } else {
        tracing::debug!(%peer, %reason, "Kafka connection closed");
    }
}

/// Memory for the futures and the context of a running request.
const REQUEST_OVERHEAD_BYTES: usize = 2 << 10;
/// Number of times that the loop and the queue are polled before the task yields to other connections.
const ROUNDS_PER_POLL_MAX: usize = 8;
/// Time for the client to close its side after the server has closed its own.
const LINGER_TIME_MAX: Duration = Duration::from_secs(1);
