//! The cursor of an event, which a member sends back to commit it, fail it or keep it.

use model::consumer::{EventOrigin, MemberId, StreamPosition};
use model::{GroupId, StreamId};

/// The size of a cursor's MAC in bytes.
pub const MAC_BYTES: usize = 16;
/// The size of the rest of a cursor in bytes.
pub const SIGNED_BYTES: usize = 69;

/// A consumer's progress in one stream, with the proof that the server has issued it. It is opaque to clients.
///
/// ```text
/// group: u32 | stream ID: u64 | next sequence number: u64 | generation: u32 | time: u32 | term: u32
/// | member: u64 | session: u64 | offset: u64 | first sequence number: u64 | attempt: u32 | is a probe: u8
/// | MAC of the preceding bytes: 16 bytes
/// ```
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Cursor {
    /// The group that holds the stream.
    pub group: GroupId,
    /// The position that the cursor commits.
    pub position: StreamPosition,
    /// The Raft term of the group when it granted the turn, which shows a later restore or recovery.
    pub term: u32,
    /// The delivery of the event.
    pub origin: EventOrigin,
    /// The message authentication code of [`Cursor::signed_bytes`].
    pub mac: [u8; MAC_BYTES],
}

impl Cursor {
    /// Decodes a cursor, without checking its MAC. Returns `None` if `bytes` is malformed.
    #[must_use]
    pub fn decode(mut bytes: &[u8]) -> Option<Self> {
        let from = &mut bytes;
        let group = GroupId(u32::from_be_bytes(take(from)?));
        let position = StreamPosition {
            stream: StreamId(u64::from_be_bytes(take(from)?)),
            seq_num: u64::from_be_bytes(take(from)?),
            generation: u32::from_be_bytes(take(from)?),
            since_s: u32::from_be_bytes(take(from)?),
        };
        let term = u32::from_be_bytes(take(from)?);
        let origin = EventOrigin {
            member: MemberId(u64::from_be_bytes(take(from)?)),
            session: u64::from_be_bytes(take(from)?),
            offset: u64::from_be_bytes(take(from)?),
            start_seq_num: u64::from_be_bytes(take(from)?),
            attempt: u32::from_be_bytes(take(from)?),
            is_probe: Some(u8::from_be_bytes(take(from)?)).filter(|flag| *flag <= 1)? == 1,
        };
        Some(Self { group, position, term, origin, mac: bytes.try_into().ok()? })
    }

    /// Returns the bytes that a client receives.
    #[must_use]
    pub fn encode(&self) -> [u8; SIGNED_BYTES + MAC_BYTES] {
        concat(&[&self.signed_bytes(), &self.mac])
    }

    /// Returns the bytes that the MAC covers.
    #[must_use]
    pub fn signed_bytes(&self) -> [u8; SIGNED_BYTES] {
        let Self { group, position, term, origin, mac: _ } = self;
        concat(&[
            &group.0.to_be_bytes(),
            &position.stream.0.to_be_bytes(),
            &position.seq_num.to_be_bytes(),
            &position.generation.to_be_bytes(),
            &position.since_s.to_be_bytes(),
            &term.to_be_bytes(),
            &origin.member.0.to_be_bytes(),
            &origin.session.to_be_bytes(),
            &origin.offset.to_be_bytes(),
            &origin.start_seq_num.to_be_bytes(),
            &origin.attempt.to_be_bytes(),
            &[origin.is_probe.into()],
        ])
    }
}

fn take<const N: usize>(bytes: &mut &[u8]) -> Option<[u8; N]> {
    let (taken, rest) = bytes.split_first_chunk()?;
    *bytes = rest;
    Some(*taken)
}

/// Joins parts whose lengths add up to `N`.
fn concat<const N: usize>(parts: &[&[u8]]) -> [u8; N] {
    let mut bytes = [0; N];
    let mut at = 0;
    for part in parts {
        bytes[at..at + part.len()].copy_from_slice(part);
        at += part.len();
    }
    debug_assert_eq!(at, N);
    bytes
}
