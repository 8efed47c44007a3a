//! Tests of the lanes: ordering and wakeups under contention, and the accounting of outstanding requests.

use std::sync::atomic::Ordering;
use std::thread;
use std::time::Duration;

use coordinators::consumer_groups::{GroupKey, GroupOp, GroupRequest, Membership, SyncRequest};
use model::record::{BatchBuilder, Span};
use model::{BasinId, BasinName, Failure, GroupId, Holder, StreamName};
use rustix::event::{PollFd, PollFlags, Timespec, poll};

use super::*;
use crate::event::{Append, Follow, ReadLimits, SessionId, Target};

const APPEND_BYTES_MAX: usize = 64 << 20;

/// Returns a worker port and the inboxes of its shards.
fn port(shards_count: usize) -> (WorkerPort, Vec<Arc<Inbox>>) {
    let inboxes: Vec<_> = (0..shards_count).map(|_| Arc::new(Inbox::new(vec![Arc::default()]).unwrap())).collect();
    let doorbell = Arc::new(Doorbell::new().unwrap());
    let clock = Clock::start();
    (WorkerPort::new(0, clock, doorbell, &inboxes, APPEND_BYTES_MAX, None), inboxes)
}

fn target() -> Target {
    Target {
        group: GroupId(1),
        basin_id: BasinId(1),
        basin: BasinName::try_from("basin-of-tests").unwrap(),
        stream: StreamName::try_from("stream").unwrap(),
        stream_id: None,
        create_token: model::claim::CreateToken::default(),
        holder: Holder::ANONYMOUS,
    }
}

fn get_config() -> Op {
    Op::GetStreamConfig { target: target() }
}

fn follow() -> Op {
    Op::Follow(Follow { target: target(), from_seq_num: 0, limits: ReadLimits::default() })
}

fn session_append(bytes: usize) -> Op {
    let mut builder = BatchBuilder::new(vec![0u8; bytes].into());
    builder.push(None, Span::default(), Span::new(0, bytes).unwrap()).unwrap();
    let session = Some(SessionId { worker: 0, number: 0 });
    Op::Append(Append { session, ..Append::new(target(), builder.finish().unwrap()) })
}

/// Sends `op` until it is rejected, and returns the number of accepted requests. No request must have ended yet.
fn fill(port: &mut WorkerPort, shard: u16, op: &Op) -> usize {
    let before = port.outstanding();
    while port.send(ShardId(shard), port.outstanding() as u64, 0, op.clone()).is_ok() {}
    port.outstanding() - before
}

/// Responds as shard 0.
fn respond(port: &WorkerPort, response: ShardResponse) {
    port.lanes[0].lane.push_response(response);
    port.doorbell.ring_lane(0);
}

/// Blocks like a driver. Fails the test on a timeout, which means that a wakeup was lost.
fn sleep(doorbell: &Doorbell) {
    let timeout = Timespec { tv_sec: 20, tv_nsec: 0 };
    assert_eq!(poll(&mut [PollFd::new(doorbell, PollFlags::IN)], Some(&timeout)).unwrap(), 1, "a wakeup was lost");
}

/// Runs a fake shard that replies to every request, until the stop flag is set.
fn echo(shard: usize, inbox: &Inbox, worker: &Doorbell) {
    loop {
        let reply = |request: Request| {
            inbox.lanes[0].push_response(ShardResponse::Reply(request.reply_to.token, Reply::Done));
        };
        if inbox.take_requests(0, reply) > 0 {
            worker.ring_lane(shard);
            continue;
        }
        if inbox.stop.load(Ordering::Acquire) {
            return;
        }
        inbox.doorbell.announce_sleep();
        if !inbox.has_input(true) {
            sleep(&inbox.doorbell);
            inbox.doorbell.clear();
        }
        inbox.doorbell.cancel_sleep();
    }
}

#[test]
#[ignore = "slow"]
fn contended_lanes_lose_no_wakeup_and_preserve_order() {
    const REQUESTS: u64 = 60_000;
    // A small window makes both sides sleep often. A large one makes them race, and exceeds a burst.
    for window in [1, 3, 2000] {
        let (mut port, inboxes) = port(2);
        let worker = Arc::clone(&port.doorbell);
        thread::scope(|scope| {
            for (shard, inbox) in inboxes.iter().enumerate() {
                let worker = Arc::clone(&worker);
                scope.spawn(move || echo(shard, inbox, &worker));
            }
            let mut sent = [0u64; 2];
            let mut replied = [0u64; 2];
            while replied.iter().sum::<u64>() < REQUESTS {
                for (shard, sent) in (0u16..).zip(&mut sent) {
                    // The token encodes the shard and a sequence number.
                    while *sent < (REQUESTS / 2).min(replied[usize::from(shard)] + window) {
                        port.send(ShardId(shard), *sent * 2 + u64::from(shard), 0, get_config()).unwrap();
                        *sent += 1;
                    }
                }
                port.flush();
                let drained = port.drain(|token, _| {
                    let shard = usize::try_from(token % 2).unwrap();
                    assert_eq!(token / 2, replied[shard], "replies arrive in order");
                    replied[shard] += 1;
                });
                if drained == 0 && port.prepare_sleep() {
                    sleep(&worker);
                    port.on_wake();
                }
            }
            for inbox in &inboxes {
                inbox.set_flag(&inbox.stop);
            }
        });
        assert_eq!(port.outstanding(), 0);
    }
}

