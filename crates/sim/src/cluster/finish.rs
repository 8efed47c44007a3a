//! Final checks of a cluster run: once faults end, every group must serve and every acknowledged record must be
//! readable.

use std::collections::BTreeMap;

use engine::event::{LeadershipCommand, Op, Read, ReadLimits, ReadStart, Reply};
use engine::shard::{NodeMembership, ShardConfig, Skip, noted_basins, restore, restored_level};
use model::record::Command;
use model::stored::StoredRecords;
use model::{Failure, GroupId};
use replication::control::{ClusterRequest, Setting};

use super::clients::StreamOutcomes;
use super::divergence::SKIPPED_COUNT;
use super::node::ShardFiles;
use super::worker::Destination;
use super::{Cluster, PendingClusterRequest};
use crate::disk::Disk;
use crate::payload::{self, Attempt};
use crate::recovered_shard::RecoveredShard;
use crate::violation::{ScenarioViolation, violation};

impl Cluster {
    /// Ends all faults and verifies that groups serve, placement and replicas converge, and acknowledged records are
    /// readable. Then restarts all nodes and verifies the same from their disks alone.
    pub(super) fn heal_and_verify(&mut self) -> Result<(), ScenarioViolation> {
        self.end_faults();
        self.stop_log_filler()?;
        self.finish_operating()?;
        self.finish_kafka()?;
        if self.has_controller() {
            self.verify_convergence()?;
            // The remaining checks need every replica to stay where it is.
            self.send_with_retries(&Op::Cluster(Box::new(ClusterRequest::Set(Setting::BalancingPaused(true)))))?;
        }
        self.finish_consumers()?;
        self.finish_upgrade()?;
        // Leave time for requests that wait for the tier to get their replies.
        self.run_for(if self.scenario.has_tier { 3 * HEAL_US } else { HEAL_US })?;
        self.finish_keyed_clients()?;
        self.verify_cluster()?;
        self.verify_repairs()?;
        self.verify_levels()?;
        self.verify_leases_expire()?;
        self.running_nodes().into_iter().for_each(|node| self.kill(node));
        self.run_for(HEAL_US)?;
        self.verify_cluster()?;
        self.verify_standard_streams()?;
        self.verify_each_replica()?;
        self.verify_restore()?;
        self.verify_erasure()
    }

    fn end_faults(&mut self) {
        self.note(0, format_args!("gets no more faults, and neither do the others"));
        self.has_faults = false;
        self.partitions.clear();
        for node in 0..self.nodes.len() {
            self.nodes[node].slow_until_us = 0;
            self.nodes[node].full_until_us = 0;
            let agent = self.nodes[node].process.as_mut().and_then(|process| process.agent.as_mut());
            agent.into_iter().for_each(|task| task.stalled_until_us = 0);
            self.submit_and_forget(node, Op::Leadership(LeadershipCommand::Drain(false)));
        }
    }

    /// Makes each voter the leader in turn, and verifies that it serves all records without read repair once the bit
    /// flips are reverted.
    fn verify_each_replica(&mut self) -> Result<(), ScenarioViolation> {
        self.nodes.iter_mut().flat_map(|node| &mut node.directory.shards).for_each(ShardFiles::revert_bit_flips);
        let excused = if self.counts.corruptions > 0 { self.failed_reads() } else { vec![0; self.nodes.len()] };
        let turns_count = self.groups().map(|group| self.oracle.configuration(group).voters().count()).max();
        for turn in 0..turns_count.unwrap_or(0) {
            self.groups().try_for_each(|group| self.transfer_to_voter(group, turn))?;
            (0..self.streams.len()).try_for_each(|stream| self.verify_stream(stream))?;
            self.verify_followed_streams()?;
            self.verify_kafka()?;
        }
        let failed_reads = self.failed_reads();
        match failed_reads.iter().zip(excused).position(|(failed, excused)| *failed > excused) {
            Some(node) => Err(violation!("node {node} failed reads of records that it should have: {failed_reads:?}")),
            None => Ok(()),
        }
    }

