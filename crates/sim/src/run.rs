//! Runs one seed of the single-node simulation, and converts panics into violations.

use std::cell::RefCell;
use std::panic::{self, AssertUnwindSafe};
use std::time::Duration;

use history::History;

use crate::coverage::Coverage;
use crate::plan::Plan;
use crate::single_node::{RunCounts, SingleNodeSim};
use crate::trace::{Trace, TraceEntry, TraceSink};
use crate::violation::{Rule, ScenarioViolation, Violation};

/// The result of a run.
#[derive(Debug, Clone)]
pub struct RunResult {
    /// Seed of the run.
    pub seed: u64,
    /// The violation, if any, with the last trace entries before it.
    pub violation: Option<(Violation, Vec<TraceEntry>)>,
    /// Hash over all events and all bytes written.
    pub hash: u64,
    /// Number of trace entries.
    pub entries_count: u64,
    /// Simulated time in microseconds.
    pub simulated_us: u64,
    /// Coverage reached by the run.
    pub coverage: Coverage,
    /// Statistics of the run.
    pub counts: RunCounts,
    /// Client history of two streams.
    pub history: History,
}

thread_local! {
    /// Message of the last panic on this thread. It is `Some` only during a run.
    static PANIC: RefCell<Option<String>> = const { RefCell::new(None) };
}

/// Installs a panic hook that reports panics inside a run as violations instead of printing them. Call this once.
pub fn catch_panics() {
    let previous_hook = panic::take_hook();
    panic::set_hook(Box::new(move |info| {
        let is_in_run = PANIC.with(|panic| panic.borrow().is_some());
        if is_in_run {
            PANIC.with(|panic| *panic.borrow_mut() = Some(info.to_string().replace('\n', " ")));
        } else {
            previous_hook(info);
        }
    }));
}

/// Calls `run`, and converts a panic into an error.
pub(crate) fn catch(run: impl FnOnce() -> Result<(), ScenarioViolation>) -> Result<(), ScenarioViolation> {
    PANIC.with(|panic| *panic.borrow_mut() = Some("a panic without a message".to_owned()));
    let result = panic::catch_unwind(AssertUnwindSafe(run));
    let panic_message = PANIC.with(|panic| panic.borrow_mut().take()).unwrap_or_default();
    result.unwrap_or(Err(ScenarioViolation(panic_message)))
}

/// Prints the first line of the summary of any scenario. `scripts/testing/campaign.py` reads it.
pub(crate) fn print_speed(seeds_count: u64, simulated_us: u64, elapsed: Duration, jobs: usize) {
    let simulated_s = simulated_us / 1_000_000;
    let real_s = elapsed.as_secs_f64().max(0.001);
    let speed = simulated_s as f64 / real_s / jobs as f64;
    let seeds = if seeds_count == 1 { "seed" } else { "seeds" };
    println!(
        "{seeds_count} {seeds}, {simulated_s} simulated seconds in {real_s:.1} s: {speed:.0} times real time per thread"
    );
}

/// Runs a plan. `sink` receives every trace entry.
#[must_use]
pub fn run(plan: &Plan, sink: Option<TraceSink>) -> RunResult {
    PANIC.with(|panic| *panic.borrow_mut() = Some("a panic without a message".to_owned()));
    let mut sim = SingleNodeSim::new(plan, Trace::new(sink));
    let result = panic::catch_unwind(AssertUnwindSafe(|| sim.run()));
    let panic_message = PANIC.with(|panic| panic.borrow_mut().take()).unwrap_or_default();
    let violation = match result {
        Ok(Ok(())) => None,
        Ok(Err(violation)) => Some(violation),
        Err(_) => Some(Violation { rule: Rule::NoPanic, message: panic_message }),
    };
    RunResult {
        seed: plan.seed,
        violation: violation.map(|violation| (violation, sim.trace.last().copied().collect())),
        hash: sim.trace.hash(),
        entries_count: sim.trace.count(),
        simulated_us: sim.simulated_us(),
        coverage: sim.coverage.clone(),
        counts: sim.counts,
        history: std::mem::take(&mut sim.history),
    }
}
