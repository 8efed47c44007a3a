//! The identity of a Kafka client: its permissions, and the basin that it uses as its Kafka cluster.

use std::sync::Arc;

use engine::event::BasinInfo;
use model::{BasinName, Failure};
use node::auth::Access;
use node::service::Services;
use node::service::basins::auto_create_basin;

use super::close_reason::CloseReason;
use super::context::KafkaWorker;

/// An authenticated client, or an anonymous client of a server that does not require tokens.
pub(crate) struct Identity {
    pub(crate) access: Access,
    pub(crate) basin: BasinName,
}

impl Identity {
    /// Establishes the preconditions of every request, and returns the client's basin. Creates the default basin if it
    /// does not exist.
    ///
    /// # Errors
    /// Fails if the basin is missing, or the token is not known to be valid.
    pub(crate) async fn prepare_request(&self, kafka: &KafkaWorker) -> Result<Arc<BasinInfo>, CloseReason> {
        let services = &kafka.worker.services;
        let mut basin = self.live_basin(services).filter(|_| services.authenticator.tokens().is_up_to_date());
        if basin.is_none() {
            basin = Box::pin(self.refresh_basin(services, self.basin == kafka.settings.kafka_basin.0)).await?;
        }
        self.access.check()?;
        services.note_token_use(&self.access);
        basin.ok_or_else(|| CloseReason::BasinMissing(self.basin.clone()))
    }

    /// Looks up the basin in current metadata. With `may_create`, creates it if it does not exist.
    pub(crate) async fn refresh_basin(
        &self,
        services: &Services,
        may_create: bool,
    ) -> Result<Option<Arc<BasinInfo>>, Failure> {
        services.refresh_metadata(Some(&self.basin)).await?;
        if may_create && services.router.basin(&self.basin).is_none() {
            let client = services.shard_client.authorized(&Access::INTERNAL);
            auto_create_basin(client, self.basin.clone()).await?;
            services.refresh_metadata(None).await?;
        }
        Ok(self.live_basin(services))
    }

    /// Returns true if both have the same credential, or none, and the same basin. A renewed JWT is another credential,
    /// because tasks that hold the previous one would fail when it expires.
    pub(crate) fn is_same(&self, other: &Self) -> bool {
        let credential = |access: &Access| (access.credential_hash(), access.expires_at_ms());
        self.basin == other.basin && credential(&self.access) == credential(&other.access)
    }

    fn live_basin(&self, services: &Services) -> Option<Arc<BasinInfo>> {
        services.router.basin(&self.basin).filter(|basin| basin.deleted_at_ms.is_none())
    }
}
