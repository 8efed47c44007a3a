//! Tests of the restore of one stream. The frames of another stream of the shard stand in for a backup.

use std::sync::Arc;

use model::kafka::TransactionOutcome::{Abort, Commit};
use model::kafka::{BatchHeader, Compression, TopicId};
use model::omitted_limits::OmittedLimits;
use model::{Position, Rejected, RetentionPolicy, StreamConfig, StreamId};
use registry::PartitionAction;

use super::indivisible::{frames_read, rig_with_frames, stage_frame};
use super::markers::{abort_all, batch as transactional, end};
use super::produce::{TOPIC, producers_of, with_partition};
use super::{appended, rejected};
use crate::event::{
    Op, ReadLimits, ReadStart, Reply, RestoreAction, RestoreProgress, RestoreRequest, StreamSpec, Watch, WatchMode,
};
use crate::read::test_frames::{Frame, kafka};
use crate::read::view;
use crate::shard::test_harness::{Rig, append_op, batch, command, config, records_of, spec, target};
use crate::stream::state::Stream;
use crate::tasks::stream_restore::{CopyError, ReceivedFrames, StreamCopy, encode_frames};

const ID: u64 = 7;

pub(super) fn row_of(rig: &Rig, stream: &str) -> Stream {
    let target = target(stream);
    let streams = &rig.shard.groups[rig.slot(target.group.0)].applied.streams;
    streams.get(streams.find(target.basin_id, &target.stream).unwrap()).unwrap().clone()
}

fn frames_of(rig: &mut Rig, stream: &str) -> Vec<Frame> {
    let row = row_of(rig, stream);
    let mut frames = Vec::new();
    let mut next = row.trim_point;
    while next < row.tail.seq_num {
        let Reply::Read(reply) = rig.request(Op::Read(frames_read(&target(stream), next))) else { panic!("no read") };
        next = reply.next_seq_num;
        frames.extend(reply.frames.list);
    }
    frames
}

/// Returns the records that an S2 client reads from the start of a stream.
pub(super) fn records(rig: &mut Rig, stream: &str) -> Vec<(Position, Vec<u8>)> {
    let mut records = Vec::new();
    let mut next = 0;
    while next < row_of(rig, stream).tail.seq_num {
        let start = ReadStart::SeqNum(next);
        let Reply::Read(reply) = rig.read(stream, start) else { panic!("no read") };
        let reply = view::records_of(reply, start, ReadLimits::default()).unwrap();
        records.extend(records_of(&reply));
        next = reply.next_seq_num;
    }
    records
}

fn restore(rig: &mut Rig, id: u64, action: RestoreAction) -> Reply {
    rig.request(Op::Restore(Box::new(RestoreRequest { target: target("copy"), id, action })))
}

fn begin(rig: &mut Rig, source: &Stream) -> RestoreProgress {
    let spec = StreamSpec { config: Arc::clone(&source.config), cipher: None };
    let reply = restore(rig, ID, RestoreAction::Begin(spec));
    let Reply::Restoring(progress) = reply else { panic!("{reply:?}") };
    progress
}

/// Returns the appends that copy a stream from `from` on, as they leave the worker.
fn appends(rig: &mut Rig, stream: &str, from: Position) -> Vec<Vec<Frame>> {
    let row = row_of(rig, stream);
    let frames = frames_of(rig, stream);
    let mut copy = StreamCopy::new(&row, from);
    frames.iter().for_each(|(frame, payload)| copy.find_page(frame, payload));
    for (_, numbers) in copy.sources(&row) {
        frames.iter().for_each(|(frame, payload)| copy.push(&numbers, frame, payload).unwrap());
    }
    let validate = |frames: Vec<Frame>| {
        let mut body = Vec::new();
        encode_frames(&frames, &mut body);
        let received = ReceivedFrames::decode(&body.into(), false).unwrap().validate_more().unwrap();
        received.valid_frames().unwrap().to_vec()
    };
    copy.finish().map(validate).collect()
}

fn append(rig: &mut Rig, stream: StreamId, frames: &[Frame]) -> Reply {
    restore(rig, ID, RestoreAction::Append { stream, is_encrypted: false, frames: frames.to_vec() })
}

fn finish(rig: &mut Rig, stream: StreamId, source: &Stream) -> Reply {
    let first_seq_num = source.first_seq_num();
    let end_seq_num = source.tail.seq_num;
    let config = source.config.clone();
    restore(rig, ID, RestoreAction::Finish { stream, first_seq_num, end_seq_num, config })
}

