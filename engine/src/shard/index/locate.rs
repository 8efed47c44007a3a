//! Finds which of a stream's records are on the local disk and which are in the tier, for `Op::DescribeStream`. It uses
//! a binary search.
//!
//! Segments are uploaded and evicted from oldest to newest, so each part has one boundary. Every probe looks up one
//! index entry and at least halves the interval, so the search takes at most 64 probes for each boundary. It reads
//! local table blocks, and neither records nor the tier. While a stalled group keeps an old segment on disk, the search
//! may report later records as local although they are evicted.

use std::ops::Range;

use bytes::Bytes;
use model::{Failure, StreamId, Unavailable};
use table::{Block, BlockId, CursorStep, Lookup, Seek, SeekGoal};

use crate::event::{Effects, ReadFailure, Reply, ReplyTo, StreamLayout};
use crate::shard::group_slot::GroupSlot;
use crate::shard::groups::Groups;
use crate::shard::groups::step::Step;
use crate::shard::index::{IndexRead, Indexer};
use crate::shard::log::Log;
use crate::stream::index::IndexEntry;
use crate::stream::state::Stream;

/// A search in progress, with the reply that it completes.
#[derive(Debug)]
pub(crate) struct LayoutSearch {
    to: ReplyTo,
    layout: StreamLayout,
    /// The stream's group.
    slot: GroupSlot,
    /// The stream itself, and then its base if it has one.
    parts: Vec<Boundaries>,
    /// The probe that waits for a table block.
    lookup: Option<Lookup>,
}

/// The sequence numbers of one stream whose location is still unknown.
#[derive(Debug)]
struct Boundaries {
    stream: StreamId,
    end_seq_num: u64,
    /// Earlier records are evicted, and later ones are on disk.
    evicted: Range<u64>,
    /// Earlier records are in the tier, and later ones are not.
    uploaded: Range<u64>,
}

/// The outcome of a probe.
enum Probe {
    /// The index entry, and the sequence number at which it ends.
    Found(IndexEntry, u64),
    Missing,
    NeedBlock(BlockId),
}

impl LayoutSearch {
    /// Creates a search in `stream`, whose ranges `layout` has.
    pub(crate) fn new(to: ReplyTo, layout: StreamLayout, slot: GroupSlot, stream: &Stream) -> Box<Self> {
        let own = (stream.id, layout.own.start..layout.own.end);
        let ranges = [own].into_iter().chain(stream.base.iter().flat_map(|link| link.ranges()));
        let parts = ranges
            .map(|(stream, all)| Boundaries { stream, end_seq_num: all.end, evicted: all.clone(), uploaded: all })
            .collect();
        Box::new(Self { to, layout, slot, parts, lookup: None })
    }

    /// Returns whether the records of an index entry are absent from the disk, and whether they are in the tier.
    fn locate(&self, log: &Log, groups: &Groups, entry: &IndexEntry) -> (bool, bool) {
        let is_evicted = log.is_evicted(entry);
        let group = &groups[self.slot];
        (is_evicted, is_evicted || group.uploads.pending.is_uploaded_to(entry.end()))
    }

    fn finish(self, effects: &mut Effects) {
        let Self { to, mut layout, parts, .. } = self;
        let (own, base) = parts.split_at(1);
        for (range, parts) in [&mut layout.own].into_iter().chain(&mut layout.base).zip([own, base]) {
            range.disk_start = range.start;
            range.tier_end = range.start;
            let mut start = range.start;
            for part in parts {
                // During a pass, the first parts are the newest, and the layout may omit some of their copies.
                if part.evicted.start > start {
                    range.disk_start = part.evicted.start;
                }
                // Only uploaded records are ever evicted.
                if range.tier_end == start {
                    range.tier_end = part.uploaded.start.max(part.evicted.start);
                }
                start = part.end_seq_num;
            }
        }
        effects.reply(to, Reply::Layout(Box::new(layout)));
    }
}

impl Boundaries {
    /// Returns the sequence number to probe next, or `None` if both boundaries are known.
    fn next_probe(&self) -> Option<u64> {
        let unknown = [&self.evicted, &self.uploaded].into_iter().find(|unknown| !unknown.is_empty())?;
        Some(unknown.start + (unknown.end - unknown.start) / 2)
    }

    /// Records the location of `seq_num`, which it shares with `neighbours`.
    fn record(&mut self, seq_num: u64, neighbours: &Range<u64>, is_evicted: bool, is_uploaded: bool) {
        for (unknown, is_before_boundary) in [(&mut self.evicted, is_evicted), (&mut self.uploaded, is_uploaded)] {
            match (unknown.contains(&seq_num), is_before_boundary) {
                (true, true) => unknown.start = neighbours.end.clamp(seq_num + 1, unknown.end),
                (true, false) => unknown.end = neighbours.start.clamp(unknown.start, seq_num),
                (false, _) => {}
            }
        }
    }
}

