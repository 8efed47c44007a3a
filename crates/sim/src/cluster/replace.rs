//! Node replacement after permanent disk loss, following the steps of `millrace cluster replace`.
//!
//! All surviving nodes fence the lost node at the same instant. Each then restarts, at a random time, with the
//! replacement among its voters. No other node is replaced until this completes.

use std::collections::BTreeMap;

use engine::log::Geometry;
use replication::{ReplicaConfig, ReplicaId};

use super::durable_log::DurableLog;
use super::grow::Growth;
use super::{Cluster, ClusterEvent, ClusterNode};
use crate::disk::Disk;
use crate::payload::Attempt;

impl ClusterNode {
    /// Returns true if the replica's disk has the attempt at this position, or had it when the disk was lost.
    fn has(&self, replica: ReplicaId, attempt: Attempt, first: u64) -> bool {
        let lost = self.lost_disk.as_ref().map(|(id, durable_log)| (*id, durable_log));
        let disks = [Some((self.config.voters.local_id, &self.durable_log)), lost];
        disks
            .into_iter()
            .flatten()
            .any(|(id, durable_log)| id == replica && durable_log.first_seq_num(attempt) == Some(first))
    }

    /// Returns the id that the node gets with a new data directory.
    pub(super) const fn successor_id(&self) -> ReplicaId {
        ReplicaId(self.config.voters.local_id.0 + 100)
    }

    /// Resets the node to an empty disk and a new replica ID.
    pub(super) fn reset_as_new_node(&mut self) {
        let old = self.config.voters.local_id;
        let new = self.successor_id();
        self.config.voters.local_id = new;
        self.config.directory_id = u128::from(new.0);
        self.disk = Disk::new(self.config.segment_bytes);
        let empty = DurableLog::new(Geometry { segment_bytes: self.config.segment_bytes });
        self.lost_disk = Some((old, std::mem::replace(&mut self.durable_log, empty)));
        self.applied = BTreeMap::new();
        self.is_corrupt = false;
        self.bit_flips.clear();
    }

    /// Clears the non-voting flags once the node votes in all groups, making it a regular member.
    pub(super) fn clear_non_voting_flags(&mut self) {
        let is_settled = self.is_settled();
        self.config.voters.is_replacement &= !is_settled;
        self.config.voters.has_lost_state &= !is_settled;
    }

    /// Returns true if the node runs with its recorded voters and votes in all groups.
    pub(super) fn is_settled(&self) -> bool {
        let shard = self.shard.as_ref().filter(|_| self.active_voters.members == self.config.voters.members);
        shard.is_some_and(|shard| shard.stats().groups.voting_count == shard.replicas().count() as u64)
    }
}

impl Cluster {
    /// Returns true if a majority of `voters` has the attempt on disk.
    pub(super) fn is_on_majority(&self, voters: &ReplicaConfig, attempt: Attempt, first: u64) -> bool {
        let holders = voters.voter_ids().filter(|id| self.nodes.iter().any(|node| node.has(*id, attempt, first)));
        2 * holders.count() > voters.voter_ids().count()
    }

    /// Returns true if all members have caught up and the cluster can lose this node's disk without losing data.
    pub(super) fn can_lose(&mut self, node: usize) -> bool {
        let members = self.members();
        let is_stable = |at: &usize| self.nodes[*at].is_settled() && self.nodes[*at].config.voters.learners.is_empty();
        // If two disks lose the same entry, the third may not have it.
        let is_only_corrupt_node = self.corrupt_node.is_none_or(|corrupt_node| corrupt_node == node);
        let is_redundant_member = members.len() > 2 && members.contains(&node);
        let can_lose =
            self.growth == Growth::Done && is_only_corrupt_node && is_redundant_member && members.iter().all(is_stable);
        if can_lose {
            members.iter().for_each(|at| self.nodes[*at].clear_non_voting_flags());
        }
        can_lose
    }

    pub(super) fn replace(&mut self, node: usize) {
        if !self.can_lose(node) {
            return;
        }
        let members = self.members();
        self.kill(node);
        self.counts.replaced += 1;
        let old = self.nodes[node].config.voters.local_id;
        let shards = self.shards_of(node);
        // A connection names both of its ends, so the new node never receives what was sent to the lost one.
        self.queue.retain(
            |_, (to, _, scheduled)| !matches!(scheduled, ClusterEvent::PeerMessage { from, .. } if *from == old || shards.contains(to)),
        );
        shards.iter().for_each(|shard| self.nodes[*shard].reset_as_new_node());
        self.corrupt_node = self.corrupt_node.filter(|corrupt_node| *corrupt_node != node);
        let new = self.nodes[node].config.voters.local_id;
        let number = self.next_configuration_number();
        for at in members {
            let voters = &mut self.nodes[at].config.voters;
            voters.members.iter_mut().filter(|id| **id == old).for_each(|id| *id = new);
            voters.is_replacement = shards.contains(&at);
            self.nodes[at].record_configuration(number);
            if !shards.contains(&at) && at == self.process_of(at) {
                let after_us = self.rng.between(1_000, 3_000_000);
                self.schedule(after_us, at, ClusterEvent::Stop);
            }
        }
    }
}
