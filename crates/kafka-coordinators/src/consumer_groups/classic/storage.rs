//! Loads a classic group from its rows, and writes them.
//!
//! The group row is written at every change of state. Member rows are written with the assignment, and removed with the
//! member. A new coordinator therefore knows every member that may own a partition, and no member that was expelled.

use std::collections::BTreeMap;

use bytes::Bytes;
use model::kafka::ErrorCode;
use prost::Message;
use registry::Time;
use registry::store::RowStore;

use super::member::Member;
use super::{ClassicGroup, Phase};
use crate::consumer_groups::context::Context;
use crate::consumer_groups::key::GroupKey;
use crate::consumer_groups::rows::{self, GroupRow, MemberRow, StoredState, UNREADABLE};

impl<W: Copy> ClassicGroup<W> {
    /// Returns an empty group that has no row yet.
    pub(in crate::consumer_groups) fn absent(key: GroupKey, now: Time) -> Result<Self, ErrorCode> {
        let row = GroupRow { emptied_at_ms: now.wall_ms, term: Some(now.term), ..GroupRow::default() };
        Ok(Self { is_stored: false, ..Self::without_members(key, row)? })
    }

    /// Returns the group that a row describes, without loading its members.
    pub(in crate::consumer_groups) fn without_members(key: GroupKey, row: GroupRow) -> Result<Self, ErrorCode> {
        let phase = match row.stored_state()? {
            StoredState::Empty => Phase::Empty,
            StoredState::Rebalancing => Phase::Preparing { deadline_ms: 0, initial_delay: None },
            StoredState::Stable => Phase::Stable,
            StoredState::Dead => Phase::Dead,
        };
        Ok(Self {
            key,
            is_stored: true,
            phase,
            generation: row.generation,
            protocol_type: row.protocol_type,
            protocol_name: row.protocol_name,
            leader: row.leader,
            emptied_at_ms: row.emptied_at_ms,
            term: row.term,
            members: BTreeMap::new(),
            instances: BTreeMap::new(),
            pending: BTreeMap::new(),
            sync_deadline_ms: 0,
        })
    }

    /// Adds the members that have rows, with sessions that start at the monotonic time `now_ms`.
    pub(in crate::consumer_groups) fn insert_stored_members(
        &mut self,
        store: &dyn RowStore,
        now_ms: u64,
    ) -> Result<(), ErrorCode> {
        for (key, value) in self.key.member_rows(store) {
            let id = self.key.member_of(&key).ok_or(UNREADABLE)?.to_owned();
            self.insert_member(id, Member::from_row(rows::decode(value)?, now_ms));
        }
        Ok(())
    }

    /// Returns the ID of each member, and its row with all of its protocols. A member that has had no assignment since
    /// the group became classic keeps the partitions that it had before.
    pub(in crate::consumer_groups) fn export_members(
        &self,
        store: &dyn RowStore,
    ) -> Result<Vec<(String, MemberRow)>, ErrorCode> {
        let export = |(id, member): (&String, &Member<W>)| {
            let stored: MemberRow = rows::decode(store.get(&self.key.member_row(id)).unwrap_or_default())?;
            let protocols = member.protocols.iter().map(Into::into).collect();
            let assignment = stored.assignment;
            let consumer = stored.consumer;
            Ok((id.clone(), MemberRow { assignment, protocols, consumer, ..member.to_row(self.protocol()) }))
        };
        self.members.iter().map(export).collect()
    }

    /// Writes the group row if there is none.
    pub(in crate::consumer_groups) fn create(&mut self, store: &mut dyn RowStore) {
        if !self.is_stored {
            self.store_group(store);
        }
    }

    /// Deletes an empty group. While it still has offsets, its row stays and marks it as dead.
    pub(in crate::consumer_groups) fn delete(&mut self, store: &mut dyn RowStore, has_offsets: bool) {
        self.pending.clear();
        if !has_offsets {
            store.remove(self.key.group_row());
            self.phase = Phase::Empty;
            self.is_stored = false;
        } else if self.phase != Phase::Dead {
            self.phase = Phase::Dead;
            self.store_group(store);
        }
    }

