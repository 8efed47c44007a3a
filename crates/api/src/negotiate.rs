//! HTTP content negotiation: selects the request kind, response format and compression from header values.
//!
//! Only the first media type of a list is considered. A value that cannot be parsed is treated as absent.

use crate::compression::{COMPRESSED_BYTES_MIN, Compression};
use crate::json_writer::Format;
use crate::status::{ApiError, Code};

/// The encoding of a unary request or response body.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum BodyEncoding {
    /// `application/json`
    Json,
    /// `application/protobuf`
    Proto,
}

/// The protocol of a read request.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ReadKind {
    /// A streaming session of s2s frames.
    S2s,
    /// Server-sent events.
    Sse,
    /// A single response.
    Unary(BodyEncoding),
}

/// The protocol of an append request.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum AppendKind {
    /// A streaming session of s2s frames.
    S2s,
    /// A single batch.
    Unary {
        /// Encoding of the request.
        input: BodyEncoding,
        /// Encoding of the response.
        output: BodyEncoding,
    },
}

impl BodyEncoding {
    /// Returns the `content-type` of a response in this encoding.
    #[must_use]
    pub const fn content_type(self) -> &'static str {
        match self {
            Self::Json => "application/json",
            Self::Proto => "application/protobuf",
        }
    }
}

/// Parses the `s2-format` header.
///
/// # Errors
///
/// 400 `bad_header` if the format is unknown.
pub fn format(header: Option<&str>) -> Result<Format, ApiError> {
    match header.map(str::trim) {
        None | Some("raw" | "json") => Ok(Format::Raw),
        Some("base64" | "json-binsafe") => Ok(Format::Base64),
        Some(_) => Err(ApiError::new(Code::BadHeader, "Invalid header `s2-format`: expected `raw` or `base64`")),
    }
}

/// Selects the protocol of a read from `content-type` and `accept`.
#[must_use]
pub fn read_kind(content_type: Option<&str>, accept: Option<&str>) -> ReadKind {
    if media_type(content_type) == MediaType::S2s {
        return ReadKind::S2s;
    }
    match media_type(accept) {
        MediaType::EventStream => ReadKind::Sse,
        MediaType::Proto => ReadKind::Unary(BodyEncoding::Proto),
        MediaType::Json | MediaType::S2s | MediaType::Other => ReadKind::Unary(BodyEncoding::Json),
    }
}

/// Selects the protocol of an append from `content-type` and `accept`.
///
/// # Errors
///
/// 400 `bad_json` if the content type is missing or unsupported.
pub fn append_kind(content_type: Option<&str>, accept: Option<&str>) -> Result<AppendKind, ApiError> {
    let input = match media_type(content_type) {
        MediaType::S2s => return Ok(AppendKind::S2s),
        MediaType::Proto => BodyEncoding::Proto,
        MediaType::Json => BodyEncoding::Json,
        MediaType::EventStream | MediaType::Other => return Err(json_expected()),
    };
    let output = match media_type(accept) {
        MediaType::Proto => BodyEncoding::Proto,
        MediaType::Json | MediaType::S2s | MediaType::EventStream | MediaType::Other => BodyEncoding::Json,
    };
    Ok(AppendKind::Unary { input, output })
}

/// Returns the required body of a control-plane POST or PATCH after checking its content type.
///
/// # Errors
///
/// 400 `bad_json` if the content type is not JSON.
pub fn required_json<'a>(content_type: Option<&str>, body: &'a [u8]) -> Result<&'a [u8], ApiError> {
    match media_type(content_type) {
        MediaType::Json => Ok(body),
        MediaType::Proto | MediaType::S2s | MediaType::EventStream | MediaType::Other => Err(json_expected()),
    }
}

/// Returns the optional body of a control-plane PUT. A body without a content type is JSON too.
///
/// That is safe only for a PUT. A web page can send a POST without a content type to any origin, with no preflight.
///
/// # Errors
///
/// 400 `bad_json` if a content type other than JSON is given.
pub fn optional_json<'a>(content_type: Option<&str>, body: &'a [u8]) -> Result<&'a [u8], ApiError> {
    match content_type {
        None => Ok(body),
        Some(_) => required_json(content_type, body),
    }
}

