//! The members of a consumer: handovers, reconnections, timeouts and limits.

use model::Holder;

use super::*;

/// A poll that waits, with the turns that its member has received before.
pub(super) struct Waiting {
    token: u64,
}

impl Waiting {
    pub(super) fn start(rig: &mut Rig, poll: TurnPoll) -> Self {
        Self { token: rig.send(op(ConsumerAction::Poll(poll))) }
    }

    pub(super) fn reply(&self, rig: &mut Rig) -> Option<Reply> {
        rig.settle();
        rig.replies.remove(&self.token)
    }

    pub(super) fn has_reply(&self, rig: &Rig) -> bool {
        rig.replies.contains_key(&self.token)
    }

    pub(super) fn turns(&self, rig: &mut Rig) -> Vec<String> {
        self.reply(rig).map_or_else(Vec::new, turns)
    }
}

/// Returns the name of a stream whose assignee is [`JOINER`] once that joins member 1.
fn moving_stream() -> String {
    let mut rig = with_consumer();
    create_streams(&mut rig, 1);
    rig.request(attach(1));
    let gets_stream = |member: &u64| {
        rig.request(attach(*member));
        Waiting::start(&mut rig, poll_of(*member, 0, &[])).turns(&mut rig).len() == 1
    };
    assert_eq!((2..).find(gets_stream), Some(JOINER), "the hash has changed");
    "s0".to_owned()
}

/// Returns a rig in which member 1 has received two records of `s0`, and [`JOINER`] waits for that stream.
pub(super) fn during_handover() -> (Rig, Waiting, Waiting) {
    let mut rig = with_consumer();
    append(&mut rig, &moving_stream(), 2);
    rig.request(attach(1));
    assert_eq!(turns(rig.request(poll(0, &[], 8))), ["s0@0"]);
    let holder = Waiting::start(&mut rig, poll_of(1, 1, &[(0, 2)]));
    rig.request(attach(JOINER));
    let joiner = Waiting::start(&mut rig, poll_of(JOINER, 0, &[]));
    append(&mut rig, "s0", 1);
    assert!(holder.turns(&mut rig).is_empty() && joiner.turns(&mut rig).is_empty());
    (rig, holder, joiner)
}

fn heartbeat(rig: &mut Rig, member: u64, report: Option<MemberReport>) -> Reply {
    rig.request(op(ConsumerAction::Heartbeat { member: session(member).key, is_own: true, report }))
}

#[test]
fn a_stream_moves_once_its_holder_has_committed_all_that_it_received() {
    let (mut rig, holder, joiner) = during_handover();
    commit(&mut rig, "s0", 1);
    assert!(joiner.turns(&mut rig).is_empty());
    commit(&mut rig, "s0", 2);
    assert_eq!(joiner.turns(&mut rig), ["s0@2"]);
    assert!(holder.turns(&mut rig).is_empty());
}

#[test]
fn a_session_that_arrives_after_a_later_one_is_refused() {
    let mut rig = with_consumer();
    rig.request(op(ConsumerAction::Attach(AttachmentId(99), MemberSession { session: 1, ..session(1) })));
    assert_eq!(consumer_reply(rig.request(attach(1))), ConsumerReply::Expired(Expiry::Replaced));
}

#[test]
fn a_holder_that_reconnects_receives_its_records_again_and_its_old_session_ends() {
    let (mut rig, holder, joiner) = during_handover();
    rig.request(op(ConsumerAction::Attach(AttachmentId(99), MemberSession { session: 1, ..session(1) })));
    assert_eq!(holder.reply(&mut rig).map(consumer_reply), Some(ConsumerReply::Detached));
    assert_eq!(consumer_reply(rig.request(attach(1))), ConsumerReply::Expired(Expiry::Replaced));
    let again = Waiting::start(&mut rig, TurnPoll { attachment: AttachmentId(99), ..poll_of(1, 0, &[]) });
    assert_eq!(again.turns(&mut rig), ["s0@0"]);
    assert!(joiner.turns(&mut rig).is_empty());
}

#[test]
fn a_turn_that_was_open_at_a_reconnection_does_not_keep_the_whole_backlog() {
    let mut rig = with_consumer();
    append(&mut rig, &moving_stream(), 50);
    rig.request(attach(1));
    rig.request(poll(0, &[], 8));
    rig.request(op(ConsumerAction::Attach(AttachmentId(99), MemberSession { session: 1, ..session(1) })));
    rig.request(attach(JOINER));
    commit(&mut rig, "s0", 1);
    assert_eq!(Waiting::start(&mut rig, poll_of(JOINER, 0, &[])).turns(&mut rig), ["s0@1"]);
}

#[test]
fn the_streams_of_a_closed_session_move_after_a_second() {
    let (mut rig, _, joiner) = during_handover();
    rig.request(op(ConsumerAction::Detach(session(1).key, AttachmentId(1), Vec::new())));
    rig.advance_time(900);
    assert!(joiner.turns(&mut rig).is_empty());
    rig.advance_time(300);
    assert_eq!(joiner.turns(&mut rig), ["s0@0"]);
}

