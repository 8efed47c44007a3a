//! A group's *lineage*: the replicated state that relates its log to the objects in the tier
//! (docs/contributors/design/recovery.md).
//!
//! It records which objects are the group's own, whether the tier has another history, and how far a rewind has got.
//! The encodings are in docs/contributors/formats.md.

use model::StreamId;
use model::lineage::restores_between;

use crate::format::codec::{Malformed, Reader, Writer};

/// The lineage of one group. It is exact at the group's applied index.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Lineage {
    /// The last leader that could write to the tier. Absent before the first, and in data of version 0.6.0.
    pub writer: Option<TierWriter>,
    /// The rewind that the group's leader has yet to complete.
    pub rewind: Option<Rewind>,
    /// Set from the discovery of another history until the group has rewound.
    pub conflict: Option<Conflict>,
    /// The term of the last [`Abandonment`] that the group has executed, or 0.
    pub abandoned_term: u64,
    /// The first [`TRIMMED_LISTED_MAX`] streams that the latest rewind has trimmed, because their chunks were gone.
    pub trimmed: Vec<StreamId>,
    /// The number of all streams that the latest rewind has trimmed.
    pub trimmed_count: u64,
    /// Set while the tier is unusually far behind: the time of the oldest change that it lacks, in Unix milliseconds.
    pub unsaved_since_ms: Option<u64>,
}

/// The end of a group's own objects in the tier. Every object states the term and the applied index of its writer.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct TierWriter {
    /// No later leader has written an object.
    pub term: u64,
    /// The last entry of that term, or [`Self::OPEN`] until an entry of a later term is applied.
    pub last_index: u64,
}

/// An unfinished rewind. The group accepts no appends meanwhile.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Rewind {
    /// The term after which the group continues. No leader has it.
    pub term: u64,
    /// The number of sequence numbers that each stream skips.
    pub skipped_count: u64,
    /// The term and index of the last entry before the rewind, if the tier's history shares all committed entries up to
    /// it. `None` if each history may have entries that the other lacks, as after an [`Abandonment`].
    pub kept: Option<(u64, u64)>,
    /// The next step.
    pub stage: RewindStage,
}

/// The steps of a rewind, in order.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RewindStage {
    /// The streams from this table slot on have yet to skip their sequence numbers.
    Skipping(u32),
    /// The leader uploads all records, and then takes what the group lacks from the tier.
    Adopting,
    /// The group serves reads, and waits until the tier has a catalog of the new history.
    Publishing,
}

/// The state of a group whose tier has a history that its log lacks.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Conflict {
    /// The operator has yet to choose a history. The number is the highest term of an object of the other one.
    Diverged(u64),
    /// Only in group 0: the operator has chosen the local history, and the data groups are being ordered to rewind.
    Abandoning(Abandonment),
}

/// An operator's order to abandon the history in the tier, and to continue the local one.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Abandonment {
    /// The least term after which the groups continue. It is one rewind above every object in the tier.
    pub term: u64,
    /// The number of sequence numbers that each stream skips.
    pub skipped_count: u32,
}

/// A change of the lineage.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum LineageOp {
    /// The leader of this entry has found only the group's own objects in the tier, and may now write there.
    BeginWriting,
    /// The group has a new conflict, or the next state of one.
    SetConflict(Conflict),
    /// The group starts a rewind, and keeps its members.
    Abandon {
        /// The operator's order.
        order: Abandonment,
        /// The term after which the group continues.
        term: u64,
        /// The generation after which stream IDs continue.
        generation: u32,
    },
    /// The rewind enters this stage, or is complete.
    Advance(Option<RewindStage>),
    /// The rewind has trimmed this stream.
    NoteTrim(StreamId),
    /// Only in group 0: the IDs of basins continue after this one.
    SkipBasinIds(u64),
    /// Sets [`Lineage::unsaved_since_ms`].
    NoteUnsaved(Option<u64>),
}

impl TierWriter {
    /// The last index of a term that has not ended.
    pub const OPEN: u64 = u64::MAX;

    /// Returns true if an object with this term and applied index reflects an entry that the group's log lacks. Objects
    /// from before a rewind never do, because the rewind has abandoned them.
    #[must_use]
    pub const fn is_foreign(self, term: u64, index: u64) -> bool {
        term > self.term || (index > self.last_index && restores_between(term, self.term) == 0)
    }
}

impl Lineage {
    /// The lineage of a new group.
    pub const NEW: Self = Self {
        writer: None,
        rewind: None,
        conflict: None,
        abandoned_term: 0,
        trimmed: Vec::new(),
        trimmed_count: 0,
        unsaved_since_ms: None,
    };

