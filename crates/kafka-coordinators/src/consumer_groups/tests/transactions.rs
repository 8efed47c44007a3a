//! Offsets that are committed in transactions.

use bytes::Bytes;
use model::kafka::TransactionOutcome::{Abort, Commit};
use model::kafka::{ErrorCode, Marker, ProducerEpoch, TransactionOutcome};
use model::lineage::RESTORE_TERM_STEP;
use registry::store::RowKind;

use super::harness::*;
use crate::consumer_groups::limits::{OFFSET_METADATA_BYTES_MAX, PARTITION_TRANSACTIONS_MAX, TRANSACTION_OFFSETS_MAX};
use crate::consumer_groups::*;
use crate::{CoordinatorRequest, CoordinatorResponse};

const A: ProducerEpoch = ProducerEpoch { id: 1, epoch: 3 };
const B: ProducerEpoch = ProducerEpoch { id: 2, epoch: 0 };
/// The number of each producer's last transaction when a test starts.
const LAST: u64 = 100;

fn request(producer: ProducerEpoch, offsets: Vec<CommittedOffset>) -> TransactionalCommit {
    let commit = CommitRequest::new(Membership::NONE, offsets);
    TransactionalCommit { producer, verification: None, commit }
}

fn at(position: i64) -> Vec<CommittedOffset> {
    vec![offset("t", 0, position)]
}

impl Host {
    /// Returns the request as its sender repeats it after a successful verification, if it needs one.
    fn verify(&mut self, request: TransactionalCommit) -> TransactionalCommit {
        let without_offsets = self::request(request.producer, Vec::new());
        let GroupResponse::Unverified(guard) = self.call(GroupOp::CommitInTransaction(without_offsets)) else {
            return request;
        };
        TransactionalCommit { verification: Some(Verification { guard, last_transaction_number: LAST }), ..request }
    }

    fn commit_verified(&mut self, request: TransactionalCommit) -> ErrorCode {
        let request = self.verify(request);
        let response = self.call(GroupOp::CommitInTransaction(request));
        assert!(!matches!(response, GroupResponse::Unverified(_)));
        error_of(&response)
    }

    #[track_caller]
    fn add(&mut self, producer: ProducerEpoch, offsets: Vec<CommittedOffset>) {
        assert_eq!(self.commit_verified(request(producer, offsets)), ErrorCode::None);
    }

    fn mark(&mut self, producer: ProducerEpoch, outcome: TransactionOutcome, transaction_number: u64) {
        let marker = Marker { producer, outcome, transaction_number };
        let waiter = self.submit(GroupRequest::WriteMarker(self.key.clone(), marker));
        assert_eq!(self.take(waiter), GroupResponse::Done);
    }

    fn end(&mut self, producer: ProducerEpoch, outcome: TransactionOutcome) {
        self.mark(producer, outcome, LAST + 1);
    }

    /// Returns the offset of partition 0, and whether it is stable. The leader and a replica must agree.
    fn position(&mut self) -> (Option<i64>, bool) {
        let partitions = vec![offset("t", 0, 0).partition];
        let replica = read_replica(&self.store, ReplicaRead::Offsets(self.key.clone(), partitions.clone()));
        assert_eq!(self.call(GroupOp::FetchOffsets(partitions)), replica);
        let GroupResponse::Offsets { page, unstable } = replica else { panic!("{replica:?}") };
        (page.items.first().map(|it| it.offset), unstable.is_empty())
    }

    fn pending_rows_count(&self) -> usize {
        self.rows_count(RowKind::GroupTransaction) + self.rows_count(RowKind::PendingOffset)
    }
}

#[test]
fn pending_offset_is_unstable_until_its_marker_even_after_a_failover() {
    for (outcome, expected) in [(Commit, Some(6)), (Abort, None)] {
        let mut host = Host::new();
        host.add(A, at(5));
        host.add(A, at(6));
        host.fail_over();
        host.advance(1_000);
        assert_eq!(host.position(), (None, false));
        host.end(A, outcome);
        assert_eq!((host.position(), host.pending_rows_count()), ((expected, true), 0));
    }
}

