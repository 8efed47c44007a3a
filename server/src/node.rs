//! `millrace serve`, from the settings to the exit status: starts shards and fronts, says what is in force, waits for a
//! signal, drains.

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

/// Exit status when settings make no sense or are unsafe.
pub(crate) const EXIT_SETTINGS: u8 = 2;
/// Exit status when what was durable is damaged or cannot be read.
pub(crate) const EXIT_DAMAGED: u8 = 65;
/// Exit status when the address cannot be listened on.
pub(crate) const EXIT_ADDRESS: u8 = 69;
/// Exit status when the data directory, or something else of the system, cannot be used.
pub(crate) const EXIT_SYSTEM: u8 = 73;
/// Exit status when another process has the data directory.
pub(crate) const EXIT_IN_USE: u8 = 75;

/// Sessions get this long to leave by themselves.
const LEAVE_TIME_MAX: Duration = Duration::from_secs(5);
/// Whoever has a connection gets this long to ask once more and hear of the drain, so that nobody who is busy loses it first.
const TELL_TIME: Duration = Duration::from_secs(1);
/// Then they are ended, and get this long to see it.
const END_TIME_MAX: Duration = Duration::from_secs(3);
/// What was accepted gets this long to become durable.
const DRAIN_TIME_MAX: Duration = Duration::from_secs(10);
/// How often a front in drain is looked at.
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
    // Before anything is touched: whoever has a mistake in a setting or a file hears of it at once.
    let Checked { filter, init, tls, certified, root_out } = match Checked::of(settings) {
        Ok(checked) => checked,
        Err(why) => return refuse(EXIT_SETTINGS, &loaded.with_source(why)),
    };
    if loaded.check_config {
        loaded.warnings.iter().for_each(|warning| log::warn_on_stderr(warning));
        log::print("the settings are good\n".to_owned());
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
        Err(error) => return refuse(EXIT_SYSTEM, &format!("cannot wait for signals: {error}")),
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
    // Nobody is served before there is a cluster to serve.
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
        Err(error) => return refuse(EXIT_SYSTEM, &format!("cannot start the meters' thread: {error}")),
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
        Err(error) => return refuse(EXIT_SYSTEM, &format!("cannot start a front: {error}")),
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
                tracing::warn!("cannot note the clean stop: {error}");
            }
        }
        Some(node) => node.stop(),
        None => {}
    }
    if clean {
        tracing::info!("stopped: all that was accepted is durable");
    } else {
        tracing::error!("stopped, though not all that was accepted had become durable");
    }
    log::end();
    if process::begins_again() {
        return refuse(EXIT_SYSTEM, &format!("cannot begin again: {}", process::begin_again()));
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

/// What the settings name, read and found to be good.
struct Checked {
    filter: EnvFilter,
    init: Option<InitFile>,
    /// None without TLS, and with a certificate that the server signs itself.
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

/// The settings as far as the machine carries them.
struct Carried {
    settings: Settings,
    /// For the banner.
    text: String,
}

fn carry(settings: &Settings, descriptors: Descriptors, node: &Node) -> Carried {
    let report = node.report();
    let shards = report.placement.shards_count;
    let parts = Parts { fronts: settings.fronts, shards, segments_max: report.segments_max };
    let asked = settings.connections_max;
    let text = descriptors.text(asked, parts);
    if descriptors.is_short_of(asked, parts) {
        tracing::warn!("{text}");
    }
    let connections_max = descriptors.connections_max(asked, parts);
    Carried { settings: Settings { connections_max, ..settings.clone() }, text }
}

/// Ends fronts and meters, in this order, and gives the node back: fronts use both, and shards that they host end with them.
fn end(phases: Phases, fronts: Fronts, keeper: Keeper, node: Arc<Node>) -> Option<Node> {
    drop(phases);
    for front in fronts {
        match front.join() {
            Ok(Ok(())) => {}
            Ok(Err(error)) => tracing::error!("a front ended badly: {error}"),
            Err(_) => tracing::error!("a front panicked"),
        }
    }
    keeper.stop();
    // None when `/metrics` is being made at this moment; it ends with the process.
    Arc::into_inner(node)
}

/// Says why the process does not run.
pub(crate) fn refuse(status: u8, why: &str) -> ExitCode {
    log::refuse(status, why);
    ExitCode::from(status)
}

/// Starts the node. In a cluster a damaged part of its log is passed over: the others have what was in it.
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
            let (what, path) = ("note that the log is damaged in".to_owned(), config.dir);
            Err(StartError::Io { what, path, source })
        }
    }
}

