//! Startup and shutdown of all shards of a process, which share one data directory and its drives.

use std::fs::{self, File};
use std::os::fd::AsFd;
use std::path::Path;
use std::sync::{Arc, Mutex, PoisonError};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use crossbeam_channel::{Receiver, Sender, bounded};
use model::{GroupId, Routes, ShardId};
use replication::control::DriveState;
use table::TableId;

use super::abort::ExitOnPanic;
use super::affinity::Affinity;
use super::basins::BasinDirectory;
use super::class::{self, ClassShardSetup};
use super::clock::Clock;
use super::cluster_directory::ClusterDirectory;
use super::config::{Driver, NodeConfig, Superblock};
use super::context::{PublishedStats, ShardContext, ShardSetup, SharedState};
use super::datadir::attach::{AttachedDrives, is_drive_fault, unusable_reason};
use super::datadir::directory::DataDirectory;
use super::datadir::label_writers::LabelWriters;
use super::doorbell::Doorbell;
use super::drives::Drives;
use super::event_loop::EventLoop;
use super::glommio;
use super::housekeeper::Housekeeper;
use super::inline::HostedShard;
use super::io::mmap::DiskImage;
use super::io::segment_files::{LogDir, SegmentFiles, is_out_of_space};
use super::io::uring::LogRing;
use super::isolation;
use super::leaders::Leaders;
use super::level_store::LevelStore;
use super::mailbox::{Inbox, Lane};
use super::peers::PeerLanes;
use super::start_error::StartError;
use super::startup_report::{DriverKind, NodeReport};
use super::state_machine::StateMachine;
use super::tokens::TokenDirectory;
use super::watchdog;
use super::worker_port::WorkerPort;
use crate::allowances::{DriveSpace, Ledger};
use crate::log::SegmentNo;
use crate::shard::{
    CorruptRange, LogImage, RecoveryError, RecoverySummary, Shard, ShardConfig, ShardStats, segments_min,
};

/// The running shards of a process. Dropping the node stops them.
#[derive(Debug)]
pub struct Node {
    shared: Arc<SharedState>,
    report: NodeReport,
    /// The port of each worker, or `None` once it has been taken.
    ports: Mutex<Vec<Option<WorkerPort>>>,
    threads: Vec<JoinHandle<()>>,
    /// With the inline driver, the shards that their workers have not taken yet.
    hosted: Mutex<Vec<HostedShard>>,
    /// Dropped after the shards have stopped, and before the directory is closed.
    label_writers: LabelWriters,
    /// Keeps the drives locked.
    _attachment: AttachedDrives,
    /// Keeps the directory locked while any thread may write to it.
    directory: DataDirectory,
}

impl Node {
    /// Opens or creates the data directory, recovers all shards and starts them.
    ///
    /// # Errors
    ///
    /// See [`StartError`]. After an error no shard is running, and nothing has been written to the logs.
    pub fn start(config: NodeConfig) -> Result<Self, StartError> {
        Self::start_machines(&config, |config, image| Shard::recover(config, image))
    }

