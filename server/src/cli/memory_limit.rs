//! Detection of the memory that this process may use.

use std::fs;
use std::path::{Path, PathBuf};

/// Returns the machine's memory or this process's cgroup limit, whichever is lower, in bytes.
#[must_use]
pub(crate) fn machine_bytes() -> u64 {
    let meminfo = fs::read_to_string("/proc/meminfo").unwrap_or_default();
    let cgroups = fs::read_to_string("/proc/self/cgroup").unwrap_or_default();
    let limit = cgroup_limit(Path::new("/sys/fs/cgroup"), &cgroups);
    limit.unwrap_or(u64::MAX).min(total_bytes(&meminfo).unwrap_or(MACHINE_BYTES_FALLBACK))
}

fn total_bytes(meminfo: &str) -> Option<u64> {
    let line = meminfo.lines().find_map(|line| line.strip_prefix("MemTotal:"))?;
    line.trim().strip_suffix("kB")?.trim().parse::<u64>().ok()?.checked_mul(1024)
}

/// Returns the lowest memory limit of this process's cgroup and its ancestors, in bytes.
///
/// `cgroups` is the content of `/proc/self/cgroup`, whose lines are `number:controllers:path`. In cgroup v2 the list of
/// controllers is empty.
fn cgroup_limit(mount: &Path, cgroups: &str) -> Option<u64> {
    let (v2_file, v1_file) = ("memory.max", "memory.limit_in_bytes");
    let mut limits = Vec::new();
    for line in cgroups.lines() {
        let mut fields = line.splitn(3, ':').skip(1);
        let (Some(controllers), Some(path)) = (fields.next(), fields.next()) else { continue };
        let (root, file) = match controllers {
            "" => (mount.to_owned(), v2_file),
            "memory" => (mount.join("memory"), v1_file),
            _ => continue,
        };
        let cgroup: PathBuf = root.join(path.trim_start_matches('/'));
        let ancestors = cgroup.ancestors().take_while(|cgroup| cgroup.starts_with(&root));
        // An unlimited cgroup reports `max` (v2) or a huge number (v1).
        limits.extend(
            ancestors.filter_map(|cgroup| fs::read_to_string(cgroup.join(file)).ok()?.trim().parse::<u64>().ok()),
        );
    }
    limits.into_iter().min()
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
        let limit = |cgroups| cgroup_limit(dir.path(), cgroups);
        assert_eq!(limit("0::/pod/server\n"), Some(1 << 30));
        assert_eq!(limit("4:memory:/old\n1:cpu,cpuacct:/pod\n"), Some(512 << 20));
        assert_eq!(limit("0::/pod/server\n4:memory:/old\n"), Some(512 << 20));
        assert_eq!(limit("0::/\n"), None);
        assert_eq!(limit(""), None);
    }
}
