//! gRPC appends (package `s2.v1alpha`). The messages are encoded by hand, so that the generator's overhead is as low as
//! with the other protocols.

use bytes::{Buf, Bytes, BytesMut};
use http::HeaderMap;
use model::varint::{self, Fields, Malformed, Value};

use crate::codec::Ack;
use crate::error::{ClientError, Result};
use crate::target::Target;

/// Encodes and frames an `AppendRequest` or `AppendSessionRequest`. `records` are fields of an `AppendInput`.
pub fn append(target: &Target, records: &[u8]) -> Bytes {
    let mut input = Vec::with_capacity(records.len() + 100);
    put_field(&mut input, 1, target.stream.as_bytes());
    input.extend_from_slice(records);
    let mut request = Vec::with_capacity(input.len() + 10);
    put_field(&mut request, 1, &input);
    let mut framed = Vec::with_capacity(request.len() + PREFIX_BYTES);
    framed.push(0);
    framed.extend_from_slice(&u32::try_from(request.len()).expect("a batch is about 1 MiB").to_be_bytes());
    framed.extend_from_slice(&request);
    framed.into()
}

/// Encodes a protobuf bytes field.
pub fn put_field(out: &mut Vec<u8>, number: u8, bytes: &[u8]) {
    out.push(number << 3 | 2);
    varint::push(out, bytes.len() as u64);
    out.extend_from_slice(bytes);
}

/// Decodes the `AppendResponse` for a batch of `records` records.
pub fn ack(message: &[u8], records: u64) -> Result<Ack> {
    let invalid = |_: Malformed| ClientError::InvalidResponse("the message is not an AppendResponse");
    let (mut start, mut end) = (0, 0);
    for field in Fields::new(message) {
        let (1, Value::Bytes(output, _)) = field.map_err(invalid)? else { continue };
        for field in Fields::new(output) {
            match field.map_err(invalid)? {
                (1, Value::Varint(n)) => start = n,
                (2, Value::Varint(n)) => end = n,
                _ => {}
            }
        }
    }
    Ack::from_range(start, end, records)
}

/// Checks the status of a call. For a trailers-only response, pass the headers as `trailers`.
pub(crate) fn check_status(status: u16, trailers: &HeaderMap) -> Result<()> {
    let text = |name: &str| trailers.get(name).and_then(|value| value.to_str().ok());
    match (status, text("grpc-status")) {
        (200, Some("0")) => Ok(()),
        (200, code) => {
            let message =
                format!("grpc-status {}: {}", code.unwrap_or("is missing"), text("grpc-message").unwrap_or(""));
            Err(ClientError::status(status, message.as_bytes()))
        }
        _ => Err(ClientError::status(status, b"")),
    }
}

/// Splits a response body into gRPC messages.
#[derive(Debug, Default)]
pub(crate) struct MessageSplitter(BytesMut);

impl MessageSplitter {
    pub(crate) fn push(&mut self, chunk: &[u8]) {
        self.0.extend_from_slice(chunk);
    }

    /// Returns the next complete message, if any.
    pub(crate) fn next_message(&mut self) -> Result<Option<Bytes>> {
        let Some(prefix) = self.0.first_chunk::<PREFIX_BYTES>() else { return Ok(None) };
        let [flag, length @ ..] = *prefix;
        if flag != 0 {
            return Err(ClientError::InvalidResponse("the message is compressed, but compression was not requested"));
        }
        let length = u32::from_be_bytes(length) as usize;
        if self.0.len() < PREFIX_BYTES + length {
            return Ok(None);
        }
        self.0.advance(PREFIX_BYTES);
        Ok(Some(self.0.split_to(length).freeze()))
    }

    /// Checks that no partial message remains at the end of the response.
    pub(crate) fn finish(&self) -> Result<()> {
        if self.0.is_empty() { Ok(()) } else { Err(ClientError::Closed) }
    }
}

const PREFIX_BYTES: usize = 5;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn append_is_framed_and_its_response_is_decoded() {
        let framed = append(&Target::new("some-basin", "s"), b"\x12\x04\x12\x02ab");
        // input { stream: "s", records { body: 2 bytes } }
        assert_eq!(framed[..14], [0, 0, 0, 0, 11, 0x0a, 9, 0x0a, 1, b's', 0x12, 4, 0x12, 2]);
        // output { start_seq_num: 5, end_seq_num: 6, next_seq_num: 6 }
        let response = b"\x0a\x06\x08\x05\x10\x06\x18\x06";
        assert_eq!(ack(response, 1).expect("good"), Ack { start: 5, end: 6 });
        assert!(ack(response, 2).is_err());
        for cut in 0..response.len() {
            assert!(ack(&response[..cut], 1).is_err(), "{cut} bytes");
        }
    }

    #[test]
    fn messages_are_split_correctly_with_any_chunk_size() {
        let wire = b"\0\0\0\0\x02ab\0\0\0\0\0\0\0\0\0\x01c";
        for step in 1..=wire.len() {
            let (mut messages, mut seen) = (MessageSplitter::default(), Vec::new());
            for chunk in wire.chunks(step) {
                messages.push(chunk);
                while let Some(message) = messages.next_message().expect("good") {
                    seen.push(message);
                }
            }
            assert_eq!(seen, [&b"ab"[..], b"", b"c"], "steps of {step}");
            assert!(messages.finish().is_ok());
        }
    }
}
