//! Finds a read's records in the frames that its index entries point to.

use bytes::Bytes;
use model::planted_bugs::planted;

use crate::event::Reply;
use crate::format::batch::UnsupportedBatch;
use crate::format::frame::{FrameHeader, TIERED};
use crate::log::{Lsn, SegmentNo};
use crate::read::collect::Collector;
use crate::read::spans::{LogSource, ScanOutcome, gather};
use crate::read::trim_grace::RetainedTrims;
use crate::shard::groups::step::Step;
use crate::shard::index::Indexer;
use crate::shard::read::disk::{LogRanges, plan_log_read};
use crate::shard::read::lost::readable_end;
use crate::shard::read::reply::{read_reply, reply_at_tail};
use crate::shard::read::search::{Copies, ReadMode};
use crate::shard::read::{PendingRead, SNAPSHOT_WORKER, TableRows};
use crate::stream::state::Stream;

pub(crate) enum ReadProgress {
    Done(Reply),
    /// The records are not where the index points.
    Corrupt(SegmentNo, String),
    Retry,
    /// The records are in the tier. The header is that of their placeholder in the log, if the read has found one.
    Tiered(Option<FrameHeader>),
    Fetch(LogRanges),
}

/// The start and the end of a scan of the log. An index entry is identified by its first sequence number.
struct FinishedScan {
    from: Lsn,
    /// The index entry that contains `from`.
    started_in: u64,
    ended: ScanOutcome,
    /// The index entry in which the scan ended.
    ended_in: u64,
}

/// Collects records from the fetched ranges or the tail cache, or returns the log ranges that are needed.
pub(super) fn scan_log(
    step: &Step<'_>,
    indexer: &Indexer,
    read: &mut PendingRead,
    stream: &Stream,
    buffers: Option<Vec<(Lsn, Bytes)>>,
    scan_budget: &mut u32,
) -> ReadProgress {
    let found = read.table_rows.take();
    let progress = scan_entries(step, indexer, read, stream, found.as_deref(), buffers, scan_budget);
    read.table_rows = found;
    progress
}

