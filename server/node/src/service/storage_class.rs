//! The refusal of storage classes for which the server has no buckets.
//!
//! A shard stores a stream of such a class as Native, so that restored streams stay available. A client that names the
//! class expects its durability, and is refused. A basin or stream that already has the class may keep it, so that its
//! configuration can be written back.

use engine::event::{BasinInfo, StreamSpec};
use model::{BasinName, Failure, Rejected, StreamConfig, StreamName};

use super::Services;
use crate::shard_client::router::stream_spec;

impl Services {
    /// Returns the settings with which an append or a read creates its stream if that is missing. `config` comes from
    /// the request, and does not apply to a stream that exists.
    ///
    /// # Errors
    /// [`Rejected::Invalid`] if the stream is missing, and `config` names a class without buckets.
    pub async fn auto_create_spec(
        &self,
        basin: &BasinInfo,
        name: &StreamName,
        config: &StreamConfig,
    ) -> Result<Option<StreamSpec>, Failure> {
        let Some(class) = self.unavailable_class(config.storage_class.as_deref()) else {
            return Ok(Some(stream_spec(basin, config)));
        };
        match Box::pin(self.find_stream_config(basin, name)).await? {
            Some(_) => Ok(None),
            None => Err(refusal(class)),
        }
    }

    /// Checks that a stream may be given the storage class `class`.
    pub(super) async fn check_stream_class(
        &self,
        basin: &BasinInfo,
        name: &StreamName,
        class: Option<&str>,
    ) -> Result<(), Failure> {
        let Some(class) = self.unavailable_class(class) else { return Ok(()) };
        let current = self.find_stream_config(basin, name).await?;
        let has_class = current.is_some_and(|config| config.storage_class.as_deref() == Some(class));
        if has_class { Ok(()) } else { Err(refusal(class)) }
    }

    /// Checks that a basin may be given `class` as the default of its streams.
    pub(super) async fn check_basin_class(&self, name: &BasinName, class: Option<&str>) -> Result<(), Failure> {
        let Some(class) = self.unavailable_class(class) else { return Ok(()) };
        self.refresh_metadata(Some(name)).await?;
        let has_class = self.router.basin(name).is_some_and(|basin| basin.config.storage_class() == Some(class));
        if has_class { Ok(()) } else { Err(refusal(class)) }
    }

    /// Returns `class` if a request may not newly name it.
    pub(crate) fn unavailable_class<'a>(&self, class: Option<&'a str>) -> Option<&'a str> {
        class.filter(|class| !self.allows_native_fallback && !self.storage_classes.iter().any(|name| name == class))
    }
}

fn refusal(class: &str) -> Failure {
    let reason = format!(
        "this server has no buckets for the storage class `{class}`; use `native`, or omit the class. With the setting \
         `storage-class-fallback`, the server accepts every class, and stores such streams only on its disks"
    );
    Rejected::Invalid(reason).into()
}
