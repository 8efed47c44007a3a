//! The housekeeper: a background thread per shard that preallocates segments and writes checkpoints.
//!
//! Guarantee: a file gets its final name only once it is fully durable, so a crash leaves only complete files and
//! `*.tmp` files.
//!
//! Zero-filling a segment at full speed would add milliseconds to every concurrent append. Zeros are therefore written
//! in small pieces with pauses, unless nothing has been appended since startup, and not at all while the append rate is
//! high.
//!
//! When the log writer approaches the segment, the remainder is only allocated. At such a rate extents are large, so
//! the cost of file system journaling is small compared with losing half of the device's bandwidth.
//!
//! Checkpoint parts are written between the pieces, so a checkpoint never waits for a segment.

use std::fs::{self, File};
use std::io::{self, Write};
use std::os::fd::AsFd;
use std::os::unix::fs::FileExt;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use bytes::Bytes;
use crossbeam_channel::{Receiver, Sender, bounded};
use rustix::fs::FallocateFlags;

#[cfg(feature = "faults")]
use super::faults::{self, Point};
use super::files::{For, LogDir, SegmentFile, is_out_of_space, is_shortage, make_file, open_log_file, remove_if_there};
use super::guard::StopOnPanic;
use super::mailbox::Inbox;
use super::tables::TableMaker;
use super::transfer::Completion;
use crate::event::{CheckpointPart, Event, PrepareFailure, TableJob};
use crate::log::buffer::AlignedBuf;
use crate::log::{Lsn, SegmentNo};
use crate::shard::CheckpointCopy;

/// A job for the housekeeper thread.
#[derive(Debug)]
pub(super) enum Job {
    /// See [`crate::event::Effect::PrepareSegment`].
    Prepare {
        /// The new segment.
        segment: SegmentNo,
        /// A free segment whose file is reused.
        recycled: Option<SegmentNo>,
        /// The first bytes of the file.
        header: Bytes,
    },
    /// See [`crate::event::Effect::Checkpoint`].
    Checkpoint(CheckpointPart),
}

/// A handle to the housekeeper thread. Dropping it stops the thread after the current job.
#[derive(Debug)]
pub(super) struct Housekeeper {
    jobs: Option<Sender<Job>>,
    written_end: Arc<AtomicU64>,
    inbox: Arc<Inbox>,
    thread: Option<JoinHandle<()>>,
    tables: TableMaker,
}

impl Housekeeper {
    /// Starts the thread, which sends its results to `inbox`.
    pub(super) fn start(log: LogDir, segment_bytes: u64, direct: bool, inbox: Arc<Inbox>) -> io::Result<Self> {
        let tables = TableMaker::start(log.clone(), direct, Arc::clone(&inbox))?;
        let (jobs, todo) = bounded(JOBS_MAX);
        let written_end = Arc::new(AtomicU64::new(0));
        let rooms = Rooms {
            names: File::open(log.path())?,
            log,
            segment_bytes,
            direct,
            inbox: Arc::clone(&inbox),
            written_end: Arc::clone(&written_end),
            todo,
            checkpoint: None,
        };
        let thread = thread::Builder::new().name("housekeeper".to_owned()).spawn(move || {
            let _guard = StopOnPanic;
            work(rooms);
        })?;
        Ok(Self { jobs: Some(jobs), written_end, inbox, thread: Some(thread), tables })
    }

    /// Reports the end of the written log, from which the housekeeper infers how soon the next segment is needed.
    pub(super) fn note_written(&self, end: Lsn) {
        self.written_end.store(end.0, Ordering::Relaxed);
    }

    /// Submits a job to the table builder.
    pub(super) fn give_tables(&self, job: TableJob) {
        self.tables.give(job);
    }

    /// Submits a job to the housekeeper thread.
    pub(super) fn give(&self, job: Job) {
        let jobs = self.jobs.as_ref().expect("the thread runs until the handle is dropped");
        assert!(jobs.try_send(job).is_ok(), "a shard requests only a few segments and one checkpoint part at a time");
    }
}