/// A file in a directory that is no data directory yet, as behind a mistyped path. Keys and certificates may be waiting there.
fn somebody_elses(data: &Path) -> Option<String> {
    let names = std::fs::read_dir(data).ok()?.flatten().map(|entry| entry.file_name().to_string_lossy().into_owned());
    let names: Vec<String> = names.filter(|name| !name.starts_with('.') && name != "lost+found").collect();
    let is_ours = names.iter().any(|name| name.starts_with("millrace.") || name == "log");
    let is_secret = |name: &String| [".pem", ".crt", ".key"].iter().any(|end| name.ends_with(end));
    names.into_iter().filter(|name| !is_ours && !is_secret(name)).min()
}

/// Who begins, in the log.
fn say_start(loaded: &Loaded) {
    let (version, commit, pid) = (version::VERSION, version::COMMIT, std::process::id());
    let settings = loaded.file.as_ref().map_or("none".into(), |file| file.path().to_string_lossy());
    let data = loaded.settings.data.display();
    tracing::info!(version, commit, pid, %settings, %data, "millrace starts");
    for warning in &loaded.warnings {
        tracing::warn!("{warning}");
    }
    let folder = loaded.settings.data.parent().filter(|folder| !folder.as_os_str().is_empty() && !folder.exists());
    if let Some(folder) = folder {
        let folder = folder.display();
        tracing::warn!(
            "a new data directory is made in {data}, and {folder} was not there: is a disk missing that should be mounted?"
        );
    }
    if let Some(name) = somebody_elses(&loaded.settings.data) {
        tracing::warn!(
            "a new data directory is made in {data}, where `{name}` is already: is it the one that was meant?"
        );
    }
}

/// What was there, in the log.
fn say_recovered(node: &Node, took: Duration, has_others: bool) {
    let recovered = &node.report().recovered;
    let streams: u64 = recovered.iter().map(|shard| shard.streams_count).sum();
    let replayed_bytes: u64 = recovered.iter().map(|shard| shard.replayed_bytes).sum();
    let extents: u64 = recovered.iter().map(|shard| shard.extents_count).sum();
    let (shards, milliseconds) = (recovered.len(), u64::try_from(took.as_millis()).unwrap_or(u64::MAX));
    tracing::info!(shards, streams, extents, replayed_bytes, milliseconds, "recovered");
    for (shard, lost) in recovered.iter().enumerate().filter_map(|(shard, of)| Some((shard, of.lost.as_ref()?))) {
        if has_others {
            tracing::warn!(
                shard,
                "a part of the log is damaged. This node gets what it has lost from the others: {lost}"
            );
        } else {
            tracing::warn!(shard, "DATA LOST, as --accept-data-loss allows: {lost}");
        }
    }
}

