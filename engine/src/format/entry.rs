//! The payloads of Raft frames: log entries and hard state (docs/contributors/formats.md).
//!
//! ```text
//! entry           0 term u64 | 8 index u64 | 16 frames_count u32 | 20 frames_bytes u32
//!                 24 frames_crc u32 (over the frame headers)
//!                 the top bit of frames_count marks a configuration entry
//!                 the no-op entry of a new leader ends at 16
//! hard state      0 term u64 | 8 vote u64 | 16 commit u64
//! ```

use replication::{DESCRIPTOR_BYTES, Descriptor, HardState};

use crate::format::codec::{Malformed, Reader, Writer};

/// The payload of an entry frame.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct EntryPayload {
    /// The entry's term.
    pub term: u64,
    /// The entry's index.
    pub index: u64,
    /// The group's preceding frames in the extent that the entry covers, or `None` for a no-op entry.
    pub descriptor: Option<Descriptor>,
}

impl EntryPayload {
    /// Encodes the payload.
    #[must_use]
    pub fn encode(&self) -> Vec<u8> {
        let mut w = Writer::with_capacity(ENTRY_BYTES);
        w.u64(self.term).u64(self.index);
        if let Some(descriptor) = &self.descriptor {
            w.raw(&descriptor.encode());
        }
        w.finish()
    }

    /// Decodes a payload.
    ///
    /// # Errors
    ///
    /// If the bytes are not a valid entry.
    pub fn decode(payload: &[u8]) -> Result<Self, Malformed> {
        let mut r = Reader::new(payload);
        let term = r.u64()?;
        let index = r.u64()?;
        let descriptor = match payload.len() {
            EMPTY_ENTRY_BYTES => None,
            ENTRY_BYTES => Some(Descriptor::decode(r.take(DESCRIPTOR_BYTES)?).map_err(|_| Malformed)?),
            _ => return Err(Malformed),
        };
        Ok(Self { term, index, descriptor })
    }
}

/// Encodes a group's hard state.
#[must_use]
pub fn encode_hard_state(HardState { term, vote, commit }: HardState) -> Vec<u8> {
    let mut w = Writer::new();
    w.u64(term).u64(vote).u64(commit);
    w.finish()
}

/// Decodes a group's hard state.
///
/// # Errors
///
/// If the bytes were not produced by [`encode_hard_state`].
pub fn decode_hard_state(payload: &[u8]) -> Result<HardState, Malformed> {
    let mut r = Reader::new(payload);
    let hard_state = HardState { term: r.u64()?, vote: r.u64()?, commit: r.u64()? };
    if r.is_empty() { Ok(hard_state) } else { Err(Malformed) }
}

const EMPTY_ENTRY_BYTES: usize = 16;
/// Size in bytes of an entry that covers frames.
pub(crate) const ENTRY_BYTES: usize = EMPTY_ENTRY_BYTES + DESCRIPTOR_BYTES;
/// Size in bytes of an encoded hard state.
pub(crate) const HARD_STATE_BYTES: usize = 24;
