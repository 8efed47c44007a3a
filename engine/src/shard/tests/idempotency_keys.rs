//! Idempotency keys: repeats, conflicts, expiry, the bound, and the survival of the keys.

use model::writer::{AppendWriter, WriterTag};
use model::{Failure, FeatureLevel, FencingToken, Holder, IdempotencyKey, KeyedBatch, Rejected, Unavailable};

use self::Outcome::{Repeat, Stored};
use super::backup::back_up_while;
use super::forwarded::request;
use super::slow_follower::Trio;
use super::tier::{request_and_wait, restored, rig, rig_at, tiered};
use super::{appended, rejected, tail};
use crate::event::{Append, AppendIdentity, Event, Now, Op, Reply, SessionId};
use crate::idempotency::KEY_BYTES;
use crate::shard::test_harness::{MemoryDisk, Rig, append_op, batch, command, config, target};
use crate::shard::{Dispatcher, ShardConfig};

const WINDOW_MS: u64 = ShardConfig::IDEMPOTENCY_WINDOW_US / 1000;
/// The longest time by which a key outlasts its window.
const GRACE_MS: u64 = WINDOW_MS / 8 + 1000;

/// The result of an append, with the sequence number of its first record.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Outcome {
    Stored(u64),
    Repeat(u64),
}

impl From<Reply> for Outcome {
    fn from(reply: Reply) -> Self {
        let appended = appended(reply);
        if appended.is_repeat { Repeat(appended.start.seq_num) } else { Stored(appended.start.seq_num) }
    }
}

pub(super) fn with_key(key: &str, append: Append) -> Append {
    let key = KeyedBatch::new(IdempotencyKey::new(key.as_bytes()).expect("valid"), &append.batch);
    let identity = AppendIdentity { key: Some(key), ..append.identity.as_deref().copied().unwrap_or_default() };
    Append { identity: identity.boxed(), ..append }
}

/// Returns an append to the stream `s`, whose one record is the key.
pub(super) fn keyed(key: &str) -> Append {
    with_key(key, append_op("s", batch(&[key.as_bytes()])))
}

/// Makes an append a batch of writer 7, which has seen no acknowledgement.
fn with_number(batch_num: u32, append: Append) -> Append {
    let tag = WriterTag::new(7, batch_num, batch_num, append.batch.fingerprint()).expect("valid");
    let writer = Some(AppendWriter { tag, known_tail: 0 });
    Append { identity: AppendIdentity { writer, key: append.key(), epoch: None }.boxed(), ..append }
}

fn outcome(rig: &mut Rig, append: Append) -> Outcome {
    request_and_wait(rig, Op::Append(append)).into()
}

fn is_refused(reply: &Reply, reason: &Unavailable) -> bool {
    matches!(reply, Reply::Failed(Failure::Unavailable(given)) if given == reason)
}

fn keys_count(rig: &Rig) -> u64 {
    rig.shard.stats().idempotency_keys_count
}

pub(super) fn write_checkpoint(rig: &mut Rig) {
    let mut effects = rig.with_step(Dispatcher::begin_checkpoint);
    rig.execute(&mut effects);
    rig.advance_time(1000);
    assert!(rig.disk.checkpoint.is_some() && !rig.shard.dispatcher.checkpointer.is_in_progress());
}

/// Recovers a shard whose monotonic clock starts again.
pub(super) fn restarted(rig: Rig) -> Rig {
    let now = Now { mono_us: 1_000_000, ..rig.now };
    Rig::recover_at(rig.shard.cx.config.clone(), rig.disk, now).expect("intact").0
}

#[test]
fn a_repeat_returns_the_original_positions_after_a_trim_and_although_its_conditions_no_longer_hold() {
    let mut rig = Rig::new();
    let fencing_token = Some(FencingToken::empty());
    let append = Append { match_seq_num: Some(0), fencing_token, ..append_op("s", batch(&[b"a", b"b"])) };
    let append = with_key("k", append);
    let original = appended(rig.request(Op::Append(append.clone())));
    rig.advance_time(1000);
    for batch in [command("fence", b"other"), command("trim", &2_u64.to_be_bytes())] {
        appended(rig.request(Op::Append(append_op("s", batch))));
    }
    let repeat = appended(rig.request(Op::Append(append)));
    assert!(repeat.is_repeat && !original.is_repeat);
    assert_eq!([repeat.start, repeat.end, repeat.tail], [original.start, original.end, original.end]);
    assert_eq!(tail(&mut rig, "s"), 4);
    assert_eq!(rig.shard.stats().repeated_appends_total, 1);
}

