//! Tests of tiered storage: upload, eviction, reads from the tier and restore.

use model::config::{BasinConfig, MeteredClass};
use model::{Failure, FeatureLevel, GroupId, Holder, Position, ResolvedStreamConfig, Unavailable};
use tiering::{Chunk, expect_ready};

use super::indivisible;
use crate::event::{Effects, Event, Follow, Op, Read, ReadLimits, ReadStart, Reply, StreamSpec, Target, UsageScope};
use crate::format::checkpoint::{GroupRow, PieceKind, PieceWriter, next_piece, open};
use crate::log::SegmentNo;
use crate::read::raw_frames::batches_to_frames;
use crate::shard::groups::group::Group;
use crate::shard::read::tier::CANCELLED_FETCHES_MAX;
use crate::shard::recovery::restore::producers::load_recent_batches_with;
use crate::shard::test_harness::{
    MemoryDisk, Rig, append_op, basin, batch, command, config, find_body, records_of, target,
};
use crate::shard::{Dispatcher, RestoredStream, Shard, ShardConfig, Skip, TieredGroup, noted_basins, restore};

/// A stream in a different group from `bulk`.
const SMALL: &str = "s";

pub(super) fn tiered() -> ShardConfig {
    ShardConfig { has_tier: true, cache_bytes_max: 0, ..config() }
}

pub(super) fn rig() -> Rig {
    rig_at(FeatureLevel::LATEST)
}

pub(super) fn rig_at(feature_level: FeatureLevel) -> Rig {
    assert_ne!(target(SMALL).group, target("bulk").group);
    let mut rig =
        Rig::recover_with(ShardConfig { feature_level, ..tiered() }, MemoryDisk::default()).expect("an empty log").0;
    rig.request(Op::CreateBasin {
        basin: basin(),
        config: BasinConfig::default(),
        request_key: None,
        holder: Holder::ANONYMOUS,
    });
    rig
}

/// Appends `count` records of 1 MB to one stream, each followed by a short record to another. The log holds about 50 of
/// them.
pub(super) fn fill(rig: &mut Rig, count: u64) {
    for n in 0..count {
        let large = [&n.to_le_bytes()[..], &[b'x'; 1_000_000]].concat();
        for (stream, body) in [("bulk", &large[..]), (SMALL, &n.to_le_bytes())] {
            let reply = rig.request(Op::Append(append_op(stream, batch(&[body]))));
            assert!(matches!(reply, Reply::Appended(_)), "{n}: {reply:?}");
        }
        rig.advance_time(100);
    }
}

fn numbers(rig: &mut Rig, stream: &str, from: u64) -> Vec<u64> {
    let records = rig.read_all(stream, from);
    assert!(records.iter().zip(from..).all(|((position, _), n)| position.seq_num == n), "numbers are dense");
    records.iter().map(|(_, body)| u64::from_le_bytes(body[..8].try_into().expect("long enough"))).collect()
}

fn stored(rig: &mut Rig, stream: &str) -> u64 {
    match rig.request(Op::MeterStorage(UsageScope::Stream(target(stream)))) {
        Reply::StorageUsage(stored) => stored.iter().map(|(_, bytes)| bytes).sum(),
        other => panic!("{other:?}"),
    }
}

/// Returns a skip at the time at which a rig starts.
pub(super) const fn skip(count: u32) -> Skip {
    Skip { count, at_s: 1_700_000_000 }
}

