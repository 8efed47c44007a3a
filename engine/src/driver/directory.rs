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

use super::config::{NodeConfig, Recorded};
use super::device::volatile_file_system;
use super::files::{BEGUN, LogDir, SUPERBLOCK, make_dir, make_file};
use super::owner::{LOCK, Ownership, wait_for_writers};
use super::report::{StartError, count};
use crate::format::FORMAT;

/// An open data directory. No other process can open it until this value is dropped.
#[derive(Debug)]
pub(super) struct DataDirectory {
    pub(super) dir: PathBuf,
    pub(super) recorded: Recorded,
    /// Warnings for the operator about ignored settings and durability risks.
    pub(super) notices: Vec<String>,
    owned: Ownership,
    made: Made,
    format: u32,
}

/// Records which parts `open` created, so that they can be removed if startup fails.
#[derive(Debug, Clone, Copy, Default)]
struct Made {
    dir: bool,
    superblock: bool,
}

impl DataDirectory {
    /// Opens the data directory of `config`, and creates it if it does not exist.
    pub(super) fn open(config: &NodeConfig) -> Result<Self, StartError> {
        let dir = config.dir.clone();
        let mut made = Made { dir: !dir.exists(), superblock: false };
        make_dir(&dir).map_err(StartError::io("create directory", &dir))?;
        let owned = Ownership::take(&dir)?;
        let file = dir.join(SUPERBLOCK);
        let mut notices: Vec<String> = volatile_file_system(&dir).into_iter().collect();
        let (recorded, format) = match fs::read(&file) {
            Ok(bytes) => {
                let (recorded, format) = parse(&bytes).map_err(|unfit| unfit.of(&dir))?;
                let refuse = |reason| StartError::Directory { dir: dir.clone(), reason };
                compare(config, &recorded, &mut notices).map_err(refuse)?;
                (recorded, format)
            }
            Err(error) if error.kind() == io::ErrorKind::NotFound => {
                check_is_new(&dir)?;
                made.superblock = true;
                let recorded = new_record(config)?;
                if let Err(refusal) = create(&recorded, &dir) {
                    Self { dir, recorded, notices, owned, made, format: FORMAT }.undo();
                    return Err(refusal);
                }
                (recorded, FORMAT)
            }
            Err(error) => return Err(StartError::io("read", &file)(error)),
        };
        let directory = Self { dir, recorded, notices, owned, made, format };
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
    pub(super) fn open_existing(dir: &Path) -> Result<Self, StartError> {
        let file = dir.join(SUPERBLOCK);
        let bytes = match fs::read(&file) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => {
                check_is_new(dir)?;
                return Err(StartError::io("read", &file)(error));
            }
            read => read.map_err(StartError::io("read", &file))?,
        };
        let owned = Ownership::borrow(dir)?;
        let (recorded, format) = parse(&bytes).map_err(|unfit| unfit.of(dir))?;
        let directory =
            Self { dir: dir.to_owned(), recorded, notices: Vec::new(), owned, made: Made::default(), format };
        for log in directory.log_dirs() {
            directory.check_presence(&log)?;
        }
        Ok(directory)
    }

    /// Upgrades the superblock to this version's format.
    ///
    /// Call this before writing any data in the new format, so that an older version does not mistake that data for
    /// corruption. Call it only after all logs have recovered, so that an older version can still use the directory if
    /// startup fails.
    pub(super) fn raise_format(&self) -> Result<(), StartError> {
        if self.format == FORMAT {
            return Ok(());
        }
        tracing::warn!(
            old_format = self.format,
            new_format = FORMAT,
            "upgrading the data directory format; older versions will no longer be able to open it"
        );
        write_superblock(&self.dir, &self.recorded)
    }

    /// Records a clean shutdown.
    pub(super) fn leave(&self) -> io::Result<()> {
        self.owned.leave()
    }

