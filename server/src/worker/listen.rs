//! The listeners for HTTP and gRPC, for Kafka and for monitoring. They share the connection limit.

use std::cell::Cell;
use std::net::SocketAddr;
use std::pin::pin;
use std::rc::Rc;
use std::sync::Arc;
use std::time::{Duration, Instant};

use kafka::context::KafkaWorker;
use node::audit;
use node::auth::network::ProxyRanges;
use node::connection::proxy_protocol;
use node::connection::stream::{ClientStream, ConnectionFuture};
use node::connection::timeouts::{ClientConnection, ConnectionGuard};
use node::connection::unauthenticated::Progress;
use node::settings::Settings;
use node::settings::kafka_listeners::BoundListener;
use node::settings::ports::MONITORING_CONNECTIONS_RESERVE;
use node::shutdown_phase::ShutdownPhase;
use node::tls::{ClientTrust, Tls, TlsHandshake};
use node::worker::Worker;
use peers::steering::{ConnectionLoad, SteeredListener};
use rustix::net::sockopt;
use s2::server::HttpServer;
use socket2::SockFilter;
use telemetry::clock;
use telemetry::task;
use tokio::io::{AsyncWriteExt as _, BufReader};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::task::JoinSet;
use tokio_rustls::TlsAcceptor;
use tokio_rustls::rustls::pki_types::CertificateDer;
use tokio_rustls::server::TlsStream;

/// Read buffer of a TLS connection. Without it, rustls reads only 4 KiB at a time.
const TLS_BUFFER_BYTES: usize = 32 << 10;
/// Time that TCP handshakes in progress get to complete when the listener closes.
const HANDSHAKE_TIME_MAX: Duration = Duration::from_millis(100);
/// The number of evicted connections that may still hold their file descriptors.
const CLOSING_CONNECTIONS_MAX: usize = 4;
/// Pause after a failed accept, so that file descriptors can be released.
const ACCEPT_PAUSE: Duration = Duration::from_millis(50);
/// Minimum interval between log lines about failed accepts, and between those about invalid headers.
const FAILURE_LOG_INTERVAL: Duration = Duration::from_secs(10);

/// The API on a port.
#[derive(Clone)]
pub(crate) enum PortApi {
    Http(Rc<HttpServer>),
    Monitoring(Rc<HttpServer>),
    Kafka(Rc<KafkaWorker>, Arc<BoundListener>),
}

impl PortApi {
    /// Returns the name of the protocol in the audit log.
    const fn protocol(&self) -> &'static str {
        match self {
            Self::Http(_) | Self::Monitoring(_) => "http",
            Self::Kafka(..) => "kafka",
        }
    }

    fn serve(self, stream: ClientStream, watched: ConnectionGuard, peer: SocketAddr) -> ConnectionFuture {
        match self {
            Self::Http(server) | Self::Monitoring(server) => server.serve(stream, watched),
            Self::Kafka(kafka, listener) => kafka::connection::serve(kafka, listener, stream, watched, peer),
        }
    }
}

/// Accepts the client connections of one port for one worker.
pub(crate) struct ClientListener {
    worker: Rc<Worker>,
    api: PortApi,
    tls: Option<Tls>,
    connections_max: usize,
    /// The places of the connections that are never replaced. Only the monitoring port has any.
    reserve: Arc<Semaphore>,
    proxy_protocol_from: ProxyRanges,
    /// Time of the last log line about an invalid PROXY protocol header.
    last_header_logged: Rc<Cell<Option<Instant>>>,
    /// Time of the last log line about a failed accept.
    last_failure_logged: Cell<Option<Instant>>,
    /// True once the system clock has been seen past 1970. With an earlier clock, hyper panics when it writes the
    /// `Date` header.
    is_clock_valid: Cell<bool>,
}

