//! Tests of the transaction coordinator in a shard.

use coordinators::CoordinatorResponse;
use coordinators::transactions::{
    Participant, TransactionKey, TransactionOp, TransactionRequest, TransactionResponse, TransactionVersion,
};
use model::kafka::{ErrorCode, ProducerEpoch, TransactionOutcome};
use model::{BasinId, GroupId};

use super::keyed_rows::{commit, commit_op, start};
use crate::event::{Op, Reply};
use crate::shard::ShardConfig;
use crate::shard::test_harness::{Rig, config};

const GROUP: GroupId = GroupId(1);

fn transaction_op(op: TransactionOp) -> Op {
    Op::transaction(GROUP, TransactionRequest::Transaction(TransactionKey::new(BasinId(1), "app").unwrap(), op))
}

fn response(reply: Reply) -> TransactionResponse {
    let Reply::Coordinator(response) = reply else { panic!("{reply:?}") };
    let CoordinatorResponse::Transactions(response) = *response else { panic!("another coordinator responded") };
    response
}

#[test]
fn a_waiting_request_starts_no_transaction_in_a_full_log() {
    let mut rig = Rig::new();
    let producer = ProducerEpoch { id: 5, epoch: 0 };
    let add = || transaction_op(TransactionOp::Add { producer, participants: vec![Participant::Group("g".into())] });
    rig.request(transaction_op(TransactionOp::Init { timeout_ms: 60_000, current: None, new_producer_id: Some(5) }));
    assert!(matches!(response(rig.request(add())), TransactionResponse::Confirmed { .. }));
    while matches!(rig.append("bulk", &[&vec![b'x'; 1_000_000]]), Reply::Appended(_)) {}
    assert!((0..1000).any(|offset| matches!(rig.request(commit_op("g", 1024, offset)), Reply::Failed(_))));

    let outcome = TransactionOutcome::Commit;
    let version = TransactionVersion::V1;
    let end = transaction_op(TransactionOp::End { producer, outcome, version, new_producer_id: None });
    assert_eq!(response(rig.request(end)), TransactionResponse::Producer(producer));
    let waiting = rig.send(add());
    let due = response(rig.request(Op::transaction(GROUP, TransactionRequest::TakeMarkers)));
    let TransactionResponse::Markers(mut due) = due else { panic!("{due:?}") };
    let rejected_before = rig.shard.stats().rejected_full_total;
    rig.request(Op::transaction(GROUP, TransactionRequest::ReportMarker { delivery: due.remove(0), is_done: true }));
    let refused = TransactionResponse::Failed(ErrorCode::CoordinatorNotAvailable);
    assert_eq!(rig.replies.remove(&waiting).map(response), Some(refused));
    assert_eq!(rig.shard.stats().rejected_full_total, rejected_before);
}

/// Sends a request for the ID with this number, and returns whether it succeeds.
fn succeeds(rig: &mut Rig, number: u64, op: TransactionOp) -> bool {
    let key = TransactionKey::new(BasinId(1), &format!("{:03}", 999 - number)).unwrap();
    let reply = rig.request(Op::transaction(GROUP, TransactionRequest::Transaction(key, op)));
    !matches!(response(reply), TransactionResponse::Failed(_))
}

#[test]
fn idle_ids_leave_room_for_groups_and_the_oldest_are_evicted_for_new_ones() {
    let mut rig = start(ShardConfig { keyed_rows_bytes_max: 20_000, ..config() });
    let init = |id| TransactionOp::Init { timeout_ms: 60_000, current: None, new_producer_id: Some(id) };
    let refused = (0..100).find(|number| {
        rig.advance_time(10);
        !succeeds(&mut rig, *number, init(*number))
    });
    let refused = refused.expect("recently used IDs are not evicted");
    commit(&mut rig, "g", 10, 1);

    rig.advance_time(61_000);
    let producer = ProducerEpoch { id: 0, epoch: 0 };
    let participants = vec![Participant::Group("g".into())];
    assert!(succeeds(&mut rig, 0, TransactionOp::Add { producer, participants }));
    assert!(succeeds(&mut rig, refused, init(refused)));
    let exist = [0, 1, 2, 3].map(|number| succeeds(&mut rig, number, TransactionOp::Describe));
    assert_eq!(exist, [true, false, false, true], "the oldest ID has an open transaction");
}
