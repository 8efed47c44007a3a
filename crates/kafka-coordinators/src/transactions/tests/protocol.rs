//! Tests of epochs, retries and fencing.

use super::harness::*;
use crate::transactions::{ListRequest, read_replica};
use crate::{CoordinatorRequest, CoordinatorResponse};

#[test]
fn repeated_end_succeeds_before_and_after_the_markers() {
    for (version, outcome, opposite) in
        [(V1, Commit, Abort), (V1, Abort, Commit), (V2, Commit, Abort), (V2, Abort, Commit)]
    {
        let (mut host, producer) = Host::with_open_transaction();
        let next = host.end(producer, outcome, version).unwrap();
        assert_eq!(next, if version == V2 { next_epoch(producer) } else { producer });
        for markers_count in [1, 0] {
            assert_eq!(host.end(producer, outcome, version), Ok(next));
            assert_eq!(host.end(producer, opposite, version), Err(ErrorCode::InvalidTxnState));
            assert_eq!(host.deliver_markers().len(), markers_count);
        }
    }
}

#[test]
fn a_resumed_producer_can_repeat_a_commit_with_the_other_version() {
    for (first, second) in [(V1, V2), (V2, V1)] {
        let (mut host, producer) = Host::with_open_transaction();
        let next = host.end(producer, Commit, first).unwrap();
        assert_eq!(host.end(producer, Commit, second), Ok(next));
    }
}

#[test]
fn delayed_requests_do_not_end_the_next_transaction() {
    let (mut host, old) = Host::with_open_transaction();
    let new = host.end(old, Abort, V2).unwrap();
    host.add(new, [0]).unwrap();
    assert_eq!(host.end(old, Abort, V2), Err(ErrorCode::ProducerFenced));
    assert_eq!(host.init(Some(old)), Err(ErrorCode::ProducerFenced));
    assert_eq!(host.state(), TransactionState::Ongoing);
}

#[test]
fn a_new_producer_aborts_the_open_transaction_and_fences_the_old_one() {
    let (mut host, old) = Host::with_open_transaction();
    let init = host.send_op(TransactionOp::Init { timeout_ms: 1, current: None, new_producer_id: None });
    assert_eq!(host.end(old, Abort, V2), Err(ErrorCode::ProducerFenced));
    let marker = host.deliver_markers()[0].marker;
    assert_eq!((marker.producer, marker.outcome), (next_epoch(old), Abort));
    assert_eq!(host.response(init), Some(TransactionResponse::Producer(next_epoch(marker.producer))));
    assert_eq!(host.add(old, [0]), Err(ErrorCode::ProducerFenced));
    assert_eq!(host.init(Some(old)), Err(ErrorCode::ProducerFenced));
}

#[test]
fn a_repeated_epoch_bump_returns_the_same_epoch_and_keeps_a_commit() {
    let (mut host, first) = Host::with_open_transaction();
    let second = host.init(Some(first)).unwrap();
    assert_eq!((second, host.init(Some(first))), (next_epoch(first), Ok(second)));
    host.add(second, [0]).unwrap();
    let third = host.end(second, Commit, V2).unwrap();
    assert_eq!(host.init(Some(second)), Ok(third));
    assert_eq!(host.end(second, Commit, V2), Ok(third));
}

#[test]
fn only_version_2_may_abort_without_a_transaction() {
    let mut host = Host::new();
    let producer = host.init(None).unwrap();
    for (outcome, version) in [(Commit, V1), (Abort, V1), (Commit, V2)] {
        assert_eq!(host.end(producer, outcome, version), Err(ErrorCode::InvalidTxnState));
    }
    assert_eq!(host.end(producer, Abort, V2), Ok(next_epoch(producer)));
    assert_eq!((host.state(), host.take_markers()), (TransactionState::CompleteAbort, vec![]));
}

#[test]
fn a_timeout_aborts_and_the_producer_recovers() {
    let (mut host, producer) = Host::with_open_transaction();
    host.sleep(TIMEOUT_MS - 1);
    host.add(producer, [1]).unwrap();
    host.sleep(1);
    assert_eq!(host.deliver_markers().iter().filter(|it| it.marker.outcome == Abort).count(), 2);
    assert_eq!(host.end(producer, Commit, V1), Err(ErrorCode::ProducerFenced));
    assert_eq!(host.end(producer, Commit, V2), Err(ErrorCode::InvalidTxnState));
    assert_eq!(host.end(producer, Abort, V2), Ok(next_epoch(producer)));
    assert_eq!(host.init(Some(producer)), Ok(next_epoch(producer)));
}

