//! Copies the records of one stream or partition from a backup to the server.
//!
//! An encrypted record is bound to its stream, so the command encrypts it again for the new one. Neither the key nor
//! the plaintext leaves the command.

use std::path::PathBuf;

use anyhow::Context as _;
use api::json::{cipher_name, resolved_stream_config};
use api::restore::{Destination, RestoreStep, StreamProgress};
use bytes::Bytes;
use commands::output::{CommandError, EXIT_USAGE};
use engine::event::Target;
use engine::format::frame::FrameHeader;
use engine::tasks::stream_restore::{StreamCopy, restored_lease};
use model::claim::CreateToken;
use model::key_check::KeyRule;
use model::{BasinId, BasinName, GroupId, Holder, Position, StreamId, StreamName};
use node::service::encryption::{RecordCipher, reencrypt_run};
use serde::de::IgnoredAny;
use serde_json::Value;

use super::connection::Connection;
use super::source::SourceStream;

/// Sends frames to a stream whose restore has begun.
struct Sender<'a> {
    connection: &'a mut Connection,
    destination: Destination,
    stream_id: u64,
    /// For each key, the cipher of the original stream and that of the new one. Empty without encryption.
    ciphers: Vec<[RecordCipher; 2]>,
}

/// Returns the Base64 keys in `files`, or else the one in the environment. A stream without a cipher needs none.
pub(super) fn load_keys(source: &SourceStream<'_>, files: &[PathBuf]) -> anyhow::Result<Vec<Vec<u8>>> {
    if source.row.cipher.is_none() {
        return Ok(Vec::new());
    }
    let read = |path: &PathBuf| commands::read_key(path).with_context(|| format!("cannot read {}", path.display()));
    let mut keys = files.iter().map(read).collect::<anyhow::Result<Vec<_>>>()?;
    let variable = std::env::var_os("S2_ENCRYPTION_KEY").filter(|key| !key.is_empty() && files.is_empty());
    keys.extend(variable.map(std::ffi::OsString::into_encoded_bytes));
    if keys.is_empty() {
        let error = CommandError::new("the stream is encrypted, and its records can be restored only with their key");
        return Err(error.hint("pass --encryption-key-file, or set S2_ENCRYPTION_KEY").status(EXIT_USAGE).into());
    }
    Ok(keys)
}

/// Restores a stream, or the part of it that an earlier run has left. Returns false if that run had finished.
pub(super) async fn restore_records(
    connection: &mut Connection,
    source: &SourceStream<'_>,
    destination: Destination,
    keys: &[Vec<u8>],
) -> anyhow::Result<bool> {
    let row = source.row;
    let config: Value = serde_json::from_str(&resolved_stream_config(&row.config))?;
    let cipher = row.cipher.map(|cipher| cipher_name(cipher).to_owned());
    let begin = RestoreStep::Begin { destination: destination.clone(), config: config.clone(), cipher };
    let progress: StreamProgress = connection.call(begin, &[]).await?;
    if progress.is_complete {
        return Ok(false);
    }
    let stream_id = progress.stream_id;
    let ciphers = ciphers(source, &connection.basin, &progress, keys)?;
    let key_rule = new_key_rule(row.key_rule(), &ciphers)?;
    let epoch = row.epoch().map_or(0, model::Epoch::get);
    if (key_rule != KeyRule::Any || epoch > 0) && !progress.can_protect {
        let protection = if epoch > 0 { "has an epoch" } else { "accepts only one key" };
        let error = CommandError::new(format!("the stream {protection}, which this server cannot enforce yet"));
        return Err(error.hint("upgrade all nodes, run `millrace cluster finalize`, and repeat this command").into());
    }
    let from = Position { seq_num: progress.seq_num, timestamp: progress.timestamp };
    Sender { connection, destination: destination.clone(), stream_id, ciphers }.send_from(source, from).await?;
    if progress.can_protect {
        let takes_name = connection.basin == source.basin().name && progress.name == row.name.as_str();
        let restored = restored_lease(row, takes_name);
        let lease = restored.held.map(|held| (held.holder.as_str().to_owned(), held.duration.as_ms().into()));
        let destination = destination.clone();
        let lease_generation = restored.generation;
        let protect = RestoreStep::Protect { destination, stream_id, key_rule, lease_generation, lease, epoch };
        connection.call::<IgnoredAny>(protect, &[]).await?;
    }
    let first_seq_num = row.first_seq_num();
    let end_seq_num = row.tail.seq_num;
    let finish = RestoreStep::Finish { destination, stream_id, first_seq_num, end_seq_num, config };
    connection.call::<IgnoredAny>(finish, &[]).await?;
    Ok(true)
}

