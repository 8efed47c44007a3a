//! Tests of transactions in a partition: markers, guards, a full log, and aborted ranges across restarts.

use coordinators::producers::{AbortedList, Guard};
use model::kafka::TransactionOutcome::{Abort, Commit};
use model::kafka::{Compression, ErrorCode, Marker, ProducerEpoch, ProducerSequence, TransactionOutcome};
use model::{Failure, Rejected, Unavailable};
use records::{NewRecord, Rules, build_transactional_batch, validate};

use super::produce::{TOPIC, producers_of, with_partition};
use super::{appended, rejected, tier};
use crate::event::{Event, Op, Produce, ProducersAction, ReadStart, Reply};
use crate::format::batch::aborted_page;
use crate::shard::test_harness::{Rig, target};

const PRODUCER: ProducerEpoch = ProducerEpoch { id: 5, epoch: 0 };

/// Returns a transactional batch with one record, and with a guard at `tail`.
pub(super) fn batch(sequence: u32, tail: u64) -> Op {
    let producer = ProducerSequence { id: PRODUCER.id, epoch: PRODUCER.epoch, sequence };
    let bytes = build_transactional_batch(&[NewRecord::default()], Compression::None, producer);
    let batch = validate(bytes, &Rules::default()).expect("valid");
    let guard = Some(Guard { tail, is_version_2: false });
    Op::Produce(Box::new(Produce {
        target: target("p"),
        topic_id: TOPIC,
        batch,
        leader_epoch: 1,
        guard,
        follows_unacknowledged: false,
        connection: 0,
    }))
}

fn marker(outcome: TransactionOutcome, transaction_number: u64) -> Op {
    Op::write_marker(target("p"), TOPIC, Marker { producer: PRODUCER, outcome, transaction_number })
}

pub(super) fn end(rig: &mut Rig, outcome: TransactionOutcome, transaction_number: u64) {
    let reply = rig.request(marker(outcome, transaction_number));
    assert!(matches!(reply, Reply::Done), "{reply:?}");
}

/// Aborts a transaction for each sequence number. Transaction `n` has the offsets `2n` and `2n + 1`.
pub(super) fn abort_all(rig: &mut Rig, sequences: std::ops::Range<u32>) {
    for sequence in sequences {
        rig.send(batch(sequence, 2 * u64::from(sequence)));
        rig.send(marker(Abort, u64::from(sequence) + 1));
        if sequence % 20 == 19 {
            rig.settle();
        }
    }
    rig.settle();
}

fn aborted(rig: &Rig) -> AbortedList {
    producers_of(rig, "p").expect("a producer has written").aborted_in(0..u64::MAX)
}

fn first_unstable(rig: &Rig) -> Option<u64> {
    producers_of(rig, "p")?.first_unstable_offset()
}

#[test]
fn a_repeated_marker_waits_for_the_original_and_appends_nothing() {
    let mut rig = with_partition(Rig::new());
    appended(rig.request(batch(0, 0)));
    let tokens = [marker(Commit, 1), batch(1, 2), marker(Commit, 1)].map(|op| rig.send(op));
    rig.step(Event::BurstEnd);
    assert!(tokens.iter().all(|token| !rig.replies.contains_key(token)));
    assert_eq!(first_unstable(&rig), Some(0), "a pending marker is not visible");
    rig.settle();
    let [original, next, repeated] = tokens.map(|token| rig.replies.remove(&token).expect("a reply"));
    assert!(matches!((original, repeated), (Reply::Done, Reply::Done)));
    assert_eq!((appended(next).tail.seq_num, first_unstable(&rig)), (3, Some(2)));
    let stats = rig.shard.stats();
    assert_eq!((stats.commit_markers_total, stats.open_transactions_count), (1, 1));
    end(&mut rig, Abort, 2);
    assert_eq!((stats.oldest_transaction_s.is_some(), rig.shard.stats().oldest_transaction_s), (true, None));
}

#[test]
fn a_pending_marker_refuses_the_batch_that_it_has_overtaken() {
    let mut rig = with_partition(Rig::new());
    let check = |guard| Op::producers(target("p"), TOPIC, ProducersAction::Check { producer: PRODUCER, guard });
    let Reply::Tail(tail) = rig.request(check(None)) else { panic!("the transaction is not open") };
    let guard = Some(Guard { tail: tail.seq_num, is_version_2: false });
    assert!(matches!(rig.request(check(guard)), Reply::Done));
    rig.send(marker(Abort, 1));
    assert_eq!(rejected(rig.request(batch(0, tail.seq_num))), Rejected::Kafka(ErrorCode::InvalidTxnState));
    assert!(matches!(rig.request(check(guard)), Reply::Tail(tail) if tail.seq_num == 1));
}

