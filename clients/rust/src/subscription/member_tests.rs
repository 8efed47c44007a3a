//! Tests of a member's reports, failures and jobs.

use std::ops::Range;
use std::time::Duration;

use super::*;
use crate::proto::{EventFailure, subscribe_response};
use crate::subscription::RetryCause;
use crate::subscription::repeats::HANDLED_STREAMS_MAX;
use crate::subscription::test_events::{batch, cursors, deliver, failures, finished, heartbeat, joined, report};

fn with_delivery(mut response: SubscribeResponse, change: impl FnOnce(&mut Delivery)) -> SubscribeResponse {
    change(response.delivery.as_mut().unwrap());
    response
}

fn at_position(stream_id: u64, seq_nums: Range<u64>) -> SubscribeResponse {
    with_delivery(batch(stream_id, seq_nums), |delivery| delivery.at_position = true)
}

fn after_seek(stream_id: u64, seq_nums: Range<u64>) -> SubscribeResponse {
    with_delivery(at_position(stream_id, seq_nums), |delivery| delivery.generation = 1)
}

fn retry() -> Retry {
    Retry::new("failed", None)
}

fn failed_cursors(member: &Member) -> Vec<String> {
    failures(member).iter().map(|failure| String::from_utf8_lossy(&failure.cursor).into_owned()).collect()
}

fn commit(member: &mut Member) {
    for chunk in member.pending().chunks() {
        member.record_committed(&chunk);
    }
}

/// Returns a member of `run` that has queued these responses.
fn with_jobs(responses: impl IntoIterator<Item = SubscribeResponse>) -> Member {
    let mut member = joined(Some(Jobs::new(1)));
    for response in responses {
        assert!(deliver(&mut member, response).is_none());
    }
    member
}

fn start(member: &mut Member) -> Option<Receipt> {
    member.start_job(Instant::now()).map(|job| job.receipt)
}

fn after_secs(secs: u64) -> Instant {
    Instant::now() + Duration::from_secs(secs)
}

fn long_job_weights(member: &Member) -> Vec<u64> {
    report(member).long_jobs.iter().map(|job| job.weight).collect()
}

#[test]
fn event_is_finished_once_by_an_ack_a_failure_or_the_request_for_the_next() {
    let mut member = joined(None);
    let first = deliver(&mut member, batch(1, 0..1)).unwrap();
    assert_eq!(finished(&member), 0);
    let second = deliver(&mut member, batch(2, 0..2)).unwrap();
    member.ack(&first);
    assert_eq!(finished(&member), 1);
    member.ack(&second);
    member.ack(&second);
    assert_eq!(finished(&member), 3);
    let third = deliver(&mut member, batch(3, 0..4)).unwrap();
    member.fail(&third, retry());
    assert_eq!(finished(&member), 7);
    assert!(deliver(&mut member, SubscribeResponse { event: None, ..batch(4, 0..8) }).is_none());
    assert_eq!(finished(&member), 15);
}

#[test]
fn report_is_due_when_finished_has_grown_by_the_latest_report_after() {
    let mut member = joined(None);
    deliver(&mut member, batch(1, 0..9));
    deliver(&mut member, batch(1, 9..10));
    assert!(!member.is_report_due());
    member.finish_current();
    assert!(member.is_report_due());
    let message = member.take_report().unwrap().message;
    assert_eq!(message.report, Some(MemberReport { session_id: 1, finished: 10, ..Default::default() }));
    assert!(!member.is_report_due());
    deliver(&mut member, with_delivery(batch(1, 10..11), |delivery| delivery.report_after = 1));
    member.finish_current();
    assert!(member.is_report_due());
}

#[test]
fn commit_is_due_after_commit_now_and_after_a_failure() {
    let mut member = joined(None);
    let ordinary = deliver(&mut member, batch(1, 0..1)).unwrap();
    member.ack(&ordinary);
    let suspect = deliver(&mut member, with_delivery(batch(2, 0..1), |delivery| delivery.commit_now = true)).unwrap();
    assert!(!member.take_commit_due());
    member.ack(&suspect);
    assert!(member.take_commit_due());
    let bad = deliver(&mut member, batch(3, 0..1)).unwrap();
    assert!(!member.take_commit_due());
    member.fail(&bad, retry());
    assert!(member.take_commit_due());
}

