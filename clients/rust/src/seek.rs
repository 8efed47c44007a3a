//! Seeks, which move the positions of a named consumer.

use std::time::Duration;

use crate::caller::{Caller, Idempotency};
use crate::error::Result;
use crate::proto::consumer_service_client::ConsumerServiceClient;
use crate::proto::seek_consumer_request::Target;
use crate::proto::{ConsumerStart, SeekConsumerRequest};

/// The streams and the new position for [`BasinClient::seek_consumer`](crate::BasinClient::seek_consumer).
#[derive(Debug, Clone, PartialEq, Eq)]
#[must_use]
pub struct Seek {
    stream: Option<String>,
    target: SeekTarget,
    if_position: Option<u64>,
}

/// The position to which a [`Seek`] moves.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub enum SeekTarget {
    /// The first retained record.
    Earliest,
    /// The tail.
    Now,
    /// The first record with at least this timestamp in Unix milliseconds, or the tail if there is none.
    Timestamp(u64),
    /// This sequence number, which must not exceed the tail. It is only for a seek of one stream.
    SeqNum(u64),
}

impl Seek {
    /// Moves all streams of the consumer.
    pub const fn all_streams(target: SeekTarget) -> Self {
        Self { stream: None, target, if_position: None }
    }

    /// Moves the stream with this name.
    pub fn stream(name: impl Into<String>, target: SeekTarget) -> Self {
        Self { stream: Some(name.into()), target, if_position: None }
    }

    /// Moves the stream only if this sequence number is the first that the consumer has not committed. It is only for a
    /// seek of one stream.
    pub fn if_position(self, seq_num: u64) -> Self {
        Self { if_position: Some(seq_num), ..self }
    }

    /// Sends the seek, and returns the number of streams that it has moved.
    ///
    /// All attempts have the same `revision`, so an abandoned one cannot run after a seek that has succeeded.
    pub(crate) async fn send(self, caller: &Caller, basin: String, consumer: String, revision: u64) -> Result<u64> {
        let Self { stream, target, if_position } = self;
        let mut attempts = caller.attempts(Idempotency::Idempotent);
        if stream.is_none() {
            attempts = attempts.with_timeout(ALL_STREAMS_TIMEOUT);
        }
        let target = Some(target.into_proto());
        let request = SeekConsumerRequest { basin, consumer, stream, target, revision: Some(revision), if_position };
        let rpc = |channel, request| async move { ConsumerServiceClient::new(channel).seek_consumer(request).await };
        Ok(attempts.call(request, rpc).await?.stream_count)
    }
}

impl SeekTarget {
    fn into_proto(self) -> Target {
        match self {
            Self::Earliest => Target::To(ConsumerStart::Earliest.into()),
            Self::Now => Target::To(ConsumerStart::Now.into()),
            Self::Timestamp(timestamp) => Target::Timestamp(timestamp),
            Self::SeqNum(seq_num) => Target::SeqNum(seq_num),
        }
    }
}

/// A seek to a time reads a record of each stream. The server fails it if it stops making progress.
const ALL_STREAMS_TIMEOUT: Duration = Duration::from_secs(3600);
