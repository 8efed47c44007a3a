//! Segment files as the device side uses them: where they are, opened once and kept open, and memory that `O_DIRECT`
//! accepts.

use std::collections::BTreeMap;
use std::fs::{self, DirBuilder, File, OpenOptions};
use std::io;
use std::os::unix::fs::{DirBuilderExt, FileExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use model::ShardId;
use rustix::fs::{FlockOperation, OFlags, flock};
use rustix::io::Errno;
use table::TableId;

#[cfg(feature = "faults")]
use super::faults::{self, Point};
use crate::log::SegmentNo;
use crate::shard::CheckpointCopy;

/// The directory of one shard's log: `DIR/log/<shard>/`, and the file beside it that says that the log was begun:
/// `DIR/log-<shard>.begun`. From then on a log without segments is a log that is missing. That file is not below `log`, which
/// may be a file system of its own, and not mounted.
#[derive(Debug, Clone)]
pub(super) struct LogDir {
    path: PathBuf,
    begun: PathBuf,
}

impl LogDir {
    pub(super) fn new(data_dir: &Path, shard: ShardId) -> Self {
        let name = format!("{:02}", shard.0);
        Self { path: data_dir.join("log").join(&name), begun: data_dir.join(format!("log-{name}.{BEGUN}")) }
    }

    /// One that is no part of a data directory's log.
    pub(super) fn at(path: PathBuf) -> Self {
        Self { begun: path.join(BEGUN), path }
    }

    pub(super) fn path(&self) -> &Path {
        &self.path
    }

    /// Whether it had a segment once.
    pub(super) fn has_begun(&self) -> bool {
        self.begun.exists()
    }

    /// Remembers for good that it has one.
    pub(super) fn note_begun(&self) -> io::Result<()> {
        if self.has_begun() {
            return Ok(());
        }
        make_file(&self.begun)?.sync_all()?;
        self.begun.parent().map_or(Ok(()), |dir| File::open(dir)?.sync_all())
    }

    /// Whether there is any segment.
    pub(super) fn has_segments(&self) -> io::Result<bool> {
        for entry in fs::read_dir(&self.path)? {
            if entry?.file_name().to_str().and_then(Self::segment_no).is_some() {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// The file of a segment. It exists only once it is whole: see `housekeeper`.
    pub(super) fn segment(&self, segment: SegmentNo) -> PathBuf {
        self.path.join(format!("{:016x}.seg", segment.0))
    }

    /// The file of a segment while it is made.
    pub(super) fn segment_tmp(&self, segment: SegmentNo) -> PathBuf {
        self.path.join(format!("{:016x}.seg.tmp", segment.0))
    }

    /// The number of a segment file by its name.
    pub(super) fn segment_no(name: &str) -> Option<SegmentNo> {
        let digits = name.strip_suffix(".seg").filter(|digits| digits.len() == 16)?;
        u64::from_str_radix(digits, 16).ok().map(SegmentNo)
    }

    /// The file of a table. It exists only once it is whole: see `tables`.
    pub(super) fn table(&self, table: TableId) -> PathBuf {
        self.path.join(format!("{:016x}.tbl", table.0))
    }

    /// The file of a table while it is made.
    pub(super) fn table_tmp(&self, table: TableId) -> PathBuf {
        self.path.join(format!("{:016x}.tbl.tmp", table.0))
    }

    /// The number of a table by the name of its file, or of the one that it is made in.
    pub(super) fn table_id(name: &str) -> Option<TableId> {
        let name = name.strip_suffix(".tmp").unwrap_or(name);
        let digits = name.strip_suffix(".tbl").filter(|digits| digits.len() == 16)?;
        u64::from_str_radix(digits, 16).ok().map(TableId)
    }

    /// The list of tables.
    pub(super) fn tables(&self) -> PathBuf {
        self.path.join("tables")
    }

    pub(super) fn tables_tmp(&self) -> PathBuf {
        self.path.join("tables.tmp")
    }

    pub(super) fn checkpoint(&self, copy: CheckpointCopy) -> PathBuf {
        self.path.join(match copy {
            CheckpointCopy::First => "checkpoint",
            CheckpointCopy::Second => "checkpoint.2",
        })
    }

    pub(super) fn checkpoint_tmp(&self, copy: CheckpointCopy) -> PathBuf {
        self.path.join(match copy {
            CheckpointCopy::First => "checkpoint.tmp",
            CheckpointCopy::Second => "checkpoint.2.tmp",
        })
    }

    /// Makes the other copy of a checkpoint anew from this one. Where there is no space for it, it goes: of two copies that
    /// differ, the older may want what is used again.
    pub(super) fn mend_checkpoint(&self, used: CheckpointCopy) -> io::Result<()> {
        let (tmp, other) = (self.checkpoint_tmp(used.other()), self.checkpoint(used.other()));
        let copied = fs::copy(self.checkpoint(used), &tmp).and_then(|_| File::open(&tmp)?.sync_all());
        match copied {
            Ok(()) => fs::rename(&tmp, &other)?,
            Err(error) if is_out_of_space(&error) => {
                for path in [&tmp, &other] {
                    remove_if_there(path)?;
                }
            }
            Err(error) => return Err(error),
        }
        self.sync()
    }

    /// Puts another list of tables in force.
    pub(super) fn relist_tables(&self, list: &[u8]) -> io::Result<()> {
        fs::rename(self.write_tables(list)?, self.tables())?;
        self.sync()
    }

    /// Writes a list of tables that is not in force yet; returns where.
    pub(super) fn write_tables(&self, list: &[u8]) -> io::Result<PathBuf> {
        let tmp = self.tables_tmp();
        let file = make_file(&tmp)?;
        file.write_all_at(list, 0)?;
        file.sync_all()?;
        Ok(tmp)
    }

    /// Makes names in this directory durable.
    pub(super) fn sync(&self) -> io::Result<()> {
        File::open(&self.path)?.sync_all()
    }
}

/// What a file of the log is opened for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum For {
    /// Reading only.
    Reads,
    /// Reading and writing.
    Writes,
    /// The same, and it is made when it is not there.
    Making,
}

/// Opens a file for the log, past the page cache where the file system can.
pub(super) fn open_log_file(path: &Path, direct: bool, what_for: For) -> io::Result<File> {
    let flags = if direct { OFlags::DIRECT } else { OFlags::empty() };
    let file = OpenOptions::new()
        .read(true)
        .write(what_for != For::Reads)
        .create(what_for == For::Making)
        .truncate(false)
        .mode(FILE_MODE)
        .custom_flags(flags.bits().cast_signed())
        .open(path)?;
    if what_for != For::Reads {
        mark_as_written(&file);
    }
    Ok(file)
}

/// Removes a file; that it is not there is as good.
pub(super) fn remove_if_there(path: &Path) -> io::Result<()> {
    match fs::remove_file(path) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
        Ok(()) | Err(_) => Ok(()),
    }
}

/// Makes a directory, and those above it, that only its owner may enter.
pub(super) fn make_dir(dir: &Path) -> io::Result<()> {
    DirBuilder::new().recursive(true).mode(DIR_MODE).create(dir)
}

/// Makes a file that only its owner may read, or empties the one that is there.
pub(super) fn make_file(path: &Path) -> io::Result<File> {
    OpenOptions::new().read(true).write(true).create(true).truncate(true).mode(FILE_MODE).open(path)
}

/// Says that this file is written by this process, as long as it is open, or as the kernel still carries out a request.
fn mark_as_written(file: &File) {
    // Where there are no such locks, the directory's must do.
    let _ = flock(file, FlockOperation::NonBlockingLockShared);
}

/// Whether the system is short of descriptors or memory. That passes, and says nothing about the file.
pub(super) fn is_shortage(error: &io::Error) -> bool {
    has_errno(error, &[Errno::MFILE, Errno::NFILE, Errno::NOMEM])
}

/// Whether the file system has no room.
pub(super) fn is_out_of_space(error: &io::Error) -> bool {
    has_errno(error, &[Errno::NOSPC, Errno::DQUOT])
}

fn has_errno(error: &io::Error, errnos: &[Errno]) -> bool {
    errnos.iter().any(|errno| error.raw_os_error() == Some(errno.raw_os_error()))
}

/// An open segment, with its name for messages.
#[derive(Debug)]
pub(super) struct SegmentFile {
    pub(super) file: File,
    pub(super) path: PathBuf,
}

/// A file that is only read.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum ReadFrom {
    /// A segment that the writer has left.
    Segment(SegmentNo),
    /// A table.
    Table(TableId),
}

/// The open segment files of a shard: those that will be written, as long as they will be, and at most [`FILES_OPEN_MAX`]
/// others for reads; of these the one that was idle longest is closed first. A file that still has work under way is
/// closed when that ends.
#[derive(Debug)]
pub(super) struct SegmentFiles {
    dir: LogDir,
    direct: bool,
    /// From the one that was written last on. Opened when they were made ready: a write never waits for a descriptor.
    to_write: BTreeMap<SegmentNo, Arc<SegmentFile>>,
    /// With the time of last use, counted in uses.
    open: BTreeMap<ReadFrom, (u64, Arc<SegmentFile>)>,
    uses: u64,
}

impl SegmentFiles {
    /// Opens what the writer comes to first.
    pub(super) fn open(dir: LogDir, direct: bool, to_write: &[SegmentNo]) -> io::Result<Self> {
        let mut files = Self { dir, direct, to_write: BTreeMap::new(), open: BTreeMap::new(), uses: 0 };
        for segment in to_write {
            let path = files.dir.segment(*segment);
            let file = open_log_file(&path, direct, For::Writes)?;
            files.add(*segment, SegmentFile { file, path });
        }
        Ok(files)
    }

    /// The log that they are of.
    pub(super) const fn log(&self) -> &LogDir {
        &self.dir
    }

    /// Whether they are written past the kernel's cache.
    pub(super) const fn is_direct(&self) -> bool {
        self.direct
    }

    /// Takes the file of a segment that is ready to be written.
    pub(super) fn add(&mut self, segment: SegmentNo, file: SegmentFile) {
        self.to_write.insert(segment, Arc::new(file));
    }

    /// The file of a segment that is written now; those before it are only read from now on.
    pub(super) fn for_write(&mut self, segment: SegmentNo) -> Arc<SegmentFile> {
        while let Some(first) = self.to_write.first_entry().filter(|first| *first.key() < segment) {
            let (written, file) = first.remove_entry();
            self.keep(ReadFrom::Segment(written), file);
        }
        Arc::clone(self.to_write.get(&segment).expect("what is written was opened when it was made ready"))
    }

    /// The file of a segment or a table, to read from it. When the system is short of descriptors, one that is not in use is
    /// given up for it.
    pub(super) fn for_read(&mut self, from: ReadFrom) -> io::Result<Arc<SegmentFile>> {
        if let ReadFrom::Segment(segment) = from
            && let Some(file) = self.to_write.get(&segment)
        {
            return Ok(Arc::clone(file));
        }
        self.uses += 1;
        if let Some((used, file)) = self.open.get_mut(&from) {
            *used = self.uses;
            return Ok(Arc::clone(file));
        }
        let path = match from {
            ReadFrom::Segment(segment) => self.dir.segment(segment),
            ReadFrom::Table(table) => self.dir.table(table),
        };
        let mut opened = self.open_to_read(&path);
        while opened.as_ref().is_err_and(is_shortage) && self.close_idle() {
            opened = self.open_to_read(&path);
        }
        let told = |error: io::Error| io::Error::new(error.kind(), format!("open {}: {error}", path.display()));
        let file = opened.map_err(|error| if is_shortage(&error) { error } else { told(error) })?;
        let file = Arc::new(SegmentFile { file, path });
        self.keep(from, Arc::clone(&file));
        Ok(file)
    }

    fn open_to_read(&self, path: &Path) -> io::Result<File> {
        #[cfg(feature = "faults")]
        faults::check(Point::Open)?;
        open_log_file(path, self.direct, For::Reads)
    }

    fn keep(&mut self, from: ReadFrom, file: Arc<SegmentFile>) {
        if self.open.len() == FILES_OPEN_MAX {
            self.close_idle();
        }
        self.uses += 1;
        self.open.insert(from, (self.uses, file));
    }

    /// Closes the file that was idle longest; false when there is none.
    pub(super) fn close_idle(&mut self) -> bool {
        let idle = self.open.iter().min_by_key(|(_, (used, _))| *used).map(|(from, _)| *from);
        idle.is_some_and(|from| self.open.remove(&from).is_some())
    }

    /// The file is about to be removed, or recycled: it gets another name.
    pub(super) fn forget(&mut self, file: ReadFrom) {
        self.open.remove(&file);
    }
}

/// What is fixed in a data directory.
pub(super) const SUPERBLOCK: &str = "millrace.toml";
/// What the names of files end with that say that a log was begun.
pub(super) const BEGUN: &str = "begun";
const DIR_MODE: u32 = 0o700;
pub(super) const FILE_MODE: u32 = 0o600;
/// Open segment files per shard.
const FILES_OPEN_MAX: usize = 128;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_of_segments_are_read_back() {
        let dir = LogDir::new(Path::new("/data"), ShardId(3));
        let path = dir.segment(SegmentNo(0xabc));
        assert_eq!(path, Path::new("/data/log/03/0000000000000abc.seg"));
        assert_eq!(LogDir::segment_no("0000000000000abc.seg"), Some(SegmentNo(0xabc)));
        for other in ["checkpoint", "checkpoint.2", "0000000000000abc.seg.tmp", "abc.seg"] {
            assert_eq!(LogDir::segment_no(other), None, "{other}");
        }
    }

    #[test]
    fn files_to_write_stay_open_until_the_writer_has_left_them() {
        let dir = tempfile::tempdir().unwrap();
        let log = LogDir::new(dir.path(), ShardId(0));
        fs::create_dir_all(log.path()).unwrap();
        let segments: Vec<_> = (1..=200).map(SegmentNo).collect();
        for segment in &segments {
            fs::write(log.segment(*segment), b"").unwrap();
        }
        let mut files = SegmentFiles::open(log, false, &segments[..3]).unwrap();
        for segment in &segments[3..] {
            files.for_read(ReadFrom::Segment(*segment)).unwrap();
        }
        assert_eq!((files.to_write.len(), files.open.len()), (3, FILES_OPEN_MAX));
        files.for_write(SegmentNo(2));
        assert_eq!(files.to_write.keys().copied().collect::<Vec<_>>(), [SegmentNo(2), SegmentNo(3)]);
        assert!(files.open.contains_key(&ReadFrom::Segment(SegmentNo(1))) && files.open.len() == FILES_OPEN_MAX);
    }
}
