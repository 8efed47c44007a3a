//! Tests of skipped sequence numbers: they are not records, and every kind of copy knows of them.

use bytes::Bytes;
use model::config::StreamConfig;
use model::lineage::SKIPPED_DEFAULT;
use model::{FeatureLevel, Rejected, RetentionPolicy};

use super::backup::back_up_while;
use super::indivisible::stage_frame;
use super::produce::create_partition;
use super::stream_restore::{copy_of, records, row_of};
use super::{appended, rejected, tail, tier};
use crate::event::{Op, Read, ReadLimits, ReadStart, Reply, StreamSpec};
use crate::read::raw_frames::skip_frames;
use crate::read::view;
use crate::shard::RestoredStream;
use crate::shard::test_harness::{MemoryDisk, Rig, append_op, command, records_of, target};

pub(super) const SKIP: u64 = SKIPPED_DEFAULT as u64;

/// Makes the stream `s` skip numbers with an ordinary log entry.
pub(super) fn skip(rig: &mut Rig, count: u64) {
    let row = row_of(rig, "s");
    for gap in skip_frames(target("s").group, row.id, row.tail, count, 0) {
        stage_frame(rig, &target("s"), &(gap, Bytes::new()));
    }
    rig.settle();
}

/// Returns a shard whose stream `s` has one record before each of three skips.
fn with_three_skips() -> Rig {
    let mut rig = Rig::new();
    for _ in 0..3 {
        appended(rig.append("s", &[b"x"]));
        skip(&mut rig, SKIP);
    }
    rig
}

fn first_of_last(rig: &mut Rig, stream: &str, count: u64) -> u64 {
    let start = ReadStart::TailOffset(count);
    let Reply::Read(reply) = rig.read(stream, start) else { panic!("no read") };
    records_of(&view::records_of(reply, start, ReadLimits::default()).unwrap())[0].0.seq_num
}

fn create(rig: &mut Rig, config: &StreamConfig) {
    let spec = StreamSpec { config: config.resolve(&StreamConfig::default()).into(), cipher: None };
    rig.request(Op::CreateStream { target: target("s"), spec, request_key: None });
}

fn upload(rig: &mut Rig) -> MemoryDisk {
    rig.fill_segment();
    rig.advance_time(60_000);
    rig.disk.clone()
}

/// Restores a tier with the catalogs of one time and the chunks of another. Returns the report on the stream `s`.
fn restore(catalogs: &MemoryDisk, chunks: &MemoryDisk) -> (Rig, RestoredStream) {
    let source = MemoryDisk { catalogs: catalogs.catalogs.clone(), ..chunks.clone() };
    let (disk, streams) = tier::restored(&source, SKIPPED_DEFAULT);
    let mut rig = Rig::recover_with(tier::tiered(), disk).unwrap().0;
    rig.settle();
    (rig, streams.into_iter().find(|stream| stream.name == "s").unwrap())
}

#[test]
fn tail_offsets_and_metrics_count_only_records() {
    let mut rig = with_three_skips();
    assert_eq!(rig.shard.stats().records_total, 3);
    for _ in 0..2 {
        assert_eq!([1, 2, 3, 4].map(|count| first_of_last(&mut rig, "s", count)), [2 * SKIP + 2, SKIP + 1, 0, 0]);
        rig.fill_segment();
        rig.advance_time(60_000);
        rig = Rig::recover(rig.disk).unwrap().0;
    }
}

#[test]
fn a_skip_may_exceed_the_count_of_one_frame() {
    let mut rig = Rig::new();
    appended(rig.append("s", &[b"before"]));
    skip(&mut rig, 5 * SKIP);
    appended(rig.append("s", &[b"after"]));
    assert_eq!(records(&mut rig, "s").iter().map(|(at, _)| at.seq_num).collect::<Vec<_>>(), [0, 5 * SKIP + 1]);
    assert_eq!(row_of(&rig, "s").records_from(0), 2);
}

#[test]
fn a_skip_does_not_change_when_records_expire() {
    let mut rig = Rig::new();
    create(&mut rig, &StreamConfig { retention: Some(RetentionPolicy::AgeSecs(100)), ..StreamConfig::default() });
    appended(rig.append("s", &[b"old"]));
    rig.advance_time(60_000);
    skip(&mut rig, SKIP);
    rig.advance_time(30_000);
    assert_eq!(row_of(&rig, "s").trim_point, 0);
    rig.advance_time(20_000);
    assert_eq!(row_of(&rig, "s").trim_point, 1);
    rig.advance_time(60_000);
    assert_eq!(row_of(&rig, "s").trim_point, SKIP + 1);
}

#[test]
fn a_stream_with_only_a_gap_is_deleted_as_empty() {
    let mut rig = Rig::new();
    create(&mut rig, &StreamConfig { delete_on_empty_min_age_secs: Some(100), ..StreamConfig::default() });
    rig.advance_time(60_000);
    skip(&mut rig, SKIP);
    rig.advance_time(50_000);
    assert!(matches!(rejected(rig.tail("s")), Rejected::StreamNotFound(..)));
}

