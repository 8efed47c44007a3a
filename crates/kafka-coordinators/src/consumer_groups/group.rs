//! A group of either protocol, as the offsets, the timers and the listings see it.

use std::collections::BTreeSet;

use model::kafka::ErrorCode;
use model::lineage::{needs_renewal, restores_between};
use registry::store::RowStore;

use super::classic::ClassicGroup;
use super::consumer::ConsumerGroup;
use super::context::Context;
use super::key::GroupKey;
use super::request::{CommitRequest, CommittedOffset, Membership};
use super::response::{GroupListing, GroupResponse, GroupState, MemberTokens};
use super::rows::{self, GroupRow, StoredState};

/// A group of either protocol. `Classic` also represents a group that does not exist yet, or is being deleted.
#[derive(Debug)]
pub(super) enum AnyGroup<W> {
    Classic(ClassicGroup<W>),
    Consumer(ConsumerGroup),
}

/// Evaluates the same expression for either kind of group.
macro_rules! either {
    ($value:expr, $group:ident => $result:expr) => {
        match $value {
            AnyGroup::Classic($group) => $result,
            AnyGroup::Consumer($group) => $result,
        }
    };
}

impl<W: Copy> AnyGroup<W> {
    /// Loads a group. If it has no row, returns an empty group that does not exist yet.
    pub(super) fn load(cx: &mut Context<'_, W>, key: GroupKey) -> Result<Self, ErrorCode> {
        let Some(value) = cx.store.get(&key.group_row()) else {
            return ClassicGroup::absent(key, cx.now).map(Self::Classic);
        };
        let row = forget_restored_members(cx, &key, rows::decode(value)?)?;
        let mut group = Self::without_members(key, row)?;
        if group.is_active() {
            either!(&mut group, group => group.load_members(cx))?;
        }
        Ok(group)
    }

    /// Returns the group that a row describes, without loading its members.
    pub(super) fn without_members(key: GroupKey, row: GroupRow) -> Result<Self, ErrorCode> {
        if row.uses_consumer_protocol {
            ConsumerGroup::without_members(key, row).map(Self::Consumer)
        } else {
            ClassicGroup::without_members(key, row).map(Self::Classic)
        }
    }

    /// Adds the members that have rows, for a description by a replica.
    pub(super) fn insert_stored_members(&mut self, store: &dyn RowStore) -> Result<(), ErrorCode> {
        match self {
            Self::Classic(group) => group.insert_stored_members(store, 0),
            Self::Consumer(group) => group.insert_stored_members(store).map(drop),
        }
    }

    pub(super) const fn key(&self) -> &GroupKey {
        either!(self, group => group.key())
    }

    pub(super) const fn state(&self) -> GroupState {
        either!(self, group => group.state())
    }

    /// Returns true if the group was created and has not been deleted.
    pub(super) fn exists(&self) -> bool {
        match self {
            Self::Classic(group) => group.exists(),
            Self::Consumer(_) => true,
        }
    }

    /// Returns true if the group has state that is not in its row.
    pub(super) fn is_active(&self) -> bool {
        either!(self, group => group.is_active())
    }

    /// Returns the Unix time in milliseconds at which the group was created or last became empty.
    pub(super) const fn emptied_at_ms(&self) -> u64 {
        either!(self, group => group.emptied_at_ms())
    }

    /// Returns the number of members, including pending ones.
    pub(super) fn size(&self) -> usize {
        either!(self, group => group.size())
    }

    /// Returns an estimate of the group's memory in bytes.
    pub(super) fn bytes(&self) -> usize {
        either!(self, group => group.bytes())
    }

    /// Returns true if the members are consumers, whose subscriptions the coordinator can read.
    pub(super) fn has_consumers(&self) -> bool {
        match self {
            Self::Classic(group) => group.has_consumers(),
            Self::Consumer(_) => true,
        }
    }