#[test]
fn failure_drops_the_stream_until_it_restarts_at_its_position() {
    let mut member = joined(None);
    let good = deliver(&mut member, at_position(1, 0..1)).unwrap();
    let bad = deliver(&mut member, batch(1, 1..2)).unwrap();
    let later = deliver(&mut member, batch(1, 2..3)).unwrap();
    member.ack(&good);
    member.fail(&bad, retry());
    member.fail(&later, retry());
    member.ack(&later);
    assert_eq!(cursors(&member), ["1:1"]);
    assert_eq!(failed_cursors(&member), ["1:2"]);
    commit(&mut member);
    assert!(deliver(&mut member, batch(1, 3..5)).is_none());
    assert_eq!(finished(&member), 5);
    assert!(deliver(&mut member, batch(2, 0..1)).is_some());

    let repeated = deliver(&mut member, at_position(1, 1..2)).unwrap();
    member.prune();
    member.ack(&later);
    assert!(member.pending().is_empty());
    member.ack(&repeated);
    assert_eq!(cursors(&member), ["1:2"]);
}

#[test]
fn failure_withdraws_the_pending_ack_and_failure_of_a_later_event() {
    let mut member = joined(None);
    let [first, second, third] = [0, 1, 2].map(|start| deliver(&mut member, batch(1, start..start + 1)).unwrap());
    member.prune();
    member.ack(&second);
    member.fail(&third, retry());
    member.fail(&first, retry());
    assert!(cursors(&member).is_empty());
    assert_eq!(failed_cursors(&member), ["1:1"]);
}

#[test]
fn failure_whose_report_is_lost_survives_a_reconnection_until_the_stream_restarts() {
    let mut member = joined(None);
    let bad = deliver(&mut member, at_position(1, 0..1)).unwrap();
    member.fail(&bad, retry());
    drop(bad);
    member.prune();
    member.start_session(heartbeat("first", 2));
    assert!(member.failed_streams.is_empty());
    assert_eq!(failed_cursors(&member), ["1:1"]);
    assert!(deliver(&mut member, at_position(1, 0..1)).is_some());
    assert!(member.pending().is_empty());
}

#[test]
fn response_to_an_old_commit_does_not_remove_a_newer_failure() {
    let mut member = joined(None);
    let first = deliver(&mut member, at_position(1, 0..2)).unwrap();
    member.fail(&first, retry());
    let in_flight = member.pending().chunks();
    let second = deliver(&mut member, at_position(1, 0..1)).unwrap();
    member.fail(&second, retry());
    member.record_committed(&in_flight[0]);
    assert_eq!(failed_cursors(&member), ["1:1"]);
}

#[test]
fn rejected_failure_ends_the_session_but_a_rejected_cursor_does_not() {
    let mut member = joined(None);
    let good = deliver(&mut member, batch(1, 0..1)).unwrap();
    let bad = deliver(&mut member, batch(1, 1..2)).unwrap();
    member.ack(&good);
    member.fail(&bad, retry());
    let chunks = member.pending().chunks();
    member.record_invalid(&chunks[0]);
    assert!(!member.is_session_over());
    member.record_invalid(&chunks[1]);
    assert!(member.is_session_over() && member.pending().is_empty());
}

#[test]
fn member_whose_id_is_refused_commits_only_cursors_of_its_old_events() {
    let mut member = joined(None);
    let [good, bad, late] = [1, 2, 3].map(|stream_id| deliver(&mut member, batch(stream_id, 0..1)).unwrap());
    member.ack(&good);
    member.fail(&bad, retry());
    member.forget_id("first");
    assert!(member.is_session_over() && member.take_report().is_none());
    let message = member.request(&member.pending().chunks()[0]).message;
    assert_eq!(message, CommitRequest { cursors: vec!["1:1".into()], ..CommitRequest::default() });
    member.start_session(heartbeat("second", 2));
    member.fail(&late, retry());
    member.forget_id("first");
    assert!(failures(&member).is_empty() && !member.is_session_over());
}

