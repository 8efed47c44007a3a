//! Iteration over the frames of one stream in a range of the log.
//!
//! The iterator must examine every frame in the range, so the caller bounds both the range and the number of frames
//! examined.

use std::ops::RangeInclusive;

use bytes::Bytes;
use model::mutation::planted;
use model::{GroupId, StreamId};

use crate::format::extent::{EXTENT_HEADER_BYTES, ExtentHeader};
use crate::format::frame::{EXTENT_MAGIC_FIRST, FRAME_HEADER_BYTES, FrameHeader, FrameKind, NotAFrame};
use crate::log::{BLOCK_BYTES, Lsn};

/// The result of advancing a [`FrameIter`].
#[derive(Debug)]
pub enum Step {
    /// A frame of the stream.
    Frame(FrameHeader, Bytes),
    /// The buffer ends within the frame at this position, which has at least this many bytes.
    CutOff(Lsn, usize),
    /// The buffer or the requested range ends at this position.
    End(Lsn),
    /// The budget is used up. Iteration continues at this position.
    Paused(Lsn),
    /// The bytes at this position are corrupt.
    Damaged(Lsn),
}

/// An iterator over the frames in `bytes`, which start at the LSN `base`.
#[derive(Debug)]
pub struct Walk {
    bytes: Bytes,
    base: Lsn,
    at: usize,
    /// The offset at which iteration stops, at most the length of `bytes`.
    end: usize,
    /// True if payload checksums are verified, as they are for data from the device.
    proves: bool,
    group: GroupId,
    streams: RangeInclusive<StreamId>,
}

impl Walk {
    /// Returns an iterator over the frames that start between `from` and `until`. `from` must be the position of a
    /// frame or an extent within `bytes`.
    #[must_use]
    pub fn new(
        bytes: Bytes,
        base: Lsn,
        (from, until): (Lsn, Lsn),
        proves: bool,
        (group, stream): (GroupId, StreamId),
    ) -> Self {
        let at_of = |place: Lsn| usize::try_from(place.0 - base.0).unwrap_or(usize::MAX);
        let (at, end) = (at_of(from), at_of(until).min(bytes.len()));
        Self { bytes, base, at, end, proves, group, streams: stream..=stream }
    }

    /// Extends the filter to all stream IDs up to and including `last`.
    #[must_use]
    pub fn up_to(self, last: StreamId) -> Self {
        Self { streams: *self.streams.start()..=last, ..self }
    }

    /// Returns the current position.
    #[must_use]
    pub const fn place(&self) -> Lsn {
        self.base.plus(self.at as u64)
    }

    /// Returns the next frame of the stream, or the reason why there is none. Charges `budget` one unit per frame
    /// examined.
    pub fn step(&mut self, looks_left: &mut u32) -> Step {
        loop {
            let Some(rest) = self.bytes.get(self.at..).filter(|_| self.at < self.end) else {
                return Step::End(self.place());
            };
            let Some(left) = looks_left.checked_sub(1) else { return Step::Paused(self.place()) };
            *looks_left = left;
            let frame = match FrameHeader::decode(rest) {
                Ok(frame) => frame,
                Err(NotAFrame::Damaged) if rest.len() < FRAME_HEADER_BYTES => {
                    return Step::CutOff(self.place(), FRAME_HEADER_BYTES);
                }
                Err(NotAFrame::Damaged) => return Step::Damaged(self.place()),
                Err(NotAFrame::End) => match self.next_extent() {
                    true => continue,
                    false => return Step::End(self.place()),
                },
            };
            let here = self.place();
            if rest.len() < frame.frame_bytes() {
                return Step::CutOff(here, frame.frame_bytes());
            }
            let payload = self.at + FRAME_HEADER_BYTES..self.at + frame.frame_bytes();
            self.at = payload.end;
            if !matches!(frame.kind, FrameKind::Batch | FrameKind::Moved)
                || !self.streams.contains(&frame.stream)
                || frame.group != self.group
            {
                continue;
            }
            let payload = self.bytes.slice(payload);
            if planted!(self.proves && crc32c::crc32c(&payload) != frame.payload_crc, ReadCrcSkipped => false) {
                return Step::Damaged(here);
            }
            return Step::Frame(frame, payload);
        }
    }

    /// Skips padding and the next extent's header. Returns false if no extent follows in the buffer.
    fn next_extent(&mut self) -> bool {
        if self.bytes[self.at] != EXTENT_MAGIC_FIRST {
            let padding = self.place().0 % BLOCK_BYTES as u64;
            if padding == 0 {
                return false;
            }
            self.at += BLOCK_BYTES - usize::try_from(padding).expect("less than a block");
        }
        let place = self.place();
        let header = self.bytes.get(self.at..).and_then(ExtentHeader::decode);
        if header.is_none_or(|(header, _)| header.lsn != place) {
            return false;
        }
        self.at += EXTENT_HEADER_BYTES;
        true
    }
}
