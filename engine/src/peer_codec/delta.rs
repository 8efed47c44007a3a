//! Delta encoding of peer messages.
//!
//! A lone record is surrounded by 158 bytes of header fields, few of which differ from the previous message. Only the
//! changed bytes are sent. Records and checksums are not altered, so decoding reproduces the message exactly.
//!
//! ```text
//! message  head_bytes u16 | delta from the last head in slot head_bytes % HEADS_COUNT
//!          | for each frame: delta from the last frame header, payload
//! delta    for each 64 bytes: a bitmap of the changed 8-byte words;
//!          for each changed word: a bitmap of the changed bytes, then those bytes
//! ```

use std::borrow::Cow;

use bytes::Bytes;
use smallvec::SmallVec;

use crate::format::codec::{Malformed, Reader};
use crate::format::frame::FRAME_HEADER_BYTES;

/// The delta state of one end of a connection.
///
/// Invariant: both ends have the same state, because the receiver decodes every message that the sender encodes, in
/// order.
#[derive(Debug)]
pub struct DeltaCodec {
    /// The last head in each slot. The length selects the slot, because it approximates the message type.
    heads: [Vec<u8>; HEADS_COUNT],
    header: [u8; FRAME_HEADER_BYTES],
}

impl Default for DeltaCodec {
    fn default() -> Self {
        Self { heads: [const { Vec::new() }; HEADS_COUNT], header: [0; FRAME_HEADER_BYTES] }
    }
}

impl DeltaCodec {
    /// Encodes a message, which the caller must then send. Returns `None` if the payload does not consist of frames, or
    /// is too large to be worth copying.
    #[must_use]
    pub fn encode(&mut self, head: &[u8], payload: &[Bytes]) -> Option<Vec<u8>> {
        let head_bytes = u16::try_from(head.len()).ok().filter(|bytes| *bytes <= HEAD_BYTES_MAX)?;
        let bytes = head.len() + payload.iter().map(Bytes::len).sum::<usize>();
        if bytes > BYTES_MAX || payload.first().map_or(Some(0), |first| payload_bytes(first))? > SMALL_BYTES_MAX {
            return None;
        }
        let payload = if let [one] = payload { Cow::Borrowed(&one[..]) } else { Cow::Owned(payload.concat()) };
        let frames = frames(&payload)?;
        let mut out = Vec::with_capacity(bytes);
        out.extend(head_bytes.to_le_bytes());
        put_delta(self.head(head_bytes), head, &mut out);
        for frame in frames {
            let (header, payload) = frame.split_at(FRAME_HEADER_BYTES);
            put_delta(&mut self.header, header, &mut out);
            out.extend_from_slice(payload);
        }
        Some(out)
    }

    /// Decodes a message, and returns its head and payload concatenated.
    ///
    /// # Errors
    ///
    /// If the bytes are not a valid encoding. The connection is then unusable.
    pub fn decode(&mut self, encoded: &[u8]) -> Result<Vec<u8>, Malformed> {
        let mut from = Reader::new(encoded);
        let head_bytes = Some(from.u16()?).filter(|bytes| *bytes <= HEAD_BYTES_MAX).ok_or(Malformed)?;
        let mut out = Vec::with_capacity(BYTES_MAX.min(usize::from(head_bytes) + encoded.len() / 8 * 9));
        out.extend_from_slice(apply_delta(self.head(head_bytes), &mut from)?);
        while !from.is_empty() {
            let header = apply_delta(&mut self.header, &mut from)?;
            let payload = from.take(payload_bytes(header).ok_or(Malformed)?)?;
            if out.len() + header.len() + payload.len() > BYTES_MAX {
                return Err(Malformed);
            }
            out.extend_from_slice(header);
            out.extend_from_slice(payload);
        }
        Ok(out)
    }

    fn head(&mut self, bytes: u16) -> &mut [u8] {
        let head = &mut self.heads[usize::from(bytes) % HEADS_COUNT];
        head.resize(usize::from(bytes), 0);
        head
    }
}

/// Splits `bytes` into frames. The receiver verifies the checksums.
fn frames(mut bytes: &[u8]) -> Option<SmallVec<&[u8], 8>> {
    let mut frames = SmallVec::new();
    while !bytes.is_empty() {
        let frame = bytes.split_off(..FRAME_HEADER_BYTES + payload_bytes(bytes)?)?;
        frames.push(frame);
    }
    Some(frames)
}

fn payload_bytes(header: &[u8]) -> Option<usize> {
    Some(u32::from_le_bytes(*header.get(4..)?.first_chunk()?) as usize)
}

