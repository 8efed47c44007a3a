//! Reads of the log on disk (scatter-gather I/O).
//!
//! All streams of a shard share its log, so the frames of one stream are usually far apart. A read requests all the
//! ranges that its reply needs at once, and scans them when the last one has arrived.
//!
//! The buffers of all reads in flight share a budget. While it is exhausted, further reads wait in a FIFO queue.
//! Appends, replication and the cleaner do not use the budget. See docs/contributors/design/log.md#catch-up-reads.

use std::collections::{BTreeMap, VecDeque};
use std::ops::Range;

use bytes::Bytes;
use model::limits::BATCH_RECORDS_MAX;
use model::pool::Usage;

use crate::event::{Effect, ReadFailure, ReadLimits, ReplyTo};
use crate::log::buffer::{HUGE_PAGE_BYTES, read_buffer_bytes};
use crate::log::{BLOCK_BYTES, Lsn};
use crate::shard::config::ShardConfig;
use crate::shard::groups::step::Step;
use crate::shard::log::Log;
use crate::shard::read::reply::busy_reply;
use crate::shard::read::search::ReadMode;
use crate::shard::read::{PendingRead, ReadConsumer, Reader, is_peer_read};
use crate::stream::index::IndexEntry;

/// Ranges of whole blocks, in the order of their records. The first contains the next frame of a read.
pub(crate) type LogRanges = Vec<Range<Lsn>>;

/// The concurrent disk requests of one read. Their IDs are consecutive.
#[derive(Debug, Clone)]
pub(crate) struct DiskRequests {
    /// The start and the bytes of each range. The bytes are empty if the request is in flight or has failed.
    buffers: Vec<(Lsn, Bytes)>,
    in_flight_count: usize,
    /// The bytes that the requests take from the budget.
    charged_bytes: usize,
    /// The failure of the first range. Any other failure only shortens the reply, and the next read starts with it.
    failure: Option<ReadFailure>,
    /// The end of the ranges, if they are the pieces of one. See [`PendingRead::is_piecewise`].
    pieces_end: Option<Lsn>,
}

/// The reads that wait for the budget. The workers' limit on open requests bounds their number.
#[derive(Debug, Default)]
pub(super) struct ReadQueue {
    /// Oldest first. At most half of these are cancelled reads.
    order: VecDeque<ReplyTo>,
    reads: BTreeMap<ReplyTo, PendingRead>,
    counts: Usage,
}

impl ReadQueue {
    pub(super) fn cancel(&mut self, to: ReplyTo) {
        if self.remove(to).is_some() && self.order.len() > 2 * self.reads.len() {
            self.order.retain(|to| self.reads.contains_key(to));
        }
    }

    fn push(&mut self, read: PendingRead) {
        self.counts.take(read.holder(), 1);
        self.order.push_back(read.to);
        self.reads.insert(read.to, read);
    }

    fn pop(&mut self) -> Option<PendingRead> {
        loop {
            let to = self.order.pop_front()?;
            if let Some(read) = self.remove(to) {
                return Some(read);
            }
        }
    }

    fn remove(&mut self, to: ReplyTo) -> Option<PendingRead> {
        self.reads.remove(&to).inspect(|read| self.counts.release(read.holder(), 1))
    }
}

impl DiskRequests {
    pub(super) const fn in_flight_count(&self) -> usize {
        self.in_flight_count
    }

    pub(super) const fn charged_bytes(&self) -> usize {
        self.charged_bytes
    }

    /// Returns the start of the first range.
    pub(super) fn start(&self) -> Lsn {
        self.buffers[0].0
    }

    /// Records the result of the request at this position.
    pub(super) fn complete(&mut self, position: u64, result: Result<Bytes, ReadFailure>) {
        self.in_flight_count -= 1;
        match result {
            Ok(bytes) => self.buffers[usize::try_from(position).expect("a read has few requests")].1 = bytes,
            Err(ReadFailure::Device(_) | ReadFailure::Truncated(_)) if self.pieces_end.is_some() => {}
            Err(failure) if position == 0 || self.pieces_end.is_some() => self.failure = Some(failure),
            Err(_) => {}
        }
    }

