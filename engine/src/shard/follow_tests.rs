//! Replication tests with two of three replicas; the third is always down. The cluster simulator covers crashes and all
//! three nodes.

use model::placement::Placement;
use model::stored::StoredRecords;
use model::{Failure, GroupId, Routes, Unavailable};
use replication::{Message, MessageKind, ReplicaId, Voters};

use super::rig::*;
use super::*;
use crate::event::*;

/// A leader of all groups and a follower.
struct Pair([Rig; 2]);

impl Pair {
    fn new() -> Self {
        Self::of(&config())
    }

    fn of(config: &ShardConfig) -> Self {
        Self::of_each([config, config], &[])
    }

    /// Returns a pair whose leader has a log twice as large as the follower's.
    fn unequal(learners: &[u64]) -> Self {
        Self::of_each([&ShardConfig { segments_max: 16, ..config() }, &config()], learners)
    }

    fn of_each([first, second]: [&ShardConfig; 2], learners: &[u64]) -> Self {
        let rig = |me, config: &ShardConfig| {
            let learners = learners.iter().copied().map(ReplicaId).collect();
            let voters = Voters { learners, ..Voters::of(ReplicaId(me), (1..=3).map(ReplicaId).collect()) };
            Rig::recover_with(ShardConfig { voters, ..config.clone() }, Disk::default()).expect("an empty log").0
        };
        let mut pair = Self([rig(1, first), rig(2, second)]);
        while !pair.0.iter().any(|rig| rig.shard.replicas().all(|replica| replica.serves)) {
            pair.0[0].pass(25);
            pair.talk();
            assert!(pair.0[0].now.mono_us < 10_000_000, "no leader was elected in time");
        }
        let config = model::config::BasinConfig::default();
        let token = pair.0[0].send(Op::CreateBasin { basin: basin(), config, request_key: None });
        pair.talk();
        assert!(matches!(pair.0[0].replies.remove(&token), Some(Reply::Basin(..))));
        pair
    }

    /// Delivers messages between the two nodes until none are left.
    fn talk(&mut self) {
        loop {
            self.0.iter_mut().for_each(Rig::settle);
            let said = [0, 1].map(|from| std::mem::take(&mut self.0[from].to_peers));
            if said.iter().all(Vec::is_empty) {
                return;
            }
            for (from, said) in (1..).zip(said) {
                for (to, group, message, frames) in said.into_iter().filter(|(to, ..)| to.0 < 3) {
                    let event = Event::Peer { from: ReplicaId(from), group, message, frames: frames.into() };
                    self.0[to.0 as usize - 1].step(event);
                }
            }
        }
    }
}

impl Pair {
    /// Sends a request to the leader and returns its reply, if there is one yet.
    fn ask(&mut self, op: Op) -> Option<Reply> {
        let token = self.0[0].send(op);
        self.talk();
        self.0[0].replies.remove(&token)
    }

    fn read(&mut self, next: u64) -> Option<Reply> {
        let (start, limits) = (ReadStart::SeqNum(next), ReadLimits::default());
        let target = target("s");
        self.ask(Op::Read(Read {
            target,
            create: None,
            start,
            clamp: false,
            may_follow: false,
            goes_on: false,
            limits,
        }))
    }

    /// Returns the first byte of each record below `end`.
    fn read_to(&mut self, end: u64) -> Vec<u8> {
        let (mut next, mut found) = (0, Vec::new());
        while next < end {
            let reply = self.read(next);
            let Some(Reply::Read(reply)) = reply else { panic!("{next} {reply:?}") };
            assert!(reply.next_seq_num > next);
            next = reply.next_seq_num;
            let runs = reply.batches.iter().flat_map(|batch| &batch.runs);
            found.extend(runs.flat_map(|run| StoredRecords::new(run)).map(|record| record.expect("the record is intact").body[0]));
        }
        found
    }

    /// Appends until an append is not acknowledged, and returns that append's reply.
    fn fill(&mut self) -> Option<Reply> {
        let body = vec![7; 900_000];
        let mut replies = std::iter::repeat_with(|| self.ask(Op::Append(append_op("s", batch(&[&body])))));
        replies.find(|reply| !matches!(reply, Some(Reply::Appended(_))))?
    }

    fn has_caught_up(&self) -> bool {
        let [leader, follower] = self.0.each_ref().map(|rig| rig.shard.replicas().map(|of| of.applied_index));
        leader.eq(follower)
    }

