//! The idempotent writers of a stream: where their latest batches are stored
//! (docs/contributors/design/clients.md#idempotent-appends).
//!
//! Invariant: for every applied batch of a writer, either that writer is listed and has reached the batch's number, or
//! the batch ends at or below `forgotten_below`. A client names a tail that it saw before it first sent a batch. If
//! that tail is at least `forgotten_below`, the batch cannot be among the forgotten ones.
//!
//! Each replica keeps the invariant by itself, so replicas may evict writers at different times.
//!
//! ```text
//! writers  forgotten_below u64 | count u32 | writer*, ordered by ID
//! writer   id u64 | active_s u32 | last_num u32 | first_unacknowledged u32 | count u8 | batch*, oldest first
//!          | [tail u64, if the last batch is a repeat]
//! batch    first seq_num u64 | first timestamp u64 | last timestamp u64 | records u32
//!          | fingerprint u32, whose top bit marks the repeat of an idempotency key
//! ```

use std::ops::Range;

use model::planted_bugs::planted;
use model::writer::{AppendWriter, UNACKNOWLEDGED_MAX, WriterTag};
use model::{Position, Rejected};
use smallvec::SmallVec;

use crate::format::codec::{Malformed, Reader, Writer};
use crate::stream::repeat::Repeat;

/// The writers of one stream.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Writers {
    /// No batch of an unlisted writer ends above this sequence number.
    forgotten_below: u64,
    /// Ordered by ID.
    list: Vec<WriterState>,
}

/// A batch that a writer may still retry.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct StoredBatch {
    /// The position of the first record.
    pub(crate) first: Position,
    last_timestamp: u64,
    records_count: u32,
    /// The 26 bits of the writer's tag, and [`IS_REPEAT`].
    fingerprint: u32,
}

/// A batch of a writer that the leader has staged.
#[derive(Debug, Clone, Copy)]
pub(crate) struct StagedBatch {
    /// The index of its entry.
    pub(crate) index: u64,
    pub(crate) tag: WriterTag,
    pub(crate) stored: StoredBatch,
}

/// The properties of one writer that the bounds on writers depend on.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct WriterSummary {
    pub(crate) id: u64,
    /// Arrival time of its last batch, in seconds since the Unix epoch.
    pub(crate) active_s: u32,
    pub(crate) batches_count: usize,
}

#[derive(Debug, Clone, PartialEq, Eq)]
struct WriterState {
    id: u64,
    active_s: u32,
    /// The number of the last batch.
    last_num: u32,
    /// The client has the acknowledgements of the batches before this one.
    first_unacknowledged: u32,
    /// The stream's tail after the last batch. That batch ends earlier if it is a repeat.
    end_seq_num: u64,
    /// The batches up to `last_num`. It is never empty. It starts after `first_unacknowledged` if this replica has
    /// evicted the writer in between, and the leader has not.
    batches: SmallVec<StoredBatch, 1>,
}

impl Writers {
    /// The state of a stream to which no writer has ever appended.
    pub(crate) const NONE: &'static Self = &Self::forgotten_below(0);

    /// Returns the state without writers, in which any record below `seq_num` may belong to a forgotten one.
    pub(crate) const fn forgotten_below(seq_num: u64) -> Self {
        Self { forgotten_below: seq_num, list: Vec::new() }
    }

    /// Returns the stored batch of which a batch is a retry, or `None` if it is new and may be appended.
    ///
    /// `staged` has the stream's pending batches, newest first. `tail` is the sequence number after them.
    ///
    /// # Errors
    ///
    /// The rejection. It may be sent to the client only once the state on which it is based is durable.
    pub(crate) fn check(
        &self,
        staged: impl Iterator<Item = StagedBatch>,
        tail: u64,
        writer: &AppendWriter,
    ) -> Result<Option<StoredBatch>, Rejected> {
        let tag = writer.tag;
        let num = writer.tag.batch_num();
        let mut staged = staged.filter(|batch| batch.tag.id() == tag.id()).peekable();
        let known = self.find(tag.id());
        let last_staged = staged.peek().map(|last| (last.tag.batch_num(), last.tag.first_unacknowledged()));
        let Some((last_num, first_unacknowledged)) =
            last_staged.or_else(|| known.map(|known| (known.last_num, known.first_unacknowledged)))
        else {
            return self.check_unlisted(tail, writer).map(|()| None);
        };
        if num > last_num {
            return match num - last_num {
                1 if writer.known_tail <= tail => Ok(None),
                1 => Err(Rejected::OutcomeUnknown),
                _ => Err(conflict(tag, "skips a batch")),
            };
        }
        if num < first_unacknowledged {
            return Err(conflict(tag, "was already reported as acknowledged"));
        }
        let original = staged.find(|batch| batch.tag.batch_num() == num).map(|batch| batch.stored);
        match original.or_else(|| known?.batch(num)) {
            Some(original) if original.fingerprint & !IS_REPEAT == tag.fingerprint() => Ok(Some(original)),
            Some(_) => Err(conflict(tag, "was stored with other records")),
            None => Err(Rejected::OutcomeUnknown),
        }
    }

