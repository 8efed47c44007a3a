//! Reads of evicted records from the tier. Each request fetches as much as one reply can hold, from as many chunks as
//! that takes (docs/contributors/design/tier.md#reads).

use model::limits::{BATCH_METERED_BYTES_MAX, BATCH_RECORDS_MAX};
use tiering::{DISTANT_CHUNKS_MAX, ReadPattern, TierQuery, TierRead};

use crate::event::{Effect, LogReadId, SurveyJob, TierJob};
use crate::shard::groups::step::Step;
use crate::shard::read::disk::RANGES_MAX;
use crate::shard::read::reply::busy_reply;
use crate::shard::read::{PendingRead, ReadConsumer, Reader};

impl Reader {
    /// Starts fetching a read's records from the tier.
    pub(crate) fn fetch_from_tier(&mut self, step: &mut Step<'_>, read: PendingRead) {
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
            _ if read.is_narrow => (0, 1),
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

    /// Starts to search the indexes of the chunks for a read's next record.
    pub(crate) fn survey_tier(&mut self, step: &mut Step<'_>, mut read: PendingRead) {
        let id = step.log.begin_read();
        let query = TierQuery::single_record(read.target.group, read.stored_in(), read.next_seq_num);
        let query = TierQuery { arrived_s: read.arrived_s, ..query };
        let distant_max = if read.search().is_uploaded { DISTANT_CHUNKS_MAX } else { RECENT_CHUNKS_MAX };
        self.reads.insert(id, ReadConsumer::Tier(read));
        step.effects.push(Effect::Tier(TierJob::Survey(SurveyJob { id: id.0, query, distant_max })));
    }

    /// Returns the read whose fetch or survey has completed, unless it has been cancelled.
    pub(crate) fn end_tier_job(&mut self, step: &mut Step<'_>, id: u64) -> Option<PendingRead> {
        step.log.end_read();
        let Some(ReadConsumer::Tier(read)) = self.reads.remove(&LogReadId(id)) else {
            unreachable!("only requested reads complete")
        };
        self.cancelled_fetches.release(read.holder(), read.is_cancelled.into());
        Some(read).filter(|read| !read.is_cancelled)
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
pub(crate) fn is_at_timed_skip(step: &Step<'_>, read: &PendingRead) -> bool {
    let Ok(Some(stream_ref)) = step.groups.find_stream(step.cx, &read.target) else { return false };
    let stream = step.groups.stream(stream_ref).applied;
    read.base.is_none() && stream.trim_point <= read.next_seq_num && stream.skipped.time_at(read.next_seq_num).is_some()
}

/// The maximum number of batches per tier read. Their frames, with the rows at both ends, fit a step's scan
/// budget.
const BATCHES_MAX: usize = 4;
/// The chunks that a survey searches for a record that is not known to be uploaded. Its arrival time is accurate.
const RECENT_CHUNKS_MAX: usize = 32;
/// While a holder has this many cancelled fetches in flight, its further reads from the tier fail with
/// `Unavailable::Busy`. The worker has released the memory of a cancelled follow, so nothing else limits them.
pub(crate) const CANCELLED_FETCHES_MAX: usize = 128;
