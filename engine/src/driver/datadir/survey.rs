//! Identification of drives: compares the labels at the paths in `--drives` with the superblock. Modifies nothing.
//!
//! A drive is identified by its label, so its path may change. A path without a usable label stands for one of the
//! drives that were not found, and is never taken for an empty drive.

use std::fs;
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::thread;
use std::time::{Duration, Instant};

use crossbeam_channel::bounded;
use model::UnsupportedLevel;

use crate::driver::datadir::label::Label;
use crate::driver::datadir::layout::{DriveEntry, DriveId, Layout, Target};
use crate::driver::datadir::logs::has_log;
use crate::driver::datadir::superblock::{Contents, SUPERBLOCK_FILE};
use crate::driver::start_error::StartError;

/// The result of examining a listed path, or a recorded drive for which no path is listed.
#[derive(Debug, Clone)]
pub(super) struct Sighting {
    pub(super) path: PathBuf,
    /// The recorded drive that is at the path, or that should be.
    pub(super) id: Option<DriveId>,
    pub(super) condition: Condition,
    /// The ID of the file system's device, or 0 if it is unknown.
    pub(super) device: u64,
    /// The size of the file system in bytes, or 0 if it is unknown.
    pub(super) capacity_bytes: u64,
}

/// The verdict on a path.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Condition {
    /// The current copy of a drive of this node.
    Intact,
    /// A directory with neither a label nor a log.
    Blank,
    NoDirectory,
    /// Holds the cause.
    Unreadable(String),
    /// A later version has finalized an upgrade on this drive.
    Unsupported(UnsupportedLevel),
    OldCopy,
    /// The label has an incarnation that the superblock never issued.
    Newer,
    /// The label is this node's, but the superblock does not list it.
    Removed,
    Foreign,
    /// The drive has a label, but the data directory has no superblock.
    Orphan,
    /// Holds the other path of the same drive.
    Twice(PathBuf),
    NotListed,
}

/// The facts about one directory.
struct Reading {
    device: u64,
    inode: u64,
    capacity_bytes: u64,
    label: Option<Label>,
    has_data: bool,
}

/// Returns one sighting for each of `paths`, followed by one for each recorded drive that none of them stands for.
/// `contents` is `None` if the data directory `data` has no superblock.
pub(super) fn survey(data: &Path, contents: Option<&Contents>, paths: &[PathBuf]) -> Vec<Sighting> {
    let readings = on_each_drive(paths.iter().cloned().map(|path| move || read(&path)).collect());
    let mut seen: Vec<_> = fs::metadata(data).iter().map(|it| ((it.dev(), it.ino()), data.to_owned())).collect();
    let mut sightings: Vec<Sighting> = Vec::new();
    for (path, reading) in paths.iter().zip(readings) {
        let mut sighting = Sighting::new(path, Condition::NoDirectory);
        match reading.and_then(|reading| reading) {
            Ok(reading) => {
                (sighting.id, sighting.condition) = judge(&reading, contents);
                sighting.device = reading.device;
                sighting.capacity_bytes = reading.capacity_bytes;
                let inode = (reading.device, reading.inode);
                let same_directory = seen.iter().find(|(other, _)| *other == inode).map(|(_, path)| path);
                let same_label = sightings.iter().find(|other| other.id.is_some() && other.id == sighting.id);
                if let Some(other) = same_directory.or(same_label.map(|other| &other.path)) {
                    sighting.id = None;
                    sighting.condition = Condition::Twice(other.clone());
                }
                seen.push((inode, path.clone()));
            }
            Err(error) if error.kind() == io::ErrorKind::NotFound => {}
            Err(error) => {
                sighting.condition = match error.downcast() {
                    Ok(unsupported) => Condition::Unsupported(unsupported),
                    Err(error) => Condition::Unreadable(error.to_string()),
                }
            }
        }
        if sightings.iter().any(|other| other.path == *path) {
            sighting.id = None;
            sighting.condition = Condition::Twice(path.clone());
        }
        sightings.push(sighting);
    }
    if let Some(contents) = contents {
        account_for_absent(&contents.layout, &mut sightings);
    }
    sightings
}

