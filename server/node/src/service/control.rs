//! Requests to the controller, and the step of an upgrade that enables it.

use std::time::Duration;

use engine::event::{Op, Reply};
use model::{Failure, Rejected, Unavailable};
use peers::Peers;
use peers::feature_level::FeatureLevel;
use replication::control::{ClusterRequest, ClusterResponse};
use tokio::time::{sleep, timeout};

use super::Services;
use crate::auth::Access;
use crate::shard_client::{ELECTION_TIME_MAX, unexpected_reply};

impl Services {
    /// Sends a request to the controller, on whichever node leads the metadata group. Every request is idempotent.
    ///
    /// # Errors
    /// [`Rejected::Invalid`] on a single server, and below feature level 3, where a node of version 0.4.0 could not
    /// read the controller's rows. Also fails if the metadata group has no leader.
    pub async fn cluster_request(&self, request: ClusterRequest) -> Result<ClusterResponse, Failure> {
        // A new cluster reaches the level with its first leader.
        if !self.has_controller() {
            let raised = self.router.await_registry_view(|| self.has_controller());
            timeout(ELECTION_TIME_MAX, raised).await.map_err(|_| Rejected::Invalid(NO_CONTROLLER.to_owned()))?;
        }
        let reply = self.shard_client.authorized(&Access::INTERNAL).request(Op::Cluster(Box::new(request)));
        let reply = timeout(REQUEST_TIMEOUT, reply).await.map_err(|_| Unavailable::LeaderUnreachable)??;
        let Reply::Cluster(response) = reply else { unexpected_reply("a request to the controller", &reply) };
        Ok(*response)
    }

    /// Raises the feature level to 3 once all initial members are connected and support it. Until then, each of them
    /// can go back to version 0.4.0.
    pub async fn enable_controller(&self) {
        while !self.has_controller() {
            let is_supported = self.shard_client.unsupported_peer(FeatureLevel::Scale).is_none();
            if is_supported && self.require_feature_level(FeatureLevel::Scale).await.is_ok() {
                tracing::info!("all nodes support feature level 3; the cluster can now add, move and remove replicas");
                return;
            }
            sleep(RAISE_INTERVAL).await;
        }
    }

    fn has_controller(&self) -> bool {
        self.shard_client.peers().is_some_and(Peers::has_controller)
    }
}

const NO_CONTROLLER: &str =
    "the cluster has no controller until all of its nodes are up and run version 0.5.0 or later";
/// Bounds the wait for a leader that cannot commit.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);
const RAISE_INTERVAL: Duration = Duration::from_millis(200);
