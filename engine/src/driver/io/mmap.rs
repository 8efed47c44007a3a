//! Memory-mapped log files for recovery, so that only the accessed parts are read from disk.
//!
//! Guarantee: an unreadable sector produces an error with the file and offset instead of killing the process. Accessing
//! an unreadable page of a mapping raises SIGBUS, so each piece is first loaded into the page cache with `pread`, which
//! can return an error.
//!
//! One risk remains: the kernel may evict a page between the `pread` and the access, and its sector may fail only on
//! the second read.
//!
//! The module also sets the process's policy for huge pages, which is the only other unsafe call about mappings.
#![allow(unsafe_code)]

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io;
use std::ops::Range;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

use memmap2::Mmap;
use table::{TableId, TableInfo};

#[cfg(feature = "faults")]
use crate::driver::faults::{self, FaultPoint};
use crate::driver::io::segment_files::{LogDir, is_resource_exhausted};
use crate::driver::start_error::StartError;
use crate::log::{Lsn, SegmentNo};
use crate::shard::{CheckpointCopy, LogImage};

/// Restricts the process's transparent huge pages to the mappings that request them, which are the read buffers.
///
/// The kernel clears a huge page on first touch, which would stall a shard at each growth of the heap
/// (docs/contributors/design/runtime.md#http-stack-and-allocator). Before Linux 6.18, a system that uses huge pages for
/// all memory allows no such exception, so they are disabled entirely.
///
/// This replaces the setting of mimalloc, which disables them for every mapping when the process starts.
pub fn restrict_huge_pages() {
    const EXCEPT_ADVISED: libc::c_ulong = 1 << 1;
    let disable: libc::c_ulong = 1;
    let unused: libc::c_ulong = 0;
    // SAFETY: the call takes only integers, and only changes the size of the pages that back later mappings.
    if unsafe { libc::prctl(libc::PR_SET_THP_DISABLE, disable, EXCEPT_ADVISED, unused, unused) } != 0 {
        let mode = fs::read_to_string("/sys/kernel/mm/transparent_hugepage/enabled").unwrap_or_default();
        // This fails on a kernel without huge pages, where there is nothing to change.
        let _ = rustix::thread::disable_transparent_huge_pages(!mode.contains("[madvise]"));
    }
}

/// All files of one shard's log, mapped into memory. It must be dropped before the shard runs and writes to them.
#[derive(Debug)]
pub(crate) struct DiskImage {
    segments: BTreeMap<SegmentNo, ImageFile>,
    checkpoints: [Option<ImageFile>; 2],
    list: Option<ImageFile>,
    tables: BTreeMap<TableId, ImageFile>,
    end_at_stop: Option<Lsn>,
    has_loss_marker: bool,
    /// The first read error in a segment or in the table list.
    read_error: RefCell<Option<StartError>>,
    /// The first read error in a checkpoint copy. It is not fatal if the other copy is usable.
    checkpoint_read_error: RefCell<Option<StartError>>,
}

impl DiskImage {
    /// Maps the existing files. A truncated one is mapped only as far as it goes.
    pub(crate) fn open(log: &LogDir) -> Result<Self, StartError> {
        let list = || StartError::io("list", log.path());
        let mut segments = BTreeMap::new();
        let mut tables = BTreeMap::new();
        for entry in fs::read_dir(log.path()).map_err(list())? {
            let entry = entry.map_err(list())?;
            let name = entry.file_name();
            if let Some(id) = name.to_str().filter(|name| !name.ends_with(".tmp")).and_then(LogDir::table_id) {
                tables.insert(id, ImageFile::open(entry.path())?);
            }
            let Some(segment) = name.to_str().and_then(LogDir::segment_no) else { continue };
            segments.insert(segment, ImageFile::open(entry.path())?);
        }
        let mut checkpoints = [None, None];
        for (slot, copy) in checkpoints.iter_mut().zip(CheckpointCopy::ALL) {
            let path = log.checkpoint(copy);
            *slot = if path.exists() { Some(ImageFile::open(path)?) } else { None };
        }
        let list = log.tables();
        let list = if list.exists() { Some(ImageFile::open(list)?) } else { None };
        let read_error = RefCell::new(None);
        let checkpoint_read_error = RefCell::new(None);
        Ok(Self {
            segments,
            checkpoints,
            list,
            tables,
            end_at_stop: log.read_end(),
            has_loss_marker: log.has_loss_marker(),
            read_error,
            checkpoint_read_error,
        })
    }

    /// Returns the first read error. If there is one, the result of recovery must be discarded. An error in a
    /// checkpoint copy counts only if `recovery_failed`.
    pub(crate) fn into_read_error(self, recovery_failed: bool) -> Option<StartError> {
        let copy = self.checkpoint_read_error.into_inner().filter(|_| recovery_failed);
        self.read_error.into_inner().or(copy)
    }

