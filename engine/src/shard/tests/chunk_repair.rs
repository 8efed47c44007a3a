//! Tests of the repair of corrupt and missing chunks.

use model::config::RetentionPolicy;
use model::{Failure, GroupId, StreamConfig};
use tiering::{Chunk, Compression, HEADER_BYTES};

use super::erasure::pass_days;
use super::lost_records::mark;
use super::read_repair::BODY;
use super::tier::{self, tiered};
use crate::event::{Append, Event, Op, ReadStart, Reply, StreamSpec};
use crate::format::frame::{FRAME_HEADER_BYTES, FrameHeader};
use crate::log::SegmentNo;
use crate::log::chunk_check::check_chunk;
use crate::shard::test_harness::*;
use crate::shard::{ErasureDeadline, ShardConfig};

const FIRST: SegmentNo = SegmentNo(1);
const BODIES: [&[u8]; 3] = [b"before", BODY, b"after"];
const NEIGHBOUR_BODY: &[u8] = &[b'#'; 300];

/// A change to the object of a chunk. An empty object is removed.
type Damage = fn(&mut Vec<u8>, &Chunk);

const PAYLOAD: Damage = |object, _| {
    let at = position(object, BODY);
    flip(object, at);
};
const ZSTD_HEADER: Damage = |object, _| flip(object, HEADER_BYTES);
const MISSING: Damage = |object, _| object.clear();
const TRUNCATED: Damage = |object, _| object.truncate(position(object, BODY));
const CHUNK_HEADER: Damage = |object, _| flip(object, 9);
const TABLE_BLOCK: Damage = |object, chunk| flip(object, chunk.trailer_range().start as usize - 4090);
const FOOTER: Damage = |object, chunk| flip(object, chunk.bytes as usize - 20);
const PAGE_DIRECTORY: Damage = |object, chunk| flip(object, chunk.bytes as usize - 1);
const FRAME_HEADER: Damage = |object, _| {
    let first = FrameHeader::decode(&object[HEADER_BYTES..]).expect("the first frame");
    flip(object, HEADER_BYTES + first.frame_bytes() + FRAME_HEADER_BYTES - 1);
};

fn flip(object: &mut [u8], at: usize) {
    object[at] ^= 1;
}

fn position(object: &[u8], body: &[u8]) -> usize {
    object.windows(body.len()).position(|bytes| bytes == body).expect("the object has the body")
}

fn group() -> GroupId {
    target("s").group
}

/// Returns the names of other streams in the group of `s`.
fn neighbours() -> impl Iterator<Item = String> {
    (0..).map(|n| format!("user-{n}")).filter(|name| target(name).group == group())
}

fn neighbour() -> String {
    neighbours().next().expect("there are only two groups")
}

fn append_op_without_expiry(stream: &str, body: &[u8]) -> Op {
    let config = StreamConfig { retention: Some(RetentionPolicy::Infinite), ..StreamConfig::default() };
    let create = Some(StreamSpec { config: config.resolve(&StreamConfig::default()).into(), cipher: None });
    Op::Append(Append { create, ..append_op(stream, batch(&[body])) })
}

/// Returns a server with one chunk, which has [`BODIES`] in `s` and a record of a neighbour. Its disk has them too.
fn uploaded(compression: Compression) -> Rig {
    let erasure_deadline = Some(ErasureDeadline::from_days(3));
    let config = ShardConfig { verifies_tier: false, erasure_deadline, ..tiered() };
    let mut rig = Rig::recover_with(config, Rig::new().disk).expect("intact").0;
    rig.packing.compression = compression;
    rig.advance_time(100);
    BODIES.iter().for_each(|body| drop(rig.request(append_op_without_expiry("s", body))));
    rig.request(append_op_without_expiry(&neighbour(), NEIGHBOUR_BODY));
    rig.advance_time(30_000);
    assert_eq!(chunks(&rig).len(), 1);
    rig
}

fn evicted(compression: Compression) -> Rig {
    let mut rig = uploaded(compression);
    evict(&mut rig);
    rig
}

fn evict(rig: &mut Rig) {
    while rig.shard.log.segments().has_file(FIRST) {
        assert!(rig.shard.log.segments().current() < Some(SegmentNo(20)), "{}", rig.shard.debug_state());
        rig.append("bulk", &[&vec![b'x'; 1_000_000]]);
        rig.advance_time(100);
    }
}

fn chunks(rig: &Rig) -> Vec<Chunk> {
    rig.shard.groups[rig.slot(group().0)].applied.tiered.chunks.iter().copied().collect()
}

fn object(rig: &Rig, chunk: &Chunk) -> Vec<u8> {
    rig.disk.tier.get_range(group(), chunk.id, 0..chunk.bytes).expect("the object is complete").to_vec()
}

/// Damages the first chunk, and returns it.
fn apply(rig: &mut Rig, damage: Damage) -> Chunk {
    let chunk = chunks(rig)[0];
    let mut object = object(rig, &chunk);
    damage(&mut object, &chunk);
    rig.disk.tier.delete(group(), chunk.id);
    if !object.is_empty() {
        rig.disk.tier.put(group(), chunk.id, object);
    }
    chunk
}

