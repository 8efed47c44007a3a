//! `millrace serve`: validates the settings, starts the shards and workers, prints the banner, and shuts down
//! gracefully on a signal.

use std::fmt::{Display, Write as _};
use std::path::Path;
use std::process::ExitCode;
use std::sync::Arc;
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use admin::AdminState;
use anyhow::Context as _;
use cli::exit::{EXIT_ADDRESS, EXIT_CORRUPT, EXIT_IN_USE, EXIT_SETTINGS, EXIT_SYSTEM, exit_with_error};
use cli::{missing_volume, sizing};
use cluster::{Cluster, ClusterMode};
use engine::driver::{DriverKind, Node, NodeConfig, StartError, directory_level, quarantine_log};
use engine::shard::Remedy;
use model::config::MeteredClass;
use node::auth::network::NetworkGuard;
use node::auth::{Authenticator, ExternalIdentities};
use node::health::Health;
use node::init_file::InitFile;
use node::level_writer::LevelWriter;
use node::rate_limit;
use node::root_token::{self, RootTokenOutcome};
use node::root_token_output::RootTokenOutput;
use node::settings::{LoadedSettings, ResolvedSetting, Settings, StorageClass};
use node::shard_client::router::Router;
use node::shutdown_phase::ShutdownPhase;
use node::tls::TlsSet;
use node::usage::UsageAggregator;
use peers::Peers;
use peers::mtls::PeerCertificates;
use peers::steering::Steering;
use telemetry::certificates::{CertificateWatcher, Certificates};
use telemetry::fd_limit::{DescriptorLimit, DescriptorUsers};
use telemetry::limit_exceeded::SCOPES;
use telemetry::metrics::history::MetricHistory;
use telemetry::metrics::page::Exporter;
use telemetry::metrics::{WorkerMetrics, collect};
use telemetry::tier_health::TierHealth;
use telemetry::{log, process, systemd, version};
use tier::{Tier, TierCleanup};
use tokio::sync::watch;
use tracing_subscriber::EnvFilter;

use crate::compaction::{self, MapMemory};
use crate::ports::Ports;
use crate::worker::reload::Reloader;
use crate::worker::signals::Signals;
use crate::worker::startup::listener::StartupListener;
use crate::worker::startup::ready::{StartupBarrier, StartupOutcome, StartupTasks, wait_for_startup};
use crate::worker::{self, WorkerConfig};

/// Time that sessions get to close by themselves during shutdown.
const SESSION_GRACE_PERIOD: Duration = Duration::from_secs(5);
/// Time that connected clients get to send another request and learn of the shutdown, so that a busy client does not
/// lose its connection first.
const CONNECTION_GRACE_PERIOD: Duration = Duration::from_secs(1);
/// Time that the remaining sessions get to finish after the server has ended them.
const SESSION_END_TIMEOUT: Duration = Duration::from_secs(3);
/// Time that accepted writes get to become durable.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(10);
/// Interval at which the workers are polled during shutdown.
const POLL_INTERVAL: Duration = Duration::from_millis(10);

/// Serves until SIGTERM or SIGINT.
pub(crate) fn serve(loaded: &LoadedSettings) -> ExitCode {
    run(loaded).unwrap_or_else(|status| status)
}

