//! The data directory: its creation, validation, superblock and layout.
//!
//! ```text
//! DIR/millrace.toml                    superblock: format version and fixed parameters; written atomically
//! DIR/millrace.lock                    locked, like DIR itself, by the process that uses DIR
//! DIR/log-<shard>.begun                empty marker: the shard's log has had at least one segment
//! DIR/log/<shard>/<segment>.seg        a log segment (shard: two decimal digits; segment: sixteen hexadecimal digits)
//! DIR/log/<shard>/checkpoint           the current checkpoint
//! DIR/log/<shard>/checkpoint.2         its second copy
//! DIR/log/<shard>/*.tmp                incomplete files; removed at startup
//! ```

use std::fmt::Write as _;
use std::fs::{self, File};
use std::io::{self, Read, Write};
use std::path::{Path, PathBuf};

use model::ShardId;
use model::placement::Placement;

use crate::driver::config::{NodeConfig, Superblock};
use crate::driver::datadir::lock::{DirectoryLock, LOCK, wait_for_writers};
use crate::driver::datadir::placement;
use crate::driver::io::probe::file_system_warning;
use crate::driver::io::segment_files::{LogDir, MARKER_EXTENSION, SUPERBLOCK, create_private_dir, create_private_file};
use crate::driver::start_error::StartError;
use crate::driver::startup_report::pluralize;
use crate::format::FORMAT;
use crate::format::segment::SegmentHeader;
use crate::shard::segments_min;

/// An open data directory. No other process can open it until this value is dropped.
#[derive(Debug)]
pub(crate) struct DataDirectory {
    pub(crate) dir: PathBuf,
    pub(crate) superblock: Superblock,
    /// Warnings for the operator about ignored settings and durability risks.
    pub(crate) warnings: Vec<String>,
    lock: DirectoryLock,
    created: CreatedPaths,
}

/// Records which parts `open` created, so that they can be removed if startup fails.
#[derive(Debug, Clone, Copy, Default)]
struct CreatedPaths {
    dir: bool,
    superblock: bool,
}

impl DataDirectory {
    /// Opens the data directory of `config`, and creates it if it does not exist.
    pub(crate) fn open(config: &NodeConfig) -> Result<Self, StartError> {
        let dir = config.dir.clone();
        let mut created = CreatedPaths { dir: !dir.exists(), superblock: false };
        create_private_dir(&dir).map_err(StartError::io("create directory", &dir))?;
        check_version(&dir)?;
        let lock = DirectoryLock::acquire(&dir)?;
        let file = dir.join(SUPERBLOCK);
        let mut warnings: Vec<String> = file_system_warning(&dir).into_iter().collect();
        let superblock = match fs::read(&file) {
            Ok(bytes) => {
                let superblock = parse(&bytes).map_err(|error| error.into_start_error(&dir))?;
                check_settings(config, &superblock, &mut warnings)?;
                superblock
            }
            Err(error) if error.kind() == io::ErrorKind::NotFound => {
                check_is_new(&dir)?;
                created.superblock = true;
                let superblock = new_superblock(config)?;
                if let Err(error) = create(&superblock, &dir) {
                    Self { dir, superblock, warnings, lock, created }.remove_created();
                    return Err(error);
                }
                superblock
            }
            Err(error) => return Err(StartError::io("read", &file)(error)),
        };
        let directory = Self { dir, superblock, warnings, lock, created };
        for log in directory.log_dirs() {
            directory.prepare(&log)?;
        }
        // A process that was killed while creating these directories may have left unsynced entries.
        for dir in [directory.dir.join("log"), directory.dir.clone()] {
            sync_dir(&dir).map_err(StartError::io("sync", &dir))?;
        }
        Ok(directory)
    }

