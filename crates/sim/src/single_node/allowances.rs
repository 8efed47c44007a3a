//! Allowances: the shards of a node share its log space through the real ledger, and must stay within the limit
//! together.

use engine::event::Event;
use engine::log::segments::SPARE_SEGMENTS;
use engine::shard::Shard;
use model::ShardId;

use super::{NodeEvent, SingleNodeSim};
use crate::violation::{Rule, Violation, violated};

impl SingleNodeSim {
    /// Registers a shard that has just recovered, and schedules its first renewal.
    pub(super) fn register_usage(&mut self, node: usize, shard: ShardId, machine: &Shard) {
        if let Some(ledger) = &mut self.nodes[node].ledger {
            ledger.register(shard, machine.usage());
            self.schedule_after(0, node, NodeEvent::RenewAllowance(shard));
        }
    }

    /// Renews the allowance of a shard, which receives it before any queued event.
    pub(super) fn renew_allowance(&mut self, node: usize, shard: ShardId) -> Result<(), Violation> {
        let after_us = self.rng.between(1_000, RENEWAL_US_MAX);
        self.schedule_after(after_us, node, NodeEvent::RenewAllowance(shard));
        let sim_node = &mut self.nodes[node];
        let sim_shard = &mut sim_node.shards[usize::from(shard.0)];
        let Some(ledger) = &mut sim_node.ledger else { return Ok(()) };
        let Some(machine) = &sim_shard.shard else { return Ok(()) };
        let Some(allowance) = ledger.renew(shard, machine.usage()) else { return Ok(()) };
        sim_shard.inbox.push_front(Event::Allowance(allowance));
        self.trace_event(node, shard, "allowance", [allowance.segments, 0, 0]);
        self.run_burst(node, shard)?;
        self.check_node_segments(node)
    }

    /// Checks that a shard which creates a file stays within its limit, apart from the spare segments.
    pub(super) fn check_new_segment(&mut self, node: usize, shard: ShardId) -> Result<(), Violation> {
        let machine = self.nodes[node].shards[usize::from(shard.0)].shard.as_ref();
        let stats = machine.expect("only a running shard has effects").stats();
        let count = stats.segments_count;
        let max = stats.segments_max;
        self.nodes[node].spare_segments_total += u64::from(count > max);
        if count > max + SPARE_SEGMENTS {
            return violated(Rule::Budget, format!("{count} segments exceed the limit of {max}"));
        }
        Ok(())
    }

    /// Checks that the files which the shards have, or may still create, fit within the node's limit.
    fn check_node_segments(&self, node: usize) -> Result<(), Violation> {
        let sim_node = &self.nodes[node];
        let stats = sim_node.shards.iter().filter_map(|sim_shard| sim_shard.shard.as_ref().map(Shard::stats));
        let held: Vec<_> = stats.map(|stats| stats.segments_count.max(stats.segments_max)).collect();
        let limit = self.profile.segments_max * sim_node.shards.len() as u64;
        if held.iter().sum::<u64>() > limit + sim_node.spare_segments_total {
            return violated(Rule::Budget, format!("the shards hold {held:?} segments, but the node has {limit}"));
        }
        Ok(())
    }
}

/// The longest time between two renewals of a shard's allowance.
const RENEWAL_US_MAX: u64 = 200_000;