#[test]
fn latest_commit_wins_whenever_the_transactions_end() {
    let mut host = Host::new();
    host.add(A, at(1));
    host.add(B, at(2));
    host.end(B, Commit);
    assert_eq!(host.position(), (Some(2), false));
    host.end(A, Commit);
    assert_eq!(host.position(), (Some(2), true));

    host.add(A, at(3));
    host.commit(&Membership::NONE, at(4));
    host.end(A, Commit);
    assert_eq!(host.position(), (Some(4), true));

    host.add(A, at(5));
    host.add(B, at(6));
    host.end(B, Abort);
    host.end(A, Commit);
    assert_eq!(host.position(), (Some(5), true));
}

#[test]
fn commit_that_its_marker_may_have_overtaken_must_be_verified_again() {
    let interruptions: [fn(&mut Host); 3] = [
        |host| host.end(A, Abort),
        |host| (0..5_000).for_each(|_| host.end(B, Abort)),
        |host| {
            host.now.term += 1;
            host.fail_over();
        },
    ];
    for interrupt in interruptions {
        let mut host = Host::new();
        let late = host.verify(request(A, at(5)));
        interrupt(&mut host);
        assert!(matches!(host.call(GroupOp::CommitInTransaction(late)), GroupResponse::Unverified(_)));
        assert!(host.store.rows.is_empty());
    }
}

#[test]
fn marker_of_another_producer_or_an_earlier_transaction_changes_nothing() {
    let mut host = Host::new();
    let verified = host.verify(request(A, at(5)));
    host.end(B, Commit);
    assert_eq!(host.call(GroupOp::CommitInTransaction(verified)), GroupResponse::PerItem(vec![ErrorCode::None]));
    host.mark(A, Commit, LAST);
    host.mark(A, Abort, LAST - 1);
    assert_eq!(host.position(), (None, false));
}

#[test]
fn other_epochs_cannot_add_to_an_open_transaction() {
    let mut host = Host::new();
    host.add(A, at(5));
    for (epoch, expected) in [(2, ErrorCode::InvalidProducerEpoch), (4, ErrorCode::CoordinatorLoadInProgress)] {
        assert_eq!(host.commit_verified(request(ProducerEpoch { epoch, ..A }, at(9))), expected);
    }
    host.end(ProducerEpoch { epoch: 4, ..A }, Commit);
    assert_eq!(host.position(), (Some(5), true));
}

#[test]
fn sender_is_validated_only_if_it_claims_to_be_a_member() {
    let mut host = Host::new();
    let commit_as = |host: &mut Host, member: Membership| {
        let mut request = request(A, at(5));
        request.commit.member = member;
        host.commit_verified(request)
    };
    assert_eq!(commit_as(&mut host, Membership { generation: 1, ..Membership::NONE }), ErrorCode::IllegalGeneration);
    let member = host.form([consumer()]).remove(0);
    let generation = member.generation;
    assert_eq!(commit_as(&mut host, Membership { generation, ..Membership::NONE }), ErrorCode::UnknownMemberId);
    assert_eq!(commit_as(&mut host, Membership { generation: 9, ..member.clone() }), ErrorCode::IllegalGeneration);
    assert_eq!(host.pending_rows_count(), 0);
    assert_eq!(commit_as(&mut host, member), ErrorCode::None);
    assert_eq!(commit_as(&mut host, Membership::NONE), ErrorCode::None);
}

#[test]
fn deleted_offsets_do_not_return_with_a_marker() {
    for deletion in [GroupOp::Delete, GroupOp::DeleteOffsets(vec![offset("t", 0, 0).partition])] {
        let mut host = Host::new();
        host.add(A, at(5));
        assert_eq!(error_of(&host.call(deletion)), ErrorCode::None);
        assert_eq!(host.position(), (None, true));
        host.end(A, Commit);
        assert_eq!((host.position(), host.pending_rows_count()), ((None, true), 0));
    }
}

