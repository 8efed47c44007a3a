//! Detection of events that the server repeats although their handler has succeeded.
//!
//! A reconnection or an election restarts a stream at its committed position. A long job has often ended by then, but
//! its commit has not arrived yet. See the rule "Repeats" in `docs/contributors/client-rules.md`.

use std::collections::{BTreeMap, HashMap};

use super::event::Receipt;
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

/// The last successful event of each recent stream.
#[derive(Debug, Default)]
pub(super) struct HandledSpans {
    by_stream: HashMap<u64, Success>,
    /// The stream IDs by [`Success::number`].
    by_age: BTreeMap<u64, u64>,
    successes_count: u64,
}

#[derive(Debug)]
struct Success {
    span: Span,
    /// A later success has a higher number.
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
}

impl HandledSpans {
    pub(super) fn add(&mut self, receipt: &Receipt) {
        let Some(span) = receipt.span else { return };
        if let Some(known) = self.by_stream.get(&receipt.stream_id) {
            self.by_age.remove(&known.number);
        }
        self.successes_count += 1;
        self.by_stream.insert(receipt.stream_id, Success { span, number: self.successes_count });
        self.by_age.insert(self.successes_count, receipt.stream_id);
        if self.by_stream.len() > HANDLED_STREAMS_MAX
            && let Some((_, oldest)) = self.by_age.pop_first()
        {
            self.by_stream.remove(&oldest);
        }
    }

    /// Returns true if the stream's last successful event had all records of this event.
    pub(super) fn covers(&self, receipt: &Receipt) -> bool {
        let Some(span) = receipt.span else { return false };
        self.by_stream.get(&receipt.stream_id).is_some_and(|Success { span: known, .. }| {
            let is_within = span.first_seq_num >= known.first_seq_num && span.end_seq_num <= known.end_seq_num;
            is_within && span.generation == known.generation && span.last_timestamp <= known.last_timestamp
        })
    }
}

/// Beyond this, the stream with the oldest success is forgotten, so its records can be handled again.
pub(super) const HANDLED_STREAMS_MAX: usize = 10_000;