    /// Like [`Node::start`], for any state machine.
    pub(super) fn start_machines<M: StateMachine + Send + 'static>(
        config: &NodeConfig,
        recover: Recover<M>,
    ) -> Result<Self, StartError> {
        config.check()?;
        let driver = choose_driver(config.driver)?;
        let directory = DataDirectory::open(config)?;
        let mut attachment =
            match directory.choose_first_level(config).and_then(|()| AttachedDrives::new(&directory, config)) {
                Ok(attachment) => attachment,
                Err(error) => {
                    directory.remove_created();
                    return Err(error);
                }
            };
        // Log the warnings first, because they may explain a startup failure.
        for warning in directory.warnings.iter().chain(attachment.online().flat_map(|drive| &drive.warnings)) {
            tracing::warn!(detail = %warning, "data directory warning");
        }
        let recovery_started = Instant::now();
        let (shared, mut shards) = loop {
            let shared = create_shared_state(config, &directory, &attachment)?;
            match start_shards(shard_setups(config, &directory, &attachment, &shared), &driver, recover) {
                Ok(shards) => break (shared, shards),
                Err(error) if !exclude_failed_drives(&mut attachment, &shared.drives) => return Err(error),
                Err(_) => {}
            }
        };
        shards.threads.extend(start_classes(config, &shared, &directory.dir)?);
        watchdog::start(&shared).map_err(StartError::io("start a thread for", &directory.dir))?;
        let drives = Arc::clone(&shared.drives);
        let label_writers = LabelWriters::start(&attachment, move |index| drives.all()[index].is_online())?;
        let report = NodeReport {
            recovered: shards.recovered,
            recovery_duration: recovery_started.elapsed(),
            ..describe(config, driver, &directory, &shared.drives)
        };
        Ok(Self {
            ports: Mutex::new((0..config.workers).map(|worker| Some(create_port(config, &shared, worker))).collect()),
            shared,
            report,
            threads: shards.threads,
            hosted: Mutex::new(shards.hosted),
            label_writers,
            _attachment: attachment,
            directory,
        })
    }

    /// Returns the data directory and the drives, with their current states.
    #[must_use]
    pub fn drives(&self) -> Arc<Drives> {
        Arc::clone(&self.shared.drives)
    }

    /// Takes the port of `worker`, to be moved to that worker's thread.
    ///
    /// # Panics
    ///
    /// If the port has already been taken, or the worker does not exist.
    #[must_use]
    pub fn take_worker_port(&self, worker: u16) -> WorkerPort {
        let mut ports = self.ports.lock().unwrap_or_else(PoisonError::into_inner);
        ports[usize::from(worker)].take().expect("a port is taken only once")
    }

    /// Takes the shards that run on the thread of `worker`. The result is empty unless the driver is
    /// [`DriverKind::Inline`]. The worker must run them for as long as the node receives requests.
    #[must_use]
    pub fn take_hosted_shards(&self, worker: u16) -> Vec<HostedShard> {
        let workers_count = self.shared.workers.len();
        let mut hosted = self.hosted.lock().unwrap_or_else(PoisonError::into_inner);
        let (ours, others) =
            hosted.drain(..).partition(|h| usize::from(h.shard().0) % workers_count == usize::from(worker));
        *hosted = others;
        ours
    }

    /// Returns the startup report.
    #[must_use]
    pub const fn report(&self) -> &NodeReport {
        &self.report
    }

    /// Returns the directory of committed basins.
    #[must_use]
    pub fn basins(&self) -> Arc<BasinDirectory> {
        Arc::clone(&self.shared.basins)
    }

    /// Returns the directory of committed topics and brokers, and of the cluster map.
    #[must_use]
    pub fn cluster_directory(&self) -> Arc<ClusterDirectory> {
        Arc::clone(&self.shared.cluster)
    }

    /// Returns the handle that raises the node's feature level.
    #[must_use]
    pub fn level_store(&self) -> LevelStore {
        LevelStore {
            superblock: Arc::clone(&self.directory.file),
            labels: self.label_writers.refresh_handle(),
            directory: self.cluster_directory(),
        }
    }

    /// Returns the directory of committed access tokens.
    #[must_use]
    pub fn tokens(&self) -> Arc<TokenDirectory> {
        Arc::clone(&self.shared.tokens)
    }

    /// Returns the routing tables that never change.
    #[must_use]
    pub fn routes(&self) -> Routes {
        self.shared.routes.clone()
    }

    /// Returns the leader and the local replica of each group, or `None` on a node without peers.
    #[must_use]
    pub fn leaders(&self) -> Option<Arc<Leaders>> {
        self.shared.peers.as_ref().map(|_| self.group_leaders())
    }

    /// Like [`Node::leaders`], but also on a single node, which leads every group in a new term after each start.
    #[must_use]
    pub fn group_leaders(&self) -> Arc<Leaders> {
        Arc::clone(&self.shared.leaders)
    }

    /// Returns the clock used for arrival times.
    #[must_use]
    pub fn clock(&self) -> Clock {
        self.shared.clock
    }

    /// Returns the most recently published statistics of each shard.
    #[must_use]
    pub fn stats(&self) -> Vec<ShardStats> {
        let now = self.shared.clock.now();
        let with_tier_lag = |stats: ShardStats| {
            let lag_us = stats.tier_pending_since_us.map_or(0, |since_us| now.mono_us.saturating_sub(since_us));
            let lag_ms = stats.tier_unsaved_since_ms.map_or(0, |since_ms| now.wall_ms.saturating_sub(since_ms));
            ShardStats { tier_lag_seconds: lag_us.div_ceil(1000).max(lag_ms).div_ceil(1000), ..stats }
        };
        let shards_count = self.report.placement.shards_count.into();
        self.shared.published_stats.iter().take(shards_count).map(PublishedStats::stats).map(with_tier_lag).collect()
    }

    /// Returns the corrupt ranges that the shards have published. See [`crate::shard::Shard::corrupt_ranges`].
    #[must_use]
    pub fn corrupt_ranges(&self) -> Vec<CorruptRange> {
        let published = self.shared.published_stats.iter();
        published.flat_map(|it| it.corrupt_ranges.lock().unwrap_or_else(PoisonError::into_inner).clone()).collect()
    }

    /// Returns the statistics that a regular or storage-class shard published last, without the tier's lag.
    #[must_use]
    pub fn shard_stats(&self, shard: ShardId) -> ShardStats {
        self.shared.published_stats[usize::from(shard.0)].stats()
    }

    /// Returns the name and statistics of each storage-class shard that this node currently serves.
    #[must_use]
    pub fn class_stats(&self) -> Vec<(&'static str, ShardStats)> {
        let named_stats = |(group, shard): &(GroupId, ShardId)| {
            Some((group.class_name()?, self.shared.published_stats[usize::from(shard.0)].stats()))
        };
        self.shared.routes.classes().iter().filter_map(named_stats).filter(|(_, stats)| stats.has_tier).collect()
    }

    /// Returns the names of the storage-class shards that this node owns but cannot open.
    #[must_use]
    pub fn unavailable_classes(&self) -> Vec<&'static str> {
        let is_unavailable =
            |shard: ShardId| self.shared.published_stats[usize::from(shard.0)].stats().is_class_unavailable;
        let classes = self.shared.routes.classes().iter().filter(|(_, shard)| is_unavailable(*shard));
        classes.filter_map(|(group, _)| group.class_name()).collect()
    }

    /// Makes the shards reject new appends, and waits until all accepted requests are durable and have replies. Returns
    /// false if that takes longer than `timeout`. Workers must keep draining their ports meanwhile.
    #[must_use]
    pub fn drain(&self, timeout: Duration) -> bool {
        for inbox in self.shared.inboxes.iter() {
            inbox.set_flag(&inbox.drain);
        }
        let start = Instant::now();
        while !self.shared.published_stats.iter().all(PublishedStats::is_drained) {
            if start.elapsed() > timeout {
                return false;
            }
            thread::sleep(DRAIN_POLL_INTERVAL);
        }
        true
    }

    /// Stops all threads. Outstanding requests get no reply.
    pub fn stop(self) {
        drop(self);
    }

    /// Stops all threads after a drain, and records a clean shutdown in the data directory.
    ///
    /// # Errors
    ///
    /// If the clean shutdown cannot be recorded. Durable data is not affected.
    pub fn shut_down(mut self) -> std::io::Result<()> {
        self.stop_threads();
        self.directory.mark_clean_shutdown()
    }

    fn stop_threads(&mut self) {
        for inbox in self.shared.inboxes.iter() {
            inbox.set_flag(&inbox.stop);
        }
        for thread in self.threads.drain(..) {
            // A panic in the thread has already exited the process.
            let _ = thread.join();
        }
    }
}

