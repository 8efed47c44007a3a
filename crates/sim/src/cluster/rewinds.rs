//! The effect of a rewind on the clients and their oracles. See [`crate::rewind`].

use std::collections::BTreeMap;

use model::GroupId;
use model::lineage::restores_between;

use super::divergence::SKIPPED_COUNT;
use super::{Actor, Cluster, PendingClusterRequest};
use crate::payload::Attempt;
use crate::rewind::Rewind;

impl Cluster {
    /// Marks the knowledge of the oracles, and sometimes confirms the latest rewind.
    pub(super) fn drive_marks(&mut self) {
        if !self.has_faults && !self.is_loss_in_progress() {
            return;
        }
        self.schedule_actor(Actor::Marks, MARK_INTERVAL_US);
        if self.rng.one_in(MARKS_PER_CONFIRMATION) {
            self.confirm_restore();
        }
        self.tokens.mark(self.oracle.written_index(GroupId::METADATA), self.now_us);
        for stream in 0..self.streams.len() {
            let index = self.oracle.written_index(self.target(stream).group);
            let history = &mut self.streams[stream];
            history.lease_marks.push(index, history.lease);
        }
        if let Some(workload) = &mut self.kafka {
            workload.mark(&|group| self.oracle.written_index(group));
        }
    }

    /// Releases a group from all that it has done after an entry. The clients that remember sequence numbers start
    /// again, because those may repeat. All others stay active.
    pub(super) fn forget_entries_after(&mut self, group: GroupId, index: u64) {
        self.note(0, format_args!("and all others may lose the entries of {group:?} after {index}"));
        self.oracle.acknowledged.clear();
        for stream in self.streams_of(group) {
            self.rewind_stream(stream, index);
        }
        if group == GroupId::METADATA {
            self.tokens.rewind(index);
            self.upgrade.on_rewind();
        }
        self.rewind_keyed_clients(group);
        self.rewind_consumers(group, index);
        if let Some(workload) = &mut self.kafka {
            workload.rewind(Rewind { group, index, skips: SKIPPED_COUNT > 0 });
        }
    }

    /// Notes that the streams of a group skip sequence numbers now, at the end of the records that they keep.
    pub(super) fn expect_skips(&mut self, group: GroupId) {
        self.rewind_keyed_clients(group);
        for stream in self.streams_of(group) {
            let history = &mut self.streams[stream];
            history.skips.expect(history.acked_end, SKIPPED_COUNT.into(), self.last_token);
            history.rewound_us = self.now_us;
        }
    }

    /// Returns a sequence number that a stream reaches with the entries up to `index`. `attempts` are its known
    /// batches, by first sequence number.
    pub(super) fn kept_end(&self, attempts: &BTreeMap<u64, Attempt>, index: u64) -> u64 {
        let is_kept = |&(first, attempt): &(&u64, &Attempt)| {
            self.holders(*attempt, *first).first().is_some_and(|(_, stored)| stored.index <= index)
        };
        attempts.iter().rfind(is_kept).map_or(0, |(first, _)| first + 1)
    }

    /// Releases the objects from before the latest rewind, as `millrace tier confirm-restore` does.
    pub(super) fn confirm_restore(&mut self) {
        if !self.are_copies_at_rest() || self.has_lost_nodes() || !self.is_tier_current() {
            return;
        }
        for group in self.groups() {
            let term = self.tier.catalog_term(group);
            let earlier = self.tier.confirmed_terms.insert(group, term).unwrap_or(0);
            if restores_between(earlier, term) > 0 {
                self.counts.confirmations += 1;
                self.note(0, format_args!("confirms the rewind of {group:?} in term {term}"));
            }
        }
    }

    fn streams_of(&self, group: GroupId) -> Vec<usize> {
        (0..self.streams.len()).filter(|stream| self.target(*stream).group == group).collect()
    }

    fn rewind_stream(&mut self, stream: usize, index: u64) {
        let end = self.kept_end(&self.streams[stream].acked, index);
        let history = &mut self.streams[stream];
        let read_end = history.read.last_key_value().map_or(0, |(first, _)| first + 1);
        history.skips.on_rewind(history.acked_end.max(read_end));
        history.acked.retain(|first, _| *first < end);
        history.read.retain(|first, _| *first < end);
        history.acked_end = end;
        // The survivor also applies entries that the lost nodes had overwritten.
        history.rejected.clear();
        history.inputs.clear();
        for request in self.pending.values_mut() {
            use PendingClusterRequest::{Append, Fenced, Tail};
            if let Append(context) | Fenced(context, _) | Tail(context) = request
                && context.stream == stream
            {
                context.acked_before = context.acked_before.min(end);
            }
        }
        self.rewind_lease(stream, index);
        self.restart_sessions(stream);
        self.restart_readers(stream);
        self.restart_writers(stream);
    }
}

const MARK_INTERVAL_US: u64 = 100_000;
/// About half of the rewinds are confirmed before the next one.
const MARKS_PER_CONFIRMATION: u64 = 200;
