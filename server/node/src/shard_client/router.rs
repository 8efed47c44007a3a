//! Basin lookup and stream placement: name -> slot -> group -> shard.

use std::sync::{Arc, RwLockReadGuard};

use api::status::{AUDIT_LOG_DENIAL, LOST_FOUND_DENIAL};
use api::{ApiError, Code};
use engine::driver::{BasinDirectory, ClusterDirectory, Leaders};
use engine::event::{BasinInfo, CipherSpec, Op, StreamSpec, Target};
use http::{HeaderMap, HeaderName};
use model::claim::CreateToken;
use model::grant::AccessTarget;
use model::kafka::TopicId;
use model::{
    BasinId, BasinName, GroupId, Holder, Operation, Rejected, Routes, ShardId, Slot, StreamConfig, StreamName,
    lost_found,
};
use registry::{RegistryView, Topic};
use replication::control::ClusterMap;
use tokio::sync::watch;
use xxhash_rust::xxh3::{xxh3_64, xxh3_64_with_seed};

use super::local_copies::{Entry, LocalCopies};
use crate::audit;
use crate::auth::Access;

/// Looks up basins and topics, and places streams. Each worker has its own router, which its clones share.
#[derive(Debug, Clone)]
pub struct Router {
    basins: Arc<BasinDirectory>,
    cluster: Arc<ClusterDirectory>,
    cluster_changes: watch::Receiver<()>,
    leaders: Arc<Leaders>,
    routes: Routes,
    copies: Arc<WorkerCopies>,
}

/// A worker's copies of the shared state that most requests read.
#[derive(Debug)]
struct WorkerCopies {
    basins: LocalCopies<BasinInfo>,
    topics: LocalCopies<Topic>,
    map: LocalCopies<ClusterMap>,
}

impl Entry for BasinInfo {
    fn local_copy(&self) -> Option<Self> {
        // Every request clones the name, which is reference-counted too.
        Some(Self { name: BasinName::try_from(self.name.as_str()).ok()?, ..self.clone() })
    }
}

impl Entry for Topic {
    fn local_copy(&self) -> Option<Self> {
        (self.variable_bytes() <= TOPIC_COPY_BYTES_MAX).then(|| self.clone())
    }
}

impl Entry for ClusterMap {
    fn local_copy(&self) -> Option<Self> {
        Some(self.clone())
    }
}

impl Router {
    /// Creates a router over the committed basins.
    #[must_use]
    pub fn new(
        basins: Arc<BasinDirectory>,
        cluster: Arc<ClusterDirectory>,
        leaders: Arc<Leaders>,
        routes: Routes,
    ) -> Self {
        let (sender, cluster_changes) = watch::channel(());
        cluster.subscribe(move || sender.send_replace(()));
        let copies = Arc::new(WorkerCopies {
            basins: LocalCopies::new(COPIES_MAX),
            topics: LocalCopies::new(COPIES_MAX),
            map: LocalCopies::new(1),
        });
        Self { basins, cluster, cluster_changes, leaders, routes, copies }
    }

    /// Returns the basin with this name, even one that is being deleted. Usually takes no lock that workers share.
    #[must_use]
    pub fn basin(&self, name: &BasinName) -> Option<Arc<BasinInfo>> {
        let hash = xxh3_64(name.as_str().as_bytes());
        self.copies.basins.get(self.basins.generation(), hash, |basin| basin.name == *name, || self.basins.get(name))
    }

    /// Like [`RegistryView::topic`], but usually takes no lock that workers share.
    #[must_use]
    pub fn topic(&self, basin: BasinId, name: &str) -> Option<Arc<Topic>> {
        let hash = xxh3_64_with_seed(name.as_bytes(), basin.0);
        let is_match = |topic: &Topic| topic.basin == basin && topic.name.as_str() == name;
        let load = || self.cluster.view().topic(basin, name).cloned();
        self.copies.topics.get(self.cluster.view_generation(), hash, is_match, load)
    }

    /// Like [`RegistryView::topic_by_id`], but usually takes no lock that workers share.
    #[must_use]
    pub fn topic_by_id(&self, basin: BasinId, id: TopicId) -> Option<Arc<Topic>> {
        let is_match = |topic: &Topic| topic.basin == basin && topic.id == id;
        let load = || self.cluster.view().topic_by_id(basin, id).cloned();
        self.copies.topics.get(self.cluster.view_generation(), xxh3_64(&id.0.to_le_bytes()), is_match, load)
    }

    /// Like [`Self::map`], but takes no lock that workers share unless the map has changed.
    #[must_use]
    pub fn cached_map(&self) -> Arc<ClusterMap> {
        let load = || Some(Arc::new(self.cluster.map()));
        self.copies.map.get(self.cluster.map_generation(), 0, |_| true, load).unwrap_or_default()
    }

    /// Returns the committed basins.
    #[must_use]
    pub fn basins(&self) -> &BasinDirectory {
        &self.basins
    }