/// Restores a disk from the tier alone, treating the chunks in `missing_chunks` as lost.
pub(super) fn restored_without(
    missing_chunks: &[Chunk],
    source: &MemoryDisk,
    skipped: u32,
) -> (MemoryDisk, Vec<RestoredStream>) {
    let of_group = |id: GroupId| {
        let catalog = source.catalogs.get(&id).map(|catalog| catalog.clone().into());
        let notes = source.notes.get(&id).cloned().unwrap_or_default();
        let chunks = source.tier.load_chunks(id).expect("intact").into_iter();
        let (missing, chunks): (Vec<_>, Vec<_>) = chunks.partition(|(chunk, _)| missing_chunks.contains(chunk));
        let missing = missing.into_iter().map(|(chunk, _)| chunk).collect();
        let term_max = source.tier.chunk_ids(id).map(|chunk| chunk.term).max().unwrap_or(0);
        let mut group = TieredGroup {
            id,
            catalog,
            catalog_age: None,
            notes,
            earlier_notes: Vec::new(),
            chunks,
            missing,
            corrupt: Vec::new(),
            term_max,
            batch_heads: Vec::new(),
        };
        let read_frames = async |chunk| source.tier.read_frames(id, &chunk);
        expect_ready(load_recent_batches_with(&mut group, read_frames)).expect("intact");
        group
    };
    let groups: Vec<_> = (0..=2).map(GroupId).map(of_group).collect();
    let basins = noted_basins(&groups).expect("the notes are intact");
    let (log, streams) = restore(&tiered(), groups, &basins, skip(skipped)).expect("the restore succeeds");
    let segments = log.segments.iter().map(|(segment, begins)| {
        let mut bytes = vec![0; usize::try_from(config().segment_bytes).expect("small")];
        bytes[..begins.len()].copy_from_slice(begins);
        (*segment, bytes)
    });
    let disk = MemoryDisk {
        segments: segments.collect(),
        checkpoint: Some(log.checkpoint.to_vec()),
        second_checkpoint: Some(log.checkpoint.to_vec()),
        list: Some(log.tables),
        tables: log.table.into_iter().collect(),
        ..source.clone()
    };
    (disk, streams)
}

pub(super) fn restored(source: &MemoryDisk, skipped: u32) -> (MemoryDisk, Vec<RestoredStream>) {
    restored_without(&[], source, skipped)
}

#[test]
#[ignore = "very slow"]
fn restore_reports_a_lost_chunk_and_restores_everything_else() {
    let mut rig = rig();
    fill(&mut rig, 200);
    rig.advance_time(60_000);
    let groups = [GroupId(1), GroupId(2)];
    let complete = restored(&rig.disk, 0).1;
    assert!(complete.iter().all(|stream| stream.lost == 0));
    for group in groups {
        for (chunk, rows) in rig.disk.tier.load_chunks(group).expect("intact") {
            let mut disk = rig.disk.clone();
            let (restored_disk, streams) = restored_without(&[chunk], &disk, 0);
            disk.tier.delete(group, chunk.id);
            let mut restored_rig = Rig::recover_with(tiered(), MemoryDisk { tier: disk.tier, ..restored_disk })
                .expect("the restored log recovers")
                .0;
            let mut lost_count = 0;
            for (stream, original) in streams.iter().zip(&complete) {
                let is_lost = |seq_num: &u64| match restored_rig.read(&stream.name, ReadStart::SeqNum(*seq_num)) {
                    Reply::Read(reply) => records_of(&reply)[0].0.seq_num != *seq_num,
                    Reply::Failed(Failure::Corrupt(_)) => true,
                    other => panic!("{other:?}"),
                };
                assert_eq!((0..stream.tail.seq_num).filter(is_lost).count() as u64, stream.lost);
                lost_count += stream.lost + original.tail.seq_num - stream.tail.seq_num;
            }
            assert_eq!(lost_count, rows.iter().map(|row| u64::from(row.records_count)).sum::<u64>(), "{streams:?}");
        }
    }
}

#[test]
#[ignore = "slow"]
fn tiered_log_stores_and_serves_more_than_its_capacity() {
    let mut rig = rig();
    fill(&mut rig, 200);
    assert!(!rig.shard.log.segments().evicted().is_empty(), "{}", rig.shard.debug_state());
    for _ in 0..2 {
        assert_eq!(numbers(&mut rig, SMALL, 0), (0..200).collect::<Vec<_>>());
        assert_eq!(numbers(&mut rig, "bulk", 0), (0..200).collect::<Vec<_>>());
        rig = Rig::recover_with(tiered(), rig.disk).expect("intact").0;
    }
    let error = Rig::recover(rig.disk).err().expect("records are in the tier only");
    assert!(error.text.contains("--tier"), "{error}");
}

