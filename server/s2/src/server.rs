//! Serves a connection with hyper: HTTP/1.1, or HTTP/2 with prior knowledge, detected from the first bytes.

mod bad_request;
mod coalesce;
mod socket;

use std::future::poll_fn;
use std::pin::pin;
use std::rc::Rc;
use std::task::Poll;
use std::time::Instant;

use hyper::service::service_fn;
use hyper_util::rt::{TokioIo, TokioTimer};
use hyper_util::server::conn::auto;
use node::connection::recv_buffer::HTTP1_BUFFER_BYTES_MAX;
use node::connection::stream::{ClientStream, ConnectionFuture, SharedStream};
use node::connection::timeouts::{ClientConnection, ConnectionGuard};
use node::shutdown_phase::ShutdownPhase;
use node::worker::Worker;

use self::socket::MonitoredSocket;
use super::dispatch::{self, Dispatcher, HEAD_BYTES_MAX};

/// Ratio of a worker's memory budget to the HTTP/2 stream window. With the default budget, a window holds two
/// maximum-size inputs. With a smaller window, such a frame arrives in parts and must be reassembled by copying.
const WINDOWS_IN_MEMORY: usize = 256;
/// Bounds of the HTTP/2 flow-control window of one stream.
const STREAM_WINDOW_BYTES_MIN: usize = 64 << 10;
const STREAM_WINDOW_BYTES_MAX: usize = 4 << 20;
/// The largest connection window that HTTP/2 allows.
const CONNECTION_WINDOW_BYTES_MAX: u32 = (1 << 31) - 1;
/// Largest HTTP/2 frame that the server accepts.
const FRAME_BYTES_MAX: u32 = 1 << 20;
/// Maximum concurrent streams per HTTP/2 connection, and maximum requests that may be reset before they are accepted.
/// Clients open another connection at 90 to 100 streams.
const STREAMS_MAX: u32 = 512;
/// Send buffer limit for one HTTP/2 stream with a slow client.
const SEND_BYTES_MAX: usize = 1 << 20;
/// At this header list size, hyper responds to an HTTP/2 request with a bodiless 431; at four times the size it closes
/// the connection. Below this size, Millrace sends its own descriptive error.
const HEADERS_BYTES_READ_MAX: u32 = 2 * HEAD_BYTES_MAX;

/// The HTTP and gRPC server of one worker.
pub struct HttpServer {
    builder: auto::Builder<LocalExec>,
    dispatcher: Rc<Dispatcher>,
}

impl HttpServer {
    /// Creates a server whose flow-control windows suit a memory budget of `worker_bytes_max`.
    pub fn new(dispatcher: Dispatcher, worker_bytes_max: usize) -> Self {
        let builder = builder(&dispatcher.worker, FlowControlWindows::for_memory_budget(worker_bytes_max));
        Self { builder, dispatcher: Rc::new(dispatcher) }
    }

    /// Serves a connection until it closes.
    pub fn serve(self: Rc<Self>, stream: ClientStream, watched: ConnectionGuard) -> ConnectionFuture {
        let stream = watched.connection.share_stream(stream);
        Box::pin(run(self, stream, watched))
    }
}

async fn run(server: Rc<HttpServer>, stream: SharedStream, watched: ConnectionGuard) {
    let connection = Rc::clone(&watched.connection);
    let io = TokioIo::new(MonitoredSocket::new(stream, &watched));
    let service = {
        let dispatcher = Rc::clone(&server.dispatcher);
        let connection = Rc::clone(&connection);
        // Box the handler's future, so that its memory is freed once the response head is ready. Otherwise every
        // long-lived response and session would retain the space for the largest possible request.
        service_fn(move |request| {
            // Construct the future in place. It is several kilobytes, and `Box::pin` would move it.
            let allocation = Box::new_uninit();
            Box::into_pin(Box::write(
                allocation,
                dispatch::serve(Rc::clone(&dispatcher), Rc::clone(&connection), request),
            ))
        })
    };
    let mut http = pin!(server.builder.serve_connection(io, service));
    let worker = &server.dispatcher.worker;
    let connected_at = Instant::now();
    let mut sent_goaway = false;
    poll_fn(|cx| {
        if connection.poll_aborted(cx) {
            return Poll::Ready(());
        }
        // HTTP/1.1 connections are closed by a response instead, from the dispatcher or `MonitoredSocket`. Closing them
        // here could lose a request in flight.
        let is_halted = || connection.is_used_h2() && worker.halt_that_closes(connected_at).is_some();
        let is_stopping = || should_send_goaway(worker.services.shutdown.phase(), &connection);
        if !sent_goaway && (connection.should_drain() || is_stopping() || is_halted()) {
            sent_goaway = true;
            http.as_mut().graceful_shutdown();
        }
        http.as_mut().poll(cx).map(|result| {
            if let Err(error) = result {
                tracing::debug!(%error, "connection failed");
            }
        })
    })
    .await;
}

