//! The health of a node, shared by the HTTP, gRPC and peer endpoints.

pub(crate) mod caught_up;
pub(crate) mod events;
pub(crate) mod log_usage;
pub(crate) mod readiness;

use std::fmt;
use std::sync::{Arc, Weak};

use engine::driver::Node;
use engine::shard::ShardStats;

use self::readiness::Readiness;
use crate::certificates::CertificateWatcher;
use crate::clock;
use crate::telemetry::metrics::catalog;
use crate::telemetry::metrics::page::MetricsPage;
use crate::telemetry::tier_health::TierHealth;

/// A handle to the health state of the shards, the tier and the certificates.
#[derive(Clone)]
pub(crate) struct Health {
    /// Weak, so that a health check in progress does not keep the shards from stopping.
    node: Weak<Node>,
    pub(crate) readiness: Arc<Readiness>,
    tier: Arc<TierHealth>,
    pub(crate) certificates: CertificateWatcher,
}

impl Health {
    pub(crate) fn new(node: &Arc<Node>, tier: Arc<TierHealth>, certificates: CertificateWatcher) -> Self {
        let groups: Vec<_> = node.leaders().map(|leaders| leaders.groups().collect()).unwrap_or_default();
        Self { node: Arc::downgrade(node), readiness: Arc::new(Readiness::new(groups)), tier, certificates }
    }

    /// Returns the latest statistics of each shard.
    #[must_use]
    pub(crate) fn shards(&self) -> Vec<ShardStats> {
        self.node.upgrade().map(|node| node.stats()).unwrap_or_default()
    }

    /// Returns the name and statistics of each storage-class shard that this node currently serves.
    #[must_use]
    pub(crate) fn classes(&self) -> Vec<(&'static str, ShardStats)> {
        self.node.upgrade().map(|node| node.class_stats()).unwrap_or_default()
    }

    /// Returns the names of the storage-class shards that this node owns but cannot open.
    fn unavailable_classes(&self) -> Vec<&'static str> {
        self.node.upgrade().map(|node| node.unavailable_classes()).unwrap_or_default()
    }

    /// Returns the number of groups in which this node cannot vote, because it is new or has lost data.
    fn non_voting_count(&self) -> u64 {
        let voting_count = self.shards().iter().map(|shard| shard.groups.voting_count).sum();
        (self.readiness.groups().len() as u64).saturating_sub(voting_count)
    }

    /// Writes the health metrics.
    pub(crate) fn collect(&self, page: &mut MetricsPage<'_>) -> fmt::Result {
        page.single(&catalog::READY, self.readiness.check().is_ok())?;
        page.single(&catalog::GROUPS_NON_VOTING, self.non_voting_count())?;
        page.single(&catalog::CLASS_SHARDS_UNAVAILABLE, self.unavailable_classes().len() as u64)?;
        self.certificates.collect(page)
    }

    /// Returns the health state of the tier.
    pub(crate) fn tier(&self) -> &TierHealth {
        &self.tier
    }

    /// Returns one line for each condition that needs an operator's attention. Empty if the node is healthy.
    #[must_use]
    pub(crate) fn conditions(&self) -> Vec<String> {
        let mut lines = log_usage::conditions(&self.shards());
        lines.extend(self.tier.conditions());
        let unavailable = self.unavailable_classes().into_iter();
        lines.extend(unavailable.map(|class| {
            format!("storage class {class} is unavailable: appends to its streams fail. Check its buckets")
        }));
        lines.extend(clock::skew_condition());
        lines.extend(self.certificates.conditions());
        lines
    }
}