#[test]
fn a_forced_abort_appends_one_marker_and_the_coordinator_continues() {
    let mut rig = with_partition(Rig::new());
    appended(rig.request(batch(0, 0)));
    let abort = Op::producers(target("p"), TOPIC, ProducersAction::Abort { producer: PRODUCER, opened_before: 1 });
    assert!(matches!(rig.request(abort.clone()), Reply::Done));
    assert_eq!(appended(rig.request(batch(1, 2))).start.seq_num, 2);
    assert!(matches!(rig.request(abort), Reply::Done));
    assert_eq!((aborted(&rig).ranges.len(), first_unstable(&rig)), (1, Some(2)));
    end(&mut rig, Commit, 1);
    assert_eq!(first_unstable(&rig), None);
}

#[test]
fn a_transaction_ends_in_a_full_log() {
    let mut rig = with_partition(Rig::new());
    appended(rig.request(batch(0, 0)));
    while matches!(rig.append("bulk", &[&vec![b'x'; 1_000_000]]), Reply::Appended(_)) {}
    assert!(matches!(rig.request(batch(1, 0)), Reply::Failed(Failure::Unavailable(Unavailable::LogFull))));
    end(&mut rig, Commit, 1);
    assert_eq!(first_unstable(&rig), None);
}

#[test]
fn spilled_ranges_are_in_the_partition_and_survive_replay_and_checkpoints() {
    let mut rig = with_partition(Rig::new());
    abort_all(&mut rig, 0..400);
    appended(rig.request(batch(400, 800)));
    let before = producers_of(&rig, "p");
    let AbortedList { ranges, pages } = aborted(&rig);
    let Reply::Read(read) = rig.read("p", ReadStart::SeqNum(pages[0].offset)) else { panic!("the page is readable") };
    let spilled = aborted_page(&read.frames.list[0].1).expect("the marker has a page");
    assert!(spilled.iter().chain(&ranges).map(|range| range.first_offset).eq((0..800).step_by(2)));

    rig = Rig::recover(rig.disk).expect("intact").0;
    assert_eq!(producers_of(&rig, "p"), before);
    while rig.disk.checkpoint.is_none() {
        rig.fill_segment();
    }
    rig = Rig::recover(rig.disk).expect("intact").0;
    assert_eq!((producers_of(&rig, "p"), rig.shard.stats().open_transactions_count), (before, 1));

    rig.request(Op::TrimStream { target: target("p"), topic_id: Box::new(TOPIC), up_to: Some(799) });
    assert_eq!(aborted(&rig), AbortedList { ranges: ranges[ranges.len() - 1..].to_vec(), pages: Vec::new() });
}

#[test]
fn ranges_leave_the_row_only_when_the_tier_has_their_page() {
    let mut rig = with_partition(tier::rig());
    abort_all(&mut rig, 0..400);
    assert_eq!(aborted(&rig).ranges.len(), 400);
    rig.fill_segment();
    rig.advance_time(60_000);
    end(&mut rig, Commit, 1000);
    let AbortedList { ranges, pages } = aborted(&rig);
    assert_eq!((pages.len(), ranges[0].first_offset), (1, pages[0].last_offset + 1));
}

#[test]
fn ranges_stay_in_the_row_while_an_unfinished_catalog_lacks_their_page() {
    let mut rig = with_partition(tier::rig());
    rig.advance_time(120_000);
    rig.held_catalogs = Some(Vec::new());
    abort_all(&mut rig, 0..1);
    rig.advance_time(120_000);
    assert_eq!(rig.shard.dispatcher.tier.cataloged_slot(), Some(rig.slot(target("p").group.0)));
    abort_all(&mut rig, 1..400);
    rig.fill_segment();
    rig.advance_time(60_000);
    end(&mut rig, Commit, 1000);
    assert_eq!(aborted(&rig).ranges.len(), 400);
    rig.held_catalogs.take().into_iter().flatten().for_each(|done| rig.step(Event::Tier(done)));
    end(&mut rig, Commit, 1001);
    assert_eq!(aborted(&rig).pages.len(), 1);
}
