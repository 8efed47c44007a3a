//! Real-time check by a sweep over all starts and finishes.
//!
//! Each observed length must lie between the length known when the operation started and the greatest length possible
//! when it ended.

use super::fences::Fences;
use super::slots::{ObservedLength, RecordSlots, observed_lengths};
use super::violation::{HistoryRule, HistoryViolation};
use super::{Append, Call, Op, OpId, Outcome, ReadResult, Rejection, StreamHistory};

/// State of the sweep: everything known at one point in time.
#[derive(Debug)]
pub(super) struct TimeSweep<'a> {
    history: &'a StreamHistory,
    slots: &'a RecordSlots<'a>,
    fences: &'a Fences<'a>,
    /// For each stream length, the conditions for reaching it.
    prefixes: Vec<Prefix>,
    /// Known lower bound on the stream's length.
    lower_bound: LowerBound,
    /// For each operation, the lower bound when it started.
    start_bounds: Vec<LowerBound>,
    /// Total records of started appends with an unknown position.
    unplaced_records: u64,
    /// Bit n is set if some subset of those appends has exactly n records. Sums beyond the last bit are assumed
    /// possible.
    unplaced_sums: u128,
    /// Highest trim point of any trim started so far.
    trim_point_max: u64,
}

/// Summary of a prefix of the stream.
#[derive(Debug, Clone, Copy, Default)]
struct Prefix {
    /// Number of records with no known append.
    unknown: u64,
    /// The latest-started append that has a record in the prefix.
    last_started: Option<OpId>,
}

/// A length that the stream has reached, and the operation that observed it.
#[derive(Debug, Clone, Copy, Default)]
struct LowerBound {
    length: u64,
    observer: Option<OpId>,
}

type Checked = Result<(), Box<HistoryViolation>>;

impl<'a> TimeSweep<'a> {
    pub(super) fn new(history: &'a StreamHistory, slots: &'a RecordSlots<'a>, fences: &'a Fences<'a>) -> Self {
        let mut prefixes = Vec::with_capacity(slots.len() + 1);
        let mut prefix = Prefix::default();
        prefixes.push(prefix);
        for seq_num in 0..slots.len() as u64 {
            match slots.owner(seq_num) {
                // Operations are numbered by their start.
                Some(owner) => prefix.last_started = prefix.last_started.max(Some(owner)),
                None => prefix.unknown += 1,
            }
            prefixes.push(prefix);
        }
        Self {
            history,
            slots,
            fences,
            prefixes,
            lower_bound: LowerBound::default(),
            start_bounds: vec![LowerBound::default(); history.ops().len()],
            unplaced_records: 0,
            unplaced_sums: 1,
            trim_point_max: 0,
        }
    }

    /// Returns the number of records in `start..end` with no known append. Both bounds must be within the stream.
    pub(super) fn unknown(&self, start: u64, end: u64) -> u64 {
        let at = |length: u64| self.prefix(length).map_or(0, |prefix| prefix.unknown);
        at(end) - at(start)
    }

    fn prefix(&self, length: u64) -> Option<Prefix> {
        self.prefixes.get(usize::try_from(length).ok()?).copied()
    }

    /// Processes all starts and finishes, and returns the final known length of the stream.
    pub(super) fn run(mut self) -> Result<u64, Box<HistoryViolation>> {
        let history = self.history;
        let mut times: Vec<Option<(OpId, bool)>> = vec![None; usize::try_from(history.now).expect("fits memory")];
        for op in history.ops() {
            times[usize::try_from(op.started).expect("less than the history's clock")] = Some((op.id, true));
            if let Some((at, _)) = &op.finished {
                times[usize::try_from(*at).expect("less than the history's clock")] = Some((op.id, false));
            }
        }
        for (id, is_start) in times.into_iter().flatten() {
            let op = history.op(id);
            match &op.finished {
                _ if is_start => self.start(op),
                Some((_, outcome)) => self.finish(op, outcome)?,
                None => unreachable!("only finished operations have a finish time"),
            }
        }
        Ok(self.lower_bound.length)
    }

