//! The `idle-tails` scenario: the server's CPU use with very many tailing readers and no appends.

use std::rc::Rc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use tokio::task::JoinSet;

use super::{Context, Measurement};
use crate::client::session::Transport;
use crate::client::{ClientError, Result, Target};
use crate::recorder::{MeasurementWindow, OperationSize};
use crate::unit::Unit;
use crate::workers::{self, WorkerContext};

/// State shared between the measuring thread and the threads that hold the readers.
#[derive(Debug, Default)]
struct IdleTailsState {
    workers_ready: AtomicUsize,
    is_done: AtomicBool,
}

pub(super) fn run(context: &Context<'_>) -> Vec<Measurement> {
    let settings = context.settings;
    let tails = settings.tails;
    context.progress.set_label(format!("idle-tails: opening {tails} reads"));
    let state = IdleTailsState::default();
    // Worker 0 only measures, and mostly sleeps.
    let workers_count = settings.threads + 1;
    let outcome = workers::run(context, MeasurementWindow::unbounded(), workers_count, async |worker| {
        if worker.index == 0 {
            let cpu = measure(context, workers_count - 1, &state, &worker).await;
            state.is_done.store(true, Ordering::Relaxed);
            return Some(cpu);
        }
        let share = tails * (worker.index - 1) / (workers_count - 1)..tails * worker.index / (workers_count - 1);
        if let Err(error) = hold(context, share, &state, &worker).await {
            worker.recorder.failed(&error);
        }
        None
    });
    let cores = outcome.results.iter().find_map(|result| *result).flatten();
    let measure = match cores {
        Some(cores) => Measurement::new("idle-tails", cores * 100.0, Unit::PERCENT_OF_A_CORE),
        None => Measurement::new("idle-tails", tails as f64, Unit::READS_UNMEASURED),
    };
    let mut measure = measure.with_outcome(&outcome).with_extra("tails", tails as f64);
    // Heartbeats are not responses to requests, so they have no latency.
    measure.latency = None;
    if let Some(bytes) = settings.server_processes.resident_bytes() {
        measure = measure.with_extra("server_rss_mib", bytes as f64 / f64::from(1 << 20));
    }
    vec![measure]
}

/// Returns the CPU cores that the idle server uses, or `None` if its process ID is unknown.
async fn measure(
    context: &Context<'_>,
    workers_count: usize,
    state: &IdleTailsState,
    worker: &WorkerContext,
) -> Option<f64> {
    let quick = context.settings.quick;
    while state.workers_ready.load(Ordering::Relaxed) < workers_count && !worker.recorder.is_over() {
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    context.progress.set_label("idle-tails: settling");
    sleep_unless_over(if quick { Duration::from_millis(500) } else { Duration::from_secs(10) }, worker).await;
    context.progress.set_label("idle-tails: measuring");
    let cpu_time = || context.settings.server_processes.cpu_time();
    let begin = Instant::now();
    let before = cpu_time();
    sleep_unless_over(if quick { Duration::from_secs(2) } else { Duration::from_secs(30) }, worker).await;
    Some((cpu_time()?.saturating_sub(before?)).as_secs_f64() / begin.elapsed().as_secs_f64())
}

async fn sleep_unless_over(duration: Duration, worker: &WorkerContext) {
    let ends = Instant::now() + duration;
    while Instant::now() < ends && !worker.recorder.is_over() {
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// Opens this worker's reads and keeps them open until the measurement is done.
async fn hold(
    context: &Context<'_>,
    tails: std::ops::Range<usize>,
    state: &IdleTailsState,
    worker: &WorkerContext,
) -> Result<()> {
    let streams = context.settings.streams.unwrap_or(context.settings.tails);
    let mut opening = JoinSet::new();
    let mut holding = JoinSet::new();
    let all: Vec<usize> = tails.collect();
    for connection_tails in all.chunks(TAILS_PER_CONNECTION) {
        let connection_tails = connection_tails.to_vec();
        let transport = Transport::open(&context.endpoint, context.settings.session).await?;
        let basin = context.basin.clone();
        let recorder = Rc::clone(&worker.recorder);
        opening.spawn_local(async move {
            let mut readers = Vec::with_capacity(connection_tails.len());
            for index in connection_tails {
                let target = Target::new(&basin, format!("idle-{}", index % streams));
                match transport.read(&target, "?seq_num=0").await {
                    Ok(reader) => readers.push(reader),
                    Err(error) => recorder.failed(&error),
                }
                if recorder.is_over() {
                    break;
                }
            }
            readers
        });
    }
    while let Some(opened) = opening.join_next().await {
        let Ok(readers) = opened else { continue };
        for mut reader in readers {
            let recorder = Rc::clone(&worker.recorder);
            holding.spawn_local(async move {
                let ended = async {
                    while reader.fill().await? {
                        while reader.next_message()?.is_some() {
                            recorder.succeeded(Instant::now(), OperationSize { records: 0, bytes: 0 });
                        }
                    }
                    Err::<(), _>(ClientError::Closed)
                };
                if let Err(error) = ended.await {
                    recorder.failed(&error);
                }
            });
        }
    }
    state.workers_ready.fetch_add(1, Ordering::Relaxed);
    while !state.is_done.load(Ordering::Relaxed) && !worker.recorder.is_over() {
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    // Dropping the set aborts the readers, so their end is not counted as a failure.
    drop(holding);
    Ok(())
}

const TAILS_PER_CONNECTION: usize = 100;
const POLL_INTERVAL: Duration = Duration::from_millis(50);
