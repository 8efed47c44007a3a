//! Bringing the drives of an open data directory online: identifying and locking them, adding shards, creating their
//! directories, and choosing each drive's log limit. See docs/contributors/design/drives.md.

use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use model::ShardId;

use crate::driver::config::NodeConfig;
use crate::driver::datadir::directory::DataDirectory;
use crate::driver::datadir::label::{Label, advance_incarnation};
use crate::driver::datadir::layout::{DriveId, Layout, Target};
use crate::driver::datadir::lock::DirectoryLock;
use crate::driver::datadir::log_space::LogSpace;
use crate::driver::datadir::logs::{create_logs, log_bytes, prepare_logs};
use crate::driver::datadir::placement;
use crate::driver::datadir::superblock::SuperblockFile;
use crate::driver::datadir::survey::{Condition, Sighting, on_each_drive, survey, targets};
use crate::driver::io::probe::{DeviceProbe, file_system_warning, probe_device};
use crate::driver::io::segment_files::{LogDir, is_out_of_space, is_resource_exhausted};
use crate::driver::start_error::StartError;
use crate::driver::startup_report::pluralize;
use crate::shard::segments_min;

/// The drives of a node. No other process can use those that were brought online until this value is dropped.
#[derive(Debug)]
pub(crate) struct AttachedDrives {
    pub(crate) superblock: Arc<SuperblockFile>,
    /// The data directory, followed by the drives in the order of `--drives`.
    pub(crate) drives: Vec<AttachedDrive>,
}

/// The data directory or a drive, as the start of the node has found it.
#[derive(Debug)]
pub(crate) struct AttachedDrive {
    pub(crate) id: DriveId,
    pub(crate) path: PathBuf,
    pub(crate) shards: Vec<ShardId>,
    pub(crate) is_metadata_only: bool,
    /// True if the path holds a blank drive that takes the place of the missing one once that is released.
    pub(crate) is_replaceable: bool,
    /// The error is the reason why the drive is missing.
    pub(crate) online: Result<OnlineDrive, String>,
}

/// A drive that is ready for the recovery of its shards.
#[derive(Debug)]
pub(crate) struct OnlineDrive {
    pub(crate) device: DeviceProbe,
    /// The limit of all logs on the drive together, in bytes. It is a whole number of segments.
    pub(crate) log_bytes_max: u64,
    /// The number of segment files of each shard on the drive.
    pub(crate) segments_counts: Vec<u64>,
    pub(crate) warnings: Vec<String>,
    /// `None` for the data directory, which has its own lock.
    pub(crate) lock: Option<Arc<DirectoryLock>>,
}

impl AttachedDrives {
    /// Brings the drives of `directory` online. A node with other nodes proceeds without those that are lost.
    pub(crate) fn new(directory: &DataDirectory, config: &NodeConfig) -> Result<Self, StartError> {
        let file = &directory.file;
        let mut sightings = survey(&directory.dir, Some(&file.contents()), &config.drives);
        sightings
            .iter()
            .filter(|it| !(config.has_other_nodes && it.is_lost()))
            .try_for_each(Sighting::require_intact)?;
        for sighting in sightings.iter_mut().filter(|sighting| is_replaceable(sighting, config)) {
            if let Err(error) = replace_if_released(file, sighting) {
                sighting.condition = Condition::Unreadable(error.to_string());
            }
        }
        update_layout(directory, config, &sightings)?;
        let layout = file.layout();
        let data = DriveSetup::new(directory, config, DriveId::DATA, &directory.dir);
        let mut drives = vec![AttachedDrive {
            id: DriveId::DATA,
            path: directory.dir.clone(),
            shards: data.shards.clone(),
            is_metadata_only: layout.is_data_metadata_only(),
            is_replaceable: false,
            online: Ok(data.bring_online()?),
        }];
        for (sighting, online) in sightings.iter().zip(bring_all_online(directory, config, &sightings)?) {
            let id = sighting.id.expect("a path that stands for no drive was rejected");
            let path = sighting.path.clone();
            let shards = layout.shards_on(id);
            let is_replaceable = is_replaceable(sighting, config);
            drives.push(AttachedDrive { id, path, shards, is_metadata_only: false, is_replaceable, online });
        }
        Ok(Self { superblock: Arc::clone(file), drives })
    }

