//! HTTP server for the time before the workers accept connections.
//!
//! Startup can take arbitrarily long: a node may recover a large log, or wait for its cluster. Liveness probes and
//! Prometheus need a response meanwhile. This server accepts on duplicates of the workers' listening sockets, so the
//! port never closes when the workers take over.
//!
//! An API request is held briefly, then rejected with `server_draining`. S2 clients know that this code means "nothing
//! was done, reconnect and retry", so a short restart costs them one attempt.

use std::collections::VecDeque;
use std::convert::Infallible;
use std::future::{pending, poll_fn};
use std::net::IpAddr;
use std::sync::Arc;
use std::task::Poll;
use std::time::Duration;

use api::{ApiError, Code};
use bytes::Bytes;
use http::header::CONTENT_TYPE;
use http::request::Parts;
use http::{HeaderValue, Method, Request, Response, StatusCode};
use http_body_util::{BodyExt as _, Full};
use hyper::body::Incoming;
use hyper::service::service_fn;
use hyper_util::rt::{TokioExecutor, TokioIo};
use hyper_util::server::conn::auto;
use node::connection::proxy_protocol;
use node::origin::OriginPolicy;
use node::settings::Settings;
use node::tls::TlsSet;
use s2::route::{Route, SystemRoute};
use telemetry::metrics::page::{self, Exporter};
use telemetry::metrics::{catalog, collect};
use telemetry::{clock, process, systemd};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{oneshot, watch};
use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep, timeout, timeout_at};
use tokio_rustls::TlsAcceptor;

use crate::ports::Ports;

/// Handle of the startup server. Dropping it stops the server.
pub(crate) struct StartupListener {
    /// The current startup stage. The channel closes when startup is over.
    stage: watch::Sender<&'static str>,
    /// Closes when the server has stopped accepting.
    stopped: oneshot::Receiver<()>,
}

impl StartupListener {
    /// Starts serving on the client port and the monitoring port, in a thread of its own.
    ///
    /// # Errors
    /// If the system has no descriptor or thread to spare, or a self-signed certificate cannot be loaded.
    pub(crate) fn start(ports: &Ports, loaded: &TlsSet, settings: &Settings) -> anyhow::Result<Self> {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
        let (stage, current_stage) = watch::channel("checking the configuration");
        let entered = runtime.enter();
        let mut servers = Vec::new();
        let monitoring = ports.monitoring.as_ref().map(|port| (port, true));
        for (port, is_monitoring_port) in [(&ports.client, false)].into_iter().chain(monitoring) {
            let duplicates = port.sockets.iter().map(|socket| TcpListener::from_std(socket.try_clone()?));
            let listeners = duplicates.collect::<std::io::Result<Vec<_>>>()?;
            let tls = port.tls.as_ref().map(|tls| loaded.startup_acceptor(tls, settings)).transpose()?;
            let server = Server { stage: current_stage.clone(), tls, is_monitoring_port, settings: settings.clone() };
            servers.push(runtime.spawn(Arc::new(server).accept(listeners)));
        }
        drop(entered);
        let (accepting, stopped) = oneshot::channel::<()>();
        let run = async move {
            let mut connections = Vec::new();
            for server in servers {
                connections.extend(server.await.unwrap_or_default());
            }
            drop(accepting);
            let deadline = Instant::now() + LINGER_TIME;
            for connection in connections {
                // A connection that is still open at the deadline closes with the runtime.
                let _ = timeout_at(deadline, connection).await;
            }
        };
        std::thread::Builder::new().name("startup".to_owned()).spawn(move || runtime.block_on(run))?;
        Ok(Self { stage, stopped })
    }

    /// Sets the stage that the health checks and `systemctl status` report.
    pub(crate) fn set_stage(&self, stage: &'static str) {
        self.stage.send_replace(stage);
        systemd::set_status(stage);
    }

    /// Stops the server. Every connection that arrives after this returns is left to the workers.
    pub(crate) async fn stop(self) {
        drop(self.stage);
        // The sender is dropped without a value.
        let _ = self.stopped.await;
    }
}

/// The startup server of one port.
struct Server {
    stage: watch::Receiver<&'static str>,
    tls: Option<TlsAcceptor>,
    is_monitoring_port: bool,
    settings: Settings,
}

impl Server {
    /// Accepts until startup is over. Returns the tasks of the connections that may still be open.
    async fn accept(self: Arc<Self>, listeners: Vec<TcpListener>) -> VecDeque<JoinHandle<()>> {
        let mut connections = VecDeque::<JoinHandle<()>>::new();
        loop {
            let next = poll_fn(|cx| {
                listeners.iter().map(|listener| listener.poll_accept(cx)).find(Poll::is_ready).unwrap_or(Poll::Pending)
            });
            let accepted = tokio::select! {
                biased;
                () = self.startup_over() => return connections,
                accepted = next => accepted,
            };
            // hyper panics if the clock is before 1970.
            let Some((stream, peer)) = accepted.ok().filter(|_| clock::now_ms() > 0) else {
                sleep(ACCEPT_RETRY_INTERVAL).await;
                continue;
            };
            connections.retain(|connection| !connection.is_finished());
            if connections.len() == CONNECTIONS_MAX {
                connections.pop_front().iter().for_each(JoinHandle::abort);
            }
            let hold_time = if connections.len() < CONNECTIONS_MAX / 2 { HOLD_TIME } else { Duration::ZERO };
            connections.push_back(tokio::spawn(Arc::clone(&self).serve(stream, peer.ip(), hold_time)));
        }
    }

    async fn startup_over(&self) {
        let mut stage = self.stage.clone();
        while stage.changed().await.is_ok() {}
    }

