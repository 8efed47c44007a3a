//! Final checks of a cluster run: once faults end, every group must serve and every acknowledged record must be
//! readable.

use std::collections::BTreeMap;

use engine::event::{LeadershipCommand, Op, Read, ReadLimits, ReadStart, Reply};
use engine::shard::{ShardConfig, noted_basins, restore};
use model::ShardId;
use model::record::Command;
use model::stored::StoredRecords;
use replication::ReplicaConfig;

use super::clients::{STREAMS, StreamOutcomes};
use super::{Cluster, ClusterNode, PendingClusterRequest};
use crate::disk::Disk;
use crate::payload::{self, Attempt};
use crate::recovered_shard::RecoveredShard;
use crate::violation::{ScenarioViolation, violation};

impl Cluster {
    /// Ends all faults and verifies that groups serve, replicas converge and acknowledged records are readable. Then
    /// restarts all nodes and verifies the same from their disks alone.
    pub(super) fn heal_and_verify(&mut self) -> Result<(), ScenarioViolation> {
        self.has_faults = false;
        self.partitions.clear();
        for node in &mut self.nodes {
            (node.paused_until_us, node.slow_until_us, node.full_until_us) = (0, 0, 0);
        }
        self.stop_log_filler()?;
        self.finish_growing()?;
        self.finish_operating()?;
        self.finish_resizing()?;
        self.finish_kafka()?;
        // Leave time for requests that wait for the tier to get their replies.
        self.run_for(if self.nodes[0].config.has_tier { 3 * HEAL_US } else { HEAL_US })?;
        self.verify_cluster()?;
        self.verify_leases_expire()?;
        for node in self.members() {
            self.kill(node);
        }
        self.run_for(HEAL_US)?;
        self.verify_cluster()?;
        self.verify_each_replica()?;
        self.verify_restore()
    }

    /// Makes each replica the leader in turn, and verifies that it serves all records without read repair once the bit
    /// flips are reverted.
    fn verify_each_replica(&mut self) -> Result<(), ScenarioViolation> {
        let misses = |node: &ClusterNode| node.shard.as_ref().map_or(0, |shard| shard.stats().corrupt_reads_total);
        self.nodes.iter_mut().for_each(ClusterNode::revert_bit_flips);
        for node in self.members() {
            let excused = if self.counts.corruptions > 0 { misses(&self.nodes[node]) } else { 0 };
            for group in self.routes.groups_of(ShardId(0)).collect::<Vec<_>>() {
                let me = self.nodes[node].config.voters.local_id;
                self.send_with_retries(&Op::Leadership(LeadershipCommand::Transfer(group, me)))?;
            }
            self.run_for(HEAL_US / 5)?;
            if let Some(stream) = (0..STREAMS).find(|stream| !self.leads(node, *stream)) {
                return Err(violation!("node {node} did not become the leader of s{stream}\n{}", self.debug_state()));
            }
            (0..STREAMS).try_for_each(|stream| self.verify_stream(stream))?;
            self.verify_kafka()?;
            let failed_reads = misses(&self.nodes[node]) - excused;
            if failed_reads > 0 {
                return Err(violation!(
                    "node {node} failed {failed_reads} reads of records that it should have locally"
                ));
            }
        }
        Ok(())
    }

    fn verify_cluster(&mut self) -> Result<(), ScenarioViolation> {
        self.check_readers()?;
        // Readers legitimately wait at the tail, and marker tasks for the next transaction.
        let mut open = self.pending.iter().filter(|(_, pending_request)| {
            !matches!(pending_request, PendingClusterRequest::Read(_))
                && !matches!(pending_request, PendingClusterRequest::Kafka(call) if call.is_long_poll())
        });
        if let Some((token, pending_request)) = open.next() {
            return Err(violation!("request {token} ({pending_request:?}) never got a reply"));
        }
        for group in self.routes.groups_of(ShardId(0)).collect::<Vec<_>>() {
            let members: Vec<_> = self.members().into_iter().filter(|node| self.nodes[*node].hosts(group)).collect();
            let applied = |nodes: &[ClusterNode]| {
                members.iter().map(|node| nodes[*node].applied.get(&group).copied()).collect::<Vec<_>>()
            };
            // Leaders keep proposing entries, for a transfer to the home node and for each unused chunk. So only
            // require all replicas to reach the highest index that is applied now.
            let last = applied(&self.nodes).into_iter().max().flatten();
            for _ in 0..5 {
                if applied(&self.nodes).iter().any(|index| *index < last) {
                    self.run_for(HEAL_US / 50)?;
                }
            }
            let applied = applied(&self.nodes);
            if applied.iter().any(|index| *index < last) {
                return Err(violation!(
                    "replicas of {group:?} have not caught up: {applied:?}\n{}",
                    self.debug_state()
                ));
            }
        }
        self.verify_chunk_lists()?;
        self.verify_kafka()?;
        (0..STREAMS).try_for_each(|stream| self.verify_stream(stream))
    }

