//! The `tail-latency` scenario: the time from sending an append until a tailing reader receives the record.

use std::cell::Cell;
use std::time::{Duration, Instant};

use tokio::sync::Notify;

use super::{Context, Measurement};
use crate::client::read::ReadVerifier;
use crate::client::session::{MessageReader, Transport};
use crate::client::unary::{Channel, Request};
use crate::client::{ClientError, Result, Target};
use crate::payload::Payload;
use crate::recorder::{MeasurementWindow, OperationSize};
use crate::stats::Latencies;
use crate::unit::Unit;
use crate::workers::{self, WorkerContext};

/// The progress of the tailing reader.
#[derive(Debug)]
struct DeliveryProgress {
    /// The sequence number after the last received record, and its arrival time.
    last: Cell<(u64, Instant)>,
    more: Notify,
}

/// Runs the scenario. Each append is sent after the previous one has been both acknowledged and delivered.
pub(super) fn run(context: &Context<'_>) -> Vec<Measurement> {
    let settings = context.settings;
    let window = MeasurementWindow::lasting(settings.warmup, settings.duration);
    let outcome = workers::run(context, window, 1, async |worker| {
        let mut deliveries = Latencies::new();
        if let Err(error) = tail(context, &worker, window, &mut deliveries).await {
            worker.recorder.failed(&error);
        }
        deliveries
    });
    let delivery = outcome.results.first().and_then(Latencies::summary);
    let ack = outcome.load.latencies.summary();
    let (Some(delivery), Some(ack)) = (delivery, ack) else {
        return vec![Measurement::new("tail-latency", 0.0, Unit::MICROSECONDS).with_outcome(&outcome)];
    };
    let mut measure = Measurement::new("tail-latency", delivery.p50_us, Unit::MICROSECONDS).with_outcome(&outcome);
    measure.set_latencies(&outcome.results[0], settings.rate.is_some());
    vec![
        measure
            .with_baseline("append ack p50", ack.p50_us)
            .with_extra("ack_p50_us", ack.p50_us)
            .with_extra("ack_p99_us", ack.p99_us),
    ]
}

async fn tail(
    context: &Context<'_>,
    worker: &WorkerContext,
    window: MeasurementWindow,
    deliveries: &mut Latencies,
) -> Result<()> {
    let target = Target::new(&context.basin, "tail-latency");
    let transport = Transport::open(&context.endpoint, context.settings.session).await?;
    let reader = transport.read(&target, "?seq_num=0").await?;
    let delivered = DeliveryProgress { last: Cell::new((0, Instant::now())), more: Notify::new() };
    tokio::select! {
        done = append(context, &target, worker, window, &delivered, deliveries) => done,
        ended = follow(reader, &delivered) => ended,
    }
}

async fn follow(mut reader: MessageReader, delivered: &DeliveryProgress) -> Result<()> {
    let mut verifier = ReadVerifier::starting_at(0, Vec::new());
    while reader.fill().await? {
        while let Some(message) = reader.next_message()? {
            if verifier.verify_batch(&message)?.records > 0 {
                delivered.last.set((verifier.next_seq_num(), Instant::now()));
                delivered.more.notify_one();
            }
        }
    }
    Err(ClientError::Closed)
}

async fn append(
    context: &Context<'_>,
    target: &Target,
    worker: &WorkerContext,
    window: MeasurementWindow,
    delivered: &DeliveryProgress,
    deliveries: &mut Latencies,
) -> Result<()> {
    let settings = context.settings;
    let recorder = &worker.recorder;
    let payload = Payload::single(settings.record_bytes_or(1 << 10));
    let request = Request::new(&context.endpoint, settings.unary, target, &payload);
    let mut channels = Channel::open_for(&context.endpoint, settings.unary, std::slice::from_ref(target)).await?;
    let pace = worker.pace(settings.rate)?;
    while let Some(due_at) = pace.next(recorder).await {
        let ack = channels[0].append(&request, payload.size.records).await?;
        recorder.succeeded(due_at, OperationSize { ..payload.size });
        let arrived = async {
            loop {
                let (next, at) = delivered.last.get();
                if next >= ack.end {
                    return at;
                }
                delivered.more.notified().await;
            }
        };
        let Ok(arrived_at) = tokio::time::timeout(DELIVERY_MAX, arrived).await else {
            return Err(ClientError::InvalidResponse("an acknowledged record was not delivered within 10 s"));
        };
        if due_at >= window.from {
            deliveries.record(arrived_at.saturating_duration_since(due_at));
        }
    }
    pace.record_unsent(recorder);
    Ok(())
}

const DELIVERY_MAX: Duration = Duration::from_secs(10);
