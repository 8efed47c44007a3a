//! Three and five replicas over a network that loses, doubles, delays and reorders, on disks that forget what was not synced.

use std::collections::BTreeMap;

use proptest::prelude::*;

use crate::message::tests::a_message;
use crate::{
    Descriptor, EntryHead, HardState, Message, MessageKind, Output, Persist, Replica, ReplicaId, Restored, Voters,
};

/// A small generator: each seed is another history, the same each time.
struct Lot(u64);

impl Lot {
    fn below(&mut self, end: u64) -> u64 {
        self.0 ^= self.0 << 13;
        self.0 ^= self.0 >> 7;
        self.0 ^= self.0 << 17;
        (self.0 >> 11) % end
    }
}

#[derive(Debug, Clone, Default)]
struct Disk {
    entries: Vec<EntryHead>,
    hard_state: HardState,
}

impl Disk {
    fn take(&mut self, persist: &Persist) {
        if let Some(first) = persist.entries.first() {
            self.entries.truncate(usize::try_from(first.index - 1).expect("few"));
            self.entries.extend(&persist.entries);
        }
        self.hard_state = persist.hard_state;
    }
}

struct Node {
    replica: Option<Replica>,
    /// What is durable.
    disk: Disk,
    /// On its way to the disk, and when it is there.
    writes: Vec<(u64, Persist)>,
    /// The log as the replica sees it, durable or not.
    log: Disk,
    committed: u64,
    /// Each write takes up to so long.
    write_us: u64,
    /// Its log was cut, and it has not made up for it.
    has_lost: bool,
    /// What it had whenever that happened: others may have counted on it.
    lost: Vec<Vec<EntryHead>>,
}

struct Cluster {
    lot: Lot,
    now_us: u64,
    nodes: Vec<Node>,
    /// When it arrives, to whom, from whom, as bytes.
    network: Vec<(u64, usize, usize, Vec<u8>)>,
    /// Who hears nobody until when.
    cut_until_us: Vec<u64>,
    has_faults: bool,
    /// What is committed, by index.
    agreed: BTreeMap<u64, EntryHead>,
    leaders: BTreeMap<u64, usize>,
    proposed: u32,
    entries_kept: usize,
    copies: u32,
    damages: u32,
}

impl Cluster {
    fn new(seed: u64, count: u64) -> Self {
        let node = |_| Node {
            replica: None,
            disk: Disk::default(),
            writes: Vec::new(),
            log: Disk::default(),
            committed: 0,
            write_us: 2_000,
            has_lost: false,
            lost: Vec::new(),
        };
        let mut cluster = Self {
            lot: Lot(seed.wrapping_mul(0x9e37_79b9_7f4a_7c15) | 1),
            now_us: 1,
            nodes: (0..count).map(node).collect(),
            network: Vec::new(),
            cut_until_us: vec![0; usize::try_from(count).expect("few")],
            has_faults: true,
            agreed: BTreeMap::new(),
            leaders: BTreeMap::new(),
            proposed: 0,
            entries_kept: if seed.is_multiple_of(2) { 20 } else { 20_000 },
            copies: 0,
            damages: 0,
        };
        (0..cluster.nodes.len()).for_each(|at| cluster.start(at));
        cluster
    }

    fn id(at: usize) -> ReplicaId {
        ReplicaId(at as u64 + 1)
    }

    fn start(&mut self, at: usize) {
        let (voters, restored) = self.restore(at);
        self.go_on(at, Replica::new(&voters, restored));
    }

    /// Who votes, and what is on the disk.
    fn restore(&mut self, at: usize) -> (Voters, Restored) {
        let voters: Vec<_> = (0..self.nodes.len()).map(Self::id).collect();
        let node = &mut self.nodes[at];
        let restored =
            Restored { hard_state: node.disk.hard_state, entries: node.disk.entries.clone(), ..Restored::default() };
        node.log = node.disk.clone();
        node.committed = 0;
        let has_lost = node.has_lost;
        let voters = Voters { entries_kept: self.entries_kept, has_lost, ..Voters::of(Self::id(at), voters) };
        (voters, restored)
    }

