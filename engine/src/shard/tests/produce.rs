//! Tests of Kafka batches: the stored frame, and duplicate detection across restarts and restores.

use std::sync::Arc;

use coordinators::producers::Producers;
use model::config::{PartitionBinding, ResolvedStreamConfig};
use model::kafka::{BatchHeader, Compression, ErrorCode, ProducerSequence, TopicId};
use model::{Position, Rejected};
use records::{NewRecord, Rules, build_batch, validate};
use registry::{PartitionAction, StreamChange};

use super::forwarded::is_not_leader;
use super::replication::Pair;
use super::tier::{request_and_wait, restored, rig, tiered};
use super::writers::is_early;
use super::{appended, rejected};
use crate::event::{Event, Op, Produce, Reply, StreamSpec};
use crate::shard::test_harness::{MemoryDisk, Rig, find_body, target};

pub(super) const TOPIC: TopicId = TopicId(77);
const OUT_OF_ORDER: Rejected = Rejected::Kafka(ErrorCode::OutOfOrderSequenceNumber);

fn binding(topic_id: TopicId) -> ResolvedStreamConfig {
    let mut config = ResolvedStreamConfig::default();
    config.partition = Some(PartitionBinding { topic_id, revision: 1, new_producer_id_min: 0, is_adopted: false });
    config
}

fn create_op_with(stream: &str, config: ResolvedStreamConfig) -> Op {
    let spec = StreamSpec { config: Arc::new(config), cipher: None };
    Op::CreateStream { target: target(stream), spec, request_key: None }
}

pub(super) fn create_op(stream: &str) -> Op {
    create_op_with(stream, binding(TOPIC))
}

pub(super) fn create_partition(rig: &mut Rig, stream: &str) {
    let reply = request_and_wait(rig, create_op(stream));
    assert!(matches!(reply, Reply::Stream(..)), "{reply:?}");
}

/// Removes the stream `p` from [`TOPIC`].
pub(super) fn unbind(rig: &mut Rig) -> Reply {
    rig.request(Op::SyncPartition { target: target("p"), action: Box::new(PartitionAction::Unbind(TOPIC)) })
}

/// Lets a topic adopt the stream `p`. The revision must exceed that of the current binding.
pub(super) fn bind(rig: &mut Rig, topic_id: TopicId, revision: u64) {
    let binding = PartitionBinding { topic_id, revision, new_producer_id_min: 0, is_adopted: false };
    let action = PartitionAction::Bind { binding, change: StreamChange::default(), create: None, may_adopt: true };
    assert!(matches!(rig.request(Op::SyncPartition { target: target("p"), action: Box::new(action) }), Reply::Done));
}

pub(super) fn producers_of(rig: &Rig, stream: &str) -> Option<Box<Producers>> {
    let target = target(stream);
    let streams = &rig.shard.groups[rig.shard.groups.slot(target.group)?].applied.streams;
    streams.get(streams.find(target.basin_id, &target.stream)?)?.producers.clone()
}

