//! Iteration over the frames of one stream in a range of the log.
//!
//! The iterator must examine every frame in the range, so the caller bounds both the range and the number of frames
//! examined.

use std::ops::{Range, RangeInclusive};

use bytes::Bytes;
use model::planted_bugs::planted;
use model::{GroupId, Position, StreamId};

use crate::format::extent::{EXTENT_HEADER_BYTES, ExtentHeader};
use crate::format::frame::{EXTENT_MAGIC_FIRST, FRAME_HEADER_BYTES, FrameDecodeError, FrameHeader, FrameKind};
use crate::log::{BLOCK_BYTES, Lsn};

/// The result of advancing a [`FrameIter`].
#[derive(Debug)]
pub enum FrameStep {
    /// A frame of the stream.
    Frame(FrameHeader, Bytes),
    /// The buffer ends within the frame at this position, which has at least this many bytes.
    Truncated(Lsn, usize),
    /// The buffer or the requested range ends at this position.
    End(Lsn),
    /// The budget is used up. Iteration continues at this position.
    Paused(Lsn),
    /// The bytes at this position are corrupt.
    Corrupt(Lsn),
}

/// An iterator over the frames in `bytes`, which start at the LSN `base`.
#[derive(Debug)]
pub struct FrameIter {
    bytes: Bytes,
    base: Lsn,
    at: usize,
    /// The offset at which iteration stops, at most the length of `bytes`.
    end: usize,
    /// The end of the requested range.
    until: Lsn,
    /// True if payload checksums are verified, as they are for data from the device.
    verifies: bool,
    group: GroupId,
    streams: RangeInclusive<StreamId>,
    /// See [`FrameIter::starting_at`].
    from_seq_num: u64,
}

impl FrameIter {
    /// Returns an iterator over the frames that start between `from` and `until`. `from` must be the position of a
    /// frame or an extent within `bytes`.
    #[must_use]
    pub fn new(
        bytes: Bytes,
        base: Lsn,
        Range { start: from, end: until }: Range<Lsn>,
        verifies: bool,
        group: GroupId,
        stream: StreamId,
    ) -> Self {
        let offset_of = |lsn: Lsn| usize::try_from(lsn.0 - base.0).unwrap_or(usize::MAX);
        let at = offset_of(from);
        let end = offset_of(until).min(bytes.len());
        Self { bytes, base, at, end, until, verifies, group, streams: stream..=stream, from_seq_num: 0 }
    }

    /// Skips the frames that end before the record `from_seq_num`, so that their payloads need not be intact.
    #[must_use]
    pub fn starting_at(self, from_seq_num: u64) -> Self {
        Self { from_seq_num, ..self }
    }

    /// Extends the filter to all stream IDs up to and including `last`.
    #[must_use]
    pub fn up_to(self, last: StreamId) -> Self {
        Self { streams: *self.streams.start()..=last, ..self }
    }

    /// Returns the current position.
    #[must_use]
    pub const fn position(&self) -> Lsn {
        self.base.plus(self.at as u64)
    }

    /// Returns the next frame of the stream, or the reason why there is none. Charges `budget` one unit per frame
    /// examined. Iteration can continue after a corrupt payload.
    pub fn step(&mut self, budget: &mut u32) -> FrameStep {
        loop {
            let (frame_lsn, frame) = match self.next_header(budget) {
                Ok(found) => found,
                Err(FrameStep::Corrupt(lsn) | FrameStep::End(lsn)) if self.verifies && self.at < self.end => {
                    match self.resynchronize(lsn) {
                        Ok(()) => continue,
                        Err(stop) => return stop,
                    }
                }
                Err(stop) => return stop,
            };
            if !matches!(frame.kind, FrameKind::Batch | FrameKind::Moved)
                || !self.streams.contains(&frame.stream)
                || frame.group != self.group
                || (frame.first_seq_num < self.from_seq_num && frame.end_seq_num() <= self.from_seq_num)
            {
                continue;
            }
            let payload = self.bytes.slice(self.at - frame.payload_bytes as usize..self.at);
            if planted!(self.verifies && crc32c::crc32c(&payload) != frame.payload_crc, ReadCrcSkipped => false) {
                return FrameStep::Corrupt(frame_lsn);
            }
            return FrameStep::Frame(frame, payload);
        }
    }

