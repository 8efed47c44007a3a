//! Cluster simulation: several nodes, each with a replica of every group, on a network that drops, duplicates, delays
//! and partitions messages.
//!
//! The single-node simulation checks the invariants of one log. This one checks the invariants of the cluster:
//!
//! - each term of a group has at most one leader;
//! - an acknowledged append is on a quorum of disks, at the acknowledged position, in extents that recovery would find;
//! - replicas that have applied the same entry have the same state;
//! - non-overlapping appends keep their real-time order, and a rejected append is never stored;
//! - deleted streams and basins leave nothing behind;
//! - sessions, leases, access tokens and readers keep their guarantees across leader changes;
//! - a trim frees space again after one or all logs were full;
//! - after faults end, every group serves again and every acknowledged record can be read.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use bytes::Bytes;
use coordinators::consumer_groups::GroupConfig;
use engine::event::{
    Effect, Effects, Event, GroupMessage, LeadershipCommand, Now, Op, PeerMessage, Reply, Request, TierDone, TierJob,
};
use engine::grants::Ledger;
use engine::log::{Geometry, SegmentNo};
use engine::shard::{Shard, ShardConfig};
use model::placement::Placement;
use model::{BasinId, GroupId, Routes, TokenId};
use replication::{PeerFilter, ReplicaConfig, ReplicaId};

use crate::bucket::{Bucket, slow_down_error};
use crate::cluster::clients::{CLIENTS, RequestContext, STREAMS, StreamOutcomes};
use crate::cluster::disk_full::LogFiller;
use crate::cluster::durable_log::DurableLog;
use crate::cluster::forwarded::ForwardedAppend;
use crate::cluster::grow::Growth;
use crate::cluster::leases::{FenceContext, LeaseClient, PendingLeaseOp};
use crate::cluster::lifecycle::StreamChurner;
use crate::cluster::operator::Operator;
use crate::cluster::readers::TailingReader;
use crate::cluster::sessions::ClusterSession;
use crate::cluster::tokens::{PendingTokenOp, TokenHistory};
use crate::cluster::trace::TraceFile;
use crate::disk::{Disk, DiskJob, DiskJobId, TearMode};
use crate::kafka::consumer_group::SESSION_TIMEOUT_MS;
use crate::kafka::{Call, Connection, KafkaCounts, KafkaWorkload};
use crate::payload::Attempt;
use crate::rng::Rng;
use crate::violation::{ScenarioViolation, violation};

mod backups;
mod clients;
mod corruption;
mod disk_full;
mod durable_log;
mod finish;
mod forwarded;
mod grow;
mod kafka;
pub(crate) mod lasting;
mod leases;
mod lifecycle;
mod membership;
pub(crate) mod multi_shard;
pub(crate) mod operator;
mod readers;
mod replace;
mod resize;
pub(crate) mod seeds;
mod sessions;
pub(crate) mod stalled_group;
mod tokens;
pub(crate) mod trace;

pub(crate) use self::seeds::{SeedRange, run_seeds};

