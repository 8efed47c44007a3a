//! A node of the cluster simulation: its machine, its data directory, and the start and end of its process.

use std::collections::BTreeMap;

use engine::allowances::Ledger;
use engine::event::{Effects, Now};
use engine::forwarding::TICK_US;
use engine::log::{Geometry, Lsn, SegmentNo};
use engine::shard::{ErasureDeadline, NodeMembership, RecoveryError, RecoverySummary, Remedy, Shard, ShardConfig};
use model::placement::Placement;
use model::{FeatureLevel, GroupId, NodeId, NodeLevel, ShardId};
use replication::control::{ClusterMap, DriveState, InitialMember, METADATA_ELECTION_WAIT_MS, NodeFacts, next_epoch};
use replication::membership::Store;

use super::durable_log::DurableLog;
use super::layout::{DRIVE_SEGMENTS, NodeDrives};
use super::process::{Process, RunningShard};
use super::scenario::{Procedure, Scenario};
use super::worker::Worker;
use super::{Cluster, ClusterEvent, NEVER, NodeEvent, SEGMENT_BYTES, small_shard, to_usize};
use crate::disk::{Disk, TearMode};
use crate::rng::Rng;
use crate::violation::ScenarioViolation;

/// A machine. It keeps its zone and its address when it gets a new directory, and with that a new node ID.
pub(super) struct ClusterNode {
    /// The settings that all its shards share.
    pub(super) config: ShardConfig,
    pub(super) directory: Directory,
    pub(super) process: Option<Process>,
    /// True if the process restarts whenever it ends.
    pub(super) is_powered: bool,
    /// Changes with each start and end of the process.
    pub(super) incarnation: u32,
    pub(super) slow_until_us: u64,
    /// New disk allocations fail until this time.
    pub(super) full_until_us: u64,
    /// Offset of the wall clock, in milliseconds.
    pub(super) wall_offset_ms: u64,
    /// Offset of the monotonic clock, in microseconds. It differs in each incarnation.
    mono_offset_us: u64,
}

/// Everything that survives the end of a process.
#[derive(Clone)]
pub(super) struct Directory {
    /// The node, and the epoch since which it has not lost state as a whole.
    pub(super) store: Store,
    /// The epoch of its new members.
    pub(super) epoch: u64,
    /// The feature levels in the superblock.
    pub(super) level: NodeLevel,
    pub(super) drives: NodeDrives,
    /// The cached part of the map, or `None` until the node has joined.
    pub(super) cached_map: Option<ClusterMap>,
    pub(super) shards: Vec<ShardFiles>,
    /// True if a flipped bit in a log affects recovery.
    pub(super) is_corrupt: bool,
    /// The epoch in the backup from which the directory was restored, if it was.
    pub(super) restored_epoch: Option<u64>,
    /// True if the operator has ordered the node to recover group 0.
    pub(super) recovers_metadata: bool,
}

#[derive(Clone)]
pub(super) struct ShardFiles {
    pub(super) disk: Disk,
    /// The entries that are durable on `disk`.
    pub(super) durable_log: DurableLog,
    /// Segment, offset and resulting byte of each bit flip.
    pub(super) bit_flips: Vec<(SegmentNo, usize, u8)>,
    /// The scrubber's state, as the shard has last saved it.
    pub(super) scrub_state: Vec<u8>,
    /// The end of the log when each replica was created, except for the initial replicas.
    pub(super) created_at: BTreeMap<GroupId, Lsn>,
}

type RecoveredLog = (Shard, RecoverySummary);

