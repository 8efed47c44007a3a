//! The HTTP/2 connections to one node.
//!
//! tonic's own channel is not used, because it cannot report whether a failed request was sent, and cannot abandon a
//! connection to a frozen node.

use std::io;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use futures_util::future::BoxFuture;
use http::header::USER_AGENT;
use http::uri::{PathAndQuery, Scheme};
use http::{HeaderValue, Request, Response, Uri};
use hyper::body::Incoming;
use hyper::client::conn::http2::{Builder, SendRequest};
use hyper_util::rt::{TokioExecutor, TokioIo};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::sync::watch;
use tokio::time::Instant;
use tokio_rustls::TlsConnector;
use tokio_rustls::rustls::ClientConfig;
use tokio_rustls::rustls::pki_types::ServerName;
use tonic::body::Body;

use crate::config::Address;
use crate::error::{Error, Outcome, Result};
use crate::proto::WorkerHint;
use crate::runtime::lock;
use crate::socket::{CountingSocket, Traffic};

/// A connection. Each request holds a reference until its response has been dropped, so the references count its load.
pub(crate) type Connection = Arc<OpenConnection>;

#[derive(Debug)]
pub(crate) struct OpenConnection {
    sender: SendRequest<Body>,
    pub(crate) traffic: Arc<Traffic>,
    pub(crate) liveness: Liveness,
    /// The number of entries of shared calls that wait for their results.
    pub(crate) waiting_entries: AtomicUsize,
    /// The time of the last result of such an entry.
    pub(crate) result_at: Mutex<Option<Instant>>,
    has_left_pool: AtomicBool,
}

/// The state of the failure detector for one connection.
#[derive(Debug, Default)]
pub(crate) struct Liveness {
    pub(crate) is_monitored: AtomicBool,
    /// Each receiver is a call that waits for a response.
    pub(crate) suspicion: watch::Sender<Option<Error>>,
}

impl OpenConnection {
    pub(crate) fn is_closed(&self) -> bool {
        self.sender.is_closed()
    }

    /// Returns true if the connection must get no new requests or entries.
    pub(crate) fn is_retired(&self) -> bool {
        self.has_left_pool.load(Ordering::Relaxed) || self.is_closed()
    }

    fn has_room(self: &Arc<Self>) -> bool {
        Arc::strong_count(self) <= REQUESTS_MAX && self.waiting_entries.load(Ordering::Relaxed) < BACKLOG_ENTRIES_MIN
    }
}

/// The connection to one worker of a node. See [`steering`](crate::steering).
#[derive(Debug)]
struct SteeredConnection {
    worker: WorkerHint,
    started_at: Instant,
    /// `None` until it has been opened.
    connection: Option<Connection>,
}

impl SteeredConnection {
    fn open(&self) -> Option<&Connection> {
        self.connection.as_ref().filter(|connection| !connection.is_closed())
    }
}

/// The connections to one node. Another is opened whenever all have [`REQUESTS_MAX`] requests or a backlog.
#[derive(Debug)]
pub(crate) struct Pool {
    pub(crate) address: Address,
    tls: Option<Arc<ClientConfig>>,
    open: Mutex<Vec<Connection>>,
    steered: Mutex<Vec<SteeredConnection>>,
    /// Held while connecting, so that concurrent requests share the new connection.
    connecting: tokio::sync::Mutex<()>,
}

impl Pool {
    pub(crate) fn new(address: Address, tls: Option<Arc<ClientConfig>>) -> Self {
        Self {
            address,
            tls,
            open: Mutex::default(),
            steered: Mutex::default(),
            connecting: tokio::sync::Mutex::default(),
        }
    }

    /// Returns a connection that has room for a request. The host is resolved for each new connection.
    pub(crate) async fn connection(&self) -> Result<Connection> {
        if let Some(connection) = self.find_open() {
            return Ok(connection);
        }
        let opened = tokio::time::timeout(CONNECT_TIMEOUT, Box::pin(self.open_shared())).await;
        let opened = opened.unwrap_or_else(|_| Err(io::ErrorKind::TimedOut.into()));
        opened.map_err(|error| Error::connect(&self.address.url(), &error))
    }

    /// Makes later requests use new connections. Requests in progress continue.
    pub(crate) fn clear(&self) {
        let retire = |connection: Connection| connection.has_left_pool.store(true, Ordering::Relaxed);
        lock(&self.open).drain(..).for_each(retire);
        lock(&self.steered).drain(..).filter_map(|steered| steered.connection).for_each(retire);
    }

    /// Returns the connection to `worker`, if it is open and has room for a request.
    pub(crate) fn steered(&self, worker: WorkerHint) -> Option<Connection> {
        let steered = lock(&self.steered);
        let connection = steered.iter().find(|steered| steered.worker == worker)?.open()?;
        connection.has_room().then(|| Arc::clone(connection))
    }

    /// Returns true if the caller should connect to `worker`, and then call [`Self::finish_steering`].
    pub(crate) fn start_steering(&self, worker: WorkerHint) -> bool {
        let mut steered = lock(&self.steered);
        steered.retain(|steered| steered.open().is_some() || steered.started_at.elapsed() < STEERING_INTERVAL);
        let is_valid = worker.worker < worker.workers_count && worker.workers_count <= WORKERS_MAX;
        let is_due = is_valid && steered.len() < STEERED_MAX && steered.iter().all(|steered| steered.worker != worker);
        if is_due {
            steered.push(SteeredConnection { worker, started_at: Instant::now(), connection: None });
        }
        is_due
    }

    pub(crate) fn finish_steering(&self, worker: WorkerHint, connection: Connection) {
        if let Some(steered) = lock(&self.steered).iter_mut().find(|steered| steered.worker == worker) {
            steered.connection = Some(connection);
        }
    }

