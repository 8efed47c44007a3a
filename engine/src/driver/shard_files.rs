//! The open files of a shard's event loop, and the thread that opens and closes them for an isolated shard.
//!
//! Both `open` and `close` can block on a drive that is frozen. See [`super::isolation`].

use std::collections::BTreeMap;
use std::sync::Arc;
use std::{io, thread};

use crossbeam_channel::{Receiver, Sender, unbounded};

use super::abort::ExitOnPanic;
use super::io::segment_files::{ReadSource, SegmentFile, SegmentFiles, is_resource_exhausted, open_to_read};
use super::mailbox::Inbox;
use crate::event::{LogReadId, ReadFailure};

/// The files of a running shard.
#[derive(Debug)]
pub(super) struct ShardFiles {
    /// The files that are open.
    pub(super) open: SegmentFiles,
    /// `None` if the shard's own thread opens and closes the files.
    thread: Option<FileThread>,
}

/// A read that the shard has requested.
#[derive(Debug, Clone, Copy)]
pub(super) struct ReadRange {
    pub(super) id: LogReadId,
    pub(super) from: ReadSource,
    pub(super) offset: u64,
    pub(super) len: u32,
}

/// The file for a read, or the reason why the read fails.
pub(super) type FileForRead = Result<Arc<SegmentFile>, ReadFailure>;

/// A handle to the `log-files` thread, which ends when this is dropped. The shard's limit on reads bounds the queues.
#[derive(Debug)]
struct FileThread {
    jobs: Sender<FileJob>,
    opened: Receiver<(ReadSource, io::Result<SegmentFile>)>,
    /// The files that the thread is opening.
    opening: BTreeMap<ReadSource, Opening>,
}

#[derive(Debug)]
enum FileJob {
    Open(ReadSource),
    /// Holds the last reference to the file.
    Close(Arc<SegmentFile>),
}

#[derive(Debug, Default)]
struct Opening {
    reads: Vec<ReadRange>,
    /// True if the shard has since requested the removal of the file. Its absence is then no sign of corruption.
    is_removed: bool,
}

impl ShardFiles {
    /// Takes over `open`. With `is_isolated`, starts the thread, which rings the doorbell of `inbox`.
    pub(super) fn start(mut open: SegmentFiles, inbox: &Arc<Inbox>, is_isolated: bool) -> io::Result<Self> {
        if !is_isolated {
            return Ok(Self { open, thread: None });
        }
        open.keep_evicted();
        let (jobs, job_queue) = unbounded();
        let (results, opened) = unbounded();
        let log = open.log().clone();
        let direct = open.is_direct();
        let inbox = Arc::clone(inbox);
        thread::Builder::new().name("log-files".to_owned()).spawn(move || {
            let _guard = ExitOnPanic;
            for job in job_queue {
                let _operation = inbox.io_watch.begin();
                match job {
                    FileJob::Open(from) => {
                        // The shard may have stopped meanwhile.
                        let _ = results.send((from, open_to_read(&log, direct, from)));
                        inbox.doorbell.ring();
                    }
                    FileJob::Close(file) => drop(file),
                }
            }
        })?;
        Ok(Self { open, thread: Some(FileThread { jobs, opened, opening: BTreeMap::new() }) })
    }

    /// Returns the file for `read`, or `None` if [`ShardFiles::take_opened`] returns it later.
    pub(super) fn for_read(&mut self, read: ReadRange) -> Option<FileForRead> {
        let Some(thread) = &mut self.thread else {
            return Some(self.open.for_read(read.from).map_err(|error| read_failure(&error, false)));
        };
        if let Some(file) = self.open.get(read.from) {
            return Some(Ok(file));
        }
        if !thread.opening.contains_key(&read.from) {
            thread.submit(FileJob::Open(read.from));
        }
        thread.opening.entry(read.from).or_default().reads.push(read);
        None
    }

    /// Returns whether [`ShardFiles::take_opened`] would return a read.
    pub(super) fn has_opened(&self) -> bool {
        self.thread.as_ref().is_some_and(|thread| !thread.opened.is_empty())
    }