    /// Returns those of `topics` that no member uses. A member whose subscription is unknown may use any topic.
    pub(super) fn unsubscribed<'a>(&self, topics: BTreeSet<&'a str>) -> BTreeSet<&'a str> {
        either!(self, group => group.unsubscribed(topics))
    }

    pub(super) fn describe(&self) -> Result<GroupResponse, ErrorCode> {
        match self {
            Self::Classic(group) if group.exists() => Ok(GroupResponse::Described(group.describe())),
            Self::Classic(_) => Err(ErrorCode::GroupIdNotFound),
            Self::Consumer(group) => Ok(GroupResponse::DescribedConsumerGroup(group.describe())),
        }
    }

    pub(super) fn listing(&self) -> GroupListing {
        either!(self, group => group.listing())
    }

    pub(super) fn member_tokens(&self) -> MemberTokens {
        MemberTokens { key: self.key().clone(), members: either!(self, group => group.member_tokens()) }
    }

    /// Returns the monotonic time of the next timeout.
    pub(super) fn deadline_ms(&self) -> Option<u64> {
        either!(self, group => group.deadline_ms())
    }

    /// Checks that the sender may commit these offsets.
    pub(super) fn admit_commit(&mut self, now_ms: u64, request: &CommitRequest) -> Result<(), ErrorCode> {
        match self {
            Self::Classic(group) => group.admit_commit(now_ms, &request.member),
            Self::Consumer(group) => group.admit_commit(request),
        }
    }

    /// Checks that a producer may commit these offsets in a transaction, on behalf of the member that it names.
    pub(super) fn admit_transactional_commit(
        &mut self,
        claim: &Membership,
        offsets: &[CommittedOffset],
    ) -> Result<(), ErrorCode> {
        match self {
            Self::Classic(group) => group.admit_transactional_commit(claim),
            Self::Consumer(group) => group.admit_transactional_commit(claim, offsets),
        }
    }

    /// Handles all timeouts that are due.
    pub(super) fn expire(&mut self, cx: &mut Context<'_, W>) {
        either!(self, group => group.expire(cx));
    }

    /// Writes the group row if there is none.
    pub(super) fn create(&mut self, store: &mut dyn RowStore) {
        match self {
            Self::Classic(group) => group.create(store),
            Self::Consumer(_) => {}
        }
    }

    /// Deletes an empty group. While it still has offsets, its row stays and marks it as dead.
    pub(super) fn delete(&mut self, store: &mut dyn RowStore, has_offsets: bool) {
        self.make_classic_if_empty();
        match self {
            Self::Classic(group) => group.delete(store, has_offsets),
            Self::Consumer(_) => unreachable!("a group with members is never deleted"),
        }
    }

    /// Converts an empty group of the `consumer` protocol. Its row changes only when the classic group writes it.
    pub(super) fn make_classic_if_empty(&mut self) {
        if let Self::Consumer(group) = self
            && !group.is_active()
            && let Ok(classic) = ClassicGroup::without_members(group.key().clone(), group.classic_row())
        {
            *self = Self::Classic(classic);
        }
    }

    /// Ends an operation on a group of the `consumer` protocol, which becomes classic if only classic members remain.
    /// Returns true if its memory may have changed, or a timeout may have become earlier.
    pub(super) fn settle(&mut self, cx: &mut Context<'_, W>) -> bool {
        let Self::Consumer(group) = self else { return false };
        let has_changed = group.take_has_changed();
        if has_changed && group.has_only_classic_members() {
            cx.store.put(group.key().group_row(), rows::encode(&group.classic_row()));
            *self = Self::load(cx, group.key().clone()).expect("the group has read or written all of its rows");
        }
        has_changed
    }

    /// Returns the requests that wait for a response.
    pub(super) fn into_waiters(self) -> Vec<W> {
        match self {
            Self::Classic(group) => group.into_waiters().collect(),
            Self::Consumer(_) => Vec::new(),
        }
    }
}

/// Empties a group whose members predate a restore, and returns its row for the current term.
///
/// The consumers belonged to the original cluster. Until their sessions expired, they would block every rebalance
/// and every reset of the offsets. One that is still running learns that it is unknown, and joins again.
fn forget_restored_members<W>(
    cx: &mut Context<'_, W>,
    key: &GroupKey,
    stored: GroupRow,
) -> Result<GroupRow, ErrorCode> {
    let has_members = matches!(stored.stored_state()?, StoredState::Rebalancing | StoredState::Stable);
    let is_restored = stored.term.is_some_and(|term| restores_between(term, cx.now.term) > 0);
    // A row of an older version has no term. It gets one, so that a later restore is noticed.
    let is_term_stale = stored.term.is_none_or(|term| needs_renewal(term, cx.now.term));
    let mut row = GroupRow { term: Some(cx.now.term), ..stored };
    if !has_members || !(is_restored || is_term_stale) {
        return Ok(row);
    }
    if is_restored {
        for (member_key, _) in key.member_rows(cx.store) {
            cx.store.remove(member_key);
            cx.work += 1;
        }
        row = GroupRow {
            state: StoredState::Empty.into(),
            generation: row.generation.checked_add(1).unwrap_or(1),
            protocol_name: None,
            leader: String::new(),
            emptied_at_ms: cx.now.wall_ms,
            ..row
        };
    }
    cx.store.put(key.group_row(), rows::encode(&row));
    Ok(row)
}
