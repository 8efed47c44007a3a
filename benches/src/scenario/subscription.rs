//! The `subscription` scenario: a named consumer of very many streams, of which few are active.
//!
//! It measures the delivery latency, with a tail of one stream at the same rate as the baseline, and the time that the
//! consumer needs to resume. Both readers use the Rust client. Each record's body starts with its scheduled send time.

use std::cell::Cell;
use std::collections::HashMap;
use std::time::{Duration, Instant};

use client::{
    BasinClient, ConsumerStart, EventKind, ReadOptions, Reader, SequencedRecord, Start, SubscribeOptions, Subscription,
};
use futures_util::future::try_join_all;

use super::{Context, Measurement, many_streams};
use crate::client::unary::{Channel, Request};
use crate::client::{ClientError, Result, Target, admin};
use crate::pace::Pace;
use crate::payload::{self, Payload};
use crate::recorder::{MeasurementWindow, OperationSize, Recorder};
use crate::unit::Unit;
use crate::workers::{self, LoadOutcome, WorkerContext};

/// Runs one repetition. The first creates the streams and the consumer, and each leaves the consumer without lag.
pub(super) fn run(context: &Context<'_>) -> Vec<Measurement> {
    let settings = context.settings;
    let streams = settings.streams.unwrap_or(if settings.quick { 10_000 } else { 1_000_000 });
    let active = settings.active_streams.unwrap_or(if settings.quick { 100 } else { 1000 }).min(streams);
    let setup = (context.repetition == 0).then(|| set_up(context, streams));
    // The active streams are spread over the names, so that a scan of all streams could not finish early.
    let targets = (0..active).map(|index| many_streams::target(&context.basin, index * streams / active));
    let load = Load::new(context, targets.collect());

    context.progress.set_label("subscription: a tail of one stream");
    let tail = run_timed(context, async |worker| follow_one_stream(context, worker).await);
    context.progress.set_label(format!("subscription: {active} of {streams} streams"));
    let delivery = run_timed(context, async |worker| load.deliver(Receiver::consumer(context).await?, worker).await);
    context.progress.set_label("subscription: resume");
    let resume = run_once(context, MeasurementWindow::unbounded(), async |worker| load.resume(worker).await);

    let mut latency = Measurement::new("subscription/delivery", p50_us(&delivery), Unit::MICROSECONDS)
        .with_outcome(&delivery)
        .with_baseline("delivery p50 to a tail of one stream", p50_us(&tail))
        .with_extra("rate", load.rate);
    for outcome in setup.iter().chain([&tail]) {
        latency.add_failures(&outcome.load.failures);
    }
    let mut resumption = Measurement::new("subscription/resume", p50_us(&resume), Unit::MICROSECONDS);
    resumption.add_failures(&resume.load.failures);
    [latency, resumption]
        .into_iter()
        .map(|measure| measure.with_extra("streams", streams as f64).with_extra("active_streams", active as f64))
        .collect()
}

/// Creates the streams with one record each, and then a consumer that starts after those records.
fn set_up(context: &Context<'_>, streams: usize) -> LoadOutcome<()> {
    context.progress.set_label(format!("subscription: creating {streams} streams"));
    let mut outcome = many_streams::fill(context, streams, 1, RECORD_BYTES);
    let creation = run_once(context, MeasurementWindow::unbounded(), async |_| {
        basin(context).await?.create_consumer(CONSUMER, many_streams::PREFIX, ConsumerStart::Now).await?;
        Ok(())
    });
    outcome.load.failures.merge(&creation.load.failures);
    outcome
}

async fn follow_one_stream(context: &Context<'_>, worker: &WorkerContext) -> Result<()> {
    // The name is outside the consumer's prefix.
    let name = format!("tail-{}", context.repetition);
    let target = Target::new(&context.basin, name.clone());
    admin::create_stream(&context.endpoint, &target).await?;
    let reader = basin(context).await?.stream(name).reader(ReadOptions::from(Start::SeqNum(0)));
    Load::new(context, vec![target]).deliver(Receiver::new(Source::Tail(Box::new(reader))), worker).await
}

/// Connects a Rust client.
async fn basin(context: &Context<'_>) -> Result<BasinClient> {
    let client = context.endpoint.client();
    client.connect().await?;
    Ok(client.basin(context.basin.clone()))
}

