//! The protocol-independent service layer for basins, streams, access tokens and leases. The REST and gRPC handlers
//! only translate between it and the wire.

mod audit_log;
mod backup;
pub mod basins;
mod claims;
pub mod consumers;
mod control;
pub mod cursors;
mod description;
pub mod encryption;
mod epoch;
mod feature_level;
mod grants;
mod incarnation;
pub mod leases;
mod lineage;
mod listing;
mod lost_found;
pub mod metrics_view;
mod network_policies;
mod rate_limits;
mod registry;
mod repair;
pub mod restore;
mod storage_class;
pub(crate) mod streams;
pub mod token_activity;
pub(crate) mod tokens;

use std::sync::Arc;
use std::time::{Duration, Instant};

use api::{ApiError, Code};
use engine::event::Op;
use engine::metadata::token_lease::{LEASE_WAIT_MS, may_renew};
use futures_util::future::join_all;
use http::header::AUTHORIZATION;
use http::{HeaderMap, HeaderValue};
use model::limits::REQUEST_TOKEN_BYTES_MAX;
use model::{BasinName, Failure, GroupId, NodeId, Unavailable};
use xxhash_rust::xxh3::Xxh3;

use crate::auth::jwt::cache::JwtCache;
use crate::auth::{Access, Authenticator, TokenCache, bearer};
use crate::shard_client::router::Router;
use crate::shard_client::{AuthorizedClient, ShardClient};
use crate::shutdown_phase::ShutdownState;
use crate::usage::WorkerMeters;
use crate::usage::cluster::ClusterUsageClient;

/// The services of one worker, shared by all protocols.
pub struct Services {
    /// Client for the shards.
    pub shard_client: ShardClient,
    /// Basin lookup and stream placement.
    pub router: Router,
    /// Authenticates requests.
    pub authenticator: Authenticator,
    /// The JWTs that this worker has verified. `None` if the server accepts none.
    pub jwts: Option<JwtCache>,
    /// The worker's usage counters.
    pub meters: WorkerMeters,
    /// Client for usage queries over all nodes.
    pub usage_client: ClusterUsageClient,
    /// Identifies this server or cluster in its backups: the lowest ID of the nodes with which it began. A single
    /// server keeps it when it becomes a cluster, and a restore gets a new one.
    pub deployment_id: NodeId,
    /// The server's only location.
    pub location: Arc<str>,
    /// The available storage classes, with the default first.
    pub storage_classes: Arc<[&'static str]>,
    /// True if a request may name a storage class that is not available, whose streams are then stored as Native.
    pub allows_native_fallback: bool,
    /// True if this node serves the Kafka API.
    pub has_kafka_listener: bool,
    /// Counts the requests that wait for a lease.
    pub lease_waits: leases::LeaseWaiters,
    /// The uses of access tokens that the worker has seen.
    pub token_activity: token_activity::TokenActivity,
    /// The worker's shutdown phase.
    pub shutdown: ShutdownState,
}

impl Services {
    /// Catches up with the metadata group, unless the local metadata is fresh and contains `name` as a live basin.
    ///
    /// A basin that is being deleted needs a refresh, because it may have been recreated. Fresh metadata can be
    /// trusted, because a change is acknowledged only once every node has applied it or has stale metadata
    /// ([`Self::propagate_metadata`]).
    ///
    /// # Errors
    /// Fails if the metadata group has no leader, or this node lags too far behind.
    pub async fn refresh_metadata(&self, name: Option<&BasinName>) -> Result<(), Failure> {
        if !self.shard_client.has_peers() || name.is_some_and(|name| self.has_fresh_metadata(name)) {
            return Ok(());
        }
        self.metadata_barrier().await.map(drop)
    }

    /// Returns true if [`Self::refresh_metadata`] has nothing to do for the basin `name`.
    #[must_use]
    pub fn has_fresh_metadata(&self, name: &BasinName) -> bool {
        let is_live = || self.router.basin(name).is_some_and(|basin| basin.deleted_at_ms.is_none());
        !self.shard_client.has_peers() || (self.authenticator.tokens().is_up_to_date() && is_live())
    }

