//! Randomized tests of three and five replicas. The network drops, duplicates, delays and reorders messages, and a
//! crash loses unsynced writes.

use std::collections::BTreeMap;

use proptest::prelude::*;

use crate::message::tests::arbitrary_message;
use crate::{
    Descriptor, EntryHeader, HardState, Message, MessageKind, Output, Persist, RecoveredRaftState, Replica,
    ReplicaConfig, ReplicaId,
};

/// A deterministic xorshift random number generator.
struct Rng(u64);

impl Rng {
    fn below(&mut self, end: u64) -> u64 {
        self.0 ^= self.0 << 13;
        self.0 ^= self.0 >> 7;
        self.0 ^= self.0 << 17;
        (self.0 >> 11) % end
    }
}

#[derive(Debug, Clone, Default)]
struct Disk {
    entries: Vec<EntryHeader>,
    hard_state: HardState,
}

impl Disk {
    fn apply_write(&mut self, persist: &Persist) {
        if let Some(first) = persist.entries.first() {
            self.entries.truncate(usize::try_from(first.index - 1).expect("few"));
            self.entries.extend(&persist.entries);
        }
        self.hard_state = persist.hard_state;
    }
}

struct Node {
    replica: Option<Replica>,
    /// The durable state.
    disk: Disk,
    /// In-flight writes, each with its completion time.
    writes: Vec<(u64, Persist)>,
    /// The log as the replica sees it, including entries that are not yet durable.
    log: Disk,
    committed: u64,
    /// Maximum latency of a write, in microseconds.
    write_latency_us: u64,
    /// The log was truncated by corruption, and the replica has not finished rejoining.
    has_lost_state: bool,
    /// The durable log before each corruption. A quorum may have counted these entries.
    lost_logs: Vec<Vec<EntryHeader>>,
}

struct Cluster {
    rng: Rng,
    now_us: u64,
    nodes: Vec<Node>,
    /// In-flight messages: arrival time, recipient, sender and encoded message.
    network: Vec<(u64, usize, usize, Vec<u8>)>,
    /// For each node, the time until which it is partitioned from the others.
    partitioned_until_us: Vec<u64>,
    has_faults: bool,
    /// The committed entries, by index.
    committed_entries: BTreeMap<u64, EntryHeader>,
    leaders: BTreeMap<u64, usize>,
    proposed: u32,
    retained_entries_max: usize,
    snapshots: u32,
    corruptions: u32,
}

impl Cluster {
    fn new(seed: u64, count: u64) -> Self {
        let node = |_| Node {
            replica: None,
            disk: Disk::default(),
            writes: Vec::new(),
            log: Disk::default(),
            committed: 0,
            write_latency_us: 2_000,
            has_lost_state: false,
            lost_logs: Vec::new(),
        };
        let mut cluster = Self {
            rng: Rng(seed.wrapping_mul(0x9e37_79b9_7f4a_7c15) | 1),
            now_us: 1,
            nodes: (0..count).map(node).collect(),
            network: Vec::new(),
            partitioned_until_us: vec![0; usize::try_from(count).expect("few")],
            has_faults: true,
            committed_entries: BTreeMap::new(),
            leaders: BTreeMap::new(),
            proposed: 0,
            retained_entries_max: if seed.is_multiple_of(2) { 20 } else { 20_000 },
            snapshots: 0,
            corruptions: 0,
        };
        (0..cluster.nodes.len()).for_each(|at| cluster.start(at));
        cluster
    }

    fn id(at: usize) -> ReplicaId {
        ReplicaId(at as u64 + 1)
    }

    fn start(&mut self, at: usize) {
        let (voters, restored) = self.restore(at);
        self.run_replica(at, Replica::new(&voters, restored));
    }

    /// Returns the membership and the durable state with which node `at` restarts.
    fn restore(&mut self, at: usize) -> (ReplicaConfig, RecoveredRaftState) {
        let voters: Vec<_> = (0..self.nodes.len()).map(Self::id).collect();
        let node = &mut self.nodes[at];
        let restored = RecoveredRaftState {
            hard_state: node.disk.hard_state,
            entries: node.disk.entries.clone(),
            ..RecoveredRaftState::default()
        };
        node.log = node.disk.clone();
        node.committed = 0;
        let has_lost_state = node.has_lost_state;
        let voters = ReplicaConfig {
            retained_entries_max: self.retained_entries_max,
            has_lost_state,
            ..ReplicaConfig::new(Self::id(at), voters)
        };
        (voters, restored)
    }

