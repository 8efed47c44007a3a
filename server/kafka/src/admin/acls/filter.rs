//! The filters of DescribeAcls and DeleteAcls, which match as in Apache Kafka.

use kafka_protocol::messages::DescribeAclsRequest;
use kafka_protocol::messages::delete_acls_request::DeleteAclsFilter;
use model::kafka::ErrorCode;

use super::binding::{ALLOW, Acl, PatternType, Resource, USER_PREFIX, WILDCARD};
use crate::error::KafkaError;

/// A filter whose numbers are all known to Kafka.
pub(super) struct Filter(DeleteAclsFilter);

impl Filter {
    /// Checks a filter of DeleteAcls.
    ///
    /// # Errors
    /// INVALID_REQUEST.
    pub(super) fn new(filter: DeleteAclsFilter) -> Result<Self, KafkaError> {
        let numbers = [
            (filter.resource_type_filter, RESOURCE_TYPE_MAX),
            (filter.pattern_type_filter, PatternType::Prefixed as i8),
            (filter.operation, OPERATION_MAX),
            (filter.permission_type, ALLOW),
        ];
        if numbers.into_iter().all(|(number, max)| (ANY..=max).contains(&number)) {
            return Ok(Self(filter));
        }
        let message = "the filter has an unknown resource type, pattern type, operation or permission type";
        Err(KafkaError::new(ErrorCode::InvalidRequest, message))
    }

    /// Like [`Self::new`], for DescribeAcls, whose request has the same fields.
    pub(super) fn of_describe(request: DescribeAclsRequest) -> Result<Self, KafkaError> {
        let filter = DeleteAclsFilter::default()
            .with_resource_type_filter(request.resource_type_filter)
            .with_resource_name_filter(request.resource_name_filter)
            .with_pattern_type_filter(request.pattern_type_filter)
            .with_principal_filter(request.principal_filter)
            .with_host_filter(request.host_filter)
            .with_operation(request.operation)
            .with_permission_type(request.permission_type);
        Self::new(filter)
    }

    /// Returns true if the filter selects an ACL. An operation selects only itself, and not `ALL`.
    pub(super) fn matches(&self, acl: &Acl) -> bool {
        let Self(filter) = self;
        let is = |wanted: i8, actual: i8| wanted == ANY || wanted == actual;
        let is_principal = |wanted: &str| wanted.strip_prefix(USER_PREFIX) == Some(acl.principal.as_str());
        is(filter.resource_type_filter, acl.resource.kind as i8)
            && is(filter.operation, acl.operation as i8)
            && is(filter.permission_type, ALLOW)
            && filter.host_filter.as_deref().is_none_or(|host| host == WILDCARD)
            && filter.principal_filter.as_deref().is_none_or(is_principal)
            && self.matches_name(&acl.resource)
    }

    fn matches_name(&self, resource: &Resource) -> bool {
        let pattern = self.0.pattern_type_filter;
        let wanted = self.0.resource_name_filter.as_deref();
        if pattern != MATCH {
            let is_pattern = pattern == ANY || pattern == resource.pattern as i8;
            return is_pattern && wanted.is_none_or(|name| name == resource.name);
        }
        wanted.is_none_or(|name| match resource.pattern {
            PatternType::Literal => name == resource.name || resource.name == WILDCARD,
            PatternType::Prefixed => name.starts_with(resource.name.as_str()),
        })
    }
}

/// The number that selects every value of a field.
const ANY: i8 = 1;
/// The pattern type that selects every ACL that applies to a name.
const MATCH: i8 = 2;
const RESOURCE_TYPE_MAX: i8 = 7;
const OPERATION_MAX: i8 = 15;
