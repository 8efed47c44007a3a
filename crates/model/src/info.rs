//! Committed state of basins and streams, as exposed outside the engine.

use std::sync::Arc;

use crate::config::{BasinConfig, Cipher, RetentionPolicy, StreamConfig};
use crate::name::{BasinName, StreamName};
use crate::placement::{BasinId, GroupId};
use crate::pool::Holder;

/// Committed state of a basin.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct BasinInfo {
    /// ID of the basin.
    pub id: BasinId,
    /// Basin name.
    pub name: BasinName,
    /// Basin configuration.
    pub config: BasinConfig,
    /// The server's default retention when the basin was created. It applies whenever a client sets none for the basin.
    pub default_retention: RetentionPolicy,
    /// Creation time in Unix milliseconds.
    pub created_at_ms: u64,
    /// Time of the delete request in Unix milliseconds. Set while deletion is in progress.
    pub deleted_at_ms: Option<u64>,
    /// The holder that created the basin.
    pub holder: Holder,
}

impl BasinInfo {
    /// Returns a basin without any settings.
    #[must_use]
    pub fn new(id: BasinId, name: BasinName, created_at_ms: u64) -> Self {
        let config = BasinConfig::default();
        Self {
            id,
            name,
            config,
            default_retention: RetentionPolicy::DEFAULT,
            created_at_ms,
            deleted_at_ms: None,
            holder: Holder::ANONYMOUS,
        }
    }

    /// Returns this basin with another configuration, which gets the basin's default retention unless it has one.
    ///
    /// S2's default of seven days stays implicit, so that a configuration reads back as it does in S2.
    #[must_use]
    pub fn with_config(&self, mut config: BasinConfig) -> Self {
        let mut defaults = config.default_stream_config.unwrap_or_default();
        if self.default_retention != RetentionPolicy::DEFAULT {
            defaults.retention.get_or_insert(self.default_retention);
        }
        defaults.retention_bytes.take_if(|bytes| *bytes == StreamConfig::UNLIMITED_BYTES);
        config.default_stream_config = defaults.non_empty();
        config.allow_multiple_keys.take_if(|is_allowed| !*is_allowed);
        Self { config, ..self.clone() }
    }

    /// Returns this basin after a PUT of `config`. Omitting a field never removes the cipher or shortens the retention.
    #[must_use]
    pub fn with_replaced_config(&self, mut config: BasinConfig) -> Self {
        config.stream_cipher = config.stream_cipher.or(self.config.stream_cipher);
        // A stream that is created without this option refuses a second key for good.
        config.allow_multiple_keys = config.allow_multiple_keys.or(self.config.allow_multiple_keys);
        let retention = self.config.default_stream_config.as_ref().and_then(|defaults| defaults.retention);
        if let Some(longer) = retention.filter(|retention| *retention > self.default_retention) {
            config.default_stream_config.get_or_insert_default().retention.get_or_insert(longer);
        }
        self.with_config(config)
    }
}

/// A change to the committed set of basins. It is visible to any code that observes a later reply.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum BasinChange {
    /// The basin was created or changed.
    Put(Arc<BasinInfo>),
    /// The basin was removed, and its name is free.
    Removed(BasinName),
}

/// A stream in a listing.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct StreamInfo {
    /// Stream name.
    pub name: StreamName,
    /// Creation time in Unix milliseconds.
    pub created_at_ms: u64,
    /// Time of the delete request in Unix milliseconds. Set while deletion is in progress.
    pub deleted_at_ms: Option<u64>,
    /// Cipher of the stream, fixed at creation.
    pub cipher: Option<Cipher>,
    /// Set if this entry is only a name claim. The given class group determines whether the stream exists.
    pub claimed_by: Option<GroupId>,
}
