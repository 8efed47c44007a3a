//! Nodes with one shard each, for which a test plays the controller and the agents. Node 1 is the only initial member.

use std::collections::BTreeSet;

use model::{GroupId, NodeId};
use replication::control::{
    Assignment, ClusterMap, InitialMember, Reason, ReplicaCommand, ReplicaPhase, Report, Settings, ShardReplicas,
};
use replication::membership::{Configuration, Member, Store, Target};

use crate::event::{Event, Op, PeerMessage, Read, ReadLimits, ReadStart, Reply};
use crate::shard::ShardConfig;
use crate::shard::test_harness::{Rig, append_op, batch, membership, records_of, target};

pub(super) struct Nodes {
    pub(super) rigs: Vec<Rig>,
    /// The group that the methods refer to.
    pub(super) group: GroupId,
    /// The nodes that neither send nor receive.
    pub(super) lost: Vec<u64>,
    /// The number of Raft messages that each node has sent.
    pub(super) sent_counts: Vec<usize>,
    map: ClusterMap,
    /// The version of the latest row.
    version: u64,
}

/// Returns the group that the tests move, which has the stream `s`.
pub(super) fn group() -> GroupId {
    target("s").group
}

impl Nodes {
    pub(super) fn new(config: &ShardConfig, count: u64) -> Self {
        let rig = |node| Rig::with_learners(ShardConfig { membership: membership(node, 1), ..config.clone() }, &[]);
        let map = ClusterMap::initial(&[InitialMember { id: NodeId(1), key: [0; 32], address: String::new() }], 2);
        let rigs = (1..=count).map(rig).collect();
        let sent_counts = vec![0; count as usize];
        let mut nodes = Self { rigs, group: group(), lost: Vec::new(), sent_counts, map, version: 0 };
        nodes.run(100);
        nodes
    }

    pub(super) fn rig(&mut self, node: u64) -> &mut Rig {
        &mut self.rigs[node as usize - 1]
    }

    pub(super) fn store(&self, node: u64) -> Store {
        self.rigs[node as usize - 1].shard.cx.config.membership.store
    }

    pub(super) fn status(&self, node: u64) -> ShardReplicas {
        let rig = &self.rigs[node as usize - 1];
        rig.shard.replicas(rig.now)
    }

    pub(super) fn phase(&self, node: u64) -> Option<ReplicaPhase> {
        self.status(node).replicas.iter().find(|it| it.state.group == self.group).map(|it| it.state.phase)
    }

    pub(super) fn leader(&self) -> u64 {
        let leads = |node: &u64| {
            let mut groups = self.rigs[*node as usize - 1].shard.groups.iter();
            !self.lost.contains(node) && groups.any(|it| it.id == self.group && it.leader_state.is_some())
        };
        (1..=self.rigs.len() as u64).find(leads).expect("the group has a leader")
    }

    /// Returns the configuration of the leader.
    pub(super) fn configuration(&self) -> Configuration {
        let rig = &self.rigs[self.leader() as usize - 1];
        rig.shard.groups[rig.slot(self.group.0)].replica.configuration().clone()
    }

    pub(super) fn run(&mut self, ms: u64) {
        for _ in 0..ms / 10 {
            self.rigs.iter_mut().for_each(|rig| rig.advance_time(10));
            self.deliver_messages();
        }
    }

    fn deliver_messages(&mut self) {
        self.rigs.iter_mut().for_each(Rig::settle);
        while let Some(at) = self.rigs.iter().position(|rig| !rig.to_peers.is_empty() || !rig.heartbeats.is_empty()) {
            let from = NodeId(at as u64 + 1);
            for (to, event) in self.rigs[at].take_heartbeats(None) {
                let is_renewal = matches!(&event, Event::Heartbeat { heartbeat, .. } if !heartbeat.renewals.is_empty());
                self.sent_counts[at] += usize::from(is_renewal);
                if !self.lost.contains(&from.0) && !self.lost.contains(&to.0) {
                    self.rig(to.0).step(event);
                }
            }
            for (to, group, message, frames) in std::mem::take(&mut self.rigs[at].to_peers) {
                self.sent_counts[at] += usize::from(matches!(message, PeerMessage::Raft(_)));
                if !self.lost.contains(&from.0) && !self.lost.contains(&to.0) {
                    self.rig(to.0).step(Event::Peer { from, group, message, frames: frames.into() });
                }
            }
            self.rigs.iter_mut().for_each(Rig::settle);
        }
    }

