//! The health of a node, shared by the HTTP, gRPC and peer endpoints.

pub mod caught_up;
mod disk_stall;
pub(crate) mod event_log;
pub mod events;
mod log_usage;
pub(crate) mod readiness;

use std::collections::BTreeSet;
use std::fmt;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::{Receiver, RecvTimeoutError};
use std::sync::{Arc, Weak};
use std::time::Instant;

use engine::driver::Node;
use engine::shard::ShardStats;
use model::NodeId;
use replication::control::{Group, Reason, ReplicaPhase, ReplicaState};
use replication::membership::Configuration;
use telemetry::certificates::CertificateWatcher;
use telemetry::metrics::catalog;
use telemetry::metrics::page::MetricsPage;
use telemetry::tier_health::TierHealth;
use telemetry::{clock, version};

use self::disk_stall::StallDetector;
use self::event_log::EventLog;
use self::log_usage::LogUsageMonitor;
use self::readiness::Readiness;

/// A handle to the health state of the shards, the tier and the certificates.
#[derive(Clone)]
pub struct Health {
    /// Weak, so that a health check in progress does not keep the shards from stopping.
    node: Weak<Node>,
    /// The state behind `/readyz`.
    pub readiness: Arc<Readiness>,
    tier: Arc<TierHealth>,
    /// The certificates whose expiry is reported.
    pub certificates: CertificateWatcher,
    /// The latest events of this node.
    pub events: Arc<EventLog>,
    is_disk_stalled: Arc<AtomicBool>,
}

impl Health {
    /// Creates the health state of a node that has just started.
    pub fn new(node: &Arc<Node>, tier: Arc<TierHealth>, certificates: CertificateWatcher) -> Self {
        let events = Arc::new(EventLog::new(NodeId(node.group_leaders().local_id().0)));
        events.info("started", format!("started with version {}", version::VERSION));
        let readiness = Arc::new(Readiness::new(node.leaders().is_some()));
        Self { node: Arc::downgrade(node), readiness, tier, certificates, events, is_disk_stalled: Arc::default() }
    }

    /// Reports stalls of the disk and changes in log usage, until the sender of `stop` is dropped.
    ///
    /// This needs a thread of its own, because a stalled write can block a worker.
    pub fn watch_disks(&self, stop: &Receiver<()>) {
        let (mut stalls, mut usage, started_at) =
            (StallDetector::default(), LogUsageMonitor::default(), Instant::now());
        while stop.recv_timeout(disk_stall::SAMPLE_INTERVAL) == Err(RecvTimeoutError::Timeout) {
            let shards = self.shards();
            if let Some(line) = usage.poll(started_at.elapsed().as_secs().try_into().unwrap_or(u32::MAX), &shards) {
                tracing::warn!("{line}");
                self.events.record("log_usage", !log_usage::conditions(&shards).is_empty(), line);
            }
            let is_stalled = stalls.update(&shards);
            match (self.is_disk_stalled.swap(is_stalled, Ordering::Relaxed), is_stalled) {
                (false, true) => {
                    tracing::warn!("disk is stalled");
                    self.events.warn("disk_stalled", "the disk stopped completing writes");
                }
                (true, false) => {
                    tracing::info!("disk is no longer stalled");
                    self.events.info("disk_recovered", "the disk is no longer stalled");
                }
                (false, false) | (true, true) => {}
            }
        }
    }

    /// Returns true if a write to a log has recently been pending for seconds.
    pub fn is_disk_stalled(&self) -> bool {
        self.is_disk_stalled.load(Ordering::Relaxed)
    }

    /// Returns the latest statistics of each shard.
    #[must_use]
    pub fn shards(&self) -> Vec<ShardStats> {
        self.node.upgrade().map(|node| node.stats()).unwrap_or_default()
    }

    /// Returns the name and statistics of each storage-class shard that this node currently serves.
    #[must_use]
    pub fn classes(&self) -> Vec<(&'static str, ShardStats)> {
        self.node.upgrade().map(|node| node.class_stats()).unwrap_or_default()
    }

    /// Returns the names of the storage-class shards that this node owns but cannot open.
    fn unavailable_classes(&self) -> Vec<&'static str> {
        self.node.upgrade().map(|node| node.unavailable_classes()).unwrap_or_default()
    }

    /// Returns the number of groups that lack this node's vote, because its replica installs a snapshot or has lost
    /// state. A replica that is moving to this node does not count, because the old one still votes.
    pub fn non_voting_count(&self) -> u64 {
        let Some(node) = self.node.upgrade() else { return 0 };
        let (leaders, map) = (node.group_leaders(), node.cluster_directory().map());
        let (store, shards) = (leaders.local_store(), leaders.shard_replicas());
        let has_vote = |configuration: &Configuration| configuration.voters().any(|voter| voter == store.node);
        let votes = |replica: &&ReplicaState| {
            replica.phase == ReplicaPhase::Complete && replica.epoch == store.epoch && has_vote(&replica.configuration)
        };
        let replicas = shards.iter().flat_map(|shard| &shard.replicas).map(|replica| &replica.state);
        let voting: BTreeSet<_> = replicas.filter(votes).map(|replica| replica.group).collect();
        let is_expected = |group: &&Group| {
            group.target().voters.iter().any(|voter| voter.node == store.node)
                && (has_vote(group.configuration()) || group.assignment.reason == Reason::LostState)
        };
        map.groups_of(store.node).filter(is_expected).filter(|group| !voting.contains(&group.id)).count() as u64
    }

    /// Writes the health metrics.
    pub fn collect(&self, page: &mut MetricsPage<'_>) -> fmt::Result {
        page.single(&catalog::READY, self.readiness.check().is_ok())?;
        page.single(&catalog::GROUPS_NON_VOTING, self.non_voting_count())?;
        page.single(&catalog::CLASS_SHARDS_UNAVAILABLE, self.unavailable_classes().len() as u64)?;
        self.certificates.collect(page)
    }

    /// Returns the health state of the tier.
    pub fn tier(&self) -> &TierHealth {
        &self.tier
    }

    /// Returns one line for each condition that needs an operator's attention. Empty if the node is healthy.
    #[must_use]
    pub fn conditions(&self) -> Vec<String> {
        let mut lines = log_usage::conditions(&self.shards());
        lines.extend(self.is_disk_stalled().then(|| disk_stall::CONDITION.to_owned()));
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
