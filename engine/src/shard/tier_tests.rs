//! Tests of tiered storage: upload, eviction, reads from the tier, write-through and restore.

use model::config::{BasinConfig, MeteredClass, Patch, StreamReconfiguration};
use model::{Failure, GroupId, Position, StreamConfig, Unavailable};
use tiering::Chunk;

use crate::event::{Event, Op, Read, ReadLimits, ReadStart, Reply, StorageOf};
use crate::read::whole::frames_between;
use crate::shard::rig::{Disk, Rig, append_op, basin, batch, command, config, find_body, records_of, target};
use crate::shard::{RestoredStream, ShardConfig, TieredGroup, noted_basins, restore};

/// A stream in a different group from `bulk`.
const SMALL: &str = "s";

fn tiered() -> ShardConfig {
    ShardConfig { has_tier: true, cache_bytes_max: 0, ..config() }
}

fn rig() -> Rig {
    assert_ne!(target(SMALL).group, target("bulk").group);
    let mut rig = Rig::recover_with(tiered(), Disk::default()).expect("an empty log").0;
    rig.ask(Op::CreateBasin { basin: basin(), config: BasinConfig::default(), request_key: None });
    rig
}

/// Appends `count` records of 1 MB to one stream, each followed by a short record to another. The log holds about 50 of
/// them.
fn fill(rig: &mut Rig, count: u64) {
    for n in 0..count {
        let large = [&n.to_le_bytes()[..], &[b'x'; 1_000_000]].concat();
        for (stream, body) in [("bulk", &large[..]), (SMALL, &n.to_le_bytes())] {
            let reply = rig.ask(Op::Append(append_op(stream, batch(&[body]))));
            assert!(matches!(reply, Reply::Appended(_)), "{n}: {reply:?}");
        }
        rig.pass(100);
    }
}

fn numbers(rig: &mut Rig, stream: &str, from: u64) -> Vec<u64> {
    let records = rig.read_all(stream, from);
    assert!(records.iter().zip(from..).all(|((position, _), n)| position.seq_num == n), "numbers are dense");
    records.iter().map(|(_, body)| u64::from_le_bytes(body[..8].try_into().expect("long enough"))).collect()
}

fn stored(rig: &mut Rig, stream: &str) -> u64 {
    match rig.ask(Op::MeterStorage(StorageOf::Stream(target(stream)))) {
        Reply::Stored(stored) => stored.iter().map(|(_, bytes)| bytes).sum(),
        other => panic!("{other:?}"),
    }
}

/// Restores a disk from the tier alone, treating the chunks in `missing_chunks` as lost.
fn restored_without(gone: &[Chunk], lost: &Disk, skipped: u32) -> (Disk, Vec<RestoredStream>) {
    let of_group = |id: GroupId| {
        let catalog = lost.catalogs.get(&id).map(|catalog| catalog.clone().into());
        let notes = lost.notes.get(&id).cloned().unwrap_or_default();
        let chunks = lost.tier.chunks_of(id).expect("intact").into_iter();
        let (missing, chunks): (Vec<_>, Vec<_>) = chunks.partition(|(chunk, _)| gone.contains(chunk));
        let missing = missing.into_iter().map(|(chunk, _)| chunk).collect();
        let term_max = lost.tier.names_of(id).map(|chunk| chunk.term).max().unwrap_or(0);
        TieredGroup { id, catalog, catalog_age: None, notes, chunks, missing, corrupt: Vec::new(), term_max }
    };
    let groups: Vec<_> = (0..=2).map(GroupId).map(of_group).collect();
    let basins = noted_basins(&groups).expect("the notes are intact");
    let (log, streams) = restore(&tiered(), groups, &basins, skipped).expect("the restore succeeds");
    let segments = log.segments.iter().map(|(segment, begins)| {
        let mut bytes = vec![0; usize::try_from(config().segment_bytes).expect("small")];
        bytes[..begins.len()].copy_from_slice(begins);
        (*segment, bytes)
    });
    let disk = Disk {
        segments: segments.collect(),
        checkpoint: Some(log.checkpoint.to_vec()),
        second_checkpoint: Some(log.checkpoint.to_vec()),
        list: Some(log.tables),
        tables: log.table.into_iter().collect(),
        ..lost.clone()
    };
    (disk, streams)
}

