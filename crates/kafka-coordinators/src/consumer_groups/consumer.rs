//! One group of the `consumer` protocol (KIP-848): its state, and the checks that all operations share.
//!
//! ```text
//!            join                 the target is computed                  every member has its target
//!   Empty ---------> Assigning ---------------------------> Reconciling -----------------------------> Stable
//!                        ^                                       |                                       |
//!                        +------------ the members, their subscriptions or their topics change ----------+
//! ```
//!
//! Each change starts a *group epoch*, for which an assignor computes a *target* for every member. Members move to
//! their targets independently, with their heartbeats. No request waits for another member.
//!
//! A heartbeat that changes nothing takes logarithmic time. Other operations are linear in the size of the group.

mod classic_members;
mod heartbeat;
mod member;
mod migration;
mod reconcile;
mod session;
mod storage;
mod topic_table;

use std::collections::{BTreeMap, BTreeSet};

use model::kafka::ErrorCode;

pub(super) use self::heartbeat::{HeartbeatRefusal, check_heartbeat};
use self::member::{MEMBER_OVERHEAD_BYTES, Member, Settings};
use self::topic_table::TopicTable;
pub use self::topic_table::check_subscription_size;
use super::assignors::Assignor;
use super::key::GroupKey;
use super::limits::{
    GROUP_BYTES_MAX, GROUP_PARTITIONS_MAX, GROUP_SUBSCRIPTIONS_MAX, MEMBER_SETTINGS_BYTES_MAX, MEMBERS_MAX,
};
use super::request::MemberIdentity;
use super::response::{ConsumerGroupDescription, GroupListing, GroupState, GroupType};
use super::rows::GroupRow;
use super::subscription::CONSUMER_PROTOCOL_TYPE;
use super::topics::PartitionId;

/// The memory of a group without its strings, members and topics, in bytes. Even small B-trees have one whole node.
const GROUP_OVERHEAD_BYTES: usize = 6_144;
/// The memory of one partition in a target, in an assignment and in the set of held partitions, in bytes.
const PARTITION_BYTES: usize = 160;

/// A group of the `consumer` protocol. During a migration, some of its members use the classic protocol.
#[derive(Debug)]
pub(super) struct ConsumerGroup {
    key: GroupKey,
    /// The group row as it was last read or written.
    row: GroupRow,
    state: GroupState,
    epoch: i32,
    /// The group epoch of the members' targets.
    assignment_epoch: i32,
    /// True if the inputs of the assignor may have changed since it last ran.
    needs_assignment: bool,
    /// The monotonic time before which the assignor does not run again.
    next_assignment_ms: u64,
    members: BTreeMap<String, Member>,
    /// The member ID of each static member, by instance ID.
    instances: BTreeMap<String, String>,
    /// The partitions that are assigned to a member, or that it has yet to revoke. Invariant: each has one such member.
    held: BTreeSet<PartitionId>,
    topics: TopicTable,
    /// True if the memory may have changed, or a timeout may have become earlier.
    has_changed: bool,
}

impl ConsumerGroup {
    pub(super) const fn key(&self) -> &GroupKey {
        &self.key
    }

    pub(super) const fn state(&self) -> GroupState {
        self.state
    }

    /// Returns true if the group has members.
    pub(super) fn is_active(&self) -> bool {
        self.state != GroupState::Empty
    }

    /// Returns the Unix time in milliseconds at which the group last became empty.
    pub(super) const fn emptied_at_ms(&self) -> u64 {
        self.row.emptied_at_ms
    }

    /// Returns the number of members.
    pub(super) fn size(&self) -> usize {
        self.members.len()
    }

    /// Returns an estimate of the group's memory in bytes. It includes the partitions that are not assigned yet.
    pub(super) fn bytes(&self) -> usize {
        let members: usize = self.members.iter().map(|(id, member)| member_bytes(id, &member.settings)).sum();
        GROUP_OVERHEAD_BYTES + self.key.id().len() + members + self.bytes_of_topics(&self.topics)
    }

    /// Returns true if the memory may have changed or a timeout may have become earlier since the last call.
    pub(super) fn take_has_changed(&mut self) -> bool {
        std::mem::take(&mut self.has_changed)
    }

