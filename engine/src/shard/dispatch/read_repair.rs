//! Starts read repairs, and delivers the fetched records to the reader, the log cleaner or the tier.

use bytes::Bytes;
use model::Failure;
use table::Row;

use crate::event::Reply;
use crate::format::extent::verify_frames_from;
use crate::log::SegmentNo;
use crate::shard::Dispatcher;
use crate::shard::groups::lookup::StreamRef;
use crate::shard::groups::step::Step;
use crate::shard::raft::read_repair::{FetchedRow, RepairOutcome, RowRewriter, WantedRecords};
use crate::shard::read::{PendingRead, continue_read_with, is_peer_read};
use crate::stream::index::IndexEntry;

impl Dispatcher {
    /// Continues a read whose records are unreadable locally, from the tier or another replica. `segment` is the
    /// affected segment if known, and `problem` describes the failure.
    pub(super) fn start_read_repair(
        &mut self,
        step: &mut Step<'_>,
        read: PendingRead,
        segment: Option<SegmentNo>,
        problem: String,
    ) {
        step.cx.stats.corrupt_reads_total += 1;
        if step.cx.config.has_tier && segment.is_some_and(|segment| is_uploaded(step, &read, segment)) {
            return self.read_tier(step, read);
        }
        let stream_ref = step.groups.find_stream(step.cx, read.target()).ok().flatten();
        // A read on behalf of another replica fails here. That replica then tries the next one itself.
        let has_other_voter = |stream: &StreamRef| step.groups[stream.slot].other_voters().next().is_some();
        let Some(StreamRef { slot, .. }) = stream_ref.filter(|it| has_other_voter(it) && !is_peer_read(read.to()))
        else {
            return step.effects.reply(read.to(), Reply::Failed(Failure::Corrupt(problem)));
        };
        segment.into_iter().for_each(|segment| self.indexer.mark_corrupt(segment));
        let stream = StreamRef { slot, id: read.stored_in() };
        self.replicator.fetch_for_read(step, read, problem, stream);
    }

    /// Fetches the records of an index row that cannot be rewritten because they are corrupt locally.
    pub(super) fn fetch_row_from_peer(&mut self, step: &mut Step<'_>, row: Row, writer: RowRewriter) {
        step.cx.stats.corrupt_rewrites_total += 1;
        let fetched = self.replicator.fetch_row(step, row, writer);
        self.deliver_fetched_row(step, fetched);
    }

    /// Delivers the result for a row, if there is one, to the component that requested it.
    fn deliver_fetched_row(&mut self, step: &mut Step<'_>, fetched: Option<FetchedRow>) {
        let Some((writer, row, frames)) = fetched else { return };
        match writer {
            RowRewriter::Cleaner => self.indexer.on_row_fetched(row, frames.unwrap_or_default()),
            RowRewriter::Tier => self.tier.on_tier_row_fetched(step, &self.indexer, &row, frames),
        }
    }

    /// Retries timed-out fetches with the next replica.
    pub(super) fn poll_repair_fetches(&mut self, step: &mut Step<'_>) {
        for fetch in self.replicator.take_late_fetches(step.now) {
            let fetched = self.replicator.fetch_from_next_peer(step, fetch);
            self.deliver_fetched_row(step, fetched);
        }
    }

    /// Handles a replica's response. `frames` is empty if that replica lacks the records too.
    pub(super) fn on_repair_response(&mut self, step: &mut Step<'_>, wanted: WantedRecords, frames: &Bytes) {
        let matching = self.replicator.take_matching_fetches(wanted);
        if matching.is_empty() {
            return;
        }
        let verified = verify_frames_from(frames, 0).map(|(verified, _)| verified).unwrap_or_default();
        let found: Vec<_> = verified.iter().map(|(frame, payload, _)| (*frame, frames.slice_ref(payload))).collect();
        for fetch in matching {
            match self.replicator.advance_fetch(step, fetch, &found) {
                Some(RepairOutcome::Read(read, problem)) => {
                    if let Some(read) = continue_read_with(step, &self.indexer, read, &found, frames.len(), problem) {
                        self.run_read(step, read);
                    }
                }
                Some(RepairOutcome::Row(fetched)) => self.deliver_fetched_row(step, Some(fetched)),
                None => {}
            }
        }
    }
}

/// Returns true if the tier has the next record of a read, which is in `segment`.
fn is_uploaded(step: &Step<'_>, read: &PendingRead, segment: SegmentNo) -> bool {
    let Some(group) = step.groups.slot(read.target().group).map(|slot| &step.groups[slot]) else { return false };
    let index = group.applied.streams.get(read.stored_in()).map(|stream| &stream.index);
    let entry = index.and_then(|index| index.entries().get(index.entry_of(read.next_seq_num())?));
    group.uploads.pending.is_uploaded_to(entry.map_or_else(|| step.log.geometry().end(segment), IndexEntry::end))
}