    /// Opens an existing data directory for inspection, without modifying it.
    pub(crate) fn open_existing(dir: &Path) -> Result<Self, StartError> {
        let file = dir.join(SUPERBLOCK);
        let bytes = match fs::read(&file) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => {
                check_is_new(dir)?;
                return Err(StartError::io("read", &file)(error));
            }
            read => read.map_err(StartError::io("read", &file))?,
        };
        check_version(dir)?;
        let lock = DirectoryLock::acquire_read_only(dir)?;
        let superblock = parse(&bytes).map_err(|error| error.into_start_error(dir))?;
        let directory =
            Self { dir: dir.to_owned(), superblock, warnings: Vec::new(), lock, created: CreatedPaths::default() };
        for log in directory.log_dirs() {
            directory.check_presence(&log)?;
        }
        Ok(directory)
    }

    /// Records a clean shutdown.
    pub(crate) fn mark_clean_shutdown(&self) -> io::Result<()> {
        self.lock.mark_clean_shutdown()
    }

    /// Removes the files that `open` created, so that a failed first start does not fix any parameters. No shard may be
    /// running.
    pub(crate) fn remove_created(self) {
        // Only empty directories are removed. Anything that remains is harmless.
        if self.created.superblock {
            let _ = fs::remove_file(self.dir.join(SUPERBLOCK));
            let _ = fs::remove_file(self.dir.join(SUPERBLOCK_TMP));
            for log in self.log_dirs() {
                let _ = fs::remove_dir(log.path());
            }
            let _ = fs::remove_dir(self.dir.join("log"));
        }
        if self.created.dir {
            let _ = fs::remove_file(self.dir.join(LOCK));
            let _ = fs::remove_dir(&self.dir);
        }
    }

    fn log_dirs(&self) -> impl Iterator<Item = LogDir> + '_ {
        (0..self.superblock.placement.shards_count).map(|shard| self.log_dir(ShardId(shard)))
    }

    pub(crate) fn log_dir(&self, shard: ShardId) -> LogDir {
        LogDir::new(&self.dir, shard)
    }

    /// Returns the maximum number of segments of all shards together, given their limit in bytes.
    pub(crate) fn segments_max(&self, log_bytes_max: Option<u64>) -> Result<u64, StartError> {
        let shards_count = u64::from(self.superblock.placement.shards_count);
        let log_bytes_max = match log_bytes_max {
            Some(bytes) => bytes,
            None => {
                let (free, used) = self.disk_usage().map_err(StartError::io("check free space in", &self.dir))?;
                // Never set the limit below the space that the logs already use.
                ((free + used) / 2).max(used)
            }
        };
        let segment_bytes = self.superblock.segment_bytes;
        let (segments_max, needed_count) = (log_bytes_max / segment_bytes, segments_min(segment_bytes) * shards_count);
        if segments_max < needed_count {
            let needed_mib = (needed_count * segment_bytes) >> 20;
            return Err(StartError::Settings(format!(
                "the log size limit of {} MiB is too small for {}: at least {needed_mib} MiB are required. Free \
                 disk space or raise --log-bytes-max, or create a new data directory with lower --shards or \
                 --segment-bytes",
                log_bytes_max >> 20,
                pluralize(shards_count, "shard"),
            )));
        }
        Ok(segments_max)
    }

    /// Returns the number of segment files of each shard.
    pub(crate) fn segments_counts(&self) -> Result<Vec<u64>, StartError> {
        self.log_dirs().map(|log| log.segments_count().map_err(StartError::io("list", log.path()))).collect()
    }

    /// Returns a warning if a log exists and the file system has no space for another segment.
    pub(crate) fn low_space_warning(&self) -> Option<String> {
        let (free, used) = self.disk_usage().ok()?;
        (used > 0 && free < self.superblock.segment_bytes).then(|| {
            format!(
                "only {} MiB are free on the file system of {}, which is less than one segment. Appends will be \
                 rejected once the existing segments are full; reads, trims and deletions will still work. Free \
                 disk space or enlarge the volume",
                free >> 20,
                self.dir.display()
            )
        })
    }

    /// Returns the free bytes on the file system and the bytes used by the logs.
    fn disk_usage(&self) -> io::Result<(u64, u64)> {
        let space = rustix::fs::statvfs(&self.dir)?;
        let mut used = 0;
        for shard in 0..self.superblock.placement.shards_count {
            for entry in fs::read_dir(self.log_dir(ShardId(shard)).path())? {
                used += entry?.metadata()?.len();
            }
        }
        Ok((space.f_bavail * space.f_frsize, used))
    }

    /// Validates a shard's directory, and removes the temporary files left by a crash.
    fn prepare(&self, log: &LogDir) -> Result<(), StartError> {
        self.check_presence(log)?;
        wait_for_writers(&self.dir, log)?;
        let path = log.path();
        for entry in fs::read_dir(path).map_err(StartError::io("list", path))? {
            let file = entry.map_err(StartError::io("list", path))?.path();
            if file.extension().is_some_and(|extension| extension == "tmp") {
                fs::remove_file(&file).map_err(StartError::io("remove", &file))?;
            }
        }
        Ok(())
    }

    /// Checks that a log is present, because a missing log must not be treated as an empty one. Log directories are
    /// created before the superblock, and a log that has had a segment always has at least one.
    fn check_presence(&self, log: &LogDir) -> Result<(), StartError> {
        let name = log.path().strip_prefix(&self.dir).unwrap_or(log.path()).display().to_string();
        let reject = |reason: String| Err(StartError::Corrupt { dir: self.dir.clone(), reason });
        if !self.dir.join("log").is_dir() {
            return reject(format!("the log directory is missing. {RESTORE_HINT}"));
        }
        if !log.path().is_dir() {
            return reject(format!("directory {name} is missing. {RESTORE_HINT}"));
        }
        if log.has_marker() && log.segments_count().map_err(StartError::io("list", log.path()))? == 0 {
            return reject(format!(
                "directory {name} has no segment files, although this log was in use. {RESTORE_HINT}"
            ));
        }
        Ok(())
    }
}

