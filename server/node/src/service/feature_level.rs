//! The gate for requests that need a finalized upgrade. A request never raises the feature level
//! (docs/contributors/design/upgrades.md).

use model::{Failure, Feature, Rejected};

use super::Services;

impl Services {
    /// Returns true if the deployment's feature level enables `feature`, at once if this node knows that it does.
    ///
    /// # Errors
    /// If the metadata group has no leader.
    pub(super) async fn has_feature(&self, feature: Feature) -> Result<bool, Failure> {
        let is_enabled = || self.router.cluster_directory().feature_level().enables(feature);
        if !is_enabled() {
            // A finalization may have just completed through another node.
            Box::pin(self.refresh_metadata(None)).await?;
        }
        Ok(is_enabled())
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
