//! Tests of the requests and the bytes with which the cache reads small streams in shared chunks.

use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::try_join_all;
use model::{GroupId, Holder, ShardId, StreamId};
use table::{FileId, FileOffset, Key, Row};
use tokio::time::Instant;

use crate::faulty_store::FaultyStore;
use crate::read_cache::ReadCache;
use crate::scatter::gather;
use crate::{
    Chunk, ChunkBuilder, ChunkId, ChunkListUpdate, ChunkSource as _, Compression, MemoryChunkStore, ReadPattern,
    TierError, TierQuery, TierRead, chunk_name, create, expect_ready,
};

const GROUP: GroupId = GroupId(1);
const STREAM: StreamId = StreamId(3);
const STREAMS_COUNT: u64 = 1000;
const RECORD_BYTES: usize = 1000;
const LATENCY: Duration = Duration::from_millis(30);

struct Tier {
    store: Arc<FaultyStore>,
    cache: Arc<ReadCache>,
    chunks_count: u32,
}

impl Tier {
    fn new() -> Self {
        let (store, bucket) = FaultyStore::bucket();
        store.set_read_latency(LATENCY);
        Self { store, cache: Arc::new(ReadCache::new(bucket, 128 << 20, None)), chunks_count: 0 }
    }

    /// Adds a chunk that has these records of each stream. Record N arrives in second N, and consists of the byte N.
    async fn add(&mut self, numbers: Range<u8>, corrupt: impl Fn(&Chunk, &mut Vec<u8>)) -> String {
        self.chunks_count += 1;
        let id = ChunkId { term: 1, number: self.chunks_count };
        let mut builder = ChunkBuilder::new(GROUP, id, Compression::None);
        for stream in (0..STREAMS_COUNT).map(StreamId) {
            numbers.clone().for_each(|number| builder.push(&row(stream, number), &[&[number; RECORD_BYTES]]).unwrap());
        }
        let (chunk, mut object) = builder.finish().unwrap().unwrap();
        corrupt(&chunk, &mut object);
        create(self.cache.bucket(), &chunk_name(GROUP, id), object.into()).await.unwrap();
        self.cache.apply(ShardId(0), GROUP, ChunkListUpdate::Add(chunk));
        chunk_name(GROUP, id)
    }

    async fn add_intact(&mut self, chunks: impl IntoIterator<Item = Range<u8>>) {
        for numbers in chunks {
            self.add(numbers, |_, _| ()).await;
        }
    }

    /// Returns the records that one read gets.
    async fn read(&self, stream: StreamId, from: u8, pattern: ReadPattern) -> Result<Vec<u8>, TierError> {
        let first = TierQuery::single_record(GROUP, stream, from.into());
        let query =
            TierQuery { arrived_s: from.into(), bytes_max: 1 << 20, records_max: 1000, frames_max: 1000, ..first };
        let verify = |frames: &Bytes| {
            let records = frames.chunks(RECORD_BYTES);
            records
                .map(|record| record.iter().all(|byte| *byte == record[0]).then_some(record[0]))
                .collect::<Option<Vec<_>>>()
        };
        Ok(self.cache.read(ShardId(0), &TierRead { query, holder: Holder::ROOT, pattern }, verify).await?.concat())
    }

    async fn read_stream(&self, numbers: Range<u8>) -> Result<Vec<u8>, TierError> {
        let arrivals_s = numbers.clone().map(u32::from).collect();
        self.read(STREAM, numbers.start, ReadPattern::Stream { arrivals_s, end_seq_num: numbers.end.into() }).await
    }
}

fn row(stream: StreamId, number: u8) -> Row {
    let bytes = RECORD_BYTES.try_into().unwrap();
    Row {
        key: Key { group: GROUP, stream, first_seq_num: number.into() },
        end_seq_num: u64::from(number) + 1,
        first_timestamp: 0,
        last_timestamp: 0,
        location: FileOffset { file: FileId(0), offset: 0 },
        span_bytes: bytes,
        frames_bytes: bytes,
        frames_count: 1,
        records_count: 1,
        metered_bytes: bytes,
        arrived_s: number.into(),
    }
}

#[tokio::test(start_paused = true)]
async fn thirty_chunks_take_three_round_trips_and_a_fraction_of_their_bytes() {
    let mut tier = Tier::new();
    tier.add_intact((0..32).map(|number| number..number + 1)).await;
    let started = Instant::now();
    assert_eq!(tier.read_stream(1..31).await, Ok((1..31).collect()));
    assert!(started.elapsed() <= 3 * LATENCY);
    assert!(tier.store.read_bytes() <= 30 * (100 << 10), "{}", tier.store.read_bytes());
}

