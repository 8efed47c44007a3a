//! Tests of quorums, the encoding, the steps towards a target and the rules of recovery.

use model::lineage::restores_between;
use model::planted_bugs::Mutation;
use proptest::prelude::*;

use super::*;
use crate::replica::tests::{entry, with_bug};
use crate::{HardState, RecoveredRaftState};

/// Returns a configuration at `index` whose members are initial members. `roles` has a letter for each node from 1 on:
/// `V`, `L`, `I` or `O`, or `-` for no member.
pub(crate) fn configuration(index: u64, roles: &str) -> Configuration {
    let member = |(node, letter)| {
        let (_, role) = LETTERS.into_iter().find(|(other, _)| *other == letter)?;
        Some(Member { id: MemberId::of_initial_member(NodeId(node)), store: store(node), role })
    };
    Configuration { index, revision: 0, members: (1..).zip(roles.chars()).filter_map(member).collect() }
}

/// Returns a target in the same notation. A lowercase letter stands for a store of epoch 1.
pub(crate) fn target(roles: &str) -> Target {
    let stores = |wanted: char| {
        let nodes = (1..).zip(roles.chars()).filter(|(_, letter)| letter.eq_ignore_ascii_case(&wanted));
        nodes.map(|(node, letter)| Store { node: NodeId(node), epoch: letter.is_lowercase().into() }).collect()
    };
    Target { revision: 1, voters: stores('V'), learners: stores('L'), leader: NodeId(1) }
}

pub(crate) const fn store(node: u64) -> Store {
    Store { node: NodeId(node), epoch: 0 }
}

const LETTERS: [(char, Role); 4] =
    [('V', Role::Voter), ('L', Role::Learner), ('I', Role::Incoming), ('O', Role::Outgoing)];

/// Returns the configurations through which node 1 leads a group, while the nodes in `down` do not respond.
fn path(from: &str, to: &str, down: &[u64]) -> Vec<String> {
    let target = target(to);
    let leader = MemberId::of_initial_member(NodeId(1));
    let is_up = |member: &Member| !down.contains(&member.store.node.0);
    let next = |it: &Configuration| it.step_towards(&target, it.index + 1, leader, is_up);
    let letter = |member: &Member| {
        let (letter, _) = LETTERS.into_iter().find(|(_, role)| *role == member.role).expect("every role has a letter");
        if member.store.epoch > 0 { letter.to_ascii_lowercase() } else { letter }
    };
    let roles = |it: Configuration| (1..=to.len() as u64).map(|n| it.member(NodeId(n)).map_or('-', letter)).collect();
    std::iter::successors(Some(configuration(1, from)), next).skip(1).take(20).map(roles).collect()
}

#[test]
fn a_move_adds_a_learner_swaps_it_for_the_old_voter_and_removes_that() {
    assert_eq!(path("VVV", "VV-V", &[]), ["VVVL", "VVOI", "VVLV", "VV-V"]);
    assert_eq!(path("VVV", "VV-V", &[3]), ["VVVL", "VVOI", "VVLV", "VV-V"]);
}

#[test]
fn a_move_waits_for_its_learner_and_drops_it_when_cancelled() {
    assert_eq!(path("VVV", "VV-V", &[4]), ["VVVL"]);
    assert_eq!(path("VVVL", "VVV-", &[4]), ["VVV-"]);
    assert_eq!(path("VVVVV", "VV---V", &[6]), ["VVVVVL"], "the group does not shrink before the move is certain");
}

#[test]
fn a_group_grows_and_shrinks_through_odd_sizes() {
    assert_eq!(path("V", "VVV", &[]), ["VL-", "VLL", "VII", "VVV"]);
    assert_eq!(path("V", "VVV", &[3]), ["VL-", "VLL"]);
    assert_eq!(path("VLLLL", "VVVVV", &[5]), ["VIILL", "VVVLL"]);
    assert_eq!(path("VVVVV", "VVV--", &[]), ["VVVOO", "VVVLL", "VVV--"]);
}

#[test]
fn a_configuration_without_a_live_quorum_is_never_entered() {
    assert!(path("VVVVV", "VVV--", &[2, 3]).is_empty());
    assert!(path("VVOI", "VV-V", &[2, 4]).is_empty());
}

#[test]
fn an_obsolete_member_is_replaced_on_its_node_without_a_gap() {
    assert_eq!(path("VVV", "VVv", &[]), ["VVO", "VVL", "VVl", "VVi", "VVv"]);
    assert_eq!(path("VVOI", "Vv-V", &[]), ["VVLV", "VOLV", "VLLV", "VlLV", "ViLV", "VvLV", "Vv-V"]);
    assert_eq!(path("VLL", "Vll", &[]), ["VlL", "Vll"]);
    assert!(path("VVV", "VVv", &[2]).is_empty(), "an obsolete voter is not part of a quorum");
}

#[test]
fn a_dead_learner_blocks_no_other_step() {
    assert_eq!(path("VVVLL", "VV-VLL", &[3, 5]), ["VVOIL-", "VVLVL-", "VV-VL-", "VV-VLL"]);
    assert_eq!(path("VVVL", "V-vV", &[4]), ["VVOL", "VVLL", "VVlL", "VViL", "VVvL"]);
    assert_eq!(path("VVVLL", "V--VV", &[2, 5]), ["VOVIL", "VLVVL", "V-VVL"], "the dead voter is replaced first");
}

