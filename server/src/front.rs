//! The worker thread: a single-threaded Tokio runtime with its own listener and its own queues to the shards.
//!
//! This module builds the worker's state, spawns its background tasks and follows the shutdown phases. No other thread
//! accesses a worker's connections or requests.

mod dispatch;
mod listen;

use std::future::Future;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::pin::pin;
use std::rc::Rc;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use engine::driver::{Affinity, FrontPort, HostedShard};
use tokio::net::TcpListener;
use tokio::runtime::LocalOptions;
use tokio::sync::watch;

use crate::access::Gate;
use crate::admission::{self, Limits};
use crate::clock::{self, now_ms};
use crate::cluster::{self, ClusterSeat, PeerDoor};
use crate::fill::FillWatch;
use crate::grpc::foreign::Services;
use crate::health::caught_up::CaughtUpCheck;
use crate::health::{Health, events};
use crate::host;
use crate::http::Front;
use crate::http::catch_up::CatchUpRate;
use crate::http::ledger::Ledger;
use crate::http::origin::Doorway;
use crate::http::session::Sessions;
use crate::http::watch::Watch;
use crate::meters::FrontMeters;
use crate::meters::keeper::{Asker, Totals};
use crate::meters::nodes::NodesAsker;
use crate::meters::storage;
use crate::metrics::FrontMetrics;
use crate::peers::{Links, Peers};
use crate::phase::{Ending, Phase};
use crate::process::EXIT_FRONT;
use crate::resource::Back;
use crate::resource::leases::Waits;
use crate::router::Router;
use crate::settings::Settings;
use crate::start::ready::Ready;
use crate::store::Store;
use crate::tls::Tls;
use listen::Door;

/// The inputs from which a worker is built. Moved to the worker's thread.
pub(crate) struct Seed {
    /// The worker's listening socket.
    pub(crate) listener: std::net::TcpListener,
    /// TLS configuration, or `None` for plaintext.
    pub(crate) tls: Option<Tls>,
    /// The shards that run on the worker's thread.
    pub(crate) shards: Vec<HostedShard>,
    /// The worker's queues to the shards.
    pub(crate) port: FrontPort,
    /// Basin lookup and stream placement.
    pub(crate) router: Router,
    /// Authenticates requests.
    pub(crate) gate: Gate,
    /// Cluster resources, or `None` on a single node.
    pub(crate) cluster: Option<ClusterSeat>,
    /// Startup barrier. The first worker releases it when clients may be accepted.
    pub(crate) ready: Ready,
    /// The rate limiter state that all workers share, if limits are configured.
    pub(crate) limits: Option<Arc<admission::Shared>>,
    /// The worker's metrics.
    pub(crate) metrics: Arc<FrontMetrics>,
    /// Destination of the worker's usage counts.
    pub(crate) totals: Arc<Totals>,
    /// Client for usage queries.
    pub(crate) asker: Asker,
    /// Renders the `/metrics` page.
    pub(crate) scrape: Arc<dyn Fn() -> String + Send + Sync>,
    /// Health of the node.
    pub(crate) health: Health,
    /// The current shutdown phase. The worker exits when the sender is dropped.
    pub(crate) phase: watch::Receiver<Phase>,
}

/// Runs a worker until the process shuts it down.
///
/// # Errors
/// Fails if the runtime cannot be created or the listener cannot be registered with it.
pub(crate) fn run(seed: Seed, settings: &Settings) -> std::io::Result<()> {
    let affinity = settings.pin_threads.then(Affinity::current).flatten();
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        // Threads for blocking work must not compete for this thread's CPU.
        .on_thread_start(move || affinity.iter().for_each(Affinity::restore))
        .build_local(LocalOptions::default())?;
    runtime.block_on(serve(seed, settings, affinity))
}

