//! Record positions as reported by appends and reads. Each record must have one position, and each position one record.

use std::collections::{BTreeMap, BTreeSet};

use engine::event::ReadReply;
use model::stored::StoredRecords;
use model::{GroupId, StreamId};

use super::Broken;
use crate::payload::{self, Attempt};

/// A group, a stream and a sequence number.
type Place = (GroupId, StreamId, u64);

#[derive(Default)]
pub(super) struct Records {
    by_place: BTreeMap<Place, Attempt>,
    places: BTreeMap<Attempt, Place>,
    refused: BTreeSet<Attempt>,
}

impl Records {
    pub(super) fn found(&mut self, attempt: Attempt, place: Place) -> Result<(), Broken> {
        let (there, its) =
            (*self.by_place.entry(place).or_insert(attempt), *self.places.entry(attempt).or_insert(place));
        if (there, its) != (attempt, place) {
            return Err(format!("record {attempt} is at {place:?}, but that position held {there} and the record was previously at \
             {its:?}"));
        }
        self.is_not_both(attempt)
    }

    pub(super) fn refused(&mut self, attempt: Attempt) -> Result<(), Broken> {
        self.refused.insert(attempt);
        self.is_not_both(attempt)
    }

    pub(super) fn read(&mut self, group: GroupId, read: &ReadReply) -> Result<(), Broken> {
        for record in read.batches.iter().flat_map(|batch| &batch.runs).flat_map(|run| StoredRecords::new(run)) {
            let record = record.map_err(|error| format!("{group:?} returned a malformed record: {error:?}"))?;
            let (attempt, _) =
                payload::whose(&record, None).ok_or_else(|| format!("{group:?} returned a record that no client sent"))?;
            self.found(attempt, (group, read.stream, record.position.seq_num))?;
        }
        Ok(())
    }

    fn is_not_both(&self, attempt: Attempt) -> Result<(), Broken> {
        let place = self.places.get(&attempt).filter(|_| self.refused.contains(&attempt));
        place.map_or(Ok(()), |place| Err(format!("record {attempt} was rejected but is at {place:?}")))
    }
}
