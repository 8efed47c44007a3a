//! Cluster simulation: several nodes on a network that drops, duplicates, delays and partitions messages.
//!
//! Each node runs the real shards, agent, routing table and forwarder, and the leader of group 0 runs the real
//! controller. The single-node simulation checks the invariants of one log. This one checks those of the cluster:
//!
//! - consensus and membership follow the rules in [`oracle`];
//! - non-overlapping appends keep their real-time order, and a rejected append is never stored;
//! - deleted streams and basins leave nothing behind;
//! - sessions, writers, leases, access tokens and readers keep their guarantees across leader changes and moves;
//! - so do idempotency keys and epochs (see [`crate::keyed`]);
//! - [`consumers`] and subscriptions receive each stream in order, and miss nothing;
//! - no Standard stream is hidden or loses a record, even through a recovery (see [`classes`]);
//! - no new format appears before an [`upgrade`] is finalized;
//! - a trim frees space again after one or all logs were full;
//! - after faults end, placement [converges](convergence) and every acknowledged record can be read.

use std::collections::{BTreeMap, VecDeque};

use bytes::Bytes;
use coordinators::consumer_groups::GroupConfig;
use engine::driver::DriveId;
use engine::event::{Op, Reply};
use engine::shard::ShardConfig;
use model::placement::Placement;
use model::{BasinId, GroupId, NodeId, NodeLevel, Routes};
use replication::control::{ClusterRequest, Recovery};

use self::backups::BackupStep;
use self::classes::StandardStreams;
use self::clients::{RequestContext, StreamOutcomes};
use self::connections::{Connection, ConnectionEvent};
use self::consumers::{ConsumerCall, ConsumerWorkload, FollowedStream};
use self::copies::CopyStep;
use self::disk_full::LogFiller;
use self::keyed::{KeyedClients, KeyedRequest};
use self::leases::{FenceContext, LeaseClient, PendingLeaseOp};
use self::lifecycle::StreamChurner;
use self::lost_quorum::LossStep;
use self::move_steps::StepTrigger;
use self::network::Delivery;
use self::node::ClusterNode;
use self::oracle::ClusterOracle;
use self::readers::TailingReader;
use self::rewind_task::RewindDriver;
use self::scale::ZoneOutage;
use self::scenario::{Procedure, Scenario};
use self::seeds::ClusterCounts;
use self::sessions::ClusterSession;
use self::shards::ShardEvent;
use self::tokens::{PendingTokenOp, TokenHistory};
use self::trace::TraceFile;
use self::upgrade::Upgrade;
use self::worker::ClientRequest;
use self::writers::{ClusterWriter, WriterRequest};
use crate::bucket::Bucket;
use crate::kafka::consumer_group::SESSION_TIMEOUT_MS;
use crate::kafka::{Call, KafkaWorkload};
use crate::rng::Rng;
use crate::violation::ScenarioViolation;

mod agent;
mod backups;
mod bit_rot;
pub(crate) mod classes;
mod clients;
mod connections;
mod consumers;
mod convergence;
mod copies;
mod corruption;
mod damage;
mod deleted_stream;
mod disk_full;
mod divergence;
mod drive_faults;
mod drives;
mod durable_log;
mod erasure;
mod faults;
mod finish;
mod formats;
mod kafka;
mod keyed;
mod lasting;
mod layout;
mod leases;
mod lifecycle;
mod lost_metadata;
mod lost_quorum;
mod move_steps;
mod network;
mod node;
mod node_level;
mod oracle;
mod procedures;
mod process;
mod races;
mod readers;
mod report;
mod restored_cluster;
mod rewind_task;
mod rewinds;
mod scale;
pub(crate) mod scenario;
mod seeds;
mod sessions;
mod shards;
mod skips;
mod slow_nodes;
mod stalled_group;
#[cfg(feature = "mutations")]
mod tampering;
mod tokens;
pub(crate) mod trace;
mod upgrade;
mod worker;
mod writers;

pub(crate) use self::oracle::CheckInterval;
pub(crate) use self::seeds::{SeedOutcome, SeedRange, run_seeds};

