//! The `busy-readers` scenario: the latency of sequential appends while many readers read at full speed.

use std::rc::Rc;

use tokio::task::JoinSet;

use super::unary::{self, UnaryLoad};
use super::{Context, Measurement, catch_up};
use crate::client::session::Transport;
use crate::client::{Result, Target, admin};
use crate::payload::Payload;
use crate::recorder::{MeasurementWindow, Recorder};
use crate::unit::Unit;
use crate::workers::{self, LoadOutcome, WorkerContext};

pub(super) fn run(context: &Context<'_>) -> Vec<Measurement> {
    let stream = catch_up::prepare_stream(context);
    let alone = append_with_readers(context, 0, stream.records);
    let Some(without) = alone.load.latencies.summary() else {
        return vec![Measurement::new("busy-readers", 0.0, Unit::MICROSECONDS).with_outcome(&alone)];
    };
    let with_readers = append_with_readers(context, READERS, stream.records);
    let p99 = with_readers.load.latencies.summary().map_or(0.0, |summary| summary.p99_us);
    let read_bytes: u64 = with_readers.results.iter().sum();
    let mut measure = Measurement::new(format!("busy-readers/{READERS}"), p99, Unit::MICROSECONDS)
        .with_outcome(&with_readers)
        .with_baseline("append p99 without readers", without.p99_us)
        .with_extra("read_mib_per_second", read_bytes as f64 / f64::from(1 << 20) / with_readers.elapsed.as_secs_f64());
    measure.add_failures(&alone.load.failures);
    measure.add_failures(&stream.failures);
    vec![measure]
}

/// Appends sequentially while `readers` readers read a stream of `records` records. The results are the bytes that were
/// read.
fn append_with_readers(context: &Context<'_>, readers: usize, records: u64) -> LoadOutcome<u64> {
    let settings = context.settings;
    context.progress.set_label(format!("busy-readers: {readers} readers"));
    let payload = Payload::single(settings.record_bytes_or(1 << 10));
    let load = UnaryLoad { protocol: settings.unary, in_flight: 1, record_bytes: 0, streams: 1 };
    let window = MeasurementWindow::lasting(settings.warmup, settings.duration);
    workers::run(context, window, 1 + settings.threads.min(readers), async |worker| {
        let done = if worker.index == 0 {
            // The appender has its own thread, so that the readers' client-side work does not delay it.
            let alone = WorkerContext { index: 0, count: 1, recorder: Rc::clone(&worker.recorder) };
            append(context, load, &payload, &alone).await.map(|()| 0)
        } else {
            let recorder = Rc::clone(&worker.recorder);
            let reading = WorkerContext { index: worker.index - 1, count: worker.count - 1, recorder };
            read_all(context, readers, records, &reading).await
        };
        done.unwrap_or_else(|error| {
            worker.recorder.failed(&error);
            0
        })
    })
}

async fn append(context: &Context<'_>, load: UnaryLoad, payload: &Payload, worker: &WorkerContext) -> Result<()> {
    admin::create_stream(&context.endpoint, &unary::target(context, load, 0)).await?;
    unary::appends(context, load, payload, worker).await
}

/// Runs this worker's share of the readers. Each has its own connection, starts at a different offset, and wraps around
/// at the end of the stream.
async fn read_all(context: &Context<'_>, readers: usize, records: u64, worker: &WorkerContext) -> Result<u64> {
    let mut running = JoinSet::new();
    for reader in worker.share(readers) {
        let transport = Transport::open(&context.endpoint, context.settings.session).await?;
        let first = records * reader as u64 / readers as u64;
        running.spawn_local(read(transport, catch_up::target(context), first, records, Rc::clone(&worker.recorder)));
    }
    let mut read_bytes = 0;
    while let Some(done) = running.join_next().await {
        match done {
            Ok(Ok(bytes)) => read_bytes += bytes,
            Ok(Err(error)) => worker.recorder.failed(&error),
            Err(panicked) => worker.recorder.record_error(&panicked),
        }
    }
    Ok(read_bytes)
}

async fn read(
    transport: Transport,
    target: Target,
    mut from: u64,
    records: u64,
    recorder: Rc<Recorder>,
) -> Result<u64> {
    let mut read_bytes = 0;
    while !recorder.is_over() {
        let mut reader = transport.read(&target, &format!("?seq_num={from}&count={}", records - from)).await?;
        while !recorder.is_over() && reader.fill().await? {
            while let Some(message) = reader.next_message()? {
                read_bytes += message.len() as u64;
            }
        }
        from = 0;
    }
    Ok(read_bytes)
}

const READERS: usize = 100;
