//! Streams whose delivery fails: their delays, their attempts, and the commits that must not skip them.

use std::ops::Range;

use model::consumer::{FailureCause, FailureReason, RetryCause, StreamFailure};

use super::members::{JOINER, Waiting, during_handover};
use super::*;

/// The session of the only member, which polls for one turn at a time.
struct Session {
    member: u64,
    received: u64,
    waiting: Waiting,
}

impl Session {
    fn join(rig: &mut Rig, member: u64) -> Self {
        rig.request(attach(member));
        Self { member, received: 0, waiting: Waiting::start(rig, one_turn(poll_of(member, 0, &[]))) }
    }

    /// Takes the next turn if there is one, and delivers as much as it permits.
    fn receive(&mut self, rig: &mut Rig) -> Option<(Range<u64>, Retry)> {
        self.end_turn(rig, |turn| TurnEnd::At(end_of(turn))).map(|turn| (turn.seq_num..end_of(&turn), turn.retry))
    }

    fn end_turn(&mut self, rig: &mut Rig, end: impl Fn(&Turn) -> TurnEnd) -> Option<Turn> {
        let ConsumerReply::Turns(mut turns) = consumer_reply(self.waiting.reply(rig)?) else { panic!("turns") };
        let turn = turns.pop().expect("one turn");
        self.received += 1;
        let progress = vec![TurnProgress { turn: turn.number, end: end(&turn) }];
        self.waiting = Waiting::start(rig, one_turn(TurnPoll { progress, ..poll_of(self.member, self.received, &[]) }));
        Some(turn)
    }

    /// Returns the range and the attempt of each event that is delivered now.
    fn receive_all(&mut self, rig: &mut Rig) -> Vec<(Range<u64>, u32)> {
        std::iter::from_fn(|| self.receive(rig)).map(|(range, retry)| (range, retry.attempts_count + 1)).collect()
    }

    /// Lets time pass until a turn arrives, and returns the number of seconds.
    fn wait_for_turn(&self, rig: &mut Rig) -> u64 {
        let has_turn = |_: &u64| {
            rig.advance_time(1_000);
            self.waiting.has_reply(rig)
        };
        (1..1_000).find(has_turn).expect("a turn")
    }

    /// Ends the session without a commit, and starts that of a new member.
    fn crash(self, rig: &mut Rig) -> Self {
        rig.request(op(ConsumerAction::Detach(session(self.member).key, AttachmentId(self.member), Vec::new())));
        rig.advance_time(2_000);
        Self::join(rig, self.member + 1)
    }
}

fn one_turn(poll: TurnPoll) -> TurnPoll {
    TurnPoll { turns_max: 1, slow_turns_max: 1, ..poll }
}

fn end_of(turn: &Turn) -> u64 {
    if turn.retry.single_below.is_some() { turn.seq_num + 1 } else { turn.tail_seq_num }
}

/// Returns a rig in which member 1 has received the five records of the stream `s`.
fn delivered() -> (Rig, Session) {
    let mut rig = with_consumer();
    append(&mut rig, "s", 5);
    let mut session = Session::join(&mut rig, 1);
    assert_eq!(session.receive_all(&mut rig), [(0..5, 1)]);
    (rig, session)
}

fn fail(rig: &mut Rig, member: u64, name: &str, event: Range<u64>, attempt: u32) {
    report(rig, member, name, event, attempt, None);
}

fn report(rig: &mut Rig, member: u64, name: &str, event: Range<u64>, attempt: u32, delay_ms: Option<u32>) {
    let end = StreamPosition::new(row(rig, name).id, event.end);
    let reason = FailureReason::new("why");
    let events = vec![FailedEvent { end, start_seq_num: event.start, attempt, delay_ms, reason }];
    rig.request(op(ConsumerAction::Fail { member: session(member).key, events, term: 1 }));
}

fn is_refused(rig: &mut Rig, seq_num: u64) -> bool {
    let commit = commit_op(rig, "s", seq_num);
    matches!(consumer_reply(rig.request(commit)), ConsumerReply::Committed { refused, .. } if refused == [0])
}

