//! How a connection between nodes begins: who one is, what one wants, and whether both understand each other. Text, so that later
//! versions can add to it; what follows on a link is `engine::wire`.

use std::io;
use std::time::Duration;

use engine::shard::GroupLed;
use engine::wire::Parcel;
use replication::{AcceptedConfigurations, ConfigurationId};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use tokio::io::{AsyncRead, AsyncWrite, AsyncWriteExt as _};

use super::clocks::Time;
use super::frame;
use super::identity::Fingerprint;
use super::lives::Life;
use super::membership::{ClusterId, Membership, NodeId};
use crate::version;

/// What whoever has opened the connection says first.
#[derive(Debug, Serialize, Deserialize)]
#[serde(tag = "hello", rename_all = "kebab-case")]
pub(crate) enum Hello {
    /// Who are you?
    Who,
    /// Be part of this cluster. `code` is what the node has shown to its operator, if it has.
    Join { membership: Membership, code: Option<String> },
    /// This is the cluster from your next start on. Only its nodes may say so.
    Change { membership: Membership },
    /// Begin again, so that what has changed is in force. Only nodes of the cluster may say so.
    BeginAgain,
    /// Lead nothing as long as others can, or again what you would. Only nodes of the cluster may say so.
    Rest { is_resting: bool },
    /// Let that node lead a group that you lead. Only nodes of the cluster may say so.
    Move { group: u32, to: NodeId },
    /// What have you counted? The question follows (`meters::nodes`). Only nodes of the cluster may ask.
    Count,
    /// I am another node of your cluster, and this is how I send. Earlier versions tell no lives.
    Link {
        lane: Lane,
        cluster: ClusterId,
        from: NodeId,
        to: NodeId,
        protocol: Protocols,
        version: String,
        lives: Option<Vec<Life>>,
        /// Version 0.2.0 neither sends nor reads this field.
        #[serde(default)]
        configurations: Option<Configurations>,
    },
}

/// The wire form of [`AcceptedConfigurations`]. Each configuration is a number and a hash.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub(crate) struct Configurations {
    active: (u32, u64),
    next: Option<(u32, u64)>,
}

impl From<AcceptedConfigurations> for Configurations {
    fn from(AcceptedConfigurations { active, next }: AcceptedConfigurations) -> Self {
        let pair = |id: ConfigurationId| (id.number, id.hash);
        Self { active: pair(active), next: next.map(pair) }
    }
}

impl From<Configurations> for AcceptedConfigurations {
    fn from(Configurations { active, next }: Configurations) -> Self {
        let id = |(number, hash)| ConfigurationId { number, hash };
        Self { active: id(active), next: next.map(id) }
    }
}

/// What a link carries.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub(crate) enum Lane {
    /// What replicas say.
    Mail,
    /// Requests, and their answers.
    Asks,
}

/// The versions of `engine::wire` and of its frames that a node speaks. Since 2 messages may be compressed; since 3
/// appends say which node's they are; since 4 answers say that it is the tier which is away, or that
/// there are too many streams; since 5 mail may be terse; since 6 storage classes have shards.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Protocols {
    min: u16,
    max: u16,
}

impl Protocols {
    /// Those of this program.
    pub(crate) const OURS: Self = Self { min: 3, max: 7 };
    /// The first in which both ends send empty frames as keepalives.
    pub(crate) const KEEPALIVE: u16 = 7;
    /// The first version with [`engine::event::HealthReport`].
    pub(crate) const HEALTH: u16 = 7;
    /// The first with [`model::claim`].
    pub(crate) const CLASSES: u16 = 6;
    /// The first with [`engine::wire::Terse`].
    pub(crate) const TERSE: u16 = 5;
    /// The first version with [`engine::event::Op::Probe`].
    pub(crate) const PROBE: u16 = 7;
    /// The first version whose snapshots batch streams and page the chunk list.
    pub(crate) const BATCHED_SNAPSHOTS: u16 = 7;

    /// The latest that both speak.
    #[must_use]
    pub(crate) fn with(self, other: Self) -> Option<u16> {
        let latest = self.max.min(other.max);
        (latest >= self.min.max(other.min)).then_some(latest)
    }
}

impl From<Result<(), String>> for Welcome {
    fn from(asked: Result<(), String>) -> Self {
        asked.map_or_else(|why| Self::Refused { why }, |()| Self::Done)
    }
}

/// What it is answered.
#[derive(Debug, Serialize, Deserialize)]
#[serde(tag = "welcome", rename_all = "kebab-case")]
pub(crate) enum Welcome {
    /// This is who I am.
    Node(Box<About>),
    /// I am part of it now, and for good.
    Joined,
    /// It is done, or about to be.
    Done,
    /// Go on, in this version. Earlier ones tell no time, nor how many shards a storage class has there.
    Linked { protocol: u16, time: Option<Time>, class_shards: Option<u8> },
    /// You have had this life, and know nothing of it.
    Forgotten { life: Life },
    /// No.
    Refused { why: String },
}

