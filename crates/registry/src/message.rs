//! The requests and responses of the registry.
//!
//! Nodes forward them to the metadata leader in postcard encoding, which numbers variants and fields by position. New
//! variants must therefore be added at the end, and existing ones must not change.

use model::grant::StoredGrant;
use model::kafka::{TopicId, TopicName};
use model::network_policy::{Cidrs, PolicyId};
use model::{BasinId, Principal, RetentionPolicy};
use serde::{Deserialize, Serialize};

use super::config::ConfigEdit;
use super::consumers::{ConsumerChange, ConsumerOutcome};
use super::grants::as_rows;
use super::limits::{LimitSubject, StoredLimits};
use super::refusal::RegistryRefusal;
use super::rewinds::RewindReport;
use super::rows::ListenerAddress;
use super::token_activity::TokenUse;
use crate::serde_remote::{BasinIdDef, TopicIdDef};

/// A request to the registry.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum RegistryRequest {
    /// Raises the feature level, unless it is already as high. The response is `Done`.
    RaiseFeatureLevel {
        /// A level that every node supports.
        level: u32,
    },
    /// Returns an ID that no producer has had, in `ProducerId`.
    AllocateProducerId,
    /// Changes a topic. The response is `Revision`.
    Topic(TopicRequest),
    /// Creates a network policy. The response is `Policy`.
    CreatePolicy {
        /// The policy's ID. The caller chooses the nonce at random.
        #[serde(with = "text")]
        id: PolicyId,
        /// The allowed client addresses.
        #[serde(with = "text")]
        cidrs: Cidrs,
    },
    /// Deletes a network policy. The host must first check that no token is bound to it. The response is `Policy`.
    DeletePolicy {
        /// The policy's ID.
        #[serde(with = "text")]
        id: PolicyId,
    },
    /// Replaces the rate limits of a principal or basin. The response is `Done`.
    SetLimits {
        /// The principal or basin.
        subject: LimitSubject,
        /// The new limits, or `None` to return to those in each node's settings.
        limits: Option<StoredLimits>,
    },
    /// Updates the activity of access tokens. The response is `Done`.
    RecordTokenUse {
        /// Token IDs, each with a recent use.
        used: Vec<(String, TokenUse)>,
        /// The rows of tokens that were revoked or replaced.
        ended: Vec<(String, TokenUse)>,
    },
    /// Stores the addresses of all Kafka listeners of a node. The response is `Done`.
    RegisterListeners {
        /// The node's ID.
        node: u64,
        /// The advertised host of the default listener.
        host: String,
        /// The advertised port of the default listener, or 0 if the node has none.
        port: u16,
        /// The node's zone, if it has one.
        rack: Option<String>,
        /// The other listeners.
        named_listeners: Vec<ListenerAddress>,
    },
    /// Stores grants atomically. The response is `Done`, also if some exist already.
    AddGrants {
        /// The grants.
        #[serde(with = "as_rows")]
        grants: Vec<StoredGrant>,
        /// The principal against whose limit they count, or `None` for a client with `alter-grants` on everything.
        grantor: Option<Principal>,
    },
    /// Removes grants atomically. The response is `Done`, also if some do not exist.
    RemoveGrants {
        /// The grants.
        #[serde(with = "as_rows")]
        grants: Vec<StoredGrant>,
    },
    /// Changes a named consumer. The response is `Consumer`.
    Consumer {
        /// The consumer's basin.
        #[serde(with = "BasinIdDef")]
        basin: BasinId,
        /// The change.
        change: ConsumerChange,
    },
    /// Records that the transactions which some rewinds have left open are ended. The response is `Done`.
    RecordRewinds(RewindReport),
    /// Records that a backup is complete, unless a later one is already recorded. The response is `Done`.
    RecordBackup {
        /// The start of the backup, in Unix milliseconds.
        started_ms: u64,
    },
}

/// A change to the topic with a given ID.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct TopicRequest {
    /// The topic's basin.
    #[serde(with = "BasinIdDef")]
    pub basin: BasinId,
    /// The topic's name.
    pub name: TopicName,
    /// The topic's ID. For a creation, the caller chooses it at random.
    #[serde(with = "TopicIdDef")]
    pub id: TopicId,
    /// If true, the request is checked but nothing is written.
    pub validate_only: bool,
    /// The change.
    pub change: TopicChange,
}

/// The kinds of change to a topic.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum TopicChange {
    /// Creates the topic. Idempotent for the same ID.
    Create {
        /// The number of partitions.
        partitions_count: u32,
        /// The settings that differ from the defaults.
        settings: Vec<ConfigEdit>,
        /// True if the client may turn existing streams into partitions.
        may_adopt: bool,
        /// The number of replicas that the client requested, or `None` for all.
        replication_factor: Option<u32>,
    },
    /// Changes the topic's settings.
    Alter {
        /// The changes, at most one per setting.
        edits: Vec<ConfigEdit>,
        /// If true, the other settings return to their defaults, unless that would remove records sooner.
        resets_others: bool,
    },
    /// Adds partitions.
    Grow {
        /// The new total number of partitions.
        partitions_count: u32,
        /// True if the client may turn existing streams into partitions.
        may_adopt: bool,
    },
    /// Hides the topic from clients and starts the deletion of its partitions.
    Delete,
    /// From the reconciler: all partitions reflect this revision. For a deleted topic, this frees the name.
    MarkSynced {
        /// The revision that was applied.
        revision: u64,
        /// The term of the metadata group in which the reconciler worked.
        term: u64,
        /// The number of partitions in that revision.
        partitions_count: u32,
        /// The encoded locations of the partitions, which is empty if none is in a storage-class shard.
        locations: Vec<u8>,
    },
    /// From the reconciler: a partition refuses this revision for a reason that needs the operator's attention.
    MarkFailed {
        /// The revision that could not be applied.
        revision: u64,
        /// The explanation for clients.
        reason: String,
    },
    /// From the reconciler: starts a new revision, because a restore may have left the partitions in another state.
    Resync,
    /// Creates a topic whose partitions a restore from a backup fills. Idempotent for the same `restore_id`.
    BeginRestore {
        /// Identifies the backup and the topic in it.
        restore_id: u64,
        /// The number of partitions.
        partitions_count: u32,
        /// The settings that differ from the defaults.
        settings: Vec<ConfigEdit>,
    },
    /// Hands a restored topic to the reconciler, which makes it visible. All partitions must be complete.
    FinishRestore,
    /// Changes the number of replicas that clients see.
    SetReplicationFactor {
        /// The new number.
        replication_factor: u32,
    },
}

