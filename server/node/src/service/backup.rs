//! The pause of Kafka commits for `millrace backup` (ADR 0081).

use coordinators::CoordinatorResponse;
use coordinators::transactions::{CommitStatus, TransactionRequest, TransactionResponse};
use engine::event::{Op, Reply};
use model::{Failure, GroupId};
use peers::feature_level::FeatureLevel;

use super::Services;
use crate::auth::Access;
use crate::shard_client::unexpected_reply;

impl Services {
    /// Pauses the commits of the transaction coordinator in `group` for up to `duration_ms`, or resumes them if that is
    /// 0. The caller must have authorized `access` for backups.
    ///
    /// # Errors
    /// Fails if `group` is not a data group or has no leader, or if a node runs version 0.4.0.
    pub async fn pause_commits(
        &self,
        access: &Access,
        group: GroupId,
        duration_ms: u32,
    ) -> Result<CommitStatus, Failure> {
        // A pause stores nothing, so it must not raise the level of a single server.
        if self.shard_client.has_peers() {
            self.require_feature_level(FeatureLevel::Scale).await?;
        }
        let op = Op::transaction(group, TransactionRequest::PauseCommits { duration_ms });
        let reply = self.shard_client.authorized(access).request(op).await?;
        if let Reply::Coordinator(response) = &reply
            && let CoordinatorResponse::Transactions(TransactionResponse::Commits(status)) = **response
        {
            return Ok(status);
        }
        unexpected_reply("a pause of commits", &reply)
    }
}
