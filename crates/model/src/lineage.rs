//! Attribution of objects and rows to the history before or after a restore.
//!
//! The name of every chunk and catalog contains the Raft term of its writer, and so do the rows of transactions. A
//! restore advances the term of each group by [`RESTORE_TERM_STEP`], far more than elections do. The distance between
//! two terms therefore shows whether a restore lies between them, on every node and without any additional state. See
//! docs/contributors/design/recovery.md#rewinds.
//!
//! Over the years, elections can add up to the same distance. Leaders therefore renew each stored term that outlives
//! many elections, long before the distance becomes ambiguous: see [`needs_renewal`].

/// The number of terms that a restore skips.
pub const RESTORE_TERM_STEP: u64 = 1 << 20;

/// The sequence numbers that a stream skips by default when it may have lost its end.
///
/// Clients may have seen the numbers of the lost records, so the skip must exceed them. This many last for a day at
/// 20,000 records per second, or for half an hour at a million. A round number is easy to recognize in a position.
pub const SKIPPED_DEFAULT: u32 = 2_000_000_000;

/// The most sequence numbers that an operator can choose to skip at once.
pub const SKIPPED_MAX: u32 = 1 << 31;

/// Returns the number of restores between two terms of a group, or 0 if `later_term` is not later.
#[must_use]
pub const fn restores_between(term: u64, later_term: u64) -> u64 {
    later_term.saturating_sub(term).saturating_add(RESTORE_TERM_STEP / 2) / RESTORE_TERM_STEP
}

/// Returns true if elections alone have moved a group so far from `stored_term` that its leader must store `term`.
#[must_use]
pub const fn needs_renewal(stored_term: u64, term: u64) -> bool {
    term.saturating_sub(stored_term) >= RESTORE_TERM_STEP / 16 && restores_between(stored_term, term) == 0
}

/// Returns true if an unreferenced object must be kept because it predates a restore that is not confirmed yet.
///
/// `confirmed_term` is the term of the group when a restore was last confirmed or that term was renewed, or 0. Only a
/// confirmation of the latest restore counts, because it may have missed an object that an earlier one adopted.
#[must_use]
pub const fn awaits_confirmation(object_term: u64, current_term: u64, confirmed_term: u64) -> bool {
    restores_between(object_term, current_term) > 0 && restores_between(confirmed_term, current_term) > 0
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn elections_never_add_up_to_a_restore_and_renewal_never_confirms_one() {
        let mut confirmed = 0;
        let last = 5 * RESTORE_TERM_STEP;
        for term in (1..=last).step_by(1000) {
            assert!(!awaits_confirmation(1, term, confirmed), "term {term}");
            confirmed = if needs_renewal(confirmed, term) { term } else { confirmed };
        }
        let restored = last + RESTORE_TERM_STEP;
        assert!(!needs_renewal(confirmed, restored) && awaits_confirmation(last, restored, confirmed));
    }

    #[test]
    fn only_a_confirmation_of_the_latest_restore_releases_objects() {
        let original = 7;
        let first = RESTORE_TERM_STEP + 9;
        let second = 2 * RESTORE_TERM_STEP + 12;
        assert!(!awaits_confirmation(original, original + 1000, 0));
        assert!(awaits_confirmation(original, first, 0));
        assert!(!awaits_confirmation(original, first + 5, first));
        assert!(awaits_confirmation(original, second, first));
        assert!(awaits_confirmation(first, second, first + 1));
        assert!(!awaits_confirmation(first, second, second));
    }
}
