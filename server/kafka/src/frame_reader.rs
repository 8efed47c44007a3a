//! Reading of length-prefixed requests from a socket.
//!
//! Small requests are slices of the connection's read buffer, so that one read can deliver many. The rest of a large
//! request is read directly into a buffer of its own, and charged to the memory budget as it arrives. A declared size
//! alone therefore takes nothing from other clients.

use std::cell::RefCell;
use std::future::poll_fn;
use std::pin::pin;
use std::rc::Rc;
use std::task::{Context, Poll, ready};

use api::kafka::LENGTH_BYTES;
use bytes::{Buf as _, BufMut, Bytes, BytesMut};
use kafka_protocol::messages::ApiKey;
use node::memory::{BudgetClient, Charge, GrowthWaiter, MemoryCategory};
use tokio::io::{AsyncRead, AsyncReadExt as _};

use super::close_reason::CloseReason;
use super::limits::{
    Deadline, IDLE_SECS_MAX, PRODUCE_PEAK_FACTOR, PROGRESS_BYTES, READ_BUFFER_BYTES, REQUEST_SECS_MAX, STALL_SECS_MAX,
};

/// A request without its length prefix.
pub(crate) struct Frame {
    pub(crate) bytes: Bytes,
    /// Covers `bytes` if the request has its own buffer, and is empty otherwise.
    pub(crate) charge: Charge,
    /// Lets a Produce request extend `charge` to its elements.
    pub(crate) growth: GrowthWaiter,
}

/// The reading side of a connection.
pub(crate) struct FrameReader<'a, S> {
    stream: &'a RefCell<S>,
    deadline: &'a Deadline<'a>,
    /// Invariant: holds at most [`READ_BUFFER_BYTES`].
    buffer: BytesMut,
    /// Time for which the client may wait before its next request, in seconds. Each read resets it.
    pub(crate) idle_secs_max: u32,
}

impl<'a, S: AsyncRead + Unpin> FrameReader<'a, S> {
    pub(crate) fn new(stream: &'a RefCell<S>, deadline: &'a Deadline<'a>) -> Self {
        Self { stream, deadline, buffer: BytesMut::new(), idle_secs_max: IDLE_SECS_MAX }
    }

    /// Reads the next request. The reader must not be used again after an error or a cancellation.
    pub(crate) async fn read(&mut self, bytes_max: usize, budget: &Rc<BudgetClient>) -> Result<Frame, CloseReason> {
        self.deadline.set(std::mem::replace(&mut self.idle_secs_max, IDLE_SECS_MAX));
        self.fill(1).await?;
        self.deadline.set(STALL_SECS_MAX);
        self.fill(LENGTH_BYTES).await?;
        let declared = self.buffer.get_i32();
        let len = usize::try_from(declared).ok().filter(|len| *len <= bytes_max);
        let len = len.ok_or(CloseReason::InvalidSize { declared, bytes_max })?;
        self.fill(len.min(READ_BUFFER_BYTES)).await?;
        if len > READ_BUFFER_BYTES {
            return self.read_large(len, budget).await;
        }
        let charge = Charge::new(budget, MemoryCategory::Bodies);
        Ok(Frame { bytes: self.buffer.split_to(len).freeze(), charge, growth: GrowthWaiter::default() })
    }

    /// Reads until the buffer holds at least `len` bytes.
    async fn fill(&mut self, len: usize) -> Result<(), CloseReason> {
        while self.buffer.len() < len {
            let free_bytes = READ_BUFFER_BYTES - self.buffer.len();
            let spare_bytes = self.buffer.capacity() - self.buffer.len();
            if spare_bytes < free_bytes.min(READ_BYTES_MIN) && !self.buffer.try_reclaim(free_bytes) {
                let mut fresh = BytesMut::with_capacity(READ_BUFFER_BYTES);
                fresh.extend_from_slice(&self.buffer);
                self.buffer = fresh;
            }
            poll_fn(|cx| poll_read(self.stream, (&mut self.buffer).limit(free_bytes), cx)).await?;
        }
        Ok(())
    }

    /// Reads a request of `len` bytes, whose first bytes fill the read buffer.
    ///
    /// Each read waits until the whole request would fit. For a Produce request that includes its elements, which are
    /// charged to the same pool.
    async fn read_large(&mut self, len: usize, budget: &Rc<BudgetClient>) -> Result<Frame, CloseReason> {
        let ends_at = self.deadline.now() + REQUEST_SECS_MAX;
        let is_produce = self.buffer.starts_with(&(ApiKey::Produce as i16).to_be_bytes());
        let peak_bytes = if is_produce { PRODUCE_PEAK_FACTOR * len } else { len };
        let mut charge = Charge::new(budget, MemoryCategory::Bodies);
        let mut growth = GrowthWaiter::default();
        self.deadline.set(REQUEST_SECS_MAX);
        poll_fn(|cx| growth.poll(&charge, len, peak_bytes, cx)).await;
        charge.resize(self.buffer.len());
        let mut frame = Vec::with_capacity(len.min(FIRST_ALLOCATION_BYTES_MAX));
        frame.extend_from_slice(&self.buffer);
        self.buffer.clear();
        let mut progress_len = 0;
        let mut stalls_at = None;
        while frame.len() < len {
            if frame.len() >= progress_len + PROGRESS_BYTES {
                progress_len = frame.len();
                charge.record_progress();
                stalls_at = None;
            }
            if frame.len() == frame.capacity() {
                frame.reserve_exact(len.min(GROWTH_FACTOR * frame.len()) - frame.len());
            }
            let missing_bytes = len - frame.len();
            poll_fn(|cx| {
                if growth.poll(&charge, len, peak_bytes, cx).is_pending() {
                    // The client is not to blame for this wait.
                    charge.mark_waiting_for_server();
                    stalls_at = None;
                    self.deadline.set_at(ends_at);
                    return Poll::Pending;
                }
                charge.mark_waiting_for_client();
                self.deadline.set_at(ends_at.min(*stalls_at.get_or_insert(self.deadline.now() + STALL_SECS_MAX)));
                poll_read(self.stream, (&mut frame).limit(missing_bytes), cx)
            })
            .await?;
            charge.resize(frame.len());
        }
        Ok(Frame { bytes: frame.into(), charge, growth })
    }
}