    fn pass(&mut self, times: u32) {
        for _ in 0..times {
            self.0.iter_mut().for_each(|rig| rig.pass(100));
            self.talk();
        }
    }
}

/// Returns the first message of this kind that a replica has sent to the other.
fn said(rig: &Rig, kind: MessageKind) -> (GroupId, Message, Vec<u8>) {
    let said = rig.to_peers.iter().filter(|(to, ..)| to.0 < 3);
    let mut said = said.filter_map(|(_, group, message, frames)| match message {
        PeerMessage::Consensus(message) if message.kind == kind => Some((*group, message.clone(), frames.clone())),
        PeerMessage::Consensus(_) | PeerMessage::Copy(_) | PeerMessage::Health(_) => None,
    });
    said.next().expect("a message of this kind was sent")
}

fn passes_probe(rig: &mut Rig) -> bool {
    let token = rig.send(Op::Probe { group: GroupId::METADATA, needs_all: false });
    matches!(rig.replies.remove(&token).expect("a probe is never held"), Reply::Applied(_))
}

/// Lets time pass at the leader while `follower` responds to heartbeats and acknowledges no entry.
fn respond_only_to_heartbeats(leader: &mut Rig, follower: ReplicaId, ms: u64) {
    for _ in 0..ms / 100 {
        leader.pass(100);
        for (to, group, message, _) in std::mem::take(&mut leader.to_peers) {
            if let PeerMessage::Consensus(Message { kind: MessageKind::Beat, term, .. }) = message
                && to == follower
            {
                let message = PeerMessage::Consensus(Message::new(MessageKind::Heard, term));
                leader.step(Event::Peer { from: follower, group, message, frames: bytes::Bytes::new() });
            }
        }
    }
    assert!(leader.shard.replicas().all(|replica| replica.serves), "heartbeat responses keep it the leader");
}

#[test]
fn probe_fails_while_the_only_reachable_follower_lacks_committed_entries() {
    let Pair([leader, follower]) = &mut Pair::new();
    assert!(passes_probe(leader) && !passes_probe(follower));
    respond_only_to_heartbeats(leader, ReplicaId(3), 1000);
    assert!(!passes_probe(leader));
}

#[test]
fn probe_fails_once_an_entry_stays_uncommitted() {
    let Pair([leader, _]) = &mut Pair::new();
    leader.send(Op::DeleteBasin { basin: basin() });
    leader.settle();
    respond_only_to_heartbeats(leader, ReplicaId(2), 1000);
    assert!(passes_probe(leader), "a short delay is ordinary replication lag");
    respond_only_to_heartbeats(leader, ReplicaId(2), 2000);
    assert!(!passes_probe(leader));
}

#[test]
fn a_group_moves_only_to_a_node_that_is_there_or_stays() {
    let Pair([leader, _]) = &mut Pair::new();
    let mut answer = |to| {
        let token = leader.send(Op::Lead(LeadOrder::Move(GroupId(0), ReplicaId(to))));
        leader.replies.remove(&token)
    };
    assert!(matches!(answer(1), Some(Reply::Done)), "the node already leads the group and keeps it");
    assert!(matches!(answer(3), Some(Reply::Failed(_))), "node 3 is unreachable");
    assert!(matches!(answer(2), Some(Reply::Done)));
    assert!(matches!(answer(1), Some(Reply::Failed(_))), "a move back is rejected while a transfer is in progress");
}

/// Gets an append acknowledged by both followers while the leader's own write stays in flight.
fn append_on_others(leader: &mut Rig) {
    leader.to_peers.clear();
    let token = leader.send(Op::Append(append_op("s", batch(&[b"0"]))));
    leader.step(Event::BurstEnd);
    let (group, sent, _) = said(leader, MessageKind::Append);
    let has = Message { index: sent.index + 1, ..Message::new(MessageKind::Appended, sent.term) };
    for from in [2, 3].map(ReplicaId) {
        let message = PeerMessage::Consensus(has.clone());
        leader.step(Event::Peer { from, group, message, frames: Vec::new().into() });
    }
    assert!(matches!(leader.replies.remove(&token), Some(Reply::Appended(_))));
}

#[test]
fn a_leader_whose_disk_stands_still_hands_over_to_a_node_that_has_just_begun() {
    let mut pair = Pair::new();
    assert!(matches!(pair.ask(Op::Append(append_op("s", batch(&[b"0"])))), Some(Reply::Appended(_))));
    let leader = &mut pair.0[0];
    append_on_others(leader);
    for _ in 0..4 {
        leader.now.mono_us += 110_000;
        leader.step(Event::Timer);
        leader.step(Event::BurstEnd);
    }
    let stands = |message: &PeerMessage| matches!(message, PeerMessage::Consensus(it) if it.kind == MessageKind::Stand);
    assert!(leader.to_peers.iter().any(|(_, _, message, _)| stands(message)));
}