#[test]
fn an_old_target_is_not_followed_but_a_joint_configuration_is_left() {
    let step = |roles| {
        let current = Configuration { revision: 2, ..configuration(5, roles) };
        current.step_towards(&target("VVV"), 6, MemberId::of_initial_member(NodeId(1)), |_| true)
    };
    assert_eq!(step("VV-V"), None);
    assert_eq!(step("VVOI"), Some(Configuration { revision: 2, ..configuration(6, "VVLV") }));
}

#[test]
fn a_quorum_needs_a_majority_of_each_half() {
    let joint = configuration(1, "VOOIIL");
    let is_quorum = |nodes: &[u64]| joint.has_quorum(|node| nodes.contains(&node.0));
    assert!(is_quorum(&[1, 2, 4]) && is_quorum(&[2, 3, 4, 5]));
    assert!(!is_quorum(&[1, 2, 3, 6]) && !is_quorum(&[1, 4, 5, 6]));
    assert_eq!(joint.quorum_bound(|node| node.0), Some(4));
    assert_eq!(configuration(1, "VVV").quorum_bound(|node| node.0), Some(2));
}

#[test]
fn decoding_refuses_configurations_that_no_leader_proposes() {
    let with = |id, node| {
        let mut configuration = configuration(9, "VV");
        configuration.members.push(Member { id: MemberId(id), store: store(node), role: Role::Learner });
        configuration
    };
    let too_large = configuration(9, &"V".repeat(MEMBERS_MAX + 1));
    let without_voter = ["", "L", "O", "IL"].map(|roles| configuration(9, roles));
    for invalid in [with(0, 3), with(10, 3), with(9, 2), with(9, 0), too_large].into_iter().chain(without_voter) {
        assert_eq!(Configuration::decode(&invalid.encode()), Err(MalformedMembership), "{invalid:?}");
    }
    assert_eq!(Configuration::decode(&with(9, 3).encode()), Ok(with(9, 3)));
}

#[test]
fn a_member_state_with_hundreds_of_learners_round_trips() {
    let configuration = Configuration { revision: 7, ..configuration(9, &format!("VVOI{}", "L".repeat(400))) };
    let learner = MemberState::of_learner(store(5), &configuration).expect("node 5 has a learner");
    let state = MemberState { last_discarded: EntryId { term: 2, index: 3 }, ..learner };
    let bytes = state.encode();
    assert_eq!(bytes.len(), 40 + 16 + 404 * 25);
    assert_eq!(MemberState::decode(&bytes), Ok(state));
    assert_eq!(MemberState::decode(&bytes[..bytes.len() - 1]), Err(MalformedMembership));
}

#[test]
fn only_a_learner_of_the_current_store_can_be_created() {
    let configuration = configuration(9, "VIL");
    let can_create = |store| MemberState::of_learner(store, &configuration).is_some();
    let stores = [store(1), store(2), store(3), Store { epoch: 1, ..store(3) }, store(4)];
    assert_eq!(stores.map(can_create), [false, false, true, false, false]);
}

/// Returns what node 1 infers about the entries from index 2 on, of which each `c` is a configuration entry.
fn inferred(roles: &str, entries: &str, epoch: u64) -> Option<u64> {
    let state =
        MemberState { configuration: configuration(1, roles), ..MemberState::of_initial_member(NodeId(1), &[]) };
    let entries = (2..).zip(entries.chars()).map(|(index, kind)| entry(1, index, kind == 'c'));
    state.infer_commit(Store { epoch, ..store(1) }, entries)
}

#[test]
fn a_configuration_entry_proves_that_the_previous_one_is_committed() {
    assert_eq!(inferred("VVV", ".c.", 0), None);
    assert_eq!(inferred("VVV", "c.c.c.", 0), Some(4));
}

#[test]
fn a_sole_voter_commits_up_to_the_first_configuration_entry_unless_it_is_silent() {
    assert_eq!(inferred("VL", "...", 0), Some(4));
    assert_eq!(inferred("VL", ".c.", 0), Some(3));
    assert_eq!(with_bug(Mutation::SoleVoterCommitsPastChange, || inferred("VL", ".c.", 0)), Some(4));
    assert_eq!([inferred("VII", "...", 0), inferred("LV", "...", 0), inferred("VL", "...", 1)], [None; 3]);
}

#[test]
fn a_forced_configuration_has_new_ids_and_counts_as_a_restore() {
    let state = MemberState::of_initial_member(NodeId(1), &[1, 2, 3].map(NodeId));
    let hard_state = HardState { term: 4, vote: 0, commit: 9 };
    let recovered = RecoveredRaftState { hard_state, applied_index: 9, applied_term: 3, ..Default::default() };
    let (forced, raft) = state.force_sole_voter(store(1), &recovered).expect("the log is applied");
    assert!(forced.configuration.is_sole_voter(forced.id));
    assert!(forced.configuration.members.iter().all(|member| member.id.added_at() > u64::from(u32::MAX)));
    assert_eq!((raft.applied_index, restores_between(4, raft.hard_state.term)), (forced.configuration.index, 1));

    let unapplied = RecoveredRaftState { entries: vec![entry(4, 10, false)], ..recovered.clone() };
    let partial = RecoveredRaftState { is_partial: true, ..recovered };
    assert_eq!([unapplied, partial].map(|it| state.force_sole_voter(store(1), &it)), [None, None]);
}

proptest! {
    #[test]
    fn any_target_is_reached_when_all_nodes_respond(from in "V[VL-]{6}", to in "V[VLl-]{6}") {
        prop_assume!(configuration(1, &from).has_quorum(|node| (1..).zip(to.chars()).all(|it| it != (node.0, 'l'))));
        prop_assert_eq!(path(&from, &to, &[]).pop().unwrap_or(from), to);
    }
}
