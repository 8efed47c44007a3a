//! An admitted peer connection.
//!
//! Raft messages are delivered to the shards. Forwarded requests are served by this node's shards and are never
//! forwarded a second time.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::io;
use std::rc::Rc;
use std::time::Duration;

use engine::event::{Append, GroupEnvelope, Op, Reply, SessionId};
use engine::forwarding::relative_times;
use engine::peer_codec::PeerFrame;
use model::claim::Redirect;
use model::{NodeId, ShardId, Unavailable};
use node::service::Services;
use peers::Peers;
use peers::channel::Channel;
use peers::handshake::ConnectionKind;
use peers::inbox::Inbox;
use peers::keepalive::Keepalive;
use peers::outbox::Outbox;
use tokio::io::AsyncRead;
use tokio::task::AbortHandle;

/// The receiving end of a connection from a member.
pub(super) struct PeerConnection<'a> {
    services: &'a Services,
    peers: &'a Peers,
    from: NodeId,
    /// The responses. On a replication connection, this end sends only keepalives.
    outbox: Rc<Outbox>,
    /// The forwarded follows that are still open.
    follows: Rc<RefCell<BTreeMap<u64, AbortHandle>>>,
    /// Maps the peer's session IDs to the local shard and session.
    sessions: RefCell<BTreeMap<SessionId, (ShardId, SessionId)>>,
}

impl<'a> PeerConnection<'a> {
    pub(super) fn new(services: &'a Services, peers: &'a Peers, from: NodeId) -> Self {
        let outbox = Rc::new(peers.outbox(from));
        Self { services, peers, from, outbox, follows: Rc::default(), sessions: RefCell::default() }
    }

    /// Serves the connection until it ends, or the peer is removed from the cluster.
    pub(super) async fn serve(self, kind: ConnectionKind, stream: Channel) -> io::Result<()> {
        let (read, write) = tokio::io::split(stream);
        let keepalive = Keepalive::default();
        let is_member = || self.peers.map().removal(self.from).is_none();
        let ended = tokio::select! {
            received = self.receive(kind, Inbox::new(keepalive.watch(read))) => received,
            written = self.outbox.write_to(write, None) => written,
            error = keepalive.run(&self.outbox, is_member) => Err(error),
        };
        self.outbox.set_failed();
        self.follows.take().into_values().for_each(|follow| follow.abort());
        let sessions = self.sessions.take().into_values();
        sessions.for_each(|(shard, session)| self.services.shard_client.end_local_session(shard, session));
        ended
    }

    async fn receive(&self, kind: ConnectionKind, mut inbox: Inbox<impl AsyncRead + Unpin>) -> io::Result<()> {
        while let Some(bytes) = inbox.next().await? {
            match (kind, PeerFrame::decode(&bytes)) {
                (ConnectionKind::Replication, Ok(PeerFrame::Envelope(envelope))) => self.deliver(envelope).await,
                (ConnectionKind::Forwarding, Ok(PeerFrame::Request(_, Op::EndSession(session)))) => {
                    let ended = self.sessions.borrow_mut().remove(&session);
                    ended
                        .into_iter()
                        .for_each(|(shard, session)| self.services.shard_client.end_local_session(shard, session));
                }
                (ConnectionKind::Forwarding, Ok(PeerFrame::Request(token, op))) => {
                    self.dispatch(token, op).await?;
                    self.outbox.wait_for_capacity().await;
                }
                (ConnectionKind::Forwarding, Ok(PeerFrame::Cancel(token))) => {
                    self.follows.borrow_mut().remove(&token).iter().for_each(AbortHandle::abort);
                }
                _ => return Err(undecodable_message()),
            }
        }
        Ok(())
    }

    /// Delivers Raft messages to the shards. A full shard queue applies backpressure to the connection.
    async fn deliver(&self, envelope: GroupEnvelope) {
        for (shard, mut envelope) in envelope.split_by_shard(|group| self.peers.leaders.shard_of(group)) {
            while let Err(undelivered) = self.services.shard_client.deliver(shard, self.from, envelope) {
                envelope = undelivered;
                tokio::time::sleep(QUEUE_FULL_DELAY).await;
            }
        }
    }

    async fn dispatch(&self, token: u64, mut op: Op) -> io::Result<()> {
        let Services { shard_client, router, .. } = self.services;
        let group = op.replica_group().ok_or_else(undecodable_message)?;
        // A peer learns this node's number of class shards from the handshake, but may have queued the request earlier.
        if group.is_class_group() && self.peers.leaders.shard_of(group).is_none() {
            self.outbox.enqueue(PeerFrame::Response(token, Reply::Failed(Redirect::Unclaimed(group).into())).encode());
            return Ok(());
        }
        let mut shard = router.shard_for(&op);
        if let Op::Append(Append { session: Some(session), .. }) = &mut op {
            // A session keeps its shard even if the replica moves, because only that shard knows its earlier appends.
            let mut sessions = self.sessions.borrow_mut();
            (shard, *session) = *sessions.entry(*session).or_insert_with(|| (shard, shard_client.new_session()));
        }
        let is_follow = matches!(op.inner(), Op::Follow(_));
        let pending = shard_client.send_local_when_ready(Some(self.from), shard, op).await;
        let (outbox, follows) = (Rc::clone(&self.outbox), Rc::clone(&self.follows));
        let task = tokio::task::spawn_local(async move {
            let mut reply = pending.await;
            if let Reply::Appended(appended) = &mut reply {
                appended.times = relative_times(appended.times);
            }
            if is_follow {
                follows.borrow_mut().remove(&token);
                // The peer has reserved no memory for this reply, and thousands may arrive at once. It follows again.
                if !outbox.has_capacity() {
                    reply = Reply::Failed(Unavailable::NotLeader.into());
                }
            }
            outbox.enqueue(PeerFrame::Response(token, reply).encode());
        });
        if is_follow {
            self.follows.borrow_mut().insert(token, task.abort_handle());
        }
        Ok(())
    }
}

fn undecodable_message() -> io::Error {
    io::Error::other("the peer sent a message that this version cannot decode")
}

/// Delay before delivery to a shard with a full queue is retried.
const QUEUE_FULL_DELAY: Duration = Duration::from_millis(1);
