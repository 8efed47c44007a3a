//! A directory of the frames in a segment, with which all uploads of that segment together read it about twice.
//!
//! An index row of a busy, small stream spans much more of the log than its own frames. The upload of each group would
//! therefore scan the same ranges. Instead, the first upload that needs a range notes the frames of all groups in it,
//! and each upload then reads only its own. See docs/contributors/design/tier.md#uploads.

use std::collections::BTreeMap;
use std::ops::{Range, RangeInclusive};
use std::sync::{Mutex, MutexGuard, PoisonError};

use model::{GroupId, StreamId};

/// The scanned parts of one segment. All offsets are relative to the segment, and lie between frames.
#[derive(Debug, Default)]
pub struct FrameDirectory(Mutex<ScannedParts>);

/// The contents of a [`FrameDirectory`].
#[derive(Debug, Default)]
pub(crate) struct ScannedParts {
    /// The parts by their start. They do not overlap.
    parts: BTreeMap<u64, Part>,
    frames_count: usize,
}

/// The position of a batch.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct FramePlace {
    pub(crate) group: GroupId,
    pub(crate) stream: StreamId,
    /// The distance from the start of the frame's part, in bytes.
    pub(crate) offset: u32,
    pub(crate) bytes: u32,
}

#[derive(Debug)]
struct Part {
    end: u64,
    /// Sorted.
    frames: Box<[FramePlace]>,
}

impl FrameDirectory {
    /// Waits until no other upload uses the directory. Concurrent uploads would otherwise scan the same parts.
    pub(crate) fn lock(&self) -> MutexGuard<'_, ScannedParts> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl ScannedParts {
    /// Returns the first part of `range` that has not been scanned.
    pub(crate) fn first_unscanned(&self, range: Range<u64>) -> Option<Range<u64>> {
        let mut start = range.start;
        for (part_start, part) in self.overlapping(&range) {
            if *part_start > start {
                return Some(start..*part_start);
            }
            start = part.end;
        }
        (start < range.end).then_some(start..range.end)
    }

    /// Returns true if no further part may be added.
    pub(crate) const fn is_full(&self) -> bool {
        self.frames_count >= FRAMES_MAX
    }

    /// Adds a range that has not been scanned before, with all intact batches in it.
    pub(crate) fn insert(&mut self, range: Range<u64>, mut frames: Vec<FramePlace>) {
        frames.sort_unstable();
        self.frames_count += frames.len();
        self.parts.insert(range.start, Part { end: range.end, frames: frames.into() });
    }

    /// Returns the ranges of the known frames of these streams that start within `range`.
    pub(crate) fn frames_in(
        &self,
        range: Range<u64>,
        group: GroupId,
        streams: &RangeInclusive<StreamId>,
    ) -> impl Iterator<Item = Range<u64>> {
        let frames = self.overlapping(&range).flat_map(move |(start, Part { frames, .. })| {
            let from = frames.partition_point(|frame| (frame.group, frame.stream) < (group, *streams.start()));
            let to = frames.partition_point(|frame| (frame.group, frame.stream) <= (group, *streams.end()));
            frames[from..to].iter().map(move |frame| {
                let offset = start + u64::from(frame.offset);
                offset..offset + u64::from(frame.bytes)
            })
        });
        frames.filter(move |frame| range.contains(&frame.start))
    }

    fn overlapping<'a>(&'a self, range: &Range<u64>) -> impl Iterator<Item = (&'a u64, &'a Part)> + use<'a> {
        let first = self.parts.range(..=range.start).next_back().filter(|(_, part)| part.end > range.start);
        self.parts.range(first.map_or(range.start, |(start, _)| *start)..range.end)
    }
}

/// The number of frames at which the directory stops growing, which is 24 MiB of memory. A segment has more only if its
/// frames have less than 128 bytes on average. Each upload then scans the rest for itself.
const FRAMES_MAX: usize = 1 << 20;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_gaps_between_the_parts_are_unscanned() {
        let mut parts = ScannedParts::default();
        [10..20, 20..30, 50..60].into_iter().for_each(|range| parts.insert(range, Vec::new()));
        let unscanned = [0..100, 15..100, 15..25, 55..70, 35..40].map(|range| parts.first_unscanned(range));
        assert_eq!(unscanned, [Some(0..10), Some(30..50), None, Some(60..70), Some(35..40)]);
    }
}