/// Writes the delta from `previous` to `next`, and updates `previous`.
fn put_delta(previous: &mut [u8], next: &[u8], out: &mut Vec<u8>) {
    for (previous, next) in previous.chunks(64).zip(next.chunks(64)) {
        let bitmap_at = out.len();
        out.push(0);
        for (at, (previous, next)) in previous.chunks(8).zip(next.chunks(8)).enumerate() {
            let changed = changed_bytes(previous, next);
            if changed != 0 {
                out[bitmap_at] |= 1 << at;
                out.push(changed);
                out.extend(marked(changed, next.len()).map(|at| next[at]));
            }
        }
    }
    previous.copy_from_slice(next);
}

fn apply_delta<'a>(previous: &'a mut [u8], from: &mut Reader<'_>) -> Result<&'a [u8], Malformed> {
    for words in previous.chunks_mut(64) {
        for word in marked(from.u8()?, words.len().div_ceil(8)) {
            let bytes = &mut words[8 * word..];
            for at in marked(from.u8()?, bytes.len()) {
                bytes[at] = from.u8()?;
            }
        }
    }
    Ok(previous)
}

/// Returns a bitmap of the differing bytes among at most eight, starting with the lowest bit.
fn changed_bytes(previous: &[u8], next: &[u8]) -> u8 {
    // Most words are equal, and a whole one takes a single comparison.
    if previous.first_chunk::<8>().is_some_and(|word| Some(word) == next.first_chunk()) {
        return 0;
    }
    previous.iter().zip(next).rfold(0, |bits, (previous, next)| bits << 1 | u8::from(previous != next))
}

/// Returns the positions of the set bits that are below `end`, in ascending order.
fn marked(mut bits: u8, end: usize) -> impl Iterator<Item = usize> {
    std::iter::from_fn(move || {
        let at = bits.trailing_zeros() as usize;
        bits &= bits.checked_sub(1)?;
        (at < end).then_some(at)
    })
}

/// Number of head slots. It is prime because head lengths grow in regular steps. This and the next two limits are part
/// of the protocol.
const HEADS_COUNT: usize = 31;
/// Maximum head size, about twice that of the heartbeats of 64 shards with 128 groups. Larger heads, and messages above
/// `BYTES_MAX`, are sent without delta encoding.
const HEAD_BYTES_MAX: u16 = 16 << 10;
const BYTES_MAX: usize = 2 << 20;
/// If the first frame's payload is larger than this, delta encoding saves less than 1 %.
const SMALL_BYTES_MAX: usize = 16 << 10;

#[cfg(test)]
mod tests {
    use model::GroupId;
    use proptest::collection::vec;
    use proptest::prelude::*;

    use super::*;
    use crate::format::frame::{FrameHeader, FrameKind};

    fn frame(first_seq_num: u64, payload: &[u8]) -> Vec<u8> {
        let payload_bytes = u32::try_from(payload.len()).expect("small");
        let header = FrameHeader { first_seq_num, payload_bytes, ..FrameHeader::new(FrameKind::Batch, GroupId(3)) };
        [&header.encode()[..], payload].concat()
    }

    #[test]
    fn only_changed_bytes_are_encoded() {
        let mut codec = DeltaCodec::default();
        let mut encode = |head: &[u8]| codec.encode(head, &[]).expect("small");
        assert_eq!(encode(b"\0a\0\0\0\0\0\0\0b"), [10, 0, 0b11, 0b10, b'a', 0b10, b'b']);
        assert_eq!(encode(b"x"), [1, 0, 1, 1, b'x']);
        assert_eq!(encode(b"\0a\0\0\0\0\0\0cb"), [10, 0, 0b10, 0b1, b'c']);
    }

    #[test]
    fn decoding_cannot_exceed_the_message_size_limit() {
        let restored = |frames_count| DeltaCodec::default().decode(&vec![0; 2 + frames_count]).map(|all| all.len());
        assert_eq!(restored(BYTES_MAX / FRAME_HEADER_BYTES), Ok(BYTES_MAX));
        assert_eq!(restored(BYTES_MAX / FRAME_HEADER_BYTES + 1), Err(Malformed));
    }

    proptest! {
        #[test]
        #[ignore = "slow"]
        fn messages_round_trip_although_some_bypass_the_codec(
            messages in vec((vec(0..3_u8, 0..140), vec((0..600_u64, vec(any::<u8>(), 0..9)), 0..4), 8..300_usize, any::<bool>()), 1..40),
        ) {
            let mut sender = DeltaCodec::default();
            let mut receiver = DeltaCodec::default();
            for (head, frames, piece_bytes, is_whole) in messages {
                let mut payload: Vec<u8> = frames.iter().flat_map(|(first, payload)| frame(*first, payload)).collect();
                payload.extend((!is_whole).then_some(1));
                let pieces: Vec<_> = payload.chunks(piece_bytes).map(Bytes::copy_from_slice).collect();
                let restored = sender.encode(&head, &pieces).map(|encoded| receiver.decode(&encoded));
                prop_assert_eq!(restored, is_whole.then(|| Ok([head, payload].concat())));
            }
        }
    }
}
