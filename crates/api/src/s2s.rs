//! Framing of s2s, S2's streaming session protocol.
//!
//! ```text
//! length: u24, big endian | flags: T cc R 0000 | payload, length - 1 bytes
//! T   terminal: the payload is an HTTP status (u16) and a JSON error
//! cc  compression: 00 none, 01 zstd, 10 gzip
//! R   reconnect advised
//! ```
//!
//! A frame that lies within one chunk of the body is returned without copying.

use bytes::Bytes;
use model::limits::RECEIVED_FRAME_BYTES_MAX;

use crate::compression::{Compression, Decompressor, Payload};
use crate::grpc::append::{AppendInput, Destination, append_extensions};
use crate::length_prefix::FrameSplitter;
use crate::proto;
use crate::status::{ApiError, Code, ErrorBody};

/// A received frame, after decompression.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Frame {
    /// A message.
    Regular {
        /// The protobuf-encoded message.
        payload: Bytes,
        /// True if the server is about to shut down (flag R).
        reconnect_advised: bool,
    },
    /// The error that ends a session. Only servers may send it.
    Terminal {
        /// HTTP status.
        status: u16,
        /// The JSON error body.
        body: Bytes,
    },
}

/// Splits a body that arrives in chunks into frames.
///
/// It buffers at most one partial frame and one chunk, provided that the caller takes all frames before pushing the
/// next chunk.
#[derive(Default)]
pub struct FrameDecoder {
    splitter: FrameSplitter,
    decompressor: Decompressor,
}

impl FrameDecoder {
    /// Creates a decoder for a new body.
    #[must_use]
    pub fn new() -> Self {
        Self::default()
    }

    /// Adds the next chunk of the body.
    pub fn push(&mut self, chunk: Bytes) {
        self.splitter.push(chunk);
    }

    /// Returns the next frame, or `None` if more bytes are needed.
    ///
    /// # Errors
    ///
    /// 400 `bad_frame`. The rest of the body cannot be decoded.
    pub fn next_frame(&mut self) -> Result<Option<Frame>, ApiError> {
        let Some(frame) = self.splitter.next_frame(LENGTH_BYTES, frame_bytes)? else { return Ok(None) };
        self.decode(&frame).map(Some)
    }

    /// Returns the payload of a client's next frame without decompressing it, or `None` if more bytes are needed.
    ///
    /// # Errors
    ///
    /// 400 `bad_frame`, also for a terminal frame. The rest of the body cannot be decoded.
    pub fn next_payload(&mut self) -> Result<Option<Payload>, ApiError> {
        let Some(frame) = self.splitter.next_frame(LENGTH_BYTES, frame_bytes)? else { return Ok(None) };
        if frame[LENGTH_BYTES] & TERMINAL != 0 {
            return Err(bad_frame("Unexpected terminal frame as input"));
        }
        regular_payload(&frame).map(Some)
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
    /// 400 `bad_frame` if the body ends inside a frame.
    pub fn finish(&self) -> Result<(), ApiError> {
        if self.splitter.is_between_frames() { Ok(()) } else { Err(bad_frame("bytes remaining on stream")) }
    }

    fn decode(&mut self, frame: &Bytes) -> Result<Frame, ApiError> {
        assert!(frame.len() > LENGTH_BYTES, "a frame includes its flags byte");
        let flags = frame[LENGTH_BYTES];
        if flags & TERMINAL != 0 {
            let payload = frame.slice(LENGTH_BYTES + 1..);
            let Some(status) = payload.first_chunk() else { return Err(bad_frame("terminal frame without status")) };
            return Ok(Frame::Terminal { status: u16::from_be_bytes(*status), body: payload.slice(2..) });
        }
        let payload = self.decompressor.decompress_payload(regular_payload(frame)?, RECEIVED_FRAME_BYTES_MAX);
        Ok(Frame::Regular { payload: payload.map_err(bad_frame)?, reconnect_advised: flags & RECONNECT_ADVISED != 0 })
    }
}

/// Decodes the payload of an append session's frame, which names no destination.
///
/// # Errors
///
/// The same as [`proto::append_input`], except that malformed protobuf is 400 `bad_frame`. 422 `invalid` if the
/// batch has a writer.
pub fn append_input(payload: Bytes) -> Result<AppendInput, ApiError> {
    let decoded = proto::append_input(payload.clone()).and_then(|(batch, conditions)| {
        let fields = append_extensions(&payload, &batch)?;
        fields.refuse_writer_in("a session of the S2 API")?;
        Ok(AppendInput { destination: Destination::default(), batch, conditions, identity: fields.identity })
    });
    decoded.map_err(|mut error| {
        if let ErrorBody::Coded(code @ Code::BadProto, _) = &mut error.body {
            *code = Code::BadFrame;
        }
        error
    })
}

/// Flags of a regular frame.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Flags {
    /// The compression of the payload.
    pub compression: Compression,
    /// Advises the client to reconnect on a new connection.
    pub reconnect_advised: bool,
}

