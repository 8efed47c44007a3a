//! `millrace serve`: validates the settings, starts the shards and workers, prints the banner, and shuts down
//! gracefully on a signal.

use std::fmt::Write as _;
use std::path::Path;
use std::process::ExitCode;
use std::sync::Arc;
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use engine::driver::{Driver, Node, NodeConfig, StartError};
use model::config::MeteredClass;
use tokio::sync::watch;
use tracing_subscriber::EnvFilter;

use crate::access::Gate;
use crate::admission;
use crate::certificates::{Certificates, Watched};
use crate::cluster::{Cluster, Part};
use crate::descriptors::{Descriptors, Parts};
use crate::front::{self, Seed};
use crate::health::Health;
use crate::listen_address::bind;
use crate::meters::Keeper;
use crate::metrics::{self, FrontMetrics};
use crate::peers::certified::Certified;
use crate::peers::traffic::{self, Traffic};
use crate::phase::Phase;
use crate::process;
use crate::reload::Reload;
use crate::router::Router;
use crate::settings::{DriverChoice, Loaded, Settings, StorageClass};
use crate::signals::Signals;
use crate::start::init::InitFile;
use crate::start::listener::StartupListener;
use crate::start::ready::{Made, Ready, ToMake, made_unless};
use crate::start::root::{self, LogRoot};
use crate::start::root_out::RootOut;
use crate::tier::{self, Tier};
use crate::tls::Tls;
use crate::trouble::Trouble;
use crate::{log, sizing, version};

/// Exit status for invalid or unsafe settings.
pub(crate) const EXIT_SETTINGS: u8 = 2;
/// Exit status if stored data is corrupt or unreadable.
pub(crate) const EXIT_DAMAGED: u8 = 65;
/// Exit status if the listen address cannot be bound.
pub(crate) const EXIT_ADDRESS: u8 = 69;
/// Exit status if the data directory or another system resource cannot be used.
pub(crate) const EXIT_SYSTEM: u8 = 73;
/// Exit status if another process has locked the data directory.
pub(crate) const EXIT_IN_USE: u8 = 75;

/// Time that sessions get to close by themselves during shutdown.
const LEAVE_TIME_MAX: Duration = Duration::from_secs(5);
/// Time that connected clients get to send another request and learn of the shutdown, so that a busy client does not
/// lose its connection first.
const TELL_TIME: Duration = Duration::from_secs(1);
/// Time that the remaining sessions get to finish after the server has ended them.
const END_TIME_MAX: Duration = Duration::from_secs(3);
/// Time that accepted writes get to become durable.
const DRAIN_TIME_MAX: Duration = Duration::from_secs(10);
/// Interval at which the workers are polled during shutdown.
const LOOK: Duration = Duration::from_millis(10);

