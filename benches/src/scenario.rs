//! The benchmark scenarios, their baselines and their results.

mod busy_readers;
mod catch_up;
mod idle_tails;
mod interleaved;
pub(crate) mod kafka;
mod many_streams;
mod multiplexed;
mod null;
mod open_loop;
mod open_sessions;
mod sessions;
mod subscription;
mod tail_fanout;
mod tail_latency;
mod unary;

use std::collections::BTreeMap;
use std::time::Duration;

use serde::Serialize;

use crate::args::Scenario;
use crate::baseline::{Baseline, BaselineKind};
use crate::context::Context;
use crate::recorder::Failures;
use crate::settings::Settings;
use crate::stats::{Distribution, Latencies, LatencySummary, Percentile};
use crate::sweep::Step;
use crate::timeline::{Timeline, TimelinePoint};
use crate::unit::Unit;
use crate::workers::LoadOutcome;

/// One result of one repetition.
#[derive(Debug, Clone, Serialize)]
pub(crate) struct Measurement {
    pub(crate) name: String,
    pub(crate) value: f64,
    pub(crate) unit: Unit,
    pub(crate) baseline: Option<Baseline>,
    pub(crate) latency: Option<LatencySummary>,
    /// The histogram behind `latency`, which the report merges with those of the other repetitions.
    #[serde(skip)]
    pub(crate) distribution: Distribution,
    /// The percentile curve. Empty unless the load was an open loop.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub(crate) percentiles: Vec<Percentile>,
    /// Latency over time. Empty unless the load was an open loop.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub(crate) timeline: Vec<TimelinePoint>,
    /// The steps of a sweep.
    #[serde(skip)]
    pub(crate) steps: Vec<Step>,
    pub(crate) failures: u64,
    pub(crate) failure_kinds: BTreeMap<String, u64>,
    /// Additional values, by name.
    pub(crate) extra: BTreeMap<String, f64>,
}

impl Measurement {
    pub(crate) fn new(name: impl Into<String>, value: f64, unit: Unit) -> Self {
        Self {
            name: name.into(),
            value,
            unit,
            baseline: None,
            latency: None,
            distribution: Distribution::default(),
            percentiles: Vec::new(),
            timeline: Vec::new(),
            steps: Vec::new(),
            failures: 0,
            failure_kinds: BTreeMap::new(),
            extra: BTreeMap::new(),
        }
    }

    /// Adds the latencies, failures and generator CPU use of `outcome`.
    fn with_outcome<T>(mut self, outcome: &LoadOutcome<T>) -> Self {
        self.set_latencies(&outcome.load.latencies, outcome.load.timeline.is_some());
        self.timeline = outcome.load.timeline.as_ref().map(Timeline::points).unwrap_or_default();
        self.add_failures(&outcome.load.failures);
        self.extra.insert("operations".to_owned(), outcome.load.operations as f64);
        self.extra.insert("seconds".to_owned(), outcome.seconds);
        if outcome.load.operations > 0 {
            // Assumes that the threads were as busy outside the window as within it.
            let us_per_operation = outcome.cpu_cores() * outcome.seconds * 1e6 / outcome.load.operations as f64;
            self.extra.insert("generator_us_per_op".to_owned(), us_per_operation);
        }
        if outcome.load.unsent > 0 {
            self.extra.insert("unsent".to_owned(), outcome.load.unsent as f64);
        }
        self.with_generator_cpu(outcome)
    }

    fn with_generator_cpu<T>(self, outcome: &LoadOutcome<T>) -> Self {
        self.with_extra("generator_cpu_cores", outcome.cpu_cores())
            .with_extra("generator_busiest_thread_cores", outcome.busiest_thread_cores())
    }

    /// Replaces the latencies, and removes the timeline of the previous ones.
    fn set_latencies(&mut self, latencies: &Latencies, is_open_loop: bool) {
        self.latency = latencies.summary();
        self.distribution = latencies.distribution();
        self.percentiles = if is_open_loop { latencies.percentiles() } else { Vec::new() };
        self.timeline.clear();
    }

    pub(crate) fn with_extra(mut self, name: &str, value: f64) -> Self {
        self.extra.insert(name.to_owned(), value);
        self
    }

    fn add_failures(&mut self, failures: &Failures) {
        let mut all = Failures { count: self.failures, kinds: std::mem::take(&mut self.failure_kinds) };
        all.merge(failures);
        self.failures = all.count;
        self.failure_kinds = all.kinds;
    }

    /// Sets a reference value, in the same unit, as the baseline.
    fn with_baseline(mut self, description: &str, value: f64) -> Self {
        self.baseline = Some(Baseline { description: description.to_owned(), value, unit: self.unit.name });
        self
    }
}