    /// Returns the lineage of a group that a restore continues after `term`. The restore has skipped its numbers.
    #[must_use]
    pub fn restored(term: u64) -> Self {
        let mut lineage = Self::NEW;
        lineage.begin_rewind(Rewind { term, skipped_count: 0, kept: None, stage: RewindStage::Publishing });
        lineage
    }

    /// Starts a rewind, which takes over the work of an unfinished one.
    pub fn begin_rewind(&mut self, mut rewind: Rewind) {
        match self.rewind {
            Some(unfinished) if unfinished.stage != RewindStage::Publishing => {
                // The other history may have completed that skip, and issued the numbers after it.
                if let RewindStage::Skipping(_) = unfinished.stage {
                    rewind.skipped_count += unfinished.skipped_count;
                }
                rewind.kept = rewind.kept.min(unfinished.kept);
            }
            Some(_) | None => {
                self.trimmed.clear();
                self.trimmed_count = 0;
            }
        }
        self.writer = Some(TierWriter { term: rewind.term, last_index: 0 });
        self.rewind = Some(rewind);
        self.conflict = None;
    }

    /// Returns true if the leader of `term` has found no other history in the tier. An old copy starts in a new term,
    /// so this shows that a log which ends in `term` has not continued from one.
    #[must_use]
    pub fn is_checked_in(&self, term: u64) -> bool {
        self.conflict.is_none() && self.writer.is_some_and(|writer| writer.term == term)
    }

    /// Records that the entry at `last_index` was the last of `term`.
    pub fn end_term(&mut self, term: u64, last_index: u64) {
        if self.writer == Some(TierWriter { term, last_index: TierWriter::OPEN }) {
            self.writer = Some(TierWriter { term, last_index });
        }
    }

    /// Applies an operation of an entry with this term.
    pub fn apply(&mut self, entry_term: u64, op: LineageOp) {
        match op {
            LineageOp::BeginWriting => {
                self.writer = Some(TierWriter { term: entry_term, last_index: TierWriter::OPEN })
            }
            LineageOp::SetConflict(conflict) => self.conflict = Some(conflict),
            LineageOp::Abandon { order, term, generation: _ } => {
                let skipped_count = u64::from(order.skipped_count) * u64::from(rewinds_between(entry_term, term));
                self.begin_rewind(Rewind { term, skipped_count, kept: None, stage: RewindStage::Skipping(0) });
                self.abandoned_term = self.abandoned_term.max(order.term);
            }
            LineageOp::Advance(stage) => {
                self.rewind = self.rewind.zip(stage).map(|(rewind, stage)| Rewind { stage, ..rewind });
            }
            LineageOp::NoteTrim(stream) => {
                self.trimmed_count += 1;
                self.trimmed.extend((self.trimmed.len() < TRIMMED_LISTED_MAX).then_some(stream));
            }
            LineageOp::SkipBasinIds(_) => {}
            LineageOp::NoteUnsaved(since_ms) => self.unsaved_since_ms = since_ms,
        }
    }

    /// Returns true while a rewind has yet to set the tails and the chunks of the group's streams.
    #[must_use]
    pub fn is_unsettled(&self) -> bool {
        self.rewind.is_some_and(|rewind| rewind.stage != RewindStage::Publishing)
    }

    pub(crate) fn put(&self, w: &mut Writer) {
        put_pair(w, self.writer.map(|writer| (writer.term, writer.last_index)));
        put_stage(w, self.rewind.map(|rewind| rewind.stage));
        if let Some(Rewind { term, skipped_count, kept, stage: _ }) = self.rewind {
            put_pair(w.u64(term).u64(skipped_count), kept);
        }
        put_conflict(w, self.conflict);
        w.u64(self.abandoned_term).u64(self.unsaved_since_ms.unwrap_or(0)).u64(self.trimmed_count);
        for stream in &self.trimmed {
            w.u64(stream.0);
        }
    }

    pub(crate) fn get(r: &mut Reader<'_>) -> Result<Self, Malformed> {
        let writer = get_pair(r)?.map(|(term, last_index)| TierWriter { term, last_index });
        let rewind = match get_stage(r)? {
            Some(stage) => Some(Rewind { term: r.u64()?, skipped_count: r.u64()?, kept: get_pair(r)?, stage }),
            None => None,
        };
        let conflict = get_conflict(r)?;
        let abandoned_term = r.u64()?;
        let unsaved_since_ms = get_time(r)?;
        let trimmed_count = r.u64()?;
        let listed_count = trimmed_count.min(TRIMMED_LISTED_MAX as u64);
        let trimmed = (0..listed_count).map(|_| r.u64().map(StreamId)).collect::<Result<_, _>>()?;
        Ok(Self { writer, rewind, conflict, abandoned_term, trimmed, trimmed_count, unsaved_since_ms })
    }
}

