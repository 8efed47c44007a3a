//! The protobuf codec of the generated gRPC clients.
//!
//! It differs from tonic's only in that it decodes a response from [`bytes::Bytes`]. tonic decodes from its mutable
//! receive buffer, which is more expensive to advance for each field, and to split for each record.

use std::marker::PhantomData;

use bytes::Buf as _;
use prost::Message;
use tonic::Status;
use tonic::codec::{BufferSettings, Codec, DecodeBuf, Decoder};
use tonic_prost::ProstEncoder;

#[derive(Default)]
pub(crate) struct ResponseCodec<Request, Response>(PhantomData<(Request, Response)>);

impl<Request: Message + 'static, Response: Message + Default + 'static> Codec for ResponseCodec<Request, Response> {
    type Encode = Request;
    type Decode = Response;
    type Encoder = ProstEncoder<Request>;
    type Decoder = Self;

    fn encoder(&mut self) -> Self::Encoder {
        ProstEncoder::new(BufferSettings::default())
    }

    fn decoder(&mut self) -> Self {
        Self(PhantomData)
    }
}

impl<Request, Response: Message + Default> Decoder for ResponseCodec<Request, Response> {
    type Item = Response;
    type Error = Status;

    fn decode(&mut self, buffer: &mut DecodeBuf<'_>) -> Result<Option<Response>, Status> {
        // Despite its name, this takes the bytes without copying them.
        let message = buffer.copy_to_bytes(buffer.remaining());
        Response::decode(message).map(Some).map_err(|error| Status::internal(error.to_string()))
    }
}
