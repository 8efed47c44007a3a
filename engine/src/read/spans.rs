//! Scanning of the log ranges (spans) that a stream's index entries cover.
//!
//! Nothing outside the spans is read. A frame is therefore trusted only if an index entry of its stream covers it, and
//! the cost of a step depends on the stream and not on its neighbours.

use std::ops::Range;

use bytes::Bytes;
use model::{GroupId, StreamId};

use crate::format::batch::UnsupportedBatch;
use crate::format::frame::FrameHeader;
use crate::log::Lsn;
use crate::log::buffer::read_buffer_bytes;
use crate::read::cache::TailCache;
use crate::read::collect::{Collector, Flow, UnreadableFrame};
use crate::read::frame_iter::{FrameIter, FrameStep};
use crate::stream::index::IndexEntry;

/// The source of log bytes for a scan.
#[derive(Debug)]
pub enum LogSource<'a> {
    /// The tail cache.
    Memory(&'a TailCache),
    /// Ranges that were read from the device, each with its starting LSN, in the order of their records.
    Disk(Vec<(Lsn, Bytes)>),
}

/// The reason why a scan stopped.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ScanOutcome {
    /// The spans, or the source's part of them, are exhausted. The scan continues at this position.
    Exhausted(Lsn),
    /// The source ends within the frame at this position, which has at least this many bytes.
    Truncated(Lsn, usize),
    /// The bytes at this position are corrupt.
    Corrupt(Lsn),
    /// The frame before this position is intact, but this version does not support it.
    Unsupported(Lsn, UnsupportedBatch),
    /// The frame before this position is a placeholder for records in the tier.
    Placeholder(Lsn, FrameHeader),
    /// The step's budget is used up. The scan continues at this position.
    Paused(Lsn),
    /// The collector is full.
    Full,
}

/// A contiguous range of the log in memory.
struct LogWindow {
    start: Lsn,
    bytes: Bytes,
    /// The position hint for the next lookup. See [`LogSource::window_at`].
    hint: usize,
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
    source: &LogSource<'_>,
    stream_key: (GroupId, StreamId),
    budget: &mut u32,
    collector: &mut Collector,
) -> (ScanOutcome, u64) {
    let mut window: Option<LogWindow> = None;
    let mut last: Option<&IndexEntry> = None;
    for entry in entries {
        let mut position = match last {
            None => from.max(entry.lsn),
            // Frames cover every sequence number, so the previous span is missing records that the index lists. A retry
            // would find the same.
            Some(last) if !collector.has_reached(entry.first_seq_num) => {
                return (ScanOutcome::Corrupt(last.lsn), last.first_seq_num);
            }
            Some(_) => entry.lsn,
        };
        last = Some(entry);
        while position < entry.end() {
            let current = match window.take() {
                Some(window) if contains(window.start, &window.bytes, position) => window,
                last => match source.window_at(position, last.map_or(0, |window| window.hint), budget, collector) {
                    Some(window) => window,
                    None => return (ScanOutcome::Exhausted(position), entry.first_seq_num),
                },
            };
            let verifies = matches!(source, LogSource::Disk(..));
            let mut frames = FrameIter::new(
                current.bytes.clone(),
                current.start,
                position..entry.end(),
                verifies,
                stream_key.0,
                stream_key.1,
            )
            .starting_at(collector.next_seq_num());
            match offer_frames(&mut frames, budget, collector) {
                ScanOutcome::Exhausted(lsn) if lsn > position => position = lsn,
                outcome @ (ScanOutcome::Exhausted(_)
                | ScanOutcome::Truncated(..)
                | ScanOutcome::Corrupt(_)
                | ScanOutcome::Unsupported(..)
                | ScanOutcome::Placeholder(..)
                | ScanOutcome::Paused(_)
                | ScanOutcome::Full) => return (outcome, entry.first_seq_num),
            }
            window = Some(current);
        }
    }
    let (end, first_seq_num) = last.map_or((from, 0), |last| (last.end(), last.first_seq_num));
    (ScanOutcome::Exhausted(end.max(from)), first_seq_num)
}

fn offer_frames(frames: &mut FrameIter, budget: &mut u32, collector: &mut Collector) -> ScanOutcome {
    loop {
        match frames.step(budget) {
            FrameStep::Frame(frame, payload) => match collector.offer(&frame, &payload) {
                Ok(Flow::More) => {}
                Ok(Flow::Full) => return ScanOutcome::Full,
                Err(UnreadableFrame::Corrupt) => return ScanOutcome::Corrupt(frames.position()),
                Err(UnreadableFrame::Unsupported(_)) if frame.is_tiered() => {
                    return ScanOutcome::Placeholder(frames.position(), frame);
                }
                Err(UnreadableFrame::Unsupported(unsupported)) => {
                    return ScanOutcome::Unsupported(frames.position(), unsupported);
                }
            },
            FrameStep::Truncated(lsn, bytes) => return ScanOutcome::Truncated(lsn, bytes),
            FrameStep::End(lsn) => return ScanOutcome::Exhausted(lsn),
            FrameStep::Paused(lsn) => return ScanOutcome::Paused(lsn),
            FrameStep::Corrupt(lsn) => return ScanOutcome::Corrupt(lsn),
        }
    }
}

/// Returns whether `bytes`, which start at `start`, include `position`.
const fn contains(start: Lsn, bytes: &Bytes, position: Lsn) -> bool {
    start.0 <= position.0 && position.0 < start.0 + bytes.len() as u64
}

impl LogSource<'_> {
    /// Returns whether the source has the byte at `position`.
    #[must_use]
    pub fn contains(&self, position: Lsn) -> bool {
        match self {
            Self::Memory(cache) => cache.covers(position),
            Self::Disk(buffers) => buffers.iter().any(|(start, bytes)| contains(*start, bytes, position)),
        }
    }

    /// Returns the frames of a stream in a range of the log that the device has returned, as far as it is contiguous.
    #[must_use]
    pub fn frames_on_disk(&self, range: Range<Lsn>, (group, stream): (GroupId, StreamId)) -> Option<FrameIter> {
        let Self::Disk(buffers) = self else { return None };
        let (start, bytes) = buffers.iter().find(|(start, bytes)| contains(*start, bytes, range.start))?;
        Some(FrameIter::new(bytes.clone(), *start, range, true, group, stream))
    }

    /// Returns the window that contains `position`. With the right `hint`, consecutive extents are found without a
    /// search. Ranges from the device are searched from `hint` on.
    fn window_at(&self, position: Lsn, hint: usize, budget: &mut u32, collector: &mut Collector) -> Option<LogWindow> {
        match self {
            Self::Memory(cache) => {
                let found = cache.at(position, hint)?;
                if found.searched {
                    *budget = budget.saturating_sub(SEARCH_COST);
                }
                collector.begin_buffer(found.memory_bytes);
                Some(LogWindow { start: found.start, bytes: found.extent.clone(), hint: found.position + 1 })
            }
            Self::Disk(buffers) => {
                let mut later = buffers.iter().enumerate().skip(hint);
                let (at, (start, bytes)) = later.find(|(_, (start, bytes))| contains(*start, bytes, position))?;
                collector.begin_buffer(read_buffer_bytes(bytes.len()));
                Some(LogWindow { start: *start, bytes: bytes.clone(), hint: at + 1 })
            }
        }
    }
}

/// Cost of a cache search in frames. A search among a hundred thousand extents takes about as long as this many frames.
const SEARCH_COST: u32 = 4;
