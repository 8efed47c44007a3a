//! Append sessions: reads inputs from the request body, pipelines them to the shard, and sends acks in the response
//! body.
//!
//! The response body drives the session, which provides backpressure: if the client reads no acks, the session is not
//! polled and reads no input.
//!
//! Guarantees:
//! - Acks are sent strictly in input order.
//! - The first failure follows all earlier acks, and no later input is applied, because the shard poisons the session.
//! - Dropping the session notifies the shard.
//!
//! In a cluster, leaders and replicas may move during a session. An input that was rejected for that reason was not
//! applied, and neither was any later input. The session resends them all in order, and the client sees only a pause.
//! A repeat is the exception: it is not in the log, so later inputs may be stored although it fails. The session then
//! resends them only if all are idempotent, and otherwise ends with an unknown outcome.

use std::collections::VecDeque;
use std::future::Future;
use std::pin::Pin;
use std::rc::Rc;
use std::task::{Context, Poll, ready};

use api::ApiError;
use bytes::BytesMut;
use engine::call::AppendOutcome;
use engine::event::{Append, AppendIdentity, Op, SessionId, Target};
use futures_util::future::LocalBoxFuture;
use http_body::Body;
use model::grant::AccessTarget;
use model::{Failure, ShardId, Unavailable};
use node::append_timing::{AppendSource, TimingOptions};
use node::auth::Access;
use node::connection::timeouts::ClientConnection;
use node::memory::chunk::{CHUNK_OVERHEAD_BYTES, ResponseChunk};
use node::memory::{Charge, MemoryCategory};
use node::rate_limit::LimitKeys;
use node::rate_limit::append_throttle::AppendThrottle;
use node::session::SessionSlot;
use node::shard_client::leader_wait::LeaderWait;
use node::shard_client::{ELECTION_TIME_MAX, PendingCall, SubmitError};
use node::shutdown_phase::ShutdownPhase;
use node::time_slice::poll_pace_appends;
use node::worker::Worker;
use tokio::time::{Instant, Sleep};

use super::epoch::{append_error, authorize_identity};
use super::input_job::{Input, InputJob};
use super::record_append;
use super::stream::SessionStream;
use super::wire::{AppendWire, DecodedInput};
use super::worker_hint::worker_hint;
use crate::limits;
use crate::request_body::RequestBody;

/// Maximum unacknowledged metered bytes per session. At the limit the session stops reading.
const IN_FLIGHT_BYTES_MAX: u64 = 8 << 20;
/// Maximum unacknowledged inputs per session. At the limit the session stops reading.
const IN_FLIGHT_MAX: usize = 4096;
/// Memory of an in-flight input in addition to its bytes: the request and the slot for its reply.
const INPUT_OVERHEAD_BYTES: usize = 512;
/// Size at which coalesced acks are sent as one chunk, in bytes.
const ACKS_BYTES_MAX: usize = 32 << 10;

/// An open append session.
pub(crate) struct AppendSession {
    worker: Rc<Worker>,
    connection: Rc<ClientConnection>,
    slot: SessionSlot,
    access: Access,
    timing: TimingOptions,
    limit_keys: LimitKeys,
    id: SessionId,
    /// The shard that gets the appends with `id`, unless they are forwarded.
    shard: ShardId,
    stream: SessionStream,
    input: RequestBodyState,
    wire: AppendWire,
    /// Holds an input until this node has learned whether the cluster supports its fields. No further input is read
    /// meanwhile.
    feature_check: Option<LocalBoxFuture<'static, Result<DecodedInput, Failure>>>,
    /// Encrypts a large input. No further input is read meanwhile.
    encryption: InputJob<Append>,
    /// An input that is delayed by a rate limit. No further input is read meanwhile, which slows the client down.
    throttled: Option<(Op, InputCost, AppendThrottle)>,
    /// Inputs to resend before any new one: an input that found the shard queue full, or the inputs that a former
    /// leader rejected.
    resend_queue: VecDeque<(Op, InputCost)>,
    leader_wait: Option<LeaderElectionWait>,
    in_flight: VecDeque<(PendingCall<AppendOutcome>, InputCost)>,
    in_flight_bytes: u64,
    /// Memory charge for inputs that are in flight, waiting to be sent, or unacknowledged because the client reads no
    /// acks.
    appends_charge: Charge,
    /// The bytes that `appends_charge` must cover.
    appends_bytes: usize,
    /// Memory charge for partial inputs in the decoder.
    buffer_charge: Charge,
    /// True if an idempotent input may be stored although an earlier one failed. A duplicate is not in the log, so a
    /// leader change that fails it does not imply that the later inputs are lost.
    may_have_stored: bool,
    /// The error that ends the session once all earlier inputs are acknowledged.
    pending_error: Option<ApiError>,
    /// The error that ended the session.
    final_error: Option<ApiError>,
    is_finished: bool,
}