impl Scenario {
    /// Runs one repetition.
    pub(crate) fn run(self, context: &Context<'_>) -> Vec<Measurement> {
        match self {
            Self::OpenLoop => open_loop::fixed_rate(context),
            Self::Sweep => open_loop::sweep(context),
            Self::UnaryLatency => unary::latency(context),
            Self::UnarySmall => unary::small(context),
            Self::SessionSingle => sessions::single(context),
            Self::SessionBulk => sessions::bulk(context, self.name(), 1 << 10),
            Self::SessionBulk64k => sessions::bulk(context, self.name(), 64 << 10),
            Self::Sessions64 => sessions::many(context),
            Self::CatchUp => catch_up::run(context),
            Self::CatchUpInterleaved => interleaved::run(context),
            Self::TailLatency => tail_latency::run(context),
            Self::TailFanout => tail_fanout::run(context),
            Self::BusyReaders => busy_readers::run(context),
            Self::ManyStreams => many_streams::run(context),
            Self::MultiplexedAppends => multiplexed::run(context),
            Self::MillionStreams => many_streams::create_a_million(context),
            Self::Subscription => subscription::run(context),
            Self::IdleTails => idle_tails::run(context),
            Self::OpenSessions => open_sessions::run(context),
            Self::KafkaProduceLatency => kafka::produce_latency(context),
            Self::KafkaProduce => kafka::produce_bulk(context),
            Self::KafkaConsume => kafka::consume_bulk(context),
            Self::KafkaEndToEnd => kafka::end_to_end(context),
            Self::Null => null::run(context),
        }
    }

    /// Returns the baseline to measure before and after each repetition.
    pub(crate) fn baseline_kind(self, settings: &Settings) -> BaselineKind {
        let depth = |default: usize| settings.concurrency.unwrap_or(default).min(BASELINE_DEPTH_MAX);
        match self {
            Self::UnaryLatency | Self::KafkaProduceLatency | Self::KafkaEndToEnd => BaselineKind::SyncAndRoundTrip,
            Self::UnarySmall => BaselineKind::Syncs { depth: depth(unary::SMALL_CONCURRENCY) },
            Self::SessionSingle => BaselineKind::Syncs { depth: depth(sessions::SINGLE_CONCURRENCY) },
            Self::SessionBulk | Self::SessionBulk64k | Self::KafkaProduce => {
                BaselineKind::BulkSync { depth: sessions::BULK_WINDOW_BYTES >> 20 }
            }
            Self::Sessions64 => {
                BaselineKind::BulkSync { depth: (sessions::MANY_SESSIONS * sessions::MANY_WINDOW_BYTES) >> 20 }
            }
            Self::CatchUp | Self::KafkaConsume => BaselineKind::SequentialRead,
            Self::CatchUpInterleaved => BaselineKind::RandomRead { record_bytes: interleaved::record_bytes(settings) },
            Self::OpenLoop
            | Self::Sweep
            | Self::TailLatency
            | Self::TailFanout
            | Self::BusyReaders
            | Self::ManyStreams
            | Self::MultiplexedAppends
            | Self::MillionStreams
            | Self::Subscription
            | Self::IdleTails
            | Self::OpenSessions
            | Self::Null => BaselineKind::None,
        }
    }

    /// Returns true if later repetitions reuse the data of the first.
    pub(crate) const fn shares_basin(self) -> bool {
        match self {
            Self::CatchUp
            | Self::CatchUpInterleaved
            | Self::BusyReaders
            | Self::ManyStreams
            | Self::MultiplexedAppends
            | Self::Subscription
            | Self::KafkaConsume => true,
            Self::OpenLoop
            | Self::Sweep
            | Self::UnaryLatency
            | Self::SessionSingle
            | Self::UnarySmall
            | Self::SessionBulk
            | Self::SessionBulk64k
            | Self::Sessions64
            | Self::TailLatency
            | Self::TailFanout
            | Self::MillionStreams
            | Self::IdleTails
            | Self::OpenSessions
            | Self::KafkaProduceLatency
            | Self::KafkaProduce
            | Self::KafkaEndToEnd
            | Self::Null => false,
        }
    }

    /// Returns true if the scenario sends requests to the server under test.
    pub(crate) fn needs_server(self) -> bool {
        self != Self::Null
    }
}

/// Maximum threads of a baseline. More would measure the scheduler instead of the device.
const BASELINE_DEPTH_MAX: usize = 256;
/// Pause after a failure, to avoid a tight retry loop against a server that is down.
const RETRY_DELAY: Duration = Duration::from_millis(100);
