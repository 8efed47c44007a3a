//! Clears the epoch of a stream, so that a wrong epoch never locks it for ever (docs/guides/leases.md).

use api::ApiError;
use engine::call;
use engine::event::BasinInfo;
use model::{Epoch, Feature, StreamName};

use super::Caller;
use crate::shard_client::router::check_not_deleting;

impl Caller<'_> {
    /// Removes the stream's epoch, and does nothing if it has none. The client must have the operation `fence`.
    ///
    /// # Errors
    /// 409 `epoch_mismatch` if the stream has another epoch than `epoch`, and the errors of an append.
    pub async fn clear_epoch(&self, basin: &BasinInfo, name: StreamName, epoch: Epoch) -> Result<(), ApiError> {
        check_not_deleting(basin)?;
        self.services.require_feature(Feature::Epochs).await?;
        let target = self.services.router.target(basin, name);
        Ok(self.shard_client().request(call::ClearEpoch { target, epoch }).await?)
    }
}
