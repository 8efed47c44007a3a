//! Tests of failovers and restores.

use model::lineage::RESTORE_TERM_STEP;
use registry::store::RowKind;

use super::harness::*;

#[test]
fn a_new_leader_finishes_a_commit_without_any_request() {
    let (mut host, producer) = Host::with_open_transaction();
    let next = host.end(producer, Commit, V2).unwrap();
    let markers = host.deliver_markers();
    host.fail_over(1);
    assert_eq!(host.deliver_markers(), markers, "the completion was not written yet");
    host.sleep(1_000);
    host.fail_over(1);
    assert_eq!((host.deliver_markers(), host.rows.len()), (vec![], 1));
    assert_eq!(host.end(producer, Commit, V2), Ok(next));
}

#[test]
fn a_failover_does_not_extend_a_timeout() {
    let (mut host, _) = Host::with_open_transaction();
    host.sleep(TIMEOUT_MS - 10);
    host.rows.remove(&host.key.row(RowKind::UnfinishedTransaction));
    host.fail_over(1);
    host.sleep(9);
    assert_eq!(host.take_markers(), []);
    host.sleep(1);
    assert_eq!(host.take_markers()[0].marker.outcome, Abort);
}

#[test]
fn a_restore_aborts_the_open_transaction_and_retires_the_producer_id() {
    let (mut host, old) = Host::with_open_transaction();
    host.fail_over(RESTORE_TERM_STEP);
    let marker = host.deliver_markers()[0].marker;
    assert_eq!((marker.outcome, marker.producer), (Abort, ProducerEpoch { epoch: 32_767, ..old }));
    host.fail_over(1);
    assert_eq!(host.add(old, [0]), Err(ErrorCode::ProducerFenced));
    assert_eq!(host.end(old, Abort, V2), Err(ErrorCode::ProducerFenced));
    assert_eq!(host.init(Some(old)), Err(ErrorCode::ProducerFenced));
    let new = host.init(None).unwrap();
    assert_ne!(new.id, old.id);
    host.add(new, [0]).unwrap();
}

#[test]
fn a_restore_keeps_a_commit_and_fences_its_producer() {
    let (mut host, producer) = Host::with_open_transaction();
    let next = host.end(producer, Commit, V2).unwrap();
    let markers = host.take_markers();
    host.fail_over(RESTORE_TERM_STEP);
    assert_eq!(host.deliver_markers(), markers);
    assert_eq!(host.end(producer, Commit, V2), Ok(next));
    assert_eq!(host.add(next, [0]), Err(ErrorCode::ProducerFenced));
}

#[test]
fn a_restored_commit_does_not_confirm_a_later_one_of_the_same_epoch() {
    let (mut host, producer) = Host::with_open_transaction();
    host.end(producer, Commit, V1).unwrap();
    host.fail_over(RESTORE_TERM_STEP);
    assert_eq!(host.end(producer, Commit, V1), Err(ErrorCode::ProducerFenced));
}

#[test]
fn an_unreadable_row_is_left_alone() {
    let (mut host, _) = Host::with_open_transaction();
    host.rows.insert(host.key.row(RowKind::TransactionalId), vec![0xff].into());
    let rows = host.rows.clone();
    host.fail_over(1);
    host.sleep(2 * TransactionConfig::DEFAULT.id_expiration_ms);
    assert_eq!((host.init(None), host.rows), (Err(ErrorCode::UnknownServerError), rows));
}