impl Drop for Housekeeper {
    fn drop(&mut self) {
        self.jobs = None;
        // The shard is stopping. A partly prepared segment is prepared again after the next start.
        self.inbox.stop.store(true, Ordering::Release);
        // A panic in the thread has already exited the process.
        let _ = self.thread.take().map(JoinHandle::join);
        self.tables.end();
    }
}

/// The speed at which a segment is zero-filled.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Pace {
    /// There are no appends, so write at full speed.
    Unhindered,
    /// Appends use the device, so write small pieces with pauses.
    Polite,
    /// The log writer needs the segment soon, so stop zero-filling.
    NoTime,
}

/// The state of the housekeeper thread.
struct Rooms {
    log: LogDir,
    /// The log directory, for syncing its entries. It stays open so that running out of file descriptors cannot fail a
    /// sync.
    names: File,
    segment_bytes: u64,
    direct: bool,
    inbox: Arc<Inbox>,
    /// End of the newest extent submitted since startup, or 0 if there is none.
    written_end: Arc<AtomicU64>,
    todo: Receiver<Job>,
    /// The checkpoint that is being written.
    checkpoint: Option<Copies>,
}

fn work(mut rooms: Rooms) {
    while let Ok(job) = rooms.todo.recv() {
        match job {
            Job::Prepare { segment, recycled, header } => rooms.take_prepare(segment, recycled, &header),
            Job::Checkpoint(part) => rooms.take_checkpoint(part),
        }
    }
}

impl Rooms {
    fn take_prepare(&mut self, segment: SegmentNo, recycled: Option<SegmentNo>, header: &[u8]) {
        let path = self.log.segment(segment);
        let completion = match self.prepare(segment, recycled, header) {
            Ok(file) => Completion::Ready(segment, SegmentFile { file, path }),
            Err(error) => {
                let why = if is_shortage(&error) {
                    PrepareFailure::NotNow
                } else if is_out_of_space(&error) {
                    PrepareFailure::NoSpace
                } else {
                    PrepareFailure::Broken
                };
                self.tidy_up(segment, recycled, why);
                let reason = format!("cannot prepare segment {}: {error}", path.display());
                Completion::Event(Event::SegmentFailed { segment, why, reason })
            }
        };
        self.inbox.complete(completion);
    }

    /// Cleans up after a failed preparation. Keeps a recycled file that a retry may be able to use. Removes any other
    /// file, because its space is worth more than the work in it.
    fn tidy_up(&self, segment: SegmentNo, recycled: Option<SegmentNo>, why: PrepareFailure) {
        if let (Some(recycled), PrepareFailure::Broken) = (recycled, why) {
            let _ = fs::remove_file(self.log.segment(recycled));
        }
        if recycled.is_none() || why == PrepareFailure::Broken {
            let _ = fs::remove_file(self.log.segment_tmp(segment));
        }
    }

    fn take_checkpoint(&mut self, part: CheckpointPart) {
        let event = match self.write_checkpoint(part) {
            Ok(()) => Event::CheckpointWritten,
            Err(error) => {
                self.checkpoint = None;
                let path = self.log.checkpoint_tmp(CheckpointCopy::First);
                Event::CheckpointFailed {
                    is_shortage: is_shortage(&error),
                    reason: format!("cannot write checkpoint {}: {error}", path.display()),
                }
            }
        };
        self.inbox.complete(Completion::Event(event));
    }

    /// Pauses segment preparation, and writes the checkpoint parts that arrive meanwhile. They must not wait for the
    /// whole segment, which under load is prepared as slowly as the log is written, because a checkpoint has many
    /// parts.
    fn pause(&mut self, time: Duration) {
        let until = Instant::now() + time;
        while let Ok(job) = self.todo.recv_deadline(until) {
            match job {
                Job::Checkpoint(part) => self.take_checkpoint(part),
                Job::Prepare { .. } => unreachable!("a shard requests one segment at a time"),
            }
        }
    }

