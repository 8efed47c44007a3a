//! The replication connections of a worker, which run in the same task as its shards.
//!
//! That task reads the sockets, steps its shards and writes the sockets in one poll, so a Raft message never waits in
//! the runtime's queue. See docs/contributors/design/append-path.md#one-task.

use std::cell::RefCell;
use std::future::poll_fn;
use std::io;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll, Wake, Waker};

use futures_util::StreamExt as _;
use futures_util::future::LocalBoxFuture;
use futures_util::stream::FuturesUnordered;
use futures_util::task::AtomicWaker;
use tokio::sync::oneshot;

/// The connections that the shards' task polls.
pub struct ReplicationSockets {
    connections: RefCell<FuturesUnordered<LocalBoxFuture<'static, ()>>>,
    signal: Arc<Signal>,
    /// Wakes `signal`.
    waker: Waker,
}

/// Records that a connection has work. It wakes the task only if that is not running, which saves an empty poll.
#[derive(Default)]
struct Signal {
    has_work: AtomicBool,
    task: AtomicWaker,
}

impl Default for ReplicationSockets {
    fn default() -> Self {
        let signal = Arc::new(Signal::default());
        Self { connections: RefCell::default(), waker: Waker::from(Arc::clone(&signal)), signal }
    }
}

impl ReplicationSockets {
    /// Runs a connection in the shards' task until it ends, or until the result is dropped.
    ///
    /// # Errors
    ///
    /// The connection's error. A panic ends only the connection, as it would in a task of its own.
    pub async fn run(&self, connection: LocalBoxFuture<'static, io::Result<()>>) -> io::Result<()> {
        let (mut sender, receiver) = oneshot::channel();
        self.connections.borrow().push(Box::pin(async move {
            let mut connection = pin!(connection);
            let poll_connection = |cx: &mut Context<'_>| {
                let polled = catch_unwind(AssertUnwindSafe(|| connection.as_mut().poll(cx)));
                polled.unwrap_or_else(|_| Poll::Ready(Err(io::Error::other("the connection has panicked"))))
            };
            tokio::select! {
                biased;
                ended = poll_fn(poll_connection) => drop(sender.send(ended)),
                () = sender.closed() => {}
            }
        }));
        self.waker.wake_by_ref();
        receiver.await.map_err(io::Error::other)?
    }

    /// Stops waking the task, which must now be running.
    pub fn on_wake(&self) {
        self.signal.task.take();
    }

    /// Lets the connections that have work read and write their sockets.
    pub fn poll(&self) {
        if self.signal.has_work.swap(false, Ordering::AcqRel) {
            let cx = &mut Context::from_waker(&self.waker);
            while self.connections.borrow_mut().poll_next_unpin(cx) == Poll::Ready(Some(())) {}
        }
    }

    /// Makes further work wake `task`. Returns false if there is work already.
    #[must_use]
    pub fn prepare_sleep(&self, task: &Waker) -> bool {
        self.signal.task.register(task);
        !self.signal.has_work.load(Ordering::Acquire)
    }
}

impl Wake for Signal {
    fn wake(self: Arc<Self>) {
        self.wake_by_ref();
    }

    fn wake_by_ref(self: &Arc<Self>) {
        self.has_work.store(true, Ordering::Release);
        self.task.wake();
    }
}
