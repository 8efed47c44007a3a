//! DescribeAcls, CreateAcls and DeleteAcls, which read and write the stored grants of the client's basin.
//!
//! `binding` translates between ACLs and grants. The grant service checks that a client holds what it adds or removes,
//! as it does for the HTTP API.

mod binding;
mod filter;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use api::status::ErrorBody;
use api::{ApiError, Code};
use kafka_protocol::messages::create_acls_request::AclCreation;
use kafka_protocol::messages::create_acls_response::AclCreationResult;
use kafka_protocol::messages::delete_acls_request::DeleteAclsFilter;
use kafka_protocol::messages::delete_acls_response::{DeleteAclsFilterResult, DeleteAclsMatchingAcl};
use kafka_protocol::messages::describe_acls_response::{AclDescription, DescribeAclsResource};
use kafka_protocol::messages::{
    CreateAclsRequest, CreateAclsResponse, DeleteAclsRequest, DeleteAclsResponse, DescribeAclsRequest,
    DescribeAclsResponse,
};
use kafka_protocol::protocol::StrBytes;
use model::Operation;
use model::grant::{GRANTS_PER_CHANGE_MAX, StoredGrant};
use model::kafka::ErrorCode;

use self::binding::{ALLOW, Acl, Resource, USER_PREFIX, WILDCARD};
use self::filter::Filter;
use super::changes::Deadline;
use super::wire::{error_fields, text};
use crate::context::RequestContext;
use crate::error::KafkaError;
use crate::permissions::require_on_basin;
use crate::response_parts::ResponseMemory;
use crate::time_slice::{collect_paced, extend_paced, pace};

/// A stored grant, and the ACLs that it gives in the client's basin.
struct Entry {
    stored: Arc<StoredGrant>,
    acls: Vec<Acl>,
}

/// An ACL that a filter has selected.
struct Selected<'a> {
    /// The index of its entry.
    at: usize,
    acl: &'a Acl,
}

/// Handles DescribeAcls.
pub(crate) async fn describe_acls(cx: &RequestContext, request: DescribeAclsRequest) -> DescribeAclsResponse {
    let result = describe(cx, request).await;
    let (code, message) = error_fields(&result);
    let response = DescribeAclsResponse::default().with_error_code(code).with_error_message(message);
    response.with_resources(result.unwrap_or_default())
}

/// Handles CreateAcls. Each ACL has its own result.
pub(crate) async fn create_acls(cx: &RequestContext, request: CreateAclsRequest) -> CreateAclsResponse {
    let outcome = create(cx, &request.creations).await;
    let results = match &outcome {
        Ok(results) => collect_paced(results.iter().map(ErrorFields::of).map(creation_result)).await,
        Err(_) => repeat_error(&outcome, request.creations.len(), creation_result).await,
    };
    CreateAclsResponse::default().with_results(results)
}

/// Handles DeleteAcls. Each filter, and each ACL that it selects, has its own result.
pub(crate) async fn delete_acls(cx: &RequestContext, request: DeleteAclsRequest) -> DeleteAclsResponse {
    let count = request.filters.len();
    let results = match delete(cx, request.filters).await {
        Ok(results) => results,
        outcome @ Err(_) => repeat_error(&outcome, count, filter_result).await,
    };
    DeleteAclsResponse::default().with_filter_results(results)
}

/// The error code and the error message of a result.
#[derive(Clone)]
struct ErrorFields {
    code: i16,
    message: Option<StrBytes>,
}

impl ErrorFields {
    fn of<T>(result: &Result<T, KafkaError>) -> Self {
        let (code, message) = error_fields(result);
        Self { code, message }
    }
}

async fn describe(cx: &RequestContext, request: DescribeAclsRequest) -> Result<Vec<DescribeAclsResource>, KafkaError> {
    begin(cx, Operation::ListGrants, 1).await?;
    let filter = Filter::of_describe(request)?;
    let mut memory = ResponseMemory::new(cx);
    let entries = load(cx, &mut memory).await?;
    // Several grants can include the same ACL.
    let mut by_resource = BTreeMap::<&Resource, BTreeSet<&Acl>>::new();
    for Selected { acl, .. } in select(&entries, &filter, &mut memory).await? {
        pace().await;
        by_resource.entry(&acl.resource).or_default().insert(acl);
    }
    let mut resources = Vec::new();
    for (resource, acls) in by_resource {
        let described = acls.into_iter().map(|acl| {
            AclDescription::default()
                .with_principal(principal_of(acl))
                .with_host(WILDCARD.into())
                .with_operation(acl.operation as i8)
                .with_permission_type(ALLOW)
        });
        let entry = DescribeAclsResource::default()
            .with_resource_type(resource.kind as i8)
            .with_resource_name(text(&resource.name))
            .with_pattern_type(resource.pattern as i8);
        resources.push(entry.with_acls(collect_paced(described).await));
    }
    Ok(resources)
}

