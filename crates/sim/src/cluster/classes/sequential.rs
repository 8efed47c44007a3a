//! Standard streams in the restore scenario: the workload of [`super::in_cluster`], one operation at a time.
//!
//! The scenario's node holds the claims, and can be restored from the tier after any operation. The journal of the
//! Standard shard survives that, so no stream may be hidden or lose a record.

use engine::event::{Op, ReadStart, Reply};
use model::config::BasinConfig;
use model::{Failure, FeatureLevel, Holder, Routes};

use super::clients::{ClientOpKind, basin_name};
use super::{CLIENTS, ClassSim, QUIESCE_US};
use crate::violation::{ScenarioViolation, violation};

/// A Standard shard with faults of its own, and one client.
pub(crate) struct SequentialStandardStreams {
    sim: ClassSim,
}

/// Sends a request to the node that holds the claims, and returns its reply.
type Serve<'a> = &'a mut dyn FnMut(Op) -> Result<Reply, ScenarioViolation>;

impl SequentialStandardStreams {
    /// Creates the basin, and starts the Standard shard.
    pub(crate) fn start(seed: u64, routes: Routes, serve: Serve<'_>) -> Result<Self, ScenarioViolation> {
        let reply =
            serve(Op::EnsureBasin { basin: basin_name(), config: BasinConfig::default(), holder: Holder::ANONYMOUS })?;
        let Reply::Basin(info, _) = reply else { return Err(violation!("unexpected reply to EnsureBasin: {reply:?}")) };
        let mut sim = ClassSim::without_name_shard(seed, routes, info.id, FeatureLevel::LATEST)?;
        sim.start_load();
        // Only the faults continue.
        sim.has_load = false;
        Ok(Self { sim })
    }

    /// Performs one random operation.
    pub(crate) fn act(&mut self, serve: Serve<'_>) -> Result<(), ScenarioViolation> {
        self.sim.run_for(PAUSE_US)?;
        self.sim.act_in_cluster(CLIENTS);
        self.await_result(serve).map(drop)
    }

    /// Reads every stream, and verifies the history of every name.
    pub(crate) fn verify(&mut self, serve: Serve<'_>) -> Result<(), ScenarioViolation> {
        for name in self.sim.link().names() {
            self.read_all(name, serve)?;
        }
        self.sim.names.verify()
    }

    /// Returns the number of acknowledged appends.
    pub(crate) const fn acks_count(&self) -> u64 {
        self.sim.counts.acks
    }

    fn read_all(&mut self, name: usize, serve: Serve<'_>) -> Result<(), ScenarioViolation> {
        let mut from = 0;
        for _ in 0..READS_MAX {
            // A hint would lead to the stream without its claim.
            self.sim.clients[CLIENTS].hints.clear();
            self.sim.start_op(CLIENTS, name, ClientOpKind::Read(ReadStart::SeqNum(from)));
            match self.await_result(serve)? {
                Ok(Reply::Read(read)) if read.next_seq_num < read.tail.seq_num => from = read.next_seq_num,
                Err(Failure::Unavailable(_)) => self.sim.run_for(PAUSE_US)?,
                Ok(_) | Err(_) => return Ok(()),
            }
        }
        Err(violation!("s{name} cannot be read to its end"))
    }

    fn await_result(&mut self, serve: Serve<'_>) -> Result<Result<Reply, Failure>, ScenarioViolation> {
        let until_us = self.sim.now_us + QUIESCE_US;
        while self.sim.now_us < until_us {
            for request in std::mem::take(&mut self.sim.link().requests) {
                let reply = serve(request.op)?;
                self.sim.schedule_reply(request.reply_to.token, reply);
            }
            self.sim.run_for(1_000)?;
            if let Some(result) = self.sim.clients[CLIENTS].result.take() {
                return Ok(result);
            }
        }
        Err(violation!("a request for a Standard stream got no reply"))
    }
}

/// The time between two operations, on the clock of the Standard shard.
const PAUSE_US: u64 = 100_000;
/// The maximum number of reads of one stream, including those that fail.
const READS_MAX: usize = 1000;