    fn run_replica(&mut self, at: usize, mut replica: Replica) {
        replica.on_recovered_log_durable();
        self.nodes[at].replica = Some(replica);
    }

    /// Crashes the node. Only a prefix of its in-flight writes reaches the disk.
    fn kill(&mut self, at: usize) {
        let surviving_writes = self.rng.below(3);
        let node = &mut self.nodes[at];
        node.replica = None;
        for (_, persist) in node.writes.drain(..).take(usize::try_from(surviving_writes).expect("few")) {
            node.disk.apply_write(&persist);
        }
    }

    /// Corrupts the node's log, which loses a suffix of the entries and the hard state.
    fn corrupt_log(&mut self, at: usize) {
        let others = self.nodes.iter().enumerate().filter(|(other, _)| *other != at);
        if others.into_iter().all(|(_, node)| !node.has_lost_state) {
            self.kill(at);
            self.corruptions += 1;
            let left = self.rng.below(self.nodes[at].disk.entries.len() as u64 + 1);
            let node = &mut self.nodes[at];
            node.lost_logs.push(node.disk.entries.clone());
            node.disk.entries.truncate(usize::try_from(left).expect("few"));
            let term = node.disk.entries.last().map_or(0, |entry| entry.term);
            node.disk.hard_state = HardState { term, vote: 0, commit: 0 };
            node.has_lost_state = true;
        }
    }

    fn send(&mut self, from: usize, to: ReplicaId, message: &Message) {
        let to = usize::try_from(to.0 - 1).expect("few");
        let copies = if self.has_faults {
            [1, 1, 1, 1, 1, 1, 1, 0, 0, 2][usize::try_from(self.rng.below(10)).expect("few")]
        } else {
            1
        };
        for _ in 0..copies {
            let delay_us = if self.has_faults && self.rng.below(20) == 0 { 400_000 } else { 2_000 };
            let at_us = self.now_us + 200 + self.rng.below(delay_us);
            self.network.push((at_us, to, from, message.encode()));
        }
    }

    /// Executes the outputs of a replica and checks Raft's safety properties.
    fn poll(&mut self, at: usize) {
        while let Some(output) = self.nodes[at].replica.as_mut().and_then(Replica::poll) {
            match output {
                Output::Send(to, message) => self.send(at, to, &message),
                Output::Persist(persist) => {
                    let write_latency_us = 50 + self.rng.below(self.nodes[at].write_latency_us);
                    let node = &mut self.nodes[at];
                    node.log.apply_write(&persist);
                    let before = node.writes.last().map_or(0, |(at_us, _)| *at_us);
                    node.writes.push((before.max(self.now_us + write_latency_us), persist));
                }
                Output::Committed(index) => self.commit(at, index),
                Output::LeadershipConfirmed(number) => unreachable!("ReadIndex request {number} was never made"),
                Output::SnapshotNeeded(leader) => {
                    return self.install_snapshot(at, usize::try_from(leader.0 - 1).expect("few"));
                }
            }
        }
        let Some(replica) = self.nodes[at].replica.as_ref().filter(|replica| replica.is_leader()) else { return };
        let leader = *self.leaders.entry(replica.hard_state().term).or_insert(at);
        assert_eq!(leader, at, "a term has at most one leader");
    }

    /// Installs a snapshot from node `of`, modelled as that node's committed entries.
    fn install_snapshot(&mut self, at: usize, of: usize) {
        let committed = usize::try_from(self.nodes[of].committed).expect("few");
        let entries = self.nodes[of].log.entries[..committed].to_vec();
        let node = &mut self.nodes[at];
        assert!(committed as u64 > node.committed, "only a replica that is behind installs a snapshot");
        node.writes.clear();
        let hard_state = node.replica.as_ref().expect("the replica was just polled").hard_state();
        node.disk = Disk { entries, hard_state: HardState { commit: committed as u64, ..hard_state } };
        self.snapshots += 1;
        let (voters, restored) = self.restore(at);
        let replica =
            self.nodes[at].replica.take().expect("the replica was just polled").after_snapshot(&voters, restored);
        self.run_replica(at, replica);
    }

