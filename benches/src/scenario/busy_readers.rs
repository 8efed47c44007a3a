//! The `busy-readers` scenario: the latency of sequential appends while many readers read at full speed.

use std::rc::Rc;

use tokio::task::JoinSet;

use super::unary::{self, UnaryLoad};
use super::{Context, Measure, catch_up};
use crate::client::session::Transport;
use crate::client::{Result, Target, admin};
use crate::fleet::{self, Outcome, Seat};
use crate::payload::Payload;
use crate::recorder::{Recorder, Window};
use crate::unit::Unit;

pub(super) fn run(context: &Context<'_>) -> Vec<Measure> {
    let stream = catch_up::written(context);
    let alone = append_beside(context, 0, stream.records);
    let Some(without) = alone.load.latencies.summary() else {
        return vec![Measure::new("busy-readers", 0.0, Unit::MICROSECONDS).seen_in(&alone)];
    };
    let beside = append_beside(context, READERS, stream.records);
    let p99 = beside.load.latencies.summary().map_or(0.0, |summary| summary.p99_us);
    let read_bytes: u64 = beside.results.iter().sum();
    let mut measure = Measure::new(format!("busy-readers/{READERS}"), p99, Unit::MICROSECONDS)
        .seen_in(&beside)
        .over("append p99 without readers", without.p99_us)
        .with("read_mib_per_second", read_bytes as f64 / f64::from(1 << 20) / beside.ran.as_secs_f64());
    measure.fail(&alone.load.failures);
    measure.fail(&stream.failures);
    vec![measure]
}

/// Appends sequentially while `readers` readers read a stream of `records` records. The results are the bytes that were
/// read.
fn append_beside(context: &Context<'_>, readers: usize, records: u64) -> Outcome<u64> {
    let settings = context.settings;
    context.progress.label(format!("busy-readers: {readers} readers"));
    let payload = Payload::single(settings.record_bytes_or(1 << 10));
    let load = UnaryLoad { protocol: settings.unary, in_flight: 1, record_bytes: 0, streams: 1 };
    let window = Window::lasting(settings.warmup, settings.duration);
    fleet::run(context, window, if readers == 0 { 1 } else { 2 }, async |seat| {
        let done = if seat.index == 0 {
            // The appender has its own thread, so that the readers' client-side work does not delay it.
            let alone = Seat { index: 0, count: 1, recorder: Rc::clone(&seat.recorder) };
            append(context, load, &payload, &alone).await.map(|()| 0)
        } else {
            read_all(context, readers, records, &seat).await
        };
        done.unwrap_or_else(|error| {
            seat.recorder.failed(&error);
            0
        })
    })
}

async fn append(context: &Context<'_>, load: UnaryLoad, payload: &Payload, seat: &Seat) -> Result<()> {
    admin::create_stream(&context.endpoint, &unary::target(context, load, 0)).await?;
    unary::appends(context, load, payload, seat).await
}

/// Runs the readers. Each has its own connection, starts at a different offset, and wraps around at the end of the
/// stream.
async fn read_all(context: &Context<'_>, readers: usize, records: u64, seat: &Seat) -> Result<u64> {
    let mut running = JoinSet::new();
    for reader in 0..readers as u64 {
        let transport = Transport::open(&context.endpoint, context.settings.session).await?;
        let first = records * reader / readers as u64;
        running.spawn_local(read(transport, catch_up::target(context), first, records, Rc::clone(&seat.recorder)));
    }
    let mut read_bytes = 0;
    while let Some(done) = running.join_next().await {
        match done {
            Ok(Ok(bytes)) => read_bytes += bytes,
            Ok(Err(error)) => seat.recorder.failed(&error),
            Err(panicked) => seat.recorder.went_wrong(&panicked),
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
