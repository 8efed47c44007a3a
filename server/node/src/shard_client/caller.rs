//! The client behind an append outside a session. A congested shard gives each connection its turn, and refuses the
//! appends that nobody waits for (docs/contributors/design/append-path.md#refusals).

use std::cell::Cell;
use std::num::NonZeroU32;
use std::rc::Rc;
use std::sync::atomic::{AtomicU32, Ordering};

use engine::event::{Caller, Cancellation, Op};
use model::{GroupId, ShardId};

use super::{AuthorizedClient, ShardClient};

/// The state of a client's connection that its appends need.
pub struct CallerConnection {
    /// See [`Caller::connection`].
    pub number: u32,
    /// True while a request can be cancelled by itself, which needs an open HTTP/2 connection.
    pub allows_cancellation: Cell<bool>,
}

impl Default for CallerConnection {
    fn default() -> Self {
        static NEXT_NUMBER: AtomicU32 = AtomicU32::new(1);
        Self { number: NEXT_NUMBER.fetch_add(1, Ordering::Relaxed), allows_cancellation: Cell::new(false) }
    }
}

/// The connection and the deadline of an append.
#[derive(Clone, Copy)]
pub struct AppendCaller<'a> {
    /// The connection on which the append has arrived.
    pub connection: &'a Rc<CallerConnection>,
    /// The time at which the client gives up, on the clock of [`ShardClient::now_us`].
    pub deadline_us: Option<u64>,
}

/// An append that may still be waiting in a local shard.
pub(super) struct WaitingAppend {
    connection: Rc<CallerConnection>,
    shard: ShardId,
    group: GroupId,
}

impl<'a> AuthorizedClient<'a> {
    /// Returns a client whose appends belong to `caller`. Dropping one of its requests cancels the append.
    #[must_use]
    pub const fn called_by(self, caller: Option<AppendCaller<'a>>) -> Self {
        Self { caller, ..self }
    }
}

impl AppendCaller<'_> {
    /// Names the caller in an append that is about to be sent. Returns its handle if the client can cancel it.
    pub(super) fn describe(self, client: &ShardClient, shard: ShardId, op: &mut Op) -> Option<WaitingAppend> {
        let Op::Append(append) = op else { return None };
        // A timeout of more than an hour is as good as none.
        let timeout_us = self.deadline_us.and_then(|at_us| u32::try_from(at_us.saturating_sub(client.now_us())).ok());
        let timeout_us = timeout_us.map(|us| NonZeroU32::new(us).unwrap_or(NonZeroU32::MIN));
        append.caller = Caller { connection: self.connection.number, timeout_us };
        let group = append.target.group;
        let is_cancellable = self.connection.allows_cancellation.get() && !group.is_class_group();
        is_cancellable.then(|| WaitingAppend { connection: Rc::clone(self.connection), shard, group })
    }
}

impl WaitingAppend {
    /// Asks the shard to refuse the append, unless the whole connection has ended. A client may send an append and
    /// close its connection without waiting for the response.
    pub(super) fn cancel(self, client: &ShardClient, token: u64) {
        if self.connection.allows_cancellation.get() {
            let cancellation = Cancellation { group: self.group, connection: self.connection.number, token };
            client.send_one_way(self.shard, Op::CancelAppend(cancellation));
        }
    }
}
