//! The limit on the bytes that reads and background work have in flight on one drive.
//!
//! A write and its sync wait behind whatever the device has already accepted. Large transfers are therefore split into
//! parts, and all shards of a drive share a limit on the parts in flight. This bounds the wait of an append, but not
//! the rate of the other work. Writes of the log do not count.
//!
//! Each shard, and each background transfer, may always have one part in flight. Nothing therefore waits for another
//! thread, and nothing starves. See docs/contributors/design/log.md#catch-up-reads.

use std::io;
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use crate::log::BLOCK_BYTES;

/// The bytes in flight on one drive. Clones share the count.
#[derive(Debug, Clone, Default)]
pub struct IoLimit {
    in_flight_bytes: Arc<AtomicUsize>,
    /// The device number of the drive's file system.
    device: Option<u64>,
}

/// One shard's part of the bytes in flight on its drive.
#[derive(Debug)]
pub(crate) struct IoShare {
    limit: IoLimit,
    in_flight_bytes: usize,
}

impl IoLimit {
    pub(crate) fn new(device: Option<u64>) -> Self {
        Self { in_flight_bytes: Arc::default(), device }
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
        for start in (0..bytes).step_by(PART_BYTES) {
            let part = start..bytes.min(start + PART_BYTES);
            let mut share = self.share();
            share.begin(part.len());
            transfer(part)?;
        }
        Ok(())
    }

    /// Returns a share with nothing in flight.
    pub(crate) fn share(&self) -> IoShare {
        IoShare { limit: self.clone(), in_flight_bytes: 0 }
    }

    #[cfg(test)]
    pub(crate) fn in_flight_bytes(&self) -> usize {
        self.in_flight_bytes.load(Ordering::Relaxed)
    }
}

impl IoShare {
    /// Counts a part of at most [`PART_BYTES`] if it may start now. It always may if the share has nothing in flight.
    pub(crate) fn try_begin(&mut self, bytes: usize) -> bool {
        if self.in_flight_bytes + bytes <= PART_BYTES {
            self.begin(bytes);
            return true;
        }
        let add = |total: usize| Some(total + bytes).filter(|total| *total <= IN_FLIGHT_BYTES_MAX);
        let has_room = self.limit.in_flight_bytes.try_update(Ordering::Relaxed, Ordering::Relaxed, add).is_ok();
        if has_room {
            self.in_flight_bytes += bytes;
        }
        has_room
    }

    /// Records the completion of a part.
    pub(crate) fn end(&mut self, bytes: usize) {
        self.in_flight_bytes -= bytes;
        self.limit.in_flight_bytes.fetch_sub(bytes, Ordering::Relaxed);
    }

    fn begin(&mut self, bytes: usize) {
        self.in_flight_bytes += bytes;
        self.limit.in_flight_bytes.fetch_add(bytes, Ordering::Relaxed);
    }
}

impl Drop for IoShare {
    fn drop(&mut self) {
        self.end(self.in_flight_bytes);
    }
}

/// The size of one request to the device. Smaller parts cost more CPU time for their completions.
pub(crate) const PART_BYTES: usize = 256 << 10;
/// The limit of a drive. By Little's law, it allows 5 GB/s if a part takes 200 µs.
pub(crate) const IN_FLIGHT_BYTES_MAX: usize = 4 * PART_BYTES;
const _: () = assert!(PART_BYTES.is_multiple_of(BLOCK_BYTES));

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
