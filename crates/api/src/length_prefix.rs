//! Splits a body that arrives in chunks into length-prefixed frames.

use bytes::{Bytes, BytesMut};

use crate::status::ApiError;

/// An incremental splitter of length-prefixed frames.
///
/// It buffers at most one partial frame and one chunk, provided that the caller takes all frames before pushing the
/// next chunk. A frame that lies within one chunk is returned without copying.
#[derive(Default)]
pub(crate) struct FrameSplitter {
    /// The unconsumed part of the last chunk.
    chunk: Bytes,
    /// The start of a frame that spans chunks. Invariant: it is shorter than the frame, and if it is not empty between
    /// calls, `chunk` has been consumed.
    partial: BytesMut,
}

impl FrameSplitter {
    /// Adds the next chunk of the body.
    pub(crate) fn push(&mut self, chunk: Bytes) {
        if self.chunk.is_empty() {
            self.chunk = chunk;
        } else {
            self.chunk = [&self.chunk[..], &chunk].concat().into();
        }
    }

    /// Returns true at a frame boundary, where the body may end.
    pub(crate) fn is_between_frames(&self) -> bool {
        self.chunk.is_empty() && self.partial.is_empty()
    }

    /// Returns the number of buffered bytes.
    pub(crate) fn held_bytes(&self) -> usize {
        self.chunk.len() + self.partial.capacity()
    }

    /// Returns the next complete frame, if any. `frame_bytes` computes a frame's length from its first `head_bytes`
    /// bytes.
    pub(crate) fn next_frame(
        &mut self,
        head_bytes: usize,
        frame_bytes: impl Fn(&[u8]) -> Result<Option<usize>, ApiError>,
    ) -> Result<Option<Bytes>, ApiError> {
        if self.partial.is_empty() {
            if let Some(frame_bytes) = frame_bytes(&self.chunk)?
                && frame_bytes <= self.chunk.len()
            {
                return Ok(Some(self.chunk.split_to(frame_bytes)));
            }
            self.fill_partial(usize::MAX);
            return Ok(None);
        }
        self.fill_partial(head_bytes);
        let Some(frame_bytes) = frame_bytes(&self.partial)? else { return Ok(None) };
        // Grow the buffer with the received data, not the declared length, so that a few bytes cannot allocate 2 MiB.
        self.fill_partial(frame_bytes);
        if self.partial.len() < frame_bytes {
            return Ok(None);
        }
        Ok(Some(std::mem::take(&mut self.partial).freeze()))
    }

    /// Moves bytes from `chunk` to `partial` until `partial` has `bytes` bytes or `chunk` is empty.
    fn fill_partial(&mut self, bytes: usize) {
        let missing = bytes.saturating_sub(self.partial.len()).min(self.chunk.len());
        self.partial.extend_from_slice(&self.chunk.split_to(missing));
    }
}
