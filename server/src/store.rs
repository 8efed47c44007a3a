//! The asynchronous client for the shards: a worker sends an [`Op`] and awaits the [`Reply`]. In a cluster, the client
//! forwards a request to the node that leads its group.
//!
//! Every request is made on behalf of an API client ([`ShardClient::authorized`]), and none is sent once that client's
//! token has ended. Permissions are thus checked when an operation starts, not only when the request head is read.
//!
//! There is one client per worker. It is `!Send` and takes no locks. Pending requests live in a generational slab, so a
//! reply to a cancelled request is dropped even if its slot has been reused. The queues to the shards bound the size of
//! the slab.

pub(crate) mod class;
pub(crate) mod leader_wait;

use std::cell::{Cell, RefCell};
use std::future::Future;
use std::pin::Pin;
use std::rc::Rc;
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use engine::driver::FrontPort;
use engine::event::{Mail, Op, Reply, SessionId};
use model::{Failure, GroupId, ShardId, Unavailable};
use replication::ReplicaId;

use self::class::{Found, Hints};
use self::leader_wait::LeaderWait;
use crate::access::Access;
use crate::peers::Links;
use crate::peers::asks::{Outcome, Sent};
use crate::router::Router;

/// A worker's client for its shards. Clones share their state.
#[derive(Clone)]
pub(crate) struct Store(Rc<Inner>);

struct Inner {
    front: u16,
    port: RefCell<FrontPort>,
    places: RefCell<Places>,
    /// The waker of the pump task while it sleeps.
    pump: RefCell<Option<Waker>>,
    /// Tasks that found a shard queue full.
    room: RefCell<Vec<Waker>>,
    sessions: Cell<u64>,
    /// Connections to the other nodes, in a cluster.
    links: Option<Rc<Links>>,
    /// The storage classes that have shards.
    classes: Box<[(GroupId, ShardId)]>,
    hints: Hints,
}

/// A request in flight. Dropping it discards the reply, and cancels a follow.
pub(crate) struct Pending {
    store: Store,
    token: u64,
    asked: Asked,
    answered: bool,
}

/// The destination of a request, which determines what must be notified on cancellation.
#[derive(Clone, Copy)]
enum Asked {
    /// A local shard, which replies regardless and needs no notification.
    Shard,
    /// A local shard that holds a follow.
    Follow(ShardId),
    Node,
}

/// A shard client that acts with the permissions of one API client.
#[derive(Clone, Copy)]
pub(crate) struct By<'a> {
    store: &'a Store,
    access: &'a Access,
}

/// The reason that a request was not sent. The request had no effect.
pub(crate) enum Unsent {
    /// The shard queue is full; see [`ShardClient::wait_for_queue_space`].
    Full(Box<Op>),
    /// The client's access token has expired, was revoked, or may have been revoked.
    Refused(Failure),
}

