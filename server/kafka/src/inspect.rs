//! Topics and their partitions for the admin API. Any node serves them.
//!
//! As for a Kafka client, a topic is visible if the client has any operation on its first partition.

use api::admin::{PartitionQuery, TopicDescription, TopicList, TopicSummary};
use api::query::ListQuery;
use api::{ApiError, Code};
use engine::event::{BasinInfo, Watch};
use model::Operation;
use model::grant::AccessTarget;
use model::limits::LIST_ITEMS_MAX;
use node::auth::Access;
use node::service::{Caller, Services};
use registry::Topic;

use super::partition_details::Partitions;
use super::permissions::{Permission, sees_stream};
use super::time_slice::{collect_paced, pace};

const _: () = assert!(LIST_ITEMS_MAX <= Watch::STREAMS_MAX);

/// A client that has been authorized for a request in a basin. Its grants limit the results.
#[derive(Clone, Copy)]
pub struct Inspector<'a> {
    /// The worker's services.
    pub services: &'a Services,
    /// The client's permissions.
    pub access: &'a Access,
    /// The basin that the request names.
    pub basin: &'a BasinInfo,
}

impl Inspector<'_> {
    /// Returns true if the client has a permission on a group or a transactional ID.
    pub(crate) fn holds(self, permission: Permission, id: &str) -> bool {
        permission.is_held(self.access, &self.basin.name, id)
    }

    /// Returns true if the client may see a partition.
    pub(crate) fn sees_partition(self, topic: &Topic, partition: u32) -> bool {
        sees_stream(self.access, &self.basin.name, &topic.stream(partition))
    }

    /// Returns true if the client may see the first and the next offset of a partition.
    pub(crate) fn sees_offsets(self, topic: &Topic, partition: u32) -> bool {
        let permitted = self.access.operations_on(AccessTarget::stream(&self.basin.name, &topic.stream(partition)));
        permitted.has(Operation::Read) || permitted.has(Operation::CheckTail)
    }

    /// Returns true if the topic is ready, and the client may see its first partition.
    pub(crate) fn sees_topic(self, topic: &Topic) -> bool {
        topic.is_visible() && self.sees_partition(topic, 0)
    }
}

/// Lists a page of the topics that the client may see.
pub async fn list_topics(inspector: Inspector<'_>, query: &ListQuery) -> TopicList {
    let all: Vec<_> = inspector.services.router.registry_view().topics(inspector.basin.id).cloned().collect();
    let mut topics = Vec::new();
    for topic in all {
        pace().await;
        if is_in_page(query, topic.name.as_str()) && inspector.sees_topic(&topic) {
            if topics.len() == query.limit {
                return TopicList { topics, has_more: true };
            }
            topics.push(summarize(&topic));
        }
    }
    TopicList { topics, has_more: false }
}

/// Describes a topic with a page of its partitions.
///
/// # Errors
/// 404 `topic_not_found`, also if the client may not see the topic.
pub async fn describe_topic(
    inspector: Inspector<'_>,
    name: &str,
    query: PartitionQuery,
) -> Result<TopicDescription, ApiError> {
    let Inspector { services, access, basin } = inspector;
    let router = &inspector.services.router;
    let topic = router.registry_view().topic(basin.id, name).filter(|topic| inspector.sees_topic(topic)).cloned();
    let topic = topic.ok_or_else(|| {
        ApiError::new(Code::TopicNotFound, format!("topic `{name}` in basin `{}` not found", basin.name))
    })?;
    let visible = (0..topic.ready_count).map(|index| inspector.sees_partition(&topic, index).then_some(index));
    let visible: Vec<_> = collect_paced(visible).await.into_iter().flatten().collect();
    let rest = visible.get(query.offset..).unwrap_or_default();
    let page = &rest[..rest.len().min(query.limit)];
    let details = Partitions { caller: Caller { services, access }, basin, topic: &topic };
    let mut partitions = details.describe(page).await;
    let mut size_bytes = None;
    if query.wants_sizes {
        let sizes = details.measure(if query.offset == 0 { rest } else { page }).await;
        partitions.iter_mut().zip(&sizes).for_each(|(partition, size)| partition.size_bytes = *size);
        size_bytes = sizes.into_iter().sum::<Option<u64>>().filter(|_| query.offset == 0);
    }
    let config = topic.config.explicit_values().clone();
    Ok(TopicDescription { topic: summarize(&topic), config, size_bytes, partitions, has_more: page.len() < rest.len() })
}

/// Returns true if a name has the query's prefix and follows its cursor.
pub(crate) fn is_in_page(query: &ListQuery, name: &str) -> bool {
    name.starts_with(query.prefix.as_str()) && name > query.start_after.as_str()
}

fn summarize(topic: &Topic) -> TopicSummary {
    let policies = [(topic.config.compacts, "compact"), (topic.config.deletes, "delete")];
    let policies: Vec<_> = policies.into_iter().filter_map(|(applies, policy)| applies.then_some(policy)).collect();
    TopicSummary {
        name: topic.name.as_str().to_owned(),
        partitions_count: topic.ready_count,
        cleanup_policy: policies.join(","),
    }
}
