//! Criterion benchmarks of the shard's CPU cost per append. All I/O completes immediately.
//!
//! `cargo bench -p millrace-microbenchmarks --bench core`

use std::hint::black_box;
use std::sync::Arc;

use bytes::Bytes;
use criterion::{BenchmarkId, Criterion, Throughput};
use engine::event::{
    Append, CheckpointPart, Effect, Effects, Event, Now, Op, Reply, ReplyTo, Request, StreamSpec, TableDone, TableJob,
    Target,
};
use engine::log::{Geometry, SegmentNo};
use engine::shard::{CheckpointCopy, LogImage, Shard, ShardConfig};
use engine::stream::index::StreamIndex;
use engine::stream::op::BatchOp;
use model::placement::Placement;
use model::record::{BatchBuilder, Span};
use model::{BasinId, BasinName, Batch, Holder, Position, Routes, Slot, StreamId, StreamName};

fn main() {
    let mut criterion = Criterion::default().configure_from_args();
    for (streams, records, record_bytes) in SHAPES {
        appends(&mut criterion, streams, records, record_bytes);
    }
    index(&mut criterion);
    criterion.final_summary();
}

/// Workloads: number of streams, records per batch, and bytes per record.
const SHAPES: [(usize, usize, usize); 4] = [(1, 1, 100), (10_000, 1, 100), (1, 1000, 1000), (64, 16, 65_000)];
/// Number of appends per burst.
const BURST: usize = 64;

/// A log without segments.
struct EmptyLog;

impl LogImage for EmptyLog {
    fn segments(&self) -> Vec<SegmentNo> {
        Vec::new()
    }

    fn bytes(&self, _segment: SegmentNo) -> &[u8] {
        &[]
    }

    fn checkpoint(&self, _copy: CheckpointCopy) -> Option<&[u8]> {
        None
    }
}

/// A shard whose I/O completes immediately.
struct BenchShard {
    shard: Shard,
    effects: Effects,
    now: Now,
    acknowledged: usize,
}

impl BenchShard {
    fn new() -> Self {
        let config = ShardConfig {
            segment_bytes: 128 << 20,
            segments_max: 1 << 30,
            cache_bytes_max: 64 << 20,
            index_bytes_max: 1 << 30,
            readers_max: 1,
            basins_max: 1 << 20,
            checkpoint_log_bytes: 256 << 20,
            ..ShardConfig::for_tests(Routes::for_single_node(Placement { groups_count: 8, shards_count: 1 }))
        };
        let (shard, _) = Shard::recover(config, &EmptyLog).expect("an empty log recovers");
        let now = Now { mono_us: 1_000_000, wall_ms: 1_700_000_000_000 };
        let mut bench = Self { shard, effects: Effects::default(), now, acknowledged: 0 };
        bench.shard.start(now, &mut bench.effects);
        bench.execute_effects();
        bench
    }

    fn step(&mut self, event: Event) {
        self.shard.step(self.now, event, &mut self.effects);
    }

    /// Executes effects until the shard emits no more.
    fn execute_effects(&mut self) {
        while !self.effects.is_empty() {
            let effects: Vec<Effect> = self.effects.drain().collect();
            for effect in effects {
                match effect {
                    Effect::Reply { reply, .. } => {
                        assert!(matches!(reply, Reply::Appended(_)), "{reply:?}");
                        self.acknowledged += 1;
                    }
                    Effect::WriteExtent { lsn, .. } => self.step(Event::ExtentDurable { lsn }),
                    Effect::PrepareSegment { segment, .. } => self.step(Event::SegmentReady { segment }),
                    Effect::Checkpoint(CheckpointPart::Begin | CheckpointPart::Bytes(_) | CheckpointPart::Commit) => {
                        self.step(Event::CheckpointWritten);
                    }
                    Effect::PublishBasin(_)
                    | Effect::PublishToken(_)
                    | Effect::PublishRows(_)
                    | Effect::RaiseLevel(_)
                    | Effect::LogEviction(_)
                    | Effect::PublishLeader { .. }
                    | Effect::PublishReplicas
                    | Effect::SetTimer { .. } => {}
                    // Tables are built on another thread, and this benchmark does not read.
                    Effect::Table(TableJob::Build(_) | TableJob::Merge(_)) => {
                        self.step(Event::TableDone(TableDone::Built(None)));
                    }
                    Effect::Table(
                        TableJob::AddRows(_) | TableJob::DiscardRows | TableJob::ReplaceList(_) | TableJob::Remove(_),
                    ) => self.step(Event::TableDone(TableDone::Done)),
                    Effect::Pause => self.step(Event::Resumed),
                    Effect::ReadLog { .. }
                    | Effect::RemoveSegment(_)
                    | Effect::EraseSegment(_)
                    | Effect::ReadTable { .. }
                    | Effect::Tier(_)
                    | Effect::SendPeer { .. }
                    | Effect::SendHeartbeat { .. }
                    | Effect::SendGroup { .. } => {
                        unreachable!("the benchmark sends only appends")
                    }
                }
            }
        }
    }

