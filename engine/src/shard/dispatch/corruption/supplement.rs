//! Uploads records that count as uploaded, although no chunk names them. There is then no chunk to repair.
//!
//! An upload takes the rows of one segment. It therefore misses records whose row was lost, or whose stand-in is in an
//! earlier segment that another leader has uploaded.

use std::sync::Arc;

use bytes::Bytes;
use table::Row;
use tiering::PurgeMark;

use crate::format::frame::FrameHeader;
use crate::log::tier_job::ChunkPatch;
use crate::read::raw_frames::encode_frame;
use crate::shard::Dispatcher;
use crate::shard::groups::now_s;
use crate::shard::groups::step::Step;
use crate::shard::read::search::Copies;
use crate::shard::repair::chunk_reports::repairing_term;
use crate::shard::repair::salvage::{Purpose, Supplement};
use crate::stream::span::RecordSpan;

impl Dispatcher {
    /// Starts to collect the records from all copies, if this node may change the group's chunks and no other repair is
    /// being written. Otherwise the next attempt for their range tries again.
    pub(super) fn start_supplement(&mut self, step: &Step<'_>, records: RecordSpan, arrived_s: u32) {
        let is_collecting = self.salvages.purposes().any(|purpose| matches!(purpose, Purpose::Supplement(_)));
        if is_collecting || self.tier.is_patching() || step.cx.halt.is_some() {
            return;
        }
        if let Some(term) = step.groups.slot(records.group).and_then(|slot| repairing_term(&step.groups[slot])) {
            let supplement = Supplement { term, started_s: now_s(step.now), arrived_s };
            self.salvages.start(Purpose::Supplement(supplement), records, Copies::All);
        }
    }

    /// Queues a chunk with the collected frames.
    pub(super) fn upload_supplement(
        &mut self,
        step: &Step<'_>,
        supplement: Supplement,
        records: &RecordSpan,
        frames: &[(FrameHeader, Bytes)],
    ) {
        let Some(slot) = step.groups.slot(records.group) else { return };
        let Some(stream) = step.groups.applied_stream(records.group, records.stream) else { return };
        let mut runs = Vec::new();
        // The gap for trimmed records must not reach the tier, as in an upload.
        for (frame, payload) in frames.iter().filter(|(it, _)| !it.is_lost() && it.end_seq_num() > stream.trim_point) {
            let (row, bytes) = encode_frame(frame, payload);
            runs.push((Row { arrived_s: supplement.arrived_s, ..row }, bytes));
        }
        if !runs.is_empty() {
            let mark = PurgeMark { at_s: supplement.started_s, live_records: 0 };
            let patch = ChunkPatch { source: None, replaces: false, runs: Arc::new(runs), mark };
            self.tier.queue_patch(slot, Some(supplement.term), patch);
        }
    }
}
