//! Log I/O on a dedicated io_uring: writes with a linked `fdatasync`, and concurrent reads.
//!
//! glommio's file API supports neither linked requests nor a configurable queue depth. The ring signals the shard's
//! doorbell, so that the executor waits on a single descriptor.
//!
//! Buffers are not registered, because the shard allocates its own extents and they would have to be copied first.
//! Whether registration would pay off has not been measured.
#![allow(unsafe_code)]

use std::collections::VecDeque;
use std::io;
use std::ops::ControlFlow;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd};
use std::sync::Arc;

use crossbeam_channel::{Sender, bounded};
use io_uring::squeue::{Entry, Flags};
use io_uring::types::{Fd, FsyncFlags};
use io_uring::{EnterFlags, IoUring, opcode};

use crate::driver::abort::{ExitOnPanic, exit_on_device_failure};
use crate::driver::doorbell::Doorbell;
#[cfg(feature = "faults")]
use crate::driver::faults::{self, DelayedCompletions, FaultPoint};
use crate::driver::io::probe::DurabilityOp;
use crate::driver::io::request::{Completion, Device, ExtentWrite, LogRead, short_transfer_error};
use crate::driver::io::stall::{IoWatch, WatchedOperation};
use crate::event::Event;
use crate::log::writer::IN_FLIGHT_MAX;

/// An io_uring and its in-flight operations.
///
/// Invariant: a slot owns the buffer and file of every request that the kernel may still access.
pub(crate) struct LogRing {
    /// Only this value accesses the ring's queues. The submitter thread only makes system calls.
    ring: Arc<IoUring>,
    /// The number of queued requests that [`Device::submit`] has not handled yet.
    queued_count: u32,
    /// Receives the number of requests to submit. `None` if the calling thread submits them.
    submitter: Option<Sender<u32>>,
    watch: IoWatch,
    durability: DurabilityOp,
    slots: Vec<Option<RingOperation>>,
    /// The guard of each occupied slot.
    watched: Vec<Option<WatchedOperation>>,
    free: Vec<usize>,
    /// Reads that exceed [`READS_MAX`], or the lower limit for throttled reads. See [`Device::read`].
    waiting: VecDeque<LogRead>,
    reads_count: usize,
    writes_count: usize,
    #[cfg(feature = "faults")]
    delayed: DelayedCompletions,
}

impl std::fmt::Debug for LogRing {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("LogRing").field("writes", &self.writes_count).field("reads", &self.reads_count).finish()
    }
}

/// The operation that occupies a slot.
enum RingOperation {
    Write {
        write: ExtentWrite,
        /// Number of outstanding completions: one for the write, and one for its linked sync.
        parts_left: u8,
        /// The first error.
        failure: Option<String>,
    },
    Read(LogRead),
}

impl LogRing {
    /// Creates a ring that signals `doorbell` on every completion.
    pub(crate) fn new(doorbell: BorrowedFd<'_>, durability: DurabilityOp) -> io::Result<Self> {
        let ring = IoUring::new(ENTRIES)?;
        ring.submitter().register_eventfd(doorbell.as_raw_fd())?;
        Ok(Self {
            ring: Arc::new(ring),
            queued_count: 0,
            submitter: None,
            watch: IoWatch::default(),
            durability,
            slots: (0..SLOTS_COUNT).map(|_| None).collect(),
            watched: (0..SLOTS_COUNT).map(|_| None).collect(),
            free: (0..SLOTS_COUNT).rev().collect(),
            waiting: VecDeque::new(),
            reads_count: 0,
            writes_count: 0,
            #[cfg(feature = "faults")]
            delayed: DelayedCompletions::new(doorbell.try_clone_to_owned()?),
        })
    }

    /// Reports all later operations to `watch`.
    pub(crate) fn set_watch(&mut self, watch: IoWatch) {
        self.watch = watch;
    }

    /// Starts a thread that submits all later requests, so that no method but `drop` can wait for the device. The
    /// thread outlives the requests, which the kernel would otherwise cancel.
    pub(crate) fn start_submitter(&mut self) -> io::Result<()> {
        let (sender, counts) = bounded(ENTRIES as usize);
        let ring = Arc::clone(&self.ring);
        std::thread::Builder::new().name("log-ring".to_owned()).spawn(move || {
            let _guard = ExitOnPanic;
            counts.iter().for_each(|count| submit_requests(&ring, count));
        })?;
        self.submitter = Some(sender);
        Ok(())
    }

