//! Reconstruction of a stream from all client observations: the record at each sequence number, and the append that
//! wrote it.

use super::bodies::BodyIndex;
use super::violation::{HistoryRule, HistoryViolation};
use super::{Append, BodyHash, Call, ObservedRecord, Op, OpId, Outcome, ReadResult, Rejection, StreamHistory};

/// The known facts about one sequence number.
#[derive(Debug, Clone, Copy, Default)]
struct RecordSlot {
    /// Body hash. Valid if `owner` or `seen_by` is set.
    body: u64,
    /// Timestamp. Valid if `seen_by` is set.
    timestamp: u64,
    /// The append that wrote the record.
    owner: Option<OpId>,
    /// The first read that returned the record.
    seen_by: Option<OpId>,
}

/// The known contents of the stream and the position of each append.
#[derive(Debug)]
pub(super) struct RecordSlots<'a> {
    history: &'a StreamHistory,
    bodies: BodyIndex,
    /// One slot per record that may exist. A stream cannot be longer than the total of all records sent.
    slots: Vec<RecordSlot>,
    /// For each operation, the sequence number of its first record, once known.
    starts: Vec<Option<u64>>,
    /// The first observation beyond all slots. It is a violation, but it explains little: a duplicated record, for
    /// example, shows up here only at the end of the stream. It is therefore reported only if no other violation is
    /// found.
    beyond: Option<Box<HistoryViolation>>,
}

type Checked<T = ()> = Result<T, Box<HistoryViolation>>;

impl<'a> RecordSlots<'a> {
    /// Places acknowledged appends at their acknowledged positions, and then indefinite appends where reads saw them.
    pub(super) fn build(history: &'a StreamHistory) -> Checked<Self> {
        let sent: usize = history.ops().iter().filter_map(Op::possible_append).map(|a| a.bodies.len()).sum();
        let mut slots = Self {
            history,
            bodies: BodyIndex::build(history),
            slots: vec![RecordSlot::default(); sent],
            starts: vec![None; history.ops().len()],
            beyond: None,
        };
        for op in history.ops() {
            if let (Call::Append(append), Some(ack)) = (op.call(), op.ack()) {
                if ack.end.checked_sub(ack.start) != Some(append.len()) || ack.tail.is_some_and(|tail| tail < ack.end) {
                    let message = format!("the ack does not match a batch of {} records", append.len());
                    return Err(HistoryViolation::new(HistoryRule::AckMatchesBatch, message, [op]));
                }
                slots.place(op, append, ack.start, op)?;
            }
        }
        for op in history.ops() {
            if let Some(Outcome::Read(result)) = op.outcome() {
                for record in &result.records {
                    slots.observe(op, *record)?;
                }
            }
        }
        slots.check_timestamps()?;
        match slots.beyond.take() {
            Some(violation) => Err(violation),
            None => Ok(slots),
        }
    }

    /// Returns the maximum number of records that can exist.
    pub(super) fn len(&self) -> usize {
        self.slots.len()
    }

    /// Returns the append that wrote this record, if known.
    pub(super) fn owner(&self, seq_num: u64) -> Option<OpId> {
        self.slots.get(usize::try_from(seq_num).ok()?)?.owner
    }

    /// Returns the first sequence number of an append, if known.
    pub(super) fn start(&self, op: OpId) -> Option<u64> {
        self.starts[op.index()]
    }

    /// Returns true if an append with an unknown position can be in the stream. With `match_seq_num`, it has only one
    /// possible position.
    pub(super) fn can_fit(&self, append: &Append) -> bool {
        let Some(start) = append.match_seq_num else { return true };
        let Some(end) = start.checked_add(append.len()).filter(|end| *end <= self.slots.len() as u64) else {
            return false;
        };
        self.slots[index(start)..index(end)]
            .iter()
            .zip(&append.bodies)
            .all(|(slot, body)| slot.owner.is_none() && (slot.seen_by.is_none() || slot.body == body.0))
    }

    /// Returns the append that has records on both sides of `boundary`, if any.
    pub(super) fn spans(&self, boundary: u64) -> Option<OpId> {
        let before = self.owner(boundary.checked_sub(1)?)?;
        (self.owner(boundary) == Some(before)).then_some(before)
    }