fn run_timed(context: &Context<'_>, work: impl AsyncFn(&WorkerContext) -> Result<()> + Sync) -> LoadOutcome<()> {
    run_once(context, MeasurementWindow::lasting(context.settings.warmup, context.settings.duration), work)
}

/// Runs `work` on one thread, and records its error.
fn run_once(
    context: &Context<'_>,
    window: MeasurementWindow,
    work: impl AsyncFn(&WorkerContext) -> Result<()> + Sync,
) -> LoadOutcome<()> {
    workers::run(context, window, 1, async |worker| {
        if let Err(error) = work(&worker).await {
            worker.recorder.failed(&error);
        }
    })
}

fn p50_us(outcome: &LoadOutcome<()>) -> f64 {
    outcome.load.latencies.summary().map_or(0.0, |summary| summary.p50_us)
}

/// Single-record appends to `targets` in round-robin order.
struct Load<'a> {
    context: &'a Context<'a>,
    targets: Vec<Target>,
    /// Appends per second.
    rate: f64,
    /// The body of every record. Its first bytes are replaced with the nanoseconds from `origin` to the send time.
    body: Vec<u8>,
    origin: Instant,
}

impl<'a> Load<'a> {
    fn new(context: &'a Context<'a>, targets: Vec<Target>) -> Self {
        let settings = context.settings;
        let body = payload::bodies(1, settings.record_bytes_or(RECORD_BYTES).max(SEND_TIME_BYTES)).remove(0);
        Self { context, targets, rate: settings.rate.unwrap_or(RATE), body, origin: Instant::now() }
    }

    /// Appends in an open loop, and records the time from each scheduled send until `receiver` has the record.
    async fn deliver(&self, mut receiver: Receiver, worker: &WorkerContext) -> Result<()> {
        let recorder: &Recorder = &worker.recorder;
        let on_record = |record: &SequencedRecord| -> Result<()> {
            let size = OperationSize { records: 1, bytes: record.body.len() as u64 };
            recorder.succeeded(self.send_time(record)?, size);
            Ok(())
        };
        let channels = self.open_channels().await?;
        let pace = worker.pace(Some(self.rate))?;
        let appended_count = tokio::select! {
            count = self.append(channels, &pace, recorder, usize::MAX) => count?,
            failed = receiver.receive(usize::MAX, &on_record) => return failed,
        };
        pace.record_unsent(recorder);
        receiver.drain(appended_count, &on_record).await?;
        receiver.close().await
    }

    /// Appends one record to each stream, and records the time from subscribing until all of them are delivered.
    async fn resume(&self, worker: &WorkerContext) -> Result<()> {
        let channels = self.open_channels().await?;
        let count = self.append(channels, &Pace::Closed, &worker.recorder, self.targets.len()).await?;
        let basin = basin(self.context).await?;
        let started_at = Instant::now();
        let mut receiver = Receiver::subscribe(&basin).await?;
        receiver.drain(count, &|_: &SequencedRecord| Ok(())).await?;
        let size = OperationSize { records: count as u64, bytes: (count * self.body.len()) as u64 };
        worker.recorder.succeeded(started_at, size);
        receiver.close().await
    }

    async fn open_channels(&self) -> Result<Vec<Channel>> {
        let settings = self.context.settings;
        Channel::open_many(&self.context.endpoint, settings.unary, settings.concurrency.unwrap_or(CONCURRENCY)).await
    }

    /// Appends until `pace` ends or `count_max` records are acknowledged. Returns their number.
    async fn append(
        &self,
        channels: Vec<Channel>,
        pace: &Pace,
        recorder: &Recorder,
        count_max: usize,
    ) -> Result<usize> {
        let count = &Cell::new(0_usize);
        let writers = channels.into_iter().map(|mut channel| async move {
            while let Some(due_at) = pace.next(recorder).await {
                if count.get() == count_max {
                    break;
                }
                let index = count.replace(count.get() + 1);
                channel.append(&self.request(index, due_at), 1).await?;
            }
            Ok::<(), ClientError>(())
        });
        try_join_all(writers).await?;
        Ok(count.get())
    }

    fn request(&self, index: usize, due_at: Instant) -> Request {
        let nanos = u64::try_from((due_at - self.origin).as_nanos()).expect("a run is shorter than centuries");
        let mut body = self.body.clone();
        body[..SEND_TIME_BYTES].copy_from_slice(&nanos.to_le_bytes());
        let context = self.context;
        let target = &self.targets[index % self.targets.len()];
        Request::new(&context.endpoint, context.settings.unary, target, &Payload::of_bodies(&[body]))
    }

