//! Snapshot transfer between two replicas, over a link with latency and while clients keep appending.

use std::collections::VecDeque;

use bytes::Bytes;
use coordinators::consumer_groups::GroupOp;
use model::config::BasinConfig;
use model::{BasinId, GroupId, Holder, NodeId};
use tiering::{Chunk, ChunkId};

use super::age::close_segment;
use super::epochs::with_epoch;
use super::idempotency_keys::keyed;
use super::indivisible::{assert_frames, frames_read, mixed_frames, read_locally, stage_frame};
use crate::event::{Append, Event, Op, PeerMessage, Read, ReadLimits, ReadStart, Reply, ReplyTo, Target};
use crate::format::catalog;
use crate::format::peer::SnapshotMessage;
use crate::read::raw_frames::without_records_below;
use crate::read::test_frames::Frame;
use crate::shard::groups::lookup::StreamRef;
use crate::shard::test_harness::{
    Rig, append_op, basin, batch, command, config, find_body, membership, records_of, spec,
};
use crate::shard::tests::keyed_rows::{commit, create_topic_op, group_op};
use crate::shard::{NodeMembership, Shard, ShardConfig};
use crate::stream::op::ControlOp;

const GROUP: GroupId = GroupId(1);

/// A leader that commits alone, and a learner that starts with an empty disk.
struct Pair {
    leader: Rig,
    learner: Rig,
    latency_ms: u64,
    /// Messages on the link, each with its time of arrival in microseconds and its recipient.
    in_transit: VecDeque<(u64, NodeId, Event)>,
    /// Applied to each message that is sent. `None` drops the message.
    link: fn(PeerMessage) -> Option<PeerMessage>,
    /// A group whose messages are all dropped.
    isolated: Option<GroupId>,
    /// One append for each stream, and the number of appends that were made, round robin.
    load: Vec<Append>,
    appends_count: usize,
}

impl Pair {
    /// Creates a pair whose leader keeps only 20 applied entries per group.
    fn new(config: &ShardConfig, streams_count: usize) -> Self {
        let rig = |me| {
            let membership = NodeMembership { retained_entries_max: 20, ..membership(me, 2) };
            Rig::with_learners(ShardConfig { membership, ..config.clone() }, &[2])
        };
        let first = append_op("s", batch(&[b"0"]));
        let append = |number| {
            let stream = format!("s{number}").as_str().try_into().expect("a valid name");
            Append { target: Target { group: GROUP, stream, ..first.target.clone() }, ..first.clone() }
        };
        let load = (0..streams_count).map(append).collect();
        let mut pair = Self {
            leader: rig(1),
            learner: rig(2),
            latency_ms: 20,
            in_transit: VecDeque::new(),
            link: Some,
            isolated: None,
            load,
            appends_count: 0,
        };
        pair.leader.advance_time(100);
        pair.learner.advance_time(100);
        pair
    }

    /// Appends one record to the next stream, in an extent of its own. The record holds its sequence number.
    fn append(&mut self) {
        let seq_num = self.appends_count / self.load.len();
        let stream = self.appends_count % self.load.len();
        let append = Append { batch: batch(&[&(seq_num as u64).to_le_bytes()]), ..self.load[stream].clone() };
        assert!(matches!(self.leader.request(Op::Append(append)), Reply::Appended(_)));
        self.appends_count += 1;
    }

    /// Makes appends that the learner does not receive.
    fn append_unseen(&mut self, count: usize) {
        (0..count).for_each(|_| self.append());
        self.leader.to_peers.clear();
    }

    /// Appends a record to a separate stream, then trims the records before it and `trimmed_count` more.
    fn append_and_trim(&mut self, body_bytes: usize, trimmed_count: u64) {
        let target = Target { stream: "trimmed".try_into().expect("a valid name"), ..self.load[0].target.clone() };
        let append = |batch| Op::Append(Append { target: target.clone(), batch, ..self.load[0].clone() });
        let reply = self.leader.request(append(batch(&[&vec![7; body_bytes]])));
        let Reply::Appended(appended) = reply else { panic!("{reply:?}") };
        let trim = command("trim", &(appended.start.seq_num + trimmed_count).to_be_bytes());
        assert!(matches!(self.leader.request(append(trim)), Reply::Appended(_)));
    }

