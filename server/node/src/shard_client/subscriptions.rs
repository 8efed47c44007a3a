//! Sends the reads of a subscription session (`engine::tasks::subscription`).

use engine::call::Call as _;
use engine::event::{Follow, ReadReply};
use model::{Failure, GroupId};

use super::AuthorizedClient;

impl AuthorizedClient<'_> {
    /// Sends a follow for committed records below `seen_tail` to the nearest replica, and awaits the reply.
    ///
    /// A local follower learns of a commit at about the time when the leader's grant of the turn arrives, so it saves a
    /// round trip. The leader decides whenever a follower fails. A group without a leader is not waited for.
    ///
    /// # Errors
    /// Returns the leader's failure, `Busy` if the queue is full, or the failure for an ended token.
    pub async fn read_turn(self, follow: Follow, seen_tail: u64) -> Result<ReadReply, Failure> {
        let leaders = self.client.0.router.leaders();
        let is_followed_here = |group: GroupId| {
            !group.is_class_group() && leaders.remote_leader(group).is_some() && leaders.shard_of(group).is_some()
        };
        let nearby = if is_followed_here(follow.target.group) {
            let pending = self.send_to(leaders.local_id(), follow.clone().into_op().on_follower(0))?;
            Follow::result_of(pending.await).ok().map(Ok)
        } else {
            self.submit_continuation(follow.clone(), Some(seen_tail))?.await
        };
        match nearby {
            Some(result) => result,
            None => Follow::result_of(self.submit(follow.into_op())?.await),
        }
    }
}