    /// Places `op` at `start`, as observed by `witness`.
    fn place(&mut self, op: &Op, append: &Append, start: u64, witness: &Op) -> Checked {
        if start.checked_add(append.len()).is_none_or(|end| end > self.slots.len() as u64) {
            let message = format!(
                "a batch of {} starts at {start}, but only {} records were sent in total",
                append.len(),
                self.slots.len()
            );
            self.beyond.get_or_insert_with(|| HistoryViolation::new(HistoryRule::TailNotAbove, message, [op, witness]));
            return Ok(());
        }
        if append.match_seq_num.is_some_and(|expected| expected != start) {
            let message = format!("an append starts at {start}, which differs from its match_seq_num");
            return Err(HistoryViolation::new(HistoryRule::MatchSeqNumHolds, message, [op, witness]));
        }
        self.starts[op.id.index()] = Some(start);
        for (body, seq_num) in append.bodies.iter().zip(start..) {
            let slot = &mut self.slots[index(seq_num)];
            if let Some(other) = slot.owner {
                let rule = if op.id == witness.id { HistoryRule::Disjoint } else { HistoryRule::SameContent };
                let message = format!("sequence number {seq_num} belongs to two appends");
                return Err(HistoryViolation::new(rule, message, [self.history.op(other), op, witness]));
            }
            if let Some(reader) = slot.seen_by
                && slot.body != body.0
            {
                let seen = BodyHash(slot.body);
                let message = format!("record {seq_num} was appended in a batch as {body}, but read as {seen}");
                return Err(HistoryViolation::new(
                    HistoryRule::Atomic,
                    message,
                    [self.history.op(reader), op, witness],
                ));
            }
            slot.body = body.0;
            slot.owner = Some(op.id);
        }
        Ok(())
    }

    fn observe(&mut self, reader: &Op, record: ObservedRecord) -> Checked {
        let ObservedRecord { seq_num, timestamp, body } = record;
        if seq_num >= self.slots.len() as u64 {
            let message =
                format!("record {seq_num} was read, but only {} records were sent in total", self.slots.len());
            self.beyond.get_or_insert_with(|| HistoryViolation::new(HistoryRule::NoPhantom, message, [reader]));
            return Ok(());
        }
        let slot = self.slots[index(seq_num)];
        if slot.owner.is_none() || slot.body != body.0 {
            self.find_owner(reader, record)?;
        }
        let slot = &mut self.slots[index(seq_num)];
        match (slot.seen_by, slot.owner) {
            (Some(other), _) if (slot.body, slot.timestamp) != (body.0, timestamp) => {
                let before = format!("{} with timestamp {}", BodyHash(slot.body), slot.timestamp);
                let message =
                    format!("record {seq_num} was read as {before}, and as {body} with timestamp {timestamp}");
                Err(HistoryViolation::new(HistoryRule::SameContent, message, [self.history.op(other), reader]))
            }
            (None, Some(owner)) if slot.body != body.0 => {
                let message = format!("record {seq_num} was appended as {}, but read as {body}", BodyHash(slot.body));
                Err(HistoryViolation::new(HistoryRule::SameContent, message, [self.history.op(owner), reader]))
            }
            (Some(_), _) => Ok(()),
            (None, _) => {
                *slot = RecordSlot { body: body.0, timestamp, owner: slot.owner, seen_by: Some(reader.id) };
                Ok(())
            }
        }
    }

