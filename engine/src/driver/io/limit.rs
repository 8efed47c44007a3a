//! The limit on the bytes that reads and background work have in flight on one drive.
//!
//! A write and its sync wait behind whatever the device has already accepted. Large transfers are therefore split into
//! parts, and all shards of a drive share a limit on the parts in flight. This bounds the wait of an append, but not
//! the rate of the other work. Writes of the log do not count.
//!
//! While a log on the drive is being written, the limit is what the drive transfers in [`BUSY_QUEUE_US`], at the best
//! rate that it has shown. A fixed size would be too small for an NVMe drive, or too large for a cloud volume.
//!
//! Each shard, and each background transfer, may always have one part in flight. Nothing therefore waits for another
//! thread, and nothing starves. See docs/contributors/design/log.md#catch-up-reads.

use std::io;
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use crate::log::BLOCK_BYTES;

/// The bytes in flight on one drive. Clones share the count.
#[derive(Debug, Clone, Default)]
pub struct IoLimit {
    drive: Arc<DriveActivity>,
    /// The device number of the drive's file system.
    device: Option<u64>,
}

#[derive(Debug)]
struct DriveActivity {
    in_flight_bytes: AtomicUsize,
    /// The most bytes that the drive has transferred in [`BUSY_QUEUE_US`].
    queue_bytes: AtomicUsize,
    /// The time until which the logs count as being written, in milliseconds after `origin`.
    busy_until_ms: AtomicU64,
    origin: Instant,
}

impl Default for DriveActivity {
    fn default() -> Self {
        let (in_flight_bytes, queue_bytes, busy_until_ms) = Default::default();
        Self { in_flight_bytes, queue_bytes, busy_until_ms, origin: Instant::now() }
    }
}

/// One shard's part of the bytes in flight on its drive.
#[derive(Debug)]
pub(crate) struct IoShare {
    limit: IoLimit,
    in_flight_bytes: usize,
    /// The start of the current measurement of the rate, and the bytes that have completed since.
    measured: Option<(Instant, usize)>,
}

impl IoLimit {
    pub(crate) fn new(device: Option<u64>) -> Self {
        Self { drive: Arc::default(), device }
    }

    /// Returns the device number (`st_dev`) of the files to which the limit applies, unless the drive is missing.
    #[must_use]
    pub const fn device(&self) -> Option<u64> {
        self.device
    }

    /// Transfers `bytes` bytes by calling `transfer` for one range at a time. Every range but the last consists of
    /// whole blocks.
    ///
    /// # Errors
    /// The first error that `transfer` returns.
    pub fn in_parts(&self, bytes: usize, mut transfer: impl FnMut(Range<usize>) -> io::Result<()>) -> io::Result<()> {
        let mut share = self.share();
        let mut start = 0;
        while start < bytes {
            let part_bytes = share.part_bytes().min(bytes - start);
            share.begin(part_bytes);
            transfer(start..start + part_bytes)?;
            share.end(part_bytes);
            start += part_bytes;
        }
        Ok(())
    }

    /// Records that a shard writes its log.
    pub(crate) fn note_log_write(&self) {
        self.drive.busy_until_ms.store(self.now_ms() + BUSY_MS, Ordering::Relaxed);
    }

    /// Returns true if a log on the drive has been written recently.
    pub(crate) fn is_log_busy(&self) -> bool {
        self.now_ms() < self.drive.busy_until_ms.load(Ordering::Relaxed)
    }

    /// Returns the current limit in bytes, which is a number of whole blocks.
    pub(crate) fn in_flight_bytes_max(&self) -> usize {
        if !self.is_log_busy() {
            return IN_FLIGHT_BYTES_MAX;
        }
        let bytes = self.drive.queue_bytes.load(Ordering::Relaxed).clamp(PART_BYTES_MIN, IN_FLIGHT_BYTES_MAX);
        bytes - bytes % PART_BYTES_MIN
    }

    fn now_ms(&self) -> u64 {
        u64::try_from(self.drive.origin.elapsed().as_millis()).unwrap_or(u64::MAX)
    }

    fn record_rate(&self, bytes: usize, time: Duration) {
        let queue_bytes = bytes as u128 * BUSY_QUEUE_US / time.as_micros().max(1);
        self.drive.queue_bytes.fetch_max(usize::try_from(queue_bytes).unwrap_or(usize::MAX), Ordering::Relaxed);
    }

    /// Returns a share with nothing in flight.
    pub(crate) fn share(&self) -> IoShare {
        IoShare { limit: self.clone(), in_flight_bytes: 0, measured: None }
    }

    /// Returns the limit of a drive whose logs are written all the time.
    #[cfg(test)]
    pub(crate) fn always_busy() -> Self {
        let limit = Self::default();
        limit.drive.busy_until_ms.store(u64::MAX, Ordering::Relaxed);
        limit
    }

