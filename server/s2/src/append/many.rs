//! The multiplexed append: one call carries appends to many streams
//! (docs/contributors/design/clients.md#multiplexed-appends).
//!
//! Each entry runs the code of a single request, and its result is sent as soon as it is complete. The model is TiKV's
//! `BatchCommands`.
//!
//! ```text
//! messages --> sort by Raft group --> admission --> running entries --> outbox --> response body
//!                                         |                               ^
//!                                         +---------- rejected -----------+
//! ```
//!
//! A call has a task of its own, because a response body is not polled while its client is slow. The task never waits
//! for a running entry before it starts the next. It only stops reading while the client does not read its results.

mod admission;
mod entry;
mod outbox;
mod running;

use std::collections::BTreeSet;
use std::future::poll_fn;
use std::rc::Rc;
use std::task::{Context, Poll, ready};

use api::append_many::{Entry, EntryError, EntryOutput, EntryRequest};
use api::{ApiError, Code};
use futures_util::StreamExt as _;
use futures_util::future::LocalBoxFuture;
use futures_util::stream::{FuturesUnordered, LocalBoxStream};
use node::auth::Access;
use node::memory::Charge;
use node::time_slice::pace_appends;

use self::admission::Admission;
pub(crate) use self::entry::CallContext;
use self::entry::EntryLabel;
use self::outbox::Outbox;
pub(crate) use self::outbox::{Protocol, Results};
use self::running::Completion;
use super::single::MetadataRefresh;

/// The entries of one message of the client.
pub(crate) struct Message {
    pub(crate) entries: Vec<Entry>,
    /// The client's permissions when the message arrived, or the error with which all entries fail.
    pub(crate) access: Result<Access, ApiError>,
    /// Covers the entries until they have started.
    pub(crate) charge: Charge,
}

/// An input of a call.
pub(crate) enum CallInput {
    Message(Message),
    /// The call ends with this error as soon as no entry is running. Until then, new entries still get results.
    Close(ApiError),
}

/// Starts a call that executes the entries of `inputs`. Dropping the result cancels the call.
pub(crate) fn start(context: CallContext, inputs: LocalBoxStream<'static, CallInput>) -> Results {
    let outbox = Outbox::new(context.protocol, &context.budget_client);
    let call = Call {
        context: Rc::new(context),
        inputs: Some(inputs),
        message: None,
        refresh: Rc::default(),
        received_us: 0,
        open_ids: BTreeSet::new(),
        admission: Admission::default(),
        running: FuturesUnordered::new(),
        outbox: outbox.clone(),
        error: None,
    };
    Results::spawn(outbox, call.run())
}

struct Call {
    context: Rc<CallContext>,
    /// `None` once no further input is read.
    inputs: Option<LocalBoxStream<'static, CallInput>>,
    /// The message whose entries are being started. The next entry is the last one.
    message: Option<Message>,
    /// Shared by the entries of `message`.
    refresh: Rc<MetadataRefresh>,
    /// The time at which `message` was received, from which the timeouts of its entries count.
    received_us: u64,
    /// The IDs of the entries without a result.
    open_ids: BTreeSet<u64>,
    admission: Admission,
    running: FuturesUnordered<LocalBoxFuture<'static, Completion>>,
    outbox: Outbox,
    /// The error with which the call will end.
    error: Option<ApiError>,
}

impl Call {
    /// Runs the call. When it ends, even with an error, every entry that was started has its result.
    async fn run(mut self) -> Result<(), ApiError> {
        for step in (0..CLOCK_STEPS).cycle() {
            if self.is_finished() {
                break;
            }
            poll_fn(|cx| self.poll_step(cx)).await;
            if step == 0 {
                pace_appends().await;
            }
        }
        self.error.map_or(Ok(()), Err)
    }

    fn is_finished(&self) -> bool {
        self.running.is_empty() && self.message.is_none() && (self.inputs.is_none() || self.error.is_some())
    }

    /// Completes one entry if possible, and otherwise continues with the input.
    fn poll_step(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        let Poll::Ready(Some(Completion { label, permit, result })) = self.running.poll_next_unpin(cx) else {
            return self.poll_input(cx);
        };
        self.admission.release(&permit);
        self.finish(label, result);
        Poll::Ready(())
    }

    /// Starts one entry, or receives one input.
    fn poll_input(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        if self.outbox.poll_room(cx).is_pending() {
            self.message.iter_mut().for_each(|message| message.charge.mark_waiting_for_client());
            return Poll::Pending;
        }
        if let Some(message) = &mut self.message {
            let access = message.access.clone();
            match message.entries.pop() {
                Some(entry) => {
                    // The admission charges these bytes again.
                    drop(message.charge.split(entry.request.as_ref().map_or(0, EntryRequest::bytes)));
                    self.start_entry(entry, access);
                }
                None => self.message = None,
            }
            return Poll::Ready(());
        }
        let Some(inputs) = &mut self.inputs else { return Poll::Pending };
        match ready!(inputs.poll_next_unpin(cx)) {
            Some(CallInput::Message(message)) => self.accept(message),
            Some(CallInput::Close(error)) => self.error = Some(error),
            None => self.inputs = None,
        }
        Poll::Ready(())
    }

    fn accept(&mut self, mut message: Message) {
        if let Some(Entry { id, .. }) = message.entries.iter().find(|entry| !self.open_ids.insert(entry.id)) {
            let reason = format!("two unfinished entries have the ID {id}; give each entry its own ID");
            self.error = Some(ApiError::new(Code::Invalid, reason));
            self.inputs = None;
            return;
        }
        // Adjacent appends to one group share a Raft entry. The sort is stable.
        if let Ok(access) = &message.access {
            message
                .entries
                .sort_by_cached_key(|entry| entry.request.as_ref().ok().map(|it| self.context.group_of(it, access)));
        }
        message.entries.reverse();
        self.message = Some(message);
        self.refresh = Rc::default();
        self.received_us = self.context.worker.services.shard_client.now_us();
    }

    fn start_entry(&mut self, entry: Entry, access: Result<Access, ApiError>) {
        let label = CallContext::label(&entry, self.received_us);
        let admitted = access.and_then(|access| {
            let request = entry.request?;
            let permit = self.admission.admit(&self.context, &request, &access)?;
            Ok((request, access, permit))
        });
        match admitted {
            Ok((request, access, permit)) => {
                self.running.push(self.context.start(label, request, &access, &self.refresh, permit))
            }
            Err(error) => self.finish(label, Err(error.into())),
        }
    }

    fn finish(&mut self, label: EntryLabel, result: Result<EntryOutput, EntryError>) {
        let result = result.map_err(EntryError::shortened);
        self.open_ids.remove(&label.id);
        self.context.record_request(label, result.as_ref().map_or_else(|failed| failed.error.status(), |_| 200));
        self.outbox.push(label.id, result);
    }
}

/// The number of steps between two checks of the time slice. Reading the clock costs a tenth of a usual step.
const CLOCK_STEPS: usize = 4;
