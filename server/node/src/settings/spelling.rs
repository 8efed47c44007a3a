//! The spellings of version 0.7.0, which still work, and the warnings about them.
//!
//! Version 0.7.0 stops at an unknown key or value, and ignores an unknown variable. A node that may still roll back
//! must therefore keep the old spellings, and gets a warning for a new one. Only after the finalization of the upgrade
//! does it get a warning for an old one.

use anyhow::Context as _;
use model::FeatureLevel;

use super::print::ResolvedSetting;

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
    duration("erasure-deadline", "erasure-deadline-days", "MILLRACE_ERASURE_DEADLINE_DAYS", "d"),
    duration("scrub-interval", "scrub-interval-days", "MILLRACE_SCRUB_INTERVAL_DAYS", "d"),
    duration("tier-flush", "tier-flush-secs", "MILLRACE_TIER_FLUSH_SECS", "s"),
    duration("tier-orphan-age", "tier-orphan-age-secs", "MILLRACE_TIER_ORPHAN_AGE_SECS", "s"),
    duration("audit-retention", "audit-retention-days", "MILLRACE_AUDIT_RETENTION_DAYS", "d"),
];

/// The settings that version 0.7.0 has under no name.
const ADDED_SETTINGS: [&str; 3] = ["allowed-hosts", "erasure-deadline", "scrub-interval"];
/// The settings in whose items `burst-ms=N` is the old spelling of `burst=Nms`.
const RATE_LIMITS: [&str; 3] = ["token-limits", "basin-limits", "stream-limits"];
/// The first feature level that version 0.7.0 refuses.
const LEVEL_WITHOUT_ROLLBACK: FeatureLevel = FeatureLevel(4);

/// How the operator has written a setting. A spelling can be both old and new, as `burst-ms` in an array is.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) struct Spelling {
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
    /// Returns the spelling of a setting whose value is spelled alike in all versions.
    pub(super) fn of_name(setting: &str, is_former_name: bool) -> Self {
        let was_renamed = FormerName::of(setting).is_some_and(|former| former.unit.is_some());
        Self { is_old: is_former_name, is_new: ADDED_SETTINGS.contains(&setting) || (was_renamed && !is_former_name) }
    }

    /// Converts the items of a rate limit to the current syntax, and records which one `text` has. Returns the values
    /// of other settings as they are.
    pub(super) fn convert_rate_limit(&mut self, setting: &str, text: String) -> String {
        if !RATE_LIMITS.contains(&setting) {
            return text;
        }
        let convert = |item: &str| match item.split_once('=').map(|(key, value)| (key.trim(), value.trim())) {
            Some(("burst-ms", ms)) => {
                self.is_old = true;
                format!("burst={}ms", ms.trim_start_matches('+'))
            }
            Some(("burst", _)) => {
                self.is_new = true;
                item.to_owned()
            }
            Some(_) | None => item.to_owned(),
        };
        text.split(',').map(convert).collect::<Vec<_>>().join(",")
    }
}

/// Returns a warning for each setting whose spelling does not suit a node that requires the feature level `level`.
pub(super) fn warnings(settings: &[ResolvedSetting], level: FeatureLevel) -> Vec<String> {
    let can_roll_back = level < LEVEL_WITHOUT_ROLLBACK;
    let is_unsuitable = |spelling: Spelling| if can_roll_back { spelling.is_new } else { spelling.is_old };
    let describe = |setting: &ResolvedSetting| {
        let ResolvedSetting { name, source, .. } = setting;
        if can_roll_back {
            format!(
                "{name} ({source}) is written in a way that version 0.7.0 does not understand. Undo that before a \
                 rollback. See docs/reference/settings.md#old-spellings"
            )
        } else {
            let current = setting.current_spelling();
            format!("{name} ({source}) has an old spelling, which still works. Write `{current}` instead")
        }
    };
    settings.iter().filter(|setting| is_unsuitable(setting.spelling)).map(describe).collect()
}

const fn duration(setting: &'static str, flag: &'static str, variable: &'static str, unit: &'static str) -> FormerName {
    FormerName { setting, flag, variable, unit: Some(unit) }
}