fn failure(rig: &mut Rig) -> Option<StreamFailure> {
    let backlog = ConsumerAction::Backlog { consumer: CONSUMER, from: 0, records_min: u64::MAX, limit: 1 };
    let ConsumerReply::Backlog { mut streams, .. } = consumer_reply(rig.request(op(backlog))) else {
        panic!("backlog")
    };
    assert_eq!(described(rig).failing_streams, streams.len() as u64);
    streams.pop()?.failure
}

#[test]
fn a_failed_event_returns_record_by_record_after_a_growing_delay() {
    let (mut rig, mut session) = delivered();
    append(&mut rig, "s", 2);
    assert_eq!(session.receive_all(&mut rig), [(5..7, 1)]);
    fail(&mut rig, 1, "s", 0..5, 1);
    rig.advance_time(800);
    assert!(session.receive_all(&mut rig).is_empty());
    rig.advance_time(400);
    assert_eq!(session.receive_all(&mut rig), [(0..1, 2), (1..2, 1), (2..3, 1), (3..4, 1), (4..5, 1)]);
    commit(&mut rig, "s", 2);
    for attempt in [1, 1, 2] {
        fail(&mut rig, 1, "s", 2..3, attempt);
    }
    let status = failure(&mut rig).expect("the stream is failing");
    assert_eq!((status.cause, status.attempts, status.reason.as_str()), (FailureCause::Reported, 2, "why"));
    rig.advance_time(1_800);
    assert!(session.receive_all(&mut rig).is_empty());
    rig.advance_time(400);
    assert_eq!(session.receive_all(&mut rig), [(2..3, 3)]);
    commit(&mut rig, "s", 3);
    assert_eq!((session.receive_all(&mut rig), failure(&mut rig)), (vec![(3..4, 1), (4..5, 1)], None));
    commit(&mut rig, "s", 5);
    assert_eq!(session.receive_all(&mut rig), [(5..7, 1)]);
}

/// Waits for the next delivery, and returns the attempts and the failures of its first record.
fn next_counts(rig: &mut Rig, session: &mut Session) -> (u32, u32) {
    session.wait_for_turn(rig);
    let (_, retry) = session.receive(rig).expect("a turn");
    session.receive_all(rig);
    (retry.attempts_count, retry.failures_count)
}

#[test]
fn only_the_errors_of_a_record_that_was_alone_count_as_its_failures() {
    let (mut rig, mut session) = delivered();
    fail(&mut rig, 1, "s", 0..5, 1);
    assert_eq!(next_counts(&mut rig, &mut session), (1, 0), "a later record may have failed");
    fail(&mut rig, 1, "s", 0..1, 2);
    assert_eq!(next_counts(&mut rig, &mut session), (2, 1));
    report(&mut rig, 1, "s", 0..1, 3, Some(500));
    assert_eq!(next_counts(&mut rig, &mut session), (3, 1), "a postponement");
    assert_eq!(next_counts(&mut rig, &mut session), (4, 1), "a timeout");
    let mut session = session.crash(&mut rig);
    assert_eq!(next_counts(&mut rig, &mut session), (5, 1), "another record may have caused the crash");
    fail(&mut rig, 2, "s", 0..1, 2);
    assert_eq!(next_counts(&mut rig, &mut session), (5, 1), "a repeated report");
    fail(&mut rig, 2, "s", 0..1, 6);
    assert_eq!(next_counts(&mut rig, &mut session), (6, 2));
    commit(&mut rig, "s", 1);
    assert_eq!(next_counts(&mut rig, &mut session), (0, 0));
}

#[test]
fn a_record_is_isolated_only_by_a_report_of_its_own_event() {
    let is_isolated = |rig: &mut Rig| failure(rig).expect("the stream is failing").is_isolated();
    let (mut rig, session) = delivered();
    session.crash(&mut rig).receive_all(&mut rig);
    report(&mut rig, 2, "s", 0..5, 2, Some(60_000));
    assert!(!is_isolated(&mut rig));
    report(&mut rig, 2, "s", 3..4, 1, Some(60_000));
    assert!(!is_isolated(&mut rig), "the position is still before the postponed record");
    commit(&mut rig, "s", 3);
    assert!(is_isolated(&mut rig));
}