/// Selects the compression of a session's frames from `accept-encoding`. Prefers zstd to gzip regardless of weight, but
/// skips codings with `q=0`.
#[must_use]
pub fn session_compression(accept_encoding: Option<&str>) -> Compression {
    let accepts = |name: &str| codings(accept_encoding).any(|(coding, q)| coding.eq_ignore_ascii_case(name) && q > 0);
    if accepts("zstd") {
        Compression::Zstd
    } else if accepts("gzip") {
        Compression::Gzip
    } else {
        Compression::None
    }
}

/// Selects the compression of a unary response of `body_len` bytes from `accept-encoding`. The highest weight wins, and
/// zstd wins a tie.
#[must_use]
pub fn unary_compression(accept_encoding: Option<&str>, body_len: usize) -> Compression {
    if body_len <= COMPRESSED_BYTES_MIN {
        return Compression::None;
    }
    let weight = |name: &str| {
        codings(accept_encoding)
            .filter(|(coding, _)| coding.eq_ignore_ascii_case(name))
            .map(|(_, q)| q)
            .max()
            .unwrap_or(0)
    };
    let zstd = weight("zstd");
    let gzip = weight("gzip");
    if zstd == 0 && gzip == 0 {
        Compression::None
    } else if zstd >= gzip {
        Compression::Zstd
    } else {
        Compression::Gzip
    }
}

/// Parses the `content-encoding` of a unary request.
///
/// # Errors
///
/// 400 `bad_header` if the coding is unsupported.
pub fn content_encoding(header: Option<&str>) -> Result<Compression, ApiError> {
    let coding = header.unwrap_or_default().trim();
    for (name, compression) in [
        ("", Compression::None),
        ("identity", Compression::None),
        ("zstd", Compression::Zstd),
        ("gzip", Compression::Gzip),
    ] {
        if coding.eq_ignore_ascii_case(name) {
            return Ok(compression);
        }
    }
    Err(ApiError::new(Code::BadHeader, "Invalid header `content-encoding`: expected `gzip` or `zstd`"))
}

/// The media types that the API distinguishes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum MediaType {
    S2s,
    EventStream,
    Json,
    Proto,
    Other,
}

fn media_type(header: Option<&str>) -> MediaType {
    let first = header.unwrap_or_default().split([',', ';']).next().unwrap_or_default().trim();
    let is = |name: &str| first.eq_ignore_ascii_case(name);
    if is("s2s/proto") {
        MediaType::S2s
    } else if is("text/event-stream") {
        MediaType::EventStream
    } else if is("application/protobuf") || is("application/x-protobuf") {
        MediaType::Proto
    } else if is("application/json") || is_json_suffixed(first) {
        MediaType::Json
    } else {
        MediaType::Other
    }
}

/// Returns true for `application/*+json`.
fn is_json_suffixed(media_type: &str) -> bool {
    let lower = media_type.to_ascii_lowercase();
    lower.strip_prefix("application/").and_then(|subtype| subtype.strip_suffix("+json")).is_some_and(|s| !s.is_empty())
}

fn json_expected() -> ApiError {
    ApiError::new(Code::BadJson, "Expected request with `Content-Type: application/json`")
}

/// Parses `accept-encoding` into pairs of coding and weight in thousandths. An invalid weight counts as 1.
fn codings(header: Option<&str>) -> impl Iterator<Item = (&str, u32)> {
    header.unwrap_or_default().split(',').map(|item| {
        let mut parts = item.split(';').map(str::trim);
        let coding = parts.next().unwrap_or_default();
        let q = parts.find_map(|p| p.strip_prefix("q=").or_else(|| p.strip_prefix("Q="))).map_or(1000, thousandths);
        (coding, q)
    })
}

