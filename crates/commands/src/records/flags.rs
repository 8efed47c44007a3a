//! Flags that several record commands share: append conditions, idempotency keys and encryption keys.

use std::io::Read;
use std::path::{Path, PathBuf};

use anyhow::Context;
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use clap::builder::RangedU64ValueParser;
use client::{Client, Conditions, EPOCH_MAX, EncryptionKey, IDEMPOTENCY_KEY_BYTES_MAX, StreamClient, text_file};
use model::{FencingToken, InvalidName};

use crate::address::StreamAddress;
use crate::output::{CommandError, EXIT_USAGE};

/// The preconditions of an append.
#[derive(Debug, clap::Args)]
pub(super) struct ConditionArgs {
    /// Fail unless this is the stream's current fencing token
    #[arg(long, value_name = "TOKEN", value_parser = parse_fencing_token)]
    fencing_token: Option<FencingToken>,
    /// Fail unless the first record receives this sequence number, and each further record the next one
    #[arg(long, value_name = "SEQ_NUM")]
    match_seq_num: Option<u64>,
}

impl ConditionArgs {
    pub(super) fn conditions(&self) -> Conditions {
        let mut conditions = Conditions::default();
        conditions.fencing_token = self.fencing_token.as_ref().map(|token| token.as_str().to_owned());
        conditions.match_seq_num = self.match_seq_num;
        conditions
    }
}

pub(super) fn parse_fencing_token(text: &str) -> Result<FencingToken, InvalidName> {
    text.try_into()
}

pub(crate) fn epoch_parser() -> RangedU64ValueParser {
    clap::value_parser!(u64).range(..=EPOCH_MAX)
}

/// An empty key is an error, because it usually comes from a variable that is not set.
pub(super) fn parse_idempotency_key(text: &str) -> Result<String, String> {
    match text.len() {
        1..=IDEMPOTENCY_KEY_BYTES_MAX => Ok(text.to_owned()),
        bytes => Err(format!("the key must have 1 to {IDEMPOTENCY_KEY_BYTES_MAX} bytes, not {bytes}")),
    }
}

/// The key of an encrypted stream.
#[derive(Debug, Default, clap::Args)]
pub(super) struct KeyArgs {
    /// File with the key of an encrypted stream: 32 bytes in Base64. The default is the key in `S2_ENCRYPTION_KEY`
    #[arg(long, value_name = "FILE")]
    encryption_key_file: Option<PathBuf>,
}

impl KeyArgs {
    /// Returns the key, if there is one.
    pub(super) fn key(&self) -> anyhow::Result<Option<EncryptionKey>> {
        let key = match &self.encryption_key_file {
            Some(path) => Some(read_key(path).with_context(|| format!("cannot read {}", path.display()))?),
            None => {
                std::env::var_os("S2_ENCRYPTION_KEY").filter(|key| !key.is_empty()).map(|key| key.into_encoded_bytes())
            }
        };
        Ok(key.as_deref().map(parse_key).transpose()?)
    }
}

/// Returns the handle of a stream, with its key if there is one.
pub(super) fn keyed_handle(client: &Client, address: &StreamAddress, key: Option<EncryptionKey>) -> StreamClient {
    match key {
        Some(key) => address.handle(client).with_encryption_key(key),
        None => address.handle(client),
    }
}

/// Reads the file with an encryption key, up to a size that any valid key has.
///
/// # Errors
///
/// If the file cannot be read.
pub fn read_key(path: &Path) -> std::io::Result<Vec<u8>> {
    let mut key = Vec::new();
    text_file::open(path)?.take(KEY_FILE_BYTES_MAX).read_to_end(&mut key)?;
    Ok(key)
}

fn parse_key(text: &[u8]) -> Result<EncryptionKey, CommandError> {
    let key = STANDARD.decode(text.trim_ascii()).ok().filter(|key| key.len() == 32);
    key.and_then(|key| EncryptionKey::new(&STANDARD.encode(key)).ok()).ok_or_else(|| {
        CommandError::new("the encryption key is not the Base64 encoding of 32 bytes")
            .hint("pass the stream's key, without other text; only for a new stream, use `openssl rand -base64 32`")
            .status(EXIT_USAGE)
    })
}

/// The rest of a longer file is ignored.
const KEY_FILE_BYTES_MAX: u64 = 1024;

/// The flag of the commands that read from a position.
#[derive(Debug, Clone, Copy, clap::Args)]
pub(crate) struct GapArgs {
    /// Continue after records that were trimmed or have expired before they were read, instead of failing
    #[arg(long)]
    pub(crate) accept_gaps: bool,
}
