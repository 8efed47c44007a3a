//! A request for a stream of the classes Standard and Express, on its way from the group of its name to the shard of its class (`model::claim`).
//!
//! ```text
//! group of the name: claimed -> class, with the ticket -> the answer
//!                    unclaimed, and it is to be created -> a ticket from the class -> a claim -> once more
//! class: vacant -> the claim is deleted -> not found, or once more
//! ```
//! A front may end between any two of these. What it leaves is a claim without a stream, which the next one finds.

use std::cell::RefCell;
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use engine::event::{ClassAsk, Op, Reply, StreamSpec, Target};
use model::claim::{Claim, Elsewhere, Ticket};
use model::{Failure, GroupId, Rejected, ResolvedStreamConfig, ShardId, Unavailable};
use tokio::time::Instant;
use xxhash_rust::xxh3::xxh3_64_with_seed;

use super::{By, unexpected};

/// Where a stream was found, if not in the group of its name.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Found(Option<(ShardId, GroupId)>);

impl Found {
    /// Where that incarnation of it is asked from now on.
    pub(crate) fn place(self, (shard, target): (ShardId, Target)) -> (ShardId, Target) {
        match self.0 {
            Some((shard, group)) => (shard, Target { group, ..target }),
            None => (shard, target),
        }
    }
}

/// The classes in which this front has found streams lately: their records need not go to the group of their name and back. A class says so when it
/// does not have a stream, so a wrong one costs time only.
#[derive(Default)]
pub(super) struct Hints(RefCell<Vec<(u64, Option<GroupId>)>>);

impl Hints {
    fn of(&self, op: &Op) -> Option<GroupId> {
        let hints = self.0.borrow();
        // Whoever deletes a stream needs its claim.
        if hints.is_empty() || matches!(op, Op::DeleteStream { .. }) {
            return None;
        }
        let (at, hash) = place_of(op)?;
        hints[at].1.filter(|_| hints[at].0 == hash)
    }

    fn note(&self, op: &Op, group: Option<GroupId>) {
        let Some((at, hash)) = place_of(op) else { return };
        let mut hints = self.0.borrow_mut();
        hints.resize(1 << u16::BITS, (0, None));
        hints[at] = (hash, group);
    }
}

/// Of the stream of an op among hints, and what tells it from others there.
fn place_of(op: &Op) -> Option<(usize, u64)> {
    let hash = op.target().map(|target| xxh3_64_with_seed(target.stream.as_str().as_bytes(), target.basin_id.0))?;
    Some((usize::from((hash >> 48) as u16), hash))
}

