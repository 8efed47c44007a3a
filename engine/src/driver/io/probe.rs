//! Device probe. Chooses the method of durable writes from the device's cache properties in sysfs and a short latency
//! measurement.

use std::fmt;
use std::fs::{self, File, OpenOptions};
use std::io::{self, IoSlice};
use std::os::fd::AsFd;
use std::os::unix::fs::{FileExt, MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use rustix::fs::OFlags;
use rustix::io::{ReadWriteFlags, pwritev2};

use crate::driver::io::segment_files::{FILE_MODE, SUPERBLOCK, is_out_of_space};
use crate::log::BLOCK_BYTES;
use crate::log::buffer::AlignedBuf;

/// The method by which an extent is made durable.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum DurabilityOp {
    /// A write followed by `fdatasync`. This is suitable for every device.
    WriteThenSync,
    /// A single write with `RWF_DSYNC`. Used only if the device has no volatile cache or supports force unit access
    /// (FUA). On other devices the kernel flushes from a low-priority thread, which stalls for scheduler ticks.
    DsyncWrite,
}

impl fmt::Display for DurabilityOp {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::WriteThenSync => "write + fdatasync",
            Self::DsyncWrite => "write with O_DSYNC",
        })
    }
}

/// The properties of the device that holds a directory.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct DeviceProbe {
    /// True if the device supports force unit access (`queue/fua`). `None` if no block device was found.
    pub fua: Option<bool>,
    /// True if the device has no volatile cache (`queue/write_cache` is "write through").
    pub write_through: Option<bool>,
    /// True if the file system supports `O_DIRECT`.
    pub direct: bool,
    /// Median latency of a 4 KiB write with `fdatasync`, in microseconds. 0 if there was no free space for the
    /// measurement.
    pub write_sync_p50_us: u64,
    /// Median latency of a 4 KiB write with `RWF_DSYNC`, in microseconds.
    pub dsync_p50_us: u64,
}

impl DeviceProbe {
    /// Returns the fastest method that is suitable for the device.
    ///
    /// Without a volatile cache, the probe's two blocking calls take almost equally long. In an io_uring, however, a
    /// separate sync always needs a kernel thread.
    #[must_use]
    pub const fn durability(&self) -> DurabilityOp {
        let is_fua_faster = matches!(self.fua, Some(true)) && self.dsync_p50_us < self.write_sync_p50_us;
        if is_fua_faster || matches!(self.write_through, Some(true)) {
            DurabilityOp::DsyncWrite
        } else {
            DurabilityOp::WriteThenSync
        }
    }
}

impl fmt::Display for DeviceProbe {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let describe = |value: Option<bool>, yes: &'static str, no: &'static str| match value {
            Some(true) => yes,
            Some(false) => no,
            None => "unknown",
        };
        write!(
            f,
            "FUA: {}, write cache: {}, O_DIRECT: {}, ",
            describe(self.fua, "yes", "no"),
            describe(self.write_through, "write through", "write back"),
            if self.direct { "yes" } else { "no" },
        )?;
        if self.write_sync_p50_us == 0 {
            return f.write_str("latency not measured because the file system is full");
        }
        write!(
            f,
            "median 4 KiB write: {} us with fdatasync, {} us with O_DSYNC",
            self.write_sync_p50_us, self.dsync_p50_us
        )
    }
}

/// Probes the device by writing to a temporary file in `dir` for at most `PROBE_TIME_MAX`.
///
/// A full file system must not prevent startup. In that case nothing is measured.
///
/// # Errors
///
/// If the directory is not writable.
pub fn probe_device(dir: &Path) -> io::Result<DeviceProbe> {
    let path = dir.join(format!("probe.{}.tmp", std::process::id()));
    let measured = measure(&path);
    let removed = fs::remove_file(&path);
    let (direct, write_sync_p50_us, dsync_p50_us) = match measured {
        Err(error) if is_out_of_space(&error) => (supports_direct_io(dir), 0, 0),
        measured => {
            let measured = measured?;
            removed?;
            measured
        }
    };
    let queue = sysfs_queue_dir(dir);
    let read = |name: &str| queue.as_ref().and_then(|queue| fs::read_to_string(queue.join(name)).ok());
    Ok(DeviceProbe {
        fua: read("fua").map(|fua| fua.trim() == "1"),
        write_through: read("write_cache").map(|cache| cache.trim() == "write through"),
        direct,
        write_sync_p50_us,
        dsync_p50_us,
    })
}

/// Returns whether `O_DIRECT` works, and the median latencies with `fdatasync` and `RWF_DSYNC`.
fn measure(path: &Path) -> io::Result<(bool, u64, u64)> {
    let (file, direct) = open_scratch(path)?;
    let block = AlignedBuf::zeroed(BLOCK_BYTES * PROBE_BLOCKS_COUNT);
    // Fill the file first, so that the measured writes are overwrites, as in a log segment.
    file.write_all_at(block.as_slice(), 0)?;
    file.sync_all()?;
    let block = &block.as_slice()[..BLOCK_BYTES];
    let mut syncs_us = Vec::new();
    let mut dsyncs_us = Vec::new();
    let start = Instant::now();
    for round in 0..PROBE_ROUNDS_MAX {
        let offset = (round % PROBE_BLOCKS_COUNT * BLOCK_BYTES) as u64;
        // Alternate the methods, so that a load spike affects both.
        syncs_us.push(timed(|| {
            file.write_all_at(block, offset)?;
            file.sync_data()
        })?);
        dsyncs_us.push(timed(|| {
            let written = pwritev2(file.as_fd(), &[IoSlice::new(block)], offset, ReadWriteFlags::DSYNC)?;
            if written == block.len() { Ok(()) } else { Err(io::ErrorKind::WriteZero.into()) }
        })?);
        if start.elapsed() > PROBE_TIME_MAX {
            break;
        }
    }
    Ok((direct, median(syncs_us), median(dsyncs_us)))
}