    /// Starts a snapshot whose records do not arrive, and writes `count` large records meanwhile.
    fn stall_snapshot(&mut self, count: usize) {
        self.append_unseen(50);
        self.link =
            |message| Some(message).filter(|it| !matches!(it, PeerMessage::Snapshot(SnapshotMessage::Ranges { .. })));
        while !self.learner.shard.groups[self.learner.slot(GROUP.0)].is_partial {
            self.tick();
        }
        for _ in 0..count {
            self.append_and_trim(900 << 10, 2);
            self.tick();
        }
        self.link = Some;
    }

    /// Advances time by one millisecond.
    fn tick(&mut self) {
        for rig in [&mut self.leader, &mut self.learner] {
            rig.advance_time(1);
            rig.settle();
            let from = rig.shard.cx.config.membership.node();
            let due_us = rig.now.mono_us + self.latency_ms * 1000;
            self.in_transit
                .extend(rig.take_heartbeats(self.isolated).into_iter().map(|(to, event)| (due_us, to, event)));
            for (to, group, message, frames) in std::mem::take(&mut rig.to_peers) {
                let Some(message) = (self.link)(message).filter(|_| Some(group) != self.isolated) else { continue };
                let bytes = Bytes::from(message.encode());
                assert!(bytes.len() + frames.len() <= 16 << 20, "a peer connection rejects a larger message");
                let message = PeerMessage::decode(&bytes).expect("it was just encoded");
                self.in_transit.push_back((due_us, to, Event::Peer { from, group, message, frames: frames.into() }));
            }
        }
        while self.in_transit.front().is_some_and(|(due_us, ..)| *due_us <= self.leader.now.mono_us) {
            let (_, to, event) = self.in_transit.pop_front().expect("not empty");
            if to.0 == 1 { &mut self.leader } else { &mut self.learner }.step(event);
        }
    }

    /// Returns the number of entries that the leader has applied and the learner has not.
    fn lag(&self) -> u64 {
        let applied = |rig: &Rig| rig.shard.groups[rig.slot(GROUP.0)].applied_index;
        applied(&self.leader) - applied(&self.learner)
    }

    fn snapshots_count(&self) -> u64 {
        self.learner.shard.cx.stats.snapshots_installed_total
    }

    /// Calls `each_ms` once per millisecond until the learner has installed a snapshot and is close to the leader.
    fn catch_up(&mut self, within_ms: u64, mut each_ms: impl FnMut(&mut Self)) {
        for _ in 0..within_ms {
            each_ms(self);
            self.tick();
            if self.snapshots_count() > 0 && self.lag() <= 5 * self.latency_ms {
                return;
            }
        }
        panic!("the learner lacks {} entries after {} snapshots", self.lag(), self.snapshots_count());
    }

    /// Waits for the learner to apply everything, then compares its state and reads records from its disk.
    fn assert_replicas_match(mut self) {
        (0..300).for_each(|_| self.tick());
        assert_eq!(self.lag(), 0);
        assert_eq!(self.learner.shard.digest(GROUP), self.leader.shard.digest(GROUP));
        for (at, append) in self.load.iter().enumerate() {
            let count = (self.appends_count - at).div_ceil(self.load.len()) as u64;
            let expected: Vec<_> = (0..count).map(|seq_num| seq_num.to_le_bytes().to_vec()).collect();
            assert_eq!(read_bodies(&mut self.learner, &append.target), expected, "stream {at}");
        }
    }
}

