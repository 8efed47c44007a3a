//! Conversion of gRPC configurations and field masks.

use std::sync::Arc;

use model::config::{BasinReconfiguration, CompactionConfig, Patch, StreamReconfiguration};
use model::{BasinConfig, RetentionPolicy, StreamConfig, TimestampingMode};
use v1alpha::stream_config::{
    Compaction, DeleteOnEmpty, InfiniteRetention, RetentionPolicy as Retention, Timestamping,
};

use super::{invalid, v1alpha};
use crate::compaction::{CompactionInput, dirty_ratio};
use crate::status::ApiError;

/// Decodes a stream configuration.
///
/// # Errors
///
/// 422 `invalid` if a value is out of range.
pub fn stream_config(config: Option<&v1alpha::StreamConfig>) -> Result<StreamConfig, ApiError> {
    let Some(config) = config else { return Ok(StreamConfig::default()) };
    Ok(StreamConfig {
        storage_class: storage_class(config.storage_class)?,
        retention: match config.retention_policy {
            None => None,
            Some(Retention::Age(0)) => return Err(invalid("age must be greater than 0 seconds")),
            Some(Retention::Age(secs)) => Some(RetentionPolicy::AgeSecs(secs)),
            Some(Retention::Infinite(InfiniteRetention {})) => Some(RetentionPolicy::Infinite),
        },
        timestamping_mode: match &config.timestamping {
            None => None,
            Some(timestamping) => mode(timestamping.mode)?,
        },
        timestamping_uncapped: config.timestamping.and_then(|timestamping| timestamping.uncapped),
        delete_on_empty_min_age_secs: config.delete_on_empty.map(|delete| delete.min_age_secs),
        // The package has no fields for these settings.
        retention_bytes: None,
        compaction: config.compaction.clone().map(compaction).transpose()?,
    })
}

/// Decodes a basin configuration. The gRPC package has no field for a cipher.
///
/// # Errors
///
/// 422 `invalid` if a value is out of range.
pub fn basin_config(config: Option<&v1alpha::BasinConfig>) -> Result<BasinConfig, ApiError> {
    let Some(config) = config else { return Ok(BasinConfig::default()) };
    let default = stream_config(config.default_stream_config.as_ref())?;
    Ok(BasinConfig {
        default_stream_config: default.non_empty(),
        stream_cipher: None,
        create_stream_on_append: config.create_stream_on_append,
        create_stream_on_read: config.create_stream_on_read,
    })
}

/// Decodes a stream reconfiguration.
///
/// Each field named in `mask` takes its value from `config`, or is reset if `config` omits it. Without a mask, only the
/// fields that `config` sets are changed.
///
/// # Errors
///
/// 422 `invalid` if a value is out of range or a path is unknown.
pub fn stream_change(
    config: Option<&v1alpha::StreamConfig>,
    mask: Option<&[String]>,
) -> Result<StreamReconfiguration, ApiError> {
    let config = stream_config(config)?;
    let Some(paths) = mask.filter(|paths| !paths.is_empty()) else { return Ok(patch_set_fields(config)) };
    let mut change = StreamReconfiguration::default();
    for path in paths {
        apply_mask_field(&mut change, &config, path, path)?;
    }
    Ok(change)
}

