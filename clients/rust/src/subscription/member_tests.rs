//! Tests of a member beyond the traces that all clients share.

use super::*;
use crate::subscription::test_events::{batch, deliver, heartbeat, joined};

#[test]
fn only_the_expiry_of_the_current_session_drops_its_events() {
    let mut member = joined(Some(Jobs::new(1)));
    let old = member.take_report().unwrap().session;
    member.start_session(heartbeat("first", 2));
    deliver(&mut member, batch(1, 0..1));
    member.expire_session(old);
    assert!(member.has_work());
    member.expire_session(old + 1);
    deliver(&mut member, batch(2, 0..1));
    assert!(member.is_session_over() && !member.has_work());
}

#[test]
fn late_refusal_of_an_old_id_keeps_the_new_one() {
    let mut member = joined(None);
    member.start_session(heartbeat("second", 2));
    member.forget_id("first");
    assert!(member.id() == "second" && !member.is_session_over());
}

#[test]
fn chains_are_freed_with_their_events() {
    let mut member = joined(None);
    let kept = deliver(&mut member, batch(1, 0..1)).unwrap();
    deliver(&mut member, batch(2, 0..1));
    member.finish_current();
    member.prune();
    assert_eq!(member.chains.keys().copied().collect::<Vec<_>>(), [kept.stream_id]);
}
