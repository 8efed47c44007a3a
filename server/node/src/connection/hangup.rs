//! Detection of clients that have closed their connection, so that no request starts or waits on their behalf.
//!
//! TCP does not distinguish a client that has left from one that has closed only its sending side, and still reads.
//! HTTP/1.1 and Kafka connections therefore keep running their requests after the end of the input, and only a wait
//! whose length the client chooses ends there. HTTP/2 needs none of that, because hyper drops the requests of a closed
//! connection. See docs/contributors/design/runtime.md#clients-that-leave.

use std::future::poll_fn;
use std::task::{Context, Poll};

use api::{ApiError, Code};

use super::stream::SocketState;
use super::timeouts::ClientConnection;

impl ClientConnection {
    /// Checks that the client still waits for a request that creates or deletes something, or acquires a lease.
    ///
    /// A node that was frozen finds requests whose clients have long repeated them elsewhere. Running one would undo
    /// whatever the client has done since. If an HTTP/2 client has reset the request's stream, hyper drops this future.
    ///
    /// # Errors
    /// 499 `client_hangup` if the client has closed its side of the connection.
    pub async fn check_client_waits(&self) -> Result<(), ApiError> {
        let Some(socket) = self.socket.get() else { return Ok(()) };
        let mut state = socket.state();
        if self.is_h2() {
            for _ in 0..CANCELLATION_POLLS_MAX {
                let has_unread_frames = state == SocketState::Unread || self.should_yield();
                tokio::task::yield_now().await;
                if !has_unread_frames {
                    break;
                }
                state = socket.state();
            }
        }
        if state == SocketState::Closed { Err(hangup_error()) } else { Ok(()) }
    }

    /// Runs `wait`, and drops it if it is pending when the client closes its side of the connection.
    ///
    /// # Errors
    /// See [`Self::poll_hangup`].
    pub async fn run_until_hangup<T>(&self, wait: impl Future<Output = T>) -> Result<T, ApiError> {
        tokio::select! {
            biased;
            output = wait => Ok(output),
            error = poll_fn(|cx| self.poll_hangup(cx)) => Err(error),
        }
    }

    /// Returns 499 `client_hangup` once an HTTP/1.1 or Kafka client has closed its side of the connection. The caller
    /// must run in the connection's task, as the handlers and response bodies of these protocols do.
    pub fn poll_hangup(&self, cx: &mut Context<'_>) -> Poll<ApiError> {
        let Some(socket) = self.socket.get().filter(|_| !self.is_h2()) else { return Poll::Pending };
        match socket.watch(cx) {
            SocketState::Closed => return Poll::Ready(hangup_error()),
            // The socket stays readable, so a close behind a pipelined request wakes nobody.
            SocketState::Unread => self.wants_tick.set(true),
            SocketState::Open => {}
        }
        Poll::Pending
    }
}

fn hangup_error() -> ApiError {
    let reason = "the client has closed its side of the connection, so the request was cancelled; keep it open until \
                  the response is complete";
    ApiError::new(Code::ClientHangup, reason)
}

/// Number of times that a request lets its HTTP/2 connection read, in search of its cancellation.
const CANCELLATION_POLLS_MAX: usize = 8;
