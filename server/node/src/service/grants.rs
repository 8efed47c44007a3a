//! Stored grants: list, add and remove (docs/contributors/design/access.md).
//!
//! In a cluster, the dispatcher has refreshed the metadata before any of these run, so local lookups are linearizable.

use std::sync::Arc;

use api::grant::GrantQuery;
use api::{ApiError, Code};
use model::grant::{
    AccessTarget, GRANTS_PER_CHANGE_MAX, GrantId, LABEL_BYTES_MAX, ResourceKind, ResourceSet, StoredGrant,
};
use model::principal::APPLICATION;
use model::{Grant, Operation, Principal};
use registry::{RefusalReason, RegistryRequest, RegistryResponse};

use super::Caller;
use crate::auth::reach::Reach;
use crate::time_slice::pace;

impl Caller<'_> {
    /// Returns the stored grants on whose principal and basins the client has `list-grants`, in the order of their IDs.
    ///
    /// # Errors
    /// This and the following methods return the errors in docs/reference/errors.md.
    pub async fn list_grants(&self) -> Result<Vec<Arc<StoredGrant>>, ApiError> {
        self.select_grants(None, None, usize::MAX).await
    }

    /// Returns one page of [`Self::list_grants`], and true if there are more.
    pub async fn list_grants_page(&self, query: &GrantQuery) -> Result<(Vec<Arc<StoredGrant>>, bool), ApiError> {
        let mut selected = self.select_grants(query.principal.as_ref(), query.start_after, query.limit + 1).await?;
        let has_more = selected.len() > query.limit;
        selected.truncate(query.limit);
        Ok((selected, has_more))
    }

    /// Returns the first `count_max` grants that match the parameters of a [`GrantQuery`] and that the client may list.
    async fn select_grants(
        &self,
        principal: Option<&Principal>,
        start_after: Option<GrantId>,
        count_max: usize,
    ) -> Result<Vec<Arc<StoredGrant>>, ApiError> {
        self.access.authorize(Operation::ListGrants, AccessTarget::default())?;
        let all: Vec<_> = self.services.router.cluster_directory().grants().all().cloned().collect();
        let start = all.partition_point(|stored| Some(stored.id()) <= start_after);
        let mut selected = Vec::new();
        for stored in all.into_iter().skip(start) {
            if selected.len() == count_max {
                break;
            }
            // A client can make each check slow, with prefixes of many lengths.
            pace().await;
            let is_wanted = principal.is_none_or(|name| *name == stored.principal);
            if is_wanted && self.access.permits(Operation::ListGrants, target_of(&stored)) {
                selected.push(stored);
            }
        }
        Ok(selected)
    }

    /// Checks that a grant is valid, and that the client may add and remove it.
    pub fn check_grant_change(&self, stored: &StoredGrant) -> Result<(), ApiError> {
        stored.grant.validate().map_err(|reason| ApiError::new(Code::Invalid, reason))?;
        if stored.label.len() > LABEL_BYTES_MAX {
            return Err(ApiError::new(Code::Invalid, format!("a label must not exceed {LABEL_BYTES_MAX} bytes")));
        }
        if stored.principal.as_str().starts_with(APPLICATION) {
            let reason = "a token that an application signs has only its own scope; for an access token whose ID \
                          starts with `app:`, put `token:` before the ID";
            return Err(ApiError::new(Code::Invalid, reason));
        }
        self.access.authorize(Operation::AlterGrants, target_of(stored))?;
        self.check_may_pass_on(&stored.grant, "a client can add or remove only a grant that it holds")
    }

    /// Stores grants atomically, and returns once they apply on every node. Idempotent.
    pub async fn add_grants(&self, grants: &[StoredGrant]) -> Result<(), ApiError> {
        let grantor = self.grantor().filter(|_| !self.manages_all_grants());
        self.change_grants(grants, RegistryRequest::AddGrants { grants: grants.to_vec(), grantor }).await
    }

    /// Removes grants atomically, and returns once no node honors them. Idempotent.
    pub async fn remove_grants(&self, grants: &[StoredGrant]) -> Result<(), ApiError> {
        self.change_grants(grants, RegistryRequest::RemoveGrants { grants: grants.to_vec() }).await
    }

    /// Removes the grant with this ID. An unknown ID is an error, so that a typo is not taken for a removal.
    pub async fn remove_grant(&self, id: GrantId) -> Result<(), ApiError> {
        let stored = self.services.router.cluster_directory().grants().get(id).cloned();
        let Some(stored) = stored else {
            // This may be the retry of a removal that has not reached every node.
            self.services.propagate_metadata().await?;
            return Err(ApiError::new(Code::GrantNotFound, format!("no grant has the ID {id}")));
        };
        self.remove_grants(std::slice::from_ref(&*stored)).await
    }

    /// Checks that the client may give `grant` to another principal. `context` starts the message of a denial.
    pub(super) fn check_may_pass_on(&self, grant: &Grant, context: &str) -> Result<(), ApiError> {
        if let Some((operation, on)) = self.access.first_missing(grant) {
            let reason = format!("{context}: {}", self.access.denial_message(operation, on));
            return Err(self.access.deny_because(operation, on, reason));
        }
        if let Some(operation) = Reach::exceeded_by(self.access, grant) {
            let reason = format!(
                "{context}: this client has `{}` only for the consumers of some streams; name streams within those",
                operation.as_str()
            );
            return Err(self.access.deny_because(operation, AccessTarget::default(), reason));
        }
        // Each grantor has a limit, which it must not be able to multiply by appointing more grantors.
        if grant.operations.has(Operation::AlterGrants) && !self.manages_all_grants() {
            let reason = "only a client with `alter-grants` on all basins and principals can pass on `alter-grants`";
            return Err(self.access.deny_because(Operation::AlterGrants, AccessTarget::ALL_BASINS, reason));
        }
        Ok(())
    }

    /// Returns the principal to which `alter-grants` was given. All users of a group or an application share its limit.
    fn grantor(&self) -> Option<Principal> {
        let stored = self.access.stored_grant_for(Operation::AlterGrants, AccessTarget::default());
        let holder = stored.map(|stored| stored.principal.clone());
        holder.or_else(|| self.application()).or_else(|| self.access.principal().cloned())
    }

    /// Returns `app:<name>` if an application has signed the client's token.
    pub(super) fn application(&self) -> Option<Principal> {
        let (name, _) = self.access.principal()?.as_str().split_once('/')?;
        name.parse().ok().filter(|_| name.starts_with(APPLICATION))
    }

    pub(super) fn manages_all_grants(&self) -> bool {
        let all = ResourceSet::all();
        let on = AccessTarget::ALL_BASINS.with_names(ResourceKind::Principal, Some(&all));
        self.access.permits(Operation::AlterGrants, on)
    }

    async fn change_grants(&self, grants: &[StoredGrant], request: RegistryRequest) -> Result<(), ApiError> {
        if grants.len() > GRANTS_PER_CHANGE_MAX {
            let reason = format!("one request can change at most {GRANTS_PER_CHANGE_MAX} grants");
            return Err(ApiError::new(Code::Invalid, reason));
        }
        for stored in grants {
            self.check_grant_change(stored)?;
            pace().await;
        }
        if grants.is_empty() {
            return Ok(());
        }
        if let RegistryResponse::Refused(refusal) = self.registry_request(request).await? {
            let code = if refusal.reason == RefusalReason::NotAllowed { Code::QuotaExhausted } else { Code::Invalid };
            return Err(ApiError::new(code, refusal.message));
        }
        Ok(self.services.propagate_metadata().await?)
    }
}

/// Returns the target on which a client needs `list-grants` or `alter-grants` for a stored grant.
fn target_of(stored: &StoredGrant) -> AccessTarget<'_> {
    AccessTarget::principal(stored.principal.as_str()).in_basins(stored.grant.basins.as_ref())
}