/// The amounts that one input counts against the session's limits.
struct InputCost {
    metered_bytes: u64,
    held_bytes: usize,
    /// True if the input has a writer or an idempotency key.
    is_idempotent: bool,
    /// A copy of the request, kept in a cluster in case it must be resent to a new leader.
    retry_op: Option<Box<Op>>,
}

/// The wait for a new leader, while this node knows of none for the stream.
struct LeaderElectionWait {
    retries: LeaderWait,
    retry_timer: Pin<Box<Sleep>>,
}

/// The state of the request body.
enum RequestBodyState {
    Open(RequestBody),
    /// No more input will be read.
    Ended,
}

impl AppendSession {
    /// Creates a session on a resolved stream.
    #[must_use]
    pub(crate) fn new(
        worker: &Rc<Worker>,
        connection: &Rc<ClientConnection>,
        slot: SessionSlot,
        stream: SessionStream,
        access: &Access,
        body: RequestBody,
        wire: AppendWire,
    ) -> Self {
        let budget_client = connection.budget_client_for(access, Some(stream.target.basin_id));
        Self {
            appends_charge: Charge::new(&budget_client, MemoryCategory::Appends),
            appends_bytes: 0,
            buffer_charge: Charge::new(&budget_client, MemoryCategory::Inputs),
            worker: Rc::clone(worker),
            connection: Rc::clone(connection),
            limit_keys: slot.limit_keys(),
            slot,
            access: access.clone(),
            timing: TimingOptions::default(),
            id: worker.services.shard_client.new_session(),
            shard: worker.services.router.shard(stream.target.group),
            stream,
            input: RequestBodyState::Open(body),
            wire,
            feature_check: None,
            encryption: InputJob::new(),
            throttled: None,
            resend_queue: VecDeque::new(),
            leader_wait: None,
            in_flight: VecDeque::new(),
            in_flight_bytes: 0,
            may_have_stored: false,
            pending_error: None,
            final_error: None,
            is_finished: false,
        }
    }

    /// Adds the client's options for explaining the time of each append.
    #[must_use]
    pub(crate) const fn with_timing(mut self, timing: TimingOptions) -> Self {
        self.timing = timing;
        self
    }

    /// Takes the error that ended the session, if any.
    pub(crate) fn take_error(&mut self) -> Option<ApiError> {
        self.final_error.take()
    }

    /// Returns true if an input without an ack may be stored, whatever error ends the session now.
    pub(crate) fn has_uncertain_inputs(&self) -> bool {
        self.may_have_stored || !self.in_flight.is_empty()
    }

