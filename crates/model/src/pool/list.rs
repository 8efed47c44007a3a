//! The list of everything that clients share and can fill. The tables in docs/reference/pools.md are generated from it,
//! and `tests/kafka/test_pools.py` fails for a pool that has no test.
//!
//! In the texts, a link that has only an anchor refers to a section of docs/concepts/resource-limits.md.

/// The rule and the documentation of a pool. The texts are Markdown.
#[derive(Debug, Clone, Copy)]
pub struct Declaration {
    /// The pool's name.
    pub name: &'static str,
    /// Its size, and where that applies.
    pub size: &'static str,
    /// The percentage that one holder may take of what the other holders and the reserve leave.
    pub share_percent: usize,
    /// The percentage of the pool that only root can take.
    pub reserve_percent: usize,
    /// The effect on a client that has used up its share.
    pub at_limit: &'static str,
    /// The operator's way to free it.
    pub remedy: &'static str,
}

/// A shared resource that has a protection of its own instead of shares.
#[derive(Debug, Clone, Copy)]
pub struct Exception {
    /// The resource.
    pub name: &'static str,
    /// The mechanism that keeps one client from harming the others.
    pub protection: &'static str,
}

/// Declares [`Pool`]. A pool that states no percentages gets those of [`STANDARD`].
macro_rules! pools {
    ($($variant:ident { name: $name:literal, $($field:ident: $value:expr,)+ })+) => {
        /// A bounded resource of which each principal has a share.
        #[derive(Debug, Clone, Copy, PartialEq, Eq)]
        pub enum Pool {
            $(#[doc = concat!($name, ".")] $variant,)+
        }

        impl Pool {
            /// All pools.
            pub const ALL: &[Self] = &[$(Self::$variant),+];

            /// Returns the rule and the documentation of the pool.
            #[must_use]
            #[allow(clippy::needless_update, reason = "a pool may state every field")]
            pub const fn declaration(self) -> &'static Declaration {
                const DECLARATIONS: &[Declaration] = &[$(Declaration { name: $name, $($field: $value,)+ ..STANDARD }),+];
                &DECLARATIONS[self as usize]
            }
        }
    };
}

pools! {
    Connections {
        name: "Authenticated connections",
        size: "`connections-max` per worker",
        at_limit: "429, and the connection is closed",
        remedy: REVOKE,
    }
    Sessions {
        name: "Sessions",
        size: "`sessions-max` per worker",
        at_limit: "429",
        remedy: REVOKE,
    }
    // What remains must still hold several batches, also with the smallest budget.
    WorkerMemory {
        name: "Worker memory",
        size: "Each [budget](#worker-memory) of a worker",
        share_percent: 80,
        at_limit: "Backpressure, then 429",
        remedy: "Revoke the token. Stalled clients are evicted",
    }
    WaitingReaders {
        name: "Readers that wait at the tail",
        size: "`readers-max` per shard",
        at_limit: "429. Kafka consumers poll instead",
        remedy: "Revoke the token. A single read ends within 60 s",
    }
    WatchedPartitions {
        name: "Partitions that waiting Kafka consumers watch",
        size: "16 times `readers-max` per shard",
        at_limit: "Consumers poll every 100 ms",
        remedy: REVOKE,
    }
    LeaseWaits {
        name: "Requests that wait for a lease",
        size: "1,024 per worker",
        at_limit: "429",
        remedy: REVOKE,
    }
    Subscriptions {
        name: "Unnamed subscriptions of a basin",
        size: "256",
        at_limit: "429",
        remedy: REVOKE,
    }
    MatchingSubscriptions {
        name: "Unnamed subscriptions that match one stream",
        size: "32",
        at_limit: "429",
        remedy: REVOKE,
    }
    Members {
        name: "Members of all consumers",
        size: "1,024, of which one consumer can have 256",
        at_limit: "429 for a new member",
        remedy: REVOKE,
    }
    Basins {
        name: "Basins",
        size: "`basins-max`, including those being deleted",
        at_limit: QUOTA_EXHAUSTED,
        remedy: "Delete basins",
    }
    Positions {
        name: "Reserved positions of consumers",
        size: "Three times `streams-max` per node. They count for the creator of the consumer. A new stream's \
               creator needs room for all consumers that follow it, as if they followed all its streams",
        at_limit: "403 `quota_exhausted` for a new consumer, and for a new stream that a consumer follows",
        remedy: "Delete consumers or streams",
    }
    Streams {
        name: "Streams",
        size: "`streams-max` per node, including partitions",
        at_limit: QUOTA_EXHAUSTED,
        remedy: "Delete streams or topics",
    }
    Tokens {
        name: "Access tokens",
        size: "10,000 that have not expired",
        at_limit: QUOTA_EXHAUSTED,
        remedy: "Revoke tokens",
    }
    // Administrators add most grants, and one grantor's grants can all slow the checks of one principal.
    Grants {
        name: "Stored grants",
        size: "20,000",
        share_percent: 12,
        reserve_percent: 20,
        at_limit: QUOTA_EXHAUSTED,
        remedy: "Remove grants",
    }
    NetworkPolicies {
        name: "Network policies",
        size: "1,000",
        at_limit: QUOTA_EXHAUSTED,
        remedy: "Delete policies",
    }
    RateLimits {
        name: "Rate limits of single names",
        size: "4,096",
        at_limit: QUOTA_EXHAUSTED,
        remedy: "Remove limits",
    }
    Consumers {
        name: "Named consumers",
        size: "1,024",
        at_limit: QUOTA_EXHAUSTED,
        remedy: "Delete consumers",
    }
    BasinConsumers {
        name: "Named consumers of a basin",
        size: "100",
        at_limit: QUOTA_EXHAUSTED,
        remedy: "Delete consumers",
    }
    Topics {
        name: "Topics",
        size: "Their part of the [Kafka state](#kafka-state)",
        at_limit: "`POLICY_VIOLATION`",
        remedy: "Delete topics",
    }
    Offsets {
        name: "Consumer groups and their offsets",
        size: "The shard's part of the [Kafka state](#kafka-state)",
        at_limit: "`INVALID_COMMIT_OFFSET_SIZE` for a new offset, and `COORDINATOR_NOT_AVAILABLE` for a new consumer \
                   group",
        remedy: "Delete consumer groups or offsets",
    }
    ActiveGroups {
        name: "Consumer groups with members",
        size: "4,096 per Raft group",
        at_limit: NOT_AVAILABLE,
        remedy: REVOKE_MEMBERS,
    }
    GroupMembers {
        name: "Memory for the members of consumer groups",
        size: "A quarter of `kafka-state-bytes-max`",
        at_limit: NOT_AVAILABLE,
        remedy: REVOKE_MEMBERS,
    }
    GroupWaits {
        name: "Requests that wait for other members",
        size: "Twice `connections-max` per worker",
        at_limit: NOT_AVAILABLE,
        remedy: REVOKE_MEMBERS,
    }
    TransactionalIds {
        name: "Transactional IDs",
        size: "Half of the shard's part of the [Kafka state](#kafka-state)",
        at_limit: "A new ID evicts the holder's [idle IDs](#transaction-coordinators), or gets \
                   `COORDINATOR_NOT_AVAILABLE`",
        remedy: "Lower `kafka-transactional-id-retention`",
    }
    // The last transaction of a holder can exceed its share by an eighth of the pool.
    Transactions {
        name: "Unfinished transactions",
        size: "8 MiB per Raft group",
        share_percent: 80,
        at_limit: NOT_AVAILABLE,
        remedy: "Abort them, or wait for their timeouts",
    }
    // A partition does not know who writes to it. The producers that it is guaranteed replace the reserve, and the
    // share must stay below 8/9 because markers may add an eighth.
    Producers {
        name: "Idempotent Kafka producers",
        size: "262,144 per Raft group, beyond 16 for each partition. They count for the creator of the partition, or \
               for its basin if that was root. The principals that send to such partitions share that part by the \
               same rule",
        share_percent: 80,
        reserve_percent: 0,
        at_limit: "A retriable error for a new producer",
        remedy: "Revoke the token. Idle producers are evicted after 15 minutes",
    }
    IdempotencyKeys {
        name: "Idempotency keys",
        size: "Their part of the node's [memory](#idempotency-keys). They count for the principal that appends",
        at_limit: "429 for an append with a new key. Repeats and appends without a key succeed",
        remedy: "Revoke the token. Keys expire after `idempotency-window`",
    }
    // A lost record cannot be retried, so several floods at once must leave room.
    AuditQueue {
        name: "Audit records that wait for the log",
        size: "8 MiB of changes and 512 KiB of denials per node",
        share_percent: 50,
        at_limit: "The holder's further records are lost and counted",
        remedy: "Free log space",
    }
}