#[test]
fn upload_progress_is_read_from_a_checkpoint_and_no_segment_is_skipped_without_it() {
    let mut rig = rig();
    fill(&mut rig, 20);
    rig.is_tier_down = true;
    fill(&mut rig, 15);
    // The groups must differ in their last entries.
    (0..3).for_each(|_| drop(rig.append(SMALL, &[b"x"])));
    rig.fill_segment();
    let mut effects = rig.with_step(Dispatcher::begin_checkpoint);
    rig.execute(&mut effects);
    let mut pieces = rig.disk.checkpoint.as_deref().and_then(open).expect("a checkpoint");
    let mut old = PieceWriter::begin_checkpoint(FeatureLevel::BASE);
    let mut file = Vec::new();
    while !pieces.is_empty() {
        let before = pieces.rest();
        let (kind, payload) = next_piece(&mut pieces).expect("the piece is intact");
        if kind == PieceKind::Group as u8 {
            let row = GroupRow { uploads: None, ..GroupRow::decode(payload).expect("a group") };
            old.push(PieceKind::Group, row.encode());
        } else {
            file.extend_from_slice(&std::mem::take(&mut old).finish());
            file.extend_from_slice(&before[..before.len() - pieces.rest().len()]);
        }
    }
    let progress = |shard: &Shard| {
        let of_group = |group: &Group| {
            let pending = (1..=5).map(SegmentNo).filter(|segment| group.uploads.is_pending(*segment));
            pending.map(|segment| (segment, group.uploads.last_entry(segment))).collect::<Vec<_>>()
        };
        [1, 2].map(|id| of_group(&shard.groups[shard.groups.slot(GroupId(id)).expect("the shard has the group")]))
    };
    let expected = progress(&rig.shard);
    assert!(!expected[0].is_empty() && expected[0] != expected[1], "{expected:?}");
    let recovered = |checkpoint| {
        progress(&Shard::recover(tiered(), &MemoryDisk { checkpoint, ..rig.disk.clone() }).expect("intact").0)
    };
    assert_eq!(recovered(rig.disk.checkpoint.clone()), expected);
    let pending = |group: Vec<(SegmentNo, _)>| group.into_iter().map(|(segment, _)| segment).collect::<Vec<_>>();
    assert_eq!(recovered(Some(file)).map(pending), expected.map(pending));
}

#[test]
#[ignore = "slow"]
fn log_starts_without_a_tier_once_no_evicted_record_is_live() {
    let mut rig = rig();
    fill(&mut rig, 100);
    // A log that is low on space would evict the trim records too.
    let roomy = ShardConfig { segments_max: 32, ..tiered() };
    rig = Rig::recover_with(roomy.clone(), rig.disk).expect("intact").0;
    for stream in ["bulk", SMALL] {
        // The read starts a trim grace period of a few seconds.
        assert_eq!(numbers(&mut rig, stream, 0).len(), 100);
        let trim = append_op(stream, command("trim", &100_u64.to_be_bytes()));
        assert!(matches!(rig.request(Op::Append(trim)), Reply::Appended(_)));
    }
    assert!(rig.shard.stats().tier_only_bytes > 0);
    rig.advance_time(15_000);
    assert_eq!(rig.shard.stats().tier_only_bytes, 0, "{}", rig.shard.debug_state());
    rig.step(Event::Drain);
    rig.settle();
    let mut rig =
        Rig::recover_with(ShardConfig { has_tier: false, ..roomy }, rig.disk).expect("the log needs no tier").0;
    assert_eq!(rig.read_all(SMALL, 100).len(), 1);
}

#[test]
#[ignore = "slow"]
fn interleaved_streams_are_uploaded_in_one_pass_per_group() {
    let mut rig = rig();
    for n in 0..2000_u64 {
        assert!(matches!(rig.append(&format!("s{}", n % 20), &[&(n / 20).to_le_bytes()]), Reply::Appended(_)));
    }
    rig.advance_time(6000);
    let stats = rig.shard.stats();
    assert!(
        stats.tier_pending_upload_bytes == 0 && rig.upload_read_bytes < 3 * stats.extent_bytes_total,
        "{}",
        rig.upload_read_bytes
    );
    let mut rig = Rig::recover_with(tiered(), restored(&rig.disk, 0).0).expect("intact").0;
    assert_eq!(numbers(&mut rig, "s7", 0), (0..100).collect::<Vec<_>>());
}

