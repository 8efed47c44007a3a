//! Scripted lease tests. Each line of a script is a command, optionally followed by `->` and the expected result.
//!
//! `#1` stands for the first generation that a script sees, and each higher number for a higher generation.

use model::{Epoch, Failure, FeatureLevel, FencingToken, Rejected};

use super::{tier, writers};
use crate::event::{Event, LeaseInfo, LeaseRequest, Op, Reply};
use crate::shard::test_harness::{MemoryDisk, Rig, append_op, batch, command, target};
use crate::stream::checkpoint_row::round_trip_row;
use crate::stream::lease::{GenerationBound, Lease};

fn token(text: &str) -> FencingToken {
    FencingToken::try_from(text).expect("a token")
}

fn describe(reply: Reply) -> String {
    let info = |lease: LeaseInfo| {
        format!(
            "{} #{} for {} of {}",
            lease.holder.as_str(),
            lease.generation,
            lease.expires_in_ms,
            lease.duration.as_ms()
        )
    };
    match reply {
        Reply::Lease(None) => "free".into(),
        Reply::Lease(Some(lease)) => info(lease),
        Reply::LeaseAcquired(lease, token) => format!("{} as {}", info(lease), token.as_str()),
        Reply::LeaseHeld(lease) => format!("held by {}", info(lease)),
        Reply::LeaseLost => "lost".into(),
        Reply::Done => "done".into(),
        Reply::Appended(appended) => format!("at {}", appended.start.seq_num),
        Reply::Failed(Failure::Rejected(Rejected::FencingTokenMismatch(token))) => {
            format!("fenced by {:?}", token.as_str())
        }
        Reply::Failed(Failure::Rejected(Rejected::LeaseHeld(lease))) => format!("refused for {}", info(*lease)),
        Reply::Failed(failure) => failure.to_string(),
        other => panic!("{other:?}"),
    }
}

/// Replaces the generation in an outcome by its rank. `seen` has the earlier ones, which a new one must exceed.
#[track_caller]
fn rank(outcome: String, seen: &mut Vec<u64>) -> String {
    let Some((before, rest)) = outcome.split_once('#') else { return outcome };
    let (generation, after) = rest.split_once(' ').expect("the durations follow");
    let generation: u64 = generation.parse().expect("a number");
    if seen.last() != Some(&generation) {
        assert!(seen.last() < Some(&generation) && generation <= Epoch::VALUE_MAX, "{outcome} follows {seen:?}");
        seen.push(generation);
    }
    format!("{before}#{} {after}", seen.len())
}

/// Runs one command: `acquire|attempt HOLDER MS TOKEN`, `renew TOKEN [MS]`, `release|abandon TOKEN`, `look`,
/// `append [TOKEN]`, `fence TOKEN`, `pass MS`, `clock UNIX_MS`, `restart`, `rewind SKIPPED`, `delete` or `create`.
fn run_command(mut rig: Rig, line: &str) -> (Rig, String) {
    let words: Vec<&str> = line.split(' ').collect();
    let ms = |text: &str| text.parse::<u64>().expect("a number");
    let duration = |text: &str| ms(text).try_into().expect("a duration");
    let lease = |request| Op::Lease { target: target("s"), request };
    let op = match words[..] {
        ["acquire", holder, for_ms, given] => lease(LeaseRequest::Acquire {
            holder: holder.try_into().expect("a holder"),
            duration: duration(for_ms),
            token: token(given),
        }),
        ["attempt", holder, for_ms, given] => lease(LeaseRequest::Attempt {
            holder: holder.try_into().expect("a holder"),
            duration: duration(for_ms),
            token: token(given),
        }),
        ["abandon", given] => lease(LeaseRequest::Abandon { token: token(given) }),
        ["clock", wall_ms] => {
            rig.now.wall_ms = ms(wall_ms);
            return (rig, String::new());
        }
        ["renew", given] => lease(LeaseRequest::Renew { token: token(given), duration: None }),
        ["renew", given, for_ms] => {
            lease(LeaseRequest::Renew { token: token(given), duration: Some(duration(for_ms)) })
        }
        ["release", given] => lease(LeaseRequest::Release { token: token(given) }),
        ["look"] => lease(LeaseRequest::Inspect),
        ["append", given] => {
            return {
                let reply = rig.append_if("s", None, Some(given));
                (rig, describe(reply))
            };
        }
        ["append"] => Op::Append(append_op("s", batch(&[b"x"]))),
        ["fence", given] => Op::Append(append_op("s", command("fence", given.as_bytes()))),
        ["create"] => {
            Op::CreateStream { target: target("s"), spec: crate::shard::test_harness::spec(), request_key: None }
        }
        ["delete"] => Op::DeleteStream { target: target("s") },
        ["pass", for_ms] => {
            rig.advance_time(ms(for_ms));
            return (rig, String::new());
        }
        // The new process has a different monotonic clock, so the elapsed time is lost.
        ["restart"] => return (Rig::recover(rig.disk).expect("the log is intact").0, String::new()),
        ["rewind", skipped] => {
            return (Rig::recover_accepting_loss(rig.disk, skipped.parse().expect("a number")).0, String::new());
        }
        _ => panic!("{line}"),
    };
    let reply = rig.request(op);
    let outcome = if matches!(reply, Reply::Stream(..)) { String::new() } else { describe(reply) };
    (rig, outcome)
}

