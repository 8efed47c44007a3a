//! The handle of one basin: its streams, consumers and subscriptions.

use crate::caller::{Caller, Idempotency};
use crate::error::{Error, Result};
use crate::guarantees::Guarantees;
use crate::listing::{Consumer, ConsumerStart, Page, StreamInfo};
use crate::management::{ensure, is_denied};
use crate::pager::{FetchedPage, Listing};
use crate::proto::basin_service_client::BasinServiceClient;
use crate::proto::consumer_service_client::ConsumerServiceClient;
use crate::proto::location_service_client::LocationServiceClient;
use crate::proto::record_service_client::RecordServiceClient;
use crate::proto::stream_service_client::StreamServiceClient;
use crate::proto::{
    CreateConsumerRequest, CreateStreamRequest, DeleteConsumerRequest, DeleteStreamRequest, GetBasinRequest,
    GetConsumerRequest, Intent, ListConsumersRequest, ListLocationsRequest, ListStreamsRequest, LocateRequest,
};
use crate::resource_config::StreamConfig;
use crate::runtime::random_id;
use crate::seek::Seek;
use crate::stream::StreamClient;
use crate::subscription::{Batch, HandlerError, RunOptions, SubscribeOptions, Subscription, run_member};

/// Manages the streams and consumers of one basin.
#[derive(Debug, Clone)]
pub struct BasinClient {
    caller: Caller,
    name: String,
}

impl BasinClient {
    pub(crate) const fn new(caller: Caller, name: String) -> Self {
        Self { caller, name }
    }

    /// Returns the name of the basin.
    #[must_use]
    pub fn name(&self) -> &str {
        &self.name
    }

    /// Returns the handle of a stream, without checking that it exists.
    pub fn stream(&self, name: impl Into<String>) -> StreamClient {
        StreamClient::new(&self.caller, self.name.clone(), name.into())
    }

    /// Creates a stream. Absent fields of `config` are copied from the basin's defaults.
    ///
    /// # Errors
    ///
    /// Fails with `resource_already_exists` if the name is taken.
    pub async fn create_stream(&self, name: &str, config: StreamConfig) -> Result<StreamClient> {
        let basin = self.name.clone();
        let stream = name.to_owned();
        let request_token = random_id();
        let request = CreateStreamRequest { basin, stream, config: Some(config.into_proto()), request_token };
        let rpc = |channel, request| async move { StreamServiceClient::new(channel).create_stream(request).await };
        self.caller.call(Idempotency::Idempotent, request, rpc).await?;
        Ok(self.stream(name))
    }

    /// Creates a stream with `config`, unless it exists. An existing stream keeps its configuration.
    ///
    /// # Errors
    ///
    /// Fails if the name or the configuration is invalid, or if the credentials lack the operation `create-stream`.
    /// If the stream exists, any operation on its records is sufficient instead.
    ///
    /// Fails with `resource_already_exists` if the stream has a shorter retention, a smaller size limit or a weaker
    /// storage class than `config` names. That needs `get-stream-config`, and for a class also `check-tail`.
    pub async fn ensure_stream(&self, name: &str, config: StreamConfig) -> Result<StreamClient> {
        let requested = Guarantees::of_stream(&config);
        let created = self.create_stream(name, config).await;
        if created.is_ok() {
            return created;
        }
        let intent = Intent::Unspecified.into();
        let request = LocateRequest { basin: self.name.clone(), stream: name.to_owned(), intent };
        let rpc = |channel, request| async move { RecordServiceClient::new(channel).locate(request).await };
        ensure(created, self.caller.call(Idempotency::ReadOnly, request, rpc)).await?;
        let stream = self.stream(name);
        let existing = async {
            let mut config = stream.config().await?;
            if requested.is_in_object_storage {
                // A stream can name a class for which it has fallen back to Native.
                config.storage_class = Some(stream.describe().await?.storage_class);
            }
            Ok(Guarantees::of_existing(config, false))
        };
        requested.check(&format!("stream `{name}`"), existing).await?;
        Ok(stream)
    }

    /// Starts deleting a stream. Its name stays in use until the deletion is complete.
    ///
    /// # Errors
    ///
    /// Fails with `stream_not_found` if the stream does not exist. An attempt with an unknown outcome is not repeated.
    pub async fn delete_stream(&self, name: &str) -> Result<()> {
        let request = DeleteStreamRequest { basin: self.name.clone(), stream: name.to_owned() };
        let rpc = |channel, request| async move { StreamServiceClient::new(channel).delete_stream(request).await };
        self.caller.change_once(request, rpc).await.map(drop)
    }

    /// Lists all streams under `prefix` that the credentials may see.
    pub fn streams(&self, prefix: &str) -> Listing<StreamInfo> {
        let basin = self.clone();
        let prefix = prefix.to_owned();
        Listing::new(move |start_after| {
            let basin = basin.clone();
            let prefix = prefix.clone();
            async move {
                let mut page = FetchedPage::new(basin.list_streams(&prefix, &start_after).await?, |each| &each.name)?;
                page.items.retain(|stream| stream.deleted_at.is_none());
                Ok(page)
            }
        })
    }