fn open_scratch(path: &Path) -> io::Result<(File, bool)> {
    let mut options = OpenOptions::new();
    options.write(true).create(true).truncate(true).mode(FILE_MODE);
    let direct = options.clone().custom_flags(OFlags::DIRECT.bits().cast_signed()).open(path);
    match direct {
        Ok(file) => Ok((file, true)),
        Err(error) if error.kind() == io::ErrorKind::InvalidInput => Ok((options.open(path)?, false)),
        Err(error) => Err(error),
    }
}

/// Returns whether the file system supports `O_DIRECT`, by opening an existing file.
fn supports_direct_io(dir: &Path) -> bool {
    let direct = OFlags::DIRECT.bits().cast_signed();
    OpenOptions::new().read(true).custom_flags(direct).open(dir.join(SUPERBLOCK)).is_ok()
}

/// Returns a warning if `dir` is on a file system on which a sync does not guarantee durability.
#[must_use]
pub fn file_system_warning(dir: &Path) -> Option<String> {
    let magic = rustix::fs::statfs(dir).ok()?.f_type;
    let (name, risk) = durability_risk(u32::try_from(magic).ok()?)?;
    Some(format!("data directory {} is on {name}: {risk}", dir.display()))
}

/// Returns the name and durability risk of a file system, given its magic number (`linux/magic.h`).
const fn durability_risk(magic: u32) -> Option<(&'static str, &'static str)> {
    const MEMORY: &str = "all data will be lost on unmount or reboot. Use a local disk with ext4 or XFS";
    const LAYER: &str = "all data will be lost when the container is removed. Mount a volume at the data directory";
    const REMOTE: &str = "acknowledged records are durable only if the file server honors fsync, and two machines may be able to \
     open the directory at the same time. Use a local disk with ext4 or XFS";
    match magic {
        0x0102_1994 => Some(("tmpfs", MEMORY)),
        0x8584_58f6 => Some(("ramfs", MEMORY)),
        0x794c_7630 => Some(("overlayfs", LAYER)),
        0x6969 => Some(("NFS", REMOTE)),
        0xff53_4d42 | 0xfe53_4d42 | 0x517b => Some(("SMB", REMOTE)),
        0x0102_1997 => Some(("9p", REMOTE)),
        0x6573_5546 => Some(("FUSE", REMOTE)),
        _ => None,
    }
}

/// Returns microseconds, and at least 1, because 0 means that nothing was measured.
fn timed(work: impl FnOnce() -> io::Result<()>) -> io::Result<u64> {
    let start = Instant::now();
    work()?;
    Ok(u64::try_from(start.elapsed().as_micros()).unwrap_or(u64::MAX).max(1))
}

fn median(mut values: Vec<u64>) -> u64 {
    values.sort_unstable();
    values[values.len() / 2]
}

/// Returns the sysfs `queue` directory of the block device that holds `dir`. For a partition, returns that of the whole
/// disk.
fn sysfs_queue_dir(dir: &Path) -> Option<PathBuf> {
    let device = fs::metadata(dir).ok()?.dev();
    let major = rustix::fs::major(device);
    let minor = rustix::fs::minor(device);
    let block = fs::canonicalize(format!("/sys/dev/block/{major}:{minor}")).ok()?;
    [block.join("queue"), block.parent()?.join("queue")].into_iter().find(|queue| queue.is_dir())
}

/// Maximum number of writes with each method.
const PROBE_ROUNDS_MAX: usize = 24;
/// Size of the temporary file in blocks.
const PROBE_BLOCKS_COUNT: usize = 16;
/// Time after which the probe stops early on a slow device.
const PROBE_TIME_MAX: Duration = Duration::from_millis(60);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_probe_measures_and_leaves_nothing_behind() {
        let dir = tempfile::tempdir().unwrap();
        let probe = probe_device(dir.path()).unwrap();
        assert!(probe.write_sync_p50_us > 0 && probe.dsync_p50_us > 0, "{probe}");
        assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 0);
        println!("{}: {probe}", probe.durability());
    }

    #[test]
    fn volatile_and_remote_file_systems_cause_a_warning() {
        assert!(file_system_warning(Path::new("/proc")).is_none());
        assert!(durability_risk(0xef53).is_none(), "ext4");
        for magic in [0x0102_1994, 0x794c_7630, 0x6969, 0x0102_1997, 0x6573_5546] {
            assert!(durability_risk(magic).is_some());
        }
    }

    #[test]
    fn dsync_is_chosen_without_a_volatile_cache_or_if_fua_is_faster() {
        let probe = |fua, write_through, dsync_p50_us| DeviceProbe {
            fua,
            write_through,
            direct: true,
            write_sync_p50_us: 100,
            dsync_p50_us,
        };
        for (probe, expected) in [
            (probe(Some(false), Some(false), 50), DurabilityOp::WriteThenSync),
            (probe(None, None, 50), DurabilityOp::WriteThenSync),
            (probe(Some(true), Some(false), 50), DurabilityOp::DsyncWrite),
            (probe(Some(false), Some(true), 150), DurabilityOp::DsyncWrite),
            (probe(Some(true), Some(false), 150), DurabilityOp::WriteThenSync),
        ] {
            assert_eq!(probe.durability(), expected, "{probe}");
        }
    }
}
