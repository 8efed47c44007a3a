//! Idempotent appends: retries, conflicts, eviction, and the survival of the writers' state.

use model::placement::Placement;
use model::writer::{AppendWriter, WriterTag};
use model::{Batch, Failure, GroupId, Holder, Rejected, Routes, Unavailable};

use super::tier::{request_and_wait, restored, rig, tiered};
use super::{appended, rejected};
use crate::event::{Append, AppendIdentity, Event, Op, Read, ReadLimits, ReadStart, Reply, SessionId, Target};
use crate::shard::ShardConfig;
use crate::shard::test_harness::{MemoryDisk, Rig, append_op, batch, command, config, target};

const MINUTE_MS: u64 = 60_000;

fn identity_of(writer: AppendWriter) -> Option<Box<AppendIdentity>> {
    AppendIdentity { writer: Some(writer), ..AppendIdentity::default() }.boxed()
}

/// Returns a batch of writer 7 for the stream `s`, whose tail was 1 when the writer started.
fn tagged(batch: Batch, batch_num: u32, unacknowledged: u32) -> Append {
    let tag = WriterTag::new(7, batch_num, unacknowledged, batch.fingerprint()).expect("valid");
    Append { identity: identity_of(AppendWriter { tag, known_tail: 1 }), ..Append::new(target("s"), batch) }
}

/// Returns a batch of one record. No earlier batch has been acknowledged.
pub(super) fn numbered(batch_num: u32) -> Append {
    tagged(batch(&[&batch_num.to_le_bytes()]), batch_num, batch_num)
}

fn with_known_tail(mut append: Append, known_tail: u64) -> Append {
    append.identity = identity_of(AppendWriter { known_tail, ..*append.writer().expect("the append is idempotent") });
    append
}

/// Creates the stream `s` with one record.
fn with_stream(mut rig: Rig) -> Rig {
    appended(rig.append("s", &[b"first"]));
    rig
}

fn start(rig: &mut Rig, append: Append) -> u64 {
    appended(request_and_wait(rig, Op::Append(append))).start.seq_num
}

fn rejection(rig: &mut Rig, append: Append) -> Rejected {
    rejected(rig.request(Op::Append(append)))
}

pub(super) const fn is_early(reply: &Reply) -> bool {
    matches!(reply, Reply::Failed(Failure::Unavailable(Unavailable::EarlyBatch)))
}

#[test]
fn a_batch_that_overtakes_an_unacknowledged_one_can_be_retried() {
    let mut rig = with_stream(Rig::new());
    let tokens = [1, 0, 2].map(|batch_num| rig.send(Op::Append(numbered(batch_num))));
    rig.settle();
    assert_eq!(tokens.map(|token| is_early(&rig.replies[&token])), [true, false, true]);
    assert!(is_early(&rig.request(Op::Append(numbered(2)))));
    assert_eq!([1, 2].map(|batch_num| start(&mut rig, numbered(batch_num))), [2, 3]);
}

#[test]
fn a_retry_returns_the_original_positions_although_its_conditions_no_longer_hold() {
    let mut rig = with_stream(Rig::new());
    let match_seq_num = Some(1);
    let fencing_token = Some(model::FencingToken::empty());
    let append = Append { match_seq_num, fencing_token, ..tagged(batch(&[b"a", b"b"]), 0, 0) };
    let original = appended(rig.request(Op::Append(append.clone())));
    rig.advance_time(1000);
    assert_eq!(start(&mut rig, tagged(command("fence", b"other"), 1, 1)), 3);
    let retry = appended(rig.request(Op::Append(append)));
    assert_eq!((retry.start, retry.end), (original.start, original.end));
    let mut rig = Rig::recover(rig.disk).expect("intact").0;
    assert!(matches!(rejected(rig.append_if("s", None, Some(""))), Rejected::FencingTokenMismatch(_)));
    assert_eq!(rig.read_all("s", 0).len(), 4);
}

#[test]
fn a_retry_of_a_pending_batch_is_acknowledged_only_when_that_batch_is_durable() {
    let mut rig = with_stream(Rig::new());
    let tokens = [0, 1, 0, 2].map(|batch_num| rig.send(Op::Append(numbered(batch_num))));
    rig.step(Event::BurstEnd);
    assert!(tokens.iter().all(|token| !rig.replies.contains_key(token)));
    rig.settle();
    assert_eq!(tokens.map(|token| appended(rig.replies.remove(&token).expect("a reply")).start.seq_num), [1, 2, 1, 3]);
}

