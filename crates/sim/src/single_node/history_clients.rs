//! History recording for two streams, which the linearizability checker verifies as an independent black-box check.
//!
//! These streams are created once, are never deleted and have infinite retention, so each name has exactly one
//! incarnation.

use engine::event::{Append, Follow, Op, Read, ReadReply, ReadStart, Reply};
use history::{Ack, BodyHash, Call, ObservedRecord, Outcome, ReadResult, Rejection};
use model::stored::StoredRecords;
use model::{Command, Failure, Rejected};

use super::SingleNodeSim;
use super::in_flight::StreamRef;
use crate::violation::{Rule, Violation, violated};

impl SingleNodeSim {
    /// Returns true if the stream's history is recorded.
    pub(super) const fn is_recorded(&self, stream_ref: StreamRef) -> bool {
        stream_ref.basin == self.profile.basins_count
    }

    /// Picks a stream whose history is recorded.
    pub(super) fn random_recorded_stream(&mut self) -> StreamRef {
        let streams_count = RECORDED_STREAMS_MAX.min(self.streams.len());
        StreamRef { basin: self.profile.basins_count, stream: self.rng.index(streams_count) }
    }

    /// Records that a client sent a request.
    pub(super) fn record_start(&mut self, client: usize, token: u64, stream_ref: StreamRef, call: Call) {
        let name = self.streams[stream_ref.stream].as_str();
        let op = self.history.stream(name).start(client as u64, call);
        self.recorded.insert(token, (stream_ref.stream, op));
    }

    /// Records that the shard sent a reply.
    pub(super) fn record_reply(&mut self, token: u64, reply: &Reply) {
        self.record_end(token, |call| outcome_of(call, reply));
    }

    /// Records that a request will never get a reply.
    pub(super) fn record_loss(&mut self, token: u64) {
        self.record_end(token, |call| match call {
            Call::Append(_) => Outcome::Unknown,
            Call::Read { .. } | Call::CheckTail => Outcome::Failed,
        });
    }

    fn record_end(&mut self, token: u64, outcome: impl FnOnce(&Call) -> Outcome) {
        let Some((stream, op)) = self.recorded.remove(&token) else { return };
        let history = self.history.stream(self.streams[stream].as_str());
        let outcome = outcome(history.get(op).call());
        history.finish(op, outcome);
    }

    /// Checks that the recorded history is linearizable.
    pub(super) fn check_history(&self) -> Result<(), Violation> {
        match self.history.check() {
            Ok(_) => Ok(()),
            Err((stream, violation)) => violated(Rule::History, format!("stream `{stream}`: {violation}")),
        }
    }
}

/// Converts a request into a history call. Returns `None` for requests that are not recorded.
pub(super) fn call_of(op: &Op) -> Option<Call> {
    match op {
        Op::Append(append) => Some(Call::Append(append_of(append))),
        Op::CheckTail { .. } => Some(Call::CheckTail),
        Op::Read(Read { start: ReadStart::SeqNum(from), .. }) => Some(Call::Read { from: *from }),
        Op::Follow(Follow { from_seq_num, .. }) => Some(Call::Read { from: *from_seq_num }),
        _ => None,
    }
}

fn append_of(append: &Append) -> history::Append {
    let bytes = append.batch.bytes();
    let commands: Vec<Command> = append.batch.records().iter().filter_map(|r| r.command(bytes)).collect();
    history::Append {
        bodies: append.batch.records().iter().map(|r| BodyHash::of(r.body(bytes))).collect(),
        match_seq_num: append.match_seq_num,
        fencing_token: append.fencing_token.as_ref().map(|t| t.as_str().to_owned()),
        sets_fencing_token: commands.iter().rev().find_map(|c| match c {
            Command::Fence(token) => Some(token.as_str().to_owned()),
            Command::Trim(_) => None,
        }),
        trims_to: commands.iter().filter_map(|c| if let Command::Trim(up_to) = c { Some(*up_to) } else { None }).max(),
    }
}

fn outcome_of(call: &Call, reply: &Reply) -> Outcome {
    match (call, reply) {
        (Call::Append(_), Reply::Appended(a)) => {
            Outcome::Appended(Ack { start: a.start.seq_num, end: a.end.seq_num, tail: Some(a.tail.seq_num) })
        }
        (Call::Append(_), Reply::Failed(Failure::Rejected(Rejected::SeqNumMismatch(actual)))) => {
            Outcome::Rejected(Rejection::SeqNumMismatch { actual: *actual })
        }
        (Call::Append(_), Reply::Failed(Failure::Rejected(Rejected::FencingTokenMismatch(token)))) => {
            Outcome::Rejected(Rejection::FencingTokenMismatch { actual: token.as_str().to_owned() })
        }
        (Call::Append(_), Reply::Failed(failure)) => Outcome::Rejected(Rejection::Other(failure.to_string())),
        // A limit too small for any record reveals nothing about the stream.
        (Call::Read { .. }, Reply::Read(read)) if read.done && read.batches.is_empty() => Outcome::Failed,
        (Call::Read { .. }, Reply::Read(read)) => Outcome::Read(read_result_of(read)),
        (Call::CheckTail, Reply::Tail(tail)) => Outcome::Tail(tail.seq_num),
        (Call::Append(_), _) => Outcome::Unknown,
        (Call::Read { .. } | Call::CheckTail, _) => Outcome::Failed,
    }
}

fn read_result_of(read: &ReadReply) -> ReadResult {
    let mut records = Vec::new();
    for batch in &read.batches {
        // A record never spans two runs.
        for record in batch.runs.iter().flat_map(|run| StoredRecords::new(run)).filter_map(Result::ok) {
            let seq_num = record.position.seq_num;
            let timestamp = record.position.timestamp;
            records.push(ObservedRecord { seq_num, timestamp, body: BodyHash::of(record.body) });
        }
    }
    ReadResult { records, tail: Some(read.tail.seq_num) }
}

/// Number of streams whose history is recorded.
const RECORDED_STREAMS_MAX: usize = 2;
