//! Encryption with client-supplied keys (docs/guides/encryption.md). The worker encrypts records on append and decrypts
//! them on read.
//!
//! A key lives only as long as its request, and is never stored, logged or printed. [`RecordCipher`] does not expose
//! the key. It wipes an AEGIS-256 key on drop, but not the AES-256-GCM key schedule, which `ring` owns. Shards and
//! disks see only encrypted records.
//!
//! The envelope of a record is `nonce | ciphertext | tag`, with a nonce from the system random number generator.
//! [`RecordCipher::associated_data`] defines the associated data.
//!
//! A stream that accepts only one key stores a [`KeyCheck`]. It reveals no more than the tag of any record does:
//! whether a guessed key is the right one.

use std::fmt;

use aegis::aegis256::Aegis256;
use api::json::cipher_name;
use api::{ApiError, Code};
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use engine::event::{AppendIdentity, ReadBatch, Target};
use http::{HeaderMap, HeaderName};
use model::config::{Cipher, StreamCipher};
use model::encrypted::{self, DecryptError};
use model::key_check::KeyCheck;
use model::lost_found::{self, FormerName};
use model::writer::{AppendWriter, WriterTag};
use model::{Batch, Failure, KeyedBatch, StreamId};
use ring::aead::{AES_256_GCM, Aad, LessSafeKey, Nonce, UnboundKey};
use ring::digest::{Context, SHA256};
use ring::rand::{SecureRandom, SystemRandom};
use zeroize::Zeroizing;

/// Checks the length of `s2-encryption-key`. The check applies even if the stream has no cipher.
///
/// # Errors
/// 400 `bad_header`.
pub fn check_header(headers: &HeaderMap) -> Result<(), ApiError> {
    match headers.get(&HEADER) {
        None => Ok(()),
        Some(key) if (1..=HEADER_BYTES_MAX).contains(&key.as_bytes().trim_ascii().len()) => Ok(()),
        Some(_) => Err(bad_header("expected 1 to 44 characters of Base64")),
    }
}

/// Returns true if the request has a key header, valid or not.
pub fn has_key(headers: &HeaderMap) -> bool {
    headers.contains_key(&HEADER)
}

/// Returns the record cipher for a request. Returns `None`, and ignores the header, if the stream has no cipher.
///
/// # Errors
/// 400 `bad_header` if the key is missing or invalid.
pub fn record_cipher(
    headers: &HeaderMap,
    cipher: Option<StreamCipher>,
    target: &Target,
    stream: StreamId,
) -> Result<Option<RecordCipher>, ApiError> {
    let Some(StreamCipher { cipher, original_id, checks_key }) = cipher else { return Ok(None) };
    let Some(header) = headers.get(&HEADER) else {
        let message = format!("missing encryption key for stream cipher '{}'", cipher_name(cipher));
        return Err(ApiError::new(Code::BadHeader, message));
    };
    let record_cipher = RecordCipher::new(cipher, header.as_bytes(), target, original_id.unwrap_or(stream))?;
    Ok(Some(RecordCipher { checks_key, ..record_cipher }))
}

/// Refuses the key of an append to a stream without a cipher, whose client expects an encryption that would not happen.
///
/// # Errors
/// 400 `bad_header`.
pub fn check_key_is_used(headers: &HeaderMap, cipher: Option<StreamCipher>) -> Result<(), ApiError> {
    if cipher.is_some() || !has_key(headers) {
        return Ok(());
    }
    let message = "the append has an encryption key, but the stream has no cipher and would store plaintext; remove \
                   the key, or use a new stream in a basin that has a `stream_cipher`";
    Err(ApiError::new(Code::BadHeader, message))
}

/// Returns a run of stored records, encrypted for another stream. `ciphers` has the original and the new cipher of each
/// key, and every record keeps its key.
///
/// # Errors
/// 400 `decryption_failed` if none of the keys decrypts a record, or if the run is corrupt.
pub fn reencrypt_run(run: &[u8], ciphers: &[[RecordCipher; 2]]) -> Result<Bytes, ApiError> {
    let mut text = Vec::new();
    let replaced = encrypted::replace_envelopes(run, |metered_bytes, envelope| -> Result<(), ()> {
        let [_, new] = ciphers.iter().find(|[old, _]| old.open(metered_bytes, envelope, &mut text).is_ok()).ok_or(())?;
        let (nonce, rest) = envelope.split_at_mut(new.nonce_bytes());
        SystemRandom::new().fill(nonce).map_err(|_| ())?;
        let tag = new.encrypt(nonce, &new.associated_data(metered_bytes), &mut text);
        text.extend_from_slice(&tag);
        rest.copy_from_slice(&text);
        Ok(())
    });
    replaced.map(Bytes::from).map_err(|_| ApiError::new(Code::DecryptionFailed, "record decryption failed"))
}