#[tokio::test(start_paused = true)]
async fn runs_are_chained_in_order_up_to_the_first_hole() {
    let mut tier = Tier::new();
    tier.add_intact([3..4, 0..2, 1..3, 5..6]).await;
    assert_eq!(tier.read_stream(0..6).await, Ok(vec![0, 1, 1, 2, 3]), "the shard skips the duplicate");
    assert_eq!(tier.read_stream(0..3).await, Ok(vec![0, 1, 1, 2]));
}

#[tokio::test(start_paused = true)]
async fn a_download_that_hangs_does_not_withhold_the_earlier_ones() {
    let after = async |seconds| {
        tokio::time::sleep(Duration::from_secs(seconds)).await;
        Ok(seconds)
    };
    let grace = async { tokio::time::sleep(Duration::from_secs(2)).await };
    assert_eq!(gather([5, 6, 100, 1].map(after).into(), grace).await, Ok(vec![5, 6]));
}

#[tokio::test(start_paused = true)]
async fn corruption_ends_a_read_and_fails_the_next_one_with_the_name_of_the_object() {
    type Corruption = fn(&Chunk, &mut Vec<u8>);
    fn flip(object: &mut [u8], at: u64) {
        object[usize::try_from(at).unwrap()] ^= 1;
    }
    fn table_start(chunk: &Chunk, object: &[u8]) -> u64 {
        chunk.open(object).unwrap().block(0).start
    }
    let corruptions: [(_, Corruption); 6] = [
        ("trailer", |chunk, object| flip(object, chunk.bytes - 50)),
        ("block", |chunk, object| {
            let at = table_start(chunk, object) + 50;
            flip(object, at);
        }),
        ("unit directory", |chunk, object| {
            let at = table_start(chunk, object) - 50;
            flip(object, at);
        }),
        ("unit header", |_, object| flip(object, 64)),
        ("record", |_, object| flip(object, 3500)),
        ("length", |_, object| object.truncate(object.len() - 1)),
    ];
    for (part, corrupt) in corruptions {
        let mut tier = Tier::new();
        tier.add_intact([0..1, 2..3]).await;
        let name = tier.add(1..2, corrupt).await;
        assert_eq!(tier.read_stream(0..3).await, Ok(vec![0]), "{part}");
        let failed = tier.read_stream(1..3).await;
        assert!(matches!(&failed, Err(TierError::Lost(problem)) if problem.contains(&name)), "{part}: {failed:?}");
        assert_eq!(tier.read_stream(2..3).await, Ok(vec![2]), "{part}");
    }
}

#[test]
fn verification_finds_a_corrupt_unit_directory() {
    let id = ChunkId { term: 1, number: 1 };
    let mut builder = ChunkBuilder::new(GROUP, id, Compression::None);
    for stream in (0..STREAMS_COUNT).map(StreamId) {
        builder.push(&row(stream, 0), &[&[0; RECORD_BYTES]]).unwrap();
    }
    let (chunk, mut object) = builder.finish().unwrap().unwrap();
    let mut store = MemoryChunkStore::default();
    store.put(GROUP, id, object.clone());
    assert_eq!(store.verify_unit_directory(GROUP, &chunk), Ok(()));
    let directory = expect_ready(store.open(GROUP, &chunk)).unwrap().unit_directory().unwrap();
    object[usize::try_from(directory.start).unwrap()] ^= 1;
    let mut store = MemoryChunkStore::default();
    store.put(GROUP, id, object);
    assert!(store.read_frames(GROUP, &chunk).is_ok(), "a read of the whole chunk does not use the directory");
    assert!(matches!(store.verify_unit_directory(GROUP, &chunk), Err(TierError::Lost(_))));
}

#[tokio::test(start_paused = true)]
async fn a_sweep_downloads_a_chunk_once_in_large_requests() {
    let mut tier = Tier::new();
    tier.add_intact([0..4, 4..5]).await;
    for first in (0..STREAMS_COUNT).step_by(8) {
        let reads = (first..first + 8).map(|stream| tier.read(StreamId(stream), 0, ReadPattern::Sweep));
        assert!(try_join_all(reads).await.unwrap().iter().all(|records| *records == [0, 1, 2, 3]));
    }
    assert!(tier.store.read_bytes() <= 4_100_000 && tier.store.reads_count() <= 12, "{:?}", tier.store.reads_count());
}

#[tokio::test(start_paused = true)]
async fn a_sweep_of_a_few_streams_reads_only_their_units() {
    let mut tier = Tier::new();
    tier.add(0..4, |_, _| ()).await;
    for stream in (0..STREAMS_COUNT).step_by(200) {
        tier.read(StreamId(stream), 0, ReadPattern::Sweep).await.unwrap();
    }
    assert!(tier.store.read_bytes() <= 400_000, "{}", tier.store.read_bytes());
}
