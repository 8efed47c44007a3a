//! Online migration between the two kinds of group.
//!
//! The first member of the `consumer` protocol converts a classic group, whose members keep their partitions. When only
//! classic members remain, the group becomes classic again, and rebalances. Both kinds use the same row keys, and a
//! classic member's row has all that either kind needs. The conversion back therefore writes only the group row.

use model::kafka::ErrorCode;
use prost::Message as _;
use registry::store::RowStore;

use super::ConsumerGroup;
use super::classic_members::subscription_of;
use super::heartbeat::HeartbeatRefusal;
use super::member::{Member, Settings};
use super::topic_table::TopicTable;
use crate::consumer_groups::classic::ClassicGroup;
use crate::consumer_groups::context::Context;
use crate::consumer_groups::limits::{MIGRATION_BYTES_MAX, MIGRATION_EXTRA_PARTITIONS_MAX};
use crate::consumer_groups::request::ConsumerHeartbeat;
use crate::consumer_groups::response::{GroupState, Reconciled};
use crate::consumer_groups::rows::{self, GroupRow, MemberRow, StoredState};
use crate::consumer_groups::subscription;

/// The error for a classic group that cannot be converted. Kafka reports that there is no group of the requested kind.
const NOT_CONVERTIBLE: ErrorCode = ErrorCode::GroupIdNotFound;

impl ConsumerGroup {
    /// Handles the join of a member to a classic group, which may be empty or not exist yet. Returns the group that
    /// replaces it. The caller must fail the requests that wait in the classic group.
    pub(in crate::consumer_groups) fn from_classic<W: Copy>(
        cx: &mut Context<'_, W>,
        classic: &ClassicGroup<W>,
        request: &ConsumerHeartbeat,
        bytes_max: usize,
    ) -> Result<(Self, Reconciled), HeartbeatRefusal> {
        if classic.state() == GroupState::Dead || (!classic.exists() && cx.store.is_full()) {
            return Err(ErrorCode::CoordinatorNotAvailable.into());
        }
        let rows = classic.export_members(cx.store)?;
        let protocols = rows.iter().flat_map(|(_, row)| &row.protocols);
        let metadata_bytes: usize = protocols.map(|protocol| protocol.metadata.len()).sum();
        if metadata_bytes > MIGRATION_BYTES_MAX || (!rows.is_empty() && !classic.has_consumers()) {
            return Err(NOT_CONVERTIBLE.into());
        }
        let assignments_bytes: usize = rows.iter().map(|(_, row)| row.assignment.len()).sum();
        cx.work += subscription::items_count_max(metadata_bytes + assignments_bytes);
        // As in Kafka, a new group starts in epoch 1, and its first member gets epoch 2.
        let row = GroupRow { generation: classic.generation().max(1), ..GroupRow::default() };
        let mut group = Self::without_members(classic.key().clone(), row)?;
        for (id, row) in &rows {
            let member = import(row.clone(), classic.generation()).ok_or(NOT_CONVERTIBLE)?;
            group.insert_member(id.clone(), member).then_some(()).ok_or(NOT_CONVERTIBLE)?;
        }
        group.update_topics();
        let admission = group.admit(cx, request, bytes_max)?;
        let topics = admission.topics.as_ref().expect("a member of another protocol has other settings");
        group.adopt_partitions(&rows, topics)?;
        group.store_imported_members(cx.store)?;
        group.start_timeouts(cx);
        let reconciled = group.heartbeat(cx, request, admission);
        Ok((group, reconciled))
    }

    /// Returns true if the group has members, and all of them use the classic protocol.
    pub(in crate::consumer_groups) fn has_only_classic_members(&self) -> bool {
        !self.members.is_empty() && self.members.values().all(Member::is_classic)
    }

    /// Returns the row of the classic group that replaces this one. Its generation is the last epoch that a member may
    /// have seen, so the members can still commit before they join again.
    pub(in crate::consumer_groups) fn classic_row(&self) -> GroupRow {
        let state = if self.members.is_empty() { StoredState::Empty } else { StoredState::Rebalancing };
        GroupRow {
            state: state.into(),
            generation: self.assignment_epoch,
            uses_consumer_protocol: false,
            ..self.row.clone()
        }
    }

    /// Gives the members their last assignments. That includes a bounded number of partitions that `topics` lacks: they
    /// may have been added since it was resolved, and must not get a second owner.
    fn adopt_partitions(&mut self, rows: &[(String, MemberRow)], topics: &TopicTable) -> Result<(), ErrorCode> {
        let held_max = topics.partitions_count() + MIGRATION_EXTRA_PARTITIONS_MAX;
        let held = &mut self.held;
        let mut hold = |name: &str, index: u32| {
            topics.partition(name, index).filter(|partition| held.len() <= held_max && held.insert(*partition))
        };
        for (id, row) in rows.iter().filter(|(_, row)| !row.assignment.is_empty()) {
            let member = self.members.get_mut(id).expect("every row was imported");
            let user_data = subscription::visit_assignment(&row.assignment, |name, index| {
                member.assigned.extend(hold(name, index).map(|partition| (partition, member.epoch)));
            });
            // A custom assignor, such as that of Kafka Streams, sends data that the coordinator cannot produce.
            user_data.filter(|data| data.is_empty()).ok_or(NOT_CONVERTIBLE)?;
            member.target = member.assigned.keys().copied().collect();
        }
        // A cooperative member may still own partitions that its last assignment has taken away.
        for (id, row) in rows {
            let member = self.members.get_mut(id).expect("every row was imported");
            let metadata = &row.protocols.first().ok_or(NOT_CONVERTIBLE)?.metadata;
            subscription::visit_owned(metadata, |name, index| {
                member.revoking.extend(hold(name, index).map(|partition| (partition, member.epoch)));
            })
            .ok_or(NOT_CONVERTIBLE)?;
        }
        if self.held.len() > held_max { Err(ErrorCode::CoordinatorLoadInProgress) } else { Ok(()) }
    }

    fn store_imported_members(&self, store: &mut dyn RowStore) -> Result<(), ErrorCode> {
        let rows: Vec<_> = self.members.iter().map(|(id, it)| (self.key.member_row(id), it.to_row())).collect();
        if rows.iter().map(|(key, row)| key.len() + row.encoded_len()).sum::<usize>() > MIGRATION_BYTES_MAX {
            return Err(NOT_CONVERTIBLE);
        }
        self.remove_stale_member_rows(store);
        for (key, row) in rows {
            store.put(key, rows::encode(&row));
        }
        Ok(())
    }
}

/// Converts a member of a classic group, without the partitions of its classic assignment.
fn import(row: MemberRow, generation: i32) -> Option<Member> {
    let earlier = if row.consumer.is_some() { Member::from_row(row.clone()).ok()? } else { Member::default() };
    let mut settings = Settings::from_row(row);
    settings.subscription = subscription_of(settings.classic.as_ref()?)?;
    Some(Member { settings, epoch: generation, previous_epoch: generation, ..earlier })
}
