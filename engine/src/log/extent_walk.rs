//! Verifies the checksums in a segment, in pieces of any size, and reports the ranges that fail.

use std::ops::Range;

use crate::format::extent::{EXTENT_HEADER_BYTES, ExtentHeader};
use crate::format::frame::{FRAME_HEADER_BYTES, FrameHeader};
use crate::log::{BLOCK_BYTES, Lsn};

/// A pass over consecutive extents.
#[derive(Debug, Clone)]
pub(crate) struct ExtentWalk {
    /// The next byte to examine.
    at: Lsn,
    expected: Expected,
    /// The start of the blocks before `at` in which no extent was found.
    unverified_from: Option<Lsn>,
}

#[derive(Debug, Clone, Copy)]
enum Expected {
    Extent,
    /// A frame header, unless the frames of the extent end here.
    Frame {
        frames_end: Lsn,
    },
    /// The rest of the payload of the frame at `start`. `crc` covers the bytes so far.
    Payload {
        frames_end: Lsn,
        start: Lsn,
        header: FrameHeader,
        crc: u32,
    },
}

/// Something that a walk has passed.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Walked {
    Extent(ExtentHeader),
    /// The intact header of a frame, whose payload may be corrupt.
    Frame(FrameHeader),
    /// Corruption that may hide frames.
    Hidden,
}

impl ExtentWalk {
    /// Starts a walk at a block boundary.
    pub(crate) const fn new(start: Lsn) -> Self {
        Self { at: start, expected: Expected::Extent, unverified_from: None }
    }

    /// Returns the start of the next piece, which is a block boundary.
    pub(crate) const fn next_block(&self) -> Lsn {
        Lsn(self.at.0 - self.at.0 % BLOCK_BYTES as u64)
    }

    /// Verifies a piece that starts at [`Self::next_block`], and adds the ranges that are certainly corrupt to
    /// `corrupt`. Passes the headers to `visit`, each with its position. Returns the number of frames.
    pub(crate) fn advance(
        &mut self,
        piece: &[u8],
        corrupt: &mut Vec<Range<Lsn>>,
        mut visit: impl FnMut(Lsn, Walked),
    ) -> u64 {
        let base = self.next_block();
        let mut frames_count = 0;
        loop {
            let rest = usize::try_from(self.at.0 - base.0).ok().and_then(|at| piece.get(at..)).unwrap_or_default();
            match self.expected {
                Expected::Frame { frames_end } if self.at >= frames_end => self.skip_to_block(frames_end),
                Expected::Extent | Expected::Frame { .. } if rest.len() < FRAME_HEADER_BYTES => return frames_count,
                Expected::Extent => self.verify_extent_header(rest, corrupt, &mut visit),
                Expected::Frame { frames_end } => {
                    frames_count += 1;
                    let start = self.at;
                    visit(start, self.verify_frame_header(rest, frames_end, corrupt));
                }
                Expected::Payload { frames_end, start, header, crc } => {
                    let end = start.plus(header.frame_bytes() as u64);
                    let bytes = usize::try_from(end.0 - self.at.0).map_or(rest.len(), |bytes| bytes.min(rest.len()));
                    let crc = crc32c::crc32c_append(crc, &rest[..bytes]);
                    self.at = self.at.plus(bytes as u64);
                    if self.at < end {
                        self.expected = Expected::Payload { frames_end, start, header, crc };
                        return frames_count;
                    }
                    corrupt.extend((crc != header.payload_crc).then_some(start..end));
                    self.expected = Expected::Frame { frames_end };
                }
            }
        }
    }

    /// Passes the blocks up to `end`, which the device has failed to read. Returns the range that is not verified.
    pub(crate) fn skip_unreadable(&mut self, end: Lsn) -> Range<Lsn> {
        let start = if let Expected::Payload { start, .. } = self.expected { start } else { self.at };
        let start = self.unverified_from.replace(end).unwrap_or(start);
        self.skip_to_block(end);
        start..end
    }

    /// Ends the walk at `end`. Returns the last blocks if they hold no extent. They are either unused or corrupt.
    pub(crate) fn finish(self, end: Lsn) -> Option<Range<Lsn>> {
        self.unverified_from.filter(|start| *start < end).map(|start| start..end)
    }

    fn verify_extent_header(
        &mut self,
        bytes: &[u8],
        corrupt: &mut Vec<Range<Lsn>>,
        visit: &mut impl FnMut(Lsn, Walked),
    ) {
        match ExtentHeader::decode(bytes).filter(|(header, _)| header.lsn == self.at) {
            Some((header, _)) => {
                if let Some(start) = self.unverified_from.take().filter(|start| *start < self.at) {
                    corrupt.push(start..self.at);
                    visit(start, Walked::Hidden);
                }
                visit(self.at, Walked::Extent(header));
                self.at = self.at.plus(EXTENT_HEADER_BYTES as u64);
                self.expected = Expected::Frame { frames_end: self.at.plus(header.frames_bytes.into()) };
            }
            None => {
                if self.unverified_from.is_none() && ExtentHeader::is_corrupt_at(bytes, self.at) {
                    visit(self.at, Walked::Hidden);
                }
                self.unverified_from.get_or_insert(self.at);
                self.at = self.at.plus(BLOCK_BYTES as u64);
            }
        }
    }

    fn verify_frame_header(&mut self, bytes: &[u8], frames_end: Lsn, corrupt: &mut Vec<Range<Lsn>>) -> Walked {
        let start = self.at;
        match FrameHeader::decode(bytes).ok().filter(|header| start.plus(header.frame_bytes() as u64) <= frames_end) {
            Some(header) => {
                self.at = start.plus(FRAME_HEADER_BYTES as u64);
                self.expected = Expected::Payload { frames_end, start, header, crc: 0 };
                Walked::Frame(header)
            }
            None => {
                corrupt.push(start..frames_end);
                self.skip_to_block(frames_end);
                Walked::Hidden
            }
        }
    }

    fn skip_to_block(&mut self, position: Lsn) {
        self.at = Lsn(position.0.next_multiple_of(BLOCK_BYTES as u64));
        self.expected = Expected::Extent;
    }
}
