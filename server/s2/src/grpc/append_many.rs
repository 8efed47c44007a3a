//! The request side of `AppendMany`: reads and authenticates the messages of a call.
//!
//! Each message is authenticated like a new request, so a call that stays open gains no permissions from that.

use std::future::poll_fn;
use std::rc::Rc;

use api::append_many::{Entry, proto};
use api::grpc::frame::MESSAGE_BYTES_MAX;
use api::{ApiError, Compression};
use futures_util::{StreamExt as _, stream};
use http::{HeaderMap, HeaderName, HeaderValue};
use model::{Failure, Rejected, Unavailable};
use node::auth::Access;
use node::connection::timeouts::ClientConnection;
use node::memory::{Charge, MemoryCategory};
use node::shutdown_phase::ShutdownPhase;
use node::worker::Worker;

use super::GrpcCall;
use super::body::GrpcBodyState;
use super::message_reader::MessageReader;
use super::status::CallError;
use crate::append::input_job::{Input, MessageFormat};
use crate::append::many::{self, CallContext, CallInput, Message, Protocol};
use crate::limits::{discard_body, head_bytes};
use crate::request_body::RequestBody;
use crate::response::HttpResponse;

const ENTRY_TIMEOUTS: HeaderName = HeaderName::from_static(proto::ENTRY_TIMEOUTS_HEADER);

static MESSAGES: MessageFormat<Vec<Entry>> =
    MessageFormat { bytes_max: MESSAGE_BYTES_MAX, decode: |message| proto::entries(&message) };

impl GrpcCall<'_> {
    /// Starts a multiplexed append. The response starts immediately, and announces that entries may have timeouts.
    pub(super) fn append_many(&self, body: RequestBody, encoding: Compression) -> Result<HttpResponse, CallError> {
        let context = CallContext::new(self.single_request(), Protocol::Grpc)?;
        let budget_client = self.connection.budget_client_for(&self.access, None);
        let inputs = Inputs {
            worker: Rc::clone(self.worker),
            connection: Rc::clone(self.connection),
            headers: self.headers().clone(),
            _headers_charge: budget_client.force_charge(MemoryCategory::Requests, head_bytes(self.parts)),
            first_access: self.access.clone(),
            reader: Some(MessageReader::new(body, encoding, &budget_client)),
            is_closing: false,
        };
        let inputs = stream::unfold(Box::new(inputs), |mut inputs| async { Some((inputs.next().await?, inputs)) });
        let mut response = self.build_response(GrpcBodyState::AppendMany(many::start(context, inputs.boxed_local())));
        response.headers_mut().insert(ENTRY_TIMEOUTS, HeaderValue::from_static("1"));
        Ok(response)
    }
}

struct Inputs {
    worker: Rc<Worker>,
    connection: Rc<ClientConnection>,
    headers: HeaderMap,
    _headers_charge: Charge,
    /// The permissions with which the call was opened.
    first_access: Access,
    /// `None` once the rest of the body cannot be decoded.
    reader: Option<MessageReader<Vec<Entry>>>,
    is_closing: bool,
}

impl Inputs {
    async fn next(&mut self) -> Option<CallInput> {
        let reader = self.reader.as_mut()?;
        let read = tokio::select! {
            biased;
            reason = end_of_call(&self.worker, &self.first_access), if !self.is_closing => {
                self.is_closing = true;
                return Some(CallInput::Close(reason.into()));
            }
            read = poll_fn(|cx| reader.poll_next(&MESSAGES, cx)) => read.transpose()?,
        };
        match read {
            Ok(Input { value: entries, bytes }) => {
                let bytes = bytes + size_of_val(entries.as_slice());
                let charge = reader.budget_client().force_charge(MemoryCategory::Inputs, bytes);
                Some(CallInput::Message(Message { entries, access: self.authenticate().await, charge }))
            }
            Err(error) => {
                discard_body(self.reader.take()?.body);
                Some(CallInput::Close(error))
            }
        }
    }

    async fn authenticate(&self) -> Result<Access, ApiError> {
        if self.worker.services.shutdown.phase() > ShutdownPhase::Serving {
            return Err(Failure::from(Unavailable::Draining).into());
        }
        self.worker.authenticate(&self.headers, &self.connection).await
    }
}

/// Waits until the server shuts down or the call's token has ended, and returns that reason.
async fn end_of_call(worker: &Worker, access: &Access) -> Failure {
    let end_of_token = async {
        while !access.is_revoked_or_expired() {
            worker.connections.next_tick().await;
        }
    };
    match worker.services.shutdown.run_until(ShutdownPhase::Draining, end_of_token).await {
        Some(()) => Rejected::TokenNoLongerValid.into(),
        None => Unavailable::Draining.into(),
    }
}
