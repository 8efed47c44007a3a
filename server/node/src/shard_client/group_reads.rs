//! Linearizable reads of the state of whole groups, through a node that may have no replica of them.
//!
//! Each group is read once, on its leader, so a replica that is arriving or leaving cannot be counted twice or missed.

use engine::call;
use model::{Failure, GroupId};

use super::AuthorizedClient;

impl AuthorizedClient<'_> {
    /// Returns true if this node is part of a cluster.
    pub(crate) fn has_peers(self) -> bool {
        self.client.has_peers()
    }

    /// Returns the applied index of the group's leader, which covers everything that any client has observed.
    pub(crate) async fn applied_index(self, group: GroupId) -> Result<u64, Failure> {
        self.request_leader(call::AppliedIndex { group }).await
    }
}
