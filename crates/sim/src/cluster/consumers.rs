//! Named consumers and unnamed subscriptions (`millrace-sim --consumers`), with the production sessions and reconciler.
//!
//! A writer appends to, trims, deletes and recreates the streams of a separate basin. Consumers are created, paused,
//! moved by seeks and deleted. Their members join, reconnect, fall silent and leave, and have handlers that are
//! slow, fail or crash. With `--kafka`, one more consumer
//! follows the Kafka partitions, which have transaction markers and are compacted.
//!
//! [`history`], [`sharing`], [`handler`] and [`fences`] have the rules for deliveries. The digest of a replica covers its positions. After the
//! faults, each group must have exactly the consumers of the registry, and their lag must reach zero.

mod abandoned_seeks;
mod fences;
mod handler;
mod history;
mod named;
mod reconciler;
mod retained;
mod sessions;
mod sharing;
mod stream_key;
mod writer;

use std::collections::BTreeMap;

use engine::event::{ConsumerAction, ConsumerReply, InstallState, InstalledConsumer, Op, Reply};
use model::config::BasinConfig;
use model::consumer::ConsumerKey;
use model::{BasinId, BasinName, GroupId, Holder};
use registry::{ConsumerState, RegistryRequest};

use self::abandoned_seeks::AbandonedCall;
use self::history::History;
use self::named::{NamedCall, NamedConsumer};
use self::reconciler::{ReconcilerCall, ReconcilerTask};
pub(super) use self::retained::FollowedStream;
use self::sessions::{Session, SessionCall};
use self::stream_key::StreamKey;
use self::writer::AppendCall;
use super::worker::Destination;
use super::{Cluster, ClusterEvent, PendingClusterRequest};
use crate::rng::Rng;
use crate::violation::{ScenarioViolation, violation};

/// The clients and the reconcilers, and what the clients have observed.
pub(super) struct ConsumerWorkload {
    rng: Rng,
    basin: Basin,
    history: History,
    /// The latest known stream of each name that the writer uses, by the index of the name.
    streams: BTreeMap<usize, StreamKey>,
    /// The writer continues briefly after the faults, so that the last sessions have records to deliver.
    writes_until_us: u64,
    /// Consumers and sessions get their numbers from one counter.
    last_number: u64,
    consumers: BTreeMap<u64, NamedConsumer>,
    sessions: BTreeMap<u64, Session>,
    /// The reconciler of each node that considers itself the leader of group 0.
    reconcilers: BTreeMap<usize, ReconcilerTask>,
}

#[derive(Clone)]
struct Basin {
    id: BasinId,
    name: BasinName,
}

/// The context of a request of the workload.
#[derive(Debug)]
pub(super) struct ConsumerCall(Caller);

#[derive(Debug)]
enum Caller {
    Writer(AppendCall),
    Consumer(u64, NamedCall),
    AbandonedSeek(u64, AbandonedCall),
    Session(u64, SessionCall),
    Reconciler(ReconcilerCall),
}

impl Cluster {
    pub(super) fn start_consumers(&mut self, seed: u64) -> Result<(), ScenarioViolation> {
        self.send_with_retries(&Op::registry(RegistryRequest::RaiseFeatureLevel { level: FEATURE_LEVEL }))?;
        let basin = self.ensure_basin("consumer-basin")?;
        let mut workload = ConsumerWorkload {
            rng: Rng::new(seed ^ 0x636f_6e73),
            basin: basin.clone(),
            history: History::default(),
            streams: BTreeMap::new(),
            writes_until_us: 0,
            last_number: 0,
            consumers: BTreeMap::new(),
            sessions: BTreeMap::new(),
            reconcilers: BTreeMap::new(),
        };
        workload.write_idle_streams(self)?;
        workload.add_consumer(basin, true);
        if self.scenario.has_kafka {
            workload.add_consumer(self.ensure_basin(super::kafka::BASIN)?, true);
        }
        self.consumers = Some(Box::new(workload));
        self.schedule(TICK_US, ClusterEvent::ConsumerTick);
        Ok(())
    }