/// One shard of a process. Except in [`multi_shard`] runs, it is the only one and has a replica of each group.
struct ClusterNode {
    config: ShardConfig,
    shard: Option<Shard>,
    disk: Disk,
    /// The appends that are durable on `disk`.
    durable_log: DurableLog,
    /// Replica ID and contents of the disk that this node lost, if any. It counted toward quorums until then.
    lost_disk: Option<(ReplicaId, DurableLog)>,
    /// True if a flipped bit in the log affects recovery.
    is_corrupt: bool,
    /// Segment, offset and resulting byte of each bit flip.
    bit_flips: Vec<(SegmentNo, usize, u8)>,
    /// True if the node is currently a cluster member.
    is_member: bool,
    incarnation: u32,
    /// Requests that were sent to the node and are not yet delivered.
    lane: VecDeque<Request>,
    /// The voters that the node started with. It may have recorded a newer configuration since.
    active_voters: ReplicaConfig,
    /// The number of the configuration in `config`.
    configuration_number: u32,
    filter: PeerFilter,
    is_burst_scheduled: bool,
    timer_us: Option<u64>,
    paused_until_us: u64,
    slow_until_us: u64,
    /// New disk allocations fail until this time.
    full_until_us: u64,
    /// Offset of the node's wall clock, in milliseconds.
    wall_offset_ms: u64,
    /// Offset of the node's monotonic clock, in microseconds. It differs in each incarnation.
    mono_offset_us: u64,
    /// Access tokens as published to the node's workers.
    tokens: BTreeSet<TokenId>,
    /// The keyed rows of the metadata group, as published to the node's workers.
    published_rows: BTreeMap<Bytes, Bytes>,
    /// Applied index of each group at the last check.
    applied: BTreeMap<GroupId, u64>,
    /// Number of snapshots installed in this incarnation.
    snapshots_installed: u64,
    /// The grants of a process with several shards. Only its first shard has them.
    ledger: Option<Ledger>,
    /// The earliest time at which the shard renews its grant.
    renewal_us: u64,
}

/// A scheduled event of the cluster simulation.
enum ClusterEvent {
    Event(Box<Event>),
    /// The node receives its next queued request.
    Request,
    IoComplete(DiskJobId),
    Timer(u64),
    Burst,
    Restart,
    /// The node exits after an earlier stop request.
    Stop,
    PeerMessage {
        from: ReplicaId,
        group: GroupId,
        message: Bytes,
        frames: Bytes,
    },
    Act(Actor),
    Fault,
    Grow,
    Resize,
    Operate,
}

/// A simulated client that acts periodically, with its index among the clients of its kind.
#[derive(Debug, Clone, Copy)]
enum Actor {
    Client(usize),
    Session(usize),
    LeaseClient(usize),
    Reader(usize),
    /// Issues and revokes access tokens.
    TokenIssuer,
    /// Creates and deletes streams.
    StreamChurner,
    /// Fills the logs and then trims them.
    LogFiller,
    /// All Kafka clients.
    Kafka,
}

/// A request that awaits its reply.
#[derive(Debug)]
enum PendingClusterRequest {
    /// A unary append.
    Append(RequestContext),
    /// An append that is an input of a session.
    Input(RequestContext),
    /// A query for the outcome of a forwarded append. The flag is true for a session input.
    OutcomeQuery(RequestContext, Attempt, bool),
    /// An append with the fencing token of a lease.
    Fenced(RequestContext, FenceContext),
    /// A lease request.
    Lease(PendingLeaseOp),
    /// A read or follow request.
    Read(RequestContext),
    /// An access token request.
    Token(PendingTokenOp),
    /// A check-tail request.
    Tail(RequestContext),
    /// A request of a Kafka client.
    Kafka(Call),
}

struct Cluster {
    rng: Rng,
    now_us: u64,
    queue: BTreeMap<(u64, u64), (usize, u32, ClusterEvent)>,
    last_event_id: u64,
    nodes: Vec<ClusterNode>,
    /// Time until which each directed connection is partitioned.
    partitions: BTreeMap<(usize, usize), u64>,
    /// The messages of one group that are lost.
    isolation: Option<stalled_group::Isolation>,
    /// The nodes that cannot use their buckets.
    outages: BTreeMap<usize, lasting::Outage>,
    has_faults: bool,
    /// The node whose log has corruption that may still be undetected.
    corrupt_node: Option<usize>,
    growth: Growth,
    operator: Option<Operator>,
    routes: Routes,
    basin: Option<BasinId>,
    pending: BTreeMap<u64, PendingClusterRequest>,
    /// Appends that were forwarded through another node.
    forwarded: BTreeMap<Attempt, ForwardedAppend>,
    /// The node that each client believes to be the leader.
    clients: Vec<usize>,
    sessions: Vec<ClusterSession>,
    lease_clients: Vec<LeaseClient>,
    readers: Vec<TailingReader>,
    tokens: TokenHistory,
    churner: StreamChurner,
    log_filler: Option<LogFiller>,
    /// True if the run has Kafka clients. `kafka` holds them once their topic exists.
    has_kafka: bool,
    kafka: Option<KafkaWorkload>,
    /// The node of each recent connection of a Kafka client, oldest first.
    kafka_connections: VecDeque<(Connection, usize)>,
    streams: Vec<StreamOutcomes>,
    leaders: BTreeMap<(GroupId, u64), usize>,
    digests: BTreeMap<(GroupId, u64), u32>,
    last_token: u64,
    counts: ClusterCounts,
    replies: BTreeMap<u64, Reply>,
    /// The bucket that all nodes share.
    tier: Bucket,
    trace: Option<TraceFile>,
}

