//! The calls that take a backup, or restore a stream from one.

use coordinators::CoordinatorResponse;
use coordinators::transactions::{CommitStatus, TransactionRequest, TransactionResponse};
use model::GroupId;

use super::Call;
use crate::event::{BackupMessage, Op, Reply, RestoreAction, RestoreProgress, RestoreRequest, StreamSpec, Target};

impl Call for BackupMessage {
    type Output = Box<Self>;

    fn into_op(self) -> Op {
        Op::Backup(Box::new(self))
    }

    fn from_reply(reply: Reply) -> Result<Self::Output, Box<Reply>> {
        if let Reply::Backup(message) = reply { Ok(message) } else { Err(reply.into()) }
    }
}

/// Pauses the commits of Kafka transactions in a Raft group, so that a backup sees none half done.
#[derive(Debug, Clone)]
pub struct PauseCommits {
    /// The Raft group.
    pub group: GroupId,
    /// The length of the pause in milliseconds.
    pub duration_ms: u32,
}

impl Call for PauseCommits {
    type Output = CommitStatus;

    fn into_op(self) -> Op {
        let Self { group, duration_ms } = self;
        Op::transaction(group, TransactionRequest::PauseCommits { duration_ms })
    }

    fn from_reply(reply: Reply) -> Result<Self::Output, Box<Reply>> {
        let Reply::Coordinator(response) = reply else { return Err(reply.into()) };
        if let CoordinatorResponse::Transactions(TransactionResponse::Commits(status)) = *response {
            Ok(status)
        } else {
            Err(Reply::Coordinator(response).into())
        }
    }
}

/// Creates the stream of a restore, unless this restore has already done so. See [`RestoreAction::Begin`].
#[derive(Debug, Clone)]
pub struct BeginRestore {
    /// The stream.
    pub target: Target,
    /// Identifies the backup and the stream in it.
    pub id: u64,
    /// The stream's configuration.
    pub spec: StreamSpec,
}

impl Call for BeginRestore {
    type Output = RestoreProgress;

    fn into_op(self) -> Op {
        let Self { target, id, spec } = self;
        Op::Restore(Box::new(RestoreRequest { target, id, action: RestoreAction::Begin(spec) }))
    }

    fn from_reply(reply: Reply) -> Result<Self::Output, Box<Reply>> {
        if let Reply::Restoring(progress) = reply { Ok(progress) } else { Err(reply.into()) }
    }
}
