//! Linearizability check of one stream, in O(n log n) for n operations and records read.
//!
//! Acks and reads reveal the position of each append. Unlike for a register or a queue, the order of appends is
//! therefore known and no search is needed. Each operation that observes the stream's length belongs between two
//! appends in that order. The history is linearizable if no operation is ordered after one that started after it ended,
//! which a single sweep over time decides.
//!
//! The checker accepts every linearizable history. It can miss a violation where the history is ambiguous:
//!
//! - Indefinite appends whose records were never read may be in any gap that fits. The checker verifies that their
//!   sizes can add up to the total size of all gaps, for up to 127 records. It does not search for an assignment to
//!   individual gaps, or check their fencing tokens.
//! - If such an append sets a token, every operation that depends on that token is accepted.
//! - A read that stops at a limit without reporting a tail is no evidence that later records are absent.
//! - A trim may have no effect, and trimmed records may reappear, because S2 guarantees no timing for trims.
//!
//! A final read of the whole stream, after the last append, removes the first two ambiguities.

use std::ops::AddAssign;

use super::fences::Fences;
use super::slots::RecordSlots;
use super::sweep::TimeSweep;
use super::violation::{HistoryRule, HistoryViolation};
use super::{Op, Outcome, StreamHistory};

/// Statistics of a valid history.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct HistorySummary {
    /// Number of operations.
    pub operations: u64,
    /// Known length of the stream.
    pub records: u64,
    /// Number of records returned by reads, counting repeats.
    pub records_read: u64,
    /// Number of indefinite appends that were found in the stream.
    pub unknown_found: u64,
    /// Number of indefinite appends that no reader saw.
    pub unknown_unseen: u64,
}

impl AddAssign for HistorySummary {
    fn add_assign(&mut self, other: Self) {
        self.operations += other.operations;
        self.records += other.records;
        self.records_read += other.records_read;
        self.unknown_found += other.unknown_found;
        self.unknown_unseen += other.unknown_unseen;
    }
}

/// Checks the history of one stream.
///
/// # Errors
///
/// Returns the first violation found.
pub fn check(history: &StreamHistory) -> Result<HistorySummary, Box<HistoryViolation>> {
    let slots = RecordSlots::build(history)?;
    let fences = Fences::build(history, &slots);
    let sweep = TimeSweep::new(history, &slots, &fences);
    check_fencing_tokens(history, &slots, &fences, &sweep)?;
    let records = sweep.run()?;
    let mut summary = HistorySummary { operations: history.ops().len() as u64, records, ..HistorySummary::default() };
    for op in history.ops() {
        if let Some(Outcome::Read(result)) = op.outcome() {
            summary.records_read += result.records.len() as u64;
        }
        if op.possible_append().is_some() && op.ack().is_none() {
            match slots.start(op.id) {
                Some(_) => summary.unknown_found += 1,
                None => summary.unknown_unseen += 1,
            }
        }
    }
    Ok(summary)
}

/// Checks that every stored append with a fencing condition follows a command that set its token.
fn check_fencing_tokens(
    history: &StreamHistory,
    slots: &RecordSlots<'_>,
    fences: &Fences<'_>,
    sweep: &TimeSweep<'_>,
) -> Result<(), Box<HistoryViolation>> {
    for op in history.ops() {
        let Some(expected) = op.possible_append().and_then(|append| append.fencing_token.as_deref()) else {
            continue;
        };
        let Some(start) = slots.start(op.id) else { continue };
        let active = fences.at(start);
        let is_hidden = sweep.unknown(active.since, start) > 0 && fences.may_be_set(expected, u64::MAX);
        if active.token != expected && !is_hidden {
            let message = format!(
                "an append starts at {start}, but it expected a different token than the active {:?}",
                active.token
            );
            let fence = active.set_by.map(|fence| history.op(fence));
            return Err(HistoryViolation::new(HistoryRule::FencingHolds, message, fence.into_iter().chain([op])));
        }
    }
    Ok(())
}

impl Op {
    /// Returns the finish time, or `u64::MAX` if the operation never finished.
    pub(super) fn ended(&self) -> u64 {
        self.finished.as_ref().map_or(u64::MAX, |(at, _)| *at)
    }
}
