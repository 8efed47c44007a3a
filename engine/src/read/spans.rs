//! Scanning of the log ranges (spans) that a stream's index entries cover.
//!
//! Nothing outside the spans is read. A frame is therefore trusted only if an index entry of its stream covers it, and
//! the cost of a step depends on the stream and not on its neighbours.

use bytes::Bytes;
use model::{GroupId, StreamId};

use crate::format::batch::UnknownBatch;
use crate::log::Lsn;
use crate::read::cache::TailCache;
use crate::read::collect::{Collector, Flow, Unreadable};
use crate::read::walk::{Step, Walk};
use crate::stream::index::IndexEntry;

/// The source of log bytes for a scan.
#[derive(Debug)]
pub enum Source<'a> {
    /// The tail cache.
    Memory(&'a TailCache),
    /// A range that was read from the device, with its starting LSN.
    Piece(Lsn, Bytes),
}

/// The reason why a scan stopped.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Ended {
    /// The spans, or the source's part of them, are exhausted. The scan continues at this position.
    Here(Lsn),
    /// The source ends within the frame at this position, which has at least this many bytes.
    CutOff(Lsn, usize),
    /// The bytes at this position are corrupt.
    Damaged(Lsn),
    /// The frame before this position is intact, but this version does not support it.
    Unknown(Lsn, UnknownBatch),
    /// The step's budget is used up. The scan continues at this position.
    Paused(Lsn),
    /// The collector is full.
    Full,
}

/// A contiguous range of the log in memory.
struct Chunk {
    start: Lsn,
    bytes: Bytes,
    /// The position hint for the next lookup. See [`LogSource::window_at`].
    near: usize,
}

/// Offers a stream's frames to `collector`, starting at `from` and staying within the spans of `entries`. `from` must
/// lie in the first entry.
///
/// Charges `budget` one unit per frame examined, and a few per cache search. Returns the outcome, and the first
/// sequence number of the entry in which the scan stopped. The LSN alone does not identify the entry, because moved
/// frames are not in sequence order.
pub fn gather<'a>(
    entries: impl IntoIterator<Item = &'a IndexEntry>,
    from: Lsn,
    source: &Source<'_>,
    whose: (GroupId, StreamId),
    looks_left: &mut u32,
    collector: &mut Collector,
) -> (Ended, u64) {
    let mut chunk: Option<Chunk> = None;
    let mut last: Option<&IndexEntry> = None;
    for entry in entries {
        let mut place = match last {
            None => from.max(entry.lsn),
            // Sequence numbers are dense, so the previous span is missing records that the index lists. A retry would
            // find the same.
            Some(last) if !collector.has_come_to(entry.first_seq_num) => {
                return (Ended::Damaged(last.lsn), last.first_seq_num);
            }
            Some(_) => entry.lsn,
        };
        last = Some(entry);
        while place < entry.end() {
            let here = match chunk.take() {
                Some(chunk) if chunk.holds(place) => chunk,
                last => match source.chunk(place, last.map_or(0, |chunk| chunk.near), looks_left, collector) {
                    Some(chunk) => chunk,
                    None => return (Ended::Here(place), entry.first_seq_num),
                },
            };
            let proves = matches!(source, Source::Piece(..));
            let mut walk = Walk::new(here.bytes.clone(), here.start, (place, entry.end()), proves, whose);
            match walk_on(&mut walk, looks_left, collector) {
                Ended::Here(lsn) if lsn > place => place = lsn,
                ended @ (Ended::Here(_)
                | Ended::CutOff(..)
                | Ended::Damaged(_)
                | Ended::Unknown(..)
                | Ended::Paused(_)
                | Ended::Full) => return (ended, entry.first_seq_num),
            }
            chunk = Some(here);
        }
    }
    let (end, first_seq_num) = last.map_or((from, 0), |last| (last.end(), last.first_seq_num));
    (Ended::Here(end.max(from)), first_seq_num)
}

fn walk_on(walk: &mut Walk, looks_left: &mut u32, collector: &mut Collector) -> Ended {
    loop {
        match walk.step(looks_left) {
            Step::Frame(frame, payload) => match collector.offer(&frame, &payload) {
                Ok(Flow::More) => {}
                Ok(Flow::Full) => return Ended::Full,
                Err(Unreadable::Damaged) => return Ended::Damaged(walk.place()),
                Err(Unreadable::Unknown(what)) => return Ended::Unknown(walk.place(), what),
            },
            Step::CutOff(lsn, bytes) => return Ended::CutOff(lsn, bytes),
            Step::End(lsn) => return Ended::Here(lsn),
            Step::Paused(lsn) => return Ended::Paused(lsn),
            Step::Damaged(lsn) => return Ended::Damaged(lsn),
        }
    }
}

impl Chunk {
    const fn holds(&self, place: Lsn) -> bool {
        self.start.0 <= place.0 && place.0 < self.start.0 + self.bytes.len() as u64
    }
}

impl Source<'_> {
    /// Returns whether the source has the byte at `position`.
    #[must_use]
    pub fn holds(&self, place: Lsn) -> bool {
        match self {
            Self::Memory(cache) => cache.covers(place),
            Self::Piece(start, bytes) => *start <= place && place.0 < start.0 + bytes.len() as u64,
        }
    }

    /// Returns the window that contains `position`. With the right `hint`, consecutive extents are found without a
    /// search.
    fn chunk(&self, place: Lsn, near: usize, looks_left: &mut u32, collector: &mut Collector) -> Option<Chunk> {
        match self {
            Self::Memory(cache) => {
                let found = cache.at(place, near)?;
                if found.searched {
                    *looks_left = looks_left.saturating_sub(LOOKS_OF_A_SEARCH);
                }
                collector.enter(found.memory_bytes);
                Some(Chunk { start: found.start, bytes: found.extent.clone(), near: found.position + 1 })
            }
            Self::Piece(start, bytes) => {
                if !self.holds(place) {
                    return None;
                }
                collector.enter(bytes.len());
                Some(Chunk { start: *start, bytes: bytes.clone(), near: 0 })
            }
        }
    }
}

/// Cost of a cache search in frames. A search among a hundred thousand extents takes about as long as this many frames.
const LOOKS_OF_A_SEARCH: u32 = 4;
