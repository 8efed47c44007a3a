//! How a server is, for all its doors.

use std::sync::Arc;

use engine::shard::ShardStats;

use crate::certificates::Watched;
use crate::metrics::ShardsShown;
use crate::trouble::Trouble;
use crate::{clock, fill};

type ClassesShown = Arc<dyn Fn() -> Vec<(&'static str, ShardStats)> + Send + Sync>;

/// What its shards, its tier and its certificates say.
#[derive(Clone)]
pub(crate) struct Health {
    shards: ShardsShown,
    classes: ClassesShown,
    tier: Arc<Trouble>,
    pub(crate) certificates: Watched,
}

impl Health {
    pub(crate) fn new(
        (shards, classes): (ShardsShown, ClassesShown),
        tier: Arc<Trouble>,
        certificates: Watched,
    ) -> Self {
        Self { shards, classes, tier, certificates }
    }

    /// What the shards say.
    #[must_use]
    pub(crate) fn shards(&self) -> Vec<ShardStats> {
        (self.shards)()
    }

    /// The storage classes that this node serves just now.
    #[must_use]
    pub(crate) fn classes(&self) -> Vec<(&'static str, ShardStats)> {
        (self.classes)()
    }

    /// What is wrong with the tier.
    pub(crate) fn tier(&self) -> &Trouble {
        &self.tier
    }

    /// A line for each thing that somebody should look at, and none when all is well.
    #[must_use]
    pub(crate) fn conditions(&self) -> Vec<String> {
        let mut lines = fill::conditions(&self.shards());
        lines.extend(self.tier.lines());
        lines.extend(clock::condition());
        lines.extend(self.certificates.conditions());
        lines
    }
}
