//! The rule by which S2 requests may reconfigure the stream of a partition.
//!
//! Kafka clients see the topic's settings. A stream with other values could delete records that the topic promises to
//! keep. A `PUT` is the likely cause, because it resets every field that it omits.

use std::sync::Arc;

use model::config::{CompactionConfig, TimestampingMode};
use model::{Rejected, ResolvedStreamConfig, StreamName};

use super::topic::topic_of_partition;

/// Checks that an S2 request leaves the settings alone that a stream has from its topic.
///
/// A stream without the name of a partition is exposed. It may change, because its topic reports the stream's settings.
///
/// # Errors
///
/// [`Rejected::Invalid`], which names the topic setting to change instead.
pub fn check_s2_change(
    name: &StreamName,
    current: &ResolvedStreamConfig,
    new: &ResolvedStreamConfig,
) -> Result<(), Rejected> {
    let Some(topic) = current.partition.and_then(|_| topic_of_partition(name)) else { return Ok(()) };
    // No topic setting determines the header that holds the keys of S2 records.
    let compaction = |config: &ResolvedStreamConfig| {
        config.compaction.as_deref().map(|it| CompactionConfig { key_header: Arc::from(""), ..it.clone() })
    };
    let uses_arrival = |config: &ResolvedStreamConfig| config.timestamping_mode() == TimestampingMode::Arrival;
    let changes = [
        (compaction(current) != compaction(new), "compaction", "cleanup.policy"),
        (current.retention_age_secs != new.retention_age_secs, "retention_policy", "retention.ms"),
        (current.retention_bytes != new.retention_bytes, "retention_bytes", "retention.bytes"),
        (uses_arrival(current) != uses_arrival(new), "timestamping.mode", "message.timestamp.type"),
    ];
    changes.into_iter().find(|(is_changed, ..)| *is_changed).map_or(Ok(()), |(_, field, setting)| {
        Err(Rejected::Invalid(format!(
            "cannot change `{field}`, because the stream is a partition of the Kafka topic `{topic}`; change topic \
             settings such as `{setting}` with `millrace topic configure` or a Kafka client instead"
        )))
    })
}
