//! The phases of a worker's graceful shutdown.

use std::cell::Cell;

use tokio::sync::Notify;

/// A shutdown phase. Phases only advance.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Phase {
    /// Normal operation.
    Serving,
    /// New requests are rejected. Sessions continue and advise their clients to reconnect.
    Draining,
    /// Remaining sessions are ended, and so are requests whose body has not arrived.
    Ending,
    /// All accepted requests have their responses. The listener closes, and then every connection.
    Closing,
}

/// The current shutdown phase of one worker, which its tasks can wait on.
pub(crate) struct Ending {
    phase: Cell<Phase>,
    /// Notified on each phase change.
    entered: Notify,
}

impl Ending {
    /// Creates the state in the `Serving` phase.
    pub(crate) fn new() -> Self {
        Self { phase: Cell::new(Phase::Serving), entered: Notify::new() }
    }

    /// Returns the current phase.
    #[must_use]
    pub(crate) fn phase(&self) -> Phase {
        self.phase.get()
    }

    /// Advances to a later phase and wakes the waiting tasks.
    pub(crate) fn enter(&self, phase: Phase) {
        assert!(phase > self.phase.get(), "shutdown phases only advance");
        self.phase.set(phase);
        self.entered.notify_waiters();
    }

    /// Returns the output of `future`, or `None` if the worker reaches `phase` first.
    pub(crate) async fn before<T>(&self, phase: Phase, future: impl Future<Output = T>) -> Option<T> {
        let reached = async {
            while self.phase.get() < phase {
                self.entered.notified().await;
            }
        };
        tokio::select! {
            biased;
            done = future => Some(done),
            () = reached => None,
        }
    }
}
