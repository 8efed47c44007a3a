//! Basin and stream configuration.
//!
//! A [`StreamConfig`] holds only the fields that a client set. [`StreamConfig::resolve`] fills in the rest once, at
//! stream creation, so later changes to the basin's defaults do not affect the stream.

use std::sync::Arc;

use crate::feature_level::{Feature, FeatureLevel};
use crate::kafka::TopicId;
use crate::placement::StreamId;

/// Retention policy of a stream. The greater of two policies keeps records longer.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum RetentionPolicy {
    /// Keep records for this many seconds after they are written. Never 0.
    AgeSecs(u64),
    /// Keep records until they are trimmed.
    Infinite,
}

impl RetentionPolicy {
    /// Seven days, which is S2's default. Stored formats encode it as absence, so this value must never change.
    pub const DEFAULT: Self = Self::AgeSecs(604_800);

    /// Returns the retention of new basins and topics if the operator has not set one.
    #[must_use]
    pub const fn default_at(level: FeatureLevel) -> Self {
        if level.enables(Feature::RetentionForEver) { Self::Infinite } else { Self::DEFAULT }
    }
}

/// Source of record timestamps.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum TimestampingMode {
    /// Use the client's timestamp if present, and the arrival time otherwise.
    ClientPrefer,
    /// Use the client's timestamp, and reject a batch in which any record has none.
    ClientRequire,
    /// Always use the arrival time.
    Arrival,
}

/// Storage classes for metering. Any other name is served and metered as the default class.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Default)]
pub enum MeteredClass {
    /// The default class: `native`, or any unrecognized name.
    #[default]
    Native,
    /// `express`
    Express,
    /// `standard`
    Standard,
}

impl MeteredClass {
    /// The names of all classes.
    pub const NAMES: [&str; 3] = ["native", "standard", "express"];

    /// Returns the class with this name.
    #[must_use]
    pub fn from_name(name: &str) -> Self {
        match name {
            "express" => Self::Express,
            "standard" => Self::Standard,
            _ => Self::Native,
        }
    }
}

/// Ciphers of client-key encryption. Fixed when a stream is created.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Cipher {
    /// `aegis-256`
    Aegis256,
    /// `aes-256-gcm`
    Aes256Gcm,
}

/// What a worker needs besides the key to encrypt and decrypt the records of a stream.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct StreamCipher {
    /// The algorithm.
    pub cipher: Cipher,
    /// The ID in the associated data of the records, if a backup has given the stream another one.
    pub original_id: Option<StreamId>,
    /// True if the stream accepts only one key, so that a batch must carry the check value of its key.
    pub checks_key: bool,
}

impl From<Cipher> for StreamCipher {
    fn from(cipher: Cipher) -> Self {
        Self { cipher, original_id: None, checks_key: false }
    }
}

/// Settings of key compaction, which keeps only the newest record of each key.
#[derive(Debug, Clone, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct CompactionConfig {
    /// Name of the header that holds the key of an S2 record, at most [`CompactionConfig::KEY_HEADER_BYTES_MAX`] bytes.
    pub key_header: Arc<str>,
    /// Minimum age of a record before compaction may remove it, in milliseconds.
    pub min_lag_ms: u64,
    /// Age in milliseconds at which a record is compacted regardless of `min_dirty_ratio`. `None` means never.
    pub max_lag_ms: Option<u64>,
    /// Time for which a tombstone stays after it was first compacted, in milliseconds.
    pub tombstone_retention_ms: u64,
    /// Uncompacted share of the stream's bytes at which compaction starts, in millionths.
    pub min_dirty_ratio: u32,
    /// Uncompacted bytes below which the ratio starts no compaction, until `min_dirty_age_ms` has passed. A pass covers
    /// a multiple of this size or of that age, like Kafka's closed segments.
    pub min_dirty_bytes: u64,
    /// Age of the uncompacted records at which `min_dirty_bytes` no longer applies, in milliseconds.
    pub min_dirty_age_ms: u64,
}

impl CompactionConfig {
    /// Maximum length of the key header's name, in bytes.
    pub const KEY_HEADER_BYTES_MAX: usize = 128;
    /// The value of `min_dirty_ratio` that stands for a ratio of 1.
    pub const RATIO_ONE: u32 = 1_000_000;
}

impl Default for CompactionConfig {
    /// Returns Apache Kafka's defaults, except for a smaller `min_dirty_bytes` and `min_dirty_age_ms`.
    fn default() -> Self {
        Self {
            key_header: "key".into(),
            min_lag_ms: 0,
            max_lag_ms: None,
            tombstone_retention_ms: 86_400_000,
            min_dirty_ratio: Self::RATIO_ONE / 2,
            min_dirty_bytes: 16 << 20,
            min_dirty_age_ms: 600_000,
        }
    }
}

