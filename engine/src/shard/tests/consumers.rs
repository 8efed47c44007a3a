//! Consumers and subscriptions in one group: positions, commits, turns and lag.

mod backlog;
mod durability;
mod failures;
mod losses;
mod members;
mod seeks;
mod skips;
mod temporary;

use model::consumer::{ConsumerId, ConsumerKey, ConsumerLag, ConsumerStart, MemberId};
use model::{BasinId, NamePrefix, Rejected};

use super::{appended, rejected};
use crate::event::*;
use crate::shard::test_harness::{Rig, append_op, basin, batch, command, target};
use crate::stream::state::Stream;

const CONSUMER: ConsumerKey = ConsumerKey { basin: BasinId(1), id: ConsumerId(7) };

/// Returns a stream in the group of the stream `s`, whatever its name hashes to.
fn in_group(name: &str) -> Target {
    Target { group: target("s").group, ..target(name) }
}

fn op(action: ConsumerAction) -> Op {
    Op::consumer(target("s").group, action)
}

fn append_to(name: &str, count: usize) -> Op {
    Op::Append(Append { target: in_group(name), ..append_op(name, batch(&vec![&b"x"[..]; count])) })
}

fn append(rig: &mut Rig, name: &str, count: usize) {
    appended(rig.request(append_to(name, count)));
}

fn install_op(prefix: &str, start: ConsumerStart) -> Op {
    op(ConsumerAction::Install { consumer: CONSUMER, prefix: NamePrefix::of_stream(prefix).unwrap(), start })
}

fn install(rig: &mut Rig, prefix: &str, start: ConsumerStart) {
    assert!(matches!(rig.request(install_op(prefix, start)), Reply::Done));
}

fn with_consumer() -> Rig {
    let mut rig = Rig::new();
    install(&mut rig, "", ConsumerStart::Now);
    rig
}

fn row<'a>(rig: &'a Rig, name: &str) -> &'a Stream {
    let target = in_group(name);
    let streams = &rig.shard.groups[rig.slot(target.group.0)].applied.streams;
    streams.get(streams.find(target.basin_id, &target.stream).unwrap()).unwrap()
}

fn position(rig: &Rig, name: &str) -> Option<u64> {
    row(rig, name).position_of(CONSUMER.id).map(|position| position.seq_num)
}

fn commit_op(rig: &Rig, name: &str, seq_num: u64) -> Op {
    let positions = vec![StreamPosition::new(row(rig, name).id, seq_num)];
    op(ConsumerAction::Commit { consumer: CONSUMER, positions, term: 1 })
}

fn commit(rig: &mut Rig, name: &str, seq_num: u64) {
    let op = commit_op(rig, name, seq_num);
    assert_eq!(
        consumer_reply(rig.request(op)),
        ConsumerReply::Committed { deleted: Vec::new(), stale: Vec::new(), refused: Vec::new() }
    );
}

fn consumer_reply(reply: Reply) -> ConsumerReply {
    let Reply::Consumer(reply) = reply else { panic!("{reply:?}") };
    reply
}

fn described(rig: &mut Rig) -> ConsumerLag {
    let reply = consumer_reply(rig.request(op(ConsumerAction::Describe(CONSUMER))));
    let ConsumerReply::Description { lag, .. } = reply else { panic!("{reply:?}") };
    lag
}

/// Returns the streams and the records that the consumer is behind.
fn lag(rig: &mut Rig) -> (u64, u64) {
    let lag = described(rig);
    (lag.streams_behind, lag.records_behind)
}

fn states(rig: &mut Rig) -> Vec<InstallState> {
    let reply = consumer_reply(rig.request(op(ConsumerAction::List(ConsumerKey::MIN))));
    let ConsumerReply::Installed { consumers, next: None } = reply else { panic!("{reply:?}") };
    consumers.iter().map(|consumer| consumer.state).collect()
}

/// Returns the first session of a member. Its commit timeout is a minute, and it needs no heartbeats.
fn session(member: u64) -> MemberSession {
    let key = MemberKey { consumer: CONSUMER, id: MemberId(member) };
    MemberSession { key, session: 0, name: "".into(), home: None, commit_timeout_s: 60, concurrency: 1 }
}

/// Returns the attachment of a member, which has the same ID as the member.
fn attach(member: u64) -> Op {
    op(ConsumerAction::Attach(AttachmentId(member), session(member)))
}

