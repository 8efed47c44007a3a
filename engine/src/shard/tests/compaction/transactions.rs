//! Tests of compaction and `read_committed` reads in a partition that has transactions.

use coordinators::producers::Guard;
use model::kafka::{BatchHeader, Marker, ProducerEpoch, TransactionOutcome};
use records::build_transactional_batch;

use super::*;
use crate::event::{Follow, StreamStatus, Watch, WatchMode};
use crate::read::committed::{AbortedLookup, BatchRole, LookupStep, PageCache};
use crate::shard::tests::produce::TOPIC;

/// A producer of transaction version 1, which keeps its epoch.
struct Writer {
    id: u64,
    sequence: u32,
}

impl Writer {
    const fn new(id: u64) -> Self {
        Self { id, sequence: 0 }
    }

    /// Writes one record for each key, and returns the offset of the first.
    fn write(&mut self, rig: &mut Rig, keys: &[&str]) -> u64 {
        let record = |key| NewRecord { key: Some(str::as_bytes(key)), value: Some(b"v"), ..NewRecord::default() };
        let records: Vec<_> = keys.iter().copied().map(record).collect();
        let producer = ProducerSequence { id: self.id, epoch: 0, sequence: self.sequence };
        self.sequence += keys.len() as u32;
        let batch = validate(build_transactional_batch(&records, Compression::None, producer), &Rules::default());
        let guard = Some(Guard { tail: status(rig).tail.seq_num, is_version_2: false });
        let produce = Produce {
            target: target("s"),
            topic_id: TOPIC,
            batch: batch.unwrap(),
            leader_epoch: 1,
            guard,
            follows_unacknowledged: false,
            connection: 0,
        };
        appended(rig.request(Op::Produce(Box::new(produce)))).start.seq_num
    }

    fn end(&self, rig: &mut Rig, outcome: TransactionOutcome) {
        let producer = ProducerEpoch { id: self.id, epoch: 0 };
        let marker = Marker { producer, outcome, transaction_number: self.sequence.into() };
        let reply = rig.request(Op::write_marker(target("s"), TOPIC, marker));
        assert!(matches!(reply, Reply::Done), "{reply:?}");
    }

    fn commit(&self, rig: &mut Rig) {
        self.end(rig, TransactionOutcome::Commit);
    }

    fn abort(&self, rig: &mut Rig) {
        self.end(rig, TransactionOutcome::Abort);
    }
}

fn status(rig: &mut Rig) -> StreamStatus {
    let Reply::Watched(mut statuses) = rig.request(Op::Watch(Watch::of_one(target("s"), WatchMode::Poll))) else {
        panic!("no status")
    };
    statuses.remove(0).unwrap()
}

/// Reads as Fetch does. Returns the first offset of each committed batch, and the numbers of markers and page reads.
fn read_committed(rig: &mut Rig) -> (Vec<u64>, usize, usize) {
    let status = status(rig);
    let mut cache = PageCache::default();
    let mut lookup = AbortedLookup::new((target("s").group, status.stream));
    let mut offset = status.trim_point;
    let mut committed = Vec::new();
    let mut markers_count = 0;
    let mut pages_count = 0;
    while offset < status.stable_seq_num {
        let step = lookup.next_step(offset, &cache);
        let limits = ReadLimits { batches: 1, whole_frames: true, ..ReadLimits::default() };
        match (step, rig.request(step.op(target("s"), offset, limits))) {
            (LookupStep::Query, Reply::Watched(mut all)) => lookup.on_status(offset, all.remove(0).unwrap()).unwrap(),
            (LookupStep::ReadPage { .. }, Reply::Read(read)) => {
                lookup.on_page(&read.frames, &mut cache).unwrap();
                pages_count += 1;
            }
            (LookupStep::Read { .. }, Reply::Read(read)) => {
                for (_, batch) in read.frames.list.iter().filter(|(frame, _)| frame.is_kafka()) {
                    let role = lookup.classify(batch);
                    let base_offset = BatchHeader::parse(batch).unwrap().base_offset;
                    committed.extend(matches!(role, BatchRole::Committed { .. }).then_some(base_offset));
                    markers_count += usize::from(matches!(role, BatchRole::Marker { .. }));
                }
                offset = read.next_seq_num;
            }
            unexpected => panic!("{unexpected:?}"),
        }
    }
    (committed, markers_count, pages_count)
}

