//! Topics and their partitions for the admin API. Any node serves them.
//!
//! As for a Kafka client, a topic is visible if the token's scope includes the stream of its first partition.

use api::admin::{PartitionQuery, TopicDescription, TopicList, TopicPartition, TopicSummary};
use api::query::ListQuery;
use api::{ApiError, Code};
use coordinators::registry::Topic;
use engine::event::{BasinInfo, Watch};
use model::limits::LIST_ITEMS_MAX;
use model::token::ResourceSet;
use node::auth::Access;
use node::service::Services;

use super::offset_range::offset_ranges;
use super::topics::locate_partition;

const _: () = assert!(LIST_ITEMS_MAX <= Watch::STREAMS_MAX);

/// A client that has been authorized for a request in a basin. Its stream scope limits the results.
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
    /// Returns true if the client's scope includes every stream.
    pub(crate) fn sees_all_streams(self) -> bool {
        match self.access {
            Access::Open => true,
            Access::Token(token) => matches!(&token.scope.streams, Some(ResourceSet::Prefix(it)) if it.is_empty()),
        }
    }

    /// Returns true if the client's scope includes the stream of a partition.
    pub(crate) fn sees_partition(self, topic: &Topic, partition: u32) -> bool {
        match self.access {
            Access::Open => true,
            Access::Token(token) => {
                token.scope.streams.as_ref().is_some_and(|set| set.has(topic.stream(partition).as_str()))
            }
        }
    }

    /// Returns true if the topic is ready, and the client's scope includes its first partition.
    pub(crate) fn sees_topic(self, topic: &Topic) -> bool {
        topic.is_visible() && self.sees_partition(topic, 0)
    }
}

/// Lists a page of the topics that the client may see.
pub fn list_topics(inspector: Inspector<'_>, query: &ListQuery) -> TopicList {
    let view = inspector.services.router.registry_view();
    let mut matching = view
        .topics(inspector.basin.id)
        .filter(|topic| is_in_page(query, topic.name.as_str()) && inspector.sees_topic(topic));
    let topics = matching.by_ref().take(query.limit).map(|topic| summarize(topic)).collect();
    TopicList { topics, has_more: matching.next().is_some() }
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
    let (Inspector { services, basin, .. }, router) = (inspector, &inspector.services.router);
    let topic = router.registry_view().topic(basin.id, name).filter(|topic| inspector.sees_topic(topic)).cloned();
    let topic = topic.ok_or_else(|| {
        ApiError::new(Code::TopicNotFound, format!("topic `{name}` in basin `{}` not found", basin.name))
    })?;
    // A scope is one name or one prefix, so it includes either the first partition alone or all of them.
    let visible_count = if inspector.sees_partition(&topic, 1) { topic.ready_count } else { 1 };
    let indexes: Vec<_> = (0..visible_count).skip(query.offset).take(query.limit).collect();
    let locations: Vec<_> = indexes.iter().map(|index| locate_partition(router, basin, &topic, *index)).collect();
    let ranges = offset_ranges(services, basin, &locations).await;
    let partitions = indexes.iter().zip(locations).zip(ranges).map(|((&partition, location), range)| {
        let leader = location.and_then(|target| router.leaders().leader_of(target.group));
        TopicPartition {
            partition,
            stream: topic.stream(partition).to_string(),
            leader: leader.map(|leader| leader.to_string()),
            start_offset: range.start,
            end_offset: range.end,
        }
    });
    Ok(TopicDescription {
        topic: summarize(&topic),
        config: topic.config.explicit_values().clone(),
        partitions: partitions.collect(),
        has_more: indexes.last().is_some_and(|last| last + 1 < visible_count),
    })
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
