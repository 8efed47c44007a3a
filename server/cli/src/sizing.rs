//! Defaults that depend on the machine: the numbers of workers and shards, and the memory settings.
//!
//! The server uses every available core, unless its worst-case memory would then exceed three quarters of the limit.
//! The last quarter is for stream metadata. Workers come first, then shards, and the workers' buffers get the rest.
//! Settings that the operator has made are never changed. See docs/contributors/design/runtime.md#default-sizing.

use std::path::Path;

use anyhow::anyhow;
use commands::size::ByteSize;
use engine::driver::{Driver, MemoryBudget, NodeConfig, added_drive_capacities, default_log_limit};
use node::settings::{DrivePaths, DriverChoice, LoadedSettings, Settings, WORKER_BYTES_MIN, recorded_shards_count};
use telemetry::fd_limit::DescriptorLimit;

use crate::memory_limit;

/// Replaces the settings that are `auto`, which is stored as 0, with defaults for this machine.
///
/// # Errors
/// If the data directory is new and even the smallest configuration may exceed the memory limit. The text is for the
/// operator.
pub fn apply(mut loaded: LoadedSettings) -> anyhow::Result<LoadedSettings> {
    let warning = fill_in_defaults(&mut loaded)?;
    loaded.warnings.extend(warning);
    Ok(loaded)
}

/// Like [`apply`], but sets the defaults even if it fails. Returns a warning if the settings exceed the memory limit.
pub(crate) fn fill_in_defaults(loaded: &mut LoadedSettings) -> anyhow::Result<Option<String>> {
    let machine = Machine::detect(&loaded.settings);
    let plan = Plan::choose(&loaded.settings, &machine);
    let bytes = plan.bytes();
    loaded.settings = plan.settings;
    loaded.shards_count = plan.shards_count;
    loaded.record_effective_values();
    if !loaded.print_config {
        check_minimum(&loaded.settings, &machine)?;
    }
    Ok((bytes > machine.memory_bytes).then(|| {
        format!(
            "the settings allow {} MiB of memory, but the limit is {} MiB, so the process may be killed under \
             load. Lower worker-bytes-max, cache-bytes-max, index-bytes-max or workers, or raise the limit",
            bytes / MIB,
            machine.memory_bytes / MIB
        )
    }))
}

/// Returns the driver that the settings select.
pub const fn requested_driver(settings: &Settings) -> Driver {
    match settings.driver {
        DriverChoice::Auto => Driver::Auto,
        DriverChoice::Inline => Driver::Inline,
        DriverChoice::Glommio => Driver::Glommio,
    }
}

/// Returns the number of shards that `serve` would choose for the new data directory of `config`, with the tier at the
/// URL `tier` (empty for none) and no other settings.
pub fn default_shards_count(config: &NodeConfig, tier: &str) -> u16 {
    let data = config.dir.clone();
    let segment_bytes = ByteSize(config.segment_bytes);
    let drives = DrivePaths(config.drives.clone());
    let settings = Settings { data, drives, segment_bytes, tier: tier.to_owned(), ..Settings::default() };
    settings.data_shards_count(Plan::choose(&settings, &Machine::detect(&settings)).shards_count)
}

/// Estimates [`total_bytes`] for settings whose defaults are filled in.
pub(crate) fn planned_bytes(loaded: &LoadedSettings) -> u64 {
    Plan { settings: loaded.settings.clone(), shards_count: loaded.shards_count }.bytes()
}

/// Returns an engine configuration with the data directory and the settings that determine the engine's memory.
#[must_use]
pub fn engine_config(settings: &Settings) -> NodeConfig {
    let mut config = NodeConfig::new(settings.data.clone());
    config.drives.clone_from(&settings.drives.0);
    config.workers = settings.workers;
    config.cache_bytes_max = settings.cache_bytes_max.as_usize();
    config.shard_read_bytes_max =
        config.shard_read_bytes_max.min(settings.memory_bytes_max.as_usize() / 128).max(1 << 20);
    config.index_bytes_max = settings.index_bytes_max.as_usize();
    config.append_bytes_max = settings.worker_bytes_max.as_usize() / 2;
    config.limits.writers_bytes_max = writers_bytes(settings).as_usize();
    config.limits.idempotency_keys_bytes_max = settings.idempotency_bytes_max.as_usize();
    config
}

