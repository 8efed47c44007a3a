//! Replication tests with two of three replicas; the third is always down. The cluster simulator covers crashes and all
//! three nodes.

use model::placement::Placement;
use model::stored::StoredRecords;
use model::{Failure, GroupId, Holder, NodeId, Routes, Unavailable};
use replication::control::ReplicaCommand;
use replication::{Message, MessageKind};

use crate::event::*;
use crate::event::{Event, Op, Reply, ReplyTo};
use crate::log::SegmentNo;
use crate::shard::groups::client_locality::{SCORE_MAX, WINDOW_US};
use crate::shard::raft::disk_pressure::{DiskPressure, has_space_to_replicate};
use crate::shard::test_harness::*;
use crate::shard::tests::slow_follower::initial_map;
use crate::shard::*;

/// A leader of all groups and a follower.
pub(super) struct Pair(pub(super) [Rig; 2]);

impl Pair {
    pub(super) fn new() -> Self {
        Self::with_config(&config())
    }

    pub(super) fn with_config(config: &ShardConfig) -> Self {
        Self::with_configs([config, config], &[])
    }

    /// Returns a pair whose leader has a log twice as large as the follower's.
    pub(super) fn unequal(learners: &[u64]) -> Self {
        Self::with_configs([&ShardConfig { segments_max: 16, ..config() }, &config()], learners)
    }

    fn with_configs([first, second]: [&ShardConfig; 2], learners: &[u64]) -> Self {
        let rig = |me, config: &ShardConfig| {
            Rig::with_learners(ShardConfig { membership: membership(me, 3), ..config.clone() }, learners)
        };
        let mut pair = Self([rig(1, first), rig(2, second)]);
        while !pair.0.iter().any(|rig| rig.shard.replica_reports().all(|replica| replica.is_serving)) {
            pair.0[0].advance_time(25);
            pair.deliver_messages();
            assert!(pair.0[0].now.mono_us < 10_000_000, "no leader was elected in time");
        }
        let config = model::config::BasinConfig::default();
        let token =
            pair.0[0].send(Op::CreateBasin { basin: basin(), config, request_key: None, holder: Holder::ANONYMOUS });
        pair.deliver_messages();
        assert!(matches!(pair.0[0].replies.remove(&token), Some(Reply::Basin(..))));
        pair
    }

    /// Delivers messages between the two nodes until none are left.
    pub(super) fn deliver_messages(&mut self) {
        self.deliver_messages_except(None);
    }

    /// Like [`Self::deliver_messages`], but drops the messages of the `isolated` group.
    pub(super) fn deliver_messages_except(&mut self, isolated: Option<GroupId>) {
        loop {
            self.0.iter_mut().for_each(Rig::settle);
            for from in [0, 1] {
                for (_, event) in self.0[from].take_heartbeats(isolated).into_iter().filter(|(to, _)| to.0 < 3) {
                    self.0[1 - from].step(event);
                }
            }
            let outgoing = [0, 1].map(|from| std::mem::take(&mut self.0[from].to_peers));
            if outgoing.iter().all(Vec::is_empty) {
                return;
            }
            for (from, outgoing) in (1..).zip(outgoing) {
                let delivered = outgoing.into_iter().filter(|(to, group, ..)| to.0 < 3 && Some(*group) != isolated);
                for (to, group, message, frames) in delivered {
                    let event = Event::Peer { from: NodeId(from), group, message, frames: frames.into() };
                    self.0[to.0 as usize - 1].step(event);
                }
            }
        }
    }
}

impl Pair {
    /// Sends a request to the leader and returns its reply, if there is one yet.
    pub(super) fn request(&mut self, op: Op) -> Option<Reply> {
        let token = self.0[0].send(op);
        self.deliver_messages();
        self.0[0].replies.remove(&token)
    }

    pub(super) fn read(&mut self, next: u64) -> Option<Reply> {
        let start = ReadStart::SeqNum(next);
        let limits = ReadLimits::default();
        let target = target("s");
        self.request(Op::Read(Read { clamp: false, may_follow: false, ..Read::new(target, start, limits) }))
    }

    /// Returns the first byte of each record below `end`.
    pub(super) fn read_to(&mut self, end: u64) -> Vec<u8> {
        let mut next = 0;
        let mut found = Vec::new();
        while next < end {
            let reply = self.read(next);
            let Some(Reply::Read(reply)) = reply else { panic!("{next} {reply:?}") };
            assert!(reply.next_seq_num > next);
            next = reply.next_seq_num;
            let runs = reply.batches.iter().flat_map(|batch| &batch.runs);
            found.extend(
                runs.flat_map(|run| StoredRecords::new(run))
                    .map(|record| record.expect("the record is intact").body[0]),
            );
        }
        found
    }