impl Default for Lineage {
    fn default() -> Self {
        Self::NEW
    }
}

impl LineageOp {
    pub(crate) fn encode(self, w: &mut Writer) {
        match self {
            Self::BeginWriting => {
                w.u8(1);
            }
            Self::SetConflict(conflict) => put_conflict(w.u8(2), Some(conflict)),
            Self::Abandon { order, term, generation } => {
                w.u8(3).u64(order.term).u32(order.skipped_count).u64(term).u32(generation);
            }
            Self::Advance(stage) => put_stage(w.u8(4), stage),
            Self::NoteTrim(stream) => {
                w.u8(5).u64(stream.0);
            }
            Self::SkipBasinIds(last_id) => {
                w.u8(6).u64(last_id);
            }
            Self::NoteUnsaved(since_ms) => {
                w.u8(7).u64(since_ms.unwrap_or(0));
            }
        }
    }

    pub(crate) fn decode(r: &mut Reader<'_>) -> Result<Self, Malformed> {
        Ok(match r.u8()? {
            1 => Self::BeginWriting,
            2 => Self::SetConflict(get_conflict(r)?.ok_or(Malformed)?),
            3 => Self::Abandon { order: get_abandonment(r)?, term: r.u64()?, generation: r.u32()? },
            4 => Self::Advance(get_stage(r)?),
            5 => Self::NoteTrim(StreamId(r.u64()?)),
            6 => Self::SkipBasinIds(r.u64()?),
            7 => Self::NoteUnsaved(get_time(r)?),
            _ => return Err(Malformed),
        })
    }
}

/// Returns the number of rewinds that a group passes when it moves from `own_term` to the `term` of a rewind. It has
/// missed all but the last, and each of them has skipped sequence numbers and stream IDs that it must skip too.
pub(crate) fn rewinds_between(own_term: u64, term: u64) -> u32 {
    u32::try_from(restores_between(own_term, term)).unwrap_or(u32::MAX).clamp(1, MISSED_REWINDS_MAX)
}

fn put_pair(w: &mut Writer, pair: Option<(u64, u64)>) {
    w.u8(u8::from(pair.is_some()));
    if let Some((term, index)) = pair {
        w.u64(term).u64(index);
    }
}

fn get_pair(r: &mut Reader<'_>) -> Result<Option<(u64, u64)>, Malformed> {
    match r.u8()? {
        0 => Ok(None),
        1 => Ok(Some((r.u64()?, r.u64()?))),
        _ => Err(Malformed),
    }
}

fn get_time(r: &mut Reader<'_>) -> Result<Option<u64>, Malformed> {
    Ok(Some(r.u64()?).filter(|time_ms| *time_ms > 0))
}

fn put_stage(w: &mut Writer, stage: Option<RewindStage>) {
    match stage {
        None => w.u8(0),
        Some(RewindStage::Skipping(slot)) => w.u8(1).u32(slot),
        Some(RewindStage::Adopting) => w.u8(2),
        Some(RewindStage::Publishing) => w.u8(3),
    };
}

fn get_stage(r: &mut Reader<'_>) -> Result<Option<RewindStage>, Malformed> {
    match r.u8()? {
        0 => Ok(None),
        1 => Ok(Some(RewindStage::Skipping(r.u32()?))),
        2 => Ok(Some(RewindStage::Adopting)),
        3 => Ok(Some(RewindStage::Publishing)),
        _ => Err(Malformed),
    }
}

fn put_conflict(w: &mut Writer, conflict: Option<Conflict>) {
    match conflict {
        None => w.u8(0),
        Some(Conflict::Diverged(term)) => w.u8(1).u64(term),
        Some(Conflict::Abandoning(order)) => w.u8(2).u64(order.term).u32(order.skipped_count),
    };
}

fn get_conflict(r: &mut Reader<'_>) -> Result<Option<Conflict>, Malformed> {
    match r.u8()? {
        0 => Ok(None),
        1 => Ok(Some(Conflict::Diverged(r.u64()?))),
        2 => Ok(Some(Conflict::Abandoning(get_abandonment(r)?))),
        _ => Err(Malformed),
    }
}

