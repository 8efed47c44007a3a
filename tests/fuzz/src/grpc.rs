//! Fuzzes gRPC bodies: message framing from arbitrary chunks, message decoding, and the encoding of stored records.

use api::compression::{Compression, Compressor};
use api::grpc::append::append_request;
use api::grpc::frame::{HEAD_BYTES, MESSAGE_BYTES_MAX, MessageDecoder, OutgoingMessage, decode_single_message};
use api::grpc::{CONTROL_BYTES_MAX, config, decode, metadata, read, token, v1alpha};
use bytes::Bytes;
use model::stored::StoredRecords;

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
    check_stored(body);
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
    let only = decode_single_message(Bytes::copy_from_slice(body), encoding).ok();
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
    if let Ok(input) = append_request(message.clone()) {
        check_input(&input.batch, &input.conditions);
    }
    if let Ok(request) = decode::<v1alpha::ReconfigureBasinRequest>(message.clone()) {
        let _ = config::basin_change(request.config.as_ref(), request.mask.as_ref().map(|mask| &*mask.paths));
    }
    if let Ok(request) = decode::<v1alpha::IssueAccessTokenRequest>(message.clone()) {
        let _ = request.info.map(token::issue_access_token);
    }
    if let Ok(request) = decode::<v1alpha::ReadSessionRequest>(message) {
        let _ = read::read_session_request(&request);
    }
}

/// Checks that a read response contains exactly the stored records.
fn check_stored(run: &[u8]) {
    if run.len() > CONTROL_BYTES_MAX / 2 {
        // The server's decoder rejects messages this large. Only clients decode read responses.
        return;
    }
    let Ok(records) = StoredRecords::new(run).collect::<Result<Vec<_>, _>>() else { return };
    let Ok(response) = read::batch_response(&[Bytes::copy_from_slice(run)]) else { return };
    let framed = response.into_frame(&mut Compressor::new(Compression::None));
    let response: v1alpha::ReadSessionResponse = decode(framed[HEAD_BYTES..].to_vec().into()).expect("well formed");
    let output = response.output.and_then(|output| output.output);
    let Some(v1alpha::read_output::Output::Batch(batch)) = output else { panic!("a batch") };
    assert_eq!(batch.records.len(), records.len());
    for (sent, stored) in batch.records.iter().zip(records) {
        assert_eq!((sent.seq_num, sent.timestamp), (stored.position.seq_num, stored.position.timestamp));
        assert_eq!(sent.body, stored.body);
        assert!(stored.headers().eq(sent.headers.iter().map(|header| (&*header.name, &*header.value))));
    }
}
