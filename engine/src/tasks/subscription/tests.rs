//! Tests of the subscription session, with hand-written replies from its groups.

mod members;
mod sweeps;

use bytes::Bytes;
use model::consumer::{ConsumerId, ConsumerKey, ConsumerStart, MemberId, StreamPosition};
use model::lineage::RESTORE_TERM_STEP;
use model::{Position, StreamName};

use super::attachment::REPORT_WAIT_US;
use super::*;
use crate::event::{ConsumerAction, ConsumerReply, MemberKey, Op, ReadBatch, TurnProgress, WholeFrames};

const FIRST: GroupId = GroupId(1);
const SECOND: GroupId = GroupId(2);
const TAIL: Position = Position { seq_num: 100, timestamp: 0 };
const SECOND_US: u64 = 1_000_000;

struct Session {
    subscription: Subscription,
    now_us: u64,
}

impl Session {
    fn new(source: SubscriptionSource, groups: &[GroupId]) -> Self {
        let basin = BasinName::try_from("my-basin").unwrap();
        let config = SubscriptionConfig {
            basin_id: BasinId(1),
            basin,
            source,
            includes_commands: false,
            event_records_max: None,
            first_id: 7,
        };
        Self { subscription: Subscription::new(0, config, groups), now_us: 0 }
    }

    /// Returns a member's session whose first window has room for a thousand turns.
    fn named(groups: &[GroupId]) -> Self {
        Self::with_concurrency(groups, 1000)
    }

    fn with_concurrency(groups: &[GroupId], concurrency: u32) -> Self {
        let consumer = ConsumerKey { basin: BasinId(1), id: ConsumerId(1) };
        let key = MemberKey { consumer, id: MemberId(1) };
        let member = MemberSession { key, session: 1, name: "".into(), home: None, commit_timeout_s: 300, concurrency };
        Self::new(SubscriptionSource::Named(member), groups)
    }

    fn unnamed(groups: &[GroupId]) -> Self {
        Self::new(SubscriptionSource::Unnamed(NamePrefix::empty()), groups)
    }

    fn requests(&mut self) -> Vec<Request> {
        std::iter::from_fn(|| self.subscription.next_request(self.now_us)).collect()
    }

    fn only_request(&mut self) -> Request {
        let mut requests = self.requests();
        assert_eq!(requests.len(), 1, "{requests:?}");
        requests.remove(0)
    }

    /// Returns the poll that follows a grant if no read ends.
    fn delayed_poll(&mut self) -> Request {
        self.now_us += REPORT_WAIT_US;
        self.only_request()
    }

    fn reply(&mut self, request: &Request, reply: Reply) {
        self.subscription.on_reply(self.now_us, request.id, reply);
    }

    fn wait_for_deadline(&mut self) {
        self.now_us = self.subscription.deadline_us().expect("a deadline");
    }

    /// Accepts all attachments, and returns the first poll of each group.
    fn start(&mut self) -> Vec<Request> {
        while !self.subscription.has_started() {
            for request in self.requests() {
                self.reply(&request, Reply::Done);
            }
        }
        self.requests()
    }

    fn reads(&mut self) -> Vec<TurnRead> {
        let mut next = || Lane::ALL.into_iter().find_map(|lane| self.subscription.next_read(self.now_us, lane));
        std::iter::from_fn(&mut next).collect()
    }

    /// Returns a started session with one group, and the read of its first turn. A further poll is waiting.
    fn reading(mut self) -> (Self, TurnRead, Request) {
        let poll = self.start().remove(0);
        self.reply(&poll, turns(0..1));
        let read = self.reads().remove(0);
        let poll = self.delayed_poll();
        (self, read, poll)
    }
}

/// Returns turns at sequence number 10, for the streams with the same numbers.
fn turns(numbers: std::ops::Range<u64>) -> Reply {
    turns_of_term(numbers, 1)
}

fn turns_of_term(numbers: std::ops::Range<u64>, term: u32) -> Reply {
    Reply::Consumer(ConsumerReply::Turns(numbers.map(|number| Turn { term, ..turn(number) }).collect()))
}

fn turn(number: u64) -> Turn {
    Turn {
        number,
        stream: StreamId(number),
        name: StreamName::try_from("s").unwrap(),
        seq_num: 10,
        tail_seq_num: 100,
        term: 1,
        generation: 0,
        uncommitted_count: 0,
        lane: Lane::Fast,
        retry: Retry::default(),
    }
}

fn not_leader() -> Reply {
    Reply::Failed(Unavailable::NotLeader.into())
}

