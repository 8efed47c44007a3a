//! Appends, for both HTTP and gRPC: checks, encryption, and finding the stream of a session.

mod epoch;
pub(crate) mod input_job;
pub(crate) mod many;
pub(crate) mod session;
pub(crate) mod single;
mod stream;
pub(crate) mod wire;
pub(crate) mod worker_hint;

use std::rc::Rc;

use api::proto::public_stream_id;
use api::writer::{AppendExtensions, BatchIdentity};
use api::{ApiError, AppendConditions, Code, json};
use engine::call::{self, AppendOutcome};
use engine::event::{Append, Appended, BasinInfo, StreamSpec, Target};
use http::{HeaderMap, HeaderName, HeaderValue};
use model::grant::AccessTarget;
use model::{BasinId, Batch, Failure, GroupId, Operation, Rejected, StreamConfig, StreamId, StreamName, Unavailable};
use node::append_timing::{AppendSource, AppendTiming, TIMING_HEADER, TRACE_HEADER, TimingOptions};
use node::auth::Access;
use node::connection::timeouts::ClientConnection;
use node::offload::{JobQueue, offload, offload_if};
use node::service::encryption;
use node::shard_client::AuthorizedClient;
use node::shard_client::caller::AppendCaller;
use node::shard_client::locate::{ROUTED_HEADER, is_routed};
use node::shard_client::router::check_not_deleting;
use node::usage::worker::MeteredStream;
use node::worker::Worker;

use self::epoch::{append_error, authorize_identity};
pub(crate) use self::stream::SessionStream;

/// An append needs at least one of these operations. Its records determine which ones.
pub(crate) const APPEND_OPERATIONS: [Operation; 3] = [Operation::Append, Operation::Trim, Operation::Fence];

/// The parameters of an append other than its records.
pub(crate) struct AppendRequestOptions<'a> {
    headers: &'a HeaderMap,
    access: &'a Access,
    config: StreamConfig,
    /// The public ID that the stream must have, or 0 for any.
    stream_id: u64,
    /// Belongs to the append, or to the first one of the session.
    identity: BatchIdentity,
    /// `None` for a session.
    caller: Option<AppendCaller<'a>>,
    timing: TimingOptions,
}

/// A durable append.
pub(crate) struct Acknowledged {
    pub(crate) appended: Appended,
    /// Present if the client has requested it.
    pub(crate) timing: Option<AppendTiming>,
}

impl<'a> AppendRequestOptions<'a> {
    /// Parses the options from HTTP headers or gRPC metadata.
    ///
    /// # Errors
    /// 400 `bad_header`.
    pub(crate) fn from_headers(headers: &'a HeaderMap, access: &'a Access) -> Result<Self, ApiError> {
        encryption::check_header(headers)?;
        let config = stream_config_header(headers)?;
        let timing = TimingOptions::from_headers(headers);
        Ok(Self { headers, access, config, stream_id: 0, identity: BatchIdentity::default(), caller: None, timing })
    }

    /// Adds the connection and the deadline of an append outside a session.
    pub(crate) fn called_by(self, connection: &'a ClientConnection, deadline_us: Option<u64>) -> Self {
        Self { caller: Some(AppendCaller { connection: &connection.caller, deadline_us }), ..self }
    }

    /// Adds the stream ID, the writer, the idempotency key and the epoch.
    ///
    /// # Errors
    /// 422 `invalid` for a writer without a stream ID, whose retry could reach a later stream of the same name.
    pub(crate) fn with_extensions(
        self,
        AppendExtensions { stream_id, identity }: AppendExtensions,
    ) -> Result<Self, ApiError> {
        if identity.writer.is_some() && stream_id == 0 {
            return Err(ApiError::new(Code::Invalid, "an append with a `writer` needs the `stream_id` from Locate"));
        }
        Ok(Self { stream_id, identity, ..self })
    }

    /// Returns the settings with which the request creates its stream, if the basin and the client allow that.
    async fn stream_to_create(
        &self,
        worker: &Worker,
        basin: &BasinInfo,
        name: &StreamName,
    ) -> Result<Option<StreamSpec>, Failure> {
        if !should_create_stream(basin, name, self.access) {
            return Ok(None);
        }
        worker.services.auto_create_spec(basin, name, &self.config).await
    }

