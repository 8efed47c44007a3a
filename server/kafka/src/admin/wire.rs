//! Conversions to the wire types, and the constants that several administrative responses share.

use std::collections::BTreeMap;

use coordinators::registry::{Refusal, Topic};
use kafka_protocol::messages::TopicName;
use kafka_protocol::protocol::StrBytes;
use model::Operation;

use crate::context::RequestContext;
use crate::time_slice::pace;
use crate::topics::permits_topic;

/// The types of resource that have a configuration.
pub(super) const TOPIC_RESOURCE: i8 = 2;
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
pub(super) fn error_fields<T>(result: &Result<T, Refusal>) -> (i16, Option<StrBytes>) {
    result.as_ref().map_or_else(|refusal| (refusal.code.code(), Some(text(&refusal.message))), |_| (0, None))
}

/// Returns the first item with each key, in order, and whether a later item has the same key.
pub(super) async fn distinct<'a, T, K: Ord>(items: &'a [T], key: impl Fn(&'a T) -> K) -> Vec<(&'a T, bool)> {
    let (mut positions, mut firsts) = (BTreeMap::new(), Vec::<(&T, bool)>::new());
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
    let operations = [
        (READ, Operation::Read),
        (WRITE, Operation::Append),
        (CREATE, Operation::CreateStream),
        (DELETE, Operation::DeleteStream),
        (ALTER, Operation::CreateStream),
        (DESCRIBE_CONFIGS, Operation::GetStreamConfig),
        (ALTER_CONFIGS, Operation::ReconfigureStream),
    ];
    let permitted = operations.into_iter().filter(|(_, operation)| permits_topic(cx, *operation, topic));
    permitted.fold(DESCRIBE, |bits, (bit, _)| bits | bit)
}

/// Returns the client's permissions on its basin, as a bit field of Kafka's ACL operations.
pub(super) fn cluster_operations(cx: &RequestContext) -> i32 {
    let operations = [
        (CREATE, Operation::CreateStream),
        (IDEMPOTENT_WRITE, Operation::Append),
        (ALTER | ALTER_CONFIGS | CLUSTER_ACTION, Operation::ReconfigureBasin),
    ];
    let permitted = operations.into_iter().filter(|(_, operation)| cx.permits(*operation, None));
    permitted.fold(DESCRIBE | DESCRIBE_CONFIGS, |bits, (bit, _)| bits | bit)
}

const READ: i32 = 1 << 3;
const WRITE: i32 = 1 << 4;
const CREATE: i32 = 1 << 5;
const DELETE: i32 = 1 << 6;
const ALTER: i32 = 1 << 7;
const DESCRIBE: i32 = 1 << 8;
const CLUSTER_ACTION: i32 = 1 << 9;
const DESCRIBE_CONFIGS: i32 = 1 << 10;
const ALTER_CONFIGS: i32 = 1 << 11;
const IDEMPOTENT_WRITE: i32 = 1 << 12;
