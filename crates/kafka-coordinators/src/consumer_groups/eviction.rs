//! Eviction of unused offsets, which do not expire (see `expiry`), when the host needs their memory.
//!
//! A group is *idle* if it has no members and all of its offsets are unused. Idle groups are deleted, starting with the
//! one that has been idle longest. After them, groups with members lose the unused offsets of the topics that they no
//! longer subscribe to. Otherwise one group could fill the memory with the offsets of deleted topics.
//!
//! The background scan finds the candidates. They are volatile, so a new leader evicts nothing before its first scan.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use model::BasinId;

use super::active::ActiveGroups;
use super::context::Context;
use super::expiry::{self, Page};
use super::group::AnyGroup;
use super::key::GroupKey;
use super::limits::PAGE_ITEMS_MAX;
use super::offsets;
use super::pending::PendingOffsets;
use super::response::GroupState;

/// The unused offsets of a group. The least value is evicted first.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Unused {
    /// False if the group is idle, so that it is deleted with all its offsets.
    pub has_members: bool,
    /// The last use of any of these offsets, in Unix milliseconds.
    pub since_ms: u64,
}

/// An eviction, for the operator's log.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Eviction {
    /// The group that has lost offsets.
    pub group: GroupKey,
    /// The offsets.
    pub unused: Unused,
}

/// The groups that have unused offsets. An entry is smaller than the rows of its group, which bounds the set.
#[derive(Debug)]
pub(super) struct Candidates {
    by_key: BTreeMap<GroupKey, Candidate>,
    in_order: BTreeSet<(Unused, GroupKey)>,
    /// The findings for the group that the scan has not finished.
    survey: Option<Survey>,
}

#[derive(Debug)]
struct Candidate {
    unused: Unused,
    /// The row key at which the eviction from a group with members continues.
    resume_after: Option<Bytes>,
}

#[derive(Debug)]
struct Survey {
    key: GroupKey,
    unused_since_ms: Option<u64>,
    is_in_use: bool,
}

impl Candidates {
    pub(super) const fn new() -> Self {
        Self { by_key: BTreeMap::new(), in_order: BTreeSet::new(), survey: None }
    }

    /// Returns the offsets that are evicted next.
    pub(super) fn first(&self) -> Option<Unused> {
        self.in_order.first().map(|(unused, _)| *unused)
    }

    /// Records a page that the scan has examined. The last page decides whether the group is a candidate.
    pub(super) fn record_page<W: Copy>(&mut self, group: &AnyGroup<W>, page: &Page) {
        let key = group.key();
        let survey = self.survey.take().filter(|survey| survey.key == *key);
        let mut survey = survey.unwrap_or_else(|| Survey { key: key.clone(), unused_since_ms: None, is_in_use: false });
        let kept = page.old.iter().filter(|offset| offset.is_kept);
        survey.unused_since_ms = kept.map(|offset| offset.unused_since_ms).chain(survey.unused_since_ms).max();
        survey.is_in_use |= page.old.len() < page.rows_count;
        if page.resume_after.is_some() {
            self.survey = Some(survey);
            return;
        }
        self.remove(key);
        let has_members = group.state() == GroupState::Stable;
        if let Some(since_ms) = survey.unused_since_ms.filter(|_| has_members || !survey.is_in_use) {
            self.insert(survey.key, Candidate { unused: Unused { has_members, since_ms }, resume_after: None });
        }
    }

    /// Records a request that may have changed a group, which is therefore not idle.
    pub(super) fn record_use<W: Copy>(&mut self, group: &AnyGroup<W>) {
        let key = group.key();
        if let Some(survey) = self.survey.as_mut().filter(|survey| survey.key == *key) {
            survey.is_in_use = true;
        }
        if self.by_key.get(key).is_some_and(|it| !it.unused.has_members || group.state() != GroupState::Stable) {
            self.remove(key);
        }
    }

    pub(super) fn drop_basin(&mut self, basin: BasinId) {
        self.by_key.retain(|key, _| key.basin() != basin);
        self.in_order.retain(|(_, key)| key.basin() != basin);
    }

    /// Deletes the first candidate, or a page of its unused offsets. Returns `None` if that has removed nothing.
    pub(super) fn evict<W: Copy>(&mut self, cx: &mut Context<'_, W>, active: &mut ActiveGroups<W>) -> Option<Eviction> {
        let (unused, key) = self.in_order.pop_first()?;
        let Candidate { resume_after, .. } = self.by_key.remove(&key)?;
        let mut entry = active.take(cx, &key).ok()?;
        // The scan may be minutes old, so the offsets are examined again.
        let page = expiry::examine(cx, &entry.group, resume_after.as_deref(), PAGE_ITEMS_MAX);
        cx.work += entry.group.size();
        let has_removed = match (unused.has_members, entry.group.state()) {
            (false, GroupState::Empty) if is_idle(cx, &entry.group, &page) => {
                offsets::delete_group(cx.store, &mut entry.group);
                true
            }
            (true, GroupState::Stable) => {
                page.old.iter().for_each(|offset| cx.store.remove(offset.row_key.clone()));
                if page.resume_after.is_some() {
                    self.insert(key.clone(), Candidate { unused, resume_after: page.resume_after });
                }
                !page.old.is_empty()
            }
            (true | false, _) => false,
        };
        active.put_back(entry, false);
        has_removed.then_some(Eviction { group: key, unused })
    }

    fn insert(&mut self, key: GroupKey, candidate: Candidate) {
        self.in_order.insert((candidate.unused, key.clone()));
        self.by_key.insert(key, candidate);
    }

    fn remove(&mut self, key: &GroupKey) {
        if let Some((key, candidate)) = self.by_key.remove_entry(key) {
            self.in_order.remove(&(candidate.unused, key));
        }
    }
}

/// Returns true if an empty group has only unused offsets in this page, and no client is joining or committing.
fn is_idle<W: Copy>(cx: &Context<'_, W>, group: &AnyGroup<W>, page: &Page) -> bool {
    page.rows_count > 0
        && page.old.len() == page.rows_count
        && !group.is_active()
        && PendingOffsets::of(&*cx.store, group.key()).is_empty()
}
