//! Tests of transactions in a restore whose catalog is older or newer than its records, and in an adopted stream.

use coordinators::producers::{Guard, Producers};
use model::Rejected;
use model::kafka::TransactionOutcome::{Abort, Commit};
use model::kafka::{Compression, ErrorCode, Marker, ProducerEpoch, ProducerSequence, TopicId, TransactionOutcome};
use records::{NewRecord, Rules, build_transactional_batch, validate};

use super::produce::{TOPIC, bind, create_partition, producers_of, unbind};
use super::tier::{restored_without, rig, tiered};
use super::{appended, rejected};
use crate::event::{Op, Produce, Reply};
use crate::shard::test_harness::{MemoryDisk, Rig, target};

fn tail(rig: &mut Rig) -> u64 {
    let Reply::Tail(tail) = rig.tail("p") else { panic!("the stream exists") };
    tail.seq_num
}

/// Writes one record in a transaction, and returns its offset.
pub(super) fn write(rig: &mut Rig, id: u64, sequence: u32) -> u64 {
    let producer = ProducerSequence { id, epoch: 0, sequence };
    let batch = build_transactional_batch(&[NewRecord::default()], Compression::None, producer);
    let batch = validate(batch, &Rules::default()).expect("valid");
    let guard = Some(Guard { tail: tail(rig), is_version_2: false });
    let produce = Produce {
        target: target("p"),
        topic_id: TOPIC,
        batch,
        leader_epoch: 0,
        guard,
        follows_unacknowledged: false,
        connection: 0,
    };
    appended(rig.request(Op::Produce(Box::new(produce)))).start.seq_num
}

pub(super) fn end(rig: &mut Rig, id: u64, outcome: TransactionOutcome, transaction_number: u64) {
    let marker = Marker { producer: ProducerEpoch { id, epoch: 0 }, outcome, transaction_number };
    assert!(matches!(rig.request(Op::write_marker(target("p"), TOPIC, marker)), Reply::Done));
}

/// Gives the stream to another topic and back without unbinding it, as the reconciler may after a restore.
fn rebind(rig: &mut Rig) {
    bind(rig, TopicId(78), 2);
    bind(rig, TOPIC, 3);
}

fn upload(rig: &mut Rig) -> MemoryDisk {
    rig.fill_segment();
    rig.advance_time(60_000);
    rig.disk.clone()
}

/// Returns the tier after each of three uploads. Producer 1 aborts and then commits, and producer 2 never ends.
fn three_uploads() -> [MemoryDisk; 3] {
    let mut rig = rig();
    create_partition(&mut rig, "p");
    assert_eq!(write(&mut rig, 1, 0), 0);
    let first = upload(&mut rig);
    end(&mut rig, 1, Abort, 1);
    let second = upload(&mut rig);
    assert_eq!([write(&mut rig, 1, 1), write(&mut rig, 2, 0)], [2, 3]);
    end(&mut rig, 1, Commit, 2);
    [first, second, upload(&mut rig)]
}

fn restored_rig(catalogs: &MemoryDisk, chunks: &MemoryDisk, missing: &[tiering::Chunk], skipped: u32) -> Rig {
    let source = MemoryDisk { catalogs: catalogs.catalogs.clone(), ..chunks.clone() };
    Rig::recover_with(tiered(), restored_without(missing, &source, skipped).0).expect("the restored log recovers").0
}

/// Returns the producer, first offset and last offset of each aborted transaction. None may be open.
fn aborted(rig: &mut Rig) -> Vec<(u64, u64, u64)> {
    rig.settle();
    let producers = producers_of(rig, "p").expect("the partition has producers");
    assert_eq!(producers.first_unstable_offset(), None);
    producers
        .aborted_in(0..u64::MAX)
        .ranges
        .iter()
        .map(|it| (it.producer_id, it.first_offset, it.last_offset))
        .collect()
}

#[test]
#[ignore = "slow"]
fn a_restore_applies_newer_markers_and_aborts_what_stays_open() {
    let [old, _, new] = three_uploads();
    for (catalogs, skipped) in [(&old, 0), (&new, 0), (&old, 100)] {
        let mut rig = restored_rig(catalogs, &new, &[], skipped);
        let marker_offset = 5 + u64::from(skipped);
        assert_eq!(aborted(&mut rig), [(1, 0, 1), (2, 3, marker_offset)]);
        assert_eq!(write(&mut rig, 3, 0), marker_offset + 1);
    }
}

