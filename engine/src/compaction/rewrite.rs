//! The second phase of a key compaction pass: reads the stream from its start, and appends the surviving records to new
//! *parts* of its base, the hidden streams that store them.
//!
//! A part ends where a frame of the source ends, because a Kafka batch must not be in two streams.

use model::Position;
use model::planted_bugs::planted;
use model::stored::PayloadKind;
use records::{KeyedRecord, RebuiltBatches, Retained, retain_kafka, retain_stored};

use super::frame_writer::{FrameWriter, Piece};
use super::key_map::KeyMap;
use super::mapping::Mapping;
use super::source::{PassError, Source, SourceFrame};
use super::window::WindowScan;
use crate::event::{CompactionRequest, PassPlan, PassSummary, Reply};
use crate::read::committed::BatchRole;

/// The state of the second phase.
#[derive(Debug)]
pub(super) struct Rewrite {
    /// The records below `mapped_seq_num` that have not been filtered yet.
    source: Source,
    map: KeyMap,
    /// The end of the records on which the map decides.
    mapped_seq_num: u64,
    /// The scan that is filling the map for the next window.
    scan: Option<WindowScan>,
    /// The survivors of a Kafka batch that have not been passed to the writer yet.
    rebuilt: Option<RebuiltBatches>,
    writer: FrameWriter,
    /// The end of the last frame that was filtered, unless a window ended inside it.
    frame_end: Option<u64>,
    /// The number of parts that have been completed.
    pub(super) parts_count: usize,
    summary: PassSummary,
}

impl Rewrite {
    pub(super) fn new(plan: &PassPlan, mapping: Mapping) -> Self {
        let summary = mapping.summary();
        let writer = FrameWriter::new(plan.first_seq_num);
        let (mapped_seq_num, source) = if mapping.has_overflowed {
            (plan.first_seq_num, Source::new(plan, 0..0))
        } else {
            (summary.end_seq_num, Source::ending_with(plan, plan.first_seq_num, mapping.cache))
        };
        Self {
            source,
            map: mapping.map,
            mapped_seq_num,
            scan: None,
            rebuilt: None,
            writer,
            frame_end: None,
            parts_count: 0,
            summary,
        }
    }

    /// Handles the reply to a read.
    pub(super) fn add(&mut self, plan: &PassPlan, reply: Reply) -> Result<(), PassError> {
        match &mut self.scan {
            Some(scan) => scan.add(plan, &mut self.map, reply),
            None => self.source.add(plan, reply),
        }
    }

    /// Filters queued frames until it needs a request. Returns `None` once the last part has been appended.
    ///
    /// A part is complete when it has `part_bytes` metered bytes.
    pub(super) fn next_request(
        &mut self,
        plan: &PassPlan,
        part_bytes: u64,
    ) -> Result<Option<CompactionRequest>, PassError> {
        let mut part_end = None;
        while !self.writer.is_full() {
            if let Some(survivors) = self.rebuilt.as_mut().and_then(Iterator::next) {
                self.writer.push(PayloadKind::Kafka, survivors?.into());
            } else if let Some(end_seq_num) = self.part_end(plan, part_bytes) {
                self.writer.close(end_seq_num);
                part_end = Some(end_seq_num);
                break;
            } else if let Some(mut scan) = self.scan.take() {
                if let Some(read) = scan.next_read(plan) {
                    self.scan = Some(scan);
                    return Ok(Some(read));
                }
                self.enter_window(plan, scan);
            } else if let Some(frame) = self.source.next_frame() {
                self.rebuilt = None;
                self.filter(plan, frame)?;
            } else if let Some(read) = self.source.next_read(plan) {
                return Ok(Some(read));
            } else if self.mapped_seq_num < self.summary.end_seq_num {
                self.map.clear();
                self.scan = Some(WindowScan::new(plan, self.mapped_seq_num..self.summary.end_seq_num));
            } else {
                self.writer.close(self.summary.end_seq_num);
                break;
            }
        }
        let frames = self.writer.take();
        if !frames.is_empty() {
            return Ok(Some(CompactionRequest::Append { pass: plan.id, frames }));
        }
        Ok(part_end.map(|end_seq_num| {
            self.writer = FrameWriter::new(end_seq_num);
            self.parts_count += 1;
            CompactionRequest::CompletePart { pass: plan.id, summary: self.summarize_part(end_seq_num) }
        }))
    }