fn report(rig: &mut Rig, chunk: &Chunk) {
    let mut effects = rig.with_step(|dispatcher, step| dispatcher.report_corrupt_chunk(step, group(), chunk.id));
    rig.execute(&mut effects);
}

fn repair(rig: &mut Rig, damage: Damage) -> Chunk {
    let chunk = apply(rig, damage);
    report(rig, &chunk);
    rig.step(Event::Timer);
    rig.advance_time(30_000);
    chunk
}

fn bodies(rig: &mut Rig, stream: &str) -> Vec<Vec<u8>> {
    rig.read_all(stream, 0).into_iter().map(|(_, body)| body).collect()
}

fn holes(rig: &Rig) -> Vec<(u64, u64)> {
    let of_s = rig.shard.corrupt_ranges().into_iter().filter(|range| range.stream.as_str() == "s");
    of_s.flat_map(|range| range.holes).map(|hole| (hole.start, hole.end)).collect()
}

fn tier_has(rig: &Rig, body: &[u8]) -> bool {
    rig.disk.tier.objects().any(|(.., object)| object.windows(body.len()).any(|bytes| bytes == body))
}

/// Asserts that nothing is left of the corruption, and that a restore has these records of `s`.
fn assert_clean(rig: &mut Rig, expected: &[&[u8]]) {
    assert_eq!(rig.shard.stats().unrepaired_ranges_count, 0, "{:?}", rig.shard.corrupt_ranges());
    assert!(rig.shard.dispatcher.repairs.chunks.is_empty());
    for chunk in chunks(rig) {
        assert_eq!(check_chunk(group(), &chunk, object(rig, &chunk).into()), Ok(Vec::new()));
    }
    let mut restored = Rig::recover_with(tiered(), tier::restored(&rig.disk, 0).0).expect("intact").0;
    assert_eq!(bodies(&mut restored, "s"), expected);
}

#[test]
fn a_chunk_is_replaced_from_the_disk_whatever_part_of_it_is_corrupt() {
    let raw = [PAYLOAD, FRAME_HEADER, TRUNCATED, MISSING].map(|damage| (Compression::None, damage));
    for (compression, damage) in raw.into_iter().chain([(Compression::Zstd, ZSTD_HEADER)]) {
        let mut rig = uploaded(compression);
        let chunk = repair(&mut rig, damage);
        assert!(!rig.disk.tier.contains(group(), chunk.id));
        assert_clean(&mut rig, &BODIES);
    }
}

#[test]
fn corrupt_metadata_is_repaired_without_another_copy() {
    for compression in [Compression::None, Compression::Zstd] {
        let mut rig = evicted(compression);
        for damage in [CHUNK_HEADER, TABLE_BLOCK, FOOTER, PAGE_DIRECTORY] {
            let chunk = repair(&mut rig, damage);
            assert!(!rig.disk.tier.contains(group(), chunk.id));
            assert_clean(&mut rig, &BODIES);
        }
    }
}

#[test]
fn a_false_report_changes_nothing() {
    let mut rig = uploaded(Compression::None);
    let chunk = repair(&mut rig, |_, _| ());
    assert_eq!((chunks(&rig), rig.shard.stats().tier_corrupt_reads_total), (vec![chunk], 0));
    assert_clean(&mut rig, &BODIES);
}

#[test]
fn a_merge_reports_its_corrupt_input() {
    let mut rig = uploaded(Compression::None);
    apply(&mut rig, PAYLOAD);
    for _ in 0..8 {
        rig.append(&neighbour(), &[b"x"]);
        rig.advance_time(30_000);
    }
    assert!(chunks(&rig).len() < 8, "merges continue");
    assert_clean(&mut rig, &BODIES);
}

#[test]
fn a_report_keeps_the_local_copy_across_a_restart() {
    let mut rig = uploaded(Compression::None);
    let chunk = apply(&mut rig, PAYLOAD);
    report(&mut rig, &chunk);
    let saved = rig.shard.scrub_state();
    let mut rig = Rig::recover_with(rig.shard.cx.config.clone(), rig.disk).expect("intact").0;
    rig.shard.restore_scrub_state(&saved);
    rig.is_tier_down = true;
    rig.step(Event::Timer);
    assert!(!rig.shard.dispatcher.repairs.may_give_up(FIRST));
    rig.is_tier_down = false;
    rig.advance_time(60_000);
    assert_clean(&mut rig, &BODIES);
    assert!(rig.shard.dispatcher.repairs.may_give_up(FIRST));
}

#[test]
#[ignore = "slow"]
fn a_missing_chunk_is_repaired_although_it_has_more_streams_than_the_list_has_ranges() {
    // The rig completes each read within the step that has started it, so the reads of a pass nest.
    let thread = std::thread::Builder::new().stack_size(1 << 30).spawn(repair_missing_chunk_of_many_streams);
    thread.expect("the thread starts").join().expect("the chunk is repaired");
}

