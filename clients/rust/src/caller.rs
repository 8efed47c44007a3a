//! Retries: when to repeat a request, how long to wait, and which node to avoid.

use std::collections::VecDeque;
use std::fmt;
use std::sync::{Arc, Mutex, Weak};
use std::time::Duration;

use http::{HeaderMap, HeaderValue};
use tokio::time::{Instant, sleep};
use tonic::{Code, Response, Status};

use crate::attempt::{Dispatch, Observation, Observer, operation};
use crate::backoff::Backoff;
use crate::channel::{Channel, Destination};
use crate::config::Token;
use crate::connection::{Connection, OpenConnection};
use crate::error::{Error, ErrorKind, Outcome, Result};
use crate::error_code::ErrorCode;
use crate::liveness;
use crate::multiplexer::{Admission, Multiplexer};
use crate::node::Node;
use crate::proto::WorkerHint;
use crate::retry_log::RetryLog;
use crate::router::{Route, Router};
use crate::runtime::lock;
use crate::steering;
use crate::stream_cache::StreamCache;
use crate::watchdog::{Transfer, Watchdog};

/// Whether a call may be repeated. Each method of `millrace.v1` declares its `idempotency_level`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[cfg_attr(not(feature = "raw"), expect(unreachable_pub, reason = "only that feature exports it"))]
#[non_exhaustive]
pub enum Idempotency {
    /// The call changes nothing. It is retried like an idempotent one, and its errors have no effect.
    ReadOnly,
    /// The call is retried after any temporary error. Its first attempt may take 3 seconds, and each timeout doubles
    /// that time.
    Idempotent,
    /// The call is retried only after an error that had no effect. An attempt may take 30 seconds, unless its node
    /// stops responding while another one responds.
    NotIdempotent,
}

/// The settings that a handle uses for all its calls.
#[derive(Debug, Clone)]
pub(crate) struct Caller {
    pub(crate) router: Arc<Router>,
    pub(crate) token: Arc<Token>,
    pub(crate) retry_time: Duration,
    pub(crate) route: Arc<Mutex<Route>>,
    pub(crate) streams: Arc<Mutex<StreamCache>>,
    pub(crate) multiplexer: Arc<Multiplexer>,
    pub(crate) admission: Arc<Admission>,
    pub(crate) headers: HeaderMap,
    pub(crate) on_retry: Option<RetryHook>,
    pub(crate) observer: Option<Arc<Observer>>,
}

/// The application's function that is called before each retry.
#[derive(Clone)]
pub(crate) struct RetryHook(pub(crate) Arc<dyn Fn(&Error) + Send + Sync>);

impl fmt::Debug for RetryHook {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("RetryHook")
    }
}

impl Caller {
    /// Starts an operation, which may need several attempts.
    pub(crate) fn attempts(&self, idempotency: Idempotency) -> Attempts {
        let base_timeout = if idempotency == Idempotency::NotIdempotent { TIMEOUT_MAX } else { TIMEOUT_MIN };
        Attempts {
            caller: self.clone(),
            idempotency,
            backoff: Backoff::new(self.retry_time),
            log: RetryLog::default(),
            operation: "",
            observations: VecDeque::new(),
            dispatch: None,
            node: None,
            connection: Weak::new(),
            transfer: Transfer::SMALL,
            tried: Vec::new(),
            base_timeout,
            failures_count: 0,
            timeouts: 0,
            leaves_suspects: !self.retry_time.is_zero(),
            suspicions: 0,
            may_refresh_token: true,
        }
    }

    /// Makes a unary call with retries.
    pub(crate) async fn call<R: Clone, T, F>(
        &self,
        idempotency: Idempotency,
        request: R,
        rpc: impl Fn(Channel, R) -> F,
    ) -> Result<T>
    where
        F: Future<Output = Result<Response<T>, Status>>,
    {
        self.attempts(idempotency).call(request, rpc).await
    }
}