#[test]
fn a_leader_whose_disk_stands_still_acknowledges_many_appends_that_the_others_have() {
    let mut pair = Pair::new();
    let append = || Op::Append(append_op("s", batch(&[b"0"])));
    assert!(matches!(pair.ask(append()), Some(Reply::Appended(_))));
    let leader = &mut pair.0[0];
    (0..crate::log::writer::IN_FLIGHT_MAX).for_each(|_| append_on_others(leader));
    let writes_count = leader.writes.len();
    leader.send(append());
    leader.step(Event::BurstEnd);
    assert_eq!(leader.writes.len(), writes_count, "the limit of writes in flight is reached");
}

#[test]
fn a_crash_forgets_no_copied_record_that_a_table_has() {
    let config = ShardConfig { checkpoint_log_bytes: u64::MAX / 2, ..config() };
    let mut pair = Pair::of(&config);
    let body = vec![7; 500_000];
    for _ in 0..2 * config.segment_bytes / 500_000 {
        assert!(matches!(pair.ask(Op::Append(append_op("s", batch(&[&body])))), Some(Reply::Appended(_))));
    }
    let leader = &mut pair.0[0];
    for group in &mut leader.shard.state.groups {
        group.replica.has_lost(group.applied_index, ReplicaId(3));
    }
    let config = ShardConfig { voters: Voters::of(ReplicaId(3), (1..=3).map(ReplicaId).collect()), ..config };
    let mut third = Rig::recover_with(config.clone(), Disk::default()).expect("an empty log").0;
    let tell = |from: &mut Rig, to: &mut Rig| {
        from.pass(5);
        for (whom, group, message, frames) in std::mem::take(&mut from.to_peers) {
            if whom == to.shard.config.voters.me {
                to.step(Event::Peer { from: from.shard.config.voters.me, group, message, frames: frames.into() });
            }
        }
        to.settle();
    };
    while third.disk.list.is_none() {
        tell(leader, &mut third);
        tell(&mut third, leader);
        assert!(third.now.mono_us < 60_000_000, "no table was written in time");
    }
    assert!(third.shard.peers.copies.is_under_way());
    let in_table: u64 = third.shard.tables.tallies().map(|(_, rows_count)| rows_count).sum();
    let again = Rig::recover_with(config, third.disk).expect("intact").0;
    let streams = again.shard.state.groups.iter().flat_map(|group| group.agreed.catalog.from_place(0));
    assert!(in_table > 0 && streams.map(|(_, stream)| stream.tail.seq_num).sum::<u64>() >= in_table);
}

#[test]
fn who_waits_at_a_leader_that_is_cut_off_is_sent_on() {
    let mut pair = Pair::new();
    assert!(matches!(pair.ask(Op::Append(append_op("s", batch(&[b"0"])))), Some(Reply::Appended(_))));
    let Some(Reply::Read(read)) = pair.read(0) else { panic!("the leader serves reads") };
    let target = Target { incarnation: Some(read.stream), ..target("s") };
    let follow = Follow { target, from_seq_num: 1, limits: ReadLimits::default() };
    let waits = pair.0[0].send(Op::Follow(follow));
    pair.pass(20);
    let leader = &mut pair.0[0];
    assert!(!leader.replies.contains_key(&waits), "there are no new records yet");
    // The leader receives no messages from its peers.
    leader.pass(3_000);
    let reply = leader.replies.remove(&waits);
    assert!(matches!(reply, Some(Reply::Failed(Failure::Unavailable(Unavailable::NotLeading)))), "{reply:?}");
}

/// Appends one record, and returns a follow that waits for the second.
fn follow_at_tail(pair: &mut Pair) -> Op {
    assert!(matches!(pair.ask(Op::Append(append_op("s", batch(&[b"0"])))), Some(Reply::Appended(_))));
    let Some(Reply::Read(read)) = pair.read(0) else { panic!("the leader serves reads") };
    let target = Target { incarnation: Some(read.stream), ..target("s") };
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
    let read = leader.send(Op::Read(Read::further(target("s"), 1, ReadLimits::default())));
    leader.settle();
    assert!(!leader.replies.contains_key(&read));
}