    fn go_on(&mut self, at: usize, mut replica: Replica) {
        replica.restored_durable();
        self.nodes[at].replica = Some(replica);
    }

    /// The process dies: of what is on its way to the disk, a part from the front on gets there.
    fn kill(&mut self, at: usize) {
        let kept = self.lot.below(3);
        let node = &mut self.nodes[at];
        node.replica = None;
        for (_, persist) in node.writes.drain(..).take(usize::try_from(kept).expect("few")) {
            node.disk.take(&persist);
        }
    }

    /// A part of its log is damaged: what comes behind it is cut off, and so are the promises.
    fn damage(&mut self, at: usize) {
        let others = self.nodes.iter().enumerate().filter(|(other, _)| *other != at);
        if others.into_iter().all(|(_, node)| !node.has_lost) {
            self.kill(at);
            self.damages += 1;
            let left = self.lot.below(self.nodes[at].disk.entries.len() as u64 + 1);
            let node = &mut self.nodes[at];
            node.lost.push(node.disk.entries.clone());
            node.disk.entries.truncate(usize::try_from(left).expect("few"));
            let term = node.disk.entries.last().map_or(0, |entry| entry.term);
            node.disk.hard_state = HardState { term, vote: 0, commit: 0 };
            node.has_lost = true;
        }
    }

    fn send(&mut self, from: usize, to: ReplicaId, message: &Message) {
        let to = usize::try_from(to.0 - 1).expect("few");
        let copies = if self.has_faults {
            [1, 1, 1, 1, 1, 1, 1, 0, 0, 2][usize::try_from(self.lot.below(10)).expect("few")]
        } else {
            1
        };
        for _ in 0..copies {
            let delay_us = if self.has_faults && self.lot.below(20) == 0 { 400_000 } else { 2_000 };
            let at_us = self.now_us + 200 + self.lot.below(delay_us);
            self.network.push((at_us, to, from, message.encode()));
        }
    }

    /// Does what a replica wants, and proves what must hold.
    fn poll(&mut self, at: usize) {
        while let Some(output) = self.nodes[at].replica.as_mut().and_then(Replica::poll) {
            match output {
                Output::Send(to, message) => self.send(at, to, &message),
                Output::Persist(persist) => {
                    let write_us = 50 + self.lot.below(self.nodes[at].write_us);
                    let node = &mut self.nodes[at];
                    node.log.take(&persist);
                    let before = node.writes.last().map_or(0, |(at_us, _)| *at_us);
                    node.writes.push((before.max(self.now_us + write_us), persist));
                }
                Output::Committed(index) => self.commit(at, index),
                Output::Confirmed(number) => unreachable!("{number} was not asked"),
                Output::Lacks(leader) => return self.copy(at, usize::try_from(leader.0 - 1).expect("few")),
            }
        }
        let Some(replica) = self.nodes[at].replica.as_ref().filter(|replica| replica.is_leader()) else { return };
        let leader = *self.leaders.entry(replica.hard_state().term).or_insert(at);
        assert_eq!(leader, at, "a term has one leader");
    }

    /// What no log has any more is copied, here as what it was made of.
    fn copy(&mut self, at: usize, of: usize) {
        let committed = usize::try_from(self.nodes[of].committed).expect("few");
        let entries = self.nodes[of].log.entries[..committed].to_vec();
        let node = &mut self.nodes[at];
        assert!(committed as u64 > node.committed, "only who lacks something copies it");
        node.writes.clear();
        let hard_state = node.replica.as_ref().expect("it has just said so").hard_state();
        node.disk = Disk { entries, hard_state: HardState { commit: committed as u64, ..hard_state } };
        self.copies += 1;
        let (voters, restored) = self.restore(at);
        let replica = self.nodes[at].replica.take().expect("it has just said so").behind_copy(&voters, restored);
        self.go_on(at, replica);
    }

