//! The `tail-fanout` scenario: many readers tail a stream that is written at a steady rate. It measures reader lag and
//! append latency.

use std::cell::Cell;
use std::rc::Rc;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use tokio::task::JoinSet;

use super::{Context, Measurement};
use crate::client::pipeline::{self, SessionEnd};
use crate::client::read::ReadVerifier;
use crate::client::session::{MessageReader, Transport};
use crate::client::{ClientError, Result, Target, admin};
use crate::payload::Payload;
use crate::recorder::MeasurementWindow;
use crate::unit::Unit;
use crate::workers::{self, LoadOutcome, WorkerContext};

/// State shared between the writer's thread and the readers' thread.
#[derive(Debug, Default)]
struct FanoutState {
    is_created: AtomicBool,
    readers_open: AtomicUsize,
    /// The sequence number after the last record once the writer has finished, and 0 before that.
    end: AtomicU64,
}

/// The lag of one reader when the writer finished.
#[derive(Debug, Clone, Copy)]
struct Lag {
    records: u64,
    /// Time taken to read the remaining records. It exceeds [`CAUGHT_UP_MAX`] if the reader gave up.
    caught_up_after: Duration,
}

pub(super) fn run(context: &Context<'_>) -> Vec<Measurement> {
    let payload = Payload::with_target_size(BATCH_BYTES, context.settings.record_bytes_or(1 << 10));
    let alone = append_with(context, &payload, 0);
    let Some(without) = alone.load.latencies.summary() else {
        return vec![Measurement::new("tail-fanout", 0.0, Unit::MICROSECONDS).with_outcome(&alone)];
    };
    let mut measures = Vec::new();
    for readers in READERS {
        if context.stop.is_set() {
            break;
        }
        let outcome = append_with(context, &payload, readers);
        let p99 = outcome.load.latencies.summary().map_or(0.0, |summary| summary.p99_us);
        let lags = || outcome.results.iter().flatten();
        let lag_records = lags().map(|lag| lag.records).max().unwrap_or(0);
        let slowest = lags().map(|lag| lag.caught_up_after).max().unwrap_or_default();
        let kept_up = lags().filter(|lag| lag.caught_up_after < KEPT_UP_WITHIN).count();
        let mut measure = Measurement::new(format!("tail-fanout/{readers}"), p99, Unit::MICROSECONDS)
            .with_outcome(&outcome)
            .with_baseline("append p99 without readers", without.p99_us)
            .with_extra("written_mib_per_second", outcome.mib_per_second())
            .with_extra("readers", readers as f64)
            .with_extra("readers_that_kept_up", kept_up as f64)
            .with_extra("lag_records_max", lag_records as f64)
            .with_extra("caught_up_after_ms_max", slowest.as_secs_f64() * 1e3);
        measure.add_failures(&alone.load.failures);
        measures.push(measure);
    }
    measures
}

/// Appends while `readers` readers tail the stream. The writer has its own thread, so that the readers' client-side
/// work does not delay it.
fn append_with(context: &Context<'_>, payload: &Payload, readers: usize) -> LoadOutcome<Vec<Lag>> {
    let settings = context.settings;
    context.progress.set_label(format!("tail-fanout: {readers} readers"));
    let target = Target::new(&context.basin, format!("fanout-{readers}"));
    let window = MeasurementWindow::lasting(settings.warmup, settings.duration);
    let state = FanoutState::default();
    workers::run(context, window, if readers == 0 { 1 } else { 2 }, async |worker| {
        let result = if worker.index == 0 {
            let end = write(context, payload, &target, readers, &state, &worker).await;
            // Release the readers even after an error. They fail if nothing was written.
            state.end.store(end.as_ref().copied().unwrap_or(0).max(1), Ordering::Relaxed);
            end.map(|_| Vec::new())
        } else {
            read_all(context, &target, readers, &state, &worker).await
        };
        result.unwrap_or_else(|error| {
            worker.recorder.failed(&error);
            Vec::new()
        })
    })
}

