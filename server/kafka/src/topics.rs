//! The lookup of topics, partition leaders and group coordinators.
//!
//! All lookups use this node's view, which may lag. That is safe, because the shard checks leadership and the stream's
//! topic again. A leader epoch is the Raft term of the partition's group, which a restore also raises.

use std::sync::Arc;

use engine::event::{BasinInfo, Target};
use futures_util::future::try_join_all;
use model::kafka::{ErrorCode, TopicId, TopicName};
use model::{GroupId, NodeId, Operation, Slot, StreamName};
use node::service::Services;
use node::shard_client::router::Router;
use registry::{Broker, Topic};
use replication::control::Node;

use super::context::RequestContext;
use super::permissions::{check_describe, check_stream, may_describe};
use super::time_slice::pace;

/// The way in which a request names a topic.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum TopicKey<'a> {
    Name(&'a str),
    Id(TopicId),
}

/// The address of a partition that this node serves.
pub(crate) struct PartitionRoute {
    pub(crate) target: Target,
    pub(crate) leader_epoch: i32,
}

/// The leader of a partition or of a coordinator.
pub(crate) struct PartitionLeader {
    pub(crate) broker: Arc<Broker>,
    pub(crate) epoch: i32,
}

/// Returns a topic that is ready for clients. The caller must still authorize its operation.
///
/// # Errors
/// UNKNOWN_TOPIC_OR_PARTITION or UNKNOWN_TOPIC_ID. A client that could not see a topic of this name gets
/// TOPIC_AUTHORIZATION_FAILED, so that it cannot probe for names.
pub(crate) fn resolve_topic(cx: &RequestContext, key: TopicKey<'_>) -> Result<Arc<Topic>, ErrorCode> {
    ready_topic(cx, key).ok_or_else(|| unknown_topic(cx, key))
}

/// Like [`resolve_topic`], for a lookup whose failure does not deny the client anything.
pub(crate) fn ready_topic(cx: &RequestContext, key: TopicKey<'_>) -> Option<Arc<Topic>> {
    find_topic(cx, key).filter(|topic| topic.is_visible())
}

/// Authorizes an operation on a partition, and returns the partition's address.
///
/// # Errors
/// The errors of [`authorize_partition`], and NOT_LEADER_OR_FOLLOWER.
pub(crate) fn resolve_partition(
    cx: &RequestContext,
    topic: &Topic,
    partition: i32,
    operation: Operation,
) -> Result<PartitionRoute, ErrorCode> {
    let router = &cx.services().router;
    let stream = authorized_stream(cx, topic, partition, operation)?;
    let class_group = topic.class_group(partition.cast_unsigned());
    let target = locate(router, &cx.basin, stream, class_group).ok_or(ErrorCode::KafkaStorageError)?;
    let term = router.leaders().term_if_local(target.group).ok_or(ErrorCode::NotLeaderOrFollower)?;
    Ok(PartitionRoute { target, leader_epoch: leader_epoch(term) })
}

/// Like [`resolve_partition`], for a read from this node's replica, which need not lead (KIP-392).
///
/// # Errors
/// The errors of [`authorize_partition`], and NOT_LEADER_OR_FOLLOWER.
pub(crate) fn resolve_replica(cx: &RequestContext, topic: &Topic, partition: i32) -> Result<PartitionRoute, ErrorCode> {
    let router = &cx.services().router;
    let target = router.target(&cx.basin, authorized_stream(cx, topic, partition, Operation::Read)?);
    // A storage class has no followers.
    if topic.class_group(partition.cast_unsigned()).is_some() || router.try_shard(target.group).is_none() {
        return Err(ErrorCode::NotLeaderOrFollower);
    }
    Ok(PartitionRoute { leader_epoch: leader_epoch(router.leaders().term(target.group)), target })
}

/// Checks that a partition exists, and that the client may perform an operation on it.
///
/// # Errors
/// TOPIC_AUTHORIZATION_FAILED or UNKNOWN_TOPIC_OR_PARTITION.
pub(crate) fn authorize_partition(
    cx: &RequestContext,
    topic: &Topic,
    partition: i32,
    operation: Operation,
) -> Result<(), ErrorCode> {
    authorized_stream(cx, topic, partition, operation).map(drop)
}

/// Returns the leader of a partition, if this node knows one that has the client's listener.
pub(crate) fn current_leader(cx: &RequestContext, topic: &Topic, partition: i32) -> Option<PartitionLeader> {
    let partition = topic.has_partition(partition).then_some(partition.cast_unsigned())?;
    group_leader(cx, partition_group(cx, topic, partition))
}

/// Returns the Raft group that coordinates a consumer group or a transactional ID. It does not authorize the client.
///
/// # Errors
/// NOT_COORDINATOR if this node does not lead that Raft group.
pub(crate) fn resolve_coordinator(cx: &RequestContext, group_id: &str) -> Result<GroupId, ErrorCode> {
    let router = &cx.services().router;
    let group = coordinator_group(cx, group_id);
    router.leaders().term_if_local(group).map(|_| group).ok_or(ErrorCode::NotCoordinator)
}

