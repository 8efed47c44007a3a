//! The grace period after a trim. A read session that was already in progress can read the trimmed records for 10 more
//! seconds. New readers, and sessions that take longer, see the trim.
//!
//! The trimmed index entries are retained, which prevents their part of the log from being recycled. Beyond
//! `ENTRIES_MAX` entries, the oldest trims expire early. When the log is short of space, all of them do.
//!
//! The state is only in memory, because no session survives a restart.

use std::collections::{BTreeMap, VecDeque};

use model::{GroupId, StreamId};
use smallvec::SmallVec;

use crate::stream::StreamKey;
use crate::stream::index::IndexEntry;

/// Index entries that are no longer retained.
pub type ReleasedEntries = Vec<IndexEntry>;

/// A trim command that has been applied.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Trim {
    /// The trimmed stream.
    pub stream: StreamId,
    /// The previous trim point.
    pub from: u64,
    /// The new trim point.
    pub to: u64,
    /// True if the trim may cover records that are indexed only in tables.
    pub reaches_cold: bool,
    /// The sequence number after the last index entry that the trim removed.
    pub dropped_to: u64,
}

/// The trimmed records of all streams that are still in their grace period.
#[derive(Debug, Default)]
pub struct TrimGrace {
    streams: BTreeMap<StreamKey, RetainedTrims>,
    /// All trims in order of expiry, as the expiry time, the stream and the trim's number. Trims of deleted streams
    /// stay here until they expire.
    order: VecDeque<(u64, StreamKey, u64)>,
    entries_count: usize,
    /// The sum of `cold_trims` over all streams.
    cold_trims: usize,
    last_number: u64,
}

/// The retained trimmed records of one stream.
#[derive(Debug)]
pub struct RetainedTrims {
    /// The first sequence number that is still readable.
    first_readable: u64,
    /// Each entry with the sequence number after its last record. Records that are indexed in tables may lie between
    /// two entries.
    entries: VecDeque<(IndexEntry, u64)>,
    /// The trims in order, each as its number, the count of entries that it removed, and its new trim point.
    trims: VecDeque<(u64, usize, u64)>,
    /// Number of trims up to and including the last one that covers records indexed in tables.
    cold_trims: usize,
}

impl RetainedTrims {
    /// Returns whether some retained records may be indexed only in tables.
    #[must_use]
    pub const fn is_cold(&self) -> bool {
        self.cold_trims > 0
    }

    /// Returns the entry that contains `seq_num` and the contiguous entries after it, together with the sequence number
    /// at which they end.
    #[must_use]
    pub fn entries_from(&self, seq_num: u64) -> Option<(impl Iterator<Item = &IndexEntry> + Clone, u64)> {
        let at = self.entries.partition_point(|(entry, _)| entry.first_seq_num <= seq_num).checked_sub(1)?;
        let mut end = self.entries[at].1;
        let mut count = 1;
        for (entry, next_end) in self.entries.range(at + 1..) {
            if entry.first_seq_num != end {
                break;
            }
            end = *next_end;
            count += 1;
        }
        (seq_num < self.entries[at].1).then(|| (self.entries.range(at..at + count).map(|(entry, _)| entry), end))
    }
}

impl TrimGrace {
    /// Returns the retained trims of a stream if its trimmed record `seq_num` is still readable.
    #[must_use]
    pub fn get(&self, key: StreamKey, seq_num: u64) -> Option<&RetainedTrims> {
        self.streams.get(&key).filter(|retained| retained.first_readable <= seq_num)
    }

