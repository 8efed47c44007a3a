//! The free space of the file system of each drive, which other files can take at any time.
//!
//! A query blocks for as long as the drive hangs. Each measurement therefore has a thread of its own.

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Weak};

use engine::driver::Drives;

/// The latest measurement of a file system.
#[derive(Debug, Clone, Copy)]
pub struct FreeSpace {
    /// The bytes that are available to this process.
    pub available_bytes: u64,
    /// True if that is less than one segment, so that no log can grow.
    pub is_full: bool,
}

/// The measurements of all drives of a node.
#[derive(Debug)]
pub(super) struct FreeSpaceMonitor {
    drives: Weak<Drives>,
    segment_bytes: u64,
    /// For each drive, the available bytes, or `u64::MAX` until they are measured. A measurement in progress holds the
    /// second reference.
    available_bytes: Vec<Arc<AtomicU64>>,
}

impl FreeSpaceMonitor {
    pub(super) fn new(drives: &Arc<Drives>, segment_bytes: u64) -> Self {
        let available_bytes = drives.all().iter().map(|_| Arc::new(AtomicU64::new(u64::MAX))).collect();
        Self { drives: Arc::downgrade(drives), segment_bytes, available_bytes }
    }

    /// Returns the latest measurement of the drive at `index`. Before the first, the space seems unlimited.
    pub(super) fn latest(&self, index: usize) -> FreeSpace {
        let available_bytes = self.available_bytes[index].load(Ordering::Relaxed);
        FreeSpace { available_bytes, is_full: available_bytes < self.segment_bytes }
    }

    /// Starts a measurement of each online drive, unless its previous one has not finished.
    pub(super) fn measure(&self) {
        let Some(drives) = self.drives.upgrade() else { return };
        for (index, result) in self.available_bytes.iter().enumerate() {
            if !drives.all()[index].is_online() || Arc::strong_count(result) > 1 {
                continue;
            }
            let drives = Arc::clone(&drives);
            let result = Arc::clone(result);
            let measure = move || {
                if let Ok(bytes) = drives.all()[index].available_bytes() {
                    result.store(bytes, Ordering::Relaxed);
                }
            };
            // After a failure, the previous measurement stays.
            drop(std::thread::Builder::new().name("drive-space".to_owned()).spawn(measure));
        }
    }
}
