//! Tests of the conversions, of compaction and of timestamp lookups.

use bytes::Bytes;
use model::Position;
use model::kafka::{BatchHeader, Compression, KafkaBatch};
use model::stored::{BODY, HEADER, NAME, RECORD, SEQ_NUM, StoredRecords, TIMESTAMP, VALUE};
use model::varint;
use proptest::collection::vec;
use proptest::option;
use proptest::prelude::*;

use super::{Owned, batch, consume, record, split};
use crate::{
    DEFAULT_KEY_HEADER, KafkaWriter, KeyedRecord, Retained, Rules, S2Reader, Survivors, TimedOffset,
    find_max_timestamp, find_timestamp, kafka_timestamp, retain_kafka, retain_stored, validate, visit_kafka_keys,
    visit_stored_keys,
};

fn stored(records: &[Owned], compression: Compression, base_offset: u64) -> Bytes {
    validate(batch(records, compression), &Rules::default()).unwrap().to_bytes(base_offset, 1)
}

fn to_s2(batch: Bytes, first_timestamp: u64) -> Vec<u8> {
    let mut reader = S2Reader::new(batch, first_timestamp, DEFAULT_KEY_HEADER).unwrap();
    let mut run = Vec::new();
    while let Some(record) = reader.next_record().unwrap() {
        let start = run.len();
        record.encode(&mut run);
        let parsed = StoredRecords::new(&run[start..]).next().unwrap().unwrap();
        assert_eq!(
            (parsed.position, parsed.metered_bytes, parsed.stored_bytes),
            (record.position, record.metered_bytes, record.stored_bytes)
        );
        assert!(parsed.headers().all(|(name, _)| !name.is_empty()), "an empty name would make the record a command");
    }
    run
}

fn to_kafka(run: &[u8]) -> Vec<u8> {
    let mut writer = KafkaWriter::new(DEFAULT_KEY_HEADER, 1);
    writer.push_run(run).unwrap();
    writer.finish()
}

/// Encodes a stored record whose sequence number and timestamp are not 0.
fn s2_record(seq_num: u64, timestamp: u64, headers: &[(&[u8], &[u8])], body: &[u8]) -> Vec<u8> {
    let number = |tag, number| {
        let mut out = vec![tag];
        varint::push(&mut out, number);
        out
    };
    let field =
        |tag, bytes: &[u8]| if bytes.is_empty() { vec![] } else { [&number(tag, bytes.len() as u64), bytes].concat() };
    let headers =
        headers.iter().flat_map(|(name, value)| field(HEADER, &[field(NAME, name), field(VALUE, value)].concat()));
    field(
        RECORD,
        &[number(SEQ_NUM, seq_num), number(TIMESTAMP, timestamp), headers.collect(), field(BODY, body)].concat(),
    )
}

#[test]
fn reserved_headers_carry_what_s2_lacks() {
    let headers = vec![(b"a".to_vec(), Some(b"1".to_vec())), (b"key".to_vec(), Some(vec![])), (b"n".to_vec(), None)];
    let records = [record(9, b"plain"), Owned { timestamp: 7, key: Some(b"k".to_vec()), value: None, headers }];
    let expected: [(&[u8], &[u8]); 6] = [
        (b"key", b"k"),
        (b"a", b"1"),
        (b"millrace.header.key", b""),
        (b"millrace.null-header.n", b""),
        (b"millrace.tombstone", b"true"),
        (b"millrace.timestamp", b"7"),
    ];
    let run = to_s2(stored(&records, Compression::None, 5), 9);
    assert_eq!(run, [s2_record(5, 9, &[], b"plain"), s2_record(6, 9, &expected, b"")].concat());
}

#[test]
fn a_binary_header_name_is_text_in_kafka_and_converts_back() {
    let run = s2_record(1, 2, &[(b"\xff\x00", b"v")], b"body");
    let batches = to_kafka(&run);
    assert_eq!(consume(&batches)[0].1.headers, [(b"millrace.hex.ff00".to_vec(), Some(b"v".to_vec()))]);
    assert_eq!(to_s2(batches.into(), 2), run);
}

