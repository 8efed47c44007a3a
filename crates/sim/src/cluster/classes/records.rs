//! Record positions as reported by appends and reads. Each record must have one position, and each position one record.

use std::collections::{BTreeMap, BTreeSet};

use engine::event::ReadReply;
use model::stored::StoredRecords;
use model::{GroupId, StreamId};

use crate::payload::{self, Attempt};
use crate::violation::{ScenarioViolation, violation};

/// A group, a stream and a sequence number.
type RecordPosition = (GroupId, StreamId, u64);

#[derive(Default)]
pub(super) struct RecordPositions {
    by_position: BTreeMap<RecordPosition, Attempt>,
    positions: BTreeMap<Attempt, RecordPosition>,
    rejected: BTreeSet<Attempt>,
}

impl RecordPositions {
    pub(super) fn record_position(
        &mut self,
        attempt: Attempt,
        position: RecordPosition,
    ) -> Result<(), ScenarioViolation> {
        let known_attempt = *self.by_position.entry(position).or_insert(attempt);
        let known_position = *self.positions.entry(attempt).or_insert(position);
        if (known_attempt, known_position) != (attempt, position) {
            return Err(violation!(
                "record {attempt} is at {position:?}, but that position held {known_attempt} and the record was previously at \
             {known_position:?}"
            ));
        }
        self.check_not_rejected(attempt)
    }

    pub(super) fn record_rejected(&mut self, attempt: Attempt) -> Result<(), ScenarioViolation> {
        self.rejected.insert(attempt);
        self.check_not_rejected(attempt)
    }

    pub(super) fn read(&mut self, group: GroupId, read: &ReadReply) -> Result<(), ScenarioViolation> {
        for record in read.batches.iter().flat_map(|batch| &batch.runs).flat_map(|run| StoredRecords::new(run)) {
            let record = record.map_err(|error| violation!("{group:?} returned a malformed record: {error:?}"))?;
            let (attempt, _) = payload::identify(&record, None)
                .ok_or_else(|| violation!("{group:?} returned a record that no client sent"))?;
            self.record_position(attempt, (group, read.stream, record.position.seq_num))?;
        }
        Ok(())
    }

    fn check_not_rejected(&self, attempt: Attempt) -> Result<(), ScenarioViolation> {
        let position = self.positions.get(&attempt).filter(|_| self.rejected.contains(&attempt));
        position.map_or(Ok(()), |position| Err(violation!("record {attempt} was rejected but is at {position:?}")))
    }
}
