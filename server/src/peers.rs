//! Links to the other nodes of a cluster, and what is asked of them (docs/cluster.md).
//!
//! Each front has two links to every other node, one for what replicas say and one for requests, so that neither waits for the
//! other. Whoever opens a link sends; the other end, `cluster::door`, only answers.

pub(crate) mod asks;
pub(crate) mod certified;
pub(crate) mod change;
pub(crate) mod channel;
pub(crate) mod clocks;
pub(crate) mod compression;
pub(crate) mod connectivity;
pub(crate) mod frame;
pub(crate) mod handshake;
pub(crate) mod identity;
pub(crate) mod inbox;
pub(crate) mod keepalive;
pub(crate) mod link;
pub(crate) mod lives;
pub(crate) mod membership;
pub(crate) mod outbox;
pub(crate) mod traffic;
pub(crate) mod whole_file;

use std::io;
use std::sync::Arc;
use std::time::Duration;

use engine::driver::Leaders;
use replication::ReplicaId;

use self::change::Change;
use self::channel::Channel;
use self::clocks::Clocks;
use self::compression::PeerCompression;
use self::connectivity::Connectivity;
use self::identity::Identity;
pub(crate) use self::link::Links;
use self::lives::{Life, Lives, Met};
use self::membership::{Member, Membership, NodeId};
use self::outbox::Outbox;
use self::traffic::Traffic;
use crate::process;

/// What a front knows of its cluster.
#[derive(Clone)]
pub(crate) struct Peers {
    /// This node.
    pub(crate) me: ReplicaId,
    pub(crate) identity: Arc<Identity>,
    pub(crate) membership: Arc<Membership>,
    pub(crate) leaders: Arc<Leaders>,
    pub(crate) change: Arc<Change>,
    pub(crate) lives: Arc<Lives>,
    pub(crate) clocks: Arc<Clocks>,
    /// State of the outgoing connections of all workers.
    pub(crate) connectivity: Arc<Connectivity>,
    /// See [`identity::JoinSecret::proof`].
    pub(crate) proof: Option<String>,
    /// Empty when nobody has said.
    pub(crate) zone: Arc<str>,
    pub(crate) compression: PeerCompression,
    /// What this front has sent.
    pub(crate) traffic: Arc<Traffic>,
}

impl Peers {
    /// For a connection to another node, whoever opens it.
    #[must_use]
    pub(crate) fn outbox(&self, to: ReplicaId) -> Outbox {
        Outbox::new(self.compression, self.traffic.of(to))
    }

    /// Opens an encrypted connection to another node. Both ends are known by their keys.
    ///
    /// # Errors
    /// When it is not there, or another one is.
    pub(crate) async fn reach(&self, node: &Member) -> io::Result<Channel> {
        channel::open_to(&node.address, node.key, Some(&self.identity)).await
    }

    /// Another node tells its lives. Returns one that it has forgotten, if there is any.
    pub(crate) async fn meet(&self, node: NodeId, lives: &[Life]) -> Option<Life> {
        match self.lives.meet(node, lives) {
            Met::Again => {}
            // A disk that stands still keeps nobody from being heard.
            Met::Anew => drop(tokio::time::timeout(RECORD_TIME_MAX, self.grow_older()).await),
            Met::Forgetful(life) => return Some(life),
        }
        None
    }

    /// See [`Lives::grow_older`]. What cannot be recorded now is the next time.
    async fn grow_older(&self) {
        let lives = Arc::clone(&self.lives);
        if let Ok(Err(error)) = tokio::task::spawn_blocking(move || lives.grow_older()).await {
            tracing::debug!("cannot record that this node lives on: {error}");
        }
    }

    /// Another node says that this one has forgotten a life. If that is so, it begins again without a say.
    async fn own_up(&self, node: NodeId, forgotten: Life) -> io::Result<()> {
        if self.lives.has_had(forgotten) {
            return Ok(());
        }
        if self.change.first().is_there() {
            return Err(io::Error::other(
                "this data directory is an old copy, from before the others had their votes. Put the right one back, or let a new node take \
                 its place (`millrace cluster replace`)",
            ));
        }
        let lives = Arc::clone(&self.lives);
        if tokio::task::spawn_blocking(move || lives.own_up(forgotten)).await?? {
            tracing::error!(
                "this data directory is an old copy: node {node} has known a later one. This node begins again, gets what it has forgotten \
                 from the others, and has no say until then. Bring up all other nodes, and look at `millrace cluster status`"
            );
            process::end_to_begin_again()?;
        }
        Ok(())
    }
}

/// So long a link waits until it is recorded who has opened it.
const RECORD_TIME_MAX: Duration = Duration::from_millis(100);