impl Drop for Node {
    fn drop(&mut self) {
        self.stop_threads();
    }
}

/// The result of matching the requested driver against the capabilities of the system.
#[derive(Debug)]
pub struct SelectedDriver {
    kind: DriverKind,
    /// True if log I/O uses io_uring, and false if it uses helper threads.
    pub has_ring: bool,
    /// The explanation for the startup report.
    pub reason: String,
}

/// Selects the driver and its I/O backend. Only the glommio driver requires io_uring.
///
/// # Errors
///
/// If the requested driver cannot run on this system.
pub fn choose_driver(requested: Driver) -> Result<SelectedDriver, StartError> {
    let inline = |has_ring, reason| Ok(SelectedDriver { kind: DriverKind::Inline, has_ring, reason });
    match requested {
        Driver::Glommio => match glommio::probe() {
            Ok(()) => {
                let reason = "selected with --driver".to_owned();
                Ok(SelectedDriver { kind: DriverKind::Glommio, has_ring: true, reason })
            }
            Err(reason) => Err(StartError::Driver(format!(
                "the glommio driver is not available on this system: {reason}. Enable io_uring (container \
                 seccomp profiles often block it), or use --driver inline"
            ))),
        },
        Driver::Inline | Driver::Auto => match LogRing::probe() {
            Ok(()) => inline(true, "log I/O uses io_uring".to_owned()),
            Err(reason) => {
                inline(false, format!("log I/O uses helper threads because io_uring is unavailable: {reason}"))
            }
        },
        #[cfg(test)]
        Driver::InlineWithoutUring => inline(false, "log I/O uses helper threads".to_owned()),
    }
}

