//! Histogram of how long a connection's bytes have waited for the client.
//!
//! Bytes are summed by the time of their last progress. Adding, refreshing or removing a charge costs two additions,
//! and stalls are found without a list of charges.

use std::cell::Cell;

/// Waiting bytes by progress stamp, in units of `UNIT_BYTES`.
#[derive(Default)]
pub(super) struct StallAges {
    units: [Cell<u32>; BUCKETS_COUNT as usize],
    total: Cell<u32>,
}

/// The time bucket of a charge's last progress, or `NONE`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct ProgressStamp(u8);

impl ProgressStamp {
    /// The charge does not wait for the client.
    pub(super) const NONE: Self = Self(u8::MAX);

    /// Returns the stamp for progress at `seconds`.
    pub(super) const fn at(seconds: u32) -> Self {
        Self((seconds / BUCKET_SECS % BUCKETS_COUNT).to_le_bytes()[0])
    }
}

impl StallAges {
    pub(super) fn add(&self, stamp: ProgressStamp, bytes: usize) {
        if let Some(bucket) = self.units.get(usize::from(stamp.0)) {
            bucket.set(bucket.get() + units(bytes));
            self.total.set(self.total.get() + units(bytes));
        }
    }

    pub(super) fn sub(&self, stamp: ProgressStamp, bytes: usize) {
        if let Some(bucket) = self.units.get(usize::from(stamp.0)) {
            bucket.set(bucket.get() - units(bytes));
            self.total.set(self.total.get() - units(bytes));
        }
    }

    /// Returns the bytes without progress for more than `secs`, which must be at most 60. Older stamps wrap around and
    /// look new, but their connection is closed before that.
    pub(super) fn older_bytes(&self, now: u32, secs: u32) -> u64 {
        if self.total.get() == 0 {
            return 0;
        }
        let newest = now / BUCKET_SECS;
        // Judge a bucket by its last second, the youngest stamp that it can hold.
        let is_older = |bucket: u32| now.saturating_sub(bucket * BUCKET_SECS + BUCKET_SECS - 1) > secs;
        let buckets = (newest.saturating_sub(BUCKETS_COUNT - 1)..=newest).filter(|bucket| is_older(*bucket));
        buckets.map(|bucket| u64::from(self.units[(bucket % BUCKETS_COUNT) as usize].get()) * UNIT_BYTES as u64).sum()
    }

    /// Returns all bytes that wait for the client, regardless of age.
    pub(super) fn all_bytes(&self) -> u64 {
        u64::from(self.total.get()) * UNIT_BYTES as u64
    }
}

/// Converts bytes to units. Rounds up, so that every non-empty charge counts.
fn units(bytes: usize) -> u32 {
    u32::try_from(bytes.div_ceil(UNIT_BYTES)).expect("a charge is far below a terabyte")
}

/// With this unit, the `u32` sums of a connection can represent a terabyte.
const UNIT_BYTES: usize = 256;
const BUCKET_SECS: u32 = 2;
/// The buckets span 64 s, which is longer than a client may stall.
const BUCKETS_COUNT: u32 = 32;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bytes_age_until_they_make_progress() {
        let ages = StallAges::default();
        ages.add(ProgressStamp::at(100), 1000);
        ages.add(ProgressStamp::NONE, 5000);
        let older = |now, secs| ages.older_bytes(now, secs);
        assert_eq!((older(100, 0), older(103, 2), older(104, 2)), (0, 0, 1024));
        assert_eq!((older(160, 60), older(162, 60)), (0, 1024));
        ages.sub(ProgressStamp::at(100), 1000);
        ages.add(ProgressStamp::at(158), 1000);
        assert_eq!((older(161, 2), older(162, 2), ages.all_bytes()), (0, 1024, 1024));
        ages.sub(ProgressStamp::at(158), 1000);
        assert_eq!(ages.all_bytes(), 0);
    }

    #[test]
    fn clock_stamps_never_equal_none() {
        assert!(
            (0..1000).all(|now| ProgressStamp::at(now) != ProgressStamp::NONE
                && u32::from(ProgressStamp::at(now).0) < BUCKETS_COUNT)
        );
        assert_ne!(ProgressStamp::at(2 * 31), ProgressStamp::at(2 * 32));
    }
}
