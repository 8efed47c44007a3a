//! A *pass* is one attempt to repair a reported chunk (docs/contributors/design/recovery.md#repairing-chunks).
//!
//! ```text
//! examination -> a salvage of each corrupt or omitted piece -- no hole --> a new chunk replaces the old one
//!                                                           -- holes ----> a further chunk gets what was found
//! ```
//!
//! A chunk with holes stays listed, because the read error may be transient, and an operator may restore the object.
//! Only the leader writes chunks. A follower reads its own disk, to learn whether it must keep its segments.

use std::collections::BTreeSet;
use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;
use model::planted_bugs::planted;
use table::Row;
use tiering::{ChunkId, PurgeMark};

use crate::event::{Effect, TierJob};
use crate::format::frame::FrameHeader;
use crate::log::Lsn;
use crate::log::examination::{Examination, ExaminationJob, Piece, PieceState, StreamRanges};
use crate::log::tier_job::ChunkPatch;
use crate::read::raw_frames::encode_frame;
use crate::shard::erasure::DAY_S;
use crate::shard::group_slot::GroupSlot;
use crate::shard::groups::now_s;
use crate::shard::groups::step::Step;
use crate::shard::index::Indexer;
use crate::shard::read::search::Hole;
use crate::shard::repair::chunk_reports::{ChunkKey, DueChunk, Progress, repairing_term};
use crate::shard::repair::merged;
use crate::stream::span::RecordSpan;

/// A pass in progress.
#[derive(Debug)]
pub(crate) struct ChunkPass {
    pub(crate) due: DueChunk,
    /// See [`ExaminationJob::reported`].
    reported: Arc<BTreeSet<ChunkId>>,
    phase: Phase,
}

#[derive(Debug)]
enum Phase {
    /// Waiting for the tier job.
    Examining {
        /// True if the job knows the records that the tier must have.
        has_expected: bool,
    },
    /// Listing the records of the group's streams.
    Listing {
        /// The next slot of the stream table.
        from: usize,
        expected: StreamRanges,
    },
    /// Waiting until the tier must have the listed records.
    AwaitingUploads {
        /// The position in the log that they precede.
        end: Lsn,
        expected: StreamRanges,
    },
    Collecting(Box<Collection>),
    Failed,
}

/// The live records of a chunk, as far as they have been collected.
#[derive(Debug)]
struct Collection {
    /// Its pieces are those that remain. The last one is next.
    examination: Examination,
    /// The start, in Unix seconds. No collected record was deleted earlier.
    started_s: u32,
    /// The piece whose salvage is in progress.
    salvaging: Option<Piece>,
    runs: Vec<(Row, Bytes)>,
    recovered_bytes: usize,
    named_count: usize,
    has_deleted: bool,
    need: ObjectNeed,
    /// False if a local copy may exist that this node could not read.
    has_read_disk: bool,
}

/// The extent to which the old object is still needed, in ascending order.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum ObjectNeed {
    None,
    /// It has corrupt frames of live records without another copy. A new chunk could hold those bytes.
    CorruptFrames,
    Whole,
}

/// The next step of a pass.
pub(crate) enum PassStep {
    Wait,
    /// The pass needs the group's pending records in the tier.
    Flush(GroupSlot),
    Salvage(RecordSpan),
    End(PassResult),
}

/// The result of a pass.
pub(crate) enum PassResult {
    /// The bucket has failed, or this node's role has changed.
    Abandoned,
    Intact,
    /// The chunk has no live records.
    Dead(GroupSlot),
    Patch(GroupSlot, ChunkPatch),
    Unrepaired(Progress),
}

impl ChunkPass {
    /// Starts the examination of a chunk. `reported` has all reported chunks of its group.
    pub(crate) fn start(step: &mut Step<'_>, slot: GroupSlot, due: DueChunk, reported: BTreeSet<ChunkId>) -> Self {
        let reported = Arc::new(reported);
        Self { due, phase: examine(step, slot, &due, &reported, None), reported }
    }

