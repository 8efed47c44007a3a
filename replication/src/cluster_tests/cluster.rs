//! One group on several nodes, with models of the engine, the agents and the controller.

use model::NodeId;

use super::node::{Disk, Log, Node, Running};
use super::oracle::Oracle;
use crate::membership::tests::store;
use crate::membership::{Configuration, EntryId, MemberState, Store, Target};
use crate::replica::tests::descriptor;
use crate::{
    EntryHeader, MembershipStep, Message, MessageKind, Output, Persist, Renewal, RenewalOutcome, Replica, ReplicaConfig,
};

/// A deterministic xorshift random number generator.
pub(super) struct Rng(u64);

impl Rng {
    pub(super) fn below(&mut self, end: u64) -> u64 {
        self.0 ^= self.0 << 13;
        self.0 ^= self.0 >> 7;
        self.0 ^= self.0 << 17;
        (self.0 >> 11) % end
    }

    pub(super) fn position(&mut self, len: usize) -> usize {
        usize::try_from(self.below(len as u64)).expect("few")
    }

    pub(super) fn pick<T: Copy>(&mut self, choices: &[T]) -> T {
        choices[self.position(choices.len())]
    }

    pub(super) fn one_in(&mut self, count: u64) -> bool {
        self.below(count) == 0
    }
}

/// A message in flight.
#[derive(Clone)]
enum Packet {
    Encoded(Vec<u8>),
    Renewal(Renewal),
}

pub(super) struct Cluster {
    pub(super) rng: Rng,
    pub(super) now_us: u64,
    pub(super) nodes: Vec<Node>,
    pub(super) oracle: Oracle,
    /// All targets so far. The position is the revision.
    pub(super) targets: Vec<Target>,
    /// The frame of each configuration entry. The position is the descriptor's checksum.
    pub(super) frames: Vec<Vec<u8>>,
    pub(super) has_faults: bool,
    pub(super) retained_entries_max: usize,
    pub(super) snapshots_count: usize,
    /// In-flight messages: arrival time, recipient, sender and message.
    network: Vec<(u64, usize, usize, Packet)>,
    /// Nodes that crash at the end of this step.
    doomed: Vec<usize>,
    proposals_count: u32,
}

impl Cluster {
    pub(super) fn new(seed: u64, nodes_count: u64, initial_members_count: u64) -> Self {
        let initial_members: Vec<_> = (1..=initial_members_count).map(NodeId).collect();
        let node = |node| Node {
            store: store(node),
            is_up: false,
            disk: (node <= initial_members_count)
                .then(|| Disk::new(MemberState::of_initial_member(NodeId(node), &initial_members))),
            running: None,
            tombstone: 0,
            write_latency_us: 2_000,
            partitioned_until_us: 0,
            target_at: 0,
            report_at: 0,
        };
        let mut cluster = Self {
            rng: Rng(seed.wrapping_mul(0x9e37_79b9_7f4a_7c15) | 1),
            now_us: 1,
            nodes: (1..=nodes_count).map(node).collect(),
            oracle: Oracle::default(),
            targets: Vec::new(),
            frames: Vec::new(),
            has_faults: false,
            retained_entries_max: 20_000,
            snapshots_count: 0,
            network: Vec::new(),
            doomed: Vec::new(),
            proposals_count: 0,
        };
        cluster.oracle.configurations.push(Configuration::of_initial_members(&initial_members));
        cluster.set_target((1..=initial_members_count).map(store).collect(), Vec::new());
        (0..cluster.nodes.len()).for_each(|at| cluster.start(at));
        cluster
    }

    pub(super) fn set_target(&mut self, voters: Vec<Store>, learners: Vec<Store>) {
        self.targets.push(Target { revision: self.targets.len() as u64, leader: voters[0].node, voters, learners });
    }

    pub(super) fn target(&self) -> &Target {
        self.targets.last().expect("the initial members are the first target")
    }

    pub(super) fn replica(&self, at: usize) -> Option<&Replica> {
        self.nodes[at].running.as_ref().map(|running| &running.replica)
    }

    pub(super) fn leader(&self) -> Option<usize> {
        (0..self.nodes.len()).find(|at| self.replica(*at).is_some_and(Replica::is_leader))
    }