/// The attempts of one call or session.
#[derive(Debug)]
pub(crate) struct Attempts {
    caller: Caller,
    idempotency: Idempotency,
    backoff: Backoff,
    log: RetryLog,
    /// The operation of the current attempt.
    operation: &'static str,
    /// The unreported requests of the current call, oldest first. Only the session of a producer has several.
    observations: VecDeque<Observation>,
    /// Gets the node of an observed attempt.
    dispatch: Option<Dispatch>,
    /// The node of the current attempt.
    node: Option<Arc<Node>>,
    /// The connection of the current attempt.
    connection: Weak<OpenConnection>,
    transfer: Transfer,
    /// The nodes on which attempts have failed since the last progress.
    tried: Vec<Arc<Node>>,
    base_timeout: Duration,
    /// The number of failed attempts since the last progress.
    failures_count: u32,
    /// The number of timeouts since the last progress.
    timeouts: u32,
    /// True if an attempt ends when its node is [suspected](liveness).
    leaves_suspects: bool,
    /// The number of attempts that have left a suspected node since the last progress.
    suspicions: u32,
    may_refresh_token: bool,
}

impl Attempts {
    /// Sets the time that the first attempt may take.
    pub(crate) const fn with_timeout(mut self, timeout: Duration) -> Self {
        self.base_timeout = timeout;
        self
    }

    /// Sets the large message whose progress extends the timeouts.
    pub(crate) const fn with_transfer(mut self, transfer: Transfer) -> Self {
        self.transfer = transfer;
        self
    }

    /// Makes later waits continue when their node is [suspected](liveness).
    pub(crate) const fn ignore_suspicions(&mut self) {
        self.leaves_suspects = false;
    }

    /// Starts the timeout for the next response of the current attempt.
    pub(crate) fn watchdog(&self) -> Watchdog {
        self.watchdog_for(self.transfer)
    }

    /// Like [`Self::watchdog`], for a session whose requests differ in size.
    pub(crate) fn watchdog_for(&self, transfer: Transfer) -> Watchdog {
        Watchdog::start(Weak::clone(&self.connection), transfer, self.timeout(), self.may_leave())
    }

    /// Returns the number of failed attempts since the last progress.
    pub(crate) const fn failures_count(&self) -> u32 {
        self.failures_count
    }

    const fn may_leave(&self) -> bool {
        self.leaves_suspects && self.suspicions < SUSPICIONS_MAX
    }

    /// Returns the time after which the current attempt is abandoned, unless it makes progress.
    fn timeout(&self) -> Duration {
        let doubled = self.base_timeout.saturating_mul(2_u32.saturating_pow(self.timeouts));
        doubled.min(TIMEOUT_MAX.max(self.base_timeout))
    }

    /// Returns the time for which the caller still waits if nothing makes progress: this attempt and its retries.
    pub(crate) fn remaining_time(&self) -> Duration {
        self.timeout().saturating_add(self.backoff.remaining_time())
    }

    /// Starts an attempt. It connects first, so that a timeout of the attempt implies that the request was sent.
    pub(crate) async fn connect(&mut self, operation: &'static str) -> Result<Channel> {
        self.begin_call(operation);
        let destination = self.choose_destination().await?;
        Ok(destination.channel(Arc::clone(&self.caller.token), self.caller.headers.clone()))
    }

    /// Like [`Self::connect`], for an append that has the value of the `authorization` header.
    pub(crate) async fn connect_with(&mut self, token: Option<HeaderValue>) -> Result<Channel> {
        self.begin_call(operation::APPEND);
        Ok(self.choose_destination().await?.channel_with(token, self.caller.headers.clone()))
    }

    /// Starts an attempt that needs no call of its own. The caller must end the observation.
    pub(crate) fn begin(&mut self, operation: &'static str) -> Option<Observation> {
        self.operation = operation;
        // A `Ping` is not the application's request.
        let observer = self.caller.observer.as_ref().filter(|_| operation != operation::PING)?;
        let is_read_only = self.idempotency == Idempotency::ReadOnly || operation == operation::LOCATE;
        let observation = observer.observe(operation, is_read_only);
        self.dispatch = Some(observation.dispatch.clone());
        Some(observation)
    }

    fn begin_call(&mut self, operation: &'static str) {
        self.observations.clear();
        let observation = self.begin(operation);
        self.observations.extend(observation);
    }

    /// Observes a further batch in the current session.
    pub(crate) fn observe_batch(&mut self) {
        if let Some(observer) = &self.caller.observer
            && let Some(node) = &self.node
        {
            let observation = observer.observe(operation::APPEND, false);
            observation.dispatch.record(address_of(node));
            self.observations.push_back(observation);
        }
    }