/// Returns the worst-case memory of the process in bytes, without stream metadata and connections.
#[must_use]
pub fn total_bytes(settings: &Settings, shards_count: u16, engine: MemoryBudget) -> u64 {
    let workers_bytes = settings.worker_bytes_max.0.saturating_mul(WORKER_OVERHEAD * u64::from(settings.workers));
    let kafka_state_bytes = if settings.kafka_ports().is_empty() { 0 } else { settings.kafka_state_bytes_max.0 };
    let jwt_bytes = (settings.jwt_cache_bytes() as u64).saturating_mul(settings.workers.into());
    let other_bytes =
        engine.total_bytes() + tier::bytes_max(settings, shards_count) + writers_bytes(settings).0 + PROGRAM_BYTES;
    let parts = [workers_bytes, kafka_state_bytes, settings.idempotency_bytes_max.0, jwt_bytes, other_bytes];
    parts.into_iter().fold(0, u64::saturating_add)
}

/// Returns the memory for the rows of idempotent writers.
const fn writers_bytes(settings: &Settings) -> ByteSize {
    ByteSize(settings.memory_bytes_max.0 / WRITERS_SHARE)
}

/// The resources that are available to this process.
#[derive(Debug, Clone, Copy)]
struct Machine {
    cores: u16,
    memory_bytes: u64,
    /// Disk space for the logs of the shards that this start creates.
    log_bytes: u64,
    /// Shard count of the data directory, if it exists.
    recorded_shards: Option<u16>,
    /// The number of drives that an existing cluster node has gained since its last start.
    added_drives_count: u16,
}

impl Machine {
    fn detect(settings: &Settings) -> Self {
        // This respects the affinity mask and the cgroup's CPU quota.
        let cores = std::thread::available_parallelism().map_or(1, |cores| cores.get() as u64);
        let recorded_shards = recorded_shards_count(&settings.data);
        let may_grow = recorded_shards.is_some() && settings.peer_listen.get().is_some();
        let added = if may_grow { added_drive_capacities(&settings.data) } else { Vec::new() };
        Self {
            cores: to_count(cores.min(DescriptorLimit::threads_max()).min(WORKERS_MAX)),
            memory_bytes: or_default(settings.memory_bytes_max, memory_limit::machine_bytes()).0,
            // The drives of an existing directory are not queried, because one may hang.
            log_bytes: if recorded_shards.is_some() { drives_log_bytes(settings, &added) } else { log_bytes(settings) },
            recorded_shards,
            added_drives_count: added.len().try_into().unwrap_or(u16::MAX),
        }
    }
}

/// Settings without zeros, and the number of shards.
#[derive(Debug)]
struct Plan {
    settings: Settings,
    shards_count: u16,
}

