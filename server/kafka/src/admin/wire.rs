//! Conversions to the wire types, and the constants that several administrative responses share.

use std::collections::BTreeMap;

use kafka_protocol::messages::TopicName;
use kafka_protocol::protocol::StrBytes;
use model::Operation;
use model::grant::{AccessTarget, ResourceKind};
use registry::Topic;

use crate::context::RequestContext;
use crate::error::KafkaError;
use crate::permissions::{AclOperation, TopicStreams, authorized_operations};
use crate::time_slice::pace;

/// The types of resource that have a configuration.
pub(crate) const TOPIC_RESOURCE: i8 = 2;
pub(super) const BROKER_RESOURCE: i8 = 4;

/// The value of an authorized-operations field that the client did not request.
pub(super) const OPERATIONS_OMITTED: i32 = i32::MIN;

pub(super) fn text(text: &str) -> StrBytes {
    StrBytes::from_string(text.to_owned())
}

pub(super) fn topic_name(topic: &Topic) -> TopicName {
    TopicName(text(topic.name.as_str()))
}

/// Returns the error code and the error message of a result.
pub(super) fn error_fields<T>(result: &Result<T, KafkaError>) -> (i16, Option<StrBytes>) {
    result.as_ref().map_or_else(|refusal| (refusal.code.code(), Some(text(&refusal.message))), |_| (0, None))
}

/// Returns the first item with each key, in order, and whether a later item has the same key.
pub(super) async fn distinct<'a, T, K: Ord>(items: &'a [T], key: impl Fn(&'a T) -> K) -> Vec<(&'a T, bool)> {
    let mut positions = BTreeMap::new();
    let mut firsts = Vec::<(&T, bool)>::new();
    for item in items {
        pace().await;
        let position = *positions.entry(key(item)).or_insert(firsts.len());
        match firsts.get_mut(position) {
            Some((_, is_repeated)) => *is_repeated = true,
            None => firsts.push((item, false)),
        }
    }
    firsts
}

/// Returns the client's permissions on a topic that it may see, as a bit field of Kafka's ACL operations.
pub(super) fn topic_operations(cx: &RequestContext, topic: &Topic) -> i32 {
    let rows = [
        (AclOperation::Read, Operation::Read),
        (AclOperation::Write, Operation::Append),
        (AclOperation::Create, Operation::CreateStream),
        (AclOperation::Delete, Operation::DeleteStream),
        (AclOperation::Alter, Operation::CreateStream),
        (AclOperation::DescribeConfigs, Operation::GetStreamConfig),
        (AclOperation::AlterConfigs, Operation::ReconfigureStream),
    ];
    let streams = TopicStreams::of(topic);
    AclOperation::Describe.bit() | authorized_operations(cx, streams.target(&cx.basin.name), &rows)
}

/// Returns the client's permissions on its basin, as a bit field of Kafka's ACL operations.
pub(super) fn cluster_operations(cx: &RequestContext) -> i32 {
    let rows = [
        (AclOperation::IdempotentWrite, Operation::Append),
        (AclOperation::Alter, Operation::AlterGrants),
        (AclOperation::Describe, Operation::ListGrants),
        (AclOperation::AlterConfigs, Operation::ReconfigureBasin),
        (AclOperation::ClusterAction, Operation::ReconfigureBasin),
    ];
    let all_streams = AccessTarget::prefix(&cx.basin.name, ResourceKind::Stream, "");
    // Every client may read the settings of a broker.
    AclOperation::DescribeConfigs.bit()
        | authorized_operations(cx, AccessTarget::basin(&cx.basin.name), &rows)
        | authorized_operations(cx, all_streams, &[(AclOperation::Create, Operation::CreateStream)])
}