    pub(crate) fn online(&self) -> impl Iterator<Item = &OnlineDrive> {
        self.drives.iter().filter_map(|drive| drive.online.as_ref().ok())
    }

    /// Returns the log of a shard.
    pub(crate) fn log_dir(&self, shard: ShardId) -> LogDir {
        LogDir::new(&self.drive_of(shard).path, shard)
    }

    pub(crate) fn drive_of(&self, shard: ShardId) -> &AttachedDrive {
        self.drives.iter().find(|drive| drive.shards.contains(&shard)).expect("every shard has a drive")
    }
}

/// Returns true if `error` is caused by the drive on which it occurred, and not by the settings or the system.
pub(crate) fn is_drive_fault(error: &StartError) -> bool {
    match error {
        StartError::Io { source, .. } | StartError::Unreadable { source, .. } => !is_resource_exhausted(source),
        StartError::Corrupt { .. } | StartError::Recovery { .. } | StartError::Drive { .. } => true,
        StartError::Settings(_)
        | StartError::InUse { .. }
        | StartError::Directory { .. }
        | StartError::UnsupportedVersion { .. }
        | StartError::Driver(_) => false,
    }
}

/// Returns the reason why a drive is missing after `error`.
pub(crate) fn unusable_reason(id: DriveId, error: &StartError) -> String {
    format!("it cannot be used: {error}. Repair it, or run `millrace drive remove {id}`")
}

/// Returns true if the settings allow the blank directory at a lost drive's path to take its place.
fn is_replaceable(sighting: &Sighting, config: &NodeConfig) -> bool {
    // An empty mount point is on the device of a parent directory, usually that of the operating system.
    let is_other_device = |path: &Path| fs::metadata(path).is_ok_and(|other| other.dev() != sighting.device);
    config.replace_blank_drives
        && sighting.condition == Condition::Blank
        && is_other_device(&config.dir)
        && is_other_device(Path::new("/"))
}

fn replace_if_released(file: &SuperblockFile, sighting: &mut Sighting) -> Result<(), StartError> {
    let contents = file.contents();
    let Some(lost) = sighting.id.filter(|id| contents.layout.drive(*id).is_some_and(|it| it.is_released)) else {
        return Ok(());
    };
    let id = Label::create(&sighting.path, contents.superblock.directory_id)?;
    let entry = sighting.entry(id)?;
    let replaced = file.update(|contents| {
        contents.layout.forget(lost, Some(id));
        contents.layout.drives.push(entry);
    });
    replaced.map_err(file.failed())?;
    tracing::warn!(path = %sighting.path.display(), %lost, drive = %id, "replaced a lost drive with a blank one");
    sighting.id = Some(id);
    sighting.condition = Condition::Intact;
    Ok(())
}

/// Records where the drives are, gives each shard a drive, and adds the shards that the settings and new drives need.
fn update_layout(directory: &DataDirectory, config: &NodeConfig, sightings: &[Sighting]) -> Result<(), StartError> {
    let file = &directory.file;
    for sighting in sightings.iter().filter(|sighting| sighting.condition == Condition::Intact) {
        let Some(id) = sighting.id else { continue };
        file.update_drive(id, |it| {
            it.is_released = false;
            it.is_corrupt = false;
        })
        .map_err(file.failed())?;
        let found = sighting.entry(id)?;
        // These fields are only informational, so a full file system must not prevent the start.
        match file.update_drive(id, |it| {
            it.path = found.path;
            it.capacity_bytes = found.capacity_bytes;
        }) {
            Err(error) if !is_out_of_space(&error) => return Err(file.failed()(error)),
            Ok(()) | Err(_) => {}
        }
    }
    let mut layout = file.layout();
    // Only a node with drives advances its epoch at a start, which must precede the use of a recreated shard.
    if layout.drives.is_empty() && layout.shards.iter().any(|shard| shard.drive.is_none()) {
        let reason = "its last drive was removed. List a new one in --drives, and run `millrace drive add`".to_owned();
        return Err(StartError::Directory { dir: directory.dir.clone(), reason });
    }
    let targets = targets(&directory.dir, &layout, sightings);
    let count = layout.data_shards_count();
    if config.has_other_nodes {
        layout.assign(&targets);
        let has_added_drive = targets.iter().any(|target| layout.shards_on(target.id).is_empty());
        let default_count = if has_added_drive { config.shards_default } else { 0 };
        layout.grow(&targets, config.shards.unwrap_or(default_count).into());
        if layout.data_shards_count() > count {
            check_room(&layout, &targets, directory.superblock().segment_bytes, config)?;
        }
    } else if let Some(requested) = config.shards.filter(|requested| *requested > count) {
        return Err(placement::mismatch(config, "shard", requested.into(), count.into()));
    }
    layout.assign(&targets);
    layout.assign(&layout.drive_targets());
    placement::check_total(layout.shards.len())?;
    file.update(|contents| contents.layout = layout).map_err(file.failed())
}

