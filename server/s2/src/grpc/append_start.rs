//! The start of a gRPC append session, up to the first message, which names the basin and the stream.
//!
//! The response head is sent before that message arrives, because clients wait for it before they send anything.

use std::future::Future;
use std::pin::Pin;
use std::rc::Rc;
use std::task::{Context, Poll, ready};

use api::grpc::append::AppendInput;
use api::grpc::basin_name;
use api::writer::AppendExtensions;
use api::{ApiError, Compression};
use http::HeaderMap;
use model::{Failure, Operation, Unavailable};
use node::append_timing::TimingOptions;
use node::auth::Access;
use node::connection::timeouts::ClientConnection;
use node::rate_limit::SessionPermit;
use node::session::SessionSlot;
use node::shutdown_phase::ShutdownPhase;
use node::usage::Meter;
use node::worker::Worker;

use super::GrpcCall;
use super::message_reader::MessageReader;
use crate::append::input_job::Input;
use crate::append::session::AppendSession;
use crate::append::single::full_stream_name;
use crate::append::wire::{AppendWire, GRPC_MESSAGES};
use crate::append::{APPEND_OPERATIONS, AppendRequestOptions, SessionStream, resolve_session_stream};
use crate::request_body::RequestBody;

/// An append session whose stream is not resolved yet.
pub(crate) struct AppendStart {
    worker: Rc<Worker>,
    connection: Rc<ClientConnection>,
    /// Only the headers that the session needs. The others may be large, and the first message may never arrive.
    headers: HeaderMap,
    access: Access,
    /// `None` once the session has taken ownership.
    parts: Option<SessionParts>,
    /// The stream lookup in progress, and the first input.
    resolving: Option<(ResolveFuture, Input<AppendInput>)>,
}

struct SessionParts {
    slot: SessionSlot,
    reader: MessageReader<AppendInput>,
}

type ResolveResult = Result<(SessionPermit, SessionStream), ApiError>;
type ResolveFuture = Pin<Box<dyn Future<Output = ResolveResult>>>;

impl AppendStart {
    /// Creates the initial state, before any of the body is read.
    #[must_use]
    pub(crate) fn new(call: &GrpcCall<'_>, slot: SessionSlot, body: RequestBody, encoding: Compression) -> Self {
        let GrpcCall { worker, connection, access, .. } = call;
        let reader = MessageReader::new(body, encoding, &connection.budget_client_for(access, None));
        Self {
            worker: Rc::clone(worker),
            connection: Rc::clone(connection),
            headers: AppendRequestOptions::copy_relevant_headers(call.headers()),
            access: access.clone(),
            parts: Some(SessionParts { slot, reader }),
            resolving: None,
        }
    }

    /// Returns the session once the first message has arrived and its stream is resolved. Returns `None` if the request
    /// ends without a message.
    pub(crate) fn poll(&mut self, cx: &mut Context<'_>) -> Poll<Result<Option<Box<AppendSession>>, ApiError>> {
        if self.resolving.is_none() {
            let Some(first) = ready!(self.poll_first(cx))? else { return Poll::Ready(Ok(None)) };
            self.resolving = Some((self.start_resolve(&first.value)?, first));
        }
        let Some((resolving, _)) = &mut self.resolving else { unreachable!("the lookup was started above") };
        let (permit, stream) = ready!(resolving.as_mut().poll(cx))?;
        let Some((_, first)) = self.resolving.take() else { unreachable!("a session is opened once") };
        let Some(parts) = self.parts.take() else { unreachable!("a session is opened once") };
        let SessionParts { slot, reader } = parts;
        let MessageReader { body, decoder, .. } = reader;
        let slot = slot.with_permit(permit).with_access(&self.access);
        let wire = AppendWire::grpc(decoder, first);
        let session = AppendSession::new(&self.worker, &self.connection, slot, stream, &self.access, body, wire);
        Poll::Ready(Ok(Some(Box::new(session.with_timing(TimingOptions::from_headers(&self.headers))))))
    }

    /// Polls for the first message.
    fn poll_first(&mut self, cx: &mut Context<'_>) -> Poll<Result<Option<Input<AppendInput>>, ApiError>> {
        let SessionParts { slot, reader } = self.parts.as_mut().expect("the session has not started yet");
        slot.on_poll(cx);
        if self.worker.services.shutdown.phase() >= ShutdownPhase::Ending {
            return Poll::Ready(Err(Failure::from(Unavailable::Draining).into()));
        }
        slot.check_token()?;
        reader.poll_next(&GRPC_MESSAGES, cx)
    }

    fn start_resolve(&mut self, first: &AppendInput) -> Result<ResolveFuture, ApiError> {
        let basin = basin_name(&first.destination.basin)?;
        let name = full_stream_name(&self.access, &first.destination.stream)?;
        self.access = self.access.require_on_names(&APPEND_OPERATIONS, Some(&basin), Some(&name))?;
        self.parts.as_mut().expect("the session has not started yet").slot.release_permit();
        let permit = self.worker.rate_limiter.acquire_stream_permit(&self.access, &basin, &name)?;
        let worker = Rc::clone(&self.worker);
        let headers = self.headers.clone();
        let access = self.access.clone();
        let stream_id = first.destination.stream_id;
        let identity = first.identity;
        Ok(Box::pin(async move {
            let options = AppendRequestOptions::from_headers(&headers, &access)?
                .with_extensions(AppendExtensions { stream_id, identity })?;
            worker.services.require_features_of(&identity).await?;
            worker.services.refresh_metadata(Some(&basin)).await?;
            let basin = worker.services.router.basin_named(&basin)?;
            worker.services.meters.record_basin(basin.id, &basin.name, Meter::operation(Operation::Append), 1);
            Ok((permit, resolve_session_stream(&worker, &basin, name, &options).await?))
        }))
    }
}