    fn start(&mut self, op: &Op) {
        self.start_bounds[op.id.index()] = self.lower_bound;
        let Some(append) = op.possible_append() else { return };
        let start = self.slots.start(op.id);
        if let Some(seq_num) = append.trims_to {
            // A trim never removes records after its own.
            let end = start.map_or(u64::MAX, |start| start + append.len());
            self.trim_point_max = self.trim_point_max.max(seq_num.min(end));
        }
        match start {
            None if self.slots.can_fit(append) => {
                self.unplaced_records += append.len();
                let shift = u32::try_from(append.len()).unwrap_or(u32::MAX);
                self.unplaced_sums |= self.unplaced_sums.checked_shl(shift).unwrap_or(0);
            }
            None => {}
            // `check_length_possible` rejects any length that depends on an append that has not started.
            Some(start) => assert!(
                start >= self.lower_bound.length,
                "an append cannot be placed below a length known before it started"
            ),
        }
    }

    fn finish(&mut self, op: &'a Op, outcome: &'a Outcome) -> Checked {
        match (&op.call, outcome) {
            (Call::Append(append), Outcome::Rejected(rejection)) => self.check_rejection(op, append, rejection)?,
            (Call::Read { from }, Outcome::Read(result)) => self.check_read(op, *from, result)?,
            (Call::Append(_), Outcome::Appended(_) | Outcome::Unknown)
            | (Call::CheckTail, Outcome::Tail(_) | Outcome::Failed)
            | (Call::Read { .. }, Outcome::Failed) => {}
            (call, outcome) => unreachable!("{call} does not end as {outcome}"),
        }
        for length in observed_lengths(outcome) {
            self.check_length(op, length)?;
        }
        Ok(())
    }

    /// Checks a length that `op` observed against the lower bound at its start and the possible lengths at its end.
    fn check_length(&mut self, op: &'a Op, length: ObservedLength) -> Checked {
        let is_rejection = matches!(op.outcome(), Some(Outcome::Rejected(_)));
        let rule = |rule| if is_rejection { HistoryRule::RejectionIsJustified } else { rule };
        let low = self.start_bounds[op.id.index()];
        let reached = match length {
            ObservedLength::AtLeast(length) => {
                self.check_length_possible(op, length, rule(HistoryRule::NoPhantom))?;
                // Batches are atomic, so one visible record implies the whole batch.
                self.slots.spans(length).and_then(|id| self.end(id)).unwrap_or(length)
            }
            ObservedLength::Exactly(length) if length < low.length => {
                let message = format!("a tail of {length} was reported, but {} was already known", low.length);
                return Err(self.lower_bound_violation(rule(HistoryRule::TailNotBelow), message, low, op));
            }
            ObservedLength::Exactly(length) => {
                self.check_length_possible(op, length, rule(HistoryRule::TailNotAbove))?;
                if let Some(batch) = self.slots.spans(length) {
                    let message = format!("a tail of {length} is in the middle of a batch");
                    return Err(HistoryViolation::new(HistoryRule::Atomic, message, [self.history.op(batch), op]));
                }
                self.check_gaps_fillable(op, length, rule(HistoryRule::TailNotAbove))?;
                length
            }
        };
        if reached > self.lower_bound.length {
            self.lower_bound = LowerBound { length: reached, observer: Some(op.id) };
        }
        Ok(())
    }

    /// Checks that all appends needed to reach `length` had started when `op` ended.
    fn check_length_possible(&self, op: &Op, length: u64, rule: HistoryRule) -> Checked {
        let Some(prefix) = self.prefix(length) else {
            let sent = self.slots.len();
            let message =
                format!("a tail of at least {length} was reported, but only {sent} records were sent in total");
            return Err(HistoryViolation::new(rule, message, [op]));
        };
        if let Some(later) = prefix.last_started.map(|id| self.history.op(id))
            && later.started > op.ended()
        {
            let rule = if op.ack().is_some() { HistoryRule::RealTimeOrder } else { rule };
            let message = format!("a tail of at least {length} was reported before an append below it was sent");
            return Err(HistoryViolation::new(rule, message, [op, later]));
        }
        if prefix.unknown > self.unplaced_records {
            let message = format!(
                "a tail of at least {length} was reported, but {} records below it have no known append and \
                 only {} records were in flight",
                prefix.unknown, self.unplaced_records
            );
            return Err(HistoryViolation::new(rule, message, [op]));
        }
        Ok(())
    }

