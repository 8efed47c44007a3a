//! Tests of flushes, which upload a prefix of the open segment, and of the bytes that uploads read.

use model::placement::Placement;
use model::{FeatureLevel, GroupId, NodeId, Routes, Slot};

use super::claims::{issue_token, of_class, target_with_token};
use super::replication::Pair;
use super::tier::{restored, rig, rig_at, tiered};
use crate::event::{Append, Event, LeadershipCommand, Op, Reply, Target};
use crate::log::SegmentNo;
use crate::shard::test_harness::{MemoryDisk, Rig, append_op, basin, batch, find_body, target};
use crate::shard::{Dispatcher, ShardConfig};

const FLUSH_MS: u64 = 6_000;

/// Returns the sequence numbers in all chunks of the group of `s`, with any duplicates.
fn uploaded(rig: &Rig) -> Vec<u64> {
    let chunks = rig.disk.tier.load_chunks(target("s").group).expect("the chunks are intact");
    let rows = chunks.iter().flat_map(|(_, rows)| rows);
    let mut numbers: Vec<_> = rows.flat_map(|row| row.key.first_seq_num..row.end_seq_num).collect();
    numbers.sort_unstable();
    numbers
}

fn checkpoint(rig: &mut Rig) {
    let mut effects = rig.with_step(Dispatcher::begin_checkpoint);
    rig.execute(&mut effects);
}

#[test]
fn flushes_use_no_segment_and_upload_each_record_once() {
    let mut rig = rig();
    for _ in 0..20 {
        rig.append("s", &[b"x"]);
        rig.advance_time(FLUSH_MS / 3);
    }
    rig.advance_time(FLUSH_MS);
    assert_eq!(rig.shard.log.segments().current(), Some(SegmentNo(1)));
    assert_eq!(rig.shard.stats().tier_pending_since_us, None);
    assert_eq!(uploaded(&rig), Vec::from_iter(0..20));
    let mut restored = Rig::recover_with(tiered(), restored(&rig.disk, 0).0).expect("the log is intact").0;
    assert_eq!(restored.read_all("s", 0).len(), 20);
}

#[test]
fn the_upload_of_a_closed_segment_omits_the_flushed_records() {
    let mut rig = rig();
    rig.append("s", &[b"flushed"]);
    rig.advance_time(FLUSH_MS);
    rig.append("s", &[b"later"]);
    rig.fill_segment();
    rig.advance_time(100);
    assert_eq!(uploaded(&rig), [0, 1]);
}

#[test]
fn a_record_that_arrives_during_a_flush_is_in_the_next_one() {
    let mut rig = rig();
    rig.append("s", &[b"first"]);
    rig.held_uploads = Some(Vec::new());
    rig.advance_time(FLUSH_MS);
    rig.append("s", &[b"second"]);
    rig.held_uploads.take().into_iter().flatten().for_each(|done| rig.step(Event::Tier(done)));
    rig.settle();
    assert_eq!(uploaded(&rig), [0]);
    rig.advance_time(FLUSH_MS);
    assert_eq!(uploaded(&rig), [0, 1]);
}

#[test]
fn a_flush_that_has_failed_continues_from_the_table_of_its_segment() {
    let mut rig = rig();
    rig.append("s", &[b"first"]);
    rig.is_tier_down = true;
    rig.advance_time(FLUSH_MS);
    rig.append("s", &[b"second"]);
    rig.fill_segment();
    rig.append("s", &[b"third"]);
    rig.is_tier_down = false;
    rig.advance_time(2 * FLUSH_MS);
    assert_eq!(uploaded(&rig), [0, 1, 2]);
}

#[test]
fn a_restart_repeats_an_upload_only_before_the_finalization() {
    for (level, expected) in [(FeatureLevel::LATEST, &[0, 1, 2][..]), (FeatureLevel::BASE, &[0, 0, 1, 2])] {
        let mut rig = rig_at(level);
        rig.append("s", &[b"flushed"]);
        rig.advance_time(FLUSH_MS);
        rig.append("s", &[b"before the checkpoint"]);
        checkpoint(&mut rig);
        rig.append("s", &[b"after the checkpoint"]);
        let config = ShardConfig { feature_level: level, ..tiered() };
        let mut rig = Rig::recover_at(config, rig.disk, rig.now).expect("the log is intact").0;
        rig.advance_time(FLUSH_MS);
        assert_eq!(uploaded(&rig), expected, "level {level}");
    }
}