#[test]
fn a_batch_that_neither_continues_nor_repeats_its_writer_is_a_conflict() {
    let mut rig = with_stream(Rig::new());
    let record = || batch(&[b"x"]);
    assert!(matches!(rejection(&mut rig, tagged(record(), 2, 1)), Rejected::WriterConflict(_)));
    assert_eq!([0, 1].map(|batch_num| start(&mut rig, tagged(record(), batch_num, 0))), [1, 2]);
    for (append, reason) in [
        (tagged(batch(&[b"y"]), 1, 0), "other records"),
        (tagged(record(), 0, 0), "acknowledged"),
        (tagged(record(), 3, 0), "skips"),
        (tagged(record(), 4, 1), "skips"),
        (Append { session: Some(SessionId { worker: 0, number: 1 }), ..tagged(record(), 3, 1) }, "skips"),
    ] {
        assert!(matches!(rejection(&mut rig, append), Rejected::WriterConflict(text) if text.contains(reason)));
    }
    assert_eq!(rig.read_all("s", 0).len(), 3);
}

#[test]
fn an_append_by_generation_reaches_only_that_stream() {
    let mut rig = Rig::new();
    let generation = crate::stream::table::generation_of(appended(rig.append("s", &[b"first"])).stream);
    let to = |name, generation| Append { target: target(name).with_generation(generation), ..numbered(0) };
    for append in [to("s", generation + 1), to("missing", generation)] {
        assert!(matches!(rejection(&mut rig, append), Rejected::StreamNotFound(..)));
    }
    assert_eq!([0, 1].map(|_| start(&mut rig, to("s", generation))), [1, 1]);
}

#[test]
fn a_session_continues_after_a_retry_and_ends_at_a_conflict() {
    let mut rig = with_stream(Rig::new());
    start(&mut rig, numbered(0));
    let session = Some(SessionId { worker: 0, number: 1 });
    let replies = [0, 1, 3, 2].map(|batch_num| rig.request(Op::Append(Append { session, ..numbered(batch_num) })));
    assert_eq!(replies.map(|reply| matches!(reply, Reply::Appended(_))), [true, true, false, false]);
}

#[test]
fn writers_survive_replay_and_checkpoints() {
    let mut rig = with_stream(Rig::new());
    for batch_num in 0..2 {
        assert_eq!(start(&mut rig, numbered(batch_num)), u64::from(batch_num) + 1);
        while batch_num == 1 && rig.disk.checkpoint.is_none() {
            rig.fill_segment();
        }
        rig = Rig::recover(rig.disk).expect("intact").0;
        assert_eq!(start(&mut rig, numbered(0)), 1);
    }
    assert_eq!(rig.read_all("s", 0).len(), 3);
}

#[test]
fn after_an_eviction_a_retry_has_an_unknown_outcome_and_the_writer_continues() {
    let mut rig = with_stream(Rig::new());
    start(&mut rig, numbered(0));
    rig.advance_time(14 * MINUTE_MS);
    assert_eq!((start(&mut rig, numbered(0)), rig.shard.stats().writers_count), (1, 1));
    rig.advance_time(2 * MINUTE_MS);
    assert_eq!((rejection(&mut rig, numbered(0)), rig.shard.stats().writers_count), (Rejected::OutcomeUnknown, 0));
    assert_eq!(rejection(&mut rig, numbered(1)), Rejected::OutcomeUnknown, "it may be among the forgotten batches");
    assert!(is_early(&rig.request(Op::Append(with_known_tail(numbered(1), 2)))), "it has a predecessor");
    let next = || tagged(batch(&[b"x"]), 1, 0);
    assert_eq!(rejection(&mut rig, with_known_tail(next(), 3)), Rejected::OutcomeUnknown, "that is beyond the tail");
    assert_eq!(start(&mut rig, with_known_tail(next(), 2)), 2);
}

