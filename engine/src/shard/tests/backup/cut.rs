//! Tests of the conditions under which a backup discards its cut.

use coordinators::transactions::{Participant, TransactionKey, TransactionOp, TransactionVersion};
use model::BasinId;
use model::kafka::ProducerEpoch;
use model::kafka::TransactionOutcome::Commit;
use registry::store::RowKind;

use super::*;
use crate::shard::tests::keyed_rows::topic_op;
use crate::shard::tests::markers;

const PRODUCER: ProducerEpoch = ProducerEpoch { id: 5, epoch: 0 };

fn transaction_op(op: TransactionOp) -> Op {
    Op::transaction(GroupId(2), TransactionRequest::Transaction(TransactionKey::new(BasinId(1), "app").unwrap(), op))
}

fn open_transaction(rig: &mut Rig) {
    rig.request(transaction_op(TransactionOp::Init { timeout_ms: 600_000, current: None, new_producer_id: Some(5) }));
    let participants = vec![Participant::Group("g".into())];
    rig.request(transaction_op(TransactionOp::Add { producer: PRODUCER, participants }));
}

fn commit_op() -> Op {
    let version = TransactionVersion::V1;
    transaction_op(TransactionOp::End { producer: PRODUCER, outcome: Commit, version, new_producer_id: None })
}

fn has_offsets(rig: &Rig) -> bool {
    rig.shard.groups.iter().any(|group| group.applied.keyed_rows.has_kind(RowKind::CommittedOffset))
}

/// Takes a backup. At the first request that `is_due` selects, calls `interfere` and commits an offset. Returns true if
/// the backup has that offset, which only a later cut can have.
fn takes_another_cut(rig: &mut Rig, is_due: impl Fn(&SnapshotMessage) -> bool, interfere: impl Fn(&mut Rig)) -> bool {
    let stored = back_up_while(rig, |rig, message| {
        if is_due(message) && !has_offsets(rig) {
            interfere(rig);
            commit(rig, "readers", 1, 1);
        }
    });
    assert!(has_offsets(rig));
    has_offsets(&stored.unwrap().restore())
}

#[test]
fn a_commit_waits_for_the_cut_and_invalidates_it_if_the_pause_has_run_out() {
    for is_slow in [false, true] {
        let mut rig = Rig::new();
        open_transaction(&mut rig);
        let interfere = |rig: &mut Rig| {
            if is_slow {
                rig.advance_time(2500);
            }
            let token = rig.send(commit_op());
            rig.settle();
            assert_eq!(rig.replies.contains_key(&token), is_slow);
            if is_slow {
                let Reply::Coordinator(due) = rig.request(Op::transaction(GroupId(2), TransactionRequest::TakeMarkers))
                else {
                    panic!("no markers")
                };
                let CoordinatorResponse::Transactions(TransactionResponse::Markers(mut due)) = *due else { panic!() };
                let report = TransactionRequest::ReportMarker { delivery: due.remove(0), is_done: true };
                rig.request(Op::transaction(GroupId(2), report));
            }
        };
        let is_due = |message: &SnapshotMessage| *message == SnapshotMessage::FetchRows(SnapshotCursor::Streams(0));
        assert_eq!(takes_another_cut(&mut rig, is_due, interfere), is_slow);
    }
}

#[test]
fn a_backup_fails_while_a_committed_transaction_lacks_a_marker() {
    let mut rig = Rig::new();
    open_transaction(&mut rig);
    rig.request(commit_op());
    assert_eq!(back_up_while(&mut rig, |_, _| {}).unwrap_err(), BackupError::TransactionCompleting(GroupId(2)));
}

#[test]
fn a_trim_that_overtakes_the_copy_invalidates_the_cut_only_in_a_partition_with_transactions() {
    for is_transactional in [false, true] {
        let mut rig = Rig::new();
        create_partition(&mut rig, "p");
        create_topic(&mut rig);
        for sequence in 0..2 {
            appended(rig.request(if is_transactional { markers::batch(sequence, 0) } else { numbered(sequence) }));
        }
        if is_transactional {
            markers::end(&mut rig, Commit, 1);
        }
        let is_due = |message: &SnapshotMessage| first_range(message).is_some();
        assert_eq!(takes_another_cut(&mut rig, is_due, |rig| trim(rig, "p", 1)), is_transactional);
    }
}

#[test]
fn a_topic_whose_restore_finishes_during_the_cut_invalidates_it() {
    for is_finished in [false, true] {
        let mut rig = Rig::new();
        let begin = TopicChange::BeginRestore { restore_id: 7, partitions_count: 1, settings: Vec::new() };
        rig.request(topic_op("copy", begin));
        let interfere = |rig: &mut Rig| {
            if is_finished {
                rig.request(topic_op("copy", TopicChange::FinishRestore));
            }
        };
        let is_due = |message: &SnapshotMessage| *message == SnapshotMessage::FetchRows(SnapshotCursor::Streams(0));
        assert_eq!(takes_another_cut(&mut rig, is_due, interfere), is_finished);
    }
}
