//! The exchange of a [`Call`] and its response on a new connection to the peer port. Each is one frame of JSON.
//!
//! ```text
//! request   {"hello": "millrace", "protocol": {"min": 13, "max": 14}, "version": "0.9.0", "request": {"type": ...}}
//! response  {"Ok": reply} | {"Err": {"rejected": reason}} | {"Err": {"unavailable": reason}}
//!           | {"welcome": "refused", "why": reason}, if the two sides have no protocol version in common
//! ```

use std::io;
use std::time::Duration;

use bytes::Bytes;
use engine::peer_codec::EncodedFrame;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use tokio::io::AsyncWriteExt as _;

use super::call::{Call, CallError, CallResult, EncodedResponse, PeerRequest};
use super::channel::Channel;
use super::frame;
use super::protocol_version::{Hello, VersionMismatch, VersionRefusal};

/// Sends a call, and returns the node's response. A node of an incompatible version rejects every call.
///
/// # Errors
///
/// If no response arrives in time, or the response is invalid.
pub async fn call<C: Call<PeerRequest>>(stream: &mut Channel, request: C) -> io::Result<CallResult<C::Reply>> {
    let text = round_trip(stream, request.into()).await?;
    serde_json::from_slice(&text).or_else(|error| match serde_json::from_slice::<VersionRefusal>(&text) {
        Ok(refusal) => Ok(Err(CallError::Rejected(refusal.explain()))),
        Err(_) => Err(error.into()),
    })
}

/// Receives the first message of a connection.
///
/// # Errors
///
/// If no message arrives in time, or the message is invalid. A call that this version does not know is rejected. A
/// caller of an incompatible version is refused, and the error then satisfies [`is_version_mismatch`].
pub async fn receive_request(stream: &mut Channel) -> io::Result<PeerRequest> {
    #[derive(Deserialize)]
    struct Message {
        request: PeerRequest,
    }
    let text = receive_text(stream, REQUEST_BYTES_MAX, MESSAGE_TIMEOUT).await?;
    if let Err(mismatch) = parse_untrusted::<Hello>(&text)?.check() {
        send_json(stream, &VersionRefusal::new(&mismatch)).await?;
        return Err(io::Error::other(mismatch));
    }
    match parse_untrusted::<Message>(&text) {
        Ok(message) => Ok(message.request),
        Err(error) => {
            let reason = format!("the node runs {}, which does not support this request: {error}", Hello::own());
            send_response(stream, CallError::Rejected(reason).into()).await?;
            Err(error)
        }
    }
}

/// Returns true if `error` reports that this node has refused a caller of another version.
#[must_use]
pub fn is_version_mismatch(error: &io::Error) -> bool {
    error.get_ref().is_some_and(|inner| inner.is::<VersionMismatch>())
}

/// Sends the response to a call.
///
/// # Errors
///
/// If the connection is closed.
pub async fn send_response(stream: &mut Channel, response: EncodedResponse) -> io::Result<()> {
    send_text(stream, response.into_bytes()).await
}

/// Sends a small message, for the calls that continue after their reply.
///
/// # Errors
///
/// If the connection is closed.
pub async fn send_json(stream: &mut Channel, message: &impl Serialize) -> io::Result<()> {
    send_text(stream, serde_json::to_vec(message)?).await
}

/// Receives a message of [`send_json`].
///
/// # Errors
///
/// If no message arrives in time, or the message is invalid.
pub async fn receive_json<T: DeserializeOwned>(stream: &mut Channel) -> io::Result<T> {
    parse_untrusted(&receive_text(stream, REQUEST_BYTES_MAX, MESSAGE_TIMEOUT).await?)
}

/// Parses a message that anyone can send. The error quotes the input and is logged, so it is escaped and shortened.
fn parse_untrusted<T: DeserializeOwned>(text: &[u8]) -> io::Result<T> {
    serde_json::from_slice(text).map_err(|error| {
        let problem: String = error.to_string().escape_debug().take(ERROR_CHARS_MAX).collect();
        io::Error::new(io::ErrorKind::InvalidData, problem)
    })
}

async fn round_trip(stream: &mut Channel, request: PeerRequest) -> io::Result<Bytes> {
    #[derive(Serialize)]
    struct Message {
        #[serde(flatten)]
        hello: Hello,
        request: PeerRequest,
    }
    let needs_controller = matches!(request, PeerRequest::Admit(_) | PeerRequest::Control(_));
    send_json(stream, &Message { hello: Hello::own(), request }).await?;
    receive_text(stream, RESPONSE_BYTES_MAX, if needs_controller { CONTROL_TIMEOUT } else { MESSAGE_TIMEOUT }).await
}

