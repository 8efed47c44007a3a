//! Starts read repairs, and delivers the fetched records to the reader, the log cleaner or the tier.

use bytes::Bytes;
use model::Failure;
use table::Row;

use crate::event::{Effects, Now, Reply};
use crate::format::extent::verify_frames_from;
use crate::log::SegmentNo;
use crate::shard::Shard;
use crate::shard::groups::lookup::StreamRef;
use crate::shard::raft::read_repair::WantedRecords;
use crate::shard::raft::read_repair::{FetchedRow, RepairOutcome, RowRewriter, other_voters_count};
use crate::shard::read::{PendingRead, continue_read_with, is_peer_read};

impl Shard {
    /// Continues a read whose records are unreadable locally, from the tier or another replica. `segment` is the
    /// affected segment if known, and `problem` describes the failure.
    pub(super) fn start_read_repair(
        &mut self,
        read: PendingRead,
        (segment, problem): (Option<SegmentNo>, String),
        effects: &mut Effects,
    ) {
        self.cx.stats.corrupt_reads_total += 1;
        if self.cx.config.has_tier && segment.is_some_and(|segment| segment <= self.tier.uploaded_through()) {
            return self.reader.read_tier(&mut self.cx, &mut self.log, read, effects);
        }
        let stream_ref = self.groups.find_stream(&self.cx, read.target()).ok().flatten();
        // A read on behalf of another replica fails here. That replica then tries the next one itself.
        let Some(StreamRef { slot, .. }) =
            stream_ref.filter(|_| other_voters_count(&self.cx.config) > 0 && !is_peer_read(read.to()))
        else {
            return effects.reply(read.to(), Reply::Failed(Failure::Corrupt(problem)));
        };
        segment.into_iter().for_each(|segment| self.indexer.mark_corrupt(segment));
        let stream = StreamRef { slot, id: read.stored_in() };
        self.replicator.fetch_for_read(&self.cx.config, &self.groups, read, problem, stream, effects);
    }

    /// Fetches the records of a row that cannot be rewritten because they are corrupt locally.
    pub(super) fn fetch_row_from_peer(&mut self, row: Row, writer: RowRewriter, effects: &mut Effects) {
        let fetched = self.replicator.fetch_row(&self.cx.config, &self.groups, row, writer, effects);
        self.deliver_fetched_row(fetched, effects);
    }

    /// Delivers the result for a row, if there is one, to the component that requested it.
    fn deliver_fetched_row(&mut self, fetched: Option<FetchedRow>, effects: &mut Effects) {
        let Some((writer, row, frames)) = fetched else { return };
        match writer {
            RowRewriter::Cleaner => self.indexer.on_row_fetched(row, frames.unwrap_or_default()),
            RowRewriter::Tier => self.tier.on_tier_row_fetched(
                &mut self.cx,
                &self.log,
                &mut self.groups,
                &self.indexer,
                (&row, frames),
                effects,
            ),
        }
    }

    /// Retries timed-out fetches with the next replica.
    pub(super) fn poll_repair_fetches(&mut self, now: Now, effects: &mut Effects) {
        for fetch in self.replicator.take_late_fetches(now) {
            let fetched = self.replicator.fetch_from_next_peer(&self.cx.config, &self.groups, fetch, effects);
            self.deliver_fetched_row(fetched, effects);
        }
    }

    /// Handles a replica's response. `frames` is empty if that replica lacks the records too.
    pub(super) fn on_repair_response(&mut self, wanted: WantedRecords, frames: &Bytes, effects: &mut Effects) {
        let matching = self.replicator.take_matching_fetches(wanted);
        if matching.is_empty() {
            return;
        }
        let verified = verify_frames_from(frames, 0).map(|(verified, _)| verified).unwrap_or_default();
        let found: Vec<_> = verified.iter().map(|(frame, payload, _)| (*frame, frames.slice_ref(payload))).collect();
        for fetch in matching {
            match self.replicator.advance_fetch(&mut self.cx, &self.groups, fetch, &found, effects) {
                Some(RepairOutcome::Read(read, problem)) => {
                    if let Some(read) = continue_read_with(
                        &mut self.cx,
                        &self.groups,
                        &self.indexer,
                        read,
                        (&found, frames.len()),
                        problem,
                        effects,
                    ) {
                        self.run_read(read, effects);
                    }
                }
                Some(RepairOutcome::Row(fetched)) => self.deliver_fetched_row(Some(fetched), effects),
                None => {}
            }
        }
    }
}