fn action(request: &Request) -> &ConsumerAction {
    let Op::Consumer(consumer) = request.op.inner() else { panic!("{request:?}") };
    &consumer.action
}

fn poll_of(request: &Request) -> &TurnPoll {
    let ConsumerAction::Poll(poll) = action(request) else { panic!("{request:?}") };
    poll
}

/// Returns a reply that has one batch with one record for each of `seq_nums`.
fn records(seq_nums: &[u8], trim_point: u64, next_seq_num: u64) -> ReadReply {
    let batch = |seq_num: &u8| ReadBatch {
        runs: vec![Bytes::from(vec![0x0a, 8, 0x08, *seq_num, 0x10, 9, 0x22, 2, b'h', b'i'])],
        records_count: 1,
        metered_bytes: 10,
        last: Position { seq_num: u64::from(*seq_num), timestamp: 9 },
        arrived_s: 0,
    };
    ReadReply {
        stream: StreamId(0),
        cipher: None,
        batches: seq_nums.iter().map(batch).collect(),
        frames: WholeFrames::NONE,
        next_seq_num,
        tail: TAIL,
        trim_point,
        done: false,
        pinned_bytes: 0,
    }
}

/// Returns the kind and the cursor of each event of a read from sequence number 10.
fn cursors(reply: ReadReply) -> Vec<(&'static str, u64)> {
    let kind = |event: &Event| match event {
        Event::Batch(batch) if batch.runs.is_empty() => "empty",
        Event::Batch(_) => "records",
        Event::Trimmed(_) => "trimmed",
    };
    events_of(10, reply, false).iter().map(|event| (kind(event), event.next_seq_num())).collect()
}

#[test]
fn events_cover_every_sequence_number_of_a_read() {
    assert_eq!(cursors(records(&[10, 11], 0, 14)), [("records", 11), ("records", 14)]);
    assert_eq!(cursors(records(&[], 0, 12)), [("empty", 12)]);
    assert_eq!(cursors(records(&[30], 20, 31)), [("trimmed", 20), ("records", 31)]);
    assert_eq!(cursors(records(&[], 100, 100)), [("trimmed", 100)]);
    assert_eq!(cursors(records(&[], 20, 22)), [("trimmed", 20), ("empty", 22)]);
    assert!(cursors(records(&[], 0, 10)).is_empty());
}

#[test]
fn records_in_the_grace_period_are_not_reported_as_trimmed() {
    assert_eq!(cursors(records(&[10], 50, 11)), [("records", 11)]);
}

#[test]
fn command_records_are_counted_but_left_out_unless_they_are_requested() {
    let mut reply = records(&[10], 0, 13);
    let plain = reply.batches[0].runs[0].clone();
    let fence = [&[0x0a, 13, 0x08, 11, 0x10, 9, 0x1a, 7, 0x12, 5][..], b"fence"].concat();
    reply.batches[0].runs = vec![[&plain[..], &fence, &plain].concat().into(), fence.into()];
    let [Event::Batch(batch)] = &events_of(10, reply.clone(), false)[..] else { panic!("one batch") };
    assert_eq!((&batch.runs[..], batch.omitted_commands, batch.next_seq_num), (&[plain.clone(), plain][..], 2, 13));
    assert!(matches!(&events_of(10, reply.clone(), true)[..], [Event::Batch(it)] if it.runs == reply.batches[0].runs));
}

#[test]
fn a_lone_record_needs_one_poll_unless_its_read_is_slow() {
    let mut session = Session::named(&[FIRST]);
    let poll = session.start().remove(0);
    session.reply(&poll, turns(0..1));
    let read = session.reads().remove(0);
    assert!(session.requests().is_empty());
    session.subscription.on_read(0, &read, records(&[10], 0, 11));
    let poll = session.only_request();
    assert_eq!(poll_of(&poll).progress.len(), 1);

    session.now_us = 2 * REPORT_WAIT_US;
    session.reply(&poll, turns(1..2));
    assert!(session.requests().is_empty());
    session.wait_for_deadline();
    assert_eq!(session.now_us, 3 * REPORT_WAIT_US);
    assert!(poll_of(&session.only_request()).progress.is_empty());
}

#[test]
fn groups_alternate() {
    let mut session = Session::named(&[FIRST, SECOND]);
    let polls = session.start();
    session.reply(&polls[0], turns(0..4));
    session.reply(&polls[1], turns(0..2));
    let groups: Vec<_> = session.reads().iter().map(|read| read.target.group.0).collect();
    assert_eq!(groups, [1, 2, 1, 2, 1, 1]);
    assert_eq!(session.subscription.queued_count(), 0);
}