/// Returns the machines of a scenario, the IDs of its initial members, and their map.
pub(super) fn provision(
    scenario: &Scenario,
    level: FeatureLevel,
    rng: &mut Rng,
) -> (Vec<ClusterNode>, Vec<NodeId>, ClusterMap) {
    let checkpoint_log_bytes = rng.pick(&[1 << 20, NEVER, NEVER]);
    let groups_count = scenario.groups_count();
    let cache_bytes_max = rng.pick(&[64 << 10, 1 << 20, 64 << 20]);
    let retained_entries_max = rng.pick(&[3, 50, 500, 5000]);
    let initial_members: Vec<_> = (1..).map(NodeId).take(scenario.initial_members_count()).collect();
    let initial_member =
        |id: &NodeId| InitialMember { id: *id, key: key_of(*id), address: address_of(to_usize(id.0 - 1)) };
    let map = ClusterMap::initial(&initial_members.iter().map(initial_member).collect::<Vec<_>>(), groups_count);
    let machine = |id: NodeId| {
        let drives = choose_drives(scenario, id, rng);
        let mut base = small_shard(scenario.add_classes(drives.routes()), scenario.has_tier);
        if scenario.has(Procedure::Drives) {
            base.segments_max = DRIVE_SEGMENTS;
        }
        if scenario.has_rewinds() {
            // Chunks must be merged and deleted within the time for which a survivor falls behind, or a copy ages.
            base.tier_flush_us = 1_000_000;
        }
        if scenario.has_tier || retained_entries_max == 50 {
            // Erasure closes and evicts segments every few seconds, which the load alone would rarely do.
            base.erasure_deadline = Some(ErasureDeadline::from_secs(24));
        }
        let mut directory = Directory::empty(id, drives);
        directory.cached_map = initial_members.contains(&id).then(|| map.clone());
        directory.level = NodeLevel::at(level);
        let membership = NodeMembership::new(directory.store, initial_members.clone());
        let membership = NodeMembership { retained_entries_max, ..membership };
        ClusterNode::new(ShardConfig { membership, cache_bytes_max, checkpoint_log_bytes, ..base }, directory)
    };
    let nodes = (1..=u64::from(scenario.nodes_count)).map(NodeId).map(machine).collect();
    (nodes, initial_members, map)
}

/// Returns the shards and drives of a new node. The first node has several of them if any node can.
fn choose_drives(scenario: &Scenario, id: NodeId, rng: &mut Rng) -> NodeDrives {
    let shards_count = if scenario.is_multi_shard { rng.pick(&[1, 2, 2, SHARDS_MAX]) } else { 1 };
    let mut shards_count = shards_count.max(1 + u16::from(scenario.is_multi_shard && id.0 == 1));
    let mut drives_count = 0;
    // The other nodes keep data groups in their data directories, and may gain drives later.
    if scenario.has(Procedure::Drives) && (id.0 == 1 || !rng.one_in(4)) {
        shards_count = rng.pick(&[2, 3, 4]);
        drives_count = rng.pick(&[2, 2, 3]);
    }
    NodeDrives::new(Placement { groups_count: scenario.groups_count(), shards_count }, drives_count, rng)
}

impl ClusterNode {
    const fn new(config: ShardConfig, directory: Directory) -> Self {
        Self {
            wall_offset_ms: directory.store.node.0 * 37,
            config,
            directory,
            process: None,
            is_powered: false,
            incarnation: 0,
            slow_until_us: 0,
            full_until_us: 0,
            mono_offset_us: 0,
        }
    }

    pub(super) const fn id(&self) -> NodeId {
        self.directory.store.node
    }
}

impl Directory {
    fn empty(node: NodeId, drives: NodeDrives) -> Self {
        let store = Store { node, epoch: 0 };
        let shards = vec![ShardFiles::empty(); drives.layout.shards.len()];
        Self {
            store,
            epoch: 0,
            level: NodeLevel::default(),
            drives,
            cached_map: None,
            shards,
            is_corrupt: false,
            restored_epoch: None,
            recovers_metadata: false,
        }
    }

    /// Returns true if the members of `store` are on this node, and are not silent.
    pub(super) fn has_store(&self, store: Store) -> bool {
        store.node == self.store.node && (self.store.epoch..=self.epoch).contains(&store.epoch)
    }

    /// Returns true if this is a backup whose node has not moved to a new epoch yet.
    pub(super) fn is_stale(&self) -> bool {
        self.restored_epoch == Some(self.store.epoch)
    }
}