    fn commit(&mut self, at: usize, index: u64) {
        for index in self.nodes[at].committed + 1..=index {
            let entry = self.nodes[at].log.entries[usize::try_from(index - 1).expect("few")];
            let at_index =
                |entries: &[EntryHead]| entries.get(usize::try_from(index - 1).expect("few")) == Some(&entry);
            let has = |node: &&Node| at_index(&node.disk.entries) || node.lost.iter().any(|lost| at_index(lost));
            let agreed = *self.agreed.entry(index).or_insert_with(|| {
                let durable = self.nodes.iter().filter(has).count();
                assert!(2 * durable > self.nodes.len(), "entry {index} is durable on {durable} disks and committed");
                entry
            });
            assert_eq!(agreed, entry, "what is committed is the same everywhere, and stays");
        }
        let node = &mut self.nodes[at];
        node.committed = index;
        node.replica.as_mut().expect("it has just said so").applied(index);
    }

    /// Half a millisecond passes.
    fn step(&mut self) {
        self.now_us += 500;
        let now_us = self.now_us;
        let due: Vec<_> = self.network.extract_if(.., |(at_us, ..)| *at_us <= now_us).collect();
        for (_, to, from, bytes) in due {
            let is_cut = self.cut_until_us[to].max(self.cut_until_us[from]) > now_us;
            let Some(replica) = self.nodes[to].replica.as_mut().filter(|_| !is_cut) else { continue };
            let message = Message::decode(&bytes).expect("a message arrives whole, or not");
            replica.receive(now_us, Self::id(from), message).expect("nobody lies");
            self.poll(to);
        }
        for at in 0..self.nodes.len() {
            let node = &mut self.nodes[at];
            while node.writes.first().is_some_and(|(at_us, _)| *at_us <= now_us) {
                let (_, persist) = node.writes.remove(0);
                node.disk.take(&persist);
                if let Some(replica) = &mut node.replica {
                    replica.persisted(persist.number);
                }
            }
            if let Some(replica) = &mut node.replica {
                replica.wake(now_us);
                node.has_lost &= replica.is_mute();
                if replica.is_leader() && self.lot.below(4) == 0 {
                    self.proposed += 1;
                    let descriptor = Descriptor { frames_count: 1, frames_bytes: 100, frames_crc: self.proposed };
                    replica.propose(descriptor).expect("it leads");
                }
            }
            self.poll(at);
            if self.has_faults {
                self.disturb(at);
            }
        }
    }

    fn disturb(&mut self, at: usize) {
        match self.lot.below(6_000) {
            0 | 1 if self.nodes[at].replica.is_some() => self.kill(at),
            46 => self.damage(at),
            2 => self.cut_until_us[at] = self.now_us + self.lot.below(2_000_000),
            30..46 => self.hand_over(at),
            3 => self.nodes[at].write_us = [500, 2_000, 100_000][usize::try_from(self.lot.below(3)).expect("few")],
            4..30 if self.nodes[at].replica.is_none() => self.start(at),
            _ => {}
        }
    }

    /// Whoever leads asks another that has all, as a node does that stops.
    fn hand_over(&mut self, at: usize) {
        let others = (1..=self.nodes.len() as u64).map(ReplicaId).filter(|id| id.0 != at as u64 + 1);
        let Some(replica) = &mut self.nodes[at].replica else { return };
        if let Some(heir) = others.into_iter().find(|id| replica.lag(*id) == Some(0)) {
            replica.hand_over(heir, 0);
        }
    }

    /// The faults end; then the cluster has a second to agree again.
    fn heal(&mut self) {
        self.has_faults = false;
        self.cut_until_us.fill(0);
        for at in 0..self.nodes.len() {
            self.nodes[at].write_us = 2_000;
            if self.nodes[at].replica.is_none() {
                self.start(at);
            }
        }
        let before = self.agreed.len();
        (0..4_000).for_each(|_| self.step());
        assert!(self.agreed.len() > before + 100, "two seconds after the last fault entries are committed again");
        let last = self.nodes.iter().map(|node| node.committed).min().expect("there are nodes");
        assert!(last > before as u64, "each replica has caught up");
    }
}