    /// Lists up to 1,000 streams by name. Pass an empty `start_after` first, and then the last name of each page.
    ///
    /// # Errors
    ///
    /// Fails with `basin_not_found` if the basin does not exist.
    pub async fn list_streams(&self, prefix: &str, start_after: &str) -> Result<Page<StreamInfo>> {
        let prefix = prefix.to_owned();
        let start_after = start_after.to_owned();
        let request = ListStreamsRequest { basin: self.name.clone(), prefix, start_after, limit: 0 };
        let rpc = |channel, request| async move { StreamServiceClient::new(channel).list_streams(request).await };
        let page = self.caller.call(Idempotency::ReadOnly, request, rpc).await?;
        Ok(Page { items: page.streams.into_iter().map(StreamInfo::from_proto).collect(), has_more: page.has_more })
    }

    /// Creates a consumer of the streams under `prefix`. Succeeds if it already exists with the same settings.
    ///
    /// # Errors
    ///
    /// Fails with `resource_already_exists` if the consumer exists with other settings.
    pub async fn create_consumer(&self, name: &str, prefix: &str, start: ConsumerStart) -> Result<Consumer> {
        let consumer = name.to_owned();
        let prefix = prefix.to_owned();
        let request =
            CreateConsumerRequest { basin: self.name.clone(), consumer, prefix, start: start.into_proto().into() };
        let rpc = |channel, request| async move { ConsumerServiceClient::new(channel).create_consumer(request).await };
        let response = self.caller.call(Idempotency::Idempotent, request, rpc).await?;
        response.consumer.map(Consumer::from_proto).ok_or_else(missing_consumer)
    }

    /// Creates a consumer of the streams under `prefix`, unless one has this name. That one keeps its start.
    ///
    /// # Errors
    ///
    /// Fails with `resource_already_exists` if the consumer exists with another prefix. Fails if the credentials lack
    /// the operation `manage-consumers`. If the consumer exists, `consume` is sufficient.
    pub async fn ensure_consumer(&self, name: &str, prefix: &str, start: ConsumerStart) -> Result<()> {
        let created = self.create_consumer(name, prefix, start).await;
        if created.is_ok() {
            return Ok(());
        }
        ensure(created, self.get_consumer(name)).await?;
        let existing = Box::pin(self.get_consumer(name)).await?.prefix;
        if existing == prefix {
            return Ok(());
        }
        let message = format!(
            "consumer {name:?} follows the prefix {existing:?}, not {prefix:?}; pass its prefix, choose another name, \
             or delete it first"
        );
        Err(Error::from_code(crate::ErrorCode::ResourceAlreadyExists, crate::Outcome::NoEffect, message))
    }

    /// Returns a consumer and its lag.
    ///
    /// # Errors
    ///
    /// Fails with `consumer_not_found` if the consumer does not exist.
    pub async fn get_consumer(&self, name: &str) -> Result<Consumer> {
        let request = GetConsumerRequest { basin: self.name.clone(), consumer: name.to_owned() };
        let rpc = |channel, request| async move { ConsumerServiceClient::new(channel).get_consumer(request).await };
        let response = self.caller.call(Idempotency::ReadOnly, request, rpc).await?;
        response.consumer.map(Consumer::from_proto).ok_or_else(missing_consumer)
    }

    /// Lists all consumers whose names start with `prefix`, and that the credentials may see.
    pub fn consumers(&self, prefix: &str) -> Listing<Consumer> {
        let basin = self.clone();
        let prefix = prefix.to_owned();
        Listing::new(move |start_after| {
            let basin = basin.clone();
            let prefix = prefix.clone();
            async move { FetchedPage::new(basin.list_consumers(&prefix, &start_after).await?, |each| &each.name) }
        })
    }

    /// Lists up to 1,000 consumers by name. Pass an empty `start_after` first, and then the last name of each page.
    ///
    /// # Errors
    ///
    /// Fails with `basin_not_found` if the basin does not exist.
    pub async fn list_consumers(&self, prefix: &str, start_after: &str) -> Result<Page<Consumer>> {
        let prefix = prefix.to_owned();
        let start_after = start_after.to_owned();
        let request = ListConsumersRequest { basin: self.name.clone(), prefix, start_after, limit: 0 };
        let rpc = |channel, request| async move { ConsumerServiceClient::new(channel).list_consumers(request).await };
        let page = self.caller.call(Idempotency::ReadOnly, request, rpc).await?;
        Ok(Page { items: page.consumers.into_iter().map(Consumer::from_proto).collect(), has_more: page.has_more })
    }

    /// Moves a consumer's positions, also while its members run. Returns the number of streams that have moved.
    ///
    /// ```no_run
    /// # async fn example(basin: millrace_client::BasinClient) -> millrace_client::Result<()> {
    /// use millrace_client::{Seek, SeekTarget};
    ///
    /// // Skip record 17, unless it has been processed meanwhile.
    /// basin.seek_consumer("indexer", Seek::stream("rooms/lobby", SeekTarget::SeqNum(18)).if_position(17)).await?;
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    ///
    /// Fails with `seek_conflict` if [`Seek::if_position`] does not hold, or if another seek has superseded this one.
    /// If the outcome is unknown, that may have been an earlier attempt of this call, and some streams may have moved.
    pub async fn seek_consumer(&self, name: &str, seek: Seek) -> Result<u64> {
        let revision = self.get_consumer(name).await?.revision;
        seek.send(&self.caller, self.name.clone(), name.to_owned(), revision).await
    }