    /// Crashes a node and recovers it. It has no map afterwards.
    pub(super) fn restart(&mut self, node: u64) {
        let rig = self.rig(node);
        *rig = Rig::recover_with(rig.shard.cx.config.clone(), std::mem::take(&mut rig.disk)).expect("intact").0;
        self.run(100);
    }

    pub(super) fn command(&mut self, node: u64, command: ReplicaCommand) {
        assert!(matches!(self.rig(node).request(Op::Replica(Box::new(command))), Reply::Done));
        self.run(100);
    }

    pub(super) fn request(&mut self, op: Op) -> Reply {
        let leader = self.leader();
        let token = self.rig(leader).send(op);
        self.deliver_messages();
        self.rig(leader).replies.remove(&token).expect("the request has a reply")
    }

    /// Returns true if the append is acknowledged.
    pub(super) fn append(&mut self, body: &[u8]) -> bool {
        matches!(self.request(Op::Append(append_op("s", batch(&[body])))), Reply::Appended(_))
    }

    /// Reads the whole stream from the leader.
    pub(super) fn bodies(&mut self) -> Vec<Vec<u8>> {
        let mut bodies = Vec::new();
        loop {
            let read = Read::new(target("s"), ReadStart::SeqNum(bodies.len() as u64), ReadLimits::default());
            let reply = self.request(Op::Read(read));
            let Reply::Read(reply) = reply else { panic!("{reply:?}") };
            bodies.extend(records_of(&reply).into_iter().map(|(_, body)| body));
            if reply.next_seq_num == reply.tail.seq_num {
                return bodies;
            }
        }
    }

    /// Makes `voters` the target of the group, creates its new replicas, and waits until it has reached the target.
    pub(super) fn move_to(&mut self, voters: &[u64]) {
        for node in voters {
            let replicas = self.status(*node).replicas;
            let epoch = self.store(*node).epoch;
            if !replicas.iter().any(|it| (it.state.group, it.state.epoch) == (self.group, epoch)) {
                self.add_learner(*node, voters);
            }
        }
        self.run(5000);
        let reached = self.configuration();
        assert!(reached.voters().map(|node| node.0).collect::<BTreeSet<_>>().iter().eq(voters), "{reached:?}");
        assert!(!reached.is_joint() && reached.members.len() == voters.len(), "{reached:?}");
    }

    /// Makes `voters` the target of the group, and creates the learner that the leader adds on `node`.
    pub(super) fn add_learner(&mut self, node: u64, voters: &[u64]) -> Member {
        let leader = NodeId(voters[0]);
        let voters = voters.iter().map(|node| self.store(*node)).collect();
        let revision = self.version.max(self.configuration().revision) + 1;
        let target = Target { revision, voters, learners: Vec::new(), leader };
        let assignment = Assignment {
            target,
            reason: Reason::Operator,
            revised_ms: 0,
            recovery: None,
            lost: Vec::new(),
            skipped_count: 0,
        };
        self.put_row(3, postcard::to_vec(&(self.group.0, assignment)).unwrap());
        self.run(1000);
        let leader = NodeId(self.leader());
        let configuration = self.configuration();
        let member = *configuration.member(NodeId(node)).expect("the leader has added a learner");
        let report = Report { leader, term: 1, configuration, in_sync: vec![leader] };
        self.put_row(4, postcard::to_vec(&(self.group.0, report)).unwrap());
        self.command(node, ReplicaCommand::Create { group: self.group, member });
        member
    }

    pub(super) fn set_settings(&mut self, settings: Settings) {
        self.put_row(1, postcard::to_vec(&settings).unwrap());
    }

    /// Adds a row in its stored form to the map, and gives the map to all nodes.
    fn put_row(&mut self, kind: u8, fields: Vec<u8>) {
        self.version += 1;
        let of_group = [&[kind][..], &self.group.0.to_be_bytes()].concat();
        let (key, variant) = if kind == 1 { (&of_group[..1], kind) } else { (&of_group[..], kind + 1) };
        let head = [1, 1, u8::try_from(self.version).expect("a few rows"), variant];
        self.map.apply(key, &[&head[..], &fields].concat()).expect("a valid row");
        for rig in &mut self.rigs {
            rig.request(Op::Replica(Box::new(ReplicaCommand::SetMap(self.map.clone()))));
        }
    }
}