/// Creates the data directory of `config` if necessary. Returns its superblock, and whether its log has never been
/// written.
///
/// # Errors
///
/// See [`StartError`].
pub fn init_directory(config: &NodeConfig) -> Result<(Superblock, bool), StartError> {
    let directory = DataDirectory::open(config)?;
    let is_unused = !has_log(&directory.dir).map_err(StartError::io("list", &directory.dir))?;
    directory.mark_clean_shutdown().map_err(StartError::io("clear the lock file in", &directory.dir))?;
    Ok((directory.superblock, is_unused))
}

/// Changes the number of groups of a data directory to match the cluster that it joins. Its log must never have been
/// written (see [`init_directory`]). On an initial member, the number of shards is capped at the number of groups,
/// unless `config` sets it.
///
/// # Errors
///
/// See [`StartError`].
pub fn set_groups_count(config: &NodeConfig, groups_count: u32) -> Result<Superblock, StartError> {
    let directory = DataDirectory::open(config)?;
    let placement = placement::adopt(config, directory.superblock.placement.shards_count, groups_count)?;
    let superblock = Superblock { placement, ..directory.superblock };
    write_superblock(&directory.dir, &superblock)?;
    for log in directory.log_dirs().skip(placement.shards_count.into()) {
        // This removes only empty directories, and one that stays does no harm.
        let _ = fs::remove_dir(log.path());
    }
    directory.mark_clean_shutdown().map_err(StartError::io("clear the lock file in", &directory.dir))?;
    Ok(superblock)
}

/// Rejects a directory that has no superblock but contains a log or a marker of one.
fn check_is_new(dir: &Path) -> Result<(), StartError> {
    if has_log(dir).map_err(StartError::io("list", dir))? {
        let reason = format!("{SUPERBLOCK} is missing, although the directory has held a log. {RESTORE_HINT}");
        return Err(StartError::Corrupt { dir: dir.to_owned(), reason });
    }
    Ok(())
}

/// Returns the superblock of a new data directory.
fn new_superblock(config: &NodeConfig) -> Result<Superblock, StartError> {
    let placement = placement::choose(config)?;
    Ok(Superblock {
        directory_id: random_id().map_err(StartError::io("read", Path::new(RANDOM)))?,
        placement,
        segment_bytes: config.segment_bytes,
    })
}

/// Creates the log directories and the superblock of a new data directory.
fn create(superblock: &Superblock, dir: &Path) -> Result<(), StartError> {
    // Create the log directories first, so that an existing superblock implies that they existed.
    for shard in 0..superblock.placement.shards_count {
        let log = LogDir::new(dir, ShardId(shard));
        create_private_dir(log.path())
            .and_then(|()| log.sync())
            .map_err(StartError::io("create directory", log.path()))?;
    }
    sync_dir(&dir.join("log")).map_err(StartError::io("sync", &dir.join("log")))?;
    write_superblock(dir, superblock)
}

/// Atomically creates or replaces the superblock file.
fn write_superblock(dir: &Path, superblock: &Superblock) -> Result<(), StartError> {
    let (file, tmp) = (dir.join(SUPERBLOCK), dir.join(SUPERBLOCK_TMP));
    let written = create_private_file(&tmp).and_then(|mut new| {
        new.write_all(render(superblock, env!("CARGO_PKG_VERSION")).as_bytes())?;
        new.sync_all()?;
        fs::rename(&tmp, &file)?;
        sync_dir(dir)?;
        // The directory itself may be new.
        dir.canonicalize()?.parent().map_or(Ok(()), sync_dir)
    });
    written.map_err(StartError::io("write", &file))
}