/// A scheduled event of the cluster simulation.
enum ClusterEvent {
    Act(Actor),
    /// The periodic work of the consumers, subscriptions and reconcilers is due.
    ConsumerTick,
    /// The Standard shard and its clients catch up with the cluster.
    StandardTick,
    /// A node starts its process, or tries to join the cluster.
    Start(usize),
    /// A message between two replicas arrives. It can outlive the processes of both.
    Peer(Delivery),
    /// An event of one process, which is lost if the process has ended.
    Node {
        node: usize,
        incarnation: u32,
        event: NodeEvent,
    },
}

/// An event of a running process.
enum NodeEvent {
    Shard(usize, ShardEvent),
    /// The worker takes its next request.
    Request,
    /// The worker receives a request outside the order of its queue.
    LateRequest(Box<ClientRequest>),
    Connection(ConnectionEvent),
    /// The periodic work of the worker, the agent and the drivers is due.
    Tick,
    PollAgent,
    /// A peer has supplied its encoded map.
    MapFetched(Bytes),
    /// The process notices that its directory is stale.
    LostState,
    /// The process notices that a drive has failed.
    DriveFailed(DriveId),
    /// A shard whose drive has failed informs the workers.
    CloseShard(usize),
    /// The epoch that the agent has requested is durable.
    EpochDurable(u64),
    /// These feature levels are durable in the superblock.
    LevelDurable(NodeLevel),
    /// Group 0 has had time for an election since the start of a node that is ordered to recover it.
    DecideMetadataRecovery,
    ForceMetadataRecovery(Box<Recovery>),
    /// The process exits, even if it is paused.
    Stop,
}

/// A participant that acts periodically. A client has its index among the clients of its kind.
#[derive(Debug, Clone, Copy)]
enum Actor {
    Client(usize),
    Session(usize),
    Writer(usize),
    /// All clients that use idempotency keys and epochs.
    Keyed,
    LeaseClient(usize),
    Reader(usize),
    /// Corrupts old records.
    BitRot,
    /// Issues and revokes access tokens.
    TokenIssuer,
    /// Creates and deletes streams.
    StreamChurner,
    /// Fills the logs and then trims them.
    LogFiller,
    /// All Kafka clients.
    Kafka,
    /// Marks the knowledge of the oracles, for a later rewind.
    Marks,
    /// Finalizes the upgrade.
    Finalizer,
    /// Reads pages of a backup.
    BackupReader,
    Faults,
    Operator(Procedure),
}

/// A request that awaits its reply.
#[derive(Debug)]
enum PendingClusterRequest {
    /// A unary append.
    Append(RequestContext),
    /// An append that is an input of a session.
    Input(RequestContext),
    /// An append of an idempotent writer.
    Idempotent(WriterRequest),
    /// An append with the fencing token of a lease.
    Fenced(RequestContext, FenceContext),
    /// A request of the workload of keys and epochs.
    Keyed(KeyedRequest),
    /// A lease request.
    Lease(PendingLeaseOp),
    /// A read or follow request.
    Read(RequestContext),
    /// The query for the index that a follower needs for the read with this token.
    ReadIndex(u64, Box<Op>),
    /// An access token request.
    Token(PendingTokenOp),
    /// A check-tail request.
    Tail(RequestContext),
    /// A request of a Kafka client.
    Kafka(Call, Option<bit_rot::WantedRecord>),
    /// A request of the workload of consumers and subscriptions.
    Consumer(ConsumerCall),
    /// A request of the operator, or of a joining node, to the controller.
    Command(Box<ClusterRequest>),
}

struct Cluster {
    scenario: Scenario,
    rng: Rng,
    now_us: u64,
    /// The events by time and ID. They are boxed, because the map moves its values often.
    queue: BTreeMap<(u64, u64), Box<ClusterEvent>>,
    last_event_id: u64,
    last_token: u64,
    routes: Routes,
    /// The machines. Events and violations name them by their index.
    nodes: Vec<ClusterNode>,
    initial_members: Vec<NodeId>,
    /// True while the only node runs without a peer listener.
    is_standalone: bool,
    /// The time at which agents and operators start to send requests to the controller.
    controller_from_us: u64,
    /// The bucket that all nodes share.
    tier: Bucket,
    /// The open connections for forwarded requests.
    connections: BTreeMap<u64, Connection>,

