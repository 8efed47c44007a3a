//! Members of the `consumer` protocol for the tests, and the worker's part of their heartbeats.

use std::collections::{BTreeMap, BTreeSet};

use model::kafka::{ErrorCode, TopicId, TopicName};

use super::harness::{Host, REBALANCE_MS, offset};
use crate::consumer_groups::*;

/// A coordinator, and the topics that exist.
pub(super) struct Cluster {
    pub(super) host: Host,
    topics: BTreeMap<TopicName, TopicInfo>,
    version: u64,
}

/// A client that consumes its last assignment.
#[derive(Debug, Clone)]
pub(super) struct Consumer {
    pub(super) member: Membership,
    pub(super) topics: Vec<&'static str>,
    pub(super) regex: Option<String>,
    /// A prefix of the topics that the client may read.
    pub(super) readable: &'static str,
    pub(super) assigned: BTreeSet<PartitionId>,
}

impl Cluster {
    /// Returns a cluster with the topic `t`.
    pub(super) fn new(partitions_count: u32) -> Self {
        let mut cluster = Self { host: Host::new(), topics: BTreeMap::new(), version: 0 };
        cluster.resize("t", partitions_count);
        cluster
    }

    /// Creates or grows a topic, or deletes it if `partitions_count` is 0.
    pub(super) fn resize(&mut self, name: &str, partitions_count: u32) {
        self.version += 1;
        let id = self.topics.remove(name).map_or(TopicId(self.version.into()), |topic| topic.id);
        if partitions_count > 0 {
            self.topics.insert(name.try_into().unwrap(), TopicInfo { id, partitions_count });
        }
    }

    /// Sends a heartbeat with all fields, and follows the response.
    pub(super) fn beat(&mut self, consumer: &mut Consumer) -> ErrorCode {
        self.send(consumer, consumer.full_heartbeat())
    }

    pub(super) fn send(&mut self, consumer: &mut Consumer, mut request: ConsumerHeartbeat) -> ErrorCode {
        request.topics_version = self.version;
        let mut response = self.host.call(GroupOp::ConsumerHeartbeat(Box::new(request.clone())));
        if let GroupResponse::TopicsRequired(query) = response {
            request.topics = Some(self.resolve(query, consumer.readable));
            response = self.host.call(GroupOp::ConsumerHeartbeat(Box::new(request)));
        }
        if let GroupResponse::Failed(error) = response {
            return error;
        }
        let GroupResponse::Reconciled(reconciled) = response else { panic!("{response:?}") };
        consumer.member.generation = reconciled.member_epoch;
        if let Some(assignment) = reconciled.assignment {
            consumer.assigned = assignment;
        }
        ErrorCode::None
    }

    #[track_caller]
    pub(super) fn join(&mut self, mut consumer: Consumer) -> Consumer {
        assert_eq!(self.beat(&mut consumer), ErrorCode::None);
        consumer
    }

    pub(super) fn leave(&mut self, consumer: &mut Consumer, epoch: i32) -> ErrorCode {
        consumer.member.generation = epoch;
        consumer.assigned.clear();
        self.beat(consumer)
    }

    /// Sends enough heartbeats for any reconciliation. Returns the number of partitions of each consumer.
    #[track_caller]
    pub(super) fn settle<const N: usize>(&mut self, mut consumers: [&mut Consumer; N]) -> [usize; N] {
        for _ in 0..4 {
            for consumer in &mut consumers {
                assert_eq!(self.beat(consumer), ErrorCode::None);
            }
        }
        consumers.map(|consumer| consumer.assigned.len())
    }

    /// Commits an offset for a partition of `t`.
    pub(super) fn commit(&mut self, member: &Membership, index: u32) -> ErrorCode {
        self.host.commit(member, vec![CommittedOffset { topic_id: self.topics["t"].id, ..offset("t", index, 1) }])
    }

    #[track_caller]
    pub(super) fn describe(&mut self) -> ConsumerGroupDescription {
        let response = self.host.call(GroupOp::Describe);
        let GroupResponse::DescribedConsumerGroup(group) = response else { panic!("{response:?}") };
        group
    }

    pub(super) fn resolve(&self, query: TopicQuery, readable: &str) -> ResolvedTopics {
        let matcher = query.regex.as_deref().map(|regex| TopicMatcher::new(regex).unwrap());
        let names = self.topics.keys().filter(|name| name.as_str().starts_with(readable));
        let matches = names.filter(|name| matcher.as_ref().is_some_and(|it| it.matches(name))).cloned().collect();
        ResolvedTopics { query, topics: self.topics.clone(), matches }
    }
}

impl Consumer {
    /// Returns a consumer of `t` that has not joined yet.
    pub(super) fn new(id: &str) -> Self {
        let identity = MemberIdentity { member_id: id.to_owned(), instance_id: None };
        let member = Membership { identity, generation: JOIN_EPOCH };
        Self { member, topics: vec!["t"], regex: None, readable: "", assigned: BTreeSet::new() }
    }

    pub(super) fn new_static(id: &str, instance_id: &str) -> Self {
        let mut consumer = Self::new(id);
        consumer.member.identity.instance_id = Some(instance_id.to_owned());
        consumer
    }

    pub(super) fn indexes(&self) -> Vec<u32> {
        self.assigned.iter().map(|partition| partition.index).collect()
    }

    /// Returns a heartbeat that reports no change.
    pub(super) fn heartbeat(&self) -> ConsumerHeartbeat {
        let token_hash = self.readable.len() as u64;
        ConsumerHeartbeat { member: self.member.clone(), token_hash, ..ConsumerHeartbeat::default() }
    }

    pub(super) fn full_heartbeat(&self) -> ConsumerHeartbeat {
        ConsumerHeartbeat {
            rebalance_timeout_ms: Some(REBALANCE_MS.try_into().unwrap()),
            topic_names: Some(self.topics.iter().map(|name| (*name).try_into().unwrap()).collect()),
            regex: self.regex.clone(),
            owned: Some(self.assigned.clone()),
            ..self.heartbeat()
        }
    }
}