    /// Appends until an append is not acknowledged, and returns that append's reply.
    fn fill(&mut self) -> Option<Reply> {
        let body = vec![7; 900_000];
        let mut replies = std::iter::repeat_with(|| self.request(Op::Append(append_op("s", batch(&[&body])))));
        replies.find(|reply| !matches!(reply, Some(Reply::Appended(_))))?
    }

    fn has_caught_up(&self) -> bool {
        let [leader, follower] =
            self.0.each_ref().map(|rig| rig.shard.replica_reports().map(|replica| replica.applied_index));
        leader.eq(follower)
    }

    pub(super) fn advance_time(&mut self, times: u32) {
        for _ in 0..times {
            self.0.iter_mut().for_each(|rig| rig.advance_time(100));
            self.deliver_messages();
        }
    }
}

/// Returns the first message of this kind that a replica has sent to the other.
fn find_sent(rig: &Rig, kind: MessageKind) -> (GroupId, Message, Vec<u8>) {
    let outgoing = rig.to_peers.iter().filter(|(to, ..)| to.0 < 3);
    let mut outgoing = outgoing.filter_map(|(_, group, message, frames)| match message {
        PeerMessage::Raft(message) if message.kind == kind => Some((*group, message.clone(), frames.clone())),
        PeerMessage::Raft(_)
        | PeerMessage::Snapshot(_)
        | PeerMessage::ReadersWaiting
        | PeerMessage::LatencyProbe(_)
        | PeerMessage::ProbeReply(_)
        | PeerMessage::CorruptChunk(_) => None,
    });
    outgoing.next().expect("a message of this kind was sent")
}

fn passes_probe(rig: &mut Rig) -> bool {
    let token = rig.send(Op::Probe { group: GroupId::METADATA, needs_all: false });
    matches!(rig.replies.remove(&token).expect("a probe is never held"), Reply::Applied(_))
}

/// Lets time pass at the leader while `follower` responds to heartbeats and acknowledges no entry.
fn respond_only_to_heartbeats(leader: &mut Rig, follower: NodeId, ms: u64) {
    for _ in 0..ms / 100 {
        leader.advance_time(100);
        for (to, group, message, _) in std::mem::take(&mut leader.to_peers) {
            if let PeerMessage::Raft(Message { kind: MessageKind::Heartbeat, term, .. }) = message
                && to == follower
            {
                let message = PeerMessage::Raft(Message::new(MessageKind::HeartbeatResponse, term));
                leader.step(Event::Peer { from: follower, group, message, frames: bytes::Bytes::new() });
            }
        }
    }
    assert!(leader.shard.replica_reports().all(|replica| replica.is_serving), "heartbeat responses keep it the leader");
}

#[test]
fn probe_fails_while_the_only_reachable_follower_lacks_committed_entries() {
    let Pair([leader, follower]) = &mut Pair::new();
    assert!(passes_probe(leader) && !passes_probe(follower));
    respond_only_to_heartbeats(leader, NodeId(3), 1000);
    assert!(!passes_probe(leader));
}

#[test]
fn probe_fails_once_an_entry_stays_uncommitted() {
    let Pair([leader, _]) = &mut Pair::new();
    leader.send(Op::DeleteBasin { basin: basin() });
    leader.settle();
    respond_only_to_heartbeats(leader, NodeId(2), 1000);
    assert!(passes_probe(leader), "a short delay is ordinary replication lag");
    respond_only_to_heartbeats(leader, NodeId(2), 2000);
    assert!(!passes_probe(leader));
}

#[test]
fn leader_whose_entries_do_not_commit_rejects_the_writes_of_that_group_only() {
    let Pair([leader, _]) = &mut Pair::new();
    let append = |stream| Op::Append(append_op(stream, batch(&[b"x"])));
    leader.send(append("s"));
    leader.settle();
    respond_only_to_heartbeats(leader, NodeId(3), 10_500);
    let tokens = ["s", "bulk"].map(|stream| leader.send(append(stream)));
    let replies = tokens.map(|token| leader.replies.remove(&token));
    let is_busy = matches!(replies[0], Some(Reply::Failed(Failure::Unavailable(Unavailable::Busy { .. }))));
    assert!(is_busy && replies[1].is_none(), "{replies:?}");
}

#[test]
#[ignore = "slow"]
fn a_record_of_a_quiet_cluster_leaves_the_replay_within_ten_minutes() {
    let mut pair = Pair::new();
    pair.request(Op::Append(append_op("s", batch(&[b"quiet"]))));
    pair.advance_time(10 * 60 * 10);
    for rig in &pair.0 {
        assert_eq!(rig.shard.dispatcher.checkpointer.active_replay_start(), rig.shard.log.writer().end());
    }
    pair.advance_time(5 * 60 * 10);
    assert!(pair.0.iter().all(|rig| rig.shard.cx.stats.checkpoints_total == 2), "an idle shard writes nothing");
}