#[test]
fn a_transaction_whose_abort_marker_is_not_restored_cannot_be_committed() {
    let [old, _, new] = three_uploads();
    for catalogs in [&old, &new] {
        let mut rig = restored_rig(catalogs, &old, &[], 0);
        end(&mut rig, 1, Commit, 3);
        assert_eq!((aborted(&mut rig), tail(&mut rig)), (vec![(1, 0, 1)], 2));
    }
}

#[test]
#[ignore = "slow"]
fn a_later_commit_marker_does_not_replace_an_abort_marker_in_a_lost_chunk() {
    let [old, _, new] = three_uploads();
    let chunks = new.tier.load_chunks(target("p").group).expect("intact");
    let stream = chunks.iter().flat_map(|(_, rows)| rows).map(|row| row.key.stream).min().expect("there are rows");
    let has_marker = |row: &table::Row| row.key.stream == stream && row.key.first_seq_num == 1;
    let lost = chunks.iter().find(|(_, rows)| rows.iter().any(has_marker)).expect("the marker was uploaded").0;
    assert_eq!(aborted(&mut restored_rig(&old, &new, &[lost], 0)), [(1, 0, 1), (2, 3, 5)]);
}

#[test]
fn a_commit_in_the_next_topic_does_not_expose_an_open_transaction_of_the_previous_one() {
    let mut rig = rig();
    create_partition(&mut rig, "p");
    write(&mut rig, 1, 0);
    let old = upload(&mut rig);
    assert_eq!(rejected(unbind(&mut rig)), Rejected::Kafka(ErrorCode::ConcurrentTransactions));
    end(&mut rig, 1, Abort, 1);
    assert!(matches!(unbind(&mut rig), Reply::Done));
    bind(&mut rig, TOPIC, 2);
    write(&mut rig, 1, 0);
    end(&mut rig, 1, Commit, 2);
    let new = upload(&mut rig);
    assert_eq!(aborted(&mut restored_rig(&old, &new, &[], 0)), [(1, 0, 1)]);
}

#[test]
fn a_restore_finds_the_transactions_of_a_stream_that_was_adopted_after_the_catalog() {
    let mut rig = rig();
    create_partition(&mut rig, "p");
    unbind(&mut rig);
    let old = upload(&mut rig);
    bind(&mut rig, TOPIC, 2);
    assert_eq!([write(&mut rig, 1, 0), write(&mut rig, 2, 0), write(&mut rig, 3, 0)], [0, 1, 2]);
    end(&mut rig, 1, Abort, 1);
    end(&mut rig, 2, Commit, 1);
    let new = upload(&mut rig);
    let mut restored = restored_rig(&old, &new, &[], 0);
    bind(&mut restored, TOPIC, 2);
    assert_eq!(aborted(&mut restored), [(1, 0, 3), (3, 2, 5)]);
}

#[test]
fn an_adopted_stream_keeps_its_aborted_transactions_and_aborts_the_open_ones() {
    let mut rig = Rig::new();
    create_partition(&mut rig, "p");
    write(&mut rig, 1, 0);
    end(&mut rig, 1, Abort, 1);
    assert_eq!([write(&mut rig, 2, 0), write(&mut rig, 3, 0)], [2, 3]);
    rebind(&mut rig);
    assert_eq!(write(&mut rig, 2, 0), 4, "the batch is not mistaken for a retry");
    end(&mut rig, 2, Commit, 2);
    assert_eq!(aborted(&mut rig), [(1, 0, 1), (2, 2, 3), (3, 3, 3)]);
}

#[test]
fn the_release_of_a_page_keeps_the_transactions_that_an_adoption_has_aborted() {
    let mut rig = Rig::new();
    create_partition(&mut rig, "p");
    write(&mut rig, 2, 0);
    // The last of these markers holds the first page.
    for sequence in 0..257 {
        write(&mut rig, 1, sequence);
        end(&mut rig, 1, Abort, u64::from(sequence) + 1);
    }
    rebind(&mut rig);
    let producers = producers_of(&rig, "p").expect("the ranges remain");
    assert_eq!(Producers::decode(&producers.encode()).as_ref(), Some(&*producers));
    assert_eq!(aborted(&mut rig).len(), 258);
    end(&mut rig, 3, Commit, 1);
    assert_eq!(aborted(&mut rig), [(1, 513, 514), (2, 0, 514)]);
}