    has_faults: bool,
    /// Time until which each directed link is partitioned.
    partitions: BTreeMap<(usize, usize), u64>,
    delays: slow_nodes::Delays,
    /// The messages of one group that are lost.
    isolation: Option<stalled_group::Isolation>,
    /// The group that receives no messages from other groups.
    unreachable_group: Option<GroupId>,
    /// The nodes that cannot use their buckets.
    outages: BTreeMap<usize, lasting::Outage>,
    zone_outage: Option<ZoneOutage>,
    /// The node whose log has corruption that may still be undetected.
    corrupt_node: Option<usize>,
    bit_rot: Option<bit_rot::BitRot>,
    /// The earliest time at which another node may lose its state.
    next_loss_us: u64,
    step_trigger: StepTrigger,
    backup: BackupStep,
    loss: LossStep,
    deleted_stream: deleted_stream::DeletedStream,
    copies: CopyStep,
    upgrade: Upgrade,

    basin: Option<BasinId>,
    pending: BTreeMap<u64, PendingClusterRequest>,
    /// The replies to requests that are not in `pending`.
    replies: BTreeMap<u64, Reply>,
    /// The node to which each basic client is connected.
    clients: Vec<usize>,
    sessions: Vec<ClusterSession>,
    writers: Vec<ClusterWriter>,
    keyed: Option<Box<KeyedClients>>,
    lease_clients: Vec<LeaseClient>,
    readers: Vec<TailingReader>,
    tokens: TokenHistory,
    churner: StreamChurner,
    log_filler: Option<LogFiller>,
    /// The Kafka clients, once their topic exists.
    kafka: Option<KafkaWorkload>,
    /// The node of each recent connection of a Kafka client, oldest first.
    kafka_connections: VecDeque<(crate::kafka::Connection, usize)>,
    /// The task of each node that ends transactions after a rewind.
    rewind_drivers: BTreeMap<usize, RewindDriver>,
    consumers: Option<Box<ConsumerWorkload>>,
    standard: Option<Box<StandardStreams>>,
    /// The streams that the consumers have followed, once those have stopped.
    followed_streams: Vec<FollowedStream>,
    streams: Vec<StreamOutcomes>,

    census: erasure::StreamCensus,
    oracle: ClusterOracle,
    check_interval: CheckInterval,
    /// A violation that was found just before a crash, and that ends the run after the current event.
    violation: Option<ScenarioViolation>,
    counts: ClusterCounts,
    /// The latest faults, commands and membership changes, for the report of a violation.
    notes: VecDeque<String>,
    trace: Option<TraceFile>,
}

