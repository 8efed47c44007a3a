//! The window, the long jobs and the probes of a member's session.

use super::*;
use crate::event::{Availability, LongJob, ProbeKind, SessionNotice};

/// A member's session with one group.
struct Member {
    session: Session,
    /// The polls without a reply. The last one is the newest.
    polls: Vec<Request>,
    notices_count: u64,
}

impl Member {
    fn start(concurrency: u32, turns: impl IntoIterator<Item = Turn>) -> Self {
        let mut session = Session::with_concurrency(&[FIRST], concurrency);
        let polls = session.start();
        let mut member = Self { session, polls, notices_count: 0 };
        member.reply(ConsumerReply::Turns(turns.into_iter().collect()));
        member
    }

    /// Replies to the oldest poll.
    fn reply(&mut self, reply: ConsumerReply) {
        let poll = self.polls.remove(0);
        self.session.reply(&poll, Reply::Consumer(reply));
        self.session.now_us += REPORT_WAIT_US;
        self.polls.extend(self.session.requests());
    }

    fn notify(&mut self, notice: SessionNotice) {
        self.notices_count += 1;
        self.reply(ConsumerReply::Notice(SessionNotice { number: self.notices_count, ..notice }));
    }

    fn report(&mut self, report: MemberReport) {
        self.notify(SessionNotice { report: Some(report), ..SessionNotice::default() });
    }

    /// Reads one record for each turn that the session permits. Returns the origins of the events.
    fn receive(&mut self) -> Vec<EventOrigin> {
        let now_us = self.session.now_us;
        let reads = self.session.reads();
        let events = reads.iter().flat_map(|it| self.session.subscription.on_read(now_us, it, records(&[10], 0, 11)));
        events.map(|event| event.delivery.expect("the session is a member's").1).collect()
    }

    fn run_until(&mut self, seconds: u64) {
        while self.session.now_us < seconds * SECOND_US && self.session.subscription.end().is_none() {
            self.session.wait_for_deadline();
            self.polls.extend(self.session.requests());
        }
    }

    fn newest_poll(&self) -> &TurnPoll {
        poll_of(self.polls.last().expect("a poll waits"))
    }
}

fn finished(weight: u64) -> MemberReport {
    MemberReport { finished: Some(weight), ..MemberReport::new(1) }
}

fn committed(origin: &EventOrigin) -> MemberReport {
    let mut report = MemberReport::new(1);
    report.add_event(origin);
    report
}

/// Returns the report of a member whose first event is a long job.
fn with_long_job() -> MemberReport {
    let job = LongJob { group: FIRST, end: StreamPosition::new(StreamId(0), 11), weight: 1 };
    MemberReport { long_jobs: vec![job], ..finished(0) }
}

fn probe(number: u64, kind: ProbeKind) -> Turn {
    Turn { lane: Lane::Slow, retry: Retry { probe: Some(kind), ..Retry::default() }, ..turn(number) }
}

#[test]
fn four_records_are_sent_and_then_only_what_the_member_makes_room_for() {
    let mut member = Member::start(1, (0..100).map(turn));
    let origins = member.receive();
    assert_eq!((origins.len(), member.receive().len()), (4, 0));
    member.session.now_us = 3 * SECOND_US;
    member.report(committed(&origins[2]));
    assert_eq!(member.receive().len(), 1, "it has finished one record in each second");
}

#[test]
fn a_report_beyond_what_was_sent_ends_the_session() {
    let mut member = Member::start(1, (0..2).map(turn));
    member.receive();
    member.report(finished(3));
    assert_eq!(member.session.subscription.end(), Some(&SubscriptionEnd::FalseReport { finished: 3, sent: 2 }));
}

#[test]
fn recalled_turns_are_given_back_without_events() {
    let mut member = Member::start(1, (0..6).map(turn));
    let reads = member.session.reads();
    member.notify(SessionNotice { recalled_below: 6, ..SessionNotice::default() });
    assert_eq!(member.newest_poll().progress, [4, 5].map(|turn| TurnProgress { turn, end: TurnEnd::At(10) }));
    assert!(member.session.subscription.on_read(0, &reads[0], records(&[10], 0, 11)).is_empty());
}

#[test]
fn a_stream_with_its_share_of_the_window_waits_while_the_others_continue() {
    let mut member = Member::start(1, (0..2).map(turn));
    member.receive();
    member.reply(ConsumerReply::Turns(vec![Turn { uncommitted_count: 2, ..turn(2) }, turn(3)]));
    let streams: Vec<_> = member.session.reads().iter().map(|read| read.stream_key().1).collect();
    assert_eq!(streams, [StreamId(3)]);
}

#[test]
fn a_long_job_is_extended_and_its_stream_gets_no_further_events() {
    let mut member = Member::start(2, [turn(0)]);
    member.receive();
    let end = StreamPosition::new(StreamId(0), 11);
    member.report(MemberReport { long_jobs: vec![LongJob { group: FIRST, end, weight: 1 }], ..finished(0) });
    assert_eq!(member.newest_poll().extension.long_jobs, [end]);
    member.reply(ConsumerReply::Turns(vec![Turn {
        stream: StreamId(0),
        seq_num: 11,
        uncommitted_count: 1,
        ..turn(1)
    }]));
    assert!(member.receive().is_empty());
    member.run_until(1000);
    assert_eq!(member.session.subscription.end(), None);
}

#[test]
fn the_records_of_a_long_job_are_repeated_while_it_runs_and_without_others() {
    let mut member = Member::start(2, [turn(0)]);
    member.receive();
    member.report(with_long_job());
    member.reply(ConsumerReply::Turns(vec![Turn { stream: StreamId(0), ..turn(1) }]));
    assert_eq!(member.session.reads().iter().map(|read| read.records_max).collect::<Vec<_>>(), [Some(1)]);
}

