//! Committed state of basins and streams, as exposed outside the engine.

use std::sync::Arc;

use crate::config::{BasinConfig, Cipher};
use crate::name::{BasinName, StreamName};
use crate::placement::{BasinId, GroupId};

/// Committed state of a basin.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct BasinInfo {
    /// ID of the basin.
    pub id: BasinId,
    /// Basin name.
    pub name: BasinName,
    /// Basin configuration.
    pub config: BasinConfig,
    /// Creation time in Unix milliseconds.
    pub created_at_ms: u64,
    /// Time of the delete request in Unix milliseconds. Set while deletion is in progress.
    pub deleted_at_ms: Option<u64>,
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