/// Reads a stream from a replica's own log, whether or not the replica is the leader.
fn read_bodies(rig: &mut Rig, target: &Target) -> Vec<Vec<u8>> {
    let mut bodies = Vec::new();
    loop {
        let target = target.clone();
        let start = ReadStart::SeqNum(bodies.len() as u64);
        let limits = ReadLimits::default();
        let read = Read { clamp: false, ..Read::new(target, start, limits) };
        let mut effects =
            rig.with_step(|dispatcher, step| dispatcher.read(step, ReplyTo { worker: 0, token: 0 }, read));
        rig.execute(&mut effects);
        let Some(Reply::Read(reply)) = rig.replies.remove(&0) else { panic!("the read failed") };
        bodies.extend(records_of(&reply).into_iter().map(|(_, body)| body));
        if reply.next_seq_num == reply.tail.seq_num {
            return bodies;
        }
    }
}

/// A tail cache so small that every record of a snapshot is a read of its own from the disk.
fn cold() -> ShardConfig {
    ShardConfig { cache_bytes_max: 64 << 10, ..config() }
}

/// Runs a test on a large stack. The rig completes I/O recursively, so long chains of reads or writes nest deeply.
pub(super) fn with_large_stack(test: fn()) {
    let thread = std::thread::Builder::new().stack_size(256 << 20).spawn(test).expect("a thread");
    thread.join().expect("the test passes");
}

#[test]
#[ignore = "very slow"]
fn a_replica_catches_up_with_one_snapshot_while_many_streams_are_written() {
    with_large_stack(|| {
        let mut pair = Pair::new(&cold(), 300);
        pair.append_unseen(1200);
        pair.catch_up(1500, Pair::append);
        assert_eq!(pair.snapshots_count(), 1);
        pair.assert_replicas_match();
    });
}

#[test]
#[ignore = "slow"]
fn a_snapshot_has_the_idempotency_keys_and_the_epochs() {
    with_large_stack(|| {
        let mut pair = Pair::new(&config(), 1);
        pair.append_unseen(50);
        let target = Target { stream: "keyed".try_into().expect("a valid name"), ..pair.load[0].target.clone() };
        let mut number = 0;
        let mut append_keyed = |pair: &mut Pair| {
            number += 1;
            let append = with_epoch(number, Append { target: target.clone(), ..keyed(&number.to_string()) });
            assert!(matches!(pair.leader.request(Op::Append(append)), Reply::Appended(_)));
        };
        (0..30).for_each(|_| append_keyed(&mut pair));
        pair.leader.to_peers.clear();
        pair.catch_up(5000, append_keyed);
        assert!(pair.learner.shard.stats().idempotency_keys_count > 30);
        pair.assert_replicas_match();
    });
}

#[test]
fn a_snapshot_starts_although_a_checkpoint_is_always_due() {
    let mut pair = Pair::new(&config(), 4);
    pair.append_unseen(50);
    pair.learner.no_checkpoints = true;
    // These settings are the lower and the upper limit of the interval between checkpoints.
    pair.learner.shard.cx.config.checkpoint_log_bytes = 0;
    pair.learner.shard.cx.config.segments_max = 0;
    pair.catch_up(5000, |pair| {
        if pair.learner.shard.dispatcher.checkpointer.is_in_progress() {
            pair.learner.step(Event::CheckpointWritten);
        }
    });
}

#[test]
#[ignore = "very slow"]
fn a_snapshot_sends_one_placeholder_for_many_tiered_appends() {
    with_large_stack(|| {
        let mut pair = Pair::new(&ShardConfig { has_tier: true, tier_flush_us: 1_000_000, ..cold() }, 80);
        // Each append has an index row of its own, because the stream's previous append is too far back in the log.
        pair.append_unseen(80 * 40);
        pair.leader.advance_time(3_000);
        pair.learner.advance_time(3_000);
        pair.leader.to_peers.clear();
        pair.learner.disk.tier = pair.leader.disk.tier.clone();
        pair.catch_up(5000, |_| {});
        let indexer = &pair.learner.shard.dispatcher.indexer;
        let in_tables: u64 = indexer.tables().tallies().map(|(_, rows_count)| rows_count).sum();
        let rows_count = in_tables + (indexer.index_bytes() / crate::stream::index::ENTRY_BYTES) as u64;
        assert!((80..=80 * 3).contains(&rows_count), "{rows_count} rows");
        pair.assert_replicas_match();
    });
}

