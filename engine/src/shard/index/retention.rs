//! Age-based retention for records whose index entries are in tables.
//!
//! The expiry point of such a stream is found by searching the tables for its first unexpired row.

use std::sync::Arc;

use model::planted_bugs::planted;
use model::{GroupId, StreamId};
use table::{Block, BlockId, CursorStep, Lookup, Row, Seek, SeekGoal};

use crate::event::Now;
use crate::shard::groups::step::Step;
use crate::shard::groups::tasks::BackgroundTask;
use crate::shard::groups::{Groups, now_s};
use crate::shard::index::tables::SCAN_BATCH_ROWS;
use crate::shard::index::{IndexRead, Indexer};
use crate::stream::state::Stream;

/// A search for the first unexpired row of a stream.
#[derive(Debug, Clone)]
pub(crate) struct ExpirySearch {
    pub(crate) stream_key: (GroupId, StreamId),
    /// The value of [`crate::shard::index::tables::Tables::relocation_epoch`] when the search started.
    pub(crate) relocation_epoch: u64,
    /// The first sequence number indexed in memory when the search started. The search covers only the numbers below
    /// it.
    pub(crate) end_seq_num: u64,
    /// The arrival time, in seconds, up to which records had expired when the search started.
    pub(crate) cutoff_s: u32,
    pub(crate) lookup: Lookup,
}

impl Indexer {
    /// Starts a search for a stream's expired records in the tables, unless too many searches are in progress.
    pub(crate) fn start_expiry_search(&mut self, step: &mut Step<'_>, stream_key: (GroupId, StreamId), cutoff_s: u32) {
        if self.tables.expiries.len() >= EXPIRIES_MAX || self.tables.expiries.contains(&stream_key) {
            return;
        }
        let stream = step.groups.applied_stream(stream_key.0, stream_key.1).expect("a due stream exists");
        let Some(cold) = planted!(stream.index.cold(), ExpiredFromTier => None) else { return };
        let goal = SeekGoal::ArrivedAfter(cutoff_s);
        let seek = Seek { group: stream_key.0, stream: stream_key.1, from_seq_num: stream.trim_point, goal };
        let lookup = self.tables.lookup(seek, cold.first..=cold.last);
        let end_seq_num = stream.index.first_hot(stream.tail.seq_num);
        self.tables.expiries.insert(stream_key);
        let relocation_epoch = self.tables.relocation_epoch();
        self.advance_expiry_search(
            step,
            ExpirySearch { stream_key, relocation_epoch, end_seq_num, cutoff_s, lookup },
            None,
        );
    }

    pub(super) fn advance_expiry_search(
        &mut self,
        step: &mut Step<'_>,
        mut expiry: ExpirySearch,
        fetched: Option<(BlockId, Block)>,
    ) {
        // Rows were relocated during the search, and a missing row must not be mistaken for an expired one.
        if expiry.relocation_epoch != self.tables.relocation_epoch() {
            return self.abandon_expiry_search(expiry.stream_key);
        }
        let mut scan_budget = SCAN_BATCH_ROWS;
        match self.step_lookup(step.log, &mut expiry.lookup, fetched.as_ref(), &mut scan_budget) {
            CursorStep::NeedBlock(at) => {
                let id = self.tables.read_block(step, at);
                self.index_reads.insert(id, IndexRead::Expiry(Box::new(expiry), at));
            }
            CursorStep::Paused => self.advance_expiry_search(step, expiry, fetched),
            CursorStep::Found(row) => self.finish_expiry_search(step.groups, step.now, &expiry, Some(&row)),
            CursorStep::Done => self.finish_expiry_search(step.groups, step.now, &expiry, None),
        }
    }

    /// Abandons a search. It is retried at the stream's next deadline.
    pub(super) fn abandon_expiry_search(&mut self, stream_key: (GroupId, StreamId)) {
        self.tables.expiries.remove(&stream_key);
    }

    /// Handles the result of a search. `row` is the first unexpired row, or `None` if all searched rows have expired.
    fn finish_expiry_search(&mut self, groups: &mut Groups, now: Now, expiry: &ExpirySearch, row: Option<&Row>) {
        let ExpirySearch { stream_key, end_seq_num, .. } = *expiry;
        self.tables.expiries.remove(&stream_key);
        let Some(slot) = groups.slot(stream_key.0) else { return };
        let Some(config) = groups[slot].view(stream_key.1).map(|view| Arc::clone(view.config())) else {
            return;
        };
        let Some(stream) = groups[slot].applied.streams.get_local_mut(stream_key.1) else { return };
        if Stream::expiry_cutoff_s(&config, now_s(now)) < Some(expiry.cutoff_s) {
            // The retention period was extended during the search. Retry at the stream's next deadline.
            return;
        }
        let first_hot = stream.index.first_hot(stream.tail.seq_num);
        let up_to = match row {
            Some(row) => {
                stream.index.set_cold_arrival(row.arrived_s);
                row.key.first_seq_num.min(first_hot)
            }
            // Entries flushed to tables since the search started were not examined.
            None if first_hot != end_seq_num => end_seq_num,
            None => stream.expired_up_to(&config, now_s(now)).min(stream.tail.seq_num),
        };
        if up_to > stream.trim_point {
            stream.record_retention(now_s(now));
        }
        groups.queue_task(BackgroundTask::Expire(slot, stream_key.1, up_to));
    }
}

/// The maximum number of concurrent expiry searches.
pub(super) const EXPIRIES_MAX: usize = 64;

#[cfg(test)]
mod tests {
    use model::StreamId;
    use model::config::{RetentionPolicy, StreamConfig};

    use crate::event::{Op, StreamSpec};
    use crate::shard::test_harness::{Rig, target};

    #[test]
    fn records_flushed_during_an_expiry_search_are_not_expired() {
        let mut rig = Rig::new();
        let config = StreamConfig { retention: Some(RetentionPolicy::AgeSecs(60)), ..StreamConfig::default() };
        let spec = StreamSpec { config: config.resolve(&StreamConfig::default()).into(), cipher: None };
        rig.request(Op::CreateStream { target: target("s"), spec, request_key: None });
        rig.append("s", &[b"old"]);
        // Without a younger record in the table, no search would be needed.
        rig.advance_time(30_000);
        rig.fill_segment();
        rig.held_reads = Some(Vec::new());
        rig.advance_time(40_000);
        assert_eq!(rig.held_reads.as_ref().map(Vec::len), Some(1), "a table block was requested");
        rig.append("s", &[b"young"]);
        rig.fill_segment();
        let (_, stream) = rig
            .shard
            .groups
            .iter()
            .find_map(|g| {
                let id: StreamId = g.applied.streams.find(model::BasinId(1), &target("s").stream)?;
                Some((id, g.applied.streams.get(id)?))
            })
            .expect("the stream exists");
        assert!(stream.index.entries().is_empty(), "all index entries were flushed");
        rig.run_held_reads();
        rig.advance_time(3_000);
        let bodies: Vec<_> = rig.read_all("s", 1).into_iter().map(|(_, body)| body).collect();
        assert_eq!(bodies, [b"young"]);
    }
}
