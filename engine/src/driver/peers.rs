//! Queues between the shards of this node and the fronts, which have the links to other nodes.
//!
//! * What a shard says to another node goes to the front that hosts it. Full, or too much of it: it is lost, and said again by whoever
//!   waits for an answer.
//! * What another node says goes to the shard that has the group. Full: the link waits, and so does the other node.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, PoisonError};

use crossbeam_queue::ArrayQueue;
use model::{GroupId, Routes, ShardId};
use replication::{ReplicaId, Voters};

use super::snapshot_events::SnapshotEvents;
use crate::event::{GroupMessage, Mail};
use crate::shard::ReplicationShown;

/// Who leads each group, as this node has heard.
#[derive(Debug)]
pub struct Leaders {
    me: ReplicaId,
    routes: Routes,
    by_group: BTreeMap<GroupId, Lead>,
    shown: Mutex<BTreeMap<ShardId, ReplicationShown>>,
    /// Snapshot events of all shards, for the log.
    pub snapshot_events: SnapshotEvents,
}

/// They may be of different leaders for a moment. Then nobody takes what is sent in that term.
#[derive(Debug, Default)]
struct Lead {
    /// 0: nobody.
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

    /// The node that leads a group, when it is another one.
    #[must_use]
    pub fn elsewhere(&self, group: GroupId) -> Option<ReplicaId> {
        self.of(group).filter(|leader| *leader != self.me)
    }

    /// The node that leads a group.
    #[must_use]
    pub fn of(&self, group: GroupId) -> Option<ReplicaId> {
        let leader = self.lead(group)?.leader.load(Ordering::Acquire);
        Some(ReplicaId(leader)).filter(|leader| leader.0 != 0)
    }

    /// The term in which it does.
    #[must_use]
    pub fn term(&self, group: GroupId) -> u64 {
        self.lead(group).map_or(0, |lead| lead.term.load(Ordering::Acquire))
    }

    /// The same, if that is this node.
    pub(super) fn term_here(&self, group: GroupId) -> Option<u64> {
        (self.of(group) == Some(self.me)).then(|| self.term(group))
    }

    fn lead(&self, group: GroupId) -> Option<&Lead> {
        self.by_group.get(&self.routes.host_of(group))
    }

    /// All groups, in order.
    pub fn groups(&self) -> impl Iterator<Item = GroupId> + '_ {
        self.by_group.keys().copied()
    }

    /// What each shard here has shown last.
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

/// What goes out, of a node that has peers.
#[derive(Debug)]
pub(super) struct PeerLanes {
    pub(super) leaders: Arc<Leaders>,
    others: Vec<ReplicaId>,
    /// By front.
    out: Vec<Bounded<(ReplicaId, Mail)>>,
}

impl PeerLanes {
    /// `None` for a node that has none.
    pub(super) fn new(voters: &Voters, routes: &Routes, fronts_count: u16) -> Option<Self> {
        let others = voters.all.iter().copied().filter(|id| *id != voters.me).collect();
        let out = (0..fronts_count).map(|_| Bounded::new()).collect();
        (!voters.is_sole()).then(|| Self { leaders: Arc::new(Leaders::new(voters.me, routes)), others, out })
    }

    /// Gives a front something for another node.
    pub(super) fn post(&self, front: usize, to: ReplicaId, mail: Mail) {
        let bytes = mail.frames_bytes();
        // Lost, as on a network.
        let _ = self.out[front].push(bytes, (to, mail));
    }

    /// Gives a front something for all other nodes.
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

/// What other nodes have said, for one shard.
pub(super) type Heard = Bounded<(ReplicaId, Mail)>;

/// A queue that is full after so many, or so many bytes.
#[derive(Debug)]
pub(super) struct Bounded<T> {
    queue: ArrayQueue<(usize, T)>,
    bytes: AtomicUsize,
}

impl<T> Bounded<T> {
    pub(super) fn new() -> Self {
        Self { queue: ArrayQueue::new(MAIL_MAX), bytes: AtomicUsize::new(0) }
    }

    /// Gives it back when there is no room. One of any size fits when there is nothing else.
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

/// Messages that wait in one queue.
const MAIL_MAX: usize = 1024;
/// Bytes of frames in them.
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
