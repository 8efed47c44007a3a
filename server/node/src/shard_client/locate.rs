//! Finding a stream by the ID that clients know, and the addresses of its leader and replicas
//! (docs/contributors/design/clients.md#the-grpc-api).

use std::cell::RefCell;

use api::proto::public_stream_id;
use engine::call;
use engine::event::{StreamSpec, Target};
use http::{HeaderMap, HeaderName};
use model::config::StreamCipher;
use model::{Failure, GroupId, NodeId, Position, Rejected, StreamId};
use xxhash_rust::xxh3::xxh3_64;

use super::{AuthorizedClient, ShardClient};

/// One incarnation of a stream.
#[derive(Debug, Clone)]
pub struct ResolvedStream {
    /// Has the stream's ID and the group of its records, so it never reaches a later stream of the same name.
    pub target: Target,
    /// The stream's ID within its group.
    pub id: StreamId,
    /// Set if the stream is encrypted.
    pub cipher: Option<StreamCipher>,
}

impl ResolvedStream {
    /// Returns the ID by which clients know the stream.
    #[must_use]
    pub const fn public_id(&self) -> u64 {
        public_stream_id(self.target.group, self.id)
    }
}

/// The result of [`AuthorizedClient::locate`].
#[derive(Debug, Clone, Copy)]
pub struct LocatedStream {
    /// The data group or class shard that holds the stream's records.
    pub group: GroupId,
    /// The ID by which clients know the stream.
    pub public_id: u64,
    /// The position after the last record.
    pub tail: Position,
}

/// Direct-mapped cache of resolved streams by public ID. Its contents never change, and a shard rejects a deleted
/// stream, so entries need no invalidation. A miss costs one request to the leader.
#[derive(Default)]
pub(super) struct ResolvedStreams(RefCell<Vec<Option<ResolvedStream>>>);

impl ResolvedStreams {
    fn get(&self, target: &Target, public_id: u64) -> Option<ResolvedStream> {
        let entries = self.0.borrow();
        let known = entries.get(cache_index(public_id))?.as_ref()?;
        let has_name = known.target.basin_id == target.basin_id && known.target.stream == target.stream;
        (has_name && known.public_id() == public_id).then(|| known.clone())
    }

    fn insert(&self, stream: ResolvedStream) {
        let mut entries = self.0.borrow_mut();
        let index = cache_index(stream.public_id());
        entries.resize(CACHED_STREAMS_MAX, None);
        entries[index] = Some(stream);
    }
}

fn cache_index(public_id: u64) -> usize {
    usize::from((xxh3_64(&public_id.to_le_bytes()) >> 48) as u16) % CACHED_STREAMS_MAX
}

impl AuthorizedClient<'_> {
    /// If `is_routed`, the client connects to whichever node leads, so its requests count for the group's home node.
    /// Otherwise clients and leaders would follow each other.
    #[must_use]
    pub const fn routed(self, is_routed: bool) -> Self {
        Self { is_routed, ..self }
    }

    /// Finds the stream that has the name in `target`. Creates a missing stream if `create` is given.
    ///
    /// # Errors
    /// See [`AuthorizedClient::request`].
    pub async fn resolve_name(self, target: Target, create: Option<StreamSpec>) -> Result<ResolvedStream, Failure> {
        let (opened, location) = self.request_and_locate(call::OpenSession { target: target.clone(), create }).await?;
        let (id, cipher) = opened;
        Ok(ResolvedStream { target: location.redirect(Target { stream_id: Some(id), ..target }), id, cipher })
    }

    /// Like [`Self::resolve_name`], but returns what a client needs for idempotent appends.
    ///
    /// # Errors
    /// See [`AuthorizedClient::request`].
    pub async fn locate(self, target: Target, create: Option<StreamSpec>) -> Result<LocatedStream, Failure> {
        let (located, location) = self.request_and_locate(call::Locate { target: target.clone(), create }).await?;
        let (id, tail) = located;
        let group = location.redirect(target).group;
        Ok(LocatedStream { group, public_id: public_stream_id(group, id), tail })
    }

    /// Finds the stream with the name in `target` and this public ID. It may have been deleted since it was cached.
    ///
    /// # Errors
    /// `StreamNotFound` if the name belongs to another stream now. See also [`AuthorizedClient::request`].
    pub async fn resolve_id(self, target: Target, public_id: u64) -> Result<ResolvedStream, Failure> {
        if let Some(stream) = self.client.0.resolved.get(&target, public_id) {
            return Ok(stream);
        }
        let stream = Box::pin(self.resolve_name(target, None)).await?;
        if stream.public_id() != public_id {
            return Err(Rejected::StreamNotFound(stream.target.basin, stream.target.stream).into());
        }
        self.client.0.resolved.insert(stream.clone());
        Ok(stream)
    }
}

