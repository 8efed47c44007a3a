//! Fuzzes peer messages. A message is either rejected or survives a round trip unchanged.

use bytes::Bytes;
use engine::wire::{Line, Parcel, Terse};

/// Runs the target. The input is one message without its framing.
pub fn peers(input: &[u8]) {
    let _ = Terse::default().restore(input);
    let Ok(line) = Line::unpack(&Bytes::copy_from_slice(input)) else { return };
    let packed = bytes_of(&line);
    let again = Line::unpack(&packed).expect("a re-encoded message decodes");
    assert_eq!(bytes_of(&again), packed);
    let Parcel { head, payload } = line.pack();
    if let Some(short) = Terse::default().shorten(&head, &payload) {
        assert_eq!(Terse::default().restore(&short).as_deref(), Ok(&packed[..]));
    }
}

fn bytes_of(line: &Line) -> Bytes {
    let Parcel { head, payload } = line.pack();
    [head, payload.concat()].concat().into()
}