/// Reads at least one byte into `buffer`, which must have space.
fn poll_read<S: AsyncRead + Unpin>(
    stream: &RefCell<S>,
    mut buffer: impl BufMut,
    cx: &mut Context<'_>,
) -> Poll<Result<(), CloseReason>> {
    let mut stream = stream.borrow_mut();
    let read_bytes = ready!(pin!(stream.read_buf(&mut buffer)).poll(cx))?;
    Poll::Ready(if read_bytes == 0 { Err(CloseReason::Disconnected) } else { Ok(()) })
}

/// With less space than this, the read buffer is reclaimed or replaced first.
const READ_BYTES_MIN: usize = 4 << 10;
/// Requests up to this size, which covers the largest record batch, are allocated at once and never moved.
const FIRST_ALLOCATION_BYTES_MAX: usize = (2 << 20) + (64 << 10);
/// Factor by which the buffer of a larger request grows when it is full.
const GROWTH_FACTOR: usize = 8;

#[cfg(test)]
mod tests {
    use std::sync::Arc;
    use std::time::Duration;

    use node::connection::timeouts::{ConnectionGuard, ConnectionMonitor};
    use node::memory::{MemoryPool, WorkerMemoryBudget};
    use tokio::io::AsyncWriteExt as _;

    use super::*;

    fn connect() -> (ConnectionGuard, Rc<WorkerMemoryBudget>) {
        let budget = WorkerMemoryBudget::new(64 << 20, Arc::default());
        let monitor = Rc::new(ConnectionMonitor::new(Rc::clone(&budget), Arc::default()));
        (monitor.register(([127, 0, 0, 1], 1).into()), budget)
    }

    fn framed(body: &[u8]) -> Vec<u8> {
        [&i32::try_from(body.len()).unwrap().to_be_bytes(), body].concat()
    }

    #[tokio::test]
    async fn requests_of_any_size_survive_any_fragmentation() {
        let sizes = [0, 9, READ_BUFFER_BYTES - 4, READ_BUFFER_BYTES, READ_BUFFER_BYTES + 1, 7, 3 << 20, 13_000, 5000];
        let bodies = sizes.map(|len| (0..=250).cycle().take(len).collect::<Vec<u8>>());
        for fragment_bytes in [1001, 4096, 8 << 20] {
            let (guard, budget) = connect();
            let (mut client, server) = tokio::io::duplex(fragment_bytes);
            let stream = RefCell::new(server);
            let deadline = Deadline::new(&guard);
            let mut reader = FrameReader::new(&stream, &deadline);
            let input = bodies.iter().flat_map(|body| framed(body)).collect::<Vec<_>>();
            let read_all = async {
                let mut frames = Vec::new();
                for _ in &bodies {
                    frames.push(reader.read(4 << 20, &guard.connection.budget_client).await.unwrap());
                }
                frames
            };
            let (_, frames) = tokio::join!(client.write_all(&input), read_all);
            assert!(frames.iter().map(|frame| &frame.bytes).eq(&bodies));
            assert_eq!(budget.usage(MemoryPool::Inbound).0, READ_BUFFER_BYTES + 1 + (3 << 20));
        }
    }

    #[tokio::test(start_paused = true)]
    async fn interleaved_requests_that_exceed_the_pool_all_complete() {
        let budget = WorkerMemoryBudget::new(2 << 20, Arc::default());
        let monitor = Rc::new(ConnectionMonitor::new(Rc::clone(&budget), Arc::default()));
        let transfer = async |len: usize| {
            let guard = monitor.register(([127, 0, 0, 1], 1).into());
            let (mut client, server) = tokio::io::duplex(4096);
            let stream = RefCell::new(server);
            let deadline = Deadline::new(&guard);
            let input = framed(&vec![0; len]);
            let mut reader = FrameReader::new(&stream, &deadline);
            let (_, frame) = tokio::join!(client.write_all(&input), reader.read(len, &guard.connection.budget_client));
            let (used, bytes_max) = budget.usage(MemoryPool::Inbound);
            assert!(used <= bytes_max + bytes_max / 8);
            frame.unwrap().bytes.len()
        };
        let all = futures_util::future::join_all((0..20).map(|_| transfer(250_000)));
        assert_eq!(tokio::time::timeout(Duration::from_secs(60), all).await, Ok(vec![250_000; 20]));
    }

    #[tokio::test]
    async fn only_bytes_that_have_arrived_are_charged() {
        let (guard, budget) = connect();
        let (mut client, server) = tokio::io::duplex(1 << 20);
        let stream = RefCell::new(server);
        let deadline = Deadline::new(&guard);
        let mut reader = FrameReader::new(&stream, &deadline);
        client.write_all(&framed(&vec![0; 4 << 20])[..LENGTH_BYTES + 50_000]).await.unwrap();
        let mut read = pin!(reader.read(4 << 20, &guard.connection.budget_client));
        assert!(poll_fn(|cx| Poll::Ready(read.as_mut().poll(cx).is_pending())).await);
        assert_eq!(budget.usage(MemoryPool::Inbound).0, 50_000);
        drop(client);
        assert!(matches!(read.await, Err(CloseReason::Disconnected)));
        assert_eq!(budget.usage(MemoryPool::Inbound).0, 0);
    }
}