/// Creates the queues and other state that the node's threads share.
fn create_shared_state(
    config: &NodeConfig,
    directory: &DataDirectory,
    attachment: &AttachedDrives,
) -> Result<Arc<SharedState>, StartError> {
    let superblock = directory.superblock();
    let shards_count = superblock.placement.shards_count;
    let shards = 0..usize::from(shards_count) + config.class_groups().len();
    let failed = || StartError::io("create an eventfd for", &directory.dir);
    let lanes = || (0..config.workers).map(|_| Arc::new(Lane::default())).collect();
    let inboxes = shards.clone().map(|_| Ok(Arc::new(Inbox::new(lanes()).map_err(failed())?)));
    let workers = (0..config.workers).map(|_| Ok(Arc::new(Doorbell::new().map_err(failed())?)));
    let routes = directory.file.layout().routes(superblock.placement).with_classes(config.class_groups());
    let leaders = Arc::new(Leaders::new(config.membership.store, &routes));
    let peers = config.membership.has_peers.then(|| Arc::new(PeerLanes::new(config.workers)));
    let cluster = Arc::new(ClusterDirectory::new(config.cluster_map.clone(), Arc::clone(&leaders)));
    cluster.publish_level(directory.file.contents().level);
    let ledger = create_ledger(config, &superblock, attachment);
    let clock = Clock::start();
    Ok(Arc::new(SharedState {
        clock,
        drives: Arc::new(Drives::new(attachment, config.has_other_nodes)),
        blocking_write_bytes_max: config.blocking_write_bytes_max,
        pin_threads: config.pin_threads,
        idle_read_bytes_max: config.idle_read_bytes_max(),
        routes,
        leaders,
        peers,
        tier: config.tier.clone(),
        basins: Arc::default(),
        tokens: Arc::default(),
        cluster,
        ledger: Mutex::new(ledger),
        inboxes: inboxes.collect::<Result<_, StartError>>()?,
        workers: workers.collect::<Result<_, StartError>>()?,
        published_stats: shards.map(|_| PublishedStats::default()).collect(),
    }))
}

fn create_ledger(config: &NodeConfig, superblock: &Superblock, attachment: &AttachedDrives) -> Ledger {
    let shards_count = superblock.placement.shards_count;
    let segment_bytes = superblock.segment_bytes;
    let mut files_counts = vec![0; shards_count.into()];
    let mut drives = Vec::new();
    for drive in &attachment.drives {
        let Ok(online) = &drive.online else { continue };
        for (shard, count) in drive.shards.iter().zip(&online.segments_counts) {
            files_counts[usize::from(shard.0)] = *count;
        }
        drives.push(DriveSpace { segments_max: online.log_bytes_max / segment_bytes, shards: drive.shards.clone() });
    }
    let limits = config.shared_limits(shards_count, drives.iter().map(|drive| drive.segments_max).sum());
    Ledger::for_drives(limits, segments_min(segment_bytes), &files_counts, drives)
}

