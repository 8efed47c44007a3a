//! Settings of `millrace serve`.
//!
//! Each setting has a flag, an environment variable, a key in the settings file and a default, in that order of
//! precedence. `--print-config` shows each value and its source.

pub mod advertise;
mod args;
mod bounds;
mod check;
mod choices;
mod drives;
mod environment;
mod file;
mod identity;
mod info;
pub mod kafka;
pub mod kafka_listeners;
pub mod listen_address;
mod parse;
pub mod ports;
mod print;
#[cfg(test)]
mod reference;
pub mod schema_registry;
mod secret_files;
mod shared;
mod syntax;
mod unknown_variables;

use std::path::{Path, PathBuf};

use clap::{ArgMatches, Args, FromArgMatches};
use commands::duration::Period;
use commands::retention::Retention;
use commands::size::ByteSize;
use engine::driver::recorded_groups;
use engine::shard::{ErasureDeadline, ShardConfig};
use model::lineage::{SKIPPED_DEFAULT, SKIPPED_MAX};
use model::{FeatureLevel, RetentionPolicy};
use peers::compression::PeerCompression;
use telemetry::log::LogFormat;

use self::advertise::Advertise;
pub use self::args::SettingsArgs;
pub use self::check::{SEGMENTS_MIN, WORKER_BYTES_MIN};
pub use self::choices::{AuthChoice, DriverChoice, StorageClass, TierCompression};
pub use self::drives::DrivePaths;
use self::environment::Environment;
pub use self::file::SettingsFile;
use self::file::{File, read_file};
pub use self::identity::is_loopback_url;
use self::info::SettingInfo;
use self::kafka::{KafkaAdvertise, KafkaBasin};
use self::kafka_listeners::KafkaListeners;
pub use self::print::ResolvedSetting;
use self::schema_registry::SchemaRegistryUrl;
use self::syntax::Syntax;
use self::unknown_variables::CONFIG_VARIABLE;
use crate::auth::certificate::CertificateName;
use crate::auth::network::ProxyRanges;
use crate::auth::root_setting::{RootToken, RootTokenFile};
use crate::origin::{AllowedHosts, AllowedOrigins};
use crate::rate_limit::setting::ScopeLimits;
use crate::settings::listen_address::{ListenAddress, OptionalListen};

