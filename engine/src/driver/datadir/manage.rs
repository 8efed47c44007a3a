//! The operations of `millrace drive`: adding, listing and removing drives, and moving shards between them.
//!
//! A shard moves in three durable steps: its files are copied, the superblock names the new drive, and the original is
//! deleted. After a crash, the superblock names a complete log, and the next run deletes the other one.

use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};

use model::{NodeId, ShardId};

use crate::driver::datadir::directory::DataDirectory;
use crate::driver::datadir::inspect::count_replicas;
use crate::driver::datadir::label::Label;
use crate::driver::datadir::layout::{DriveId, Layout, ShardEntry, Target};
use crate::driver::datadir::lock::DirectoryLock;
use crate::driver::datadir::log_space::delete_record;
use crate::driver::datadir::logs::{check_presence, create_logs, log_bytes, prepare_logs};
use crate::driver::datadir::superblock::Contents;
use crate::driver::datadir::survey::{Condition, Sighting, survey, survey_or_recall, targets};
use crate::driver::datadir::text_file::sync_dir;
use crate::driver::io::segment_files::LogDir;
use crate::driver::start_error::StartError;

/// A listed path, or a drive of the node that is not listed.
#[derive(Debug, Clone)]
pub struct DriveListing {
    /// The drive that is at the path or should be. `None` if the path stands for no drive of this node.
    pub id: Option<DriveId>,
    /// The directory.
    pub path: PathBuf,
    /// Whether the node can use it.
    pub state: ListedState,
    /// The shards that the superblock assigns to the drive.
    pub shards: Vec<ShardId>,
    /// The size of the drive's file system in bytes, or 0 if it is unknown.
    pub capacity_bytes: u64,
    /// The problem and its remedy, unless the drive is online.
    pub problem: Option<String>,
}

/// The state of a [`DriveListing`], as the labels show it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ListedState {
    /// An intact drive of this node.
    Online,
    /// A lost drive. A cluster node starts without it.
    Missing,
    /// A blank directory that can be added.
    Unlabelled,
    /// Anything else. It prevents the start.
    Unusable,
}

impl ListedState {
    /// Returns the name that `millrace drive list` prints.
    #[must_use]
    pub const fn name(self) -> &'static str {
        match self {
            Self::Online => "online",
            Self::Missing => "missing",
            Self::Unlabelled => "unlabelled",
            Self::Unusable => "unusable",
        }
    }
}

/// The circumstances under which [`remove_drive`] gives up a drive's shards instead of moving them.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum DropShards {
    /// Never, because no other node has their data.
    Never,
    /// If the cluster has committed the removal of all their replicas.
    IfReleased,
    /// Always, at the operator's request.
    Always,
}

/// A callback that receives each shard that has moved, and its new drive.
pub type OnMove<'a> = &'a mut dyn FnMut(ShardId, &Path);

/// The groups of a data directory on which a server has started.
#[derive(Debug, Clone, Copy)]
pub struct RecordedGroups {
    /// The number of data groups.
    pub count: u32,
    /// The number of shards that hold the groups.
    pub shards_count: u16,
    /// True if the data directory holds only group 0, and the drives hold the others.
    pub is_data_metadata_only: bool,
}

/// Reads the groups from the superblock in `data`, without a lock. Returns `None` if it has none or is unreadable.
#[must_use]
pub fn recorded_groups(data: &Path) -> Option<RecordedGroups> {
    let Contents { superblock, layout, .. } = Contents::read(data).ok()??;
    let count = superblock.placement.groups_count;
    let shards_count = superblock.placement.shards_count;
    (!layout.shards.is_empty()).then(|| RecordedGroups {
        count,
        shards_count,
        is_data_metadata_only: layout.is_data_metadata_only(),
    })
}

/// Returns the capacities of the drives that were added to the node in `data` and need new shards, in bytes. A drive
/// that takes over the shards of a removed one needs none. Reads only the superblock, without a lock.
#[must_use]
pub fn added_drive_capacities(data: &Path) -> Vec<u64> {
    let Ok(Some(Contents { mut layout, .. })) = Contents::read(data) else { return Vec::new() };
    let targets = layout.drive_targets();
    layout.assign(&targets);
    targets.iter().filter(|it| layout.shards_on(it.id).is_empty()).map(|it| it.capacity_bytes).collect()
}