/// Statistics of one run.
#[derive(Debug, Clone, Copy, Default)]
struct ClusterCounts {
    acks: u64,
    rejections: u64,
    /// Number of leases granted.
    leases: u64,
    /// Number of times that a session resumed on another node.
    resumed: u64,
    /// Number of outcome queries for forwarded appends. `outcomes_resolved` counts those with a definite result.
    outcome_queries: u64,
    outcomes_resolved: u64,
    kills: u64,
    partitions: u64,
    pauses: u64,
    messages: u64,
    terms: u64,
    /// Number of snapshots installed.
    snapshots: u64,
    /// Number of nodes that lost their disk and rejoined under a new ID.
    replaced: u64,
    /// Membership commands that stopped after some nodes had recorded their step.
    steps_interrupted: u64,
    backups_restored: u64,
    /// Number of log corruptions injected.
    corruptions: u64,
    /// Number of chunks stored in the tier.
    chunks: u64,
    tier_reads: u64,
    /// Number of objects deleted from the tier.
    deleted: u64,
    /// Number of chunk merges.
    merged: u64,
    kafka: KafkaCounts,
}

impl Cluster {
    fn new(seed: u64, nodes_count: u16, has_tier: bool) -> Self {
        let mut rng = Rng::new(seed ^ 0x0c1a_5713);
        let routes = Routes::for_single_node(Placement { groups_count: 2, shards_count: 1 });
        let all: Vec<_> = (1..=u64::from(nodes_count)).map(ReplicaId).collect();
        let checkpoint_log_bytes = rng.pick(&[1 << 20, NEVER, NEVER]);
        let cache_bytes_max = rng.pick(&[64 << 10, 1 << 20, 64 << 20]);
        let entries_kept = rng.pick(&[3, 50, 500, 5000]);
        let base_config = small_shard(routes.clone(), has_tier);
        let segment_bytes = base_config.segment_bytes;
        let node = |me: ReplicaId| ClusterNode {
            config: ShardConfig {
                voters: ReplicaConfig { retained_entries_max: entries_kept, ..ReplicaConfig::new(me, all.clone()) },
                directory_id: u128::from(me.0),
                cache_bytes_max,
                checkpoint_log_bytes,
                ..base_config.clone()
            },
            shard: None,
            disk: Disk::new(segment_bytes),
            durable_log: DurableLog::new(Geometry { segment_bytes }),
            lost_disk: None,
            is_corrupt: false,
            bit_flips: Vec::new(),
            is_member: true,
            incarnation: 0,
            lane: VecDeque::new(),
            active_voters: ReplicaConfig::single_node(),
            configuration_number: 0,
            filter: PeerFilter::new(&operator::configuration(&ReplicaConfig::single_node(), 0)),
            is_burst_scheduled: false,
            timer_us: None,
            paused_until_us: 0,
            slow_until_us: 0,
            full_until_us: 0,
            wall_offset_ms: me.0 * 37,
            mono_offset_us: 0,
            tokens: BTreeSet::new(),
            published_rows: BTreeMap::new(),
            applied: BTreeMap::new(),
            snapshots_installed: 0,
            ledger: None,
            renewal_us: 0,
        };
        Self {
            nodes: all.iter().copied().map(node).collect(),
            clients: (0..CLIENTS).map(|client| client % all.len()).collect(),
            sessions: Vec::new(),
            lease_clients: Vec::new(),
            readers: Vec::new(),
            tokens: TokenHistory::default(),
            churner: StreamChurner::default(),
            log_filler: None,
            has_kafka: false,
            kafka: None,
            kafka_connections: VecDeque::new(),
            streams: (0..STREAMS).map(|_| StreamOutcomes::default()).collect(),
            rng,
            now_us: 1_000_000,
            queue: BTreeMap::new(),
            last_event_id: 0,
            partitions: BTreeMap::new(),
            isolation: None,
            outages: BTreeMap::new(),
            has_faults: true,
            corrupt_node: None,
            growth: Growth::Done,
            operator: None,
            routes,
            basin: None,
            pending: BTreeMap::new(),
            forwarded: BTreeMap::new(),
            leaders: BTreeMap::new(),
            digests: BTreeMap::new(),
            last_token: 0,
            counts: ClusterCounts::default(),
            replies: BTreeMap::new(),
            tier: Bucket::default(),
            trace: None,
        }
    }