/// Returns the exit code of a failed start as the error, after it has been reported.
fn run(loaded: &LoadedSettings) -> Result<ExitCode, ExitCode> {
    if loaded.print_config {
        loaded.warnings.iter().for_each(|warning| log::warn_on_stderr(warning));
        log::print(loaded.printed());
        return Ok(ExitCode::SUCCESS);
    }
    process::record_start_time();
    let settings = &loaded.settings;
    // A settings error includes the source of the setting that it names.
    let bad_settings = |error: anyhow::Error| exit_with_error(EXIT_SETTINGS, &loaded.with_source(format!("{error:#}")));
    // Validate first, so that a mistake in a setting or a file is reported before anything is modified.
    let ValidatedInputs { filter, init, mut tls, peer_tls, root_token_output, identities } =
        ValidatedInputs::load(settings).map_err(bad_settings)?;
    if loaded.check_config {
        loaded.warnings.iter().for_each(|warning| log::warn_on_stderr(warning));
        log::print("the settings are valid\n".to_owned());
        return Ok(ExitCode::SUCCESS);
    }
    process::set_process_name();
    engine::driver::restrict_huge_pages();
    let descriptors = DescriptorLimit::raise();
    log::start(filter, settings.log_format).map_err(exit(EXIT_SYSTEM))?;
    descriptors.check(settings.workers).and_then(|()| missing_volume::check(settings)).map_err(exit(EXIT_SYSTEM))?;
    missing_volume::Storage::of(settings).note_volumes();
    let signals = Signals::listen().context("cannot install signal handlers").map_err(exit(EXIT_SYSTEM))?;
    log_start(loaded);
    #[cfg(feature = "faults")]
    install_fault_plan().map_err(exit(EXIT_SETTINGS))?;
    // The checks of the tier and of the cluster write files and objects. Other errors are reported by the start.
    if let Err(error @ StartError::UnsupportedVersion { .. }) = directory_level(&settings.data) {
        return Err(exit_with_error(start_error_status(&error), &error));
    }
    let mut ports = Ports::bind(settings).map_err(exit(EXIT_ADDRESS))?;
    let startup = StartupListener::start(&ports, &tls, settings)
        .context("cannot serve health checks during startup")
        .map_err(exit(EXIT_SYSTEM))?;
    let settings = &with_peer_address(settings, &startup).map_err(bad_settings)?;
    let mut config = NodeConfig {
        accept_data_loss: loaded.accept_data_loss,
        skipped_after_loss: loaded.skip_seq_nums,
        ..node_config(settings)
    };
    config.shards_default = settings.data_shards_count(loaded.shards_count);
    let tier_health = Arc::new(TierHealth::default());
    let tier = Tier::open(settings, &tier_health).map_err(bad_settings)?;
    let tier_cleanup = tier.as_ref().map(Tier::cleanup);
    let mut certificates = CertificateWatcher::default();
    if let Some(peer_tls) = peer_tls {
        certificates.add(peer_tls).map_err(exit(EXIT_SYSTEM))?;
    }
    startup.set_stage("waiting to join a cluster");
    if loaded.accept_data_loss {
        tracing::warn!(
            skipped = loaded.skip_seq_nums,
            "--accept-data-loss: every Native stream skips sequence numbers"
        );
    }
    // A new cluster node serves no requests until it has joined its cluster.
    let listen_name = loaded.settings.peer_listen.name();
    let mode = ClusterMode::resolve(settings, listen_name, &mut config, tier_health.bucket_identity().as_deref())
        .map_err(exit(EXIT_SYSTEM))?;
    config.has_other_nodes = !mode.is_alone();
    startup.set_stage("opening the data directory and the tier");
    if let Some(tier) = tier {
        let claim = cluster::tier_claim(&config, &tier_health).map_err(exit(EXIT_SYSTEM))?;
        let (handle, journals) = tier.start_service(settings, claim, mode.is_alone()).map_err(bad_settings)?;
        config.tier = Some(handle);
        config.journals = Some(journals);
    }
    startup.set_stage("recovering the log");
    let started_at = Instant::now();
    let node = start_node(config, mode.cluster.as_ref())
        .map(Arc::new)
        .map_err(|error| exit_with_error(start_error_status(&error), &start_error_message(&error)))?;
    log_recovery(&node, started_at.elapsed(), mode.cluster.is_some());
    tls.load_self_signed(settings).map_err(exit(EXIT_SYSTEM))?;
    tls.certificates().into_iter().try_for_each(|loaded| certificates.add(loaded)).map_err(exit(EXIT_SYSTEM))?;
    let fitted = fit_to_descriptor_limit(settings, descriptors, &node, mode.cluster.as_ref());
    let settings = &fitted.settings;
    let aggregator = UsageAggregator::start(&settings.data)
        .context("cannot start the usage metering thread")
        .map_err(exit(EXIT_SYSTEM))?;
    let root = settings.root_token.get().map(root_token::from_settings);
    if mode.cluster.is_some() {
        node.tokens().require_lease();
    }
    let network =
        NetworkGuard { directory: node.cluster_directory(), trusted_proxies: settings.trusted_proxies.clone() };
    let authenticator = Authenticator::new(node.tokens(), settings.requires_tokens(), root, network, identities);
    authenticator.follow_jwt_keys().map_err(exit(EXIT_SYSTEM))?;
    startup.set_stage("storing the root token and applying the init file, which needs a quorum in a cluster");
    let startup_tasks =
        StartupTasks { init, root_token_output, previous_root_token_file: RootTokenOutput::default_file(settings) };
    let (ready, prepared) = StartupBarrier::for_workers(settings.workers.into(), startup_tasks, startup);
    ports.bind_kafka(settings).map_err(exit(EXIT_ADDRESS))?;
    let shared = SharedComponents {
        resolved_settings: &loaded.resolved,
        authenticator: &authenticator,
        aggregator: &aggregator,
        tls: &tls,
        certificates: &certificates,
        cluster: mode.cluster.as_ref(),
        tier_health,
    };
    let reload = Reloader { certificates: certificates.clone(), file: loaded.file.clone() };
    let shutdown = signals.serve(move || reload.run());
    let (control, workers) = start_workers(settings, &node, &shared, &mut ports, ready)
        .context("cannot start a worker")
        .map_err(exit(EXIT_SYSTEM))?;
    if mode.cluster.is_some() {
        // The remaining steps can depend on other nodes.
        systemd::report_started();
    }
    let failure = match wait_for_startup(&shutdown, &prepared) {
        None => None,
        Some(Ok(outcome)) => {
            print_banner(&fitted, &node, &ports, &shared, &outcome);
            let address = ports.client.address;
            tracing::info!(%address, tls = ports.client.tls.is_some(), "listening");
            systemd::set_status(&format!("listening on {address}"));
            systemd::report_started();
            shutdown.recv().context("cannot wait for signals").err()
        }
        Some(Err(reason)) => Some(reason),
    };
    if let Some(reason) = failure {
        let status = exit_with_error(EXIT_SYSTEM, &reason);
        if let Some(node) = stop_workers(control, workers, aggregator, node) {
            node.stop();
        }
        return Err(status);
    }
    Ok(shut_down(control, workers, aggregator, node, tier_cleanup))
}