/// Declares each setting once, under its help heading, and generates the struct of final values and the table from
/// which the flags, the environment variables and the keys of the settings file are derived.
///
/// The doc comment of a setting is its help text. It must be a single paragraph that stands alone and gives the unit.
/// The attribute `syntax` names a variant of [`Syntax`].
macro_rules! settings {
    ($(
        [$heading:literal]
        $(
            $(#[doc = $doc:literal])+
            $(#[arg($($method:ident = $value:expr),+)])?
            $(#[syntax($variant:ident($argument:literal))])?
            $name:ident: $type:ty = $default:expr, $flag:literal, $env:literal;
        )+
    )+) => {
        /// Every setting with its final value.
        #[derive(Debug, Clone)]
        pub struct Settings {
            $($($(#[doc = $doc])+ pub $name: $type,)+)+
        }

        impl Default for Settings {
            fn default() -> Self {
                Self { $($($name: $default,)+)+ }
            }
        }

        /// Every setting, in the order of the help text.
        static SETTINGS: &[SettingInfo] = &[$($(SettingInfo {
            id: stringify!($name),
            flag: $flag,
            variable: $env,
            heading: $heading,
            doc: concat!($($doc),+),
            // This selects the attribute's value if there is one.
            syntax: [$(Syntax::$variant($argument),)? Syntax::Plain][0],
            customize: |arg| arg$($(.$method($value))+)?,
            field: |settings| &mut settings.$name,
        },)+)+];
    };
}

settings! {
    ["Network"]
    /// Address for client connections: ADDRESS:PORT, NAME:PORT, PORT (on 127.0.0.1) or :PORT (on all IPv4 addresses;
    /// write `[::]:PORT` for IPv6). Port 0 selects a free port, which the server prints at start-up. An address other
    /// than loopback requires TLS or --insecure
    listen: ListenAddress = ListenAddress::loopback(8080), "listen", "MILLRACE_LISTEN";
    /// HOST:PORT at which gRPC clients reach this cluster node directly when it leads their stream, or `off`. The
    /// default is --listen, with the host of the peer address for a wildcard. An unreachable address only costs a hop
    advertise: Advertise = Advertise::default(), "advertise", "MILLRACE_ADVERTISE";
    /// Address of a separate port for health checks and /metrics, in the same forms as --listen. It uses the same TLS
    /// certificate, but requires neither a client certificate nor a PROXY protocol header
    monitoring_listen: OptionalListen = OptionalListen::none(), "monitoring-listen", "MILLRACE_MONITORING_LISTEN";
    /// Address for connections from other nodes, in the same forms as --listen. Enables cluster mode. A new node waits
    /// until it has joined a cluster through --join. A server with data becomes a cluster of one
    peer_listen: OptionalListen = OptionalListen::none(), "peer-listen", "MILLRACE_PEER_LISTEN";
    /// HOST:PORT at which other nodes reach this node. A member keeps its address unless this is set. A new node
    /// defaults to its entry in --join, or else to --peer-listen, with this machine's IP address for a wildcard
    peer_advertise: String = String::new(), "peer-advertise", "MILLRACE_PEER_ADVERTISE";
    /// List of peer addresses through which this node finds its cluster. Any member will do. If three or more are
    /// listed, all are up and none has a cluster, they create one; use the same list on all of them
    #[syntax(List(','))]
    join: String = String::new(), "join", "MILLRACE_JOIN";
    /// File with a shared secret of at least 32 characters, with which a new node and its cluster authenticate each
    /// other. Required with --join, except on loopback without access tokens or client certificates
    join_secret_file: PathBuf = PathBuf::new(), "join-secret-file", "MILLRACE_JOIN_SECRET_FILE";
    /// Number of replicas of each Raft group, 3 or 5, in a cluster that the nodes in --join create. To change it later,
    /// use `millrace cluster set`
    replication_factor: u8 = 3, "replication-factor", "MILLRACE_REPLICATION_FACTOR";
    /// Availability zone of this cluster node. The replicas of each Raft group are spread over as many zones as
    /// possible
    zone: String = String::new(), "zone", "MILLRACE_ZONE";
    /// When to compress messages to other nodes. `auto` compresses only on connections that are too slow. Messages
    /// below 4KiB are never compressed
    peer_compression: PeerCompression = PeerCompression::Auto, "peer-compression", "MILLRACE_PEER_COMPRESSION";
    /// Time without a heartbeat after which a follower may start an election, from 325ms to 5s. Raise it on all nodes
    /// if a round trip between zones takes over 50 ms. A failover takes up to twice this time
    election_timeout: Period = Period::from_millis(325), "election-timeout", "MILLRACE_ELECTION_TIMEOUT";
    /// Time within which an append to a Native stream should be acknowledged, from 1ms to 10s. Slower appends are
    /// counted and logged. A node gives up its leaders if it misses the goal, and takes three times as long as the others
    latency_goal: Period = Period::from_micros(ShardConfig::LATENCY_GOAL_US), "latency-goal", "MILLRACE_LATENCY_GOAL";
    /// Maximum number of client connections per worker, or fewer if the file descriptor limit requires it. Further
    /// connections replace one that lacks a required credential, or else get status 429 and are closed
    connections_max: usize = 16_384, "connections-max", "MILLRACE_CONNECTIONS_MAX";
    /// Maximum number of open append, read and SSE sessions per worker. Further sessions get status 429
    sessions_max: usize = 65_536, "sessions-max", "MILLRACE_SESSIONS_MAX";
    /// Allow connections without TLS on an address other than loopback. Requires a credential, such as a root token, or
    /// --auth required or --auth off
    #[arg(num_args = 0..=1, default_missing_value = "true", require_equals = true)]
    insecure: bool = false, "insecure", "MILLRACE_INSECURE";
    /// Do not send CORS headers
    #[arg(num_args = 0..=1, default_missing_value = "true", require_equals = true)]
    no_cors: bool = false, "no-cors", "MILLRACE_NO_CORS";
    /// List of web origins for CORS, or `*` for any. If access tokens are not required, only these origins and pages on
    /// this machine may use the server. If they are required, only these origins may read responses, and all origins
    /// may if the list is empty
    #[syntax(List(','))]
    cors_origin: AllowedOrigins = AllowedOrigins::default(), "cors-origin", "MILLRACE_CORS_ORIGIN";
    /// List of host names under which clients may address this server if access tokens are not required, or `*` for
    /// any. IP addresses, local names and advertised names always work. The default is the hosts in --cors-origin
    #[syntax(List(','))]
    allowed_hosts: AllowedHosts = AllowedHosts::default(), "allowed-hosts", "MILLRACE_ALLOWED_HOSTS";
    /// List of addresses or CIDR ranges of HTTP proxies whose X-Forwarded-For header names the client, for network
    /// policies. Never list a TCP proxy, because it passes on the header that the client sends
    #[syntax(List(','))]
    trusted_proxies: ProxyRanges = ProxyRanges::default(), "trusted-proxies", "MILLRACE_TRUSTED_PROXIES";
    /// List of addresses or CIDR ranges of TCP proxies that name the client in a PROXY protocol header, for network
    /// policies. Every connection from them to the HTTP or Kafka port must start with that header
    #[syntax(List(','))]
    proxy_protocol_from: ProxyRanges = ProxyRanges::default(), "proxy-protocol-from", "MILLRACE_PROXY_PROTOCOL_FROM";
    /// Serve /metrics without an access token even if tokens are required
    #[arg(num_args = 0..=1, default_missing_value = "true", require_equals = true)]
    metrics_no_auth: bool = false, "metrics-no-auth", "MILLRACE_METRICS_NO_AUTH";
    /// Number of worker threads, which serve client requests, at most 256. `auto` means one per available core (half as
    /// many with the `glommio` driver), as far as memory allows
    #[syntax(ZeroAs("auto"))]
    workers: u16 = 0, "workers", "MILLRACE_WORKERS";
    /// Pin each worker thread and shard thread to one CPU. Use it only if this process has its CPUs to itself
    #[arg(num_args = 0..=1, default_missing_value = "true", require_equals = true)]
    pin_threads: bool = false, "pin-threads", "MILLRACE_PIN_THREADS";
    /// Time for which a worker polls for the next request after an append, such as 50us, or `off`. This lowers latency
    /// and uses more CPU. A worker skips most polls while requests are rare or the CPUs are busy, and all of them under
    /// a CPU quota without a spare core
    #[syntax(ZeroAs("off"))]
    busy_poll: Period = Period::from_micros(200), "busy-poll", "MILLRACE_BUSY_POLL";
    ["Kafka"]
    /// Address for Kafka clients, in the same forms as --listen. Enables the Kafka API. The port uses the same TLS and
    /// access settings as --listen
    kafka_listen: OptionalListen = OptionalListen::none(), "kafka-listen", "MILLRACE_KAFKA_LISTEN";
    /// HOST:PORT at which Kafka clients reach this node. Defaults to --kafka-listen, and is required if that covers all
    /// addresses. Port 0 means the port of --kafka-listen
    kafka_advertise: KafkaAdvertise = KafkaAdvertise::default(), "kafka-advertise", "MILLRACE_KAFKA_ADVERTISE";
    /// List of named Kafka listeners, which a flag or variable separates with semicolons. Each has the form
    /// `name=external,listen=:9094,advertise=HOST:PORT`. The optional keys `tls`, `tls-cert`, `tls-key`,
    /// `tls-client-ca` and `auth` give a listener its own security settings. Use the same names on all nodes.
    /// --kafka-listen is the listener `default`
    #[syntax(List(';'))]
    kafka_listeners: KafkaListeners = KafkaListeners::default(), "kafka-listeners", "MILLRACE_KAFKA_LISTENERS";
    /// Basin that holds the topics of Kafka clients, unless a SASL user name of the form `TOKEN_ID@BASIN` selects
    /// another. Created on first use. Must be the same on all nodes
    kafka_basin: KafkaBasin = KafkaBasin::default(), "kafka-basin", "MILLRACE_KAFKA_BASIN";
    /// URL of a Confluent-compatible schema registry for the topics in --kafka-basin, with which the console decodes
    /// Avro records. It may contain a user name and a password
    schema_registry_url: SchemaRegistryUrl = SchemaRegistryUrl::default(), "schema-registry-url",
        "MILLRACE_SCHEMA_REGISTRY_URL";
    /// Create a missing topic when a Kafka client requests its metadata and allows that, as producers do
    #[arg(num_args = 0..=1, default_missing_value = "true", require_equals = true)]
    kafka_auto_create_topics: bool = true, "kafka-auto-create-topics", "MILLRACE_KAFKA_AUTO_CREATE_TOPICS";
    /// Number of partitions of a new topic, unless the Kafka client gives one
    kafka_default_partitions: u32 = 1, "kafka-default-partitions", "MILLRACE_KAFKA_DEFAULT_PARTITIONS";
    /// Time for which an empty consumer group waits for more members before its first rebalance. Each further member
    /// extends the wait
    kafka_initial_rebalance_delay: Period = Period::from_secs(3), "kafka-initial-rebalance-delay",
        "MILLRACE_KAFKA_INITIAL_REBALANCE_DELAY";
    /// Shortest session timeout that a member of a consumer group may request
    kafka_session_timeout_min: Period = Period::from_secs(6), "kafka-session-timeout-min",
        "MILLRACE_KAFKA_SESSION_TIMEOUT_MIN";
    /// Time without a heartbeat after which a member is removed from its consumer group, if it uses
    /// `group.protocol=consumer`
    kafka_consumer_session_timeout: Period = Period::from_secs(45), "kafka-consumer-session-timeout",
        "MILLRACE_KAFKA_CONSUMER_SESSION_TIMEOUT";
    /// Time between two heartbeats of a member that uses `group.protocol=consumer`. A lower value makes rebalances
    /// faster
    kafka_consumer_heartbeat_interval: Period = Period::from_secs(5), "kafka-consumer-heartbeat-interval",
        "MILLRACE_KAFKA_CONSUMER_HEARTBEAT_INTERVAL";
    /// Time for which the committed offsets of a consumer group without members are kept. `auto` keeps them until
    /// their memory is needed, and for at least 7d. Below feature level 5, it means 7d. Must be the same on all nodes
    #[syntax(ZeroAs("auto"))]
    kafka_offsets_retention: Period = Period::ZERO, "kafka-offsets-retention", "MILLRACE_KAFKA_OFFSETS_RETENTION";
    /// Longest transaction timeout that a Kafka producer may request. Must be the same on all nodes
    kafka_transaction_timeout_max: Period = Period::from_secs(900), "kafka-transaction-timeout-max",
        "MILLRACE_KAFKA_TRANSACTION_TIMEOUT_MAX";
    /// Time for which an unused transactional ID is kept. Must be the same on all nodes
    kafka_transactional_id_retention: Period = Period::from_days(7), "kafka-transactional-id-retention",
        "MILLRACE_KAFKA_TRANSACTIONAL_ID_RETENTION";
    /// Time between two samples of the consumer groups and their lag for /metrics, or `off`
    #[syntax(ZeroAs("off"))]
    kafka_lag_interval: Period = Period::from_secs(10), "kafka-lag-interval", "MILLRACE_KAFKA_LAG_INTERVAL";
    ["Storage"]
    /// Data directory, which holds the node's identity, and all logs that are not on --drives. Created if it does not
    /// exist
    data: PathBuf = PathBuf::from("./millrace-data"), "data", "MILLRACE_DATA";
    /// List of directories for the logs, one on each drive. Label them with `millrace drive add` before the server uses
    /// them
    #[syntax(List(','))]
    drives: DrivePaths = DrivePaths::default(), "drives", "MILLRACE_DRIVES";
    /// On a cluster node, label a blank, mounted drive in place of a lost one, and restart to use it, once the cluster
    /// has removed the lost replicas. For cloud instances whose local drives are erased when they stop
    #[arg(num_args = 0..=1, default_missing_value = "true", require_equals = true)]
    replace_blank_drives: bool = false, "replace-blank-drives", "MILLRACE_REPLACE_BLANK_DRIVES";
    /// Refuse to start if the data directory holds no data, as when its disk was wiped or replaced. Set it after the
    /// first start
    #[arg(num_args = 0..=1, default_missing_value = "true", require_equals = true)]
    require_existing_data: bool = false, "require-existing-data", "MILLRACE_REQUIRE_EXISTING_DATA";
    /// Number of shards, each a single-threaded engine with its own log, at most 256. With --drives, each drive gets at
    /// least one, and the data directory has one more. Only a cluster node can raise the number later. `auto` means the
    /// existing number, or for a new directory one per worker, as far as memory, log space and the Raft groups allow. A
    /// drive that is added to a cluster node then gets as many as it would have on a new node
    #[syntax(ZeroAs("auto"))]
    shards: u16 = 0, "shards", "MILLRACE_SHARDS";
    /// Number of Raft groups over which the streams are spread, at most 4096 and 512 per shard. Fixed when the server
    /// or cluster is created. `auto` means the existing number, or else 120 for a cluster and eight per shard for a
    /// single server
    #[syntax(ZeroAs("auto"))]
    groups: u32 = 0, "raft-groups", "MILLRACE_RAFT_GROUPS";
    /// Runtime for the shards: `inline` (on the worker threads) or `glommio` (one executor per shard, which
    /// requires io_uring). `auto` selects `inline`
    driver: DriverChoice = DriverChoice::Auto, "driver", "MILLRACE_DRIVER";
    /// Maximum disk space for the logs in the data directory, and for those on each drive, in bytes or with a unit such
    /// as 100GiB. When live data fills it, appends are rejected and reads continue. `auto` means half of the most free
    /// space that any start has found, or 90 % on a drive
    #[syntax(ZeroAs("auto"))]
    log_bytes_max: ByteSize = ByteSize(0), "log-bytes-max", "MILLRACE_LOG_BYTES_MAX";
    /// Size of a log segment file, in bytes or with a unit: a multiple of 4KiB, and at least 16MiB. Fixed when the data
    /// directory is created
    segment_bytes: ByteSize = ByteSize(128 << 20), "segment-bytes", "MILLRACE_SEGMENT_BYTES";
    /// Object storage to which older records move, so that the log can evict them: s3://BUCKET/PREFIX,
    /// gs://BUCKET/PREFIX, az://CONTAINER/PREFIX or file:/DIRECTORY. Must be the same on all nodes. Credentials come
    /// from the provider's standard environment variables. The URL parameters `endpoint`, `region` and `env` give a
    /// bucket its own configuration
    tier: String = String::new(), "tier", "MILLRACE_TIER";
    /// List of buckets for the Express storage class: a single URL, or three URLs in different zones. With three, a
    /// record is acknowledged once two buckets have it. Requires --tier
    #[syntax(List(','))]
    tier_express: String = String::new(), "tier-express", "MILLRACE_TIER_EXPRESS";
    /// Default storage class of streams. `native` acknowledges a record once it is on the nodes' disks; `standard` and
    /// `express` acknowledge it once it is in object storage
    storage_class: StorageClass = StorageClass::Native, "storage-class", "MILLRACE_STORAGE_CLASS";
    /// Store a stream as `native` if a request names a storage class that has no buckets, instead of refusing that
    /// request. Such a stream loses its records if the disks are lost. For programs that were written for S2
    #[arg(num_args = 0..=1, default_missing_value = "true", require_equals = true)]
    storage_class_fallback: bool = false, "storage-class-fallback", "MILLRACE_STORAGE_CLASS_FALLBACK";
    /// Time for which new basins and Kafka topics keep their records, such as 30d or `infinite`. If unset, they keep
    /// them for ever, or for 7d below feature level 5. A change affects no existing basin or topic. Must be the same on
    /// all nodes; `cluster status` warns otherwise
    default_retention: Option<Retention> = None, "default-retention", "MILLRACE_DEFAULT_RETENTION";
    /// Time within which the bytes of trimmed, expired and deleted data are erased from the tier and the local disks,
    /// from 3d to 3650d. A shorter time rewrites more data. `auto` means 28d. At feature level 3, it means 3d, and the
    /// local disks are not erased. Use the same value on all nodes
    #[syntax(ZeroAs("auto"))]
    erasure_deadline: Period = Period::ZERO, "erasure-deadline", "MILLRACE_ERASURE_DEADLINE";
    /// Time between the starts of two passes of the scrubber, which verifies the local disks and the journals of
    /// storage classes, repairs what is corrupt, and writes the catalogs in the tier again. At least 1d. With `off`,
    /// only `millrace cluster scrub` starts a pass
    #[syntax(ZeroAs("off"))]
    scrub_interval: Period = Period::from_days(7), "scrub-interval", "MILLRACE_SCRUB_INTERVAL";
    /// Number of shards for each of the Standard and Express storage classes, from 1 to 9. New streams are spread over
    /// the shards, and the shards over the nodes. Each shard writes its own objects. Must be the same on all nodes, and
    /// can be raised but not lowered
    class_shards: u8 = 1, "class-shards", "MILLRACE_CLASS_SHARDS";
    /// Maximum time until a record is uploaded to the tier, from 1s to 30d. If every disk is lost, records newer than
    /// this are lost (the RPO)
    tier_flush: Period = Period::from_secs(60), "tier-flush", "MILLRACE_TIER_FLUSH";
    /// Target size of the records in one tier object, in bytes or with a unit, from 8MiB to 64MiB. Objects are smaller
    /// if a log segment holds less of a Raft group. A stream with at least a quarter of this size in one segment gets
    /// its own objects
    tier_chunk_bytes: ByteSize = ByteSize(32 << 20), "tier-chunk-bytes", "MILLRACE_TIER_CHUNK_BYTES";
    /// Compression for records uploaded to the tier, used only where it saves space. Existing objects stay readable
    /// whatever the setting
    tier_compression: TierCompression = TierCompression::Zstd, "tier-compression", "MILLRACE_TIER_COMPRESSION";
    /// Download and verify the tier's copy of records before a node evicts its own, so that a corrupt object can still
    /// be repaired. Each replica downloads each record once. Turn it off only if downloads cost too much
    #[arg(num_args = 0..=1, default_missing_value = "true", require_equals = true)]
    tier_verify: bool = true, "tier-verify", "MILLRACE_TIER_VERIFY";
    /// Age after which an orphaned tier object, such as one from an interrupted upload, may be deleted. At least 5m
    tier_orphan_age: Period = Period::from_days(1), "tier-orphan-age", "MILLRACE_TIER_ORPHAN_AGE";
    /// JSON file in S2's resource spec format. At every start, the server creates or reconfigures the basins and
    /// streams in it before it serves requests
    init_file: PathBuf = PathBuf::new(), "init-file", "MILLRACE_INIT_FILE";
    /// Location name that the server reports to clients: 1 to 64 letters, digits, colons, periods and hyphens
    location: String = "local".to_owned(), "location", "MILLRACE_LOCATION";
    ["Memory"]
    /// Memory limit from which the defaults of the other settings are derived, in bytes or with a unit such as 16GiB.
    /// `auto` means the cgroup limit or the machine's memory
    #[syntax(ZeroAs("auto"))]
    memory_bytes_max: ByteSize = ByteSize(0), "memory-bytes-max", "MILLRACE_MEMORY_BYTES_MAX";
    /// Memory for the cache of recent records across all shards, in bytes or with a unit. Older records are read from
    /// disk. `auto` means about 1/32 of --memory-bytes-max, up to 4GiB
    #[syntax(ZeroAs("auto"))]
    cache_bytes_max: ByteSize = ByteSize(0), "cache-bytes-max", "MILLRACE_CACHE_BYTES_MAX";
    /// Memory for the index of the newest segments and for cached index blocks of older ones, across all shards, in
    /// bytes or with a unit. `auto` means about 1/64 of --memory-bytes-max, up to 1GiB, or more with several shards
    #[syntax(ZeroAs("auto"))]
    index_bytes_max: ByteSize = ByteSize(0), "index-bytes-max", "MILLRACE_INDEX_BYTES_MAX";
    /// Memory for the cache of records read from the tier, in bytes or with a unit. Used only with --tier
    tier_cache_bytes_max: ByteSize = ByteSize(128 << 20), "tier-cache-bytes-max", "MILLRACE_TIER_CACHE_BYTES_MAX";
    /// Disk space in the data directory, in addition to the log, for caching records that are read from the tier
    /// repeatedly, in bytes or with a unit, or `off`
    #[syntax(ZeroAs("off"))]
    tier_disk_cache_bytes_max: ByteSize = ByteSize(0), "tier-disk-cache-bytes-max",
        "MILLRACE_TIER_DISK_CACHE_BYTES_MAX";
    /// Memory per worker for request bodies and for batches queued for slow readers, in bytes or with a unit, and at
    /// least 32MiB. At the limit, requests get status 429 and readers stop reading ahead. `auto` means 512MiB, or less
    /// if --memory-bytes-max requires it
    #[syntax(ZeroAs("auto"))]
    worker_bytes_max: ByteSize = ByteSize(0), "worker-bytes-max", "MILLRACE_WORKER_BYTES_MAX";
    /// Maximum number of readers per shard that wait at the tail of a stream. Sessions of one worker that wait for the
    /// same records count once. Further readers get status 429
    readers_max: usize = 16_384, "readers-max", "MILLRACE_READERS_MAX";
    /// Maximum number of basins. Creating another one fails with status 403. Existing basins above the limit are kept
    basins_max: usize = 100_000, "basins-max", "MILLRACE_BASINS_MAX";
    /// Maximum number of streams on the node. Creating another one fails with status 403. `auto` means as many as fit
    /// in a quarter of --memory-bytes-max, at 512 bytes each
    #[syntax(ZeroAs("auto"))]
    streams_max: usize = 0, "streams-max", "MILLRACE_STREAMS_MAX";
    /// Time for which a stream remembers the idempotency key of an append, from 1s to 1d. A repeat within that time is
    /// not stored again. Must be the same on all nodes
    idempotency_window: Period = Period::from_secs(300), "idempotency-window", "MILLRACE_IDEMPOTENCY_WINDOW";
    /// Memory for the idempotency keys of all replicas on the node, at 80 bytes each: at least 64KiB. At the limit,
    /// appends with a new key fail with status 429 until older keys expire. `auto` means 1/32 of --memory-bytes-max
    #[syntax(ZeroAs("auto"))]
    idempotency_bytes_max: ByteSize = ByteSize(0), "idempotency-bytes-max", "MILLRACE_IDEMPOTENCY_BYTES_MAX";
    /// Memory for Kafka topics, consumer groups and committed offsets. At the limit, requests that add such state fail.
    /// `auto` means 1/32 of --memory-bytes-max, up to 1 GiB
    #[syntax(ZeroAs("auto"))]
    kafka_state_bytes_max: ByteSize = ByteSize(0), "kafka-state-bytes-max", "MILLRACE_KAFKA_STATE_BYTES_MAX";
    /// Memory for the keys of one stream that is being compacted, at about 28 bytes each. A stream with more new keys
    /// is read several times. A node uses this much for every four shards, and at least twice. `auto` means 1/64 of
    /// --memory-bytes-max, up to 128MiB
    #[syntax(ZeroAs("auto"))]
    compaction_map_bytes_max: ByteSize = ByteSize(0), "compaction-map-bytes-max", "MILLRACE_COMPACTION_MAP_BYTES_MAX";
    ["TLS"]
    /// PEM certificate chain for client connections. With it and --tls-key, the client port accepts only TLS. Reloaded
    /// when the file changes and on SIGHUP
    tls_cert: PathBuf = PathBuf::new(), "tls-cert", "MILLRACE_TLS_CERT";
    /// PEM private key for --tls-cert
    tls_key: PathBuf = PathBuf::new(), "tls-key", "MILLRACE_TLS_KEY";
    /// PEM certificates of the authorities that sign client certificates. If set, every client must present a
    /// certificate (mutual TLS)
    tls_client_ca: PathBuf = PathBuf::new(), "tls-client-ca", "MILLRACE_TLS_CLIENT_CA";
    /// The name in a client certificate that becomes the principal `cert:NAME` of a client without a token. `dns` and
    /// `uri` select the first subject alternative name of that type. With `none`, a certificate grants nothing
    tls_client_principal: CertificateName = CertificateName::None, "tls-client-principal",
        "MILLRACE_TLS_CLIENT_PRINCIPAL";
    /// Enable TLS with a self-signed certificate, which the server generates and stores in the data directory. For
    /// development
    #[arg(num_args = 0..=1, default_missing_value = "true", require_equals = true)]
    tls_self_signed: bool = false, "tls-self-signed", "MILLRACE_TLS_SELF_SIGNED";
    /// PEM certificate chain that this node presents to other nodes instead of its self-signed certificate. Reloaded
    /// when the file changes and on SIGHUP
    peer_cert: PathBuf = PathBuf::new(), "peer-cert", "MILLRACE_PEER_CERT";
    /// PEM private key for --peer-cert
    peer_key: PathBuf = PathBuf::new(), "peer-key", "MILLRACE_PEER_KEY";
    /// PEM certificates of the authorities that sign node certificates. If set, other nodes and `millrace cluster` must
    /// present a certificate (mutual TLS)
    peer_ca: PathBuf = PathBuf::new(), "peer-ca", "MILLRACE_PEER_CA";
    ["Access"]
    /// Authentication mode. `auto` requires access tokens if a root token, JWTs or certificate principals are
    /// configured, or if a port for clients or monitoring is not loopback
    auth: AuthChoice = AuthChoice::Auto, "auth", "MILLRACE_AUTH";
    /// Root access token: 16 to 512 visible ASCII characters. Prefer the environment variable or --root-token-file,
    /// because every user of the machine can see flags
    #[arg(hide_env_values = true)]
    root_token: RootToken = RootToken::none(), "root-token", "MILLRACE_ROOT_TOKEN";
    /// File that contains only the root access token
    root_token_file: RootTokenFile = RootTokenFile::none(), "root-token-file", "MILLRACE_ROOT_TOKEN_FILE";
    /// Destination for a root token that the server generates: a file that does not exist yet, or `-` for stdout. By
    /// default the token is printed if stdout is a terminal, and otherwise written to `root-token` in the data
    /// directory
    root_token_out: PathBuf = PathBuf::new(), "root-token-out", "MILLRACE_ROOT_TOKEN_OUT";
    /// URL of an OpenID Connect provider whose JWTs are accepted, exactly as in their `iss` claim
    oidc_issuer: String = String::new(), "oidc-issuer", "MILLRACE_OIDC_ISSUER";
    /// List of audiences. The --oidc-audience-claim of a JWT from --oidc-issuer must contain one of them
    #[syntax(List(','))]
    oidc_audience: String = String::new(), "oidc-audience", "MILLRACE_OIDC_AUDIENCE";
    /// JWT claim that must contain one of --oidc-audience: a name, such as `client_id`, or a JSON pointer
    oidc_audience_claim: String = "aud".to_owned(), "oidc-audience-claim", "MILLRACE_OIDC_AUDIENCE_CLAIM";
    /// JWT claim whose value becomes the principal `oidc:VALUE`: a name, or a JSON pointer such as /user/id
    oidc_principal_claim: String = "sub".to_owned(), "oidc-principal-claim", "MILLRACE_OIDC_PRINCIPAL_CLAIM";
    /// JWT claim that lists the client's OIDC groups: a name or a JSON pointer. The client also has the grants of the
    /// principal `oidc-group:VALUE` for each
    oidc_groups_claim: String = String::new(), "oidc-groups-claim", "MILLRACE_OIDC_GROUPS_CLAIM";
    /// PEM certificates of the authorities to trust for --oidc-issuer, instead of those of the system
    oidc_ca: PathBuf = PathBuf::new(), "oidc-ca", "MILLRACE_OIDC_CA";
    /// ID of a public client at --oidc-issuer, with which users sign in to the web console
    oidc_console_client_id: String = String::new(), "oidc-console-client-id", "MILLRACE_OIDC_CONSOLE_CLIENT_ID";
    /// Space-separated OAuth scopes that the web console requests from --oidc-issuer
    oidc_console_scope: String = "openid".to_owned(), "oidc-console-scope", "MILLRACE_OIDC_CONSOLE_SCOPE";
    /// TOML file with the public keys and the maximum scopes of applications that sign their own JWTs. Reloaded when
    /// it changes. Must be the same on all nodes
    application_keys: PathBuf = PathBuf::new(), "application-keys", "MILLRACE_APPLICATION_KEYS";
    /// Record the administrative changes, denied requests and failed authentications of this node in the streams of the
    /// basin `millrace-audit`. Set it on every node
    #[arg(num_args = 0..=1, default_missing_value = "true", require_equals = true)]
    audit_log: bool = false, "audit-log", "MILLRACE_AUDIT_LOG";
    /// Time for which the audit log keeps its records: at least 1d, or `infinite`. If unset, it keeps them for 90d, or
    /// for a longer time that was set before. Otherwise, the node that started last decides
    audit_retention: Option<Retention> = None, "audit-retention", "MILLRACE_AUDIT_RETENTION";
    /// Bytes of audit records per second that the changes of one principal may add on this node, in bursts of 256 times
    /// as much. Further changes get status 429. Root has no limit. `off` disables the limit
    #[syntax(ZeroAs("off"))]
    audit_change_rate: ByteSize = ByteSize(16 << 10), "audit-change-rate", "MILLRACE_AUDIT_CHANGE_RATE";
    /// A past time such as 2026-12-30T12:00:00Z. The audit records of all nodes from before it are removed for good, at
    /// startup and when SIGHUP reloads the settings file
    audit_trim_before: String = String::new(), "audit-trim-before", "MILLRACE_AUDIT_TRIM_BEFORE";
    ["Limits"]
    /// Rate limits for each access token or other principal, across all workers: a list of appends-per-second=N,
    /// bytes-per-second=SIZE, burst=DURATION and sessions=N. Requests above a limit get status 429; append sessions are
    /// throttled instead
    #[syntax(List(','))]
    token_limits: ScopeLimits = ScopeLimits::off(), "token-limits", "MILLRACE_TOKEN_LIMITS";
    /// Rate limits for each basin, across all workers: a list of appends-per-second=N, bytes-per-second=SIZE,
    /// burst=DURATION and sessions=N. Requests above a limit get status 429; append sessions are throttled instead
    #[syntax(List(','))]
    basin_limits: ScopeLimits = ScopeLimits::off(), "basin-limits", "MILLRACE_BASIN_LIMITS";
    /// Rate limits for each stream, across all workers: a list of appends-per-second=N, bytes-per-second=SIZE,
    /// burst=DURATION and sessions=N. Requests above a limit get status 429; append sessions are throttled instead
    #[syntax(List(','))]
    stream_limits: ScopeLimits = ScopeLimits::off(), "stream-limits", "MILLRACE_STREAM_LIMITS";
    ["Log"]
    /// Filter for the server log on stderr: a level such as `info` or `debug`, or a list of `tracing` directives such
    /// as `millrace=debug,warn`
    log_filter: String = LOG_FILTER_DEFAULT.to_owned(), "log-filter", "MILLRACE_LOG_FILTER";
    /// Format of the server log: `text`, or `json` for one object per line
    log_format: LogFormat = LogFormat::Text, "log-format", "MILLRACE_LOG_FORMAT";
}

/// The command-line arguments of `millrace serve`.
#[derive(Debug)]
pub struct ServeArgs {
    extra: ActionFlags,
    matches: ArgMatches,
}

/// Flags that are not settings.
#[derive(Debug, Args)]
struct ActionFlags {
    /// TOML settings file. Its keys are the flag names without the leading dashes
    #[arg(long, env = CONFIG_VARIABLE)]
    config: Option<PathBuf>,
    /// Print every setting with its source and effective value, and exit
    #[arg(long)]
    print_config: bool,
    /// With --print-config, print JSON instead of TOML
    #[arg(long, requires = "print_config")]
    json: bool,
    /// Validate the settings and the files that they refer to without changing anything, and exit with status 0 (valid)
    /// or 2 (invalid)
    #[arg(long)]
    check_config: bool,
    /// Start despite a corrupt log by truncating it before the corruption. All later records are lost, and every
    /// stream skips sequence numbers. Applies to one start only, so it has no environment variable or file key
    #[arg(long, hide_short_help = true)]
    accept_data_loss: bool,
    /// With --accept-data-loss, the number of sequence numbers that each stream skips, so that new records do not get
    /// the numbers of lost ones. 0 keeps the numbers dense
    #[arg(long, value_name = "N", default_value_t = SKIPPED_DEFAULT, requires = "accept_data_loss")]
    #[arg(value_parser = clap::value_parser!(u32).range(..=i64::from(SKIPPED_MAX)))]
    skip_seq_nums: u32,
}

impl FromArgMatches for ServeArgs {
    fn from_arg_matches(matches: &ArgMatches) -> Result<Self, clap::Error> {
        Ok(Self { extra: ActionFlags::from_arg_matches(matches)?, matches: matches.clone() })
    }

    fn update_from_arg_matches(&mut self, matches: &ArgMatches) -> Result<(), clap::Error> {
        *self = Self::from_arg_matches(matches)?;
        Ok(())
    }
}

impl Args for ServeArgs {
    fn augment_args(command: clap::Command) -> clap::Command {
        let command = ActionFlags::augment_args(command.args(SETTINGS.iter().map(SettingInfo::arg)));
        command.mut_arg("config", |arg| without_empty_variable(arg, CONFIG_VARIABLE))
    }

    fn augment_args_for_update(command: clap::Command) -> clap::Command {
        Self::augment_args(command)
    }
}

/// Treats an empty environment variable as unset.
fn without_empty_variable(arg: clap::Arg, variable: &str) -> clap::Arg {
    let is_empty = std::env::var_os(variable).is_some_and(|value| value.is_empty());
    if is_empty { arg.env(None::<&'static str>) } else { arg }
}

/// The result of combining the command line, the environment and the settings file.
#[derive(Debug)]
pub struct LoadedSettings {
    /// The final values, once `sizing` has replaced the zeros that stand for `auto`.
    pub settings: Settings,
    /// Number of shards, set by `sizing`. `settings.shards` stays 0 unless the operator has set it.
    pub shards_count: u16,
    /// Each value with its source, for `--print-config`.
    pub resolved: Vec<ResolvedSetting>,
    /// The settings file.
    pub file: Option<SettingsFile>,
    /// Problems that do not prevent a start.
    pub warnings: Vec<String>,
    /// True with `--print-config`.
    pub print_config: bool,
    /// True with `--json`.
    pub(crate) json: bool,
    /// True with `--check-config`.
    pub check_config: bool,
    /// True with `--accept-data-loss`, which truncates a corrupt log before the corruption.
    pub accept_data_loss: bool,
    /// The value of `--skip-seq-nums`.
    pub skip_seq_nums: u32,
}

impl LoadedSettings {
    /// Records the values that the server has chosen, for `--print-config`.
    pub fn record_effective_values(&mut self) {
        for setting in &mut self.resolved {
            setting.effective = effective_value(&self.settings, self.shards_count, setting.name);
        }
    }

    /// Returns the output of `--print-config`.
    #[must_use]
    pub fn printed(&self) -> String {
        if self.json {
            let settings: Vec<_> = self.resolved.iter().map(ResolvedSetting::redacted).collect();
            return format!("{:#}\n", serde_json::json!({ "settings": settings }));
        }
        self.resolved.iter().map(|line| format!("{line}\n")).collect()
    }

    /// Appends the source of a setting to an error message that begins with `<setting> is `.
    #[must_use]
    pub fn with_source(&self, message: String) -> String {
        let matching = self.resolved.iter().find(|setting| message.starts_with(&format!("{} is ", setting.name)));
        match matching {
            Some(setting) => format!("{message} (source: {})", setting.source),
            None => message,
        }
    }
}

impl ServeArgs {
    /// Reads the settings file, if there is one, and combines all sources.
    ///
    /// # Errors
    ///
    /// A message for the operator, if the file cannot be read, or a key, a variable or a value is invalid.
    pub fn load(self) -> anyhow::Result<LoadedSettings> {
        self.load_with(&std::env::vars_os().collect())
    }

    fn load_with(self, environment: &Environment) -> anyhow::Result<LoadedSettings> {
        let mut warnings = unknown_variables::check(environment)?;
        let file = match &self.extra.config {
            Some(path) => read_file(path)?,
            None => File::default(),
        };
        let File { mut settings, texts } = file;
        let mut resolved = Vec::new();
        for info in SETTINGS {
            resolved.push(info.resolve(&mut settings, &self.matches, environment, texts.contains_key(info.flag))?);
        }
        settings.root_token.read(&settings.root_token_file)?;
        let ActionFlags { config, print_config, json, check_config, accept_data_loss, skip_seq_nums } = self.extra;
        let will_serve = !print_config && !check_config;
        settings.advertise.default_to_name_of(&settings.listen);
        settings.listen.resolve("listen", will_serve)?;
        settings.monitoring_listen.resolve("monitoring-listen", will_serve)?;
        settings.resolve_kafka_listeners(will_serve)?;
        if !will_serve {
            // A server waits for this name later, when it already responds to health checks.
            settings.peer_listen.resolve("peer-listen", false)?;
        }
        let controls_log_filter =
            resolved.iter().any(|setting| setting.name == "log-filter" && setting.source.is_file_or_default());
        let file = config.map(|path| SettingsFile { path, texts, controls_log_filter });
        warnings.extend(collect_warnings(&settings, file.as_ref()));
        Ok(LoadedSettings {
            settings,
            shards_count: 0,
            resolved,
            file,
            warnings,
            print_config,
            json,
            check_config,
            accept_data_loss,
            skip_seq_nums,
        })
    }
}

impl Settings {
    /// Returns the available storage classes, with the default class first.
    #[must_use]
    pub fn storage_classes(&self) -> Vec<&'static str> {
        let mut classes = vec![(StorageClass::Native, "native")];
        classes.extend((!self.tier.is_empty()).then_some((StorageClass::Standard, "standard")));
        classes.extend((!self.tier_express.is_empty()).then_some((StorageClass::Express, "express")));
        classes.sort_by_key(|(class, _)| *class != self.storage_class);
        classes.into_iter().map(|(_, name)| name).collect()
    }

    /// Returns the chunk size and compression for tier uploads.
    #[must_use]
    pub fn tier_packing(&self) -> tiering::ChunkOptions {
        let compression = match self.tier_compression {
            TierCompression::Zstd => tiering::Compression::Zstd,
            TierCompression::None => tiering::Compression::None,
        };
        tiering::ChunkOptions {
            chunk_bytes: usize::try_from(self.tier_chunk_bytes.0).unwrap_or(usize::MAX),
            compression,
        }
    }

    /// Returns whether the data directory holds only group 0, or will because it is new and has drives.
    #[must_use]
    pub fn is_data_metadata_only(&self) -> bool {
        recorded_groups(&self.data).map_or(!self.drives.0.is_empty(), |groups| groups.is_data_metadata_only)
    }

    /// Returns how many of the node's `shards_count` shards hold data groups.
    #[must_use]
    pub fn data_shards_count(&self, shards_count: u16) -> u16 {
        shards_count.saturating_sub(self.is_data_metadata_only().into()).max(1)
    }

    /// Returns the retention of the basins and topics that a deployment at `level` creates.
    #[must_use]
    pub fn default_retention_at(&self, level: FeatureLevel) -> RetentionPolicy {
        self.default_retention.map_or(RetentionPolicy::default_at(level), |retention| retention.0)
    }

    /// Returns the addresses in `--join`.
    #[must_use]
    pub fn join_addresses(&self) -> Vec<String> {
        self.join.split_terminator(',').map(|address| address.trim().to_owned()).collect()
    }

    /// Returns whether requests need an access token.
    #[must_use]
    pub fn requires_tokens(&self) -> bool {
        match self.auth {
            AuthChoice::Required => true,
            AuthChoice::Off => false,
            AuthChoice::Auto => self.has_credentials() || self.is_exposed(),
        }
    }

    /// Returns whether a root token, JWTs or certificate principals are configured.
    fn has_credentials(&self) -> bool {
        self.root_token.is_some() || self.has_external_identities()
    }

    /// Returns whether clients need an access token or a certificate.
    #[must_use]
    pub fn authenticates_clients(&self) -> bool {
        self.requires_tokens() || self.has_client_ca()
    }

    /// Returns whether `/metrics` is served without an access token.
    #[must_use]
    pub fn serves_metrics_without_auth(&self) -> bool {
        self.metrics_no_auth || !self.requires_tokens()
    }
}

/// The default log filter.
const LOG_FILTER_DEFAULT: &str = "info";

/// Returns the effective value of a setting that the server may choose itself.
fn effective_value(settings: &Settings, shards_count: u16, name: &str) -> Option<String> {
    match name {
        "workers" => Some(settings.workers.to_string()),
        "cache-bytes-max" => Some(settings.cache_bytes_max.to_string()),
        "index-bytes-max" => Some(settings.index_bytes_max.to_string()),
        "streams-max" => Some(settings.streams_max.to_string()),
        "idempotency-bytes-max" => Some(settings.idempotency_bytes_max.to_string()),
        "kafka-state-bytes-max" => Some(settings.kafka_state_bytes_max.to_string()),
        "compaction-map-bytes-max" => Some(settings.compaction_map_bytes_max.to_string()),
        "memory-bytes-max" => Some(settings.memory_bytes_max.to_string()),
        "worker-bytes-max" => Some(settings.worker_bytes_max.to_string()),
        "shards" if settings.shards == 0 => Some(settings.data_shards_count(shards_count).to_string()),
        "auth" => Some(if settings.requires_tokens() { "required" } else { "off" }.to_owned()),
        "metrics-no-auth" => Some(settings.serves_metrics_without_auth().to_string()),
        _ => None,
    }
}

/// Returns the shard count of a data directory on which a server has started.
pub fn recorded_shards_count(data: &Path) -> Option<u16> {
    recorded_groups(data).map(|groups| groups.shards_count)
}

fn collect_warnings(settings: &Settings, file: Option<&SettingsFile>) -> Vec<String> {
    let secrets = [
        ("tls-key", Some(settings.tls_key.as_path())),
        ("peer-key", Some(settings.peer_key.as_path())),
        ("root-token-file", settings.root_token_file.get()),
        ("the settings file", file.filter(|file| file.has_key("root-token")).map(|file| file.path())),
    ];
    let listeners = settings.all_kafka_listeners();
    let listener_keys = listeners.iter().map(|listener| ("tls-key", listener.tls_key.as_deref()));
    let present = secrets.into_iter().chain(listener_keys).filter_map(|(setting, path)| Some((setting, path?)));
    let mut warnings: Vec<_> =
        present.filter_map(|(setting, path)| secret_files::readable_by_others(setting, path)).collect();
    // Only an explicit deadline makes such settings an error.
    if settings.erasure_deadline == Period::ZERO
        && let Err(conflict) = settings.check_erasure_within(Period::from_days(ErasureDeadline::DAYS_DEFAULT))
    {
        warnings.push(conflict.to_string());
    }
    warnings
}

#[cfg(test)]
mod syntax_tests;
#[cfg(test)]
mod tests;