#[test]
fn waiting_readers_do_not_attract_leadership() {
    let mut pair = Pair::new();
    let follow = follow_at_tail(&mut pair);
    let at_tail = Read::further(target("s"), 1, ReadLimits::default());
    let open = Op::Read(Read { goes_on: false, ..at_tail.clone() });
    let (leader, home, other) = (&mut pair.0[0], ReplicaId(1), ReplicaId(2));
    let group = leader.shard.state.group(target("s").group).expect("the shard has all groups");
    let mut now_us = leader.now.mono_us;
    let mut preferred_after = |op: &Op| {
        for _ in 0..30 {
            leader.last_token += 1;
            let reply_to = ReplyTo { front: 0, token: leader.last_token };
            let request = Request { reply_to, arrived_us: 0, through: Some(other), op: op.clone() };
            leader.shard.turns_away(&request, &mut Effects::default());
        }
        let askers = &mut leader.shard.state.groups[group].lead.as_mut().expect("it is the leader").askers;
        askers.wanted(now_us, home);
        now_us += 2_000_000;
        askers.wanted(now_us, home)
    };
    assert_eq!([preferred_after(&open), preferred_after(&follow)], [Some(home); 2]);
    assert_eq!(preferred_after(&Op::Read(at_tail)), Some(other), "catch-up reads are load");
}

#[test]
fn a_leader_with_room_refuses_what_no_quorum_has_room_for_and_takes_the_trim() {
    let mut pair = Pair::unequal(&[]);
    let reply = pair.fill();
    assert!(matches!(reply, Some(Reply::Failed(Failure::Unavailable(Unavailable::LogFull)))), "{reply:?}");
    assert!(!pair.0[0].shard.is_full());
    let trim = append_op("s", command("trim", &10u64.to_be_bytes()));
    assert!(matches!(pair.ask(Op::Append(trim)), Some(Reply::Appended(_))));
}

#[test]
fn a_full_replica_takes_the_deletion_when_the_one_with_room_is_lost() {
    let mut pair = Pair::unequal(&[]);
    let body = vec![7; 900_000];
    let append = || Op::Append(append_op("s", batch(&[&body])));
    while pair.0[1].shard.has_log_to_follow(0) {
        assert!(matches!(pair.ask(append()), Some(Reply::Appended(_))));
        for at in 0..pair.0[0].shard.state.groups.len() {
            let group = &pair.0[0].shard.state.groups[at];
            let has_all =
                Message { index: group.applied_index, ..Message::new(MessageKind::Appended, group.applied_term) };
            let (group, message) = (group.id, PeerMessage::Consensus(has_all));
            pair.0[0].step(Event::Peer { from: ReplicaId(3), group, message, frames: Vec::new().into() });
        }
    }
    let under_way = [(); 2].map(|()| pair.0[0].send(append()));
    pair.pass(30);
    assert!(under_way.iter().all(|token| matches!(pair.0[0].replies.get(token), Some(Reply::Appended(_)))));
    assert!(matches!(pair.ask(append()), Some(Reply::Failed(_))), "the remaining space is reserved for trims and deletions");
    assert!(matches!(pair.ask(Op::DeleteStream { target: target("s") }), Some(Reply::Done)));
    pair.pass(100);
    assert!(matches!(pair.ask(Op::Append(append_op("t", batch(&[&body])))), Some(Reply::Appended(_))));
}

#[test]
fn a_replica_without_room_hears_of_the_deletion_that_makes_some() {
    let mut pair = Pair::unequal(&[2, 3]);
    pair.fill();
    pair.pass(50);
    assert!(!pair.has_caught_up());
    pair.ask(Op::DeleteStream { target: target("s") });
    pair.pass(100);
    assert!(pair.has_caught_up() && !pair.0[1].shard.is_full(), "{}", pair.0[1].shard.doing());
}

/// Recovery would treat all entries below that commit index as committed, including those of a deposed leader.
#[test]
fn the_log_promises_nothing_of_a_copy_that_is_not_in_force() {
    let mut pair = Pair::unequal(&[2, 3]);
    pair.pass(5);
    let at = pair.0[0].shard.state.group(target("s").group).expect("the shard has all groups");
    let before = pair.0[1].shard.state.groups[at].applied_index;
    pair.0[0].append("s", &[b"never replicated"]);
    pair.0[0].to_peers.clear();
    let group = &mut pair.0[0].shard.state.groups[at];
    group.replica.has_lost(group.applied_index, ReplicaId(2));
    pair.0[1].no_checkpoints = true;
    pair.pass(20);
    let Pair([_, mut copier]) = pair;
    assert!(copier.shard.peers.copies.is_complete(at));
    // The shard does this before it writes each table list.
    (copier.shard.stage.tells_applied, copier.shard.stage.must_seal) = (true, true);
    copier.settle();
    let (again, _) = Shard::recover(copier.shard.config.clone(), &copier.disk).expect("intact");
    assert!(again.state.groups[at].written.commit <= before);
}

