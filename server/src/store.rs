//! The async face of the shards: a front asks with an [`Op`] and awaits the [`Reply`].
//!
//! Nothing is asked but in somebody's name ([`Store::by`]), and nothing once that one's access token has ended: a permission
//! counts when a thing is done, not when the head of its request was read.
//!
//! One per front, `!Send`, no locks. Requests wait in a slab whose places are used again; a place's generation is part
//! of the token, so an answer to somebody who has left finds nobody. Bounded by what the lanes of the port take.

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

/// A front's way to its shards. Clones are the same.
#[derive(Clone)]
pub(crate) struct Store(Rc<Inner>);

struct Inner {
    front: u16,
    port: RefCell<FrontPort>,
    places: RefCell<Places>,
    /// The pump, while it sleeps.
    pump: RefCell<Option<Waker>>,
    /// Whoever found a lane full.
    room: RefCell<Vec<Waker>>,
    sessions: Cell<u64>,
    /// Other nodes, where there are any.
    links: Option<Rc<Links>>,
    /// The storage classes that have shards.
    classes: Box<[(GroupId, ShardId)]>,
    hints: Hints,
}

/// A request that is on its way. Dropping it forgets the answer, and cancels a follow.
pub(crate) struct Pending {
    store: Store,
    token: u64,
    asked: Asked,
    answered: bool,
}

/// Who is to be told when nobody waits for an answer any more.
#[derive(Clone, Copy)]
enum Asked {
    /// Nobody: it answers anyway.
    Shard,
    /// The shard that has a follow.
    Follow(ShardId),
    Node,
}

/// The same, in the name of one caller.
#[derive(Clone, Copy)]
pub(crate) struct By<'a> {
    store: &'a Store,
    access: &'a Access,
}

/// Why a request was not sent. Nothing has happened.
pub(crate) enum Unsent {
    /// The lane is full; see [`Store::wait_for_room`].
    Full(Box<Op>),
    /// The caller's access token was revoked, or has expired, or may have been revoked.
    Refused(Failure),
}

impl By<'_> {
    /// Sends a request. It leaves with all others of this turn of the runtime.
    ///
    /// # Errors
    /// When the lane is full, or the caller may do nothing any more.
    pub(crate) fn submit(self, shard: ShardId, op: Op) -> Result<Pending, Unsent> {
        self.access.check().map_err(Unsent::Refused)?;
        self.store.send(shard, op).map_err(|op| Unsent::Full(Box::new(op)))
    }

    /// Sends a request and awaits the answer. One for a stream goes on to the shard of its storage class, if it is there.
    ///
    /// # Errors
    /// What the shard says, busy when the lane is full, or that the caller's token has ended.
    pub(crate) async fn ask(self, shard: ShardId, op: Op) -> Result<Reply, Failure> {
        if self.has_one_way(&op) {
            return answered(self.begin(shard, op)?.await);
        }
        self.go_round(shard, op).await.map(|(reply, _)| reply)
    }

    /// Whether a request is asked once, of a shard here.
    fn has_one_way(self, op: &Op) -> bool {
        self.store.0.links.is_none() && !self.may_be_elsewhere(op)
    }

    /// Asks for any other. Boxed: what a request has room for is copied several times, whether it is used or not.
    fn go_round(self, shard: ShardId, op: Op) -> Pin<Box<impl Future<Output = Result<(Reply, Found), Failure>>>> {
        Box::pin(async move {
            if self.may_be_elsewhere(&op) {
                return self.search(shard, op).await;
            }
            self.ask_leader(shard, op).await.map(|reply| (reply, Found::BY_NAME))
        })
    }

    /// Asks one group. Where there are other nodes it is sent again while nobody leads.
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

    /// [`By::submit`], for who does not wait for room.
    fn begin(self, shard: ShardId, op: Op) -> Result<Pending, Failure> {
        self.access.check()?;
        self.store.send(shard, op).map_err(|_| Unavailable::Busy { retry_after_ms: RETRY_AFTER_MS }.into())
    }
}