#[test]
fn a_new_leader_continues_after_the_last_flush_of_its_predecessor() {
    let mut pair = Pair::with_config(&ShardConfig { tier_flush_us: 1_000_000, ..tiered() });
    pair.request(Op::Append(append_op("s", batch(&[b"flushed"]))));
    pair.advance_time(12);
    pair.request(Op::Append(append_op("s", batch(&[b"pending"]))));
    pair.request(Op::Leadership(LeadershipCommand::Transfer(target("s").group, NodeId(2))));
    pair.advance_time(12);
    assert_eq!(pair.0.each_ref().map(uploaded), [[0], [1]]);
    assert_eq!(pair.0.each_ref().map(|rig| rig.shard.log.segments().current()), [Some(SegmentNo(1)); 2]);
}

#[test]
fn a_corrupt_record_in_the_open_segment_is_read_from_the_tier() {
    let mut rig = rig();
    rig.append("s", &[b"about to be corrupt"]);
    rig.advance_time(FLUSH_MS);
    let (segment, at) = find_body(&rig.disk, b"about to be corrupt");
    rig.disk.segments.get_mut(&segment).expect("the segment exists")[at] ^= 1;
    assert_eq!(rig.read_all("s", 0)[0].1, b"about to be corrupt");
}

#[test]
fn a_storage_class_closes_its_segment_for_each_upload_but_not_during_an_outage() {
    let config = ShardConfig { routes: Routes::for_class(GroupId::STANDARD), segments_max: 16, ..tiered() };
    let mut rig = Rig::recover_with(config, MemoryDisk::default()).expect("the log is empty").0;
    let target = target_with_token(issue_token(&mut rig));
    rig.request(Op::CreateStream { target: target.clone(), spec: of_class("standard"), request_key: None });
    let append_and_wait = |rig: &mut Rig| {
        let reply = rig.request(Op::Append(Append::new(target.clone(), batch(&[b"x"]))));
        assert!(matches!(reply, Reply::Appended(_)), "{reply:?}");
        rig.advance_time(FLUSH_MS);
        rig.shard.log.segments().current().map_or(0, |current| current.0)
    };
    assert_eq!([(); 2].map(|()| append_and_wait(&mut rig)), [2, 3]);
    rig.is_tier_down = true;
    assert_eq!([(); 3].map(|()| append_and_wait(&mut rig)), [4, 4, 4]);
}

/// With 60 streams, each index row spans the frames of all others. With 2,400, each row is a single frame.
#[test]
#[ignore = "slow"]
fn the_uploads_of_many_groups_read_the_log_at_most_twice() {
    let routes = Routes::for_single_node(Placement { groups_count: 20, shards_count: 1 });
    for (streams_count, factor_max) in [(60, 2), (2400, 1)] {
        let config = ShardConfig { routes: routes.clone(), ..tiered() };
        let mut rig = Rig::recover_with(config, MemoryDisk::default()).expect("the log is empty").0;
        rig.no_invariant_checks = true;
        rig.advance_time(100);
        for number in 0..2400 {
            let name = format!("s{}", number % streams_count);
            let group = routes.group(Slot::of(&basin(), &target(&name).stream));
            rig.send(Op::Append(Append {
                target: Target { group, ..target(&name) },
                ..append_op(&name, batch(&[&[7; 200]]))
            }));
            if number % 100 == 99 {
                rig.settle();
            }
        }
        assert!(rig.replies.values().all(|reply| matches!(reply, Reply::Appended(_))));
        rig.advance_time(FLUSH_MS);
        let chunks =
            (1..=20).flat_map(|group| rig.disk.tier.load_chunks(GroupId(group)).expect("the chunks are intact"));
        assert_eq!(chunks.flat_map(|(_, rows)| rows).map(|row| row.records_count).sum::<u32>(), 2400);
        let written_bytes = rig.shard.stats().extent_bytes_total;
        assert!(rig.upload_read_bytes <= factor_max * written_bytes, "{} of {written_bytes}", rig.upload_read_bytes);
    }
}