    pub(crate) const fn key(&self) -> ChunkKey {
        (self.due.group, self.due.chunk.id)
    }

    /// Returns true if [`Self::advance`] has work that waits for nothing.
    pub(crate) fn is_ready(&self) -> bool {
        match &self.phase {
            Phase::Examining { .. } | Phase::AwaitingUploads { .. } => false,
            Phase::Listing { .. } | Phase::Failed => true,
            Phase::Collecting(collection) => collection.salvaging.is_none(),
        }
    }

    /// Continues with the result of the tier job, which is `None` if the bucket is unavailable.
    pub(crate) fn on_examined(&mut self, step: &Step<'_>, examination: Option<Examination>) {
        let has_expected = matches!(self.phase, Phase::Examining { has_expected: true });
        self.phase = match examination {
            None => Phase::Failed,
            Some(examination) if !examination.is_complete && !has_expected => {
                Phase::Listing { from: 0, expected: Vec::new() }
            }
            Some(mut examination) => {
                examination.pieces.reverse();
                Phase::Collecting(Box::new(Collection {
                    examination,
                    started_s: now_s(step.now),
                    salvaging: None,
                    runs: Vec::new(),
                    recovered_bytes: 0,
                    named_count: 0,
                    has_deleted: false,
                    need: ObjectNeed::None,
                    has_read_disk: true,
                }))
            }
        };
    }

    /// Does a slice of the work.
    pub(crate) fn advance(&mut self, step: &mut Step<'_>, indexer: &Indexer) -> PassStep {
        if !self.is_ready() && !matches!(self.phase, Phase::AwaitingUploads { .. }) {
            return PassStep::Wait;
        }
        let is_unchanged = |slot: &GroupSlot| {
            let group = &step.groups[*slot];
            group.is_exact()
                && repairing_term(group) == self.due.term
                && group.applied.tiered.chunks.contains(self.due.chunk.id)
        };
        let Some(slot) = step.groups.slot(self.due.group).filter(is_unchanged) else {
            return PassStep::End(PassResult::Abandoned);
        };
        match &mut self.phase {
            Phase::Examining { .. } => PassStep::Wait,
            Phase::Failed => PassStep::End(PassResult::Abandoned),
            Phase::Listing { from, expected } => {
                let streams = &step.groups[slot].applied.streams;
                let end = streams.slots_count().clamp(*from, *from + SLICE_COUNT);
                let page = streams.streams_in_slots((*from).min(streams.slots_count())..end.min(streams.slots_count()));
                expected.extend(page.map(|(_, stream)| (stream.id, stream.trim_point..stream.tail.seq_num)));
                step.cx.work.add((end - *from) as u64);
                *from = end;
                if end < streams.slots_count() {
                    return PassStep::Wait;
                }
                self.phase = Phase::AwaitingUploads { end: step.log.applied_end(), expected: std::mem::take(expected) };
                PassStep::Flush(slot)
            }
            Phase::AwaitingUploads { end, expected } => {
                if step.groups[slot].uploads.pending.is_uploaded_to(*end) {
                    let expected = std::mem::take(expected);
                    self.phase = examine(step, slot, &self.due, &self.reported, Some(expected));
                }
                PassStep::Wait
            }
            Phase::Collecting(collection) => collection.advance(step, indexer, slot, &self.due),
        }
    }

    /// Takes the result of a salvage. Returns the records to name for the operator.
    pub(crate) fn on_salvaged(&mut self, step: &Step<'_>, result: SalvagedPiece) -> Vec<Range<u64>> {
        let Phase::Collecting(collection) = &mut self.phase else { unreachable!("a pass waits for its salvage") };
        collection.on_salvaged(step, &self.due, result)
    }
}

/// The result of the salvage of a piece.
pub(crate) struct SalvagedPiece {
    /// The sequence numbers that the salvage has covered.
    pub(crate) seq_nums: Range<u64>,
    pub(crate) frames: Vec<(FrameHeader, Bytes)>,
    pub(crate) holes: Vec<Hole>,
    /// True if the salvage has ended early because this node cannot locate the next record.
    pub(crate) has_failed: bool,
}