    /// Sends `request` at most once. The caller must keep the connection while it reads the response.
    pub(crate) async fn send(
        &self,
        mut connection: Connection,
        mut request: Request<Body>,
    ) -> Result<(Response<Incoming>, Connection)> {
        *request.uri_mut() = self.absolute_uri(request.uri())?;
        request.headers_mut().entry(USER_AGENT).or_insert(NAME_AND_VERSION);
        let mut may_reconnect = true;
        loop {
            let mut sender = connection.sender.clone();
            let mut failure = match sender.try_send_request(request).await {
                Ok(response) => return Ok((response, connection)),
                Err(failure) => failure,
            };
            // hyper returns the request if the server had closed the connection before it was sent.
            request = match failure.take_message() {
                Some(unsent) if std::mem::take(&mut may_reconnect) => unsent,
                Some(_) => return Err(Error::transport(&failure.into_error()).with_outcome(Outcome::NoEffect)),
                None => return Err(Error::transport(&failure.into_error())),
            };
            lock(&self.open).retain(|open| !Arc::ptr_eq(open, &connection));
            connection = self.connection().await?;
        }
    }

    fn absolute_uri(&self, uri: &Uri) -> Result<Uri> {
        Uri::builder()
            .scheme(if self.address.is_tls { Scheme::HTTPS } else { Scheme::HTTP })
            .authority(self.address.authority.clone())
            .path_and_query(uri.path_and_query().cloned().unwrap_or_else(|| PathAndQuery::from_static("/")))
            .build()
            .map_err(|error| Error::invalid_input(format!("the path of the request is invalid: {error}")))
    }

    fn find_open(&self) -> Option<Connection> {
        let mut open = lock(&self.open);
        open.retain(|connection| !connection.is_closed());
        open.iter().find(|connection| connection.has_room()).cloned()
    }

    async fn open_shared(&self) -> io::Result<Connection> {
        let _connecting = self.connecting.lock().await;
        if let Some(connection) = self.find_open() {
            return Ok(connection);
        }
        let connection = self.open_new(None).await?;
        lock(&self.open).push(Arc::clone(&connection));
        Ok(connection)
    }

    /// Opens a connection that the pool does not contain yet.
    ///
    /// The future is boxed, so that HTTP/2 and TLS are compiled once here, and not again in each crate that uses the
    /// client.
    pub(crate) fn open_new(&self, worker: Option<WorkerHint>) -> BoxFuture<'_, io::Result<Connection>> {
        Box::pin(self.connect(worker))
    }

    async fn connect(&self, worker: Option<WorkerHint>) -> io::Result<Connection> {
        let host = self.address.host();
        let socket = CountingSocket::connect(host, self.address.port, worker).await?;
        let traffic = Arc::clone(&socket.traffic);
        let Some(tls) = &self.tls else { return handshake(socket, traffic).await };
        let name = ServerName::try_from(host.to_owned());
        let name = name.map_err(|error| io::Error::new(io::ErrorKind::InvalidInput, error))?;
        handshake(TlsConnector::from(Arc::clone(tls)).connect(name, socket).await?, traffic).await
    }
}

async fn handshake(
    socket: impl AsyncRead + AsyncWrite + Unpin + Send + 'static,
    traffic: Arc<Traffic>,
) -> io::Result<Connection> {
    let (sender, connection) = Builder::new(TokioExecutor::new())
        .initial_stream_window_size(STREAM_WINDOW_BYTES)
        .initial_connection_window_size(CONNECTION_WINDOW_BYTES)
        .max_frame_size(FRAME_BYTES_MAX)
        .handshake(TokioIo::new(socket))
        .await
        .map_err(io::Error::other)?;
    // An error of the connection also fails each of its requests, and is reported there.
    tokio::spawn(async move { drop(connection.await) });
    Ok(Arc::new(OpenConnection {
        sender,
        traffic,
        liveness: Liveness::default(),
        waiting_entries: AtomicUsize::new(0),
        result_at: Mutex::default(),
        has_left_pool: AtomicBool::new(false),
    }))
}

const NAME_AND_VERSION: HeaderValue = HeaderValue::from_static(concat!("millrace-rust/", env!("CARGO_PKG_VERSION")));
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
/// The number of concurrent requests that RFC 9113 advises every server and proxy to allow.
const REQUESTS_MAX: usize = 100;
/// A connection runs on one worker of its node. With this many waiting entries, new calls use another connection.
const BACKLOG_ENTRIES_MIN: usize = 1000;
/// The number of workers of one node to which a client opens connections. Other streams use the shared ones.
const STEERED_MAX: usize = 16;
/// The least time between two attempts to connect to the same worker.
const STEERING_INTERVAL: Duration = Duration::from_secs(10);
/// No server has more workers. This bounds the search for a port.
const WORKERS_MAX: u32 = 1024;
/// The most that one reader or subscription buffers.
const STREAM_WINDOW_BYTES: u32 = 8 << 20;
/// Covers the windows of all requests, so that slow readers cannot block acknowledgements.
const CONNECTION_WINDOW_BYTES: u32 = 1 << 30;
/// The largest frame that the server may send. The default is only 16 KiB.
const FRAME_BYTES_MAX: u32 = 1 << 20;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pool_steers_once_to_each_valid_worker_up_to_its_limit() {
        let pool = Pool::new(Address::parse("a:1", false).unwrap(), None);
        let start = |worker, workers_count| pool.start_steering(WorkerHint { worker, workers_count });
        assert!(!start(0, 0) && !start(8, 8) && !start(0, u32::MAX));
        assert!(start(0, 64) && !start(0, 64));
        assert_eq!((1..64).filter(|worker| start(*worker, 64)).count(), STEERED_MAX - 1);
    }
}
