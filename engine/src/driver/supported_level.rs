//! The highest feature level that this process supports.

use model::FeatureLevel;

/// Returns the highest feature level that this process supports. Fault injection lets it imitate another version.
#[must_use]
#[cfg_attr(not(feature = "faults"), allow(clippy::missing_const_for_fn, reason = "not with fault injection"))]
pub fn supported_level() -> FeatureLevel {
    #[cfg(feature = "faults")]
    if let Some(level) = super::faults::feature_level(super::faults::FaultPoint::Level) {
        return level;
    }
    FeatureLevel::LATEST
}
