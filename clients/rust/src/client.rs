//! The client of one server or cluster, and its settings.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::FutureExt as _;
use http::HeaderMap;
use http_body_util::Full;
use tonic::body::Body;

use crate::access_token::{Scope, TokenOptions};
use crate::attempt::{Attempt, Observer};
use crate::basin::BasinClient;
use crate::caller::{Caller, Idempotency, RetryHook};
use crate::channel::{Channel, HttpBody};
use crate::config::{Address, ConfigError, Token};
use crate::error::{Error, Result};
use crate::guarantees::Guarantees;
use crate::listing::{BasinInfo, Page};
use crate::management::ensure;
use crate::pager::{FetchedPage, Listing};
use crate::proto::access_token_service_client::AccessTokenServiceClient;
use crate::proto::basin_service_client::BasinServiceClient;
use crate::proto::{
    CreateBasinRequest, DeleteBasinRequest, IssueAccessTokenRequest, ListBasinsRequest, RevokeAccessTokenRequest,
};
use crate::resource_config::BasinConfig;
use crate::router::Router;
use crate::tls::Tls;

/// The settings of a [`Client`].
///
/// ```no_run
/// # fn example() -> Result<(), Box<dyn std::error::Error>> {
/// use millrace_client::{Client, Tls};
///
/// let client = Client::builder(["https://node-1:8080", "https://node-2:8080"])
///     .token(std::env::var("MILLRACE_TOKEN")?)
///     .tls(Tls::new(Some("ca.pem".as_ref()))?)
///     .build()?;
/// # Ok(())
/// # }
/// ```
#[derive(Debug, Clone)]
#[must_use]
pub struct ClientBuilder {
    endpoints: Vec<String>,
    token: Token,
    tls: Option<Tls>,
    is_routing: bool,
    retry_time: Duration,
    silence_time: Duration,
    on_retry: Option<RetryHook>,
    observer: Option<Arc<Observer>>,
}

impl ClientBuilder {
    /// Sets the access token or JWT. An empty token counts as none.
    pub fn token(self, token: impl Into<String>) -> Self {
        Self { token: Token::Fixed(token.into()), ..self }
    }