#[test]
fn a_new_leader_keeps_a_reachable_follower_in_sync_for_a_moment() {
    let Pair([leader, _]) = &mut Pair::new();
    leader.shard.cx.map = Some(initial_map());
    let follower = NodeId(3);
    let is_in_sync = |leader: &Rig| {
        let replicas = leader.shard.replicas(leader.now).replicas;
        replicas.iter().flat_map(|replica| &replica.in_sync).any(|nodes| nodes.contains(&follower))
    };
    assert!(!is_in_sync(leader), "the follower is unreachable");
    respond_only_to_heartbeats(leader, follower, 300);
    assert!(is_in_sync(leader));
    respond_only_to_heartbeats(leader, follower, 2000);
    assert!(!is_in_sync(leader), "the follower has acknowledged no entry");
}

#[test]
fn leadership_moves_only_to_a_reachable_node() {
    let Pair([leader, _]) = &mut Pair::new();
    let mut move_to = |to| {
        let token = leader.send(Op::Leadership(LeadershipCommand::Transfer(GroupId(0), NodeId(to))));
        leader.replies.remove(&token)
    };
    assert!(matches!(move_to(1), Some(Reply::Done)), "the node already leads the group and keeps it");
    assert!(matches!(move_to(3), Some(Reply::Failed(_))), "node 3 is unreachable");
    assert!(matches!(move_to(2), Some(Reply::Done)));
    assert!(matches!(move_to(1), Some(Reply::Failed(_))), "a move back is rejected while a transfer is in progress");
}

/// Gets an append acknowledged by both followers while the leader's own write stays in flight.
fn append_on_others(leader: &mut Rig) {
    leader.to_peers.clear();
    let token = leader.send(Op::Append(append_op("s", batch(&[b"0"]))));
    leader.step(Event::BurstEnd);
    let (group, sent, _) = find_sent(leader, MessageKind::AppendEntries);
    let ack = Message { index: sent.index + 1, ..Message::new(MessageKind::AppendEntriesResponse, sent.term) };
    for from in [2, 3].map(NodeId) {
        let message = PeerMessage::Raft(ack.clone());
        leader.step(Event::Peer { from, group, message, frames: Vec::new().into() });
    }
    assert!(matches!(leader.replies.remove(&token), Some(Reply::Appended(_))));
}

#[test]
fn leader_with_a_stalled_disk_transfers_to_a_newly_started_node() {
    let mut pair = Pair::new();
    assert!(matches!(pair.request(Op::Append(append_op("s", batch(&[b"0"])))), Some(Reply::Appended(_))));
    let leader = &mut pair.0[0];
    append_on_others(leader);
    for _ in 0..4 {
        leader.now.mono_us += 110_000;
        leader.step(Event::Timer);
        leader.step(Event::BurstEnd);
    }
    let is_timeout_now =
        |message: &PeerMessage| matches!(message, PeerMessage::Raft(it) if it.kind == MessageKind::TimeoutNow);
    assert!(leader.to_peers.iter().any(|(_, _, message, _)| is_timeout_now(message)));
}

#[test]
fn leader_with_a_stalled_disk_acknowledges_appends_that_a_quorum_has() {
    let mut pair = Pair::new();
    let append = || Op::Append(append_op("s", batch(&[b"0"])));
    assert!(matches!(pair.request(append()), Some(Reply::Appended(_))));
    let leader = &mut pair.0[0];
    (0..crate::log::writer::IN_FLIGHT_MAX).for_each(|_| append_on_others(leader));
    let writes_count = leader.writes.len();
    leader.send(append());
    leader.step(Event::BurstEnd);
    assert_eq!(leader.writes.len(), writes_count, "the limit of writes in flight is reached");
}