/// Returns the data groups that this node leads.
pub(crate) fn led_groups(services: &Services) -> Vec<GroupId> {
    let router = &services.router;
    router.data_groups().filter(|group| router.leaders().term_if_local(*group).is_some()).collect()
}

/// Calls `visit` for every data group of the cluster, several at a time, until one fails.
pub(crate) async fn visit_data_groups<F: Future<Output = Result<(), ErrorCode>>>(
    services: &Services,
    visit: impl Fn(GroupId) -> F,
) -> Result<(), ErrorCode> {
    for groups in services.router.data_groups().collect::<Vec<_>>().chunks(CONCURRENT_GROUPS_MAX) {
        try_join_all(groups.iter().copied().map(&visit)).await?;
    }
    Ok(())
}

/// Returns the address of a partition without any checks, or `None` if its storage class is not configured here.
pub(crate) fn locate_partition(router: &Router, basin: &BasinInfo, topic: &Topic, partition: u32) -> Option<Target> {
    locate(router, basin, topic.stream(partition), topic.class_group(partition))
}

/// Returns a topic in any state, even one that is not ready yet or is being deleted.
pub(crate) fn find_topic(cx: &RequestContext, key: TopicKey<'_>) -> Option<Arc<Topic>> {
    let router = &cx.services().router;
    match key {
        TopicKey::Name(name) => router.topic(cx.basin.id, name),
        TopicKey::Id(id) => router.topic_by_id(cx.basin.id, id),
    }
}

/// Returns the ready topics that the client may see, in the order of their names.
pub(crate) async fn visible_topics(cx: &RequestContext) -> Vec<Arc<Topic>> {
    let all: Vec<_> = cx.services().router.registry_view().topics(cx.basin.id).cloned().collect();
    let mut visible = Vec::new();
    for topic in all {
        pace().await;
        if topic.is_visible() && may_describe(cx, &topic.stream(0)) {
            visible.push(topic);
        }
    }
    visible
}

/// Returns the error for a topic that does not exist. Records a denial if the client may not know that.
pub(crate) fn unknown_topic(cx: &RequestContext, key: TopicKey<'_>) -> ErrorCode {
    let is_hidden = |name: TopicName| check_describe(cx, &name.partition_stream(0)).is_err();
    match key {
        TopicKey::Name(name) if TopicName::try_from(name).is_ok_and(is_hidden) => ErrorCode::TopicAuthorizationFailed,
        TopicKey::Name(_) => ErrorCode::UnknownTopicOrPartition,
        TopicKey::Id(_) => ErrorCode::UnknownTopicId,
    }
}

/// Returns the Raft group or the storage-class group that holds a partition.
pub(crate) fn partition_group(cx: &RequestContext, topic: &Topic, partition: u32) -> GroupId {
    let by_name = || cx.services().router.group(Slot::of(&cx.basin.name, &topic.stream(partition)));
    topic.class_group(partition).unwrap_or_else(by_name)
}

/// Returns the Raft group that coordinates a consumer group or a transactional ID.
pub(crate) fn coordinator_group(cx: &RequestContext, group_id: &str) -> GroupId {
    cx.services().router.group(Slot::of_consumer_group(&cx.basin.name, group_id))
}

/// Returns the leader of a group, if this node knows one that is up and has the client's listener.
pub(crate) fn group_leader(cx: &RequestContext, group: GroupId) -> Option<PartitionLeader> {
    let router = &cx.services().router;
    // The term is read first. A leader that has just changed then gets too low an epoch, which clients correct.
    let epoch = leader_epoch(router.leaders().term(group));
    let node = router.leaders().leader_of(group)?;
    // The report of a group without a quorum still names its last leader.
    if router.cached_map().node(node).is_some_and(Node::is_down) {
        return None;
    }
    let broker = broker_of(cx, node).filter(|broker| broker.has_listener())?;
    Some(PartitionLeader { broker, epoch })
}

/// Returns the broker of a registered node, with its address on the client's listener.
pub(crate) fn broker_of(cx: &RequestContext, node: NodeId) -> Option<Arc<Broker>> {
    cx.services().router.registry_view().broker(node.0).map(|broker| broker.on_listener(&cx.connection.listener.name))
}

/// Converts a Raft term. It saturates after about 2,000 restores.
pub(crate) fn leader_epoch(term: u64) -> i32 {
    i32::try_from(term).unwrap_or(i32::MAX)
}

fn authorized_stream(
    cx: &RequestContext,
    topic: &Topic,
    partition: i32,
    operation: Operation,
) -> Result<StreamName, ErrorCode> {
    let stream = topic.stream(partition.cast_unsigned());
    check_stream(cx, operation, &stream)?;
    if topic.has_partition(partition) { Ok(stream) } else { Err(ErrorCode::UnknownTopicOrPartition) }
}

fn locate(router: &Router, basin: &BasinInfo, stream: StreamName, class_group: Option<GroupId>) -> Option<Target> {
    let target = router.target(basin, stream);
    match class_group {
        Some(group) => router.try_shard(group).map(|_| Target { group, ..target }),
        None => Some(target),
    }
}

/// The number of data groups that one request reads at a time. Each can return a page of several MiB.
const CONCURRENT_GROUPS_MAX: usize = 16;
