//! Stored frames for the tests of Fetch and ListOffsets.

use bytes::Bytes;
use engine::format::frame::{FLAG_SPARSE, FrameHeader, FrameKind};
use model::kafka::{BatchHeader, Compression};
use model::record::{BatchBuilder, Span};
use model::stored::{self, PayloadKind};
use model::{GroupId, Position};
use records::{NewRecord, build_batch};

/// Returns a Kafka frame that has one record for each timestamp.
pub(crate) fn kafka_frame(first_seq_num: u64, timestamps: &[i64], compression: Compression) -> (FrameHeader, Bytes) {
    let record = |timestamp: &i64| NewRecord { timestamp: *timestamp, value: Some(b"value"), ..NewRecord::default() };
    let mut batch = build_batch(&timestamps.iter().map(record).collect::<Vec<_>>(), compression, None).to_vec();
    BatchHeader::patch(&mut batch, first_seq_num, 7);
    frame(PayloadKind::Kafka, 0, first_seq_num..first_seq_num + timestamps.len() as u64, batch)
}

/// Returns a sparse frame of S2 records, each of which has a body of 100 bytes. Without records it is a gap.
pub(crate) fn s2_frame(numbers: std::ops::Range<u64>, records: impl IntoIterator<Item = u64>) -> (FrameHeader, Bytes) {
    let mut builder = BatchBuilder::new(vec![b'x'; 100].into());
    builder.push(None, Span::default(), Span::new(0, 100).unwrap()).unwrap();
    let batch = builder.finish().unwrap();
    let mut run = Vec::new();
    for seq_num in records {
        let mut out = vec![0; batch.stored_bytes_max()];
        let written =
            stored::put_record(&mut out, batch.bytes(), &batch.records()[0], Position { seq_num, timestamp: 5 });
        run.extend_from_slice(&out[..written]);
    }
    frame(PayloadKind::Sequenced, FLAG_SPARSE, numbers, run)
}

fn frame(kind: PayloadKind, flags: u16, numbers: std::ops::Range<u64>, payload: Vec<u8>) -> (FrameHeader, Bytes) {
    let header = FrameHeader {
        payload_kind: kind as u8,
        flags,
        payload_bytes: payload.len().try_into().unwrap(),
        first_seq_num: numbers.start,
        numbers_count: (numbers.end - numbers.start).try_into().unwrap(),
        ..FrameHeader::new(FrameKind::Batch, GroupId(1))
    };
    (header, payload.into())
}
