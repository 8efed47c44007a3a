//! A stream that is deleted while a member of its group is isolated, before the other members are lost
//! (`millrace-sim --operator recover --tier`).
//!
//! The rule: if a restore from the tier had the stream, and lacks it when the quorum is lost, then the tier records its
//! deletion. The stream must not exist after the recovery.

use std::sync::Arc;

use engine::event::{Op, Reply, StreamSpec, Target};
use model::{Failure, GroupId, ResolvedStreamConfig};

use super::Cluster;
use crate::violation::{ScenarioViolation, violation};

/// The progress of one such stream. The numbers are its name.
#[derive(Debug, Clone, Copy)]
pub(super) enum DeletedStream {
    Absent,
    /// Its creation has been requested.
    Created(usize),
    /// The tier has it, and its deletion has been requested.
    Deleted(usize),
    /// The tier records its deletion.
    Recorded(usize),
    /// The request with this token looks for it.
    Checked(usize, u64),
}

impl Cluster {
    /// Creates a stream in every data group, because any of them may lose its quorum next.
    pub(super) fn create_streams_to_delete(&mut self) {
        self.deleted_stream = DeletedStream::Absent;
        if !self.scenario.has_tier {
            return;
        }
        let first = FIRST_NAME + super::to_usize(self.now_us / 1000);
        for group in self.routes.data_groups().to_vec() {
            let target = self.target(self.name_in(group, first));
            let spec = StreamSpec { config: Arc::new(ResolvedStreamConfig::default()), cipher: None };
            if let Some(leader) = self.leader_of(group) {
                self.submit_and_forget(leader, Op::CreateStream { target, spec, request_key: None });
            }
        }
        self.deleted_stream = DeletedStream::Created(first);
    }

    /// Deletes the stream of a group once the tier has it.
    pub(super) fn delete_stream_in(&mut self, group: GroupId) {
        let DeletedStream::Created(first) = self.deleted_stream else { return };
        let Some(leader) = self.leader_of(group).filter(|_| group != GroupId::METADATA) else { return };
        let name = self.name_in(group, first);
        if self.is_restorable(self.target(name)) == Some(true) {
            self.submit_and_forget(leader, Op::DeleteStream { target: self.target(name) });
            self.deleted_stream = DeletedStream::Deleted(name);
        }
    }

    /// Notes whether the tier has the deletion, at the loss of the quorum.
    pub(super) fn observe_deleted_stream(&mut self) {
        self.deleted_stream = match self.deleted_stream {
            DeletedStream::Deleted(name) if self.is_restorable(self.target(name)) == Some(false) => {
                DeletedStream::Recorded(name)
            }
            DeletedStream::Absent
            | DeletedStream::Created(_)
            | DeletedStream::Deleted(_)
            | DeletedStream::Recorded(_)
            | DeletedStream::Checked(..) => DeletedStream::Absent,
        };
    }

    /// Looks for the stream after the recovery. Each call checks the reply to the previous one.
    pub(super) fn check_deleted_stream(&mut self) -> Result<(), ScenarioViolation> {
        let name = match self.deleted_stream {
            DeletedStream::Recorded(name) => name,
            DeletedStream::Checked(name, token) => match self.replies.remove(&token) {
                Some(Reply::Tail(_)) => {
                    return Err(violation!(
                        "s{name} has returned in a recovery, although the tier records its deletion"
                    ));
                }
                Some(_) | None => name,
            },
            DeletedStream::Absent | DeletedStream::Created(_) | DeletedStream::Deleted(_) => return Ok(()),
        };
        let target = self.target(name);
        if let Some(leader) = self.leader_of(target.group).filter(|node| self.is_running(*node)) {
            let token = self.next_token(leader);
            self.submit(leader, token, Op::CheckTail { target, create: None });
            self.deleted_stream = DeletedStream::Checked(name, token);
        }
        Ok(())
    }

    /// Returns the first name from `first` on that belongs to a group.
    fn name_in(&self, group: GroupId, first: usize) -> usize {
        (first..usize::MAX).find(|name| self.target(*name).group == group).expect("names hash to every group")
    }

    /// Returns whether a restore from the tier has a stream, if there can be one.
    fn is_restorable(&self, target: Target) -> Option<bool> {
        let (mut restored, disk) = self.restore_scratch_shard().ok()?;
        let reply = restored.execute(&disk, Op::CheckTail { target, create: None })?;
        let exists = matches!(reply, Reply::Tail(_));
        (exists || matches!(reply, Reply::Failed(Failure::Rejected(_)))).then_some(exists)
    }
}

/// The names of all other streams have lower numbers.
const FIRST_NAME: usize = 1_000_000;