#[test]
fn a_large_stream_has_chunks_of_its_own_and_small_ones_share_theirs() {
    let mut rig = rig();
    rig.packing.chunk_bytes = 2 << 20;
    let group = target("bulk").group;
    let names = (0..).map(|n| format!("s{n}")).filter(|name| target(name).group == group).take(5).collect::<Vec<_>>();
    for (name, count) in names.iter().zip([1, 1, 12, 1, 1]) {
        (0..count).for_each(|_| assert!(matches!(rig.append(name, &[&vec![7; 300_000]]), Reply::Appended(_))));
    }
    rig.advance_time(6000);
    let streams_of = |(chunk, _): &(Chunk, _)| {
        let (slices, _) = rig.disk.tier.list_streams(group, chunk, None, 10).expect("the chunk is intact");
        slices.iter().map(|slice| slice.end_seq_num - slice.first_seq_num).collect::<Vec<_>>()
    };
    let chunks: Vec<_> =
        rig.disk.tier.load_chunks(group).expect("the chunks are intact").iter().map(streams_of).collect();
    assert_eq!(chunks, [vec![1, 1], vec![7], vec![5], vec![1, 1]]);
}

#[test]
#[ignore = "slow"]
fn existing_log_with_recycled_segments_can_be_tiered() {
    let mut rig =
        Rig::recover_with(ShardConfig { has_tier: false, ..tiered() }, MemoryDisk::default()).expect("empty").0;
    rig.request(Op::CreateBasin {
        basin: basin(),
        config: BasinConfig::default(),
        request_key: None,
        holder: Holder::ANONYMOUS,
    });
    let mut tail = 0_u64;
    while rig.disk.segments.keys().zip(1..).all(|(segment, number)| segment.0 == number) {
        fill(&mut rig, 20);
        tail += 20;
        assert!(matches!(
            rig.request(Op::Append(append_op("bulk", command("trim", &tail.to_be_bytes())))),
            Reply::Appended(_)
        ));
        tail += 1;
        rig.advance_time(60_000);
    }
    let mut rig = Rig::recover_with(tiered(), rig.disk).expect("intact").0;
    fill(&mut rig, 100);
    assert!(!rig.shard.log.segments().evicted().is_empty(), "{}", rig.shard.debug_state());
    assert_eq!(rig.read_all("bulk", tail).len(), 100);
}

/// The cleaner may have moved records of an idle group to those segments.
#[test]
fn a_tier_added_after_a_crash_uploads_the_segments_after_the_checkpoint() {
    let mut rig = Rig::new();
    assert!(matches!(rig.append(SMALL, &[b"idle"]), Reply::Appended(_)));
    let mut effects = rig.with_step(Dispatcher::begin_checkpoint);
    rig.execute(&mut effects);
    rig.advance_time(1000);
    assert!(rig.disk.checkpoint.is_some());
    let checkpoint = rig.disk.checkpoint.clone();
    let second_checkpoint = rig.disk.second_checkpoint.clone();
    (0..3).for_each(|_| rig.fill_segment());
    let (shard, _) =
        Shard::recover(tiered(), &MemoryDisk { checkpoint, second_checkpoint, ..rig.disk }).expect("intact");
    let idle = &shard.groups[shard.groups.slot(target(SMALL).group).expect("the shard has the group")];
    for segment in (1..=3).map(SegmentNo) {
        // With a known last entry, the upload of this segment would cover the later ones.
        assert_eq!((idle.uploads.last_entry(segment), idle.uploads.is_pending(segment)), (None, true), "{segment:?}");
    }
}

