//! Early acknowledgement of appends.
//!
//! Raft commits an entry once any quorum has persisted it, and that quorum need not include the leader. When the
//! leader's disk is slow, this module acknowledges committed appends before the leader has synced them.
//!
//! An entry is applied only once it is durable locally (ADR 0015), so for a moment clients know of records that this
//! node cannot serve. To keep reads linearizable, every request for the group other than an append waits until those
//! entries are applied. Appends need not wait, because they are validated against the pending state.
//!
//! See Ongaro's dissertation, section 10.2.1, and ADR 0020.

use std::collections::{BTreeMap, VecDeque};
use std::mem;

use model::StreamId;
use model::planted_bugs::planted;

use crate::event::{AppendTimes, Appended, Effects, Now, Op, Reply, ReplyTo, Request};
use crate::shard::state::group::Group;
use crate::shard::write::stage::{BatchReply, StagedOp};
use crate::shard::{Shard, log_bytes_max};

/// The early acknowledgements of a group that this node leads.
#[derive(Debug, Default)]
pub(crate) struct EarlyAcks {
    /// The last entry that a client may know about before it is applied.
    up_to: u64,
    /// Streams whose creation was not applied yet when an append to them was committed, each with the last entry that
    /// is acknowledged only on apply. No later acknowledgement may overtake that entry's.
    unapplied_streams: BTreeMap<StreamId, u64>,
    /// The waiting requests in order, each with the entry that must be applied first.
    waiting: VecDeque<(u64, Request)>,
}

impl EarlyAcks {
    /// Queues a request that could observe the gap between acknowledged and applied entries. Returns true if it was
    /// queued.
    pub(crate) fn defer_if_ahead(&mut self, request: &Request, applied_index: u64) -> bool {
        let is_ahead = planted!(self.up_to > applied_index, EarlyAckIgnoredByReads => false);
        let waits = is_ahead && !matches!(request.op, Op::Append(_));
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

impl Shard {
    /// Acknowledges the appends that are committed by the followers but not yet durable here.
    pub(crate) fn ack_committed_early(&mut self, now: Now, at: usize, effects: &mut Effects) {
        let Self { config, state, .. } = self;
        let Group { id, log, leader_state: lead, applied: agreed, committed, applied_index, .. } =
            &mut state.groups[at];
        let Some(lead) = lead else { return };
        lead.early_acks.unapplied_streams.retain(|_, last| *last > *applied_index);
        let (mut acks, acked_up_to) = (Vec::new(), lead.early_acks.up_to);
        for entry in log.committed_mut(*committed).filter(|entry| entry.index > acked_up_to) {
            for op in &mut entry.ops {
                // Other operations get their reply when they are applied, and so do appends to a stream that is not
                // applied yet.
                let StagedOp::Batch(op, reply @ BatchReply::Ack(_), times) = op else { continue };
                // The client may learn of the append from another node that has applied it.
                lead.early_acks.up_to = entry.index;
                let stream = agreed.catalog.get(op.stream);
                if stream.is_none() {
                    lead.early_acks.unapplied_streams.insert(op.stream, entry.index);
                } else if let Some(last) = lead.early_acks.unapplied_streams.get_mut(&op.stream) {
                    *last = entry.index;
                    continue;
                }
                let stream = stream.filter(|stream| config.writes_through(&stream.config).is_none());
                // A write-through append is sent to the tier only when it is applied.
                let Some(stream) = stream else { continue };
                let BatchReply::Ack(to) = mem::replace(reply, BatchReply::NoReply) else { continue };
                let times = AppendTimes { submitted_us: entry.submitted_us, durable_us: now.mono_us, ..*times };
                let class = config.class_of(&stream.config);
                let appended = Appended { start: op.first, end: op.end, tail: op.end, stream: op.stream, class, times };
                acks.push((((*id, op.stream), op.frame_bytes), (to, Reply::Appended(appended))));
            }
        }
        acks.into_iter().for_each(|(written, reply)| self.ack_with_backpressure(now, written, reply, effects));
    }

    /// Serves the waiting requests whose entries are now applied.
    pub(crate) fn serve_early_ack_waiters(&mut self, now: Now, effects: &mut Effects) {
        if self.config.voters.is_single_node() {
            return;
        }
        for at in 0..self.state.groups.len() {
            while let Some(request) = self.pop_early_ack_waiter(at) {
                // A read needs no space, and must not be deferred, because a cancellation would not find it there.
                let needed_bytes = log_bytes_max(&request.op);
                if needed_bytes == 0 || self.ensure_extent_space(now, needed_bytes, effects) {
                    self.dispatch_request(now, request, effects);
                } else {
                    self.deferred.push_back(request);
                }
            }
        }
    }

    fn pop_early_ack_waiter(&mut self, at: usize) -> Option<Request> {
        let Group { leader_state: lead, applied_index, .. } = &mut self.state.groups[at];
        let waiting = &mut lead.as_mut()?.early_acks.waiting;
        waiting.front().filter(|(index, _)| *index <= *applied_index)?;
        waiting.pop_front().map(|(_, request)| request)
    }

    /// Removes a waiting request whose client no longer waits for the reply.
    pub(crate) fn cancel_early_ack_waiter(&mut self, to: ReplyTo) {
        if self.config.voters.is_single_node() {
            return;
        }
        for lead in self.state.groups.iter_mut().filter_map(|group| group.leader_state.as_mut()) {
            lead.early_acks.waiting.retain(|(_, request)| request.reply_to != to);
        }
    }

    /// Returns true if every entry being written here is already committed by other replicas. More writes may then be
    /// in flight.
    pub(crate) fn are_all_entries_committed(&self) -> bool {
        let is_committed = |group: &Group| group.log.last().is_none_or(|(index, _)| index <= group.committed);
        !self.config.voters.is_single_node() && self.state.groups.iter().all(is_committed)
    }
}