/// What a node tells everybody who asks.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct About {
    pub(crate) id: NodeId,
    pub(crate) key: Fingerprint,
    pub(crate) version: String,
    pub(crate) groups_count: u32,
    /// Where it stands, if its settings say so.
    #[serde(default)]
    pub(crate) zone: String,
    /// None while it waits for one.
    pub(crate) cluster: Option<Membership>,
    /// The membership that the node has recorded for its next start, if it differs from `cluster`.
    #[serde(default)]
    pub(crate) next_cluster: Option<Membership>,
    /// It serves alone while it waits, and others get what it has.
    #[serde(default)]
    pub(crate) has_data: bool,
    /// Groups in which it has no say yet, since it has taken the place of another.
    #[serde(default)]
    pub(crate) mute_count: u64,
    /// The leader of each group, as the node has heard.
    pub(crate) leaders: Vec<(u32, NodeId)>,
    /// Groups that it leads and serves: an entry of its own is committed, and all before it by that.
    #[serde(default)]
    pub(crate) serving_count: u64,
    /// Entries that another node lacks at most, of those groups. None while one of the others is not heard.
    #[serde(default)]
    pub(crate) lag_entries: Option<u64>,
    /// The operator wants it to lead nothing.
    #[serde(default)]
    pub(crate) is_resting: bool,
    /// What somebody should look at there.
    #[serde(default)]
    pub(crate) conditions: Vec<String>,
    /// The reason why `/readyz` fails on this node, if it does.
    #[serde(default)]
    pub(crate) not_ready: Option<String>,
    /// Peers to which this node has no working connection.
    #[serde(default)]
    pub(crate) unreachable: Vec<NodeId>,
    /// The name of the place where its tier is; empty when it has none, and none while it does not know.
    #[serde(default)]
    pub(crate) tier: Option<String>,
    /// The groups that it leads and serves.
    #[serde(default)]
    pub(crate) led: Vec<Led>,
    /// Those that it copies from another node.
    #[serde(default)]
    pub(crate) copied: Vec<u32>,
    /// That it has the secret of `--join`.
    pub(crate) proof: Option<String>,
}

/// See [`GroupLed`].
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub(crate) struct Led {
    pub(crate) group: u32,
    pub(crate) term: u64,
    pub(crate) lag_entries: u64,
    pub(crate) lag_ms: u64,
    pub(crate) disks: u64,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) goes_to: Option<NodeId>,
}

impl From<&GroupLed> for Led {
    fn from(&GroupLed { id, term, lag_entries, lag_us, disks_count, goes_to }: &GroupLed) -> Self {
        let goes_to = goes_to.map(|node| NodeId(node.0));
        Self { group: id.0, term, lag_entries, lag_ms: lag_us / 1000, disks: disks_count, goes_to }
    }
}

impl About {
    /// Returns the latest membership that the node has recorded, whether it is active or not.
    #[must_use]
    pub(crate) fn recorded(&self) -> Option<&Membership> {
        self.next_cluster.as_ref().or(self.cluster.as_ref())
    }

    /// A node of this version that knows of nobody and leads nothing.
    #[must_use]
    pub(crate) fn new(id: NodeId, key: Fingerprint, groups_count: u32) -> Self {
        Self {
            id,
            key,
            version: version::VERSION.to_owned(),
            groups_count,
            zone: String::new(),
            cluster: None,
            next_cluster: None,
            has_data: false,
            mute_count: 0,
            leaders: Vec::new(),
            serving_count: 0,
            lag_entries: None,
            is_resting: false,
            conditions: Vec::new(),
            not_ready: None,
            unreachable: Vec::new(),
            tier: None,
            led: Vec::new(),
            copied: Vec::new(),
            proof: None,
        }
    }
}

/// Says something.
///
/// # Errors
/// When the connection is gone.
pub(crate) async fn say(to: &mut (impl AsyncWrite + Unpin), what: &impl Serialize) -> io::Result<()> {
    let parcel = Parcel { head: serde_json::to_vec(what)?, payload: Vec::new() };
    frame::write(to, &parcel).await?;
    to.flush().await
}

/// Waits for what the other end says.
///
/// # Errors
/// When it says nothing, or what is not understood.
pub(crate) async fn hear<T: DeserializeOwned>(from: &mut (impl AsyncRead + Unpin)) -> io::Result<T> {
    let heard = tokio::time::timeout(TIME_MAX, frame::read(from, TEXT_BYTES_MAX)).await;
    let text = heard.map_err(|_| io::Error::from(io::ErrorKind::TimedOut))??;
    Ok(serde_json::from_slice(&text.ok_or(io::ErrorKind::UnexpectedEof)?)?)
}

/// A node answers at once, or it does not listen.
const TIME_MAX: Duration = Duration::from_secs(5);
/// A cluster has few nodes.
const TEXT_BYTES_MAX: usize = 64 << 10;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn nodes_speak_the_latest_version_that_both_know() {
        let of = |min, max| Protocols { min, max };
        assert_eq!(of(1, 3).with(of(2, 5)), Some(3));
        assert_eq!(of(1, 1).with(of(1, 1)), Some(1));
        assert_eq!(of(1, 2).with(of(3, 4)), None);
        assert_eq!(of(3, 4).with(of(1, 2)), None);
    }

    #[tokio::test]
    async fn garbage_is_no_hello() {
        let mut out = Vec::new();
        say(&mut out, &"GET / HTTP/1.1").await.expect("a vector takes all");
        assert!(hear::<Hello>(&mut &out[..]).await.is_err());
        assert!(hear::<Hello>(&mut &b"GET / HTTP/1.1\r\n\r\n"[..]).await.is_err());
    }
}
