//! The groups from which a member reads the tier at the same time.

use super::*;
use crate::tasks::subscription::sweeps::{ANTICIPATION_US, SHARE_US};

/// Returns a session with six groups, each of which has granted this many turns in the slow lane.
fn with_slow_turns(count: u64) -> Session {
    let groups: Vec<_> = (1..=6).map(GroupId).collect();
    let mut session = Session::named(&groups);
    for poll in session.start() {
        let turns = (0..count).map(|number| Turn { lane: Lane::Slow, ..turn(number) });
        session.reply(&poll, Reply::Consumer(ConsumerReply::Turns(turns.collect())));
    }
    session
}

fn groups_of(reads: &[TurnRead]) -> Vec<u32> {
    reads.iter().map(|read| read.target.group.0).collect::<BTreeSet<_>>().into_iter().collect()
}

#[test]
fn groups_with_a_few_tiered_streams_do_not_wait() {
    assert_eq!(with_slow_turns(7).reads().len(), 6 * 7);
}

#[test]
fn a_group_gets_the_place_of_one_that_is_done_or_hangs() {
    let mut session = with_slow_turns(8);
    let reads = session.reads();
    assert_eq!(groups_of(&reads), [1, 2, 3, 4]);
    for read in reads.iter().filter(|read| read.target.group == FIRST) {
        session.subscription.on_read(0, read, records(&[10], 0, 11));
    }
    assert!(session.reads().is_empty(), "the first group may have more turns");
    session.now_us = ANTICIPATION_US;
    assert_eq!(groups_of(&session.reads()), [5]);
    session.now_us = 2 * SECOND_US;
    assert_eq!(groups_of(&session.reads()), [6]);
}

#[test]
fn a_group_yields_after_its_share() {
    let mut session = with_slow_turns(8);
    let read = session.reads().remove(0);
    let mut reply = records(&[10], 0, 11);
    reply.batches[0].metered_bytes = 32 << 20;
    session.subscription.on_read(0, &read, reply);
    assert_eq!(groups_of(&session.reads()), [5]);
}

#[test]
fn the_groups_of_a_slow_member_yield_after_their_time() {
    let mut session = with_slow_turns(8);
    let reads = session.reads();
    session.now_us = SHARE_US;
    for group in 1..=4 {
        let read = reads.iter().find(|read| read.target.group.0 == group).expect("the group is active");
        session.subscription.on_read(SHARE_US, read, records(&[10], 0, 11));
    }
    assert!(groups_of(&session.reads()).ends_with(&[5, 6]));
}