    /// Polls for the next chunk of the response body.
    pub(crate) fn poll_chunk(&mut self, cx: &mut Context<'_>) -> Poll<Option<ResponseChunk>> {
        let chunk = self.poll_acks(cx);
        self.appends_charge.resize(self.appends_bytes);
        self.buffer_charge.resize(self.wire.held_bytes());
        let job_charge = self.wire.job_charge().or_else(|| self.encryption.charge());
        if chunk.is_pending() {
            // The session waits either for the log or a helper thread, or for the client to send the rest of an input.
            self.appends_charge.mark_waiting_for_server();
            job_charge.into_iter().for_each(|mut charge| charge.mark_waiting_for_server());
            if self.in_flight.is_empty() && !self.wire.is_busy() && !self.encryption.is_busy() {
                self.buffer_charge.mark_waiting_for_client();
            } else {
                self.buffer_charge.mark_waiting_for_server();
            }
            return Poll::Pending;
        }
        // Until the next poll, the session waits for the client.
        self.appends_charge.record_progress();
        job_charge.into_iter().for_each(|mut charge| charge.record_progress());
        chunk.map(|chunk| {
            chunk.map(|acks| {
                let charge = self
                    .appends_charge
                    .budget_client()
                    .force_charge(MemoryCategory::Acks, acks.capacity() + CHUNK_OVERHEAD_BYTES);
                ResponseChunk::new(acks.freeze(), charge)
            })
        })
    }

    fn poll_acks(&mut self, cx: &mut Context<'_>) -> Poll<Option<BytesMut>> {
        self.slot.on_poll(cx);
        if self.is_finished {
            return Poll::Ready(None);
        }
        self.read_inputs(cx);
        let mut chunk = self.encode_ready_acks(cx);
        if self.in_flight.is_empty() && self.resend_queue.is_empty() {
            if let Some(mut error) = self.pending_error.take() {
                if self.may_have_stored && !self.wire.has_error_details() {
                    error = Unavailable::LeaderUnreachable.into();
                }
                self.wire.put_error(&mut chunk, &self.slot.client_error(&error));
                self.final_error = Some(error);
                self.is_finished = true;
            } else if matches!(self.input, RequestBodyState::Ended) {
                self.is_finished = true;
            }
        }
        if !chunk.is_empty() {
            self.slot.on_yield();
            return Poll::Ready(Some(chunk));
        }
        if self.is_finished { Poll::Ready(None) } else { Poll::Pending }
    }

    /// Reads and submits inputs until the body has no data, a limit is reached, or the session or its time slice ends.
    fn read_inputs(&mut self, cx: &mut Context<'_>) {
        if self.worker.services.shutdown.phase() >= ShutdownPhase::Ending
            && matches!(self.input, RequestBodyState::Open(_))
        {
            self.end_with(Failure::from(Unavailable::Draining).into());
        }
        if matches!(self.input, RequestBodyState::Open(_))
            && let Err(error) = self.slot.check_token()
        {
            // Earlier appends are still acknowledged.
            self.end_with(error);
        }
        if !self.resend_queued(cx) {
            return;
        }
        if let Some((op, cost, throttle)) = self.throttled.take() {
            self.admit(op, cost, throttle, cx);
        }
        let mut inputs_count = 0;
        while self.pending_error.is_none()
            && self.resend_queue.is_empty()
            && self.throttled.is_none()
            && self.can_submit()
        {
            // An input that cannot be submitted is left unread, so that it takes no memory for appends.
            if self.worker.services.shard_client.free_append_slots(self.shard) == 0 {
                return self.worker.services.shard_client.wait_for_queue_space(cx);
            }
            // A lone input never yields.
            if matches!(self.input, RequestBodyState::Ended) || (inputs_count > 1 && poll_pace_appends(cx).is_pending())
            {
                return;
            }
            match self.poll_append(cx) {
                Poll::Pending => return,
                Poll::Ready(Ok(Some(input))) => {
                    inputs_count += 1;
                    self.append(input, cx);
                }
                Poll::Ready(Err(error)) => self.end_with(error),
                Poll::Ready(Ok(None)) => {
                    if self.poll_body(cx).is_pending() {
                        return;
                    }
                }
            }
        }
    }

    /// Passes the next chunk of the request body to the decoder, or handles the end of the body.
    fn poll_body(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        let RequestBodyState::Open(body) = &mut self.input else { return Poll::Ready(()) };
        match ready!(Pin::new(body).poll_frame(cx)) {
            Some(Ok(frame)) => {
                if let Ok(data) = frame.into_data() {
                    self.wire.push(data);
                    self.buffer_charge.record_progress();
                }
            }
            None => {
                let finished = self.wire.finish();
                self.input = RequestBodyState::Ended;
                if let Err(error) = finished {
                    self.end_with(error);
                }
            }
            // The client disconnected or reset the stream. Send the remaining acks in case it can still read them.
            Some(Err(_)) => self.input = RequestBodyState::Ended,
        }
        Poll::Ready(())
    }

