//! The cluster's feature level, which keeps new formats out of the log until every node can read them.
//!
//! An older follower cannot decode the formats of a later version, and would stop replicating. The code that writes a
//! new format must therefore pass the gate [`Services::require_feature_level`]. It raises the level on first use, once
//! every member has shown support. No format of this version needs the gate, so only a test passes it.
//!
//! The level is stored in the metadata group and never falls. The nodes reject a peer that does not support it.

use model::{Failure, Rejected};
use peers::feature_level;
use registry::RegistryRequest;

use super::Services;

impl Services {
    /// Ensures that the cluster may write the formats of `level`. Returns at once if it already does.
    ///
    /// # Errors
    /// [`Rejected::Invalid`] names a node that must be upgraded or started first. Also fails if the metadata group has
    /// no leader.
    pub async fn require_feature_level(&self, level: u32) -> Result<(), Failure> {
        let is_reached = || feature_level::active(&self.router.registry_view()) >= level;
        if is_reached() {
            return Ok(());
        }
        // Another node may have raised the level while all members were up.
        self.refresh_metadata(None).await?;
        if is_reached() {
            return Ok(());
        }
        if let Some(peers) = self.shard_client.peers() {
            peers
                .check_support(level)
                .await
                .map_err(|peer| Rejected::Invalid(peers.map().with_node_names(&peer.to_string())))?;
        }
        self.registry_request(RegistryRequest::RaiseFeatureLevel { level }).await?;
        self.refresh_metadata(None).await
    }

    /// Lets tests pass the gate: the creation of the basin `next-feature-level` needs this node's highest level.
    #[cfg(feature = "faults")]
    pub(super) async fn require_test_level(&self, basin: &model::BasinName) -> Result<(), Failure> {
        if basin.as_str() != "next-feature-level" {
            return Ok(());
        }
        Box::pin(self.require_feature_level(feature_level::supported())).await
    }
}
