//! Tests of a single replica whose group changes: addressing, campaigns, the last discarded entry and learners.

use model::planted_bugs::Mutation;
use proptest::prelude::*;

use super::peers::UNLISTED_PEERS_MAX;
use super::tests::{descriptor, drain, entry, initial_member, with_bug};
use super::*;
use crate::membership::Store;
use crate::membership::tests::{configuration, store, target};
use crate::message::MemberIds;

const LOCAL: MemberId = MemberId::of_initial_member(NodeId(1));

/// Returns the replica on node 1. It has applied entry 1, which holds the configuration, and also has `entries`.
fn replica(roles: &str, entries: Vec<EntryHeader>) -> Replica {
    let state =
        MemberState { configuration: configuration(1, roles), ..MemberState::of_initial_member(NodeId(1), &[]) };
    let hard_state = HardState { term: 1, vote: 0, commit: 1 };
    let restored = RecoveredRaftState { hard_state, applied_index: 1, applied_term: 1, entries, is_partial: false };
    Replica::new(&ReplicaConfig::new(store(1)), state, restored)
}

/// Delivers a message at time 1, and returns the messages that the replica sends.
fn deliver(replica: &mut Replica, from: u64, message: Message) -> Vec<(NodeId, Message)> {
    replica.step(1, NodeId(from), message).expect("the message is valid");
    drain(replica)
}

fn acknowledgement(index: u64, commit: u64) -> Message {
    Message { index, commit, ..Message::new(MessageKind::AppendEntriesResponse, 2) }
}

/// Returns the leader of term 2 on node 1. All members have acknowledged entry 2, but none has reported a commit index.
fn leader(roles: &str) -> Replica {
    let mut leader = replica(roles, Vec::new());
    leader.campaign();
    drain(&mut leader);
    let responses = [MessageKind::PreVoteResponse, MessageKind::RequestVoteResponse].map(|kind| Message::new(kind, 2));
    for message in responses.into_iter().chain([acknowledgement(2, 0)]) {
        (2..=roles.len() as u64).for_each(|node| drop(deliver(&mut leader, node, message.clone())));
    }
    assert!(leader.is_leader());
    leader
}

fn recipients(sent: &[(NodeId, Message)]) -> Vec<u64> {
    let mut nodes: Vec<_> = sent.iter().map(|(to, _)| to.0).collect();
    nodes.sort_unstable();
    nodes
}

fn heartbeat(from: u64, to: MemberId) -> Message {
    Message { ids: Some(MemberIds { from: MemberId(from), to }), ..Message::new(MessageKind::Heartbeat, 1) }
}

fn campaigns(replica: &mut Replica) -> bool {
    replica.campaign();
    replica.tick(1);
    replica.tick(1_000_000);
    let _ = replica.step(1_000_000, NodeId(2), Message::new(MessageKind::TimeoutNow, replica.term()));
    replica.node.raft.state != StateRole::Follower
}

#[test]
fn a_leader_that_is_not_listed_yet_is_followed_and_answered_with_ids() {
    let mut follower = replica("VVV", Vec::new());
    let sent = deliver(&mut follower, 7, heartbeat(5, LOCAL));
    assert_eq!((sent[0].0, sent[0].1.ids), (NodeId(7), Some(MemberIds { from: LOCAL, to: MemberId(5) })));
    assert_eq!(follower.leader(), Some(NodeId(7)));
    assert_eq!([2, 3, 7].map(|node| follower.next_source(NodeId(node)).0), [3, 7, 2]);
    assert_eq!(deliver(&mut follower, 2, Message::new(MessageKind::Heartbeat, 2))[0].1.ids, None);
}

#[test]
fn messages_for_another_replica_or_from_a_removed_one_are_ignored() {
    let mut follower = replica("VVV", Vec::new());
    assert_eq!(deliver(&mut follower, 7, heartbeat(5, MemberId(4))), []);
    assert_eq!(deliver(&mut follower, 7, heartbeat(1, LOCAL)), []);
    assert_eq!(deliver(&mut follower, 7, Message::new(MessageKind::Heartbeat, 9)), []);
    assert_eq!((follower.leader(), follower.term()), (None, 1));
}

#[test]
fn the_number_of_unlisted_peers_is_bounded() {
    let mut follower = replica("VVV", Vec::new());
    for id in 10..100 {
        assert_eq!(recipients(&deliver(&mut follower, id, heartbeat(id, LOCAL))), [id]);
    }
    assert_eq!(follower.peers.len(), 2 + UNLISTED_PEERS_MAX);
}

