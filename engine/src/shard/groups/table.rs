//! The storage of a shard's groups, with an active set.
//!
//! A burst usually concerns few of a shard's groups, so the work after each burst must not visit all of them. Every
//! mutable access makes a group *active*, so no caller can forget that. [`GroupTable::settle`] removes the groups that
//! have nothing in progress, and caches what the shard needs to know about them. The simulator compares both with a
//! scan of all groups.

use std::ops::{Index, IndexMut};

use slotmap::SlotMap;

use crate::shard::group_slot::GroupSlot;
use crate::shard::groups::group::Group;

#[derive(Debug, Default)]
pub(super) struct GroupTable {
    entries: SlotMap<GroupSlot, TableEntry>,
    /// The groups that are not [`Activity::Idle`], in any order.
    active: Vec<GroupSlot>,
    /// The combination of the entries' summaries.
    summary: Summary,
}

/// The facts about one group, or about all, that a shard needs after each burst. They rarely change.
#[derive(Debug, Default, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Summary {
    /// The earliest deadline of a stream that this node leads, in Unix seconds.
    pub(crate) deadline_s: Option<u32>,
    /// The arrival time of the last batch of the idlest writer, in Unix seconds.
    pub(crate) idlest_writer_s: Option<u32>,
    /// The earliest tick of the idempotency keys of a group that this node leads, on the monotonic clock.
    pub(crate) key_tick_us: Option<u64>,
    /// True if the memory of expired idempotency keys must be freed.
    pub(crate) has_stale_keys: bool,
    /// True if any stream has key compaction.
    pub(crate) has_compacted: bool,
}

#[derive(Debug)]
struct TableEntry {
    group: Group,
    activity: Activity,
    summary: Summary,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Activity {
    Idle,
    /// The group has unsettled log entries, or requests that wait for an early acknowledgement to be applied.
    Busy,
    /// The group may have changed since its summary was computed.
    Changed,
}

impl GroupTable {
    pub(super) fn insert_with_key(&mut self, group: impl FnOnce(GroupSlot) -> Group) -> GroupSlot {
        let entry = |slot| TableEntry { group: group(slot), activity: Activity::Changed, summary: Summary::default() };
        let slot = self.entries.insert_with_key(entry);
        self.active.push(slot);
        slot
    }

    pub(super) fn remove(&mut self, slot: GroupSlot) -> Option<Group> {
        let removed = self.entries.remove(slot)?;
        self.active.retain(|other| *other != slot);
        self.summary = self.combined_summaries();
        Some(removed.group)
    }

    pub(super) fn get(&self, slot: GroupSlot) -> Option<&Group> {
        self.entries.get(slot).map(|entry| &entry.group)
    }

    pub(super) fn get_mut(&mut self, slot: GroupSlot) -> Option<&mut Group> {
        self.entries.get_mut(slot).map(|entry| entry.activate(&mut self.active))
    }

    pub(super) fn len(&self) -> usize {
        self.entries.len()
    }

    pub(super) fn values(&self) -> impl Iterator<Item = &Group> + Clone {
        self.entries.values().map(|entry| &entry.group)
    }

    pub(super) fn values_mut(&mut self) -> impl Iterator<Item = &mut Group> {
        self.entries.values_mut().map(|entry| entry.activate(&mut self.active))
    }

    pub(super) fn active(&self) -> impl Iterator<Item = &Group> {
        self.active.iter().map(|slot| &self[*slot])
    }

    /// Examines the groups that may have changed, and returns the summary of all groups.
    pub(super) fn settle(&mut self) -> Summary {
        let mut is_summary_stale = false;
        self.active.retain(|slot| {
            let entry = &mut self.entries[*slot];
            if entry.activity == Activity::Changed {
                let summary = Summary::of(&entry.group);
                is_summary_stale |= summary != entry.summary;
                entry.summary = summary;
                entry.activity = Activity::of(&entry.group);
            }
            entry.activity == Activity::Busy
        });
        if is_summary_stale {
            self.summary = self.combined_summaries();
        }
        self.summary
    }

    /// Panics if the active set or a summary differs from what a scan of all groups finds.
    pub(super) fn check_invariants(&self) {
        for entry in self.entries.values().filter(|entry| entry.activity != Activity::Changed) {
            assert_eq!(entry.activity, Activity::of(&entry.group), "a group changes only while it is active");
            assert_eq!(entry.summary, Summary::of(&entry.group), "a group changes only while it is active");
        }
        let mut listed = self.active.clone();
        listed.sort_unstable();
        let active = self.entries.iter().filter(|(_, entry)| entry.activity != Activity::Idle);
        assert!(active.map(|(slot, _)| slot).eq(listed), "each active group must be listed once");
        assert_eq!(self.summary, self.combined_summaries());
    }

    fn combined_summaries(&self) -> Summary {
        let summaries = || self.entries.values().map(|entry| entry.summary);
        Summary {
            deadline_s: summaries().filter_map(|summary| summary.deadline_s).min(),
            idlest_writer_s: summaries().filter_map(|summary| summary.idlest_writer_s).min(),
            key_tick_us: summaries().filter_map(|summary| summary.key_tick_us).min(),
            has_stale_keys: summaries().any(|summary| summary.has_stale_keys),
            has_compacted: summaries().any(|summary| summary.has_compacted),
        }
    }
}

impl Index<GroupSlot> for GroupTable {
    type Output = Group;

    fn index(&self, slot: GroupSlot) -> &Group {
        &self.entries[slot].group
    }
}

impl IndexMut<GroupSlot> for GroupTable {
    fn index_mut(&mut self, slot: GroupSlot) -> &mut Group {
        self.entries[slot].activate(&mut self.active)
    }
}

impl TableEntry {
    fn activate(&mut self, active: &mut Vec<GroupSlot>) -> &mut Group {
        if matches!(self.activity, Activity::Idle) {
            active.push(self.group.slot);
        }
        self.activity = Activity::Changed;
        &mut self.group
    }
}

impl Activity {
    fn of(group: &Group) -> Self {
        if group.has_early_ack_waiters() || group.settled_to().is_some() { Self::Busy } else { Self::Idle }
    }
}

impl Summary {
    fn of(group: &Group) -> Self {
        let streams = &group.applied.streams;
        Self {
            deadline_s: group.leader_state.as_ref().and_then(|_| streams.first_deadline_s()),
            idlest_writer_s: streams.idlest_writer_s(),
            key_tick_us: group.next_key_tick_us(),
            has_stale_keys: group.applied.keys.has_stale(),
            has_compacted: streams.has_compacted(),
        }
    }
}