async fn send_text(stream: &mut Channel, text: Vec<u8>) -> io::Result<()> {
    frame::write(stream, &EncodedFrame { head: text, payload: Vec::new() }).await?;
    stream.flush().await
}

async fn receive_text(from: &mut Channel, bytes_max: usize, timeout: Duration) -> io::Result<Bytes> {
    let received = tokio::time::timeout(timeout, frame::read(from, bytes_max)).await;
    let text = received.map_err(|_| io::Error::from(io::ErrorKind::TimedOut))??;
    Ok(text.ok_or(io::ErrorKind::UnexpectedEof)?)
}

const ERROR_CHARS_MAX: usize = 300;
/// Time to wait for a message. A working node responds immediately.
const MESSAGE_TIMEOUT: Duration = Duration::from_secs(5);
/// The same for a response that needs the controller, and perhaps a connection to a new node before that.
const CONTROL_TIMEOUT: Duration = Duration::from_secs(30);
/// Maximum size of a request, in bytes. The largest one lists 512 nodes to remove, in 10 KiB.
const REQUEST_BYTES_MAX: usize = 64 << 10;
/// Maximum size of a response. A status with the map of 4,096 groups and 512 nodes takes about 3 MiB.
const RESPONSE_BYTES_MAX: usize = 16 << 20;

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;
    use crate::call::Drain;

    /// Returns this node's end of a connection and the other end, which has sent `message`.
    async fn connection_with(message: Value) -> (Channel, Channel) {
        let (own, other) = tokio::io::duplex(4096);
        let mut other: Channel = Box::new(other);
        send_json(&mut other, &message).await.unwrap();
        (Box::new(own), other)
    }

    fn from_later_version(request: Value) -> Value {
        let protocol = json!({ "min": 12, "max": 99 });
        json!({ "hello": "millrace", "protocol": protocol, "version": "9.0.0", "later": 1, "request": request })
    }

    #[tokio::test]
    async fn an_earlier_version_gets_a_refusal_that_names_it() {
        let hello = json!({ "hello": "millrace", "protocol": { "min": 12, "max": 12 }, "version": "0.7.0" });
        for (request, named) in
            [(json!({ "hello": "who" }), "an unknown version"), (hello, "Millrace 0.7.0 with peer protocol 12")]
        {
            let (mut own, mut old) = connection_with(request).await;
            assert!(is_version_mismatch(&receive_request(&mut own).await.unwrap_err()));
            let response: Value = receive_json(&mut old).await.unwrap();
            assert_eq!(response["welcome"], "refused");
            let beginning = format!("incompatible versions: the caller runs {named}");
            assert!(response["why"].as_str().unwrap().starts_with(&beginning), "{response}");
        }
    }

    #[tokio::test]
    async fn the_refusal_of_another_version_is_passed_on() {
        let why = "incompatible versions: the node that it called runs Millrace 0.7.0";
        let (mut own, _old) = connection_with(json!({ "welcome": "refused", "why": why })).await;
        let error = call(&mut own, Drain { is_drained: true }).await.unwrap().unwrap_err();
        assert!(matches!(&error, CallError::Rejected(reason) if reason == why), "{error}");
    }

    #[tokio::test]
    async fn an_unknown_call_is_rejected_with_its_name() {
        let (mut own, mut later) = connection_with(from_later_version(json!({ "type": "split-group" }))).await;
        assert!(receive_request(&mut own).await.is_err());
        let response: Value = receive_json(&mut later).await.unwrap();
        let reason = response["Err"]["rejected"].as_str().unwrap();
        assert!(reason.contains("does not support this request") && reason.contains("split-group"), "{reason}");
    }

    #[tokio::test]
    async fn unknown_fields_of_calls_and_replies_are_ignored() {
        let (mut own, _later) = connection_with(from_later_version(json!({ "type": "query-usage", "later": 1 }))).await;
        assert!(matches!(receive_request(&mut own).await, Ok(PeerRequest::QueryUsage(_))));
        let (mut own, _later) = connection_with(json!({ "Ok": { "later": 1 } })).await;
        call(&mut own, Drain { is_drained: true }).await.unwrap().unwrap();
    }

    #[tokio::test]
    async fn garbage_is_neither_a_request_nor_a_response() {
        let (mut own, _other) = connection_with(json!("GET / HTTP/1.1")).await;
        assert!(receive_request(&mut own).await.is_err());
        let (mut own, _other) = connection_with(json!("HTTP/1.1 200 OK")).await;
        assert!(call(&mut own, Drain { is_drained: true }).await.is_err());
    }
}