    fn burst(&mut self, targets: &[Target], batch: &Batch) {
        let before = self.acknowledged;
        self.now.mono_us += 100;
        for (token, target) in (0..).zip(targets) {
            let append = Append {
                create: Some(StreamSpec { config: Arc::default(), cipher: None }),
                ..Append::new(target.clone(), batch.clone())
            };
            let reply_to = ReplyTo { worker: 0, token };
            self.step(Event::Request(Request {
                reply_to,
                arrived_us: self.now.mono_us,
                forwarded_by: None,
                op: Op::Append(append),
            }));
            self.execute_effects();
        }
        self.step(Event::BurstEnd);
        self.execute_effects();
        assert_eq!(self.acknowledged - before, targets.len(), "all are durable");
    }
}

fn appends(criterion: &mut Criterion, streams: usize, records: usize, record_bytes: usize) {
    let body = Bytes::from(vec![0x5a; record_bytes * records]);
    let mut builder = BatchBuilder::new(body);
    for record in 0..records {
        let span = Span::new(record * record_bytes, record_bytes).expect("small");
        builder.push(None, Span::default(), span).expect("within the limits");
    }
    let batch = builder.finish().expect("within the limits");
    let basin = BasinName::try_from("basin-of-benches").expect("valid");
    let routes = Routes::for_single_node(Placement { groups_count: 8, shards_count: 1 });
    let targets: Vec<Target> = (0..streams.max(BURST))
        .map(|n| {
            let stream = StreamName::try_from(format!("stream-{}", n % streams).as_str()).expect("valid");
            let group = routes.group(Slot::of(&basin, &stream));
            Target {
                group,
                basin_id: BasinId(1),
                basin: basin.clone(),
                stream,
                stream_id: None,
                create_token: model::claim::CreateToken::default(),
                holder: Holder::ANONYMOUS,
            }
        })
        .collect();
    let mut bench = BenchShard::new();
    for burst in targets.chunks(BURST) {
        bench.burst(burst, &batch);
    }
    let mut bursts = targets.as_chunks::<BURST>().0.iter().cycle();
    let mut group = criterion.benchmark_group("step");
    group.throughput(Throughput::Elements(BURST as u64));
    let shape = format!("{streams} streams, {records}x{record_bytes}");
    group.bench_function(BenchmarkId::new("64 appends, staged to acknowledged", shape), |b| {
        b.iter(|| bench.burst(bursts.next().expect("endless"), &batch));
    });
    group.finish();
}

fn index(criterion: &mut Criterion) {
    const WINDOW_BYTES: u32 = 256 << 10;
    let geometry = Geometry { segment_bytes: 128 << 20 };
    let op = |seq_num: u64| BatchOp {
        stream: StreamId(1),
        first: Position { seq_num, timestamp: seq_num },
        end: Position { seq_num: seq_num + 1, timestamp: seq_num },
        metered_bytes: 1000,
        arrived_s: 0,
        offset: 64,
        frame_bytes: 1100,
        commands: Vec::new(),
        producer: None,
        writer: None,
        is_gap: false,
    };
    let lsn = |seq_num: u64| geometry.start(SegmentNo(1)).plus(seq_num * 4096);
    let mut index = StreamIndex::default();
    let mut next = 0;
    let mut group = criterion.benchmark_group("index");
    group.bench_function("push", |b| {
        b.iter(|| {
            index.push(&op(next), black_box(lsn(next)), WINDOW_BYTES, geometry);
            next += 1;
        });
    });
    let mut full = StreamIndex::default();
    for seq_num in 0..1_000_000 {
        full.push(&op(seq_num), lsn(seq_num), WINDOW_BYTES, geometry);
    }
    let mut seq_num = 0_u64;
    group.bench_function(BenchmarkId::new("find by number", full.entries().len()), |b| {
        b.iter(|| {
            seq_num = (seq_num + 7919) % 1_000_000;
            full.entry_of(black_box(seq_num))
        });
    });
    group.bench_function(BenchmarkId::new("find by timestamp", full.entries().len()), |b| {
        b.iter(|| {
            seq_num = (seq_num + 7919) % 1_000_000;
            full.entry_of_timestamp(black_box(seq_num))
        });
    });
    group.finish();
}