/// Rejects more shards than the logs have space for. This precedes recording them, because their number never shrinks.
fn check_room(layout: &Layout, targets: &[Target], segment_bytes: u64, config: &NodeConfig) -> Result<(), StartError> {
    for target in targets {
        let count = layout.shards_on(target.id).len() as u64;
        let needed = count * segments_min(segment_bytes) * segment_bytes;
        if needed > config.log_bytes_max.unwrap_or(target.capacity_bytes) {
            return Err(StartError::Settings(format!(
                "cannot add shards: {} on one drive need {} MiB of log space. Lower --shards, or raise --log-bytes-max",
                pluralize(count, "shard"),
                needed >> 20
            )));
        }
    }
    Ok(())
}

/// Brings the intact drives online in parallel. Returns each drive, or the reason why it is missing.
fn bring_all_online(
    directory: &DataDirectory,
    config: &NodeConfig,
    sightings: &[Sighting],
) -> Result<Vec<Result<OnlineDrive, String>>, StartError> {
    let job = |sighting: &Sighting| {
        let setup = sighting.id.filter(|_| sighting.condition == Condition::Intact).map(|id| DriveSetup {
            sharers_count: sightings.iter().filter(|other| other.device == sighting.device).count() as u64,
            ..DriveSetup::new(directory, config, id, &sighting.path)
        });
        move || setup.map(|setup| setup.bring_online())
    };
    let mut drives = Vec::new();
    for (sighting, result) in sightings.iter().zip(on_each_drive(sightings.iter().map(job).collect())) {
        let timed_out = |error| Some(Err(StartError::io("use the drive", &sighting.path)(error)));
        drives.push(match (result.unwrap_or_else(timed_out), sighting.id) {
            (None, _) => Err(sighting.problem().unwrap_or_default()),
            (Some(Ok(online)), _) => Ok(online),
            (Some(Err(error)), Some(id)) if config.has_other_nodes && is_drive_fault(&error) => {
                Err(unusable_reason(id, &error))
            }
            (Some(Err(error)), _) => return Err(error),
        });
    }
    Ok(drives)
}

/// The inputs for bringing the data directory or one drive online.
struct DriveSetup {
    file: Arc<SuperblockFile>,
    id: DriveId,
    path: PathBuf,
    shards: Vec<ShardId>,
    segment_bytes: u64,
    log_bytes_max: Option<u64>,
    /// The number of drives on the same file system, including this one.
    sharers_count: u64,
}

impl DriveSetup {
    fn new(directory: &DataDirectory, config: &NodeConfig, id: DriveId, path: &Path) -> Self {
        Self {
            file: Arc::clone(&directory.file),
            id,
            path: path.to_owned(),
            shards: directory.file.layout().shards_on(id),
            segment_bytes: directory.superblock().segment_bytes,
            log_bytes_max: config.log_bytes_max,
            sharers_count: 1,
        }
    }