    #[cfg(test)]
    pub(crate) fn in_flight_bytes(&self) -> usize {
        self.drive.in_flight_bytes.load(Ordering::Relaxed)
    }
}

impl IoShare {
    /// Returns the size of the next part.
    pub(crate) fn part_bytes(&self) -> usize {
        self.limit.in_flight_bytes_max().min(PART_BYTES)
    }

    /// Counts a part if it may start now. It always may if the share has nothing in flight.
    pub(crate) fn try_begin(&mut self, bytes: usize) -> bool {
        let bytes_max = self.limit.in_flight_bytes_max();
        if self.in_flight_bytes == 0 || self.in_flight_bytes + bytes <= bytes_max.min(PART_BYTES) {
            self.begin(bytes);
            return true;
        }
        let add = |total: usize| Some(total + bytes).filter(|total| *total <= bytes_max);
        let has_room = self.limit.drive.in_flight_bytes.try_update(Ordering::Relaxed, Ordering::Relaxed, add).is_ok();
        if has_room {
            self.in_flight_bytes += bytes;
        }
        has_room
    }

    /// Records the completion of a part.
    pub(crate) fn end(&mut self, bytes: usize) {
        self.in_flight_bytes -= bytes;
        self.limit.drive.in_flight_bytes.fetch_sub(bytes, Ordering::Relaxed);
        let Some((since, completed_bytes)) = &mut self.measured else { return };
        *completed_bytes += bytes;
        // Only whole rounds count, because parts that were in flight together also complete together.
        if self.in_flight_bytes == 0 || *completed_bytes >= 8 * IN_FLIGHT_BYTES_MAX {
            self.limit.record_rate(*completed_bytes, since.elapsed());
            self.measured = None;
        }
    }

    fn begin(&mut self, bytes: usize) {
        if self.in_flight_bytes == 0 {
            self.measured = Some((Instant::now(), 0));
        }
        self.in_flight_bytes += bytes;
        self.limit.drive.in_flight_bytes.fetch_add(bytes, Ordering::Relaxed);
    }
}

impl Drop for IoShare {
    fn drop(&mut self) {
        self.measured = None;
        self.end(self.in_flight_bytes);
    }
}

/// The size of one request to the device. Smaller parts cost more CPU time for their completions.
pub(crate) const PART_BYTES: usize = 256 << 10;
const PART_BYTES_MIN: usize = 64 << 10;
/// The time for which other transfers may delay a write of the log.
const BUSY_QUEUE_US: u128 = 500;
/// The time after a write during which a log counts as being written.
const BUSY_MS: u64 = 250;
/// The limit of a drive whose logs are idle. By Little's law, it allows 5 GB/s if a part takes 200 µs.
pub(crate) const IN_FLIGHT_BYTES_MAX: usize = 4 * PART_BYTES;
const _: () = assert!(PART_BYTES_MIN.is_multiple_of(BLOCK_BYTES));

#[cfg(test)]
mod tests {
    use super::*;

    fn begin_all(share: &mut IoShare, bytes: usize) -> usize {
        (0..1000).take_while(|_| share.try_begin(bytes)).count()
    }

    #[test]
    fn a_shard_gets_one_part_while_another_holds_the_whole_limit() {
        let limit = IoLimit::default();
        let mut first = limit.share();
        assert_eq!(begin_all(&mut first, PART_BYTES) * PART_BYTES, IN_FLIGHT_BYTES_MAX);
        assert_eq!(begin_all(&mut limit.share(), PART_BYTES), 1);
        assert_eq!(begin_all(&mut limit.share(), BLOCK_BYTES) * BLOCK_BYTES, PART_BYTES);
        first.end(PART_BYTES);
        assert_eq!(begin_all(&mut first, PART_BYTES), 1);
    }

    #[test]
    fn the_limit_of_a_busy_drive_follows_its_best_rate() {
        let limit = IoLimit::always_busy();
        let limit_after = |megabytes_per_s: usize| {
            limit.record_rate(megabytes_per_s * 1_000_000, Duration::from_secs(1));
            limit.in_flight_bytes_max()
        };
        assert_eq!([125, 1000, 125, 7000].map(limit_after), [64 << 10, 448 << 10, 448 << 10, IN_FLIGHT_BYTES_MAX]);
    }

    #[test]
    fn a_background_transfer_counts_one_part_at_a_time_even_if_it_fails() {
        let limit = IoLimit::default();
        let mut parts = Vec::new();
        let transferred = limit.in_parts(2 * PART_BYTES + 1, |part| {
            assert_eq!(limit.in_flight_bytes(), part.len());
            parts.push(part);
            if parts.len() < 3 { Ok(()) } else { Err(io::ErrorKind::Other.into()) }
        });
        assert!(transferred.is_err());
        assert_eq!(parts, [0..PART_BYTES, PART_BYTES..2 * PART_BYTES, 2 * PART_BYTES..2 * PART_BYTES + 1]);
        assert_eq!(limit.in_flight_bytes(), 0);
    }
}
