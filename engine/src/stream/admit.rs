//! Append admission. Checks an append's conditions against the leader's view of the stream, and assigns sequence
//! numbers and timestamps according to S2's rules. It modifies no state.

use model::config::{Cipher, ResolvedStreamConfig, TimestampingMode};
use model::limits::BATCH_RECORDS_MAX;
use model::planted_bugs::planted;
use model::writer::WriterTag;
use model::{Batch, Command, Epoch, FencingToken, Position, Rejected};

use crate::stream::pending::StreamView;

/// The preconditions of an append.
#[derive(Debug, Clone, Copy)]
pub struct AppendConditions<'a> {
    /// The sequence number that the first record must receive.
    pub match_seq_num: Option<u64>,
    /// The fencing token that the stream must currently have.
    pub fencing_token: Option<&'a FencingToken>,
}

/// The positions assigned to an admitted batch. The record timestamps are in the buffer that was passed to [`admit`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct AdmittedBatch {
    /// The position of the first record.
    pub first: Position,
    /// The sequence number after the last record, with the last record's timestamp.
    pub end: Position,
    /// The command records in the batch, with their sequence numbers.
    pub commands: Vec<(u64, Command)>,
    /// The tag to store with the batch. The caller sets it if the append is idempotent.
    pub writer: Option<WriterTag>,
    /// The epoch to store with the batch. The caller sets it if the batch raises that of the stream.
    pub new_epoch: Option<Epoch>,
}

/// Admits `batch` at `now_ms`. Checks the fencing token first, then the sequence number, then the timestamps.
///
/// # Errors
///
/// The rejection. It may be sent to the client only once the state on which it is based is durable.
pub fn admit(
    stream: StreamView<'_>,
    batch: &Batch,
    conditions: AppendConditions<'_>,
    now_ms: u64,
    timestamps: &mut [u64; BATCH_RECORDS_MAX],
) -> Result<AdmittedBatch, Rejected> {
    if let Some(given) = conditions.fencing_token {
        let token = planted!(stream.token(), FenceOnceDurable => stream.applied.token.as_ref());
        let current = token.map_or("", FencingToken::as_str);
        if given.as_str() != current {
            return Err(Rejected::FencingTokenMismatch(stream.token().cloned().unwrap_or_else(FencingToken::empty)));
        }
    }
    let Position { seq_num: next, timestamp: last } = planted!(stream.next(), SeqNumReused => stream.applied.tail);
    if let Some(expected) = conditions.match_seq_num
        && expected != planted!(next, SeqNumAgainstCommitted => stream.applied.tail.seq_num)
    {
        return Err(Rejected::SeqNumMismatch(next));
    }
    let last_timestamp = assign_timestamps(stream.config(), last, batch, now_ms, timestamps)?;
    let count = batch.records().len() as u64;
    let Some(end) = next.checked_add(count) else {
        return Err(Rejected::Invalid("the stream has no sequence numbers left".into()));
    };
    if stream.applied.cipher == Some(Cipher::Aes256Gcm) && stream.applied.skipped.records_in(0..end) > GCM_RECORDS_MAX {
        return Err(Rejected::Invalid("a stream with cipher 'aes-256-gcm' holds at most 2^32 records".into()));
    }
    Ok(AdmittedBatch {
        first: Position { seq_num: next, timestamp: timestamps[0] },
        end: Position { seq_num: end, timestamp: last_timestamp },
        commands: commands(batch, next),
        writer: None,
        new_epoch: None,
    })
}

fn commands(batch: &Batch, first_seq_num: u64) -> Vec<(u64, Command)> {
    if !batch.has_commands() {
        return Vec::new();
    }
    let numbered = (first_seq_num..).zip(batch.records());
    numbered.filter_map(|(seq_num, record)| Some((seq_num, record.command(batch.bytes())?))).collect()
}

/// Fills `timestamps` with values of at least `last`, and returns the final one.
fn assign_timestamps(
    config: &ResolvedStreamConfig,
    mut last: u64,
    batch: &Batch,
    now_ms: u64,
    timestamps: &mut [u64; BATCH_RECORDS_MAX],
) -> Result<u64, Rejected> {
    let mode = config.timestamping_mode();
    if mode == TimestampingMode::ClientRequire && batch.has_missing_timestamp() {
        return Err(Rejected::Invalid("record timestamp was required but was missing".into()));
    }
    let cap = if planted!(config.timestamping_uncapped, TimestampsUncapped => true) { u64::MAX } else { now_ms };
    for (slot, record) in timestamps.iter_mut().zip(batch.records()) {
        let given = match mode {
            TimestampingMode::ClientPrefer | TimestampingMode::ClientRequire => record.timestamp.unwrap_or(now_ms),
            TimestampingMode::Arrival => now_ms,
        };
        last = planted!(given.min(cap).max(last), TimestampsDecrease => given.min(cap));
        *slot = last;
    }
    Ok(last)
}

/// Maximum number of random 96-bit nonces that may be used with one key. S2 has the same limit. Skipped sequence
/// numbers use no nonce.
const GCM_RECORDS_MAX: u64 = 1 << 32;

#[cfg(test)]
#[path = "admit_tests.rs"]
mod tests;