    /// Checks that io_uring is available.
    pub(crate) fn probe() -> io::Result<()> {
        let doorbell = Doorbell::new()?;
        Self::new(doorbell.as_fd(), DurabilityOp::WriteThenSync).map(drop)
    }

    fn start_waiting_reads(&mut self) {
        while self.reads_count < READS_MAX && self.waiting.front().is_some_and(|read| read.may_join(self.reads_count)) {
            let read = self.waiting.pop_front().expect("the queue is not empty");
            self.start_read(read);
        }
    }

    fn start_read(&mut self, mut read: LogRead) {
        let slot = self.allocate_slot();
        let file = Fd(read.file.file.as_raw_fd());
        let (offset, memory) = read.next_part();
        let len = u32::try_from(memory.len()).expect("a read's length fits in 32 bits");
        let entry = opcode::Read::new(file, memory.as_mut_ptr(), len)
            .offset(offset)
            .build()
            .user_data(tag(slot, RequestPart::Transfer));
        self.slots[slot] = Some(RingOperation::Read(read));
        self.reads_count += 1;
        self.push(&entry);
    }

    fn allocate_slot(&mut self) -> usize {
        let slot = self.free.pop().expect("the read limit leaves slots for all writes");
        self.watched[slot] = Some(self.watch.begin());
        slot
    }

    fn free_slot(&mut self, slot: usize) -> Option<RingOperation> {
        self.free.push(slot);
        self.watched[slot] = None;
        self.slots[slot].take()
    }

    /// Queues a request whose buffer and file are owned by a slot.
    fn push(&mut self, entry: &Entry) {
        // SAFETY: `self.slots` already owns the file and buffer that `entry` refers to. A slot is emptied only after
        // the kernel has completed all of its requests, and `drop` either waits for them or leaks the slots. Moving the
        // owner into the slot does not move the bytes, which are on the heap. `&mut self` excludes any other
        // handle to the submission queue.
        let pushed = unsafe { self.ring.submission_shared().push(entry) };
        assert!(pushed.is_ok(), "the submission queue holds two requests per slot");
        self.queued_count += 1;
    }

    /// Applies a completion queue entry to its slot. Returns the operation's result if this was its last entry.
    fn on_cqe(&mut self, entry: &io_uring::cqueue::Entry) -> Option<Completion> {
        let (slot, part) = untag(entry.user_data());
        let result = outcome(entry.result());
        #[cfg(feature = "faults")]
        let (point, path) = fault_site(&self.slots, entry);
        #[cfg(feature = "faults")]
        let result = faults::inject_result(point, path, result);
        match self.slots[slot].as_mut().expect("a completion belongs to an in-flight operation") {
            RingOperation::Write { write, parts_left, failure } => {
                let error = match (part, result) {
                    (RequestPart::Transfer, Ok(written)) if written == write.bytes.len() => None,
                    (RequestPart::Transfer, Ok(written)) => Some(short_transfer_error(written, write.bytes.len())),
                    (RequestPart::Sync, Ok(_)) => None,
                    (RequestPart::Transfer | RequestPart::Sync, Err(error)) => Some(error),
                };
                // A failed write cancels the linked sync, so keep only the first error.
                if let (Some(error), None) = (error, &failure) {
                    let operation = if part == RequestPart::Sync { "sync" } else { "write" };
                    *failure = Some(write.error_message(operation, &error));
                }
                *parts_left -= 1;
                if *parts_left > 0 {
                    return None;
                }
            }
            RingOperation::Read(_) => return self.on_read_cqe(slot, result),
        }
        self.writes_count -= 1;
        let Some(RingOperation::Write { write, failure, .. }) = self.free_slot(slot) else {
            unreachable!("the slot holds a write")
        };
        Some(failure.map_or(Completion::Event(Event::ExtentDurable { lsn: write.lsn }), Completion::Fatal))
    }