async fn create(cx: &RequestContext, creations: &[AclCreation]) -> Result<Vec<Result<(), KafkaError>>, KafkaError> {
    let deadline = begin(cx, Operation::AlterGrants, creations.len()).await?;
    let check = |creation: &AclCreation| -> Result<StoredGrant, KafkaError> {
        let stored = Acl::parse(creation)?.to_grant(&cx.basin.name);
        cx.caller().check_grant_change(&stored).map_err(refusal_of)?;
        Ok(stored)
    };
    let checked = collect_paced(creations.iter().map(check)).await;
    Ok(apply(checked, deadline, async |grants: &[StoredGrant]| cx.caller().add_grants(grants).await).await)
}

async fn delete(
    cx: &RequestContext,
    filters: Vec<DeleteAclsFilter>,
) -> Result<Vec<DeleteAclsFilterResult>, KafkaError> {
    let deadline = begin(cx, Operation::AlterGrants, filters.len()).await?;
    // The filters select only among the grants that the client may list.
    require_on_basin(cx, Operation::ListGrants)?;
    let mut memory = ResponseMemory::new(cx);
    let entries = load(cx, &mut memory).await?;
    let mut selections = Vec::new();
    for filter in filters {
        selections.push(match Filter::new(filter) {
            Ok(filter) => Ok(select(&entries, &filter, &mut memory).await?),
            Err(refusal) => Err(refusal),
        });
    }
    let mut selected = BTreeMap::<usize, BTreeSet<&Acl>>::new();
    for Selected { at, acl } in selections.iter().flatten().flatten() {
        pace().await;
        selected.entry(*at).or_default().insert(*acl);
    }
    let checked = collect_paced(selected.iter().map(|(at, acls)| check_removal(cx, &entries[*at], acls.len()))).await;
    let results =
        apply(checked, deadline, async |grants: &[StoredGrant]| cx.caller().remove_grants(grants).await).await;
    if results.is_empty() {
        // This may be the retry of a removal that has not reached every node.
        deadline.run(cx.services().propagate_metadata()).await??;
    }
    let mut outcomes = BTreeMap::<usize, ErrorFields>::new();
    let mut responses = Vec::new();
    extend_paced(&mut outcomes, selected.into_keys().zip(results.iter().map(ErrorFields::of))).await;
    for selection in &selections {
        let matching = selection.iter().flatten().map(|it| matching_acl(it.acl, outcomes[&it.at].clone()));
        responses.push(filter_result(ErrorFields::of(selection)).with_matching_acls(collect_paced(matching).await));
    }
    Ok(responses)
}

/// Authorizes a request with `count` ACLs or filters, brings this node's grants up to date, and returns the deadline.
async fn begin(cx: &RequestContext, operation: Operation, count: usize) -> Result<Deadline, KafkaError> {
    if cx.access.is_open() {
        let message = "this server admits anonymous clients, whom no ACL restricts; start it with \
                       `--auth required`";
        return Err(KafkaError::new(ErrorCode::SecurityDisabled, message));
    }
    require_on_basin(cx, operation)?;
    if count > ITEMS_MAX {
        return Err(KafkaError::new(
            ErrorCode::PolicyViolation,
            format!("a request may have at most {ITEMS_MAX} items"),
        ));
    }
    let deadline = Deadline::after(TIME_MAX);
    deadline.run(cx.services().refresh_metadata(None)).await??;
    Ok(deadline)
}

/// Returns the grants that the client may see and that give any ACL in its basin.
async fn load(cx: &RequestContext, memory: &mut ResponseMemory) -> Result<Vec<Entry>, KafkaError> {
    let mut entries = Vec::new();
    for stored in cx.caller().list_grants().await.map_err(refusal_of)? {
        pace().await;
        let acls = Acl::all_of(&stored, &cx.basin.name);
        if !acls.is_empty() {
            memory.add(acls.iter().map(|acl| acl.resource.name.len())).map_err(|_| lacks_memory())?;
            entries.push(Entry { stored, acls });
        }
    }
    Ok(entries)
}

