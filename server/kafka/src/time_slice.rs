//! Loops over the elements of Kafka requests and responses, within the [time slices](node::time_slice) of their
//! connection (docs/contributors/design/runtime.md#time-slices).

use std::future::poll_fn;
use std::pin::pin;
use std::time::{Duration, Instant};

use node::time_slice::SLICE;
pub(crate) use node::time_slice::pace;

/// Collects items within time slices. Producing one item must take little time.
pub(crate) async fn collect_paced<I: Iterator>(items: I) -> Vec<I::Item> {
    let mut collected = Vec::with_capacity(items.size_hint().0);
    extend_paced(&mut collected, items).await;
    collected
}

/// Like [`collect_paced`], for an existing collection.
pub(crate) async fn extend_paced<I: Iterator>(collection: &mut impl Extend<I::Item>, items: I) {
    // An outer loop needs no check of its own, even if there are no items.
    pace().await;
    for item in items {
        collection.extend([item]);
        pace().await;
    }
}

/// Runs a handler. Also returns whether its polls took several time slices in total, as they do for a large response.
pub(crate) async fn detect_long_work<F: Future>(handler: F) -> (F::Output, bool) {
    let mut handler = pin!(handler);
    let mut busy = Duration::ZERO;
    let output = poll_fn(|cx| {
        let started_at = Instant::now();
        let poll = handler.as_mut().poll(cx);
        busy += started_at.elapsed();
        poll
    });
    (output.await, busy > 2 * SLICE)
}
