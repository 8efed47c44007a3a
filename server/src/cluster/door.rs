//! Links that other nodes open: what they say goes to the shards, and what they ask is answered here or not at all.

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

/// Where they come in.
pub(crate) struct PeerDoor {
    pub(super) peers: Peers,
    store: Store,
    router: Router,
    strangers: Strangers,
    pub(super) health: Health,
    /// What this node has counted.
    asker: Asker,
}

/// What one link has asked that is still open here.
#[derive(Default)]
struct Open {
    follows: RefCell<BTreeMap<u64, AbortHandle>>,
    /// The other node's sessions by its names, each with its own here.
    sessions: RefCell<BTreeMap<SessionId, (ShardId, SessionId)>>,
}

impl PeerDoor {
    /// A door to the shards.
    #[must_use]
    pub(crate) fn new(peers: Peers, store: Store, router: Router, health: Health, asker: Asker) -> Self {
        Self { peers, store, router, strangers: Strangers::default(), health, asker }
    }

    /// Whether this node leads all groups, and who else has a replica lacks no more than a moment.
    pub(super) fn has_company(&self) -> bool {
        self.leads_all() && self.lag_entries().is_some_and(|lag| lag <= LAG_MAX)
    }

    /// Whether this node leads all groups.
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

    /// Ends when this node has a say in all groups again. The marks say why it had none.
    pub(crate) async fn settle(self: Rc<Self>, marks: Vec<Mark>) {
        while self.mute_count() > 0 {
            tokio::time::sleep(SETTLE_PAUSE).await;
        }
        match marks.iter().try_for_each(Mark::end) {
            Ok(()) => tracing::info!("this node has all that it lacked, and has its say again"),
            Err(error) => tracing::warn!("cannot note that this node has all that it lacked: {error}"),
        }
    }

    /// Takes in whoever comes.
    pub(crate) async fn accept(self: Rc<Self>, listener: TcpListener) {
        loop {
            match listener.accept().await {
                Ok((stream, peer)) => {
                    let (door, name) = (Rc::clone(&self), self.strangers.name());
                    let task = tokio::task::spawn_local(async move {
                        if let Err(error) = door.serve(name, stream).await {
                            tracing::info!(%peer, "a link of another node has ended: {error}");
                        }
                        door.strangers.left(name);
                    });
                    self.strangers.came(name, task.abort_handle());
                }
                Err(error) => {
                    tracing::warn!("cannot take in another node: {error}. It tries again");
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
                let why = "it is part of a cluster, and stays that".to_owned();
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
                    // One that was taken out only has to end.
                    if !self.is_removed() {
                        self.health.certificates.would_start()?;
                    }
                    tracing::info!("another node of the cluster asks this one to begin again");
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
                    format!("it is of cluster {}, not of {cluster}", membership.cluster)
                } else if to.0 != me.0 {
                    format!("here is node {}, not {to}: a directory was moved, or an address", NodeId(me.0))
                } else if from.0 != me.0 && admitted == Err(PeerRejection::NotMember) {
                    format!(
                        "it knows no node {from} of this cluster. One that was replaced or taken out must not run any more; of a new one it hears in a \
                         moment"
                    )
                } else if from.0 == me.0 || !self.is_from(caller, from) {
                    format!("it is not node {from} of this cluster")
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
                    format!("version {version} is too far from {}: upgrade one version at a time", version::FULL)
                };
                say(&mut stream, &Welcome::Refused { why: why.clone() }).await?;
                Err(io::Error::other(format!("it was refused: {why}")))
            }
        }
    }

    /// Tells shards who shall lead.
    async fn order(&self, caller: Caller, orders: Vec<(ShardId, LeadOrder)>) -> Result<(), String> {
        self.of_cluster(caller)?;
        for (shard, order) in orders {
            let asked = self.store.send_here(None, shard, Op::Lead(order));
            let reply = asked.map_err(|_| "it has too much to do: say that again".to_owned())?.await;
            if !matches!(reply, Reply::Done) {
                return Err(
                    "it does not lead that group, is handing one over, or the other node lacks some of it".to_owned()
                );
            }
        }
        Ok(())
    }

    /// Refuses whoever has no node's key.
    fn of_cluster(&self, caller: Caller) -> Result<(), String> {
        let Peers { membership, change, .. } = &self.peers;
        let mut nodes = membership.nodes.iter().filter(|node| change.filter().is_member(node.id.into()));
        let is_one = nodes.any(|node| caller == Caller::Known(node.key));
        is_one.then_some(()).ok_or_else(|| "only a node of the cluster may ask for that".to_owned())
    }

    /// A node that is part of the cluster now.
    fn member(&self, node: NodeId) -> Option<&Member> {
        let Peers { membership, change, .. } = &self.peers;
        membership.member(node.into()).filter(|member| change.filter().is_member(member.id.into()))
    }

    /// Whether this node has recorded its own removal.
    fn is_removed(&self) -> bool {
        !self.peers.change.filter().is_member(self.peers.me)
    }

    /// Whether a connection was opened by this node.
    fn is_from(&self, caller: Caller, node: NodeId) -> bool {
        self.member(node).is_some_and(|member| match caller {
            Caller::Known(key) => key == member.key,
            Caller::Local => !self.peers.membership.is_encrypted,
            Caller::Stranger => false,
        })
    }

    /// Groups in which this node has no say yet. A shard that has not begun has a say in none: it must not be taken for one that has in all.
    fn mute_count(&self) -> u64 {
        let voting: u64 = self.health.shards().iter().map(|shard| shard.groups.voting_count).sum();
        (self.peers.leaders.groups().count() as u64).saturating_sub(voting)
    }

    pub(super) fn about(&self) -> About {
        let leader = |group| Some((group, NodeId(self.peers.leaders.of(group)?.0)));
        let groups_count = self.peers.leaders.groups().count() - 1;
        let groups_count = u32::try_from(groups_count).expect("groups are numbered with 32 bits");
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
            unreachable: self.peers.connectivity.unreachable(),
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

    /// Gives shards what another node says, as fast as they take it.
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

    /// Answers requests of another node's clients.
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

/// An answer that a node of this protocol understands.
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
    io::Error::other("it says what this version does not know")
}

/// How often a newcomer looks whether it is one.
const SETTLE_PAUSE: Duration = Duration::from_secs(1);
/// Time for descriptors to come free.
pub(super) const ACCEPT_PAUSE: Duration = Duration::from_millis(50);
/// Before a shard that has enough to do is told the next thing.
const FULL_PAUSE: Duration = Duration::from_millis(1);
/// Entries that another replica may lack and still be with this one: those under way.
pub(super) const LAG_MAX: u64 = 32;