    fn schedule(&mut self, after_us: u64, node: usize, scheduled: ClusterEvent) {
        self.last_event_id += 1;
        let incarnation = self.nodes[node].incarnation;
        self.queue.insert((self.now_us + after_us, self.last_event_id), (node, incarnation, scheduled));
    }

    fn now(&self, node: usize) -> Now {
        let ClusterNode { wall_offset_ms, mono_offset_us, .. } = self.nodes[self.process_of(node)];
        Now { mono_us: self.now_us + mono_offset_us, wall_ms: EPOCH_MS + self.now_us / 1000 + wall_offset_ms }
    }

    fn run(&mut self, minutes: u64) -> Result<(), ScenarioViolation> {
        let first = if self.growth == Growth::Alone { 1 } else { self.nodes.len() };
        for node in 0..first {
            self.schedule(1, node, ClusterEvent::Restart);
        }
        self.run_for(2_000_000)?;
        self.create_basin()?;
        self.start_kafka()?;
        self.start_clients();
        self.schedule(1_000_000, 0, ClusterEvent::Fault);
        self.run_for(minutes * 60_000_000)?;
        self.heal_and_verify()
    }

    fn run_for(&mut self, for_us: u64) -> Result<(), ScenarioViolation> {
        let until_us = self.now_us + for_us;
        while let Some(first) = self.queue.first_entry().filter(|first| first.key().0 <= until_us) {
            let ((at_us, _), (node, incarnation, scheduled)) = first.remove_entry();
            self.now_us = at_us;
            self.handle_event(node, incarnation, scheduled)?;
        }
        self.now_us = until_us;
        Ok(())
    }

