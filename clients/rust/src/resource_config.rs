//! The configurations of basins and streams. A field that is `None` gets the server's default, or the basin's.

use std::time::Duration;

use crate::proto::{self, retention_policy};

/// The configuration of a basin.
#[derive(Debug, Clone, Default, PartialEq)]
#[non_exhaustive]
pub struct BasinConfig {
    /// The defaults for the fields that the configuration of a new stream leaves out.
    pub default_stream_config: StreamConfig,
    /// The cipher of new streams. By default, they are not encrypted.
    pub stream_cipher: Option<Cipher>,
    /// Whether new encrypted streams accept other keys than that of their first record.
    pub allow_multiple_keys: bool,
    /// Whether an append to a stream that does not exist creates it.
    pub create_stream_on_append: bool,
    /// Whether a read of a stream that does not exist creates it.
    pub create_stream_on_read: bool,
}

/// The algorithm that encrypts records with a key that the client supplies.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub enum Cipher {
    /// AEGIS-256.
    Aegis256,
    /// AES-256 in Galois/Counter Mode.
    Aes256Gcm,
}

/// The configuration of a stream.
///
/// ```
/// use millrace_client::{Retention, StreamConfig};
///
/// let config = StreamConfig::default().with_retention(Retention::Infinite).with_retention_bytes(1 << 30);
/// ```
#[derive(Debug, Clone, Default, PartialEq)]
#[non_exhaustive]
pub struct StreamConfig {
    /// The storage class: `native`, `express` or `standard`.
    pub storage_class: Option<String>,
    /// The time for which records are retained.
    pub retention: Option<Retention>,
    /// The oldest records are trimmed while the others have at least this many metered bytes, which must not be 0.
    /// [`Self::UNLIMITED_BYTES`] sets no limit, even if the basin's default has one.
    pub retention_bytes: Option<u64>,
    /// The source of the records' timestamps.
    pub timestamping: Option<Timestamping>,
    /// Whether a client's timestamp may be in the future. By default, it is capped at the time of arrival.
    pub uncapped_timestamps: Option<bool>,
    /// An empty stream is deleted this long after its last append, in whole seconds. Zero disables that.
    pub delete_on_empty: Option<Duration>,
    /// Enables key compaction.
    pub compaction: Option<Compaction>,
}

/// A field of [`StreamConfig`], which [`StreamClient::configure`](crate::StreamClient::configure) can reset.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub enum StreamField {
    /// [`StreamConfig::storage_class`].
    StorageClass,
    /// [`StreamConfig::retention`].
    Retention,
    /// [`StreamConfig::retention_bytes`].
    RetentionBytes,
    /// [`StreamConfig::timestamping`].
    Timestamping,
    /// [`StreamConfig::uncapped_timestamps`].
    UncappedTimestamps,
    /// [`StreamConfig::delete_on_empty`].
    DeleteOnEmpty,
    /// [`StreamConfig::compaction`].
    Compaction,
}

/// The time for which a stream retains its records.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub enum Retention {
    /// Records expire at this age, in whole seconds.
    Age(Duration),
    /// Records stay until they are trimmed.
    Infinite,
}

/// The source of the timestamps of records.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub enum Timestamping {
    /// The client's timestamp if there is one, and otherwise the time of arrival. This is the default.
    ClientPrefer,
    /// The client's timestamp. A record without one is rejected.
    ClientRequire,
    /// The time of arrival.
    Arrival,
}

/// Key compaction, which keeps only the newest record of each key. The retention still applies.
#[derive(Debug, Clone, Default, PartialEq)]
#[non_exhaustive]
pub struct Compaction {
    /// The name of the header that holds a record's key. The default is `key`.
    pub key_header: Option<String>,
    /// The minimum age of a record before compaction may remove it.
    pub min_lag: Option<Duration>,
    /// The age at which records are compacted regardless of `min_dirty_ratio`.
    pub max_lag: Option<Duration>,
    /// The time for which a tombstone stays after it was first compacted. The default is one day.
    pub tombstone_retention: Option<Duration>,
    /// The uncompacted share of the stream's bytes at which compaction starts, from 0 to 1. The default is 0.5.
    pub min_dirty_ratio: Option<f64>,
    /// The uncompacted bytes below which the ratio starts no compaction. The default is 16 MiB.
    pub min_dirty_bytes: Option<u64>,
    /// The age of the uncompacted records at which `min_dirty_bytes` no longer applies. The default is 10 minutes.
    pub min_dirty_age: Option<Duration>,
}

impl BasinConfig {
    /// Sets [`Self::default_stream_config`].
    #[must_use]
    pub fn with_default_stream_config(self, default_stream_config: StreamConfig) -> Self {
        Self { default_stream_config, ..self }
    }

