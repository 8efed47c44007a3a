//! Parameters that fully determine a single-node run.

use crate::coverage::Fault;

/// Parameters of one run.
#[derive(Debug, Clone)]
pub struct Plan {
    /// Seed of all randomness in the run.
    pub seed: u64,
    /// Simulated minutes of fault injection.
    pub minutes: u64,
    /// Faults that may be injected.
    pub faults: Vec<Fault>,
    /// Client load, as a percentage of the load that the seed selects.
    pub load_percent: u64,
    /// Enables tiered storage.
    pub has_tier: bool,
}