impl By<'_> {
    /// Submits a request. It is flushed together with all other requests of this runtime iteration.
    ///
    /// # Errors
    /// Fails if the shard queue is full or the client's token is no longer valid.
    pub(crate) fn submit(self, shard: ShardId, op: Op) -> Result<Pending, Unsent> {
        self.access.check().map_err(Unsent::Refused)?;
        self.store.send(shard, op).map_err(|op| Unsent::Full(Box::new(op)))
    }

    /// Sends a request and awaits the reply. A request for a stream in a storage class is redirected to the shard of
    /// that class.
    ///
    /// # Errors
    /// Returns the shard's failure, `Busy` if the queue is full, or the failure for an ended token.
    pub(crate) async fn ask(self, shard: ShardId, op: Op) -> Result<Reply, Failure> {
        if self.has_one_way(&op) {
            return answered(self.begin(shard, op)?.await);
        }
        self.go_round(shard, op).await.map(|(reply, _)| reply)
    }

    /// Returns true if a request goes to a local shard exactly once, without retries or redirects.
    fn has_one_way(self, op: &Op) -> bool {
        self.store.0.links.is_none() && !self.may_be_elsewhere(op)
    }

    /// Sends a request that may need retries or redirects. The future is boxed, because its full size would otherwise
    /// be copied several times for every request.
    fn go_round(self, shard: ShardId, op: Op) -> Pin<Box<impl Future<Output = Result<(Reply, Found), Failure>>>> {
        Box::pin(async move {
            if self.may_be_elsewhere(&op) {
                return self.search(shard, op).await;
            }
            self.ask_leader(shard, op).await.map(|reply| (reply, Found::BY_NAME))
        })
    }

    /// Sends a request to one group. In a cluster, retries for a limited time while the group has no leader.
    async fn ask_leader(self, shard: ShardId, op: Op) -> Result<Reply, Failure> {
        if self.store.0.links.is_none() {
            return answered(self.begin(shard, op)?.await);
        }
        let (mut wait, is_follow) = (LeaderWait::new(ELECTION_TIME_MAX), matches!(op, Op::Follow(_)));
        loop {
            match answered(self.begin(shard, op.clone())?.await) {
                Err(Failure::Unavailable(Unavailable::NotLeading))
                    if wait.should_retry(tokio::time::Instant::now(), is_follow) =>
                {
                    tokio::time::sleep(ELECTION_LOOK).await;
                }
                answered => return answered,
            }
        }
    }

    /// Like [`AuthorizedClient::submit`], but turns a full queue into a `Busy` failure.
    fn begin(self, shard: ShardId, op: Op) -> Result<Pending, Failure> {
        self.access.check()?;
        self.store.send(shard, op).map_err(|_| Unavailable::Busy { retry_after_ms: RETRY_AFTER_MS }.into())
    }
}

fn answered(reply: Reply) -> Result<Reply, Failure> {
    if let Reply::Failed(failure) = reply { Err(failure) } else { Ok(reply) }
}

impl Store {
    /// Creates a client over `port` and the connections to other nodes. The caller must run [`ShardClient::pump`].
    #[must_use]
    pub(crate) fn new(port: FrontPort, links: Option<Rc<Links>>, router: &Router) -> Self {
        Self(Rc::new(Inner {
            front: port.front(),
            port: RefCell::new(port),
            places: RefCell::default(),
            pump: RefCell::default(),
            room: RefCell::default(),
            sessions: Cell::new(0),
            links,
            classes: router.classes().into(),
            hints: Hints::default(),
        }))
    }

    /// Returns a client that acts with the permissions of `access`.
    #[must_use]
    pub(crate) const fn by<'a>(&'a self, access: &'a Access) -> By<'a> {
        By { store: self, access }
    }

    /// Returns true if this node is part of a cluster.
    #[must_use]
    pub(crate) fn has_peers(&self) -> bool {
        self.0.links.is_some()
    }

    /// Returns the storage-class groups and their shards.
    #[must_use]
    pub(crate) fn classes(&self) -> &[(GroupId, ShardId)] {
        &self.0.classes
    }

    /// Returns the number of shards per storage class on this node.
    #[must_use]
    pub(crate) fn class_shards_count(&self) -> u8 {
        GroupId::shards_count(self.0.classes.iter().map(|(group, _)| *group))
    }

    #[expect(clippy::result_large_err, reason = "the rejected op is returned by value, so that a retry needs no copy")]
    fn send(&self, shard: ShardId, op: Op) -> Result<Pending, Op> {
        match self.0.links.as_ref().and_then(|links| Some((links, links.asks.way(&op)?))) {
            Some((links, node)) => self.send_to(links, node, op),
            None => self.send_here(None, shard, op),
        }
    }

