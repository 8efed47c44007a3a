//! The `catch-up-interleaved` scenario: a catch-up read in the normal layout of a log, where the appends of a stream
//! lie between those of many others. One session at a time reads one of the streams. Every record is verified.

use std::rc::Rc;

use super::{Context, Measurement, catch_up, many_streams};
use crate::client::Result;
use crate::client::session::Transport;
use crate::payload::Payload;
use crate::recorder::MeasurementWindow;
use crate::settings::Settings;
use crate::unit::Unit;
use crate::workers::{self, WorkerContext};

pub(super) fn run(context: &Context<'_>) -> Vec<Measurement> {
    let settings = context.settings;
    let streams = settings.streams.unwrap_or(STREAMS);
    let record_bytes = record_bytes(settings);
    let rounds = settings.catch_up_bytes.div_ceil((streams * record_bytes.max(1)) as u64).max(1);
    let written = (context.repetition == 0).then(|| {
        context.progress.set_label(format!("writing {streams} streams to read"));
        many_streams::fill(context, streams, usize::try_from(rounds).unwrap_or(usize::MAX), record_bytes)
    });
    context.progress.set_label("catch-up-interleaved: reading");
    let window = MeasurementWindow::lasting(settings.warmup, settings.duration);
    let outcome = workers::run(context, window, 1, async |worker| {
        // The newer half is not read, because the server's cache may hold it.
        if let Err(error) = read_streams(context, streams, rounds.div_ceil(2), &worker).await {
            worker.recorder.failed(&error);
        }
    });
    let mut measure = Measurement::new("catch-up-interleaved", outcome.mib_per_second(), Unit::MIB_PER_SECOND)
        .with_outcome(&outcome)
        .with_extra("streams", streams as f64);
    // Latency is not meaningful for the batches of a read.
    measure.latency = None;
    written.iter().for_each(|written| measure.add_failures(&written.load.failures));
    vec![measure]
}

pub(super) fn record_bytes(settings: &Settings) -> usize {
    settings.record_bytes_or(1 << 10)
}

/// Reads the first `records` records of one stream after the other, until the measurement ends.
async fn read_streams(context: &Context<'_>, streams: usize, records: u64, worker: &WorkerContext) -> Result<()> {
    let transport = Transport::open(&context.endpoint, context.settings.session).await?;
    let body_crcs = Payload::single(record_bytes(context.settings)).body_crcs;
    for stream in (0..streams).cycle().take_while(|_| !worker.recorder.is_over()) {
        let target = many_streams::target(&context.basin, stream);
        catch_up::read(transport.clone(), target, 0..records, body_crcs.clone(), Rc::clone(&worker.recorder)).await?;
    }
    Ok(())
}

const STREAMS: usize = 1000;