#[test]
fn the_previous_release_is_sent_no_count_of_failures() {
    let mut rig = crate::shard::tests::tier::rig_at(model::FeatureLevel::PREVIOUS);
    install(&mut rig, "", ConsumerStart::Now);
    append(&mut rig, "s", 1);
    let mut session = Session::join(&mut rig, 1);
    session.receive_all(&mut rig);
    fail(&mut rig, 1, "s", 0..1, 1);
    assert_eq!(failure(&mut rig).map(|it| it.was_reported_alone), Some(false));
    assert_eq!(next_counts(&mut rig, &mut session), (1, 0));
}

#[test]
fn a_repeated_report_does_not_prolong_the_delay() {
    let (mut rig, mut session) = delivered();
    for _ in 0..2 {
        fail(&mut rig, 1, "s", 0..5, 1);
        rig.advance_time(600);
    }
    assert_eq!(session.receive_all(&mut rig).first(), Some(&(0..1, 2)));
}

#[test]
fn no_cursor_skips_any_record_of_a_failed_event() {
    let (mut rig, _session) = delivered();
    append(&mut rig, "s", 2);
    fail(&mut rig, 1, "s", 0..5, 1);
    fail(&mut rig, 1, "s", 0..1, 2);
    assert_eq!([7, 2, 1, 7, 5, 7].map(|end| is_refused(&mut rig, end)), [true, true, false, true, false, false]);
}

#[test]
fn other_streams_continue_and_another_member_cannot_fail_a_held_stream() {
    let (mut rig, mut session) = delivered();
    fail(&mut rig, 2, "s", 0..5, 1);
    assert_eq!(failure(&mut rig), None);
    fail(&mut rig, 1, "s", 0..5, 1);
    append(&mut rig, "other", 3);
    assert_eq!(session.receive_all(&mut rig), [(0..3, 1)]);
}

#[test]
fn a_seek_ends_a_failure_and_its_delay() {
    let (mut rig, mut session) = delivered();
    fail(&mut rig, 1, "s", 0..5, 9);
    let targets = vec![StreamPosition::new(row(&rig, "s").id, 1)];
    rig.request(op(ConsumerAction::Seek(CONSUMER, SeekPage { claim: 1, targets, if_position: None })));
    assert_eq!((session.receive_all(&mut rig), failure(&mut rig)), (vec![(1..5, 1)], None));
}

#[test]
fn an_event_that_is_not_committed_in_time_fails_but_a_late_commit_counts() {
    let (mut rig, mut session) = delivered();
    assert!((63..=65).contains(&session.wait_for_turn(&mut rig)));
    assert_eq!(session.receive_all(&mut rig), [(0..5, 2)]);
    session.wait_for_turn(&mut rig);
    assert_eq!(failure(&mut rig).map(|it| (it.cause, it.attempts)), Some((FailureCause::TimedOut, 2)));
    commit(&mut rig, "s", 5);
    assert_eq!((failure(&mut rig), lag(&mut rig)), (None, (0, 0)));
}

#[test]
fn a_long_job_keeps_its_stream_during_a_handover_until_it_is_no_longer_extended() {
    let (mut rig, _holder, joiner) = during_handover();
    let long_jobs = vec![StreamPosition::new(row(&rig, "s0").id, 2)];
    for _ in 0..4 {
        let extension = Extension { long_jobs: long_jobs.clone(), ..Extension::default() };
        Waiting::start(&mut rig, TurnPoll { extension, ..poll_of(1, 1, &[]) });
        rig.advance_time(40_000);
    }
    assert!(joiner.turns(&mut rig).is_empty());
    rig.advance_time(30_000);
    assert_eq!(joiner.turns(&mut rig), ["s0@0"]);
}

#[test]
fn a_stopping_member_keeps_only_the_streams_of_its_long_jobs_and_raises_no_attempt() {
    let (mut rig, mut session) = delivered();
    append(&mut rig, "waiting", 2);
    session.receive_all(&mut rig);
    let long_jobs = vec![StreamPosition::new(row(&rig, "s").id, 1)];
    let extension = Extension { long_jobs, covers_all: false, availability: Availability::Stopping };
    Waiting::start(&mut rig, TurnPoll { extension, ..poll_of(1, 2, &[]) });
    let mut other = Session::join(&mut rig, 2);
    other.wait_for_turn(&mut rig);
    assert_eq!(other.receive_all(&mut rig), [(0..2, 1)]);
    rig.advance_time(20_000);
    assert!(other.receive_all(&mut rig).is_empty());
    commit(&mut rig, "s", 1);
    other.wait_for_turn(&mut rig);
    assert_eq!(other.receive_all(&mut rig), [(1..5, 1)]);
}