fn get_abandonment(r: &mut Reader<'_>) -> Result<Abandonment, Malformed> {
    Ok(Abandonment { term: r.u64()?, skipped_count: r.u32()? })
}

/// The gaps of one stream must fit into an entry, whatever term an order names.
const MISSED_REWINDS_MAX: u32 = 64;
/// The number of trimmed streams that a group lists. The log of the leader's node names all of them.
pub const TRIMMED_LISTED_MAX: usize = 100;

#[cfg(test)]
mod tests {
    use model::lineage::RESTORE_TERM_STEP;

    use super::*;

    const ORDER: Abandonment = Abandonment { term: RESTORE_TERM_STEP + 9, skipped_count: 7 };

    fn encoded(lineage: &Lineage) -> Vec<u8> {
        let mut w = Writer::new();
        lineage.put(&mut w);
        w.finish()
    }

    #[test]
    fn an_object_is_foreign_beyond_the_last_term_that_wrote_even_if_the_log_has_passed_it() {
        let mut lineage = Lineage::NEW;
        lineage.apply(3, LineageOp::BeginWriting);
        lineage.end_term(3, 50);
        // Terms 4 and 5 never reached the bucket.
        lineage.end_term(4, 900);
        lineage.end_term(5, 2000);
        let writer = lineage.writer.expect("term 3 wrote");
        assert!(!writer.is_foreign(3, 50) && !writer.is_foreign(2, 10));
        assert!(writer.is_foreign(3, 51) && writer.is_foreign(4, 52));
    }

    #[test]
    fn a_rewind_excuses_earlier_objects_but_not_those_of_a_rival_rewind() {
        let writer = Lineage::restored(ORDER.term).writer.expect("a rewind sets it");
        assert!(!writer.is_foreign(9, 5000) && !writer.is_foreign(700, 5000));
        assert!(writer.is_foreign(ORDER.term + 1, 1) && writer.is_foreign(ORDER.term - 2, 1));
    }

    #[test]
    fn a_second_rewind_keeps_the_skip_and_the_trims_of_an_unfinished_one() {
        let mut lineage = Lineage::NEW;
        lineage.apply(1, LineageOp::Abandon { order: ORDER, term: ORDER.term, generation: 1 });
        lineage.apply(2, LineageOp::NoteTrim(StreamId(4)));
        let stage = RewindStage::Skipping(0);
        lineage.begin_rewind(Rewind { term: 2 * ORDER.term, skipped_count: 7, kept: Some((5, 5)), stage });
        assert_eq!(lineage.rewind, Some(Rewind { term: 2 * ORDER.term, skipped_count: 14, kept: None, stage }));
        assert_eq!(lineage.trimmed, [StreamId(4)]);
    }

    #[test]
    fn an_abandonment_also_passes_the_skips_of_the_other_history() {
        let mut lineage = Lineage::NEW;
        let order = Abandonment { term: 3 * RESTORE_TERM_STEP + 9, ..ORDER };
        lineage.apply(5, LineageOp::Abandon { order, term: order.term, generation: 1 });
        assert_eq!(lineage.rewind.map(|rewind| rewind.skipped_count), Some(21));
    }

    #[test]
    fn every_operation_and_every_state_round_trips() {
        let trims = (0..=TRIMMED_LISTED_MAX as u64).map(|id| LineageOp::NoteTrim(StreamId(id)));
        let ops = [
            LineageOp::BeginWriting,
            LineageOp::SetConflict(Conflict::Diverged(9)),
            LineageOp::SetConflict(Conflict::Abandoning(ORDER)),
            LineageOp::Abandon { order: ORDER, term: ORDER.term + 1, generation: 3 },
            LineageOp::SkipBasinIds(8),
            LineageOp::NoteUnsaved(Some(5)),
            LineageOp::NoteUnsaved(None),
            LineageOp::Advance(Some(RewindStage::Adopting)),
            LineageOp::Advance(Some(RewindStage::Publishing)),
            LineageOp::Advance(None),
        ];
        let mut lineage = Lineage::NEW;
        for op in ops.into_iter().chain(trims) {
            let mut w = Writer::new();
            op.encode(&mut w);
            assert_eq!(LineageOp::decode(&mut Reader::new(&w.finish())), Ok(op));
            lineage.apply(2, op);
            assert_eq!(Lineage::get(&mut Reader::new(&encoded(&lineage))).as_ref(), Ok(&lineage));
        }
    }
}
