//! The send queue of a peer connection.

use std::cell::{Cell, RefCell};
use std::collections::VecDeque;
use std::sync::Arc;

use engine::wire::{Parcel, Terse};
use model::GroupId;
use tokio::io::{AsyncWrite, AsyncWriteExt as _, BufWriter};
use tokio::sync::Notify;

use super::compression::{Packer, PeerCompression};
use super::traffic::Sent;

/// Queued messages for one peer, in sending order.
pub(crate) struct Outbox {
    compression: PeerCompression,
    sent: Arc<Sent>,
    parcels: RefCell<VecDeque<Parcel>>,
    bytes: Cell<usize>,
    /// True while the connection is open.
    is_up: Cell<bool>,
    /// The peer's number of shards per storage class, once its handshake has reported it.
    pub(crate) class_shards: Cell<Option<u8>>,
    /// Protocol version of the latest connection; 0 before the first.
    pub(crate) protocol: Cell<u16>,
    came: Notify,
    left: Notify,
}

impl Outbox {
    /// Creates a disconnected outbox.
    #[must_use]
    pub(super) fn new(compression: PeerCompression, sent: Arc<Sent>) -> Self {
        let (parcels, came, left) = (RefCell::default(), Notify::new(), Notify::new());
        Self {
            compression,
            sent,
            parcels,
            bytes: Cell::new(0),
            is_up: Cell::new(false),
            class_shards: Cell::new(None),
            protocol: Cell::new(0),
            came,
            left,
        }
    }

    /// Returns whether `group` belongs to a storage-class shard that the peer does not have.
    ///
    /// The peer would close the connection on receiving a message for such a group.
    pub(crate) fn lacks(&self, group: GroupId) -> bool {
        group.class_shard().zip(self.class_shards.get()).is_some_and(|(number, count)| number >= count)
    }

    /// Records that the connection has opened or closed, and drops all queued messages.
    pub(crate) fn connected(&self, is_up: bool) {
        self.is_up.set(is_up);
        self.parcels.borrow_mut().clear();
        self.bytes.set(0);
    }

    /// Returns whether the connection is open.
    #[must_use]
    pub(crate) const fn is_up(&self) -> bool {
        self.is_up.get()
    }

    /// Returns whether the connection is open and the queue is below its limit.
    #[must_use]
    pub(crate) fn is_open(&self) -> bool {
        self.is_up.get() && self.bytes.get() < BYTES_MAX
    }

    /// Queues a message. Drops it if the connection is closed.
    pub(crate) fn post(&self, parcel: Parcel) {
        if self.is_up.get() {
            self.bytes.set(self.bytes.get() + parcel.bytes());
            self.parcels.borrow_mut().push_back(parcel);
            self.came.notify_one();
        }
    }

    /// Waits until the queue is below its limit or the connection is closed.
    pub(crate) async fn room(&self) {
        while self.is_up.get() && !self.is_open() {
            self.left.notified().await;
        }
    }

    /// Writes queued messages until the connection fails. Pass a `delta` encoder if the peer supports delta encoding.
    pub(crate) async fn write_to(
        &self,
        connection: impl AsyncWrite + Unpin,
        terse: Option<Terse>,
    ) -> std::io::Result<()> {
        let mut out = BufWriter::with_capacity(BUFFER_BYTES, connection);
        let mut packer = Packer::new(self.compression, terse);
        loop {
            let next = self.parcels.borrow_mut().pop_front();
            if let Some(parcel) = next {
                let plain_bytes = parcel.bytes();
                let sent_bytes = packer.write(&mut out, parcel).await?;
                self.sent.count.add(1);
                self.sent.plain_bytes.add(plain_bytes as u64);
                self.sent.bytes.add(sent_bytes as u64);
                self.bytes.set(self.bytes.get().saturating_sub(plain_bytes));
                self.left.notify_one();
            } else {
                out.flush().await?;
                self.came.notified().await;
            }
        }
    }
}

/// Size of the write buffer, which coalesces small messages.
const BUFFER_BYTES: usize = 64 << 10;
/// Queue size in bytes at which backpressure begins.
const BYTES_MAX: usize = 32 << 20;
