//! The threads that advance the incarnations in the drives' labels while the node runs, so that a snapshot of a running
//! drive becomes detectably old. Each drive has its own thread, because a write to it may never return.

use std::sync::{Arc, Weak};
use std::thread;
use std::time::{Duration, Instant};

use crossbeam_channel::{Receiver, RecvTimeoutError, Sender, bounded};

use crate::driver::datadir::attach::AttachedDrives;
use crate::driver::datadir::label::advance_incarnation;
use crate::driver::start_error::StartError;

/// The handle of the threads. They end when it is dropped.
#[derive(Debug)]
pub(crate) struct LabelWriters {
    /// A message makes a thread write its label now. The thread ends when its sender is dropped.
    requests: Arc<Vec<Sender<()>>>,
    /// Disconnected once all threads have ended.
    ended: Receiver<()>,
}

/// A handle that makes the threads write their labels now. It does not keep them running.
#[derive(Debug, Clone)]
pub(crate) struct LabelRefresh(Weak<Vec<Sender<()>>>);

impl LabelRefresh {
    pub(crate) fn request(&self) {
        let Some(senders) = self.0.upgrade() else { return };
        for sender in senders.iter() {
            // The thread of a failed drive has ended.
            let _ = sender.try_send(());
        }
    }
}

impl LabelWriters {
    /// Starts a thread for each online drive. It stops once `is_online` returns false for the drive's index.
    pub(crate) fn start(
        attachment: &AttachedDrives,
        is_online: impl Fn(usize) -> bool + Clone + Send + 'static,
    ) -> Result<Self, StartError> {
        let (running, ended) = bounded::<()>(0);
        let mut requests = Vec::new();
        for (index, drive) in attachment.drives.iter().enumerate() {
            let Some(lock) = drive.online.as_ref().ok().and_then(|online| online.lock.clone()) else { continue };
            let (sender, requested) = bounded(1);
            let file = Arc::clone(&attachment.superblock);
            let id = drive.id;
            let path = drive.path.clone();
            let running = running.clone();
            let is_online = is_online.clone();
            let run = move || {
                while requested.recv_timeout(INTERVAL) != Err(RecvTimeoutError::Disconnected) && is_online(index) {
                    if let Err(error) = advance_incarnation(&file, id, &path) {
                        tracing::warn!(path = %path.display(), %error, "failed to update the label of a drive");
                    }
                }
                // The drive stays locked for as long as this thread may write to it.
                drop(lock);
                drop(running);
            };
            let spawned = thread::Builder::new().name("label".to_owned()).spawn(run);
            spawned.map_err(StartError::io("start a thread for", &drive.path))?;
            requests.push(sender);
        }
        Ok(Self { requests: Arc::new(requests), ended })
    }

    pub(crate) fn refresh_handle(&self) -> LabelRefresh {
        LabelRefresh(Arc::downgrade(&self.requests))
    }
}

impl Drop for LabelWriters {
    /// Writes the labels a last time. Does not wait long for a drive that hangs.
    fn drop(&mut self) {
        self.refresh_handle().request();
        drop(std::mem::take(&mut self.requests));
        let _ = self.ended.recv_deadline(Instant::now() + FINISH_TIMEOUT);
    }
}

/// A snapshot of a drive is detected as old if the node has run for this long after it was taken.
const INTERVAL: Duration = Duration::from_secs(10);
const FINISH_TIMEOUT: Duration = Duration::from_secs(2);
