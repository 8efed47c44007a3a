//! Describes a snapshot install, for the report of a failed simulation.

use super::{SnapshotInstall, Snapshots};

impl Snapshots {
    /// Describes the install for the simulator's diagnostics.
    pub(crate) fn debug_state(&self) -> String {
        let Some(SnapshotInstall {
            slot,
            source,
            requested,
            stalled_count,
            snapshot_point,
            log_start,
            rows,
            fetcher,
            frames,
            written,
            state,
            ..
        }) = &self.install
        else {
            return "no snapshot is being installed".to_owned();
        };
        format!(
            "installing a snapshot of {slot:?} at {snapshot_point:?}, {state:?}, from {log_start:?}; requested \
             {requested:?} from {source:?}, {stalled_count} responses without progress; remaining: {} rows, {} \
             incomplete streams, {} queued frames, {} frames not yet durable",
            rows.len(),
            fetcher.missing_count(),
            frames.len(),
            written.len()
        )
    }
}