    /// Sets an asynchronous function that returns the current token. It is called for each attempt, so it should cache
    /// the token. Only appends with the same token share a call.
    ///
    /// If the function fails, the request is retried like one that could not connect. If the server rejects a token,
    /// such as when it expires during a session, the client tries once more. To end the retries, the function returns
    /// [`SignedOut`](crate::SignedOut), or an error that has it as its `source`.
    pub fn token_source<F, E>(self, source: impl Fn() -> F + Send + Sync + 'static) -> Self
    where
        F: Future<Output = Result<String, E>> + Send + 'static,
        E: Into<Box<dyn std::error::Error + Send + Sync>>,
    {
        let source = move || source().map(|token| token.map_err(|error| Error::token_source(&*error.into()))).boxed();
        Self { token: Token::Source(Arc::new(source)), ..self }
    }

    /// Sets the TLS settings of `https://` endpoints. The default trusts the system's certificate authorities.
    pub fn tls(self, tls: Tls) -> Self {
        Self { tls: Some(tls), ..self }
    }

    /// Sets whether the client connects to the addresses that nodes advertise, which is the default. If not, it uses
    /// only its endpoints, and they forward requests to the leaders.
    pub fn routing(self, is_routing: bool) -> Self {
        Self { is_routing, ..self }
    }

    /// Sets the time for which an operation is retried after its first failure. Any progress restarts that time. The
    /// default is 30 seconds, and zero disables retries.
    pub fn retry_time(self, retry_time: Duration) -> Self {
        Self { retry_time, ..self }
    }

    /// Sets the time within which calls leave a node that has stopped responding, if another node responds. A
    /// connection that is in use is checked twice in that time. The default is one second, and the minimum is 200 ms.
    ///
    /// A call that cannot be repeated then fails with an unknown outcome. An unnamed subscription that has started
    /// cannot move without skipping records, so it waits for 10 seconds.
    pub fn silence_time(self, silence_time: Duration) -> Self {
        Self { silence_time, ..self }
    }

    /// Sets a function that is called with each error that will be retried, for metrics. It must not block.
    ///
    /// The client also logs its retries with `tracing`.
    pub fn on_retry(self, hook: impl Fn(&Error) + Send + Sync + 'static) -> Self {
        Self { on_retry: Some(RetryHook(Arc::new(hook))), ..self }
    }

    /// Sets a function that is called when an attempt has ended, for metrics and traces. It must not block.
    ///
    /// It runs within the future of the call, so it sees the caller's `tracing` span and task-local values. That
    /// includes an attempt that ends because the future is dropped. Producers, commits and the renewals of leases have
    /// tasks of their own.
    ///
    /// ```
    /// let builder = millrace_client::Client::builder(["http://127.0.0.1:8080"]).on_attempt(|attempt| {
    ///     if attempt.duration.as_millis() > 50 {
    ///         eprintln!("{} at {:?} took {:?}", attempt.operation, attempt.node, attempt.duration);
    ///     }
    /// });
    /// ```
    pub fn on_attempt(self, hook: impl Fn(&Attempt) + Send + Sync + 'static) -> Self {
        Self { observer: Some(Observer::new(hook)), ..self }
    }

    /// Creates the client. It connects when it is first used.
    ///
    /// # Errors
    ///
    /// Fails if a URL, the token or the silence time is invalid, or if the TLS settings do not suit the endpoints.
    pub fn build(self) -> Result<Client, ConfigError> {
        let addresses = self.endpoints.iter().map(|url| Address::from_url(url)).collect::<Result<Vec<_>, _>>()?;
        let is_tls = addresses.first().ok_or(ConfigError::NoEndpoint)?.is_tls;
        if addresses.iter().any(|address| address.is_tls != is_tls) {
            return Err(ConfigError::MixedSchemes);
        }
        let tls = match self.tls {
            tls if is_tls => Some(tls.map_or_else(|| Tls::new(None), Ok)?.into_http2()),
            Some(tls) if tls.config().client_auth_cert_resolver.has_certs() => {
                return Err(ConfigError::CertificateWithoutTls);
            }
            Some(_) | None => None,
        };
        self.token.check()?;
        if self.silence_time < SILENCE_TIME_MIN {
            return Err(ConfigError::InvalidSilenceTime);
        }
        let caller = Caller {
            router: Arc::new(Router::new(addresses, tls, self.is_routing, self.silence_time)),
            token: Arc::new(self.token),
            retry_time: self.retry_time,
            route: Arc::default(),
            streams: Arc::default(),
            multiplexer: Arc::default(),
            admission: Arc::default(),
            headers: HeaderMap::new(),
            on_retry: self.on_retry,
            observer: self.observer,
        };
        Ok(Client { caller })
    }
}

/// A client of one server or cluster. Clones share their connections, which run on the Tokio runtime that opened them.
#[derive(Debug, Clone)]
pub struct Client {
    caller: Caller,
}

impl Client {
    /// Creates a client with default settings and without credentials.
    ///
    /// # Errors
    ///
    /// Fails unless `endpoint` has the form `http://HOST[:PORT]` or `https://HOST[:PORT]`.
    pub fn new(endpoint: &str) -> Result<Self, ConfigError> {
        Self::builder([endpoint]).build()
    }

    /// Starts configuring a client. Each endpoint is the URL of a node or of a load balancer, in order of preference.
    pub fn builder(endpoints: impl IntoIterator<Item = impl Into<String>>) -> ClientBuilder {
        let endpoints = endpoints.into_iter().map(Into::into).collect();
        ClientBuilder {
            endpoints,
            token: Token::NONE,
            tls: None,
            is_routing: true,
            retry_time: RETRY_TIME,
            silence_time: SILENCE_TIME,
            on_retry: None,
            observer: None,
        }
    }