#[test]
fn a_replica_of_an_earlier_epoch_is_silent() {
    let config = ReplicaConfig::new(Store { epoch: 1, ..store(1) });
    let state = MemberState::of_initial_member(NodeId(1), &[1, 2, 3].map(NodeId));
    let mut silent = Replica::new(&config, state, RecoveredRaftState::default());
    for kind in [MessageKind::RequestVote, MessageKind::Heartbeat] {
        assert_eq!(deliver(&mut silent, 2, Message::new(kind, 1)), []);
    }
    assert!(!campaigns(&mut silent));
    assert_eq!(silent.next_deadline_us(), None);
}

#[test]
fn a_replica_does_not_campaign_before_it_has_applied_a_committed_change() {
    let mut voter = replica("VVV", vec![entry(1, 2, true), entry(1, 3, true)]);
    assert!(!campaigns(&mut voter));
    assert_eq!(voter.poll(), Some(Output::Committed(2)));
    voter.apply_configuration(2, &configuration(2, "VVVL"));
    voter.on_applied(2);
    assert!(campaigns(&mut voter));
}

/// Returns whether a voter that has acknowledged entry 5 and then installed a snapshot of entry 3 votes for a
/// candidate, and whether it votes for itself.
fn votes_after_snapshot(candidate_index: u64) -> (bool, bool) {
    let mut voter = replica("VVV", (2..=5).map(|index| entry(1, index, false)).collect());
    voter.begin_snapshot(configuration(1, "VVV"));
    let mut voter = voter.after_snapshot(3, 1);
    let request = Message { index: candidate_index, index_term: 1, ..Message::new(MessageKind::RequestVote, 2) };
    let has_voted = deliver(&mut voter, 2, request).iter().any(|(_, response)| !response.is_rejected);
    (has_voted, campaigns(&mut voter))
}

#[test]
fn a_snapshot_does_not_lower_the_vote() {
    assert_eq!([4, 5].map(votes_after_snapshot), [(false, false), (true, false)]);
    assert_eq!(with_bug(Mutation::SnapshotLowersVote, || votes_after_snapshot(4)), (true, true));
}

#[test]
fn a_partial_replica_neither_campaigns_nor_accepts_entries() {
    let mut partial = replica("VVV", Vec::new());
    partial.begin_snapshot(configuration(1, "VVV"));
    let entries = vec![entry(1, 2, false)];
    let append = Message { index: 1, index_term: 1, entries, ..Message::new(MessageKind::AppendEntries, 1) };
    assert_eq!(deliver(&mut partial, 2, append), []);
    assert!(!campaigns(&mut partial));
    assert!(campaigns(&mut partial.after_snapshot(5, 1)));
}

#[test]
fn an_initial_member_keeps_its_initial_state_through_a_snapshot_until_it_has_seen_a_change() {
    let keeps_state = |is_configuration| {
        let hard_state = HardState { term: 1, vote: 0, commit: 0 };
        let entries = vec![entry(1, 1, is_configuration)];
        let mut voter = initial_member(3, RecoveredRaftState { hard_state, entries, ..RecoveredRaftState::default() });
        let initial = voter.member_state().clone();
        voter.begin_snapshot(initial.configuration.clone());
        *voter.member_state() == initial
    };
    assert_eq!([false, true].map(keeps_state), [true, false]);
}

#[test]
fn a_sole_voter_sends_nothing_before_its_term_is_durable() {
    let sends_early = || {
        let mut voter = replica("VL", Vec::new());
        voter.campaign();
        std::iter::from_fn(|| voter.poll()).any(|output| matches!(output, Output::Send(..)))
    };
    assert!(!sends_early());
    assert!(with_bug(Mutation::TermUsedBeforeDurable, sends_early));
}

#[test]
fn a_learner_with_a_longer_log_learns_of_its_promotion_from_a_vote_request() {
    // Node 2 was the sole voter, and lost entry 3 in a crash after it had sent it.
    let mut learner = replica("LVL", vec![entry(1, 2, true), entry(1, 3, false)]);
    let request =
        Message { index: 2, index_term: 1, commit: 2, commit_term: 1, ..Message::new(MessageKind::PreVote, 2) };
    assert!(deliver(&mut learner, 2, request)[0].1.is_rejected);
    assert_eq!(learner.hard_state().commit, 2);
    learner.apply_configuration(2, &configuration(2, "IVI"));
    assert!(campaigns(&mut learner));
}

