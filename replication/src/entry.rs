//! Raft log entries and hard state, and the state that recovery derives from them.

/// The data of a Raft entry: a summary of the frames that the entry covers.
///
/// An entry covers the frames of its group that precede it in its extent and follow the group's previous entry. The
/// descriptor holds no log position, because each replica stores the frames at a different one.
///
/// ```text
/// frames_count u32 | frames_bytes u32 | frames_crc u32      little endian, 12 bytes
/// ```
///
/// The top bit of `frames_count` is [`Descriptor::is_configuration`].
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
    /// True if one of the frames holds the group's next [`Configuration`](crate::membership::Configuration).
    pub is_configuration: bool,
}

/// The bytes are not a valid [`Descriptor`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct MalformedDescriptor;

impl Descriptor {
    /// Encodes the descriptor as entry data.
    #[must_use]
    pub fn encode(&self) -> [u8; DESCRIPTOR_BYTES] {
        let mut out = [0; DESCRIPTOR_BYTES];
        let flag = if self.is_configuration { CONFIGURATION_BIT } else { 0 };
        out[..4].copy_from_slice(&(self.frames_count | flag).to_le_bytes());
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
        let frames_count = u32_at(0) & !CONFIGURATION_BIT;
        let is_configuration = u32_at(0) & CONFIGURATION_BIT != 0;
        Ok(Self { frames_count, frames_bytes: u32_at(4), frames_crc: u32_at(8), is_configuration })
    }
}

/// Size of an encoded [`Descriptor`] in bytes.
pub const DESCRIPTOR_BYTES: usize = 12;
const CONFIGURATION_BIT: u32 = 1 << 31;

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

const _: () = assert!(size_of::<EntryHeader>() == 32, "each group retains thousands of headers");

impl EntryHeader {
    /// Returns whether the entry changes the group's configuration.
    #[must_use]
    pub fn is_configuration(&self) -> bool {
        self.descriptor.is_some_and(|descriptor| descriptor.is_configuration)
    }
}

/// Raft's persistent state. It must be durable no later than the entries of its term.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct HardState {
    /// The latest term that the replica has seen (`currentTerm`).
    pub term: u64,
    /// The member ID of the candidate that received this replica's vote in `term`, or 0 if there is none (`votedFor`).
    pub vote: u64,
    /// The highest index known to be committed (`commitIndex`).
    pub commit: u64,
}

/// The Raft state of a group as recovered from the log.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct RecoveredRaftState {
    /// The last persisted hard state.
    pub hard_state: HardState,
    /// The index of the last applied entry.
    pub applied_index: u64,
    /// The term of the last applied entry.
    pub applied_term: u64,
    /// The persisted entries after `applied_index`, in order, which are not known to be committed. They may be preceded
    /// contiguously by applied entries, which lagging followers can then receive.
    pub entries: Vec<EntryHeader>,
    /// True if the applied state is incomplete until a snapshot has been installed.
    /// See [`crate::Replica::begin_snapshot`].
    pub is_partial: bool,
}