impl Cluster {
    fn new(seed: u64, scenario: Scenario, check_interval: CheckInterval, trace: Option<TraceFile>) -> Self {
        let mut rng = Rng::new(seed ^ 0x0c1a_5713);
        let level = scenario.initial_level(seed);
        let (nodes, initial_members, map) = node::provision(&scenario, level, &mut rng);
        Self {
            scenario,
            now_us: 1_000_000,
            queue: BTreeMap::new(),
            last_event_id: 0,
            last_token: 0,
            routes: Routes::for_single_node(Placement { groups_count: scenario.groups_count(), shards_count: 1 }),
            is_standalone: initial_members.len() == 1,
            controller_from_us: scenario.controller_from_us(seed, &mut rng),
            tier: Bucket::default(),
            connections: BTreeMap::new(),
            has_faults: true,
            partitions: BTreeMap::new(),
            delays: slow_nodes::Delays::default(),
            isolation: None,
            unreachable_group: None,
            outages: BTreeMap::new(),
            zone_outage: None,
            corrupt_node: None,
            bit_rot: None,
            next_loss_us: 0,
            step_trigger: StepTrigger::new(&mut rng),
            backup: BackupStep::Idle,
            loss: LossStep::Serving,
            deleted_stream: deleted_stream::DeletedStream::Absent,
            copies: CopyStep::Idle,
            upgrade: Upgrade::new(seed, level),
            basin: None,
            pending: BTreeMap::new(),
            replies: BTreeMap::new(),
            clients: vec![0; clients::CLIENTS],
            sessions: Vec::new(),
            writers: Vec::new(),
            keyed: None,
            lease_clients: Vec::new(),
            readers: Vec::new(),
            tokens: TokenHistory::default(),
            churner: StreamChurner::default(),
            log_filler: None,
            kafka: None,
            kafka_connections: VecDeque::new(),
            rewind_drivers: BTreeMap::new(),
            consumers: None,
            standard: None,
            followed_streams: Vec::new(),
            streams: (0..scenario.streams_count()).map(|_| StreamOutcomes::default()).collect(),
            census: erasure::StreamCensus::default(),
            oracle: ClusterOracle::new(&initial_members, map, level),
            check_interval,
            violation: None,
            counts: ClusterCounts::default(),
            notes: VecDeque::new(),
            nodes,
            initial_members,
            rng,
            trace,
        }
    }

    /// Runs all clients under random faults.
    fn run(&mut self, seed: u64) -> Result<(), ScenarioViolation> {
        self.start_bit_rot(seed);
        if self.scenario.has_keys {
            self.limit_keys(seed);
        }
        self.start_initial_members()?;
        self.start_kafka()?;
        if self.scenario.has_consumers {
            self.start_consumers(seed)?;
        }
        self.start_standard_streams(seed)?;
        self.start_clients();
        if self.scenario.has_writers {
            self.start_writers();
        }
        if self.scenario.has_keys {
            self.start_keyed_clients(seed);
        }
        self.start_operator();
        self.start_upgrade();
        self.schedule_actor(Actor::Faults, 1_000_000);
        self.run_for(self.scenario.minutes * 60_000_000)?;
        self.heal_and_verify()
    }

    fn start_initial_members(&mut self) -> Result<(), ScenarioViolation> {
        (0..self.initial_members.len()).for_each(|node| self.power_on(node));
        self.run_for(2_000_000)?;
        self.create_basin()
    }

    /// Returns true if agents and operators may send requests to the controller.
    const fn has_controller(&self) -> bool {
        !self.is_standalone && self.now_us >= self.controller_from_us
    }

    /// Returns all groups, starting with group 0.
    fn groups(&self) -> impl Iterator<Item = GroupId> + use<> {
        (0..=self.scenario.groups_count()).map(GroupId)
    }

    fn schedule(&mut self, after_us: u64, event: ClusterEvent) {
        self.last_event_id += 1;
        self.queue.insert((self.now_us + after_us, self.last_event_id), Box::new(event));
    }

    fn schedule_actor(&mut self, actor: Actor, after_us: u64) {
        self.schedule(after_us, ClusterEvent::Act(actor));
    }

    /// Schedules an event for the current process of a node.
    fn schedule_on(&mut self, node: usize, after_us: u64, event: NodeEvent) {
        let incarnation = self.nodes[node].incarnation;
        self.schedule(after_us, ClusterEvent::Node { node, incarnation, event });
    }

    fn run_for(&mut self, for_us: u64) -> Result<(), ScenarioViolation> {
        let until_us = self.now_us + for_us;
        while let Some(first) = self.queue.first_entry().filter(|first| first.key().0 <= until_us) {
            let ((at_us, _), event) = first.remove_entry();
            self.now_us = at_us;
            match *event {
                ClusterEvent::Act(actor) => self.act(actor),
                ClusterEvent::ConsumerTick => self.tick_consumers()?,
                ClusterEvent::StandardTick => self.tick_standard_streams()?,
                ClusterEvent::Start(node) => self.start(node)?,
                ClusterEvent::Peer(delivery) => self.receive(delivery)?,
                ClusterEvent::Node { node, incarnation, .. } if incarnation != self.nodes[node].incarnation => {}
                ClusterEvent::Node { node, event, .. } => self.on_node_event(node, event)?,
            }
            self.violation.take().map_or(Ok(()), Err)?;
        }
        self.now_us = until_us;
        Ok(())
    }

