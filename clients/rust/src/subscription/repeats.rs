//! Detection of events that the server repeats although their handler has succeeded.
//!
//! A reconnection or an election restarts a stream at its committed position. A long job has often ended by then, but
//! its commit has not arrived yet. See the rule "Repeats" in `docs/contributors/client-rules.md`.

use std::collections::{BTreeMap, HashMap, VecDeque};

use crate::proto::{SubscribeResponse, subscribe_response};

/// Identifies the records of an event within their stream.
#[derive(Debug, Clone, Copy)]
pub(super) struct Span {
    generation: u32,
    first_seq_num: u64,
    end_seq_num: u64,
    /// A restore of the server can give the same sequence numbers to newer records.
    last_timestamp: u64,
}

/// The last successful events of each recent stream.
#[derive(Debug, Default)]
pub(super) struct HandledSpans {
    by_stream: HashMap<u64, Successes>,
    /// The stream IDs by [`Successes::number`].
    by_age: BTreeMap<u64, u64>,
    successes_count: u64,
}

#[derive(Debug, Default)]
struct Successes {
    /// Oldest first.
    spans: VecDeque<Span>,
    /// The number of the last success among those of all streams, counting from 1.
    number: u64,
}

impl Span {
    /// Returns `None` for an event without records.
    pub(super) fn of(response: &SubscribeResponse, generation: u32) -> Option<Self> {
        let Some(subscribe_response::Event::Batch(batch)) = &response.event else { return None };
        Some(Self {
            generation,
            first_seq_num: batch.records.first()?.seq_num,
            end_seq_num: response.end_seq_num,
            last_timestamp: batch.records.last()?.timestamp,
        })
    }

    const fn follows(&self, earlier: &Self) -> bool {
        self.generation == earlier.generation && self.first_seq_num >= earlier.end_seq_num
    }

    const fn covers(&self, other: &Self) -> bool {
        let is_within = other.first_seq_num >= self.first_seq_num && other.end_seq_num <= self.end_seq_num;
        is_within && other.generation == self.generation && other.last_timestamp <= self.last_timestamp
    }
}

impl HandledSpans {
    /// Records a success. Once an earlier event has run again, the later ones must do so too.
    pub(super) fn add(&mut self, stream_id: u64, span: Span) {
        let known = self.by_stream.entry(stream_id).or_default();
        if known.spans.back().is_some_and(|last| !span.follows(last)) {
            known.spans.clear();
        } else if known.spans.len() == SPANS_MAX {
            known.spans.pop_front();
        }
        known.spans.push_back(span);
        self.successes_count += 1;
        self.by_age.remove(&known.number);
        known.number = self.successes_count;
        self.by_age.insert(self.successes_count, stream_id);
        if self.by_stream.len() > HANDLED_STREAMS_MAX
            && let Some((_, oldest)) = self.by_age.pop_first()
        {
            self.by_stream.remove(&oldest);
        }
    }

    /// Returns true if one of the stream's last successful events had all records of this event.
    pub(super) fn covers(&self, stream_id: u64, span: Span) -> bool {
        self.by_stream.get(&stream_id).is_some_and(|known| known.spans.iter().any(|known| known.covers(&span)))
    }
}

/// Beyond this, the stream with the oldest success is forgotten, so its records can be handled again.
pub(super) const HANDLED_STREAMS_MAX: usize = 10_000;
/// For each stream. The quick jobs behind a long one can end before its repeat arrives.
const SPANS_MAX: usize = 8;
