//! The comparison with which an `ensure` finds that an existing basin or stream protects records less than requested.

use std::time::Duration;

use crate::error::{Error, Outcome, Result};
use crate::error_code::ErrorCode;
use crate::management::is_denied;
use crate::resource_config::{BasinConfig, Retention, StreamConfig};

/// The part of a configuration that protects records. The default guarantees nothing.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct Guarantees {
    /// `u64::MAX` if records never expire.
    retention_secs: u64,
    retention_bytes: u64,
    /// True for the storage classes that lose nothing if all disks are lost.
    pub(crate) is_in_object_storage: bool,
    is_encrypted: bool,
}

impl Guarantees {
    /// Returns what the fields of `config` that are set request.
    pub(crate) fn of_stream(config: &StreamConfig) -> Self {
        let retention_secs = config.retention.map_or(0, |retention| match retention {
            Retention::Age(age) => age.as_secs(),
            Retention::Infinite => u64::MAX,
        });
        Self {
            retention_secs,
            retention_bytes: config.retention_bytes.unwrap_or(0),
            is_in_object_storage: config.storage_class.as_ref().is_some_and(|class| class != "native"),
            is_encrypted: false,
        }
    }

    /// Like [`Self::of_stream`], for the new streams of a basin.
    pub(crate) fn of_basin(config: &BasinConfig) -> Self {
        Self { is_encrypted: config.stream_cipher.is_some(), ..Self::of_stream(&config.default_stream_config) }
    }

    /// Returns what a stream with this configuration from the server gets.
    pub(crate) fn of_existing(mut config: StreamConfig, is_encrypted: bool) -> Self {
        config.retention.get_or_insert(OMITTED_RETENTION);
        config.retention_bytes.get_or_insert(StreamConfig::UNLIMITED_BYTES);
        Self { is_encrypted, ..Self::of_stream(&config) }
    }

    /// Fails if `resource` gives less than `self`. Awaits `existing` only if `self` requests anything.
    pub(crate) async fn check(&self, resource: &str, existing: impl Future<Output = Result<Self>>) -> Result<()> {
        if *self == Self::default() {
            return Ok(());
        }
        let hint = "ensure must read the existing configuration, to compare it with the requested one";
        let existing = Box::pin(existing).await;
        let shortfalls = self.shortfalls(&existing.map_err(|it| if is_denied(&it) { it.with_hint(hint) } else { it })?);
        if shortfalls.is_empty() {
            return Ok(());
        }
        let message = format!(
            "{resource} exists, but gives less than requested: {}; change its configuration, or request no more than \
             it has",
            shortfalls.join(", and ")
        );
        Err(Error::from_code(ErrorCode::ResourceAlreadyExists, Outcome::NoEffect, message))
    }

    fn shortfalls(&self, existing: &Self) -> Vec<String> {
        let mut shortfalls = Vec::new();
        if existing.retention_secs < self.retention_secs {
            shortfalls.push(format!("its retention is {} seconds", existing.retention_secs));
        }
        if existing.retention_bytes < self.retention_bytes {
            shortfalls.push(format!("its size limit is {} bytes", existing.retention_bytes));
        }
        if self.is_in_object_storage && !existing.is_in_object_storage {
            shortfalls.push("its storage class is native".to_owned());
        }
        if self.is_encrypted && !existing.is_encrypted {
            shortfalls.push("it has no cipher".to_owned());
        }
        shortfalls
    }
}

/// The retention of new streams in a basin whose configuration has none, as in S2.
const OMITTED_RETENTION: Retention = Retention::Age(Duration::from_hours(7 * 24));
