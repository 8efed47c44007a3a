//! The agent, which connects one node to the control plane.
//!
//! It is level-triggered, like a Kubernetes controller: every poll compares the map with the shards' statuses, and
//! derives what is missing. It stores nothing, so a restart loses nothing.

mod heartbeats;
mod local;
mod reconciler;

use model::{GroupId, NodeId, ShardId};

use self::heartbeats::Heartbeats;
use self::local::LocalReplicas;
use self::reconciler::Reconciler;
use super::Now;
use super::map::ClusterMap;
use super::message::{ClusterRequest, ClusterResponse};
use super::node::{NodeFacts, Removal, next_epoch};
use super::refusal::Refusal;
use super::shard::{ReplicaCommand, ShardReplicas};

/// The control plane's state machine on one node.
#[derive(Debug)]
pub struct Agent {
    facts: NodeFacts,
    heartbeats: Heartbeats,
    reconciler: Reconciler,
    /// For each shard, the digest of the map that was sent last, and when it was sent.
    sent_maps: Vec<Option<(u64, u64)>>,
    next_fetch_ms: u64,
    fetches_count: u64,
    /// The highest epoch of this node that the controller has named in a refusal.
    known_epoch: u64,
    removal: Option<Removal>,
}

/// An output of the [`Agent`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum AgentAction {
    /// Send a request to the leader of group 0, and pass the outcome to [`Agent::on_response`]. Any earlier request has
    /// timed out, and should be cancelled.
    Send {
        /// The ID that the outcome must carry.
        id: u64,
        /// The request.
        request: ClusterRequest,
    },
    /// Deliver a command to a shard. It may be dropped, because the agent repeats it until it sees the effect.
    Command(ShardId, ReplicaCommand),
    /// Fetch the map from this peer and merge it. A failure needs no handling.
    FetchMap(NodeId),
    /// The data directory is stale. Durably move to this epoch, and restart.
    MoveToEpoch(u64),
    /// The node has been removed from the cluster, and must stop.
    Removed(Removal),
}

impl Agent {
    /// Returns the agent of a process that has just started.
    #[must_use]
    pub fn new(facts: NodeFacts) -> Self {
        Self {
            heartbeats: Heartbeats::default(),
            reconciler: Reconciler::new(facts.store()),
            sent_maps: vec![None; usize::from(facts.shards_count)],
            next_fetch_ms: 0,
            // Nodes start at different peers.
            fetches_count: facts.id.0,
            known_epoch: 0,
            removal: None,
            facts,
        }
    }

    /// Returns the actions that are due. Call it after a change of the map or of a status, after a response, and at
    /// [`Self::deadline_ms`].
    ///
    /// `shards` has the latest status of each shard, in order.
    ///
    /// # Panics
    ///
    /// If a shard has no status. Its replicas could then be created a second time.
    pub fn poll(&mut self, now: Now, map: &ClusterMap, shards: &[ShardReplicas]) -> Vec<AgentAction> {
        assert_eq!(shards.len(), self.sent_maps.len(), "every shard must have published its status");
        let local = LocalReplicas::new(shards);
        if let Some(action) = self.final_action(now, map, &local) {
            self.heartbeats.suspend(now.mono_ms);
            return vec![action];
        }
        let mut actions = self.send_maps(now.mono_ms, map, shards);
        let commands = self.reconciler.poll(now.mono_ms, map, &local);
        actions.extend(commands.into_iter().map(|(shard, command)| AgentAction::Command(shard, command)));
        let metadata = local.get(GroupId::METADATA);
        let follows_metadata = metadata.is_some_and(|(_, replica)| replica.is_active(self.facts.epoch));
        if !follows_metadata {
            actions.extend(self.fetch_peer(now.mono_ms, map).map(AgentAction::FetchMap));
        }
        if let Some((id, heartbeat)) = self.heartbeats.poll(now.mono_ms, &self.facts, map, &local, follows_metadata) {
            actions.push(AgentAction::Send { id, request: ClusterRequest::Heartbeat(Box::new(heartbeat)) });
        }
        actions
    }

    /// Records the outcome of [`AgentAction::Send`]: the controller's response, or `None` if the request failed.
    pub fn on_response(&mut self, now: Now, id: u64, response: Option<&ClusterResponse>) {
        self.heartbeats.finish(now.mono_ms, id, matches!(response, Some(ClusterResponse::Done)));
        if let Some(ClusterResponse::Refused(Refusal::Removed { removal, .. })) = response {
            self.removal = Some(*removal);
        }
        if let Some(ClusterResponse::Refused(Refusal::StaleEpoch { known_epoch, .. })) = response {
            self.known_epoch = *known_epoch;
        }
    }

    /// Returns the time of the next poll, in monotonic milliseconds, if nothing changes before.
    #[must_use]
    pub const fn deadline_ms(&self) -> u64 {
        self.heartbeats.deadline_ms()
    }

    /// Returns the action that ends this process, if one is due.
    fn final_action(&mut self, now: Now, map: &ClusterMap, local: &LocalReplicas<'_>) -> Option<AgentAction> {
        if let Some(removal) = self.removal.or_else(|| map.removal(self.facts.id)) {
            return Some(AgentAction::Removed(removal));
        }
        let recorded_epoch = map.node(self.facts.id).map_or(0, |node| node.facts.epoch);
        let epoch = recorded_epoch.max(self.known_epoch).max(self.facts.epoch);
        let is_stale = epoch > self.facts.epoch || self.reconciler.has_lost_replica(now.mono_ms, map, local);
        is_stale.then(|| AgentAction::MoveToEpoch(next_epoch(epoch, now.wall_ms)))
    }

    fn send_maps(&mut self, now_ms: u64, map: &ClusterMap, shards: &[ShardReplicas]) -> Vec<AgentAction> {
        let (digest, mut actions) = (map.digest(), Vec::new());
        for ((sent, status), shard) in self.sent_maps.iter_mut().zip(shards).zip(0..) {
            let is_in_flight = sent.is_some_and(|(sent, at_ms)| sent == digest && now_ms < at_ms + RETRY_MS);
            if status.map_digest != digest && !is_in_flight {
                *sent = Some((digest, now_ms));
                actions.push(AgentAction::Command(ShardId(shard), ReplicaCommand::SetMap(map.clone())));
            }
        }
        actions
    }

    /// Returns the next peer in turn, if a fetch is due. An old map cannot show which peers are up.
    fn fetch_peer(&mut self, now_ms: u64, map: &ClusterMap) -> Option<NodeId> {
        if now_ms < self.next_fetch_ms {
            return None;
        }
        (self.next_fetch_ms, self.fetches_count) = (now_ms + RETRY_MS, self.fetches_count.wrapping_add(1));
        let mut peers = map.nodes().map(|node| node.facts.id).filter(|node| *node != self.facts.id);
        let position = self.fetches_count.checked_rem(peers.clone().count() as u64)?;
        peers.nth(usize::try_from(position).ok()?)
    }
}

/// The time after which a command, a report or a fetch is repeated if it had no effect.
const RETRY_MS: u64 = 1000;