/// Marks a stream as a partition of a Kafka topic.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct PartitionBinding {
    /// The topic. The stream refuses Kafka requests for any other topic.
    pub topic_id: TopicId,
    /// The revision of the topic that the stream's configuration reflects. Revisions increase across all topics.
    pub revision: u64,
    /// Producers with a lower ID may have lost their state with a deleted topic or an earlier data directory.
    pub new_producer_id_min: i64,
    /// True if the topic did not create the stream.
    pub is_adopted: bool,
}

/// Explicit settings of a stream, or a basin's defaults for new streams. `None` means not set.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct StreamConfig {
    /// Storage class. If unset, the server's default applies. Versions up to 0.6.0 stored any name, which means Native.
    pub storage_class: Option<Arc<str>>,
    /// Retention policy.
    pub retention: Option<RetentionPolicy>,
    /// Source of record timestamps.
    pub timestamping_mode: Option<TimestampingMode>,
    /// Allows timestamps in the future.
    pub timestamping_uncapped: Option<bool>,
    /// Delete the stream once it is empty and has not been written for this many seconds. 0 disables deletion.
    pub delete_on_empty_min_age_secs: Option<u64>,
    /// Trim the oldest records while the others have at least this many metered bytes. See [`Self::UNLIMITED_BYTES`].
    pub retention_bytes: Option<u64>,
    /// Key compaction.
    pub compaction: Option<Arc<CompactionConfig>>,
}

/// A stream's configuration with all defaults applied.
#[derive(Debug, Clone, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct ResolvedStreamConfig {
    /// Storage class as the client set it. `None` is reported as null.
    pub storage_class: Option<Arc<str>>,
    /// Retention in seconds, or `None` for infinite retention.
    pub retention_age_secs: Option<u64>,
    /// 0 client-prefer, 1 client-require, 2 arrival: see [`ResolvedStreamConfig::timestamping_mode`].
    mode: u8,
    /// Allows timestamps in the future.
    pub timestamping_uncapped: bool,
    /// Idle time in seconds after which an empty stream is deleted. 0 disables deletion.
    pub delete_on_empty_min_age_secs: u64,
    /// Trim the oldest records while the others have at least this many metered bytes, or stored bytes in a partition.
    pub retention_bytes: Option<u64>,
    /// Key compaction.
    pub compaction: Option<Arc<CompactionConfig>>,
    /// The Kafka topic of which the stream is a partition. No S2 request can set or remove it.
    pub partition: Option<PartitionBinding>,
    /// True until the stream's restore from a backup has finished. Clients can only list or delete such a stream.
    pub is_restoring: bool,
}

impl ResolvedStreamConfig {
    /// Returns the source of record timestamps.
    #[must_use]
    pub const fn timestamping_mode(&self) -> TimestampingMode {
        match self.mode {
            0 => TimestampingMode::ClientPrefer,
            1 => TimestampingMode::ClientRequire,
            _ => TimestampingMode::Arrival,
        }
    }

    /// Returns true if a retention limit is lower than in `old`, or if only this configuration enables compaction.
    #[must_use]
    pub fn retains_less_than(&self, old: &Self) -> bool {
        let is_lower = |new: Option<u64>, old: Option<u64>| new.unwrap_or(u64::MAX) < old.unwrap_or(u64::MAX);
        is_lower(self.retention_age_secs, old.retention_age_secs)
            || is_lower(self.retention_bytes, old.retention_bytes)
            || (self.compaction.is_some() && old.compaction.is_none())
    }

    /// Converts to a [`StreamConfig`] with every field set explicitly. The partition binding is not included.
    #[must_use]
    pub fn to_config(&self) -> StreamConfig {
        StreamConfig {
            storage_class: self.storage_class.clone(),
            retention: Some(self.retention_age_secs.map_or(RetentionPolicy::Infinite, RetentionPolicy::AgeSecs)),
            timestamping_mode: Some(self.timestamping_mode()),
            timestamping_uncapped: Some(self.timestamping_uncapped),
            delete_on_empty_min_age_secs: Some(self.delete_on_empty_min_age_secs),
            retention_bytes: self.retention_bytes,
            compaction: self.compaction.clone(),
        }
    }
}

impl Default for ResolvedStreamConfig {
    fn default() -> Self {
        StreamConfig::default().resolve(&StreamConfig::default())
    }
}

impl StreamConfig {
    /// The value of `retention_bytes` that overrides the basin's size limit with none.
    pub const UNLIMITED_BYTES: u64 = u64::MAX;

