//! The metrics of Kafka consumer groups. A background task publishes samples, and a scrape writes the latest one.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::{Arc, Mutex, PoisonError};

use coordinators::consumer_groups::GroupState;
use model::BasinName;

use super::catalog;
use super::page::MetricsPage;

/// The states in which groups are counted.
pub(super) const STATES: [GroupState; 6] = [
    GroupState::Empty,
    GroupState::PreparingRebalance,
    GroupState::CompletingRebalance,
    GroupState::Assigning,
    GroupState::Reconciling,
    GroupState::Stable,
];

/// The latest sample of a worker. Only the first worker publishes samples.
#[derive(Debug, Default)]
pub struct LatestSample(Mutex<Option<Arc<GroupsSample>>>);

/// The consumer groups that this node coordinates.
#[derive(Debug, Default)]
pub struct GroupsSample {
    /// The number of groups in each state.
    pub counts: BTreeMap<GroupState, u64>,
    /// The groups that have series of their own.
    pub groups: Vec<GroupSample>,
}

/// One consumer group.
#[derive(Debug)]
pub struct GroupSample {
    /// The basin that contains the group.
    pub basin: BasinName,
    /// The ID that the consumers chose for the group.
    pub id: String,
    /// The number of current members.
    pub members_count: u64,
    /// The lag in each topic, by its name.
    pub topics: BTreeMap<String, TopicLag>,
}

/// The lag of one group in one topic, in offsets.
#[derive(Debug, Default)]
pub struct TopicLag {
    sum: u64,
    max: u64,
}

impl LatestSample {
    /// Replaces the sample.
    pub fn publish(&self, sample: GroupsSample) {
        let old = self.0.lock().unwrap_or_else(PoisonError::into_inner).replace(Arc::new(sample));
        // Freeing a large sample must not delay a scrape.
        drop(old);
    }

    pub(super) fn get(&self) -> Option<Arc<GroupsSample>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }
}

impl TopicLag {
    /// Adds the lag of one partition.
    pub fn add(&mut self, lag: u64) {
        self.sum = self.sum.saturating_add(lag);
        self.max = self.max.max(lag);
    }
}

/// Writes a sample.
pub(super) fn collect(page: &mut MetricsPage<'_>, sample: &GroupsSample) -> fmt::Result {
    let counts = STATES.map(|state| ([state.name()], sample.counts.get(&state).copied().unwrap_or(0)));
    page.family(&catalog::KAFKA_CONSUMER_GROUPS, counts)?;
    let omitted = sample.counts.values().sum::<u64>().saturating_sub(sample.groups.len() as u64);
    page.single(&catalog::KAFKA_CONSUMER_GROUPS_OMITTED, omitted)?;
    let members = sample.groups.iter().map(|group| ([group.basin.as_str(), &group.id], group.members_count));
    page.family(&catalog::KAFKA_CONSUMER_GROUP_MEMBERS, members)?;
    let lags = sample.groups.iter().flat_map(|group| {
        group.topics.iter().map(|(topic, lag)| ([group.basin.as_str(), &group.id, topic.as_str()], lag))
    });
    page.family(&catalog::KAFKA_CONSUMER_LAG, lags.clone().map(|(labels, lag)| (labels, lag.sum)))?;
    page.family(&catalog::KAFKA_CONSUMER_PARTITION_LAG_MAX, lags.map(|(labels, lag)| (labels, lag.max)))
}