    fn commit(&mut self, at: usize, index: u64) {
        for index in self.nodes[at].committed + 1..=index {
            let entry = self.nodes[at].log.entries[usize::try_from(index - 1).expect("few")];
            let at_index =
                |entries: &[EntryHeader]| entries.get(usize::try_from(index - 1).expect("few")) == Some(&entry);
            let has = |node: &&Node| {
                at_index(&node.disk.entries) || node.lost_logs.iter().any(|lost_logs| at_index(lost_logs))
            };
            let first_committed = *self.committed_entries.entry(index).or_insert_with(|| {
                let durable = self.nodes.iter().filter(has).count();
                assert!(
                    2 * durable > self.nodes.len(),
                    "entry {index} is committed but durable on only {durable} disks"
                );
                entry
            });
            assert_eq!(first_committed, entry, "a committed entry is identical on all replicas and never changes");
        }
        let node = &mut self.nodes[at];
        node.committed = index;
        node.replica.as_mut().expect("the replica was just polled").on_applied(index);
    }

    /// Advances the simulation by 500 microseconds.
    fn step(&mut self) {
        self.now_us += 500;
        let now_us = self.now_us;
        let due: Vec<_> = self.network.extract_if(.., |(at_us, ..)| *at_us <= now_us).collect();
        for (_, to, from, bytes) in due {
            let is_partitioned = self.partitioned_until_us[to].max(self.partitioned_until_us[from]) > now_us;
            let Some(replica) = self.nodes[to].replica.as_mut().filter(|_| !is_partitioned) else { continue };
            let message = Message::decode(&bytes).expect("the network does not corrupt messages");
            replica.step(now_us, Self::id(from), message).expect("peers send only valid messages");
            self.poll(to);
        }
        for at in 0..self.nodes.len() {
            let node = &mut self.nodes[at];
            while node.writes.first().is_some_and(|(at_us, _)| *at_us <= now_us) {
                let (_, persist) = node.writes.remove(0);
                node.disk.apply_write(&persist);
                if let Some(replica) = &mut node.replica {
                    replica.on_persisted(persist.number);
                }
            }
            if let Some(replica) = &mut node.replica {
                replica.tick(now_us);
                node.has_lost_state &= replica.is_non_voting();
                if replica.is_leader() && self.rng.below(4) == 0 {
                    self.proposed += 1;
                    let descriptor = Descriptor { frames_count: 1, frames_bytes: 100, frames_crc: self.proposed };
                    replica.propose(descriptor).expect("the replica is the leader");
                }
            }
            self.poll(at);
            if self.has_faults {
                self.inject_fault(at);
            }
        }
    }

    fn inject_fault(&mut self, at: usize) {
        match self.rng.below(6_000) {
            0 | 1 if self.nodes[at].replica.is_some() => self.kill(at),
            46 => self.corrupt_log(at),
            2 => self.partitioned_until_us[at] = self.now_us + self.rng.below(2_000_000),
            30..46 => self.transfer_leadership(at),
            3 => {
                self.nodes[at].write_latency_us =
                    [500, 2_000, 100_000][usize::try_from(self.rng.below(3)).expect("few")]
            }
            4..30 if self.nodes[at].replica.is_none() => self.start(at),
            _ => {}
        }
    }

    /// Transfers leadership from node `at` to a follower that is caught up, as in a graceful shutdown.
    fn transfer_leadership(&mut self, at: usize) {
        let others = (1..=self.nodes.len() as u64).map(ReplicaId).filter(|id| id.0 != at as u64 + 1);
        let Some(replica) = &mut self.nodes[at].replica else { return };
        if let Some(transferee) = others.into_iter().find(|id| replica.lag(*id) == Some(0)) {
            replica.transfer_leadership(transferee, 0);
        }
    }

    /// Stops all faults and checks that the cluster makes progress within two seconds.
    fn heal(&mut self) {
        self.has_faults = false;
        self.partitioned_until_us.fill(0);
        for at in 0..self.nodes.len() {
            self.nodes[at].write_latency_us = 2_000;
            if self.nodes[at].replica.is_none() {
                self.start(at);
            }
        }
        let before = self.committed_entries.len();
        (0..4_000).for_each(|_| self.step());
        assert!(
            self.committed_entries.len() > before + 100,
            "two seconds after the last fault entries are committed again"
        );
        let last = self.nodes.iter().map(|node| node.committed).min().expect("there are nodes");
        assert!(last > before as u64, "each replica has caught up");
    }
}

