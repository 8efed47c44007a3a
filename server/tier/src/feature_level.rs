//! The feature level of a tier, which is that of the newest catalog of group 0 (docs/contributors/design/upgrades.md).
//!
//! Every restore reads that catalog, so a version that lacks the level refuses the whole tier.

use std::sync::Arc;
use std::time::Duration;

use engine::format::catalog::{self, LEVEL_PREFIX_BYTES};
use model::{FeatureLevel, GroupId};
use telemetry::tier_health::TierHealth;
use tiering::bucket::Bucket;
use tiering::catalogs::split_catalogs_and_notes;
use tiering::{CATALOGS, TierError};

/// Reads the level that the tier is marked with. A tier without catalogs has the base level.
///
/// # Errors
///
/// If the bucket is unavailable.
pub async fn read_level(bucket: &Bucket) -> Result<FeatureLevel, TierError> {
    let files = bucket.list_sizes(&format!("{CATALOGS}/{:08x}", GroupId::METADATA.0)).await?;
    // Reading beyond the end of a truncated object would fail like an unavailable bucket.
    let files = files.iter().filter(|(_, bytes)| *bytes >= LEVEL_PREFIX_BYTES);
    let files = files.map(|(name, bytes)| (&name[..], Duration::ZERO, *bytes));
    let (catalogs, _) = split_catalogs_and_notes(GroupId::METADATA, files);
    for object in catalogs {
        match bucket.get_range(&object.name, 0..LEVEL_PREFIX_BYTES).await {
            Ok(prefix) if catalog::feature_level(&prefix) > FeatureLevel::BASE => {
                return Ok(catalog::feature_level(&prefix));
            }
            // A corrupt catalog shows the base level. No level is ever lowered, so an earlier one gives a bound.
            Ok(_) | Err(TierError::Lost(_)) => {}
            Err(error @ TierError::Unavailable(_)) => return Err(error),
        }
    }
    Ok(FeatureLevel::BASE)
}

/// Polls the tier while it lacks the deployment's level, and records the result in `health`. Never returns.
pub(crate) async fn watch_level(bucket: Bucket, health: Arc<TierHealth>) {
    loop {
        let expected = health.next_expected_level().await;
        let mut interval = POLL_INTERVAL_MIN;
        while health.marked_level() < expected {
            tokio::time::sleep(interval).await;
            interval = POLL_INTERVAL_MAX.min(interval + POLL_INTERVAL_MIN);
            // The bucket reports its failures.
            if let Ok(level) = read_level(&bucket).await {
                health.set_marked_level(level);
            }
        }
    }
}

const POLL_INTERVAL_MIN: Duration = Duration::from_millis(250);
const POLL_INTERVAL_MAX: Duration = Duration::from_secs(10);
