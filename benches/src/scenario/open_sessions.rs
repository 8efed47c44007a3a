//! The `open-sessions` scenario: the server memory used by very many idle sessions, and their effect on append latency.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;

use tokio::task::JoinSet;

use super::unary::{self, UnaryLoad};
use super::{Context, Measurement};
use crate::client::session::{FrameWriter, MessageReader, Transport};
use crate::client::{Result, Target};
use crate::recorder::MeasurementWindow;
use crate::unit::Unit;
use crate::workers::{self, LoadOutcome, WorkerContext};

/// State shared between the threads that hold the sessions and the measuring thread.
#[derive(Debug, Default)]
struct OpenSessionsState {
    workers_ready: AtomicUsize,
    sessions_open: AtomicUsize,
    is_done: AtomicBool,
}

/// An idle session: a tailing read, or an append session that sends nothing.
enum IdleSession {
    Tail(MessageReader),
    Append { writer: FrameWriter, reader: MessageReader },
}

pub(super) fn run(context: &Context<'_>) -> Vec<Measurement> {
    let settings = context.settings;
    let load = UnaryLoad {
        protocol: settings.unary,
        in_flight: settings.concurrency.unwrap_or(1),
        record_bytes: settings.record_bytes_or(1 << 10),
        streams: 1,
    };
    context.progress.set_label("open-sessions: appending without sessions");
    let alone = unary::drive(context, load);
    let rss_before = settings.server_processes.resident_bytes();
    let state = Arc::<OpenSessionsState>::default();
    let (with_sessions, rss_with, open) = std::thread::scope(|scope| {
        let holding = scope.spawn(|| {
            workers::run(context, MeasurementWindow::unbounded(), settings.threads, async |worker| {
                if let Err(error) = hold(context, &state, &worker).await {
                    worker.recorder.failed(&error);
                }
            })
        });
        context.progress.set_label("open-sessions: opening");
        while state.workers_ready.load(Ordering::Relaxed) < settings.threads && !holding.is_finished() {
            std::thread::sleep(POLL_INTERVAL);
        }
        std::thread::sleep(if settings.quick { Duration::from_millis(500) } else { Duration::from_secs(10) });
        let rss_with = settings.server_processes.resident_bytes();
        context.progress.set_label("open-sessions: appending with sessions open");
        let with_sessions = unary::drive(context, load);
        let open = state.sessions_open.load(Ordering::Relaxed);
        state.is_done.store(true, Ordering::Relaxed);
        (with_sessions, rss_with, open)
    });
    report(settings.tails, open, &alone, &with_sessions, rss_before.zip(rss_with))
}

fn report(
    wanted: usize,
    open: usize,
    alone: &LoadOutcome<()>,
    with_sessions: &LoadOutcome<()>,
    rss: Option<(u64, u64)>,
) -> Vec<Measurement> {
    let percentile = |outcome: &LoadOutcome<()>, p99: bool| {
        outcome.load.latencies.summary().map_or(0.0, |s| if p99 { s.p99_us } else { s.p50_us })
    };
    let mut measures = Vec::new();
    for (name, p99) in [("open-sessions/p50", false), ("open-sessions/p99", true)] {
        let mut measure = Measurement::new(name, percentile(with_sessions, p99), Unit::MICROSECONDS)
            .with_outcome(with_sessions)
            .with_baseline("the same percentile without open sessions", percentile(alone, p99))
            .with_extra("sessions", open as f64);
        measure.add_failures(&alone.load.failures);
        if open < wanted {
            measure.failures += 1;
            measure.failure_kinds.insert(format!("only {open} of {wanted} sessions were open"), 1);
        }
        measures.push(measure);
    }
    if let Some((before, with)) = rss.filter(|_| open > 0) {
        let each = with.saturating_sub(before) as f64 / open as f64;
        measures
            .push(Measurement::new("open-sessions/memory", each, Unit::BYTES_EACH).with_extra("sessions", open as f64));
    }
    measures
}

/// Opens this worker's share of the sessions, half of them append sessions, and keeps them idle until the end.
async fn hold(context: &Context<'_>, state: &Arc<OpenSessionsState>, worker: &WorkerContext) -> Result<()> {
    let settings = context.settings;
    let share: Vec<usize> = worker.share(settings.tails).collect();
    let mut sessions = Vec::new();
    for connection_sessions in share.chunks(SESSIONS_PER_CONNECTION) {
        let transport = Transport::open(&context.endpoint, settings.session).await?;
        for index in connection_sessions {
            let target = Target::new(&context.basin, format!("open-{index}"));
            sessions.push(if index % 2 == 0 {
                IdleSession::Tail(transport.read(&target, "?seq_num=0").await?)
            } else {
                let (writer, reader) = transport.append(&target).await?;
                IdleSession::Append { writer, reader }
            });
            state.sessions_open.fetch_add(1, Ordering::Relaxed);
            if worker.recorder.is_over() {
                return Ok(());
            }
        }
    }
    let mut holding = JoinSet::new();
    for session in sessions {
        let state = Arc::clone(state);
        holding.spawn_local(async move {
            let (mut reader, _writer) = match session {
                IdleSession::Tail(reader) => (reader, None),
                IdleSession::Append { writer, reader } => (reader, Some(writer)),
            };
            // Drain incoming messages like a real client. A session that ends no longer counts as open.
            while let Ok(true) = reader.fill().await {
                while let Ok(Some(_)) = reader.next_message() {}
            }
            state.sessions_open.fetch_sub(1, Ordering::Relaxed);
        });
    }
    state.workers_ready.fetch_add(1, Ordering::Relaxed);
    while !state.is_done.load(Ordering::Relaxed) && !worker.recorder.is_over() {
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    // Dropping the set aborts the sessions, so their end is not counted as a failure.
    drop(holding);
    Ok(())
}

const SESSIONS_PER_CONNECTION: usize = 100;
const POLL_INTERVAL: Duration = Duration::from_millis(50);
