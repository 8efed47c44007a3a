//! End-to-end tests of a shard on an in-memory disk: acknowledgement, visibility, durability and deletion.

mod age;
mod allowances;
mod backup;
mod catalog_deltas;
mod chunk_repair;
mod claim_notes;
mod claims;
mod compaction;
mod congestion;
mod consumers;
mod corruption;
mod damaged_files;
mod deletion;
mod disk_pressure;
mod disk_reads;
mod encryption;
mod epochs;
mod erasure;
mod feature_level;
mod flow_control;
mod flush;
mod follower_reads;
mod format;
mod forwarded;
mod halt;
mod hosting;
mod idempotency_keys;
mod identity;
mod idle_consumer_groups;
mod indivisible;
mod journal_salvage;
mod keyed_rows;
mod lease;
mod lineage;
mod log_suffix;
mod lost_found;
mod lost_records;
mod markers;
mod partition;
mod partition_retention;
mod produce;
mod random_scripts;
mod read;
mod read_repair;
mod rebuild;
mod replicas;
mod replication;
mod restored_transactions;
mod rewound_deletions;
mod scrubber;
mod shared_objects;
mod size_retention;
mod skipped_deletions;
mod skips;
mod slow_follower;
mod snapshot;
mod stalled_group;
mod stored_rows;
mod stream_restore;
mod tier;
mod transactions;
mod usage;
mod verification;
mod watch;
mod writers;

use model::config::{BasinConfig, StreamConfig};
use model::{Failure, Holder, Position, Rejected, RetentionPolicy, Unavailable};

use super::test_harness::*;
use super::*;
use crate::event::*;
use crate::event::{Effect, Effects, Event, Op, Reply};
use crate::stream::op::ControlOp;

fn rejected(reply: Reply) -> Rejected {
    match reply {
        Reply::Failed(Failure::Rejected(rejected)) => rejected,
        other => panic!("{other:?}"),
    }
}

fn appended(reply: Reply) -> Appended {
    match reply {
        Reply::Appended(appended) => appended,
        other => panic!("{other:?}"),
    }
}

fn tail(rig: &mut Rig, stream: &str) -> u64 {
    match rig.tail(stream) {
        Reply::Tail(tail) => tail.seq_num,
        other => panic!("{other:?}"),
    }
}

#[test]
fn appends_are_acknowledged_in_log_order_once_durable() {
    let mut rig = Rig::new();
    rig.append("s", &[b"0"]);
    let first = rig.send(Op::Append(append_op("s", batch(&[&vec![1; 300_000]]))));
    rig.step(Event::BurstEnd);
    let second = rig.send(Op::Append(append_op("s", batch(&[&vec![2; 300_000]]))));
    rig.step(Event::BurstEnd);
    assert_eq!(rig.writes.len(), 2, "a large extent is written concurrently with another");
    rig.complete_write(1);
    assert!(rig.replies.is_empty(), "the second is durable, the first is not");
    let tail = rig.send(Op::CheckTail { target: target("s"), create: None });
    assert!(
        matches!(rig.replies.remove(&tail), Some(Reply::Tail(Position { seq_num: 1, .. }))),
        "nothing new is visible"
    );
    rig.complete_write(0);
    assert_eq!(appended(rig.replies.remove(&first).expect("durable")).start.seq_num, 1);
    assert_eq!(appended(rig.replies.remove(&second).expect("durable")).start.seq_num, 2);
}

#[test]
fn appends_during_a_write_share_the_next_extent() {
    let mut rig = Rig::new();
    for _ in 0..10 {
        rig.send(Op::Append(append_op("s", batch(&[b"x"]))));
        rig.step(Event::BurstEnd);
    }
    assert_eq!(rig.writes.len(), 1);
    rig.complete_write(0);
    assert_eq!((rig.replies.len(), rig.writes.len()), (1, 1));
    rig.complete_write(0);
    assert_eq!(rig.replies.len(), 10);
}