/// Encrypts and decrypts the records of one stream with one key.
#[derive(Clone)]
pub struct RecordCipher {
    key: CipherKey,
    /// The associated data, except for the metered size of the record.
    stream: Vec<u8>,
    /// A hash of the key, under which the fingerprints of batches are hidden, and from which its check value derives.
    fingerprint_key: Zeroizing<[u8; KEY_BYTES]>,
    /// True if encrypted batches must carry the check value of the key.
    checks_key: bool,
}

#[derive(Clone)]
enum CipherKey {
    Aegis(Zeroizing<[u8; KEY_BYTES]>),
    Gcm(Box<LessSafeKey>),
}

impl RecordCipher {
    /// Creates a cipher from a Base64-encoded key.
    ///
    /// # Errors
    /// 400 `bad_header` if `text` is not the Base64 encoding of 32 bytes. The message does not contain the key.
    pub fn new(cipher: Cipher, text: &[u8], target: &Target, stream: StreamId) -> Result<Self, ApiError> {
        let raw = STANDARD.decode(text.trim_ascii()).map(Zeroizing::new);
        let raw = raw.map_err(|_| bad_header("invalid Base64 encoding"))?;
        let raw: &[u8; KEY_BYTES] =
            raw.as_slice().try_into().map_err(|_| bad_header("expected the Base64 encoding of 32 bytes"))?;
        let key = match cipher {
            Cipher::Aegis256 => CipherKey::Aegis(Zeroizing::new(*raw)),
            Cipher::Aes256Gcm => {
                let key = UnboundKey::new(&AES_256_GCM, raw).expect("a key of AES-256 has 32 bytes");
                CipherKey::Gcm(Box::new(LessSafeKey::new(key)))
            }
        };
        let fingerprint_key = Zeroizing::new(sha256(b"millrace fingerprint 1\0", raw));
        Ok(Self { key, stream: identity(cipher, target, stream), fingerprint_key, checks_key: false })
    }

    /// Returns the check value of the key. The identity of the stream is its salt.
    #[must_use]
    pub fn key_check(&self) -> KeyCheck {
        // An identity is longer than the inputs of `hide_fingerprints`, so they never hash the same bytes.
        let hash = sha256(&self.fingerprint_key[..], &self.stream);
        KeyCheck(*hash.first_chunk().expect("a check value is shorter than a hash"))
    }

    /// Replaces the fingerprints of a batch with keyed hashes, so that they reveal nothing about the records.
    #[must_use]
    pub fn hide_fingerprints(&self, identity: AppendIdentity) -> AppendIdentity {
        AppendIdentity {
            writer: identity.writer.map(|writer| self.hide_writer_fingerprint(writer)),
            key: identity.key.map(|key| self.hide_key_fingerprint(key)),
            epoch: identity.epoch,
        }
    }

    fn hide_key_fingerprint(&self, KeyedBatch { key, fingerprint }: KeyedBatch) -> KeyedBatch {
        let input = [&key.0[..], &fingerprint.to_le_bytes()].concat();
        let [first, second, third, fourth, ..] = sha256(&self.fingerprint_key[..], &input);
        KeyedBatch { key, fingerprint: u32::from_le_bytes([first, second, third, fourth]) }
    }

    fn hide_writer_fingerprint(&self, writer: AppendWriter) -> AppendWriter {
        let id = writer.tag.id();
        let batch_num = writer.tag.batch_num();
        let input = (u128::from(id) << 64) | (u128::from(batch_num) << 32) | u128::from(writer.tag.fingerprint());
        let [first, second, third, fourth, ..] = sha256(&self.fingerprint_key[..], &input.to_le_bytes());
        let fingerprint = u32::from_le_bytes([first, second, third, fourth]);
        let tag = WriterTag::new(id, batch_num, batch_num - writer.tag.first_unacknowledged(), fingerprint);
        AppendWriter { tag: tag.expect("only the fingerprint differs from a valid tag"), ..writer }
    }

