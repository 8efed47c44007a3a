//! The table of topic settings, with Kafka's names, types, defaults and ranges.
//!
//! Tools such as Kafka Connect and MirrorMaker 2 set many that concern only Kafka's own log files. Millrace validates,
//! stores and reports those, but they have no effect.

use model::StreamName;

/// The definition of a topic setting.
#[derive(Debug, Clone, Copy)]
pub struct Setting {
    /// The name in the Kafka API.
    pub name: &'static str,
    /// The type and the valid values.
    pub kind: SettingKind,
    /// Kafka's default. A setting without one is reported only if it is set. For `retention.ms`, each topic has its
    /// own (see [`TopicConfig::default_value`](crate::TopicConfig::default_value)).
    pub default: Option<&'static str>,
    /// The name of the Kafka broker setting that supplies the default.
    pub synonym: Option<&'static str>,
    /// The description of the setting's effect, or `None` if it has no effect.
    pub effect: Option<&'static str>,
}

/// The type of a setting, and its valid values.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum SettingKind {
    /// `true` or `false`.
    Boolean,
    /// A 32-bit integer in this inclusive range.
    Int(i32, i32),
    /// A 64-bit integer with this minimum.
    Long(i64),
    /// A number from 0 to 1.
    Ratio,
    /// One of these words.
    Choice(&'static [&'static str]),
    /// Any text.
    Text,
    /// The name of a stream.
    Stream,
    /// A comma-separated list of these words, or of any words if none is given.
    List(&'static [&'static str]),
}

/// The largest batch that any topic accepts, in bytes. A batch must fit in one extent of the log.
pub const MESSAGE_BYTES_MAX: u32 = 2 << 20;
/// The setting that selects the storage class of a topic's partitions.
pub const STORAGE_CLASS: &str = "millrace.storage.class";
/// The setting that makes an existing stream the only partition of a topic.
pub const EXPOSED_STREAM: &str = "millrace.stream";

impl Setting {
    /// Returns the setting with this name.
    #[must_use]
    pub fn find(name: &str) -> Option<&'static Self> {
        TOPIC_SETTINGS.iter().find(|setting| setting.name == name)
    }

    /// Returns true if the setting cannot change after the topic's creation.
    #[must_use]
    pub fn is_fixed(&self) -> bool {
        [STORAGE_CLASS, EXPOSED_STREAM].contains(&self.name)
    }

    /// Returns the canonical form of a valid value, or else a description of the valid values.
    pub(super) fn normalize(&self, value: &str) -> Result<String, String> {
        let text = value.trim();
        let number = |min: i64, max: i64| text.parse::<i64>().ok().filter(|number| (min..=max).contains(number));
        let normalized = match self.kind {
            SettingKind::Boolean => Some(text.to_ascii_lowercase()).filter(|text| text.parse::<bool>().is_ok()),
            SettingKind::Int(min, max) => number(min.into(), max.into()).map(|number| number.to_string()),
            SettingKind::Long(min) => number(min, i64::MAX).map(|number| number.to_string()),
            SettingKind::Ratio => {
                text.parse::<f64>().ok().filter(|ratio| (0.0..=1.0).contains(ratio)).map(|ratio| format!("{ratio:?}"))
            }
            SettingKind::Choice(words) => words.contains(&text).then(|| text.to_owned()),
            SettingKind::Text => Some(text.to_owned()),
            SettingKind::Stream => StreamName::try_from(value).ok().map(|_| value.to_owned()),
            SettingKind::List(words) => list_items(text)
                .all(|item| words.is_empty() || words.contains(&item))
                .then(|| list_items(text).collect::<Vec<_>>().join(",")),
        };
        normalized.ok_or_else(|| self.kind.describe())
    }
}

impl SettingKind {
    fn describe(self) -> String {
        match self {
            Self::Boolean => "true or false".to_owned(),
            Self::Int(min, max) => format!("an integer from {min} to {max}"),
            Self::Long(min) => format!("a 64-bit integer of at least {min}"),
            Self::Ratio => "a number from 0 to 1".to_owned(),
            Self::Choice(words) => format!("one of: {}", words.join(", ")),
            Self::Text => "text".to_owned(),
            Self::Stream => "the name of a stream".to_owned(),
            Self::List(words) => format!("a list of: {}", words.join(", ")),
        }
    }
}

/// Returns the items of a comma-separated list.
pub(super) fn list_items(list: &str) -> impl Iterator<Item = &str> {
    list.split(',').map(str::trim).filter(|item| !item.is_empty())
}

const fn setting(name: &'static str, kind: SettingKind, default: &'static str) -> Setting {
    Setting { default: Some(default), ..without_default(name, kind) }
}

const fn without_default(name: &'static str, kind: SettingKind) -> Setting {
    Setting { name, kind, default: None, synonym: None, effect: None }
}

impl Setting {
    const fn synonym(self, name: &'static str) -> Self {
        Self { synonym: Some(name), ..self }
    }

    const fn effect(self, description: &'static str) -> Self {
        Self { effect: Some(description), ..self }
    }
}

const LONG_MAX: &str = "9223372036854775807";