    /// Returns the start and the bytes of each range, or the failure of the first one.
    ///
    /// Pieces are joined, with zeros in place of the unreadable ones. The checksums then show which frames are
    /// affected.
    pub(super) fn into_buffers(self) -> Result<Vec<(Lsn, Bytes)>, ReadFailure> {
        let start = self.start();
        let buffers = self.failure.map_or(Ok(self.buffers), Err)?;
        let Some(end) = self.pieces_end else { return Ok(buffers) };
        let offset_of = |lsn: Lsn| usize::try_from(lsn.0 - start.0).expect("a read is at most a few MiB");
        let mut joined = vec![0; offset_of(end)];
        for (lsn, piece) in buffers {
            joined[offset_of(lsn)..][..piece.len()].copy_from_slice(&piece);
        }
        Ok(vec![(start, joined.into())])
    }
}

impl Reader {
    /// Requests ranges of the log for a read, or queues the read if the budget is exhausted.
    pub(crate) fn read_log(&mut self, step: &mut Step<'_>, read: PendingRead, ranges: LogRanges) {
        if !self.has_budget(&step.cx.config) {
            return self.enqueue(step, read);
        }
        let geometry = step.log.geometry();
        let mut first_id = None;
        let mut charged_bytes = 0;
        for Range { start, end } in &ranges {
            let id = step.log.begin_read();
            first_id.get_or_insert(id);
            let len = u32::try_from(end.0 - start.0).expect("a read is at most a few MiB");
            charged_bytes += CHARGE_BYTES_MIN.max(read_buffer_bytes(len as usize));
            step.effects.push(Effect::ReadLog {
                id,
                segment: geometry.segment(*start),
                offset: geometry.offset(*start),
                len,
            });
        }
        step.cx.stats.log_reads_total += ranges.len() as u64;
        step.cx.work.add(ranges.len() as u64);
        self.charged_bytes += charged_bytes;
        let buffers = ranges.iter().map(|range| (range.start, Bytes::new())).collect();
        let pieces_end = ranges.last().map(|last| last.end).filter(|_| read.is_piecewise());
        let requests =
            DiskRequests { buffers, in_flight_count: ranges.len(), charged_bytes, failure: None, pieces_end };
        self.reads.insert(first_id.expect("a read has a range"), ReadConsumer::Log(read, requests));
    }

    fn enqueue(&mut self, step: &mut Step<'_>, mut read: PendingRead) {
        if self.queued.reads.len() >= QUEUED_READS_MAX {
            // A read is not cancelled when its client vanishes, so such reads could fill the queue that appends use.
            let has_many = self.queued.counts.held(read.holder()) >= QUEUED_READS_GUARANTEED;
            if has_many && !read.is_continuation && !is_peer_read(read.to) {
                step.cx.stats.rejected_full_total += 1;
                return step.effects.reply(read.to, busy_reply());
            }
            // Thousands of readers at the tail can arrive here at once, so they keep only their position.
            read.table_rows = None;
        }
        self.queued.push(read);
    }

    /// Returns true if a queued read can continue.
    pub(crate) fn can_dequeue(&self, config: &ShardConfig) -> bool {
        !self.queued.reads.is_empty() && self.has_budget(config)
    }

    /// Takes the oldest queued read if it can continue. It must plan again, because its records may have moved.
    pub(crate) fn dequeue(&mut self, config: &ShardConfig) -> Option<PendingRead> {
        if !self.has_budget(config) {
            return None;
        }
        self.queued.pop()
    }

    const fn has_budget(&self, config: &ShardConfig) -> bool {
        self.charged_bytes < config.read_bytes_max
    }
}

