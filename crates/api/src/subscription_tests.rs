//! Tests of the wire formats of subscriptions.

use prost::Message as _;

use super::*;
use crate::grpc::v1::subscribe_response::Event;
use crate::status::Code;

/// The second record of a stream: body `hi`, at time 9.
const RUN: Bytes = Bytes::from_static(&[0x0a, 8, 0x08, 1, 0x10, 9, 0x22, 2, b'h', b'i']);
const TAIL: Position = Position { seq_num: 2, timestamp: 9 };
const POSITION: StreamPosition = StreamPosition { stream: StreamId(1 << 40), seq_num: 2, generation: 6, since_s: 7 };
const CURSOR: Cursor = Cursor { group: GroupId(3), position: POSITION, term: 5, mac: [0xfb; 16] };

fn batch(runs: &[Bytes]) -> EventContent<'_> {
    EventContent::Batch { runs, end_seq_num: 2, omitted_commands: 1, tail: TAIL }
}

fn event(content: EventContent<'_>) -> StreamEvent<'_> {
    StreamEvent { stream: "a\"b", stream_id: u64::MAX, cursor: Some(CURSOR), content }
}

fn decoded(content: EventContent<'_>) -> Event {
    let (mut bytes, runs) = event(content).encode();
    runs.iter().for_each(|run| bytes.extend_from_slice(run));
    let response = v1::SubscribeResponse::decode(&bytes[..]).expect("valid");
    assert_eq!((response.stream.as_str(), response.stream_id), ("a\"b", u64::MAX));
    assert_eq!(Cursor::decode(&response.cursor), Some(CURSOR));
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
    for member_id in ["", "ab"] {
        let heartbeat = v1::SubscribeResponse::decode(&heartbeat_message(member_id)[..]).expect("valid");
        assert_eq!(heartbeat.event, Some(Event::Heartbeat(v1::Heartbeat { member_id: member_id.to_owned() })));
    }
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
    assert_eq!(parse_commit(body.as_bytes()).map(|commit| commit.cursors), Ok(vec![CURSOR]));
}

#[test]
fn malformed_commits_are_rejected() {
    let code = |body: &str| parse_commit(body.as_bytes()).err().and_then(|error| error.code());
    assert_eq!(code(r#"{"cursors":[]}"#), None);
    assert_eq!(code(r#"{"cursors":["!"]}"#), Some(Code::Invalid));
    assert_eq!(code(r#"{"cursors":["AAAA"]}"#), Some(Code::Invalid));
    assert_eq!(code(r#"{"cursor":[]}"#), Some(Code::BadJson));
    assert!(decode_cursors(std::iter::repeat_n(CURSOR.encode(), COMMIT_CURSORS_MAX)).is_ok());
    assert!(decode_cursors(std::iter::repeat_n(CURSOR.encode(), COMMIT_CURSORS_MAX + 1)).is_err());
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
        "consumer=b&member_name=%0A",
        "consumer=b&commit_timeout_secs=86401",
    ] {
        assert!(SubscribeQuery::parse(bad).is_err(), "{bad}");
    }
}
