//! ListGroups, DescribeGroups and DeleteGroups.

use std::collections::BTreeSet;

use coordinators::consumer_groups::{GroupDescription, GroupListing, GroupState, GroupType, MemberDescription};
use kafka_protocol::messages::delete_groups_response::DeletableGroupResult;
use kafka_protocol::messages::describe_groups_response::{DescribedGroup, DescribedGroupMember};
use kafka_protocol::messages::list_groups_response::ListedGroup;
use kafka_protocol::messages::{
    DeleteGroupsRequest, DeleteGroupsResponse, DescribeGroupsRequest, DescribeGroupsResponse, GroupId,
    ListGroupsRequest, ListGroupsResponse,
};
use kafka_protocol::protocol::StrBytes;
use model::kafka::ErrorCode;

use super::calls::{self, Description};
use super::coordinator::{Coordinator, Group, ResponseMemory, code_of, text};
use crate::context::RequestContext;
use crate::permissions::{DELETE_GROUP, DESCRIBE_GROUP, group_operations};
use crate::time_slice::pace;
use crate::topics::led_groups;

/// The first version of DescribeGroups that has error messages.
const MESSAGE_VERSION: i16 = 6;

/// Handles ListGroups. As in Kafka, a node lists only the groups that it coordinates.
pub(crate) async fn list_groups(cx: &RequestContext, request: ListGroupsRequest) -> ListGroupsResponse {
    let states = select(&GroupState::ALL, GroupState::name, &request.states_filter).await;
    let types = select(&[GroupType::Classic, GroupType::Consumer], GroupType::name, &request.types_filter).await;
    let mut groups = Vec::new();
    let mut memory = ResponseMemory::new(cx);
    for data_group in led_groups(cx.services()) {
        let keep = |mut page: Vec<GroupListing>| {
            page.retain(|group| {
                group.state != GroupState::Dead && states.contains(&group.state) && types.contains(&group.group_type)
            });
            page.retain(|group| DESCRIBE_GROUP.is_held(&cx.access, &cx.basin.name, group.key.id()));
            memory.add(page.iter().map(|group| group.key.id().len() + group.protocol_type.len()))?;
            groups.extend(page.into_iter().map(listed));
            Ok(())
        };
        let coordinator = Coordinator { client: cx.shard_client(), data_group };
        // A coordinator without a leader is in no listing, as in Kafka.
        if let Err(error) = coordinator.visit_groups(Some(cx.basin.id), keep).await
            && error != ErrorCode::NotCoordinator
        {
            return ListGroupsResponse::default().with_error_code(error.code());
        }
    }
    ListGroupsResponse::default().with_groups(groups)
}

/// Handles DescribeGroups.
pub(crate) async fn describe_groups(cx: &RequestContext, request: DescribeGroupsRequest) -> DescribeGroupsResponse {
    let mut groups = Vec::new();
    let mut memory = ResponseMemory::new(cx);
    for id in request.groups {
        pace().await;
        if let Some((code, message)) = denial_fields(cx, &id, &mut memory) {
            let message = message.filter(|_| cx.version >= MESSAGE_VERSION);
            groups.push(DescribedGroup::default().with_group_id(id).with_error_code(code).with_error_message(message));
            continue;
        }
        let mut group = match describe(cx, &id, &mut memory).await {
            Ok(description) => described(description),
            Err(ErrorCode::GroupIdNotFound) => not_found(cx.version, &id),
            Err(error) => DescribedGroup::default().with_error_code(error.code()),
        };
        if request.include_authorized_operations && group.error_code == 0 {
            group.authorized_operations = group_operations(cx, &id);
        }
        groups.push(group.with_group_id(id));
    }
    DescribeGroupsResponse::default().with_groups(groups)
}

/// Handles DeleteGroups. A group that the request names several times has one result.
pub(crate) async fn delete_groups(cx: &RequestContext, request: DeleteGroupsRequest) -> DeleteGroupsResponse {
    let mut seen = BTreeSet::new();
    let mut results = Vec::new();
    for id in &request.groups_names {
        pace().await;
        if !seen.insert(id.as_str()) {
            continue;
        }
        let code = code_of(&delete(cx, id).await);
        results.push(DeletableGroupResult::default().with_group_id(id.clone()).with_error_code(code));
    }
    DeleteGroupsResponse::default().with_results(results)
}

