//! Tests of the rebuild of index tables that are corrupt or lack rows.

use model::{Failure, NodeId, Unavailable};

use super::lost_records::mark;
use super::read_repair::{BODY, states};
use super::replication::Pair;
use super::scrubber::{scrub, uncached};
use super::tier;
use crate::event::{Event, LeadershipCommand, Op, ReadStart, Reply, TableJob, TierDone, UploadedChunk};
use crate::log::{BLOCK_BYTES, SegmentNo};
use crate::shard::test_harness::*;
use crate::shard::{RepairState, ShardConfig};
use crate::stream::span::RecordSpan;

const BODIES: [&[u8]; 3] = [b"before", BODY, b"after"];

pub(super) fn corrupt_first_block(rig: &mut Rig) {
    rig.disk.tables.values_mut().next().expect("there is a table")[9] ^= 1;
}

/// Makes the frame of [`BODY`] unrecognizable.
fn corrupt_frame_header(rig: &mut Rig) {
    let (segment, at) = find_body(&rig.disk, BODY);
    rig.disk.segments.get_mut(&segment).expect("the segment exists")[at - 40] ^= 1;
}

fn rig_with_records(config: ShardConfig) -> Rig {
    let mut rig = Rig::recover_with(config, Rig::new().disk).expect("intact").0;
    for body in BODIES {
        rig.append("s", &[body]);
    }
    rig
}

/// Returns a server with [`BODIES`] in a segment that has a table, and that a checkpoint covers.
fn rig_with_a_table(config: ShardConfig) -> Rig {
    let mut rig = rig_with_records(config);
    rig.fill_segment();
    rig.advance_time(600_000);
    rig
}

fn bodies(rig: &mut Rig, from: u64) -> Vec<Vec<u8>> {
    rig.read_all("s", from).into_iter().map(|(_, body)| body).collect()
}

fn is_busy(reply: &Reply) -> bool {
    matches!(reply, Reply::Failed(Failure::Unavailable(Unavailable::Busy { .. })))
}

fn assert_is_rebuilt(rig: &mut Rig) {
    assert_eq!((rig.shard.stats().tables_corrupt_count, states(rig)), (0, vec![]));
    assert_eq!(bodies(rig, 0), BODIES);
    assert_eq!(rig.read_all("bulk", 0).len(), 9);
    let mut restarted = Rig::recover_with(rig.shard.cx.config.clone(), rig.disk.clone()).expect("intact").0;
    assert_eq!(restarted.shard.stats().tables_corrupt_count, 0);
    assert_eq!(bodies(&mut restarted, 0), BODIES);
    assert_eq!(restarted.shard.stats().corrupt_reads_total, 0);
}

const DAMAGES: [fn(&mut Rig); 4] = [
    corrupt_first_block,
    |rig| rig.disk.tables.values_mut().for_each(|file| file.truncate(100)),
    |rig| rig.disk.tables.clear(),
    |rig| *rig.disk.tables.values_mut().flatten().last().expect("there is a table") ^= 1,
];

#[test]
fn a_single_server_rebuilds_a_table_that_a_read_has_found_corrupt() {
    let mut rig = rig_with_a_table(uncached());
    corrupt_first_block(&mut rig);
    assert!(is_busy(&rig.read("s", ReadStart::SeqNum(0))));
    rig.advance_time(1000);
    assert_is_rebuilt(&mut rig);
}

#[test]
fn the_scrubber_repairs_a_corrupt_truncated_or_missing_table() {
    for damage in DAMAGES {
        let mut rig = rig_with_a_table(uncached());
        damage(&mut rig);
        scrub(&mut rig);
        assert_is_rebuilt(&mut rig);
    }
}

