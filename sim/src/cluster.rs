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
use engine::event::{
    Effect, Effects, Event, GroupMessage, LeadOrder, Now, Op, PeerMessage, Reply, Request, TierDone, TierJob,
};
use engine::log::{Geometry, SegmentNo};
use engine::shard::{EXTENT_BYTES_MIN, Shard, ShardConfig};
use model::placement::Placement;
use model::{BasinId, GroupId, Routes, ShardId, TokenId};
use replication::{PeerFilter, ReplicaId, Voters};

use crate::bucket::{Bucket, SLOW_DOWN};
use crate::cluster::clients::{CLIENTS, STREAMS, Sent, Written};
use crate::cluster::flood::Flood;
use crate::cluster::grow::Growth;
use crate::cluster::holds::Holds;
use crate::cluster::leases::{Fence, Wish, Worker};
use crate::cluster::lives::Mayor;
use crate::cluster::operator::Operator;
use crate::cluster::passed::Passed;
use crate::cluster::readers::Reader;
use crate::cluster::sessions::Session;
use crate::cluster::tokens::{TokenWish, Tokens};
use crate::cluster::trace::Trace;
use crate::disk::{Disk, Tear, Work, WorkId};
use crate::payload::Attempt;
use crate::rng::Rng;

mod backups;
mod clients;
mod damage;
mod finish;
mod flood;
mod grow;
mod holds;
pub(crate) mod lasting;
mod leases;
mod lives;
mod membership;
pub(crate) mod multi_shard;
pub(crate) mod operator;
mod passed;
mod readers;
mod replace;
mod resize;
pub(crate) mod seeds;
mod sessions;
mod tokens;
pub(crate) mod trace;

pub(crate) use self::seeds::{Seeds, run_seeds};

/// One shard of a process. Except in [`multi_shard`] runs, it is the only one and has a replica of each group.
struct Node {
    config: ShardConfig,
    shard: Option<Shard>,
    disk: Disk,
    /// The appends that are durable on `disk`.
    holds: Holds,
    /// Replica ID and contents of the disk that this node lost, if any. It counted toward quorums until then.
    lost: Option<(ReplicaId, Holds)>,
    /// True if a flipped bit in the log affects recovery.
    is_damaged: bool,
    /// Segment, offset and resulting byte of each bit flip.
    flipped: Vec<(SegmentNo, usize, u8)>,
    /// True if the node is currently a cluster member.
    is_member: bool,
    life: u32,
    /// Requests that were sent to the node and are not yet delivered.
    lane: VecDeque<Request>,
    /// The voters that the node started with. It may have recorded a newer configuration since.
    runs_with: Voters,
    /// The number of the configuration in `config`.
    configuration_number: u32,
    filter: PeerFilter,
    is_called: bool,
    timer_us: Option<u64>,
    paused_until_us: u64,
    slow_until_us: u64,
    /// New disk allocations fail until this time.
    full_until_us: u64,
    /// Offset of the node's wall clock, in milliseconds.
    wall_ahead_ms: u64,
    /// Offset of the node's monotonic clock, in microseconds. It differs in each incarnation.
    mono_ahead_us: u64,
    /// Access tokens as published to the node's workers.
    tokens: BTreeSet<TokenId>,
    /// Applied index of each group at the last check.
    applied: BTreeMap<GroupId, u64>,
    /// Number of snapshots installed in this incarnation.
    copied: u64,
}

/// A scheduled event of the cluster simulation.
enum What {
    Event(Box<Event>),
    /// The node receives its next queued request.
    Request,
    DiskEnd(WorkId),
    Timer(u64),
    Burst,
    Restart,
    /// The node exits after an earlier stop request.
    Stop,
    Heard {
        from: ReplicaId,
        group: GroupId,
        message: Bytes,
        frames: Bytes,
    },
    Act(Who),
    Fault,
    Grow,
    Resize,
    Operate,
}

/// A simulated client that acts periodically, with its index among the clients of its kind.
#[derive(Debug, Clone, Copy)]
enum Who {
    Client(usize),
    Session(usize),
    Worker(usize),
    Reader(usize),
    /// Issues and revokes access tokens.
    Issuer,
    /// Creates and deletes streams.
    Mayor,
    /// Fills the logs and then trims them.
    Flood,
}

