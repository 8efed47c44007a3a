//! Checks of the data directory, its file system and its disk. Most of them apply to each drive too.

use std::fs;
use std::io;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use commands::mount::Mount;
use commands::output::format_bytes;
use commands::size::ByteSize;
use engine::driver::{DeviceProbe, DirectoryUser, DurabilityOp, METADATA_LOG_FACTOR, file_system_warning};
use node::settings::{SEGMENTS_MIN, Settings};
use rustix::fs::{Access, access};

use super::outcome::{Check, Outcome, split_advice};
use super::subject::Subject;
use crate::missing_volume;

pub(super) const CHECKS: &[Check] = &[
    Check { name: "data directory", wanted: "writable by the server's user", run: data_directory },
    Check {
        name: "file system",
        wanted: "ext4 or XFS on a local disk",
        run: |it| file_system(it.existing_directory()),
    },
    Check {
        name: "mount options",
        wanted: "writable, with write barriers",
        run: |it| mount_options(it.existing_directory()),
    },
    Check { name: "free space", wanted: "room for the log, with at least four segments per shard", run: free_space },
    Check {
        name: "O_DIRECT",
        wanted: "supported, so that the log bypasses the page cache",
        run: |it| direct_io(it.device()),
    },
    Check {
        name: "sync latency",
        wanted: "at most 2 ms, because every append waits for a sync",
        run: |it| sync_latency(it.device()),
    },
];

const SYNC_US_MAX: u64 = 2000;

fn data_directory(subject: &Subject) -> Outcome {
    let data = subject.settings().data.as_path();
    let existing = subject.existing_directory();
    let name = data.display();
    let user = rustix::process::geteuid().as_raw();
    if let Err(error) = missing_volume::check(subject.settings()) {
        let message = error.to_string();
        let (found, fix) = split_advice(&message, "mount the volume");
        return Outcome::fail(found, fix);
    }
    if !existing.is_dir() {
        return Outcome::fail(format!("{} is not a directory", existing.display()), "correct --data");
    }
    if let Err(error) = access(existing, Access::READ_OK | Access::WRITE_OK | Access::EXEC_OK) {
        let found = format!("user {user} cannot write to {}: {error}", existing.display());
        return Outcome::fail(
            found,
            &format!("run this command as the server's user, and make it the owner of {name}"),
        );
    }
    if data.parent().is_some_and(|parent| !parent.as_os_str().is_empty() && !parent.exists()) {
        return Outcome::warn(
            format!("the parent of {name} does not exist"),
            "check that the intended disk is mounted",
        );
    }
    match (fs::metadata(data).map(|metadata| metadata.uid()), subject.user) {
        (Err(_), _) => Outcome::pass(format!("{name} does not exist yet, and can be created")),
        (Ok(owner), Some(_)) if owner != user => Outcome::warn(
            format!("{name} belongs to user {owner}, but these checks ran as user {user}"),
            "run this command as the server's user, so that it checks that user's permissions",
        ),
        (Ok(_), None) => Outcome::pass(format!("{name} holds no data yet")),
        (Ok(_), Some(DirectoryUser::Process(process))) => Outcome::pass(format!("{name}, in use by process {process}")),
        (Ok(_), Some(DirectoryUser::UnknownProcess)) => Outcome::pass(format!("{name}, in use by another container")),
        (Ok(_), Some(DirectoryUser::Unused | DirectoryUser::UncleanShutdown(_))) => {
            Outcome::pass(format!("{name}, not in use"))
        }
    }
}

pub(super) fn file_system(dir: &Path) -> Outcome {
    const FIX: &str = "use a local disk with ext4 or XFS";
    if let Some(warning) = file_system_warning(dir) {
        let (found, fix) = split_advice(&warning, FIX);
        return Outcome::warn(found, fix);
    }
    let Some(Mount { kind, point, .. }) = Mount::of(dir) else { return Outcome::skip(NO_MOUNT) };
    let found = format!("{kind}, mounted at {}", point.display());
    if matches!(kind.as_str(), "ext4" | "xfs") { Outcome::pass(found) } else { Outcome::warn(found, FIX) }
}

pub(super) fn mount_options(dir: &Path) -> Outcome {
    Mount::of(dir).map_or_else(|| Outcome::skip(NO_MOUNT), |mount| judge_options(&mount))
}

fn judge_options(mount: &Mount) -> Outcome {
    let found = mount.options.join(",");
    let has = |option: &str| mount.options.iter().any(|present| present == option);
    if has("ro") {
        return Outcome::fail(found, "mount the file system read-write; `dmesg` shows whether it had an error");
    }
    match HARMFUL_OPTIONS.iter().find(|(option, _)| has(option)) {
        Some((option, harm)) => Outcome::warn(found, &format!("mount without `{option}`, which {harm}")),
        None => Outcome::pass(found),
    }
}

const UNSAFE_SYNC: &str = "can lose acknowledged records in a power failure";
const HARMFUL_OPTIONS: [(&str, &str); 4] = [
    ("nobarrier", UNSAFE_SYNC),
    ("barrier=0", UNSAFE_SYNC),
    ("data=journal", "writes everything twice and disables direct I/O"),
    ("sync", "slows down the preparation of segments and checkpoints"),
];

