//! Tests of a single replica: persistence order and restart.

use model::planted_bugs::{Mutation, choose};

use super::*;
use crate::membership::tests::store;

pub(crate) const fn descriptor(frames_crc: u32) -> Descriptor {
    Descriptor { frames_count: 3, frames_bytes: 300, frames_crc, is_configuration: false }
}

pub(crate) const fn entry(term: u64, index: u64, is_configuration: bool) -> EntryHeader {
    EntryHeader { term, index, descriptor: Some(Descriptor { is_configuration, ..descriptor(0) }) }
}

/// Returns the replica on node 1 of a group with `count` initial members.
pub(crate) fn initial_member(count: u64, restored: RecoveredRaftState) -> Replica {
    let initial_members: Vec<_> = (1..=count).map(NodeId).collect();
    Replica::new(&ReplicaConfig::new(store(1)), MemberState::of_initial_member(NodeId(1), &initial_members), restored)
}

/// Executes all outputs and returns the messages.
pub(crate) fn drain(replica: &mut Replica) -> Vec<(NodeId, Message)> {
    let mut sent = Vec::new();
    while let Some(output) = replica.poll() {
        match output {
            Output::Persist(persist) => replica.on_persisted(persist.number),
            Output::Send(to, message) => sent.push((to, message)),
            Output::Committed(index) => replica.on_applied(index),
            Output::Renew(..) | Output::LeadershipConfirmed(_) | Output::SnapshotNeeded(_) => {}
        }
    }
    sent
}

pub(crate) fn with_bug<T>(bug: Mutation, run: impl FnOnce() -> T) -> T {
    choose(Some(bug));
    let result = run();
    choose(None);
    result
}

fn persist(replica: &mut Replica) -> Persist {
    match replica.poll() {
        Some(Output::Persist(persist)) => persist,
        other => panic!("expected Persist, got {other:?}"),
    }
}

/// Executes all outputs and returns the resulting commit index.
fn settle(replica: &mut Replica) -> u64 {
    while let Some(output) = replica.poll() {
        match output {
            Output::Persist(persist) => replica.on_persisted(persist.number),
            Output::Committed(index) => replica.on_applied(index),
            Output::Send(to, message) => panic!("unexpected message {message:?} to {to:?}"),
            Output::Renew(to, renewal) => panic!("unexpected renewal {renewal:?} to {to:?}"),
            Output::LeadershipConfirmed(number) => panic!("unexpected ReadIndex confirmation {number}"),
            Output::SnapshotNeeded(leader) => panic!("unexpected SnapshotNeeded from {leader:?}"),
        }
    }
    replica.reported_commit
}

#[test]
fn nothing_is_committed_before_it_is_durable() {
    let mut replica = Replica::single_node(RecoveredRaftState::default());
    replica.campaign();
    assert!(replica.is_leader());
    assert_eq!(settle(&mut replica), 1, "the no-op entry of the term is committed");
    replica.propose(descriptor(1)).expect("the replica is the leader");
    let first = persist(&mut replica);
    assert_eq!(first.entries, [EntryHeader { term: 1, index: 2, descriptor: Some(descriptor(1)) }]);
    replica.propose(descriptor(2)).expect("the replica is the leader");
    let second = persist(&mut replica);
    assert_eq!(replica.poll(), None, "two are in flight, none durable");
    replica.on_persisted(first.number);
    assert_eq!(replica.poll(), Some(Output::Committed(2)));
    replica.on_persisted(second.number);
    assert_eq!(settle(&mut replica), 3);
}

#[test]
fn a_restarted_replica_continues_in_a_later_term() {
    let mut replica = Replica::single_node(RecoveredRaftState::default());
    replica.campaign();
    replica.propose(descriptor(1)).expect("the replica is the leader");
    let applied_index = settle(&mut replica);
    let hard_state = replica.hard_state();
    let restored = RecoveredRaftState {
        hard_state,
        applied_index,
        applied_term: hard_state.term,
        ..RecoveredRaftState::default()
    };
    let mut restarted = Replica::single_node(restored);
    restarted.campaign();
    restarted.propose(descriptor(2)).expect("the replica is the leader");
    assert_eq!(settle(&mut restarted), applied_index + 2, "the no-op entry of the new term precedes the proposal");
    assert!(restarted.hard_state().term > hard_state.term);
}