fn create_port(config: &NodeConfig, shared: &SharedState, worker: u16) -> WorkerPort {
    let doorbell = Arc::clone(&shared.workers[usize::from(worker)]);
    let peers = shared.peers.clone();
    WorkerPort::new(worker, shared.clock, doorbell, &shared.inboxes, config.append_bytes_max, peers)
}

/// Returns the startup report, without the result of recovery.
fn describe(config: &NodeConfig, driver: SelectedDriver, directory: &DataDirectory, drives: &Drives) -> NodeReport {
    let Superblock { directory_id, placement, segment_bytes } = directory.superblock();
    let (data, others) = drives.all().split_first().expect("the data directory is the first drive");
    let with_data_groups = drives.all().iter().filter(|drive| !drive.is_metadata_only && !drive.shards.is_empty());
    NodeReport {
        driver: driver.kind,
        driver_reason: driver.reason,
        durability: data.durability(),
        device: data.device.expect("the data directory is online"),
        drives: others.iter().map(ToString::to_string).collect(),
        dir: directory.dir.clone(),
        directory_id,
        directory_node_id: directory.superblock().replica_id(),
        placement,
        segment_bytes,
        segments_max: with_data_groups.map(|drive| drive.log_bytes_max / segment_bytes).sum(),
        recovered: Vec::new(),
        accepts_data_loss: config.accept_data_loss,
        recovery_duration: Duration::ZERO,
        memory: config.memory_budget(placement.shards_count),
    }
}

/// Returns the setup of each shard, or `None` for one whose drive is missing. Such a shard is announced as offline.
fn shard_setups(
    config: &NodeConfig,
    directory: &DataDirectory,
    attachment: &AttachedDrives,
    shared: &Arc<SharedState>,
) -> Vec<Option<ShardSetup>> {
    let superblock = directory.superblock();
    let feature_level = shared.cluster.stored_level().active;
    #[cfg(feature = "faults")]
    let feature_level = super::faults::feature_level(super::faults::FaultPoint::Formats).unwrap_or(feature_level);
    let setup = |shard: ShardId| {
        let context = ShardContext { shard, shared: Arc::clone(shared) };
        let drive = attachment.drive_of(shard);
        let online = match &drive.online {
            Ok(online) => online,
            Err(reason) => {
                tracing::error!(shard = shard.0, drive = %drive.path.display(), %reason, "drive is missing");
                context.go_offline(if drive.is_replaceable { DriveState::Blank } else { DriveState::Missing });
                return None;
            }
        };
        let config = ShardConfig {
            segments_max: online.log_bytes_max / superblock.segment_bytes / drive.shards.len() as u64,
            initial_segments_max: Some(context.ledger().initial_segments_max(shard)),
            drive_shards_count: Some(drive.shards.len() as u64),
            feature_level,
            ..config.shard_config(shard, shared.routes.clone(), &superblock, 0)
        };
        Some(ShardSetup { log: attachment.log_dir(shard), config, direct: online.device.direct, context })
    };
    (0..superblock.placement.shards_count).map(ShardId).map(setup).collect()
}

/// The shards of a node after recovery.
struct StartedShards {
    threads: Vec<JoinHandle<()>>,
    hosted: Vec<HostedShard>,
    /// The result of each shard, including those that do not run.
    recovered: Vec<RecoverySummary>,
}

fn start_shards<M: StateMachine + Send + 'static>(
    setups: Vec<Option<ShardSetup>>,
    driver: &SelectedDriver,
    recover: Recover<M>,
) -> Result<StartedShards, StartError> {
    let are_online: Vec<_> = setups.iter().map(Option::is_some).collect();
    let with_offline_shards = |summaries: Vec<RecoverySummary>| {
        let mut summaries = summaries.into_iter();
        let summary = |is_online: &bool| if *is_online { summaries.next() } else { None };
        are_online.iter().map(summary).map(Option::unwrap_or_default).collect::<Vec<_>>()
    };
    let setups = setups.into_iter().flatten().collect();
    Ok(match driver.kind {
        DriverKind::Glommio => {
            let (threads, summaries) = start_glommio_threads(setups, recover)?;
            StartedShards { threads, hosted: Vec::new(), recovered: with_offline_shards(summaries) }
        }
        DriverKind::Inline => {
            let (hosted, summaries) = recover_all(setups, recover, driver.has_ring)?;
            StartedShards { threads: Vec::new(), hosted, recovered: with_offline_shards(summaries) }
        }
    })
}