    /// Returns true if encrypting a batch takes long enough to need a helper thread.
    #[must_use]
    pub fn is_slow_to_encrypt(&self, batch: &Batch) -> bool {
        is_slow(batch.records().len() as u64, batch.bytes().len())
    }

    /// Returns true if decrypting batches takes long enough to need a helper thread.
    #[must_use]
    pub fn is_slow_to_decrypt(&self, batches: &[ReadBatch]) -> bool {
        let runs = batches.iter().flat_map(|batch| &batch.runs);
        is_slow(batches.iter().map(|batch| batch.records_count).sum(), runs.map(Bytes::len).sum())
    }

    const fn cipher(&self) -> Cipher {
        match self.key {
            CipherKey::Aegis(_) => Cipher::Aegis256,
            CipherKey::Gcm(_) => Cipher::Aes256Gcm,
        }
    }

    const fn nonce_bytes(&self) -> usize {
        match self.key {
            CipherKey::Aegis(_) => AEGIS_NONCE_BYTES,
            CipherKey::Gcm(_) => GCM_NONCE_BYTES,
        }
    }

    /// Returns the batch with its data records encrypted. Command records stay in plaintext.
    ///
    /// # Errors
    /// 500 `other` if the system random number generator fails. Nothing was appended.
    pub fn encrypt_batch(&self, batch: &Batch) -> Result<Batch, ApiError> {
        // Generate all nonces with one system call.
        let mut nonces = vec![0; batch.records().len() * self.nonce_bytes()];
        SystemRandom::new()
            .fill(&mut nonces)
            .map_err(|_| ApiError::new(Code::Other, "cannot encrypt: the system random number generator failed"))?;
        let mut nonces = nonces.chunks_exact(self.nonce_bytes());
        let envelope_bytes = self.nonce_bytes() + TAG_BYTES;
        let encrypted = encrypted::encrypt(batch, self.cipher(), envelope_bytes, |metered_bytes, plaintext, out| {
            let nonce = nonces.next().expect("a nonce for each record");
            out.extend_from_slice(nonce);
            let start = out.len();
            out.extend_from_slice(plaintext);
            let tag = self.encrypt(nonce, &self.associated_data(metered_bytes), &mut out[start..]);
            out.extend_from_slice(&tag);
            Ok(())
        });
        encrypted.map(|batch| batch.with_key_check(self.checks_key.then(|| self.key_check())))
    }

    /// Returns the batch with its records decrypted.
    ///
    /// # Errors
    /// 400 `decryption_failed` if the key is wrong; 503 if the stored data is corrupt.
    pub fn decrypt_batch(&self, batch: &ReadBatch) -> Result<ReadBatch, ApiError> {
        let runs: Result<Vec<Bytes>, ApiError> = batch.runs.iter().map(|run| self.decrypt_run(run)).collect();
        let ReadBatch { records_count, metered_bytes, last, arrived_s, .. } = *batch;
        Ok(ReadBatch { runs: runs?, records_count, metered_bytes, last, arrived_s })
    }

    fn decrypt_run(&self, run: &[u8]) -> Result<Bytes, ApiError> {
        let decrypted = encrypted::decrypt(run, |metered_bytes, envelope, out| self.open(metered_bytes, envelope, out));
        match decrypted {
            Ok(run) => Ok(Bytes::from(run)),
            Err(DecryptError::Cipher(())) => Err(ApiError::new(Code::DecryptionFailed, "record decryption failed")),
            Err(DecryptError::Malformed) => {
                let message = "an encrypted stream contains an unencrypted or corrupt record";
                tracing::error!("{message}");
                Err(Failure::Corrupt(message.into()).into())
            }
        }
    }

    /// Replaces the contents of `text` with the plaintext of an envelope.
    fn open(&self, metered_bytes: u32, envelope: &[u8], text: &mut Vec<u8>) -> Result<(), ()> {
        let (nonce, rest) = envelope.split_at_checked(self.nonce_bytes()).ok_or(())?;
        let (ciphertext, tag) = rest.split_last_chunk::<TAG_BYTES>().ok_or(())?;
        text.clear();
        text.extend_from_slice(ciphertext);
        self.decrypt(nonce, &self.associated_data(metered_bytes), text, tag)
    }