    fn prepare(&mut self, segment: SegmentNo, recycled: Option<SegmentNo>, header: &[u8]) -> io::Result<File> {
        assert!(header.len() as u64 <= self.segment_bytes, "the header is part of the segment");
        #[cfg(feature = "faults")]
        faults::check(Point::Create)?;
        let file = match recycled {
            Some(recycled) => self.take_recycled(segment, recycled)?,
            None => open_log_file(&self.log.segment_tmp(segment), self.direct, For::Making)?,
        };
        #[cfg(feature = "faults")]
        faults::check(Point::Prepare)?;
        if recycled.is_none() {
            self.write_zeros(&file, segment)?;
        }
        let mut aligned = AlignedBuf::zeroed(header.len());
        aligned.as_mut_slice().copy_from_slice(header);
        file.write_all_at(aligned.as_slice(), 0)?;
        file.sync_all()?;
        fs::rename(self.log.segment_tmp(segment), self.log.segment(segment))?;
        self.names.sync_all()?;
        if segment == FIRST {
            self.log.note_begun()?;
        }
        Ok(file)
    }

    /// Opens the file of a free segment and renames it to the new segment's temporary name. Opening comes first, so
    /// that a failure to open changes nothing.
    fn take_recycled(&self, segment: SegmentNo, recycled: SegmentNo) -> io::Result<File> {
        let (old, tmp) = (self.log.segment(recycled), self.log.segment_tmp(segment));
        let file = match open_log_file(&old, self.direct, For::Writes) {
            Ok(file) => {
                fs::rename(&old, &tmp)?;
                file
            }
            // An earlier attempt has already renamed the file.
            Err(error) if error.kind() == io::ErrorKind::NotFound => open_log_file(&tmp, self.direct, For::Writes)?,
            Err(error) => return Err(error),
        };
        // The rename must be durable before the new header is, or a crash could leave the new header under the old
        // name.
        self.names.sync_all()?;
        Ok(file)
    }

    /// Zero-fills the file as far as time allows, so that later writes do not change file system metadata.
    fn write_zeros(&mut self, file: &File, segment: SegmentNo) -> io::Result<()> {
        let by_device = FallocateFlags::from_bits_retain(FALLOC_FL_WRITE_ZEROES);
        if rustix::fs::fallocate(file.as_fd(), by_device, 0, self.segment_bytes).is_ok() {
            return Ok(());
        }
        // Allocate all space first. This keeps the file contiguous and detects a full disk before any work is done.
        rustix::fs::fallocate(file.as_fd(), FallocateFlags::empty(), 0, self.segment_bytes)?;
        let zeros = AlignedBuf::zeroed(ZEROS_BYTES);
        let mut offset = 0;
        let mut seen = (Instant::now(), self.written_end.load(Ordering::Relaxed));
        while offset < self.segment_bytes {
            if self.inbox.stop.load(Ordering::Acquire) {
                return Err(io::Error::other("the node is shutting down"));
            }
            let pace = self.pace(segment);
            let bytes_max = match pace {
                Pace::Unhindered => ZEROS_BYTES,
                Pace::Polite => ZEROS_PACED_BYTES,
                Pace::NoTime => return Ok(()),
            };
            let bytes = usize::try_from(self.segment_bytes - offset).unwrap_or(usize::MAX).min(bytes_max);
            let start = Instant::now();
            file.write_all_at(&zeros.as_slice()[..bytes], offset)?;
            offset += bytes as u64;
            if pace == Pace::Polite {
                self.leave_device(segment, (start.elapsed() * PAUSE_FACTOR).min(PAUSE_MAX));
                self.wait_for_calm(segment, &mut seen);
            } else {
                self.pause(Duration::ZERO);
            }
        }
        Ok(())
    }

