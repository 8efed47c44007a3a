//! Counts the running entries of all multiplexed appends of a worker, for their admission control
//! (docs/contributors/design/clients.md#multiplexed-appends).

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::Rc;

use model::{GroupId, NodeId, ShardId};

/// The queue in which a request waits for its Raft group.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Queue {
    /// This node leads the group on this shard, or knows no leader.
    Shard(ShardId),
    /// The request is forwarded to this leader.
    Node(NodeId),
}

/// The running entries of a worker. Clones share their state.
#[derive(Default, Clone)]
pub struct RunningEntries(Rc<RefCell<Counts>>);

/// An entry that counts until it is dropped.
pub struct RunningEntry {
    entries: RunningEntries,
    group: GroupId,
    queue: Queue,
}

/// No count is 0, because clients choose the groups.
#[derive(Default)]
struct Counts {
    groups: BTreeMap<GroupId, usize>,
    queues: BTreeMap<Queue, usize>,
}

impl RunningEntries {
    /// Counts one more entry.
    #[must_use]
    pub fn add(&self, group: GroupId, queue: Queue) -> RunningEntry {
        let mut counts = self.0.borrow_mut();
        *counts.groups.entry(group).or_default() += 1;
        *counts.queues.entry(queue).or_default() += 1;
        RunningEntry { entries: self.clone(), group, queue }
    }

    /// Returns the number of entries that wait for `group`.
    #[must_use]
    pub fn in_group(&self, group: GroupId) -> usize {
        self.0.borrow().groups.get(&group).copied().unwrap_or(0)
    }

    /// Returns the number of entries that wait in `queue`.
    #[must_use]
    pub fn in_queue(&self, queue: Queue) -> usize {
        self.0.borrow().queues.get(&queue).copied().unwrap_or(0)
    }
}

impl RunningEntry {
    /// Returns the group for which the entry counts.
    #[must_use]
    pub const fn group(&self) -> GroupId {
        self.group
    }

    /// Returns the queue for which the entry counts.
    #[must_use]
    pub const fn queue(&self) -> Queue {
        self.queue
    }
}

impl Drop for RunningEntry {
    fn drop(&mut self) {
        let mut counts = self.entries.0.borrow_mut();
        decrement(&mut counts.groups, &self.group);
        decrement(&mut counts.queues, &self.queue);
    }
}

fn decrement<K: Ord>(counts: &mut BTreeMap<K, usize>, key: &K) {
    let count = counts.get_mut(key).expect("the entry was counted");
    *count -= 1;
    if *count == 0 {
        counts.remove(key);
    }
}
