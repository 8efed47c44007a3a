//! Probes, creates, zones and reads on a bad day.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use model::{GroupId, StreamId};
use table::{FileId, Key, Place, Row};

use crate::bucket::Unfit;
use crate::disk_cache::DiskCache;
use crate::gate::Gate;
use crate::shelf::Shelf;
use crate::weather::{Fault, Weather};
use crate::zones::Zones;
use crate::{Change, ChunkBuilder, ChunkId, Compression, Failure, ROW_BYTES, Sink as _, Wanted, create, name};

const GROUP: GroupId = GroupId(1);
const STREAM: StreamId = StreamId(1);
const ROWS: u8 = 128;
const ROW_RECORDS: u64 = 1000;

#[tokio::test]
async fn a_probe_names_what_a_bucket_lies_about() {
    let probe = async |fault| {
        let (weather, bucket) = Weather::bucket();
        weather.always(fault);
        bucket.probe("probe/1").await
    };
    assert_eq!(probe(Fault::None).await, Ok(()));
    for (fault, told) in [
        (Fault::Overwrites, "though there is one of that name"),
        (Fault::Races, "who come at once"),
        (Fault::Garbled, "another part"),
        (Fault::Stale, "does not list"),
    ] {
        let found = probe(fault).await;
        assert!(matches!(&found, Err(Unfit::Lies(why)) if why.contains(told)), "{fault:?}: {found:?}");
    }
    for fault in [Fault::Refused, Fault::Forbidden, Fault::Gone, Fault::Unheard] {
        assert!(matches!(probe(fault).await, Err(Unfit::Unreachable(_))), "{fault:?} may pass");
    }
}

#[tokio::test]
async fn a_create_that_is_tried_again_is_known_by_its_bytes() {
    for fault in [Fault::Unheard, Fault::Refused, Fault::Conflict] {
        let (weather, bucket) = Weather::bucket();
        weather.next(&[fault]);
        assert_eq!(create(&bucket, "name", "ours".into()).await, Ok(()), "{fault:?}");
        assert!(matches!(create(&bucket, "name", "hers".into()).await, Err(Failure::Lost(_))));
        assert_eq!(bucket.whole("name").await, Ok("ours".into()));
    }
}

#[tokio::test]
async fn a_bucket_that_takes_nothing_may_take_it_later() {
    for fault in [Fault::Refused, Fault::Forbidden, Fault::Gone, Fault::Conflict] {
        let (weather, bucket) = Weather::bucket();
        weather.always(fault);
        assert!(matches!(create(&bucket, "name", "ours".into()).await, Err(Failure::NotNow(_))), "{fault:?}");
    }
}

#[tokio::test]
async fn two_of_three_zones_have_all_objects_of_what_is_acknowledged() {
    let objects = ["chunk", "note"].map(|name| (name.to_owned(), Bytes::from(name)));
    let is_acknowledged = async |faults: [&[Fault]; 3]| {
        let (weathers, buckets): (Vec<_>, Vec<_>) = faults.iter().map(|_| Weather::bucket()).unzip();
        weathers.iter().zip(faults).for_each(|(weather, faults)| weather.next(faults));
        Zones::new(buckets).create(&objects).await.is_ok()
    };
    let (away, half): (&[_], &[_]) = (&[Fault::Refused; 4], &[Fault::None, Fault::Refused, Fault::Refused]);
    assert!(is_acknowledged([&[], away, &[]]).await);
    assert!(is_acknowledged([&[Fault::Hangs], &[Fault::Unheard], &[]]).await);
    assert!(!is_acknowledged([&[], away, away]).await);
    assert!(!is_acknowledged([half, half, &[]]).await);
}

/// A stream in one chunk of 32 MiB, each row of which is one byte again and again.
async fn shelf(disk: Option<DiskCache>) -> (Arc<Weather>, Arc<Shelf>) {
    let id = ChunkId { term: 1, number: 1 };
    let mut chunk = ChunkBuilder::new(GROUP, id, Compression::None);
    for byte in 0..ROWS {
        let first_seq_num = u64::from(byte) * ROW_RECORDS;
        let row = Row {
            key: Key { group: GROUP, stream: STREAM, first_seq_num },
            end_seq_num: first_seq_num + ROW_RECORDS,
            first_timestamp: 0,
            last_timestamp: 0,
            place: Place { file: FileId(0), offset: 0 },
            span_bytes: ROW_BYTES,
            frames_bytes: ROW_BYTES,
            frames_count: 1,
            records_count: ROW_RECORDS.try_into().unwrap(),
            metered_bytes: ROW_BYTES,
            arrived_s: 0,
        };
        chunk.push(&row, &[&vec![byte; ROW_BYTES as usize]]).unwrap();
    }
    let (chunk, object) = chunk.finish().unwrap().unwrap();
    let (weather, bucket) = Weather::bucket();
    create(&bucket, &name(GROUP, id), object.into()).await.unwrap();
    let shelf = Arc::new(Shelf::new(bucket, 128 << 20, disk));
    shelf.apply(GROUP, Change::Put(chunk));
    (weather, shelf)
}

async fn read(shelf: &Arc<Shelf>, seq_num: u64) -> Result<(), Failure> {
    let is_whole = |frames: &Bytes| frames.iter().all(|byte| u64::from(*byte) == seq_num / ROW_RECORDS).then_some(());
    shelf.read(Wanted::one(GROUP, STREAM, seq_num), is_whole).await
}

