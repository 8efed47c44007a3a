//! Transactions in the restore scenario (`millrace-sim --restore --kafka`).
//!
//! A restore aborts the transactions whose marker it has lost, so they may be incomplete. It must never reveal an
//! aborted record, hide a committed record whose marker it has restored, or leave a transaction open. The producers
//! continue as zombies until they are fenced.

use std::collections::BTreeMap;

use engine::event::{BasinInfo, Reply, Target};
use model::{Routes, Unavailable};

use super::node::RestoreNode;
use crate::kafka::POLL_US;
use crate::kafka::transactions::{TransactionCounts, TransactionWorkload, WorkloadCall};
use crate::violation::{ScenarioViolation, violation};

pub(super) struct RestoreTransactions {
    workload: TransactionWorkload,
    /// The outstanding requests by token.
    calls: BTreeMap<u64, WorkloadCall>,
}

impl RestoreTransactions {
    /// Creates the partitions. The caller must wait until a catalog lists them.
    pub(super) fn start(
        seed: u64,
        node: &mut RestoreNode,
        routes: &Routes,
        basin: &BasinInfo,
    ) -> Result<Self, ScenarioViolation> {
        let workload = TransactionWorkload::new(seed, routes, basin);
        workload.setup_ops().try_for_each(|op| node.request(op).map(drop))?;
        Ok(Self { workload, calls: BTreeMap::new() })
    }

    pub(super) fn targets(&self) -> impl Iterator<Item = Target> {
        self.workload.targets()
    }

    pub(super) fn counts(&self) -> TransactionCounts {
        self.workload.counts()
    }

    /// Runs the node and the clients for at least `duration_us`.
    pub(super) fn run_for(&mut self, node: &mut RestoreNode, duration_us: u64) -> Result<(), ScenarioViolation> {
        (0..duration_us.div_ceil(POLL_US)).try_for_each(|_| self.step(node, true))
    }

    /// Fails all outstanding requests.
    pub(super) fn on_crash(&mut self) -> Result<(), ScenarioViolation> {
        for call in std::mem::take(&mut self.calls).into_values() {
            self.workload.on_reply(call, Reply::Failed(Unavailable::LeaderUnreachable.into()))?;
        }
        self.workload.fail_delayed()
    }

    /// Verifies the partitions and offsets on a restored node, and continues there.
    pub(super) fn reload(&mut self, node: &mut RestoreNode) -> Result<(), ScenarioViolation> {
        self.workload.reload(&mut |op| node.request(op))
    }

    /// Verifies that all transactions complete. `step_compactor` lets the node's compactor make progress.
    pub(super) fn finish(
        &mut self,
        node: &mut RestoreNode,
        mut step_compactor: impl FnMut(&mut RestoreNode) -> Result<(), ScenarioViolation>,
    ) -> Result<(), ScenarioViolation> {
        let until_us = node.now_us + SETTLE_US_MAX;
        while let Some(work) = self.workload.unfinished_work() {
            if node.now_us >= until_us {
                return Err(violation!("after the last restore, {work}"));
            }
            (0..10).try_for_each(|_| self.step(node, false))?;
            step_compactor(node)?;
        }
        self.workload.verify(&mut |op| node.request(op))
    }

    fn step(&mut self, node: &mut RestoreNode, is_running: bool) -> Result<(), ScenarioViolation> {
        for (call, op) in self.workload.poll(node.now_us, is_running) {
            self.calls.insert(node.send(op)?, call);
        }
        node.run_for(POLL_US)?;
        for (token, reply) in node.take_replies() {
            self.workload.on_reply(self.calls.remove(&token).expect("a request gets one reply"), reply)?;
        }
        Ok(())
    }
}

/// The time in which the clients must finish. Compaction waits for uploads and catalogs.
const SETTLE_US_MAX: u64 = 120_000_000;