#[test]
fn a_full_lane_rejects_requests_until_a_reply_arrives() {
    let (mut port, inboxes) = port(1);
    assert_eq!(fill(&mut port, 0, &get_config()), 8192);
    // The shard has dequeued the requests, but they are still outstanding.
    while inboxes[0].take_requests(0, drop) > 0 {}
    assert!(matches!(port.send(ShardId(0), 9000, 0, get_config()), Err(Op::GetStreamConfig { .. })));
    respond(&port, ShardResponse::Reply(0, Reply::Done));
    assert_eq!(port.drain(|token, _| assert_eq!(token, 0)), 1);
    port.send(ShardId(0), 9000, 0, get_config()).unwrap();
}

#[test]
fn stalled_shards_hold_only_a_part_of_the_memory_for_appends() {
    let (mut port, _inboxes) = port(64);
    let bytes = 64 << 10;
    let append = session_append(64 << 10);
    let held: usize = (0..16).map(|shard| fill(&mut port, shard, &append)).sum();
    assert!(held * bytes < APPEND_BYTES_MAX * 2 / 3, "{held} appends");
    assert!(fill(&mut port, 16, &append) > 0, "another shard accepts appends");
    assert!(fill(&mut port, 0, &get_config()) > 4096, "appends do not keep out other requests");
    assert_eq!(port.free_append_slots(ShardId(0)), 0);
    let forwarded = port.send_forwarded(Some(NodeId(2)), ShardId(0), u64::MAX, 0, append);
    assert!(forwarded.is_ok(), "a forwarded append uses the memory of another node");
}

#[test]
fn only_cancelled_follows_keep_out_further_follows() {
    let (mut port, _inboxes) = port(1);
    for token in 0..10_000 {
        port.send(ShardId(0), token, 0, follow()).unwrap();
    }
    for token in 0..8192 {
        port.send(ShardId(0), 0, 0, Op::CancelFollow(token)).unwrap();
    }
    assert!(port.send(ShardId(0), 10_000, 0, follow()).is_err());
    port.send(ShardId(0), 10_001, 0, get_config()).unwrap();
    respond(&port, ShardResponse::FollowCancelled(0));
    assert_eq!(port.drain(|_, _| {}), 1);
    port.send(ShardId(0), 10_000, 0, follow()).unwrap();
}

#[test]
fn a_closed_shard_delivers_its_replies_and_fails_all_other_requests() {
    let (mut port, inboxes) = port(2);
    for (token, op) in (0..).zip([session_append(1), session_append(1), follow()]) {
        port.send(ShardId(0), token, 0, op).unwrap();
    }
    assert_eq!(inboxes[0].take_requests(0, drop), 3);
    port.send(ShardId(0), 3, 0, session_append(1)).unwrap();
    port.send(ShardId(1), 4, 0, get_config()).unwrap();
    respond(&port, ShardResponse::Reply(0, Reply::Done));
    inboxes[0].close(ShardId(0), &[Arc::clone(&port.doorbell)]);
    let outcomes = |port: &mut WorkerPort| {
        assert!(!port.prepare_sleep());
        let mut outcomes = Vec::new();
        port.drain(|token, reply| {
            let reason = if let Reply::Failed(Failure::Unavailable(reason)) = reply { Some(reason) } else { None };
            outcomes.push((token, reason));
        });
        assert!(port.prepare_sleep());
        outcomes.sort_by_key(|(token, _)| *token);
        outcomes
    };
    let unknown = Some(Unavailable::LeaderUnreachable);
    let refused = || Some(Unavailable::NotLeader);
    assert_eq!(outcomes(&mut port), [(0, None), (1, unknown), (2, refused()), (3, refused())]);
    port.send(ShardId(0), 5, 0, session_append(1)).unwrap();
    assert_eq!(outcomes(&mut port), [(5, refused())]);
    assert_eq!(port.outstanding(), 1, "the other shard is unaffected");
}

