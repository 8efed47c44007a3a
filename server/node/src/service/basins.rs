//! Basin operations: list, create, ensure, reconfigure and delete.

use std::sync::Arc;

use api::json::{CreateBasin, EnsureBasin};
use api::query::ListQuery;
use api::{ApiError, Code, json};
use engine::call;
use engine::event::{BasinInfo, Op, Provision};
use model::config::BasinReconfiguration;
use model::token::{AccessTarget, Operation};
use model::{BasinConfig, BasinName, Failure, Feature, NamePrefix, Principal, Rejected};

use super::{Caller, Services, request_key};
use crate::auth::list_filter::{VisibleListing, narrow};
use crate::shard_client::AuthorizedClient;
use crate::shard_client::router::check_not_deleting;

impl Caller<'_> {
    /// Returns a page of the basins that the client may list, and true if there are more.
    pub fn list_basins(&self, page: ListQuery) -> (Vec<Arc<BasinInfo>>, bool) {
        let to_prefix = |name: &str| NamePrefix::of_basin(name).expect("a grant contains valid basin names");
        let grants = self.access.grants().into_iter().filter(|grant| grant.operations.has(Operation::ListBasins));
        let basins = self.services.router.basins();
        let mut listed = Vec::new();
        for part in narrow(grants.filter_map(|grant| grant.basins), &page, to_prefix) {
            let (found, has_more) = match part {
                VisibleListing::Page(part) => basins.list(&part.prefix, &part.start_after, part.limit),
                VisibleListing::Exact(name) => {
                    let name = BasinName::try_from(name.as_str()).expect("a grant contains valid basin names");
                    (basins.get(&name).into_iter().collect(), false)
                }
            };
            listed.extend(found);
            if has_more || listed.len() > page.limit {
                listed.truncate(page.limit);
                return (listed, true);
            }
        }
        (listed, false)
    }

    /// Creates the basin named in a request body. Idempotent for the same `token` and configuration.
    ///
    /// # Errors
    /// This and the following methods return the errors that the S2 API defines.
    pub async fn create_basin(
        &self,
        mut spec: CreateBasin,
        token: Option<&[u8]>,
    ) -> Result<(BasinInfo, Provision), ApiError> {
        self.access.authorize(Operation::CreateBasin, AccessTarget::basin(&spec.basin))?;
        self.services.check_basin_name(&spec.basin)?;
        self.check_location(spec.location.as_deref())?;
        self.services.check_basin_class(&spec.basin, spec.config.storage_class()).await?;
        self.services.check_key_option(&mut spec.config.allow_multiple_keys).await?;
        let request_key = token.map(|token| request_key(token, &json::basin_config(&spec.config)));
        let holder = self.access.holder();
        let create = call::CreateBasin { basin: spec.basin, config: spec.config, request_key, holder };
        Ok(self.shard_client().request(create).await?)
    }

    /// Creates a basin, or replaces its configuration.
    pub async fn ensure_basin(&self, basin: BasinName, spec: EnsureBasin) -> Result<(BasinInfo, Provision), ApiError> {
        self.check_location(spec.location.as_deref())?;
        let ensured = self.services.ensure_basin(self.shard_client(), basin, spec.config).await?;
        if matches!(ensured.1, Provision::Updated(_)) {
            self.services.propagate_metadata().await?;
        }
        Ok(ensured)
    }

    /// Returns a basin's configuration.
    pub fn basin_config(&self, basin: &BasinName) -> Result<BasinConfig, ApiError> {
        let basin = self.services.router.basin_named(basin)?;
        check_not_deleting(&basin)?;
        Ok(basin.config.clone())
    }

    /// Changes a basin's configuration.
    pub async fn reconfigure_basin(
        &self,
        basin: BasinName,
        mut change: BasinReconfiguration,
    ) -> Result<BasinInfo, ApiError> {
        self.services.check_basin_class(&basin, change.storage_class()).await?;
        self.services.check_key_option(&mut change.allow_multiple_keys).await?;
        let basin = self.shard_client().request(call::ReconfigureBasin { basin, change }).await?;
        self.services.propagate_metadata().await?;
        Ok(basin)
    }

    /// Starts deleting a basin.
    pub async fn delete_basin(&self, basin: BasinName) -> Result<(), ApiError> {
        self.shard_client().request(Op::DeleteBasin { basin }).await?;
        Ok(self.services.propagate_metadata().await?)
    }

    /// Rejects any location other than the server's.
    pub fn check_location(&self, requested: Option<&str>) -> Result<(), ApiError> {
        match requested {
            Some(requested) if *requested != *self.services.location => {
                let message = format!(
                    "location `{requested}` is not available; this server's location is `{}`",
                    self.services.location
                );
                Err(ApiError::new(Code::Invalid, message))
            }
            Some(_) | None => Ok(()),
        }
    }
}

