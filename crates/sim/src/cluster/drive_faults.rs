//! The faults of drives, and the operator who repairs and adds drives (`millrace-sim --operator drives`).
//!
//! Any number of drives may fail or be missing at once. They return at a random time before, during or after the
//! replacement of their replicas. A drive loses its contents only while each of its groups can do without it.

use engine::driver::DriveId;
use engine::event::Op;
use model::GroupId;
use replication::control::{ClusterRequest, DriveState, Setting, Settings};
use replication::membership::{Member, Role};

use super::Cluster;
use super::layout::NODE_SHARDS_MAX;
use super::node::ClusterNode;
use crate::violation::{ScenarioViolation, violation};

impl Cluster {
    /// Performs one action. Returns the delay before the next one, in microseconds.
    pub(super) fn operate_drives(&mut self) -> u64 {
        if self.oracle.map.settings().repair_delay_secs == Settings::default().repair_delay_secs {
            let delay_secs = self.rng.pick(&[1, 2, 5]);
            self.command(ClusterRequest::Set(Setting::RepairDelaySecs(delay_secs)));
        } else if !self.oracle.map.settings().allows_in_place_moves {
            self.command(ClusterRequest::Set(Setting::InPlaceMoves(true)));
        }
        if let Some(node) = self.any_running_node().filter(|_| self.has_faults) {
            let is_impaired = |it: &usize| !self.offline_drives(*it).is_empty();
            let impaired: Vec<_> = (0..self.nodes.len()).filter(is_impaired).collect();
            if impaired.is_empty() || self.rng.one_in(5) {
                self.change_drives(node);
            } else {
                let node = self.rng.pick(&impaired);
                self.repair_drive(node);
            }
        }
        self.rng.between(300_000, 2_000_000)
    }

    /// Sometimes fails the drive of a new replica that has just sent its first message. That is the short time in which
    /// its node could create it again, as a learner.
    pub(super) fn threaten_new_replica(&mut self, node: usize, drive: DriveId) {
        if self.has_faults && !self.is_loss_in_progress() && drive != DriveId::DATA && self.rng.one_in(12) {
            let for_us = self.rng.below(500);
            self.stall_drive(node, drive, for_us);
        }
    }

    /// Fails a drive of a running node, or restarts the node with fewer or more drives.
    fn change_drives(&mut self, node: usize) {
        let ClusterNode { config, directory, .. } = &mut self.nodes[node];
        let drives = &mut directory.drives;
        let mut ids: Vec<_> = drives.all().skip(1).collect();
        let may_grow = drives.absent.is_empty() && drives.layout.shards.len() < NODE_SHARDS_MAX;
        match self.rng.below(12) {
            0..5 if !ids.is_empty() => {
                // A write fails at once, or the watchdog ends a stall.
                let id = self.rng.pick(&ids);
                let for_us_max = self.rng.pick(&[0, 2_000, 100_000, 8_000_000]);
                let for_us = self.rng.between(0, for_us_max);
                return self.stall_drive(node, id, for_us);
            }
            5..8 if !ids.is_empty() => {
                // A cloud instance returns from a stop without any of its drives.
                if !self.rng.one_in(3) {
                    ids = vec![self.rng.pick(&ids)];
                }
                for id in ids {
                    drives.absent.entry(id).or_insert(DriveState::Missing);
                }
            }
            0..10 if may_grow => _ = drives.add(&mut self.rng),
            10 if may_grow && !ids.is_empty() => drives.grow(config, drives.layout.shards.len()),
            _ => return,
        }
        self.restart_with_drives(node);
    }

    /// Mounts an offline drive again, puts a blank one in its place, removes it, or waits.
    fn repair_drive(&mut self, node: usize) {
        let offline = self.offline_drives(node);
        let id = self.rng.pick(&offline);
        let may_lose = self.members_on(node, id).iter().all(|(group, member)| self.is_expendable(*group, member));
        let drives = &mut self.nodes[node].directory.drives;
        let is_blank = drives.absent.get(&id) == Some(&DriveState::Blank);
        match self.rng.below(10) {
            0 | 1 if !is_blank => _ = drives.absent.remove(&id),
            2 | 3 if may_lose && !is_blank => _ = drives.absent.insert(id, DriveState::Blank),
            // `drive remove --force`, followed by `drive add`, which refuses while another drive is absent.
            4 | 5 if may_lose && drives.absent.keys().all(|other| *other == id) => {
                if drives.layout.drives.len() <= 2 || self.rng.one_in(2) {
                    drives.add(&mut self.rng);
                }
                self.kill(node);
                self.forget_drive(node, id, None);
            }
            _ => return,
        }
        self.restart_with_drives(node);
    }