    /// Sets [`Self::stream_cipher`].
    #[must_use]
    pub fn with_stream_cipher(self, stream_cipher: Cipher) -> Self {
        Self { stream_cipher: Some(stream_cipher), ..self }
    }

    /// Sets [`Self::allow_multiple_keys`].
    #[must_use]
    pub fn with_allow_multiple_keys(self, allow_multiple_keys: bool) -> Self {
        Self { allow_multiple_keys, ..self }
    }

    /// Sets [`Self::create_stream_on_append`].
    #[must_use]
    pub fn with_create_stream_on_append(self, create_stream_on_append: bool) -> Self {
        Self { create_stream_on_append, ..self }
    }

    /// Sets [`Self::create_stream_on_read`].
    #[must_use]
    pub fn with_create_stream_on_read(self, create_stream_on_read: bool) -> Self {
        Self { create_stream_on_read, ..self }
    }

    pub(crate) fn into_proto(self) -> proto::BasinConfig {
        let cipher = match self.stream_cipher {
            None => proto::Cipher::Unspecified,
            Some(Cipher::Aegis256) => proto::Cipher::Aegis256,
            Some(Cipher::Aes256Gcm) => proto::Cipher::Aes256Gcm,
        };
        let has_defaults = self.default_stream_config != StreamConfig::default();
        proto::BasinConfig {
            default_stream_config: has_defaults.then(|| self.default_stream_config.into_proto()),
            stream_cipher: cipher.into(),
            allow_multiple_keys: self.allow_multiple_keys.then_some(true),
            create_stream_on_append: Some(self.create_stream_on_append),
            create_stream_on_read: Some(self.create_stream_on_read),
        }
    }
}

impl StreamField {
    /// Returns the field's path in the message `StreamConfig`.
    pub(crate) const fn path(self) -> &'static str {
        match self {
            Self::StorageClass => "storage_class",
            Self::Retention => "retention_policy",
            Self::RetentionBytes => "retention_bytes",
            Self::Timestamping => "timestamping.mode",
            Self::UncappedTimestamps => "timestamping.uncapped",
            Self::DeleteOnEmpty => "delete_on_empty",
            Self::Compaction => "compaction",
        }
    }
}

impl StreamConfig {
    /// The value of [`Self::retention_bytes`] for no size limit. The server's responses have `None` instead.
    pub const UNLIMITED_BYTES: u64 = u64::MAX;

    /// Sets [`Self::storage_class`].
    #[must_use]
    pub fn with_storage_class(self, storage_class: impl Into<String>) -> Self {
        Self { storage_class: Some(storage_class.into()), ..self }
    }

    /// Sets [`Self::retention`].
    #[must_use]
    pub fn with_retention(self, retention: Retention) -> Self {
        Self { retention: Some(retention), ..self }
    }

    /// Sets [`Self::retention_bytes`].
    #[must_use]
    pub fn with_retention_bytes(self, retention_bytes: u64) -> Self {
        Self { retention_bytes: Some(retention_bytes), ..self }
    }

    /// Sets [`Self::timestamping`].
    #[must_use]
    pub fn with_timestamping(self, timestamping: Timestamping) -> Self {
        Self { timestamping: Some(timestamping), ..self }
    }

    /// Sets [`Self::uncapped_timestamps`].
    #[must_use]
    pub fn with_uncapped_timestamps(self, uncapped_timestamps: bool) -> Self {
        Self { uncapped_timestamps: Some(uncapped_timestamps), ..self }
    }

    /// Sets [`Self::delete_on_empty`].
    #[must_use]
    pub fn with_delete_on_empty(self, delete_on_empty: Duration) -> Self {
        Self { delete_on_empty: Some(delete_on_empty), ..self }
    }

    /// Sets [`Self::compaction`].
    #[must_use]
    pub fn with_compaction(self, compaction: Compaction) -> Self {
        Self { compaction: Some(compaction), ..self }
    }

    pub(crate) fn from_proto(config: proto::StreamConfig) -> Self {
        let retention = config.retention_policy.and_then(|retention| retention.policy).map(|policy| match policy {
            retention_policy::Policy::Age(secs) => Retention::Age(Duration::from_secs(secs)),
            retention_policy::Policy::Infinite(_) => Retention::Infinite,
        });
        let timestamping = config.timestamping.unwrap_or_default();
        let mode = match timestamping.mode() {
            proto::TimestampingMode::Unspecified => None,
            proto::TimestampingMode::ClientPrefer => Some(Timestamping::ClientPrefer),
            proto::TimestampingMode::ClientRequire => Some(Timestamping::ClientRequire),
            proto::TimestampingMode::Arrival => Some(Timestamping::Arrival),
        };
        Self {
            storage_class: config.storage_class,
            retention,
            retention_bytes: config.retention_bytes,
            timestamping: mode,
            uncapped_timestamps: timestamping.uncapped,
            delete_on_empty: config.delete_on_empty.and_then(|rule| rule.min_age_secs).map(Duration::from_secs),
            compaction: config.compaction.map(Compaction::from_proto),
        }
    }