/// Returns a function that reports a fatal error and turns it into the exit code `status`.
fn exit<E: Display>(status: u8) -> impl FnOnce(E) -> ExitCode {
    move |reason| exit_with_error(status, &reason)
}

/// Drains and stops the server, and restarts the process if that was requested.
fn shut_down(
    control: ShutdownControl,
    workers: WorkerThreads,
    aggregator: UsageAggregator,
    node: Arc<Node>,
    tier_cleanup: Option<Arc<TierCleanup>>,
) -> ExitCode {
    systemd::set_status("draining");
    let clean = drain(&node, &control);
    match stop_workers(control, workers, aggregator, node) {
        Some(node) if clean => {
            if let Err(error) = node.shut_down() {
                tracing::warn!(%error, "failed to record the clean shutdown");
            }
        }
        Some(node) => node.stop(),
        None => {}
    }
    drop(tier_cleanup);
    if clean {
        tracing::info!("stopped; all accepted writes are durable");
    } else {
        tracing::error!("stopped before all accepted writes were durable; only unacknowledged writes may be lost");
    }
    log::flush();
    if process::is_restart_requested() {
        return exit_with_error(
            EXIT_SYSTEM,
            &format!("failed to restart: {}. Start the server manually", process::exec_self()),
        );
    }
    if clean { ExitCode::SUCCESS } else { ExitCode::FAILURE }
}

/// Waits until the host name in `peer-listen` resolves, then repeats the checks, some of which depend on the address.
fn with_peer_address(settings: &Settings, startup: &StartupListener) -> anyhow::Result<Settings> {
    let mut settings = settings.clone();
    if !settings.peer_listen.is_resolved() {
        startup.set_stage("resolving the host name in --peer-listen");
        settings.peer_listen.resolve("peer-listen", true)?;
        settings.check()?;
    }
    startup.set_stage("checking the tier");
    Ok(settings)
}

/// The validated contents of the files and filters that the settings refer to.
struct ValidatedInputs {
    filter: EnvFilter,
    init: Option<InitFile>,
    /// It lacks a self-signed certificate until the data directory exists.
    tls: TlsSet,
    peer_tls: Option<Arc<Certificates<PeerCertificates>>>,
    root_token_output: RootTokenOutput,
    identities: ExternalIdentities,
}

