//! The rate limits of single principals and basins: list, set and remove (docs/concepts/resource-limits.md).

use api::rate_limit::{RateLimitInfo, SetRateLimitsRequest, SubjectKind};
use api::{ApiError, Code};
use model::principal::OIDC_GROUP;
use model::token::{AccessTarget, Operation};
use model::{BasinName, InvalidName, Principal};
use registry::{LimitSubject, RegistryRequest, RegistryResponse, StoredLimits};

use super::Caller;
use crate::rate_limit::setting::requested_limits;

impl Caller<'_> {
    /// Returns the limits that the client may change. The iterator checks the permissions, on any thread.
    pub fn list_rate_limits(&self) -> impl Iterator<Item = RateLimitInfo> + Send + use<> {
        let stored = self.services.router.registry_view().limits().clone();
        let access = self.access.clone();
        let is_visible = move |subject: &LimitSubject| match subject {
            LimitSubject::Principal(name) => access.permits(Operation::AlterLimits, AccessTarget::principal(name)),
            LimitSubject::Basin(name) => BasinName::try_from(name.as_str())
                .is_ok_and(|basin| access.permits(Operation::AlterLimits, AccessTarget::basin(&basin))),
        };
        let visible = stored.into_iter().filter(move |(subject, _)| is_visible(subject));
        visible.map(|(subject, limits)| info(subject, limits))
    }

    /// Replaces the limits of a principal or basin, which need not exist. Every node applies them on return.
    ///
    /// # Errors
    /// This and the following method return the errors in docs/reference/errors.md.
    pub async fn set_rate_limits(
        &self,
        kind: SubjectKind,
        name: String,
        request: &SetRateLimitsRequest,
    ) -> Result<RateLimitInfo, ApiError> {
        let subject = self.authorize_subject(kind, name)?;
        if matches!(&subject, LimitSubject::Principal(name) if name.starts_with(OIDC_GROUP)) {
            return Err(ApiError::new(
                Code::Invalid,
                "an OIDC group cannot have rate limits; limit its members or a basin",
            ));
        }
        let limits = requested_limits(request).map_err(|error| ApiError::new(Code::Invalid, error.to_string()))?;
        self.change_limits(subject.clone(), Some(limits)).await?;
        Ok(info(subject, limits))
    }

    /// Returns a principal or basin to the limits in the settings.
    pub async fn remove_rate_limits(&self, kind: SubjectKind, name: String) -> Result<(), ApiError> {
        self.change_limits(self.authorize_subject(kind, name)?, None).await
    }

    fn authorize_subject(&self, kind: SubjectKind, name: String) -> Result<LimitSubject, ApiError> {
        let bad_name = |error: InvalidName| ApiError::new(Code::BadQuery, error.0);
        match kind {
            SubjectKind::Principal => {
                Principal::try_from(name.as_str()).map_err(bad_name)?;
                self.access.authorize(Operation::AlterLimits, AccessTarget::principal(&name))?;
                Ok(LimitSubject::Principal(name))
            }
            SubjectKind::Basin => {
                let basin = BasinName::try_from(name.as_str()).map_err(bad_name)?;
                self.access.authorize(Operation::AlterLimits, AccessTarget::basin(&basin))?;
                Ok(LimitSubject::Basin(name))
            }
        }
    }

    async fn change_limits(&self, subject: LimitSubject, limits: Option<StoredLimits>) -> Result<(), ApiError> {
        let response = self.registry_request(RegistryRequest::SetLimits { subject, limits }).await?;
        if let RegistryResponse::Refused(refusal) = response {
            return Err(ApiError::new(Code::QuotaExhausted, refusal.message));
        }
        Ok(self.services.propagate_metadata().await?)
    }
}

fn info(subject: LimitSubject, limits: StoredLimits) -> RateLimitInfo {
    let (kind, name) = match subject {
        LimitSubject::Principal(name) => (SubjectKind::Principal, name),
        LimitSubject::Basin(name) => (SubjectKind::Basin, name),
    };
    let StoredLimits { appends_per_second, bytes_per_second, burst_ms, sessions } = limits;
    RateLimitInfo { kind, name, appends_per_second, bytes_per_second, burst_ms, sessions }
}
