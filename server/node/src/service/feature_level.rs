//! The gate for requests that need a finalized upgrade. A request never raises the feature level
//! (docs/contributors/design/upgrades.md).

use model::{Failure, Feature, Rejected};

use super::Services;

impl Services {
    /// Checks that the deployment's feature level enables `feature`. Returns at once if this node knows that it does.
    ///
    /// # Errors
    /// [`Rejected::Invalid`] names the command that enables the feature. Also fails if the metadata group has no leader.
    pub async fn require_feature(&self, feature: Feature) -> Result<(), Failure> {
        let is_enabled = || self.router.cluster_directory().feature_level().enables(feature);
        if !is_enabled() {
            // A finalization may have just completed through another node.
            self.refresh_metadata(None).await?;
        }
        if is_enabled() {
            return Ok(());
        }
        let reason = format!(
            "{} needs feature level {}. An administrator must upgrade all nodes, and run `millrace cluster finalize`",
            feature.description(),
            feature.level()
        );
        Err(Rejected::Invalid(reason).into())
    }

    /// Lets tests reach the gate, which no request needs yet: the creation of the basin `next-feature-level` passes it.
    #[cfg(feature = "faults")]
    pub(super) async fn require_test_level(&self, basin: &model::BasinName) -> Result<(), Failure> {
        if basin.as_str() != "next-feature-level" {
            return Ok(());
        }
        Box::pin(self.require_feature(Feature::PieceKindChecksums)).await
    }
}