/// Encodes the header of a regular frame. `payload_len` is the size after compression.
///
/// # Panics
///
/// Panics if `payload_len` exceeds `RECEIVED_FRAME_BYTES_MAX`. The record and batch limits prevent this. Only the
/// frames of a subscription can exceed S2's `FRAME_PAYLOAD_BYTES_MAX`, by the stream's name and the cursor.
#[must_use]
pub fn frame_header(payload_len: usize, flags: Flags) -> [u8; 4] {
    let compression = match flags.compression {
        Compression::None => 0,
        Compression::Zstd => ZSTD,
        Compression::Gzip => GZIP,
    };
    let reconnect = if flags.reconnect_advised { RECONNECT_ADVISED } else { 0 };
    header(payload_len, compression | reconnect)
}

/// Encodes a complete terminal frame, which must be the last frame of the body.
///
/// # Panics
///
/// Panics if the error does not fit in a frame. Error messages are always short enough.
#[must_use]
pub fn terminal(error: &ApiError) -> Bytes {
    let json = error.body_json();
    [&header(2 + json.len(), TERMINAL)[..], &error.status().to_be_bytes(), json.as_bytes()].concat().into()
}

fn regular_payload(frame: &Bytes) -> Result<Payload, ApiError> {
    let compression = match frame[LENGTH_BYTES] & COMPRESSION {
        0 => Compression::None,
        ZSTD => Compression::Zstd,
        GZIP => Compression::Gzip,
        _ => return Err(bad_frame("unknown compression algorithm")),
    };
    Ok(Payload { compression, bytes: frame.slice(LENGTH_BYTES + 1..) })
}

fn header(payload_len: usize, flags: u8) -> [u8; 4] {
    assert!(payload_len <= RECEIVED_FRAME_BYTES_MAX, "a payload of {payload_len} bytes exceeds the frame limit");
    let length = u32::try_from(payload_len + 1).expect("at most 2.5 MiB");
    let [_, high, middle, low] = length.to_be_bytes();
    [high, middle, low, flags]
}

/// Returns the size, including the length field, of the frame at the start of `bytes`, or `None` if the length field is
/// incomplete.
fn frame_bytes(bytes: &[u8]) -> Result<Option<usize>, ApiError> {
    let Some([high, middle, low]) = bytes.first_chunk() else { return Ok(None) };
    let length = u32::from_be_bytes([0, *high, *middle, *low]) as usize;
    if length == 0 {
        return Err(bad_frame("empty frame payload"));
    }
    if length > RECEIVED_FRAME_BYTES_MAX + 1 {
        return Err(bad_frame("frame exceeds 2.5 MiB"));
    }
    Ok(Some(LENGTH_BYTES + length))
}

fn bad_frame(message: &str) -> ApiError {
    ApiError::new(Code::BadFrame, message)
}

const LENGTH_BYTES: usize = 3;
const TERMINAL: u8 = 0x80;
const COMPRESSION: u8 = 0x60;
const ZSTD: u8 = 0x20;
const GZIP: u8 = 0x40;
const RECONNECT_ADVISED: u8 = 0x10;
const _: () = assert!(RECEIVED_FRAME_BYTES_MAX + 1 < 1 << 24, "a length fits three bytes");

#[cfg(test)]
#[path = "s2s_tests.rs"]
mod tests;