    /// Forwards a request to another node.
    #[expect(clippy::result_large_err, reason = "as above")]
    fn send_to(&self, links: &Links, node: ReplicaId, op: Op) -> Result<Pending, Op> {
        let token = self.0.places.borrow_mut().take();
        match links.asks.send(node, token, self.now_us(), op) {
            Sent::Gone => {}
            Sent::Answered(reply) => self.answer(token, reply),
            Sent::Full(op) => {
                self.0.places.borrow_mut().leave(token);
                return Err(op);
            }
        }
        Ok(Pending { store: self.clone(), token, asked: Asked::Node, answered: false })
    }

    /// Sends a request to every other node, leader or not. An unreachable node yields a failure reply. Returns `None`
    /// if a peer queue is full.
    pub(crate) fn ask_others(&self, op: &Op) -> Option<Vec<Pending>> {
        let Some(links) = &self.0.links else { return Some(Vec::new()) };
        links.asks.lines().map(|(node, _)| self.send_to(links, node, op.clone()).ok()).collect()
    }

    /// Handles the outcome of a forwarded request. An unknown outcome is resolved by the local shard.
    pub(crate) fn settle(&self, router: &Router, token: u64, outcome: Outcome) {
        let (origin, asked_us) = match outcome {
            Outcome::Answered(reply) => return self.answer(token, reply),
            Outcome::Open(origin, asked_us) => (origin, asked_us),
        };
        let (store, shard) = (self.clone(), router.shard(origin.group));
        tokio::task::spawn_local(async move {
            let reply = store.send_here_soon(None, shard, Op::Recall { origin, asked_us }).await.await;
            store.answer(token, reply);
        });
    }

    fn answer(&self, token: u64, reply: Reply) {
        let ready = self.0.places.borrow_mut().answer(token, reply);
        ready.into_iter().for_each(Waker::wake);
    }

    /// Delivers a message from another node to a shard.
    ///
    /// # Errors
    /// Returns the message if the shard's queue for peer messages is full.
    pub(crate) fn deliver(&self, shard: ShardId, from: ReplicaId, mail: Mail) -> Result<(), Mail> {
        self.0.port.borrow().deliver(shard, from, mail)
    }

    /// Sends a request to a local shard, leader or not. `via_node` is the node that forwarded the request, if any.
    ///
    /// # Errors
    /// Returns the request if the shard queue is full.
    #[expect(clippy::result_large_err, reason = "as above")]
    pub(crate) fn send_here(&self, through: Option<ReplicaId>, shard: ShardId, op: Op) -> Result<Pending, Op> {
        let asked = if matches!(op, Op::Follow(_)) { Asked::Follow(shard) } else { Asked::Shard };
        let token = self.0.places.borrow_mut().take();
        let sent = {
            let mut port = self.0.port.borrow_mut();
            let now_us = port.now_us();
            port.send_for(through, shard, token, now_us, op)
        };
        match sent {
            Ok(()) => {
                self.wake_pump();
                Ok(Pending { store: self.clone(), token, asked, answered: false })
            }
            Err(op) => {
                self.0.places.borrow_mut().leave(token);
                Err(op)
            }
        }
    }

    /// Like `send_local`, but waits for space in the shard queue.
    pub(crate) async fn send_here_soon(&self, through: Option<ReplicaId>, shard: ShardId, mut op: Op) -> Pending {
        loop {
            match self.send_here(through, shard, op) {
                Ok(pending) => return pending,
                Err(again) => op = again,
            }
            tokio::time::sleep(ROOM_RETRY).await;
        }
    }

    /// Returns a session ID that this worker has never used.
    #[must_use]
    pub(crate) fn new_session(&self) -> SessionId {
        let number = self.0.sessions.get();
        self.0.sessions.set(number + 1);
        SessionId { front: self.0.front, number }
    }

    /// Ends a session on the node or local shard that holds it.
    pub(crate) fn end_session(&self, shard: ShardId, session: SessionId) {
        if !self.0.links.as_ref().is_some_and(|links| links.asks.end_session(session)) {
            self.end_session_here(shard, session);
        }
    }