    /// Pauses for `time`, or until the log writer approaches the segment. A single device stall must not make the
    /// writer wait.
    fn leave_device(&mut self, segment: SegmentNo, time: Duration) {
        let start = Instant::now();
        while let Some(left) = time.checked_sub(start.elapsed())
            && self.pace(segment) == Pace::Polite
            && !self.inbox.stop.load(Ordering::Acquire)
        {
            self.pause(left.min(LOOK));
        }
    }

    /// Blocks while the append rate is high and the log writer is not near the segment. `last_sample` holds the time
    /// and log position of the previous measurement.
    fn wait_for_calm(&mut self, segment: SegmentNo, seen: &mut (Instant, u64)) {
        while seen.0.elapsed() >= LOOK && self.pace(segment) == Pace::Polite && !self.inbox.stop.load(Ordering::Acquire)
        {
            let before = std::mem::replace(seen, (Instant::now(), self.written_end.load(Ordering::Relaxed)));
            let (appended, ms) = (seen.1.saturating_sub(before.1), seen.0.duration_since(before.0).as_millis());
            if u128::from(appended) < CALM_BYTES_PER_MS * ms {
                return;
            }
            self.pause(LOOK);
        }
    }

    /// Returns the current zero-fill mode. Zero-filling stops once the log writer is within a quarter of a segment of
    /// `segment`.
    fn pace(&self, segment: SegmentNo) -> Pace {
        let written_end = self.written_end.load(Ordering::Relaxed);
        if written_end == 0 {
            Pace::Unhindered
        } else if written_end + self.segment_bytes / 4 >= segment.0 * self.segment_bytes {
            Pace::NoTime
        } else {
            Pace::Polite
        }
    }

    fn write_checkpoint(&mut self, part: CheckpointPart) -> io::Result<()> {
        let not_begun = || io::Error::other("an earlier part of the checkpoint failed");
        #[cfg(feature = "faults")]
        faults::check(if matches!(part, CheckpointPart::Commit) { Point::Rename } else { Point::Checkpoint })?;
        match part {
            CheckpointPart::Begin => {
                self.checkpoint = Some(Copies::begin(&self.log)?);
                Ok(())
            }
            CheckpointPart::Bytes(bytes) => self.checkpoint.as_mut().ok_or_else(not_begun)?.write(&self.log, &bytes),
            CheckpointPart::Commit => {
                self.checkpoint.take().ok_or_else(not_begun)?.commit(&self.log)?;
                self.names.sync_all()
            }
        }
    }
}

/// The two temporary files of a checkpoint that is being written. If there is no space for the second copy, one copy is
/// written, because even that frees segments.
#[derive(Debug)]
struct Copies {
    first: File,
    second: Option<File>,
    /// Bytes written to each file since the last sync.
    unsynced: usize,
}

impl Copies {
    fn begin(log: &LogDir) -> io::Result<Self> {
        let first = make_file(&log.checkpoint_tmp(CheckpointCopy::First))?;
        let second = Self::if_space(log, make_file(&log.checkpoint_tmp(CheckpointCopy::Second)))?;
        Ok(Self { first, second, unsynced: 0 })
    }

    fn write(&mut self, log: &LogDir, bytes: &[u8]) -> io::Result<()> {
        self.first.write_all(bytes)?;
        self.unsynced += bytes.len();
        let syncs = self.unsynced >= UNSYNCED_BYTES_MAX;
        if syncs {
            self.unsynced = 0;
            self.first.sync_data()?;
        }
        let Some(mut second) = self.second.take() else { return Ok(()) };
        let written = second.write_all(bytes).and_then(|()| if syncs { second.sync_data() } else { Ok(()) });
        self.second = Self::if_space(log, written.map(|()| second))?;
        Ok(())
    }

    /// Returns the second copy, or removes it and returns `None` if the disk is full.
    fn if_space(log: &LogDir, second: io::Result<File>) -> io::Result<Option<File>> {
        match second {
            Ok(file) => Ok(Some(file)),
            Err(error) if is_out_of_space(&error) => {
                remove_if_there(&log.checkpoint_tmp(CheckpointCopy::Second))?;
                Ok(None)
            }
            Err(error) => Err(error),
        }
    }

