//! Key compaction: a leader's volatile record of the *passes* in its group. A pass is one run of the compaction job
//! over one stream, and writes the surviving records to hidden streams, the *parts* of the stream's base.
//!
//! A new leader starts without passes. The parts that no stream links to then belong to nothing, and are purged.

use std::collections::{BTreeMap, VecDeque};
use std::ops::Range;
use std::sync::Arc;

use model::StreamId;

use crate::compaction::schedule::KEPT_TOMBSTONE_MS;
use crate::event::{Now, PassFilter, PassId, PassPlan, PassSummary};
use crate::stream::base::{BaseLink, UnfinishedPass};
use crate::stream::marks::RecordMarks;
use crate::stream::state::seconds;

/// The progress of each compacted stream that has a pass, a recent failure or dirty records.
#[derive(Debug, Default)]
pub(crate) struct Passes {
    streams: BTreeMap<StreamId, StreamProgress>,
    last_number: u64,
}

/// The compaction progress of one stream.
#[derive(Debug, Default)]
pub(crate) struct StreamProgress {
    /// The arrival time of the oldest dirty record in Unix seconds, if it is known. The index gives only an estimate,
    /// which moves forward while the oldest index entry grows.
    pub(crate) dirty_since_s: Option<u32>,
    /// No pass begins before this time on the monotonic clock, because the last one failed or had no work.
    pub(crate) retry_at_us: u64,
    /// The entry with the last switch. Until it is applied, the stream's row does not show which parts are in use, so
    /// none may be purged and no pass may begin. It outlives its pass.
    pub(crate) switch_index: u64,
    pub(crate) pass: Option<Box<Pass>>,
}

/// A pass that has begun, and whose last part has not been switched to.
#[derive(Debug)]
pub(crate) struct Pass {
    pub(crate) plan: PassPlan,
    /// Identifies the compactor that runs the pass.
    pub(crate) filter: PassFilter,
    /// The owner's link after the last switch. It ignores trims during the pass, which each switch applies again.
    link: BaseLink,
    /// The part that is being written, once the first append has created it.
    pub(crate) open: Option<StreamId>,
    /// The start of that part.
    pub(crate) next_seq_num: u64,
    /// See [`BaseLink::sizes`]. It covers only the records that have been rewritten.
    pub(crate) sizes: RecordMarks,
    /// The entry with the last append to a part.
    pub(crate) last_index: u64,
    /// The parts whose switch waits for the tier.
    complete: VecDeque<CompletePart>,
    /// The time of the compactor's last request on the monotonic clock, or `None` once the last part is complete.
    pub(crate) active_us: Option<u64>,
    /// The start of the work that a failure would waste, on the monotonic clock.
    unsaved_since_us: u64,
    /// The time at which the pass began, in Unix seconds.
    began_s: u32,
    /// The number of records that the switches so far have removed.
    removed_count: u64,
}

/// A part that has all of its records, with the state of its pass at that point.
#[derive(Debug)]
struct CompletePart {
    id: StreamId,
    numbers: Range<u64>,
    last_index: u64,
    sizes: RecordMarks,
    summary: PassSummary,
}

impl Passes {
    pub(crate) const fn next_number(&mut self) -> u64 {
        self.last_number += 1;
        self.last_number
    }

    pub(crate) fn progress(&mut self, stream: StreamId) -> &mut StreamProgress {
        self.streams.entry(stream).or_default()
    }

    /// Returns the pass with this ID if it is still writing, and records its activity.
    pub(crate) fn writing(&mut self, id: PassId, now_us: u64) -> Option<&mut Pass> {
        let pass = self.streams.get_mut(&id.stream)?.pass.as_deref_mut().filter(|pass| pass.plan.id == id)?;
        *pass.active_us.as_mut()? = now_us;
        Some(pass)
    }

    /// Returns true if any pass has begun and not ended.
    pub(crate) fn is_any_running(&self) -> bool {
        self.streams.values().any(|progress| progress.pass.is_some())
    }

    /// Forgets a stream that has been removed.
    pub(crate) fn forget(&mut self, stream: StreamId) {
        self.streams.remove(&stream);
    }
}

impl StreamProgress {
    /// Drops a pass that found nothing to compact yet. The next one may find the same, so it has to wait too.
    pub(crate) fn postpone(&mut self, now_us: u64, dirty_since_s: u32) {
        let spent_us = self.pass.take().map_or(0, |pass| now_us - pass.unsaved_since_us);
        self.retry_at_us = now_us + (RETRY_FACTOR * spent_us).min(RETRY_US_MAX);
        self.dirty_since_s = Some(dirty_since_s);
    }