impl Sender<'_> {
    async fn send_from(&mut self, source: &SourceStream<'_>, from: Position) -> anyhow::Result<()> {
        let mut copy = StreamCopy::new(source.row, from);
        let mut own = source.frames(source.row.id);
        while copy.lacks_pages()
            && let Some(frames) = own.next_chunk().await?
        {
            frames.iter().for_each(|(frame, payload)| copy.find_page(frame, payload));
        }
        for (id, numbers) in copy.sources(source.row) {
            let mut stored = source.frames(id);
            while let Some(frames) = stored.next_chunk().await? {
                for (frame, payload) in frames {
                    copy.push(&numbers, &frame, &payload)?;
                    while let Some(full) = copy.take_if_full() {
                        self.send(full).await?;
                    }
                }
            }
        }
        for rest in copy.finish() {
            self.send(rest).await?;
        }
        Ok(())
    }

    async fn send(&mut self, mut frames: Vec<(FrameHeader, Bytes)>) -> anyhow::Result<()> {
        let is_encrypted = !self.ciphers.is_empty();
        for (frame, payload) in frames.iter_mut().filter(|_| is_encrypted) {
            let wrong_key = || format!("no key decrypts all records below sequence number {}", frame.end_seq_num());
            *payload = reencrypt_run(payload, &self.ciphers).with_context(wrong_key)?;
        }
        let destination = self.destination.clone();
        let stream_id = self.stream_id;
        let append = RestoreStep::Append { destination, stream_id, is_encrypted };
        self.connection.call::<IgnoredAny>(append, &frames).await.map(drop)
    }
}

/// Returns the key rule of the copy. A check value is salted with its stream, so the copy needs another for the same
/// key.
fn new_key_rule(original: KeyRule, ciphers: &[[RecordCipher; 2]]) -> anyhow::Result<KeyRule> {
    let KeyRule::Only(check) = original else { return Ok(original) };
    let found = ciphers.iter().find(|[old, _]| old.key_check() == check);
    found.map(|[_, new]| KeyRule::Only(new.key_check())).context("no key decrypts the records of the stream")
}

fn ciphers(
    source: &SourceStream<'_>,
    basin: &BasinName,
    new: &StreamProgress,
    keys: &[Vec<u8>],
) -> anyhow::Result<Vec<[RecordCipher; 2]>> {
    let Some(cipher) = source.row.cipher else { return Ok(Vec::new()) };
    let target = |basin_id: BasinId, basin: &BasinName, stream: StreamName| {
        let group = GroupId::METADATA;
        Target {
            group,
            basin_id,
            basin: basin.clone(),
            stream,
            stream_id: None,
            create_token: CreateToken::default(),
            holder: Holder::ANONYMOUS,
        }
    };
    let from = target(source.row.basin, &source.basin().name, source.row.name.clone());
    let to = target(BasinId(new.basin_id), basin, StreamName::try_from(new.name.as_str())?);
    let pair = |key: &Vec<u8>| {
        let original = RecordCipher::new(cipher, key, &from, source.row.original_id()).ok()?;
        Some([original, RecordCipher::new(cipher, key, &to, StreamId(new.stream_id)).ok()?])
    };
    keys.iter().map(pair).collect::<Option<_>>().context("an encryption key is not the Base64 encoding of 32 bytes")
}
