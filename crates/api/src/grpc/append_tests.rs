//! Checks that in-place decoding agrees with prost.

use model::writer::AppendWriter;
use model::{Epoch, IdempotencyKey, Position};
use proptest::prelude::*;
use prost::Message as _;

use super::v1::{AppendRecord as Record, AppendRequest, Header, Writer};
use super::*;
use crate::Compression;
use crate::compression::Compressor;
use crate::grpc::frame::HEAD_BYTES;

fn one_record() -> AppendRequest {
    AppendRequest { records: vec![Record { body: "body".into(), ..Record::default() }], ..AppendRequest::default() }
}

fn decode(message: Vec<u8>) -> Result<AppendInput, ApiError> {
    append_request(&message.into())
}

fn to_message(input: AppendInput) -> AppendRequest {
    let AppendInput { destination: Destination { basin, stream, stream_id }, batch, conditions, identity } = input;
    let bytes = batch.bytes();
    let header = |(name, value): (&[u8], &[u8])| Header { name: name.to_vec().into(), value: value.to_vec().into() };
    let records = batch.records().iter().map(|record| Record {
        timestamp: record.timestamp,
        headers: record.headers(bytes).map(header).collect(),
        body: record.body(bytes).to_vec().into(),
    });
    let records = records.collect();
    let match_seq_num = conditions.match_seq_num;
    let fencing_token = conditions.fencing_token.map(|token| token.as_str().to_owned());
    let writer = identity.writer.map(|AppendWriter { tag, known_tail }| Writer {
        id: tag.id(),
        batch_num: tag.batch_num(),
        unacknowledged: tag.batch_num() - tag.first_unacknowledged(),
        known_tail,
    });
    let epoch = identity.epoch.map_or(0, Epoch::get);
    // Only the hash of a key is kept.
    let idempotency_key = String::new();
    AppendRequest { records, match_seq_num, fencing_token, basin, stream, stream_id, writer, idempotency_key, epoch }
}

fn records() -> impl Strategy<Value = Vec<Record>> {
    let bytes = || prop::collection::vec(any::<u8>(), 0..20).prop_map(Bytes::from);
    let name = prop::collection::vec(any::<u8>(), 1..20).prop_map(Bytes::from);
    let header = (name, bytes()).prop_map(|(name, value)| Header { name, value });
    let record = (prop::collection::vec(header, 0..4), bytes(), any::<Option<u64>>());
    prop::collection::vec(record.prop_map(|(headers, body, timestamp)| Record { timestamp, headers, body }), 1..20)
}

fn writers() -> impl Strategy<Value = Writer> {
    (1..u64::MAX, 63..u32::MAX, 0..64u32, any::<u64>()).prop_map(|(id, batch_num, unacknowledged, known_tail)| Writer {
        id,
        batch_num,
        unacknowledged,
        known_tail,
    })
}

proptest! {
    #[test]
    fn in_place_decoding_matches_prost(
        records in records(), match_seq_num in any::<Option<u64>>(), fencing_token in prop::option::of("[a-z]{0,36}"),
        basin in "[a-z]{0,20}", stream in "[a-z/]{0,20}", stream_id in any::<u64>(),
        writer in prop::option::of(writers()), idempotency_key in ".{0,32}", epoch in 0..=Epoch::VALUE_MAX,
    ) {
        let key = IdempotencyKey::new(idempotency_key.as_bytes()).ok();
        let request = AppendRequest {
            records, match_seq_num, fencing_token, basin, stream, stream_id, writer, idempotency_key, epoch,
        };
        let input = decode(request.encode_to_vec()).expect("valid");
        prop_assert_eq!(input.identity.key.map(|keyed| keyed.key), key);
        prop_assert_eq!(append_extensions(&request.encode_to_vec(), &input.batch).expect("valid").identity, input.identity);
        prop_assert_eq!(to_message(input), AppendRequest { idempotency_key: String::new(), ..request });
    }

    #[test]
    fn garbage_never_panics(
        records in records(), writer in writers(), at in any::<prop::sample::Index>(), bits in any::<u8>(),
    ) {
        let mut corrupted = AppendRequest { records, writer: Some(writer), ..one_record() }.encode_to_vec();
        let at = at.index(corrupted.len());
        corrupted[at] ^= bits;
        let _ = decode(corrupted);
    }
}

#[test]
fn bodies_are_not_copied() {
    let request = Bytes::from(one_record().encode_to_vec());
    assert_eq!(append_request(&request).expect("valid").batch.bytes().as_ptr(), request.as_ptr());
}

#[test]
fn invalid_requests_have_descriptive_errors() {
    let with_suffix = |suffix: &[u8]| [&one_record().encode_to_vec()[..], suffix].concat();
    let with_writer = |id, batch_num, unacknowledged| {
        let writer = Some(Writer { id, batch_num, unacknowledged, known_tail: 0 });
        AppendRequest { writer, ..one_record() }.encode_to_vec()
    };
    for (request, text) in [
        (Vec::new(), "must not be empty"),
        (with_suffix(b"\x20\x01"), "unknown field 4 in AppendRequest"),
        (with_suffix(b"\x0a\x02\x20\x01"), "unknown field 4 in AppendRecord"),
        (with_suffix(b"\x0a\x07\x12\x05\x0a\x01n\x18\x01"), "unknown field 3 in Header"),
        (with_suffix(b"\x9a\x01\x02\x28\x01"), "unknown field 5 in Writer"),
        (with_suffix(b"\x8a\x01\x01\xff"), "UTF-8"),
        (with_suffix(b"\x98\x01\x01"), "wrong type"),
        (with_suffix(b"\xa0\x01\x01"), "wrong type"),
        (with_suffix(b"\xa2\x01\x01\xff"), "UTF-8"),
        (with_suffix(b"\xaa\x01\x00"), "wrong type"),
        (with_suffix(b"\xb0\x01\x01"), "unknown field 22 in AppendRequest"),
        (AppendRequest { idempotency_key: "k".repeat(129), ..one_record() }.encode_to_vec(), "1 to 128 bytes"),
        (AppendRequest { epoch: 1 << 53, ..one_record() }.encode_to_vec(), "less than 2^53"),
        (with_writer(0, 0, 0), "must not be 0"),
        (with_writer(1, 100, 64), "unacknowledged"),
        (with_writer(1, 2, 3), "unacknowledged"),
    ] {
        let error = decode(request).expect_err(text);
        assert!(error.body_json().contains(text), "{} should contain {text}", error.body_json());
    }
}

#[test]
fn a_response_is_also_an_ack_of_the_http_api() {
    let at = |seq_num, timestamp| Position { seq_num, timestamp };
    let ack = AppendAck { start: at(0, 2), end: at(3, 4), tail: at(5, 6), is_repeat: true };
    let framed = crate::grpc::frame::OutgoingMessage::encode(&append_response(&ack, "node:1".to_owned(), None))
        .into_frame(&mut Compressor::new(Compression::None));
    assert_eq!(proto::decode_append_ack(&framed[HEAD_BYTES..]), Ok(ack));
}
