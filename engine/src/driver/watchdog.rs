//! The watchdog: a thread that fails a drive when an operation on it has not finished for 30 s.
//!
//! It runs apart from the shards, because a shard that shares its drive with no other data may itself be blocked in the
//! write. A node without `--drives` has no watchdog, and waits for its disk indefinitely.

use std::sync::Arc;
use std::time::Duration;
use std::{io, thread};

use super::abort::ExitOnPanic;
use super::context::{ShardContext, SharedState};
use super::io::stall::STALL_PERIODS;

/// Starts the watchdog if the node has drives. The thread ends after `shared` has been dropped.
pub(super) fn start(shared: &Arc<SharedState>) -> io::Result<()> {
    if shared.drives.all().len() == 1 {
        return Ok(());
    }
    let limit = STALL_LIMIT;
    #[cfg(feature = "faults")]
    let limit = super::faults::stall_limit().unwrap_or(limit);
    let shared = Arc::downgrade(shared);
    let watch = move || {
        let _guard = ExitOnPanic;
        loop {
            thread::sleep(limit / STALL_PERIODS);
            let Some(shared) = shared.upgrade() else { return };
            end_period(&shared, limit);
        }
    };
    thread::Builder::new().name("watchdog".to_owned()).spawn(watch).map(drop)
}

/// Ends a period for every running shard, and fails the drives of those that have stalled.
fn end_period(shared: &Arc<SharedState>, limit: Duration) {
    for shard in shared.drives.all().iter().filter(|drive| drive.is_online()).flat_map(|drive| &drive.shards) {
        if shared.inboxes[usize::from(shard.0)].io_watch.end_period() {
            let context = ShardContext { shard: *shard, shared: Arc::clone(shared) };
            context.fail_drive(&format!("a disk operation of shard {} has not finished for {limit:?}", shard.0));
        }
    }
}

/// The time after which an unfinished operation fails its drive. It equals Linux's default timeout for NVMe commands.
const STALL_LIMIT: Duration = Duration::from_secs(30);