    /// Authenticates a request. In a cluster, a failed or uncertain result is retried with refreshed metadata, because
    /// the token may be new.
    ///
    /// # Errors
    /// 401 `authn`, or 403 `network_policy_denied`.
    pub async fn authenticate(&self, headers: &HeaderMap, token_cache: &TokenCache) -> Result<Access, ApiError> {
        let result = match self.authenticate_locally(headers, token_cache).await {
            Ok(access) if access.is_up_to_date() => Ok(access),
            // Newer metadata cannot make a JWT valid.
            Err(error) if self.jwt_in(headers).is_some() => Err(error),
            uncertain if self.shard_client.has_peers() => {
                if let Err(failure) = self.refresh_metadata(None).await {
                    if let Err(error) = uncertain {
                        self.authenticator.record_failure(&error, headers, token_cache);
                    }
                    return Err(failure.into());
                }
                self.authenticate_locally(headers, token_cache).await
            }
            result => result,
        };
        result.inspect_err(|error| self.authenticator.record_failure(error, headers, token_cache))
    }

    /// Authenticates a request without a quorum, against the tokens and grants that this node currently knows.
    ///
    /// # Errors
    /// 401 `authn`, 403 `network_policy_denied`, or 503 `unavailable` if the key of a JWT cannot be fetched.
    pub async fn authenticate_locally(&self, headers: &HeaderMap, cache: &TokenCache) -> Result<Access, ApiError> {
        let Some((jwts, token)) = self.jwt_in(headers) else {
            return self.authenticator.authenticate(headers, cache).inspect(|access| self.note_token_use(access));
        };
        let source = self.authenticator.source_address(headers, cache);
        self.authenticator.admit(jwts.authenticate(token, cache, source, Duration::ZERO).await?, headers, cache)
    }

    /// Returns the bearer token of a request if it is a JWT and the server accepts those.
    fn jwt_in<'a>(&self, headers: &'a HeaderMap) -> Option<(&JwtCache, &'a [u8])> {
        let jwts = self.jwts.as_ref()?;
        let token = bearer(headers.get(AUTHORIZATION)?.as_bytes())?;
        JwtCache::is_jwt(token).then_some((jwts, token))
    }

    /// Refreshes basins, access tokens and grants periodically while they are in use. Never returns.
    pub async fn run_metadata_refresh(&self) {
        loop {
            // The idle session of a JWT or a certificate depends on the lease too, even if no token is stored.
            let has_grants = self.router.cluster_directory().grants_version() > 0;
            if (self.authenticator.tokens().should_renew_lease() || has_grants)
                && let Err(reason) = self.refresh_metadata(None).await
            {
                tracing::debug!(error = %reason, "cannot refresh basins and access tokens from the metadata Raft \
                                                  group");
            }
            self.authenticator.tokens().update_leaseholders(&self.router.map());
            tokio::time::sleep(METADATA_REFRESH_INTERVAL).await;
        }
    }

    /// Waits until this node has applied everything that has been acknowledged in the metadata group, and renews the
    /// token lease. Returns the index that it has waited for.
    async fn metadata_barrier(&self) -> Result<u64, Failure> {
        let client = self.shard_client.authorized(&Access::INTERNAL);
        let directory = self.router.cluster_directory();
        let requested_at = Instant::now();
        let merges_count = directory.merges_count();
        let group = GroupId::METADATA;
        let index = client.applied_index(GroupId::METADATA).await?;
        let applied = client.request(Op::AwaitApplied { group, index });
        tokio::time::timeout(LAG_MAX, applied).await.unwrap_or(Err(Unavailable::NotLeader.into()))?;
        if may_renew(&directory.map(), self.router.leaders().local_id()) && directory.merges_count() == merges_count {
            self.authenticator.tokens().renew_lease(requested_at);
        }
        Ok(index)
    }

