//! Feature levels, which keep new formats out of a deployment until its operator has finalized an upgrade.
//!
//! A level names a set of formats, and includes those of the lower levels. A binary writes and sends only the formats
//! of its deployment's level, so the previous version can replace it at any time. Only writers consult the level:
//! readers accept every format that they know, and applying an entry never depends on it.
//!
//! The model is Kafka's `metadata.version` (KIP-778). See docs/contributors/design/upgrades.md.

use std::fmt;

use serde::{Deserialize, Serialize};

/// A set of stored formats and peer messages. A value from a disk or a peer may exceed [`Self::LATEST`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(transparent)]
pub struct FeatureLevel(pub u32);

/// A change that waits for finalization. Every gate in the code names one, in a call of [`FeatureLevel::enables`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Feature {
    /// A stream's row stores the time of each skip, so that a read can rebuild the gap without its chunk.
    SkipTimes,
    /// A checkpoint stores how far the open segment is in the tier, so that a restart does not upload it again.
    UploadPositions,
    /// The erasure deadline covers the local disks, for which a checkpoint stores the segments with deleted data. Its
    /// default rises from 3 to 28 days.
    LocalErasure,
    /// A large group uploads only the rows that have changed since its base catalog.
    CatalogDeltas,
    /// A stream's row lists the records that were marked as lost, and a replica reports the extent of its corruption.
    LostRecords,
    /// The checksum of each piece of a checkpoint covers the kind of that piece.
    PieceKindChecksums,
    /// The log records the expiry of a lease. Until then, the stream refuses records without a fencing token.
    ExclusiveLeases,
    /// A request can identify its attempt to acquire a lease, and the reply has the token.
    LeaseAttempts,
    /// The generation of a lease is above the leader's clock, in microseconds.
    LastingGenerations,
    /// A new encrypted stream stores a check value of its first key, unless its basin allows several keys.
    KeyChecks,
    /// An access token stores its issuers, and one operation removes a token with those that it has issued.
    TokenIssuers,
    /// New basins and topics keep their records unless `default-retention` is set. A topic stores that default, and a
    /// forwarded PUT names the limits that its client has omitted.
    RetentionForEver,
    /// A leader sends how often a record itself has failed, and whether it was alone in the event that has failed.
    FailureCounts,
    /// The recovery point has a checksum, and names the newest objects of each group, which its leader reports.
    RecoveryPointObjects,
    /// A follower reports the corrupt chunks that it finds to its leader.
    ChunkReports,
    /// Erasure replaces corrupt records in the log with `LOST` frames. Enabling it counts as a deletion, because
    /// earlier versions have kept trimmed records in partly trimmed frames.
    ExactErasure,
    /// An operation moves a Standard or Express stream without a claim to the lost-and-found basin.
    LostAndFound,
    /// The files that identify a node or a drive have a second copy, and a shard records its end when it stops.
    SecondCopies,
    /// A stream's row states which records a recovery has replaced in the tier, so that reads avoid their local copies.
    ReplacedRecords,
    /// A forwarded append names the connection of its client, and the time for which that client still waits.
    ForwardedCallers,
    /// One peer message carries the entries of several groups.
    BatchedEntries,
    /// Shards measure each other with probes, and the reply to a forwarded append separates the disk from the quorum.
    SlowNodes,
    /// A Raft group stores the idempotency keys of recent appends.
    IdempotencyKeys,
    /// A stream stores the highest epoch of its appends.
    Epochs,
}

/// The feature levels that a node stores in its data directory. They differ only during a finalization.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeLevel {
    /// The level whose formats the node writes.
    pub active: FeatureLevel,
    /// The level that a binary must support to open the directory, or to connect to the node. At least `active`.
    pub required: FeatureLevel,
}

/// The error for data that only a later version of Millrace can use.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct UnsupportedLevel {
    required: FeatureLevel,
    supported: FeatureLevel,
}

impl FeatureLevel {
    /// The level of versions 0.5.0 to 0.7.0. It applies to all data that stores no level or a lower one.
    pub const BASE: Self = Self(3);
    /// The level of the previous release, from which a cluster can be upgraded one node at a time.
    pub const PREVIOUS: Self = Self(4);
    /// The highest level that this version supports.
    pub const LATEST: Self = Self(5);

    /// Returns true if a deployment at this level may use `feature`.
    #[must_use]
    pub const fn enables(self, feature: Feature) -> bool {
        self.0 >= feature.level().0
    }

    /// Checks that a binary whose highest level is `self` can use data of the level `required`.
    ///
    /// # Errors
    ///
    /// If `required` is higher.
    pub const fn check_supports(self, required: Self) -> Result<(), UnsupportedLevel> {
        if required.0 <= self.0 { Ok(()) } else { Err(UnsupportedLevel { required, supported: self }) }
    }

    /// Returns the features that a finalization from this level to `target` enables.
    pub fn features_up_to(self, target: Self) -> impl Iterator<Item = Feature> {
        Feature::ALL.into_iter().filter(move |feature| !self.enables(*feature) && target.enables(*feature))
    }
}

