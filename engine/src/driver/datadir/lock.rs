//! Exclusive locking of a data directory, and identification of the lock holder.
//!
//! There are three kinds of lock:
//!
//! - `millrace.lock` holds the owner's process ID. It is locked too.
//! - The directory itself is locked, because the lock file could be removed while it is held.
//! - Segments that are being written are locked, because I/O that the kernel completes after its process was killed
//!   keeps only its own file open.

use std::fs::{self, File, OpenOptions};
use std::io::{self, Read};
use std::os::unix::fs::{FileExt, MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::thread;
use std::time::{Duration, Instant};

use rustix::fs::{FlockOperation, flock};
use rustix::io::Errno;

use crate::driver::datadir::superblock::SUPERBLOCK_FILE;
use crate::driver::io::segment_files::{FILE_MODE, LogDir, SUPERBLOCK, is_out_of_space};
use crate::driver::start_error::StartError;

/// The locks of a data directory. No other process can open the directory until this value is dropped.
#[derive(Debug)]
pub(crate) struct DirectoryLock {
    /// The lock file. `None` if the directory is only inspected and has no lock file.
    file: Option<File>,
    _dir: File,
}

impl DirectoryLock {
    /// Locks a data directory for a server. If it is in use, the error names the owner.
    pub(crate) fn acquire(dir: &Path) -> Result<Self, StartError> {
        let path = dir.join(LOCK);
        let failed = |error| StartError::io("lock", &path)(error);
        let mut options = OpenOptions::new();
        options.read(true).write(true).create(true).truncate(false).mode(FILE_MODE);
        let file = options.open(&path).map_err(failed)?;
        let lock = Self::lock(dir, Some(file))?;
        // The process ID is only informational, so ignore a full file system.
        match lock.file.as_ref().map_or(Ok(()), write_pid) {
            Err(error) if !is_out_of_space(&error) => Err(failed(error)),
            Ok(()) | Err(_) => Ok(lock),
        }
    }

    /// Locks a directory for inspection, which keeps servers out. Modifies nothing.
    pub(crate) fn acquire_read_only(dir: &Path) -> Result<Self, StartError> {
        Self::lock(dir, File::open(dir.join(LOCK)).ok())
    }

    fn lock(dir: &Path, file: Option<File>) -> Result<Self, StartError> {
        let directory = File::open(dir).map_err(StartError::io("open", dir))?;
        let in_use = |held: &File| {
            let process = holder(held).or_else(|| read_pid(&dir.join(LOCK)));
            StartError::InUse { dir: dir.to_owned(), process }
        };
        if let Some(file) = &file {
            match lock_within(file, LOCK_TIMEOUT) {
                Ok(true) => {}
                Ok(false) => return Err(in_use(file)),
                Err(error) => return Err(StartError::io("lock", &dir.join(LOCK))(error)),
            }
        }
        // Some file systems cannot lock directories.
        match lock_within(&directory, LOCK_TIMEOUT) {
            Ok(false) => Err(in_use(&directory)),
            Ok(true) | Err(_) => Ok(Self { file, _dir: directory }),
        }
    }

    /// Records a clean shutdown by emptying the lock file.
    pub(crate) fn mark_clean_shutdown(&self) -> io::Result<()> {
        self.file.as_ref().map_or(Ok(()), |file| file.set_len(0))
    }
}

/// Writes this process's ID to the lock file. Overwrites in place, because the file system may be full.
fn write_pid(file: &File) -> io::Result<()> {
    let pid = format!("{}\n", std::process::id());
    file.write_all_at(pid.as_bytes(), 0)?;
    file.set_len(pid.len() as u64)
}

/// Waits until no process has a segment of this log open for writing, and the kernel has finished the I/O of any killed
/// process.
pub(crate) fn wait_for_writers(dir: &Path, log: &LogDir) -> Result<(), StartError> {
    let list = || StartError::io("list", log.path());
    let until = Instant::now() + WRITERS_TIMEOUT;
    for entry in fs::read_dir(log.path()).map_err(list())? {
        let path = entry.map_err(list())?.path();
        if path.extension().is_none_or(|extension| extension != "seg" && extension != "tmp") {
            continue;
        }
        let file = File::open(&path).map_err(StartError::io("open", &path))?;
        // As for the directory, proceed if the file system does not support the lock.
        if let Ok(false) = lock_within(&file, until.saturating_duration_since(Instant::now())) {
            return Err(StartError::InUse { dir: dir.to_owned(), process: holder(&file) });
        }
    }
    Ok(())
}

/// Tries to lock `file` for up to `time`, and returns whether that succeeded. Retries are needed because a process that
/// only checks the lock holds it briefly.
fn lock_within(file: &File, time: Duration) -> io::Result<bool> {
    let until = Instant::now() + time;
    loop {
        match flock(file, FlockOperation::NonBlockingLockExclusive) {
            Ok(()) => return Ok(true),
            Err(Errno::WOULDBLOCK) if Instant::now() >= until => return Ok(false),
            Err(Errno::WOULDBLOCK) => thread::sleep(LOCK_POLL_INTERVAL),
            Err(Errno::INTR) => {}
            Err(errno) => return Err(errno.into()),
        }
    }
}

/// The process that uses a data directory, if any.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum DirectoryUser {
    /// The process with this ID.
    Process(u32),
    /// A process that is not visible to this one, for example in another PID namespace.
    UnknownProcess,
    /// No process. The last owner shut down cleanly, or there was none.
    Unused,
    /// No process. The last owner had this ID and did not shut down cleanly.
    UncleanShutdown(u32),
}