    /// Retains the entries that a trim removed. Returns the entries that had to be released to stay within the limits.
    pub fn retain(
        &mut self,
        group: GroupId,
        trim: Trim,
        mut entries: SmallVec<IndexEntry, 1>,
        now_us: u64,
    ) -> ReleasedEntries {
        let key = (group, trim.stream);
        let mut released = ReleasedEntries::new();
        let mut from = trim.from;
        if entries.len() > ENTRIES_MAX {
            // Keep the newest entries, which the active readers have not read yet.
            released = self.remove(key);
            released.extend(entries.drain(..entries.len() - ENTRIES_MAX));
            from = entries[0].first_seq_num;
        }
        self.last_number += 1;
        self.entries_count += entries.len();
        let retained = self.streams.entry(key).or_insert_with(|| RetainedTrims {
            first_readable: from,
            entries: VecDeque::new(),
            trims: VecDeque::new(),
            cold_trims: 0,
        });
        retained.trims.push_back((self.last_number, entries.len(), trim.to));
        if trim.reaches_cold {
            self.cold_trims += retained.trims.len() - std::mem::replace(&mut retained.cold_trims, retained.trims.len());
        }
        let ends: SmallVec<u64, 1> =
            entries.iter().skip(1).map(|entry| entry.first_seq_num).chain([trim.dropped_to]).collect();
        retained.entries.extend(entries.into_iter().zip(ends));
        self.order.push_back((now_us + GRACE_US, key, self.last_number));
        while self.entries_count > ENTRIES_MAX || self.order.len() > TRIMS_MAX {
            self.expire_oldest(&mut released);
        }
        released
    }

    /// Releases the trims whose grace period has ended.
    pub fn expire(&mut self, now_us: u64) -> ReleasedEntries {
        let mut released = ReleasedEntries::new();
        while self.order.front().is_some_and(|(end_us, ..)| *end_us <= now_us) {
            self.expire_oldest(&mut released);
        }
        released
    }

    /// Releases every trim that pins log space through index entries or tables, and all older trims. Newer trims that
    /// pin nothing are kept. The flag is true if any log space was unpinned.
    pub fn clear(&mut self) -> (ReleasedEntries, bool) {
        let mut released = ReleasedEntries::new();
        let frees = self.pins_log();
        while self.pins_log() {
            self.expire_oldest(&mut released);
        }
        (released, frees)
    }

    /// Returns whether retained records pin any part of the log.
    #[must_use]
    pub const fn pins_log(&self) -> bool {
        self.entries_count > 0 || self.cold_trims > 0
    }

    /// Returns whether any retained records are indexed only in tables.
    #[must_use]
    pub const fn has_cold(&self) -> bool {
        self.cold_trims > 0
    }

    /// Returns the first sequence number of a stream that any reader may still read. This is `trim_point` if nothing is
    /// retained.
    #[must_use]
    pub fn first_readable_seq_num(&self, key: StreamKey, trim_point: u64) -> u64 {
        self.streams.get(&key).map_or(trim_point, |retained| retained.first_readable.min(trim_point))
    }

    /// Releases all retained entries of a stream.
    pub fn remove(&mut self, key: StreamKey) -> ReleasedEntries {
        let Some(retained) = self.streams.remove(&key) else { return ReleasedEntries::new() };
        self.entries_count -= retained.entries.len();
        self.cold_trims -= retained.cold_trims;
        retained.entries.into_iter().map(|(entry, _)| entry).collect()
    }

    /// Returns the time at which [`TrimGrace::expire`] next has work.
    #[must_use]
    pub fn next_us(&self) -> Option<u64> {
        self.order.front().map(|(end_us, ..)| *end_us)
    }

    fn expire_oldest(&mut self, released: &mut ReleasedEntries) {
        let Some((_, key, number)) = self.order.pop_front() else { return };
        let Some(retained) = self.streams.get_mut(&key) else { return };
        // If the stream was removed and trimmed again, its current trims have other numbers.
        let Some((_, count, to)) = retained.trims.front().copied().filter(|(first, ..)| *first == number) else {
            return;
        };
        retained.trims.pop_front();
        if retained.cold_trims > 0 {
            retained.cold_trims -= 1;
            self.cold_trims -= 1;
        }
        released.extend(retained.entries.drain(..count).map(|(entry, _)| entry));
        self.entries_count -= count;
        retained.first_readable = to;
        if retained.trims.is_empty() {
            assert!(retained.entries.is_empty(), "every retained entry belongs to a trim");
            self.streams.remove(&key);
        }
    }
}

/// The grace period after a trim, in microseconds.
pub const GRACE_US: u64 = 10_000_000;
/// Maximum number of retained index entries across all streams.
const ENTRIES_MAX: usize = 4096;
/// Maximum number of retained trims across all streams.
const TRIMS_MAX: usize = 4096;

