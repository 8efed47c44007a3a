//! Whether the disk of this node keeps clients waiting whom others could serve: what it leads is on most other disks long before it is on its own, or
//! its log is full. Then another node should lead.

use crate::event::Now;

/// What is known of that.
#[derive(Debug, Default)]
pub(crate) struct OwnDisk {
    /// Entries of groups that this node leads, since the last look.
    entries_count: u64,
    /// Those that others had long before.
    late_count: u64,
    looked_us: u64,
    slow_until_us: u64,
    /// When it was last found to stand still.
    stalled_us: Option<u64>,
    full_since_us: Option<u64>,
    /// When it was last found slow or full.
    bad_us: Option<u64>,
    /// It had been so a while before that, too.
    is_bad_again: bool,
}

impl OwnDisk {
    /// An entry is durable here, `us` after it was handed to the device; `is_committed`: others had it before.
    pub(crate) fn wrote(&mut self, us: u64, is_committed: bool) {
        self.entries_count += 1;
        self.late_count += u64::from(is_committed && us >= LATE_US);
    }

    /// An entry that others have is not durable here after so long.
    pub(crate) fn waits(&mut self, now: Now, us: u64) {
        if us >= STALL_US {
            (self.stalled_us, self.slow_until_us) = (Some(now.mono_us), now.mono_us + SLOW_US);
        }
    }

    /// Whether it was found to stand still just now.
    pub(crate) fn stands_still(&self, now: Now) -> bool {
        self.stalled_us == Some(now.mono_us)
    }

    /// Whether its log takes no appends now.
    pub(crate) fn fills(&mut self, now: Now, is_full: bool) {
        self.full_since_us = is_full.then(|| self.full_since_us.unwrap_or(now.mono_us));
    }

    /// For how long this node should lead nothing; 0 when all is well. Any disk stands still once in a while, and that costs it little.
    pub(crate) fn away_seconds(&mut self, now: Now) -> u64 {
        let is_full = self.full_since_us.is_some_and(|since_us| now.mono_us - since_us >= FULL_US);
        if !self.is_slow(now) && !is_full {
            return 0;
        }
        let well_us = self.bad_us.replace(now.mono_us).map_or(u64::MAX, |bad_us| now.mono_us - bad_us);
        if well_us > LOOK_US {
            self.is_bad_again = well_us < FORGIVEN_US;
        }
        if is_full || self.is_bad_again { AWAY_SECONDS } else { BRIEFLY_SECONDS }
    }

    /// Whether it is slow; asked again and again.
    pub(crate) fn is_slow(&mut self, now: Now) -> bool {
        if now.mono_us - self.looked_us >= LOOK_US {
            if self.entries_count >= ENTRIES_MIN && 10 * self.late_count >= 9 * self.entries_count {
                self.slow_until_us = now.mono_us + SLOW_US;
            }
            (self.looked_us, self.entries_count, self.late_count) = (now.mono_us, 0, 0);
        }
        now.mono_us < self.slow_until_us
    }
}

/// A synced write takes a fraction of a millisecond on the disks that this is made for, and some on a busy machine.
const LATE_US: u64 = 5_000;
/// A disk that writes nothing for so long stands still.
const STALL_US: u64 = 150_000;
const LOOK_US: u64 = 1_000_000;
const ENTRIES_MIN: u64 = 20;
/// So long this node gives away what it leads.
const SLOW_US: u64 = 5_000_000;
/// A log that is full for less may be about to have room again.
const FULL_US: u64 = 1_000_000;
/// A disk that was well for so long is slow for the first time.
const FORGIVEN_US: u64 = 2 * AWAY_SECONDS * 1_000_000;
/// So long nobody gives it anything to lead then.
pub(crate) const BRIEFLY_SECONDS: u64 = SLOW_US / 1_000_000;
/// And so long when it is not the first time.
pub(crate) const AWAY_SECONDS: u64 = 60;

#[cfg(test)]
mod tests {
    use super::*;

    const fn at(mono_us: u64) -> Now {
        Now { mono_us, wall_ms: 0 }
    }

    #[test]
    fn a_disk_that_stands_still_once_leads_again_soon() {
        let mut disk = OwnDisk::default();
        let mut stall_at = |second: u64| {
            assert_eq!(disk.away_seconds(at(second * LOOK_US)), 0);
            disk.waits(at(second * LOOK_US), STALL_US);
            [0, 1000].map(|later_us| disk.away_seconds(at(second * LOOK_US + later_us)))
        };
        assert_eq!(stall_at(1), [BRIEFLY_SECONDS; 2]);
        assert_eq!(stall_at(10), [AWAY_SECONDS; 2]);
        assert_eq!(stall_at(75), [AWAY_SECONDS; 2]);
        assert_eq!(stall_at(500), [BRIEFLY_SECONDS; 2]);
    }

    #[test]
    fn a_disk_is_slow_when_nearly_all_is_late_or_when_it_stands_still() {
        let mut disk = OwnDisk::default();
        (0..100).for_each(|_| disk.wrote(8_000, false));
        assert!(!disk.is_slow(at(LOOK_US)), "others are as slow");
        (0..100).for_each(|n| disk.wrote(8_000, n % 5 > 0));
        assert!(!disk.is_slow(at(2 * LOOK_US)), "now and then");
        (0..100).for_each(|_| disk.wrote(8_000, true));
        assert!(disk.is_slow(at(3 * LOOK_US)) && disk.is_slow(at(3 * LOOK_US + SLOW_US - 1)));
        assert!(!disk.is_slow(at(3 * LOOK_US + SLOW_US)));
        disk.waits(at(20 * LOOK_US), 200_000);
        assert!(disk.is_slow(at(20 * LOOK_US)));
    }
}
