//! The peer server, which handles the connections that other nodes and `millrace cluster` open.
//!
//! Raft messages are delivered to the shards. Forwarded requests are served by this node's shards and are never
//! forwarded a second time.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::io;
use std::rc::Rc;
use std::time::Duration;

use engine::event::{Append, LeadOrder, Op, Reply, SessionId};
use engine::shard::GroupsShown;
use engine::wire::Line;
use model::{Failure, GroupId, Rejected, ShardId, Unavailable};
use replication::{PeerRejection, ReplicaId};
use tokio::io::AsyncRead;
use tokio::net::{TcpListener, TcpStream};
use tokio::task::AbortHandle;

use super::strangers::Strangers;
use crate::health::Health;
use crate::meters::keeper::Asker;
use crate::meters::nodes;
use crate::peers::Peers;
use crate::peers::asks::relative;
use crate::peers::channel::{self, Caller, Channel};
use crate::peers::clocks::Time;
use crate::peers::handshake::{About, Hello, Lane, Led, Protocols, Welcome, hear, say};
use crate::peers::inbox::Inbox;
use crate::peers::keepalive::Keepalive;
use crate::peers::membership::{Mark, Member, NodeId};
use crate::peers::outbox::Outbox;
use crate::router::Router;
use crate::store::Store;
use crate::{process, version};

/// One worker's server for incoming peer connections.
pub(crate) struct PeerDoor {
    pub(super) peers: Peers,
    store: Store,
    router: Router,
    strangers: Strangers,
    pub(super) health: Health,
    /// Source of this node's usage counts.
    asker: Asker,
}

/// The forwarded follows and append sessions that are still open on one connection.
#[derive(Default)]
struct Open {
    follows: RefCell<BTreeMap<u64, AbortHandle>>,
    /// Maps the peer's session IDs to the local shard and session.
    sessions: RefCell<BTreeMap<SessionId, (ShardId, SessionId)>>,
}

impl PeerDoor {
    /// Creates a server that passes requests to the shards through `store`.
    #[must_use]
    pub(crate) fn new(peers: Peers, store: Store, router: Router, health: Health, asker: Asker) -> Self {
        Self { peers, store, router, strangers: Strangers::default(), health, asker }
    }

    /// Returns whether this node leads all groups and every other replica is at most [`CAUGHT_UP_LAG_ENTRIES`] behind.
    pub(super) fn has_company(&self) -> bool {
        self.leads_all() && self.lag_entries().is_some_and(|lag| lag <= LAG_MAX)
    }

    /// Returns whether this node leads all groups.
    pub(super) fn leads_all(&self) -> bool {
        self.serving_count() == self.peers.leaders.groups().count() as u64
    }

    fn serving_count(&self) -> u64 {
        self.health.shards().iter().map(|shard| shard.groups.leading_count).sum()
    }

    /// See [`About::lag_entries`].
    fn lag_entries(&self) -> Option<u64> {
        let lag = |groups: GroupsShown| (groups.unheard_count == 0).then_some(groups.lag_entries_max);
        self.health.shards().iter().try_fold(0, |max, shard| Some(lag(shard.groups)?.max(max)))
    }

    /// Waits until this node votes in all groups again, and then removes the markers that made it non-voting.
    pub(crate) async fn settle(self: Rc<Self>, marks: Vec<Mark>) {
        while self.mute_count() > 0 {
            tokio::time::sleep(SETTLE_PAUSE).await;
        }
        match marks.iter().try_for_each(Mark::end) {
            Ok(()) => tracing::info!("node caught up; voting re-enabled"),
            Err(error) => tracing::warn!(%error, "node caught up, but removing its recovery marker failed"),
        }
    }

    /// Accepts peer connections until the worker stops.
    pub(crate) async fn accept(self: Rc<Self>, listener: TcpListener) {
        loop {
            match listener.accept().await {
                Ok((stream, peer)) => {
                    let (door, name) = (Rc::clone(&self), self.strangers.name());
                    let task = tokio::task::spawn_local(async move {
                        if let Err(error) = door.serve(name, stream).await {
                            tracing::info!(%peer, %error, "incoming peer connection closed");
                        }
                        door.strangers.left(name);
                    });
                    self.strangers.came(name, task.abort_handle());
                }
                Err(error) => {
                    tracing::warn!(%error, "failed to accept a peer connection; retrying");
                    tokio::time::sleep(ACCEPT_PAUSE).await;
                }
            }
        }
    }

