//! The requests of `millrace backup` that read no data: the pause of Kafka commits
//! (docs/contributors/design/backups.md), and the completion.

use coordinators::transactions::CommitStatus;
use engine::call;
use model::{Failure, GroupId};
use registry::RegistryRequest;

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

    /// Records that the backup which began at `started_ms` (Unix milliseconds) is complete. The caller must have
    /// authorized `access` for backups.
    ///
    /// # Errors
    /// Fails if the metadata group has no leader, or its log is full.
    pub async fn record_backup(&self, access: &Access, started_ms: u64) -> Result<(), Failure> {
        self.shard_client.authorized(access).request(RegistryRequest::RecordBackup { started_ms }).await.map(drop)
    }
}