/// Serves until SIGTERM or SIGINT.
#[must_use]
pub(crate) fn serve(loaded: &Loaded) -> ExitCode {
    if loaded.print_config {
        loaded.warnings.iter().for_each(|warning| log::warn_on_stderr(warning));
        log::print(loaded.shown.iter().map(|line| format!("{line}\n")).collect());
        return ExitCode::SUCCESS;
    }
    process::started();
    let settings = &loaded.settings;
    // Validate first, so that a mistake in a setting or a file is reported before anything is modified.
    let Checked { filter, init, tls, certified, root_out } = match Checked::of(settings) {
        Ok(checked) => checked,
        Err(why) => return refuse(EXIT_SETTINGS, &loaded.with_source(why)),
    };
    if loaded.check_config {
        loaded.warnings.iter().for_each(|warning| log::warn_on_stderr(warning));
        log::print("the settings are valid\n".to_owned());
        return ExitCode::SUCCESS;
    }
    process::take_name();
    process::use_small_pages();
    let descriptors = Descriptors::raise();
    if let Err(why) = log::start(filter, settings.log_format) {
        return refuse(EXIT_SYSTEM, &why);
    }
    if let Err(why) = descriptors.check(settings.fronts) {
        return refuse(EXIT_SYSTEM, &why);
    }
    let signals = match Signals::listen() {
        Ok(signals) => signals,
        Err(error) => return refuse(EXIT_SYSTEM, &format!("cannot install signal handlers: {error}")),
    };
    say_start(loaded);
    #[cfg(feature = "faults")]
    if let Err(why) = plan_faults() {
        return refuse(EXIT_SETTINGS, &why);
    }
    let (address, listeners) = match bind(*settings.listen, settings.fronts) {
        Ok(bound) => bound,
        Err(error) => {
            return refuse(EXIT_ADDRESS, &format!("cannot listen on {}: {error}", settings.listen));
        }
    };
    let startup = match start_startup_listener(&listeners, tls.as_ref(), settings) {
        Ok(startup) => startup,
        Err(why) => return refuse(EXIT_SYSTEM, &why),
    };
    let settings = &match with_peer_address(settings, &startup) {
        Ok(resolved) => resolved,
        Err(why) => return refuse(EXIT_SETTINGS, &loaded.with_source(why)),
    };
    let mut config = NodeConfig { accept_data_loss: loaded.accept_data_loss, ..node_config(settings) };
    config.shards_default = loaded.shards_count;
    let trouble = Arc::new(Trouble::default());
    let tier = match Tier::open(settings, &trouble) {
        Ok(tier) => tier,
        Err(why) => return refuse(EXIT_SETTINGS, &loaded.with_source(why)),
    };
    let mut certificates = Watched::default();
    if let Some(certified) = certified
        && let Err(why) = certificates.add(certified)
    {
        return refuse(EXIT_SYSTEM, &why);
    }
    startup.set_stage("waiting to join a cluster");
    // A new cluster node serves no requests until it has joined its cluster.
    let part = match Part::take(settings, &mut config, trouble.place().as_deref()) {
        Ok(part) => part,
        Err(why) => return refuse(EXIT_SYSTEM, &why),
    };
    startup.set_stage("opening the data directory and the tier");
    if let Some(tier) = tier {
        let claim = match part.claim(&config) {
            Ok(claim) => claim,
            Err(why) => return refuse(EXIT_SYSTEM, &why),
        };
        match tier.desk(settings, claim, part.cluster.is_none()) {
            Ok((desk, journals)) => (config.tier, config.journals) = (Some(desk), Some(journals)),
            Err(why) => return refuse(EXIT_SETTINGS, &loaded.with_source(why)),
        }
    }
    startup.set_stage("recovering the log");
    let begun = Instant::now();
    let node = match start(config, part.cluster.as_ref()) {
        Ok(node) => Arc::new(node),
        Err(error) => return refuse(start_status(&error), &start_text(&error)),
    };
    say_recovered(&node, begun.elapsed(), part.cluster.is_some());
    let tls = match tls.map_or_else(|| Tls::sign_self(settings), |tls| Ok(Some(tls))) {
        Ok(tls) => tls,
        Err(why) => return refuse(EXIT_SYSTEM, &why),
    };
    if let Some(tls) = &tls
        && let Err(why) = certificates.add(tls.certificates())
    {
        return refuse(EXIT_SYSTEM, &why);
    }
    let carried = carry(settings, descriptors, &node);
    let settings = &carried.settings;
    let keeper = match Keeper::start(&settings.data) {
        Ok(keeper) => keeper,
        Err(error) => return refuse(EXIT_SYSTEM, &format!("cannot start the usage metering thread: {error}")),
    };
    let root = settings.root_token.get().map(root::of_settings);
    if part.cluster.is_some() {
        node.tokens().need_news();
    }
    let gate = Gate::new(node.tokens(), settings.requires_tokens(), root);
    startup.set_stage("storing the root token and applying the init file, which needs a quorum in a cluster");
    let to_make = ToMake { init, root_out, root_leftover: RootOut::leftover(settings) };
    let (ready, prepared) = Ready::of_fronts(listeners.len(), to_make, startup);
    let doors = Doors {
        gate: &gate,
        keeper: &keeper,
        tls: tls.as_ref(),
        certificates: &certificates,
        cluster: part.cluster.as_ref(),
        trouble,
    };
    let reload = Reload { certificates: certificates.clone(), file: loaded.file.clone() };
    let asked = signals.serve(move || reload.run());
    let (phases, fronts) = match start_fronts(settings, &node, &doors, listeners.into_iter().zip(ready)) {
        Ok(started) => started,
        Err(error) => return refuse(EXIT_SYSTEM, &format!("cannot start a worker: {error}")),
    };
    let refused = match made_unless(&asked, &prepared) {
        None => None,
        Some(Ok(made)) => {
            print_banner(&carried, &node, address, &doors, &made);
            tracing::info!(%address, tls = tls.is_some(), "listening");
            asked.recv().err().map(|error| format!("cannot wait for signals: {error}"))
        }
        Some(Err(why)) => Some(why),
    };
    if let Some(why) = refused {
        let status = refuse(EXIT_SYSTEM, &why);
        if let Some(node) = end(phases, fronts, keeper, node) {
            node.stop();
        }
        return status;
    }
    let clean = drain(&node, &phases);
    match end(phases, fronts, keeper, node) {
        Some(node) if clean => {
            if let Err(error) = node.leave() {
                tracing::warn!(%error, "failed to record the clean shutdown");
            }
        }
        Some(node) => node.stop(),
        None => {}
    }
    if clean {
        tracing::info!("stopped; all accepted writes are durable");
    } else {
        tracing::error!("stopped before all accepted writes were durable");
    }
    log::end();
    if process::begins_again() {
        return refuse(EXIT_SYSTEM, &format!("failed to restart: {}. Start the server manually", process::begin_again()));
    }
    if clean { ExitCode::SUCCESS } else { ExitCode::FAILURE }
}