#[test]
fn a_key_with_other_records_is_a_conflict_only_in_its_own_stream() {
    let mut rig = Rig::new();
    assert_eq!(outcome(&mut rig, keyed("k")), Stored(0));
    let other = |stream: &str| with_key("k", append_op(stream, batch(&[b"other"])));
    assert_eq!(rejected(rig.request(Op::Append(other("s")))), Rejected::IdempotencyKeyConflict);
    let neighbour = (0..).map(|n| format!("s{n}")).find(|it| target(it).group == target("s").group).expect("a name");
    assert_eq!(outcome(&mut rig, other(&neighbour)), Stored(0));
    assert_eq!(outcome(&mut rig, keyed("k")), Repeat(0));
}

#[test]
fn a_rejected_append_leaves_no_key() {
    let mut rig = Rig::new();
    let reply = rig.request(Op::Append(Append { match_seq_num: Some(5), ..keyed("k") }));
    assert_eq!(rejected(reply), Rejected::SeqNumMismatch(0));
    assert_eq!(outcome(&mut rig, keyed("k")), Stored(0));
}

#[test]
fn a_repeat_or_a_conflict_of_a_pending_batch_is_reported_only_when_that_batch_is_durable() {
    let mut rig = Rig::new();
    rig.send(Op::Append(keyed("k")));
    let tokens = ["k", "l", "k"].map(|key| rig.send(Op::Append(keyed(key))));
    let conflict = rig.send(Op::Append(with_key("l", append_op("s", batch(&[b"other"])))));
    rig.step(Event::BurstEnd);
    assert!(rig.replies.is_empty());
    rig.settle();
    let mut reply = |token| rig.replies.remove(&token).expect("a reply");
    assert_eq!(tokens.map(|token| Outcome::from(reply(token))), [Repeat(0), Stored(1), Repeat(0)]);
    assert_eq!(rejected(reply(conflict)), Rejected::IdempotencyKeyConflict);
}

#[test]
fn a_repeat_in_a_session_waits_for_the_batches_before_it() {
    let mut rig = Rig::new();
    outcome(&mut rig, keyed("old"));
    let session = Some(SessionId { worker: 0, number: 1 });
    let tokens = ["new", "old", "last"].map(|key| rig.send(Op::Append(Append { session, ..keyed(key) })));
    rig.step(Event::BurstEnd);
    assert!(rig.replies.is_empty());
    rig.settle();
    let outcomes = tokens.map(|token| Outcome::from(rig.replies.remove(&token).expect("a reply")));
    assert_eq!(outcomes, [Stored(1), Repeat(0), Stored(2)]);
}

#[test]
fn a_repeat_uses_up_its_batch_number_and_its_retry_outlasts_the_key() {
    let mut rig = Rig::new();
    outcome(&mut rig, keyed("old"));
    let batches = || [with_number(0, keyed("a")), with_number(1, keyed("old")), with_number(2, keyed("b"))];
    let check = |rig: &mut Rig| assert_eq!(batches().map(|it| outcome(rig, it)), [Stored(1), Repeat(0), Stored(2)]);
    check(&mut rig);
    rig = restarted(rig);
    check(&mut rig);
    write_checkpoint(&mut rig);
    rig = restarted(rig);
    rig.advance_time(WINDOW_MS + GRACE_MS);
    assert_eq!(keys_count(&rig), 0);
    check(&mut rig);
    assert_eq!(tail(&mut rig, "s"), 3);
}

