//! The clients of compacted partitions, and the real compactors of each shard.

use std::collections::BTreeMap;

use engine::compaction::{Compactor, PassError, Progress};
use engine::event::{BasinInfo, Op, PassFilter, Reply};
use model::config::CompactionConfig;
use model::{Failure, GroupId, Routes};

use super::compacted::{CompactedHistory, CompactedRead};
use crate::rewind::Rewind;
use crate::rng::Rng;
use crate::violation::{ScenarioViolation, violation};

/// The compacted partitions of a run with their clients, and the compactors.
pub(crate) struct CompactionWorkload {
    rng: Rng,
    partitions: Vec<Partition>,
    compactors: BTreeMap<CompactorId, ShardCompactor>,
    /// The time of the latest poll, plus one interval. No reply has arrived later than this.
    now_us: u64,
    last_request: u64,
    pub(crate) passes_count: u64,
}

/// The context of a request.
#[derive(Debug, Clone, Copy)]
pub(crate) enum CompactionCall {
    /// A batch for a partition, with its first offset.
    Write(usize, u64),
    Read(usize, CompactedRead),
    /// A probe after a rewind, with the time at which it was sent.
    Probe(usize, u64),
    /// A request of a compactor, with its number.
    Compactor(CompactorId, u64),
    Trim,
}

/// A shard, and one of its two compactors.
type CompactorId = (usize, PassFilter);

struct Partition {
    history: CompactedHistory,
    /// The time of the next batch, or of the retry of the current one.
    write_at_us: u64,
    /// The offset that the reader of the whole partition has reached, and whether it has found a superseded record.
    sweep: (u64, bool),
    /// The number of consecutive complete sweeps that found no superseded record, since the last write.
    clean_sweeps: u32,
    /// The number of writes and probes without a reply.
    in_flight: usize,
    /// The replies to reads and probes from before this time are from another history.
    valid_from_us: u64,
}

#[derive(Default)]
struct ShardCompactor {
    round: Option<Compactor>,
    /// The number of the request in flight.
    awaited: Option<u64>,
    /// The time of the next request, or the time at which the request in flight is given up.
    due_us: u64,
}

impl CompactionWorkload {
    pub(crate) fn new(seed: u64, routes: &Routes, basin: &BasinInfo) -> Self {
        let partition = |(index, min_lag_ms)| {
            let config =
                CompactionConfig { min_lag_ms, tombstone_retention_ms: TOMBSTONE_RETENTION_MS, ..eager_config() };
            let history = CompactedHistory::new(routes, basin, index, config);
            Partition { history, write_at_us: 0, sweep: (0, false), clean_sweeps: 0, in_flight: 0, valid_from_us: 0 }
        };
        let partitions = [0, MIN_LAG_MS].into_iter().enumerate().map(partition).collect();
        let rng = Rng::new(seed ^ 0x636f_6d70);
        Self { rng, partitions, compactors: BTreeMap::new(), now_us: 0, last_request: 0, passes_count: 0 }
    }

    pub(crate) fn setup_ops(&self) -> impl Iterator<Item = Op> {
        self.partitions.iter().map(|partition| partition.history.create_op())
    }

    /// Returns the requests of the clients. Unless `is_running`, they start no new batch.
    pub(crate) fn poll(&mut self, now_us: u64, is_running: bool) -> Vec<(CompactionCall, Op)> {
        self.now_us = now_us + super::POLL_US;
        let rng = &mut self.rng;
        let mut requests = Vec::new();
        for (at, partition) in self.partitions.iter_mut().enumerate() {
            let Partition { history, write_at_us, sweep, clean_sweeps, in_flight, .. } = partition;
            if history.is_probing() {
                if *in_flight == 0 && now_us >= *write_at_us {
                    requests.extend(history.probe_op().map(|op| (CompactionCall::Probe(at, now_us), op)));
                    *write_at_us = now_us + WRITE_PAUSE_US;
                    *in_flight += 1;
                }
                continue;
            }
            if now_us >= *write_at_us && (is_running || !history.is_idle()) {
                let (first, op) = history.write(now_us, rng);
                requests.push((CompactionCall::Write(at, first), op));
                *write_at_us = now_us + WRITE_TIMEOUT_US;
                *clean_sweeps = 0;
                *in_flight += 1;
            }
            if rng.one_in(20) {
                let (call, op) = history.read(now_us, if rng.one_in(3) { history.random_offset(rng) } else { sweep.0 });
                requests.push((CompactionCall::Read(at, call), op));
            }
            if is_running && rng.one_in(2_000) {
                requests.push((CompactionCall::Trim, history.trim_op(rng)));
            }
        }
        requests
    }

    /// Returns the next request of one of the compactors of a shard, if one is due.
    pub(crate) fn poll_compactor(
        &mut self,
        now_us: u64,
        shard: usize,
        is_running: bool,
    ) -> Option<(CompactionCall, Op)> {
        let filter = self.rng.pick(&[PassFilter::All, PassFilter::Short]);
        let compactor = self.compactors.entry((shard, filter)).or_default();
        if now_us < compactor.due_us {
            return None;
        }
        if compactor.awaited.is_some() || (is_running && self.rng.one_in(60)) {
            // The job is dropped in the middle of its round, as after a panic.
            compactor.round = None;
        }
        let op = compactor.round.get_or_insert_with(|| random_compactor(&mut self.rng, filter)).request();
        self.last_request += 1;
        compactor.awaited = Some(self.last_request);
        compactor.due_us = now_us + COMPACTOR_TIMEOUT_US;
        Some((CompactionCall::Compactor((shard, filter), self.last_request), op))
    }

