//! Tests of a single replica: persistence order and restart.

use super::*;

fn descriptor(frames_crc: u32) -> Descriptor {
    Descriptor { frames_count: 3, frames_bytes: 300, frames_crc }
}

fn persist(replica: &mut Replica) -> Persist {
    match replica.poll() {
        Some(Output::Persist(persist)) => persist,
        other => panic!("{other:?} is nothing to persist"),
    }
}

/// Persists all that is wanted, and returns how far the log is committed then.
fn settle(replica: &mut Replica) -> u64 {
    while let Some(output) = replica.poll() {
        match output {
            Output::Persist(persist) => replica.persisted(persist.number),
            Output::Committed(index) => replica.applied(index),
            Output::Send(to, message) => panic!("{message:?} for {to:?}, who is not there"),
            Output::Confirmed(number) => panic!("nobody asked {number}"),
            Output::Lacks(leader) => panic!("{leader:?} does not lead it"),
        }
    }
    replica.committed
}

#[test]
fn nothing_is_committed_before_it_is_durable() {
    let mut replica = Replica::sole(Restored::default());
    replica.stand();
    assert!(replica.is_leader());
    assert_eq!(settle(&mut replica), 1, "the empty entry of the term");
    replica.propose(descriptor(1)).expect("leads");
    let first = persist(&mut replica);
    assert_eq!(first.entries, [EntryHead { term: 1, index: 2, descriptor: Some(descriptor(1)) }]);
    replica.propose(descriptor(2)).expect("leads");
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
    replica.propose(descriptor(1)).expect("leads");
    let applied_index = settle(&mut replica);
    let hard_state = replica.hard_state();
    let restored = Restored { hard_state, applied_index, applied_term: hard_state.term, ..Restored::default() };
    let mut again = Replica::sole(restored);
    again.stand();
    again.propose(descriptor(2)).expect("leads");
    assert_eq!(settle(&mut again), applied_index + 2, "the empty entry of the new term lies between");
    assert!(again.hard_state().term > hard_state.term);
}

/// A log with entries 4 and 5, of which only what is before them was applied.
fn with_a_suffix(commit: u64) -> Restored {
    let entry = |index: u32| EntryHead { term: 2, index: index.into(), descriptor: Some(descriptor(index)) };
    let hard_state = HardState { term: 2, vote: SOLE.0, commit };
    Restored { hard_state, applied_index: 3, applied_term: 1, entries: vec![entry(4), entry(5)] }
}

#[test]
fn the_only_voter_commits_what_it_finds_once_that_is_durable() {
    let mut replica = Replica::sole(with_a_suffix(3));
    assert_eq!(replica.poll(), None, "nothing is committed by being found");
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
        assert!(!replica.is_leader(), "others have a vote");
    }
}