    async fn serve(&self, name: u64, stream: TcpStream) -> io::Result<()> {
        let (mut stream, caller) = channel::accept(stream, &self.peers.identity).await?;
        match hear(&mut stream).await? {
            Hello::Who => say(&mut stream, &Welcome::Node(Box::new(self.about()))).await,
            Hello::Join { .. } => {
                let why = "the node already belongs to a cluster".to_owned();
                say(&mut stream, &Welcome::Refused { why }).await
            }
            Hello::Change { membership } => {
                let taken =
                    self.of_cluster(caller).and_then(|()| self.peers.change.take(&self.peers.membership, &membership));
                let responded = say(&mut stream, &Welcome::from(taken)).await;
                if self.is_removed() {
                    // The restart finds that this node is not a member, and exits with that message.
                    tracing::info!("node was removed from the cluster; stopping");
                    process::end_to_begin_again()?;
                }
                responded
            }
            Hello::BeginAgain => {
                let asked = self.of_cluster(caller).and_then(|()| {
                    // A removed node only has to exit, so its certificates need not be valid.
                    if !self.is_removed() {
                        self.health.certificates.would_start()?;
                    }
                    tracing::info!("restarting at the request of a cluster member");
                    process::end_to_begin_again().map_err(|error| error.to_string())
                });
                say(&mut stream, &Welcome::from(asked)).await
            }
            Hello::Rest { is_resting } => {
                let orders = self.router.shards().map(|shard| (shard, LeadOrder::Rest(is_resting)));
                let asked = self.order(caller, orders.collect()).await;
                say(&mut stream, &Welcome::from(asked)).await
            }
            Hello::Move { group, to } => {
                let order = LeadOrder::Move(GroupId(group), to.into());
                let shard = self.router.shard_of(GroupId(group));
                let asked = self.order(caller, shard.map(|shard| (shard, order)).into_iter().collect()).await;
                say(&mut stream, &Welcome::from(asked)).await
            }
            Hello::Count => {
                let allowed = self.of_cluster(caller);
                let is_allowed = allowed.is_ok();
                say(&mut stream, &Welcome::from(allowed)).await?;
                if is_allowed {
                    self.strangers.left(name);
                    nodes::tell(&self.asker, &mut stream).await?;
                }
                Ok(())
            }
            Hello::Link { lane, cluster, from, to, protocol, version, lives, configurations } => {
                let Peers { me, membership, .. } = &self.peers;
                let spoken = Protocols::OURS.with(protocol);
                let admitted = self.peers.change.filter().admit(from.into(), configurations.map(Into::into));
                let why = if cluster != membership.cluster {
                    format!("the node belongs to cluster {}, not to cluster {cluster}", membership.cluster)
                } else if to.0 != me.0 {
                    format!("this address belongs to node {}, not to node {to}. Check whether a data directory or an \
                     address was moved", NodeId(me.0))
                } else if from.0 != me.0 && admitted == Err(PeerRejection::NotMember) {
                    format!(
                        "node {from} is not a member of this cluster. A removed or replaced node must be \
                         stopped; a newly added node will be recognized shortly"
                    )
                } else if from.0 == me.0 || !self.is_from(caller, from) {
                    format!("the caller did not authenticate as node {from} of this cluster")
                } else if let Err(PeerRejection::Conflict { local, peer }) = admitted {
                    format!(
                        "conflicting cluster configurations: node {to} has {local} and node {from} has {peer}. Run \
                         `millrace cluster status`, and finish the interrupted membership change"
                    )
                } else if let Some(protocol) = spoken {
                    if let Some(lives) = lives
                        && let Some(life) = self.peers.meet(from, &lives).await
                    {
                        return say(&mut stream, &Welcome::Forgotten { life }).await;
                    }
                    let (time, class_shards) = (Some(Time::now()), Some(self.store.class_shards_count()));
                    say(&mut stream, &Welcome::Linked { protocol, time, class_shards }).await?;
                    self.strangers.left(name);
                    return match lane {
                        Lane::Mail => self.serve_mail((from.into(), protocol), stream).await,
                        Lane::Asks => self.answer_asks((from.into(), protocol), stream).await,
                    };
                } else {
                    format!("version {version} is incompatible with version {}: upgrade one version at a time", version::FULL)
                };
                say(&mut stream, &Welcome::Refused { why: why.clone() }).await?;
                Err(io::Error::other(format!("peer rejected: {why}")))
            }
        }
    }

    /// Sends leadership commands to shards, if the caller is a cluster member.
    async fn order(&self, caller: Caller, orders: Vec<(ShardId, LeadOrder)>) -> Result<(), String> {
        self.of_cluster(caller)?;
        for (shard, order) in orders {
            let asked = self.store.send_here(None, shard, Op::Lead(order));
            let reply = asked.map_err(|_| "the node is overloaded; run the command again".to_owned())?.await;
            if !matches!(reply, Reply::Done) {
                return Err(
                    "the node does not lead the group, a leadership transfer is in progress, or the target has \
                     not caught up".to_owned()
                );
            }
        }
        Ok(())
    }