    /// Starts a node, and recovers its replica as the engine's replay does.
    pub(super) fn start(&mut self, at: usize) {
        let node = &mut self.nodes[at];
        node.is_up = true;
        let Some(mut disk) = node.disk.clone() else { return };
        let store = node.store;
        let mut commit = Some(disk.hard_state.commit);
        while let Some(index) = commit {
            self.replay(&mut disk, index);
            commit = disk.state.infer_commit(store, disk.log.entries.iter().copied());
        }
        let config = ReplicaConfig { retained_entries_max: self.retained_entries_max, ..ReplicaConfig::new(store) };
        let replica = Replica::new(&config, disk.state.clone(), disk.recovered());
        self.nodes[at].running = Some(Running::new(replica, disk));
    }

    pub(super) fn replay(&mut self, disk: &mut Disk, commit: u64) {
        while let Some(entry) = disk.log.pop(commit) {
            self.oracle.on_committed(entry, &disk.state.configuration);
            if let Some(configuration) = self.apply(&entry) {
                disk.state.apply(entry.index, &configuration);
            }
        }
    }

    /// Crashes a node. Only a prefix of its in-flight writes reaches the disk.
    pub(super) fn kill(&mut self, at: usize) {
        for _ in 0..self.rng.below(3) {
            self.complete_write(at, u64::MAX);
        }
        self.nodes[at].is_up = false;
        self.nodes[at].running = None;
    }

    pub(super) fn run(&mut self, duration_ms: u64) {
        (0..duration_ms).for_each(|_| self.step());
    }

    /// Pauses all nodes. Their timers fire before they receive the messages that were in flight.
    pub(super) fn pause(&mut self, duration_ms: u64) {
        self.now_us += duration_ms * 1_000;
        self.network.iter_mut().for_each(|(at_us, ..)| *at_us = self.now_us + 2_000);
    }

    /// Advances the simulation by a millisecond.
    pub(super) fn step(&mut self) {
        self.now_us += 1_000;
        let now_us = self.now_us;
        let due: Vec<_> = self.network.extract_if(.., |(at_us, ..)| *at_us <= now_us).collect();
        for (_, to, from, packet) in due {
            let is_cut = self.nodes[to].partitioned_until_us.max(self.nodes[from].partitioned_until_us) > now_us;
            let sender = self.nodes[from].store.node;
            let Some(running) = self.nodes[to].running.as_mut().filter(|_| !is_cut) else { continue };
            let message = match packet {
                Packet::Encoded(bytes) => Message::decode(&bytes).expect("the network does not corrupt messages"),
                Packet::Renewal(renewal) => match running.replica.renew(now_us, sender, &renewal) {
                    RenewalOutcome::Heartbeat(heartbeat) => heartbeat,
                    RenewalOutcome::Accepted | RenewalOutcome::Ignored => continue,
                },
            };
            running.replica.step(now_us, sender, message).expect("peers send only valid messages");
            assert!(!running.replica.has_detected_lost_state(), "a replica of the current epoch has lost nothing");
            self.poll(to);
        }
        for at in 0..self.nodes.len() {
            if self.nodes[at].is_up && self.rng.one_in(if self.has_faults { 150 } else { 10 }) {
                self.run_agent(at);
            }
            if self.nodes[at].running.is_some() {
                self.run_replica(at);
            }
        }
        std::mem::take(&mut self.doomed).into_iter().for_each(|at| self.kill(at));
    }

    fn running(&mut self, at: usize) -> &mut Running {
        self.nodes[at].running.as_mut().expect("the replica is running")
    }

    /// Gives a node a newer target and report, and creates, re-identifies or removes its replica accordingly.
    fn run_agent(&mut self, at: usize) {
        let node = &mut self.nodes[at];
        node.target_at += self.rng.position(self.targets.len() - node.target_at);
        node.report_at += self.rng.position(self.oracle.configurations.len() - node.report_at);
        let report = &self.oracle.configurations[node.report_at];
        let learner = MemberState::of_learner(node.store, report).filter(|state| state.id.added_at() > node.tombstone);
        if let Some(state) = learner {
            node.tombstone = state.id.added_at();
            let earlier = node.disk.take();
            let is_partial = earlier.is_some() || self.rng.one_in(2);
            let (hard_state, applied) = earlier.map(|disk| (disk.hard_state, disk.log.applied)).unwrap_or_default();
            node.disk = Some(Disk { state, is_partial, hard_state, log: Log { applied, ..Log::default() } });
            self.start(at);
        } else if report.index > node.tombstone && report.member(node.store.node).is_none() {
            node.disk = None;
            node.running = None;
        }
    }