impl ValidatedInputs {
    fn load(settings: &Settings) -> anyhow::Result<Self> {
        settings.check()?;
        let root_token_output = RootTokenOutput::from_settings(settings);
        root_token_output.check()?;
        let filter = log::parse_filter(&settings.log_filter)?;
        let peer_tls = PeerCertificates::load([&settings.peer_cert, &settings.peer_key, &settings.peer_ca])?;
        Ok(Self {
            filter,
            init: InitFile::load(&settings.init_file)?,
            tls: TlsSet::load(settings)?,
            peer_tls,
            root_token_output,
            identities: settings.load_identities()?,
        })
    }
}

/// The settings, with `connections_max` lowered to fit the file descriptor limit.
struct FittedSettings {
    settings: Settings,
    /// The banner line about the connection capacity.
    description: String,
}

fn fit_to_descriptor_limit(
    settings: &Settings,
    descriptors: DescriptorLimit,
    node: &Node,
    cluster: Option<&Cluster>,
) -> FittedSettings {
    let report = node.report();
    let shards = report.placement.shards_count;
    let segments_max = report.segments_max.div_ceil(shards.into());
    let nodes = cluster.map_or(0, Cluster::nodes_count);
    let extra_sockets = settings.extra_sockets_count();
    let users = DescriptorUsers { workers: settings.workers, shards, segments_max, nodes, extra_sockets };
    let requested = settings.connections_max;
    let description = descriptors.describe(requested, users);
    let connections_max = descriptors.connections_max(requested, users);
    FittedSettings { settings: Settings { connections_max, ..settings.clone() }, description }
}

/// Stops the workers and then the usage aggregator, and returns the node.
///
/// The workers stop first because they use both the aggregator and the node. The shards that they host stop with them.
fn stop_workers(
    control: ShutdownControl,
    workers: WorkerThreads,
    aggregator: UsageAggregator,
    node: Arc<Node>,
) -> Option<Node> {
    drop(control);
    for worker in workers {
        match worker.join() {
            Ok(Ok(())) => {}
            Ok(Err(error)) => tracing::error!(%error, "worker failed"),
            Err(_) => tracing::error!("worker panicked"),
        }
    }
    aggregator.stop();
    // `None` if a metrics scrape holds the node right now. The node then ends with the process.
    Arc::into_inner(node)
}

/// Starts the node. A cluster member skips a corrupt part of a log, and quarantines a log that is unusable,
/// because the other replicas have that data.
fn start_node(mut config: NodeConfig, cluster: Option<&Cluster>) -> Result<Node, StartError> {
    let io_error = |operation: &str, config: &NodeConfig, source| StartError::Io {
        operation: operation.to_owned(),
        path: config.dir.clone(),
        source,
    };
    let mut is_in_new_epoch = false;
    loop {
        let started = Node::start(config.clone());
        let (Err(StartError::Recovery { shard, error }), Some(cluster)) = (&started, cluster) else { return started };
        match error.remedy(is_in_new_epoch) {
            None => return started,
            Some(Remedy::NewEpoch) => {
                let accepted = cluster.accept_log_corruption(&mut config);
                is_in_new_epoch = accepted.map_err(|source| io_error("record the new epoch in", &config, source))?;
                if !is_in_new_epoch {
                    return started;
                }
            }
            Some(Remedy::QuarantineLog) => {
                let path = quarantine_log(&config.dir, *shard);
                let path = path.map_err(|source| io_error("quarantine a corrupt log in", &config, source))?;
                let problem =
                    error.text.split_once(". Nothing was changed").map_or(&*error.text, |(problem, _)| problem);
                tracing::error!(
                    problem,
                    path = %path.display(),
                    "quarantined a corrupt log; it is deleted when its replicas have been replaced"
                );
            }
        }
    }
}

/// Returns an unrelated file in a directory that is not a data directory yet, which suggests a mistyped path.
///
/// Keys and certificates are ignored, because an operator may put them there in advance.
fn unrelated_file(data: &Path) -> Option<String> {
    let names = std::fs::read_dir(data).ok()?.flatten().map(|entry| entry.file_name().to_string_lossy().into_owned());
    let names: Vec<String> = names.filter(|name| !name.starts_with('.') && name != "lost+found").collect();
    let is_data_directory = names.iter().any(|name| name.starts_with("millrace.") || name == "log");
    let is_secret = |name: &String| [".pem", ".crt", ".key"].iter().any(|extension| name.ends_with(extension));
    names.into_iter().filter(|name| !is_data_directory && !is_secret(name)).min()
}

