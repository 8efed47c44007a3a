//! The `many-streams` and `million-streams` scenarios: append latency over very many streams compared with one stream,
//! and the memory cost per stream.

use std::cell::Cell;
use std::rc::Rc;

use tokio::task::JoinSet;

use super::{Context, Measurement};
use crate::client::unary::{Channel, Request};
use crate::client::{Result, Target};
use crate::payload::Payload;
use crate::recorder::MeasurementWindow;
use crate::unit::Unit;
use crate::workers::{self, LoadOutcome, WorkerContext};

/// A load that appends to `streams` streams in round-robin order.
#[derive(Debug, Clone, Copy)]
struct RoundRobinLoad {
    streams: usize,
    in_flight: usize,
    record_bytes: usize,
    schedule: Schedule,
}

#[derive(Debug, Clone, Copy)]
enum Schedule {
    /// This many appends per second, for the duration of a measurement.
    Rate(f64),
    /// This many appends to each stream, as fast as possible.
    Rounds(usize),
}

pub(super) fn run(context: &Context<'_>) -> Vec<Measurement> {
    let settings = context.settings;
    let quick = settings.quick;
    let streams = settings.streams.unwrap_or(if quick { 1000 } else { 100_000 });
    let rate = settings.rate.unwrap_or(if quick { 500.0 } else { 2000.0 });
    let mut creation = None;
    if context.repetition == 0 {
        context.progress.set_label(format!("many-streams: creating {streams} streams"));
        creation = Some(create(context, streams));
    }
    let in_flight = settings.concurrency.unwrap_or(RATED_CONCURRENCY);
    let load = RoundRobinLoad {
        streams,
        in_flight,
        record_bytes: settings.record_bytes_or(RECORD_BYTES),
        schedule: Schedule::Rate(rate),
    };
    context.progress.set_label("many-streams: one stream");
    let one = run_round_robin(context, RoundRobinLoad { streams: 1, ..load });
    context.progress.set_label(format!("many-streams: {streams} streams"));
    let many = run_round_robin(context, load);
    let p99 = |outcome: &LoadOutcome<()>| outcome.load.latencies.summary().map_or(0.0, |summary| summary.p99_us);
    let mut measure = Measurement::new("many-streams", p99(&many), Unit::MICROSECONDS)
        .with_outcome(&many)
        .with_baseline("append p99 to one stream", p99(&one))
        .with_extra("streams", streams as f64)
        .with_extra("rate", rate);
    measure.add_failures(&one.load.failures);
    if let Some(creation) = creation {
        measure.add_failures(&creation.load.failures);
        measure = measure.with_extra("created_per_second", creation.per_second(creation.load.operations));
    }
    vec![with_memory(context, measure)]
}

pub(super) fn create_a_million(context: &Context<'_>) -> Vec<Measurement> {
    let streams = context.settings.streams.unwrap_or(if context.settings.quick { 10_000 } else { 1_000_000 });
    let outcome = create(context, streams);
    let measure =
        Measurement::new("million-streams", outcome.per_second(outcome.load.operations), Unit::STREAMS_PER_SECOND)
            .with_outcome(&outcome)
            .with_extra("streams", streams as f64);
    vec![with_memory(context, measure)]
}

fn with_memory(context: &Context<'_>, measure: Measurement) -> Measurement {
    match context.settings.server_processes.resident_bytes() {
        Some(bytes) => measure.with_extra("server_rss_mib", bytes as f64 / f64::from(1 << 20)),
        None => measure,
    }
}

/// Creates the streams by appending once to each.
fn create(context: &Context<'_>, streams: usize) -> LoadOutcome<()> {
    fill(context, streams, 1, context.settings.record_bytes_or(RECORD_BYTES))
}

/// Appends one record to each stream in turn, `rounds` times.
pub(super) fn fill(context: &Context<'_>, streams: usize, rounds: usize, record_bytes: usize) -> LoadOutcome<()> {
    let in_flight = context.settings.concurrency.unwrap_or(CREATE_CONCURRENCY);
    run_round_robin(context, RoundRobinLoad { streams, in_flight, record_bytes, schedule: Schedule::Rounds(rounds) })
}

pub(super) fn target(basin: &str, stream: usize) -> Target {
    Target::new(basin, format!("{PREFIX}{stream:07}"))
}

fn run_round_robin(context: &Context<'_>, load: RoundRobinLoad) -> LoadOutcome<()> {
    let settings = context.settings;
    let window = match load.schedule {
        Schedule::Rate(_) => MeasurementWindow::lasting(settings.warmup, settings.duration),
        Schedule::Rounds(_) => MeasurementWindow::unbounded(),
    };
    let payload = Payload::single(load.record_bytes);
    workers::run(context, window, settings.threads.min(load.in_flight), async |worker| {
        if let Err(error) = appends(context, load, &payload, &worker).await {
            worker.recorder.failed(&error);
        }
    })
}

async fn appends(context: &Context<'_>, load: RoundRobinLoad, payload: &Payload, worker: &WorkerContext) -> Result<()> {
    let protocol = context.settings.unary;
    let channels = Channel::open_many(&context.endpoint, protocol, worker.share(load.in_flight).len()).await?;
    let share = if load.streams < worker.count { 0..load.streams } else { worker.share(load.streams) };
    let (rate, appends_count) = match load.schedule {
        Schedule::Rate(rate) => (Some(rate), None),
        Schedule::Rounds(rounds) => (None, Some(rounds * share.len())),
    };
    let pace = worker.pace(rate)?;
    let payload = Rc::new(payload.clone());
    let next_index = Rc::new(Cell::new(0));
    let failures = Rc::new(Cell::new(0));
    let mut tasks = JoinSet::new();
    for mut channel in channels {
        let pace = pace.clone();
        let payload = Rc::clone(&payload);
        let next_index = Rc::clone(&next_index);
        let failures = Rc::clone(&failures);
        let recorder = Rc::clone(&worker.recorder);
        let share = share.clone();
        let endpoint = context.endpoint.clone();
        let basin = context.basin.clone();
        tasks.spawn_local(async move {
            while let Some(due_at) = pace.next(&recorder).await {
                let index = next_index.get();
                if appends_count.is_some_and(|count| index >= count || failures.get() > CREATE_FAILURES_MAX) {
                    return;
                }
                next_index.set(index + 1);
                let stream = share.start + index % share.len();
                let request = Request::new(&endpoint, protocol, &target(&basin, stream), &payload);
                match channel.append(&request, payload.size.records).await {
                    Ok(_) => recorder.succeeded(due_at, payload.size),
                    Err(error) => {
                        failures.set(failures.get() + 1);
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

/// The prefix of the names of all streams.
pub(super) const PREFIX: &str = "many-";
const RECORD_BYTES: usize = 100;
const RATED_CONCURRENCY: usize = 64;
const CREATE_CONCURRENCY: usize = 256;
/// Number of failures after which a worker stops creating streams.
const CREATE_FAILURES_MAX: u64 = 10_000;