    /// Decodes, authorizes and encrypts the next input. Returns `None` if more bytes are needed.
    fn poll_append(&mut self, cx: &mut Context<'_>) -> Poll<Result<Option<Input<Append>>, ApiError>> {
        if !self.encryption.is_busy() {
            let Some(input) = ready!(self.poll_supported_input(cx))? else { return Poll::Ready(Ok(None)) };
            let on = AccessTarget::stream(&self.stream.target.basin, &self.stream.target.stream);
            self.access.permit_batch(&input.batch, on)?;
            let identity = authorize_identity(input.identity, &self.access, &self.stream.target);
            if !self.stream.is_slow_to_prepare(&input.batch) {
                return Poll::Ready(prepare(&self.stream, input, identity).map(Some));
            }
            let stream = self.stream.clone();
            let budget_client = self.buffer_charge.budget_client();
            self.encryption.start(budget_client, input.bytes, move || prepare(&stream, input, identity));
        }
        self.encryption.poll_result(cx).map_ok(Some)
    }

    /// Decodes the next input, and checks that the feature level enables its fields. Returns `None` if more bytes are
    /// needed.
    fn poll_supported_input(&mut self, cx: &mut Context<'_>) -> Poll<Result<Option<DecodedInput>, ApiError>> {
        let check = match &mut self.feature_check {
            Some(check) => check,
            idle => {
                let budget_client = self.buffer_charge.budget_client();
                let input = match ready!(self.wire.poll_input(budget_client, cx))? {
                    Some(input) if !self.worker.services.knows_features_of(&input.identity) => input,
                    supported => return Poll::Ready(Ok(supported)),
                };
                let worker = Rc::clone(&self.worker);
                let charge = budget_client.force_charge(MemoryCategory::Inputs, input.bytes);
                idle.insert(Box::pin(async move {
                    let _charge = charge;
                    worker.services.require_features_of(&input.identity).await?;
                    Ok(input)
                }))
            }
        };
        let checked = ready!(check.as_mut().poll(cx));
        self.feature_check = None;
        Poll::Ready(checked.map(Some).map_err(ApiError::from))
    }

    /// Returns true if the session may submit another input.
    ///
    /// One input is always allowed, so that a worker at its memory limit still makes progress and partial inputs cannot
    /// block each other. More are allowed only while the shard queue has more free slots than this session uses, so n
    /// sessions leave 1/(n + 1) of the slots to unary requests.
    fn can_submit(&self) -> bool {
        self.in_flight.is_empty()
            || (self.in_flight.len() < IN_FLIGHT_MAX
                && self.in_flight_bytes < IN_FLIGHT_BYTES_MAX
                && self.in_flight.len() < self.worker.services.shard_client.free_append_slots(self.shard)
                && self.appends_charge.budget_client().can_charge(MemoryCategory::Appends, 1)
                && self.appends_charge.budget_client().can_charge(MemoryCategory::Acks, 1))
    }

    fn append(&mut self, input: Input<Append>, cx: &mut Context<'_>) {
        let Input { value: mut append, bytes } = input;
        append.session = Some(self.id);
        let metered_bytes = append.batch.metered_bytes().into();
        let held_bytes = bytes + INPUT_OVERHEAD_BYTES;
        let cost = InputCost { metered_bytes, held_bytes, is_idempotent: append.is_idempotent(), retry_op: None };
        self.appends_bytes += cost.held_bytes;
        self.admit(Op::Append(append), cost, AppendThrottle::default(), cx);
    }

    /// Submits an input as soon as the rate limits of token, basin and stream allow.
    fn admit(&mut self, op: Op, cost: InputCost, mut throttle: AppendThrottle, cx: &mut Context<'_>) {
        match throttle.poll_admitted(&self.worker.rate_limiter, &self.limit_keys, cost.metered_bytes, cx) {
            Poll::Ready(Ok(())) => self.submit(op, cost, cx),
            Poll::Ready(Err(exceeded)) => self.end_with(exceeded.into()),
            Poll::Pending => self.throttled = Some((op, cost, throttle)),
        }
    }

