//! Tests of key compaction, with the real compactor against a shard.

mod adoption;
mod backup;
mod full_log;
mod interruptions;
mod parts;
mod retention;
mod transactions;

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use model::config::{Cipher, CompactionConfig, Patch, StreamConfig, StreamReconfiguration};
use model::kafka::{Compression, ProducerSequence, TopicId};
use model::omitted_limits::OmittedLimits;
use model::record::{BatchBuilder, Span};
use model::stored::StoredRecords;
use model::{BasinId, Failure, NamePrefix, Position, Rejected, RetentionPolicy};
use proptest::prelude::*;
use records::{NewRecord, Rules, TOMBSTONE_HEADER, build_batch, validate};

use super::produce::{create_partition, producers_of};
use super::{appended, rejected};
use crate::compaction::{Compactor, Progress};
use crate::event::{Op, PassFilter, Produce, ReadLimits, ReadStart, Reply, StreamSpec, UsageScope};
use crate::read::view;
use crate::shard::test_harness::{Rig, append_op, command, target};

/// A record's key and value. A missing value is a tombstone.
type Entry<'a> = (&'a str, Option<&'a str>);

/// Returns settings under which every dirty record is due.
fn eager() -> CompactionConfig {
    CompactionConfig { min_dirty_ratio: 0, min_dirty_bytes: 0, ..CompactionConfig::default() }
}

fn reconfigure(rig: &mut Rig, change: StreamReconfiguration) -> Reply {
    rig.request(Op::ReconfigureStream { target: target("s"), change: change.into(), defaults: StreamConfig::default() })
}

fn configure(rig: &mut Rig, compaction: Option<CompactionConfig>) {
    let compaction = compaction.map_or(Patch::Clear, |config| Patch::Set(Arc::new(config)));
    let reply = reconfigure(rig, StreamReconfiguration { compaction, ..StreamReconfiguration::default() });
    assert!(matches!(reply, Reply::StreamConfig(_)), "{reply:?}");
}

/// Creates the stream `s`, to which both protocols can write, with infinite retention.
fn compacted(mut rig: Rig, config: CompactionConfig) -> Rig {
    create_partition(&mut rig, "s");
    let retention = Patch::Set(RetentionPolicy::Infinite);
    reconfigure(&mut rig, StreamReconfiguration { retention, ..StreamReconfiguration::default() });
    configure(&mut rig, Some(config));
    rig
}

