//! Tests of limits, expiry and listings.

use model::BasinId;

use super::harness::*;
use crate::transactions::limits::{PARTICIPANT_BYTES, PARTICIPANTS_BYTES_MAX};

const PARTITIONS_MAX: u32 = 16_384;

#[test]
fn an_unused_id_expires() {
    let (mut host, producer) = Host::with_open_transaction();
    host.end(producer, Commit, V1).unwrap();
    host.sleep(2 * TransactionConfig::DEFAULT.id_expiration_ms);
    assert_eq!(host.deliver_markers().len(), 1, "a completing transaction never expires");
    host.sleep(TransactionConfig::DEFAULT.id_expiration_ms);
    assert_eq!(host.state(), TransactionState::CompleteCommit);
    host.sleep(3_600_000);
    assert_eq!(host.add(producer, [0]), Err(ErrorCode::InvalidProducerIdMapping));
    assert_eq!((host.rows.len(), host.coordinator.next_deadline_ms()), (0, None));
}

#[test]
fn a_full_log_lets_transactions_end_but_not_start() {
    let (mut host, producer) = Host::with_open_transaction();
    host.coordinator.set_log_full(true);
    assert_eq!((host.add(producer, [0]), host.add(producer, [1])), (Ok(()), Err(ErrorCode::CoordinatorNotAvailable)));
    let next = host.end(producer, Abort, V2).unwrap();
    assert_eq!(host.end(next, Abort, V2), Err(ErrorCode::CoordinatorNotAvailable));
    assert_eq!(host.init(None), Err(ErrorCode::CoordinatorNotAvailable));
    assert_eq!(host.state(), TransactionState::CompleteAbort);
}

#[test]
fn participants_are_bounded_per_transaction_and_per_basin() {
    assert_eq!(PARTITIONS_MAX as usize * PARTICIPANT_BYTES, PARTICIPANTS_BYTES_MAX);
    let (mut host, first) = Host::with_open_transaction();
    assert_eq!(host.add(first, 1..=PARTITIONS_MAX), Err(ErrorCode::PolicyViolation));
    let mut open_large = |key: TransactionKey| {
        host.key = key;
        let producer = host.init(None).unwrap();
        host.add(producer, 0..PARTITIONS_MAX)
    };
    let results: Vec<_> = (0..8).map(|number| open_large(key(&number.to_string()))).collect();
    assert_eq!(results[6..], [Ok(()), Err(ErrorCode::CoordinatorNotAvailable)]);
    assert_eq!(open_large(TransactionKey::new(BasinId(8), "other").unwrap()), Ok(()));
}

#[test]
fn a_listing_is_paged() {
    let mut host = Host::new();
    for number in 0..600 {
        host.key = key(&format!("{number:03}"));
        let producer = host.init(None).unwrap();
        if number % 3 == 0 {
            host.add(producer, [number]).unwrap();
        }
    }
    for (only_unfinished, expected) in [(false, vec![192, 192, 192, 24]), (true, vec![128, 72])] {
        let mut request = ListRequest { basin: BASIN, after: None, only_unfinished };
        let mut sizes = Vec::new();
        while sizes.is_empty() || request.after.is_some() {
            let TransactionResponse::Listed { items, resume_after } = read_replica(&host.rows, &request) else {
                panic!()
            };
            sizes.push(items.len());
            request.after = resume_after;
        }
        assert_eq!(sizes, expected);
    }
}

#[test]
fn a_pattern_must_match_the_whole_id() {
    let item = Host::with_open_transaction().0.describe().unwrap();
    let accepts = |pattern| ListFilter::matching(pattern).map(|filter| filter.accepts(&item));
    assert_eq!(["", "a.*", "ap|app", "ap", "x|pp"].map(accepts), [true, true, true, false, false].map(Ok));
    assert_eq!(["(", "a)|(b", "a{999}{999}"].map(accepts), [Err(ErrorCode::InvalidRegularExpression); 3]);
}