/// The resources that have no shares.
pub const EXCEPTIONS: &[Exception] = &[
    Exception {
        name: "[Log space](#disk-space): `log-bytes-max`",
        protection: "Only [rate limits](#rate-limits) and retention protect it. A full log keeps a \
                     [reserve](#when-the-log-is-full) for trims, deletions and revocations",
    },
    Exception {
        name: "Log space of the [audit log](../guides/audit-log.md#limits)",
        protection: "`audit-change-rate` limits each principal. The operator frees it with `audit-trim-before`",
    },
    Exception {
        name: "Connections before authentication: `connections-max`",
        protection: "If credentials are required, a new connection \
                     [replaces one of them](#connections-before-authentication)",
    },
    Exception {
        name: "[Idempotent writers](#idempotent-writers)",
        protection: "No append is refused. The holder whose streams remember the most batches loses its idlest writer",
    },
    Exception {
        name: "Queues: [requests to shards](#requests-to-shards), [reads from the disk](#memory), pending changes of \
               the Kafka state, and requests that wait for transaction markers",
        protection: "A client cannot keep a place: the server empties them in order, and a full queue gives a \
                     retriable error. Each place also counts towards the client's share of worker memory, even if the \
                     request is cancelled",
    },
    Exception {
        name: "Commits, lag queries and session starts of [named consumers](#named-consumers)",
        protection: "Each holder has a fixed allowance, and waits only for itself",
    },
    Exception {
        name: "Caches, the token buckets of [rate limits](#rate-limits), and [key compaction](#key-compaction)",
        protection: "Idle entries are evicted, and streams wait for their turn. `token-limits` bounds how fast one \
                     principal can use them",
    },
    Exception {
        name: "The members of one consumer group, and the producers, transactions, writers, named consumers and lease \
               of one stream",
        protection: "Their limits affect only the clients that may use that consumer group or stream",
    },
];

const STANDARD: Declaration =
    Declaration { name: "", size: "", share_percent: 94, reserve_percent: 3, at_limit: "", remedy: "" };

const QUOTA_EXHAUSTED: &str = "403 `quota_exhausted`";
const NOT_AVAILABLE: &str = "`COORDINATOR_NOT_AVAILABLE`, which clients retry";
const REVOKE: &str = "Revoke the token";
const REVOKE_MEMBERS: &str = "Revoke the token, which removes its members";
