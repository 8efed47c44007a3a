//! Limits the groups whose backlog a member reads from the tier at the same time
//! (docs/contributors/design/tier.md#sweeps).
//!
//! Each such group needs a few chunks in the tier's cache. So only a few groups are *active*, and the others wait until
//! one has had its share, hangs or is done. A group has no turns between a report and the next grant. As in
//! anticipatory disk scheduling (Iyer and Druschel, 2001), it therefore keeps its place for a moment.

use std::collections::{BTreeMap, VecDeque};

use model::GroupId;

use super::attachment::SessionAttachment;
use crate::event::Lane;

/// The groups in which many streams wait for the tier.
#[derive(Debug)]
pub(super) struct SweepScheduler {
    active: BTreeMap<GroupId, Activity>,
    waiting: VecDeque<GroupId>,
    active_max: usize,
    /// A group with fewer turns than this has too few streams in each chunk to gain from waiting.
    turns_min: usize,
}

#[derive(Debug)]
struct Activity {
    /// The time at which the group became active.
    since_us: u64,
    /// The metered bytes that the group has delivered since then.
    read_bytes: u64,
    /// The last time at which one of its reads started or ended.
    last_us: u64,
}

impl SweepScheduler {
    /// Creates a scheduler for a session that holds at least `turns_min` turns of a group that has so many.
    pub(super) fn new(turns_min: usize) -> Self {
        Self { active: BTreeMap::new(), waiting: VecDeque::new(), active_max: ACTIVE_MAX.min(turns_min), turns_min }
    }

    /// Returns true if a group may start a read in the slow lane. Otherwise [`Self::activate_next`] returns it later.
    pub(super) fn admit(&mut self, now_us: u64, group: GroupId, attachment: &SessionAttachment) -> bool {
        if let Some(activity) = self.active.get_mut(&group) {
            activity.last_us = now_us;
            return true;
        }
        if self.waiting.contains(&group) {
            return false;
        }
        let must_wait = attachment.tiered_turns_count() >= self.turns_min;
        self.waiting.extend(must_wait.then_some(group));
        !must_wait
    }

    /// Records the end of a read in the slow lane.
    pub(super) fn on_read(&mut self, now_us: u64, group: GroupId, metered_bytes: u64) {
        if let Some(activity) = self.active.get_mut(&group) {
            activity.read_bytes += metered_bytes;
            activity.last_us = now_us;
        }
    }

    /// Activates the group that has waited the longest, if there is a place for it.
    pub(super) fn activate_next(
        &mut self,
        now_us: u64,
        groups: &BTreeMap<GroupId, SessionAttachment>,
    ) -> Option<GroupId> {
        if self.waiting.is_empty() {
            return None;
        }
        let has_had_share = |_: &GroupId, activity: &mut Activity| {
            activity.read_bytes >= SHARE_BYTES || now_us >= activity.since_us + SHARE_US
        };
        self.waiting.extend(self.active.extract_if(.., has_had_share).map(|(group, _)| group));
        self.active.retain(|group, activity| {
            let attachment = &groups[group];
            let patience_us = if attachment.is_reading(Lane::Slow) { HANGING_US } else { ANTICIPATION_US };
            attachment.has_turn(Lane::Slow) || now_us < activity.last_us + patience_us
        });
        if self.active.len() >= self.active_max {
            return None;
        }
        let group = self.waiting.pop_front()?;
        self.active.insert(group, Activity { since_us: now_us, read_bytes: 0, last_us: now_us });
        Some(group)
    }
}

/// The time for which an active group without turns and reads keeps its place. It covers a poll in another zone.
pub(super) const ANTICIPATION_US: u64 = 100_000;
/// The same for a group of which no read ends.
const HANGING_US: u64 = 2_000_000;
const ACTIVE_MAX: usize = 4;
/// After so many bytes, a group yields to a waiting one. It may then lose its units in the cache, about 4 MiB.
const SHARE_BYTES: u64 = 32 << 20;
/// A group also yields after this time, so that a slow member leaves no group waiting for hours.
pub(super) const SHARE_US: u64 = 20_000_000;