    /// Rejects a caller that did not authenticate with the key of a current member.
    fn of_cluster(&self, caller: Caller) -> Result<(), String> {
        let Peers { membership, change, .. } = &self.peers;
        let mut nodes = membership.nodes.iter().filter(|node| change.filter().is_member(node.id.into()));
        let is_one = nodes.any(|node| caller == Caller::Known(node.key));
        is_one.then_some(()).ok_or_else(|| "only a cluster member may send this request".to_owned())
    }

    /// Returns the member with this ID, unless it was removed or replaced.
    fn member(&self, node: NodeId) -> Option<&Member> {
        let Peers { membership, change, .. } = &self.peers;
        membership.member(node.into()).filter(|member| change.filter().is_member(member.id.into()))
    }

    /// Whether this node has recorded its own removal.
    fn is_removed(&self) -> bool {
        !self.peers.change.filter().is_member(self.peers.me)
    }

    /// Returns whether the caller is authenticated as `node`.
    fn is_from(&self, caller: Caller, node: NodeId) -> bool {
        self.member(node).is_some_and(|member| match caller {
            Caller::Known(key) => key == member.key,
            Caller::Local => !self.peers.membership.is_encrypted,
            Caller::Stranger => false,
        })
    }

    /// Returns the number of groups in which this node does not vote yet.
    ///
    /// Derived from the voting groups, so that a shard that has not started counts as non-voting in all of its groups.
    fn mute_count(&self) -> u64 {
        let voting: u64 = self.health.shards().iter().map(|shard| shard.groups.voting_count).sum();
        (self.peers.leaders.groups().count() as u64).saturating_sub(voting)
    }

    pub(super) fn about(&self) -> About {
        let leader = |group| Some((group, NodeId(self.peers.leaders.of(group)?.0)));
        let groups_count = self.peers.leaders.groups().count() - 1;
        let groups_count = u32::try_from(groups_count).expect("group IDs have 32 bits");
        let shown = self.peers.leaders.shown();
        About {
            cluster: Some((*self.peers.membership).clone()),
            next_cluster: self.peers.change.next().cloned(),
            zone: self.peers.zone.to_string(),
            mute_count: self.mute_count().max(u64::from(!self.peers.change.unsettled().is_empty())),
            leaders: self.peers.leaders.groups().filter_map(leader).map(|(group, leader)| (group.0, leader)).collect(),
            serving_count: self.serving_count(),
            lag_entries: self.lag_entries(),
            is_resting: self.health.shards().iter().any(|shard| shard.groups.is_resting),
            conditions: self.health.conditions(),
            not_ready: self.health.readiness.check().err().map(|why| why.to_string()),
            not_ready_secs: self.health.readiness.not_ready_secs(),
            unreachable: self.peers.connectivity.unreachable(),
            unreachable_secs: self.peers.connectivity.unreachable_secs(),
            tier: self.health.tier().place(),
            led: shown.iter().flat_map(|shard| &shard.led).map(Led::from).collect(),
            copied: shown.iter().filter_map(|shard| Some(shard.copied?.0)).collect(),
            proof: self.peers.proof.clone(),
            ..About::new(NodeId(self.peers.me.0), self.peers.identity.fingerprint(), groups_count)
        }
    }

    /// Rejects a node that was removed or replaced after it opened its connection.
    fn still_counts(&self, node: ReplicaId) -> io::Result<()> {
        let is_member = self.peers.change.filter().is_member(node);
        if is_member { Ok(()) } else { Err(io::Error::other("the node was removed or replaced")) }
    }

    /// Serves a replication connection, on which this end sends only keepalives.
    async fn serve_mail(&self, (from, protocol): (ReplicaId, u16), stream: Channel) -> io::Result<()> {
        let (read, write) = tokio::io::split(stream);
        let (keepalive, outbox) = (Keepalive::default(), self.peers.outbox(from));
        outbox.connected(true);
        tokio::select! {
            received = self.hear_mail(from, keepalive.watch(read)) => received,
            written = outbox.write_to(write, None) => written,
            error = keepalive.run(protocol, &outbox) => Err(error),
        }
    }

    /// Delivers a peer's Raft messages to the shards. A full shard queue applies backpressure to the connection.
    async fn hear_mail(&self, from: ReplicaId, stream: impl AsyncRead + Unpin) -> io::Result<()> {
        let mut inbox = Inbox::new(stream);
        while let Some(bytes) = inbox.next().await? {
            let Ok(Line::Mail(mail)) = Line::unpack(&bytes) else { return Err(not_understood()) };
            self.still_counts(from)?;
            let parts = mail.by_shard(|group| self.router.shard_of(group)).ok_or_else(not_understood)?;
            for (shard, mut mail) in parts {
                while let Err(again) = self.store.deliver(shard, from, mail) {
                    mail = again;
                    tokio::time::sleep(FULL_PAUSE).await;
                }
            }
        }
        Ok(())
    }

