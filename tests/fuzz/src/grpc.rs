//! Fuzzes gRPC bodies: message framing from arbitrary chunks, and the decoding of requests.

use api::compression::{Compression, Compressor, Decompressor};
use api::grpc::append::append_request;
use api::grpc::control::BINDINGS;
use api::grpc::frame::{MESSAGE_BYTES_MAX, MessageDecoder, OutgoingMessage, single_payload};
use api::grpc::{check_fields, decode, metadata, peek_basin, read, v1};
use bytes::Bytes;

use crate::append_many::check_entries;
use crate::input::FuzzInput;
use crate::round_trip::check_input;

/// Runs the target. The input gives the compression and the chunk sizes, followed by the body.
pub fn grpc(input: &[u8]) {
    let mut input = FuzzInput::new(input);
    let mode = input.u8();
    let encoding = match mode & 3 {
        1 => Compression::Zstd,
        2 => Compression::Gzip,
        _ => Compression::None,
    };
    let chunk_sizes: Vec<usize> = (0..mode >> 2 & 7).map(|_| usize::from(input.u8())).collect();
    let body = input.rest();
    check_body(body, encoding, &chunk_sizes);
    check_message(Bytes::copy_from_slice(body));
    if let Ok(text) = std::str::from_utf8(body) {
        let _ =
            (metadata::timeout(Some(text)), metadata::encoding(Some(text)), metadata::response_encoding(Some(text)));
    }
}

/// The decoded messages of a body, and whether it ended without an error.
type DecodedMessages = (Vec<Bytes>, bool);

fn check_body(body: &[u8], encoding: Compression, chunk_sizes: &[usize]) {
    let whole = decode_all([Bytes::copy_from_slice(body)], encoding);
    let mut rest = FuzzInput::new(body);
    let mut chunks: Vec<Bytes> = chunk_sizes.iter().map(|len| Bytes::copy_from_slice(rest.take(*len))).collect();
    chunks.push(Bytes::copy_from_slice(rest.rest()));
    assert_eq!(decode_all(chunks, encoding), whole, "chunk boundaries do not affect decoding");
    let payload = single_payload(Bytes::copy_from_slice(body), encoding).ok();
    let only = payload.and_then(|payload| Decompressor::default().decompress_payload(payload, MESSAGE_BYTES_MAX).ok());
    assert_eq!(only.as_ref(), whole.0.first().filter(|_| whole.1 && whole.0.len() == 1));
    let mut encoded = Vec::new();
    for message in &whole.0 {
        assert!(message.len() <= MESSAGE_BYTES_MAX, "decoded messages are bounded");
        let mut outgoing = OutgoingMessage::with_capacity(message.len());
        outgoing.buffer_mut().extend_from_slice(message);
        encoded.extend(outgoing.into_frame(&mut Compressor::new(encoding)));
        check_message(message.clone());
    }
    assert_eq!(decode_all([encoded.into()], encoding), (whole.0, true), "messages round-trip");
}

fn decode_all(chunks: impl IntoIterator<Item = Bytes>, encoding: Compression) -> DecodedMessages {
    let mut decoder = MessageDecoder::new(encoding);
    let mut messages = Vec::new();
    for chunk in chunks {
        decoder.push(chunk);
        loop {
            match decoder.next_message() {
                Ok(Some(message)) => messages.push(message),
                Ok(None) => break,
                Err(error) => {
                    assert_eq!(error.status(), 400);
                    return (messages, false);
                }
            }
        }
    }
    (messages, decoder.finish().is_ok())
}

fn check_message(message: Bytes) {
    if let Ok(input) = append_request(&message) {
        check_input(&input.batch, &input.conditions);
        // The two decoders may differ on malformed input, such as an overlong varint, but not on unknown fields.
        let unknown = check_fields("AppendRequest", &message).err().filter(|error| error.status() == 422);
        assert_eq!(unknown, None, "an accepted append has no unknown field");
    }
    check_entries(api::append_many::proto::entries(&message).unwrap_or_default());
    for binding in BINDINGS {
        let _ = binding.request(&message);
    }
    let _ = (peek_basin(&message), decode::<v1::SubscribeRequest>(message.clone()));
    let _ = (decode::<v1::CommitRequest>(message.clone()), decode::<v1::AcquireLeaseRequest>(message.clone()));
    if let Ok(request) = decode::<v1::ReadRequest>(message) {
        let _ = read::read_query(&request, false);
    }
}
