//! The parts of a simulated node's driver that deal with drives: finding them at a start, stopping the shards of one
//! that fails, recording epochs, and releasing drives that no group needs. See docs/contributors/design/drives.md.

use engine::allowances::{DriveSpace, Ledger, Resources};
use engine::driver::DriveId;
use engine::event::Reply;
use engine::shard::segments_min;
use model::Unavailable;
use replication::control::{DriveState, ShardDrive, ShardReplicas};

use super::node::{ClusterNode, Directory, ShardFiles, shard_id};
use super::process::{Process, RunningShard};
use super::{Cluster, NodeEvent};
use crate::disk::TearMode;
use crate::violation::ScenarioViolation;

impl Cluster {
    /// Updates the layout as a start does: replaces the released drives by blank ones, and creates new logs.
    pub(super) fn attach_drives(&mut self, node: usize) {
        let drives = &self.nodes[node].directory.drives;
        let released = drives.layout.drives.iter().filter(|drive| drive.is_released).map(|drive| drive.id);
        for id in released.filter(|id| drives.absent.get(id) == Some(&DriveState::Blank)).collect::<Vec<_>>() {
            let successor = self.nodes[node].directory.drives.add(&mut self.rng);
            self.forget_drive(node, id, Some(successor));
        }
        let ClusterNode { config, directory: Directory { drives, shards, .. }, .. } = &mut self.nodes[node];
        if !drives.has_drives() {
            return;
        }
        drives.grow(config, 0);
        config.routes = self.scenario.add_classes(drives.routes());
        let is_present = |id: &DriveId| !drives.absent.contains_key(id);
        drives.layout.drives.iter_mut().for_each(|drive| drive.is_released &= !is_present(&drive.id));
        drives.layout.shards.iter_mut().for_each(|shard| shard.is_created |= shard.drive.iter().any(is_present));
        shards.resize_with(drives.layout.shards.len(), ShardFiles::empty);
    }

    /// Takes a drive out of a stopped node for good. Its shards start empty, on `successor` if there is one.
    pub(super) fn forget_drive(&mut self, node: usize, id: DriveId, successor: Option<DriveId>) {
        self.note(node, format_args!("forgets {id:?}, whose successor is {successor:?}"));
        self.counts.drives_replaced += 1;
        let Directory { store, drives, shards, .. } = &mut self.nodes[node].directory;
        for shard in drives.shards_on(id) {
            let old = std::mem::replace(&mut shards[shard], ShardFiles::empty());
            self.oracle.lost_logs.push((store.node, old.durable_log));
        }
        drives.absent.remove(&id);
        drives.layout.forget(id, successor);
    }

    /// Returns the allowances of a node that starts, unless it has only one shard.
    pub(super) fn new_ledger(&self, node: usize) -> Option<Ledger> {
        let ClusterNode { config, directory: Directory { drives, shards, .. }, .. } = &self.nodes[node];
        let space = |id| DriveSpace {
            segments_max: drives.limit_bytes(config, id) / config.segment_bytes,
            shards: drives.layout.shards_on(id),
        };
        let spaces: Vec<_> = drives.all().filter(|id| !drives.absent.contains_key(id)).map(space).collect();
        let segments = spaces.iter().map(|space| space.segments_max).sum();
        let limits =
            Resources { segments, streams: u64::MAX, keyed_rows_bytes: u64::MAX, idempotency_keys_bytes: u64::MAX };
        let files_counts: Vec<_> = shards.iter().map(|files| files.disk.segments_count()).collect();
        (shards.len() > 1)
            .then(|| Ledger::for_drives(limits, segments_min(config.segment_bytes), &files_counts, spaces))
    }

    /// Returns the drives of a running node that are failed, missing or blank.
    pub(super) fn offline_drives(&self, node: usize) -> Vec<DriveId> {
        let ClusterNode { process: Some(process), directory, .. } = &self.nodes[node] else { return Vec::new() };
        let is_offline = |shard: usize| process.shards[shard].machine.is_none();
        directory.drives.all().filter(|id| directory.drives.shards_on(*id).into_iter().any(is_offline)).collect()
    }

    /// Lets no further I/O on a drive of a running node complete. The node notices the failure after `for_us`.
    pub(super) fn stall_drive(&mut self, node: usize, id: DriveId, for_us: u64) {
        self.note(node, format_args!("waits for {id:?}, which fails in {for_us} us"));
        for shard in self.nodes[node].directory.drives.shards_on(id) {
            self.process(node).shards[shard].is_stalled = true;
        }
        self.schedule_on(node, for_us, NodeEvent::DriveFailed(id));
    }

