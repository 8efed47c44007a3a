//! The data directory: its creation, validation, superblock and layout.
//!
//! ```text
//! DIR/millrace.toml                    superblock: format version, parameters and layout; written atomically
//! DIR/millrace.toml.2                  its second copy
//! DIR/millrace.lock                    locked, like DIR itself, by the process that uses DIR
//! DIR/restore-incomplete               empty marker: a restore is writing the logs, or was interrupted
//! DIR/log-<shard>.begun                empty marker: the shard's log has had at least one segment
//! DIR/log/<shard>/<segment>.seg        a log segment (shard: two decimal digits; segment: sixteen hexadecimal digits)
//! DIR/log/<shard>/checkpoint           the current checkpoint
//! DIR/log/<shard>/checkpoint.2         its second copy
//! DIR/log/<shard>/scrub                the progress of the scrubber
//! DIR/log/<shard>/end                  the end of the log, while the shard is stopped
//! DIR/log/<shard>/*.tmp                incomplete files; removed at startup
//! DIR/log/<shard>.corrupt/             a former log that is unusable, until its replicas have been replaced
//! ```
//!
//! A drive has the same `log` tree and markers for its shards, and a label instead of the superblock.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::{fs, io};

use model::placement::Placement;
use model::{Feature, NodeLevel};

use crate::driver::config::{NodeConfig, Superblock};
use crate::driver::datadir::layout::{DriveId, Layout};
use crate::driver::datadir::lock::{DirectoryLock, LOCK};
use crate::driver::datadir::log_space::delete_record;
use crate::driver::datadir::logs::{check_presence, create_logs, has_log, prepare_logs};
use crate::driver::datadir::placement;
use crate::driver::datadir::superblock::{Contents, RESTORE_HINT, SUPERBLOCK_FILE, SuperblockFile, random_id};
use crate::driver::datadir::survey::{Sighting, survey};
use crate::driver::datadir::version::check_version;
use crate::driver::io::probe::file_system_warning;
use crate::driver::io::segment_files::{LogDir, SUPERBLOCK, create_private_dir};
use crate::driver::start_error::StartError;
use crate::driver::supported_level::supported_level;

/// An open data directory. No other process can open it until this value is dropped.
#[derive(Debug)]
pub(crate) struct DataDirectory {
    pub(crate) dir: PathBuf,
    pub(crate) file: Arc<SuperblockFile>,
    /// Warnings for the operator about ignored settings and durability risks.
    pub(crate) warnings: Vec<String>,
    lock: DirectoryLock,
    created: CreatedParts,
    /// True if the superblock still names version 0.4.0, although version 0.5.0 has upgraded the data.
    is_upgraded: bool,
}

/// Records which parts `open` created, so that they can be removed if startup fails.
#[derive(Debug, Clone, Copy, Default)]
struct CreatedParts {
    dir: bool,
    superblock: bool,
    shards: bool,
}

/// While this file exists, no server has used the directory's logs, and none can.
pub(super) const RESTORE_MARKER: &str = "restore-incomplete";

impl DataDirectory {
    /// Opens the data directory of `config`, and creates it if it does not exist. Nothing on a drive is modified.
    pub(crate) fn open(config: &NodeConfig) -> Result<Self, StartError> {
        let dir = &config.dir;
        if dir.join(RESTORE_MARKER).exists() {
            let reason = "a restore into it has not finished. Run `millrace restore` again".to_owned();
            return Err(StartError::Corrupt { dir: dir.clone(), reason });
        }
        if !SUPERBLOCK_FILE.exists(dir) {
            survey(dir, None, &config.drives).iter().try_for_each(Sighting::require_intact)?;
        }
        let mut directory = Self::lock(dir, DirectoryLock::acquire)?;
        directory.file.repair();
        directory.warnings.extend(file_system_warning(dir));
        let contents = directory.file.contents();
        if contents.layout.shards.is_empty() {
            directory.created.shards = true;
            if let Err(error) = directory.create_shards(config, &contents) {
                directory.remove_created();
                return Err(error);
            }
        } else {
            check_settings(config, &contents, &mut directory.warnings)?;
        }
        if directory.is_upgraded {
            // With this version in the superblock, later starts need not read the log twice.
            directory.file.write().map_err(directory.file.failed())?;
        }
        prepare_logs(dir, &directory.file.layout().created_shards_on(DriveId::DATA))?;
        Ok(directory)
    }

