//! Self-describing record bodies. Each body encodes its attempt, its index in the batch and its length, and the
//! remaining bytes are derived from those.

use bytes::Bytes;
use model::config::Cipher;
use model::key_check::KeyCheck;
use model::record::{BatchBuilder, Span};
use model::stored::StoredRecord;
use model::{Batch, encrypted};

/// Identifies one append attempt. It is unique within a run.
pub(crate) type Attempt = u64;

/// Returns the check value of the key with which an attempt is sent to an encrypted stream. A few have a second key.
pub(crate) fn key_check(attempt: Attempt) -> KeyCheck {
    KeyCheck([u8::from(attempt.is_multiple_of(13)); 5])
}

/// Minimum size of a body, in bytes.
pub(crate) const BODY_BYTES_MIN: usize = 16;

/// Specification of a record to generate.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum RecordSpec<'a> {
    /// A body of this many bytes, at least [`BODY_BYTES_MIN`], with an optional client timestamp.
    Data(usize, Option<u64>),
    /// A fence command.
    Fence(&'a str),
    /// A trim command.
    Trim(u64),
}

/// Builds a batch of the specified records. Commands get `timestamp`.
///
/// # Panics
///
/// Panics if the batch exceeds a limit, which the workload never does.
#[must_use]
pub(crate) fn batch(attempt: Attempt, specs: &[RecordSpec<'_>], timestamp: Option<u64>) -> Batch {
    let mut raw = Vec::new();
    let mut spans = Vec::with_capacity(specs.len());
    for (index, spec) in specs.iter().enumerate() {
        let start = raw.len();
        let (headers, own_timestamp) = match spec {
            RecordSpec::Data(bytes, timestamp) => {
                let index = u32::try_from(index).expect("at most 1000 records");
                raw.extend_from_slice(&attempt.to_le_bytes());
                raw.extend_from_slice(&index.to_le_bytes());
                raw.extend_from_slice(&u32::try_from(*bytes).expect("at most 1 MiB").to_le_bytes());
                raw.resize(start + bytes, fill(attempt, index));
                (Span::default(), *timestamp)
            }
            RecordSpec::Fence(token) => (command(&mut raw, b"fence", token.as_bytes()), timestamp),
            RecordSpec::Trim(up_to) => (command(&mut raw, b"trim", &up_to.to_be_bytes()), timestamp),
        };
        let body_start = if headers == Span::default() { start } else { start + header_bytes(spec) };
        spans.push((own_timestamp, headers, Span::new(body_start, raw.len() - body_start).expect("at most 1 MiB")));
    }
    let mut builder = BatchBuilder::new(Bytes::from(raw));
    for (timestamp, headers, body) in spans {
        builder.push(timestamp, headers, body).expect("the workload respects the limits");
    }
    builder.finish().expect("the workload sends no empty batch")
}

/// Appends a command's header and body, and returns the span of the header.
fn command(raw: &mut Vec<u8>, op: &[u8], body: &[u8]) -> Span {
    let start = raw.len();
    let op_len = u8::try_from(op.len()).expect("short");
    raw.extend_from_slice(&[0x12, 2 + op_len, 0x12, op_len]);
    raw.extend_from_slice(op);
    let span = Span::new(start, raw.len() - start).expect("short");
    raw.extend_from_slice(body);
    span
}

const fn header_bytes(spec: &RecordSpec<'_>) -> usize {
    match spec {
        RecordSpec::Data(..) => 0,
        RecordSpec::Fence(_) => 4 + 5,
        RecordSpec::Trim(_) => 4 + 4,
    }
}

const fn fill(attempt: Attempt, index: u32) -> u8 {
    (attempt.wrapping_mul(31).wrapping_add(index as u64) & 0xff) as u8
}

/// Encrypts a batch as a worker would, with a toy cipher.
///
/// Shards never decrypt, so the envelope only needs the right shape: one byte that identifies the cipher, followed by
/// the plaintext XORed with that byte.
#[must_use]
pub(crate) fn encrypt(batch: &Batch, cipher: Option<Cipher>) -> Batch {
    let Some(cipher) = cipher else { return batch.clone() };
    let key = key_of(cipher);
    let encrypt_record = |_: u32, plaintext: &[u8], out: &mut Vec<u8>| {
        out.push(key);
        out.extend(plaintext.iter().map(|byte| byte ^ key));
        Ok::<(), std::convert::Infallible>(())
    };
    match encrypted::encrypt(batch, cipher, 1, encrypt_record) {
        Ok(batch) => batch,
        Err(never) => match never {},
    }
}

const fn key_of(cipher: Cipher) -> u8 {
    match cipher {
        Cipher::Aegis256 => 0x5a,
        Cipher::Aes256Gcm => 0xa7,
    }
}

/// Identifies a non-command record of a stream with the given cipher. Returns its attempt and its index in the batch,
/// or `None` if it was altered or is not encrypted with that cipher.
#[must_use]
pub(crate) fn identify(record: &StoredRecord<'_>, cipher: Option<Cipher>) -> Option<(Attempt, u32)> {
    let (sealed, cipher) = match (record.encrypted, cipher) {
        (None, None) => return identify_body(record.body),
        (Some(sealed), Some(cipher)) => (sealed, cipher),
        (Some(_), None) | (None, Some(_)) => return None,
    };
    let key = key_of(cipher);
    let metered_bytes = encrypted::metered_bytes(sealed)?;
    let envelope = sealed.get(4..)?;
    let plaintext: Vec<u8> = envelope.strip_prefix(&[key])?.iter().map(|byte| byte ^ key).collect();
    // The plaintext is just `22 len body`, because generated records have no headers. The length takes one to three
    // bytes.
    let body = (2..=4).filter_map(|start| plaintext.get(start..)).find_map(|body| Some((body, identify_body(body)?)));
    let (body, origin) = body.filter(|_| plaintext[0] == 0x22)?;
    (metered_bytes as usize == 8 + body.len()).then_some(origin)
}

/// Identifies a plaintext body.
#[must_use]
fn identify_body(body: &[u8]) -> Option<(Attempt, u32)> {
    let (attempt, rest) = body.split_first_chunk::<8>()?;
    let (index, rest) = rest.split_first_chunk::<4>()?;
    let (bytes, rest) = rest.split_first_chunk::<4>()?;
    let attempt = u64::from_le_bytes(*attempt);
    let index = u32::from_le_bytes(*index);
    let is_whole = u32::from_le_bytes(*bytes) as usize == body.len();
    let byte = fill(attempt, index);
    // Without an early exit, the compiler vectorises the comparison.
    let differences = rest.iter().fold(0, |differences, other| differences | (other ^ byte));
    (is_whole && differences == 0).then_some((attempt, index))
}

#[cfg(test)]
mod tests {
    use model::stored::{self, StoredRecords};

    use super::*;

    #[test]
    fn only_an_unaltered_body_identifies_its_attempt() {
        let batch = batch(
            77,
            &[RecordSpec::Data(40, None), RecordSpec::Fence("me"), RecordSpec::Data(16, Some(3)), RecordSpec::Trim(9)],
            None,
        );
        let bodies: Vec<Vec<u8>> = batch.records().iter().map(|r| r.body(batch.bytes()).to_vec()).collect();
        assert_eq!((identify_body(&bodies[0]), identify_body(&bodies[2])), (Some((77, 0)), Some((77, 2))));
        assert_eq!(bodies[1], b"me");
        let mut changed = bodies[0].clone();
        changed[33] ^= 4;
        assert_eq!((identify_body(&changed), identify_body(&bodies[0][..39])), (None, None));
        assert!(batch.records()[3].is_command);
    }

    #[test]
    fn record_is_identified_only_with_its_own_cipher() {
        const CIPHERS: [Option<Cipher>; 3] = [None, Some(Cipher::Aegis256), Some(Cipher::Aes256Gcm)];
        for (ours, bytes) in CIPHERS.into_iter().flat_map(|cipher| [16, 200, 70_000].map(|bytes| (cipher, bytes))) {
            let batch = encrypt(&batch(5, &[RecordSpec::Data(bytes, Some(9)), RecordSpec::Fence("me")], Some(9)), ours);
            let mut run = vec![0; batch.stored_bytes_max()];
            let len = stored::put_batch(&mut run, &batch, 3, &[9; model::limits::BATCH_RECORDS_MAX]);
            let records: Vec<_> = StoredRecords::new(&run[..len]).map(|record| record.expect("just written")).collect();
            for theirs in CIPHERS {
                assert_eq!(identify(&records[0], theirs), (ours == theirs).then_some((5, 0)), "{bytes} {ours:?}");
            }
            assert!(records[1].command().is_some(), "commands are not encrypted");
        }
    }
}