    /// Returns the reads whose files the thread has opened, or has failed to open. Call this in every burst.
    pub(super) fn take_opened(&mut self) -> Vec<(ReadRange, FileForRead)> {
        let mut ready = Vec::new();
        let Some(thread) = &mut self.thread else { return ready };
        for (from, opened) in thread.opened.try_iter() {
            let Opening { reads, is_removed } = thread.opening.remove(&from).expect("the file was requested");
            let opened = opened.map(|file| self.open.insert(from, Arc::new(file)));
            if is_removed {
                self.open.evict(from);
            } else if opened.as_ref().is_err_and(is_resource_exhausted) {
                // Free a file descriptor for the retry.
                self.open.evict_lru();
            }
            let file = || opened.as_ref().map(Arc::clone).map_err(|error| read_failure(error, is_removed));
            ready.extend(reads.into_iter().map(|read| (read, file())));
        }
        self.close_evicted();
        ready
    }

    /// Evicts a file that is about to be removed, or renamed for recycling.
    pub(super) fn evict(&mut self, file: ReadSource) {
        if let Some(opening) = self.thread.as_mut().and_then(|thread| thread.opening.get_mut(&file)) {
            opening.is_removed = true;
        }
        self.open.evict(file);
        self.close_evicted();
    }

    /// Frees a file descriptor, if any file is cached.
    pub(super) fn evict_lru(&mut self) {
        self.open.evict_lru();
        self.close_evicted();
    }

    fn close_evicted(&mut self) {
        if let Some(thread) = &self.thread {
            self.open.take_unused_evicted().for_each(|file| thread.submit(FileJob::Close(file)));
        }
    }
}

impl FileThread {
    fn submit(&self, job: FileJob) {
        self.jobs.send(job).expect("the thread runs until the handle is dropped");
    }
}

fn read_failure(error: &io::Error, is_removed: bool) -> ReadFailure {
    let reason = format!("cannot open a log file for reading: {error}");
    if is_removed || is_resource_exhausted(error) {
        ReadFailure::Transient(reason)
    } else {
        ReadFailure::Device(reason)
    }
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::path::Path;
    use std::time::{Duration, Instant};

    use rustix::fs::{CWD, FileType, Mode, mknodat};

    use super::*;
    use crate::driver::io::segment_files::LogDir;
    use crate::log::SegmentNo;

    fn isolated_files(dir: &Path) -> ShardFiles {
        let open = SegmentFiles::open(LogDir::at(dir.to_owned()), false, &[]).unwrap();
        ShardFiles::start(open, &Arc::new(Inbox::new(Vec::new()).unwrap()), true).unwrap()
    }

    fn read(segment: u64) -> ReadRange {
        ReadRange { id: LogReadId(segment), from: ReadSource::Segment(SegmentNo(segment)), offset: 0, len: 4096 }
    }

    fn wait_for_files(files: &mut ShardFiles, count: usize) -> Vec<FileForRead> {
        let start = Instant::now();
        let mut ready = Vec::new();
        while ready.len() < count {
            assert!(start.elapsed() < Duration::from_secs(30), "the files were not opened");
            thread::sleep(Duration::from_millis(1));
            ready.extend(files.take_opened().into_iter().map(|(_, file)| file));
        }
        ready
    }

    #[test]
    fn reads_wait_for_an_open_that_blocks_but_the_shard_does_not() {
        let dir = tempfile::tempdir().unwrap();
        let mut files = isolated_files(dir.path());
        // Opening a FIFO blocks until its other end is opened.
        let path = files.open.log().segment(SegmentNo(1));
        mknodat(CWD, &path, FileType::Fifo, Mode::RWXU, 0).unwrap();
        assert!(files.for_read(read(1)).is_none() && files.for_read(read(1)).is_none());
        assert!(files.take_opened().is_empty());
        let _writer = fs::File::options().write(true).open(&path).unwrap();
        assert!(wait_for_files(&mut files, 2).iter().all(Result::is_ok));
        assert!(matches!(files.for_read(read(1)), Some(Ok(_))), "the file is cached");
    }

    #[test]
    fn a_removal_that_overtakes_the_open_is_not_corruption_and_leaves_nothing_cached() {
        let dir = tempfile::tempdir().unwrap();
        let mut files = isolated_files(dir.path());
        fs::write(files.open.log().segment(SegmentNo(3)), b"").unwrap();
        assert!((1..=3).all(|segment| files.for_read(read(segment)).is_none()));
        files.evict(read(2).from);
        files.evict(read(3).from);
        let ready = wait_for_files(&mut files, 3);
        assert!(matches!(ready[..], [Err(ReadFailure::Device(_)), Err(ReadFailure::Transient(_)), Ok(_)]), "{ready:?}");
        assert!(files.open.get(read(3).from).is_none());
    }
}
