//! Network policy operations: create, list, get and delete.
//!
//! In a cluster, the dispatcher has refreshed the metadata before any of these run, so local lookups are linearizable.

use std::sync::Arc;

use api::query::ListQuery;
use api::{ApiError, Code};
use model::grant::AccessTarget;
use model::network_policy::{Cidrs, NetworkPolicy, POLICIES_MAX, PolicyId, PolicyRef, PolicySlug};
use model::{Operation, Rejected};
use registry::{PolicyOutcome, RegistryRequest, RegistryResponse};
use ring::rand::{self, SystemRandom};

use super::Caller;

impl Caller<'_> {
    /// Returns a page of the network policies, and true if there are more.
    pub fn list_policies(&self, page: &ListQuery) -> (Vec<Arc<NetworkPolicy>>, bool) {
        let is_listed = |slug: &str| slug.starts_with(page.prefix.as_str()) && slug > page.start_after.as_str();
        let view = self.services.router.registry_view();
        let mut listed = view.policies().filter(|policy| is_listed(policy.id.slug.as_str()));
        let policies = listed.by_ref().take(page.limit).cloned().collect();
        (policies, listed.next().is_some())
    }

    /// Returns a network policy.
    ///
    /// # Errors
    /// This and the following methods return the errors in docs/reference/errors.md.
    pub fn policy(&self, policy: PolicyRef) -> Result<Arc<NetworkPolicy>, ApiError> {
        let found = self.services.router.registry_view().policy(&policy.slug, policy.nonce).cloned();
        found.ok_or_else(|| Rejected::PolicyNotFound(policy).into())
    }

    /// Creates a network policy.
    pub async fn create_policy(&self, slug: PolicySlug, cidrs: Cidrs) -> Result<NetworkPolicy, ApiError> {
        let random = rand::generate::<[u8; 8]>(&SystemRandom::new())
            .map_err(|_| ApiError::new(Code::Other, "the system random number generator failed"))?;
        let id = PolicyId { slug, nonce: u64::from_le_bytes(random.expose()) };
        match self.change_policy(RegistryRequest::CreatePolicy { id: id.clone(), cidrs: cidrs.clone() }).await? {
            PolicyOutcome::Created { created_at_ms } => Ok(NetworkPolicy { id, cidrs, created_at_ms }),
            PolicyOutcome::SlugTaken => {
                Err(ApiError::new(Code::ResourceAlreadyExists, format!("network policy `{}` already exists", id.slug)))
            }
            PolicyOutcome::TooMany => {
                let reason = format!(
                    "limit of {POLICIES_MAX} network policies reached, or this principal's share of it; delete unused \
                     policies"
                );
                Err(ApiError::new(Code::QuotaExhausted, reason))
            }
            PolicyOutcome::Deleted | PolicyOutcome::NotFound => unreachable!("not the outcome of a creation"),
        }
    }

    /// Deletes a network policy, unless a token is bound to it.
    pub async fn delete_policy(&self, policy: PolicyRef) -> Result<(), ApiError> {
        let id = self.policy(policy.clone())?.id.clone();
        let outcome = self.change_policy(RegistryRequest::DeletePolicy { id }).await?;
        if outcome == PolicyOutcome::Deleted { Ok(()) } else { Err(Rejected::PolicyNotFound(policy).into()) }
    }

    /// Returns the policy of a token that the client issues: that of its own token, or else the requested one.
    pub(super) fn policy_for_new_token(&self, requested: Option<PolicyRef>) -> Result<Option<PolicyId>, ApiError> {
        let inherited = self.access.token().and_then(|issuer| issuer.network_policy.clone());
        match (inherited, requested) {
            (Some(own), Some(other))
                if other.slug != own.slug || other.nonce.is_some_and(|nonce| nonce != own.nonce) =>
            {
                let reason =
                    format!("the issuing access token is bound to network policy `{own}`, and cannot grant another");
                Err(self.access.deny_because(Operation::IssueAccessToken, AccessTarget::default(), reason))
            }
            (None, Some(requested)) => Ok(Some(self.policy(requested)?.id.clone())),
            (inherited, _) => Ok(inherited),
        }
    }

    async fn change_policy(&self, request: RegistryRequest) -> Result<PolicyOutcome, ApiError> {
        let response = self.registry_request(request).await?;
        let RegistryResponse::Policy(outcome) = response else {
            unreachable!("unexpected response to a network policy request: {response:?}")
        };
        Ok(outcome)
    }
}
