//! Tests of the schemas against the decoder of `kafka-protocol`, and of the response encoders against its encoder.

use bytes::{BufMut as _, Bytes};
use kafka_protocol::messages::fetch_response::{AbortedTransaction, FetchableTopicResponse, PartitionData};
use kafka_protocol::messages::{ApiKey, ApiVersionsRequest, FetchResponse, MetadataRequest};
use kafka_protocol::protocol::StrBytes;

use super::messages::request_schema;
use super::schema::{Field, Kind};
use super::*;

const ELEMENTS_MAX: usize = 10_000;

/// Generates requests from a schema. Numbers consist of bytes above 0x7f, so that the decoder fails if it reads a
/// length where the schema has a number.
struct Generator {
    out: Vec<u8>,
    version: i16,
    is_flexible: bool,
    state: u32,
}

impl Generator {
    fn request(api: ApiKey, version: i16, seed: u32) -> Vec<u8> {
        let is_flexible = api.request_header_version(version) >= 2;
        let mut generator = Self { out: header(api, version), version, is_flexible, state: seed };
        generator.put_struct(request_schema(api, version).unwrap());
        generator.out
    }

    fn below(&mut self, bound: u8) -> u8 {
        self.state = self.state.wrapping_mul(1_664_525).wrapping_add(1_013_904_223);
        self.state.to_be_bytes()[0] % bound
    }

    fn put_length(&mut self, width: usize) -> usize {
        let len = self.below(4);
        self.out.put_bytes(0, if self.is_flexible { 0 } else { width - 1 });
        self.out.push(len + u8::from(self.is_flexible));
        len.into()
    }

    fn put(&mut self, kind: Kind) {
        match kind {
            Kind::Fixed(len) => self.out.put_bytes(0xfe, len),
            Kind::Text | Kind::Blob => {
                let len = self.put_length(if matches!(kind, Kind::Text) { 2 } else { 4 });
                self.out.put_bytes(b'x', len);
            }
            Kind::Array(element) => (0..self.put_length(4)).for_each(|_| self.put(*element)),
            Kind::Struct(fields) => self.put_struct(fields),
            Kind::Structs(fields) => (0..self.put_length(4)).for_each(|_| self.put_struct(fields)),
            Kind::OptionalStruct(_) if self.below(2) == 0 => self.out.push(0xff),
            Kind::OptionalStruct(fields) => {
                self.out.push(1);
                self.put_struct(fields);
            }
        }
    }

    fn put_struct(&mut self, fields: &[Field]) {
        let present = fields.iter().filter(|field| field.is_in(self.version));
        let (tagged, plain): (Vec<&Field>, Vec<&Field>) = present.partition(|field| field.tag.is_some());
        plain.into_iter().for_each(|field| self.put(field.kind));
        if !self.is_flexible {
            return;
        }
        // Every small tag that the schema does not know gets a value that no known field could have.
        let is_unknown = |tag: &u8| fields.iter().all(|field| field.tag != Some((*tag).into()));
        let unknown: Vec<u8> = (0..4).filter(is_unknown).filter(|_| self.below(8) == 0).collect();
        self.out.push(u8::try_from(tagged.len() + unknown.len()).unwrap());
        for field in tagged {
            self.out.extend([u8::try_from(field.tag.unwrap()).unwrap(), 0]);
            let start = self.out.len();
            self.put(field.kind);
            self.out[start - 1] = u8::try_from(self.out.len() - start).unwrap();
        }
        unknown.into_iter().for_each(|tag| self.out.extend([tag, 3, 0x70, 0xfe, 0xfe]));
    }
}

fn header(api: ApiKey, version: i16) -> Vec<u8> {
    let mut out = [(api as i16).to_be_bytes(), version.to_be_bytes()].concat();
    out.extend(b"\0\0\0\x07\0\x02id");
    out.put_bytes(0, usize::from(api.request_header_version(version) >= 2));
    out
}

fn check(frame: &[u8]) -> Result<CheckedRequest, DecodeError> {
    CheckedRequest::new(&Bytes::copy_from_slice(frame), ELEMENTS_MAX)
}

fn check_body(api: ApiKey, version: i16, body: &[u8]) -> Result<CheckedRequest, DecodeError> {
    check(&[&header(api, version), body].concat())
}

fn all_versions() -> impl Iterator<Item = (ApiKey, i16)> {
    let pairs = ApiKey::iter().flat_map(|api| (0..32).map(move |version| (api, version)));
    pairs.filter(|(api, version)| request_schema(*api, *version).is_some())
}

#[test]
fn decoder_reads_exactly_the_bytes_of_the_schema_in_every_version() {
    assert!(all_versions().count() > 150);
    for (api, version) in all_versions() {
        for seed in 0..64 {
            let request = check(&Generator::request(api, version, seed * 7919)).unwrap();
            assert_eq!(request.header(), RequestHeader { api, version, correlation_id: 7 });
            assert_eq!(request.client_id(), b"id");
            assert_eq!(request.compare_with_decoder(), Some(0), "{api:?} {version}, seed {seed}");
        }
    }
}

#[test]
fn truncated_requests_are_rejected_and_corrupt_ones_never_mislead_the_decoder() {
    for (api, version) in all_versions() {
        let frame = Generator::request(api, version, 0x8000_0000);
        for at in 4..frame.len() {
            assert!(check(&frame[..at]).is_err(), "{api:?} {version} cut at {at}");
            for byte in [0, 1, 2, 0x7f, 0x80, 0xff] {
                let mut corrupt = frame.clone();
                corrupt[at] = byte;
                let unread = check(&corrupt).ok().and_then(CheckedRequest::compare_with_decoder);
                assert_eq!(unread.unwrap_or(0), 0, "{api:?} {version} with {byte} at {at}");
            }
        }
    }
}