#[test]
fn nobody_waits_for_ever_for_a_quorum_that_is_gone() {
    let mut pair = Pair::new();
    let leader = &mut pair.0[0];
    let waits = leader.send(Op::Append(append_op("s", batch(&[b"0"]))));
    leader.settle();
    leader.pass(5_000);
    assert!(leader.replies.is_empty(), "the followers may still return");
    leader.pass(7_000);
    let reply = leader.replies.remove(&waits);
    assert!(matches!(reply, Some(Reply::Failed(Failure::Unavailable(Unavailable::Unheard)))), "{reply:?}");
    // Only the old leader has the entry, so it wins the election.
    leader.to_peers.clear();
    pair.pass(20);
    assert_eq!(pair.read_to(1), b"0");
    assert!(pair.0[0].replies.is_empty(), "no request gets two replies");
}

#[test]
fn an_object_that_is_in_no_list_goes_only_by_who_still_leads() {
    let mut pair = Pair::of(&ShardConfig { has_tier: true, ..config() });
    let stray = tiering::ChunkId { term: 1, number: 9 };
    pair.0[0].disk.tier.put(GroupId(1), stray, vec![0]);
    // The bucket is listed after ten seconds.
    while pair.0[0].now.mono_us < 9_900_000 {
        pair.pass(1);
    }
    pair.0[0].pass(200);
    assert!(pair.0[0].disk.tier.has(GroupId(1), stray), "no quorum has confirmed this node's leadership");
    while pair.0[0].disk.tier.has(GroupId(1), stray) {
        pair.pass(1);
        assert!(pair.0[0].now.mono_us < 60_000_000, "the orphan was not deleted in time");
    }
}

#[test]
fn trickle_of_appends_fills_no_log_while_the_bucket_is_unavailable() {
    let mut pair = Pair::of(&ShardConfig { has_tier: true, tier_flush_us: 1_000_000, ..config() });
    // Once leadership is balanced, one node leads only idle groups and so never attempts an upload.
    pair.pass(100);
    assert!(pair.0.iter().all(|rig| rig.shard.replicas().any(|replica| replica.serves)));
    pair.0.iter_mut().for_each(|rig| rig.tier_is_away = true);
    for n in 0..40 {
        let tokens = pair.0.each_mut().map(|rig| rig.send(Op::Append(append_op("s", batch(&[b"hello"])))));
        pair.pass(5);
        let replies = [0, 1].map(|node| pair.0[node].replies.remove(&tokens[node]));
        assert!(replies.iter().any(|reply| matches!(reply, Some(Reply::Appended(_)))), "{n}: {replies:?}");
    }
    for rig in &mut pair.0 {
        assert!(rig.shard.space.current().is_some_and(|current| current.0 <= 5), "{}", rig.shard.doing());
        rig.tier_is_away = false;
    }
    pair.pass(100);
    let stored = |rig: &Rig| rig.disk.tier.chunks_of(target("s").group).expect("intact");
    let chunks: Vec<_> = pair.0.iter().flat_map(stored).collect();
    assert_eq!(chunks.iter().flat_map(|(_, rows)| rows).map(|row| row.end_seq_num).max(), Some(40));
}