impl Plan {
    fn choose(given: &Settings, machine: &Machine) -> Self {
        let budget_bytes = machine.memory_bytes - machine.memory_bytes / STREAMS_SHARE;
        // The counts below are those of the shards with data groups.
        let fits = |workers, shards| {
            Self::new(given, machine, workers, all_shards_count(given, shards)).bytes() <= budget_bytes
        };
        let recorded_shards = machine.recorded_shards.map(|count| given.data_shards_count(count));
        let cores = match given.driver {
            DriverChoice::Auto | DriverChoice::Inline => machine.cores,
            // Shards have threads of their own, and take the other half.
            DriverChoice::Glommio => machine.cores.div_ceil(2),
        };
        let fixed_shards = Some(given.shards).filter(|count| *count > 0).max(recorded_shards);
        let shards_max = shards_max(given, machine).min(cores);
        // Workers leave memory for half as many shards.
        let workers_fit = |workers: u16| fits(workers, fixed_shards.unwrap_or(workers.div_ceil(2).min(shards_max)));
        // Shards take far more memory than workers, so little is saved by running existing shards on fewer workers.
        let workers_min = recorded_shards.unwrap_or(1).min(cores);
        let workers = if given.workers > 0 { given.workers } else { largest(cores, workers_fit).max(workers_min) };
        let shards = fixed_shards.unwrap_or_else(|| largest(shards_max.min(workers), |shards| fits(workers, shards)));
        let shards = shards + added_shards_count(given, machine, workers, |added| fits(workers, shards + added));
        let mut plan = Self::new(given, machine, workers, all_shards_count(given, shards));
        if given.worker_bytes_max.0 == 0 {
            plan.settings.worker_bytes_max = ByteSize(0);
            let share = budget_bytes.saturating_sub(plan.bytes()) / WORKER_OVERHEAD / u64::from(workers);
            plan.settings.worker_bytes_max = ByteSize(whole_mib(share).clamp(WORKER_BYTES_MIN.0, WORKER_BYTES_MAX));
            if given.cache_bytes_max.0 == 0 && plan.bytes() > budget_bytes {
                // The workers' buffers cannot shrink further, so the cache gives up its minimum.
                let cache_bytes = plan.settings.cache_bytes_max.0.min(whole_mib(machine.memory_bytes / CACHE_SHARE));
                plan.settings.cache_bytes_max = ByteSize(cache_bytes);
                if given.idempotency_bytes_max.0 == 0 {
                    plan.halve_cache_and_keys_to_fit(budget_bytes);
                }
            }
        }
        plan
    }

    fn new(given: &Settings, machine: &Machine, workers: u16, shards_count: u16) -> Self {
        let memory_bytes = machine.memory_bytes;
        let affordable = |bytes: u64| bytes.min(memory_bytes / 16);
        let cache_bytes = (memory_bytes / CACHE_SHARE).min(CACHE_BYTES_MAX).max(affordable(CACHE_BYTES_WANTED));
        let index_bytes_min = affordable(SHARD_INDEX_BYTES_WANTED * u64::from(shards_count));
        let index_bytes = (memory_bytes / 64).min(INDEX_BYTES_MAX).max(index_bytes_min);
        let kafka_state_bytes = (memory_bytes / 32).min(KAFKA_STATE_BYTES_MAX);
        let key_map_bytes = (memory_bytes / 64).min(KEY_MAP_BYTES_MAX);
        let streams = usize::try_from(memory_bytes / STREAMS_SHARE / STREAM_BYTES).unwrap_or(usize::MAX);
        let settings = Settings {
            workers,
            memory_bytes_max: ByteSize(memory_bytes),
            cache_bytes_max: or_default(given.cache_bytes_max, whole_mib(cache_bytes)),
            index_bytes_max: or_default(given.index_bytes_max, whole_mib(index_bytes)),
            worker_bytes_max: or_default(given.worker_bytes_max, WORKER_BYTES_WANTED),
            kafka_state_bytes_max: or_default(given.kafka_state_bytes_max, whole_mib(kafka_state_bytes)),
            idempotency_bytes_max: or_default(
                given.idempotency_bytes_max,
                whole_mib(memory_bytes / KEYS_SHARE).max(MIB),
            ),
            compaction_map_bytes_max: or_default(given.compaction_map_bytes_max, whole_mib(key_map_bytes)),
            streams_max: if given.streams_max > 0 { given.streams_max } else { streams },
            ..given.clone()
        };
        Self { settings, shards_count }
    }

    /// Halves the cache and the memory for idempotency keys, if that makes the plan's whole MiB fit `budget_bytes`.
    fn halve_cache_and_keys_to_fit(&mut self, budget_bytes: u64) {
        let excess_bytes = whole_mib(self.bytes()).saturating_sub(budget_bytes);
        let Settings { cache_bytes_max, idempotency_bytes_max, .. } = &mut self.settings;
        if (1..=cache_bytes_max.0 / 2 + idempotency_bytes_max.0 / 2).contains(&excess_bytes) {
            cache_bytes_max.0 /= 2;
            idempotency_bytes_max.0 /= 2;
        }
    }

