//! Violation reports of the history checker: the rule, a message, and the operations that contradict each other.

use std::fmt;

use super::{Append, Call, Op, Outcome, ReadResult, Rejection};

/// The guarantees that a stream gives its clients.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum HistoryRule {
    /// An ack covers exactly the records that were sent, and its tail is not below them.
    AckMatchesBatch,
    /// A sequence number belongs to one append.
    Disjoint,
    /// A sequence number always refers to the same record, for every client.
    SameContent,
    /// Every record was sent by some client.
    NoPhantom,
    /// A record appears once.
    NoDuplicates,
    /// A batch is stored completely or not at all.
    Atomic,
    /// A definitely rejected append leaves no record.
    RejectedIsAbsent,
    /// An append that starts after another's ack is stored after it.
    RealTimeOrder,
    /// A tail is not below the length known when its request started.
    TailNotBelow,
    /// A tail is not above the length that was possible when its response arrived.
    TailNotAbove,
    /// A read returns all untrimmed records from its start, in order.
    ReadWithoutGaps,
    /// Timestamps do not decrease along the stream.
    TimestampsNeverDecrease,
    /// A batch with `match_seq_num` starts at that sequence number.
    MatchSeqNumHolds,
    /// A batch with a fencing token was appended while that token was active.
    FencingHolds,
    /// A condition reported as failed was false at some instant of the operation.
    RejectionIsJustified,
}

impl HistoryRule {
    /// Returns the name used in reports.
    #[must_use]
    pub const fn name(self) -> &'static str {
        match self {
            Self::AckMatchesBatch => "ack-matches-batch",
            Self::Disjoint => "disjoint",
            Self::SameContent => "same-content",
            Self::NoPhantom => "no-phantom",
            Self::NoDuplicates => "no-duplicates",
            Self::Atomic => "atomic",
            Self::RejectedIsAbsent => "rejected-is-absent",
            Self::RealTimeOrder => "real-time-order",
            Self::TailNotBelow => "tail-not-below",
            Self::TailNotAbove => "tail-not-above",
            Self::ReadWithoutGaps => "read-without-gaps",
            Self::TimestampsNeverDecrease => "timestamps-never-decrease",
            Self::MatchSeqNumHolds => "match-seq-num-holds",
            Self::FencingHolds => "fencing-holds",
            Self::RejectionIsJustified => "rejection-is-justified",
        }
    }
}

/// A violated guarantee. `Display` prints the rule, the message, and one line per operation.
#[derive(Debug, Clone)]
pub struct HistoryViolation {
    /// The violated rule.
    pub rule: HistoryRule,
    /// Description of the violation.
    pub message: String,
    /// Exactly the operations that contradict each other, in start order.
    pub operations: Vec<String>,
}

impl HistoryViolation {
    pub(super) fn new<'a>(rule: HistoryRule, message: String, ops: impl IntoIterator<Item = &'a Op>) -> Box<Self> {
        let mut ops: Vec<&Op> = ops.into_iter().collect();
        ops.sort_by_key(|op| op.id);
        ops.dedup_by_key(|op| op.id);
        Box::new(Self { rule, message, operations: ops.into_iter().map(Op::to_string).collect() })
    }
}

impl fmt::Display for HistoryViolation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}: {}", self.rule.name(), self.message)?;
        for operation in &self.operations {
            write!(f, "\n  {operation}")?;
        }
        Ok(())
    }
}

impl fmt::Display for Op {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let number = self.id.0;
        let client = self.client;
        let started = self.started;
        match &self.finished {
            Some((at, outcome)) => {
                write!(f, "op {number} of client {client}, [{started}, {at}]: {} -> {outcome}", self.call)
            }
            None => write!(f, "op {number} of client {client}, [{started}, never]: {}", self.call),
        }
    }
}

impl fmt::Display for Call {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Append(append) => append.fmt(f),
            Self::Read { from } => write!(f, "read from {from}"),
            Self::CheckTail => f.write_str("check-tail"),
        }
    }
}

impl fmt::Display for Append {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "append of {}", self.bodies.len())?;
        for (index, body) in self.bodies.iter().take(BODIES_SHOWN_MAX).enumerate() {
            write!(f, "{}{body}", if index == 0 { " (" } else { " " })?;
        }
        f.write_str(if self.bodies.len() > BODIES_SHOWN_MAX { " ...)" } else { ")" })?;
        if let Some(seq_num) = self.match_seq_num {
            write!(f, ", expects tail {seq_num}")?;
        }
        if let Some(token) = &self.fencing_token {
            write!(f, ", expects token {token:?}")?;
        }
        if let Some(token) = &self.sets_fencing_token {
            write!(f, ", sets token {token:?}")?;
        }
        if let Some(seq_num) = self.trims_to {
            write!(f, ", trims to {seq_num}")?;
        }
        Ok(())
    }
}

impl fmt::Display for Outcome {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Appended(ack) => {
                write!(f, "acknowledged at {}..{}", ack.start, ack.end)?;
                ack.tail.map_or(Ok(()), |tail| write!(f, ", tail {tail}"))
            }
            Self::Rejected(Rejection::SeqNumMismatch { actual }) => write!(f, "rejected: the tail is {actual}"),
            Self::Rejected(Rejection::FencingTokenMismatch { actual }) => {
                write!(f, "rejected: the token is {actual:?}")
            }
            Self::Rejected(Rejection::Other(reason)) => write!(f, "rejected: {reason}"),
            Self::Unknown => f.write_str("outcome unknown"),
            Self::Read(result) => result.fmt(f),
            Self::Tail(tail) => write!(f, "tail {tail}"),
            Self::Failed => f.write_str("failed"),
        }
    }
}

impl fmt::Display for ReadResult {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match (self.records.first(), self.records.last()) {
            (Some(first), Some(last)) => {
                let from = first.seq_num;
                let to = last.seq_num;
                write!(f, "{} records, {from} {} to {to} {}", self.records.len(), first.body, last.body)?;
            }
            (None, _) | (_, None) => f.write_str("no records")?,
        }
        self.tail.map_or(Ok(()), |tail| write!(f, ", tail {tail}"))
    }
}

const BODIES_SHOWN_MAX: usize = 3;
