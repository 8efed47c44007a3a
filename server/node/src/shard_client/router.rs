//! Basin lookup and stream placement: name -> slot -> group -> shard.

use std::sync::{Arc, RwLockReadGuard};

use api::{ApiError, Code};
use coordinators::registry::RegistryView;
use engine::driver::{BasinDirectory, ClusterDirectory, Leaders};
use engine::event::{BasinInfo, Op, StreamSpec, Target};
use http::{HeaderMap, HeaderName};
use model::claim::CreateToken;
use model::{BasinName, GroupId, Rejected, Routes, ShardId, Slot, StreamConfig, StreamName};
use replication::control::ClusterMap;
use tokio::sync::watch;

/// Looks up basins and places streams.
#[derive(Debug, Clone)]
pub struct Router {
    basins: Arc<BasinDirectory>,
    cluster: Arc<ClusterDirectory>,
    cluster_changes: watch::Receiver<()>,
    leaders: Arc<Leaders>,
    routes: Routes,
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
        Self { basins, cluster, cluster_changes, leaders, routes }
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

    /// Returns all shards.
    pub fn shards(&self) -> impl Iterator<Item = ShardId> + use<> {
        self.routes.shards().into_iter()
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
    /// 404 `basin_not_found`.
    pub fn basin_named(&self, name: &BasinName) -> Result<Arc<BasinInfo>, ApiError> {
        self.basins.get(name).ok_or_else(|| Rejected::BasinNotFound(name.clone()).into())
    }

    /// Returns the target that addresses a stream.
    #[must_use]
    pub fn target(&self, basin: &BasinInfo, stream: StreamName) -> Target {
        Target {
            group: self.routes.group(Slot::of(&basin.name, &stream)),
            basin_id: basin.id,
            basin: basin.name.clone(),
            stream,
            stream_id: None,
            create_token: CreateToken::default(),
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
    StreamSpec { config: Arc::new(config), cipher: basin.config.stream_cipher }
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