fn answered(reply: Reply) -> Result<Reply, Failure> {
    if let Reply::Failed(failure) = reply { Err(failure) } else { Ok(reply) }
}

impl Store {
    /// A store over `port`, and `links` to other nodes. Somebody must run [`Store::pump`].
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

    /// The store for requests of who has this access.
    #[must_use]
    pub(crate) const fn by<'a>(&'a self, access: &'a Access) -> By<'a> {
        By { store: self, access }
    }

    /// Whether there are other nodes.
    #[must_use]
    pub(crate) fn has_peers(&self) -> bool {
        self.0.links.is_some()
    }

    /// The groups of storage classes, with their shards.
    #[must_use]
    pub(crate) fn classes(&self) -> &[(GroupId, ShardId)] {
        &self.0.classes
    }

    /// Shards that each of them has on this node.
    #[must_use]
    pub(crate) fn class_shards_count(&self) -> u8 {
        GroupId::shards_count(self.0.classes.iter().map(|(group, _)| *group))
    }

    #[expect(clippy::result_large_err, reason = "the refused op goes back whole, for another try without a copy")]
    fn send(&self, shard: ShardId, op: Op) -> Result<Pending, Op> {
        match self.0.links.as_ref().and_then(|links| Some((links, links.asks.way(&op)?))) {
            Some((links, node)) => self.send_to(links, node, op),
            None => self.send_here(None, shard, op),
        }
    }

    /// Asks the node that leads.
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

    /// Asks each of the other nodes, whoever leads. Those that are not there answer so.
    pub(crate) fn ask_others(&self, op: &Op) -> Option<Vec<Pending>> {
        let Some(links) = &self.0.links else { return Some(Vec::new()) };
        links.asks.lines().map(|(node, _)| self.send_to(links, node, op.clone()).ok()).collect()
    }

    /// Takes what has come of a request to another node.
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

    /// Tells a shard what another node has said.
    ///
    /// # Errors
    /// Gives it back when the shard has heard enough for now.
    pub(crate) fn deliver(&self, shard: ShardId, from: ReplicaId, mail: Mail) -> Result<(), Mail> {
        self.0.port.borrow().deliver(shard, from, mail)
    }

    /// Sends a request to a shard of this node, whoever leads; `through` is the node whose client asks, when it is another one.
    ///
    /// # Errors
    /// When the lane is full.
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

    /// The same, as soon as the lane has room.
    pub(crate) async fn send_here_soon(&self, through: Option<ReplicaId>, shard: ShardId, mut op: Op) -> Pending {
        loop {
            match self.send_here(through, shard, op) {
                Ok(pending) => return pending,
                Err(again) => op = again,
            }
            tokio::time::sleep(ROOM_RETRY).await;
        }
    }

    /// A session id of this front that was never used.
    #[must_use]
    pub(crate) fn new_session(&self) -> SessionId {
        let number = self.0.sessions.get();
        self.0.sessions.set(number + 1);
        SessionId { front: self.0.front, number }
    }

    /// Tells whoever had a session that it is over.
    pub(crate) fn end_session(&self, shard: ShardId, session: SessionId) {
        if !self.0.links.as_ref().is_some_and(|links| links.asks.end_session(session)) {
            self.end_session_here(shard, session);
        }
    }

    /// Tells a shard of this node.
    pub(crate) fn end_session_here(&self, shard: ShardId, session: SessionId) {
        self.send_unanswered(shard, Op::EndSession(session));
    }

    /// Requests that may be sent to a shard before its lane is full.
    #[must_use]
    pub(crate) fn places(&self, shard: ShardId) -> usize {
        self.0.port.borrow().places(shard)
    }

    /// Wakes the caller when a full lane may have room again.
    pub(crate) fn wait_for_room(&self, cx: &Context<'_>) {
        self.0.room.borrow_mut().push(cx.waker().clone());
        self.wake_pump();
    }

