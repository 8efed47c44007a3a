//! Request routing for streams in the Standard and Express storage classes. The worker follows a [`ClassRouter`] and
//! caches where it found each stream.

use std::cell::RefCell;
use std::pin::Pin;
use std::time::Duration;

use engine::call::Call;
use engine::event::{Op, Reply, Target};
use engine::storage_class::{ClassRouter, RoutingStep};
use futures_util::TryFutureExt as _;
use model::claim::Redirect;
use model::{Failure, GroupId, StreamName, Unavailable, lost_found};
use tokio::time::Instant;
use xxhash_rust::xxh3::xxh3_64_with_seed;

use super::AuthorizedClient;

/// The group of a stream, if it is not the group that its name hashes to.
#[derive(Debug, Clone, Copy)]
pub struct StreamLocation(Option<GroupId>);

impl StreamLocation {
    /// The stream is in the group that its name hashes to.
    pub(super) const BY_NAME: Self = Self(None);

    /// Redirects a target to this location, for later requests to the same stream.
    pub fn redirect(self, target: Target) -> Target {
        Target { group: self.0.unwrap_or(target.group), ..target }
    }
}

/// Direct-mapped cache of the class groups in which this worker recently found streams. A hit saves the round trip to
/// the name's group.
#[derive(Default)]
pub(super) struct LocationCache(RefCell<Vec<(u64, Option<GroupId>)>>);

impl LocationCache {
    pub(super) fn get(&self, target: &Target) -> Option<GroupId> {
        let hints = self.0.borrow();
        if hints.is_empty() {
            return None;
        }
        let (index, hash) = cache_slot(target);
        hints[index].1.filter(|_| hints[index].0 == hash)
    }

    fn insert(&self, target: &Target, group: Option<GroupId>) {
        let (index, hash) = cache_slot(target);
        let mut hints = self.0.borrow_mut();
        hints.resize(1 << u16::BITS, (0, None));
        hints[index] = (hash, group);
    }
}

/// Returns a stream's cache index, and the hash that distinguishes it from other streams at that index.
fn cache_slot(target: &Target) -> (usize, u64) {
    let hash = xxh3_64_with_seed(target.stream.as_str().as_bytes(), target.basin_id.0);
    (usize::from((hash >> 48) as u16), hash)
}

impl AuthorizedClient<'_> {
    /// Like [`AuthorizedClient::request`], but also returns the location of the stream.
    ///
    /// # Errors
    /// See [`AuthorizedClient::request`].
    pub fn request_and_locate<C: Call>(
        self,
        call: C,
    ) -> impl Future<Output = Result<(C::Output, StreamLocation), Failure>> {
        self.request_and_locate_op(call.into_op()).map_ok(|(reply, location)| (C::output_of(reply), location))
    }

    async fn request_and_locate_op(self, op: Op) -> Result<(Reply, StreamLocation), Failure> {
        if self.is_direct(&op) {
            return self.request_op(op).await.map(|reply| (reply, StreamLocation::BY_NAME));
        }
        let change = self.change_of(&op)?;
        let result = self.request_routed(op).await;
        if let Some(change) = change {
            super::changes::finish(*change, result.as_ref().map(|(reply, _)| reply));
        }
        result
    }

    pub(super) fn may_be_in_class(self, op: &Op) -> bool {
        !self.client.classes().is_empty() && op.target().is_some_and(|target| target.stream_id.is_none())
    }

    /// Locates a stream and sends it a request. The future is boxed, so that clusters without storage classes do not
    /// pay for its size.
    pub(super) fn search(self, op: Op) -> Pin<Box<impl Future<Output = Result<(Reply, StreamLocation), Failure>>>> {
        Box::pin(async move {
            let hints = &self.client.0.hints;
            let hint = op.target().and_then(|target| hints.get(target));
            let level = self.client.0.router.cluster_directory().feature_level();
            let (mut search, mut op) = ClassRouter::begin(op, hint, level);
            let mut until = None;
            let (result, found) = loop {
                let class = op.group().filter(|group| group.is_class_group());
                let result = match class.map_or(Ok(()), |group| self.check_class(group)) {
                    Ok(()) => self.request_leader_op(op).await,
                    Err(failure) => Err(failure),
                };
                let step = search.on_result(result, || self.placement_shards_count());
                search.take_set_aside().iter().for_each(report_set_aside);
                op = match step {
                    RoutingStep::Send(op) => op,
                    RoutingStep::SendAfterDelay(op) => {
                        if Instant::now() > *until.get_or_insert_with(|| Instant::now() + CONFLICT_TIME_MAX) {
                            break (Err(Unavailable::Conflict.into()), None);
                        }
                        tokio::time::sleep(CONFLICT_PAUSE).await;
                        op
                    }
                    RoutingStep::Done(result, found) => break (result, found),
                };
            };
            if found != hint {
                hints.insert(search.target(), found);
            }
            let found = found.filter(|group| self.check_class(*group).is_ok());
            result.map(|reply| (reply, StreamLocation(found)))
        })
    }

    /// Sends a storage class a request that concerns no single stream.
    ///
    /// # Errors
    /// Fails if the class is currently unavailable.
    pub(crate) async fn request_class<C: Call>(self, group: GroupId, call: C) -> Result<C::Output, Failure> {
        self.check_class(group)?;
        self.request_leader(call).await
    }

    /// Returns the class groups that can be queried: those that no other node is known to lack.
    pub(crate) fn known_classes(self) -> Vec<GroupId> {
        let count = self.peer_shards_counts().flatten().min().unwrap_or(u8::MAX);
        let groups = self.client.classes().iter().map(|(group, _)| *group);
        groups.filter(|group| group.class_shard().is_some_and(|number| number < count)).collect()
    }

    /// Returns the number of class shards that a new stream may be placed on: the minimum over all nodes. A node that
    /// has not reported yet counts as one, because it may return with only one.
    fn placement_shards_count(self) -> u8 {
        self.peer_shards_counts().map(|count| count.unwrap_or(1)).fold(self.client.class_shards_count(), u8::min)
    }

    fn peer_shards_counts(self) -> impl Iterator<Item = Option<u8>> {
        let pool = self.client.0.peer_connections.as_ref().filter(|_| !self.client.classes().is_empty());
        pool.map(|pool| pool.class_shards_counts()).unwrap_or_default().into_iter()
    }

    /// Checks that this node has the shard of a class group.
    fn check_class(self, group: GroupId) -> Result<(), Failure> {
        self.client.0.router.try_shard(group).map(drop).ok_or_else(|| Redirect::Unclaimed(group).into())
    }
}

/// Logs that a stream has moved to the lost-and-found basin, where it has this name.
pub(crate) fn report_set_aside(name: &StreamName) {
    tracing::warn!(basin = lost_found::BASIN, stream = %name, "set aside a stream that has lost its name in a rewind");
}

/// Time for which a creation is retried while other requests claim and release the same name.
const CONFLICT_TIME_MAX: Duration = Duration::from_secs(15);
const CONFLICT_PAUSE: Duration = Duration::from_millis(100);