/// Logs the version and any warnings about the settings.
fn log_start(loaded: &LoadedSettings) {
    let version = version::VERSION;
    let commit = version::commit();
    let pid = std::process::id();
    let settings = loaded.file.as_ref().map_or("none".into(), |file| file.path().to_string_lossy());
    let data = loaded.settings.data.display();
    tracing::info!(version, commit, pid, %settings, %data, "millrace starting");
    for warning in &loaded.warnings {
        tracing::warn!(%warning, "check the settings");
    }
    let parent = loaded.settings.data.parent().filter(|parent| !parent.as_os_str().is_empty() && !parent.exists());
    if let Some(parent) = parent {
        let parent = parent.display();
        tracing::warn!(
            %data,
            parent = %parent,
            "creating a data directory whose parent does not exist; check that the intended disk is mounted"
        );
    }
    // The operator may have moved the data off the volume, so this is no error.
    if let Err(problem) = commands::mount::check_mounted(&loaded.settings.data) {
        tracing::warn!(%data, %problem, "the data directory is not on its volume; check that it has the current data");
    }
    if let Some(name) = unrelated_file(&loaded.settings.data) {
        tracing::warn!(
            %data,
            file = %name,
            "creating a data directory in a directory that holds other files; check the path"
        );
    }
}

/// Logs the result of recovery.
fn log_recovery(node: &Node, elapsed: Duration, is_cluster_member: bool) {
    let recovered = &node.report().recovered;
    let streams: u64 = recovered.iter().map(|shard| shard.streams_count).sum();
    let replayed_bytes: u64 = recovered.iter().map(|shard| shard.replayed_bytes).sum();
    let extents: u64 = recovered.iter().map(|shard| shard.extents_count).sum();
    let shards = recovered.len();
    let milliseconds = u64::try_from(elapsed.as_millis()).unwrap_or(u64::MAX);
    tracing::info!(shards, streams, extents, replayed_bytes, milliseconds, "recovered");
    node::health::warn_of_native_fallbacks(recovered.iter().map(|shard| shard.native_fallbacks_count).sum());
    for (shard, lost) in recovered
        .iter()
        .enumerate()
        .filter_map(|(shard, recovery)| Some((shard, recovery.discarded_corruption.as_ref()?)))
    {
        if is_cluster_member {
            tracing::warn!(shard, detail = %lost, "log is partly corrupt; recovering the lost part from other nodes");
        } else {
            tracing::warn!(shard, detail = %lost, "DATA LOST: corrupt log truncated because of --accept-data-loss");
        }
    }
}

/// Installs the fault plan in `MILLRACE_FAULTS`, and warns that this binary is for tests only.
#[cfg(feature = "faults")]
fn install_fault_plan() -> anyhow::Result<()> {
    let plan = std::env::var("MILLRACE_FAULTS").unwrap_or_default();
    engine::driver::faults::install(&plan)?;
    tracing::warn!(%plan, "fault injection is enabled; this binary is for tests only");
    Ok(())
}