/// Identifies the drives at `paths`, or at their last paths if there are none. Takes no lock and modifies nothing.
///
/// # Errors
///
/// If the superblock in the data directory `data` cannot be read.
pub fn list_drives(data: &Path, paths: &[PathBuf]) -> Result<Vec<DriveListing>, StartError> {
    let mut contents = Contents::read(data)?;
    if let Some(contents) = &mut contents {
        // A running server may advance an incarnation before the survey reads the label.
        contents.layout.drives.iter_mut().for_each(|drive| drive.incarnation_max += 1);
    }
    let sightings = contents.as_ref().map_or_else(|| survey(data, None, paths), |it| survey_or_recall(data, it, paths));
    let layout = contents.map(|contents| contents.layout).unwrap_or_default();
    let listing = |sighting: Sighting| DriveListing {
        id: sighting.id,
        state: match (&sighting.condition, sighting.is_lost()) {
            (Condition::Intact, _) => ListedState::Online,
            (_, true) => ListedState::Missing,
            (Condition::Blank, false) => ListedState::Unlabelled,
            (_, false) => ListedState::Unusable,
        },
        shards: sighting.id.map(|id| layout.shards_on(id)).unwrap_or_default(),
        capacity_bytes: sighting
            .id
            .and_then(|id| layout.drive(id))
            .map_or(sighting.capacity_bytes, |it| it.capacity_bytes),
        problem: sighting.problem(),
        path: sighting.path,
    };
    Ok(sightings.into_iter().map(listing).collect())
}

/// Labels each blank directory in `paths` for the node in `data`, which is created if needed. Returns the new drives.
///
/// # Errors
///
/// If the data directory is in use, or any other path or any drive of the node is not intact. Nothing is then modified.
pub fn add_drives(data: &Path, paths: &[PathBuf]) -> Result<Vec<(DriveId, PathBuf)>, StartError> {
    let find_blank = |contents: Option<&Contents>| -> Result<Vec<Sighting>, StartError> {
        let is_new = |sighting: &Sighting| sighting.id.is_none() && sighting.condition == Condition::Blank;
        let (blank, others): (Vec<_>, Vec<_>) = survey(data, contents, paths).into_iter().partition(is_new);
        others.iter().try_for_each(Sighting::require_intact)?;
        blank.iter().try_for_each(|sighting| sighting.entry(DriveId::DATA).map(drop))?;
        Ok(blank)
    };
    // Check before the data directory is created.
    let recorded = Contents::read(data)?;
    if find_blank(recorded.as_ref())?.is_empty() {
        return Ok(Vec::new());
    }
    let directory = DataDirectory::lock(data, DirectoryLock::acquire_read_only)?;
    let file = &directory.file;
    let mut added = Vec::new();
    // A label is valid only if the superblock has its directory ID.
    file.write().map_err(file.failed())?;
    for sighting in find_blank(Some(&file.contents()))? {
        let _lock = DirectoryLock::acquire_read_only(&sighting.path)?;
        let id = Label::create(&sighting.path, directory.superblock().directory_id)?;
        let entry = sighting.entry(id)?;
        file.update(|contents| contents.layout.drives.push(entry)).map_err(file.failed())?;
        added.push((id, sighting.path));
    }
    Ok(added)
}

/// Removes the drive whose ID or path is `name` from the node in `data`, and returns its ID. Its shards move to the
/// other drives, unless `drop_shards` allows giving them up. They then start empty, and their files are left alone.
///
/// # Errors
///
/// If the data directory is in use, or the shards can be neither moved nor given up. The call may be repeated.
pub fn remove_drive(
    data: &Path,
    paths: &[PathBuf],
    name: &str,
    drop_shards: DropShards,
    on_move: OnMove<'_>,
) -> Result<DriveId, StartError> {
    let directory = DataDirectory::open_existing(data)?;
    let file = &directory.file;
    let contents = directory.file.contents();
    let mut sightings = survey_or_recall(data, &contents, paths);
    if sightings.iter().any(|sighting| sighting.condition == Condition::NotListed) {
        // The operator may have taken the drive out of the list first.
        let mut paths: Vec<_> = sightings.into_iter().map(|sighting| sighting.path).collect();
        paths.sort();
        paths.dedup();
        sightings = survey(data, Some(&contents), &paths);
    }
    exclude_unfit(&contents.layout, &mut sightings);
    let (id, sighting) = find_drive(&sightings, name)?;
    let is_released = contents.layout.drive(id).is_some_and(|drive| drive.is_released);
    let may_drop = drop_shards == DropShards::Always || (drop_shards == DropShards::IfReleased && is_released);
    let is_intact = sighting.condition == Condition::Intact;
    if !is_intact && !may_drop && !contents.layout.created_shards_on(id).is_empty() {
        return Err(StartError::Drive { path: sighting.path.clone(), reason: refusal(drop_shards).to_owned() });
    }
    let mover = (is_intact && !may_drop).then(|| Mover::new(&directory, &sightings)).transpose()?;
    if let Some(mover) = &mover {
        mover.evacuate(id, on_move)?;
    }
    file.update(|contents| contents.layout.forget(id, None)).map_err(file.failed())?;
    if mover.is_some() {
        let deleted = delete_record(&sighting.path).and_then(|()| Label::delete(&sighting.path));
        deleted.map_err(StartError::io("delete the label of", &sighting.path))?;
    }
    Ok(id)
}