/// Decodes a basin reconfiguration, with the same mask rules as [`stream_change`].
///
/// # Errors
///
/// The same as [`stream_change`].
pub fn basin_change(
    config: Option<&v1alpha::BasinConfig>,
    mask: Option<&[String]>,
) -> Result<BasinReconfiguration, ApiError> {
    let BasinConfig { default_stream_config, create_stream_on_append, create_stream_on_read, stream_cipher: _ } =
        basin_config(config)?;
    let Some(paths) = mask.filter(|paths| !paths.is_empty()) else {
        return Ok(BasinReconfiguration {
            default_stream_config: default_stream_config
                .map_or(Patch::Keep, |default| Patch::Set(patch_set_fields(default))),
            create_stream_on_append: create_stream_on_append.then_some(true),
            create_stream_on_read: create_stream_on_read.then_some(true),
            stream_cipher: Patch::Keep,
        });
    };
    let default = default_stream_config.clone().unwrap_or_default();
    let mut change = BasinReconfiguration::default();
    for path in paths {
        match (path.as_str(), path.strip_prefix("default_stream_config.")) {
            ("default_stream_config", _) if default_stream_config.is_none() => {
                change.default_stream_config = Patch::Clear;
            }
            ("default_stream_config", _) => {
                let mut whole = StreamReconfiguration::default();
                for field in ["storage_class", "retention_policy", "timestamping", "delete_on_empty"] {
                    apply_mask_field(&mut whole, &default, field, path)?;
                }
                // A client that does not know this extension must not clear it.
                whole.compaction = default.compaction.clone().map_or(Patch::Keep, Patch::Set);
                change.default_stream_config = Patch::Set(whole);
            }
            ("create_stream_on_append", _) => change.create_stream_on_append = Some(create_stream_on_append),
            ("create_stream_on_read", _) => change.create_stream_on_read = Some(create_stream_on_read),
            (_, Some(field)) => {
                let mut inner = match change.default_stream_config {
                    Patch::Set(inner) => inner,
                    Patch::Keep | Patch::Clear => StreamReconfiguration::default(),
                };
                apply_mask_field(&mut inner, &default, field, path)?;
                change.default_stream_config = Patch::Set(inner);
            }
            (_, None) => return Err(no_such_path(path)),
        }
    }
    Ok(change)
}

/// Converts a stream configuration for a response.
///
/// The storage class and retention policy are always present, with defaults if unset. S2's service for this package did
/// the same, and its released Python client fails without them.
#[must_use]
pub fn stream_config_message(config: &StreamConfig) -> v1alpha::StreamConfig {
    let StreamConfig {
        storage_class,
        retention,
        timestamping_mode,
        timestamping_uncapped,
        delete_on_empty_min_age_secs,
        retention_bytes: _,
        compaction,
    } = config;
    v1alpha::StreamConfig {
        storage_class: match storage_class.as_deref() {
            Some("standard") => v1alpha::StorageClass::Standard,
            // Express is the package's default, and the package has no value for other classes.
            Some(_) | None => v1alpha::StorageClass::Express,
        }
        .into(),
        retention_policy: Some(match retention.unwrap_or(RetentionPolicy::DEFAULT) {
            RetentionPolicy::AgeSecs(secs) => Retention::Age(secs),
            RetentionPolicy::Infinite => Retention::Infinite(InfiniteRetention {}),
        }),
        // Always present, because S2's Go client dereferences it without a nil check.
        timestamping: Some(Timestamping {
            mode: mode_message(*timestamping_mode).into(),
            uncapped: *timestamping_uncapped,
        }),
        delete_on_empty: delete_on_empty_min_age_secs.map(|min_age_secs| DeleteOnEmpty { min_age_secs }),
        compaction: compaction.as_deref().map(compaction_message),
    }
}

/// Converts a basin configuration for a response. The default stream configuration is always present.
#[must_use]
pub fn basin_config_message(config: &BasinConfig) -> v1alpha::BasinConfig {
    v1alpha::BasinConfig {
        default_stream_config: Some(stream_config_message(
            config.default_stream_config.as_ref().unwrap_or(&StreamConfig::default()),
        )),
        create_stream_on_append: config.create_stream_on_append,
        create_stream_on_read: config.create_stream_on_read,
    }
}

/// Copies `field` from `config` into `change`. `path` is the client's full mask path, for error messages.
fn apply_mask_field(
    change: &mut StreamReconfiguration,
    config: &StreamConfig,
    field: &str,
    path: &str,
) -> Result<(), ApiError> {
    match field {
        "storage_class" => change.storage_class = set_or_clear(config.storage_class.clone()),
        "retention_policy" | "retention_policy.age" | "retention_policy.infinite" | "age" | "infinite" => {
            change.retention = set_or_clear(config.retention);
        }
        "timestamping" => {
            change.timestamping_mode = set_or_clear(config.timestamping_mode);
            change.timestamping_uncapped = set_or_clear(config.timestamping_uncapped);
        }
        "timestamping.mode" => change.timestamping_mode = set_or_clear(config.timestamping_mode),
        "timestamping.uncapped" => change.timestamping_uncapped = set_or_clear(config.timestamping_uncapped),
        "delete_on_empty" | "delete_on_empty.min_age_secs" => {
            change.delete_on_empty_min_age_secs = set_or_clear(config.delete_on_empty_min_age_secs);
        }
        "compaction" => change.compaction = set_or_clear(config.compaction.clone()),
        _ => return Err(no_such_path(path)),
    }
    Ok(())
}