impl ClientListener {
    /// Creates a listener of `worker`. A connection beyond the configured limit replaces an unauthenticated one. If
    /// there is none, it is closed, after a 429 for plain HTTP.
    pub(crate) fn new(worker: &Rc<Worker>, api: PortApi, tls: Option<Tls>, settings: &Settings) -> Self {
        let (reserve, proxy_protocol_from) = match api {
            PortApi::Http(_) | PortApi::Kafka(..) => (0, settings.proxy_protocol_from.clone()),
            PortApi::Monitoring(_) => (MONITORING_CONNECTIONS_RESERVE, ProxyRanges::default()),
        };
        Self {
            worker: Rc::clone(worker),
            api,
            tls,
            connections_max: settings.connections_max.saturating_add(reserve),
            reserve: Arc::new(Semaphore::new(reserve)),
            proxy_protocol_from,
            last_header_logged: Rc::default(),
            last_failure_logged: Cell::new(None),
            is_clock_valid: Cell::new(false),
        }
    }

    /// Accepts connections until the shutdown ends them. Then accepts the backlog and closes the socket.
    pub(crate) async fn accept(&self, mut listener: SteeredListener) {
        let shutdown = &self.worker.services.shutdown;
        let load = || ConnectionLoad { count: self.worker.connections.open_count(), count_max: self.connections_max };
        while let Some(accepted) = shutdown.run_until(ShutdownPhase::Closing, listener.accept(load)).await {
            match accepted {
                Ok((stream, peer)) => self.start_connection(stream, peer),
                Err(error) => {
                    self.record_accept_failure(&error);
                    tokio::time::sleep(ACCEPT_PAUSE).await;
                }
            }
            if load().count.saturating_sub(self.connections_max) >= CLOSING_CONNECTIONS_MAX {
                tokio::task::yield_now().await;
            }
        }
        let (listener, offered) = listener.finish().await;
        for (stream, peer) in offered {
            self.start_connection(stream, peer);
        }
        if let Err(error) = self.close(listener).await {
            tracing::debug!(%error, "listener did not close gracefully; connecting clients may be reset");
        }
    }

    /// Counts a failed accept and logs it at a limited rate, because file descriptor exhaustion causes many failures
    /// per second.
    fn record_accept_failure(&self, error: &std::io::Error) {
        self.worker.metrics.accept_failures_total.add(1);
        if should_log(&self.last_failure_logged) {
            tracing::warn!(
                connections = self.worker.connections.open_count(),
                %error,
                log_interval_secs = FAILURE_LOG_INTERVAL.as_secs(),
                "cannot accept connections; retrying while clients wait in the backlog"
            );
        }
    }

    /// Closes the socket without resetting any established connection: first blocks new handshakes, then accepts the
    /// backlog.
    async fn close(&self, listener: TcpListener) -> std::io::Result<()> {
        // The filter drops new SYNs. The client retransmits after a second and then gets "connection refused".
        let filter_result = socket2::SockRef::from(&listener).attach_filter(NO_NEW_CONNECTIONS);
        let accept_backlog = async {
            while let Ok((stream, peer)) = listener.accept().await {
                self.start_connection(stream, peer);
            }
        };
        let _ = tokio::time::timeout(HANDSHAKE_TIME_MAX, accept_backlog).await;
        let listener = listener.into_std()?;
        while let Ok((stream, peer)) = listener.accept() {
            stream.set_nonblocking(true)?;
            self.start_connection(TcpStream::from_std(stream)?, peer);
        }
        filter_result
    }

    fn start_connection(&self, stream: TcpStream, peer: SocketAddr) {
        let worker = Rc::clone(&self.worker);
        let is_full = worker.connections.open_count() >= self.connections_max;
        worker.metrics.connections_rejected_total.add(is_full.into());
        let rejection = if is_full && !worker.connections.evict_unauthenticated() {
            Some(TOO_MANY_CONNECTIONS)
        } else if self.is_clock_valid.get() || clock::now_ms() > 0 {
            self.is_clock_valid.set(true);
            None
        } else {
            Some(INVALID_CLOCK)
        };
        if let Some(response) = rejection {
            let is_plain_http = self.tls.is_none() && !matches!(self.api, PortApi::Kafka(..));
            task::spawn("rejected connection", reject_connection(stream, if is_plain_http { response } else { &[] }));
            return;
        }
        if let Err(error) = configure_socket(&stream) {
            tracing::debug!(%error, "connection closed before it was set up");
            return;
        }
        let watched = worker.connections.register(peer);
        let reserved = Arc::clone(&self.reserve).try_acquire_owned().ok();
        let accepted = Accepted {
            worker,
            api: self.api.clone(),
            tls: self.tls.as_ref().map(Tls::handshake),
            stream,
            watched,
            reserved,
        };
        if self.proxy_protocol_from.contains(peer.ip()) {
            accepted.allow_replacement(peer);
            let last_logged = Rc::clone(&self.last_header_logged);
            self.worker.spawn_isolated("connection", accepted.serve_proxied(peer, last_logged));
        } else {
            accepted.serve(peer, Some(peer));
        }
    }
}

