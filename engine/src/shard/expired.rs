//! Age-based retention for records whose index entries are in tables.
//!
//! The expiry point of such a stream is found by searching the tables for its first unexpired row.

use std::sync::Arc;

use model::mutation::Mutation;
use model::{GroupId, StreamId};
use table::{Block, BlockAt, Goal, Lookup, Row, Seek, Step};

use crate::event::{Effects, Now};
use crate::log::SegmentNo;
use crate::shard::Shard;
use crate::shard::read::Waiting;
use crate::shard::state::now_s;
use crate::shard::tables::{SWEEP_LOOKS, TABLE_BLOCK_BYTES};
use crate::shard::timer::Chore;
use crate::stream::state::Stream;

/// A search for the first unexpired row of a stream.
#[derive(Debug, Clone)]
pub(crate) struct Expiry {
    pub(crate) whose: (GroupId, StreamId),
    /// The value of [`crate::shard::tables::Tables::relocation_epoch`] when the search started.
    pub(crate) moves: u64,
    /// The first sequence number indexed in memory when the search started. The search covers only the numbers below
    /// it.
    pub(crate) end_seq_num: u64,
    /// The arrival time, in seconds, up to which records had expired when the search started.
    pub(crate) cutoff_s: u32,
    pub(crate) lookup: Lookup,
}

impl Shard {
    /// Starts a search for a stream's expired records in the tables, unless too many searches are in progress.
    pub(crate) fn seek_expired(&mut self, now: Now, whose: (GroupId, StreamId), cutoff_s: u32, effects: &mut Effects) {
        if self.tables.expiries.len() >= EXPIRIES_MAX || self.tables.expiries.contains(&whose) {
            return;
        }
        let place = self.state.group(whose.0).expect("the due stream belongs to a group of this shard");
        let stream = self.state.groups[place].agreed.catalog.get(whose.1).expect("a due stream exists");
        let Some(cold) = stream.index.cold() else { return };
        if Mutation::ExpiredFromTier.is_on() && self.config.has_tier {
            return;
        }
        let goal = Goal::ArrivedAfter(cutoff_s);
        let seek = Seek { group: whose.0, stream: whose.1, from_seq_num: stream.trim_point, goal };
        let lookup = self.tables.lookup(seek, (cold.first, cold.last));
        let end_seq_num = stream.index.first_hot(stream.tail.seq_num);
        self.tables.expiries.insert(whose);
        let moves = self.tables.moves();
        self.expiry_on(now, Expiry { whose, moves, end_seq_num, cutoff_s, lookup }, None, effects);
    }

    pub(crate) fn expiry_on(
        &mut self,
        now: Now,
        mut expiry: Expiry,
        fetched: Option<(BlockAt, Block)>,
        effects: &mut Effects,
    ) {
        // Rows were relocated during the search, and a missing row must not be mistaken for an expired one.
        if expiry.moves != self.tables.moves() {
            return self.expiry_failed(expiry.whose);
        }
        let mut looks_left = SWEEP_LOOKS;
        let Self { tables, space, .. } = self;
        let blocks = |at| match &fetched {
            Some((here, block)) if *here == at => Some(block.clone()),
            Some(_) | None => tables.cache.get(at),
        };
        let keep = |row: &Row| space.knows(SegmentNo(row.place.file.0));
        match expiry.lookup.step(blocks, keep, &mut looks_left) {
            Step::Need(at) => {
                let offset = self.tables.offset(at).expect("a table is kept while it is being read");
                self.read_table(Waiting::Expiry(Box::new(expiry), at), (at.table, offset, TABLE_BLOCK_BYTES), effects);
            }
            Step::Paused => self.expiry_on(now, expiry, fetched, effects),
            Step::Found(row) => self.found_young(now, &expiry, Some(&row)),
            Step::Nothing => self.found_young(now, &expiry, None),
        }
    }

    /// Abandons a search. It is retried at the stream's next deadline.
    pub(crate) fn expiry_failed(&mut self, whose: (GroupId, StreamId)) {
        self.tables.expiries.remove(&whose);
    }

    /// Handles the result of a search. `row` is the first unexpired row, or `None` if all searched rows have expired.
    fn found_young(&mut self, now: Now, expiry: &Expiry, row: Option<&Row>) {
        let Expiry { whose, end_seq_num, .. } = *expiry;
        self.tables.expiries.remove(&whose);
        let Some(place) = self.state.group(whose.0) else { return };
        let Some(config) = self.state.groups[place].view(whose.1).map(|view| Arc::clone(view.config())) else { return };
        let Some(stream) = self.state.groups[place].agreed.catalog.get_mut(whose.1) else { return };
        if Stream::expiry_cutoff_s(&config, now_s(now)) < Some(expiry.cutoff_s) {
            // The retention period was extended during the search. Retry at the stream's next deadline.
            return;
        }
        let first_hot = stream.index.first_hot(stream.tail.seq_num);
        let up_to = match row {
            Some(row) => {
                stream.index.age_cold(row.arrived_s);
                row.key.first_seq_num.min(first_hot)
            }
            // Entries flushed to tables since the search started were not examined.
            None if first_hot != end_seq_num => end_seq_num,
            None => stream.expired_up_to(&config, now_s(now)).min(stream.tail.seq_num),
        };
        self.chores.push_back(Chore::Expire(place, whose.1, up_to));
    }
}

/// The maximum number of concurrent expiry searches.
const EXPIRIES_MAX: usize = 64;

#[cfg(test)]
mod tests {
    use model::StreamId;
    use model::config::{RetentionPolicy, StreamConfig};

    use crate::event::{Op, StreamSpec};
    use crate::shard::rig::{Rig, target};

    #[test]
    fn what_leaves_memory_while_expired_records_are_looked_for_is_not_among_them() {
        let mut rig = Rig::new();
        let config = StreamConfig { retention: Some(RetentionPolicy::AgeSecs(60)), ..StreamConfig::default() };
        let spec = StreamSpec { config: config.resolve(&StreamConfig::default()).into(), cipher: None };
        rig.ask(Op::CreateStream { target: target("s"), spec, request_key: None });
        rig.append("s", &[b"old"]);
        // Without a younger record in the table, no search would be needed.
        rig.pass(30_000);
        rig.leave_segment();
        rig.held_reads = Some(Vec::new());
        rig.pass(40_000);
        assert_eq!(rig.held_reads.as_ref().map(Vec::len), Some(1), "a table block was requested");
        rig.append("s", &[b"young"]);
        rig.leave_segment();
        let (_, stream) = rig
            .shard
            .state
            .groups
            .iter()
            .find_map(|g| {
                let id: StreamId = g.agreed.catalog.find(model::BasinId(1), &target("s").stream)?;
                Some((id, g.agreed.catalog.get(id)?))
            })
            .expect("the stream exists");
        assert!(stream.index.entries().is_empty(), "all index entries were flushed");
        rig.do_held_reads();
        rig.pass(3_000);
        let bodies: Vec<_> = rig.read_all("s", 1).into_iter().map(|(_, body)| body).collect();
        assert_eq!(bodies, [b"young"]);
    }
}