async fn serve(seed: Seed, settings: &Settings, affinity: Option<Affinity>) -> std::io::Result<()> {
    let Seed {
        listener,
        tls,
        shards,
        port,
        router,
        gate,
        cluster,
        ready,
        limits,
        metrics,
        totals,
        asker,
        scrape,
        health,
        mut phase,
    } = seed;
    for shard in shards {
        let running = shard.begin().map_err(|error| std::io::Error::other(error.to_string()))?;
        vital("shard", host::run(running));
    }
    if let Some(affinity) = affinity {
        affinity.pin(port.front().into());
    }
    let listener = TcpListener::from_std(listener)?;
    let links = cluster.as_ref().map(|seat| Links::new(seat.peers.clone())).transpose()?.map(Rc::new);
    let (is_first, stored) = (ready.is_first(), Arc::clone(&totals));
    let ledger = Ledger::new(settings.front_bytes_max.as_usize(), Arc::clone(&metrics));
    let services = Rc::new(Services::new().await.map_err(std::io::Error::other)?);
    let front = Rc::new(Front {
        catch_up_rate: CatchUpRate::new(settings.catch_up_rate.0),
        open_metrics: settings.opens_metrics(),
        doorway: Doorway::new(
            gate.is_required(),
            settings.listen.ip().is_loopback(),
            !settings.no_cors,
            settings.cors_origin.clone(),
        ),
        back: Back {
            store: Store::new(port, links.clone(), &router),
            router,
            gate,
            location: settings.location.as_str().into(),
            storage_classes: settings.storage_classes().into(),
            meters: FrontMeters::new(totals),
            asker: NodesAsker::new(asker, cluster.as_ref().map(|seat| seat.peers.clone())),
            lease_waits: Waits::default(),
            ending: Ending::new(),
        },
        scrape,
        health: health.clone(),
        caught_up: CaughtUpCheck::default(),
        watch: Rc::new(Watch::new(ledger, Arc::clone(&metrics))),
        sessions: Rc::new(Sessions::new(settings.sessions_max, Arc::clone(&metrics))),
        limits: Limits::new(limits, Arc::clone(&metrics)),
        metrics,
    });
    let store = front.back.store.clone();
    vital("shard reply pump", async move { store.pump().await });
    if let (Some(seat), Some(links)) = (cluster, links) {
        if is_first {
            start_monitoring(&front, seat.peers.clone());
        }
        vital("gRPC health status", report_grpc_health(Rc::clone(&front), Rc::clone(&services)));
        begin_cluster(&front, seat, links, health, is_first)?;
    }
    let sweeping = Rc::clone(&front);
    vital("timeout scan", async move {
        let sessions = Rc::clone(&sweeping.sessions);
        let watch = Rc::clone(&sweeping.watch);
        let metering = Rc::clone(&sweeping);
        let mut fill = is_first.then(FillWatch::default);
        let every_second = move |now: u32| {
            metering.back.meters.tick(now);
            sessions.wake_expired(now_ms());
            if let Some(fill) = &mut fill {
                fill.look(now, &metering.health.shards()).iter().for_each(|line| tracing::warn!("{line}"));
            }
            if now.is_multiple_of(SESSIONS_SWEEP_SECS) {
                sessions.sweep(&watch, now);
            }
        };
        sweeping.watch.sweep(every_second).await;
    });
    let watch = Rc::clone(&front.watch);
    vital("memory eviction", async move { watch.relieve().await });
    let watch = Rc::clone(&front.watch);
    vital("send scheduler", async move { watch.send_turns.keep().await });
    watch_tokens(&front);
    // In a cluster, startup may wait for other nodes. A shutdown during that wait follows the normal path.
    let mut stopped = phase.clone();
    let goes_on = tokio::select! {
        biased;
        _ = stopped.changed() => true,
        is_ready = ready.pass(&front.back.store, &front.back.gate, &front.back.router) => is_ready,
    };
    if !goes_on {
        return Ok(());
    }
    if is_first {
        if let Some(notice) = clock::notice(SystemTime::now()) {
            tracing::warn!("{notice}");
        }
        let (store, router) = (front.back.store.clone(), front.back.router.clone());
        vital("storage usage recorder", storage::record_hours(store, router, stored));
        let front = Rc::clone(&front);
        if !front.back.store.classes().is_empty() {
            vital(
                "claim cleanup",
                async move { front.back.sweep_claims(|| !front.health.classes().is_empty()).await },
            );
        }
    }
    let (closed, port_closed) = tokio::sync::oneshot::channel();
    let door = Door::new(&front, Rc::clone(&services), tls, settings);
    vital("accept", async move {
        door.accept(listener).await;
        let _ = closed.send(());
        std::future::pending().await
    });
    while phase.changed().await.is_ok() {
        let next = *phase.borrow_and_update();
        if next > front.back.ending.phase() {
            front.enter(next);
            services.wake_all();
            services.set_serving(false).await;
        }
    }
    if front.back.ending.phase() == Phase::Closing {
        let left = async {
            // The task that owns the sender never exits.
            let _ = port_closed.await;
            front.watch.emptied().await;
        };
        if tokio::time::timeout(CLOSE_TIME_MAX, left).await.is_err() {
            tracing::info!(
                connections = front.watch.len(),
                "shutdown timeout expired; closing the remaining client connections"
            );
        }
    }
    front.back.meters.hand_over();
    Ok(())
}