fn examine(
    step: &mut Step<'_>,
    slot: GroupSlot,
    due: &DueChunk,
    reported: &Arc<BTreeSet<ChunkId>>,
    expected: Option<StreamRanges>,
) -> Phase {
    let phase = Phase::Examining { has_expected: expected.is_some() };
    let chunks = step.groups[slot].applied.tiered.chunks.snapshot();
    let job = ExaminationJob {
        group: due.group,
        chunk: due.chunk,
        chunks,
        leader_term: due.term,
        reported: Arc::clone(reported),
        expected: expected.map(Arc::new),
    };
    step.effects.push(Effect::Tier(TierJob::Examine(job)));
    phase
}

impl Collection {
    fn advance(&mut self, step: &mut Step<'_>, indexer: &Indexer, slot: GroupSlot, due: &DueChunk) -> PassStep {
        for _ in 0..SLICE_COUNT {
            // The records that no chunk names may be those of many missing chunks, so they are saved in parts.
            if !self.examination.is_complete && self.recovered_bytes >= RECOVERED_BYTES_MAX {
                self.need = ObjectNeed::Whole;
                self.examination.pieces.clear();
            }
            let Some(piece) = self.examination.pieces.pop() else { return PassStep::End(self.finish(step, slot, due)) };
            step.cx.work.add(1);
            let id = piece.row.key.stream;
            let Some(stream) = step.groups[slot].applied.streams.get(id) else {
                self.has_deleted = true;
                continue;
            };
            let live_from = indexer.trim_grace().first_readable_seq_num((due.group, id), stream.trim_point);
            self.has_deleted |= piece.row.key.first_seq_num < live_from;
            let seq_nums = piece.seq_nums();
            let wanted = seq_nums.start.max(stream.trim_point)..seq_nums.end.min(stream.tail.seq_num);
            match piece.state {
                PieceState::Intact | PieceState::Stranded if due.term.is_some() => {
                    self.runs.extend(piece.into_live_runs(live_from));
                }
                PieceState::Intact => {}
                PieceState::Stranded | PieceState::Omitted | PieceState::Corrupt if wanted.is_empty() => {}
                PieceState::Stranded | PieceState::Omitted | PieceState::Corrupt => {
                    self.salvaging = Some(piece);
                    return PassStep::Salvage(RecordSpan { group: due.group, stream: id, seq_nums: wanted });
                }
            }
        }
        PassStep::Wait
    }

