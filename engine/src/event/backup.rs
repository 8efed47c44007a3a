//! The messages between `millrace backup` and the leader of a group.
//!
//! A backup reads a group as a replica that installs a snapshot does, so it uses the same messages.
//!
//! ```text
//! message  group u32 | snapshot message bytes (see `format::peer`) | frames
//! request  ffffffff | message  or  fffffffe | group u32 | duration_ms u32  or  fffffffd | started_ms u64  or  fffffffc
//! ```

use bytes::Bytes;
use model::GroupId;

use crate::format::codec::{Malformed, Reader, Writer};
use crate::format::peer::{PeerMessage, SnapshotMessage};

/// The body of an HTTP request of a backup.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum BackupRequest {
    /// Reads rows or records. The response is a [`BackupMessage`].
    Read(BackupMessage),
    /// Pauses or resumes the commits of a transaction coordinator. The response is a `CommitStatus` in JSON.
    PauseCommits {
        /// The coordinator's group.
        group: GroupId,
        /// The time after which commits resume by themselves, in milliseconds. 0 resumes them now.
        duration_ms: u32,
    },
    /// Reports that a backup is complete. The response is empty.
    Complete {
        /// The start of the backup, in Unix milliseconds.
        started_ms: u64,
    },
    /// Asks for the ID of the deployment. The response is a `NodeId` in JSON.
    Identify,
}

impl BackupRequest {
    /// Encodes the request.
    #[must_use]
    pub fn encode(&self) -> Vec<u8> {
        let mut w = Writer::new();
        match self {
            Self::Read(message) => w.u32(READ).raw(&message.encode()),
            Self::PauseCommits { group, duration_ms } => w.u32(PAUSE_COMMITS).u32(group.0).u32(*duration_ms),
            Self::Complete { started_ms } => w.u32(COMPLETE).u64(*started_ms),
            Self::Identify => w.u32(IDENTIFY),
        };
        w.finish()
    }

    /// Decodes a request.
    ///
    /// # Errors
    ///
    /// If the bytes are not a valid request.
    pub fn decode(bytes: &Bytes) -> Result<Self, Malformed> {
        let mut r = Reader::new(bytes);
        match r.u32()? {
            READ => BackupMessage::decode(&bytes.slice_ref(r.rest())).map(Self::Read),
            PAUSE_COMMITS => Ok(Self::PauseCommits { group: GroupId(r.u32()?), duration_ms: r.u32()? }),
            COMPLETE => Ok(Self::Complete { started_ms: r.u64()? }),
            IDENTIFY => Ok(Self::Identify),
            _ => Err(Malformed),
        }
    }
}

/// A request for rows or records, or the response to it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct BackupMessage {
    /// The group that is being copied.
    pub group: GroupId,
    /// `FetchRows` or `FetchRanges` in a request, and `Rows` or `Ranges` in a response. Each page of rows is a complete
    /// catalog (`format::catalog`). Unlike in a snapshot, trimmed records are unavailable instead of being a gap.
    pub message: SnapshotMessage,
    /// The frames of a `Ranges` response, in any number of parts.
    pub frames: Vec<Bytes>,
}

impl BackupMessage {
    /// Encodes the message.
    #[must_use]
    pub fn encode(&self) -> Vec<u8> {
        let mut w = Writer::new();
        w.u32(self.group.0).bytes(&PeerMessage::Snapshot(self.message.clone()).encode());
        for part in &self.frames {
            w.raw(part);
        }
        w.finish()
    }

    /// Decodes a message. Its frames remain a slice of `bytes`, and are not verified.
    ///
    /// # Errors
    ///
    /// If the bytes are not a valid message of this version.
    pub fn decode(bytes: &Bytes) -> Result<Self, Malformed> {
        let mut r = Reader::new(bytes);
        let group = GroupId(r.u32()?);
        let PeerMessage::Snapshot(message) = PeerMessage::decode(r.bytes()?)? else {
            return Err(Malformed);
        };
        let frames = (!r.is_empty()).then(|| bytes.slice_ref(r.rest()));
        Ok(Self { group, message, frames: frames.into_iter().collect() })
    }
}

/// The kinds of requests. No group has these IDs.
const READ: u32 = u32::MAX;
const PAUSE_COMMITS: u32 = u32::MAX - 1;
const COMPLETE: u32 = u32::MAX - 2;
const IDENTIFY: u32 = u32::MAX - 3;