    /// Returns those of `topics` that no member uses. An unresolved regular expression may match any topic.
    pub(super) fn unsubscribed<'a>(&self, mut topics: BTreeSet<&'a str>) -> BTreeSet<&'a str> {
        let has_all_matches = self.topics.has_all_matches();
        topics.retain(|topic| has_all_matches && !self.topics.contains(topic));
        topics
    }

    pub(super) fn describe(&self) -> ConsumerGroupDescription {
        ConsumerGroupDescription {
            state: self.state,
            epoch: self.epoch,
            assignment_epoch: self.assignment_epoch,
            assignor: self.assignor(),
            members: self.members.iter().map(|(id, member)| member.describe(id)).collect(),
        }
    }

    pub(super) fn listing(&self) -> GroupListing {
        GroupListing {
            key: self.key.clone(),
            state: self.state,
            group_type: GroupType::Consumer,
            protocol_type: CONSUMER_PROTOCOL_TYPE.to_owned(),
            members_count: self.members.len(),
        }
    }

    /// Returns the assignor that most members prefer.
    fn assignor(&self) -> Assignor {
        let votes = |assignor| self.members.values().filter(|it| it.settings.assignor == Some(assignor)).count();
        Assignor::ALL.into_iter().rev().max_by_key(|assignor| votes(*assignor)).unwrap_or_default()
    }

    /// Returns the member that `identity` names. An instance ID must belong to that member ID.
    fn member(&mut self, identity: &MemberIdentity) -> Result<&mut Member, ErrorCode> {
        identity.check_instance(&self.instances)?;
        self.members.get_mut(&identity.member_id).ok_or(ErrorCode::UnknownMemberId)
    }

    /// Returns the ID of the member whose place a joining client takes: itself, or the last process of its instance.
    fn predecessor(&self, identity: &MemberIdentity) -> Result<Option<&String>, ErrorCode> {
        match self.members.get_key_value(&identity.member_id) {
            Some((id, member)) if member.settings.instance_id == identity.instance_id => Ok(Some(id)),
            Some(_) => Err(ErrorCode::FencedInstanceId),
            None => Ok(identity.instance_id.as_ref().and_then(|instance_id| self.instances.get(instance_id))),
        }
    }

    /// Returns the settings of all members, if one with `settings` is added in the place of the member `old_id`.
    fn settings_with<'a>(
        &'a self,
        old_id: Option<&'a str>,
        settings: &'a Settings,
    ) -> impl Iterator<Item = &'a Settings> {
        let others = self.members.iter().filter(move |(id, _)| Some(id.as_str()) != old_id);
        others.map(|(_, member)| &member.settings).chain([settings])
    }

    /// Checks the bounds for a member that is new or takes the place of the member `old_id`, and for the new topics.
    fn check_capacity(
        &self,
        id: &str,
        settings: &Settings,
        old_id: Option<&str>,
        topics: &TopicTable,
        bytes_max: usize,
    ) -> Result<(), ErrorCode> {
        let old_bytes = old_id.map_or(0, |old_id| member_bytes(old_id, &self.members[old_id].settings));
        let added = member_bytes(id, settings) + self.bytes_of_topics(topics);
        let growth = added.saturating_sub(old_bytes + self.bytes_of_topics(&self.topics));
        let subscriptions = self.settings_with(old_id, settings).map(|it| topics.count_names(&it.subscription));
        let is_too_large = (old_id.is_none() && self.members.len() >= MEMBERS_MAX)
            || settings.bytes() > MEMBER_SETTINGS_BYTES_MAX
            || topics.partitions_count() > GROUP_PARTITIONS_MAX
            || subscriptions.sum::<usize>() > GROUP_SUBSCRIPTIONS_MAX;
        match self.bytes() + growth {
            _ if is_too_large => Err(ErrorCode::GroupMaxSizeReached),
            _ if growth == 0 => Ok(()),
            bytes if bytes > GROUP_BYTES_MAX => Err(ErrorCode::GroupMaxSizeReached),
            bytes if bytes > bytes_max => Err(ErrorCode::CoordinatorNotAvailable),
            _ => Ok(()),
        }
    }

    /// Returns the number of items that rebuilding the topics or checking the capacity processes.
    fn items_count(&self) -> usize {
        let members = self.members.values().map(|member| 1 + member.settings.subscription.names.len());
        members.sum::<usize>() + self.topics.topics_count()
    }

    fn bytes_of_topics(&self, topics: &TopicTable) -> usize {
        topics.bytes() + topics.partitions_count().max(self.held.len()) * PARTITION_BYTES
    }

    /// Adds a member. Returns false if it shares a partition or its instance ID with another one.
    fn insert_member(&mut self, id: String, member: Member) -> bool {
        let held_count = self.held.len() + member.assigned.len() + member.revoking.len();
        self.held.extend(member.assigned.keys().chain(member.revoking.keys()));
        let rival = member.settings.instance_id.clone().and_then(|it| self.instances.insert(it, id.clone()));
        self.members.insert(id, member);
        rival.is_none() && self.held.len() == held_count
    }

    /// Replaces the topics by those that the members' subscriptions need now.
    fn update_topics(&mut self) {
        self.topics = self.topics.rebuilt(self.members.values().map(|member| &member.settings.subscription), None);
    }

    fn start_epoch(&mut self) {
        self.epoch = self.epoch.checked_add(1).unwrap_or(1);
        self.needs_assignment = true;
    }
}

fn member_bytes(id: &str, settings: &Settings) -> usize {
    // The map of instances holds a second copy of the ID.
    MEMBER_OVERHEAD_BYTES + 2 * id.len() + settings.bytes()
}