    /// Renames both copies into place. A crash between the renames leaves two complete checkpoints of different ages,
    /// and the segments that both need still exist. An older copy must not remain after this call.
    fn commit(self, log: &LogDir) -> io::Result<()> {
        self.first.sync_all()?;
        let second = self.second.map_or(Ok(None), |file| Self::if_space(log, file.sync_all().map(|()| file)))?;
        fs::rename(log.checkpoint_tmp(CheckpointCopy::First), log.checkpoint(CheckpointCopy::First))?;
        match second {
            Some(_) => fs::rename(log.checkpoint_tmp(CheckpointCopy::Second), log.checkpoint(CheckpointCopy::Second)),
            None => remove_if_there(&log.checkpoint(CheckpointCopy::Second)),
        }
    }
}

/// Sync interval of a checkpoint in bytes. With a single sync at the end, appends would queue behind the whole
/// checkpoint, which is a gigabyte for ten million streams.
const UNSYNCED_BYTES_MAX: usize = 1 << 20;
/// The first segment of a log. Nothing is acknowledged before it exists.
const FIRST: SegmentNo = SegmentNo(1);
/// Offloads zero-filling to the device (Linux 6.17 and later). If the kernel or device rejects it, the housekeeper
/// writes the zeros.
const FALLOC_FL_WRITE_ZEROES: u32 = 0x80;
/// Size of one write at full speed.
const ZEROS_BYTES: usize = 1 << 20;
/// Size of one throttled write. An append may queue behind this many bytes.
const ZEROS_PACED_BYTES: usize = 128 << 10;
/// Length of the pause after a write, as a multiple of the write's duration. Appends find the device idle 15 times out
/// of 16.
const PAUSE_FACTOR: u32 = 15;
/// Without this bound, one disk stall of two seconds would delay the next segment and the tier flush by half a minute.
const PAUSE_MAX: Duration = Duration::from_millis(250);
/// Interval at which the log writer's position is sampled.
const LOOK: Duration = Duration::from_millis(50);
/// The append rate below which zero-filling proceeds: 32 MiB/s.
const CALM_BYTES_PER_MS: u128 = 32 << 10;
/// Capacity of the job queue, for segment requests and one checkpoint part. Exceeding it is a bug in the shard.
const JOBS_MAX: usize = 1024;

#[cfg(test)]
mod tests {
    use model::ShardId;

    use super::*;

    struct Room {
        _dir: tempfile::TempDir,
        log: LogDir,
        inbox: Arc<Inbox>,
        housekeeper: Housekeeper,
    }

    fn room(segment_bytes: u64) -> Room {
        let dir = tempfile::tempdir().unwrap();
        let log = LogDir::new(dir.path(), ShardId(0));
        fs::create_dir_all(log.path()).unwrap();
        let inbox = Arc::new(Inbox::new(Vec::new()).unwrap());
        let housekeeper = Housekeeper::start(log.clone(), segment_bytes, true, Arc::clone(&inbox)).unwrap();
        Room { _dir: dir, log, inbox, housekeeper }
    }

    impl Room {
        /// Runs a job and returns its result. [`Completion::Ready`] is mapped to [`Event::SegmentReady`].
        fn outcome(&self, job: Job) -> Event {
            self.housekeeper.give(job);
            let start = Instant::now();
            loop {
                match self.inbox.completions.pop() {
                    Some(Completion::Event(event)) => return event,
                    Some(Completion::Ready(segment, SegmentFile { file, path })) => {
                        assert_eq!(file.metadata().unwrap().len(), fs::metadata(path).unwrap().len());
                        return Event::SegmentReady { segment };
                    }
                    Some(Completion::Fatal(reason)) => panic!("{reason}"),
                    None => assert!(start.elapsed() < Duration::from_secs(30), "the job timed out"),
                }
                thread::sleep(Duration::from_millis(1));
            }
        }
    }

