//! Fuzzes Kafka record batches. A batch is either refused, or can be converted for S2 readers and compacted.

use bytes::Bytes;
use model::kafka::BatchHeader;
use model::limits::RECORD_STORED_BYTES_MAX;
use model::stored::StoredRecords;
use records::{
    DEFAULT_KEY_HEADER, KafkaWriter, KeyedRecord, Retained, Rules, S2Reader, retain_kafka, retain_stored, validate,
};

/// Runs the target. The input is one batch, whose length and CRC are corrected first.
pub fn record_batches(input: &[u8]) {
    let _ = validate(Bytes::copy_from_slice(input), &Rules::default());
    let Ok(valid) = validate(with_valid_checksum(input), &Rules::default()) else { return };
    let stored = valid.to_bytes(0, 0);
    let run = to_s2(stored.clone(), 0);
    let positions: Vec<_> = StoredRecords::new(&run).map(|record| record.expect("a record parses").position).collect();
    assert!(positions.iter().map(|position| position.seq_num).eq(0..valid.header().records_count.into()));
    assert!(positions.is_sorted_by_key(|position| position.timestamp));
    check_round_trip(&run);
    check_compaction(stored, &run);
}

fn with_valid_checksum(input: &[u8]) -> Bytes {
    let mut batch = input.to_vec();
    if batch.len() >= BatchHeader::BYTES {
        let length = batch.len() as u32 - 12;
        let crc = crc32c::crc32c(&batch[BatchHeader::CRC_START..]);
        batch[8..12].copy_from_slice(&length.to_be_bytes());
        batch[17..21].copy_from_slice(&crc.to_be_bytes());
    }
    batch.into()
}

fn to_s2(batch: Bytes, first_timestamp: u64) -> Vec<u8> {
    let mut reader = S2Reader::new(batch, first_timestamp, DEFAULT_KEY_HEADER).expect("a valid batch opens");
    let mut run = Vec::new();
    while let Some(record) = reader.next_record().expect("a valid batch is readable") {
        let before = run.len();
        record.encode(&mut run);
        assert_eq!(run.len() - before, record.stored_bytes);
        assert!(record.stored_bytes <= RECORD_STORED_BYTES_MAX);
    }
    run
}

fn check_round_trip(run: &[u8]) {
    let mut writer = KafkaWriter::new(DEFAULT_KEY_HEADER, 0);
    writer.push_run(run).expect("converted records are intact");
    let mut batches = Bytes::from(writer.finish());
    let mut again = Vec::new();
    let mut timestamp = 0;
    while !batches.is_empty() {
        let header = BatchHeader::parse(&batches).expect("a written header parses");
        again.extend(to_s2(batches.split_to(header.batch_bytes as usize), timestamp));
        timestamp = timestamp.max(u64::try_from(header.max_timestamp).unwrap_or(0));
    }
    assert_eq!(again, run);
}

fn check_compaction(batch: Bytes, run: &[u8]) {
    let keep = |record: &KeyedRecord<'_>| record.position.seq_num % 3 != 1;
    match (retain_kafka(batch, 0, keep), retain_stored(run, DEFAULT_KEY_HEADER, keep)) {
        (Ok(Retained::All), Ok(Retained::All)) => {}
        (Ok(Retained::Part(batches)), Ok(Retained::Part(expected))) => {
            let batches = batches.map(|batch| batch.expect("a valid batch can be rebuilt"));
            let converted = batches.flat_map(|batch| to_s2(batch.payload.into(), batch.first.timestamp));
            assert_eq!(converted.collect::<Vec<_>>(), expected.payload);
        }
        different => panic!("the encodings disagree: {different:?}"),
    }
}
