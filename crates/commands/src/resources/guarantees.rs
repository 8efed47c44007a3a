//! Compares how well two configurations keep and protect records, for `create --if-not-exists` and `configure`.

use api::json::size_limit::UNLIMITED;
use model::RetentionPolicy;
use serde_json::Value;

use super::config::retention;
use crate::output::{CommandError, escape, format_bytes, format_count};
use crate::retention::Retention;

/// What an existing stream provides, or what a basin gives to its new streams.
#[derive(Debug)]
pub(crate) struct Guarantees {
    retention: Retention,
    size_limit_bytes: Option<u64>,
    is_compacted: bool,
    is_encrypted: bool,
    /// True if the records are only on the nodes' disks when they are acknowledged.
    is_native: bool,
}

impl Guarantees {
    /// Reads the description of a stream, which has its real storage class.
    pub(crate) fn of_stream(description: &Value) -> Self {
        let limits = &description["retention"];
        Self {
            retention: Retention(
                limits["age_secs"].as_u64().map_or(RetentionPolicy::Infinite, RetentionPolicy::AgeSecs),
            ),
            size_limit_bytes: limits["bytes"].as_u64(),
            is_compacted: limits["compacted"] == true,
            is_encrypted: description["encrypted"] == true,
            is_native: description["storage_class"] == "native",
        }
    }

    /// Reads the configuration of a basin. `location` has the server's storage classes, and is null if they are
    /// unknown.
    pub(super) fn of_basin(config: &Value, location: &Value) -> Self {
        let defaults = &config["default_stream_config"];
        let class = defaults["storage_class"].as_str().or_else(|| location["default_storage_class"].as_str());
        let has_buckets =
            |class| location["storage_classes"].as_array().is_none_or(|all| all.iter().any(|it| it == class));
        Self {
            retention: retention(defaults),
            size_limit_bytes: defaults["retention_bytes"].as_u64(),
            is_compacted: !defaults["compaction"].is_null(),
            is_encrypted: !config["stream_cipher"].is_null(),
            is_native: class.is_none_or(|class| class == "native" || !has_buckets(class)),
        }
    }

    /// Returns true if [`Self::check`] can fail for these arguments.
    pub(crate) fn are_named(config: &Value, cipher: &Value) -> bool {
        let fields = [&config["retention_policy"], &config["retention_bytes"], &config["storage_class"], cipher];
        fields.into_iter().any(|field| !field.is_null())
    }

    /// Fails if the resource `label` gives less than a stream configuration and a cipher name. `remedy` tells the
    /// user how to change the resource.
    pub(crate) fn check(&self, label: &str, config: &Value, cipher: &Value, remedy: &str) -> Result<(), CommandError> {
        let mut shortfalls = Vec::new();
        if !config["retention_policy"].is_null() && self.retention.0 < retention(config).0 {
            shortfalls.push(format!("a retention of {} instead of {}", self.retention, retention(config)));
        }
        if let Some(bytes) =
            self.size_limit_bytes.filter(|bytes| size_limit(config).is_some_and(|named| *bytes < named))
        {
            shortfalls.push(format!("a smaller size limit of {}", format_bytes(bytes)));
        }
        if !cipher.is_null() && !self.is_encrypted {
            shortfalls.push("no cipher".to_owned());
        }
        if let Some(class) = config["storage_class"].as_str().filter(|class| *class != "native" && self.is_native) {
            shortfalls.push(format!("the storage class native instead of {}", escape(class)));
        }
        if shortfalls.is_empty() {
            return Ok(());
        }
        let message = format!("{label} already exists, but has {}", shortfalls.join(", and "));
        Err(CommandError::new(message).hint(format!("{remedy}. To accept it as it is, omit the option")))
    }
}

/// Returns a warning if `changes` can remove records that the stream with this description has now.
pub(super) fn describe_removal(description: &Value, changes: &Value) -> Option<String> {
    let span = description["tail"]["seq_num"].as_u64()?.saturating_sub(description["first_seq_num"].as_u64()?);
    let is_reset = |field: &str| changes.get(field).is_some_and(Value::is_null);
    let mut effects = removals(description, changes);
    if ["retention_policy", "retention_bytes", "compaction"].into_iter().any(is_reset) {
        effects.push("The basin's defaults may delete records.".to_owned());
    }
    if !changes["compaction"].is_null() && Guarantees::of_stream(description).is_compacted {
        effects.push("Another key header or a shorter lag lets compaction delete more records.".to_owned());
    }
    let size = format_bytes(description["stored_bytes"].as_u64().unwrap_or(0));
    let warning = format!("The stream has up to {} ({size}). {}", format_count(span, "record"), effects.join(" "));
    (span > 0 && !effects.is_empty()).then_some(warning)
}

/// Returns a sentence for each limit in `changes` that is stricter than that of the stream with this description.
pub(crate) fn removals(description: &Value, changes: &Value) -> Vec<String> {
    let current = Guarantees::of_stream(description);
    let mut effects = Vec::new();
    if !changes["retention_policy"].is_null() && retention(changes).0 < current.retention.0 {
        effects.push(format!("Records older than {} are deleted.", retention(changes)));
    }
    if let Some(bytes) = size_limit(changes).filter(|bytes| *bytes < current.size_limit_bytes.unwrap_or(u64::MAX)) {
        effects.push(format!("The oldest records beyond {} are deleted.", format_bytes(bytes)));
    }
    if !changes["compaction"].is_null() && !current.is_compacted {
        effects.push("All records but the newest of each key are deleted.".to_owned());
    }
    effects
}

/// Returns the size limit that a configuration names, in bytes.
fn size_limit(config: &Value) -> Option<u64> {
    let limit = &config["retention_bytes"];
    if limit == UNLIMITED { Some(u64::MAX) } else { limit.as_u64() }
}