/// Starts the server that responds to health checks until the workers take over.
fn start_startup_listener(
    listeners: &[std::net::TcpListener],
    tls: Option<&Tls>,
    settings: &Settings,
) -> Result<StartupListener, String> {
    let acceptor = Tls::self_signed_for_startup(settings)?.or_else(|| tls.map(Tls::acceptor));
    StartupListener::start(listeners, acceptor, settings)
        .map_err(|error| format!("cannot serve health checks during startup: {error}"))
}

/// Waits until the host name in `peer-listen` resolves, then repeats the checks, some of which depend on the address.
fn with_peer_address(settings: &Settings, startup: &StartupListener) -> Result<Settings, String> {
    let mut settings = settings.clone();
    if !settings.peer_listen.is_resolved() {
        startup.set_stage("resolving the host name in --peer-listen");
        settings.peer_listen.resolve(true)?;
        settings.check()?;
    }
    startup.set_stage("checking the tier");
    Ok(settings)
}

/// The validated contents of the files and filters that the settings refer to.
struct Checked {
    filter: EnvFilter,
    init: Option<InitFile>,
    /// `None` without TLS, and with a self-signed certificate.
    tls: Option<Tls>,
    certified: Option<Arc<Certificates<Certified>>>,
    root_out: RootOut,
}

impl Checked {
    fn of(settings: &Settings) -> Result<Self, String> {
        settings.check()?;
        let root_out = RootOut::of(settings);
        root_out.check()?;
        let filter = log::filter(&settings.log)?;
        let certified = Certified::load([&settings.peer_cert, &settings.peer_key, &settings.peer_ca])?;
        Ok(Self { filter, init: InitFile::load(&settings.init_file)?, tls: Tls::load(settings)?, certified, root_out })
    }
}

/// The settings, with `connections_max` lowered to fit the file descriptor limit.
struct Carried {
    settings: Settings,
    /// The banner line about the connection capacity.
    text: String,
}

