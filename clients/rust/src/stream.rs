//! The handle of one stream.

use std::sync::Arc;

use http::HeaderValue;

use crate::appender::Appender;
use crate::caller::{Caller, Idempotency};
use crate::config::{ConfigError, EncryptionKey, STREAM_CONFIG_HEADER};
use crate::error::{Error, Result};
use crate::lease::{Lease, LeaseOptions};
use crate::listing::StreamDescription;
use crate::position::{AppendAck, Position};
use crate::producer::{Producer, ProducerOptions};
use crate::proto::lease_service_client::LeaseServiceClient;
use crate::proto::record_service_client::RecordServiceClient;
use crate::proto::stream_service_client::StreamServiceClient;
use crate::proto::{
    CheckTailRequest, ClearEpochRequest, DescribeStreamRequest, GetStreamRequest, ReconfigureStreamRequest,
};
use crate::reader::{self, ReadOptions, Reader};
use crate::record::{AppendRecord, Conditions, ReadBatch};
use crate::resource_config::{StreamConfig, StreamField};
use crate::target::Target;

/// Appends to, reads and configures one stream.
///
/// Handles are cheap. The client caches what an append needs, so a program may create a handle for each append.
#[derive(Debug, Clone)]
pub struct StreamClient {
    target: Target,
    appender: Arc<Appender>,
}

impl StreamClient {
    pub(crate) fn new(caller: &Caller, basin: String, stream: String) -> Self {
        let observer = caller.observer.as_ref().map(|observer| observer.for_stream(&basin, &stream));
        let caller = Caller { route: Arc::default(), observer, ..caller.clone() };
        Self { target: Target { caller, basin, stream }, appender: Arc::default() }
    }

    /// Returns the name of the stream.
    #[must_use]
    pub fn name(&self) -> &str {
        &self.target.stream
    }

    /// Sets the key with which the server encrypts and decrypts the records.
    #[must_use]
    pub fn with_encryption_key(mut self, key: EncryptionKey) -> Self {
        key.add_to(&mut self.target.caller.headers);
        self
    }

    /// Sets the configuration that the stream gets if an append or a read creates it, in the JSON of the HTTP API.
    ///
    /// # Errors
    ///
    /// Fails if `json` cannot be sent in a header.
    pub fn with_create_config(mut self, json: &str) -> Result<Self, ConfigError> {
        let value = HeaderValue::from_bytes(json.as_bytes()).map_err(|_| ConfigError::InvalidStreamConfig)?;
        self.target.caller.headers.insert(STREAM_CONFIG_HEADER, value);
        Ok(self)
    }

    /// Appends `records` atomically as one batch. Retries are idempotent, so the batch is stored at most once.
    ///
    /// Concurrent appends share requests, also if their streams differ. They are stored in any order. For order, use
    /// [`Self::producer`]. If the future is dropped, the outcome is unknown, and there is no safe retry.
    ///
    /// # Errors
    ///
    /// Fails if the records do not fit into a batch, if the server rejects them, or if the retry time passes.
    /// [`Error::outcome`] reports whether they may have been stored. If so, use [`Error::retry`].
    pub async fn append(&self, records: impl IntoIterator<Item = impl Into<AppendRecord>>) -> Result<AppendAck> {
        let records = records.into_iter().map(Into::into).collect();
        self.append_with(records, Conditions::default()).await
    }

    /// Like [`Self::append`], but only if the `conditions` hold.
    ///
    /// # Errors
    ///
    /// Also fails with `fencing_token_mismatch`, `seq_num_mismatch` or `epoch_mismatch`. [`Error::detail`] then has the
    /// stream's value. An epoch fails with `invalid` while the cluster's feature level is below 5.
    pub async fn append_with(&self, records: Vec<AppendRecord>, conditions: Conditions) -> Result<AppendAck> {
        Box::pin(self.appender.append(&self.target, records, conditions, None)).await
    }