#[test]
fn hostile_lengths_are_rejected_before_decoding() {
    let long_name = [&b"\x02\x81\x80\x02"[..], &[b'x'; 1 << 15]].concat();
    for (version, body, expected) in [
        (12, &b"\xff\xff\xff\xff\x0f"[..], DecodeError::TooManyElements),
        (12, b"\xff\xff\xff\xff\x1f", DecodeError::InvalidLength),
        (12, b"\x81\x80\x80\x80\x80\x00", DecodeError::InvalidLength),
        (12, b"\x7f", DecodeError::Truncated),
        (12, b"\x01\x00\x00\xff\xff\xff\xff\x0f", DecodeError::Truncated),
        (9, &long_name, DecodeError::InvalidLength),
        (1, b"\x7f\xff\xff\xff", DecodeError::TooManyElements),
        (1, b"\xff\xff\xff\xfe", DecodeError::InvalidLength),
        (14, b"", DecodeError::Unsupported(ApiKey::Metadata, 14)),
    ] {
        assert_eq!(check_body(ApiKey::Metadata, version, body).err(), Some(expected));
    }
}

#[test]
fn small_elements_count_against_the_limit() {
    let empty_names = |count: usize| {
        let body = [&u32::try_from(count).unwrap().to_be_bytes()[..], &vec![0; 2 * count]].concat();
        check_body(ApiKey::Metadata, 1, &body).map(|request| request.elements_count())
    };
    assert_eq!(empty_names(ELEMENTS_MAX), Ok(ELEMENTS_MAX));
    assert_eq!(empty_names(ELEMENTS_MAX + 1), Err(DecodeError::TooManyElements));
}

#[test]
fn known_tagged_field_must_have_its_declared_length() {
    let fetch = |tags: &[u8]| check_body(ApiKey::Fetch, 12, &[&[0; 25][..], b"\x01\x01\x01", tags].concat()).map(drop);
    assert_eq!(fetch(b"\x01\x00\x02\x02x"), Ok(()));
    assert_eq!(fetch(b"\x01\x00\x03\x02xy"), Err(DecodeError::InvalidLength));
}

#[test]
fn bytes_after_the_last_field_are_ignored() {
    let request = check_body(ApiKey::Metadata, 1, b"\xff\xff\xff\xff\0\0\0").unwrap();
    assert_eq!(request.decode::<MetadataRequest>().unwrap().topics, None);
}

#[test]
fn unknown_api_versions_version_gets_a_version_0_response() {
    let (header, response) = api_versions_fallback(RequestHeader::parse(b"\0\x12\0\x09\0\0\0\x07").unwrap(), &(0..=4));
    assert_eq!(
        encode_response(header, &response).unwrap(),
        b"\0\0\0\x10\0\0\0\x07\0\x23\0\0\0\x01\0\x12\0\0\0\x04"[..]
    );
}

#[test]
fn api_versions_finalizes_the_features_and_advertises_produce_from_version_0() {
    let respond = |name: &'static str| {
        let request = ApiVersionsRequest::default()
            .with_client_software_name(StrBytes::from_static_str(name))
            .with_client_software_version(StrBytes::from_static_str("2.0.2"));
        api_versions(&request, 3, [(ApiKey::Produce, 3..=13)])
    };
    let response = respond("my-client");
    let features = response.finalized_features.iter().map(|it| (it.name.as_str(), it.max_version_level));
    assert_eq!(features.collect::<Vec<_>>(), [("group.version", 1), ("transaction.version", 2)]);
    let header = RequestHeader { api: ApiKey::ApiVersions, version: 0, correlation_id: 7 };
    let expected = b"\0\0\0\x10\0\0\0\x07\0\0\0\0\0\x01\0\0\0\0\0\x0d";
    assert_eq!(encode_response(header, &response).unwrap(), expected[..]);
    assert_eq!(["", "-x", "x.", "a b"].map(|name| respond(name).error_code), [42; 4]);
}

#[test]
fn chunked_fetch_response_equals_the_copied_encoding_and_shares_large_slices() {
    let small = Bytes::from(vec![1; 127]);
    let large = Bytes::from(vec![2; 20_000]);
    let records = vec![vec![small.clone()], vec![], vec![large.clone(), large.clone(), small], vec![large.clone()]];
    let partition = |slices: &Vec<Bytes>| {
        let aborted = Some(vec![AbortedTransaction::default(); slices.len()]);
        PartitionData::default().with_aborted_transactions(aborted).with_records(Some(slices.concat().into()))
    };
    let topic = |part: &[_]| FetchableTopicResponse::default().with_partitions(part.iter().map(partition).collect());
    let response =
        FetchResponse::default().with_responses(vec![topic(&records[..3]), topic(&[]), topic(&records[3..])]);
    for version in 4..=18 {
        let header = RequestHeader { api: ApiKey::Fetch, version, correlation_id: 7 };
        let chunks = encode_fetch_response(header, response.clone(), records.clone()).unwrap();
        assert_eq!(chunks.concat(), encode_response(header, &response).unwrap(), "version {version}");
        assert_eq!(chunks.iter().filter(|chunk| chunk.as_ptr() == large.as_ptr()).count(), 3);
    }
}

#[test]
fn error_codes_are_found_at_every_level() {
    let topic = FetchableTopicResponse::default().with_partitions(vec![PartitionData::default().with_error_code(6)]);
    let mut codes = Vec::new();
    let response = FetchResponse::default().with_error_code(70).with_responses(vec![topic]);
    response.visit_error_codes(&mut |code| codes.push(code));
    assert_eq!(codes, [70, 6]);
}