#[track_caller]
fn check(script: &str) {
    check_on(run_command(Rig::new(), "create").0, script);
}

#[track_caller]
fn check_on(mut rig: Rig, script: &str) {
    let mut seen = Vec::new();
    for line in script.lines().map(str::trim).filter(|line| !line.is_empty()) {
        let (command_line, expected) = line.split_once(" -> ").unwrap_or((line, ""));
        let outcome;
        (rig, outcome) = run_command(rig, command_line);
        assert_eq!(rank(outcome, &mut seen), expected, "{line}\nin{script}");
    }
}

#[test]
fn lease_has_one_holder_at_a_time() {
    check(
        "look -> free
         acquire a 5000 ta -> a #1 for 5000 of 5000
         append ta -> at 1
         acquire b 5000 tb -> held by a #1 for 5000 of 5000
         acquire a 5000 ta2 -> held by a #1 for 5000 of 5000
         pass 2000
         look -> a #1 for 3000 of 5000
         append tb -> fenced by \"ta\"
         append ta -> at 2",
    );
}

#[test]
fn unrenewed_lease_expires_and_can_be_acquired() {
    check(
        "acquire a 2000 ta -> a #1 for 2000 of 2000
         pass 1500
         renew ta -> a #1 for 2000 of 2000
         pass 1999
         acquire b 1000 tb -> held by a #1 for 1 of 2000
         pass 1
         look -> free
         renew ta -> lost
         release ta -> lost
         append ta -> at 1
         acquire b 1000 tb -> b #2 for 1000 of 1000
         append ta -> fenced by \"tb\"
         renew ta -> lost
         release ta -> lost
         append tb -> at 3",
    );
}

#[test]
fn renewal_may_change_the_duration() {
    check(
        "acquire a 2000 ta -> a #1 for 2000 of 2000
         renew tb -> lost
         renew ta 60000 -> a #1 for 60000 of 60000
         pass 30000
         renew ta -> a #1 for 60000 of 60000
         renew ta 1000 -> a #1 for 1000 of 1000
         pass 1000
         look -> free",
    );
}

#[test]
fn release_frees_the_lease_and_invalidates_its_token() {
    check(
        "acquire a 60000 ta -> a #1 for 60000 of 60000
         release tb -> lost
         release ta -> done
         look -> free
         append ta -> fenced by \"\"
         release ta -> lost
         acquire b 5000 tb -> b #2 for 5000 of 5000",
    );
}

#[test]
fn fence_with_another_token_ends_the_lease() {
    check(
        "acquire a 60000 ta -> a #1 for 60000 of 60000
         fence ta -> at 1
         look -> a #1 for 60000 of 60000
         fence other -> at 2
         look -> free
         renew ta -> lost
         append ta -> fenced by \"other\"
         fence ta -> at 3
         look -> free
         renew ta -> lost
         acquire b 5000 tb -> b #2 for 5000 of 5000",
    );
}

