//! OpenAPI descriptions of subscriptions and commits.

use api::Code::{
    BadPath, BasinDeletionPending, ConsumerNotFound, Invalid, MemberNotFound, Other, SessionExpired, Unavailable,
};
use api::resume::ResumeQuery;
use api::schema::reference;
use api::subscription::SubscribeQuery;
use serde_json::json;

use super::parts::{OperationSpec, SUBSCRIPTIONS};
use super::records::{encryption_key, format, opaque, streaming_headers};

pub(super) fn subscribe() -> OperationSpec {
    let description = "Delivers the records of all streams under a prefix, including streams that are created later. \
         Each stream arrives in order. With `prefix`, the session starts now, and ends with `subscription_lost` if it \
         would skip records. With `consumer`, it is a member, which gets a share of the streams from their \
         committed positions. The content type `s2s/proto`, on a request without a body, selects frames \
         instead of server-sent events.";
    let events = "Server-sent events. `batch` has `stream`, `stream_id`, `records`, `end_seq_num`, `tail`, and \
         `omitted_commands` unless that is 0. `trimmed` has `stream`, `stream_id`, `start_seq_num` and `end_seq_num`. \
         For a consumer, both have a `cursor` and a `delivery`, with `attempt`, `weight`, `report_after`, \
         `generation`, `failures` unless that is 0, and the flags `at_position` and `commit_now` if they are set. \
         `stream_error` has `stream`, `stream_id`, `code` and `message`. `ping` is sent at the start, with the \
         `member_id` and `session_id` for a consumer, and after 2 seconds without another event. `error` ends the \
         session.";
    let frames = "Frames, each with a `millrace.v1.SubscribeResponse`. The last frame has the status and error.";
    let session = json!({
        "description": "The subscription has started.",
        "content": {
            "text/event-stream": { "schema": { "type": "string", "description": events } },
            "s2s/proto": opaque(frames),
        },
        "headers": streaming_headers(),
    });
    OperationSpec::new(SUBSCRIPTIONS, "subscribe", "Follow all streams under a prefix", description)
        .in_basin()
        .query(SubscribeQuery::parameters())
        .query(vec![ResumeQuery::keepalive_parameter()])
        .header(format())
        .header(encryption_key())
        .raw_response(200, session)
        .errors(&[Invalid, ConsumerNotFound, MemberNotFound, BasinDeletionPending, SessionExpired, Unavailable, Other])
}

pub(super) fn commit() -> OperationSpec {
    let description = "Stores a consumer's progress. A cursor commits its own event and all earlier events of the same \
         stream, and never moves a position backwards, so the request can be repeated. If a cursor was not issued for \
         this consumer, nothing is committed. A member must send this request every second, even without cursors. \
         Its session sends only about two seconds of work more than it has reported or committed.";
    OperationSpec::new(SUBSCRIPTIONS, "commit", "Commit cursors", description)
        .in_basin()
        .json("CommitRequest")
        .response(200, "The positions are durable.", reference("CommitResponse"))
        .errors(&[
            BadPath,
            Invalid,
            ConsumerNotFound,
            MemberNotFound,
            BasinDeletionPending,
            SessionExpired,
            Unavailable,
        ])
}