#[test]
fn a_trim_of_the_failed_record_ends_its_delay() {
    let (mut rig, mut session) = delivered();
    fail(&mut rig, 1, "s", 0..1, 9);
    appended(rig.request(Op::Append(append_op("s", command("trim", &1u64.to_be_bytes())))));
    assert_eq!(session.receive(&mut rig).map(|(_, retry)| retry.failures_count), Some(0));
}

#[test]
fn a_leader_that_knows_no_holds_learns_those_of_long_jobs() {
    let mut rig = with_consumer();
    append(&mut rig, "s0", 2);
    [1, JOINER].into_iter().for_each(|member| drop(rig.request(attach(member))));
    let extension = Extension { long_jobs: vec![StreamPosition::new(row(&rig, "s0").id, 1)], ..Extension::default() };
    Waiting::start(&mut rig, TurnPoll { extension, turns_max: 0, ..poll_of(1, 0, &[]) });
    let joiner = Waiting::start(&mut rig, poll_of(JOINER, 0, &[]));
    assert!(joiner.turns(&mut rig).is_empty());
    commit(&mut rig, "s0", 1);
    assert_eq!(joiner.turns(&mut rig), ["s0@1"]);
}

#[test]
fn a_stream_that_keeps_killing_members_is_probed_and_then_delayed() {
    let (mut rig, session) = delivered();
    let mut session = session.crash(&mut rig);
    assert_eq!((session.receive_all(&mut rig), failure(&mut rig)), (vec![(0..5, 2)], None));
    let mut session = session.crash(&mut rig);
    let probe = Retry {
        attempts_count: 2,
        failures_count: 0,
        single_below: Some(u64::MAX),
        probe: Some(ProbeKind::Staggered),
        cause: Some(RetryCause::MemberLost),
    };
    assert_eq!([(); 2].map(|()| session.receive(&mut rig)), [Some((0..1, probe)), None]);
    commit(&mut rig, "s", 1);
    assert_eq!(session.receive(&mut rig), Some((1..5, Retry { probe: probe.probe, ..Retry::default() })));
    let mut session = session.crash(&mut rig);
    assert_eq!(failure(&mut rig).map(|it| it.cause), Some(FailureCause::MemberLost));
    assert!((29..=31).contains(&session.wait_for_turn(&mut rig)));
    let exclusive = Retry { attempts_count: 1, probe: Some(ProbeKind::Exclusive), ..probe };
    assert_eq!([(); 2].map(|()| session.receive(&mut rig)), [Some((1..2, exclusive)), None]);
    let mut session = session.crash(&mut rig);
    session.wait_for_turn(&mut rig);
    let guilty = Retry { attempts_count: 2, failures_count: 1, cause: Some(RetryCause::Crashed), ..exclusive };
    assert_eq!(session.receive(&mut rig), Some((1..2, guilty)));
}

#[test]
fn a_retry_has_its_cause() {
    let (mut rig, mut session) = delivered();
    fail(&mut rig, 1, "s", 0..5, 1);
    session.wait_for_turn(&mut rig);
    assert_eq!(session.receive(&mut rig).map(|(_, retry)| retry.cause), Some(Some(RetryCause::Reported)));
}

#[test]
fn a_retry_waits_a_little_for_the_cursor_before_the_failed_event() {
    for (is_committed, wait_ms, first) in [(true, 0, 2..3), (false, 600, 0..1)] {
        let (mut rig, mut session) = delivered();
        fail(&mut rig, 1, "s", 2..5, 1);
        rig.advance_time(1_500);
        assert!(session.receive_all(&mut rig).is_empty());
        if is_committed {
            commit(&mut rig, "s", 2);
        }
        rig.advance_time(200 + wait_ms);
        assert_eq!(session.receive(&mut rig).map(|(range, _)| range), Some(first));
    }
}

/// Makes member 1 busy with the first record of `s`. It has received `received` turns.
fn announce_busy(rig: &mut Rig, received: u64) -> Waiting {
    let long_jobs = vec![StreamPosition::new(row(rig, "s").id, 1)];
    let extension = Extension { long_jobs, covers_all: true, availability: Availability::Busy };
    Waiting::start(rig, TurnPoll { extension, ..poll_of(1, received, &[]) })
}

