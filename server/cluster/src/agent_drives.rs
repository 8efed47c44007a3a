//! The agent's view of this node's drives: their capacity and free space, and the release of those that are offline.
//!
//! The agent runs on a worker, which must never wait for a drive. Each measurement therefore has a thread of its own.

use std::cell::Cell;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use engine::driver::{Drive, Drives};
use model::ShardId;
use node::health::Health;
use replication::control::{DriveState, ShardDrive, ShardReplicas};
use telemetry::process;
use tokio::task::spawn_blocking;

/// The drives of this node, with the latest measurement of each.
pub(crate) struct AgentDrives {
    drives: Arc<Drives>,
    segment_bytes: u64,
    /// For each drive, the bytes that its logs have plus those that its file system has left, or `u64::MAX` until they
    /// are measured. A measurement in progress holds the second reference.
    room_bytes: Vec<Arc<AtomicU64>>,
    measured_at: Cell<Option<Instant>>,
    /// The number of offline drives that have been released.
    released_count: Cell<usize>,
}

impl AgentDrives {
    pub(crate) fn new(drives: Arc<Drives>, segment_bytes: u64) -> Self {
        let room_bytes = drives.all().iter().map(|_| Arc::new(AtomicU64::new(u64::MAX))).collect();
        Self { drives, segment_bytes, room_bytes, measured_at: Cell::default(), released_count: Cell::default() }
    }

    /// Adds its drive to the status of each shard. A node without drives or added shards keeps the default.
    pub(crate) fn describe(&self, shards: &mut [ShardReplicas], health: &Health) {
        if self.drives.is_plain() {
            return;
        }
        self.measure(health);
        for ((drive, room_bytes), index) in self.drives.all().iter().zip(&self.room_bytes).zip(0..) {
            let used_bytes: u64 = drive.shards.iter().map(|shard| shards[usize::from(shard.0)].used_bytes).sum();
            let (capacity_bytes, is_metadata_only) = (drive.log_bytes_max, drive.is_metadata_only);
            let room_bytes = room_bytes.load(Ordering::Relaxed);
            let free_bytes = (room_bytes < capacity_bytes).then_some(room_bytes.saturating_sub(used_bytes));
            let is_online = drive.is_online();
            for shard in &drive.shards {
                let status = &mut shards[usize::from(shard.0)];
                // The shards of a failed drive stop one by one.
                let state = if status.is_online() && !is_online { DriveState::Failed } else { status.drive.state };
                status.drive = ShardDrive { index, state, capacity_bytes, free_bytes, is_metadata_only };
            }
        }
    }

    /// Records that no group needs the drives whose shards are offline in `shards`. Restarts the node if it can then
    /// use a blank drive.
    pub(crate) async fn release(&self, shards: &[ShardReplicas]) {
        let is_offline = |drive: &Drive| drive.shards.iter().any(|shard| !shards[usize::from(shard.0)].is_online());
        let offline: Vec<_> =
            (0..self.room_bytes.len()).filter(|index| is_offline(&self.drives.all()[*index])).collect();
        let (drives, count) = (Arc::clone(&self.drives), offline.len());
        if count == self.released_count.get() {
            return;
        }
        let release = move || -> std::io::Result<()> {
            let mut has_blank = false;
            let released = offline.into_iter().try_for_each(|index| drives.release(index).map(|it| has_blank |= it));
            if has_blank {
                tracing::warn!("the replicas of the old drives have been removed; restarting to use the blank drives");
                process::request_restart()?;
            }
            released
        };
        match spawn_blocking(release).await.map_err(std::io::Error::from).and_then(|released| released) {
            Ok(()) => self.released_count.set(count),
            Err(error) => tracing::warn!(%error, "failed to release the offline drives; retrying"),
        }
    }

    /// Starts a measurement of each online drive if one is due, unless its previous one has not finished.
    fn measure(&self, health: &Health) {
        if self.measured_at.get().is_some_and(|at| at.elapsed() < MEASURE_INTERVAL) {
            return;
        }
        self.measured_at.set(Some(Instant::now()));
        for (index, (drive, room_bytes)) in self.drives.all().iter().zip(&self.room_bytes).enumerate() {
            if !drive.is_online() || drive.is_metadata_only || Arc::strong_count(room_bytes) > 1 {
                continue;
            }
            let files_bytes = |shard: &ShardId| health.shard(*shard).segments_count * self.segment_bytes;
            let files_bytes: u64 = drive.shards.iter().map(files_bytes).sum();
            let (drives, room_bytes) = (Arc::clone(&self.drives), Arc::clone(room_bytes));
            let measure = move || {
                if let Ok(available_bytes) = drives.all()[index].available_bytes() {
                    room_bytes.store(files_bytes.saturating_add(available_bytes), Ordering::Relaxed);
                }
            };
            // After a failure, the previous measurement stays.
            drop(std::thread::Builder::new().name("drive-space".to_owned()).spawn(measure));
        }
    }
}

const MEASURE_INTERVAL: Duration = Duration::from_secs(5);
