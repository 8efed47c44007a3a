//! The queues between this node's shards and the workers that own the peer connections.
//!
//! - Outgoing messages go to the shard's worker. If the queue is full, by count or by bytes, the message is dropped. A
//!   sender that expects a response retries.
//! - Incoming messages go to the shard that holds the group. If the queue is full, the connection waits, which applies
//!   backpressure to the peer.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, PoisonError};

use crossbeam_queue::ArrayQueue;
use model::{GroupId, Routes, ShardId};
use replication::{ReplicaId, Voters};

use super::snapshot_events::SnapshotEvents;
use crate::event::{GroupMessage, Mail};
use crate::shard::ReplicationShown;

/// This node's view of the leader of each group.
#[derive(Debug)]
pub struct Leaders {
    me: ReplicaId,
    routes: Routes,
    by_group: BTreeMap<GroupId, Lead>,
    shown: Mutex<BTreeMap<ShardId, ReplicationShown>>,
    /// Snapshot events of all shards, for the log.
    pub snapshot_events: SnapshotEvents,
}

/// The leader and term of one group. The two fields may briefly be inconsistent, in which case the recipient rejects a
/// request sent with that term.
#[derive(Debug, Default)]
struct Lead {
    /// The leader's replica ID, or 0 if no leader is known.
    leader: AtomicU64,
    term: AtomicU64,
}

impl Leaders {
    fn new(me: ReplicaId, routes: &Routes) -> Self {
        let groups = routes.data_groups().iter().copied().chain([GroupId::METADATA]);
        let by_group = groups.map(|group| (group, Lead::default())).collect();
        Self {
            me,
            routes: routes.clone(),
            by_group,
            shown: Mutex::default(),
            snapshot_events: SnapshotEvents::default(),
        }
    }

    /// Returns the leader of `group` if it is another node.
    #[must_use]
    pub fn elsewhere(&self, group: GroupId) -> Option<ReplicaId> {
        self.of(group).filter(|leader| *leader != self.me)
    }

    /// Returns the leader of `group`, if it is known.
    #[must_use]
    pub fn of(&self, group: GroupId) -> Option<ReplicaId> {
        let leader = self.lead(group)?.leader.load(Ordering::Acquire);
        Some(ReplicaId(leader)).filter(|leader| leader.0 != 0)
    }

    /// Returns the term of the leader of `group`.
    #[must_use]
    pub fn term(&self, group: GroupId) -> u64 {
        self.lead(group).map_or(0, |lead| lead.term.load(Ordering::Acquire))
    }

    /// Returns the term of `group` if this node is its leader.
    pub(super) fn term_here(&self, group: GroupId) -> Option<u64> {
        (self.of(group) == Some(self.me)).then(|| self.term(group))
    }

    fn lead(&self, group: GroupId) -> Option<&Lead> {
        self.by_group.get(&self.routes.host_of(group))
    }

    /// Returns all groups in order.
    pub fn groups(&self) -> impl Iterator<Item = GroupId> + '_ {
        self.by_group.keys().copied()
    }

    /// Returns the replication status that each local shard published last.
    #[must_use]
    pub fn shown(&self) -> Vec<ReplicationShown> {
        self.shown.lock().unwrap_or_else(PoisonError::into_inner).values().cloned().collect()
    }

    pub(super) fn show(&self, shard: ShardId, shown: ReplicationShown) {
        self.shown.lock().unwrap_or_else(PoisonError::into_inner).insert(shard, shown);
    }

    pub(super) fn tell(&self, group: GroupId, leader: Option<ReplicaId>, term: u64) {
        if let Some(lead) = self.by_group.get(&group) {
            lead.term.store(term, Ordering::Release);
            lead.leader.store(leader.map_or(0, |leader| leader.0), Ordering::Release);
        }
    }
}

/// The outgoing peer queues of a node in a cluster.
#[derive(Debug)]
pub(super) struct PeerLanes {
    pub(super) leaders: Arc<Leaders>,
    others: Vec<ReplicaId>,
    /// One queue per worker.
    out: Vec<Bounded<(ReplicaId, Mail)>>,
}

