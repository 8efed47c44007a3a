//! Black-box client histories and their linearizability checker.
//!
//! A history records the requests and responses of a stream's clients, in the order in which one observer saw them.
//! [`check`] decides whether a linearizable stream could have produced it.
//!
//! This crate never blocks, reads a clock or uses randomness. Live and simulated drivers both record histories, and
//! [`write_jsonl`] exports them for an independent checker.

mod bodies;
mod check;
mod fences;
mod jsonl;
mod slots;
mod sweep;
mod violation;

use std::collections::BTreeMap;
use std::fmt;

pub use check::{HistorySummary, check};
pub use jsonl::{chain, write_jsonl};
pub use violation::{HistoryRule, HistoryViolation};

/// Stream histories by name. A stream that is deleted and recreated starts a new history.
#[derive(Debug, Clone, Default)]
pub struct History {
    streams: BTreeMap<String, StreamHistory>,
}

impl History {
    /// Returns the history of one stream, creating an empty one if necessary.
    pub fn stream(&mut self, name: &str) -> &mut StreamHistory {
        if !self.streams.contains_key(name) {
            self.streams.insert(name.to_owned(), StreamHistory::default());
        }
        self.streams.get_mut(name).expect("inserted above")
    }

    /// Returns all histories, sorted by name.
    pub fn streams(&self) -> impl Iterator<Item = (&str, &StreamHistory)> {
        self.streams.iter().map(|(name, stream)| (name.as_str(), stream))
    }

    /// Checks each stream separately, which suffices because linearizability is compositional.
    ///
    /// # Errors
    ///
    /// Returns the first violation found, with the name of its stream.
    pub fn check(&self) -> Result<HistorySummary, (String, Box<HistoryViolation>)> {
        let mut total = HistorySummary::default();
        for (name, stream) in self.streams() {
            total += check(stream).map_err(|violation| (name.to_owned(), violation))?;
        }
        Ok(total)
    }
}

/// The client operations on one stream, from its creation to its deletion.
///
/// The stream must be empty, unfenced and untrimmed when the history starts, and every writer must be recorded. The
/// recorder also guarantees:
///
/// - An operation is one attempt. A retry is a separate operation.
/// - No two records have the same body. Command bodies may repeat (a cleared token, a trim), so a command batch that
///   must be identifiable also carries an ordinary record.
/// - `start` is called before the request is sent, and `finish` after the response is received.
/// - Records are removed only by the trim commands of recorded appends, never by retention.
#[derive(Debug, Clone, Default)]
pub struct StreamHistory {
    /// Operations in start order.
    ops: Vec<Op>,
    /// Logical clock: the number of starts and finishes so far.
    now: u64,
}

impl StreamHistory {
    /// Records that `client` starts an operation.
    ///
    /// # Panics
    ///
    /// Panics on an append without records, and beyond 2³² - 1 operations.
    pub fn start(&mut self, client: u64, call: Call) -> OpId {
        if let Call::Append(append) = &call {
            assert!(!append.bodies.is_empty(), "a batch has at least one record");
        }
        let id = OpId(u32::try_from(self.ops.len()).expect("fewer than 2^32 operations"));
        self.ops.push(Op { id, client, started: self.now, finished: None, call });
        self.now += 1;
        id
    }

    /// Records the outcome of an operation. An operation that is never finished may take effect at any time after its
    /// start.
    ///
    /// # Panics
    ///
    /// Panics if the operation has already finished, or if the outcome does not match its kind.
    pub fn finish(&mut self, op: OpId, outcome: Outcome) {
        let op = &mut self.ops[op.index()];
        assert!(op.finished.is_none(), "an operation finishes once");
        assert!(op.call.may_end_as(&outcome), "{:?} cannot end as {outcome:?}", op.call);
        op.finished = Some((self.now, outcome));
        self.now += 1;
    }

    /// Returns all operations in start order.
    #[must_use]
    pub fn ops(&self) -> &[Op] {
        &self.ops
    }

    /// Returns the operation with this ID.
    #[must_use]
    pub fn get(&self, id: OpId) -> &Op {
        self.op(id)
    }

    fn op(&self, id: OpId) -> &Op {
        &self.ops[id.index()]
    }
}

/// Index of an operation in its stream's history, in start order.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct OpId(u32);

impl OpId {
    const fn index(self) -> usize {
        self.0 as usize
    }
}

/// One attempt by one client. Times are positions in the stream's single sequence of starts and finishes.
#[derive(Debug, Clone)]
pub struct Op {
    id: OpId,
    client: u64,
    started: u64,
    finished: Option<(u64, Outcome)>,
    call: Call,
}

