//! Outgoing peer connections, which reconnect with exponential backoff.

use std::collections::BTreeMap;
use std::io;
use std::rc::Rc;
use std::time::{Duration, Instant};

use engine::event::Mail;
use engine::wire::{Line, Terse};
use replication::ReplicaId;
use tokio::io::AsyncWriteExt as _;

use super::Peers;
use super::asks::{Asks, Outcome};
use super::certified::Certified;
use super::channel::{self, Channel};
use super::handshake::{Hello, Lane, Protocols, Welcome, hear, say};
use super::identity::random;
use super::inbox::Inbox;
use super::keepalive::Keepalive;
use super::membership::NodeId;
use super::outbox::Outbox;
use crate::{clock, version};

/// The outgoing connections of one worker.
pub(crate) struct Links {
    peers: Peers,
    mail: BTreeMap<ReplicaId, Rc<Outbox>>,
    /// The requests that are forwarded to other nodes.
    pub(crate) asks: Asks,
}

impl Links {
    /// Creates the connections in the disconnected state. [`Links::keep`] opens them.
    ///
    /// # Errors
    ///
    /// If the system's random number generator fails.
    pub(crate) fn new(peers: Peers) -> io::Result<Self> {
        let others = || peers.membership.ids().filter(|id| *id != peers.me);
        let lines = || others().map(|id| (id, Rc::new(peers.outbox(id)))).collect();
        let asks = Asks::new(peers.me, peers.leaders.clone(), lines(), u64::from_le_bytes(random()?));
        Ok(Self { mail: lines(), asks, peers })
    }

    /// Sends a replication message to a peer. Delivery is not guaranteed.
    pub(crate) fn post(&self, to: ReplicaId, mail: Mail) {
        let is_taken = |line: &Outbox| !matches!(mail, Mail::Group(group, _) if line.lacks(group));
        if let Some(line) = self.mail.get(&to).filter(|line| line.is_open() && is_taken(line)) {
            let mail = match mail {
                Mail::Replica(group, message, frames) if line.protocol.get() < Protocols::BATCHED_SNAPSHOTS => {
                    let Some(message) = message.for_protocol_6() else { return };
                    Mail::Replica(group, message, frames)
                }
                Mail::Replica(..) | Mail::Group(..) | Mail::Replicas(_) => mail,
            };
            let mail =
                if line.protocol.get() >= Protocols::HEALTH { Some(mail) } else { mail.without_health_reports() };
            mail.into_iter().for_each(|mail| line.post(Line::Mail(mail).pack()));
        }
    }

    /// Keeps all connections open, and calls `on_outcome` with the outcome of each forwarded request.
    pub(crate) async fn keep(self: Rc<Self>, settle: impl Fn(u64, Outcome) + Clone + 'static) {
        for (to, line) in &self.mail {
            let (links, line, to) = (Rc::clone(&self), Rc::clone(line), *to);
            tokio::task::spawn_local(async move { links.keep_one(to, Lane::Mail, &line, |_| {}, || {}).await });
        }
        for (to, line) in self.asks.lines() {
            let (links, settle) = (Rc::clone(&self), settle.clone());
            tokio::task::spawn_local(async move {
                let heard = |line| {
                    if let Line::Answer(token, reply) = line
                        && let Some(reply) = links.asks.answered(token, reply)
                    {
                        settle(token, Outcome::Answered(reply));
                    }
                };
                let lost = || links.asks.lost(to).into_iter().for_each(|(token, outcome)| settle(token, outcome));
                links.keep_one(to, Lane::Asks, &line, heard, lost).await;
            });
        }
        loop {
            self.asks.any().await;
            tokio::time::sleep(LOOK).await;
            self.asks.look().into_iter().for_each(|(token, outcome)| settle(token, outcome));
        }
    }

    /// Repeats the handshake with each peer periodically, on a connection that carries no messages.
    ///
    /// The peers learn this node's current incarnation, and report their time. One worker of each node runs this.
    pub(crate) async fn greet(self: Rc<Self>) {
        let (mut greeted, mut was_wrong) = (Instant::now(), false);
        loop {
            tokio::time::sleep(CLOCK_LOOK).await;
            // Repeat the handshake early if the clock skew has just appeared or disappeared, as after a VM pause.
            if greeted.elapsed() < GREETING_PAUSE && clock::condition().is_some() == was_wrong {
                continue;
            }
            self.peers.grow_older().await;
            for (to, _) in self.mail.iter().filter(|(_, line)| line.is_up()) {
                match self.open(*to, Lane::Mail).await {
                    Ok((mut link, ..)) => drop(link.shutdown().await),
                    Err(error) if error.kind() == io::ErrorKind::PermissionDenied => {
                        tracing::warn!(node = %NodeId(to.0), %error, "peer handshake rejected; open connections could not be re-established if they failed");
                    }
                    // The long-lived connections detect other failures themselves.
                    Err(_) => {}
                }
            }
            let wrong = clock::condition();
            wrong.iter().filter(|_| !was_wrong).for_each(|wrong| tracing::warn!(detail = %wrong, "clock skew detected"));
            (greeted, was_wrong) = (Instant::now(), wrong.is_some());
        }
    }