fn patch_set_fields(config: StreamConfig) -> StreamReconfiguration {
    fn set_or_keep<T>(value: Option<T>) -> Patch<T> {
        value.map_or(Patch::Keep, Patch::Set)
    }
    StreamReconfiguration {
        storage_class: set_or_keep(config.storage_class),
        retention: set_or_keep(config.retention),
        timestamping_mode: set_or_keep(config.timestamping_mode),
        timestamping_uncapped: set_or_keep(config.timestamping_uncapped),
        delete_on_empty_min_age_secs: set_or_keep(config.delete_on_empty_min_age_secs),
        retention_bytes: set_or_keep(config.retention_bytes),
        compaction: set_or_keep(config.compaction),
    }
}

fn set_or_clear<T>(value: Option<T>) -> Patch<T> {
    value.map_or(Patch::Clear, Patch::Set)
}

fn no_such_path(path: &str) -> ApiError {
    // The path is client input, so truncate it.
    let truncated: String = path.chars().take(100).collect();
    invalid(format!("mask: `{truncated}` is not a reconfigurable field"))
}

fn compaction(message: Compaction) -> Result<Arc<CompactionConfig>, ApiError> {
    let input = CompactionInput {
        key_header: message.key_header,
        min_lag_ms: message.min_lag_ms,
        max_lag_ms: message.max_lag_ms,
        tombstone_retention_ms: message.tombstone_retention_ms,
        min_dirty_ratio: message.min_dirty_ratio,
        min_dirty_bytes: message.min_dirty_bytes,
        min_dirty_age_ms: message.min_dirty_age_ms,
    };
    input.validate().map_err(invalid)
}

fn compaction_message(config: &CompactionConfig) -> Compaction {
    Compaction {
        key_header: Some(config.key_header.to_string()),
        min_lag_ms: Some(config.min_lag_ms),
        max_lag_ms: config.max_lag_ms,
        tombstone_retention_ms: Some(config.tombstone_retention_ms),
        min_dirty_ratio: Some(dirty_ratio(config)),
        min_dirty_bytes: Some(config.min_dirty_bytes),
        min_dirty_age_ms: Some(config.min_dirty_age_ms),
    }
}

fn storage_class(number: i32) -> Result<Option<Arc<str>>, ApiError> {
    match v1alpha::StorageClass::try_from(number) {
        Ok(v1alpha::StorageClass::Unspecified) => Ok(None),
        Ok(v1alpha::StorageClass::Standard) => Ok(Some("standard".into())),
        Ok(v1alpha::StorageClass::Express) => Ok(Some("express".into())),
        Err(_) => Err(invalid(format!("unknown storage class {number}"))),
    }
}

fn mode(number: i32) -> Result<Option<TimestampingMode>, ApiError> {
    match v1alpha::TimestampingMode::try_from(number) {
        Ok(v1alpha::TimestampingMode::Unspecified) => Ok(None),
        Ok(v1alpha::TimestampingMode::ClientPrefer) => Ok(Some(TimestampingMode::ClientPrefer)),
        Ok(v1alpha::TimestampingMode::ClientRequire) => Ok(Some(TimestampingMode::ClientRequire)),
        Ok(v1alpha::TimestampingMode::Arrival) => Ok(Some(TimestampingMode::Arrival)),
        Err(_) => Err(invalid(format!("unknown timestamping mode {number}"))),
    }
}

const fn mode_message(mode: Option<TimestampingMode>) -> v1alpha::TimestampingMode {
    match mode {
        None => v1alpha::TimestampingMode::Unspecified,
        Some(TimestampingMode::ClientPrefer) => v1alpha::TimestampingMode::ClientPrefer,
        Some(TimestampingMode::ClientRequire) => v1alpha::TimestampingMode::ClientRequire,
        Some(TimestampingMode::Arrival) => v1alpha::TimestampingMode::Arrival,
    }
}

#[cfg(test)]
#[path = "config_tests.rs"]
mod tests;
