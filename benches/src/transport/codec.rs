//! Decoding and validation of session responses.

use api::proto;
use api::s2s::{Frame, FrameDecoder};
use bytes::Bytes;

use super::error::{ClientError, Result};

/// Returns the next complete message, or `None` if more bytes are needed. A terminal frame becomes an error.
pub(crate) fn next_message(frames: &mut FrameDecoder) -> Result<Option<Bytes>> {
    match frames.next_frame()? {
        Some(Frame::Regular { payload, .. }) => Ok(Some(payload)),
        Some(Frame::Terminal { status, body }) => Err(ClientError::status(status, &body)),
        None => Ok(None),
    }
}

/// The sequence numbers of an `AppendAck`, or of an `AppendResponse` of gRPC. `end` is exclusive.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Ack {
    /// The sequence number of the first record.
    pub(crate) start: u64,
    /// The sequence number after the last record.
    pub(crate) end: u64,
}

impl Ack {
    /// Decodes an ack and checks that it covers `records` records.
    pub(crate) fn decode(message: &[u8], records: u64) -> Result<Self> {
        let ack = proto::decode_append_ack(message)?;
        let start = ack.start.seq_num;
        let end = ack.end.seq_num;
        if end.checked_sub(start) == Some(records) {
            Ok(Self { start, end })
        } else {
            Err(ClientError::InvalidResponse("the ack covers the wrong number of records"))
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_terminal_frame_is_the_error_it_carries() {
        let mut frames = FrameDecoder::new();
        frames.push(Bytes::from_static(b"\x00\x00\x05\x80\x01\x9c{}"));
        match next_message(&mut frames) {
            Err(ClientError::Status(response)) => assert_eq!((response.status, response.body.as_str()), (412, "{}")),
            other => panic!("{other:?}"),
        }
    }

    #[test]
    fn an_ack_must_acknowledge_what_was_sent() {
        // start {}, end {seq_num: 2}, tail {seq_num: 2}: a batch of two at the start of a stream.
        let ack = b"\x0a\x00\x12\x02\x08\x02\x1a\x02\x08\x02";
        assert_eq!(Ack::decode(ack, 2).expect("good"), Ack { start: 0, end: 2 });
        assert!(Ack::decode(ack, 1).is_err());
        assert!(Ack::decode(b"\x0a\xff", 0).is_err());
    }
}
