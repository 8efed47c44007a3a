//! Response data on its way to the socket. hyper and h2 drop a chunk once the kernel has accepted its last byte, which
//! releases its memory charge.

use bytes::{Buf, Bytes};

use super::Charge;

/// A chunk of a response body, with its memory charge.
pub struct ResponseChunk {
    bytes: Bytes,
    charge: Option<Charge>,
    /// Bytes written since progress was last recorded.
    written_bytes: usize,
}

impl ResponseChunk {
    /// Creates a chunk that stays charged until it is sent. The bytes count as waiting for the client from now on.
    #[must_use]
    pub fn new(bytes: Bytes, mut charge: Charge) -> Self {
        charge.record_progress();
        Self { bytes, charge: Some(charge), written_bytes: 0 }
    }
}

impl Buf for ResponseChunk {
    fn remaining(&self) -> usize {
        self.bytes.len()
    }

    fn chunk(&self) -> &[u8] {
        &self.bytes
    }

    fn advance(&mut self, count: usize) {
        self.bytes.advance(count);
        self.written_bytes += count;
        if self.written_bytes >= PROGRESS_BYTES
            && let Some(charge) = &mut self.charge
        {
            self.written_bytes = 0;
            charge.record_progress();
        }
    }

    fn copy_to_bytes(&mut self, len: usize) -> Bytes {
        self.bytes.copy_to_bytes(len)
    }
}

/// Approximate memory that h2 uses per unsent chunk, in addition to the data.
pub const CHUNK_OVERHEAD_BYTES: usize = 512;
/// Minimum write that counts as progress. Otherwise a client could hold memory forever by reading one byte at a time.
const PROGRESS_BYTES: usize = 16 << 10;
