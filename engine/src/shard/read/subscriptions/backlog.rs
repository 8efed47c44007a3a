//! The order in which a member gets the streams whose next records are in the tier
//! (docs/contributors/design/tier.md#sweeps).
//!
//! A chunk has records of many streams, sorted by stream. If the streams took turns wherever their next records are,
//! each would download the same bytes again. So the leader looks up the arrival time of each stream's next record,
//! which selects a *sweep*: a few consecutive chunks. It serves the oldest sweep first, in the order of the stream IDs.

use std::collections::{BTreeSet, VecDeque};

use model::StreamId;
use model::consumer::ConsumerId;
use table::{Block, BlockId, CursorStep, Lookup, Seek, SeekGoal};

use crate::shard::groups::group::Group;
use crate::shard::index::Indexer;
use crate::shard::log::Log;
use crate::stream::index::IndexEntry;

/// The streams that wait for a turn in the slow lane, and some that no longer do.
#[derive(Debug, Default)]
pub(super) struct SlowQueue {
    /// The streams whose next records have not been looked up.
    unlocated: VecDeque<StreamId>,
    /// The stream that is being looked up.
    locating: Option<StreamId>,
    /// The streams whose next records are in the tier, each with the start of its sweep in Unix seconds.
    swept: BTreeSet<(u32, StreamId)>,
    /// Probes, and other streams that must not wait for the sweeps, nor hold them up.
    unordered: VecDeque<StreamId>,
    is_unordered_next: bool,
}

/// The location of a stream's next record.
#[derive(Debug, Clone, Copy)]
pub(super) enum Place {
    Local,
    /// It is in the sweep that starts at this time, in Unix seconds.
    Sweep(u32),
    Unknown,
}

/// A search of the index tables for the [`Place`] of a record.
#[derive(Debug)]
pub(super) struct PlaceSearch(Lookup);

impl SlowQueue {
    pub(super) fn len(&self) -> usize {
        self.unlocated.len() + self.swept.len() + self.unordered.len()
    }

    pub(super) fn push_unlocated(&mut self, stream: StreamId) {
        self.unlocated.push_back(stream);
    }

    pub(super) fn push_swept(&mut self, start_s: u32, stream: StreamId) {
        self.swept.insert((start_s, stream));
    }

    pub(super) fn push_unordered(&mut self, stream: StreamId) {
        self.unordered.push_back(stream);
    }

    pub(super) fn may_locate(&self) -> bool {
        self.locating.is_none() && !self.unlocated.is_empty()
    }

    /// Returns the next stream to look up. There is no other until [`Self::end_locating`].
    pub(super) fn start_locating(&mut self) -> Option<StreamId> {
        if !self.may_locate() {
            return None;
        }
        self.locating = self.unlocated.pop_front();
        self.locating
    }

    /// Returns false if the stream was not being looked up.
    pub(super) fn end_locating(&mut self, stream: StreamId) -> bool {
        self.locating.take_if(|locating| *locating == stream).is_some()
    }

    pub(super) fn may_pop(&self) -> bool {
        !self.swept.is_empty() || !self.unordered.is_empty()
    }

    /// Returns the stream for the next turn. The sweeps and the other streams alternate.
    pub(super) fn pop(&mut self) -> Option<StreamId> {
        self.is_unordered_next = !self.is_unordered_next;
        if self.swept.is_empty() || (self.is_unordered_next && !self.unordered.is_empty()) {
            return self.unordered.pop_front();
        }
        self.swept.pop_first().map(|(_, stream)| stream)
    }

    pub(super) fn retain(&mut self, is_kept: impl Fn(&StreamId) -> bool) {
        self.unlocated.retain(&is_kept);
        self.swept.retain(|(_, stream)| is_kept(stream));
        self.unordered.retain(&is_kept);
    }
}

impl PlaceSearch {
    /// Searches the first record from `seq_num` on that the consumer has not committed. Returns `None` if the stream
    /// has no records in the tables.
    pub(super) fn new(
        indexer: &Indexer,
        group: &Group,
        consumer: ConsumerId,
        id: StreamId,
        seq_num: u64,
    ) -> Option<Self> {
        let stream = group.applied.streams.get(id)?;
        let cold = stream.index.cold()?;
        let from_seq_num = seq_num.max(stream.committed_by(consumer)).max(stream.trim_point);
        let seek = Seek { group: group.id, stream: id, from_seq_num, goal: SeekGoal::Any };
        Some(Self(indexer.tables().lookup(seek, cold.first..=cold.last)))
    }

    /// Continues the search.
    ///
    /// # Errors
    /// The table block that the next call must receive as `fetched`.
    pub(super) fn advance(
        &mut self,
        log: &Log,
        indexer: &mut Indexer,
        group: &Group,
        fetched: Option<&(BlockId, Block)>,
    ) -> Result<Place, BlockId> {
        let mut rows_max = u32::MAX;
        match indexer.step_lookup(log, &mut self.0, fetched, &mut rows_max) {
            CursorStep::Found(row) if log.is_evicted(&IndexEntry::from_row(&row, log.geometry())) => {
                Ok(Place::Sweep(group.applied.tiered.chunks.sweep_start_s(row.arrived_s)))
            }
            CursorStep::Found(_) => Ok(Place::Local),
            CursorStep::Done | CursorStep::Paused => Ok(Place::Unknown),
            CursorStep::NeedBlock(at) => Err(at),
        }
    }
}
