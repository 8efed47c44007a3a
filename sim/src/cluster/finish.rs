//! Final checks of a cluster run: once faults end, every group must serve and every acknowledged record must be
//! readable.

use std::collections::BTreeMap;

use engine::event::{LeadOrder, Op, Read, ReadLimits, ReadStart, Reply};
use engine::shard::{ShardConfig, noted_basins, restore};
use model::ShardId;
use model::record::Command;
use model::stored::StoredRecords;
use replication::Voters;

use super::clients::{STREAMS, Written};
use super::{Asked, Broken, Cluster, Node};
use crate::disk::Disk;
use crate::payload::{self, Attempt};
use crate::scratch::Scratch;

impl Cluster {
    /// Ends all faults and verifies that groups serve, replicas converge and acknowledged records are readable. Then
    /// restarts all nodes and verifies the same from their disks alone.
    pub(super) fn heal(&mut self) -> Result<(), Broken> {
        self.has_faults = false;
        self.cuts.clear();
        for node in &mut self.nodes {
            (node.paused_until_us, node.slow_until_us, node.full_until_us) = (0, 0, 0);
        }
        self.end_flood()?;
        self.finish_growing()?;
        self.finish_operating()?;
        self.finish_resizing()?;
        // Leave time for requests that wait for the tier to get their replies.
        self.go_on(if self.nodes[0].config.has_tier { 3 * HEALS_US } else { HEALS_US })?;
        self.look_at_all()?;
        self.let_leases_run_out()?;
        for node in self.members() {
            self.kill(node);
        }
        self.go_on(HEALS_US)?;
        self.look_at_all()?;
        self.look_at_each_replica()?;
        self.look_at_restored()
    }

    /// Makes each replica the leader in turn, and verifies that it serves all records without read repair once the bit
    /// flips are reverted.
    fn look_at_each_replica(&mut self) -> Result<(), Broken> {
        let misses = |node: &Node| node.shard.as_ref().map_or(0, |shard| shard.stats().damaged_reads_total);
        self.nodes.iter_mut().for_each(Node::unflip);
        for node in self.members() {
            let excused = if self.counts.damaged > 0 { misses(&self.nodes[node]) } else { 0 };
            for group in self.routes.groups_of(ShardId(0)).collect::<Vec<_>>() {
                let me = self.nodes[node].config.voters.me;
                self.insist(&Op::Lead(LeadOrder::Move(group, me)))?;
            }
            self.go_on(HEALS_US / 5)?;
            if let Some(stream) = (0..STREAMS).find(|stream| !self.leads(node, *stream)) {
                return Err(format!("node {node} did not become the leader of s{stream}\n{}", self.doing()));
            }
            (0..STREAMS).try_for_each(|stream| self.look_at(stream))?;
            let asked_others = misses(&self.nodes[node]) - excused;
            if asked_others > 0 {
                return Err(format!("node {node} failed {asked_others} reads of records that it should have locally"));
            }
        }
        Ok(())
    }

    fn look_at_all(&mut self) -> Result<(), Broken> {
        self.check_readers()?;
        // Readers legitimately wait at the tail.
        let mut open = self.pending.iter().filter(|(_, asked)| !matches!(asked, Asked::Records(_)));
        if let Some((token, asked)) = open.next() {
            return Err(format!("request {token} ({asked:?}) never got a reply"));
        }
        for group in self.routes.groups_of(ShardId(0)).collect::<Vec<_>>() {
            let members: Vec<_> = self.members().into_iter().filter(|node| self.nodes[*node].hosts(group)).collect();
            let applied = |nodes: &[Node]| {
                members.iter().map(|node| nodes[*node].applied.get(&group).copied()).collect::<Vec<_>>()
            };
            // Leaders keep proposing entries, for a transfer to the home node and for each unused chunk. So only
            // require all replicas to reach the highest index that is applied now.
            let last = applied(&self.nodes).into_iter().max().flatten();
            for _ in 0..5 {
                if applied(&self.nodes).iter().any(|index| *index < last) {
                    self.go_on(HEALS_US / 50)?;
                }
            }
            let applied = applied(&self.nodes);
            if applied.iter().any(|index| *index < last) {
                return Err(format!("replicas of {group:?} have not caught up: {applied:?}\n{}", self.doing()));
            }
        }
        self.look_at_tier()?;
        (0..STREAMS).try_for_each(|stream| self.look_at(stream))
    }

    /// Verifies that every chunk in a replica's chunk list exists in the bucket.
    fn look_at_tier(&self) -> Result<(), Broken> {
        for node in self.members() {
            let known = &self.nodes[node].disk.known;
            for group in self.routes.groups_of(ShardId(0)) {
                if let Some(chunk) = known.of(group).iter().find(|chunk| !self.tier.chunks.has(group, chunk.id)) {
                    return Err(format!("node {node} lists chunk {:?} of {group:?}, which was deleted", chunk.id));
                }
            }
        }
        Ok(())
    }

