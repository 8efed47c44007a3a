//! The unacknowledged batches of the idempotent producers on a connection.
//!
//! A producer pipelines its batches, and one can fail before it reaches the shard. Only the connection has carried all
//! of them, so it supplies two facts that the partition lacks:
//!
//! - **Whether an earlier batch is unacknowledged.** A producer that was evicted, or whose ID predates the topic, may
//!   continue at any sequence number. The partition accepts a batch that follows an unacknowledged one only from a
//!   producer that it knows, so that the batch cannot overtake.
//! - **Why the previous batch was refused.** If that was a retriable error, the next batch gets the same code instead
//!   of `OUT_OF_ORDER_SEQUENCE_NUMBER`. After that code, librdkafka raises its epoch and can store records twice
//!   (<https://github.com/confluentinc/librdkafka/issues/4953>).

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::hash::{BuildHasher as _, BuildHasherDefault, DefaultHasher, Hash};
use std::mem;
use std::time::Duration;

use coordinators::producers::Producers;
use model::kafka::{BatchHeader, ErrorCode, ProducerSequence};
use tokio::sync::oneshot;
use tokio::time::{Instant, timeout_at};

/// The unacknowledged batches of one connection.
#[derive(Default)]
pub(super) struct Unacknowledged {
    /// The oldest batch of each producer and partition.
    oldest: RefCell<RecentMap<OldestBatch>>,
    /// The future refusal of each batch that has no successor yet, by the sequence number at which the batch ends.
    refusals: RefCell<RecentMap<oneshot::Receiver<ErrorCode>>>,
}

/// A batch of an idempotent producer that the connection has received.
pub(super) struct Received {
    /// The hash of the partition, the producer and its epoch.
    key: u64,
    /// The hash of `key` and the sequence number at which the batch ends.
    end_key: u64,
    /// True if the batch follows one that is in flight or has failed.
    pub(super) follows_unacknowledged: bool,
    /// Receives the retriable refusal of the batch that ends where this one starts. It closes without one otherwise.
    previous_refusal: Option<oneshot::Receiver<ErrorCode>>,
    refusal: oneshot::Sender<ErrorCode>,
}

struct OldestBatch {
    sequence: u32,
    received_at: Instant,
}

/// A map that keeps at least the [`BATCHES_MIN`] newest entries, and at most twice as many.
struct RecentMap<V> {
    newer: BTreeMap<u64, V>,
    older: BTreeMap<u64, V>,
}

impl Unacknowledged {
    /// Records a batch, before anything can refuse it. `topic_hash` identifies its topic, which need not exist.
    ///
    /// Returns `None` if the producer is not idempotent.
    pub(super) fn receive(&self, topic_hash: u64, partition: i32, header: &BatchHeader) -> Option<Received> {
        let ProducerSequence { id, epoch, sequence } = header.producer?;
        let key = hash_of((topic_hash, partition, id, epoch));
        let end_key = hash_of((key, ProducerSequence::advance(sequence, header.records_count)));
        let mut refusals = self.refusals.borrow_mut();
        let previous_refusal = refusals.remove(hash_of((key, sequence)));
        let (refusal, receiver) = oneshot::channel();
        refusals.insert(end_key, receiver);
        let follows_unacknowledged = self.follows_oldest(key, sequence);
        Some(Received { key, end_key, follows_unacknowledged, previous_refusal, refusal })
    }

    /// Records that a batch is stored. Its partition now checks the producer's sequence numbers itself.
    pub(super) fn acknowledge(&self, batch: &Received) {
        self.oldest.borrow_mut().remove(batch.key);
        self.refusals.borrow_mut().remove(batch.end_key);
    }

    /// Returns true if an earlier batch is unacknowledged. Otherwise this batch becomes the oldest.
    fn follows_oldest(&self, key: u64, sequence: u32) -> bool {
        let now = Instant::now();
        let mut oldest = self.oldest.borrow_mut();
        let follows = oldest.get(key).is_some_and(|it| it.sequence < sequence && now < it.received_at + RETRY_WINDOW);
        if !follows {
            oldest.insert(key, OldestBatch { sequence, received_at: now });
        }
        follows
    }
}

impl Received {
    /// Waits for the outcome of the producer's previous batch. Returns its code if it was refused retriably.
    ///
    /// Each refusal is passed on only once. A producer that has given up the previous batch therefore learns of the gap
    /// at its next attempt.
    pub(super) async fn previous_refusal(&mut self, deadline: Instant) -> Option<ErrorCode> {
        timeout_at(deadline, self.previous_refusal.take()?).await.map_or(Some(ErrorCode::RequestTimedOut), Result::ok)
    }

    /// Records that the batch was refused with this code.
    pub(super) fn refuse(self, code: ErrorCode) {
        if is_retriable(code) {
            // The next batch may have been acknowledged, or forgotten.
            let _ = self.refusal.send(code);
        }
    }
}

impl<V> RecentMap<V> {
    fn get(&self, key: u64) -> Option<&V> {
        self.newer.get(&key).or_else(|| self.older.get(&key))
    }

    fn remove(&mut self, key: u64) -> Option<V> {
        self.newer.remove(&key).or_else(|| self.older.remove(&key))
    }

    fn insert(&mut self, key: u64, value: V) {
        self.older.remove(&key);
        self.newer.insert(key, value);
        if self.newer.len() == BATCHES_MIN {
            self.older = mem::take(&mut self.newer);
        }
    }
}

impl<V> Default for RecentMap<V> {
    fn default() -> Self {
        Self { newer: BTreeMap::new(), older: BTreeMap::new() }
    }
}

/// Returns a hash that is equal for equal values. A client that causes a collision harms only its own connection.
pub(super) fn hash_of(value: impl Hash) -> u64 {
    BuildHasherDefault::<DefaultHasher>::default().hash_one(value)
}

/// Returns true if producers send a batch again after this code.
///
/// Kafka also declares `CORRUPT_MESSAGE` retriable, but librdkafka fails the batch, and would fail the next one too.
const fn is_retriable(code: ErrorCode) -> bool {
    use ErrorCode::*;
    matches!(
        code,
        UnknownTopicOrPartition
            | UnknownTopicId
            | NotLeaderOrFollower
            | RequestTimedOut
            | NotEnoughReplicas
            | KafkaStorageError
            | ConcurrentTransactions
    )
}

/// The number of batches that are always remembered.
const BATCHES_MIN: usize = 1024;
/// The time after which a failed batch is ignored. Its retry may have succeeded on another connection.
const RETRY_WINDOW: Duration = Duration::from_secs(Producers::RETRY_WINDOW_S as u64);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn recent_map_keeps_the_newest_entries_whatever_their_keys() {
        let mut map = RecentMap::default();
        let keys: Vec<u64> = (0..10 * BATCHES_MIN + 7).map(hash_of).collect();
        for key in &keys {
            map.insert(*key, ());
            assert!(map.newer.len() + map.older.len() <= 2 * BATCHES_MIN);
        }
        assert!(keys.iter().rev().take(BATCHES_MIN).all(|key| map.remove(*key).is_some()));
    }
}