/// Marks the drives whose logs could not be recovered as missing. Returns false if there are none.
fn exclude_failed_drives(attachment: &mut AttachedDrives, drives: &Drives) -> bool {
    let mut is_any = false;
    for (attached, drive) in attachment.drives.iter_mut().zip(drives.all()) {
        if let Some(reason) = drive.state().reason().filter(|_| attached.online.is_ok()) {
            attached.online = Err(reason.to_owned());
            is_any = true;
            // `millrace drive` must not move these logs, because they would take a healthy drive offline.
            if let Err(error) = attachment.superblock.update_drive(drive.id, |entry| entry.is_corrupt = true) {
                tracing::warn!(drive = %drive.path.display(), %error, "failed to record that a drive is corrupt");
            }
        }
    }
    is_any
}

/// Starts a thread for each storage-class shard.
fn start_classes(
    config: &NodeConfig,
    shared: &Arc<SharedState>,
    dir: &Path,
) -> Result<Vec<JoinHandle<()>>, StartError> {
    let Some(journals) = &config.journals else { return Ok(Vec::new()) };
    let start = |&(group, shard): &(GroupId, ShardId)| {
        let context = ShardContext { shard, shared: Arc::clone(shared) };
        let dir = dir.join(format!("{}.tmp", group.class_name().expect("the group belongs to a storage class")));
        let failed = StartError::io("start a thread for", &dir);
        class::start(ClassShardSetup {
            context,
            group,
            config: config.class_config(group),
            journals: journals.clone(),
            dir: dir.clone(),
        })
        .map_err(failed)
    };
    shared.routes.classes().iter().map(start).collect()
}

/// A function that recovers a state machine from its log.
type Recover<M> = fn(ShardConfig, &dyn LogImage) -> Result<(M, RecoverySummary), RecoveryError>;

/// Starts one thread per shard. The shards recover in parallel, and none runs until all have recovered.
fn start_glommio_threads<M: StateMachine + Send + 'static>(
    setups: Vec<ShardSetup>,
    recover: Recover<M>,
) -> Result<(Vec<JoinHandle<()>>, Vec<RecoverySummary>), StartError> {
    let mut threads = Vec::new();
    let mut handshakes = Vec::new();
    for setup in setups {
        let (to_node, from_shard) = bounded(1);
        let (to_shard, from_node) = bounded(1);
        let handshake = StartupHandshake { to_node, from_node };
        let name = format!("shard-{}", setup.context.shard.0);
        let path = setup.log.path().to_owned();
        let thread = thread::Builder::new().name(name).spawn(move || {
            let _guard = ExitOnPanic;
            if let Err(error) = run_shard_thread(setup, recover, &handshake) {
                let _ = handshake.to_node.send(Err(error));
            }
        });
        threads.push(thread.map_err(StartError::io("start a thread for", &path))?);
        handshakes.push((to_shard, from_shard));
    }
    let receive_result =
        |from_shard: &Receiver<_>| from_shard.recv().expect("a shard thread reports its startup result");
    // A shard thread exits if its channel is dropped before the start signal.
    let results: Vec<_> = handshakes.iter().map(|(_, from_shard)| receive_result(from_shard)).collect();
    let recovered = results.into_iter().collect::<Result<_, _>>()?;
    for (to_shard, _) in &handshakes {
        to_shard.send(()).expect("the shard thread waits for the start signal");
    }
    for (_, from_shard) in &handshakes {
        receive_result(from_shard)?;
    }
    Ok((threads, recovered))
}

