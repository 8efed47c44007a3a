//! One call of `AppendMany`. It sends whatever is queued, and passes each result to the caller of its entry.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use futures_util::stream;
use tokio::sync::{Notify, oneshot};
use tokio::task::yield_now;
use tokio::time::{Instant, sleep};
use tonic::{Code, Status};

use super::admission::Permit;
use super::queue::{Entry, EntryQueue};
use crate::channel::Channel;
use crate::connection::Connection;
use crate::error::{Error, Result};
use crate::error_code::ErrorCode;
use crate::proto::append_many_result::Outcome as Response;
use crate::proto::record_service_client::RecordServiceClient;
use crate::proto::{AppendManyRequest, AppendManyResult, EntryError};
use crate::runtime::lock;
use crate::watchdog::{Transfer, Watchdog};

#[derive(Debug)]
pub(super) struct SharedCall {
    pub(super) connection: Connection,
    queue: Mutex<EntryQueue>,
    /// Notified when an entry is added, and when the call is sealed.
    changed: Notify,
    /// True if later entries should use another call.
    is_retired: AtomicBool,
    /// True if the call gets no more entries.
    is_sealed: AtomicBool,
}

/// An entry in a call. Dropping it withdraws the entry, unless that has been sent.
pub(crate) struct PendingEntry {
    call: Arc<SharedCall>,
    id: usize,
    result: oneshot::Receiver<Result<Response>>,
    /// True if the entry has not joined a call merely because others were waiting in it.
    pub(crate) follows_hint: bool,
    /// The entry, and those ahead of it.
    pub(crate) transfer: Transfer,
}

impl SharedCall {
    pub(super) fn new(connection: Connection) -> Self {
        Self {
            connection,
            queue: Mutex::default(),
            changed: Notify::new(),
            is_retired: AtomicBool::new(false),
            is_sealed: AtomicBool::new(false),
        }
    }

    pub(super) fn is_busy(&self) -> bool {
        lock(&self.queue).waiting_bytes() > 0
    }

    pub(super) fn accepts(&self, entry: &Entry) -> bool {
        let is_retired = self.is_retired.load(Ordering::Relaxed) || self.connection.is_retired();
        !is_retired && lock(&self.queue).has_room(entry)
    }

    pub(super) fn add(self: &Arc<Self>, entry: Entry, is_spreading: bool) -> PendingEntry {
        let (sender, result) = oneshot::channel();
        let mut queue = lock(&self.queue);
        let follows_hint = is_spreading || queue.waiting_bytes() == 0;
        let id = queue.push(entry, sender);
        let transfer = Transfer::Upload(queue.waiting_bytes());
        drop(queue);
        self.connection.waiting_entries.fetch_add(1, Ordering::Relaxed);
        self.changed.notify_one();
        PendingEntry { call: Arc::clone(self), id, result, follows_hint, transfer }
    }

    /// Ends the requests once the queued entries are sent.
    pub(super) fn seal(&self) {
        self.is_sealed.store(true, Ordering::Release);
        self.changed.notify_one();
    }

    /// Makes the call. Returns the error for the entries that remain without a result.
    pub(super) async fn run(self: &Arc<Self>, channel: Channel) -> Error {
        match self.exchange_messages(channel).await {
            Ok(()) => Error::ended_early(),
            Err(status) if status.code() == Code::Unimplemented => {
                Error::from_code(ErrorCode::NotImplemented, Error::from_status(&status).outcome(), OLD_SERVER)
            }
            Err(status) => Error::from_status(&status),
        }
    }

    /// Fails the entries without a result.
    pub(super) fn fail(&self, error: &Error) {
        let mut queue = lock(&self.queue);
        if queue.waiting_bytes() > 0 {
            (0..queue.total_count()).for_each(|id| queue.finish(id, Err(error.clone())));
        }
    }