/// Checks that `dir` does not already contain a log.
///
/// # Errors
///
/// If it contains a log or cannot be listed.
pub fn check_has_no_log(dir: &Path) -> Result<(), StartError> {
    match has_log(dir) {
        Ok(true) => {
            let reason = "it already contains a log. Choose a path that does not exist yet".to_owned();
            Err(StartError::Directory { dir: dir.to_owned(), reason })
        }
        Err(error) if error.kind() != io::ErrorKind::NotFound => Err(StartError::io("list", dir)(error)),
        Ok(false) | Err(_) => Ok(()),
    }
}

/// Returns whether `dir` contains log files or a marker of them. Empty directories do not count, because an interrupted
/// first start can leave them.
fn has_log(dir: &Path) -> io::Result<bool> {
    for entry in fs::read_dir(dir)? {
        if entry?.path().extension().is_some_and(|extension| extension == MARKER_EXTENSION) {
            return Ok(true);
        }
    }
    let log = match fs::read_dir(dir.join("log")) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(false),
        log => log?,
    };
    for shard in log {
        let shard = shard?;
        if !shard.file_type()?.is_dir() || fs::read_dir(shard.path())?.next().is_some() {
            return Ok(true);
        }
    }
    Ok(false)
}

/// Compares the settings with the superblock. Rejects different numbers of shards and groups, which would route streams
/// wrongly, and adds a warning for each ignored setting.
fn check_settings(config: &NodeConfig, superblock: &Superblock, warnings: &mut Vec<String>) -> Result<(), StartError> {
    placement::check_recorded(config, superblock.placement)?;
    if config.segment_bytes != superblock.segment_bytes {
        warnings.push(format!(
            "the data directory was created with segments of {} bytes; --segment-bytes is ignored",
            superblock.segment_bytes
        ));
    }
    Ok(())
}

/// Renders the superblock file as `version` writes it.
fn render(superblock: &Superblock, version: &str) -> String {
    let Placement { groups_count, shards_count } = superblock.placement;
    let mut text = format!(
        "# Written once, when this data directory was made. Changing it makes the log unreadable.\n\
         format = {FORMAT}\n\
         version = \"{version}\"\n\
         directory_id = \"{:032x}\"\n\
         shards_count = {shards_count}\n\
         groups_count = {groups_count}\n\
         segment_bytes = {}\n",
        superblock.directory_id, superblock.segment_bytes,
    );
    let checksum = crc32c::crc32c(text.as_bytes());
    writeln!(text, "{CHECKSUM}\"{checksum:08x}\"").expect("writing to a String cannot fail");
    text
}

/// The reason why the superblock file cannot be used.
#[derive(Debug, PartialEq, Eq)]
enum SuperblockError {
    /// The file is corrupt.
    Corrupt,
    /// The file is intact, but a version before [`VERSION_MIN`] wrote it.
    OlderVersion,
    /// The file is intact but has a newer format. Holds the format, and the version that wrote it if that is recorded.
    NewerFormat(u64, Option<String>),
}

impl SuperblockError {
    fn into_start_error(self, dir: &Path) -> StartError {
        let dir = dir.to_owned();
        match self {
            Self::Corrupt => {
                let reason = format!("{SUPERBLOCK} is corrupt. {RESTORE_HINT}");
                StartError::Corrupt { dir, reason }
            }
            Self::OlderVersion => {
                let (major, minor) = VERSION_MIN;
                let reason = format!(
                    "a version of Millrace before {major}.{minor}.0 created it, which this version does not support. \
                     Nothing was modified. To keep the data, back it up with version {major}.{minor}.0, and restore \
                     the backup into a new directory"
                );
                StartError::UnsupportedVersion { dir, reason }
            }
            Self::NewerFormat(format, version) => {
                let version =
                    version.map_or_else(|| "the version that wrote it".to_owned(), |v| format!("version {v}"));
                let reason = format!(
                    "it uses format {format}, but this version of Millrace supports only formats up to \
                     {FORMAT}. Nothing was modified. Run {version} or a newer one"
                );
                StartError::UnsupportedVersion { dir, reason }
            }
        }
    }
}

/// Rejects a directory that is too old or too new. This precedes locking, which writes to the lock file, and leaves all
/// other errors to the checks that follow.
fn check_version(dir: &Path) -> Result<(), StartError> {
    let error = match fs::read(dir.join(SUPERBLOCK)).map(|bytes| parse(&bytes)) {
        Ok(Ok(superblock)) if has_older_segment(dir, &superblock) => SuperblockError::OlderVersion,
        Ok(Err(error @ (SuperblockError::OlderVersion | SuperblockError::NewerFormat(..)))) => error,
        Ok(Ok(_) | Err(SuperblockError::Corrupt)) | Err(_) => return Ok(()),
    };
    Err(error.into_start_error(dir))
}