/// A request that awaits its reply.
#[derive(Debug)]
enum Asked {
    /// A unary append.
    Append(Sent),
    /// An append that is an input of a session.
    Input(Sent),
    /// A query for the outcome of a forwarded append. The flag is true for a session input.
    Passed(Sent, Attempt, bool),
    /// An append with the fencing token of a lease.
    Fenced(Sent, Fence),
    /// A lease request.
    Lease(Wish),
    /// A read or follow request.
    Records(Sent),
    /// An access token request.
    Token(TokenWish),
    /// A check-tail request.
    Tail(Sent),
}

struct Cluster {
    rng: Rng,
    now_us: u64,
    queue: BTreeMap<(u64, u64), (usize, u32, What)>,
    last: u64,
    nodes: Vec<Node>,
    /// Time until which each directed connection is partitioned.
    cuts: BTreeMap<(usize, usize), u64>,
    /// The nodes that cannot use their buckets.
    outages: BTreeMap<usize, lasting::Outage>,
    has_faults: bool,
    /// The node whose log has corruption that may still be undetected.
    flawed: Option<usize>,
    growth: Growth,
    operator: Option<Operator>,
    routes: Routes,
    basin: Option<BasinId>,
    pending: BTreeMap<u64, Asked>,
    /// Appends that were forwarded through another node.
    passed: BTreeMap<Attempt, Passed>,
    /// The node that each client believes to be the leader.
    clients: Vec<usize>,
    sessions: Vec<Session>,
    workers: Vec<Worker>,
    readers: Vec<Reader>,
    tokens: Tokens,
    mayor: Mayor,
    flood: Option<Flood>,
    streams: Vec<Written>,
    leaders: BTreeMap<(GroupId, u64), usize>,
    digests: BTreeMap<(GroupId, u64), u32>,
    last_token: u64,
    counts: Counts,
    answers: BTreeMap<u64, Reply>,
    /// The bucket that all nodes share.
    tier: Bucket,
    trace: Option<Trace>,
}

/// Statistics of one run.
#[derive(Debug, Clone, Copy, Default)]
struct Counts {
    acks: u64,
    refusals: u64,
    /// Number of leases granted.
    leases: u64,
    /// Number of times that a session resumed on another node.
    resumed: u64,
    /// Number of outcome queries for forwarded appends. `outcomes_resolved` counts those with a definite result.
    recalled: u64,
    known: u64,
    kills: u64,
    cuts: u64,
    pauses: u64,
    messages: u64,
    terms: u64,
    /// Number of snapshots installed.
    copies: u64,
    /// Number of nodes that lost their disk and rejoined under a new ID.
    replaced: u64,
    /// Membership commands that stopped after some nodes had recorded their step.
    steps_interrupted: u64,
    backups_restored: u64,
    /// Number of log corruptions injected.
    damaged: u64,
    /// Number of chunks stored in the tier.
    chunks: u64,
    tier_reads: u64,
    /// Number of objects deleted from the tier.
    deleted: u64,
    /// Number of chunk merges.
    merged: u64,
}

/// Description of the violated invariant that ended a run.
type Broken = String;

impl Cluster {
    fn new(seed: u64, nodes_count: u16, has_tier: bool) -> Self {
        let mut rng = Rng::new(seed ^ 0x0c1a_5713);
        let routes = Routes::of_one_node(Placement { groups_count: 2, shards_count: 1 });
        let all: Vec<_> = (1..=u64::from(nodes_count)).map(ReplicaId).collect();
        let checkpoint_log_bytes = rng.pick(&[1 << 20, NEVER, NEVER]);
        let cache_bytes_max = rng.pick(&[64 << 10, 1 << 20, 64 << 20]);
        let entries_kept = rng.pick(&[3, 50, 500, 5000]);
        let usual = small_shard(routes.clone(), has_tier);
        let segment_bytes = usual.segment_bytes;
        let node = |me: ReplicaId| Node {
            config: ShardConfig {
                voters: Voters { entries_kept, ..Voters::of(me, all.clone()) },
                directory_id: u128::from(me.0),
                cache_bytes_max,
                checkpoint_log_bytes,
                ..usual.clone()
            },
            shard: None,
            disk: Disk::new(segment_bytes),
            holds: Holds::new(Geometry { segment_bytes }),
            lost: None,
            is_damaged: false,
            flipped: Vec::new(),
            is_member: true,
            life: 0,
            lane: VecDeque::new(),
            runs_with: Voters::sole(),
            configuration_number: 0,
            filter: PeerFilter::new(&operator::configuration(&Voters::sole(), 0)),
            is_called: false,
            timer_us: None,
            paused_until_us: 0,
            slow_until_us: 0,
            full_until_us: 0,
            wall_ahead_ms: me.0 * 37,
            mono_ahead_us: 0,
            tokens: BTreeSet::new(),
            applied: BTreeMap::new(),
            copied: 0,
        };
        Self {
            nodes: all.iter().copied().map(node).collect(),
            clients: (0..CLIENTS).map(|client| client % all.len()).collect(),
            sessions: Vec::new(),
            workers: Vec::new(),
            readers: Vec::new(),
            tokens: Tokens::default(),
            mayor: Mayor::default(),
            flood: None,
            streams: (0..STREAMS).map(|_| Written::default()).collect(),
            rng,
            now_us: 1_000_000,
            queue: BTreeMap::new(),
            last: 0,
            cuts: BTreeMap::new(),
            outages: BTreeMap::new(),
            has_faults: true,
            flawed: None,
            growth: Growth::Done,
            operator: None,
            routes,
            basin: None,
            pending: BTreeMap::new(),
            passed: BTreeMap::new(),
            leaders: BTreeMap::new(),
            digests: BTreeMap::new(),
            last_token: 0,
            counts: Counts::default(),
            answers: BTreeMap::new(),
            tier: Bucket::default(),
            trace: None,
        }
    }

