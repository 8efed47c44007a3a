//! Tests of the delivery of markers, and of the requests that wait for it.

use model::lineage::RESTORE_TERM_STEP;

use super::harness::*;
use crate::transactions::limits::{MARKER_TIMEOUT_MS, MARKERS_MAX, WAIT_MS_MAX};

#[test]
fn the_next_transaction_starts_when_the_last_marker_is_acknowledged() {
    let (mut host, producer) = Host::with_open_transaction();
    host.add(producer, [1]).unwrap();
    let next = host.end(producer, Commit, V2).unwrap();
    let add = host.send_op(add_op(next, [2]));
    for delivery in host.take_markers() {
        assert_eq!(host.response(add), None);
        host.report(&delivery, true);
    }
    assert!(matches!(host.response(add), Some(TransactionResponse::Confirmed { .. })));
    assert_eq!(host.describe().unwrap().participants, [partition(2)]);
}

#[test]
fn a_request_waits_for_a_limited_time() {
    let (mut host, producer) = Host::with_open_transaction();
    host.end(producer, Commit, V1).unwrap();
    let add = host.send_op(add_op(producer, [0]));
    host.sleep(WAIT_MS_MAX - 1);
    assert_eq!(host.response(add), None);
    host.sleep(1);
    assert_eq!(host.response(add), Some(TransactionResponse::Failed(ErrorCode::ConcurrentTransactions)));
}

#[test]
fn failed_and_unreported_markers_are_handed_out_again() {
    let (mut host, producer) = Host::with_open_transaction();
    host.end(producer, Commit, V1).unwrap();
    let first = host.take_markers();
    for (has_failed, pause_ms) in [(true, 10), (true, 20), (false, MARKER_TIMEOUT_MS), (true, 40)] {
        if has_failed {
            host.report(&first[0], false);
        }
        host.sleep(pause_ms - 1);
        assert_eq!(host.take_markers(), []);
        host.sleep(1);
        assert_eq!(host.take_markers(), first);
    }
}

#[test]
fn failing_markers_make_way_for_the_others_and_keep_their_backoff() {
    let (mut host, producer) = Host::with_open_transaction();
    host.add(producer, 0..200).unwrap();
    host.end(producer, Commit, V1).unwrap();
    let failing = host.take_markers();
    failing.iter().for_each(|delivery| host.report(delivery, false));
    assert_eq!(host.deliver_markers().len(), 200 - MARKERS_MAX);
    host.sleep(10);
    assert_eq!(host.take_markers(), failing);
    failing.iter().for_each(|delivery| host.report(delivery, false));
    host.sleep(19);
    assert_eq!(host.take_markers(), []);
    host.sleep(1);
    assert_eq!((host.deliver_markers(), host.state()), (failing, TransactionState::CompleteCommit));
}

#[test]
fn a_late_report_does_not_complete_the_next_transaction() {
    let (mut host, producer) = Host::with_open_transaction();
    host.end(producer, Commit, V1).unwrap();
    let first = host.deliver_markers().remove(0);
    host.add(producer, [0]).unwrap();
    host.now.wall_ms -= 10_000;
    host.end(producer, Commit, V1).unwrap();
    host.report(&first, true);
    assert_eq!(host.state(), TransactionState::PrepareCommit);
    assert_eq!(host.deliver_markers()[0].marker.transaction_number, first.marker.transaction_number + 1);
}

#[test]
fn a_large_transaction_does_not_delay_a_small_one() {
    let (mut host, large) = Host::with_open_transaction();
    host.add(large, 0..1_000).unwrap();
    host.end(large, Commit, V1).unwrap();
    let in_flight = host.take_markers();
    assert_eq!(in_flight.len(), MARKERS_MAX);

    host.key = key("small");
    let small = host.init(None).unwrap();
    host.add(small, [0]).unwrap();
    host.end(small, Commit, V1).unwrap();
    assert_eq!((host.deliver_markers().len(), host.state()), (1, TransactionState::CompleteCommit));

    host.key = key("app");
    in_flight.iter().for_each(|delivery| host.report(delivery, true));
    assert_eq!((host.deliver_markers().len(), host.state()), (1_000 - MARKERS_MAX, TransactionState::CompleteCommit));
}

#[test]
fn a_deleted_basin_leaves_no_markers_or_waiting_requests() {
    let (mut host, producer) = Host::with_open_transaction();
    host.end(producer, Commit, V1).unwrap();
    let add = host.send_op(add_op(producer, [0]));
    let mut responses = Vec::new();
    host.coordinator.drop_basin(BASIN, &mut responses);
    host.rows.clear();
    assert_eq!(responses, [(add, TransactionResponse::Failed(ErrorCode::NotCoordinator))]);
    host.sleep(0);
    assert_eq!((host.take_markers(), host.coordinator.next_deadline_ms()), (vec![], None));
}

#[test]
fn the_reason_for_an_abort_by_the_coordinator_is_reported_once() {
    let reasons_after = |event: fn(&mut Host, ProducerEpoch)| {
        let (mut host, producer) = Host::with_open_transaction();
        host.add(producer, [1]).unwrap();
        event(&mut host, producer);
        let first = host.take_markers();
        host.sleep(MARKER_TIMEOUT_MS);
        let repeated = host.take_markers();
        assert_eq!((first.len(), repeated.len()), (2, 2));
        first.iter().chain(&repeated).filter_map(|delivery| delivery.abort_reason).collect::<Vec<_>>()
    };
    assert_eq!(reasons_after(|host, _| host.sleep(TIMEOUT_MS)), [AbortReason::Timeout]);
    assert_eq!(reasons_after(|host, _| _ = host.send_op(init_op(None))), [AbortReason::NewProducer]);
    assert_eq!(reasons_after(|host, it| _ = host.send_op(init_op(Some(it)))), [AbortReason::ProducerRecovery]);
    let by_operator = reasons_after(|host, producer| _ = host.send_op(TransactionOp::TimeOut { producer }));
    assert_eq!(by_operator, [AbortReason::Operator]);
    assert_eq!(reasons_after(|host, _| host.fail_over(RESTORE_TERM_STEP)), [AbortReason::Restore]);
    assert_eq!(reasons_after(|host, producer| _ = host.end(producer, Abort, V2)), []);
}

const fn init_op(current: Option<ProducerEpoch>) -> TransactionOp {
    TransactionOp::Init { timeout_ms: 1_000, current, new_producer_id: None }
}