#[test]
fn a_candidate_learns_the_end_of_a_joint_configuration_from_a_demoted_voter_with_an_older_term() {
    let mut candidate = replica("IOV", vec![entry(1, 2, true)]);
    deliver(&mut candidate, 3, Message::new(MessageKind::TimeoutNow, 1));
    let response = Message::new(MessageKind::PreVoteResponse, 1);
    deliver(&mut candidate, 2, Message { is_rejected: true, commit: 2, commit_term: 1, ..response });
    assert_eq!((candidate.term(), candidate.hard_state().commit), (2, 2));
}

#[test]
fn a_leader_makes_one_change_at_a_time_and_announces_its_commit_at_once() {
    let mut leader = leader("VVVL");
    let Some(MembershipStep::Propose(joint)) = leader.next_membership_step(1, &target("VV-V")) else {
        panic!("the learner has caught up");
    };
    leader.propose_configuration(descriptor(0)).expect("the replica is the leader");
    drain(&mut leader);
    assert_eq!(leader.next_membership_step(1, &target("VV-V")), None);
    let sent = deliver(&mut leader, 2, acknowledgement(3, 2));
    assert!(recipients(&sent) == [2, 3, 4] && sent.iter().all(|(_, message)| message.commit == joint.index));
}

#[test]
fn an_outgoing_leader_transfers_to_a_voter_that_knows_the_joint_configuration() {
    let mut leader = leader("OVVI");
    assert_eq!(leader.next_membership_step(1, &target("-VVV")), None);
    deliver(&mut leader, 4, acknowledgement(2, 2));
    assert_eq!(leader.next_membership_step(1, &target("-VVV")), Some(MembershipStep::TransferLeadership(NodeId(4))));
}

#[test]
fn a_member_is_in_sync_while_it_responds_and_keeps_up() {
    let mut leader = leader("VVVL");
    for second in 1..=4 {
        leader.propose(descriptor(0)).expect("the replica is the leader");
        drain(&mut leader);
        let last = leader.last_index();
        for (node, index) in [(2, last), (3, 2), (4, last - 1)] {
            leader.step(second * 1_000_000, NodeId(node), acknowledgement(index, 0)).expect("the response is valid");
        }
    }
    let in_sync = |now_us| leader.in_sync(now_us).map(|node| node.0).collect::<Vec<_>>();
    assert_eq!([4_000_000, 6_000_001].map(in_sync), [vec![1, 2, 4], vec![1]]);
}

#[test]
fn read_index_heartbeats_go_only_to_voters() {
    let mut leader = leader("VVOIL");
    leader.read_index(1);
    assert_eq!(recipients(&drain(&mut leader)), [2, 3, 4]);
}

#[test]
fn many_learners_receive_entries_in_batches() {
    let mut leader = leader("VVVLLLLL");
    leader.tick(1);
    for _ in 0..3 {
        leader.propose(descriptor(0)).expect("the replica is the leader");
        assert_eq!(recipients(&drain(&mut leader)), [2, 3]);
    }
    leader.step(5_000, NodeId(2), acknowledgement(5, 2)).expect("the response is valid");
    assert_eq!((drain(&mut leader), leader.next_deadline_us()), (Vec::new(), Some(10_001)));
    leader.tick(10_001);
    let sent = drain(&mut leader);
    assert_eq!(recipients(&sent), [4, 5, 6, 7, 8]);
    assert!(sent.iter().all(|(_, message)| (message.entries.len(), message.commit) == (3, 5)));
    assert_eq!(leader.next_deadline_us(), Some(125_000), "an idle group needs only its heartbeats");
}

proptest! {
    #[test]
    fn no_sequence_of_configurations_causes_a_panic(changes in prop::collection::vec(("[VLIO-]{0,8}", 0..2u64), 1..8)) {
        for mut replica in [leader("VVV"), replica("VVV", Vec::new())] {
            for (index, (roles, offset)) in (2..).zip(&changes) {
                replica.apply_configuration(index, &configuration(index + offset, roles));
                let _ = replica.propose(descriptor(0));
                replica.tick(index * 200_000);
                drain(&mut replica);
                prop_assert!(replica.configuration().is_valid());
            }
        }
    }
}