    /// Returns the committed topics, brokers and feature level. The guard must never be held across an await.
    pub fn registry_view(&self) -> RwLockReadGuard<'_, RegistryView> {
        self.cluster.view()
    }

    /// Returns the cluster map, which is empty on a single server.
    #[must_use]
    pub fn map(&self) -> ClusterMap {
        self.cluster.map()
    }

    /// Returns the directory behind [`Self::registry_view`].
    #[must_use]
    pub const fn cluster_directory(&self) -> &Arc<ClusterDirectory> {
        &self.cluster
    }

    /// Returns a receiver that is notified when the cluster view changes.
    #[must_use]
    pub fn cluster_changes(&self) -> watch::Receiver<()> {
        self.cluster_changes.clone()
    }

    /// Waits until a condition on the cluster view holds.
    pub async fn await_registry_view(&self, condition: impl Fn() -> bool) {
        let mut changes = self.cluster_changes();
        while !condition() {
            changes.changed().await.expect("the directory owns the sender");
        }
    }

    /// Returns the leader and the term of each group. A single node leads all of them.
    #[must_use]
    pub fn leaders(&self) -> &Leaders {
        &self.leaders
    }

    /// Returns the data group that owns a slot.
    #[must_use]
    pub fn group(&self, slot: Slot) -> GroupId {
        self.routes.group(slot)
    }

    /// Returns the assignment of slots to Raft groups.
    #[must_use]
    pub const fn routes(&self) -> &Routes {
        &self.routes
    }

    /// Returns all shards.
    pub fn shards(&self) -> impl Iterator<Item = ShardId> + use<> {
        self.routes.shards().into_iter()
    }

    /// Returns the shards whose drives are online. On a single server, these are all shards.
    #[must_use]
    pub fn online_shards(&self) -> Vec<ShardId> {
        self.shards().filter(|shard| self.leaders.is_online(*shard)).collect()
    }

    /// Returns the shard that holds this node's replica of a group now. Without a replica it is the first shard, which
    /// rejects the group's requests with `NotLeader`.
    #[must_use]
    pub fn shard(&self, group: GroupId) -> ShardId {
        self.try_shard(group).unwrap_or(ShardId(0))
    }

    /// Returns the shard of a group, or `None` if this node has no replica of it.
    #[must_use]
    pub fn try_shard(&self, group: GroupId) -> Option<ShardId> {
        self.leaders.shard_of(group)
    }

    /// Returns the shard that executes an operation on this node.
    #[must_use]
    pub fn shard_for(&self, op: &Op) -> ShardId {
        op.replica_group().map_or(ShardId(0), |group| self.shard(group))
    }

    /// Returns the regular group whose replicas and leader serve `group`. See [`Routes::host_of`].
    #[must_use]
    pub fn host_of(&self, group: GroupId) -> GroupId {
        self.routes.host_of(group)
    }

    /// Returns the storage-class groups and their shards.
    #[must_use]
    pub fn classes(&self) -> &[(GroupId, ShardId)] {
        self.routes.classes()
    }

    /// Returns all data groups, which hold the stream names.
    pub fn data_groups(&self) -> impl Iterator<Item = GroupId> + '_ {
        self.routes.data_groups().iter().copied()
    }

    /// Returns the basin of a request to a stream route: the `s2-basin` header, or else the first label of the host.
    ///
    /// # Errors
    /// 400 `bad_header`.
    pub fn basin_name(headers: &HeaderMap, authority: Option<&str>) -> Result<BasinName, ApiError> {
        let name = match headers.get(&S2_BASIN) {
            Some(value) => value.to_str().map_err(|_| bad_basin_header("not ASCII"))?.trim(),
            None => basin_of_host(headers, authority)
                .ok_or_else(|| ApiError::new(Code::BadHeader, "Missing header `s2-basin`"))?,
        };
        BasinName::try_from(name).map_err(|e| bad_basin_header(e.0))
    }

    /// Looks up a basin by name.
    ///
    /// # Errors
    /// 404 `basin_not_found`, or 403 `permission_denied` for the basin of the audit log and the lost-and-found basin.
    pub fn basin_named(&self, name: &BasinName) -> Result<Arc<BasinInfo>, ApiError> {
        self.basin(name).ok_or_else(|| {
            if name.as_str() == audit::BASIN {
                ApiError::new(Code::PermissionDenied, AUDIT_LOG_DENIAL)
            } else if self.is_lost_found(name) {
                ApiError::new(Code::PermissionDenied, LOST_FOUND_DENIAL)
            } else {
                Rejected::BasinNotFound(name.clone()).into()
            }
        })
    }

    /// Like [`Self::basin_named`], for a request that needs one of `operations`. Some also find the basin of the
    /// audit log or the lost-and-found basin, so the caller must have passed the same arguments to
    /// `Access::require_on_names`.
    ///
    /// # Errors
    /// See [`Self::basin_named`]. The lost-and-found basin has streams of any basin, so it also fails unless `access`
    /// has one of `operations` on all streams.
    pub fn basin_for(
        &self,
        access: &Access,
        operations: &[Operation],
        name: &BasinName,
    ) -> Result<Arc<BasinInfo>, ApiError> {
        self.basin_named(name).or_else(|error| {
            let basin = lost_found::basin();
            if self.is_lost_found(name) && lost_found::is_addressed(operations, &basin.name) {
                access.permit_any(operations, AccessTarget::ALL_STREAMS)?;
                return Ok(Arc::new(BasinInfo { name: name.clone(), ..basin }));
            }
            audit::is_read(operations, name).then(audit::basin).ok_or(error)
        })
    }

    /// Returns the name of the lost-and-found basin. Before feature level 5, clients could take its usual name. It then
    /// has the first free one with a number, such as `millrace-lost-found-2`.
    #[must_use]
    pub fn lost_found_name(&self) -> BasinName {
        let mut name = lost_found::basin().name;
        let mut number = 1;
        while self.basin(&name).is_some() {
            number += 1;
            name = format!("{}-{number}", lost_found::BASIN).as_str().try_into().expect("a valid name");
        }
        name
    }

    /// Returns true if this is the [name of the lost-and-found basin](Self::lost_found_name).
    #[must_use]
    pub fn is_lost_found(&self, name: &BasinName) -> bool {
        name.as_str().starts_with(lost_found::BASIN) && *name == self.lost_found_name()
    }

    /// Returns the target that addresses a stream.
    #[must_use]
    pub fn target(&self, basin: &BasinInfo, stream: StreamName) -> Target {
        let target = self.hashed_target(basin, stream);
        if basin.id == lost_found::BASIN_ID { self.lost_found_target(target) } else { target }
    }

    /// Redirects a target to the class shard that its name states.
    #[cold]
    fn lost_found_target(&self, target: Target) -> Target {
        let (basin, stream) = lost_found::split_supplied_basin(&target.stream).unwrap_or((target.basin, target.stream));
        let class = lost_found::group_of(&stream).filter(|group| self.classes().iter().any(|(it, _)| it == group));
        Target { group: class.unwrap_or(target.group), basin, stream, ..target }
    }

    fn hashed_target(&self, basin: &BasinInfo, stream: StreamName) -> Target {
        Target {
            group: self.routes.group(Slot::of(&basin.name, &stream)),
            basin_id: basin.id,
            basin: basin.name.clone(),
            stream,
            stream_id: None,
            create_token: CreateToken::default(),
            holder: Holder::ANONYMOUS,
        }
    }
}

