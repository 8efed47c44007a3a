//! Walks a piece of the log and picks the frames of one stream out of it. It looks at each frame on its way, so whoever
//! walks says how far, and how many frames he may look at.

use std::ops::RangeInclusive;

use bytes::Bytes;
use model::mutation::planted;
use model::{GroupId, StreamId};

use crate::format::extent::{EXTENT_HEADER_BYTES, ExtentHeader};
use crate::format::frame::{EXTENT_MAGIC_FIRST, FRAME_HEADER_BYTES, FrameHeader, FrameKind, NotAFrame};
use crate::log::{BLOCK_BYTES, Lsn};

/// What comes next in a piece of the log.
#[derive(Debug)]
pub enum Step {
    /// A frame of the stream.
    Frame(FrameHeader, Bytes),
    /// The piece ends within the frame at this place, which is so many bytes long as far as can be told.
    CutOff(Lsn, usize),
    /// The piece, or what was to be walked of it, ends before this place.
    End(Lsn),
    /// So many frames were looked at as may be at a time; the walk goes on here.
    Paused(Lsn),
    /// The bytes at this place are not what was written.
    Damaged(Lsn),
}

/// A walk over `bytes`, which begin at `base`.
#[derive(Debug)]
pub struct Walk {
    bytes: Bytes,
    base: Lsn,
    at: usize,
    /// Where it stops, at most the end of `bytes`.
    end: usize,
    /// Whether payloads are proved: those that come from the device.
    proves: bool,
    group: GroupId,
    streams: RangeInclusive<StreamId>,
}

impl Walk {
    /// Begins at `from`, the place of a frame or an extent within `bytes`, and sees the frames that begin before `until`.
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

    /// Picks frames of the streams behind its own as well, up to this one.
    #[must_use]
    pub fn up_to(self, last: StreamId) -> Self {
        Self { streams: *self.streams.start()..=last, ..self }
    }

    /// Where the walk is.
    #[must_use]
    pub const fn place(&self) -> Lsn {
        self.base.plus(self.at as u64)
    }

    /// The next frame of the stream, or why there is none. Takes one of `looks_left` for each frame that it looks at.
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

    /// Steps over padding and an extent's header; false when no extent follows in the piece.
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