#[test]
fn group_whose_reads_hang_leaves_room_for_the_others() {
    let mut session = Session::named(&[FIRST]);
    let poll = session.start().remove(0);
    session.reply(&poll, turns(0..40));
    let reads = session.reads();
    assert_eq!(reads.len(), 32);
    session.subscription.on_read(0, &reads[0], records(&[10], 0, 11));
    assert_eq!(session.reads().len(), 1);
}

#[test]
fn session_without_reads_asks_for_no_more_turns_but_keeps_polling() {
    let mut session = Session::named(&[FIRST]);
    let poll = session.start().remove(0);
    session.reply(&poll, turns(0..u64::from(poll_of(&poll).turns_max)));
    assert_eq!(poll_of(&session.delayed_poll()).turns_max, 0);
}

#[test]
fn progress_is_repeated_until_a_poll_with_it_is_answered() {
    let (mut session, read, waiting) = Session::named(&[FIRST]).reading();
    session.subscription.on_read(0, &read, records(&[10], 0, 11));
    let progress = [TurnProgress { turn: 0, end: TurnEnd::At(11) }];
    let report = session.only_request();
    assert_eq!(poll_of(&report).progress, progress);
    session.reply(&report, not_leader());
    session.wait_for_deadline();
    let repeated = session.only_request();
    assert_eq!(poll_of(&repeated).progress, progress);
    session.reply(&waiting, turns(0..0));
    session.reply(&repeated, turns(1..2));
    let next = session.delayed_poll();
    assert_eq!((poll_of(&next).received, poll_of(&next).progress.len()), (2, 0));
}

#[test]
fn turn_that_two_polls_return_is_read_once() {
    let (mut session, read, waiting) = Session::named(&[FIRST]).reading();
    session.subscription.on_read(0, &read, records(&[10], 0, 11));
    let report = session.only_request();
    session.reply(&waiting, turns(1..2));
    session.reply(&report, turns(1..3));
    let streams: Vec<_> = session.reads().iter().map(|read| read.target.stream_id).collect();
    assert_eq!(streams, [Some(StreamId(1)), Some(StreamId(2))]);
}

#[test]
fn failed_read_ends_its_turn_according_to_the_failure_and_the_kind_of_session() {
    let deleted = Failure::from(Rejected::BasinNotFound(BasinName::try_from("my-basin").unwrap()));
    let corrupt = Failure::Corrupt(String::new());
    let no_bucket = Failure::from(Unavailable::TierUnreachable);
    let unreadable = |failure: &Failure| TurnEnd::Unreadable(FailureReason::new(&failure.to_string()));
    for (is_named, failure, is_reported, end) in [
        (true, &Failure::from(Unavailable::NotLeader), false, TurnEnd::At(10)),
        (true, &no_bucket, false, unreadable(&no_bucket)),
        (true, &corrupt, true, unreadable(&corrupt)),
        (true, &deleted, false, TurnEnd::Dropped),
        (false, &no_bucket, false, TurnEnd::At(10)),
        (false, &corrupt, true, TurnEnd::Dropped),
    ] {
        let session = if is_named { Session::named(&[FIRST]) } else { Session::unnamed(&[FIRST]) };
        let (mut session, read, _) = session.reading();
        assert_eq!(session.subscription.on_read_failed(0, &read, failure), is_reported);
        session.wait_for_deadline();
        assert_eq!(session.now_us > 0, end == TurnEnd::At(10));
        assert_eq!(poll_of(&session.only_request()).progress, [TurnProgress { turn: 0, end }]);
    }
}

#[test]
fn named_session_attaches_again_and_forgets_its_turns() {
    let (mut session, read, waiting) = Session::named(&[FIRST]).reading();
    session.reply(&waiting, Reply::Consumer(ConsumerReply::Detached));
    assert!(session.subscription.on_read(0, &read, records(&[10], 0, 11)).is_empty());
    assert!(session.requests().is_empty());
    session.wait_for_deadline();
    let attach = session.only_request();
    assert!(matches!(action(&attach), ConsumerAction::Attach(id, _) if *id != poll_of(&waiting).attachment));
    session.reply(&attach, Reply::Consumer(ConsumerReply::Expired(Expiry::Replaced)));
    assert_eq!(session.subscription.end(), Some(&SubscriptionEnd::Expired(Expiry::Replaced)));
}