#[test]
fn replicas_agree_whatever_happens_and_go_on_when_it_ends() {
    let (mut copies, mut damages) = (0, 0);
    for seed in 1..=40 {
        let mut cluster = Cluster::new(seed, if seed % 4 == 0 { 5 } else { 3 });
        (0..20_000).for_each(|_| cluster.step());
        cluster.heal();
        copies += cluster.copies;
        damages += cluster.damages;
    }
    assert!(damages > 40, "{damages} times a part of a log was damaged");
    assert!(copies > 20, "{copies} times a replica lacked more than the leader's log had");
}

#[test]
fn promises_commit_nothing_that_is_written_with_them() {
    let voters = Voters::of(ReplicaId(1), (1..=3).map(ReplicaId).collect());
    let old = [1, 2, 3].map(|index| EntryHead { term: 1, index, descriptor: None });
    let hard_state = HardState { term: 1, vote: 1, commit: 1 };
    let restored = Restored { hard_state, applied_index: 1, applied_term: 1, entries: old[1..].to_vec() };
    let mut deposed = Replica::new(&voters, restored);
    let entries = [2, 3, 4].map(|index| EntryHead { term: 2, index, descriptor: None }).to_vec();
    let append = Message { index: 1, index_term: 1, commit: 4, entries, ..Message::new(MessageKind::Append, 2) };
    deposed.receive(1, ReplicaId(2), append).expect("plausible");
    let mut outputs = std::iter::from_fn(|| deposed.poll());
    let is_wanted = |output: &Output| matches!(output, Output::Persist(persist) if !persist.entries.is_empty());
    let Some(Output::Persist(Persist { entries, hard_state, .. })) = outputs.find(is_wanted) else {
        panic!("they have to be durable");
    };
    assert_eq!((entries.len(), hard_state.term, hard_state.commit), (3, 2, 1));
}

/// A leader whose disk is slow waits for the others only.
#[test]
fn entries_are_remembered_while_somebody_lacks_them() {
    let mut cluster = Cluster::new(1, 3);
    cluster.has_faults = false;
    let kept_after = |cluster: &mut Cluster, entries_count| {
        while cluster.agreed.len() < entries_count {
            cluster.step();
        }
        [0, 1].map(|at| cluster.nodes[at].replica.as_ref().expect("it runs").kept_count(entries_count as u64))
    };
    assert!(kept_after(&mut cluster, 3000).iter().all(|kept| *kept < 1500));
    cluster.cut_until_us[2] = u64::MAX;
    assert!(kept_after(&mut cluster, 6000).iter().all(|kept| *kept > 3000));
}

#[test]
fn a_slow_disk_of_the_leader_holds_up_no_commit() {
    let mut cluster = Cluster::new(7, 3);
    cluster.has_faults = false;
    (0..2_000).for_each(|_| cluster.step());
    let leader = cluster.nodes.iter().position(|node| node.replica.as_ref().is_some_and(Replica::is_leader));
    cluster.nodes[leader.expect("there is one by now")].write_us = 10_000_000;
    let before = cluster.agreed.len();
    (0..400).for_each(|_| cluster.step());
    assert!(cluster.agreed.len() > before + 40, "{} entries in 200 ms", cluster.agreed.len() - before);
}

proptest! {
    /// What is taken from a stranger ends nothing; whether it is believed is another matter.
    #[test]
    fn no_message_ends_a_replica(seed in 1..20u64, messages in prop::collection::vec((0..4u64, a_message()), 1..40)) {
        let mut cluster = Cluster::new(seed, 3);
        cluster.has_faults = false;
        (0..1_500).for_each(|_| cluster.step());
        for at in 0..3 {
            let replica = cluster.nodes[at].replica.as_mut().expect("nobody was killed");
            for (from, message) in &messages {
                let _ = replica.receive(cluster.now_us, ReplicaId(*from), message.clone());
                while let Some(output) = replica.poll() {
                    match output {
                        Output::Persist(persist) => replica.persisted(persist.number),
                        Output::Committed(index) => replica.applied(index),
                        Output::Send(..) | Output::Confirmed(_) | Output::Lacks(_) => {}
                    }
                }
                replica.wake(cluster.now_us + 30_000);
            }
        }
    }
}
