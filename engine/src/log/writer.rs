//! Group commit: which frames share one write and one sync, and what is durable. Decides only; a driver writes.
//!
//! Frames gather in the open extent while earlier ones are on their way to the device. There is no linger: the open
//! extent is sealed as soon as the policy of [`LogWriter::may_seal`] lets it go.

use std::collections::VecDeque;
use std::sync::Arc;

use bytes::Bytes;
use model::mutation::{Mutation, planted};

use crate::format::entry::{ENTRY_BYTES, HARD_STATE_BYTES};
use crate::format::extent::ExtentHeader;
use crate::format::frame::FRAME_HEADER_BYTES;
pub use crate::format::place::LogEnd;
use crate::log::buffer::BufferPool;
use crate::log::extent::OpenExtent;
use crate::log::space::Space;
use crate::log::{Geometry, Lsn};

/// An extent on its way to the device.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct InFlight {
    before: LogEnd,
    lsn: Lsn,
    end: Lsn,
    durable: bool,
}

/// An extent to write.
#[derive(Debug)]
pub struct Sealed {
    /// Where.
    pub lsn: Lsn,
    /// What.
    pub bytes: Bytes,
}

/// The writing end of the log.
#[derive(Debug)]
pub struct LogWriter {
    geometry: Geometry,
    pool: Arc<BufferPool>,
    open: OpenExtent,
    at: LogEnd,
    /// In the order of their places.
    in_flight: VecDeque<InFlight>,
    in_flight_max: usize,
    /// Room that is kept in the open extent for what the seal adds.
    seal_bytes: usize,
    /// The same where one shard has all groups. What is proposed here leaves so much, since a shard of another node may be that one.
    seal_bytes_anywhere: usize,
    /// An extent of this size is worth a write of its own beside others.
    parallel_bytes_min: usize,
    /// Invariant: everything before it is durable, and `durable_end <= at.end`.
    durable_end: Lsn,
    /// The last extent only says that the one before it is durable.
    end_is_idle: bool,
}