fn restored(lost: &Disk, skipped: u32) -> (Disk, Vec<RestoredStream>) {
    restored_without(&[], lost, skipped)
}

#[test]
fn what_was_in_a_chunk_that_is_lost_is_told_of_and_all_else_is_restored() {
    let mut rig = rig();
    fill(&mut rig, 200);
    rig.pass(60_000);
    let groups = [GroupId(1), GroupId(2)];
    let whole = restored(&rig.disk, 0).1;
    assert!(whole.iter().all(|stream| stream.lost == 0));
    for group in groups {
        for (chunk, rows) in rig.disk.tier.chunks_of(group).expect("intact") {
            let mut disk = rig.disk.clone();
            let (damaged, streams) = restored_without(&[chunk], &disk, 0);
            disk.tier.delete(group, chunk.id);
            let mut back = Rig::recover_with(tiered(), Disk { tier: disk.tier, ..damaged }).expect("the restored log recovers").0;
            let mut gone = 0;
            for (stream, was) in streams.iter().zip(&whole) {
                let is_lost = |seq_num: &u64| match back.read(&stream.name, ReadStart::SeqNum(*seq_num)) {
                    Reply::Read(reply) => records_of(&reply)[0].0.seq_num != *seq_num,
                    Reply::Failed(Failure::Corrupt(_)) => true,
                    other => panic!("{other:?}"),
                };
                assert_eq!((0..stream.tail.seq_num).filter(is_lost).count() as u64, stream.lost);
                gone += stream.lost + was.tail.seq_num - stream.tail.seq_num;
            }
            assert_eq!(gone, rows.iter().map(|row| u64::from(row.records_count)).sum::<u64>(), "{streams:?}");
        }
    }
}

#[test]
fn a_log_takes_more_than_it_holds_and_gives_it_back() {
    let mut rig = rig();
    fill(&mut rig, 200);
    assert!(!rig.shard.space.elsewhere().is_empty(), "{}", rig.shard.doing());
    for _ in 0..2 {
        assert_eq!(numbers(&mut rig, SMALL, 0), (0..200).collect::<Vec<_>>());
        assert_eq!(numbers(&mut rig, "bulk", 0), (0..200).collect::<Vec<_>>());
        rig = Rig::recover_with(tiered(), rig.disk).expect("intact").0;
    }
    let refusal = Rig::recover(rig.disk).err().expect("records are in the tier only");
    assert!(refusal.text.contains("--tier"), "{refusal}");
}

#[test]
fn a_log_starts_without_its_tier_once_nothing_there_is_needed() {
    let mut rig = rig();
    fill(&mut rig, 100);
    // A log that is low on space would evict the trim records too.
    let roomy = ShardConfig { segments_max: 32, ..tiered() };
    rig = Rig::recover_with(roomy.clone(), rig.disk).expect("intact").0;
    for stream in ["bulk", SMALL] {
        // The read starts a trim grace period of a few seconds.
        assert_eq!(numbers(&mut rig, stream, 0).len(), 100);
        let trim = append_op(stream, command("trim", &100_u64.to_be_bytes()));
        assert!(matches!(rig.ask(Op::Append(trim)), Reply::Appended(_)));
    }
    assert!(rig.shard.stats().tier_only_bytes > 0);
    rig.pass(15_000);
    assert_eq!(rig.shard.stats().tier_only_bytes, 0, "{}", rig.shard.doing());
    rig.step(Event::Drain);
    rig.settle();
    let mut rig = Rig::recover_with(ShardConfig { has_tier: false, ..roomy }, rig.disk).expect("the log needs no tier").0;
    assert_eq!(rig.read_all(SMALL, 100).len(), 1);
}

