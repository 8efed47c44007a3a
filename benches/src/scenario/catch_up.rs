//! The `catch-up` scenario: one session reads a long stream from the start, or several sessions each read a part. Every
//! record is verified.

use std::ops::Range;
use std::rc::Rc;
use std::time::Instant;

use tokio::task::JoinSet;

use super::{Context, Measurement};
use crate::client::pipeline::{self, SessionEnd};
use crate::client::read::ReadVerifier;
use crate::client::session::Transport;
use crate::client::{ClientError, Result, Target};
use crate::pace::Pace;
use crate::payload::Payload;
use crate::recorder::{Failures, MeasurementWindow, Recorder};
use crate::unit::Unit;
use crate::workers::{self, WorkerContext};

/// The stream that the scenario reads.
pub(super) struct PreparedStream {
    pub(super) records: u64,
    /// The write throughput in MiB/s, present only in the first repetition.
    mib_per_second: Option<f64>,
    pub(super) failures: Failures,
}

/// Writes the stream in the first repetition. Later repetitions reuse it.
pub(super) fn prepare_stream(context: &Context<'_>) -> PreparedStream {
    let payload = payload(context);
    let batches = context.settings.catch_up_bytes.div_ceil(payload.size.bytes).max(1);
    let mut written =
        PreparedStream { records: batches * payload.size.records, mib_per_second: None, failures: Failures::default() };
    if context.repetition == 0 {
        context.progress.set_label("writing the stream to read");
        let outcome = workers::run(context, MeasurementWindow::unbounded(), 1, async |worker| {
            write(context, &payload, batches, &worker).await
        });
        written.mib_per_second = Some(outcome.mib_per_second());
        written.failures = outcome.load.failures;
    }
    written
}

pub(super) fn run(context: &Context<'_>) -> Vec<Measurement> {
    let written = prepare_stream(context);
    context.progress.set_label("catch-up: reading");
    let sessions = context.settings.concurrency.unwrap_or(1);
    let outcome =
        workers::run(context, MeasurementWindow::unbounded(), context.settings.threads.min(sessions), async |worker| {
            if let Err(error) = read_parts(context, written.records, sessions, &worker).await {
                worker.recorder.failed(&error);
            }
        });
    let mut measure =
        Measurement::new("catch-up", outcome.mib_per_second(), Unit::MIB_PER_SECOND).with_outcome(&outcome);
    // Latency is not meaningful for the batches of a read.
    measure.latency = None;
    measure.add_failures(&written.failures);
    match written.mib_per_second {
        Some(mib) => vec![measure.with_extra("write_mib_per_second", mib)],
        None => vec![measure],
    }
}

pub(super) fn target(context: &Context<'_>) -> Target {
    Target::new(&context.basin, "catch-up")
}

fn payload(context: &Context<'_>) -> Payload {
    Payload::full(context.settings.record_bytes_or(1 << 10))
}

async fn write(context: &Context<'_>, payload: &Payload, batches: u64, worker: &WorkerContext) {
    let written = async {
        let transport = Transport::open(&context.endpoint, context.settings.session).await?;
        let session = transport.append(&target(context)).await?;
        let payload = &pipeline::prepare_payload(&transport, &target(context), payload);
        let window = payload.window(super::sessions::BULK_WINDOW_BYTES);
        pipeline::drive(session, payload, window, &Pace::Closed, SessionEnd::BatchesSent(batches), &worker.recorder)
            .await
    };
    if let Err(error) = written.await {
        worker.recorder.failed(&error);
    }
}

/// Reads `records` records, split evenly over `sessions` sessions that each have their own connection.
async fn read_parts(context: &Context<'_>, records: u64, sessions: usize, worker: &WorkerContext) -> Result<()> {
    let start = |session: usize| records * session as u64 / sessions as u64;
    let mut running = JoinSet::new();
    let body_crcs = payload(context).body_crcs;
    for session in worker.share(sessions) {
        let transport = Transport::open(&context.endpoint, context.settings.session).await?;
        let part = start(session)..start(session + 1);
        running.spawn_local(read(transport, target(context), part, body_crcs.clone(), Rc::clone(&worker.recorder)));
    }
    running.join_all().await.into_iter().collect()
}

/// Reads and verifies the records in `part`.
pub(super) async fn read(
    transport: Transport,
    target: Target,
    part: Range<u64>,
    body_crcs: Vec<u32>,
    recorder: Rc<Recorder>,
) -> Result<()> {
    let mut reader =
        transport.read(&target, &format!("?seq_num={}&count={}", part.start, part.end - part.start)).await?;
    let mut verifier = ReadVerifier::starting_at(part.start, body_crcs);
    while !recorder.is_over() && reader.fill().await? {
        while let Some(message) = reader.next_message()? {
            let size = verifier.verify_batch(&message)?;
            recorder.succeeded(Instant::now(), size);
        }
    }
    let is_complete = verifier.next_seq_num() == part.end || recorder.is_over();
    if is_complete { Ok(()) } else { Err(ClientError::InvalidResponse("the read ended before the requested count")) }
}