#[test]
fn restart_extends_a_lease_to_its_full_duration_plus_a_second() {
    check(
        "acquire a 5000 ta -> a #1 for 5000 of 5000
         pass 4000
         restart
         look -> a #1 for 6000 of 5000
         acquire b 5000 tb -> held by a #1 for 6000 of 5000
         append ta -> at 1
         pass 5999
         acquire b 5000 tb -> held by a #1 for 1 of 5000
         pass 1
         acquire b 5000 tb -> b #2 for 5000 of 5000
         restart
         append ta -> fenced by \"tb\"
         renew tb -> b #2 for 5000 of 5000
         fence x -> at 3
         restart
         look -> free
         acquire c 5000 tc -> c #3 for 5000 of 5000
         release tc -> done
         restart
         look -> free
         acquire d 5000 td -> d #4 for 5000 of 5000",
    );
}

#[test]
fn rewind_fences_the_holder_and_the_next_grant_waits_for_the_old_duration() {
    check(
        "acquire a 5000 ta -> a #1 for 5000 of 5000
         pass 4000
         rewind 1000
         append ta -> fenced by \"\"
         renew ta -> lost
         pass 4000
         acquire b 5000 tb -> held by a #1 for 900 of 5000
         pass 900
         acquire b 5000 tb -> b #2 for 5000 of 5000
         rewind 0
         append tb -> fenced by \"\"",
    );
}

#[test]
fn rewind_fences_the_holder_of_an_expired_lease_and_does_not_revive_it() {
    check(
        "acquire a 5000 ta -> a #1 for 5000 of 5000
         pass 7000
         rewind 1000
         append ta -> fenced by \"\"
         look -> free",
    );
}

#[test]
fn records_need_a_token_only_while_a_lease_is_held() {
    check(
        "acquire a 5000 ta -> a #1 for 5000 of 5000
         append -> refused for a #1 for 5000 of 5000
         fence ta -> at 1
         restart
         append -> refused for a #1 for 6000 of 5000
         release ta -> done
         append -> at 3
         acquire b 5000 tb -> b #2 for 5000 of 5000
         fence plain -> at 5
         append -> at 6",
    );
}

#[test]
fn restart_does_not_revive_a_lease_that_has_expired_while_idle() {
    check(
        "acquire a 5000 ta -> a #1 for 5000 of 5000
         pass 6000
         restart
         look -> free
         renew ta -> lost
         append -> at 1
         append ta -> at 2
         acquire b 5000 tb -> b #2 for 5000 of 5000
         restart
         pass 7000
         restart
         look -> free",
    );
}

#[test]
fn append_without_a_token_logs_the_expiry_ahead_of_the_timer() {
    check(
        "acquire a 1100 ta -> a #1 for 1100 of 1100
         pass 1099
         append -> refused for a #1 for 1 of 1100
         pass 1
         append -> at 1
         restart
         renew ta -> lost",
    );
}

#[test]
fn retry_of_a_stored_batch_is_acknowledged_during_a_lease() {
    let (mut rig, _) = run_command(Rig::new(), "create");
    rig.append("s", &[b"first"]);
    assert_eq!(describe(rig.request(Op::Append(writers::numbered(0)))), "at 1");
    (rig, _) = run_command(rig, "acquire a 5000 ta");
    assert_eq!(describe(rig.request(Op::Append(writers::numbered(0)))), "at 1");
    let outcome = describe(rig.request(Op::Append(writers::numbered(1))));
    assert_eq!(rank(outcome, &mut Vec::new()), "refused for a #1 for 5000 of 5000");
}

#[test]
fn leases_become_exclusive_at_finalization() {
    let (mut rig, _) = run_command(Rig::new(), "create");
    rig.shard.cx.feature_level = FeatureLevel::PREVIOUS;
    (rig, _) = run_command(rig, "acquire a 1000 ta");
    rig.advance_time(3000);
    assert!(super::stream_restore::row_of(&rig, "s").lease.is_some_and(|lease| lease.is_running()));
    (rig, _) = run_command(rig, "acquire b 5000 tb");
    assert!(matches!(rig.append("s", &[b"x"]), Reply::Appended(_)));
    rig.step(Event::FeatureLevel(FeatureLevel::LATEST));
    check_on(rig, "append -> refused for b #1 for 5000 of 5000");
}