    /// Opens an existing data directory without modifying it. It has no shards if no server has used it yet.
    pub(crate) fn open_existing(dir: &Path) -> Result<Self, StartError> {
        let file = dir.join(SUPERBLOCK);
        if let Err(error) = fs::metadata(&file)
            && !SUPERBLOCK_FILE.exists(dir)
        {
            if error.kind() == io::ErrorKind::NotFound {
                check_is_new(dir)?;
            }
            return Err(StartError::io("read", &file)(error));
        }
        let directory = Self::lock(dir, DirectoryLock::acquire_read_only)?;
        check_presence(dir, &directory.file.layout().created_shards_on(DriveId::DATA))?;
        Ok(directory)
    }

    /// Creates `dir` if necessary, and locks it. If it has no superblock, the first update writes one with a new ID.
    pub(super) fn lock(
        dir: &Path,
        acquire: fn(&Path) -> Result<DirectoryLock, StartError>,
    ) -> Result<Self, StartError> {
        let mut created = CreatedParts { dir: !dir.exists(), ..CreatedParts::default() };
        create_private_dir(dir).map_err(StartError::io("create directory", dir))?;
        let is_upgraded = check_version(dir)?;
        let lock = acquire(dir)?;
        let contents = if let Some(contents) = Contents::read(dir)? {
            contents
        } else {
            check_is_new(dir)?;
            created.superblock = true;
            Contents::without_shards(random_id()?, Vec::new())
        };
        let file = Arc::new(SuperblockFile::new(dir, contents));
        Ok(Self { dir: dir.to_owned(), file, warnings: Vec::new(), lock, created, is_upgraded })
    }

    pub(crate) fn superblock(&self) -> Superblock {
        self.file.contents().superblock
    }

    /// Gives a new single server the highest feature level. A cluster node gets its level when it joins.
    pub(crate) fn choose_first_level(&self, config: &NodeConfig) -> Result<(), StartError> {
        if config.membership.has_peers || !self.is_unused()? {
            return Ok(());
        }
        self.set_level(NodeLevel::at(supported_level()))
    }

    /// Replaces the levels of an unused directory, which an interrupted start may have left. Only raises any others.
    pub(super) fn set_level(&self, level: NodeLevel) -> Result<(), StartError> {
        let level_min = if self.is_unused()? { NodeLevel::default() } else { self.file.contents().level };
        self.file.update(|contents| contents.level = level_min.raised_to(level)).map_err(self.file.failed())
    }

    /// Returns true if the log has never been written.
    fn is_unused(&self) -> Result<bool, StartError> {
        Ok(!has_log(&self.dir).map_err(StartError::io("list", &self.dir))?)
    }

    /// Records a clean shutdown.
    pub(crate) fn mark_clean_shutdown(&self) -> io::Result<()> {
        self.lock.mark_clean_shutdown()
    }

    /// Undoes what `open` created, so that a failed first start does not fix any parameters. No shard may have run.
    pub(crate) fn remove_created(self) {
        // Only empty directories are removed. Anything that remains is harmless.
        if self.created.shards {
            let Contents { superblock, layout, .. } = self.file.contents();
            let unused = Contents::without_shards(superblock.directory_id, layout.drives);
            if self.created.superblock {
                let _ = SUPERBLOCK_FILE.remove(&self.dir);
                let _ = fs::remove_file(self.dir.join(format!("{SUPERBLOCK}.tmp")));
            } else if self.file.update(|contents| *contents = unused).is_err() {
                return;
            }
            // The layout does not list them if the superblock could not be written.
            for shard in fs::read_dir(self.dir.join("log")).into_iter().flatten().flatten() {
                let _ = fs::remove_dir(shard.path());
            }
            let _ = fs::remove_dir(self.dir.join("log"));
            let _ = delete_record(&self.dir);
        }
        if self.created.dir {
            let _ = fs::remove_file(self.dir.join(LOCK));
            let _ = fs::remove_dir(&self.dir);
        }
    }

    /// Chooses the groups and shards at the first start.
    fn create_shards(&self, config: &NodeConfig, contents: &Contents) -> Result<(), StartError> {
        survey(&self.dir, Some(contents), &config.drives).iter().try_for_each(Sighting::require_intact)?;
        self.lay_out(placement::choose(config)?, config.segment_bytes)
    }

    /// Replaces the shards of an unused directory. `placement` does not count a shard that holds only group 0.
    fn lay_out(&self, placement: Placement, segment_bytes: u64) -> Result<(), StartError> {
        let layout = Layout::new(self.file.layout().drives, placement);
        placement::check_total(layout.shards.len())?;
        // Create the log directories first, so that an existing superblock implies that they existed.
        create_logs(&self.dir, &layout.shards_on(DriveId::DATA))?;
        let written = self.file.update(|contents| {
            contents.superblock = Superblock { placement, segment_bytes, ..contents.superblock };
            contents.layout = layout;
        });
        written.map_err(self.file.failed())
    }
}

