//! Linearizable reads of the state of whole groups, through a node that may have no replica of them.
//!
//! Each group is read once, on its leader, so a replica that is arriving or leaving cannot be counted twice or missed.

use engine::event::{Op, Reply};
use model::{Failure, GroupId};

use super::{AuthorizedClient, into_result, unexpected_reply};

impl AuthorizedClient<'_> {
    /// Sends an [`Op::ListGroupStreams`], an [`Op::QueryGroup`] or a coordinator's read of rows.
    ///
    /// Version 0.4.0 does not serve these for another node. While the cluster may have such a node, every node has
    /// every group, and reads its own replica behind a read barrier.
    ///
    /// # Errors
    /// See [`AuthorizedClient::request`].
    pub async fn query_group(self, op: Op) -> Result<Reply, Failure> {
        let Some(group) = op.group().filter(|group| !group.is_class_group() && self.may_have_old_peers()) else {
            return self.request_leader(op).await;
        };
        let index = self.applied_index(group).await?;
        into_result(self.submit(Op::AwaitApplied { group, index })?.await)?;
        into_result(self.submit(op.on_follower(index))?.await)
    }

    /// Returns true if this node is part of a cluster.
    pub(crate) fn has_peers(self) -> bool {
        self.client.has_peers()
    }

    /// Returns true if this node is in a cluster that may still have nodes of version 0.4.0.
    #[must_use]
    pub fn may_have_old_peers(self) -> bool {
        self.client.peers().is_some_and(|peers| !peers.has_controller())
    }

    /// Returns the applied index of the group's leader, which covers everything that any client has observed.
    pub(crate) async fn applied_index(self, group: GroupId) -> Result<u64, Failure> {
        let reply = self.request_leader(Op::AppliedIndex { group }).await?;
        let Reply::Applied(index) = reply else { unexpected_reply("an applied-index request", &reply) };
        Ok(index)
    }
}
