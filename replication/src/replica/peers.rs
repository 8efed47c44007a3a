//! The other replicas of a group: the translation between their nodes and their IDs, and which of them are in sync.
//!
//! A replica that is behind may have a leader that its configuration does not list yet. It accepts any sender whose ID
//! is above the index of that configuration. Any other unknown sender has been removed.

use model::NodeId;

use super::{InvalidMessage, Replica};
use crate::membership::{Member, MemberId};
use crate::message::{MemberIds, Message};

/// Another replica of the group.
#[derive(Debug)]
pub(super) struct Peer {
    pub(super) node: NodeId,
    /// The time of its last message.
    pub(super) received_us: Option<u64>,
    /// The highest index at which this replica has instructed it to install a snapshot.
    pub(super) snapshot_index: u64,
    /// The latest time at which it was reachable, and whose committed entries it all has (Kafka's `lastCaughtUpTime`).
    caught_up_us: Option<u64>,
    /// A later time, and the commit index at that time, which it has yet to reach.
    goal: Option<(u64, u64)>,
}

impl Peer {
    const fn new(node: NodeId) -> Self {
        Self { node, received_us: None, snapshot_index: 0, caught_up_us: None, goal: None }
    }
}

impl Replica {
    /// Returns the voters and learners that are reachable and lack no entry that was committed more than 2 s ago.
    ///
    /// Only the leader knows them, and a new leader lists only itself until the others have responded.
    pub fn in_sync(&self, now_us: u64) -> impl Iterator<Item = NodeId> + '_ {
        let is_in_sync = move |member: &&Member| self.is_leader() && self.is_within(member.id, now_us, IN_SYNC_US);
        self.configuration().members.iter().filter(is_in_sync).map(|member| member.store.node)
    }

    /// Returns the node to query for a snapshot or for records if `current` does not respond. The other voters and the
    /// leader take turns.
    #[must_use]
    pub fn next_source(&self, current: NodeId) -> NodeId {
        let others = self.configuration().voters().chain(self.leader()).filter(|node| *node != self.config.store.node);
        others.min_by_key(|node| (*node <= current, *node)).unwrap_or(current)
    }

    pub(super) fn member_id(&self, node: NodeId) -> Option<MemberId> {
        self.configuration().member(node).map(|member| member.id)
    }

    /// Returns whether a member is reachable and at most `lag_us` behind this leader.
    pub(super) fn is_within(&self, id: MemberId, now_us: u64, lag_us: u64) -> bool {
        let caught_up_us = self.peers.get(&id).and_then(|peer| peer.caught_up_us);
        id == self.state.id || caught_up_us.is_some_and(|caught_up_us| now_us <= caught_up_us + lag_us)
    }

    /// Records how far a follower that has just responded is behind this leader.
    pub(super) fn record_progress(&mut self, now_us: u64, id: MemberId) {
        let matched = self.matched(id);
        let committed = self.node.raft.raft_log.committed;
        let Some(peer) = self.peers.get_mut(&id) else { return };
        if matched >= committed {
            peer.caught_up_us = Some(now_us);
            peer.goal = None;
        } else if peer.goal.is_none_or(|(_, index)| matched >= index) {
            let reached = peer.goal.replace((now_us, committed));
            peer.caught_up_us = reached.map(|(at_us, _)| at_us).or(peer.caught_up_us);
        }
    }

    /// Returns the ID of a message's sender, or `None` if the message must be ignored.
    pub(super) fn admit_sender(
        &mut self,
        now_us: u64,
        node: NodeId,
        ids: Option<MemberIds>,
    ) -> Result<Option<MemberId>, InvalidMessage> {
        let MemberIds { from, to } = ids.unwrap_or_else(|| self.initial_member_ids(node));
        if node == self.config.store.node || from == self.state.id {
            return Err(InvalidMessage);
        }
        if to != self.state.id {
            return Ok(None);
        }
        if from.added_at() > self.state.configuration.index && !self.peers.contains_key(&from) {
            self.add_unlisted_peer(from, node);
        }
        let Some(peer) = self.peers.get_mut(&from) else { return Ok(None) };
        if peer.node != node {
            return Err(InvalidMessage);
        }
        peer.received_us = Some(now_us);
        Ok(Some(from))
    }

    /// Queues a message, unless its recipient has been removed in the meantime.
    pub(super) fn enqueue(&mut self, to: MemberId, message: Message) {
        let Some((node, ids)) = self.address_of(to) else { return };
        self.outbox.push_back((node, Message { ids, ..message }));
    }

    /// Returns the node of a peer, and the IDs that a message to it must carry.
    pub(super) fn address_of(&self, to: MemberId) -> Option<(NodeId, Option<MemberIds>)> {
        let node = self.peers.get(&to)?.node;
        let from = self.state.id;
        let initial_members = self.initial_member_ids(node);
        Some((node, ((to, from) != (initial_members.from, initial_members.to)).then_some(MemberIds { from, to })))
    }

    /// Makes the peers match a new configuration.
    pub(super) fn update_peers(&mut self) {
        let configuration = &self.state.configuration;
        let mut earlier = std::mem::take(&mut self.peers);
        for Member { id, store, .. } in configuration.members.iter().filter(|member| member.id != self.state.id) {
            let peer = earlier.remove(id).filter(|peer| peer.node == store.node);
            self.peers.insert(*id, peer.unwrap_or_else(|| Peer::new(store.node)));
        }
        self.peers.extend(earlier.into_iter().filter(|(id, _)| id.added_at() > configuration.index));
    }

    /// Returns the IDs that a message from `node` implies if it carries none.
    const fn initial_member_ids(&self, node: NodeId) -> MemberIds {
        MemberIds { from: MemberId::of_initial_member(node), to: MemberId::of_initial_member(self.config.store.node) }
    }

    fn add_unlisted_peer(&mut self, id: MemberId, node: NodeId) {
        let unlisted = self.peers.iter().filter(|(id, _)| id.added_at() > self.state.configuration.index);
        let is_full = unlisted.clone().count() >= UNLISTED_PEERS_MAX;
        if let Some(oldest) = unlisted.min_by_key(|(_, peer)| peer.received_us).map(|(id, _)| *id).filter(|_| is_full) {
            self.peers.remove(&oldest);
        }
        self.peers.insert(id, Peer::new(node));
    }
}

/// The lag up to which a member is in sync.
const IN_SYNC_US: u64 = 2_000_000;
/// The number of peers outside the configuration that a replica remembers. At the bound, it forgets the one that has
/// been quiet for longest, and drops the responses that still wait for it.
pub(super) const UNLISTED_PEERS_MAX: usize = 16;
