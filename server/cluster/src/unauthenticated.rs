//! A bound on the connections to the peer port that have not authenticated yet.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;

use tokio::task::AbortHandle;

/// The unauthenticated connections. At the limit the oldest is closed, because a real peer authenticates immediately.
#[derive(Default)]
pub(crate) struct UnauthenticatedConnections {
    next: Cell<u64>,
    open: RefCell<BTreeMap<u64, AbortHandle>>,
}

impl UnauthenticatedConnections {
    /// Allocates the ID of a new connection.
    pub(crate) fn next_id(&self) -> u64 {
        self.next.replace(self.next.get() + 1)
    }

    /// Registers a connection with the task that serves it.
    pub(crate) fn register(&self, connection_id: u64, task: AbortHandle) {
        let mut open = self.open.borrow_mut();
        open.insert(connection_id, task);
        if open.len() > UNAUTHENTICATED_MAX
            && let Some((_, oldest)) = open.pop_first()
        {
            oldest.abort();
        }
    }

    /// Unregisters a connection that has authenticated or closed.
    pub(crate) fn unregister(&self, connection_id: u64) {
        self.open.borrow_mut().remove(&connection_id);
    }
}

/// Maximum number of unauthenticated connections for each listener.
const UNAUTHENTICATED_MAX: usize = 64;