    /// See [`total_bytes`].
    fn bytes(&self) -> u64 {
        let Self { settings, shards_count } = self;
        let class_shards = (settings.storage_classes().len() - 1) * usize::from(settings.class_shards);
        let is_replicated = settings.peer_listen.get().is_some();
        let engine = engine_config(settings).estimate_memory(*shards_count, class_shards, is_replicated);
        total_bytes(settings, *shards_count, engine)
    }
}

/// Fails if the defaults for one worker, with its smallest buffers, exceed the memory limit.
///
/// An existing data directory always passes: its shard count cannot be lowered, and its data must stay available.
fn check_minimum(settings: &Settings, machine: &Machine) -> anyhow::Result<()> {
    if machine.recorded_shards.is_some() {
        return Ok(());
    }
    let unset = ByteSize(0);
    let smallest = Settings {
        cache_bytes_max: unset,
        index_bytes_max: unset,
        kafka_state_bytes_max: unset,
        idempotency_bytes_max: unset,
        worker_bytes_max: WORKER_BYTES_MIN,
        ..settings.clone()
    };
    let needed_bytes = Plan::new(&smallest, machine, 1, all_shards_count(settings, settings.shards.max(1))).bytes();
    if needed_bytes <= machine.memory_bytes {
        return Ok(());
    }
    Err(anyhow!(
        "not enough memory: the limit is {} MiB, and this server may need {} MiB with one worker and the smallest \
         buffers. Raise the memory limit. To start anyway, at the risk of being killed under load, set \
         --memory-bytes-max to more than the limit",
        machine.memory_bytes / MIB,
        needed_bytes.div_ceil(MIB)
    ))
}

/// Returns the number of all shards if `data_shards_count` are wanted for data groups. Each drive gets one in any case,
/// and the data directory may have one for only group 0.
fn all_shards_count(settings: &Settings, data_shards_count: u16) -> u16 {
    let drives_count = to_count(settings.drives.0.len() as u64);
    data_shards_count.max(drives_count).saturating_add(settings.is_data_metadata_only().into())
}

/// Returns the disk space for the logs of the data groups of a new node, in bytes.
fn log_bytes(settings: &Settings) -> u64 {
    if settings.drives.0.is_empty() {
        return or_default(settings.log_bytes_max, default_log_limit(false, free_bytes(&settings.data))).0;
    }
    drives_log_bytes(settings, &settings.drives.0.iter().map(|drive| free_bytes(drive)).collect::<Vec<_>>())
}

/// Returns the disk space for the logs on empty drives of these sizes, in bytes.
fn drives_log_bytes(settings: &Settings, sizes: &[u64]) -> u64 {
    let limits = sizes.iter().map(|bytes| or_default(settings.log_bytes_max, default_log_limit(true, *bytes)).0);
    limits.fold(0, u64::saturating_add)
}

/// Returns the number of shards for the drives that a node has gained: as many as they would have on a new node, as far
/// as `fits` allows. A shard uses only one core, so a drive with a single shard would limit the whole node.
fn added_shards_count(settings: &Settings, machine: &Machine, workers: u16, fits: impl Fn(u16) -> bool) -> u16 {
    let added_count = machine.added_drives_count;
    let drives_count = settings.drives.0.len() as u64;
    if added_count == 0 || settings.shards > 0 {
        return 0;
    }
    let share = (u64::from(workers).min(SHARDS_MAX) * u64::from(added_count)).div_ceil(drives_count.max(1));
    let room = ENGINE_SHARDS_MAX.saturating_sub(machine.recorded_shards.unwrap_or(0));
    largest(to_count(share).min(shards_max(settings, machine)).min(room), fits).max(added_count)
}

/// Returns how many new shards the log space and the groups allow.
fn shards_max(settings: &Settings, machine: &Machine) -> u16 {
    let by_log = machine.log_bytes / settings.segment_bytes.0.max(1) / SHARD_SEGMENTS_MIN;
    let by_groups = if settings.groups > 0 { settings.groups.into() } else { u64::MAX };
    to_count(by_log.min(by_groups).min(SHARDS_MAX))
}