/// A registered connection whose protocol has not started yet.
struct Accepted {
    worker: Rc<Worker>,
    api: PortApi,
    tls: Option<TlsHandshake>,
    stream: TcpStream,
    watched: ConnectionGuard,
    /// Its place in the reserve of its port, which prevents its replacement.
    reserved: Option<OwnedSemaphorePermit>,
}

impl Accepted {
    /// Lets new connections replace this one until it has authenticated, if the port requires a credential.
    fn allow_replacement(&self, peer: SocketAddr) {
        let requires_certificate = self.tls.as_ref().is_some_and(|tls| tls.client_trust.is_some());
        if self.reserved.is_none() && (requires_certificate || self.worker.services.authenticator.is_required()) {
            self.worker.connections.allow_replacement(&self.watched.connection, peer.ip());
        }
    }

    /// Reads the PROXY protocol header, and then serves the client that it names.
    async fn serve_proxied(mut self, peer: SocketAddr, last_logged: Rc<Cell<Option<Instant>>>) {
        let reading = proxy_protocol::read_header(&mut self.stream);
        let Some(header) = self.watched.connection.run_until_aborted(reading).await else { return };
        match header {
            Ok(client) => self.serve(client.unwrap_or(peer), client),
            Err(error) if error.kind() == std::io::ErrorKind::InvalidData && should_log(&last_logged) => {
                tracing::warn!(%peer, %error, "closed a connection from an address in `proxy-protocol-from`");
            }
            Err(error) => tracing::debug!(%peer, %error, "cannot read the PROXY protocol header"),
        }
    }

    /// Spawns the task that serves the connection. Network policies apply to `client`.
    fn serve(self, peer: SocketAddr, client: Option<SocketAddr>) {
        self.allow_replacement(peer);
        let Self { worker, api, tls, stream, watched, reserved } = self;
        watched.connection.token_cache.source.address.set(client.map(|client| client.ip()));
        match tls {
            None => {
                let serving = api.serve(ClientStream::Plain(stream), watched, peer);
                worker.spawn_isolated("connection", async move {
                    let _reserved = reserved;
                    serving.await;
                });
            }
            Some(TlsHandshake { acceptor, client_trust }) => {
                Rc::clone(&worker).spawn_isolated("connection", async move {
                    let _reserved = reserved;
                    let connection = Rc::clone(&watched.connection);
                    let Some(stream) = accept_tls(stream, &connection, acceptor, api.protocol()).await else { return };
                    if !worker.services.authenticator.is_required() {
                        connection.prevent_replacement();
                    }
                    let chain = stream.get_ref().1.peer_certificates();
                    worker.services.authenticator.accept_certificate(chain, &connection.token_cache);
                    let _watcher = client_trust.zip(chain).map(|(trust, chain)| watch_trust(trust, chain, connection));
                    api.serve(ClientStream::Tls(stream), watched, peer).await;
                });
            }
        }
    }
}

/// Returns true at most once in [`FAILURE_LOG_INTERVAL`].
fn should_log(last_logged: &Cell<Option<Instant>>) -> bool {
    let is_due = last_logged.get().is_none_or(|logged_at| logged_at.elapsed() >= FAILURE_LOG_INTERVAL);
    if is_due {
        last_logged.set(Some(Instant::now()));
    }
    is_due
}

/// Disables Nagle's algorithm and enables TCP keepalive, which detects a dead client within two minutes.
fn configure_socket(stream: &TcpStream) -> std::io::Result<()> {
    stream.set_nodelay(true)?;
    sockopt::set_socket_keepalive(stream, true)?;
    sockopt::set_tcp_keepidle(stream, Duration::from_secs(60))?;
    sockopt::set_tcp_keepintvl(stream, Duration::from_secs(10))?;
    sockopt::set_tcp_keepcnt(stream, 6)?;
    Ok(())
}

