//! Basins, streams, access tokens and leases as a caller may see and change them, whatever the request came in: REST and
//! gRPC only say how it looks on the wire.

pub(crate) mod basins;
mod claims;
pub(crate) mod leases;
pub(crate) mod streams;
pub(crate) mod tokens;

use std::sync::Arc;
use std::time::{Duration, Instant};

use api::{ApiError, Code};
use engine::driver::NEWS_TIME_MAX;
use engine::event::{Op, Reply};
use http::HeaderMap;
use http::HeaderValue;
use model::limits::REQUEST_TOKEN_BYTES_MAX;
use model::{BasinName, Failure, GroupId, Unavailable};
use xxhash_rust::xxh3::Xxh3;

use crate::access::{Access, Gate, Shown};
use crate::meters::FrontMeters;
use crate::meters::nodes::NodesAsker;
use crate::phase::Ending;
use crate::router::Router;
use crate::store::{By, Store, unexpected};

/// What stands behind a front, whatever its requests come in.
pub(crate) struct Back {
    /// The shards.
    pub(crate) store: Store,
    /// Basins and placement.
    pub(crate) router: Router,
    /// Access tokens.
    pub(crate) gate: Gate,
    /// What the front meters.
    pub(crate) meters: FrontMeters,
    /// Its way to ask for what was metered, on all nodes.
    pub(crate) asker: NodesAsker,
    /// The one location that there is.
    pub(crate) location: Arc<str>,
    /// Storage classes that there are, the one of streams without a class first.
    pub(crate) storage_classes: Arc<[&'static str]>,
    /// Requests that wait for a lease.
    pub(crate) lease_waits: leases::Waits,
    /// How far the front is on its way out.
    pub(crate) ending: Ending,
}

impl Back {
    /// Waits until this node knows all that anybody was told of some groups. At once where there is no other node.
    ///
    /// # Errors
    /// When nobody leads them, or this node lags behind.
    pub(crate) async fn catch_up(&self, groups: impl Iterator<Item = GroupId>) -> Result<(), Failure> {
        if !self.store.has_peers() {
            return Ok(());
        }
        let parts = groups.map(|group| Box::pin(self.catch_up_with(group))).collect();
        join_all(parts).await.into_iter().collect()
    }

    /// The same for basins and access tokens, unless it is about a basin that is known here as it is: one that is being deleted may have been
    /// made again. Whoever changes one is answered when all nodes know, but those that have not heard from the others for too long
    /// ([`Back::tell_all_nodes`]).
    ///
    /// # Errors
    /// As [`Back::catch_up`].
    pub(crate) async fn know_basin(&self, name: Option<&BasinName>) -> Result<(), Failure> {
        match name {
            Some(name)
                if self.gate.tokens().has_news()
                    && self.router.basins().get(name).is_some_and(|basin| basin.deleted_at_ms.is_none()) =>
            {
                Ok(())
            }
            Some(_) | None => self.catch_up([GroupId::METADATA].into_iter()).await,
        }
    }

    /// What a request with these headers may do. A token that is unknown here may be new.
    ///
    /// # Errors
    /// 401 `authn`.
    pub(crate) async fn access(&self, headers: &HeaderMap, shown: &Shown) -> Result<Access, ApiError> {
        match self.gate.access(headers, shown) {
            Ok(access) if access.is_sure() => Ok(access),
            Ok(_) | Err(_) if self.store.has_peers() => {
                self.know_basin(None).await?;
                self.gate.access(headers, shown)
            }
            known => known,
        }
    }

    /// Keeps hearing of changed basins and revoked access tokens, unless nobody uses either.
    pub(crate) async fn hear_news(&self) {
        loop {
            if self.gate.tokens().wants_news()
                && let Err(why) = self.know_basin(None).await
            {
                tracing::debug!("this node cannot hear of changed basins and revoked access tokens: {why}");
            }
            tokio::time::sleep(NEWS_PAUSE).await;
        }
    }

