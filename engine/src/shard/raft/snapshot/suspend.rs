//! Suspends a snapshot install that cannot continue. A shard installs one group at a time, so the install would
//! otherwise block those of the other groups.
//!
//! The group stays in the state that a crash would leave, and its next install copies only what it still lacks.

use model::{GroupId, StreamId};

use crate::shard::group_slot::GroupSlot;
use crate::shard::groups::step::Step;
use crate::shard::raft::Replicator;
use crate::shard::raft::snapshot::PAUSE_US;

/// A suspended install.
#[derive(Debug, Clone, Copy)]
pub(super) struct Suspension {
    pub(super) group: GroupId,
    /// The time at which the install of an incomplete group may start again.
    pub(super) until_us: u64,
    /// True if the log was full, and false if no replica responded or had the records.
    pub(super) lacks_space: bool,
}

impl Replicator {
    /// Suspends the install if no replica has responded to it for a while. Returns true if it did.
    pub(crate) fn suspend_if_silent(&mut self, step: &mut Step<'_>) -> bool {
        let Some(install) = &mut self.snapshots.install else { return false };
        let slot = install.slot;
        let now_us = step.now.mono_us;
        let is_waiting = (install.requested.is_some() || install.fetcher.is_waiting())
            && install.frames.is_empty()
            && install.written.is_empty();
        install.silent_since_us = is_waiting.then(|| install.silent_since_us.unwrap_or(now_us));
        let is_silent = install.silent_since_us.is_some_and(|since_us| now_us >= since_us + SILENCE_US_MAX);
        if is_silent {
            self.suspend_install(step, slot, SUSPEND_US_MAX, false);
        }
        is_silent
    }

    /// Records that the source did not send the records of a stream from a sequence number on. Suspends the install if
    /// that has happened repeatedly, as it does if they are corrupt on every replica. Returns true if it did.
    pub(crate) fn suspend_if_unavailable(&mut self, step: &mut Step<'_>, records: (StreamId, u64)) -> bool {
        let Some(install) = &mut self.snapshots.install else { return false };
        let slot = install.slot;
        let count = install.unavailable.filter(|(last, _)| *last == records).map_or(1, |(_, count)| count + 1);
        install.unavailable = Some((records, count));
        if count >= UNAVAILABLE_COUNT_MAX {
            self.suspend_install(step, slot, SUSPEND_US_MAX, false);
        }
        count >= UNAVAILABLE_COUNT_MAX
    }

    /// Suspends an install that has processed all rows but had no space for some of their records.
    pub(super) fn suspend_for_space(&mut self, step: &mut Step<'_>, slot: GroupSlot, no_space_since_us: u64) {
        let pause_us = (SUSPEND_FACTOR * (step.now.mono_us - no_space_since_us)).clamp(PAUSE_US, SUSPEND_US_MAX);
        self.suspend_install(step, slot, pause_us, true);
    }

    fn suspend_install(&mut self, step: &mut Step<'_>, slot: GroupSlot, pause_us: u64, lacks_space: bool) {
        let group = step.groups[slot].id;
        let until_us = step.now.mono_us + pause_us;
        self.snapshots.suspended = Some(Suspension { group, until_us, lacks_space });
        self.interrupt_install(step, slot);
    }

    /// Ends the install of a group before its transfer is complete.
    pub(super) fn interrupt_install(&mut self, step: &mut Step<'_>, slot: GroupSlot) {
        let snapshots = &mut self.snapshots;
        let group = &step.groups[slot];
        snapshots.install = None;
        if !group.is_partial {
            return;
        }
        // The entries that the install has discarded hold back the index tables until a checkpoint makes them obsolete.
        snapshots.needs_checkpoint =
            group.revivable.is_some() || !snapshots.pinned.is_empty() || !snapshots.pinned_before.is_empty();
        if let Some(current) = step.log.segments().current() {
            // No local stream is further along than its row.
            step.groups.set_segment_bound(current, slot, group.rows_as_of.max(group.applied_index));
        }
    }
}

/// The time without a response after which an install is suspended. It suffices to try every replica twice.
const SILENCE_US_MAX: u64 = 5_000_000;
/// The requests for the same records after which an install is suspended. They suffice to try every replica twice.
const UNAVAILABLE_COUNT_MAX: u32 = 10;
/// After an install has run out of space, the pause is this multiple of the time that its remaining rows took.
const SUSPEND_FACTOR: u64 = 4;
/// The longest pause after a suspension.
const SUSPEND_US_MAX: u64 = 2_000_000;
