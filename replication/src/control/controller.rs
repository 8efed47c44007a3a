//! The controller, which runs on the leader of group 0 and is the only writer of the cluster map.
//!
//! Every decision is a row, so a new leader continues where the old one stopped. Loads and liveness clocks are
//! volatile, and the next heartbeats restore them. The heartbeats are also the controller's timer: each call handles
//! one request, and then does a bounded slice of the planning.

mod commands;
mod drives;
mod heartbeat;
mod metadata;
mod meter;
mod nodes;
mod placement;
mod planner;
mod recovery;
mod relocation;
mod state;
mod survey;

use self::planner::Planner;
use self::state::{Load, State};
use super::Now;
use super::map::ClusterMap;
use super::message::{ClusterRequest, ClusterResponse, ControllerStatus, GroupLoad, Install, NodeUsage};
use super::refusal::Refusal;
use super::rows::Row;
use super::shard::ReplicaPhase;

/// The control plane's state machine on the leader of group 0. It lives for one term.
#[derive(Debug)]
pub struct Controller {
    state: State,
    planner: Planner,
}

/// The result of one call into the [`Controller`].
#[derive(Debug)]
pub struct Handled {
    /// The response. The host must hold it until `rows` and all earlier rows are applied.
    pub response: ClusterResponse,
    /// The rows to put, atomically and in the order of the calls. There are at most [`Controller::ROWS_MAX`].
    ///
    /// Even a refused request or a query can produce rows. The controller regards them as written, so a host that
    /// cannot write them must give up its leadership.
    pub rows: Vec<Row>,
    /// An estimate of the CPU time of the call, in units of 100 ns.
    pub work: u64,
}

impl Controller {
    /// The maximum number of rows that one call writes. Most calls write none.
    pub const ROWS_MAX: usize = 1536;

    /// Returns the controller for a new leader of group 0, which must have applied all entries of earlier terms.
    ///
    /// `map` must have all applied rows. On an initial member, it must also include [`ClusterMap::initial`].
    #[must_use]
    pub fn new(now: Now, term: u64, map: ClusterMap) -> Self {
        Self { state: State::new(now, term, map), planner: Planner::default() }
    }

    /// Handles a request.
    pub fn handle(&mut self, now: Now, request: ClusterRequest) -> Handled {
        let mut response = Err(Refusal::NotReady);
        if !self.state.map().initial_members().is_empty() {
            self.state.begin_call(now);
            response = self.execute(request);
            self.planner.run(&mut self.state);
        }
        let (rows, work) = self.state.finish_call();
        Handled { response: response.unwrap_or_else(ClusterResponse::Refused), rows, work }
    }

    fn execute(&mut self, request: ClusterRequest) -> Result<ClusterResponse, Refusal> {
        let state = &mut self.state;
        match request {
            ClusterRequest::Heartbeat(heartbeat) => {
                nodes::register(state, &heartbeat.facts)?;
                heartbeat::record(state, *heartbeat);
            }
            ClusterRequest::Join(facts) => {
                nodes::register(state, &facts)?;
                return Ok(ClusterResponse::Joined(state.map().clone()));
            }
            ClusterRequest::JoinWithPart(facts, part) => {
                nodes::register_with_part(state, &facts, part)?;
                return Ok(ClusterResponse::Joined(state.map().clone()));
            }
            ClusterRequest::Remove(nodes) => commands::remove(state, &nodes)?,
            ClusterRequest::CancelRemoval(nodes) => commands::cancel_removal(state, &nodes)?,
            ClusterRequest::MoveReplica { group, from, to } => commands::move_replica(state, group, from, to)?,
            ClusterRequest::Set(setting) => commands::set(state, setting)?,
            ClusterRequest::Status => return Ok(ClusterResponse::Status(self.status())),
            ClusterRequest::Recover { lost, mode, skipped_count } => {
                return recovery::recover(state, &lost, mode, skipped_count).map(ClusterResponse::Recovery);
            }
        }
        Ok(ClusterResponse::Done)
    }

    fn status(&mut self) -> ControllerStatus {
        let state = &self.state;
        let mut nodes = Vec::new();
        let mut installs = Vec::new();
        for node in state.map().nodes().filter(|node| !node.is_down()).map(|node| node.facts.id) {
            let known = state.node(node);
            let age_ms = known.seen_ms.map(|seen_ms| state.now().mono_ms.saturating_sub(seen_ms));
            let used_bytes = known.used_bytes;
            let needs_in_place_move = self.planner.needs_in_place_move(state, node);
            nodes.extend(age_ms.map(|age_ms| NodeUsage { node, age_ms, used_bytes, needs_in_place_move }));
            for replica in &known.inactive {
                if let ReplicaPhase::Partial { copied_bytes } = replica.phase {
                    installs.push(Install { group: replica.group, node, copied_bytes });
                }
            }
        }
        let led = state.map().groups().filter(|group| state.has_leader(group.id));
        let load = |group| {
            let Load { bytes, write_bytes_per_sec, .. } = state.load(group);
            GroupLoad { group, bytes, write_bytes_per_sec }
        };
        let loads: Vec<_> = led.map(|group| load(group.id)).collect();
        let is_informed = state.is_informed();
        self.state.charge(nodes.len() + loads.len());
        ControllerStatus { is_informed, nodes, loads, installs, queue: self.planner.queue().collect() }
    }
}