/// Chooses the ranges to read: the rest of the first span, which starts at `from`, and as many further spans as the
/// reply can hold. Spans that are close together share a range.
pub(super) fn plan_log_read<'a>(
    log: &Log,
    mut spans: impl Iterator<Item = &'a IndexEntry>,
    from: Lsn,
    read: &PendingRead,
) -> LogRanges {
    let geometry = log.geometry();
    let first_bytes = spans.next().map_or(1, |first| first.end().0 - from.0);
    let (bytes_max, unwanted) = read_size(read, first_bytes);
    let mut bytes = first_bytes.min(bytes_max).max(read.bytes_min as u64);
    let mut ranges = Vec::new();
    let mut open = from..from.plus(bytes);
    let mut segments_count = 1;
    for entry in spans.take_while(|entry| entry.first_seq_num < unwanted && !read.is_narrow) {
        let segment = geometry.segment(entry.lsn);
        let is_same_segment = segment == geometry.segment(open.start);
        // Relocated spans can be in any order.
        let is_near = is_same_segment && (open.start..=open.end.plus(GAP_BYTES)).contains(&entry.lsn);
        bytes += if is_near { entry.end().0.saturating_sub(open.end.0) } else { entry.span_bytes.into() };
        if bytes > bytes_max {
            break;
        }
        if is_near {
            open.end = open.end.max(entry.end());
            continue;
        }
        segments_count += usize::from(!is_same_segment);
        let is_wanted = read.limits.bytes.is_none_or(|wanted_bytes| bytes <= wanted_bytes);
        let needs_disk = log.segments().contains(segment) && !log.cache().covers(entry.lsn);
        if !is_wanted || !needs_disk || ranges.len() + 1 == RANGES_MAX || segments_count > SEGMENTS_MAX {
            break;
        }
        ranges.push(std::mem::replace(&mut open, entry.lsn..entry.end()));
    }
    ranges.push(open);
    for Range { start, end } in &mut ranges {
        *end = Lsn(end.0.next_multiple_of(BLOCK_BYTES as u64)).min(geometry.end(geometry.segment(*start)));
        *start = Lsn(start.0 - start.0 % BLOCK_BYTES as u64);
    }
    ranges.truncate(fitting_ranges_count(&ranges));
    if read.is_piecewise() { pieces_of(&ranges[0]) } else { ranges }
}

/// Splits a range of whole blocks into as many pieces as one read may request.
fn pieces_of(range: &Range<Lsn>) -> LogRanges {
    let bytes = (range.end.0 - range.start.0).div_ceil(RANGES_MAX as u64).next_multiple_of(BLOCK_BYTES as u64);
    let starts = std::iter::successors(Some(range.start), |start| Some(start.plus(bytes)));
    starts.take_while(|start| *start < range.end).map(|start| start..start.plus(bytes).min(range.end)).collect()
}

/// Returns how many of `ranges` fit into the memory of one read, and at least 1. Each large one takes whole huge pages.
fn fitting_ranges_count(ranges: &[Range<Lsn>]) -> usize {
    let totals = ranges.iter().scan(0, |total_bytes, range| {
        *total_bytes += read_buffer_bytes(usize::try_from(range.end.0 - range.start.0).ok()?);
        Some(*total_bytes)
    });
    totals.take_while(|total_bytes| *total_bytes <= READ_BUFFERS_BYTES_MAX).count().max(1)
}