    /// Like [`Self::append`], but any process can repeat the call with the same key, such as the ID of an order.
    ///
    /// Within the server's idempotency window, by default five minutes, the stream stores one batch for each key. A
    /// repeat returns the original positions, with [`AppendAck::is_repeat`]. A rejected append does not use up its key.
    ///
    /// ```no_run
    /// # async fn example(stream: millrace_client::StreamClient) -> millrace_client::Result<()> {
    /// let first = stream.append_once("order-17", ["2 books"]).await?;
    /// let second = stream.append_once("order-17", ["2 books"]).await?;
    /// assert!(second.is_repeat && second.start == first.start);
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    ///
    /// Also fails with `idempotency_key_conflict` if the key belongs to other records. Fails with `invalid` unless the
    /// key has 1 to 128 bytes, and while the cluster's feature level is below 5.
    pub async fn append_once(
        &self,
        idempotency_key: impl Into<String>,
        records: impl IntoIterator<Item = impl Into<AppendRecord>>,
    ) -> Result<AppendAck> {
        let records = records.into_iter().map(Into::into).collect();
        self.append_once_with(idempotency_key, records, Conditions::default()).await
    }

    /// Like [`Self::append_once`], but only if the `conditions` hold. A repeat succeeds even if they no longer do.
    ///
    /// # Errors
    ///
    /// See [`Self::append_once`] and [`Self::append_with`].
    pub async fn append_once_with(
        &self,
        idempotency_key: impl Into<String>,
        records: Vec<AppendRecord>,
        conditions: Conditions,
    ) -> Result<AppendAck> {
        Box::pin(self.appender.append(&self.target, records, conditions, Some(idempotency_key.into()))).await
    }

    /// Starts a producer. It connects when it gets its first record.
    ///
    /// # Panics
    ///
    /// Panics outside a Tokio runtime.
    #[must_use]
    pub fn producer(&self, options: ProducerOptions) -> Producer {
        Producer::spawn(self.target.clone(), options)
    }

    /// Reads one batch of at most 1,000 records and 1 MiB. It waits for at most 60 seconds.
    ///
    /// # Errors
    ///
    /// Fails with `unwritten` if the start is beyond the tail, or at the tail without a time to wait. Fails with
    /// `records_removed` if the start was trimmed or has expired, unless [`ReadOptions::accept_gaps`] is set.
    pub async fn read(&self, options: ReadOptions) -> Result<ReadBatch> {
        Box::pin(reader::read(&self.target, options)).await
    }

    /// Creates a reader, which continues until a limit of `options` is reached.
    #[must_use]
    pub fn reader(&self, options: ReadOptions) -> Reader {
        Reader::new(self.target.clone(), options)
    }

    /// Returns the position after the last record.
    ///
    /// # Errors
    ///
    /// Fails with `stream_not_found` if the stream does not exist.
    pub async fn check_tail(&self) -> Result<Position> {
        self.target.find_route().await?;
        let request = CheckTailRequest { basin: self.target.basin.clone(), stream: self.target.stream.clone() };
        let rpc = |channel, request| async move { RecordServiceClient::new(channel).check_tail(request).await };
        let mut attempts = self.target.caller.attempts(Idempotency::ReadOnly);
        let response = attempts.call(request, rpc).await?;
        attempts.record_leader(&response.leader);
        response.tail.map(Position::from_proto).ok_or_else(|| Error::invalid_response("the tail is missing"))
    }

    /// Deletes the records before `seq_num`, by appending a command record. A retry never reaches a newer stream.
    ///
    /// # Errors
    ///
    /// The errors are those of [`Self::append`]. The credentials need the operation `trim`.
    pub async fn trim(&self, seq_num: u64) -> Result<AppendAck> {
        self.append([AppendRecord::trim(seq_num)]).await
    }