    async fn catch_up_with(&self, group: GroupId) -> Result<(), Failure> {
        let asked = Instant::now();
        let index = self.applied_index(group).await?;
        let applied = self.store.by(&Access::OURS).ask(self.router.shard(group), Op::AwaitApplied { group, index });
        tokio::time::timeout(LAG_MAX, applied).await.unwrap_or(Err(Unavailable::NotLeading.into()))?;
        if group == GroupId::METADATA {
            self.gate.tokens().heard_all(asked);
        }
        Ok(())
    }

    /// Returns when all nodes have what has been done to basins and access tokens, or take no token any more.
    ///
    /// # Errors
    /// When nobody leads them by now. What was done may be all the same.
    pub(crate) async fn tell_all_nodes(&self) -> Result<(), Failure> {
        let told = if self.store.has_peers() { self.bring_to_all_nodes().await } else { Ok(()) };
        told.map_err(|_| Unavailable::Unheard.into())
    }

    async fn bring_to_all_nodes(&self) -> Result<(), Failure> {
        let (group, index) = (GroupId::METADATA, self.applied_index(GroupId::METADATA).await?);
        let since = tokio::time::Instant::now();
        let others = self.store.ask_others(&Op::AwaitApplied { group, index });
        let all = async {
            let Some(others) = others else { return false };
            join_all(others).await.iter().all(|reply| matches!(reply, Reply::Done))
        };
        if !tokio::time::timeout(LAG_MAX, all).await.unwrap_or(false) {
            tokio::time::sleep_until(since + LAG_MAX).await;
        }
        self.catch_up_with(group).await
    }

    /// The last entry that is applied where the group is led.
    async fn applied_index(&self, group: GroupId) -> Result<u64, Failure> {
        let reply = self.store.by(&Access::OURS).ask(self.router.shard(group), Op::AppliedIndex { group }).await?;
        let Reply::Applied(index) = reply else { unexpected("the question for an index", &reply) };
        Ok(index)
    }
}

/// Awaits all, polling those that are still open whenever one of them wakes us: for a few, such as one per shard.
pub(crate) async fn join_all<F: Future + Unpin>(mut futures: Vec<F>) -> Vec<F::Output> {
    let mut outputs: Vec<Option<F::Output>> = futures.iter().map(|_| None).collect();
    std::future::poll_fn(|cx| {
        for (future, output) in futures.iter_mut().zip(&mut outputs).filter(|(_, output)| output.is_none()) {
            if let std::task::Poll::Ready(value) = std::pin::Pin::new(future).poll(cx) {
                *output = Some(value);
            }
        }
        if outputs.iter().all(Option::is_some) { std::task::Poll::Ready(()) } else { std::task::Poll::Pending }
    })
    .await;
    outputs.into_iter().flatten().collect()
}

/// How far a node may lag behind before it says so instead of waiting.
const LAG_MAX: Duration = Duration::from_secs(3);
const _: () = assert!(LAG_MAX.as_millis() > NEWS_TIME_MAX.as_millis());
/// How often a node asks for what has changed: a leader may be elected meanwhile.
const NEWS_PAUSE: Duration = Duration::from_millis(800);

/// Who asks, and where.
#[derive(Clone, Copy)]
pub(crate) struct Caller<'a> {
    /// What stands behind the front it came to.
    pub(crate) back: &'a Back,
    /// What it may do.
    pub(crate) access: &'a Access,
}

impl<'a> Caller<'a> {
    /// The shards, in the caller's name.
    pub(crate) const fn store(&self) -> By<'a> {
        self.back.store.by(self.access)
    }
}

/// The header or metadata `s2-request-token`.
///
/// # Errors
/// 400 `bad_header`.
pub(crate) fn request_token(headers: &HeaderMap) -> Result<Option<&[u8]>, ApiError> {
    match headers.get("s2-request-token").map(HeaderValue::as_bytes) {
        Some(token) if token.len() > REQUEST_TOKEN_BYTES_MAX => {
            let why = "Invalid header `s2-request-token`: request token must not exceed 36 bytes in length";
            Err(ApiError::new(Code::BadHeader, why))
        }
        token => Ok(token),
    }
}

/// The same token with the same configuration gives the same key. It is stored, so it must never change.
fn request_key(token: &[u8], config: &str) -> u64 {
    let mut hash = Xxh3::new();
    hash.update(token);
    hash.update(&[0]);
    hash.update(config.as_bytes());
    hash.digest()
}