#[test]
fn what_is_damaged_is_not_lost_while_one_who_may_have_it_is_silent() {
    let mut pair = Pair::of(&ShardConfig { has_tier: true, ..config() });
    pair.0[0].tier_is_away = true;
    for n in 0..33u8 {
        let body = [&[n; 16][..], &[b'x'; 1_000_000]].concat();
        assert!(matches!(pair.ask(Op::Append(append_op("s", batch(&[&body])))), Some(Reply::Appended(_))), "{n}");
    }
    let flip = |rig: &mut Rig, (segment, at): (SegmentNo, usize)| {
        rig.disk.segments.get_mut(&segment).expect("the segment exists")[at] ^= 1;
    };
    let places = [0, 1].map(|at| find_body(&pair.0[at].disk, &[3; 16]));
    pair.0.iter_mut().zip(places).for_each(|(rig, place)| flip(rig, place));
    pair.0[0].tier_is_away = false;
    // The log is low on space, the record is corrupt on the second node too, and the third node is down.
    pair.pass(300);
    let stats = pair.0[0].shard.stats();
    assert!((stats.tier_lost_rows_total, stats.mended_rows_total) == (0, 0), "{}", pair.0[0].shard.doing());
    assert!(stats.tier_waiting_bytes > 0);
    flip(&mut pair.0[1], places[1]);
    pair.pass(300);
    // The record is now in the tier, whichever node leads.
    let stats = pair.0.each_ref().map(|rig| rig.shard.stats());
    assert_eq!((stats[0].tier_lost_rows_total + stats[1].tier_lost_rows_total, stats[0].tier_waiting_bytes), (0, 0));
    let group = target("s").group;
    let is_stored = |rig: &Rig| {
        let chunks = rig.disk.tier.chunks_of(group).expect("the chunks are intact");
        let mut frames = chunks.iter().map(|(chunk, _)| rig.disk.tier.frames_of((group, chunk)).expect("the chunk is intact"));
        frames.any(|frames| frames.windows(16).any(|part| part == [3; 16]))
    };
    assert!(pair.0.iter().any(is_stored));
}

#[test]
fn an_append_is_acknowledged_once_another_disk_has_it() {
    let Pair([leader, follower]) = &mut Pair::new();
    let token = leader.send(Op::Append(append_op("s", batch(&[b"one", b"two"]))));
    leader.settle();
    assert!(leader.replies.is_empty(), "one disk of three is no quorum");
    let (group, message, frames) = said(leader, MessageKind::Append);
    assert!(!frames.is_empty());
    follower.to_peers.clear();
    let message = PeerMessage::Consensus(message);
    follower.step(Event::Peer { from: ReplicaId(1), group, message, frames: frames.into() });
    assert!(follower.to_peers.is_empty(), "the entry is not durable on the follower yet");
    follower.settle();
    let (group, message, frames) = said(follower, MessageKind::Appended);
    let message = PeerMessage::Consensus(message);
    leader.step(Event::Peer { from: ReplicaId(2), group, message, frames: frames.into() });
    assert!(matches!(leader.replies.remove(&token), Some(Reply::Appended(_))));
}

/// Returns a pair in which a stream's second append is durable on both followers but still in flight on the leader.
fn on_other_disks(config: &ShardConfig) -> (Pair, u64) {
    let mut pair = Pair::of(config);
    let first = pair.0[0].send(Op::Append(append_op("s", batch(&[b"one"]))));
    pair.pass(5);
    let Pair([leader, follower]) = &mut pair;
    assert!(matches!(leader.replies.remove(&first), Some(Reply::Appended(_))));
    let second = leader.send(Op::Append(append_op("s", batch(&[b"two"]))));
    leader.step(Event::BurstEnd);
    let (group, message, frames) = said(leader, MessageKind::Append);
    follower.to_peers.clear();
    let message = PeerMessage::Consensus(message);
    follower.step(Event::Peer { from: ReplicaId(1), group, message, frames: frames.into() });
    follower.settle();
    let (group, message, _) = said(follower, MessageKind::Appended);
    for from in [2, 3].map(ReplicaId) {
        assert!(leader.replies.is_empty());
        let message = PeerMessage::Consensus(message.clone());
        leader.step(Event::Peer { from, group, message, frames: bytes::Bytes::new() });
    }
    assert_eq!(leader.writes.len(), 1, "the leader's write is still in flight");
    (pair, second)
}

#[test]
fn an_append_is_acknowledged_by_two_other_disks_and_shown_when_it_is_here() {
    let (mut pair, second) = on_other_disks(&config());
    let leader = &mut pair.0[0];
    assert!(matches!(leader.replies.remove(&second), Some(Reply::Appended(appended)) if appended.end.seq_num == 2));
    let tail = leader.send(Op::CheckTail { target: target("s"), create: None });
    pair.talk();
    assert!(matches!(pair.0[0].replies.remove(&tail), Some(Reply::Tail(tail)) if tail.seq_num == 2));
}

#[test]
fn an_append_to_a_standard_stream_waits_for_the_tier_though_other_disks_have_it() {
    let default_class = MeteredClass::Standard;
    let (mut pair, second) = on_other_disks(&ShardConfig { has_tier: true, default_class, ..config() });
    assert!(pair.0[0].replies.is_empty());
    pair.pass(5);
    assert!(matches!(pair.0[0].replies.remove(&second), Some(Reply::Appended(_))));
}