#[test]
#[ignore = "slow"]
fn cancelled_fetches_count_for_their_holder_until_they_end() {
    let mut rig = rig();
    fill(&mut rig, 70);
    let Reply::Read(first) = rig.read(SMALL, ReadStart::SeqNum(0)) else { panic!("the tier has the records") };
    let resolved = Target { stream_id: Some(first.stream), ..target(SMALL) };
    let follow = |holder| {
        let mut op = Op::Follow(Follow { target: resolved.clone(), from_seq_num: 0, limits: ReadLimits::default() });
        op.set_holder(Holder(holder));
        op
    };
    rig.held_log_reads = Some(Vec::new());
    for _ in 0..CANCELLED_FETCHES_MAX {
        let token = rig.send(follow(2));
        rig.send(Op::CancelFollow(token));
    }
    let mut fetches = Effects::default();
    rig.held_log_reads.take().into_iter().flatten().for_each(|fetch| fetches.push(fetch));
    assert!(matches!(rig.request(follow(2)), Reply::Failed(Failure::Unavailable(Unavailable::Busy { .. }))));
    assert!(matches!(rig.request(follow(3)), Reply::Read(_)));
    rig.execute(&mut fetches);
    assert!(matches!(rig.request(follow(2)), Reply::Read(_)));
}

#[test]
#[ignore = "slow"]
fn records_in_the_tier_are_found_by_their_time() {
    let mut rig = rig();
    fill(&mut rig, 120);
    let all = rig.read_all(SMALL, 0);
    for at in [0, 1, 17, 50, 119] {
        let position = all[at].0;
        for timestamp in [position.timestamp - 1, position.timestamp] {
            let Reply::Read(reply) = rig.read(SMALL, ReadStart::Timestamp(timestamp)) else { panic!("at {at}") };
            assert_eq!(records_of(&reply)[0].0, position);
        }
    }
}

#[test]
#[ignore = "slow"]
fn trimmed_records_are_deleted_from_the_tier() {
    let mut rig = rig();
    fill(&mut rig, 120);
    rig.advance_time(300_000);
    let before = stored(&mut rig, "bulk");
    assert!((120_000_000..121_000_000).contains(&before), "{before}");
    let trim = command("trim", &100u64.to_be_bytes());
    assert!(matches!(rig.request(Op::Append(append_op("bulk", trim))), Reply::Appended(_)));
    rig.advance_time(300_000);
    let after = stored(&mut rig, "bulk");
    assert!((20_000_000..22_000_000).contains(&after), "{after}");
    assert_eq!(rig.read_all("bulk", 100).len(), 21);
    let bytes: usize = rig.disk.tier.objects().map(|(.., object)| object.len()).sum();
    assert!(bytes < 30_000_000, "{bytes} bytes remain of 120 MB");
    assert_eq!(numbers(&mut rig, SMALL, 0).len(), 120);
}

#[test]
fn reader_in_the_grace_period_sees_the_trim_if_the_tier_lacks_the_records() {
    let mut rig = rig();
    fill(&mut rig, 3);
    rig.advance_time(300_000);
    let mut rig = Rig::recover_with(tiered(), restored(&rig.disk, 0).0).expect("the restored log recovers").0;
    let Reply::Read(first) = rig.read(SMALL, ReadStart::SeqNum(0)) else { panic!("the tier has the records") };
    let follow = |rig: &mut Rig| {
        let target = Target { stream_id: Some(first.stream), ..target(SMALL) };
        let limits = ReadLimits::default();
        match rig.request(Op::Follow(Follow { target, from_seq_num: 1, limits })) {
            Reply::Read(reply) => records_of(&reply)[0].0.seq_num,
            other => panic!("{other:?}"),
        }
    };
    assert_eq!(follow(&mut rig), 1);
    rig.request(Op::Append(append_op(SMALL, command("trim", &3u64.to_be_bytes()))));
    assert_eq!(follow(&mut rig), 1, "the grace period has begun");

    let group = target(SMALL).group;
    for (chunk, _) in rig.disk.tier.load_chunks(group).expect("intact") {
        rig.disk.tier.delete(group, chunk.id);
    }
    assert_eq!(follow(&mut rig), 3);
}

#[test]
#[ignore = "slow"]
fn lost_log_is_restored_from_the_tier() {
    let mut rig = rig();
    fill(&mut rig, 120);
    rig.advance_time(60_000);
    let (disk, streams) = restored(&rig.disk, 0);
    assert!(streams.iter().all(|stream| stream.tail.seq_num == 120 && stream.catalog_tail == 120), "{streams:?}");
    let mut rig = Rig::recover_with(tiered(), disk).expect("the restored log recovers").0;
    for _ in 0..2 {
        assert_eq!(numbers(&mut rig, SMALL, 0), (0..120).collect::<Vec<_>>());
        assert_eq!(numbers(&mut rig, "bulk", 0), (0..120).collect::<Vec<_>>());
        assert!(matches!(rig.append("new", &[b"appended"]), Reply::Appended(_)));
        rig = Rig::recover_with(tiered(), rig.disk).expect("intact").0;
    }
    fill(&mut rig, 60);
    assert_eq!(rig.read_all("bulk", 0).len(), 180);
}

