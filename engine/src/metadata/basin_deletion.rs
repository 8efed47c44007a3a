//! Progress of basin deletions: when to send `DropBasin` to the data groups, and which groups have confirmed.
//!
//! The leader of the metadata group keeps this state in memory. A new leader starts with all deleted basins, so it
//! repeats any work of its predecessor. Messages can be lost, so each group is retried until it confirms.
//!
//! The queues to the peers drop messages when they are full, and a retry comes late. A window therefore limits the
//! unconfirmed messages, and each confirmation makes room for another message.

use std::collections::{BTreeMap, BTreeSet};

use model::{BasinId, BasinName, GroupId};

use crate::metadata::Basin;

/// The basin deletions that wait for their start time or for confirmations.
#[derive(Debug, Default)]
pub(crate) struct BasinDeletions {
    /// Ordered by the time of the first or next `DropBasin`, in seconds since the Unix epoch.
    schedule: BTreeSet<(u32, BasinId)>,
    deletions: BTreeMap<BasinId, BasinDeletion>,
    /// The unconfirmed messages of the current second. Older ones do not count, so that a lost message or an
    /// unavailable group cannot stop the other deletions.
    window: BTreeSet<(BasinId, GroupId)>,
    /// The second to which `window` belongs, since the Unix epoch.
    window_s: u32,
}

/// The progress of one basin's deletion.
#[derive(Debug)]
struct BasinDeletion {
    name: BasinName,
    /// Time of the next `DropBasin`, in seconds since the Unix epoch.
    at_s: u32,
    /// The groups that have not confirmed, or `None` before the first `DropBasin`.
    groups: Option<Vec<GroupId>>,
}

impl BasinDeletions {
    /// Schedules the deletion of a basin's streams if the basin is being deleted, unless that has already started.
    pub(crate) fn add(&mut self, basin: &Basin) {
        let Some(at_s) = basin.drop_at_s() else { return };
        let id = basin.info.id;
        match self.deletions.get(&id) {
            Some(BasinDeletion { groups: Some(_), .. }) => return,
            Some(BasinDeletion { at_s: listed_s, .. }) => drop(self.schedule.remove(&(*listed_s, id))),
            None => {}
        }
        self.schedule.insert((at_s, id));
        self.deletions.insert(id, BasinDeletion { name: basin.info.name.clone(), at_s, groups: None });
    }

    /// Forgets a basin that has been purged.
    pub(crate) fn remove(&mut self, basin: &Basin) {
        let id = basin.info.id;
        if let Some(BasinDeletion { at_s, .. }) = self.deletions.remove(&id) {
            self.schedule.remove(&(at_s, id));
        }
    }

    /// Returns a basin that is due, with the groups of `all` that have not confirmed, and schedules the next retry.
    /// Returns `None` while `window_max` messages are unconfirmed.
    pub(crate) fn next_due(&mut self, now_s: u32, all: &[GroupId], window_max: usize) -> Option<(BasinId, &[GroupId])> {
        if std::mem::replace(&mut self.window_s, now_s) != now_s {
            self.window.clear();
        }
        let (at_s, id) = *self.schedule.first()?;
        if at_s > now_s || self.window.len() >= window_max {
            return None;
        }
        self.schedule.remove(&(at_s, id));
        let drop = self.deletions.get_mut(&id).expect("a scheduled deletion is registered");
        drop.at_s = now_s + RETRY_S;
        self.schedule.insert((drop.at_s, id));
        let groups = drop.groups.get_or_insert_with(|| all.to_vec());
        self.window.extend(groups.iter().map(|group| (id, *group)));
        Some((id, groups.as_slice()))
    }

    /// Returns the time at which the next basin is due.
    #[must_use]
    pub(crate) fn next_s(&self) -> Option<u32> {
        self.schedule.first().map(|(at_s, _)| *at_s)
    }

