//! A bound on the connections to the peer port that have not authenticated yet.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;

use tokio::task::AbortHandle;

/// The unauthenticated connections. At the limit the oldest is closed, because a real peer authenticates immediately.
#[derive(Default)]
pub(super) struct Strangers {
    next: Cell<u64>,
    open: RefCell<BTreeMap<u64, AbortHandle>>,
}

impl Strangers {
    /// Allocates the ID of a new connection.
    pub(super) fn name(&self) -> u64 {
        self.next.replace(self.next.get() + 1)
    }

    /// Registers a connection with the task that serves it.
    pub(super) fn came(&self, name: u64, task: AbortHandle) {
        let mut open = self.open.borrow_mut();
        open.insert(name, task);
        if open.len() > STRANGERS_MAX
            && let Some((_, oldest)) = open.pop_first()
        {
            oldest.abort();
        }
    }

    /// Unregisters a connection that has authenticated or closed.
    pub(super) fn left(&self, name: u64) {
        self.open.borrow_mut().remove(&name);
    }
}

/// Maximum number of unauthenticated connections for each listener.
const STRANGERS_MAX: usize = 64;