/// Restores a stream as `copy`, or continues to do so.
pub(super) fn copy_of(rig: &mut Rig, stream: &str) {
    let source = row_of(rig, stream);
    let progress = begin(rig, &source);
    for frames in appends(rig, stream, progress.tail) {
        appended(append(rig, progress.stream, &frames));
    }
    assert!(matches!(finish(rig, progress.stream, &source), Reply::Done));
    let copy = row_of(rig, "copy");
    assert_eq!((copy.first_seq_num(), copy.tail, &copy.config), (source.first_seq_num(), source.tail, &source.config));
}

fn trim(rig: &mut Rig, up_to: u64) {
    appended(rig.request(Op::Append(append_op("s", command("trim", &up_to.to_be_bytes())))));
}

/// Returns a shard whose stream `s` needs three appends.
fn with_large_stream() -> Rig {
    let mut rig = Rig::new();
    for byte in 0..3 {
        appended(rig.append("s", &[&vec![byte; 900_000]]));
    }
    rig
}

#[test]
fn a_copy_has_the_start_the_numbers_and_the_timestamps_of_its_source_but_executes_no_command() {
    let mut rig = Rig::new();
    rig.append("s", &[b"trimmed", b"b", b"c"]);
    rig.advance_time(5_000);
    rig.request(Op::Append(append_op("s", command("fence", b"token"))));
    trim(&mut rig, 1);
    rig.advance_time(5_000);
    copy_of(&mut rig, "s");
    let mut rig = Rig::recover(rig.disk).unwrap().0;
    assert_eq!(records(&mut rig, "copy").len(), 4);
    assert_eq!(records(&mut rig, "copy"), records(&mut rig, "s"));
    assert_eq!(appended(rig.append_if("copy", Some(5), Some(""))).start.seq_num, 5);
}

#[test]
fn gaps_of_any_size_and_a_start_inside_a_kafka_batch_are_preserved() {
    let mut rig = rig_with_frames(config());
    trim(&mut rig, 1500);
    copy_of(&mut rig, "s");
    assert_eq!(records(&mut rig, "copy")[0].0.seq_num, 1500);
    assert_eq!(records(&mut rig, "copy"), records(&mut rig, "s"));
}

#[test]
fn kafka_batches_lose_their_leader_epoch() {
    let mut rig = Rig::new();
    rig.request(Op::CreateStream { target: target("s"), spec: spec(), request_key: None });
    stage_frame(&mut rig, &target("s"), &kafka(0..3, 10, Compression::Gzip));
    rig.settle();
    copy_of(&mut rig, "s");
    let epoch = |frames: Vec<Frame>| BatchHeader::parse(&frames[0].1).unwrap().leader_epoch;
    assert_eq!([epoch(frames_of(&mut rig, "s")), epoch(frames_of(&mut rig, "copy"))], [1, -1]);
}

#[test]
fn only_committed_transactions_are_copied_even_if_aborted_ones_have_left_the_row() {
    let mut rig = with_partition(Rig::new());
    abort_all(&mut rig, 0..400);
    for (sequence, outcome) in [(400, Some(Commit)), (401, Some(Abort)), (402, None)] {
        appended(rig.request(transactional(sequence, 2 * u64::from(sequence))));
        outcome.into_iter().for_each(|outcome| end(&mut rig, outcome, u64::from(sequence) + 1));
    }
    let source = row_of(&rig, "p");
    let frames = frames_of(&mut rig, "p");
    let without_pages = StreamCopy::new(&source, Position::ZERO).push(&(0..1), &frames[0].0, &frames[0].1);
    assert!(matches!(without_pages, Err(CopyError::MissingPage(_))), "{without_pages:?}");
    copy_of(&mut rig, "p");
    assert_eq!(records(&mut rig, "copy").iter().map(|(at, _)| at.seq_num).collect::<Vec<_>>(), [800]);
    assert_eq!((row_of(&rig, "copy").last_stable_offset(), producers_of(&rig, "copy")), (805, None));
}

#[test]
fn an_interrupted_restore_continues_after_a_crash_and_ignores_repeated_requests() {
    let mut rig = with_large_stream();
    let source = row_of(&rig, "s");
    let RestoreProgress { stream, tail, .. } = begin(&mut rig, &source);
    let all = appends(&mut rig, "s", tail);
    assert_eq!(rejected(append(&mut rig, stream, &all[1])), Rejected::SeqNumMismatch(0));
    appended(append(&mut rig, stream, &all[0]));
    let mut rig = Rig::recover(rig.disk).unwrap().0;
    assert!(matches!(append(&mut rig, stream, &all[0]), Reply::Done));
    assert_eq!(rejected(finish(&mut rig, stream, &source)), Rejected::SeqNumMismatch(1));
    copy_of(&mut rig, "s");
    rig.append("copy", &[b"new"]);
    assert!(begin(&mut rig, &source).is_complete);
    assert!(matches!(append(&mut rig, stream, &all[2]), Reply::Done));
    assert!(matches!(finish(&mut rig, stream, &source), Reply::Done));
    assert!(records(&mut rig, "copy")[..3] == records(&mut rig, "s"));
    assert_eq!(row_of(&rig, "copy").tail.seq_num, 4);
}