    /// Verifies that every chunk in a replica's chunk list exists in the bucket.
    fn verify_chunk_lists(&self) -> Result<(), ScenarioViolation> {
        for node in self.members() {
            let known = &self.nodes[node].disk.known_chunks;
            for group in self.routes.groups_of(ShardId(0)) {
                if let Some(chunk) =
                    known.chunks(group).iter().find(|chunk| !self.tier.chunks.contains(group, chunk.id))
                {
                    return Err(violation!("node {node} lists chunk {:?} of {group:?}, which was deleted", chunk.id));
                }
            }
        }
        Ok(())
    }

    /// Simulates the loss of all disks, and verifies that the tier has every acknowledged record of the write-through
    /// streams.
    fn verify_restore(&mut self) -> Result<(), ScenarioViolation> {
        let config = ShardConfig {
            voters: ReplicaConfig::single_node(),
            routes: self.routes.clone(),
            ..self.nodes[0].config.clone()
        };
        if !config.has_tier {
            return Ok(());
        }
        let tier = self.tier.without_zone(self.last_event_id);
        let groups: Vec<_> = self.routes.groups_of(ShardId(0)).map(|id| tier.group(id)).collect();
        let (log, _) =
            noted_basins(&groups).and_then(|basins| restore(&config, groups, &basins, 0)).map_err(ScenarioViolation)?;
        let disk = Disk::restored(config.segment_bytes, tier, log);
        let mut scratch = RecoveredShard::recover(config, &disk, self.now(0))?;
        for stream in (0..STREAMS).filter(|stream| self.is_write_through(*stream)).collect::<Vec<_>>() {
            let send =
                |_: &mut Self, op| scratch.execute(&disk, op).ok_or_else(|| violation!("a read is blocked on a write"));
            let found = self.read_all(stream, send)?.unwrap_or_default();
            let history = &self.streams[stream];
            if let Some(lost) = history.find_lost(&history.acked, &found) {
                return Err(violation!("an acknowledged append to s{stream} is missing from the tier: {lost}"));
            }
        }
        // The Kafka clients stopped many flush intervals ago, so the tier has all that they wrote.
        let send = |op| scratch.execute(&disk, op).ok_or_else(|| violation!("a read is blocked on a write"));
        let verified = self.kafka.as_mut().map_or(Ok(()), |workload| workload.verify(send));
        verified.map_err(|violation| violation!("after a restore: {violation}"))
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

    /// Reads a stream and returns the first sequence number of each attempt in it. Returns `None` if the read fails and
    /// no append was acknowledged.
    fn read_all(
        &mut self,
        stream: usize,
        mut send: impl FnMut(&mut Self, Op) -> Result<Reply, ScenarioViolation>,
    ) -> Result<Option<BTreeMap<Attempt, u64>>, ScenarioViolation> {
        let (mut found, mut from, mut current_token, mut next) = (BTreeMap::new(), 0, None, None);
        loop {
            let limits = ReadLimits { batches: 16, ..ReadLimits::default() };
            let read = Read::new(self.target(stream), ReadStart::SeqNum(from), limits);
            let reply = send(self, Op::Read(read))?;
            if matches!(reply, Reply::Failed(_)) && self.streams[stream].acked.is_empty() {
                return Ok(None);
            }
            let Reply::Read(read) = reply else {
                return Err(violation!("unexpected reply to a read of s{stream}: {reply:?}"));
            };
            for run in read.batches.iter().flat_map(|batch| &batch.runs) {
                for record in StoredRecords::new(run) {
                    let record = record.map_err(|error| violation!("s{stream}: {error:?}"))?;
                    let number = record.position.seq_num;
                    if next.replace(number + 1).is_some_and(|next| next != number) {
                        return Err(violation!("s{stream} has a gap before record {number}"));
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