#[test]
fn crash_loses_no_snapshot_record_that_is_in_a_table() {
    let config = ShardConfig { checkpoint_log_bytes: u64::MAX / 2, ..config() };
    let mut pair = Pair::with_config(&config);
    let body = vec![7; 500_000];
    for _ in 0..2 * config.segment_bytes / 500_000 {
        assert!(matches!(pair.request(Op::Append(append_op("s", batch(&[&body])))), Some(Reply::Appended(_))));
    }
    let leader = &mut pair.0[0];
    for group in leader.shard.groups.iter_mut() {
        group.replica.on_entry_unavailable(group.applied_index, NodeId(3));
    }
    let config = ShardConfig { membership: membership(3, 3), ..config };
    let mut third = Rig::recover_with(config.clone(), MemoryDisk::default()).expect("an empty log").0;
    let deliver = |from: &mut Rig, to: &mut Rig| {
        from.advance_time(5);
        for (recipient, event) in from.take_heartbeats(None) {
            if recipient == to.shard.cx.config.membership.node() {
                to.step(event);
            }
        }
        for (recipient, group, message, frames) in std::mem::take(&mut from.to_peers) {
            if recipient == to.shard.cx.config.membership.node() {
                to.step(Event::Peer {
                    from: from.shard.cx.config.membership.node(),
                    group,
                    message,
                    frames: frames.into(),
                });
            }
        }
        to.settle();
    };
    while third.disk.list.is_none() {
        deliver(leader, &mut third);
        deliver(&mut third, leader);
        assert!(third.now.mono_us < 60_000_000, "no table was written in time");
    }
    assert!(third.shard.dispatcher.replicator.snapshots().is_installing());
    let in_table: u64 = third.shard.dispatcher.indexer.tables().tallies().map(|(_, rows_count)| rows_count).sum();
    let restarted = Rig::recover_with(config, third.disk).expect("intact").0;
    let streams = restarted.shard.groups.iter().flat_map(|group| group.applied.streams.streams_from_slot(0));
    assert!(in_table > 0 && streams.map(|(_, stream)| stream.tail.seq_num).sum::<u64>() >= in_table);
}

#[test]
fn waiting_reader_is_redirected_by_a_partitioned_leader() {
    let mut pair = Pair::new();
    assert!(matches!(pair.request(Op::Append(append_op("s", batch(&[b"0"])))), Some(Reply::Appended(_))));
    let Some(Reply::Read(read)) = pair.read(0) else { panic!("the leader serves reads") };
    let target = Target { stream_id: Some(read.stream), ..target("s") };
    let follow = Follow { target, from_seq_num: 1, limits: ReadLimits::default() };
    let token = pair.0[0].send(Op::Follow(follow));
    pair.advance_time(20);
    let leader = &mut pair.0[0];
    assert!(!leader.replies.contains_key(&token), "there are no new records yet");
    // The leader receives no messages from its peers.
    leader.advance_time(3_000);
    let reply = leader.replies.remove(&token);
    assert!(matches!(reply, Some(Reply::Failed(Failure::Unavailable(Unavailable::NotLeader)))), "{reply:?}");
}

/// Appends one record, and returns a follow that waits for the second.
fn follow_at_tail(pair: &mut Pair) -> Op {
    assert!(matches!(pair.request(Op::Append(append_op("s", batch(&[b"0"])))), Some(Reply::Appended(_))));
    let Some(Reply::Read(read)) = pair.read(0) else { panic!("the leader serves reads") };
    let target = Target { stream_id: Some(read.stream), ..target("s") };
    Op::Follow(Follow { target, from_seq_num: 1, limits: ReadLimits::default() })
}

#[test]
fn a_follow_delivers_committed_records_without_a_quorum_round_but_a_new_read_waits_for_one() {
    let mut pair = Pair::new();
    let follow = follow_at_tail(&mut pair);
    let leader = &mut pair.0[0];
    let early = leader.send(follow.clone());
    append_on_others(leader);
    leader.settle();
    let late = leader.send(follow);
    for token in [early, late] {
        assert!(matches!(leader.replies.remove(&token), Some(Reply::Read(read)) if read.tail.seq_num == 2));
    }
    let read = leader.send(Op::Read(Read::continuation(target("s"), 1, ReadLimits::default())));
    leader.settle();
    assert!(!leader.replies.contains_key(&read));
}

#[test]
fn waiting_readers_do_not_attract_leadership() {
    let mut pair = Pair::new();
    let follow = follow_at_tail(&mut pair);
    let at_tail = Read::continuation(target("s"), 1, ReadLimits::default());
    let open = Op::Read(Read { is_continuation: false, ..at_tail.clone() });
    let leader = &mut pair.0[0];
    let home = HOME_NODE;
    let other = NodeId(2);
    let slot = leader.shard.groups.slot(target("s").group).expect("the shard has all groups");
    let mut now_us = leader.now.mono_us;
    let mut preferred_after = |op: &Op| {
        let mut preferred = None;
        for _ in 0..=SCORE_MAX {
            for _ in 0..30 {
                leader.last_token += 1;
                let reply_to = ReplyTo { worker: 0, token: leader.last_token };
                let request = Request { reply_to, arrived_us: 0, forwarded_by: Some(other), op: op.clone() };
                leader.with_step(|dispatcher, step| _ = dispatcher.reject_if_not_leader(step, &request));
            }
            let leader_state = leader.shard.groups[slot].leader_state.as_mut().expect("it is the leader");
            now_us += WINDOW_US;
            preferred = leader_state.client_locality.preferred_leader(now_us, NodeId(1), |node| node);
        }
        preferred
    };
    assert_eq!([preferred_after(&open), preferred_after(&follow)], [Some(home); 2]);
    assert_eq!(preferred_after(&Op::Read(at_tail)), Some(other), "catch-up reads are load");
}