    fn ensure_basin(&mut self, name: &str) -> Result<Basin, ScenarioViolation> {
        let name = BasinName::try_from(name).expect("valid");
        let reply = self.send_with_retries(&Op::EnsureBasin {
            basin: name.clone(),
            config: BasinConfig::default(),
            holder: Holder::ANONYMOUS,
        })?;
        let Reply::Basin(info, _) = reply else { return Err(violation!("unexpected reply to EnsureBasin: {reply:?}")) };
        Ok(Basin { id: info.id, name })
    }

    pub(super) fn tick_consumers(&mut self) -> Result<(), ScenarioViolation> {
        self.with_consumers(|workload, cluster| {
            cluster.schedule(TICK_US, ClusterEvent::ConsumerTick);
            workload.drive_writer(cluster);
            (0..cluster.nodes.len()).for_each(|node| workload.drive_reconciler(cluster, node));
            workload.drive_consumers(cluster)?;
            workload.drive_sessions(cluster)
        })
    }

    pub(super) fn on_consumer_reply(
        &mut self,
        node: usize,
        call: ConsumerCall,
        reply: Reply,
    ) -> Result<(), ScenarioViolation> {
        self.with_consumers(|workload, cluster| match call.0 {
            Caller::Writer(call) => workload.on_append_reply(call, &reply),
            Caller::Consumer(number, call) => workload.on_named_reply(cluster, number, call, reply),
            Caller::AbandonedSeek(number, call) => workload.on_abandoned_reply(cluster, number, call, &reply),
            Caller::Session(number, call) => workload.on_session_reply(cluster, number, call, reply),
            Caller::Reconciler(call) => {
                workload.on_reconciler_reply(cluster, node, call, reply);
                Ok(())
            }
        })
    }

    /// Releases a group from what it has done after an entry. The members of named consumers keep their sessions.
    pub(super) fn rewind_consumers(&mut self, group: GroupId, index: u64) {
        let Some(mut workload) = self.consumers.take() else { return };
        workload.close_sessions(self, |session| session.member().is_none());
        workload.history.rewind(group, |attempts| self.kept_end(attempts, index));
        if group == GroupId::METADATA {
            workload.consumers.values_mut().for_each(NamedConsumer::on_registry_rewound);
        }
        self.consumers = Some(workload);
    }

    /// Ends all sessions after a loss. A group that has kept its quorum after all then delivers the records again whose
    /// cursors the clients have forgotten.
    pub(super) fn close_consumer_sessions(&mut self) {
        let Some(mut workload) = self.consumers.take() else { return };
        workload.close_sessions(self, |_| true);
        self.consumers = Some(workload);
    }

    /// Calls `act` with the workload, if it runs. Requests are only queued, so no reply can arrive meanwhile.
    fn with_consumers(
        &mut self,
        act: impl FnOnce(&mut ConsumerWorkload, &mut Self) -> Result<(), ScenarioViolation>,
    ) -> Result<(), ScenarioViolation> {
        let Some(mut workload) = self.consumers.take() else { return Ok(()) };
        let result = act(&mut workload, self);
        self.consumers = Some(workload);
        result
    }

    fn submit_for(&mut self, node: usize, destination: Destination, caller: Caller, op: Op) {
        let token = self.next_token(node);
        self.pending.insert(token, PendingClusterRequest::Consumer(ConsumerCall(caller)));
        self.submit_to(node, destination, token, op);
    }

    /// Verifies that all consumers and subscriptions catch up once the faults have ended, and then stops them.
    pub(super) fn finish_consumers(&mut self) -> Result<(), ScenarioViolation> {
        let mut until_us = self.now_us + SETTLE_US_MAX;
        let last_retry_us = self.now_us + RETRY_DELAY_US_MAX;
        while let Some(problem) = self.find_unsettled_consumer()? {
            if self.now_us < last_retry_us
                && self.now_us + SETTLE_US_MAX / 2 >= until_us
                && self.has_failing_streams()?
            {
                until_us = self.now_us + SETTLE_US_MAX;
            }
            if self.now_us >= until_us {
                return Err(violation!("after the faults have ended, {problem}"));
            }
            self.run_for(200_000)?;
        }
        if let Some(mut workload) = self.consumers.take() {
            workload.close_sessions(self, |_| true);
            self.followed_streams = workload.into_followed_streams();
        }
        Ok(())
    }