/// Returns the number of snapshots that a replica installs after missing `count` large appends and their trims. `lost`
/// is a segment that the leader can no longer read.
fn copied_after(count: u64, lost: Option<SegmentNo>) -> u64 {
    let rig = |me| {
        let (all, learners) = ([1, 2].map(ReplicaId).to_vec(), vec![ReplicaId(2)]);
        let voters = Voters { learners, ..Voters::of(ReplicaId(me), all) };
        Rig::recover_with(ShardConfig { voters, ..config() }, Disk::default()).expect("an empty log").0
    };
    let mut pair = Pair([rig(1), rig(2)]);
    let pass = |pair: &mut Pair| {
        pair.0.iter_mut().for_each(|rig| rig.pass(100));
        pair.talk();
    };
    pass(&mut pair);
    let config = model::config::BasinConfig::default();
    pair.0[0].ask(Op::CreateBasin { basin: basin(), config, request_key: None });
    pass(&mut pair);
    let large = vec![7; 900 << 10];
    for number in 1..=count {
        let appended = pair.0[0].ask(Op::Append(append_op("s", batch(&[&large]))));
        assert!(matches!(appended, Reply::Appended(appended) if appended.end.seq_num == 2 * number - 1), "{number}");
        pair.0[0].ask(Op::Append(append_op("s", command("trim", &(2 * number - 1).to_be_bytes()))));
        // Drop the messages to the follower.
        pair.0[0].to_peers.clear();
        pair.0[0].pass(100);
    }
    pair.0[0].lost = lost;
    for _ in 0..100 {
        pass(&mut pair);
    }
    let applied = pair.0.each_ref().map(|rig| rig.shard.replicas().map(|of| of.applied_index).collect::<Vec<_>>());
    assert_eq!(applied[0], applied[1]);
    pair.0[1].shard.stats.groups_copied_total
}

/// The needed entries are in no segment any more, although their headers are still retained.
#[test]
fn a_replica_copies_the_group_when_the_log_has_gone_round_meanwhile() {
    assert!(copied_after(150, None) > 0);
}

#[test]
fn a_replica_copies_the_group_when_the_leader_cannot_read_its_log_any_more() {
    assert_eq!(copied_after(20, None), 0, "the replica catches up from the log");
    assert!(copied_after(20, Some(SegmentNo(2))) > 0);
}

/// Covers corruption of a record's bytes, of a whole extent, and of the whole file.
#[test]
fn records_that_are_damaged_here_come_from_another_replica() {
    let mut pair = Pair::new();
    let body = |number: u8| vec![number; 300 << 10];
    for number in 0..8 {
        let appended = pair.ask(Op::Append(append_op("s", batch(&[&body(number), b"small"]))));
        assert!(matches!(appended, Some(Reply::Appended(_))));
    }
    let file = pair.0[0].disk.segments[&SegmentNo(1)].clone();
    let second = file.windows(1000).position(|bytes| bytes == &body(1)[..1000]).expect("the record is in the segment");
    for damaged in [second..second + 1, second - 5000..second + 5000, 0..file.len()] {
        pair.0[0].disk.segments.get_mut(&SegmentNo(1)).expect("the segment exists")[damaged]
            .iter_mut()
            .for_each(|byte| *byte = 99);
        let expected: Vec<_> = (0..8).flat_map(|number| [number, b's']).collect();
        assert_eq!(pair.read_to(16), expected);
        assert!(std::mem::take(&mut pair.0[0].shard.stats.borrowed_reads_total) > 0);
    }
    // Now the follower's copy is corrupt too.
    pair.0[1].disk.segments.get_mut(&SegmentNo(1)).expect("the segment exists").fill(99);
    assert!(pair.read(2).is_none(), "the third replica may have the records");
    pair.pass(20);
    let replies: Vec<_> = pair.0[0].replies.values().collect();
    assert!(matches!(replies[..], [Reply::Failed(Failure::Corrupt(_))]), "{replies:?}");
}

