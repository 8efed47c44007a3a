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
use model::mutation::planted;

use crate::event::{AppendTimes, Appended, Effects, Now, Op, Reply, ReplyTo, Request};
use crate::shard::group::Group;
use crate::shard::stage::{Answer, Staged};
use crate::shard::{Shard, log_bytes_max};

/// The early acknowledgements of a group that this node leads.
#[derive(Debug, Default)]
pub(crate) struct Told {
    /// The last entry that a client may know about before it is applied.
    up_to: u64,
    /// Streams whose creation was not applied yet when an append to them was committed, each with the last entry that
    /// is acknowledged only on apply. No later acknowledgement may overtake that entry's.
    unborn: BTreeMap<StreamId, u64>,
    /// The waiting requests in order, each with the entry that must be applied first.
    waiting: VecDeque<(u64, Request)>,
}

impl Told {
    /// Queues a request that could observe the gap between acknowledged and applied entries. Returns true if it was
    /// queued.
    pub(crate) fn keeps(&mut self, request: &Request, applied_index: u64) -> bool {
        let is_ahead = planted!(self.up_to > applied_index, ToldAheadForgotten => false);
        let waits = is_ahead && !matches!(request.op, Op::Append(_));
        if waits {
            self.waiting.push_back((self.up_to, request.clone()));
        }
        waits
    }

    /// Returns the waiting requesters after this node has lost leadership.
    pub(crate) fn give_up(self) -> impl Iterator<Item = ReplyTo> {
        self.waiting.into_iter().map(|(_, request)| request.reply_to)
    }
}

impl Shard {
    /// Acknowledges the appends that are committed by the followers but not yet durable here.
    pub(crate) fn tell_ahead(&mut self, now: Now, at: usize, effects: &mut Effects) {
        let Self { config, state, .. } = self;
        let Group { id, log, lead, agreed, committed, applied_index, .. } = &mut state.groups[at];
        let Some(lead) = lead else { return };
        lead.told.unborn.retain(|_, last| *last > *applied_index);
        let (mut done, told) = (Vec::new(), lead.told.up_to);
        for entry in log.committed_mut(*committed).filter(|entry| entry.index > told) {
            for op in &mut entry.ops {
                // Other operations get their reply when they are applied, and so do appends to a stream that is not
                // applied yet.
                let Staged::Batch(op, answer @ Answer::Ack(_), times) = op else { continue };
                // The client may learn of the append from another node that has applied it.
                lead.told.up_to = entry.index;
                let stream = agreed.catalog.get(op.stream);
                if stream.is_none() {
                    lead.told.unborn.insert(op.stream, entry.index);
                } else if let Some(last) = lead.told.unborn.get_mut(&op.stream) {
                    *last = entry.index;
                    continue;
                }
                let stream = stream.filter(|stream| config.writes_through(&stream.config).is_none());
                // A write-through append is sent to the tier only when it is applied.
                let Some(stream) = stream else { continue };
                let Answer::Ack(to) = mem::replace(answer, Answer::Nobody) else { continue };
                let times = AppendTimes { submitted_us: entry.submitted_us, durable_us: now.mono_us, ..*times };
                let class = config.class_of(&stream.config);
                let appended = Appended { start: op.first, end: op.end, tail: op.end, stream: op.stream, class, times };
                done.push((((*id, op.stream), op.frame_bytes), (to, Reply::Appended(appended))));
            }
        }
        done.into_iter().for_each(|(written, answer)| self.answer_in_turn(now, written, answer, effects));
    }

    /// Serves the waiting requests whose entries are now applied.
    pub(crate) fn serve_told(&mut self, now: Now, effects: &mut Effects) {
        if self.config.voters.is_sole() {
            return;
        }
        for at in 0..self.state.groups.len() {
            while let Some(request) = self.next_told(at) {
                // A read needs no space, and must not be deferred, because a cancellation would not find it there.
                let room_bytes = log_bytes_max(&request.op);
                if room_bytes == 0 || self.make_room(now, room_bytes, effects) {
                    self.serve_here(now, request, effects);
                } else {
                    self.deferred.push_back(request);
                }
            }
        }
    }

    fn next_told(&mut self, at: usize) -> Option<Request> {
        let Group { lead, applied_index, .. } = &mut self.state.groups[at];
        let waiting = &mut lead.as_mut()?.told.waiting;
        waiting.front().filter(|(index, _)| *index <= *applied_index)?;
        waiting.pop_front().map(|(_, request)| request)
    }

    /// Removes a waiting request whose client no longer waits for the reply.
    pub(crate) fn forget_told(&mut self, to: ReplyTo) {
        if self.config.voters.is_sole() {
            return;
        }
        for lead in self.state.groups.iter_mut().filter_map(|group| group.lead.as_mut()) {
            lead.told.waiting.retain(|(_, request)| request.reply_to != to);
        }
    }

    /// Returns true if every entry being written here is already committed by other replicas. More writes may then be
    /// in flight.
    pub(crate) fn is_told(&self) -> bool {
        let is_told = |group: &Group| group.log.last().is_none_or(|(index, _)| index <= group.committed);
        !self.config.voters.is_sole() && self.state.groups.iter().all(is_told)
    }
}