    fn soon(&mut self, after_us: u64, node: usize, what: What) {
        self.last += 1;
        let life = self.nodes[node].life;
        self.queue.insert((self.now_us + after_us, self.last), (node, life, what));
    }

    fn now(&self, node: usize) -> Now {
        let Node { wall_ahead_ms, mono_ahead_us, .. } = self.nodes[self.process_of(node)];
        Now { mono_us: self.now_us + mono_ahead_us, wall_ms: EPOCH_MS + self.now_us / 1000 + wall_ahead_ms }
    }

    fn run(&mut self, minutes: u64) -> Result<(), Broken> {
        let first = if self.growth == Growth::Alone { 1 } else { self.nodes.len() };
        for node in 0..first {
            self.soon(1, node, What::Restart);
        }
        self.go_on(2_000_000)?;
        self.make_basin()?;
        self.begin_clients();
        self.soon(1_000_000, 0, What::Fault);
        self.go_on(minutes * 60_000_000)?;
        self.heal()
    }

    fn go_on(&mut self, for_us: u64) -> Result<(), Broken> {
        let until_us = self.now_us + for_us;
        while let Some(first) = self.queue.first_entry().filter(|first| first.key().0 <= until_us) {
            let ((at_us, _), (node, life, what)) = first.remove_entry();
            self.now_us = at_us;
            self.happen(node, life, what)?;
        }
        self.now_us = until_us;
        Ok(())
    }

    fn happen(&mut self, node: usize, life: u32, what: What) -> Result<(), Broken> {
        match what {
            What::Act(who) => {
                self.act(who);
                return Ok(());
            }
            What::Grow => {
                self.grow();
                return Ok(());
            }
            What::Resize => {
                self.resize();
                return Ok(());
            }
            What::Operate => {
                self.operate();
                return Ok(());
            }
            What::Fault => {
                self.disturb()?;
                let after_us = self.rng.after(400_000);
                self.soon(after_us, 0, What::Fault);
                return Ok(());
            }
            What::Restart if self.nodes[node].shard.is_none() && self.nodes[node].is_member => {
                return self.restart_process(node);
            }
            What::Restart => return Ok(()),
            What::Stop if life == self.nodes[node].life && self.nodes[node].shard.is_some() => {
                self.kill(node);
                return Ok(());
            }
            What::Stop => return Ok(()),
            _ if life != self.nodes[node].life && !matches!(what, What::Heard { .. }) => return Ok(()),
            _ if self.nodes[node].shard.is_none() => return Ok(()),
            // A restarted node rejects connections from nodes that are not in its configuration.
            What::Heard { from, .. } if !self.nodes[node].filter.is_member(from) => return Ok(()),
            _ if self.nodes[node].paused_until_us > self.now_us => {
                let after_us = self.nodes[node].paused_until_us - self.now_us;
                self.soon(after_us, node, what);
                return Ok(());
            }
            What::Event(_) | What::Request | What::DiskEnd(_) | What::Timer(_) | What::Burst | What::Heard { .. } => {}
        }
        let event = match what {
            What::Event(event) => *event,
            What::Request => match self.nodes[node].lane.pop_front() {
                Some(request) => Event::Request(request),
                None => return Ok(()),
            },
            What::Burst => {
                self.nodes[node].is_called = false;
                Event::BurstEnd
            }
            What::Timer(at_us) if self.nodes[node].timer_us == Some(at_us) => {
                self.nodes[node].timer_us = None;
                Event::Timer
            }
            What::Timer(_) => return Ok(()),
            What::DiskEnd(id) => match self.disk_end(node, id) {
                Some(event) => event,
                None => return Ok(()),
            },
            What::Heard { from, group, message, frames } => {
                let message = PeerMessage::decode(&message).map_err(|_| "failed to decode a peer message".to_owned())?;
                Event::Peer { from, group, message, frames }
            }
            What::Restart | What::Stop | What::Act(_) | What::Fault | What::Grow | What::Resize | What::Operate => {
                unreachable!("handled above")
            }
        };
        self.step(node, event)
    }

