//! The next configuration on the way to a [`Target`].
//!
//! ```text
//! add a learner -> wait until it has caught up -> enter a joint configuration -> leave it -> remove the old replica
//! ```
//!
//! A voter is always demoted before it is removed. The entry that removes it then shows every possible leader that
//! the joint configuration has ended, so no election needs the vote of a deleted replica.
//!
//! A member is *obsolete* if the target has a higher epoch for its node. Its successor is on the same node, so it is
//! demoted first. One entry then replaces it with a new learner, so that its node never has cause to delete the data.

use std::collections::BTreeMap;

use model::NodeId;
use model::planted_bugs::planted;

use super::{Configuration, Member, MemberId, Role, Store, Target};

impl Configuration {
    /// Returns the configuration for the entry at `index`, or `None` if no step is necessary or possible now.
    ///
    /// This is the first possible step in order of urgency, so a step that waits for a replica blocks no other.
    pub(crate) fn step_towards(
        &self,
        target: &Target,
        index: u64,
        leader: MemberId,
        is_caught_up: impl Fn(&Member) -> bool,
    ) -> Option<Self> {
        let epochs: BTreeMap<NodeId, u64> =
            target.voters.iter().chain(&target.learners).map(|store| (store.node, store.epoch)).collect();
        let is_obsolete = |it: &Member| epochs.get(&it.store.node).is_some_and(|epoch| *epoch > it.store.epoch);
        let is_ready = |it: &Member| is_caught_up(it) && !is_obsolete(it);
        let checked = |revision, members| {
            Some(Self { index, revision, members })
                .filter(|next| next.members != self.members && next.has_quorum_of(is_ready) && next.is_valid())
        };
        if self.is_joint() {
            return checked(self.revision, self.leave_joint());
        }
        if planted!(target.revision < self.revision, OldTargetFollowed => false) {
            return None;
        }
        let is_kept = |it: &Member| it.role != Role::Learner || epochs.contains_key(&it.store.node);
        let checked = |members| checked(target.revision, members);
        (self.add_learner(&target.voters, index).and_then(checked))
            .or_else(|| checked(self.enter_joint(&target.voters, leader, is_obsolete, is_ready)))
            .or_else(|| checked(self.members.iter().copied().filter(is_kept).collect()))
            .or_else(|| self.add_learner(&target.learners, index).and_then(checked))
    }

    /// Adds a learner on the first of `stores` that lacks a member. An entry adds only one, because its index is the
    /// ID.
    fn add_learner(&self, stores: &[Store], index: u64) -> Option<Vec<Member>> {
        let members: BTreeMap<NodeId, &Member> = self.members.iter().map(|it| (it.store.node, it)).collect();
        let is_missing = |store: &&Store| {
            members.get(&store.node).is_none_or(|it| it.role == Role::Learner && it.store.epoch < store.epoch)
        };
        let store = *stores.iter().find(is_missing)?;
        let id =
            planted!(MemberId(index), MemberIdReused => self.member(store.node).map_or(MemberId(index), |it| it.id));
        let others = self.members.iter().copied().filter(|it| it.store.node != store.node);
        Some(others.chain([Member { id, store, role: Role::Learner }]).collect())
    }

    /// Promotes the `wanted` learners that are ready, and demotes obsolete voters and those that are replaced.
    fn enter_joint(
        &self,
        wanted: &[Store],
        leader: MemberId,
        is_obsolete: impl Fn(&Member) -> bool,
        is_ready: impl Fn(&Member) -> bool,
    ) -> Vec<Member> {
        let is_promotable = |it: &&Member| it.role == Role::Learner && wanted.contains(&it.store) && is_ready(it);
        let mut promoted: Vec<&Member> = self.members.iter().filter(is_promotable).collect();
        let voters = self.members.iter().filter(|it| it.role == Role::Voter && !is_obsolete(it));
        let voters_count = voters.clone().count();
        let grown_count = voters_count + promoted.len();
        if grown_count < wanted.len() && grown_count.is_multiple_of(2) {
            // An even number of voters needs a larger quorum, but tolerates no more failures.
            promoted.pop();
        }
        let mut demoted: Vec<&Member> = voters.filter(|it| !wanted.contains(&it.store)).collect();
        let surplus_count = (voters_count + promoted.len()).saturating_sub(wanted.len());
        if surplus_count < demoted.len() {
            // Some wanted voter is not ready yet, so the most useful of the others stay.
            demoted.sort_by_key(|it| (is_ready(it), it.id == leader));
            demoted.truncate(surplus_count.min(promoted.len()));
        }
        let role = |it: &Member| match it.role {
            Role::Learner if promoted.contains(&it) => Role::Incoming,
            Role::Voter if is_obsolete(it) || demoted.contains(&it) => Role::Outgoing,
            Role::Voter | Role::Learner | Role::Incoming | Role::Outgoing => it.role,
        };
        self.members.iter().map(|it| Member { role: role(it), ..*it }).collect()
    }

    fn leave_joint(&self) -> Vec<Member> {
        let role = |it: &Member| if it.role.is_new_voter() { Role::Voter } else { Role::Learner };
        self.members.iter().map(|it| Member { role: role(it), ..*it }).collect()
    }
}