/// Like [`survey`], but without `paths` it looks where the drives were last seen.
pub(super) fn survey_or_recall(data: &Path, contents: &Contents, paths: &[PathBuf]) -> Vec<Sighting> {
    let recorded: Vec<_> = contents.layout.drives.iter().map(|drive| drive.path.clone()).collect();
    survey(data, Some(contents), if paths.is_empty() { &recorded } else { paths })
}

/// Returns the places for data shards: the intact drives, and the data directory unless it holds only group 0.
pub(super) fn targets(data: &Path, layout: &Layout, sightings: &[Sighting]) -> Vec<Target> {
    let intact = sightings.iter().filter(|sighting| sighting.condition == Condition::Intact);
    let drives = intact.filter_map(|it| Some(Target { id: it.id?, capacity_bytes: it.capacity_bytes }));
    // The logs may fill only half of the data directory's file system.
    let data = Target { id: DriveId::DATA, capacity_bytes: capacity_bytes(data).unwrap_or(0) / 2 };
    drives.chain((!layout.is_data_metadata_only()).then_some(data)).collect()
}

/// Runs each job on its own thread, and abandons those that have no result in time, because a drive can hang.
pub(super) fn on_each_drive<T, F>(jobs: Vec<F>) -> Vec<io::Result<T>>
where
    T: Send + 'static,
    F: FnOnce() -> T + Send + 'static,
{
    let start = |job: F| {
        let (sender, result) = bounded(1);
        thread::Builder::new().name("drive".to_owned()).spawn(move || drop(sender.send(job()))).map(|_| result)
    };
    let started = jobs.into_iter().map(start).collect::<Vec<_>>();
    let deadline = Instant::now() + RESPONSE_TIMEOUT;
    let timed_out = |_| io::Error::other(format!("it did not respond within {} s", RESPONSE_TIMEOUT.as_secs()));
    started.into_iter().map(|result| result?.recv_deadline(deadline).map_err(timed_out)).collect()
}

impl Sighting {
    fn new(path: &Path, condition: Condition) -> Self {
        Self { path: path.to_owned(), id: None, condition, device: 0, capacity_bytes: 0 }
    }

    /// Returns true if a recorded drive should be at the path, but is gone, outdated or corrupt.
    pub(super) fn is_lost(&self) -> bool {
        self.id.is_some() && (self.has_no_label() || self.condition == Condition::OldCopy)
    }

    pub(super) fn require_intact(&self) -> Result<(), StartError> {
        self.problem().map_or(Ok(()), |reason| Err(StartError::Drive { path: self.path.clone(), reason }))
    }

    /// Returns the superblock's record for the drive `id` at this path.
    pub(super) fn entry(&self, id: DriveId) -> Result<DriveEntry, StartError> {
        let path = std::path::absolute(&self.path).map_err(StartError::io("resolve", &self.path))?;
        if path.to_str().is_none_or(|text| text.contains(|it: char| it.is_control() || it == '"' || it == '\\')) {
            let reason = "its path must be UTF-8, without quotes, backslashes or control characters".to_owned();
            return Err(StartError::Drive { path, reason });
        }
        Ok(DriveEntry::new(id, path, self.capacity_bytes))
    }