/// Appends one S2 batch, with the keys in the header `name`.
fn append_under(rig: &mut Rig, name: &str, entries: &[Entry<'_>]) {
    let mut raw = Vec::new();
    let mut spans = Vec::new();
    for (key, value) in entries {
        let start = raw.len();
        let marker = value.is_none().then_some((TOMBSTONE_HEADER, &b"1"[..]));
        for (name, value) in [(name.as_bytes(), key.as_bytes())].into_iter().chain(marker) {
            raw.extend([0x12, (4 + name.len() + value.len()) as u8, 0x0a, name.len() as u8]);
            raw.extend([name, &[0x12, value.len() as u8], value].concat());
        }
        let headers = Span::new(start, raw.len() - start).unwrap();
        let body = value.unwrap_or("");
        spans.push((headers, Span::new(raw.len(), body.len()).unwrap()));
        raw.extend(body.as_bytes());
    }
    let mut builder = BatchBuilder::new(Bytes::from(raw));
    spans.into_iter().for_each(|(headers, body)| builder.push(None, headers, body).unwrap());
    appended(rig.request(Op::Append(append_op("s", builder.finish().unwrap()))));
}

fn append(rig: &mut Rig, entries: &[Entry<'_>]) {
    append_under(rig, "key", entries);
}

fn produce_as(rig: &mut Rig, producer: Option<ProducerSequence>, entries: &[Entry<'_>]) -> u64 {
    let timestamp = rig.now.wall_ms as i64;
    let records: Vec<_> = entries
        .iter()
        .map(|(key, value)| NewRecord {
            timestamp,
            key: Some(key.as_bytes()),
            value: value.map(str::as_bytes),
            headers: &[],
        })
        .collect();
    let batch = validate(build_batch(&records, Compression::Lz4, producer), &Rules::default()).unwrap();
    let produce = Produce {
        target: target("s"),
        topic_id: TopicId(77),
        batch,
        leader_epoch: 1,
        guard: None,
        follows_unacknowledged: false,
        connection: 0,
    };
    appended(rig.request(Op::Produce(Box::new(produce)))).start.seq_num
}

fn trim(rig: &mut Rig, up_to: u64) {
    appended(rig.request(Op::Append(append_op("s", command("trim", &up_to.to_be_bytes())))));
}

fn new_compactor(map_bytes: usize) -> Compactor {
    Compactor::new([1; 16], map_bytes, PassFilter::All)
}

/// Returns a compactor that makes the smallest parts that it can.
fn dividing_compactor(map_bytes: usize) -> Compactor {
    let mut compactor = new_compactor(map_bytes);
    compactor.allow_parts(1);
    compactor
}

/// Sends the compactor's next request. Returns false if that ended the round.
fn step(rig: &mut Rig, compactor: &mut Compactor) -> bool {
    let reply = rig.request(compactor.request());
    compactor.on_reply(reply) != Progress::Done
}

/// Runs a round with a key map of `map_bytes`, and returns the number of passes. All must succeed.
fn compact_with(rig: &mut Rig, map_bytes: usize) -> usize {
    run_round(rig, new_compactor(map_bytes))
}

fn run_round(rig: &mut Rig, mut compactor: Compactor) -> usize {
    let mut passes_count = 0;
    while step(rig, &mut compactor) {
        passes_count += compactor.take_report().map(|report| report.result.unwrap()).iter().count();
    }
    rig.shard.check_invariants();
    passes_count
}

fn compact(rig: &mut Rig) -> usize {
    compact_with(rig, 1 << 20)
}

/// Returns the records from `start` on, as S2 readers see them.
fn read_from(rig: &mut Rig, mut start: ReadStart) -> Vec<(Position, String)> {
    let mut records = Vec::new();
    loop {
        let reply = rig.read("s", start);
        let Reply::Read(reply) = reply else { panic!("{reply:?}") };
        let reply = view::records_of(reply, start, ReadLimits { batches: 4, ..ReadLimits::default() }).unwrap();
        for run in reply.batches.iter().map(|batch| batch.runs.concat()) {
            let all = StoredRecords::new(&run).map(Result::unwrap);
            records.extend(all.map(|record| (record.position, String::from_utf8_lossy(record.body).into_owned())));
        }
        if reply.next_seq_num == reply.tail.seq_num {
            return records;
        }
        start = ReadStart::SeqNum(reply.next_seq_num);
    }
}

fn numbers(rig: &mut Rig) -> Vec<u64> {
    read_from(rig, ReadStart::SeqNum(0)).iter().map(|(position, _)| position.seq_num).collect()
}

fn stored_bytes(rig: &mut Rig, scope: UsageScope) -> u64 {
    let Reply::StorageUsage(usage) = rig.request(Op::MeterStorage(scope)) else { panic!("no usage") };
    usage.iter().map(|(_, bytes)| bytes).sum()
}

fn streams_count(rig: &Rig) -> u64 {
    rig.shard.stats().streams_count
}

#[test]
fn a_pass_runs_at_the_limit_on_streams_and_takes_no_room() {
    let mut rig = compacted(Rig::new(), eager());
    rig.shard.cx.streams_max = 1;
    append(&mut rig, &[("a", Some("0")), ("a", Some("1"))]);
    assert_eq!(compact(&mut rig), 1);
    assert!(rig.shard.groups.has_room_for_stream(model::Holder::ROOT, 2));
    assert_eq!(rig.shard.usage().used.streams, 1);
}

#[test]
fn the_newest_record_of_each_key_keeps_its_position_in_both_encodings() {
    let mut rig = compacted(Rig::new(), eager());
    append(&mut rig, &[("a", Some("0")), ("b", Some("1")), ("c", Some("2"))]);
    rig.advance_time(10);
    produce_as(&mut rig, None, &[("a", Some("3")), ("d", Some("4")), ("d", Some("5"))]);
    rig.advance_time(10);
    append(&mut rig, &[("a", Some("6"))]);
    let before = read_from(&mut rig, ReadStart::SeqNum(0));

    assert_eq!(compact(&mut rig), 1);

    assert_eq!(read_from(&mut rig, ReadStart::SeqNum(0)), [1, 2, 5, 6].map(|at| before[at].clone()));
    assert_eq!(read_from(&mut rig, ReadStart::SeqNum(3)), before[5..]);
    assert_eq!(read_from(&mut rig, ReadStart::Timestamp(before[3].0.timestamp)), before[5..]);
    assert_eq!(compact(&mut rig), 0, "a clean stream is not due");

    rig.advance_time(10);
    append(&mut rig, &[("b", Some("7"))]);
    assert_eq!(read_from(&mut rig, ReadStart::Timestamp(before[6].0.timestamp + 1)).len(), 1);
    compact(&mut rig);
    assert_eq!(numbers(&mut rig), [2, 5, 6, 7]);
}

#[test]
fn keyless_records_and_commands_stay_and_commands_are_not_executed_again() {
    let mut rig = compacted(Rig::new(), eager());
    rig.append("s", &[b"no key", b"no key"]);
    appended(rig.request(Op::Append(append_op("s", command("fence", b"old")))));
    compact(&mut rig);
    appended(rig.request(Op::Append(append_op("s", command("fence", b"new")))));
    compact(&mut rig);

    let mut rig = Rig::recover(rig.disk).unwrap().0;
    assert_eq!(numbers(&mut rig), [0, 1, 2, 3]);
    appended(rig.append_if("s", None, Some("new")));
}

#[test]
fn a_tombstone_is_kept_for_its_retention_from_the_pass_that_cleaned_it() {
    let mut rig = compacted(Rig::new(), CompactionConfig { tombstone_retention_ms: 60_000, ..eager() });
    append(&mut rig, &[("a", Some("0")), ("b", Some("1")), ("a", None), ("empty", Some(""))]);
    produce_as(&mut rig, None, &[("b", None)]);
    rig.advance_time(100_000);
    compact(&mut rig);
    rig.advance_time(59_000);
    append(&mut rig, &[("c", None)]);
    compact(&mut rig);
    assert_eq!(numbers(&mut rig), [2, 3, 4, 5]);

    rig.advance_time(2_000);
    append(&mut rig, &[("d", Some("6"))]);
    compact(&mut rig);
    assert_eq!(numbers(&mut rig), [3, 5, 6]);

    rig.advance_time(60_000);
    assert_eq!([compact(&mut rig), compact(&mut rig)], [1, 0], "the last tombstone needs no append to expire");
    assert_eq!(numbers(&mut rig), [3, 6]);
}

#[test]
fn an_expired_tombstone_stays_while_it_is_the_last_record_and_starts_no_further_pass() {
    let mut rig = compacted(Rig::new(), CompactionConfig { tombstone_retention_ms: 1_000, ..eager() });
    produce_as(&mut rig, None, &[("a", Some("0")), ("b", None), ("c", None)]);
    let passes_counts = [(); 4].map(|()| {
        rig.advance_time(2_000);
        compact(&mut rig)
    });
    assert_eq!((passes_counts, numbers(&mut rig)), ([1, 1, 0, 0], vec![0, 2]));

    append(&mut rig, &[("d", Some("3"))]);
    compact(&mut rig);
    assert_eq!(numbers(&mut rig), [0, 3]);
}

#[test]
fn the_active_segment_is_compacted_only_after_it_is_full_or_old() {
    let config = CompactionConfig { min_dirty_bytes: 4_000, min_dirty_age_ms: 60_000, ..eager() };
    let mut rig = compacted(Rig::new(), config);
    let value = "x".repeat(1_000);
    let mut update = |count| {
        (0..count).for_each(|_| append(&mut rig, &[("a", Some(&value))]));
        compact(&mut rig);
        numbers(&mut rig)
    };
    assert_eq!(update(3), [0, 1, 2]);
    assert_eq!(update(7), [7, 8, 9]);

    rig.advance_time(61_000);
    (0..2).for_each(|_| append(&mut rig, &[("a", Some("new"))]));
    compact(&mut rig);
    assert_eq!(numbers(&mut rig), [9, 10, 11]);
}

#[test]
fn records_within_the_minimum_lag_neither_go_nor_remove_others() {
    let mut rig = compacted(Rig::new(), CompactionConfig { min_lag_ms: 10_000, max_lag_ms: Some(10_000), ..eager() });
    append(&mut rig, &[("a", Some("0")), ("a", Some("1"))]);
    assert_eq!(compact(&mut rig), 0);
    rig.advance_time(9_000);
    append(&mut rig, &[("a", Some("2")), ("a", Some("3"))]);
    assert_eq!(compact(&mut rig), 0);
    rig.advance_time(3_000);
    assert_eq!([compact(&mut rig), compact(&mut rig)], [1, 0]);
    assert_eq!(numbers(&mut rig), [1, 2, 3]);
    rig.advance_time(9_000);
    compact(&mut rig);
    assert_eq!(numbers(&mut rig), [3]);
}

#[test]
fn a_new_key_header_applies_to_the_base_too() {
    let mut rig = compacted(Rig::new(), CompactionConfig { tombstone_retention_ms: 5_000, ..eager() });
    append_under(&mut rig, "id", &[("a", Some("0")), ("a", None)]);
    append(&mut rig, &[("b", None)]);
    compact(&mut rig);
    rig.advance_time(10_000);

    configure(&mut rig, Some(CompactionConfig { key_header: "id".into(), tombstone_retention_ms: 5_000, ..eager() }));
    compact(&mut rig);
    assert_eq!(numbers(&mut rig), [1, 2], "the tombstone of `a` has only just become clean");
}

#[test]
fn survivors_are_written_once_even_if_the_keys_exceed_the_map_forty_times() {
    let written_bytes = [1 << 20, 24 * 8].map(|map_bytes| {
        let mut rig = compacted(Rig::new(), eager());
        let keys: Vec<_> = (0..280).map(|key| key.to_string()).collect();
        for step in [1, 2] {
            let entries: Vec<_> = keys.iter().step_by(step).map(|key| (key.as_str(), Some("value"))).collect();
            entries.chunks(50).for_each(|batch| append(&mut rig, batch));
            assert_eq!([compact_with(&mut rig, map_bytes), compact_with(&mut rig, map_bytes)], [1, 0]);
        }
        assert_eq!(numbers(&mut rig), (1..280).step_by(2).chain(280..420).collect::<Vec<_>>());
        rig.shard.stats().compaction_written_bytes_total
    });
    assert_eq!(written_bytes[0], written_bytes[1]);
}

#[test]
fn a_pass_reads_only_the_dirty_records_twice_that_exceed_its_cache() {
    for (records_count, expected_count) in [(4, 4), (6, 8)] {
        let mut rig = compacted(Rig::new(), eager());
        let value = "x".repeat(1_000_000);
        (0..records_count).for_each(|key| append(&mut rig, &[(&key.to_string(), Some(&value))]));
        compact(&mut rig);
        assert_eq!(rig.shard.stats().read_metered_bytes_total / 1_000_000, expected_count);
        assert_eq!(numbers(&mut rig), (0..records_count).collect::<Vec<u64>>());
    }
}

#[test]
#[ignore = "slow"]
fn short_passes_overtake_a_long_one_without_disturbing_it() {
    let mut rig = compacted(Rig::new(), eager());
    (0..66).for_each(|_| append(&mut rig, &[("a", Some("value")); 1000]));
    rig.append("small", &[b"no key"]);
    let change = StreamReconfiguration { compaction: Patch::Set(Arc::new(eager())), ..Default::default() };
    let run_short = |rig: &mut Rig| {
        let mut short = Compactor::new([1; 16], 1 << 20, PassFilter::Short);
        let mut streams = Vec::new();
        while step(rig, &mut short) {
            streams.extend(short.take_report().map(|report| report.stream.to_string()));
        }
        streams
    };
    assert!(run_short(&mut rig).is_empty());

    let mut long = new_compactor(1 << 20);
    assert!(step(&mut rig, &mut long) && long.long_map_bytes() == Some(1 << 20));
    let defaults = StreamConfig::default();
    rig.request(Op::ReconfigureStream { target: target("small"), change: change.into(), defaults });
    assert_eq!(run_short(&mut rig), ["small"]);
    while step(&mut rig, &mut long) {}
    assert_eq!(numbers(&mut rig), [65_999]);
}

#[test]
fn a_producer_can_retry_a_batch_that_compaction_has_removed() {
    let mut rig = compacted(Rig::new(), eager());
    let producer = |sequence| Some(ProducerSequence { id: 5, epoch: 0, sequence });
    produce_as(&mut rig, producer(0), &[("a", Some("0"))]);
    produce_as(&mut rig, producer(1), &[("a", Some("1"))]);
    let before = producers_of(&rig, "s");
    compact(&mut rig);
    assert_eq!(producers_of(&rig, "s"), before);
    assert_eq!(produce_as(&mut rig, producer(0), &[("a", Some("0"))]), 0);
    assert_eq!(numbers(&mut rig), [1]);
}

#[test]
fn bases_are_hidden_and_removed_with_their_use() {
    let mut rig = compacted(Rig::new(), eager());
    for _ in 0..3 {
        append(&mut rig, &[("a", Some("value")); 100]);
        compact(&mut rig);
    }
    let prefix = NamePrefix::empty();
    let start_after = NamePrefix::empty();
    let Reply::Streams(listed, _) =
        rig.request(Op::ListStreams { basin_id: BasinId(1), prefix, start_after, limit: 9 })
    else {
        panic!("no listing")
    };
    assert_eq!(listed.iter().map(|info| info.name.as_str()).collect::<Vec<_>>(), ["s"]);

    rig.advance_time(2_000);
    assert_eq!(streams_count(&rig), 2);
    assert_eq!(stored_bytes(&mut rig, UsageScope::Stream(target("s"))), 19);
    assert_eq!(stored_bytes(&mut rig, UsageScope::Basin(BasinId(1))), 19);

    let action = Box::new(registry::PartitionAction::Delete(TopicId(77)));
    rig.request(Op::SyncPartition { target: target("s"), action });
    rig.advance_time(5_000);
    assert_eq!(streams_count(&rig), 0);
}

#[test]
#[ignore = "slow"]
fn a_log_takes_many_times_its_capacity_if_the_keys_repeat() {
    let mut rig = compacted(Rig::new(), CompactionConfig { min_dirty_bytes: 4 << 20, ..CompactionConfig::default() });
    let value = "x".repeat(500_000);
    for n in 0..400 {
        append(&mut rig, &[(["a", "b", "c"][n % 3], Some(&value))]);
        compact(&mut rig);
        rig.advance_time(500);
    }
    assert!(numbers(&mut rig).ends_with(&[397, 398, 399]));
}

#[test]
fn an_encrypted_stream_refuses_compaction() {
    let mut rig = Rig::new();
    let compaction = Some(Arc::new(eager()));
    let create = |rig: &mut Rig, compaction| {
        let config = Arc::new(StreamConfig { compaction, ..StreamConfig::default() }.resolve(&StreamConfig::default()));
        rig.request(Op::EnsureStream {
            target: target("s"),
            spec: StreamSpec { config, cipher: Some(Cipher::Aegis256.into()) },
            omitted: OmittedLimits::NONE,
        })
    };
    assert!(matches!(rejected(create(&mut rig, compaction.clone())), Rejected::Invalid(_)));
    assert!(matches!(create(&mut rig, None), Reply::Stream(..)));
    assert!(matches!(rejected(create(&mut rig, compaction)), Rejected::Invalid(_)));
    let change = StreamReconfiguration { compaction: Patch::Set(Arc::default()), ..StreamReconfiguration::default() };
    assert!(matches!(reconfigure(&mut rig, change), Reply::Failed(Failure::Rejected(Rejected::Invalid(_)))));
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(24))]

    #[test]
    #[ignore = "slow"]
    fn passes_converge_to_the_last_values_with_any_key_map(
        batches in prop::collection::vec(
            (prop::collection::vec((0..12u8, any::<bool>()), 1..12), 0..6u8, 0..40u32),
            1..12,
        ),
        map_slots in 2..20usize,
    ) {
        let mut rig = compacted(Rig::new(), CompactionConfig { tombstone_retention_ms: 0, ..eager() });
        let mut last = BTreeMap::new();
        let mut tail = 0;
        for (records, action, steps_max) in batches {
            let keys: Vec<_> = records.iter().map(|(key, _)| key.to_string()).collect();
            let values = records.iter().map(|(_, is_set)| is_set.then_some("v"));
            let entries: Vec<_> = keys.iter().map(String::as_str).zip(values).collect();
            if action % 2 == 0 { append(&mut rig, &entries) } else { produce_as(&mut rig, None, &entries); }
            last.extend((tail..).zip(&records).map(|(seq_num, (key, is_set))| (*key, is_set.then_some(seq_num))));
            tail += records.len() as u64;
            if action < 4 {
                // The pass may be interrupted, and a later one then continues it.
                let mut compactor = dividing_compactor(24 * map_slots);
                let _ = (0..steps_max).all(|_| step(&mut rig, &mut compactor));
                let present = numbers(&mut rig);
                prop_assert!(last.values().flatten().all(|seq_num| present.contains(seq_num)));
            }
        }
        prop_assert!((0..200).any(|_| compact_with(&mut rig, 24 * map_slots) == 0));
        let mut expected: Vec<u64> = last.into_values().flatten().chain([tail - 1]).collect();
        expected.sort_unstable();
        expected.dedup();
        prop_assert_eq!(numbers(&mut rig), expected);
    }
}