    /// Stops the shards of a drive as in a crash. The agent sees that at once, and the workers shard by shard.
    pub(super) fn fail_drive(&mut self, node: usize, id: DriveId) {
        if self.offline_drives(node).contains(&id) {
            return;
        }
        let tear = self.rng.pick(&TearMode::ALL);
        self.note(node, format_args!("loses {id:?}, which keeps these sectors in flight: {tear:?}"));
        self.counts.drives_failed += 1;
        self.check_before_crash();
        for shard in self.nodes[node].directory.drives.shards_on(id) {
            let Process { shards, statuses, .. } = self.process(node);
            let drive = ShardDrive { state: DriveState::Failed, ..shards[shard].drive };
            shards[shard].machine = None;
            shards[shard].drive = drive;
            statuses[shard] = ShardReplicas { drive, ..ShardReplicas::default() };
            self.nodes[node].directory.shards[shard].crash(tear, &mut self.rng);
            let after_us = self.rng.between(5, 2_000);
            self.schedule_on(node, after_us, NodeEvent::CloseShard(shard));
        }
        // Otherwise the drive works again at the next start.
        if self.has_faults && self.rng.one_in(2) {
            self.nodes[node].directory.drives.absent.insert(id, DriveState::Missing);
        }
        self.wake_agent(node);
    }

    /// Announces that a shard does not run, and fails its requests.
    pub(super) fn close_shard(&mut self, node: usize, shard: usize) -> Result<(), ScenarioViolation> {
        let Process { shards, worker, ledger, .. } = self.process(node);
        let RunningShard { drive, is_closed, accepted, .. } = &mut shards[shard];
        worker.routing.leaders.set_offline(shard_id(shard), drive.state);
        ledger.iter_mut().for_each(|ledger| ledger.retire(shard_id(shard)));
        *is_closed = true;
        for (token, is_mutation) in std::mem::take(accepted) {
            let reason = if is_mutation { Unavailable::LeaderUnreachable } else { Unavailable::NotLeader };
            self.on_shard_reply(node, shard, token, Reply::Failed(reason.into()))?;
        }
        self.refuse_requests(node, shard)
    }

    /// Redirects the requests that wait for a shard, if it is closed.
    pub(super) fn refuse_requests(&mut self, node: usize, shard: usize) -> Result<(), ScenarioViolation> {
        let running = &mut self.process(node).shards[shard];
        if !running.is_closed {
            return Ok(());
        }
        while running.take_request().is_some() {}
        for token in std::mem::take(&mut running.accepted).into_keys() {
            self.on_shard_reply(node, shard, token, Reply::Failed(Unavailable::NotLeader.into()))?;
        }
        Ok(())
    }

    /// Starts to write an epoch. The node sometimes dies before that is durable, or before its agent can use it.
    pub(super) fn record_epoch(&mut self, node: usize, epoch: u64) {
        let write_us = self.rng.between(200, 50_000);
        self.schedule_on(node, write_us, NodeEvent::EpochDurable(epoch));
        let cases = if self.offline_drives(node).is_empty() { 20 } else { 4 };
        if self.has_faults && self.rng.one_in(cases) {
            let after_us = self.rng.pick(&[0, write_us]);
            self.schedule_on(node, after_us, NodeEvent::Stop);
        }
    }

    pub(super) fn on_epoch_durable(&mut self, node: usize, epoch: u64) {
        self.note(node, format_args!("records epoch {epoch}"));
        let directory = &mut self.nodes[node].directory;
        directory.epoch = directory.epoch.max(epoch);
        self.process(node).agent.iter_mut().for_each(|task| task.agent.on_epoch_recorded(epoch));
        self.wake_agent(node);
    }

    /// Records that no group needs the offline drives. Restarts the node if it can then use a blank drive.
    pub(super) fn release_drives(&mut self, node: usize) -> Result<(), ScenarioViolation> {
        for id in self.offline_drives(node) {
            self.check_release(node, id)?;
            let drives = &mut self.nodes[node].directory.drives;
            let entry = drives.layout.drives.iter_mut().find(|drive| drive.id == id).expect("the layout has the drive");
            if !std::mem::replace(&mut entry.is_released, true) && drives.absent.get(&id) == Some(&DriveState::Blank) {
                self.note(node, format_args!("releases {id:?}, and restarts"));
                self.schedule_on(node, 1_000, NodeEvent::Stop);
            }
        }
        Ok(())
    }
}
