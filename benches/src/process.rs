//! CPU and memory use of the server's processes, read from `/proc`.

use std::fs;
use std::iter::Sum;
use std::time::Duration;

/// The process IDs of the server's nodes. Empty if they are unknown.
#[derive(Debug, Clone)]
pub(crate) struct ServerProcesses(pub(crate) Vec<u32>);

impl ServerProcesses {
    /// Returns the CPU time of all nodes together, or `None` if a process is unknown or has exited.
    pub(crate) fn cpu_time(&self) -> Option<Duration> {
        self.sum(cpu_time)
    }

    /// Like [`Self::cpu_time`], for the resident memory in bytes.
    pub(crate) fn resident_bytes(&self) -> Option<u64> {
        self.sum(resident_bytes)
    }

    fn sum<T: Sum>(&self, read: fn(u32) -> Option<T>) -> Option<T> {
        if self.0.is_empty() { None } else { self.0.iter().copied().map(read).sum() }
    }
}

/// Returns the total user and system time of all threads of a process, or `None` if the process does not exist.
fn cpu_time(pid: u32) -> Option<Duration> {
    let stat = fs::read_to_string(format!("/proc/{pid}/stat")).ok()?;
    let ticks = cpu_ticks(&stat)?;
    Some(Duration::from_secs_f64(ticks as f64 / rustix::param::clock_ticks_per_second() as f64))
}

/// Returns the resident memory of a process in bytes.
fn resident_bytes(pid: u32) -> Option<u64> {
    let status = fs::read_to_string(format!("/proc/{pid}/status")).ok()?;
    let line = status.lines().find_map(|line| line.strip_prefix("VmRSS:"))?;
    Some(line.trim().strip_suffix("kB")?.trim().parse::<u64>().ok()? << 10)
}

/// Parses utime + stime from `/proc/PID/stat`. The process name is in parentheses and may contain spaces.
fn cpu_ticks(stat: &str) -> Option<u64> {
    let fields: Vec<&str> = stat.rsplit_once(')')?.1.split_whitespace().collect();
    // Field 3 is the first field after the name. utime is field 14, and stime is field 15.
    let at = |number: usize| fields.get(number - 3)?.parse::<u64>().ok();
    Some(at(14)? + at(15)?)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_name_with_spaces_and_parentheses_does_not_shift_the_fields() {
        let stat = "7 (a b) c) S 1 7 7 0 -1 4194560 100 0 0 0 31 11 0 0 20 0 1 0 5";
        assert_eq!(cpu_ticks(stat), Some(42));
        assert_eq!(cpu_ticks("7 (x) S 1"), None);
    }

    #[test]
    fn this_process_uses_memory() {
        let pid = std::process::id();
        assert!(cpu_time(pid).is_some());
        assert!(resident_bytes(pid).expect("alive") > 100_000);
    }
}
