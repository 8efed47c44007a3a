//! The interface through which shards submit jobs to the tier. The server executes the requests on its own threads.

use std::fmt::{Debug, Formatter, Result as Formatted};
use std::fs::File;
use std::io;
use std::num::NonZeroU64;
use std::ops::Range;
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::sync::Arc;
use std::thread::sleep;
use std::time::Duration;

use bytes::Bytes;
use model::{FeatureLevel, Halt, ShardId};
use rustix::fs::{Advice, fadvise};
use rustix::io::Errno;
use table::{Block, BlockId, Table};
use tiering::{ChunkOptions, TierError};

use super::index_builder::TableFiles;
use super::io::limit::IoLimit;
use super::io::segment_files::{LogDir, OpenMode, SegmentFiles, open_log_file};
use super::mailbox::Inbox;
use crate::event::{Event, SegmentRange, TierDone, TierJob, UploadJob, UploadedChunk};
use crate::log::SegmentNo;
use crate::log::buffer::BufferPool;

/// A handle that accepts tier requests from all shards.
#[derive(Clone)]
pub struct TierHandle {
    submit: Arc<dyn Fn(TierRequest) + Send + Sync>,
    halt: Arc<dyn Fn() -> Option<Halt> + Send + Sync>,
    level: Arc<dyn Fn() -> FeatureLevel + Send + Sync>,
}

/// A shard's tier job, with the context needed to execute it. Dropping an unfinished request reports a failure to the
/// shard.
#[derive(Debug)]
pub struct TierRequest {
    /// The requesting shard.
    pub shard: ShardId,
    /// The job to execute.
    pub job: TierJob,
    /// The limit of the shard's drive, towards which the job's transfers on that drive count.
    pub io_limit: IoLimit,
    log: LogDir,
    /// True if the log uses `O_DIRECT`.
    is_direct: bool,
    inbox: Arc<Inbox>,
    is_done: bool,
}

impl TierHandle {
    /// Returns a handle that passes requests to `submit`. Each shard calls `halt` before each burst of events. `level`
    /// returns the feature level that the tier is known to be marked with. All functions
    /// run on shard threads and must not block.
    #[must_use]
    pub fn new(
        submit: impl Fn(TierRequest) + Send + Sync + 'static,
        halt: impl Fn() -> Option<Halt> + Send + Sync + 'static,
        level: impl Fn() -> FeatureLevel + Send + Sync + 'static,
    ) -> Self {
        Self { submit: Arc::new(submit), halt: Arc::new(halt), level: Arc::new(level) }
    }

    pub(super) fn submit(&self, request: TierRequest) {
        (self.submit)(request);
    }

    pub(super) fn feature_level(&self) -> FeatureLevel {
        (self.level)()
    }

    pub(super) fn halt(&self) -> Option<Halt> {
        (self.halt)()
    }

    /// Returns the event for a shard whose last known halt is `delivered`, if that has changed, and updates it.
    pub(super) fn halt_event(&self, delivered: &mut Option<Halt>) -> Option<Event> {
        let halt = self.halt();
        (std::mem::replace(delivered, halt) != halt).then_some(Event::Halt(halt))
    }
}

impl Debug for TierHandle {
    fn fmt(&self, f: &mut Formatter<'_>) -> Formatted {
        f.write_str("TierHandle")
    }
}

impl TierRequest {
    pub(super) fn new(
        shard: ShardId,
        io_limit: IoLimit,
        job: TierJob,
        files: &SegmentFiles,
        inbox: Arc<Inbox>,
    ) -> Self {
        let log = files.log().clone();
        let is_direct = files.is_direct();
        Self { shard, job, io_limit, log, is_direct, inbox, is_done: false }
    }

    /// Returns the parent of the directory that the job reads. It is the same for all regular shards of a drive.
    #[must_use]
    pub fn logs_dir(&self) -> &Path {
        self.log.path().parent().unwrap_or_else(|| self.log.path())
    }