/// Recovers all shards in parallel, on temporary threads, for the inline driver.
fn recover_all<M: StateMachine + Send + 'static>(
    setups: Vec<ShardSetup>,
    recover: Recover<M>,
    has_ring: bool,
) -> Result<(Vec<HostedShard>, Vec<RecoverySummary>), StartError> {
    let recovered: Vec<Result<(ShardSetup, M, RecoverySummary), StartError>> = thread::scope(|scope| {
        let threads: Vec<_> =
            setups.into_iter().map(|setup| scope.spawn(move || recover_shard(setup, recover))).collect();
        threads.into_iter().map(|thread| thread.join().expect("a panic during recovery exits the process")).collect()
    });
    let mut hosted = Vec::new();
    let mut reports = Vec::new();
    for result in recovered {
        let (setup, machine, report) = result?;
        let files = open_segment_files(&setup, &report)?;
        hosted.push(HostedShard::new(setup, machine, files, has_ring));
        reports.push(report);
    }
    Ok((hosted, reports))
}

/// Recovers a shard. If that fails because of a drive that the node can do without, marks the drive as failed.
fn recover_shard<M: StateMachine>(
    setup: ShardSetup,
    recover: Recover<M>,
) -> Result<(ShardSetup, M, RecoverySummary), StartError> {
    let context = setup.context.clone();
    recover_log(setup, recover).inspect_err(|error| {
        if context.shared.drives.can_lose(context.shard) && is_drive_fault(error) {
            context.drive().fail(unusable_reason(context.drive().id, error));
        }
    })
}

fn recover_log<M: StateMachine>(
    setup: ShardSetup,
    recover: Recover<M>,
) -> Result<(ShardSetup, M, RecoverySummary), StartError> {
    let _guard = ExitOnPanic;
    let image = DiskImage::open(&setup.log)?;
    let shard = setup.context.shard;
    let recovered = recover(setup.config.clone(), &image).map_err(|error| match error.is_tier_missing {
        true => StartError::Settings(error.text),
        false => StartError::Recovery { shard, error },
    });
    if let Some(unreadable) = image.into_read_error(recovered.is_err()) {
        return Err(unreadable);
    }
    let (mut machine, report) = recovered?;
    if fs::read(setup.log.scrub_state()).is_ok_and(|saved| !machine.restore_scrub_state(&saved)) {
        let path = setup.log.scrub_state();
        tracing::warn!(shard = shard.0, file = %path.display(), "ignored the corrupt state of the scrubber");
    }
    if setup.config.accept_data_loss && report.discarded_corruption.is_some() {
        setup.log.create_loss_marker().map_err(StartError::io("record the accepted loss in", setup.log.path()))?;
    }
    make_durable(&setup.log, &report.replayed)?;
    for (segment, header) in &report.damaged_segments {
        let path = setup.log.segment(*segment);
        let repaired = setup.log.repair_segment(*segment, header, setup.config.segment_bytes);
        repaired.map_err(StartError::io("restore the header and the size of", &path))?;
        tracing::warn!(shard = shard.0, file = %path.display(), "restored the header and the size of a segment");
    }
    if let Some(detail) = &report.checkpoint_corruption {
        tracing::warn!(shard = shard.0, detail, "found a corrupt copy of the checkpoint");
    }
    if let Some(used) = report.checkpoint_repair_source {
        let path = setup.log.checkpoint(used.other());
        setup.log.repair_checkpoint(used).map_err(StartError::io("repair the checkpoint copy", &path))?;
    }
    if let Some(list) = &report.new_table_list {
        let path = setup.log.tables();
        setup.log.replace_table_list(list).map_err(StartError::io("rewrite the table list", &path))?;
    }
    remove_orphan_tables(&setup.log, &report.tables);
    ensure_marker(&setup.log)?;
    setup.context.ledger().register(shard, machine.usage());
    // Workers need to find the replicas before the shard runs.
    let shared = &setup.context.shared;
    shared.leaders.publish_replicas(shard, machine.replicas(shared.clock.now()));
    Ok((setup, machine, report))
}

/// Syncs the replayed segments and the log directory. A killed process can leave extents and new files in the page
/// cache or the device's cache. They are served from now on, so they must be durable.
fn make_durable(log: &LogDir, replayed: &[SegmentNo]) -> Result<(), StartError> {
    for segment in replayed {
        let path = log.segment(*segment);
        let synced = File::open(&path).and_then(|file| file.sync_data());
        #[cfg(feature = "faults")]
        let synced = synced.and_then(|()| super::faults::check(super::faults::FaultPoint::Resync, &path));
        synced.map_err(StartError::io("sync", &path))?;
    }
    log.sync().map_err(StartError::io("sync", log.path()))
}

