//! HTTP transport for `object_store` that fails a request only when it stalls.
//!
//! The library's own transport limits the total time of a request and does not expose upload progress. This one
//! accepts the same client options, but treats the `timeout` option (`AWS_TIMEOUT` and its equivalents, 30 s by
//! default) as the longest time without progress. See docs/contributors/design/tier.md#timeouts-and-bucket-checks.

use std::error::Error;
use std::io::{self, ErrorKind};
use std::iter::successors;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::task::{Context, Poll, ready};
use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use humantime::parse_duration;
use hyper::body::{Body, Frame, SizeHint};
use object_store::client::{
    HttpClient, HttpConnector, HttpError, HttpErrorKind, HttpRequest, HttpRequestBody, HttpResponse, HttpResponseBody,
    HttpService,
};
use object_store::{ClientConfigKey as Key, ClientOptions};
use reqwest::dns::{Addrs, Name, Resolve, Resolving};
use reqwest::{Certificate, NoProxy, Proxy};
use tokio::time::{Sleep, sleep};

use crate::progress::{self, Observers};

/// Creates the HTTP clients of a bucket.
#[derive(Debug)]
pub(crate) struct Connector;

impl HttpConnector for Connector {
    fn connect(&self, options: &ClientOptions) -> object_store::Result<HttpClient> {
        let transport = Transport::new(options);
        transport.map(HttpClient::new).map_err(|source| object_store::Error::Generic { store: "HTTP client", source })
    }
}

#[derive(Debug)]
struct Transport {
    client: reqwest::Client,
    stall_limit: Duration,
    allows_http: bool,
}

impl Transport {
    fn new(options: &ClientOptions) -> Result<Self, Box<dyn Error + Send + Sync>> {
        let value = |key| options.get_config_value(&key);
        let duration = |key| value(key).as_deref().map(parse_duration).transpose();
        let is_set = |key| value(key).is_some_and(|text| TRUE_VALUES.contains(&text.to_ascii_lowercase().as_str()));
        let is_default = |key| value(key) == ClientOptions::default().get_config_value(&key);
        let connect_limit = duration(Key::ConnectTimeout)?.filter(|_| !is_default(Key::ConnectTimeout));
        let allows_http = is_set(Key::AllowHttp);
        let mut builder = reqwest::Client::builder()
            .user_agent(value(Key::UserAgent).unwrap_or_else(|| "millrace".to_owned()))
            .https_only(!allows_http)
            .danger_accept_invalid_certs(is_set(Key::AllowInvalidCertificates))
            .connect_timeout(connect_limit.unwrap_or(CONNECT_LIMIT))
            .dns_resolver(Arc::new(RotatingResolver::default()));
        // Transparent decompression would change the length of an object.
        builder = builder.no_gzip().no_brotli().no_zstd().no_deflate();
        if is_set(Key::NoSystemCertificates) {
            builder = builder.tls_certs_only([]);
        }
        if let Some(url) = value(Key::ProxyUrl) {
            let excluded = value(Key::ProxyExcludes).and_then(|hosts| NoProxy::from_string(&hosts));
            builder = builder.proxy(Proxy::all(url)?.no_proxy(excluded));
            if let Some(pem) = value(Key::ProxyCaCertificate) {
                builder = builder.tls_certs_merge([Certificate::from_pem(pem.as_bytes())?]);
            }
        }
        if let Some(idle) = duration(Key::PoolIdleTimeout)? {
            builder = builder.pool_idle_timeout(idle);
        }
        if let Some(count) = value(Key::PoolMaxIdlePerHost) {
            builder = builder.pool_max_idle_per_host(count.parse()?);
        }
        if is_set(Key::Http2Only) {
            builder = builder.http2_prior_knowledge();
        } else if is_set(Key::Http1Only) {
            builder = builder.http1_only();
        }
        let stall_limit = duration(Key::Timeout)?.unwrap_or(STALL_LIMIT);
        Ok(Self { client: builder.build()?, stall_limit, allows_http })
    }

    async fn send(&self, request: HttpRequest) -> Result<reqwest::Response, reqwest::Error> {
        let (head, body) = request.into_parts();
        let body = match body.as_bytes() {
            Some(bytes) => bytes.clone().into(),
            None => reqwest::Body::wrap(Upload::new(body)),
        };
        self.client.request(head.method, head.uri.to_string()).headers(head.headers).body(body).send().await
    }
}

#[async_trait]
impl HttpService for Transport {
    async fn call(&self, request: HttpRequest) -> Result<HttpResponse, HttpError> {
        if !self.allows_http && request.uri().scheme_str() == Some("http") {
            let reason = "the endpoint has no TLS; use https, or set AWS_ALLOW_HTTP, GOOGLE_ALLOW_HTTP or \
                          AZURE_ALLOW_HTTP to `true`";
            return Err(HttpError::new(HttpErrorKind::InvalidRequest, io::Error::other(reason)));
        }
        let response = progress::timeout(self.stall_limit, self.send(request)).await;
        let response = response.ok_or_else(|| stalled(self.stall_limit))?.map_err(classify)?;
        let download = |body| Download { body, observers: Observers::current(), limit: self.stall_limit, stall: None };
        Ok(hyper::Response::<reqwest::Body>::from(response).map(|body| HttpResponseBody::new(download(body))))
    }
}

/// A request body that is handed to the connection in pieces, each of which counts as progress.
struct Upload {
    body: HttpRequestBody,
    /// The unsent part of the current frame of `body`.
    unsent: Bytes,
    sent_bytes: u64,
    observers: Observers,
}