/// Returns whether a segment has an older format, which recovery would mistake for corruption. Version 0.4.0 rewrites
/// the superblock of a directory in format 1, but keeps its segments.
fn has_older_segment(dir: &Path, superblock: &Superblock) -> bool {
    let is_older = |path: PathBuf| {
        let mut header = [0; 64];
        File::open(path).and_then(|mut file| file.read_exact(&mut header)).is_ok()
            && SegmentHeader::decode(&header).is_some_and(|header| header.format < FORMAT)
    };
    let logs = (0..superblock.placement.shards_count).map(|shard| LogDir::new(dir, ShardId(shard)));
    let files = logs.filter_map(|log| fs::read_dir(log.path()).ok()).flatten().flatten().map(|file| file.path());
    files.filter(|path| path.extension().is_some_and(|extension| extension == "seg")).any(is_older)
}

/// Returns the major and minor number of a version such as `0.4.0`.
fn major_and_minor(version: &str) -> Option<(u32, u32)> {
    let mut numbers = version.split('.').map(|number| number.parse().ok());
    Some((numbers.next()??, numbers.next()??))
}

/// Parses the superblock file.
fn parse(bytes: &[u8]) -> Result<Superblock, SuperblockError> {
    let text = std::str::from_utf8(bytes).map_err(|_| SuperblockError::Corrupt)?;
    let value = |key: &str| {
        let found = text.lines().find_map(|line| line.strip_prefix(key)?.trim_start().strip_prefix('='));
        found.map(|value| value.trim().trim_matches('"')).ok_or(SuperblockError::Corrupt)
    };
    let number = |key: &str| value(key)?.parse::<u64>().map_err(|_| SuperblockError::Corrupt);
    let format = number("format")?;
    let version = value("version").ok();
    if format > FORMAT.into() && has_valid_checksum(text) {
        return Err(SuperblockError::NewerFormat(format, version.map(str::to_owned)));
    }
    let is_older = format < FORMAT.into() || version.and_then(major_and_minor).is_some_and(|it| it < VERSION_MIN);
    if is_older && text.contains(CHECKSUM) && has_valid_checksum(text) {
        return Err(SuperblockError::OlderVersion);
    }
    let version = version.ok_or(SuperblockError::Corrupt)?;
    let directory_id = u128::from_str_radix(value("directory_id")?, 16).map_err(|_| SuperblockError::Corrupt)?;
    let placement = Placement {
        groups_count: u32::try_from(number("groups_count")?).map_err(|_| SuperblockError::Corrupt)?,
        shards_count: u16::try_from(number("shards_count")?).map_err(|_| SuperblockError::Corrupt)?,
    };
    let superblock = Superblock { directory_id, placement, segment_bytes: number("segment_bytes")? };
    if render(&superblock, version) == text { Ok(superblock) } else { Err(SuperblockError::Corrupt) }
}

/// Returns whether the last line is the checksum of the preceding lines. A file without a checksum line passes, because
/// another version may not write one.
fn has_valid_checksum(text: &str) -> bool {
    let Some(at) = text.rfind(CHECKSUM) else { return true };
    let (covered, line) = text.split_at(at);
    line == format!("{CHECKSUM}\"{:08x}\"\n", crc32c::crc32c(covered.as_bytes()))
}

fn random_id() -> io::Result<u128> {
    let mut id = [0; 16];
    File::open(RANDOM)?.read_exact(&mut id)?;
    Ok(u128::from_le_bytes(id))
}

fn sync_dir(dir: &Path) -> io::Result<()> {
    File::open(dir)?.sync_all()
}

/// The major and minor number of the oldest version whose data directories are supported.
const VERSION_MIN: (u32, u32) = (0, 4);
/// The advice appended to errors about missing or corrupt files.
const RESTORE_HINT: &str = "Acknowledged records may be affected, so nothing was modified. Check that all volumes of the data directory \
 are mounted, or restore it from a backup (see docs/guides/restore.md). If the directory never held data, you \
 can remove it";
/// Name of the superblock file while it is being written.
const SUPERBLOCK_TMP: &str = "millrace.toml.tmp";
/// Prefix of the last line of the superblock file.
const CHECKSUM: &str = "crc32c = ";
const RANDOM: &str = "/dev/urandom";

#[cfg(test)]
mod tests {
    use super::*;
    use crate::driver::datadir::lock::{DirectoryUser, directory_user};
    use crate::log::SegmentNo;
    use crate::shard::CheckpointCopy;

