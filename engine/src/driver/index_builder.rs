//! The table builder: a background thread per shard that builds and merges index tables.
//!
//! Sorting, merging and writing are slow, and must not delay segment preparation, so they have their own thread. It
//! runs at a low priority so that appends take precedence.
//!
//! Guarantee: a table gets its final name only once it is fully durable, and the table list names only such tables.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::fs::{self, File};
use std::io;
use std::os::unix::fs::FileExt;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use crossbeam_channel::{Receiver, Sender, bounded};
use table::{Block, BlockId, BuiltTable, Row, Table, TableId};

use super::abort::ExitOnPanic;
#[cfg(feature = "faults")]
use super::faults::{self, FaultPoint};
use super::io::request::Completion;
use super::io::segment_files::{LogDir, OpenMode, is_resource_exhausted, open_log_file};
use super::io::stall::IoWatch;
use super::mailbox::Inbox;
use crate::event::{Event, MergeJob, TableDone, TableJob};
use crate::log::BLOCK_BYTES;
use crate::log::buffer::AlignedBuf;
use crate::log::index_job::build;

/// A handle to the table builder thread, which exits after the current job when the handle is dropped.
#[derive(Debug)]
pub(super) struct IndexBuilder {
    jobs: Option<Sender<TableJob>>,
    thread: Option<JoinHandle<()>>,
}

impl IndexBuilder {
    /// Starts the thread, which sends its results to `inbox`.
    pub(super) fn start(log: LogDir, direct: bool, inbox: Arc<Inbox>) -> io::Result<Self> {
        let (jobs, job_queue) = bounded(1);
        let dir_file = File::open(log.path())?;
        let state = IndexBuilderState { log, dir_file, direct, inbox, rows: Vec::new() };
        let thread = thread::Builder::new().name("tables".to_owned()).spawn(move || {
            let _guard = ExitOnPanic;
            super::deprioritize_thread(NICE);
            state.run_jobs(&job_queue);
        })?;
        Ok(Self { jobs: Some(jobs), thread: Some(thread) })
    }

    /// Submits a job.
    pub(super) fn submit(&self, job: TableJob) {
        let jobs = self.jobs.as_ref().expect("the thread runs until the handle is dropped");
        assert!(jobs.try_send(job).is_ok(), "a shard submits one table job at a time");
    }

    /// Waits for the thread to exit. The inbox's stop flag must already be set.
    pub(super) fn join(&mut self) {
        self.jobs = None;
        // A panic in the thread has already exited the process.
        let _ = self.thread.take().map(JoinHandle::join);
    }
}

struct IndexBuilderState {
    log: LogDir,
    /// The log directory, for syncing its entries.
    dir_file: File,
    direct: bool,
    inbox: Arc<Inbox>,
    rows: Vec<Row>,
}

impl IndexBuilderState {
    fn run_jobs(mut self, job_queue: &Receiver<TableJob>) {
        while let Ok(job) = job_queue.recv() {
            let event = match self.perform(job) {
                Ok(done) => Event::TableDone(done),
                Err(error) => {
                    let reason = format!("cannot update the index tables in {}: {error}", self.log.path().display());
                    Event::TableFailed { is_transient: is_resource_exhausted(&error), reason }
                }
            };
            self.inbox.complete(Completion::Event(event));
        }
    }

    fn perform(&mut self, job: TableJob) -> io::Result<TableDone> {
        // A build or a merge may take any time, so only its individual disk operations are watched.
        let is_long = matches!(job, TableJob::Build(_) | TableJob::Merge(_));
        let _operation = (!is_long).then(|| self.inbox.io_watch.begin());
        match job {
            TableJob::AddRows(rows) => {
                self.rows.extend(rows);
                Ok(TableDone::Done)
            }
            TableJob::DiscardRows => {
                self.rows = Vec::new();
                Ok(TableDone::Done)
            }
            TableJob::Build(id) => {
                let Some(built) = build(id, std::mem::take(&mut self.rows)) else { return Ok(TableDone::Built(None)) };
                let mut out = self.create(id)?;
                out.write(&built.bytes)?;
                self.finish(id, out, built)
            }
            TableJob::Merge(job) => self.merge(&job),
            TableJob::ReplaceList(list) => {
                let tmp = self.log.write_table_list(&list)?;
                self.rename(&tmp, &self.log.tables())?;
                Ok(TableDone::Done)
            }
            TableJob::Remove(ids) => {
                for id in ids {
                    match fs::remove_file(self.log.table(id)) {
                        Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
                        Ok(()) | Err(_) => {}
                    }
                }
                Ok(TableDone::Done)
            }
        }
    }

    fn merge(&self, job: &MergeJob) -> io::Result<TableDone> {
        let mut inputs = TableFiles::new(&self.log);
        let mut out = self.create(job.id)?;
        let read = |table: &Table, at: BlockId| {
            let _operation = self.inbox.io_watch.begin();
            inputs.block(table, at)
        };
        let built = job.perform(read, |bytes| {
            if self.inbox.stop.load(Ordering::Acquire) {
                return Err(io::Error::other("the node is shutting down"));
            }
            out.write(&bytes)
        })?;
        let Some(built) = built else {
            fs::remove_file(self.log.table_tmp(job.id))?;
            return Ok(TableDone::Built(None));
        };
        out.write(&built.bytes)?;
        self.finish(job.id, out, built)
    }