fn carry(settings: &Settings, descriptors: Descriptors, node: &Node) -> Carried {
    let report = node.report();
    let shards = report.placement.shards_count;
    let parts = Parts { fronts: settings.fronts, shards, segments_max: report.segments_max };
    let asked = settings.connections_max;
    let text = descriptors.text(asked, parts);
    if descriptors.is_short_of(asked, parts) {
        tracing::warn!(detail = %text, "file descriptor limit is too low for connections-max");
    }
    let connections_max = descriptors.connections_max(asked, parts);
    Carried { settings: Settings { connections_max, ..settings.clone() }, text }
}

/// Stops the workers and then the usage aggregator, and returns the node.
///
/// The workers stop first because they use both the aggregator and the node. The shards that they host stop with them.
fn end(phases: Phases, fronts: Fronts, keeper: Keeper, node: Arc<Node>) -> Option<Node> {
    drop(phases);
    for front in fronts {
        match front.join() {
            Ok(Ok(())) => {}
            Ok(Err(error)) => tracing::error!(%error, "worker failed"),
            Err(_) => tracing::error!("worker panicked"),
        }
    }
    keeper.stop();
    // `None` if a metrics scrape holds the node right now. The node then ends with the process.
    Arc::into_inner(node)
}

/// Reports a fatal error, and returns `status` as the exit code.
pub(crate) fn refuse(status: u8, why: &str) -> ExitCode {
    log::refuse(status, why);
    ExitCode::from(status)
}

/// Starts the node. A cluster member skips a corrupt part of its log, because the other replicas have that data.
fn start(mut config: NodeConfig, cluster: Option<&Cluster>) -> Result<Node, StartError> {
    let started = Node::start(config.clone());
    let (Err(StartError::Recovery { error, .. }), Some(cluster)) = (&started, cluster) else { return started };
    if !error.is_passable {
        return started;
    }
    match cluster.begins_damaged(&mut config) {
        Ok(true) => Node::start(config),
        Ok(false) => started,
        Err(source) => {
            let (what, path) = ("write the corruption marker in".to_owned(), config.dir);
            Err(StartError::Io { what, path, source })
        }
    }
}

/// Returns an unrelated file in a directory that is not a data directory yet, which suggests a mistyped path.
///
/// Keys and certificates are ignored, because an operator may put them there in advance.
fn somebody_elses(data: &Path) -> Option<String> {
    let names = std::fs::read_dir(data).ok()?.flatten().map(|entry| entry.file_name().to_string_lossy().into_owned());
    let names: Vec<String> = names.filter(|name| !name.starts_with('.') && name != "lost+found").collect();
    let is_ours = names.iter().any(|name| name.starts_with("millrace.") || name == "log");
    let is_secret = |name: &String| [".pem", ".crt", ".key"].iter().any(|end| name.ends_with(end));
    names.into_iter().filter(|name| !is_ours && !is_secret(name)).min()
}

/// Logs the version and any warnings about the settings.
fn say_start(loaded: &Loaded) {
    let (version, commit, pid) = (version::VERSION, version::COMMIT, std::process::id());
    let settings = loaded.file.as_ref().map_or("none".into(), |file| file.path().to_string_lossy());
    let data = loaded.settings.data.display();
    tracing::info!(version, commit, pid, %settings, %data, "millrace starting");
    for warning in &loaded.warnings {
        tracing::warn!(%warning, "check the settings");
    }
    let folder = loaded.settings.data.parent().filter(|folder| !folder.as_os_str().is_empty() && !folder.exists());
    if let Some(folder) = folder {
        let folder = folder.display();
        tracing::warn!(
            %data,
            parent = %folder,
            "creating a data directory whose parent does not exist; check that the intended disk is mounted"
        );
    }
    if let Some(name) = somebody_elses(&loaded.settings.data) {
        tracing::warn!(
            %data,
            file = %name,
            "creating a data directory in a directory that holds other files; check the path"
        );
    }
}