fn repair_missing_chunk_of_many_streams() {
    let mut rig = tier::rig();
    rig.no_invariant_checks = true;
    rig.append("s", &[BODY]);
    for name in neighbours().take(1500) {
        rig.send(append_op_without_expiry(&name, name.as_bytes()));
    }
    rig.settle();
    rig.advance_time(30_000);
    repair(&mut rig, MISSING);
    assert_clean(&mut rig, &[BODY]);
    let rows_count: usize = rig.disk.tier.load_chunks(group()).expect("intact").iter().map(|it| it.1.len()).sum();
    assert_eq!(rows_count, 1501);
}

#[test]
#[ignore = "slow"]
fn a_hole_has_only_the_corrupt_frame_and_its_chunk_stays_until_it_is_marked_as_lost() {
    for damage in [PAYLOAD, FRAME_HEADER] {
        let mut rig = evicted(Compression::None);
        let chunk = apply(&mut rig, damage);
        assert!(matches!(rig.read("s", ReadStart::SeqNum(0)), Reply::Failed(Failure::Corrupt(_))));
        rig.advance_time(120_000);
        assert_eq!(holes(&rig), [(1, 2)]);
        assert_eq!(rig.read_all("s", 2)[0].1, b"after");
        assert_eq!((chunks(&rig).len(), chunks(&rig)[0]), (2, chunk), "the intact frames are uploaded once");
        assert_eq!(mark(&mut rig, "s", 1..2), Ok(()));
        rig.advance_time(30_000);
        assert_clean(&mut rig, &[b"before", b"after"]);
        let count = rig.shard.stats().tier_corrupt_reads_total;
        rig.advance_time(700_000);
        assert_eq!(rig.shard.stats().tier_corrupt_reads_total, count);
    }
}

#[test]
fn a_missing_supplement_stays_listed_although_the_corrupt_chunk_names_its_records() {
    let mut rig = evicted(Compression::None);
    repair(&mut rig, PAYLOAD);
    let [_, supplement] = chunks(&rig)[..] else { panic!("the intact frames are uploaded once") };
    rig.disk.tier.delete(group(), supplement.id);
    report(&mut rig, &supplement);
    rig.advance_time(120_000);
    assert!(chunks(&rig).contains(&supplement));
    assert_eq!(rig.read_all("s", 2)[0].1, b"after");
}

#[test]
fn a_chunk_is_repaired_from_an_object_that_is_not_listed() {
    for damage in [PAYLOAD, FRAME_HEADER, MISSING, TRUNCATED] {
        let mut rig = evicted(Compression::None);
        let listed = chunks(&rig)[0];
        // The table of a chunk has only its number, so the same bytes are valid in an earlier term.
        let leftover = tiering::ChunkId { term: listed.id.term - 1, ..listed.id };
        let intact = object(&rig, &listed);
        rig.disk.tier.put(group(), leftover, intact);
        repair(&mut rig, damage);
        rig.advance_time(120_000);
        assert_clean(&mut rig, &BODIES);
    }
}

#[test]
fn a_mark_cannot_give_up_the_intact_frames_of_a_corrupt_row() {
    let mut rig = evicted(Compression::None);
    apply(&mut rig, PAYLOAD);
    assert!(mark(&mut rig, "s", 0..3).is_err_and(|error| error.contains("record 0 has an intact copy")));
}

#[test]
fn an_operator_can_restore_the_object_of_a_chunk_with_holes() {
    for damage in [MISSING, TRUNCATED] {
        let mut rig = evicted(Compression::None);
        let intact = object(&rig, &chunks(&rig)[0]);
        let chunk = repair(&mut rig, damage);
        assert_eq!(holes(&rig).last().map(|(_, end)| *end), Some(3));
        rig.disk.tier.delete(group(), chunk.id);
        rig.disk.tier.put(group(), chunk.id, intact);
        rig.advance_time(120_000);
        assert_clean(&mut rig, &BODIES);
    }
}

#[test]
fn a_chunk_goes_once_the_streams_of_its_corrupt_unit_are_deleted() {
    let mut rig = evicted(Compression::Zstd);
    let chunk = repair(&mut rig, ZSTD_HEADER);
    assert_eq!(holes(&rig), [(0, 3)]);
    for stream in ["s", &neighbour()] {
        assert!(rig.disk.tier.contains(group(), chunk.id));
        rig.request(Op::DeleteStream { target: target(stream) });
        rig.advance_time(90_000);
    }
    assert!(!rig.disk.tier.contains(group(), chunk.id));
}

#[test]
#[ignore = "slow"]
fn a_live_corrupt_record_keeps_its_bytes_but_no_deleted_neighbour_beyond_the_deadline() {
    let mut rig = evicted(Compression::None);
    let chunk = repair(&mut rig, PAYLOAD);
    rig.request(Op::DeleteStream { target: target(&neighbour()) });
    rig.advance_time(120_000);
    assert!(rig.disk.tier.contains(group(), chunk.id), "an operator has time to restore the object");
    pass_days(&mut rig, 3);
    assert!(!tier_has(&rig, NEIGHBOUR_BODY));
    assert!(tier_has(&rig, &BODY[1..]));
    assert_eq!(holes(&rig), [(1, 2)]);
    assert_eq!(rig.read_all("s", 2)[0].1, b"after");
}