    async fn keep_one(&self, to: ReplicaId, lane: Lane, line: &Outbox, heard: impl Fn(Line), lost: impl Fn()) {
        let mut pause = PAUSE_MIN;
        // Whether the last logged failure was a rejection. A rejection is logged even after a connection failure was.
        let mut told = None;
        loop {
            let ended = match self.open(to, lane).await {
                Ok((stream, protocol, class_shards)) => {
                    (pause, told) = (PAUSE_MIN, None);
                    line.connected(true);
                    line.class_shards.set(Some(class_shards));
                    line.protocol.set(protocol);
                    self.peers.connectivity.opened(to);
                    let terse = (lane == Lane::Mail && protocol >= Protocols::TERSE).then(Terse::default);
                    let ended = carry(stream, protocol, line, terse, &heard).await;
                    line.connected(false);
                    self.peers.connectivity.closed(to);
                    lost();
                    ended
                }
                Err(error) => Err(error),
            };
            let is_refused =
                ended.as_ref().is_err_and(|error: &io::Error| error.kind() == io::ErrorKind::PermissionDenied);
            if let Err(error) = ended
                && told.replace(is_refused) != Some(is_refused)
            {
                let node = NodeId(to.0);
                tracing::warn!(%node, connection = ?lane, %error, "peer connection failed; retrying");
            }
            tokio::time::sleep(pause).await;
            pause = (pause * 2).min(if is_refused { REFUSED_PAUSE_MAX } else { PAUSE_MAX });
        }
    }

    /// Opens a connection and performs the handshake.
    ///
    /// Also returns the negotiated protocol version, and the peer's number of shards per storage class.
    async fn open(&self, to: ReplicaId, lane: Lane) -> io::Result<(Channel, u16, u8)> {
        let node = self.peers.membership.member(to).expect("connections are opened only to members");
        let address = &node.address;
        let mut stream = if self.peers.membership.is_encrypted || Certified::in_force().is_some() {
            self.peers.reach(node).await?
        } else {
            channel::open_clear(address).await?
        };
        let hello = Hello::Link {
            lane,
            cluster: self.peers.membership.cluster,
            from: NodeId(self.peers.me.0),
            to: NodeId(to.0),
            protocol: Protocols::OURS,
            version: version::FULL.to_owned(),
            lives: Some(self.peers.lives.own()),
            configurations: Some(self.peers.change.filter().accepted().into()),
        };
        let asked = Instant::now();
        say(&mut stream, &hello).await?;
        match hear(&mut stream).await? {
            Welcome::Linked { time, protocol, class_shards } => {
                let class_shards = class_shards.unwrap_or(u8::from(protocol >= Protocols::CLASSES));
                let heard = time.map_or(Ok(()), |time| self.peers.clocks.hear(node.id, time, asked.elapsed()));
                heard.map_err(|why| io::Error::new(io::ErrorKind::PermissionDenied, why))?;
                Ok((stream, protocol, class_shards))
            }
            Welcome::Forgotten { life } => {
                self.peers.own_up(node.id, life).await?;
                Err(io::Error::other(format!("{address} has seen a later incarnation of this node")))
            }
            Welcome::Refused { why } => {
                Err(io::Error::new(io::ErrorKind::PermissionDenied, format!("{address} rejected the connection: {why}")))
            }
            Welcome::Node(_) | Welcome::Joined | Welcome::Done => {
                Err(io::Error::other(format!("{address} sent an unexpected handshake response")))
            }
        }
    }
}

/// Writes queued messages and receives responses until the connection fails.
async fn carry(
    stream: Channel,
    protocol: u16,
    line: &Outbox,
    terse: Option<Terse>,
    heard: impl Fn(Line),
) -> io::Result<()> {
    let (read, write) = tokio::io::split(stream);
    let keepalive = Keepalive::default();
    let hearing = async {
        let mut inbox = Inbox::new(keepalive.watch(read));
        while let Some(bytes) = inbox.next().await? {
            heard(Line::unpack(&bytes).map_err(|_| io::Error::other("the peer sent a message that this version cannot decode"))?);
        }
        Err(io::Error::other("the peer closed the connection"))
    };
    tokio::select! {
        written = line.write_to(write, terse) => written,
        heard = hearing => heard,
        error = keepalive.run(protocol, line) => Err(error),
    }
}

/// Bounds of the backoff between connection attempts.
const PAUSE_MIN: Duration = Duration::from_millis(20);
const PAUSE_MAX: Duration = Duration::from_millis(500);
/// Maximum backoff after a rejection. A rejection rarely resolves itself, and the peer logs each attempt. The backoff
/// stays short because a new node is rejected until every peer knows it.
const REFUSED_PAUSE_MAX: Duration = Duration::from_secs(2);
/// Interval between periodic handshakes. A copy of a data directory becomes detectably stale after this time.
const GREETING_PAUSE: Duration = Duration::from_secs(10);
/// Interval at which the system clock is checked for a change in skew.
const CLOCK_LOOK: Duration = Duration::from_secs(1);
/// Interval at which forwarded requests are checked for a change of leader.
const LOOK: Duration = Duration::from_millis(100);
