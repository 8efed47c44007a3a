//! Tests of the lanes: ordering and wakeups under contention, and the accounting of outstanding requests.

use std::thread;
use std::time::Duration;

use coordinators::consumer_groups::{GroupKey, GroupOp, GroupRequest, Membership, SyncRequest};
use model::{BasinId, BasinName, GroupId, StreamName};
use rustix::event::{PollFd, PollFlags, Timespec, poll};

use super::*;
use crate::event::{Follow, ReadLimits, SessionId, Target};

/// Returns a worker port and the inboxes of its shards.
fn port(shards_count: usize, outstanding_max: usize) -> (WorkerPort, Vec<Arc<Inbox>>) {
    let inboxes: Vec<_> = (0..shards_count).map(|_| Arc::new(Inbox::new(vec![Arc::default()]).unwrap())).collect();
    let doorbell = Arc::new(Doorbell::new().unwrap());
    let clock = Clock::start();
    (WorkerPort::new(0, clock, Throttle::new(clock), doorbell, &inboxes, outstanding_max, None), inboxes)
}

fn target() -> Target {
    Target {
        group: GroupId(1),
        basin_id: BasinId(1),
        basin: BasinName::try_from("basin-of-tests").unwrap(),
        stream: StreamName::try_from("stream").unwrap(),
        stream_id: None,
        create_token: model::claim::CreateToken::default(),
    }
}

fn get_config() -> Op {
    Op::GetStreamConfig { target: target() }
}

fn follow() -> Op {
    Op::Follow(Follow { target: target(), from_seq_num: 0, limits: ReadLimits::default() })
}

/// Blocks like a driver. Fails the test on a timeout, which means that a wakeup was lost.
fn sleep(doorbell: &Doorbell) {
    let timeout = Timespec { tv_sec: 20, tv_nsec: 0 };
    assert_eq!(poll(&mut [PollFd::new(doorbell, PollFlags::IN)], Some(&timeout)).unwrap(), 1, "a wakeup was lost");
}

/// Runs a fake shard that replies to every request, `burst_max` at a time, until the stop flag is set.
fn echo(inbox: &Inbox, worker: &Doorbell, burst_max: usize) {
    loop {
        let mut count = 0;
        while let Some(request) = inbox.lanes[0].pop_request() {
            inbox.lanes[0].push_response(ShardResponse::Reply(request.reply_to.token, Reply::Done));
            count += 1;
            if count == burst_max {
                break;
            }
        }
        if count > 0 {
            worker.ring();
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
fn contended_lanes_lose_no_wakeup_and_preserve_order() {
    const REQUESTS: u64 = 60_000;
    // A low limit makes both sides sleep often. A high limit makes them race.
    for outstanding_max in [1, 3, 256] {
        let (mut port, inboxes) = port(2, outstanding_max);
        let worker = Arc::clone(&port.doorbell);
        thread::scope(|scope| {
            for inbox in &inboxes {
                let worker = Arc::clone(&worker);
                scope.spawn(move || echo(inbox, &worker, 64));
            }
            let mut sent = [0; 2];
            let mut replied = [0; 2];
            while replied.iter().sum::<u64>() < REQUESTS {
                for (shard, sent) in (0u16..).zip(&mut sent) {
                    // The token encodes the shard and a sequence number.
                    while *sent < REQUESTS / 2
                        && port.send(ShardId(shard), *sent * 2 + u64::from(shard), 0, get_config()).is_ok()
                    {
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
    let (mut port, inboxes) = port(1, 2);
    for token in 0..2 {
        port.send(ShardId(0), token, 0, get_config()).unwrap();
    }
    assert!(matches!(port.send(ShardId(0), 2, 0, get_config()), Err(Op::GetStreamConfig { .. })));
    // The shard has dequeued the requests, but they are still outstanding.
    while inboxes[0].lanes[0].pop_request().is_some() {}
    assert!(port.send(ShardId(0), 2, 0, get_config()).is_err());
    inboxes[0].lanes[0].push_response(ShardResponse::Reply(0, Reply::Done));
    assert_eq!(port.drain(|token, _| assert_eq!(token, 0)), 1);
    port.send(ShardId(0), 2, 0, get_config()).unwrap();
}

#[test]
fn a_cancelled_follow_is_outstanding_until_confirmed() {
    let (mut port, inboxes) = port(1, 1);
    let lane = &inboxes[0].lanes[0];
    port.send(ShardId(0), 7, 0, follow()).unwrap();
    port.send(ShardId(0), 0, 0, Op::CancelFollow(7)).unwrap();
    port.send(ShardId(0), 0, 0, Op::CancelFollow(7)).unwrap();
    // The cancellation is sent although the lane is full, and only once.
    assert!(matches!(lane.pop_request().unwrap().op, Op::Follow(_)));
    port.flush();
    assert!(matches!(lane.pop_request().unwrap().op, Op::CancelFollow(7)));
    port.flush();
    assert!(lane.pop_request().is_none());
    // A reply that was already in flight is delivered, but the request stays outstanding.
    lane.push_response(ShardResponse::Reply(7, Reply::Done));
    assert_eq!(port.drain(|token, _| assert_eq!(token, 7)), 1);
    assert_eq!(port.outstanding(), 1);
    lane.push_response(ShardResponse::FollowCancelled(7));
    assert_eq!(port.drain(|_, _| panic!("a confirmation is not a reply")), 1);
    assert_eq!(port.outstanding(), 0);
    // Nothing to cancel any more.
    port.send(ShardId(0), 0, 0, Op::CancelFollow(7)).unwrap();
    assert!(lane.pop_request().is_none());
}

#[test]
fn operations_without_a_reply_are_never_rejected() {
    let (mut port, inboxes) = port(1, 1);
    port.send(ShardId(0), 1, 0, get_config()).unwrap();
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
    assert_eq!(port.outstanding(), 1);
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
    let (mut port, inboxes) = port(1, 1);
    let (member, key) = (Membership::NONE, GroupKey::new(BasinId(1), "g").unwrap());
    let sync = SyncRequest { member, protocol_type: None, protocol_name: None, assignments: Vec::new() };
    port.send(ShardId(0), 1, 0, get_config()).unwrap();
    port.send(ShardId(0), 2, 0, Op::consumer_group(GroupId(1), GroupRequest::Group(key, GroupOp::Sync(sync)))).unwrap();
    inboxes[0].lanes[0].push_response(ShardResponse::Reply(2, Reply::Done));
    assert_eq!((port.drain(|_, _| {}), port.outstanding()), (1, 1));
}