    pub(super) fn finish(mut self) -> PassSummary {
        self.summarize_part(self.summary.end_seq_num)
    }

    /// Returns the end of the open part if that part is complete, and is not the last.
    fn part_end(&self, plan: &PassPlan, part_bytes: u64) -> Option<u64> {
        let is_due = self.writer.metered_bytes() >= part_bytes && self.parts_count + 1 < plan.parts_max;
        self.frame_end.filter(|end| is_due && *end < self.summary.end_seq_num)
    }

    fn summarize_part(&mut self, written_seq_num: u64) -> PassSummary {
        let skipped_seq_num = self.summary.skipped_seq_num.max(self.source.skipped_seq_num());
        let has_new_tombstones = std::mem::take(&mut self.summary.has_new_tombstones);
        PassSummary { written_seq_num, skipped_seq_num, has_new_tombstones, ..self.summary.clone() }
    }

    fn enter_window(&mut self, plan: &PassPlan, scan: WindowScan) {
        let (window, skipped_seq_num) = scan.finish();
        self.summary.skipped_seq_num =
            self.summary.skipped_seq_num.max(self.source.skipped_seq_num()).max(skipped_seq_num);
        self.mapped_seq_num = window.end;
        self.source = Source::new(plan, window);
    }

    fn filter(&mut self, plan: &PassPlan, frame: SourceFrame) -> Result<(), PassError> {
        let SourceFrame { header, kind, role, records, numbers } = frame;
        self.frame_end = Some(numbers.end).filter(|end| *end == header.end_seq_num());
        if numbers.start >= plan.owner_first_seq_num {
            self.summary.arrivals.push(numbers.end, u64::from(header.arrived_s) * 1000);
        }
        let is_removed = match role {
            BatchRole::Plain | BatchRole::Committed { .. } => false,
            BatchRole::Aborted { .. } => true,
            BatchRole::Marker { .. } => planted!(true, CompactionKeepsMarkers => false),
        };
        if is_removed {
            self.summary.removed_count += numbers.end - numbers.start;
            return Ok(());
        }
        let whole = Piece {
            payload: records.clone(),
            metered_bytes: header.metered_bytes,
            first: Position { seq_num: numbers.start, timestamp: header.first_timestamp },
            last: Position { seq_num: numbers.end - 1, timestamp: header.last_timestamp },
        };
        let keep = |record: &KeyedRecord<'_>| numbers.contains(&record.position.seq_num) && self.survives(plan, record);
        match kind {
            PayloadKind::Sequenced => match retain_stored(&records, plan.config.key_header.as_bytes(), keep)? {
                Retained::All => self.writer.push(kind, whole),
                Retained::Part(survivors) => self.writer.push(kind, survivors.into()),
                Retained::Nothing => {}
            },
            PayloadKind::Kafka => match retain_kafka(records, header.first_timestamp, keep)? {
                Retained::All => self.writer.push(kind, whole),
                Retained::Part(batches) => self.rebuilt = Some(batches),
                Retained::Nothing => {}
            },
        }
        Ok(())
    }

    /// Decides on one record. Only a newer record with the same key, or the expiry of a tombstone, removes it.
    fn survives(&mut self, plan: &PassPlan, record: &KeyedRecord<'_>) -> bool {
        let seq_num = record.position.seq_num;
        let Some(key) = record.key else { return true };
        let last = self.map.get(key);
        let is_superseded =
            planted!(last.is_some_and(|last| last > seq_num), CompactionDropsUnmappedKey => last != Some(seq_num));
        // The last record stays, because Kafka clients need a record to advance past the end of the base.
        let is_expired = record.is_tombstone && seq_num < plan.expired_seq_num.min(self.summary.end_seq_num - 1);
        if is_superseded || is_expired {
            self.summary.removed_count += 1;
            return false;
        }
        self.summary.has_new_tombstones |= record.is_tombstone && seq_num >= plan.dirty_seq_num;
        true
    }
}
