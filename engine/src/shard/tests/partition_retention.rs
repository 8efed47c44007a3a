//! Retention in a Kafka partition, which counts stored bytes and acts in rounds.

use model::config::{Patch, StreamReconfiguration};
use model::kafka::Compression;
use model::{RetentionPolicy, StreamConfig};
use records::{NewRecord, Rules, build_batch, validate};

use super::appended;
use super::produce::{TOPIC, with_partition};
use crate::event::{Op, Produce, Reply};
use crate::shard::test_harness::{Rig, target};

fn set_limits(rig: &mut Rig, age_secs: u64, bytes: u64) {
    let retention = Patch::Set(RetentionPolicy::AgeSecs(age_secs));
    let retention_bytes = Patch::Set(bytes);
    let change = StreamReconfiguration { retention, retention_bytes, ..Default::default() }.into();
    let reply = rig.request(Op::ReconfigureStream { target: target("p"), change, defaults: StreamConfig::default() });
    assert!(matches!(reply, Reply::StreamConfig(_)), "{reply:?}");
}

/// Produces a highly compressed batch that gets an index entry of its own. Returns its size in bytes.
fn produce(rig: &mut Rig) -> u64 {
    let value = vec![b'x'; 100_000];
    let records = [NewRecord { value: Some(&value), ..NewRecord::default() }];
    let batch = validate(build_batch(&records, Compression::Zstd, None), &Rules::default()).expect("valid");
    let bytes = batch.stored_bytes() as u64;
    let produce = Produce {
        target: target("p"),
        topic_id: TOPIC,
        batch,
        leader_epoch: 9,
        guard: None,
        follows_unacknowledged: false,
        connection: 0,
    };
    appended(rig.request(Op::Produce(Box::new(produce))));
    rig.append("other", &[&vec![b'x'; 270_000]]);
    bytes
}

fn start_offset(rig: &Rig) -> u64 {
    let target = target("p");
    let streams = &rig.shard.groups[rig.shard.groups.slot(target.group).unwrap()].applied.streams;
    streams.get(streams.find(target.basin_id, &target.stream).unwrap()).unwrap().first_seq_num()
}

/// Produces a batch every 10 s, and returns the start offset before each next one.
fn keep_busy(rig: &mut Rig, batches_count: usize) -> Vec<u64> {
    let step = |_| {
        produce(rig);
        rig.advance_time(10_000);
        start_offset(rig)
    };
    (0..batches_count).map(step).collect()
}

/// Returns a partition whose first round of retention has just ended, with the offsets 1 and 2.
fn paused_partition() -> Rig {
    let mut rig = with_partition(Rig::new());
    let bytes = produce(&mut rig);
    set_limits(&mut rig, 100, 2 * bytes);
    assert_eq!(keep_busy(&mut rig, 2), [0, 1]);
    rig
}

#[test]
fn the_size_limit_counts_compressed_bytes_in_memory_and_in_tables() {
    for is_cold in [false, true] {
        let mut rig = with_partition(Rig::new());
        let bytes = [(); 10].map(|()| produce(&mut rig))[0];
        if is_cold {
            rig.fill_segment();
        }
        for (kept_count, start) in [(11, 0), (7, 3), (2, 8)] {
            set_limits(&mut rig, 1_000, kept_count * bytes);
            rig.advance_time(10_000);
            assert_eq!(start_offset(&rig), start, "is_cold: {is_cold}");
        }
    }
}

#[test]
fn the_start_of_a_busy_partition_moves_every_five_minutes() {
    for (age_secs, bytes) in [(25, u64::MAX), (10_000, 200)] {
        let mut rig = with_partition(Rig::new());
        set_limits(&mut rig, age_secs, bytes);
        let starts = keep_busy(&mut rig, 70);
        let runs: Vec<_> = starts.chunk_by(|a, b| a == b).map(<[u64]>::len).collect();
        assert!(matches!(runs[..], [_, 29..=32, 29..=32, _]), "{starts:?}");
    }
}

#[test]
fn a_partition_does_not_wait_once_all_of_its_records_have_expired() {
    let mut rig = paused_partition();
    keep_busy(&mut rig, 3);
    rig.advance_time(85_000);
    assert_eq!(start_offset(&rig), 1);
    rig.advance_time(15_000);
    assert_eq!(start_offset(&rig), 6);
}

#[test]
fn a_partition_does_not_wait_while_space_is_short() {
    let mut rig = paused_partition();
    assert_eq!(keep_busy(&mut rig, 2), [1, 1]);
    while !rig.shard.log.needs_trimmed_space() {
        appended(rig.append("bulk", &[&vec![b'x'; 1_000_000]]));
    }
    rig.advance_time(10_000);
    assert_eq!(start_offset(&rig), 3);
}