    fn rooms(room: &Room) -> Rooms {
        Rooms {
            log: room.log.clone(),
            names: File::open(room.log.path()).unwrap(),
            segment_bytes: 100,
            direct: true,
            inbox: Arc::clone(&room.inbox),
            written_end: Arc::default(),
            todo: bounded(1).1,
            checkpoint: None,
        }
    }

    fn prepare(segment: u64, recycled: Option<u64>, fill: u8) -> Job {
        let header = Bytes::from(vec![fill; 4096]);
        Job::Prepare { segment: SegmentNo(segment), recycled: recycled.map(SegmentNo), header }
    }

    #[test]
    fn a_new_segment_is_zeros_behind_its_header() {
        let room = room(3 << 20);
        let event = room.outcome(prepare(1, None, 7));
        assert!(matches!(event, Event::SegmentReady { segment: SegmentNo(1) }), "{event:?}");
        let bytes = fs::read(room.log.segment(SegmentNo(1))).unwrap();
        assert_eq!(bytes.len(), 3 << 20);
        assert!(bytes[..4096].iter().all(|b| *b == 7) && bytes[4096..].iter().all(|b| *b == 0));
    }

    #[test]
    fn a_recycled_segment_keeps_its_bytes_under_the_new_header() {
        let room = room(1 << 20);
        room.outcome(prepare(1, None, 7));
        let event = room.outcome(prepare(9, Some(1), 8));
        assert!(matches!(event, Event::SegmentReady { segment: SegmentNo(9) }), "{event:?}");
        assert!(!room.log.segment(SegmentNo(1)).exists());
        assert_eq!(fs::read(room.log.segment(SegmentNo(9))).unwrap()[..4096], [8; 4096]);
    }

    #[test]
    fn a_segment_that_cannot_be_made_is_reported_with_its_name() {
        let room = room(1 << 20);
        let event = room.outcome(prepare(9, Some(1), 8));
        let Event::SegmentFailed { reason, .. } = event else { panic!("{event:?}") };
        assert!(reason.contains("0000000000000009.seg"), "{reason}");
    }

    #[test]
    fn a_recycled_segment_whose_preparation_came_half_way_is_taken_up_again() {
        let room = room(1 << 20);
        room.outcome(prepare(1, None, 7));
        fs::rename(room.log.segment(SegmentNo(1)), room.log.segment_tmp(SegmentNo(9))).unwrap();
        let event = room.outcome(prepare(9, Some(1), 8));
        assert!(matches!(event, Event::SegmentReady { segment: SegmentNo(9) }), "{event:?}");
        assert_eq!(fs::read(room.log.segment(SegmentNo(9))).unwrap()[..4096], [8; 4096]);
    }

    #[test]
    fn a_failure_leaves_a_recycled_file_unless_that_is_what_is_broken() {
        for (why, is_left) in
            [(PrepareFailure::NotNow, true), (PrepareFailure::NoSpace, true), (PrepareFailure::Broken, false)]
        {
            let room = room(1 << 20);
            let rooms = rooms(&room);
            for half_way in [room.log.segment(SegmentNo(1)), room.log.segment_tmp(SegmentNo(9))] {
                fs::write(&half_way, b"a recycled file").unwrap();
                rooms.tidy_up(SegmentNo(9), Some(SegmentNo(1)), why);
                assert_eq!(half_way.exists(), is_left, "{why:?}");
                let _ = fs::remove_file(half_way);
            }
            fs::write(room.log.segment_tmp(SegmentNo(9)), b"a new file").unwrap();
            rooms.tidy_up(SegmentNo(9), None, why);
            assert!(!room.log.segment_tmp(SegmentNo(9)).exists(), "the space of a new file is released");
        }
    }