impl Op {
    /// Returns the request.
    #[must_use]
    pub const fn call(&self) -> &Call {
        &self.call
    }

    /// Returns the outcome, or `None` if the operation has not finished and possibly never will.
    #[must_use]
    pub fn outcome(&self) -> Option<&Outcome> {
        self.finished.as_ref().map(|(_, outcome)| outcome)
    }

    /// Returns the append unless it definitely wrote nothing.
    fn possible_append(&self) -> Option<&Append> {
        match (&self.call, self.outcome()) {
            (Call::Append(_), Some(Outcome::Rejected(_))) | (Call::Read { .. } | Call::CheckTail, _) => None,
            (Call::Append(append), _) => Some(append),
        }
    }

    fn ack(&self) -> Option<Ack> {
        match self.outcome() {
            Some(Outcome::Appended(ack)) => Some(*ack),
            Some(Outcome::Rejected(_) | Outcome::Unknown | Outcome::Read(_) | Outcome::Tail(_) | Outcome::Failed)
            | None => None,
        }
    }
}

/// A client request to a stream.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Call {
    /// Append a batch.
    Append(Append),
    /// Read records.
    Read {
        /// First sequence number to read.
        from: u64,
    },
    /// Query the tail.
    CheckTail,
}

impl Call {
    fn may_end_as(&self, outcome: &Outcome) -> bool {
        match outcome {
            Outcome::Appended(_) | Outcome::Rejected(_) | Outcome::Unknown => matches!(self, Self::Append(_)),
            Outcome::Read(_) => matches!(self, Self::Read { .. }),
            Outcome::Tail(_) => matches!(self, Self::CheckTail),
            Outcome::Failed => matches!(self, Self::Read { .. } | Self::CheckTail),
        }
    }
}

/// A batch and its conditions.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Append {
    /// Body hash of each record in order, including commands.
    pub bodies: Vec<BodyHash>,
    /// Expected tail, if any.
    pub match_seq_num: Option<u64>,
    /// Expected fencing token, if any. A stream starts with the empty token.
    pub fencing_token: Option<String>,
    /// Token set by the last fence command in the batch, if any.
    pub sets_fencing_token: Option<String>,
    /// Highest trim point of any trim command in the batch.
    pub trims_to: Option<u64>,
}

impl Append {
    /// Creates a batch without conditions or commands.
    #[must_use]
    pub fn of(bodies: impl IntoIterator<Item = BodyHash>) -> Self {
        Self { bodies: bodies.into_iter().collect(), ..Self::default() }
    }

    fn len(&self) -> u64 {
        self.bodies.len() as u64
    }
}

/// The outcome of an operation.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Outcome {
    /// The append was acknowledged.
    Appended(Ack),
    /// A definite failure: the append wrote nothing and never will.
    Rejected(Rejection),
    /// An indefinite failure: the whole batch may have been written, may be written later, or may never be written.
    Unknown,
    /// The read succeeded.
    Read(ReadResult),
    /// The check-tail returned this tail.
    Tail(u64),
    /// A read or check-tail failed or got no response. This implies nothing about the stream.
    Failed,
}

/// The position of an acknowledged batch.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Ack {
    /// Sequence number of the first record.
    pub start: u64,
    /// Sequence number after the last record.
    pub end: u64,
    /// Tail of the stream at the time of the ack, if reported.
    pub tail: Option<u64>,
}

/// The reason why an append was rejected.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Rejection {
    /// The tail differed from `match_seq_num`.
    SeqNumMismatch {
        /// The reported tail.
        actual: u64,
    },
    /// The stream's fencing token differed from the expected one.
    FencingTokenMismatch {
        /// The reported token.
        actual: String,
    },
    /// Any other reason, as human-readable text.
    Other(String),
}

/// The result of a read. A reader may record several consecutive requests as one read.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ReadResult {
    /// Records in the order received.
    pub records: Vec<ObservedRecord>,
    /// The tail, if reported. It can exceed the end of `records` when a limit applied.
    pub tail: Option<u64>,
}

/// A record as returned to a reader.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ObservedRecord {
    /// Sequence number.
    pub seq_num: u64,
    /// Timestamp.
    pub timestamp: u64,
    /// Hash of the body.
    pub body: BodyHash,
}

/// XXH3-64 of a record's body. Histories store this instead of the body.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct BodyHash(pub u64);

impl BodyHash {
    /// Returns the hash of `body`.
    #[must_use]
    pub fn of(body: &[u8]) -> Self {
        Self(xxhash_rust::xxh3::xxh3_64(body))
    }
}

impl fmt::Display for BodyHash {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "#{:016x}", self.0)
    }
}

#[cfg(test)]
mod property_tests;
#[cfg(test)]
mod tests;
