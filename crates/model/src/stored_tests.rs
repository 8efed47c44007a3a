//! Round-trip and limit tests for the stored record encoding.

use bytes::Bytes;
use proptest::prelude::*;

use super::*;
use crate::record::{BatchBuilder, InvalidBatch, Span};

#[derive(Debug, Clone)]
struct TestRecord {
    timestamp: u64,
    headers: Vec<(Vec<u8>, Vec<u8>)>,
    body: Vec<u8>,
}

fn batch_of(records: &[TestRecord]) -> Result<Batch, InvalidBatch> {
    let mut raw = Vec::new();
    let mut spans = Vec::new();
    for record in records {
        let headers_start = raw.len();
        for (name, value) in &record.headers {
            raw.push(0x12);
            varint::push(&mut raw, (field_bytes(name.len()) + field_bytes(value.len())) as u64);
            for (tag, bytes) in [(NAME, name), (VALUE, value)] {
                if !bytes.is_empty() {
                    raw.push(tag);
                    varint::push(&mut raw, bytes.len() as u64);
                    raw.extend_from_slice(bytes);
                }
            }
        }
        let body_start = raw.len();
        raw.extend_from_slice(&record.body);
        spans.push((
            Some(record.timestamp),
            Span::new(headers_start, body_start - headers_start).expect("small"),
            Span::new(body_start, record.body.len()).expect("small"),
        ));
    }
    let mut builder = BatchBuilder::new(Bytes::from(raw));
    for (timestamp, headers, body) in spans {
        builder.push(timestamp, headers, body)?;
    }
    builder.finish()
}

fn stored(batch: &Batch, first_seq_num: u64) -> Vec<u8> {
    let mut timestamps = [0; BATCH_RECORDS_MAX];
    for (slot, record) in timestamps.iter_mut().zip(batch.records()) {
        *slot = record.timestamp.unwrap_or(0);
    }
    let mut out = vec![0; batch.stored_bytes_max()];
    let written = put_batch(&mut out, batch, first_seq_num, &timestamps);
    out.truncate(written);
    out
}

fn plain() -> impl Strategy<Value = TestRecord> {
    let header = (prop::collection::vec(any::<u8>(), 1..20), prop::collection::vec(any::<u8>(), 0..200));
    (any::<u64>(), prop::collection::vec(header, 0..4), prop::collection::vec(any::<u8>(), 0..300))
        .prop_map(|(timestamp, headers, body)| TestRecord { timestamp, headers, body })
}

proptest! {
    #[test]
    fn stored_records_round_trip(records in prop::collection::vec(plain(), 1..20), first in 0..u64::MAX - 100) {
        let batch = batch_of(&records).expect("within limits");
        let run = stored(&batch, first);
        let decoded: Vec<_> = StoredRecords::new(&run).map(|r| r.expect("valid")).collect();
        prop_assert_eq!(decoded.len(), records.len());
        prop_assert_eq!(decoded.iter().map(|r| r.metered_bytes).sum::<u64>(), u64::from(batch.metered_bytes()));
        prop_assert_eq!(decoded.iter().map(|r| r.stored_bytes).sum::<usize>(), run.len());
        for ((record, seq_num), plain) in decoded.iter().zip(first..).zip(&records) {
            prop_assert_eq!(record.position, Position { seq_num, timestamp: plain.timestamp });
            prop_assert_eq!(record.body, &plain.body[..]);
            let headers: Vec<_> = record.headers().map(|(n, v)| (n.to_vec(), v.to_vec())).collect();
            prop_assert_eq!(&headers, &plain.headers);
        }
    }

    #[test]
    fn corrupt_runs_never_panic(mut run in prop::collection::vec(any::<u8>(), 0..200)) {
        let _ = StoredRecords::new(&run).count();
        if let Some(first) = run.first_mut() { *first = RECORD }
        let _ = StoredRecords::new(&run).count();
    }
}

fn single_record_batch(headers: &[(&str, &str)], body: &[u8]) -> Result<Batch, InvalidBatch> {
    let headers = headers.iter().map(|(n, v)| (n.as_bytes().to_vec(), v.as_bytes().to_vec())).collect();
    batch_of(&[TestRecord { timestamp: 1, headers, body: body.to_vec() }])
}

#[test]
fn headers_are_stored_without_their_redundant_bytes() {
    let stored_with = |headers: &'static [u8]| {
        let mut builder = BatchBuilder::new(Bytes::from_static(headers));
        builder.push(None, Span::new(0, headers.len()).expect("small"), Span::default()).expect("the record is valid");
        stored(&builder.finish().expect("the batch is valid"), 0)
    };
    let minimal = b"\x0a\x05\x1a\x03\x0a\x01n";
    assert_eq!(stored_with(b"\x12\x03\x0a\x01n"), minimal);
    // An explicit empty value, and an unknown field.
    assert_eq!(stored_with(b"\x12\x05\x0a\x01n\x12\x00"), minimal);
    assert_eq!(stored_with(b"\x12\x05\x0a\x01n\x48\x07"), minimal);
}

#[test]
fn commands_follow_the_s2_specification() {
    let fence = single_record_batch(&[("", "fence")], b"me").expect("valid");
    assert!(matches!(fence.records()[0].command(fence.bytes()), Some(Command::Fence(t)) if t.as_str() == "me"));
    let trim = single_record_batch(&[("", "trim")], &7u64.to_be_bytes()).expect("valid");
    assert_eq!(trim.records()[0].command(trim.bytes()), Some(Command::Trim(7)));
    assert_eq!(trim.metered_bytes(), 22, "metered size of a trim command");
    let run = stored(&trim, 0);
    let record = StoredRecords::new(&run).next().expect("one").expect("valid");
    assert_eq!(record.command(), Some(Command::Trim(7)));

    let text = |r: Result<Batch, InvalidBatch>| r.expect_err("rejected").0;
    assert_eq!(text(single_record_batch(&[("", "what")], b"")), "unknown command");
    assert_eq!(text(single_record_batch(&[("", "fence"), ("a", "b")], b"")), "invalid header: empty name");
    assert!(text(single_record_batch(&[("", "trim")], b"1234567")).contains("was 7 bytes, must be 8"));
    assert!(text(single_record_batch(&[("", "fence")], &[b'x'; 37])).contains("must not exceed 36 bytes"));
    assert!(text(single_record_batch(&[("", "fence")], &[0xff])).contains("UTF-8"));
}

#[test]
fn limits_are_enforced_at_their_boundaries() {
    let body = |len: usize| TestRecord { timestamp: 0, headers: vec![], body: vec![0; len] };
    assert!(batch_of(&[body((1 << 20) - 8)]).is_ok());
    assert!(batch_of(&[body((1 << 20) - 7)]).is_err());
    assert!(batch_of(&vec![body(0); 1000]).is_ok());
    assert!(batch_of(&vec![body(0); 1001]).is_err());
    assert!(batch_of(&[body(1 << 19), body((1 << 19) - 16)]).is_ok());
    assert!(batch_of(&[body(1 << 19), body((1 << 19) - 15)]).is_err());
    assert!(batch_of(&[]).is_err());
    let tiny = TestRecord { timestamp: 0, headers: vec![(vec![b'x'], vec![]); 349_000], body: vec![] };
    assert!(batch_of(&[tiny]).is_ok());
}

#[test]
fn tail_field_matches_s2_lite() {
    assert_eq!(tail_field(Position { seq_num: 1, timestamp: 0 }), [0x12, 2, 8, 1]);
    assert_eq!(tail_field(Position::ZERO), [0x12, 0]);
}
