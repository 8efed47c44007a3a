//! Many small streams whose records are only in the tier: their reads, and the order of their turns.

use tiering::ReadPattern;

use super::members::Waiting;
use super::*;
use crate::shard::test_harness::records_of;
use crate::shard::tests::tier;

const STREAMS: [&str; 3] = ["a", "b", "c"];
const CHUNKS_COUNT: u64 = 8;

/// Returns a shard with cold caches. Each of the streams has one record in each chunk of their group.
fn with_scattered_streams() -> Rig {
    let mut rig = tier::rig();
    rig.no_invariant_checks = true;
    for number in 0..CHUNKS_COUNT {
        STREAMS.iter().for_each(|name| append(&mut rig, name, 1));
        // Chunks of different sizes are not merged.
        let padding = vec![0; if number % 2 == 0 { 1 } else { 100_000 }];
        appended(
            rig.request(Op::Append(Append { target: in_group("padding"), ..append_op("padding", batch(&[&padding])) })),
        );
        rig.advance_time(100_000);
    }
    for _ in 0..60 {
        appended(rig.append("bulk", &[&vec![0; 1_000_000]]));
        rig.advance_time(100);
    }
    let mut rig = Rig::recover_at(tier::tiered(), rig.disk, rig.now).expect("the log is intact").0;
    rig.settle();
    rig
}

fn install_at_earliest(rig: &mut Rig) {
    install(rig, "", ConsumerStart::Earliest);
    rig.advance_time(100);
}

fn read_op(limits: ReadLimits) -> Op {
    Op::Read(Read::continuation(in_group("b"), 0, ReadLimits { batches: 1, ..limits }))
}

fn read_count(rig: &mut Rig, limits: ReadLimits) -> u64 {
    let Reply::Read(reply) = rig.request(read_op(limits)) else { panic!("a read") };
    (records_of(&reply).len() + reply.frames.list.len()) as u64
}

#[test]
#[ignore = "slow"]
fn one_read_covers_the_chunks_of_its_records_unless_it_is_a_turn() {
    let mut rig = with_scattered_streams();
    assert_eq!(read_count(&mut rig, ReadLimits::default()), CHUNKS_COUNT);
    assert_eq!(read_count(&mut rig, ReadLimits { whole_frames: true, ..ReadLimits::default() }), CHUNKS_COUNT);
    assert_eq!(read_count(&mut rig, ReadLimits { reports_trim_point: true, ..ReadLimits::default() }), 1);
    rig.held_log_reads = Some(Vec::new());
    rig.send(read_op(ReadLimits { count: Some(3), ..ReadLimits::default() }));
    let held = rig.held_log_reads.take().expect("reads are held");
    let [Effect::Tier(TierJob::Read(_, read))] = &held[..] else { panic!("{held:?}") };
    assert!(matches!(&read.pattern, ReadPattern::Stream { arrivals_s, end_seq_num: 3 } if arrivals_s.len() == 3));
}

/// Returns the turns of a member that takes one at a time. `end` returns the position at which a turn ends.
fn turns_in_order(rig: &mut Rig, count: u64, end: impl Fn(&Turn) -> u64) -> Vec<Turn> {
    rig.request(attach(1));
    let mut turns: Vec<Turn> = Vec::new();
    for number in 0..count {
        let ended: Vec<_> = turns.last().map(|turn| (turn.number, end(turn))).into_iter().collect();
        let report = TurnPoll { slow_turns_max: 0, ..poll_of(1, number, &ended) };
        Waiting::start(rig, report.clone());
        rig.settle();
        let reply = rig.request(op(ConsumerAction::Poll(TurnPoll { slow_turns_max: 1, ..report })));
        let ConsumerReply::Turns(granted) = consumer_reply(reply) else { panic!("turns") };
        turns.extend(granted);
    }
    turns
}

#[test]
#[ignore = "slow"]
fn a_member_gets_four_chunks_of_every_stream_before_the_next_four() {
    let mut rig = with_scattered_streams();
    install_at_earliest(&mut rig);
    let padding = commit_op(&rig, "padding", CHUNKS_COUNT);
    rig.request(padding);
    let turns = turns_in_order(&mut rig, 3 * CHUNKS_COUNT, |turn| turn.seq_num + 1);
    assert_eq!(turns.iter().map(|turn| turn.name.as_str()).collect::<String>(), "aaaabbbbccccaaaabbbbcccc");
}

#[test]
#[ignore = "slow"]
fn a_stream_whose_turns_deliver_nothing_holds_up_no_other() {
    let mut rig = with_scattered_streams();
    install_at_earliest(&mut rig);
    let turns = turns_in_order(&mut rig, 4, |turn| turn.seq_num + u64::from(turn.name.as_str() != "a"));
    assert_eq!(turns.iter().filter(|turn| turn.name.as_str() == "b").count(), 2);
}

#[test]
#[ignore = "slow"]
fn uploaded_records_that_are_still_on_disk_do_not_wait_for_the_tier() {
    let mut rig = with_scattered_streams();
    append(&mut rig, "local", 1);
    rig.fill_segment();
    rig.advance_time(1_000);
    install_at_earliest(&mut rig);
    let segment = row(&rig, "local").index.cold().expect("the record is in a table").first;
    assert!(segment <= rig.shard.groups.uploaded_through(target("s").group), "the record is uploaded");
    assert!(rig.shard.log.segments().contains(segment), "the record is on disk");
    assert_eq!(lag(&mut rig), (5, 4 * CHUNKS_COUNT + 1));
    rig.request(attach(1));
    let fast_only = TurnPoll { slow_turns_max: 0, ..poll_of(1, 0, &[]) };
    let waiting = Waiting::start(&mut rig, fast_only);
    // The lookups continue in a new burst after each table block.
    (0..20).for_each(|_| rig.settle());
    assert_eq!(waiting.turns(&mut rig), ["local@0"]);
}
