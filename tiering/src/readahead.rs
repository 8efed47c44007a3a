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
use crate::lookup::TierQuery;

/// Tracks the positions of recent readers.
#[derive(Debug)]
pub(crate) struct ReaderTracker {
    /// The last read of each reader, keyed by the sequence number after its last record.
    last_reads: BTreeMap<(GroupId, StreamId, u64), LastRead>,
    /// Number of sequential readers. They share the memory for read-ahead.
    sequential_count: usize,
    last_expiry: Instant,
}

#[derive(Debug)]
struct LastRead {
    from_seq_num: u64,
    at: Instant,
    is_sequential: bool,
    reader: ReaderHandle,
}

/// A shared handle to the read-ahead state of one reader.
#[derive(Debug, Clone, Default)]
pub(crate) struct ReaderHandle(Arc<Mutex<ReadAheadState>>);

/// The read-ahead state of one reader.
#[derive(Debug, Default)]
pub(crate) struct ReadAheadState {
    /// The chunk of the last read, which almost always contains the next records too.
    pub(crate) chunk: Option<ChunkId>,
    /// Bytes of frames returned to the reader so far.
    pub(crate) consumed_bytes: u64,
    /// Size of the read-ahead window in bytes. Zero until the first sequential read.
    window_bytes: u64,
    /// The ranges that are cached or being fetched, in order.
    runs: VecDeque<PrefetchRun>,
    /// True while a read-ahead task is running.
    is_busy: bool,
}

/// A contiguous range of frames.
#[derive(Debug, Clone, Copy)]
pub(crate) struct PrefetchRun {
    pub(crate) chunk: ChunkId,
    pub(crate) end_seq_num: u64,
    pub(crate) bytes: u64,
}

/// A range to prefetch. The receiver must call [`ReadAheadState::finish`] afterwards.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct PrefetchRequest {
    pub(crate) from_seq_num: u64,
    /// The chunk that contains the preceding records.
    pub(crate) after: ChunkId,
    pub(crate) bytes: u64,
}

impl ReaderTracker {
    pub(crate) const fn new(now: Instant) -> Self {
        Self { last_reads: BTreeMap::new(), sequential_count: 0, last_expiry: now }
    }

    /// Returns the reader whose last read this query continues, if any.
    pub(crate) fn find_reader(&self, query: TierQuery) -> Option<ReaderHandle> {
        self.previous_read(query).map(|(_, last_read)| last_read.reader.clone())
    }

    fn previous_read(&self, query: TierQuery) -> Option<(&(GroupId, StreamId, u64), &LastRead)> {
        let TierQuery { group, stream, from_seq_num, .. } = query;
        let next = self.last_reads.range((group, stream, from_seq_num)..=(group, stream, u64::MAX)).next();
        next.filter(|(_, last_read)| last_read.from_seq_num < from_seq_num)
    }

    /// Records that a read returned the sequence numbers `returned`. Returns the number of sequential readers.
    pub(crate) fn record_read(
        &mut self,
        now: Instant,
        query: TierQuery,
        returned: Range<u64>,
        reader: &ReaderHandle,
    ) -> usize {
        if now.saturating_duration_since(self.last_expiry) >= IDLE_TIMEOUT {
            self.last_expiry = now;
            self.last_reads.retain(|_, last_read| now.saturating_duration_since(last_read.at) < IDLE_TIMEOUT);
            self.sequential_count = self.last_reads.values().filter(|last_read| last_read.is_sequential).count();
        }
        let previous = self.previous_read(query).map(|(key, _)| *key).and_then(|key| self.last_reads.remove(&key));
        self.sequential_count -= usize::from(previous.as_ref().is_some_and(|last_read| last_read.is_sequential));
        let key = (query.group, query.stream, returned.end);
        // Track only the first of two readers at the same position. The second benefits from the same prefetched pages.
        if self.last_reads.len() < READERS_MAX && !self.last_reads.contains_key(&key) {
            let is_sequential = previous.is_some();
            self.last_reads
                .insert(key, LastRead { from_seq_num: returned.start, at: now, is_sequential, reader: reader.clone() });
            self.sequential_count += usize::from(is_sequential);
        }
        self.sequential_count
    }
}