#[test]
fn the_lanes_that_have_requests_share_a_burst() {
    let inbox = Inbox::new((0..200).map(|_| Arc::default()).collect()).unwrap();
    // Lanes 3 and 131 have the same bit.
    for (worker, count) in [(3u16, 2400), (131, 600), (199, 1)] {
        for token in 0..count {
            let reply_to = ReplyTo { worker, token };
            let request = Request { reply_to, arrived_us: 0, forwarded_by: None, op: get_config() };
            inbox.lanes[usize::from(worker)].push_request(request);
        }
        inbox.doorbell.mark_lane(worker.into());
    }
    let bursts: Vec<_> = (0..5).map(|turn| inbox.take_requests(turn, drop)).collect();
    assert_eq!(bursts, [341 + 341 + 1, 512 + 259, 1024, 523, 0]);
    assert!(!inbox.has_input(true));
}

#[test]
fn a_port_plans_no_slots_for_further_shards() {
    assert!(WorkerPort::bytes_max(64) < WorkerPort::bytes_max(8) * 11 / 10);
}

#[test]
fn a_cancelled_follow_is_outstanding_until_confirmed() {
    let (mut port, inboxes) = port(1);
    let lane = &inboxes[0].lanes[0];
    port.send(ShardId(0), 7, 0, follow()).unwrap();
    port.send(ShardId(0), 0, 0, Op::CancelFollow(7)).unwrap();
    port.send(ShardId(0), 0, 0, Op::CancelFollow(7)).unwrap();
    // The cancellation is sent only once.
    assert!(matches!(lane.pop_request().unwrap().op, Op::Follow(_)));
    port.flush();
    assert!(matches!(lane.pop_request().unwrap().op, Op::CancelFollow(7)));
    port.flush();
    assert!(lane.pop_request().is_none());
    // A reply that was already in flight is delivered, but the request stays outstanding.
    respond(&port, ShardResponse::Reply(7, Reply::Done));
    assert_eq!(port.drain(|token, _| assert_eq!(token, 7)), 1);
    assert_eq!(port.outstanding(), 1);
    respond(&port, ShardResponse::FollowCancelled(7));
    assert_eq!(port.drain(|_, _| panic!("a confirmation is not a reply")), 1);
    assert_eq!(port.outstanding(), 0);
    // Nothing to cancel any more.
    port.send(ShardId(0), 0, 0, Op::CancelFollow(7)).unwrap();
    assert!(lane.pop_request().is_none());
}

#[test]
fn operations_without_a_reply_are_never_rejected() {
    let (mut port, inboxes) = port(1);
    let outstanding = fill(&mut port, 0, &get_config());
    for number in 0..10 {
        port.send(ShardId(0), 0, 0, Op::EndSession(SessionId { worker: 0, number })).unwrap();
    }
    let mut ended = Vec::new();
    while let Some(request) = inboxes[0].lanes[0].pop_request() {
        if let Op::EndSession(session) = request.op {
            ended.push(session.number);
        }
        port.flush();
    }
    assert_eq!(ended, (0..10).collect::<Vec<_>>());
    assert_eq!(port.outstanding(), outstanding);
}

#[test]
fn a_busy_side_is_not_signalled() {
    let doorbell = Doorbell::new().unwrap();
    let is_readable = || {
        let none = Timespec { tv_sec: 0, tv_nsec: 0 };
        poll(&mut [PollFd::new(&doorbell, PollFlags::IN)], Some(&none)).unwrap() == 1
    };
    doorbell.ring();
    assert!(!is_readable());
    doorbell.announce_sleep();
    doorbell.ring();
    doorbell.ring();
    assert!(is_readable());
    doorbell.clear();
    assert!(!is_readable());
    thread::sleep(Duration::from_millis(1));
    doorbell.ring();
    assert!(!is_readable(), "each sleep announcement causes at most one wakeup");
}

#[test]
fn a_request_that_waits_for_other_members_takes_no_slot() {
    let (mut port, _inboxes) = port(1);
    let member = Membership::NONE;
    let key = GroupKey::new(BasinId(1), "g").unwrap();
    let sync = SyncRequest { member, protocol_type: None, protocol_name: None, assignments: Vec::new() };
    let outstanding = fill(&mut port, 0, &get_config());
    let op = Op::consumer_group(GroupId(1), GroupRequest::Group(key, GroupOp::Sync(sync)));
    port.send(ShardId(0), 9000, 0, op).unwrap();
    respond(&port, ShardResponse::Reply(9000, Reply::Done));
    assert_eq!((port.drain(|_, _| {}), port.outstanding()), (1, outstanding));
    assert!(port.send(ShardId(0), 9000, 0, get_config()).is_err());
}
