//! Tests of reads from the disk, in a log in which the appends of a stream are far apart.

use std::ops::Range;

use model::{Failure, Holder, Unavailable};

use crate::event::{Effect, Effects, Event, Follow, Op, Read, ReadLimits, ReadStart, Reply};
use crate::shard::ShardConfig;
use crate::shard::read::disk::{QUEUED_READS_MAX, RANGES_MAX};
use crate::shard::test_harness::*;

#[test]
fn scattered_appends_are_requested_at_once_and_may_arrive_in_any_order() {
    // The appends fill more than a segment, so some are indexed in a table and the others in memory.
    let mut rig = interleaved(40, 300_000);
    let mut next = 0;
    let mut replies_count = 0;
    while next < 40 {
        let (token, mut requests) = start(&mut rig, read(next, limits()));
        let end = next + requests.len() as u64;
        requests.reverse();
        assert_eq!(numbers(finish(&mut rig, token, requests)), next..end);
        next = end;
        replies_count += 1;
    }
    assert_eq!(replies_count, 2, "one for the table and one for memory");
    assert!(rig.read_bytes <= 40 * 8192, "the gaps are not read: {}", rig.read_bytes);
}

#[test]
fn gaps_are_not_read_even_if_several_appends_fit_into_an_index_window() {
    let mut rig = interleaved(30, 96 << 10);
    assert_eq!(numbers(rig.request(read(0, limits()))), 0..30);
    assert!(rig.read_bytes <= 30 * 8192, "{}", rig.read_bytes);
}

#[test]
fn read_requests_no_more_than_its_limits_allow() {
    let mut rig = interleaved(100, 300_000);
    // Index the last appends in a table too.
    rig.fill_segment();
    for (limits, requests_count) in [
        (limits(), RANGES_MAX),
        (ReadLimits { count: Some(3), ..limits() }, 3),
        (ReadLimits { end_seq_num: Some(20), ..limits() }, 20),
        (ReadLimits { bytes: Some(5000), ..limits() }, 4),
        (ReadLimits { bytes: Some(5000), whole_frames: true, ..limits() }, 4),
    ] {
        // The first read caches the table blocks that it needs. A later one finds its rows without waiting.
        rig.read_all("s", 0);
        let (token, requests) = start(&mut rig, read(0, limits));
        assert_eq!(requests.len(), requests_count, "{limits:?}");
        assert!(matches!(finish(&mut rig, token, requests), Reply::Read(read) if !read.is_empty()));
    }
}

#[test]
fn session_reads_each_byte_from_the_disk_once_although_its_appends_fill_no_batch() {
    let mut rig = interleaved(1, 100);
    let bodies: Vec<&[u8]> = vec![&[7; 300]; 600];
    for _ in 0..20 {
        assert!(matches!(rig.append("s", &bodies), Reply::Appended(_)));
    }
    for batches in [1, 4] {
        let mut next = 1;
        let mut delivered_bytes = 0;
        rig.read_bytes = 0;
        while next < 1 + 20 * 600 {
            let reply = rig.request(read(next, ReadLimits { batches, keeps_fetched: true, ..limits() }));
            let Reply::Read(reply) = reply else { panic!("{reply:?}") };
            assert!(reply.batches.iter().all(|batch| batch.records_count <= 1000));
            delivered_bytes += reply.batches.iter().flat_map(|batch| &batch.runs).map(|run| run.len()).sum::<usize>();
            next = reply.next_seq_num;
        }
        let percent = 100 * rig.read_bytes as usize / delivered_bytes;
        assert!((100..110).contains(&percent), "{percent} % with {batches} batches");
    }
}

#[test]
fn corrupt_frame_fails_only_its_own_records() {
    // With small gaps, the appends share an index entry.
    for gap_bytes in [300_000, 100] {
        let mut rig = interleaved(10, gap_bytes);
        let (segment, offset) = find_body(&rig.disk, &body(4));
        rig.disk.segments.get_mut(&segment).expect("it was found")[offset] ^= 1;
        assert_eq!(numbers(rig.request(read(0, limits()))), 0..4);
        assert!(matches!(rig.request(read(4, limits())), Reply::Failed(Failure::Corrupt(_))));
        assert_eq!(numbers(rig.request(read(5, limits()))), 5..10);
    }
}

#[test]
fn device_error_ends_the_reply_before_its_range() {
    let mut rig = interleaved(10, 300_000);
    let (segment, at) = find_body(&rig.disk, &body(4));
    rig.unreadable = Some((segment, at..at + 1));
    assert_eq!(numbers(rig.request(read(0, limits()))), 0..4);
    let reply = rig.request(read(4, limits()));
    assert!(matches!(&reply, Reply::Failed(Failure::Corrupt(problem)) if problem == "no such sector"), "{reply:?}");
}

#[test]
fn follow_that_is_cancelled_between_two_ranges_gets_no_reply() {
    let mut rig = interleaved(10, 300_000);
    let (token, mut requests) = start(&mut rig, follow());
    let rest = requests.split_off(5);
    complete(&mut rig, requests);
    rig.send(Op::CancelFollow(token));
    complete(&mut rig, rest);
    assert!(!rig.replies.contains_key(&token));
    assert_eq!(rig.shard.log.reads_count(), 0);
}