    fn on_read_cqe(&mut self, slot: usize, result: io::Result<usize>) -> Option<Completion> {
        self.reads_count -= 1;
        let Some(RingOperation::Read(read)) = self.free_slot(slot) else { unreachable!("the slot holds a read") };
        match read.on_part_done(result) {
            ControlFlow::Continue(rest) => {
                self.start_read(rest);
                None
            }
            ControlFlow::Break(completion) => Some(completion),
        }
    }

    /// Returns the next completion queue entry.
    fn next_cqe(&mut self) -> Option<io_uring::cqueue::Entry> {
        #[cfg(feature = "faults")]
        loop {
            let Some(entry) = self.completion_queue().next() else { break };
            let (point, path) = fault_site(&self.slots, &entry);
            self.delayed.push(point, path, entry);
        }
        #[cfg(feature = "faults")]
        return self.delayed.pop_due();
        #[cfg(not(feature = "faults"))]
        self.completion_queue().next()
    }

    fn completion_queue(&mut self) -> io_uring::CompletionQueue<'_> {
        // SAFETY: the handle borrows `self` mutably, which excludes any other handle to the completion queue.
        unsafe { self.ring.completion_shared() }
    }
}

/// Submits exactly `count` queued requests. Submitting more could separate a write from its linked sync.
fn submit_requests(ring: &IoUring, mut count: u32) {
    while count > 0 {
        // SAFETY: the call has no pointer argument, and `LogRing::push` has queued at least `count` valid requests.
        match unsafe { ring.submitter().enter::<()>(count, 0, 0, None) } {
            Ok(submitted) => count -= u32::try_from(submitted).expect("at most `count` requests are submitted"),
            Err(error) if is_transient(&error) => std::thread::yield_now(),
            // The queued requests may or may not run, which is as serious as a failed write.
            Err(error) => exit_on_device_failure(&format!("cannot submit requests to io_uring: {error}")),
        }
    }
}

impl Device for LogRing {
    fn write(&mut self, write: ExtentWrite) {
        assert!(self.writes_count < IN_FLIGHT_MAX, "the shard limits its in-flight writes");
        let slot = self.allocate_slot();
        let file = Fd(write.file.file.as_raw_fd());
        let len = u32::try_from(write.bytes.len()).expect("an extent is smaller than a segment");
        let transfer = opcode::Write::new(file, write.bytes.as_ptr(), len)
            .offset(write.offset)
            .rw_flags(if self.durability == DurabilityOp::DsyncWrite { RWF_DSYNC } else { 0 })
            .build()
            .user_data(tag(slot, RequestPart::Transfer));
        let linked_sync = self.durability == DurabilityOp::WriteThenSync;
        self.slots[slot] =
            Some(RingOperation::Write { write, parts_left: if linked_sync { 2 } else { 1 }, failure: None });
        self.writes_count += 1;
        if linked_sync {
            let sync =
                opcode::Fsync::new(file).flags(FsyncFlags::DATASYNC).build().user_data(tag(slot, RequestPart::Sync));
            self.push(&transfer.flags(Flags::IO_LINK));
            self.push(&sync);
        } else {
            self.push(&transfer);
        }
    }

    fn read(&mut self, read: LogRead) {
        self.waiting.push_back(read);
        self.start_waiting_reads();
    }

    fn submit(&mut self) {
        let count = std::mem::take(&mut self.queued_count);
        if let Some(submitter) = self.submitter.as_ref().filter(|_| count > 0) {
            assert!(submitter.try_send(count).is_ok(), "the channel holds a message for every request");
        } else {
            submit_requests(&self.ring, count);
        }
    }

    fn reap(&mut self, completions: &mut Vec<Completion>) {
        while let Some(entry) = self.next_cqe() {
            completions.extend(self.on_cqe(&entry));
        }
        self.start_waiting_reads();
        self.submit();
    }

    fn has_completions(&mut self) -> bool {
        #[cfg(feature = "faults")]
        if self.delayed.has_due() {
            return true;
        }
        !self.completion_queue().is_empty()
    }

    fn in_flight(&self) -> usize {
        self.reads_count + self.writes_count + self.waiting.len()
    }
}