fn produce_records(stream: &str, producer: Option<ProducerSequence>, records: &[NewRecord<'_>]) -> Produce {
    let batch = validate(build_batch(records, Compression::None, producer), &Rules::default()).expect("valid");
    Produce {
        target: target(stream),
        topic_id: TOPIC,
        batch,
        leader_epoch: 9,
        guard: None,
        follows_unacknowledged: false,
        connection: 0,
    }
}

pub(super) fn produce_op(stream: &str, producer: Option<ProducerSequence>, values: &[&[u8]]) -> Op {
    let records: Vec<_> = values.iter().map(|value| NewRecord { value: Some(value), ..NewRecord::default() }).collect();
    Op::Produce(Box::new(produce_records(stream, producer, &records)))
}

/// Returns a batch with one record of producer 5 for the stream `p`.
pub(super) fn numbered(sequence: u32) -> Op {
    produce_op("p", Some(ProducerSequence { id: 5, epoch: 0, sequence }), &[b"value"])
}

fn offset(rig: &mut Rig, sequence: u32) -> u64 {
    appended(rig.request(numbered(sequence))).start.seq_num
}

fn tail(rig: &mut Rig) -> u64 {
    let Reply::Tail(tail) = rig.tail("p") else { panic!("the stream exists") };
    tail.seq_num
}

pub(super) fn with_partition(mut rig: Rig) -> Rig {
    create_partition(&mut rig, "p");
    rig
}

#[test]
fn a_batch_is_stored_with_its_offset_and_has_running_maxima_as_timestamps() {
    let mut rig = with_partition(Rig::new());
    let mut produce = |timestamps: &[i64]| {
        let record = |timestamp: &i64| NewRecord { timestamp: *timestamp, ..NewRecord::default() };
        let produce = produce_records("p", None, &timestamps.iter().map(record).collect::<Vec<_>>());
        let batch = produce.batch.clone();
        let ack = appended(rig.request(Op::Produce(Box::new(produce))));
        find_body(&rig.disk, &batch.to_bytes(ack.start.seq_num, 9));
        [ack.start, ack.end].map(|Position { seq_num, timestamp }| (seq_num, timestamp))
    };
    assert_eq!(produce(&[-1]), [(0, 0), (1, 0)]);
    assert_eq!(produce(&[20, 40, 30]), [(1, 20), (4, 40)]);
    assert_eq!(produce(&[10, i64::MAX]), [(4, 40), (6, i64::MAX.cast_unsigned())]);
}

#[test]
fn only_a_stream_of_the_requested_topic_accepts_a_batch() {
    let mut rig = Rig::new();
    assert!(matches!(rejected(rig.request(numbered(0))), Rejected::StreamNotFound(..)));
    rig.request(create_op_with("other", binding(TopicId(78))));
    rig.request(create_op_with("unbound", ResolvedStreamConfig::default()));
    for stream in ["other", "unbound"] {
        let reply = rig.request(produce_op(stream, None, &[b"x"]));
        assert_eq!(rejected(reply), Rejected::Kafka(ErrorCode::UnknownTopicOrPartition));
    }
}

#[test]
fn a_retry_of_a_pending_batch_is_acknowledged_only_when_that_batch_is_durable() {
    let mut rig = with_partition(Rig::new());
    let tokens = [0, 1, 0, 3].map(|sequence| rig.send(numbered(sequence)));
    rig.step(Event::BurstEnd);
    assert!(tokens.iter().all(|token| !rig.replies.contains_key(token)));
    rig.settle();
    let [first, second, retry, gap] = tokens.map(|token| rig.replies.remove(&token).expect("a reply"));
    assert_eq!([first, second, retry].map(|reply| appended(reply).start.seq_num), [0, 1, 0]);
    assert_eq!((rejected(gap), tail(&mut rig)), (OUT_OF_ORDER, 2));
}

#[test]
fn a_gap_is_retriable_for_five_seconds_after_the_leader_has_first_seen_it() {
    let mut pair = Pair::new();
    pair.request(create_op("p"));
    let replies = [1, 0, 2, 1, 2].map(|sequence| pair.request(numbered(sequence)).expect("a reply"));
    assert_eq!(replies.each_ref().map(is_early), [true, false, true, false, false]);
    pair.advance_time(100);
    assert!(is_early(&pair.request(numbered(4)).expect("a reply")));
    pair.advance_time(49);
    assert!(is_early(&pair.request(numbered(5)).expect("a reply")));
    pair.advance_time(1);
    assert_eq!(rejected(pair.request(numbered(4)).expect("a reply")), OUT_OF_ORDER);
    assert_eq!(appended(pair.request(numbered(3)).expect("a reply")).start.seq_num, 3);
}

#[test]
fn a_deposed_leader_redirects_a_batch_instead_of_reporting_a_gap() {
    let mut pair = Pair::new();
    pair.request(create_op("p"));
    let leader = &mut pair.0[0];
    let token = leader.send(numbered(1));
    leader.settle();
    leader.advance_time(2_500);
    assert!(is_not_leader(leader.replies.get(&token)));
}

#[test]
fn producer_state_survives_replay_and_checkpoints() {
    let mut rig = with_partition(Rig::new());
    rig.append("p", &[b"from S2"]);
    for sequence in 0..2 {
        assert_eq!(offset(&mut rig, sequence), u64::from(sequence) + 1);
        if sequence == 1 {
            while rig.disk.checkpoint.is_none() {
                rig.fill_segment();
            }
        }
        rig = Rig::recover(rig.disk).expect("intact").0;
        assert_eq!((offset(&mut rig, 0), tail(&mut rig)), (1, u64::from(sequence) + 2));
        assert_eq!(rejected(rig.request(numbered(3))), OUT_OF_ORDER);
    }
}

#[test]
fn the_largest_batch_fits_an_extent() {
    let mut rig = with_partition(Rig::new());
    let value = vec![1; ((2 << 20) - BatchHeader::BYTES) / 2 - 11];
    for n in 0..3 {
        assert_eq!(appended(rig.request(produce_op("p", None, &[&value, &value]))).start.seq_num, 2 * n);
    }
}

/// Returns the tier after batches 0 and 1 were uploaded, and the tier after batches 2 and 3 were uploaded too.
fn two_uploads() -> [MemoryDisk; 2] {
    let mut rig = with_partition(rig());
    [[0, 1], [2, 3]].map(|sequences| {
        assert_eq!(sequences.map(|sequence| offset(&mut rig, sequence)), sequences.map(u64::from));
        rig.fill_segment();
        rig.advance_time(60_000);
        rig.disk.clone()
    })
}

fn restored_rig(catalogs: &MemoryDisk, chunks: &MemoryDisk) -> Rig {
    let source = MemoryDisk { catalogs: catalogs.catalogs.clone(), ..chunks.clone() };
    Rig::recover_with(tiered(), restored(&source, 0).0).expect("the restored log recovers").0
}

#[test]
fn a_restore_detects_retries_of_batches_that_are_newer_than_the_catalog() {
    let [old, new] = two_uploads();
    let mut rig = restored_rig(&old, &new);
    assert_eq!([1, 2, 3].map(|sequence| offset(&mut rig, sequence)), [1, 2, 3]);
    assert_eq!((tail(&mut rig), offset(&mut rig, 4)), (4, 4));
}

#[test]
fn a_restore_accepts_retries_of_batches_that_only_the_catalog_knows() {
    let [old, new] = two_uploads();
    let mut rig = restored_rig(&new, &old);
    assert_eq!((offset(&mut rig, 1), tail(&mut rig)), (1, 2));
    assert_eq!(rejected(rig.request(numbered(3))), OUT_OF_ORDER);
    assert_eq!((offset(&mut rig, 2), tail(&mut rig)), (2, 3));
}

#[test]
fn a_stream_that_moves_to_another_topic_forgets_its_producers() {
    let mut rig = with_partition(Rig::new());
    assert_eq!(offset(&mut rig, 0), 0);
    unbind(&mut rig);
    bind(&mut rig, TopicId(78), 2);
    assert_eq!(producers_of(&rig, "p"), None);
    let Op::Produce(produce) = numbered(0) else { panic!("a produce request") };
    let reply = rig.request(Op::Produce(Box::new(Produce { topic_id: TopicId(78), ..*produce })));
    assert_eq!(appended(reply).start.seq_num, 1, "the batch is not mistaken for a retry");
}

#[test]
fn an_acknowledgement_reports_the_trim_point() {
    let mut rig = with_partition(Rig::new());
    assert_eq!([offset(&mut rig, 0), offset(&mut rig, 1)], [0, 1]);
    request_and_wait(&mut rig, Op::TrimStream { target: target("p"), topic_id: Box::new(TOPIC), up_to: Some(1) });
    assert_eq!(appended(rig.request(numbered(2))).trim_point, 1);
    assert_eq!(appended(rig.request(numbered(2))).trim_point, 1, "so does that of a retry");
}
