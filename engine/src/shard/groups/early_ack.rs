//! Early acknowledgement of appends.
//!
//! Raft commits an entry once any quorum has persisted it, and that quorum need not include the leader. When the
//! leader's disk is slow, this module acknowledges committed appends before the leader has synced them.
//!
//! An entry is applied only once it is durable locally, so for a moment clients know of records that this
//! node cannot serve. To keep reads linearizable, every request for the group other than an append waits until those
//! entries are applied. Appends need not wait, because they are validated against the pending state.
//!
//! See Ongaro's dissertation, section 10.2.1, and docs/contributors/design/replication.md#raft-on-the-shared-log.

use std::collections::{BTreeMap, VecDeque};

use model::StreamId;
use model::planted_bugs::planted;

use crate::event::{Op, ReplyTo, Request};

/// The early acknowledgements of a group that this node leads.
#[derive(Debug, Default)]
pub(crate) struct EarlyAcks {
    /// The last entry that a client may know about before it is applied.
    pub(super) up_to: u64,
    /// Streams whose creation was not applied yet when an append to them was committed, each with the last entry that
    /// is acknowledged only on apply. No later acknowledgement may overtake that entry's.
    pub(super) unapplied_streams: BTreeMap<StreamId, u64>,
    /// The waiting requests in order, each with the entry that must be applied first.
    pub(super) waiting: VecDeque<(u64, Request)>,
}

impl EarlyAcks {
    /// Returns whether a client may have learned of the entry at `index` before it was applied.
    pub(crate) const fn covers(&self, index: u64) -> bool {
        index <= self.up_to
    }

    pub(super) fn has_waiters(&self) -> bool {
        !self.waiting.is_empty()
    }

    /// Queues a request that could observe the gap between acknowledged and applied entries. Returns true if it was
    /// queued.
    pub(crate) fn defer_if_ahead(&mut self, request: &Request, applied_index: u64) -> bool {
        let is_ahead = planted!(self.up_to > applied_index, EarlyAckIgnoredByReads => false);
        let waits = is_ahead && !matches!(request.op, Op::Append(_) | Op::Produce(_));
        if waits {
            self.waiting.push_back((self.up_to, request.clone()));
        }
        waits
    }

    /// Returns the waiting requesters after this node has lost leadership.
    pub(crate) fn into_waiters(self) -> impl Iterator<Item = ReplyTo> {
        self.waiting.into_iter().map(|(_, request)| request.reply_to)
    }
}
