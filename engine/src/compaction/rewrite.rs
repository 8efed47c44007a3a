//! The second phase of a key compaction pass: reads the stream from its start, and appends the surviving records to a
//! new *base*, the hidden stream that stores them.

use model::Position;
use model::planted_bugs::planted;
use model::stored::PayloadKind;
use records::{KeyedRecord, RebuiltBatches, Retained, retain_kafka, retain_stored};

use super::frame_writer::{FrameWriter, Piece};
use super::key_map::KeyMap;
use super::source::{PassError, Source, SourceFrame};
use crate::event::{CompactionRequest, PassPlan, PassSummary, Reply};
use crate::read::committed::BatchRole;

/// The state of the second phase.
#[derive(Debug)]
pub(super) struct Rewrite {
    source: Source,
    map: KeyMap,
    /// The survivors of a Kafka batch that have not been passed to the writer yet.
    rebuilt: Option<RebuiltBatches>,
    writer: FrameWriter,
    summary: PassSummary,
}

impl Rewrite {
    pub(super) fn new(plan: &PassPlan, map: KeyMap, summary: PassSummary) -> Self {
        let source = Source::new(plan, plan.first_seq_num..summary.end_seq_num);
        Self { source, map, rebuilt: None, writer: FrameWriter::new(plan.first_seq_num), summary }
    }

    /// Queues the frames of a reply.
    pub(super) fn add(&mut self, plan: &PassPlan, reply: Reply) -> Result<(), PassError> {
        self.source.add(plan, reply)
    }

    /// Filters queued frames until it needs a request. Returns `None` once the whole base has been appended.
    pub(super) fn next_request(&mut self, plan: &PassPlan) -> Result<Option<CompactionRequest>, PassError> {
        while !self.writer.is_full() {
            if let Some(survivors) = self.rebuilt.as_mut().and_then(Iterator::next) {
                self.writer.push(PayloadKind::Kafka, survivors?.into());
            } else if let Some(frame) = self.source.next_frame() {
                self.rebuilt = None;
                self.filter(plan, frame)?;
            } else if let Some(read) = self.source.next_read(plan) {
                return Ok(Some(read));
            } else {
                self.writer.close(self.summary.end_seq_num);
                break;
            }
        }
        let frames = self.writer.take();
        Ok((!frames.is_empty()).then_some(CompactionRequest::Append { pass: plan.id, frames }))
    }

    pub(super) fn finish(self) -> PassSummary {
        PassSummary { skipped_seq_num: self.summary.skipped_seq_num.max(self.source.skipped_seq_num()), ..self.summary }
    }

    fn filter(&mut self, plan: &PassPlan, frame: SourceFrame) -> Result<(), PassError> {
        let SourceFrame { header, kind, role, records, numbers } = frame;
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
        let Some(key) = record.key.filter(|_| seq_num < self.summary.clean_seq_num) else { return true };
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