#[test]
fn a_snapshot_shows_which_local_segments_are_in_the_tier() {
    with_large_stack(|| {
        let mut pair = Pair::new(&ShardConfig { has_tier: true, tier_flush_us: 1_000_000, ..config() }, 1);
        pair.append();
        (0..300).for_each(|_| pair.tick());
        let segment = pair.learner.shard.log.segments().current().expect("the record is in a segment");
        close_segment(&mut pair.learner);

        // The learner misses the entry of the upload, and receives no later one.
        pair.leader.advance_time(3_000);
        pair.append_unseen(50);
        pair.leader.advance_time(6_000);
        pair.leader.to_peers.clear();
        assert!(!pair.learner.shard.dispatcher.tier.has_uploaded(segment));
        pair.catch_up(5000, |_| {});
        assert!(pair.learner.shard.dispatcher.tier.has_uploaded(segment));
    });
}

#[test]
fn a_snapshot_transfers_the_state_of_idempotent_producers() {
    let mut pair = Pair::new(&config(), 1);
    super::produce::create_partition(&mut pair.leader, "p");
    for sequence in 0..50 {
        assert!(matches!(pair.leader.request(super::produce::numbered(sequence)), Reply::Appended(_)));
    }
    // The trim leaves no batch from which the learner could derive the state.
    pair.leader.request(Op::Append(append_op("p", command("trim", &u64::MAX.to_be_bytes()))));
    pair.append_unseen(50);
    (0..1500).for_each(|_| pair.tick());
    assert!(pair.snapshots_count() > 0);
    let [leader, learner] = [&pair.leader, &pair.learner].map(|rig| super::produce::producers_of(rig, "p"));
    assert!(leader.is_some() && leader == learner);
}

#[test]
fn a_snapshot_transfers_the_writers_and_the_log_continues_them() {
    let mut pair = Pair::new(&config(), 1);
    pair.leader.append("s", &[b"first"]);
    let write = |pair: &mut Pair, batch_num| {
        assert!(matches!(pair.leader.request(Op::Append(super::writers::numbered(batch_num))), Reply::Appended(_)));
    };
    (0..50).for_each(|batch_num| write(&mut pair, batch_num));
    pair.append_unseen(50);
    (0..1500).for_each(|_| pair.tick());
    assert!(pair.snapshots_count() > 0);
    write(&mut pair, 50);
    (0..300).for_each(|_| pair.tick());
    let Target { group, basin_id, stream, .. } = super::writers::numbered(0).target;
    let [leader, learner] = [&pair.leader, &pair.learner].map(|rig| {
        let streams = &rig.shard.groups[rig.slot(group.0)].applied.streams;
        streams.get(streams.find(basin_id, &stream)?)?.writers.clone()
    });
    assert!(leader.is_some() && leader == learner);
}

#[test]
fn a_replica_does_not_serve_the_gap_that_a_trim_has_left_in_its_snapshot() {
    let mut pair = Pair::new(&config(), 1);
    let append = pair.load[0].clone();
    let limits = ReadLimits { reports_trim_point: true, ..ReadLimits::default() };
    let read_from = |seq_num| Read::continuation(append.target.clone(), seq_num, limits);
    let requests_records = |event: &Event| {
        matches!(event, Event::Peer { message: PeerMessage::Snapshot(SnapshotMessage::FetchRanges(_)), .. })
    };
    pair.append_unseen(50);
    while !pair.in_transit.iter().any(|(.., event)| requests_records(event)) {
        pair.tick();
    }
    pair.leader.request(Op::Append(Append { batch: command("trim", &20_u64.to_be_bytes()), ..append.clone() }));
    pair.catch_up(1500, |_| {});
    let is_exact = |rig: &Rig| rig.shard.groups[rig.slot(GROUP.0)].is_exact();
    assert!(pair.lag() > 0, "the learner has yet to apply the trim");
    assert!(!is_exact(&pair.learner));

    // A recent reader would otherwise give the trim a grace period.
    read_locally(&mut pair.learner, read_from(40));
    (0..500).for_each(|_| pair.tick());
    assert!(is_exact(&pair.learner));
    assert!(pair.learner.shard.dispatcher.indexer.trim_grace().next_us().is_none());
    let reply = read_locally(&mut pair.learner, read_from(0));
    assert_eq!((reply.trim_point, records_of(&reply)[0].0.seq_num), (20, 20));
}