    fn act(&mut self, actor: Actor) {
        match actor {
            Actor::Client(at) => self.drive_client(at),
            Actor::Session(at) => self.drive_session(at),
            Actor::Writer(at) => self.drive_writer(at),
            Actor::Keyed => self.drive_keyed_clients(),
            Actor::LeaseClient(at) => self.drive_lease_client(at),
            Actor::Reader(at) => self.drive_reader(at),
            Actor::BitRot => self.drive_bit_rot(),
            Actor::TokenIssuer => self.drive_tokens(),
            Actor::StreamChurner => self.drive_churner(),
            Actor::LogFiller => self.drive_log_filler(),
            Actor::Kafka => self.drive_kafka(),
            Actor::Marks => self.drive_marks(),
            Actor::Finalizer => self.drive_finalizer(),
            Actor::BackupReader => self.drive_backup_reader(),
            Actor::Faults => self.drive_faults(),
            Actor::Operator(procedure) => self.drive_operator(procedure),
        }
    }

    fn on_node_event(&mut self, node: usize, event: NodeEvent) -> Result<(), ScenarioViolation> {
        let Some(process) = &self.nodes[node].process else { return Ok(()) };
        let of_shard = if let NodeEvent::Shard(shard, _) = &event { process.shards[*shard].paused_until_us } else { 0 };
        let paused_us = process.paused_until_us.max(of_shard).saturating_sub(self.now_us);
        match event {
            NodeEvent::Stop => self.kill(node),
            event if paused_us > 0 => self.schedule_on(node, paused_us, event),
            NodeEvent::Shard(shard, event) => self.on_shard_event(node, shard, event)?,
            NodeEvent::Request => self.take_request(node)?,
            NodeEvent::LateRequest(request) => self.dispatch(node, *request)?,
            NodeEvent::Connection(event) => self.on_connection_event(node, event)?,
            NodeEvent::Tick => self.tick(node)?,
            NodeEvent::PollAgent => self.poll_agent(node)?,
            NodeEvent::MapFetched(bytes) => self.merge_fetched_map(node, &bytes)?,
            NodeEvent::LostState => self.move_to_next_epoch(node),
            NodeEvent::DriveFailed(drive) => self.fail_drive(node, drive),
            NodeEvent::CloseShard(shard) => self.close_shard(node, shard)?,
            NodeEvent::DecideMetadataRecovery => self.decide_metadata_recovery(node),
            NodeEvent::ForceMetadataRecovery(recovery) => self.force_metadata_recovery(node, *recovery),
            NodeEvent::EpochDurable(epoch) => self.on_epoch_durable(node, epoch),
            NodeEvent::LevelDurable(level) => self.store_level(node, level),
        }
        Ok(())
    }
}

/// Returns the configuration of a single-node shard with segments small enough that a run fills many.
pub(crate) fn small_shard(routes: Routes, has_tier: bool) -> ShardConfig {
    ShardConfig {
        directory_id: 1,
        segment_bytes: SEGMENT_BYTES,
        segments_max: if has_tier { 9 } else { 12 },
        consumer_groups: GroupConfig {
            session_timeout_ms_min: SESSION_TIMEOUT_MS,
            consumer_session_timeout_ms: SESSION_TIMEOUT_MS,
            ..GroupConfig::DEFAULT
        },
        writer_idle_s: writers::IDLE_S,
        checkpoint_log_bytes: NEVER,
        has_tier,
        ..ShardConfig::for_tests(routes)
    }
}

fn to_usize(number: u64) -> usize {
    usize::try_from(number).expect("simulated values fit in usize")
}

/// Segment size of a [`small_shard`].
pub(crate) const SEGMENT_BYTES: u64 = 4 << 20;
/// Checkpoint interval, in log bytes, of nodes that never checkpoint.
const NEVER: u64 = 1 << 40;
