//! Reads of the streams of partitions, over one connection for all of them.

use std::ops::Range;

use anyhow::{Context, ensure};
use api::admin::{AbortedRecords, SeqNumRange};
use api::proto::decode_read_batch;
use client::{Header, ReadOptions, SequencedRecord, Start, proto};
use model::stored::StoredRecord;
use prost::Message;

use super::session::Session;
use crate::http::{ErrorResponse, HttpClient, HttpError, Request, encode, stream_path};
use crate::records::read::Read;

/// Offsets of a partition, with those that a consumer must skip.
#[derive(Debug)]
pub(super) struct Window {
    /// The offset after the last one.
    pub(super) end: u64,
    aborted: Vec<SeqNumRange>,
}

impl Window {
    /// Returns the window that ends at `end`, and includes the records of aborted transactions.
    pub(super) const fn uncommitted(end: u64) -> Self {
        Self { end, aborted: Vec::new() }
    }

    /// Returns a window at the start of `offsets`, which must end at or before the last stable offset.
    ///
    /// Its records must be read afterwards. The server lists no aborted record that has been trimmed since a read.
    pub(super) async fn committed(session: &mut Session, stream: &str, offsets: Range<u64>) -> anyhow::Result<Self> {
        let request = session.request(Request::get, &format!("aborted/{}", encode(stream)));
        let request = request.query("seq_num", offsets.start).query("end_seq_num", offsets.end);
        let aborted: AbortedRecords = session.call("list the aborted transactions", &request).await?;
        let end = aborted.next_seq_num.unwrap_or(offsets.end).min(offsets.end);
        ensure!(end > offsets.start, "the server's listing of the aborted transactions does not advance");
        Ok(Self { end, aborted: aborted.ranges })
    }

    /// Returns true if a Kafka consumer would receive a record of this window.
    pub(super) fn shows(&self, record: &StoredRecord<'_>) -> bool {
        let offset = record.position.seq_num;
        let next = self.aborted.get(self.aborted.partition_point(|range| range.end_seq_num <= offset));
        record.command().is_none() && next.is_none_or(|range| range.seq_num > offset)
    }
}

/// Returns an encoded `ReadBatch` with the first records from `start` on, or `None` if there are none.
pub(super) async fn read_batch(
    session: &Session,
    client: &mut HttpClient,
    stream: &str,
    start: u64,
    accept_gaps: bool,
) -> anyhow::Result<Option<Vec<u8>>> {
    let request = Request::get(stream_path(stream) + "/records").basin(&session.basin);
    let request = request.header("accept", "application/protobuf");
    match client.call(&request.query("seq_num", start).query("fail_on_gap", !accept_gaps)).await {
        Ok(response) if first_offset(&response.body)?.is_some() => return Ok(Some(response.body.into())),
        Err(error) if error.response().and_then(ErrorResponse::unwritten_tail).is_none() => return Err(error.into()),
        // A unary read is also empty if the next record exceeds 1 MiB, as a Kafka record may. A session has no limit.
        Ok(_) | Err(_) => {}
    }
    read_first(session, stream, ReadOptions::new(Start::SeqNum(start)).with_accept_gaps(accept_gaps)).await
}

/// Returns the offset of the first record with at least this timestamp in Unix milliseconds, if there is one.
pub(super) async fn offset_at_time(session: &Session, stream: &str, timestamp: u64) -> anyhow::Result<Option<u64>> {
    let batch =
        read_first(session, stream, ReadOptions::new(Start::Timestamp(timestamp)).with_accept_gaps(true)).await?;
    batch.map_or(Ok(None), |batch| first_offset(&batch))
}

async fn read_first(session: &Session, stream: &str, options: ReadOptions) -> anyhow::Result<Option<Vec<u8>>> {
    let stream = session.client.basin(session.basin.as_str()).stream(stream);
    let mut read = Read::new(&stream, options.with_count(1), false);
    while let Some(batch) = read.next_batch().await.map_err(HttpError::Client)? {
        if !batch.records.is_empty() {
            // A `ReadResponse` has the encoding of a `ReadBatch`.
            let records = batch.records.into_iter().map(into_proto).collect();
            return Ok(Some(proto::ReadResponse { records, ..proto::ReadResponse::default() }.encode_to_vec()));
        }
    }
    Ok(None)
}

fn into_proto(record: SequencedRecord) -> proto::SequencedRecord {
    let headers = record.headers.into_iter().map(|Header { name, value }| proto::Header { name, value }).collect();
    proto::SequencedRecord { seq_num: record.seq_num, timestamp: record.timestamp, headers, body: record.body }
}

/// Returns the records of an encoded `ReadBatch`.
pub(super) fn records_of(batch: &[u8]) -> anyhow::Result<impl Iterator<Item = anyhow::Result<StoredRecord<'_>>>> {
    Ok(decode_read_batch(batch)?.records.map(|record| record.ok().context("a record is not valid protobuf")))
}

fn first_offset(batch: &[u8]) -> anyhow::Result<Option<u64>> {
    Ok(records_of(batch)?.next().transpose()?.map(|record| record.position.seq_num))
}