#[test]
fn reads_beyond_the_budget_wait_in_order_and_appends_do_not() {
    let mut rig = interleaved(10, 300_000);
    rig.shard.cx.config.read_bytes_max = 1;
    rig.held_log_reads = Some(Vec::new());
    let [first, second, cancelled, last] = [(); 4].map(|()| rig.send(follow()));
    rig.send(Op::CancelFollow(cancelled));
    assert!(matches!(rig.append("other", &[b"x"]), Reply::Appended(_)));
    for token in [first, second, last] {
        let requests = rig.held_log_reads.replace(Vec::new()).expect("reads are held");
        assert_eq!(requests.len(), 10, "one read is in flight");
        for request in requests {
            let Effect::ReadLog { id, segment, offset, len } = request else { unreachable!("a log read") };
            let bytes = rig.disk.segments[&segment][offset as usize..][..len as usize].to_vec();
            rig.step(Event::LogRead { id, result: Ok(bytes.into()) });
        }
        assert_eq!(numbers(rig.replies.remove(&token).expect("the oldest read has a reply")), 0..10);
    }
    assert_eq!(rig.shard.log.reads_count(), 0);
    assert!(!rig.replies.contains_key(&cancelled));
}

#[test]
fn long_queue_rejects_new_readers_but_serves_other_holders_and_those_that_have_started() {
    let test = || {
        let mut rig = interleaved(2, 300_000);
        rig.shard.cx.config.read_bytes_max = 1;
        let (_, requests) = start(&mut rig, follow());
        (0..QUEUED_READS_MAX).for_each(|_| _ = rig.send(read(0, limits())));
        let new = rig.send(read(0, limits()));
        let mut of_other_holder = read(0, limits());
        of_other_holder.set_holder(Holder(2));
        let other = rig.send(of_other_holder);
        let started = rig.send(follow());
        assert!(matches!(rig.replies[&new], Reply::Failed(Failure::Unavailable(Unavailable::Busy { .. }))));
        assert_eq!(numbers(finish(&mut rig, started, requests)), 0..2);
        assert_eq!(numbers(rig.replies.remove(&other).expect("it has waited")), 0..2);
    };
    // The rig completes each queued read inside the previous one, which needs a deep stack without optimisation.
    std::thread::Builder::new().stack_size(64 << 20).spawn(test).unwrap().join().unwrap();
}

#[test]
fn queued_read_continues_on_the_timer_after_a_long_step() {
    let mut rig = interleaved(1, 300_000);
    for _ in 0..5 {
        (0..700).for_each(|_| _ = rig.send(Op::Append(append_op("tiny", batch(&[b"x"])))));
        rig.settle();
    }
    rig.append("other", &[b"x"]);
    rig.shard.cx.config.read_bytes_max = 1;
    let (long, requests) = start(&mut rig, Op::Read(Read::new(target("tiny"), ReadStart::SeqNum(0), limits())));
    let queued = rig.send(follow());
    finish(&mut rig, long, requests);
    assert!(!rig.replies.contains_key(&queued), "the scan has used up the step");
    rig.advance_time(0);
    assert_eq!(numbers(rig.replies.remove(&queued).expect("the timer is due at once")), 0..1);
}

/// Returns a shard without a tail cache, in which each append to stream `s` is followed by `gap_bytes` of another one.
fn interleaved(appends_count: u64, gap_bytes: usize) -> Rig {
    let config = ShardConfig { cache_bytes_max: 1, segments_max: 12, ..config() };
    let mut rig = Rig::recover_with(config, MemoryDisk::default()).expect("an empty log").0;
    rig.request(Op::CreateBasin {
        basin: basin(),
        config: Default::default(),
        request_key: None,
        holder: Holder::ANONYMOUS,
    });
    for number in 0..appends_count {
        assert!(matches!(rig.append("s", &[&body(number)]), Reply::Appended(_)));
        assert!(matches!(rig.append("other", &[&vec![0; gap_bytes]]), Reply::Appended(_)));
    }
    rig
}

fn body(number: u64) -> Vec<u8> {
    format!("record {number:03}").repeat(100).into_bytes()
}

fn limits() -> ReadLimits {
    ReadLimits { batches: 4, ..ReadLimits::default() }
}

fn read(from: u64, limits: ReadLimits) -> Op {
    Op::Read(Read::new(target("s"), ReadStart::SeqNum(from), limits))
}

fn follow() -> Op {
    Op::Follow(Follow { target: target("s"), from_seq_num: 0, limits: limits() })
}

/// Sends a request. Returns its token, and the log reads that it has started.
fn start(rig: &mut Rig, op: Op) -> (u64, Vec<Effect>) {
    rig.held_log_reads = Some(Vec::new());
    (rig.send(op), rig.held_log_reads.take().expect("it was just set"))
}

fn complete(rig: &mut Rig, requests: Vec<Effect>) {
    let mut effects = Effects::default();
    requests.into_iter().for_each(|request| effects.push(request));
    rig.execute(&mut effects);
}

fn finish(rig: &mut Rig, token: u64, requests: Vec<Effect>) -> Reply {
    complete(rig, requests);
    rig.replies.remove(&token).expect("the read has a reply")
}

/// Checks that a reply has consecutive records with the right bodies, and returns their sequence numbers.
fn numbers(reply: Reply) -> Range<u64> {
    let Reply::Read(reply) = reply else { panic!("{reply:?}") };
    let records = records_of(&reply);
    let numbers = reply.next_seq_num - records.len() as u64..reply.next_seq_num;
    let found = records.into_iter().map(|(position, body)| (position.seq_num, body));
    assert!(found.eq(numbers.clone().map(|number| (number, body(number)))));
    numbers
}