/// Logs the result of recovery.
fn say_recovered(node: &Node, took: Duration, has_others: bool) {
    let recovered = &node.report().recovered;
    let streams: u64 = recovered.iter().map(|shard| shard.streams_count).sum();
    let replayed_bytes: u64 = recovered.iter().map(|shard| shard.replayed_bytes).sum();
    let extents: u64 = recovered.iter().map(|shard| shard.extents_count).sum();
    let (shards, milliseconds) = (recovered.len(), u64::try_from(took.as_millis()).unwrap_or(u64::MAX));
    tracing::info!(shards, streams, extents, replayed_bytes, milliseconds, "recovered");
    for (shard, lost) in recovered.iter().enumerate().filter_map(|(shard, of)| Some((shard, of.lost.as_ref()?))) {
        if has_others {
            tracing::warn!(shard, detail = %lost, "log is partly corrupt; recovering the lost part from other nodes");
        } else {
            tracing::warn!(shard, detail = %lost, "DATA LOST: corrupt log truncated because of --accept-data-loss");
        }
    }
}

/// Installs the fault plan in `MILLRACE_FAULTS`, and warns that this binary is for tests only.
#[cfg(feature = "faults")]
fn plan_faults() -> Result<(), String> {
    let plan = std::env::var("MILLRACE_FAULTS").unwrap_or_default();
    engine::driver::faults::install(&plan)?;
    tracing::warn!(%plan, "fault injection is enabled; this binary is for tests only");
    Ok(())
}

fn node_config(settings: &Settings) -> NodeConfig {
    let shards = (settings.shards > 0).then_some(settings.shards);
    let mut config = sizing::engine_config(settings);
    config.driver = match settings.driver {
        DriverChoice::Auto => Driver::Auto,
        DriverChoice::Inline => Driver::Inline,
        DriverChoice::Glommio => Driver::Glommio,
        DriverChoice::Threads => Driver::Threads,
    };
    config.shards = shards;
    config.pin_threads = settings.pin_threads;
    config.segment_bytes = settings.segment_bytes.0;
    config.log_bytes_max = (settings.log_bytes_max.0 > 0).then_some(settings.log_bytes_max.0);
    config.tier_flush_us = settings.tier_flush_secs * 1_000_000;
    config.has_express = !settings.tier_express.is_empty();
    config.default_class = match settings.storage_class {
        StorageClass::Native => MeteredClass::Native,
        StorageClass::Standard => MeteredClass::Standard,
        StorageClass::Express => MeteredClass::Express,
    };
    config.limits.readers_max = settings.readers_max;
    config.limits.basins_max = settings.basins_max;
    config.limits.streams_max = settings.streams_max;
    config
}

const fn start_status(error: &StartError) -> u8 {
    match error {
        StartError::Settings(_) | StartError::Driver(_) => EXIT_SETTINGS,
        StartError::InUse { .. } => EXIT_IN_USE,
        StartError::Directory { .. } | StartError::Io { .. } => EXIT_SYSTEM,
        StartError::Recovery { .. }
        | StartError::Unreadable { .. }
        | StartError::Later { .. }
        | StartError::Damaged { .. } => EXIT_DAMAGED,
    }
}

fn start_text(error: &StartError) -> String {
    match error {
        StartError::InUse { .. } => {
            format!(
                "{error}. Only one server may use a data directory: stop the other server, or choose another \
                 directory with --data"
            )
        }
        StartError::Recovery { .. } => {
            format!("{error}\nmillrace: the server does not start on corrupt data. Nothing on the disk was changed")
        }
        StartError::Settings(_)
        | StartError::Driver(_)
        | StartError::Directory { .. }
        | StartError::Later { .. }
        | StartError::Damaged { .. }
        | StartError::Io { .. }
        | StartError::Unreadable { .. } => error.to_string(),
    }
}