impl Feature {
    /// All features above [`FeatureLevel::BASE`].
    pub const ALL: [Self; 24] = [
        Self::SkipTimes,
        Self::UploadPositions,
        Self::CatalogDeltas,
        Self::LostRecords,
        Self::LocalErasure,
        Self::PieceKindChecksums,
        Self::ExclusiveLeases,
        Self::LeaseAttempts,
        Self::LastingGenerations,
        Self::KeyChecks,
        Self::TokenIssuers,
        Self::RetentionForEver,
        Self::FailureCounts,
        Self::RecoveryPointObjects,
        Self::ChunkReports,
        Self::ExactErasure,
        Self::LostAndFound,
        Self::SecondCopies,
        Self::ReplacedRecords,
        Self::ForwardedCallers,
        Self::BatchedEntries,
        Self::SlowNodes,
        Self::IdempotencyKeys,
        Self::Epochs,
    ];

    /// Returns the first level that has the feature.
    #[must_use]
    pub const fn level(self) -> FeatureLevel {
        match self {
            Self::SkipTimes | Self::UploadPositions | Self::LocalErasure | Self::CatalogDeltas | Self::LostRecords => {
                FeatureLevel(4)
            }
            Self::PieceKindChecksums
            | Self::ExclusiveLeases
            | Self::LeaseAttempts
            | Self::LastingGenerations
            | Self::KeyChecks
            | Self::SecondCopies
            | Self::TokenIssuers
            | Self::LostAndFound
            | Self::FailureCounts
            | Self::RecoveryPointObjects
            | Self::ChunkReports
            | Self::ExactErasure
            | Self::ReplacedRecords
            | Self::ForwardedCallers
            | Self::BatchedEntries
            | Self::SlowNodes
            | Self::IdempotencyKeys
            | Self::Epochs
            | Self::RetentionForEver => FeatureLevel(5),
        }
    }

    /// Returns a noun phrase for the operator.
    #[must_use]
    pub const fn description(self) -> &'static str {
        match self {
            Self::SkipTimes => "a more robust format for the sequence numbers that a restore or a recovery skips",
            Self::UploadPositions => "fewer repeated uploads to the tier after a restart",
            Self::LocalErasure => {
                "the erasure of deleted data from the local disks. The deadline for the tier RISES FROM 3 TO 28 DAYS, \
                 unless erasure-deadline is set"
            }
            Self::CatalogDeltas => "smaller uploads to the tier if there are many streams",
            Self::LostRecords => "`millrace cluster mark-lost`, for corrupt records without an intact copy",
            Self::ChunkReports => "the repair of a corrupt chunk that only a follower has noticed",
            Self::RecoveryPointObjects => {
                "a recovery point with which a restore notices that a newest object is missing"
            }
            Self::FailureCounts => "the count of a record's own failures, by which a consumer's handler gives up on it",
            Self::ExactErasure => "the erasure of deleted data beside corrupt records, and of what 0.8.0 has missed",
            Self::TokenIssuers => {
                "a record of each new token's issuer. Revoking a token then REVOKES THE TOKENS that it issued"
            }
            Self::LostAndFound => "the basin millrace-lost-found, for streams that a restore has left without a name",
            Self::ExclusiveLeases => "the refusal of appends without a fencing token while a lease is held",
            Self::LeaseAttempts => "the field attempt_id, with which a client can repeat the acquisition of a lease",
            Self::LastingGenerations => "lease generations that also rise when a stream is deleted and created again",
            Self::KeyChecks => "the check that a new encrypted stream has one key, with its option allow_multiple_keys",
            Self::SecondCopies => "second copies of the files that identify a node, from which a start repairs them",
            Self::ReplacedRecords => "a recovery after which the deleted keys of compacted streams stay deleted",
            Self::ForwardedCallers => "fair turns and deadlines for the appends that another node forwards",
            Self::BatchedEntries => "fewer messages between nodes under load",
            Self::SlowNodes => "moving leaders and readers away from a node whose links or CPUs are slow",
            Self::IdempotencyKeys => "the use of idempotency keys in appends",
            Self::Epochs => "the use of epochs in appends",
            Self::PieceKindChecksums => "a more complete checksum in the checkpoints on the local disks",
            Self::RetentionForEver => {
                "an INFINITE RETENTION instead of 7 days for new basins and topics and for Kafka's offsets, unless \
                 default-retention and kafka-offsets-retention are set"
            }
        }
    }
}

impl NodeLevel {
    /// Returns the levels of a node that writes the formats of `level`.
    #[must_use]
    pub const fn at(level: FeatureLevel) -> Self {
        Self { active: level, required: level }
    }

    /// Returns the lowest levels with which a node refuses the versions that lack `level`.
    #[must_use]
    pub const fn requiring(level: FeatureLevel) -> Self {
        Self { active: FeatureLevel::BASE, required: level }
    }

    /// Returns the higher value of each level.
    #[must_use]
    pub fn raised_to(self, other: Self) -> Self {
        let active = self.active.max(other.active);
        Self { active, required: self.required.max(other.required).max(active) }
    }
}

impl Default for FeatureLevel {
    fn default() -> Self {
        Self::BASE
    }
}

impl fmt::Display for FeatureLevel {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

impl fmt::Display for UnsupportedLevel {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { required, supported } = self;
        write!(
            f,
            "it has feature level {required}, but this version of Millrace supports only levels up to {supported}. \
             Use the version that wrote it, or a later one"
        )
    }
}

impl std::error::Error for UnsupportedLevel {}