    fn run_replica(&mut self, at: usize) {
        let now_us = self.now_us;
        while let Some(number) = self.complete_write(at, now_us) {
            self.running(at).replica.on_persisted(number);
            self.poll(at);
        }
        let replica = &mut self.running(at).replica;
        if replica.next_deadline_us().is_some_and(|at_us| at_us <= now_us) {
            replica.tick(now_us);
            self.poll(at);
        }
        if self.running(at).replica.is_leader() {
            self.lead(at);
            self.poll(at);
        }
        if self.running(at).is_partial {
            self.advance_install(at);
        }
        if self.rng.one_in(1_500) {
            self.nodes[at].checkpoint();
        }
    }

    /// Completes the node's oldest write if it is due, and returns its number.
    fn complete_write(&mut self, at: usize, now_us: u64) -> Option<u64> {
        let node = &mut self.nodes[at];
        let running = node.running.as_mut()?;
        let disk = node.disk.as_mut()?;
        running.writes.front().filter(|(at_us, _)| *at_us <= now_us)?;
        let (_, persist) = running.writes.pop_front()?;
        disk.write(&persist, self.rng.one_in(100));
        for entry in persist.entries.iter().filter(|_| !disk.is_partial) {
            self.oracle.observe(entry).insert(disk.state.id);
        }
        Some(persist.number)
    }

    /// Takes the next membership step, or proposes an ordinary entry.
    fn lead(&mut self, at: usize) {
        let now_us = self.now_us;
        let node = &mut self.nodes[at];
        let Running { replica, paused_until_us, .. } = node.running.as_mut().expect("the replica is running");
        let target = &self.targets[node.target_at];
        match self.rng.one_in(5).then(|| replica.next_membership_step(now_us, target)).flatten() {
            Some(MembershipStep::Propose(next)) => {
                let position = u32::try_from(self.frames.len()).expect("few");
                self.frames.push(next.encode());
                replica.propose_configuration(descriptor(position)).expect("the replica is the leader");
            }
            Some(MembershipStep::TransferLeadership(to)) => {
                *paused_until_us = now_us + 100_000;
                if replica.lag(to) == Some(0) {
                    replica.transfer_leadership(to, 0);
                }
            }
            None if now_us >= *paused_until_us && self.rng.one_in(8) => {
                self.proposals_count += 1;
                replica.propose(descriptor(self.proposals_count)).expect("the replica is the leader");
            }
            None => {}
        }
    }

    /// Executes the outputs of a replica, and applies its committed entries.
    fn poll(&mut self, at: usize) {
        self.execute_outputs(at);
        while let Some(entry) = self.running(at).pop_committed() {
            if let Some(configuration) = self.apply(&entry) {
                self.running(at).replica.apply_configuration(entry.index, &configuration);
                self.maybe_crash(at);
            }
            self.running(at).replica.on_applied(entry.index);
            self.execute_outputs(at);
        }
        let replica = &self.nodes[at].running.as_ref().expect("the replica is running").replica;
        if replica.is_leader() {
            self.oracle.on_leader(replica);
        }
    }

    fn execute_outputs(&mut self, at: usize) {
        while let Some(output) = self.running(at).replica.poll() {
            match output {
                Output::Send(to, message) => self.send(at, position(to), &message),
                Output::Renew(to, renewal) => self.transmit(at, position(to), &Packet::Renewal(renewal)),
                Output::Persist(persist) => self.begin_write(at, persist),
                Output::Committed(index) => {
                    let running = self.nodes[at].running.as_mut().expect("the replica is running");
                    let new = running.committed + 1..=index;
                    for entry in running.log.entries.iter().filter(|entry| new.contains(&entry.index)) {
                        self.oracle.on_committed(*entry, running.replica.configuration());
                    }
                    running.committed = index;
                }
                Output::LeadershipConfirmed(number) => unreachable!("ReadIndex request {number} was never made"),
                Output::SnapshotNeeded(leader) => self.begin_install(at, position(leader)),
            }
        }
    }

