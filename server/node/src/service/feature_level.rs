//! The gate for requests that need a finalized upgrade. A request never raises the feature level
//! (docs/contributors/design/upgrades.md).

use api::writer::BatchIdentity;
use model::{Failure, Feature, FeatureLevel, Rejected};

use super::Services;

impl Services {
    /// Returns the deployment's feature level as far as this node knows it. Every member supports that level, because a
    /// finalization commits it only after all have stored that they require it.
    #[must_use]
    pub fn feature_level(&self) -> FeatureLevel {
        self.router.cluster_directory().feature_level()
    }

    /// Returns true if the deployment's feature level enables `feature`, at once if this node knows that it does.
    ///
    /// # Errors
    /// If the metadata group has no leader.
    pub(super) async fn has_feature(&self, feature: Feature) -> Result<bool, Failure> {
        let is_enabled = || self.feature_level().enables(feature);
        if !is_enabled() {
            // A finalization may have just completed through another node.
            Box::pin(self.refresh_metadata(None)).await?;
        }
        Ok(is_enabled())
    }

    /// Returns true if [`Self::require_features_of`] would succeed at once.
    #[must_use]
    pub fn knows_features_of(&self, identity: &BatchIdentity) -> bool {
        identity.features().all(|feature| self.feature_level().enables(feature))
    }

    /// Checks that the deployment's feature level enables the fields of an append.
    ///
    /// # Errors
    /// See [`Self::require_feature`].
    pub async fn require_features_of(&self, identity: &BatchIdentity) -> Result<(), Failure> {
        for feature in identity.features() {
            self.require_feature(feature).await?;
        }
        Ok(())
    }

    /// Checks that the deployment's feature level enables `feature`.
    ///
    /// # Errors
    /// [`Rejected::Invalid`] names the command that enables the feature. See also [`Self::refresh_metadata`].
    pub async fn require_feature(&self, feature: Feature) -> Result<(), Failure> {
        if self.has_feature(feature).await? {
            return Ok(());
        }
        let reason = format!(
            "{} needs feature level {}. An administrator must upgrade all nodes, and run `millrace cluster finalize`",
            feature.description(),
            feature.level()
        );
        Err(Rejected::Invalid(reason).into())
    }
}
