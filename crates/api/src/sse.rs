//! Encoding of reads as server-sent events, and resumption with `Last-Event-ID`.

use model::{Failure, Position};

use crate::json::{put_read_batch, read_batch_bytes};
use crate::json_writer::{Format, JsonWriter};
use crate::query::{ReadQuery, ReadStart};
use crate::status::{ApiError, Code};

/// The `id` of a batch event: the progress of the read, accumulated across resumptions.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct EventId {
    /// Sequence number of the last delivered record.
    pub seq_num: u64,
    /// Number of delivered records.
    pub count: u64,
    /// Metered bytes of the delivered records.
    pub bytes: u64,
}

impl EventId {
    /// Parses a `Last-Event-ID` header.
    ///
    /// # Errors
    ///
    /// 400 `bad_header` unless the value is three comma-separated decimal integers.
    pub fn parse(header: &str) -> Result<Self, ApiError> {
        let mut parts = header.trim().split(',');
        let mut number = || parts.next().and_then(|part| part.trim().parse().ok());
        let numbers = (number(), number(), number());
        match (numbers, parts.next()) {
            ((Some(seq_num), Some(count), Some(bytes)), None) => Ok(Self { seq_num, count, bytes }),
            _ => Err(ApiError::new(Code::BadHeader, "Invalid header `last-event-id`: expected `seq_num,count,bytes`")),
        }
    }

    /// Returns the remainder of `query`. It starts after the last delivered record, and its limits are reduced by the
    /// delivered amounts.
    #[must_use]
    pub fn resume(&self, query: ReadQuery) -> ReadQuery {
        ReadQuery {
            start: ReadStart::SeqNum(self.seq_num.saturating_add(1)),
            count: query.count.map(|count| count.saturating_sub(self.count)),
            bytes: query.bytes.map(|bytes| bytes.saturating_sub(self.bytes)),
            ..query
        }
    }

    /// Counts a batch as delivered. Before the first batch, the ID is zero or the client's `Last-Event-ID`.
    pub const fn advance(&mut self, last_seq_num: u64, records_count: u64, metered_bytes: u64) {
        self.seq_num = last_seq_num;
        self.count = self.count.saturating_add(records_count);
        self.bytes = self.bytes.saturating_add(metered_bytes);
    }
}

/// Encodes the start of a batch event, which differs between readers. [`batch_data`] must follow.
#[must_use]
pub fn batch_head(id: EventId) -> Vec<u8> {
    let mut head = JsonWriter::new();
    head.raw("event: batch\nid: ").number(id.seq_num).raw(",").number(id.count);
    head.raw(",").number(id.bytes).raw("\ndata: ");
    head.into_bytes()
}

/// Encodes the rest of a batch event, which has at least one record.
///
/// # Errors
///
/// `Failure::Corrupt` if a run cannot be decoded.
pub fn batch_data(runs: &[&[u8]], tail: Option<Position>, format: Format) -> Result<Vec<u8>, Failure> {
    let mut event = JsonWriter::with_capacity(read_batch_bytes(runs));
    put_read_batch(&mut event, runs, tail, format)?;
    event.raw("\n\n");
    Ok(event.into_bytes())
}

/// Encodes a ping event, the SSE equivalent of a session heartbeat.
#[must_use]
pub fn ping(now_ms: u64, tail: Position) -> String {
    let mut event = JsonWriter::new();
    event.raw("event: ping\ndata: {\"timestamp\":").number(now_ms).raw(",\"tail\":").position(tail).raw("}\n\n");
    event.into_string()
}

/// Encodes an error event, which ends the body without [`DONE`].
#[must_use]
pub fn error(error: &ApiError) -> String {
    format!("event: error\ndata: {}\n\n", error.body_json())
}

/// The event that ends a body cleanly.
pub const DONE: &str = "data: [DONE]\n\n";

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    /// The second record of a stream: body `hi`, at time 9.
    const RUN: &[u8] = &[0x0a, 8, 0x08, 1, 0x10, 9, 0x22, 2, b'h', b'i'];

    fn id(seq_num: u64, count: u64, bytes: u64) -> EventId {
        EventId { seq_num, count, bytes }
    }

    #[test]
    fn events_are_encoded_as_clients_expect() {
        let event = [batch_head(id(1, 1, 10)), batch_data(&[RUN], None, Format::Raw).expect("valid")].concat();
        let expected =
            "event: batch\nid: 1,1,10\ndata: {\"records\":[{\"seq_num\":1,\"timestamp\":9,\"body\":\"hi\"}]}\n\n";
        assert_eq!(String::from_utf8_lossy(&event), expected);
        let tail = Position { seq_num: 2, timestamp: 9 };
        let ping = ping(7, tail);
        assert_eq!(ping, "event: ping\ndata: {\"timestamp\":7,\"tail\":{\"seq_num\":2,\"timestamp\":9}}\n\n");
        let lost = error(&ApiError::new(Code::Storage, "two\nlines"));
        assert_eq!(lost, "event: error\ndata: {\"code\":\"storage\",\"message\":\"two\\nlines\"}\n\n");
    }

    #[test]
    fn counters_continue_after_a_resumption() {
        let mut delivered = EventId::parse("0,5,100").expect("valid");
        delivered.advance(1, 1, 10);
        assert_eq!(delivered, id(1, 6, 110));
        delivered.advance(3, 2, 20);
        assert_eq!(delivered, id(3, 8, 130));
    }

    #[test]
    fn corrupt_run_is_an_error() {
        assert!(batch_data(&[&[1]], None, Format::Raw).is_err());
    }

    #[test]
    fn resumed_read_starts_after_the_last_record_with_reduced_limits() {
        let query = ReadQuery::parse("timestamp=3&count=10&bytes=50&clamp=true&wait=4").expect("valid");
        let rest = id(7, 4, 60).resume(query);
        let expected = ReadQuery::parse("seq_num=8&count=6&bytes=0&clamp=true&wait=4").expect("valid");
        assert_eq!(rest, expected);
        assert!(rest.has_zero_limit());
        let unlimited = ReadQuery::parse("").expect("valid");
        assert_eq!(id(u64::MAX, 1, 1).resume(unlimited).start, ReadStart::SeqNum(u64::MAX));
    }

    #[test]
    fn event_ids_are_three_numbers() {
        assert_eq!(EventId::parse(" 1,2,3 "), Ok(id(1, 2, 3)));
        for bad in ["", "1", "1,2", "1,2,3,4", "1,2,x", "-1,2,3", "1,,3", "18446744073709551616,0,0"] {
            assert_eq!(EventId::parse(bad).map_err(|e| e.code()), Err(Some(Code::BadHeader)), "{bad}");
        }
    }

    proptest! {
        #[test]
        fn garbage_never_panics(header in any::<String>()) {
            let _ = EventId::parse(&header);
        }
    }
}
