//! Raft log entries and hard state.

/// The data of a Raft entry: a summary of the frames that the entry covers.
///
/// An entry covers the frames of its group that precede it in its extent and follow the group's previous entry. The
/// descriptor holds no log position, because each replica stores the frames at a different one.
///
/// ```text
/// frames_count u32 | frames_bytes u32 | frames_crc u32      little endian, 12 bytes
/// ```
///
/// Invariant: a descriptor is never persisted or acknowledged without its frames in the same extent.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Descriptor {
    /// Number of frames, at least one.
    pub frames_count: u32,
    /// Total size of the frames in bytes, including headers.
    pub frames_bytes: u32,
    /// CRC-32C of the frame headers, each of which contains the checksum of its payload.
    pub frames_crc: u32,
}

/// The bytes are not a valid [`Descriptor`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct MalformedDescriptor;

impl Descriptor {
    /// Encodes the descriptor as entry data.
    #[must_use]
    pub fn encode(&self) -> [u8; DESCRIPTOR_BYTES] {
        let mut out = [0; DESCRIPTOR_BYTES];
        out[..4].copy_from_slice(&self.frames_count.to_le_bytes());
        out[4..8].copy_from_slice(&self.frames_bytes.to_le_bytes());
        out[8..].copy_from_slice(&self.frames_crc.to_le_bytes());
        out
    }

    /// Decodes a descriptor from entry data.
    ///
    /// # Errors
    ///
    /// [`MalformedDescriptor`] if `bytes` is not [`DESCRIPTOR_BYTES`] long.
    pub fn decode(bytes: &[u8]) -> Result<Self, MalformedDescriptor> {
        let bytes: &[u8; DESCRIPTOR_BYTES] = bytes.try_into().map_err(|_| MalformedDescriptor)?;
        let u32_at = |at: usize| u32::from_le_bytes([bytes[at], bytes[at + 1], bytes[at + 2], bytes[at + 3]]);
        Ok(Self { frames_count: u32_at(0), frames_bytes: u32_at(4), frames_crc: u32_at(8) })
    }
}

/// Size of an encoded [`Descriptor`] in bytes.
pub const DESCRIPTOR_BYTES: usize = 12;

/// A Raft log entry without its frames.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct EntryHeader {
    /// The term of the leader that created the entry.
    pub term: u64,
    /// Position in the group's Raft log. Indexes start at 1 and are contiguous.
    pub index: u64,
    /// The frames that the entry covers, or `None` for the no-op entry of a new leader.
    pub descriptor: Option<Descriptor>,
}

/// Raft's persistent state. It must be durable no later than the entries of its term.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct HardState {
    /// The latest term that the replica has seen (`currentTerm`).
    pub term: u64,
    /// The candidate that received this replica's vote in `term`, or 0 if there is none (`votedFor`).
    pub vote: u64,
    /// The highest index known to be committed (`commitIndex`).
    pub commit: u64,
}