impl LogWriter {
    /// A writer that goes on at `at`. Extents hold up to `extent_bytes_max`, with what sealing them adds for so many groups; another node's may have to
    /// hold the same beside what they add for as many as the last number says.
    ///
    /// # Panics
    /// When that leaves no room for frames: see [`seal_bytes_max`].
    #[must_use]
    pub fn new(
        geometry: Geometry,
        at: LogEnd,
        (extent_bytes_max, groups_count, all_groups_count): (usize, usize, usize),
        in_flight_max: usize,
    ) -> Self {
        let (seal_bytes, seal_bytes_anywhere) = (seal_bytes_max(groups_count), seal_bytes_max(all_groups_count));
        assert!(seal_bytes_anywhere < extent_bytes_max / 2, "extents are there for records");
        // Readers hold on to large extents through the tail cache, so the pool only serves the turnover.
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
            seal_bytes_anywhere,
            parallel_bytes_min: PARALLEL_BYTES_MIN.min(extent_bytes_max),
            durable_end: at.end,
            end_is_idle: false,
        }
    }

    /// The extent that gathers frames.
    pub const fn open(&mut self) -> &mut OpenExtent {
        &mut self.open
    }

    /// Whether a frame with this payload fits beside what the seal itself adds.
    #[must_use]
    pub const fn has_room_for(&self, payload_bytes_max: usize) -> bool {
        self.open.has_room_for(payload_bytes_max + self.seal_bytes_anywhere)
    }

    /// The same of what another node has had room for.
    #[must_use]
    pub const fn has_room_for_another(&self, payload_bytes: usize) -> bool {
        self.open.has_room_for(payload_bytes + self.seal_bytes)
    }

    /// Bytes of frames that an extent has room for beside what the seal adds.
    #[must_use]
    pub const fn frames_bytes_max(&self) -> usize {
        self.open.frames_bytes_max() - self.seal_bytes_anywhere - FRAME_HEADER_BYTES
    }

    /// Whether nothing gathers and nothing is on its way.
    #[must_use]
    pub fn is_idle(&self) -> bool {
        self.open.is_empty() && self.in_flight.is_empty()
    }

    /// Whether the last extent has no frames: it only says that the one before it is durable.
    #[must_use]
    pub const fn end_is_idle(&self) -> bool {
        self.end_is_idle
    }

    /// Whether something gathers.
    #[must_use]
    pub const fn has_frames(&self) -> bool {
        !self.open.is_empty()
    }

    /// Whether the device has room for another extent: always for a first one; beside others only for one that is worth
    /// it, since each write brings a sync and small ones are better shared.
    #[must_use]
    pub fn may_seal(&self) -> bool {
        let in_flight = self.in_flight.len();
        in_flight == 0 || (in_flight < self.in_flight_max && self.open.len() >= self.parallel_bytes_min)
    }

    /// Whether the device has room for one more extent, however small.
    #[must_use]
    pub fn has_slot(&self) -> bool {
        planted!(self.in_flight.len() < self.in_flight_max, InFlightUnbounded => true)
    }

    /// Whether the open extent may go though there be no slot: all that is on its way, with what the seal adds, is no more than a small one.
    #[must_use]
    pub fn has_spare_slot(&self) -> bool {
        self.is_small_with(self.seal_bytes)
    }

    fn is_small_with(&self, more_bytes: usize) -> bool {
        self.in_flight.len() < IN_FLIGHT_MAX
            && self.pending_bytes() + more_bytes as u64 <= self.parallel_bytes_min as u64
    }

    /// Finds the place of the open extent, with what the seal adds; moves to the next segment when this one has too little
    /// left. `None` when no segment is ready.
    pub fn place(&mut self, space: &mut Space) -> Option<Lsn> {
        let bytes = (self.open.extent_bytes() + crate::log::round_up(self.seal_bytes)) as u64;
        let fits = space.current().is_some_and(|segment| self.at.end.0 + bytes <= self.geometry.end(segment).0);
        (fits || self.leave(space)).then_some(self.at.end)
    }

    /// Leaves the current segment, though there be room in it; false when no other is ready.
    pub fn leave(&mut self, space: &mut Space) -> bool {
        let Some(next) = space.advance() else { return false };
        self.at.end = self.geometry.start(next);
        true
    }

    /// Seals the open extent at the place that [`LogWriter::place`] found and puts it on its way.
    ///
    /// # Panics
    /// When there is no slot, or the extent does not fit where it was placed.
    pub fn seal(&mut self, written_ms: u64) -> Sealed {
        assert!(self.has_slot() || self.is_small_with(0), "the caller looks at `may_seal` first");
        let durable_lsn = planted!(self.durable_lsn(), DurableLsnAhead => self.at.end);
        let header = ExtentHeader::at(self.at, durable_lsn, written_ms);
        self.end_is_idle = self.open.is_empty();
        let open = std::mem::replace(&mut self.open, OpenExtent::new(&self.pool));
        let (bytes, log) = open.seal(header);
        let end = log.end;
        assert!(end <= self.geometry.end(self.geometry.segment(header.lsn)), "an extent lies within its segment");
        self.in_flight.push_back(InFlight { before: self.at, lsn: header.lsn, end, durable: false });
        self.at = log;
        Sealed { lsn: header.lsn, bytes }
    }

    /// Notes that an extent is durable, in whatever order.
    pub fn durable(&mut self, lsn: Lsn) {
        let extent = self.in_flight.iter_mut().find(|e| e.lsn == lsn).expect("only what was written becomes durable");
        assert!(!extent.durable, "an extent becomes durable once");
        extent.durable = true;
    }

    /// The next extent of the contiguous durable prefix, once.
    pub fn pop_durable(&mut self) -> Option<Lsn> {
        if Mutation::AckNonContiguous.is_on() {
            let at = self.in_flight.iter().position(|e| e.durable)?;
            let extent = self.in_flight.remove(at)?;
            self.durable_end = self.durable_end.max(extent.end);
            return Some(extent.lsn);
        }
        if !self.in_flight.front()?.durable {
            return None;
        }
        let extent = self.in_flight.pop_front()?;
        self.durable_end = planted!(extent.end, DurableLsnBehind => self.durable_end);
        Some(extent.lsn)
    }

    /// Whether [`LogWriter::pop_durable`] has something.
    #[must_use]
    pub fn has_durable(&self) -> bool {
        self.in_flight.front().is_some_and(|extent| extent.durable)
    }

    /// Where the contiguous durable prefix ends, as the next extent will say.
    #[must_use]
    pub const fn durable_lsn(&self) -> Lsn {
        self.durable_end
    }

    /// Where recovery has to begin so that it sees all that is not applied yet.
    #[must_use]
    pub fn replay_from(&self) -> LogEnd {
        self.in_flight.front().filter(|_| !Mutation::ReplayTooLate.is_on()).map_or(self.at, |e| e.before)
    }

    /// Bytes that gather or are on their way.
    #[must_use]
    pub fn pending_bytes(&self) -> u64 {
        let in_flight: u64 = self.in_flight.iter().map(|e| e.end.0 - e.lsn.0).sum();
        in_flight + self.open.len() as u64
    }

    /// Where the next extent goes, unless it needs another segment.
    #[must_use]
    pub const fn end(&self) -> Lsn {
        self.at.end
    }
}

/// Room that entries and hard states of so many groups need when an extent is sealed.
#[must_use]
pub const fn seal_bytes_max(groups_count: usize) -> usize {
    groups_count * GROUP_SEAL_BYTES
}

/// A group that has just been elected promises something, and has an empty entry and one that covers frames.
const GROUP_SEAL_BYTES: usize = 3 * FRAME_HEADER_BYTES + HARD_STATE_BYTES + 2 * ENTRY_BYTES;
/// Extents in flight, however small, for which every driver has room.
pub(crate) const IN_FLIGHT_MAX: usize = 32;
/// See [`LogWriter::may_seal`].
const PARALLEL_BYTES_MIN: usize = 256 << 10;