    /// Returns true while append latency suffers on this node, so that catch-up reads should slow down.
    #[must_use]
    pub(crate) fn is_throttled(&self) -> bool {
        self.0.port.borrow().is_throttled()
    }

    /// Microseconds on the clock of all arrival times.
    #[must_use]
    pub(crate) fn now_us(&self) -> u64 {
        self.0.port.borrow().now_us()
    }

    /// Carries requests and answers, for as long as it is polled.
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
                // Whoever got an answer runs first and may ask again; then we look once more before we sleep. One alone wakes us again.
                cx.waker().wake_by_ref();
                return Poll::Pending;
            }
            if !self.0.room.borrow().is_empty() {
                // A lane can be full of requests that are not answered, so time has to wake us, too.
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

    /// Sends what is queued, takes what was answered; returns how much that was.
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
        assert!(sent.is_ok(), "ops that are not answered are never refused");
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
        assert!(!self.answered, "a request is answered once");
        let polled = self.store.0.places.borrow_mut().poll(self.token, cx);
        self.answered = polled.is_ready();
        if let Poll::Ready(Reply::Failed(Failure::Corrupt(what))) = &polled {
            tracing::error!("a read met damaged data: {what}");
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

/// Stops: a shard answers each kind of request with its own kind of reply, or a failure.
pub(crate) fn unexpected(request: &str, reply: &Reply) -> ! {
    panic!("{request} was answered with {reply:?}")
}

/// The requests that wait. A token is the place's generation above its index.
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
            u32::try_from(self.places.len() - 1).expect("the lanes bound how many wait")
        });
        let place = &mut self.places[index as usize];
        place.state = State::Waiting(None);
        u64::from(place.generation) << 32 | u64::from(index)
    }

    /// The place of a token, unless its owner has left.
    fn of(&mut self, token: u64) -> Option<&mut Place> {
        let place = self.places.get_mut(usize::try_from(token & u64::from(u32::MAX)).ok()?)?;
        (u64::from(place.generation) == token >> 32).then_some(place)
    }

    fn answer(&mut self, token: u64, reply: Reply) -> Option<Waker> {
        let place = self.of(token)?;
        match std::mem::replace(&mut place.state, State::Answered(reply)) {
            State::Waiting(waker) => waker,
            State::Free | State::Answered(_) => panic!("a request that is open is waiting for its one answer"),
        }
    }

    fn poll(&mut self, token: u64, cx: &Context<'_>) -> Poll<Reply> {
        let place = self.of(token).expect("the owner is here");
        if let State::Waiting(waker) = &mut place.state {
            match waker {
                Some(waker) => waker.clone_from(cx.waker()),
                none => *none = Some(cx.waker().clone()),
            }
            return Poll::Pending;
        }
        match self.leave(token) {
            Some(reply) => Poll::Ready(reply),
            None => panic!("a place that is taken waits or is answered"),
        }
    }

    /// Frees the place; returns the answer if it was there.
    fn leave(&mut self, token: u64) -> Option<Reply> {
        let place = self.of(token).expect("the owner is here");
        place.generation = place.generation.wrapping_add(1);
        let state = std::mem::replace(&mut place.state, State::Free);
        self.free.push(u32::try_from(token & u64::from(u32::MAX)).expect("masked"));
        match state {
            State::Answered(reply) => Some(reply),
            State::Free | State::Waiting(_) => None,
        }
    }
}

/// What a client is told to wait when a lane is full.
const RETRY_AFTER_MS: u32 = 50;
/// How long a request waits for a leader, and how often it looks.
pub(crate) const ELECTION_TIME_MAX: Duration = Duration::from_secs(3);
pub(crate) const ELECTION_LOOK: Duration = Duration::from_millis(20);
/// How often a full lane is tried again when nothing is answered.
const ROOM_RETRY: Duration = Duration::from_millis(2);
