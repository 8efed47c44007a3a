//! The scenarios that use the Kafka protocol. Each runs the same workload on every partition of one topic.

use std::collections::VecDeque;
use std::time::Instant;

use anyhow::Result;
use futures_util::future::join_all;

use super::{Context, Measurement, sessions};
use crate::args::Scenario;
use crate::kafka::batch::Batch;
use crate::kafka::partition::{Consumer, Partition, Producer};
use crate::pace::Pace;
use crate::payload;
use crate::recorder::{MeasurementWindow, Recorder};
use crate::settings::Settings;
use crate::unit::Unit;
use crate::workers::{self, LoadOutcome, WorkerContext};

pub(super) fn produce_latency(context: &Context<'_>) -> Vec<Measurement> {
    let load = TopicLoad::new(context, Scenario::KafkaProduceLatency, 0);
    load.median_latency(Workload::Produce { window: load.window(1), batches: u64::MAX })
}

pub(super) fn end_to_end(context: &Context<'_>) -> Vec<Measurement> {
    TopicLoad::new(context, Scenario::KafkaEndToEnd, 0).median_latency(Workload::EndToEnd)
}

pub(super) fn produce_bulk(context: &Context<'_>) -> Vec<Measurement> {
    let settings = context.settings;
    let load = TopicLoad::new(context, Scenario::KafkaProduce, BULK_BATCH_BYTES);
    let (warmup, batches) = sessions::bulk_limits(settings, load.round_bytes());
    let workload = Workload::Produce { window: load.window(BULK_WINDOW), batches: batches.unwrap_or(u64::MAX) };
    let outcome = load.drive(workload, MeasurementWindow::lasting(warmup, settings.duration), settings.rate);
    vec![load.measurement(outcome.mib_per_second(), Unit::MIB_PER_SECOND, &outcome)]
}

/// Reads the whole topic, which the first repetition writes.
pub(super) fn consume_bulk(context: &Context<'_>) -> Vec<Measurement> {
    let load = TopicLoad::new(context, Scenario::KafkaConsume, BULK_BATCH_BYTES);
    let batches = context.settings.catch_up_bytes.div_ceil(load.round_bytes()).max(1);
    if context.repetition == 0 {
        context.progress.set_label("writing the topic to read");
        let workload = Workload::Produce { window: BULK_WINDOW, batches };
        let written = load.drive(workload, MeasurementWindow::unbounded(), None);
        if written.load.failures.count > 0 {
            return vec![load.measurement(0.0, Unit::MIB_PER_SECOND, &written)];
        }
    }
    context.progress.set_label("kafka-consume: reading");
    let workload = Workload::Consume { end_offset: batches * load.batch.size.records };
    let outcome = load.drive(workload, MeasurementWindow::unbounded(), None);
    let measurement = load.measurement(outcome.mib_per_second(), Unit::MIB_PER_SECOND, &outcome);
    // Latency is not meaningful for the batches of a read.
    vec![Measurement { latency: None, ..measurement }]
}

/// Returns the number of partitions of a scenario's topic.
pub(crate) fn partitions_count(scenario: Scenario, settings: &Settings) -> usize {
    let is_bulk = matches!(scenario, Scenario::KafkaProduce | Scenario::KafkaConsume);
    settings.streams.unwrap_or(if is_bulk { BULK_PARTITIONS } else { 1 })
}

/// The work on one partition.
#[derive(Debug, Clone, Copy)]
enum Workload {
    /// Produces up to `batches` batches, with `window` of them in flight.
    Produce { window: usize, batches: u64 },
    /// Consumes the records before `end_offset`.
    Consume { end_offset: u64 },
    /// Produces each batch after the previous one has been both acknowledged and consumed.
    EndToEnd,
}

/// The topic of a repetition, and the batch that is written to it.
struct TopicLoad<'a> {
    context: &'a Context<'a>,
    scenario: Scenario,
    partitions_count: usize,
    /// The replication factor, if the brokers have reported it.
    replicas_count: Option<usize>,
    batch: Batch,
}

impl<'a> TopicLoad<'a> {
    /// Waits until the topic has a leader. A batch has as many records as fit in `batch_bytes`, and at least one.
    fn new(context: &'a Context<'a>, scenario: Scenario, batch_bytes: usize) -> Self {
        let settings = context.settings;
        let record_bytes = settings.record_bytes_or(1 << 10);
        let records_count = (batch_bytes / record_bytes.max(1)).clamp(1, BATCH_RECORDS_MAX);
        // The workload repeats this request, and reports its failure.
        let found = workers::run(context, MeasurementWindow::unbounded(), 1, async |_worker| {
            settings.kafka().find_leader(&context.basin, 0).await.ok()
        });
        Self {
            context,
            scenario,
            partitions_count: partitions_count(scenario, settings),
            replicas_count: found.results.iter().flatten().next().map(|leader| leader.replicas_count),
            batch: Batch::new(payload::bodies(records_count, record_bytes)),
        }
    }