/// Returns a poll of member 1. `ended` has the number of each turn that ends, and where it ends.
fn poll(received: u64, ended: &[(u64, u64)], turns_max: u32) -> Op {
    op(ConsumerAction::Poll(TurnPoll { turns_max, ..poll_of(1, received, ended) }))
}

fn poll_of(member: u64, received: u64, ended: &[(u64, u64)]) -> TurnPoll {
    let progress = ended.iter().map(|(turn, next)| TurnProgress { turn: *turn, end: TurnEnd::At(*next) }).collect();
    TurnPoll { received, progress, turns_max: 256, ..TurnPoll::first(session(member).key, AttachmentId(member)) }
}

/// Returns each turn as `stream@position`.
fn turns(reply: Reply) -> Vec<String> {
    let reply = consumer_reply(reply);
    let ConsumerReply::Turns(turns) = reply else { panic!("{reply:?}") };
    turns.iter().map(|turn| format!("{}@{}", turn.name, turn.seq_num)).collect()
}

fn create_streams(rig: &mut Rig, count: usize) {
    for number in 0..count {
        rig.send(append_to(&format!("s{number}"), 2));
    }
    rig.settle();
}

#[test]
fn a_consumer_has_a_position_only_in_matching_streams_on_which_it_is_behind() {
    let mut rig = Rig::new();
    append(&mut rig, "a/1", 2);
    install(&mut rig, "a/", ConsumerStart::Now);
    assert_eq!(lag(&mut rig), (0, 0));
    for (name, count) in [("a/1", 3), ("a/2", 1), ("a/1", 1), ("b", 1)] {
        append(&mut rig, name, count);
    }
    assert_eq!(["a/1", "a/2", "b"].map(|name| position(&rig, name)), [Some(2), Some(0), None]);
    assert_eq!(lag(&mut rig), (2, 5));
    commit(&mut rig, "a/1", 4);
    commit(&mut rig, "a/1", 3);
    commit(&mut rig, "a/2", 1);
    assert_eq!(["a/1", "a/2"].map(|name| position(&rig, name)), [Some(4), None]);
    assert_eq!(lag(&mut rig), (1, 2));
}

#[test]
fn a_commit_keeps_the_position_if_an_append_precedes_it_in_the_log() {
    let mut rig = with_consumer();
    append(&mut rig, "s", 1);
    rig.send(append_to("s", 1));
    commit(&mut rig, "s", 1);
    assert_eq!(position(&rig, "s"), Some(1));
}

#[test]
fn a_commit_beyond_the_tail_is_rejected() {
    let mut rig = with_consumer();
    append(&mut rig, "s", 1);
    let beyond = commit_op(&rig, "s", 2);
    assert!(matches!(rejected(rig.request(beyond)), Rejected::Invalid(_)));
    assert_eq!(position(&rig, "s"), Some(0));
}

#[test]
fn a_deleted_stream_loses_its_positions_and_its_cursors_do_not_reach_its_successor() {
    let mut rig = with_consumer();
    append(&mut rig, "s", 3);
    let stale = commit_op(&rig, "s", 2);
    rig.request(Op::DeleteStream { target: in_group("s") });
    assert_eq!((lag(&mut rig), rig.shard.cx.stats.unread_records_deleted_total), ((0, 0), 3));
    rig.advance_time(3000);
    assert_eq!(described(&mut rig).deleted_records, 3);
    append(&mut rig, "s", 3);
    assert_eq!(
        consumer_reply(rig.request(stale)),
        ConsumerReply::Committed { deleted: vec![0], stale: Vec::new(), refused: Vec::new() }
    );
    assert_eq!(position(&rig, "s"), Some(0));
}

#[test]
fn a_waiting_poll_gets_its_turn_in_the_step_that_applies_the_append() {
    let mut rig = with_consumer();
    rig.request(attach(1));
    let waiting = rig.send(poll(0, &[], 8));
    rig.send(append_to("s", 1));
    rig.step(Event::BurstEnd);
    assert!(!rig.replies.contains_key(&waiting));
    rig.complete_write(0);
    assert_eq!(turns(rig.replies.remove(&waiting).unwrap()), ["s@0"]);
}

