//! Stores this node's feature level for the workers, and keeps it up with the level in group 0
//! (docs/contributors/design/upgrades.md).

use std::io;
use std::sync::Arc;
use std::time::Duration;

use engine::driver::{LevelStore, supported_level};
use engine::tasks::finalization::level_to_store;
use model::NodeLevel;
use telemetry::tier_health::TierHealth;
use tokio::sync::Mutex;

use crate::shard_client::router::Router;

/// Raises the node's levels without blocking a worker. All workers share one.
#[derive(Clone)]
pub struct LevelWriter {
    /// Stays locked during a write, so that a stalled disk occupies only one thread.
    store: Arc<Mutex<LevelStore>>,
    tier: Arc<TierHealth>,
}

impl LevelWriter {
    /// Returns the writer of a node.
    #[must_use]
    pub fn new(store: LevelStore, tier: Arc<TierHealth>) -> Self {
        Self { store: Arc::new(Mutex::new(store)), tier }
    }

    /// Durably raises the node's levels to at least `level`. A write that has begun continues without its caller.
    ///
    /// # Errors
    ///
    /// If the data directory cannot be written.
    pub async fn raise(&self, level: NodeLevel) -> io::Result<()> {
        let store = Arc::clone(&self.store).lock_owned().await;
        let tier = Arc::clone(&self.tier);
        let write = move || store.raise(level).inspect(|()| tier.expect_level(level.active));
        tokio::task::spawn_blocking(write).await?
    }

    /// Stores each level that this node learns from group 0, from a peer or from the tier. Never returns.
    pub async fn follow_deployment(&self, router: &Router) {
        let directory = router.cluster_directory();
        self.tier.expect_level(directory.stored_level().active);
        let next = || level_to_store(directory.stored_level(), directory.feature_level(), supported_level());
        loop {
            router.await_registry_view(|| next().is_some()).await;
            let Some(level) = next() else { continue };
            if level.required > supported_level() {
                tracing::error!(level = %level.required, "this version lacks the cluster's feature level; upgrade it");
            }
            if let Err(error) = self.raise(level).await {
                tracing::warn!(%error, "cannot store the feature level in the data directory; retrying");
                tokio::time::sleep(RETRY_INTERVAL).await;
            }
        }
    }
}

const RETRY_INTERVAL: Duration = Duration::from_secs(10);
