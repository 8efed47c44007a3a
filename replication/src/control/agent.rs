//! The agent, which connects one node to the control plane.
//!
//! It is level-triggered, like a Kubernetes controller: every poll compares the map with the shards' statuses, and
//! derives what is missing. It stores nothing, so a restart loses nothing.

mod epoch;
mod heartbeats;
mod local;
mod reconciler;
mod space;

use model::{GroupId, NodeId, ShardId};

use self::epoch::{EpochGuard, has_drives};
use self::heartbeats::Heartbeats;
use self::local::LocalReplicas;
use self::reconciler::Reconciler;
use self::space::{Misplaced, Space};
use super::Now;
use super::map::ClusterMap;
use super::message::{ClusterRequest, ClusterResponse, DriveReport};
use super::node::{NodeFacts, Removal, next_epoch};
use super::refusal::Refusal;
use super::shard::{DriveState, ReplicaCommand, ReplicaPhase, ReplicaStatus, ShardReplicas};

/// The control plane's state machine on one node.
#[derive(Debug)]
pub struct Agent {
    facts: NodeFacts,
    heartbeats: Heartbeats,
    reconciler: Reconciler,
    epoch_guard: EpochGuard,
    are_offline_drives_unused: bool,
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
    /// The data directory is stale. Durably make this both epochs of [`NodeFacts`], and restart.
    MoveToEpoch(u64),
    /// Durably raise [`NodeFacts::epoch`] to at least this, and then call [`Agent::on_epoch_recorded`]. A failure needs
    /// no handling.
    RecordEpoch(u64),
    /// The node has been removed from the cluster, and must stop.
    Removed(Removal),
}

