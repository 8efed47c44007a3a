//! Tests of the verdicts on parts that a restore or a recovery has left open.

use model::kafka::TransactionOutcome;
use model::lineage::RESTORE_TERM_STEP;

use super::harness::*;

/// Returns the part in partition 0 of a producer's first transaction, after a recovery.
fn in_doubt(host: &Host, producer: ProducerEpoch) -> OpenPart {
    let started_s = (host.now.wall_ms / 1000).try_into().unwrap();
    OpenPart { producer, participant: partition(0), last_transaction_number: 0, started_s, is_in_doubt: true }
}

fn judge(host: &mut Host, part: &OpenPart) -> Verdict {
    let Ok(TransactionResponse::Judged(verdict)) = host.call(TransactionOp::Judge(part.clone())) else { panic!() };
    verdict
}

/// Returns the verdict on the first of several transactions with these outcomes.
fn verdict_after(outcomes: &[TransactionOutcome], version: TransactionVersion) -> Verdict {
    let mut host = Host::new();
    let mut producer = host.init(None).unwrap();
    let part = in_doubt(&host, producer);
    for outcome in outcomes {
        host.add(producer, [0]).unwrap();
        producer = host.end(producer, *outcome, version).unwrap();
        host.deliver_markers();
    }
    host.sleep(1_000);
    host.fail_over(1);
    judge(&mut host, &part)
}

#[test]
fn the_outcome_is_known_if_all_later_transactions_had_the_same() {
    for version in [V1, V2] {
        assert_eq!(verdict_after(&[Commit], version), Verdict::Committed);
        assert_eq!(verdict_after(&[Commit, Commit], version), Verdict::Committed);
        assert_eq!(verdict_after(&[Abort, Abort], version), Verdict::Aborted);
        assert_eq!(verdict_after(&[Abort, Commit], version), Verdict::Unknown);
        assert_eq!(verdict_after(&[Commit, Abort], version), Verdict::Unknown);
    }
}

#[test]
fn transactions_that_ended_before_the_part_do_not_count() {
    let (mut host, producer) = Host::with_open_transaction();
    host.end(producer, Abort, V1).unwrap();
    let last_transaction_number = host.deliver_markers()[0].marker.transaction_number;
    let after_marker = OpenPart { last_transaction_number, ..in_doubt(&host, producer) };
    host.sleep(120_000);
    let much_later = in_doubt(&host, producer);
    host.add(producer, [0]).unwrap();
    host.end(producer, Commit, V1).unwrap();
    assert_eq!([after_marker, much_later].map(|part| judge(&mut host, &part)), [Verdict::Committed; 2]);
}

#[test]
fn an_undecided_transaction_continues_only_in_a_partition_that_has_lost_nothing() {
    let (mut host, producer) = Host::with_open_transaction();
    let part = in_doubt(&host, producer);
    assert_eq!(judge(&mut host, &OpenPart { is_in_doubt: false, ..part.clone() }), Verdict::Pending);
    assert_eq!(judge(&mut host, &part), Verdict::Unknown);
    for has_aborted in [true, false] {
        let fenced = host.call(TransactionOp::Fence { producer_id: producer.id });
        assert_eq!(fenced, Ok(TransactionResponse::Fenced { has_aborted }));
    }
    assert_eq!(host.end(producer, Commit, V2), Err(ErrorCode::ProducerFenced));
    assert_eq!(host.deliver_markers()[0].marker.outcome, Abort);
}

#[test]
fn a_rewound_coordinator_does_not_know_the_outcome() {
    let (mut host, producer) = Host::with_open_transaction();
    let part = in_doubt(&host, producer);
    host.fail_over(RESTORE_TERM_STEP);
    assert_eq!(judge(&mut host, &part), Verdict::Unknown);
}