#[test]
fn a_restored_copy_knows_the_skips_of_its_source_even_if_they_are_trimmed() {
    let mut rig = with_three_skips();
    appended(rig.request(Op::Append(append_op("s", command("trim", &(SKIP + 1).to_be_bytes())))));
    copy_of(&mut rig, "s");
    assert_eq!(row_of(&rig, "copy").skipped.total(), 3 * SKIP);
    assert_eq!(records(&mut rig, "copy"), records(&mut rig, "s"));
    assert_eq!(first_of_last(&mut rig, "copy", 2), 2 * SKIP + 2);
}

#[test]
fn a_restore_keeps_earlier_skips_whether_the_chunks_or_the_catalog_have_them() {
    let mut rig = tier::rig();
    appended(rig.append("s", &[b"old"]));
    let before = upload(&mut rig);
    (0..3).for_each(|_| skip(&mut rig, SKIP));
    appended(rig.append("s", &[b"new"]));
    let after = upload(&mut rig);
    for (catalogs, chunks, missing_count) in [(&after, &after, 0), (&before, &after, 0), (&after, &before, 1)] {
        let (mut restored, report) = restore(catalogs, chunks);
        assert_eq!((report.missing_at_end, report.lost, report.absent), (missing_count, 0, 0));
        assert_eq!(tail(&mut restored, "s"), 4 * SKIP + 2);
        assert_eq!(row_of(&restored, "s").records_from(0), 2 - missing_count);
    }
}

/// Returns a shard at `level` whose stream `s` has a skip, and a restored copy that has lost the chunk of that skip.
fn with_lost_gap(level: FeatureLevel) -> (Rig, Rig) {
    let mut rig = tier::rig_at(level);
    let group = target("s").group;
    appended(rig.append("s", &[b"old"]));
    upload(&mut rig);
    skip(&mut rig, SKIP);
    let gap_chunk = upload(&mut rig).tier.chunk_ids(group).max().unwrap();
    appended(rig.append("s", &[b"new"]));
    let uploaded = upload(&mut rig);
    let (mut restored, _) = restore(&uploaded, &uploaded);
    restored.disk.tier.delete(group, gap_chunk);
    (rig, restored)
}

#[test]
fn a_backup_needs_the_chunk_of_a_skip_only_if_the_row_lacks_its_time() {
    let (_, mut untimed) = with_lost_gap(FeatureLevel::BASE);
    assert_eq!(super::backup::holes(&back_up_while(&mut untimed, |_, _| {}).unwrap()), [("s", 1..1 + SKIP)]);
    let (mut rig, mut timed) = with_lost_gap(FeatureLevel::LATEST);
    let mut copy = back_up_while(&mut timed, |_, _| {}).unwrap().restore();
    assert_eq!(records(&mut copy, "s"), records(&mut rig, "s"));
}

#[test]
fn a_replica_gets_the_original_gap_without_a_request_to_the_tier() {
    let (mut rig, mut restored) = with_lost_gap(FeatureLevel::LATEST);
    let gap_of = |rig: &mut Rig| {
        let limits = ReadLimits { split_by_age: true, ..ReadLimits::default() };
        let read = Read::new(target("s"), ReadStart::SeqNum(1), limits);
        let Reply::Read(reply) = rig.request(Op::Read(read)) else { panic!("no read") };
        reply.frames.list[0].0
    };
    assert_eq!(gap_of(&mut restored), gap_of(&mut rig));
    assert_eq!(restored.shard.stats().tier_reads_total, 0);
}

#[test]
fn a_read_passes_a_skip_whose_chunk_is_lost() {
    for level in [FeatureLevel::BASE, FeatureLevel::LATEST] {
        let (mut rig, mut restored) = with_lost_gap(level);
        assert_eq!(records(&mut restored, "s"), records(&mut rig, "s"));

        // Without a frame at its offset, a Kafka consumer would reset that offset.
        let limits = ReadLimits { whole_frames: true, ..ReadLimits::default() };
        let read = Read::new(target("s"), ReadStart::SeqNum(5), limits);
        let Reply::Read(reply) = restored.request(Op::Read(read)) else { panic!("no read") };
        assert_eq!((reply.frames.from_seq_num, reply.next_seq_num), (5, SKIP + 1));
        assert!(reply.frames.list[0].0.is_gap());
    }
}

#[test]
fn an_empty_partition_keeps_its_log_start_offset_through_two_restores() {
    let mut rig = tier::rig();
    create_partition(&mut rig, "s");
    let original = upload(&mut rig);
    let (mut rig, _) = restore(&original, &original);
    let with_gap = upload(&mut rig);
    for chunks in [&original, &with_gap] {
        let (restored, report) = restore(&with_gap, chunks);
        let row = row_of(&restored, "s");
        assert_eq!((row.trim_point, row.tail.seq_num, report.absent), (0, 2 * SKIP, 0));
        assert!(row.is_empty());
    }
}
