//! A producer and a consumer of one partition. Each has its own connection, which follows the partition's leader.

use std::time::Instant;

use anyhow::{Result, ensure};
use bytes::Bytes;

use super::batch::Batch;
use super::cluster::{Cluster, REQUEST_TIMEOUT_MS, RETRY_DELAY, RETRY_TIME_MAX};
use super::connection::Connection;
use super::wire::{Api, BrokerError, Request, Response};
use crate::recorder::OperationSize;

/// A partition that holds only copies of `batch`.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Partition<'a> {
    pub(crate) cluster: &'a Cluster,
    pub(crate) topic: &'a str,
    pub(crate) index: i32,
    pub(crate) batch: &'a Batch,
}

/// The only producer of an empty partition. It uses `acks=all`, and is not idempotent.
#[derive(Debug)]
pub(crate) struct Producer<'a> {
    channel: Channel<'a>,
    /// The offset after the last acknowledged record.
    pub(crate) end_offset: u64,
}

impl<'a> Producer<'a> {
    pub(crate) async fn connect(partition: Partition<'a>) -> Result<Self> {
        let no_transactional_id = -1;
        let acks = -1;
        let request = Request::new(Api::PRODUCE).int16(no_transactional_id).int16(acks).int32(REQUEST_TIMEOUT_MS);
        let request = request.array(1).string(partition.topic).array(1).int32(partition.index);
        let channel = Channel::open(partition, request.bytes(&partition.batch.encoded).finish()).await?;
        Ok(Self { channel, end_offset: 0 })
    }

    /// Sends the batch, without waiting for its acknowledgement.
    pub(crate) async fn send(&mut self) -> Result<()> {
        self.channel.send().await
    }

    /// Waits for the acknowledgement of the oldest batch in flight, and checks its offset.
    pub(crate) async fn acknowledgement(&mut self) -> Result<()> {
        let base_offset = self.channel.receive(decode_produce).await?;
        // The previous leader may have stored a batch that was then sent again.
        let is_next = base_offset == self.end_offset || (self.channel.has_resent && base_offset > self.end_offset);
        ensure!(is_next, "an acknowledged offset does not follow the previous one");
        self.end_offset = base_offset.saturating_add(self.channel.partition.batch.size.records);
        Ok(())
    }
}

/// A consumer that starts at offset 0, without a consumer group. It always has one fetch in flight.
#[derive(Debug)]
pub(crate) struct Consumer<'a> {
    channel: Channel<'a>,
    /// The offset of the next record.
    pub(crate) offset: u64,
}

impl<'a> Consumer<'a> {
    pub(crate) async fn connect(partition: Partition<'a>) -> Result<Self> {
        let mut channel = Channel::open(partition, encode_fetch(partition, 0)).await?;
        channel.send().await?;
        Ok(Self { channel, offset: 0 })
    }

    /// Waits for at least one record, verifies the records, and returns their size.
    pub(crate) async fn poll(&mut self) -> Result<OperationSize> {
        let partition = self.channel.partition;
        let started_at = Instant::now();
        loop {
            let size = partition.batch.verify(self.channel.receive(decode_fetch).await?, self.offset)?;
            self.offset += size.records;
            self.channel.request = encode_fetch(partition, self.offset);
            self.channel.send().await?;
            if size.records > 0 {
                return Ok(size);
            }
            ensure!(started_at.elapsed() < RETRY_TIME_MAX, "a produced record was not delivered");
        }
    }
}

/// A connection to a partition's leader, with copies of one request in flight.
#[derive(Debug)]
struct Channel<'a> {
    partition: Partition<'a>,
    connection: Connection,
    request: Vec<u8>,
    in_flight: usize,
    has_resent: bool,
}

impl<'a> Channel<'a> {
    async fn open(partition: Partition<'a>, request: Vec<u8>) -> Result<Self> {
        let connection = partition.cluster.connect_to_leader(partition.topic, partition.index).await?;
        Ok(Self { partition, connection, request, in_flight: 0, has_resent: false })
    }

    async fn send(&mut self) -> Result<()> {
        self.in_flight += 1;
        self.connection.send(&self.request).await
    }

    /// Decodes the next response. If the leader has changed, it first sends the requests in flight to the new one.
    async fn receive<T>(&mut self, decode: fn(Response) -> Result<T>) -> Result<T> {
        let started_at = Instant::now();
        loop {
            let result = decode(self.connection.receive().await?);
            if !result.as_ref().is_err_and(BrokerError::is_leader_change) || started_at.elapsed() > RETRY_TIME_MAX {
                self.in_flight -= 1;
                return result;
            }
            tokio::time::sleep(RETRY_DELAY).await;
            let Partition { cluster, topic, index, .. } = self.partition;
            self.connection = cluster.connect_to_leader(topic, index).await?;
            self.has_resent = true;
            for _ in 0..self.in_flight {
                self.connection.send(&self.request).await?;
            }
        }
    }
}

/// Returns the base offset.
fn decode_produce(mut response: Response) -> Result<u64> {
    response.single_partition()?;
    response.offset()
}

fn encode_fetch(partition: Partition<'_>, offset: u64) -> Vec<u8> {
    let no_replica_id = -1;
    let bytes_min = 1;
    let read_uncommitted = 0;
    let request = Request::new(Api::FETCH).int32(no_replica_id).int32(FETCH_WAIT_MS).int32(bytes_min);
    let request = request.int32(FETCH_BYTES_MAX).int8(read_uncommitted).array(1).string(partition.topic);
    request.array(1).int32(partition.index).offset(offset).int32(FETCH_BYTES_MAX).finish()
}

/// Returns the record batches.
fn decode_fetch(mut response: Response) -> Result<Bytes> {
    let _throttle_ms = response.int32()?;
    response.single_partition()?;
    let _high_watermark = response.offset()?;
    let _last_stable_offset = response.offset()?;
    let _aborted_count = response.skip_array(16)?;
    response.bytes()
}

/// Long enough that a fetch is still waiting when the next record arrives, even at the lowest `--rate`.
const FETCH_WAIT_MS: i32 = 15_000;
/// The default of `max.partition.fetch.bytes`.
const FETCH_BYTES_MAX: i32 = 1 << 20;
