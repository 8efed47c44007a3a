//! The open extent, which collects the frames of the next group commit in memory until it is sealed.

use std::sync::Arc;

use bytes::Bytes;
use replication::Descriptor;

use crate::format::extent::{EXTENT_HEADER_BYTES, ExtentHeader};
use crate::format::frame::{FRAME_HEADER_BYTES, FrameHeader};
use crate::format::lsn::{LogEnd, round_up};
use crate::log::buffer::{AlignedBuf, BufferPool};

/// An extent that is being filled in memory.
#[derive(Debug)]
pub struct OpenExtent {
    buf: AlignedBuf,
    /// Bytes used, including the space reserved for the header.
    len: usize,
    frames_count: u32,
    frames_crc: u32,
}

/// A frame that has been added to the open extent.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct StagedFrame {
    /// Offset of the frame's header in the extent, in bytes.
    pub offset: u32,
    /// The header as written, with payload length and CRC.
    pub header: FrameHeader,
    /// The encoded header, for a descriptor's CRC.
    pub encoded: [u8; FRAME_HEADER_BYTES],
}

impl StagedFrame {
    /// Adds the frame to an entry's descriptor, after the frames that it already covers. Returns the frame's size in
    /// bytes.
    pub fn add_to_descriptor(&self, entry: &mut Descriptor) -> u32 {
        let frame_bytes = u32::try_from(self.header.frame_bytes()).expect("an extent is a few MiB");
        entry.frames_count += 1;
        entry.frames_bytes += frame_bytes;
        entry.frames_crc = crc32c::crc32c_append(entry.frames_crc, &self.encoded);
        frame_bytes
    }
}

impl OpenExtent {
    /// Returns an empty extent in a buffer from `pool`.
    #[must_use]
    pub fn new(pool: &Arc<BufferPool>) -> Self {
        Self { buf: pool.take(), len: EXTENT_HEADER_BYTES, frames_count: 0, frames_crc: 0 }
    }

    /// Returns whether the extent has no frames.
    #[must_use]
    pub const fn is_empty(&self) -> bool {
        self.frames_count == 0
    }

    /// Returns the bytes used, including the header.
    #[must_use]
    pub const fn len(&self) -> usize {
        self.len
    }

    /// Returns whether a frame with a payload of this size fits.
    #[must_use]
    pub const fn has_space_for(&self, payload_bytes_max: usize) -> bool {
        self.len + FRAME_HEADER_BYTES + payload_bytes_max <= self.buf.capacity()
    }

    /// Returns the bytes of frames that fit in an empty extent.
    #[must_use]
    pub const fn frames_bytes_max(&self) -> usize {
        self.buf.capacity() - EXTENT_HEADER_BYTES
    }

    /// Adds a frame. `write` fills a buffer of `payload_bytes_max` bytes, and returns the number of bytes that it used.
    ///
    /// # Panics
    ///
    /// If the frame does not fit. See [`OpenExtent::has_space_for`].
    pub fn put(
        &mut self,
        mut header: FrameHeader,
        payload_bytes_max: usize,
        write: impl FnOnce(&mut [u8]) -> usize,
    ) -> StagedFrame {
        assert!(self.has_space_for(payload_bytes_max), "the caller seals a full extent first");
        let offset = self.len;
        let start = offset + FRAME_HEADER_BYTES;
        let payload_buf = &mut self.buf.as_mut_slice()[start..start + payload_bytes_max];
        let written = write(payload_buf);
        header.payload_bytes = u32::try_from(written).expect("an extent is a few MiB");
        header.payload_crc = crc32c::crc32c(&payload_buf[..written]);
        let encoded = header.encode();
        self.buf.as_mut_slice()[offset..start].copy_from_slice(&encoded);
        self.len = start + written;
        self.frames_count += 1;
        self.frames_crc = crc32c::crc32c_append(self.frames_crc, &encoded);
        StagedFrame { offset: u32::try_from(offset).expect("an extent is a few MiB"), header, encoded }
    }

    /// Adds a frame with the given payload.
    pub fn put_bytes(&mut self, header: FrameHeader, payload: &[u8]) -> StagedFrame {
        self.put(header, payload.len(), |payload_buf| {
            payload_buf.copy_from_slice(payload);
            payload.len()
        })
    }

    /// Adds encoded frames from another log unchanged, and returns the offset of the first.
    ///
    /// # Panics
    ///
    /// If the frames do not fit or are invalid. They must have been verified on receipt.
    pub fn put_frames(&mut self, frames: &[u8]) -> u32 {
        let offset = self.len;
        let end = self.len + frames.len();
        assert!(end <= self.buf.capacity(), "the caller seals a full extent first");
        self.buf.as_mut_slice()[offset..end].copy_from_slice(frames);
        self.len = end;
        let mut at = 0;
        while at < frames.len() {
            let header = FrameHeader::decode(&frames[at..]).expect("the frames were verified on receipt");
            self.frames_crc = crc32c::crc32c_append(self.frames_crc, &frames[at..at + FRAME_HEADER_BYTES]);
            self.frames_count += 1;
            at += header.frame_bytes();
        }
        u32::try_from(offset).expect("an extent is a few MiB")
    }

    /// Returns the size that the extent would have in the log, including padding.
    #[must_use]
    pub const fn extent_bytes(&self) -> usize {
        round_up(self.len)
    }

    /// Writes the header, and returns the encoded extent and the new end of the log.
    #[must_use]
    pub fn seal(mut self, mut header: ExtentHeader) -> (Bytes, LogEnd) {
        header.frames_bytes = u32::try_from(self.len - EXTENT_HEADER_BYTES).expect("an extent is a few MiB");
        header.frames_count = self.frames_count;
        header.frames_crc = self.frames_crc;
        let (encoded, crc) = header.encode();
        let log = header.log_end(crc);
        let end = round_up(self.len);
        let bytes = self.buf.as_mut_slice();
        bytes[..EXTENT_HEADER_BYTES].copy_from_slice(&encoded);
        // Copy a small extent, so that its readers do not pin a large pooled buffer.
        if end <= COPY_BYTES_MAX {
            return (Bytes::from_owner(AlignedBuf::copy_of(&bytes[..self.len])), log);
        }
        bytes[self.len..end].fill(0);
        (Bytes::from_owner(self.buf).slice(..end), log)
    }
}

/// A sealed extent of at most this size is copied to a buffer of its own. A larger one keeps its pooled buffer, of
/// which it uses at least 30 %. The limit is below the size of a full batch, so that bulk writes are not copied.
pub(crate) const COPY_BYTES_MAX: usize = 768 << 10;
