//! The stream that a request addresses, and the settings with which a request may create it.

use std::sync::Arc;

use model::claim::CreateToken;
use model::config::{Cipher, ResolvedStreamConfig};
use model::{BasinId, BasinName, GroupId, Holder, StreamId, StreamName};

/// The stream that a request addresses. The worker has already resolved the basin and the group.
#[derive(Debug, Clone)]
pub struct Target {
    /// The group that owns the stream's slot, or the group of its storage class.
    pub group: GroupId,
    /// The basin's ID, which differs from that of any deleted basin with the same name.
    pub basin_id: BasinId,
    /// The basin's name, for error messages.
    pub basin: BasinName,
    /// The stream's name.
    pub stream: StreamName,
    /// The stream with which a session started. A later stream with the same name counts as not found.
    pub stream_id: Option<StreamId>,
    /// For a storage-class group, the create token of the claim that routed the request there.
    pub create_token: CreateToken,
    /// The holder towards whose share a new stream or a waiting reader counts.
    pub holder: Holder,
}

impl Target {
    /// The low half of a `stream_id` of which only the high half, the generation, is known. No stream has this slot.
    pub(crate) const ANY_SLOT: u32 = u32::MAX;

    /// Returns the target of an append to the stream with this name and generation, in a data group.
    #[must_use]
    pub fn with_generation(self, generation: u32) -> Self {
        Self { stream_id: Some(StreamId((u64::from(generation) << 32) | u64::from(Self::ANY_SLOT))), ..self }
    }
}

/// The settings with which a missing stream is created.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct StreamSpec {
    /// The configuration, resolved against the basin's defaults.
    pub config: Arc<ResolvedStreamConfig>,
    /// The basin's cipher.
    pub cipher: Option<CipherSpec>,
}

impl StreamSpec {
    /// Returns true if the stream is to be encrypted with only one key.
    pub(crate) fn has_one_key(&self) -> bool {
        self.cipher.is_some_and(|new| !new.allows_multiple_keys)
    }
}

/// The encryption of a new stream.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct CipherSpec {
    /// The algorithm.
    pub cipher: Cipher,
    /// If false, the stream accepts only the key of its first record, provided that the feature level enables this.
    pub allows_multiple_keys: bool,
}

impl From<Cipher> for CipherSpec {
    fn from(cipher: Cipher) -> Self {
        Self { cipher, allows_multiple_keys: false }
    }
}
