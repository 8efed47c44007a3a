//! Typed requests to a shard. A [`Call`] pairs an operation with the type of its reply.
//!
//! Queues and peer connections carry the enums [`Op`] and [`Reply`], in which any reply could follow any operation. The
//! server sends a call instead, and receives its [`Call::Output`], so code that expects another reply does not compile.
//!
//! An [`Op`] is itself a call, whose output is the undecoded [`Reply`]. It is for callers that only need to know
//! whether the operation has succeeded, or that pass the reply on.

#![expect(clippy::wildcard_enum_match_arm, reason = "a call rejects every reply that it does not name")]

mod backups;
mod basins;
mod cluster;
mod consumers;
mod kafka;
mod leases;
mod listing;
mod records;
mod streams;
mod usage;

use std::any::type_name;
use std::marker::PhantomData;

use model::Failure;

pub use self::backups::{BeginRestore, PauseCommits};
pub use self::basins::{CreateBasin, EnsureBasin, ReconfigureBasin};
pub use self::cluster::{AppliedIndex, DescribeLineage};
pub use self::consumers::{CommitPositions, Committed, ConsumerCall, ListRanges, RangePage};
pub use self::kafka::{CheckTransaction, DescribeProducers, GroupCoordinator, TransactionCoordinator, TrimStream};
pub use self::leases::{AcquireLease, Acquisition, InspectLease, ReleaseLease, RenewLease};
pub use self::listing::{FindClassStreams, ListGroupStreams, ListStreams, ListedStreams};
pub use self::records::{AppendOutcome, CheckTail, ClearEpoch, Locate, OpenSession, QueryStatuses};
pub use self::streams::{CreateStream, DescribeStream, EnsureStream, GetStreamConfig, ReconfigureStream};
pub use self::usage::{MeterClassStorage, MeterGroupStorage, MeterStorage};
use crate::event::{Op, Reply};

/// A request to a shard whose reply has a known type.
pub trait Call {
    /// The result of a call that has not failed.
    type Output;

    /// Returns the operation to send.
    fn into_op(self) -> Op;

    /// Decodes a reply other than [`Reply::Failed`].
    ///
    /// # Errors
    /// Returns the reply if it belongs to another kind of operation.
    fn from_reply(reply: Reply) -> Result<Self::Output, Box<Reply>>;

    /// Like [`Call::from_reply`], for a reply that a shard has sent to this call.
    ///
    /// # Panics
    /// If the reply belongs to another kind of operation, which is a bug in the shard.
    fn output_of(reply: Reply) -> Self::Output {
        Self::from_reply(reply).unwrap_or_else(|reply| unexpected_reply(type_name::<Self>(), &reply))
    }

    /// Like [`Call::output_of`], for a reply that may be a failure.
    ///
    /// # Errors
    /// Returns the shard's failure.
    fn result_of(reply: Reply) -> Result<Self::Output, Failure> {
        if let Reply::Failed(failure) = reply { Err(failure) } else { Ok(Self::output_of(reply)) }
    }
}

impl Call for Op {
    type Output = Reply;

    fn into_op(self) -> Self {
        self
    }

    fn from_reply(reply: Reply) -> Result<Reply, Box<Reply>> {
        Ok(reply)
    }
}

/// The operation of a call `C`, for a caller that must inspect or redirect it before it is sent.
#[derive(Debug)]
pub struct TypedOp<C> {
    op: Op,
    call: PhantomData<C>,
}

impl<C: Call> TypedOp<C> {
    /// Converts a call to its operation.
    pub fn new(call: C) -> Self {
        Self { op: call.into_op(), call: PhantomData }
    }

    /// Returns the operation.
    #[must_use]
    pub const fn op(&self) -> &Op {
        &self.op
    }

    /// If `is_on_follower`, lets a replica that does not lead serve this read from whatever it has applied.
    #[must_use]
    pub fn on_follower_if(self, is_on_follower: bool) -> Self {
        if is_on_follower { Self { op: self.op.on_follower(0), call: PhantomData } } else { self }
    }
}

impl<C: Call> Call for TypedOp<C> {
    type Output = C::Output;

    fn into_op(self) -> Op {
        self.op
    }

    fn from_reply(reply: Reply) -> Result<Self::Output, Box<Reply>> {
        C::from_reply(reply)
    }
}

#[cold]
fn unexpected_reply(call: &str, reply: &Reply) -> ! {
    panic!("unexpected reply to {call}: {reply:?}")
}
