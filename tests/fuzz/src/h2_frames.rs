//! Fuzzes the server's HTTP/2 frame meter.

use crate::h2_flood_guard::{FrameMeter, ReceivedFrames};
use crate::input::FuzzInput;

/// Feeds the input to the meter in both directions, whole and in chunks, and compares the counts with a reference
/// parser.
pub fn h2_frames(input: &[u8]) {
    let mut input = FuzzInput::new(input);
    let open = u32::from(input.u16());
    let chunk_sizes = [(); 4].map(|()| usize::from(input.u8()) + 1);
    let bytes = input.rest();

    let mut whole = FrameMeter::new(7);
    let mut split = FrameMeter::new(7);
    let expected = whole.on_received(bytes, 7, open);
    let mut sum = Ok(ReceivedFrames::default());
    for chunk in chunks(bytes, chunk_sizes) {
        sum = sum.and_then(|sum| Ok(add_counts(sum, split.on_received(chunk, 7, open)?)));
    }
    assert_eq!(sum, expected);
    if let Ok(received) = expected {
        assert_eq!(received, reference_counts(bytes));
        assert_eq!(whole.inbound_state(), split.inbound_state());
        // Measure the remaining credit by counting accepted PINGs. This works only at a frame boundary.
        let pings = |meter: &mut FrameMeter| (0..1 << 16).find(|_| meter.on_received(PING, 7, open).is_err());
        if ends_between_frames(bytes) {
            let count = pings(&mut whole);
            assert!(count.is_some() && count == pings(&mut split));
        }
    }
    whole.on_sent(bytes);
    chunks(bytes, chunk_sizes).for_each(|chunk| split.on_sent(chunk));
}

fn chunks(mut bytes: &[u8], chunk_sizes: [usize; 4]) -> impl Iterator<Item = &[u8]> {
    let mut sizes = chunk_sizes.into_iter().cycle();
    std::iter::from_fn(move || {
        let (chunk, rest) = bytes.split_at(sizes.next()?.min(bytes.len()));
        bytes = rest;
        (!chunk.is_empty()).then_some(chunk)
    })
}

fn add_counts(a: ReceivedFrames, b: ReceivedFrames) -> ReceivedFrames {
    ReceivedFrames {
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

fn reference_counts(bytes: &[u8]) -> ReceivedFrames {
    let count = |n: usize| u32::try_from(n).expect("a small input");
    frames(bytes).fold(ReceivedFrames::default(), |received, (kind, len, payload)| ReceivedFrames {
        frames: received.frames + 1,
        data_frames: received.data_frames + u32::from(kind == 0 && len > 0),
        data_bytes: received.data_bytes + if kind == 0 { count(payload.len()) } else { 0 },
        head_bytes: received.head_bytes + if matches!(kind, 1 | 9) { count(payload.len()) } else { 0 },
    })
}

fn ends_between_frames(bytes: &[u8]) -> bool {
    frames(bytes).map(|(_, len, _)| 9 + len).sum::<usize>() == bytes.len()
}

const PING: &[u8; 17] = b"\0\0\x08\x06\0\0\0\0\0whatever";
