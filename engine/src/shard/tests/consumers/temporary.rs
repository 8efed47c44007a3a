//! The temporary consumers of unnamed subscriptions.

use super::*;

const fn temporary(number: u64) -> ConsumerKey {
    ConsumerKey { id: ConsumerId::temporary(number), ..CONSUMER }
}

fn install_temporary(number: u64, prefix: &str) -> Op {
    let prefix = NamePrefix::of_stream(prefix).unwrap();
    op(ConsumerAction::Install { consumer: temporary(number), prefix, start: ConsumerStart::Now })
}

#[test]
fn overlapping_temporary_consumers_are_limited_even_in_one_burst() {
    let mut rig = Rig::new();
    let tokens: Vec<_> = (0..40).map(|number| rig.send(install_temporary(number, "a/"))).collect();
    rig.settle();
    assert_eq!(tokens.iter().filter(|token| matches!(rig.replies[token], Reply::Done)).count(), 32);
    assert!(matches!(rig.request(install_temporary(50, "b/")), Reply::Done));
    assert_eq!(consumer_reply(rig.request(install_temporary(51, ""))), ConsumerReply::AtLimit);
    assert!(states(&mut rig).is_empty(), "the reconciler does not see them");
}

#[test]
fn a_temporary_consumer_expires_without_its_session_also_after_a_restart() {
    let mut rig = Rig::new();
    for number in [1, 2] {
        rig.request(install_temporary(number, ""));
    }
    append(&mut rig, "s", 1);
    let mut rig = Rig::recover(rig.disk.clone()).unwrap().0;
    let key = MemberKey { consumer: temporary(1), id: MemberId(1) };
    rig.request(op(ConsumerAction::Attach(AttachmentId(1), MemberSession { key, ..session(1) })));
    rig.send(op(ConsumerAction::Poll(TurnPoll { member: key, turns_max: 0, ..poll_of(1, 0, &[]) })));
    rig.advance_time(32_000);
    assert_eq!([1, 2].map(|number| row(&rig, "s").position_of(temporary(number).id).is_some()), [true, false]);
}
