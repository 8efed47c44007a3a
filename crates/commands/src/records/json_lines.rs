//! Records as JSON Lines, which `read --json` and `subscribe --json` print and `append --format json` parses.
//!
//! Headers and bodies are text if all of them are UTF-8. Otherwise the record has `"encoding":"base64"`, which applies
//! to the body and to the name and value of every header.

use std::borrow::Cow;

use anyhow::Context;
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use client::{AppendRecord, Bytes, Header, SequencedRecord};
use serde::{Deserialize, Serialize};

/// One line. Unknown fields are rejected, so that arbitrary JSON does not become an empty record.
#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
struct JsonRecord<'a> {
    /// Only `subscribe` prints it. Ignored on input.
    #[serde(skip_serializing_if = "Option::is_none")]
    stream: Option<Cow<'a, str>>,
    /// Ignored on input.
    seq_num: Option<u64>,
    timestamp: Option<u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    encoding: Option<Encoding>,
    headers: Vec<(Cow<'a, str>, Cow<'a, str>)>,
    #[serde(borrow)]
    body: Cow<'a, str>,
}

#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
enum Encoding {
    Base64,
}

/// Appends a record to `out`, without a newline.
pub(super) fn write<'a>(
    out: &mut Vec<u8>,
    stream: Option<&'a str>,
    record: &'a SequencedRecord,
) -> serde_json::Result<()> {
    let is_text = |bytes: &Bytes| str::from_utf8(bytes).is_ok();
    let is_all_text = is_text(&record.body) && record.headers.iter().all(|it| is_text(&it.name) && is_text(&it.value));
    let encode = |bytes: &'a Bytes| -> Cow<'a, str> {
        if is_all_text { String::from_utf8_lossy(bytes) } else { STANDARD.encode(bytes).into() }
    };
    let line = JsonRecord {
        stream: stream.map(Cow::Borrowed),
        seq_num: Some(record.seq_num),
        timestamp: Some(record.timestamp),
        encoding: (!is_all_text).then_some(Encoding::Base64),
        headers: record.headers.iter().map(|header| (encode(&header.name), encode(&header.value))).collect(),
        body: encode(&record.body),
    };
    serde_json::to_writer(out, &line)
}

/// Parses one line.
pub(super) fn parse(line: &[u8]) -> anyhow::Result<AppendRecord> {
    // Serde would also accept an array of the fields.
    anyhow::ensure!(line.trim_ascii_start().starts_with(b"{"), "expected a JSON object, such as {{\"body\":\"text\"}}");
    let JsonRecord { timestamp, encoding, headers, body, .. } = serde_json::from_slice(line)
        .map_err(|error| anyhow::anyhow!(error.to_string().replace(" at line 1 column ", " at column ")))?;
    let header = |(name, value)| Ok(Header { name: decode(name, encoding)?, value: decode(value, encoding)? });
    let headers = headers.into_iter().map(header).collect::<anyhow::Result<_>>()?;
    let mut record = AppendRecord::new(decode(body, encoding)?);
    record.timestamp = timestamp;
    record.headers = headers;
    Ok(record)
}

/// Returns true if `line` has the form that `read --json` prints.
pub(super) fn is_printed_record(line: &[u8]) -> bool {
    line.starts_with(br#"{"seq_num":"#) && parse(line).is_ok()
}

fn decode(text: Cow<'_, str>, encoding: Option<Encoding>) -> anyhow::Result<Bytes> {
    Ok(match encoding {
        Some(Encoding::Base64) => STANDARD.decode(text.as_bytes()).context("invalid Base64")?.into(),
        None => text.into_owned().into(),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_binary_header_makes_the_whole_record_base64() {
        let mut record = SequencedRecord::new(2, "a");
        record.timestamp = 9;
        record.headers = vec![Header { name: Bytes::from_static(b"k"), value: Bytes::from_static(b"\xff") }];
        let mut line = Vec::new();
        write(&mut line, None, &record).expect("written");
        let expected = r#"{"seq_num":2,"timestamp":9,"encoding":"base64","headers":[["aw==","/w=="]],"body":"YQ=="}"#;
        assert_eq!(String::from_utf8_lossy(&line), expected);
        let parsed = parse(&line).expect("valid");
        assert_eq!((parsed.timestamp, parsed.headers, parsed.body), (Some(9), record.headers, record.body));
    }

    #[test]
    fn other_json_is_not_a_record() {
        for line in [r#"{"level":"info"}"#, "[]", r#"{"body":1}"#, r#"{"encoding":"base64","body":"!"}"#, "{} {}"] {
            assert!(parse(line.as_bytes()).is_err(), "{line}");
        }
    }
}
