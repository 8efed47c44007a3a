//! Classifies server responses: the operation was applied, was definitely not applied, or has an unknown outcome.

use commands::http::{ConditionFailed, ErrorResponse};
use history::{Ack, BodyHash, ObservedRecord, Outcome, Rejection};
use serde::Deserialize;

/// The description of a response that violates the protocol.
pub(super) type ProtocolViolation = String;

/// Parses the response to an append.
pub(super) fn parse_append(status: u16, body: &[u8]) -> Result<Outcome, ProtocolViolation> {
    match status {
        200 => {
            let ack = api::proto::decode_append_ack(body).map_err(|_| protocol_violation("an ack", status, body))?;
            let start = ack.start.seq_num;
            let end = ack.end.seq_num;
            Ok(Outcome::Appended(Ack { start, end, tail: Some(ack.tail.seq_num) }))
        }
        412 => match ErrorResponse::new(status, body).failed_condition() {
            Some(ConditionFailed::SeqNumMismatch(actual)) => {
                Ok(Outcome::Rejected(Rejection::SeqNumMismatch { actual }))
            }
            Some(ConditionFailed::FencingTokenMismatch(actual)) => {
                Ok(Outcome::Rejected(Rejection::FencingTokenMismatch { actual }))
            }
            None => Err(protocol_violation("a failed condition", status, body)),
        },
        _ => {
            let response = ErrorResponse::new(status, body);
            Ok(match (response.outcome(), response.code()) {
                (model::Outcome::NotApplied, Some(code)) => {
                    Outcome::Rejected(Rejection::Other(code.as_str().to_owned()))
                }
                (model::Outcome::NotApplied, None) | (model::Outcome::Unknown, _) => Outcome::Unknown,
            })
        }
    }
}

/// Parses the response to a check-tail. Returns `None` for an error response.
pub(super) fn parse_tail(status: u16, body: &[u8]) -> Result<Option<u64>, ProtocolViolation> {
    match status {
        200 => tail_from_json(body).map(Some).ok_or_else(|| protocol_violation("a tail", status, body)),
        _ => Ok(None),
    }
}

/// One page of a read.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum ReadPage {
    /// Some records; more may follow.
    Records(Vec<ObservedRecord>),
    /// The read reached this tail.
    End { tail: u64 },
    /// The server returned an error.
    Failed,
}

/// Parses the response to a read.
pub(super) fn parse_page(status: u16, body: &[u8]) -> Result<ReadPage, ProtocolViolation> {
    match status {
        200 => {
            let batch = api::proto::decode_read_batch(body).map_err(|_| protocol_violation("records", status, b""))?;
            let mut records = Vec::new();
            for record in batch.records {
                let record = record.map_err(|_| protocol_violation("records", status, b""))?;
                let seq_num = record.position.seq_num;
                let timestamp = record.position.timestamp;
                records.push(ObservedRecord { seq_num, timestamp, body: BodyHash::of(record.body) });
            }
            Ok(ReadPage::Records(records))
        }
        416 => match tail_from_json(body) {
            Some(tail) => Ok(ReadPage::End { tail }),
            None => Err(protocol_violation("a tail", status, body)),
        },
        _ => Ok(ReadPage::Failed),
    }
}

#[derive(Debug, Deserialize)]
struct TailResponse {
    tail: TailPosition,
}

#[derive(Debug, Deserialize)]
struct TailPosition {
    seq_num: u64,
}

fn tail_from_json(body: &[u8]) -> Option<u64> {
    serde_json::from_slice::<TailResponse>(body).ok().map(|response| response.tail.seq_num)
}

fn protocol_violation(expected: &str, status: u16, body: &[u8]) -> ProtocolViolation {
    let excerpt = &body[..body.len().min(EXCERPT_BYTES_MAX)];
    format!("status {status}, but the body does not contain {expected}: {}", String::from_utf8_lossy(excerpt))
}

const EXCERPT_BYTES_MAX: usize = 100;

#[cfg(test)]
mod tests {
    use super::*;

    fn append_of(status: u16, body: &str) -> Outcome {
        parse_append(status, body.as_bytes()).expect("a valid response")
    }

    #[test]
    fn ack_gives_the_position_of_the_batch() {
        // start {seq_num: 3}, end {seq_num: 5}, tail {seq_num: 7}.
        let body = b"\x0a\x02\x08\x03\x12\x02\x08\x05\x1a\x02\x08\x07";
        assert_eq!(parse_append(200, body), Ok(Outcome::Appended(Ack { start: 3, end: 5, tail: Some(7) })));
        assert!(parse_append(200, b"\x0a\xff").is_err());
    }

    #[test]
    fn failed_conditions_are_definite() {
        let mismatch = Outcome::Rejected(Rejection::SeqNumMismatch { actual: 7 });
        assert_eq!(append_of(412, r#"{"seq_num_mismatch":7}"#), mismatch);
        let mismatch = Outcome::Rejected(Rejection::FencingTokenMismatch { actual: String::new() });
        assert_eq!(append_of(412, r#"{"fencing_token_mismatch":""}"#), mismatch);
        assert!(parse_append(412, b"{}").is_err());
    }

    #[test]
    fn error_code_is_definite_only_with_its_own_status() {
        let definite = |status, code: &str| {
            matches!(append_of(status, &format!(r#"{{"code":"{code}","message":""}}"#)), Outcome::Rejected(_))
        };
        for (status, code) in
            [(503, "server_draining"), (429, "rate_limited"), (404, "stream_not_found"), (422, "invalid")]
        {
            assert!(definite(status, code), "{status} {code}");
        }
        for (status, code) in [
            (500, "storage"),
            (500, "other"),
            (503, "unavailable"),
            (408, "request_timeout"),
            (504, "upstream_timeout"),
            (500, "rate_limited"),
            (400, "no_such_code"),
        ] {
            assert!(!definite(status, code), "{status} {code}");
        }
        assert_eq!(append_of(502, "<html>a proxy</html>"), Outcome::Unknown);
    }

    #[test]
    fn reads_end_at_the_tail() {
        let page_of = |status, body: &[u8]| parse_page(status, body).expect("a valid response");
        let record = b"\x0a\x07\x08\x02\x10\x09\x22\x01a";
        let seen = ObservedRecord { seq_num: 2, timestamp: 9, body: BodyHash::of(b"a") };
        assert_eq!(page_of(200, record), ReadPage::Records(vec![seen]));
        assert_eq!(page_of(416, br#"{"tail":{"seq_num":4,"timestamp":1}}"#), ReadPage::End { tail: 4 });
        assert_eq!(page_of(503, b""), ReadPage::Failed);
        assert!(parse_page(416, b"{}").is_err());
        assert_eq!(parse_tail(200, br#"{"tail":{"seq_num":4,"timestamp":1}}"#), Ok(Some(4)));
        assert_eq!(parse_tail(500, b""), Ok(None));
    }
}
