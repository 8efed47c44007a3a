//! Checks of resource limits and cgroup limits. They apply to the running server if there is one.

use std::fs;
use std::path::Path;

use commands::output::{format_bytes, format_count};
use node::settings::DriverChoice;
use telemetry::fd_limit::{DescriptorLimit, DescriptorUsers};

use super::outcome::{Check, Outcome, split_advice};
use super::subject::Subject;
use crate::{cpu_quota, memory_limit, sizing};

pub(super) const CHECKS: &[Check] = &[
    Check { name: "file descriptors", wanted: "enough for --connections-max on every worker", run: descriptors },
    Check { name: "locked memory", wanted: "64 KiB per shard, or 512 KiB with --driver glommio", run: locked_memory },
    Check { name: "memory", wanted: "a machine and cgroup limit above the server's worst case", run: memory },
    Check { name: "CPU quota", wanted: "no cgroup quota, or one core for each worker", run: cpu_quota },
    Check { name: "thread limit", wanted: "a cgroup limit that leaves room for all threads", run: thread_limit },
];

fn descriptors(subject: &Subject) -> Outcome {
    let Some([_, hard]) = resource_limits(subject, "Max open files") else { return Outcome::skip(NO_LIMITS) };
    // The server raises its soft limit to the hard limit.
    let limit = DescriptorLimit::new(hard);
    let settings = subject.settings();
    if let Err(error) = limit.check(settings.workers) {
        let message = error.to_string();
        let (found, fix) = split_advice(&message, "raise the limit");
        return Outcome::fail(found, fix);
    }
    let users = DescriptorUsers {
        workers: settings.workers,
        shards: subject.loaded.shards_count,
        segments_max: u64::MAX,
        nodes: settings.peer_listen.get().is_some().into(),
        extra_sockets: settings.extra_sockets_count(),
    };
    let description = limit.describe(settings.connections_max, users);
    let (found, requirement) = split_advice(&description, "");
    if limit.limits_connections(settings.connections_max, users) {
        return Outcome::warn(found, &format!("raise the limit or lower the setting: {requirement}"));
    }
    Outcome::pass(found)
}

/// Some kernels charge the queues of an io_uring to this limit.
fn locked_memory(subject: &Subject) -> Outcome {
    let Some([soft, _]) = resource_limits(subject, "Max locked memory") else { return Outcome::skip(NO_LIMITS) };
    let shard_bytes = if subject.settings().driver == DriverChoice::Glommio { 512 << 10 } else { 64 << 10 };
    let shards = u64::from(subject.loaded.shards_count);
    let found = format!("{} for {}", soft.map_or("unlimited".to_owned(), format_bytes), format_count(shards, "shard"));
    if soft.is_none_or(|bytes| bytes >= shard_bytes * shards) {
        return Outcome::pass(found);
    }
    Outcome::warn(found, "set LimitMEMLOCK=infinity in the systemd unit, or run `ulimit -l unlimited` in the shell")
}

fn memory(subject: &Subject) -> Outcome {
    const FIX: &str = "raise the memory limit";
    let limit = memory_limit::process_bytes(&subject.process());
    let needed = sizing::planned_bytes(&subject.loaded);
    let found = format!("{} available; the server uses at most {}", format_bytes(limit), format_bytes(needed));
    match &subject.memory_fit {
        Err(error) => Outcome::fail(found, split_advice(&error.to_string(), FIX).1),
        Ok(Some(warning)) => Outcome::warn(found, split_advice(warning, FIX).1),
        Ok(None) if needed > limit => Outcome::warn(found, "lower --memory-bytes-max, or raise the memory limit"),
        Ok(None) => Outcome::pass(found),
    }
}

fn cpu_quota(subject: &Subject) -> Outcome {
    let workers = subject.settings().workers;
    let workers_text = format_count(workers.into(), "worker");
    let Some(cores) = cpu_quota::process_cores(&subject.process()) else {
        return Outcome::pass(format!("no quota, {workers_text}"));
    };
    let found = format!("a quota of {cores:.1} cores, {workers_text}");
    // Without --workers, a running server has derived its number of workers from its own quota.
    if cores >= f64::from(workers) || (cores >= 1. && subject.is_running() && !subject.has_fixed_workers) {
        return Outcome::pass(found);
    }
    Outcome::warn(found, "raise or remove the quota, or lower --workers: a throttled worker stalls all its appends")
}

fn thread_limit(subject: &Subject) -> Outcome {
    let read = |cgroup: &Path| fs::read_to_string(cgroup.join("pids.max")).ok()?.trim().parse::<u64>().ok();
    let cgroups = memory_limit::cgroup_directories(&subject.process(), "pids");
    let Some(limit) = cgroups.iter().filter_map(|cgroup| read(cgroup)).min() else { return Outcome::pass("no limit") };
    let shard_threads = SHARD_THREADS * u64::from(subject.loaded.shards_count);
    let needed = OTHER_THREADS + u64::from(subject.settings().workers) + shard_threads;
    let found = format!("a limit of {limit}; the server may need about {needed}");
    if limit >= needed {
        return Outcome::pass(found);
    }
    Outcome::warn(found, "raise TasksMax in the systemd unit, or the PID limit of the container")
}

/// The housekeeper, the table builder, and the threads that perform log I/O.
const SHARD_THREADS: u64 = 8;
/// The threads for the tier, compaction, signals and the server log, with a margin.
const OTHER_THREADS: u64 = 32;

const NO_LIMITS: &str = "the limits of the process cannot be read";

/// Returns the soft and the hard limit of a resource, where `None` is unlimited.
fn resource_limits(subject: &Subject, name: &str) -> Option<[Option<u64>; 2]> {
    let table = fs::read_to_string(subject.process().join("limits")).ok()?;
    let mut limits = table.lines().find_map(|line| line.strip_prefix(name))?.split_whitespace();
    Some([limits.next()?.parse().ok(), limits.next()?.parse().ok()])
}