impl Drop for LogRing {
    /// Waits for all in-flight operations, because the kernel may still access their buffers.
    fn drop(&mut self) {
        self.waiting.clear();
        #[cfg(feature = "faults")]
        while let Some(entry) = self.delayed.release_next() {
            let _ = self.on_cqe(&entry);
        }
        while self.reads_count + self.writes_count > 0 {
            self.submit();
            // SAFETY: the call has no pointer argument and submits nothing.
            let waited = unsafe { self.ring.submitter().enter::<()>(0, 1, EnterFlags::GETEVENTS.bits(), None) };
            if let Err(error) = waited
                && !is_transient(&error)
            {
                tracing::warn!(%error, "cannot wait for io_uring completions; leaking the buffers of in-flight I/O");
                std::mem::forget(std::mem::take(&mut self.slots));
                return;
            }
            while let Some(entry) = self.next_cqe() {
                let _ = self.on_cqe(&entry);
            }
        }
    }
}

/// Identifies one of the two requests of a slot.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum RequestPart {
    Transfer,
    Sync,
}

const fn tag(slot: usize, part: RequestPart) -> u64 {
    (slot as u64) << 1 | matches!(part, RequestPart::Sync) as u64
}

fn untag(tag: u64) -> (usize, RequestPart) {
    let slot = usize::try_from(tag >> 1).expect("the tag holds a slot index");
    (slot, if tag & 1 == 1 { RequestPart::Sync } else { RequestPart::Transfer })
}

/// Returns the fault point and the file of a completion.
#[cfg(feature = "faults")]
fn fault_site<'a>(
    slots: &'a [Option<RingOperation>],
    entry: &io_uring::cqueue::Entry,
) -> (FaultPoint, &'a std::path::Path) {
    let (slot, part) = untag(entry.user_data());
    match (slots[slot].as_ref().expect("a completion belongs to an in-flight operation"), part) {
        (RingOperation::Read(read), _) => (FaultPoint::Read, read.file.path.as_path()),
        (RingOperation::Write { write, .. }, RequestPart::Transfer) => (FaultPoint::Write, write.file.path.as_path()),
        (RingOperation::Write { write, .. }, RequestPart::Sync) => (FaultPoint::Sync, write.file.path.as_path()),
    }
}

/// Converts a completion's result, which is a byte count or a negated errno.
fn outcome(result: i32) -> io::Result<usize> {
    usize::try_from(result).map_err(|_| io::Error::from_raw_os_error(-result))
}

/// Returns whether an error is transient: the call was interrupted, or the kernel is short of memory or has a
/// completion backlog.
fn is_transient(error: &io::Error) -> bool {
    use rustix::io::Errno;
    [Errno::INTR, Errno::AGAIN, Errno::BUSY].iter().any(|errno| error.raw_os_error() == Some(errno.raw_os_error()))
}

/// Maximum number of in-flight reads. Further reads are queued.
const READS_MAX: usize = 32;
const SLOTS_COUNT: usize = IN_FLIGHT_MAX + READS_MAX;
/// Two requests per slot, twice: the kernel frees the entries of a submission only at its end, and with a submitter
/// thread their slots can be reused before that. The completion queue is twice as large and cannot overflow.
const ENTRIES: u32 = 256;
const _: () = assert!(4 * SLOTS_COUNT <= ENTRIES as usize, "all slots fit the queue at once");
/// From `linux/fs.h`.
const RWF_DSYNC: i32 = 2;

#[cfg(test)]
mod tests {
    use std::os::fd::AsFd;
    use std::os::unix::fs::FileExt;
    use std::path::Path;

    use bytes::Bytes;
    use model::ShardId;

    use super::*;
    use crate::driver::doorbell::Doorbell;
    use crate::driver::io::segment_files::{LogDir, SegmentFile, SegmentFiles};
    use crate::event::{LogReadId, ReadFailure};
    use crate::log::buffer::AlignedBuf;
    use crate::log::{Lsn, SegmentNo};

    const SEGMENT_BYTES: u64 = 1 << 20;

    fn segment(dir: &Path) -> Arc<SegmentFile> {
        let log = LogDir::new(dir, ShardId(0));
        std::fs::create_dir_all(log.path()).unwrap();
        std::fs::write(log.segment(SegmentNo(1)), vec![0; 1 << 20]).unwrap();
        SegmentFiles::open(log, true, &[SegmentNo(1)]).unwrap().for_write(SegmentNo(1))
    }