/// Returns the process that uses a data directory.
///
/// # Errors
///
/// If `dir` is not a data directory, or its locks cannot be checked.
pub fn directory_user(dir: &Path) -> io::Result<DirectoryUser> {
    if !SUPERBLOCK_FILE.exists(dir) {
        fs::metadata(dir.join(SUPERBLOCK))?;
    }
    let pid = read_pid(&dir.join(LOCK));
    for path in [dir.join(LOCK), dir.to_owned()] {
        let file = match File::open(path) {
            Ok(file) => file,
            Err(error) if error.kind() == io::ErrorKind::NotFound => continue,
            Err(error) => return Err(error),
        };
        if flock(&file, FlockOperation::NonBlockingLockShared) == Err(Errno::WOULDBLOCK) {
            let verified_pid =
                pid.filter(|process| holds_directory_lock(*process, Some(dir)).is_ok_and(|holds_lock| holds_lock));
            return Ok(holder(&file).or(verified_pid).map_or(DirectoryUser::UnknownProcess, DirectoryUser::Process));
        }
    }
    Ok(pid.map_or(DirectoryUser::Unused, DirectoryUser::UncleanShutdown))
}

/// Returns whether `process` holds the locks of the data directory `dir`, or of any data directory if `dir` is `None`.
///
/// # Errors
///
/// If the process does not exist, or permission to inspect it is denied.
pub fn holds_directory_lock(process: u32, dir: Option<&Path>) -> io::Result<bool> {
    let identity = |path: PathBuf| fs::metadata(path).ok().map(|file| (file.dev(), file.ino()));
    let wanted = dir.map(|dir| [identity(dir.join(LOCK)), identity(dir.to_owned())]);
    for entry in fs::read_dir(format!("/proc/{process}/fd"))? {
        let descriptor = entry?;
        let is_match = match &wanted {
            Some(wanted) => {
                let actual = identity(descriptor.path());
                actual.is_some() && wanted.contains(&actual)
            }
            None => fs::read_link(descriptor.path())
                .is_ok_and(|target| target.file_name().is_some_and(|name| name.to_string_lossy().starts_with(LOCK))),
        };
        let info = Path::new("/proc").join(process.to_string()).join("fdinfo").join(descriptor.file_name());
        if is_match && fs::read_to_string(info).is_ok_and(|info| info.contains("FLOCK")) {
            return Ok(true);
        }
    }
    Ok(false)
}

/// Returns the process that holds the lock on `file`, if `/proc/locks` shows it.
fn holder(file: &File) -> Option<u32> {
    let file = file.metadata().ok()?;
    let major = rustix::fs::major(file.dev());
    let minor = rustix::fs::minor(file.dev());
    let inode_key = format!("{major:02x}:{minor:02x}:{}", file.ino());
    holder_in(&fs::read_to_string("/proc/locks").ok()?, &inode_key)
}