fn node_config(settings: &Settings) -> NodeConfig {
    let shards = (settings.shards > 0).then_some(settings.shards);
    let mut config = sizing::engine_config(settings);
    config.driver = sizing::requested_driver(settings);
    config.replace_blank_drives = settings.replace_blank_drives;
    config.shards = shards;
    config.groups = (settings.groups > 0).then_some(settings.groups);
    config.pin_threads = settings.pin_threads;
    config.segment_bytes = settings.segment_bytes.0;
    config.log_bytes_max = (settings.log_bytes_max.0 > 0).then_some(settings.log_bytes_max.0);
    config.verifies_tier = settings.tier_verify;
    config.tier_flush_us = settings.tier_flush.as_micros();
    config.latency_goal_us = settings.latency_goal.as_micros();
    config.scrub_interval_s = settings.scrub_interval.as_secs_u32();
    let erasure_secs = Some(settings.erasure_deadline.as_secs_u32()).filter(|secs| *secs > 0);
    config.erasure_deadline = erasure_secs.map(engine::shard::ErasureDeadline::from_secs);
    config.default_class = match settings.storage_class {
        StorageClass::Native => MeteredClass::Native,
        StorageClass::Standard => MeteredClass::Standard,
        StorageClass::Express => MeteredClass::Express,
    };
    config.default_retention = settings.default_retention.map(|retention| retention.0);
    config.limits.idempotency_window_us = settings.idempotency_window.as_micros();
    config.limits.readers_max = settings.readers_max;
    config.limits.basins_max = settings.basins_max;
    config.limits.streams_max = settings.streams_max;
    config.limits.keyed_rows_bytes_max = settings.kafka_rows_bytes_max();
    config.limits.consumer_groups = settings.consumer_groups();
    config.limits.transactions = settings.transactions();
    config
}

const fn start_error_status(error: &StartError) -> u8 {
    match error {
        StartError::Settings(_) | StartError::Driver(_) => EXIT_SETTINGS,
        StartError::InUse { .. } => EXIT_IN_USE,
        StartError::Directory { .. } | StartError::Drive { .. } | StartError::Io { .. } => EXIT_SYSTEM,
        StartError::Recovery { .. }
        | StartError::Unreadable { .. }
        | StartError::UnsupportedVersion { .. }
        | StartError::Corrupt { .. } => EXIT_CORRUPT,
    }
}

fn start_error_message(error: &StartError) -> String {
    match error {
        StartError::InUse { .. } => {
            format!(
                "{error}. Only one server may use a data directory: stop the other server, or choose another \
                 directory with --data"
            )
        }
        StartError::Recovery { .. } => {
            format!("{error}; the server does not start on corrupt data. Nothing on the disk was changed")
        }
        StartError::Settings(_)
        | StartError::Driver(_)
        | StartError::Directory { .. }
        | StartError::Drive { .. }
        | StartError::UnsupportedVersion { .. }
        | StartError::Corrupt { .. }
        | StartError::Io { .. }
        | StartError::Unreadable { .. } => error.to_string(),
    }
}

type WorkerThreads = Vec<JoinHandle<std::io::Result<()>>>;

/// The components that all workers share, apart from the node.
struct SharedComponents<'a> {
    resolved_settings: &'a [ResolvedSetting],
    authenticator: &'a Authenticator,
    aggregator: &'a UsageAggregator,
    tls: &'a TlsSet,
    certificates: &'a CertificateWatcher,
    cluster: Option<&'a Cluster>,
    tier_health: Arc<TierHealth>,
}

struct ShutdownControl {
    sender: watch::Sender<ShutdownPhase>,
    metrics: Vec<Arc<WorkerMetrics>>,
}

