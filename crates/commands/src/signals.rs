//! The signals that stop a command.

use std::future::poll_fn;
use std::io;
use std::task::Poll;

use tokio::signal::unix::{Signal, SignalKind, signal};

/// Receives SIGINT and SIGTERM, which then no longer end the process.
#[derive(Debug)]
pub struct StopSignals(Vec<Signal>);

impl StopSignals {
    /// Installs the handlers. It must be called inside a runtime.
    pub fn listen() -> io::Result<Self> {
        Ok(Self(vec![signal(SignalKind::interrupt())?, signal(SignalKind::terminate())?]))
    }

    /// Also receives SIGHUP, which means that the terminal was closed.
    pub fn with_hangup(mut self) -> io::Result<Self> {
        self.0.push(signal(SignalKind::hangup())?);
        Ok(self)
    }

    /// Waits for the next signal. Cancelling the wait loses none.
    pub async fn recv(&mut self) {
        poll_fn(|cx| {
            let has_arrived = self.0.iter_mut().any(|signal| signal.poll_recv(cx).is_ready());
            if has_arrived { Poll::Ready(()) } else { Poll::Pending }
        })
        .await;
    }
}
