//! Tests of validation and of the decompressors.

use std::io::Write;

use bytes::Bytes;
use model::kafka::{BatchHeader, Compression, ErrorCode};
use model::limits::RECORD_STORED_BYTES_MAX;
use proptest::prelude::*;

use super::{Owned, batch, consume, record};
use crate::writer::seal;
use crate::{
    KEY_HEADER_BYTES_MAX, NewRecord, READER_BYTES_MAX, RecordReader, Rules, S2Reader, Timestamping, build_batch,
    validate, validate_within,
};

fn code(bytes: Bytes) -> ErrorCode {
    validate(bytes, &Rules::default()).map_or_else(|refusal| refusal.code, |_| ErrorCode::None)
}

/// Returns `batch` with a changed header and changed bytes after it, and a correct length and CRC.
fn edited(batch: &[u8], edit: impl FnOnce(&mut BatchHeader, &mut Vec<u8>)) -> Bytes {
    let mut header = BatchHeader::parse(batch).unwrap();
    let mut records = batch[BatchHeader::BYTES..].to_vec();
    edit(&mut header, &mut records);
    let mut batch = [&batch[..BatchHeader::BYTES], &records].concat();
    seal(header, &mut batch);
    batch.into()
}

fn three(compression: Compression) -> Bytes {
    batch(&[record(20, b"a"), record(30, b"bb"), record(10, b"ccc")], compression)
}

#[test]
fn a_valid_batch_is_stored_as_received() {
    for compression in Compression::ALL {
        let sent = three(compression);
        let valid = validate(sent.clone(), &Rules::default()).unwrap();
        assert_eq!((valid.first_timestamp(), valid.max_timestamp(), valid.metered_bytes()), (20, 30, 3 * 8 + 6));
        let stored = valid.to_bytes(7, 3);
        assert_eq!(stored[16..], sent[16..]);
        assert_eq!(BatchHeader::parse(&stored).unwrap().leader_epoch, 3);
        assert_eq!(consume(&stored)[2], (9, record(10, b"ccc")));
    }
}

#[test]
fn header_errors_have_the_codes_of_kafka() {
    let valid = three(Compression::None);
    let flipped = |at: usize, bits: u8| {
        let mut bytes = valid.to_vec();
        bytes[at] ^= bits;
        code(bytes.into())
    };
    assert_eq!(flipped(valid.len() - 2, 1), ErrorCode::CorruptMessage, "CRC");
    assert_eq!(flipped(16, 3), ErrorCode::InvalidRecord, "message format 1");
    assert_eq!(flipped(22, 5), ErrorCode::CorruptMessage, "unknown codec");
    assert_eq!(flipped(7, 1), ErrorCode::InvalidRecord, "base offset");
    assert_eq!(code(Bytes::new()), ErrorCode::InvalidRecord);
    assert_eq!(code(valid.slice(..valid.len() - 1)), ErrorCode::CorruptMessage);
    assert_eq!(code([&valid[..], &valid[..]].concat().into()), ErrorCode::InvalidRecord);
    let with = |edit: fn(&mut BatchHeader)| code(edited(&valid, |header, _| edit(header)));
    assert_eq!(with(|h| h.flags = BatchHeader::CONTROL), ErrorCode::InvalidRecord);
    assert_eq!(with(|h| (h.flags, h.producer) = (BatchHeader::TRANSACTIONAL, None)), ErrorCode::InvalidRecord);
    assert_eq!(with(|h| h.last_offset_delta = 3), ErrorCode::InvalidRecord);
    assert_eq!(with(|h| (h.last_offset_delta, h.records_count) = (1, 2)), ErrorCode::InvalidRecord);
    assert_eq!(with(|h| (h.last_offset_delta, h.records_count) = (3, 4)), ErrorCode::InvalidRecord);
}

#[test]
fn the_rules_limit_the_size_and_the_codec() {
    let bytes = three(Compression::Zstd);
    let code = |rules| validate(bytes.clone(), &rules).err().map(|refusal| refusal.code);
    assert_eq!(code(Rules { batch_bytes_max: bytes.len(), ..Rules::default() }), None);
    assert_eq!(code(Rules { batch_bytes_max: bytes.len() - 1, ..Rules::default() }), Some(ErrorCode::MessageTooLarge));
    assert_eq!(code(Rules { allows_zstd: false, ..Rules::default() }), Some(ErrorCode::UnsupportedCompressionType));
}

#[test]
fn invalid_records_are_listed_and_a_timestamp_error_takes_precedence() {
    let keyed = |timestamp| Owned { key: Some(vec![]), ..record(timestamp, b"") };
    let rules = Rules { requires_key: true, timestamping: Timestamping::CreateTime(10..=20), ..Rules::default() };
    let bytes = batch(&[keyed(-1), record(10, b""), keyed(20), keyed(21)], Compression::Lz4);
    let refusal = validate(bytes, &rules).unwrap_err();
    let listed: Vec<_> = refusal.records.iter().map(|error| (error.index, error.code)).collect();
    assert_eq!(listed, [(1, ErrorCode::InvalidRecord), (3, ErrorCode::InvalidTimestamp)]);
    assert_eq!(refusal.code, ErrorCode::InvalidTimestamp);
}

#[test]
fn log_append_time_replaces_every_timestamp() {
    let rules = Rules { timestamping: Timestamping::LogAppendTime(5), ..Rules::default() };
    let valid = validate(three(Compression::Gzip), &rules).unwrap();
    assert_eq!((valid.first_timestamp(), valid.max_timestamp()), (5, 5));
    assert!(consume(&valid.to_bytes(0, 0)).iter().map(|(_, record)| record.timestamp).eq([5; 3]));
}