    /// Returns the URL of the first endpoint, without a final slash.
    #[must_use]
    pub fn url(&self) -> String {
        self.caller.router.endpoints[0].pool.address.url()
    }

    /// Returns a client that shares these connections, with another [retry time](ClientBuilder::retry_time).
    #[must_use]
    pub fn with_retry_time(&self, retry_time: Duration) -> Self {
        Self { caller: Caller { retry_time, ..self.caller.clone() } }
    }

    /// Connects now, to detect a wrong address at once. Other methods keep trying for the retry time.
    ///
    /// # Errors
    ///
    /// Fails if one attempt for each endpoint has failed.
    pub async fn connect(&self) -> Result<()> {
        self.endpoints().connect().await.map(drop)
    }

    /// Returns the handle of a basin, without checking that it exists.
    pub fn basin(&self, name: impl Into<String>) -> BasinClient {
        BasinClient::new(self.caller.clone(), name.into())
    }

    /// Creates a basin with `config`, unless it exists. An existing basin keeps its configuration.
    ///
    /// # Errors
    ///
    /// Fails if the name is invalid, or if the credentials lack the operation `create-basin`. If the basin exists,
    /// `get-basin-config` or `list-streams` is sufficient instead.
    ///
    /// Fails with `resource_already_exists` if the basin has no cipher, or its new streams get a shorter retention, a
    /// smaller size limit or a weaker storage class than `config` names. That comparison needs `get-basin-config`.
    pub async fn ensure_basin(&self, name: &str, config: BasinConfig) -> Result<BasinClient> {
        let requested = Guarantees::of_basin(&config);
        let config = Some(config.into_proto());
        let request = CreateBasinRequest { basin: name.to_owned(), config, ..CreateBasinRequest::default() };
        let rpc = |channel, request| async move { BasinServiceClient::new(channel).create_basin(request).await };
        let basin = self.basin(name);
        let created = self.caller.call(Idempotency::Idempotent, request, rpc).await;
        if created.is_err() {
            ensure(created, basin.look_up()).await?;
            requested.check(&format!("basin `{name}`"), basin.guarantees(requested.is_in_object_storage)).await?;
        }
        Ok(basin)
    }

    /// Lists all basins under `prefix` that the credentials may see.
    pub fn basins(&self, prefix: &str) -> Listing<BasinInfo> {
        let caller = self.caller.clone();
        let prefix = prefix.to_owned();
        Listing::new(move |start_after| {
            list_basins(caller.clone(), ListBasinsRequest { prefix: prefix.clone(), start_after, limit: 0 })
        })
    }

    /// Starts deleting a basin with all its streams and consumers. Its name stays in use until that is complete.
    ///
    /// # Errors
    ///
    /// Fails with `basin_not_found` if the basin does not exist. An attempt with an unknown outcome is not repeated.
    pub async fn delete_basin(&self, name: &str) -> Result<()> {
        let rpc = |channel, request| async move { BasinServiceClient::new(channel).delete_basin(request).await };
        self.caller.change_once(DeleteBasinRequest { basin: name.to_owned() }, rpc).await.map(drop)
    }

    /// Issues an access token, and returns its secret, which cannot be retrieved again.
    ///
    /// # Errors
    ///
    /// Fails if the ID is taken, or if the token would exceed the client's own permissions. After an unknown outcome,
    /// revoke the ID and issue it again.
    pub async fn issue_token(&self, id: &str, scope: Scope, options: TokenOptions) -> Result<String> {
        let request = IssueAccessTokenRequest {
            id: id.to_owned(),
            scope: Some(scope.into_proto()),
            expires_at: options.expires_at,
            auto_prefix_streams: options.auto_prefix_streams,
            ..IssueAccessTokenRequest::default()
        };
        let rpc =
            |channel, request| async move { AccessTokenServiceClient::new(channel).issue_access_token(request).await };
        Ok(self.caller.change_once(request, rpc).await?.access_token)
    }