    pub(super) fn failed_reads(&self) -> Vec<u64> {
        let of_node = |node| self.machines(node).map(|shard| shard.stats().corrupt_reads_total).sum::<u64>();
        (0..self.nodes.len()).map(of_node).collect()
    }

    /// Makes the voter at `position` lead a group, if the group has that many.
    pub(super) fn transfer_to_voter(&mut self, group: GroupId, position: usize) -> Result<(), ScenarioViolation> {
        let Some(voter) = self.oracle.configuration(group).voters().nth(position) else { return Ok(()) };
        for _ in 0..TRANSFER_ATTEMPTS_MAX {
            self.send_with_retries(&Op::Leadership(LeadershipCommand::Transfer(group, voter)))?;
            self.run_for(HEAL_US / 20)?;
            if self.leader_of(group).is_some_and(|node| self.nodes[node].id() == voter) {
                return Ok(());
            }
        }
        Err(violation!("the node with ID {} did not become the leader of {group:?}", voter.0))
    }

    fn verify_cluster(&mut self) -> Result<(), ScenarioViolation> {
        self.check_readers()?;
        // Readers legitimately wait at the tail, and marker tasks for the next transaction.
        let mut open = self.pending.iter().filter(|(_, pending_request)| {
            !matches!(pending_request, PendingClusterRequest::Read(_) | PendingClusterRequest::ReadIndex(..))
                && !matches!(pending_request, PendingClusterRequest::Kafka(call, _) if call.is_long_poll())
        });
        if let Some((token, pending_request)) = open.next() {
            return Err(violation!("request {token} to node {} never got a reply: {pending_request:?}", token >> 48));
        }
        self.groups().try_for_each(|group| self.verify_caught_up(group))?;
        self.verify_published_rows()?;
        self.verify_chunk_lists()?;
        self.verify_routes()?;
        self.verify_kafka()?;
        (0..self.streams.len()).try_for_each(|stream| self.verify_stream(stream))
    }

    /// Leaders keep proposing entries, for a transfer to the home node and for each unused chunk. So this only requires
    /// all running members to reach the highest index that is applied now.
    fn verify_caught_up(&mut self, group: GroupId) -> Result<(), ScenarioViolation> {
        let members: Vec<_> = self.member_nodes(group).into_iter().filter(|node| self.is_running(*node)).collect();
        let applied = |cluster: &Self| -> Vec<_> {
            members.iter().map(|node| cluster.replica(*node, group).map(|replica| replica.applied_index)).collect()
        };
        let last = applied(self).into_iter().max().flatten();
        for _ in 0..10 {
            if applied(self).iter().all(|index| *index >= last) {
                return Ok(());
            }
            self.run_for(HEAL_US / 50)?;
        }
        Err(violation!("the replicas of {group:?} on nodes {members:?} have not caught up: {:?}", applied(self)))
    }

    /// Verifies that nodes which have applied the same entry of group 0 have published the same topics and map.
    fn verify_published_rows(&self) -> Result<(), ScenarioViolation> {
        let mut by_index = BTreeMap::new();
        for (node, machine) in self.nodes.iter().enumerate() {
            let Some(process) = &machine.process else {
                continue;
            };
            let Some(replica) = self.replica(node, GroupId::METADATA) else {
                continue;
            };
            let (first, rows) = *by_index.entry(replica.applied_index).or_insert((node, &process.published_rows));
            if *rows != process.published_rows {
                return Err(violation!("the workers of nodes {first} and {node} see different rows of group 0"));
            }
        }
        Ok(())
    }

    /// Verifies that every chunk in a replica's chunk list exists in the bucket.
    fn verify_chunk_lists(&self) -> Result<(), ScenarioViolation> {
        for node in self.running_nodes() {
            for (shard, machine) in self.running_shards(node) {
                let files = &self.nodes[node].directory.shards[shard];
                for group in machine.replica_reports().map(|replica| replica.group) {
                    let chunks = files.disk.known_chunks.chunks(group);
                    if let Some(chunk) = chunks.iter().find(|chunk| !self.tier.chunks.contains(group, chunk.id)) {
                        return Err(violation!("node {node} lists the deleted chunk {:?} of {group:?}", chunk.id));
                    }
                }
            }
        }
        Ok(())
    }

