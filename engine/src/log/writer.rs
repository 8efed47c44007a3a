//! Group commit. The log writer decides which frames share a write and a sync, and tracks the durable prefix of the
//! log. The driver performs the I/O.
//!
//! Frames accumulate in the open extent while earlier extents are in flight. There is no linger time: the open extent
//! is sealed as soon as [`LogWriter::may_seal`] allows.

use std::collections::VecDeque;
use std::sync::Arc;

use bytes::Bytes;
use model::planted_bugs::planted;

use crate::format::entry::{ENTRY_BYTES, HARD_STATE_BYTES};
use crate::format::extent::ExtentHeader;
use crate::format::frame::FRAME_HEADER_BYTES;
pub use crate::format::lsn::LogEnd;
use crate::log::buffer::BufferPool;
use crate::log::extent::OpenExtent;
use crate::log::segments::SegmentManager;
use crate::log::{Geometry, Lsn};

/// An extent whose write is in flight.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct InFlightExtent {
    before: LogEnd,
    lsn: Lsn,
    end: Lsn,
    durable: bool,
}

/// A sealed extent that is ready to be written.
#[derive(Debug)]
pub struct SealedExtent {
    /// The position of the extent.
    pub lsn: Lsn,
    /// The encoded extent.
    pub bytes: Bytes,
}

/// The writer of a shard's log.
#[derive(Debug)]
pub struct LogWriter {
    geometry: Geometry,
    pool: Arc<BufferPool>,
    open: OpenExtent,
    at: LogEnd,
    /// In LSN order.
    in_flight: VecDeque<InFlightExtent>,
    in_flight_max: usize,
    /// Bytes reserved in the open extent for the entries and hard states that sealing adds. It is the same on all
    /// nodes, whichever groups they have, so whatever fits in a leader's extent fits in a follower's.
    seal_bytes: usize,
    /// Minimum size in bytes at which an extent is written concurrently with others.
    parallel_bytes_min: usize,
    /// Invariant: the log is durable up to this position, and `durable_end <= at.end`.
    durable_end: Lsn,
    /// True if the last extent is empty, and only records that its predecessor is durable.
    ends_with_empty_extent: bool,
}

impl LogWriter {
    /// Returns a writer that continues the log at `at`.
    ///
    /// An extent holds at most `extent_bytes_max`, including the sealing overhead for `groups_count` groups.
    ///
    /// # Panics
    ///
    /// If the overhead leaves too little space for frames. See [`seal_bytes_max`].
    #[must_use]
    pub fn new(
        geometry: Geometry,
        at: LogEnd,
        extent_bytes_max: usize,
        groups_count: usize,
        in_flight_max: usize,
    ) -> Self {
        let seal_bytes = seal_bytes_max(groups_count);
        assert!(seal_bytes < extent_bytes_max / 2, "the sealing overhead must be less than half of an extent");
        // The tail cache keeps large extents alive, so the pool only needs to cover the turnover.
        let pool = BufferPool::new(extent_bytes_max, in_flight_max + 2);
        let open = OpenExtent::new(&pool);
        Self {
            geometry,
            pool,
            open,
            at,
            in_flight: VecDeque::new(),
            in_flight_max,
            seal_bytes,
            parallel_bytes_min: PARALLEL_BYTES_MIN.min(extent_bytes_max),
            durable_end: at.end,
            ends_with_empty_extent: false,
        }
    }

    /// Returns the open extent.
    pub const fn open(&mut self) -> &mut OpenExtent {
        &mut self.open
    }

    /// Returns whether a frame with this payload size fits, together with the sealing overhead.
    #[must_use]
    pub const fn has_space_for(&self, payload_bytes_max: usize) -> bool {
        self.open.has_space_for(payload_bytes_max + self.seal_bytes)
    }

    /// Returns the bytes of frames that fit in an extent, excluding the sealing overhead.
    #[must_use]
    pub const fn frames_bytes_max(&self) -> usize {
        self.open.frames_bytes_max() - self.seal_bytes - FRAME_HEADER_BYTES
    }

    /// Returns whether the open extent is empty and no write is in flight.
    #[must_use]
    pub fn is_idle(&self) -> bool {
        self.open.is_empty() && self.in_flight.is_empty()
    }

    /// Returns whether the last extent is empty, and only records that its predecessor is durable.
    #[must_use]
    pub const fn ends_with_empty_extent(&self) -> bool {
        self.ends_with_empty_extent
    }

    /// Returns whether the open extent has any frames.
    #[must_use]
    pub const fn has_frames(&self) -> bool {
        !self.open.is_empty()
    }

    /// Returns whether the open extent should be written now.
    ///
    /// That is always so if no write is in flight. Otherwise the extent must be large, because each write costs a sync,
    /// which small appends should share.
    #[must_use]
    pub fn may_seal(&self) -> bool {
        let in_flight = self.in_flight.len();
        in_flight == 0 || (in_flight < self.in_flight_max && self.open.len() >= self.parallel_bytes_min)
    }

    /// Returns whether another extent of any size may be put in flight.
    #[must_use]
    pub fn has_slot(&self) -> bool {
        planted!(self.in_flight.len() < self.in_flight_max, InFlightUnbounded => true)
    }