impl ShardFiles {
    pub(super) fn empty() -> Self {
        let durable_log = DurableLog::new(Geometry { segment_bytes: SEGMENT_BYTES });
        Self {
            disk: Disk::new(SEGMENT_BYTES),
            durable_log,
            bit_flips: Vec::new(),
            scrub_state: Vec::new(),
            created_at: BTreeMap::new(),
        }
    }

    /// Ends the I/O in flight.
    pub(super) fn crash(&mut self, tear: TearMode, rng: &mut Rng) {
        self.disk.crash(tear, rng);
        self.durable_log.on_crash(&self.disk);
    }
}

impl Cluster {
    pub(super) fn now(&self, node: usize) -> Now {
        let ClusterNode { wall_offset_ms, mono_offset_us, .. } = self.nodes[node];
        Now { mono_us: self.now_us + mono_offset_us, wall_ms: EPOCH_MS + self.now_us / 1000 + wall_offset_ms }
    }

    pub(super) fn is_running(&self, node: usize) -> bool {
        self.nodes[node].process.is_some()
    }

    pub(super) fn running_nodes(&self) -> Vec<usize> {
        (0..self.nodes.len()).filter(|node| self.is_running(*node)).collect()
    }

    /// Returns the process of a node that is known to run.
    pub(super) fn process(&mut self, node: usize) -> &mut Process {
        self.nodes[node].process.as_mut().expect("the node runs")
    }

    /// Returns the machine that has a node's directory, unless that directory is gone.
    pub(super) fn find_node(&self, id: NodeId) -> Option<usize> {
        self.nodes.iter().position(|node| node.id() == id)
    }

    pub(super) fn facts(&self, node: usize) -> NodeFacts {
        let ClusterNode { config, directory: Directory { store, epoch, drives, shards, .. }, .. } = &self.nodes[node];
        NodeFacts {
            id: store.node,
            key: key_of(store.node),
            address: address_of(node),
            client_address: String::new(),
            zone: format!("zone-{}", zone_of(node)),
            shards_count: shard_id(shards.len()).0,
            capacity_bytes: drives.data_drives().map(|id| drives.limit_bytes(config, id)).sum(),
            epoch: *epoch,
            intact_since_epoch: store.epoch,
        }
    }

    pub(super) fn shard_config(&self, node: usize, shard: usize) -> ShardConfig {
        let ClusterNode { config, directory: Directory { store, drives, level, .. }, .. } = &self.nodes[node];
        let in_cluster = NodeMembership { store: *store, ..config.membership.clone() };
        let membership = if self.is_standalone { NodeMembership::standalone() } else { in_cluster };
        let drive = drives.log_of(shard).drive;
        let segments_max =
            drives.limit_bytes(config, drive) / config.segment_bytes / drives.shards_on(drive).len() as u64;
        let shard = shard_id(shard);
        let directory_id = store.node.0.into();
        let drive_shards_count = Some(drives.shards_on(drive).len() as u64);
        ShardConfig {
            shard,
            directory_id,
            membership,
            segments_max,
            drive_shards_count,
            feature_level: level.active,
            ..config.clone()
        }
    }

    pub(super) fn power_on(&mut self, node: usize) {
        self.note(node, format_args!("is powered on"));
        self.nodes[node].is_powered = true;
        self.schedule(1, ClusterEvent::Start(node));
    }

    pub(super) fn power_off(&mut self, node: usize) {
        self.note(node, format_args!("is powered off"));
        self.nodes[node].is_powered = false;
        self.kill(node);
    }

    /// Starts a machine with an empty directory, which makes it a new node at the old address.
    pub(super) fn wipe(&mut self, node: usize) {
        let id = NodeId(self.nodes[node].id().0 + 100);
        let mut drives = self.nodes[node].directory.drives.clone();
        drives.absent.clear();
        self.replace_directory(node, Directory::empty(id, drives));
        self.corrupt_node.take_if(|corrupt_node| *corrupt_node == node);
        self.note(node, format_args!("gets an empty directory"));
        self.power_on(node);
    }