#[test]
fn a_member_that_finishes_nothing_expires_after_its_commit_timeout() {
    let mut member = Member::start(1, (0..4).map(turn));
    member.receive();
    member.run_until(300);
    assert_eq!(member.session.subscription.end(), None);
    member.run_until(310);
    assert_eq!(member.session.subscription.end(), Some(&SubscriptionEnd::Expired(Expiry::Stuck)));
}

#[test]
fn the_next_probe_waits_for_the_commit_of_the_last_one() {
    let mut member = Member::start(100, [probe(0, ProbeKind::Staggered), probe(1, ProbeKind::Staggered)]);
    let first = member.receive();
    member.report(finished(1));
    assert_eq!((first.len(), member.receive().len()), (1, 0));
    member.report(committed(&first[0]));
    assert_eq!(member.receive().len(), 1);
}

#[test]
fn a_probe_that_is_a_long_job_delays_the_next_one_by_ten_seconds() {
    let mut member = Member::start(100, [probe(0, ProbeKind::Staggered), probe(1, ProbeKind::Staggered)]);
    member.receive();
    member.report(with_long_job());
    member.run_until(11);
    assert_eq!(member.receive().len(), 1);
}

#[test]
fn an_exclusive_probe_never_runs_beside_another_probe() {
    for kinds in [[ProbeKind::Exclusive, ProbeKind::Staggered], [ProbeKind::Staggered, ProbeKind::Exclusive]] {
        let mut member = Member::start(100, [probe(0, kinds[0]), probe(1, kinds[1])]);
        member.run_until(4);
        let first = member.receive();
        member.report(with_long_job());
        member.run_until(100);
        assert!(member.receive().is_empty(), "{kinds:?}");
        member.report(MemberReport { finished: Some(1), ..committed(&first[0]) });
        member.run_until(101);
        member.reply(ConsumerReply::Turns(vec![probe(2, kinds[1])]));
        assert_eq!(member.receive().len(), 1, "{kinds:?}");
    }
}

#[test]
fn an_exclusive_probe_waits_for_the_jobs_of_the_previous_session() {
    let mut member = Member::start(100, [probe(0, ProbeKind::Exclusive)]);
    let job = LongJob { group: FIRST, end: StreamPosition::new(StreamId(7), 11), weight: 0 };
    member.report(MemberReport { long_jobs: vec![job], ..finished(0) });
    member.run_until(60);
    assert!(member.receive().is_empty());
}

#[test]
fn a_member_that_does_not_repeat_its_report_is_no_longer_busy() {
    let mut member = Member::start(1, (0..6).map(turn));
    member.receive();
    member.report(MemberReport { availability: Availability::Busy, ..finished(0) });
    member.reply(ConsumerReply::Turns(Vec::new()));
    member.run_until(6);
    assert_eq!(member.newest_poll().extension.availability, Availability::Ready);
}

#[test]
fn a_busy_member_gives_its_turns_back_once_and_announces_when_it_is_ready() {
    let mut member = Member::start(1, (0..6).map(turn));
    member.receive();
    member.report(MemberReport { availability: Availability::Busy, ..with_long_job() });
    assert_eq!(member.newest_poll().extension.availability, Availability::Busy);
    assert_eq!(member.session.subscription.queued_count(), 0);
    member.report(MemberReport { availability: Availability::Busy, finished: Some(3), ..with_long_job() });
    member.reply(ConsumerReply::Turns((6..9).map(turn).collect()));
    assert_eq!(member.receive().len(), 1, "no other member is ready, so one event waits");
    member.report(finished(4));
    assert_eq!(member.newest_poll().extension.availability, Availability::Ready);
    assert_eq!(member.receive().len(), 1, "the end of a long job does not widen the window");
}

#[test]
fn a_group_without_turns_does_not_learn_that_the_member_is_busy() {
    let mut member = Member::start(1, [turn(0)]);
    member.receive();
    member.report(MemberReport { availability: Availability::Busy, ..with_long_job() });
    assert_eq!(member.newest_poll().extension.availability, Availability::Ready);
    member.reply(ConsumerReply::Turns(vec![turn(1)]));
    assert!(member.receive().is_empty());
    assert_eq!(member.newest_poll().extension.availability, Availability::Busy);
}

#[test]
fn a_retry_covers_nothing_beyond_the_failed_event_even_if_that_is_trimmed() {
    let retry = Retry { attempts_count: 1, single_below: Some(15), ..Retry::default() };
    let mut member = Member::start(1, [Turn { retry, ..turn(0) }]);
    let read = member.session.reads().remove(0);
    let events = member.session.subscription.on_read(0, &read, records(&[30], 30, 31));
    assert_eq!(events.into_iter().map(|it| it.event).collect::<Vec<_>>(), [Event::Trimmed(10..15)]);
}

#[test]
fn a_session_that_reaches_no_data_group_ends() {
    for is_second_reachable in [false, true] {
        let mut session = Session::named(&[FIRST, SECOND]);
        while session.now_us < 10 * SECOND_US && session.subscription.end().is_none() {
            for request in session.requests() {
                match (is_second_reachable && request.id.group == SECOND, action(&request)) {
                    (false, _) => session.reply(&request, not_leader()),
                    (true, ConsumerAction::Attach(..)) => session.reply(&request, Reply::Done),
                    (true, _) => {}
                }
            }
            session.wait_for_deadline();
        }
        assert_eq!(session.subscription.end(), (!is_second_reachable).then_some(&SubscriptionEnd::CutOff));
    }
}