/// Corrupt records in a closed segment are rewritten, and the segment becomes free.
#[test]
fn damaged_records_are_written_again_as_another_replica_has_them() {
    let mut pair = Pair::new();
    // Pin the leadership to the first node.
    pair.0[0].ask(Op::Lead(LeadOrder::Move(target("s").group, ReplicaId(1))));
    for number in 0..40 {
        let appended = pair.ask(Op::Append(append_op("s", batch(&[&vec![number; 300 << 10]]))));
        assert!(matches!(appended, Some(Reply::Appended(_))));
    }
    let damaged = pair.0[0].disk.segments.get_mut(&SegmentNo(1)).expect("the segment exists");
    damaged[1 << 20..3 << 20].fill(99);
    let expected: Vec<u8> = (0..40).collect();
    assert_eq!(pair.read_to(40), expected);
    assert!(pair.0[0].shard.stats.borrowed_reads_total > 0);
    pair.pass(400);
    let stats = pair.0[0].shard.stats;
    assert!(
        (3..=10).contains(&stats.mended_rows_total),
        "{} {}",
        stats.mended_rows_total,
        pair.0[0].shard.cleaner.doing()
    );
    assert!(stats.moved_bytes_total < 9 << 20, "records are relocated only once: {}", stats.moved_bytes_total);
    pair.0[0].shard.stats.borrowed_reads_total = 0;
    assert_eq!(pair.read_to(40), expected);
    assert_eq!(pair.0[0].shard.stats.borrowed_reads_total, 0, "all records are readable locally again");
}

#[test]
fn a_replica_that_does_not_lead_sends_clients_away() {
    let Pair([_, follower]) = &mut Pair::new();
    for op in [
        Op::Append(append_op("s", batch(&[b"x"]))),
        Op::CheckTail { target: target("s"), create: None },
        Op::DeleteBasin { basin: basin() },
    ] {
        assert!(matches!(follower.ask(op), Reply::Failed(Failure::Unavailable(_))));
    }
}

#[test]
fn frames_that_are_not_what_their_entry_covers_are_refused() {
    let mut pair = Pair::new();
    let Pair([leader, follower]) = &mut pair;
    let token = leader.send(Op::Append(append_op("s", batch(&[b"one"]))));
    leader.settle();
    let (group, message, frames) = said(leader, MessageKind::Append);
    let mut refused = 0;
    let flipped = (0..frames.len()).step_by(7).map(|at| {
        let mut bytes = frames.clone();
        bytes[at] ^= 4;
        bytes
    });
    for wrong in flipped.chain([frames[1..].to_vec(), [&frames[..], &[0]].concat(), Vec::new()]) {
        let event = Event::Peer {
            from: ReplicaId(1),
            group,
            message: PeerMessage::Consensus(message.clone()),
            frames: wrong.into(),
        };
        follower.step(event);
        refused += 1;
        assert_eq!(follower.shard.stats().peers_refused_total, refused);
    }
    pair.talk();
    assert!(matches!(pair.0[0].replies.remove(&token), Some(Reply::Appended(_))), "the valid frames are accepted");
}

#[test]
fn who_was_alone_and_is_one_of_three_knows_all_that_its_tables_presuppose() {
    let config = ShardConfig { checkpoint_log_bytes: 1 << 30, ..config() };
    let (mut rig, _) = Rig::recover_with(config.clone(), Disk::default()).expect("an empty log");
    rig.ask(Op::CreateBasin { basin: basin(), config: model::config::BasinConfig::default(), request_key: None });
    let applied = |shard: &Shard| -> Vec<u64> { shard.state.groups.iter().map(|group| group.applied_index).collect() };
    let mut before = applied(&rig.shard);
    for i in 0..=u8::MAX {
        rig.append("s", &[&vec![i; 50_000]]);
        if rig.disk.list.is_some() {
            break;
        }
        before = applied(&rig.shard);
    }
    assert!(rig.disk.list.is_some() && before.iter().any(|index| *index > 50), "a segment has its table: {before:?}");
    let voters = Voters::of(ReplicaId(1), (1..=3).map(ReplicaId).collect());
    let (shard, _) = Shard::recover(ShardConfig { voters, ..config }, &rig.disk).expect("the log is intact");
    assert!(applied(&shard).iter().zip(&before).all(|(now, before)| now >= before), "the node recovers its applied index without its peers");
}

#[test]
fn an_entry_fits_an_extent_of_every_node_however_many_shards_that_has() {
    let room = [1, 3, 9].map(|shards_count| {
        let routes = Routes::of_one_node(Placement { groups_count: 30, shards_count });
        Shard::recover(ShardConfig { routes, ..config() }, &Disk::default())
            .expect("an empty log")
            .0
            .writer
            .frames_bytes_max()
    });
    assert!(room.iter().all(|bytes| *bytes == room[0]), "{room:?}");
}