#[test]
fn a_replica_ignores_snapshot_records_from_a_term_that_it_has_not_reached() {
    let mut pair = Pair::new(&config(), 1);
    let is_partial = |rig: &Rig| rig.shard.groups[rig.slot(GROUP.0)].is_partial;
    pair.append_unseen(50);
    pair.link = |mut message| {
        if let PeerMessage::Snapshot(SnapshotMessage::Ranges { term, .. }) = &mut message {
            *term += 1;
        }
        Some(message)
    };
    (0..1500).for_each(|_| pair.tick());
    assert!(is_partial(&pair.learner));

    pair.link = Some;
    pair.catch_up(10_000, |_| {});
    assert!(!is_partial(&pair.learner));
}

#[test]
fn a_snapshot_completes_while_a_stream_is_trimmed_faster_than_a_round_trip() {
    let mut pair = Pair::new(&config(), 8);
    pair.append_unseen(50);
    let mut calls_count = 0;
    pair.catch_up(1500, |pair| {
        calls_count += 1;
        if calls_count % 10 == 1 {
            pair.append_and_trim(10, 0);
        }
    });
    assert_eq!(pair.snapshots_count(), 1);
    pair.assert_replicas_match();
}

#[test]
#[ignore = "slow"]
fn the_leader_retains_trimmed_segments_until_the_snapshot_is_installed() {
    let mut pair = Pair::new(&ShardConfig { segments_max: 24, ..cold() }, 8);
    pair.stall_snapshot(45);
    pair.latency_ms = 1;
    pair.catch_up(3000, |_| {});
    assert_eq!(pair.snapshots_count(), 1);
    (0..100).for_each(|_| pair.tick());
    assert!(pair.leader.shard.dispatcher.replicator.retains_no_log(), "the leader has released its log");
    pair.assert_replicas_match();
}

#[test]
#[ignore = "slow"]
fn retention_for_a_stalled_snapshot_does_not_fill_the_log() {
    let mut pair = Pair::new(&ShardConfig { segments_max: 12, ..cold() }, 8);
    pair.stall_snapshot(120);
    pair.latency_ms = 1;
    pair.catch_up(3000, |_| {});
    pair.assert_replicas_match();
}

#[test]
#[ignore = "slow"]
fn an_install_without_a_source_lets_another_group_install_and_continues_later() {
    let mut pair = Pair::new(&config(), 8);
    pair.stall_snapshot(0);
    pair.isolated = Some(GROUP);
    let other = Append { target: Target { group: GroupId(2), ..pair.load[0].target.clone() }, ..pair.load[0].clone() };
    (0..50).for_each(|_| drop(pair.leader.request(Op::Append(other.clone()))));
    pair.leader.to_peers.clear();
    (0..7000).for_each(|_| pair.tick());
    assert_eq!(
        (pair.snapshots_count(), pair.learner.shard.digest(GroupId(2))),
        (1, pair.leader.shard.digest(GroupId(2)))
    );
    assert!(pair.learner.shard.groups[pair.learner.slot(GROUP.0)].is_partial);
    assert!(!pair.learner.shard.snapshot_progress().is_log_full, "the leaders must keep accepting appends");
    pair.isolated = None;
    (0..3000).for_each(|_| pair.tick());
    pair.assert_replicas_match();
}

