//! Tests of the pause of commits for a backup.

use super::harness::*;
use crate::CoordinatorRequest;

fn pause(host: &mut Host, duration_ms: u32) -> CommitStatus {
    host.sleep(0);
    let waiter = host.send(TransactionRequest::PauseCommits { duration_ms });
    let Some(TransactionResponse::Commits(status)) = host.response(waiter) else { panic!("no status") };
    status
}

fn send_commit(host: &mut Host, producer: ProducerEpoch) -> u64 {
    host.send_op(TransactionOp::End { producer, outcome: Commit, version: V1, new_producer_id: None })
}

#[test]
fn a_commit_waits_until_the_pause_is_ended_or_expires() {
    for is_ended in [true, false] {
        let (mut host, producer) = Host::with_open_transaction();
        let before = pause(&mut host, 500);
        let waiter = send_commit(&mut host, producer);
        host.sleep(499);
        assert!(before.is_quiet && host.response(waiter).is_none());
        if is_ended {
            assert!(pause(&mut host, 0).has_no_commit_since(before));
        }
        host.sleep(u64::from(!is_ended));
        assert_eq!(host.response(waiter), Some(TransactionResponse::Producer(producer)));
        assert!(!pause(&mut host, 0).has_no_commit_since(before));
    }
}

#[test]
fn a_pause_postpones_the_timeout_only_of_a_transaction_whose_commit_waits() {
    for is_committing in [true, false] {
        let (mut host, producer) = Host::with_open_transaction();
        host.sleep(TIMEOUT_MS - 1000);
        pause(&mut host, 20_000);
        let waiter = is_committing.then(|| send_commit(&mut host, producer));
        host.sleep(21_000);
        if let Some(waiter) = waiter {
            assert_eq!(host.response(waiter), Some(TransactionResponse::Failed(ErrorCode::ConcurrentTransactions)));
        }
        assert_eq!(host.end(producer, Commit, V1).is_ok(), is_committing);
    }
}

#[test]
fn an_abort_neither_waits_nor_counts() {
    let (mut host, producer) = Host::with_open_transaction();
    let before = pause(&mut host, 500);
    host.end(producer, Abort, V1).unwrap();
    assert_eq!(pause(&mut host, 500), before);
}

#[test]
fn a_coordinator_is_not_quiet_before_the_markers_of_its_commits_are_delivered() {
    let (mut host, producer) = Host::with_open_transaction();
    host.end(producer, Commit, V1).unwrap();
    let before = pause(&mut host, 500);
    assert!(!before.is_quiet);
    // A new leader has not loaded the transaction yet.
    host.fail_over(1);
    host.coordinator = TransactionCoordinator::new(host.now, TransactionConfig::DEFAULT);
    let waiter = host.send(TransactionRequest::PauseCommits { duration_ms: 500 });
    assert!(matches!(host.response(waiter), Some(TransactionResponse::Commits(status)) if !status.is_quiet));
    assert!(!pause(&mut host, 500).is_quiet);
    host.deliver_markers();
    let after = pause(&mut host, 500);
    assert!(after.is_quiet && !after.has_no_commit_since(CommitStatus { commits_count: 0, ..before }));
}

#[test]
fn repeated_requests_pause_commits_for_only_half_of_the_time() {
    let mut host = Host::new();
    let is_paused = |_: &u32| {
        host.sleep(100);
        pause(&mut host, 1000).is_quiet
    };
    assert_eq!((0..100).filter(is_paused).count(), 50);
}

#[test]
fn a_pause_can_be_forwarded() {
    let request = CoordinatorRequest::Transactions(TransactionRequest::PauseCommits { duration_ms: 7 });
    assert!(request.may_be_forwarded());
    assert_eq!(CoordinatorRequest::decode(&request.encode()), Some(request));
}