    fn bring_online(&self) -> Result<OnlineDrive, StartError> {
        let path = &self.path;
        let mut lock = None;
        let mut warnings = Vec::new();
        let created = self.file.layout().created_shards_on(self.id);
        // Opening the data directory has locked and checked it.
        if self.id != DriveId::DATA {
            lock = Some(Arc::new(DirectoryLock::acquire_read_only(path)?));
            prepare_logs(path, &created)?;
            advance_incarnation(&self.file, self.id, path).map_err(StartError::io("write the label of", path))?;
            warnings.extend(file_system_warning(path));
        }
        let new: Vec<_> = self.shards.iter().copied().filter(|shard| !created.contains(shard)).collect();
        create_logs(path, &new)?;
        let recorded = self.file.update(|it| new.iter().for_each(|shard| it.layout.shard(*shard).is_created = true));
        recorded.map_err(self.file.failed())?;
        let device = probe_device(path).map_err(StartError::io("write a test file in", path))?;
        let space = self.space().map_err(StartError::io("check free space in", path))?;
        warnings.extend(self.warning(space));
        let logs = self.shards.iter().map(|shard| LogDir::new(path, *shard));
        let counts = logs.map(|log| log.segments_count().map_err(StartError::io("list", log.path())));
        let segments_counts = counts.collect::<Result<_, _>>()?;
        Ok(OnlineDrive { device, log_bytes_max: self.log_limit(space)?, segments_counts, warnings, lock })
    }

    fn space(&self) -> std::io::Result<LogSpace> {
        let stats = rustix::fs::statvfs(&self.path)?;
        let logs = self.shards.iter().map(|shard| log_bytes(&LogDir::new(&self.path, *shard)));
        let share = |blocks: u64| blocks.saturating_mul(stats.f_frsize) / self.sharers_count;
        Ok(LogSpace {
            total: share(stats.f_blocks),
            free: share(stats.f_bavail),
            used: logs.sum::<std::io::Result<_>>()?,
        })
    }

    /// Returns the limit of the logs in bytes, as a whole number of segments.
    fn log_limit(&self, space: LogSpace) -> Result<u64, StartError> {
        let shard_bytes_min = segments_min(self.segment_bytes) * self.segment_bytes;
        let needed = shard_bytes_min * self.shards.len() as u64;
        let mut bytes = self.log_bytes_max.map_or_else(|| self.default_limit(space, needed), Ok)?;
        if self.id == DriveId::DATA && self.file.layout().is_data_metadata_only() {
            bytes = bytes.min(METADATA_LOG_FACTOR * shard_bytes_min);
        }
        if bytes < needed {
            return Err(StartError::Settings(format!(
                "the log size limit of {} MiB is too small for {}: at least {} MiB are required in {}. Free disk space \
                 or raise --log-bytes-max, or create a new data directory with lower --shards or --segment-bytes",
                bytes >> 20,
                pluralize(self.shards.len() as u64, "shard"),
                needed >> 20,
                self.path.display()
            )));
        }
        Ok(bytes - bytes % self.segment_bytes)
    }

    /// Returns the limit without `--log-bytes-max`, and records the space for later starts. The shards need
    /// `needed_bytes`.
    fn default_limit(&self, space: LogSpace, needed_bytes: u64) -> Result<u64, StartError> {
        let is_drive = self.id != DriveId::DATA;
        space.record(&self.path).map_err(StartError::io("record the free space in", &self.path))?;
        let bytes = space.default_limit(&self.path, is_drive);
        // If other files have filled the file system, appends are rejected. Only a new data directory does not start.
        Ok(if is_drive || space.used > 0 { bytes.max(needed_bytes.min(space.total)) } else { bytes })
    }

    /// Returns a warning if the drive is unused, or has a log but no space for another segment.
    fn warning(&self, space: LogSpace) -> Option<String> {
        let path = self.path.display();
        if self.shards.is_empty() {
            return Some(format!("drive {path} has no shard. Stop the server, and run `millrace drive rebalance`"));
        }
        (space.used > 0 && space.free < self.segment_bytes).then(|| {
            format!(
                "only {} MiB are free on the file system of {path}, which is less than one segment. Appends will be \
                 rejected once the existing segments are full; reads, trims and deletions will still work. Free \
                 disk space or enlarge the volume",
                space.free >> 20,
            )
        })
    }
}

/// The log of a shard that holds only group 0 may be this many times as large as the smallest possible log.
pub const METADATA_LOG_FACTOR: u64 = 4;
