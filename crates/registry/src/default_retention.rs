//! The default retention of a topic, which applies while the topic does not set `retention.ms`.
//!
//! A topic stores the server's `default-retention` at its creation, so that a later change of that setting deletes no
//! records. The creation carries it among its settings, under the name [`DEFAULT_RETENTION`]. A topic without a stored
//! default has the seven days of Apache Kafka.

use model::{Feature, FeatureLevel, RetentionPolicy};

/// Kafka's name for the default of `retention.ms`. It is no topic setting, so clients cannot change it.
pub const DEFAULT_RETENTION: &str = "log.retention.ms";

/// Returns the default of a new topic on a server whose new basins get `of_basins`.
///
/// Version 0.8.0 would ignore a stored default, and report and apply seven days. The setting therefore has no effect
/// on topics until the finalization.
#[must_use]
pub const fn retention_of_new_topics(level: FeatureLevel, of_basins: RetentionPolicy) -> RetentionPolicy {
    if level.enables(Feature::RetentionForEver) { of_basins } else { RetentionPolicy::DEFAULT }
}

/// Returns the retention for a value of `retention.ms`. Streams count whole seconds, so it rounds up.
pub(super) fn from_ms(ms: i64) -> RetentionPolicy {
    u64::try_from(ms).map_or(RetentionPolicy::Infinite, |ms| RetentionPolicy::AgeSecs(ms.div_ceil(1000).max(1)))
}

/// Returns a retention as a value of `retention.ms`.
pub(super) fn to_ms(retention: RetentionPolicy) -> i64 {
    match retention {
        RetentionPolicy::AgeSecs(secs) => i64::try_from(secs.saturating_mul(1000)).unwrap_or(-1),
        RetentionPolicy::Infinite => -1,
    }
}

/// Returns the form in which a topic stores its default. Seven days are stored as absence, as before level 5.
pub(super) fn stored_ms(retention: RetentionPolicy) -> Option<i64> {
    (retention != RetentionPolicy::DEFAULT).then(|| to_ms(retention))
}