#[test]
fn clients_can_only_delete_an_unfinished_stream() {
    let mut rig = with_large_stream();
    let source = row_of(&rig, "s");
    let RestoreProgress { stream, tail, .. } = begin(&mut rig, &source);
    let all = appends(&mut rig, "s", tail);
    appended(append(&mut rig, stream, &all[0]));
    let mut rig = Rig::recover(rig.disk).unwrap().0;
    for op in [
        Op::Append(append_op("copy", batch(&[b"x"]))),
        Op::OpenSession { target: target("copy"), create: Some(spec()) },
        Op::Read(frames_read(&target("copy"), 0)),
        Op::CheckTail { target: target("copy"), create: None },
        Op::CreateStream { target: target("copy"), spec: spec(), request_key: Some(ID) },
        Op::EnsureStream { target: target("copy"), spec: spec(), omitted: OmittedLimits::NONE },
        Op::GetStreamConfig { target: target("copy") },
    ] {
        assert!(rejected(rig.request(op)).to_string().contains("is being restored"));
    }
    let watched = rig.request(Op::Watch(Watch::of_one(target("copy"), WatchMode::Poll)));
    assert!(matches!(&watched, Reply::Watched(statuses) if statuses[0].is_err()), "{watched:?}");
    assert!(matches!(rig.request(Op::DeleteStream { target: target("copy") }), Reply::Done));
    rig.advance_time(3_000);
    assert_eq!(begin(&mut rig, &source).tail, Position::ZERO);
    assert!(matches!(rejected(append(&mut rig, stream, &all[0])), Rejected::StreamNotFound(..)), "it has a new ID");
}

#[test]
fn a_restore_never_touches_a_stream_that_it_has_not_created() {
    let mut rig = Rig::new();
    rig.append("s", &[b"x"]);
    let source = row_of(&rig, "s");
    begin(&mut rig, &source);
    assert!(matches!(rejected(restore(&mut rig, ID + 1, RestoreAction::Begin(spec()))), Rejected::StreamExists(..)));
    let frames = appends(&mut rig, "s", Position::ZERO).remove(0);
    for action in
        [RestoreAction::Begin(spec()), RestoreAction::Append { stream: source.id, is_encrypted: false, frames }]
    {
        let request = RestoreRequest { target: target("s"), id: ID, action };
        assert!(matches!(rejected(rig.request(Op::Restore(Box::new(request)))), Rejected::StreamExists(..)));
    }
}

#[test]
fn only_its_own_topic_deletes_an_unfinished_partition() {
    let mut rig = with_partition(Rig::new());
    let source = row_of(&rig, "p");
    begin(&mut rig, &source);
    for (topic, is_deleted) in [(TopicId(1), false), (TOPIC, true)] {
        let action = Box::new(PartitionAction::Delete(topic));
        assert!(matches!(rig.request(Op::SyncPartition { target: target("copy"), action }), Reply::Done));
        assert_eq!(row_of(&rig, "copy").deleted_ms != 0, is_deleted);
    }
}

#[test]
fn retention_waits_for_the_end_of_the_restore_and_counts_from_the_copy() {
    let mut rig = Rig::new();
    rig.append("s", &[b"old"]);
    rig.advance_time(100_000);
    let retention = Some(RetentionPolicy::AgeSecs(60));
    let config = StreamConfig { retention, delete_on_empty_min_age_secs: Some(1), ..StreamConfig::default() };
    let source = Stream { config: Arc::new(config.resolve(&StreamConfig::default())), ..row_of(&rig, "s") };
    let RestoreProgress { stream, tail, .. } = begin(&mut rig, &source);
    rig.advance_time(10_000);
    let frames = appends(&mut rig, "s", tail).remove(0);
    appended(append(&mut rig, stream, &frames));
    assert!(matches!(finish(&mut rig, stream, &source), Reply::Done));
    rig.advance_time(50_000);
    assert_eq!(records(&mut rig, "copy"), records(&mut rig, "s"));
    rig.advance_time(20_000);
    assert!(matches!(rejected(rig.tail("copy")), Rejected::StreamNotFound(..)), "it has expired and was deleted");
}