    fn handle_event(
        &mut self,
        node: usize,
        incarnation: u32,
        scheduled: ClusterEvent,
    ) -> Result<(), ScenarioViolation> {
        match scheduled {
            ClusterEvent::Act(actor) => {
                self.act(actor);
                return Ok(());
            }
            ClusterEvent::Grow => {
                self.grow();
                return Ok(());
            }
            ClusterEvent::Resize => {
                self.resize();
                return Ok(());
            }
            ClusterEvent::Operate => {
                self.operate();
                return Ok(());
            }
            ClusterEvent::Fault => {
                self.inject_fault()?;
                let after_us = self.rng.delay_us(400_000);
                self.schedule(after_us, 0, ClusterEvent::Fault);
                return Ok(());
            }
            ClusterEvent::Restart if self.nodes[node].shard.is_none() && self.nodes[node].is_member => {
                return self.restart_process(node);
            }
            ClusterEvent::Restart => return Ok(()),
            ClusterEvent::Stop if incarnation == self.nodes[node].incarnation && self.nodes[node].shard.is_some() => {
                self.kill(node);
                return Ok(());
            }
            ClusterEvent::Stop => return Ok(()),
            _ if incarnation != self.nodes[node].incarnation
                && !matches!(scheduled, ClusterEvent::PeerMessage { .. }) =>
            {
                return Ok(());
            }
            _ if self.nodes[node].shard.is_none() => return Ok(()),
            // A restarted node rejects connections from nodes that are not in its configuration.
            ClusterEvent::PeerMessage { from, .. } if !self.nodes[node].filter.is_member(from) => return Ok(()),
            _ if self.nodes[node].paused_until_us > self.now_us => {
                let after_us = self.nodes[node].paused_until_us - self.now_us;
                self.schedule(after_us, node, scheduled);
                return Ok(());
            }
            ClusterEvent::Event(_)
            | ClusterEvent::Request
            | ClusterEvent::IoComplete(_)
            | ClusterEvent::Timer(_)
            | ClusterEvent::Burst
            | ClusterEvent::PeerMessage { .. } => {}
        }
        let event = match scheduled {
            ClusterEvent::Event(event) => *event,
            ClusterEvent::Request => match self.nodes[node].lane.pop_front() {
                Some(request) => Event::Request(request),
                None => return Ok(()),
            },
            ClusterEvent::Burst => {
                self.nodes[node].is_burst_scheduled = false;
                Event::BurstEnd
            }
            ClusterEvent::Timer(at_us) if self.nodes[node].timer_us == Some(at_us) => {
                self.nodes[node].timer_us = None;
                Event::Timer
            }
            ClusterEvent::Timer(_) => return Ok(()),
            ClusterEvent::IoComplete(id) => match self.complete_io(node, id) {
                Some(event) => event,
                None => return Ok(()),
            },
            ClusterEvent::PeerMessage { from, group, message, frames } => {
                let message =
                    PeerMessage::decode(&message).map_err(|_| violation!("failed to decode a peer message"))?;
                Event::Peer { from, group, message, frames }
            }
            ClusterEvent::Restart
            | ClusterEvent::Stop
            | ClusterEvent::Act(_)
            | ClusterEvent::Fault
            | ClusterEvent::Grow
            | ClusterEvent::Resize
            | ClusterEvent::Operate => {
                unreachable!("handled above")
            }
        };
        self.step(node, event)
    }

    fn step(&mut self, node: usize, event: Event) -> Result<(), ScenarioViolation> {
        let (now, is_end) = (self.now(node), matches!(event, Event::BurstEnd));
        if !is_end {
            self.trace(node, "receives", &event);
        }
        let mut effects = Effects::default();
        let Some(shard) = self.nodes[node].shard.as_mut() else { return Ok(()) };
        shard.step(now, event, &mut effects);
        // Check only at the end of a burst. One follows every event, and the check costs more than most events.
        if is_end {
            shard.check_invariants();
        }
        let stats = shard.stats();
        if stats.invalid_peer_messages_total > 0 {
            return Err(violation!("node {node} rejected a valid peer message"));
        }
        if stats.groups.has_lost_state && !self.runs_on_old_backup(node) {
            return Err(violation!("node {node} detects lost state, but was not started from a backup"));
        }
        self.counts.snapshots += stats.snapshots_installed_total
            - std::mem::replace(&mut self.nodes[node].snapshots_installed, stats.snapshots_installed_total);
        self.execute(node, effects)?;
        self.check_replicas(node)?;
        if !is_end && !std::mem::replace(&mut self.nodes[node].is_burst_scheduled, true) {
            self.schedule(5, node, ClusterEvent::Burst);
        }
        if is_end { self.renew_grant(node) } else { Ok(()) }
    }

