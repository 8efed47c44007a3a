//! Settings of `millrace serve`. Each has a flag, an environment variable and a key in the file, in this order of
//! precedence, and a default below them. `--print-config` shows each value and where it came from.

mod check;
mod file;
mod shown;
mod warnings;
mod written;

use std::ffi::OsString;
use std::path::{Path, PathBuf};

use clap::parser::ValueSource;
use clap::{ArgMatches, Args, FromArgMatches, ValueEnum};
use serde::Deserialize;

pub(crate) use self::check::FRONT_BYTES_MIN;
pub(crate) use self::file::SettingsFile;
use self::file::read_file;
pub(crate) use self::shown::Shown;
use self::shown::{Source, ToStringShown, UNSET};
use self::written::Written;
use crate::access::root_setting::{RootToken, RootTokenFile};
use crate::admission::setting::NameLimits;
use crate::http::origin::Origins;
use crate::listen_address::{ListenAddress, PeerListen};
use crate::log::LogFormat;
use crate::peers::compression::PeerCompression;
use crate::size::ByteSize;

/// Declares every setting once, under the heading of the help that it stands below: the struct of final values, the flags and
/// variables, and the keys of the file.
macro_rules! settings {
    ($([$heading:literal] $($(#[doc = $doc:literal])+ $(#[arg($($arg:tt)*)])* $name:ident: $type:ty = $default:expr, $flag:literal, $env:literal;)+)+) => {
        /// Every setting with its final value.
        #[derive(Debug, Clone)]
        pub(crate) struct Settings {
            $($($(#[doc = $doc])+ pub(crate) $name: $type,)+)+
        }

        /// The flags and variables of `serve`, as they are written: whoever is refused shall hear of the source.
        #[derive(Debug, Args)]
        struct Flags {
            $($($(#[doc = $doc])+ #[arg(long = $flag, env = $env, help_heading = $heading, $($($arg)*)*)] $name: Option<OsString>,)+)+
        }

        /// The keys of the file.
        #[derive(Debug, Default, Deserialize)]
        #[serde(deny_unknown_fields, rename_all = "kebab-case")]
        struct File {
            $($($name: Option<$type>,)+)+
        }

        impl File {
            /// Each key, and its value where it has one.
            fn texts(&self) -> Vec<(&'static str, Option<String>)> {
                vec![$($(($flag, self.$name.as_ref().map(ToStringShown::to_string_shown)),)+)+]
            }
        }

        /// What the help and the variables need to know of each setting.
        fn about() -> Vec<About> {
            vec![$($(About {
                id: stringify!($name),
                variable: $env,
                default: <$type as ToStringShown>::to_string_shown(&$default),
                choices: <$type as Written>::choices(),
            },)+)+]
        }

        fn resolve(flags: Flags, file: File, matches: &ArgMatches) -> Result<(Settings, Vec<Shown>), String> {
            let mut shown = Vec::new();
            $($(
                let (value, source) = match (flags.$name, file.$name) {
                    (Some(written), _) => {
                        let source = match matches.value_source(stringify!($name)) {
                            Some(ValueSource::EnvVariable) => Source::Environment($env),
                            Some(_) | None => Source::Flag(concat!("--", $flag)),
                        };
                        let read = <$type as Written>::read(&written);
                        let written = if <$type as Written>::IS_SECRET { "***".into() } else { written.to_string_lossy() };
                        (read.map_err(|why| format!("{} is `{written}` ({source}): {why}", $flag))?, source)
                    }
                    (None, Some(value)) => (value, Source::File),
                    (None, None) => ($default, Source::Default),
                };
                shown.push(Shown { name: $flag, value: value.to_string_shown(), source, in_force: None });
                let $name = value;
            )+)+
            Ok((Settings { $($($name,)+)+ }, shown))
        }
    };
}

settings! {
    ["Network"]
    /// Address and port to listen on: ADDRESS:PORT, NAME:PORT, PORT (on 127.0.0.1) or :PORT (on all addresses). Anything but
    /// loopback needs TLS, or --insecure
    listen: ListenAddress = ListenAddress::of_this_machine(8080), "listen", "MILLRACE_LISTEN";
    /// Address and port for the other nodes of a cluster. With it the server becomes part of one (`millrace cluster init`)
    peer_listen: PeerListen = PeerListen::none(), "peer-listen", "MILLRACE_PEER_LISTEN";
    /// The peer-listen addresses of three or five nodes, with commas between them, the same on all: they become a cluster as soon as all are up.
    /// A node that is part of one pays no heed to it
    join: String = String::new(), "join", "MILLRACE_JOIN";
    /// A file with a secret of 32 characters or more, by which those nodes know each other. Not needed on loopback
    join_secret_file: PathBuf = PathBuf::new(), "join-secret-file", "MILLRACE_JOIN_SECRET_FILE";
    /// The availability zone that this node of a cluster stands in. `millrace cluster status` shows it, and says when the cluster would not
    /// bear the loss of one
    zone: String = String::new(), "zone", "MILLRACE_ZONE";
    /// Which messages to other nodes of a cluster are compressed, but for small ones. auto: those on links that are too slow
    peer_compression: PeerCompression = PeerCompression::Auto, "peer-compression", "MILLRACE_PEER_COMPRESSION";
    /// Connections per front; more are answered 429 and closed
    connections_max: usize = 16_384, "connections-max", "MILLRACE_CONNECTIONS_MAX";
    /// Open append, read and SSE sessions per front; more are answered 429
    sessions_max: usize = 65_536, "sessions-max", "MILLRACE_SESSIONS_MAX";
    /// Bytes per second that the catch-up reads of one front share while append latency suffers. Otherwise they are not
    /// limited. 0: never limit them
    catch_up_rate: ByteSize = ByteSize(256 << 20), "catch-up-rate", "MILLRACE_CATCH_UP_RATE";
    /// Allow plain HTTP, and no access tokens, on an address that is not loopback
    #[arg(num_args = 0..=1, default_missing_value = "true", require_equals = true)]
    insecure: bool = false, "insecure", "MILLRACE_INSECURE";
    /// Send no CORS headers
    #[arg(num_args = 0..=1, default_missing_value = "true", require_equals = true)]
    no_cors: bool = false, "no-cors", "MILLRACE_NO_CORS";
    /// Origins of web pages, with commas between them, that may use a server which asks for no access tokens, beside pages of this
    /// machine; with access tokens, those whose pages may read answers (default: all). `*`: any
    cors_origin: Origins = Origins::default(), "cors-origin", "MILLRACE_CORS_ORIGIN";
    /// Serve /metrics without a token on an address that is not loopback, too
    #[arg(num_args = 0..=1, default_missing_value = "true", require_equals = true)]
    open_metrics: bool = false, "open-metrics", "MILLRACE_OPEN_METRICS";
    /// Worker threads that serve HTTP. 0: one for each available core (half as many with the drivers glommio and
    /// threads), as far as memory allows
    fronts: u16 = 0, "fronts", "MILLRACE_FRONTS";
    /// Pin each worker thread and shard thread to one CPU. Use it only if this process has its CPUs to itself
    #[arg(num_args = 0..=1, default_missing_value = "true", require_equals = true)]
    pin_threads: bool = false, "pin-threads", "MILLRACE_PIN_THREADS";
    ["Storage"]
    /// Directory that holds everything the server stores
    data: PathBuf = PathBuf::from("./millrace-data"), "data", "MILLRACE_DATA";
    /// Shards, each with a log of its own; fixed when the directory is made. 0: what the directory has, or one for each
    /// worker thread, as far as memory, log space and the cluster's groups allow
    shards: u16 = 0, "shards", "MILLRACE_SHARDS";
    /// What runs the shards: inline (on the fronts' threads, the default), glommio (an executor per core), or plain threads
    driver: DriverChoice = DriverChoice::Auto, "driver", "MILLRACE_DRIVER";
    /// Disk space for the logs of all shards; when live data fills it, appends are refused and reads go on. 0: half of what is free
    log_bytes_max: ByteSize = ByteSize(0), "log-bytes-max", "MILLRACE_LOG_BYTES_MAX";
    /// Size of a log segment; fixed when the directory is made
    segment_bytes: ByteSize = ByteSize(128 << 20), "segment-bytes", "MILLRACE_SEGMENT_BYTES";
    /// Where records go that have left the newest part of the log, so that it need not keep them: s3://BUCKET/PREFIX, gs://…, az://… or
    /// file:/DIRECTORY. The same for all nodes of a cluster. Credentials come from the provider's usual variables
    tier: String = String::new(), "tier", "MILLRACE_TIER";
    /// Buckets for the storage class Express, beside the tier: one in each of three zones, separated by commas, of which two have to have a
    /// record before it is acknowledged. Or a single one
    tier_express: String = String::new(), "tier-express", "MILLRACE_TIER_EXPRESS";
    /// Storage class of streams for which none was set. Records of native ones are acknowledged when they are on the disks, those of
    /// standard and express ones when they are in buckets
    storage_class: StorageClass = StorageClass::Native, "storage-class", "MILLRACE_STORAGE_CLASS";
    /// Shards of each of the classes standard and express, 1 to 9. New streams are spread over them, and they over the nodes of a cluster.
    /// Each makes objects of its own. The same for all nodes; it can be raised, and not lowered
    class_shards: u8 = 1, "class-shards", "MILLRACE_CLASS_SHARDS";
    /// Seconds after which records go to the tier at the latest. Where all disks are lost, so are records that are younger, and come back
    /// from nowhere
    tier_flush_secs: u64 = 60, "tier-flush-secs", "MILLRACE_TIER_FLUSH_SECS";
    /// Records that go into one object of the tier, where a segment has so many of one group: 8MiB to 64MiB. A stream that has a quarter of
    /// it in a segment gets objects of its own
    tier_chunk_bytes: ByteSize = ByteSize(32 << 20), "tier-chunk-bytes", "MILLRACE_TIER_CHUNK_BYTES";
    /// Whether records are compressed for the tier, where that makes them shorter. What is there is read either way
    tier_compression: TierCompression = TierCompression::Zstd, "tier-compression", "MILLRACE_TIER_COMPRESSION";
    /// Seconds after which an object in the tier that no node knows of may be deleted: whoever was storing it is gone. At least 300
    tier_strays_age_secs: u64 = 86_400, "tier-strays-age-secs", "MILLRACE_TIER_STRAYS_AGE_SECS";
    /// S2's resource spec in JSON: basins and streams that every start makes, or configures as the file says, before it answers
    init_file: PathBuf = PathBuf::new(), "init-file", "MILLRACE_INIT_FILE";
    /// Name of the location that this server is, as clients see it: 1 to 64 letters, digits, colons, periods and hyphens
    location: String = "local".to_owned(), "location", "MILLRACE_LOCATION";
    ["Memory"]
    /// Memory that the defaults of the other settings are sized for. 0: the cgroup's limit, or the machine's memory
    memory_bytes_max: ByteSize = ByteSize(0), "memory-bytes-max", "MILLRACE_MEMORY_BYTES_MAX";
    /// Memory for recent records, over all shards. Older ones are read from disk. 0: a thirty-second of
    /// memory-bytes-max
    cache_bytes_max: ByteSize = ByteSize(0), "cache-bytes-max", "MILLRACE_CACHE_BYTES_MAX";
    /// Memory for the index of the newest segments, and for blocks of that of older ones, over all shards. 0: a
    /// sixty-fourth of memory-bytes-max, and more for several shards
    index_bytes_max: ByteSize = ByteSize(0), "index-bytes-max", "MILLRACE_INDEX_BYTES_MAX";
    /// Memory for records that are read from the tier, where there is one
    tier_cache_bytes_max: ByteSize = ByteSize(128 << 20), "tier-cache-bytes-max", "MILLRACE_TIER_CACHE_BYTES_MAX";
    /// Disk for records that are read from the tier more than once, beside the log in the data directory. 0: none
    tier_disk_cache_bytes_max: ByteSize = ByteSize(0), "tier-disk-cache-bytes-max", "MILLRACE_TIER_DISK_CACHE_BYTES_MAX";
    /// Memory per front for request bodies and for batches on their way to slow readers; beyond it requests are
    /// answered 429 and readers fetch no further ahead. 0: 512MiB, or less if memory-bytes-max requires it
    front_bytes_max: ByteSize = ByteSize(0), "front-bytes-max", "MILLRACE_FRONT_BYTES_MAX";
    /// Readers that wait at the tail of streams, per shard; more are answered 429
    readers_max: usize = 16_384, "readers-max", "MILLRACE_READERS_MAX";
    /// Basins that may exist; one more is answered 403. A server that has more already keeps them
    basins_max: usize = 100_000, "basins-max", "MILLRACE_BASINS_MAX";
    /// Streams that may exist, each shard its share; one more is answered 403. 0: as many as a quarter of
    /// memory-bytes-max has room for
    streams_max: usize = 0, "streams-max", "MILLRACE_STREAMS_MAX";
    ["TLS"]
    /// Certificate chain in PEM; with tls-key the port speaks TLS only. Read again when the file changes, and on SIGHUP
    tls_cert: PathBuf = PathBuf::new(), "tls-cert", "MILLRACE_TLS_CERT";
    /// Private key of the certificate in PEM
    tls_key: PathBuf = PathBuf::new(), "tls-key", "MILLRACE_TLS_KEY";
    /// Certificates in PEM of those who may sign for clients; with it every client must show a certificate
    tls_client_ca: PathBuf = PathBuf::new(), "tls-client-ca", "MILLRACE_TLS_CLIENT_CA";
    /// TLS with a certificate that the server signs itself and keeps in the data directory: for development
    #[arg(num_args = 0..=1, default_missing_value = "true", require_equals = true)]
    tls_self: bool = false, "tls-self", "MILLRACE_TLS_SELF";
    /// Certificate chain in PEM that this node shows to the other nodes of its cluster, in place of the one that it has made itself. Read
    /// again like tls-cert
    peer_cert: PathBuf = PathBuf::new(), "peer-cert", "MILLRACE_PEER_CERT";
    /// Private key of that certificate in PEM
    peer_key: PathBuf = PathBuf::new(), "peer-key", "MILLRACE_PEER_KEY";
    /// Certificates in PEM of those who may sign for nodes; with it every other node, and `millrace cluster`, must show a certificate
    peer_ca: PathBuf = PathBuf::new(), "peer-ca", "MILLRACE_PEER_CA";
    ["Access"]
    /// Whether requests need an access token. auto: yes with a root token in the settings, and on any address that is not
    /// loopback unless --insecure
    auth: AuthChoice = AuthChoice::Auto, "auth", "MILLRACE_AUTH";
    /// The secret of the root token, 16 to 512 visible ASCII characters. Better given as a variable or a file than as a flag,
    /// which all users of the machine see
    #[arg(hide_env_values = true)]
    root_token: RootToken = RootToken::none(), "root-token", "MILLRACE_ROOT_TOKEN";
    /// A file that holds the root token and nothing else
    root_token_file: RootTokenFile = RootTokenFile::none(), "root-token-file", "MILLRACE_ROOT_TOKEN_FILE";
    /// Where a root token that the server has made goes: a file that must not be there yet, or `-` for stdout. By default it is
    /// shown on a terminal, and else written to `root-token` in the data directory
    root_token_out: PathBuf = PathBuf::new(), "root-token-out", "MILLRACE_ROOT_TOKEN_OUT";
    ["Limits"]
    /// Limits of each access token, over all fronts: any of appends-per-second=N, bytes-per-second=SIZE, burst-ms=N and
    /// sessions=N, with commas between them. More are answered 429; append sessions are slowed down instead
    token_limits: NameLimits = NameLimits::off(), "token-limits", "MILLRACE_TOKEN_LIMITS";
    /// The same for each basin
    basin_limits: NameLimits = NameLimits::off(), "basin-limits", "MILLRACE_BASIN_LIMITS";
    /// The same for each stream
    stream_limits: NameLimits = NameLimits::off(), "stream-limits", "MILLRACE_STREAM_LIMITS";
    ["Log"]
    /// What is logged to stderr, as `tracing` filters: `info`, `debug`, `millrace=debug,warn`
    log: String = LOG_DEFAULT.to_owned(), "log", "MILLRACE_LOG";
    /// How a line of the log looks: text, or json (an object per line)
    log_format: LogFormat = LogFormat::Text, "log-format", "MILLRACE_LOG_FORMAT";
}

/// Whether requests need an access token.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub(crate) enum AuthChoice {
    /// As the address and the other settings say.
    Auto,
    /// No.
    Off,
    /// Yes.
    Required,
}

/// What runs the shards.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub(crate) enum DriverChoice {
    /// Inline.
    Auto,
    /// Every shard on the thread of a front.
    Inline,
    /// Glommio, or refuse to start.
    Glommio,
    /// One plain thread per shard.
    Threads,
}

/// Storage classes.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub(crate) enum StorageClass {
    /// On the disks.
    Native,
    /// In the tier, too.
    Standard,
    /// In buckets of its own, too.
    Express,
}

/// Of records in the tier.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub(crate) enum TierCompression {
    /// Each MiB by itself.
    Zstd,
    /// They stay as they are.
    None,
}

/// `serve` as it stands on the command line.
#[derive(Debug)]
pub(crate) struct ServeArgs {
    flags: Flags,
    extra: Extra,
    matches: ArgMatches,
}

/// Flags that are not settings.
#[derive(Debug, Args)]
struct Extra {
    /// A TOML file with settings; its keys are the flags' names
    #[arg(long, env = "MILLRACE_CONFIG")]
    config: Option<PathBuf>,
    /// Print every setting, where it came from and what is in force, then exit
    #[arg(long)]
    print_config: bool,
    /// Check all settings and the files that they name, say what is wrong, then exit with 0 or 2. Nothing is touched
    #[arg(long)]
    check_config: bool,
    /// Start on a damaged log and cut it before the damage: everything from there on is lost. For one start only, so it is
    /// neither a variable nor a key of the file
    #[arg(long)]
    accept_data_loss: bool,
}

impl FromArgMatches for ServeArgs {
    fn from_arg_matches(matches: &ArgMatches) -> Result<Self, clap::Error> {
        Ok(Self {
            flags: Flags::from_arg_matches(matches)?,
            extra: Extra::from_arg_matches(matches)?,
            matches: matches.clone(),
        })
    }

    fn update_from_arg_matches(&mut self, matches: &ArgMatches) -> Result<(), clap::Error> {
        *self = Self::from_arg_matches(matches)?;
        Ok(())
    }
}

impl Args for ServeArgs {
    fn augment_args(command: clap::Command) -> clap::Command {
        let command = Extra::augment_args(Flags::augment_args(command));
        let command = command.mut_arg("config", |arg| without_empty_variable(arg, "MILLRACE_CONFIG"));
        about().into_iter().fold(command, |command, about| command.mut_arg(about.id, |arg| about.describe(arg)))
    }

    fn augment_args_for_update(command: clap::Command) -> clap::Command {
        Self::augment_args(command)
    }
}

/// What the help and the variables need to know of a setting.
struct About {
    id: &'static str,
    variable: &'static str,
    default: String,
    choices: Vec<String>,
}

impl About {
    fn describe(self, arg: clap::Arg) -> clap::Arg {
        let mut help = arg.get_help().map(ToString::to_string).unwrap_or_default();
        if !self.choices.is_empty() {
            help += &format!(" [possible values: {}]", self.choices.join(", "));
        }
        let default = self.default.trim_matches('"');
        if !default.is_empty() && default != UNSET {
            help += &format!(" [default: {default}]");
        }
        let arg = arg.help(help);
        // Nobody means a server without a root token by an empty one.
        if SECRETS.contains(&self.variable) { arg } else { without_empty_variable(arg, self.variable) }
    }
}

/// An empty variable is the same as none.
fn without_empty_variable(arg: clap::Arg, variable: &str) -> clap::Arg {
    let is_empty = std::env::var_os(variable).is_some_and(|value| value.is_empty());
    if is_empty { arg.env(None::<&'static str>) } else { arg }
}

/// Variables that are refused when they are empty.
const SECRETS: [&str; 2] = ["MILLRACE_ROOT_TOKEN", "MILLRACE_ROOT_TOKEN_FILE"];
/// Variables that are no settings. A build that makes no faults reads no plan of them, and so does not know its variable.
#[cfg(not(feature = "faults"))]
const OTHER_VARIABLES: [&str; 1] = ["MILLRACE_CONFIG"];
#[cfg(feature = "faults")]
const OTHER_VARIABLES: [&str; 2] = ["MILLRACE_CONFIG", "MILLRACE_FAULTS"];

/// What the command line, the environment and the file came to.
#[derive(Debug)]
pub(crate) struct Loaded {
    /// The final values, once `sizing` has replaced the zeros that stand for a default.
    pub(crate) settings: Settings,
    /// Number of shards, set by `sizing`. `settings.shards` stays 0 unless the operator has set it.
    pub(crate) shards_count: u16,
    /// Each value with its source, for `--print-config`.
    pub(crate) shown: Vec<Shown>,
    /// The settings file.
    pub(crate) file: Option<SettingsFile>,
    /// What is no reason to refuse them.
    pub(crate) warnings: Vec<String>,
    /// Whether to print and exit.
    pub(crate) print_config: bool,
    /// Whether to check and exit.
    pub(crate) check_config: bool,
    /// Whether a damaged log is cut before the damage.
    pub(crate) accept_data_loss: bool,
}

impl Loaded {
    /// Records the values that the server has chosen, for `--print-config`.
    pub(crate) fn record_effective_values(&mut self) {
        for shown in &mut self.shown {
            shown.in_force = in_force(&self.settings, self.shards_count, shown.name);
        }
    }

    /// A refusal that begins with the setting that is refused, and where that came from.
    #[must_use]
    pub(crate) fn with_source(&self, why: String) -> String {
        let named = self.shown.iter().find(|shown| why.starts_with(&format!("{} is ", shown.name)));
        named.map_or_else(|| why.clone(), |shown| format!("{why} (it comes from: {})", shown.source))
    }
}

impl ServeArgs {
    /// Reads the file, if one is named, and puts all sources together.
    ///
    /// # Errors
    /// When the file cannot be read or has a key or value that is not known. The text is for the operator.
    pub(crate) fn load(self) -> Result<Loaded, String> {
        let file = match &self.extra.config {
            Some(path) => read_file(path)?,
            None => File::default(),
        };
        let texts = file.texts();
        let (mut settings, shown) = resolve(self.flags, file, &self.matches)?;
        settings.root_token.read(&settings.root_token_file)?;
        let Extra { config, print_config, check_config, accept_data_loss } = self.extra;
        let will_serve = !print_config && !check_config;
        settings.listen.resolve("listen", will_serve)?;
        if !will_serve {
            // A server waits for this name later, when it already responds to health checks.
            settings.peer_listen.resolve(false)?;
        }
        let is_log_ours = shown.iter().any(|shown| shown.name == "log" && shown.source.is_file_or_default());
        let file = config.map(|path| SettingsFile { path, texts, is_log_ours });
        let warnings = warn(&settings, file.as_ref());
        Ok(Loaded { settings, shards_count: 0, shown, file, warnings, print_config, check_config, accept_data_loss })
    }
}

impl Settings {
    /// The storage classes on offer, the one of streams without a class first.
    #[must_use]
    pub(crate) fn storage_classes(&self) -> Vec<&'static str> {
        let mut classes = vec![(StorageClass::Native, "native")];
        classes.extend((!self.tier.is_empty()).then_some((StorageClass::Standard, "standard")));
        classes.extend((!self.tier_express.is_empty()).then_some((StorageClass::Express, "express")));
        classes.sort_by_key(|(class, _)| *class != self.storage_class);
        classes.into_iter().map(|(_, name)| name).collect()
    }

    /// How chunks are made for the tier.
    #[must_use]
    pub(crate) fn tier_packing(&self) -> tiering::Packing {
        let compression = match self.tier_compression {
            TierCompression::Zstd => tiering::Compression::Zstd,
            TierCompression::None => tiering::Compression::None,
        };
        tiering::Packing { chunk_bytes: usize::try_from(self.tier_chunk_bytes.0).unwrap_or(usize::MAX), compression }
    }

    /// The addresses of `join`.
    #[must_use]
    pub(crate) fn joined(&self) -> Vec<String> {
        self.join.split_terminator(',').map(|address| address.trim().to_owned()).collect()
    }

    /// Whether a request without an access token is refused.
    #[must_use]
    pub(crate) fn requires_tokens(&self) -> bool {
        match self.auth {
            AuthChoice::Required => true,
            AuthChoice::Off => false,
            AuthChoice::Auto => self.root_token.is_some() || !(self.listen.ip().is_loopback() || self.insecure),
        }
    }

    /// Whether `/metrics` is served without an access token.
    #[must_use]
    pub(crate) fn opens_metrics(&self) -> bool {
        self.open_metrics || !self.requires_tokens() || self.listen.ip().is_loopback()
    }
}

/// What is logged when nothing else is asked for.
const LOG_DEFAULT: &str = "info";

/// What comes of a setting that leaves the value to the server.
fn in_force(settings: &Settings, shards_count: u16, name: &str) -> Option<String> {
    match name {
        "fronts" => Some(settings.fronts.to_string()),
        "cache-bytes-max" => Some(settings.cache_bytes_max.to_string()),
        "index-bytes-max" => Some(settings.index_bytes_max.to_string()),
        "streams-max" => Some(settings.streams_max.to_string()),
        "memory-bytes-max" => Some(settings.memory_bytes_max.to_string()),
        "front-bytes-max" => Some(settings.front_bytes_max.to_string()),
        "shards" if settings.shards == 0 => Some(shards_count.to_string()),
        "auth" => Some(if settings.requires_tokens() { "required" } else { "off" }.to_owned()),
        "open-metrics" => Some(settings.opens_metrics().to_string()),
        _ => None,
    }
}

/// What a data directory was made with, if it is one.
pub(crate) fn recorded_shards_count(data: &Path) -> Option<u16> {
    let text = std::fs::read_to_string(data.join("millrace.toml")).ok()?;
    text.lines().find_map(|line| line.strip_prefix("shards_count = "))?.parse().ok()
}

fn warn(settings: &Settings, file: Option<&SettingsFile>) -> Vec<String> {
    let known: Vec<&str> = about().into_iter().map(|about| about.variable).chain(OTHER_VARIABLES).collect();
    let mut warnings = warnings::unknown_variables(std::env::vars_os(), &known);
    let secrets = [
        ("tls-key", Some(settings.tls_key.as_path())),
        ("peer-key", Some(settings.peer_key.as_path())),
        ("root-token-file", settings.root_token_file.get()),
        ("the settings file", file.filter(|file| file.has("root-token")).map(|file| file.path())),
    ];
    let named = secrets.into_iter().filter_map(|(what, path)| Some((what, path?)));
    warnings.extend(named.filter_map(|(what, path)| warnings::readable_by_others(what, path)));
    warnings
}

#[cfg(test)]
#[path = "settings_tests.rs"]
mod tests;
