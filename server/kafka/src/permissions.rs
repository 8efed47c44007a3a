//! The permissions that Kafka requests need (docs/contributors/kafka-protocol.md#permissions).
//!
//! The partitions of topic `t` are the streams with the prefix `t/`, so topics need no grants of their own. Consumer
//! groups and transactional IDs are resources. As in Kafka, any operation on a resource also permits describing it.
//!
//! The functions that return an error also record the denial. Those that return a `bool` do not, and are for filters.

use model::grant::{AccessTarget, ResourceKind};
use model::kafka::{ErrorCode, TopicName};
use model::{BasinName, Operation, Operations, StreamName};
use node::auth::Access;
use registry::Topic;

use super::context::RequestContext;
use crate::error::KafkaError;

/// Permits viewing a group with its members and offsets.
pub(crate) const DESCRIBE_GROUP: Permission =
    Permission::OnGroup(&[Operation::DescribeGroup, Operation::ConsumeGroup, Operation::DeleteGroup]);
/// Permits joining a group, removing its members and committing its offsets.
pub(crate) const CONSUME_GROUP: Permission = Permission::OnGroup(&[Operation::ConsumeGroup]);
/// Permits deleting a group or its offsets.
pub(crate) const DELETE_GROUP: Permission = Permission::OnGroup(&[Operation::DeleteGroup]);
/// Permits viewing the state of a transactional ID.
pub(crate) const DESCRIBE_TRANSACTION: Permission =
    Permission::OnTransactionalId(&[Operation::DescribeTransaction, Operation::UseTransaction]);
/// Permits running transactions with a transactional ID, which fences its previous producer.
pub(crate) const USE_TRANSACTION: Permission = Permission::OnTransactionalId(&[Operation::UseTransaction]);

/// Operations on a resource, any one of which permits a request. A denial names the first.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Permission {
    OnGroup(&'static [Operation]),
    OnTransactionalId(&'static [Operation]),
}

/// The streams that hold the partitions of a topic.
pub(crate) enum TopicStreams {
    /// The only partition, or an exposed stream.
    One(StreamName),
    /// All streams with this prefix.
    All(String),
}

/// An operation of Kafka's ACLs, with its number on the wire.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum AclOperation {
    All = 2,
    Read = 3,
    Write = 4,
    Create = 5,
    Delete = 6,
    Alter = 7,
    Describe = 8,
    ClusterAction = 9,
    DescribeConfigs = 10,
    AlterConfigs = 11,
    IdempotentWrite = 12,
}

impl Permission {
    /// Returns true if a client has this permission on the group or transactional ID `id`.
    pub(crate) fn is_held(self, access: &Access, basin: &BasinName, id: &str) -> bool {
        let (Self::OnGroup(operations) | Self::OnTransactionalId(operations)) = self;
        let on = self.target(basin, id);
        operations.iter().any(|operation| access.permits(*operation, on))
    }

    /// Checks that the client has this permission on the group or transactional ID `id`.
    ///
    /// # Errors
    /// GROUP_AUTHORIZATION_FAILED or TRANSACTIONAL_ID_AUTHORIZATION_FAILED.
    pub(crate) fn check(self, cx: &RequestContext, id: &str) -> Result<(), ErrorCode> {
        self.require(cx, id).map_err(|refusal| refusal.code)
    }

    /// Like [`Self::check`], with a message that names the missing grant.
    pub(crate) fn require(self, cx: &RequestContext, id: &str) -> Result<(), KafkaError> {
        if self.is_held(&cx.access, &cx.basin.name, id) {
            return Ok(());
        }
        let (operations, code) = match self {
            Self::OnGroup(operations) => (operations, ErrorCode::GroupAuthorizationFailed),
            Self::OnTransactionalId(operations) => (operations, ErrorCode::TransactionalIdAuthorizationFailed),
        };
        Err(deny(cx, operations[0], self.target(&cx.basin.name, id), code))
    }

    fn target<'a>(self, basin: &'a BasinName, id: &'a str) -> AccessTarget<'a> {
        match self {
            Self::OnGroup(_) => AccessTarget::group(basin, id),
            Self::OnTransactionalId(_) => AccessTarget::transactional_id(basin, id),
        }
    }
}

impl TopicStreams {
    /// Returns the streams of a topic with this name and number of partitions, which exposes no stream.
    pub(crate) fn new(name: &TopicName, partitions_count: u32) -> Self {
        if partitions_count > 1 { Self::all(name) } else { Self::One(name.partition_stream(0)) }
    }

    /// Returns the streams of all partitions that a topic with this name can have.
    pub(crate) fn all(name: &TopicName) -> Self {
        Self::All(format!("{name}/"))
    }

    /// Returns the streams of an existing topic. A grant on a topic's name never applies to a stream that it exposes.
    pub(crate) fn of(topic: &Topic) -> Self {
        topic.config.exposed_stream.clone().map_or_else(|| Self::new(&topic.name, topic.partitions_count), Self::One)
    }