    /// Simulates the loss of all disks, and verifies that the tier has every acknowledged record of the write-through
    /// streams.
    fn look_at_restored(&mut self) -> Result<(), Broken> {
        let config =
            ShardConfig { voters: Voters::sole(), routes: self.routes.clone(), ..self.nodes[0].config.clone() };
        if !config.has_tier {
            return Ok(());
        }
        let tier = self.tier.without_zone(self.last);
        let groups: Vec<_> = self.routes.groups_of(ShardId(0)).map(|id| tier.group(id)).collect();
        let (log, _) = noted_basins(&groups).and_then(|basins| restore(&config, groups, &basins, 0))?;
        let disk = Disk::restored(config.segment_bytes, tier, log);
        let mut scratch = Scratch::recover(config, &disk, self.now(0)).map_err(|error| error.text)?;
        for stream in (0..STREAMS).filter(|stream| self.is_through(*stream)).collect::<Vec<_>>() {
            let ask = |_: &mut Self, op| scratch.ask(&disk, op).ok_or_else(|| "a read is blocked on a write".to_owned());
            let found = self.read_all(stream, ask)?.unwrap_or_default();
            let written = &self.streams[stream];
            if let Some(lost) = written.lost(&written.acked, &found) {
                return Err(format!("an acknowledged append to s{stream} is missing from the tier: {lost}"));
            }
        }
        Ok(())
    }

    pub(super) fn look_at(&mut self, stream: usize) -> Result<(), Broken> {
        let Some(found) = self.read_all(stream, |cluster, op| cluster.insist(&op))? else { return Ok(()) };
        self.streams[stream].check_sessions(&found)?;
        let written @ Written { acked, refused, read, .. } = &self.streams[stream];
        for (how, told) in [("acknowledged", acked), ("read", read)] {
            if let Some(lost) = written.lost(told, &found) {
                return Err(format!("an append that was {how} is missing from s{stream}: {lost}"));
            }
        }
        match refused.iter().find(|attempt| found.contains_key(attempt)) {
            Some(attempt) => Err(format!("attempt {attempt} was rejected but is in s{stream}")),
            None => Ok(()),
        }
    }

    /// Reads a stream and returns the first sequence number of each attempt in it. Returns `None` if the read fails and
    /// no append was acknowledged.
    fn read_all(
        &mut self,
        stream: usize,
        mut ask: impl FnMut(&mut Self, Op) -> Result<Reply, Broken>,
    ) -> Result<Option<BTreeMap<Attempt, u64>>, Broken> {
        let (mut found, mut from, mut in_force, mut next) = (BTreeMap::new(), 0, None, None);
        loop {
            let limits = ReadLimits { batches: 16, ..ReadLimits::default() };
            let read = Read {
                target: self.target(stream),
                create: None,
                start: ReadStart::SeqNum(from),
                clamp: true,
                may_follow: true,
                goes_on: false,
                limits,
            };
            let reply = ask(self, Op::Read(read))?;
            if matches!(reply, Reply::Failed(_)) && self.streams[stream].acked.is_empty() {
                return Ok(None);
            }
            let Reply::Read(read) = reply else { return Err(format!("unexpected reply to a read of s{stream}: {reply:?}")) };
            for run in read.batches.iter().flat_map(|batch| &batch.runs) {
                for record in StoredRecords::new(run) {
                    let record = record.map_err(|error| format!("s{stream}: {error:?}"))?;
                    let number = record.position.seq_num;
                    if next.replace(number + 1).is_some_and(|next| next != number) {
                        return Err(format!("s{stream} has a gap before record {number}"));
                    }
                    if let Some(command) = record.command() {
                        if let Command::Fence(token) = command {
                            in_force = Some(token);
                        }
                        continue;
                    }
                    let whose = payload::whose(&record, None);
                    let (attempt, place) = whose.ok_or_else(|| format!("s{stream} has a record that no client sent"))?;
                    let wanted = self.streams[stream].fenced.get(&attempt);
                    if wanted.is_some() && in_force.is_some() && wanted != in_force.as_ref() {
                        return Err(format!("s{stream} stored attempt {attempt} under fencing token {in_force:?} instead of \
                         {wanted:?}"));
                    }
                    if place == 0 && found.insert(attempt, record.position.seq_num).is_some() {
                        return Err(format!("s{stream} has attempt {attempt} twice"));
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

impl Written {
    /// Describes the first untrimmed attempt that is not at the position reported to a client.
    fn lost(&self, told: &BTreeMap<u64, Attempt>, found: &BTreeMap<Attempt, u64>) -> Option<String> {
        let mut told = told.range(self.trimmed..);
        let (first, attempt) = told.find(|(first, attempt)| found.get(attempt) != Some(first))?;
        Some(format!("attempt {attempt} was reported at {first} but found at {:?}", found.get(attempt)))
    }
}

/// Time allowed for recovery after the last fault.
const HEALS_US: u64 = 5_000_000;
