//! What the tier does in bulk stands behind whoever appends, when they want the same processor: to make chunks, and to send them.

use std::sync::Arc;

use bytes::Bytes;
use engine::driver::Throttle;
use tiering::bucket::{Bucket, InParts};
use tiering::{Failure, create};
use tokio::sync::oneshot;
use tokio::task::JoinSet;

use super::Threads;

/// Sends chunks, with threads and connections of its own: no read and no journal waits for these.
pub(super) struct Sender {
    bucket: Bucket,
    threads: Threads,
}

impl Sender {
    /// Starts a sender for `bucket`.
    pub(super) fn open(bucket: &Bucket) -> Result<Self, String> {
        Ok(Self { bucket: bucket.reconnect()?, threads: Threads::start("tier-send", step_back)? })
    }

    /// See [`create`].
    pub(super) async fn create(&self, name: String, object: Bytes, throttle: Throttle) -> Result<(), Failure> {
        let parts = InParts(Arc::new(move |bytes, write| throttle.in_parts(bytes, write)));
        // It ends with this, should nobody wait any more.
        let (mut sending, bucket) = (JoinSet::new(), self.bucket.writing(parts));
        sending.spawn_on(async move { create(&bucket, &name, object).await }, self.threads.runtime().handle());
        let sent = sending.join_next().await.expect("there is one");
        sent.unwrap_or_else(|error| Err(Failure::NotNow(error.to_string())))
    }
}

/// Does something that takes long on a thread of its own. `None` when there is no thread to be had, or it panicked.
pub(super) async fn aside<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> Option<T> {
    let (done, result) = oneshot::channel();
    let thread = std::thread::Builder::new().name("tier-chunk".to_owned()).spawn(move || {
        step_back();
        done.send(work())
    });
    thread.ok()?;
    result.await.ok()
}

/// On Linux that is a thread's own matter, and of those that it starts. Where it may not be nice, it is not.
fn step_back() {
    if let Ok(process) = rustix::process::getpriority_process(Some(rustix::process::getpid())) {
        let _ = rustix::process::setpriority_process(None, process + NICE);
    }
}

const NICE: i32 = 10;
