//! The ACL requests. Access tokens replace ACLs, so these fail as they do on a Kafka broker without an authorizer.

use std::iter::repeat_n;

use kafka_protocol::messages::create_acls_response::AclCreationResult;
use kafka_protocol::messages::delete_acls_response::DeleteAclsFilterResult;
use kafka_protocol::messages::{
    CreateAclsRequest, CreateAclsResponse, DeleteAclsRequest, DeleteAclsResponse, DescribeAclsRequest,
    DescribeAclsResponse,
};
use model::kafka::ErrorCode;

use crate::context::RequestContext;
use crate::time_slice::collect_paced;

pub(crate) async fn describe_acls(_: &RequestContext, _: DescribeAclsRequest) -> DescribeAclsResponse {
    DescribeAclsResponse::default().with_error_code(CODE).with_error_message(Some(MESSAGE.into()))
}

pub(crate) async fn create_acls(_: &RequestContext, request: CreateAclsRequest) -> CreateAclsResponse {
    let result = AclCreationResult::default().with_error_code(CODE).with_error_message(Some(MESSAGE.into()));
    CreateAclsResponse::default().with_results(collect_paced(repeat_n(result, request.creations.len())).await)
}

pub(crate) async fn delete_acls(_: &RequestContext, request: DeleteAclsRequest) -> DeleteAclsResponse {
    let result = DeleteAclsFilterResult::default().with_error_code(CODE).with_error_message(Some(MESSAGE.into()));
    DeleteAclsResponse::default().with_filter_results(collect_paced(repeat_n(result, request.filters.len())).await)
}

const CODE: i16 = ErrorCode::SecurityDisabled.code();
const MESSAGE: &str = "Millrace has no ACLs; the scope of an access token determines its permissions";
