//! The pause of Kafka commits for `millrace backup` (ADR 0081).

use coordinators::CoordinatorResponse;
use coordinators::transactions::{CommitStatus, TransactionRequest, TransactionResponse};
use engine::event::{Op, Reply};
use model::{Failure, GroupId};

use super::Services;
use crate::auth::Access;
use crate::shard_client::unexpected_reply;

impl Services {
    /// Pauses the commits of the transaction coordinator in `group` for up to `duration_ms`, or resumes them if that is
    /// 0. The caller must have authorized `access` for backups.
    ///
    /// # Errors
    /// Fails if `group` is not a data group or has no leader.
    pub async fn pause_commits(
        &self,
        access: &Access,
        group: GroupId,
        duration_ms: u32,
    ) -> Result<CommitStatus, Failure> {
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