impl Services {
    /// Refuses `allow_multiple_keys` before finalization. Every basin has false then, so that value is left out.
    async fn check_key_option(&self, option: &mut Option<bool>) -> Result<(), Failure> {
        match *option {
            Some(true) => self.require_feature(Feature::KeyChecks).await?,
            Some(false) if !self.has_feature(Feature::KeyChecks).await? => *option = None,
            Some(false) | None => {}
        }
        Ok(())
    }

    /// Rejects a reserved name. That of the lost-and-found basin is free before its feature level, and a basin that
    /// has it stays usable.
    fn check_basin_name(&self, basin: &BasinName) -> Result<(), Failure> {
        let is_usable = basin.as_str() == model::lost_found::BASIN
            && (!self.has_lost_found() || self.router.basin(basin).is_some());
        if is_usable { Ok(()) } else { check_not_reserved(basin) }
    }

    /// Creates a basin, or replaces the configuration of an existing one as in [`BasinInfo::with_replaced_config`].
    ///
    /// # Errors
    /// Returns the shard's failure.
    pub(crate) async fn ensure_basin(
        &self,
        client: AuthorizedClient<'_>,
        basin: BasinName,
        mut config: BasinConfig,
    ) -> Result<(BasinInfo, Provision), Failure> {
        self.check_basin_name(&basin)?;
        self.check_basin_class(&basin, config.storage_class()).await?;
        self.check_key_option(&mut config.allow_multiple_keys).await?;
        if !self.has_feature(Feature::RetentionForEver).await? {
            // The leader may reset every omitted field. Filling them in here misses only a concurrent change.
            if let Some(current) = self.router.basin(&basin).filter(|current| current.deleted_at_ms.is_none()) {
                config = current.with_replaced_config(config).config;
            }
        }
        let (basin, provision) = client.request(call::EnsureBasin { basin, config, holder: client.holder() }).await?;
        if matches!(provision, Provision::Updated(losses) if losses.shortens_retention) {
            let config = basin.config.new_stream_config();
            tracing::warn!(
                basin = basin.name.as_str(),
                principal = client.principal().map(Principal::as_str),
                retention_secs = config.retention_age_secs,
                retention_bytes = config.retention_bytes,
                is_compacted = config.compaction.is_some(),
                "a PUT replaced the configuration of a basin, and shortened the retention of its new streams"
            );
        }
        Ok((basin, provision))
    }
}

/// Creates a basin with `create_stream_on_append`, unless it already exists.
///
/// # Errors
/// Returns the shard's failure.
pub async fn auto_create_basin(client: AuthorizedClient<'_>, basin: BasinName) -> Result<(), Failure> {
    check_not_reserved(&basin)?;
    let config = BasinConfig { create_stream_on_append: true, ..BasinConfig::default() };
    match client.request(call::CreateBasin { basin, config, request_key: None, holder: client.holder() }).await {
        Ok(_) | Err(Failure::Rejected(Rejected::BasinExists(_))) => Ok(()),
        Err(failure) => Err(failure),
    }
}

fn check_not_reserved(basin: &BasinName) -> Result<(), Failure> {
    let purpose = match basin.as_str() {
        crate::audit::BASIN => "the audit log",
        model::lost_found::BASIN => "the streams that a restore sets aside",
        _ => return Ok(()),
    };
    Err(Rejected::Invalid(format!("the name `{basin}` is reserved for {purpose}; use another")).into())
}
