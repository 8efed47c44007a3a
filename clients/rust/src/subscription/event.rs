//! The events of a subscription.

use std::ops::Range;

use bytes::Bytes;

use crate::error::{Error, Outcome};
use crate::error_code::ErrorCode;
use crate::proto::{SubscribeResponse, subscribe_response};
use crate::record::{ReadBatch, SequencedRecord};

/// An event of one stream.
#[derive(Debug, Clone)]
pub struct Event {
    /// The name of the stream.
    pub stream: String,
    /// The stream's ID. A stream that is deleted and created again has a new ID, and starts at sequence number 0.
    pub stream_id: u64,
    /// The content.
    pub kind: EventKind,
    /// The sequence number at which the stream's next event starts, or 0 if the stream is unreadable.
    pub end_seq_num: u64,
    /// The number of command records that were left out of a batch.
    pub omitted_commands: u32,
    /// Empty if the event cannot be committed.
    pub(super) cursor: Bytes,
    /// The number of times that the subscription had reconnected before this event.
    pub(super) session: u64,
    /// Orders the events of a subscription, because cursors are opaque.
    pub(super) number: u64,
}

/// The content of an [`Event`].
#[derive(Debug, Clone)]
pub enum EventKind {
    /// The next records. There are none if the skipped sequence numbers had only commands or transaction markers.
    Batch(ReadBatch),
    /// The records with these sequence numbers were trimmed or expired before they were delivered.
    Trimmed(Range<u64>),
    /// The stream cannot be read. The subscription continues without it, and a consumer stays behind on it.
    Unreadable(Error),
}

impl Event {
    /// Returns the records of a batch. Other kinds of events have none.
    #[must_use]
    pub fn records(&self) -> &[SequencedRecord] {
        match &self.kind {
            EventKind::Batch(batch) => &batch.records,
            EventKind::Trimmed(_) | EventKind::Unreadable(_) => &[],
        }
    }

    /// Returns `None` for a heartbeat, and for a kind that this version does not know.
    pub(super) fn new(response: SubscribeResponse, session: u64, number: u64) -> Option<Self> {
        let SubscribeResponse { stream, stream_id, cursor, event, end_seq_num, omitted_commands } = response;
        let kind = match event? {
            subscribe_response::Event::Batch(batch) => EventKind::Batch(ReadBatch::from_proto(batch)),
            subscribe_response::Event::Trimmed(range) => EventKind::Trimmed(range.start_seq_num..range.end_seq_num),
            subscribe_response::Event::Error(error) => EventKind::Unreadable(Error::from_code(
                ErrorCode::from_name(&error.code),
                Outcome::NoEffect,
                error.message,
            )),
            subscribe_response::Event::Heartbeat(_) => return None,
        };
        Some(Self { stream, stream_id, kind, end_seq_num, omitted_commands, cursor, session, number })
    }
}
