//! Fuzzes peer messages. A message is either rejected or survives a round trip unchanged.

use bytes::Bytes;
use engine::peer_codec::{EncodedFrame, Line, Terse};

/// Runs the target. The input is one message without its framing.
pub fn peers(input: &[u8]) {
    let _ = Terse::default().restore(input);
    let Ok(frame) = Line::unpack(&Bytes::copy_from_slice(input)) else { return };
    let packed = bytes_of(&frame);
    let decoded = Line::unpack(&packed).expect("a re-encoded message decodes");
    assert_eq!(bytes_of(&decoded), packed);
    let EncodedFrame { head, payload } = frame.pack();
    if let Some(short) = Terse::default().encode(&head, &payload) {
        assert_eq!(Terse::default().restore(&short).as_deref(), Ok(&packed[..]));
    }
}

fn bytes_of(frame: &Line) -> Bytes {
    let EncodedFrame { head, payload } = frame.pack();
    [head, payload.concat()].concat().into()
}