#[test]
fn failed_condition_is_reported_once_its_state_is_durable() {
    let mut rig = Rig::new();
    rig.append("s", &[b"0"]);
    assert_eq!(rejected(rig.append_if("s", Some(7), None)), Rejected::SeqNumMismatch(1));
    rig.send(Op::Append(append_op("s", batch(&[b"1"]))));
    rig.step(Event::BurstEnd);
    let failed = rig.send(Op::Append(Append { match_seq_num: Some(1), ..append_op("s", batch(&[b"x"])) }));
    rig.step(Event::BurstEnd);
    assert!(!rig.replies.contains_key(&failed), "record 1 is not durable yet");
    rig.complete_write(0);
    assert_eq!(rejected(rig.replies.remove(&failed).expect("the reply is sent now")), Rejected::SeqNumMismatch(2));
}

#[test]
fn a_session_stops_at_its_first_failure() {
    let mut rig = Rig::new();
    let id = SessionId { worker: 0, number: 1 };
    let session = Some(id);
    let input = |match_seq_num| Op::Append(Append { match_seq_num, session, ..append_op("s", batch(&[b"x"])) });
    let tokens = [None, Some(9), None].map(|m| rig.send(input(m)));
    rig.settle();
    let replies = tokens.map(|t| rig.replies.remove(&t).expect("the request has a reply"));
    assert!(matches!(replies[0], Reply::Appended(_)));
    assert!(matches!(replies[1], Reply::Failed(Failure::Rejected(Rejected::SeqNumMismatch(1)))));
    assert!(matches!(replies[2], Reply::Failed(Failure::Unavailable(Unavailable::SessionPoisoned))));
    assert_eq!(tail(&mut rig, "s"), 1);
    rig.send(Op::EndSession(id));
    assert!(rig.shard.dispatcher.poisoned.is_empty());
}

#[test]
fn fences_and_trims_take_effect_and_survive() {
    let mut rig = Rig::new();
    rig.append("s", &[b"0", b"1", b"2"]);
    rig.request(Op::Append(append_op("s", command("fence", b"me"))));
    assert!(
        matches!(rejected(rig.append_if("s", None, Some("you"))), Rejected::FencingTokenMismatch(t) if t.as_str() == "me")
    );
    appended(rig.append_if("s", None, Some("me")));
    appended(rig.append_if("s", None, None));
    rig.request(Op::Append(append_op("s", command("trim", &2u64.to_be_bytes()))));
    let numbers = |rig: &mut Rig| rig.read_all("s", 0).iter().map(|(p, _)| p.seq_num).collect::<Vec<_>>();
    assert_eq!(numbers(&mut rig), [2, 3, 4, 5, 6]);
    let (mut rig, _) = Rig::recover(rig.disk).expect("intact");
    assert_eq!(numbers(&mut rig), [2, 3, 4, 5, 6]);
    assert!(
        matches!(rejected(rig.append_if("s", None, Some("you"))), Rejected::FencingTokenMismatch(t) if t.as_str() == "me")
    );
    rig.request(Op::Append(append_op("s", command("trim", &u64::MAX.to_be_bytes()))));
    assert_eq!(
        numbers(&mut rig),
        Vec::<u64>::new(),
        "a trim beyond the tail is clamped to just after the trim command"
    );
    assert_eq!(tail(&mut rig, "s"), 8);
}

fn follow_after_first_record(rig: &Rig) -> Op {
    let mut followed = target("s");
    followed.stream_id =
        rig.shard.groups.find_stream(&rig.shard.cx, &followed).expect("the lookup succeeds").map(|stream| stream.id);
    let limits = ReadLimits { batches: 1, ..ReadLimits::default() };
    Op::Follow(Follow { target: followed, from_seq_num: 1, limits })
}

#[test]
fn tailing_readers_wake_when_records_are_durable() {
    let mut rig = Rig::new();
    rig.append("s", &[b"0"]);
    let follow = follow_after_first_record(&rig);
    let waiting = rig.send(follow.clone());
    let cancelled = rig.send(follow.clone());
    rig.send(Op::CancelFollow(cancelled));
    assert!(rig.replies.is_empty());
    rig.send(Op::Append(append_op("s", batch(&[b"1", b"2"]))));
    rig.step(Event::BurstEnd);
    assert!(rig.replies.is_empty());
    rig.settle();
    let Some(Reply::Read(reply)) = rig.replies.remove(&waiting) else { panic!("woken") };
    assert_eq!(records_of(&reply).len(), 2);
    assert_eq!((reply.next_seq_num, reply.tail.seq_num), (3, 3));
    assert!(!rig.replies.contains_key(&cancelled));
    let late = rig.send(follow);
    rig.settle();
    assert!(matches!(rig.replies.remove(&late), Some(Reply::Read(_))), "existing records are returned immediately");
}

