//! The events of a subscription, and their derivation from the reply to a read.

use std::ops::Range;

use bytes::Bytes;
use model::Position;
use model::planted_bugs::planted;
use model::record::COMMAND_NAMES;
use model::stored::StoredRecords;

use crate::event::{ReadBatch, ReadReply};

/// An event of one stream. Together, the events of a stream cover all sequence numbers that it has not skipped.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Event {
    /// The next records.
    Batch(BatchEvent),
    /// Sequence numbers whose records were trimmed or have expired.
    Trimmed(Range<u64>),
}

/// The next records of a stream.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct BatchEvent {
    /// Runs of stored records. There are none if the sequence numbers have only transaction markers or omitted
    /// commands.
    pub runs: Vec<Bytes>,
    /// The number of records, including the commands that were left out.
    pub records_count: u32,
    /// The number of command records that were left out.
    pub omitted_commands: u32,
    /// The first sequence number that the event does not cover.
    pub next_seq_num: u64,
    /// The arrival time of the last record in Unix seconds, or 0 if it is not known.
    pub arrived_s: u32,
    /// The stream's tail.
    pub tail: Position,
}

impl Event {
    /// Returns the work that the event counts as in a member's window.
    #[must_use]
    pub fn weight(&self) -> u32 {
        match self {
            Self::Batch(batch) => batch.records_count.saturating_sub(batch.omitted_commands).max(1),
            Self::Trimmed(_) => 1,
        }
    }

    /// Returns the position that a commit of this event stores.
    #[must_use]
    pub const fn next_seq_num(&self) -> u64 {
        match self {
            Self::Batch(batch) => batch.next_seq_num,
            Self::Trimmed(range) => range.end,
        }
    }

    /// Returns a time at or before the arrival of the record after this event, in Unix seconds. 0 means unknown.
    #[must_use]
    pub const fn next_since_s(&self) -> u32 {
        match self {
            Self::Batch(batch) => batch.arrived_s,
            Self::Trimmed(_) => 0,
        }
    }
}

/// Returns the events of the reply to a read from `seq_num`.
pub(super) fn events_of(seq_num: u64, reply: ReadReply, includes_commands: bool) -> Vec<Event> {
    assert!(reply.frames.list.is_empty(), "the caller unpacks whole frames");
    let ReadReply { batches, next_seq_num: end_seq_num, tail, trim_point, .. } = reply;
    let mut events = Vec::with_capacity(batches.len());
    let empty = BatchEvent {
        runs: Vec::new(),
        records_count: 0,
        omitted_commands: 0,
        next_seq_num: end_seq_num,
        arrived_s: 0,
        tail,
    };
    // During the grace period of a trim, the reply still has records below the trim point.
    let trimmed = seq_num..trim_point.min(batches.first().and_then(first_seq_num).unwrap_or(end_seq_num));
    if batches.is_empty() && planted!(trimmed.end.max(seq_num) < end_seq_num, MarkerYieldsNoCursor => false) {
        events.push(Event::Batch(empty.clone()));
    }
    if planted!(!trimmed.is_empty(), TrimNotReported => false) {
        events.insert(0, Event::Trimmed(trimmed));
    }
    let count = batches.len();
    events.extend(batches.into_iter().enumerate().map(|(index, batch)| {
        // The last batch also covers the sequence numbers without records that follow it.
        let next_seq_num = if index + 1 == count { end_seq_num } else { batch.last.seq_num + 1 };
        let records_count = u32::try_from(batch.records_count).unwrap_or(u32::MAX);
        let mut event = BatchEvent { records_count, next_seq_num, arrived_s: batch.arrived_s, ..empty.clone() };
        if includes_commands {
            event.runs = batch.runs;
        } else {
            batch.runs.iter().for_each(|run| event.push_without_commands(run));
        }
        Event::Batch(event)
    }));
    events
}

impl BatchEvent {
    /// Adds the pieces of a run between its command records. A malformed rest is kept, so that its reader reports it.
    fn push_without_commands(&mut self, run: &Bytes) {
        // A search for the names of the commands is much faster than parsing each record.
        if COMMAND_NAMES.iter().all(|name| memchr::memmem::find(run, name).is_none()) {
            return self.runs.push(run.clone());
        }
        let mut records = StoredRecords::new(run);
        let mut from = 0;
        while let Some(Ok(record)) = records.next() {
            if record.command().is_some() {
                let start = records.offset() - record.stored_bytes;
                self.runs.extend((from < start).then(|| run.slice(from..start)));
                self.omitted_commands += 1;
                from = records.offset();
            }
        }
        self.runs.extend((from < run.len()).then(|| run.slice(from..)));
    }
}

fn first_seq_num(batch: &ReadBatch) -> Option<u64> {
    Some(StoredRecords::new(batch.runs.first()?).next()?.ok()?.position.seq_num)
}
