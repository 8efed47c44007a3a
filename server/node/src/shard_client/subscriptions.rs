//! Sends the reads of a subscription session (`engine::tasks::subscription`).

use engine::event::{Op, Reply};
use model::{Failure, GroupId};

use super::{AuthorizedClient, into_result};

impl AuthorizedClient<'_> {
    /// Sends a follow for committed records below `seen_tail` to the nearest replica, and awaits the reply.
    ///
    /// A local follower learns of a commit at about the time when the leader's grant of the turn arrives, so it saves a
    /// round trip. The leader decides whenever a follower fails. A group without a leader is not waited for.
    ///
    /// # Errors
    /// Returns the leader's failure, `Busy` if the queue is full, or the failure for an ended token.
    pub async fn read_turn(self, op: Op, seen_tail: u64) -> Result<Reply, Failure> {
        let leaders = self.client.0.router.leaders();
        let is_followed_here = |group: GroupId| {
            !group.is_class_group() && leaders.remote_leader(group).is_some() && leaders.shard_of(group).is_some()
        };
        let nearby = if op.group().is_some_and(is_followed_here) {
            let pending = self.send_to(leaders.local_id(), op.clone().on_follower(0))?;
            Some(pending.await).filter(|reply| matches!(reply, Reply::Read(_)))
        } else {
            self.submit_continuation(op.clone(), Some(seen_tail))?.await
        };
        match nearby {
            Some(reply) => into_result(reply),
            None => into_result(self.submit(op)?.await),
        }
    }
}