impl ReaderHandle {
    pub(crate) fn state(&self) -> MutexGuard<'_, ReadAheadState> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl ReadAheadState {
    /// Records a sequential read, and returns the range to prefetch if read-ahead is due. The window doubles each time,
    /// up to `bytes_max`.
    pub(crate) fn record_read(&mut self, returned: PrefetchRun, bytes_max: u64) -> Option<PrefetchRequest> {
        self.runs.retain(|run| run.end_seq_num > returned.end_seq_num);
        let bytes: u64 = self.runs.iter().map(|run| run.bytes).sum();
        let window_bytes = (2 * self.window_bytes).clamp(WINDOW_BYTES_MIN.min(bytes_max), bytes_max);
        // If many readers leave each less than one run, pages are better fetched on demand.
        if self.is_busy || bytes + RUN_BYTES > window_bytes {
            return None;
        }
        self.is_busy = true;
        self.window_bytes = window_bytes;
        let last = self.runs.back().unwrap_or(&returned);
        Some(PrefetchRequest { from_seq_num: last.end_seq_num, after: last.chunk, bytes: window_bytes - bytes })
    }

    /// Records that a range is being fetched.
    pub(crate) fn push(&mut self, run: PrefetchRun) {
        self.runs.push_back(run);
    }

    /// Records that the read-ahead task has finished.
    pub(crate) const fn finish(&mut self) {
        self.is_busy = false;
    }
}

/// The unit of read-ahead. It is small because a large batch of pages saturates the CPUs on arrival and stalls the
/// reader.
pub(crate) const RUN_BYTES: u64 = 2 << 20;
const WINDOW_BYTES_MIN: u64 = 4 << 20;
/// Maximum number of tracked readers. Further readers get no read-ahead.
const READERS_MAX: usize = 4096;
/// Interval of the expiry scan. An idle reader is forgotten after one to two intervals.
const IDLE_TIMEOUT: Duration = Duration::from_secs(1);

#[cfg(test)]
mod tests {
    use super::*;

    const CHUNK: ChunkId = ChunkId { term: 1, number: 1 };

    fn query_from(from_seq_num: u64) -> TierQuery {
        TierQuery::single_record(GroupId(1), StreamId(1), from_seq_num)
    }

    #[test]
    fn readers_of_one_stream_are_distinguished_by_position() {
        let start = Instant::now();
        let mut readers = ReaderTracker::new(start);
        let mut read = |seconds, returned: Range<u64>| {
            let query = query_from(returned.start);
            let now = start + Duration::from_secs(seconds);
            let known = readers.find_reader(query);
            (known.is_some(), readers.record_read(now, query, returned, &known.unwrap_or_default()))
        };
        assert_eq!([read(0, 0..100), read(0, 5000..5100)], [(false, 0), (false, 0)]);
        assert_eq!([read(0, 100..200), read(0, 5100..5200)], [(true, 1), (true, 2)]);
        assert_eq!(read(0, 170..300), (true, 2), "the previous response held only part of the frames");
        assert_eq!(read(0, 170..250), (false, 2), "a repeated read is not sequential");
        assert_eq!(read(9, 9000..9100), (false, 0), "idle readers have expired");
    }

    #[test]
    fn window_doubles_and_no_range_is_prefetched_twice() {
        let run = |mib: u64| PrefetchRun { chunk: CHUNK, end_seq_num: mib, bytes: 1 << 20 };
        let mut state = ReadAheadState::default();
        let mut read_to = |mib| {
            let prefetch = state.record_read(run(mib), 16 << 20)?;
            let prefetched = prefetch.from_seq_num..prefetch.from_seq_num + (prefetch.bytes >> 20);
            assert_eq!(state.record_read(run(mib), 16 << 20), None, "only one read-ahead runs at a time");
            prefetched.clone().for_each(|mib| state.push(run(mib + 1)));
            state.finish();
            Some(prefetched)
        };
        let prefetched = [2, 3, 4, 5, 6, 6].map(&mut read_to);
        assert_eq!(prefetched, [Some(2..6), Some(6..11), Some(11..20), None, Some(20..22), None]);
        assert_eq!(ReadAheadState::default().record_read(run(1), 1 << 20), None, "the window is smaller than one run");
    }
}