/// Returns the ACLs that a filter selects, and charges for their part of the response.
async fn select<'a>(
    entries: &'a [Entry],
    filter: &Filter,
    memory: &mut ResponseMemory,
) -> Result<Vec<Selected<'a>>, KafkaError> {
    let mut selected = Vec::new();
    for (at, entry) in entries.iter().enumerate() {
        pace().await;
        for acl in entry.acls.iter().filter(|acl| filter.matches(acl)) {
            let bytes = acl.resource.name.len() + acl.principal.as_str().len();
            memory.add([bytes].into_iter()).map_err(|_| lacks_memory())?;
            selected.push(Selected { at, acl });
        }
    }
    Ok(selected)
}

/// Returns the grant to remove for `selected_count` of an entry's ACLs. A grant is removed as a whole, so it must
/// permit nothing that the request has not selected.
fn check_removal(cx: &RequestContext, entry: &Entry, selected_count: usize) -> Result<StoredGrant, KafkaError> {
    let Entry { stored, acls } = entry;
    cx.caller().check_grant_change(stored).map_err(refusal_of)?;
    if selected_count < acls.len() || !Acl::cover(acls, &cx.basin.name, &stored.grant) {
        let id = stored.id();
        let message = format!("the ACL is part of a grant that permits more; use `millrace grant remove {id}`");
        return Err(KafkaError::new(ErrorCode::InvalidRequest, message));
    }
    Ok(StoredGrant::clone(stored))
}

/// Passes the grants that have passed their check to `change`, in parts, and returns the result for each.
async fn apply(
    checked: Vec<Result<StoredGrant, KafkaError>>,
    deadline: Deadline,
    change: impl AsyncFn(&[StoredGrant]) -> Result<(), ApiError>,
) -> Vec<Result<(), KafkaError>> {
    let mut results = Vec::new();
    for part in checked.chunks(GRANTS_PER_CHANGE_MAX) {
        pace().await;
        let grants: Vec<_> = part.iter().flatten().cloned().collect();
        let result = deadline.run(change(&grants)).await.and_then(|result| result.map_err(refusal_of));
        results.extend(part.iter().map(|item| item.as_ref().map_err(KafkaError::clone).and_then(|_| result.clone())));
    }
    results
}

/// Returns the error of a whole request once for each of its items. They share the memory of the message.
async fn repeat_error<T, R>(
    outcome: &Result<T, KafkaError>,
    count: usize,
    result: impl Fn(ErrorFields) -> R,
) -> Vec<R> {
    collect_paced(std::iter::repeat_n(ErrorFields::of(outcome), count).map(result)).await
}

fn creation_result(error: ErrorFields) -> AclCreationResult {
    AclCreationResult::default().with_error_code(error.code).with_error_message(error.message)
}

fn filter_result(error: ErrorFields) -> DeleteAclsFilterResult {
    DeleteAclsFilterResult::default().with_error_code(error.code).with_error_message(error.message)
}

fn matching_acl(acl: &Acl, error: ErrorFields) -> DeleteAclsMatchingAcl {
    DeleteAclsMatchingAcl::default()
        .with_error_code(error.code)
        .with_error_message(error.message)
        .with_resource_type(acl.resource.kind as i8)
        .with_resource_name(text(&acl.resource.name))
        .with_pattern_type(acl.resource.pattern as i8)
        .with_principal(principal_of(acl))
        .with_host(WILDCARD.into())
        .with_operation(acl.operation as i8)
        .with_permission_type(ALLOW)
}

fn principal_of(acl: &Acl) -> StrBytes {
    StrBytes::from_string(format!("{USER_PREFIX}{}", acl.principal))
}

fn refusal_of(error: ApiError) -> KafkaError {
    let ErrorBody::Coded(code, message) = error.body else { unreachable!("a grant request has no conditions") };
    let codes = [
        (Code::PermissionDenied, ErrorCode::ClusterAuthorizationFailed),
        (Code::Invalid, ErrorCode::InvalidRequest),
        (Code::QuotaExhausted, ErrorCode::PolicyViolation),
    ];
    // After any other error, the client can retry: its token has just ended, or the cluster is unavailable.
    let known = codes.into_iter().find_map(|(http, kafka)| (http == code).then_some(kafka));
    KafkaError::new(known.unwrap_or(ErrorCode::RequestTimedOut), message)
}

fn lacks_memory() -> KafkaError {
    KafkaError::new(ErrorCode::PolicyViolation, "the server lacks the memory for this many ACLs; use a narrower filter")
}

/// The maximum number of ACLs or filters in one request.
const ITEMS_MAX: usize = 1_000;
/// The time after which a request fails with REQUEST_TIMED_OUT.
const TIME_MAX: Duration = Duration::from_secs(20);
