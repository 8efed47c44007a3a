//! Output buffer that coalesces small writes and passes large ones through without a copy.

use std::collections::VecDeque;

use bytes::{Bytes, BytesMut};

/// Writes below this size are copied into a shared buffer, which is cheaper than a separate chunk.
const SMALL_BYTES_MAX: usize = 4096;
/// Size at which output is split into chunks, so that a slow client's progress is visible.
const CHUNK_BYTES_MAX: usize = 256 << 10;

/// A queue of output chunks.
#[derive(Debug, Default)]
pub(crate) struct WriteBuffer {
    chunks: VecDeque<Bytes>,
    pending: BytesMut,
    len: usize,
}

impl WriteBuffer {
    /// Appends a copy of `bytes`.
    pub(crate) fn put_slice(&mut self, bytes: &[u8]) {
        self.pending.extend_from_slice(bytes);
        self.len += bytes.len();
        if self.pending.len() >= CHUNK_BYTES_MAX {
            self.flush_pending();
        }
    }

    /// Appends `bytes`, without a copy if they are large.
    pub(crate) fn put(&mut self, mut bytes: Bytes) {
        if bytes.len() < SMALL_BYTES_MAX {
            self.put_slice(&bytes);
            return;
        }
        self.flush_pending();
        self.len += bytes.len();
        while bytes.len() > CHUNK_BYTES_MAX {
            self.chunks.push_back(bytes.split_to(CHUNK_BYTES_MAX));
        }
        self.chunks.push_back(bytes);
    }

    /// Appends all bytes of `other`.
    pub(crate) fn append(&mut self, mut other: Self) {
        while let Some(chunk) = other.pop() {
            self.put(chunk);
        }
    }

    /// Returns the number of queued bytes.
    #[must_use]
    pub(crate) const fn len(&self) -> usize {
        self.len
    }

    /// Removes and returns the next chunk.
    pub(crate) fn pop(&mut self) -> Option<Bytes> {
        if self.chunks.is_empty() {
            self.flush_pending();
        }
        let chunk = self.chunks.pop_front()?;
        self.len -= chunk.len();
        Some(chunk)
    }

    fn flush_pending(&mut self) {
        if !self.pending.is_empty() {
            self.chunks.push_back(self.pending.split().freeze());
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn small_writes_are_coalesced_and_large_ones_are_not() {
        let mut buffer = WriteBuffer::default();
        buffer.put_slice(b"head");
        buffer.put(Bytes::from_static(b"small"));
        buffer.put(Bytes::from(vec![1; CHUNK_BYTES_MAX + 10]));
        buffer.put_slice(b"tail");
        assert_eq!(buffer.len(), 9 + CHUNK_BYTES_MAX + 10 + 4);
        let lens: Vec<_> = std::iter::from_fn(|| buffer.pop()).map(|p| p.len()).collect();
        assert_eq!(lens, [9, CHUNK_BYTES_MAX, 10, 4]);
        assert_eq!(buffer.len(), 0);
    }
}
