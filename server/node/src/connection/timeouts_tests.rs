//! Tests of the state of a client connection.

use std::pin::pin;

use super::*;

fn connection() -> ClientConnection {
    let connection = ClientConnection::new(0, 0, WorkerMemoryBudget::new(1 << 20, Arc::default()).connect());
    ClientConnection { head_since: Cell::new(None), ..connection }
}

fn timeout_second(connection: &ClientConnection) -> u32 {
    (0..1000).find(|now| connection.is_stalled(*now)).unwrap_or(u32::MAX)
}

const BETWEEN_HEADS: InboundState =
    InboundState { in_header_block: false, partial_frame_bytes: 0, retainable_bytes: 0 };
const IN_HEAD: InboundState = InboundState { in_header_block: true, ..BETWEEN_HEADS };

fn frames(frames: u32) -> ReceivedFrames {
    ReceivedFrames { frames, ..ReceivedFrames::default() }
}

#[test]
fn each_kind_of_stall_has_its_own_timeout() {
    let fresh = ClientConnection { head_since: Cell::new(Some(0)), ..connection() };
    assert_eq!(timeout_second(&fresh), HEAD_SECS_MAX + 1);
    let idle = connection();
    assert_eq!(timeout_second(&idle), IDLE_SECS_MAX + 1);
    let following = ClientConnection { open_requests: Cell::new(1), ..connection() };
    assert_eq!(timeout_second(&following), u32::MAX);
    let uploading = ClientConnection { open_requests: Cell::new(1), bodies: Cell::new(1), ..connection() };
    assert_eq!(timeout_second(&uploading), BODY_SECS_MAX + 1);
    let responding = ClientConnection { open_requests: Cell::new(1), ..connection() };
    let mut unread = responding.budget_client.force_charge(MemoryCategory::Responses, 1);
    unread.record_progress();
    // Progress stamps have a resolution of two seconds.
    assert!((WRITE_SECS_MAX + 1..=WRITE_SECS_MAX + 2).contains(&timeout_second(&responding)));
    let not_reading =
        ClientConnection { open_requests: Cell::new(1), blocked_since: Cell::new(Some(0)), ..connection() };
    assert_eq!(timeout_second(&not_reading), WRITE_SECS_MAX + 1);
    fresh.set_deadline(700);
    assert_eq!(timeout_second(&fresh), 701);
}

#[test]
fn only_an_old_connection_that_has_sent_much_without_authenticating_is_drained() {
    let is_drained = |connection: &ClientConnection, retainable_bytes, now| {
        connection.on_h2_read(0, frames(1), InboundState { retainable_bytes, ..BETWEEN_HEADS });
        connection.drain_if_anonymous(now);
        connection.should_drain()
    };
    assert!(is_drained(&connection(), 100_000, ANONYMOUS_SECS_MAX + 1));
    assert!(!is_drained(&connection(), 100_000, ANONYMOUS_SECS_MAX));
    assert!(!is_drained(&connection(), 1000, ANONYMOUS_SECS_MAX + 1));
    let authenticated = connection();
    authenticated.recv_buffer.on_authenticated();
    assert!(!is_drained(&authenticated, 100_000, ANONYMOUS_SECS_MAX + 1));
}

#[test]
fn excess_request_is_rejected_and_charged_until_it_ends() {
    let budget = WorkerMemoryBudget::new(1 << 20, Arc::default());
    let monitor = Rc::new(ConnectionMonitor::new(Rc::clone(&budget), Arc::default()));
    let connect = || Rc::new(ClientConnection::new(0, 0, budget.connect()));
    let open_request = |connection| {
        let mut request = OpenRequest::new(&monitor, connection);
        let admitted = pin!(request.admit()).poll(&mut Context::from_waker(Waker::noop()));
        (request, admitted)
    };
    let greedy = connect();
    let other = connect();
    let mut open = Vec::new();
    loop {
        let (request, admitted) = open_request(&greedy);
        open.push(request);
        match admitted {
            Poll::Ready(Ok(())) => {}
            Poll::Ready(Err(error)) => break assert!(error.retry_after_ms.is_some()),
            Poll::Pending => panic!("only connections with few open requests wait"),
        }
    }
    let (used, bytes_max) = budget.usage(MemoryPool::Requests);
    assert_eq!(used, open.len() * REQUEST_BYTES, "the rejected request is charged until its response is sent");
    assert!((bytes_max / 2..bytes_max * 5 / 8).contains(&used), "one connection gets half: {used} of {bytes_max}");
    assert!(matches!(open_request(&other).1, Poll::Ready(Ok(()))), "there is some left for others");
    open.clear();
    assert_eq!(budget.usage(MemoryPool::Requests).0, 0);
}

#[test]
fn slow_progress_does_not_extend_the_head_timeout() {
    let slow = connection();
    slow.on_http1_read(5, 1);
    slow.on_http1_read(14, 1);
    assert!(!slow.is_stalled(15) && slow.is_stalled(16));
}

#[test]
fn http2_has_the_same_head_timeout_as_http1() {
    let monitor = Rc::new(ConnectionMonitor::new(WorkerMemoryBudget::new(1 << 20, Arc::default()), Arc::default()));
    let connection = Rc::new(ClientConnection { head_since: Cell::new(Some(5)), ..connection() });
    connection.on_h2_preface();
    for now in 5..15 {
        connection.on_h2_read(now, frames(10), BETWEEN_HEADS);
    }
    assert!(!connection.is_stalled(15) && connection.is_stalled(16), "other frames do not extend the timeout");
    drop(OpenRequest::new(&monitor, &connection));
    connection.on_h2_read(20, frames(1), BETWEEN_HEADS);
    assert!(!connection.is_stalled(20 + IDLE_H2_SECS_MAX), "the idle timeout applies between requests");
    connection.on_h2_read(20, frames(1), IN_HEAD);
    connection.on_h2_read(25, frames(1), IN_HEAD);
    let _open = OpenRequest::new(&monitor, &connection);
    assert!(!connection.is_stalled(30), "a completed head stops the timeout");
    connection.on_h2_read(30, frames(1), IN_HEAD);
    connection.on_h2_read(39, frames(1), IN_HEAD);
    assert!(
        !connection.is_stalled(40) && connection.is_stalled(41),
        "an incomplete head times out even while a session is open"
    );
}
