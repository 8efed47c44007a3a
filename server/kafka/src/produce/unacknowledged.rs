//! The oldest unacknowledged batch of each producer and partition on a connection.
//!
//! A producer that was evicted, or whose ID predates the topic, may continue at any sequence number. The partition thus
//! cannot detect that an earlier batch has failed, perhaps before it reached the shard. The connection has carried both
//! batches, so it marks the later one, which the partition then accepts only from a producer that it knows.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::hash::{BuildHasher as _, BuildHasherDefault, DefaultHasher, Hash};
use std::time::Duration;

use coordinators::producers::Producers;
use model::kafka::ProducerSequence;
use tokio::time::Instant;

/// The oldest unacknowledged batches of one connection.
#[derive(Default)]
pub(super) struct Unacknowledged(RefCell<BTreeMap<u64, OldestBatch>>);

/// A batch of an idempotent producer that the connection has received.
#[derive(Clone, Copy)]
pub(super) struct Received {
    /// The hash of the partition, the producer and its epoch.
    key: u64,
    /// True if the batch follows one that is in flight or has failed.
    pub(super) follows_unacknowledged: bool,
}

struct OldestBatch {
    sequence: u32,
    received_at: Instant,
}

impl Unacknowledged {
    /// Records a batch, before anything can refuse it. `topic_hash` identifies its topic, which need not exist.
    pub(super) fn receive(&self, topic_hash: u64, partition: i32, producer: ProducerSequence) -> Received {
        let (key, now) = (hash_of((topic_hash, partition, producer.id, producer.epoch)), Instant::now());
        let mut batches = self.0.borrow_mut();
        let is_earlier = |it: &OldestBatch| it.sequence < producer.sequence && now < it.received_at + RETRY_WINDOW;
        let follows_unacknowledged = batches.get(&key).is_some_and(is_earlier);
        if !follows_unacknowledged {
            batches.insert(key, OldestBatch { sequence: producer.sequence, received_at: now });
            if batches.len() > BATCHES_MAX {
                batches.pop_first();
            }
        }
        Received { key, follows_unacknowledged }
    }

    /// Records that a batch is stored. Its partition now checks the producer's sequence numbers itself.
    pub(super) fn acknowledge(&self, batch: Received) {
        self.0.borrow_mut().remove(&batch.key);
    }
}

/// Returns a hash that is equal for equal values. A client that causes a collision harms only its own connection.
pub(super) fn hash_of(value: impl Hash) -> u64 {
    BuildHasherDefault::<DefaultHasher>::default().hash_one(value)
}

/// The maximum number of batches. Beyond it, an arbitrary one is forgotten.
const BATCHES_MAX: usize = 1024;
/// The time after which a failed batch is ignored. Its retry may have succeeded on another connection.
const RETRY_WINDOW: Duration = Duration::from_secs(Producers::RETRY_WINDOW_S as u64);