/// Returns true if an HTTP/2 connection should get a GOAWAY: in the `Closing` phase, once it is idle.
///
/// Some clients, including S2's Python SDK, drop unread responses when they see a GOAWAY. A client that received
/// `server_draining` therefore gets none.
fn should_send_goaway(phase: ShutdownPhase, connection: &ClientConnection) -> bool {
    match phase {
        ShutdownPhase::Serving | ShutdownPhase::Draining | ShutdownPhase::Ending => false,
        ShutdownPhase::Closing => connection.is_idle_h2() && !connection.sent_draining.get(),
    }
}

/// HTTP/2 flow-control windows.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct FlowControlWindows {
    stream_bytes: u32,
    connection_bytes: u32,
}

impl FlowControlWindows {
    /// Sizes the windows in proportion to the worker's memory budget. The connection window covers all stream windows,
    /// so a stream that is stalled by a limit cannot block the others.
    fn for_memory_budget(worker_bytes_max: usize) -> Self {
        let stream_bytes = worker_bytes_max / WINDOWS_IN_MEMORY;
        let stream_bytes = stream_bytes.clamp(STREAM_WINDOW_BYTES_MIN, STREAM_WINDOW_BYTES_MAX);
        let stream_bytes = u32::try_from(stream_bytes).expect("clamped to the maximum window");
        let connection_bytes = stream_bytes.saturating_mul(STREAMS_MAX).min(CONNECTION_WINDOW_BYTES_MAX);
        Self { stream_bytes, connection_bytes }
    }
}

fn builder(worker: &Rc<Worker>, windows: FlowControlWindows) -> auto::Builder<LocalExec> {
    let mut builder = auto::Builder::new(LocalExec(Rc::clone(worker)));
    // `ConnectionMonitor` enforces timeouts, without a timer per request.
    builder
        .http1()
        .timer(TokioTimer::new())
        .header_read_timeout(None)
        .half_close(true)
        .max_buf_size(HTTP1_BUFFER_BYTES_MAX);
    builder
        .http2()
        .timer(TokioTimer::new())
        .initial_stream_window_size(windows.stream_bytes)
        .initial_connection_window_size(windows.connection_bytes)
        // `FrameMeter` limits floods of resets and errors by their rate.
        .max_pending_accept_reset_streams(STREAMS_MAX as usize)
        .max_local_error_reset_streams(None)
        .max_frame_size(FRAME_BYTES_MAX)
        .max_concurrent_streams(STREAMS_MAX)
        .max_send_buf_size(SEND_BYTES_MAX)
        .max_header_list_size(HEADERS_BYTES_READ_MAX);
    builder
}

/// Runs the tasks of HTTP/2 connections on this worker.
#[derive(Clone)]
struct LocalExec(Rc<Worker>);

impl<F: Future + 'static> hyper::rt::Executor<F> for LocalExec {
    fn execute(&self, future: F) {
        self.0.spawn_isolated("HTTP/2 stream", future);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn windows_are_in_proportion_to_memory() {
        for (worker_bytes_max, stream_bytes) in
            [(8 << 20, 64 << 10), (512 << 20, 2 << 20), (1 << 30, 4 << 20), (usize::MAX, 4 << 20)]
        {
            let windows = FlowControlWindows::for_memory_budget(worker_bytes_max);
            assert_eq!(windows.stream_bytes, stream_bytes);
            assert!(
                windows.connection_bytes / stream_bytes >= STREAMS_MAX - 1,
                "the connection window covers all stream windows"
            );
        }
    }
}