    /// Returns the configuration in a committed entry, if it has one.
    fn apply(&mut self, entry: &EntryHeader) -> Option<Configuration> {
        let frame = &self.frames[entry.descriptor.filter(|_| entry.is_configuration())?.frames_crc as usize];
        let configuration = Configuration::decode(frame).expect("a leader proposes only valid configurations");
        assert_eq!(configuration.index, entry.index);
        self.oracle.on_configuration_applied(&configuration);
        Some(configuration)
    }

    /// Sometimes crashes a node that has just written or applied a configuration entry.
    fn maybe_crash(&mut self, at: usize) {
        if self.has_faults && self.rng.one_in(16) {
            self.doomed.push(at);
        }
    }

    fn begin_write(&mut self, at: usize, persist: Persist) {
        if persist.entries.iter().any(EntryHeader::is_configuration) {
            self.maybe_crash(at);
        }
        let done_us = self.now_us + 50 + self.rng.below(self.nodes[at].write_latency_us);
        let running = self.running(at);
        running.log.append(&persist.entries);
        running.writes.push_back((done_us, persist));
    }

    fn send(&mut self, from: usize, to: usize, message: &Message) {
        let store = self.nodes[from].store;
        let Running { replica, log, is_partial, .. } = self.running(from);
        assert_eq!(replica.member_state().store, store, "a replica that has lost state sends nothing");
        if matches!(message.kind, MessageKind::PreVote | MessageKind::RequestVote) {
            let changes = log.entries.iter().filter(|entry| entry.is_configuration() && entry.index <= message.index);
            assert!(changes.count() <= 1, "a candidate is at most one configuration behind its log");
            assert!(!*is_partial, "a partial replica does not campaign");
        }
        for entry in &message.entries {
            self.oracle.observe(entry);
        }
        self.transmit(from, to, &Packet::Encoded(message.encode()));
    }

    fn transmit(&mut self, from: usize, to: usize, packet: &Packet) {
        let copies = if self.has_faults { self.rng.pick(&[1, 1, 1, 1, 1, 1, 1, 1, 0, 2]) } else { 1 };
        for _ in 0..copies {
            let delay_us = if self.has_faults && self.rng.one_in(20) { 400_000 } else { 2_000 };
            self.network.push((self.now_us + 200 + self.rng.below(delay_us), to, from, packet.clone()));
        }
    }

    /// Starts to install the applied state of node `source`, if that believes to be the leader.
    fn begin_install(&mut self, at: usize, source: usize) {
        let Some(source) = self.nodes[source].running.as_ref().filter(|it| it.replica.is_leader()) else { return };
        let last = source.log.applied;
        let configuration = source.replica.configuration().clone();
        let done_us = self.now_us + self.rng.below(if self.has_faults { 400_000 } else { 20_000 });
        let running = self.running(at);
        if (running.is_partial || last.index > running.log.applied.index) && last.term <= running.replica.term() {
            running.replica.begin_snapshot(configuration);
            running.is_partial = true;
            running.install = Some((done_us, last));
            if self.rng.one_in(2) {
                self.nodes[at].checkpoint();
            }
        }
    }

    fn advance_install(&mut self, at: usize) {
        let now_us = self.now_us;
        let running = self.running(at);
        match (running.install, running.replica.leader()) {
            (None, Some(leader)) => self.begin_install(at, position(leader)),
            (Some((done_us, last)), _) if done_us <= now_us && running.writes.is_empty() => self.end_install(at, last),
            (None | Some(_), _) => {}
        }
    }

    fn end_install(&mut self, at: usize, last: EntryId) {
        let replica = self.running(at).replica.after_snapshot(last.index, last.term);
        let hard_state = replica.hard_state();
        let log = Log { applied: last, ..Log::default() };
        let disk = Disk { hard_state, log, ..Disk::new(replica.member_state().clone()) };
        self.nodes[at].disk = Some(disk.clone());
        self.nodes[at].running = Some(Running::new(replica, disk));
        self.snapshots_count += 1;
    }
}

pub(super) fn position(node: NodeId) -> usize {
    usize::try_from(node.0 - 1).expect("few")
}
