//! Unary append scenarios: the latency of sequential appends, and the throughput of small appends.

use tokio::task::JoinSet;

use super::{Context, Measurement};
use crate::client::unary::{Channel, Request};
use crate::client::{Result, Target, admin};
use crate::payload::Payload;
use crate::recorder::MeasurementWindow;
use crate::settings::Protocol;
use crate::unit::Unit;
use crate::workers::{self, LoadOutcome, WorkerContext};

/// The parameters of a unary append load.
#[derive(Debug, Clone, Copy)]
pub(super) struct UnaryLoad {
    pub(super) protocol: Protocol,
    pub(super) in_flight: usize,
    pub(super) record_bytes: usize,
    pub(super) streams: usize,
}

pub(super) fn latency(context: &Context<'_>) -> Vec<Measurement> {
    let settings = context.settings;
    let load = UnaryLoad {
        protocol: settings.unary,
        in_flight: settings.concurrency.unwrap_or(1),
        record_bytes: settings.record_bytes_or(1 << 10),
        streams: settings.streams.unwrap_or(1),
    };
    let outcome = drive(context, load);
    let p50 = outcome.load.latencies.summary().map_or(0.0, |summary| summary.p50_us);
    vec![Measurement::new("unary-latency", p50, Unit::MICROSECONDS).with_outcome(&outcome)]
}

pub(super) fn small(context: &Context<'_>) -> Vec<Measurement> {
    let outcome = drive(context, small_load(context));
    vec![
        Measurement::new("unary-small", outcome.per_second(outcome.load.operations), Unit::OPERATIONS_PER_SECOND)
            .with_outcome(&outcome),
    ]
}

pub(super) fn small_load(context: &Context<'_>) -> UnaryLoad {
    let settings = context.settings;
    UnaryLoad {
        protocol: settings.unary,
        in_flight: settings.concurrency.unwrap_or(settings.scaled(SMALL_CONCURRENCY)),
        record_bytes: settings.record_bytes_or(100),
        streams: settings.streams.unwrap_or(settings.scaled(SMALL_STREAMS)),
    }
}

/// Appends for the duration of a repetition.
pub(super) fn drive(context: &Context<'_>, load: UnaryLoad) -> LoadOutcome<()> {
    let settings = context.settings;
    let payload = Payload::single(load.record_bytes);
    let creation = workers::run(context, MeasurementWindow::unbounded(), 1, async |worker| {
        if let Err(error) = create_streams(context, load).await {
            worker.recorder.failed(&error);
        }
    });
    let window = MeasurementWindow::lasting(settings.warmup, settings.duration);
    let mut outcome = workers::run(context, window, settings.threads.min(load.in_flight), async |worker| {
        if let Err(error) = appends(context, load, &payload, &worker).await {
            worker.recorder.failed(&error);
        }
    });
    outcome.load.failures.merge(&creation.load.failures);
    outcome
}

/// Creates the streams in advance, so that tasks do not race to create them.
async fn create_streams(context: &Context<'_>, load: UnaryLoad) -> Result<()> {
    for index in 0..load.streams.min(load.in_flight) {
        admin::create_stream(&context.endpoint, &target(context, load, index)).await?;
    }
    Ok(())
}

/// Returns the stream of task `index`.
pub(super) fn target(context: &Context<'_>, load: UnaryLoad, index: usize) -> Target {
    Target::new(&context.basin, format!("unary-{}", index % load.streams))
}

/// Runs this worker's share of the channels, each with one append in flight.
pub(super) async fn appends(
    context: &Context<'_>,
    load: UnaryLoad,
    payload: &Payload,
    worker: &WorkerContext,
) -> Result<()> {
    let targets: Vec<Target> = worker.share(load.in_flight).map(|index| target(context, load, index)).collect();
    let channels = Channel::open_for(&context.endpoint, load.protocol, &targets).await?;
    let pace = worker.pace(context.settings.rate)?;
    let mut tasks = JoinSet::new();
    for (target, mut channel) in targets.iter().zip(channels) {
        let request = Request::new(&context.endpoint, load.protocol, target, payload);
        let pace = pace.clone();
        let recorder = worker.recorder.clone();
        let size = payload.size;
        tasks.spawn_local(async move {
            while let Some(due_at) = pace.next(&recorder).await {
                match channel.append(&request, size.records).await {
                    Ok(_) => recorder.succeeded(due_at, size),
                    Err(error) => {
                        recorder.failed(&error);
                        tokio::time::sleep(super::RETRY_DELAY).await;
                    }
                }
            }
        });
    }
    while tasks.join_next().await.is_some() {}
    pace.record_unsent(&worker.recorder);
    Ok(())
}

pub(super) const SMALL_CONCURRENCY: usize = 256;
/// Small appends model many independent writers.
const SMALL_STREAMS: usize = 64;
