//! The outcome of a transaction that is still open in a participant after a restore or a recovery
//! (docs/contributors/design/recovery.md#rewinds).
//!
//! A participant knows the number of the producer's last marker, but not that of its open transaction. With transaction
//! version 1, the epoch does not identify it either. The coordinator therefore keeps the numbers of its latest commit
//! and its latest abort. If all later decisions had the same outcome, the open transaction had it too.

use model::kafka::TransactionOutcome;

use super::message::{OpenPart, TransactionState, Verdict};
use super::transaction::Transaction;

/// Returns what the coordinator of `transaction` knows about an open part of its producer.
pub(super) fn judge(transaction: &Transaction, part: &OpenPart) -> Verdict {
    let is_participant = transaction.participants.contains(&part.participant);
    let is_ongoing =
        is_participant && transaction.state == TransactionState::Ongoing && transaction.producer == part.producer;
    let has_marker = is_participant
        && transaction.marker().is_some_and(|marker| {
            marker.producer.id == part.producer.id && marker.transaction_number > part.last_transaction_number
        });
    if !part.is_in_doubt {
        return if is_ongoing || has_marker { Verdict::Pending } else { Verdict::Unknown };
    }
    if is_ongoing {
        return Verdict::Unknown;
    }
    if has_committed_epoch(transaction, part) {
        return Verdict::Committed;
    }
    // A retired producer may have had later transactions, which its coordinator has lost.
    let knows_all = transaction.producer.id == part.producer.id && !transaction.is_retired;
    let may_be_committed = may_have_ended(transaction.last_commit_number, part);
    let may_be_aborted = may_have_ended(transaction.last_abort_number, part);
    match (may_be_committed, may_be_aborted) {
        (true, false) if knows_all || has_marker => Verdict::Committed,
        (false, true) if knows_all => Verdict::Aborted,
        _ => Verdict::Unknown,
    }
}

/// Returns true if the latest decision has committed the epoch of `part` with transaction version 2.
fn has_committed_epoch(transaction: &Transaction, part: &OpenPart) -> bool {
    transaction.state.outcome() == Some(TransactionOutcome::Commit)
        && transaction.previous == Some(part.producer)
        && transaction.marker_producer == part.producer.bumped()
}

/// Returns false if the decision with this number certainly precedes the transaction of `part`. A number is at least
/// the time of its decision in Unix microseconds.
fn may_have_ended(number: u64, part: &OpenPart) -> bool {
    number > part.last_transaction_number && number / 1_000_000 + CLOCK_SKEW_S >= u64::from(part.started_s)
}

/// The amount by which the clocks of two nodes may differ, or a clock may be set back.
const CLOCK_SKEW_S: u64 = 60;
