//! JSON responses of the data plane. A batch is encoded directly from the stored bytes, one record at a time.

use model::stored::{StoredRecord, StoredRecords};
use model::varint::Malformed;
use model::{Failure, Position};
use serde_json::{Value, json};

use crate::AppendAck;
use crate::json_writer::{Format, JsonWriter};
use crate::schema::{self, list_of, object, text, with_optional};

/// Encodes an `AppendAck`.
#[must_use]
pub fn append_ack(ack: &AppendAck) -> String {
    let mut json = JsonWriter::new();
    json.raw(r#"{"start":"#).position(ack.start);
    json.raw(r#","end":"#).position(ack.end);
    json.raw(r#","tail":"#).position(ack.tail);
    json.raw(if ack.is_repeat { r#","is_repeat":true}"# } else { "}" });
    json.into_string()
}

/// Encodes a `TailResponse`.
#[must_use]
pub fn tail_response(tail: Position) -> String {
    let mut json = JsonWriter::new();
    json.raw(r#"{"tail":"#).position(tail).raw("}");
    json.into_string()
}

/// Encodes a `ReadBatch` from consecutive runs of stored records.
///
/// # Errors
///
/// `Failure::Corrupt` if a run cannot be decoded.
pub fn read_batch(runs: &[&[u8]], tail: Option<Position>, format: Format) -> Result<Vec<u8>, Failure> {
    let mut json = JsonWriter::with_capacity(read_batch_bytes(runs));
    put_read_batch(&mut json, runs, tail, format)?;
    Ok(json.into_bytes())
}

/// Estimates the encoded size in bytes. Base64 adds a third, and keys add about 40 bytes per record.
pub(crate) fn read_batch_bytes(runs: &[&[u8]]) -> usize {
    let stored: usize = runs.iter().map(|r| r.len()).sum();
    stored + stored / 2 + 256
}

/// Writes a `ReadBatch`.
pub(crate) fn put_read_batch(
    json: &mut JsonWriter,
    runs: &[&[u8]],
    tail: Option<Position>,
    format: Format,
) -> Result<(), Failure> {
    put_read_batch_fields(json.raw("{"), runs, tail, format)?;
    json.raw("}");
    Ok(())
}

/// Writes the fields of a `ReadBatch`, without the braces around them.
pub(crate) fn put_read_batch_fields(
    json: &mut JsonWriter,
    runs: &[&[u8]],
    tail: Option<Position>,
    format: Format,
) -> Result<(), Failure> {
    json.raw(r#""records":["#);
    let mut separator = "";
    for record in runs.iter().flat_map(|run| StoredRecords::new(run)) {
        json.raw(separator);
        put_record(json, &record.map_err(corrupt_records)?, format);
        separator = ",";
    }
    json.raw("]");
    if let Some(tail) = tail {
        json.raw(r#","tail":"#).position(tail);
    }
    Ok(())
}

fn put_record(json: &mut JsonWriter, record: &StoredRecord<'_>, format: Format) {
    json.raw(r#"{"seq_num":"#).number(record.position.seq_num);
    json.raw(r#","timestamp":"#).number(record.position.timestamp);
    let mut prefix = r#","headers":[["#;
    for (name, value) in record.headers() {
        json.raw(prefix).bytes(name, format).raw(",").bytes(value, format);
        prefix = "],[";
    }
    if prefix == "],[" {
        json.raw("]]");
    }
    if !record.body.is_empty() {
        json.raw(r#","body":"#).bytes(record.body, format);
    }
    json.raw("}");
}

/// Returns the response schemas.
pub(super) fn response_schemas() -> [(&'static str, Value); 5] {
    let position = object(
        "A position in a stream.",
        [
            ("seq_num", schema::u64("A sequence number. The first record of a stream has sequence number 0.")),
            ("timestamp", schema::u64("Milliseconds since the Unix epoch.")),
        ],
    );
    let at = |description: &str| json!({ "$ref": "#/components/schemas/StreamPosition", "description": description });
    let ack = object(
        "The acknowledgement of a durable append.",
        [
            ("start", at("The first record of the batch.")),
            ("end", at("The sequence number after the last record of the batch, and that record's timestamp.")),
            (
                "tail",
                at("The next sequence number of the stream, and the timestamp of its last record. Never less \
                     than `end`."),
            ),
        ],
    );
    let is_repeat = json!({
        "type": "boolean",
        "description": "True if an earlier append with the same idempotency key has stored the batch, and this one has \
                        stored nothing. Omitted otherwise. Not part of the S2 API.",
    });
    let ack = with_optional(ack, [("is_repeat", is_repeat)]);
    let tail = (
        "tail",
        at("The next sequence number of the stream, and the timestamp of its last record. Both are 0 for an empty \
         stream."),
    );
    let pair = json!({ "type": "array", "minItems": 2, "maxItems": 2, "items": { "type": "string" } });
    let record = with_optional(
        object(
            "A record. Header names, header values and the body are text, or base64 if `s2-format` is `base64`.",
            [
                ("seq_num", schema::u64("The record's sequence number.")),
                ("timestamp", schema::u64("Milliseconds since the Unix epoch.")),
            ],
        ),
        [
            (
                "headers",
                list_of(
                    "Name-value pairs. Omitted if there are none. A command record has one header, with an \
                     empty name.",
                    pair,
                ),
            ),
            ("body", text("The record body. Omitted if empty.")),
        ],
    );
    let batch = with_optional(
        object(
            "A batch of records in sequence order.",
            [("records", list_of("The records. Empty if none arrived in time.", schema::reference("SequencedRecord")))],
        ),
        [("tail", at("The tail of the stream. Present when the records are recent."))],
    );
    [
        ("StreamPosition", position),
        ("AppendAck", ack),
        ("TailResponse", object("The tail of a stream.", [tail])),
        ("SequencedRecord", record),
        ("ReadBatch", batch),
    ]
}

/// Converts a decoding error in stored records to a corruption error.
fn corrupt_records(_: Malformed) -> Failure {
    Failure::Corrupt("stored records are corrupt and cannot be decoded".into())
}

#[cfg(test)]
mod tests {
    use model::limits::BATCH_RECORDS_MAX;
    use model::stored;
    use proptest::prelude::*;

    use super::*;

    fn run_of(input: &str) -> Vec<u8> {
        let (batch, ..) = crate::json::append_input(input.as_bytes(), Format::Raw).expect("valid");
        let mut timestamps = [0; BATCH_RECORDS_MAX];
        timestamps[1] = 9;
        let mut run = vec![0; batch.stored_bytes_max()];
        let taken = stored::put_batch(&mut run, &batch, 0, &timestamps);
        run.truncate(taken);
        run
    }

    fn read(runs: &[&[u8]], tail: Option<Position>, format: Format) -> String {
        String::from_utf8(read_batch(runs, tail, format).expect("valid")).expect("text")
    }

    #[test]
    fn batches_are_encoded_as_clients_expect() {
        let run = run_of(r#"{"records":[{"body":"a\"b"},{"headers":[["n","v"],["m",""]]}]}"#);
        let tail = Position { seq_num: 2, timestamp: 9 };
        assert_eq!(
            read(&[&run], None, Format::Raw),
            r#"{"records":[{"seq_num":0,"timestamp":0,"body":"a\"b"},{"seq_num":1,"timestamp":9,"headers":[["n","v"],["m",""]]}]}"#
        );
        assert_eq!(
            read(&[&run, &[]], Some(tail), Format::Base64),
            r#"{"records":[{"seq_num":0,"timestamp":0,"body":"YSJi"},{"seq_num":1,"timestamp":9,"headers":[["bg==","dg=="],["bQ==",""]]}],"tail":{"seq_num":2,"timestamp":9}}"#
        );
        assert_eq!(read(&[&run, &run], None, Format::Raw).matches("seq_num").count(), 4);
        assert_eq!(read(&[], Some(tail), Format::Raw), r#"{"records":[],"tail":{"seq_num":2,"timestamp":9}}"#);
    }

    #[test]
    fn acks_and_tails_are_encoded_as_clients_expect() {
        let at = |seq_num| Position { seq_num, timestamp: u64::MAX };
        let ack = AppendAck { start: Position::ZERO, end: at(1), tail: at(2), is_repeat: false };
        assert_eq!(
            append_ack(&ack),
            r#"{"start":{"seq_num":0,"timestamp":0},"end":{"seq_num":1,"timestamp":18446744073709551615},"tail":{"seq_num":2,"timestamp":18446744073709551615}}"#
        );
        assert_eq!(tail_response(Position::ZERO), r#"{"tail":{"seq_num":0,"timestamp":0}}"#);
    }

    proptest! {
        #[test]
        fn corrupt_runs_are_reported(mut run in prop::collection::vec(any::<u8>(), 1..100)) {
            run[0] = 0xff;
            prop_assert!(read_batch(&[&run], None, Format::Raw).is_err());
            run[0] = 0x0a;
            let _ = read_batch(&[&run], None, Format::Raw);
        }
    }
}