    fn job_queue(&self, target: &Target) -> JobQueue {
        JobQueue::Requests(self.access.holder().or_basin(target.basin_id))
    }

    fn shard_client<'b>(&'b self, worker: &'b Worker) -> AuthorizedClient<'b> {
        worker.services.shard_client.authorized(self.access).routed(is_routed(self.headers)).called_by(self.caller)
    }

    /// Copies the headers that [`AppendRequestOptions::from_headers`] reads, to be retained until the stream is known.
    /// The copy is deep, because a shared value would pin the buffer of the entire request head.
    #[must_use]
    pub(crate) fn copy_relevant_headers(headers: &HeaderMap) -> HeaderMap {
        let mut copied = HeaderMap::new();
        for name in [&encryption::HEADER, &STREAM_CONFIG, &ROUTED_HEADER, &TIMING_HEADER, &TRACE_HEADER] {
            if let Some(value) = headers.get(name) {
                let copy = HeaderValue::from_bytes(value.as_bytes()).expect("copied from a valid header value");
                copied.insert(name.clone(), copy);
            }
        }
        copied
    }
}

/// Appends one batch and waits until it is durable.
///
/// # Errors
/// The append errors of the S2 API.
pub(crate) async fn append_batch(
    worker: &Rc<Worker>,
    connection: &ClientConnection,
    basin: &BasinInfo,
    stream: &StreamName,
    options: &AppendRequestOptions<'_>,
    batch: Batch,
    conditions: AppendConditions,
) -> Result<Acknowledged, ApiError> {
    admit_batch(worker, options.access, basin, stream, &batch)?;
    if !worker.services.knows_features_of(&options.identity) {
        Box::pin(worker.services.require_features_of(&options.identity)).await?;
    }
    let metered_bytes = batch.metered_bytes().into();
    let target = worker.services.router.target(basin, stream.clone());
    let appended = if options.stream_id == 0 {
        let create = options.stream_to_create(worker, basin, stream).await?;
        append_with_cipher(worker, options, target, batch, conditions, create).await?
    } else {
        append_by_id(worker, options, target, batch, conditions).await?
    };
    let source = AppendSource { access: options.access, basin: &basin.name, stream, options: options.timing };
    Ok(record_append(worker, connection, basin.id, source, appended, metered_bytes))
}

/// Checks the permissions for the records of a batch, and applies the rate limits.
fn admit_batch(
    worker: &Worker,
    access: &Access,
    basin: &BasinInfo,
    stream: &StreamName,
    batch: &Batch,
) -> Result<(), ApiError> {
    access.permit_batch(batch, AccessTarget::stream(&basin.name, stream))?;
    check_not_deleting(basin)?;
    Ok(worker
        .rate_limiter
        .admit(&worker.rate_limiter.keys(access, &basin.name, stream), batch.metered_bytes().into())?)
}

/// Counts an acknowledgement in the metrics, and in the usage meters unless it is that of a repeat.
fn record_append(
    worker: &Worker,
    connection: &ClientConnection,
    basin_id: BasinId,
    source: AppendSource<'_>,
    appended: Appended,
    metered_bytes: u64,
) -> Acknowledged {
    if !appended.is_repeat {
        let stream = MeteredStream::new(basin_id, source.stream);
        let minutes = &connection.metered_minutes;
        worker.services.meters.record_append(basin_id, source.basin, minutes, stream, &appended, metered_bytes);
    }
    Acknowledged { timing: worker.record_append(&appended, source), appended }
}

/// Returns true if an append creates a missing stream. This requires the basin's setting and the `append` permission,
/// but not `create-stream`. A token that may only trim or fence creates nothing.
pub(crate) fn should_create_stream(basin: &BasinInfo, stream: &StreamName, access: &Access) -> bool {
    basin.config.create_stream_on_append && access.permits(Operation::Append, AccessTarget::stream(&basin.name, stream))
}