/// Returns the specification of a new stream: `config` resolved against the basin's defaults.
#[must_use]
pub fn stream_spec(basin: &BasinInfo, config: &StreamConfig) -> StreamSpec {
    let config = match &basin.config.default_stream_config {
        Some(defaults) => config.resolve(defaults),
        None => config.resolve(&StreamConfig::default()),
    };
    let allows_multiple_keys = basin.config.allow_multiple_keys == Some(true);
    let cipher = basin.config.stream_cipher.map(|cipher| CipherSpec { cipher, allows_multiple_keys });
    StreamSpec { config: Arc::new(config), cipher }
}

/// Checks that a basin is not being deleted.
///
/// # Errors
/// 409 `basin_deletion_pending`.
pub fn check_not_deleting(basin: &BasinInfo) -> Result<(), ApiError> {
    match basin.deleted_at_ms {
        None => Ok(()),
        Some(_) => Err(Rejected::BasinDeleting(basin.name.clone()).into()),
    }
}

/// The number of basins, and of topics, of which a worker keeps copies.
const COPIES_MAX: usize = 1024;
/// A topic with more [`Topic::variable_bytes`] is not copied.
const TOPIC_COPY_BYTES_MAX: usize = 2048;

/// A static, so that the header name is not parsed for every request.
static S2_BASIN: HeaderName = HeaderName::from_static("s2-basin");

fn bad_basin_header(reason: &str) -> ApiError {
    ApiError::new(Code::BadHeader, format!("Invalid header `s2-basin`: {reason}"))
}

/// Returns the first DNS label of a host such as `my-basin.streams.example:8080`, or `None` for `localhost` and IP
/// addresses.
fn basin_of_host<'a>(headers: &'a HeaderMap, authority: Option<&'a str>) -> Option<&'a str> {
    let host = match authority {
        Some(authority) => authority,
        None => headers.get(http::header::HOST)?.to_str().ok()?,
    };
    if host.starts_with('[') {
        return None;
    }
    let host = host.split(':').next()?;
    let (first, rest) = host.split_once('.')?;
    let is_address = host.bytes().all(|b| b.is_ascii_digit() || b == b'.');
    (!is_address && !rest.is_empty()).then_some(first)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_host_with_a_domain_names_a_basin() {
        for (host, basin) in [
            ("my-basin.b.example.org", Some("my-basin")),
            ("my-basin.localhost:8080", Some("my-basin")),
            ("localhost:8080", None),
            ("127.0.0.1:8080", None),
            ("[::1]:8080", None),
            ("", None),
        ] {
            let mut headers = HeaderMap::new();
            headers.insert(http::header::HOST, host.parse().expect("a header value"));
            assert_eq!(basin_of_host(&headers, None), basin, "{host}");
        }
    }
}