    /// Returns the problem and its remedy, or `None` if the drive is intact.
    pub(super) fn problem(&self) -> Option<String> {
        let remedy = match self.id {
            Some(id) => format!(
                "Mount the current drive {id} there. If it is lost, run `millrace drive remove {id}` on a cluster \
                 node, or restore a single server from a backup"
            ),
            None => "Mount the drive and label it with `millrace drive add`, or take it out of --drives".to_owned(),
        };
        Some(match &self.condition {
            Condition::Intact => return None,
            Condition::Blank => format!("it has no label, so it is blank or not mounted. {remedy}"),
            Condition::NoDirectory => format!("it has no label, because the directory does not exist. {remedy}"),
            Condition::Unreadable(cause) => format!("it cannot be read: {cause}. {remedy}"),
            Condition::Unsupported(error) => error.to_string(),
            Condition::OldCopy => format!("it is an old copy, which may lack acknowledged records. {remedy}"),
            Condition::Newer => "it is newer than the data directory, which is therefore an old copy. Put the current \
                                 data directory back, or restore the node from a backup"
                .to_owned(),
            Condition::Removed => {
                format!("it was removed from this node, or the data directory is an old copy. {REUSE}")
            }
            Condition::Foreign => format!("it belongs to another node. Correct --data or --drives. {REUSE}"),
            Condition::Orphan => format!(
                "it has a label, but the data directory holds no node. Mount the data directory or correct --data. \
                 {REUSE}"
            ),
            Condition::Twice(other) => {
                format!("it is listed twice: {} is the same directory or a copy. Correct --drives", other.display())
            }
            Condition::NotListed => {
                let id = self.id.unwrap_or(DriveId::DATA);
                format!("it is not listed in --drives. List it, or run `millrace drive remove {id}`")
            }
        })
    }

    const fn has_no_label(&self) -> bool {
        matches!(self.condition, Condition::Blank | Condition::NoDirectory | Condition::Unreadable(_))
    }
}

fn read(path: &Path) -> io::Result<Reading> {
    let metadata = fs::metadata(path)?;
    let label = Label::read(path)?;
    let has_data = has_log(path)? || SUPERBLOCK_FILE.exists(path);
    Ok(Reading {
        device: metadata.dev(),
        inode: metadata.ino(),
        capacity_bytes: capacity_bytes(path)?,
        label,
        has_data,
    })
}

fn capacity_bytes(path: &Path) -> io::Result<u64> {
    let space = rustix::fs::statvfs(path)?;
    Ok(space.f_blocks.saturating_mul(space.f_frsize))
}

fn judge(reading: &Reading, contents: Option<&Contents>) -> (Option<DriveId>, Condition) {
    let Some(label) = reading.label else {
        let unlabelled = Condition::Unreadable("it holds a log or a data directory, but has no label".to_owned());
        return (None, if reading.has_data { unlabelled } else { Condition::Blank });
    };
    // `drive add` writes the superblock last, so an interrupted run leaves a label that was never used.
    let is_unused = label.incarnation == 0 && !reading.has_data;
    let condition = match contents.map(|it| (it.superblock.directory_id, it.layout.drive(label.id))) {
        None => Condition::Orphan,
        Some((directory_id, _)) if directory_id != label.directory_id => Condition::Foreign,
        Some((_, None)) if is_unused => Condition::Blank,
        Some((_, None)) => Condition::Removed,
        Some((_, Some(entry))) if label.incarnation < entry.incarnation_min => {
            return (Some(label.id), Condition::OldCopy);
        }
        Some((_, Some(entry))) if label.incarnation > entry.incarnation_max => {
            return (Some(label.id), Condition::Newer);
        }
        Some((_, Some(_))) => return (Some(label.id), Condition::Intact),
    };
    (None, condition)
}

/// Matches each recorded drive that was not found with a path that has no label, preferably its last one.
fn account_for_absent(layout: &Layout, sightings: &mut Vec<Sighting>) {
    for is_any_path in [false, true] {
        for drive in &layout.drives {
            if sightings.iter().any(|sighting| sighting.id == Some(drive.id)) {
                continue;
            }
            let is_match = |path: &Path| is_any_path || std::path::absolute(path).is_ok_and(|path| path == drive.path);
            match sightings.iter().position(|it| it.id.is_none() && it.has_no_label() && is_match(&it.path)) {
                Some(at) => sightings[at].id = Some(drive.id),
                None if is_any_path => {
                    sightings.push(Sighting { id: Some(drive.id), ..Sighting::new(&drive.path, Condition::NotListed) });
                }
                None => {}
            }
        }
    }
}

/// The advice for a drive whose data this node cannot use.
const REUSE: &str = "If the drive's data is no longer needed, delete its files and run `millrace drive add`";
/// Maximum wait for a drive at startup.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(30);
