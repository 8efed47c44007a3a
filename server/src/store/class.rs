//! Request routing for streams in the Standard and Express storage classes. The worker follows a [`Search`] and caches
//! where it found each stream.

use std::cell::RefCell;
use std::pin::Pin;
use std::time::Duration;

use engine::class::{Next, Search};
use engine::event::{ClassAsk, Op, Reply, Target};
use model::claim::Elsewhere;
use model::{Failure, GroupId, ShardId, Unavailable};
use tokio::time::Instant;
use xxhash_rust::xxh3::xxh3_64_with_seed;

use super::{By, answered};

/// The shard and group of a stream, if it is not in the group that its name hashes to.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Found(Option<(ShardId, GroupId)>);

impl Found {
    /// The stream is in the group that its name hashes to.
    pub(super) const BY_NAME: Self = Self(None);

    /// Redirects a shard and target to this location, for later requests to the same incarnation.
    pub(crate) fn place(self, (shard, target): (ShardId, Target)) -> (ShardId, Target) {
        match self.0 {
            Some((shard, group)) => (shard, Target { group, ..target }),
            None => (shard, target),
        }
    }
}

/// Direct-mapped cache of the class groups in which this worker recently found streams. A hit saves the round trip to
/// the name's group.
#[derive(Default)]
pub(super) struct Hints(RefCell<Vec<(u64, Option<GroupId>)>>);

impl Hints {
    fn of(&self, target: &Target) -> Option<GroupId> {
        let hints = self.0.borrow();
        if hints.is_empty() {
            return None;
        }
        let (at, hash) = place_of(target);
        hints[at].1.filter(|_| hints[at].0 == hash)
    }

    fn note(&self, target: &Target, group: Option<GroupId>) {
        let (at, hash) = place_of(target);
        let mut hints = self.0.borrow_mut();
        hints.resize(1 << u16::BITS, (0, None));
        hints[at] = (hash, group);
    }
}

/// Returns a stream's cache index, and the hash that distinguishes it from other streams at that index.
fn place_of(target: &Target) -> (usize, u64) {
    let hash = xxh3_64_with_seed(target.stream.as_str().as_bytes(), target.basin_id.0);
    (usize::from((hash >> 48) as u16), hash)
}

impl By<'_> {
    /// Like [`AuthorizedClient::request`], but also returns the location of the stream.
    ///
    /// # Errors
    /// See [`AuthorizedClient::request`].
    pub(crate) async fn find(self, shard: ShardId, op: Op) -> Result<(Reply, Found), Failure> {
        if self.has_one_way(&op) {
            return answered(self.begin(shard, op)?.await).map(|reply| (reply, Found::BY_NAME));
        }
        self.go_round(shard, op).await
    }

    pub(super) fn may_be_elsewhere(self, op: &Op) -> bool {
        !self.store.classes().is_empty() && op.target().is_some_and(|target| target.incarnation.is_none())
    }

    /// Locates a stream and sends it a request. The future is boxed, so that clusters without storage classes do not
    /// pay for its size.
    pub(super) fn search(
        self,
        shard: ShardId,
        op: Op,
    ) -> Pin<Box<impl Future<Output = Result<(Reply, Found), Failure>>>> {
        Box::pin(async move {
            let hints = &self.store.0.hints;
            let hint = op.target().and_then(|target| hints.of(target));
            let (mut search, mut op) = Search::begin(op, hint);
            let mut until = None;
            let (answer, found) = loop {
                let class = op.group().filter(|group| group.is_of_class());
                let answer = match class.map_or(Ok(shard), |group| self.shard_of(group)) {
                    Ok(shard) => self.ask_leader(shard, op).await,
                    Err(lacking) => Err(lacking),
                };
                op = match search.answered(answer, || self.shards_for_new()) {
                    Next::Ask(op) => op,
                    Next::AskLater(op) => {
                        if Instant::now() > *until.get_or_insert_with(|| Instant::now() + CONFLICT_TIME_MAX) {
                            break (Err(Unavailable::Conflict.into()), None);
                        }
                        tokio::time::sleep(CONFLICT_PAUSE).await;
                        op
                    }
                    Next::Done(answer, found) => break (answer, found),
                };
            };
            if found != hint {
                hints.note(search.target(), found);
            }
            let found = found.and_then(|group| Some((self.shard_of(group).ok()?, group)));
            answer.map(|reply| (reply, Found(found)))
        })
    }

    /// Sends a storage class a request that concerns no single stream.
    ///
    /// # Errors
    /// Fails if the class is currently unavailable.
    pub(crate) async fn ask_class(self, group: GroupId, ask: ClassAsk) -> Result<Reply, Failure> {
        self.ask_leader(self.shard_of(group)?, Op::OfClass { group, ask }).await
    }

    /// Returns the class groups that can be queried: those that no other node is known to lack.
    pub(crate) fn known_classes(self) -> Vec<GroupId> {
        let lines = || self.store.0.links.iter().flat_map(|links| links.asks.lines());
        let groups = self.store.classes().iter().map(|(group, _)| *group);
        groups.filter(|group| !lines().any(|(_, line)| line.lacks(*group))).collect()
    }

    /// Returns the number of class shards that a new stream may be placed on: the minimum over all nodes. A node that
    /// has not reported yet counts as one, because it may return with only one.
    fn shards_for_new(self) -> u8 {
        let lines = self.store.0.links.iter().flat_map(|links| links.asks.lines());
        let own = self.store.class_shards_count();
        lines.map(|(_, line)| line.class_shards.get().unwrap_or(1)).fold(own, u8::min)
    }

    fn shard_of(self, group: GroupId) -> Result<ShardId, Failure> {
        let shard = self.store.classes().iter().find(|(class, _)| *class == group).map(|(_, shard)| *shard);
        shard.ok_or_else(|| Elsewhere::Unclaimed(group).into())
    }
}

/// Time for which a creation is retried while other requests claim and release the same name.
const CONFLICT_TIME_MAX: Duration = Duration::from_secs(15);
const CONFLICT_PAUSE: Duration = Duration::from_millis(100);