#[test]
fn a_deleted_stream_closes_its_readers_then_frees_its_name() {
    let mut rig = Rig::new();
    rig.append("s", &[b"0"]);
    let waiting = rig.send(follow_after_first_record(&rig));
    assert!(matches!(rig.request(Op::DeleteStream { target: target("s") }), Reply::Done));
    assert!(matches!(
        rejected(rig.replies.remove(&waiting).expect("the reader was notified")),
        Rejected::StreamDeleting(..)
    ));
    assert!(matches!(rejected(rig.append("s", &[b"x"])), Rejected::StreamDeleting(..)));
    assert!(matches!(rig.request(Op::DeleteStream { target: target("s") }), Reply::Done), "deletion is idempotent");
    rig.advance_time(3000);
    assert!(matches!(rejected(rig.tail("s")), Rejected::StreamNotFound(..)));
    assert_eq!(appended(rig.append("s", &[b"new"])).start.seq_num, 0);
    let (mut rig, _) = Rig::recover(rig.disk).expect("intact");
    assert_eq!(rig.read_all("s", 0).iter().map(|(_, b)| &b[..]).collect::<Vec<_>>(), [b"new"]);
}

#[test]
fn deleting_a_basin_deletes_its_streams() {
    let mut rig = Rig::new();
    for i in 0..20 {
        rig.append(&format!("s{i}"), &[b"x"]);
    }
    assert!(matches!(rig.request(Op::DeleteBasin { basin: basin() }), Reply::Done));
    let create =
        || Op::CreateBasin { basin: basin(), config: Default::default(), request_key: None, holder: Holder::ANONYMOUS };
    assert!(matches!(rejected(rig.request(create())), Rejected::BasinDeleting(_)));
    rig.advance_time(5000);
    assert_eq!(rig.shard.stats().streams_count, 0);
    assert!(matches!(rejected(rig.append("s1", &[b"x"])), Rejected::BasinDeleting(_)), "the old stream stays deleted");
    assert!(matches!(rig.request(create()), Reply::Basin(info, Provision::Created) if info.id == BasinId(2)));
    assert_eq!(rig.shard.dispatcher.indexer.index_bytes(), 0);
}

#[test]
fn basin_drop_interrupted_by_a_restart_resumes_in_every_group() {
    let mut rig = Rig::new();
    for i in 0..20 {
        rig.append(&format!("s{i}"), &[b"x"]);
    }
    rig.request(Op::DeleteBasin { basin: basin() });
    let basin_id = target("s1").basin_id;
    for group in [1, 2] {
        let (mut first, _) = Rig::recover(rig.disk.clone()).expect("intact");
        let group = first.slot(group);
        first.with_step(|_, step| step.stage_control(group, ControlOp::DropBasin { basin: basin_id }, None));
        first.settle();
        assert!(first.shard.groups.rejects_basin(group, basin_id));
        let (mut restarted, _) = Rig::recover(first.disk).expect("intact");
        restarted.advance_time(5000);
        assert_eq!(restarted.shard.stats().streams_count, 0);
        assert!(matches!(rejected(restarted.append("s1", &[b"x"])), Rejected::BasinDeleting(_)));
        let create = Op::CreateBasin {
            basin: basin(),
            config: Default::default(),
            request_key: None,
            holder: Holder::ANONYMOUS,
        };
        assert!(matches!(restarted.request(create), Reply::Basin(_, Provision::Created)), "the name is free");
    }
}