    /// Verifies that every node reaches the leader of every group, with or without a replica.
    pub(super) fn verify_routes(&mut self) -> Result<(), ScenarioViolation> {
        for node in self.running_nodes() {
            for group in self.groups() {
                self.retry(Destination::Leader, &Op::AppliedIndex { group }, |_| Some(node))?;
            }
        }
        Ok(())
    }

    /// Simulates the loss of all disks, and verifies that the tier has every acknowledged record.
    fn verify_restore(&mut self) -> Result<(), ScenarioViolation> {
        if !self.scenario.has_tier {
            return Ok(());
        }
        // Leave time for the upload of the records that the earlier checks have appended.
        self.run_for(3 * HEAL_US)?;
        let (mut scratch, disk) = self.restore_scratch_shard()?;
        for stream in 0..self.streams.len() {
            let send =
                |_: &mut Self, op| scratch.execute(&disk, op).ok_or_else(|| violation!("a read is blocked on a write"));
            let found = self.read_all(stream, send)?.unwrap_or_default();
            let history = &self.streams[stream];
            if let Some(lost) = history.find_lost(&history.acked, &found) {
                return Err(violation!("an acknowledged append to s{stream} is missing from the tier: {lost}"));
            }
            if self.scenario.has_rewinds() {
                self.verify_nothing_returns(stream, &found)?;
            }
        }
        self.verify_restored_claims(&mut scratch, &disk)?;
        // The Kafka clients stopped many flush intervals ago, so the tier has all that they wrote.
        let send = |op| scratch.execute(&disk, op).ok_or_else(|| violation!("a read is blocked on a write"));
        let verified = self.kafka.as_mut().map_or(Ok(()), |workload| workload.verify(send));
        verified.map_err(|violation| violation!("after a restore: {violation}"))
    }

    /// Verifies that the tier has no untrimmed attempt that the cluster lacks, such as one that a rewind has lost.
    fn verify_nothing_returns(
        &mut self,
        stream: usize,
        restored: &BTreeMap<Attempt, u64>,
    ) -> Result<(), ScenarioViolation> {
        let served = self.read_all(stream, |cluster, op| cluster.send_with_retries(&op))?.unwrap_or_default();
        let mut untrimmed = restored.iter().filter(|(_, first)| **first >= self.streams[stream].trimmed);
        match untrimmed.find(|(attempt, first)| served.get(*attempt) != Some(*first)) {
            Some((attempt, first)) => Err(violation!(
                "a restore of s{stream} has attempt {attempt} at {first}, but the cluster has it at {:?}",
                served.get(attempt)
            )),
            None => Ok(()),
        }
    }

    /// Restores all groups from a copy of the tier into one shard, which only serves reads.
    pub(super) fn restore_scratch_shard(&self) -> Result<(RecoveredShard, Disk), ScenarioViolation> {
        let tier = self.tier.clone();
        let groups: Vec<_> = self.groups().map(|id| tier.group(id)).collect();
        let config = ShardConfig {
            membership: NodeMembership::standalone(),
            routes: self.routes.clone(),
            feature_level: restored_level(&groups),
            ..self.nodes[0].config.clone()
        };
        let (log, _) = noted_basins(&groups)
            .and_then(|basins| restore(&config, groups, &basins, Skip::NONE))
            .map_err(ScenarioViolation)?;
        let disk = Disk::restored(config.segment_bytes, tier, log);
        Ok((RecoveredShard::recover(config, &disk, self.now(0))?, disk))
    }

