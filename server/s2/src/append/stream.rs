//! A resolved stream, and the preparation of appends to it.

use api::{ApiError, AppendConditions};
use engine::event::{Append, AppendIdentity, Target};
use http::HeaderMap;
use model::Batch;
use node::service::encryption::{self, RecordCipher};
use node::shard_client::locate::{ResolvedStream, is_routed};

/// The stream to which a session, or an append with a stream ID, writes.
#[derive(Clone)]
pub(crate) struct SessionStream {
    /// Includes the stream's ID, so that appends never continue in a new stream of the same name.
    pub(super) target: Target,
    /// Set if the stream is encrypted.
    record_cipher: Option<RecordCipher>,
    /// True if the client chose this node because it is the leader.
    pub(super) is_routed: bool,
}

impl SessionStream {
    /// Builds the record cipher from the key in `headers`, if the stream is encrypted.
    pub(super) fn new(stream: ResolvedStream, headers: &HeaderMap) -> Result<Self, ApiError> {
        let record_cipher = encryption::record_cipher(headers, stream.cipher, &stream.target, stream.id)?;
        Ok(Self { target: stream.target, record_cipher, is_routed: is_routed(headers) })
    }

    /// Returns a stream that has not been looked up. If it is encrypted, its shard rejects the appends.
    pub(super) fn unencrypted(target: Target, headers: &HeaderMap) -> Self {
        Self { target, record_cipher: None, is_routed: is_routed(headers) }
    }

    pub(super) const fn is_encrypted(&self) -> bool {
        self.record_cipher.is_some()
    }

    /// Returns true if [`Self::prepare`] needs a helper thread.
    pub(super) fn is_slow_to_prepare(&self, batch: &Batch) -> bool {
        self.record_cipher.as_ref().is_some_and(|cipher| cipher.is_slow_to_encrypt(batch))
    }

    /// Returns the append of a batch outside any session, encrypted if the stream is.
    pub(super) fn prepare(
        &self,
        mut batch: Batch,
        conditions: AppendConditions,
        mut identity: AppendIdentity,
    ) -> Result<Append, ApiError> {
        if let Some(record_cipher) = &self.record_cipher {
            batch = record_cipher.encrypt_batch(&batch)?;
            identity = record_cipher.hide_fingerprints(identity);
        }
        let AppendConditions { match_seq_num, fencing_token } = conditions;
        let identity = identity.boxed();
        Ok(Append { match_seq_num, fencing_token, identity, ..Append::new(self.target.clone(), batch) })
    }
}