    /// Waits until every node has applied the changes to basins and access tokens, or has metadata so stale that it
    /// accepts no tokens.
    ///
    /// # Errors
    /// Fails if the metadata group has no leader. The change may still have been applied.
    pub async fn propagate_metadata(&self) -> Result<(), Failure> {
        let result = if self.shard_client.has_peers() { self.await_applied_on_all_nodes().await } else { Ok(()) };
        result.map_err(|_| Unavailable::LeaderUnreachable.into())
    }

    /// Waits briefly until the reachable nodes have applied the changes to the metadata group. Unlike
    /// [`Self::propagate_metadata`], it guarantees nothing, but a failed node does not delay it.
    pub async fn propagate_to_reachable_nodes(&self) {
        let propagate = async {
            let index = self.shard_client.authorized(&Access::INTERNAL).applied_index(GroupId::METADATA).await.ok()?;
            let map = self.router.map();
            let me = self.router.leaders().local_id();
            let others = map.nodes().filter(|node| !node.is_down() && node.facts.id != me).map(|node| node.facts.id);
            Some(self.have_applied_metadata(others, index).await)
        };
        if self.shard_client.has_peers() {
            let _ = tokio::time::timeout(BRIEF_PROPAGATION_MAX, propagate).await;
        }
    }

    async fn await_applied_on_all_nodes(&self) -> Result<(), Failure> {
        let index = self.metadata_barrier().await?;
        let leases_end = tokio::time::Instant::now() + Duration::from_millis(LEASE_WAIT_MS);
        let holders = self.authenticator.tokens().update_leaseholders(&self.router.map());
        let all_applied = self.have_applied_metadata(holders.into_iter(), index);
        if !tokio::time::timeout_at(leases_end, all_applied).await.unwrap_or(false) {
            tokio::time::sleep_until(leases_end).await;
        }
        Ok(())
    }

    async fn have_applied_metadata(&self, nodes: impl Iterator<Item = NodeId>, index: u64) -> bool {
        let results = join_all(nodes.map(|node| self.shard_client.has_applied(node, GroupId::METADATA, index))).await;
        results.into_iter().all(|has_applied| has_applied)
    }
}

/// Time to wait for this node's replica of the metadata group.
const LAG_MAX: Duration = Duration::from_secs(3);
const BRIEF_PROPAGATION_MAX: Duration = Duration::from_millis(500);
/// Interval between metadata refreshes. It leaves time for a leader election before the metadata becomes stale.
const METADATA_REFRESH_INTERVAL: Duration = Duration::from_millis(800);

/// The client of a request, bound to the services of the worker that received it.
#[derive(Clone, Copy)]
pub struct Caller<'a> {
    /// The worker's services.
    pub services: &'a Services,
    /// The client's permissions.
    pub access: &'a Access,
}

impl<'a> Caller<'a> {
    /// Returns a shard client with this client's permissions.
    pub const fn shard_client(&self) -> AuthorizedClient<'a> {
        self.services.shard_client.authorized(self.access)
    }
}

/// Returns the `s2-request-token` header or metadata value.
///
/// # Errors
/// 400 `bad_header`.
pub fn request_token(headers: &HeaderMap) -> Result<Option<&[u8]>, ApiError> {
    match headers.get("s2-request-token").map(HeaderValue::as_bytes) {
        Some(token) if token.len() > REQUEST_TOKEN_BYTES_MAX => {
            let reason = "Invalid header `s2-request-token`: request token must not exceed 36 bytes in length";
            Err(ApiError::new(Code::BadHeader, reason))
        }
        token => Ok(token),
    }
}

/// Returns the idempotency key for a request token and a configuration. The key is stored, so this function must never
/// change.
fn request_key(token: &[u8], config: &str) -> u64 {
    let mut hash = Xxh3::new();
    hash.update(token);
    hash.update(&[0]);
    hash.update(config.as_bytes());
    hash.digest()
}