#[test]
fn rewind_keeps_a_token_that_a_client_has_chosen() {
    check(
        "acquire a 5000 ta -> a #1 for 5000 of 5000
         fence mine -> at 1
         rewind 1000
         append mine -> at 1002",
    );
}

#[test]
fn restore_fences_the_holder_and_repeats_no_generation() {
    let (mut rig, _) = run_command(tier::rig(), "create");
    (rig, _) = run_command(rig, "acquire a 60000 ta");
    rig.advance_time(30_000);
    let disk = MemoryDisk { tier: rig.disk.tier.clone(), ..tier::restored(&rig.disk, 1000).0 };
    let (mut rig, _) = Rig::recover_with(tier::tiered(), disk).expect("the restored log recovers");
    rig.advance_time(1000);
    check_on(
        rig,
        "append ta -> fenced by \"\"
         acquire b 5000 tb -> held by a #1 for 60000 of 60000
         pass 60000
         acquire b 5000 tb -> b #2 for 5000 of 5000",
    );
}

#[test]
fn deleting_a_stream_deletes_its_lease() {
    check(
        "acquire a 60000 ta -> a #1 for 60000 of 60000
         delete -> done
         look -> stream deletion pending: stream `s` in basin `test-basin` is being deleted
         renew ta -> stream deletion pending: stream `s` in basin `test-basin` is being deleted
         pass 5000
         look -> stream `s` in basin `test-basin` not found
         create
         look -> free
         acquire b 5000 tb -> b #2 for 5000 of 5000",
    );
}

#[test]
fn generation_of_a_recreated_stream_rises_although_the_clock_steps_back() {
    check(
        "clock 1700000900000
         acquire a 1000 ta -> a #1 for 1000 of 1000
         restart
         clock 1700000001000
         delete -> done
         pass 5000
         create
         acquire b 1000 tb -> b #2 for 1000 of 1000
         delete -> done
         pass 5000
         create
         acquire c 1000 tc -> c #3 for 1000 of 1000",
    );
}

#[test]
fn generation_stays_a_valid_epoch_with_a_clock_in_the_far_future() {
    let last = Lease::next_generation(None, GenerationBound::at(u64::MAX));
    assert!(last + (1 << 47) < Epoch::VALUE_MAX);
    assert_eq!(Lease::next_generation(None, GenerationBound::at(1_700_000_000_000)), 1_700_000_000_000_001);
}

#[test]
fn generation_follows_the_sequence_number_before_finalization() {
    let (mut rig, _) = run_command(Rig::new(), "create");
    rig.shard.cx.feature_level = FeatureLevel::PREVIOUS;
    rig.append("s", &[b"x", b"y"]);
    assert_eq!(run_command(rig, "acquire a 1000 ta").1, "a #3 for 1000 of 1000");
}

#[test]
fn repeated_attempt_renews_its_lease_and_never_shortens_it() {
    check(
        "attempt a 2000 x.1 -> a #1 for 2000 of 2000 as x.1
         pass 1500
         attempt a 2000 x.2 -> a #1 for 2000 of 2000 as x.1
         attempt a 2000 y.1 -> held by a #1 for 2000 of 2000
         acquire a 2000 x.3 -> held by a #1 for 2000 of 2000
         renew x.1 9000 -> a #1 for 9000 of 9000
         restart
         attempt a 2000 x.4 -> a #1 for 9000 of 9000 as x.1
         append x.1 -> at 1",
    );
}

#[test]
fn late_attempt_does_not_revive_an_old_token() {
    check(
        "attempt a 2000 x.1 -> a #1 for 2000 of 2000 as x.1
         release x.1 -> done
         attempt a 2000 x.2 -> a #2 for 2000 of 2000 as x.2
         append x.1 -> fenced by \"x.2\"
         pass 2000
         attempt a 2000 x.3 -> a #3 for 2000 of 2000 as x.3
         rewind 1000
         abandon x.3 -> lost",
    );
}