#[test]
fn a_whole_frame_reaches_its_reader_without_the_writer() {
    let mut rig = with_stream(Rig::new());
    start(&mut rig, numbered(0));
    let limits = ReadLimits { batches: 1, whole_frames: true, ..ReadLimits::default() };
    let reply = rig.request(Op::Read(Read::new(target("s"), ReadStart::SeqNum(1), limits)));
    let Reply::Read(read) = reply else { panic!("{reply:?}") };
    let (header, payload) = &read.frames.list[0];
    assert!(header.is_plain() && header.payload_bytes as usize == payload.len());
    assert_eq!(model::stored::StoredRecords::new(payload).next().unwrap().unwrap().body, [0; 4]);
}

/// Returns the tier before and after the first batch of the writer was uploaded.
fn two_uploads() -> [MemoryDisk; 2] {
    let mut rig = with_stream(rig());
    [false, true].map(|has_batch| {
        if has_batch {
            start(&mut rig, numbered(0));
        }
        rig.fill_segment();
        rig.advance_time(MINUTE_MS);
        rig.disk.clone()
    })
}

pub(super) fn restored_rig(catalogs: &MemoryDisk, chunks: &MemoryDisk) -> Rig {
    let source = MemoryDisk { catalogs: catalogs.catalogs.clone(), ..chunks.clone() };
    Rig::recover_with(tiered(), restored(&source, 0).0).expect("the restored log recovers").0
}

#[test]
fn a_restore_does_not_store_a_batch_again_that_is_newer_than_the_catalog() {
    let [old, new] = two_uploads();
    let mut rig = restored_rig(&old, &new);
    assert_eq!(rejection(&mut rig, numbered(0)), Rejected::OutcomeUnknown);
    assert_eq!(rig.read_all("s", 1)[0].1, [0; 4]);
}

#[test]
fn a_restore_does_not_acknowledge_a_batch_that_only_the_catalog_knows() {
    let [old, new] = two_uploads();
    let mut rig = restored_rig(&new, &old);
    assert_eq!(start(&mut rig, numbered(0)), 1);
    assert_eq!(rig.read_all("s", 0).len(), 2, "the retry has stored the lost batch");
}

#[test]
fn a_shard_forgets_its_idlest_writers_to_stay_within_its_memory() {
    let small = ShardConfig { writers_bytes_max: 10_000, ..config() };
    let mut rig = with_stream(Rig::recover_with(small, MemoryDisk::default()).expect("empty").0);
    let of_writer = |id| {
        let batch = batch(&[b"record"]);
        let tag = WriterTag::new(id, 0, 0, batch.fingerprint()).expect("valid");
        Append { identity: identity_of(AppendWriter { tag, known_tail: id }), ..Append::new(target("s"), batch) }
    };
    (1..=128).for_each(|id| assert_eq!(start(&mut rig, of_writer(id)), id));
    assert_eq!(rejection(&mut rig, of_writer(90)), Rejected::OutcomeUnknown);
    assert_eq!(start(&mut rig, of_writer(100)), 100);
}

#[test]
fn a_holder_that_fills_the_shard_evicts_no_writer_of_a_smaller_one() {
    // The limit is 104 writers. The smaller holder has 48 in one group, and thus more than any other group keeps.
    let routes = Routes::for_single_node(Placement { groups_count: 4, shards_count: 1 });
    let small = ShardConfig { writers_bytes_max: 30_000, ..ShardConfig::for_tests(routes) };
    let mut rig = Rig::recover_with(small, MemoryDisk::default()).expect("empty").0;
    let target_in = |group| Target { group: GroupId(group), ..target("s") };
    for (group, holder) in (1..).zip(["quiet", "busy", "busy", "busy"]) {
        let target = Target { holder: Holder::named(holder), ..target_in(group) };
        start(&mut rig, Append { target, ..append_op("s", batch(&[b"first"])) });
    }
    let of_writer = |group, id| {
        let batch = batch(&[b"record"]);
        let tag = WriterTag::new(id, 0, 0, batch.fingerprint()).expect("valid");
        Append { identity: identity_of(AppendWriter { tag, known_tail: id }), ..Append::new(target_in(group), batch) }
    };
    (1..=48).for_each(|id| assert_eq!(start(&mut rig, of_writer(1, id)), id));
    for id in 1..=100 {
        (2..=4).for_each(|group| assert_eq!(start(&mut rig, of_writer(group, id)), id));
    }
    assert_eq!(rejection(&mut rig, of_writer(2, 1)), Rejected::OutcomeUnknown);
    assert_eq!(start(&mut rig, of_writer(1, 1)), 1);
}