    /// Reports the failure of the current attempt, unless that has happened already. A timeout then names its wait.
    pub(crate) fn fail(&mut self, error: Error) -> Error {
        let error = match &self.node {
            Some(node) => error.naming_wait(Awaited(self.operation), address_of(node)),
            None => error,
        };
        self.observations.drain(..).for_each(|observation| observation.end(Some(&error)));
        error
    }

    /// Returns the error of an entry that has expired in the queue, and makes it final.
    pub(crate) fn expire_queued(&mut self) -> Error {
        self.backoff = Backoff::new(Duration::ZERO);
        let next = self.caller.router.choose(&lock(&self.caller.route), &mut self.tried);
        let error = Error::timeout(self.caller.retry_time).with_outcome(Outcome::NoEffect).sparing_node();
        error.naming_wait("room behind its earlier requests to", address_of(&next))
    }

    /// Chooses the node and the connection of an attempt that has begun.
    pub(crate) async fn choose_destination(&mut self) -> Result<Destination> {
        let (node, is_leader, worker) = {
            let route = lock(&self.caller.route);
            let node = self.caller.router.choose(&route, &mut self.tried);
            let is_leader = route.is_led_by(&node);
            (node, is_leader, route.worker)
        };
        self.node = Some(Arc::clone(&node));
        if let Some(dispatch) = self.dispatch.take() {
            dispatch.record(address_of(&node));
        }
        let steered = worker.and_then(|worker| node.pool.steered(worker));
        let is_steered = steered.is_some();
        let connection = match steered {
            Some(steered) => steered,
            None if self.may_leave() => liveness::connect(&self.caller.router, &node)
                .await
                .map_err(|error| error.naming_wait("a connection to", address_of(&node)))?,
            None => node.pool.connection().await?,
        };
        self.set_connection(&connection);
        Ok(Destination { node, connection, is_leader, is_steered })
    }

    /// Records the connection of the current attempt.
    pub(crate) fn set_connection(&mut self, connection: &Connection) {
        if let Some(node) = self.node.as_ref().filter(|_| self.leaves_suspects) {
            liveness::monitor(&self.caller.router, node, connection);
        }
        self.connection = Arc::downgrade(connection);
    }

    /// Sets the route of later attempts.
    pub(crate) fn set_route(&mut self, route: Arc<Mutex<Route>>) {
        self.caller.route = route;
    }

    /// Records that the current attempt has received a successful response.
    pub(crate) fn record_progress(&mut self) {
        if let Some(observation) = self.observations.pop_front() {
            observation.end(None);
        }
        self.node.iter().for_each(|node| node.record_success());
        self.backoff.reset();
        self.log.record_progress();
        self.tried.clear();
        self.failures_count = 0;
        self.timeouts = 0;
        self.suspicions = 0;
        self.may_refresh_token = true;
    }

    /// Records the `leader` field of a response, which is empty if the responding node is the leader.
    pub(crate) fn record_leader(&self, leader: &str) {
        let mut route = lock(&self.caller.route);
        if !leader.is_empty() {
            self.caller.router.set_leader(&mut route, leader);
        } else if let Some(node) = self.node.as_ref().filter(|node| node.cluster_id.is_some()) {
            // A configured endpoint is not recorded, because it may be a load balancer.
            route.leader = Some(Arc::clone(node));
        }
    }

    /// Records the `worker_hint` of an acknowledgement, and starts to connect to that worker. Returns true if a new
    /// attempt would use that connection instead of the current one.
    pub(crate) fn record_worker(&self, hint: Option<WorkerHint>) -> bool {
        let Some(worker) = hint else { return false };
        let Some(node) = &self.node else { return false };
        let mut route = lock(&self.caller.route);
        // Behind a load balancer, another connection could lead to another node.
        let is_direct = route.is_led_by(node) || route.cluster_id.as_deref() == Some("");
        if !is_direct || !self.caller.router.is_routing {
            return false;
        }
        route.worker = Some(worker);
        steering::connect_if_due(node, worker);
        // If it is the current connection, NAT has changed its port or the server has refused to move it.
        node.pool.steered(worker).is_some_and(|steered| Arc::as_ptr(&steered) != self.connection.as_ptr())
    }

