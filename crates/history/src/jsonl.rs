//! Export of a history for `s2-porcupine`, S2's linearizability checker: one JSON object per line, one file per stream.
//!
//! That checker has a weaker model and an exponential search, so use it to cross-check small histories. The export
//! adapts to its model:
//!
//! - It supports only reads from the first record to the tail, each with a hash over all bodies ([`chain`]). Other
//!   reads are omitted.
//! - Its streams start with no token instead of the empty token, so a condition on the empty token is omitted.
//! - It has no trims, so a history in which a trim took effect yields no reads.
//! - After an indefinite append, the client continues under a new ID. The failure is written at the end of the file,
//!   because the append can take effect until then.

use std::collections::BTreeMap;
use std::io::{self, Write};

use serde::Serialize;

use super::{Append, BodyHash, Call, Op, Outcome, ReadResult, StreamHistory};

/// Writes the history of one stream.
///
/// # Errors
///
/// Returns any I/O error of `out`.
pub fn write_jsonl(history: &StreamHistory, out: &mut impl Write) -> io::Result<()> {
    let mut clients = ClientIds::default();
    for (op, is_start) in events(history) {
        let Some(call) = Start::of(op) else { continue };
        if is_start {
            clients.assign(op);
            write_line(out, &clients, op, Event::Start(call))?;
            continue;
        }
        match Finish::of(op) {
            Some(finish) => write_line(out, &clients, op, Event::Finish(finish))?,
            None => clients.retire(op.client),
        }
    }
    for op in history.ops().iter().filter(|op| matches!(op.call, Call::Append(_)) && Finish::of(op).is_none()) {
        write_line(out, &clients, op, Event::Finish(Finish::AppendIndefiniteFailure))?;
    }
    Ok(())
}

/// Extends the hash over all bodies of a stream by one record.
///
/// The result is XXH3-64 of the little-endian body hash, seeded with the previous hash, which is 0 for an empty stream.
#[must_use]
pub fn chain(previous: u64, body: BodyHash) -> u64 {
    xxhash_rust::xxh3::xxh3_64_with_seed(&body.0.to_le_bytes(), previous)
}

/// Returns all starts and finishes in time order.
fn events(history: &StreamHistory) -> impl Iterator<Item = (&Op, bool)> {
    let mut events: Vec<(u64, &Op, bool)> = Vec::with_capacity(history.ops().len() * 2);
    for op in history.ops() {
        events.push((op.started, op, true));
        if let Some((at, _)) = &op.finished {
            events.push((*at, op, false));
        }
    }
    events.sort_unstable_by_key(|(at, _, _)| *at);
    events.into_iter().map(|(_, op, is_start)| (op, is_start))
}

/// Allocates exported client IDs such that each ID has one operation at a time.
#[derive(Debug, Default)]
struct ClientIds {
    current: BTreeMap<u64, u64>,
    next: u64,
    /// Exported client ID of each operation.
    by_op: BTreeMap<u32, u64>,
}

impl ClientIds {
    fn assign(&mut self, op: &Op) {
        let number = *self.current.entry(op.client).or_insert_with(|| {
            self.next += 1;
            self.next - 1
        });
        self.by_op.insert(op.id.0, number);
    }

    fn retire(&mut self, client: u64) {
        self.current.remove(&client);
    }
}

fn write_line(out: &mut impl Write, clients: &ClientIds, op: &Op, event: Event<'_>) -> io::Result<()> {
    let client_id = clients.by_op[&op.id.0];
    serde_json::to_writer(&mut *out, &Line { event, client_id, op_id: u64::from(op.id.0) })?;
    out.write_all(b"\n")
}

#[derive(Debug, Serialize)]
struct Line<'a> {
    event: Event<'a>,
    client_id: u64,
    op_id: u64,
}

#[derive(Debug, Serialize)]
enum Event<'a> {
    Start(Start<'a>),
    Finish(Finish),
}

#[derive(Debug, Serialize)]
enum Start<'a> {
    Append {
        num_records: u64,
        record_hashes: Vec<u64>,
        set_fencing_token: Option<&'a str>,
        fencing_token: Option<&'a str>,
        match_seq_num: Option<u64>,
    },
    Read,
    CheckTail,
}

impl<'a> Start<'a> {
    /// Returns `None` for an operation that the format cannot express.
    fn of(op: &'a Op) -> Option<Self> {
        match &op.call {
            Call::Append(Append { bodies, match_seq_num, fencing_token, sets_fencing_token, trims_to: _ }) => {
                Some(Self::Append {
                    num_records: bodies.len() as u64,
                    record_hashes: bodies.iter().map(|body| body.0).collect(),
                    set_fencing_token: sets_fencing_token.as_deref(),
                    fencing_token: fencing_token.as_deref().filter(|token| !token.is_empty()),
                    match_seq_num: *match_seq_num,
                })
            }
            Call::Read { .. } => Finish::of(op).map(|_| Self::Read),
            Call::CheckTail => Finish::of(op).map(|_| Self::CheckTail),
        }
    }
}

#[derive(Debug, Serialize)]
enum Finish {
    AppendSuccess { tail: u64 },
    AppendDefiniteFailure,
    AppendIndefiniteFailure,
    ReadSuccess { tail: u64, stream_hash: u64 },
    ReadFailure,
    CheckTailSuccess { tail: u64 },
    CheckTailFailure,
}

impl Finish {
    /// Returns `None` for an indefinite append, and for an outcome that the format cannot express.
    fn of(op: &Op) -> Option<Self> {
        match op.outcome()? {
            Outcome::Appended(ack) => Some(Self::AppendSuccess { tail: ack.end }),
            Outcome::Rejected(_) => Some(Self::AppendDefiniteFailure),
            Outcome::Unknown => None,
            Outcome::Read(ReadResult { records, tail }) => {
                let is_whole = records.iter().map(|record| record.seq_num).eq(0..records.len() as u64)
                    && *tail == Some(records.len() as u64);
                let hash = || records.iter().fold(0, |hash, record| chain(hash, record.body));
                is_whole.then(|| Self::ReadSuccess { tail: records.len() as u64, stream_hash: hash() })
            }
            Outcome::Tail(tail) => Some(Self::CheckTailSuccess { tail: *tail }),
            Outcome::Failed => match op.call {
                Call::Read { .. } => Some(Self::ReadFailure),
                Call::CheckTail => Some(Self::CheckTailFailure),
                Call::Append(_) => unreachable!("an append cannot have the outcome `Failed`"),
            },
        }
    }
}
