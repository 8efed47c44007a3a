//! Tests of the wire formats of subscriptions.

use model::consumer::{EventOrigin, MemberId, StreamPosition};
use model::{GroupId, StreamId};
use prost::Message as _;

use super::*;
use crate::grpc::v1::subscribe_response::Event;
use crate::status::Code;

/// The second record of a stream: body `hi`, at time 9.
const RUN: Bytes = Bytes::from_static(&[0x0a, 8, 0x08, 1, 0x10, 9, 0x22, 2, b'h', b'i']);
const TAIL: Position = Position { seq_num: 2, timestamp: 9 };
const POSITION: StreamPosition = StreamPosition { stream: StreamId(1 << 40), seq_num: 2, generation: 6, since_s: 7 };
const ORIGIN: EventOrigin =
    EventOrigin { member: MemberId(8), session: 9, offset: 10, start_seq_num: 1, attempt: 2, is_probe: true };
const DELIVERY: Delivery = Delivery {
    attempt: 2,
    failures_count: 1,
    retry_cause: Some(model::consumer::RetryCause::MemberLost),
    may_return: true,
    weight: 300,
    report_after: 4,
    is_at_position: true,
    is_urgent: false,
    generation: u32::MAX,
};
const CURSOR: Cursor = Cursor { group: GroupId(3), position: POSITION, term: 5, origin: ORIGIN, mac: [0xfb; 16] };

fn batch(runs: &[Bytes]) -> EventContent<'_> {
    EventContent::Batch { runs, end_seq_num: 2, omitted_commands: 1, tail: TAIL }
}

fn event(content: EventContent<'_>) -> StreamEvent<'_> {
    StreamEvent { stream: "a\"b", stream_id: u64::MAX, delivery: Some((CURSOR, DELIVERY)), content }
}

fn decoded(content: EventContent<'_>) -> Event {
    let (mut bytes, runs) = event(content).encode();
    runs.iter().for_each(|run| bytes.extend_from_slice(run));
    let response = v1::SubscribeResponse::decode(&bytes[..]).expect("valid");
    assert_eq!((response.stream.as_str(), response.stream_id), ("a\"b", u64::MAX));
    assert_eq!(Cursor::decode(&response.cursor), Some(CURSOR));
    let delivery = v1::Delivery {
        attempt: 2,
        failures: 1,
        weight: 300,
        report_after: 4,
        at_position: true,
        commit_now: false,
        generation: u32::MAX,
        retry_cause: "member_lost".to_owned(),
        may_return: true,
    };
    assert_eq!(response.delivery, Some(delivery));
    response.event.expect("an event")
}

#[test]
fn generated_code_decodes_every_event() {
    let Event::Batch(batch) = decoded(batch(&[RUN, RUN])) else { panic!("a batch") };
    assert_eq!((batch.records.len(), &batch.records[1].body[..], batch.tail), (2, &b"hi"[..], Some(TAIL.into())));
    let trimmed = v1::Trimmed { start_seq_num: 0, end_seq_num: 300 };
    assert_eq!(decoded(EventContent::Trimmed(0..300)), Event::Trimmed(trimmed));
    let error = v1::StreamError { code: "storage".to_owned(), message: "why".to_owned() };
    assert_eq!(decoded(EventContent::Error(&ApiError::new(Code::Storage, "why"))), Event::Error(error));
    let heartbeat = |ids| v1::SubscribeResponse::decode(&heartbeat_message(ids)[..]).expect("valid").event;
    assert_eq!(heartbeat(None), Some(Event::Heartbeat(v1::Heartbeat::default())));
    let first = v1::Heartbeat { member_id: "ab".to_owned(), session_id: 7 };
    assert_eq!(heartbeat(Some(&SessionIds { member: "ab".to_owned(), session: 7 })), Some(Event::Heartbeat(first)));
}

#[test]
fn cursor_of_a_server_sent_event_can_be_committed() {
    let bytes = event(batch(&[RUN])).encode_sse(Format::Raw).expect("valid");
    let text = String::from_utf8(bytes).expect("text");
    let data = text.strip_prefix("event: batch\ndata: ").expect("a batch");
    let data: serde_json::Value = serde_json::from_str(data).expect("JSON");
    assert_eq!(data["stream_id"], u64::MAX.to_string());
    assert_eq!(data["records"][0]["body"], "hi");
    let body = serde_json::json!({ "cursors": [data["cursor"]] }).to_string();
    assert_eq!(Commit::parse(body.as_bytes()).map(|commit| commit.cursors), Ok(vec![CURSOR]));
    let delivery = serde_json::json!({
        "attempt": 2, "failures": 1, "weight": 300, "report_after": 4, "generation": u32::MAX, "at_position": true,
        "retry_cause": "member_lost", "may_return": true,
    });
    assert_eq!(data["delivery"], delivery);
}

#[test]
fn malformed_commits_are_rejected() {
    let code = |body: &str| Commit::parse(body.as_bytes()).err().and_then(|error| error.code());
    assert_eq!(code(r#"{"cursors":[]}"#), None);
    assert_eq!(code(r#"{"cursors":["!"]}"#), Some(Code::Invalid));
    assert_eq!(code(r#"{"cursors":["AAAA"]}"#), Some(Code::Invalid));
    assert_eq!(code(r#"{"cursor":[]}"#), Some(Code::BadJson));
    assert_eq!(code(r#"{"leave":true}"#), Some(Code::Invalid));
    let cursor = URL_SAFE_NO_PAD.encode(CURSOR.encode());
    let with_cursors = |count| code(&serde_json::json!({ "cursors": vec![&cursor; count] }).to_string());
    assert_eq!([COMMIT_CURSORS_MAX, COMMIT_CURSORS_MAX + 1].map(with_cursors), [None, Some(Code::Invalid)]);
    let with_delay = |delay_ms: u64| {
        code(
            &serde_json::json!({ "member_id": "a", "failures": [{ "cursor": cursor, "delay_ms": delay_ms }] })
                .to_string(),
        )
    };
    assert_eq!([3_600_000, 3_600_001, 1 << 32].map(with_delay), [None, Some(Code::Invalid), Some(Code::Invalid)]);
}

#[test]
fn query_needs_one_source_and_options_that_fit_it() {
    assert_eq!(SubscribeQuery::parse("prefix=").map(|query| query.source), Ok(Source::Prefix(String::new())));
    for bad in [
        "",
        "prefix=a&consumer=b",
        "prefix=a/*",
        "prefix=&member_name=a",
        "consumer=b&parts=2",
        "consumer=b&concurrency=1001",
        "prefix=&concurrency=2",
        "prefix=&batch_records_max=1",
        "consumer=b&member_name=%0A",
        "consumer=b&commit_timeout_secs=86401",
    ] {
        assert!(SubscribeQuery::parse(bad).is_err(), "{bad}");
    }
}