    fn extent(fill: u8, blocks: usize) -> Bytes {
        let mut memory = AlignedBuf::zeroed(blocks * 4096);
        memory.as_mut_slice().fill(fill);
        Bytes::from_owner(memory)
    }

    /// Waits for `count` completions, using only the doorbell.
    fn wait(ring: &mut LogRing, doorbell: &Doorbell, count: usize) -> Vec<Completion> {
        let mut completions = Vec::new();
        ring.submit();
        while completions.len() < count {
            let mut fds = [rustix::event::PollFd::new(doorbell, rustix::event::PollFlags::IN)];
            let timeout = rustix::event::Timespec { tv_sec: 30, tv_nsec: 0 };
            assert_eq!(rustix::event::poll(&mut fds, Some(&timeout)).unwrap(), 1, "the ring signals the doorbell");
            doorbell.clear();
            ring.reap(&mut completions);
        }
        completions
    }

    fn log_read(id: u64, file: &Arc<SegmentFile>, offset: u64, len: u32) -> LogRead {
        LogRead::new(LogReadId(id), Arc::clone(file), offset, len, None)
    }

    #[test]
    fn extents_written_together_are_read_back_with_either_durability() {
        let durabilities = [DurabilityOp::WriteThenSync, DurabilityOp::DsyncWrite];
        for (durability, has_submitter) in durabilities.into_iter().flat_map(|it| [(it, false), (it, true)]) {
            let dir = tempfile::tempdir().unwrap();
            let file = segment(dir.path());
            let doorbell = Doorbell::new().unwrap();
            let mut ring = LogRing::new(doorbell.as_fd(), durability).unwrap();
            if has_submitter {
                ring.start_submitter().unwrap();
            }
            for n in 0..8u8 {
                let offset = u64::from(n) * 8192;
                ring.write(ExtentWrite { lsn: Lsn(offset), file: Arc::clone(&file), offset, bytes: extent(n, 2) });
            }
            let mut durable: Vec<Lsn> = wait(&mut ring, &doorbell, 8)
                .into_iter()
                .map(|completion| match completion {
                    Completion::Event(Event::ExtentDurable { lsn }) => lsn,
                    Completion::Event(_) | Completion::SegmentReady(..) | Completion::Fatal(_) => {
                        panic!("{completion:?}")
                    }
                })
                .collect();
            durable.sort();
            assert_eq!(durable, (0..8).map(|n| Lsn(n * 8192)).collect::<Vec<_>>());
            // More reads than can be in flight at once.
            for n in 0..100 {
                ring.read(log_read(n, &file, n % 8 * 8192, 8192));
            }
            for completion in wait(&mut ring, &doorbell, 100) {
                let Completion::Event(Event::LogRead { id, result }) = completion else { panic!("{completion:?}") };
                assert_eq!(result.unwrap(), extent(u8::try_from(id.0 % 8).unwrap(), 2));
            }
            assert_eq!(ring.in_flight(), 0);
        }
    }

    #[test]
    fn a_split_read_completes_once_with_all_data_or_an_error() {
        let dir = tempfile::tempdir().unwrap();
        let file = segment(dir.path());
        let stored: Vec<u8> = (0..SEGMENT_BYTES).map(|at| (at % 251) as u8).collect();
        std::fs::write(&file.path, &stored).unwrap();
        let doorbell = Doorbell::new().unwrap();
        let mut ring = LogRing::new(doorbell.as_fd(), DurabilityOp::WriteThenSync).unwrap();
        for (offset, expected) in [(8192, Some(&stored[8192..][..600 << 10])), (500 << 10, None)] {
            let read = || log_read(1, &file, offset, 600 << 10).in_parts();
            assert!(read().next_part().1.len() < 300 << 10, "the read has three parts");
            ring.read(read());
            for completion in wait(&mut ring, &doorbell, 1).into_iter().chain([read().perform()]) {
                let Completion::Event(Event::LogRead { result, .. }) = completion else { panic!("{completion:?}") };
                assert!(result.ok().as_deref() == expected, "at offset {offset}");
            }
            assert_eq!(ring.in_flight(), 0);
        }
    }