#[test]
fn pending_offset_keeps_its_group_and_the_committed_offset_from_expiring() {
    for committed in [None, Some(1)] {
        let mut host = Host::with_config(GroupConfig {
            offsets_retention_ms: 1_000,
            keeps_unused_offsets: false,
            ..GroupConfig::DEFAULT
        });
        host.commit(&Membership::NONE, committed.map(at).unwrap_or_default());
        host.add(A, at(5));
        host.advance(10_000);
        assert_eq!((host.position(), host.state()), ((committed, false), (GroupState::Empty, 0)));
        host.end(A, Abort);
        host.advance(10_000);
        assert!(host.store.rows.is_empty());
    }
}

#[test]
fn largest_transaction_ends_in_one_write() {
    for (topic, metadata_bytes) in [("t".to_owned(), 0), ("t".repeat(249), OFFSET_METADATA_BYTES_MAX)] {
        let mut host = Host::new();
        let metadata = Bytes::from(vec![b'm'; metadata_bytes]);
        let offsets =
            (0..5_000).map(|it| CommittedOffset { metadata: metadata.clone(), ..offset(&topic, it, i64::MIN) });
        let results: Vec<_> =
            split_commit(offsets.collect()).into_iter().map(|part| host.commit_verified(request(A, part))).collect();
        assert_eq!((results[0], results.last()), (ErrorCode::None, Some(&ErrorCode::InvalidCommitOffsetSize)));
        let accepted_count = host.rows_count(RowKind::PendingOffset);
        assert!(metadata_bytes > 0 || accepted_count == TRANSACTION_OFFSETS_MAX);
        // Replacing an offset needs no further space.
        host.add(A, vec![CommittedOffset { metadata, ..offset(&topic, 0, 1) }]);
        host.end(A, Commit);
        assert_eq!((host.offsets().len(), host.pending_rows_count()), (accepted_count, 0));
    }
}

#[test]
fn partition_has_a_bounded_number_of_transactions() {
    let mut host = Host::new();
    let producer = |id: usize| ProducerEpoch { id: id as u64 + 10, epoch: 0 };
    (0..PARTITION_TRANSACTIONS_MAX).for_each(|id| host.add(producer(id), at(1)));
    assert_eq!(host.commit_verified(request(A, at(2))), ErrorCode::CoordinatorLoadInProgress);
    host.add(producer(0), at(2));
    host.end(producer(0), Commit);
    host.add(A, at(3));
}

#[test]
fn only_existing_offsets_advance_while_the_rows_are_full() {
    let mut host = Host::new();
    host.commit(&Membership::NONE, at(1));
    host.store.is_full = true;
    assert_eq!(host.commit_verified(request(A, vec![offset("t", 1, 2)])), ErrorCode::InvalidCommitOffsetSize);
    host.add(A, at(2));
    assert_eq!(host.commit_verified(request(B, at(3))), ErrorCode::InvalidCommitOffsetSize);
    host.end(A, Commit);
    assert_eq!(host.position(), (Some(2), true));
}

#[test]
fn restore_discards_pending_offsets_even_if_a_commit_marker_follows() {
    let mut host = Host::new();
    host.commit(&Membership::NONE, at(1));
    host.add(A, (0..600).map(|index| offset("t", index, 5)).collect());
    host.now.term += RESTORE_TERM_STEP;
    host.fail_over();
    host.end(A, Commit);
    host.add(B, vec![offset("u", 0, 7)]);
    host.advance(1_000);
    assert_eq!((host.position(), host.pending_rows_count()), ((Some(1), true), 2));
}

#[test]
fn marker_and_its_response_can_be_forwarded() {
    for outcome in [Abort, Commit] {
        let marker = Marker { producer: A, outcome, transaction_number: LAST };
        let request = CoordinatorRequest::Groups(GroupRequest::WriteMarker(key("g"), marker));
        assert!(request.may_be_forwarded() && !request.needs_log_space());
        assert_eq!(CoordinatorRequest::decode(&request.encode()), Some(request));
    }
    for response in [GroupResponse::Done, failed(ErrorCode::UnknownServerError)] {
        let response = CoordinatorResponse::Groups(response);
        assert_eq!(CoordinatorResponse::decode(&response.encode()), Some(response));
    }
}