    /// Returns `None` if no field is set, which for a basin means that it has no defaults.
    #[must_use]
    pub fn non_empty(self) -> Option<Self> {
        (self != Self::default()).then_some(self)
    }

    /// Returns true if a field is set that the S2 API does not have.
    #[must_use]
    pub const fn has_extensions(&self) -> bool {
        self.retention_bytes.is_some() || self.compaction.is_some()
    }

    /// Fills unset fields from `defaults`, and then from the system defaults.
    #[must_use]
    pub fn resolve(&self, defaults: &Self) -> ResolvedStreamConfig {
        let merged = self.with_defaults(defaults);
        ResolvedStreamConfig {
            storage_class: merged.storage_class,
            retention_age_secs: match merged.retention.unwrap_or(RetentionPolicy::DEFAULT) {
                RetentionPolicy::AgeSecs(secs) => Some(secs),
                RetentionPolicy::Infinite => None,
            },
            mode: match merged.timestamping_mode.unwrap_or(TimestampingMode::ClientPrefer) {
                TimestampingMode::ClientPrefer => 0,
                TimestampingMode::ClientRequire => 1,
                TimestampingMode::Arrival => 2,
            },
            timestamping_uncapped: merged.timestamping_uncapped.unwrap_or(false),
            delete_on_empty_min_age_secs: merged.delete_on_empty_min_age_secs.unwrap_or(0),
            retention_bytes: merged.retention_bytes.filter(|bytes| *bytes != Self::UNLIMITED_BYTES),
            compaction: merged.compaction,
            partition: None,
            is_restoring: false,
        }
    }

    /// Returns this configuration with unset fields taken from `defaults`.
    #[must_use]
    pub fn with_defaults(&self, defaults: &Self) -> Self {
        Self {
            storage_class: self.storage_class.clone().or_else(|| defaults.storage_class.clone()),
            retention: self.retention.or(defaults.retention),
            timestamping_mode: self.timestamping_mode.or(defaults.timestamping_mode),
            timestamping_uncapped: self.timestamping_uncapped.or(defaults.timestamping_uncapped),
            delete_on_empty_min_age_secs: self.delete_on_empty_min_age_secs.or(defaults.delete_on_empty_min_age_secs),
            retention_bytes: self.retention_bytes.or(defaults.retention_bytes),
            compaction: self.compaction.clone().or_else(|| defaults.compaction.clone()),
        }
    }
}

/// One field of a PATCH: absent keeps, null clears, a value sets.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum Patch<T> {
    /// The field was absent.
    #[default]
    Keep,
    /// The field was `null`.
    Clear,
    /// The field had a value.
    Set(T),
}

impl<T> Patch<T> {
    /// Applies the patch to `field`.
    pub fn apply(self, field: &mut Option<T>) {
        match self {
            Self::Keep => {}
            Self::Clear => *field = None,
            Self::Set(value) => *field = Some(value),
        }
    }
}

/// A PATCH of a stream's configuration, or of a basin's default for streams.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct StreamReconfiguration {
    /// See [`StreamConfig::storage_class`].
    pub storage_class: Patch<Arc<str>>,
    /// See [`StreamConfig::retention`]. The policy is replaced as a whole.
    pub retention: Patch<RetentionPolicy>,
    /// See [`StreamConfig::timestamping_mode`].
    pub timestamping_mode: Patch<TimestampingMode>,
    /// See [`StreamConfig::timestamping_uncapped`].
    pub timestamping_uncapped: Patch<bool>,
    /// See [`StreamConfig::delete_on_empty_min_age_secs`].
    pub delete_on_empty_min_age_secs: Patch<u64>,
    /// See [`StreamConfig::retention_bytes`].
    pub retention_bytes: Patch<u64>,
    /// See [`StreamConfig::compaction`]. The settings are replaced as a whole.
    pub compaction: Patch<Arc<CompactionConfig>>,
}

impl StreamReconfiguration {
    /// Returns the storage class that the patch names.
    #[must_use]
    pub fn storage_class(&self) -> Option<&str> {
        if let Patch::Set(class) = &self.storage_class { Some(class) } else { None }
    }

    /// Returns a stream's configuration after this patch. Cleared fields revert to `defaults`. Other fields keep their
    /// values even if the defaults have changed.
    #[must_use]
    pub fn apply_to_resolved(self, config: &ResolvedStreamConfig, defaults: &StreamConfig) -> ResolvedStreamConfig {
        // These fields can stay unset in a resolved configuration, so only clearing them selects the default.
        let mut defaults = defaults.clone();
        defaults.storage_class.take_if(|_| self.storage_class == Patch::Keep);
        defaults.retention_bytes.take_if(|_| self.retention_bytes == Patch::Keep);
        defaults.compaction.take_if(|_| self.compaction == Patch::Keep);
        let mut changed = config.to_config();
        self.apply(&mut changed);
        ResolvedStreamConfig { partition: config.partition, ..changed.resolve(&defaults) }
    }

