//! Large socket writes wait at the gate, so that an append does not wait for every reader.
//!
//! A write cannot be interrupted, and the kernel accepts more than a megabyte in one. Its slice is therefore measured
//! in bytes.

use std::io::IoSlice;
use std::task::{Context, Poll};
use std::time::Instant;

use telemetry::stalls::poll_started_at;

use super::gate::Ticket;

/// The bytes that a connection may still write in the current poll of its task.
#[derive(Default)]
pub struct SendPacer {
    ticket: Option<Ticket>,
    /// The start of the poll to which `allowed_bytes` belongs.
    poll_started_at: Option<Instant>,
    allowed_bytes: usize,
}

impl SendPacer {
    /// Polls for permission to write `bytes`. Returns the number of bytes that may be written.
    pub fn poll(&mut self, bytes: usize, cx: &Context<'_>) -> Poll<usize> {
        if bytes <= SMALL_BYTES_MAX {
            return Poll::Ready(bytes);
        }
        let is_new_poll = self.poll_started_at.replace(poll_started_at()) != Some(poll_started_at());
        if let Some(ticket) = self.ticket {
            if !ticket.is_called() {
                return Poll::Pending;
            }
            self.ticket = None;
            self.allowed_bytes = SLICE_BYTES;
        } else if is_new_poll {
            self.allowed_bytes = FREE_BYTES;
        }
        // A slice remains unused if the socket is full. Another ticket would then wake the task again and again.
        let has_whole_slice = self.allowed_bytes == SLICE_BYTES;
        if bytes > self.allowed_bytes && !has_whole_slice {
            self.ticket = Some(Ticket::take(cx));
            return Poll::Pending;
        }
        Poll::Ready(bytes.min(self.allowed_bytes))
    }

    /// Records that `bytes` were written.
    pub const fn consume(&mut self, bytes: usize) {
        self.allowed_bytes = self.allowed_bytes.saturating_sub(bytes);
    }
}

/// Limits a vectored write to `bytes`: returns the leading buffers that fit, or a prefix of the first one.
pub fn limit_write<'a>(bufs: &'a [IoSlice<'a>], bytes: usize) -> LimitedWrite<'a> {
    let mut remaining = bytes;
    let fits = |buf: &&IoSlice<'_>| {
        let fits = buf.len() <= remaining;
        remaining = remaining.saturating_sub(buf.len());
        fits
    };
    match (bufs.iter().take_while(fits).count(), bufs) {
        (0, [first, ..]) => LimitedWrite::Prefix(&first[..bytes]),
        (count, _) => LimitedWrite::Buffers(&bufs[..count]),
    }
}

/// The data for one write call.
#[derive(Debug)]
pub enum LimitedWrite<'a> {
    /// Whole buffers.
    Buffers(&'a [IoSlice<'a>]),
    /// The start of one buffer.
    Prefix(&'a [u8]),
}

/// Writes up to this size never wait.
const SMALL_BYTES_MAX: usize = 8 << 10;
/// The bytes that a poll may write without waiting. They cover a batch of acknowledgements, and records at the tail.
const FREE_BYTES: usize = 80 << 10;
/// The bytes that a poll may write after waiting.
const SLICE_BYTES: usize = 256 << 10;

#[cfg(test)]
mod tests {
    use std::future::poll_fn;

    use super::*;

    #[tokio::test(flavor = "local")]
    async fn a_large_write_waits_for_a_slice_and_a_small_one_does_not() {
        let mut pacer = SendPacer::default();
        poll_fn(|cx| {
            assert_eq!(pacer.poll(FREE_BYTES, cx), Poll::Ready(FREE_BYTES));
            pacer.consume(FREE_BYTES);
            assert_eq!(pacer.poll(FREE_BYTES, cx), Poll::Pending);
            assert_eq!(pacer.poll(100, cx), Poll::Ready(100));
            Poll::Ready(())
        })
        .await;
        assert_eq!(poll_fn(|cx| pacer.poll(1 << 20, cx)).await, SLICE_BYTES);
    }

    #[tokio::test(flavor = "local")]
    async fn a_write_to_a_full_socket_keeps_its_slice() {
        let mut pacer = SendPacer::default();
        poll_fn(|cx| {
            let allowed_bytes = std::task::ready!(pacer.poll(1 << 20, cx));
            assert_eq!(pacer.poll(1 << 20, cx), Poll::Ready(allowed_bytes));
            Poll::Ready(())
        })
        .await;
    }

    #[test]
    fn limited_write_is_whole_buffers_or_a_prefix_of_the_first() {
        let small = vec![0; 100];
        let large = vec![0; 1000];
        let sent =
            |bufs: &[&[u8]]| match limit_write(&bufs.iter().map(|buf| IoSlice::new(buf)).collect::<Vec<_>>(), 250) {
                LimitedWrite::Buffers(bufs) => (bufs.len(), bufs.iter().map(|buf| buf.len()).sum()),
                LimitedWrite::Prefix(part) => (0, part.len()),
            };
        assert_eq!(sent(&[]), (0, 0));
        assert_eq!(sent(&[&small, &small, &small]), (2, 200));
        assert_eq!(sent(&[&small, &large, &small]), (1, 100));
        assert_eq!(sent(&[&large, &small]), (0, 250));
    }
}