/// Connects to the other nodes and starts accepting their connections.
fn begin_cluster(
    front: &Rc<Front>,
    seat: ClusterSeat,
    links: Rc<Links>,
    health: Health,
    is_first: bool,
) -> std::io::Result<()> {
    let (store, router) = (front.back.store.clone(), front.back.router.clone());
    let door = PeerDoor::new(seat.peers, store.clone(), router.clone(), health, front.back.asker.here().clone());
    let door = Rc::new(door);
    if !seat.unsettled.is_empty() {
        tokio::task::spawn_local(Rc::clone(&door).settle(seat.unsettled));
    }
    if is_first {
        tokio::task::spawn_local(cluster::grow(Rc::clone(&door)));
        tokio::task::spawn_local(cluster::restart_on_lost_state(Rc::clone(&door)));
        tokio::task::spawn_local(cluster::watch_tiers(Rc::clone(&door)));
        vital("peer handshakes", Rc::clone(&links).greet());
        let front = Rc::clone(front);
        vital("metadata refresh", async move { front.back.hear_news().await });
    }
    let listener = TcpListener::from_std(seat.listener)?;
    vital("peer connections", links.keep(move |token, outcome| store.settle(&router, token, outcome)));
    vital("peer listener", door.accept(listener));
    Ok(())
}

/// Starts the readiness probes and the event log of a cluster node.
fn start_monitoring(front: &Rc<Front>, peers: Peers) {
    let leaders = Arc::clone(&peers.leaders);
    let (health, store, router) = (front.health.clone(), front.back.store.clone(), front.back.router.clone());
    vital("readiness probes", async move { health.readiness.probe_groups(&store, &router, &peers).await });
    let health = front.health.clone();
    vital("event log", async move { events::log_events(&leaders, &health).await });
}

/// Keeps the status of the gRPC health service equal to that of `/readyz`.
async fn report_grpc_health(front: Rc<Front>, services: Rc<Services>) {
    let mut was_serving = true;
    loop {
        let is_serving = front.back.ending.phase() == Phase::Serving && front.health.readiness.check().is_ok();
        if is_serving != was_serving {
            services.set_serving(is_serving).await;
            was_serving = is_serving;
        }
        tokio::time::sleep(GRPC_HEALTH_INTERVAL).await;
    }
}

/// Wakes all sessions when a token is removed, so that the sessions of that token end.
fn watch_tokens(front: &Rc<Front>) {
    let gone = Arc::new(tokio::sync::Notify::new());
    let sessions = Rc::clone(&front.sessions);
    front.back.gate.tokens().subscribe({
        let gone = Arc::clone(&gone);
        move || gone.notify_one()
    });
    vital("token revocation watcher", async move {
        loop {
            gone.notified().await;
            sessions.wake_all();
        }
    });
}

/// Spawns a task that the worker cannot run without. If the task returns or panics, the process exits.
fn vital(name: &'static str, future: impl Future<Output = ()> + 'static) {
    tokio::task::spawn_local(async move {
        let mut future = pin!(future);
        std::future::poll_fn(|cx| {
            catch_unwind(AssertUnwindSafe(|| future.as_mut().poll(cx))).unwrap_or(std::task::Poll::Ready(()))
        })
        .await;
        tracing::error!(task = name, "essential worker task stopped; exiting");
        crate::log::exit(EXIT_FRONT);
    });
}

/// Time for connections to finish after the listener closes. The remaining ones are then dropped.
const CLOSE_TIME_MAX: Duration = Duration::from_millis(1500);
/// Time between updates of the gRPC health status.
const GRPC_HEALTH_INTERVAL: Duration = Duration::from_millis(250);
/// Interval between scans for sessions whose clients have stopped reading, in seconds.
const SESSIONS_SWEEP_SECS: u32 = 5;
