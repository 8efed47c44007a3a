//! The end of the transactions that a restore or a recovery has left open
//! (docs/contributors/design/recovery.md#rewinds).
//!
//! Both rewind the history of Raft groups. A partition can then have lost the marker or some records of a transaction,
//! and a coordinator its record of one. After each rewind, the leader of group 0 therefore makes a pass over each
//! basin that has topics. The registry then records the rewinds, with the report for `millrace cluster recover`.
//!
//! Every step can be repeated, so an attempt that fails is simply made again.

mod basin_pass;
mod partitions;

use std::collections::{BTreeSet, VecDeque};

use model::kafka::ErrorCode;
use model::lineage::restores_between;
use model::{Failure, GroupId, Routes};
use registry::{AbortedPart, RegistryRequest, RewindReport};
use replication::control::ClusterMap;

use self::basin_pass::{BasinPass, BasinStep};
pub use self::partitions::{BasinPartitions, Partition};
use crate::event::{Op, Reply};

/// The task of one node. It works only while that node leads group 0.
pub struct RewindTask {
    routes: Routes,
    /// The rewinds in progress, and the time at which this node first saw them, in Unix milliseconds.
    seen: Option<(Vec<u64>, u64)>,
    /// The parts that all attempts since the last report have aborted.
    aborted: BTreeSet<AbortedPart>,
    attempt: Attempt,
}

/// A request of the task. Each needs one call of [`RewindTask::on_reply`], even on a timeout.
#[derive(Debug)]
pub struct RewindRequest {
    /// The context of the reply.
    pub ticket: RewindTicket,
    /// The operation.
    pub op: Op,
    /// True if the request must go to this node's replica. Otherwise it goes to the leader of its group.
    pub is_local: bool,
}

/// The context of a [`RewindRequest`].
#[derive(Debug)]
pub struct RewindTicket(Step);

#[derive(Debug)]
enum Step {
    Basin(Box<BasinStep>),
    Record,
}

#[derive(Default)]
struct Attempt {
    /// The basins that remain. The first one is in progress.
    passes: VecDeque<BasinPass>,
    /// The value for [`RewindReport::rewinds`], until the report is sent.
    rewinds: Option<Vec<u64>>,
    /// The first failure. The other basins still get their passes, but no report follows.
    failure: Option<ErrorCode>,
}

impl RewindTask {
    /// Returns a task that has seen no rewind.
    #[must_use]
    pub fn new(routes: Routes) -> Self {
        Self { routes, seen: None, aborted: BTreeSet::new(), attempt: Attempt::default() }
    }

    /// Looks for rewinds that `handled` lacks, and returns the value for [`RewindReport::rewinds`] if there are any.
    ///
    /// `term` is the term in which this node leads group 0, if it does. `now_ms` is in Unix milliseconds.
    pub fn observe(
        &mut self,
        now_ms: u64,
        term: Option<u64>,
        map: &ClusterMap,
        handled: &RewindReport,
    ) -> Option<Vec<u64>> {
        let unhandled = term.and_then(|term| current_rewinds(term, map)).filter(|rewinds| *rewinds != handled.rewinds);
        self.seen.take_if(|(earlier, _)| Some(&*earlier) != unhandled.as_ref());
        let rewinds = unhandled?;
        self.seen.get_or_insert_with(|| (rewinds.clone(), now_ms));
        Some(rewinds)
    }

    /// Starts an attempt for the rewinds that [`Self::observe`] has returned. No request may be in flight.
    ///
    /// `handled` and `basins` must include everything that group 0 had committed at that time.
    pub fn begin(&mut self, handled: &RewindReport, basins: Vec<BasinPartitions>) {
        self.attempt = Attempt::default();
        let Some((rewinds, seen_ms)) = self.seen.clone().filter(|(rewinds, _)| *rewinds != handled.rewinds) else {
            return;
        };
        let changed = (0..).zip(&rewinds).filter(|(group, rewind)| **rewind != handled.rewind_of(*group));
        let rewound: BTreeSet<_> = changed.map(|(group, _)| GroupId(group)).collect();
        let pass = |basin| BasinPass::new(basin, self.routes.clone(), rewound.clone(), seen_ms);
        let passes = basins.into_iter().map(pass).collect();
        self.attempt = Attempt { passes, rewinds: Some(rewinds), failure: None };
    }

    /// Returns the next request that may be sent now. The attempt has ended if there is none, and none is in flight.
    pub fn next_request(&mut self) -> Option<RewindRequest> {
        while let Some(pass) = self.attempt.passes.front_mut() {
            if let Some((step, op)) = pass.next_request() {
                let is_local = step.is_local();
                return Some(RewindRequest { ticket: RewindTicket(Step::Basin(Box::new(step))), op, is_local });
            }
            if !pass.is_idle() {
                return None;
            }
            self.attempt.failure = self.attempt.failure.or(pass.failure());
            self.attempt.passes.pop_front();
        }
        let rewinds = self.attempt.rewinds.take().filter(|_| self.attempt.failure.is_none())?;
        let aborted = self.aborted.iter().take(RewindReport::LISTED_MAX).cloned().collect();
        let report = RewindReport { rewinds, aborted, aborted_count: self.aborted.len() as u64 };
        let op = Op::registry(RegistryRequest::RecordRewinds(report));
        Some(RewindRequest { ticket: RewindTicket(Step::Record), op, is_local: false })
    }

    /// Handles the result of a request. Returns the parts that it has aborted without their coordinator's decision.
    pub fn on_reply(&mut self, ticket: RewindTicket, result: Result<Reply, Failure>) -> Vec<AbortedPart> {
        let parts = match (ticket.0, result) {
            (Step::Basin(step), result) => {
                self.attempt.passes.front_mut().expect("a pass ends after its last reply").on_reply(*step, result)
            }
            (Step::Record, Ok(_)) => {
                self.aborted.clear();
                self.seen = None;
                Vec::new()
            }
            (Step::Record, Err(failure)) => {
                self.attempt.failure = Some(ErrorCode::for_coordinator(&failure));
                Vec::new()
            }
        };
        for part in &parts {
            self.aborted.remove(&AbortedPart { first_offset: None, ..part.clone() });
            self.aborted.insert(part.clone());
        }
        parts
    }

    /// Returns the reason why the attempt that has just ended must be repeated, if it must.
    #[must_use]
    pub const fn failure(&self) -> Option<ErrorCode> {
        self.attempt.failure
    }
}

/// Returns the value for [`RewindReport::rewinds`] in a term of group 0, or `None` while a recovery is pending.
#[must_use]
pub fn current_rewinds(term: u64, map: &ClusterMap) -> Option<Vec<u64>> {
    if map.groups().any(|group| group.pending_recovery().is_some()) {
        return None;
    }
    let recoveries = map.groups().skip(1).map(|group| group.assignment.recovery.map_or(0, |order| order.term));
    let mut rewinds: Vec<u64> = std::iter::once(restores_between(0, term)).chain(recoveries).collect();
    while rewinds.pop_if(|last| *last == 0).is_some() {}
    Some(rewinds)
}

/// The interval at which the leader of group 0 looks for new rewinds.
pub const CHECK_INTERVAL_MS: u64 = 500;
/// The pause after an attempt for which a group or a storage class was unavailable.
pub const RETRY_INTERVAL_MS: u64 = 2_000;