    /// Submits the inputs in the resend queue. Returns false if some must still wait.
    fn resend_queued(&mut self, cx: &mut Context<'_>) -> bool {
        if let Some(leader_wait) = self.leader_wait.as_mut().filter(|_| !self.resend_queue.is_empty())
            && leader_wait.retry_timer.as_mut().poll(cx).is_pending()
        {
            return false;
        }
        while let Some((op, cost)) = self.resend_queue.pop_front() {
            let queued_count = self.resend_queue.len();
            self.submit(op, cost, cx);
            if self.resend_queue.len() > queued_count {
                return false;
            }
        }
        true
    }

    fn submit(&mut self, mut op: Op, mut cost: InputCost, cx: &Context<'_>) {
        if self.worker.services.shard_client.has_peers() {
            // The session ID changes after a leader change, so set the current one.
            if let Op::Append(append) = &mut op {
                append.session = Some(self.id);
            }
            cost.retry_op = Some(Box::new(op.clone()));
        }
        let client = self.worker.services.shard_client.authorized(&self.access).routed(self.stream.is_routed);
        match client.submit_in_session(self.shard, op) {
            Ok(pending) => {
                self.in_flight_bytes += cost.metered_bytes;
                self.in_flight.push_back((pending, cost));
            }
            Err(SubmitError::QueueFull(op)) => {
                self.worker.services.shard_client.wait_for_queue_space(cx);
                self.resend_queue.push_front((*op, cost));
            }
            Err(SubmitError::Unauthorized(reason)) => {
                // No input may be stored after one that was not.
                self.resend_queue.clear();
                self.end_with(reason.into());
            }
        }
    }

    /// Encodes all acks that are ready.
    fn encode_ready_acks(&mut self, cx: &mut Context<'_>) -> BytesMut {
        let mut acks = BytesMut::new();
        let reconnect_advised = self.worker.services.shutdown.phase() > ShutdownPhase::Serving;
        while let Some((pending, cost)) = self.in_flight.front_mut() {
            let Poll::Ready(reply) = Pin::new(pending).poll(cx) else { break };
            let metered_bytes = cost.metered_bytes;
            let held_bytes = cost.held_bytes;
            if cost.is_idempotent && self.in_flight.len() > 1 && is_interruption(&reply) {
                self.may_have_stored = true;
                if !self.in_flight.iter().all(|(_, cost)| cost.is_idempotent) {
                    self.fail(Unavailable::LeaderUnreachable.into());
                    break;
                }
            }
            if self.is_leader_change(&reply) && self.prepare_resend(cx) {
                break;
            }
            self.appends_bytes -= held_bytes;
            self.in_flight_bytes -= metered_bytes;
            self.in_flight.pop_front();
            let appended = match reply {
                Ok(AppendOutcome::Appended(appended)) => appended,
                Ok(AppendOutcome::CipherMismatch(..)) => {
                    // The stream was recreated after the session opened. The batch was not appended.
                    self.fail(Unavailable::Conflict.into());
                    break;
                }
                Err(failure) => {
                    self.fail(failure);
                    break;
                }
            };
            self.leader_wait = None;
            self.may_have_stored &= !(self.in_flight.is_empty() && self.resend_queue.is_empty());
            let Target { basin_id, basin, stream, .. } = &self.stream.target;
            let source = AppendSource { access: &self.access, basin, stream, options: self.timing };
            let acknowledged =
                record_append(&self.worker, &self.connection, *basin_id, source, appended, metered_bytes);
            let leader = || self.worker.services.shard_client.leader_hint(&self.stream.target);
            // A session that pipelines its inputs does not wait for thread switches.
            let is_lone = self.in_flight.is_empty() && acks.is_empty();
            let worker = || is_lone.then(|| worker_hint(&self.worker, self.stream.target.group, metered_bytes))?;
            self.wire.put_ack(&mut acks, &acknowledged, reconnect_advised, leader, worker);
            if acks.len() >= ACKS_BYTES_MAX {
                break;
            }
        }
        acks
    }

