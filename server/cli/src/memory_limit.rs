//! Detection of the memory that a process may use, and of the cgroups that limit it.

use std::fs;
use std::path::{Path, PathBuf};

/// Returns the machine's memory or this process's cgroup limit, whichever is lower, in bytes.
#[must_use]
pub(crate) fn machine_bytes() -> u64 {
    process_bytes(Path::new("/proc/self"))
}

/// Like [`machine_bytes`], for the process with this directory in `/proc`.
#[must_use]
pub(crate) fn process_bytes(process: &Path) -> u64 {
    let meminfo = fs::read_to_string("/proc/meminfo").unwrap_or_default();
    let limit = lowest_limit(&cgroup_directories(process, "memory"));
    limit.unwrap_or(u64::MAX).min(total_bytes(&meminfo).unwrap_or(MACHINE_BYTES_FALLBACK))
}

/// Returns the directories of a process's cgroups for `controller`, and those of their ancestors.
#[must_use]
pub(crate) fn cgroup_directories(process: &Path, controller: &str) -> Vec<PathBuf> {
    let cgroups = fs::read_to_string(process.join("cgroup")).unwrap_or_default();
    enclosing_cgroups(Path::new("/sys/fs/cgroup"), &cgroups, controller)
}

fn total_bytes(meminfo: &str) -> Option<u64> {
    let line = meminfo.lines().find_map(|line| line.strip_prefix("MemTotal:"))?;
    line.trim().strip_suffix("kB")?.trim().parse::<u64>().ok()?.checked_mul(1024)
}

/// `cgroups` is the content of `/proc/PID/cgroup`, whose lines are `number:controllers:path`. In cgroup v2 the list of
/// controllers is empty.
fn enclosing_cgroups(mount: &Path, cgroups: &str, controller: &str) -> Vec<PathBuf> {
    let mut directories = Vec::new();
    for line in cgroups.lines() {
        let mut fields = line.splitn(3, ':').skip(1);
        let Some(controllers) = fields.next() else { continue };
        let Some(path) = fields.next() else { continue };
        let root = match controllers {
            "" => mount.to_owned(),
            _ if controllers.split(',').any(|name| name == controller) => mount.join(controller),
            _ => continue,
        };
        let cgroup: PathBuf = root.join(path.trim_start_matches('/'));
        directories.extend(cgroup.ancestors().take_while(|cgroup| cgroup.starts_with(&root)).map(Path::to_owned));
    }
    directories
}

/// Returns the lowest memory limit of the cgroups in bytes. An unlimited one reports `max` (v2) or a huge number (v1).
fn lowest_limit(cgroups: &[PathBuf]) -> Option<u64> {
    let files = cgroups.iter().flat_map(|cgroup| ["memory.max", "memory.limit_in_bytes"].map(|name| cgroup.join(name)));
    files.filter_map(|file| fs::read_to_string(file).ok()?.trim().parse().ok()).min()
}

/// The memory size that is assumed if `/proc/meminfo` cannot be read.
const MACHINE_BYTES_FALLBACK: u64 = 4 << 30;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn total_memory_is_parsed_from_meminfo() {
        assert_eq!(total_bytes("MemTotal:       24737904 kB\nMemFree:  1 kB\n"), Some(24_737_904 << 10));
        assert_eq!(total_bytes("MemFree: 1 kB\n"), None);
        assert_eq!(total_bytes("MemTotal: much\n"), None);
    }

    #[test]
    fn lowest_limit_of_the_enclosing_cgroups_applies() {
        let dir = tempfile::tempdir().unwrap();
        let write = |path: &str, text: &str| {
            let path = dir.path().join(path);
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            fs::write(path, text).unwrap();
        };
        write("pod/memory.max", "1073741824\n");
        write("pod/server/memory.max", "max\n");
        write("memory/old/memory.limit_in_bytes", "536870912\n");
        let limit = |cgroups| lowest_limit(&enclosing_cgroups(dir.path(), cgroups, "memory"));
        assert_eq!(limit("0::/pod/server\n"), Some(1 << 30));
        assert_eq!(limit("4:memory:/old\n1:cpu,cpuacct:/pod\n"), Some(512 << 20));
        assert_eq!(limit("0::/pod/server\n4:memory:/old\n"), Some(512 << 20));
        assert_eq!(limit("0::/\n"), None);
        assert_eq!(limit(""), None);
    }
}