type Fronts = Vec<JoinHandle<std::io::Result<()>>>;

/// The components that all workers share, apart from the node.
struct Doors<'a> {
    gate: &'a Gate,
    keeper: &'a Keeper,
    tls: Option<&'a Tls>,
    certificates: &'a Watched,
    cluster: Option<&'a Cluster>,
    trouble: Arc<Trouble>,
}

struct Phases {
    sender: watch::Sender<Phase>,
    metrics: Vec<Arc<FrontMetrics>>,
}

fn start_fronts(
    settings: &Settings,
    node: &Arc<Node>,
    doors: &Doors<'_>,
    listeners: impl ExactSizeIterator<Item = (std::net::TcpListener, Ready)>,
) -> std::io::Result<(Phases, Fronts)> {
    let metrics: Vec<Arc<FrontMetrics>> = (0..listeners.len()).map(|_| Arc::default()).collect();
    let (sender, receiver) = watch::channel(Phase::Serving);
    let recovery_took = node.report().recovery_took;
    let seats = match (doors.cluster, node.leaders()) {
        (Some(cluster), Some(leaders)) => cluster.seats(settings.fronts, &leaders)?,
        (Some(_), None) | (None, _) => Vec::new(),
    };
    let traffic: Vec<Arc<Traffic>> = seats.iter().map(|seat| Arc::clone(&seat.peers.traffic)).collect();
    let peers = seats.first().map(|seat| seat.peers.clone());
    let health = Health::new(node, Arc::clone(&doors.trouble), doors.certificates.clone());
    let scrape: Arc<dyn Fn() -> String + Send + Sync> = {
        let (health, metrics) = (health.clone(), metrics.clone());
        Arc::new(move || {
            let fronts: Vec<&FrontMetrics> = metrics.iter().map(|m| &**m).collect();
            let mut page = metrics::render(&fronts, (&health.shards(), &health.classes()), recovery_took);
            health.render(&mut page);
            traffic::render(&mut page, &traffic);
            health.certificates.render(&mut page);
            if let Some(peers) = &peers {
                peers.clocks.render(&mut page);
                peers.connectivity.render(&mut page);
                page += &metrics::render_replication(&peers.leaders.shown());
            }
            page
        })
    };
    let limits = admission::Shared::new([&settings.token_limits, &settings.basin_limits, &settings.stream_limits]);
    let mut seats = seats.into_iter();
    let mut fronts = Vec::new();
    for ((index, (listener, ready)), metrics) in (0..).zip(listeners).zip(&metrics) {
        let seed = Seed {
            listener,
            tls: doors.tls.cloned(),
            port: node.front_port(index),
            shards: node.hosted_shards(index),
            router: Router::new(node.basins(), node.routes()),
            gate: doors.gate.clone(),
            cluster: seats.next(),
            ready,
            limits: limits.clone(),
            metrics: Arc::clone(metrics),
            totals: doors.keeper.totals(),
            asker: doors.keeper.asker(),
            scrape: Arc::clone(&scrape),
            health: health.clone(),
            phase: receiver.clone(),
        };
        let settings = settings.clone();
        let thread = std::thread::Builder::new().name(format!("front-{index}"));
        fronts.push(thread.spawn(move || front::run(seed, &settings))?);
    }
    Ok((Phases { sender, metrics }, fronts))
}