    fn config(dir: &Path) -> NodeConfig {
        NodeConfig { shards: Some(2), ..NodeConfig::new(dir.join("data")) }
    }

    #[test]
    fn the_default_shard_count_adapts_to_the_groups_and_applies_only_to_a_new_directory() {
        let dir = tempfile::tempdir().unwrap();
        let large = NodeConfig { shards: None, shards_default: 64, groups_default: Some(30), ..config(dir.path()) };
        let shards_count = |config: &NodeConfig| init_directory(config).unwrap().0.placement.shards_count;
        assert_eq!(shards_count(&large), 30);
        assert_eq!(shards_count(&NodeConfig { shards_default: 2, ..large.clone() }), 30);
        assert!(set_groups_count(&NodeConfig { shards: Some(30), ..large.clone() }, 8).is_err());
        set_groups_count(&large, 8).unwrap();
        assert_eq!(shards_count(&large), 8);
        assert_eq!(fs::read_dir(large.dir.join("log")).unwrap().count(), 8);
    }

    #[test]
    fn the_superblock_survives_reopening() {
        let dir = tempfile::tempdir().unwrap();
        let created = DataDirectory::open(&config(dir.path())).unwrap().superblock;
        assert_eq!(created.placement, Placement { groups_count: 16, shards_count: 2 });
        let reopened = DataDirectory::open(&NodeConfig { shards: None, ..config(dir.path()) }).unwrap();
        assert_eq!((reopened.superblock, reopened.warnings.len()), (created, 0));
        assert!(reopened.log_dir(ShardId(1)).path().is_dir());
    }

    #[test]
    fn a_directory_has_one_owner() {
        let dir = tempfile::tempdir().unwrap();
        let owner = DataDirectory::open(&config(dir.path())).unwrap();
        let error = DataDirectory::open(&config(dir.path())).unwrap_err().to_string();
        assert!(error.ends_with(&format!("is in use by process {}", std::process::id())), "{error}");
        drop(owner);
        DataDirectory::open(&config(dir.path())).unwrap();
    }

    #[test]
    fn the_lock_shows_the_owner_and_whether_it_shut_down_cleanly() {
        let dir = tempfile::tempdir().unwrap();
        let config = config(dir.path());
        assert_eq!(directory_user(&config.dir).unwrap_err().kind(), io::ErrorKind::NotFound);
        let pid = std::process::id();
        let owner = DataDirectory::open(&config).unwrap();
        assert_eq!(directory_user(&config.dir).unwrap(), DirectoryUser::Process(pid));
        drop(owner);
        assert_eq!(directory_user(&config.dir).unwrap(), DirectoryUser::UncleanShutdown(pid));
        DataDirectory::open(&config).unwrap().mark_clean_shutdown().unwrap();
        assert_eq!(directory_user(&config.dir).unwrap(), DirectoryUser::Unused);
    }

    #[test]
    fn different_shard_and_group_counts_are_rejected_and_other_differences_cause_warnings() {
        let dir = tempfile::tempdir().unwrap();
        drop(DataDirectory::open(&config(dir.path())).unwrap());
        let error = DataDirectory::open(&NodeConfig { shards: Some(3), ..config(dir.path()) }).unwrap_err();
        assert!(error.to_string().contains("created with 2 shards"), "{error}");
        let error = DataDirectory::open(&NodeConfig { groups: Some(2), ..config(dir.path()) }).unwrap_err();
        assert!(error.to_string().contains("created with 16 groups, but --groups is 2"), "{error}");
        let other = NodeConfig { segment_bytes: 16 << 20, groups: Some(16), ..config(dir.path()) };
        assert_eq!(DataDirectory::open(&other).unwrap().warnings.len(), 1);
        let other_default = NodeConfig { groups_default: Some(120), ..config(dir.path()) };
        assert!(DataDirectory::open(&other_default).unwrap().warnings.is_empty());
    }

    #[test]
    fn a_corrupt_superblock_is_distinguished_from_a_newer_format() {
        let superblock = Superblock {
            directory_id: 7,
            placement: Placement { groups_count: 8, shards_count: 1 },
            segment_bytes: 1 << 27,
        };
        for version in ["0.4.0", "0.10.1-dev", "1.0.0"] {
            let text = render(&superblock, version);
            assert_eq!(parse(text.as_bytes()), Ok(superblock));
            for at in 0..text.len() {
                for bits in [1, 0x80] {
                    let mut corrupt = text.clone().into_bytes();
                    corrupt[at] ^= bits;
                    assert_eq!(parse(&corrupt), Err(SuperblockError::Corrupt), "{}", corrupt.escape_ascii());
                }
                assert_eq!(parse(&text.as_bytes()[..at]), Err(SuperblockError::Corrupt));
            }
            assert_eq!(
                parse(replaced(&text, "format = 2", "format = 3").as_bytes()),
                Err(SuperblockError::NewerFormat(3, Some(version.to_owned())))
            );
        }
    }