#[test]
fn a_server_starts_with_a_corrupt_truncated_or_missing_table() {
    let mut rig = rig_with_a_table(uncached());
    let intact = rig.disk.tables.clone();
    for damage in DAMAGES {
        rig.disk.tables = intact.clone();
        damage(&mut rig);
        let mut restarted = Rig::recover_at(uncached(), rig.disk.clone(), rig.now).expect("the log is intact").0;
        restarted.advance_time(10_000);
        assert_is_rebuilt(&mut restarted);
    }
}

#[test]
fn a_replaced_table_is_deleted_as_soon_as_its_last_reader_has_ended() {
    let mut rig = rig_with_a_table(uncached());
    let held = rig.shard.dispatcher.indexer.tables().next_table(None).expect("there is a table");
    let id = held.info().id;
    corrupt_first_block(&mut rig);
    assert!(is_busy(&rig.read("s", ReadStart::SeqNum(0))));
    rig.advance_time(60_000);
    assert_eq!(rig.shard.stats().tables_corrupt_count, 0);
    assert!(rig.disk.tables.contains_key(&id));

    drop(held);
    assert_eq!(bodies(&mut rig, 0), BODIES);
    assert!(!rig.disk.tables.contains_key(&id));
}

#[test]
fn the_streams_are_named_and_their_segment_is_kept_until_the_table_is_replaced() {
    let mut rig = rig_with_a_table(uncached());
    corrupt_first_block(&mut rig);
    rig.held_jobs = Some(Vec::new());
    rig.request(Op::Append(append_op("bulk", command("trim", &9u64.to_be_bytes()))));
    rig.advance_time(1_200_000);
    let named: Vec<_> = rig.shard.corrupt_ranges().into_iter().map(|it| (it.stream, it.seq_nums)).collect();
    assert_eq!(named, [(target("s").stream, 0..3)]);
    assert!(rig.shard.log.segments().has_rows(SegmentNo(1)));
    rig.run_held_jobs();
    rig.advance_time(1000);
    assert_eq!((bodies(&mut rig, 0), states(&rig)), (BODIES.map(Vec::from).into(), vec![]));
}

#[test]
fn the_segment_of_a_corrupt_table_without_live_records_is_freed() {
    let mut rig = rig_with_a_table(uncached());
    corrupt_first_block(&mut rig);
    for (stream, tail) in [("s", 3u64), ("bulk", 9)] {
        rig.request(Op::Append(append_op(stream, command("trim", &tail.to_be_bytes()))));
    }
    rig.advance_time(1_200_000);
    assert_eq!(rig.shard.stats().tables_corrupt_count, 0);
    assert!(!rig.shard.log.segments().has_rows(SegmentNo(1)));
}

#[test]
fn the_scrubber_finds_and_repairs_records_that_no_row_covers() {
    let mut rig = rig_with_records(uncached());
    rig.held_jobs = Some(Vec::new());
    rig.fill_segment();
    let Some([TableJob::AddRows(rows)]) = rig.held_jobs.as_deref_mut() else { panic!("the segment is being flushed") };
    rows.retain(|row| row.key.group != target("s").group);
    rig.run_held_jobs();
    scrub(&mut rig);
    assert_is_rebuilt(&mut rig);
}

#[test]
fn an_unreadable_sector_costs_no_other_record() {
    let mut rig = rig_with_a_table(uncached());
    corrupt_first_block(&mut rig);
    let sector = (find_body(&rig.disk, BODY).1 / BLOCK_BYTES + 10) * BLOCK_BYTES;
    rig.unreadable = Some((SegmentNo(1), sector..sector + 1));
    assert!(is_busy(&rig.read("s", ReadStart::SeqNum(0))));
    rig.advance_time(20_000);
    rig.unreadable = None;
    assert_is_rebuilt(&mut rig);
}