#[test]
fn only_a_named_session_starts_without_one_of_its_groups() {
    let mut named = Session::named(&[FIRST]);
    let attach = named.only_request();
    named.reply(&attach, not_leader());
    assert!(named.subscription.has_started());

    let mut unnamed = Session::unnamed(&[FIRST]);
    let install = unnamed.only_request();
    unnamed.reply(&install, not_leader());
    unnamed.now_us = START_US_MAX;
    assert!(unnamed.requests().is_empty() && !unnamed.subscription.has_started());
    assert!(matches!(unnamed.subscription.end(), Some(SubscriptionEnd::Failed(_))));
}

#[test]
fn unnamed_session_commits_late_but_before_it_attaches_to_a_new_leader() {
    let delivered = [StreamPosition::new(StreamId(0), 11)];
    let commits =
        |it: &Request| matches!(action(it), ConsumerAction::Commit { positions, .. } if *positions == delivered);
    let (mut session, read, waiting) = Session::unnamed(&[FIRST]).reading();
    session.subscription.on_read(0, &read, records(&[10], 0, 11));
    assert!(!commits(&session.only_request()));
    assert_eq!(session.subscription.deadline_us(), Some(5 * SECOND_US));
    session.reply(&waiting, Reply::Consumer(ConsumerReply::Detached));
    for reply in [
        not_leader(),
        Reply::Consumer(ConsumerReply::Committed { deleted: Vec::new(), stale: Vec::new(), refused: Vec::new() }),
    ] {
        session.wait_for_deadline();
        let commit = session.only_request();
        assert!(commits(&commit));
        session.reply(&commit, reply);
    }
    assert!(matches!(action(&session.only_request()), ConsumerAction::Attach(..)));
    assert_eq!(session.subscription.uncommitted_count(), 0);
}

#[test]
fn unnamed_session_starts_at_the_earliest_records_of_a_class_that_was_unused() {
    let installation = |request: &Request| {
        let ConsumerAction::Install { consumer, start, .. } = action(request) else { panic!("{request:?}") };
        (*consumer, *start)
    };
    let mut session = Session::unnamed(&[GroupId::STANDARD]);
    let mut install = session.only_request();
    let (first, start) = installation(&install);
    assert_eq!(start, ConsumerStart::Now);
    for _ in 0..2 {
        session.reply(&install, Reply::Consumer(ConsumerReply::UnusedClass));
        assert!(session.subscription.has_started() && session.requests().is_empty());
        session.wait_for_deadline();
        install = session.only_request();
    }
    let (consumer, start) = installation(&install);
    assert_eq!(start, ConsumerStart::Earliest);
    assert_ne!(consumer, first, "a delayed first attempt must not create this consumer");
    session.reply(&install, Reply::Done);
    assert!(matches!(action(&session.only_request()), ConsumerAction::Attach(_, it) if it.key.consumer == consumer));
}

#[test]
fn unnamed_session_is_lost_with_its_consumer_after_a_recovery_or_with_a_new_group() {
    let (mut session, read, waiting) = Session::unnamed(&[FIRST]).reading();
    session.reply(&waiting, Reply::Consumer(ConsumerReply::Detached));
    assert!(session.subscription.on_read(0, &read, records(&[10], 0, 11)).is_empty());
    session.wait_for_deadline();
    let attach = session.only_request();
    session.reply(&attach, Reply::Consumer(ConsumerReply::NotInstalled));
    assert_eq!(session.subscription.end(), Some(&SubscriptionEnd::Lost));

    let (mut session, _, waiting) = Session::unnamed(&[FIRST]).reading();
    session.reply(&waiting, turns_of_term(1..2, u32::try_from(1 + RESTORE_TERM_STEP).unwrap()));
    assert_eq!(session.subscription.end(), Some(&SubscriptionEnd::Lost));

    let (mut session, ..) = Session::unnamed(&[FIRST]).reading();
    session.subscription.add_group(0, FIRST);
    assert_eq!(session.subscription.end(), None);
    session.subscription.add_group(0, SECOND);
    assert_eq!(session.subscription.end(), Some(&SubscriptionEnd::Lost));
}

#[test]
fn unnamed_session_is_lost_only_after_twenty_seconds_of_consecutive_failures() {
    let mut session = Session::unnamed(&[FIRST]);
    let poll = session.start().remove(0);
    session.reply(&poll, not_leader());
    session.wait_for_deadline();
    let mut polls = session.requests();
    session.reply(&polls.remove(0), turns(0..0));
    assert!(session.requests().is_empty());
    session.now_us = 60 * SECOND_US;
    while session.subscription.end().is_none() {
        polls.iter().for_each(|poll| session.reply(poll, not_leader()));
        session.wait_for_deadline();
        polls = session.requests();
    }
    assert_eq!(session.now_us / SECOND_US, 80);
    assert_eq!(session.subscription.end(), Some(&SubscriptionEnd::Lost));
}
