//! The cluster's feature level, which keeps new formats out of the log until every node can read them.
//!
//! An older follower cannot decode the formats of a later version, and would stop replicating. After an upgrade, the
//! level is therefore raised only once every member has shown support in a handshake: to level 3 at once, and to a
//! lower one on first use. A new cluster starts at the highest level that all of its nodes support.
//!
//! The level is stored in the metadata group and never falls. The nodes reject a peer that does not support it.

use std::time::{Duration, Instant};

use coordinators::CoordinatorResponse;
use coordinators::registry::{RegistryRequest, RegistryResponse};
use engine::event::{Op, Reply};
use model::{Failure, Rejected};
use peers::feature_level::{FeatureLevel, UnsupportedPeer};

use super::{Caller, Services};
use crate::auth::Access;
use crate::shard_client::unexpected_reply;

impl Services {
    /// Ensures that the cluster may write the formats of `level`. Returns at once if it already does.
    ///
    /// # Errors
    /// [`Rejected::Invalid`] names a node that must be upgraded or started first. Also fails if the metadata group has
    /// no leader.
    pub async fn require_feature_level(&self, level: FeatureLevel) -> Result<(), Failure> {
        if self.has_feature_level(level) {
            return Ok(());
        }
        if let Some(peer) = self.wait_for_handshakes(level).await {
            // Another node may have raised the level while all members were up.
            self.refresh_metadata(None).await?;
            return if self.has_feature_level(level) {
                Ok(())
            } else {
                Err(Rejected::Invalid(peer.to_string()).into())
            };
        }
        self.registry_request(RegistryRequest::RaiseFeatureLevel { level: level as u32 }).await?;
        self.refresh_metadata(None).await
    }

    /// Stores the level of a new data directory or cluster, as soon as the metadata group has a leader.
    ///
    /// This needs no handshakes, because `millrace cluster init` has checked the version of every node.
    pub async fn start_at_feature_level(&self, level: u32) {
        while self.router.registry_view().feature_level() < level {
            if self.registry_request(RegistryRequest::RaiseFeatureLevel { level }).await.is_ok() {
                return;
            }
            tokio::time::sleep(RAISE_RETRY_INTERVAL).await;
        }
    }

    /// Like [`Self::require_feature_level`], for a request that needs level 1 only with certain settings.
    ///
    /// # Errors
    /// See [`Self::require_feature_level`].
    pub async fn require_feature_level_if(&self, is_needed: bool) -> Result<(), Failure> {
        // Boxed, so that the futures of ordinary requests stay small.
        if is_needed { Box::pin(self.require_feature_level(FeatureLevel::Kafka)).await } else { Ok(()) }
    }

    /// Sends a request to the registry, on whichever node leads the metadata group.
    ///
    /// # Errors
    /// Fails if the group has no leader, or has no space for the change.
    pub async fn registry_request(&self, request: RegistryRequest) -> Result<RegistryResponse, Failure> {
        Caller { services: self, access: &Access::INTERNAL }.registry_request(request).await
    }

    /// Returns true if this node knows that the cluster has reached `level`.
    pub fn has_feature_level(&self, level: FeatureLevel) -> bool {
        self.router.registry_view().feature_level() >= level as u32
    }

    /// Returns a member that has not shown support. Waits briefly for first handshakes, as after a restart.
    async fn wait_for_handshakes(&self, level: FeatureLevel) -> Option<UnsupportedPeer> {
        let started = Instant::now();
        loop {
            let peer = self.shard_client.unsupported_peer(level)?;
            if matches!(peer, UnsupportedPeer::Outdated(..)) || started.elapsed() >= HANDSHAKE_WAIT_MAX {
                return Some(peer);
            }
            tokio::time::sleep(HANDSHAKE_POLL_INTERVAL).await;
        }
    }
}

impl Caller<'_> {
    /// Like [`Services::registry_request`], on behalf of the client. The audit log attributes the change to it.
    ///
    /// # Errors
    /// Also fails if the client's credential is no longer valid.
    pub async fn registry_request(&self, request: RegistryRequest) -> Result<RegistryResponse, Failure> {
        let reply = self.shard_client().request(Op::registry(request)).await?;
        let Reply::Coordinator(response) = reply else { unexpected_reply("a cluster request", &reply) };
        match *response {
            CoordinatorResponse::Registry(response) => Ok(response),
            CoordinatorResponse::Groups(_) | CoordinatorResponse::Transactions(_) => {
                unexpected_reply("a cluster request", &Reply::Coordinator(response))
            }
        }
    }
}

/// Longer than the backoff between two connection attempts.
const HANDSHAKE_WAIT_MAX: Duration = Duration::from_secs(1);
const HANDSHAKE_POLL_INTERVAL: Duration = Duration::from_millis(20);
const RAISE_RETRY_INTERVAL: Duration = Duration::from_millis(50);