    fn on_salvaged(&mut self, step: &Step<'_>, due: &DueChunk, result: SalvagedPiece) -> Vec<Range<u64>> {
        let SalvagedPiece { seq_nums, frames, holes, has_failed } = result;
        let piece = self.salvaging.take().expect("a salvage is in progress");
        let stream = step.groups.applied_stream(due.group, piece.row.key.stream);
        let end_seq_num = stream.map_or(0, |stream| stream.tail.seq_num).min(piece.row.end_seq_num);
        if has_failed {
            self.need = ObjectNeed::Whole;
            self.has_read_disk = false;
        } else if seq_nums.end < end_seq_num {
            let rest = Piece::corrupt(&piece.row, seq_nums.end..end_seq_num, piece.bytes.clone());
            self.examination.pieces.push(Piece { state: piece.state, ..rest });
        }
        let mut corrupt_frames = None;
        if piece.state == PieceState::Corrupt && !holes.is_empty() {
            let is_final = !piece.bytes.is_empty() && holes.iter().all(|hole| hole.silent.is_empty());
            let need = if is_final { ObjectNeed::CorruptFrames } else { ObjectNeed::Whole };
            self.need = planted!(self.need.max(need), CorruptChunkDropped => self.need);
            corrupt_frames = Some(piece.bytes).filter(|bytes| !bytes.is_empty());
        }
        // The gap for trimmed records must not reach the tier, as in an upload.
        let trim_point = stream.map_or(u64::MAX, |stream| stream.trim_point);
        let recovered_before = self.recovered_bytes;
        for (frame, payload) in frames.iter().filter(|(frame, _)| frame.end_seq_num() > trim_point) {
            let (mut row, mut bytes) = encode_frame(frame, payload);
            if self.examination.is_complete || row.arrived_s == 0 {
                // Reads and later passes look for these records at the times of the old chunk.
                row.arrived_s = row.arrived_s.max(due.chunk.arrived_s.0).min(due.chunk.arrived_s.1);
            }
            if let Some(corrupt) = corrupt_frames.take_if(|_| frame.is_lost()) {
                row.span_bytes = u32::try_from(corrupt.len()).expect("a row is a few MiB");
                row.frames_bytes = row.span_bytes;
                bytes = corrupt;
            }
            if row.records_count > 0 && self.examination.lacks(&row) {
                self.recovered_bytes += bytes.len();
            }
            if due.term.is_some() {
                self.runs.push((row, bytes));
            }
        }
        // Recovered records leave most of the list to the holes, which only the leader has searched for everywhere.
        if self.recovered_bytes > recovered_before && self.named_count < NAMED_MAX {
            self.named_count += 1;
            return vec![seq_nums];
        }
        merged(holes.into_iter().filter(|_| due.term.is_some()).map(|hole| hole.seq_nums))
    }

    fn finish(&mut self, step: &Step<'_>, slot: GroupSlot, due: &DueChunk) -> PassResult {
        let has_recovered = self.recovered_bytes > 0;
        if self.examination.is_intact && (!has_recovered || due.term.is_none()) {
            return PassResult::Intact;
        }
        let progress = if self.has_read_disk && !has_recovered { Progress::Exhausted } else { Progress::Keeping };
        if due.term.is_none() {
            return PassResult::Unrepaired(planted!(progress, FollowerReleasesChunk => Progress::Exhausted));
        }
        let mut runs = std::mem::take(&mut self.runs);
        let replaces = match self.need {
            ObjectNeed::None => true,
            ObjectNeed::CorruptFrames => self.is_erasure_due(step, due),
            ObjectNeed::Whole => false,
        };
        if !replaces {
            let is_readable = |row: &Row, bytes: &Bytes| {
                row.records_count > 0 || FrameHeader::decode(bytes).is_ok_and(|frame| frame.is_gap())
            };
            runs.retain(|(row, bytes)| self.examination.lacks(row) && is_readable(row, bytes));
            if runs.iter().all(|(row, _)| row.records_count == 0) {
                return PassResult::Unrepaired(progress);
            }
        } else if runs.is_empty() {
            return PassResult::Dead(slot);
        }
        let mark = PurgeMark { at_s: self.started_s, live_records: 0 };
        PassResult::Patch(slot, ChunkPatch { source: Some(due.chunk.id), replaces, runs: Arc::new(runs), mark })
    }

    /// Returns true if the chunk's deleted records must go, although its corrupt ones have no other copy. An operator
    /// first gets a part of the deadline's margin to restore the object.
    fn is_erasure_due(&self, step: &Step<'_>, due: &DueChunk) -> bool {
        let period_s = step.cx.erasure_deadline().period_s();
        let wait_us = u64::from(period_s.min(DAY_S) / 2) * 1_000_000;
        self.has_deleted
            && now_s(step.now).saturating_sub(self.examination.purged_s) >= period_s
            && step.now.mono_us >= due.since_us + wait_us
    }
}

/// The streams or pieces that a pass visits in one step.
const SLICE_COUNT: usize = 256;
/// The size from which a pass over an incomplete chunk writes the records that it has found, in bytes.
const RECOVERED_BYTES_MAX: usize = 32 << 20;
/// The number of recovered ranges that a pass lists for the operator.
const NAMED_MAX: usize = 64;