#[test]
#[ignore = "slow"]
fn leader_rejects_appends_but_accepts_trims_when_no_quorum_has_space() {
    let mut pair = Pair::unequal(&[]);
    let reply = pair.fill();
    assert!(matches!(reply, Some(Reply::Failed(Failure::Unavailable(Unavailable::LogFull)))), "{reply:?}");
    assert!(!is_full(&pair.0[0].shard));
    let trim = append_op("s", command("trim", &10u64.to_be_bytes()));
    assert!(matches!(pair.request(Op::Append(trim)), Some(Reply::Appended(_))));
}

#[test]
fn disk_pressure_of_a_quorum_rejects_only_the_appends_of_its_group() {
    let mut pair = Pair::new();
    let leader = &mut pair.0[0];
    let group = target("s").group;
    let term = leader.shard.groups[leader.slot(group.0)].replica.term();
    let full = Message { commit_term: DiskPressure::Data as u64, ..Message::new(MessageKind::HeartbeatResponse, term) };
    leader.step(Event::Peer { from: NodeId(2), group, message: PeerMessage::Raft(full), frames: Vec::new().into() });
    let tokens = ["s", "bulk"].map(|stream| leader.send(Op::Append(append_op(stream, batch(&[b"x"])))));
    pair.deliver_messages();
    let replies = tokens.map(|token| pair.0[0].replies.remove(&token));
    assert!(matches!(replies, [Some(Reply::Failed(_)), Some(Reply::Appended(_))]), "{replies:?}");
}

#[test]
#[ignore = "slow"]
fn full_replica_accepts_a_deletion_when_the_replica_with_space_is_lost() {
    let mut pair = Pair::unequal(&[]);
    let body = vec![7; 900_000];
    let append = || Op::Append(append_op("s", batch(&[&body])));
    while has_space_to_replicate(&pair.0[1].shard.log, 0) {
        assert!(matches!(pair.request(append()), Some(Reply::Appended(_))));
        for slot in pair.0[0].shard.groups.slots() {
            let group = &pair.0[0].shard.groups[slot];
            let ack = Message {
                index: group.applied_index,
                ..Message::new(MessageKind::AppendEntriesResponse, group.applied_term)
            };
            let group = group.id;
            let message = PeerMessage::Raft(ack);
            pair.0[0].step(Event::Peer { from: NodeId(3), group, message, frames: Vec::new().into() });
        }
    }
    let in_flight = [(); 2].map(|()| pair.0[0].send(append()));
    pair.advance_time(30);
    assert!(in_flight.iter().all(|token| matches!(pair.0[0].replies.get(token), Some(Reply::Appended(_)))));
    assert!(
        matches!(pair.request(append()), Some(Reply::Failed(_))),
        "the remaining space is reserved for trims and deletions"
    );
    assert!(matches!(pair.request(Op::DeleteStream { target: target("s") }), Some(Reply::Done)));
    pair.advance_time(100);
    assert!(matches!(pair.request(Op::Append(append_op("t", batch(&[&body])))), Some(Reply::Appended(_))));
}

#[test]
#[ignore = "slow"]
fn full_replica_receives_the_deletion_that_frees_its_space() {
    let mut pair = Pair::unequal(&[2, 3]);
    pair.fill();
    pair.advance_time(50);
    assert!(!pair.has_caught_up());
    pair.request(Op::DeleteStream { target: target("s") });
    pair.advance_time(100);
    assert!(pair.has_caught_up() && !is_full(&pair.0[1].shard), "{}", pair.0[1].shard.debug_state());
}

/// Recovery would treat all entries below that commit index as committed, including those of a deposed leader.
#[test]
fn commit_index_in_the_log_excludes_a_snapshot_that_is_not_checkpointed() {
    let mut pair = Pair::unequal(&[2, 3]);
    pair.advance_time(5);
    let slot = pair.0[0].shard.groups.slot(target("s").group).expect("the shard has all groups");
    let before = pair.0[1].shard.groups[slot].applied_index;
    pair.0[0].append("s", &[b"never replicated"]);
    pair.0[0].to_peers.clear();
    let group = &mut pair.0[0].shard.groups[slot];
    group.replica.on_entry_unavailable(group.applied_index, NodeId(2));
    pair.0[1].no_checkpoints = true;
    pair.advance_time(20);
    let Pair([_, mut installer]) = pair;
    assert!(installer.shard.dispatcher.replicator.snapshots().completed_group() == Some(slot));
    // The shard does this before it writes each table list.
    installer.shard.log.request_applied_indexes();
    installer.settle();
    let (restarted, _) = Shard::recover(installer.shard.cx.config.clone(), &installer.disk).expect("intact");
    assert!(restarted.groups[slot].written_hard_state.commit <= before);
}

