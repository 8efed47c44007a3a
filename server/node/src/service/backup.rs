//! The pause of Kafka commits for `millrace backup` (ADR 0081).

use coordinators::transactions::CommitStatus;
use engine::call;
use model::{Failure, GroupId};

use super::Services;
use crate::auth::Access;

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
        self.shard_client.authorized(access).request(call::PauseCommits { group, duration_ms }).await
    }
}
