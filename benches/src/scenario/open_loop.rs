//! The `open-loop` and `sweep` scenarios: single-record appends on a fixed schedule, at one rate or at rising rates.
//!
//! Both use pipelined sessions, so that a slow append does not delay the sending of the next one.

use super::sessions::{self, SessionLoad};
use super::{Context, Measurement};
use crate::payload::Payload;
use crate::settings::Settings;
use crate::sweep::Step;
use crate::unit::Unit;
use crate::workers::LoadOutcome;

/// Measures the p99 latency at one rate.
pub(super) fn fixed_rate(context: &Context<'_>) -> Vec<Measurement> {
    let rate = context.settings.rate.unwrap_or(FIXED_RATE);
    let record_bytes = context.settings.record_bytes_or(1 << 10);
    let outcome = drive(context, &Settings { rate: Some(rate), ..context.settings.clone() }, record_bytes);
    let p99 = outcome.load.latencies.summary().map_or(0.0, |summary| summary.p99_us);
    let measure = Measurement::new("open-loop", p99, Unit::MICROSECONDS).with_outcome(&outcome);
    vec![with_workload(measure, context.settings, record_bytes).with_extra("rate", rate)]
}

/// Raises the rate until the server falls behind in two consecutive steps. The result is the highest throughput.
pub(super) fn sweep(context: &Context<'_>) -> Vec<Measurement> {
    let record_bytes = context.settings.record_bytes_or(100);
    let mut settings = context.settings.clone();
    settings.duration /= STEPS_PER_DURATION;
    let mut measure = with_workload(Measurement::new("sweep", 0.0, Unit::RECORDS_PER_SECOND), &settings, record_bytes)
        .with_extra("step_seconds", settings.duration.as_secs_f64());
    for offered in SWEEP_RATES {
        context.progress.set_label(format!("sweep: {offered} appends/s"));
        settings.rate = Some(f64::from(offered));
        let outcome = drive(context, &settings, record_bytes);
        // The first step has created the streams.
        settings.warmup = context.settings.warmup / 3;
        let load = &outcome.load;
        let achieved = outcome.per_second(outcome.load.records);
        if achieved > measure.value {
            measure.value = achieved;
            measure = measure.with_generator_cpu(&outcome);
        }
        measure.add_failures(&load.failures);
        let latencies = load.latencies.distribution();
        measure.steps.push(Step { offered, achieved, failures: load.failures.count, latencies });
        let is_saturated = matches!(&measure.steps[..], [.., a, b] if !a.is_sustained() && !b.is_sustained());
        if is_saturated || context.stop.is_set() {
            break;
        }
    }
    vec![measure]
}

fn drive(context: &Context<'_>, settings: &Settings, record_bytes: usize) -> LoadOutcome<()> {
    let context = Context { settings, ..context.clone() };
    sessions::drive(&context, load(settings), &Payload::single(record_bytes))
}

fn load(settings: &Settings) -> SessionLoad {
    let sessions = settings.streams.unwrap_or(SESSIONS.max(settings.threads));
    let in_flight = settings.concurrency.unwrap_or(settings.scaled(IN_FLIGHT_MAX));
    SessionLoad { sessions, window: (in_flight / sessions).max(1) }
}

fn with_workload(measure: Measurement, settings: &Settings, record_bytes: usize) -> Measurement {
    measure.with_extra("sessions", load(settings).sessions as f64).with_extra("record_bytes", record_bytes as f64)
}

/// Appends per second. A default run then has 25 samples above p99.99.
const FIXED_RATE: f64 = 10_000.0;
const SESSIONS: usize = 4;
/// At this limit, further appends wait in the generator, and the wait counts towards their latency.
const IN_FLIGHT_MAX: usize = 4096;
/// A step of the sweep lasts for `--duration` divided by this number.
const STEPS_PER_DURATION: u32 = 5;
/// The rates are fixed, so that the steps of different repetitions and runs are comparable.
const SWEEP_RATES: [u32; 20] = [
    1_000, 2_000, 5_000, 10_000, 20_000, 30_000, 50_000, 70_000, 100_000, 150_000, 200_000, 300_000, 400_000, 500_000,
    700_000, 1_000_000, 1_500_000, 2_000_000, 3_000_000, 5_000_000,
];