#[tokio::test]
async fn what_is_damaged_on_its_way_is_asked_for_again() {
    for fault in [Fault::Garbled, Fault::Truncated, Fault::Gone, Fault::Hangs] {
        // What is in the chunk comes first, and then its frames.
        for faults in [&[fault][..], &[Fault::None, fault]] {
            let (weather, shelf) = shelf(None).await;
            weather.next(faults);
            assert_eq!(read(&shelf, 5000).await, Ok(()), "{faults:?}");
        }
    }
}

#[tokio::test]
async fn what_came_damaged_is_kept_nowhere() {
    let (weather, shelf) = shelf(Some(DiskCache::new(64 << 20, tempfile::tempfile))).await;
    for seq_num in [5000, 50_000] {
        weather.always(Fault::Garbled);
        for _ in 0..3 {
            assert!(matches!(read(&shelf, seq_num).await, Err(Failure::Lost(_))));
        }
        weather.always(Fault::Forbidden);
        assert!(matches!(read(&shelf, seq_num).await, Err(Failure::NotNow(_))));
        weather.always(Fault::None);
        assert_eq!(read(&shelf, seq_num).await, Ok(()));
    }
}

#[tokio::test]
async fn each_reader_of_a_stream_finds_his_next_pages_there_though_he_takes_little_of_each() {
    let (weather, shelf) = shelf(None).await;
    for seq_num in [0, 64_000, 300, 64_300] {
        read(&shelf, seq_num).await.unwrap();
    }
    // What is in the chunk, and four pages ahead of the one that each is in.
    let all_have_come = async {
        while weather.reads_count() < 1 + 2 * 5 {
            tokio::task::yield_now().await;
        }
    };
    tokio::time::timeout(Duration::from_secs(10), all_have_come).await.unwrap();
    weather.always(Fault::Refused);
    for seq_num in [15_000, 79_000] {
        assert_eq!(read(&shelf, seq_num).await, Ok(()));
    }
}

/// Stores one chunk per second from time 1 on. Each has the next record of the stream given for it.
async fn shelf_of_small_chunks(streams: impl Iterator<Item = StreamId>) -> (Arc<Weather>, Arc<Shelf>) {
    let (weather, bucket) = Weather::bucket();
    let (shelf, mut tails) = (Arc::new(Shelf::new(bucket.clone(), 128 << 20, None)), BTreeMap::new());
    for (number, stream) in (1..).zip(streams) {
        let (id, tail) = (ChunkId { term: 1, number }, tails.entry(stream).or_insert(0));
        let row = Row {
            key: Key { group: GROUP, stream, first_seq_num: *tail },
            end_seq_num: *tail + 1,
            first_timestamp: 0,
            last_timestamp: 0,
            place: Place { file: FileId(0), offset: 0 },
            span_bytes: 64,
            frames_bytes: 64,
            frames_count: 1,
            records_count: 1,
            metered_bytes: 64,
            arrived_s: number,
        };
        *tail += 1;
        let mut chunk = ChunkBuilder::new(GROUP, id, Compression::None);
        chunk.push(&row, &[&[0; 64]]).unwrap();
        let (chunk, object) = chunk.finish().unwrap().unwrap();
        create(&bucket, &name(GROUP, id), object.into()).await.unwrap();
        shelf.apply(GROUP, Change::Put(chunk));
    }
    (weather, shelf)
}

#[tokio::test(start_paused = true)]
async fn reading_a_short_stream_fetches_no_chunk_of_another_stream() {
    let streams = (1..=80).map(|second| if second % 20 == 1 { STREAM } else { StreamId(2) });
    let (weather, shelf) = shelf_of_small_chunks(streams).await;
    for (seq_num, arrived_s) in (0..).zip([1, 21, 41, 61]) {
        shelf.read(Wanted { arrived_s, ..Wanted::one(GROUP, STREAM, seq_num) }, |_| Some(())).await.unwrap();
        // Lets read-ahead finish.
        tokio::time::sleep(Duration::from_secs(1)).await;
    }
    assert_eq!(weather.reads_count(), 4);
}

#[tokio::test(start_paused = true)]
async fn search_for_a_missing_record_is_bounded_and_fails_permanently() {
    let (weather, shelf) = shelf_of_small_chunks(std::iter::repeat_n(StreamId(2), 600)).await;
    let read = shelf.read(Wanted { arrived_s: 300, ..Wanted::one(GROUP, STREAM, 0) }, |_| Some(())).await;
    assert!(matches!(read, Err(Failure::Lost(_))), "{read:?}");
    assert_eq!(weather.reads_count(), 1 + 512);
}

#[tokio::test(start_paused = true)]
async fn bucket_receives_no_write_before_its_gate_opens() {
    let ((_, bucket), gate) = (Weather::bucket(), Gate::default());
    let gated = bucket.behind(gate.clone());
    assert!(matches!(gated.put_new("name", "x".into()).await, Err(Failure::NotNow(_))), "undecided");
    gate.close("unsafe".to_owned());
    assert!(matches!(gated.put_new("name", "x".into()).await, Err(Failure::NotNow(why)) if why.contains("unsafe")));
    assert!(matches!(bucket.whole("name").await, Err(Failure::Lost(_))));
    gate.open();
    assert_eq!(create(&gated, "name", "x".into()).await, Ok(()));
}
