//! Append session scenarios: single records, full batches, and many concurrent sessions.

use std::rc::Rc;
use std::time::Duration;

use futures_util::future::try_join_all;
use tokio::task::JoinSet;

use super::{Context, Measurement};
use crate::client::pipeline::{self, SessionEnd};
use crate::client::session::{FrameWriter, MessageReader, Transport};
use crate::client::{Result, Target};
use crate::payload::Payload;
use crate::recorder::MeasurementWindow;
use crate::settings::Settings;
use crate::unit::Unit;
use crate::workers::{self, LoadOutcome, WorkerContext};

/// The number of sessions, each on its own stream, and the number of batches that each keeps in flight.
#[derive(Debug, Clone, Copy)]
pub(super) struct SessionLoad {
    pub(super) sessions: usize,
    pub(super) window: usize,
}

/// Measures single-record appends with the same total in flight, first in one session and then over several.
pub(super) fn single(context: &Context<'_>) -> Vec<Measurement> {
    let settings = context.settings;
    let in_flight = settings.concurrency.unwrap_or(SINGLE_CONCURRENCY);
    let payload = Payload::single(settings.record_bytes_or(100));
    let sessions = settings.streams.map_or_else(|| vec![1, 8], |streams| vec![streams]);
    let measure = |sessions: usize| {
        let load = SessionLoad { sessions, window: (in_flight / sessions).clamp(1, settings.session.window_max()) };
        let outcome = drive(context, load, &payload);
        let name = format!("session-single/{sessions}x{}", load.window);
        Measurement::new(name, outcome.per_second(outcome.load.records), Unit::RECORDS_PER_SECOND)
            .with_outcome(&outcome)
    };
    sessions.into_iter().map(measure).collect()
}

/// Measures one session of full batches, with the default window of S2's SDKs.
pub(super) fn bulk(context: &Context<'_>, name: &str, record_bytes: usize) -> Vec<Measurement> {
    let payload = Payload::full(context.settings.record_bytes_or(record_bytes));
    let sessions = context.settings.streams.unwrap_or(1);
    let load = SessionLoad { sessions, window: payload.window(BULK_WINDOW_BYTES) };
    vec![measured_in_mib(name, &drive_bulk(context, load, &payload))]
}

/// Measures many sessions with medium-sized batches.
pub(super) fn many(context: &Context<'_>) -> Vec<Measurement> {
    let payload = Payload::with_target_size(MANY_BATCH_BYTES, context.settings.record_bytes_or(1 << 10));
    let sessions = context.settings.streams.unwrap_or(MANY_SESSIONS);
    let load = SessionLoad { sessions, window: payload.window(MANY_WINDOW_BYTES) };
    vec![measured_in_mib("sessions-64", &drive_bulk(context, load, &payload))]
}

fn measured_in_mib(name: &str, outcome: &LoadOutcome<()>) -> Measurement {
    Measurement::new(name, outcome.mib_per_second(), Unit::MIB_PER_SECOND).with_outcome(outcome)
}

/// Appends for the duration of a repetition.
pub(super) fn drive(context: &Context<'_>, load: SessionLoad, payload: &Payload) -> LoadOutcome<()> {
    drive_until(context, load, payload, context.settings.warmup, SessionEnd::WindowEnds)
}

/// Like [`drive`], but ends early instead of filling the log of the temporary server.
fn drive_bulk(context: &Context<'_>, load: SessionLoad, payload: &Payload) -> LoadOutcome<()> {
    let (warmup, batches) = bulk_limits(context.settings, (load.sessions * payload.metered_bytes) as u64);
    drive_until(context, load, payload, warmup, batches.map_or(SessionEnd::WindowEnds, SessionEnd::BatchesSent))
}

/// Returns the warm-up of a bulk load, and the number of batches that each writer may send to the temporary server.
/// `round_bytes` is the size of one batch from every writer.
pub(super) fn bulk_limits(settings: &Settings, round_bytes: u64) -> (Duration, Option<u64>) {
    let Some(capacity) = settings.stream_bytes_max else { return (settings.warmup, None) };
    let bytes = capacity / BULK_CAPACITY_DIVISOR;
    let warmup = settings.warmup.min(Duration::from_secs_f64(bytes as f64 / BULK_BYTES_PER_SECOND_MAX));
    (warmup, Some((bytes / round_bytes).max(1)))
}

fn drive_until(
    context: &Context<'_>,
    load: SessionLoad,
    payload: &Payload,
    warmup: Duration,
    end: SessionEnd,
) -> LoadOutcome<()> {
    let settings = context.settings;
    let window = MeasurementWindow::lasting(warmup, settings.duration);
    workers::run(context, window, settings.threads.min(load.sessions), async |worker| {
        if let Err(error) = sessions(context, load, payload, end, &worker).await {
            worker.recorder.failed(&error);
        }
    })
}

async fn sessions(
    context: &Context<'_>,
    load: SessionLoad,
    payload: &Payload,
    end: SessionEnd,
    worker: &WorkerContext,
) -> Result<()> {
    let share: Vec<usize> = worker.share(load.sessions).collect();
    let pace = worker.pace(context.settings.rate)?;
    // All sessions open before any sends, because opening one would otherwise wait behind the load of the others.
    let opening = share.chunks(SESSIONS_PER_CONNECTION).map(|indexes| open(context, load, payload, indexes));
    let sessions = try_join_all(opening).await?;
    let mut running = JoinSet::new();
    for (session, payload) in sessions.into_iter().flatten() {
        let pace = pace.clone();
        let recorder = Rc::clone(&worker.recorder);
        running.spawn_local(async move {
            if let Err(error) = pipeline::drive(session, &payload, load.window, &pace, end, &recorder).await {
                recorder.failed(&error);
            }
        });
    }
    while running.join_next().await.is_some() {}
    pace.record_unsent(&worker.recorder);
    Ok(())
}

/// Opens the sessions with these indexes on one transport. Returns each with the payload for its stream.
async fn open(
    context: &Context<'_>,
    load: SessionLoad,
    payload: &Payload,
    indexes: &[usize],
) -> Result<Vec<((FrameWriter, MessageReader), Payload)>> {
    let transport = &Transport::open(&context.endpoint, context.settings.session).await?;
    let opening = indexes.iter().map(|index| async move {
        let target = Target::new(&context.basin, format!("session-{}-{index}", load.sessions));
        let session = transport.append(&target).await?;
        Ok((session, pipeline::prepare_payload(transport, &target, payload)))
    });
    try_join_all(opening).await
}

pub(super) const SINGLE_CONCURRENCY: usize = 64;
/// The default limit of S2's SDKs on unacknowledged bytes per session.
pub(super) const BULK_WINDOW_BYTES: usize = 5 << 20;
pub(super) const MANY_SESSIONS: usize = 64;
pub(super) const MANY_WINDOW_BYTES: usize = 256 << 10;
/// A repetition writes at most the capacity of the log divided by this number, because it may start when half
/// of that capacity is still in use.
const BULK_CAPACITY_DIVISOR: u64 = 3;
/// A speed that no server reaches. It shortens the warm-up, so that some of the bytes remain for the measurement.
const BULK_BYTES_PER_SECOND_MAX: f64 = 10e9;
const MANY_BATCH_BYTES: usize = 64 << 10;
const SESSIONS_PER_CONNECTION: usize = 16;
