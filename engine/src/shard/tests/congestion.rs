//! Appends that wait for the window: batching, order, cancellation and deadlines.

use std::num::NonZeroU32;

use model::{Failure, Unavailable};

use super::appended;
use crate::event::{Append, Caller, Cancellation, Event, Op, Reply, SessionId};
use crate::shard::test_harness::{Rig, append_op, batch, target};

/// Returns a shard whose window is closed by a write that stays in flight.
fn congested() -> Rig {
    let mut rig = Rig::new();
    appended(rig.append("s", &[b"first"]));
    for _ in 0..FLOOD_COUNT {
        rig.send(Op::Append(from(1, None)));
    }
    rig.step(Event::BurstEnd);
    rig
}

const FLOOD_COUNT: u64 = 1000;

fn from(connection: u32, timeout_us: Option<u32>) -> Append {
    let caller = Caller { connection, timeout_us: timeout_us.and_then(NonZeroU32::new) };
    Append { caller, ..append_op("s", batch(&[b"record"])) }
}

fn start_of(rig: &mut Rig, token: u64) -> u64 {
    appended(rig.replies.remove(&token).expect("the append has a reply")).start.seq_num
}

fn is_refused(rig: &Rig, token: u64) -> bool {
    matches!(rig.replies.get(&token), Some(Reply::Failed(Failure::Unavailable(Unavailable::Busy { .. }))))
}

#[test]
fn a_burst_that_finds_the_window_open_is_staged_whole() {
    assert_eq!(congested().shard.stats().queued_appends_total, 0);
}

#[test]
fn waiting_appends_leave_as_one_extent() {
    let mut rig = congested();
    let extents_before = rig.shard.stats().extents_total;
    for _ in 0..20 {
        rig.send(Op::Append(from(1, None)));
        rig.step(Event::BurstEnd);
    }
    assert_eq!(rig.shard.stats().deferred_count, 20);
    rig.settle();
    assert_eq!(rig.shard.stats().extents_total, extents_before + 2);
    assert!(rig.shard.is_idle());
}

#[test]
fn a_connection_that_sends_little_passes_one_that_sends_much() {
    let mut rig = congested();
    let heavy: Vec<_> = (0..2000).map(|_| rig.send(Op::Append(from(1, None)))).collect();
    let light: Vec<_> = (0..10).map(|_| rig.send(Op::Append(from(2, None)))).collect();
    rig.settle();
    let heavy: Vec<_> = heavy.into_iter().map(|token| start_of(&mut rig, token)).collect();
    let light: Vec<_> = light.into_iter().map(|token| start_of(&mut rig, token)).collect();
    assert!(heavy.is_sorted() && light.is_sorted());
    assert!(light[9] < heavy[1000], "{light:?}");
}

#[test]
fn only_an_append_that_still_waits_is_cancelled() {
    let mut rig = congested();
    let staged = rig.last_token;
    let [waiting, kept] = [(); 2].map(|()| rig.send(Op::Append(from(1, None))));
    for token in [staged, waiting] {
        rig.send(Op::CancelAppend(Cancellation { group: target("s").group, connection: 1, token }));
    }
    assert!(is_refused(&rig, waiting));
    rig.settle();
    assert_eq!([staged, kept].map(|token| start_of(&mut rig, token)), [FLOOD_COUNT, FLOOD_COUNT + 1]);
}

#[test]
fn an_append_is_refused_if_its_deadline_passes_while_it_waits() {
    let mut rig = congested();
    let [short, long] = [2_000, 1_000_000].map(|timeout_us| rig.send(Op::Append(from(1, Some(timeout_us)))));
    rig.now.mono_us += 5_000;
    rig.settle();
    assert!(is_refused(&rig, short));
    assert_eq!(start_of(&mut rig, long), FLOOD_COUNT + 1);
    assert_eq!(rig.shard.stats().shed_appends_total, 1);
}

#[test]
fn an_append_is_refused_at_once_if_its_own_connection_has_queued_too_much_for_its_deadline() {
    let mut rig = congested();
    for _ in 0..2000 {
        rig.send(Op::Append(from(1, None)));
    }
    let heavy = rig.send(Op::Append(from(1, Some(10_000))));
    let light: Vec<_> = (0..10).map(|_| rig.send(Op::Append(from(2, Some(10_000))))).collect();
    assert!(is_refused(&rig, heavy));
    assert!(!light.into_iter().any(|token| is_refused(&rig, token)));
}

#[test]
fn only_a_connection_that_has_recently_missed_a_deadline_has_a_short_queue() {
    let mut rig = congested();
    let is_next_refused = |rig: &mut Rig, connection, timeout_us| {
        let token = rig.send(Op::Append(from(connection, Some(timeout_us))));
        is_refused(rig, token)
    };
    for connection in [1, 2].repeat(2000) {
        assert!(!is_next_refused(&mut rig, connection, 200_000));
    }
    assert!(is_next_refused(&mut rig, 1, 10_000));
    assert!(is_next_refused(&mut rig, 1, 200_000));
    assert!(!is_next_refused(&mut rig, 2, 200_000));
    rig.now.mono_us += 4_500_000;
    assert!(is_next_refused(&mut rig, 1, 200_000));
    rig.now.mono_us += 1_000_000;
    assert!(!is_next_refused(&mut rig, 1, 200_000));
}

#[test]
fn the_end_of_a_session_follows_its_waiting_appends() {
    let mut rig = congested();
    let session = SessionId { worker: 0, number: 1 };
    let in_session = |match_seq_num| Op::Append(Append { session: Some(session), match_seq_num, ..from(0, None) });
    rig.send(in_session(Some(0)));
    let after_failure = rig.send(in_session(None));
    rig.send(Op::EndSession(session));
    rig.settle();
    assert!(matches!(rig.replies[&after_failure], Reply::Failed(Failure::Unavailable(Unavailable::SessionPoisoned))));
    assert!(rig.shard.dispatcher.poisoned.is_empty());
}