/// Returns the free space of the file system that holds `path`, or will hold it.
fn free_bytes(path: &Path) -> u64 {
    let space = path.ancestors().chain([Path::new(".")]).find_map(|dir| rustix::fs::statvfs(dir).ok());
    space.map_or(0, |space| space.f_bavail * space.f_frsize)
}

/// Returns the largest count up to `max` that fits, or 1.
fn largest(max: u16, fits: impl Fn(u16) -> bool) -> u16 {
    (2..=max).rev().find(|count| fits(*count)).unwrap_or(1)
}

fn to_count(number: u64) -> u16 {
    u16::try_from(number).unwrap_or(u16::MAX).max(1)
}

const fn or_default(given: ByteSize, default_bytes: u64) -> ByteSize {
    if given.0 > 0 { given } else { ByteSize(default_bytes) }
}

const fn whole_mib(bytes: u64) -> u64 {
    bytes / MIB * MIB
}

const MIB: u64 = 1 << 20;
/// The engine's limit.
const WORKERS_MAX: u64 = 256;
/// The engine's limit, which only added drives or `--shards` can reach.
const ENGINE_SHARDS_MAX: u16 = 256;
/// A single node has eight groups per shard. If it grows into a cluster, they must fit on a peer with one shard.
const SHARDS_MAX: u64 = 64;
/// Each shard keeps a few segments in reserve, which must remain a small part of the log.
const SHARD_SEGMENTS_MIN: u64 = 16;
/// The program itself, its threads and what the allocator retains, approximately.
const PROGRAM_BYTES: u64 = 64 * MIB;
/// A worker can exceed `worker-bytes-max` until it has evicted clients. It stays within this multiple.
const WORKER_OVERHEAD: u64 = 2;
/// A worker or shard is added only if every worker keeps this much.
const WORKER_BYTES_WANTED: u64 = 64 * MIB;
const WORKER_BYTES_MAX: u64 = 512 * MIB;
/// The cache takes the memory limit divided by this, within the next two bounds.
const CACHE_SHARE: u64 = 32;
const CACHE_BYTES_WANTED: u64 = 64 * MIB;
const CACHE_BYTES_MAX: u64 = 4096 * MIB;
/// The index of a segment in which every frame has an entry.
const SHARD_INDEX_BYTES_WANTED: u64 = 64 * MIB;
const KEY_MAP_BYTES_MAX: u64 = 128 * MIB;
const INDEX_BYTES_MAX: u64 = 1024 * MIB;
const KAFKA_STATE_BYTES_MAX: u64 = 1024 * MIB;
/// Stream metadata may take the memory limit divided by this.
const STREAMS_SHARE: u64 = 4;
/// Idempotent writers may take the memory limit divided by this.
const WRITERS_SHARE: u64 = 32;
/// By default, idempotency keys may take the memory limit divided by this.
const KEYS_SHARE: u64 = 32;
/// Memory of an idle stream, with its name (docs/performance.md).
const STREAM_BYTES: u64 = 512;

#[cfg(test)]
mod tests {
    use clap::{Args, Command, FromArgMatches};
    use engine::driver::{NodeConfig, init_directory};
    use node::settings::ServeArgs;

    use super::*;

    const GIB: u64 = 1024 * MIB;
    const LARGE: Machine = Machine {
        cores: 16,
        memory_bytes: 64 * GIB,
        log_bytes: 1024 * GIB,
        recorded_shards: None,
        added_drives_count: 0,
    };

    fn parse(arguments: &[&str]) -> LoadedSettings {
        let command = ServeArgs::augment_args(Command::new("serve").no_binary_name(true));
        ServeArgs::from_arg_matches(&command.get_matches_from(arguments)).unwrap().load().unwrap()
    }

    fn plan(arguments: &[&str], machine: Machine) -> Plan {
        Plan::choose(&parse(arguments).settings, &machine)
    }

    /// Returns the numbers of workers and shards.
    fn counts(arguments: &[&str], machine: Machine) -> (u16, u16) {
        let plan = plan(arguments, machine);
        (plan.settings.workers, plan.shards_count)
    }

