//! The task that runs a node's real agent, the node's copy of the map, and the requests to the controller.

use engine::event::{Op, Reply, RowChange, apply_map_rows};
use model::NodeId;
use replication::control::{
    AgentAction, ClusterMap, ClusterRequest, ClusterResponse, Now, Refusal, ReplicaCommand, Undecodable,
};
use replication::membership::Role;

use super::node::ClusterNode;
use super::process::Process;
use super::worker::{Requester, Routing};
use super::{Cluster, ClusterEvent, NodeEvent, PendingClusterRequest};
use crate::violation::{ScenarioViolation, violation};

impl Cluster {
    /// Schedules a poll of the agent, because the map or a status has changed.
    pub(super) fn wake_agent(&mut self, node: usize) {
        if let Some(task) = &mut self.process(node).agent
            && !std::mem::replace(&mut task.is_poll_scheduled, true)
        {
            let after_us = self.rng.between(10, 300);
            self.schedule_on(node, after_us, NodeEvent::PollAgent);
        }
    }

    pub(super) fn tick_agent(&mut self, node: usize) {
        let now_ms = self.agent_time(node).mono_ms;
        if self.process(node).agent.as_ref().is_some_and(|task| task.agent.deadline_ms() <= now_ms) {
            self.wake_agent(node);
        }
    }

    pub(super) fn poll_agent(&mut self, node: usize) -> Result<(), ScenarioViolation> {
        let now = self.agent_time(node);
        let now_us = self.now_us;
        let recovers_metadata = self.nodes[node].directory.recovers_metadata;
        let Process { agent: Some(task), worker, statuses, .. } = self.process(node) else { return Ok(()) };
        task.is_poll_scheduled = false;
        if now_us < task.stalled_until_us || recovers_metadata {
            return Ok(());
        }
        let actions = task.agent.poll(now, &worker.routing.map, statuses);
        let may_release = task.agent.are_offline_drives_unused();
        actions.into_iter().try_for_each(|action| self.perform(node, action))?;
        if may_release { self.release_drives(node) } else { Ok(()) }
    }

    /// Passes a reply to the agent. Returns false if the request was not the agent's latest.
    pub(super) fn on_agent_reply(&mut self, node: usize, token: u64, reply: &Reply) -> bool {
        let now = self.agent_time(node);
        let Some(task) = &mut self.process(node).agent else { return false };
        let Some((_, id)) = task.request.take_if(|(latest, _)| *latest == token) else { return false };
        task.agent.on_response(now, id, if let Reply::Cluster(response) = reply { Some(&**response) } else { None });
        self.wake_agent(node);
        true
    }

    fn perform(&mut self, node: usize, action: AgentAction) -> Result<(), ScenarioViolation> {
        match action {
            AgentAction::Send { id, request } if self.has_controller() => self.send_agent_request(node, id, request),
            AgentAction::Send { .. } => {}
            AgentAction::Command(_, ReplicaCommand::Create { group, member }) if member.role != Role::Learner => {
                return Err(violation!(
                    "the agent of node {node} creates {member:?} of {group:?}, which is no learner"
                ));
            }
            // A shard's queue is sometimes full.
            AgentAction::Command(..) if self.has_faults && self.rng.one_in(30) => {}
            AgentAction::Command(shard, command) => {
                if matches!(command, ReplicaCommand::Create { .. }) {
                    self.race_creation(node, usize::from(shard.0));
                }
                let token = self.token_for(node, Requester::Nobody);
                self.send_to_shard(node, usize::from(shard.0), token, None, Op::Replica(Box::new(command)));
            }
            AgentAction::FetchMap(peer) => self.fetch_map(node, peer),
            AgentAction::MoveToEpoch(_) if self.nodes[node].directory.restored_epoch.is_none() => {
                return Err(violation!("the agent of node {node} finds its directory stale, but it is no backup"));
            }
            AgentAction::MoveToEpoch(epoch) => self.move_to_epoch(node, epoch),
            AgentAction::RecordEpoch(epoch) => self.record_epoch(node, epoch),
            AgentAction::Removed(removal) => {
                self.note(node, format_args!("learns of its removal: {removal:?}"));
                self.power_off(node);
            }
        }
        Ok(())
    }

    fn send_agent_request(&mut self, node: usize, id: u64, request: ClusterRequest) {
        let token = self.next_token(node);
        let Process { agent, worker, .. } = self.process(node);
        if let Some((earlier, _)) = agent.as_mut().and_then(|task| task.request.replace((token, id))) {
            worker.forwarder.cancel(earlier);
        }
        self.race_heartbeat(node, &request);
        self.submit(node, token, Op::Cluster(Box::new(request)));
    }

