//! The task that drives this node's [`Agent`], and the task that caches the cluster map.
//!
//! The agent makes all decisions. Its task polls it after every change of the map or of a replica, and otherwise once
//! a second, for the heartbeat. See docs/contributors/design/placement.md#the-control-plane.

use std::cell::RefCell;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use engine::event::Op;
use futures_util::{StreamExt as _, stream};
use model::NodeId;
use node::usage::transfer::UsageTransfer;
use node::worker::Worker;
use peers::Peers;
use peers::cluster_file::cache_of;
use replication::control::{Agent, AgentAction, ClusterMap, ClusterRequest, ClusterResponse, NodeFacts, Now, Removal};
use telemetry::task;
use telemetry::{clock, process};
use tokio::sync::{Notify, watch};
use tokio::task::{JoinHandle, spawn_blocking};
use tokio::time::{Instant, sleep, sleep_until};

use crate::member::agent_drives::AgentDrives;
use crate::member::recover::execute_order;
use crate::startup::returning::removal_message;
use crate::startup::seeds::Seeds;

/// The agent, with the means to execute its actions.
pub(crate) struct AgentTask {
    agent: RefCell<Agent>,
    drives: AgentDrives,
    worker: Rc<Worker>,
    peers: Peers,
    seeds: Arc<Seeds>,
    transfer: Rc<UsageTransfer>,
    changed: Arc<Notify>,
    started_at: Instant,
    /// The latest request to the controller.
    request: RefCell<Option<JoinHandle<()>>>,
    /// The latest fetch of the map from the seeds.
    fetch: RefCell<Option<JoinHandle<()>>>,
    /// The latest problem that was logged, so that it is not logged every second.
    last_problem: RefCell<String>,
}

impl AgentTask {
    /// Runs the agent of the node with these facts. Never returns.
    pub(crate) async fn run(
        worker: Rc<Worker>,
        peers: Peers,
        seeds: Arc<Seeds>,
        transfer: Rc<UsageTransfer>,
        facts: NodeFacts,
        drives: AgentDrives,
    ) {
        execute_order(&peers, &worker.services.shard_client, facts.intact_store()).await;
        let changed = Arc::new(Notify::new());
        let on_map = Arc::clone(&changed);
        let on_replicas = Arc::clone(&changed);
        peers.directory.subscribe(move || on_map.notify_one());
        peers.leaders.subscribe(move || on_replicas.notify_one());
        let task = Rc::new(Self {
            agent: RefCell::new(Agent::new(facts)),
            drives,
            worker,
            peers,
            seeds,
            transfer,
            changed,
            started_at: Instant::now(),
            request: RefCell::default(),
            fetch: RefCell::default(),
            last_problem: RefCell::default(),
        });
        loop {
            let polled_at = Instant::now();
            task.poll().await;
            // Changes come in bursts, and this worker also serves clients.
            sleep((polled_at.elapsed() * PAUSE_FACTOR).clamp(PAUSE_MIN, PAUSE_MAX)).await;
            let deadline = task.started_at + Duration::from_millis(task.agent.borrow().deadline_ms());
            tokio::select! {
                () = task.changed.notified() => {}
                () = sleep_until(deadline) => {}
            }
        }
    }

    /// Polls the agent and executes its actions. Does not return after one that ends the process.
    async fn poll(self: &Rc<Self>) {
        // The handshake misses a copy that is only seconds old, but a leader's heartbeat reveals it
        // (docs/contributors/design/peers.md#stale-directories-and-clocks).
        if self.worker.health.shards().iter().any(|shard| shard.groups.has_lost_state) {
            return self.restart_in_new_epoch(0, "entries that this node acknowledged are missing").await;
        }
        let mut shards = self.peers.leaders.shard_replicas();
        self.drives.describe(&mut shards, &self.worker.health);
        let actions = self.agent.borrow_mut().poll(self.now(), &self.peers.map(), &shards);
        for action in actions {
            match action {
                AgentAction::Send { id, request } => {
                    let earlier = self
                        .request
                        .replace(Some(task::spawn("controller request", Rc::clone(self).send(id, request))));
                    earlier.iter().for_each(JoinHandle::abort);
                }
                AgentAction::Command(shard, command) => {
                    drop(self.worker.services.shard_client.send_local(None, shard, Op::Replica(Box::new(command))));
                }
                AgentAction::FetchMap(node) => drop(task::spawn("cluster map fetch", Rc::clone(self).fetch_map(node))),
                AgentAction::MoveToEpoch(epoch) => {
                    self.restart_in_new_epoch(epoch, "the cluster knows a later state of this node").await;
                }
                AgentAction::RecordEpoch(epoch) => self.record_epoch(epoch).await,
                AgentAction::Removed(removal) => self.stop(removal).await,
            }
        }
        if self.agent.borrow().are_offline_drives_unused() {
            self.drives.release(&shards).await;
        }
    }

    async fn record_epoch(&self, epoch: u64) {
        let file = Arc::clone(&self.peers.file);
        let written = spawn_blocking(move || file.record_epoch(epoch)).await.map_err(std::io::Error::from);
        match written.and_then(|written| written) {
            Ok(()) => {
                self.agent.borrow_mut().on_epoch_recorded(epoch);
                self.changed.notify_one();
            }
            Err(error) if self.is_new_problem(error.to_string()) => {
                tracing::error!(%error, "failed to write cluster.toml; this node takes no new replicas until it can");
            }
            Err(_) => {}
        }
    }