    /// Returns true if the first unacknowledged input was rejected because leadership moved, even briefly.
    ///
    /// A leadership change also poisons the session, so a node that regains leadership rejects its inputs with
    /// `SessionPoisoned`. A poisoning by an earlier input is ruled out, because that failure would have arrived first.
    fn is_leader_change(&self, reply: &Result<AppendOutcome, Failure>) -> bool {
        let Err(Failure::Unavailable(reason)) = reply else { return false };
        self.worker.services.shard_client.has_peers()
            && matches!(reason, Unavailable::NotLeader | Unavailable::SessionPoisoned)
    }

    /// Queues all in-flight inputs for resending under a new session ID, after a non-leader rejected the first and
    /// therefore all of them. Returns false if there has been no leader for too long.
    fn prepare_resend(&mut self, cx: &mut Context<'_>) -> bool {
        let mut retries = self.leader_wait.take().map_or(LeaderWait::new(ELECTION_TIME_MAX), |wait| wait.retries);
        if !retries.should_retry(Instant::now(), false) {
            return false;
        }
        let mut retry_timer = Box::pin(tokio::time::sleep(retries.retry_delay()));
        // Poll once to register the waker, in case the session is not polled again before the timer fires.
        if retry_timer.as_mut().poll(cx).is_ready() {
            cx.waker().wake_by_ref();
        }
        self.leader_wait = Some(LeaderElectionWait { retries, retry_timer });
        self.worker.services.shard_client.end_session(self.shard, self.id);
        self.id = self.worker.services.shard_client.new_session();
        self.shard = self.worker.services.router.shard(self.stream.target.group);
        let rejected = self.in_flight.drain(..).map(|(_, mut cost)| {
            let op = cost.retry_op.take().expect("inputs are copied in a cluster");
            (*op, cost)
        });
        self.resend_queue = rejected.chain(std::mem::take(&mut self.resend_queue)).collect();
        self.in_flight_bytes = 0;
        true
    }

    /// Ends the session after a failed input. Later inputs are poisoned and get no ack.
    fn fail(&mut self, failure: Failure) {
        self.throttled = None;
        self.in_flight.clear();
        self.in_flight_bytes = 0;
        self.appends_bytes = 0;
        self.resend_queue.clear();
        self.pending_error = None;
        self.end_with(append_error(&self.worker, &self.access, &self.stream.target, failure));
    }

    /// Stops reading input and records `error`, unless an earlier error is recorded. An input that waits for a rate
    /// limit is dropped.
    fn end_with(&mut self, error: ApiError) {
        if let Some((_, cost, _)) = self.throttled.take() {
            self.appends_bytes -= cost.held_bytes;
        }
        self.pending_error.get_or_insert(error);
        if let RequestBodyState::Open(body) = std::mem::replace(&mut self.input, RequestBodyState::Ended) {
            limits::discard_body(body);
        }
    }
}

/// Returns the append of an input, encrypted if the stream is.
fn prepare(stream: &SessionStream, input: DecodedInput, identity: AppendIdentity) -> Result<Input<Append>, ApiError> {
    let DecodedInput { bytes, batch, conditions, identity: _ } = input;
    let append = stream.prepare(batch, conditions, identity)?;
    let bytes = if stream.is_encrypted() { append.batch.bytes().len() } else { bytes };
    Ok(Input { value: append, bytes })
}

/// Returns true if a request failed because its leader stopped leading, possibly after it had examined the request.
const fn is_interruption(reply: &Result<AppendOutcome, Failure>) -> bool {
    use Unavailable::{Draining, NotLeader, SessionPoisoned};
    matches!(reply, Err(Failure::Unavailable(Draining | NotLeader | SessionPoisoned)))
}

impl Drop for AppendSession {
    fn drop(&mut self) {
        self.worker.services.shard_client.end_session(self.shard, self.id);
    }
}