/// Returns the event of member 1 that has this offset.
fn give_back(rig: &mut Rig, name: &str, event: Range<u64>, offset: u64) {
    let end = StreamPosition::new(row(rig, name).id, event.end);
    let events = vec![ReturnedEvent { end, start_seq_num: event.start, term: 1, session: 0, offset }];
    rig.request(op(ConsumerAction::Return { member: session(1).key, events }));
}

#[test]
fn a_repeated_return_does_not_take_the_stream_from_its_member_again() {
    let (mut rig, mut session) = delivered();
    give_back(&mut rig, "s", 0..5, 5);
    assert_eq!(session.receive_all(&mut rig), [(0..5, 1)]);
    give_back(&mut rig, "s", 0..5, 5);
    assert!(session.receive_all(&mut rig).is_empty());
}

#[test]
fn a_busy_member_keeps_its_streams_until_it_returns_them_and_that_raises_no_attempt() {
    let (mut rig, mut session) = delivered();
    append(&mut rig, "waiting", 3);
    session.receive_all(&mut rig);
    announce_busy(&mut rig, 2);
    let mut other = Session::join(&mut rig, 2);
    (0..20).for_each(|number| append(&mut rig, &format!("new{number}"), 1));
    assert_eq!(other.receive_all(&mut rig), vec![(0..1, 1); 20]);
    give_back(&mut rig, "waiting", 1..3, 8);
    assert!(other.receive_all(&mut rig).is_empty(), "the first record is handled, but not committed yet");
    commit(&mut rig, "waiting", 1);
    assert_eq!((other.receive_all(&mut rig), failure(&mut rig)), (vec![(1..3, 1)], None));
}

#[test]
fn a_busy_member_loses_the_streams_that_it_has_received_in_an_earlier_session() {
    let (mut rig, mut session) = delivered();
    append(&mut rig, "waiting", 3);
    session.receive_all(&mut rig);
    let mut other = Session::join(&mut rig, 2);
    rig.request(op(ConsumerAction::Attach(AttachmentId(99), MemberSession { session: 1, ..super::session(1) })));
    let long_jobs = vec![StreamPosition::new(row(&rig, "s").id, 1)];
    let extension = Extension { long_jobs, covers_all: true, availability: Availability::Busy };
    Waiting::start(&mut rig, TurnPoll { extension, attachment: AttachmentId(99), ..poll_of(1, 0, &[]) });
    assert!((3..=5).contains(&other.wait_for_turn(&mut rig)));
    assert_eq!(other.receive_all(&mut rig), [(0..3, 1)]);
}

#[test]
fn a_busy_member_gets_streams_while_no_member_is_ready() {
    let (mut rig, _session) = delivered();
    let busy = announce_busy(&mut rig, 1);
    append(&mut rig, "new", 1);
    assert_eq!(busy.turns(&mut rig), ["new@0"]);
}

#[test]
fn a_member_that_does_not_repeat_that_it_is_busy_gets_streams_again() {
    let (mut rig, _session) = delivered();
    let busy = announce_busy(&mut rig, 1);
    rig.request(attach(2));
    Waiting::start(&mut rig, TurnPoll { turns_max: 0, ..poll_of(2, 0, &[]) });
    create_streams(&mut rig, 20);
    assert!(busy.turns(&mut rig).is_empty());
    rig.advance_time(12_000);
    assert!(!busy.turns(&mut rig).is_empty());
}

#[test]
fn an_unreadable_stream_is_retried_without_raising_its_attempt() {
    let mut rig = with_consumer();
    append(&mut rig, "s", 5);
    let mut session = Session::join(&mut rig, 1);
    session.end_turn(&mut rig, |_| TurnEnd::Unreadable(FailureReason::new("no bucket")));
    assert_eq!(failure(&mut rig).map(|it| (it.cause, it.attempts)), Some((FailureCause::Unreadable, 0)));
    assert!(session.receive_all(&mut rig).is_empty());
    rig.advance_time(2_000);
    assert_eq!((session.receive_all(&mut rig), failure(&mut rig)), (vec![(0..5, 1)], None));
}
