//! The admin endpoint through which `millrace cluster` changes a cluster: authorization and decoding.

use api::{ApiError, Code};
use cluster::operator;
use http::header::ORIGIN;
use http::request::Parts;
use model::grant::Grant;
use model::{Operation, Operations};
use node::auth::Access;
use node::worker::Worker;
use peers::call::EncodedResponse;

/// Authorizes and serves a request.
pub(super) async fn serve(worker: &Worker, access: &Access, body: &[u8]) -> Result<EncodedResponse, ApiError> {
    require_administrator(access)?;
    let request = serde_json::from_slice(body).map_err(|error| {
        ApiError::new(Code::BadJson, format!("{error}. Use the same version of `millrace` as the server"))
    })?;
    Ok(operator::execute(worker, access, request).await)
}

/// Rejects a request from a browser. With DNS rebinding, any page could otherwise change a cluster without tokens.
pub(super) fn reject_web_page(parts: &Parts) -> Result<(), ApiError> {
    if parts.headers.contains_key(ORIGIN) {
        let reason = "a web page cannot change the cluster; use `millrace cluster`";
        return Err(ApiError::new(Code::PermissionDenied, reason));
    }
    Ok(())
}

/// Checks that the client has the operations of an administrator on everything, from its token or its grants.
fn require_administrator(access: &Access) -> Result<(), ApiError> {
    let operations: Vec<_> = Operation::ALL.into_iter().filter(|it| it.is_required_of_administrators()).collect();
    let required = Grant { operations: Operations::of(&operations), ..Grant::all() };
    let Some((operation, on)) = access.first_missing(&required) else { return Ok(()) };
    let missing = access.denial_message(operation, on);
    let reason = format!("only an administrator of all basins can change the cluster: {missing}");
    Err(access.deny_action("change-cluster", "the cluster", reason))
}