/// Moves shards of the node in `data` until they are in proportion to the capacities of its drives.
///
/// `initial_members` are those of its cluster. A single server has none. The shards of a cluster node count by their
/// replicas, because those that it has created for an added or replaced drive are empty.
///
/// # Errors
///
/// If the data directory is in use, a drive is not intact, or a shard cannot be copied. The call may be repeated.
pub fn rebalance_drives(
    data: &Path,
    paths: &[PathBuf],
    initial_members: &[NodeId],
    on_move: OnMove<'_>,
) -> Result<(), StartError> {
    let directory = DataDirectory::open_existing(data)?;
    let mut sightings = survey_or_recall(data, &directory.file.contents(), paths);
    exclude_unfit(&directory.file.layout(), &mut sightings);
    sightings.iter().try_for_each(Sighting::require_intact)?;
    let mover = Mover::new(&directory, &sightings)?;
    let loads = mover.loads(initial_members)?;
    while let Some((shard, to)) = directory.file.layout().next_move(&mover.targets, &loads) {
        mover.move_shard(shard, to, on_move)?;
    }
    Ok(())
}

/// Keeps moves away from the drives that have a current label, but are corrupt or released. A corrupt log would take
/// another drive offline, and a shard on a released drive could be given up without a check.
fn exclude_unfit(layout: &Layout, sightings: &mut [Sighting]) {
    for sighting in sightings.iter_mut().filter(|sighting| sighting.condition == Condition::Intact) {
        if sighting.id.and_then(|id| layout.drive(id)).is_some_and(|drive| drive.is_corrupt || drive.is_released) {
            sighting.condition = Condition::Unreadable("it was offline when the node last ran".to_owned());
        }
    }
}

fn find_drive<'a>(sightings: &'a [Sighting], name: &str) -> Result<(DriveId, &'a Sighting), StartError> {
    let absolute = |path: &Path| std::path::absolute(path).ok();
    let is_named =
        |it: &Sighting, id: DriveId| id.to_string() == name || absolute(&it.path) == absolute(Path::new(name));
    let found = sightings.iter().find_map(|it| Some((it.id.filter(|id| is_named(it, *id))?, it)));
    found.ok_or_else(|| StartError::Settings(format!("the node has no drive {name}. See `millrace drive list`")))
}

/// Returns why a drive that is not intact cannot be removed.
const fn refusal(drop_shards: DropShards) -> &'static str {
    match drop_shards {
        DropShards::Never => {
            "its shards cannot be moved, and no other node has their data. Mount the current drive, or restore the \
             server from a backup"
        }
        DropShards::IfReleased | DropShards::Always => {
            "its shards cannot be moved, and the cluster has not replaced their replicas yet. Mount the current drive, \
             or run the node without it until they are replaced. If no other drive or node has room for them, mount a \
             blank drive in its place, and start the node with --replace-blank-drives. If the drive is gone for good, \
             --force gives it up at once"
        }
    }
}

/// Moves shards between the data directory and the intact drives, which it keeps locked.
struct Mover<'a> {
    directory: &'a DataDirectory,
    paths: Vec<(DriveId, &'a Path)>,
    targets: Vec<Target>,
    _locks: Vec<DirectoryLock>,
}

impl<'a> Mover<'a> {
    /// Locks the drives, and deletes the copies that an interrupted move has left.
    fn new(directory: &'a DataDirectory, sightings: &'a [Sighting]) -> Result<Self, StartError> {
        let is_ambiguous = |it: &&Sighting| matches!(it.condition, Condition::Newer | Condition::Twice(_));
        sightings.iter().filter(is_ambiguous).try_for_each(Sighting::require_intact)?;
        let intact = sightings.iter().filter(|sighting| sighting.condition == Condition::Intact);
        let mut paths: Vec<_> = intact.filter_map(|sighting| Some((sighting.id?, sighting.path.as_path()))).collect();
        let locks = paths.iter().map(|(_, path)| DirectoryLock::acquire_read_only(path)).collect::<Result<_, _>>()?;
        paths.push((DriveId::DATA, directory.dir.as_path()));
        let layout = directory.file.layout();
        for (id, path) in &paths {
            let shards = layout.created_shards_on(*id);
            check_presence(path, &shards)?;
            for (_, other) in paths.iter().filter(|(other, _)| other != id) {
                shards.iter().try_for_each(|shard| delete_log(other, *shard))?;
            }
        }
        Ok(Self { directory, paths, targets: targets(&directory.dir, &layout, sightings), _locks: locks })
    }

