//! Changes on condition that a stream is still the one that the client has seen in a listing or a description.
//!
//! Listings have no IDs, so the client names the stream's time of creation. The worker finds the ID that belongs to it,
//! and the shard applies the change only to that ID. See docs/contributors/design/clients.md#incarnations.

use api::{ApiError, Code};
use engine::call;
use engine::event::{BasinInfo, Target};
use model::StreamName;

use super::Caller;

impl Caller<'_> {
    /// Returns the target of a change. With `created_at_ms`, it reaches only the stream that was created at that time.
    ///
    /// # Errors
    /// 409 `resource_already_exists` if another stream has the name now.
    pub(super) async fn incarnation(
        &self,
        basin: &BasinInfo,
        name: StreamName,
        created_at_ms: Option<u64>,
    ) -> Result<Target, ApiError> {
        let target = self.services.router.target(basin, name);
        let Some(created_at_ms) = created_at_ms else { return Ok(target) };
        let target = self.shard_client().resolve_name(target, None).await?.target;
        let layout = self.shard_client().request(call::DescribeStream { target: target.clone() }).await?;
        if layout.info.created_at_ms != created_at_ms {
            let message = "the stream was deleted, and another one has been created with its name";
            return Err(ApiError::new(Code::ResourceAlreadyExists, message));
        }
        Ok(target)
    }
}