    /// Drops the pass. The pause before the next one grows with the work that was wasted.
    pub(crate) fn fail(&mut self, now_us: u64) {
        let spent_us = self.pass.take().map_or(0, |pass| now_us - pass.unsaved_since_us);
        self.retry_at_us = now_us + (RETRY_FACTOR * spent_us).clamp(RETRY_US_MIN, RETRY_US_MAX);
    }

    /// Adds the complete parts whose appends are in entries up to `durable_index` to the link of the pass. If there are
    /// any, returns that link and the number of records that it removes. The caller must stage the switch.
    ///
    /// The last part ends the pass.
    pub(crate) fn link_parts(&mut self, now: Now, durable_index: u64) -> Option<(BaseLink, u64)> {
        let pass = self.pass.as_deref_mut()?;
        let mut last = None;
        while pass.complete.front().is_some_and(|part| part.last_index <= durable_index) {
            last = pass.complete.pop_front().map(|part| pass.link_part(now, part));
        }
        let summary = last?;
        let removed_count = summary.removed_count - std::mem::replace(&mut pass.removed_count, summary.removed_count);
        let link = pass.link.clone();
        pass.unsaved_since_us = now.mono_us;
        if link.unfinished.is_none() {
            // The next record of a continued pass can be much older than this pass, so the index has to estimate it.
            self.dirty_since_s = summary.next_arrived_s.or((!pass.plan.is_continued).then_some(pass.began_s));
            self.pass = None;
        }
        Some((link, removed_count))
    }
}

impl Pass {
    /// Returns a pass that has written nothing. `previous` is the stream's link, and `first_seq_num` its start.
    pub(crate) fn new(
        now: Now,
        plan: PassPlan,
        filter: PassFilter,
        previous: Option<&BaseLink>,
        first_seq_num: u64,
    ) -> Self {
        let key_header = &plan.config.key_header;
        let mut link = previous.cloned().unwrap_or_else(|| BaseLink::empty(first_seq_num, Arc::clone(key_header)));
        link.trim(first_seq_num);
        link.clean_seq_num = plan.dirty_seq_num;
        if link.key_header != *key_header {
            link.key_header = Arc::clone(key_header);
            link.tombstones = RecordMarks::default();
        }
        Self {
            filter,
            open: None,
            next_seq_num: plan.first_seq_num,
            sizes: link.sizes.below(plan.first_seq_num),
            last_index: 0,
            complete: VecDeque::new(),
            active_us: Some(now.mono_us),
            unsaved_since_us: now.mono_us,
            began_s: seconds(now.wall_ms),
            removed_count: 0,
            plan,
            link,
        }
    }

    /// Returns true if the pass has created the part `id`, and has not switched to it yet.
    pub(crate) fn has_part(&self, id: StreamId) -> bool {
        self.open == Some(id) || self.complete.iter().any(|part| part.id == id)
    }

    /// Queues the open part for its switch.
    pub(crate) fn complete_part(&mut self, summary: PassSummary) {
        let id = self.open.take().expect("the part has been verified");
        let numbers = std::mem::replace(&mut self.next_seq_num, summary.written_seq_num)..summary.written_seq_num;
        self.active_us.take_if(|_| numbers.end == summary.end_seq_num);
        self.complete.push_back(CompletePart {
            id,
            numbers,
            last_index: self.last_index,
            sizes: self.sizes.clone(),
            summary,
        });
    }

    fn link_part(&mut self, now: Now, part: CompletePart) -> PassSummary {
        let CompletePart { id, numbers, mut sizes, summary, .. } = part;
        let link = &mut self.link;
        let next_seq_num = numbers.end;
        link.replace(id, numbers);
        link.clean_seq_num = link.clean_seq_num.max(next_seq_num);
        sizes.extend_totals(&link.sizes, next_seq_num);
        link.sizes = sizes;
        link.arrivals.extend(&summary.arrivals);
        // Trailing sequence numbers that have no frame expire with the last records.
        link.arrivals.push(next_seq_num, link.arrivals.last_value().unwrap_or(now.wall_ms));
        let end_seq_num = summary.end_seq_num;
        let expired_seq_num = self.plan.expired_seq_num;
        link.unfinished =
            (next_seq_num < end_seq_num).then_some(UnfinishedPass { next_seq_num, end_seq_num, expired_seq_num });
        if link.unfinished.is_none() {
            link.tombstones.forget_below(expired_seq_num);
            if expired_seq_num >= end_seq_num {
                link.tombstones.push(end_seq_num, KEPT_TOMBSTONE_MS);
            }
        }
        if summary.has_new_tombstones {
            // Their retention starts when readers can no longer see the older values.
            link.tombstones.push(next_seq_num, now.wall_ms);
        }
        summary
    }
}

const RETRY_FACTOR: u64 = 10;
const RETRY_US_MIN: u64 = 5_000_000;
const RETRY_US_MAX: u64 = 600_000_000;