    fn path(&self, id: Option<DriveId>) -> &'a Path {
        self.paths.iter().find(|(known, _)| Some(*known) == id).expect("shards move between intact drives").1
    }

    /// Returns the number of replicas of each shard, or 1 for each shard of a single server.
    fn loads(&self, initial_members: &[NodeId]) -> Result<Vec<usize>, StartError> {
        let load = |(shard, entry): (ShardId, ShardEntry)| {
            if initial_members.is_empty() {
                Ok(1)
            } else if entry.is_created {
                count_replicas(self.directory, initial_members, shard, self.path(entry.drive))
            } else {
                Ok(0)
            }
        };
        (0..).map(ShardId).zip(self.directory.file.layout().shards).map(load).collect()
    }

    /// Moves all shards off the drive `id`.
    fn evacuate(&self, id: DriveId, on_move: OnMove<'_>) -> Result<(), StartError> {
        let others: Vec<_> = self.targets.iter().copied().filter(|target| target.id != id).collect();
        for shard in self.directory.file.layout().shards_on(id) {
            let Some(to) = self.directory.file.layout().next_target(&others) else {
                let reason = "no other drive can take its shards. Add one with `millrace drive add` first".to_owned();
                return Err(StartError::Drive { path: self.path(Some(id)).to_owned(), reason });
            };
            self.move_shard(shard, to, on_move)?;
        }
        Ok(())
    }

    fn move_shard(&self, shard: ShardId, to: DriveId, on_move: OnMove<'_>) -> Result<(), StartError> {
        let file = &self.directory.file;
        let entry = file.layout().shards[usize::from(shard.0)];
        let source = self.path(entry.drive);
        let target = self.path(Some(to));
        if entry.is_created {
            prepare_logs(source, &[shard])?;
            let original = LogDir::new(source, shard);
            let copy = LogDir::new(target, shard);
            check_space(&original, target)?;
            create_logs(target, &[shard])?;
            if let Err(error) = copy_log(&original, &copy) {
                // The partial copy would be in the way if the shard is given up, and then starts empty on this drive.
                delete_log(target, shard)?;
                let shard = shard.0;
                let target = target.display();
                let reason = format!(
                    "shard {shard} cannot be copied to {target}: {error}. If this drive has failed in a cluster, mount \
                     a blank one in its place and start the node with --replace-blank-drives, or remove it with --force"
                );
                return Err(StartError::Drive { path: source.to_owned(), reason });
            }
        }
        file.update(|contents| contents.layout.shard(shard).drive = Some(to)).map_err(file.failed())?;
        delete_log(source, shard)?;
        on_move(shard, target);
        Ok(())
    }
}

fn check_space(log: &LogDir, target: &Path) -> Result<(), StartError> {
    let needed = log_bytes(log).map_err(StartError::io("list", log.path()))?;
    let stats =
        rustix::fs::statvfs(target).map_err(|errno| StartError::io("check free space in", target)(errno.into()))?;
    let free = stats.f_bavail.saturating_mul(stats.f_frsize);
    if needed > free {
        let log = log.path().display();
        let needed = needed >> 20;
        let free = free >> 20;
        let reason = format!("{log} needs {needed} MiB, but only {free} MiB are free. Free space or add a drive");
        return Err(StartError::Drive { path: target.to_owned(), reason });
    }
    Ok(())
}

/// Durably copies a log into an empty directory.
fn copy_log(original: &LogDir, copy: &LogDir) -> io::Result<()> {
    for entry in fs::read_dir(original.path())? {
        let entry = entry?;
        let path = copy.path().join(entry.file_name());
        fs::copy(entry.path(), &path)?;
        File::open(&path)?.sync_all()?;
    }
    copy.sync()?;
    if original.has_marker() { copy.create_marker() } else { Ok(()) }
}

/// Durably deletes the copy of a shard's log in `dir`, if there is one. The superblock must name another drive.
fn delete_log(dir: &Path, shard: ShardId) -> Result<(), StartError> {
    let log = LogDir::new(dir, shard);
    let delete = || -> io::Result<()> {
        if log.has_marker() {
            log.remove_marker()?;
        }
        if log.path().exists() {
            fs::remove_dir_all(log.path())?;
            sync_dir(&dir.join("log"))?;
        }
        Ok(())
    };
    delete().map_err(StartError::io("delete", log.path()))
}

#[cfg(test)]
#[path = "manage_tests.rs"]
mod tests;