#[test]
fn streams_that_lie_among_each_other_cost_one_pass_over_the_log_for_each_group() {
    let mut rig = rig();
    for n in 0..2000_u64 {
        assert!(matches!(rig.append(&format!("s{}", n % 20), &[&(n / 20).to_le_bytes()]), Reply::Appended(_)));
    }
    rig.pass(6000);
    let stats = rig.shard.stats();
    assert!(stats.tier_waiting_bytes == 0 && rig.cut_bytes < 3 * stats.extent_bytes_total, "{}", rig.cut_bytes);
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
    rig.pass(6000);
    let streams_of = |(chunk, _): &(Chunk, _)| {
        let (slices, _) = rig.disk.tier.streams_of((group, chunk), None, 10).expect("the chunk is intact");
        slices.iter().map(|slice| slice.end_seq_num - slice.first_seq_num).collect::<Vec<_>>()
    };
    let chunks: Vec<_> = rig.disk.tier.chunks_of(group).expect("the chunks are intact").iter().map(streams_of).collect();
    assert_eq!(chunks, [vec![1, 1], vec![7], vec![5], vec![1, 1]]);
}

#[test]
fn a_log_of_before_there_was_a_tier_goes_there_though_segments_are_gone() {
    let mut rig = Rig::recover_with(ShardConfig { has_tier: false, ..tiered() }, Disk::default()).expect("empty").0;
    rig.ask(Op::CreateBasin { basin: basin(), config: BasinConfig::default(), request_key: None });
    let mut tail = 0_u64;
    while rig.disk.segments.keys().zip(1..).all(|(segment, number)| segment.0 == number) {
        fill(&mut rig, 20);
        tail += 20;
        assert!(matches!(
            rig.ask(Op::Append(append_op("bulk", command("trim", &tail.to_be_bytes())))),
            Reply::Appended(_)
        ));
        tail += 1;
        rig.pass(60_000);
    }
    let mut rig = Rig::recover_with(tiered(), rig.disk).expect("intact").0;
    fill(&mut rig, 100);
    assert!(!rig.shard.space.elsewhere().is_empty(), "{}", rig.shard.doing());
    assert_eq!(rig.read_all("bulk", tail).len(), 100);
}

#[test]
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
fn what_a_trim_takes_from_the_tier_is_stored_no_more() {
    let mut rig = rig();
    fill(&mut rig, 120);
    rig.pass(300_000);
    let before = stored(&mut rig, "bulk");
    assert!((120_000_000..121_000_000).contains(&before), "{before}");
    let trim = command("trim", &100u64.to_be_bytes());
    assert!(matches!(rig.ask(Op::Append(append_op("bulk", trim))), Reply::Appended(_)));
    rig.pass(300_000);
    let after = stored(&mut rig, "bulk");
    assert!((20_000_000..22_000_000).contains(&after), "{after}");
    assert_eq!(rig.read_all("bulk", 100).len(), 21);
    let bytes: usize = rig.disk.tier.objects().map(|(.., object)| object.len()).sum();
    assert!(bytes < 30_000_000, "{bytes} bytes remain of 120 MB");
    assert_eq!(numbers(&mut rig, SMALL, 0).len(), 120);
}

