//! Request coalescing for the read sessions at the tail of one stream.
//!
//! Sessions of a worker that would send the same follow request wait for a single one. The shard thus builds one reply
//! for them, and only one crosses the network from a remote leader. They also share the JSON of that reply.
//!
//! Each session still checks its own token, decrypts with its own key, and charges the reply to its own memory budget.
//! A slow session does not delay the others. It misses their next request, and catches up by itself.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::{Rc, Weak};
use std::sync::Arc;
use std::task::{Context, Poll};

use engine::event::ReadReply;
use futures_util::FutureExt as _;
use futures_util::future::Shared;
use model::{BasinId, Failure, GroupId, StreamId};
use node::shard_client::zone_reads::PendingRead;

use super::wire::SharedJson;

thread_local! {
    /// This worker's latest request for each key. Every entry has a session, so `sessions-max` bounds their number.
    static REQUESTS: RefCell<BTreeMap<FollowKey, Weak<Request>>> = const { RefCell::new(BTreeMap::new()) };
}

/// Everything that determines the destination of a session's follow request, and the records in its reply.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct FollowKey {
    pub(super) stream_id: Option<StreamId>,
    pub(super) group: GroupId,
    pub(super) basin_id: BasinId,
    pub(super) from_seq_num: u64,
    /// The number of records that the session may still receive.
    pub(super) count: Option<u64>,
    /// The metered bytes that the session may still receive.
    pub(super) bytes: Option<u64>,
    /// The timestamp at which the session ends.
    pub(super) until: Option<u64>,
    /// The tail that a follower must have reached, or `None` if only the leader may reply.
    pub(super) tail_for_follower: Option<u64>,
    pub(super) is_routed: bool,
}

/// One session's handle for a follow request. Dropping the last handle cancels the request.
pub(super) struct SharedFollow {
    request: Rc<Request>,
    reply: Shared<PendingRead>,
    is_sender: bool,
}

impl SharedFollow {
    /// Offers a request that was just sent to the other sessions.
    pub(super) fn new(key: FollowKey, pending: PendingRead) -> Self {
        let reply = pending.shared();
        let request = Rc::new(Request { key, reply: reply.clone(), json: Arc::default() });
        REQUESTS.with_borrow_mut(|requests| requests.insert(key, Rc::downgrade(&request)));
        Self { request, reply, is_sender: true }
    }

    /// Joins the request with this key, if one still waits for its reply.
    pub(super) fn join(key: &FollowKey) -> Option<Self> {
        let request = REQUESTS.with_borrow(|requests| requests.get(key)?.upgrade())?;
        let reply = request.reply.clone();
        reply.peek().is_none().then_some(Self { request, reply, is_sender: false })
    }

    /// Returns true if this session has sent the request, which then counts towards its share of `readers-max`.
    pub(super) const fn is_sender(&self) -> bool {
        self.is_sender
    }

    /// Returns the cache for the JSON of the reply's first batch.
    pub(super) fn json(&self) -> Arc<SharedJson> {
        Arc::clone(&self.request.json)
    }

    /// Polls for a copy of the output of the [`PendingRead`]. The copies share the memory of their records.
    pub(super) fn poll_reply(&mut self, cx: &mut Context<'_>) -> Poll<Option<Result<ReadReply, Failure>>> {
        self.reply.poll_unpin(cx)
    }
}

struct Request {
    key: FollowKey,
    reply: Shared<PendingRead>,
    json: Arc<SharedJson>,
}

impl Drop for Request {
    fn drop(&mut self) {
        REQUESTS.with_borrow_mut(|requests| {
            // A later request may have taken over the key.
            if requests.get(&self.key).is_some_and(|latest| latest.strong_count() == 0) {
                requests.remove(&self.key);
            }
        });
    }
}
