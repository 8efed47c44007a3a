//! The append calls. Unlike the generated client, they encode records that remain available for a retry.

use std::sync::Arc;

use bytes::BufMut;
use futures_util::Stream;
use http::uri::PathAndQuery;
use prost::Message as _;
use tonic::client::Grpc;
use tonic::codec::{Codec, EncodeBuf, Encoder};
use tonic::{Request, Status, Streaming};
use tonic_prost::ProstDecoder;

use crate::channel::Channel;
use crate::proto::{AppendRecord, AppendRequest, AppendResponse};

/// An [`AppendRequest`] whose records are shared.
#[derive(Debug)]
pub(crate) struct AppendMessage {
    /// All fields except the records.
    pub(crate) head: AppendRequest,
    pub(crate) records: Arc<Vec<AppendRecord>>,
}

pub(crate) async fn append(channel: Channel, message: AppendMessage) -> Result<AppendResponse, Status> {
    let path = PathAndQuery::from_static("/millrace.v1.RecordService/Append");
    Ok(Grpc::new(channel).unary(Request::new(message), path, AppendCodec).await?.into_inner())
}

pub(crate) async fn append_session(
    channel: Channel,
    messages: impl Stream<Item = AppendMessage> + Send + 'static,
) -> Result<Streaming<AppendResponse>, Status> {
    let path = PathAndQuery::from_static("/millrace.v1.RecordService/AppendSession");
    Ok(Grpc::new(channel).streaming(Request::new(messages), path, AppendCodec).await?.into_inner())
}

impl AppendMessage {
    fn encode(&self, buffer: &mut impl BufMut) -> Result<(), prost::EncodeError> {
        for record in self.records.iter() {
            buffer.put_u8(RECORDS_KEY);
            record.encode_length_delimited(buffer)?;
        }
        self.head.encode(buffer)
    }
}

struct AppendCodec;

impl Codec for AppendCodec {
    type Encode = AppendMessage;
    type Decode = AppendResponse;
    type Encoder = Self;
    type Decoder = ProstDecoder<AppendResponse>;

    fn encoder(&mut self) -> Self {
        Self
    }

    fn decoder(&mut self) -> Self::Decoder {
        ProstDecoder::default()
    }
}

impl Encoder for AppendCodec {
    type Item = AppendMessage;
    type Error = Status;

    fn encode(&mut self, message: AppendMessage, buffer: &mut EncodeBuf<'_>) -> Result<(), Status> {
        // A record's key and length take at most four bytes.
        let records_bytes: usize = message.records.iter().map(|record| 4 + record.encoded_len()).sum();
        buffer.reserve(records_bytes + message.head.encoded_len());
        message.encode(buffer).map_err(|error| Status::invalid_argument(error.to_string()))
    }
}

/// The protobuf key of `AppendRequest.records`: field 1, length-delimited.
const RECORDS_KEY: u8 = (1 << 3) | 2;

#[cfg(test)]
mod tests {
    use super::*;
    use crate::record::share_batch;

    #[test]
    fn encoding_equals_that_of_the_generated_message() {
        let timed = crate::AppendRecord::new("a").with_timestamp(7);
        let records = share_batch(vec![timed, "".into(), crate::AppendRecord::trim(3)]);
        let head = AppendRequest { basin: "basin".into(), match_seq_num: Some(0), ..<_>::default() };
        let expected = AppendRequest { records: records.to_vec(), ..head.clone() };
        let mut encoded = Vec::new();
        AppendMessage { head, records }.encode(&mut encoded).unwrap();
        assert_eq!(encoded, expected.encode_to_vec());
    }
}
