//! Idempotent appends: finds the retries of writers, and evicts idle writers
//! (docs/contributors/design/clients.md#idempotent-appends).

use std::collections::BTreeMap;

use model::planted_bugs::planted;
use model::writer::AppendWriter;
use model::{Holder, Unavailable};

use crate::event::Append;
use crate::shard::Dispatcher;
use crate::shard::group_slot::GroupSlot;
use crate::shard::groups::group::Group;
use crate::shard::groups::lookup::{PendingFailure, StreamRef};
use crate::shard::groups::now_s;
use crate::shard::groups::step::Step;
use crate::stream::writers::StoredBatch;

impl Dispatcher {
    /// Returns the stored batch if `append` is a retry, and `None` if its writer permits it.
    pub(super) fn find_by_writer(
        step: &Step<'_>,
        stream_ref: StreamRef,
        append: &Append,
        writer: &AppendWriter,
    ) -> Result<Option<StoredBatch>, PendingFailure> {
        let stream = step.groups.stream(stream_ref);
        let tail = stream.next().seq_num;
        let writers = stream.applied.writers();
        match writers.check(stream.staged_batches(), tail, writer) {
            Ok(original) => Ok(planted!(original, ConditionsBeforeRetry =>
                original.filter(|_| append.match_seq_num.is_none_or(|expected| expected == tail)))),
            // Only a session keeps its batches in order.
            Err(_) if append.session.is_none() && writers.is_early(stream.staged_batches(), tail, writer) => {
                Err((Unavailable::EarlyBatch.into(), step.groups.apply_point(stream_ref)))
            }
            Err(rejected) => Err((rejected.into(), step.groups.apply_point(stream_ref))),
        }
    }

    /// Keeps the shard within its memory for writers, after a batch of one was applied.
    ///
    /// The limit is not divided among the groups, so one busy group can use the memory that the others leave.
    pub(super) fn limit_writers(&mut self, step: &mut Step<'_>) {
        self.unchecked_writer_batches += 1;
        if self.unchecked_writer_batches < CHECK_INTERVAL_BATCHES {
            return;
        }
        self.unchecked_writer_batches = 0;
        let batches_max = step.cx.config.writers_bytes_max / WRITER_BYTES;
        let batches_of = |group: &Group| group.applied.streams.writer_batches_count();
        // Evicting more than was added removes any excess that a recovery or a snapshot has brought.
        for _ in 0..2 * CHECK_INTERVAL_BATCHES / GROUP_EVICTIONS_MAX {
            let excess = step.groups.iter().map(batches_of).sum::<usize>().saturating_sub(batches_max);
            if excess == 0 {
                return;
            }
            let largest = group_of_largest_holder(step).expect("a group has the excess");
            let streams = &mut step.groups[largest].applied.streams;
            streams.forget_batches(excess.min(GROUP_EVICTIONS_MAX));
            step.cx.stats.writers_evicted_early_total += streams.take_early_evictions();
            step.cx.work.add(GROUP_EVICTIONS_MAX as u64);
        }
    }

    /// Evicts a limited number of idle writers, whether or not this node leads their groups.
    pub(crate) fn evict_idle_writers(step: &mut Step<'_>) {
        let Some(cutoff_s) = now_s(step.now).checked_sub(step.cx.config.writer_idle_s) else { return };
        if step.groups.summary().idlest_writer_s.is_none_or(|active_s| active_s > cutoff_s) {
            return;
        }
        let mut budget = EVICTIONS_MAX;
        for group in step.groups.iter_mut() {
            budget -= group.applied.streams.evict_idle_writers(cutoff_s, budget);
        }
        step.cx.work.add((EVICTIONS_MAX - budget) as u64);
    }

    /// Returns the time at which the next writer becomes idle, in Unix seconds.
    pub(crate) fn next_idle_writer_s(step: &mut Step<'_>) -> Option<u32> {
        let idlest_s = step.groups.summary().idlest_writer_s;
        idlest_s.map(|active_s| active_s.saturating_add(step.cx.config.writer_idle_s))
    }
}

/// Returns the group in which the shard's largest holder of writers has the most batches.
///
/// Only the largest holder of each group counts, so the work does not grow with the number of holders.
fn group_of_largest_holder(step: &Step<'_>) -> Option<GroupSlot> {
    let largest_in = |group: &Group| group.applied.streams.largest_writer_holder();
    let mut totals = BTreeMap::<Holder, usize>::new();
    for (batches_count, holder) in step.groups.iter().filter_map(largest_in) {
        *totals.entry(holder).or_default() += batches_count;
    }
    let rank = |group: &&Group| largest_in(group).map(|(batches_count, holder)| (totals[&holder], batches_count));
    step.groups.iter().max_by_key(rank).map(|group| group.slot)
}

/// The maximum number of idle writers that one step evicts.
const EVICTIONS_MAX: usize = 128;
/// The memory of a writer with one batch, in bytes. Each further batch takes far less, but counts the same.
const WRITER_BYTES: usize = 288;
/// The batches between two checks of the shard's memory for writers. A check visits all groups.
const CHECK_INTERVAL_BATCHES: usize = 64;
/// The batches that a group loses before the largest group is determined again.
const GROUP_EVICTIONS_MAX: usize = 16;