    /// Returns the associated data of a record, which binds the ciphertext to its stream and its metered size.
    fn associated_data(&self, metered_bytes: u32) -> Vec<u8> {
        [&self.stream[..], &metered_bytes.to_le_bytes()].concat()
    }

    fn encrypt(&self, nonce: &[u8], aad: &[u8], text: &mut [u8]) -> [u8; TAG_BYTES] {
        match &self.key {
            CipherKey::Aegis(key) => {
                Aegis256::<TAG_BYTES>::new(key, nonce.try_into().expect("sized above")).encrypt_in_place(text, aad)
            }
            CipherKey::Gcm(key) => {
                let nonce = Nonce::try_assume_unique_for_key(nonce).expect("sized above");
                let tag = key.seal_in_place_separate_tag(nonce, Aad::from(aad), text).expect("a record is small");
                tag.as_ref().try_into().expect("a tag has 16 bytes")
            }
        }
    }

    fn decrypt(&self, nonce: &[u8], aad: &[u8], text: &mut Vec<u8>, tag: &[u8; TAG_BYTES]) -> Result<(), ()> {
        match &self.key {
            CipherKey::Aegis(key) => {
                let nonce = nonce.try_into().expect("sized above");
                Aegis256::<TAG_BYTES>::new(key, nonce).decrypt_in_place(text, tag, aad).map_err(|_| ())
            }
            CipherKey::Gcm(key) => {
                let nonce = Nonce::try_assume_unique_for_key(nonce).expect("sized above");
                text.extend_from_slice(tag);
                key.open_in_place(nonce, Aad::from(aad), text).map_err(|_| ())?;
                text.truncate(text.len() - TAG_BYTES);
                Ok(())
            }
        }
    }
}

impl fmt::Debug for RecordCipher {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "RecordCipher({}, key redacted)", cipher_name(self.cipher()))
    }
}

const fn is_slow(records_count: u64, bytes: usize) -> bool {
    bytes as u64 + records_count * RECORD_COST_BYTES > INLINE_BYTES_MAX
}

/// Returns the permanently unique identity of a stream: its names and its IDs (docs/contributors/formats.md).
fn identity(cipher: Cipher, target: &Target, stream: StreamId) -> Vec<u8> {
    // The records of a stream that was set aside are bound to its former name. If its basin is lost, the target has
    // the name that the reader has supplied.
    let former = (target.basin_id == lost_found::BASIN_ID).then(|| FormerName::parse(&target.stream)).flatten();
    let (basin_id, basin, name) = match &former {
        Some(FormerName { basin_id, basin, stream }) => (*basin_id, basin.as_ref().unwrap_or(&target.basin), stream),
        None => (target.basin_id, &target.basin, &target.stream),
    };
    let mut identity = b"millrace record 1\0".to_vec();
    for part in [cipher_name(cipher), basin.as_str(), name.as_str()] {
        identity.extend_from_slice(&u32::try_from(part.len()).expect("names are short").to_le_bytes());
        identity.extend_from_slice(part.as_bytes());
    }
    identity.extend_from_slice(&basin_id.0.to_le_bytes());
    identity.extend_from_slice(&stream.0.to_le_bytes());
    identity
}

fn sha256(prefix: &[u8], rest: &[u8]) -> [u8; 32] {
    let mut context = Context::new(&SHA256);
    context.update(prefix);
    context.update(rest);
    context.finish().as_ref().try_into().expect("a SHA-256 digest has 32 bytes")
}

fn bad_header(reason: &str) -> ApiError {
    ApiError::new(Code::BadHeader, format!("Invalid header `{HEADER}`: {reason}"))
}

/// The request header that carries the encryption key.
pub static HEADER: HeaderName = HeaderName::from_static("s2-encryption-key");
/// Length of the Base64 encoding of 32 bytes.
pub const HEADER_BYTES_MAX: usize = 44;
const KEY_BYTES: usize = 32;
const TAG_BYTES: usize = 16;
const AEGIS_NONCE_BYTES: usize = 32;
/// The bytes that either cipher processes in at most half a millisecond, with the CPU's AES instructions.
const INLINE_BYTES_MAX: u64 = 512 << 10;
/// The fixed cost of a record, as the bytes that a cipher could process in that time.
const RECORD_COST_BYTES: u64 = 256;
const GCM_NONCE_BYTES: usize = 12;

#[cfg(test)]
#[path = "encryption_tests.rs"]
mod tests;