/// Appends one batch to the stream with the public ID in `options`.
async fn append_by_id(
    worker: &Worker,
    options: &AppendRequestOptions<'_>,
    target: Target,
    batch: Batch,
    conditions: AppendConditions,
) -> Result<Appended, ApiError> {
    let client = options.shard_client(worker);
    // A lookup costs a `ReadIndex` round, and no cache holds a million streams. The shard can do without one, unless
    // the worker must encrypt.
    let can_skip_lookup = options.identity.writer.is_some() && !encryption::has_key(options.headers);
    let stream = match generation_in(target.group, options.stream_id).filter(|_| can_skip_lookup) {
        Some(generation) => SessionStream::unencrypted(target.with_generation(generation), options.headers),
        None => {
            let resolved = client.resolve_id(target, options.stream_id).await?;
            encryption::check_key_is_used(options.headers, resolved.cipher)?;
            SessionStream::new(resolved, options.headers)?
        }
    };
    let identity = authorize_identity(options.identity, options.access, &stream.target);
    let append = if stream.is_slow_to_prepare(&batch) {
        let stream = stream.clone();
        Box::pin(offload(options.job_queue(&stream.target), move || stream.prepare(batch, conditions, identity)))
            .await?
    } else {
        stream.prepare(batch, conditions, identity)?
    };
    let outcome = client.request(append).await;
    let outcome = outcome.map_err(|failure| append_error(worker, options.access, &stream.target, failure))?;
    expect_appended(outcome, options.headers, || stream.target)
}

/// Returns the acknowledgement of an append to a stream that was named by its ID.
fn expect_appended(
    outcome: AppendOutcome,
    headers: &HeaderMap,
    target: impl FnOnce() -> Target,
) -> Result<Appended, ApiError> {
    match outcome {
        AppendOutcome::Appended(appended) => Ok(appended),
        AppendOutcome::CipherMismatch(id, cipher) => {
            // This reports a missing key.
            encryption::record_cipher(headers, cipher, &target(), id)?;
            Err(Failure::from(Unavailable::Conflict).into())
        }
    }
}

/// Returns the generation in a public stream ID, if the ID belongs to `group`.
fn generation_in(group: GroupId, public_id: u64) -> Option<u32> {
    u32::try_from(public_id ^ public_stream_id(group, StreamId(0))).ok()
}

/// Appends one batch, encrypted with the cipher of the stream that has the name when the batch arrives.
///
/// An existing stream has its own cipher, which may differ from the basin's, so the shard decides. It accepts a batch
/// only under the stream's cipher, and otherwise replies with the correct cipher.
///
/// # Errors
/// The append errors of the S2 API.
async fn append_with_cipher(
    worker: &Worker,
    options: &AppendRequestOptions<'_>,
    target: Target,
    batch: Batch,
    conditions: AppendConditions,
    create: Option<StreamSpec>,
) -> Result<Appended, ApiError> {
    let client = options.shard_client(worker);
    let headers = options.headers;
    // A request that has a key, or would create an encrypted stream, looks up the cipher first, so that its records
    // never leave the worker in plaintext.
    if !encryption::has_key(headers) && create.as_ref().is_none_or(|spec| spec.cipher.is_none()) {
        // Without a key there is only one attempt, so the batch need not be cloned.
        let AppendConditions { match_seq_num, fencing_token } = conditions;
        let identity = authorize_identity(options.identity, options.access, &target).boxed();
        let append = Append { match_seq_num, fencing_token, create, identity, ..Append::new(target.clone(), batch) };
        match client.request(append).await.map_err(|failure| append_error(worker, options.access, &target, failure))? {
            AppendOutcome::Appended(appended) => return Ok(appended),
            AppendOutcome::CipherMismatch(stream, cipher) => {
                encryption::record_cipher(headers, cipher, &target, stream)?;
                unreachable!("only an encrypted stream rejects a plaintext batch, and the request has no key");
            }
        }
    }
    // Boxed, because every append would otherwise have to copy this large future.
    Box::pin(find_cipher_and_append(worker, options, target, batch, conditions, create)).await
}