#[test]
fn a_lost_log_is_made_again_from_the_tier() {
    let mut rig = rig();
    fill(&mut rig, 120);
    rig.pass(60_000);
    let (disk, streams) = restored(&rig.disk, 0);
    assert!(streams.iter().all(|stream| stream.tail.seq_num == 120 && stream.was == 120), "{streams:?}");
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
fn a_restored_log_gives_no_number_again_that_a_client_may_know() {
    let mut rig = rig();
    fill(&mut rig, 120);
    let trimmed = rig.append("trimmed", &[b"x"]);
    assert!(matches!(trimmed, Reply::Appended(_)), "{trimmed:?}");
    rig.ask(Op::Append(append_op("trimmed", command("trim", &2u64.to_be_bytes()))));
    rig.pass(60_000);
    let (disk, streams) = restored(&rig.disk, 1000);
    assert_eq!(streams.iter().map(|stream| stream.tail.seq_num).sum::<u64>(), 242);
    let mut rig = Rig::recover_with(tiered(), disk).expect("the restored log recovers").0;
    for (stream, first) in [(SMALL, 1120), ("bulk", 1120), ("trimmed", 1002)] {
        let Reply::Appended(appended) = rig.append(stream, &[b"12345678"]) else { panic!("the append failed") };
        assert_eq!(appended.start.seq_num, first);
    }
    // A snapshot read returns the gap as a frame without records.
    let limits = ReadLimits { batches: 4, by_age: true, ..ReadLimits::default() };
    let (target, create, start) = (target(SMALL), None, ReadStart::SeqNum(700));
    let whose = target.group;
    let read = Read { target, create, start, clamp: false, may_follow: false, goes_on: false, limits };
    let Reply::Read(read) = rig.ask(Op::Read(read)) else { panic!("the read failed") };
    let end = Position { seq_num: read.next_seq_num, ..read.tail };
    let frames = frames_between((whose, read.stream), &read.batches, (700, end)).expect("the frames decode");
    let frames =
        frames.iter().map(|(frame, runs)| (frame.first_seq_num, frame.end_seq_num(), frame.is_gap(), runs.len()));
    assert_eq!(frames.collect::<Vec<_>>(), [(700, 1120, true, 0), (1120, 1121, false, 1)]);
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

fn standard() -> ShardConfig {
    ShardConfig { default_class: MeteredClass::Standard, cache_bytes_max: 1 << 20, ..tiered() }
}

/// Appends a record and advances time until its reply arrives.
fn append(rig: &mut Rig, stream: &str, body: &[u8]) -> Reply {
    ask_and_wait(rig, Op::Append(append_op(stream, batch(&[body]))))
}

fn ask_and_wait(rig: &mut Rig, op: Op) -> Reply {
    let token = rig.send(op);
    for _ in 0..2000 {
        rig.settle();
        if let Some(reply) = rig.replies.remove(&token) {
            return reply;
        }
        rig.pass(10);
    }
    panic!("no reply arrived: {}", rig.shard.doing())
}

#[test]
fn a_stream_whose_class_changes_waits_for_what_it_had_and_no_longer() {
    let mut rig = Rig::recover_with(standard(), Disk::default()).expect("an empty log").0;
    rig.ask(Op::CreateBasin { basin: basin(), config: BasinConfig::default(), request_key: None });
    for round in 0..60 {
        for (stream, class) in [(SMALL, "native"), ("bulk", "native"), (SMALL, "standard"), ("bulk", "standard")] {
            let change = StreamReconfiguration { storage_class: Patch::Set(class.into()), ..Default::default() };
            let reply = match round {
                0 => append(&mut rig, stream, b"x"),
                _ => ask_and_wait(
                    &mut rig,
                    Op::ReconfigureStream { target: target(stream), change, defaults: StreamConfig::default() },
                ),
            };
            assert!(
                !matches!(reply, Reply::Failed(_)),
                "round {round} {stream} {class}: {reply:?} {}",
                rig.shard.doing()
            );
        }
    }
}

#[test]
fn what_standard_streams_were_answered_for_outlives_all_disks() {
    let mut rig = Rig::recover_with(standard(), Disk::default()).expect("an empty log").0;
    rig.ask(Op::CreateBasin { basin: basin(), config: BasinConfig::default(), request_key: None });
    let mut count = 0;
    for life in 0..4u64 {
        for _ in 0..20 {
            for stream in [SMALL, "bulk"] {
                let reply = append(&mut rig, stream, &u64::to_le_bytes(count));
                assert!(matches!(reply, Reply::Appended(_)), "run {life}: {reply:?}");
            }
            count += 1;
            let (disk, _) = restored(&rig.disk, 0);
            let mut other = Rig::recover_with(standard(), disk).expect("the restored log recovers").0;
            for stream in [SMALL, "bulk"] {
                assert_eq!(numbers(&mut other, stream, 0), (0..count).collect::<Vec<_>>(), "run {life}");
            }
        }
        // Alternate between losing the log and an ordinary restart.
        let disk = if life % 2 == 0 { restored(&rig.disk, 0).0 } else { rig.disk };
        rig = Rig::recover_with(standard(), disk).expect("intact").0;
    }
    rig.disk.confirmed_term = u64::MAX;
    // The bucket is listed once an hour.
    rig.pass(4_000_000);
    let objects = rig.disk.tier.objects().count();
    assert!(objects < 30, "{objects} objects remain, but write-through objects should be deleted once their segment is uploaded");
}

/// The metadata catalog is written only periodically, so a basin's streams may reach the tier first.
#[test]
fn a_basin_that_was_only_noted_is_restored_and_one_that_was_deleted_since_is_not() {
    let mut rig = Rig::recover_with(standard(), Disk::default()).expect("an empty log").0;
    let basins = |rig: &Rig| {
        let (disk, _) = restored(&rig.disk, 0);
        let back = Rig::recover_with(standard(), disk).expect("the restored log recovers").0;
        let all = back.shard.state.groups.iter().flat_map(|group| group.agreed.metadata.iter());
        all.map(|basin| (basin.info.id.0, basin.info.name.clone())).collect::<Vec<_>>()
    };
    for id in 1..4 {
        let made = rig.ask(Op::CreateBasin { basin: basin(), config: BasinConfig::default(), request_key: None });
        assert!(matches!(made, Reply::Basin(..)), "{made:?}");
        let mut append = append_op(SMALL, batch(&[b"x"]));
        append.target.basin_id = model::BasinId(id);
        assert!(matches!(ask_and_wait(&mut rig, Op::Append(append)), Reply::Appended(_)));
        assert_eq!(basins(&rig), [(id, basin())], "just created");
        rig.pass(200_000);
        assert_eq!(basins(&rig), [(id, basin())]);
        rig.ask(Op::DeleteBasin { basin: basin() });
        // The latest catalog still has the second basin when the third is created.
        rig.pass(if id == 2 { 200 } else { 200_000 });
        assert!(id == 2 || basins(&rig).is_empty());
    }
}

#[test]
fn what_is_made_after_a_restore_is_never_taken_for_what_was_lost() {
    let mut rig = rig();
    fill(&mut rig, 20);
    rig.pass(60_000);
    // A stream created from now on has records in the tier but is in no catalog.
    let (catalogs, group) = (rig.disk.catalogs.clone(), target(SMALL).group);
    let alike =
        |from: u32| (from..).map(|n| format!("n{n}")).find(|name| target(name).group == group).expect("there are only two groups");
    let (lost, new) = (alike(0), alike(1000));
    append(&mut rig, &lost, b"of a lost stream");
    fill(&mut rig, 20);
    let (disk, streams) = restored(&Disk { catalogs, ..rig.disk }, 0);
    assert!(streams.iter().all(|stream| stream.name != lost));
    let chunks = disk.tier.chunks_of(group).expect("intact");
    let mut rig = Rig::recover_with(tiered(), disk).expect("the restored log recovers").0;
    append(&mut rig, &new, b"new");
    let at = rig.shard.state.group(group).expect("the group is on this shard");
    let id = rig.shard.state.groups[at].find(model::BasinId(1), &new.as_str().try_into().expect("valid"));
    let id = id.expect("the stream was created");
    assert!(chunks.iter().flat_map(|(_, rows)| rows).all(|row| row.key.stream != id));
    let config = BasinConfig::default();
    let later = "later-basin".try_into().expect("valid");
    let Reply::Basin(made, _) = rig.ask(Op::CreateBasin { basin: later, config, request_key: None }) else {
        panic!("the basin was not created")
    };
    assert!(made.id.0 > 1 << 32, "groups may hold streams of unknown basins");
}

#[test]
fn a_tier_that_is_away_takes_no_room_from_a_log_that_is_hardly_written_to() {
    let mut rig = rig();
    rig.tier_is_away = true;
    for n in 0..40u64 {
        let reply = rig.ask(Op::Append(append_op(SMALL, batch(&[&n.to_le_bytes()]))));
        assert!(matches!(reply, Reply::Appended(_)), "{n}: {reply:?}");
        rig.pass(10_000);
    }
    assert!(rig.shard.space.current().is_some_and(|current| current.0 < 6), "{}", rig.shard.doing());
    rig.tier_is_away = false;
    rig.pass(60_000);
    assert_eq!(
        numbers(&mut Rig::recover_with(tiered(), restored(&rig.disk, 0).0).expect("the restored log recovers").0, SMALL, 0).len(),
        40
    );
}

#[test]
fn who_waits_for_a_tier_that_is_away_is_told_so() {
    let mut rig = Rig::recover_with(standard(), Disk::default()).expect("an empty log").0;
    rig.ask(Op::CreateBasin { basin: basin(), config: BasinConfig::default(), request_key: None });
    assert!(matches!(append(&mut rig, SMALL, b"before"), Reply::Appended(_)));
    rig.tier_is_away = true;
    let unheard = append(&mut rig, SMALL, b"may be there");
    assert!(matches!(unheard, Reply::Failed(Failure::Unavailable(Unavailable::TierLate))), "{unheard:?}");
    let waits = rig.send(Op::Append(append_op(SMALL, batch(&[b"waits"]))));
    rig.pass(100);
    let turned_away = append(&mut rig, SMALL, b"not taken");
    assert!(matches!(turned_away, Reply::Failed(Failure::Unavailable(Unavailable::TierBehind))), "{turned_away:?}");
    rig.tier_is_away = false;
    rig.pass(3_000);
    assert!(matches!(rig.replies.remove(&waits), Some(Reply::Appended(_))), "{}", rig.shard.doing());
    assert!(matches!(append(&mut rig, SMALL, b"after"), Reply::Appended(_)));
    let mut other = Rig::recover_with(standard(), restored(&rig.disk, 0).0).expect("the restored log recovers").0;
    assert_eq!(other.read_all(SMALL, 0).len(), 4);
}

#[test]
fn who_writes_most_is_slowed_before_the_log_is_full() {
    let mut rig = rig();
    rig.tier_is_away = true;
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
    let slowed = std::iter::repeat_with(|| write(&mut rig)).flatten().next().expect("the log is not full yet");
    assert!(matches!(rig.ask(Op::Append(append_op(SMALL, batch(&[b"x"])))), Reply::Appended(_)), "a quiet stream is not throttled");
    rig.pass(2_100);
    assert!(matches!(rig.replies.remove(&slowed), Some(Reply::Appended(_))), "{}", rig.shard.doing());
    let slowed: Vec<_> = (0..2).filter_map(|_| write(&mut rig)).collect();
    assert!(!slowed.is_empty() && !rig.shard.is_idle());
    rig.tier_is_away = false;
    rig.pass(1_100);
    let answered = slowed.iter().all(|token| matches!(rig.replies.get(token), Some(Reply::Appended(_))));
    assert!(answered, "the tier keeps up again: {}", rig.shard.doing());
    assert_eq!(write(&mut rig), None);
}

#[test]
fn what_is_damaged_before_it_is_stored_costs_nothing_else() {
    let large = [&3u64.to_le_bytes()[..], &[b'x'; 16]].concat();
    // Cover a record with its own index row, and records that share a row with others.
    for (body, damaged) in [(&large[..], 13), (b"little 4", 4), (b"little 0", 0), (b"little 9", 9)] {
        lose(body, damaged);
    }
}

fn lose(body: &[u8], damaged: u64) {
    let mut rig = rig();
    rig.tier_is_away = true;
    for n in 0..10 {
        let body = format!("little {n}");
        assert!(matches!(rig.append("bulk", &[body.as_bytes()]), Reply::Appended(_)));
    }
    fill(&mut rig, 20);
    let (segment, at) = find_body(&rig.disk, body);
    rig.disk.segments.get_mut(&segment).expect("the segment exists")[at] ^= 1;
    rig.tier_is_away = false;
    rig.pass(60_000);
    assert_eq!(rig.shard.stats().tier_lost_rows_total, 0, "the row is not given up while the log has space");
    fill(&mut rig, 80);
    assert!(!rig.shard.space.elsewhere().is_empty(), "{}", rig.shard.doing());
    assert_eq!(rig.shard.stats().tier_lost_rows_total, 1);
    assert_only_lost(&mut rig, damaged);
    let mut other = Rig::recover_with(tiered(), restored(&rig.disk, 0).0).expect("the restored log recovers").0;
    assert_only_lost(&mut other, damaged);
}

/// Asserts that every record except this one is readable, and that reading this one reports corruption.
fn assert_only_lost(rig: &mut Rig, damaged: u64) {
    for from in (0..40).filter(|from| *from != damaged) {
        let Reply::Read(read) = rig.read("bulk", ReadStart::SeqNum(from)) else { panic!("record {from} is not readable") };
        assert_eq!(records_of(&read)[0].0.seq_num, from);
    }
    let lost = rig.read("bulk", ReadStart::SeqNum(damaged));
    assert!(matches!(lost, Reply::Failed(Failure::Corrupt(_))), "{lost:?}");
}

#[test]
fn a_chunk_of_which_little_is_needed_is_written_again() {
    let mut rig = rig();
    let small = (0..).map(|n| format!("k{n}")).find(|name| target(name).group == target("bulk").group);
    let small = small.expect("there are two groups");
    for n in 0..40u64 {
        let large = [&n.to_le_bytes()[..], &[b'x'; 1_000_000]].concat();
        for (stream, body) in [("bulk", &large[..]), (&small[..], &n.to_le_bytes())] {
            assert!(matches!(rig.ask(Op::Append(append_op(stream, batch(&[body])))), Reply::Appended(_)));
        }
        rig.pass(100);
    }
    assert!(matches!(
        rig.ask(Op::Append(append_op("bulk", command("trim", &39u64.to_be_bytes())))),
        Reply::Appended(_)
    ));
    rig.pass(3_600_000);
    let bytes: usize = rig.disk.tier.objects().map(|(.., object)| object.len()).sum();
    assert!(bytes < 10_000_000, "{bytes} bytes remain for 1 MB and some short records");
    rig = Rig::recover_with(tiered(), rig.disk).expect("intact").0;
    assert_eq!(numbers(&mut rig, &small, 0), (0..40).collect::<Vec<_>>());
}

#[test]
fn an_outage_of_the_tier_takes_no_memory_however_long_it_is() {
    let mut rig = Rig::recover_with(standard(), Disk::default()).expect("an empty log").0;
    rig.ask(Op::CreateBasin { basin: basin(), config: BasinConfig::default(), request_key: None });
    rig.tier_is_away = true;
    for n in 0..20u64 {
        for _ in 0..3 {
            rig.send(Op::Append(append_op("bulk", batch(&[&[b'x'; 500_000]]))));
        }
        rig.settle();
        rig.pass(11_000);
        assert!(rig.shard.tier.answers.bytes() < 4_000_000, "{n}");
    }
    rig.tier_is_away = false;
    rig.pass(60_000);
    assert!(matches!(append(&mut rig, "bulk", b"after"), Reply::Appended(_)));
    assert_eq!(rig.shard.tier.answers.bytes(), 0, "no frames are buffered any more");
}
