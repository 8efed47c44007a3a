//! A description of the benchmark machine, which is needed to interpret the results.

use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::time::{SystemTime, UNIX_EPOCH};

use serde::Serialize;

use crate::directory;

/// The machine description in the JSON report.
#[derive(Debug, Serialize)]
pub(crate) struct Machine {
    date: String,
    kernel: String,
    cpus: usize,
    cpu_model: String,
    memory_bytes: u64,
    /// The one-minute load average at the start of the run.
    load_average: Option<f64>,
    /// The directory of the disk baseline and of the temporary server, or its first drive. Absent without either.
    directory: Option<String>,
    pub(crate) file_system: Option<String>,
    /// The device that holds the directory.
    disk: Option<DiskInfo>,
}

/// A block device as described by sysfs. Attributes that the kernel does not report are absent.
#[derive(Debug, Serialize)]
struct DiskInfo {
    device: String,
    size_bytes: Option<u64>,
    write_cache: Option<String>,
    fua: Option<String>,
    scheduler: Option<String>,
    rotational: Option<String>,
    logical_block_bytes: Option<String>,
    physical_block_bytes: Option<String>,
}

impl Machine {
    pub(crate) fn describe(dir: Option<&Path>) -> Self {
        let cpuinfo = fs::read_to_string("/proc/cpuinfo").unwrap_or_default();
        let meminfo = fs::read_to_string("/proc/meminfo").unwrap_or_default();
        let memory_kib = value_of(&meminfo, "MemTotal").and_then(|v| v.split(' ').next()?.parse::<u64>().ok());
        Self {
            date: utc(SystemTime::now()),
            kernel: read_line(Path::new("/proc/sys/kernel/osrelease")).unwrap_or_default(),
            cpus: cpus_count(),
            cpu_model: value_of(&cpuinfo, "model name").unwrap_or_default().to_owned(),
            memory_bytes: memory_kib.unwrap_or(0) << 10,
            load_average: read_line(Path::new("/proc/loadavg")).and_then(|line| line.split(' ').next()?.parse().ok()),
            directory: dir.map(|dir| dir.display().to_string()),
            file_system: dir.and_then(directory::file_system),
            disk: dir.and_then(DiskInfo::of_directory),
        }
    }

    /// Returns true if other programs kept more than half of the CPUs busy at the start of the run.
    pub(crate) fn is_busy(&self) -> bool {
        self.load_average.is_some_and(|load| load > self.cpus as f64 / 2.0)
    }

    /// Returns a one-line summary for the terminal.
    pub(crate) fn line(&self) -> String {
        let gib = self.memory_bytes as f64 / f64::from(1 << 30);
        let disk = self.disk.as_ref().map_or(String::new(), |disk| {
            let or_unknown = |value: &Option<String>| value.clone().unwrap_or_else(|| "?".to_owned());
            format!(", {} (write cache {}, fua {})", disk.device, or_unknown(&disk.write_cache), or_unknown(&disk.fua))
        });
        format!("{}, Linux {}, {} x {}, {gib:.1} GiB{disk}", self.date, self.kernel, self.cpus, self.cpu_model)
    }
}

impl DiskInfo {
    /// Describes the device that holds `dir`. Returns `None` if the file system has no block device.
    fn of_directory(dir: &Path) -> Option<Self> {
        let dev = fs::metadata(dir).ok()?.dev();
        let link = format!("/sys/dev/block/{}:{}", rustix::fs::major(dev), rustix::fs::minor(dev));
        let mut sys = fs::canonicalize(link).ok()?;
        let device = sys.file_name()?.to_string_lossy().into_owned();
        if !sys.join("queue").exists() {
            // A partition uses the queue of its parent disk.
            sys.pop();
        }
        let queue = |name: &str| read_line(&sys.join("queue").join(name));
        Some(Self {
            device,
            size_bytes: read_line(&sys.join("size")).and_then(|sectors| sectors.parse::<u64>().ok()).map(|s| s * 512),
            write_cache: queue("write_cache"),
            fua: queue("fua"),
            scheduler: queue("scheduler"),
            rotational: queue("rotational"),
            logical_block_bytes: queue("logical_block_size"),
            physical_block_bytes: queue("physical_block_size"),
        })
    }
}

/// Returns the number of CPUs that this process may use, within its affinity mask and its cgroup's quota.
pub(crate) fn cpus_count() -> usize {
    std::thread::available_parallelism().map_or(1, usize::from)
}

fn read_line(path: &Path) -> Option<String> {
    fs::read_to_string(path).ok().map(|text| text.trim().to_owned())
}

/// Returns the value of the first `key : value` line with this key.
fn value_of<'a>(text: &'a str, key: &str) -> Option<&'a str> {
    text.lines().filter_map(|line| line.split_once(':')).find(|(k, _)| k.trim() == key).map(|(_, v)| v.trim())
}

/// Formats a time as RFC 3339, with a precision of seconds.
fn utc(time: SystemTime) -> String {
    humantime::format_rfc3339_seconds(time.max(UNIX_EPOCH)).to_string()
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[test]
    fn dates_are_gregorian() {
        for (seconds, text) in [
            (0, "1970-01-01T00:00:00Z"),
            (951_782_399, "2000-02-28T23:59:59Z"),
            (951_782_400, "2000-02-29T00:00:00Z"),
            (1_795_564_800, "2026-11-25T00:00:00Z"),
        ] {
            assert_eq!(utc(UNIX_EPOCH + Duration::from_secs(seconds)), text);
        }
    }

    #[test]
    fn the_machine_has_a_kernel_and_cpus() {
        let machine = Machine::describe(Some(&std::env::temp_dir()));
        assert!(machine.cpus > 0 && !machine.kernel.is_empty() && machine.memory_bytes > 0);
    }
}
