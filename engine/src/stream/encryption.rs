//! What a stream knows about its encryption besides the cipher (docs/guides/encryption.md).
//!
//! A read fails at the first record that its key does not decrypt, so one append with another key would block all
//! readers. A stream therefore stores a check value of its first key. The leader compares it with that of each batch,
//! in the pending state, so that only one of two racing first keys is accepted.

use model::config::StreamCipher;
use model::key_check::KeyRule;
use model::{Batch, Rejected, StreamId};

use crate::stream::key_rule::Encryption;
use crate::stream::pending::StreamView;
use crate::stream::state::Stream;
use crate::stream::table::StreamTable;

impl Stream {
    /// Returns the parameters of the encryption, if the stream has a cipher.
    #[must_use]
    pub fn stream_cipher(&self) -> Option<StreamCipher> {
        let cipher = self.cipher?;
        let Encryption { original_id, key_rule } = self.encryption();
        Some(StreamCipher { cipher, original_id, checks_key: key_rule != KeyRule::Any })
    }

    /// Returns the ID to which encrypted records are bound.
    #[must_use]
    pub fn original_id(&self) -> StreamId {
        self.encryption().original_id.unwrap_or(self.id)
    }

    /// Returns the keys with which the stream accepts records.
    #[must_use]
    pub fn key_rule(&self) -> KeyRule {
        self.encryption().key_rule
    }

    /// Returns true if a worker has prepared `batch` as [`Self::stream_cipher`] requires.
    pub(crate) fn matches_cipher_of(&self, batch: &Batch) -> bool {
        batch.cipher() == self.cipher && (batch.key_check().is_some() || self.key_rule() == KeyRule::Any)
    }

    /// Returns a copy with another ID, whose encrypted records stay bound to the original one.
    pub(crate) fn with_id(&self, id: StreamId) -> Self {
        let original_id = Some(self.original_id()).filter(|original| self.cipher.is_some() && *original != id);
        let mut copy = Self { id, ..self.clone() };
        copy.set_encryption(Encryption { original_id, ..self.encryption() });
        copy
    }

    pub(crate) fn set_key_rule(&mut self, key_rule: KeyRule) {
        self.set_encryption(Encryption { key_rule, ..self.encryption() });
    }

    pub(crate) fn set_encryption(&mut self, encryption: Encryption) {
        self.change_protection(|protection| protection.encryption = encryption);
    }

    fn encryption(&self) -> Encryption {
        self.protection.as_ref().map(|protection| protection.encryption).unwrap_or_default()
    }
}

impl StreamTable {
    /// Applies a new key rule.
    pub(crate) fn set_key_rule(&mut self, id: StreamId, rule: KeyRule) {
        if let Some(stream) = self.get_mut(id) {
            stream.set_key_rule(rule);
            let level = stream.required_level();
            self.require(level);
        }
    }
}

/// Checks the key of a batch. Returns the rule to log with the batch, if that has the stream's first encrypted record.
///
/// Commands are stored in plaintext, so a batch without other records passes, and sets no key.
pub(crate) fn admit_key(stream: StreamView<'_>, batch: &Batch) -> Result<Option<KeyRule>, Rejected> {
    let Some(given) = batch.key_check().filter(|_| batch.has_data()) else { return Ok(None) };
    match stream.key_rule() {
        KeyRule::First => Ok(Some(KeyRule::Only(given))),
        KeyRule::Only(expected) if expected != given => Err(Rejected::WrongKey),
        KeyRule::Only(_) | KeyRule::Any => Ok(None),
    }
}