    /// Returns true if a stream may be waiting for its next attempt.
    fn has_failing_streams(&mut self) -> Result<bool, ScenarioViolation> {
        for group in self.routes.data_groups().to_vec() {
            if self.installed_consumers(group)?.iter().any(|consumer| consumer.lag.failing_streams > 0) {
                return Ok(true);
            }
        }
        Ok(false)
    }

    fn installed_consumers(&mut self, group: GroupId) -> Result<Vec<InstalledConsumer>, ScenarioViolation> {
        let reply = self.send_with_retries(&Op::consumer(group, ConsumerAction::List(ConsumerKey::MIN)))?;
        let Reply::Consumer(ConsumerReply::Installed { consumers, .. }) = reply else {
            return Err(violation!("unexpected reply to a listing of consumers: {reply:?}"));
        };
        Ok(consumers)
    }

    fn find_unsettled_consumer(&mut self) -> Result<Option<String>, ScenarioViolation> {
        let Some(workload) = &self.consumers else { return Ok(None) };
        if self.now_us < workload.writes_until_us {
            return Ok(Some("the writer has not stopped".to_owned()));
        } else if let Some(problem) = workload.history.find_undelivered() {
            return Ok(Some(problem));
        }
        // A delayed request can create a consumer again after its deletion. That one has no client.
        let served: Vec<_> = workload.consumers.values().filter_map(NamedConsumer::key).collect();
        let Some(node) = self.leader_of(GroupId::METADATA) else { return Ok(Some("group 0 has no leader".to_owned())) };
        let defined: Vec<_> = self.process(node).registry.all_consumers().cloned().collect();
        if let Some(consumer) = defined.iter().find(|consumer| consumer.state != ConsumerState::Active) {
            return Ok(Some(format!("the reconciler has not finished {consumer:?}")));
        }
        for group in self.routes.data_groups().to_vec() {
            let consumers = self.installed_consumers(group)?;
            let is_settled = |it: &InstalledConsumer| {
                let is_behind = it.lag.streams_behind > 0 || it.lag.records_behind > 0;
                it.state == InstallState::Active && !(is_behind && served.contains(&it.key))
            };
            let are_defined = consumers.iter().map(|it| it.key).eq(defined.iter().map(|it| it.key()));
            if !are_defined || !consumers.iter().all(is_settled) {
                return Ok(Some(format!("{group:?} has {consumers:?}, and the registry has {defined:?}")));
            }
        }
        Ok(None)
    }
}

impl ConsumerWorkload {
    const fn next_number(&mut self) -> u64 {
        self.last_number += 1;
        self.last_number
    }

    fn pick_node(&mut self, cluster: &Cluster) -> Option<usize> {
        Some(self.rng.index(cluster.nodes.len())).filter(|node| cluster.is_running(*node))
    }

    /// Sends a request through a random node. It is lost if that node is down.
    fn submit(&mut self, cluster: &mut Cluster, caller: Caller, op: Op) {
        if let Some(node) = self.pick_node(cluster) {
            cluster.submit_for(node, Destination::Leader, caller, op);
        }
    }
}

/// Nothing needs this level. Raising it is a write that the regression seeds depend on.
const FEATURE_LEVEL: u32 = 3;
/// The prefixes that consumers and subscriptions follow. Every stream name starts with `a` or `b`.
const PREFIXES: [&str; 4] = ["", "", "a", "b"];
const TICK_US: u64 = 5_000;
/// The time in which the clients must catch up. The reconciler lists a group every 10 s.
const SETTLE_US_MAX: u64 = 60_000_000;
/// The longest delay of a failing stream. While one waits, the clients have longer.
const RETRY_DELAY_US_MAX: u64 = 300_000_000;