#[test]
#[ignore = "slow"]
fn large_basin_disappears_at_once_and_is_removed_in_batches() {
    let mut rig = Rig::new();
    let created: Vec<u64> =
        (0..1000).map(|i| rig.send(Op::Append(append_op(&format!("s{i}"), batch(&[b"x"]))))).collect();
    rig.settle();
    assert!(created.iter().all(|token| rig.replies.contains_key(token)));
    rig.request(Op::DeleteBasin { basin: basin() });
    let mut counts = vec![1000];
    while counts.last() != Some(&0) {
        rig.advance_time(1);
        let count = rig.shard.stats().streams_count;
        if counts.last() == Some(&count) {
            continue;
        }
        counts.push(count);
        let list = Op::ListStreams {
            basin_id: target("s1").basin_id,
            prefix: model::NamePrefix::empty(),
            start_after: model::NamePrefix::empty(),
            limit: 1000,
        };
        assert!(matches!(rig.request(list), Reply::Streams(page, false) if page.is_empty()), "all are gone at once");
        assert!(matches!(rejected(rig.append("s999", &[b"x"])), Rejected::BasinDeleting(_)));
        // Take a checkpoint now, then crash.
        let mut effects = rig.with_step(Dispatcher::begin_checkpoint);
        rig.execute(&mut effects);
        let mut other = Rig::recover(rig.disk.clone()).expect("intact").0;
        assert_eq!(other.shard.stats().streams_count, 0);
        other.advance_time(3000);
        let create = Op::CreateBasin {
            basin: basin(),
            config: Default::default(),
            request_key: None,
            holder: Holder::ANONYMOUS,
        };
        assert!(matches!(other.request(create), Reply::Basin(_, Provision::Created)), "the name is free");
    }
    assert!(counts.len() >= 5, "{counts:?}");
    assert_eq!(rig.shard.dispatcher.indexer.index_bytes(), 0);
}

#[test]
fn many_durable_extents_are_applied_over_several_steps() {
    let mut rig = Rig::new();
    rig.append("s", &[b"x"]);
    let limits = ReadLimits::default();
    let readers: Vec<u64> =
        (0..10).map(|_| rig.send(Op::Follow(Follow { target: target("s"), from_seq_num: 1, limits }))).collect();
    let appends: Vec<u64> = (0..4500).map(|_| rig.send(Op::Append(append_op("s", batch(&[b"y"]))))).collect();
    assert_eq!(rig.writes.len(), 4, "as many extents as may be in flight, the rest waits");
    // Complete the first write last, so that all extents become durable at once.
    while !rig.writes.is_empty() {
        rig.complete_write(rig.writes.len().min(4) - 1);
    }
    let replied_count = |rig: &Rig| appends.iter().filter(|token| rig.replies.contains_key(token)).count();
    assert!(replied_count(&rig) < 4500 && !rig.shard.is_idle(), "the extents are applied over several steps");
    rig.advance_time(5);
    rig.settle();
    rig.advance_time(5);
    assert_eq!(replied_count(&rig), 4500);
    assert!(rig.shard.is_idle() && readers.iter().all(|token| rig.replies.contains_key(token)));
}

#[test]
fn shutdown_writes_a_checkpoint_unless_there_is_little_to_replay() {
    let config = ShardConfig { checkpoint_log_bytes: 64 << 20, ..config() };
    for (appends, is_worth_it) in [(1, false), (30, true)] {
        let mut rig = Rig::recover_with(config.clone(), Rig::new().disk).expect("intact").0;
        for _ in 0..appends {
            rig.append("s", &[&[7; 100_000]]);
        }
        let written = rig.shard.log.writer().end();
        rig.send(Op::Append(append_op("s", batch(&[b"accepted"]))));
        rig.step(Event::Drain);
        rig.settle();
        assert!(rig.shard.is_idle());
        assert_eq!(rig.disk.checkpoint.is_some(), is_worth_it);
        let (mut restarted, recovered) = Rig::recover(rig.disk).expect("intact");
        assert!(!is_worth_it || recovered.replayed_bytes <= 4096, "{recovered:?} of {written:?}");
        assert!(matches!(restarted.tail("s"), Reply::Tail(tail) if tail.seq_num == appends + 1));
    }
}

#[test]
fn shutdown_abandons_a_slow_or_failed_checkpoint() {
    let config = ShardConfig { checkpoint_log_bytes: 64 << 20, ..config() };
    for fails in [false, true] {
        let mut rig = Rig::recover_with(config.clone(), Rig::new().disk).expect("intact").0;
        for _ in 0..30 {
            rig.append("s", &[&[7; 100_000]]);
        }
        let mut effects = Effects::default();
        rig.shard.step(rig.now, Event::Drain, &mut effects);
        let begun = effects.drain().any(|effect| matches!(effect, Effect::Checkpoint(CheckpointPart::Begin)));
        assert!(begun && !rig.shard.is_idle());
        if fails {
            let failed = Event::CheckpointFailed { is_transient: false, reason: "no space".into() };
            rig.shard.step(rig.now, failed, &mut effects);
        } else {
            rig.now.mono_us += 4_999_000;
            rig.shard.step(rig.now, Event::Timer, &mut effects);
            assert!(rig.shard.dispatcher.checkpointer.is_final_due());
            rig.now.mono_us += 1_000;
            rig.shard.step(rig.now, Event::Timer, &mut effects);
        }
        assert!(!rig.shard.dispatcher.checkpointer.is_final_due());
    }
}