    fn step(&mut self, node: usize, event: Event) -> Result<(), Broken> {
        let (now, is_end) = (self.now(node), matches!(event, Event::BurstEnd));
        if !is_end {
            self.trace(node, "receives", &event);
        }
        let mut effects = Effects::default();
        let Some(shard) = self.nodes[node].shard.as_mut() else { return Ok(()) };
        shard.step(now, event, &mut effects);
        // Check only at the end of a burst. One follows every event, and the check costs more than most events.
        if is_end {
            shard.check();
        }
        let stats = shard.stats();
        if stats.peers_refused_total > 0 {
            return Err(format!("node {node} rejected a valid peer message"));
        }
        if stats.groups.has_lost_state && !self.runs_on_old_backup(node) {
            return Err(format!("node {node} detects lost state, but was not started from a backup"));
        }
        self.counts.copies +=
            stats.groups_copied_total - std::mem::replace(&mut self.nodes[node].copied, stats.groups_copied_total);
        self.carry(node, effects)?;
        self.compare(node)?;
        if !is_end && !std::mem::replace(&mut self.nodes[node].is_called, true) {
            self.soon(5, node, What::Burst);
        }
        Ok(())
    }

    /// Verifies that each term has one leader, and that replicas have the same state after the same entry.
    fn compare(&mut self, node: usize) -> Result<(), Broken> {
        let Node { shard, applied, .. } = &mut self.nodes[node];
        let Some(shard) = shard else { return Ok(()) };
        for replica in shard.replicas() {
            if replica.is_leader {
                let leader = *self.leaders.entry((replica.group, replica.term)).or_insert_with(|| {
                    self.counts.terms += 1;
                    node
                });
                if leader != node {
                    return Err(format!("{:?} has two leaders in term {}", replica.group, replica.term));
                }
            }
            let is_same = applied.insert(replica.group, replica.applied_index) == Some(replica.applied_index);
            if is_same || !replica.is_exact {
                continue;
            }
            let digest = shard.digest(replica.group);
            let known = *self.digests.entry((replica.group, replica.applied_index)).or_insert(digest);
            if known != digest {
                let (group, index) = (replica.group, replica.applied_index);
                return Err(format!("node {node} diverges from the other replicas of {group:?} after entry {index}"));
            }
        }
        Ok(())
    }