    /// Deletes a consumer and its positions, and ends its subscriptions.
    ///
    /// # Errors
    ///
    /// Fails with `consumer_not_found` if the consumer does not exist. An attempt with an unknown outcome is not
    /// repeated.
    pub async fn delete_consumer(&self, name: &str) -> Result<()> {
        let request = DeleteConsumerRequest { basin: self.name.clone(), consumer: name.to_owned() };
        let rpc = |channel, request| async move { ConsumerServiceClient::new(channel).delete_consumer(request).await };
        self.caller.change_once(request, rpc).await.map(drop)
    }

    /// Starts a subscription. It delivers every record that is appended after this method returns.
    ///
    /// # Errors
    ///
    /// Fails if the consumer does not exist, or if the credentials do not cover the whole prefix.
    pub async fn subscribe(&self, options: SubscribeOptions) -> Result<Subscription> {
        Box::pin(Subscription::open(self.caller.clone(), self.name.clone(), options)).await
    }

    /// Joins a named consumer, and calls `handler` with the records of this member's streams until `stop` resolves.
    ///
    /// Handlers run as tasks: concurrently for different streams, and in order within each. A batch is committed when
    /// its handler succeeds. After an error or a panic, its stream is delivered again later, and the others continue.
    /// Each record is handled at least once.
    ///
    /// After `stop`, the running handlers finish, and the member commits and leaves. Dropping the future instead
    /// cancels the handlers, and the server treats that like a crash.
    ///
    /// ```no_run
    /// # async fn index(_: &[millrace_client::SequencedRecord]) -> std::io::Result<()> { Ok(()) }
    /// # async fn example(basin: millrace_client::BasinClient) -> millrace_client::Result<()> {
    /// use millrace_client::{Batch, HandlerError, RunOptions};
    ///
    /// async fn handle(batch: Batch) -> Result<(), HandlerError> {
    ///     index(&batch.records).await?;
    ///     Ok(())
    /// }
    ///
    /// basin.run(RunOptions::new("indexer").concurrency(32), handle, std::future::pending::<()>()).await
    /// # }
    /// ```
    ///
    /// # Errors
    ///
    /// Outlasts an outage of any length. Fails for an error that no retry can cure, such as a deleted consumer, and
    /// then cancels the running handlers. Also fails if the last commit does not succeed within the retry time.
    pub async fn run<H, F>(&self, options: RunOptions, handler: H, stop: impl Future) -> Result<()>
    where
        H: Fn(Batch) -> F + Send + Sync + 'static,
        F: Future<Output = Result<(), HandlerError>> + Send + 'static,
    {
        Box::pin(run_member(self.caller.clone(), self.name.clone(), options, handler, stop)).await
    }

    /// Returns what the basin's new streams get. Without `needs_class`, their class is the one that the basin names.
    pub(crate) async fn guarantees(&self, needs_class: bool) -> Result<Guarantees> {
        let rpc = |channel, request| async move { BasinServiceClient::new(channel).get_basin(request).await };
        let request = GetBasinRequest { basin: self.name.clone() };
        let config = self.caller.call(Idempotency::ReadOnly, request, rpc).await?.config.unwrap_or_default();
        let mut defaults = StreamConfig::from_proto(config.default_stream_config.unwrap_or_default());
        if needs_class {
            defaults.storage_class = self.real_class(defaults.storage_class).await?;
        }
        Ok(Guarantees::of_existing(defaults, config.stream_cipher != 0))
    }

    /// Returns the class of a new stream that names the class `named`, which may be absent or lack buckets.
    async fn real_class(&self, named: Option<String>) -> Result<Option<String>> {
        let rpc = |channel, request| async move { LocationServiceClient::new(channel).list_locations(request).await };
        let location = match self.caller.call(Idempotency::ReadOnly, ListLocationsRequest {}, rpc).await {
            Err(error) if is_denied(&error) => return Ok(named),
            response => response?.locations.into_iter().next().unwrap_or_default(),
        };
        Ok(Some(named.unwrap_or(location.default_storage_class)).filter(|it| location.storage_classes.contains(it)))
    }

    /// Fails unless the basin exists, and the credentials have `get-basin-config` or `list-streams`.
    pub(crate) async fn look_up(&self) -> Result<()> {
        match self.guarantees(false).await {
            Err(error) if is_denied(&error) => {}
            result => return result.map(drop),
        }
        let request = ListStreamsRequest { basin: self.name.clone(), limit: 1, ..ListStreamsRequest::default() };
        let rpc = |channel, request| async move { StreamServiceClient::new(channel).list_streams(request).await };
        self.caller.call(Idempotency::ReadOnly, request, rpc).await.map(drop)
    }
}

fn missing_consumer() -> Error {
    Error::invalid_response("the consumer is missing")
}
