//! Loads a group of the `consumer` protocol from its rows, and writes them.
//!
//! A member's row is written whenever its epoch or its partitions change, before the member learns of that. Targets and
//! topics are not stored. A new coordinator runs the assignor on the current assignments, which changes nothing in a
//! stable group. A new epoch therefore costs one small row, whatever the size of the group.

use std::collections::{BTreeMap, BTreeSet};

use model::kafka::ErrorCode;
use registry::store::RowStore;

use super::ConsumerGroup;
use super::member::Member;
use super::topic_table::TopicTable;
use crate::consumer_groups::context::Context;
use crate::consumer_groups::key::GroupKey;
use crate::consumer_groups::response::GroupState;
use crate::consumer_groups::rows::{self, GroupRow, MemberRow, StoredState, UNREADABLE};
use crate::consumer_groups::subscription::CONSUMER_PROTOCOL_TYPE;

impl ConsumerGroup {
    /// Returns the group that a row describes, without loading its members.
    pub(in crate::consumer_groups) fn without_members(key: GroupKey, row: GroupRow) -> Result<Self, ErrorCode> {
        let state = match row.stored_state()? {
            StoredState::Empty => GroupState::Empty,
            StoredState::Rebalancing => GroupState::Reconciling,
            StoredState::Stable => GroupState::Stable,
            StoredState::Dead => return Err(UNREADABLE),
        };
        Ok(Self {
            key,
            state,
            epoch: row.generation,
            assignment_epoch: row.generation,
            row,
            needs_assignment: true,
            next_assignment_ms: 0,
            members: BTreeMap::new(),
            instances: BTreeMap::new(),
            held: BTreeSet::new(),
            topics: TopicTable::default(),
            has_changed: false,
        })
    }

    /// Loads the members, and starts their timeouts.
    pub(in crate::consumer_groups) fn load_members<W>(&mut self, cx: &mut Context<'_, W>) -> Result<(), ErrorCode> {
        if !self.insert_stored_members(cx.store)? {
            // The rows were restored from different times. The clients learn that they are unknown, and join again.
            self.epoch = self.members.values().map(|member| member.epoch).fold(self.epoch, i32::max);
            (self.members, self.instances, self.held) = Default::default();
            self.remove_stale_member_rows(cx.store);
            self.finish_removals(cx);
        }
        self.start_timeouts(cx);
        self.update_topics();
        Ok(())
    }

    /// Adds the members that have rows. Returns false if the rows contradict each other or the group row.
    pub(in crate::consumer_groups) fn insert_stored_members(
        &mut self,
        store: &dyn RowStore,
    ) -> Result<bool, ErrorCode> {
        let mut is_consistent = true;
        for (key, value) in self.key.member_rows(store) {
            let id = self.key.member_of(&key).ok_or(UNREADABLE)?;
            let row = rows::decode::<MemberRow>(value)?;
            is_consistent &= row.consumer.as_ref().is_some_and(|consumer| consumer.epoch <= self.epoch);
            if row.consumer.is_some() {
                is_consistent &= self.insert_member(id.to_owned(), Member::from_row(row)?);
            }
        }
        Ok(is_consistent && self.members.is_empty() != self.is_active())
    }

    pub(super) fn start_timeouts<W>(&mut self, cx: &Context<'_, W>) {
        for member in self.members.values_mut() {
            member.renew_session(cx.now.mono_ms, &cx.config);
            if !member.revoking.is_empty() {
                member.start_rebalance_timeout(cx.now.mono_ms);
            }
        }
    }

    /// Derives the group's state after a change, and writes the group row if it differs.
    pub(super) fn store_group<W>(&mut self, cx: &mut Context<'_, W>) {
        let (state, stored_state) = if self.members.is_empty() {
            (GroupState::Empty, StoredState::Empty)
        } else if self.epoch != self.assignment_epoch {
            (GroupState::Assigning, StoredState::Rebalancing)
        } else if self.members.values().all(|member| member.is_reconciled(self.epoch)) {
            (GroupState::Stable, StoredState::Stable)
        } else {
            (GroupState::Reconciling, StoredState::Rebalancing)
        };
        let row = GroupRow {
            state: stored_state.into(),
            generation: self.epoch,
            protocol_type: CONSUMER_PROTOCOL_TYPE.to_owned(),
            emptied_at_ms: if self.members.is_empty() { cx.now.wall_ms } else { self.row.emptied_at_ms },
            uses_consumer_protocol: true,
            term: Some(cx.now.term),
            ..GroupRow::default()
        };
        if row != self.row {
            cx.store.put(self.key.group_row(), rows::encode(&row));
        }
        self.row = row;
        self.state = state;
        self.has_changed = true;
    }

    pub(super) fn store_member(&self, store: &mut dyn RowStore, id: &str) {
        store.put(self.key.member_row(id), rows::encode(&self.members[id].to_row()));
    }

    /// Removes the rows that belong to no member. Only a restore from the bucket can leave such rows.
    pub(super) fn remove_stale_member_rows(&self, store: &mut dyn RowStore) {
        for (key, _) in self.key.member_rows(store) {
            if self.key.member_of(&key).is_none_or(|id| !self.members.contains_key(id)) {
                store.remove(key);
            }
        }
    }
}