    /// Checks that whole batches can add up to the number of unattributed records below an exact length.
    fn check_gaps_fillable(&self, op: &Op, length: u64, rule: HistoryRule) -> Checked {
        let unknown = self.prefix(length).map_or(0, |prefix| prefix.unknown);
        let is_sum =
            self.unplaced_sums.checked_shr(u32::try_from(unknown).unwrap_or(u32::MAX)).is_none_or(|sums| sums & 1 == 1);
        if is_sum {
            return Ok(());
        }
        let message = format!(
            "a tail of {length} was reported, but {unknown} records below it have no known append and no set of \
             in-flight batches adds up to that number"
        );
        Err(HistoryViolation::new(rule, message, [op]))
    }

    /// Checks that a read skipped only records that may have been trimmed when it ended.
    fn check_read(&self, op: &Op, from: u64, result: &ReadResult) -> Checked {
        let mut next = from;
        for record in &result.records {
            let seq_num = record.seq_num;
            if seq_num < next || (seq_num > next && seq_num > self.trim_point_max) {
                let message = format!("a read returned record {seq_num} where {next} was expected");
                return Err(HistoryViolation::new(HistoryRule::ReadWithoutGaps, message, [op]));
            }
            next = seq_num + 1;
        }
        match result.tail {
            Some(tail) if !result.records.is_empty() && tail < next => {
                let message = format!("a read returned record {} and a tail of {tail}", next - 1);
                Err(HistoryViolation::new(HistoryRule::TailNotBelow, message, [op]))
            }
            Some(tail) if result.records.is_empty() && from < tail && tail > self.trim_point_max => {
                let message = format!("a read from {from} returned nothing and a tail of {tail}");
                Err(HistoryViolation::new(HistoryRule::ReadWithoutGaps, message, [op]))
            }
            Some(_) | None => Ok(()),
        }
    }

    fn check_rejection(&mut self, op: &'a Op, append: &Append, rejection: &Rejection) -> Checked {
        match rejection {
            Rejection::Other(_) => Ok(()),
            Rejection::SeqNumMismatch { actual } => match append.match_seq_num {
                Some(expected) if expected != *actual => Ok(()),
                Some(_) | None => {
                    let message =
                        format!("rejected because the tail is {actual}, which does not violate the append's condition");
                    Err(HistoryViolation::new(HistoryRule::RejectionIsJustified, message, [op]))
                }
            },
            Rejection::FencingTokenMismatch { actual } => match append.fencing_token.as_ref() {
                Some(expected) if expected != actual => self.check_token_was_active(op, actual),
                Some(_) | None => {
                    let message = format!(
                        "rejected because the token is {actual:?}, which does not violate the append's condition"
                    );
                    Err(HistoryViolation::new(HistoryRule::RejectionIsJustified, message, [op]))
                }
            },
        }
    }

    /// Checks that `token`, which was reported to `op`, was active at some length that the stream had during `op`.
    fn check_token_was_active(&mut self, op: &'a Op, token: &str) -> Checked {
        if self.fences.may_be_set(token, op.ended()) {
            return Ok(());
        }
        let low = self.start_bounds[op.id.index()];
        let started = |id: OpId| self.history.op(id).started;
        let possible = self.prefixes.partition_point(|p| p.last_started.is_none_or(|id| started(id) < op.ended()));
        // The empty prefix is always possible.
        let high = possible as u64 - 1;
        let Some(length) = self.fences.first_active(token, low.length, high) else {
            let known = self.fences.at(low.length).set_by.map(|fence| self.history.op(fence));
            let observer = low.observer.map(|observer| self.history.op(observer));
            let message =
                format!("rejected because the token is {token:?}, which was never active during the operation");
            return Err(HistoryViolation::new(
                HistoryRule::RejectionIsJustified,
                message,
                known.into_iter().chain(observer).chain([op]),
            ));
        };
        // The rejection is sent only after the token's fence command is durable.
        if length > self.lower_bound.length {
            self.lower_bound = LowerBound { length, observer: Some(op.id) };
        }
        Ok(())
    }

    fn end(&self, append: OpId) -> Option<u64> {
        let start = self.slots.start(append)?;
        Some(start + self.history.op(append).possible_append()?.len())
    }

    fn lower_bound_violation(
        &self,
        rule: HistoryRule,
        message: String,
        lower_bound: LowerBound,
        op: &Op,
    ) -> Box<HistoryViolation> {
        let observer = lower_bound.observer.map(|observer| self.history.op(observer));
        HistoryViolation::new(rule, message, observer.into_iter().chain([op]))
    }
}
