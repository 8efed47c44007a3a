//! Congestion control for appends: a window in front of staging, and a fair queue in front of the window.
//!
//! A staged append can no longer be refused or overtaken, and every extent and Raft entry has a fixed cost. A shard
//! therefore limits its uncommitted appends. While the window is open, nothing waits. While it is closed, appends wait
//! unstaged, and then leave as one batch. See docs/contributors/design/append-path.md#the-window.
//!
//! ```text
//!              open, and nothing waits
//! append --+-----------------------------------+--> stage --> seal --> commit
//!          |                                   |                         |
//!          +--> FairQueue --> one batch -------+        AppendWindow <---+ commit times
//!                   |
//!                   +--> refused: cancelled, or too late for its deadline
//! ```

mod deadlines;
mod queue;
#[cfg(test)]
mod tests;
mod window;

pub(crate) use self::deadlines::{Deadline, LateFlows};
pub(crate) use self::queue::{FairQueue, Flow};
pub(crate) use self::window::{AppendWindow, EntryState, SentEntry};

/// An amount of appends.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct Load {
    pub(crate) count: u64,
    /// The work of the appends, expressed in bytes: their size plus [`APPEND_COST`] for each.
    pub(crate) cost: u64,
}

impl Load {
    /// Returns the load of one append.
    pub(crate) const fn of_append(bytes: usize) -> Self {
        Self { count: 1, cost: APPEND_COST + bytes as u64 }
    }
}

impl std::ops::Add for Load {
    type Output = Self;

    fn add(self, other: Self) -> Self {
        Self { count: self.count + other.count, cost: self.cost + other.cost }
    }
}

/// The fixed work of an append takes about as long as the replication of this many bytes.
const APPEND_COST: u64 = 16 << 10;