    /// Records that a group has dropped a basin's streams. Returns the basin's name if this was the last group.
    pub(crate) fn on_group_confirmed(&mut self, basin: BasinId, group: GroupId) -> Option<BasinName> {
        self.window.remove(&(basin, group));
        let BasinDeletion { name, at_s, groups } = self.deletions.get_mut(&basin)?;
        let groups = groups.as_mut()?;
        // Ignore duplicate confirmations. The basin must be purged only once, because a new basin may have its name by
        // then.
        groups.remove(groups.binary_search(&group).ok()?);
        if !groups.is_empty() {
            return None;
        }
        self.schedule.remove(&(*at_s, basin));
        Some(name.clone())
    }
}

/// Seconds after which `DropBasin` is resent to a group that has not confirmed. Every change of leader can lose one.
const RETRY_S: u32 = 5;

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;
    use crate::event::BasinInfo;

    fn basin(id: u64, deleted_at_s: Option<u64>) -> Basin {
        let name = BasinName::try_from(format!("some-basin-{id}").as_str()).expect("valid");
        let config = model::config::BasinConfig::default();
        let deleted_at_ms = deleted_at_s.map(|at_s| at_s * 1000);
        Basin {
            info: Arc::new(BasinInfo { config, deleted_at_ms, ..BasinInfo::new(BasinId(id), name, 0) }),
            request_key: None,
        }
    }

    #[test]
    fn a_confirmation_or_a_new_second_makes_room_in_the_window() {
        let mut deletions = BasinDeletions::default();
        (1..=9).for_each(|id| deletions.add(&basin(id, Some(9))));
        let all = [GroupId(1), GroupId(2)];
        let started = |deletions: &mut BasinDeletions, now_s| {
            std::iter::from_fn(|| deletions.next_due(now_s, &all, 4).map(|(id, _)| id.0)).collect::<Vec<_>>()
        };
        assert_eq!(started(&mut deletions, 10), [1, 2]);
        deletions.on_group_confirmed(BasinId(1), GroupId(1));
        assert_eq!(started(&mut deletions, 10), [3]);
        assert_eq!(started(&mut deletions, 11), [4, 5]);
        deletions.on_group_confirmed(BasinId(2), GroupId(1));
        assert!(started(&mut deletions, 11).is_empty(), "a late confirmation does not widen the window");
    }

    #[test]
    fn each_basin_is_dropped_once_when_it_is_due() {
        let mut deletions = BasinDeletions::default();
        deletions.add(&basin(1, None));
        assert_eq!(deletions.next_s(), None, "not deleted");
        deletions.add(&basin(2, Some(11)));
        assert_eq!(deletions.next_s(), Some(12), "a second later");
        deletions.add(&basin(3, Some(9)));
        assert_eq!(deletions.next_s(), Some(10));
        let all = [GroupId(1), GroupId(2)];
        assert_eq!(deletions.next_due(9, &all, 10), None);
        assert_eq!(deletions.next_due(10, &all, 10), Some((BasinId(3), &all[..])));
        assert_eq!(deletions.next_due(10, &all, 10), None);
        deletions.add(&basin(3, Some(9)));
        assert_eq!(deletions.next_s(), Some(12), "a deletion in progress is not rescheduled");
        assert_eq!(deletions.on_group_confirmed(BasinId(3), GroupId(2)), None);
        assert_eq!(deletions.on_group_confirmed(BasinId(3), GroupId(2)), None, "a duplicate confirmation is ignored");
        assert_eq!(deletions.next_due(12, &all, 10), Some((BasinId(2), &all[..])));
        assert_eq!(
            deletions.next_due(10 + RETRY_S, &all, 10),
            Some((BasinId(3), &all[..1])),
            "an unconfirmed group is retried"
        );
        assert_eq!(deletions.on_group_confirmed(BasinId(3), GroupId(1)), Some(basin(3, None).info.name.clone()));
        assert_eq!(deletions.on_group_confirmed(BasinId(3), GroupId(1)), None, "only once");
        assert_eq!(deletions.next_s(), Some(12 + RETRY_S), "a finished deletion is not retried");
        deletions.remove(&basin(2, Some(11)));
        deletions.remove(&basin(3, Some(9)));
        assert_eq!((deletions.next_s(), deletions.deletions.len()), (None, 0));
    }
}