    /// Returns the bytes in `range`, up to the first unreadable byte. Stores the error in `read_error`.
    fn readable_slice<'a>(
        file: &'a ImageFile,
        range: Range<u64>,
        read_error: &RefCell<Option<StartError>>,
    ) -> &'a [u8] {
        let mut end = range.end.min(file.map.len() as u64);
        if range.start >= end {
            return &[];
        }
        if let Err((at, source)) = file.read(range.start..end) {
            end = at.max(range.start);
            let path = file.path.clone();
            let error = if is_resource_exhausted(&source) {
                StartError::Io { operation: "read".to_owned(), path, source }
            } else {
                StartError::Unreadable { path, offset: at, source }
            };
            read_error.borrow_mut().get_or_insert(error);
        }
        let to_usize = |offset| usize::try_from(offset).expect("the file is mapped");
        &file.map[to_usize(range.start)..to_usize(end)]
    }
}

impl LogImage for DiskImage {
    fn segments(&self) -> Vec<SegmentNo> {
        self.segments.keys().copied().collect()
    }

    fn bytes(&self, segment: SegmentNo) -> &[u8] {
        self.range_bytes(segment, 0..u64::MAX)
    }

    fn len(&self, segment: SegmentNo) -> u64 {
        self.segments[&segment].map.len() as u64
    }

    fn range_bytes(&self, segment: SegmentNo, range: Range<u64>) -> &[u8] {
        let file = &self.segments[&segment];
        // The scan probes thousands of blocks, and a failing disk can take seconds for each. The first error is fatal.
        if self.read_error.borrow().is_some() && !file.has_read(&range) {
            return &[];
        }
        Self::readable_slice(file, range, &self.read_error)
    }

    fn checkpoint(&self, copy: CheckpointCopy) -> Option<&[u8]> {
        let file = self.checkpoints[copy as usize].as_ref()?;
        Some(Self::readable_slice(file, 0..u64::MAX, &self.checkpoint_read_error))
    }

    fn checkpoint_prefix(&self, copy: CheckpointCopy) -> Option<&[u8]> {
        let file = self.checkpoints[copy as usize].as_ref()?;
        Some(Self::readable_slice(file, 0..HEAD_BYTES, &self.checkpoint_read_error))
    }

    fn tables(&self) -> Option<&[u8]> {
        self.list.as_ref().map(|file| Self::readable_slice(file, 0..u64::MAX, &self.read_error))
    }

    fn table_tail(&self, info: &TableInfo) -> &[u8] {
        let tail = info.tail_offset()..info.image_bytes();
        let error = RefCell::new(None);
        let bytes = self.tables.get(&info.id).map_or(&[][..], |file| Self::readable_slice(file, tail, &error));
        // The shard rebuilds a table with an unreadable sector, but a lack of resources says nothing about the table.
        if let Some(error @ StartError::Io { .. }) = error.into_inner() {
            self.read_error.borrow_mut().get_or_insert(error);
        }
        bytes
    }

    fn has_loss_marker(&self) -> bool {
        self.has_loss_marker
    }

    fn end_at_stop(&self) -> Option<Lsn> {
        self.end_at_stop
    }
}

/// A mapped file, and a record of the pieces that have been loaded.
#[derive(Debug)]
struct ImageFile {
    path: PathBuf,
    map: Mmap,
    /// One flag for each piece of [`PIECE_BYTES`].
    was_read: RefCell<Vec<bool>>,
}

impl ImageFile {
    fn open(path: PathBuf) -> Result<Self, StartError> {
        let file = File::open(&path).map_err(StartError::io("open", &path))?;
        let map = map(&file, &path)?;
        let pieces_count = map.len().div_ceil(PIECE_BYTES);
        Ok(Self { path, map, was_read: RefCell::new(vec![false; pieces_count]) })
    }

    /// Returns the numbers of the pieces that hold a part of `range`.
    fn pieces(&self, range: &Range<u64>) -> Range<u64> {
        range.start / PIECE_BYTES as u64..range.end.min(self.map.len() as u64).div_ceil(PIECE_BYTES as u64)
    }

    /// Returns true if all pieces of `range` have been loaded.
    fn has_read(&self, range: &Range<u64>) -> bool {
        let was_read = self.was_read.borrow();
        self.pieces(range).all(|piece| was_read[usize::try_from(piece).expect("the file is mapped")])
    }

    /// Loads the pieces of `range` that have not been read yet. On failure, returns the offset of the first unreadable
    /// byte.
    fn read(&self, range: Range<u64>) -> Result<(), (u64, io::Error)> {
        if self.has_read(&range) {
            return Ok(());
        }
        let mut was_read = self.was_read.borrow_mut();
        let mut memory = vec![0; PIECE_BYTES];
        let piece_bytes = PIECE_BYTES as u64;
        // Reopen the file each time, because a large log has more files than the process has descriptors.
        let file = File::open(&self.path).map_err(|error| (range.start, error))?;
        for piece in self.pieces(&range) {
            let done = &mut was_read[usize::try_from(piece).expect("the file is mapped")];
            if *done {
                continue;
            }
            let whole = piece * piece_bytes..((piece + 1) * piece_bytes).min(self.map.len() as u64);
            *done = read_all(&file, whole.clone(), &mut memory).is_ok();
            if !*done {
                // Errors outside the requested range do not matter, so retry with only that range.
                let requested = whole.start.max(range.start / PAGE_BYTES * PAGE_BYTES)..whole.end.min(range.end);
                read_all(&file, requested, &mut memory)?;
            }
        }
        Ok(())
    }
}