    #[test]
    fn every_core_runs_one_thread() {
        assert_eq!(counts(&[], LARGE), (16, 16));
        assert_eq!(counts(&[], Machine { cores: 1, ..LARGE }), (1, 1));
        assert_eq!(counts(&["--driver", "glommio"], LARGE), (8, 8));
        assert_eq!(plan(&[], LARGE).settings.worker_bytes_max, ByteSize(512 * MIB));
    }

    #[test]
    fn planned_memory_grows_linearly_with_workers_and_shards() {
        let machine = |cores: u16| Machine { cores, memory_bytes: u64::from(cores) * 2 * GIB, ..LARGE };
        for arguments in [&[][..], &["--peer-listen", "127.0.0.1:1"][..], &["--tier", "file:/tier"][..]] {
            let given = parse(arguments).settings;
            let bytes = |cores| Plan::new(&given, &machine(cores), cores, cores).bytes();
            assert!(bytes(64) <= 8 * bytes(8) + bytes(8) / 10, "{arguments:?}: {} and {}", bytes(64), bytes(8));
            let large = plan(arguments, machine(64));
            assert_eq!((large.settings.workers, large.shards_count), (64, 64), "{arguments:?}");
            assert_eq!(large.settings.worker_bytes_max, ByteSize(WORKER_BYTES_MAX), "{arguments:?}");
        }
    }

    #[test]
    fn drives_get_one_shard_per_worker_and_at_least_one_each_beside_that_of_group_0() {
        assert_eq!(counts(&["--drives", "/a,/b,/c"], LARGE), (16, 17));
        assert_eq!(counts(&["--drives", "/a,/b,/c", "--workers", "2"], LARGE), (2, 4));
        assert_eq!(counts(&["--drives", "/a,/b,/c"], Machine { recorded_shards: Some(7), ..LARGE }), (16, 7));
    }

    #[test]
    fn an_older_directory_that_gains_drives_has_no_shard_for_only_group_0() {
        let dir = tempfile::tempdir().expect("a temporary directory");
        let config = NodeConfig { shards: Some(3), ..NodeConfig::new(dir.path().to_owned()) };
        init_directory(&config).expect("the directory is created");
        let arguments = ["--data", dir.path().to_str().expect("UTF-8"), "--drives", "/a"];
        let plan = plan(&arguments, Machine { recorded_shards: Some(3), ..LARGE });
        assert_eq!((plan.shards_count, plan.settings.data_shards_count(plan.shards_count)), (3, 3));
    }

    #[test]
    fn added_drives_get_the_shards_that_they_would_have_on_a_new_node() {
        let grown = Machine { recorded_shards: Some(17), added_drives_count: 2, ..LARGE };
        let drives = ["--drives", "/a,/b,/c,/d"];
        assert_eq!(counts(&drives, grown), (16, 25));
        assert_eq!(counts(&drives, Machine { log_bytes: GIB, ..grown }), (16, 19));
        assert_eq!(counts(&drives, Machine { memory_bytes: GIB, ..grown }), (16, 19));
        assert_eq!(counts(&["--drives", "/a,/b,/c,/d", "--shards", "20"], grown), (16, 21));
    }

    #[test]
    fn explicit_and_recorded_counts_are_kept() {
        assert_eq!(counts(&["--workers", "3"], LARGE), (3, 3));
        assert_eq!(counts(&["--shards", "40"], LARGE), (16, 40));
        assert_eq!(counts(&[], Machine { recorded_shards: Some(2), ..LARGE }), (16, 2));
    }

    #[test]
    fn too_many_shards_are_rejected_only_before_the_directory_exists() {
        let arguments = ["--tier", "file:/tier", "--shards", "8"];
        let new = Machine { memory_bytes: 2 * GIB, ..LARGE };
        assert!(check_minimum(&plan(&arguments, new).settings, &new).is_err());
        let existing = Machine { recorded_shards: Some(8), ..new };
        assert!(check_minimum(&plan(&arguments, existing).settings, &existing).is_ok());
        assert_eq!(counts(&arguments, existing), (8, 8));
    }

