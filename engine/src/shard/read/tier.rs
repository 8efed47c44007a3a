//! Reads of evicted records from the tier. Each request fetches as much as one reply can hold, from as many chunks as
//! that takes (ADR 0105).

use model::Unavailable;
use model::limits::{BATCH_METERED_BYTES_MAX, BATCH_RECORDS_MAX};
use tiering::{ReadPattern, TierQuery, TierRead};

use crate::event::{Effect, LogReadId, Reply, TierJob, VerifiedFrames};
use crate::shard::groups::step::Step;
use crate::shard::index::Indexer;
use crate::shard::read::disk::RANGES_MAX;
use crate::shard::read::reply::busy_reply;
use crate::shard::read::{PendingRead, ReadConsumer, Reader, continue_read_with};

impl Reader {
    /// Starts fetching a read's records from the tier.
    ///
    /// A skip whose time is in the stream's row needs no fetch. Returns the read if it must then continue locally.
    #[must_use]
    pub(crate) fn read_tier(
        &mut self,
        step: &mut Step<'_>,
        indexer: &Indexer,
        read: PendingRead,
    ) -> Option<PendingRead> {
        if is_at_timed_skip(step, &read) {
            let problem = format!("shard {}: cannot rebuild the gap of a skip", step.cx.config.shard.0);
            return continue_read_with(step, indexer, read, &[], 0, problem);
        }
        self.fetch_from_tier(step, read);
        None
    }

    fn fetch_from_tier(&mut self, step: &mut Step<'_>, read: PendingRead) {
        if self.cancelled_fetches.held(read.holder()) >= CANCELLED_FETCHES_MAX {
            return step.effects.reply(read.to, busy_reply());
        }
        let id = step.log.begin_read();
        let target = read.target();
        let limits = read.limits();
        let batches = limits.batches.clamp(1, BATCHES_MAX) as u64;
        let at_most = |limit: u64, per_batch: u64| {
            u32::try_from(limit.min(batches * per_batch)).expect("a reply is at most a few MiB")
        };
        // Whole frames fill a reply by their size, however many records they hold.
        let records_per_batch = if limits.whole_frames { BATCH_METERED_BYTES_MAX } else { BATCH_RECORDS_MAX as u64 };
        // A search by timestamp skips up to a whole coalesced row before its first record counts.
        let (bytes_left, records_left) = match read.seek {
            Some(_) => (u64::MAX, u64::MAX),
            None => (limits.bytes.unwrap_or(u64::MAX), read.records_left()),
        };
        let query = TierQuery {
            group: target.group,
            stream: read.stored_in(),
            from_seq_num: read.next_seq_num(),
            arrived_s: read.arrived_s,
            bytes_max: at_most(bytes_left, BATCH_METERED_BYTES_MAX),
            records_max: at_most(records_left, records_per_batch),
            frames_max: at_most(records_left, BATCH_RECORDS_MAX as u64),
        };
        let wanted = TierRead { query, holder: read.holder(), pattern: pattern_of(step, &read, query.bytes_max) };
        self.reads.insert(id, ReadConsumer::Tier(read));
        step.cx.stats.tier_reads_total += 1;
        step.effects.push(Effect::Tier(TierJob::Read(id.0, wanted)));
    }

    /// Returns the read that waits for the fetch with this ID.
    pub(crate) fn tier_read(&self, id: u64) -> Option<&PendingRead> {
        if let ReadConsumer::Tier(read) = self.reads.get(&LogReadId(id))? { Some(read) } else { None }
    }