    /// Returns the number of requests in flight on each partition.
    fn window(&self, default: usize) -> usize {
        let settings = self.context.settings;
        match (settings.rate, settings.concurrency) {
            // A producer does not read acknowledgements while it waits for the next scheduled send.
            (Some(_), _) => 1,
            (None, Some(total)) => (total / self.partitions_count).max(1),
            (None, None) => default,
        }
    }

    /// Returns the size of the values of one batch on every partition, in bytes. An empty value counts as one byte.
    fn round_bytes(&self) -> u64 {
        self.batch.size.bytes.max(self.batch.size.records) * self.partitions_count as u64
    }

    fn median_latency(&self, workload: Workload) -> Vec<Measurement> {
        let settings = self.context.settings;
        let window = MeasurementWindow::lasting(settings.warmup, settings.duration);
        let outcome = self.drive(workload, window, settings.rate);
        let p50 = outcome.load.latencies.summary().map_or(0.0, |summary| summary.p50_us);
        vec![self.measurement(p50, Unit::MICROSECONDS, &outcome)]
    }

    fn measurement(&self, value: f64, unit: Unit, outcome: &LoadOutcome<()>) -> Measurement {
        let mut measurement = Measurement::new(self.scenario.name(), value, unit).with_outcome(outcome);
        measurement.extra.extend(self.replicas_count.map(|count| ("replicas".to_owned(), count as f64)));
        measurement.with_extra("partitions", self.partitions_count as f64)
    }

    fn drive(&self, workload: Workload, window: MeasurementWindow, rate: Option<f64>) -> LoadOutcome<()> {
        let threads = self.context.settings.threads.min(self.partitions_count);
        workers::run(self.context, window, threads, async |worker| match worker.pace(rate) {
            Ok(pace) => self.drive_share(workload, &pace, &worker).await,
            Err(error) => worker.recorder.record_error(&error),
        })
    }

    async fn drive_share(&self, workload: Workload, pace: &Pace, worker: &WorkerContext) {
        let recorder: &Recorder = &worker.recorder;
        let tasks = worker.share(self.partitions_count).map(|index| async move {
            let cluster = self.context.settings.kafka();
            let topic = self.context.basin.as_str();
            let index = i32::try_from(index).expect("--streams is at most ten million");
            let partition = Partition { cluster, topic, index, batch: &self.batch };
            let done = match workload {
                Workload::Produce { window, batches } => produce(partition, window, batches, pace, recorder).await,
                Workload::Consume { end_offset } => consume(partition, end_offset, recorder).await,
                Workload::EndToEnd => produce_and_consume(partition, pace, recorder).await,
            };
            if let Err(error) = done {
                recorder.record_error(&format!("{error:#}"));
            }
        });
        join_all(tasks).await;
        pace.record_unsent(recorder);
    }
}

async fn produce(
    partition: Partition<'_>,
    window: usize,
    mut batches: u64,
    pace: &Pace,
    recorder: &Recorder,
) -> Result<()> {
    let mut producer = Producer::connect(partition).await?;
    let mut in_flight = VecDeque::new();
    loop {
        while in_flight.len() < window && batches > 0 {
            let Some(due_at) = pace.next(recorder).await else { break };
            producer.send().await?;
            in_flight.push_back(due_at);
            batches -= 1;
        }
        let Some(due_at) = in_flight.pop_front() else { return Ok(()) };
        producer.acknowledgement().await?;
        recorder.succeeded(due_at, partition.batch.size);
    }
}

async fn consume(partition: Partition<'_>, end_offset: u64, recorder: &Recorder) -> Result<()> {
    let mut consumer = Consumer::connect(partition).await?;
    while consumer.offset < end_offset && !recorder.is_over() {
        let size = consumer.poll().await?;
        recorder.succeeded(Instant::now(), size);
    }
    Ok(())
}

/// Records the time from the scheduled send of each batch until the consumer has verified it.
async fn produce_and_consume(partition: Partition<'_>, pace: &Pace, recorder: &Recorder) -> Result<()> {
    let mut producer = Producer::connect(partition).await?;
    let mut consumer = Consumer::connect(partition).await?;
    while let Some(due_at) = pace.next(recorder).await {
        let offset = producer.end_offset;
        producer.send().await?;
        let delivery = async {
            while consumer.offset <= offset {
                consumer.poll().await?;
            }
            recorder.succeeded(due_at, partition.batch.size);
            anyhow::Ok(())
        };
        tokio::try_join!(delivery, producer.acknowledgement())?;
    }
    Ok(())
}

/// Together, the next three values keep as many bytes in flight as `session-bulk` does.
const BULK_PARTITIONS: usize = 8;
const BULK_BATCH_BYTES: usize = 128 << 10;
/// The default of `max.in.flight.requests.per.connection`.
const BULK_WINDOW: usize = 5;
/// Keeps a batch of tiny records below the default of `max.message.bytes`.
const BATCH_RECORDS_MAX: usize = 10_000;