#[test]
fn append_times_out_when_the_quorum_is_lost() {
    let mut pair = Pair::new();
    let leader = &mut pair.0[0];
    let token = leader.send(Op::Append(append_op("s", batch(&[b"0"]))));
    leader.settle();
    leader.advance_time(5_000);
    assert!(leader.replies.is_empty(), "the followers may still return");
    leader.advance_time(7_000);
    let reply = leader.replies.remove(&token);
    assert!(matches!(reply, Some(Reply::Failed(Failure::Unavailable(Unavailable::LeaderUnreachable)))), "{reply:?}");
    // Only the old leader has the entry, so it wins the election.
    leader.to_peers.clear();
    pair.advance_time(20);
    assert_eq!(pair.read_to(1), b"0");
    assert!(pair.0[0].replies.is_empty(), "no request gets two replies");
}

#[test]
fn only_a_confirmed_leader_deletes_an_orphan() {
    let mut pair = Pair::with_config(&ShardConfig { has_tier: true, ..config() });
    let orphan = tiering::ChunkId { term: 1, number: 0 };
    pair.0[0].disk.tier.put(GroupId(1), orphan, vec![0]);
    // The bucket is listed after ten seconds.
    while pair.0[0].now.mono_us < 9_900_000 {
        pair.advance_time(1);
    }
    pair.0[0].advance_time(200);
    assert!(pair.0[0].disk.tier.contains(GroupId(1), orphan), "no quorum has confirmed this node's leadership");
    while pair.0[0].disk.tier.contains(GroupId(1), orphan) {
        pair.advance_time(1);
        assert!(pair.0[0].now.mono_us < 60_000_000, "the orphan was not deleted in time");
    }
}

#[test]
#[ignore = "slow"]
fn trickle_of_appends_fills_no_log_while_the_bucket_is_unavailable() {
    let mut pair = Pair::with_config(&ShardConfig { has_tier: true, tier_flush_us: 1_000_000, ..config() });
    // Once leadership is balanced, one node leads only idle groups and so never attempts an upload.
    for rig in &mut pair.0 {
        rig.send(Op::Replica(Box::new(ReplicaCommand::SetMap(initial_map()))));
    }
    pair.advance_time(100);
    assert!(pair.0.iter().all(|rig| rig.shard.replica_reports().any(|replica| replica.is_serving)));
    pair.0.iter_mut().for_each(|rig| rig.is_tier_down = true);
    for n in 0..40 {
        let tokens = pair.0.each_mut().map(|rig| rig.send(Op::Append(append_op("s", batch(&[b"hello"])))));
        pair.advance_time(5);
        let replies = [0, 1].map(|node| pair.0[node].replies.remove(&tokens[node]));
        assert!(replies.iter().any(|reply| matches!(reply, Some(Reply::Appended(_)))), "{n}: {replies:?}");
    }
    for rig in &mut pair.0 {
        assert!(
            rig.shard.log.segments().current().is_some_and(|current| current.0 <= 5),
            "{}",
            rig.shard.debug_state()
        );
        rig.is_tier_down = false;
    }
    pair.advance_time(100);
    let stored = |rig: &Rig| rig.disk.tier.load_chunks(target("s").group).expect("intact");
    let chunks: Vec<_> = pair.0.iter().flat_map(stored).collect();
    assert_eq!(chunks.iter().flat_map(|(_, rows)| rows).map(|row| row.end_seq_num).max(), Some(40));
}

#[test]
fn the_backlog_of_another_leader_does_not_delay_the_first_flush() {
    let mut pair = Pair::with_config(&ShardConfig { has_tier: true, tier_flush_us: 300_000, ..config() });
    pair.request(Op::Leadership(LeadershipCommand::Transfer(target("bulk").group, NodeId(2))));
    pair.advance_time(2);
    pair.0[1].is_tier_down = true;
    while pair.0[0].shard.log.segments().current() < Some(SegmentNo(5)) {
        let token = pair.0[1].send(Op::Append(append_op("bulk", batch(&[&vec![0; 1_000_000]]))));
        pair.deliver_messages();
        assert!(matches!(pair.0[1].replies.remove(&token), Some(Reply::Appended(_))));
    }
    assert!(matches!(pair.request(Op::Append(append_op("s", batch(&[b"0"])))), Some(Reply::Appended(_))));
    pair.advance_time(6);
    let chunks = pair.0[0].disk.tier.load_chunks(target("s").group).expect("intact");
    assert_eq!(chunks.len(), 1, "{}", pair.0[0].shard.debug_state());
}

