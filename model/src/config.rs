//! Basin and stream configuration.
//!
//! A [`StreamConfig`] holds only the fields that a client set. [`StreamConfig::resolve`] fills in the rest once, at
//! stream creation, so later changes to the basin's defaults do not affect the stream.

use std::sync::Arc;

/// Retention policy of a stream.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RetentionPolicy {
    /// Keep records for this many seconds after they are written. Never 0.
    AgeSecs(u64),
    /// Keep records until they are trimmed.
    Infinite,
}

impl RetentionPolicy {
    /// Seven days.
    pub const DEFAULT: Self = Self::AgeSecs(604_800);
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

/// Explicit settings of a stream, or a basin's defaults for new streams. `None` means not set.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct StreamConfig {
    /// Storage class. Any name is stored and returned unchanged. If unset, the location's default, `native`, applies.
    pub storage_class: Option<Arc<str>>,
    /// Retention policy.
    pub retention: Option<RetentionPolicy>,
    /// Source of record timestamps.
    pub timestamping_mode: Option<TimestampingMode>,
    /// Allows timestamps in the future.
    pub timestamping_uncapped: Option<bool>,
    /// Delete the stream once it is empty and has not been written for this many seconds. 0 disables deletion.
    pub delete_on_empty_min_age_secs: Option<u64>,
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

    /// Converts to a [`StreamConfig`] with every field set explicitly.
    #[must_use]
    pub fn to_config(&self) -> StreamConfig {
        StreamConfig {
            storage_class: self.storage_class.clone(),
            retention: Some(self.retention_age_secs.map_or(RetentionPolicy::Infinite, RetentionPolicy::AgeSecs)),
            timestamping_mode: Some(self.timestamping_mode()),
            timestamping_uncapped: Some(self.timestamping_uncapped),
            delete_on_empty_min_age_secs: Some(self.delete_on_empty_min_age_secs),
        }
    }
}

impl Default for ResolvedStreamConfig {
    fn default() -> Self {
        StreamConfig::default().resolve(&StreamConfig::default())
    }
}

impl StreamConfig {
    /// Returns `None` if no field is set, which for a basin means that it has no defaults.
    #[must_use]
    pub fn non_empty(self) -> Option<Self> {
        (self != Self::default()).then_some(self)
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
}

impl StreamReconfiguration {
    /// Returns a stream's configuration after this patch. Cleared fields revert to `defaults`. Other fields keep their
    /// values even if the defaults have changed.
    #[must_use]
    pub fn apply_to_resolved(self, config: &ResolvedStreamConfig, defaults: &StreamConfig) -> ResolvedStreamConfig {
        let keeps_class = self.storage_class == Patch::Keep;
        let mut changed = config.to_config();
        self.apply(&mut changed);
        let resolved = changed.resolve(defaults);
        // The storage class is the only field that can stay unset in a resolved configuration.
        if keeps_class {
            ResolvedStreamConfig { storage_class: config.storage_class.clone(), ..resolved }
        } else {
            resolved
        }
    }

    /// Applies the patch to `config`.
    pub fn apply(self, config: &mut StreamConfig) {
        self.storage_class.apply(&mut config.storage_class);
        self.retention.apply(&mut config.retention);
        self.timestamping_mode.apply(&mut config.timestamping_mode);
        self.timestamping_uncapped.apply(&mut config.timestamping_uncapped);
        self.delete_on_empty_min_age_secs.apply(&mut config.delete_on_empty_min_age_secs);
    }
}

/// A basin's configuration.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct BasinConfig {
    /// Defaults for new streams, or `None` if no default is set.
    pub default_stream_config: Option<StreamConfig>,
    /// Copied to streams when they are created.
    pub stream_cipher: Option<Cipher>,
    /// A missing stream is created by an append.
    pub create_stream_on_append: bool,
    /// A missing stream is created by a read or check-tail.
    pub create_stream_on_read: bool,
}

/// A PATCH of a basin's configuration.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct BasinReconfiguration {
    /// Patch for the stream defaults. A value is merged into the existing defaults.
    pub default_stream_config: Patch<StreamReconfiguration>,
    /// New cipher. It applies only to streams created afterwards.
    pub stream_cipher: Patch<Cipher>,
    /// New value, or `None` to keep the current one.
    pub create_stream_on_append: Option<bool>,
    /// New value, or `None` to keep the current one.
    pub create_stream_on_read: Option<bool>,
}

impl BasinReconfiguration {
    /// Applies the patch to `config`.
    pub fn apply(self, config: &mut BasinConfig) {
        match self.default_stream_config {
            Patch::Keep => {}
            Patch::Clear => config.default_stream_config = None,
            Patch::Set(change) => change.apply(config.default_stream_config.get_or_insert_default()),
        }
        config.default_stream_config = config.default_stream_config.take().and_then(StreamConfig::non_empty);
        self.stream_cipher.apply(&mut config.stream_cipher);
        config.create_stream_on_append = self.create_stream_on_append.unwrap_or(config.create_stream_on_append);
        config.create_stream_on_read = self.create_stream_on_read.unwrap_or(config.create_stream_on_read);
    }
}