    /// Returns the file as another version might write it: with `new` instead of `old`, and a valid checksum.
    fn replaced(text: &str, old: &str, new: &str) -> String {
        let text = text.replace(old, new);
        let covered = &text[..text.rfind(CHECKSUM).unwrap()];
        format!("{covered}{CHECKSUM}\"{:08x}\"\n", crc32c::crc32c(covered.as_bytes()))
    }

    #[test]
    fn the_error_for_a_newer_format_names_the_required_version() {
        let dir = tempfile::tempdir().unwrap();
        let superblock = DataDirectory::open(&config(dir.path())).unwrap().superblock;
        let newer = replaced(&render(&superblock, "7.1.0"), "format = 2", "format = 3");
        fs::write(dir.path().join("data").join(SUPERBLOCK), newer).unwrap();
        let error = DataDirectory::open(&config(dir.path())).unwrap_err();
        assert!(matches!(error, StartError::UnsupportedVersion { .. }), "{error}");
        assert!(error.to_string().contains("Run version 7.1.0"), "{error}");
    }

    #[test]
    fn a_directory_from_before_version_0_4_is_rejected_and_not_modified() {
        let dir = tempfile::tempdir().unwrap();
        let config = config(dir.path());
        let (superblock, _) = init_directory(&config).unwrap();
        let log = LogDir::new(&config.dir, ShardId(1));
        fs::write(log.segment_tmp(SegmentNo(2)), "startup removes this file").unwrap();
        let assert_rejected = || {
            let files = [config.dir.join(SUPERBLOCK), config.dir.join(LOCK), log.segment_tmp(SegmentNo(2))];
            let contents = || files.each_ref().map(|file| fs::read(file).unwrap());
            let before = contents();
            for opened in [DataDirectory::open(&config), DataDirectory::open_existing(&config.dir)] {
                let error = opened.unwrap_err().to_string();
                assert!(error.contains("a version of Millrace before 0.4.0 created it"), "{error}");
            }
            assert_eq!(contents(), before);
        };
        let current = render(&superblock, "0.4.0");
        let format_1 = replaced(&current, "format = 2\nversion = \"0.4.0\"", "format = 1");
        for older in [format_1, render(&superblock, "0.2.0"), render(&superblock, "0.3.0-dev")] {
            fs::write(config.dir.join(SUPERBLOCK), older).unwrap();
            assert_rejected();
        }
        // Version 0.4.0 has opened a directory in format 1.
        fs::write(config.dir.join(SUPERBLOCK), current).unwrap();
        let Superblock { directory_id, segment_bytes, .. } = superblock;
        let header = SegmentHeader { directory_id, shard: ShardId(1), segment: SegmentNo(1), segment_bytes, format: 1 };
        fs::write(log.segment(SegmentNo(1)), header.encode()).unwrap();
        assert_rejected();
        fs::write(log.segment(SegmentNo(1)), SegmentHeader { format: FORMAT, ..header }.encode()).unwrap();
        DataDirectory::open(&config).unwrap();
    }

    #[test]
    fn the_error_for_a_corrupt_superblock_names_the_file() {
        let dir = tempfile::tempdir().unwrap();
        drop(DataDirectory::open(&config(dir.path())).unwrap());
        let file = dir.path().join("data").join(SUPERBLOCK);
        let mut bytes = fs::read(&file).unwrap();
        bytes[70] ^= 0x80;
        fs::write(&file, bytes).unwrap();
        for error in [
            DataDirectory::open(&config(dir.path())).unwrap_err(),
            DataDirectory::open_existing(&dir.path().join("data")).unwrap_err(),
        ] {
            assert!(matches!(error, StartError::Corrupt { .. }), "{error}");
            assert!(error.to_string().contains("millrace.toml is corrupt"), "{error}");
        }
    }