#[test]
#[ignore = "slow"]
fn a_rebuild_gives_up_no_record_while_the_device_fails_all_reads() {
    let mut rig = rig_with_a_table(uncached());
    let tables = std::mem::take(&mut rig.disk.tables);
    rig.unreadable = Some((SegmentNo(1), 0..usize::MAX));
    assert!(is_busy(&rig.read("s", ReadStart::SeqNum(0))));
    rig.advance_time(60_000);
    assert!(matches!(rig.read("s", ReadStart::SeqNum(0)), Reply::Failed(Failure::Corrupt(_))));
    rig.disk.tables = tables;
    rig.unreadable = None;
    rig.advance_time(10_000);
    assert_is_rebuilt(&mut rig);
}

#[test]
fn a_rebuild_does_not_wait_for_the_rest_of_a_truncated_segment() {
    let mut rig = rig_with_a_table(uncached());
    corrupt_first_block(&mut rig);
    rig.disk.segments.get_mut(&SegmentNo(1)).expect("the segment exists").truncate(7 << 20);
    assert!(is_busy(&rig.read("s", ReadStart::SeqNum(0))));
    rig.advance_time(20_000);
    assert_eq!(rig.shard.stats().tables_corrupt_count, 0);
    assert_eq!(bodies(&mut rig, 0), BODIES);
    // The frame that is cut has a row again, so it is found like any corrupt record.
    scrub(&mut rig);
    let named: Vec<_> = rig.shard.corrupt_ranges().into_iter().map(|it| (it.stream, it.state)).collect();
    assert_eq!(named, [(target("bulk").stream, RepairState::NoCopy)]);
}

#[test]
#[ignore = "slow"]
fn a_record_without_a_row_and_a_copy_is_named_and_can_be_marked_as_lost() {
    let mut rig = rig_with_a_table(uncached());
    corrupt_first_block(&mut rig);
    corrupt_frame_header(&mut rig);
    assert!(is_busy(&rig.read("s", ReadStart::SeqNum(0))));
    rig.advance_time(20_000);
    let ranges: Vec<_> = rig.shard.corrupt_ranges().into_iter().map(|it| (it.state, it.seq_nums)).collect();
    assert_eq!(ranges, [(RepairState::NoCopy, 1..2)]);
    assert_eq!(mark(&mut rig, "s", 1..2), Ok(()));
    assert_eq!(bodies(&mut rig, 0), [BODIES[0], BODIES[2]]);
}

#[test]
fn evicted_records_are_read_from_the_tier_until_their_rows_are_rebuilt_from_it() {
    let mut rig = rig_with_a_table(tier::tiered());
    while rig.shard.log.segments().contains(SegmentNo(1)) {
        rig.fill_segment();
        rig.advance_time(1000);
    }
    corrupt_first_block(&mut rig);
    rig.held_jobs = Some(Vec::new());
    assert_eq!(bodies(&mut rig, 0), BODIES);
    let Reply::Read(by_time) = rig.read("s", ReadStart::Timestamp(1)) else { panic!("the read has failed") };
    assert_eq!(records_of(&by_time)[0].1, BODIES[0]);
    rig.run_held_jobs();
    rig.advance_time(10_000);
    let before = rig.shard.stats();
    assert_eq!((before.tables_corrupt_count, states(&rig)), (0, vec![]));
    assert_eq!(bodies(&mut rig, 0), BODIES);
    assert_eq!(rig.shard.stats().corrupt_reads_total, before.corrupt_reads_total);
}

#[test]
fn an_upload_continues_after_the_rebuild_of_its_table() {
    let mut rig = rig_with_records(tier::tiered());
    rig.is_tier_down = true;
    rig.fill_segment();
    rig.advance_time(200_000);
    corrupt_first_block(&mut rig);
    rig.is_tier_down = false;
    rig.advance_time(200_000);
    assert_tier_has_the_records(&mut rig);
}