    /// Handles a completed read from the tier.
    ///
    /// Returns the read if it must continue locally.
    pub(crate) fn on_tier_read(
        &mut self,
        step: &mut Step<'_>,
        indexer: &Indexer,
        id: u64,
        result: Result<VerifiedFrames, tiering::TierError>,
    ) -> Option<PendingRead> {
        step.log.end_read();
        let Some(ReadConsumer::Tier(read)) = self.reads.remove(&LogReadId(id)) else {
            unreachable!("only requested reads complete")
        };
        self.cancelled_fetches.release(read.holder(), read.is_cancelled.into());
        let shard = step.cx.config.shard.0;
        match result {
            _ if read.is_cancelled() => {}
            Ok(VerifiedFrames { frames, bytes }) => {
                step.cx.work.add(frames.len() as u64);
                let problem = format!("shard {shard}: the requested records are missing from the tier or corrupt");
                return continue_read_with(step, indexer, read, &frames, bytes, problem);
            }
            Err(tiering::TierError::Unavailable(_)) => {
                step.effects.reply(read.to(), Reply::Failed(Unavailable::TierUnreachable.into()))
            }
            Err(tiering::TierError::Lost(problem)) => {
                let problem = format!(
                    "shard {shard}: the records from sequence number {} are corrupt or missing in the tier: \
                     {problem}",
                    read.next_seq_num()
                );
                // A trim or a compaction may have removed the chunk since the read started, which is not a loss.
                return continue_read_with(step, indexer, read, &[], 0, problem);
            }
        }
        None
    }
}

/// Describes the evicted records that a read wants, up to about `bytes_max`.
fn pattern_of(step: &Step<'_>, read: &PendingRead, bytes_max: u32) -> ReadPattern {
    if read.limits.is_turn() {
        return ReadPattern::Sweep;
    }
    let from_seq_num = read.next_seq_num;
    let stream = step.groups.applied_stream(read.target.group, read.stored_in());
    // A chunk may have abandoned records with skipped numbers, so a read must not enter one there.
    let Some(stream) =
        stream.filter(|it| read.may_span_chunks() && it.skipped.next_unskipped(from_seq_num) == from_seq_num)
    else {
        return ReadPattern::Stream { arrivals_s: Vec::new(), end_seq_num: from_seq_num };
    };
    let (entries, entries_end) = match &read.table_rows {
        Some(found) => (&found.entries[..], found.end),
        None => (stream.index.entries(), stream.tail.seq_num),
    };
    let next_skip = stream.skipped.next_skip(from_seq_num).unwrap_or(u64::MAX);
    let mut end_seq_num = entries_end.min(next_skip).min(from_seq_num.saturating_add(read.records_left()));
    let mut arrivals_s = Vec::new();
    let mut bytes = 0;
    let first = entries.partition_point(|entry| entry.first_seq_num <= from_seq_num).saturating_sub(1);
    for entry in &entries[first..] {
        let is_full = bytes >= u64::from(bytes_max) || arrivals_s.len() == RANGES_MAX;
        if is_full || entry.first_seq_num >= end_seq_num || !step.log.is_evicted(entry) {
            end_seq_num = end_seq_num.min(entry.first_seq_num);
            break;
        }
        arrivals_s.push(entry.last_arrived_s);
        bytes += u64::from(if entry.is_placeholder() { entry.metered_bytes } else { entry.frames_bytes });
    }
    ReadPattern::Stream { arrivals_s, end_seq_num }
}

/// Returns true if the read is at a retained skip of its stream, and the row has the time of that skip.
fn is_at_timed_skip(step: &Step<'_>, read: &PendingRead) -> bool {
    let Ok(Some(stream_ref)) = step.groups.find_stream(step.cx, &read.target) else { return false };
    let stream = step.groups.stream(stream_ref).applied;
    read.base.is_none() && stream.trim_point <= read.next_seq_num && stream.skipped.time_at(read.next_seq_num).is_some()
}

/// The maximum number of batches per tier read. Their frames, with the rows at both ends, fit a step's scan
/// budget.
const BATCHES_MAX: usize = 4;
/// While a holder has this many cancelled fetches in flight, its further reads from the tier fail with
/// `Unavailable::Busy`. The worker has released the memory of a cancelled follow, so nothing else limits them.
pub(crate) const CANCELLED_FETCHES_MAX: usize = 128;