/// Prints the effective configuration and the client environment variables to stdout.
fn print_banner(carried: &Carried, node: &Node, address: std::net::SocketAddr, doors: &Doors<'_>, made: &Made) {
    let settings = &carried.settings;
    let mut out = String::new();
    macro_rules! outln {
        ($($args:tt)*) => { writeln!(out, $($args)*).unwrap_or_default() };
    }
    outln!("millrace {}", version::FULL);
    outln!("{}", node.report());
    outln!(
        "workers: {}, each with up to {} of memory for client buffers",
        settings.fronts,
        settings.front_bytes_max
    );
    let tier_bytes = tier::bytes_max(settings, node.report().placement.shards_count);
    if tier_bytes > 0 {
        outln!("tier: {}, with up to {} MiB of memory", settings.tier, tier_bytes >> 20);
    }
    outln!(
        "total memory: up to {} MiB, plus up to 48 KiB per connection",
        sizing::total_bytes(settings, node.report().placement.shards_count, node.report().memory) >> 20
    );
    outln!("{}", carried.text);
    let scheme = if doors.tls.is_some() { "https" } else { "http" };
    outln!("listening on {scheme}://{address}");
    if let Some(cluster) = doors.cluster {
        outln!("{}", cluster.text());
    }
    if let (Some(tls), true) = (doors.tls, settings.tls_self) {
        outln!("clients must trust {}", tls.cert_path().display());
    }
    let limits = [&settings.token_limits, &settings.basin_limits, &settings.stream_limits];
    for (scope, limits) in admission::SCOPES.into_iter().zip(limits).filter(|(_, limits)| !limits.is_off()) {
        outln!("limits per {}: {limits}", scope.as_str());
    }
    outln!("access tokens: {}", if doors.gate.is_required() { "required" } else { "not required" });
    match &made.root {
        LogRoot::Revoked => {
            outln!("the previously generated root token was revoked, because the settings specify another one")
        }
        LogRoot::NotRevoked(why) => {
            outln!("the previously generated root token is no longer accepted, but could not be revoked: {why}")
        }
        LogRoot::AsItWas | LogRoot::Made(_) => {}
    }
    let host =
        if address.ip().is_unspecified() { format!("127.0.0.1:{}", address.port()) } else { address.to_string() };
    outln!("export S2_ACCOUNT_ENDPOINT={scheme}://{host}");
    outln!("export S2_BASIN_ENDPOINT={scheme}://{host}");
    if let Some(applied) = &made.applied {
        outln!("{applied}");
    }
    match &made.root {
        LogRoot::Made(kept) => out += &kept.text(),
        LogRoot::AsItWas | LogRoot::Revoked | LogRoot::NotRevoked(_) if doors.gate.is_required() => {
            outln!("export S2_ACCESS_TOKEN=  # the root token, or one issued with it")
        }
        LogRoot::AsItWas | LogRoot::Revoked | LogRoot::NotRevoked(_) => outln!("export S2_ACCESS_TOKEN=any"),
    }
    log::print(out);
}

/// Gives sessions time to close, ends the remaining ones, and waits for all accepted writes to become durable.
///
/// Returns false if that times out.
fn drain(node: &Node, phases: &Phases) -> bool {
    let is_any = |gauge: fn(&FrontMetrics) -> u64| phases.metrics.iter().any(|m| gauge(m) > 0);
    let steps = [(Phase::Draining, TELL_TIME, LEAVE_TIME_MAX), (Phase::Ending, Duration::ZERO, END_TIME_MAX)];
    for (phase, tell_time, time_max) in steps {
        phases.sender.send_replace(phase);
        let begun = Instant::now();
        // Give the workers a moment to see the new phase before counting their open requests.
        std::thread::sleep(LOOK);
        let open: u64 = phases.metrics.iter().map(|metrics| metrics.requests_open.get()).sum();
        if open > 0 {
            tracing::info!(open, timeout_secs = time_max.as_secs(), "waiting for open requests and sessions to end");
        }
        while (is_any(|m| m.requests_open.get()) && begun.elapsed() < time_max)
            || (is_any(|m| m.connections.get()) && begun.elapsed() < tell_time)
        {
            std::thread::sleep(LOOK);
        }
    }
    let clean = node.drain(DRAIN_TIME_MAX);
    if !clean {
        tracing::warn!(timeout_secs = DRAIN_TIME_MAX.as_secs(), "timed out waiting for accepted writes to become durable");
    }
    phases.sender.send_replace(Phase::Closing);
    clean
}