    pub(super) fn replace_directory(&mut self, node: usize, directory: Directory) {
        self.kill(node);
        let old = std::mem::replace(&mut self.nodes[node].directory, directory);
        self.oracle.lost_logs.extend(old.shards.into_iter().map(|files| (old.store.node, files.durable_log)));
    }

    pub(super) fn move_to_next_epoch(&mut self, node: usize) {
        self.move_to_epoch(node, next_epoch(self.nodes[node].directory.epoch, self.now(node).wall_ms));
    }

    /// Durably moves a node to another epoch, and restarts it.
    pub(super) fn move_to_epoch(&mut self, node: usize, epoch: u64) {
        self.note(node, format_args!("moves to epoch {epoch}"));
        self.kill(node);
        let directory = &mut self.nodes[node].directory;
        directory.store.epoch = epoch;
        directory.epoch = epoch;
    }

    /// Ends a node's process, if it has one, and schedules the next start.
    pub(super) fn kill(&mut self, node: usize) {
        if self.is_running(node) {
            self.check_before_crash();
        }
        let Some(process) = self.nodes[node].process.take() else { return };
        let tear = self.rng.pick(&TearMode::ALL);
        self.note(node, format_args!("dies, and keeps these sectors in flight: {tear:?}"));
        self.counts.kills += 1;
        self.nodes[node].incarnation += 1;
        for (files, shard) in self.nodes[node].directory.shards.iter_mut().zip(process.shards) {
            if let Some(machine) = shard.machine {
                files.scrub_state = machine.scrub_state();
                files.crash(tear, &mut self.rng);
            }
        }
        self.break_connections_of(node);
        self.fail_requests_to(node);
        let down_us = self.rng.between(10_000, 1_500_000);
        self.schedule(down_us, ClusterEvent::Start(node));
    }

    /// Starts the process of a powered node. A node that is not a member yet tries to join instead.
    pub(super) fn start(&mut self, node: usize) -> Result<(), ScenarioViolation> {
        if self.is_running(node) || !self.nodes[node].is_powered {
            return Ok(());
        }
        let Some(map) = self.nodes[node].directory.cached_map.clone() else {
            self.request_join(node);
            return Ok(());
        };
        self.nodes[node].incarnation += 1;
        self.nodes[node].mono_offset_us = self.rng.below(3_600_000_000);
        self.attach_drives(node);
        let (shards, ledger) = self.recover_shards(node)?;
        self.last_token += 1;
        let ClusterNode { config, directory, .. } = &self.nodes[node];
        let worker = Worker::new(directory.store, &config.routes, map, directory.level.active, self.last_token << 32);
        let facts = (!self.is_standalone).then(|| self.facts(node));
        self.nodes[node].process = Some(Process::new(shards, ledger, worker, facts));
        self.note(node, format_args!("starts"));
        (0..self.nodes[node].directory.shards.len()).try_for_each(|shard| self.start_shard(node, shard))?;
        self.schedule_on(node, TICK_US, NodeEvent::Tick);
        if self.nodes[node].directory.is_stale() {
            // A peer's handshake shows that the cluster has seen a later incarnation
            // (docs/contributors/design/peers.md#stale-directories-and-clocks).
            let after_us = self.rng.between(100_000, 2_000_000);
            self.schedule_on(node, after_us, NodeEvent::LostState);
        }
        if self.nodes[node].directory.recovers_metadata {
            self.schedule_on(node, METADATA_ELECTION_WAIT_MS * 1000, NodeEvent::DecideMetadataRecovery);
        }
        self.check_all_shards()?;
        self.check_recovered_replicas(node)
    }

    fn start_shard(&mut self, node: usize, shard: usize) -> Result<(), ScenarioViolation> {
        let now = self.now(node);
        let mut effects = Effects::default();
        let Process { shards, statuses, .. } = self.process(node);
        let Some(machine) = &mut shards[shard].machine else { return self.close_shard(node, shard) };
        machine.start(now, &mut effects);
        statuses[shard] = machine.replicas(now);
        self.publish_replicas(node, shard)?;
        self.execute(node, shard, effects)
    }