fn start_workers(
    settings: &Settings,
    node: &Arc<Node>,
    shared: &SharedComponents<'_>,
    ports: &mut Ports,
    barriers: Vec<StartupBarrier>,
) -> std::io::Result<(ShutdownControl, WorkerThreads)> {
    let metrics: Vec<Arc<WorkerMetrics>> = (0..barriers.len()).map(|_| Arc::default()).collect();
    let (sender, receiver) = watch::channel(ShutdownPhase::Serving);
    let recovery_time = node.report().recovery_duration;
    let contexts = shared.cluster.map(|cluster| cluster.worker_contexts(settings, ports.client.address, node));
    let contexts = contexts.transpose()?.unwrap_or_default();
    let peers = contexts.first().map(|context| context.peers.clone());
    let founder = peers.as_ref().and_then(|peers| peers.initial_cluster.ids().min());
    let deployment_id = founder.unwrap_or(node.report().directory_node_id);
    let jwt = shared.authenticator.jwt_verifier().cloned();
    let tier_health = Arc::clone(&shared.tier_health);
    let health = Health::new(node, tier_health, shared.certificates.clone(), jwt, &metrics, settings);
    let exporter = Arc::new(exporter(health.clone(), metrics.clone(), peers, recovery_time));
    let admin = Arc::new(AdminState::new(
        ports.client.address,
        shared.resolved_settings.iter().map(ResolvedSetting::redacted).collect(),
        settings.clone(),
        ports.kafka.first().map(|_| settings.kafka_basin.0.clone()),
        MetricHistory::new(node.group_leaders().local_id(), metrics.clone()),
    )?);
    let limits = [&settings.token_limits, &settings.basin_limits, &settings.stream_limits];
    let limits = rate_limit::SharedLimits::new(limits, node.cluster_directory());
    let map_memory = MapMemory::new(settings, node.report().placement.shards_count);
    let level_writer = LevelWriter::new(node.level_store(), Arc::clone(&shared.tier_health));
    let mut contexts = contexts.into_iter();
    let mut steering = Steering::for_workers(settings.workers).into_iter();
    let mut workers = Vec::new();
    for ((index, ready), metrics) in (0..).zip(barriers).zip(&metrics) {
        let worker_config = WorkerConfig {
            sockets: ports.take_sockets(shared.tls),
            steering: steering.next().expect("each worker has its channels"),
            runs_shards: node.report().driver == DriverKind::Inline,
            port: node.take_worker_port(index),
            shards: node.take_hosted_shards(index),
            router: Router::new(node.basins(), node.cluster_directory(), node.group_leaders(), node.routes()),
            authenticator: shared.authenticator.clone(),
            cluster: contexts.next(),
            deployment_id,
            ready,
            limits: Arc::clone(&limits),
            map_memory: map_memory.clone(),
            metrics: Arc::clone(metrics),
            totals: shared.aggregator.totals(),
            usage_client: shared.aggregator.client(),
            exporter: Arc::clone(&exporter),
            health: health.clone(),
            level_writer: level_writer.clone(),
            admin: Arc::clone(&admin),
            phase: receiver.clone(),
        };
        let settings = settings.clone();
        let thread = std::thread::Builder::new().name(format!("worker-{index}"));
        workers.push(thread.spawn(move || worker::run(worker_config, &settings))?);
    }
    Ok((ShutdownControl { sender, metrics }, workers))
}

/// Returns the exporter of all metrics. `peers` is `None` on a standalone node.
fn exporter(
    health: Health,
    workers: Vec<Arc<WorkerMetrics>>,
    peers: Option<Peers>,
    recovery_time: Duration,
) -> Exporter {
    Exporter::new(move |page| {
        collect::build_info(page)?;
        // `millrace tier` expects the process start time before the object storage counters.
        process::collect(page)?;
        collect::server(page, recovery_time)?;
        node::audit::collect(page)?;
        collect::workers(page, &workers)?;
        collect::shards(page, &health.shards(), &health.classes())?;
        health.collect(page)?;
        let Some(peers) = &peers else { return Ok(()) };
        peers.traffic.collect(page)?;
        cluster::status::metrics::collect(page, peers)?;
        peers.clocks.collect(page)?;
        peers.connectivity.collect(page)?;
        collect::replication(page, &peers.leaders.replication_statuses())
    })
}