    /// Builds the chunk object of a [`TierJob::Upload`]. Reads files, so it may block for a long time.
    ///
    /// # Errors
    ///
    /// If a file is unreadable or corrupt.
    pub fn build_chunk(
        &self,
        build_chunk: &UploadJob,
        packing: ChunkOptions,
    ) -> Result<(UploadedChunk, Vec<u8>), TierError> {
        let path = self.log.segment(build_chunk.segment);
        let segment = match File::open(&path) {
            Ok(segment) => segment,
            // The file has been removed, so its records are repaired like unreadable ones.
            Err(error) if error.kind() == io::ErrorKind::NotFound => {
                return build_chunk.perform(packing, self.block_reader(), |_| Ok(None));
            }
            Err(error) => return Err(self.read_error(&error)),
        };
        if build_chunk.is_in_open_segment() {
            // Cached pages beyond the end of the log would slow down the direct writes that replace them.
            let _ = fadvise(&segment, 0, None, Advice::Random);
        }
        let direct = self.is_direct.then(|| open_log_file(&path, true, OpenMode::Read).ok()).flatten();
        let buffers = BufferPool::new(DIRECT_BYTES_MAX, 1);
        let part = |SegmentRange { offset, len, is_read_once, readahead_bytes }| {
            if readahead_bytes > 0 {
                let _ = fadvise(&segment, offset, NonZeroU64::new(len as u64 + readahead_bytes), Advice::WillNeed);
            }
            // Use direct I/O if possible, because the page cache costs more than all other processing of the data.
            if let Some(direct) = direct.as_ref().filter(|_| is_read_once && len <= DIRECT_BYTES_MAX) {
                let mut buffer = buffers.take();
                let read = |part: Range<usize>| {
                    direct.read_exact_at(&mut buffer.as_mut_slice()[part.clone()], offset + part.start as u64)
                };
                if self.io_limit.in_parts(len, read).is_ok() {
                    return Ok(Some(Bytes::from_owner(buffer).slice(..len)));
                }
            }
            let mut bytes = vec![0; len];
            for _ in 0..READ_ATTEMPTS {
                let read =
                    |part: Range<usize>| segment.read_exact_at(&mut bytes[part.clone()], offset + part.start as u64);
                match self.io_limit.in_parts(len, read) {
                    Ok(()) => return Ok(Some(Bytes::from(bytes))),
                    // A device error may be transient, so retry.
                    Err(error) if error.raw_os_error() == Some(Errno::IO.raw_os_error()) => sleep(READ_PAUSE),
                    // The file has been truncated, so its records are repaired like unreadable ones.
                    Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => break,
                    Err(error) => return Err(self.read_error(&error)),
                }
            }
            Ok(None)
        };
        // Other groups reuse the pages that this job reads. Segments are uploaded oldest first, so the segment two
        // before this one is not read again and can leave the page cache.
        if let Ok(older_segment) = File::open(self.log.segment(SegmentNo(build_chunk.segment.0.saturating_sub(2)))) {
            let _ = fadvise(&older_segment, 0, None, Advice::DontNeed);
        }
        build_chunk.perform(packing, self.block_reader(), part)
    }

    /// Returns the job for the next chunk. See [`UploadJob::next_job`]. Reads files.
    ///
    /// # Errors
    ///
    /// If a file is unreadable or corrupt.
    pub fn next_upload(&self, cut: &UploadJob, packing: ChunkOptions) -> Result<Option<UploadJob>, TierError> {
        cut.next_job(packing, self.block_reader())
    }

    /// Returns a function that reads table blocks.
    fn block_reader(&self) -> impl FnMut(&Table, BlockId) -> Result<Block, TierError> {
        let mut tables = TableFiles::new(&self.log);
        move |table: &Table, at: BlockId| tables.block(table, at).map_err(|error| self.read_error(&error))
    }

    fn read_error(&self, error: &io::Error) -> TierError {
        TierError::Unavailable(format!("cannot read the log in {}: {error}", self.log.path().display()))
    }

    /// Reports the job's result to the shard.
    pub fn complete(mut self, complete: TierDone) {
        self.send_result(complete);
    }

    fn send_result(&mut self, done: TierDone) {
        self.is_done = true;
        self.inbox.tier_events.push(Event::Tier(done));
        self.inbox.doorbell.ring();
    }
}

impl Drop for TierRequest {
    fn drop(&mut self) {
        if self.is_done {
            return;
        }
        let error = TierError::Unavailable("the tier dropped the request before it completed".to_owned());
        let Some(failed) = self.job.failure(error) else { return };
        self.send_result(failed);
    }
}

/// Size of the direct I/O buffer, which holds the largest batch and the data around it.
const DIRECT_BYTES_MAX: usize = 3 << 20;
/// Number of attempts to read a range that fails with `EIO`. `READ_PAUSE` is the delay between them.
const READ_ATTEMPTS: usize = 3;
const READ_PAUSE: Duration = Duration::from_millis(300);

#[cfg(test)]
mod tests {
    use model::GroupId;
    use table::{FileId, FileOffset, Row};
    use tiering::ChunkId;

    use super::*;
    use crate::format::frame::{FrameHeader, FrameKind};
    use crate::log::Geometry;
    use crate::log::tier_job::SegmentIndex;
    use crate::read::raw_frames::row_for_frame;

    #[test]
    fn an_upload_reports_the_rows_of_a_removed_segment_as_corrupt() {
        let dir = tempfile::tempdir().unwrap();
        let files = SegmentFiles::open(LogDir::at(dir.path().to_owned()), false, &[]).unwrap();
        let inbox = Arc::new(Inbox::new(Vec::new()).unwrap());
        let request = TierRequest::new(ShardId(0), IoLimit::default(), TierJob::Probe, &files, inbox);
        let geometry = Geometry { segment_bytes: 8 << 20 };
        let frame =
            FrameHeader { numbers_count: 1, payload_bytes: 100, ..FrameHeader::new(FrameKind::Batch, GroupId(1)) };
        let row = Row { location: FileOffset { file: FileId(1), offset: 8192 }, ..row_for_frame(&frame, &[]) };
        let job = UploadJob {
            group: frame.group,
            segment: SegmentNo(1),
            range: geometry.range(SegmentNo(1)),
            geometry,
            after: None,
            id: ChunkId { term: 1, number: 1 },
            applied_index: 1,
            ids_count: 1,
            index: SegmentIndex::Rows([vec![row]].into()),
            directory: Arc::default(),
            repair: None,
        };
        let (stored, _) = request.build_chunk(&job, ChunkOptions::default()).unwrap();
        assert_eq!(stored, UploadedChunk { chunk: None, next: None, corrupt_row: Some(row) });
    }
}
