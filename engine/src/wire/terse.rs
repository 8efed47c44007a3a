//! Mail without what the other end knows already. Around a lone record stand 158 bytes of numbers, and few of them are other than in the message
//! before. Records go as they are, and so do all checksums: what comes out is what went in, byte for byte.
//!
//! ```text
//! message  head_bytes u16 | changes from the last head of that length | for each frame: changes from the last header, payload
//! changes  for each 64 bytes: a bit for each word of 8 that has changed; for each of those: a bit for each byte that has, and those bytes
//! ```

use std::borrow::Cow;

use bytes::Bytes;

use crate::format::codec::{Malformed, Reader};
use crate::format::frame::FRAME_HEADER_BYTES;

/// What one end of a connection remembers.
///
/// Invariant: both ends have the same, since all that one shortens the other restores, in order.
#[derive(Debug)]
pub struct Terse {
    /// By their length, which tells kinds of messages apart well enough.
    heads: [Vec<u8>; HEADS_COUNT],
    header: [u8; FRAME_HEADER_BYTES],
}

impl Default for Terse {
    fn default() -> Self {
        Self { heads: [const { Vec::new() }; HEADS_COUNT], header: [0; FRAME_HEADER_BYTES] }
    }
}

impl Terse {
    /// The short form of a message, which then has to be sent. `None` when its payload is no frames, or is not worth a copy.
    #[must_use]
    pub fn shorten(&mut self, head: &[u8], payload: &[Bytes]) -> Option<Vec<u8>> {
        let head_bytes = u16::try_from(head.len()).ok().filter(|bytes| *bytes <= HEAD_BYTES_MAX)?;
        let bytes = head.len() + payload.iter().map(Bytes::len).sum::<usize>();
        if bytes > BYTES_MAX || payload.first().map_or(Some(0), |first| payload_bytes(first))? > SMALL_BYTES_MAX {
            return None;
        }
        let payload = if let [one] = payload { Cow::Borrowed(&one[..]) } else { Cow::Owned(payload.concat()) };
        let frames = frames(&payload)?;
        let mut out = Vec::with_capacity(bytes);
        out.extend(head_bytes.to_le_bytes());
        put_changes(self.head(head_bytes), head, &mut out);
        for (header, payload) in frames {
            put_changes(&mut self.header, header, &mut out);
            out.extend_from_slice(payload);
        }
        Some(out)
    }

    /// The message as it was, head and payload in one.
    ///
    /// # Errors
    /// When these bytes are no short form. The connection is of no use then.
    pub fn restore(&mut self, short: &[u8]) -> Result<Vec<u8>, Malformed> {
        let mut from = Reader::new(short);
        let head_bytes = Some(from.u16()?).filter(|bytes| *bytes <= HEAD_BYTES_MAX).ok_or(Malformed)?;
        let mut out = Vec::with_capacity(BYTES_MAX.min(usize::from(head_bytes) + short.len() / 8 * 9));
        out.extend_from_slice(take_changes(self.head(head_bytes), &mut from)?);
        while !from.is_empty() {
            let header = take_changes(&mut self.header, &mut from)?;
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

/// Header and payload of each. Whoever gets them proves them.
fn frames(mut bytes: &[u8]) -> Option<Vec<(&[u8], &[u8])>> {
    let mut frames = Vec::new();
    while !bytes.is_empty() {
        let frame = bytes.split_off(..FRAME_HEADER_BYTES + payload_bytes(bytes)?)?;
        frames.push(frame.split_at(FRAME_HEADER_BYTES));
    }
    Some(frames)
}

fn payload_bytes(header: &[u8]) -> Option<usize> {
    Some(u32::from_le_bytes(*header.get(4..)?.first_chunk()?) as usize)
}

/// Makes `known` the same as `next`, and writes down how.
fn put_changes(known: &mut [u8], next: &[u8], out: &mut Vec<u8>) {
    for (known, next) in known.chunks(64).zip(next.chunks(64)) {
        let words = known.chunks(8).zip(next.chunks(8));
        out.push(bits(words.clone()));
        for (known, next) in words.filter(|(known, next)| known != next) {
            let bytes = known.iter().zip(next);
            out.push(bits(bytes.clone()));
            out.extend(bytes.filter(|(known, next)| known != next).map(|(_, next)| next));
        }
    }
    known.copy_from_slice(next);
}

fn take_changes<'a>(known: &'a mut [u8], from: &mut Reader<'_>) -> Result<&'a [u8], Malformed> {
    for words in known.chunks_mut(64) {
        for word in marked(words.chunks_mut(8), from.u8()?) {
            for byte in marked(word.iter_mut(), from.u8()?) {
                *byte = from.u8()?;
            }
        }
    }
    Ok(known)
}

/// A bit for each of up to eight pairs that differ, from the lowest on.
fn bits<T: PartialEq>(pairs: impl Iterator<Item = (T, T)>) -> u8 {
    pairs.enumerate().map(|(at, (known, next))| u8::from(known != next) << at).sum()
}

fn marked<T>(all: impl Iterator<Item = T>, bits: u8) -> impl Iterator<Item = T> {
    all.enumerate().filter(move |(at, _)| bits >> at & 1 == 1).map(|(_, one)| one)
}

/// A prime, since lengths grow in steps. Like the two bounds below it is part of the protocol.
const HEADS_COUNT: usize = 31;
/// The beats of all groups have half of it. Larger heads go as they are, and so do larger messages.
const HEAD_BYTES_MAX: u16 = 4 << 10;
const BYTES_MAX: usize = 2 << 20;
/// Where the first frame has a larger payload there is less than a hundredth to gain.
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
    fn only_what_has_changed_is_said() {
        let mut terse = Terse::default();
        let mut said = |head: &[u8]| terse.shorten(head, &[]).expect("small");
        assert_eq!(said(b"\0a\0\0\0\0\0\0\0b"), [10, 0, 0b11, 0b10, b'a', 0b10, b'b']);
        assert_eq!(said(b"x"), [1, 0, 1, 1, b'x']);
        assert_eq!(said(b"\0a\0\0\0\0\0\0cb"), [10, 0, 0b10, 0b1, b'c']);
    }

    #[test]
    fn a_few_bytes_do_not_become_more_than_a_message_may_have() {
        let restored = |frames_count| Terse::default().restore(&vec![0; 2 + frames_count]).map(|all| all.len());
        assert_eq!(restored(BYTES_MAX / FRAME_HEADER_BYTES), Ok(BYTES_MAX));
        assert_eq!(restored(BYTES_MAX / FRAME_HEADER_BYTES + 1), Err(Malformed));
    }

    proptest! {
        #[test]
        fn messages_come_out_as_they_went_in_though_others_go_around(
            messages in vec((vec(0..3_u8, 0..140), vec((0..600_u64, vec(any::<u8>(), 0..9)), 0..4), 8..300_usize, any::<bool>()), 1..40),
        ) {
            let (mut near, mut far) = (Terse::default(), Terse::default());
            for (head, frames, piece_bytes, is_whole) in messages {
                let mut payload: Vec<u8> = frames.iter().flat_map(|(first, payload)| frame(*first, payload)).collect();
                payload.extend((!is_whole).then_some(1));
                let pieces: Vec<_> = payload.chunks(piece_bytes).map(Bytes::copy_from_slice).collect();
                let restored = near.shorten(&head, &pieces).map(|short| far.restore(&short));
                prop_assert_eq!(restored, is_whole.then(|| Ok([head, payload].concat())));
            }
        }
    }
}
