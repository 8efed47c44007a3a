//! Cluster bootstrap: a node listens on its peer address until `millrace cluster init`, `add` or `replace` admits it.
//!
//! A node with an empty data directory does nothing else in the meantime. A node that has data serves standalone.

use std::io;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;

use engine::driver::Recorded;
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::mpsc;

use super::door::ACCEPT_PAUSE;
use super::join::Join;
use super::strangers::Strangers;
use super::tier_owner::check_tier_owner;
use crate::listen_address::bind;
use crate::log;
use crate::peers::certified::Certified;
use crate::peers::channel;
use crate::peers::handshake::{About, Hello, Welcome, hear, say};
use crate::peers::identity::{Identity, JoinCode};
use crate::peers::membership::{Mark, Membership, NodeId};
use crate::settings::Settings;

/// A node that has bound its peer address and waits to join a cluster.
pub(super) struct Founding {
    waiting: Waiting,
    address: SocketAddr,
    listener: std::net::TcpListener,
}

struct Waiting {
    about: About,
    shards_count: u16,
    data: PathBuf,
    /// The value of `--tier`.
    tier_url: String,
    identity: Arc<Identity>,
    /// The code that a join request must present. `None` if the node listens on loopback and has no join secret.
    code: Option<JoinCode>,
}

impl Founding {
    /// Binds the peer address and prints the instructions for creating the cluster.
    ///
    /// # Errors
    ///
    /// A message for the operator, if the address cannot be bound.
    pub(super) fn new(
        address: SocketAddr,
        (directory, identity): (&Recorded, &Arc<Identity>),
        (settings, tier): (&Settings, Option<&str>),
        has_data: bool,
    ) -> Result<Self, String> {
        let Settings { data, zone, .. } = settings;
        let failed = |error: io::Error| format!("cannot listen for cluster bootstrap on {address}: {error}");
        let (id, key) = (NodeId(directory.replica_id().0), identity.fingerprint());
        let (zone, tier) = (zone.to_owned(), tier.map(str::to_owned));
        let join = Join::of(settings)?;
        let secret = join.as_ref().and_then(|join| join.secret.as_ref());
        let proof = secret.map(|secret| secret.proof(key));
        let about = About { has_data, proof, zone, tier, ..About::new(id, key, directory.placement.groups_count) };
        let code = match secret {
            Some(secret) => Some(secret.code(key)),
            None if address.ip().is_loopback() => None,
            None => Some(JoinCode::new(key).map_err(failed)?),
        };
        // A default shard count is reduced to fit the cluster's groups, so only an explicit one can be too high.
        let shards_count = settings.shards;
        let (data, tier_url) = (data.clone(), settings.tier.clone());
        let waiting = Waiting { about, shards_count, data, tier_url, identity: Arc::clone(identity), code };
        let (address, mut listeners) = bind(address, 1).map_err(failed)?;
        let listener = listeners.pop().expect("one listener was requested");
        tracing::info!(%address, node = %id, "waiting to join a cluster");
        let code = code.map(|code| format!("{}@", code.to_argument())).unwrap_or_default();
        if let Some(join) = join {
            join.begin(id).map_err(failed)?;
            log::print(format!(
                "node {id} is waiting on {address} for the other nodes in --join\nto use `millrace cluster add` \
                 or `replace` instead, pass {code}{address}\n"
            ));
            return Ok(Self { waiting, address, listener });
        }
        let text = if has_data {
            format!("is serving standalone and waiting on {address} to join a cluster. Start the other nodes with empty \
             data directories, then run:")
        } else {
            format!("is waiting on {address} to join a cluster. Start the other nodes, then run:")
        };
        log::print(format!(
            "node {id} {text}\nmillrace cluster init {code}{address} …\nto join an existing cluster, use \
             `millrace cluster add` or `replace`\n"
        ));
        Ok(Self { waiting, address, listener })
    }

