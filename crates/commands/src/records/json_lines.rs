//! Records as JSON Lines, which `read --json` prints and `append --format json` parses.
//!
//! Headers and bodies are text if all of them are UTF-8. Otherwise the record has `"encoding":"base64"`, which applies
//! to the body and to the name and value of every header.

use std::borrow::Cow;

use anyhow::Context;
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use model::stored::StoredRecord;
use serde::{Deserialize, Serialize};

/// One line. Unknown fields are rejected, so that arbitrary JSON does not become an empty record.
#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
struct JsonRecord<'a> {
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

type Field<'a> = Cow<'a, [u8]>;

/// A record that was parsed from a line.
#[derive(Debug)]
pub(super) struct ParsedRecord<'a> {
    pub(super) timestamp: Option<u64>,
    pub(super) headers: Vec<(Field<'a>, Field<'a>)>,
    pub(super) body: Field<'a>,
}

/// Appends a record to `out`, without a newline.
pub(super) fn write(out: &mut Vec<u8>, record: &StoredRecord<'_>) -> serde_json::Result<()> {
    let is_text = |bytes| str::from_utf8(bytes).is_ok();
    let is_all_text = is_text(record.body) && record.headers().all(|(name, value)| is_text(name) && is_text(value));
    let encode = |bytes| if is_all_text { String::from_utf8_lossy(bytes) } else { STANDARD.encode(bytes).into() };
    let line = JsonRecord {
        seq_num: Some(record.position.seq_num),
        timestamp: Some(record.position.timestamp),
        encoding: (!is_all_text).then_some(Encoding::Base64),
        headers: record.headers().map(|(name, value)| (encode(name), encode(value))).collect(),
        body: encode(record.body),
    };
    serde_json::to_writer(out, &line)
}

/// Parses one line.
pub(super) fn parse(line: &[u8]) -> anyhow::Result<ParsedRecord<'_>> {
    // Serde would also accept an array of the fields.
    anyhow::ensure!(line.trim_ascii_start().starts_with(b"{"), "expected a JSON object, such as {{\"body\":\"text\"}}");
    let JsonRecord { timestamp, encoding, headers, body, .. } = serde_json::from_slice(line)
        .map_err(|error| anyhow::anyhow!(error.to_string().replace(" at line 1 column ", " at column ")))?;
    let headers = headers.into_iter().map(|(name, value)| Ok((decode(name, encoding)?, decode(value, encoding)?)));
    Ok(ParsedRecord { timestamp, headers: headers.collect::<anyhow::Result<_>>()?, body: decode(body, encoding)? })
}

/// Returns true if `line` has the form that [`write`] produces.
pub(super) fn is_printed_record(line: &[u8]) -> bool {
    line.starts_with(br#"{"seq_num":"#) && parse(line).is_ok()
}

fn decode(text: Cow<'_, str>, encoding: Option<Encoding>) -> anyhow::Result<Field<'_>> {
    Ok(match (encoding, text) {
        (Some(Encoding::Base64), text) => STANDARD.decode(text.as_bytes()).context("invalid Base64")?.into(),
        (None, Cow::Borrowed(text)) => text.as_bytes().into(),
        (None, Cow::Owned(text)) => text.into_bytes().into(),
    })
}

#[cfg(test)]
mod tests {
    use model::stored::StoredRecords;

    use super::*;

    #[test]
    fn one_binary_header_makes_the_whole_record_base64() {
        let stored = b"\x0a\x0f\x08\x02\x10\x09\x1a\x06\x0a\x01k\x12\x01\xff\x22\x01a";
        let mut line = Vec::new();
        write(&mut line, &StoredRecords::new(stored).next().expect("a record").expect("valid")).expect("written");
        let expected = r#"{"seq_num":2,"timestamp":9,"encoding":"base64","headers":[["aw==","/w=="]],"body":"YQ=="}"#;
        assert_eq!(String::from_utf8_lossy(&line), expected);
        let parsed = parse(&line).expect("valid");
        assert_eq!((parsed.timestamp, &*parsed.headers[0].1, &*parsed.body), (Some(9), &b"\xff"[..], &b"a"[..]));
    }

    #[test]
    fn other_json_is_not_a_record() {
        for line in [r#"{"level":"info"}"#, "[]", r#"{"body":1}"#, r#"{"encoding":"base64","body":"!"}"#, "{} {}"] {
            assert!(parse(line.as_bytes()).is_err(), "{line}");
        }
    }
}