    #[test]
    fn log_space_and_groups_limit_the_shards() {
        assert_eq!(counts(&[], Machine { log_bytes: 7 * GIB, ..LARGE }), (16, 3));
        assert_eq!(counts(&[], Machine { log_bytes: GIB / 2, ..LARGE }), (16, 1));
        let huge = Machine { cores: 96, memory_bytes: 768 * GIB, ..LARGE };
        assert_eq!(counts(&[], huge), (96, 64));
        assert_eq!(counts(&["--raft-groups", "30"], huge), (96, 30));
    }

    #[test]
    fn defaults_fit_the_memory_limit_or_the_start_is_rejected() {
        let cluster = ["--peer-listen", "127.0.0.1:1"];
        let tier = ["--tier", "file:/tier"];
        for (arguments, smallest_mib) in [(&[][..], 256), (&cluster[..], 256), (&tier[..], 2048)] {
            for memory_mib in (6..16).map(|power| 1 << power) {
                let machine = Machine { memory_bytes: memory_mib * MIB, ..LARGE };
                let plan = plan(arguments, machine);
                let starts = check_minimum(&plan.settings, &machine).is_ok();
                assert_eq!(starts, memory_mib >= smallest_mib, "{arguments:?} with {memory_mib} MiB");
                assert_eq!(starts, plan.bytes() <= machine.memory_bytes, "{arguments:?} with {memory_mib} MiB");
            }
        }
    }

    #[test]
    fn printed_config_shows_effective_values() {
        let dir = tempfile::tempdir().expect("a temporary directory");
        let config = NodeConfig { shards_default: 7, ..NodeConfig::new(dir.path().to_owned()) };
        init_directory(&config).expect("the directory is created");
        // A bad bit in the first copy of the superblock changes nothing.
        let [first, second] = ["millrace.toml", "millrace.toml.2"].map(|name| dir.path().join(name));
        let text = std::fs::read_to_string(&first).expect("the superblock exists");
        std::fs::write(first, text.replace("shards_count = 7", "shards_count = 3")).expect("the file is written");
        std::fs::write(second, text).expect("the file is written");
        let data = dir.path().display().to_string();
        let loaded = apply(parse(&["--data", &data, "--auth", "required"])).expect("valid");
        let line =
            |name: &str| loaded.resolved.iter().find(|s| s.redacted().name == name).expect("a setting").to_string();
        assert!(
            line("shards").starts_with("shards = \"auto\" ") && line("shards").ends_with("# default; effective: 7")
        );
        assert!(line("auth").ends_with("# flag --auth; effective: required"), "{}", line("auth"));
        assert!(line("workers").contains("effective: "));
    }

    #[test]
    fn validation_error_names_the_source() {
        let dir = tempfile::tempdir().expect("a temporary directory");
        let data = dir.path().join("new").display().to_string();
        let path = dir.path().join("settings.toml").display().to_string();
        std::fs::write(&path, "location = \"rack 7\"\n").expect("the file is written");
        for (args, expected) in [
            (["--workers", "257"], ["workers is 257", "at most 256", "flag --workers"]),
            (["--raft-groups", "4097"], ["raft-groups is 4097", "at most 4096", "flag --raft-groups"]),
            (["--segment-bytes", "17000000"], ["segment-bytes is", "multiple of 4KiB", "flag --segment-bytes"]),
            (["--log-bytes-max", "64MiB"], ["log-bytes-max is 64MiB", "at least", "flag --log-bytes-max"]),
            (["--idempotency-window", "2d"], ["idempotency-window is 2d", "1s to 1d", "flag --idempotency-window"]),
            (["--idempotency-bytes-max", "1KiB"], ["idempotency-bytes-max is 1KiB", "at least 64KiB", "flag --idem"]),
            (["--config", &path], ["location is `rack 7`", "letters", "file"]),
        ] {
            let loaded = apply(parse(&[&args[..], &["--data", &data]].concat())).expect("parses");
            let message = loaded.with_source(format!("{:#}", loaded.settings.check().expect_err("invalid settings")));
            assert!(expected.iter().all(|part| message.contains(part)), "{message}");
        }
    }
}