#[test]
fn keys_survive_replay_and_checkpoints_of_several_pages() {
    let mut rig = Rig::new();
    rig.no_invariant_checks = true;
    for number in 0..1100 {
        rig.send(Op::Append(keyed(&number.to_string())));
        if number % 100 == 99 {
            rig.settle();
        }
    }
    write_checkpoint(&mut rig);
    assert_eq!(outcome(&mut rig, keyed("1100")), Stored(1100));
    let mut rig = restarted(rig);
    for number in [0, 1023, 1024, 1099, 1100] {
        assert_eq!(outcome(&mut rig, keyed(&number.to_string())), Repeat(number));
    }
    assert_eq!(keys_count(&rig), 1101);
}

#[test]
fn a_key_lasts_for_its_window_whatever_the_wall_clock_does() {
    for wall_ms in [1_000_000_000_000, 2_000_000_000_000] {
        let mut rig = Rig::new();
        outcome(&mut rig, keyed("early"));
        rig.advance_time(WINDOW_MS / 2);
        outcome(&mut rig, keyed("late"));
        rig.now.wall_ms = wall_ms;
        rig.advance_time(WINDOW_MS / 2);
        assert_eq!(outcome(&mut rig, keyed("early")), Repeat(0));
        rig.advance_time(GRACE_MS);
        assert_eq!(["late", "early"].map(|key| outcome(&mut rig, keyed(key))), [Repeat(1), Stored(2)]);
    }
}

#[test]
fn a_group_writes_nothing_once_its_keys_have_expired() {
    let mut rig = Rig::new();
    outcome(&mut rig, keyed("k"));
    rig.advance_time(WINDOW_MS + GRACE_MS);
    assert_eq!(keys_count(&rig), 0);
    let applied_index = |rig: &Rig| rig.shard.groups[rig.slot(target("s").group.0)].applied_index;
    let before = applied_index(&rig);
    rig.advance_time(WINDOW_MS);
    assert_eq!(applied_index(&rig), before);
    assert_eq!(keys_count(&restarted(rig)), 0);
}

#[test]
fn frequent_restarts_neither_shorten_the_window_nor_keep_a_key_for_ever() {
    let mut rig = Rig::new();
    outcome(&mut rig, keyed("k"));
    for round in 1..=7 {
        rig.advance_time(WINDOW_MS / 5);
        if round % 2 == 0 {
            write_checkpoint(&mut rig);
        }
        rig = restarted(rig);
        assert!(round > 5 || keys_count(&rig) == 1, "round {round}");
    }
    assert_eq!(outcome(&mut rig, keyed("k")), Stored(1));
}

#[test]
#[ignore = "slow"]
fn a_new_leader_keeps_the_committed_keys_for_the_rest_of_their_window() {
    let mut trio = Trio::with(|config| config.idempotency_window_us = 8_000_000);
    let group = target("s").group;
    let old = trio.leader(group);
    let append = |trio: &mut Trio, node, key| request(trio, node, Op::Append(keyed(key)));
    assert_eq!(append(&mut trio, old, "committed").map(Outcome::from), Some(Stored(0)));
    trio.run(2000);
    trio.isolated = Some(old);
    // A deposed leader cannot know whether the stream still exists, so it does not acknowledge the repeat either.
    let lost = ["lost", "lost", "committed"].map(|key| trio.rigs[old].send(Op::Append(keyed(key))));
    trio.run(3000);
    trio.isolated = None;
    trio.run(2000);
    for token in lost {
        assert!(matches!(trio.rigs[old].replies.remove(&token), Some(Reply::Failed(_))));
    }
    let new = trio.leader(group);
    assert_eq!(append(&mut trio, new, "committed").map(Outcome::from), Some(Repeat(0)));
    assert_eq!(append(&mut trio, new, "lost").map(Outcome::from), Some(Stored(1)));
    trio.run(3000);
    assert_eq!(trio.rigs.each_ref().map(keys_count), [1; 3]);
}

#[test]
fn keys_repeat_and_expire_in_a_full_log() {
    let mut rig = Rig::new();
    outcome(&mut rig, keyed("k"));
    while matches!(rig.append("bulk", &[&vec![b'x'; 1_000_000]]), Reply::Appended(_)) {}
    assert!(is_refused(&rig.request(Op::Append(keyed("new"))), &Unavailable::LogFull));
    assert_eq!([keyed("k"), with_number(0, keyed("k"))].map(|it| outcome(&mut rig, it)), [Repeat(0), Repeat(0)]);
    rig.advance_time(WINDOW_MS + GRACE_MS);
    assert_eq!(keys_count(&rig), 0);
}

