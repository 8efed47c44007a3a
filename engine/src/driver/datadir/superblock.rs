//! The superblock file, `millrace.toml`: the fixed parameters of a data directory, and its layout.
//!
//! A directory that has no drives and never gained a shard has format 2. Format 3 adds one line for
//! each drive and each shard. Format 4 adds the feature levels, and is written only above the base level, because
//! version 0.7.0 refuses it.

use std::fs::File;
use std::io::{self, Read};
use std::path::{Path, PathBuf};
use std::sync::{Mutex, MutexGuard, PoisonError};

use model::placement::Placement;
use model::{Feature, FeatureLevel, NodeLevel, UnsupportedLevel};

use crate::driver::config::Superblock;
use crate::driver::datadir::layout::{DriveEntry, DriveId, Layout, ShardEntry};
use crate::driver::datadir::mirrored::MirroredFile;
use crate::driver::datadir::text_file::{CHECKSUM, has_valid_checksum, with_checksum};
use crate::driver::io::segment_files::SUPERBLOCK;
use crate::driver::start_error::StartError;
use crate::driver::supported_level::supported_level;
use crate::format::FORMAT;

/// Everything that the superblock file records.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Contents {
    pub(crate) superblock: Superblock,
    pub(crate) layout: Layout,
    pub(crate) level: NodeLevel,
}

/// The superblock file of a locked data directory. Any thread may update it.
#[derive(Debug)]
pub(crate) struct SuperblockFile {
    dir: PathBuf,
    state: Mutex<FileState>,
}

#[derive(Debug)]
struct FileState {
    contents: Contents,
    /// True once the directory's lock may have passed to another process.
    is_closed: bool,
}

impl Contents {
    /// Returns the contents before the first start, which chooses the numbers of groups and shards.
    pub(super) const fn without_shards(directory_id: u128, drives: Vec<DriveEntry>) -> Self {
        let placement = Placement { groups_count: 0, shards_count: 0 };
        let superblock = Superblock { directory_id, placement, segment_bytes: 0 };
        Self { superblock, layout: Layout { drives, shards: Vec::new() }, level: NodeLevel::at(FeatureLevel::BASE) }
    }

    /// Returns true if the node has no drives, and only the shards with which it was created.
    pub(crate) fn is_plain(&self) -> bool {
        let placement = self.superblock.placement;
        placement.shards_count > 0 && self.layout == Layout::new(Vec::new(), placement)
    }

    /// Reads the superblock file in `dir`. Returns `None` if there is none.
    pub(super) fn read(dir: &Path) -> Result<Option<Self>, StartError> {
        let text = SUPERBLOCK_FILE.read(dir).map_err(StartError::io("read", &dir.join(SUPERBLOCK)))?;
        text.map(|text| parse(text.as_bytes()).map_err(|error| error.into_start_error(dir))).transpose()
    }

    fn write(&self, dir: &Path) -> io::Result<()> {
        SUPERBLOCK_FILE.write(dir, &render(self, env!("CARGO_PKG_VERSION")), self.is_mirrored())
    }

    const fn is_mirrored(&self) -> bool {
        self.level.required.enables(Feature::SecondCopies)
    }
}

impl SuperblockFile {
    /// Wraps the current contents of the file in `dir`. If it does not exist, the first change creates it.
    pub(super) fn new(dir: &Path, contents: Contents) -> Self {
        Self { dir: dir.to_owned(), state: Mutex::new(FileState { contents, is_closed: false }) }
    }

    pub(crate) fn contents(&self) -> Contents {
        self.lock().contents.clone()
    }

    pub(crate) fn layout(&self) -> Layout {
        self.contents().layout
    }

    /// Durably writes the current contents, which creates the file of a new directory.
    pub(super) fn write(&self) -> io::Result<()> {
        self.lock().contents.write(&self.dir)
    }

