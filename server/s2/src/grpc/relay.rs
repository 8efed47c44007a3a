//! tonic's generated services for the control plane.
//!
//! A generated service must be `Send`, and worker state is not. Each service therefore holds only a channel, through
//! which it relays a request message to the task that serves the call on its own worker.

use std::convert::Infallible;

use api::grpc::frame::{HEAD_BYTES, head};
use api::{ApiError, Code};
use bytes::{Buf as _, BufMut as _, Bytes};
use http_body_util::{BodyExt as _, Full};
use tokio::sync::{mpsc, oneshot};
use tonic::Status;
use tonic::codec::{Codec, DecodeBuf, Decoder, EncodeBuf, Encoder};
use tonic::codegen::BoxFuture;

pub(super) use self::generated::SERVICES;

/// Passes a request message through the method at `uri` of a generated service, which `handler` implements. Returns the
/// response message.
///
/// # Errors
/// The error of `handler`.
pub(super) async fn call<F: Future<Output = Result<Bytes, ApiError>>>(
    service: &str,
    uri: &http::Uri,
    message: &[u8],
    handler: impl FnOnce(Bytes) -> F,
) -> Result<Bytes, ApiError> {
    let failed = || ApiError::new(Code::Other, format!("the service {service} did not respond"));
    let mut request = HttpRequest::new(Full::new([&head(message.len())[..], message].concat().into()));
    *request.uri_mut() = uri.clone();
    let (sender, mut receiver) = mpsc::channel(1);
    let response = generated::call(service, Relay(sender), request).ok_or_else(failed)?;
    let respond = async {
        let Ok(response) = response.await;
        let frame = response.into_body().collect().await.map_err(|_| failed())?.to_bytes();
        if frame.len() < HEAD_BYTES { Err(failed()) } else { Ok(frame.slice(HEAD_BYTES..)) }
    };
    // An error ends both futures and bypasses tonic, so that every status of the server is encoded by the same code.
    let serve = async {
        let RelayedCall { message, reply } = receiver.recv().await.ok_or_else(failed)?;
        reply.send(handler(message).await?).map_err(|_| failed())
    };
    tokio::try_join!(respond, serve).map(|(message, ())| message)
}

#[allow(missing_docs, unreachable_pub, unused_qualifications, clippy::all, clippy::pedantic, reason = "generated")]
#[allow(clippy::use_self, clippy::wildcard_enum_match_arm, reason = "generated")]
#[rustfmt::skip]
mod generated;

type HttpRequest = http::Request<Full<Bytes>>;
type ResponseFuture = BoxFuture<http::Response<tonic::body::Body>, Infallible>;
type Request = tonic::Request<Bytes>;
type Reply = Result<tonic::Response<Bytes>, Status>;

/// The implementation of all generated services.
struct Relay(mpsc::Sender<RelayedCall>);

/// A request message, and the channel for its response.
struct RelayedCall {
    message: Bytes,
    reply: oneshot::Sender<Bytes>,
}

impl Relay {
    /// Returns a boxed future, so that the methods share its code.
    fn relay(&self, request: Request) -> BoxFuture<tonic::Response<Bytes>, Status> {
        let (reply, response) = oneshot::channel();
        // If this fails, `reply` is dropped, and so the response is an error.
        let _ = self.0.try_send(RelayedCall { message: request.into_inner(), reply });
        Box::pin(async {
            response.await.map(tonic::Response::new).map_err(|_| Status::cancelled("the call has ended"))
        })
    }
}

/// A codec that leaves messages encoded. prost would skip unknown fields, which must be rejected.
#[derive(Default)]
struct BytesCodec;

impl Codec for BytesCodec {
    type Encode = Bytes;
    type Decode = Bytes;
    type Encoder = Self;
    type Decoder = Self;

    fn encoder(&mut self) -> Self {
        Self
    }

    fn decoder(&mut self) -> Self {
        Self
    }
}

impl Encoder for BytesCodec {
    type Item = Bytes;
    type Error = Status;

    fn encode(&mut self, message: Bytes, buffer: &mut EncodeBuf<'_>) -> Result<(), Status> {
        buffer.put_slice(&message);
        Ok(())
    }
}

impl Decoder for BytesCodec {
    type Item = Bytes;
    type Error = Status;

    fn decode(&mut self, buffer: &mut DecodeBuf<'_>) -> Result<Option<Bytes>, Status> {
        let len = buffer.remaining();
        Ok(Some(buffer.copy_to_bytes(len)))
    }
}

#[cfg(test)]
mod tests {
    use api::grpc::control::BINDINGS;

    use super::*;

    #[tokio::test]
    async fn every_method_relays_its_messages_and_its_error() {
        for binding in BINDINGS {
            let uri: http::Uri = format!("/millrace.v1.{}/{}", binding.service, binding.name).parse().unwrap();
            for message in [Vec::new(), vec![7; 100_000]] {
                let echo = call(binding.service, &uri, &message, |message| async { Ok(message) });
                assert_eq!(echo.await.unwrap(), message);
            }
            let refusal = call(binding.service, &uri, &[], |_| async { Err(ApiError::new(Code::Invalid, "no")) });
            assert_eq!(refusal.await.unwrap_err().code(), Some(Code::Invalid));
        }
    }
}
