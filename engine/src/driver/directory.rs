//! The data directory: who owns it, what is fixed in it, where things are.
//!
//! ```text
//! DIR/millrace.toml                    its format, and what is fixed; written whole or not at all
//! DIR/millrace.lock                    locked by the process that uses DIR (and DIR itself); see `owner`
//! DIR/log-<shard>.begun                empty; the shard's log had a segment once
//! DIR/log/<shard>/<segment>.seg        a segment of a shard's log (two decimal digits; sixteen hexadecimal digits)
//! DIR/log/<shard>/checkpoint           the checkpoint in force
//! DIR/log/<shard>/checkpoint.2         another copy of it
//! DIR/log/<shard>/*.tmp                unfinished; removed at start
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

/// An open data directory. While this lives, no other process opens it.
#[derive(Debug)]
pub(super) struct DataDirectory {
    pub(super) dir: PathBuf,
    pub(super) recorded: Recorded,
    /// What the settings asked for and did not get, and what may be lost here.
    pub(super) notices: Vec<String>,
    owned: Ownership,
    /// What this opening has made.
    made: Made,
    format: u32,
}

/// What an opening made, to be undone when the start is refused.
#[derive(Debug, Clone, Copy, Default)]
struct Made {
    dir: bool,
    superblock: bool,
}

impl DataDirectory {
    /// Opens the directory of `config`, and makes it when it is not there.
    pub(super) fn open(config: &NodeConfig) -> Result<Self, StartError> {
        let dir = config.dir.clone();
        let mut made = Made { dir: !dir.exists(), superblock: false };
        make_dir(&dir).map_err(StartError::io("create", &dir))?;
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
        // A process that was killed while it made them may have left names that no disk has.
        for dir in [directory.dir.join("log"), directory.dir.clone()] {
            sync_dir(&dir).map_err(StartError::io("sync", &dir))?;
        }
        Ok(directory)
    }

    /// Opens a directory as it is, to look into it.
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

    /// Records that this program's format is written here from now on: before the first byte of it, so that no earlier program
    /// takes it for damage; and after all logs were found whole, so that a start that is refused leaves the directory to them.
    pub(super) fn raise_format(&self) -> Result<(), StartError> {
        if self.format == FORMAT {
            return Ok(());
        }
        tracing::warn!(
            "the data directory has format {} and gets format {FORMAT}: earlier versions refuse it from now on",
            self.format
        );
        write_superblock(&self.dir, &self.recorded)
    }

    /// Says that its process has left nothing undone.
    pub(super) fn leave(&self) -> io::Result<()> {
        self.owned.leave()
    }

