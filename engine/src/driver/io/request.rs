//! Log I/O requests, their completions, and the interface of the backends that execute them.

use std::io::{self, IoSlice};
use std::ops::ControlFlow;
use std::os::unix::fs::FileExt;
use std::sync::Arc;

use bytes::Bytes;
use rustix::io::{ReadWriteFlags, pwritev2};

#[cfg(feature = "faults")]
use crate::driver::faults::{self, FaultPoint};
use crate::driver::io::probe::DurabilityOp;
use crate::driver::io::segment_files::{SegmentFile, is_resource_exhausted};
use crate::driver::io::throttle::THROTTLED_PART_BYTES;
use crate::event::{Event, LogReadId, ReadFailure};
use crate::log::buffer::{AlignedBuf, BufferPool};
use crate::log::{BLOCK_BYTES, Lsn, SegmentNo};

/// The result of an operation of the device or the housekeeper.
#[derive(Debug)]
#[expect(
    clippy::large_enum_variant,
    reason = "only a few are queued at a time, and boxing would allocate on every write"
)]
pub(crate) enum Completion {
    /// An event to deliver to the shard.
    Event(Event),
    /// A segment has been prepared. Its open file is included, so that the log writer never opens files.
    SegmentReady(SegmentNo, SegmentFile),
    /// A write or sync failed, so the log can no longer be trusted. The text names the file and the error.
    Fatal(String),
}

/// A request to write an extent durably.
#[derive(Debug)]
pub(crate) struct ExtentWrite {
    pub(crate) lsn: Lsn,
    pub(crate) file: Arc<SegmentFile>,
    pub(crate) offset: u64,
    pub(crate) bytes: Bytes,
}

impl ExtentWrite {
    /// Performs the write on the calling thread.
    pub(crate) fn perform(&self, durability: DurabilityOp) -> Completion {
        let flags = match durability {
            DurabilityOp::WriteThenSync => ReadWriteFlags::empty(),
            DurabilityOp::DsyncWrite => ReadWriteFlags::DSYNC,
        };
        if let Err(error) = self.write(flags) {
            return Completion::Fatal(self.error_message("write", &error));
        }
        if durability == DurabilityOp::WriteThenSync
            && let Err(error) = self.sync()
        {
            return Completion::Fatal(self.error_message("sync", &error));
        }
        Completion::Event(Event::ExtentDurable { lsn: self.lsn })
    }

    /// Writes the bytes. A short write to a preallocated file is a device failure, and is never retried.
    fn write(&self, flags: ReadWriteFlags) -> io::Result<()> {
        loop {
            let written = pwritev2(&self.file.file, &[IoSlice::new(&self.bytes)], self.offset, flags);
            let written = written.map_err(io::Error::from);
            #[cfg(feature = "faults")]
            let written = faults::inject_blocking(FaultPoint::Write, &self.file.path, written);
            match written {
                Ok(written) if written == self.bytes.len() => return Ok(()),
                Ok(written) => return Err(short_transfer_error(written, self.bytes.len())),
                // Nothing was written.
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                Err(error) => return Err(error),
            }
        }
    }

    fn sync(&self) -> io::Result<()> {
        let synced = self.file.file.sync_data();
        #[cfg(feature = "faults")]
        let synced = faults::inject_blocking(FaultPoint::Sync, &self.file.path, synced.map(|()| 0)).map(drop);
        synced
    }

    /// Formats the error message for a failed `operation`.
    pub(crate) fn error_message(&self, operation: &str, error: &io::Error) -> String {
        let location = format!("{} bytes at offset {} of {}", self.bytes.len(), self.offset, self.file.path.display());
        format!("cannot {operation} {location}: {error}")
    }
}

/// A request to read a range of the log.
#[derive(Debug)]
pub(crate) struct LogRead {
    id: LogReadId,
    pub(crate) file: Arc<SegmentFile>,
    offset: u64,
    len: usize,
    /// May be larger than `len`, and contain the data of an earlier read.
    buffer: AlignedBuf,
    /// Invariant: a multiple of the block size, and less than the total while the read is in flight.
    done_bytes: usize,
    is_throttled: bool,
}

impl LogRead {
    /// Creates a read. A large one takes its buffer from `pool`, which saves mapping and zeroing new memory.
    pub(crate) fn new(
        id: LogReadId,
        file: Arc<SegmentFile>,
        offset: u64,
        len: u32,
        pool: Option<&Arc<BufferPool>>,
    ) -> Self {
        let len = usize::try_from(len).expect("32 bits fit");
        assert!(len > 0 && len.is_multiple_of(BLOCK_BYTES), "reads are whole blocks");
        let pool = pool.filter(|_| len >= POOLED_BYTES_MIN);
        let buffer = pool.map_or_else(|| AlignedBuf::zeroed(len), |pool| pool.take_sized(len));
        Self { id, file, offset, len, buffer, done_bytes: 0, is_throttled: false }
    }