#[test]
fn an_idle_shard_wakes_up_to_retry_a_failed_checkpoint() {
    let mut rig = Rig::new();
    rig.advance_time(5000);
    let mut effects = Effects::default();
    rig.shard.step(rig.now, Event::CheckpointFailed { is_transient: true, reason: "no memory".into() }, &mut effects);
    let retry_us = rig.now.mono_us + 1_000_000;
    assert!(effects.drain().any(|effect| matches!(effect, Effect::SetTimer { at_us } if at_us == retry_us)));
}

#[test]
fn basin_limit_rejects_creation_but_not_recovery() {
    let named = |n: usize| model::BasinName::try_from(format!("basin-{n:04}").as_str()).expect("valid");
    let create = |n| Op::CreateBasin {
        basin: named(n),
        config: BasinConfig::default(),
        request_key: Some(1),
        holder: Holder::ANONYMOUS,
    };
    let ensure = |n| Op::EnsureBasin { basin: named(n), config: BasinConfig::default(), holder: Holder::ANONYMOUS };
    let full = Rejected::TooManyBasins { basins_max: 10 };
    let mut rig = Rig::new();
    // Pending creations count towards the limit.
    let created: Vec<u64> = (1..10).map(|n| rig.send(create(n))).collect();
    let rejections = [rig.send(create(10)), rig.send(ensure(10))];
    rig.step(Event::BurstEnd);
    assert!(
        rejections.iter().all(|token| !rig.replies.contains_key(token)),
        "the rejections wait until the other basins are durable"
    );
    rig.settle();
    assert!(created.iter().all(|token| matches!(rig.replies.remove(token), Some(Reply::Basin(_, Provision::Created)))));
    rejections
        .iter()
        .for_each(|token| assert_eq!(rejected(rig.replies.remove(token).expect("the request has a reply")), full));
    assert!(
        matches!(rig.request(create(9)), Reply::Basin(_, Provision::Noop)),
        "an existing basin does not count again"
    );
    assert!(matches!(rig.request(ensure(9)), Reply::Basin(_, Provision::Noop)));

    let (mut rig, _) = Rig::recover(rig.disk).expect("intact");
    assert_eq!(rejected(rig.request(create(10))), full);
    assert!(matches!(rig.request(Op::DeleteBasin { basin: named(3) }), Reply::Done));
    assert_eq!(rejected(rig.request(create(10))), full, "a basin that is being deleted still counts");
    rig.advance_time(5000);
    assert!(matches!(rig.request(create(10)), Reply::Basin(_, Provision::Created)));
    assert_eq!(rejected(rig.request(create(3))), full);

    let fewer = ShardConfig { basins_max: 4, ..config() };
    let (mut rig, _) = Rig::recover_with(fewer, rig.disk).expect("a log may have more basins than the limit");
    assert_eq!(rig.shard.groups.metadata().applied.metadata.len(), 10);
    assert_eq!(rejected(rig.request(create(3))), Rejected::TooManyBasins { basins_max: 4 });
}