#[test]
fn the_last_epoch_is_followed_by_a_new_producer_id() {
    let mut original = Host::new();
    let last = (0..i16::MAX).fold(None, |_, _| original.init(None).ok()).unwrap();
    assert_eq!(last.epoch, 32_766);
    original.add(last, [0]).unwrap();
    let endings: [fn(&mut Host, ProducerEpoch) -> _; 3] = [
        |host, last| host.end(last, Commit, V2),
        |host, last| host.init(Some(last)),
        |host, last| {
            host.sleep(TIMEOUT_MS);
            host.end(last, Abort, V2)
        },
    ];
    for ending in endings {
        let mut host = Host::new();
        host.rows.clone_from(&original.rows);
        host.fail_over(1);
        let new = ending(&mut host, last).unwrap();
        assert!(new.id != last.id && new.epoch == 0);
        assert!(host.deliver_markers().iter().all(|it| it.marker.producer == next_epoch(last)));
        assert_eq!(ending(&mut host, last), Ok(new), "a retry");
        assert_eq!((host.add(last, [0]), host.add(new, [0])), (Err(ErrorCode::InvalidProducerIdMapping), Ok(())));
    }
}

#[test]
fn verification_is_forwardable_and_reports_each_participant() {
    let (mut host, producer) = Host::with_open_transaction();
    host.end(producer, Commit, V1).unwrap();
    let last_transaction_number = host.deliver_markers()[0].marker.transaction_number;
    let group = Participant::Group("readers".to_owned());
    host.call(TransactionOp::Add { producer, participants: vec![group.clone(), partition(1)] }).unwrap();

    let verify = TransactionOp::Verify { producer, participants: vec![partition(0), partition(1), group] };
    let request = CoordinatorRequest::Transactions(TransactionRequest::Transaction(host.key.clone(), verify.clone()));
    assert_eq!(CoordinatorRequest::decode(&request.encode()), Some(request));
    let confirmed = host.call(verify).unwrap();
    assert_eq!(
        confirmed,
        TransactionResponse::Confirmed { included: vec![false, true, true], last_transaction_number }
    );
    let list = ListRequest { basin: host.key.basin(), after: None, only_unfinished: true };
    let listed = read_replica(&host.rows, &list);
    assert!(matches!(&listed, TransactionResponse::Listed { items, .. } if items.len() == 1));
    let request = CoordinatorRequest::Transactions(TransactionRequest::ReadReplica(list));
    assert_eq!(CoordinatorRequest::decode(&request.encode()), Some(request));
    for response in [confirmed, listed, TransactionResponse::Failed(ErrorCode::ProducerFenced)] {
        let response = CoordinatorResponse::Transactions(response);
        assert_eq!(CoordinatorResponse::decode(&response.encode()), Some(response));
    }
}

#[test]
fn a_restricted_client_ends_a_transaction_only_with_permission_for_all_participants() {
    let (mut host, producer) = Host::with_open_transaction();
    let send = |host: &mut Host, op, permitted| {
        let waiter = host.send(TransactionRequest::Restricted(host.key.clone(), op, permitted));
        host.response(waiter).unwrap()
    };
    let commit = TransactionOp::End { producer, outcome: Commit, version: V1, new_producer_id: None };
    let init = TransactionOp::Init { timeout_ms: 1_000, current: None, new_producer_id: None };
    let TransactionResponse::NeedsPermission(first) = send(&mut host, init, [].into()) else { panic!() };
    host.add(producer, [1]).unwrap();
    let TransactionResponse::NeedsPermission(both) = send(&mut host, commit.clone(), first) else { panic!() };
    assert_eq!((both.len(), host.deliver_markers().len()), (2, 0));
    assert_eq!(send(&mut host, commit, both), TransactionResponse::Producer(producer));
    assert_eq!(host.deliver_markers().len(), 2);
}
