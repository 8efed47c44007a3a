//! The legacy append endpoint, `POST /v1/{basin}/{stream}`, from S2's first public announcement.
//!
//! S2 published only one example of this call. The accompanying text also mentions headers and preconditions, so their
//! syntax here is extrapolated from that example.

use std::fmt::Write as _;

use model::Batch;
use serde_json::{Value, json};

use super::append::{AppendSyntax, decode_input};
use crate::json_writer::Format;
use crate::schema::{self, base64, list_of, nullable, object, with_optional, without_unknown_fields};
use crate::status::ApiError;
use crate::{AppendAck, AppendConditions};

/// Decodes a legacy append request.
///
/// The body is an `AppendInput` in base64 format with two extensions: a header may be `{"name": …, "value": …}`, and
/// the precondition may be `latest_seq_num`, the last assigned sequence number.
///
/// # Errors
///
/// 400 `bad_json` if the body is malformed. 422 `invalid` if it exceeds a limit, contains invalid base64, or has both
/// `latest_seq_num` and `match_seq_num`.
pub fn legacy_append_input(body: &[u8]) -> Result<(Batch, AppendConditions), ApiError> {
    let (batch, conditions, fields) = decode_input(body, Format::Base64, AppendSyntax::Legacy)?;
    fields.refuse_in("a legacy append")?;
    Ok((batch, conditions))
}

/// Returns the request schema: `AppendInput` with the two legacy extensions.
pub(super) fn input_schema() -> Value {
    let mut input = super::append::input_schema();
    let latest = schema::u64(
        "The expected sequence number of the stream's last record. A mismatch fails with 412. Cannot be \
         combined with `match_seq_num`.",
    );
    let record = &mut input["properties"]["records"]["items"]["properties"];
    record["body"] = base64("The record body. Default: empty.");
    let header = &mut record["headers"]["items"];
    let mut pair = header.take();
    pair["items"] = base64("A header name or value.");
    let named = with_optional(
        object("A header.", []),
        [("name", base64("The header name. Default: empty.")), ("value", base64("The header value. Default: empty."))],
    );
    *header = json!({ "anyOf": [pair, without_unknown_fields(named)] });
    with_optional(input, [("latest_seq_num", nullable(latest))])
}

/// Returns the response schema.
pub(super) fn ack_schema() -> Value {
    object(
        "The acknowledgement of a durable append.",
        [
            ("seq_nums", list_of("The sequence number of each record, in order.", schema::u64("A sequence number."))),
            ("latest_seq_num", schema::u64("The sequence number of the last record.")),
        ],
    )
}

/// Encodes the response, which lists the sequence number of each record and repeats the last one.
#[must_use]
pub fn legacy_append_ack(ack: &AppendAck) -> String {
    let mut out = String::from("{\"seq_nums\":[");
    for seq_num in ack.start.seq_num..ack.end.seq_num {
        let _ = write!(out, "{}{seq_num}", if seq_num > ack.start.seq_num { "," } else { "" });
    }
    let _ = write!(out, "],\"latest_seq_num\":{}}}", ack.end.seq_num - 1);
    out
}

#[cfg(test)]
mod tests {
    use model::Position;

    use super::*;

    fn decode(body: &str) -> Result<(usize, Option<u64>), u16> {
        let decoded = legacy_append_input(body.as_bytes());
        decoded
            .map(|(batch, conditions)| (batch.records().len(), conditions.match_seq_num))
            .map_err(|error| error.status())
    }

    #[test]
    fn published_example_and_its_variants_are_decoded() {
        for (body, expected) in [
            (r#"{"records":[{"body":"aGVsbG8gd29ybGQ="}]}"#, Ok((1, None))),
            (r#"{"records":[{"body":""},{"headers":[{"name":"aw==","value":"dg=="}]}]}"#, Ok((2, None))),
            (r#"{"records":[{"headers":[["aw==","dg=="],{"name":"aw=="}]}],"latest_seq_num":41}"#, Ok((1, Some(42)))),
            (r#"{"records":[{"body":""}],"match_seq_num":0,"latest_seq_num":null}"#, Ok((1, Some(0)))),
            (r#"{"records":[{"body":""}],"match_seq_num":1,"latest_seq_num":0}"#, Err(422)),
            (r#"{"records":[{"body":""}],"latest_seq_num":-1}"#, Err(400)),
            (r#"{"records":[{"body":""}],"latest_seq_num":18446744073709551615}"#, Err(400)),
            (r#"{"records":[{"body":"no base64"}]}"#, Err(422)),
            (r#"{"records":[{"headers":[{"name":7}]}]}"#, Err(400)),
            (r#"{"records":[]}"#, Err(422)),
            (r#"{"records":7}"#, Err(400)),
            ("[]", Err(400)),
            ("hello", Err(400)),
            ("", Err(400)),
        ] {
            assert_eq!(decode(body), expected, "{body}");
        }
        assert_eq!(decode(&"[".repeat(100_000)), Err(400), "deep nesting is rejected without recursion");
    }

    #[test]
    fn response_lists_the_sequence_number_of_each_record() {
        let at = |seq_num| Position { seq_num, timestamp: 7 };
        let ack = |start, end| legacy_append_ack(&AppendAck { start: at(start), end: at(end), ..AppendAck::default() });
        assert_eq!(ack(42, 43), r#"{"seq_nums":[42],"latest_seq_num":42}"#);
        assert_eq!(ack(0, 3), r#"{"seq_nums":[0,1,2],"latest_seq_num":2}"#);
    }
}
