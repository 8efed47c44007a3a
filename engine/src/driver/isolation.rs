//! Isolation of drives: no system call that can wait for a drive runs on a thread that other drives' shards need.
//!
//! On a frozen file system or a dead device, any call may block indefinitely. That includes the submission of a request
//! to io_uring, and the kernel's io_uring workers belong to the submitting thread, so all of its rings share their
//! limit. An *isolated* shard therefore makes no blocking write, and has three more threads:
//!
//! - `log-ring` submits its requests to io_uring.
//! - `log-files` opens and closes its files.
//! - `log-stop` waits for its other threads after it has stopped.
//!
//! Shards are isolated if [`super::drives::Drives::needs_isolation`].
//! See docs/contributors/design/drives.md#drive-failures.

use std::mem::ManuallyDrop;
use std::os::fd::AsFd;
use std::time::Duration;
use std::{io, thread};

use crossbeam_channel::bounded;
use replication::control::DriveState;

use super::context::ShardContext;
use super::io::segment_files::SegmentFiles;
use super::io::uring::LogRing;
use super::shard_files::ShardFiles;

/// Creates a shard's ring.
pub(super) fn start_ring(context: &ShardContext) -> io::Result<LogRing> {
    let inbox = context.inbox();
    let mut ring = LogRing::new(inbox.doorbell.as_fd(), context.drive().durability(), &context.drive().io_limit)?;
    ring.set_watch(inbox.io_watch.clone());
    if context.shared.drives.needs_isolation() {
        ring.start_submitter()?;
    }
    Ok(ring)
}

/// Prepares a shard's files for its event loop.
pub(super) fn start_files(context: &ShardContext, files: SegmentFiles) -> io::Result<ShardFiles> {
    ShardFiles::start(files, context.inbox(), context.shared.drives.needs_isolation())
}

/// Drops the event loop of a shard that has stopped, and takes the shard offline if its drive has failed.
///
/// Dropping the loop waits for its I/O. The caller waits for an isolated shard only if the drive is online, and for at
/// most [`STOP_TIMEOUT`].
pub(super) fn stop(context: &ShardContext, event_loop: impl Send + 'static) {
    if !context.shared.drives.needs_isolation() {
        return drop(event_loop);
    }
    let is_online = context.drive().is_online();
    if !is_online {
        context.go_offline(DriveState::Failed);
    }
    // If no thread can be started, the loop is leaked, because dropping it here could block.
    let event_loop = ManuallyDrop::new(event_loop);
    let (sender, stopped) = bounded(1);
    let spawned = thread::Builder::new().name("log-stop".to_owned()).spawn(move || {
        drop(ManuallyDrop::into_inner(event_loop));
        let _ = sender.send(());
    });
    if spawned.is_err() || (is_online && stopped.recv_timeout(STOP_TIMEOUT).is_err()) {
        let drive = context.drive().path.display();
        tracing::warn!(shard = context.shard.0, %drive, "stopping without waiting for the shard's disk operations");
    }
}

/// The time for which a shutdown waits for the disk operations of one shard. They are all safe to interrupt.
const STOP_TIMEOUT: Duration = Duration::from_secs(2);
