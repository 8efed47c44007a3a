//! Tests of a single replica: persistence order and restart.

use super::*;

fn descriptor(frames_crc: u32) -> Descriptor {
    Descriptor { frames_count: 3, frames_bytes: 300, frames_crc }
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
            Output::Persist(persist) => replica.persisted(persist.number),
            Output::Committed(index) => replica.applied(index),
            Output::Send(to, message) => panic!("unexpected message {message:?} to {to:?}"),
            Output::Confirmed(number) => panic!("unexpected ReadIndex confirmation {number}"),
            Output::Lacks(leader) => panic!("unexpected SnapshotNeeded from {leader:?}"),
        }
    }
    replica.committed
}

#[test]
fn nothing_is_committed_before_it_is_durable() {
    let mut replica = Replica::sole(Restored::default());
    replica.stand();
    assert!(replica.is_leader());
    assert_eq!(settle(&mut replica), 1, "the no-op entry of the term is committed");
    replica.propose(descriptor(1)).expect("the replica is the leader");
    let first = persist(&mut replica);
    assert_eq!(first.entries, [EntryHead { term: 1, index: 2, descriptor: Some(descriptor(1)) }]);
    replica.propose(descriptor(2)).expect("the replica is the leader");
    let second = persist(&mut replica);
    assert_eq!(replica.poll(), None, "two are in flight, none durable");
    replica.persisted(first.number);
    assert_eq!(replica.poll(), Some(Output::Committed(2)));
    replica.persisted(second.number);
    assert_eq!(settle(&mut replica), 3);
}

#[test]
fn a_restored_replica_goes_on_in_a_later_term() {
    let mut replica = Replica::sole(Restored::default());
    replica.stand();
    replica.propose(descriptor(1)).expect("the replica is the leader");
    let applied_index = settle(&mut replica);
    let hard_state = replica.hard_state();
    let restored = Restored { hard_state, applied_index, applied_term: hard_state.term, ..Restored::default() };
    let mut again = Replica::sole(restored);
    again.stand();
    again.propose(descriptor(2)).expect("the replica is the leader");
    assert_eq!(settle(&mut again), applied_index + 2, "the no-op entry of the new term precedes the proposal");
    assert!(again.hard_state().term > hard_state.term);
}

/// Returns a log that is applied up to entry 3 and also holds entries 4 and 5.
fn with_a_suffix(commit: u64) -> Restored {
    let entry = |index: u32| EntryHead { term: 2, index: index.into(), descriptor: Some(descriptor(index)) };
    let hard_state = HardState { term: 2, vote: SOLE.0, commit };
    Restored { hard_state, applied_index: 3, applied_term: 1, entries: vec![entry(4), entry(5)] }
}

#[test]
fn the_only_voter_commits_what_it_finds_once_that_is_durable() {
    let mut replica = Replica::sole(with_a_suffix(3));
    assert_eq!(replica.poll(), None, "recovery alone commits nothing");
    replica.restored_durable();
    assert_eq!(settle(&mut replica), 5);
    replica.stand();
    assert_eq!((replica.is_leader(), settle(&mut replica)), (true, 6));
}

#[test]
fn one_of_several_voters_commits_no_more_than_it_was_told() {
    for (commit, told) in [(0, 3), (4, 4), (9, 5)] {
        let mut replica =
            Replica::new(&Voters::of(SOLE, vec![SOLE, ReplicaId(2), ReplicaId(3)]), with_a_suffix(commit));
        replica.restored_durable();
        assert_eq!(settle(&mut replica), told);
        replica.stand();
        assert!(!replica.is_leader(), "winning needs the votes of other replicas");
    }
}