    /// Revokes an access token, the tokens that it has issued and theirs, and ends their sessions.
    ///
    /// # Errors
    ///
    /// Fails with `access_token_not_found` if no token has this ID. An attempt with an unknown outcome is not repeated.
    pub async fn revoke_token(&self, id: &str) -> Result<()> {
        self.revoke(RevokeAccessTokenRequest { id: id.to_owned(), keep_issued: false }).await
    }

    /// Like [`Self::revoke_token`], but keeps the tokens that it has issued, for a rotation.
    ///
    /// # Errors
    ///
    /// Those of [`Self::revoke_token`].
    pub async fn revoke_token_keeping_issued(&self, id: &str) -> Result<()> {
        self.revoke(RevokeAccessTokenRequest { id: id.to_owned(), keep_issued: true }).await
    }

    async fn revoke(&self, request: RevokeAccessTokenRequest) -> Result<()> {
        let rpc =
            |channel, request| async move { AccessTokenServiceClient::new(channel).revoke_access_token(request).await };
        self.caller.change_once(request, rpc).await.map(drop)
    }

    /// Calls any unary method of [`proto`](crate::proto), with retries and failover. `rpc` makes one attempt.
    ///
    /// ```no_run
    /// # async fn example(client: millrace_client::Client) -> millrace_client::Result<()> {
    /// use millrace_client::Idempotency;
    /// use millrace_client::proto::ListBasinsRequest;
    /// use millrace_client::proto::basin_service_client::BasinServiceClient;
    ///
    /// let rpc = |channel, request| async move { BasinServiceClient::new(channel).list_basins(request).await };
    /// let page = client.call(Idempotency::ReadOnly, ListBasinsRequest::default(), rpc).await?;
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    ///
    /// Returns the error of the last attempt, with the outcome of all attempts.
    #[cfg(feature = "raw")]
    pub async fn call<R: Clone, T, F>(
        &self,
        idempotency: Idempotency,
        request: R,
        rpc: impl Fn(Channel, R) -> F,
    ) -> Result<T>
    where
        F: Future<Output = Result<tonic::Response<T>, tonic::Status>>,
    {
        self.caller.call(idempotency, request, rpc).await
    }

    /// Returns a transport to the endpoints for a generated service client. Its calls have no retries and no timeout.
    #[must_use]
    #[cfg(feature = "raw")]
    pub fn channel(&self) -> Channel {
        self.endpoints()
    }

    /// Sends a request of the HTTP API at most once, to the first endpoint that can be reached.
    ///
    /// Only the path and query of the URI are used. The token is added unless the request has an `authorization`
    /// header. There is no timeout after connecting.
    ///
    /// # Errors
    ///
    /// Fails if no response arrives. A response with an error status is not an error.
    pub async fn send_http(&self, request: http::Request<Bytes>) -> Result<http::Response<HttpBody>> {
        self.endpoints().send(request.map(|body| Body::new(Full::new(body)))).await
    }

    fn endpoints(&self) -> Channel {
        Channel::new(self.caller.router.endpoints.clone(), Arc::clone(&self.caller.token), HeaderMap::new())
    }
}

async fn list_basins(caller: Caller, request: ListBasinsRequest) -> Result<FetchedPage<BasinInfo>> {
    let rpc = |channel, request| async move { BasinServiceClient::new(channel).list_basins(request).await };
    let page = caller.call(Idempotency::ReadOnly, request, rpc).await?;
    let page = Page { items: page.basins, has_more: page.has_more };
    let FetchedPage { items, next_after } = FetchedPage::new(page, |basin| &basin.name)?;
    let basins = items.into_iter().filter(|basin| basin.deleted_at.is_none());
    Ok(FetchedPage { items: basins.map(BasinInfo::from_proto).collect(), next_after })
}

const RETRY_TIME: Duration = Duration::from_secs(30);
const SILENCE_TIME: Duration = Duration::from_secs(1);
const SILENCE_TIME_MIN: Duration = Duration::from_millis(200);

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{
        Conditions, EPOCH_MAX, ErrorCode, ErrorKind, LeaseOptions, Outcome, ProducerOptions, ReadOptions,
        SubscribeOptions,
    };

