//! The configuration of a group coordinator, and the environment of one call into it.

use model::kafka::ErrorCode;
use registry::Time;
use registry::store::RowStore;

use super::response::GroupResponse;

/// The settings of a group coordinator. The default times are those of Apache Kafka.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct GroupConfig {
    /// The time that an empty group waits for more members after one has joined, in milliseconds (KIP-134).
    pub initial_rebalance_delay_ms: u64,
    /// The shortest session timeout that a member may request, in milliseconds.
    pub session_timeout_ms_min: u32,
    /// The time without a heartbeat after which a member of the `consumer` protocol is removed, in milliseconds.
    pub consumer_session_timeout_ms: u32,
    /// The time between two heartbeats of such a member, in milliseconds.
    pub consumer_heartbeat_interval_ms: u32,
    /// The time for which offsets that are no longer in use are kept, in milliseconds (KIP-211).
    pub offsets_retention_ms: u64,
    /// If true, such offsets stay beyond that time, until the host evicts them because it needs their memory.
    pub keeps_unused_offsets: bool,
    /// True if the host has offsets to evict. A commit that finds no memory then gets an error that clients retry.
    pub can_evict: bool,
    /// The maximum memory for the members of all groups, in bytes. A request that would exceed it gets
    /// `COORDINATOR_NOT_AVAILABLE`.
    pub members_bytes_max: usize,
}

impl GroupConfig {
    /// The default settings.
    pub const DEFAULT: Self = Self {
        initial_rebalance_delay_ms: 3_000,
        session_timeout_ms_min: 6_000,
        consumer_session_timeout_ms: 45_000,
        consumer_heartbeat_interval_ms: 5_000,
        offsets_retention_ms: 7 * 24 * 60 * 60 * 1_000,
        keeps_unused_offsets: true,
        can_evict: false,
        members_bytes_max: 16 << 20,
    };

    /// Returns the error for an offset that finds no memory.
    pub(super) const fn no_memory_error(&self) -> ErrorCode {
        if self.can_evict { ErrorCode::CoordinatorLoadInProgress } else { ErrorCode::InvalidCommitOffsetSize }
    }
}

impl Default for GroupConfig {
    fn default() -> Self {
        Self::DEFAULT
    }
}

/// Everything outside a group that an operation on it may use.
pub(super) struct Context<'a, W> {
    pub(super) store: &'a mut dyn RowStore,
    pub(super) now: Time,
    pub(super) config: GroupConfig,
    /// True if the members use less than twice their limit, so that existing groups may still follow their topics.
    pub(super) has_headroom: bool,
    pub(super) out: &'a mut Vec<(W, GroupResponse)>,
    /// The number of members, topics and partitions that the call has processed in memory.
    pub(super) work: usize,
}

impl<W> Context<'_, W> {
    pub(super) fn respond(&mut self, waiter: W, response: GroupResponse) {
        self.out.push((waiter, response));
    }

    /// Fails a waiting request, if there is one.
    pub(super) fn fail(&mut self, waiter: Option<W>, error: ErrorCode) {
        self.out.extend(waiter.map(|waiter| (waiter, GroupResponse::Failed(error))));
    }

    /// Returns the monotonic time after a delay.
    pub(super) fn after(&self, delay_ms: impl Into<u64>) -> u64 {
        self.now.mono_ms.saturating_add(delay_ms.into())
    }
}
