//! The controller's summary of all nodes, and the cost function with which it balances replicas among them.
//!
//! Every placement decision needs these facts, and computing them visits every node. The controller therefore updates
//! them only once a second, and after a change.

use model::NodeId;
use model::planted_bugs::planted;

use super::state::{Load, SILENCE_MS, State};
use crate::control::map::ZoneSizes;
use crate::control::node::Node;

/// A summary of all nodes.
#[derive(Debug, Default)]
pub(super) struct Survey {
    /// See [`State::is_informed`].
    pub(super) is_informed: bool,
    /// True if the write rates are known well enough for balancing.
    pub(super) has_rates: bool,
    /// True if so many nodes are down together that repairs and balancing wait for them to return.
    pub(super) has_outage: bool,
    /// The time of the latest survey that found an outage.
    outage_ms: Option<u64>,
    /// The number of nodes that are not leaving the cluster.
    pub(super) active_count: usize,
    /// The nodes that may receive replicas, now or shortly.
    pub(super) destinations: Vec<NodeId>,
    /// The zones of the destinations.
    pub(super) zones: ZoneSizes,
    /// The mean capacity of the destinations, in bytes.
    capacity_bytes: f64,
    /// The bytes and the write rate that weigh as much as one replica. Normally they are those of the mean replica.
    unit_bytes: f64,
    unit_bytes_per_sec: f64,
}

impl Survey {
    pub(super) fn update(&mut self, state: &mut State) {
        let work = 8 * state.map().nodes().len();
        state.charge(work);
        let map = state.map();
        let now_ms = state.now().mono_ms;
        let is_destination = |node: &&Node| {
            let known = state.node(node.facts.id);
            let is_working = state.has_seen(node.facts.id) && !node.is_down() && !is_lagging(state, node.facts.id);
            node.is_active() && is_working && node.facts.capacity_bytes > 0 && now_ms >= known.avoided_until_ms
        };
        let nodes: Vec<_> = map.nodes().filter(is_destination).collect();
        let mut total = Load::default();
        nodes.iter().for_each(|node| total.combine(state.node(node.facts.id).voting, u64::wrapping_add));
        let capacity_bytes: f64 = nodes.iter().map(|node| node.facts.capacity_bytes as f64).sum();
        let nodes_count = nodes.len().max(1) as f64;
        let replicas_count = total.count.max(1) as f64;
        let has_outage = planted!(map.outage().is_some(), OutageIgnored => false);
        let is_idle = (total.write_bytes_per_sec as f64) < WRITE_RATE_MIN * nodes_count;
        *self = Self {
            is_informed: state.is_informed(),
            has_rates: state.elapsed_ms(0) >= if is_idle { SILENCE_MS } else { RATES_MS },
            has_outage,
            outage_ms: if has_outage { Some(now_ms) } else { self.outage_ms },
            active_count: map.active_count(),
            destinations: nodes.iter().map(|node| node.facts.id).collect(),
            zones: ZoneSizes::of(nodes.iter().copied()),
            capacity_bytes: capacity_bytes / nodes_count,
            unit_bytes: (total.bytes as f64).max(DISK_SHARE_MIN * capacity_bytes).max(1.0) / replicas_count,
            unit_bytes_per_sec: (total.write_bytes_per_sec as f64).max(WRITE_RATE_MIN * nodes_count) / replicas_count,
        };
    }

    /// Returns true if the replicas on a node must be rebuilt elsewhere.
    pub(super) fn is_dead(&self, state: &State, node: NodeId) -> bool {
        let Some(node) = state.map().node(node) else { return true };
        let Some(down_since_ms) = node.down_since_ms else { return false };
        let delay_ms = u64::from(state.map().settings().repair_delay_secs) * 1000;
        // The nodes of an outage do not all return in the same second.
        let is_outage_over =
            self.outage_ms.is_none_or(|outage_ms| state.elapsed_ms(outage_ms) >= delay_ms.min(GRACE_MS));
        let is_overdue = state.now().wall_ms >= down_since_ms.saturating_add(delay_ms) && state.has_listened();
        !node.is_active() || (is_overdue && !self.has_outage && is_outage_over)
    }

    /// Returns the cost of adding `load` to a node that has `held`.
    ///
    /// It is half the increase of the sum of `load * load / weight`, over all nodes and over count, bytes and write
    /// rate. A move whose [`Self::saving`] exceeds its cost lowers that sum, so balancing ends, however large a single
    /// group is.
    pub(super) fn cost(&self, node: &Node, held: Load, load: Load) -> f64 {
        self.weigh(node, held, load, 1.0)
    }

    /// Returns the saving from taking `load` off a node that has `held`, less the dead band.
    pub(super) fn saving(&self, node: &Node, mut held: Load, load: Load) -> f64 {
        held.combine(load, u64::wrapping_sub);
        planted!(self.weigh(node, held, load, 1.0 - DEAD_BAND) - GAIN_MIN, NoDeadBand => self.cost(node, held, load))
    }

    /// Counts are exact, so `trust` scales only the bytes and the write rate.
    fn weigh(&self, node: &Node, held: Load, load: Load, trust: f64) -> f64 {
        let term = |held: u64, load: u64, unit: f64| load as f64 * (held as f64 + load as f64 / 2.0) / (unit * unit);
        let measured = term(held.bytes, load.bytes, self.unit_bytes)
            + term(held.write_bytes_per_sec, load.write_bytes_per_sec, self.unit_bytes_per_sec);
        let weight = node.facts.capacity_bytes.max(1) as f64 / self.capacity_bytes;
        (term(held.count, load.count, 1.0) + trust * measured) / weight
    }
}

/// Returns true if a node is running and follows group 0.
pub(super) fn is_ready(state: &State, node: NodeId) -> bool {
    state.has_seen(node) && state.node(node).follows_metadata && state.silence_ms(node) < SILENCE_MS
}

/// Returns true if a node has not followed group 0 for longer than a restart takes.
pub(super) fn is_lagging(state: &State, node: NodeId) -> bool {
    state.elapsed_ms(state.node(node).followed_ms) >= GRACE_MS
}

/// The time that a node gets to restart.
pub(super) const GRACE_MS: u64 = 60_000;
/// The time for which a new controller measures significant write rates before it balances.
const RATES_MS: u64 = 30_000;
/// The relative difference in bytes or write rate that is not worth a move.
const DEAD_BAND: f64 = 0.1;
/// The gain, in replicas of imbalance, that is not worth a move. It keeps tiny loads from breaking ties.
const GAIN_MIN: f64 = 0.25;
/// The mean use of the disks, and the mean write rate of a node in bytes per second, below which these lose weight.
const DISK_SHARE_MIN: f64 = 0.1;
const WRITE_RATE_MIN: f64 = 1024.0 * 1024.0;