/// All topic settings, in the order of their names.
pub static TOPIC_SETTINGS: &[Setting] = {
    use SettingKind::{Boolean, Choice, Int, List, Long, Ratio, Stream, Text};
    &[
        setting("cleanup.policy", List(&["compact", "delete"]), "delete")
            .synonym("log.cleanup.policy")
            .effect("`delete` applies the retention limits, and `compact` keeps only the newest record of each key."),
        setting("compression.gzip.level", Int(-1, 9), "-1").synonym("compression.gzip.level"),
        setting("compression.lz4.level", Int(1, 17), "9").synonym("compression.lz4.level"),
        setting("compression.type", Choice(&["uncompressed", "zstd", "lz4", "snappy", "gzip", "producer"]), "producer")
            .synonym("compression.type")
            .effect("Codec for batches that arrive uncompressed. Other batches keep the producer's codec."),
        setting("compression.zstd.level", Int(-131_072, 22), "3").synonym("compression.zstd.level"),
        setting("delete.retention.ms", Long(0), "86400000")
            .synonym("log.cleaner.delete.retention.ms")
            .effect("Time for which a tombstone stays after it was first compacted."),
        setting("file.delete.delay.ms", Long(0), "60000").synonym("log.segment.delete.delay.ms"),
        setting("flush.messages", Long(1), LONG_MAX).synonym("log.flush.interval.messages"),
        setting("flush.ms", Long(0), LONG_MAX).synonym("log.flush.interval.ms"),
        setting("follower.replication.throttled.replicas", List(&[]), ""),
        setting("index.interval.bytes", Int(0, i32::MAX), "4096").synonym("log.index.interval.bytes"),
        without_default("internal.segment.bytes", Int(1, i32::MAX)).effect("The same as `segment.bytes`."),
        setting("leader.replication.throttled.replicas", List(&[]), ""),
        setting("local.retention.bytes", Long(-2), "-2").synonym("log.local.retention.bytes"),
        setting("local.retention.ms", Long(-2), "-2").synonym("log.local.retention.ms"),
        setting("max.compaction.lag.ms", Long(1), LONG_MAX)
            .synonym("log.cleaner.max.compaction.lag.ms")
            .effect("Age at which a record is compacted regardless of the dirty ratio."),
        setting("max.message.bytes", Int(0, MESSAGE_BYTES_MAX.cast_signed()), "1048588")
            .synonym("message.max.bytes")
            .effect("Maximum size of a record batch as it is sent. A value above 2 MiB is refused."),
        without_default("message.downconversion.enable", Boolean),
        without_default("message.format.version", Text),
        setting("message.timestamp.after.max.ms", Long(0), "3600000")
            .synonym("log.message.timestamp.after.max.ms")
            .effect("Maximum time by which a producer's timestamp may be ahead of the server's clock."),
        setting("message.timestamp.before.max.ms", Long(0), LONG_MAX)
            .synonym("log.message.timestamp.before.max.ms")
            .effect("Maximum time by which a producer's timestamp may be behind the server's clock."),
        without_default("message.timestamp.difference.max.ms", Long(0))
            .effect("Kafka 3's name for both timestamp limits. It applies to each limit that is not set."),
        setting("message.timestamp.type", Choice(&["CreateTime", "LogAppendTime"]), "CreateTime")
            .synonym("log.message.timestamp.type")
            .effect("Source of record timestamps: the producer or the server."),
        without_default(STORAGE_CLASS, Choice(&["native", "express", "standard"]))
            .effect("Storage class of the partitions. It is fixed when the topic is created."),
        without_default(EXPOSED_STREAM, Stream)
            .effect("An existing stream that becomes the only partition. It is fixed when the topic is created."),
        setting("min.cleanable.dirty.ratio", Ratio, "0.5")
            .synonym("log.cleaner.min.cleanable.ratio")
            .effect("Uncompacted share of a partition's bytes at which compaction starts."),
        setting("min.compaction.lag.ms", Long(0), "0")
            .synonym("log.cleaner.min.compaction.lag.ms")
            .effect("Minimum age of a record before compaction may remove it."),
        setting("min.insync.replicas", Int(1, i32::MAX), "1").synonym("min.insync.replicas"),
        setting("preallocate", Boolean, "false").synonym("log.preallocate"),
        setting("remote.log.copy.disable", Boolean, "false"),
        setting("remote.log.delete.on.disable", Boolean, "false"),
        setting("remote.storage.enable", Boolean, "false"),
        setting("retention.bytes", Long(i64::MIN), "-1")
            .synonym("log.retention.bytes")
            .effect("Size to which each partition is trimmed, in bytes after compression. -1 means no limit."),
        setting("retention.ms", Long(-1), "604800000")
            .synonym("log.retention.ms")
            .effect("Time for which a record is kept after it arrived. -1 means no limit."),
        setting("segment.bytes", Int(14, i32::MAX), "1073741824")
            .synonym("log.segment.bytes")
            .effect("Uncompressed size up to which the newest records are not compacted, unless space is short."),
        setting("segment.index.bytes", Int(4, i32::MAX), "10485760").synonym("log.index.size.max.bytes"),
        setting("segment.jitter.ms", Long(0), "0").synonym("log.roll.jitter.ms"),
        setting("segment.ms", Long(1), "604800000")
            .synonym("log.roll.ms")
            .effect("Time after which the newest records are compacted regardless of their size."),
        setting("unclean.leader.election.enable", Boolean, "false").synonym("unclean.leader.election.enable"),
    ]
};
