//! REST handlers for network policies: list, create, get and delete.

use api::network_policy::{ListNetworkPoliciesResponse, NetworkPolicyInfo, parse_create};
use api::query::ListQuery;
use api::{ApiError, Code};
use http::{Method, StatusCode};
use model::network_policy::PolicyRef;

use super::control::ControlRequest;
use crate::response::{self, HttpResponse};
use crate::route::decode_segment;

impl ControlRequest<'_> {
    /// Handles `/network-policies`.
    ///
    /// # Errors
    /// This and the following handler return the errors in docs/reference/errors.md.
    pub(crate) async fn network_policies(&self) -> Result<HttpResponse, ApiError> {
        if self.parts.method == Method::GET {
            let (policies, has_more) = self.caller().list_policies(&ListQuery::parse_tokens(self.query())?);
            let count = policies.len();
            let build = move || {
                let network_policies = policies.iter().map(|policy| NetworkPolicyInfo::from(&**policy)).collect();
                response::encode(&ListNetworkPoliciesResponse { network_policies, has_more })
            };
            return self.listing(count, build).await;
        }
        let (slug, cidrs) = parse_create(self.required_json()?)?;
        let policy = self.caller().create_policy(slug, cidrs).await?;
        Ok(response::serialized(StatusCode::CREATED, &NetworkPolicyInfo::from(&policy)))
    }

    /// Handles `/network-policies/{policy}`.
    pub(crate) async fn network_policy(&self, segment: &str) -> Result<HttpResponse, ApiError> {
        let policy = decode_segment(segment)?.parse::<PolicyRef>().map_err(|e| ApiError::new(Code::BadPath, e.0))?;
        if self.parts.method == Method::GET {
            return Ok(response::serialized(StatusCode::OK, &NetworkPolicyInfo::from(&*self.caller().policy(policy)?)));
        }
        self.caller().delete_policy(policy).await?;
        Ok(response::empty(StatusCode::NO_CONTENT))
    }
}