fn rig_with_room_for(keys_count: usize) -> Rig {
    let config = ShardConfig { idempotency_keys_bytes_max: keys_count * KEY_BYTES, ..config() };
    Rig::recover_with(config, MemoryDisk::default()).expect("empty").0
}

/// Sends 20 new keys in one burst, and returns how many were accepted.
fn accepted_count(rig: &mut Rig, holder: Holder) -> usize {
    let mut send = |number| {
        let mut append = keyed(&format!("{holder:?} {number}"));
        append.target.holder = holder;
        rig.send(Op::Append(append))
    };
    let tokens: Vec<_> = (0..20).map(&mut send).collect();
    rig.settle();
    tokens.iter().filter(|token| !is_refused(&rig.replies[*token], &Unavailable::TooManyKeys)).count()
}

#[test]
fn at_the_bound_only_new_keys_are_refused_until_old_ones_expire() {
    let mut rig = rig_with_room_for(10);
    outcome(&mut rig, keyed("k"));
    assert_eq!(accepted_count(&mut rig, Holder::ANONYMOUS), 9);
    assert_eq!(rig.shard.stats().idempotency_keys_refused_total, 11);
    assert_eq!(outcome(&mut rig, keyed("k")), Repeat(0));
    assert_eq!(outcome(&mut rig, append_op("s", batch(&[b"x"]))), Stored(10));
    rig.shard.cx.config.idempotency_keys_bytes_max = KEY_BYTES;
    let mut rig = restarted(rig);
    assert_eq!(rig.shard.stats().idempotency_keys_bytes, 10 * KEY_BYTES as u64, "a lower bound evicts no key");
    rig.advance_time(WINDOW_MS + GRACE_MS);
    assert_eq!(accepted_count(&mut rig, Holder::ANONYMOUS), 1);
}

#[test]
fn one_principal_leaves_room_for_the_keys_of_another() {
    let mut rig = rig_with_room_for(20);
    appended(rig.append("s", &[b"first"]));
    let [greedy, other] = ["greedy", "other"].map(|name| accepted_count(&mut rig, Holder::named(name)));
    assert!(greedy >= 10 && other > 0, "{greedy} and {other} keys");
}

#[test]
fn a_new_stream_does_not_inherit_the_keys_of_a_deleted_one() {
    let mut rig = Rig::new();
    appended(rig.append("s", &[b"first"]));
    outcome(&mut rig, keyed("k"));
    assert!(matches!(rig.request(Op::DeleteStream { target: target("s") }), Reply::Done));
    assert!(matches!(rejected(rig.request(Op::Append(keyed("k")))), Rejected::StreamDeleting(..)));
    rig.advance_time(3000);
    assert_eq!(outcome(&mut rig, keyed("k")), Stored(0));
}

#[test]
fn a_restore_forgets_all_keys() {
    let mut rig = rig();
    outcome(&mut rig, keyed("k"));
    rig.advance_time(60_000);
    let from_tier = Rig::recover_with(tiered(), restored(&rig.disk, 0).0).expect("intact").0;
    let from_backup = back_up_while(&mut rig, |_, _| {}).expect("a backup").restore();
    for mut copy in [from_tier, from_backup] {
        assert_eq!([(); 2].map(|()| outcome(&mut copy, keyed("k"))), [Stored(1), Repeat(1)]);
    }
}

#[test]
fn a_key_is_not_logged_before_the_finalization() {
    let mut rig = rig_at(FeatureLevel(4));
    let reply = rig.request(Op::Append(keyed("k")));
    assert!(matches!(reply, Reply::Failed(Failure::Unavailable(Unavailable::Busy { .. }))), "{reply:?}");
    rig.step(Event::FeatureLevel(FeatureLevel(5)));
    assert_eq!(outcome(&mut rig, keyed("k")), Stored(0));
}
