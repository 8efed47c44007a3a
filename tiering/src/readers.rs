//! Read-ahead policy: detects sequential readers and decides how much to prefetch for each. `ReadCache` performs the
//! I/O.
//!
//! Reads carry no client identity, so a reader is recognized by its position. A read continues an earlier read if it
//! starts inside or immediately after the range that the earlier read returned.

use std::collections::{BTreeMap, VecDeque};
use std::ops::Range;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use model::{GroupId, StreamId};

use crate::chunk::ChunkId;
use crate::find::Wanted;

/// Tracks the positions of recent readers.
#[derive(Debug)]
pub(crate) struct Readers {
    /// The last read of each reader, keyed by the sequence number after its last record.
    seen: BTreeMap<(GroupId, StreamId, u64), Seen>,
    /// Number of sequential readers. They share the memory for read-ahead.
    going_count: usize,
    swept: Instant,
}

#[derive(Debug)]
struct Seen {
    from_seq_num: u64,
    at: Instant,
    has_gone_on: bool,
    reader: Reader,
}

/// A shared handle to the read-ahead state of one reader.
#[derive(Debug, Clone, Default)]
pub(crate) struct Reader(Arc<Mutex<Ahead>>);

/// The read-ahead state of one reader.
#[derive(Debug, Default)]
pub(crate) struct Ahead {
    /// The chunk of the last read, which almost always contains the next records too.
    pub(crate) chunk: Option<ChunkId>,
    /// Bytes of frames returned to the reader so far.
    pub(crate) consumed_bytes: u64,
    /// Size of the read-ahead window in bytes. Zero until the first sequential read.
    wanted_bytes: u64,
    /// The ranges that are cached or being fetched, in order.
    runs: VecDeque<Run>,
    /// True while a read-ahead task is running.
    is_busy: bool,
}

/// A contiguous range of frames.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Run {
    pub(crate) chunk: ChunkId,
    pub(crate) end_seq_num: u64,
    pub(crate) bytes: u64,
}

/// A range to prefetch. The receiver must call [`ReadAheadState::finish`] afterwards.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct More {
    pub(crate) from_seq_num: u64,
    /// The chunk that contains the preceding records.
    pub(crate) after: ChunkId,
    pub(crate) bytes: u64,
}

impl Readers {
    pub(crate) const fn new(now: Instant) -> Self {
        Self { seen: BTreeMap::new(), going_count: 0, swept: now }
    }

    /// Returns the reader whose last read this query continues, if any.
    pub(crate) fn of(&self, wanted: Wanted) -> Option<Reader> {
        self.before(wanted).map(|(_, seen)| seen.reader.clone())
    }

    fn before(&self, wanted: Wanted) -> Option<(&(GroupId, StreamId, u64), &Seen)> {
        let Wanted { group, stream, from_seq_num, .. } = wanted;
        let next = self.seen.range((group, stream, from_seq_num)..=(group, stream, u64::MAX)).next();
        next.filter(|(_, seen)| seen.from_seq_num < from_seq_num)
    }

    /// Records that a read returned the sequence numbers `returned`. Returns the number of sequential readers.
    pub(crate) fn has_read(&mut self, now: Instant, wanted: Wanted, got: Range<u64>, reader: &Reader) -> usize {
        if now.saturating_duration_since(self.swept) >= IDLE {
            self.swept = now;
            self.seen.retain(|_, seen| now.saturating_duration_since(seen.at) < IDLE);
            self.going_count = self.seen.values().filter(|seen| seen.has_gone_on).count();
        }
        let before = self.before(wanted).map(|(key, _)| *key).and_then(|key| self.seen.remove(&key));
        self.going_count -= usize::from(before.as_ref().is_some_and(|seen| seen.has_gone_on));
        let key = (wanted.group, wanted.stream, got.end);
        // Track only the first of two readers at the same position. The second benefits from the same prefetched pages.
        if self.seen.len() < READERS_MAX && !self.seen.contains_key(&key) {
            let has_gone_on = before.is_some();
            self.seen.insert(key, Seen { from_seq_num: got.start, at: now, has_gone_on, reader: reader.clone() });
            self.going_count += usize::from(has_gone_on);
        }
        self.going_count
    }
}

