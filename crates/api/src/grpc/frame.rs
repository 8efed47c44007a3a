//! gRPC length-prefixed message framing.
//!
//! ```text
//! flag: u8, 0 plain or 1 compressed | length: u32, big endian | message
//! ```
//!
//! A message that lies within one chunk of the body is returned without copying.

use bytes::Bytes;

use crate::compression::{Compression, Compressor, Decompressor, Payload};
use crate::length_prefix::FrameSplitter;
use crate::status::{ApiError, Code};

/// Maximum size in bytes of a client's message, both on the wire and decompressed.
///
/// It fits a full batch plus the overhead that metering does not count. A larger message is rejected before it is read.
pub const MESSAGE_BYTES_MAX: usize = 2 << 20;
/// Size in bytes of the prefix before each message.
pub const HEAD_BYTES: usize = 5;

/// Splits a body that arrives in chunks into messages.
///
/// It buffers at most one partial message and one chunk, provided that the caller takes all messages before pushing the
/// next chunk.
#[derive(Default)]
pub struct MessageDecoder {
    splitter: FrameSplitter,
    encoding: Compression,
    decompressor: Decompressor,
}

impl MessageDecoder {
    /// Creates a decoder for a body whose compressed messages use `encoding`.
    #[must_use]
    pub fn new(encoding: Compression) -> Self {
        Self { encoding, ..Self::default() }
    }

    /// Adds the next chunk of the body.
    pub fn push(&mut self, chunk: Bytes) {
        self.splitter.push(chunk);
    }

    /// Returns the next message, decompressed, or `None` if more bytes are needed.
    ///
    /// # Errors
    ///
    /// 400 `bad_frame`. The rest of the body cannot be decoded.
    pub fn next_message(&mut self) -> Result<Option<Bytes>, ApiError> {
        let Some(payload) = self.next_payload()? else { return Ok(None) };
        self.decompressor.decompress_payload(payload, MESSAGE_BYTES_MAX).map(Some).map_err(bad_frame)
    }

    /// Like [`Self::next_message`], but does not decompress the message.
    ///
    /// # Errors
    ///
    /// 400 `bad_frame`. The rest of the body cannot be decoded.
    pub fn next_payload(&mut self) -> Result<Option<Payload>, ApiError> {
        let Some(mut frame) = self.splitter.next_frame(HEAD_BYTES, frame_bytes)? else { return Ok(None) };
        let is_compressed = frame[0] == COMPRESSED;
        if is_compressed && self.encoding == Compression::None {
            return Err(bad_frame("a message is compressed, but `grpc-encoding` names no algorithm"));
        }
        let compression = if is_compressed { self.encoding } else { Compression::None };
        Ok(Some(Payload { compression, bytes: frame.split_off(HEAD_BYTES) }))
    }

    /// Returns the number of buffered bytes.
    #[must_use]
    pub fn held_bytes(&self) -> usize {
        self.splitter.held_bytes()
    }

    /// Checks for leftover bytes at the end of the body.
    ///
    /// # Errors
    ///
    /// 400 `bad_frame` if the body ends inside a message.
    pub fn finish(&self) -> Result<(), ApiError> {
        if self.splitter.is_between_frames() { Ok(()) } else { Err(bad_frame("the body ends inside a message")) }
    }
}

/// Returns the only message of a complete body, without decompressing it.
///
/// # Errors
///
/// 400 `bad_frame` if the body has no complete message or more than one.
pub fn single_payload(body: Bytes, encoding: Compression) -> Result<Payload, ApiError> {
    let mut decoder = MessageDecoder::new(encoding);
    decoder.push(body);
    let message = decoder.next_payload()?.ok_or_else(|| bad_frame("the body has no complete message"))?;
    match decoder.finish() {
        Ok(()) => Ok(message),
        Err(_) => Err(bad_frame("the body has more than one message")),
    }
}

/// A buffer for an outgoing message, with space reserved for the prefix.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct OutgoingMessage(Vec<u8>);

impl OutgoingMessage {
    /// Creates an empty message with capacity for `message_bytes`.
    #[must_use]
    pub fn with_capacity(message_bytes: usize) -> Self {
        let mut bytes = Vec::with_capacity(HEAD_BYTES + message_bytes);
        bytes.resize(HEAD_BYTES, PLAIN);
        Self(bytes)
    }

    /// Encodes a prost message.
    #[must_use]
    pub fn encode(message: &impl prost::Message) -> Self {
        let mut outgoing = Self::with_capacity(message.encoded_len());
        message.encode(outgoing.buffer_mut()).expect("a Vec has unlimited capacity");
        outgoing
    }

    /// Returns the size of the message in bytes, without the prefix.
    #[must_use]
    pub const fn message_bytes(&self) -> usize {
        self.0.len() - HEAD_BYTES
    }

    /// Returns the buffer to which the message is appended.
    pub const fn buffer_mut(&mut self) -> &mut Vec<u8> {
        &mut self.0
    }

    /// Returns the message with its prefix, compressed if that makes it smaller.
    ///
    /// # Panics
    ///
    /// Panics if the message is 4 GiB or larger. Page and batch limits prevent this.
    #[must_use]
    pub fn into_frame(mut self, compressor: &mut Compressor) -> Vec<u8> {
        let mut prefix = head(self.message_bytes());
        if let Some(compressed) = compressor.compress(&[&self.0[HEAD_BYTES..]]) {
            prefix = compressed_head(compressed.len());
            self.0.truncate(HEAD_BYTES);
            self.0.extend_from_slice(&compressed);
        }
        self.0[..HEAD_BYTES].copy_from_slice(&prefix);
        self.0
    }
}