#[test]
fn basin_being_deleted_rejects_writes_and_keeps_the_log_consistent() {
    let mut rig = Rig::new();
    for i in 0..20 {
        rig.append(&format!("s{i}"), &[b"x"]);
    }
    rig.request(Op::DeleteStream { target: target("s9") });
    assert!(matches!(rig.request(Op::DeleteBasin { basin: basin() }), Reply::Done));
    // Sessions do not know about the deletion yet. Their appends arrive before, between and after the groups' drops.
    let mut tokens = Vec::new();
    for _ in 0..4 {
        for i in 0..20 {
            tokens.push(rig.send(Op::Append(Append { create: None, ..append_op(&format!("s{i}"), batch(&[b"y"])) })));
        }
        tokens.push(rig.send(Op::DeleteStream { target: target("s3") }));
        tokens.push(rig.send(Op::Append(append_op("new", batch(&[b"y"])))));
        rig.now.mono_us += 700_000;
        rig.now.wall_ms += 700;
        rig.step(Event::Timer);
    }
    rig.settle();
    let rejections = tokens.iter().filter(|t| matches!(rig.replies.get(t), Some(Reply::Failed(_)))).count();
    let done = tokens.iter().filter(|t| rig.replies.contains_key(t)).count();
    assert!(rejections >= 20 && done == tokens.len(), "{rejections} of {done}");
    rig.advance_time(2000);
    let (rig, recovered) = Rig::recover(rig.disk).expect("the log is consistent");
    assert_eq!((recovered.streams_count, rig.shard.stats().streams_count), (0, 0));
}

#[test]
fn end_of_a_session_does_not_overtake_its_appends() {
    let mut rig = Rig::new();
    rig.append("s", &[b"x"]);
    let session = SessionId { worker: 0, number: 1 };
    let append = |match_seq_num| {
        let body = vec![b'b'; 900_000];
        Op::Append(Append { match_seq_num, session: Some(session), ..append_op("s", batch(&[&body])) })
    };
    // Send more than can be in flight, so that the last appends are deferred.
    let first: Vec<u64> = (0..20).map(|_| rig.send(append(None))).collect();
    let failing = rig.send(append(Some(0)));
    let later = rig.send(append(None));
    rig.send(Op::EndSession(session));
    assert!(!rig.shard.dispatcher.deferred.is_empty(), "the test needs requests that wait");
    rig.settle();
    for token in first {
        assert!(matches!(rig.replies[&token], Reply::Appended(_)), "{:?}", rig.replies[&token]);
    }
    for token in [failing, later] {
        assert!(matches!(rig.replies[&token], Reply::Failed(_)), "{:?}", rig.replies[&token]);
    }
    assert!(rig.shard.dispatcher.poisoned.is_empty(), "the ended session must not be poisoned again");
}

#[test]
fn records_expire_and_empty_streams_are_deleted() {
    let mut rig = Rig::new();
    let config = StreamConfig {
        retention: Some(RetentionPolicy::AgeSecs(60)),
        delete_on_empty_min_age_secs: Some(90),
        ..StreamConfig::default()
    };
    let spec = StreamSpec { config: config.resolve(&StreamConfig::default()).into(), cipher: None };
    rig.request(Op::CreateStream { target: target("s"), spec, request_key: None });
    rig.append("s", &[b"0"]);
    rig.advance_time(40_000);
    rig.append("s", &[b"1"]);
    rig.advance_time(25_000);
    assert_eq!(rig.read_all("s", 0).len(), 1, "the first has expired");
    rig.advance_time(40_000);
    assert_eq!(rig.shard.stats().index_bytes, 0);
    assert_eq!(tail(&mut rig, "s"), 2, "expiry never lowers the tail");
    rig.advance_time(40_000);
    assert!(matches!(rejected(rig.tail("s")), Rejected::StreamNotFound(..)));
}

#[test]
#[ignore = "slow"]
fn full_log_rejects_appends_until_a_trim() {
    let mut rig = Rig::new();
    let body = vec![7; 1_000_000];
    let mut count = 0;
    assert_eq!(rig.shard.stats().log_full, 0, "a log that has no segment yet is not full");
    let full = loop {
        match rig.append("s", &[&body]) {
            Reply::Appended(_) => count += 1,
            other => break other,
        }
    };
    assert!(matches!(full, Reply::Failed(Failure::Unavailable(Unavailable::LogFull))));
    assert!(count > 30, "{count} MB fit eight segments of 8 MiB, of which two are the cleaner's");
    let stats = rig.shard.stats();
    assert_eq!((stats.log_full, stats.segments_max, stats.log_bytes_max), (1, 8, 6 * (8 << 20)));
    assert!(stats.log_bytes_used * 10 > stats.log_bytes_max * 8, "{} bytes are used", stats.log_bytes_used);
    assert_eq!(rig.read_all("s", 0).len(), count, "reads still work");
    appended(rig.request(Op::Append(append_op("s", command("trim", &(count as u64).to_be_bytes())))));
    rig.advance_time(5000);
    let stats = rig.shard.stats();
    assert!(stats.log_full == 0 && stats.log_bytes_used * 2 < stats.log_bytes_max, "{stats:?}");
    for _ in 0..100 {
        appended(rig.append("s", &[&body]));
        let up_to = tail(&mut rig, "s").to_be_bytes();
        appended(rig.request(Op::Append(append_op("s", command("trim", &up_to)))));
    }
    assert!(rig.disk.segments.len() <= 8);
    Rig::recover(rig.disk).expect("intact");
}