    /// Restores a corrupt or missing copy of the file from the other.
    pub(super) fn repair(&self) {
        let state = self.lock();
        SUPERBLOCK_FILE.repair(&self.dir, state.contents.is_mirrored());
    }

    /// Applies `change`, and durably replaces the file if the result differs.
    pub(super) fn update<T>(&self, change: impl FnOnce(&mut Contents) -> T) -> io::Result<T> {
        let mut state = self.lock();
        let mut contents = state.contents.clone();
        let result = change(&mut contents);
        contents.superblock.placement.shards_count =
            u16::try_from(contents.layout.shards.len()).map_err(io::Error::other)?;
        if contents != state.contents {
            if state.is_closed {
                return Err(io::Error::other("the data directory is closed"));
            }
            contents.write(&self.dir)?;
            state.contents = contents;
        }
        Ok(result)
    }

    /// Like [`SuperblockFile::update`], for the record of one drive.
    pub(crate) fn update_drive<T>(&self, id: DriveId, change: impl FnOnce(&mut DriveEntry) -> T) -> io::Result<T> {
        let changed = self.update(|contents| contents.layout.drives.iter_mut().find(|it| it.id == id).map(change))?;
        changed.ok_or_else(|| io::Error::other(format!("there is no drive {id}")))
    }

    /// Durably raises the feature levels to at least `level`.
    pub(crate) fn raise_level(&self, level: NodeLevel) -> io::Result<()> {
        self.update(|contents| contents.level = contents.level.raised_to(level))
    }

    /// Returns a function for `map_err` that reports a failed update.
    pub(super) fn failed(&self) -> impl FnOnce(io::Error) -> StartError + use<> {
        let path = self.dir.join(SUPERBLOCK);
        move |source| StartError::Io { operation: "write".to_owned(), path, source }
    }

    /// Rejects all further changes.
    pub(super) fn close(&self) {
        self.lock().is_closed = true;
    }

    fn lock(&self) -> MutexGuard<'_, FileState> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

pub(super) fn random_id() -> Result<u128, StartError> {
    let mut id = [0; 16];
    let read = File::open(RANDOM).and_then(|mut file| file.read_exact(&mut id));
    read.map(|()| u128::from_le_bytes(id)).map_err(StartError::io("read", Path::new(RANDOM)))
}

/// Renders the superblock file as `version` writes it.
pub(super) fn render(contents: &Contents, version: &str) -> String {
    let Contents { superblock, layout, level } = contents;
    let Placement { groups_count, shards_count } = superblock.placement;
    let (format, comment, further_lines) = if level.required > FeatureLevel::BASE {
        let levels = format!("{ACTIVE_LEVEL} = {}\n{REQUIRED_LEVEL} = {}\n", level.active, level.required);
        (LEVEL_FORMAT, "Written by Millrace", levels + &render_layout(layout))
    } else if contents.is_plain() {
        (FORMAT, "Written once, when this data directory was made", String::new())
    } else {
        (LAYOUT_FORMAT, "Written by Millrace", render_layout(layout))
    };
    with_checksum(format!(
        "# {comment}. Changing it makes the log unreadable.\n\
         format = {format}\n\
         version = \"{version}\"\n\
         directory_id = \"{:032x}\"\n\
         shards_count = {shards_count}\n\
         groups_count = {groups_count}\n\
         segment_bytes = {}\n\
         {further_lines}",
        superblock.directory_id, superblock.segment_bytes,
    ))
}

fn render_layout(layout: &Layout) -> String {
    let drive = |entry: &DriveEntry| {
        let DriveEntry { id, path, capacity_bytes, incarnation_min, incarnation_max, is_released, is_corrupt } = entry;
        format!(
            "drive.{id} = {{ capacity_bytes = {capacity_bytes}, incarnation_min = {incarnation_min}, incarnation_max = \
             {incarnation_max}, is_released = {is_released}, is_corrupt = {is_corrupt}, path = \"{}\" }}\n",
            path.display()
        )
    };
    let shard = |(shard, entry): (usize, &ShardEntry)| {
        let ShardEntry { drive, initial_groups_count, is_created, is_recreated } = entry;
        format!(
            "shard.{shard} = {{ drive = \"{}\", initial_groups_count = {initial_groups_count}, is_created = \
             {is_created}, is_recreated = {is_recreated} }}\n",
            drive.map(|id| id.to_string()).unwrap_or_default()
        )
    };
    layout.drives.iter().map(drive).chain(layout.shards.iter().enumerate().map(shard)).collect()
}

/// The reason why the superblock file cannot be used.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum SuperblockError {
    /// The file is corrupt.
    Corrupt,
    /// The file is intact, but a version before [`VERSION_MIN`] wrote it.
    OlderVersion,
    /// The file is intact but has a newer format. Holds the format, and the version that wrote it if that is recorded.
    NewerFormat(u64, Option<String>),
    /// The file is intact but requires a later feature level.
    LaterLevel(UnsupportedLevel),
}