/// Returns the prefix of an uncompressed message.
///
/// # Panics
///
/// Panics if the message is 4 GiB or larger. Page and batch limits prevent this.
#[must_use]
pub fn head(message_bytes: usize) -> [u8; HEAD_BYTES] {
    let length = u32::try_from(message_bytes).expect("outgoing messages are smaller than 4 GiB");
    let mut head = [PLAIN; HEAD_BYTES];
    head[1..].copy_from_slice(&length.to_be_bytes());
    head
}

/// Like [`head`], for a compressed message.
#[must_use]
pub fn compressed_head(message_bytes: usize) -> [u8; HEAD_BYTES] {
    let mut head = head(message_bytes);
    head[0] = COMPRESSED;
    head
}

/// Returns the size, including the prefix, of the frame at the start of `bytes`, or `None` if the prefix is incomplete.
///
/// # Errors
///
/// 400 `bad_frame` if the prefix is invalid.
pub fn frame_bytes(bytes: &[u8]) -> Result<Option<usize>, ApiError> {
    let Some([flag, length @ ..]) = bytes.first_chunk::<HEAD_BYTES>() else { return Ok(None) };
    if *flag > COMPRESSED {
        return Err(bad_frame("the flag before a message must be 0 or 1"));
    }
    let length = u32::from_be_bytes(*length) as usize;
    if length > MESSAGE_BYTES_MAX {
        return Err(bad_frame("message exceeds 2 MiB"));
    }
    Ok(Some(HEAD_BYTES + length))
}

fn bad_frame(message: &str) -> ApiError {
    ApiError::new(Code::BadFrame, message)
}

const PLAIN: u8 = 0;
const COMPRESSED: u8 = 1;

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn decode_single_message(body: Bytes, encoding: Compression, bytes_max: usize) -> Result<Bytes, ApiError> {
        Decompressor::default().decompress_payload(single_payload(body, encoding)?, bytes_max).map_err(bad_frame)
    }

    fn decode_all(wire: &[u8], encoding: Compression, chunk_bytes: usize) -> Result<Vec<Bytes>, ApiError> {
        let mut decoder = MessageDecoder::new(encoding);
        let mut messages = Vec::new();
        for chunk in wire.chunks(chunk_bytes) {
            decoder.push(Bytes::copy_from_slice(chunk));
            while let Some(message) = decoder.next_message()? {
                messages.push(message);
            }
        }
        decoder.finish().map(|()| messages)
    }

    proptest! {
        #[test]
        fn messages_round_trip(
            sent in prop::collection::vec((any::<u8>(), 0..4000usize), 0..6), chunk_bytes in 1..5000usize,
        ) {
            for encoding in [Compression::None, Compression::Gzip, Compression::Zstd] {
                let mut compressor = Compressor::new(encoding);
                let mut wire = Vec::new();
                let messages: Vec<Vec<u8>> = sent.iter().map(|(byte, len)| vec![*byte; *len]).collect();
                for message in &messages {
                    let mut outgoing = OutgoingMessage::with_capacity(message.len());
                    outgoing.buffer_mut().extend_from_slice(message);
                    wire.extend(outgoing.into_frame(&mut compressor));
                }
                prop_assert_eq!(&decode_all(&wire, encoding, chunk_bytes).expect("well formed"), &messages);
                if !wire.is_empty() {
                    prop_assert!(decode_all(&wire[..wire.len() - 1], encoding, chunk_bytes).is_err());
                }
            }
        }

        #[test]
        fn garbage_never_panics(wire in prop::collection::vec(any::<u8>(), 0..100), chunk_bytes in 1..100usize) {
            for encoding in [Compression::None, Compression::Gzip, Compression::Zstd] {
                let _ = decode_all(&wire, encoding, chunk_bytes);
                let _ = decode_single_message(Bytes::copy_from_slice(&wire), encoding, MESSAGE_BYTES_MAX);
            }
        }
    }

    #[test]
    fn decompression_of_a_single_message_stops_at_its_limit() {
        for encoding in [Compression::Gzip, Compression::Zstd] {
            let mut message = OutgoingMessage::with_capacity(0);
            message.buffer_mut().extend(std::iter::repeat_n(0, 100_000));
            let wire = Bytes::from(message.into_frame(&mut Compressor::new(encoding)));
            assert_eq!(decode_single_message(wire.clone(), encoding, 100_000).expect("it fits").len(), 100_000);
            assert!(decode_single_message(wire, encoding, 64 << 10).is_err());
        }
    }

    #[test]
    fn malformed_bodies_have_descriptive_errors() {
        for (wire, text) in [
            (&b""[..], "no complete message"),
            (b"\x00\x00\x00\x00\x02x", "no complete message"),
            (b"\x00\x00\x00\x00\x01xy", "more than one"),
            (b"\x01\x00\x00\x00\x01x", "names no algorithm"),
            (b"\x02\x00\x00\x00\x01x", "must be 0 or 1"),
            (b"\x00\xff\x00\x00\x00", "exceeds"),
        ] {
            let error = decode_single_message(Bytes::from_static(wire), Compression::None, MESSAGE_BYTES_MAX)
                .expect_err("malformed");
            assert!(error.body_json().contains(text), "{} should contain {text}", error.body_json());
        }
    }
}