    fn send_time(&self, record: &SequencedRecord) -> Result<Instant> {
        let (nanos, rest) = record.body.split_first_chunk::<SEND_TIME_BYTES>().ok_or(ALTERED_RECORD)?;
        let offset = Duration::from_nanos(u64::from_le_bytes(*nanos));
        let is_intact = *rest == self.body[SEND_TIME_BYTES..] && offset <= self.origin.elapsed();
        if is_intact { Ok(self.origin + offset) } else { Err(ALTERED_RECORD) }
    }
}

enum Source {
    Tail(Box<Reader>),
    Consumer(Box<Subscription>),
}

impl Source {
    /// Returns the next records, and a number that identifies their stream. This is cancel-safe.
    async fn next(&mut self) -> Result<(u64, Vec<SequencedRecord>)> {
        match self {
            Self::Tail(reader) => Ok((0, Reader::next(reader).await?.ok_or(ClientError::Closed)?.records)),
            Self::Consumer(subscription) => {
                let event = subscription.recv().await?;
                subscription.ack(&event);
                let EventKind::Batch(batch) = event.kind else { return Err(MISSING_RECORD) };
                Ok((event.stream_id, batch.records))
            }
        }
    }
}

/// Counts delivered records, and checks their order.
struct Receiver {
    source: Source,
    /// The expected sequence number of each stream that has delivered a record.
    next_seq_nums: HashMap<u64, u64>,
    /// The number of distinct records so far.
    count: usize,
}

impl Receiver {
    fn new(source: Source) -> Self {
        Self { source, next_seq_nums: HashMap::new(), count: 0 }
    }

    async fn consumer(context: &Context<'_>) -> Result<Self> {
        Self::subscribe(&basin(context).await?).await
    }

    async fn subscribe(basin: &BasinClient) -> Result<Self> {
        let subscription = basin.subscribe(SubscribeOptions::consumer(CONSUMER)).await?;
        Ok(Self::new(Source::Consumer(Box::new(subscription))))
    }

    /// Receives until `count` records have arrived in total. This is cancel-safe.
    async fn receive(&mut self, count: usize, on_record: &impl Fn(&SequencedRecord) -> Result<()>) -> Result<()> {
        while self.count < count {
            let (stream, records) = self.source.next().await?;
            for record in &records {
                let next = self.next_seq_nums.entry(stream).or_insert(record.seq_num);
                if record.seq_num > *next {
                    return Err(MISSING_RECORD);
                }
                // A consumer may repeat records after a leader change.
                if record.seq_num == *next {
                    *next += 1;
                    self.count += 1;
                    on_record(record)?;
                }
            }
        }
        Ok(())
    }

    /// Like [`Self::receive`], for records that are all acknowledged. Fails if they stop arriving.
    async fn drain(&mut self, count: usize, on_record: &impl Fn(&SequencedRecord) -> Result<()>) -> Result<()> {
        loop {
            let count_before = self.count;
            let received = tokio::time::timeout(SILENCE_MAX, self.receive(count, on_record)).await;
            match received {
                Ok(result) => return result,
                Err(_) if self.count == count_before => return Err(UNDELIVERED_RECORD),
                Err(_) => {}
            }
        }
    }

    /// Commits the consumer's positions.
    async fn close(self) -> Result<()> {
        match self.source {
            Source::Tail(_) => Ok(()),
            Source::Consumer(subscription) => Ok(subscription.close().await?),
        }
    }
}

const CONSUMER: &str = "bench";
/// Appends per second.
const RATE: f64 = 1000.0;
const CONCURRENCY: usize = 64;
const RECORD_BYTES: usize = 100;
const SEND_TIME_BYTES: usize = size_of::<u64>();
const SILENCE_MAX: Duration = Duration::from_secs(10);
const ALTERED_RECORD: ClientError = ClientError::InvalidResponse("a record differs from the appended record");
const MISSING_RECORD: ClientError = ClientError::InvalidResponse("a record is missing");
const UNDELIVERED_RECORD: ClientError =
    ClientError::InvalidResponse("an acknowledged record was not delivered within 10 s");
