//! The ways in which a setting can be written, including those of version 0.7.0, which still work.

use anyhow::Context as _;
use commands::size::ByteSize;

/// The former name of a renamed setting. It works as a flag, a variable and a key, but the help omits it.
#[derive(Debug)]
pub(super) struct FormerName {
    /// The current flag.
    pub(super) setting: &'static str,
    pub(super) flag: &'static str,
    /// The environment variable, which is also the flag's ID in clap.
    pub(super) variable: &'static str,
    /// The unit of a duration, whose value is a plain number under this name.
    pub(super) unit: Option<&'static str>,
}

/// Every former name. Never remove a row, because settings are stable (docs/reference/stability.md).
pub(super) const FORMER_NAMES: &[FormerName] = &[
    FormerName { setting: "raft-groups", flag: "groups", variable: "MILLRACE_GROUPS", unit: None },
    duration("election-timeout", "election-timeout-ms", "MILLRACE_ELECTION_TIMEOUT_MS", "ms"),
    duration("busy-poll", "busy-poll-us", "MILLRACE_BUSY_POLL_US", "us"),
    duration(
        "kafka-initial-rebalance-delay",
        "kafka-initial-rebalance-delay-ms",
        "MILLRACE_KAFKA_INITIAL_REBALANCE_DELAY_MS",
        "ms",
    ),
    duration(
        "kafka-session-timeout-min",
        "kafka-session-timeout-ms-min",
        "MILLRACE_KAFKA_SESSION_TIMEOUT_MS_MIN",
        "ms",
    ),
    duration(
        "kafka-consumer-session-timeout",
        "kafka-consumer-session-timeout-ms",
        "MILLRACE_KAFKA_CONSUMER_SESSION_TIMEOUT_MS",
        "ms",
    ),
    duration(
        "kafka-consumer-heartbeat-interval",
        "kafka-consumer-heartbeat-interval-ms",
        "MILLRACE_KAFKA_CONSUMER_HEARTBEAT_INTERVAL_MS",
        "ms",
    ),
    duration("kafka-offsets-retention", "kafka-offsets-retention-secs", "MILLRACE_KAFKA_OFFSETS_RETENTION_SECS", "s"),
    duration(
        "kafka-transaction-timeout-max",
        "kafka-transaction-timeout-ms-max",
        "MILLRACE_KAFKA_TRANSACTION_TIMEOUT_MS_MAX",
        "ms",
    ),
    duration(
        "kafka-transactional-id-retention",
        "kafka-transactional-id-retention-secs",
        "MILLRACE_KAFKA_TRANSACTIONAL_ID_RETENTION_SECS",
        "s",
    ),
    duration("kafka-lag-interval", "kafka-lag-interval-secs", "MILLRACE_KAFKA_LAG_INTERVAL_SECS", "s"),
    duration("tier-flush", "tier-flush-secs", "MILLRACE_TIER_FLUSH_SECS", "s"),
    duration("tier-orphan-age", "tier-orphan-age-secs", "MILLRACE_TIER_ORPHAN_AGE_SECS", "s"),
    duration("audit-retention", "audit-retention-days", "MILLRACE_AUDIT_RETENTION_DAYS", "d"),
];

/// The settings that version 0.7.0 has under no name.
pub(super) const ADDED_SETTINGS: [&str; 3] = ["allowed-hosts", "erasure-deadline", "scrub-interval"];
/// The settings in whose items `burst-ms=N` is the old spelling of `burst=Nms`, and `0` that of `off`.
pub(super) const RATE_LIMITS: [&str; 3] = ["token-limits", "basin-limits", "stream-limits"];

/// The forms that a setting's value may have beyond those of its type.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Syntax {
    Plain,
    /// This word stands for the zero of the type, which has a special meaning.
    ZeroAs(&'static str),
    /// The value is an array in the settings file. A flag or a variable has this separator between the items.
    List(char),
}

/// The way in which the operator has written a setting. It can be both old and new, as `burst-ms` in an array is.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) struct Spelling {
    /// The former name, if the operator has used it.
    pub(super) former_name: Option<&'static str>,
    /// True if there is a newer way to write it.
    pub(super) is_old: bool,
    /// True if version 0.7.0 does not understand it.
    pub(super) is_new: bool,
}

impl FormerName {
    /// Returns the former name of the setting with this flag.
    pub(super) fn of(setting: &str) -> Option<&'static Self> {
        FORMER_NAMES.iter().find(|former| former.setting == setting)
    }

    /// Converts a value under this name to the syntax of the current name.
    ///
    /// # Errors
    ///
    /// If the setting is a duration, and `text` is not a whole number.
    pub(super) fn convert(&self, text: &str) -> anyhow::Result<String> {
        let Some(unit) = self.unit else { return Ok(text.to_owned()) };
        let number: u64 = text.trim().parse().ok().with_context(|| {
            format!("it must be a whole number without a unit. To give a unit, use `{}`", self.setting)
        })?;
        Ok(format!("{number}{unit}"))
    }
}

impl Spelling {
    /// Returns the spelling of a setting whose value is spelled alike in all versions. `former` is set if the operator
    /// has used the former name.
    pub(super) fn of_name(setting: &str, former: Option<&'static FormerName>) -> Self {
        let was_renamed = FormerName::of(setting).is_some_and(|former| former.unit.is_some());
        Self {
            former_name: former.map(|former| former.flag),
            is_old: former.is_some(),
            is_new: ADDED_SETTINGS.contains(&setting) || (was_renamed && former.is_none()),
        }
    }

    /// Converts the value of one of the [`RATE_LIMITS`] to the current syntax, and records which syntax it had.
    ///
    /// # Errors
    ///
    /// If `burst-ms` is not a whole number.
    pub(super) fn convert_rate_limit(&mut self, text: &str) -> anyhow::Result<String> {
        let mut items = Vec::new();
        for item in text.split(',') {
            let (key, value) = item.split_once('=').unwrap_or_default();
            self.is_new |= key.trim() == "burst" || value.trim() == "off";
            if key.trim() == "burst-ms" {
                let ms: u64 = value.trim().parse().ok().context("burst-ms must be a whole number")?;
                self.is_old = true;
                items.push(format!("burst={ms}ms"));
            } else if key.trim() != "burst" && value.parse::<ByteSize>() == Ok(ByteSize(0)) {
                self.is_old = true;
                items.push(format!("{key}=off"));
            } else {
                items.push(item.to_owned());
            }
        }
        Ok(items.join(","))
    }
}

const fn duration(setting: &'static str, flag: &'static str, variable: &'static str, unit: &'static str) -> FormerName {
    FormerName { setting, flag, variable, unit: Some(unit) }
}