fn scan_entries(
    step: &Step<'_>,
    indexer: &Indexer,
    read: &mut PendingRead,
    stream: &Stream,
    found: Option<&TableRows>,
    buffers: Option<Vec<(Lsn, Bytes)>>,
    scan_budget: &mut u32,
) -> ReadProgress {
    let retained = trim_grace_for(indexer, read, stream).filter(|_| found.is_none());
    let entries = found.map_or_else(|| stream.index.entries(), |found| &found.entries);
    let at = match (found, read.seek) {
        (Some(_), _) => entries.partition_point(|e| e.first_seq_num <= read.next_seq_num).saturating_sub(1),
        (None, Some(timestamp)) => {
            stream.index.entry_of_timestamp(timestamp).max(stream.index.entry_of(read.next_seq_num).unwrap_or(0))
        }
        (None, None) => stream.index.entry_of(read.next_seq_num).unwrap_or(0),
    };
    // Entries retained for the trim grace period precede all entries of the index.
    let retained = retained.filter(|_| entries.first().is_none_or(|first| first.first_seq_num > read.next_seq_num));
    let retained = retained.and_then(|retained| retained.entries_from(read.next_seq_num));
    // Flushed entries may lie between the two.
    let follows = retained.as_ref().is_none_or(|(_, end)| entries.first().is_none_or(|e| e.first_seq_num == *end));
    let following = if follows { &entries[at.min(entries.len())..] } else { &[] };
    // If the tier lacks a replaced record, it may still have those of the next entry.
    let spans_max = if read.next_seq_num < stream.replaced_end { 1 } else { usize::MAX };
    let mut spans = retained.into_iter().flat_map(|(retained, _)| retained).chain(following).take(spans_max);
    let Some(entry) = spans.clone().next().filter(|_| read.next_seq_num < stream.tail.seq_num) else {
        return ReadProgress::Done(all_trimmed_reply(stream, read));
    };
    // Frames cover every sequence number, so only a timestamp search may skip any before the entry.
    read.next_seq_num = read.next_seq_num.max(entry.first_seq_num);
    read.arrived_s = entry.last_arrived_s;
    let end_seq_num = readable_end(step.groups, read, stream);
    if end_seq_num <= read.next_seq_num {
        return ReadProgress::Retry;
    }
    if read.mode == ReadMode::Holes(Copies::Tier) {
        return ReadProgress::Tiered(None);
    }
    let seen_to = if read.entry_seq_num == entry.first_seq_num { read.resume_at } else { Lsn(0) };
    let from = seen_to.max(stream.index.scan_start(entry, read.next_seq_num));
    if from >= entry.end() {
        return on_unreadable_frame(step, indexer, read, stream, from, "are corrupt");
    }
    // A concurrent trim may have moved the read past the fetched ranges. Once the step's scan budget is spent, the
    // rest is read from disk, which lets other requests run.
    let disk = buffers.map(LogSource::Disk).filter(|disk| disk.contains(from));
    let is_coalesced = || step.log.geometry().is_coalesced(from);
    // A snapshot sends placeholders for tiered records, which it would copy if it found them in the cache.
    let is_tiered = || step.log.geometry().segment(from) <= step.groups.uploaded_through(read.target.group);
    let skips_cache =
        || read.mode == ReadMode::Holes(Copies::Disk) || (read.to.worker == SNAPSHOT_WORKER && is_tiered());
    let may_be_cached = || *scan_budget > 0 && !is_coalesced() && !skips_cache();
    let memory = || Some(LogSource::Memory(step.log.cache())).filter(|memory| may_be_cached() && memory.contains(from));
    let Some(source) = disk.or_else(memory).filter(|_| !read.prefers_tier_in(step, stream)) else {
        read.entry_seq_num = entry.first_seq_num;
        read.resume_at = from;
        return ReadProgress::Fetch(plan_log_read(step.log, spans, from, read));
    };
    let mut limits = read.limits;
    if limits.keeps_fetched && matches!(source, LogSource::Disk(_)) {
        limits.batches = usize::MAX;
    }
    let stop_seq_num = planted!(end_seq_num, ReadUncommitted | ReadBeforeQuorum => u64::MAX);
    let mut collector = Collector::new(read.next_seq_num, read.seek, stop_seq_num, limits);
    let stream_key = (read.target.group, stream.id);
    let started_in = entry.first_seq_num;
    let (ended, ended_in) = planted!(
        gather(spans.clone(), from, &source, stream_key, scan_budget, &mut collector),
        ReadUncommitted | ReadBeforeQuorum => gather(
            &spans.clone().copied().chain(entries.last().filter(|_| found.is_none()).map(|last| {
                crate::stream::index::IndexEntry { span_bytes: 1 << 20, ..*last }
            })).collect::<Vec<_>>(),
            from, &source, stream_key, scan_budget, &mut collector,
        )
    );
    let has_failed =
        matches!(ended, ScanOutcome::Unsupported(..) | ScanOutcome::Placeholder(..) | ScanOutcome::Corrupt(_));
    let last = has_failed.then(|| spans.find(|entry| entry.first_seq_num == ended_in)).flatten();
    read.arrived_s = last.map_or(read.arrived_s, |last| last.last_arrived_s);
    let progress =
        finish_scan(step, indexer, read, stream, collector, FinishedScan { from, started_in, ended, ended_in });
    if let ReadProgress::Corrupt(..) = progress
        && read.mode != ReadMode::Records
        && let Some(frames) = last.and_then(|last| source.frames_on_disk(from.max(last.lsn)..last.end(), stream_key))
        && let Some(intact) = frames.next_intact_after(read.next_seq_num)
    {
        read.search().limit_hole(intact);
    }
    progress
}

/// Returns the trimmed entries that are retained for a read that started before the trim.
pub(super) fn trim_grace_for<'a>(
    indexer: &'a Indexer,
    read: &PendingRead,
    stream: &Stream,
) -> Option<&'a RetainedTrims> {
    if !read.is_continuation || read.seek.is_some() || read.next_seq_num >= stream.trim_point {
        return None;
    }
    indexer.trim_grace().get((read.target.group, stream.id), read.next_seq_num)
}