    /// Removes what was made when this was opened: a start that is refused fixes nothing. Nothing runs yet.
    pub(super) fn undo(self) {
        // Whatever is not as it was made stays: only empty directories go, and what cannot go is no harm.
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

    /// How many segments each shard may have, within `log_bytes_max` for all.
    pub(super) fn segments_max(&self, log_bytes_max: Option<u64>) -> Result<u64, StartError> {
        let shards_count = u64::from(self.recorded.placement.shards_count);
        let log_bytes_max = match log_bytes_max {
            Some(bytes) => bytes,
            None => {
                let (free, taken) = self.room().map_err(StartError::io("look for space in", &self.dir))?;
                // What is taken stays, however little is left beside it.
                ((free + taken) / 2).max(taken)
            }
        };
        let segments_max = log_bytes_max / shards_count / self.recorded.segment_bytes;
        if segments_max < SEGMENTS_MIN {
            let needed_mib = (SEGMENTS_MIN * shards_count * self.recorded.segment_bytes) >> 20;
            return Err(StartError::Settings(format!(
                "the logs may take {} MiB, and with {} they need at least {needed_mib} MiB: \
                 give them more, or make a data directory with fewer shards or smaller segments",
                log_bytes_max >> 20,
                count(shards_count, "shard"),
            )));
        }
        Ok(segments_max)
    }

    /// What to say when the file system has no room for another segment of a log that is there.
    pub(super) fn shortage(&self) -> Option<String> {
        let (free, taken) = self.room().ok()?;
        (taken > 0 && free < self.recorded.segment_bytes).then(|| {
            format!(
                "only {} MiB are free on the file system of {}, less than a segment takes: appends are refused once the \
                 segments that are there are used; reads, trims and deletions go on",
                free >> 20,
                self.dir.display()
            )
        })
    }

    /// Bytes that are free on the file system, and bytes that the logs have taken.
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

    /// Clears a shard's directory of what a crash left unfinished.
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

    /// Absence is not emptiness: directories of logs are there since before [`SUPERBLOCK`], and a log that was begun has a
    /// segment at any time.
    fn check_presence(&self, log: &LogDir) -> Result<(), StartError> {
        let name = log.path().strip_prefix(&self.dir).unwrap_or(log.path()).display().to_string();
        let refuse = |what: String| Err(StartError::Damaged { dir: self.dir.clone(), reason: what });
        if !self.dir.join("log").is_dir() {
            return refuse(format!("the directory log is missing. {MISSING}"));
        }
        if !log.path().is_dir() {
            return refuse(format!("the directory {name} is missing. {MISSING}"));
        }
        if log.has_begun() && !log.has_segments().map_err(StartError::io("list", log.path()))? {
            return refuse(format!("{name} has no segment, and the log in it was begun. {MISSING}"));
        }
        Ok(())
    }
}

/// Makes the data directory of `config` when it is not there. Says what is fixed in it, and whether nothing was ever written to its log.
///
/// # Errors
/// See [`StartError`].
pub fn record_directory(config: &NodeConfig) -> Result<(Recorded, bool), StartError> {
    let directory = DataDirectory::open(config)?;
    let is_unused = !has_log(&directory.dir).map_err(StartError::io("list", &directory.dir))?;
    directory.leave().map_err(StartError::io("use", &directory.dir))?;
    Ok((directory.recorded, is_unused))
}

/// Gives a data directory another number of groups, as others of its cluster have them. Nothing was ever written to its log
/// ([`record_directory`]). Unless `config` sets the number of shards, that is reduced to the number of groups.
///
/// # Errors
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
    directory.leave().map_err(StartError::io("use", &directory.dir))?;
    Ok(recorded)
}

fn check_placement(Placement { groups_count, shards_count }: Placement) -> Result<(), StartError> {
    if groups_count >= u32::from(shards_count) {
        return Ok(());
    }
    let groups = count(groups_count.into(), "group");
    Err(StartError::Settings(format!("a cluster has {groups}: no node can have more shards")))
}

/// Refuses a directory without [`SUPERBLOCK`] in which there is a log, or was one.
fn check_is_new(dir: &Path) -> Result<(), StartError> {
    if has_log(dir).map_err(StartError::io("list", dir))? {
        let reason = format!("{SUPERBLOCK} is missing, and a log was begun here. {MISSING}");
        return Err(StartError::Damaged { dir: dir.to_owned(), reason });
    }
    Ok(())
}

/// What `config` asks for, for a directory that has nothing yet.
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

/// Every shard needs at least one group.
fn fit_shards(shards_count: u16, groups_count: u32) -> u16 {
    shards_count.min(u16::try_from(groups_count).unwrap_or(u16::MAX)).max(1)
}

fn groups_count(config: &NodeConfig, shards_count: u16) -> u32 {
    config.groups_count.unwrap_or_else(|| u32::from(shards_count) * u32::from(config.groups_per_shard))
}

/// Makes a new data directory's logs, and records what is fixed in it.
fn create(recorded: &Recorded, dir: &Path) -> Result<(), StartError> {
    // The logs' directories come first: where that file is, they have been.
    for shard in 0..recorded.placement.shards_count {
        let log = LogDir::new(dir, ShardId(shard));
        make_dir(log.path()).and_then(|()| log.sync()).map_err(StartError::io("create", log.path()))?;
    }
    sync_dir(&dir.join("log")).map_err(StartError::io("sync", &dir.join("log")))?;
    write_superblock(dir, recorded)
}

/// Puts [`SUPERBLOCK`] there, whole, in place of one that may be there.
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

