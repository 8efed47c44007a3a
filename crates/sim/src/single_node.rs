//! Single-node simulation: a discrete-event queue that drives one node and its clients, with invariants checked at
//! every event.
//!
//! The submodules cover these areas:
//!
//! - Workload: clients that append, read and manage streams, lease holders, and access token clients.
//! - Driver: delivery of events to shards in bursts, execution of their effects, disk completions, and allowances.
//! - Faults: timed faults, crashes and restarts, and corruption that must be detected.
//! - Checks: every reply and error is compared with the oracle, and the clients of two streams record a history for the
//!   linearizability checker.
//! - Final phase: faults end, service must resume, and all data is read back from the disk alone.
#![allow(
    clippy::wildcard_enum_match_arm,
    reason = "each check matches a few of many kinds of replies, faults and jobs"
)]

mod allowances;
mod check_durability;
mod check_errors;
mod check_replies;
mod ciphers;
mod clients;
mod corruption;
mod crash;
mod effects;
mod faults;
mod finish;
mod history_clients;
mod in_flight;
mod leases;
mod liveness;
mod overwrite;
mod segment_damage;
#[cfg(feature = "mutations")]
mod tampering;
mod tokens;

use std::cmp::Reverse;
use std::collections::{BTreeMap, BinaryHeap};

use clients::{ClientStreamView, SimClient};
use engine::event::{GroupMessage, Request};
use history::{History, OpId};
use in_flight::PendingClientRequest;
use model::{BasinName, GroupId, ShardId, StreamName};

use crate::attempts::Attempts;
use crate::coverage::{Coverage, Fault};
use crate::disk::DiskJobId;
use crate::node::SimNode;
use crate::plan::Plan;
use crate::profile::Profile;
use crate::rng::Rng;
use crate::trace::{Trace, TraceEntry};
use crate::violation::Violation;

/// A scheduled event of the single-node simulation.
#[derive(Debug)]
enum NodeEvent {
    /// A shard processes its inbox.
    Burst(ShardId),
    /// A disk job completes.
    IoComplete(ShardId, DiskJobId),
    /// A timer fires, unless it has been replaced.
    Timer(ShardId, u64),
    /// A request reaches a shard.
    Arrive(ShardId, Box<Request>),
    /// A message reaches a group of a shard.
    Message(ShardId, GroupId, GroupMessage),
    /// A shard renews its allowance.
    RenewAllowance(ShardId),
    /// A client performs its next action.
    Act(usize),
    /// A fault is injected, once or repeatedly.
    Fault(Fault, Repeat),
    /// Bit rot is reverted.
    RevertBitRot(ShardId),
    /// The node's process starts.
    Restart,
}

/// Selects whether a fault recurs.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Repeat {
    Yes,
    No,
}

#[derive(Debug)]
struct ScheduledEvent {
    at_us: u64,
    order: u64,
    node: u16,
    /// The node incarnation that the event belongs to, or `None` if the event survives restarts.
    incarnation: Option<u32>,
    event: NodeEvent,
}

impl PartialEq for ScheduledEvent {
    fn eq(&self, other: &Self) -> bool {
        (self.at_us, self.order) == (other.at_us, other.order)
    }
}

impl Eq for ScheduledEvent {}

impl PartialOrd for ScheduledEvent {
    fn partial_cmp(&self, other: &Self) -> Option<std::cmp::Ordering> {
        Some(self.cmp(other))
    }
}

impl Ord for ScheduledEvent {
    fn cmp(&self, other: &Self) -> std::cmp::Ordering {
        (self.at_us, self.order).cmp(&(other.at_us, other.order))
    }
}

/// Statistics of a single-node run.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct RunCounts {
    /// Number of requests sent.
    pub operations: u64,
    /// Number of appends acknowledged.
    pub acks: u64,
    /// Number of events processed by shards.
    pub events: u64,
    /// Number of process starts.
    pub incarnations: u64,
}

/// The state of a single-node simulation.
#[derive(Debug)]
pub struct SingleNodeSim {
    rng: Rng,
    profile: Profile,
    now_us: u64,
    end_us: u64,
    queue: BinaryHeap<Reverse<ScheduledEvent>>,
    order: u64,
    nodes: Vec<SimNode>,
    basins: Vec<BasinName>,
    streams: Vec<StreamName>,
    clients: Vec<SimClient>,
    client_views: Vec<ClientStreamView>,
    pending: BTreeMap<u64, PendingClientRequest>,
    last_token: u64,
    last_session: u64,
    attempts: Attempts,
    /// Client history of the recorded streams.
    pub history: History,
    recorded: BTreeMap<u64, (usize, OpId)>,
    faults_stopped: bool,
    clients_stopped: bool,
    /// Positive after a recent log-full error. Clients then trim or delete streams.
    cleanup_budget: u32,
    /// Coverage reached so far.
    pub coverage: Coverage,
    /// Statistics so far.
    pub counts: RunCounts,
    /// Trace of the run.
    pub trace: Trace,
}

