//! The health of a node, shared by the HTTP, gRPC and peer endpoints.

pub mod caught_up;
pub mod corruption;
mod disk_stall;
mod drives;
pub(crate) mod event_log;
pub mod events;
pub mod free_space;
mod latency;
mod log_usage;
pub(crate) mod readiness;

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::sync::mpsc::{Receiver, RecvTimeoutError};
use std::sync::{Arc, Mutex, PoisonError, Weak};
use std::time::{Duration, Instant};

use api::admin::{NodeDrive, NodeLatency, SlowCause};
use engine::driver::{Node, pluralize, supported_level};
use engine::shard::ShardStats;
use model::NodeId;
use replication::control::{Group, Reason, ReplicaPhase, ReplicaState};
use replication::membership::Configuration;
use telemetry::certificates::CertificateWatcher;
use telemetry::metrics::page::MetricsPage;
use telemetry::metrics::{WorkerMetrics, catalog};
use telemetry::tier_health::TierHealth;
use telemetry::{clock, version};

use self::drives::{DriveMonitor, DriveSample, WriteHealth};
use self::event_log::EventLog;
use self::free_space::{FreeSpace, FreeSpaceMonitor};
use self::latency::{LatencyCounts, LatencyMonitor};
use self::readiness::Readiness;
use crate::auth::jwt::JwtVerifier;
use crate::settings::Settings;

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
    jwt: Option<Arc<JwtVerifier>>,
    settings: Arc<Settings>,
    /// The latest events of this node.
    pub events: Arc<EventLog>,
    /// The latest result of the monitor of each drive.
    writes: Arc<Mutex<Vec<WriteHealth>>>,
    free_space: Arc<FreeSpaceMonitor>,
    workers: Arc<[Arc<WorkerMetrics>]>,
    /// The latest result of the monitor of the latency.
    latency: Arc<Mutex<NodeLatency>>,
    lost_found_condition: Arc<Mutex<Option<String>>>,
}

impl Health {
    /// Creates the health state of a node that has just started.
    pub fn new(
        node: &Arc<Node>,
        tier: Arc<TierHealth>,
        certificates: CertificateWatcher,
        jwt: Option<Arc<JwtVerifier>>,
        workers: &[Arc<WorkerMetrics>],
        settings: &Settings,
    ) -> Self {
        let events = Arc::new(EventLog::new(NodeId(node.group_leaders().local_id().0)));
        events.info("started", format!("started with version {}", version::VERSION));
        let readiness = Arc::new(Readiness::new(node.leaders().is_some(), Arc::clone(&tier)));
        let free_space = Arc::new(FreeSpaceMonitor::new(&node.drives(), node.report().segment_bytes));
        let writes = Arc::default();
        let goal_us = settings.latency_goal.as_micros();
        Self {
            node: Arc::downgrade(node),
            readiness,
            tier,
            certificates,
            jwt,
            settings: Arc::new(settings.clone()),
            events,
            writes,
            free_space,
            workers: workers.into(),
            latency: Arc::new(Mutex::new(NodeLatency { goal_us, ..NodeLatency::default() })),
            lost_found_condition: Arc::default(),
        }
    }

    /// Reports the outages, stalls and log usage of the drives, measures their free space, and follows the system
    /// clock and the latency, until the sender of `stop` is dropped. It also reports new streams whose storage class
    /// has no buckets.
    ///
    /// This needs a thread of its own, because a stalled write can block a worker.
    pub fn watch(&self, stop: &Receiver<()>) {
        let mut clock_monitor = clock::ClockMonitor::default();
        clock_monitor.update();
        let mut monitors: Vec<_> = self.sample_drives().iter().map(|_| DriveMonitor::default()).collect();
        let mut latency_monitor = LatencyMonitor::default();
        let started_at = Instant::now();
        let mut measured_at: Option<Instant> = None;
        let mut reported_fallbacks_count = 0;
        let mut warned_at: Option<Instant> = None;
        while stop.recv_timeout(disk_stall::SAMPLE_INTERVAL) == Err(RecvTimeoutError::Timeout) {
            clock_monitor.update();
            let shards = self.shards();
            self.update_latency(&mut latency_monitor, &shards);
            let fallbacks_count: u64 = shards.iter().map(|stats| stats.native_fallbacks_total).sum();
            if warned_at.is_none_or(|at| at.elapsed() >= FALLBACK_WARNING_INTERVAL) {
                let new_count = fallbacks_count.saturating_sub(reported_fallbacks_count);
                warn_of_native_fallbacks(new_count);
                warned_at = (new_count > 0).then(Instant::now);
                reported_fallbacks_count = fallbacks_count;
            }
            if measured_at.is_none_or(|at| at.elapsed() >= MEASURE_INTERVAL) {
                measured_at = Some(Instant::now());
                self.free_space.measure();
            }
            let now_secs = started_at.elapsed().as_secs().try_into().unwrap_or(u32::MAX);
            let drives = self.sample_drives();
            let monitored = monitors.iter_mut().zip(&drives);
            let writes = monitored.map(|(monitor, drive)| monitor.update(now_secs, drive, &self.events)).collect();
            *self.writes.lock().unwrap_or_else(PoisonError::into_inner) = writes;
        }
    }