#[test]
fn an_append_during_a_turn_gets_a_turn_only_after_that_one() {
    let mut rig = with_consumer();
    append(&mut rig, "s", 1);
    rig.request(attach(1));
    assert_eq!(turns(rig.request(poll(0, &[], 8))), ["s@0"]);
    let replaced = rig.send(poll(1, &[], 8));
    append(&mut rig, "s", 1);
    assert_eq!(turns(rig.request(poll(1, &[(0, 1)], 8))), ["s@1"]);
    assert!(turns(rig.replies.remove(&replaced).unwrap()).is_empty());
    assert_eq!(turns(rig.request(poll(1, &[(0, 1)], 8))), ["s@1"], "a repeated poll gets the same turn");
}

#[test]
fn a_busy_stream_joins_the_back_of_the_queue() {
    let mut rig = Rig::new();
    append(&mut rig, "s/quiet", 1);
    install(&mut rig, "s/", ConsumerStart::Now);
    rig.request(attach(1));
    rig.send(poll(0, &[], 1));
    rig.send(poll(0, &[], 0));
    for (name, count) in [("s/busy", 9), ("other", 1), ("s/quiet", 1)] {
        append(&mut rig, name, count);
    }
    assert_eq!(turns(rig.request(poll(0, &[], 1))), ["s/busy@0"]);
    assert_eq!(turns(rig.request(poll(1, &[(0, 1)], 1))), ["s/quiet@1"]);
    assert_eq!(turns(rig.request(poll(2, &[(1, 2)], 8))), ["s/busy@1"]);
}

#[test]
fn records_that_were_read_from_a_replica_further_along_get_no_second_turn() {
    let mut rig = with_consumer();
    rig.request(attach(1));
    append(&mut rig, "s", 1);
    assert_eq!(turns(rig.request(poll(0, &[], 8))), ["s@0"]);
    let waiting = rig.send(poll(1, &[(0, 2)], 8));
    append(&mut rig, "s", 1);
    append(&mut rig, "s", 1);
    assert_eq!(turns(rig.replies.remove(&waiting).unwrap()), ["s@2"]);
}

#[test]
fn the_age_of_the_oldest_record_follows_appends_and_commits() {
    let mut rig = with_consumer();
    rig.advance_time(100_000);
    append(&mut rig, "s", 2);
    rig.advance_time(30_000);
    append(&mut rig, "s", 2);
    append(&mut rig, "young", 1);
    assert_eq!(described(&mut rig).oldest_age_s, 30);
    let position = StreamPosition { since_s: row(&rig, "s").written_s, ..StreamPosition::new(row(&rig, "s").id, 3) };
    rig.request(op(ConsumerAction::Commit { consumer: CONSUMER, positions: vec![position], term: 1 }));
    rig.advance_time(5_000);
    assert_eq!(described(&mut rig).oldest_age_s, 5);
}

#[test]
fn a_search_of_the_backlog_returns_the_streams_that_are_furthest_behind() {
    let mut rig = with_consumer();
    for (name, count) in [("a", 2), ("b", 9), ("c", 1), ("d", 5)] {
        append(&mut rig, name, count);
    }
    for (records_min, limit, expected) in [(0, 3, &["b", "d", "a"][..]), (6, 3, &["b"])] {
        let reply = rig.request(op(ConsumerAction::Backlog { consumer: CONSUMER, from: 0, records_min, limit }));
        let ConsumerReply::Backlog { streams, next: None } = consumer_reply(reply) else { panic!("a last slice") };
        assert_eq!(streams.iter().map(|stream| stream.name.as_str()).collect::<Vec<_>>(), expected);
    }
}

#[test]
fn a_consumer_from_the_earliest_records_gets_turns_only_after_the_scan() {
    let mut rig = Rig::new();
    create_streams(&mut rig, 600);
    install(&mut rig, "s", ConsumerStart::Earliest);
    rig.request(attach(1));
    let waiting = rig.send(poll(0, &[], 1));
    append(&mut rig, "s0", 1);
    assert!(!rig.replies.contains_key(&waiting));
    assert_eq!(states(&mut rig), [InstallState::Scanning]);
    assert!(described(&mut rig).is_partial);
    rig.advance_time(100);
    assert!(!described(&mut rig).is_partial);
    assert_eq!(turns(rig.replies.remove(&waiting).unwrap()), ["s0@0"]);
    assert_eq!(lag(&mut rig), (600, 1201));
}