#[test]
fn a_member_that_holds_nothing_is_gone_as_soon_as_it_closes_its_session() {
    let mut rig = with_consumer();
    rig.request(attach(JOINER));
    rig.request(attach(1));
    rig.request(op(ConsumerAction::Detach(session(JOINER).key, AttachmentId(JOINER), Vec::new())));
    append(&mut rig, &moving_stream(), 1);
    let waiting = Waiting::start(&mut rig, poll_of(1, 0, &[]));
    rig.advance_time(200);
    assert_eq!(waiting.turns(&mut rig), ["s0@0"]);
}

#[test]
fn the_streams_of_a_session_on_a_failed_node_move_after_three_seconds() {
    let (mut rig, holder, joiner) = during_handover();
    rig.send(Op::CancelFollow(holder.token));
    rig.advance_time(2_900);
    assert!(joiner.turns(&mut rig).is_empty());
    rig.advance_time(300);
    assert_eq!(joiner.turns(&mut rig), ["s0@0"]);
}

#[test]
fn a_member_that_leaves_hands_its_streams_over_at_once_and_without_a_failure() {
    let (mut rig, _holder, joiner) = during_handover();
    rig.request(op(ConsumerAction::Leave(session(1).key)));
    rig.advance_time(200);
    let Some(Reply::Consumer(ConsumerReply::Turns(turns))) = joiner.reply(&mut rig) else { panic!("turns") };
    assert_eq!((turns[0].seq_num, turns[0].retry), (0, Retry::default()));
}

#[test]
fn a_new_member_recalls_the_turns_that_wait_in_other_sessions() {
    let mut rig = with_consumer();
    append(&mut rig, &moving_stream(), 2);
    rig.request(attach(1));
    rig.request(poll(0, &[], 8));
    let holder = Waiting::start(&mut rig, poll_of(1, 1, &[]));
    rig.request(attach(JOINER));
    let recall = SessionNotice { number: 1, recalled_below: 1, report: None };
    assert_eq!(holder.reply(&mut rig).map(consumer_reply), Some(ConsumerReply::Notice(recall)));
    rig.request(poll(1, &[(0, 0)], 8));
    assert_eq!(Waiting::start(&mut rig, poll_of(JOINER, 0, &[])).turns(&mut rig), ["s0@0"]);
}

#[test]
fn a_silent_member_expires_only_if_there_is_another() {
    let mut rig = with_consumer();
    let at_home = MemberSession { home: Some(target("s").group), ..session(1) };
    rig.request(op(ConsumerAction::Attach(AttachmentId(1), at_home)));
    let waiting = Waiting::start(&mut rig, poll_of(1, 0, &[]));
    rig.advance_time(60_000);
    heartbeat(&mut rig, 1, None);
    rig.request(attach(2));
    let _other = Waiting::start(&mut rig, poll_of(2, 0, &[]));
    rig.advance_time(9_000);
    assert!(waiting.reply(&mut rig).is_none());
    rig.advance_time(2_000);
    assert_eq!(waiting.reply(&mut rig).map(consumer_reply), Some(ConsumerReply::Expired(Expiry::Silent)));
}

#[test]
fn a_report_reaches_only_its_own_session_and_only_if_it_has_news() {
    let mut rig = with_consumer();
    rig.request(attach(1));
    let report = |session, finished| Some(MemberReport { finished: Some(finished), ..MemberReport::new(session) });
    let waiting = Waiting::start(&mut rig, poll_of(1, 0, &[]));
    heartbeat(&mut rig, 1, report(5, 9));
    heartbeat(&mut rig, 1, report(0, 3));
    let notice = SessionNotice { number: 1, recalled_below: 0, report: report(0, 3) };
    assert_eq!(waiting.reply(&mut rig).map(consumer_reply), Some(ConsumerReply::Notice(notice)));
    let waiting = Waiting::start(&mut rig, TurnPoll { notices_seen: 1, ..poll_of(1, 0, &[]) });
    heartbeat(&mut rig, 1, report(0, 2));
    assert!(waiting.reply(&mut rig).is_none());
}

#[test]
fn a_principal_at_its_share_of_members_leaves_room_for_another() {
    let mut rig = Rig::new();
    let mut join = |consumer, member, holder| {
        let consumer = ConsumerKey { id: ConsumerId(consumer), ..CONSUMER };
        rig.request(op(ConsumerAction::Install { consumer, prefix: NamePrefix::empty(), start: ConsumerStart::Now }));
        let key = MemberKey { consumer, id: MemberId(member) };
        let mut attach = op(ConsumerAction::Attach(AttachmentId(member), MemberSession { key, ..session(member) }));
        attach.set_holder(Holder(holder));
        matches!(rig.request(attach), Reply::Done)
    };
    let counts = [1, 2, 3, 4, 5].map(|consumer| (0..).take_while(|member| join(consumer, *member, 7)).count());
    assert!(counts[0] == 256 && counts[4] == 0, "{counts:?}");
    assert!(join(5, 0, 8));
}

/// The member to which the first stream of a group moves from member 1.
pub(super) const JOINER: u64 = 7;
