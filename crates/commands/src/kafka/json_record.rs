//! Kafka records as JSON Lines, which `topic consume --json` prints and `topic produce --format json` parses.
//!
//! The key, the value and the headers are text if all of them are UTF-8. Otherwise the record has
//! `"encoding":"base64"`, which applies to all of them.

use std::borrow::Cow;

use anyhow::{Context, anyhow, ensure};
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use records::KafkaFields;
use serde::{Deserialize, Serialize};

/// The place of a consumed record.
#[derive(Debug, Clone, Copy)]
pub(super) struct RecordPlace<'a> {
    pub(super) topic: &'a str,
    pub(super) partition: u32,
    pub(super) offset: u64,
}

/// The name and the value of a header.
pub(super) type Header = (Vec<u8>, Option<Vec<u8>>);

/// A record that is to be produced.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct NewRecord {
    pub(super) key: Option<Vec<u8>>,
    /// `None` marks a tombstone.
    pub(super) value: Option<Vec<u8>>,
    pub(super) headers: Vec<Header>,
}

/// One line. Input ignores the first four fields, and rejects unknown ones.
#[derive(Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct JsonRecord<'a> {
    topic: Option<Cow<'a, str>>,
    partition: Option<u32>,
    offset: Option<u64>,
    timestamp: Option<i64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    encoding: Option<Encoding>,
    key: Option<Cow<'a, str>>,
    /// It is required, so that an omission does not become a tombstone.
    #[serde(deserialize_with = "Option::deserialize")]
    value: Option<Cow<'a, str>>,
    #[serde(default)]
    headers: Vec<(Cow<'a, str>, Option<Cow<'a, str>>)>,
}

#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
enum Encoding {
    Base64,
}

/// Encodes a record, without a newline.
pub(super) fn encode(place: RecordPlace<'_>, record: &KafkaFields<'_>) -> serde_json::Result<String> {
    let headers = || record.headers.iter().map(|(name, value)| (&**name, *value));
    let parts = headers().flat_map(|(name, value)| [Some(name), value]).chain([record.key, record.value]);
    let is_text = parts.flatten().all(|bytes| str::from_utf8(bytes).is_ok());
    let encode = |bytes| if is_text { String::from_utf8_lossy(bytes) } else { STANDARD.encode(bytes).into() };
    serde_json::to_string(&JsonRecord {
        topic: Some(place.topic.into()),
        partition: Some(place.partition),
        offset: Some(place.offset),
        timestamp: Some(record.timestamp),
        encoding: (!is_text).then_some(Encoding::Base64),
        key: record.key.map(encode),
        value: record.value.map(encode),
        headers: headers().map(|(name, value)| (encode(name), value.map(encode))).collect(),
    })
}

/// Parses one line.
pub(super) fn parse(line: &[u8]) -> anyhow::Result<NewRecord> {
    // Serde would also accept an array of the fields.
    ensure!(line.trim_ascii_start().starts_with(b"{"), "expected a JSON object, such as {{\"value\":\"text\"}}");
    let JsonRecord { encoding, key, value, headers, .. } = serde_json::from_slice(line)
        .map_err(|error| anyhow!(error.to_string().replace(" at line 1 column ", " at column ")))?;
    let decode = |text: Cow<'_, str>| match encoding {
        Some(Encoding::Base64) => STANDARD.decode(text.as_bytes()).context("invalid Base64"),
        None => Ok(text.into_owned().into_bytes()),
    };
    let headers = headers.into_iter().map(|(name, value)| Ok((decode(name)?, value.map(decode).transpose()?)));
    let headers = headers.collect::<anyhow::Result<_>>()?;
    Ok(NewRecord { key: key.map(decode).transpose()?, value: value.map(decode).transpose()?, headers })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn binary_keys_and_nulls_survive_a_round_trip() {
        let headers = vec![(Cow::Borrowed(&b"h"[..]), None)];
        let record = KafkaFields { timestamp: 9, key: Some(b"\xff"), value: None, headers };
        let line = encode(RecordPlace { topic: "t", partition: 1, offset: 2 }, &record).expect("encoded");
        let expected = NewRecord { key: Some(vec![0xff]), value: None, headers: vec![(b"h".to_vec(), None)] };
        assert_eq!(parse(line.as_bytes()).expect("valid"), expected);
    }

    #[test]
    fn other_json_is_not_a_tombstone() {
        for line in ["{}", r#"{"key":"k"}"#, r#"{"value":"v","level":"info"}"#, "[]", r#"{"value":1}"#] {
            assert!(parse(line.as_bytes()).is_err(), "{line}");
        }
    }
}