    /// Returns true if a batch is new, and only batches that it reports as unacknowledged are missing before it. The
    /// arguments are those of [`Self::check`].
    pub(crate) fn is_early(
        &self,
        mut staged: impl Iterator<Item = StagedBatch>,
        tail: u64,
        writer: &AppendWriter,
    ) -> bool {
        let tag = writer.tag;
        let last_staged = staged.find(|batch| batch.tag.id() == tag.id()).map(|batch| batch.tag.batch_num());
        let next_num = match last_staged.or_else(|| self.find(tag.id()).map(|known| known.last_num)) {
            Some(last_num) => last_num.saturating_add(1),
            None if self.forgotten_below == 0 => 0,
            // An evicted writer continues at any number.
            None if self.forgotten_below <= writer.known_tail => tag.first_unacknowledged(),
            None => return false,
        };
        writer.known_tail <= tail && (tag.first_unacknowledged()..tag.batch_num()).contains(&next_num)
    }

    /// Checks that the batch of an unlisted writer was never stored, and need not follow another batch.
    fn check_unlisted(&self, tail: u64, writer: &AppendWriter) -> Result<(), Rejected> {
        let has_predecessors = writer.tag.first_unacknowledged() < writer.tag.batch_num();
        if has_predecessors && self.forgotten_below == 0 {
            return Err(conflict(writer.tag, "skips a batch"));
        }
        // A `known_tail` beyond the tail dates from before a restore. It could let a retry pass after an eviction.
        let is_new = (self.forgotten_below..=tail).contains(&writer.known_tail);
        if is_new && !has_predecessors { Ok(()) } else { Err(Rejected::OutcomeUnknown) }
    }

    /// Records an applied batch, and forgets the batches that it reports as acknowledged. Returns the writer's summary
    /// before and after. `tail` is the stream's tail without this batch.
    pub(crate) fn record(
        &mut self,
        tag: WriterTag,
        stored: StoredBatch,
        tail: u64,
        arrived_s: u32,
    ) -> (Option<WriterSummary>, WriterSummary) {
        let found = self.position(tag.id());
        let before = found.ok().map(|at| self.list[at].summary());
        let at = found.unwrap_or_else(|at| self.insert(at, tag.id()));
        let writer = &mut self.list[at];
        if writer.last_num.checked_add(1) != Some(tag.batch_num()) {
            // The writer is new here, or the leader had evicted it and its ID is in use again.
            self.forgotten_below = self.forgotten_below.max(writer.end_seq_num);
            writer.batches.clear();
        }
        let unacknowledged = (tag.batch_num() - tag.first_unacknowledged()) as usize;
        writer.batches.drain(..writer.batches.len().saturating_sub(unacknowledged));
        writer.batches.push(stored);
        if writer.batches.capacity() > SPARE_FACTOR * writer.batches.len() {
            writer.batches.shrink_to_fit();
        }
        writer.last_num = tag.batch_num();
        writer.first_unacknowledged = tag.first_unacknowledged();
        writer.end_seq_num = stored.end().seq_num.max(tail);
        writer.active_s = writer.active_s.max(arrived_s);
        (before, writer.summary())
    }

    /// Forgets a writer, and returns its summary.
    pub(crate) fn evict(&mut self, id: u64) -> Option<WriterSummary> {
        let at = self.position(id).ok()?;
        let writer = self.list.remove(at);
        self.forgotten_below = planted!(self.forgotten_below.max(writer.end_seq_num), EvictionLeavesNoTrace => 0);
        if self.list.capacity() > SPARE_FACTOR * self.list.len() {
            self.list.shrink_to_fit();
        }
        Some(writer.summary())
    }

    /// Returns the number of writers.
    pub(crate) const fn count(&self) -> usize {
        self.list.len()
    }

    /// Returns the ID of the writer whose last batch is the oldest.
    pub(crate) fn idlest(&self) -> Option<u64> {
        self.list.iter().min_by_key(|writer| writer.end_seq_num).map(|writer| writer.id)
    }

    /// Returns the summary of each writer.
    pub(crate) fn summaries(&self) -> impl Iterator<Item = WriterSummary> {
        self.list.iter().map(WriterState::summary)
    }