    fn update_latency(&self, monitor: &mut LatencyMonitor, shards: &[ShardStats]) {
        let counts = LatencyCounts::read(&self.workers, shards);
        let goal_us = self.settings.latency_goal.as_micros();
        let latency = monitor.update(clock::now_ms(), goal_us, counts, shards, &self.events);
        *self.latency.lock().unwrap_or_else(PoisonError::into_inner) = latency;
    }

    /// Returns whether this node or its appends are slow, and why.
    #[must_use]
    pub fn latency(&self) -> NodeLatency {
        *self.latency.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns the status of the data directory, followed by that of each other drive.
    #[must_use]
    pub fn drives(&self) -> Vec<NodeDrive> {
        self.sample_drives().iter().map(DriveSample::status).collect()
    }

    /// Returns the latest measurement of the file system of a drive. `index` is its position in [`Self::drives`].
    #[must_use]
    pub fn free_space(&self, index: usize) -> FreeSpace {
        self.free_space.latest(index)
    }

    /// Returns nothing while the node is stopping.
    fn sample_drives(&self) -> Vec<DriveSample> {
        let writes = self.writes.lock().unwrap_or_else(PoisonError::into_inner).clone();
        self.node.upgrade().map(|node| DriveSample::take_all(&node, &writes, &self.free_space)).unwrap_or_default()
    }

    /// Returns the latest statistics of each shard.
    #[must_use]
    pub fn shards(&self) -> Vec<ShardStats> {
        self.node.upgrade().map(|node| node.stats()).unwrap_or_default()
    }

    /// Returns the latest statistics of one shard. See [`Node::shard_stats`].
    #[must_use]
    pub fn shard(&self, shard: model::ShardId) -> ShardStats {
        self.node.upgrade().map(|node| node.shard_stats(shard)).unwrap_or_default()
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
    /// state. A replica that is moving to this node does not count, because the old one still votes. Nor does
    /// one that the map shows as lost with its drive, because waiting does not bring it back.
    pub fn non_voting_count(&self) -> u64 {
        let Some(node) = self.node.upgrade() else { return 0 };
        let leaders = node.group_leaders();
        let map = node.cluster_directory().map();
        let store = leaders.local_store();
        let shards = leaders.shard_replicas();
        let has_vote = |configuration: &Configuration| configuration.voters().any(|voter| voter == store.node);
        let votes = |replica: &&ReplicaState| {
            replica.phase == ReplicaPhase::Complete && replica.epoch >= store.epoch && has_vote(&replica.configuration)
        };
        let replicas = shards.iter().flat_map(|shard| &shard.replicas).map(|replica| &replica.state);
        let voting: BTreeSet<_> = replicas.filter(votes).map(|replica| replica.group).collect();
        let is_expected = |group: &&Group| {
            group.target().voters.iter().any(|voter| voter.node == store.node)
                && (has_vote(group.configuration()) || group.assignment.reason == Reason::LostState)
                && !group.has_lost(store.node)
        };
        map.groups_of(store.node).filter(is_expected).filter(|group| !voting.contains(&group.id)).count() as u64
    }

    /// Returns the settings that must be equal on all nodes, by name. A setting without a value is empty.
    #[must_use]
    pub fn shared_settings(&self) -> BTreeMap<String, String> {
        let checksum = self.jwt.as_ref().and_then(|jwt| jwt.application_keys_checksum());
        let keys = checksum.map(|checksum| format!("a file with checksum {checksum:08x}")).unwrap_or_default();
        let level = self.node.upgrade().map(|node| node.cluster_directory().feature_level()).unwrap_or_default();
        let mut settings = self.settings.shared_values(level);
        settings.insert("application-keys".to_owned(), keys);
        settings
    }

    /// Writes the health metrics.
    pub fn collect(&self, page: &mut MetricsPage<'_>) -> fmt::Result {
        page.single(&catalog::READY, self.readiness.check().is_ok())?;
        let latency = self.latency();
        let slow_cause = latency.cause.filter(|_| latency.is_slow);
        page.single(&catalog::LATENCY_GOAL_SECONDS, self.settings.latency_goal.0.as_secs_f64())?;
        page.family(&catalog::NODE_SLOW, SlowCause::ALL.map(|cause| ([cause.name()], slow_cause == Some(cause))))?;
        page.single(&catalog::STREAMS_USED, self.shards().iter().map(|stats| stats.pooled_streams_count).sum::<u64>())?;
        page.single(&catalog::STREAMS_MAX, self.settings.streams_max as u64)?;
        page.single(&catalog::HALTED, self.tier.halt().is_some())?;
        page.single(&catalog::GROUPS_NON_VOTING, self.non_voting_count())?;
        page.single(&catalog::CLASS_SHARDS_UNAVAILABLE, self.unavailable_classes().len() as u64)?;
        let backup_ms = self.node.upgrade().map_or(0, |node| node.cluster_directory().view().last_backup_started_ms());
        page.single(&catalog::LAST_BACKUP_TIMESTAMP_SECONDS, backup_ms / 1000)?;
        if let Some(directory) = self.node.upgrade().map(|node| node.cluster_directory()) {
            page.single(&catalog::FEATURE_LEVEL, u64::from(directory.stored_level().active.0))?;
            page.single(&catalog::FEATURE_LEVEL_MAX, u64::from(supported_level().0))?;
            page.single(&catalog::ROLLBACK_POSSIBLE, directory.required_level() < supported_level())?;
        }
        self.node.upgrade().map_or(Ok(()), |node| corruption::collect(page, &node))?;
        drives::collect(page, &self.sample_drives())?;
        self.certificates.collect(page)
    }

    /// Returns the health state of the tier.
    pub fn tier(&self) -> &TierHealth {
        &self.tier
    }

    /// Returns the conditions for corrupt records. They name streams, so the public health checks must not show them.
    #[must_use]
    pub fn corruption_conditions(&self) -> Vec<String> {
        self.node.upgrade().map(|node| corruption::conditions(&node)).unwrap_or_default()
    }

    /// Returns the condition for the lost-and-found basin. It names streams too.
    #[must_use]
    pub fn lost_found_condition(&self) -> Option<String> {
        self.lost_found_condition.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }

    pub(crate) fn set_lost_found_condition(&self, condition: Option<String>) {
        *self.lost_found_condition.lock().unwrap_or_else(PoisonError::into_inner) = condition;
    }

    /// Returns one line for each other condition that needs an operator's attention. Empty if the node is healthy.
    #[must_use]
    pub fn conditions(&self) -> Vec<String> {
        let mut lines = self.sample_drives().iter().flat_map(DriveSample::conditions).collect::<Vec<_>>();
        lines.extend(self.tier.conditions());
        let rewinding_count: u64 = self.shards().iter().map(|stats| stats.groups.rewinding_count).sum();
        if rewinding_count > 0 {
            lines.push(format!(
                "appends wait for a rewind in {}. If this lasts, check the tier, the free space and this node's log",
                pluralize(rewinding_count, "Raft group")
            ));
        }
        // A halted node opens no journal, although its buckets are intact.
        let unavailable = self.unavailable_classes().into_iter().filter(|_| self.tier.halt().is_none());
        lines.extend(unavailable.map(|class| {
            format!(
                "storage class {class} is unavailable: appends to its streams fail. Check its buckets. If this node's \
                 log names a corrupt or missing journal object, put that back, or see \
                 docs/guides/restore.md#rebuild-a-storage-class for `millrace tier rebuild`"
            )
        }));
        lines.extend(self.unstored_level_condition());
        lines.extend(clock::step_condition());
        lines.extend(clock::skew_condition());
        lines.extend(self.certificates.conditions());
        lines.extend(self.jwt.iter().flat_map(|verifier| verifier.conditions()));
        lines
    }

    fn unstored_level_condition(&self) -> Option<String> {
        let directory = self.node.upgrade()?.cluster_directory();
        let level = directory.feature_level();
        (level > directory.stored_level().required).then(|| {
            format!(
                "this node cannot continue until it has stored feature level {level}. If this lasts, check that its \
                 data directory is writable and has free space"
            )
        })
    }
}

/// Logs a warning about this many streams that do not have the storage class that they request, unless there are none.
pub fn warn_of_native_fallbacks(streams_count: u64) {
    if streams_count > 0 {
        tracing::warn!(
            streams = streams_count,
            "streams that request the class Standard or Express are stored as Native, so their appends do not wait for \
             a bucket; copy them into new streams on a server with buckets, or set their storage class to `native`"
        );
    }
}

/// The minimum time between two warnings about new streams whose storage class has no buckets.
const FALLBACK_WARNING_INTERVAL: Duration = Duration::from_secs(60);
/// The time between two measurements of the free space of a drive.
const MEASURE_INTERVAL: Duration = Duration::from_secs(5);