#[test]
#[ignore = "slow"]
fn an_install_whose_records_are_corrupt_at_the_source_lets_another_group_install() {
    let mut pair = Pair::new(&ShardConfig { cache_bytes_max: 0, ..config() }, 8);
    let body = b"a body that the disk corrupts";
    let target = Target { stream: "corrupt".try_into().expect("a valid name"), ..pair.load[0].target.clone() };
    pair.leader.request(Op::Append(Append { target, batch: batch(&[body]), ..pair.load[0].clone() }));
    let (segment, at) = find_body(&pair.leader.disk, body);
    pair.leader.disk.segments.get_mut(&segment).expect("the segment exists")[at] ^= 1;
    pair.stall_snapshot(0);
    let other = Append { target: Target { group: GroupId(2), ..pair.load[0].target.clone() }, ..pair.load[0].clone() };
    (0..50).for_each(|_| drop(pair.leader.request(Op::Append(other.clone()))));
    pair.leader.to_peers.clear();
    for ms in 0..7000 {
        // The other streams of the group keep the install busy.
        if ms % 50 == 0 {
            pair.append();
        }
        pair.tick();
    }
    assert_eq!(pair.learner.shard.digest(GroupId(2)), pair.leader.shard.digest(GroupId(2)));
    assert!(pair.learner.shard.groups[pair.learner.slot(GROUP.0)].is_partial);
    assert_eq!(pair.leader.shard.stats().unrepaired_ranges_count, 1);
}

#[test]
#[ignore = "slow"]
fn the_install_of_a_data_group_yields_to_the_metadata_group() {
    let mut pair = Pair::new(&config(), 8);
    pair.stall_snapshot(0);
    pair.isolated = Some(GROUP);
    pair.leader.request(Op::CreateBasin {
        basin: basin(),
        config: BasinConfig::default(),
        request_key: None,
        holder: Holder::ANONYMOUS,
    });
    (0..50).for_each(|number| drop(pair.leader.request(create_topic_op(&format!("t{number}")))));
    pair.leader.to_peers.clear();
    // The first install would be suspended for its silence only after 5 s.
    (0..2000).for_each(|_| pair.tick());
    assert_eq!((pair.snapshots_count(), pair.learner.view.topics(BasinId(1)).count()), (1, 50));
    pair.isolated = None;
    (0..3000).for_each(|_| pair.tick());
    pair.assert_replicas_match();
}

#[test]
#[ignore = "slow"]
fn a_snapshot_replaces_keyed_rows_that_keep_changing() {
    let mut pair = Pair::new(&config(), 1);
    pair.latency_ms = 1;
    for number in 0..6 {
        commit(&mut pair.leader, &format!("old{number}"), 1024, 1);
        (0..50).for_each(|_| pair.tick());
    }
    assert_eq!((pair.lag(), pair.snapshots_count()), (0, 0));
    for number in 0..6 {
        pair.leader.request(group_op(&format!("old{number}"), GroupOp::Delete));
    }
    (0..3).for_each(|number| commit(&mut pair.leader, &format!("new{number}"), 1024, 1));
    pair.append_unseen(50);
    let mut offset = 1;
    pair.catch_up(1500, |pair| {
        offset += 1;
        commit(&mut pair.leader, &format!("new{}", offset % 4), 2, offset);
    });
    let (restarted, _) = Shard::recover(pair.learner.shard.cx.config.clone(), &pair.learner.disk).expect("intact");
    assert!(restarted.stats().keyed_rows_bytes > 3 * 1024 * 200);
    pair.assert_replicas_match();
}

#[test]
fn a_snapshot_without_keyed_rows_removes_the_local_ones() {
    let mut pair = Pair::new(&config(), 1);
    commit(&mut pair.leader, "g", 1, 1);
    (0..500).for_each(|_| pair.tick());
    assert!(pair.learner.shard.stats().keyed_rows_bytes > 0);
    pair.leader.request(group_op("g", GroupOp::Delete));
    pair.append_unseen(50);
    pair.catch_up(1500, |_| {});
    assert_eq!(pair.learner.shard.stats().keyed_rows_bytes, 0);
}

