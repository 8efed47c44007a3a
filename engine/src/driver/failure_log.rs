//! The log lines for storage failures that a shard retries.

use model::ShardId;
use tiering::TierError;

use crate::event::{Event, ReadFailure, TierDone};

/// Rate limiter for log lines about retried failures, which a full log can cause on every write. Holds the last logged
/// reason and time for each operation.
#[derive(Debug, Default)]
pub(super) struct FailureLogLimiter([(String, u64); RETRIED_OPERATIONS_COUNT]);

/// An operation that the shard retries after a failure.
#[derive(Debug, Clone, Copy)]
enum RetriedOperation {
    Segment,
    Checkpoint,
    Read,
    Tables,
    Tier,
}

impl FailureLogLimiter {
    /// Logs `event` if it reports a failure that `shard` will retry, unless the same was logged recently.
    pub(super) fn observe(&mut self, shard: ShardId, event: &Event, now_us: u64) {
        if let Some((operation, reason)) = retried_failure(event)
            && self.should_log(operation, reason, now_us)
        {
            tracing::warn!(shard = shard.0, ?operation, error = %reason, "storage operation failed; retrying");
        }
    }

    /// Returns whether to log a failure: its reason has changed, or the interval has elapsed. Failures of reads and
    /// uploads count as the same whichever file or object they name.
    fn should_log(&mut self, operation: RetriedOperation, reason: &str, now_us: u64) -> bool {
        let (last_reason, at_us) = &mut self.0[operation as usize];
        let is_same = *last_reason == reason
            || matches!(operation, RetriedOperation::Read | RetriedOperation::Tier) && !last_reason.is_empty();
        if is_same && now_us < *at_us + FAILURE_LOG_INTERVAL_US {
            return false;
        }
        *last_reason = reason.to_owned();
        *at_us = now_us;
        true
    }
}

/// Returns the operation and the reason if `event` reports a failure that will be retried.
fn retried_failure(event: &Event) -> Option<(RetriedOperation, &str)> {
    match event {
        Event::SegmentFailed { reason, .. } | Event::SegmentRemoved(Err(reason)) => {
            Some((RetriedOperation::Segment, reason))
        }
        Event::TableFailed { reason, .. } => Some((RetriedOperation::Tables, reason)),
        Event::Tier(TierDone::Uploaded(_, Err(TierError::Unavailable(reason) | TierError::Lost(reason)))) => {
            Some((RetriedOperation::Tier, reason))
        }
        Event::CheckpointFailed { reason, .. } => Some((RetriedOperation::Checkpoint, reason)),
        Event::LogRead { result: Err(ReadFailure::Transient(reason)), .. } => Some((RetriedOperation::Read, reason)),
        Event::Tier(TierDone::Read(_, Err(TierError::Unavailable(reason)))) => Some((RetriedOperation::Read, reason)),
        Event::LogRead { .. }
        | Event::Request(_)
        | Event::BurstEnd
        | Event::ExtentDurable { .. }
        | Event::SegmentReady { .. }
        | Event::SegmentRemoved(Ok(()))
        | Event::Allowance(_)
        | Event::CheckpointWritten
        | Event::TableDone(_)
        | Event::Tier(_)
        | Event::Resumed
        | Event::Timer
        | Event::Group { .. }
        | Event::Peer { .. }
        | Event::Heartbeat { .. }
        | Event::Halt(_)
        | Event::FeatureLevel(_)
        | Event::ExpectedLevel(_)
        | Event::Drain => None,
    }
}

/// Number of [`RetriedOperation`] variants.
const RETRIED_OPERATIONS_COUNT: usize = 5;
/// Minimum interval between log lines for the same failure, in microseconds.
const FAILURE_LOG_INTERVAL_US: u64 = 10_000_000;