async fn find_cipher_and_append(
    worker: &Worker,
    options: &AppendRequestOptions<'_>,
    target: Target,
    batch: Batch,
    AppendConditions { match_seq_num, fencing_token }: AppendConditions,
    create: Option<StreamSpec>,
) -> Result<Appended, ApiError> {
    let client = options.shard_client(worker);
    let headers = options.headers;
    let mut resolved = None;
    for _ in 0..CIPHER_ATTEMPTS_MAX {
        let (stream, cipher, location) = match resolved {
            Some(known) => known,
            None => {
                let open = call::OpenSession { target: target.clone(), create: create.clone() };
                let (opened, location) = client.request_and_locate(open).await?;
                let (stream, cipher) = opened;
                (stream, cipher, location)
            }
        };
        encryption::check_key_is_used(options.headers, cipher)?;
        let mut batch = batch.clone();
        let mut identity = authorize_identity(options.identity, options.access, &target);
        if let Some(record_cipher) = encryption::record_cipher(headers, cipher, &target, stream)? {
            identity = record_cipher.hide_fingerprints(identity);
            let is_slow = record_cipher.is_slow_to_encrypt(&batch);
            batch =
                offload_if(is_slow, options.job_queue(&target), move || record_cipher.encrypt_batch(&batch)).await?;
        }
        // An encrypted batch is bound to this stream's ID. A plaintext batch may go to any stream with the name.
        let stream_id = cipher.map(|_| stream);
        let bound = Target { stream_id, ..target.clone() };
        let bound = if stream_id.is_some() { location.redirect(bound) } else { bound };
        let fencing_token = fencing_token.clone();
        let create = create.clone();
        let identity = identity.boxed();
        let append = Append { match_seq_num, fencing_token, create, identity, ..Append::new(bound, batch) };
        match client.request_and_locate(append).await {
            Ok((AppendOutcome::Appended(appended), _)) => return Ok(appended),
            Ok((AppendOutcome::CipherMismatch(stream, cipher), new_location)) => {
                resolved = Some((stream, cipher, if stream_id.is_some() { location } else { new_location }));
            }
            // The stream was deleted, and a new stream may have taken its name.
            Err(Failure::Rejected(Rejected::StreamNotFound(..))) if stream_id.is_some() => resolved = None,
            Err(failure) => return Err(append_error(worker, options.access, &target, failure)),
        }
    }
    Err(Failure::from(Unavailable::Conflict).into())
}

/// Finds or creates the stream of a session, and builds its record cipher if the stream is encrypted.
///
/// # Errors
/// The append errors of the S2 API.
pub(crate) async fn resolve_session_stream(
    worker: &Worker,
    basin: &BasinInfo,
    stream: StreamName,
    options: &AppendRequestOptions<'_>,
) -> Result<SessionStream, ApiError> {
    check_not_deleting(basin)?;
    let create = options.stream_to_create(worker, basin, &stream).await?;
    let client = options.shard_client(worker);
    let target = worker.services.router.target(basin, stream);
    let resolved = match options.stream_id {
        0 => client.resolve_name(target, create).await?,
        stream_id => client.resolve_id(target, stream_id).await?,
    };
    encryption::check_key_is_used(options.headers, resolved.cipher)?;
    SessionStream::new(resolved, options.headers)
}

/// Parses `s2-stream-config`, the configuration for a stream that this request creates.
///
/// # Errors
/// 400 `bad_header`.
pub(crate) fn stream_config_header(headers: &HeaderMap) -> Result<StreamConfig, ApiError> {
    match headers.get(&STREAM_CONFIG) {
        None => Ok(StreamConfig::default()),
        Some(value) => {
            let text = std::str::from_utf8(value.as_bytes());
            let text = text.map_err(|_| {
                ApiError::new(Code::BadHeader, "Invalid header `s2-stream-config`: invalid JSON: not UTF-8")
            })?;
            json::stream_config_header(text)
        }
    }
}

/// Maximum attempts to encrypt and append a batch. A retry is needed when the stream is recreated concurrently,
/// possibly with another cipher.
const CIPHER_ATTEMPTS_MAX: usize = 4;

/// The header with the configuration of a stream that an append creates.
static STREAM_CONFIG: HeaderName = HeaderName::from_static("s2-stream-config");
