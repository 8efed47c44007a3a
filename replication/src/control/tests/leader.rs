//! A model of the steps that a group's leader takes towards its target. Only [`next_step`] knows these rules.

use model::NodeId;

use crate::membership::{Configuration, Member, MemberId, Role, Store, Target};

/// One step of a leader.
pub(super) enum Step {
    /// Commits this configuration.
    Configure(Configuration),
    /// Transfers the leadership.
    Transfer(NodeId),
}

/// Returns the next step of `leader`. A new configuration gets `index`.
pub(super) fn next_step(
    configuration: &Configuration,
    target: &Target,
    leader: NodeId,
    index: u64,
    is_caught_up: &dyn Fn(&Member) -> bool,
) -> Option<Step> {
    let mut members = configuration.members.clone();
    let mut revision = target.revision;
    if configuration.is_joint() {
        if configuration.member(leader)?.role == Role::Outgoing {
            let staying = |member: &&Member| matches!(member.role, Role::Voter | Role::Incoming);
            let successor = members.iter().filter(staying).find(|member| is_caught_up(member))?;
            return Some(Step::Transfer(successor.store.node));
        }
        members.iter_mut().for_each(|member| member.role = role_after_joint(member.role));
        revision = configuration.revision;
    } else if target.revision < configuration.revision {
        return None;
    } else {
        change_members(&mut members, target, index, is_caught_up);
    }
    if members != configuration.members {
        return Some(Step::Configure(Configuration { index, revision, members }));
    }
    let preferred = configuration.member(target.leader).filter(|member| member.role == Role::Voter)?;
    (target.leader != leader && is_caught_up(preferred)).then_some(Step::Transfer(target.leader))
}

fn change_members(members: &mut Vec<Member>, target: &Target, index: u64, is_caught_up: &dyn Fn(&Member) -> bool) {
    let wanted = || target.voters.iter().chain(&target.learners);
    let is_obsolete = |member: &Member| match wanted().find(|store| store.node == member.store.node) {
        Some(store) => store.epoch > member.store.epoch,
        None => member.role == Role::Learner,
    };
    let is_absent = |store: &&Store| members.iter().all(|member| member.store.node != store.node);
    let absent = wanted().find(is_absent).copied();
    let can_vote = |store: &Store| {
        members.iter().any(|member| member.store == *store && (member.role == Role::Voter || is_caught_up(member)))
    };
    let can_switch = target.voters.iter().all(can_vote);
    if let Some(position) = members.iter().position(is_obsolete) {
        members.remove(position);
    } else if let Some(store) = absent {
        members.push(Member { id: MemberId(index), store, role: Role::Learner });
    } else if can_switch {
        for member in members {
            match (member.role == Role::Voter, target.voters.contains(&member.store)) {
                (true, false) => member.role = Role::Outgoing,
                (false, true) => member.role = Role::Incoming,
                (true, true) | (false, false) => {}
            }
        }
    }
}

const fn role_after_joint(role: Role) -> Role {
    match role {
        Role::Voter | Role::Incoming => Role::Voter,
        Role::Learner | Role::Outgoing => Role::Learner,
    }
}