    #[test]
    fn a_missing_superblock_is_an_error_and_is_not_recreated() {
        let dir = tempfile::tempdir().unwrap();
        let data = dir.path().join("data");
        let directory = DataDirectory::open(&config(dir.path())).unwrap();
        fs::write(directory.log_dir(ShardId(1)).segment(SegmentNo(1)), b"").unwrap();
        directory.log_dir(ShardId(1)).create_marker().unwrap();
        drop(directory);
        fs::remove_file(data.join(SUPERBLOCK)).unwrap();
        let check = || {
            for error in [
                DataDirectory::open(&config(dir.path())).unwrap_err(),
                DataDirectory::open_existing(&data).unwrap_err(),
            ] {
                assert!(matches!(error, StartError::Corrupt { .. }), "{error}");
                assert!(error.to_string().contains("millrace.toml is missing"), "{error}");
            }
            assert!(!data.join(SUPERBLOCK).exists());
        };
        check();
        fs::remove_dir_all(data.join("log")).unwrap();
        check();
        assert!(!data.join("log").exists());
    }

    #[test]
    fn an_interrupted_first_start_is_completed() {
        let dir = tempfile::tempdir().unwrap();
        fs::create_dir_all(dir.path().join("data/log/00")).unwrap();
        DataDirectory::open(&config(dir.path())).unwrap();
    }

    #[test]
    fn a_missing_log_is_not_treated_as_empty() {
        let error = |remove_files: &dyn Fn(&Path)| {
            let dir = tempfile::tempdir().unwrap();
            let directory = DataDirectory::open(&config(dir.path())).unwrap();
            let log = directory.log_dir(ShardId(1));
            fs::write(log.segment(SegmentNo(1)), b"").unwrap();
            log.create_marker().unwrap();
            drop(directory);
            drop(DataDirectory::open(&config(dir.path())).unwrap());
            remove_files(&dir.path().join("data"));
            let message = DataDirectory::open_existing(&dir.path().join("data")).unwrap_err().to_string();
            assert_eq!(message, DataDirectory::open(&config(dir.path())).unwrap_err().to_string());
            message
        };
        let all = error(&|dir| fs::remove_dir_all(dir.join("log")).unwrap());
        assert!(all.contains("the log directory is missing"), "{all}");
        let one = error(&|dir| fs::remove_dir_all(dir.join("log/00")).unwrap());
        assert!(one.contains("directory log/00 is missing"), "{one}");
        let segments = error(&|dir| fs::remove_file(dir.join("log/01/0000000000000001.seg")).unwrap());
        assert!(segments.contains("log/01 has no segment"), "{segments}");
    }

    #[test]
    fn a_failed_start_removes_only_the_files_that_it_created() {
        let dir = tempfile::tempdir().unwrap();
        DataDirectory::open(&config(dir.path())).unwrap().remove_created();
        assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 0);
        fs::create_dir(dir.path().join("data")).unwrap();
        fs::write(dir.path().join("data/mine"), b"").unwrap();
        DataDirectory::open(&config(dir.path())).unwrap().remove_created();
        assert!(dir.path().join("data/mine").exists() && !dir.path().join("data/log").exists());
        drop(DataDirectory::open(&config(dir.path())).unwrap());
        DataDirectory::open(&config(dir.path())).unwrap().remove_created();
        assert!(dir.path().join("data").join(SUPERBLOCK).exists(), "an existing superblock is kept");
    }

    #[test]
    fn a_new_directory_is_accessible_only_to_its_owner() {
        use std::os::unix::fs::PermissionsExt;
        let dir = tempfile::tempdir().unwrap();
        let directory = DataDirectory::open(&config(dir.path())).unwrap();
        directory.log_dir(ShardId(0)).create_marker().unwrap();
        let mut left = vec![directory.dir.clone()];
        while let Some(path) = left.pop() {
            let mode = fs::metadata(&path).unwrap().permissions().mode() & 0o777;
            assert_eq!(mode, if path.is_dir() { 0o700 } else { 0o600 }, "{}", path.display());
            left.extend(fs::read_dir(&path).into_iter().flatten().map(|entry| entry.unwrap().path()));
        }
    }

    #[test]
    fn temporary_files_are_removed_and_the_log_size_is_bounded() {
        let dir = tempfile::tempdir().unwrap();
        let directory = DataDirectory::open(&config(dir.path())).unwrap();
        let leftover = directory.log_dir(ShardId(0)).checkpoint_tmp(CheckpointCopy::First);
        fs::write(&leftover, b"half").unwrap();
        assert_eq!(directory.segments_max(Some(2 << 30)).unwrap(), 16);
        assert!(directory.segments_max(Some(1 << 20)).is_err());
        drop(directory);
        DataDirectory::open(&config(dir.path())).unwrap();
        assert!(!leftover.exists());
    }
}