#[test]
fn the_tiered_index_of_an_idle_group_passes_a_segment_without_records() {
    let mut pair = Pair::with_config(&ShardConfig { has_tier: true, tier_flush_us: 300_000, ..config() });
    assert!(matches!(pair.request(Op::Append(append_op("s", batch(&[b"0"])))), Some(Reply::Appended(_))));
    pair.advance_time(10);
    assert!(pair.0[0].shard.log.roll_segment());
    pair.request(Op::DeleteStream { target: target("s") });
    pair.advance_time(10);
    let leader = &pair.0[0];
    let group = &leader.shard.groups[leader.slot(target("s").group.0)];
    assert_eq!(group.applied.tiered.up_to, group.applied_index, "{}", leader.shard.debug_state());
}

#[test]
fn an_append_is_acknowledged_once_another_disk_has_it() {
    let Pair([leader, follower]) = &mut Pair::new();
    let token = leader.send(Op::Append(append_op("s", batch(&[b"one", b"two"]))));
    leader.settle();
    assert!(leader.replies.is_empty(), "one disk of three is no quorum");
    let (group, message, frames) = find_sent(leader, MessageKind::AppendEntries);
    assert!(!frames.is_empty());
    follower.to_peers.clear();
    let message = PeerMessage::Raft(message);
    follower.step(Event::Peer { from: NodeId(1), group, message, frames: frames.into() });
    assert!(follower.to_peers.is_empty(), "the entry is not durable on the follower yet");
    follower.settle();
    let (group, message, frames) = find_sent(follower, MessageKind::AppendEntriesResponse);
    let message = PeerMessage::Raft(message);
    leader.step(Event::Peer { from: NodeId(2), group, message, frames: frames.into() });
    assert!(matches!(leader.replies.remove(&token), Some(Reply::Appended(_))));
}

/// Returns a pair in which a stream's second append is durable on both followers but still in flight on the leader.
fn on_other_disks(config: &ShardConfig) -> (Pair, u64) {
    let mut pair = Pair::with_config(config);
    let first = pair.0[0].send(Op::Append(append_op("s", batch(&[b"one"]))));
    pair.advance_time(5);
    let Pair([leader, follower]) = &mut pair;
    assert!(matches!(leader.replies.remove(&first), Some(Reply::Appended(_))));
    let second = leader.send(Op::Append(append_op("s", batch(&[b"two"]))));
    leader.step(Event::BurstEnd);
    let (group, message, frames) = find_sent(leader, MessageKind::AppendEntries);
    follower.to_peers.clear();
    let message = PeerMessage::Raft(message);
    follower.step(Event::Peer { from: NodeId(1), group, message, frames: frames.into() });
    follower.settle();
    let (group, message, _) = find_sent(follower, MessageKind::AppendEntriesResponse);
    for from in [2, 3].map(NodeId) {
        assert!(leader.replies.is_empty());
        let message = PeerMessage::Raft(message.clone());
        leader.step(Event::Peer { from, group, message, frames: bytes::Bytes::new() });
    }
    assert_eq!(leader.writes.len(), 1, "the leader's write is still in flight");
    (pair, second)
}

#[test]
fn append_is_acknowledged_by_two_followers_and_visible_once_applied() {
    let (mut pair, second) = on_other_disks(&config());
    let leader = &mut pair.0[0];
    assert!(matches!(leader.replies.remove(&second), Some(Reply::Appended(appended)) if appended.end.seq_num == 2));
    let tail = leader.send(Op::CheckTail { target: target("s"), create: None });
    pair.deliver_messages();
    assert!(matches!(pair.0[0].replies.remove(&tail), Some(Reply::Tail(tail)) if tail.seq_num == 2));
}

/// Returns the number of snapshots that a replica installs after missing `count` large appends and their trims. `lost`
/// is a segment that the leader can no longer read.
fn snapshots_after(count: u64, lost: Option<SegmentNo>) -> u64 {
    let rig = |me| Rig::with_learners(ShardConfig { membership: membership(me, 2), ..config() }, &[2]);
    let mut pair = Pair([rig(1), rig(2)]);
    let advance_time = |pair: &mut Pair| {
        pair.0.iter_mut().for_each(|rig| rig.advance_time(100));
        pair.deliver_messages();
    };
    advance_time(&mut pair);
    let config = model::config::BasinConfig::default();
    pair.0[0].request(Op::CreateBasin { basin: basin(), config, request_key: None, holder: Holder::ANONYMOUS });
    advance_time(&mut pair);
    let large = vec![7; 900 << 10];
    for number in 1..=count {
        let appended = pair.0[0].request(Op::Append(append_op("s", batch(&[&large]))));
        assert!(matches!(appended, Reply::Appended(appended) if appended.end.seq_num == 2 * number - 1), "{number}");
        pair.0[0].request(Op::Append(append_op("s", command("trim", &(2 * number - 1).to_be_bytes()))));
        // Drop the messages to the follower.
        pair.0[0].to_peers.clear();
        pair.0[0].advance_time(100);
    }
    pair.0[0].unreadable = lost.map(|segment| (segment, 0..usize::MAX));
    for _ in 0..100 {
        advance_time(&mut pair);
    }
    let applied = pair
        .0
        .each_ref()
        .map(|rig| rig.shard.replica_reports().map(|replica| replica.applied_index).collect::<Vec<_>>());
    assert_eq!(applied[0], applied[1]);
    pair.0[1].shard.cx.stats.snapshots_installed_total
}

