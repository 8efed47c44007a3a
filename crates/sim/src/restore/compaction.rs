//! A compacted partition in the restore scenario (`millrace-sim --restore --kafka`).
//!
//! A restore may lose the latest records, but never a value without the record that superseded it. With complete
//! listings, it also keeps everything that a visible pass relied on.

use engine::compaction::{Compactor, Progress};
use engine::event::{BasinInfo, PassFilter, Target};
use model::Routes;

use super::node::RestoreNode;
use crate::kafka::compacted::CompactedHistory;
use crate::kafka::compaction::{advance, eager_config, random_compactor};
use crate::rng::Rng;
use crate::violation::ScenarioViolation;

pub(super) struct RestoreCompaction {
    rng: Rng,
    history: CompactedHistory,
    round: Option<Compactor>,
}

impl RestoreCompaction {
    /// Creates the partition. The caller must wait until a catalog lists it.
    pub(super) fn start(
        seed: u64,
        node: &mut RestoreNode,
        routes: &Routes,
        basin: &BasinInfo,
    ) -> Result<Self, ScenarioViolation> {
        let history = CompactedHistory::new(routes, basin, 0, eager_config());
        node.request(history.create_op())?;
        Ok(Self { rng: Rng::new(seed ^ 0x636f_6d70), history, round: None })
    }

    pub(super) fn target(&self) -> Target {
        self.history.target.clone()
    }

    /// Sometimes writes a batch or verifies the partition, and sends a few requests of the compactor.
    pub(super) fn step(&mut self, node: &mut RestoreNode) -> Result<(), ScenarioViolation> {
        if self.rng.one_in(2) {
            let (first, op) = self.history.write(node.now_us, &mut self.rng);
            self.history.on_written(first, &node.request(op)?)?;
        }
        if self.rng.one_in(5) {
            self.history.verify(node.now_us, &mut |op| node.request(op))?;
        }
        self.step_compactor(node)
    }

    /// Sends a few requests of the compactor, which serves all compacted partitions of the node.
    pub(super) fn step_compactor(&mut self, node: &mut RestoreNode) -> Result<(), ScenarioViolation> {
        for _ in 0..self.rng.below(4) {
            let round = self.round.get_or_insert_with(|| random_compactor(&mut self.rng, PassFilter::All));
            let reply = node.request(round.request())?;
            if advance(round, reply)?.0 == Progress::Done {
                self.round = None;
            }
        }
        Ok(())
    }

    /// Verifies the partition on a restored node, and continues there.
    pub(super) fn reload(&mut self, node: &mut RestoreNode, has_omissions: bool) -> Result<(), ScenarioViolation> {
        self.round = None;
        if has_omissions {
            // A catalog from before a switch need not list the chunks that the pass relied on.
            self.history.forget_passes();
        }
        self.history.reload(node.now_us, &mut |op| node.request(op))
    }
}