    fn create(&self, id: TableId) -> io::Result<TableFileWriter> {
        let _operation = self.inbox.io_watch.begin();
        #[cfg(feature = "faults")]
        faults::check(FaultPoint::Table, self.log.path())?;
        let path = self.log.table_tmp(id);
        // An earlier attempt may have left a longer file.
        let _ = fs::remove_file(&path);
        let file = open_log_file(&path, self.direct, OpenMode::Create)?;
        let watch = self.inbox.io_watch.clone();
        Ok(TableFileWriter { file, watch, written: 0, buffer: AlignedBuf::zeroed(PIECE_BYTES), used: 0 })
    }

    fn finish(&self, id: TableId, mut out: TableFileWriter, built: BuiltTable) -> io::Result<TableDone> {
        out.flush()?;
        let _operation = self.inbox.io_watch.begin();
        out.file.sync_all()?;
        let table = Table::open(&built.bytes).map_err(io::Error::other)?;
        assert_eq!(table.info().image_bytes(), out.written, "the table's length matches its footer");
        self.rename(&self.log.table_tmp(id), &self.log.table(id))?;
        Ok(TableDone::Built(Some(table)))
    }

    fn rename(&self, from: &std::path::Path, to: &std::path::Path) -> io::Result<()> {
        #[cfg(feature = "faults")]
        faults::check(FaultPoint::Rename, to)?;
        fs::rename(from, to)?;
        self.dir_file.sync_all()
    }
}

/// A table file that is being written. Writes bypass the page cache, and are split into pieces with pauses.
struct TableFileWriter {
    file: File,
    watch: IoWatch,
    written: u64,
    buffer: AlignedBuf,
    used: usize,
}

impl TableFileWriter {
    fn write(&mut self, mut bytes: &[u8]) -> io::Result<()> {
        while !bytes.is_empty() {
            let count = bytes.len().min(PIECE_BYTES - self.used);
            self.buffer.as_mut_slice()[self.used..self.used + count].copy_from_slice(&bytes[..count]);
            self.used += count;
            bytes = &bytes[count..];
            if self.used == PIECE_BYTES {
                self.flush()?;
            }
        }
        Ok(())
    }

    fn flush(&mut self) -> io::Result<()> {
        if self.used == 0 {
            return Ok(());
        }
        let start = Instant::now();
        let _operation = self.watch.begin();
        self.file.write_all_at(&self.buffer.as_slice()[..self.used], self.written)?;
        self.written += self.used as u64;
        self.used = 0;
        thread::sleep((start.elapsed() * PAUSE_FACTOR).min(PAUSE_MAX));
        Ok(())
    }
}

/// Reads blocks of tables. It opens a file only for its first block, because that of a corrupt table may be missing.
pub(super) struct TableFiles<'a> {
    log: &'a LogDir,
    open: BTreeMap<TableId, TableReadahead>,
}

impl<'a> TableFiles<'a> {
    pub(super) const fn new(log: &'a LogDir) -> Self {
        Self { log, open: BTreeMap::new() }
    }

    pub(super) fn block(&mut self, table: &Table, at: BlockId) -> io::Result<Block> {
        let reader = match self.open.entry(at.table) {
            Entry::Occupied(reader) => reader.into_mut(),
            Entry::Vacant(vacant) => vacant.insert(TableReadahead::new(File::open(self.log.table(at.table))?)),
        };
        reader.block(table, at)
    }
}

/// A sequential table reader with readahead.
struct TableReadahead {
    file: File,
    first: u32,
    bytes: Vec<u8>,
}

impl TableReadahead {
    const fn new(file: File) -> Self {
        Self { file, first: 0, bytes: Vec::new() }
    }

    fn block(&mut self, table: &Table, at: BlockId) -> io::Result<Block> {
        let buffered_offset = |reader: &Self| {
            let start = at.block.checked_sub(reader.first)? as usize * BLOCK_BYTES;
            (start + BLOCK_BYTES <= reader.bytes.len()).then_some(start)
        };
        let start = match buffered_offset(self) {
            Some(start) => start,
            None => {
                let blocks = (table.info().blocks_count - at.block).min(READAHEAD_BLOCKS) as usize;
                self.bytes.resize(blocks * BLOCK_BYTES, 0);
                if self.file.read_exact_at(&mut self.bytes, table.offset(at.block)).is_err() {
                    // Only a later block may be unreadable.
                    self.bytes.truncate(BLOCK_BYTES);
                    self.file.read_exact_at(&mut self.bytes, table.offset(at.block))?;
                }
                self.first = at.block;
                0
            }
        };
        table.block(at.block, &self.bytes[start..start + BLOCK_BYTES]).map_err(io::Error::other)
    }
}

/// Nice value of the thread, halfway to the lowest priority.
const NICE: i32 = 10;
/// Size of one write.
const PIECE_BYTES: usize = 128 << 10;
/// Length of the pause after a write, as a multiple of the write's duration. Appends find the device idle three times
/// out of four.
const PAUSE_FACTOR: u32 = 3;
const PAUSE_MAX: Duration = Duration::from_millis(20);
/// Number of blocks that a merge reads from a table at once.
const READAHEAD_BLOCKS: u32 = 64;
