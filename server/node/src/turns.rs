//! Fair queuing by a key, such as a client's address or its tenant.
//!
//! Work with the same key runs one at a time. Each key therefore has at most one place in any queue that the work
//! waits in next, and such a queue serves the keys round-robin.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::Rc;

use tokio::sync::Mutex;

/// One queue for each key that has work running or waiting.
pub(crate) struct Turns<K>(RefCell<BTreeMap<K, Rc<Mutex<()>>>>);

/// A place in a queue. The last one removes the queue, even if its work is cancelled.
struct Place<'a, K: Ord> {
    turns: &'a Turns<K>,
    key: K,
    queue: Rc<Mutex<()>>,
}

impl<K: Ord + Copy> Turns<K> {
    /// Runs `work` after all earlier work for `key`.
    pub(crate) async fn run<T>(&self, key: K, work: impl Future<Output = T>) -> T {
        let queue = Rc::clone(self.0.borrow_mut().entry(key).or_default());
        let place = Place { turns: self, key, queue };
        let _turn = place.queue.lock().await;
        work.await
    }
}

impl<K> Default for Turns<K> {
    fn default() -> Self {
        Self(RefCell::default())
    }
}

impl<K: Ord> Drop for Place<'_, K> {
    fn drop(&mut self) {
        // The other reference is that of the map.
        if Rc::strong_count(&self.queue) == 2 {
            self.turns.0.borrow_mut().remove(&self.key);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::future::{pending, ready};

    use futures_util::FutureExt as _;

    use super::*;

    #[test]
    fn work_waits_only_for_its_own_key_and_leaves_no_queue_behind() {
        let turns = Turns::default();
        let runs_at_once = |key: u8| turns.run(key, ready(())).now_or_never().is_some();
        let mut running = Box::pin(turns.run(1, pending::<()>()));
        assert!(running.as_mut().now_or_never().is_none());
        assert_eq!([1, 2].map(runs_at_once), [false, true]);
        drop(running);
        assert!(turns.0.borrow().is_empty());
    }
}