impl Upload {
    fn new(body: HttpRequestBody) -> Self {
        Self { body, unsent: Bytes::new(), sent_bytes: 0, observers: Observers::current() }
    }
}

impl Body for Upload {
    type Data = Bytes;
    type Error = HttpError;

    fn poll_frame(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, HttpError>>> {
        let this = self.get_mut();
        while this.unsent.is_empty() {
            match ready!(Pin::new(&mut this.body).poll_frame(cx)) {
                Some(Ok(frame)) => this.unsent = frame.into_data().unwrap_or_default(),
                end @ (Some(Err(_)) | None) => return Poll::Ready(end),
            }
        }
        let piece = this.unsent.split_to(this.unsent.len().min(PIECE_BYTES));
        this.sent_bytes += piece.len() as u64;
        // Socket buffers drain unobserved, so they get the time that a slow link needs for them.
        let buffered_bytes = this.sent_bytes.min(BUFFERED_BYTES_MAX);
        this.observers.report(Duration::from_millis(buffered_bytes * 1000 / DRAIN_BYTES_PER_S));
        Poll::Ready(Some(Ok(Frame::data(piece))))
    }
}

/// A response body that fails when no data arrives for `limit`.
struct Download {
    body: reqwest::Body,
    observers: Observers,
    limit: Duration,
    /// Runs while the reader waits for the next frame.
    stall: Option<Pin<Box<Sleep>>>,
}

impl Body for Download {
    type Data = Bytes;
    type Error = HttpError;

    fn poll_frame(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, HttpError>>> {
        let Self { body, observers, limit, stall } = self.get_mut();
        if let Poll::Ready(frame) = Pin::new(body).poll_frame(cx) {
            *stall = None;
            observers.report(Duration::ZERO);
            return Poll::Ready(frame.map(|frame| frame.map_err(classify)));
        }
        ready!(stall.get_or_insert_with(|| Box::pin(sleep(*limit))).as_mut().poll(cx));
        Poll::Ready(Some(Err(stalled(*limit))))
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}

/// Spreads connections over all addresses of an endpoint.
#[derive(Debug, Default)]
struct RotatingResolver(AtomicUsize);

impl Resolve for RotatingResolver {
    fn resolve(&self, name: Name) -> Resolving {
        let rotation = self.0.fetch_add(1, Ordering::Relaxed);
        Box::pin(async move {
            let mut addresses: Vec<_> = tokio::net::lookup_host((name.as_str(), 0)).await?.collect();
            let first = rotation % addresses.len().max(1);
            addresses.rotate_left(first);
            Ok(Box::new(addresses.into_iter()) as Addrs)
        })
    }
}

fn stalled(limit: Duration) -> HttpError {
    let error = io::Error::new(ErrorKind::TimedOut, format!("the request made no progress for {limit:?}"));
    HttpError::new(HttpErrorKind::Timeout, error)
}

/// Assigns the kind that decides whether `object_store` retries the request.
fn classify(error: reqwest::Error) -> HttpError {
    let causes = || successors(error.source(), |&cause| cause.source());
    let is_closed_before_response =
        |error: &hyper::Error| error.is_closed() || error.is_incomplete_message() || error.is_body_write_aborted();
    // MinIO closes the connection after it has rejected a PUT. Depending on timing, the next request gets a reset.
    let is_reset = |error: &io::Error| matches!(error.kind(), ErrorKind::ConnectionReset | ErrorKind::BrokenPipe);
    let is_reset_before_response =
        error.is_request() && causes().filter_map(|cause| cause.downcast_ref::<io::Error>()).any(is_reset);
    let kind = if error.is_connect() {
        HttpErrorKind::Connect
    } else if error.is_timeout() {
        HttpErrorKind::Timeout
    } else if is_reset_before_response
        || causes().filter_map(|cause| cause.downcast_ref::<hyper::Error>()).any(is_closed_before_response)
    {
        HttpErrorKind::Request
    } else if causes().any(|cause| cause.is::<io::Error>()) {
        HttpErrorKind::Interrupted
    } else {
        HttpErrorKind::Unknown
    };
    // The URL may contain a signature.
    HttpError::new(kind, error.without_url())
}

const STALL_LIMIT: Duration = Duration::from_secs(30);
/// Includes the DNS look-up, which takes 5 s for each name server that is down. The library's default is 5 s.
const CONNECT_LIMIT: Duration = Duration::from_secs(15);
const PIECE_BYTES: usize = 64 << 10;
/// The default limit of a Linux send buffer.
const BUFFERED_BYTES_MAX: u64 = 4 << 20;
const DRAIN_BYTES_PER_S: u64 = 128 << 10;
/// The spellings of "true" that `object_store` accepts.
const TRUE_VALUES: [&str; 5] = ["1", "true", "on", "yes", "y"];

#[cfg(test)]
mod tests {
    use std::future::{pending, poll_fn};

    use object_store::PutPayload;
    use tokio::time::Instant;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn slow_upload_times_out_only_after_it_stalls() {
        let started = Instant::now();
        let link = async {
            let mut upload = Upload::new(PutPayload::from(vec![0; 100 * PIECE_BYTES]).into());
            while poll_fn(|cx| Pin::new(&mut upload).poll_frame(cx)).await.is_some() {
                sleep(Duration::from_secs(10)).await;
            }
            pending::<()>().await;
        };
        assert_eq!(progress::timeout(STALL_LIMIT, link).await, None);
        assert_eq!(started.elapsed().as_secs(), 99 * 10 + BUFFERED_BYTES_MAX / DRAIN_BYTES_PER_S + 30);
    }
}
