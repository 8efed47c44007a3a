//! Node replacement after permanent disk loss, following the steps of `millrace cluster replace`.
//!
//! All surviving nodes fence the lost node at the same instant. Each then restarts, at a random time, with the
//! replacement among its voters. No other node is replaced until this completes.

use std::collections::BTreeMap;

use engine::log::Geometry;
use replication::{ReplicaId, Voters};

use super::grow::Growth;
use super::holds::Holds;
use super::{Cluster, Node, What};
use crate::disk::Disk;
use crate::payload::Attempt;

impl Node {
    /// Returns true if the replica's disk has the attempt at this position, or had it when the disk was lost.
    fn has(&self, replica: ReplicaId, attempt: Attempt, first: u64) -> bool {
        let lost = self.lost.as_ref().map(|(id, holds)| (*id, holds));
        let disks = [Some((self.config.voters.me, &self.holds)), lost];
        disks.into_iter().flatten().any(|(id, holds)| id == replica && holds.first_of(attempt) == Some(first))
    }

    /// Returns the id that the node gets with a new data directory.
    pub(super) const fn successor_id(&self) -> ReplicaId {
        ReplicaId(self.config.voters.me.0 + 100)
    }

    /// Resets the node to an empty disk and a new replica ID.
    pub(super) fn begin_anew(&mut self) {
        let old = self.config.voters.me;
        let new = self.successor_id();
        self.config.voters.me = new;
        self.config.directory_id = u128::from(new.0);
        self.disk = Disk::new(self.config.segment_bytes);
        let nothing = Holds::new(Geometry { segment_bytes: self.config.segment_bytes });
        self.lost = Some((old, std::mem::replace(&mut self.holds, nothing)));
        self.applied = BTreeMap::new();
        self.is_damaged = false;
        self.flipped.clear();
    }

    /// Clears the non-voting flags once the node votes in all groups, making it a regular member.
    pub(super) fn note_settled(&mut self) {
        let is_settled = self.is_settled();
        self.config.voters.is_newcomer &= !is_settled;
        self.config.voters.has_lost &= !is_settled;
    }

    /// Returns true if the node runs with its recorded voters and votes in all groups.
    pub(super) fn is_settled(&self) -> bool {
        let shard = self.shard.as_ref().filter(|_| self.runs_with.all == self.config.voters.all);
        shard.is_some_and(|shard| shard.stats().groups.voting_count == shard.replicas().count() as u64)
    }
}

impl Cluster {
    /// Returns true if a majority of `voters` has the attempt on disk.
    pub(super) fn is_on_majority(&self, voters: &Voters, attempt: Attempt, first: u64) -> bool {
        let holders = voters.voting().filter(|id| self.nodes.iter().any(|node| node.has(*id, attempt, first)));
        2 * holders.count() > voters.voting().count()
    }

    /// Returns true if all members have caught up and the cluster can lose this node's disk without losing data.
    pub(super) fn can_lose(&mut self, node: usize) -> bool {
        let members = self.members();
        let is_quiet = |at: &usize| self.nodes[*at].is_settled() && self.nodes[*at].config.voters.learners.is_empty();
        // If two disks lose the same entry, the third may not have it.
        let is_first = self.flawed.is_none_or(|flawed| flawed == node);
        let is_missed = members.len() > 2 && members.contains(&node);
        let can_lose = self.growth == Growth::Done && is_first && is_missed && members.iter().all(is_quiet);
        if can_lose {
            members.iter().for_each(|at| self.nodes[*at].note_settled());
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
        let old = self.nodes[node].config.voters.me;
        let shards = self.shards_of(node);
        // A connection names both of its ends, so the new node never receives what was sent to the lost one.
        self.queue.retain(
            |_, (to, _, what)| !matches!(what, What::Heard { from, .. } if *from == old || shards.contains(to)),
        );
        shards.iter().for_each(|shard| self.nodes[*shard].begin_anew());
        self.flawed = self.flawed.filter(|flawed| *flawed != node);
        let new = self.nodes[node].config.voters.me;
        let number = self.next_configuration_number();
        for at in members {
            let voters = &mut self.nodes[at].config.voters;
            voters.all.iter_mut().filter(|id| **id == old).for_each(|id| *id = new);
            voters.is_newcomer = shards.contains(&at);
            self.nodes[at].record_configuration(number);
            if !shards.contains(&at) && at == self.process_of(at) {
                let after_us = self.rng.between(1_000, 3_000_000);
                self.soon(after_us, at, What::Stop);
            }
        }
    }
}