    /// Removes the files that `open` created, so that a failed first start does not fix any parameters. No shard may be
    /// running.
    pub(super) fn undo(self) {
        // Only empty directories are removed. Anything that remains is harmless.
        if self.made.superblock {
            let _ = fs::remove_file(self.dir.join(SUPERBLOCK));
            let _ = fs::remove_file(self.dir.join(SUPERBLOCK_TMP));
            for log in self.log_dirs() {
                let _ = fs::remove_dir(log.path());
            }
            let _ = fs::remove_dir(self.dir.join("log"));
        }
        if self.made.dir {
            let _ = fs::remove_file(self.dir.join(LOCK));
            let _ = fs::remove_dir(&self.dir);
        }
    }

    fn log_dirs(&self) -> impl Iterator<Item = LogDir> + '_ {
        (0..self.recorded.placement.shards_count).map(|shard| self.log_dir(ShardId(shard)))
    }

    pub(super) fn log_dir(&self, shard: ShardId) -> LogDir {
        LogDir::new(&self.dir, shard)
    }

    /// Returns the maximum number of segments per shard, given the limit `log_bytes_max` for all shards.
    pub(super) fn segments_max(&self, log_bytes_max: Option<u64>) -> Result<u64, StartError> {
        let shards_count = u64::from(self.recorded.placement.shards_count);
        let log_bytes_max = match log_bytes_max {
            Some(bytes) => bytes,
            None => {
                let (free, taken) = self.room().map_err(StartError::io("check free space in", &self.dir))?;
                // Never set the limit below the space that the logs already use.
                ((free + taken) / 2).max(taken)
            }
        };
        let segments_max = log_bytes_max / shards_count / self.recorded.segment_bytes;
        if segments_max < SEGMENTS_MIN {
            let needed_mib = (SEGMENTS_MIN * shards_count * self.recorded.segment_bytes) >> 20;
            return Err(StartError::Settings(format!(
                "the log size limit of {} MiB is too small for {}: at least {needed_mib} MiB are required. Free \
                 disk space or raise --log-bytes-max, or create a new data directory with lower --shards or \
                 --segment-bytes",
                log_bytes_max >> 20,
                count(shards_count, "shard"),
            )));
        }
        Ok(segments_max)
    }

    /// Returns a warning if a log exists and the file system has no space for another segment.
    pub(super) fn shortage(&self) -> Option<String> {
        let (free, taken) = self.room().ok()?;
        (taken > 0 && free < self.recorded.segment_bytes).then(|| {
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
    fn room(&self) -> io::Result<(u64, u64)> {
        let space = rustix::fs::statvfs(&self.dir)?;
        let mut taken = 0;
        for shard in 0..self.recorded.placement.shards_count {
            for entry in fs::read_dir(self.log_dir(ShardId(shard)).path())? {
                taken += entry?.metadata()?.len();
            }
        }
        Ok((space.f_bavail * space.f_frsize, taken))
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
        let refuse = |what: String| Err(StartError::Damaged { dir: self.dir.clone(), reason: what });
        if !self.dir.join("log").is_dir() {
            return refuse(format!("the log directory is missing. {MISSING}"));
        }
        if !log.path().is_dir() {
            return refuse(format!("directory {name} is missing. {MISSING}"));
        }
        if log.has_begun() && !log.has_segments().map_err(StartError::io("list", log.path()))? {
            return refuse(format!("directory {name} has no segment files, although this log was in use. {MISSING}"));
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
pub fn record_directory(config: &NodeConfig) -> Result<(Recorded, bool), StartError> {
    let directory = DataDirectory::open(config)?;
    let is_unused = !has_log(&directory.dir).map_err(StartError::io("list", &directory.dir))?;
    directory.leave().map_err(StartError::io("clear the lock file in", &directory.dir))?;
    Ok((directory.recorded, is_unused))
}

/// Changes the number of groups of a data directory to match the cluster that it joins. Its log must never have been
/// written (see [`init_directory`]). Unless `config` sets the number of shards, that number is capped at the number of
/// groups.
///
/// # Errors
///
/// See [`StartError`].
pub fn regroup_directory(config: &NodeConfig, groups_count: u32) -> Result<Recorded, StartError> {
    let directory = DataDirectory::open(config)?;
    let shards_count =
        config.shards.unwrap_or_else(|| fit_shards(directory.recorded.placement.shards_count, groups_count));
    let placement = Placement { groups_count, shards_count };
    check_placement(placement)?;
    let recorded = Recorded { placement, ..directory.recorded };
    write_superblock(&directory.dir, &recorded)?;
    for log in directory.log_dirs().skip(shards_count.into()) {
        // This removes only empty directories, and one that stays does no harm.
        let _ = fs::remove_dir(log.path());
    }
    directory.leave().map_err(StartError::io("clear the lock file in", &directory.dir))?;
    Ok(recorded)
}

fn check_placement(Placement { groups_count, shards_count }: Placement) -> Result<(), StartError> {
    if groups_count >= u32::from(shards_count) {
        return Ok(());
    }
    let groups = count(groups_count.into(), "group");
    Err(StartError::Settings(format!("--shards must not exceed the number of groups, and the cluster has {groups}")))
}

/// Rejects a directory that has no superblock but contains a log or a marker of one.
fn check_is_new(dir: &Path) -> Result<(), StartError> {
    if has_log(dir).map_err(StartError::io("list", dir))? {
        let reason = format!("{SUPERBLOCK} is missing, although the directory has held a log. {MISSING}");
        return Err(StartError::Damaged { dir: dir.to_owned(), reason });
    }
    Ok(())
}

/// Returns the superblock of a new data directory.
fn new_record(config: &NodeConfig) -> Result<Recorded, StartError> {
    let shards_count = config.shards.unwrap_or_else(|| {
        config.groups_count.map_or(config.shards_default, |groups| fit_shards(config.shards_default, groups))
    });
    let placement = Placement { groups_count: groups_count(config, shards_count), shards_count };
    check_placement(placement)?;
    Ok(Recorded {
        directory_id: random_id().map_err(StartError::io("read", Path::new(RANDOM)))?,
        placement,
        segment_bytes: config.segment_bytes,
    })
}

/// Caps the number of shards, because every shard needs at least one group.
fn fit_shards(shards_count: u16, groups_count: u32) -> u16 {
    shards_count.min(u16::try_from(groups_count).unwrap_or(u16::MAX)).max(1)
}

fn groups_count(config: &NodeConfig, shards_count: u16) -> u32 {
    config.groups_count.unwrap_or_else(|| u32::from(shards_count) * u32::from(config.groups_per_shard))
}

/// Creates the log directories and the superblock of a new data directory.
fn create(recorded: &Recorded, dir: &Path) -> Result<(), StartError> {
    // Create the log directories first, so that an existing superblock implies that they existed.
    for shard in 0..recorded.placement.shards_count {
        let log = LogDir::new(dir, ShardId(shard));
        make_dir(log.path()).and_then(|()| log.sync()).map_err(StartError::io("create directory", log.path()))?;
    }
    sync_dir(&dir.join("log")).map_err(StartError::io("sync", &dir.join("log")))?;
    write_superblock(dir, recorded)
}

/// Atomically creates or replaces the superblock file.
fn write_superblock(dir: &Path, recorded: &Recorded) -> Result<(), StartError> {
    let (file, tmp) = (dir.join(SUPERBLOCK), dir.join(SUPERBLOCK_TMP));
    let written = make_file(&tmp).and_then(|mut new| {
        new.write_all(render(recorded, Some(env!("CARGO_PKG_VERSION"))).as_bytes())?;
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
        if entry?.path().extension().is_some_and(|extension| extension == BEGUN) {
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

/// Compares the settings with the superblock. Rejects a different number of shards, which would route streams to the
/// wrong shard, and adds a warning for each ignored setting.
fn compare(config: &NodeConfig, recorded: &Recorded, notices: &mut Vec<String>) -> Result<(), String> {
    let Placement { groups_count, shards_count } = recorded.placement;
    if let Some(asked) = config.shards.filter(|asked| *asked != shards_count) {
        return Err(format!(
            "it was created with {}, but --shards is {asked}. The number of shards cannot be changed: set \
             --shards to {shards_count} or omit it",
            count(shards_count.into(), "shard")
        ));
    }
    if self::groups_count(config, shards_count) != groups_count {
        let groups = count(groups_count.into(), "group");
        notices.push(format!("the data directory was created with {groups}; the configured number of groups is ignored"));
    }
    if config.segment_bytes != recorded.segment_bytes {
        notices
            .push(format!("the data directory was created with segments of {} bytes; --segment-bytes is ignored", recorded.segment_bytes));
    }
    Ok(())
}

/// Renders the superblock file as `version` writes it. `None` renders format 1, which recorded no version.
fn render(recorded: &Recorded, version: Option<&str>) -> String {
    let Placement { groups_count, shards_count } = recorded.placement;
    let format = version.map_or_else(|| "1".to_owned(), |version| format!("{FORMAT}\nversion = \"{version}\""));
    let mut text = format!(
        "# Written once, when this data directory was made. Changing it makes the log unreadable.\n\
         format = {format}\n\
         directory_id = \"{:032x}\"\n\
         shards_count = {shards_count}\n\
         groups_count = {groups_count}\n\
         segment_bytes = {}\n",
        recorded.directory_id, recorded.segment_bytes,
    );
    let checksum = crc32c::crc32c(text.as_bytes());
    writeln!(text, "{CHECKSUM}\"{checksum:08x}\"").expect("writing to a String cannot fail");
    text
}

/// The reason why the superblock file cannot be used.
#[derive(Debug, PartialEq, Eq)]
enum Unfit {
    /// The file is corrupt.
    Damaged,
    /// The file is intact but has a newer format. Holds the format, and the version that wrote it if that is recorded.
    Format(u64, Option<String>),
}

impl Unfit {
    fn of(self, dir: &Path) -> StartError {
        let dir = dir.to_owned();
        match self {
            Self::Damaged => {
                let reason = format!("{SUPERBLOCK} is corrupt. {MISSING}");
                StartError::Damaged { dir, reason }
            }
            Self::Format(format, version) => {
                let version =
                    version.map_or_else(|| "the version that wrote it".to_owned(), |v| format!("version {v}"));
                let reason = format!(
                    "it uses format {format}, but this version of Millrace supports only formats up to \
                     {FORMAT}. Nothing was modified. Run {version} or a newer one"
                );
                StartError::Later { dir, reason }
            }
        }
    }
}

/// Parses the superblock file, and returns its parameters and format version.
fn parse(bytes: &[u8]) -> Result<(Recorded, u32), Unfit> {
    let text = std::str::from_utf8(bytes).map_err(|_| Unfit::Damaged)?;
    let value = |key: &str| {
        let found = text.lines().find_map(|line| line.strip_prefix(key)?.trim_start().strip_prefix('='));
        found.map(|value| value.trim().trim_matches('"')).ok_or(Unfit::Damaged)
    };
    let number = |key: &str| value(key)?.parse::<u64>().map_err(|_| Unfit::Damaged);
    let format = number("format")?;
    let version = value("version").ok();
    let known = u32::try_from(format).ok().filter(|format| (1..=FORMAT).contains(format));
    let Some(format) = known else {
        let later = Unfit::Format(format, version.map(str::to_owned));
        return Err(if format > 0 && has_its_checksum(text) { later } else { Unfit::Damaged });
    };
    let directory_id = u128::from_str_radix(value("directory_id")?, 16).map_err(|_| Unfit::Damaged)?;
    let placement = Placement {
        groups_count: u32::try_from(number("groups_count")?).map_err(|_| Unfit::Damaged)?,
        shards_count: u16::try_from(number("shards_count")?).map_err(|_| Unfit::Damaged)?,
    };
    let recorded = Recorded { directory_id, placement, segment_bytes: number("segment_bytes")? };
    if render(&recorded, version) == text { Ok((recorded, format)) } else { Err(Unfit::Damaged) }
}

/// Returns whether the last line is the checksum of the preceding lines. A file without a checksum line passes, because
/// another version may not write one.
fn has_its_checksum(text: &str) -> bool {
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

/// The advice appended to errors about missing or corrupt files.
const MISSING: &str = "Acknowledged records may be affected, so nothing was modified. Check that all volumes of the data directory \
 are mounted, or restore it from a backup (see docs/guides/restore.md). If the directory never held data, you \
 can remove it";
/// Name of the superblock file while it is being written.
const SUPERBLOCK_TMP: &str = "millrace.toml.tmp";
/// Prefix of the last line of the superblock file.
const CHECKSUM: &str = "crc32c = ";
const RANDOM: &str = "/dev/urandom";
/// Minimum segments per shard: one being written, one being prepared, one being read and one spare.
const SEGMENTS_MIN: u64 = 4;

#[cfg(test)]
mod tests {
    use super::*;
    use crate::driver::owner::{DirectoryUser, directory_user};
    use crate::log::SegmentNo;
    use crate::shard::CheckpointCopy;

    fn config(dir: &Path) -> NodeConfig {
        NodeConfig { shards: Some(2), ..NodeConfig::new(dir.join("data")) }
    }

    #[test]
    fn the_default_shard_count_adapts_to_the_groups_and_applies_only_to_a_new_directory() {
        let dir = tempfile::tempdir().unwrap();
        let large = NodeConfig { shards: None, shards_default: 64, groups_count: Some(30), ..config(dir.path()) };
        let shards_count = |config: &NodeConfig| record_directory(config).unwrap().0.placement.shards_count;
        assert_eq!(shards_count(&large), 30);
        assert_eq!(shards_count(&NodeConfig { shards_default: 2, ..large.clone() }), 30);
        assert!(regroup_directory(&NodeConfig { shards: Some(30), ..large.clone() }, 8).is_err());
        regroup_directory(&large, 8).unwrap();
        assert_eq!(shards_count(&large), 8);
        assert_eq!(fs::read_dir(large.dir.join("log")).unwrap().count(), 8);
    }

    #[test]
    fn what_was_recorded_is_found_again() {
        let dir = tempfile::tempdir().unwrap();
        let made = DataDirectory::open(&config(dir.path())).unwrap().recorded;
        assert_eq!(made.placement, Placement { groups_count: 16, shards_count: 2 });
        let again = DataDirectory::open(&NodeConfig { shards: None, ..config(dir.path()) }).unwrap();
        assert_eq!((again.recorded, again.notices.len()), (made, 0));
        assert!(again.log_dir(ShardId(1)).path().is_dir());
    }

    #[test]
    fn a_directory_has_one_owner() {
        let dir = tempfile::tempdir().unwrap();
        let owner = DataDirectory::open(&config(dir.path())).unwrap();
        let refusal = DataDirectory::open(&config(dir.path())).unwrap_err().to_string();
        assert!(refusal.ends_with(&format!("is in use by process {}", std::process::id())), "{refusal}");
        drop(owner);
        DataDirectory::open(&config(dir.path())).unwrap();
    }

    #[test]
    fn the_lock_tells_who_uses_a_directory_and_how_the_last_one_ended() {
        let dir = tempfile::tempdir().unwrap();
        let config = config(dir.path());
        assert_eq!(directory_user(&config.dir).unwrap_err().kind(), io::ErrorKind::NotFound);
        let us = std::process::id();
        let owner = DataDirectory::open(&config).unwrap();
        assert_eq!(directory_user(&config.dir).unwrap(), DirectoryUser::Process(us));
        drop(owner);
        assert_eq!(directory_user(&config.dir).unwrap(), DirectoryUser::NobodyAfter(us));
        DataDirectory::open(&config).unwrap().leave().unwrap();
        assert_eq!(directory_user(&config.dir).unwrap(), DirectoryUser::Nobody);
    }

    #[test]
    fn another_number_of_shards_is_refused_and_other_sizes_are_noted() {
        let dir = tempfile::tempdir().unwrap();
        drop(DataDirectory::open(&config(dir.path())).unwrap());
        let refusal = DataDirectory::open(&NodeConfig { shards: Some(3), ..config(dir.path()) }).unwrap_err();
        assert!(refusal.to_string().contains("created with 2 shards"), "{refusal}");
        let other = NodeConfig { segment_bytes: 16 << 20, groups_per_shard: 1, ..config(dir.path()) };
        assert_eq!(DataDirectory::open(&other).unwrap().notices.len(), 2);
    }

    #[test]
    fn a_superblock_that_is_damaged_is_told_from_one_of_another_version() {
        let recorded = Recorded {
            directory_id: 7,
            placement: Placement { groups_count: 8, shards_count: 1 },
            segment_bytes: 1 << 27,
        };
        for (version, format) in [(None, 1), (Some("0.2.0"), 2)] {
            let text = render(&recorded, version);
            assert_eq!(parse(text.as_bytes()), Ok((recorded, format)));
            for at in 0..text.len() {
                for bits in [1, 0x80] {
                    let mut damaged = text.clone().into_bytes();
                    damaged[at] ^= bits;
                    assert_eq!(parse(&damaged), Err(Unfit::Damaged), "{}", damaged.escape_ascii());
                }
                assert_eq!(parse(&text.as_bytes()[..at]), Err(Unfit::Damaged));
            }
            assert_eq!(parse(later(&text).as_bytes()), Err(Unfit::Format(3, version.map(str::to_owned))));
        }
    }

    /// Returns the file as a newer version might write it.
    fn later(text: &str) -> String {
        let later = text.replace("format = 1", "format = 3").replace("format = 2", "format = 3");
        let covered = &later[..later.rfind(CHECKSUM).unwrap()];
        format!("{covered}{CHECKSUM}\"{:08x}\"\n", crc32c::crc32c(covered.as_bytes()))
    }

    #[test]
    fn a_directory_of_a_later_format_is_refused_with_the_version_that_reads_it() {
        let dir = tempfile::tempdir().unwrap();
        let recorded = DataDirectory::open(&config(dir.path())).unwrap().recorded;
        fs::write(dir.path().join("data").join(SUPERBLOCK), later(&render(&recorded, Some("7.1.0")))).unwrap();
        let refusal = DataDirectory::open(&config(dir.path())).unwrap_err();
        assert!(matches!(refusal, StartError::Later { .. }), "{refusal}");
        assert!(refusal.to_string().contains("Run version 7.1.0"), "{refusal}");
    }

    #[test]
    fn a_directory_of_format_1_keeps_it_until_its_logs_were_found_whole() {
        let dir = tempfile::tempdir().unwrap();
        let recorded = DataDirectory::open(&config(dir.path())).unwrap().recorded;
        let file = dir.path().join("data").join(SUPERBLOCK);
        fs::write(&file, render(&recorded, None)).unwrap();
        let format = || parse(&fs::read(&file).unwrap()).unwrap();
        let directory = DataDirectory::open(&config(dir.path())).unwrap();
        assert_eq!(format(), (recorded, 1));
        directory.raise_format().unwrap();
        assert_eq!(format(), (recorded, FORMAT));
    }

    #[test]
    fn a_damaged_superblock_is_damage_and_says_which_file_it_is() {
        let dir = tempfile::tempdir().unwrap();
        drop(DataDirectory::open(&config(dir.path())).unwrap());
        let file = dir.path().join("data").join(SUPERBLOCK);
        let mut bytes = fs::read(&file).unwrap();
        bytes[70] ^= 0x80;
        fs::write(&file, bytes).unwrap();
        for refusal in [
            DataDirectory::open(&config(dir.path())).unwrap_err(),
            DataDirectory::open_existing(&dir.path().join("data")).unwrap_err(),
        ] {
            assert!(matches!(refusal, StartError::Damaged { .. }), "{refusal}");
            assert!(refusal.to_string().contains("millrace.toml is corrupt"), "{refusal}");
        }
    }

    #[test]
    fn a_log_without_its_superblock_is_refused_and_gets_no_other() {
        let dir = tempfile::tempdir().unwrap();
        let data = dir.path().join("data");
        let directory = DataDirectory::open(&config(dir.path())).unwrap();
        fs::write(directory.log_dir(ShardId(1)).segment(SegmentNo(1)), b"").unwrap();
        directory.log_dir(ShardId(1)).note_begun().unwrap();
        drop(directory);
        fs::remove_file(data.join(SUPERBLOCK)).unwrap();
        let check = || {
            for refusal in [
                DataDirectory::open(&config(dir.path())).unwrap_err(),
                DataDirectory::open_existing(&data).unwrap_err(),
            ] {
                assert!(matches!(refusal, StartError::Damaged { .. }), "{refusal}");
                assert!(refusal.to_string().contains("millrace.toml is missing"), "{refusal}");
            }
            assert!(!data.join(SUPERBLOCK).exists());
        };
        check();
        fs::remove_dir_all(data.join("log")).unwrap();
        check();
        assert!(!data.join("log").exists());
    }

    #[test]
    fn a_start_that_was_killed_before_there_was_a_superblock_is_made_up_for() {
        let dir = tempfile::tempdir().unwrap();
        fs::create_dir_all(dir.path().join("data/log/00")).unwrap();
        DataDirectory::open(&config(dir.path())).unwrap();
    }

    #[test]
    fn what_is_missing_of_a_log_is_no_empty_log() {
        let refusal = |damage: &dyn Fn(&Path)| {
            let dir = tempfile::tempdir().unwrap();
            let directory = DataDirectory::open(&config(dir.path())).unwrap();
            let log = directory.log_dir(ShardId(1));
            fs::write(log.segment(SegmentNo(1)), b"").unwrap();
            log.note_begun().unwrap();
            drop(directory);
            drop(DataDirectory::open(&config(dir.path())).unwrap());
            damage(&dir.path().join("data"));
            let refused = DataDirectory::open_existing(&dir.path().join("data")).unwrap_err().to_string();
            assert_eq!(refused, DataDirectory::open(&config(dir.path())).unwrap_err().to_string());
            refused
        };
        let all = refusal(&|dir| fs::remove_dir_all(dir.join("log")).unwrap());
        assert!(all.contains("the log directory is missing"), "{all}");
        let one = refusal(&|dir| fs::remove_dir_all(dir.join("log/00")).unwrap());
        assert!(one.contains("directory log/00 is missing"), "{one}");
        let segments = refusal(&|dir| fs::remove_file(dir.join("log/01/0000000000000001.seg")).unwrap());
        assert!(segments.contains("log/01 has no segment"), "{segments}");
    }

    #[test]
    fn a_refused_start_leaves_nothing_that_was_not_there() {
        let dir = tempfile::tempdir().unwrap();
        DataDirectory::open(&config(dir.path())).unwrap().undo();
        assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 0);
        fs::create_dir(dir.path().join("data")).unwrap();
        fs::write(dir.path().join("data/mine"), b"").unwrap();
        DataDirectory::open(&config(dir.path())).unwrap().undo();
        assert!(dir.path().join("data/mine").exists() && !dir.path().join("data/log").exists());
        drop(DataDirectory::open(&config(dir.path())).unwrap());
        DataDirectory::open(&config(dir.path())).unwrap().undo();
        assert!(dir.path().join("data").join(SUPERBLOCK).exists(), "an existing superblock is kept");
    }

    #[test]
    fn nobody_else_may_look_into_a_new_directory() {
        use std::os::unix::fs::PermissionsExt;
        let dir = tempfile::tempdir().unwrap();
        let directory = DataDirectory::open(&config(dir.path())).unwrap();
        directory.log_dir(ShardId(0)).note_begun().unwrap();
        let mut left = vec![directory.dir.clone()];
        while let Some(path) = left.pop() {
            let mode = fs::metadata(&path).unwrap().permissions().mode() & 0o777;
            assert_eq!(mode, if path.is_dir() { 0o700 } else { 0o600 }, "{}", path.display());
            left.extend(fs::read_dir(&path).into_iter().flatten().map(|entry| entry.unwrap().path()));
        }
    }

    #[test]
    fn unfinished_files_are_removed_and_the_log_has_its_bound() {
        let dir = tempfile::tempdir().unwrap();
        let directory = DataDirectory::open(&config(dir.path())).unwrap();
        let leftover = directory.log_dir(ShardId(0)).checkpoint_tmp(CheckpointCopy::First);
        fs::write(&leftover, b"half").unwrap();
        assert_eq!(directory.segments_max(Some(2 << 30)).unwrap(), 8);
        assert!(directory.segments_max(Some(1 << 20)).is_err());
        drop(directory);
        DataDirectory::open(&config(dir.path())).unwrap();
        assert!(!leftover.exists());
    }
}