    fn carry(&mut self, node: usize, mut effects: Effects) -> Result<(), Broken> {
        for effect in effects.drain().collect::<Vec<_>>() {
            self.trace(node, "emits", &effect);
            match Work::of(effect) {
                Ok(Work::Tier(TierJob::Know(group, change))) => self.nodes[node].disk.known.apply(group, change),
                // All other I/O completes asynchronously.
                Ok(work) => self.begin(node, work),
                Err(Effect::Reply { to, reply }) => self.reply(node, to, reply)?,
                Err(Effect::PublishToken(change)) => self.show_token(node, change),
                Err(Effect::Pause) => self.soon(10, node, What::Event(Box::new(Event::Resumed))),
                Err(Effect::SetTimer { at_us }) => {
                    self.nodes[node].timer_us = Some(at_us);
                    let after_us = at_us.saturating_sub(self.now(node).mono_us);
                    self.soon(after_us, node, What::Timer(at_us));
                }
                Err(Effect::SendGroup { to, message }) => self.tell_all(node, to, &message),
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
    fn tell_all(&mut self, from: usize, to: GroupId, message: &GroupMessage) {
        for node in 0..self.nodes.len() {
            if self.nodes[node].hosts(to) && !self.is_cut(from, node) {
                let after_us = self.rng.between(10, 900);
                self.soon(after_us, node, What::Event(Box::new(Event::Group { to, message: message.clone() })));
            }
        }
    }

    fn is_cut(&self, from: usize, to: usize) -> bool {
        let is_cut = |link| self.cuts.get(&link).is_some_and(|until_us| *until_us > self.now_us);
        is_cut((from, to)) || is_cut((self.process_of(from), self.process_of(to)))
    }

    fn send(&mut self, from: usize, to: ReplicaId, group: GroupId, message: &PeerMessage, frames: Bytes) {
        self.counts.messages += 1;
        let me = self.nodes[from].config.voters.me;
        let to = self.nodes.iter().position(|node| node.config.voters.me == to && node.hosts(group));
        // A node rejects connections from unknown nodes.
        let is_heard = |to: &usize| !self.is_cut(from, *to) && self.accepts(from, *to);
        let Some(to) = to.filter(is_heard) else { return };
        let copies = if self.has_faults { self.rng.pick(&COPIES) } else { 1 };
        for _ in 0..copies {
            let is_late = self.has_faults && self.rng.one_in(50);
            let after_us = self.rng.between(100, if is_late { 300_000 } else { 900 });
            let (from, message, frames) = (me, message.encode().into(), frames.clone());
            self.soon(after_us, to, What::Heard { from, group, message, frames });
        }
    }

    fn begin(&mut self, node: usize, work: Work) {
        if self.fail_in_outage(node, &work) {
            return;
        }
        let is_slow = self.nodes[node].slow_until_us > self.now_us;
        let may_dawdle = self.has_faults && self.flood.is_some() && !is_slow;
        let base_us = match &work {
            Work::Write { .. } => self.rng.between(60, 260),
            Work::Prepare { .. } => self.rng.between(1_000, 30_000),
            Work::Read { .. } | Work::ReadTable { .. } => self.rng.between(50, 400),
            // Sometimes slow enough that checkpoints and tables overtake each other, and a crash catches that state.
            Work::Checkpoint(_) | Work::Table(_) if may_dawdle && self.rng.one_in(20) => self.rng.below(1_000_000),
            Work::Checkpoint(_) | Work::Table(_) => self.rng.between(50, 3_000),
            // A listing is sometimes slow enough to be stale when it completes.
            Work::Tier(TierJob::List(_)) => self.rng.between(1_000, 5_000_000),
            Work::Tier(_) => self.rng.between(1_000, 100_000),
        };
        let slow = if is_slow { 50 } else { 1 };
        let id = self.nodes[node].disk.begin(work);
        self.soon(base_us * slow, node, What::DiskEnd(id));
    }

    fn disk_end(&mut self, node: usize, id: WorkId) -> Option<Event> {
        let (fails, is_flooded) = (self.has_faults && self.rng.clone().one_in(10), self.is_flooded());
        let Node { disk, holds, full_until_us, .. } = &mut self.nodes[node];
        if *full_until_us > self.now_us
            && let Some(event) = disk.run_out(id)
        {
            return Some(event);
        }
        let (work, read) = disk.finish(id)?;
        if let Work::Write { lsn, bytes, .. } = &work {
            holds.written(*lsn, bytes);
        }
        if is_flooded && let Work::Tier(TierJob::Store(cut)) = &work {
            return Some(Event::Tier(TierDone::Stored(cut.group, Err(SLOW_DOWN.into()))));
        }
        disk.told((work, read), &mut self.tier, fails.then_some(self.now_us.is_multiple_of(2)))
    }

    fn restart(&mut self, node: usize) -> Result<(), Broken> {
        self.nodes[node].mono_ahead_us = self.rng.below(3_600_000_000);
        let now = self.now(node);
        self.nodes[node].activate_configuration(self.growth != Growth::Done);
        let (mut machine, mut recovered) = self.nodes[node].recover()?;
        let Node { config, disk, shard, runs_with, lane, tokens, .. } = &mut self.nodes[node];
        lane.clear();
        tokens.clear();
        runs_with.clone_from(&config.voters);
        recovered.replayed.iter().for_each(|segment| disk.sync(*segment));
        if let Some(used) = recovered.mend {
            disk.mend(used);
        }
        disk.keep_tables(recovered.relist.take(), &recovered.tables);
        let mut effects = Effects::default();
        machine.start(now, &mut effects);
        machine.check();
        *shard = Some(machine);
        self.carry(node, effects)?;
        self.compare(node)
    }

    fn kill(&mut self, node: usize) {
        self.counts.kills += 1;
        let tear = self.rng.pick(&Tear::ALL);
        self.trace(node, "dies", &tear);
        let Self { nodes, rng, .. } = self;
        let dead = &mut nodes[node];
        dead.note_settled();
        dead.disk.crash(tear, rng);
        dead.holds.crashed(&dead.disk);
        dead.shard = None;
        dead.applied.clear();
        dead.copied = 0;
        dead.life += 1;
        (dead.is_called, dead.timer_us, dead.paused_until_us) = (false, None, 0);
        self.lose_asked(node);
        let down_us = self.rng.between(10_000, 1_500_000);
        self.soon(down_us, node, What::Restart);
        self.kill_remaining_shards(node);
    }

    fn disturb(&mut self) -> Result<(), Broken> {
        if !self.has_faults {
            return Ok(());
        }
        let (node, other) = (self.rng.at(self.nodes.len()), self.rng.at(self.nodes.len()));
        let until_us = self.now_us + self.rng.between(10_000, 1_500_000);
        match self.rng.below(16) {
            // An operator's procedures wait until no node lacks data, which these faults would make rare.
            11 | 14 | 15 if self.operator.is_some() => {}
            15 => self.nodes[node].full_until_us = self.now_us + self.rng.between(100_000, 20_000_000),
            11 => self.replace(node),
            14 => self.damage(node),
            // An operator command that moves leadership.
            12 | 13 if self.nodes[node].shard.is_some() => {
                let (group, to) = (self.target(0).group, self.nodes[other].config.voters.me);
                let order = match self.rng.below(3) {
                    0 => LeadOrder::Move(group, to),
                    is_resting => LeadOrder::Rest(is_resting == 1),
                };
                let token = self.token(node);
                self.ask(node, token, Op::Lead(order));
            }
            0..4 if self.nodes[node].shard.is_some() => self.kill(node),
            4 | 5 => {
                self.counts.cuts += 1;
                for peer in 0..self.nodes.len() {
                    self.cuts.insert((node, peer), until_us);
                    self.cuts.insert((peer, node), until_us);
                }
            }
            10 => {
                self.soon(until_us - self.now_us, node, What::Stop);
                return self.drain_process(node);
            }
            // A one-way partition.
            6 => drop(self.cuts.insert((node, other), until_us)),
            7 => {
                self.counts.pauses += 1;
                self.nodes[node].paused_until_us = until_us;
            }
            8 => self.nodes[node].slow_until_us = until_us,
            _ => self.nodes[node].wall_ahead_ms = self.rng.below(2_000),
        }
        Ok(())
    }
}

/// Returns the configuration of a single-node shard with segments small enough that a run fills many.
pub(crate) fn small_shard(routes: Routes, has_tier: bool) -> ShardConfig {
    ShardConfig {
        shard: ShardId(0),
        routes,
        voters: Voters::sole(),
        directory_id: 1,
        segment_bytes: SEGMENT_BYTES,
        segments_max: if has_tier { 9 } else { 12 },
        extent_bytes_max: EXTENT_BYTES_MIN,
        in_flight_max: 4,
        cache_bytes_max: 1 << 20,
        index_bytes_max: 1 << 20,
        readers_max: 10,
        basins_max: 10,
        streams_max: usize::MAX,
        checkpoint_log_bytes: NEVER,
        has_tier,
        tier_flush_us: 5_000_000,
        has_express: has_tier,
        default_class: model::config::MeteredClass::Native,
        accept_data_loss: false,
    }
}

fn small(number: u64) -> usize {
    usize::try_from(number).expect("simulated values fit in usize")
}

/// Segment size of a [`small_shard`].
pub(crate) const SEGMENT_BYTES: u64 = 4 << 20;
/// Distribution of the number of times that a message is delivered.
const COPIES: [u32; 20] = [1, 1, 1, 1, 1, 1, 1, 1, 1, 1, 1, 1, 1, 1, 1, 1, 1, 1, 0, 2];
/// Checkpoint interval, in log bytes, of nodes that never checkpoint.
const NEVER: u64 = 1 << 40;
const EPOCH_MS: u64 = 1_700_000_000_000;