#[test]
fn abandoned_attempt_is_released_unless_another_request_may_have_its_token() {
    check(
        "attempt a 2000 x.1 -> a #1 for 2000 of 2000 as x.1
         abandon x.2 -> lost
         abandon x.1 -> done
         attempt a 2000 x.2 -> a #2 for 2000 of 2000 as x.2
         attempt a 2000 x.3 -> a #2 for 2000 of 2000 as x.2
         abandon x.2 -> lost
         abandon x.3 -> lost
         release x.2 -> done
         attempt a 2000 y.1 -> a #3 for 2000 of 2000 as y.1
         restart
         abandon y.1 -> lost
         look -> a #3 for 3000 of 2000",
    );
}

#[test]
fn requests_in_one_burst_see_pending_state() {
    let (mut rig, _) = run_command(Rig::new(), "create");
    let acquire = |holder: &str, given: &str| Op::Lease {
        target: target("s"),
        request: LeaseRequest::Acquire {
            holder: holder.try_into().expect("a holder"),
            duration: 5000.try_into().expect("a duration"),
            token: token(given),
        },
    };
    let first = rig.send(acquire("a", "ta"));
    let second = rig.send(acquire("b", "tb"));
    assert!(
        !rig.replies.contains_key(&first) && !rig.replies.contains_key(&second),
        "no reply is sent before the lease is durable"
    );
    rig.settle();
    let mut seen = Vec::new();
    let mut outcome_of = |token| rank(describe(rig.replies.remove(&token).expect("a reply was sent")), &mut seen);
    assert_eq!([outcome_of(first), outcome_of(second)], ["a #1 for 5000 of 5000", "held by a #1 for 5000 of 5000"]);
}

#[test]
fn crash_before_durability_leaves_neither_lease_nor_fence() {
    let (mut rig, _) = run_command(Rig::new(), "create");
    rig.send(Op::Lease {
        target: target("s"),
        request: LeaseRequest::Acquire {
            holder: "a".try_into().expect("a holder"),
            duration: 5000.try_into().expect("a duration"),
            token: token("ta"),
        },
    });
    rig.step(Event::BurstEnd);
    assert!(!rig.writes.is_empty());
    let (rig, outcome) = run_command(Rig::recover(rig.disk).expect("the log is intact").0, "look");
    assert_eq!(outcome, "free");
    assert_eq!(run_command(rig, "append ").1, "at 0", "the current token is empty");
}

#[test]
fn lease_round_trips_through_a_checkpoint_row() {
    for script in
        [&["acquire a 5000 ta"][..], &["acquire a 5000 ta", "release ta"], &["acquire a 1000 ta", "pass 3000"], &[]]
    {
        let mut rig = run_command(Rig::new(), "create").0;
        for line in script {
            rig = run_command(rig, line).0;
        }
        let stream_ref =
            rig.shard.groups.find_stream(&rig.shard.cx, &target("s")).ok().flatten().expect("the stream exists");
        let stream = rig.shard.groups.stream(stream_ref).applied;
        let read = round_trip_row(stream);
        assert_eq!(read.lease, stream.lease);
        assert_eq!((&read.token, read.cipher, read.tail), (&stream.token, stream.cipher, stream.tail));
        assert_eq!(read.lease.is_some(), !script.is_empty(), "a stream that never had a lease stores none");
    }
}

#[test]
fn foreign_fence_ends_a_pending_lease() {
    let mut rig = Rig::new();
    rig.append("s", &[b"x"]);
    let acquire = |holder: &str, given: &str| {
        let holder = holder.try_into().expect("a holder");
        let duration = 5000.try_into().expect("a duration");
        Op::Lease { target: target("s"), request: LeaseRequest::Acquire { holder, duration, token: token(given) } }
    };
    let first = rig.send(acquire("a", "t1"));
    rig.send(Op::Append(append_op("s", command("fence", b"other"))));
    let second = rig.send(acquire("b", "t2"));
    rig.settle();
    let mut seen = Vec::new();
    let mut outcome_of = |token| rank(describe(rig.replies.remove(&token).expect("a reply was sent")), &mut seen);
    assert_eq!([outcome_of(first), outcome_of(second)], ["a #1 for 5000 of 5000", "b #2 for 5000 of 5000"]);
}