    pub(super) fn store_group(&mut self, store: &mut dyn RowStore) {
        let state = match self.phase {
            Phase::Empty => StoredState::Empty,
            Phase::Preparing { .. } | Phase::Completing => StoredState::Rebalancing,
            Phase::Stable => StoredState::Stable,
            Phase::Dead => StoredState::Dead,
        };
        let row = GroupRow {
            state: state.into(),
            generation: self.generation,
            protocol_type: self.protocol_type.clone(),
            protocol_name: self.protocol_name.clone(),
            leader: self.leader.clone(),
            emptied_at_ms: self.emptied_at_ms,
            uses_consumer_protocol: false,
            term: self.term,
        };
        store.put(self.key.group_row(), rows::encode(&row));
        self.is_stored = true;
    }

    pub(super) fn store_members(&self, store: &mut dyn RowStore) {
        for (id, member) in &self.members {
            store.put(self.key.member_row(id), rows::encode(&member.to_row(self.protocol())));
        }
    }

    /// Moves the row of a static member to its new ID, so that the old ID stays fenced after a failover.
    ///
    /// Unless the group stays stable, the row keeps its value, because all member rows must name the same protocol.
    pub(super) fn store_replacement(&mut self, store: &mut dyn RowStore, old_id: &str, id: &str, stays_stable: bool) {
        let Some(old_value) = self.take_member_row(store, old_id) else { return };
        let value = if stays_stable { rows::encode(&self.members[id].to_row(self.protocol())) } else { old_value };
        store.put(self.key.member_row(id), value);
        if self.leader == id {
            self.store_group(store);
        }
    }

    /// Removes the row of a member, and returns its value if there was one.
    pub(super) fn take_member_row(&self, store: &mut dyn RowStore, id: &str) -> Option<Bytes> {
        let key = self.key.member_row(id);
        store.get(&key).inspect(|_| store.remove(key))
    }

    /// Removes the member rows of an empty group. Only a restore from the bucket can leave such rows.
    pub(super) fn remove_stale_member_rows(&self, store: &mut dyn RowStore) {
        for (key, _) in self.key.member_rows(store) {
            store.remove(key);
        }
    }

    /// Returns the size of the keys and values that [`Self::store_members`] writes, in bytes.
    pub(super) fn member_rows_bytes(&self) -> usize {
        let rows = self.members.iter().map(|(id, member)| id.len() + member.to_row(self.protocol()).encoded_len());
        rows.sum::<usize>() + self.members.len() * self.key.prefix_len()
    }

    fn protocol(&self) -> &str {
        self.protocol_name.as_deref().unwrap_or_default()
    }

    /// Loads the members, and restarts the rebalance if one was in progress.
    pub(in crate::consumer_groups) fn load_members(&mut self, cx: &mut Context<'_, W>) -> Result<(), ErrorCode> {
        self.insert_stored_members(cx.store, cx.now.mono_ms)?;
        if !self.are_members_consistent() {
            // The rows were restored from different times. The clients learn that they are unknown, and join again.
            self.remove_members_if(cx, |_| true);
        }
        if self.phase != Phase::Stable || !self.members.contains_key(&self.leader) {
            self.phase = Phase::Preparing { deadline_ms: cx.after(self.rebalance_timeout_ms()), initial_delay: None };
            self.complete_join_if_ready(cx);
        }
        Ok(())
    }

    /// Returns true if the members have a protocol in common, and no instance ID occurs twice.
    fn are_members_consistent(&self) -> bool {
        let static_count = self.members.values().filter(|member| member.instance_id.is_some()).count();
        let has_common = |first: &Member<W>| first.protocols.iter().any(|it| self.is_supported_by_all(&it.name));
        static_count == self.instances.len() && self.members.values().next().is_none_or(has_common)
    }
}