/// Returns a log that is applied up to entry 3 and also holds entries 4 and 5.
fn with_a_suffix(commit: u64) -> RecoveredRaftState {
    let entry = |index: u32| EntryHeader { term: 2, index: index.into(), descriptor: Some(descriptor(index)) };
    let hard_state = HardState { term: 2, vote: 1, commit };
    let entries = vec![entry(4), entry(5)];
    RecoveredRaftState { hard_state, applied_index: 3, applied_term: 1, entries, is_partial: false }
}

#[test]
fn a_sole_voter_commits_its_recovered_entries() {
    let mut replica = Replica::single_node(with_a_suffix(3));
    assert_eq!(settle(&mut replica), 5);
    replica.campaign();
    assert_eq!((replica.is_leader(), settle(&mut replica)), (true, 6));
}

#[test]
fn one_of_several_voters_commits_only_up_to_its_persisted_commit_index() {
    for (commit, expected) in [(0, 3), (4, 4), (9, 5)] {
        let mut replica = initial_member(3, with_a_suffix(commit));
        assert_eq!(settle(&mut replica), expected);
        replica.campaign();
        assert!(!replica.is_leader(), "winning needs the votes of other replicas");
    }
}

#[test]
fn a_follower_with_a_stalled_disk_keeps_a_bounded_number_of_responses() {
    let mut replica = initial_member(3, RecoveredRaftState::default());
    let heartbeat = |replica: &mut Replica| {
        replica.step(1, NodeId(2), Message::new(MessageKind::Heartbeat, 1)).expect("the heartbeat is valid");
    };
    heartbeat(&mut replica);
    let new_term = persist(&mut replica);
    for _ in 0..2 * PENDING_READIES_MAX {
        heartbeat(&mut replica);
        assert_eq!(replica.poll(), None, "responses wait for the write");
    }
    replica.on_persisted(new_term.number);
    assert_eq!(std::iter::from_fn(|| replica.poll()).count(), PENDING_READIES_MAX);
    heartbeat(&mut replica);
    assert!(matches!(replica.poll(), Some(Output::Send(..))));
}

#[test]
fn a_heartbeat_response_does_not_wait_for_the_write_of_entries() {
    let mut follower = initial_member(3, with_a_suffix(3));
    let entries = vec![entry(2, 6, false)];
    let append = Message { index: 5, index_term: 2, entries, ..Message::new(MessageKind::AppendEntries, 2) };
    follower.step(1, NodeId(2), append).expect("the message is valid");
    persist(&mut follower);
    follower.step(1, NodeId(2), Message::new(MessageKind::Heartbeat, 2)).expect("the heartbeat is valid");
    let Some(Output::Send(_, response)) = follower.poll() else { panic!("the response must not wait") };
    assert_eq!((response.kind, follower.poll()), (MessageKind::HeartbeatResponse, None));
}

#[test]
fn a_leader_does_not_count_its_own_pause_against_its_followers() {
    let mut leader = initial_member(3, RecoveredRaftState::default());
    leader.campaign();
    for kind in [MessageKind::PreVoteResponse, MessageKind::RequestVoteResponse] {
        leader.step(1, NodeId(2), Message::new(kind, 1)).expect("the response is valid");
        drain(&mut leader);
    }
    leader.tick(1);
    leader.tick(10_000_000);
    assert!(leader.is_leader());
    for tick in 1..=40 {
        leader.tick(10_000_000 + tick * TICK_US);
    }
    assert!(!leader.is_leader(), "no follower has responded for a second");
}

#[test]
fn persisted_commit_index_excludes_entries_of_the_same_write() {
    let mut deposed = initial_member(3, with_a_suffix(3));
    let entries = [4, 5, 6].map(|index| entry(3, index, false)).to_vec();
    let append = Message { index: 3, index_term: 1, commit: 6, entries, ..Message::new(MessageKind::AppendEntries, 3) };
    deposed.step(1, NodeId(2), append).expect("the message is valid");
    let Persist { entries, hard_state, .. } = persist(&mut deposed);
    assert_eq!((entries.len(), hard_state.term, hard_state.commit), (3, 3, 3));
}
