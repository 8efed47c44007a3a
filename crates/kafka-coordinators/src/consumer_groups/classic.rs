//! One group of the classic protocol: its state, and the checks that all operations share.
//!
//! ```text
//!            join                      all joined, or timeout               leader's sync
//!   Empty ---------> PreparingRebalance ---------------------> CompletingRebalance ---------> Stable
//!     ^                 |       ^                                      |                        |
//!     +-- no members ---+       +------- a member joins, changes, leaves or times out ----------+
//! ```
//!
//! The coordinator does not distinguish eager from cooperative rebalancing, which is a matter between the clients.
//! Heartbeats and commits take logarithmic time. All other operations are linear in the number of members.

mod join;
mod member;
mod rebalance;
mod session;
mod storage;
mod sync;

use std::collections::{BTreeMap, BTreeSet};

use model::kafka::ErrorCode;

pub(super) use self::join::check_join;
use self::member::Member;
pub(super) use self::member::new_member_id;
use super::key::GroupKey;
use super::request::{MemberIdentity, Membership};
use super::response::{GroupDescription, GroupListing, GroupState, GroupType};
use super::subscription::{self, CONSUMER_PROTOCOL_TYPE};

/// The memory of a group without its strings and members, in bytes. Even small B-trees have one whole node.
const GROUP_OVERHEAD_BYTES: usize = 3_072;
/// The memory of a pending member without its ID, in bytes.
const PENDING_OVERHEAD_BYTES: usize = 64;

/// A group of the classic protocol.
#[derive(Debug)]
pub(super) struct ClassicGroup<W> {
    key: GroupKey,
    /// False until the group has a row. Clients cannot see such a group.
    is_stored: bool,
    phase: Phase,
    generation: i32,
    /// Empty if the group never had a member.
    protocol_type: String,
    /// The protocol of the current generation.
    protocol_name: Option<String>,
    /// The member that computes the assignment. During the join phase it may be a member that has left.
    leader: String,
    /// The Unix time in milliseconds at which the group was created or last became empty.
    emptied_at_ms: u64,
    /// The Raft term that the group row is written with.
    term: Option<u64>,
    /// The members by ID. Invariant: at least one protocol is supported by all of them.
    members: BTreeMap<String, Member<W>>,
    /// The member ID of each static member, by instance ID.
    instances: BTreeMap<String, String>,
    /// IDs that were issued with `MEMBER_ID_REQUIRED` and are not in use yet, with their monotonic deadlines.
    pending: BTreeMap<String, u64>,
    /// The monotonic time at which members that have not synced in this generation are removed.
    sync_deadline_ms: u64,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Phase {
    Empty,
    /// The join phase, which ends at a monotonic deadline at the latest.
    Preparing {
        deadline_ms: u64,
        initial_delay: Option<InitialDelay>,
    },
    Completing,
    Stable,
    Dead,
}

/// The first join phase of an empty group, which is extended while members keep arriving (KIP-134).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct InitialDelay {
    /// The time by which the phase can still be extended, in milliseconds.
    remaining_ms: u64,
    /// True if a member has arrived since the last extension.
    has_new_member: bool,
}

impl<W: Copy> ClassicGroup<W> {
    pub(super) const fn key(&self) -> &GroupKey {
        &self.key
    }

    pub(super) const fn state(&self) -> GroupState {
        match self.phase {
            Phase::Empty => GroupState::Empty,
            Phase::Preparing { .. } => GroupState::PreparingRebalance,
            Phase::Completing => GroupState::CompletingRebalance,
            Phase::Stable => GroupState::Stable,
            Phase::Dead => GroupState::Dead,
        }
    }

    pub(super) const fn generation(&self) -> i32 {
        self.generation
    }

    /// Returns true if the group was created and has not been deleted.
    pub(super) fn exists(&self) -> bool {
        self.is_stored && self.phase != Phase::Dead
    }

    /// Returns true if the group has state that is not in its row.
    pub(super) fn is_active(&self) -> bool {
        !matches!(self.phase, Phase::Empty | Phase::Dead) || !self.pending.is_empty()
    }

    /// Returns the Unix time in milliseconds at which the group was created or last became empty.
    pub(super) const fn emptied_at_ms(&self) -> u64 {
        self.emptied_at_ms
    }

    /// Returns the number of members, including pending ones.
    pub(super) fn size(&self) -> usize {
        self.members.len() + self.pending.len()
    }

    /// Returns an estimate of the group's memory in bytes.
    pub(super) fn bytes(&self) -> usize {
        let members: usize = self.members.iter().map(|(id, member)| member.bytes(id)).sum();
        let pending: usize = self.pending.keys().map(|id| PENDING_OVERHEAD_BYTES + id.len()).sum();
        GROUP_OVERHEAD_BYTES + self.key.id().len() + members + pending
    }

    pub(super) fn has_consumers(&self) -> bool {
        self.protocol_type == CONSUMER_PROTOCOL_TYPE
    }

    /// Returns those of `topics` that no member uses. A member whose subscription is unknown may use any topic.
    pub(super) fn unsubscribed<'a>(&self, mut topics: BTreeSet<&'a str>) -> BTreeSet<&'a str> {
        for member in self.members.values() {
            if topics.is_empty() {
                break;
            }
            let protocol = self.protocol_name.as_deref().filter(|_| self.has_consumers());
            let metadata = protocol.and_then(|protocol| member.metadata(protocol));
            if metadata.and_then(|it| subscription::visit_topics(it, |topic| _ = topics.remove(topic))).is_none() {
                topics.clear();
            }
        }
        topics
    }

    pub(super) fn describe(&self) -> GroupDescription {
        let protocol = self.protocol_name.as_deref().filter(|_| self.phase == Phase::Stable);
        GroupDescription {
            state: self.state(),
            protocol_type: self.protocol_type.clone(),
            protocol_name: protocol.unwrap_or_default().to_owned(),
            members: self.members.iter().map(|(id, member)| member.describe(id, protocol)).collect(),
        }
    }

    pub(super) fn listing(&self) -> GroupListing {
        GroupListing {
            key: self.key.clone(),
            state: self.state(),
            group_type: GroupType::Classic,
            protocol_type: self.protocol_type.clone(),
            members_count: self.members.len(),
        }
    }

    /// Returns the requests that wait for a response.
    pub(super) fn into_waiters(self) -> impl Iterator<Item = W> {
        self.members.into_values().flat_map(|member| [member.join_waiter, member.sync_waiter]).flatten()
    }

    /// Returns the member that `identity` names. An instance ID must belong to that member ID.
    fn member(&mut self, identity: &MemberIdentity) -> Result<&mut Member<W>, ErrorCode> {
        identity.check_instance(&self.instances)?;
        self.members.get_mut(&identity.member_id).ok_or(ErrorCode::UnknownMemberId)
    }

    /// Returns the member that `claim` names, if the claim is for the current generation.
    fn current_member(&mut self, claim: &Membership) -> Result<&mut Member<W>, ErrorCode> {
        let is_current = claim.generation == self.generation;
        let member = self.member(&claim.identity)?;
        if is_current { Ok(member) } else { Err(ErrorCode::IllegalGeneration) }
    }

    fn insert_member(&mut self, id: String, member: Member<W>) {
        if let Some(instance_id) = &member.instance_id {
            self.instances.insert(instance_id.clone(), id.clone());
        }
        self.members.insert(id, member);
    }

    fn is_supported_by_all(&self, protocol: &str) -> bool {
        self.members.values().all(|member| member.metadata(protocol).is_some())
    }
}
