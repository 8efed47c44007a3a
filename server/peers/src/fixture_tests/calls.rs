//! The handshake and the calls. This version takes both sides of each, against a node that sends the recorded JSON.

use serde_json::{Value, json};

use super::{ADVICE, Fixture, fixtures};
use crate::call::{Call, PeerRequest};
use crate::channel::Channel;
use crate::exchange::{call, receive_json, receive_request, send_json, send_response};

#[tokio::test]
async fn calls_and_their_responses_are_as_recorded() {
    for Fixture { location, message, result, .. } in fixtures("calls.txt") {
        let request: Value = serde_json::from_str(&message).unwrap();
        let response: Value = serde_json::from_str(&result).unwrap();
        let (own, released) = tokio::io::duplex(1 << 20);
        let mut own: Channel = Box::new(own);
        let mut released: Channel = Box::new(released);
        let protocol = json!({ "min": 12, "max": 13 });
        let first = json!({ "hello": "millrace", "protocol": protocol, "version": "0.8.0", "request": request });
        send_json(&mut released, &first).await.unwrap();
        send_json(&mut released, &response).await.unwrap();

        echo(&mut own).await.unwrap_or_else(|error| panic!("{location} cannot be decoded: {error}; {ADVICE}"));

        let sent: Value = receive_json(&mut released).await.unwrap();
        let bound = |name: &str| sent["protocol"][name].as_u64().unwrap();
        assert!((bound("min")..=bound("max")).contains(&13), "version 0.8.0 would refuse {sent}; {ADVICE}");
        let expected = json!({ "hello": "millrace", "request": request });
        assert!(includes(&sent, &expected), "{location}: the request is sent as {sent}; {ADVICE}");
        let sent: Value = receive_json(&mut released).await.unwrap();
        assert!(includes(&sent, &response), "{location}: the response is sent as {sent}; {ADVICE}");
    }
}

/// Receives a call, makes the same call, and responds with its result.
async fn echo(stream: &mut Channel) -> std::io::Result<()> {
    match receive_request(stream).await? {
        PeerRequest::Handshake(request) => echo_call(stream, request).await,
        PeerRequest::GetStatus(request) => echo_call(stream, request).await,
        PeerRequest::Join(request) => echo_call(stream, request).await,
        PeerRequest::Admit(request) => echo_call(stream, request).await,
        PeerRequest::Control(request) => echo_call(stream, request).await,
        PeerRequest::Drain(request) => echo_call(stream, request).await,
        PeerRequest::TransferLeadership(request) => echo_call(stream, request).await,
        PeerRequest::QueryUsage(request) => echo_call(stream, request).await,
        PeerRequest::TransferUsage(request) => echo_call(stream, request).await,
        PeerRequest::StoreLevel(request) => echo_call(stream, request).await,
        PeerRequest::Scrub(request) => echo_call(stream, request).await,
        PeerRequest::GetHistory(request) => echo_call(stream, request).await,
        PeerRequest::GetRewindReport(request) => echo_call(stream, request).await,
        PeerRequest::GetTrimmedStreams(request) => echo_call(stream, request).await,
    }
}

async fn echo_call(stream: &mut Channel, request: impl Call<PeerRequest>) -> std::io::Result<()> {
    let result = call(stream, request.clone()).await?;
    send_response(stream, request.reply(result)).await
}

/// Returns true if `sent` equals `recorded`, except for additional fields, which a released node ignores.
fn includes(sent: &Value, recorded: &Value) -> bool {
    match (sent, recorded) {
        (Value::Object(sent), Value::Object(recorded)) => {
            recorded.iter().all(|(name, field)| sent.get(name).is_some_and(|sent| includes(sent, field)))
        }
        (Value::Array(sent), Value::Array(recorded)) => {
            sent.len() == recorded.len() && sent.iter().zip(recorded).all(|(sent, item)| includes(sent, item))
        }
        _ => sent == recorded,
    }
}