#[test]
#[ignore = "very slow"]
fn restored_log_does_not_reuse_sequence_numbers() {
    let mut rig = rig();
    fill(&mut rig, 120);
    let trimmed = rig.append("trimmed", &[b"x"]);
    assert!(matches!(trimmed, Reply::Appended(_)), "{trimmed:?}");
    rig.request(Op::Append(append_op("trimmed", command("trim", &2u64.to_be_bytes()))));
    rig.advance_time(60_000);
    let (disk, streams) = restored(&rig.disk, 1000);
    assert_eq!(streams.iter().map(|stream| stream.tail.seq_num).sum::<u64>(), 242);
    let mut rig = Rig::recover_with(tiered(), disk).expect("the restored log recovers").0;
    for (stream, first) in [(SMALL, 1120), ("bulk", 1120), ("trimmed", 1002)] {
        let Reply::Appended(appended) = rig.append(stream, &[b"12345678"]) else { panic!("the append failed") };
        assert_eq!(appended.start.seq_num, first);
    }
    // A snapshot read returns the gap as a frame without records.
    let limits = ReadLimits { batches: 4, split_by_age: true, ..ReadLimits::default() };
    let target = target(SMALL);
    let start = ReadStart::SeqNum(700);
    let group = target.group;
    let read = Read { target, create: None, start, clamp: false, may_follow: false, is_continuation: false, limits };
    let Reply::Read(read) = rig.request(Op::Read(read)) else { panic!("the read failed") };
    let end = Position { seq_num: read.next_seq_num, ..read.tail };

    let frames =
        batches_to_frames(group, read.stream, &read.batches, &read.frames.list, 700, end).expect("the frames decode");
    let frames =
        frames.iter().map(|(frame, runs)| (frame.first_seq_num, frame.end_seq_num(), frame.is_gap(), runs.len()));
    assert_eq!(frames.collect::<Vec<_>>(), [(700, 1120, true, 0)]);
    let expected: Vec<u64> = (0..120).chain([1120]).collect();
    // Check before the gap is uploaded, and afterwards.
    for count in [0, 60, 60] {
        fill(&mut rig, count);
        rig = Rig::recover_with(tiered(), rig.disk).expect("intact").0;
        for stream in [SMALL, "bulk"] {
            let found: Vec<u64> = rig.read_all(stream, 0).iter().map(|(at, _)| at.seq_num).collect();
            assert_eq!(found[..121], expected);
            for from in [120, 700, 1119] {
                assert_eq!(rig.read_all(stream, from)[0].0.seq_num, 1120);
            }
        }
    }
}

/// Appends a record and advances time until its reply arrives.
fn append(rig: &mut Rig, stream: &str, body: &[u8]) -> Reply {
    request_and_wait(rig, Op::Append(append_op(stream, batch(&[body]))))
}

pub(super) fn request_and_wait(rig: &mut Rig, op: Op) -> Reply {
    let token = rig.send(op);
    for _ in 0..2000 {
        rig.settle();
        if let Some(reply) = rig.replies.remove(&token) {
            return reply;
        }
        rig.advance_time(10);
    }
    panic!("no reply arrived: {}", rig.shard.debug_state())
}