impl Reader {
    pub(crate) fn ahead(&self) -> MutexGuard<'_, Ahead> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Ahead {
    /// Records a sequential read, and returns the range to prefetch if read-ahead is due. The window doubles each time,
    /// up to `bytes_max`.
    pub(crate) fn has_read(&mut self, got: Run, bytes_max: u64) -> Option<More> {
        self.runs.retain(|run| run.end_seq_num > got.end_seq_num);
        let bytes: u64 = self.runs.iter().map(|run| run.bytes).sum();
        let wanted_bytes = (2 * self.wanted_bytes).clamp(AHEAD_BYTES_MIN.min(bytes_max), bytes_max);
        // If many readers leave each less than one run, pages are better fetched on demand.
        if self.is_busy || bytes + RUN_BYTES > wanted_bytes {
            return None;
        }
        (self.is_busy, self.wanted_bytes) = (true, wanted_bytes);
        let last = self.runs.back().unwrap_or(&got);
        Some(More { from_seq_num: last.end_seq_num, after: last.chunk, bytes: wanted_bytes - bytes })
    }

    /// Records that a range is being fetched.
    pub(crate) fn push(&mut self, run: Run) {
        self.runs.push_back(run);
    }

    /// Records that the read-ahead task has finished.
    pub(crate) const fn end(&mut self) {
        self.is_busy = false;
    }
}

/// The unit of read-ahead. It is small because a large batch of pages saturates the CPUs on arrival and stalls the
/// reader.
pub(crate) const RUN_BYTES: u64 = 2 << 20;
const AHEAD_BYTES_MIN: u64 = 4 << 20;
/// Maximum number of tracked readers. Further readers get no read-ahead.
const READERS_MAX: usize = 4096;
/// Interval of the expiry scan. An idle reader is forgotten after one to two intervals.
const IDLE: Duration = Duration::from_secs(1);

#[cfg(test)]
mod tests {
    use super::*;

    const CHUNK: ChunkId = ChunkId { term: 1, number: 1 };

    fn from(from_seq_num: u64) -> Wanted {
        Wanted::one(GroupId(1), StreamId(1), from_seq_num)
    }

    #[test]
    fn readers_of_one_stream_are_told_apart_by_where_they_are() {
        let start = Instant::now();
        let mut readers = Readers::new(start);
        let mut read = |seconds, got: Range<u64>| {
            let (wanted, now) = (from(got.start), start + Duration::from_secs(seconds));
            let known = readers.of(wanted);
            (known.is_some(), readers.has_read(now, wanted, got, &known.unwrap_or_default()))
        };
        assert_eq!([read(0, 0..100), read(0, 5000..5100)], [(false, 0), (false, 0)]);
        assert_eq!([read(0, 100..200), read(0, 5100..5200)], [(true, 1), (true, 2)]);
        assert_eq!(read(0, 170..300), (true, 2), "the previous response held only part of the frames");
        assert_eq!(read(0, 170..250), (false, 2), "a repeated read is not sequential");
        assert_eq!(read(9, 9000..9100), (false, 0), "idle readers have expired");
    }

    #[test]
    fn twice_as_much_is_read_ahead_each_time_and_nothing_twice() {
        let run = |mib: u64| Run { chunk: CHUNK, end_seq_num: mib, bytes: 1 << 20 };
        let mut ahead = Ahead::default();
        let mut read_to = |mib| {
            let more = ahead.has_read(run(mib), 16 << 20)?;
            let asked = more.from_seq_num..more.from_seq_num + (more.bytes >> 20);
            assert_eq!(ahead.has_read(run(mib), 16 << 20), None, "only one read-ahead runs at a time");
            asked.clone().for_each(|mib| ahead.push(run(mib + 1)));
            ahead.end();
            Some(asked)
        };
        let asked = [2, 3, 4, 5, 6, 6].map(&mut read_to);
        assert_eq!(asked, [Some(2..6), Some(6..11), Some(11..20), None, Some(20..22), None]);
        assert_eq!(Ahead::default().has_read(run(1), 1 << 20), None, "the window is smaller than one run");
    }
}
