//! Fuzzes the server's HTTP/2 frame meter.

use crate::frame_meter::{Came, FrameMeter};
use crate::input::Input;

/// Feeds the input to the meter in both directions, whole and in chunks, and compares the counts with a reference
/// parser.
pub fn h2_frames(input: &[u8]) {
    let mut input = Input::new(input);
    let open = u32::from(input.u16());
    let cuts = [(); 4].map(|()| usize::from(input.u8()) + 1);
    let bytes = input.rest();

    let (mut whole, mut cut) = (FrameMeter::new(7), FrameMeter::new(7));
    let expected = whole.came(bytes, 7, open);
    let mut sum = Ok(Came::default());
    for piece in pieces(bytes, cuts) {
        sum = sum.and_then(|sum| Ok(added(sum, cut.came(piece, 7, open)?)));
    }
    assert_eq!(sum, expected);
    if let Ok(came) = expected {
        assert_eq!(came, by_heads(bytes));
        assert_eq!(whole.in_block(), cut.in_block());
        // Measure the remaining credit by counting accepted PINGs. This works only at a frame boundary.
        let pings = |meter: &mut FrameMeter| (0..1 << 16).find(|_| meter.came(PING, 7, open).is_err());
        if ends_between_frames(bytes) {
            let count = pings(&mut whole);
            assert!(count.is_some() && count == pings(&mut cut));
        }
    }
    whole.went(bytes);
    pieces(bytes, cuts).for_each(|piece| cut.went(piece));
}

fn pieces(mut bytes: &[u8], cuts: [usize; 4]) -> impl Iterator<Item = &[u8]> {
    let mut sizes = cuts.into_iter().cycle();
    std::iter::from_fn(move || {
        let (piece, rest) = bytes.split_at(sizes.next()?.min(bytes.len()));
        bytes = rest;
        (!piece.is_empty()).then_some(piece)
    })
}

fn added(a: Came, b: Came) -> Came {
    Came {
        frames: a.frames + b.frames,
        data_frames: a.data_frames + b.data_frames,
        data_bytes: a.data_bytes + b.data_bytes,
        head_bytes: a.head_bytes + b.head_bytes,
    }
}

/// Returns the frames of `bytes` as `(type, declared length, available payload)`.
fn frames(mut bytes: &[u8]) -> impl Iterator<Item = (u8, usize, &[u8])> {
    std::iter::from_fn(move || {
        let (head, rest) = bytes.split_first_chunk::<9>()?;
        let len = usize::from(head[0]) << 16 | usize::from(head[1]) << 8 | usize::from(head[2]);
        let (payload, rest) = rest.split_at(len.min(rest.len()));
        bytes = rest;
        Some((head[3], len, payload))
    })
}

fn by_heads(bytes: &[u8]) -> Came {
    let count = |n: usize| u32::try_from(n).expect("a small input");
    frames(bytes).fold(Came::default(), |came, (kind, len, payload)| Came {
        frames: came.frames + 1,
        data_frames: came.data_frames + u32::from(kind == 0 && len > 0),
        data_bytes: came.data_bytes + if kind == 0 { count(payload.len()) } else { 0 },
        head_bytes: came.head_bytes + if matches!(kind, 1 | 9) { count(payload.len()) } else { 0 },
    })
}

fn ends_between_frames(bytes: &[u8]) -> bool {
    frames(bytes).map(|(_, len, _)| 9 + len).sum::<usize>() == bytes.len()
}

const PING: &[u8; 17] = b"\0\0\x08\x06\0\0\0\0\0whatever";
