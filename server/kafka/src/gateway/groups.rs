//! The deletion of consumer groups, and the changes to their offsets, through the admin API.

use api::ApiError;
use api::admin::{DeleteOffsetsQuery, OffsetChange, ResetOffsetsRequest, ResetOffsetsResponse};
use kafka_protocol::messages::offset_commit_request::{OffsetCommitRequestPartition, OffsetCommitRequestTopic};
use kafka_protocol::messages::offset_delete_request::{OffsetDeleteRequestPartition, OffsetDeleteRequestTopic};
use kafka_protocol::messages::{DeleteGroupsRequest, GroupId, OffsetCommitRequest, OffsetDeleteRequest};
use model::Principal;
use model::kafka::ErrorCode;
use node::audit::Change;

use super::{Gateway, api_error, error_of, topic_name};
use crate::consumer_groups::refusals::explain;
use crate::consumer_groups::reset::{plan_reset, select_partitions};
use crate::consumer_groups::{delete_groups, offset_commit, offset_delete};
use crate::partition_status::kafka_offset;
use crate::permissions::DELETE_GROUP;
use crate::response_parts::text;

impl Gateway {
    /// Deletes a group that has no members, with its offsets.
    ///
    /// # Errors
    /// See [`Gateway`].
    pub async fn delete_group(&self, id: &str) -> Result<(), ApiError> {
        DELETE_GROUP.require(&self.cx, id).map_err(api_error)?;
        let request = DeleteGroupsRequest::default().with_groups_names(vec![GroupId(text(id))]);
        check(delete_groups(&self.cx, request).await.results[0].error_code, id, "")
    }

    /// Deletes a group's offsets in a topic to which no member subscribes.
    ///
    /// # Errors
    /// See [`Gateway`].
    pub async fn delete_offsets(&self, id: &str, query: &DeleteOffsetsQuery) -> Result<(), ApiError> {
        DELETE_GROUP.require(&self.cx, id).map_err(api_error)?;
        let name = query.topic.as_str();
        let (_, indexes) =
            select_partitions(&self.cx, id, name, query.partitions.as_deref()).await.map_err(api_error)?;
        let partition = |index: u32| OffsetDeleteRequestPartition::default().with_partition_index(index.cast_signed());
        let partitions = indexes.into_iter().map(partition).collect();
        let topic = OffsetDeleteRequestTopic::default().with_name(topic_name(name)).with_partitions(partitions);
        let request = OffsetDeleteRequest::default().with_group_id(GroupId(text(id))).with_topics(vec![topic]);
        let response = offset_delete(&self.cx, request).await;
        check(response.error_code, id, name)?;
        response.topics.iter().flat_map(|topic| &topic.partitions).try_for_each(|it| check(it.error_code, id, name))
    }

    /// Computes new offsets for a group, and commits them unless the request is a dry run.
    ///
    /// # Errors
    /// 422 if the group has members, and the errors of [`Gateway`].
    pub async fn reset_offsets(
        &self,
        id: &str,
        request: &ResetOffsetsRequest,
    ) -> Result<ResetOffsetsResponse, ApiError> {
        let plan = plan_reset(&self.cx, id, &request.resets).await.map_err(api_error)?;
        if request.dry_run {
            return Ok(plan);
        }
        let topics = plan.partitions.chunk_by(|one, other| one.topic == other.topic).map(committed_topic).collect();
        // The request names no member, so the coordinator accepts it only while the group is empty.
        let commit = OffsetCommitRequest::default().with_group_id(GroupId(text(id))).with_topics(topics);
        let access = &self.cx.access;
        let basin = self.cx.basin.name.as_str();
        let change = Change::offset_reset(basin, id, &plan.partitions);
        let change = change.by(access.principal().map(Principal::as_str), access.source());
        let change = change.admit(access.holder())?;
        let response = offset_commit(&self.cx, commit).await;
        let mut codes = response.topics.iter().flat_map(|topic| &topic.partitions).map(|it| it.error_code);
        // An unfinished change is recorded with an unknown outcome.
        if !codes.clone().any(|code| code == ErrorCode::CoordinatorNotAvailable.code()) {
            change.finish(codes.any(|code| code == ErrorCode::None.code()));
        }
        for topic in response.topics {
            topic.partitions.iter().try_for_each(|partition| check(partition.error_code, id, &topic.name))?;
        }
        Ok(plan)
    }
}

fn committed_topic(changes: &[OffsetChange]) -> OffsetCommitRequestTopic {
    let partitions = changes.iter().map(|change| {
        OffsetCommitRequestPartition::default()
            .with_partition_index(change.partition.cast_signed())
            .with_committed_offset(kafka_offset(change.new_offset))
    });
    OffsetCommitRequestTopic::default().with_name(topic_name(&changes[0].topic)).with_partitions(partitions.collect())
}

fn check(code: i16, group: &str, topic: &str) -> Result<(), ApiError> {
    error_of(code).map_or(Ok(()), |code| Err(api_error(explain(code, group, topic))))
}