/// Refuses a directory for a new log where there is one.
///
/// # Errors
/// When there is one, or the directory cannot be listed.
pub fn check_has_no_log(dir: &Path) -> Result<(), StartError> {
    match has_log(dir) {
        Ok(true) => {
            let reason = "has a log already: name a directory that is not there yet".to_owned();
            Err(StartError::Directory { dir: dir.to_owned(), reason })
        }
        Err(error) if error.kind() != io::ErrorKind::NotFound => Err(StartError::io("list", dir)(error)),
        Ok(false) | Err(_) => Ok(()),
    }
}

/// Whether there is anything of a log, or a sign that there was. Directories alone may be what a start left that was killed.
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

/// Refuses what would send streams to the wrong shard, notes what is only overruled.
fn compare(config: &NodeConfig, recorded: &Recorded, notices: &mut Vec<String>) -> Result<(), String> {
    let Placement { groups_count, shards_count } = recorded.placement;
    if let Some(asked) = config.shards.filter(|asked| *asked != shards_count) {
        return Err(format!(
            "it was made with {} and cannot be used with {asked}: ask for {shards_count}, or do not ask",
            count(shards_count.into(), "shard")
        ));
    }
    if self::groups_count(config, shards_count) != groups_count {
        let groups = count(groups_count.into(), "group");
        notices.push(format!("the data directory has {groups}; that does not change"));
    }
    if config.segment_bytes != recorded.segment_bytes {
        notices
            .push(format!("the data directory has segments of {} bytes; that does not change", recorded.segment_bytes));
    }
    Ok(())
}

/// The file as `version` writes it; `None` is how format 1 was written, which did not say.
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
    writeln!(text, "{CHECKSUM}\"{checksum:08x}\"").expect("a String takes all");
    text
}

/// Why [`SUPERBLOCK`] cannot be used.
#[derive(Debug, PartialEq, Eq)]
enum Unfit {
    /// It is not as it was written.
    Damaged,
    /// It is whole, and of a later format. The version that wrote it, where it says so.
    Format(u64, Option<String>),
}

impl Unfit {
    fn of(self, dir: &Path) -> StartError {
        let dir = dir.to_owned();
        match self {
            Self::Damaged => {
                let reason = format!("{SUPERBLOCK} is not as it was written. {MISSING}");
                StartError::Damaged { dir, reason }
            }
            Self::Format(format, version) => {
                let version =
                    version.map_or_else(|| "the version that wrote it".to_owned(), |v| format!("version {v}"));
                let reason = format!(
                    "it has format {format}, and this version reads formats up to {FORMAT}: use {version}, or a later one. \
                     Nothing was changed"
                );
                StartError::Later { dir, reason }
            }
        }
    }
}

/// What is recorded, and the directory's format.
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

/// Whether the last line is the checksum of those before it. One that another version has no line for counts as right.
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

/// Said where something is missing.
const MISSING: &str = "Records that were acknowledged may be in it. Nothing was changed. Mount the file system that it is on, or \
                       restore this data directory from a copy; one that was never used may be removed";
/// [`SUPERBLOCK`] while it is written.
const SUPERBLOCK_TMP: &str = "millrace.toml.tmp";
/// What the last line of [`SUPERBLOCK`] begins with.
const CHECKSUM: &str = "crc32c = ";
const RANDOM: &str = "/dev/urandom";
/// One being written, one being made ready, one being read, one to spare.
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
        assert!(refusal.to_string().contains("made with 2 shards"), "{refusal}");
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

    /// The file as a later version may write it.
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
        assert!(refusal.to_string().contains("use version 7.1.0"), "{refusal}");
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
            assert!(refusal.to_string().contains("millrace.toml is not as it was written"), "{refusal}");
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
        assert!(all.contains("the directory log is missing"), "{all}");
        let one = refusal(&|dir| fs::remove_dir_all(dir.join("log/00")).unwrap());
        assert!(one.contains("the directory log/00 is missing"), "{one}");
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
        assert!(dir.path().join("data").join(SUPERBLOCK).exists(), "it was there before");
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