    /// Waits until no entry has been added for `time`, and none is waiting.
    pub(super) async fn idle_for(&self, time: Duration) {
        loop {
            let count = lock(&self.queue).total_count();
            sleep(time).await;
            let queue = lock(&self.queue);
            if queue.total_count() == count && queue.waiting_bytes() == 0 {
                return;
            }
        }
    }

    async fn exchange_messages(self: &Arc<Self>, channel: Channel) -> Result<(), Status> {
        let requests = stream::unfold(Arc::clone(self), |call| async move { Some((call.next_message().await?, call)) });
        let head = RecordServiceClient::new(channel).append_many(requests).await?;
        if head.metadata().get(ENTRY_TIMEOUTS_HEADER).is_some_and(|value| value == "1") {
            lock(&self.queue).allow_timeouts();
        }
        let mut responses = head.into_inner();
        while let Some(response) = responses.message().await? {
            *lock(&self.connection.result_at) = Some(Instant::now());
            response.results.into_iter().for_each(|result| self.deliver(result));
        }
        Ok(())
    }

    async fn next_message(&self) -> Option<AppendManyRequest> {
        loop {
            let is_sealed = self.is_sealed.load(Ordering::Acquire);
            let message = lock(&self.queue).next_message();
            if message.is_some() || is_sealed {
                return message;
            }
            self.changed.notified().await;
            // The scheduler prefers a task that was just woken. Let the other runnable callers add their entries first.
            yield_now().await;
        }
    }

    fn deliver(&self, AppendManyResult { id, outcome }: AppendManyResult) {
        let result = match outcome {
            Some(response @ (Response::Ack(_) | Response::Location(_))) => Ok(response),
            Some(Response::Error(EntryError { status, message, detail: Some(detail) })) => {
                Err(Error::server(detail, message, i32::try_from(status).ok().map(Code::from_i32)))
            }
            Some(Response::Error(_)) | None => Err(Error::invalid_response("the result of an entry is incomplete")),
        };
        if result.as_ref().is_err_and(|error| matches!(error.code(), ErrorCode::Authn | ErrorCode::ServerDraining)) {
            self.is_retired.store(true, Ordering::Relaxed);
        }
        lock(&self.queue).finish(usize::try_from(id).unwrap_or(usize::MAX), result);
    }
}

impl PendingEntry {
    pub(crate) fn connection(&self) -> &Connection {
        &self.call.connection
    }

    /// Returns the acknowledgement or the location, unless `watchdog` expires first.
    pub(crate) async fn response(mut self, mut watchdog: Watchdog, permit: &Permit<'_>) -> Result<Response> {
        let started_at = Instant::now();
        let result = tokio::select! {
            biased;
            result = &mut self.result => result.ok(),
            error = watchdog.expired_unless(|| permit.is_backlog_moving()) => {
                self.expire(error, started_at.elapsed());
                self.result.try_recv().ok()
            }
        };
        result.unwrap_or_else(|| Err(Error::ended_early()))
    }

    /// Fails the entry. If others have recently got results, only its group is slow, and not the node.
    fn expire(&self, error: Error, waited: Duration) {
        let is_responsive = lock(&self.connection().result_at).is_some_and(|at| at.elapsed() < waited / 2);
        // Entries that fail together count once against their node.
        let error = if is_responsive || self.connection().is_retired() { error.sparing_node() } else { error };
        // Behind a proxy, the call may lead to a frozen node although its connection works.
        self.call.is_retired.store(true, Ordering::Relaxed);
        lock(&self.call.queue).finish(self.id, Err(error));
    }
}

impl Drop for PendingEntry {
    fn drop(&mut self) {
        lock(&self.call.queue).cancel(self.id);
        self.connection().waiting_entries.fetch_sub(1, Ordering::Relaxed);
    }
}

/// With this response header, a call announces that its entries may have timeouts.
const ENTRY_TIMEOUTS_HEADER: &str = "millrace-entry-timeouts";
const OLD_SERVER: &str = "the server lacks the call AppendMany; upgrade all servers to Millrace 0.8 or later";