    /// Serves the client requests that a peer forwards on this connection.
    async fn answer_asks(&self, (from, protocol): (ReplicaId, u16), stream: Channel) -> io::Result<()> {
        let (read, write) = tokio::io::split(stream);
        let (answers, open) = (Rc::new(self.peers.outbox(from)), Rc::new(Open::default()));
        answers.connected(true);
        let keepalive = Keepalive::default();
        let asking = async {
            let mut inbox = Inbox::new(keepalive.watch(read));
            while let Some(bytes) = inbox.next().await? {
                self.still_counts(from)?;
                match Line::unpack(&bytes) {
                    Ok(Line::Ask(_, Op::EndSession(session))) => {
                        let ended = open.sessions.borrow_mut().remove(&session);
                        ended.into_iter().for_each(|(shard, session)| self.store.end_session_here(shard, session));
                    }
                    Ok(Line::Ask(token, op)) => self.answer((from, protocol), (token, op), &answers, &open).await?,
                    Ok(Line::Forget(token)) => {
                        open.follows.borrow_mut().remove(&token).iter().for_each(AbortHandle::abort);
                    }
                    Ok(Line::Mail(_) | Line::Answer(..)) | Err(_) => return Err(not_understood()),
                }
                answers.room().await;
            }
            Ok(())
        };
        let ended = tokio::select! {
            written = answers.write_to(write, None) => written,
            asked = asking => asked,
            error = keepalive.run(protocol, &answers) => Err(error),
        };
        answers.connected(false);
        open.follows.take().into_values().for_each(|follow| follow.abort());
        let sessions = open.sessions.take().into_values();
        sessions.for_each(|(shard, session)| self.store.end_session_here(shard, session));
        ended
    }

    async fn answer(
        &self,
        (from, protocol): (ReplicaId, u16),
        (token, mut op): (u64, Op),
        answers: &Rc<Outbox>,
        open: &Rc<Open>,
    ) -> io::Result<()> {
        let group = if let Op::AwaitApplied { group, .. } = op { Some(group) } else { op.group() };
        let shard = group.and_then(|group| self.router.shard_of(group)).ok_or_else(not_understood)?;
        if let Op::Append(Append { session: Some(session), .. }) = &mut op {
            let mut sessions = open.sessions.borrow_mut();
            *session = sessions.entry(*session).or_insert_with(|| (shard, self.store.new_session())).1;
        }
        let is_follow = matches!(op, Op::Follow(_));
        let pending = self.store.send_here_soon(Some(from), shard, op).await;
        let (answers, of) = (Rc::clone(answers), Rc::clone(open));
        let task = tokio::task::spawn_local(async move {
            let mut reply = pending.await;
            if let Reply::Appended(appended) = &mut reply {
                appended.times = relative(appended.times);
            }
            if is_follow {
                of.follows.borrow_mut().remove(&token);
            }
            answers.post(Line::Answer(token, known_to(protocol, reply)).pack());
        });
        if is_follow {
            open.follows.borrow_mut().insert(token, task.abort_handle());
        }
        Ok(())
    }
}

/// Replaces a failure that the peer's protocol version does not define with the closest older one.
fn known_to(protocol: u16, reply: Reply) -> Reply {
    let Reply::Failed(failure) = &reply else { return reply };
    let former = if protocol < Protocols::CLASSES && matches!(failure, Failure::Elsewhere(_)) {
        Unavailable::NotLeading.into()
    } else if protocol >= 4 {
        return reply;
    } else if let Failure::Rejected(why @ Rejected::TooManyStreams) = failure {
        Rejected::Invalid(why.to_string()).into()
    } else if matches!(failure, Failure::Unavailable(Unavailable::TierAway)) {
        Unavailable::Busy { retry_after_ms: 250 }.into()
    } else if matches!(failure, Failure::Unavailable(Unavailable::TierLate)) {
        Unavailable::Unheard.into()
    } else {
        return reply;
    };
    Reply::Failed(former)
}

fn not_understood() -> io::Error {
    io::Error::other("the peer sent a message that this version cannot decode")
}

/// Interval at which a non-voting node checks whether it has caught up.
const SETTLE_PAUSE: Duration = Duration::from_secs(1);
/// Delay after a failed accept, which gives file descriptors time to be released.
pub(super) const ACCEPT_PAUSE: Duration = Duration::from_millis(50);
/// Delay before delivery to a shard with a full queue is retried.
const FULL_PAUSE: Duration = Duration::from_millis(1);
/// Number of entries that a replica may lag and still count as caught up. Allows for the entries in flight.
pub(super) const LAG_MAX: u64 = 32;
