//! The interface through which shards submit jobs to the tier. The server executes the requests on its own threads.

use std::fmt::{Debug, Formatter, Result as Formatted};
use std::fs::File;
use std::io;
use std::ops::Range;
use std::os::unix::fs::FileExt;
use std::sync::Arc;
use std::thread::sleep;
use std::time::Duration;

use bytes::Bytes;
use model::ShardId;
use rustix::fs::{Advice, fadvise};
use rustix::io::Errno;
use table::{Block, BlockAt, Table, TableId};
use tiering::{Failure, Packing};

use super::files::{For, LogDir, SegmentFiles, open_log_file};
use super::mailbox::Inbox;
use super::tables::ReadAhead;
use super::throttle::Throttle;
use crate::event::{BucketAccess, Cut, Event, Piece, Stored, TierDone, TierJob};
use crate::log::SegmentNo;
use crate::log::buffer::BufferPool;

/// A handle that accepts tier requests from all shards.
#[derive(Clone)]
pub struct TierDesk(Arc<dyn Fn(TierOrder) + Send + Sync>);

/// A shard's tier job, with the context needed to execute it. Dropping an unfinished request reports a failure to the
/// shard.
#[derive(Debug)]
pub struct TierOrder {
    /// The requesting shard.
    pub shard: ShardId,
    /// The job to execute.
    pub job: TierJob,
    /// Limits the job's disk transfers while append latency suffers.
    pub throttle: Throttle,
    log: LogDir,
    /// True if the log uses `O_DIRECT`.
    is_direct: bool,
    inbox: Arc<Inbox>,
    is_done: bool,
}

impl TierDesk {
    /// Returns a handle that passes requests to `submit`. That function runs on shard threads and must not block.
    #[must_use]
    pub fn new(take: impl Fn(TierOrder) + Send + Sync + 'static) -> Self {
        Self(Arc::new(take))
    }

    pub(super) fn give(&self, order: TierOrder) {
        (self.0)(order);
    }
}

impl Debug for TierDesk {
    fn fmt(&self, f: &mut Formatter<'_>) -> Formatted {
        f.write_str("TierHandle")
    }
}

impl TierOrder {
    pub(super) fn new(
        (shard, throttle): (ShardId, Throttle),
        job: TierJob,
        files: &SegmentFiles,
        inbox: Arc<Inbox>,
    ) -> Self {
        let (log, is_direct) = (files.log().clone(), files.is_direct());
        Self { shard, job, throttle, log, is_direct, inbox, is_done: false }
    }

    /// Builds the chunk object of a [`TierJob::Upload`]. Reads files, so it may block for a long time.
    ///
    /// # Errors
    ///
    /// If a file is unreadable or corrupt.
    pub fn cut(&self, cut: &Cut, packing: Packing) -> Result<(Stored, Vec<u8>), String> {
        let path = self.log.segment(cut.segment);
        let segment = File::open(&path).map_err(|error| self.failed(&error))?;
        let direct = self.is_direct.then(|| open_log_file(&path, true, For::Reads).ok()).flatten();
        let buffers = BufferPool::new(DIRECT_BYTES_MAX, 1);
        let part = |Piece { offset, len, is_read_once }| {
            // Use direct I/O if possible, because the page cache costs more than all other processing of the data.
            if let Some(direct) = direct.as_ref().filter(|_| is_read_once && len <= DIRECT_BYTES_MAX) {
                let mut buffer = buffers.take();
                let read = |part: Range<usize>| {
                    direct.read_exact_at(&mut buffer.as_mut_slice()[part.clone()], offset + part.start as u64)
                };
                if self.throttle.in_parts(len, read).is_ok() {
                    return Ok(Some(Bytes::from_owner(buffer).slice(..len)));
                }
            }
            let mut bytes = vec![0; len];
            for _ in 0..READS {
                match segment.read_exact_at(&mut bytes, offset) {
                    Ok(()) => return Ok(Some(Bytes::from(bytes))),
                    // A device error may be transient, so retry.
                    Err(error) if error.raw_os_error() == Some(Errno::IO.raw_os_error()) => sleep(READ_PAUSE),
                    Err(error) => return Err(self.failed(&error)),
                }
            }
            Ok(None)
        };
        // Other groups reuse the pages that this job reads. Segments are uploaded oldest first, so the segment two
        // before this one is not read again and can leave the page cache.
        if let Ok(done) = File::open(self.log.segment(SegmentNo(cut.segment.0.saturating_sub(2)))) {
            let _ = fadvise(&done, 0, None, Advice::DontNeed);
        }
        cut.perform(packing, self.blocks(), part)
    }

    /// Returns the job for the next chunk. See [`UploadJob::next_job`]. Reads files.
    ///
    /// # Errors
    ///
    /// If a file is unreadable or corrupt.
    pub fn following(&self, cut: &Cut, packing: Packing) -> Result<Option<Cut>, String> {
        cut.following(packing, self.blocks())
    }

    /// Returns a function that reads table blocks.
    fn blocks(&self) -> impl FnMut(&Table, BlockAt) -> Result<Block, String> {
        let mut tables: Vec<(TableId, ReadAhead)> = Vec::new();
        move |table: &Table, at: BlockAt| {
            let open = tables.iter().position(|(id, _)| *id == at.table);
            let open = open.map_or_else(
                || {
                    let file = File::open(self.log.table(at.table))?;
                    tables.push((at.table, ReadAhead::new(file)));
                    Ok(tables.len() - 1)
                },
                Ok,
            );
            open.and_then(|open| tables[open].1.block(table, at)).map_err(|error: io::Error| self.failed(&error))
        }
    }

    fn failed(&self, error: &io::Error) -> String {
        format!("cannot read the log in {}: {error}", self.log.path().display())
    }

    /// Reports the job's result to the shard.
    pub fn done(mut self, done: TierDone) {
        self.tell(done);
    }

    fn tell(&mut self, done: TierDone) {
        self.is_done = true;
        self.inbox.tiered.push(Event::Tier(done));
        self.inbox.doorbell.ring();
    }
}

impl Drop for TierOrder {
    fn drop(&mut self) {
        let what = || "the tier dropped the request before it completed".to_owned();
        let failed = match &self.job {
            _ if self.is_done => return,
            TierJob::Store(cut) => TierDone::Stored(cut.group, Err(what())),
            TierJob::Look(..) => TierDone::Looked(Err(what())),
            TierJob::List(_) => TierDone::Listed(Err(what())),
            TierJob::Catalog(_) => TierDone::Written(Err(what())),
            TierJob::Merge(_) => TierDone::Merged(Err(what())),
            TierJob::WriteThrough(job) => TierDone::WrittenThrough(job.group, job.id, Err(what())),
            TierJob::Read(id, _) => TierDone::Read(*id, Err(Failure::NotNow(what()))),
            TierJob::Probe => TierDone::Probed(BucketAccess::NONE),
            TierJob::Know(..) | TierJob::Delete(..) => return,
        };
        self.tell(failed);
    }
}

/// Size of the direct I/O buffer, which holds the largest batch and the data around it.
const DIRECT_BYTES_MAX: usize = 3 << 20;
/// Number of attempts to read a range that fails with `EIO`. `READ_PAUSE` is the delay between them.
const READS: usize = 3;
const READ_PAUSE: Duration = Duration::from_millis(300);
