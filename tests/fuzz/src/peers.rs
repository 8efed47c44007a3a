//! Fuzzes peer messages. A message is either rejected or survives a round trip unchanged.

use bytes::Bytes;
use engine::peer_codec::{DeltaCodec, EncodedFrame, PeerFrame};

/// Runs the target. The input is one message without its framing.
pub fn peers(input: &[u8]) {
    let _ = DeltaCodec::default().decode(input);
    let Ok(frame) = PeerFrame::decode(&Bytes::copy_from_slice(input)) else { return };
    let packed = bytes_of(&frame);
    let decoded = PeerFrame::decode(&packed).expect("a re-encoded message decodes");
    assert_eq!(bytes_of(&decoded), packed);
    let EncodedFrame { head, payload } = frame.encode();
    if let Some(short) = DeltaCodec::default().encode(&head, &payload) {
        assert_eq!(DeltaCodec::default().decode(&short).as_deref(), Ok(&packed[..]));
    }
}

fn bytes_of(frame: &PeerFrame) -> Bytes {
    let EncodedFrame { head, payload } = frame.encode();
    [head, payload.concat()].concat().into()
}