/// Finds the lock holder in `/proc/locks`, whose lines look like `1: FLOCK  ADVISORY  WRITE 4242 fd:01:131074 0 EOF`.
fn holder_in(locks: &str, inode_key: &str) -> Option<u32> {
    locks.lines().find_map(|line| {
        let fields: Vec<&str> = line.split_whitespace().collect();
        let [_, "FLOCK", _, _, process, at, ..] = fields[..] else { return None };
        (at == inode_key).then(|| process.parse().ok().filter(|process| *process > 0))?
    })
}

/// Reads the process ID from a lock file.
fn read_pid(path: &Path) -> Option<u32> {
    let mut text = String::new();
    File::open(path).ok()?.read_to_string(&mut text).ok()?;
    text.trim().parse().ok()
}

pub(crate) const LOCK: &str = "millrace.lock";
/// A lock that is held for longer than this belongs to a running owner.
const LOCK_TIMEOUT: Duration = Duration::from_millis(200);
/// Maximum wait for a slow device to finish the I/O of a killed process.
const WRITERS_TIMEOUT: Duration = Duration::from_secs(10);
const LOCK_POLL_INTERVAL: Duration = Duration::from_millis(10);

#[cfg(test)]
mod tests {
    use super::*;
    use crate::driver::io::segment_files::{OpenMode, create_private_dir, create_private_file, open_log_file};

    #[test]
    fn a_directory_whose_lock_file_was_removed_is_still_owned() {
        let dir = tempfile::tempdir().unwrap();
        fs::write(dir.path().join(SUPERBLOCK), b"").unwrap();
        let owner = DirectoryLock::acquire(dir.path()).unwrap();
        let pid = std::process::id();
        assert!(holds_directory_lock(pid, Some(dir.path())).unwrap());
        for removed in [false, true] {
            if removed {
                fs::remove_file(dir.path().join(LOCK)).unwrap();
            }
            assert_eq!(directory_user(dir.path()).unwrap(), DirectoryUser::Process(pid));
            let error = DirectoryLock::acquire(dir.path()).unwrap_err().to_string();
            assert!(error.ends_with(&format!("is in use by process {pid}")), "{error}");
        }
        drop(owner);
        drop(DirectoryLock::acquire(dir.path()).unwrap());
        assert_eq!(directory_user(dir.path()).unwrap(), DirectoryUser::UncleanShutdown(pid));
    }

    #[test]
    fn a_read_only_lock_modifies_nothing() {
        let dir = tempfile::tempdir().unwrap();
        let lock = DirectoryLock::acquire_read_only(dir.path()).unwrap();
        assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 0);
        assert!(matches!(DirectoryLock::acquire_read_only(dir.path()), Err(StartError::InUse { .. })));
        drop(lock);
        drop(DirectoryLock::acquire(dir.path()).unwrap());
        let before = fs::read(dir.path().join(LOCK)).unwrap();
        drop(DirectoryLock::acquire_read_only(dir.path()).unwrap());
        assert_eq!(fs::read(dir.path().join(LOCK)).unwrap(), before);
    }

    #[test]
    fn a_segment_that_is_being_written_is_waited_for() {
        let dir = tempfile::tempdir().unwrap();
        let log = LogDir::new(dir.path(), model::ShardId(0));
        create_private_dir(log.path()).unwrap();
        let segment = log.segment(crate::log::SegmentNo(1));
        create_private_file(&segment).unwrap();
        let writing = open_log_file(&segment, false, OpenMode::ReadWrite).unwrap();
        let writer = thread::spawn(move || {
            thread::sleep(Duration::from_millis(300));
            drop(writing);
        });
        let started = Instant::now();
        wait_for_writers(dir.path(), &log).unwrap();
        assert!(started.elapsed() >= Duration::from_millis(200));
        writer.join().unwrap();
    }

    #[test]
    fn the_lock_holder_is_parsed_from_proc_locks() {
        let locks = "1: POSIX  ADVISORY  WRITE 7 fd:01:99 0 EOF\n2: FLOCK  ADVISORY  WRITE 4242 fd:01:131074 0 EOF\n\
                     2: -> FLOCK  ADVISORY  WRITE 8 fd:01:131074 0 EOF\n3: FLOCK  ADVISORY  WRITE 0 00:2a:5 0 EOF\n";
        assert_eq!(holder_in(locks, "fd:01:131074"), Some(4242));
        for unknown in ["fd:01:99", "00:2a:5", "fd:01:1"] {
            assert_eq!(holder_in(locks, unknown), None, "{unknown}");
        }
    }
}