/// Decides the next step of a read from the result of a scan.
fn finish_scan(
    step: &Step<'_>,
    indexer: &Indexer,
    read: &mut PendingRead,
    stream: &Stream,
    collector: Collector,
    scan: FinishedScan,
) -> ReadProgress {
    let FinishedScan { from, started_in, ended, ended_in } = scan;
    let collected = collector.finish();
    let has_reply = collected.has_reply();
    let at_tail_now = collected.next_seq_num >= stream.tail.seq_num;
    if !has_reply && at_tail_now {
        return ReadProgress::Done(all_trimmed_reply(stream, read));
    }
    if has_reply {
        return ReadProgress::Done(read_reply(stream, collected));
    }
    read.next_seq_num = collected.next_seq_num;
    read.seek = read.seek.filter(|_| collected.seeking);
    read.bytes_min = 0;
    read.entry_seq_num = ended_in;
    match ended {
        // A frame never crosses a segment boundary, so a longer read will contain it.
        ScanOutcome::Truncated(lsn, bytes)
            if lsn.plus(bytes as u64) <= step.log.geometry().end(step.log.geometry().segment(lsn)) =>
        {
            read.resume_at = lsn;
            read.bytes_min = bytes;
        }
        ScanOutcome::Truncated(lsn, _) => {
            return on_unreadable_frame(step, indexer, read, stream, lsn, "are corrupt");
        }
        ScanOutcome::Exhausted(lsn) if lsn > from || ended_in != started_in => read.resume_at = lsn,
        // No frame or extent starts where the index points, so a retry would fail in the same way.
        ScanOutcome::Exhausted(lsn) | ScanOutcome::Corrupt(lsn) => {
            return on_unreadable_frame(step, indexer, read, stream, lsn, "are corrupt");
        }
        ScanOutcome::Placeholder(_, frame) if step.cx.config.has_tier => return ReadProgress::Tiered(Some(frame)),
        ScanOutcome::Placeholder(lsn, _) => {
            let description = format!("cannot be read: the frame has {}", UnsupportedBatch::PayloadKind(TIERED));
            return on_unreadable_frame(step, indexer, read, stream, lsn, &description);
        }
        ScanOutcome::Unsupported(lsn, problem) => {
            return on_unreadable_frame(
                step,
                indexer,
                read,
                stream,
                lsn,
                &format!("cannot be read: the frame has {problem}"),
            );
        }
        ScanOutcome::Paused(lsn) => read.resume_at = lsn,
        // The scan has reached lost records.
        ScanOutcome::Full => {}
    }
    ReadProgress::Retry
}

/// Handles a mismatch between the index and the log at `lsn`.
fn on_unreadable_frame(
    step: &Step<'_>,
    indexer: &Indexer,
    read: &mut PendingRead,
    stream: &Stream,
    lsn: Lsn,
    description: &str,
) -> ReadProgress {
    // The segment may have been recycled after a concurrent trim or relocation, which is not corruption.
    let is_trimmed = stream.trim_point > read.next_seq_num && trim_grace_for(indexer, read, stream).is_none();
    let is_cold = read.next_seq_num < stream.index.first_hot(stream.tail.seq_num);
    if is_trimmed || (is_cold && !step.log.segments().contains(step.log.geometry().segment(lsn))) {
        read.resume_at = Lsn(0);
        return ReadProgress::Retry;
    }
    let segment = step.log.geometry().segment(lsn);
    let offset = step.log.geometry().offset(lsn);
    let problem = format!(
        "shard {} segment {:016x}.seg offset {offset}: records of stream `{}` in basin `{}` from sequence \
             number {} {description}",
        step.cx.config.shard.0, segment.0, read.target.stream, read.target.basin, read.next_seq_num
    );
    ReadProgress::Corrupt(segment, problem)
}

/// Returns the reply to a read whose records are all trimmed. That is an error only for a timestamp read that may not
/// wait.
fn all_trimmed_reply(stream: &Stream, read: &PendingRead) -> Reply {
    reply_at_tail(stream, read.may_follow || read.seek.is_none())
}