    /// Returns the stream's range of records and its size.
    ///
    /// # Errors
    ///
    /// Fails with `stream_not_found` if the stream does not exist.
    pub async fn describe(&self) -> Result<StreamDescription> {
        let request = DescribeStreamRequest { basin: self.target.basin.clone(), stream: self.target.stream.clone() };
        let rpc = |channel, request| async move { StreamServiceClient::new(channel).describe_stream(request).await };
        let response = self.target.caller.call(Idempotency::ReadOnly, request, rpc).await?;
        let description = response.description.and_then(StreamDescription::from_proto);
        description.ok_or_else(|| Error::invalid_response("the description is missing"))
    }

    /// Returns the stream's configuration, with the defaults applied.
    ///
    /// # Errors
    ///
    /// Fails with `stream_not_found` if the stream does not exist.
    pub async fn config(&self) -> Result<StreamConfig> {
        let request = GetStreamRequest { basin: self.target.basin.clone(), stream: self.target.stream.clone() };
        let rpc = |channel, request| async move { StreamServiceClient::new(channel).get_stream(request).await };
        let response = self.target.caller.call(Idempotency::ReadOnly, request, rpc).await?;
        response.config.map(StreamConfig::from_proto).ok_or_else(missing_config)
    }

    /// Sets the fields that `config` has, and returns those in `reset` to the basin's defaults. The others keep their
    /// values. Returns the new configuration. A shorter retention deletes records.
    ///
    /// # Errors
    ///
    /// Fails with `stream_not_found` if the stream does not exist. An attempt with an unknown outcome is not repeated.
    pub async fn configure(&self, config: StreamConfig, reset: &[StreamField]) -> Result<StreamConfig> {
        let request = ReconfigureStreamRequest {
            basin: self.target.basin.clone(),
            stream: self.target.stream.clone(),
            config: Some(config.into_proto()),
            reset_fields: reset.iter().map(|field| field.path().to_owned()).collect(),
        };
        let rpc = |channel, request| async move { StreamServiceClient::new(channel).reconfigure_stream(request).await };
        let response = self.target.caller.change_once(request, rpc).await?;
        response.config.map(StreamConfig::from_proto).ok_or_else(missing_config)
    }

    /// Returns the stream's ID, tail and leader. Other methods call this by themselves.
    ///
    /// # Errors
    ///
    /// Fails with `stream_not_found` if the stream does not exist, and the basin does not create it for `intent`.
    #[cfg(feature = "raw")]
    pub async fn locate(&self, intent: crate::proto::Intent) -> Result<crate::proto::LocateResponse> {
        self.target.call_locate(intent).await
    }

    /// Acquires the stream's lease, and renews it in the background.
    ///
    /// The call leaves a frozen node, and repeats a request whose response is lost. Below feature level 5, such a
    /// repeat finds the lease held if the lost request has acquired it.
    ///
    /// # Errors
    ///
    /// Fails with `lease_held` if another process holds it after [`LeaseOptions::wait`]. After an unknown outcome, the
    /// lease may stay unavailable for its duration.
    pub async fn acquire_lease(&self, options: LeaseOptions) -> Result<Lease> {
        Box::pin(Lease::acquire(self.target.clone(), options)).await
    }

    /// Makes the stream forget its [epoch](Conditions::epoch), so that former writers can append again. It does nothing
    /// if the stream has none. The credentials need the operation `fence`.
    ///
    /// # Errors
    ///
    /// Fails with `epoch_mismatch` if the stream's epoch is not `epoch`. [`Error::detail`] then has the stream's value.
    /// An attempt with an unknown outcome is not repeated.
    pub async fn clear_epoch(&self, epoch: u64) -> Result<()> {
        self.target.caller.require_level_5("epochs").await?;
        let request = ClearEpochRequest { basin: self.target.basin.clone(), stream: self.target.stream.clone(), epoch };
        let rpc = |channel, request| async move { LeaseServiceClient::new(channel).clear_epoch(request).await };
        self.target.caller.change_once(request, rpc).await.map(drop)
    }
}

fn missing_config() -> Error {
    Error::invalid_response("the configuration is missing")
}