    /// Fetches the map of a peer, or of any member if that peer is down. Any node may do that, also a removed one.
    fn fetch_map(&mut self, node: usize, peer: NodeId) {
        let peer = self.find_node(peer).filter(|peer| self.is_running(*peer)).or_else(|| self.any_running_node());
        let is_linked = |peer: &usize| !self.is_partitioned(node, *peer) && !self.is_partitioned(*peer, node);
        let Some(peer) = peer.filter(is_linked) else { return };
        let bytes = self.process(peer).worker.routing.map.encode();
        let after_us = self.rng.delay_us(5_000);
        self.schedule_on(node, after_us, NodeEvent::MapFetched(bytes.into()));
    }

    pub(super) fn merge_fetched_map(&mut self, node: usize, bytes: &[u8]) -> Result<(), ScenarioViolation> {
        let now_us = self.now_us;
        if self.update_map(node, |map| ClusterMap::decode(bytes).map(|fetched| map.merge(&fetched)))? {
            self.process(node).agent.iter_mut().for_each(|task| task.merged_us = now_us);
        }
        Ok(())
    }

    pub(super) fn apply_rows_to_map(&mut self, node: usize, changes: &[RowChange]) -> Result<(), ScenarioViolation> {
        self.update_map(node, |map| apply_map_rows(map, changes)).map(drop)
    }

    /// Updates a node's map, its routing table and the cache in its directory. Returns whether the map has changed.
    fn update_map(
        &mut self,
        node: usize,
        update: impl FnOnce(&mut ClusterMap) -> Result<(), Undecodable>,
    ) -> Result<bool, ScenarioViolation> {
        let ClusterNode { process: Some(process), directory, .. } = &mut self.nodes[node] else { return Ok(false) };
        let Routing { leaders, map, .. } = &mut process.worker.routing;
        let digest = map.digest();
        update(map)?;
        if map.digest() == digest {
            return Ok(false);
        }
        leaders.set_map(map);
        if directory.cached_map.as_ref().is_none_or(|cached| map.outdates_cache(cached)) {
            directory.cached_map = Some(ClusterMap::decode(&map.encode_cache())?);
        }
        self.wake_agent(node);
        Ok(true)
    }

    /// Sends a member the join request of a node with an empty directory, and schedules the next attempt.
    pub(super) fn request_join(&mut self, node: usize) {
        self.command(ClusterRequest::Join(self.facts(node)));
        self.schedule(JOIN_RETRY_US, ClusterEvent::Start(node));
    }

    /// Sends a request to the controller through any node. The caller must repeat it if it has no effect.
    pub(super) fn command(&mut self, request: ClusterRequest) {
        let Some(node) = self.any_running_node().filter(|_| self.has_controller()) else { return };
        let token = self.next_token(node);
        let request = Box::new(request);
        self.pending.insert(token, PendingClusterRequest::Command(request.clone()));
        self.submit(node, token, Op::Cluster(request));
    }

    pub(super) fn on_command_reply(
        &mut self,
        node: usize,
        request: &ClusterRequest,
        reply: Reply,
    ) -> Result<(), ScenarioViolation> {
        let Reply::Cluster(response) = reply else { return Ok(()) };
        self.note(node, format_args!("has sent {request:?}, and receives {response:?}"));
        let ClusterRequest::Join(facts) = request else { return Ok(()) };
        let joining = self.find_node(facts.id).filter(|it| self.nodes[*it].directory.cached_map.is_none());
        match (joining, *response) {
            (Some(joining), ClusterResponse::Joined(map)) => {
                self.counts.joins += 1;
                self.nodes[joining].directory.level = self.nodes[node].directory.level;
                self.nodes[joining].directory.cached_map = Some(ClusterMap::decode(&map.encode_cache())?);
                self.schedule(1, ClusterEvent::Start(joining));
            }
            (Some(joining), ClusterResponse::Refused(Refusal::Removed { .. })) => self.power_off(joining),
            _ => {}
        }
        Ok(())
    }

    fn agent_time(&self, node: usize) -> Now {
        let now = self.now(node);
        Now { mono_ms: now.mono_us / 1000, wall_ms: now.wall_ms }
    }
}

const JOIN_RETRY_US: u64 = 500_000;