    /// Returns whether the open extent may be written even without a slot, because all pending bytes and the sealing
    /// overhead together are still small.
    #[must_use]
    pub fn has_spare_slot(&self) -> bool {
        self.is_small_with(self.seal_bytes)
    }

    fn is_small_with(&self, more_bytes: usize) -> bool {
        self.in_flight.len() < IN_FLIGHT_MAX
            && self.pending_bytes() + more_bytes as u64 <= self.parallel_bytes_min as u64
    }

    /// Chooses the position of the open extent, and moves to the next segment if the extent and its sealing overhead do
    /// not fit. Returns `None` if no segment is prepared.
    pub fn allocate_lsn(&mut self, segments: &mut SegmentManager) -> Option<Lsn> {
        let bytes = (self.open.extent_bytes() + crate::log::round_up(self.seal_bytes)) as u64;
        let fits = segments.current().is_some_and(|segment| self.at.end.0 + bytes <= self.geometry.end(segment).0);
        (fits || self.roll_segment(segments)).then_some(self.at.end)
    }

    /// Moves to the next segment, even if the current one has space left. Returns false if no segment is prepared.
    pub fn roll_segment(&mut self, segments: &mut SegmentManager) -> bool {
        let Some(next) = segments.advance() else { return false };
        self.at.end = self.geometry.start(next);
        true
    }

    /// Seals the open extent at the position chosen by [`LogWriter::allocate_lsn`], and records it as in flight.
    ///
    /// # Panics
    ///
    /// If there is no slot, or the extent does not fit in its segment.
    pub fn seal(&mut self, written_ms: u64) -> SealedExtent {
        assert!(self.has_slot() || self.is_small_with(0), "the caller checks `may_seal` first");
        let durable_lsn = planted!(self.durable_lsn(), DurableLsnAhead => self.at.end);
        let header = ExtentHeader::at(self.at, durable_lsn, written_ms);
        self.ends_with_empty_extent = self.open.is_empty();
        let open = std::mem::replace(&mut self.open, OpenExtent::new(&self.pool));
        let (bytes, log) = open.seal(header);
        let end = log.end;
        assert!(end <= self.geometry.end(self.geometry.segment(header.lsn)), "an extent lies within its segment");
        self.in_flight.push_back(InFlightExtent { before: self.at, lsn: header.lsn, end, durable: false });
        self.at = log;
        SealedExtent { lsn: header.lsn, bytes }
    }

    /// Records that an extent is durable. Extents may complete in any order.
    pub fn mark_durable(&mut self, lsn: Lsn) {
        let extent =
            self.in_flight.iter_mut().find(|e| e.lsn == lsn).expect("only an in-flight extent becomes durable");
        assert!(!extent.durable, "an extent becomes durable once");
        extent.durable = true;
    }

    /// Removes and returns the next extent of the contiguous durable prefix.
    pub fn pop_durable(&mut self) -> Option<Lsn> {
        if !planted!(self.in_flight.front()?.durable, AckNonContiguous => self.in_flight.iter().any(|e| e.durable)) {
            return None;
        }
        let extent = self.in_flight.pop_front()?;
        self.durable_end = planted!(extent.end, DurableLsnBehind => self.durable_end);
        Some(extent.lsn)
    }

    /// Returns whether [`LogWriter::pop_durable`] would return an extent.
    #[must_use]
    pub fn has_durable(&self) -> bool {
        self.in_flight.front().is_some_and(|extent| extent.durable)
    }

    /// Returns the end of the contiguous durable prefix, which the next extent's header records.
    #[must_use]
    pub const fn durable_lsn(&self) -> Lsn {
        self.durable_end
    }

    /// Returns the position at which recovery must start in order to replay everything that is not yet applied.
    #[must_use]
    pub fn replay_from(&self) -> LogEnd {
        planted!(self.in_flight.front().map_or(self.at, |e| e.before), ReplayTooLate => self.at)
    }

    /// Returns the bytes in the open extent and in flight.
    #[must_use]
    pub fn pending_bytes(&self) -> u64 {
        let in_flight: u64 = self.in_flight.iter().map(|e| e.end.0 - e.lsn.0).sum();
        in_flight + self.open.len() as u64
    }

    /// Returns the position of the next extent, unless that extent needs a new segment.
    #[must_use]
    pub const fn end(&self) -> Lsn {
        self.at.end
    }
}

/// Returns the bytes that the entries and hard states of `groups_count` groups may need when an extent is sealed.
#[must_use]
pub const fn seal_bytes_max(groups_count: usize) -> usize {
    groups_count * GROUP_SEAL_BYTES
}

/// The worst case is a newly elected leader, which writes a hard state, a no-op entry and an entry that covers frames.
const GROUP_SEAL_BYTES: usize = 3 * FRAME_HEADER_BYTES + HARD_STATE_BYTES + 2 * ENTRY_BYTES;
/// Upper bound on in-flight extents of any size. Every driver supports this many.
pub(crate) const IN_FLIGHT_MAX: usize = 32;
/// See [`LogWriter::may_seal`].
const PARALLEL_BYTES_MIN: usize = 256 << 10;
