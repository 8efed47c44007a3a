//! The records of one audit stream that wait to be appended.

use std::collections::VecDeque;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Mutex, MutexGuard, PoisonError};

use model::limits::BATCH_RECORDS_MAX;
use model::pool::Usage;
use model::{Holder, Pool};
use tokio::sync::Notify;

/// A queue with a bounded size. When it is full, new records are dropped and counted, so that no request waits for the
/// audit log, and no client can displace an earlier record. Each holder has a share, so that one which floods the queue
/// loses its own records.
pub(crate) struct RecordQueue {
    bytes_max: usize,
    waiting: Mutex<Waiting>,
    added: Notify,
    lost_total: AtomicU64,
}

struct Waiting {
    records: VecDeque<(Holder, String)>,
    /// The total length of each holder's records.
    bytes: Usage,
}

impl RecordQueue {
    pub(super) const fn new(bytes_max: usize) -> Self {
        let waiting = Mutex::new(Waiting { records: VecDeque::new(), bytes: Usage::new() });
        Self { bytes_max, waiting, added: Notify::const_new(), lost_total: AtomicU64::new(0) }
    }

    pub(super) fn push(&self, record: String, holder: Holder) {
        let mut waiting = self.lock();
        if record.len() > waiting.bytes.room(Pool::AuditQueue, holder, self.bytes_max) {
            self.lost_total.fetch_add(1, Ordering::Relaxed);
            return;
        }
        waiting.bytes.take(holder, record.len());
        waiting.records.push_back((holder, record));
        drop(waiting);
        self.added.notify_one();
    }

    /// Waits for records, and removes as many of the oldest as fit into one batch.
    pub(crate) async fn next_batch(&self) -> Vec<String> {
        loop {
            let batch = self.take_batch();
            if !batch.is_empty() {
                return batch;
            }
            self.added.notified().await;
        }
    }

    /// Returns the number of records that were dropped since the process started.
    pub(crate) fn lost_total(&self) -> u64 {
        self.lost_total.load(Ordering::Relaxed)
    }

    fn take_batch(&self) -> Vec<String> {
        let mut waiting = self.lock();
        let mut batch = Vec::new();
        let mut bytes = 0;
        while bytes < BATCH_BYTES && batch.len() < BATCH_RECORDS_MAX {
            let Some((holder, record)) = waiting.records.pop_front() else { break };
            waiting.bytes.release(holder, record.len());
            bytes += record.len();
            batch.push(record);
        }
        batch
    }

    fn lock(&self) -> MutexGuard<'_, Waiting> {
        self.waiting.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// A batch ends with the record that reaches this size.
const BATCH_BYTES: usize = 256 << 10;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_flood_from_one_principal_leaves_room_for_another() {
        let queue = RecordQueue::new(128);
        for _ in 0..200 {
            queue.push("n".to_owned(), Holder(2));
        }
        queue.push("q".to_owned(), Holder(3));
        assert_eq!(queue.take_batch().last().map(String::as_str), Some("q"));
    }

    #[test]
    fn a_full_queue_keeps_its_records_and_counts_the_new_ones() {
        let queue = RecordQueue::new(2);
        for record in ["a", "b", "c"] {
            queue.push(record.to_owned(), Holder::ANONYMOUS);
        }
        assert_eq!(queue.take_batch(), ["a", "b"]);
        queue.push("d".to_owned(), Holder::ANONYMOUS);
        assert_eq!((queue.take_batch(), queue.lost_total()), (vec!["d".to_owned()], 1));
    }
}