#[test]
fn ids_assigned_after_a_restore_do_not_collide_with_lost_ones() {
    let mut rig = rig();
    fill(&mut rig, 20);
    rig.advance_time(60_000);
    // A stream created from now on has records in the tier but is in no catalog.
    let catalogs = rig.disk.catalogs.clone();
    let group = target(SMALL).group;
    let name_in_group = |from: u32| {
        (from..).map(|n| format!("n{n}")).find(|name| target(name).group == group).expect("there are only two groups")
    };
    let lost = name_in_group(0);
    let new = name_in_group(1000);
    append(&mut rig, &lost, b"of a lost stream");
    fill(&mut rig, 20);
    let (disk, streams) = restored(&MemoryDisk { catalogs, ..rig.disk }, 0);
    assert!(streams.iter().all(|stream| stream.name != lost));
    let chunks = disk.tier.load_chunks(group).expect("intact");
    let mut rig = Rig::recover_with(tiered(), disk).expect("the restored log recovers").0;
    append(&mut rig, &new, b"new");
    let slot = rig.shard.groups.slot(group).expect("the group is on this shard");
    let id = rig.shard.groups[slot].find(model::BasinId(1), &new.as_str().try_into().expect("valid"));
    let id = id.expect("the stream was created");
    assert!(chunks.iter().flat_map(|(_, rows)| rows).all(|row| row.key.stream != id));
    let config = BasinConfig::default();
    let later = "later-basin".try_into().expect("valid");
    let Reply::Basin(created, _) =
        rig.request(Op::CreateBasin { basin: later, config, request_key: None, holder: Holder::ANONYMOUS })
    else {
        panic!("the basin was not created")
    };
    assert!(created.id.0 > 1 << 32, "groups may hold streams of unknown basins");
}

#[test]
#[ignore = "slow"]
fn tier_outage_does_not_fill_a_nearly_idle_log() {
    let mut rig = rig();
    rig.is_tier_down = true;
    for n in 0..40u64 {
        let reply = rig.request(Op::Append(append_op(SMALL, batch(&[&n.to_le_bytes()]))));
        assert!(matches!(reply, Reply::Appended(_)), "{n}: {reply:?}");
        rig.advance_time(10_000);
    }
    assert!(rig.shard.log.segments().current().is_some_and(|current| current.0 < 6), "{}", rig.shard.debug_state());
    rig.is_tier_down = false;
    rig.advance_time(60_000);
    assert_eq!(
        numbers(
            &mut Rig::recover_with(tiered(), restored(&rig.disk, 0).0).expect("the restored log recovers").0,
            SMALL,
            0
        )
        .len(),
        40
    );
}

#[test]
fn standard_stream_outside_a_class_shard_is_native() {
    let config = || ShardConfig { default_class: MeteredClass::Standard, ..tiered() };
    let mut rig = Rig::recover_with(config(), rig().disk).expect("intact").0;
    let spec = StreamSpec { config: ResolvedStreamConfig::for_claim(GroupId::STANDARD).into(), cipher: None };
    rig.request(Op::CreateStream { target: target("claimed"), spec, request_key: Some(7) });
    rig.is_tier_down = true;
    assert!(matches!(rig.append(SMALL, &[b"x"]), Reply::Appended(_)));
    assert_eq!(Rig::recover_with(config(), rig.disk).expect("intact").1.native_fallbacks_count, 1);
}

#[test]
fn busiest_stream_is_throttled_before_the_log_is_full() {
    let mut rig = rig();
    rig.is_tier_down = true;
    let large = [b'x'; 1_000_000];
    let write = |rig: &mut Rig| {
        let token = rig.send(Op::Append(append_op("bulk", batch(&[&large]))));
        rig.settle();
        match rig.replies.get(&token) {
            None => Some(token),
            Some(Reply::Appended(_)) => None,
            other => panic!("{other:?}"),
        }
    };
    let throttled = std::iter::repeat_with(|| write(&mut rig)).flatten().next().expect("the log is not full yet");
    assert!(
        matches!(rig.request(Op::Append(append_op(SMALL, batch(&[b"x"])))), Reply::Appended(_)),
        "a quiet stream is not throttled"
    );
    rig.advance_time(2_100);
    assert!(matches!(rig.replies.remove(&throttled), Some(Reply::Appended(_))), "{}", rig.shard.debug_state());
    let throttled: Vec<_> = (0..2).filter_map(|_| write(&mut rig)).collect();
    assert!(!throttled.is_empty() && !rig.shard.is_idle());
    rig.is_tier_down = false;
    rig.advance_time(1_100);
    let are_acked = throttled.iter().all(|token| matches!(rig.replies.get(token), Some(Reply::Appended(_))));
    assert!(are_acked, "the tier keeps up again: {}", rig.shard.debug_state());
    assert_eq!(write(&mut rig), None);
}