    async fn serve(self: Arc<Self>, mut stream: TcpStream, peer: IpAddr, hold_time: Duration) {
        if !self.is_monitoring_port
            && self.settings.proxy_protocol_from.contains(peer)
            && let Err(error) = proxy_protocol::read_header(&mut stream).await
        {
            return tracing::debug!(%peer, %error, "cannot read the PROXY protocol header during startup");
        }
        let Some(tls) = &self.tls else { return self.serve_http(stream, hold_time).await };
        match tls.accept(stream).await {
            Ok(stream) => self.serve_http(stream, hold_time).await,
            Err(error) => tracing::debug!(%error, "TLS handshake failed during startup"),
        }
    }

    async fn serve_http<S>(self: Arc<Self>, stream: S, hold_time: Duration)
    where
        S: AsyncRead + AsyncWrite + Unpin + Send + 'static,
    {
        let mut http = auto::Builder::new(TokioExecutor::new());
        http.http1().keep_alive(false).half_close(true).max_buf_size(BUFFER_BYTES_MAX);
        http.http2().max_concurrent_streams(STREAMS_MAX);
        let service = service_fn(move |request| Arc::clone(&self).respond(request, hold_time));
        if let Err(error) = http.serve_connection(TokioIo::new(stream), service).await {
            tracing::debug!(%error, "connection failed during startup");
        }
    }

    async fn respond(
        self: Arc<Self>,
        request: Request<Incoming>,
        hold_time: Duration,
    ) -> Result<Response<Full<Bytes>>, Infallible> {
        let (parts, mut body) = request.into_parts();
        if let Some(response) = self.respond_immediately(&parts) {
            return Ok(response);
        }
        if self.is_monitoring_port {
            return Ok(response(StatusCode::NOT_FOUND, "application/json", NO_SUCH_ROUTE.to_owned()));
        }
        // Closing a socket with unread data resets the connection, which can destroy the response.
        let discard_body = async {
            while let Some(Ok(_)) = body.frame().await {}
            pending::<()>().await;
        };
        tokio::select! {
            biased;
            _ = timeout(hold_time, discard_body) => {}
            () = self.startup_over() => {}
        }
        Ok(error_response(&parts, &ApiError::new(Code::ServerDraining, self.status())))
    }

    /// Returns the response to a health check, a metrics scrape, or a request from a forbidden origin.
    fn respond_immediately(&self, parts: &Parts) -> Option<Response<Full<Bytes>>> {
        let settings = &self.settings;
        let origins = OriginPolicy::new(settings.requires_tokens(), false, settings.cors_origin.clone())
            .with_hosts(settings.allowed_hosts.clone())
            .with_advertised(settings.advertised_hosts());
        // The node may not know its own name yet, and a client would not retry after a 403.
        let checked =
            if parts.uri.path() == "/metrics" { origins.check(parts) } else { origins.check_with_any_host(parts) };
        if let Err(error) = checked {
            return Some(error_response(parts, &error));
        }
        let route = Route::parse(parts.uri.path()).filter(|_| matches!(parts.method, Method::GET | Method::HEAD))?;
        let Route::System(route) = route else { return None };
        match route {
            SystemRoute::Live => Some(response(StatusCode::OK, "text/plain", "OK".to_owned())),
            SystemRoute::Metrics => Some(response(StatusCode::OK, page::CONTENT_TYPE, self.metrics())),
            SystemRoute::Health | SystemRoute::Ready | SystemRoute::CaughtUp => {
                Some(response(StatusCode::SERVICE_UNAVAILABLE, "text/plain", self.status() + "\n"))
            }
            SystemRoute::Root | SystemRoute::OpenApi => None,
        }
    }

    fn status(&self) -> String {
        format!("the server is starting: {}", *self.stage.borrow())
    }

    /// Tokens cannot be verified before recovery. If `/metrics` needs one, the page is limited to what `/` and
    /// `/readyz` reveal anyway.
    fn metrics(&self) -> String {
        let is_public = self.settings.serves_metrics_without_auth();
        let exporter = Exporter::new(move |page| {
            collect::build_info(page)?;
            page.single(&catalog::READY, false)?;
            if is_public { process::collect(page) } else { Ok(()) }
        });
        exporter.render()
    }
}

fn error_response(parts: &Parts, error: &ApiError) -> Response<Full<Bytes>> {
    if let Some(response) = s2::grpc::refusal(parts, error) {
        return response;
    }
    let status = StatusCode::from_u16(error.status()).unwrap_or(StatusCode::INTERNAL_SERVER_ERROR);
    response(status, "application/json", error.body_json())
}

fn response(status: StatusCode, content_type: &'static str, body: String) -> Response<Full<Bytes>> {
    let mut response = Response::new(Full::from(body));
    *response.status_mut() = status;
    response.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static(content_type));
    response
}

const NO_SUCH_ROUTE: &str = r#"{"code":"not_found","message":"no such route"}"#;
/// Longest time for which an API request waits for the end of startup.
const HOLD_TIME: Duration = Duration::from_secs(3);
/// Time that open connections get to deliver their responses after startup is over.
const LINGER_TIME: Duration = Duration::from_millis(500);
/// Open connections. From half this number on, requests are not held. At this number, the oldest connection is closed.
const CONNECTIONS_MAX: usize = 128;
/// Concurrent requests on one HTTP/2 connection. Further requests wait in the client.
const STREAMS_MAX: u32 = 128;
/// Read buffer of one HTTP/1.1 connection. A larger request head is rejected with 431.
const BUFFER_BYTES_MAX: usize = 64 << 10;
/// Pause after a failed `accept`, for descriptors to become free.
const ACCEPT_RETRY_INTERVAL: Duration = Duration::from_millis(50);