    /// Verifies that each term has one leader, and that replicas have the same state after the same entry.
    fn check_replicas(&mut self, node: usize) -> Result<(), ScenarioViolation> {
        let ClusterNode { shard, applied, .. } = &mut self.nodes[node];
        let Some(shard) = shard else { return Ok(()) };
        for replica in shard.replicas() {
            if replica.is_leader {
                let leader = *self.leaders.entry((replica.group, replica.term)).or_insert_with(|| {
                    self.counts.terms += 1;
                    node
                });
                if leader != node {
                    return Err(violation!("{:?} has two leaders in term {}", replica.group, replica.term));
                }
            }
            let is_same = applied.insert(replica.group, replica.applied_index) == Some(replica.applied_index);
            if is_same || !replica.is_exact {
                continue;
            }
            let digest = shard.digest(replica.group);
            let expected = *self.digests.entry((replica.group, replica.applied_index)).or_insert(digest);
            if expected != digest {
                let (group, index) = (replica.group, replica.applied_index);
                return Err(violation!(
                    "node {node} diverges from the other replicas of {group:?} after entry {index}"
                ));
            }
        }
        Ok(())
    }

    fn execute(&mut self, node: usize, mut effects: Effects) -> Result<(), ScenarioViolation> {
        for effect in effects.drain().collect::<Vec<_>>() {
            self.trace(node, "emits", &effect);
            match DiskJob::from_effect(effect) {
                Ok(DiskJob::Tier(TierJob::UpdateChunks(group, change))) => {
                    self.nodes[node].disk.known_chunks.apply(group, change)
                }
                // All other I/O completes asynchronously.
                Ok(work) => self.start_io(node, work),
                Err(Effect::Reply { to, reply }) => self.on_reply(node, to, reply)?,
                Err(Effect::PublishToken(change)) => self.publish_token(node, change),
                Err(Effect::PublishRows(changes)) => self.publish_rows(node, changes),
                Err(Effect::Pause) => self.schedule(10, node, ClusterEvent::Event(Box::new(Event::Resumed))),
                Err(Effect::SetTimer { at_us }) => {
                    self.nodes[node].timer_us = Some(at_us);
                    let after_us = at_us.saturating_sub(self.now(node).mono_us);
                    self.schedule(after_us, node, ClusterEvent::Timer(at_us));
                }
                Err(Effect::SendGroup { to, message }) => self.broadcast(node, to, &message),
                Err(Effect::SendPeer { to, group, message, frames }) => {
                    self.send(node, to, group, &message, Bytes::from(frames.concat()));
                }
                // Simulated workers do not use published basins or leaders.
                Err(_) => {}
            }
        }
        Ok(())
    }

    /// Sends a group message to all nodes, because a group does not know the leader of another group.
    fn broadcast(&mut self, from: usize, to: GroupId, message: &GroupMessage) {
        for node in 0..self.nodes.len() {
            if self.nodes[node].hosts(to) && !self.is_partitioned(from, node) {
                let after_us = self.rng.between(10, 900);
                self.schedule(
                    after_us,
                    node,
                    ClusterEvent::Event(Box::new(Event::Group { to, message: message.clone() })),
                );
            }
        }
    }

    fn is_partitioned(&self, from: usize, to: usize) -> bool {
        let is_partitioned = |link| self.partitions.get(&link).is_some_and(|until_us| *until_us > self.now_us);
        is_partitioned((from, to)) || is_partitioned((self.process_of(from), self.process_of(to)))
    }