    /// Encodes the writers for a stream's row.
    pub(crate) fn encode(&self, w: &mut Writer) {
        w.u64(self.forgotten_below).u32(u32::try_from(self.list.len()).expect("a stream has a few thousand writers"));
        for writer in &self.list {
            w.u64(writer.id).u32(writer.active_s).u32(writer.last_num).u32(writer.first_unacknowledged);
            w.u8(u8::try_from(writer.batches.len()).expect("a writer has at most 64 batches"));
            for batch in &writer.batches {
                w.u64(batch.first.seq_num).u64(batch.first.timestamp).u64(batch.last_timestamp);
                w.u32(batch.records_count).u32(batch.fingerprint);
            }
            if writer.batches.last().is_some_and(StoredBatch::is_repeat) {
                w.u64(writer.end_seq_num);
            }
        }
    }

    /// Decodes the output of [`Self::encode`].
    pub(crate) fn decode(r: &mut Reader<'_>) -> Result<Self, Malformed> {
        let forgotten_below = r.u64()?;
        let mut list = (0..r.u32()?).map(|_| WriterState::decode(r)).collect::<Result<Vec<_>, _>>()?;
        list.shrink_to_fit();
        if list.is_sorted_by(|a, b| a.id < b.id) { Ok(Self { forgotten_below, list }) } else { Err(Malformed) }
    }

    fn position(&self, id: u64) -> Result<usize, usize> {
        self.list.binary_search_by_key(&id, |writer| writer.id)
    }

    fn find(&self, id: u64) -> Option<&WriterState> {
        self.position(id).ok().map(|at| &self.list[at])
    }

    /// Inserts a writer without batches, and returns its position.
    fn insert(&mut self, at: usize, id: u64) -> usize {
        if self.list.is_empty() {
            // Most streams have one writer.
            self.list.reserve_exact(1);
        }
        let batches = SmallVec::new();
        let writer = WriterState { id, active_s: 0, last_num: 0, first_unacknowledged: 0, end_seq_num: 0, batches };
        self.list.insert(at, writer);
        at
    }
}

impl WriterState {
    fn batch(&self, num: u32) -> Option<StoredBatch> {
        self.batches.iter().rev().nth(self.last_num.checked_sub(num)? as usize).copied()
    }

    fn summary(&self) -> WriterSummary {
        WriterSummary { id: self.id, active_s: self.active_s, batches_count: self.batches.len() }
    }

    fn decode(r: &mut Reader<'_>) -> Result<Self, Malformed> {
        let id = r.u64()?;
        let active_s = r.u32()?;
        let last_num = r.u32()?;
        let first_unacknowledged = r.u32()?;
        let count = r.u8()?;
        if !(1..=UNACKNOWLEDGED_MAX + 1).contains(&u32::from(count)) {
            return Err(Malformed);
        }
        let mut batches = SmallVec::<StoredBatch, 1>::with_capacity(count.into());
        for _ in 0..count {
            let first = Position { seq_num: r.u64()?, timestamp: r.u64()? };
            let batch = StoredBatch { first, last_timestamp: r.u64()?, records_count: r.u32()?, fingerprint: r.u32()? };
            first.seq_num.checked_add(batch.records_count.into()).ok_or(Malformed)?;
            batches.push(batch);
        }
        let last = batches.last().ok_or(Malformed)?;
        let end_seq_num = if last.is_repeat() { r.u64()? } else { last.end().seq_num };
        Ok(Self { id, active_s, last_num, first_unacknowledged, end_seq_num, batches })
    }
}

impl StoredBatch {
    /// Returns a batch that its writer has stored. The end of `positions` has the timestamp of the last record.
    pub(crate) fn new(tag: WriterTag, positions: Range<Position>) -> Self {
        let Range { start, end } = positions;
        let records_count = u32::try_from(end.seq_num - start.seq_num).expect("a frame counts in 32 bits");
        Self { first: start, last_timestamp: end.timestamp, records_count, fingerprint: tag.fingerprint() }
    }

    /// Returns a batch that an earlier append with the same idempotency key has stored.
    pub(crate) fn of_repeat(repeat: &Repeat) -> Self {
        let stored = Self::new(repeat.tag, repeat.positions.clone());
        Self { fingerprint: stored.fingerprint | IS_REPEAT, ..stored }
    }

    pub(crate) const fn is_repeat(&self) -> bool {
        self.fingerprint & IS_REPEAT != 0
    }

    /// Returns the sequence number after the last record, with the last record's timestamp.
    pub(crate) fn end(&self) -> Position {
        Position { seq_num: self.first.seq_num + u64::from(self.records_count), timestamp: self.last_timestamp }
    }
}

fn conflict(tag: WriterTag, reason: &str) -> Rejected {
    Rejected::WriterConflict(format!("batch {} of writer {} {reason}", tag.batch_num(), tag.id()))
}

/// The bit of a stored fingerprint that marks a repeat. Only feature level 5 sets it.
const IS_REPEAT: u32 = 1 << 31;
/// A list is shrunk when its capacity exceeds this multiple of its length, so that memory follows the counted batches.
const SPARE_FACTOR: usize = 4;