impl Agent {
    /// Returns the agent of a process that has just started.
    #[must_use]
    pub fn new(facts: NodeFacts) -> Self {
        Self {
            heartbeats: Heartbeats::default(),
            reconciler: Reconciler::default(),
            epoch_guard: EpochGuard::default(),
            are_offline_drives_unused: false,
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
        let current = self.epoch_guard.observe(&self.facts, shards).then_some(self.facts.store());
        let local = LocalReplicas::new(shards, self.facts.intact_store(), current);
        if has_drives(shards) {
            self.facts.capacity_bytes = space::capacity_bytes(shards);
        }
        if let Some(action) = self.final_action(now, map, &local) {
            self.heartbeats.suspend(now.mono_ms);
            return vec![action];
        }
        let mut actions = self.send_maps(now.mono_ms, map, shards);
        let commands = self.reconciler.poll(now.mono_ms, map, &local);
        actions.extend(commands.into_iter().map(|(shard, command)| AgentAction::Command(shard, command)));
        let metadata = local.get(GroupId::METADATA);
        let follows_metadata = metadata.is_some_and(|(_, replica)| replica.is_active(self.facts.intact_since_epoch));
        if !follows_metadata {
            actions.extend(self.fetch_peer(now.mono_ms, map).map(AgentAction::FetchMap));
        }
        self.are_offline_drives_unused = false;
        // The heartbeat waits for a new epoch, so that the controller does not name the old one in further targets.
        let record = self.epoch_guard.request(now, self.facts.epoch).map(AgentAction::RecordEpoch);
        actions.extend(record.or_else(|| self.heartbeat(now, map, &local, follows_metadata)));
        actions
    }

    /// Records that the epoch of an [`AgentAction::RecordEpoch`] is durable.
    pub const fn on_epoch_recorded(&mut self, epoch: u64) {
        if epoch > self.facts.epoch {
            self.facts.epoch = epoch;
            self.epoch_guard.on_recorded();
            self.heartbeats.hurry();
        }
    }

    /// Returns true if the latest poll found offline shards, and the committed removal of every replica that they may
    /// have. Only a poll that sends a heartbeat checks that.
    #[must_use]
    pub const fn are_offline_drives_unused(&self) -> bool {
        self.are_offline_drives_unused
    }

    /// Records the outcome of [`AgentAction::Send`]: the controller's response, or `None` if the request failed.
    pub fn on_response(&mut self, now: Now, id: u64, response: Option<&ClusterResponse>) {
        let is_accepted = matches!(response, Some(ClusterResponse::Done));
        self.heartbeats.finish(now.mono_ms, id, is_accepted);
        if is_accepted {
            self.epoch_guard.on_accepted();
        }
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
        // The replicas on a drive can be newer than the data directory.
        let known = local.iter().map(|replica| replica.state.epoch).chain([recorded_epoch, self.known_epoch]);
        let epoch = known.fold(self.facts.epoch, u64::max);
        let is_stale = epoch > self.facts.epoch || self.reconciler.has_lost_replica(now.mono_ms, map, local);
        is_stale.then(|| AgentAction::MoveToEpoch(next_epoch(epoch, now.wall_ms)))
    }

    fn heartbeat(
        &mut self,
        now: Now,
        map: &ClusterMap,
        local: &LocalReplicas<'_>,
        follows_metadata: bool,
    ) -> Option<AgentAction> {
        let (id, mut heartbeat) = self.heartbeats.poll(now.mono_ms, &self.facts, map, local, follows_metadata)?;
        let misplaced = self.misplaced(now, map, local);
        let may_move_in_place = misplaced.is_some_and(|it| it.may_move_in_place);
        let misplaced = misplaced.map(|it| &it.replica.state);
        // A successor on this node needs a later epoch than the replica has.
        self.epoch_guard.is_wanted = misplaced.is_some_and(|replica| replica.epoch == self.facts.epoch);
        let misplaced = misplaced.map(|replica| (replica.group.0, replica.id));
        let lacking_bytes = space::lacking_bytes(local.shards, self.facts.capacity_bytes);
        let losses = self.review_losses(map, local, follows_metadata);
        heartbeat.drives = DriveReport { misplaced, may_move_in_place, lacking_bytes, ..losses };
        Some(AgentAction::Send { id, request: ClusterRequest::Heartbeat(Box::new(heartbeat)) })
    }

    /// Returns the state of the drives and the lost members, and notes whether any group still needs an offline drive.
    fn review_losses(&mut self, map: &ClusterMap, local: &LocalReplicas<'_>, follows_metadata: bool) -> DriveReport {
        let state = local.shards.iter().map(|shard| shard.drive.state).max().unwrap_or_default();
        let lost = local.lost_members(map, self.facts.epoch);
        // A map with the new epoch is newer than any report from which the node has created a replica on those drives.
        let recorded = map.node(self.facts.id).map(|node| node.facts.store());
        let is_informed = follows_metadata && recorded.is_some() && recorded == local.store_for(GroupId(1));
        self.are_offline_drives_unused = state != DriveState::Online && is_informed && lost.is_empty();
        // The groups replace silent members anyway.
        let lost = lost.into_iter().filter(|(_, member)| local.intact.covers(member.store));
        DriveReport {
            state,
            lost: lost.map(|(group, member)| (group.0, member.id)).collect(),
            ..DriveReport::default()
        }
    }

    /// Returns a replica that should leave its drive or shard. There is none until earlier moves show their effect.
    fn misplaced<'a>(&self, now: Now, map: &ClusterMap, local: &LocalReplicas<'a>) -> Option<Misplaced<'a>> {
        let node = self.facts.id;
        let mut replicas = local.shards.iter().flat_map(|shard| &shard.replicas);
        let is_at_rest = has_drives(local.shards)
            && self.reconciler.is_idle()
            && replicas.all(|replica| replica.state.phase == ReplicaPhase::Complete)
            && map.groups_of(node).all(|group| group.is_settled() || group.id == GroupId::METADATA);
        let may_move =
            |it: &ReplicaStatus| map.group(it.state.group).is_some_and(|group| map.can_spare(group, node, now.wall_ms));
        is_at_rest.then(|| Space::new(local.shards, |_| 0))?.misplaced(may_move)
    }

    fn send_maps(&mut self, now_ms: u64, map: &ClusterMap, shards: &[ShardReplicas]) -> Vec<AgentAction> {
        let digest = map.digest();
        let mut actions = Vec::new();
        for ((sent, status), shard) in self.sent_maps.iter_mut().zip(shards).zip(0..) {
            let is_in_flight = sent.is_some_and(|(sent, at_ms)| sent == digest && now_ms < at_ms + RETRY_MS);
            if status.is_online() && status.map_digest != digest && !is_in_flight {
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
        self.next_fetch_ms = now_ms + RETRY_MS;
        self.fetches_count = self.fetches_count.wrapping_add(1);
        let mut peers = map.nodes().map(|node| node.facts.id).filter(|node| *node != self.facts.id);
        let position = self.fetches_count.checked_rem(peers.clone().count() as u64)?;
        peers.nth(usize::try_from(position).ok()?)
    }
}

/// The time after which a command, a report or a fetch is repeated if it had no effect.
const RETRY_MS: u64 = 1000;
