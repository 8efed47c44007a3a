//! The limit on a client socket's unsent bytes (`TCP_NOTSENT_LOWAT`).
//!
//! Without a limit, the kernel queues megabytes of a backlog read, and an acknowledgement on the same connection waits
//! behind them. A small fixed limit slows fast readers, and splits their data into many more writes and wake-ups.
//! The limit therefore follows the rate of the connection. See docs/contributors/design/append-path.md#in-the-kernel.

use std::os::fd::BorrowedFd;
use std::time::{Duration, Instant};

use socket2::SockRef;
use telemetry::stalls::poll_started_at;

/// Measures the rate of a connection's writes, and keeps the limit of its socket in proportion.
pub(super) struct UnsentLimit {
    bytes_max: u32,
    sample_started_at: Instant,
    sample_bytes: u64,
}

impl UnsentLimit {
    /// Gives `socket` the smallest limit.
    pub(super) fn new(socket: BorrowedFd<'_>) -> Self {
        apply(socket, BYTES_MIN);
        Self { bytes_max: BYTES_MIN, sample_started_at: Instant::now(), sample_bytes: 0 }
    }

    /// Records that `socket` has accepted `bytes`, and changes its limit if the rate has changed.
    pub(super) fn record_write(&mut self, socket: BorrowedFd<'_>, bytes: usize) {
        self.sample_bytes += bytes as u64;
        if self.sample_bytes < BYTES_MIN.into() {
            return;
        }
        let now = poll_started_at();
        let elapsed = now.saturating_duration_since(self.sample_started_at);
        if elapsed < SAMPLE_TIME_MIN {
            return;
        }
        self.sample_started_at = now;
        let bytes_max = limit_for(std::mem::take(&mut self.sample_bytes), elapsed);
        if std::mem::replace(&mut self.bytes_max, bytes_max) != bytes_max {
            apply(socket, bytes_max);
        }
    }
}

/// Returns the limit for a connection that has sent `bytes` in `elapsed`. It is a power of two, so it rarely changes.
fn limit_for(bytes: u64, elapsed: Duration) -> u32 {
    let queued_bytes = u128::from(bytes) * QUEUE_TIME_MAX.as_micros() / elapsed.as_micros();
    1 << u32::try_from(queued_bytes).unwrap_or(u32::MAX).clamp(BYTES_MIN, BYTES_MAX).ilog2()
}

fn apply(socket: BorrowedFd<'_>, bytes_max: u32) {
    if let Err(error) = SockRef::from(&socket).set_tcp_notsent_lowat(bytes_max) {
        tracing::debug!(%error, "cannot limit the unsent bytes of a connection");
    }
}

/// The longest time that the unsent bytes of a fast connection take to leave.
const QUEUE_TIME_MAX: Duration = Duration::from_millis(10);
/// The shortest time over which the rate is measured. It is several times [`QUEUE_TIME_MAX`], so that the writes which
/// only fill the socket cannot keep raising the limit.
const SAMPLE_TIME_MIN: Duration = Duration::from_millis(50);
/// The limit of a new or slow connection. The socket still accepts a buffer of coalesced frames in one write.
const BYTES_MIN: u32 = 128 << 10;
/// The limit of the fastest connections, which is Linux's default for the largest send buffer.
const BYTES_MAX: u32 = 4 << 20;

#[cfg(test)]
mod tests {
    use std::net::TcpListener;
    use std::os::fd::AsFd as _;

    use super::*;

    #[test]
    fn limit_follows_the_rate_within_its_bounds() {
        let limit_kib =
            |megabytes_per_second: u64| limit_for(megabytes_per_second * 100_000, 2 * SAMPLE_TIME_MIN) >> 10;
        assert_eq!([1, 5, 30, 60, 125, 500, 50_000_000].map(limit_kib), [128, 128, 256, 512, 1024, 4096, 4096]);
    }

    #[test]
    fn socket_gets_the_limit_of_its_last_sample() {
        let socket = TcpListener::bind("127.0.0.1:0").unwrap();
        let limit_of_socket = || SockRef::from(&socket).tcp_notsent_lowat().unwrap();
        let mut limit = UnsentLimit::new(socket.as_fd());
        assert_eq!(limit_of_socket(), BYTES_MIN);
        for (bytes, expected) in [(1 << 40, BYTES_MAX), (1 << 20, BYTES_MIN)] {
            limit.sample_started_at = poll_started_at().checked_sub(Duration::from_secs(1)).unwrap();
            limit.record_write(socket.as_fd(), bytes);
            assert_eq!(limit_of_socket(), expected);
        }
    }
}
