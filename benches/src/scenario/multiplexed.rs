//! The `multiplexed-appends` scenario: many concurrent tasks each append one record at a time, as web handlers do.
//!
//! Each thread has one Rust client with its default settings, so the appends are idempotent and go to their leaders.

use std::cell::Cell;

use bytes::Bytes;
use client::{BasinClient, StreamClient};
use futures_util::{StreamExt as _, TryStreamExt as _, stream};

use super::{Context, Measurement};
use crate::client::Result;
use crate::payload::bodies;
use crate::recorder::{MeasurementWindow, OperationSize};
use crate::unit::Unit;
use crate::workers::{self, WorkerContext};

#[derive(Debug, Clone, Copy)]
struct Load {
    streams: usize,
    in_flight: usize,
    record_bytes: usize,
}

pub(super) fn run(context: &Context<'_>) -> Vec<Measurement> {
    let settings = context.settings;
    let load = Load {
        streams: settings.streams.unwrap_or(if settings.quick { 100 } else { 10_000 }),
        in_flight: settings.concurrency.unwrap_or(settings.scaled(CONCURRENCY)),
        record_bytes: settings.record_bytes_or(1 << 10),
    };
    let threads = settings.threads.min(load.in_flight).min(load.streams);
    let creation = workers::run(context, MeasurementWindow::unbounded(), threads, async |worker| {
        if context.repetition == 0
            && let Err(error) = create_streams(context, load, &worker).await
        {
            worker.recorder.failed(&error);
        }
    });
    let window = MeasurementWindow::lasting(settings.warmup, settings.duration);
    let outcome = workers::run(context, window, threads, async |worker| {
        if let Err(error) = append(context, load, &worker).await {
            worker.recorder.failed(&error);
        }
    });
    let rate = outcome.per_second(outcome.load.operations);
    let mut measurement = Measurement::new("multiplexed-appends", rate, Unit::OPERATIONS_PER_SECOND)
        .with_outcome(&outcome)
        .with_extra("streams", load.streams as f64);
    measurement.add_failures(&creation.load.failures);
    vec![measurement]
}

async fn create_streams(context: &Context<'_>, load: Load, worker: &WorkerContext) -> Result<()> {
    let basin = &context.endpoint.client().basin(&context.basin);
    let create = |index| async move { stream_at(basin, index).append([Bytes::new()]).await.map(drop) };
    Ok(stream::iter(worker.share(load.streams)).map(Ok).try_for_each_concurrent(CONCURRENCY, create).await?)
}

/// Appends to this worker's share of the streams in turn, with a new handle for each append.
async fn append(context: &Context<'_>, load: Load, worker: &WorkerContext) -> Result<()> {
    let basin = context.endpoint.client().basin(&context.basin);
    let body = Bytes::from(bodies(1, load.record_bytes).concat());
    let size = OperationSize { records: 1, bytes: body.len() as u64 };
    let streams = worker.share(load.streams);
    let sent_count = Cell::new(0);
    let pace = worker.pace(context.settings.rate)?;
    let task = |_| async {
        while let Some(due_at) = pace.next(&worker.recorder).await {
            let index = streams.start + sent_count.replace(sent_count.get() + 1) % streams.len();
            match stream_at(&basin, index).append([body.clone()]).await {
                Ok(_) => worker.recorder.succeeded(due_at, size),
                Err(error) => {
                    worker.recorder.failed(&error.into());
                    tokio::time::sleep(super::RETRY_DELAY).await;
                }
            }
        }
    };
    stream::iter(worker.share(load.in_flight)).for_each_concurrent(None, task).await;
    pace.record_unsent(&worker.recorder);
    Ok(())
}

fn stream_at(basin: &BasinClient, index: usize) -> StreamClient {
    basin.stream(format!("multiplexed-{index}"))
}

const CONCURRENCY: usize = 256;
