//! The values of the `route` label. A worker counts its HTTP and gRPC requests in one row per value.

/// Route labels in the metrics, indexed by metrics row. The records route has one label per method and kind, and
/// unknown paths have one too.
pub const ROUTE_NAMES: [&str; 32] = [
    "health",
    "metrics",
    "basins",
    "basin",
    "streams",
    "stream",
    "append",
    "read",
    "tail",
    "access_tokens",
    "access_token",
    "usage",
    "locations",
    "default_location",
    "append_session",
    "read_session",
    "unknown",
    "lease",
    "openapi",
    "grpc_other",
    "about",
    "livez",
    "readyz",
    "caughtupz",
    "admin",
    "network_policies",
    "backup",
    "restore",
    "consumers",
    "commit",
    "subscription",
    "append_many",
];

/// Metrics row of unary appends, and of the appends within a multiplexed one.
pub const APPEND_ROW: usize = 6;
/// Metrics row of unary reads.
pub const READ_ROW: usize = 7;
/// Metrics row of the requests for a tail, including Locate.
pub const TAIL_ROW: usize = 8;
/// Metrics row of append sessions.
pub const APPEND_SESSION_ROW: usize = 14;
/// Metrics row of read and SSE sessions.
pub const READ_SESSION_ROW: usize = 15;
/// Metrics row of gRPC calls outside the API: health, reflection and unknown methods.
pub const GRPC_OTHER_ROW: usize = 19;
/// Metrics row of the requests that manage consumers.
pub const CONSUMERS_ROW: usize = 28;
/// Metrics row of a consumer's commits.
pub const COMMIT_ROW: usize = 29;
/// Metrics row of subscription sessions.
pub const SUBSCRIPTION_ROW: usize = 30;
/// Metrics row of multiplexed appends. Each of their entries also counts in the row of its operation.
pub const APPEND_MANY_ROW: usize = 31;
/// Metrics row of unknown paths.
pub const UNKNOWN_ROW: usize = 16;