    pub(crate) fn into_proto(self) -> proto::StreamConfig {
        let policy = self.retention.map(|retention| match retention {
            Retention::Age(age) => retention_policy::Policy::Age(age.as_secs()),
            Retention::Infinite => retention_policy::Policy::Infinite(proto::InfiniteRetention {}),
        });
        let mode = match self.timestamping {
            None => proto::TimestampingMode::Unspecified,
            Some(Timestamping::ClientPrefer) => proto::TimestampingMode::ClientPrefer,
            Some(Timestamping::ClientRequire) => proto::TimestampingMode::ClientRequire,
            Some(Timestamping::Arrival) => proto::TimestampingMode::Arrival,
        };
        let timestamping = proto::Timestamping { mode: mode.into(), uncapped: self.uncapped_timestamps };
        proto::StreamConfig {
            storage_class: self.storage_class,
            retention_policy: policy.map(|policy| proto::RetentionPolicy { policy: Some(policy) }),
            timestamping: (timestamping != proto::Timestamping::default()).then_some(timestamping),
            delete_on_empty: self.delete_on_empty.map(|age| proto::DeleteOnEmpty { min_age_secs: Some(age.as_secs()) }),
            retention_bytes: self.retention_bytes,
            compaction: self.compaction.map(Compaction::into_proto),
        }
    }
}

impl Compaction {
    /// Sets [`Self::key_header`].
    #[must_use]
    pub fn with_key_header(self, key_header: impl Into<String>) -> Self {
        Self { key_header: Some(key_header.into()), ..self }
    }

    /// Sets [`Self::min_lag`].
    #[must_use]
    pub fn with_min_lag(self, min_lag: Duration) -> Self {
        Self { min_lag: Some(min_lag), ..self }
    }

    /// Sets [`Self::max_lag`].
    #[must_use]
    pub fn with_max_lag(self, max_lag: Duration) -> Self {
        Self { max_lag: Some(max_lag), ..self }
    }

    /// Sets [`Self::tombstone_retention`].
    #[must_use]
    pub fn with_tombstone_retention(self, tombstone_retention: Duration) -> Self {
        Self { tombstone_retention: Some(tombstone_retention), ..self }
    }

    /// Sets [`Self::min_dirty_ratio`].
    #[must_use]
    pub fn with_min_dirty_ratio(self, min_dirty_ratio: f64) -> Self {
        Self { min_dirty_ratio: Some(min_dirty_ratio), ..self }
    }

    /// Sets [`Self::min_dirty_bytes`].
    #[must_use]
    pub fn with_min_dirty_bytes(self, min_dirty_bytes: u64) -> Self {
        Self { min_dirty_bytes: Some(min_dirty_bytes), ..self }
    }

    /// Sets [`Self::min_dirty_age`].
    #[must_use]
    pub fn with_min_dirty_age(self, min_dirty_age: Duration) -> Self {
        Self { min_dirty_age: Some(min_dirty_age), ..self }
    }

    fn from_proto(compaction: proto::Compaction) -> Self {
        Self {
            key_header: compaction.key_header,
            min_lag: compaction.min_lag_ms.map(Duration::from_millis),
            max_lag: compaction.max_lag_ms.map(Duration::from_millis),
            tombstone_retention: compaction.tombstone_retention_ms.map(Duration::from_millis),
            min_dirty_ratio: compaction.min_dirty_ratio,
            min_dirty_bytes: compaction.min_dirty_bytes,
            min_dirty_age: compaction.min_dirty_age_ms.map(Duration::from_millis),
        }
    }

    fn into_proto(self) -> proto::Compaction {
        let millis = |time: Duration| u64::try_from(time.as_millis()).unwrap_or(u64::MAX);
        proto::Compaction {
            key_header: self.key_header,
            min_lag_ms: self.min_lag.map(millis),
            max_lag_ms: self.max_lag.map(millis),
            tombstone_retention_ms: self.tombstone_retention.map(millis),
            min_dirty_ratio: self.min_dirty_ratio,
            min_dirty_bytes: self.min_dirty_bytes,
            min_dirty_age_ms: self.min_dirty_age.map(millis),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_fields_that_are_set_are_sent() {
        assert_eq!(StreamConfig::default().into_proto(), proto::StreamConfig::default());
        let config = StreamConfig { retention: Some(Retention::Age(Duration::from_secs(90))), ..<_>::default() };
        let basin = BasinConfig { default_stream_config: config, ..<_>::default() }.into_proto();
        let retention_policy = Some(proto::RetentionPolicy { policy: Some(retention_policy::Policy::Age(90)) });
        assert_eq!(basin.default_stream_config, Some(proto::StreamConfig { retention_policy, ..<_>::default() }));
    }
}
