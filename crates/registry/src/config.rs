//! A topic's configuration: the settings that a client gave, their typed values, and the rules for changing them.

use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet};
use std::str::FromStr;
use std::sync::Arc;

use model::config::{CompactionConfig, Patch, RetentionPolicy, StreamReconfiguration, TimestampingMode};
use model::kafka::Compression;
use model::{ResolvedStreamConfig, StreamName};
use serde::{Deserialize, Serialize};

use super::default_retention::{DEFAULT_RETENTION, from_ms, stored_ms, to_ms};
use super::refusal::{RefusalReason, RegistryRefusal};
use super::settings::{EXPOSED_STREAM, MESSAGE_BYTES_MAX, STORAGE_CLASS, Setting, SettingKind, list_items};

/// A valid topic configuration. The public fields are the values that requests need, with defaults applied.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TopicConfig {
    /// True if the topic is compacted, so that every record needs a key.
    pub compacts: bool,
    /// True if the retention limits apply.
    pub deletes: bool,
    /// Maximum size of a batch in bytes, at most [`MESSAGE_BYTES_MAX`].
    pub max_message_bytes: u32,
    /// The codec with which the server compresses uncompressed batches.
    pub compression: Compression,
    /// True if the server replaces the producer's timestamps.
    pub is_log_append_time: bool,
    /// Maximum time by which a timestamp may be behind the clock, in milliseconds. `i64::MAX` means no limit.
    pub timestamp_before_max_ms: i64,
    /// Maximum time by which a timestamp may be ahead of the clock, in milliseconds. `i64::MAX` means no limit.
    pub timestamp_after_max_ms: i64,
    /// The existing stream that is the topic's only partition, if the topic exposes one.
    pub exposed_stream: Option<StreamName>,
    /// The retention that applies unless `retention.ms` is set. It is fixed when the topic is created.
    pub default_retention: RetentionPolicy,
    /// The settings that a client gave, in canonical form.
    pub(super) explicit: BTreeMap<String, String>,
}

/// A change to one setting.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ConfigEdit {
    /// The setting's name.
    pub name: String,
    /// The operation.
    pub kind: EditKind,
    /// The operand. It is ignored for [`EditKind::Reset`].
    pub value: String,
}

/// The operations of IncrementalAlterConfigs.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum EditKind {
    /// Sets the value.
    Set,
    /// Returns the setting to its default.
    Reset,
    /// Adds items to a list.
    Append,
    /// Removes items from a list.
    Subtract,
}

impl ConfigEdit {
    /// Returns the setting that gives a new topic this default, or `None` if it needs none.
    #[must_use]
    pub fn default_retention(retention: RetentionPolicy) -> Option<Self> {
        let value = stored_ms(retention)?.to_string();
        Some(Self { name: DEFAULT_RETENTION.to_owned(), kind: EditKind::Set, value })
    }

    /// Parses a setting of a topic that is restored from a backup. It may be the default of the original.
    ///
    /// # Errors
    ///
    /// As [`ConfigEdit::new`].
    pub fn of_restored_topic(name: &str, value: &str) -> Result<Self, RegistryRefusal> {
        let validated_as = if name == DEFAULT_RETENTION { "retention.ms" } else { name };
        Ok(Self { name: name.to_owned(), ..Self::new(validated_as, EditKind::Set, value)? })
    }

    /// Returns a valid edit, which has a known name and a short value.
    ///
    /// # Errors
    ///
    /// INVALID_CONFIG if the setting is unknown or the value is too long.
    pub fn new(name: &str, kind: EditKind, value: &str) -> Result<Self, RegistryRefusal> {
        find_setting(name)?;
        check_length(name, value)?;
        Ok(Self { name: name.to_owned(), kind, value: value.to_owned() })
    }

    /// Collects a client's edits. The result has at most one per setting, which bounds the size of a forwarded request.
    ///
    /// # Errors
    ///
    /// The first error among the edits, or INVALID_REQUEST if a setting is repeated.
    pub fn collect<E: From<RegistryRefusal>>(edits: impl Iterator<Item = Result<Self, E>>) -> Result<Vec<Self>, E> {
        let mut collected: Vec<Self> = Vec::new();
        for edit in edits {
            let edit = edit?;
            if collected.iter().any(|other| other.name == edit.name) {
                return Err(repeated(&edit.name).into());
            }
            collected.push(edit);
        }
        Ok(collected)
    }
}

impl Default for TopicConfig {
    fn default() -> Self {
        Self::from_explicit(BTreeMap::new(), RetentionPolicy::DEFAULT)
    }
}

