//! The calls that operate on a stream's lease.

use model::lease::{LeaseDuration, LeaseHolder};
use model::{FencingToken, LeaseInfo};

use super::Call;
use crate::event::{LeaseRequest, Op, Reply, Target};

/// The reply to an [`AcquireLease`] that has not failed.
#[derive(Debug, Clone)]
pub enum Acquisition {
    /// The caller has this lease now.
    Acquired(LeaseInfo),
    /// The attempt has this lease and token, from this call or an earlier one.
    Attempted(LeaseInfo, FencingToken),
    /// Another client holds this lease.
    Held(LeaseInfo),
}

/// Acquires the lease unless it is held.
#[derive(Debug, Clone)]
pub struct AcquireLease {
    /// The stream.
    pub target: Target,
    /// The prospective holder.
    pub holder: LeaseHolder,
    /// The time for which the lease lasts without renewal.
    pub duration: LeaseDuration,
    /// A fresh fencing token for the lease.
    pub token: FencingToken,
    /// True if the token identifies an attempt. See [`LeaseRequest::Attempt`].
    pub is_attempt: bool,
}

impl AcquireLease {
    /// Returns the call that reverts this one, if its client has left.
    #[must_use]
    pub fn reversal(&self) -> ReleaseLease {
        ReleaseLease { target: self.target.clone(), token: self.token.clone(), is_abandoned_attempt: self.is_attempt }
    }
}

impl Call for AcquireLease {
    type Output = Acquisition;

    fn into_op(self) -> Op {
        let Self { target, holder, duration, token, is_attempt } = self;
        let request = if is_attempt {
            LeaseRequest::Attempt { holder, duration, token }
        } else {
            LeaseRequest::Acquire { holder, duration, token }
        };
        Op::Lease { target, request }
    }

    fn from_reply(reply: Reply) -> Result<Self::Output, Box<Reply>> {
        match reply {
            Reply::Lease(Some(lease)) => Ok(Acquisition::Acquired(lease)),
            Reply::LeaseAcquired(lease, token) => Ok(Acquisition::Attempted(lease, token)),
            Reply::LeaseHeld(lease) => Ok(Acquisition::Held(lease)),
            other => Err(other.into()),
        }
    }
}

/// Extends the lease. Returns `None` if the token does not belong to an active lease.
#[derive(Debug, Clone)]
pub struct RenewLease {
    /// The stream.
    pub target: Target,
    /// The lease's fencing token.
    pub token: FencingToken,
    /// A new duration, or `None` to keep the current one.
    pub duration: Option<LeaseDuration>,
}

impl Call for RenewLease {
    type Output = Option<LeaseInfo>;

    fn into_op(self) -> Op {
        let Self { target, token, duration } = self;
        Op::Lease { target, request: LeaseRequest::Renew { token, duration } }
    }

    fn from_reply(reply: Reply) -> Result<Self::Output, Box<Reply>> {
        match reply {
            Reply::Lease(Some(lease)) => Ok(Some(lease)),
            Reply::LeaseLost => Ok(None),
            other => Err(other.into()),
        }
    }
}

/// Releases the lease. Returns false if the token does not belong to an active lease.
#[derive(Debug, Clone)]
pub struct ReleaseLease {
    /// The stream.
    pub target: Target,
    /// The lease's fencing token.
    pub token: FencingToken,
    /// True if the lease must stay once a repeat has returned it. See [`LeaseRequest::Abandon`].
    pub is_abandoned_attempt: bool,
}

impl Call for ReleaseLease {
    type Output = bool;

    fn into_op(self) -> Op {
        let Self { target, token, is_abandoned_attempt } = self;
        let request =
            if is_abandoned_attempt { LeaseRequest::Abandon { token } } else { LeaseRequest::Release { token } };
        Op::Lease { target, request }
    }

    fn from_reply(reply: Reply) -> Result<Self::Output, Box<Reply>> {
        match reply {
            Reply::Done => Ok(true),
            Reply::LeaseLost => Ok(false),
            other => Err(other.into()),
        }
    }
}

/// Returns the current lease, if there is one.
#[derive(Debug, Clone)]
pub struct InspectLease {
    /// The stream.
    pub target: Target,
}

impl Call for InspectLease {
    type Output = Option<LeaseInfo>;

    fn into_op(self) -> Op {
        let Self { target } = self;
        Op::Lease { target, request: LeaseRequest::Inspect }
    }

    fn from_reply(reply: Reply) -> Result<Self::Output, Box<Reply>> {
        if let Reply::Lease(lease) = reply { Ok(lease) } else { Err(reply.into()) }
    }
}
