//! Tracking of in-flight lease requests, used to match each lease record in a log to the request that wrote it.

use std::collections::BTreeMap;

use engine::stream::lease::LeaseGrant;
use model::lease::{LeaseDuration, LeaseHolder};
use model::{BasinId, StreamName};

use crate::payload::Attempt;

/// A lease operation.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum LeaseOperation {
    /// Acquire the lease with this token.
    Acquire { holder: LeaseHolder, duration: LeaseDuration, token: String },
    /// Extend the lease.
    Renew { token: String, duration: Option<LeaseDuration> },
    /// Release the lease.
    Release { token: String },
    /// Query the current holder.
    Inspect,
}

/// An in-flight lease request.
#[derive(Debug, Clone)]
pub(crate) struct SentLeaseRequest {
    /// Incarnation of the target basin.
    pub basin: BasinId,
    /// Target stream.
    pub stream: StreamName,
    /// Requested operation.
    pub operation: LeaseOperation,
    /// Send time in microseconds, on the shard's monotonic clock.
    pub sent_us: u64,
    /// The lease and generation that this request wrote to the log.
    pub logged: Option<(LeaseGrant, u64)>,
}

impl SentLeaseRequest {
    fn keeps_duration(&self) -> bool {
        matches!(self.operation, LeaseOperation::Renew { duration: None, .. })
    }

    fn may_renew(&self, token: &str, to: LeaseDuration) -> bool {
        match &self.operation {
            LeaseOperation::Renew { token: renewal_token, duration } => {
                renewal_token == token && duration.is_none_or(|wanted| wanted == to)
            }
            LeaseOperation::Acquire { .. } | LeaseOperation::Release { .. } | LeaseOperation::Inspect => false,
        }
    }
}

/// All lease requests that have no reply yet.
#[derive(Debug, Default)]
pub(crate) struct LeaseRequests(BTreeMap<Attempt, SentLeaseRequest>);

impl LeaseRequests {
    /// Records that a client sent a request.
    pub(crate) fn send(&mut self, attempt: Attempt, sent: SentLeaseRequest) {
        self.0.insert(attempt, sent);
    }

    /// Returns a request that has no reply yet.
    #[must_use]
    pub(crate) fn get(&self, attempt: Attempt) -> Option<&SentLeaseRequest> {
        self.0.get(&attempt)
    }

    /// Finds the first unlogged request that could have renewed the lease with `token` from duration `from` to `to`. A
    /// request without a duration keeps the current duration.
    #[must_use]
    pub(crate) fn find_renewal(
        &self,
        basin: BasinId,
        stream: &StreamName,
        token: &str,
        from: LeaseDuration,
        to: LeaseDuration,
    ) -> Option<Attempt> {
        let is_match = |s: &SentLeaseRequest| {
            let fits = s.may_renew(token, to) && (from == to || !s.keeps_duration());
            s.logged.is_none() && s.basin == basin && s.stream == *stream && fits
        };
        self.0.iter().find(|(_, sent)| is_match(sent)).map(|(attempt, _)| *attempt)
    }

    /// Records that the request's lease was found in a log.
    pub(crate) fn record_logged(&mut self, attempt: Attempt, held: LeaseGrant, generation: u64) {
        let sent = self.0.get_mut(&attempt).expect("just looked up");
        sent.logged = Some((held, generation));
    }

    /// Removes a request that got its reply. The log does not distinguish identical renewals, so any logged one can
    /// stand in for this one.
    pub(crate) fn settle(&mut self, attempt: Attempt) -> Option<SentLeaseRequest> {
        let mut sent = self.0.remove(&attempt)?;
        if let (None, LeaseOperation::Renew { token, .. }) = (&sent.logged, &sent.operation) {
            let is_match = |other: &SentLeaseRequest| {
                let is_same = other.basin == sent.basin && other.stream == sent.stream;
                let logged = other.logged.as_ref().map(|(held, _)| held.duration);
                is_same && logged.is_some_and(|to| other.may_renew(token, to) && sent.may_renew(token, to))
            };
            let other = self.0.values_mut().find(|other| is_match(other));
            sent.logged = other.and_then(|other| other.logged.take());
        }
        Some(sent)
    }

    /// Removes a rejected request, and returns the lease that it wrote regardless, if any. A logged renewal is
    /// reassigned to another matching request if there is one.
    pub(crate) fn reject(&mut self, attempt: Attempt) -> Option<(LeaseGrant, u64)> {
        let sent = self.0.remove(&attempt)?;
        let logged = sent.logged?;
        if let LeaseOperation::Renew { token, .. } = &sent.operation {
            let other = self.find_renewal(sent.basin, &sent.stream, token, logged.0.duration, logged.0.duration);
            if let Some(other) = other.and_then(|other| self.0.get_mut(&other)) {
                other.logged = Some(logged);
                return None;
            }
        }
        Some(logged)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn renewal(duration_ms: Option<u64>) -> SentLeaseRequest {
        let duration = duration_ms.map(|ms| ms.try_into().expect("a duration"));
        let stream = StreamName::try_from("s").expect("valid");
        let operation = LeaseOperation::Renew { token: "t".into(), duration };
        SentLeaseRequest { basin: BasinId(1), stream, operation, sent_us: 0, logged: None }
    }

    #[test]
    fn identical_renewals_are_interchangeable() {
        let stream = StreamName::try_from("s").expect("valid");
        let held = LeaseGrant { holder: "h".try_into().expect("valid"), duration: 5000.try_into().expect("valid") };
        let mut leases = LeaseRequests::default();
        for (attempt, duration_ms) in [(1, None), (2, Some(5000)), (3, Some(9000))] {
            leases.send(attempt, renewal(duration_ms));
        }
        let basin = BasinId(1);
        let other = 7000.try_into().expect("valid");
        assert_eq!(leases.find_renewal(basin, &stream, "other", held.duration, held.duration), None);
        assert_eq!(
            leases.find_renewal(basin, &stream, "t", other, held.duration),
            Some(2),
            "the first keeps the current duration"
        );
        assert_eq!(leases.find_renewal(basin, &stream, "t", held.duration, held.duration), Some(1));
        leases.record_logged(1, held.clone(), 7);
        assert_eq!(leases.settle(3).and_then(|sent| sent.logged), None, "it requested a different duration");
        assert_eq!(leases.settle(2).and_then(|sent| sent.logged), Some((held, 7)));
        assert_eq!(leases.settle(1).and_then(|sent| sent.logged), None, "the logged renewal was reassigned");
    }
}