#[test]
#[ignore = "very slow"]
fn corruption_before_upload_loses_only_the_corrupt_record() {
    let large = [&3u64.to_le_bytes()[..], &[b'x'; 16]].concat();
    // Cover a record with its own index row, and records that share a row with others.
    for (body, corrupt_seq_num) in [(&large[..], 13), (b"little 4", 4), (b"little 0", 0), (b"little 9", 9)] {
        corrupt_and_check(body, corrupt_seq_num);
    }
}

fn corrupt_and_check(body: &[u8], corrupt_seq_num: u64) {
    let mut rig = rig();
    rig.is_tier_down = true;
    for n in 0..10 {
        let body = format!("little {n}");
        assert!(matches!(rig.append("bulk", &[body.as_bytes()]), Reply::Appended(_)));
    }
    fill(&mut rig, 20);
    let (segment, at) = find_body(&rig.disk, body);
    rig.disk.segments.get_mut(&segment).expect("the segment exists")[at] ^= 1;
    rig.is_tier_down = false;
    rig.advance_time(60_000);
    assert_eq!(rig.shard.stats().tier_pending_upload_bytes, 0, "the upload continues after the corrupt record");
    fill(&mut rig, 80);
    assert!(!rig.shard.log.segments().evicted().is_empty(), "{}", rig.shard.debug_state());
    assert_eq!(rig.shard.stats().tier_lost_rows_total, 1);
    assert_only_lost(&mut rig, corrupt_seq_num);
    let mut other = Rig::recover_with(tiered(), restored(&rig.disk, 0).0).expect("the restored log recovers").0;
    assert_only_lost(&mut other, corrupt_seq_num);
}

/// Asserts that every record except this one is readable, and that reading this one reports corruption.
fn assert_only_lost(rig: &mut Rig, corrupt_seq_num: u64) {
    for from in (0..40).filter(|from| *from != corrupt_seq_num) {
        let Reply::Read(read) = rig.read("bulk", ReadStart::SeqNum(from)) else {
            panic!("record {from} is not readable")
        };
        assert_eq!(records_of(&read)[0].0.seq_num, from);
    }
    let lost = rig.read("bulk", ReadStart::SeqNum(corrupt_seq_num));
    assert!(matches!(lost, Reply::Failed(Failure::Corrupt(_))), "{lost:?}");
}

#[test]
#[ignore = "slow"]
fn mostly_dead_chunk_is_rewritten() {
    let mut rig = rig();
    let small = (0..).map(|n| format!("k{n}")).find(|name| target(name).group == target("bulk").group);
    let small = small.expect("there are two groups");
    for n in 0..40u64 {
        let large = [&n.to_le_bytes()[..], &[b'x'; 1_000_000]].concat();
        for (stream, body) in [("bulk", &large[..]), (&small[..], &n.to_le_bytes())] {
            assert!(matches!(rig.request(Op::Append(append_op(stream, batch(&[body])))), Reply::Appended(_)));
        }
        rig.advance_time(100);
    }
    assert!(matches!(
        rig.request(Op::Append(append_op("bulk", command("trim", &39u64.to_be_bytes())))),
        Reply::Appended(_)
    ));
    rig.advance_time(3_600_000);
    let bytes: usize = rig.disk.tier.objects().map(|(.., object)| object.len()).sum();
    assert!(bytes < 10_000_000, "{bytes} bytes remain for 1 MB and some short records");
    rig = Rig::recover_with(tiered(), rig.disk).expect("intact").0;
    assert_eq!(numbers(&mut rig, &small, 0), (0..40).collect::<Vec<_>>());
}

#[test]
#[ignore = "slow"]
fn indivisible_frames_are_read_whole_from_the_tier_and_after_a_restore() {
    let mut rig = indivisible::rig_with_frames(tiered());
    for _ in 0..10 {
        rig.fill_segment();
        rig.advance_time(60_000);
    }
    indivisible::assert_readable(&mut rig);
    assert!(rig.shard.cx.stats.tier_reads_total > 0);
    let (disk, _) = restored(&rig.disk, 0);
    indivisible::assert_readable(&mut Rig::recover_with(tiered(), disk).expect("the restored log recovers").0);
}