/// Uploads the first segment, but makes the shard believe that the job for `s` has stored nothing. With `has_more`, the
/// job has ended after a row with the stream's first key.
fn drop_the_first_upload(rig: &mut Rig, has_more: bool) {
    let group = target("s").group;
    rig.held_uploads = Some(Vec::new());
    rig.fill_segment();
    rig.advance_time(100);
    rig.is_tier_down = true;
    let rows = rig.disk.tier.load_chunks(group).expect("intact").remove(0).1;
    let claimed = UploadedChunk { chunk: None, next: has_more.then_some(rows[0].key), corrupt_row: None };
    for done in rig.held_uploads.take().expect("uploads are held") {
        let is_dropped = matches!(done, TierDone::Uploaded(of, _) if of == group);
        rig.step(Event::Tier(if is_dropped { TierDone::Uploaded(group, Ok(vec![claimed])) } else { done }));
    }
}

fn assert_tier_has_the_records(rig: &mut Rig) {
    assert!(rig.shard.dispatcher.tier.has_uploaded(SegmentNo(1)));
    rig.disk.segments.get_mut(&SegmentNo(1)).expect("the segment exists").fill(0);
    assert_eq!(bodies(rig, 0), BODIES);
}

#[test]
fn an_upload_that_has_stopped_after_a_key_starts_again_with_the_rebuilt_rows() {
    let mut rig = rig_with_records(tier::tiered());
    drop_the_first_upload(&mut rig, true);
    rig.advance_time(200_000);
    corrupt_first_block(&mut rig);
    rig.advance_time(200_000);
    assert_eq!(rig.shard.dispatcher.indexer.tables().rebuilder.replaced_total(), 1);
    rig.is_tier_down = false;
    rig.advance_time(200_000);
    assert_tier_has_the_records(&mut rig);
}

#[test]
fn the_leader_uploads_records_that_count_as_uploaded_but_that_no_chunk_names() {
    let mut rig = rig_with_records(tier::tiered());
    drop_the_first_upload(&mut rig, false);
    rig.is_tier_down = false;
    rig.advance_time(1000);
    let group = target("s").group;
    let stream = rig.disk.tier.load_chunks(group).expect("intact")[0].1[0].key.stream;
    // Another replica has requested the record.
    rig.shard.dispatcher.inspector.check_tier(RecordSpan { group, stream, seq_nums: 0..1 });
    rig.step(Event::Timer);
    rig.advance_time(30_000);
    assert_eq!(states(&rig), [RepairState::Repaired]);
    assert_eq!(rig.shard.groups[rig.slot(group.0)].applied.tiered.chunks.len(), 1);
    assert_tier_has_the_records(&mut rig);
}

/// The unreadable frame could have replaced the earlier ones, so those come from the replica too.
#[test]
#[ignore = "slow"]
fn a_replica_supplies_the_records_before_an_unreadable_frame() {
    let mut pair = Pair::with_config(&uncached());
    for stream in ["s", "bulk"] {
        pair.0[0].request(Op::Leadership(LeadershipCommand::Transfer(target(stream).group, NodeId(1))));
    }
    let filler = vec![b'x'; 1_000_000];
    for (stream, body) in BODIES.map(|body| ("s", body)).into_iter().chain([("bulk", &filler[..]); 9]) {
        assert!(matches!(pair.request(Op::Append(append_op(stream, batch(&[body])))), Some(Reply::Appended(_))));
    }
    pair.advance_time(10);
    corrupt_first_block(&mut pair.0[0]);
    corrupt_frame_header(&mut pair.0[0]);
    assert_eq!(pair.read_to(3), BODIES.map(|body| body[0]));
    pair.advance_time(400);
    assert_eq!(states(&pair.0[0]), [RepairState::Repaired]);
    assert_eq!(pair.0[0].shard.corrupt_ranges()[0].seq_nums, 0..2);
    let served_count = pair.0[0].shard.stats().peer_served_reads_total;
    assert_eq!(pair.read_to(3), BODIES.map(|body| body[0]));
    assert_eq!(pair.0[0].shard.stats().peer_served_reads_total, served_count);
}