    #[test]
    fn endpoints_must_agree_on_tls() {
        assert!(matches!(Client::builder(["http://a", "https://b"]).build(), Err(ConfigError::MixedSchemes)));
        assert!(matches!(Client::builder([""; 0]).build(), Err(ConfigError::NoEndpoint)));
    }

    #[tokio::test]
    async fn failure_of_the_token_source_has_no_effect_and_is_temporary() {
        let builder = Client::builder(["http://127.0.0.1:0"]).token_source(|| async { Err("the vault is sealed") });
        let error = builder.build().unwrap().send_http(http::Request::default()).await.unwrap_err();
        assert_eq!(
            (error.code(), error.outcome(), error.is_retryable()),
            (ErrorCode::TokenSource, Outcome::NoEffect, true)
        );
        assert_eq!(error.to_string(), "cannot get an access token: the vault is sealed");
    }

    #[tokio::test]
    async fn invalid_key_or_epoch_fails_without_a_connection() {
        let stream = Client::new("http://127.0.0.1:0").unwrap().basin("basin").stream("stream");
        let conditions = Conditions::default().with_epoch(EPOCH_MAX + 1);
        let producer = stream.producer(ProducerOptions::default().with_conditions(conditions.clone()));
        let errors = [
            stream.append_once("", ["record"]).await.unwrap_err(),
            stream.append_once("é".repeat(65), ["record"]).await.unwrap_err(),
            stream.append_with(vec!["record".into()], conditions).await.unwrap_err(),
            producer.send_batch_once("", vec!["record".into()]).await.unwrap_err(),
            producer.send("record").await.unwrap().await.unwrap_err(),
        ];
        for error in errors {
            assert_eq!((error.code(), error.outcome()), (ErrorCode::Invalid, Outcome::NoEffect), "{error}");
        }
    }

    /// Spawning also checks that the futures are `Send`.
    #[tokio::test]
    async fn requests_that_were_never_sent_have_no_effect() {
        let client = Client::builder(["http://127.0.0.1:0"]).retry_time(Duration::ZERO).build().unwrap();
        let errors = tokio::spawn(async move {
            let basin = client.basin("basin");
            let stream = basin.stream("stream");
            let producer = stream.producer(ProducerOptions::default());
            [
                client.ensure_basin("basin", BasinConfig::default()).await.unwrap_err(),
                client.send_http(http::Request::default()).await.unwrap_err(),
                basin.delete_stream("stream").await.unwrap_err(),
                basin.subscribe(SubscribeOptions::prefix("")).await.unwrap_err(),
                stream.append(["record"]).await.unwrap_err(),
                stream.append_once("key", ["record"]).await.unwrap_err(),
                stream.clear_epoch(1).await.unwrap_err(),
                producer.send_batch_once("key", vec!["record".into()]).await.unwrap_err(),
                stream.reader(ReadOptions::default()).next().await.unwrap_err(),
                stream.acquire_lease(LeaseOptions::new("holder", RETRY_TIME)).await.unwrap_err(),
                producer.send("record").await.unwrap().await.unwrap_err(),
                producer.close().await.unwrap_err(),
            ]
        });
        for error in errors.await.unwrap() {
            assert_eq!((error.kind(), error.outcome()), (ErrorKind::Connect, Outcome::NoEffect), "{error}");
        }
    }
}