/// Performs the TLS handshake, which has the same timeout as a request head.
async fn accept_tls(
    stream: TcpStream,
    connection: &ClientConnection,
    acceptor: TlsAcceptor,
    protocol: &'static str,
) -> Option<Box<TlsStream<BufReader<TcpStream>>>> {
    let handshake = pin!(async {
        let mut first = [0];
        let peeked_bytes = stream.peek(&mut first).await?;
        if peeked_bytes == 1 && first[0].is_ascii_uppercase() {
            reject_connection(stream, NEEDS_TLS).await;
            return Err(std::io::Error::other("the client sent plaintext HTTP to a TLS port"));
        }
        connection.record_progress(Progress::Started);
        acceptor.accept(BufReader::with_capacity(TLS_BUFFER_BYTES, stream)).await
    });
    let result =
        connection.run_until_aborted(handshake).await.unwrap_or_else(|| Err(std::io::ErrorKind::TimedOut.into()));
    let record_failure = |error: &std::io::Error| {
        tracing::debug!(%error, "TLS handshake failed");
        audit::handshake_failed(protocol, error, connection.token_cache.source.address.get());
    };
    result.inspect_err(record_failure).ok().map(Box::new)
}

/// Starts a task that closes the connection once its certificate is no longer trusted. Dropping the result ends it.
fn watch_trust(trust: ClientTrust, chain: &[CertificateDer<'static>], connection: Rc<ClientConnection>) -> JoinSet<()> {
    let withdrawn = trust.wait_until_withdrawn(chain.into());
    let mut watcher = JoinSet::new();
    task::spawn_in(&mut watcher, "certificate watcher", async move {
        withdrawn.await;
        connection.revoke_certificate();
    });
    watcher
}

async fn reject_connection(mut stream: TcpStream, response: &[u8]) {
    // Ignore errors: the client may already have disconnected.
    let _ = stream.write_all(response).await;
    let _ = stream.shutdown().await;
}

/// Classic BPF filter for the listening socket. Drops segments whose TCP flags (byte 13 of the header) have SYN without
/// ACK, and accepts all others.
const NO_NEW_CONNECTIONS: &[SockFilter] = &[
    SockFilter::new(LOAD_BYTE, 0, 0, 13),
    SockFilter::new(AND, 0, 0, 0x12),
    SockFilter::new(JUMP_IF_EQUAL, 0, 1, 0x02),
    SockFilter::new(RETURN, 0, 0, 0),
    SockFilter::new(RETURN, 0, 0, u32::MAX),
];
/// Classic BPF opcodes.
const LOAD_BYTE: u16 = 0x30;
const AND: u16 = 0x54;
const JUMP_IF_EQUAL: u16 = 0x15;
const RETURN: u16 = 0x06;

const NEEDS_TLS: &[u8] = b"HTTP/1.1 400 Bad Request\r\ncontent-type: text/plain\r\nconnection: close\r\n\
    content-length: 41\r\n\r\nthis port requires TLS: use an https URL\n";

const TOO_MANY_CONNECTIONS: &[u8] = b"HTTP/1.1 429 Too Many Requests\r\ncontent-type: application/json\r\n\
    retry-after-ms: 1000\r\nconnection: close\r\ncontent-length: 67\r\n\r\n\
    {\"code\":\"rate_limited\",\"message\":\"too many connections, try later\"}";

const INVALID_CLOCK: &[u8] = b"HTTP/1.1 500 Internal Server Error\r\ncontent-type: application/json\r\n\
    connection: close\r\ncontent-length: 85\r\n\r\n\
    {\"code\":\"other\",\"message\":\"the server's system clock is set before 1970; correct it\"}";

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn canned_responses_have_the_correct_content_length() {
        for response in [TOO_MANY_CONNECTIONS, NEEDS_TLS, INVALID_CLOCK] {
            let text = std::str::from_utf8(response).expect("text");
            let (head, body) = text.split_once("\r\n\r\n").expect("a head and a body");
            assert!(head.ends_with(&format!("content-length: {}", body.len())), "{}", body.len());
        }
    }
}