#[test]
fn a_missing_maximum_timestamp_is_corrected() {
    let correct = three(Compression::None);
    let valid = validate(edited(&correct, |header, _| header.max_timestamp = -1), &Rules::default()).unwrap();
    assert_eq!(valid.to_bytes(0, -1), correct);
}

#[test]
fn truncated_or_extended_compressed_records_are_refused() {
    for compression in &Compression::ALL[1..] {
        let valid = three(*compression);
        for length in 0..valid.len() - BatchHeader::BYTES {
            assert_ne!(code(edited(&valid, |_, records| records.truncate(length))), ErrorCode::None, "{compression:?}");
        }
        assert_eq!(code(edited(&valid, |_, records| records.push(0))), ErrorCode::CorruptMessage, "{compression:?}");
    }
}

fn raw_snappy(records: &[Owned]) -> Bytes {
    edited(&batch(records, Compression::None), |header, records| {
        header.compression = Compression::Snappy;
        *records = snap::raw::Encoder::new().compress_vec(records).unwrap();
    })
}

fn zstd_with_window(records: &[Owned], window_log: u32) -> Bytes {
    edited(&batch(records, Compression::None), |header, records| {
        header.compression = Compression::Zstd;
        let mut zstd = zstd::Encoder::new(Vec::new(), 1).unwrap();
        zstd.window_log(window_log).unwrap();
        zstd.write_all(records).unwrap();
        *records = zstd.finish().unwrap();
    })
}

#[test]
fn a_window_is_accepted_only_while_it_holds_at_most_8_mib() {
    let megabytes = |count| vec![record(1, &vec![0; 1 << 20]); count];
    assert_eq!(code(raw_snappy(&megabytes(7))), ErrorCode::None);
    assert_eq!(code(raw_snappy(&megabytes(9))), ErrorCode::MessageTooLarge);
    assert_eq!(code(zstd_with_window(&megabytes(7), 27)), ErrorCode::None);
    assert_eq!(code(zstd_with_window(&megabytes(9), 27)), ErrorCode::MessageTooLarge);
    assert_eq!(code(zstd_with_window(&megabytes(9), 23)), ErrorCode::None);
}

#[test]
fn a_bomb_is_refused_within_bounded_memory() {
    let bomb = batch(&vec![record(1, &vec![0; 2_000_000]); 34], Compression::Zstd);
    assert_eq!(code(bomb.clone()), ErrorCode::MessageTooLarge);
    let mut reader = RecordReader::new(bomb).unwrap();
    while reader.next_record().is_ok_and(|record| record.is_some()) {
        assert!(reader.memory_bytes() <= READER_BYTES_MAX);
    }
    assert_eq!(code(batch(&[record(1, &vec![0; 3 << 20])], Compression::Zstd)), ErrorCode::MessageTooLarge);
}

#[test]
fn the_largest_accepted_record_fits_an_s2_frame() {
    let with_headers = |count| {
        let record =
            Owned { timestamp: i64::MIN, key: Some(vec![1]), value: None, headers: vec![(vec![], None); count] };
        validate(batch(&[record], Compression::None), &Rules::default())
    };
    let count = (RECORD_STORED_BYTES_MAX - 400) / 25;
    assert_eq!(with_headers(count + 5).unwrap_err().code, ErrorCode::MessageTooLarge);
    let stored = with_headers(count).unwrap().to_bytes(1 << 62, 0);
    let mut reader = S2Reader::new(stored, u64::MAX, &[b'k'; KEY_HEADER_BYTES_MAX]).unwrap();
    let stored_bytes = reader.next_record().unwrap().unwrap().stored_bytes;
    assert!((RECORD_STORED_BYTES_MAX - 100..=RECORD_STORED_BYTES_MAX).contains(&stored_bytes), "{stored_bytes}");
}

#[test]
fn validation_stops_at_its_budget() {
    let bytes = batch(&vec![record(1, &[0; 1000]); 100], Compression::Lz4);
    let mut budget = 150_000;
    assert!(validate_within(&bytes, &Rules::default(), &mut budget).is_some_and(|result| result.is_ok()));
    assert_eq!(validate_within(&bytes, &Rules::default(), &mut budget), None);
}

proptest! {
    #[test]
    fn a_corrupt_batch_is_refused_or_readable(codec in 0..5_usize, at: prop::sample::Index, byte: u8) {
        let corrupt = edited(&three(Compression::ALL[codec]), |_, records| *at.get_mut(records) = byte);
        if let Ok(valid) = validate(corrupt, &Rules::default()) {
            prop_assert!(consume(&valid.to_bytes(4, 0)).iter().map(|(offset, _)| *offset).eq(4..7));
        }
    }
}

#[test]
fn an_uncompressed_batch_gets_the_codec_of_its_topic_if_that_saves_space() {
    let stored = |value: &[u8], sent, compression| {
        let sent = build_batch(&[NewRecord { value: Some(value), ..NewRecord::default() }], sent, None);
        let stored = validate(sent, &Rules { compression, ..Rules::default() }).unwrap();
        let again = validate(stored.to_bytes(0, 0), &Rules::default()).unwrap();
        assert_eq!(again.metered_bytes(), stored.metered_bytes());
        stored.header().compression
    };
    for codec in [Compression::Gzip, Compression::Snappy, Compression::Lz4, Compression::Zstd] {
        assert_eq!(stored(&[7; 10_000], Compression::None, codec), codec);
        assert_eq!(stored(b"short", Compression::None, codec), Compression::None);
        assert_eq!(stored(&[7; 10_000], Compression::Lz4, codec), Compression::Lz4);
    }
}
