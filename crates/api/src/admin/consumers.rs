//! The named consumers that need an operator's attention.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// The named consumers that have failing streams, or that are behind and have no members.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct UnhealthyConsumers {
    /// The consumers with failing streams, and then the others. Each kind is ordered by basin and name.
    pub consumers: Vec<UnhealthyConsumer>,
    /// True if some streams were not considered, because they are unavailable or have not been counted yet.
    pub partial: bool,
}

/// A named consumer that has failing streams, or that is behind and has no members.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct UnhealthyConsumer {
    /// The name of its basin.
    pub basin: String,
    /// Its name.
    pub name: String,
    /// The number of streams whose delivery has failed, and has not succeeded since.
    pub failing_streams: u64,
    /// The number of members.
    pub member_count: u32,
    /// The number of sequence numbers between the committed positions and the tails.
    pub records_behind: u64,
    /// The age of the oldest uncommitted record in seconds. It can be too high, but not too low.
    pub oldest_age_secs: u32,
}
