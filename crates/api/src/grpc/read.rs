//! Decoding of gRPC read requests, and encoding of their responses.
//!
//! A run of stored records (`model::stored`) is the field `records` of a `ReadResponse`, so it is sent unchanged.

use bytes::Bytes;
use model::Position;
use prost::Message as _;

use super::frame::OutgoingMessage;
use super::v1;
use super::v1::read_request::Start;
use crate::query::{ReadQuery, ReadStart};
use crate::status::ApiError;

/// Returns the query of a `ReadRequest`. `fail_on_gap` comes from the call's metadata.
///
/// # Errors
///
/// 422 `invalid` if its values conflict.
pub fn read_query(request: &v1::ReadRequest, fail_on_gap: bool) -> Result<ReadQuery, ApiError> {
    let start = match request.start {
        None => ReadStart::TailOffset(0),
        Some(Start::SeqNum(seq_num)) => ReadStart::SeqNum(seq_num),
        Some(Start::Timestamp(timestamp)) => ReadStart::Timestamp(timestamp),
        Some(Start::TailOffset(offset)) => ReadStart::TailOffset(offset),
    };
    let v1::ReadRequest { clamp, count, bytes, until, wait_secs, .. } = *request;
    ReadQuery { start, clamp, count, bytes, until, wait_secs, fail_on_gap }.validate()
}

/// Encodes the fields of a `ReadResponse` that follow its records.
#[must_use]
pub fn response_suffix(tail: Option<Position>, leader: String) -> Vec<u8> {
    v1::ReadResponse { records: Vec::new(), tail: tail.map(Into::into), leader }.encode_to_vec()
}

/// Encodes a `ReadResponse` from a copy of `runs` and a [`response_suffix`].
#[must_use]
pub fn read_response(runs: &[Bytes], suffix: &[u8]) -> OutgoingMessage {
    let mut outgoing = OutgoingMessage::with_capacity(runs.iter().map(Bytes::len).sum::<usize>() + suffix.len());
    for run in runs {
        outgoing.buffer_mut().extend_from_slice(run);
    }
    outgoing.buffer_mut().extend_from_slice(suffix);
    outgoing
}

#[cfg(test)]
mod tests {
    use model::limits::BATCH_RECORDS_MAX;
    use model::stored;

    use super::super::frame::HEAD_BYTES;
    use super::*;
    use crate::compression::Compressor;
    use crate::proto::{self, AppendRecord};
    use crate::{AppendConditions, Compression};

    #[test]
    fn stored_records_are_a_response() {
        let headers: [(&[u8], &[u8]); 1] = [(b"name", b"value")];
        let record = AppendRecord { timestamp: None, headers: &headers, body: b"body" };
        let input = proto::encode_append_input(&[record], &AppendConditions::default());
        let (batch, _) = proto::append_input(input.into()).expect("valid");
        let mut run = vec![0; batch.stored_bytes_max()];
        let len = stored::put_batch(&mut run, &batch, 127, &[9; BATCH_RECORDS_MAX]);
        let run = Bytes::from(run).slice(..len);
        let tail = Position { seq_num: 128, timestamp: 9 };

        let response = read_response(&[run.clone(), run], &response_suffix(Some(tail), "node:1".to_owned()));
        let framed = response.into_frame(&mut Compressor::new(Compression::None));

        let headers = vec![v1::Header { name: "name".into(), value: "value".into() }];
        let records = vec![v1::SequencedRecord { seq_num: 127, timestamp: 9, headers, body: "body".into() }; 2];
        let expected = v1::ReadResponse { records, tail: Some(tail.into()), leader: "node:1".to_owned() };
        assert_eq!(v1::ReadResponse::decode(&framed[HEAD_BYTES..]).expect("well formed"), expected);
    }

    #[test]
    fn a_read_without_a_start_begins_at_the_tail() {
        assert_eq!(read_query(&v1::ReadRequest::default(), false).expect("valid").start, ReadStart::TailOffset(0));
        let request = v1::ReadRequest { start: Some(Start::Timestamp(5)), until: Some(5), ..Default::default() };
        assert!(read_query(&request, false).is_err(), "until must be after the start");
    }
}