/// The response of the registry.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum RegistryResponse {
    /// The request succeeded.
    Done,
    /// A new producer ID.
    ProducerId(i64),
    /// The topic's revision. The change is complete once the partitions have reached it.
    Revision(u64),
    /// The request had no effect.
    Refused(RegistryRefusal),
    /// The outcome of a request about a network policy.
    Policy(PolicyOutcome),
    /// The outcome of a request about a named consumer.
    Consumer(ConsumerOutcome),
}

/// The outcome of creating or deleting a network policy.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum PolicyOutcome {
    /// The policy was created.
    Created {
        /// The creation time in Unix milliseconds.
        created_at_ms: u64,
    },
    /// The policy was deleted.
    Deleted,
    /// Another policy has the slug.
    SlugTaken,
    /// The limit on policies is reached.
    TooMany,
    /// No policy has the ID.
    NotFound,
}

impl RegistryRequest {
    /// Gives the topic that this request creates its default. A restored topic has that of its original instead.
    pub fn set_default_retention(&mut self, retention: RetentionPolicy) {
        if let Self::Topic(TopicRequest { change: TopicChange::Create { settings, .. }, .. }) = self {
            settings.extend(ConfigEdit::default_retention(retention));
        }
    }

    /// Encodes the request for another node.
    #[must_use]
    pub fn encode(&self) -> Vec<u8> {
        postcard::to_vec(self).expect("postcard supports all field types")
    }

    /// Decodes the output of [`RegistryRequest::encode`].
    #[must_use]
    pub fn decode(bytes: &[u8]) -> Option<Self> {
        postcard::from_bytes(bytes).ok()
    }

    /// Returns the basin whose rows the request changes.
    #[must_use]
    pub const fn basin(&self) -> Option<BasinId> {
        match self {
            Self::Topic(request) => Some(request.basin),
            // A retired ID may belong to a basin that no longer exists.
            Self::Consumer { change: ConsumerChange::Retire(_), .. } => None,
            Self::Consumer { basin, .. } => Some(*basin),
            Self::RaiseFeatureLevel { .. }
            | Self::AllocateProducerId
            | Self::SetLimits { .. }
            | Self::RecordTokenUse { .. }
            | Self::RecordRewinds(_)
            | Self::RecordBackup { .. }
            | Self::RegisterListeners { .. }
            | Self::AddGrants { .. }
            | Self::RemoveGrants { .. }
            | Self::CreatePolicy { .. }
            | Self::DeletePolicy { .. } => None,
        }
    }

    /// Returns true for the steps of deleting a topic, a consumer or grants, which must work in a full log. So must a
    /// finalization, which writes one small row after it has ended the way back.
    #[must_use]
    pub const fn reclaims_space(&self) -> bool {
        matches!(self, Self::Topic(TopicRequest { change: TopicChange::Delete | TopicChange::MarkSynced { .. }, .. }))
            || matches!(self, Self::RemoveGrants { .. } | Self::RaiseFeatureLevel { .. })
            || matches!(
                self,
                Self::Consumer {
                    change: ConsumerChange::Delete { .. }
                        | ConsumerChange::MarkUninstalled(_)
                        | ConsumerChange::Retire(_),
                    ..
                }
            )
    }

    /// Returns true if clients can increase the size of the rows without bound by repeating such requests. The
    /// coordinator itself judges a change of settings, which may also shrink its row.
    #[must_use]
    pub const fn may_grow(&self) -> bool {
        let Self::Topic(TopicRequest { change, .. }) = self else { return false };
        matches!(change, TopicChange::Create { .. } | TopicChange::Grow { .. } | TopicChange::BeginRestore { .. })
    }
}

impl RegistryResponse {
    /// Encodes the response for another node.
    #[must_use]
    pub fn encode(&self) -> Vec<u8> {
        postcard::to_vec(self).expect("postcard supports all field types")
    }

    /// Decodes the output of [`RegistryResponse::encode`].
    #[must_use]
    pub fn decode(bytes: &[u8]) -> Option<Self> {
        postcard::from_bytes(bytes).ok()
    }
}

mod text {
    use std::fmt::Display;
    use std::str::FromStr;

    use serde::de::Error as _;
    use serde::{Deserialize as _, Deserializer, Serializer};

    pub(super) fn serialize<S: Serializer>(value: &impl Display, to: S) -> Result<S::Ok, S::Error> {
        to.serialize_str(&value.to_string())
    }

    pub(super) fn deserialize<'de, D: Deserializer<'de>, T: FromStr<Err: Display>>(from: D) -> Result<T, D::Error> {
        String::deserialize(from)?.parse().map_err(D::Error::custom)
    }
}
