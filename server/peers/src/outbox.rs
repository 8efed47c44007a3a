//! The send queue of a peer connection.

use std::cell::{Cell, RefCell};
use std::collections::VecDeque;
use std::sync::Arc;

use engine::peer_codec::{DeltaCodec, EncodedFrame};
use model::GroupId;
use tokio::io::{AsyncWrite, AsyncWriteExt as _, BufWriter};
use tokio::sync::Notify;

use super::compression::{FrameWriter, PeerCompression};
use super::traffic::SentCounters;

/// Queued messages for one peer, in sending order.
pub struct Outbox {
    compression: PeerCompression,
    sent: Arc<SentCounters>,
    queue: RefCell<VecDeque<EncodedFrame>>,
    queued_bytes: Cell<usize>,
    /// True while the connection is open.
    is_connected: Cell<bool>,
    /// The peer's number of shards per storage class, once its handshake has reported it.
    pub class_shards: Cell<Option<u8>>,
    /// Protocol version of the latest connection; 0 before the first.
    pub(crate) protocol: Cell<u16>,
    message_queued: Notify,
    message_sent: Notify,
}

impl Outbox {
    /// Creates a disconnected outbox.
    #[must_use]
    pub(crate) fn new(compression: PeerCompression, sent: Arc<SentCounters>) -> Self {
        let (queue, message_queued, message_sent) = (RefCell::default(), Notify::new(), Notify::new());
        Self {
            compression,
            sent,
            queue,
            queued_bytes: Cell::new(0),
            is_connected: Cell::new(false),
            class_shards: Cell::new(None),
            protocol: Cell::new(0),
            message_queued,
            message_sent,
        }
    }

    /// Returns whether `group` belongs to a storage-class shard that the peer does not have.
    ///
    /// The peer would close the connection on receiving a message for such a group.
    pub fn is_unknown_group(&self, group: GroupId) -> bool {
        group.class_shard().zip(self.class_shards.get()).is_some_and(|(number, count)| number >= count)
    }

    /// Records that the connection has opened or closed, and drops all queued messages.
    pub fn set_connected(&self, is_connected: bool) {
        self.is_connected.set(is_connected);
        self.queue.borrow_mut().clear();
        self.queued_bytes.set(0);
    }

    /// Returns whether the connection is open.
    #[must_use]
    pub(crate) const fn is_connected(&self) -> bool {
        self.is_connected.get()
    }

    /// Returns whether the connection is open and the queue is below its limit.
    #[must_use]
    pub fn has_capacity(&self) -> bool {
        self.is_connected.get() && self.queued_bytes.get() < BYTES_MAX
    }

    /// Queues a message. Drops it if the connection is closed.
    pub fn enqueue(&self, message: EncodedFrame) {
        if self.is_connected.get() {
            self.queued_bytes.set(self.queued_bytes.get() + message.bytes());
            self.queue.borrow_mut().push_back(message);
            self.message_queued.notify_one();
        }
    }

    /// Waits until the queue is below its limit or the connection is closed.
    pub async fn wait_for_capacity(&self) {
        while self.is_connected.get() && !self.has_capacity() {
            self.message_sent.notified().await;
        }
    }

    /// Writes queued messages until the connection fails. Pass a `delta` encoder if the peer supports delta encoding.
    pub async fn write_to(
        &self,
        connection: impl AsyncWrite + Unpin,
        delta: Option<DeltaCodec>,
    ) -> std::io::Result<()> {
        let mut out = BufWriter::with_capacity(BUFFER_BYTES, connection);
        let mut writer = FrameWriter::new(self.compression, delta);
        loop {
            let next = self.queue.borrow_mut().pop_front();
            if let Some(message) = next {
                let uncompressed_bytes = message.bytes();
                let sent_bytes = writer.write(&mut out, message).await?;
                self.sent.count.add(1);
                self.sent.uncompressed_bytes.add(uncompressed_bytes as u64);
                self.sent.bytes.add(sent_bytes as u64);
                self.queued_bytes.set(self.queued_bytes.get().saturating_sub(uncompressed_bytes));
                self.message_sent.notify_one();
            } else {
                out.flush().await?;
                self.message_queued.notified().await;
            }
        }
    }
}

/// Size of the write buffer, which coalesces small messages.
const BUFFER_BYTES: usize = 64 << 10;
/// Queue size in bytes at which backpressure begins.
const BYTES_MAX: usize = 32 << 20;