#[test]
fn removing_a_consumer_ends_its_session_and_frees_its_positions() {
    let mut rig = with_consumer();
    create_streams(&mut rig, 600);
    let streams_behind = |rig: &Rig| {
        let groups = &rig.shard.groups;
        groups.slots().map(|slot| groups[slot].applied.streams.streams_behind(CONSUMER.id)).sum::<u64>()
    };
    rig.request(attach(1));
    let waiting = rig.send(poll(0, &[], 0));
    assert_eq!(streams_behind(&rig), 600);
    rig.request(op(ConsumerAction::Uninstall(CONSUMER)));
    assert_eq!(consumer_reply(rig.replies.remove(&waiting).unwrap()), ConsumerReply::Detached);
    assert_eq!(consumer_reply(rig.request(attach(2))), ConsumerReply::NotInstalled);
    rig.advance_time(100);
    append(&mut rig, "s0", 1);
    assert!(states(&mut rig).is_empty());
    assert_eq!((position(&rig, "s0"), streams_behind(&rig)), (None, 0));
}

#[test]
fn reserved_positions_count_towards_the_limit_on_streams_but_never_stop_an_append() {
    let mut rig = Rig::new();
    create_streams(&mut rig, 16);
    append(&mut rig, "other", 1);
    install(&mut rig, "s", ConsumerStart::Now);
    assert_eq!(rig.shard.usage().used.streams, 17 + 4);
    rig.shard.cx.streams_max = 20;
    append(&mut rig, "s0", 1);
    assert_eq!(rejected(rig.request(append_to("new", 1))), Rejected::TooManyStreams);
    let reply = consumer_reply(rig.request(op(ConsumerAction::List(ConsumerKey::MIN))));
    assert!(matches!(reply, ConsumerReply::Installed { consumers, .. } if consumers[0].is_over_budget));
    rig.request(op(ConsumerAction::Uninstall(CONSUMER)));
    rig.advance_time(100);
    append(&mut rig, "new", 1);
}

#[test]
fn a_basin_at_its_share_of_positions_leaves_room_for_another() {
    let mut rig = Rig::new();
    rig.shard.cx.streams_max = 400;
    let install_in = |rig: &mut Rig, basin, id| {
        let consumer = ConsumerKey { basin, id: ConsumerId(id) };
        rig.request(op(ConsumerAction::Install { consumer, prefix: NamePrefix::empty(), start: ConsumerStart::Now }));
    };
    (0..64).for_each(|id| install_in(&mut rig, CONSUMER.basin, id));
    install_in(&mut rig, BasinId(2), 64);
    let is_created = |number: &u32| matches!(rig.request(append_to(&format!("s{number}"), 1)), Reply::Appended(_));
    let count = (0..).take_while(is_created).count();
    assert!((8..=3 * 400 / 64).contains(&count), "{count}");
    let elsewhere = Target { basin_id: BasinId(2), ..in_group("s") };
    appended(rig.request(Op::Append(Append { target: elsewhere, ..append_op("s", batch(&[b"x"])) })));
}

#[test]
fn deleting_a_basin_removes_its_consumers_for_good() {
    let mut rig = with_consumer();
    append(&mut rig, "s", 1);
    rig.request(Op::DeleteBasin { basin: basin() });
    rig.advance_time(3000);
    install(&mut rig, "", ConsumerStart::Now);
    assert!(states(&mut rig).is_empty());
}

#[test]
fn a_read_reports_the_trim_point_on_request_or_if_it_has_missed_records() {
    let mut rig = Rig::new();
    append(&mut rig, "s", 5);
    appended(rig.request(Op::Append(append_op("s", command("trim", &3_u64.to_be_bytes())))));
    for (reports_trim_point, from_seq_num, expected) in [(true, 3, 3), (false, 3, 0), (false, 2, 3)] {
        let limits = ReadLimits { reports_trim_point, ..ReadLimits::default() };
        let reply = rig.request(Op::Read(Read::new(target("s"), ReadStart::SeqNum(from_seq_num), limits)));
        let Reply::Read(read) = reply else { panic!("{reply:?}") };
        assert_eq!(read.trim_point, expected);
    }
}

#[test]
fn a_session_misses_trimmed_records_only_after_the_grace_period() {
    let mut rig = Rig::new();
    append(&mut rig, "s", 5);
    appended(rig.request(Op::Append(append_op("s", command("trim", &3_u64.to_be_bytes())))));
    for expected in [0, 3] {
        let reply = rig.request(Op::Read(Read::continuation(target("s"), 1, ReadLimits::default())));
        let Reply::Read(read) = reply else { panic!("{reply:?}") };
        assert_eq!(read.trim_point, expected);
        rig.advance_time(11_000);
    }
}