async fn write(
    context: &Context<'_>,
    payload: &Payload,
    target: &Target,
    readers: usize,
    state: &FanoutState,
    worker: &WorkerContext,
) -> Result<u64> {
    let settings = context.settings;
    admin::create_stream(&context.endpoint, target).await?;
    state.is_created.store(true, Ordering::Relaxed);
    let transport = Transport::open(&context.endpoint, settings.session).await?;
    let session = transport.append(target).await?;
    let payload = &pipeline::prepare_payload(&transport, target, payload);
    while state.readers_open.load(Ordering::Relaxed) < readers && !worker.recorder.is_over() {
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
    let rate = settings.rate.unwrap_or(BYTES_PER_SECOND / payload.size.bytes as f64);
    // The writer produces the whole rate, because the readers' thread does not append.
    let pace = WorkerContext { index: 0, count: 1, recorder: Rc::clone(&worker.recorder) }.pace(Some(rate))?;
    let window = payload.window(super::sessions::BULK_WINDOW_BYTES);
    let end = pipeline::drive(session, payload, window, &pace, SessionEnd::WindowEnds, &worker.recorder).await?;
    pace.record_unsent(&worker.recorder);
    Ok(end)
}

async fn read_all(
    context: &Context<'_>,
    target: &Target,
    readers: usize,
    state: &FanoutState,
    worker: &WorkerContext,
) -> Result<Vec<Lag>> {
    // Each reader has its own connection, like a separate process.
    while !state.is_created.load(Ordering::Relaxed) && !worker.recorder.is_over() {
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    let mut sessions = Vec::new();
    for _ in 0..readers {
        let transport = Transport::open(&context.endpoint, context.settings.session).await?;
        sessions.push(transport.read(target, "?seq_num=0").await?);
        state.readers_open.fetch_add(1, Ordering::Relaxed);
    }
    let ended = Rc::new(Cell::new(0));
    let mut running = JoinSet::new();
    for reader in sessions {
        running.spawn_local(follow(reader, Rc::clone(&ended)));
    }
    let mut lags = Vec::new();
    loop {
        tokio::select! {
            lag = running.join_next() => match lag {
                Some(Ok(Ok(lag))) => lags.push(lag),
                Some(Ok(Err(error))) => worker.recorder.failed(&error),
                Some(Err(panicked)) => worker.recorder.record_error(&panicked),
                None => return Ok(lags),
            },
            () = tokio::time::sleep(POLL_INTERVAL), if ended.get() == 0 => ended.set(state.end.load(Ordering::Relaxed)),
        }
    }
}

/// Reads until all written records have arrived. `end` is 0 until the writer has finished.
async fn follow(mut reader: MessageReader, end: Rc<Cell<u64>>) -> Result<Lag> {
    let mut verifier = ReadVerifier::starting_at(0, Vec::new());
    // The lag in records when the writer finished, and the time at which that was noticed.
    let mut behind: Option<(u64, Instant)> = None;
    loop {
        while let Some(message) = reader.next_message()? {
            verifier.verify_batch(&message)?;
        }
        if end.get() > 0 {
            let left = end.get().saturating_sub(verifier.next_seq_num());
            let (records, since) = *behind.get_or_insert_with(|| (left, Instant::now()));
            if left == 0 {
                return Ok(Lag { records, caught_up_after: since.elapsed() });
            }
            if since.elapsed() > CAUGHT_UP_MAX {
                // Falling behind is a result, not a failure.
                return Ok(Lag { records, caught_up_after: since.elapsed() });
            }
        }
        // A reader at the tail receives no more data, so it must poll `end`.
        if let Ok(more) = tokio::time::timeout(POLL_INTERVAL, reader.fill()).await
            && !more?
        {
            return Err(ClientError::Closed);
        }
    }
}

const READERS: [usize; 2] = [4, 16];
const BYTES_PER_SECOND: f64 = 50.0 * 1_048_576.0;
const BATCH_BYTES: usize = 64 << 10;
const POLL_INTERVAL: Duration = Duration::from_millis(10);
const KEPT_UP_WITHIN: Duration = Duration::from_secs(1);
const CAUGHT_UP_MAX: Duration = Duration::from_secs(5);
