//! Fuzzes the JSON request bodies.

use api::compression::Compressor;
use api::json::{
    append_input, basin_config, decompress_input, legacy_append_input, parse_basin_reconfiguration, parse_create_basin,
    parse_create_stream, parse_ensure_basin, parse_ensure_stream, parse_issue_access_token, parse_resources,
    parse_stream_reconfiguration, stream_config, stream_config_header,
};
use api::{ApiError, Compression, Format};
use model::{BasinConfig, StreamConfig};

use crate::append_many::check_entries;
use crate::round_trip::check_input;

/// Decodes the input as every kind of body, and checks that decoded values survive a round trip.
///
/// An input of the form `~head~unit~tail` describes a long body in which `unit` is repeated.
pub fn json(input: &[u8]) {
    if let Some(parts) = input.strip_prefix(b"~") {
        return check_long_body(parts);
    }
    for format in [Format::Raw, Format::Base64] {
        if let Some((batch, conditions, _)) = ok_or_client_error(append_input(input, format)) {
            check_input(&batch, &conditions);
        }
        check_entries(ok_or_client_error(api::append_many::json::entries(input, format)).unwrap_or_default());
    }
    let legacy = ok_or_client_error(legacy_append_input(input));
    if let Some((batch, conditions)) = &legacy {
        check_input(batch, conditions);
    }
    if let (Some((batch, conditions)), Ok((same, other_conditions, _))) = (&legacy, append_input(input, Format::Base64))
        && conditions.match_seq_num == other_conditions.match_seq_num
    {
        assert_eq!(*batch, same, "both append formats decode to the same batch");
    }
    if let Some(request) = ok_or_client_error(parse_issue_access_token(input)) {
        let everything = model::grant::GrantIndex::new(&[model::Grant::all()]);
        assert!(request.scope.grants().iter().all(|grant| everything.holds(grant)), "{request:?}");
    }
    if let Some(stored) = ok_or_client_error(api::grant::parse_add(input)) {
        let _is_valid = stored.grant.validate();
        assert!(model::grant::GrantIndex::new([&stored.grant]).holds(&stored.grant), "{stored:?}");
    }
    let _ = ok_or_client_error(api::consumer::parse_seek(input));
    if let Some(api::subscription::Commit { cursors, .. }) = ok_or_client_error(api::subscription::Commit::parse(input))
    {
        assert!(cursors.iter().all(|cursor| api::subscription::Cursor::decode(&cursor.encode()) == Some(*cursor)));
    }
    if let Some(request) = ok_or_client_error(parse_create_basin(input)) {
        check_basin_config(&request.config);
    }
    if let Some(request) = ok_or_client_error(parse_ensure_basin(input)) {
        check_basin_config(&request.config);
    }
    if let Some(request) = ok_or_client_error(parse_create_stream(input)) {
        check_stream_config(&request.config);
    }
    if let Some(config) = ok_or_client_error(parse_ensure_stream(input)) {
        check_stream_config(&config);
    }
    if let Some(change) = ok_or_client_error(parse_basin_reconfiguration(input)) {
        let mut config = BasinConfig::default();
        change.apply(&mut config);
        check_basin_config(&config);
    }
    if let Some(change) = ok_or_client_error(parse_stream_reconfiguration(input)) {
        let mut config = StreamConfig::default();
        change.apply(&mut config);
        check_stream_config(&config);
    }
    if let Some(config) =
        std::str::from_utf8(input).ok().and_then(|text| ok_or_client_error(stream_config_header(text)))
    {
        check_stream_config(&config);
    }
    if let Ok(resources) = parse_resources(input) {
        for basin in &resources.basins {
            check_basin_config(&basin.config);
            basin.streams.iter().for_each(|stream| check_stream_config(&stream.config));
        }
    }
}

/// Checks that a body whose decompression stops early decodes to the same result as the whole body.
fn check_long_body(parts: &[u8]) {
    let mut parts = parts.splitn(3, |byte| *byte == b'~');
    let mut next = || parts.next().unwrap_or_default();
    let head = next();
    let unit = next();
    let tail = next();
    if unit.is_empty() {
        return;
    }
    let whole = [head, &unit.repeat(LONG_BYTES / unit.len()), tail].concat();
    let Some(packed) = Compressor::new(Compression::Gzip).compress(&[&whole]) else { return };
    let plain = decompress_input(Compression::Gzip, &packed, whole.len()).expect("the target compressed this body");
    assert!(whole.starts_with(&plain), "the output is a prefix of the original");
    fn kind<T>(decoded: Result<T, ApiError>) -> Result<T, Option<api::Code>> {
        decoded.map_err(|error| error.code())
    }
    for format in [Format::Raw, Format::Base64] {
        assert_eq!(kind(append_input(&plain, format)), kind(append_input(&whole, format)));
    }
    assert_eq!(kind(legacy_append_input(&plain)), kind(legacy_append_input(&whole)));
}

/// Large enough to trigger the early check during decompression.
const LONG_BYTES: usize = 300 << 10;

/// Returns the decoded value. On error, asserts that it is a well-formed client error.
fn ok_or_client_error<T>(decoded: Result<T, ApiError>) -> Option<T> {
    decoded
        .map_err(|error| {
            assert!(matches!(error.status(), 400 | 422), "invalid input is a client error: {error:?}");
            serde_json::from_str::<serde_json::Value>(&error.body_json()).expect("the error body is valid JSON");
        })
        .ok()
}

fn check_stream_config(config: &StreamConfig) {
    assert_eq!(parse_ensure_stream(stream_config(config).as_bytes()).as_ref(), Ok(config));
    let resolved = config.resolve(&StreamConfig::default());
    assert_eq!(resolved.to_config().resolve(&StreamConfig::default()), resolved);
}

fn check_basin_config(config: &BasinConfig) {
    let body = format!(r#"{{"config":{}}}"#, basin_config(config));
    assert_eq!(parse_ensure_basin(body.as_bytes()).map(|request| request.config).as_ref(), Ok(config));
}