/// Prints the effective configuration and the client environment variables to stdout.
fn print_banner(
    fitted: &FittedSettings,
    node: &Node,
    ports: &Ports,
    shared: &SharedComponents<'_>,
    outcome: &StartupOutcome,
) {
    let settings = &fitted.settings;
    let mut out = String::new();
    macro_rules! outln {
        ($($args:tt)*) => { writeln!(out, $($args)*).unwrap_or_default() };
    }
    outln!("millrace {}", version::full());
    if !version::is_optimised() {
        outln!("unoptimised build: for production and benchmarks, use `cargo run --release -- serve` or a package");
    }
    outln!("{}", node.report());
    outln!("workers: {}, each with up to {} of memory for client buffers", settings.workers, settings.worker_bytes_max);
    let tier_bytes = tier::bytes_max(settings, node.report().placement.shards_count);
    if tier_bytes > 0 {
        outln!("tier: {}, with up to {} MiB of memory", settings.tier, tier_bytes >> 20);
    }
    outln!(
        "total memory: up to {} MiB, plus about 48 KiB per connection",
        sizing::total_bytes(settings, node.report().placement.shards_count, node.report().memory) >> 20
    );
    let compaction_bytes = compaction::bytes_max(settings, node.report().placement.shards_count);
    outln!("key compaction: up to {} MiB more during passes", compaction_bytes.div_ceil(1 << 20));
    outln!("{}", fitted.description);
    for line in ports.banner_lines(settings) {
        outln!("{line}");
    }
    let scheme = ports.client.scheme();
    let address = ports.client.address;
    outln!("listening on {scheme}://{address}");
    if let Some(cluster) = shared.cluster {
        outln!("{}", cluster.describe());
    }
    if let Some(tls) = ports.client.tls.as_ref().filter(|tls| tls.is_self_signed) {
        outln!("clients must trust {}", tls.files.cert.display());
    }
    let limits = [&settings.token_limits, &settings.basin_limits, &settings.stream_limits];
    for (scope, limits) in SCOPES.into_iter().zip(limits).filter(|(_, limits)| !limits.is_off()) {
        outln!("limits per {}: {limits}", scope.as_str());
    }
    outln!("access tokens: {}", if shared.authenticator.is_required() { "required" } else { "not required" });
    match &outcome.root {
        RootTokenOutcome::Revoked => {
            outln!("the previously generated root token was revoked, because the settings specify another one")
        }
        RootTokenOutcome::NotRevoked(reason) => {
            outln!("the previously generated root token is no longer accepted, but could not be revoked: {reason}")
        }
        RootTokenOutcome::Unchanged | RootTokenOutcome::Generated(_) => {}
    }
    let host =
        if address.ip().is_unspecified() { format!("127.0.0.1:{}", address.port()) } else { address.to_string() };
    outln!("web console: {scheme}://{host}/console");
    outln!("export S2_ACCOUNT_ENDPOINT={scheme}://{host}");
    outln!("export S2_BASIN_ENDPOINT={scheme}://{host}");
    if let Some(applied) = &outcome.init_summary {
        outln!("{applied}");
    }
    match &outcome.root {
        RootTokenOutcome::Generated(generated) => out += &generated.banner_lines(),
        RootTokenOutcome::Unchanged | RootTokenOutcome::Revoked | RootTokenOutcome::NotRevoked(_)
            if shared.authenticator.is_required() =>
        {
            outln!("export S2_ACCESS_TOKEN=  # the root token, or one issued with it")
        }
        RootTokenOutcome::Unchanged | RootTokenOutcome::Revoked | RootTokenOutcome::NotRevoked(_) => {
            outln!("export S2_ACCESS_TOKEN=any")
        }
    }
    log::print(out);
}

/// Gives sessions time to close, and ends the remaining ones. Then transfers the leadership, and waits for all accepted
/// writes to become durable. Kafka clients are served until that transfer.
///
/// Returns false if that times out.
fn drain(node: &Node, control: &ShutdownControl) -> bool {
    let is_any = |gauge: fn(&WorkerMetrics) -> u64| control.metrics.iter().any(|m| gauge(m) > 0);
    let http_connections: fn(&WorkerMetrics) -> u64 = |m| m.connections.get().saturating_sub(m.kafka.connections.get());
    let steps = [
        (ShutdownPhase::Draining, CONNECTION_GRACE_PERIOD, SESSION_GRACE_PERIOD),
        (ShutdownPhase::Ending, Duration::ZERO, SESSION_END_TIMEOUT),
    ];
    for (phase, connection_grace, timeout) in steps {
        control.sender.send_replace(phase);
        let started_at = Instant::now();
        // Give the workers a moment to see the new phase before counting their open requests.
        std::thread::sleep(POLL_INTERVAL);
        let open: u64 = control.metrics.iter().map(|metrics| metrics.http_requests_open.get()).sum();
        if open > 0 {
            tracing::info!(open, timeout_secs = timeout.as_secs(), "waiting for open requests and sessions to end");
        }
        while (is_any(|m| m.http_requests_open.get()) && started_at.elapsed() < timeout)
            || (is_any(http_connections) && started_at.elapsed() < connection_grace)
        {
            std::thread::sleep(POLL_INTERVAL);
        }
    }
    let clean = node.drain(DRAIN_TIMEOUT);
    if !clean {
        tracing::warn!(
            timeout_secs = DRAIN_TIMEOUT.as_secs(),
            "timed out waiting for accepted writes to become durable; acknowledged writes are durable, and only \
             unacknowledged writes may be lost"
        );
    }
    control.sender.send_replace(ShutdownPhase::Closing);
    clean
}
