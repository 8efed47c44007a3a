//! Real-time check by a sweep over all starts and finishes.
//!
//! Each observed length must lie between the length known when the operation started and the greatest length possible
//! when it ended.

use super::fences::Fences;
use super::slots::{Length, Slots, lengths};
use super::violation::{Rule, Violation};
use super::{Append, Call, Op, OpId, Outcome, ReadAnswer, Refusal, StreamHistory};

/// State of the sweep: everything known at one point in time.
#[derive(Debug)]
pub(super) struct Sweep<'a> {
    history: &'a StreamHistory,
    slots: &'a Slots<'a>,
    fences: &'a Fences<'a>,
    /// For each stream length, the conditions for reaching it.
    prefixes: Vec<Prefix>,
    /// Known lower bound on the stream's length.
    floor: Floor,
    /// For each operation, the lower bound when it started.
    lows: Vec<Floor>,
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
struct Floor {
    length: u64,
    told: Option<OpId>,
}

type Checked = Result<(), Box<Violation>>;

impl<'a> Sweep<'a> {
    pub(super) fn new(history: &'a StreamHistory, slots: &'a Slots<'a>, fences: &'a Fences<'a>) -> Self {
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
            floor: Floor::default(),
            lows: vec![Floor::default(); history.ops().len()],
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
    pub(super) fn run(mut self) -> Result<u64, Box<Violation>> {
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
        Ok(self.floor.length)
    }

    fn start(&mut self, op: &Op) {
        self.lows[op.id.index()] = self.floor;
        let Some(append) = op.append_that_may_be() else { return };
        let start = self.slots.start(op.id);
        if let Some(seq_num) = append.trims_to {
            // A trim never removes records after its own.
            let end = start.map_or(u64::MAX, |start| start + append.len());
            self.trim_point_max = self.trim_point_max.max(seq_num.min(end));
        }
        match start {
            None if self.slots.has_room(append) => {
                self.unplaced_records += append.len();
                let shift = u32::try_from(append.len()).unwrap_or(u32::MAX);
                self.unplaced_sums |= self.unplaced_sums.checked_shl(shift).unwrap_or(0);
            }
            None => {}
            // `check_length_possible` rejects any length that depends on an append that has not started.
            Some(start) => assert!(start >= self.floor.length, "an append cannot be placed below a length known before it started"),
        }
    }

    fn finish(&mut self, op: &'a Op, outcome: &'a Outcome) -> Checked {
        match (&op.call, outcome) {
            (Call::Append(append), Outcome::Refused(refusal)) => self.refused(op, append, refusal)?,
            (Call::Read { from }, Outcome::Read(answer)) => self.answered(op, *from, answer)?,
            (Call::Append(_), Outcome::Appended(_) | Outcome::Unknown)
            | (Call::CheckTail, Outcome::Tail(_) | Outcome::Failed)
            | (Call::Read { .. }, Outcome::Failed) => {}
            (call, outcome) => unreachable!("{call} does not end as {outcome}"),
        }
        for length in lengths(outcome) {
            self.told(op, length)?;
        }
        Ok(())
    }

    /// Checks a length that `op` observed against the lower bound at its start and the possible lengths at its end.
    fn told(&mut self, op: &'a Op, length: Length) -> Checked {
        let is_refusal = matches!(op.outcome(), Some(Outcome::Refused(_)));
        let rule = |rule| if is_refusal { Rule::RefusalIsTrue } else { rule };
        let low = self.lows[op.id.index()];
        let reached = match length {
            Length::AtLeast(length) => {
                self.can_be_so_long(op, length, rule(Rule::NoPhantom))?;
                // Batches are atomic, so one visible record implies the whole batch.
                self.slots.spans(length).and_then(|id| self.end(id)).unwrap_or(length)
            }
            Length::Exactly(length) if length < low.length => {
                let sentence = format!("a tail of {length} was reported, but {} was already known", low.length);
                return Err(self.against_floor(rule(Rule::TailNotBelow), sentence, low, op));
            }
            Length::Exactly(length) => {
                self.can_be_so_long(op, length, rule(Rule::TailNotAbove))?;
                if let Some(batch) = self.slots.spans(length) {
                    let sentence = format!("a tail of {length} is in the middle of a batch");
                    return Err(Violation::new(Rule::Atomic, sentence, [self.history.op(batch), op]));
                }
                self.holes_can_be_filled(op, length, rule(Rule::TailNotAbove))?;
                length
            }
        };
        if reached > self.floor.length {
            self.floor = Floor { length: reached, told: Some(op.id) };
        }
        Ok(())
    }

    /// Checks that all appends needed to reach `length` had started when `op` ended.
    fn can_be_so_long(&self, op: &Op, length: u64, rule: Rule) -> Checked {
        let Some(prefix) = self.prefix(length) else {
            let sent = self.slots.len();
            let sentence = format!("a tail of at least {length} was reported, but only {sent} records were sent in total");
            return Err(Violation::new(rule, sentence, [op]));
        };
        if let Some(later) = prefix.last_started.map(|id| self.history.op(id))
            && later.started > op.ended()
        {
            let rule = if op.ack().is_some() { Rule::RealTimeOrder } else { rule };
            let sentence = format!("a tail of at least {length} was reported before an append below it was sent");
            return Err(Violation::new(rule, sentence, [op, later]));
        }
        if prefix.unknown > self.unplaced_records {
            let sentence = format!(
                "a tail of at least {length} was reported, but {} records below it have no known append and \
                 only {} records were in flight",
                prefix.unknown, self.unplaced_records
            );
            return Err(Violation::new(rule, sentence, [op]));
        }
        Ok(())
    }

    /// Checks that whole batches can add up to the number of unattributed records below an exact length.
    fn holes_can_be_filled(&self, op: &Op, length: u64, rule: Rule) -> Checked {
        let unknown = self.prefix(length).map_or(0, |prefix| prefix.unknown);
        let is_sum =
            self.unplaced_sums.checked_shr(u32::try_from(unknown).unwrap_or(u32::MAX)).is_none_or(|sums| sums & 1 == 1);
        if is_sum {
            return Ok(());
        }
        let sentence = format!(
            "a tail of {length} was reported, but {unknown} records below it have no known append and no set of \
             in-flight batches adds up to that number"
        );
        Err(Violation::new(rule, sentence, [op]))
    }

    /// Checks that a read skipped only records that may have been trimmed when it ended.
    fn answered(&self, op: &Op, from: u64, answer: &ReadAnswer) -> Checked {
        let mut next = from;
        for record in &answer.records {
            let seq_num = record.seq_num;
            if seq_num < next || (seq_num > next && seq_num > self.trim_point_max) {
                let sentence = format!("a read returned record {seq_num} where {next} was expected");
                return Err(Violation::new(Rule::ReadWithoutGaps, sentence, [op]));
            }
            next = seq_num + 1;
        }
        match answer.tail {
            Some(tail) if !answer.records.is_empty() && tail < next => {
                let sentence = format!("a read returned record {} and a tail of {tail}", next - 1);
                Err(Violation::new(Rule::TailNotBelow, sentence, [op]))
            }
            Some(tail) if answer.records.is_empty() && from < tail && tail > self.trim_point_max => {
                let sentence = format!("a read from {from} returned nothing and a tail of {tail}");
                Err(Violation::new(Rule::ReadWithoutGaps, sentence, [op]))
            }
            Some(_) | None => Ok(()),
        }
    }

    fn refused(&mut self, op: &'a Op, append: &Append, refusal: &Refusal) -> Checked {
        match refusal {
            Refusal::Other(_) => Ok(()),
            Refusal::SeqNumMismatch { actual } => match append.match_seq_num {
                Some(demanded) if demanded != *actual => Ok(()),
                Some(_) | None => {
                    let sentence = format!("rejected because the tail is {actual}, which does not violate the append's condition");
                    Err(Violation::new(Rule::RefusalIsTrue, sentence, [op]))
                }
            },
            Refusal::FencingTokenMismatch { actual } => match append.fencing_token.as_ref() {
                Some(demanded) if demanded != actual => self.token_was_in_force(op, actual),
                Some(_) | None => {
                    let sentence =
                        format!("rejected because the token is {actual:?}, which does not violate the append's condition");
                    Err(Violation::new(Rule::RefusalIsTrue, sentence, [op]))
                }
            },
        }
    }

    /// Checks that `token`, which was reported to `op`, was active at some length that the stream had during `op`.
    fn token_was_in_force(&mut self, op: &'a Op, token: &str) -> Checked {
        if self.fences.may_be_set(token, op.ended()) {
            return Ok(());
        }
        let low = self.lows[op.id.index()];
        let started = |id: OpId| self.history.op(id).started;
        let possible = self.prefixes.partition_point(|p| p.last_started.is_none_or(|id| started(id) < op.ended()));
        // The empty prefix is always possible.
        let high = possible as u64 - 1;
        let Some(length) = self.fences.first_in_force(token, low.length, high) else {
            let known = self.fences.at(low.length).set_by.map(|fence| self.history.op(fence));
            let told = low.told.map(|told| self.history.op(told));
            let sentence = format!("rejected because the token is {token:?}, which was never active during the operation");
            return Err(Violation::new(Rule::RefusalIsTrue, sentence, known.into_iter().chain(told).chain([op])));
        };
        // The rejection is sent only after the token's fence command is durable.
        if length > self.floor.length {
            self.floor = Floor { length, told: Some(op.id) };
        }
        Ok(())
    }

    fn end(&self, append: OpId) -> Option<u64> {
        let start = self.slots.start(append)?;
        Some(start + self.history.op(append).append_that_may_be()?.len())
    }

    fn against_floor(&self, rule: Rule, sentence: String, floor: Floor, op: &Op) -> Box<Violation> {
        let told = floor.told.map(|told| self.history.op(told));
        Violation::new(rule, sentence, told.into_iter().chain([op]))
    }
}