#[test]
fn commands_are_left_out_and_gaps_keep_their_offsets() {
    let far = 1 << 40;
    let fence = s2_record(4, 1, &[(b"", b"fence")], b"token");
    let run = [
        s2_record(1, 1, &[], b"a"),
        s2_record(3, 1, &[], b"b"),
        fence,
        s2_record(5, 1, &[], b"c"),
        s2_record(far, 1, &[], b"d"),
    ];
    let batches = to_kafka(&run.concat());
    let shapes: Vec<_> = split(&batches).iter().map(|(h, _)| (h.base_offset, h.end_offset(), h.is_control())).collect();
    assert_eq!(shapes, [(1, 6, false), (far, far + 1, false)]);
    assert!(consume(&batches).iter().map(|(offset, _)| *offset).eq([1, 3, 5, far]));
    assert_eq!(to_s2(crate::filler_batch(Position::ZERO, 1).into(), 1), b"", "a control batch is a gap for S2 readers");
}

#[test]
fn a_reader_resumes_inside_a_compressed_batch() {
    let records: Vec<_> = (0..300).map(|i| record(if i == 10 { 900 } else { i }, &[7; 1000])).collect();
    let mut reader = S2Reader::new(stored(&records, Compression::Snappy, 0), 0, DEFAULT_KEY_HEADER).unwrap();
    reader.skip_to(100).unwrap();
    for seq_num in 100..300 {
        reader.next_record().unwrap();
        reader.unread();
        assert_eq!(reader.next_record().unwrap().unwrap().position, Position { seq_num, timestamp: 900 });
    }
    assert!(reader.next_record().unwrap().is_none());
}

#[test]
fn lookups_use_the_producers_timestamps() {
    let batch = stored(&[20, 40, 10, 30, 30].map(|timestamp| record(timestamp, b"")), Compression::Zstd, 100);
    let at = |offset, timestamp| Ok(Some(TimedOffset { offset, timestamp }));
    assert_eq!(find_timestamp(batch.clone(), 0, 21), at(101, 40));
    assert_eq!(find_timestamp(batch.clone(), 102, 21), at(103, 30));
    assert_eq!(find_timestamp(batch.clone(), 0, 41), Ok(None));
    assert_eq!(find_max_timestamp(batch.clone(), 0), at(101, 40));
    assert_eq!(find_max_timestamp(batch, 102), at(103, 30));
}