    fn send(&mut self, from: usize, to: ReplicaId, group: GroupId, message: &PeerMessage, frames: Bytes) {
        self.counts.messages += 1;
        let me = self.nodes[from].config.voters.local_id;
        let to = self.nodes.iter().position(|node| node.config.voters.local_id == to && node.hosts(group));
        // A node rejects connections from unknown nodes.
        let is_delivered = |to: &usize| {
            let is_isolated = self.isolation.is_some_and(|isolation| isolation.drops(group, *to));
            !is_isolated && !self.is_partitioned(from, *to) && self.accepts(from, *to)
        };
        let Some(to) = to.filter(is_delivered) else { return };
        let deliveries = if self.has_faults { self.rng.pick(&DELIVERY_COUNTS) } else { 1 };
        for _ in 0..deliveries {
            let is_late = self.has_faults && self.rng.one_in(50);
            let after_us = self.rng.between(100, if is_late { 300_000 } else { 900 });
            let (from, message, frames) = (me, message.encode().into(), frames.clone());
            self.schedule(after_us, to, ClusterEvent::PeerMessage { from, group, message, frames });
        }
    }

    fn start_io(&mut self, node: usize, work: DiskJob) {
        if self.fail_in_outage(node, &work) {
            return;
        }
        let is_slow = self.nodes[node].slow_until_us > self.now_us;
        let may_stall = self.has_faults && self.log_filler.is_some() && !is_slow;
        let base_us = match &work {
            DiskJob::Write { .. } => self.rng.between(60, 260),
            DiskJob::Prepare { .. } | DiskJob::Remove(_) => self.rng.between(1_000, 30_000),
            DiskJob::Read { .. } | DiskJob::ReadTable { .. } => self.rng.between(50, 400),
            // Sometimes slow enough that checkpoints and tables overtake each other, and a crash catches that state.
            DiskJob::Checkpoint(_) | DiskJob::Table(_) if may_stall && self.rng.one_in(20) => self.rng.below(1_000_000),
            DiskJob::Checkpoint(_) | DiskJob::Table(_) => self.rng.between(50, 3_000),
            // A listing is sometimes slow enough to be stale when it completes.
            DiskJob::Tier(TierJob::ListGcCandidates(_)) => self.rng.between(1_000, 5_000_000),
            DiskJob::Tier(_) => self.rng.between(1_000, 100_000),
        };
        let slow = if is_slow { 50 } else { 1 };
        let id = self.nodes[node].disk.submit(work);
        self.schedule(base_us * slow, node, ClusterEvent::IoComplete(id));
    }

    fn complete_io(&mut self, node: usize, id: DiskJobId) -> Option<Event> {
        let (fails, is_filling_logs) = (self.has_faults && self.rng.clone().one_in(10), self.is_filling_logs());
        let ClusterNode { disk, durable_log, full_until_us, .. } = &mut self.nodes[node];
        if *full_until_us > self.now_us
            && let Some(event) = disk.fail_with_no_space(id)
        {
            return Some(event);
        }
        let (work, read) = disk.finish(id)?;
        if let DiskJob::Write { lsn, bytes, .. } = &work {
            durable_log.on_extent_durable(*lsn, bytes);
        }
        if is_filling_logs && let DiskJob::Tier(TierJob::Upload(cut)) = &work {
            return Some(Event::Tier(TierDone::Uploaded(cut.group, Err(slow_down_error()))));
        }
        disk.completion_event(work, read, &mut self.tier, fails.then_some(self.now_us.is_multiple_of(2)))
    }

    fn restart(&mut self, node: usize) -> Result<(), ScenarioViolation> {
        self.nodes[node].mono_offset_us = self.rng.below(3_600_000_000);
        let now = self.now(node);
        self.nodes[node].activate_configuration(self.growth != Growth::Done);
        let (mut machine, mut recovered) = self.nodes[node].recover()?;
        let ClusterNode { config, disk, shard, active_voters, lane, tokens, published_rows, .. } =
            &mut self.nodes[node];
        lane.clear();
        tokens.clear();
        published_rows.clear();
        active_voters.clone_from(&config.voters);
        recovered.replayed.iter().for_each(|segment| disk.sync(*segment));
        if let Some(used) = recovered.checkpoint_repair_source {
            disk.repair_checkpoint(used);
        }
        disk.keep_tables(recovered.new_table_list.take(), &recovered.tables);
        let mut effects = Effects::default();
        machine.start(now, &mut effects);
        machine.check_invariants();
        *shard = Some(machine);
        self.execute(node, effects)?;
        self.check_replicas(node)
    }