    fn restart_with_drives(&mut self, node: usize) {
        let drives = &self.nodes[node].directory.drives;
        let all: Vec<_> = drives.all().collect();
        let absent = drives.absent.clone();
        self.note(node, format_args!("is restarted with {all:?}, of which these are absent: {absent:?}"));
        self.kill(node);
    }

    /// Returns true if a group keeps its records and its quorum without a member whose drive is offline.
    ///
    /// The controller must know of the loss, and must not be replacing another voter on its own node. Such a move
    /// demotes that voter first, and so counts on this one.
    fn is_expendable(&self, group: GroupId, member: &Member) -> bool {
        let configuration = self.oracle.configuration(group);
        let Some(row) = self.oracle.map.group(group) else {
            return false;
        };
        let stays = |it: &Member| it.role == Role::Voter && row.target().voters.contains(&it.store);
        let mut others = configuration.members.iter().filter(|other| other.id != member.id);
        row.is_lost(member)
            && row.configuration() == configuration
            && configuration.members.len() >= 3
            && others.all(|other| stays(other) && self.is_intact(group, other))
    }

    /// Mounts every drive that still exists.
    pub(super) fn mount_drives(&mut self) {
        for node in 0..self.nodes.len() {
            let ClusterNode { directory, process, .. } = &mut self.nodes[node];
            directory.drives.absent.retain(|_, state| *state == DriveState::Blank);
            if process.iter().flat_map(|it| &it.shards).any(|shard| shard.is_stalled || shard.machine.is_none()) {
                self.restart_with_drives(node);
            }
        }
    }

    /// Mounts the drives, and then verifies the response to one more failure.
    pub(super) fn finish_drives(&mut self) -> Result<(), ScenarioViolation> {
        self.mount_drives();
        self.change_setting(Setting::BalancingPaused(true))?;
        self.converge(SETTLE_US, Self::append_to_random_stream)?;
        self.verify_drive_failure()?;
        self.change_setting(Setting::InPlaceMoves(true))?;
        self.change_setting(Setting::BalancingPaused(false))
    }

    /// Fails one drive of a healthy cluster. The node must keep serving, its other replicas must be able to lead, and
    /// the groups must be repaired without an operator. The drive then returns, with replicas that have been replaced.
    fn verify_drive_failure(&mut self) -> Result<(), ScenarioViolation> {
        let drives_of = |node: usize| self.nodes[node].directory.drives.all().skip(1).map(move |id| (node, id));
        let drives = (0..self.nodes.len()).flat_map(drives_of);
        let used: Vec<_> = drives.filter(|(node, id)| !self.members_on(*node, *id).is_empty()).collect();
        if used.is_empty() {
            return Err(violation!("no drive has a replica"));
        }
        let (node, id) = self.rng.pick(&used);
        let lost = self.members_on(node, id);
        let incarnation = self.nodes[node].incarnation;
        self.stall_drive(node, id, 1_000);
        self.run_for(10_000)?;
        self.verify_routes()?;
        for group in self.groups().filter(|group| lost.iter().all(|(other, _)| other != group)) {
            let position = self.oracle.configuration(group).voters().position(|it| it == self.nodes[node].id());
            position.map_or(Ok(()), |position| self.transfer_to_voter(group, position))?;
        }
        self.converge(SETTLE_US, Self::append_to_random_stream)?;
        if self.nodes[node].incarnation != incarnation {
            return Err(violation!("node {node} has restarted because of the failure of {id:?}"));
        }
        self.restart_with_drives(node);
        Ok(())
    }

    fn change_setting(&mut self, setting: Setting) -> Result<(), ScenarioViolation> {
        let request = ClusterRequest::Set(setting);
        self.send_with_retries(&Op::Cluster(Box::new(request))).map(drop)
    }
}

/// Longer than a restart takes, so that a node which has released a blank drive is back.
const SETTLE_US: u64 = 3_000_000;
