//! Deterministic simulation testing: real shards run on simulated disks, clocks and clients, all driven by one seed.

#[cfg(test)]
mod ageing;
mod attempts;
mod bucket;
mod cli;
mod cluster;
mod coverage;
mod disk;
#[cfg(any(test, feature = "mutations"))]
mod erasure;
mod faulty_put;
#[cfg(test)]
mod full_log;
mod kafka;
mod keyed;
#[cfg(feature = "mutations")]
mod mutants;
mod node;
mod oracle;
#[cfg(any(test, feature = "mutations"))]
mod overload;
mod payload;
mod plan;
mod profile;
mod recovered_shard;
mod restore;
mod rewind;
mod rng;
mod run;
mod single_node;
mod tier_jobs;
mod trace;
mod violation;

pub use cli::{SimArgs, run_command};
pub use coverage::{Coverage, CoveragePoint, Fault, Phase};
#[cfg(feature = "mutations")]
pub use mutants::{MutantArgs, mutants_command};
pub use plan::Plan;
pub use run::{RunResult, catch_panics, run};
pub use single_node::{RunCounts, SingleNodeSim};
pub use trace::{Trace, TraceEntry, TraceSink};
pub use violation::{Rule, Violation};

#[cfg(test)]
mod tests {
    use super::*;

    /// Determinism is what makes a seed reproducible.
    #[test]
    #[ignore = "very slow"]
    fn same_seed_produces_the_same_trace() {
        for seed in [3, 4] {
            let plan = Plan { seed, minutes: 1, faults: Fault::ALL.to_vec(), load_percent: 100, has_tier: false };
            let first = run(&plan, None);
            let second = run(&plan, None);
            assert!(first.violation.is_none(), "{:?}", first.violation);
            assert!(first.entries_count > 1000, "{}", first.entries_count);
            assert_eq!((first.hash, first.entries_count), (second.hash, second.entries_count));
        }
    }

    #[test]
    #[ignore = "very slow"]
    fn different_seeds_produce_different_traces() {
        let plan = |seed| Plan { seed, minutes: 1, faults: Vec::new(), load_percent: 100, has_tier: false };
        assert_ne!(run(&plan(5), None).hash, run(&plan(6), None).hash);
    }
}