fn free_space(subject: &Subject) -> Outcome {
    let settings = subject.settings();
    let dir = settings.data.as_path();
    let is_new = !subject.has_data();
    let space = LogSpace { dir, shards_count: subject.loaded.shards_count.into(), is_new, is_drive: false };
    if !subject.settings().is_data_metadata_only() {
        return space.judge(settings);
    }
    let bytes = settings.segment_bytes.0.saturating_mul(SEGMENTS_MIN * METADATA_LOG_FACTOR);
    let log_bytes_max =
        ByteSize(if settings.log_bytes_max.0 > 0 { bytes.min(settings.log_bytes_max.0) } else { bytes });
    LogSpace { shards_count: 1, ..space }.judge(&Settings { log_bytes_max, ..settings.clone() })
}

/// A directory that holds logs, or will hold them.
pub(super) struct LogSpace<'a> {
    pub(super) dir: &'a Path,
    pub(super) shards_count: u64,
    /// False if the logs exist. They then have their own segment size.
    pub(super) is_new: bool,
    /// False for the data directory.
    pub(super) is_drive: bool,
}

impl LogSpace<'_> {
    pub(super) fn judge(&self, settings: &Settings) -> Outcome {
        let existing = self.dir.ancestors().find(|dir| dir.exists()).unwrap_or(Path::new("."));
        let Ok(space) = rustix::fs::statvfs(existing) else { return Outcome::skip(NO_MOUNT) };
        let free = space.f_bavail * space.f_frsize;
        let used = log_bytes(self.dir);
        let total = space.f_blocks * space.f_frsize;
        let default_limit = engine::driver::LogSpace { total, free, used }.default_limit(self.dir, self.is_drive);
        let limit = Some(settings.log_bytes_max.0).filter(|limit| *limit > 0).unwrap_or(default_limit);
        let [free_text, used_text, limit_text] = [free, used, limit].map(format_bytes);
        let found = format!("{free_text} free; the log uses {used_text} and may grow to {limit_text}");
        let minimum = settings.segment_bytes.0.saturating_mul(SEGMENTS_MIN * self.shards_count);
        if self.is_new && limit.min(free) < minimum {
            let fix = format!("provide {} for the log, or lower --shards or --segment-bytes", format_bytes(minimum));
            Outcome::fail(found, &fix)
        } else if limit > free + used || free < settings.segment_bytes.0 {
            Outcome::warn(found, "free disk space, enlarge the volume, or lower --log-bytes-max")
        } else {
            Outcome::pass(found)
        }
    }
}

/// Returns the size of the logs of all shards.
fn log_bytes(data: &Path) -> u64 {
    let entries = |dir: PathBuf| fs::read_dir(dir).into_iter().flatten().flatten();
    let files = entries(data.join("log")).flat_map(|shard| entries(shard.path()));
    files.filter_map(|file| file.metadata().ok()).map(|metadata| metadata.len()).sum()
}

pub(super) fn direct_io(device: &io::Result<DeviceProbe>) -> Outcome {
    match device {
        Ok(device) if device.direct => Outcome::pass("supported"),
        Ok(_) => Outcome::warn("O_DIRECT is not supported", "use a local disk with ext4 or XFS"),
        Err(error) => Outcome::fail(format!("cannot write a test file: {error}"), "make the directory writable"),
    }
}

pub(super) fn sync_latency(device: &io::Result<DeviceProbe>) -> Outcome {
    let Some(device) = device.as_ref().ok().filter(|device| device.write_sync_p50_us > 0) else {
        return Outcome::skip("cannot write a test file");
    };
    let method = device.durability();
    let median_us = match method {
        DurabilityOp::WriteThenSync => device.write_sync_p50_us,
        DurabilityOp::DsyncWrite => device.dsync_p50_us,
    };
    let found = format!("median {:.2} ms for 4 KiB ({method})", median_us as f64 / 1000.);
    if median_us <= SYNC_US_MAX {
        return Outcome::pass(found);
    }
    Outcome::warn(found, "use a local NVMe disk with power-loss protection, and stop other programs that write to it")
}

const NO_MOUNT: &str = "the file system cannot be determined";

#[cfg(test)]
mod tests {
    use super::super::outcome::Status;
    use super::*;

    const TABLE: &str = "/dev/a / ext4 rw,errors=remount-ro 0 0\n/dev/b /my\\040data ext4 rw 0 0\n\
                         /dev/c /my\\040data xfs rw,nobarrier 0 0\n/dev/d /my ext4 ro 0 0\n";

    #[test]
    fn the_innermost_and_latest_mount_is_judged() {
        for (dir, kind, status) in
            [("/my data/x", "xfs", Status::Warn), ("/my/x", "ext4", Status::Fail), ("/mydata", "ext4", Status::Pass)]
        {
            let mount = Mount::find(TABLE, Path::new(dir)).unwrap();
            assert_eq!((mount.kind.as_str(), judge_options(&mount).status), (kind, status), "{dir}");
        }
    }
}
