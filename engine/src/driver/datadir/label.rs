//! The label of a drive, `millrace-drive.toml`: its node, its ID, its incarnation and its feature level.
//!
//! The incarnation detects an old copy of either the drive or the data directory. It advances in three durable steps,
//! so the label is within the superblock's range wherever a crash occurs:
//!
//! 1. The superblock raises `incarnation_max`.
//! 2. The label gets that number.
//! 3. The superblock raises `incarnation_min` to it.
//!
//! This happens at each start, at each shutdown, and periodically in between. See docs/contributors/design/drives.md.

use std::io;
use std::path::Path;

use model::{Feature, FeatureLevel};

use crate::driver::datadir::layout::DriveId;
use crate::driver::datadir::mirrored::MirroredFile;
use crate::driver::datadir::superblock::{REQUIRED_LEVEL, SuperblockFile, check_required_level, level_in, random_id};
use crate::driver::datadir::text_file::with_checksum;
use crate::driver::io::segment_files::is_out_of_space;
use crate::driver::start_error::StartError;

/// The contents of a label.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Label {
    /// The ID of the node's data directory.
    pub(super) directory_id: u128,
    pub(super) id: DriveId,
    /// 0 until the node first uses the drive.
    pub(super) incarnation: u64,
    /// The level that the node required when it wrote the label. The base level is not written.
    required_level: FeatureLevel,
}

impl Label {
    /// Labels the directory `path` with a new ID, and returns that ID.
    pub(super) fn create(path: &Path, directory_id: u128) -> Result<DriveId, StartError> {
        // The top bit distinguishes the ID from that of the data directory.
        let id = DriveId(u64::try_from(random_id()? >> 64).expect("the upper half fits in 64 bits") | 1 << 63);
        Self { directory_id, id, incarnation: 0, required_level: FeatureLevel::BASE }
            .write(path)
            .map_err(StartError::io("label the drive", path))?;
        Ok(id)
    }

    /// Reads the label in the directory `path`. Returns `None` if there is none.
    ///
    /// The error for a label of a later feature level wraps an [`UnsupportedLevel`](model::UnsupportedLevel).
    pub(super) fn read(path: &Path) -> io::Result<Option<Self>> {
        let Some(text) = LABEL.read(path)? else { return Ok(None) };
        check_required_level(&text).map_err(io::Error::other)?;
        Self::parse(&text).map(Some).ok_or_else(|| io::Error::other(format!("{} is corrupt", LABEL.name)))
    }

    pub(super) fn write(self, path: &Path) -> io::Result<()> {
        LABEL.write(path, &self.render(), self.is_mirrored())
    }

    pub(super) fn delete(path: &Path) -> io::Result<()> {
        LABEL.remove(path)
    }

    const fn is_mirrored(self) -> bool {
        self.required_level.enables(Feature::SecondCopies)
    }

    fn render(self) -> String {
        let Self { directory_id, id, incarnation, required_level } = self;
        let level = if required_level > FeatureLevel::BASE {
            format!("{REQUIRED_LEVEL} = {required_level}\n")
        } else {
            String::new()
        };
        with_checksum(format!(
            "# The label of a Millrace drive. Changing it makes the drive unreadable.\n\
             directory_id = \"{directory_id:032x}\"\n\
             drive_id = \"{id}\"\n\
             incarnation = {incarnation}\n\
             {level}"
        ))
    }

    fn parse(text: &str) -> Option<Self> {
        let mut values = text.lines().filter_map(|line| Some(line.split_once(" = ")?.1.trim_matches('"')));
        let label = Self {
            directory_id: u128::from_str_radix(values.next()?, 16).ok()?,
            id: DriveId::parse(values.next()?)?,
            incarnation: values.next()?.parse().ok()?,
            required_level: level_in(text, REQUIRED_LEVEL),
        };
        (label.render() == text).then_some(label)
    }
}

/// Advances the incarnation of the drive `id` at `path`. If either file system is full, the previous one continues.
pub(super) fn advance_incarnation(file: &SuperblockFile, id: DriveId, path: &Path) -> io::Result<()> {
    let advance = || -> io::Result<()> {
        // An empty mount point, or another drive that was mounted over this one, must not get the label.
        let label = Label::read(path)?.filter(|label| label.id == id);
        let label = label.ok_or_else(|| io::Error::other("its label has disappeared"))?;
        LABEL.repair(path, label.is_mirrored());
        let incarnation = file.update_drive(id, |entry| {
            entry.incarnation_max += 1;
            entry.incarnation_max
        })?;
        Label { incarnation, required_level: file.contents().level.required, ..label }.write(path)?;
        file.update_drive(id, |entry| entry.incarnation_min = incarnation)
    };
    advance().or_else(|error| if is_out_of_space(&error) { Ok(()) } else { Err(error) })
}

const LABEL: MirroredFile = MirroredFile { name: "millrace-drive.toml", is_intact: MirroredFile::has_checksum };