/// Parses a weight into thousandths, for example `0.25` into 250. RFC 9110 allows at most three decimals. An invalid
/// weight counts as 1.
fn thousandths(q: &str) -> u32 {
    let (whole, fraction) = q.split_once('.').unwrap_or((q, ""));
    let is_number = |s: &str| s.bytes().all(|b| b.is_ascii_digit());
    match whole {
        "0" if fraction.len() <= 3 && is_number(fraction) => format!("{fraction:0<3}").parse().unwrap_or(1000),
        _ => 1000,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn read_protocol_is_negotiated_like_s2() {
        let rows: [(Option<&str>, Option<&str>, ReadKind); 11] = [
            (None, None, ReadKind::Unary(BodyEncoding::Json)),
            (Some("S2S/proto"), Some("text/event-stream"), ReadKind::S2s),
            (Some("s2s/proto; v=1"), Some("application/protobuf"), ReadKind::S2s),
            (None, Some("text/event-stream"), ReadKind::Sse),
            (None, Some("application/json, text/event-stream"), ReadKind::Unary(BodyEncoding::Json)),
            (None, Some("text/event-stream;q=0.5, application/json"), ReadKind::Sse),
            (None, Some("application/vnd.x+json"), ReadKind::Unary(BodyEncoding::Json)),
            (None, Some("*/*"), ReadKind::Unary(BodyEncoding::Json)),
            (None, Some("application/x-protobuf"), ReadKind::Unary(BodyEncoding::Proto)),
            (Some("application/json"), Some("application/protobuf"), ReadKind::Unary(BodyEncoding::Proto)),
            (None, Some("éé"), ReadKind::Unary(BodyEncoding::Json)),
        ];
        for (content_type, accept, kind) in rows {
            assert_eq!(read_kind(content_type, accept), kind, "{content_type:?} {accept:?}");
        }
    }

    #[test]
    fn append_protocol_is_negotiated_like_s2() {
        let unary = |input, output| Ok(AppendKind::Unary { input, output });
        let rows = [
            (Some("s2s/proto"), Some("s2s/proto"), Ok(AppendKind::S2s)),
            (Some("application/x-protobuf"), None, unary(BodyEncoding::Proto, BodyEncoding::Json)),
            (
                Some("application/json; charset=utf-8"),
                Some("application/protobuf"),
                unary(BodyEncoding::Json, BodyEncoding::Proto),
            ),
            (Some("application/a+JSON"), Some("text/event-stream"), unary(BodyEncoding::Json, BodyEncoding::Json)),
            (Some("application/+json"), None, Err(400)),
            (Some("text/plain"), None, Err(400)),
            (None, None, Err(400)),
        ];
        for (content_type, accept, kind) in rows {
            assert_eq!(append_kind(content_type, accept).map_err(|e| e.status()), kind, "{content_type:?} {accept:?}");
        }
    }

    #[test]
    fn a_put_without_content_type_has_no_body() {
        assert_eq!(optional_json(None, b"{}"), Ok(&b"{}"[..]));
        assert_eq!(optional_json(Some("application/json"), b"{}"), Ok(&b"{}"[..]));
        assert_eq!(optional_json(Some("text/plain"), b"{}"), Err(json_expected()));
        assert_eq!(required_json(None, b"{}"), Err(json_expected()));
    }

    #[test]
    fn formats_have_aliases() {
        for (header, expected) in [
            (None, Ok(Format::Raw)),
            (Some(" raw "), Ok(Format::Raw)),
            (Some("json"), Ok(Format::Raw)),
            (Some("base64"), Ok(Format::Base64)),
            (Some("json-binsafe"), Ok(Format::Base64)),
            (Some("RAW"), Err(Some(Code::BadHeader))),
        ] {
            assert_eq!(format(header).map_err(|e| e.code()), expected, "{header:?}");
        }
    }

    #[test]
    fn sessions_prefer_zstd_and_skip_codings_with_zero_weight() {
        for (header, expected) in [
            (None, Compression::None),
            (Some("gzip, zstd;q=0.1"), Compression::Zstd),
            (Some("zstd;q=0, gzip"), Compression::Gzip),
            (Some("zstd; q=0.000, GZIP;q=0.0"), Compression::None),
            (Some("br, deflate, *"), Compression::None),
            (Some("zstd;q=é"), Compression::Zstd),
        ] {
            assert_eq!(session_compression(header), expected, "{header:?}");
        }
    }

    #[test]
    fn large_unary_responses_use_the_coding_with_the_highest_weight() {
        for (header, len, expected) in [
            (Some("gzip, zstd"), 1024, Compression::None),
            (Some("gzip, zstd"), 1025, Compression::Zstd),
            (Some("gzip, zstd;q=0.9"), 1025, Compression::Gzip),
            (Some("gzip;q=0"), 1025, Compression::None),
            (None, 1025, Compression::None),
        ] {
            assert_eq!(unary_compression(header, len), expected, "{header:?}");
        }
    }

    #[test]
    fn unknown_content_encodings_are_rejected() {
        assert_eq!(content_encoding(Some("GZIP")), Ok(Compression::Gzip));
        assert_eq!(content_encoding(None), Ok(Compression::None));
        assert!(content_encoding(Some("br")).is_err());
    }
}
