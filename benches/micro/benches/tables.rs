//! Criterion benchmarks of the on-disk index tables: bytes per row, lookups and merges.
//!
//! Run with `cargo bench -p millrace-microbenchmarks --bench tables`.

use std::collections::BTreeMap;
use std::hint::black_box;
use std::sync::Arc;

use criterion::{BenchmarkId, Criterion, Throughput};
use model::{GroupId, StreamId};
use table::{
    Block, BlockCache, BlockId, CursorStep, FileId, FileOffset, Key, Lookup, Merge, MergeProgress, Row, Seek, SeekGoal,
    Table, TableBuilder, TableId,
};

fn main() {
    let mut criterion = Criterion::default().configure_from_args();
    for (shape, rows) in [("busy", busy as fn(u64) -> Vec<Row>), ("many", many), ("idle", idle)] {
        bench_one_segment(&mut criterion, shape, rows);
        bench_eight_segments(&mut criterion, shape, rows);
    }
    criterion.final_summary();
}

/// Returns the rows of 64 streams that fill a segment together. Each row spans about 256 KiB.
fn busy(segment: u64) -> Vec<Row> {
    let row = |stream: u64, window: u64| Row {
        end_seq_num: 400 * (512 * segment + window) + 400,
        last_timestamp: time(segment) + 40 * window + 39,
        span_bytes: 255_000 + noise(stream * window, 7000),
        frames_bytes: 3900 + noise(stream * window, 200),
        frames_count: 3,
        records_count: 400,
        metered_bytes: 3600 + noise(stream, 200),
        ..single_record_row(
            stream,
            400 * (512 * segment + window),
            segment,
            262_144 * window,
            time(segment) + 40 * window,
        )
    };
    (0..64).flat_map(|stream| (0..512).map(move |window| row(stream, window))).collect()
}

/// Returns the rows of 100,000 streams that take turns appending 100 B. Each append has its own row.
fn many(segment: u64) -> Vec<Row> {
    let row = |stream: u64, turn: u64| Row {
        span_bytes: 180,
        frames_bytes: 180,
        metered_bytes: 108,
        ..single_record_row(
            stream,
            8 * segment + turn,
            segment,
            16_000_000 * turn + 160 * stream,
            time(segment) + 2500 * turn + stream / 40,
        )
    };
    (0..100_000).flat_map(|stream| (0..8).map(move |turn| row(stream, turn))).collect()
}

/// Returns one record for each of 700,000 streams, which append in a different order than they were created.
fn idle(segment: u64) -> Vec<Row> {
    let row = |stream: u64| {
        let turn = u64::from(noise(stream, 700_000));
        let size = 120 + noise(stream, 100);
        Row {
            span_bytes: size,
            frames_bytes: size,
            metered_bytes: size - 70,
            ..single_record_row(stream, u64::from(noise(stream, 300)), segment, 190 * turn, time(segment) + turn / 30)
        }
    };
    (0..700_000).map(|stream| row(8 * stream + segment)).collect()
}

/// Returns a row with a single record.
fn single_record_row(stream: u64, first_seq_num: u64, segment: u64, offset: u64, timestamp: u64) -> Row {
    Row {
        key: Key { group: GroupId(1), stream: StreamId(stream << 32 | stream), first_seq_num },
        end_seq_num: first_seq_num + 1,
        first_timestamp: timestamp,
        last_timestamp: timestamp,
        location: FileOffset { file: FileId(segment), offset: 4160 + offset },
        span_bytes: 1,
        frames_bytes: 1,
        frames_count: 1,
        records_count: 1,
        metered_bytes: 0,
        arrived_s: u32::try_from(timestamp / 1000).expect("before 2106"),
    }
}

const fn time(segment: u64) -> u64 {
    1_767_225_600_000 + segment * 20_480
}

/// Returns a deterministic pseudo-random number less than `below`.
fn noise(seed: u64, below: u32) -> u32 {
    u32::try_from((seed + 1).wrapping_mul(0x9e37_79b9_7f4a_7c15) >> 32).expect("32 bits") % below
}

/// Tables whose images are in memory.
#[derive(Default)]
struct Disk(BTreeMap<TableId, (Arc<Table>, Vec<u8>)>);

impl Disk {
    fn write(&mut self, id: u64, rows: &[Row]) -> Arc<Table> {
        let image = build(id, rows);
        let table = Arc::new(Table::open(&image).expect("just built"));
        self.0.insert(TableId(id), (table.clone(), image));
        table
    }