#[test]
#[ignore = "slow"]
fn a_snapshot_and_its_checkpoint_carry_a_million_dropped_basins_in_one_range() {
    let mut pair = Pair::new(&config(), 1);
    pair.append();
    (0..500).for_each(|_| pair.tick());
    assert_eq!(pair.learner.shard.stats().streams_count, 1);
    pair.append_unseen(50);
    // The basin with the stream is dropped first, so it is not among the recent ones.
    let slot = pair.leader.slot(GROUP.0);
    pair.leader.with_step(|_, step| step.stage_control(slot, ControlOp::DropBasin { basin: BasinId(1) }, None));
    pair.leader.settle();
    pair.leader.advance_time(10);
    pair.leader.to_peers.clear();
    for id in 2..=1_000_000 {
        pair.leader.shard.groups[slot].applied.streams.drop_basin(BasinId(id));
    }
    pair.catch_up(1500, |_| {});
    let (restarted, _) = Shard::recover(pair.learner.shard.cx.config.clone(), &pair.learner.disk).expect("intact");
    let ranges: Vec<_> = restarted.groups.iter().map(|group| group.applied.streams.dropped_ranges()).collect();
    assert_eq!((ranges, restarted.stats().streams_count), (vec![vec![], vec![(1, 1_000_000)], vec![]], 0));
    assert!(pair.learner.disk.checkpoint.as_ref().is_some_and(|checkpoint| checkpoint.len() < 16 << 10));
}

#[test]
fn topics_from_a_snapshot_are_published() {
    let mut pair = Pair::new(&config(), 1);
    pair.leader.request(Op::CreateBasin {
        basin: basin(),
        config: BasinConfig::default(),
        request_key: None,
        holder: Holder::ANONYMOUS,
    });
    (0..50).for_each(|number| drop(pair.leader.request(create_topic_op(&format!("t{number}")))));
    pair.leader.to_peers.clear();
    pair.catch_up(1500, |_| {});
    assert_eq!(pair.learner.view.topics(BasinId(1)).count(), 50);
}

/// The rig fails a step that exceeds its budget of work, and the link fails a message that exceeds 16 MiB.
#[test]
#[ignore = "very slow"]
fn a_million_chunks_are_paged_through_snapshots_checkpoints_and_catalogs() {
    with_large_stack(|| {
        let chunk = |term, number| Chunk {
            id: ChunkId { term, number },
            bytes: 32 << 20,
            frames_bytes: 32 << 20,
            tail_bytes: 4096,
            arrived_s: (number, number),
        };
        let chunks_of =
            |shard: &Shard| shard.groups[shard.groups.slot(GROUP).unwrap()].applied.tiered.chunks.snapshot();
        let mut pair = Pair::new(&ShardConfig { has_tier: true, ..config() }, 8);
        pair.latency_ms = 1;
        pair.append_unseen(50);
        let slot = pair.leader.slot(GROUP.0);
        let list = &mut pair.leader.shard.groups[slot].applied.tiered.chunks;
        list.extend((0..1_000_000).map(|number| chunk(0, number)));
        // The list changes at both ends while its pages are sent.
        let mut number = 0;
        pair.catch_up(3000, |pair| {
            number += 1;
            if number % 200 == 0 {
                let removed = vec![chunk(0, number).id, chunk(0, 1_000_000 - number).id];
                let change = ControlOp::ChangeChunks { put: Some(chunk(9, number)), up_to: 0, removed };
                pair.leader.with_step(|_, step| step.stage_control(slot, change, None));
            }
        });
        (0..200).for_each(|_| pair.tick());
        let expected = chunks_of(&pair.leader.shard);
        assert!(expected.len() < 1_000_000 - 3 && expected.get(200) == Some(&chunk(9, 200)));
        assert!(pair.snapshots_count() == 1 && chunks_of(&pair.learner.shard) == expected);
        let (restarted, _) = Shard::recover(pair.learner.shard.cx.config.clone(), &pair.learner.disk).expect("intact");
        assert!(chunks_of(&restarted) == expected);
        // The first catalog was written before the list had these chunks.
        pair.leader.advance_time(config().tier_flush_us / 1000);
        let listed = catalog::chunks(&pair.leader.disk.catalogs[&GROUP]).expect("a complete catalog");
        assert!(listed.len() > 999_000 && listed[500_000].id.number >= 500_000);
    });
}