    /// Finds the append that sent a record, and places it where the record was read. A body with several senders
    /// identifies none of them, but at least one of them must not have been rejected.
    fn find_owner(&mut self, reader: &Op, record: ObservedRecord) -> Checked {
        let ObservedRecord { seq_num, body, .. } = record;
        let finished = reader.finished.as_ref().map_or(u64::MAX, |(at, _)| *at);
        let history = self.history;
        match self.bodies.senders(body) {
            [] => {
                let message = format!("record {seq_num} was read as {body}, which no client sent");
                Err(HistoryViolation::new(HistoryRule::NoPhantom, message, [reader]))
            }
            &[sent] => {
                let sender = history.op(sent.op);
                let Some(append) = sender.possible_append() else {
                    let message = format!("record {seq_num} was read as {body}, whose append was rejected");
                    return Err(HistoryViolation::new(HistoryRule::RejectedIsAbsent, message, [sender, reader]));
                };
                if sender.started > finished {
                    let message = format!("record {seq_num} was read as {body}, which was sent only later");
                    return Err(HistoryViolation::new(HistoryRule::NoPhantom, message, [sender, reader]));
                }
                let start = seq_num.checked_sub(u64::from(sent.index_in_batch));
                match (self.starts[sent.op.index()], start) {
                    (_, None) => {
                        let message =
                            format!("record {} of a batch was read at sequence number {seq_num}", sent.index_in_batch);
                        Err(HistoryViolation::new(HistoryRule::Atomic, message, [sender, reader]))
                    }
                    (None, Some(start)) => self.place(sender, append, start, reader),
                    (Some(known), Some(start)) if known == start => Ok(()),
                    (Some(known), Some(_)) => {
                        Err(self.duplicate_violation(sender, known, sent.index_in_batch, reader, seq_num))
                    }
                }
            }
            several => {
                let senders = several.iter().map(|sent| history.op(sent.op));
                if senders.clone().any(|op| op.possible_append().is_some() && op.started < finished) {
                    return Ok(());
                }
                let message = format!("record {seq_num} was read as {body}, which was rejected or sent only later");
                Err(HistoryViolation::new(HistoryRule::RejectedIsAbsent, message, senders.chain([reader])))
            }
        }
    }

    /// Builds the violation for a record read at `seq_num` although its batch starts at `known`.
    fn duplicate_violation(
        &self,
        sender: &Op,
        known: u64,
        index_in_batch: u32,
        reader: &Op,
        seq_num: u64,
    ) -> Box<HistoryViolation> {
        let first = known + u64::from(index_in_batch);
        let other = self.slots[index(first)].seen_by.unwrap_or(sender.id);
        let message = format!("the same record has sequence numbers {first} and {seq_num}");
        HistoryViolation::new(HistoryRule::NoDuplicates, message, [sender, self.history.op(other), reader])
    }

    fn check_timestamps(&self) -> Checked {
        let seen = self.slots.iter().zip(0_u64..).filter_map(|(slot, seq_num)| {
            let reader = slot.seen_by?;
            Some((seq_num, slot.timestamp, reader))
        });
        let mut before: Option<(u64, u64, OpId)> = None;
        for (seq_num, timestamp, reader) in seen {
            if let Some((earlier, higher, other)) = before
                && higher > timestamp
            {
                let message =
                    format!("record {earlier} has timestamp {higher}, but the later record {seq_num} has {timestamp}");
                let readers = [self.history.op(other), self.history.op(reader)];
                return Err(HistoryViolation::new(HistoryRule::TimestampsNeverDecrease, message, readers));
            }
            before = Some((seq_num, timestamp, reader));
        }
        Ok(())
    }
}

/// An observation of the stream's length: exact at some instant of the operation, or a lower bound.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum ObservedLength {
    Exactly(u64),
    AtLeast(u64),
}

/// Returns the observations of the stream's length that an outcome implies.
pub(super) fn observed_lengths(outcome: &Outcome) -> impl Iterator<Item = ObservedLength> {
    let (first, second) = match outcome {
        Outcome::Appended(ack) => (Some(ObservedLength::Exactly(ack.end)), ack.tail.map(ObservedLength::Exactly)),
        Outcome::Rejected(Rejection::SeqNumMismatch { actual }) => (Some(ObservedLength::Exactly(*actual)), None),
        Outcome::Read(ReadResult { records, tail }) => {
            let end = records.last().map(|record| ObservedLength::AtLeast(record.seq_num + 1));
            (end, tail.map(ObservedLength::Exactly))
        }
        Outcome::Tail(tail) => (Some(ObservedLength::Exactly(*tail)), None),
        Outcome::Rejected(Rejection::FencingTokenMismatch { .. } | Rejection::Other(_))
        | Outcome::Unknown
        | Outcome::Failed => (None, None),
    };
    first.into_iter().chain(second)
}

fn index(seq_num: u64) -> usize {
    usize::try_from(seq_num).expect("checked against the number of slots")
}
