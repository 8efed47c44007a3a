//! The acknowledgements and failures of a member that no commit has stored yet.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;

use super::event::Receipt;
use crate::proto::EventFailure;

/// The content of the next commit.
#[derive(Debug, Default)]
pub(super) struct Pending {
    /// Each acknowledgement is the latest of those with its key.
    acks: BTreeMap<AckKey, Ack>,
    /// The failures by stream ID.
    failures: BTreeMap<u64, FailedEvent>,
}

/// The part of a commit that fits into one request. The server accepts or rejects it as a whole.
#[derive(Debug, Default)]
pub(super) struct Chunk {
    acks: Vec<Ack>,
    failures: Vec<FailedEvent>,
}

/// The application's description of a failure, within the server's limits.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Retry {
    pub(super) reason: String,
    pub(super) delay_ms: Option<u32>,
    pub(super) is_unstarted: bool,
}

/// Identifies the cursors that can be compared, although they are opaque.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct AckKey {
    /// A restore of the server invalidates all cursors of a session together.
    session: u64,
    stream_id: u64,
    /// True for a later event that ends before the furthest one. After an election, the furthest cursor commits more.
    /// After a seek, only the later one is valid.
    is_replayed: bool,
}

#[derive(Debug, Clone)]
struct Ack {
    key: AckKey,
    end_seq_num: u64,
    /// See [`Receipt::number`].
    number: u64,
    cursor: Bytes,
}

#[derive(Debug, Clone)]
struct FailedEvent {
    stream_id: u64,
    /// See [`Receipt::number`].
    number: u64,
    failure: EventFailure,
}

impl Pending {
    pub(super) fn is_empty(&self) -> bool {
        self.acks.is_empty() && self.failures.is_empty()
    }

    pub(super) fn add_ack(&mut self, receipt: &Receipt) {
        let Receipt { session, stream_id, end_seq_num, number, .. } = *receipt;
        let furthest_key = AckKey { session, stream_id, is_replayed: false };
        let furthest = self.acks.get(&furthest_key);
        let key = AckKey { is_replayed: furthest.is_some_and(|it| it.end_seq_num > end_seq_num), ..furthest_key };
        let is_latest = [furthest, self.acks.get(&key)].into_iter().flatten().all(|other| other.number < number);
        let is_further = furthest.is_some_and(|it| it.end_seq_num < end_seq_num);
        if is_latest || is_further {
            self.acks.insert(key, Ack { key, end_seq_num, number, cursor: copy_cursor(receipt) });
        }
    }

    /// Adds a failure, which replaces that of its stream.
    pub(super) fn add_failure(&mut self, receipt: &Receipt, retry: Retry) {
        let Receipt { stream_id, number, .. } = *receipt;
        let Retry { reason, delay_ms, is_unstarted } = retry;
        let failure = EventFailure { cursor: copy_cursor(receipt), delay_ms, reason, unstarted: is_unstarted };
        self.failures.insert(stream_id, FailedEvent { stream_id, number, failure });
    }

    pub(super) fn remove_failure(&mut self, stream_id: u64) {
        self.failures.remove(&stream_id);
    }

    pub(super) fn clear_failures(&mut self) {
        self.failures.clear();
    }

    /// Divides everything into requests. Failures are last, because a failed stream restarts at its committed position.
    ///
    /// The streams of a group have adjacent IDs, so an unavailable group fails few of the requests.
    pub(super) fn chunks(&self) -> Vec<Chunk> {
        let acks: Vec<_> = self.acks.values().rev().cloned().collect();
        let failures: Vec<_> = self.failures.values().cloned().collect();
        let mut chunks = Vec::new();
        for session in acks.chunk_by(|a, b| a.key.session == b.key.session) {
            chunks.extend(session.chunks(ITEMS_MAX).map(|acks| Chunk { acks: acks.to_vec(), failures: Vec::new() }));
        }
        chunks.extend(failures.chunks(ITEMS_MAX).map(|part| Chunk { acks: Vec::new(), failures: part.to_vec() }));
        chunks
    }

    /// Removes the items of `chunk`, but not those that have replaced them.
    pub(super) fn remove(&mut self, chunk: &Chunk) {
        for ack in &chunk.acks {
            if self.acks.get(&ack.key).is_some_and(|current| current.number == ack.number) {
                self.acks.remove(&ack.key);
            }
        }
        for failed in &chunk.failures {
            if self.failures.get(&failed.stream_id).is_some_and(|current| current.number == failed.number) {
                self.failures.remove(&failed.stream_id);
            }
        }
    }
}

impl Chunk {
    pub(super) fn cursors(&self) -> Vec<Bytes> {
        self.acks.iter().map(|ack| ack.cursor.clone()).collect()
    }

    pub(super) fn failures(&self) -> Vec<EventFailure> {
        self.failures.iter().map(|failed| failed.failure.clone()).collect()
    }
}

impl Retry {
    /// A busy member returns an event with this. It does not raise the attempt.
    pub(super) const UNSTARTED: Self = Self { reason: String::new(), delay_ms: None, is_unstarted: true };

    /// Shortens the reason and the delay to the server's limits, so that it cannot reject the failure.
    pub(super) fn new(reason: &str, delay: Option<Duration>) -> Self {
        let mut end = reason.len().min(REASON_BYTES_MAX);
        while !reason.is_char_boundary(end) {
            end -= 1;
        }
        let delay_ms = delay.map(|delay| u32::try_from(delay.as_millis()).unwrap_or(u32::MAX).min(DELAY_MS_MAX));
        Self { reason: reason[..end].to_owned(), delay_ms, is_unstarted: false }
    }
}

/// The original would keep the buffer of the records alive.
fn copy_cursor(receipt: &Receipt) -> Bytes {
    Bytes::copy_from_slice(&receipt.cursor)
}

/// The server's limit for the cursors, and for the failures, of one request.
const ITEMS_MAX: usize = 1000;
const REASON_BYTES_MAX: usize = 256;
const DELAY_MS_MAX: u32 = 3_600_000;
