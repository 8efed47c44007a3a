//! The buffers that a connection keeps from one fetch to the next.
//!
//! They hold reads that were too slow for their fetch, batches that did not fit into it, and the reads that start as
//! soon as it ends. The disk thus works while the response is being sent. A buffer that no fetch claims expires.
//! Its partition is then *overdue*: leaving a slow read to a later fetch does not work for this consumer.

use std::cell::{Cell, RefCell};
use std::collections::VecDeque;
use std::rc::{Rc, Weak};
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use engine::stream::StreamKey;
use telemetry::task;
use tokio::time::Instant;

use super::gather::{LANE_READS_MAX, try_reserve};
use super::reader::{PartitionReader, ReadBuffer};
use crate::context::RequestContext;

/// The kept buffers of one connection.
#[derive(Default)]
pub(super) struct ReadAhead {
    /// Each buffer with the time at which it expires, oldest first.
    buffers: RefCell<Vec<(StreamKey, Instant, ReadBuffer)>>,
    /// The streams whose buffers were dropped unclaimed, oldest first.
    overdue: RefCell<VecDeque<StreamKey>>,
    has_expiry_task: Cell<bool>,
}

impl ReadAhead {
    /// Removes the buffer of a stream. Returns it if it continues at `offset`.
    pub(super) fn take(&self, stream: StreamKey, offset: u64) -> Option<ReadBuffer> {
        let mut buffers = self.buffers.borrow_mut();
        let position = buffers.iter().position(|(key, ..)| *key == stream)?;
        let (.., buffer) = buffers.remove(position);
        (buffer.offset() == offset).then_some(buffer)
    }

    /// Returns whether the stream's last buffer was dropped unclaimed, and forgets that.
    pub(super) fn take_overdue(&self, stream: StreamKey) -> bool {
        let mut overdue = self.overdue.borrow_mut();
        overdue.iter().position(|key| *key == stream).and_then(|position| overdue.remove(position)).is_some()
    }

    /// Keeps the buffers of `readers`, which are in the order in which the next fetch is expected to need them. Starts
    /// reads for the first of them, until they cover `bytes_max`.
    pub(super) fn keep(self: &Rc<Self>, cx: &RequestContext, mut readers: Vec<PartitionReader>, bytes_max: usize) {
        for reader in &mut readers {
            // The next fetch repeats a read that has failed, and reports the error.
            let polled = reader.poll_read(&mut Context::from_waker(Waker::noop()));
            reader.is_stopped |= matches!(polled, Poll::Ready(Err(_)));
        }
        let mut reads_count = readers.iter().filter(|reader| reader.buffer.is_reading()).count();
        let mut covered_bytes = 0;
        for reader in &mut readers {
            if covered_bytes >= bytes_max || reads_count >= LANE_READS_MAX {
                break;
            }
            covered_bytes += reader.bytes_max;
            reads_count += usize::from(prefetch(cx, reader));
        }
        readers.retain(|reader| !reader.buffer.is_unused());
        // Repeating a read costs more than any other loss.
        readers.sort_by_key(|reader| !reader.buffer.is_reading());
        readers.truncate(BUFFERS_MAX);
        self.store(readers.into_iter().map(|reader| (reader.stream_key(), reader.buffer)));
    }

    /// Adds buffers, and drops the oldest ones beyond the limit.
    fn store(self: &Rc<Self>, added: impl Iterator<Item = (StreamKey, ReadBuffer)>) {
        let mut buffers = self.buffers.borrow_mut();
        let expires_at = Instant::now() + LIFETIME;
        buffers.extend(added.map(|(stream, buffer)| (stream, expires_at, buffer)));
        let excess = buffers.len().saturating_sub(BUFFERS_MAX);
        buffers.drain(..excess).for_each(|(stream, ..)| self.mark_overdue(stream));
        if !buffers.is_empty() && !self.has_expiry_task.replace(true) {
            task::spawn("read-ahead expiry", expire(Rc::downgrade(self)));
        }
    }

    fn mark_overdue(&self, stream: StreamKey) {
        let mut overdue = self.overdue.borrow_mut();
        if overdue.len() == OVERDUE_MAX {
            overdue.pop_front();
        }
        overdue.push_back(stream);
    }
}

/// Starts a read if the buffer holds less than one. Returns true if a read was started.
fn prefetch(cx: &RequestContext, reader: &mut PartitionReader) -> bool {
    let bytes = reader.read_bytes(false);
    if !reader.has_unread() || reader.buffer.is_reading() || reader.buffer.bytes() >= bytes {
        return false;
    }
    try_reserve(cx, reader, bytes).is_some_and(|charge| reader.start_read(cx, bytes, charge).is_ok())
}

/// Drops expired buffers until none are left or the connection has closed.
async fn expire(read_ahead: Weak<ReadAhead>) {
    loop {
        tokio::time::sleep(LIFETIME / 2).await;
        let Some(read_ahead) = read_ahead.upgrade() else { return };
        let mut buffers = read_ahead.buffers.borrow_mut();
        let now = Instant::now();
        let expired = buffers.extract_if(.., |(_, expires_at, _)| *expires_at <= now);
        expired.for_each(|(stream, ..)| read_ahead.mark_overdue(stream));
        if buffers.is_empty() {
            return read_ahead.has_expiry_task.set(false);
        }
    }
}

/// Buffers that one connection keeps. The records of any others are read again.
const BUFFERS_MAX: usize = 2 * LANE_READS_MAX;
/// Overdue streams that one connection remembers.
const OVERDUE_MAX: usize = 2 * BUFFERS_MAX;
/// The time for which a buffer is kept. librdkafka pauses a partition for a second when its own queue is full.
const LIFETIME: Duration = Duration::from_secs(2);

#[cfg(test)]
mod tests {
    use model::{GroupId, StreamId};
    use node::memory::WorkerMemoryBudget;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_partition_is_overdue_once_after_its_buffer_has_expired() {
        let test = async {
            let budget = WorkerMemoryBudget::new(64 << 20, std::sync::Arc::default()).connect();
            let [claimed, unclaimed] = [1, 2].map(|id| (GroupId(1), StreamId(id)));
            let read_ahead = Rc::<ReadAhead>::default();
            read_ahead
                .store([claimed, unclaimed].into_iter().map(|stream| (stream, ReadBuffer::new(&budget, 5, None))));
            assert!(read_ahead.take(claimed, 5).is_some());
            assert!(!read_ahead.take_overdue(unclaimed));
            tokio::time::sleep(2 * LIFETIME).await;
            assert!(read_ahead.take(unclaimed, 5).is_none());
            assert_eq!([claimed, unclaimed, unclaimed].map(|it| read_ahead.take_overdue(it)), [false, true, false]);
        };
        tokio::task::LocalSet::new().run_until(test).await;
    }
}