impl ShardClient {
    /// Returns the advertised address of the stream's leader if that is another node, or else an empty string.
    #[must_use]
    pub fn leader_hint(&self, target: &Target) -> String {
        self.group_leader_hint(self.recent_group(target))
    }

    /// Returns the data group or class shard in which this worker has last found the stream.
    #[must_use]
    pub fn recent_group(&self, target: &Target) -> GroupId {
        let may_be_in_class = target.stream_id.is_none() && !self.classes().is_empty();
        may_be_in_class.then(|| self.0.hints.get(target)).flatten().unwrap_or(target.group)
    }

    /// Like [`Self::leader_hint`], for any stream of `group`.
    #[must_use]
    pub fn group_leader_hint(&self, group: GroupId) -> String {
        let Some(peers) = self.peers() else { return String::new() };
        peers.leaders.remote_leader(group).and_then(|leader| self.client_address(leader)).unwrap_or_default()
    }

    /// Returns the advertised addresses of a located stream's leader and of its other voters. Nodes that are down or
    /// advertise no address are left out. The leader of a class stream is the owner of its shard.
    #[must_use]
    pub fn replica_addresses(&self, stream: &LocatedStream) -> (Option<String>, Vec<String>) {
        let router = &self.0.router;
        let map = router.cached_map();
        let group = router.host_of(stream.group);
        let leader = router.leaders().leader_of(group);
        let voters = map.group(group).into_iter().flat_map(|group| &group.target().voters).map(|store| store.node);
        let others = voters.filter(|node| Some(*node) != leader).filter_map(|node| self.client_address(node));
        (leader.and_then(|leader| self.client_address(leader)), others.collect())
    }

    /// Returns the advertised addresses of some nodes that are neither down nor leaving.
    #[must_use]
    pub fn node_addresses(&self) -> Vec<String> {
        let map = self.0.router.cached_map();
        let staying = map.nodes().filter(|node| node.is_active());
        staying.filter_map(|node| self.client_address(node.facts.id)).take(LISTED_NODES_MAX).collect()
    }

    /// Returns the ID by which clients recognize this cluster. It is empty on a single server.
    #[must_use]
    pub fn cluster_id(&self) -> String {
        self.peers().map(|peers| peers.initial_cluster.cluster.to_string()).unwrap_or_default()
    }

    /// Returns true if this node seems to have lost contact with its cluster, so that clients should try another.
    #[must_use]
    pub fn is_cut_off(&self) -> bool {
        self.peers().is_some_and(|peers| peers.leaders.is_cut_off())
    }

    fn client_address(&self, node: NodeId) -> Option<String> {
        let map = self.0.router.cached_map();
        let node = map.node(node).filter(|node| !node.is_down())?;
        Some(node.facts.client_address.clone()).filter(|address| !address.is_empty())
    }
}

/// Returns true if a request has `millrace-routed: 1`. See [`AuthorizedClient::routed`].
#[must_use]
pub fn is_routed(headers: &HeaderMap) -> bool {
    headers.get(&ROUTED_HEADER).is_some_and(|value| value == "1")
}

/// The header of a client that has chosen this node because it is the leader.
pub static ROUTED_HEADER: HeaderName = HeaderName::from_static("millrace-routed");

/// The most nodes that a client learns for failover. It needs only one of them to outlast its next `Ping`.
const LISTED_NODES_MAX: usize = 16;
/// The number of streams in a worker's cache.
const CACHED_STREAMS_MAX: usize = 4096;