impl PeerLanes {
    /// Returns the queues, or `None` on a single node.
    pub(super) fn new(voters: &Voters, routes: &Routes, fronts_count: u16) -> Option<Self> {
        let others = voters.all.iter().copied().filter(|id| *id != voters.me).collect();
        let out = (0..fronts_count).map(|_| Bounded::new()).collect();
        (!voters.is_sole()).then(|| Self { leaders: Arc::new(Leaders::new(voters.me, routes)), others, out })
    }

    /// Queues a message that `worker` sends to the peer `to`.
    pub(super) fn post(&self, front: usize, to: ReplicaId, mail: Mail) {
        let bytes = mail.frames_bytes();
        // If the queue is full, drop the message as a network would.
        let _ = self.out[front].push(bytes, (to, mail));
    }

    /// Queues a message that `worker` sends to all peers.
    pub(super) fn post_all(&self, front: usize, group: GroupId, message: &GroupMessage) {
        self.others.iter().for_each(|to| self.post(front, *to, Mail::Group(group, message.clone())));
    }

    pub(super) fn take(&self, front: u16) -> Option<(ReplicaId, Mail)> {
        self.out[usize::from(front)].pop()
    }

    pub(super) fn is_empty(&self, front: u16) -> bool {
        self.out[usize::from(front)].is_empty()
    }
}

/// A shard's queue of messages from peers.
pub(super) type Heard = Bounded<(ReplicaId, Mail)>;

/// A queue that is bounded by both item count and bytes.
#[derive(Debug)]
pub(super) struct Bounded<T> {
    queue: ArrayQueue<(usize, T)>,
    bytes: AtomicUsize,
}

impl<T> Bounded<T> {
    pub(super) fn new() -> Self {
        Self { queue: ArrayQueue::new(MAIL_MAX), bytes: AtomicUsize::new(0) }
    }

    /// Pushes an item, or returns it if the queue is full. An empty queue accepts an item of any size.
    pub(super) fn push(&self, bytes: usize, item: T) -> Result<(), T> {
        let before = self.bytes.fetch_add(bytes, Ordering::AcqRel);
        let refused = if before > 0 && before + bytes > MAIL_BYTES_MAX {
            Err(item)
        } else {
            self.queue.push((bytes, item)).map_err(|(_, item)| item)
        };
        if refused.is_err() {
            self.bytes.fetch_sub(bytes, Ordering::AcqRel);
        }
        refused
    }

    pub(super) fn pop(&self) -> Option<T> {
        let (bytes, item) = self.queue.pop()?;
        self.bytes.fetch_sub(bytes, Ordering::AcqRel);
        Some(item)
    }

    pub(super) fn is_empty(&self) -> bool {
        self.queue.is_empty()
    }

    pub(super) fn len(&self) -> usize {
        self.queue.len()
    }
}

/// Maximum number of messages in one queue.
const MAIL_MAX: usize = 1024;
/// Maximum bytes of frames in one queue.
const MAIL_BYTES_MAX: usize = 32 << 20;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_queue_takes_so_many_bytes_and_anything_when_it_is_empty() {
        let queue = Bounded::new();
        assert_eq!(queue.push(MAIL_BYTES_MAX + 1, "large"), Ok(()));
        assert_eq!(queue.push(1, "no room"), Err("no room"));
        assert_eq!(queue.push(0, "nothing but itself"), Err("nothing but itself"));
        assert_eq!(queue.pop(), Some("large"));
        assert_eq!(queue.push(1, "room"), Ok(()));
        assert_eq!((queue.len(), queue.pop(), queue.pop()), (1, Some("room"), None));
    }

    #[test]
    fn a_leader_is_known_by_its_group() {
        let routes = Routes::of_one_node(model::placement::Placement { groups_count: 2, shards_count: 1 });
        let leaders = Leaders::new(ReplicaId(7), &routes);
        leaders.tell(GroupId(1), Some(ReplicaId(7)), 1);
        leaders.tell(GroupId(2), Some(ReplicaId(8)), 3);
        let elsewhere: Vec<_> = leaders.groups().map(|group| leaders.elsewhere(group)).collect();
        assert_eq!(elsewhere, [None, None, Some(ReplicaId(8))]);
        leaders.tell(GroupId(2), None, 4);
        assert_eq!((leaders.of(GroupId(1)), leaders.of(GroupId(2))), (Some(ReplicaId(7)), None));
        assert_eq!((leaders.term(GroupId(1)), leaders.term(GroupId(2))), (1, 4));
    }
}
