//! What waits to be written to one connection.

use std::cell::{Cell, RefCell};
use std::collections::VecDeque;
use std::sync::Arc;

use engine::wire::{Parcel, Terse};
use model::GroupId;
use tokio::io::{AsyncWrite, AsyncWriteExt as _, BufWriter};
use tokio::sync::Notify;

use super::compression::{Packer, PeerCompression};
use super::traffic::Sent;

/// Messages in the order in which they leave.
pub(crate) struct Outbox {
    compression: PeerCompression,
    sent: Arc<Sent>,
    parcels: RefCell<VecDeque<Parcel>>,
    bytes: Cell<usize>,
    /// Whether there is a connection.
    is_up: Cell<bool>,
    /// Shards of each storage class that the other end has, when it has said so.
    pub(crate) class_shards: Cell<Option<u8>>,
    /// Protocol version of the latest connection; 0 before the first.
    pub(crate) protocol: Cell<u16>,
    came: Notify,
    left: Notify,
}

impl Outbox {
    /// One without a connection.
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

    /// Whether this is the group of a class that the other end does not have: it would end the connection on hearing of it.
    pub(crate) fn lacks(&self, group: GroupId) -> bool {
        group.class_shard().zip(self.class_shards.get()).is_some_and(|(number, count)| number >= count)
    }

    /// From now on there is a connection, or none: what waited for it is dropped.
    pub(crate) fn connected(&self, is_up: bool) {
        self.is_up.set(is_up);
        self.parcels.borrow_mut().clear();
        self.bytes.set(0);
    }

    /// Whether there is a connection.
    #[must_use]
    pub(crate) const fn is_up(&self) -> bool {
        self.is_up.get()
    }

    /// Whether it takes a message: there is a connection, and it keeps up.
    #[must_use]
    pub(crate) fn is_open(&self) -> bool {
        self.is_up.get() && self.bytes.get() < BYTES_MAX
    }

    /// Adds a message. One that finds no connection is lost.
    pub(crate) fn post(&self, parcel: Parcel) {
        if self.is_up.get() {
            self.bytes.set(self.bytes.get() + parcel.bytes());
            self.parcels.borrow_mut().push_back(parcel);
            self.came.notify_one();
        }
    }

    /// Waits until it has room.
    pub(crate) async fn room(&self) {
        while self.is_up.get() && !self.is_open() {
            self.left.notified().await;
        }
    }

    /// Writes whatever comes, until the connection breaks; with `terse` where the other end knows that.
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

/// Messages that are smaller leave together.
const BUFFER_BYTES: usize = 64 << 10;
/// Beyond it the other end does not keep up.
const BYTES_MAX: usize = 32 << 20;