impl Indexer {
    /// Starts a search, unless too many are in progress.
    pub(crate) fn start_layout_search(&mut self, step: &mut Step<'_>, search: Box<LayoutSearch>) {
        if self.index_reads.values().filter(|read| matches!(read, IndexRead::Layout(..))).count() >= SEARCHES_MAX {
            return step.effects.reply(search.to, retry_reply());
        }
        self.advance_layout_search(step, search, None);
    }

    /// Continues a search with the table block that it requested.
    pub(super) fn on_layout_block_read(
        &mut self,
        step: &mut Step<'_>,
        search: Box<LayoutSearch>,
        at: BlockId,
        result: Result<Bytes, ReadFailure>,
    ) {
        match self.verify_and_cache(at, result) {
            Ok(block) => self.advance_layout_search(step, search, Some((at, block))),
            Err(ReadFailure::Device(reason) | ReadFailure::Truncated(reason)) if self.tables.rebuilder.is_stalled() => {
                step.effects.reply(search.to, Reply::Failed(Failure::Corrupt(reason)));
            }
            Err(_) => step.effects.reply(search.to, retry_reply()),
        }
    }

    fn advance_layout_search(
        &mut self,
        step: &mut Step<'_>,
        mut search: Box<LayoutSearch>,
        fetched: Option<(BlockId, Block)>,
    ) {
        while let Some((part, seq_num)) =
            search.parts.iter().enumerate().find_map(|(at, part)| Some((at, part.next_probe()?)))
        {
            // The stream or its group may have been removed while a block was read.
            let Some(stream) =
                step.groups.get(search.slot).and_then(|group| group.applied.streams.get(search.parts[part].stream))
            else {
                return step.effects.reply(search.to, retry_reply());
            };
            step.cx.work.add(PROBE_COST);
            let (neighbours, (is_evicted, is_uploaded)) =
                match self.probe(step.log, &mut search, stream, seq_num, fetched.as_ref()) {
                    Probe::Found(entry, end) => {
                        (entry.first_seq_num..end, search.locate(step.log, step.groups, &entry))
                    }
                    Probe::Missing => (seq_num..seq_num, (false, false)),
                    Probe::NeedBlock(at) => {
                        let id = self.tables.read_block(step, at);
                        self.index_reads.insert(id, IndexRead::Layout(search, at));
                        return;
                    }
                };
            search.parts[part].record(seq_num, &neighbours, is_evicted, is_uploaded);
        }
        search.finish(step.effects);
    }

    /// Looks up the index entry of a sequence number, in memory or in the tables.
    fn probe(
        &mut self,
        log: &Log,
        search: &mut LayoutSearch,
        stream: &Stream,
        seq_num: u64,
        fetched: Option<&(BlockId, Block)>,
    ) -> Probe {
        let resumed = search.lookup.take();
        let entries = stream.index.entries();
        let Some(cold) = stream.index.cold().filter(|_| seq_num < stream.index.first_hot(stream.tail.seq_num)) else {
            let at = stream.index.entry_of(seq_num).unwrap_or(0);
            let end = entries.get(at + 1).map_or(stream.tail.seq_num, |next| next.first_seq_num);
            return entries.get(at).map_or(Probe::Missing, |entry| Probe::Found(*entry, end));
        };
        let seek = Seek { group: search.layout.group, stream: stream.id, from_seq_num: seq_num, goal: SeekGoal::Any };
        let mut lookup = resumed.unwrap_or_else(|| self.tables.lookup(seek, cold.first..=cold.last));
        let mut rows_max = u32::MAX;
        match self.step_lookup(log, &mut lookup, fetched, &mut rows_max) {
            CursorStep::Found(row) => Probe::Found(IndexEntry::from_row(&row, log.geometry()), row.end_seq_num),
            CursorStep::Done | CursorStep::Paused => Probe::Missing,
            CursorStep::NeedBlock(at) => {
                search.lookup = Some(lookup);
                Probe::NeedBlock(at)
            }
        }
    }
}

fn retry_reply() -> Reply {
    Reply::Failed(Unavailable::Busy { retry_after_ms: RETRY_AFTER_MS }.into())
}

/// The maximum number of searches that wait for a table block. The shard rejects a further request as busy.
const SEARCHES_MAX: usize = 64;
const RETRY_AFTER_MS: u32 = 50;
/// The work of one probe.
const PROBE_COST: u64 = 16;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn both_boundaries_of_a_huge_stream_are_found_with_few_probes() {
        let evicted_to = 123_456_789_000;
        let uploaded_to = u64::MAX / 3 / 1000 * 1000;
        let mut part = Boundaries { stream: StreamId(1), end_seq_num: 0, evicted: 7..u64::MAX, uploaded: 7..u64::MAX };
        let mut probes_count = 0;
        while let Some(seq_num) = part.next_probe() {
            let start = seq_num / 1000 * 1000;
            part.record(seq_num, &(start..start.saturating_add(1000)), seq_num < evicted_to, seq_num < uploaded_to);
            probes_count += 1;
        }
        assert_eq!((part.evicted.start, part.uploaded.start), (evicted_to, uploaded_to));
        assert!(probes_count <= 128, "{probes_count}");
    }
}