impl TopicConfig {
    /// Returns the configuration of a new topic. The settings may include [`DEFAULT_RETENTION`].
    ///
    /// # Errors
    ///
    /// INVALID_CONFIG if a setting is unknown or a value is invalid, and INVALID_REQUEST if a setting is repeated.
    pub fn new(settings: &[ConfigEdit]) -> Result<Self, RegistryRefusal> {
        let mut config = Self::default();
        let mut explicit = settings.to_vec();
        for edit in explicit.extract_if(.., |edit| edit.name == DEFAULT_RETENTION) {
            let ms = edit.value.parse().map_err(|_| invalid(format!("{DEFAULT_RETENTION} must be an integer")))?;
            config.default_retention = from_ms(ms);
        }
        config.edited(&explicit)
    }

    /// Returns the value that a setting has in this topic unless a client sets it.
    #[must_use]
    pub fn default_value(&self, setting: &Setting) -> Option<Cow<'static, str>> {
        if setting.name == "retention.ms" {
            return Some(to_ms(self.default_retention).to_string().into());
        }
        setting.default.map(Cow::Borrowed)
    }

    /// Returns the time for which the partitions that the topic creates keep their records.
    #[must_use]
    pub fn retention(&self) -> RetentionPolicy {
        if !self.deletes {
            return RetentionPolicy::Infinite;
        }
        let explicit_ms = self.explicit_value("retention.ms").and_then(|ms| ms.parse().ok());
        explicit_ms.map_or(self.default_retention, from_ms)
    }

    /// Returns the value that a client gave for a setting.
    #[must_use]
    pub fn explicit_value(&self, name: &str) -> Option<&str> {
        self.explicit.get(name).map(String::as_str)
    }

    /// Returns the settings that have been set explicitly.
    #[must_use]
    pub const fn explicit_values(&self) -> &BTreeMap<String, String> {
        &self.explicit
    }

    /// Returns the storage class of new partitions, or `None` for the server's default.
    #[must_use]
    pub fn storage_class(&self) -> Option<&str> {
        self.explicit_value(STORAGE_CLASS)
    }

    /// Returns this configuration with the retention and the cleanup policy that a stream really has.
    #[must_use]
    pub fn with_values_of(&self, stream: &ResolvedStreamConfig) -> Self {
        let limit = |value: Option<u64>| value.and_then(|value| i64::try_from(value).ok()).unwrap_or(-1).to_string();
        let deletes = stream.retention_age_secs.is_some() || stream.retention_bytes.is_some();
        let policy = match (stream.compaction.is_some(), deletes) {
            (false, _) => "delete",
            (true, false) => "compact",
            (true, true) => "compact,delete",
        };
        let values = [
            ("cleanup.policy", policy.to_owned()),
            ("retention.ms", limit(stream.retention_age_secs.map(|secs| secs.saturating_mul(1000)))),
            ("retention.bytes", limit(stream.retention_bytes)),
        ];
        let changed = values.into_iter().filter(|(name, actual)| self.value(name).as_deref() != Some(actual.as_str()));
        let mut explicit = self.explicit.clone();
        explicit.extend(changed.map(|(name, actual)| (name.to_owned(), actual)));
        Self::from_explicit(explicit, self.default_retention)
    }

    /// Returns this configuration after a client's changes.
    ///
    /// With `resets_others`, the settings that `edits` omit return to their defaults, as in Kafka. Unlike there, a
    /// setting keeps its value if its default would remove records sooner.
    pub(super) fn altered(&self, edits: &[ConfigEdit], resets_others: bool) -> Result<Self, RegistryRefusal> {
        let mut kept = self.clone();
        if resets_others {
            kept.explicit.retain(|name, _| self.survives_omission(name));
        }
        let mut altered = kept.edited(edits)?;
        // The default policy is `delete`, which would bring the retention limits into force.
        let omits_policy = !edits.iter().any(|edit| edit.name == "cleanup.policy");
        if omits_policy && !self.deletes && altered.has_limits() {
            kept.explicit.extend(self.explicit_value("cleanup.policy").map(|it| ("cleanup.policy".into(), it.into())));
            altered = kept.edited(edits)?;
        }
        let is_changed = |name: &&str| altered.explicit_value(name) != self.explicit_value(name);
        match [STORAGE_CLASS, EXPOSED_STREAM].into_iter().find(is_changed) {
            Some(name) => Err(invalid(format!("{name} cannot be changed after the topic is created"))),
            None => Ok(altered),
        }
    }

    /// Returns the stream settings that this configuration determines explicitly, as a set of `MANAGES_*` bits.
    pub(super) fn managed_settings(&self) -> u32 {
        let is_set = |name: &str| self.explicit.contains_key(name);
        let bits = [
            (is_set("retention.ms") || !self.deletes, MANAGES_AGE),
            (is_set("retention.bytes") || !self.deletes, MANAGES_SIZE),
            (is_set("cleanup.policy"), MANAGES_COMPACTION),
            (is_set("message.timestamp.type"), MANAGES_TIMESTAMPS),
        ];
        bits.into_iter().filter(|(is_managed, _)| *is_managed).map(|(_, bit)| bit).sum()
    }

    /// Returns the change that gives a stream this configuration's values for the `managed` settings.
    pub(super) fn stream_change(&self, managed: u32) -> StreamReconfiguration {
        fn patch<T>(is_managed: bool, value: Option<T>) -> Patch<T> {
            if is_managed { value.map_or(Patch::Clear, Patch::Set) } else { Patch::Keep }
        }
        let mode = if self.is_log_append_time { TimestampingMode::Arrival } else { TimestampingMode::ClientPrefer };
        StreamReconfiguration {
            retention: patch(managed & MANAGES_AGE != 0, Some(self.retention())),
            retention_bytes: patch(managed & MANAGES_SIZE != 0, self.retention_bytes()),
            compaction: patch(managed & MANAGES_COMPACTION != 0, self.compacts.then(|| Arc::new(self.compaction()))),
            timestamping_mode: patch(managed & MANAGES_TIMESTAMPS != 0, Some(mode)),
            ..StreamReconfiguration::default()
        }
    }

    /// Derives the typed values. A stored setting that this version does not know is kept, but has no effect.
    pub(super) fn from_explicit(explicit: BTreeMap<String, String>, default_retention: RetentionPolicy) -> Self {
        let policy = value(&explicit, "cleanup.policy").unwrap_or_default();
        let [compacts, deletes] = ["compact", "delete"].map(|word| list_items(policy).any(|item| item == word));
        let timestamp_limit = |name: &str| {
            let is_set = explicit.contains_key(name);
            let legacy = parse(&explicit, "message.timestamp.difference.max.ms").filter(|_| !is_set);
            legacy.or_else(|| parse(&explicit, name)).unwrap_or(i64::MAX)
        };
        Self {
            compacts,
            deletes,
            max_message_bytes: parse(&explicit, "max.message.bytes").unwrap_or(u32::MAX).min(MESSAGE_BYTES_MAX),
            compression: match value(&explicit, "compression.type") {
                Some("gzip") => Compression::Gzip,
                Some("snappy") => Compression::Snappy,
                Some("lz4") => Compression::Lz4,
                Some("zstd") => Compression::Zstd,
                Some(_) | None => Compression::None,
            },
            is_log_append_time: value(&explicit, "message.timestamp.type") == Some("LogAppendTime"),
            timestamp_before_max_ms: timestamp_limit("message.timestamp.before.max.ms"),
            timestamp_after_max_ms: timestamp_limit("message.timestamp.after.max.ms"),
            exposed_stream: value(&explicit, EXPOSED_STREAM).and_then(|name| StreamName::try_from(name).ok()),
            default_retention,
            explicit,
        }
    }

    /// Returns a setting's explicit value, or else its default in this topic.
    fn value(&self, name: &str) -> Option<Cow<'_, str>> {
        self.explicit_value(name).map(Cow::Borrowed).or_else(|| self.default_value(Setting::find(name)?))
    }

    /// Returns the size limit that is in force. A negative one does not parse, and means no limit.
    fn retention_bytes(&self) -> Option<u64> {
        parse(&self.explicit, "retention.bytes").filter(|_| self.deletes)
    }

    fn has_limits(&self) -> bool {
        self.retention() != RetentionPolicy::Infinite || self.retention_bytes().is_some()
    }

    /// Returns true if a setting is fixed, or keeps records for longer than its default does.
    fn survives_omission(&self, name: &str) -> bool {
        let Some(setting) = Setting::find(name) else { return false };
        let time_ms = |value: Option<Cow<'_, str>>| value.and_then(|ms| ms.parse().ok()).unwrap_or(u64::MAX);
        let is_longer = || time_ms(self.value(name)) > time_ms(self.default_value(setting));
        setting.is_fixed() || (RETENTION_TIMES.contains(&name) && is_longer())
    }

    fn edited(&self, edits: &[ConfigEdit]) -> Result<Self, RegistryRefusal> {
        let mut explicit = self.explicit.clone();
        let mut seen = BTreeSet::new();
        for edit in edits {
            let setting = find_setting(&edit.name)?;
            if !seen.insert(setting.name) {
                return Err(repeated(setting.name));
            }
            match edited_value(setting, value(&explicit, setting.name).unwrap_or_default(), edit)? {
                Some(value) => explicit.insert(setting.name.to_owned(), value),
                None => explicit.remove(setting.name),
            };
        }
        let config = Self::from_explicit(explicit, self.default_retention);
        let CompactionConfig { min_lag_ms, max_lag_ms, .. } = config.compaction();
        if max_lag_ms.is_some_and(|max_lag_ms| max_lag_ms < min_lag_ms) {
            return Err(invalid("min.compaction.lag.ms must not exceed max.compaction.lag.ms".to_owned()));
        }
        Ok(config)
    }

    fn compaction(&self) -> CompactionConfig {
        let number = |name: &str| parse::<u64>(&self.explicit, name).unwrap_or(u64::MAX);
        let ratio = parse::<f64>(&self.explicit, "min.cleanable.dirty.ratio").unwrap_or(1.0);
        #[expect(clippy::cast_possible_truncation, reason = "the ratio is between 0 and 1")]
        let min_dirty_ratio = (ratio * f64::from(CompactionConfig::RATIO_ONE)).round() as u32;
        CompactionConfig {
            min_lag_ms: number("min.compaction.lag.ms"),
            max_lag_ms: Some(number("max.compaction.lag.ms")).filter(|ms| *ms < i64::MAX.cast_unsigned()),
            tombstone_retention_ms: number("delete.retention.ms"),
            min_dirty_ratio,
            min_dirty_bytes: number("segment.bytes").min(number("internal.segment.bytes")),
            min_dirty_age_ms: number("segment.ms"),
            ..CompactionConfig::default()
        }
    }
}