/// Removes tables that are not in the table list. A file that cannot be removed is harmless, and the next start tries
/// again.
fn remove_orphan_tables(log: &LogDir, tables: &[TableId]) {
    for entry in fs::read_dir(log.path()).into_iter().flatten().flatten() {
        let name = entry.file_name();
        let Some((name, id)) = name.to_str().and_then(|name| Some((name, LogDir::table_id(name)?))) else { continue };
        if name.ends_with(".tmp") || !tables.contains(&id) {
            let _ = fs::remove_file(entry.path());
        }
    }
}

/// Creates the marker file for a log that has segments. The marker is absent if a crash preceded its creation.
fn ensure_marker(log: &LogDir) -> Result<(), StartError> {
    match log.segments_count().and_then(|count| if count > 0 { log.create_marker() } else { Ok(()) }) {
        // If the disk is full, the next start creates the marker.
        Err(error) if !is_out_of_space(&error) => Err(StartError::io("create the marker file for", log.path())(error)),
        Ok(()) | Err(_) => Ok(()),
    }
}

/// Opens the segments that the shard's log writer uses first.
fn open_segment_files(setup: &ShardSetup, recovered: &RecoverySummary) -> Result<SegmentFiles, StartError> {
    let failed = StartError::io("open segments for writing in", setup.log.path());
    SegmentFiles::open(setup.log.clone(), setup.direct, &recovered.writable_segments).map_err(failed)
}

/// A shard thread's channels for the startup handshake: recovered, start signal, started.
struct StartupHandshake {
    to_node: Sender<Result<RecoverySummary, StartError>>,
    from_node: Receiver<()>,
}

/// The main function of a shard's thread with the glommio driver.
fn run_shard_thread<M: StateMachine + Send + 'static>(
    setup: ShardSetup,
    recover: Recover<M>,
    handshake: &StartupHandshake,
) -> Result<(), StartError> {
    let (setup, machine, recovered) = recover_shard(setup, recover)?;
    let files = open_segment_files(&setup, &recovered)?;
    let ShardSetup { context, log, config, direct } = setup;
    let segment_bytes = config.segment_bytes;
    if handshake.to_node.send(Ok(recovered.clone())).is_err() || handshake.from_node.recv().is_err() {
        // Another shard failed to start.
        return Ok(());
    }
    let io_failed = || StartError::io("start background I/O for", log.path());
    let inbox = context.inbox();
    let housekeeper =
        Housekeeper::start(log.clone(), segment_bytes, direct, Arc::clone(inbox), context.drive().io_limit.clone())
            .map_err(io_failed())?;
    let executor = glommio::executor().map_err(|reason| {
        StartError::Driver(format!(
            "cannot create a glommio executor: {reason}. Check the locked-memory limit (ulimit -l), or use \
             --driver inline"
        ))
    })?;
    let ring = isolation::start_ring(&context).map_err(io_failed())?;
    let files = isolation::start_files(&context, files).map_err(io_failed())?;
    let doorbell = inbox.doorbell.as_fd().try_clone_to_owned().map_err(io_failed())?;
    let mut event_loop = EventLoop::new(machine, ring, files, housekeeper, context.clone());
    event_loop.start();
    if let Some(affinity) = context.shared.pin_threads.then(Affinity::current).flatten() {
        affinity.pin(context.shared.workers.len() + usize::from(context.shard.0));
    }
    handshake.to_node.send(Ok(recovered)).expect("the node waits for the startup result");
    glommio::run(&executor, &mut event_loop, &context, doorbell);
    isolation::stop(&context, event_loop);
    Ok(())
}

#[cfg(test)]
#[path = "node_tests.rs"]
mod tests;

/// Interval at which a drain checks for completion.
const DRAIN_POLL_INTERVAL: Duration = Duration::from_millis(5);