    #[test]
    fn a_checkpoint_replaces_the_one_before_only_when_committed() {
        let room = room(1 << 20);
        let part = |part| room.outcome(Job::Checkpoint(part));
        for text in ["first", "second"] {
            assert!(matches!(part(CheckpointPart::Begin), Event::CheckpointWritten));
            assert!(matches!(part(CheckpointPart::Bytes(text.into())), Event::CheckpointWritten));
            assert!(text == "first" || fs::read(room.log.checkpoint(CheckpointCopy::First)).unwrap() == b"first");
            assert!(matches!(part(CheckpointPart::Commit), Event::CheckpointWritten));
            for copy in CheckpointCopy::ALL {
                assert_eq!(fs::read(room.log.checkpoint(copy)).unwrap(), text.as_bytes());
            }
        }
        assert!(matches!(part(CheckpointPart::Commit), Event::CheckpointFailed { .. }));
    }

    #[test]
    fn without_space_for_its_second_copy_a_checkpoint_has_one_and_no_older_one_stays() {
        let room = room(1 << 20);
        let [first, second] = CheckpointCopy::ALL.map(|copy| room.log.checkpoint(copy));
        fs::write(&second, b"older").unwrap();
        let mut copies = Copies::begin(&room.log).unwrap();
        copies.write(&room.log, b"one ").unwrap();
        copies.second = Some(fs::OpenOptions::new().write(true).open("/dev/full").unwrap());
        copies.write(&room.log, b"two").unwrap();
        assert!(copies.second.is_none() && !room.log.checkpoint_tmp(CheckpointCopy::Second).exists());
        copies.commit(&room.log).unwrap();
        assert_eq!(fs::read(&first).unwrap(), b"one two");
        assert!(!second.exists());
        room.log.mend_checkpoint(CheckpointCopy::First).unwrap();
        assert_eq!(fs::read(&second).unwrap(), b"one two");
    }

    #[test]
    fn a_checkpoint_does_not_wait_for_a_segment_in_the_making() {
        let room = room(64 << 20);
        room.housekeeper.note_written(Lsn(1));
        room.housekeeper.give(prepare(100, None, 7));
        for part in [CheckpointPart::Begin, CheckpointPart::Bytes("state".into()), CheckpointPart::Commit] {
            let event = room.outcome(Job::Checkpoint(part));
            assert!(matches!(event, Event::CheckpointWritten), "{event:?}");
        }
        assert!(!room.log.segment(SegmentNo(100)).exists() && room.log.checkpoint(CheckpointCopy::First).exists());
    }

    #[test]
    fn zeros_are_written_politely_unless_nobody_appends_and_not_at_all_once_the_writer_is_near() {
        let room = room(1 << 20);
        let rooms = rooms(&room);
        let cases = [
            (0, 1, Pace::Unhindered),
            (110, 3, Pace::Polite),
            (274, 3, Pace::Polite),
            (275, 3, Pace::NoTime),
            (110, 2, Pace::Polite),
        ];
        for (written_end, segment, pace) in cases {
            rooms.written_end.store(written_end, Ordering::Relaxed);
            assert_eq!(rooms.pace(SegmentNo(segment)), pace, "{written_end} {segment}");
        }
    }

    #[test]
    fn a_writer_that_comes_near_does_not_wait_for_politeness() {
        let room = room(1 << 20);
        let (_jobs, todo) = bounded(1);
        let mut rooms = Rooms { todo, ..rooms(&room) };
        rooms.written_end.store(110, Ordering::Relaxed);
        let written_end = Arc::clone(&rooms.written_end);
        let writer = thread::spawn(move || {
            thread::sleep(2 * LOOK);
            written_end.store(275, Ordering::Relaxed);
        });
        // The uncapped pause after a write that took four seconds.
        let start = Instant::now();
        rooms.leave_device(SegmentNo(3), Duration::from_secs(60));
        assert!(start.elapsed() < Duration::from_secs(30), "{:?}", start.elapsed());
        writer.join().unwrap();
    }

    #[test]
    fn a_full_size_segment_is_ready_fast_enough_to_start_with() {
        let room = room(128 << 20);
        let start = Instant::now();
        room.outcome(prepare(1, None, 7));
        println!("prepared 128 MiB in {:?}", start.elapsed());
    }
}
