//! The phases of a worker's graceful shutdown.

use std::cell::Cell;

use tokio::sync::Notify;

/// A shutdown phase. Phases only advance.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum ShutdownPhase {
    /// Normal operation.
    Serving,
    /// New S2 requests are rejected. Sessions continue and advise their clients to reconnect. Kafka is unaffected.
    Draining,
    /// Remaining sessions are ended, and so are requests whose body has not arrived.
    Ending,
    /// All accepted writes have their responses, and leadership has moved. The listeners close, and then every
    /// connection.
    Closing,
}

/// The current shutdown phase of one worker, which its tasks can wait on.
pub struct ShutdownState {
    phase: Cell<ShutdownPhase>,
    /// Notified on each phase change.
    changed: Notify,
}

impl Default for ShutdownState {
    fn default() -> Self {
        Self { phase: Cell::new(ShutdownPhase::Serving), changed: Notify::new() }
    }
}

impl ShutdownState {
    /// Returns the current phase.
    #[must_use]
    pub fn phase(&self) -> ShutdownPhase {
        self.phase.get()
    }

    /// Advances to a later phase and wakes the waiting tasks.
    pub(crate) fn enter(&self, phase: ShutdownPhase) {
        assert!(phase > self.phase.get(), "shutdown phases only advance");
        self.phase.set(phase);
        self.changed.notify_waiters();
    }

    /// Returns the output of `future`, or `None` if the worker reaches `phase` first.
    pub async fn run_until<T>(&self, phase: ShutdownPhase, future: impl Future<Output = T>) -> Option<T> {
        let reached = async {
            while self.phase.get() < phase {
                self.changed.notified().await;
            }
        };
        tokio::select! {
            biased;
            done = future => Some(done),
            () = reached => None,
        }
    }
}