    /// Ends a session on a local shard.
    pub(crate) fn end_session_here(&self, shard: ShardId, session: SessionId) {
        self.send_unanswered(shard, Op::EndSession(session));
    }

    /// Returns the number of free slots in the queue to a shard.
    #[must_use]
    pub(crate) fn places(&self, shard: ShardId) -> usize {
        self.0.port.borrow().places(shard)
    }

    /// Registers the task to be woken when a full shard queue may have space again.
    pub(crate) fn wait_for_room(&self, cx: &Context<'_>) {
        self.0.room.borrow_mut().push(cx.waker().clone());
        self.wake_pump();
    }

    /// Returns true while append latency suffers on this node, so that catch-up reads should slow down.
    #[must_use]
    pub(crate) fn is_throttled(&self) -> bool {
        self.0.port.borrow().is_throttled()
    }

    /// Returns the time in microseconds on the clock that arrival times use.
    #[must_use]
    pub(crate) fn now_us(&self) -> u64 {
        self.0.port.borrow().now_us()
    }

    /// Flushes requests and dispatches replies. Never returns.
    pub(crate) async fn pump(&self) {
        let mut ready = Vec::new();
        let mut asleep = false;
        let mut retry = Box::pin(tokio::time::sleep(Duration::ZERO));
        std::future::poll_fn(move |cx| {
            match &mut *self.0.pump.borrow_mut() {
                Some(waker) => waker.clone_from(cx.waker()),
                none => *none = Some(cx.waker().clone()),
            }
            if asleep {
                self.0.port.borrow().awake_task();
                asleep = false;
            }
            if self.turn(&mut ready) > 1 {
                // Let the tasks that received replies run and send more requests, and poll again before sleeping. After
                // a single reply this is unnecessary, because that task wakes the pump itself.
                cx.waker().wake_by_ref();
                return Poll::Pending;
            }
            if !self.0.room.borrow().is_empty() {
                // A queue can be full of requests that get no reply, so a timer must wake the waiters too.
                if retry.is_elapsed() {
                    retry.as_mut().reset(tokio::time::Instant::now() + ROOM_RETRY);
                }
                if retry.as_mut().poll(cx).is_ready() {
                    self.0.room.take().into_iter().for_each(Waker::wake);
                }
            }
            asleep = self.0.port.borrow_mut().prepare_sleep_of(cx.waker());
            if !asleep {
                cx.waker().wake_by_ref();
            }
            Poll::Pending
        })
        .await
    }

    /// Flushes queued requests and dispatches the available replies. Returns the number of replies.
    fn turn(&self, ready: &mut Vec<Waker>) -> usize {
        let count = {
            let mut port = self.0.port.borrow_mut();
            let mut places = self.0.places.borrow_mut();
            port.flush();
            if let Some(links) = &self.0.links {
                while let Some((to, mail)) = port.take_mail() {
                    links.post(to, mail);
                }
            }
            port.drain(|token, reply| ready.extend(places.answer(token, reply)))
        };
        if count > 0 {
            ready.append(&mut self.0.room.borrow_mut());
        }
        ready.drain(..).for_each(Waker::wake);
        count
    }

    fn send_unanswered(&self, shard: ShardId, op: Op) {
        let sent = self.0.port.borrow_mut().send(shard, 0, 0, op);
        assert!(sent.is_ok(), "one-way ops are never rejected");
        self.wake_pump();
    }

    fn wake_pump(&self) {
        if let Some(pump) = self.0.pump.borrow_mut().take() {
            pump.wake();
        }
    }
}

impl Future for Pending {
    type Output = Reply;

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Reply> {
        assert!(!self.answered, "polled after completion");
        let polled = self.store.0.places.borrow_mut().poll(self.token, cx);
        self.answered = polled.is_ready();
        if let Poll::Ready(Reply::Failed(Failure::Corrupt(what))) = &polled {
            tracing::error!(detail = %what, "read failed on corrupt data");
        }
        polled
    }
}