fn read_all(file: &File, range: Range<u64>, memory: &mut [u8]) -> Result<(), (u64, io::Error)> {
    let mut at = range.start;
    while at < range.end {
        let len = usize::try_from(range.end - at).map_or(memory.len(), |left| left.min(memory.len()));
        let read = file.read_at(&mut memory[..len], at);
        #[cfg(feature = "faults")]
        let read = faults::inject_blocking(FaultPoint::Image, Path::new(""), read);
        match read {
            Ok(0) => return Err((at, io::ErrorKind::UnexpectedEof.into())),
            Ok(bytes) => at += bytes as u64,
            Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
            Err(error) => return Err((at, error)),
        }
    }
    Ok(())
}

fn map(file: &File, path: &Path) -> Result<Mmap, StartError> {
    // SAFETY: a mapping is sound as long as the file is not modified or truncated. This process holds the exclusive
    // lock on the data directory, and neither the shard nor the housekeeper runs before the image is dropped. Modifying
    // the files of a locked directory from outside is unsupported.
    unsafe { Mmap::map(file) }.map_err(StartError::io("map", path))
}

/// Size of one read. It is small because recovery reads the first block of every segment, and there may be hundreds.
const PIECE_BYTES: usize = 256 << 10;
/// Size of the checkpoint prefix that determines which copy is newer.
const HEAD_BYTES: u64 = 4096;
/// The kernel's minimum unit of reading.
const PAGE_BYTES: u64 = 4096;

#[cfg(test)]
mod tests {
    use model::ShardId;

    use super::*;

    #[test]
    fn the_image_contains_only_finished_segments_and_checkpoints() {
        let dir = tempfile::tempdir().unwrap();
        let log = LogDir::new(dir.path(), ShardId(0));
        fs::create_dir_all(log.path()).unwrap();
        assert_eq!(DiskImage::open(&log).unwrap().segments(), []);
        for segment in [SegmentNo(3), SegmentNo(17)] {
            fs::write(log.segment(segment), [u8::try_from(segment.0).unwrap(); 8192]).unwrap();
        }
        fs::write(log.checkpoint(CheckpointCopy::First), b"checkpoint").unwrap();
        fs::write(log.segment_tmp(SegmentNo(4)), b"unfinished").unwrap();
        let image = DiskImage::open(&log).unwrap();
        assert_eq!(image.segments(), [SegmentNo(3), SegmentNo(17)]);
        assert_eq!(image.bytes(SegmentNo(17)), [17; 8192]);
        assert_eq!(image.checkpoint(CheckpointCopy::First), Some(&b"checkpoint"[..]));
        assert_eq!(image.checkpoint(CheckpointCopy::Second), None);
    }

    #[test]
    fn a_truncated_segment_has_only_the_bytes_of_its_file() {
        let dir = tempfile::tempdir().unwrap();
        let log = LogDir::new(dir.path(), ShardId(0));
        fs::create_dir_all(log.path()).unwrap();
        fs::write(log.segment(SegmentNo(1)), [7; 100]).unwrap();
        fs::write(log.segment(SegmentNo(2)), []).unwrap();
        let image = DiskImage::open(&log).unwrap();
        assert_eq!(image.range_bytes(SegmentNo(1), 0..8192), [7; 100]);
        assert!(image.range_bytes(SegmentNo(1), 4096..8192).is_empty() && image.bytes(SegmentNo(2)).is_empty());
        assert!(image.into_read_error(true).is_none());
    }

    #[test]
    fn an_unreadable_range_is_reported_with_its_offset_only_when_accessed() {
        let dir = tempfile::tempdir().unwrap();
        let log = LogDir::new(dir.path(), ShardId(0));
        fs::create_dir_all(log.path()).unwrap();
        let len = 2 * PIECE_BYTES as u64;
        fs::write(log.segment(SegmentNo(1)), vec![7; 2 * PIECE_BYTES]).unwrap();
        let image = DiskImage::open(&log).unwrap();
        // Mapped pages beyond the end of the file raise the same signal as unreadable pages.
        File::options().write(true).open(log.segment(SegmentNo(1))).unwrap().set_len(40_960).unwrap();
        assert_eq!(image.range_bytes(SegmentNo(1), 36_864..40_960), [7; 4096]);
        assert!(image.read_error.borrow().is_none());
        assert_eq!(
            image.range_bytes(SegmentNo(1), 4096..len).len(),
            36_864,
            "the slice ends at the first unreadable byte"
        );
        assert_eq!(image.range_bytes(SegmentNo(1), 45_056..len).len(), 0);
        assert_eq!(image.range_bytes(SegmentNo(1), 0..4096).len(), 0, "nothing more is read after an error");
        let error = image.into_read_error(true).unwrap().to_string();
        assert!(error.contains("0000000000000001.seg at offset 40960: "), "{error}");
    }
}