    /// Returns true if a new attempt would go to the leader instead of the current node.
    pub(crate) fn can_move_to_leader(&self) -> bool {
        let route = lock(&self.caller.route);
        let is_at_leader = self.node.as_ref().is_some_and(|node| route.is_led_by(node));
        !is_at_leader && route.leader.as_ref().is_some_and(|leader| leader.is_up())
    }

    /// Records a failed attempt, and waits for the next one. Returns `error` if there must be none.
    pub(crate) async fn retry(&mut self, error: Error) -> Result<()> {
        let error = self.fail(error);
        self.failures_count = self.failures_count.saturating_add(1);
        let node = self.node.take();
        if let Some(node) = node.as_ref().filter(|_| error.is_node_failure()) {
            node.record_failure();
        }
        let is_safe = self.idempotency != Idempotency::NotIdempotent || error.outcome() == Outcome::NoEffect;
        if !(is_safe && self.may_succeed(&error, node.as_deref())) {
            return Err(error);
        }
        // Another node would not help with a limit or a forgotten writer, and the client would leave the leader.
        if error.grpc_code() != Some(Code::ResourceExhausted) && error.code() != ErrorCode::OutcomeUnknown {
            self.tried.extend(node.clone());
        }
        let Some(delay) = self.next_delay(&error) else { return Err(error) };
        self.log.record_retry(node.as_deref().map_or("", address_of), &error);
        if let Some(RetryHook(hook)) = &self.caller.on_retry {
            hook(&error);
        }
        sleep(delay).await;
        Ok(())
    }

    /// Makes a unary call with retries. The outcome of its error covers all attempts.
    pub(crate) async fn call<R: Clone, T, F>(&mut self, request: R, rpc: impl Fn(Channel, R) -> F) -> Result<T>
    where
        F: Future<Output = Result<Response<T>, Status>>,
    {
        let mut outcome = Outcome::NoEffect;
        loop {
            let result = match self.connect(operation::of_request::<R>()).await {
                Ok(channel) => self.watchdog().guard(Box::pin(rpc(channel, request.clone()))).await,
                Err(error) => Err(error),
            };
            let error = match result {
                Ok(response) => {
                    self.record_progress();
                    return Ok(response.into_inner());
                }
                Err(error) => self.fail(error),
            };
            if error.outcome() == Outcome::Unknown && self.idempotency != Idempotency::ReadOnly {
                outcome = Outcome::Unknown;
            }
            self.retry(error.with_outcome(outcome)).await?;
        }
    }

    /// Counts a failure. Returns `None` if the retry time has passed, which never applies to a suspicion.
    fn next_delay(&mut self, error: &Error) -> Option<Duration> {
        if error.is_suspicion() {
            self.suspicions += 1;
            return Some(Duration::ZERO);
        }
        self.timeouts += u32::from(error.kind() == ErrorKind::Timeout);
        self.backoff.next_delay(Instant::now(), error.retry_after())
    }

    fn may_succeed(&mut self, error: &Error, node: Option<&Node>) -> bool {
        // A bad certificate or a foreign server at an advertised address implies nothing about the other nodes.
        let is_bad_hint = error.is_node_failure() && node.is_some_and(|node| node.cluster_id.is_some());
        let is_expired = error.code() == ErrorCode::Authn && matches!(*self.caller.token, Token::Source(_));
        error.is_retryable() || is_bad_hint || (is_expired && std::mem::take(&mut self.may_refresh_token))
    }
}

/// What an attempt of an operation waits for. The address of a node follows the text.
struct Awaited(&'static str);

impl fmt::Display for Awaited {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.0 {
            operation::APPEND => f.write_str("the acknowledgement of an append from"),
            operation::LOCATE => f.write_str("the location of a stream from"),
            operation::READ | operation::READ_SESSION => f.write_str("records from"),
            operation::SUBSCRIBE => f.write_str("events from"),
            other => write!(f, "the response to {other} from"),
        }
    }
}

fn address_of(node: &Node) -> &str {
    node.pool.address.authority.as_str()
}

/// Later attempts get their whole timeout, so that false suspicions cannot prevent progress.
const SUSPICIONS_MAX: u32 = 2;
/// The time that the first attempt may take if it can be repeated.
pub(crate) const TIMEOUT_MIN: Duration = Duration::from_secs(3);
/// The time that an attempt may take if it cannot be repeated.
pub(crate) const TIMEOUT_MAX: Duration = Duration::from_secs(30);