#[test]
fn replicas_agree_under_faults_and_recover_afterwards() {
    let (mut snapshots, mut corruptions) = (0, 0);
    for seed in 1..=40 {
        let mut cluster = Cluster::new(seed, if seed % 4 == 0 { 5 } else { 3 });
        (0..20_000).for_each(|_| cluster.step());
        cluster.heal();
        snapshots += cluster.snapshots;
        corruptions += cluster.corruptions;
    }
    assert!(corruptions > 40, "only {corruptions} log corruptions were injected");
    assert!(snapshots > 20, "only {snapshots} snapshots were installed");
}

#[test]
fn persisted_commit_index_excludes_entries_of_the_same_write() {
    let voters = ReplicaConfig::new(ReplicaId(1), (1..=3).map(ReplicaId).collect());
    let old = [1, 2, 3].map(|index| EntryHeader { term: 1, index, descriptor: None });
    let hard_state = HardState { term: 1, vote: 1, commit: 1 };
    let restored = RecoveredRaftState { hard_state, applied_index: 1, applied_term: 1, entries: old[1..].to_vec() };
    let mut deposed = Replica::new(&voters, restored);
    let entries = [2, 3, 4].map(|index| EntryHeader { term: 2, index, descriptor: None }).to_vec();
    let append = Message { index: 1, index_term: 1, commit: 4, entries, ..Message::new(MessageKind::AppendEntries, 2) };
    deposed.step(1, ReplicaId(2), append).expect("the message is valid");
    let mut outputs = std::iter::from_fn(|| deposed.poll());
    let is_wanted = |output: &Output| matches!(output, Output::Persist(persist) if !persist.entries.is_empty());
    let Some(Output::Persist(Persist { entries, hard_state, .. })) = outputs.find(is_wanted) else {
        panic!("the entries must be persisted");
    };
    assert_eq!((entries.len(), hard_state.term, hard_state.commit), (3, 2, 1));
}

#[test]
fn entries_are_retained_while_a_follower_needs_them() {
    let mut cluster = Cluster::new(1, 3);
    cluster.has_faults = false;
    let retained_after = |cluster: &mut Cluster, entries_count| {
        while cluster.committed_entries.len() < entries_count {
            cluster.step();
        }
        [0, 1].map(|at| {
            cluster.nodes[at].replica.as_ref().expect("the replica is running").retained_count(entries_count as u64)
        })
    };
    assert!(retained_after(&mut cluster, 3000).iter().all(|kept| *kept < 1500));
    cluster.partitioned_until_us[2] = u64::MAX;
    assert!(retained_after(&mut cluster, 6000).iter().all(|kept| *kept > 3000));
}

#[test]
fn a_slow_leader_disk_does_not_delay_commits() {
    let mut cluster = Cluster::new(7, 3);
    cluster.has_faults = false;
    (0..2_000).for_each(|_| cluster.step());
    let leader = cluster.nodes.iter().position(|node| node.replica.as_ref().is_some_and(Replica::is_leader));
    cluster.nodes[leader.expect("a leader has been elected")].write_latency_us = 10_000_000;
    let before = cluster.committed_entries.len();
    (0..400).for_each(|_| cluster.step());
    assert!(
        cluster.committed_entries.len() > before + 40,
        "{} entries in 200 ms",
        cluster.committed_entries.len() - before
    );
}

proptest! {
    /// Arbitrary messages must not cause a panic. This test does not check their effect.
    #[test]
    fn arbitrary_messages_do_not_panic(seed in 1..20u64, messages in prop::collection::vec((0..4u64, arbitrary_message()), 1..40)) {
        let mut cluster = Cluster::new(seed, 3);
        cluster.has_faults = false;
        (0..1_500).for_each(|_| cluster.step());
        for at in 0..3 {
            let replica = cluster.nodes[at].replica.as_mut().expect("no node was killed");
            for (from, message) in &messages {
                let _ = replica.step(cluster.now_us, ReplicaId(*from), message.clone());
                while let Some(output) = replica.poll() {
                    match output {
                        Output::Persist(persist) => replica.on_persisted(persist.number),
                        Output::Committed(index) => replica.on_applied(index),
                        Output::Send(..) | Output::LeadershipConfirmed(_) | Output::SnapshotNeeded(_) => {}
                    }
                }
                replica.tick(cluster.now_us + 30_000);
            }
        }
    }
}
