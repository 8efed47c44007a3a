//! Basin operations: list, create, ensure, reconfigure and delete.

use std::sync::Arc;

use api::json::{CreateBasin, EnsureBasin};
use api::query::ListQuery;
use api::{ApiError, Code, json};
use engine::event::{BasinInfo, Op, Provision, Reply};
use model::config::BasinReconfiguration;
use model::token::{On, Operation};
use model::{BasinConfig, BasinName, Failure, NamePrefix, Rejected};

use super::{Caller, request_key};
use crate::access::Access;
use crate::access::page::{Shown, narrow};
use crate::router::{Router, not_deleting};
use crate::store::{By, unexpected};

impl Caller<'_> {
    /// Returns a page of the basins in scope, and true if there are more.
    pub(crate) fn list_basins(&self, page: ListQuery) -> (Vec<Arc<BasinInfo>>, bool) {
        let of = |name: &str| NamePrefix::of_basin(name).expect("a scope contains valid basin names");
        let page = match self.access {
            Access::Open => Shown::Page(page),
            Access::Token(token) => narrow(token.scope.basins.as_ref(), page, of),
        };
        let basins = self.back.router.basins();
        match page {
            Shown::Nothing => (vec![], false),
            Shown::Page(page) => basins.list(&page.prefix, &page.start_after, page.limit),
            Shown::One(name) => {
                let name = BasinName::try_from(name.as_str()).expect("a scope contains valid basin names");
                (basins.get(&name).into_iter().collect(), false)
            }
        }
    }

    /// Creates the basin named in a request body. Idempotent for the same `token` and configuration.
    ///
    /// # Errors
    /// This and the following methods return the errors that the S2 API defines.
    pub(crate) async fn create_basin(
        &self,
        wanted: CreateBasin,
        token: Option<&[u8]>,
    ) -> Result<(BasinInfo, Provision), ApiError> {
        self.access.permit(Operation::CreateBasin, On { basin: Some(&wanted.basin), ..On::default() })?;
        self.check_location(wanted.location.as_deref())?;
        let request_key = token.map(|token| request_key(token, &json::basin_config(&wanted.config)));
        self.ask_basin(Op::CreateBasin { basin: wanted.basin, config: wanted.config, request_key }).await
    }

    /// Creates a basin, or replaces its configuration.
    pub(crate) async fn ensure_basin(
        &self,
        basin: BasinName,
        wanted: EnsureBasin,
    ) -> Result<(BasinInfo, Provision), ApiError> {
        self.check_location(wanted.location.as_deref())?;
        let ensured = ensure_basin(self.store(), &self.back.router, basin, wanted.config).await?;
        if ensured.1 == Provision::Updated {
            self.back.tell_all_nodes().await?;
        }
        Ok(ensured)
    }

    /// Returns a basin's configuration.
    pub(crate) fn basin_config(&self, basin: &BasinName) -> Result<BasinConfig, ApiError> {
        let basin = self.back.router.basin_named(basin)?;
        not_deleting(&basin)?;
        Ok(basin.config.clone())
    }

    /// Changes a basin's configuration.
    pub(crate) async fn reconfigure_basin(
        &self,
        basin: BasinName,
        change: BasinReconfiguration,
    ) -> Result<BasinInfo, ApiError> {
        let (basin, _) = self.ask_basin(Op::ReconfigureBasin { basin, change }).await?;
        self.back.tell_all_nodes().await?;
        Ok(basin)
    }

    /// Starts deleting a basin.
    pub(crate) async fn delete_basin(&self, basin: BasinName) -> Result<(), ApiError> {
        self.store().ask(self.back.router.metadata(), Op::DeleteBasin { basin }).await?;
        Ok(self.back.tell_all_nodes().await?)
    }

    /// Rejects any location other than the server's.
    pub(crate) fn check_location(&self, wanted: Option<&str>) -> Result<(), ApiError> {
        match wanted {
            Some(wanted) if *wanted != *self.back.location => {
                let why = format!("location `{wanted}` is not available; this server's location is `{}`", self.back.location);
                Err(ApiError::new(Code::Invalid, why))
            }
            Some(_) | None => Ok(()),
        }
    }

    async fn ask_basin(&self, op: Op) -> Result<(BasinInfo, Provision), ApiError> {
        Ok(provisioned(self.store().ask(self.back.router.metadata(), op).await?))
    }
}

/// Creates a basin, or replaces the configuration of an existing one.
///
/// # Errors
/// Returns the shard's failure.
pub(crate) async fn ensure_basin(
    store: By<'_>,
    router: &Router,
    basin: BasinName,
    config: BasinConfig,
) -> Result<(BasinInfo, Provision), Failure> {
    Ok(provisioned(store.ask(router.metadata(), Op::EnsureBasin { basin, config }).await?))
}

/// Creates a basin with `create_stream_on_append`, unless it already exists.
///
/// # Errors
/// Returns the shard's failure.
pub(crate) async fn create_first_basin(store: By<'_>, router: &Router, basin: BasinName) -> Result<(), Failure> {
    let config = BasinConfig { create_stream_on_append: true, ..BasinConfig::default() };
    match store.ask(router.metadata(), Op::CreateBasin { basin, config, request_key: None }).await {
        Ok(_) | Err(Failure::Rejected(Rejected::BasinExists(_))) => Ok(()),
        Err(failure) => Err(failure),
    }
}

fn provisioned(reply: Reply) -> (BasinInfo, Provision) {
    let Reply::Basin(basin, provision) = reply else { unexpected("a basin request", &reply) };
    (basin, provision)
}