fn rebuilt(batch: Bytes, first_timestamp: u64, keep: impl FnMut(&KeyedRecord<'_>) -> bool) -> Vec<Survivors> {
    let Retained::Part(batches) = retain_kafka(batch, first_timestamp, keep).unwrap() else { panic!("not rebuilt") };
    batches.map(Result::unwrap).collect()
}

#[test]
fn survivors_that_compress_badly_are_split_to_fit_frames() {
    // The producer's codec finds the repetition, but one record alone is incompressible.
    let noise: Vec<u8> =
        (0..150_000_u32).flat_map(|i| crc32c::crc32c(i.to_string().as_bytes()).to_le_bytes()).collect();
    let batch = stored(&vec![record(1, &noise); 6], Compression::Zstd, 0);
    let pieces = rebuilt(batch, 1, |record| record.position.seq_num != 2);
    assert!(pieces.iter().map(|piece| piece.first.seq_num).eq([0, 1, 3, 4, 5]));
    assert!(pieces.iter().all(|piece| piece.payload.len() <= KafkaBatch::BYTES_MAX));
}

fn header_name() -> impl Strategy<Value = Vec<u8>> {
    let prefixes = [
        "",
        "",
        "key",
        "millrace.",
        "millrace.tombstone",
        "millrace.timestamp",
        "millrace.header.",
        "millrace.null-header.",
        "millrace.hex.",
    ];
    let rests: [&[u8]; 8] = [b"", b"", b"a", b"ff", b"61", b"FF", b"\xff", b"key"];
    (prop::sample::select(prefixes.to_vec()), prop::sample::select(rests.to_vec()))
        .prop_map(|(prefix, rest)| [prefix.as_bytes(), rest].concat())
}

fn records() -> impl Strategy<Value = Vec<Owned>> {
    let field = || option::of(prop_oneof![Just(vec![]), Just(b"12".to_vec()), vec(any::<u8>(), 0..200)]);
    let record = (-2..50_i64, field(), field(), vec((header_name(), field()), 0..4));
    vec(record.prop_map(|(timestamp, key, value, headers)| Owned { timestamp, key, value, headers }), 1..12)
}

fn compression() -> impl Strategy<Value = Compression> {
    prop::sample::select(Compression::ALL.to_vec())
}

proptest! {
    #[test]
    fn kafka_records_survive_a_round_trip_through_s2(records in records(), codec in compression(), tail in 0..30_u64) {
        let run = to_s2(stored(&records, codec, 3), tail);
        let parsed: Vec<_> = StoredRecords::new(&run).map(Result::unwrap).collect();
        prop_assert!(parsed.is_sorted_by_key(|record| record.position.timestamp));
        prop_assert!(parsed[0].position.timestamp >= tail);
        prop_assert!(parsed.iter().map(kafka_timestamp).eq(records.iter().map(|record| record.timestamp)));
        prop_assert_eq!(consume(&to_kafka(&run)), (3..).zip(records).collect::<Vec<_>>());
    }

    #[test]
    fn s2_records_survive_a_round_trip_through_kafka(
        key in option::of(vec(any::<u8>(), 0..4)),
        headers in vec((vec(any::<u8>(), 1..3), vec(any::<u8>(), 0..3)), 0..4),
        body in vec(any::<u8>(), 0..3),
    ) {
        let key = key.as_deref().map(|key| (DEFAULT_KEY_HEADER, key));
        let headers = headers.iter().map(|(name, value)| (&name[..], &value[..]));
        let headers: Vec<_> = key.into_iter().chain(headers).collect();
        let run = s2_record(8, 9, &headers, &body);
        let batches = to_kafka(&run);
        prop_assert!(consume(&batches)[0].1.headers.iter().all(|(name, _)| str::from_utf8(name).is_ok()));
        prop_assert_eq!(to_s2(batches.into(), 9), run);
    }

    #[test]
    fn both_encodings_list_the_same_keys(records in records(), codec in compression()) {
        let batch = stored(&records, codec, 0);
        let mut kafka = Vec::new();
        let mut s2 = Vec::new();
        let owned = |r: &KeyedRecord<'_>| (r.position, r.key.map(Vec::from), r.is_tombstone);
        visit_kafka_keys(batch.clone(), 5, |record| kafka.push(owned(record))).unwrap();
        visit_stored_keys(&to_s2(batch, 5), DEFAULT_KEY_HEADER, |record| s2.push(owned(record))).unwrap();
        prop_assert_eq!(&kafka, &s2);
        let expected = records.iter().map(|record| (&record.key, record.value.is_none()));
        prop_assert!(kafka.iter().map(|(_, key, is_tombstone)| (key, *is_tombstone)).eq(expected));
    }

    #[test]
    fn survivors_are_unchanged_for_both_protocols(records in records(), codec in compression(), mask: u16) {
        let batch = stored(&records, codec, 0);
        let is_kept = |offset: u64| mask >> offset & 1 == 1;
        let keep = |record: &KeyedRecord<'_>| is_kept(record.position.seq_num);
        let expected: Vec<_> = (0..).zip(records.clone()).filter(|(offset, _)| is_kept(*offset)).collect();
        match retain_stored(&to_s2(batch.clone(), 5), DEFAULT_KEY_HEADER, keep).unwrap() {
            Retained::All => {
                prop_assert_eq!(expected.len(), records.len());
                prop_assert!(matches!(retain_kafka(batch, 5, keep), Ok(Retained::All)));
            }
            Retained::Nothing => {
                prop_assert!(expected.is_empty() && matches!(retain_kafka(batch, 5, keep), Ok(Retained::Nothing)));
            }
            Retained::Part(s2) => {
                let pieces = rebuilt(batch, 5, keep);
                let converted =
                    pieces.iter().flat_map(|piece| to_s2(piece.payload.clone().into(), piece.first.timestamp));
                prop_assert_eq!(converted.collect::<Vec<_>>(), s2.payload);
                prop_assert_eq!(pieces.iter().flat_map(|piece| consume(&piece.payload)).collect::<Vec<_>>(), expected);
                for piece in pieces {
                    let header = BatchHeader::parse(&piece.payload).unwrap();
                    prop_assert_eq!((header.compression, header.end_offset()), (codec, piece.last.seq_num + 1));
                }
            }
        }
    }
}