    /// Blocks until the node has joined a cluster, and returns the recorded membership.
    ///
    /// # Errors
    ///
    /// A message for the operator, if the runtime or the listener cannot be set up.
    pub(super) fn end(self) -> Result<Membership, String> {
        let Self { waiting, address, listener } = self;
        let failed = |error: io::Error| format!("cannot listen for cluster bootstrap on {address}: {error}");
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().map_err(failed)?;
        let (joined, mut membership) = mpsc::channel(1);
        let waiting = Arc::new(waiting);
        runtime.block_on(async {
            let listener = TcpListener::from_std(listener).map_err(failed)?;
            let strangers = Strangers::default();
            loop {
                tokio::select! {
                    Some(membership) = membership.recv() => return Ok(membership),
                    accepted = listener.accept() => match accepted {
                        Ok((stream, _)) => {
                            let task = tokio::spawn(answer(Arc::clone(&waiting), stream, joined.clone()));
                            strangers.came(strangers.name(), task.abort_handle());
                        }
                        Err(error) => {
                            tracing::warn!(%error, "failed to accept a peer connection; retrying");
                            tokio::time::sleep(ACCEPT_PAUSE).await;
                        }
                    },
                }
            }
        })
    }
}

impl Waiting {
    /// Returns the reason for rejecting a join request, if there is one.
    fn refusal(&self, membership: &Membership, code: Option<&str>) -> Option<String> {
        let Self { about, shards_count, code: ours, .. } = self;
        if ours.is_some_and(|ours| !code.is_some_and(|code| ours.is(code))) {
            return Some(format!("the join code is missing or wrong. Pass CODE@ADDRESS with the code that node {} printed at start-up", about.id));
        }
        let Some(me) = membership.member(about.id.into()).filter(|me| me.key == about.key) else {
            return Some(format!("this is node {}, which is not in the proposed membership", about.id));
        };
        if let Some(Err(why)) = Certified::in_force().map(|certified| certified.is_for(&me.address)) {
            return Some(format!("the node's --peer-cert is not valid for that address: {why}"));
        }
        if about.has_data && membership.origin.is_none_or(|origin| origin.node != about.id) {
            return Some(
                "the node has data that the cluster would not replicate. Run `millrace cluster init` with the \
                 same version as the node".to_owned(),
            );
        }
        let groups = membership.origin.map_or(about.groups_count, |origin| origin.groups_count);
        (groups < u32::from(*shards_count)).then(|| {
            format!(
                "the node has {shards_count} shards, but the cluster has only {groups} groups. Start it with \
                 `--shards {groups}` or fewer and an empty data directory"
            )
        })
    }
}

async fn answer(waiting: Arc<Waiting>, stream: TcpStream, joined: mpsc::Sender<Membership>) {
    let answered = async {
        let (mut stream, _) = channel::accept(stream, &waiting.identity).await?;
        match hear(&mut stream).await? {
            Hello::Who => say(&mut stream, &Welcome::Node(Box::new(waiting.about.clone()))).await,
            Hello::Join { membership, code } => {
                // If two join requests arrive concurrently, the first one wins.
                let turn = joined.try_reserve();
                let is_taken = turn.is_err().then(|| "the node is already joining a cluster".to_owned());
                if let Some(why) = is_taken.or_else(|| waiting.refusal(&membership, code.as_deref())) {
                    return say(&mut stream, &Welcome::Refused { why }).await;
                }
                if let Err(why) = check_tier_owner(&waiting.tier_url, &membership).await {
                    return say(&mut stream, &Welcome::Refused { why }).await;
                }
                if waiting.about.has_data {
                    Mark::first(&waiting.data).begin()?;
                } else if membership.changes > 0 && !membership.learners().any(|id| id == waiting.about.id.into()) {
                    Mark::newcomer(&waiting.data).begin()?;
                }
                membership.record(&waiting.data)?;
                // If this response is lost, a retry finds the node serving as a member.
                let said = say(&mut stream, &Welcome::Joined).await;
                turn.into_iter().for_each(|turn| turn.send(membership.clone()));
                said
            }
            Hello::Link { .. }
            | Hello::Change { .. }
            | Hello::BeginAgain
            | Hello::Rest { .. }
            | Hello::Move { .. }
            | Hello::Count => {
                let why = "the node has not joined a cluster yet".to_owned();
                say(&mut stream, &Welcome::Refused { why }).await
            }
        }
    };
    if let Err(error) = answered.await {
        tracing::info!(%error, "handshake failed on the peer port");
    }
}