impl By<'_> {
    /// [`By::ask`], and where it was answered.
    ///
    /// # Errors
    /// As there.
    pub(crate) async fn find(self, shard: ShardId, op: Op) -> Result<(Reply, Found), Failure> {
        if self.may_be_elsewhere(&op) {
            return self.search(shard, op).await;
        }
        self.ask_leader(shard, op).await.map(|reply| (reply, Found(None)))
    }

    pub(super) fn may_be_elsewhere(self, op: &Op) -> bool {
        !self.store.classes().is_empty() && op.target().is_some_and(|target| target.incarnation.is_none())
    }

    /// Boxed: what a request has room for is copied several times, whether it is used or not.
    pub(super) fn search(
        self,
        shard: ShardId,
        op: Op,
    ) -> Pin<Box<impl Future<Output = Result<(Reply, Found), Failure>>>> {
        Box::pin(async move {
            if let Some(group) = self.store.0.hints.of(&op)
                && let Some(answered) = Box::pin(self.ask_hinted(&op, group)).await?
            {
                return Ok(answered);
            }
            match self.ask_leader(shard, op.clone()).await {
                Err(Failure::Elsewhere(elsewhere)) => Box::pin(self.follow(shard, op, elsewhere)).await,
                answered => answered.map(|reply| (reply, Found(None))),
            }
        })
    }

    /// Asks the class that had a stream the last time. `None` when it does not have it.
    async fn ask_hinted(self, op: &Op, group: GroupId) -> Result<Option<(Reply, Found)>, Failure> {
        let answered = self.ask_at(op, group, Ticket::default()).await;
        if !matches!(answered, Ok(_) | Err(Failure::Rejected(_))) {
            self.store.0.hints.note(op, None);
        }
        if matches!(answered, Err(Failure::Elsewhere(_))) { Ok(None) } else { answered.map(Some) }
    }

    async fn ask_at(self, op: &Op, group: GroupId, ticket: Ticket) -> Result<(Reply, Found), Failure> {
        let (there, mut sent) = (self.shard_of(group)?, op.clone());
        let to = sent.target_mut().expect("it is for a stream");
        (to.group, to.ticket) = (group, ticket);
        self.ask_leader(there, sent).await.map(|reply| (reply, Found(Some((there, group)))))
    }

    /// Asks a class for something that is about no single stream.
    ///
    /// # Errors
    /// When it is not served just now.
    pub(crate) async fn ask_class(self, group: GroupId, ask: ClassAsk) -> Result<Reply, Failure> {
        self.ask_leader(self.shard_of(group)?, Op::OfClass { group, ask }).await
    }

    /// Whether classes may be asked: no other node is known to run a version without their shards.
    #[must_use]
    pub(crate) fn all_know_classes(self) -> bool {
        self.store.0.links.as_ref().is_none_or(|links| links.asks.lines().all(|(_, line)| line.knows_classes.get()))
    }

    async fn follow(self, shard: ShardId, op: Op, mut elsewhere: Elsewhere) -> Result<(Reply, Found), Failure> {
        let target = op.target().expect("only a request for a stream is sent on");
        let until = Instant::now() + CONFLICT_TIME_MAX;
        loop {
            match elsewhere {
                Elsewhere::Unclaimed(_) if Instant::now() > until => return Err(Unavailable::Conflict.into()),
                Elsewhere::Unclaimed(group) => self.claim(shard, target, group).await?,
                Elsewhere::Claimed(claim) => {
                    if let Some(answered) = self.ask_claimant((shard, target), &op, claim).await? {
                        return Ok(answered);
                    }
                    if Instant::now() > until {
                        return Err(Unavailable::Conflict.into());
                    }
                    // The name is free when the claim has gone, like any that was deleted.
                    tokio::time::sleep(RELEASE_LOOK).await;
                }
                Elsewhere::Vacant => return Err(elsewhere.into()),
            }
            elsewhere = match self.ask_leader(shard, op.clone()).await {
                Err(Failure::Elsewhere(elsewhere)) => elsewhere,
                answered => return answered.map(|reply| (reply, Found(None))),
            };
        }
    }

    /// Asks the class that has claimed a name. `None` when the stream is to be created, and this claim is of no use for that.
    async fn ask_claimant(
        self,
        (shard, target): (ShardId, &Target),
        op: &Op,
        claim: Claim,
    ) -> Result<Option<(Reply, Found)>, Failure> {
        let answered = self.ask_at(op, claim.group, claim.ticket).await;
        if answered.is_ok() {
            self.store.0.hints.note(op, Some(claim.group));
        }
        let is_vacant = matches!(answered, Err(Failure::Elsewhere(Elsewhere::Vacant)));
        if is_vacant || (answered.is_ok() && matches!(op, Op::DeleteStream { .. })) {
            // If it stays, the next one finds it.
            let target = Target { incarnation: Some(claim.row), ..target.clone() };
            let _ = self.ask_leader(shard, Op::DeleteStream { target }).await;
        }
        match answered {
            Err(_) if is_vacant && op.creates() => Ok(None),
            Err(_) if is_vacant => Err(Rejected::StreamNotFound(target.basin.clone(), target.stream.clone()).into()),
            answered => answered.map(Some),
        }
    }

    /// Sees to it that somebody has a name: a class, if nobody is sooner.
    async fn claim(self, shard: ShardId, target: &Target, group: GroupId) -> Result<(), Failure> {
        if !self.all_know_classes() {
            let why = "a node of the cluster runs a version that does not know where this storage class is kept: upgrade all of them first";
            return Err(Rejected::Invalid(why.to_owned()).into());
        }
        let reply = self.ask_class(group, ClassAsk::Ticket).await?;
        let Reply::Ticket(ticket) = reply else { unexpected("the request for a ticket", &reply) };
        let spec = StreamSpec { config: Arc::new(ResolvedStreamConfig::of_claim(group)), cipher: None };
        match self
            .ask_leader(shard, Op::CreateStream { target: target.clone(), spec, request_key: Some(ticket.0) })
            .await
        {
            Ok(_) | Err(Failure::Elsewhere(_) | Failure::Rejected(Rejected::StreamExists(..))) => Ok(()),
            Err(failure) => Err(failure),
        }
    }

    fn shard_of(self, group: GroupId) -> Result<ShardId, Failure> {
        let shard = self.store.classes().iter().find(|(class, _)| *class == group).map(|(_, shard)| *shard);
        shard.ok_or_else(|| Elsewhere::Unclaimed(group).into())
    }
}

/// So long somebody tries to create a stream whose name others claim and let go of.
const CONFLICT_TIME_MAX: Duration = Duration::from_secs(15);
const RELEASE_LOOK: Duration = Duration::from_millis(100);
