//! Assembles length-prefixed frames from a body that arrives in chunks.
//!
//! A buffer that grows by doubling copies each byte up to three times. One that has the declared length at once lets a
//! client allocate megabytes with a few bytes. Buffers therefore grow in large steps that end at the declared length.

use bytes::Bytes;

use crate::status::ApiError;

/// Makes room for `needed_bytes` in total in the buffer of a message whose length was declared as `declared_bytes`.
///
/// The capacity becomes at most 16 times `needed_bytes`, or else doubles if the declared length is too small. Growing
/// to the declared length copies at most a fifteenth of it.
pub fn reserve(buffer: &mut Vec<u8>, needed_bytes: usize, declared_bytes: usize) {
    if needed_bytes <= buffer.capacity() || needed_bytes > declared_bytes {
        return buffer.reserve(needed_bytes.saturating_sub(buffer.len()));
    }
    let mut capacity = declared_bytes;
    while capacity / GROWTH_FACTOR >= needed_bytes {
        capacity /= GROWTH_FACTOR;
    }
    buffer.reserve_exact(capacity - buffer.len());
}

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
    partial: Vec<u8>,
    /// The length of the last frame that spanned chunks.
    previous_bytes: usize,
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
        if self.partial.is_empty()
            && let Some(frame_bytes) = frame_bytes(&self.chunk)?
            && frame_bytes <= self.chunk.len()
        {
            return Ok(Some(self.chunk.split_to(frame_bytes)));
        }
        self.fill_partial(head_bytes);
        let Some(frame_bytes) = frame_bytes(&self.partial)? else { return Ok(None) };
        // A client that has sent a large frame has shown that it sends what it declares.
        let sent_bytes = self.previous_bytes.max(self.partial.len() + self.chunk.len());
        reserve(&mut self.partial, sent_bytes.min(frame_bytes), frame_bytes);
        self.fill_partial(frame_bytes);
        if self.partial.len() < frame_bytes {
            return Ok(None);
        }
        self.previous_bytes = frame_bytes;
        Ok(Some(std::mem::take(&mut self.partial).into()))
    }

    /// Moves bytes from `chunk` to `partial` until `partial` has `bytes` bytes or `chunk` is empty.
    fn fill_partial(&mut self, bytes: usize) {
        let missing = bytes.saturating_sub(self.partial.len()).min(self.chunk.len());
        self.partial.extend_from_slice(&self.chunk.split_to(missing));
    }
}

const GROWTH_FACTOR: usize = 16;

#[cfg(test)]
mod tests {
    use super::*;

    const HEAD_BYTES: usize = 4;
    const FRAME_BYTES: usize = 1_000_000;

    /// Sends one frame in chunks, and returns the bytes that were sent and that were held after each but the last.
    fn send_frame(splitter: &mut FrameSplitter, chunk_bytes: usize) -> Vec<(usize, usize)> {
        let frame = Bytes::from(vec![7; FRAME_BYTES]);
        let mut steps = Vec::new();
        for start in (0..FRAME_BYTES).step_by(chunk_bytes) {
            let end = FRAME_BYTES.min(start + chunk_bytes);
            splitter.push(frame.slice(start..end));
            match splitter.next_frame(HEAD_BYTES, |head| Ok((head.len() >= HEAD_BYTES).then_some(FRAME_BYTES))).unwrap()
            {
                Some(assembled) => assert!(end == FRAME_BYTES && assembled == frame),
                None => steps.push((end, splitter.held_bytes())),
            }
        }
        assert!(splitter.is_between_frames() && splitter.held_bytes() == 0);
        steps
    }

    /// Returns the capacities that the buffer has outgrown, each of which was copied.
    fn outgrown_bytes(steps: &[(usize, usize)]) -> usize {
        steps.windows(2).filter(|pair| pair[0].1 != pair[1].1).map(|pair| pair[0].1).sum()
    }

    #[test]
    fn buffer_is_in_proportion_to_the_bytes_that_were_sent() {
        for (sent_bytes, held_bytes) in send_frame(&mut FrameSplitter::default(), 50) {
            assert!(held_bytes <= FRAME_BYTES.min(GROWTH_FACTOR * sent_bytes), "{held_bytes} after {sent_bytes}");
        }
    }

    #[test]
    fn first_frame_is_hardly_moved_and_later_ones_never() {
        let mut splitter = FrameSplitter::default();
        assert!(outgrown_bytes(&send_frame(&mut splitter, 16 << 10)) <= FRAME_BYTES / 15);
        assert_eq!(outgrown_bytes(&send_frame(&mut splitter, 16 << 10)), 0);
    }

    #[test]
    fn buffer_doubles_without_a_declared_length() {
        let mut buffer = vec![0; 1000];
        reserve(&mut buffer, 1001, 0);
        assert_eq!(buffer.capacity(), 2000);
    }
}