impl Drop for DataDirectory {
    fn drop(&mut self) {
        self.file.close();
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
    let is_unused = directory.is_unused()?;
    directory.mark_clean_shutdown().map_err(StartError::io("clear the lock file in", &directory.dir))?;
    Ok((directory.superblock(), is_unused))
}

/// Returns the feature levels of the data directory `dir`, which need not exist. Modifies nothing.
///
/// # Errors
///
/// If the superblock is unreadable, or this version cannot use the directory.
pub fn directory_level(dir: &Path) -> Result<NodeLevel, StartError> {
    Ok(Contents::read(dir)?.map(|contents| contents.level).unwrap_or_default())
}

/// Returns true if the data directory `dir` refuses the versions that would not keep second copies current.
#[must_use]
pub fn keeps_second_copies(dir: &Path) -> bool {
    directory_level(dir).is_ok_and(|level| level.required.enables(Feature::SecondCopies))
}

/// Gives a data directory the levels of the cluster that it joins. If it has a log, its levels are never lowered.
///
/// # Errors
///
/// See [`StartError`].
pub fn set_directory_level(config: &NodeConfig, level: NodeLevel) -> Result<(), StartError> {
    let directory = DataDirectory::open(config)?;
    directory.set_level(level)?;
    directory.mark_clean_shutdown().map_err(StartError::io("clear the lock file in", &directory.dir))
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
    let Contents { superblock, layout, .. } = directory.file.contents();
    directory.lay_out(placement::adopt(config, layout.data_shards_count(), groups_count)?, superblock.segment_bytes)?;
    let kept_count = directory.file.layout().shards_on(DriveId::DATA).len();
    for shard in layout.shards_on(DriveId::DATA).into_iter().skip(kept_count) {
        // This removes only empty directories, and one that stays does no harm.
        let _ = fs::remove_dir(LogDir::new(&directory.dir, shard).path());
    }
    directory.mark_clean_shutdown().map_err(StartError::io("clear the lock file in", &directory.dir))?;
    Ok(directory.superblock())
}

/// Rejects a directory that has no superblock but contains a log or a marker of one.
fn check_is_new(dir: &Path) -> Result<(), StartError> {
    if has_log(dir).map_err(StartError::io("list", dir))? {
        let reason = format!("{SUPERBLOCK} is missing, although the directory has held a log. {RESTORE_HINT}");
        return Err(StartError::Corrupt { dir: dir.to_owned(), reason });
    }
    Ok(())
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

/// Compares the settings with the superblock. Rejects fewer shards or other groups, which would route streams
/// wrongly, and adds a warning for each ignored setting.
fn check_settings(config: &NodeConfig, contents: &Contents, warnings: &mut Vec<String>) -> Result<(), StartError> {
    let Contents { superblock, layout, .. } = contents;
    warnings.extend(placement::check_recorded(config, superblock.placement.groups_count, layout)?);
    if config.segment_bytes != superblock.segment_bytes {
        warnings.push(format!(
            "the data directory was created with segments of {} bytes; --segment-bytes is ignored",
            superblock.segment_bytes
        ));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use model::ShardId;

    use super::*;
    use crate::driver::datadir::lock::{DirectoryUser, directory_user};
    use crate::driver::datadir::superblock::{SuperblockError, parse, render};
    use crate::driver::datadir::text_file::CHECKSUM;
    use crate::format::FORMAT;
    use crate::format::segment::SegmentHeader;
    use crate::log::SegmentNo;
    use crate::shard::CheckpointCopy;

    fn config(dir: &Path) -> NodeConfig {
        NodeConfig { shards: Some(2), ..NodeConfig::new(dir.join("data")) }
    }

    fn plain(superblock: Superblock) -> Contents {
        Contents { superblock, layout: Layout::new(Vec::new(), superblock.placement), level: NodeLevel::default() }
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
        let created = DataDirectory::open(&config(dir.path())).unwrap().superblock();
        assert_eq!(created.placement, Placement { groups_count: 16, shards_count: 2 });
        let reopened = DataDirectory::open(&NodeConfig { shards: None, ..config(dir.path()) }).unwrap();
        assert_eq!((reopened.superblock(), reopened.warnings.len()), (created, 0));
        assert!(LogDir::new(&reopened.dir, ShardId(1)).path().is_dir());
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
        let error = DataDirectory::open(&NodeConfig { shards: Some(1), ..config(dir.path()) }).unwrap_err();
        assert!(error.to_string().contains("created with 2 shards"), "{error}");
        let error = DataDirectory::open(&NodeConfig { groups: Some(2), ..config(dir.path()) }).unwrap_err();
        assert!(error.to_string().contains("created with 16 Raft groups, but --raft-groups is 2"), "{error}");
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
            let text = render(&plain(superblock), version);
            assert_eq!(parse(text.as_bytes()), Ok(plain(superblock)));
            for at in 0..text.len() {
                for bits in [1, 0x80] {
                    let mut corrupt = text.clone().into_bytes();
                    corrupt[at] ^= bits;
                    assert_eq!(parse(&corrupt), Err(SuperblockError::Corrupt), "{}", corrupt.escape_ascii());
                }
                assert_eq!(parse(&text.as_bytes()[..at]), Err(SuperblockError::Corrupt));
            }
            assert_eq!(
                parse(replaced(&text, "format = 2", "format = 5").as_bytes()),
                Err(SuperblockError::NewerFormat(5, Some(version.to_owned())))
            );
        }
    }

    #[test]
    fn only_a_directory_without_a_log_gets_a_level_without_a_finalization() {
        let dir = tempfile::tempdir().unwrap();
        let config = config(dir.path());
        let start_alone = || DataDirectory::open(&config).unwrap().choose_first_level(&config).unwrap();
        let text = || fs::read_to_string(config.dir.join(SUPERBLOCK)).unwrap();
        start_alone();
        assert_eq!(directory_level(&config.dir).unwrap(), NodeLevel::at(supported_level()));
        set_directory_level(&config, NodeLevel::default()).unwrap();
        fs::write(LogDir::new(&config.dir, ShardId(0)).segment(SegmentNo(1)), b"").unwrap();
        start_alone();
        assert!(text().contains("format = 2") && !text().contains("level"), "version 0.7.0 can open it");

        let required = NodeLevel::requiring(supported_level());
        [required, NodeLevel::default()].into_iter().for_each(|level| set_directory_level(&config, level).unwrap());
        assert!(text().contains("format = 4") && directory_level(&config.dir).unwrap() == required);
        let later = replaced(&text(), "required_feature_level = 5", "unknown = 1\nrequired_feature_level = 6");
        assert!(matches!(parse(later.as_bytes()), Err(SuperblockError::LaterLevel(_))));
        assert_eq!(parse(text().replace("level = 5", "level = 6").as_bytes()), Err(SuperblockError::Corrupt));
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
        let superblock = DataDirectory::open(&config(dir.path())).unwrap().superblock();
        let newer = replaced(&render(&plain(superblock), "7.1.0"), "format = 2", "format = 5");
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
        let current = render(&plain(superblock), "0.4.0");
        let format_1 = replaced(&current, "format = 2\nversion = \"0.4.0\"", "format = 1");
        for older in [format_1, render(&plain(superblock), "0.2.0"), render(&plain(superblock), "0.3.0-dev")] {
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
        let error = DataDirectory::open(&config).unwrap_err().to_string();
        assert!(error.contains("version 0.5.0 has not finished upgrading it"), "{error}");
        fs::write(config.dir.join(SUPERBLOCK), render(&plain(superblock), "0.5.0")).unwrap();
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
        fs::write(LogDir::new(&directory.dir, ShardId(1)).segment(SegmentNo(1)), b"").unwrap();
        LogDir::new(&directory.dir, ShardId(1)).create_marker().unwrap();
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
            let log = LogDir::new(&directory.dir, ShardId(1));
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
        LogDir::new(&directory.dir, ShardId(0)).create_marker().unwrap();
        let mut left = vec![directory.dir.clone()];
        while let Some(path) = left.pop() {
            let mode = fs::metadata(&path).unwrap().permissions().mode() & 0o777;
            assert_eq!(mode, if path.is_dir() { 0o700 } else { 0o600 }, "{}", path.display());
            left.extend(fs::read_dir(&path).into_iter().flatten().map(|entry| entry.unwrap().path()));
        }
    }

    #[test]
    fn temporary_files_are_removed() {
        let dir = tempfile::tempdir().unwrap();
        let directory = DataDirectory::open(&config(dir.path())).unwrap();
        let leftover = LogDir::new(&directory.dir, ShardId(0)).checkpoint_tmp(CheckpointCopy::First);
        fs::write(&leftover, b"half").unwrap();
        drop(directory);
        DataDirectory::open(&config(dir.path())).unwrap();
        assert!(!leftover.exists());
    }
}