impl SingleNodeSim {
    /// Creates the simulation for a plan.
    #[must_use]
    pub fn new(plan: &Plan, trace: Trace) -> Self {
        let mut rng = Rng::new(plan.seed);
        let mut profile = Profile::new(&mut rng, &plan.faults);
        profile.think_us = profile.think_us * 100 / plan.load_percent;
        if plan.has_tier {
            profile.add_tier(&plan.faults);
        }
        // One extra basin holds the streams whose history is recorded.
        let basins = (0..=profile.basins_count).map(|n| basin_name(&format!("basin-{n:04}"))).collect();
        let streams = (0..profile.streams_count).map(|n| stream_name(&format!("s{n}"))).collect();
        let client_views = vec![ClientStreamView::default(); (profile.basins_count + 1) * profile.streams_count];
        let clients: Vec<SimClient> = (0..profile.clients_count).map(SimClient::new).collect();
        let holders = (0..profile.holders_count).map(|_| SimClient::holder());
        let clients = clients.into_iter().chain([SimClient::on_demand()]).chain(holders).collect();
        let nodes = vec![SimNode::new(&profile)];
        let mut sim = Self {
            rng,
            now_us: 0,
            end_us: plan.minutes * 60_000_000,
            queue: BinaryHeap::new(),
            order: 0,
            nodes,
            basins,
            streams,
            clients,
            client_views,
            pending: BTreeMap::new(),
            last_token: 0,
            last_session: 0,
            attempts: Attempts::default(),
            history: History::default(),
            recorded: BTreeMap::new(),
            faults_stopped: false,
            clients_stopped: false,
            cleanup_budget: 0,
            coverage: Coverage::default(),
            counts: RunCounts::default(),
            trace,
            profile,
        };
        sim.schedule(0, 0, None, NodeEvent::Restart);
        let clients_count = sim.profile.clients_count;
        let holders_count = sim.profile.holders_count;
        let holders = clients_count + 1..=clients_count + holders_count;
        for client in (0..clients_count).chain(holders) {
            let at_us = sim.rng.below(1_000_000);
            sim.schedule(at_us, 0, None, NodeEvent::Act(client));
        }
        let faults: Vec<(Fault, u64)> = sim.profile.faults.iter().map(|(fault, mean_us)| (*fault, *mean_us)).collect();
        for (fault, mean_us) in faults.into_iter().filter(|(fault, _)| !fault.accompanies_crash()) {
            let at_us = sim.rng.delay_us(mean_us);
            sim.schedule(at_us, 0, None, NodeEvent::Fault(fault, Repeat::Yes));
        }
        sim
    }

    /// Runs the simulation to its end.
    ///
    /// # Errors
    ///
    /// Returns the first violated invariant.
    pub fn run(&mut self) -> Result<(), Violation> {
        self.run_until(self.end_us)?;
        self.finish()
    }

    fn run_until(&mut self, end_us: u64) -> Result<(), Violation> {
        while self.queue.peek().is_some_and(|Reverse(next)| next.at_us <= end_us) {
            let Some(Reverse(next)) = self.queue.pop() else { break };
            self.now_us = next.at_us;
            self.handle_event(next)?;
        }
        self.now_us = self.now_us.max(end_us);
        Ok(())
    }

    fn handle_event(&mut self, next: ScheduledEvent) -> Result<(), Violation> {
        let node = usize::from(next.node);
        if next
            .incarnation
            .is_some_and(|incarnation| incarnation != self.nodes[node].incarnation || !self.nodes[node].is_up)
        {
            return Ok(());
        }
        if next.incarnation.is_some() && self.nodes[node].paused_until_us > self.now_us {
            // A paused process receives nothing. Its disk and timers keep running, but their events are delayed.
            let at_us = self.nodes[node].paused_until_us;
            self.reschedule(at_us, next);
            return Ok(());
        }
        match next.event {
            NodeEvent::Burst(shard) => self.run_burst(node, shard),
            NodeEvent::IoComplete(shard, work) => self.complete_io(node, shard, work),
            NodeEvent::Timer(shard, at_us) => self.on_timer(node, shard, at_us),
            NodeEvent::Arrive(shard, request) => {
                self.on_request_arrival(node, shard, *request);
                Ok(())
            }
            NodeEvent::Message(shard, to, message) => {
                self.enqueue_event(node, shard, engine::event::Event::Group { to, message });
                Ok(())
            }
            NodeEvent::RenewAllowance(shard) => self.renew_allowance(node, shard),
            NodeEvent::Act(client) => {
                self.act(client);
                Ok(())
            }
            NodeEvent::Fault(fault, repeat) => self.inject_fault(node, fault, repeat),
            NodeEvent::RevertBitRot(shard) => {
                self.nodes[node].shards[usize::from(shard.0)].revert_bit_rot();
                Ok(())
            }
            NodeEvent::Restart => self.restart(node),
        }
    }

    fn schedule(&mut self, at_us: u64, node: usize, incarnation: Option<u32>, event: NodeEvent) {
        self.order += 1;
        let node = u16::try_from(node).expect("few nodes");
        self.queue.push(Reverse(ScheduledEvent { at_us, order: self.order, node, incarnation, event }));
    }

    fn reschedule(&mut self, at_us: u64, next: ScheduledEvent) {
        self.order += 1;
        self.queue.push(Reverse(ScheduledEvent { at_us, order: self.order, ..next }));
    }

    /// Schedules an event for the node's current incarnation.
    fn schedule_after(&mut self, after_us: u64, node: usize, event: NodeEvent) {
        let incarnation = self.nodes[node].incarnation;
        self.schedule(self.now_us + after_us, node, Some(incarnation), event);
    }

    fn trace_event(&mut self, node: usize, shard: ShardId, label: &'static str, details: [u64; 3]) {
        let location = (u16::try_from(node).expect("few nodes"), shard.0);
        self.trace.push(TraceEntry { at_us: self.now_us, location, label, details });
    }

    /// Returns the simulated time so far, in microseconds.
    #[must_use]
    pub const fn simulated_us(&self) -> u64 {
        self.now_us
    }
}

fn basin_name(basin_name: &str) -> BasinName {
    BasinName::try_from(basin_name).expect("a valid name")
}

fn stream_name(name: &str) -> StreamName {
    StreamName::try_from(name).expect("a valid name")
}