    /// Returns the target for these streams in a basin.
    pub(crate) fn target<'a>(&'a self, basin: &'a BasinName) -> AccessTarget<'a> {
        match self {
            Self::One(stream) => AccessTarget::stream(basin, stream),
            Self::All(prefix) => AccessTarget::prefix(basin, ResourceKind::Stream, prefix),
        }
    }

    /// Returns true if the client may perform `operation` on all of these streams.
    pub(crate) fn permits(&self, cx: &RequestContext, operation: Operation) -> bool {
        cx.access.permits(operation, self.target(&cx.basin.name))
    }

    /// Checks that the client may perform `operation` on all of these streams.
    ///
    /// # Errors
    /// TOPIC_AUTHORIZATION_FAILED.
    pub(crate) fn require(&self, cx: &RequestContext, operation: Operation) -> Result<(), KafkaError> {
        if self.permits(cx, operation) { Ok(()) } else { Err(self.deny(cx, operation)) }
    }

    /// Records that the client lacks `operation` on these streams, and returns TOPIC_AUTHORIZATION_FAILED.
    pub(crate) fn deny(&self, cx: &RequestContext, operation: Operation) -> KafkaError {
        deny(cx, operation, self.target(&cx.basin.name), ErrorCode::TopicAuthorizationFailed)
    }
}

impl AclOperation {
    /// Returns the bit of this operation in an authorized-operations field.
    pub(crate) const fn bit(self) -> i32 {
        1 << self as i32
    }
}

/// Returns true if the client may perform `operation` on a stream.
pub(crate) fn permits_stream(cx: &RequestContext, operation: Operation, stream: &StreamName) -> bool {
    cx.access.permits(operation, AccessTarget::stream(&cx.basin.name, stream))
}

/// Checks that the client may perform `operation` on a stream.
///
/// # Errors
/// TOPIC_AUTHORIZATION_FAILED.
pub(crate) fn check_stream(cx: &RequestContext, operation: Operation, stream: &StreamName) -> Result<(), ErrorCode> {
    let result = cx.access.authorize(operation, AccessTarget::stream(&cx.basin.name, stream));
    result.map_err(|_| ErrorCode::TopicAuthorizationFailed)
}

/// Returns true if a client may see the partition that `stream` holds. To see the first partition is to see the topic.
pub(crate) fn sees_stream(access: &Access, basin: &BasinName, stream: &StreamName) -> bool {
    !access.operations_on(AccessTarget::stream(basin, stream)).intersection(SEE_TOPIC).is_empty()
}

/// Like [`sees_stream`], for the client of a request.
pub(crate) fn may_describe(cx: &RequestContext, stream: &StreamName) -> bool {
    sees_stream(&cx.access, &cx.basin.name, stream)
}

/// Checks that the client may see the partition that `stream` holds.
///
/// # Errors
/// TOPIC_AUTHORIZATION_FAILED. The denial names `check-tail`, which corresponds to Kafka's DESCRIBE.
pub(crate) fn check_describe(cx: &RequestContext, stream: &StreamName) -> Result<(), ErrorCode> {
    if may_describe(cx, stream) { Ok(()) } else { check_stream(cx, Operation::CheckTail, stream) }
}

/// Checks that the client may perform `operation` on its basin, or on anything in it.
///
/// # Errors
/// CLUSTER_AUTHORIZATION_FAILED.
pub(crate) fn require_on_basin(cx: &RequestContext, operation: Operation) -> Result<(), KafkaError> {
    let on = AccessTarget::basin(&cx.basin.name);
    if cx.access.permits(operation, on) {
        return Ok(());
    }
    Err(deny(cx, operation, on, ErrorCode::ClusterAuthorizationFailed))
}

/// Returns an authorized-operations field, with the bit of each row whose operation is permitted on the target.
pub(crate) fn authorized_operations(
    cx: &RequestContext,
    on: AccessTarget<'_>,
    rows: &[(AclOperation, Operation)],
) -> i32 {
    let permitted = cx.access.operations_on(on);
    rows.iter().filter(|(_, operation)| permitted.has(*operation)).fold(0, |bits, (acl, _)| bits | acl.bit())
}

/// Returns the authorized-operations field of a group that the client may see.
pub(crate) fn group_operations(cx: &RequestContext, id: &str) -> i32 {
    let rows = [(AclOperation::Read, Operation::ConsumeGroup), (AclOperation::Delete, Operation::DeleteGroup)];
    AclOperation::Describe.bit() | authorized_operations(cx, AccessTarget::group(&cx.basin.name, id), &rows)
}

/// Records a denial, and returns `code` with a message that names the missing grant.
fn deny(cx: &RequestContext, operation: Operation, on: AccessTarget<'_>, code: ErrorCode) -> KafkaError {
    drop(cx.access.deny(operation, on));
    KafkaError::new(code, cx.access.denial_message(operation, on))
}

/// The operations of which any one lets a client see a topic.
const SEE_TOPIC: Operations = {
    use Operation::*;
    Operations::of(&[
        Read,
        Append,
        CheckTail,
        Trim,
        ListStreams,
        CreateStream,
        DeleteStream,
        GetStreamConfig,
        ReconfigureStream,
    ])
};
