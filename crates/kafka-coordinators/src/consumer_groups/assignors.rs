//! The server-side assignors of KIP-848, which distribute the partitions of a group among its members.

#[cfg(test)]
mod tests;
mod uniform;

use std::collections::{BTreeMap, BTreeSet};

use model::kafka::TopicId;
use serde::{Deserialize, Serialize};

use super::topics::PartitionId;

/// A strategy for distributing partitions.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Assignor {
    /// Balances the number of partitions per member, and moves few of them.
    #[default]
    Uniform,
    /// Gives each member a contiguous range of each topic. Topics of equal size and subscribers get equal ranges.
    Range,
}

/// A member, as an assignor sees it.
pub(super) struct Subscriber<'a> {
    /// The subscribed topics, which all exist.
    pub(super) topics: BTreeSet<TopicId>,
    /// The member's previous target. No partition is in that of two members.
    pub(super) previous: &'a BTreeSet<PartitionId>,
}

/// The number of partitions of each topic.
pub(super) type TopicSizes = BTreeMap<TopicId, u32>;

impl Assignor {
    /// All assignors.
    pub const ALL: [Self; 2] = [Self::Uniform, Self::Range];

    /// Returns the assignor that clients select with this name.
    #[must_use]
    pub fn from_name(name: &str) -> Option<Self> {
        Self::ALL.into_iter().find(|assignor| assignor.name() == name)
    }

    /// Returns the name that Kafka uses on the wire.
    #[must_use]
    pub const fn name(self) -> &'static str {
        match self {
            Self::Uniform => "uniform",
            Self::Range => "range",
        }
    }

    /// Returns the target of each member. Every partition of a subscribed topic goes to one of its subscribers.
    pub(super) fn assign(self, sizes: &TopicSizes, members: &[Subscriber<'_>]) -> Vec<BTreeSet<PartitionId>> {
        match self {
            Self::Uniform => uniform::assign(sizes, members),
            Self::Range => assign_ranges(sizes, members),
        }
    }
}

fn assign_ranges(sizes: &TopicSizes, members: &[Subscriber<'_>]) -> Vec<BTreeSet<PartitionId>> {
    let mut targets = vec![BTreeSet::new(); members.len()];
    for (topic_id, subscribers) in subscribers_by_topic(members) {
        let mut indexes = 0..sizes[&topic_id];
        for (position, member) in subscribers.iter().enumerate() {
            let count = indexes.len().div_ceil(subscribers.len() - position);
            targets[*member].extend(indexes.by_ref().take(count).map(|index| PartitionId { topic_id, index }));
        }
    }
    targets
}

/// Returns the positions in `members` of each topic's subscribers.
fn subscribers_by_topic(members: &[Subscriber<'_>]) -> BTreeMap<TopicId, Vec<usize>> {
    let mut topics = BTreeMap::<_, Vec<_>>::new();
    for (position, member) in members.iter().enumerate() {
        for topic_id in &member.topics {
            topics.entry(*topic_id).or_default().push(position);
        }
    }
    topics
}