impl SuperblockError {
    pub(super) fn into_start_error(self, dir: &Path) -> StartError {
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
                     the backup into a new directory with version 0.5.0"
                );
                StartError::UnsupportedVersion { dir, reason }
            }
            Self::LaterLevel(error) => {
                StartError::UnsupportedVersion { dir, reason: format!("{error}. Nothing was modified") }
            }
            Self::NewerFormat(format, version) => {
                let version =
                    version.map_or_else(|| "the version that wrote it".to_owned(), |v| format!("version {v}"));
                let reason = format!(
                    "it uses format {format}, but this version of Millrace supports only formats up to \
                     {LEVEL_FORMAT}. Nothing was modified. Run {version} or a newer one"
                );
                StartError::UnsupportedVersion { dir, reason }
            }
        }
    }
}

/// Returns true if a version before 0.5.0 wrote this intact superblock file.
pub(super) fn predates_base_level(bytes: &[u8]) -> bool {
    let text = String::from_utf8_lossy(bytes);
    let version = text.lines().find_map(|line| line.strip_prefix("version = \""));
    version.and_then(major_and_minor).is_some_and(|it| it < (0, 5))
}

/// Returns the major and minor number of a version such as `0.5.0`.
fn major_and_minor(version: &str) -> Option<(u32, u32)> {
    let mut numbers = version.split('.').map(|number| number.parse().ok());
    Some((numbers.next()??, numbers.next()??))
}

/// Parses the superblock file.
pub(super) fn parse(bytes: &[u8]) -> Result<Contents, SuperblockError> {
    let text = std::str::from_utf8(bytes).map_err(|_| SuperblockError::Corrupt)?;
    let value = |key: &str| {
        let found = text.lines().find_map(|line| line.strip_prefix(key)?.trim_start().strip_prefix('='));
        found.map(|value| value.trim().trim_matches('"')).ok_or(SuperblockError::Corrupt)
    };
    let number = |key: &str| value(key)?.parse::<u64>().map_err(|_| SuperblockError::Corrupt);
    let format = number("format")?;
    let version = value("version").ok();
    if format > LEVEL_FORMAT.into() && has_valid_checksum(text) {
        return Err(SuperblockError::NewerFormat(format, version.map(str::to_owned)));
    }
    check_required_level(text).map_err(SuperblockError::LaterLevel)?;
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
    let layout =
        if format == u64::from(FORMAT) { Some(Layout::new(Vec::new(), placement)) } else { parse_layout(text) };
    let layout = layout.filter(|layout| is_consistent(layout, placement)).ok_or(SuperblockError::Corrupt)?;
    let level = NodeLevel { active: level_in(text, ACTIVE_LEVEL), required: level_in(text, REQUIRED_LEVEL) };
    let contents = Contents { superblock, layout, level };
    if render(&contents, version) == text { Ok(contents) } else { Err(SuperblockError::Corrupt) }
}

