//! The relation between stored offsets and the topics that exist now.
//!
//! Deleting a topic does not remove its offsets from the coordinators, where they remain until they expire or are
//! replaced. Each offset has the ID of its topic, so a worker can detect that it no longer applies.

use std::sync::Arc;

use coordinators::consumer_groups::{CommittedOffset, TopicPartition};
use model::kafka::TopicName;
use model::{BasinId, Operation, StreamName};
use node::shard_client::router::Router;
use registry::Topic;

use crate::context::RequestContext;
use crate::permissions::permits_stream;

/// Returns the topic for which an offset was committed, if this node lists that topic and its partition.
pub(super) fn topic_of(router: &Router, basin: BasinId, offset: &CommittedOffset) -> Option<Arc<Topic>> {
    let view = router.registry_view();
    let topic = view.topic_by_id(basin, offset.topic_id);
    topic.filter(|topic| topic.is_visible() && offset.partition.index < topic.ready_count).cloned()
}

/// Returns true if the client may change the offsets of a partition, which need not exist.
pub(super) fn may_use(cx: &RequestContext, partition: &TopicPartition) -> bool {
    permits_stream(cx, Operation::Read, &stream_of(cx, &partition.topic, partition.index))
}

/// Returns the stream that holds a partition, or would hold it.
pub(super) fn stream_of(cx: &RequestContext, name: &TopicName, index: u32) -> StreamName {
    let stream = cx.services().router.topic(cx.basin.id, name.as_str()).map(|it| it.stream(index));
    stream.unwrap_or_else(|| name.partition_stream(index))
}