    fn block(&self, at: BlockId) -> Block {
        let (table, image) = &self.0[&at.table];
        let start = at.block as usize * table::BLOCK_BYTES;
        table.block(at.block, &image[start..start + table::BLOCK_BYTES]).expect("just built")
    }
}

fn build(id: u64, rows: &[Row]) -> Vec<u8> {
    let mut builder = TableBuilder::new(TableId(id), 0);
    rows.iter().for_each(|row| builder.push(row).expect("sorted"));
    builder.finish().expect("has rows").bytes
}

fn bench_one_segment(criterion: &mut Criterion, shape: &str, rows: fn(u64) -> Vec<Row>) {
    let rows = rows(1);
    let mut disk = Disk::default();
    let table = disk.write(1, &rows);
    let image_bytes = table.info().image_bytes();
    println!(
        "{shape}: {} rows, {:.1} bytes per row, {:.2} bytes of memory per row",
        rows.len(),
        image_bytes as f64 / rows.len() as f64,
        table.memory_bytes() as f64 / rows.len() as f64
    );
    let mut group = criterion.benchmark_group("table");
    group.throughput(Throughput::Bytes(image_bytes));
    group.bench_function(BenchmarkId::new("build", shape), |b| b.iter(|| build(1, black_box(&rows))));
    group.throughput(Throughput::Bytes(table::BLOCK_BYTES as u64));
    group.bench_function(BenchmarkId::new("verify a block", shape), |b| {
        b.iter(|| disk.block(black_box(BlockId { table: TableId(1), block: 3 })));
    });
    group.throughput(Throughput::Elements(1));
    let blocks: Vec<_> =
        (0..table.info().blocks_count).map(|block| disk.block(BlockId { table: TableId(1), block })).collect();
    let mut keys = keys(&rows);
    group.bench_function(BenchmarkId::new("search, blocks in memory", shape), |b| {
        b.iter(|| {
            let key = keys.next().expect("the iterator is infinite");
            blocks[table.search(&key) as usize].rows_from(&key).next()
        });
    });
    group.finish();
}

/// Returns an infinite sequence of row keys in random order.
fn keys(rows: &[Row]) -> impl Iterator<Item = Key> {
    (0u64..).map(|at| rows[noise(at, u32::try_from(rows.len()).expect("the row count fits in u32")) as usize].key)
}

fn bench_eight_segments(criterion: &mut Criterion, shape: &str, rows: fn(u64) -> Vec<Row>) {
    let mut disk = Disk::default();
    let tables: Vec<_> = (1..=8).map(|segment| disk.write(segment, &rows(segment))).collect();
    let image_bytes: u64 = tables.iter().map(|table| table.info().image_bytes()).sum();
    let mut group = criterion.benchmark_group("tables");
    group.throughput(Throughput::Elements(1));
    let rows = rows(4);
    let mut cache = BlockCache::new(256 << 20);
    let mut keys = keys(&rows);
    group.bench_function(BenchmarkId::new("look up in eight, cached", shape), |b| {
        b.iter(|| {
            let Key { group, stream, first_seq_num } = keys.next().expect("the iterator is infinite");
            let seek = Seek { group, stream, from_seq_num: first_seq_num, goal: SeekGoal::Any };
            let mut lookup = Lookup::new(seek, tables.iter().rev().cloned());
            loop {
                match lookup.step(|at| cache.get(at), |_| true, &mut u32::MAX.clone()) {
                    CursorStep::NeedBlock(at) => cache.insert(at, disk.block(at)),
                    found @ (CursorStep::Found(_) | CursorStep::Done | CursorStep::Paused) => break found,
                }
            }
        });
    });
    group.throughput(Throughput::Bytes(image_bytes));
    group.sample_size(10);
    group.bench_function(BenchmarkId::new("merge eight", shape), |b| {
        b.iter(|| {
            let mut merge = Merge::new(tables.iter().cloned(), TableBuilder::new(TableId(9), 1));
            let mut bytes = 0;
            loop {
                match merge.step(|at| Some(disk.block(at)), |_| true, &mut 4096) {
                    MergeProgress::NeedBlock(_) | MergeProgress::Paused => bytes += merge.take().len(),
                    MergeProgress::Done => break bytes + merge.finish().map_or(0, |built| built.bytes.len()),
                }
            }
        });
    });
    group.finish();
}