/// Returns a pair whose leader has a stream with frames of all kinds, which the learner has not received.
fn pair_with_indivisible_frames() -> (Pair, Target) {
    let mut pair = Pair::new(&cold(), 1);
    let target = Target { stream: "frames".try_into().expect("a valid name"), ..pair.load[0].target.clone() };
    pair.leader.request(Op::CreateStream { target: target.clone(), spec: spec(), request_key: None });
    for frames in mixed_frames().chunks(100) {
        frames.iter().for_each(|frame| stage_frame(&mut pair.leader, &target, frame));
        pair.leader.settle();
    }
    (pair, target)
}

/// Returns what a replica receives of [`mixed_frames`] after a trim.
fn frames_after_trim(trim_point: u64) -> Vec<Frame> {
    let mut frames = mixed_frames();
    frames.retain(|(header, _)| header.end_seq_num() > trim_point);
    if let Some(rest) = without_records_below(&frames[0].0, &frames[0].1, trim_point) {
        frames[0] = rest;
    }
    frames
}

fn trim(pair: &mut Pair, target: &Target, up_to: u64) {
    let shard = &mut pair.leader.shard;
    let StreamRef { slot, id } = shard.groups.require_stream(&shard.cx, target).expect("the stream exists");
    pair.leader.with_step(|_, step| step.stage_control(slot, ControlOp::TrimStream { id, up_to }, None));
    pair.leader.settle();
}

#[test]
#[ignore = "slow"]
fn a_snapshot_cuts_only_trimmed_s2_records_from_an_indivisible_frame() {
    for trim_point in [0, 1500, 3700, 1 << 31] {
        let (mut pair, target) = pair_with_indivisible_frames();
        trim(&mut pair, &target, trim_point);
        pair.append_unseen(50);
        pair.catch_up(1500, |_| {});
        let frames = frames_after_trim(trim_point);
        assert_frames(&frames, 0, |next| read_locally(&mut pair.learner, frames_read(&target, next)));
        assert_eq!(read_locally(&mut pair.learner, frames_read(&target, 0)).frames.from_seq_num, trim_point);
        let learner = &pair.learner.shard;
        let stream_ref = learner.groups.require_stream(&learner.cx, &target).expect("the stream exists");
        assert!(learner.groups.stream(stream_ref).applied.index.entries().len() < 20, "tiny frames share entries");
        pair.assert_replicas_match();
    }
}

#[test]
fn a_trim_during_a_snapshot_keeps_a_kafka_frame_whole_and_cuts_a_sparse_one() {
    let (within_kafka_frame, within_sparse_frame) = (1500, 1 << 31);
    for trim_point in [within_kafka_frame, within_sparse_frame] {
        let (mut pair, target) = pair_with_indivisible_frames();
        pair.stall_snapshot(0);
        (0..50).for_each(|_| pair.tick());
        trim(&mut pair, &target, trim_point);
        pair.catch_up(2500, |_| {});
        (0..300).for_each(|_| pair.tick());
        let frames = frames_after_trim(trim_point);
        assert_eq!(frames[0].0.first_seq_num, if trim_point == within_kafka_frame { 0 } else { trim_point });
        assert_frames(&frames, 0, |next| read_locally(&mut pair.learner, frames_read(&target, next)));
        pair.assert_replicas_match();
    }
}