    pub(crate) fn on_reply(&mut self, call: CompactionCall, reply: Reply) -> Result<(), ScenarioViolation> {
        match call {
            CompactionCall::Write(at, first) => {
                let Partition { history, write_at_us, in_flight, .. } = &mut self.partitions[at];
                *in_flight -= 1;
                if !history.is_probing() {
                    history.on_written(first, &reply)?;
                }
                *write_at_us = self.now_us + self.rng.delay_us(WRITE_PAUSE_US);
            }
            CompactionCall::Probe(at, sent_us) => {
                let Partition { history, in_flight, valid_from_us, .. } = &mut self.partitions[at];
                *in_flight -= 1;
                if sent_us >= *valid_from_us {
                    history.on_probed(reply)?;
                }
            }
            CompactionCall::Read(at, call) if call.sent_us < self.partitions[at].valid_from_us => {}
            CompactionCall::Read(at, call) => {
                let Partition { history, sweep, clean_sweeps, .. } = &mut self.partitions[at];
                let outcome = history.on_read(self.now_us, call, reply)?.filter(|_| call.from == sweep.0);
                let Some(outcome) = outcome else { return Ok(()) };
                let has_superseded = sweep.1 || outcome.has_superseded;
                *sweep = outcome.next.map_or((0, false), |next| (next, has_superseded));
                if outcome.next.is_none() {
                    *clean_sweeps = if has_superseded { 0 } else { *clean_sweeps + 1 };
                }
            }
            CompactionCall::Compactor(id, number) => return self.on_compactor_reply(id, number, reply),
            CompactionCall::Trim => {}
        }
        Ok(())
    }

    pub(crate) fn mark(&mut self, written_index: &impl Fn(GroupId) -> u64) {
        self.partitions.iter_mut().for_each(|partition| partition.history.mark(written_index));
    }

    pub(crate) fn rewind(&mut self, rewind: Rewind) {
        for partition in self.partitions.iter_mut().filter(|it| it.history.target.group == rewind.group) {
            partition.history.rewind(rewind);
            partition.sweep = (0, false);
            partition.clean_sweeps = 0;
            partition.valid_from_us = self.now_us;
        }
    }

    /// Returns true if every batch is acknowledged and every superseded record is removed.
    pub(crate) fn is_settled(&self) -> bool {
        // The first sweep may have started before the last write.
        self.partitions.iter().all(|partition| partition.history.is_idle() && partition.clean_sweeps >= 2)
    }

    pub(crate) fn verify(
        &mut self,
        send: &mut impl FnMut(Op) -> Result<Reply, ScenarioViolation>,
    ) -> Result<(), ScenarioViolation> {
        // The clients have stopped, so the time is unknown, and every tombstone may have expired.
        self.partitions.iter_mut().try_for_each(|partition| partition.history.verify(u64::MAX, send))
    }

    pub(crate) fn removed_count(&self) -> u64 {
        self.partitions.iter().map(|partition| partition.history.removed_count).sum()
    }

    fn on_compactor_reply(&mut self, id: CompactorId, number: u64, reply: Reply) -> Result<(), ScenarioViolation> {
        let compactor = self.compactors.entry(id).or_default();
        let is_awaited = compactor.awaited.take_if(|awaited| *awaited == number).is_some();
        let Some(round) = compactor.round.as_mut().filter(|_| is_awaited) else { return Ok(()) };
        let (progress, is_rewritten) = advance(round, reply)?;
        self.passes_count += u64::from(is_rewritten);
        compactor.round.take_if(|_| progress == Progress::Done);
        compactor.due_us = match progress {
            Progress::Continue => 0,
            Progress::RetryAfterMs(delay_ms) => self.now_us + u64::from(delay_ms) * 1000,
            Progress::Done => self.now_us + self.rng.delay_us(ROUND_PAUSE_US),
        };
        Ok(())
    }
}

/// Returns settings under which every dirty record is due.
pub(crate) fn eager_config() -> CompactionConfig {
    CompactionConfig { min_dirty_ratio: 0, min_dirty_bytes: 0, ..CompactionConfig::default() }
}

/// Returns a compactor that may need windows, and that writes small, large or no parts.
pub(crate) fn random_compactor(rng: &mut Rng, filter: PassFilter) -> Compactor {
    let mut compactor = Compactor::new([3; 16], rng.pick(&[4 << 10, 1 << 20, 1 << 20]), filter);
    compactor.allow_parts(rng.pick(&[1, 1, 20_000, u64::MAX]));
    compactor
}

/// Passes a reply to a compactor. Also returns whether a pass has written a complete base.
///
/// # Errors
/// If a pass failed for a reason that no injected fault explains.
pub(crate) fn advance(compactor: &mut Compactor, reply: Reply) -> Result<(Progress, bool), ScenarioViolation> {
    let progress = compactor.on_reply(reply);
    match compactor.take_report().map(|report| (report.stream, report.result)) {
        None | Some((_, Err(PassError::Shard(Failure::Unavailable(_) | Failure::Corrupt(_))))) => Ok((progress, false)),
        Some((_, Ok(_))) => Ok((progress, true)),
        Some((stream, Err(error))) => Err(violation!("a pass over {stream} failed: {error}")),
    }
}

const TOMBSTONE_RETENTION_MS: u64 = 8_000;
const MIN_LAG_MS: u64 = 3_000;
/// The mean pause between two batches of a partition.
const WRITE_PAUSE_US: u64 = 30_000;
const WRITE_TIMEOUT_US: u64 = 1_000_000;
/// The mean pause between two rounds of a compactor.
const ROUND_PAUSE_US: u64 = 1_400_000;
const COMPACTOR_TIMEOUT_US: u64 = 5_000_000;