#[test]
#[ignore = "slow"]
fn control_writes_leave_the_reserve_for_trims() {
    let changes: [fn() -> Op; 4] = [
        || Op::ReconfigureStream { target: target("s"), change: Default::default(), defaults: Default::default() },
        || Op::ReconfigureBasin { basin: basin(), change: Default::default() },
        || Op::Append(append_op("s", command("fence", b"token"))),
        || Op::Append(append_op("s", command("trim", &0_u64.to_be_bytes()))),
    ];
    for change in changes {
        let mut rig = Rig::new();
        let body = vec![7; 1_000_000];
        while let Reply::Appended(_) = rig.append("s", &[&body]) {}
        let mut count = 0;
        let full = loop {
            match rig.request(change()) {
                Reply::Failed(failure) => break failure,
                _ => count += 1,
            }
            assert!(count < 5000, "never full");
        };
        assert_eq!(full, Unavailable::LogFull.into());
        assert!(count > 100, "only {count} changes");
        let up_to = tail(&mut rig, "s").to_be_bytes();
        appended(rig.request(Op::Append(append_op("s", command("trim", &up_to)))));
        rig.advance_time(5000);
        appended(rig.append("s", &[&body]));
        assert!(matches!(rig.request(Op::DeleteStream { target: target("s") }), Reply::Done));
    }
}

#[test]
fn full_disk_rejects_appends_until_space_returns() {
    let mut rig = Rig::new();
    rig.no_space = true;
    let body = vec![7; 1_000_000];
    while let Reply::Appended(_) = rig.append("s", &[&body]) {}
    assert!(matches!(rig.append("s", &[&body]), Reply::Failed(Failure::Unavailable(Unavailable::LogFull))));
    assert_eq!(rig.shard.stats().log_full, 1, "the disk has no space for another segment");
    rig.no_space = false;
    rig.advance_time(3000);
    appended(rig.append("s", &[&body]));
}

#[test]
fn old_records_are_read_from_the_device() {
    let mut rig = Rig::new();
    for i in 0..40u8 {
        for stream in ["a", "b", "c"] {
            rig.append(stream, &[&vec![i; 50_000], &[i]]);
        }
    }
    assert!(rig.shard.log.cache().bytes() <= 4 << 20);
    for stream in ["a", "b", "c"] {
        let records = rig.read_all(stream, 0);
        assert_eq!(records.len(), 80);
        assert!(records.iter().zip(0u64..).all(|((p, body), i)| p.seq_num == i && body[0] == (i / 2) as u8));
    }
    assert!(rig.shard.stats().log_reads_total > 0);
    let Reply::Read(reply) = rig.read("b", ReadStart::TailOffset(3)) else { panic!("readable") };
    assert_eq!(records_of(&reply).len(), 3);
}

#[test]
#[ignore = "slow"]
fn a_group_with_many_deadlines_does_not_hold_up_the_others() {
    let mut rig = Rig::new();
    let mut of_group = |group: u32, count: usize| -> Vec<String> {
        let names = (0..).map(|i| format!("s{i}")).filter(|name| target(name).group.0 == group).take(count);
        let names: Vec<String> = names.collect();
        for name in &names {
            rig.append(name, &[b"x"]);
        }
        names
    };
    let many = of_group(1, 300);
    let few = of_group(2, 1);
    for name in many.iter().chain(&few) {
        rig.request(Op::DeleteStream { target: target(name) });
    }
    rig.now.wall_ms += 10_000;
    rig.step(Event::Timer);
    rig.settle();
    let remaining = [1, 2].map(|group| rig.shard.groups[rig.slot(group)].applied.streams.len());
    assert!(remaining[0] > 0 && remaining[1] == 0, "{remaining:?}");
}