    /// Splits the read into small sequential parts, so that a concurrent write waits for at most one part.
    pub(crate) fn in_parts(self) -> Self {
        Self { is_throttled: true, ..self }
    }

    /// Returns whether the read may start while `reads_count` others are in flight. Large reads that were split for the
    /// sake of writes must not fill the device's queue with their parts instead.
    pub(crate) const fn may_join(&self, reads_count: usize) -> bool {
        !self.is_throttled || reads_count * self.part_bytes() < THROTTLED_BYTES_MAX
    }

    const fn part_bytes(&self) -> usize {
        let remaining = self.len - self.done_bytes;
        if self.is_throttled && remaining > THROTTLED_PART_BYTES { THROTTLED_PART_BYTES } else { remaining }
    }

    /// Returns the file offset and the buffer of the next part.
    pub(crate) fn next_part(&mut self) -> (u64, &mut [u8]) {
        let bytes = self.part_bytes();
        (self.offset + self.done_bytes as u64, &mut self.buffer.as_mut_slice()[self.done_bytes..][..bytes])
    }

    /// Records the result of the current part. Returns the read if parts remain, and otherwise its completion.
    pub(crate) fn on_part_done(mut self, bytes_read: io::Result<usize>) -> ControlFlow<Completion, Self> {
        let requested = self.part_bytes();
        let read = bytes_read.and_then(|bytes_read| {
            if bytes_read == requested { Ok(()) } else { Err(short_transfer_error(bytes_read, requested)) }
        });
        self.done_bytes += requested;
        if read.is_ok() && self.done_bytes < self.len {
            return ControlFlow::Continue(self);
        }
        ControlFlow::Break(self.into_completion(read))
    }

    /// Performs the read on the calling thread.
    pub(crate) fn perform(mut self) -> Completion {
        let file = Arc::clone(&self.file);
        loop {
            let (offset, buffer) = self.next_part();
            let bytes_read = file.file.read_exact_at(buffer, offset).map(|()| buffer.len());
            #[cfg(feature = "faults")]
            let bytes_read = faults::inject_blocking(FaultPoint::Read, &file.path, bytes_read);
            match self.on_part_done(bytes_read) {
                ControlFlow::Continue(rest) => self = rest,
                ControlFlow::Break(completion) => return completion,
            }
        }
    }

    /// Converts the finished read into its completion.
    fn into_completion(self, read: io::Result<()>) -> Completion {
        let result = match read {
            Ok(()) => Ok(Bytes::from_owner(self.buffer).slice(..self.len)),
            Err(error) => {
                let location = format!("at offset {} of {}", self.offset, self.file.path.display());
                let reason = format!("cannot read {} bytes {location}: {error}", self.len);
                Err(if is_resource_exhausted(&error) {
                    ReadFailure::Transient(reason)
                } else {
                    ReadFailure::Device(reason)
                })
            }
        };
        Completion::Event(Event::LogRead { id: self.id, result })
    }
}

/// Returns the error for a short read or write.
pub(crate) fn short_transfer_error(transferred: usize, requested: usize) -> io::Error {
    io::Error::other(format!("only {transferred} of {requested} bytes were transferred"))
}

/// An asynchronous I/O backend for the log.
pub(crate) trait Device {
    /// Queues a write. At most [`crate::log::writer::IN_FLIGHT_MAX`] writes may be in flight.
    fn write(&mut self, write: ExtentWrite);
    /// Queues a read. Reads beyond the backend's limit wait in a queue, which the shard's limit on readers bounds.
    fn read(&mut self, read: LogRead);
    /// Starts the queued operations.
    fn submit(&mut self);
    /// Appends the completions since the previous call to `completions`.
    fn reap(&mut self, completions: &mut Vec<Completion>);
    /// Returns whether [`Device::reap`] would return a completion.
    fn has_completions(&mut self) -> bool;
    /// Returns the number of queued operations that have not been reaped.
    fn in_flight(&self) -> usize;
}

const POOLED_BYTES_MIN: usize = 512 << 10;
/// While reads are throttled, about this many bytes are at the device. Small reads keep their full concurrency.
const THROTTLED_BYTES_MAX: usize = 4 * THROTTLED_PART_BYTES;
const _: () = assert!(THROTTLED_PART_BYTES.is_multiple_of(BLOCK_BYTES));
