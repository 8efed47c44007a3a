//! Streams and basins as others see them: committed state.

use std::sync::Arc;

use crate::config::{BasinConfig, Cipher};
use crate::name::{BasinName, StreamName};
use crate::placement::{BasinId, GroupId};

/// A basin as everyone may see it: committed state.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct BasinInfo {
    /// Its incarnation.
    pub id: BasinId,
    /// Its name.
    pub name: BasinName,
    /// Its configuration.
    pub config: BasinConfig,
    /// Milliseconds since the Unix epoch.
    pub created_at_ms: u64,
    /// Set while it is being deleted.
    pub deleted_at_ms: Option<u64>,
}

/// A change of the committed set of basins. Whoever learns of a later reply has seen it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum BasinChange {
    /// New or changed.
    Put(Arc<BasinInfo>),
    /// Gone; the name is free.
    Removed(BasinName),
}

/// A stream as listings show it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct StreamInfo {
    /// Its name.
    pub name: StreamName,
    /// Milliseconds since the Unix epoch.
    pub created_at_ms: u64,
    /// Set while it is being deleted.
    pub deleted_at_ms: Option<u64>,
    /// Fixed at creation.
    pub cipher: Option<Cipher>,
    /// It is only the claim of a name: the group of this class knows whether there is such a stream.
    pub claimed_by: Option<GroupId>,
}
