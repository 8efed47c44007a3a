//! The settings and the fixed bounds of the transaction coordinator.

/// The settings of a transaction coordinator. The defaults are those of Apache Kafka.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct TransactionConfig {
    /// The longest transaction timeout that a producer may request, in milliseconds.
    pub timeout_ms_max: u32,
    /// The time for which an unused transactional ID is kept, in milliseconds.
    pub id_expiration_ms: u64,
}

impl TransactionConfig {
    /// The default settings.
    pub const DEFAULT: Self = Self { timeout_ms_max: 15 * 60 * 1_000, id_expiration_ms: 7 * 24 * 60 * 60 * 1_000 };
}

impl Default for TransactionConfig {
    fn default() -> Self {
        Self::DEFAULT
    }
}

/// The maximum length of a transactional ID in bytes. A longer one gets `INVALID_REQUEST`.
pub const TRANSACTIONAL_ID_BYTES_MAX: usize = 1_024;

/// The memory that is counted for an unfinished transaction, in addition to its participants, in bytes.
pub const TRANSACTION_BYTES: usize = 512;

/// The memory that is counted for a participant, in addition to its group ID, in bytes.
pub const PARTICIPANT_BYTES: usize = 64;

/// The maximum memory of one transaction's participants in bytes. Further participants get `POLICY_VIOLATION`.
pub const PARTICIPANTS_BYTES_MAX: usize = 1 << 20;

/// The maximum number of consumer groups in one transaction. Further groups get `POLICY_VIOLATION`. Each addition
/// rewrites the transaction's row with the IDs of all its groups, and so does its end, even in a full log.
pub const GROUPS_MAX: usize = 32;

/// The maximum memory of one coordinator's unfinished transactions in bytes. A client that has used up its share gets
/// `COORDINATOR_NOT_AVAILABLE`, and retries.
pub const UNFINISHED_BYTES_MAX: usize = 8 << 20;

/// The time for which a request waits for the markers of the previous transaction, in milliseconds. It then gets
/// `CONCURRENT_TRANSACTIONS`, and the client retries.
pub const WAIT_MS_MAX: u64 = 1_000;

/// The maximum number of waiting requests in one coordinator. Further ones get `CONCURRENT_TRANSACTIONS` at once.
pub const WAITING_REQUESTS_MAX: usize = 128;

/// The longest time for which a backup can pause commits at once, in milliseconds. Commits then resume by themselves.
pub const COMMIT_PAUSE_MS_MAX: u32 = 30_000;

/// The time after a pause in which a producer can repeat its commit despite the transaction's timeout, in milliseconds.
pub const COMMIT_RETRY_MS: u64 = 5_000;

/// The time after which a marker is handed out again if its result has not been reported, in milliseconds.
pub const MARKER_TIMEOUT_MS: u64 = 5_000;

/// The maximum number of markers in one response, and of one transaction in flight. The others wait for their turn.
pub const MARKERS_MAX: usize = 128;

/// The maximum length of the pattern of a listing in bytes. A longer one gets `INVALID_REGULAR_EXPRESSION`.
pub const PATTERN_BYTES_MAX: usize = 1_024;

/// The number of transactions and participants after which a page or a step of background work ends.
pub(super) const STEP_ITEMS_MAX: usize = 256;
/// The highest epoch. It is reserved for markers, so that every producer can be fenced.
pub(super) const FENCING_EPOCH: u16 = i16::MAX.cast_unsigned();