/// Puts in force what MILLRACE_FAULTS asks for, and says that this is no binary to keep data with.
#[cfg(feature = "faults")]
fn plan_faults() -> Result<(), String> {
    let plan = std::env::var("MILLRACE_FAULTS").unwrap_or_default();
    engine::driver::faults::install(&plan)?;
    tracing::warn!("this binary makes faults for tests; the plan is `{plan}`");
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
                "{error}. Only one server may use a directory: stop the other one, or give this one its own with --data"
            )
        }
        StartError::Recovery { .. } => {
            format!("{error}\nmillrace: the server does not start on damaged data, and has changed nothing on the disk")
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

/// What fronts share beside the node.
struct Doors<'a> {
    gate: &'a Gate,
    keeper: &'a Keeper,
    tls: Option<&'a Tls>,
    certificates: &'a Watched,
    cluster: Option<&'a Cluster>,
    /// Of the tier.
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

/// What is in force, for whoever reads stdout.
fn print_banner(carried: &Carried, node: &Node, address: std::net::SocketAddr, doors: &Doors<'_>, made: &Made) {
    let settings = &carried.settings;
    let mut out = String::new();
    macro_rules! say {
        ($($what:tt)*) => { writeln!(out, $($what)*).unwrap_or_default() };
    }
    say!("millrace {}", version::FULL);
    say!("{}", node.report());
    say!(
        "fronts: {}, memory for what clients make them keep at most {} each",
        settings.fronts,
        settings.front_bytes_max
    );
    let tier_bytes = tier::bytes_max(settings, node.report().placement.shards_count);
    if tier_bytes > 0 {
        say!("tier: {}, memory for it at most {} MiB", settings.tier, tier_bytes >> 20);
    }
    say!(
        "in all at most {} MiB, and up to 48 KiB for each connection",
        sizing::total_bytes(settings, node.report().placement.shards_count, node.report().memory) >> 20
    );
    say!("{}", carried.text);
    let scheme = if doors.tls.is_some() { "https" } else { "http" };
    say!("listening on {scheme}://{address}");
    if let Some(cluster) = doors.cluster {
        say!("{}", cluster.text());
    }
    if let (Some(tls), true) = (doors.tls, settings.tls_self) {
        say!("clients must trust {}", tls.cert_path().display());
    }
    let limits = [&settings.token_limits, &settings.basin_limits, &settings.stream_limits];
    for (scope, limits) in admission::SCOPES.into_iter().zip(limits).filter(|(_, limits)| !limits.is_off()) {
        say!("limits of each {}: {limits}", scope.as_str());
    }
    say!("access tokens: {}", if doors.gate.is_required() { "required" } else { "not required" });
    match &made.root {
        LogRoot::Revoked => {
            say!("the root token that was made at an earlier start was revoked: the settings have another")
        }
        LogRoot::NotRevoked(why) => {
            say!("the root token that was made at an earlier start is not accepted, and could not be revoked: {why}")
        }
        LogRoot::AsItWas | LogRoot::Made(_) => {}
    }
    let host =
        if address.ip().is_unspecified() { format!("127.0.0.1:{}", address.port()) } else { address.to_string() };
    say!("export S2_ACCOUNT_ENDPOINT={scheme}://{host}");
    say!("export S2_BASIN_ENDPOINT={scheme}://{host}");
    if let Some(applied) = &made.applied {
        say!("{applied}");
    }
    match &made.root {
        LogRoot::Made(kept) => out += &kept.text(),
        LogRoot::AsItWas | LogRoot::Revoked | LogRoot::NotRevoked(_) if doors.gate.is_required() => {
            say!("export S2_ACCESS_TOKEN=  # the root token, or one issued with it")
        }
        LogRoot::AsItWas | LogRoot::Revoked | LogRoot::NotRevoked(_) => say!("export S2_ACCESS_TOKEN=any"),
    }
    log::print(out);
}

/// Lets sessions leave, ends those that stay, then waits until all that was accepted is durable.
fn drain(node: &Node, phases: &Phases) -> bool {
    let is_any = |gauge: fn(&FrontMetrics) -> u64| phases.metrics.iter().any(|m| gauge(m) > 0);
    let steps = [(Phase::Draining, TELL_TIME, LEAVE_TIME_MAX), (Phase::Ending, Duration::ZERO, END_TIME_MAX)];
    for (phase, tell_time, time_max) in steps {
        phases.sender.send_replace(phase);
        let begun = Instant::now();
        // A front takes a moment to hear of it; what it had open by then counts.
        std::thread::sleep(LOOK);
        let open: u64 = phases.metrics.iter().map(|metrics| metrics.requests_open.get()).sum();
        if open > 0 {
            tracing::info!(open, "requests and sessions have {} s to end", time_max.as_secs());
        }
        while (is_any(|m| m.requests_open.get()) && begun.elapsed() < time_max)
            || (is_any(|m| m.connections.get()) && begun.elapsed() < tell_time)
        {
            std::thread::sleep(LOOK);
        }
    }
    let clean = node.drain(DRAIN_TIME_MAX);
    if !clean {
        tracing::warn!("not everything that was accepted became durable within {} s", DRAIN_TIME_MAX.as_secs());
    }
    phases.sender.send_replace(Phase::Closing);
    clean
}