impl Drop for Pending {
    fn drop(&mut self) {
        if self.answered {
            return;
        }
        let left = self.store.0.places.borrow_mut().leave(self.token);
        drop(left);
        match (self.asked, &self.store.0.links) {
            (Asked::Follow(shard), _) => self.store.send_unanswered(shard, Op::CancelFollow(self.token)),
            (Asked::Node, Some(links)) => links.asks.forget(self.token),
            (Asked::Node, None) | (Asked::Shard, _) => {}
        }
    }
}

/// Panics on a reply of the wrong kind. A shard replies to each kind of request with the matching reply or a failure.
pub(crate) fn unexpected(request: &str, reply: &Reply) -> ! {
    panic!("unexpected reply to {request}: {reply:?}")
}

/// Slab of pending requests. A token has the slot's generation in its upper 32 bits and the index in its lower 32.
#[derive(Default)]
struct Places {
    places: Vec<Place>,
    free: Vec<u32>,
}

struct Place {
    generation: u32,
    state: State,
}

enum State {
    Free,
    Waiting(Option<Waker>),
    Answered(Reply),
}

impl Places {
    fn take(&mut self) -> u64 {
        let index = self.free.pop().unwrap_or_else(|| {
            self.places.push(Place { generation: 0, state: State::Free });
            u32::try_from(self.places.len() - 1).expect("the shard queues bound the pending requests")
        });
        let place = &mut self.places[index as usize];
        place.state = State::Waiting(None);
        u64::from(place.generation) << 32 | u64::from(index)
    }

    /// Returns the slot of a token, or `None` if its request was cancelled.
    fn of(&mut self, token: u64) -> Option<&mut Place> {
        let place = self.places.get_mut(usize::try_from(token & u64::from(u32::MAX)).ok()?)?;
        (u64::from(place.generation) == token >> 32).then_some(place)
    }

    fn answer(&mut self, token: u64, reply: Reply) -> Option<Waker> {
        let place = self.of(token)?;
        match std::mem::replace(&mut place.state, State::Answered(reply)) {
            State::Waiting(waker) => waker,
            State::Free | State::Answered(_) => panic!("a pending request gets exactly one reply"),
        }
    }

    fn poll(&mut self, token: u64, cx: &Context<'_>) -> Poll<Reply> {
        let place = self.of(token).expect("the slot is still allocated");
        if let State::Waiting(waker) = &mut place.state {
            match waker {
                Some(waker) => waker.clone_from(cx.waker()),
                none => *none = Some(cx.waker().clone()),
            }
            return Poll::Pending;
        }
        match self.leave(token) {
            Some(reply) => Poll::Ready(reply),
            None => panic!("an allocated slot is waiting or has a reply"),
        }
    }

    /// Frees a slot, and returns its reply if one has arrived.
    fn leave(&mut self, token: u64) -> Option<Reply> {
        let place = self.of(token).expect("the slot is still allocated");
        place.generation = place.generation.wrapping_add(1);
        let state = std::mem::replace(&mut place.state, State::Free);
        self.free.push(u32::try_from(token & u64::from(u32::MAX)).expect("masked"));
        match state {
            State::Answered(reply) => Some(reply),
            State::Free | State::Waiting(_) => None,
        }
    }
}

/// Retry delay that is sent to a client when a shard queue is full.
const RETRY_AFTER_MS: u32 = 50;
/// Time that a request waits for a leader, and the interval between its retries.
pub(crate) const ELECTION_TIME_MAX: Duration = Duration::from_secs(3);
pub(crate) const ELECTION_LOOK: Duration = Duration::from_millis(20);
/// Retry interval for a full shard queue when no replies arrive.
const ROOM_RETRY: Duration = Duration::from_millis(2);
