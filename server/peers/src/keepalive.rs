//! Detection of dead peer connections.
//!
//! TCP keepalives end at a proxy, which can hold a connection open after its other side has died. Both ends of a peer
//! connection therefore send an empty frame every second, and close the connection when they have waited several
//! seconds without receiving a byte. The node that opened the connection then opens a new one.
//!
//! The timeout counts timer ticks during which a read is pending. A slow large message, backpressure from the shards
//! and a pause of this process therefore do not close a healthy connection.
//! See docs/contributors/design/peers.md#connections.

use std::cell::Cell;
use std::io;
use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::Duration;

use engine::peer_codec::EncodedFrame;
use tokio::io::{AsyncRead, ReadBuf};
use tokio::time::Instant;

use super::outbox::Outbox;

/// The keepalive state of one end of a connection.
#[derive(Default)]
pub struct Keepalive {
    /// The ticks since the pending read began, or `None` if no read is pending.
    silent_ticks: Cell<Option<u32>>,
}

impl Keepalive {
    /// Wraps the receiving half of the connection.
    pub const fn watch<R>(&self, reader: R) -> WatchedReader<'_, R> {
        WatchedReader { reader, keepalive: self }
    }

    /// Sends keepalives through `outbox` until the connection is dead or `is_needed` fails, and returns the reason.
    pub async fn run(&self, outbox: &Outbox, is_needed: impl Fn() -> bool) -> io::Error {
        while self.silent_ticks.get().is_none_or(|ticks| ticks < SILENT_TICKS_MAX) {
            tokio::time::sleep(until_next_tick()).await;
            if !is_needed() {
                return io::Error::other("the connection is idle, or the peer was removed");
            }
            outbox.enqueue(EncodedFrame::default());
            self.silent_ticks.set(self.silent_ticks.get().map(|ticks| ticks + 1));
        }
        io::Error::new(io::ErrorKind::TimedOut, format!("no data received for {:?}", TICK * SILENT_TICKS_MAX))
    }
}

/// A reader that reports its activity to a [`Keepalive`].
pub struct WatchedReader<'a, R> {
    reader: R,
    keepalive: &'a Keepalive,
}

impl<R: AsyncRead + Unpin> AsyncRead for WatchedReader<'_, R> {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buffer: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let poll = Pin::new(&mut self.reader).poll_read(cx, buffer);
        let ticks = &self.keepalive.silent_ticks;
        ticks.set(poll.is_pending().then(|| ticks.get().unwrap_or(0)));
        poll
    }
}

/// Returns the time until the next whole second. All connections of a thread tick together, in one wake-up.
fn until_next_tick() -> Duration {
    thread_local!(static ORIGIN: Instant = Instant::now());
    TICK.saturating_sub(Duration::from_nanos(ORIGIN.with(Instant::elapsed).subsec_nanos().into()))
}

const TICK: Duration = Duration::from_secs(1);
const SILENT_TICKS_MAX: u32 = 6;

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use tokio::io::{DuplexStream, duplex, split};
    use tokio::time::timeout;

    use super::*;
    use crate::compression::PeerCompression;
    use crate::inbox::Inbox;

    const MINUTE: Duration = Duration::from_secs(60);

    /// Each end relies on the other's timing, also during a rolling upgrade.
    #[test]
    fn the_timing_is_that_of_protocol_13() {
        assert_eq!((TICK, SILENT_TICKS_MAX), (Duration::from_secs(1), 6));
    }

    async fn idle_end(stream: DuplexStream) -> io::Error {
        let keepalive = Keepalive::default();
        let outbox = Outbox::new(PeerCompression::Never, Arc::default(), Arc::default());
        let (read, write) = split(stream);
        let mut inbox = Inbox::new(keepalive.watch(read));
        tokio::select! {
            error = keepalive.run(&outbox, || true) => error,
            written = outbox.write_to(write, None, None) => panic!("the writer ended: {written:?}"),
            message = inbox.next() => panic!("a keepalive was delivered: {message:?}"),
        }
    }

    #[tokio::test(start_paused = true)]
    async fn idle_connection_stays_open() {
        let (near, far) = duplex(4096);
        let both = async {
            tokio::select! {
                error = idle_end(near) => error,
                error = idle_end(far) => error,
            }
        };
        assert!(timeout(MINUTE, both).await.is_err());
    }

    #[tokio::test(start_paused = true)]
    async fn silent_connection_is_closed() {
        let (near, _far) = duplex(4096);
        assert!(timeout(MINUTE, idle_end(near)).await.is_ok());
    }
}
