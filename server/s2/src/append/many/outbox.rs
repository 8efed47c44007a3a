//! The results of a multiplexed append on their way from the call's task to the response body.
//!
//! All results that are complete when the body is polled leave in one chunk, so coalescing needs no timer.

use std::cell::RefCell;
use std::future::poll_fn;
use std::rc::Rc;
use std::task::{Context, Poll, Waker, ready};

use api::append_many::{EntryError, EntryOutput, json, proto};
use api::grpc::frame::{HEAD_BYTES, head};
use api::{ApiError, Code};
use node::memory::chunk::{CHUNK_OVERHEAD_BYTES, ResponseChunk};
use node::memory::{BudgetClient, Charge, MemoryCategory};
use telemetry::task;
use tokio::task::JoinSet;

/// The protocol of a call, which determines the encoding of its results.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Protocol {
    Grpc,
    Http,
}

/// The sending end of the results. Clones share their state.
#[derive(Clone)]
pub(super) struct Outbox(Rc<RefCell<OutboxState>>);

/// The receiving end of the results. Dropping it cancels the call.
pub(crate) struct Results {
    outbox: Outbox,
    /// Empty once the call has ended.
    task: JoinSet<Result<(), ApiError>>,
    error: Option<Box<ApiError>>,
}

struct OutboxState {
    protocol: Protocol,
    /// The encoded results: whole gRPC messages, or lines of JSON.
    bytes: Vec<u8>,
    /// The offset of the last gRPC message in `bytes`.
    message_start: usize,
    charge: Charge,
    sender: Option<Waker>,
    receiver: Option<Waker>,
}

impl Outbox {
    pub(super) fn new(protocol: Protocol, budget_client: &Rc<BudgetClient>) -> Self {
        let charge = Charge::new(budget_client, MemoryCategory::Acks);
        let state = OutboxState { protocol, bytes: Vec::new(), message_start: 0, charge, sender: None, receiver: None };
        Self(Rc::new(RefCell::new(state)))
    }

    /// Adds a result, even if there is no room. The limit on running entries bounds that excess.
    pub(super) fn push(&self, id: u64, result: Result<EntryOutput, EntryError>) {
        let state = &mut *self.0.borrow_mut();
        match state.protocol {
            Protocol::Grpc => state.push_to_message(id, result),
            Protocol::Http => json::put_result(&mut state.bytes, id, result),
        }
        state.charge.resize(state.bytes.capacity() + CHUNK_OVERHEAD_BYTES);
        state.charge.mark_waiting_for_client();
        state.receiver.take().into_iter().for_each(Waker::wake);
    }

    /// Waits until the client has taken enough of its results.
    pub(super) fn poll_room(&self, cx: &Context<'_>) -> Poll<()> {
        let mut state = self.0.borrow_mut();
        if state.bytes.len() < BYTES_MAX {
            return Poll::Ready(());
        }
        state.sender = Some(cx.waker().clone());
        Poll::Pending
    }
}

impl OutboxState {
    fn push_to_message(&mut self, id: u64, result: Result<EntryOutput, EntryError>) {
        if self.bytes.is_empty() || self.bytes.len() - self.message_start >= BYTES_MAX {
            self.message_start = self.bytes.len();
            self.bytes.extend_from_slice(&head(0));
        }
        proto::put_result(&mut self.bytes, id, result);
        let (prefix, message) = self.bytes[self.message_start..].split_at_mut(HEAD_BYTES);
        prefix.copy_from_slice(&head(message.len()));
    }

    fn take(&mut self) -> (Vec<u8>, Charge) {
        self.sender.take().into_iter().for_each(Waker::wake);
        self.charge.mark_waiting_for_server();
        (std::mem::take(&mut self.bytes), self.charge.move_out())
    }
}

impl Results {
    /// Spawns `call`, which fills `outbox`.
    pub(super) fn spawn(outbox: Outbox, call: impl Future<Output = Result<(), ApiError>> + 'static) -> Self {
        let mut task = JoinSet::new();
        task::spawn_in(&mut task, "multiplexed append", call);
        Self { outbox, task, error: None }
    }

    /// Polls for the next chunk of the response body.
    pub(crate) fn poll_chunk(&mut self, cx: &mut Context<'_>) -> Poll<Option<ResponseChunk>> {
        ready!(self.poll_ready(cx));
        let (bytes, charge) = self.outbox.0.borrow_mut().take();
        Poll::Ready((!bytes.is_empty()).then(|| ResponseChunk::new(bytes.into(), charge)))
    }

    /// Waits for the first result. If the call has ended by then, returns the whole response body with its charge.
    pub(crate) async fn whole_body(&mut self) -> Option<(Vec<u8>, Charge)> {
        poll_fn(|cx| self.poll_ready(cx)).await;
        self.task.is_empty().then(|| self.outbox.0.borrow_mut().take())
    }

    /// Takes the error that has ended the call, if any.
    pub(crate) fn take_error(&mut self) -> Option<ApiError> {
        self.error.take().map(|error| *error)
    }

    /// Waits until the outbox has a result, or the call has ended.
    fn poll_ready(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        if let Poll::Ready(Some(joined)) = self.task.poll_join_next(cx) {
            // The panic hook has logged the reason.
            let panicked = |_| Err(ApiError::new(Code::Other, "cannot process the entries; see the server log"));
            self.error = joined.unwrap_or_else(panicked).err().map(Box::new);
        }
        let mut state = self.outbox.0.borrow_mut();
        if self.task.is_empty() || !state.bytes.is_empty() {
            return Poll::Ready(());
        }
        state.receiver = Some(cx.waker().clone());
        Poll::Pending
    }
}

/// The size of unsent results at which a call stops starting entries, and at which a gRPC message ends.
const BYTES_MAX: usize = 64 << 10;
