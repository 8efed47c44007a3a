//! The topic metadata that workers supply to the group coordinator. The topics have no streams.
//!
//! Topic `tN` has the ID `N`. The first topic is never deleted, and the names of the others are never reused.

use std::collections::{BTreeMap, BTreeSet};

use coordinators::consumer_groups::{PartitionId, ResolvedTopics, TopicInfo, TopicQuery};
use model::kafka::{TopicId, TopicName};

use crate::rng::Rng;

pub(super) struct Topics {
    /// The number of partitions of each topic, by ID.
    partitions: BTreeMap<u128, u32>,
    pub(super) version: u64,
}

/// The topics that a member consumes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Subscription {
    First,
    /// The first topic, and one that may have been deleted or may not exist yet.
    FirstAnd(u128),
    /// All topics, by a regular expression.
    All,
}

impl Topics {
    pub(super) fn new() -> Self {
        Self { partitions: [(FIRST_TOPIC.0, 4), (FIRST_TOPIC.0 + 1, 3)].into(), version: 1 }
    }

    /// Adds a partition to the first topic, or replaces the second topic.
    pub(super) fn change(&mut self, rng: &mut Rng) {
        self.version += 1;
        if rng.one_in(2) {
            self.partitions.entry(FIRST_TOPIC.0).and_modify(|count| *count = PARTITIONS_MAX.min(*count + 1));
        } else if let Some((id, _)) = self.partitions.pop_last() {
            self.partitions.insert(id + 1, rng.pick(&[1, 3, 5]));
        }
    }

    pub(super) fn random_subscription(&self, rng: &mut Rng) -> Subscription {
        let last = self.partitions.last_key_value().map_or(0, |(id, _)| *id);
        rng.pick(&[
            Subscription::First,
            Subscription::FirstAnd(last),
            Subscription::FirstAnd(last + 1),
            Subscription::All,
        ])
    }

    /// Returns the existing partitions of a subscription.
    pub(super) fn partitions_of(&self, subscription: Subscription) -> impl Iterator<Item = PartitionId> {
        let topics = self.partitions.iter().filter(move |(id, _)| subscription.includes(**id));
        topics.flat_map(|(id, count)| (0..*count).map(|index| PartitionId { topic_id: TopicId(*id), index }))
    }

    pub(super) fn resolve(&self, query: TopicQuery) -> ResolvedTopics {
        let info = |(id, count): (&u128, &u32)| TopicInfo { id: TopicId(*id), partitions_count: *count };
        let topics: BTreeMap<_, _> = self.partitions.iter().map(info).map(|info| (name_of(info.id), info)).collect();
        let matches = topics.keys().filter(|_| query.regex.is_some()).cloned().collect();
        ResolvedTopics { query, topics, matches }
    }
}

impl Subscription {
    pub(super) fn names(self) -> BTreeSet<TopicName> {
        match self {
            Self::First => [name_of(FIRST_TOPIC)].into(),
            Self::FirstAnd(id) => [name_of(FIRST_TOPIC), name_of(TopicId(id))].into(),
            Self::All => BTreeSet::new(),
        }
    }

    /// Returns the regular expression, which is empty if there is none.
    pub(super) fn regex(self) -> String {
        if self == Self::All { "t[0-9]+" } else { "" }.to_owned()
    }

    fn includes(self, id: u128) -> bool {
        id == FIRST_TOPIC.0 || self == Self::All || self == Self::FirstAnd(id)
    }
}

pub(super) fn name_of(id: TopicId) -> TopicName {
    TopicName::try_from(format!("t{}", id.0).as_str()).expect("valid")
}

pub(super) const FIRST_TOPIC: TopicId = TopicId(1);
const PARTITIONS_MAX: u32 = 12;