    /// Recovers as a server does: after corruption, it moves to a new epoch and tries again.
    fn recover_shards(&mut self, node: usize) -> Result<(Vec<RunningShard>, Option<Ledger>), RecoveryError> {
        let mut ledger = self.new_ledger(node);
        let mut recovered = self.read_logs(node, ledger.as_ref());
        for is_in_new_epoch in [false, true] {
            let error = recovered.as_ref().err().filter(|_| self.nodes[node].directory.is_corrupt);
            match error.and_then(|error| error.remedy(is_in_new_epoch)) {
                Some(Remedy::NewEpoch) => self.move_to_next_epoch(node),
                // Only nodes with one shard get such damage.
                Some(Remedy::QuarantineLog) => self.quarantine_log(node),
                None => break,
            }
            recovered = self.read_logs(node, ledger.as_ref());
        }
        let mut shards = Vec::new();
        let ClusterNode { config, directory, .. } = &mut self.nodes[node];
        for (log, files) in recovered?.into_iter().zip(&mut directory.shards) {
            let drive = directory.drives.describe(config, shards.len());
            let Some((mut machine, summary)) = log else {
                shards.push(RunningShard::new(None, drive));
                continue;
            };
            machine.restore_scrub_state(&files.scrub_state);
            summary.replayed.iter().for_each(|segment| files.disk.sync(*segment));
            files.disk.repair_segments(&summary.damaged_segments);
            summary.checkpoint_repair_source.into_iter().for_each(|used| files.disk.repair_checkpoint(used));
            files.disk.keep_tables(summary.new_table_list, &summary.tables);
            ledger.iter_mut().for_each(|ledger| ledger.register(shard_id(shards.len()), machine.usage()));
            shards.push(RunningShard::new(Some(machine), drive));
        }
        Ok((shards, ledger))
    }

    fn quarantine_log(&mut self, node: usize) {
        self.note(node, format_args!("quarantines its log"));
        let files = std::mem::replace(&mut self.nodes[node].directory.shards[0], ShardFiles::empty());
        self.oracle.lost_logs.extend([(self.nodes[node].id(), files.durable_log)]);
    }

    /// Recovers each shard, unless its drive is absent.
    fn read_logs(&self, node: usize, ledger: Option<&Ledger>) -> Result<Vec<Option<RecoveredLog>>, RecoveryError> {
        let ClusterNode { config, directory, .. } = &self.nodes[node];
        let recover = |(shard, files): (usize, &ShardFiles)| {
            if directory.drives.describe(config, shard).state != DriveState::Online {
                return Ok(None);
            }
            let initial_segments_max = ledger.map(|ledger| ledger.initial_segments_max(shard_id(shard)));
            Shard::recover(ShardConfig { initial_segments_max, ..self.shard_config(node, shard) }, &files.disk)
                .map(Some)
        };
        directory.shards.iter().enumerate().map(recover).collect()
    }

    /// Performs the periodic work of a process.
    pub(super) fn tick(&mut self, node: usize) -> Result<(), ScenarioViolation> {
        self.schedule_on(node, TICK_US, NodeEvent::Tick);
        self.tick_forwarder(node)?;
        self.refresh_statuses(node)?;
        self.tick_agent(node);
        self.take_stream_census();
        self.check_halt()
    }
}

pub(super) const fn zone_of(node: usize) -> usize {
    node % ZONES_COUNT
}

pub(super) fn shard_id(shard: usize) -> ShardId {
    ShardId(shard.try_into().expect("a node has few shards"))
}

fn address_of(node: usize) -> String {
    format!("machine-{node}:7000")
}

fn key_of(id: NodeId) -> [u8; 32] {
    std::array::from_fn(|at| id.0.to_le_bytes()[at % 8])
}

pub(super) const ZONES_COUNT: usize = 3;
const SHARDS_MAX: u16 = 3;
const EPOCH_MS: u64 = 1_700_000_000_000;