#[test]
fn an_aborted_value_replaces_nothing_and_is_removed_with_the_markers() {
    let rig = &mut compacted(Rig::new(), eager());
    let mut writer = Writer::new(1);
    writer.write(rig, &["a", "b"]);
    writer.commit(rig);
    writer.write(rig, &["a", "c"]);
    writer.abort(rig);
    assert_eq!(read_committed(rig), (vec![0], 2, 0));

    assert_eq!(compact(rig), 1);

    assert_eq!((numbers(rig), read_committed(rig)), (vec![0, 1], (vec![0], 0, 0)));
    assert_eq!(status(rig).aborted_end_seq_num, 0, "the switch drops the aborted range");
}

#[test]
fn a_pass_ends_at_an_open_transaction_and_is_not_repeated_while_that_stays_open() {
    let rig = &mut compacted(Rig::new(), eager());
    let mut writer = Writer::new(1);
    append(rig, &[("a", Some("0")), ("a", Some("1"))]);
    writer.write(rig, &["a"]);
    append(rig, &[("a", Some("3"))]);
    assert_eq!([compact(rig), compact(rig)], [1, 0]);
    assert_eq!(numbers(rig), [1, 2, 3]);
    writer.commit(rig);
    assert_eq!((compact(rig), numbers(rig)), (1, vec![3]));
}

#[test]
fn an_aborted_range_that_straddles_the_end_of_a_pass_still_applies_after_it() {
    let rig = &mut compacted(Rig::new(), eager());
    let mut straddling = Writer::new(1);
    let mut open = Writer::new(2);
    straddling.write(rig, &["a"]);
    straddling.commit(rig);
    straddling.write(rig, &["a"]);
    open.write(rig, &["b"]);
    straddling.write(rig, &["a"]);
    straddling.abort(rig);
    compact(rig);
    open.commit(rig);
    assert_eq!((numbers(rig), read_committed(rig).0), (vec![0, 3, 4], vec![0, 3]));
    compact(rig);
    assert_eq!(numbers(rig), [0, 3]);
}

#[test]
fn a_trim_after_a_pass_gives_no_grace_period_to_the_aborted_records_that_it_replaced() {
    let rig = &mut compacted(Rig::new(), eager());
    let mut writer = Writer::new(1);
    writer.write(rig, &["a"]);
    writer.abort(rig);
    read_committed(rig);
    compact(rig);
    trim(rig, 2);
    let limits = ReadLimits { batches: 1, whole_frames: true, ..ReadLimits::default() };
    let Reply::Read(read) = rig.request(Op::Follow(Follow { target: target("s"), from_seq_num: 0, limits })) else {
        panic!("the follow failed")
    };
    assert_eq!(read.frames.from_seq_num, 2);
}

#[test]
#[ignore = "slow"]
fn readers_and_passes_find_the_aborted_ranges_that_have_moved_to_pages() {
    let rig = &mut compacted(Rig::new(), eager());
    let mut long = Writer::new(1);
    let mut short = Writer::new(2);
    let mut committed = Vec::new();
    for n in 0..560 {
        let key = (n / 100).to_string();
        if n % 100 == 0 {
            committed.push(short.write(rig, &[&key]));
            short.commit(rig);
            long.write(rig, &[&key]);
        }
        short.write(rig, &[&key]);
        short.abort(rig);
        if n == 350 || n == 559 {
            long.abort(rig);
        }
    }
    let (found, _, pages_count) = read_committed(rig);
    assert!(found == committed && pages_count > 1, "{found:?} from {pages_count} pages");
    compact(rig);
    assert_eq!((numbers(rig), read_committed(rig)), (committed.clone(), (committed, 0, 0)));
}
