//! Requests to the controller.

use std::time::Duration;

use model::{Failure, Rejected, Unavailable};
use replication::control::{ClusterRequest, ClusterResponse};
use tokio::time::timeout;

use super::Services;
use crate::auth::Access;

impl Services {
    /// Sends a request to the controller, on whichever node leads the metadata group. Every request is idempotent.
    ///
    /// # Errors
    /// [`Rejected::Invalid`] on a single server. Also fails if the metadata group has no leader.
    pub async fn cluster_request(&self, request: ClusterRequest) -> Result<ClusterResponse, Failure> {
        self.cluster_request_as(&Access::INTERNAL, request).await
    }

    /// Like [`Self::cluster_request`], for a client that the caller has authorized. The audit log names that client.
    ///
    /// # Errors
    /// See [`Self::cluster_request`].
    pub async fn cluster_request_as(
        &self,
        access: &Access,
        request: ClusterRequest,
    ) -> Result<ClusterResponse, Failure> {
        if !self.shard_client.has_peers() {
            return Err(Rejected::Invalid(NO_CONTROLLER.to_owned()).into());
        }
        let reply = self.shard_client.authorized(access).request(request);
        timeout(REQUEST_TIMEOUT, reply).await.map_err(|_| Unavailable::LeaderUnreachable)?
    }
}

const NO_CONTROLLER: &str = "a single server has no controller";
/// Bounds the wait for a leader that cannot commit.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);