    pub(super) fn verify_stream(&mut self, stream: usize) -> Result<(), ScenarioViolation> {
        let Some(found) = self.read_all(stream, |cluster, op| cluster.send_with_retries(&op))? else { return Ok(()) };
        self.streams[stream].check_sessions(&found)?;
        let history @ StreamOutcomes { acked, rejected, read, .. } = &self.streams[stream];
        for (how, reported) in [("acknowledged", acked), ("read", read)] {
            if let Some(lost) = history.find_lost(reported, &found) {
                return Err(violation!("an append that was {how} is missing from s{stream}: {lost}"));
            }
        }
        match rejected.iter().find(|attempt| found.contains_key(attempt)) {
            Some(attempt) => Err(violation!("attempt {attempt} was rejected but is in s{stream}")),
            None => Ok(()),
        }
    }

    /// Reads a stream and returns the first sequence number of each attempt in it. Returns `None` if the read is
    /// rejected and no append was acknowledged.
    pub(super) fn read_all(
        &mut self,
        stream: usize,
        mut send: impl FnMut(&mut Self, Op) -> Result<Reply, ScenarioViolation>,
    ) -> Result<Option<BTreeMap<Attempt, u64>>, ScenarioViolation> {
        let mut found = BTreeMap::new();
        let mut from = 0;
        let mut current_token = None;
        let mut next = None;
        let mut gaps = Vec::new();
        loop {
            let limits = ReadLimits { batches: 16, ..ReadLimits::default() };
            let read = Read::new(self.target(stream), ReadStart::SeqNum(from), limits);
            let reply = send(self, Op::Read(read))?;
            if matches!(reply, Reply::Failed(Failure::Rejected(_))) && self.streams[stream].acked.is_empty() {
                return Ok(None);
            }
            let Reply::Read(read) = reply else {
                return Err(violation!("unexpected reply to a read of s{stream}: {reply:?}"));
            };
            for run in read.batches.iter().flat_map(|batch| &batch.runs) {
                for record in StoredRecords::new(run) {
                    let record = record.map_err(|error| violation!("s{stream}: {error:?}"))?;
                    let number = record.position.seq_num;
                    if let Some(expected) = next.replace(number + 1).filter(|expected| *expected != number) {
                        gaps.push(expected..number);
                        // A restore takes the token from the catalog, which can be older or newer than the records.
                        current_token = None;
                        let skips = &self.streams[stream].skips;
                        if !skips.explain(&gaps, SKIPPED_COUNT.into()) {
                            return Err(violation!("s{stream} has the gaps {gaps:?}, but its rewinds allow {skips:?}"));
                        }
                    }
                    if let Some(command) = record.command() {
                        if let Command::Fence(token) = command {
                            current_token = Some(token);
                        }
                        continue;
                    }
                    let origin = payload::identify(&record, None);
                    let (attempt, index_in_batch) =
                        origin.ok_or_else(|| violation!("s{stream} has a record that no client sent"))?;
                    let wanted = self.streams[stream].fenced.get(&attempt);
                    if wanted.is_some() && current_token.is_some() && wanted != current_token.as_ref() {
                        return Err(violation!(
                            "s{stream} stored attempt {attempt} under fencing token {current_token:?} instead of \
                         {wanted:?}"
                        ));
                    }
                    if index_in_batch == 0 && found.insert(attempt, record.position.seq_num).is_some() {
                        return Err(violation!("s{stream} has attempt {attempt} twice"));
                    }
                }
            }
            if read.next_seq_num == read.tail.seq_num {
                return Ok(Some(found));
            }
            from = read.next_seq_num;
        }
    }
}

impl StreamOutcomes {
    /// Describes the first untrimmed attempt that is not at the position reported to a client.
    fn find_lost(&self, reported: &BTreeMap<u64, Attempt>, found: &BTreeMap<Attempt, u64>) -> Option<String> {
        let mut reported = reported.range(self.trimmed..);
        let (first, attempt) = reported.find(|(first, attempt)| found.get(attempt) != Some(first))?;
        Some(format!("attempt {attempt} was reported at {first} but found at {:?}", found.get(attempt)))
    }
}

/// Time allowed for recovery after the last fault.
const HEAL_US: u64 = 5_000_000;
const TRANSFER_ATTEMPTS_MAX: usize = 8;