/// Returns the error code and the message if the client may not describe a group. The message needs free memory.
pub(super) fn denial_fields(
    cx: &RequestContext,
    id: &str,
    memory: &mut ResponseMemory,
) -> Option<(i16, Option<StrBytes>)> {
    let refusal = DESCRIBE_GROUP.require(cx, id).err()?;
    let has_memory = memory.add([refusal.message.len()].into_iter()).is_ok();
    Some((refusal.code.code(), has_memory.then(|| text(refusal.message))))
}

/// Returns the values whose names a filter contains, in any case. An empty filter selects all.
async fn select<T: Copy + PartialEq>(all: &[T], name: fn(T) -> &'static str, filter: &[StrBytes]) -> Vec<T> {
    let mut selected = if filter.is_empty() { all.to_vec() } else { Vec::new() };
    for wanted in filter.iter().map(|wanted| wanted.trim()) {
        pace().await;
        let found = all.iter().copied().find(|value| wanted.eq_ignore_ascii_case(name(*value)));
        selected.extend(found.filter(|value| !selected.contains(value)));
    }
    selected
}

fn listed(group: GroupListing) -> ListedGroup {
    ListedGroup::default()
        .with_group_id(GroupId(text(group.key.id())))
        .with_protocol_type(text(group.protocol_type))
        .with_group_state(StrBytes::from_static_str(group.state.name()))
        .with_group_type(StrBytes::from_static_str(group.group_type.name()))
}

async fn describe(cx: &RequestContext, id: &str, memory: &mut ResponseMemory) -> Result<GroupDescription, ErrorCode> {
    let response = Group::resolve(cx, id, DESCRIBE_GROUP)?.call(calls::describe()).await?;
    // A group of the `consumer` protocol is described only by ConsumerGroupDescribe.
    let Description::Classic(description) = response else { return Err(ErrorCode::GroupIdNotFound) };
    let bytes = |member: &MemberDescription| {
        let ids = member.identity.member_id.len() + member.identity.instance_id.as_ref().map_or(0, String::len);
        ids + member.client_id.len() + member.client_host.len() + member.metadata.len() + member.assignment.len()
    };
    memory.add(description.members.iter().map(bytes).chain([description.protocol_type.len()]))?;
    Ok(description)
}

fn described(group: GroupDescription) -> DescribedGroup {
    let members = group.members.into_iter().map(|member| {
        DescribedGroupMember::default()
            .with_member_id(text(member.identity.member_id))
            .with_group_instance_id(member.identity.instance_id.map(text))
            .with_client_id(text(member.client_id))
            .with_client_host(text(member.client_host))
            .with_member_metadata(member.metadata)
            .with_member_assignment(member.assignment)
    });
    DescribedGroup::default()
        .with_group_state(StrBytes::from_static_str(group.state.name()))
        .with_protocol_type(text(group.protocol_type))
        .with_protocol_data(text(group.protocol_name))
        .with_members(members.collect())
}

/// Describes a missing group as dead. From version 6, that is also an error (KIP-1043).
fn not_found(version: i16, id: &str) -> DescribedGroup {
    let dead = DescribedGroup::default().with_group_state(StrBytes::from_static_str(GroupState::Dead.name()));
    if version < MESSAGE_VERSION {
        return dead;
    }
    let message = text(format!("consumer group `{id}` does not exist, or is not a classic group"));
    dead.with_error_code(ErrorCode::GroupIdNotFound.code()).with_error_message(Some(message))
}

async fn delete(cx: &RequestContext, id: &str) -> Result<(), ErrorCode> {
    let group = Group::resolve(cx, id, DELETE_GROUP)?;
    cx.connection.client.check_client_waits().await.map_err(|_| ErrorCode::RequestTimedOut)?;
    group.call(calls::delete()).await
}