/// Returns a setting's explicit value, or else Kafka's default.
fn value<'a>(explicit: &'a BTreeMap<String, String>, name: &str) -> Option<&'a str> {
    explicit.get(name).map(String::as_str).or_else(|| Setting::find(name)?.default)
}

fn parse<T: FromStr>(explicit: &BTreeMap<String, String>, name: &str) -> Option<T> {
    value(explicit, name)?.parse().ok()
}

/// Returns a setting's canonical value after an edit, or `None` for the default.
fn edited_value(setting: &Setting, current: &str, edit: &ConfigEdit) -> Result<Option<String>, RegistryRefusal> {
    let name = setting.name;
    let operand = edit.value.as_str();
    let is_in = |list: &str, item: &str| list_items(list).any(|other| other == item);
    let value = match edit.kind {
        EditKind::Reset => return Ok(None),
        EditKind::Set => operand.to_owned(),
        EditKind::Append | EditKind::Subtract if !matches!(setting.kind, SettingKind::List(_)) => {
            return Err(invalid(format!("cannot append to or subtract from {name}, because it is not a list")));
        }
        EditKind::Append => {
            let added = list_items(operand).filter(|item| !is_in(current, item));
            list_items(current).chain(added).collect::<Vec<_>>().join(",")
        }
        EditKind::Subtract => list_items(current).filter(|item| !is_in(operand, item)).collect::<Vec<_>>().join(","),
    };
    check_length(name, &value)?;
    let normalized = setting.normalize(&value);
    normalized
        .map(Some)
        .map_err(|valid| invalid(format!("Invalid value {value} for configuration {name}: use {valid}")))
}