/// Rejects an intact superblock or label that requires a later level. Its other lines may be unknown to this version.
pub(super) fn check_required_level(text: &str) -> Result<(), UnsupportedLevel> {
    if has_valid_checksum(text) { supported_level().check_supports(level_in(text, REQUIRED_LEVEL)) } else { Ok(()) }
}

/// Returns the level with this key in a superblock or a label, or the base level if there is no valid one.
pub(super) fn level_in(text: &str, key: &str) -> FeatureLevel {
    let number = text.lines().find_map(|line| line.strip_prefix(key)?.strip_prefix(" = ")?.parse().ok());
    number.map_or(FeatureLevel::BASE, FeatureLevel)
}

/// Parses the lines of drives and shards. The caller checks their syntax by rendering them again.
fn parse_layout(text: &str) -> Option<Layout> {
    let mut layout = Layout::default();
    for (key, table) in text.lines().filter_map(|line| line.strip_suffix(" }")?.split_once(" = { ")) {
        // Only the last value, the path, can contain the separators.
        let values = table.splitn(6, ", ").map(|field| Some(field.split_once(" = ")?.1.trim_matches('"')));
        match (key.split_once('.')?, &values.collect::<Option<Vec<_>>>()?[..]) {
            (("drive", id), [capacity, min, max, is_released, is_corrupt, path]) => layout.drives.push(DriveEntry {
                id: DriveId::parse(id)?,
                path: PathBuf::from(*path),
                capacity_bytes: capacity.parse().ok()?,
                incarnation_min: min.parse().ok()?,
                incarnation_max: max.parse().ok()?,
                is_released: is_released.parse().ok()?,
                is_corrupt: is_corrupt.parse().ok()?,
            }),
            (("shard", _), [drive, groups_count, is_created, is_recreated]) => layout.shards.push(ShardEntry {
                drive: DriveId::parse(drive),
                initial_groups_count: groups_count.parse().ok()?,
                is_created: is_created.parse().ok()?,
                is_recreated: is_recreated.parse().ok()?,
            }),
            _ => return None,
        }
    }
    Some(layout)
}

/// Returns true if the layout has all shards and groups of `placement`, and refers only to its own drives.
fn is_consistent(layout: &Layout, placement: Placement) -> bool {
    let groups_count: u64 = layout.shards.iter().map(|shard| u64::from(shard.initial_groups_count)).sum();
    let is_known = |id| id == DriveId::DATA || layout.drive(id).is_some();
    layout.shards.len() == usize::from(placement.shards_count)
        && groups_count == u64::from(placement.groups_count)
        && layout.shards.iter().filter_map(|shard| shard.drive).all(is_known)
}

/// The two copies of the superblock. A file of another version counts as intact, even if it has no checksum.
pub(super) const SUPERBLOCK_FILE: MirroredFile =
    MirroredFile { name: SUPERBLOCK, is_intact: |text| parse(text.as_bytes()) != Err(SuperblockError::Corrupt) };
/// The format of a superblock that lists drives and shards. The formats of all other files are the same as in 2.
const LAYOUT_FORMAT: u32 = 3;
/// The format of a superblock that also has feature levels.
const LEVEL_FORMAT: u32 = 4;
/// The keys of the two fields of [`NodeLevel`].
const ACTIVE_LEVEL: &str = "feature_level";
pub(super) const REQUIRED_LEVEL: &str = "required_feature_level";
/// The major and minor number of the oldest version whose data directories version 0.5.0 could upgrade.
const VERSION_MIN: (u32, u32) = (0, 4);
/// The advice appended to errors about missing or corrupt files.
pub(super) const RESTORE_HINT: &str = "Acknowledged records may be affected, so nothing was modified. Check that all \
    volumes of the data directory are mounted. If the files are lost, replace a cluster node (see \
    docs/guides/replace-a-node.md), or restore a single server from a backup (see docs/guides/restore.md). If the \
    directory never held data, you can remove it";
const RANDOM: &str = "/dev/urandom";