#[cfg(test)]
mod tests {
    use super::*;
    use crate::log::Lsn;

    const KEY: StreamKey = (GroupId(1), StreamId(7));

    fn entries(firsts: impl IntoIterator<Item = u64>) -> SmallVec<IndexEntry, 1> {
        let entry = |first_seq_num: u64| IndexEntry {
            first_seq_num,
            first_timestamp: 0,
            lsn: Lsn(first_seq_num * 100),
            span_bytes: 100,
            frames_bytes: 100,
            frames_count: 1,
            last_arrived_s: 0,
            metered_bytes: 0,
        };
        firsts.into_iter().map(entry).collect()
    }

    fn keep(grace: &mut TrimGrace, from: u64, to: u64, firsts: impl IntoIterator<Item = u64>, now_us: u64) -> usize {
        grace
            .retain(
                KEY.0,
                Trim { stream: KEY.1, from, to, reaches_cold: false, dropped_to: to },
                entries(firsts),
                now_us,
            )
            .len()
    }

    fn firsts(grace: &TrimGrace, seq_num: u64) -> Option<Vec<u64>> {
        let retained = grace.get(KEY, seq_num)?;
        Some(
            retained
                .entries_from(seq_num)
                .map_or_else(Vec::new, |(entries, _)| entries.map(|e| e.first_seq_num).collect()),
        )
    }

    #[test]
    fn trimmed_records_are_readable_until_the_grace_period_ends() {
        let mut grace = TrimGrace::default();
        assert_eq!(keep(&mut grace, 2, 10, [0, 5], 0), 0);
        assert_eq!(keep(&mut grace, 10, 12, [], 1), 0, "an entry that reaches beyond the trim stays in the index");
        assert_eq!(keep(&mut grace, 12, 20, [10], 2), 0);
        assert_eq!(
            [1, 2, 6, 19].map(|seq| firsts(&grace, seq)),
            [None, Some(vec![0, 5, 10]), Some(vec![5, 10]), Some(vec![10])]
        );
        assert_eq!((grace.next_us(), grace.expire(GRACE_US - 1).len()), (Some(GRACE_US), 0));
        assert_eq!(grace.expire(GRACE_US).len(), 2);
        assert_eq!([9, 10].map(|seq| firsts(&grace, seq)), [None, Some(vec![10])]);
        assert_eq!(grace.expire(GRACE_US + 2).len(), 1);
        assert!(grace.streams.is_empty() && grace.next_us().is_none() && grace.entries_count == 0);
    }

    #[test]
    fn clear_keeps_a_trim_that_pins_no_log_space() {
        let mut grace = TrimGrace::default();
        assert_eq!(keep(&mut grace, 0, 10, [0, 5], 0), 0);
        assert_eq!(keep(&mut grace, 10, 12, [], 1), 0);
        assert_eq!(grace.clear().0.len(), 2);
        assert_eq!([9, 10].map(|seq| firsts(&grace, seq)), [None, Some(vec![])]);
        assert_eq!((grace.clear().0.len(), grace.next_us()), (0, Some(GRACE_US + 1)));
        assert_eq!(grace.expire(GRACE_US + 1).len(), 0);
        assert!(grace.streams.is_empty());
    }

    #[test]
    fn the_oldest_trims_are_released_at_the_limit() {
        let mut grace = TrimGrace::default();
        let max = ENTRIES_MAX as u64;
        assert_eq!(keep(&mut grace, 0, 10, [0, 5], 0), 0);
        assert_eq!(keep(&mut grace, 10, max + 9, 10..max + 9, 1), 2);
        assert_eq!(grace.get(KEY, 9).map(|_| ()), None);
        assert_eq!(keep(&mut grace, max + 9, 3 * max, max + 9..3 * max, 2), ENTRIES_MAX - 1 + ENTRIES_MAX - 9);
        assert_eq!(firsts(&grace, 2 * max).map(|f| f.len()), Some(ENTRIES_MAX));
        assert_eq!(grace.remove(KEY).len(), ENTRIES_MAX);
        assert_eq!((grace.clear().0.len(), grace.entries_count), (0, 0));
    }
}