/// Returns the most bytes of log that one read fetches, and the first sequence number that its reply cannot hold.
/// `first_bytes` is the rest of the first span.
fn read_size(read: &PendingRead, first_bytes: u64) -> (u64, u64) {
    let ReadLimits { batches, bytes, whole_frames, split_by_age, end_seq_num, keeps_fetched, .. } = read.limits;
    if read.mode != ReadMode::Records {
        // Only the whole span shows where a hole ends.
        return (first_bytes, read.next_seq_num);
    }
    let batches = batches.max(1);
    let records_left = read.records_left();
    let few = batches == 1 && records_left <= FEW_RECORDS;
    let bytes_max = if few {
        FEW_BYTES
    } else if batches == 1 && keeps_fetched {
        // The reader has reserved only 1 MiB, and a larger read takes a whole huge page.
        first_bytes.clamp((HUGE_PAGE_BYTES / 2 - 2 * BLOCK_BYTES) as u64, BATCH_READ_BYTES)
    } else {
        READ_BYTES_MAX.min(batches as u64 * BATCH_READ_BYTES)
    };
    if whole_frames {
        // Without a record limit, frames fill a reply by their size, however many sequence numbers they cover. A read
        // that ended inside the first span might hold no complete frame.
        let wanted_bytes = bytes.map_or(bytes_max, |bytes| bytes.min(bytes_max));
        let end_by_count = read.limits.count.map_or(u64::MAX, |count| read.next_seq_num.saturating_add(count));
        return (wanted_bytes.max(first_bytes), end_seq_num.unwrap_or(u64::MAX).min(end_by_count));
    }
    if let Some(end_seq_num) = end_seq_num.filter(|_| split_by_age) {
        return (bytes_max, end_seq_num);
    }
    // With small records, a reply reaches its record limit long before that size.
    (bytes_max, read.next_seq_num.saturating_add(records_left.min((batches * BATCH_RECORDS_MAX) as u64)))
}

/// The maximum number of concurrent disk requests of one read. It fills the driver's queue twice, so that the device is
/// rarely idle between two replies.
pub(crate) const RANGES_MAX: usize = 64;
/// While this many reads wait for the budget, a client's first read from the disk fails with `Unavailable::Busy`.
pub(crate) const QUEUED_READS_MAX: usize = 512;
/// The places that each holder has even in a full queue. One holder's memory on several workers is enough to fill it.
const QUEUED_READS_GUARANTEED: usize = 32;
/// The minimum charge for a request. The budget thus also bounds the driver's queue, in which replication waits too.
const CHARGE_BYTES_MIN: usize = 64 << 10;
/// The maximum number of segments that one read spans, because the driver may have to open each file.
const SEGMENTS_MAX: usize = 16;
/// The maximum size of the ranges of one read, before they are extended to whole blocks. A single range then still
/// fits into two huge pages.
const READ_BYTES_MAX: u64 = (2 * HUGE_PAGE_BYTES - 2 * BLOCK_BYTES) as u64;
/// The maximum memory of the buffers of one read, including the whole blocks at both ends of each range.
const READ_BUFFERS_BYTES_MAX: usize = 2 * HUGE_PAGE_BYTES + RANGES_MAX * 2 * BLOCK_BYTES;
/// The log bytes that a 1 MiB batch takes, including its frame headers.
const BATCH_READ_BYTES: u64 = 5 << 18;
/// Reads of at most this many records fetch at most `FEW_BYTES` at once.
const FEW_RECORDS: u64 = 32;
const FEW_BYTES: u64 = 128 << 10;
/// Spans closer than this are read together, because reading the gap costs about as much as another disk request.
const GAP_BYTES: u64 = 64 << 10;

#[cfg(test)]
mod tests {
    use super::*;

    fn fitting(sizes_kib: &[u64]) -> usize {
        let ranges: Vec<_> = sizes_kib.iter().map(|kib| Lsn(0)..Lsn(kib << 10)).collect();
        fitting_ranges_count(&ranges)
    }

    #[test]
    fn ranges_count_with_the_huge_pages_that_they_take() {
        assert_eq!(fitting(&[1_000; 4]), 4);
        assert_eq!(fitting(&[1_100, 1_100, 1_100, 700]), 2);
        assert_eq!(fitting(&[16_000, 4]), 1);
    }
}