fn find_setting(name: &str) -> Result<&'static Setting, RegistryRefusal> {
    Setting::find(name).ok_or_else(|| invalid(format!("Unknown topic config name: {name:.100}")))
}

fn check_length(name: &str, value: &str) -> Result<(), RegistryRefusal> {
    if value.len() > VALUE_BYTES_MAX {
        return Err(invalid(format!("the value of {name} must not exceed {VALUE_BYTES_MAX} bytes")));
    }
    Ok(())
}

fn repeated(name: &str) -> RegistryRefusal {
    RegistryRefusal::new(RefusalReason::InvalidRequest, format!("{name} is given twice"))
}

fn invalid(message: String) -> RegistryRefusal {
    RegistryRefusal::new(RefusalReason::InvalidConfig, message)
}

/// The settings that promise a time for which records are kept. A negative value means for ever.
const RETENTION_TIMES: [&str; 3] = ["delete.retention.ms", "min.compaction.lag.ms", "retention.ms"];
/// The maximum length of a setting's value, in bytes.
const VALUE_BYTES_MAX: usize = 1024;
// These bits are stored in topic rows.
const MANAGES_AGE: u32 = 1;
const MANAGES_SIZE: u32 = 2;
const MANAGES_COMPACTION: u32 = 4;
const MANAGES_TIMESTAMPS: u32 = 8;
