//! The events of a subscription.

use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use bytes::Bytes;

use super::repeats::Span;
use crate::error::{Error, Outcome};
use crate::error_code::ErrorCode;
use crate::proto::{Delivery, SubscribeResponse, subscribe_response};
use crate::record::{ReadBatch, SequencedRecord};

/// An event of one stream.
#[derive(Debug, Clone)]
#[non_exhaustive]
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
    /// 1, plus the earlier deliveries of the first record, whatever has ended them. A new leader starts at 1.
    pub attempt: u32,
    /// How often this record has failed by itself. If that is not 0, it is the only record. A postponement, the failure
    /// of a larger batch and the crashes of other jobs do not count. A new leader starts at 0.
    pub failures: u32,
    /// Why the previous attempt has failed.
    pub retry_cause: Option<RetryCause>,
    /// `None` if the event cannot be committed.
    pub(super) receipt: Option<Receipt>,
}

/// The content of an [`Event`].
#[derive(Debug, Clone)]
#[non_exhaustive]
pub enum EventKind {
    /// The next records. There are none if the skipped sequence numbers had only commands or transaction markers.
    Batch(ReadBatch),
    /// The records with these sequence numbers were trimmed or expired before they were delivered.
    Trimmed(Range<u64>),
    /// The stream cannot be read. A consumer tries it again later. An unnamed subscription continues without it.
    Unreadable(Error),
}

/// Why the previous attempt of an event has failed.
///
/// There is none in the first attempt.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub enum RetryCause {
    /// The handler has failed, or has exceeded its time limit.
    Reported,
    /// The event was not committed in time.
    TimedOut,
    /// A member was lost while it had this event. Another record may have caused that.
    MemberLost,
    /// A member was lost while this record was the only suspect.
    Crashed,
    /// A cause that this version of the client does not know.
    Unknown,
}

impl RetryCause {
    /// Returns the name that the API uses, such as `member_lost`.
    #[must_use]
    pub const fn name(self) -> &'static str {
        match self {
            Self::Reported => "reported",
            Self::TimedOut => "timed_out",
            Self::MemberLost => "member_lost",
            Self::Crashed => "crashed",
            Self::Unknown => "unknown",
        }
    }

    pub(super) fn of(delivery: &Delivery) -> Option<Self> {
        if delivery.retry_cause.is_empty() {
            return None;
        }
        let known = [Self::Reported, Self::TimedOut, Self::MemberLost, Self::Crashed];
        Some(known.into_iter().find(|cause| cause.name() == delivery.retry_cause).unwrap_or(Self::Unknown))
    }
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
    pub(super) fn new(response: SubscribeResponse, receipt: Option<Receipt>) -> Option<Self> {
        let SubscribeResponse { stream, stream_id, event, end_seq_num, omitted_commands, delivery, .. } = response;
        let attempt = delivery.as_ref().map_or(1, |delivery| delivery.attempt);
        let failures = delivery.as_ref().map_or(0, |delivery| delivery.failures);
        let retry_cause = delivery.as_ref().and_then(RetryCause::of);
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
        Some(Self { stream, stream_id, kind, end_seq_num, omitted_commands, attempt, failures, retry_cause, receipt })
    }
}

/// The data that a member needs to finish, commit or fail one event.
#[derive(Debug, Clone)]
pub(super) struct Receipt {
    pub(super) stream_id: u64,
    pub(super) end_seq_num: u64,
    pub(super) cursor: Bytes,
    pub(super) delivery: Delivery,
    /// `None` if the event has no records.
    pub(super) span: Option<Span>,
    /// The number of sessions that had started when the event arrived.
    pub(super) session: u64,
    /// Orders the events of a subscription, because cursors are opaque.
    pub(super) number: u64,
    pub(super) chain: Arc<Chain>,
}

/// The events of one stream from one with `at_position` to before the next such event.
///
/// The events share it, so the member remembers a failure for as long as the application can acknowledge a later event.
#[derive(Debug)]
pub(super) struct Chain {
    /// The number of the first event that has failed, or `u64::MAX`. It changes only under the member's lock.
    first_failed: AtomicU64,
    /// The number of the last event that was acknowledged, or 0. It changes under the same lock.
    last_acked: AtomicU64,
}

impl Default for Chain {
    fn default() -> Self {
        Self { first_failed: AtomicU64::new(u64::MAX), last_acked: AtomicU64::new(0) }
    }
}

impl Receipt {
    /// Returns the amount by which the event raises the session's `finished`.
    pub(super) fn weight(&self) -> u64 {
        u64::from(self.delivery.weight)
    }

    /// Returns true if this event or an earlier one of its chain has failed.
    pub(super) fn is_void(&self) -> bool {
        self.chain.first_failed.load(Ordering::Relaxed) <= self.number
    }

    /// Makes this event and the later ones of its chain void.
    pub(super) fn set_failed(&self) {
        self.chain.first_failed.fetch_min(self.number, Ordering::Relaxed);
    }

    /// Returns true if this event or a later one of its chain was acknowledged.
    pub(super) fn is_acked(&self) -> bool {
        self.chain.last_acked.load(Ordering::Relaxed) >= self.number
    }

    /// Marks this event and the earlier ones of its chain as acknowledged.
    pub(super) fn set_acked(&self) {
        self.chain.last_acked.fetch_max(self.number, Ordering::Relaxed);
    }
}