#[test]
fn only_the_expiry_of_the_current_session_drops_its_events() {
    let mut member = with_jobs([]);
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
fn chains_are_freed_with_their_events() {
    let mut member = joined(None);
    let kept = deliver(&mut member, batch(1, 0..1)).unwrap();
    deliver(&mut member, batch(2, 0..1));
    member.finish_current();
    member.prune();
    assert_eq!(member.chains.keys().copied().collect::<Vec<_>>(), [kept.stream_id]);
}

#[test]
fn jobs_start_in_order_of_arrival_and_one_per_stream() {
    let mut member = with_jobs([batch(2, 0..1), batch(2, 1..2), batch(1, 0..1), batch(3, 0..1)]);
    let first = start(&mut member).unwrap();
    assert_eq!(first.cursor, "2:1");
    assert_eq!(start(&mut member).unwrap().cursor, "1:1");
    member.end_job(&first, Ok(()));
    assert_eq!(start(&mut member).unwrap().cursor, "2:2");
    assert_eq!(start(&mut member).unwrap().cursor, "3:1");
    assert!(start(&mut member).is_none());
}

#[test]
fn failed_job_drops_and_finishes_the_queue_of_its_stream() {
    let mut member = with_jobs([at_position(1, 0..1), batch(1, 1..3), batch(2, 0..1)]);
    let bad = start(&mut member).unwrap();
    member.end_job(&bad, Err(retry()));
    deliver(&mut member, batch(1, 3..7));
    assert_eq!(finished(&member), 7);
    assert_eq!(start(&mut member).unwrap().cursor, "2:1");
    assert!(start(&mut member).is_none() && cursors(&member).is_empty());
}

#[test]
fn event_at_the_position_replaces_the_queue_of_its_stream() {
    let mut member = with_jobs([batch(1, 0..2), batch(1, 2..4), after_seek(1, 9..10)]);
    assert_eq!(finished(&member), 4);
    assert_eq!(start(&mut member).unwrap().cursor, "1:10");
    assert!(!member.has_work());
}

#[test]
fn job_continues_across_a_reconnection_and_is_not_repeated() {
    let mut member = with_jobs([at_position(1, 0..4), batch(2, 0..1)]);
    let running = start(&mut member).unwrap();
    member.start_session(heartbeat("first", 2));
    for response in [at_position(1, 0..2), batch(1, 2..4), batch(1, 4..5)] {
        deliver(&mut member, response);
    }
    assert!(start(&mut member).is_none());
    member.end_job(&running, Ok(()));
    assert_eq!(finished(&member), 4);
    assert_eq!(cursors(&member), ["1:4", "1:4"]);
    assert_eq!(start(&mut member).unwrap().cursor, "1:5");
}

#[test]
fn records_are_handled_again_after_a_seek_or_a_restore() {
    for (member_id, response) in [("first", after_seek(1, 0..1)), ("restored", at_position(1, 0..1))] {
        let mut member = with_jobs([at_position(1, 0..4)]);
        let running = start(&mut member).unwrap();
        member.start_session(heartbeat(member_id, 2));
        deliver(&mut member, response);
        member.end_job(&running, Ok(()));
        assert_eq!(start(&mut member).unwrap().cursor, "1:1");
    }
}

#[test]
fn job_that_fails_after_a_seek_keeps_the_new_events() {
    let mut member = with_jobs([at_position(1, 0..1), batch(1, 1..2)]);
    let running = start(&mut member).unwrap();
    deliver(&mut member, after_seek(1, 9..10));
    member.end_job(&running, Err(retry()));
    deliver(&mut member, batch(1, 10..11));
    for cursor in ["1:10", "1:11"] {
        let job = start(&mut member).unwrap();
        member.end_job(&job, Ok(()));
        assert_eq!(cursors(&member), [cursor]);
    }
}

#[test]
fn long_job_is_reported_with_the_unfinished_weight_of_its_stream_in_the_current_session() {
    let mut member = with_jobs([batch(1, 0..2), batch(1, 2..5)]);
    let now = Instant::now();
    let running = member.start_job(now).unwrap().receipt;
    member.tick(now + Duration::from_millis(999));
    assert!(long_job_weights(&member).is_empty());
    member.tick(now + Duration::from_secs(1));
    assert!(member.is_report_due());
    assert_eq!(long_job_weights(&member), [5]);
    member.take_report();
    member.tick(now + Duration::from_secs(2));
    assert!(!member.is_report_due());

    member.start_session(heartbeat("first", 2));
    assert!(member.is_report_due());
    assert_eq!(long_job_weights(&member), [0]);
    deliver(&mut member, at_position(1, 0..1));
    assert_eq!(long_job_weights(&member), [1]);
    member.end_job(&running, Ok(()));
    assert!(long_job_weights(&member).is_empty());
}

#[test]
fn session_is_replaced_if_a_large_queue_has_waited_for_ten_seconds() {
    let mut small = with_jobs([batch(1, 0..5)]);
    small.tick(after_secs(3600));
    assert!(!small.is_session_over());

    let now = Instant::now();
    let mut large = with_jobs([batch(1, 0..6)]);
    large.tick(now + Duration::from_secs(10));
    assert!(!large.is_session_over());
    large.tick(after_secs(11));
    assert!(large.is_session_over() && !large.has_work());
}

#[test]
fn queue_behind_a_long_job_counts_only_when_that_job_has_ended() {
    let mut member = with_jobs([batch(1, 0..1), batch(1, 1..9)]);
    let running = member.jobs.as_mut().unwrap().start(Instant::now()).unwrap().receipt;
    member.tick(after_secs(11));
    assert!(!member.is_session_over());
    member.end_job(&running, Ok(()));
    assert!(member.start_job(after_secs(11)).is_none() && member.is_session_over());
    assert_eq!(cursors(&member), ["1:1"]);
}

#[test]
fn stopping_member_starts_no_job_and_keeps_its_session_and_window() {
    let mut member = with_jobs([batch(1, 0..9)]);
    member.stop();
    member.tick(after_secs(11));
    assert!(start(&mut member).is_none() && !member.is_session_over());
    assert_eq!(finished(&member), 0);
}

/// Runs the queued jobs successfully, and returns their cursors.
fn handle_all(member: &mut Member) -> Vec<String> {
    let mut handled = Vec::new();
    while let Some(receipt) = start(member) {
        handled.push(String::from_utf8_lossy(&receipt.cursor).into_owned());
        member.end_job(&receipt, Ok(()));
    }
    handled
}

fn returnable(response: SubscribeResponse) -> SubscribeResponse {
    with_delivery(response, |delivery| delivery.may_return = true)
}

fn is_busy_at(member: &mut Member, now: Instant) -> bool {
    member.tick(now);
    member.take_report().unwrap().message.report.unwrap().busy
}

#[test]
fn repeat_that_arrives_later_is_committed_without_a_handler_task() {
    let mut member = with_jobs([batch(1, 0..4)]);
    handle_all(&mut member);
    commit(&mut member);
    member.start_session(heartbeat("first", 2));
    deliver(&mut member, at_position(1, 0..2));
    deliver(&mut member, batch(1, 2..4));
    assert_eq!(cursors(&member), ["1:4"]);
    assert_eq!(finished(&member), 4);
    assert!(!member.has_work());
}

#[test]
fn later_event_is_handled_unless_it_is_covered_wholly() {
    let mut newer = at_position(1, 5..6);
    let Some(subscribe_response::Event::Batch(content)) = &mut newer.event else { unreachable!() };
    content.records[0].timestamp = 1;
    let cases = [
        ("first", after_seek(1, 5..6)),
        ("first", at_position(1, 5..7)),
        ("first", at_position(1, 4..6)),
        ("first", at_position(2, 5..6)),
        ("first", newer),
        ("second", at_position(1, 5..6)),
    ];
    for (member_id, response) in cases {
        let mut member = with_jobs([batch(1, 5..6)]);
        handle_all(&mut member);
        member.start_session(heartbeat(member_id, 2));
        deliver(&mut member, response);
        assert_eq!(handle_all(&mut member).len(), 1);
    }
}

#[test]
fn success_runs_again_after_an_earlier_event_has_run_again() {
    let mut member = with_jobs([batch(1, 1..2)]);
    handle_all(&mut member);
    deliver(&mut member, at_position(1, 0..1));
    deliver(&mut member, batch(1, 1..2));
    assert_eq!(handle_all(&mut member), ["1:1", "1:2"]);
}

#[test]
fn success_is_remembered_although_later_events_have_run() {
    let mut member = with_jobs([]);
    for expected_count in [3, 0] {
        for response in [at_position(1, 0..1), batch(1, 1..2), batch(1, 2..3)] {
            deliver(&mut member, response);
        }
        assert_eq!(handle_all(&mut member).len(), expected_count);
    }
}

#[test]
fn oldest_of_too_many_successes_is_forgotten() {
    let count = HANDLED_STREAMS_MAX as u64;
    let mut member = with_jobs([]);
    for response in (0..count).map(|stream_id| batch(stream_id, 0..1)).chain([batch(0, 1..2), batch(count, 0..1)]) {
        deliver(&mut member, response);
        handle_all(&mut member);
    }
    for response in [at_position(0, 1..2), at_position(1, 0..1), at_position(2, 0..1)] {
        deliver(&mut member, response);
    }
    assert_eq!(handle_all(&mut member), ["1:1"]);
}

#[test]
fn busy_member_returns_waiting_streams_and_takes_them_again() {
    let now = Instant::now();
    let after_ms = |ms| now + Duration::from_millis(ms);
    let mut member = with_jobs([]);
    for response in [batch(1, 0..1), batch(1, 1..2), batch(2, 0..1), batch(2, 1..2)] {
        member.receive(returnable(response), now);
    }
    let running = member.start_job(now).unwrap().receipt;
    assert!(!is_busy_at(&mut member, after_ms(999)));
    assert!(is_busy_at(&mut member, after_ms(1000)) && !member.take_commit_due());
    assert!(is_busy_at(&mut member, after_ms(2000)) && member.take_commit_due());
    member.receive(returnable(batch(2, 2..3)), now);
    assert_eq!(failures(&member), [EventFailure { cursor: "2:1".into(), unstarted: true, ..Default::default() }]);
    assert_eq!(finished(&member), 3);

    member.receive(returnable(at_position(2, 0..1)), after_ms(2000));
    assert!(is_busy_at(&mut member, after_ms(3000)) && !member.is_report_due());
    member.end_job(&running, Ok(()));
    assert!(member.is_report_due() && !report(&member).busy);
    assert_eq!(failures(&member), [EventFailure { cursor: "1:2".into(), unstarted: true, ..Default::default() }]);
    assert_eq!(handle_all(&mut member), ["2:1"]);
}

#[test]
fn member_that_is_not_busy_returns_nothing() {
    let changes: [fn(&mut Member); 4] = [
        |member| drop(deliver(member, batch(3, 0..1))),
        |member| _ = member.jobs.as_mut().unwrap().end(1),
        Member::stop,
        |member| member.start_session(heartbeat("first", 2)),
    ];
    for change in changes {
        let mut member = with_jobs([batch(1, 0..1), batch(2, 0..1)].map(returnable));
        start(&mut member);
        change(&mut member);
        assert!(!is_busy_at(&mut member, after_secs(5)) && member.pending().is_empty());
    }
}

#[test]
fn session_is_replaced_if_too_many_streams_have_failed() {
    let mut member = with_jobs([]);
    for stream_id in 0..=FAILED_STREAMS_MAX as u64 {
        assert!(!member.is_session_over());
        deliver(&mut member, batch(stream_id, 0..1));
        let receipt = start(&mut member).unwrap();
        member.end_job(&receipt, Err(retry()));
        member.tick(Instant::now());
    }
    assert!(member.is_session_over() && member.failed_streams.is_empty());
}

#[test]
fn event_has_any_retry_cause() {
    let cases = [("", None), ("member_lost", Some(RetryCause::MemberLost)), ("future", Some(RetryCause::Unknown))];
    for (name, expected) in cases {
        let response = with_delivery(batch(1, 0..1), |delivery| delivery.retry_cause = name.to_owned());
        assert_eq!(joined(None).receive(response, Instant::now()).unwrap().retry_cause, expected);
    }
}
