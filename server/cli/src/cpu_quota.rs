//! Detection of the CPU quota of a process.

use std::fs;
use std::path::Path;

use crate::memory_limit::cgroup_directories;

/// Returns the lowest CPU quota of the cgroups of `process`, a directory in `/proc`, in cores.
///
/// Returns `None` if they have no quota.
#[must_use]
pub fn process_cores(process: &Path) -> Option<f64> {
    cgroup_directories(process, "cpu").iter().filter_map(|cgroup| quota_cores(cgroup)).reduce(f64::min)
}

/// Returns the CPU quota of a cgroup in cores, or `None` if it has no quota.
fn quota_cores(cgroup: &Path) -> Option<f64> {
    let read = |name: &str| fs::read_to_string(cgroup.join(name)).ok();
    let text = read("cpu.max").or_else(|| Some(read("cpu.cfs_quota_us")? + &read("cpu.cfs_period_us")?))?;
    // No quota is `max` in cgroup v2, and -1 in v1.
    let mut numbers = text.split_whitespace().map(|number| number.parse::<u32>().ok().map(f64::from));
    Some(numbers.next()?? / numbers.next()??)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cpu_quota_is_read_from_both_cgroup_versions() {
        let quota = |files: &[(&str, &str)]| {
            let dir = tempfile::tempdir().unwrap();
            files.iter().for_each(|(name, text)| fs::write(dir.path().join(name), text).unwrap());
            quota_cores(dir.path())
        };
        assert_eq!(quota(&[("cpu.max", "150000 100000\n")]), Some(1.5));
        assert_eq!(quota(&[("cpu.max", "max 100000\n")]), None);
        assert_eq!(quota(&[("cpu.cfs_quota_us", "50000\n"), ("cpu.cfs_period_us", "100000\n")]), Some(0.5));
        assert_eq!(quota(&[("cpu.cfs_quota_us", "-1\n"), ("cpu.cfs_period_us", "100000\n")]), None);
    }
}
