//! Fuzzes s2s session frames: decoding from arbitrary chunks, decompression and re-encoding.

use api::compression::{COMPRESSED_BYTES_MIN, Compression, Compressor};
use api::s2s::{Flags, Frame, FrameDecoder, append_input, frame_header};
use bytes::Bytes;
use model::limits::{FRAME_PAYLOAD_BYTES_MAX, RECEIVED_FRAME_BYTES_MAX};

use crate::input::FuzzInput;

/// Runs the target. The input gives the chunk sizes, followed by either a raw body or a payload that the target
/// compresses and then corrupts.
pub fn s2s_frames(input: &[u8]) {
    let mut input = FuzzInput::new(input);
    let mode = input.u8();
    let chunk_sizes: Vec<usize> = (0..mode & 7).map(|_| usize::from(input.u8())).collect();
    if mode & 0x80 != 0 {
        check_compressed(&mut input, &chunk_sizes);
    } else {
        check_body(input.rest(), &chunk_sizes);
    }
}

/// The decoded frames of a body, and whether it ended without an error.
type DecodedFrames = (Vec<Frame>, bool);

fn check_body(body: &[u8], chunk_sizes: &[usize]) -> DecodedFrames {
    let whole = decode_all([Bytes::copy_from_slice(body)]);
    assert_eq!(decode_all(chunks(body, chunk_sizes)), whole, "chunk boundaries do not affect decoding");
    let mut encoded = Vec::new();
    let mut regular = Vec::new();
    for frame in &whole.0 {
        let Frame::Regular { payload, reconnect_advised } = frame else { continue };
        assert!(payload.len() <= RECEIVED_FRAME_BYTES_MAX, "decoded payloads are bounded");
        let _ = append_input(payload.clone());
        if payload.len() > FRAME_PAYLOAD_BYTES_MAX {
            continue;
        }
        let flags = Flags { compression: Compression::None, reconnect_advised: *reconnect_advised };
        encoded.extend_from_slice(&frame_header(payload.len(), flags));
        encoded.extend_from_slice(payload);
        regular.push(frame.clone());
    }
    assert_eq!(decode_all([encoded.into()]), (regular, true), "frames round-trip");
    whole
}

fn decode_all(chunks: impl IntoIterator<Item = Bytes>) -> DecodedFrames {
    let mut decoder = FrameDecoder::new();
    let mut frames = Vec::new();
    for chunk in chunks {
        decoder.push(chunk);
        loop {
            match decoder.next_frame() {
                Ok(Some(frame)) => frames.push(frame),
                Ok(None) => break,
                Err(error) => {
                    assert_eq!(error.status(), 400);
                    return (frames, false);
                }
            }
        }
    }
    (frames, decoder.finish().is_ok())
}

/// Splits `body` into chunks of these sizes, plus the remainder.
fn chunks(body: &[u8], chunk_sizes: &[usize]) -> Vec<Bytes> {
    let mut rest = FuzzInput::new(body);
    let mut chunks: Vec<Bytes> = chunk_sizes.iter().map(|len| Bytes::copy_from_slice(rest.take(*len))).collect();
    chunks.push(Bytes::copy_from_slice(rest.rest()));
    chunks
}

fn check_compressed(input: &mut FuzzInput<'_>, chunk_sizes: &[usize]) {
    let compression = if input.u8() & 1 == 0 { Compression::Zstd } else { Compression::Gzip };
    let corruption = (usize::from(input.u16()), input.u8());
    let seed = input.rest();
    if seed.is_empty() {
        return;
    }
    let payload = seed.repeat(COMPRESSED_BYTES_MIN.div_ceil(seed.len()));
    let Some(packed) = Compressor::new(compression).compress(&[&payload]) else { return };
    let mut body = frame_header(packed.len(), Flags { compression, reconnect_advised: false }).to_vec();
    body.extend_from_slice(&packed);
    let frame = Frame::Regular { payload: payload.into(), reconnect_advised: false };
    assert_eq!(check_body(&body, chunk_sizes), (vec![frame], true), "compressed frames round-trip");
    // Corrupt a byte after the length prefix. A corrupt length would only truncate the body.
    let (position, bits) = corruption;
    let at = 3 + position % (body.len() - 3);
    body[at] ^= bits;
    check_body(&body, chunk_sizes);
}