    /// Passes the next frame of any group and kind, and returns its position and header.
    ///
    /// # Errors
    ///
    /// The reason why there is no further frame.
    #[inline]
    pub fn next_header(&mut self, budget: &mut u32) -> Result<(Lsn, FrameHeader), FrameStep> {
        loop {
            let Some(rest) = self.bytes.get(self.at..).filter(|_| self.at < self.end) else {
                return Err(FrameStep::End(self.position()));
            };
            let Some(left) = budget.checked_sub(1) else { return Err(FrameStep::Paused(self.position())) };
            *budget = left;
            let frame = match FrameHeader::decode(rest) {
                Ok(frame) => frame,
                Err(FrameDecodeError::Corrupt) if rest.len() < FRAME_HEADER_BYTES => {
                    return Err(FrameStep::Truncated(self.position(), FRAME_HEADER_BYTES));
                }
                Err(FrameDecodeError::Corrupt) => return Err(FrameStep::Corrupt(self.position())),
                Err(FrameDecodeError::End) => match self.next_extent() {
                    true => continue,
                    false => return Err(FrameStep::End(self.position())),
                },
            };
            let frame_lsn = self.position();
            if rest.len() < frame.frame_bytes() {
                return Err(FrameStep::Truncated(frame_lsn, frame.frame_bytes()));
            }
            self.at += frame.frame_bytes();
            return Ok((frame_lsn, frame));
        }
    }

    /// Continues at the next extent after the corrupt header at `corrupt`. The sequence numbers show the caller whether
    /// frames of its stream were skipped.
    ///
    /// A frame header alone is no safe place to continue, because a record can contain one.
    fn resynchronize(&mut self, corrupt: Lsn) -> Result<(), FrameStep> {
        let first = (corrupt.0 + 1).next_multiple_of(BLOCK_BYTES as u64) - self.base.0;
        let starts_extent = |at: &usize| {
            let header = ExtentHeader::decode(&self.bytes[*at..]);
            header.is_some_and(|(header, _)| header.lsn == self.base.plus(*at as u64))
        };
        let mut blocks = (usize::try_from(first).unwrap_or(usize::MAX)..self.end).step_by(BLOCK_BYTES);
        if let Some(at) = blocks.find(starts_extent) {
            self.at = at + EXTENT_HEADER_BYTES;
            return Ok(());
        }
        if self.base.plus(self.end as u64) < self.until {
            return Err(FrameStep::Truncated(corrupt, usize::try_from(self.until.0 - corrupt.0).unwrap_or(usize::MAX)));
        }
        self.at = self.end;
        Err(FrameStep::Corrupt(corrupt))
    }

    /// Returns the position of the first intact frame that starts after the record `seq_num`.
    pub fn next_intact_after(mut self, seq_num: u64) -> Option<Position> {
        loop {
            match self.step(&mut u32::MAX.clone()) {
                FrameStep::Frame(frame, _) if frame.first_seq_num > seq_num => {
                    return Some(Position { seq_num: frame.first_seq_num, timestamp: frame.first_timestamp });
                }
                FrameStep::Frame(..) | FrameStep::Corrupt(_) => {}
                FrameStep::Truncated(..) | FrameStep::End(_) | FrameStep::Paused(_) => return None,
            }
        }
    }

    /// Skips padding and the next extent's header. Returns false if no extent follows in the buffer.
    fn next_extent(&mut self) -> bool {
        if self.bytes[self.at] != EXTENT_MAGIC_FIRST {
            let padding = self.position().0 % BLOCK_BYTES as u64;
            if padding == 0 {
                return false;
            }
            self.at += BLOCK_BYTES - usize::try_from(padding).expect("less than a block");
        }
        let lsn = self.position();
        let header = self.bytes.get(self.at..).and_then(ExtentHeader::decode);
        if header.is_none_or(|(header, _)| header.lsn != lsn) {
            return false;
        }
        self.at += EXTENT_HEADER_BYTES;
        true
    }
}