    fn kill(&mut self, node: usize) {
        self.counts.kills += 1;
        let tear = self.rng.pick(&TearMode::ALL);
        self.trace(node, "dies", &tear);
        let Self { nodes, rng, .. } = self;
        let dead = &mut nodes[node];
        dead.clear_non_voting_flags();
        dead.disk.crash(tear, rng);
        dead.durable_log.on_crash(&dead.disk);
        dead.shard = None;
        dead.applied.clear();
        dead.snapshots_installed = 0;
        dead.incarnation += 1;
        (dead.is_burst_scheduled, dead.timer_us, dead.paused_until_us) = (false, None, 0);
        self.fail_requests_to(node);
        let down_us = self.rng.between(10_000, 1_500_000);
        self.schedule(down_us, node, ClusterEvent::Restart);
        self.kill_remaining_shards(node);
    }

    fn inject_fault(&mut self) -> Result<(), ScenarioViolation> {
        if !self.has_faults {
            return Ok(());
        }
        let (node, other) = (self.rng.index(self.nodes.len()), self.rng.index(self.nodes.len()));
        let until_us = self.now_us + self.rng.between(10_000, 1_500_000);
        match self.rng.below(16) {
            // An operator's procedures wait until no node lacks data, which these faults would make rare.
            11 | 14 | 15 if self.operator.is_some() => {}
            15 => self.nodes[node].full_until_us = self.now_us + self.rng.between(100_000, 20_000_000),
            11 => self.replace(node),
            14 => self.corrupt_log(node),
            // An operator command that moves leadership.
            12 | 13 if self.nodes[node].shard.is_some() => {
                let (group, to) = (self.target(0).group, self.nodes[other].config.voters.local_id);
                let order = match self.rng.below(3) {
                    0 => LeadershipCommand::Transfer(group, to),
                    is_drained => LeadershipCommand::Drain(is_drained == 1),
                };
                let token = self.next_token(node);
                self.send_request(node, token, Op::Leadership(order));
            }
            0..4 if self.nodes[node].shard.is_some() => self.kill(node),
            4 | 5 => {
                self.counts.partitions += 1;
                for peer in 0..self.nodes.len() {
                    self.partitions.insert((node, peer), until_us);
                    self.partitions.insert((peer, node), until_us);
                }
            }
            10 => {
                self.schedule(until_us - self.now_us, node, ClusterEvent::Stop);
                return self.drain_process(node);
            }
            // A one-way partition.
            6 => drop(self.partitions.insert((node, other), until_us)),
            7 => {
                self.counts.pauses += 1;
                self.nodes[node].paused_until_us = until_us;
            }
            8 => self.nodes[node].slow_until_us = until_us,
            _ => self.nodes[node].wall_offset_ms = self.rng.below(2_000),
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
        checkpoint_log_bytes: NEVER,
        has_tier,
        has_express: has_tier,
        ..ShardConfig::for_tests(routes)
    }
}

fn to_usize(number: u64) -> usize {
    usize::try_from(number).expect("simulated values fit in usize")
}

/// Segment size of a [`small_shard`].
pub(crate) const SEGMENT_BYTES: u64 = 4 << 20;
/// Distribution of the number of times that a message is delivered.
const DELIVERY_COUNTS: [u32; 20] = [1, 1, 1, 1, 1, 1, 1, 1, 1, 1, 1, 1, 1, 1, 1, 1, 1, 1, 0, 2];
/// Checkpoint interval, in log bytes, of nodes that never checkpoint.
const NEVER: u64 = 1 << 40;
const EPOCH_MS: u64 = 1_700_000_000_000;