    #[test]
    fn throttled_reads_run_four_at_a_time_unless_they_are_small() {
        let dir = tempfile::tempdir().unwrap();
        let file = segment(dir.path());
        let doorbell = Doorbell::new().unwrap();
        let mut ring = LogRing::new(doorbell.as_fd(), DurabilityOp::WriteThenSync).unwrap();
        for (len, concurrency) in [(600 << 10, 4), (8192, READS_MAX)] {
            (0..40).for_each(|n| ring.read(log_read(n, &file, 0, len).in_parts()));
            assert_eq!(ring.reads_count, concurrency);
            assert_eq!(wait(&mut ring, &doorbell, 40).len(), 40);
        }
    }

    #[test]
    fn a_failed_write_is_fatal_once_and_names_file_and_error() {
        let dir = tempfile::tempdir().unwrap();
        let path = segment(dir.path()).path.clone();
        let file = Arc::new(SegmentFile { file: std::fs::File::open(&path).unwrap(), path });
        let doorbell = Doorbell::new().unwrap();
        let mut ring = LogRing::new(doorbell.as_fd(), DurabilityOp::WriteThenSync).unwrap();
        ring.write(ExtentWrite { lsn: Lsn(0), file, offset: 0, bytes: extent(1, 1) });
        let completions = wait(&mut ring, &doorbell, 1);
        let [Completion::Fatal(reason)] = completions.as_slice() else { panic!("{completions:?}") };
        assert!(reason.contains("0000000000000001.seg") && reason.contains("Bad file descriptor"), "{reason}");
    }

    #[test]
    fn a_read_past_the_end_fails_and_the_ring_stays_usable() {
        let dir = tempfile::tempdir().unwrap();
        let file = segment(dir.path());
        let doorbell = Doorbell::new().unwrap();
        let mut ring = LogRing::new(doorbell.as_fd(), DurabilityOp::WriteThenSync).unwrap();
        ring.read(log_read(1, &file, SEGMENT_BYTES - 4096, 8192));
        let completions = wait(&mut ring, &doorbell, 1);
        let [Completion::Event(Event::LogRead { result: Err(ReadFailure::Device(reason)), .. })] =
            completions.as_slice()
        else {
            panic!("{completions:?}")
        };
        assert!(reason.contains("only 4096 of 8192 bytes"), "{reason}");
        ring.write(ExtentWrite { lsn: Lsn(0), file, offset: 0, bytes: extent(1, 1) });
        assert!(matches!(wait(&mut ring, &doorbell, 1)[..], [Completion::Event(Event::ExtentDurable { lsn: Lsn(0) })]));
    }

    #[test]
    fn a_request_that_never_completes_is_reported_as_stalled() {
        let (reader, mut writer) = io::pipe().unwrap();
        let file = Arc::new(SegmentFile { file: std::os::fd::OwnedFd::from(reader).into(), path: "pipe".into() });
        let (doorbell, watch) = (Doorbell::new().unwrap(), IoWatch::default());
        let has_stalled = || (0..100).any(|_| watch.end_period());
        let mut ring = LogRing::new(doorbell.as_fd(), DurabilityOp::WriteThenSync).unwrap();
        ring.set_watch(watch.clone());
        ring.start_submitter().unwrap();
        ring.read(log_read(1, &file, 0, 4096));
        ring.submit();
        let had_stalled = has_stalled();
        io::Write::write_all(&mut writer, &[1; 4096]).unwrap();
        wait(&mut ring, &doorbell, 1);
        assert!(had_stalled && !has_stalled());
    }

    #[test]
    fn dropping_the_ring_waits_for_in_flight_io() {
        let dir = tempfile::tempdir().unwrap();
        let file = segment(dir.path());
        let doorbell = Doorbell::new().unwrap();
        let mut ring = LogRing::new(doorbell.as_fd(), DurabilityOp::WriteThenSync).unwrap();
        ring.write(ExtentWrite { lsn: Lsn(0), file: Arc::clone(&file), offset: 0, bytes: extent(9, 1) });
        ring.submit();
        drop(ring);
        let mut first = AlignedBuf::zeroed(4096);
        file.file.read_exact_at(first.as_mut_slice(), 0).unwrap();
        assert_eq!(first.as_slice(), extent(9, 1));
    }
}