    /// Applies the patch to `config`.
    pub fn apply(self, config: &mut StreamConfig) {
        self.storage_class.apply(&mut config.storage_class);
        self.retention.apply(&mut config.retention);
        self.timestamping_mode.apply(&mut config.timestamping_mode);
        self.timestamping_uncapped.apply(&mut config.timestamping_uncapped);
        self.delete_on_empty_min_age_secs.apply(&mut config.delete_on_empty_min_age_secs);
        self.retention_bytes.apply(&mut config.retention_bytes);
        self.compaction.apply(&mut config.compaction);
    }
}

/// A basin's configuration.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct BasinConfig {
    /// Defaults for new streams, or `None` if no default is set.
    pub default_stream_config: Option<StreamConfig>,
    /// Copied to streams when they are created.
    pub stream_cipher: Option<Cipher>,
    /// Lets new encrypted streams accept other keys than their first. A basin stores `None` for false. In a request,
    /// `None` keeps the current value.
    pub allow_multiple_keys: Option<bool>,
    /// A missing stream is created by an append.
    pub create_stream_on_append: bool,
    /// A missing stream is created by a read or check-tail.
    pub create_stream_on_read: bool,
}

impl BasinConfig {
    /// Returns the storage class that the basin names as the default of new streams.
    #[must_use]
    pub fn storage_class(&self) -> Option<&str> {
        self.default_stream_config.as_ref()?.storage_class.as_deref()
    }

    /// Returns the configuration of a stream that is created without settings of its own.
    #[must_use]
    pub fn new_stream_config(&self) -> ResolvedStreamConfig {
        self.default_stream_config.clone().unwrap_or_default().resolve(&StreamConfig::default())
    }
}

/// A PATCH of a basin's configuration.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct BasinReconfiguration {
    /// Patch for the stream defaults. A value is merged into the existing defaults.
    pub default_stream_config: Patch<StreamReconfiguration>,
    /// New cipher. It applies only to streams created afterwards.
    pub stream_cipher: Patch<Cipher>,
    /// New value, or `None` to keep the current one. It applies only to streams created afterwards.
    pub allow_multiple_keys: Option<bool>,
    /// New value, or `None` to keep the current one.
    pub create_stream_on_append: Option<bool>,
    /// New value, or `None` to keep the current one.
    pub create_stream_on_read: Option<bool>,
}

impl BasinReconfiguration {
    /// Returns the storage class that the patch names as the default of new streams.
    #[must_use]
    pub fn storage_class(&self) -> Option<&str> {
        if let Patch::Set(defaults) = &self.default_stream_config { defaults.storage_class() } else { None }
    }

    /// Applies the patch to `config`.
    pub fn apply(self, config: &mut BasinConfig) {
        match self.default_stream_config {
            Patch::Keep => {}
            Patch::Clear => config.default_stream_config = None,
            Patch::Set(change) => change.apply(config.default_stream_config.get_or_insert_default()),
        }
        config.default_stream_config = config.default_stream_config.take().and_then(StreamConfig::non_empty);
        self.stream_cipher.apply(&mut config.stream_cipher);
        config.allow_multiple_keys = self.allow_multiple_keys.or(config.allow_multiple_keys);
        config.create_stream_on_append = self.create_stream_on_append.unwrap_or(config.create_stream_on_append);
        config.create_stream_on_read = self.create_stream_on_read.unwrap_or(config.create_stream_on_read);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_patch_keeps_the_binding_and_takes_defaults_only_for_cleared_fields() {
        let partition =
            Some(PartitionBinding { topic_id: TopicId(1), revision: 2, new_producer_id_min: 3, is_adopted: true });
        let config = ResolvedStreamConfig { partition, ..ResolvedStreamConfig::default() };
        let defaults = StreamConfig {
            storage_class: Some("express".into()),
            retention_bytes: Some(5),
            compaction: Some(Arc::default()),
            ..StreamConfig::default()
        };
        assert_eq!(StreamReconfiguration::default().apply_to_resolved(&config, &defaults), config);
        let clear = StreamReconfiguration { retention_bytes: Patch::Clear, ..StreamReconfiguration::default() };
        let cleared = clear.apply_to_resolved(&config, &defaults);
        assert_eq!(cleared, ResolvedStreamConfig { retention_bytes: Some(5), ..config });
    }
}
