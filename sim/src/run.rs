//! Runs one seed of the single-node simulation, and converts panics into violations.

use std::cell::RefCell;
use std::panic::{self, AssertUnwindSafe};

use crate::coverage::Coverage;
use crate::history::History;
use crate::plan::Plan;
use crate::trace::{Entry, Sink, Trace};
use crate::violation::{Rule, Violation};
use crate::world::{Counts, World};

/// The result of a run.
#[derive(Debug, Clone)]
pub struct Outcome {
    /// Seed of the run.
    pub seed: u64,
    /// The violation, if any, with the last trace entries before it.
    pub violation: Option<(Violation, Vec<Entry>)>,
    /// Hash over all events and all bytes written.
    pub hash: u64,
    /// Number of trace entries.
    pub entries_count: u64,
    /// Simulated time in microseconds.
    pub simulated_us: u64,
    /// Coverage reached by the run.
    pub coverage: Coverage,
    /// Statistics of the run.
    pub counts: Counts,
    /// Client history of two streams.
    pub history: History,
}

thread_local! {
    /// Message of the last panic on this thread. It is `Some` only during a run.
    static PANIC: RefCell<Option<String>> = const { RefCell::new(None) };
}

/// Installs a panic hook that reports panics inside a run as violations instead of printing them. Call this once.
pub fn catch_panics() {
    let before = panic::take_hook();
    panic::set_hook(Box::new(move |info| {
        let is_in_run = PANIC.with(|panic| panic.borrow().is_some());
        if is_in_run {
            PANIC.with(|panic| *panic.borrow_mut() = Some(info.to_string().replace('\n', " ")));
        } else {
            before(info);
        }
    }));
}

/// Calls `run`, and converts a panic into an error.
pub(crate) fn catch(run: impl FnOnce() -> Result<(), String>) -> Result<(), String> {
    PANIC.with(|panic| *panic.borrow_mut() = Some("a panic without a message".to_owned()));
    let lived = panic::catch_unwind(AssertUnwindSafe(run));
    let said = PANIC.with(|panic| panic.borrow_mut().take()).unwrap_or_default();
    lived.unwrap_or(Err(said))
}

/// Runs a plan. `sink` receives every trace entry.
#[must_use]
pub fn run(plan: &Plan, sink: Option<Sink>) -> Outcome {
    PANIC.with(|panic| *panic.borrow_mut() = Some("a panic without a message".to_owned()));
    let mut world = World::new(plan, Trace::new(sink));
    let lived = panic::catch_unwind(AssertUnwindSafe(|| world.run()));
    let said = PANIC.with(|panic| panic.borrow_mut().take()).unwrap_or_default();
    let violation = match lived {
        Ok(Ok(())) => None,
        Ok(Err(violation)) => Some(violation),
        Err(_) => Some(Violation { rule: Rule::NoPanic, what: said }),
    };
    Outcome {
        seed: plan.seed,
        violation: violation.map(|violation| (violation, world.trace.last().copied().collect())),
        hash: world.trace.hash(),
        entries_count: world.trace.count(),
        simulated_us: world.simulated_us(),
        coverage: world.coverage.clone(),
        counts: world.counts,
        history: std::mem::take(&mut world.history),
    }
}
