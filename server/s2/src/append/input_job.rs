//! The work on a large input of an append session, which a helper thread does while the session reads no further input.

use std::cell::{RefCell, RefMut};
use std::rc::Rc;
use std::task::{Context, Poll, ready};

use api::compression::Payload;
use api::{ApiError, Code, proto};
use bytes::Bytes;
use node::memory::{BudgetClient, Charge, MemoryCategory};
use node::offload::{JobQueue, offload};
use telemetry::task;
use tokio::task::JoinSet;

use crate::compression::{decompress, decompress_if_small};

/// An input in some form, and its memory in bytes.
pub(crate) struct Input<T> {
    pub(crate) value: T,
    pub(crate) bytes: usize,
}

/// A place for one job. Dropping it cancels the job.
pub(crate) struct InputJob<T> {
    task: JoinSet<Result<Input<T>, ApiError>>,
    /// The memory of the input, and later of the result.
    charge: Option<Rc<RefCell<Charge>>>,
}

/// The messages of a wire format.
pub(crate) struct MessageFormat<T> {
    /// The maximum size of a decompressed message, in bytes.
    pub(crate) bytes_max: usize,
    pub(crate) decode: fn(Bytes) -> Result<T, ApiError>,
}

impl<T: Send + 'static> InputJob<T> {
    pub(crate) fn new() -> Self {
        Self { task: JoinSet::new(), charge: None }
    }

    /// Returns true from the start of a job until its result is taken.
    pub(crate) fn is_busy(&self) -> bool {
        !self.task.is_empty()
    }

    /// Returns the charge of the job, so that the session can record whom it waits for.
    pub(crate) fn charge(&self) -> Option<RefMut<'_, Charge>> {
        self.charge.as_ref().map(|charge| charge.borrow_mut())
    }

    /// Starts `work`, which holds `bytes` of memory while it waits.
    pub(crate) fn start(
        &mut self,
        budget_client: &Rc<BudgetClient>,
        bytes: usize,
        work: impl FnOnce() -> Result<Input<T>, ApiError> + Send + 'static,
    ) {
        let queue = JobQueue::Requests(budget_client.holder());
        let charge = Rc::new(RefCell::new(budget_client.force_charge(MemoryCategory::Inputs, bytes)));
        self.charge = Some(Rc::clone(&charge));
        // A session is not polled while its client reads no acks, so a separate task charges the result.
        task::spawn_in(&mut self.task, "append session input", async move {
            let result = offload(queue, work).await;
            charge.borrow_mut().resize(result.as_ref().map_or(0, |input| input.bytes));
            result
        });
    }

    /// Polls for the result of the job, which must have been started.
    pub(crate) fn poll_result(&mut self, cx: &mut Context<'_>) -> Poll<Result<Input<T>, ApiError>> {
        let joined = ready!(self.task.poll_join_next(cx)).expect("a job was started");
        self.charge = None;
        match joined {
            Ok(result) => Poll::Ready(result),
            // The panic hook has logged the reason.
            Err(_) => Poll::Ready(Err(ApiError::new(Code::Other, "cannot process the input; see the server log"))),
        }
    }

    /// Decompresses and decodes the message that `next_payload` returns, in a job if that is slow. Returns `None` if
    /// more bytes are needed.
    pub(crate) fn poll_decode(
        &mut self,
        format: &'static MessageFormat<T>,
        budget_client: &Rc<BudgetClient>,
        next_payload: impl FnOnce() -> Result<Option<Payload>, ApiError>,
        cx: &mut Context<'_>,
    ) -> Poll<Result<Option<Input<T>>, ApiError>> {
        if !self.is_busy() {
            let Some(payload) = next_payload()? else { return Poll::Ready(Ok(None)) };
            match decompress_if_small(payload, format.bytes_max) {
                Ok(message) if !proto::has_many_fields(&message) => {
                    return Poll::Ready(format.input(message).map(Some));
                }
                Ok(message) => self.start(budget_client, message.len(), move || format.input(message)),
                Err(payload) => self.start(budget_client, payload.bytes.len(), move || {
                    let message = decompress(payload, format.bytes_max);
                    format.input(message.map_err(|reason| ApiError::new(Code::BadFrame, reason))?)
                }),
            }
        }
        self.poll_result(cx).map_ok(Some)
    }
}

impl<T> MessageFormat<T> {
    fn input(&self, message: Bytes) -> Result<Input<T>, ApiError> {
        Ok(Input { bytes: message.len(), value: (self.decode)(message)? })
    }
}