    async fn send(self: Rc<Self>, id: u64, mut request: ClusterRequest) {
        // The controller removes only an empty node, and usage counts that no other node has yet count as a replica.
        if let ClusterRequest::Heartbeat(heartbeat) = &mut request {
            heartbeat.replicas_count += usize::from(self.transfer.delays_removal(&self.peers));
        }
        let response = self.worker.services.cluster_request(request).await.ok();
        if let Some(ClusterResponse::Refused(refusal)) = &response
            && !refusal.is_transient()
            && self.is_new_problem(refusal.to_string())
        {
            tracing::warn!(reason = %refusal, "the controller refused this node's heartbeat");
        }
        self.agent.borrow_mut().on_response(self.now(), id, response.as_ref());
        self.changed.notify_one();
    }

    /// Fetches the map from a peer. If that fails, it tries the seeds, because the peers may be gone or have moved.
    async fn fetch_map(self: Rc<Self>, node: NodeId) {
        let is_asking_seeds = || self.fetch.borrow().as_ref().is_some_and(|fetch| !fetch.is_finished());
        if self.peers.fetch_map(node).await.is_err() && !is_asking_seeds() {
            self.fetch.replace(Some(task::spawn("cluster map fetch", Rc::clone(&self).fetch_map_from_seeds())));
        }
    }

    /// Queries every seed. If several members have new addresses, no map has those until the members find each other.
    async fn fetch_map_from_seeds(self: Rc<Self>) {
        let seeds = stream::iter(&self.seeds.addresses);
        seeds.for_each_concurrent(SEED_FETCHES_MAX, |address| self.fetch_map_from_seed(address)).await;
    }

    async fn fetch_map_from_seed(&self, address: &str) {
        let known = self.peers.map();
        let Ok(status) = self.seeds.fetch_status(address, Some(known.digest()), &known).await else { return };
        if status.id != self.peers.me
            && status.cluster.is_some()
            && let Err(error) = self.peers.merge_map(&status)
            && self.is_new_problem(error.to_string())
        {
            tracing::warn!(%address, %error, "a node in --join belongs to another cluster");
        }
    }

    async fn restart_in_new_epoch(&self, epoch_min: u64, reason: &str) {
        tracing::error!(reason, "stale data directory; restarting to replace this node's replicas");
        loop {
            let file = Arc::clone(&self.peers.file);
            let written = spawn_blocking(move || file.advance_epoch(epoch_min)).await.map_err(std::io::Error::from);
            match written.and_then(|written| written).and_then(|()| process::request_restart()) {
                Ok(()) => return std::future::pending().await,
                Err(error) => tracing::error!(%error, "failed to restart in a new epoch; retrying"),
            }
            sleep(RETRY_INTERVAL).await;
        }
    }

    async fn stop(&self, removal: Removal) {
        // With the tombstone in the cache, the next start stops before it opens the log.
        write_cache(&self.peers, &self.peers.map()).await;
        let node = &self.peers.address;
        let detail = removal_message(removal);
        tracing::warn!(%node, detail, "node was removed from the cluster; stopping");
        if let Err(error) = process::request_stop() {
            tracing::error!(%error, "failed to stop; stop the server manually");
        }
        std::future::pending().await
    }

    fn is_new_problem(&self, problem: String) -> bool {
        self.last_problem.replace(problem.clone()) != problem
    }

    fn now(&self) -> Now {
        let mono_ms = u64::try_from(self.started_at.elapsed().as_millis()).unwrap_or(u64::MAX);
        Now { mono_ms, wall_ms: clock::now_ms() }
    }
}

/// Keeps the map in `cluster.toml` current. Never returns.
///
/// The initial map is never written, because it follows from the initial members.
pub(crate) async fn cache_map(peers: Peers, mut changes: watch::Receiver<()>) {
    let mut cached = peers.file.contents().map;
    loop {
        changes.mark_unchanged();
        let map = peers.map();
        if map.digest() == peers.initial_digest || cached.as_ref().is_some_and(|cached| !map.outdates_cache(cached)) {
            changes.changed().await.expect("the directory owns the sender");
        } else if write_cache(&peers, &map).await {
            cached = Some(map);
        } else {
            sleep(RETRY_INTERVAL).await;
        }
    }
}

/// Merges `map` into the cache, and returns whether that succeeded.
async fn write_cache(peers: &Peers, map: &ClusterMap) -> bool {
    let file = Arc::clone(&peers.file);
    let cache = cache_of(map);
    let written = spawn_blocking(move || file.update(|file| file.map.get_or_insert_default().merge(&cache))).await;
    let written = written.map_err(std::io::Error::from).and_then(|written| written);
    written.inspect_err(|error| tracing::warn!(%error, "failed to cache the cluster map in cluster.toml")).is_ok()
}

/// The pause after a poll is this many times the poll's duration, within the next two bounds.
const PAUSE_FACTOR: u32 = 4;
const PAUSE_MIN: Duration = Duration::from_millis(1);
const PAUSE_MAX: Duration = Duration::from_millis(50);
/// The number of seeds that are queried at a time.
const SEED_FETCHES_MAX: usize = 4;
/// The pause after a failed write of `cluster.toml`.
const RETRY_INTERVAL: Duration = Duration::from_secs(5);