/// The needed entries are in no segment any more, although their headers are still retained.
#[test]
#[ignore = "slow"]
fn replica_installs_a_snapshot_when_the_log_was_recycled() {
    assert!(snapshots_after(150, None) > 0);
}

#[test]
#[ignore = "slow"]
fn replica_installs_a_snapshot_when_the_leaders_log_is_unreadable() {
    assert_eq!(snapshots_after(20, None), 0, "the replica catches up from the log");
    assert!(snapshots_after(20, Some(SegmentNo(2))) > 0);
}

#[test]
fn follower_redirects_clients() {
    let Pair([_, follower]) = &mut Pair::new();
    for op in [
        Op::Append(append_op("s", batch(&[b"x"]))),
        Op::CheckTail { target: target("s"), create: None },
        Op::DeleteBasin { basin: basin() },
    ] {
        assert!(matches!(follower.request(op), Reply::Failed(Failure::Unavailable(_))));
    }
}

#[test]
fn frames_that_do_not_match_their_entry_are_rejected() {
    let mut pair = Pair::new();
    let Pair([leader, follower]) = &mut pair;
    let token = leader.send(Op::Append(append_op("s", batch(&[b"one"]))));
    leader.settle();
    let (group, message, frames) = find_sent(leader, MessageKind::AppendEntries);
    let mut rejected = 0;
    let flipped = (0..frames.len()).step_by(7).map(|at| {
        let mut bytes = frames.clone();
        bytes[at] ^= 4;
        bytes
    });
    for wrong in flipped.chain([frames[1..].to_vec(), [&frames[..], &[0]].concat(), Vec::new()]) {
        let event =
            Event::Peer { from: NodeId(1), group, message: PeerMessage::Raft(message.clone()), frames: wrong.into() };
        follower.step(event);
        rejected += 1;
        assert_eq!(follower.shard.stats().invalid_peer_messages_total, rejected);
    }
    pair.deliver_messages();
    assert!(matches!(pair.0[0].replies.remove(&token), Some(Reply::Appended(_))), "the valid frames are accepted");
}

#[test]
fn single_node_that_joins_a_cluster_recovers_all_entries_that_its_tables_cover() {
    let config = ShardConfig { checkpoint_log_bytes: 1 << 30, ..config() };
    let (mut rig, _) = Rig::recover_with(config.clone(), MemoryDisk::default()).expect("an empty log");
    rig.request(Op::CreateBasin {
        basin: basin(),
        config: model::config::BasinConfig::default(),
        request_key: None,
        holder: Holder::ANONYMOUS,
    });
    let applied = |shard: &Shard| -> Vec<u64> { shard.groups.iter().map(|group| group.applied_index).collect() };
    let mut before = applied(&rig.shard);
    for i in 0..=u8::MAX {
        rig.append("s", &[&vec![i; 50_000]]);
        if rig.disk.list.is_some() {
            break;
        }
        before = applied(&rig.shard);
    }
    assert!(rig.disk.list.is_some() && before.iter().any(|index| *index > 50), "a segment has its table: {before:?}");
    let config = ShardConfig { membership: membership(1, 3), ..config };
    let (shard, _) = Shard::recover(config, &rig.disk).expect("the log is intact");
    assert!(
        applied(&shard).iter().zip(&before).all(|(now, before)| now >= before),
        "the node recovers its applied index without its peers"
    );
}

#[test]
fn entry_size_limit_is_independent_of_the_shard_count() {
    let capacity = [1, 3, 9].map(|shards_count| {
        let routes = Routes::for_single_node(Placement { groups_count: 30, shards_count });
        Shard::recover(ShardConfig { routes, ..config() }, &MemoryDisk::default())
            .expect("an empty log")
            .0
            .log
            .writer()
            .frames_bytes_max()
    });
    assert!(capacity.iter().all(|bytes| *bytes == capacity[0]), "{capacity:?}");
}

fn is_full(shard: &Shard) -> bool {
    shard.dispatcher.indexer.is_full(&shard.cx.config, &shard.log)
}

#[test]
fn a_follower_has_the_producer_state_of_its_leader() {
    let mut pair = Pair::new();
    pair.request(super::produce::create_op("p"));
    assert!(matches!(pair.request(super::produce::numbered(0)), Some(Reply::Appended(_))));
    pair.advance_time(5);
    let [leader, follower] = pair.0.each_ref().map(|rig| super::produce::producers_of(rig, "p"));
    assert!(leader.is_some() && leader == follower);
}
