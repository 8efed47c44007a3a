//! The volatile state of a coordinator: the groups that have members, with their timers and their memory.
//!
//! An operation takes its group out of this set, or loads it from the rows, and puts it back afterwards. A group
//! without members is then dropped, so dormant groups cost nothing here.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;

use model::kafka::ErrorCode;
use model::pool::Usage;
use model::{BasinId, Holder, Pool};
use registry::store::holder_of;

use super::context::Context;
use super::group::AnyGroup;
use super::key::GroupKey;
use super::limits::{ACTIVE_GROUPS_MAX, PAGE_ITEMS_MAX};
use super::response::{GroupState, MemberTokens, Page};

/// The groups that have members or pending members.
#[derive(Debug)]
pub(super) struct ActiveGroups<W> {
    groups: BTreeMap<GroupKey, Entry<W>>,
    /// For each group, a monotonic time that is not later than its next timeout. Heartbeats do not update it.
    timers: BTreeSet<(u64, GroupKey)>,
    /// The memory of the groups in bytes.
    bytes: Usage,
    /// The number of groups.
    counts: Usage,
    /// Dead groups whose offsets are being removed. Each has more than a page of offset rows, which bounds this set.
    dead: BTreeSet<GroupKey>,
}

/// A group that was taken out of the set, and must be put back.
#[derive(Debug)]
pub(super) struct Entry<W> {
    pub(super) group: Box<AnyGroup<W>>,
    /// The holder towards whose shares the group counts once it has changed.
    pub(super) holder: Holder,
    /// `None` if the group was just loaded.
    recorded: Option<Recorded>,
}

/// The timer, the memory and the holder that the set has on record for a group.
#[derive(Debug, Clone, Copy)]
struct Recorded {
    deadline_ms: u64,
    bytes: usize,
    holder: Holder,
}

impl<W: Copy> ActiveGroups<W> {
    pub(super) const fn new() -> Self {
        Self {
            groups: BTreeMap::new(),
            timers: BTreeSet::new(),
            bytes: Usage::new(),
            counts: Usage::new(),
            dead: BTreeSet::new(),
        }
    }

    /// Returns the memory of the groups in bytes.
    pub(super) const fn bytes(&self) -> &Usage {
        &self.bytes
    }

    pub(super) fn get(&self, key: &GroupKey) -> Option<&AnyGroup<W>> {
        self.groups.get(key).map(|entry| &*entry.group)
    }

    /// Returns the access tokens of the members, for a page of the groups after `after`.
    pub(super) fn member_tokens(&self, cx: &mut Context<'_, W>, after: Option<&GroupKey>) -> Page<MemberTokens> {
        let mut groups = self.groups.range((after.map_or(Bound::Unbounded, Bound::Excluded), Bound::Unbounded));
        let mut items = Vec::new();
        let mut cost = 0;
        while cost < PAGE_ITEMS_MAX
            && let Some((_, entry)) = groups.next()
        {
            cost += 1 + entry.group.size();
            items.push(entry.group.member_tokens());
        }
        cx.work += cost;
        Page { items, has_more: groups.next().is_some() }
    }

    /// Takes a group out of the set, or loads it. Loading ignores the bounds, which the group has met before.
    pub(super) fn take(&mut self, cx: &mut Context<'_, W>, key: &GroupKey) -> Result<Entry<W>, ErrorCode> {
        if let Some(entry) = self.groups.remove(key) {
            return Ok(entry);
        }
        let holder = cx.store.get(&key.group_row()).map_or(Holder::ANONYMOUS, |value| holder_of(&value));
        Ok(Entry { group: Box::new(AnyGroup::load(cx, key.clone())?), holder, recorded: None })
    }

    /// Puts a group back. `has_changed` must be true if its memory has changed or a timeout has become earlier.
    pub(super) fn put_back(&mut self, mut entry: Entry<W>, has_changed: bool) {
        let key = entry.group.key().clone();
        if has_changed || entry.recorded.is_none() {
            self.forget(&key, entry.recorded.take());
            if entry.group.state() == GroupState::Dead {
                self.dead.insert(key.clone());
            }
            if !entry.group.is_active() {
                return;
            }
            let deadline_ms = entry.group.deadline_ms().expect("an active group has a timeout");
            let bytes = entry.group.bytes();
            self.timers.insert((deadline_ms, key.clone()));
            let holder = entry.holder.or_basin(key.basin());
            self.bytes.take(holder, bytes);
            self.counts.take(holder, 1);
            entry.recorded = Some(Recorded { deadline_ms, bytes, holder });
        }
        self.groups.insert(key, entry);
    }

    /// Returns the memory that a group which was taken out may use, if all groups together may use `total_max` bytes.
    pub(super) fn bytes_max_of(&self, entry: &Entry<W>, total_max: usize) -> usize {
        let holder = entry.holder.or_basin(entry.group.key().basin());
        if !entry.group.is_active() && self.counts.room(Pool::ActiveGroups, holder, ACTIVE_GROUPS_MAX) == 0 {
            return 0;
        }
        total_max.saturating_sub(self.bytes.total() - entry.recorded.map_or(0, |recorded| recorded.bytes))
    }

    /// Returns the earliest timer, as a monotonic time and a group.
    pub(super) fn first_timer(&self) -> Option<&(u64, GroupKey)> {
        self.timers.first()
    }

    pub(super) fn has_dead(&self) -> bool {
        !self.dead.is_empty()
    }

    /// Returns a dead group. It is remembered again if it is still dead when it is put back.
    pub(super) fn pop_dead(&mut self) -> Option<GroupKey> {
        self.dead.pop_first()
    }

    /// Removes the groups of a basin, and returns their waiting requests.
    pub(super) fn drop_basin(&mut self, basin: BasinId) -> Vec<W> {
        self.dead.retain(|key| key.basin() != basin);
        let dropped: Vec<_> = self.groups.extract_if(.., |key, _| key.basin() == basin).collect();
        for (key, entry) in &dropped {
            self.forget(key, entry.recorded);
        }
        dropped.into_iter().flat_map(|(_, entry)| entry.group.into_waiters()).collect()
    }

    pub(super) fn into_waiters(self) -> Vec<W> {
        self.groups.into_values().flat_map(|entry| entry.group.into_waiters()).collect()
    }

    /// Returns the number of groups in memory, and their memory in bytes.
    #[cfg(test)]
    pub(super) fn usage(&self) -> (usize, usize) {
        assert_eq!(self.timers.len(), self.groups.len());
        assert_eq!(self.counts.total(), self.groups.len());
        assert_eq!(self.bytes.total(), self.groups.values().map(|entry| entry.group.bytes()).sum::<usize>());
        (self.groups.len() + self.dead.len(), self.bytes.total())
    }

    fn forget(&mut self, key: &GroupKey, recorded: Option<Recorded>) {
        if let Some(Recorded { deadline_ms, bytes, holder }) = recorded {
            self.timers.remove(&(deadline_ms, key.clone()));
            self.bytes.release(holder, bytes);
            self.counts.release(holder, 1);
        }
    }
}
