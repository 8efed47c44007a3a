//! The name, type, labels and help text of every metric, except for those in `shard_catalog`.
//!
//! The metrics reference in `docs/` is generated from both catalogs.

use prometheus_client::metrics::MetricType;

/// The description of a metric with `N` labels.
#[derive(Debug)]
pub struct Metric<const N: usize> {
    /// The name in queries. That of a counter ends in `_total`.
    pub(super) name: &'static str,
    pub(super) kind: MetricType,
    pub(super) labels: [&'static str; N],
    pub(super) help: &'static str,
}

/// Declares a constant for each metric, under its heading and introduction in the metrics reference.
macro_rules! catalog {
    ($(
        [$heading:literal, $introduction:literal]
        $($constant:ident: $kind:ident $name:literal [$($label:literal),*] $help:literal;)+
    )+) => {
        $($(
            #[doc = $help]
            pub const $constant: Metric<{ <[&str]>::len(&[$($label),*]) }> =
                Metric { name: $name, kind: MetricType::$kind, labels: [$($label),*], help: $help };
        )+)+

        /// Returns the heading, the introduction and the metrics of each section.
        #[cfg(test)]
        pub(super) fn sections() -> Vec<(&'static str, &'static str, Vec<super::reference::MetricRow>)> {
            vec![$(($heading, $introduction, vec![$((&$constant).into()),+])),+]
        }
    };
}

catalog! {
    ["Server", "Every node has these metrics."]
    BUILD_INFO: Gauge "millrace_build_info" ["version", "commit"]
        "Always 1. The labels give the version and commit of the running binary.";
    FEATURE_LEVEL: Gauge "millrace_feature_level" []
        "Feature level whose formats this node writes. `millrace cluster finalize` raises it.";
    FEATURE_LEVEL_MAX: Gauge "millrace_feature_level_max" []
        "Highest feature level that the running binary supports.";
    ROLLBACK_POSSIBLE: Gauge "millrace_rollback_possible" []
        "1 while this node can return to the version of its feature level, because no finalization has begun, else 0.";
    READY: Gauge "millrace_ready" []
        "1 while requests for Native streams succeed through this node, else 0.";
    LATENCY_GOAL_SECONDS: Gauge "millrace_latency_goal_seconds" []
        "The setting `latency-goal`, in seconds.";
    NODE_SLOW: Gauge "millrace_node_slow" ["cause"]
        "1 for the cause by which this node is much slower than the other voters, so that it gives up its leaders.";
    STREAMS_USED: Gauge "millrace_streams_used" []
        "Streams that count towards `streams-max` on this node. Four reserved positions of consumers count as one.";
    STREAMS_MAX: Gauge "millrace_streams_max" []
        "The setting `streams-max`: the number of streams at which this node refuses new ones.";
    RECOVERY_SECONDS: Gauge "millrace_recovery_seconds" []
        "Time that the last start-up took to recover the logs of all shards, in seconds.";
    LAST_BACKUP_TIMESTAMP_SECONDS: Gauge "millrace_last_backup_timestamp_seconds" []
        "Start of the latest complete backup, in Unix seconds. 0 if `millrace backup` has never reported one.";
    RECORDS_WITHOUT_COPY: Gauge "millrace_records_without_copy" ["basin", "stream", "records"]
        "Corrupt records of which this node has found no intact copy, for the first ten ranges.";
    PANICS_TOTAL: Counter "millrace_panics_total" []
        "Panics caught in a worker, each of which closed one connection. Should be 0.";
    LOG_LINES_DROPPED_TOTAL: Counter "millrace_log_lines_dropped_total" []
        "Server log lines dropped because a message repeated too often, or stderr was blocked or not writable.";
    SKIPPED_DELETIONS_TOTAL: Counter "millrace_skipped_deletions_total" []
        "Deletions of files or objects that were skipped because a safety check failed. Should be 0.";
    AUDIT_RECORDS_LOST_TOTAL: Counter "millrace_audit_records_lost_total" []
        "Audit records dropped because too many were waiting for the audit log to be writable. Should be 0.";

    ["Process", "A metric is absent if the kernel does not provide its value."]
    PROCESS_CPU_SECONDS_TOTAL: Counter "process_cpu_seconds_total" []
        "Total user and system CPU time, in seconds.";
    PROCESS_RESIDENT_MEMORY_BYTES: Gauge "process_resident_memory_bytes" []
        "Resident memory size, in bytes.";
    PROCESS_VIRTUAL_MEMORY_BYTES: Gauge "process_virtual_memory_bytes" []
        "Virtual memory size, in bytes.";
    PROCESS_OPEN_FDS: Gauge "process_open_fds" []
        "Number of open file descriptors.";
    PROCESS_MAX_FDS: Gauge "process_max_fds" []
        "Maximum number of open file descriptors.";
    PROCESS_START_TIME_SECONDS: Gauge "process_start_time_seconds" []
        "Start time of the process, in seconds since the Unix epoch.";

    ["Requests", "Values are sums over all workers. A series by route, status or limit appears with its first event."]
    REQUESTS_TOTAL: Counter "millrace_requests_total" ["route", "status"]
        "HTTP requests completed, by route and response status (0 stands for any other status).";
    REQUEST_SECONDS: Histogram "millrace_request_seconds" ["route"]
        "Time from the request headers to the start of the response in seconds, by route. A read includes its wait \
         for records. A session counts until it is open.";
    APPEND_SECONDS: Histogram "millrace_append_seconds" ["stage"]
        "Append latency in seconds, by stage. The leader records queue (from the worker to the shard), commit_wait \
         (for the previous write), device (its own disk) and quorum (the further wait for other replicas). The node of \
         the client records forward (to another leader and back) or reply (back to the worker), and total. Only \
         total includes Standard and Express streams.";
    TIMELY_APPENDS_TOTAL: Counter "millrace_timely_appends_total" []
        "Appends to Native streams that were acknowledged within `latency-goal`. A forwarded append also counts on \
         its leader, if that has met the goal.";
    SLOW_APPENDS_TOTAL: Counter "millrace_slow_appends_total" ["stage"]
        "Appends to Native streams that missed `latency-goal`, by their longest stage. A forwarded append counts on \
         its leader if that has missed the goal by itself.";
    EPOCH_MISMATCHES_TOTAL: Counter "millrace_epoch_mismatches_total" []
        "Appends over HTTP or gRPC that failed with `epoch_mismatch`, because their epoch was too low or absent.";
    REQUESTS_OPEN: Gauge "millrace_requests_open" []
        "Requests whose response is not complete.";
    SESSIONS: Gauge "millrace_sessions" []
        "Open append, read and SSE sessions.";
    RATE_LIMITED_TOTAL: Counter "millrace_rate_limited_total" ["scope", "kind"]
        "Appends and sessions rejected by a token, basin, stream or holder limit, by scope and kind.";
    RATE_LIMIT_WAITS_TOTAL: Counter "millrace_rate_limit_waits_total" ["scope", "kind"]
        "Append session batches delayed by a token, basin, stream or holder limit, by scope and kind.";
    WORKER_BUFFERED_BYTES: Gauge "millrace_worker_buffered_bytes" ["category"]
        "Memory that the workers use to buffer client data, in bytes, by category.";
    WORKER_POLL_SECONDS: Histogram "millrace_worker_poll_seconds" []
        "CPU time for which a task ran before it yielded to the other tasks of its worker, in seconds. It may include \
         up to 5 ms in which the thread waited for a CPU or for a log write.";
    WORKER_SCHEDULING_DELAY_SECONDS: Histogram "millrace_worker_scheduling_delay_seconds" ["worker"]
        "Time by which a timer of each worker fired late, in seconds, including up to 1 ms of rounding. A request \
         waits as long before its first stage. It is sampled about ten times a second while the worker has appends.";

    ["Client connections", "Values are sums over all workers."]
    CONNECTIONS: Gauge "millrace_connections" []
        "Open client connections.";
    CONNECTIONS_TOTAL: Counter "millrace_connections_accepted_total" []
        "Client connections accepted since start-up.";
    CONNECTIONS_REJECTED_TOTAL: Counter "millrace_connections_rejected_total" []
        "Client connections rejected, or closed before authentication, because the worker had reached connections-max.";
    WORKER_HINTS_TOTAL: Counter "millrace_worker_hints_total" []
        "Acknowledgements that advised a gRPC client to connect to the worker of its stream's shard.";
    CONNECTIONS_STALLED_TOTAL: Counter "millrace_connections_stalled_total" []
        "Client connections closed because the client neither sent nor read data for too long.";
    CONNECTIONS_FLOODING_TOTAL: Counter "millrace_connections_flooding_total" []
        "Client connections closed for sending a flood of HTTP/2 control frames.";
    CONNECTIONS_EVICTED_TOTAL: Counter "millrace_connections_evicted_total" []
        "Idle client connections evicted because they held the most memory while the memory budget was full.";
    ACCEPT_FAILURES_TOTAL: Counter "millrace_accept_failures_total" []
        "Failed attempts to accept a connection, such as for lack of file descriptors.";

    ["Kafka requests", "Values are sums over all workers. A series by API or error appears with its first event."]
    KAFKA_CONNECTIONS: Gauge "millrace_kafka_connections" []
        "Open Kafka connections. The metrics of client connections include them.";
    KAFKA_REQUESTS_TOTAL: Counter "millrace_kafka_requests_total" ["api"]
        "Kafka requests completed, by API.";
    KAFKA_REQUEST_SECONDS: Histogram "millrace_kafka_request_seconds" ["api"]
        "Time from the last byte of a Kafka request until its response is ready, in seconds, by API. Fetch, \
         JoinGroup and SyncGroup include their waits.";
    KAFKA_LONGEST_POLL_CPU_SECONDS: Gauge "millrace_kafka_longest_poll_cpu_seconds" []
        "Longest CPU time for which a Kafka connection has held its worker since start-up, in seconds. This is the \
         maximum over all workers.";
    KAFKA_ERRORS_TOTAL: Counter "millrace_kafka_errors_total" ["api", "error"]
        "Error codes in Kafka responses, by API and error. A response may have one for each partition.";
    KAFKA_INVALID_REQUESTS_TOTAL: Counter "millrace_kafka_invalid_requests_total" []
        "Kafka connections closed because a request was malformed, too large or not supported.";
    KAFKA_AUTHENTICATION_FAILURES_TOTAL: Counter "millrace_kafka_authentication_failures_total" []
        "Kafka connections closed because SASL authentication failed or was omitted.";
    KAFKA_TRANSACTION_TIMEOUTS_TOTAL: Counter "millrace_kafka_transaction_timeouts_total" []
        "Kafka transactions that the coordinators on this node aborted because they exceeded their timeout.";

    ["Named consumers", "Only the leader of the metadata Raft group has these series. It samples them every 10 \
                         seconds."]
    CONSUMER_STREAMS_BEHIND: Gauge "millrace_consumer_streams_behind" ["basin", "consumer"]
        "Streams that have records which a named consumer has not committed.";
    CONSUMER_FAILING_STREAMS: Gauge "millrace_consumer_failing_streams" ["basin", "consumer"]
        "Streams whose delivery to a named consumer has failed, and has not succeeded since.";
    CONSUMER_RECORDS_BEHIND: Gauge "millrace_consumer_records_behind" ["basin", "consumer"]
        "Sequence numbers between the committed positions of a named consumer and the tails, summed over its streams.";
    CONSUMER_OLDEST_AGE_SECONDS: Gauge "millrace_consumer_oldest_age_seconds" ["basin", "consumer"]
        "Age of the oldest record that a named consumer has not committed, or 0. It can be too high, but not too low.";
    CONSUMER_MEMBERS: Gauge "millrace_consumer_members" ["basin", "consumer"]
        "Members that share the streams of a named consumer.";
    CONSUMER_DELETED_RECORDS_TOTAL: Counter "millrace_consumer_deleted_records_total" ["basin", "consumer"]
        "Records that a named consumer had not committed when their stream was deleted, also by `delete_on_empty`.";
    CONSUMER_TRIMMED_RECORDS_TOTAL: Counter "millrace_consumer_trimmed_records_total" ["basin", "consumer"]
        "Records that were trimmed or expired before a member of a named consumer had received them.";
    CONSUMER_LAG_PARTIAL: Gauge "millrace_consumer_lag_partial" ["basin", "consumer"]
        "1 if a named consumer's other metrics omit streams that are unavailable or not yet counted. Otherwise 0.";

    ["Kafka consumer groups", "A node samples the consumer groups that it coordinates, every \
                               `--kafka-lag-interval`."]
    KAFKA_CONSUMER_GROUPS: Gauge "millrace_kafka_consumer_groups" ["state"]
        "Consumer groups that this node coordinates, by state.";
    KAFKA_CONSUMER_GROUPS_OMITTED: Gauge "millrace_kafka_consumer_groups_omitted" []
        "Consumer groups without series of their own, because they exceed the limits of a sample or because the end \
         of a partition is unavailable.";
    KAFKA_CONSUMER_GROUP_MEMBERS: Gauge "millrace_kafka_consumer_group_members" ["basin", "consumer_group"]
        "Members of a consumer group.";
    KAFKA_CONSUMER_LAG: Gauge "millrace_kafka_consumer_lag" ["basin", "consumer_group", "topic"]
        "End offset minus committed offset, summed over the partitions of a topic for which a consumer group has an \
         offset. The last stable offset is used as the end offset, unless the consumer group has committed beyond it.";
    KAFKA_CONSUMER_PARTITION_LAG_MAX: Gauge "millrace_kafka_consumer_partition_lag_max"
        ["basin", "consumer_group", "topic"]
        "Largest lag of a consumer group in any one partition of a topic, in offsets.";

    ["Certificates", "These metrics exist only with TLS for clients, or with `--peer-cert`."]
    CERTIFICATE_START_TIMESTAMP_SECONDS: Gauge "millrace_certificate_start_timestamp_seconds" ["setting"]
        "Start of the active certificate's validity, in Unix seconds.";
    CERTIFICATE_EXPIRY_TIMESTAMP_SECONDS: Gauge "millrace_certificate_expiry_timestamp_seconds" ["setting"]
        "End of the active certificate's validity, in Unix seconds.";
    CERTIFICATE_RELOAD_FAILED: Gauge "millrace_certificate_reload_failed" ["setting"]
        "1 while the certificate files on disk cannot be loaded, else 0.";

    ["Drives", "The data directory counts as a drive. One that is not online has only the first two metrics."]
    DRIVE_STATE: Gauge "millrace_drive_state" ["drive", "state"]
        "1 for the current state of the drive, and 0 for the other states.";
    SHARD_DRIVE_INFO: Gauge "millrace_shard_drive_info" ["shard", "drive"]
        "Always 1. The labels give the drive that holds each shard.";
    DRIVE_LOG_BYTES_USED: Gauge "millrace_drive_log_bytes_used" ["drive"]
        "Log space on the drive that is in use, or that the file system cannot provide, in bytes.";
    DRIVE_LOG_BYTES_MAX: Gauge "millrace_drive_log_bytes_max" ["drive"]
        "Log space that the shards of the drive may use together, in bytes.";
    DRIVE_TIER_PENDING_UPLOAD_BYTES: Gauge "millrace_drive_tier_pending_upload_bytes" ["drive"]
        "Size of the segments on the drive that are not completely in the tier, in bytes.";
    DRIVE_STALLED: Gauge "millrace_drive_stalled" ["drive"]
        "1 if a write to a log on the drive has recently been pending for 2 s, else 0.";
    DRIVE_SYNCS_TOTAL: Counter "millrace_drive_syncs_total" ["drive"]
        "Synced writes to the logs on the drive.";
    DRIVE_SYNC_SECONDS_TOTAL: Counter "millrace_drive_sync_seconds_total" ["drive"]
        "Duration of the synced writes to the logs on the drive, in seconds. Divide its rate by that of \
         millrace_drive_syncs_total for the mean sync latency.";

    ["Object storage", "These metrics are 0 without a tier."]
    TIER_WRITES_TOTAL: Counter "millrace_tier_writes_total" []
        "Object storage requests that create or list objects.";
    TIER_READS_TOTAL: Counter "millrace_tier_reads_total" []
        "Object storage requests that read objects.";
    TIER_FAILURES_TOTAL: Counter "millrace_tier_failures_total" ["operation"]
        "Object storage requests that failed after retries or could not be sent, by operation.";
    TIER_DISK_CACHE_HITS_TOTAL: Counter "millrace_tier_disk_cache_hits_total" []
        "Tier reads served from the local disk cache instead of object storage.";
    HALTED: Gauge "millrace_halted" []
        "1 if this node rejects all writes, because another deployment has taken over its tier, or because the tier \
         has a history that its log lacks. Otherwise 0.";
    CLASS_SHARDS_UNAVAILABLE: Gauge "millrace_class_shards_unavailable" []
        "Shards of the Standard and Express storage classes that this node owns but cannot open.";

    ["Replication", "Only cluster members have these metrics, except for `millrace_groups_non_voting`."]
    REPLICATION_SECONDS: Histogram "millrace_replication_seconds" ["stage"]
        "Replication latency on the leader in seconds, by stage: local_sync (until an entry is durable on the \
         leader's disk), quorum (until it is durable on a quorum), read_index (until a quorum has confirmed \
         leadership for a read).";
    PEER_ACKNOWLEDGEMENT_SECONDS: Histogram "millrace_peer_acknowledgement_seconds" ["node"]
        "Time from sending a Raft entry until each follower has acknowledged it, in seconds. It includes the round \
         trip and the follower's sync.";
    GROUP_TERM: Gauge "millrace_group_term" ["group"]
        "Current Raft term of each Raft group that this node leads.";
    GROUP_LAG_ENTRIES: Gauge "millrace_group_lag_entries" ["group"]
        "Lag of the slowest reachable replica in each Raft group that this node leads, in entries.";
    GROUP_LAG_SECONDS: Gauge "millrace_group_lag_seconds" ["group"]
        "Lower bound on the age of the oldest entry that a reachable replica is missing, in seconds, for each Raft \
         group that this node leads.";
    GROUP_IN_SYNC_REPLICAS: Gauge "millrace_group_in_sync_replicas" ["group"]
        "Replicas that are reachable and at most 2 s behind, for each Raft group that this node leads.";
    GROUPS_NON_VOTING: Gauge "millrace_groups_non_voting" []
        "Raft groups in which this node cannot vote until it has caught up.";
    SNAPSHOTS_INSTALLING: Gauge "millrace_snapshots_installing" []
        "Raft groups for which this node is currently installing a snapshot.";

    ["Placement", "Only cluster members have these metrics. Those that begin with `millrace_cluster` describe the \
        whole cluster, and exist only on the node where `millrace_controller_active` is 1."]
    REPLICAS: Gauge "millrace_replicas" ["phase"]
        "Replicas on this node, including that of Raft group 0, by phase.";
    CONTROLLER_ACTIVE: Gauge "millrace_controller_active" []
        "1 while this node leads Raft group 0 and runs the controller, else 0.";
    CLUSTER_NODES: Gauge "millrace_cluster_nodes" ["zone", "state"]
        "Nodes of the cluster, by zone and state. A node is down after 10 s without a heartbeat.";
    CLUSTER_REPLICATION_FACTOR: Gauge "millrace_cluster_replication_factor" []
        "Replicas that each Raft group with streams should have, given enough nodes.";
    CLUSTER_GROUPS: Gauge "millrace_cluster_groups" []
        "Raft groups of the cluster, including Raft group 0.";
    CLUSTER_GROUPS_UNDER_REPLICATED: Gauge "millrace_cluster_groups_under_replicated" []
        "Raft groups that have fewer in-sync replicas than they should have.";
    CLUSTER_GROUPS_WITHOUT_QUORUM: Gauge "millrace_cluster_groups_without_quorum" []
        "Raft groups that have too few working voters to elect a leader. Their streams are unavailable.";
    CLUSTER_GROUPS_ZONE_VIOLATIONS: Gauge "millrace_cluster_groups_zone_violations" []
        "Raft groups whose replicas could be spread over more zones.";
    CLUSTER_MOVES: Gauge "millrace_cluster_moves" ["reason"]
        "Raft groups whose replicas are moving, by reason.";
    CLUSTER_MOVES_QUEUED: Gauge "millrace_cluster_moves_queued" []
        "Raft groups that need a move which has not started. Moves for balance are never queued.";
    CLUSTER_MOVES_BLOCKED: Gauge "millrace_cluster_moves_blocked" []
        "Raft groups that need a move, but for which no node can take a replica.";
    CLUSTER_MOVE_REMAINING_BYTES: Gauge "millrace_cluster_move_remaining_bytes" []
        "Estimate of the data that the moves in progress have yet to copy, in bytes.";
    CLUSTER_MOVE_OLDEST_SECONDS: Gauge "millrace_cluster_move_oldest_seconds" []
        "Age of the oldest move in progress in seconds, or 0.";
    CLUSTER_REPAIRS_SUSPENDED: Gauge "millrace_cluster_repairs_suspended" []
        "1 while the controller rebuilds no replicas because a zone or a third of the nodes is down, else 0.";
    CLUSTER_BALANCING_PAUSED: Gauge "millrace_cluster_balancing_paused" []
        "1 while an operator has paused balancing, else 0.";

    ["Peers", "Only cluster members have these metrics."]
    PEER_CONNECTED: Gauge "millrace_peer_connected" ["node"]
        "0 after a connection from this node to the peer has failed, until it is restored. Else 1.";
    PEER_ROUND_TRIP_SECONDS: Gauge "millrace_peer_round_trip_seconds" ["node"]
        "Round-trip time of the latest handshake with the peer, in seconds.";
    PEER_CLOCK_OFFSET_SECONDS: Gauge "millrace_peer_clock_offset_seconds" ["node"]
        "Offset of the peer's system clock from this node's, in seconds. Positive if the peer is ahead.";
    PEER_SENT_MESSAGES_TOTAL: Counter "millrace_peer_sent_messages_total" ["node"]
        "Messages sent to the peer.";
    PEER_SENT_BYTES_TOTAL: Counter "millrace_peer_sent_bytes_total" ["node"]
        "Size of the messages sent to the peer, after compression and delta encoding, in bytes.";
    PEER_UNCOMPRESSED_BYTES_TOTAL: Counter "millrace_peer_uncompressed_bytes_total" ["node"]
        "Size of the messages sent to the peer, before compression and delta encoding, in bytes.";

    ["Longest shard steps", "Class shards do not have these metrics."]
    SHARD_LONGEST_STEP_WORK: Gauge "millrace_shard_longest_step_work" ["shard", "kind"]
        "Work of the shard's longest step since start-up, in units of about 100 ns, by kind of step.";
    SHARD_LONGEST_STEP_CPU_SECONDS: Gauge "millrace_shard_longest_step_cpu_seconds" ["shard", "kind"]
        "CPU time of the shard's longest measured step since start-up, in seconds, by kind of step.";
}
