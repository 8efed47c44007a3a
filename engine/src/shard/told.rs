//! An append is answered as soon as a quorum has it, though this node's own disk be slower than theirs: its vote counts as much as any other.
//!
//! What an entry does is applied only when it is durable here (docs/adr/0015), so for a moment clients know of more than this node can show. Whatever
//! could notice waits until that is applied: all requests for the group but appends, which are judged against what is on its way.

use std::collections::{BTreeMap, VecDeque};
use std::mem;

use model::StreamId;
use model::mutation::planted;

use crate::event::{AppendTimes, Appended, Effects, Now, Op, Reply, ReplyTo, Request};
use crate::shard::group::Group;
use crate::shard::stage::{Answer, Staged};
use crate::shard::{Shard, log_bytes_max};

/// What clients know of a group before it is applied, while this node leads it.
#[derive(Debug, Default)]
pub(crate) struct Told {
    /// The last entry of which somebody was told ahead.
    up_to: u64,
    /// Streams that were not there yet when an append to them was committed, each with the last entry that is answered when it is applied: no
    /// later answer overtakes that.
    unborn: BTreeMap<StreamId, u64>,
    /// Requests, each with the entry that has to be applied first, in order.
    waiting: VecDeque<(u64, Request)>,
}

impl Told {
    /// Keeps a request that could notice, if there is something to notice.
    pub(crate) fn keeps(&mut self, request: &Request, applied_index: u64) -> bool {
        let is_ahead = planted!(self.up_to > applied_index, ToldAheadForgotten => false);
        let waits = is_ahead && !matches!(request.op, Op::Append(_));
        if waits {
            self.waiting.push_back((self.up_to, request.clone()));
        }
        waits
    }

    /// Those who wait, when this node leads no more.
    pub(crate) fn give_up(self) -> impl Iterator<Item = ReplyTo> {
        self.waiting.into_iter().map(|(_, request)| request.reply_to)
    }
}

impl Shard {
    /// Tells whoever has appended what others have durable and this node has not.
    pub(crate) fn tell_ahead(&mut self, now: Now, at: usize, effects: &mut Effects) {
        let Self { config, state, .. } = self;
        let Group { id, log, lead, agreed, committed, applied_index, .. } = &mut state.groups[at];
        let Some(lead) = lead else { return };
        lead.told.unborn.retain(|_, last| *last > *applied_index);
        let (mut done, told) = (Vec::new(), lead.told.up_to);
        for entry in log.committed_mut(*committed).filter(|entry| entry.index > told) {
            for op in &mut entry.ops {
                // What else is in it is answered when it is applied, and so is who has appended to a stream that is not there before.
                let Staged::Batch(op, answer @ Answer::Ack(_), times) = op else { continue };
                // Its asker may hear of it from another node, which has applied it.
                lead.told.up_to = entry.index;
                let stream = agreed.catalog.get(op.stream);
                if stream.is_none() {
                    lead.told.unborn.insert(op.stream, entry.index);
                } else if let Some(last) = lead.told.unborn.get_mut(&op.stream) {
                    *last = entry.index;
                    continue;
                }
                let stream = stream.filter(|stream| config.writes_through(&stream.config).is_none());
                // The tier hears of it when it is applied.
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

    /// Serves what has waited, as far as it need not any more.
    pub(crate) fn serve_told(&mut self, now: Now, effects: &mut Effects) {
        if self.config.voters.is_sole() {
            return;
        }
        for at in 0..self.state.groups.len() {
            while let Some(request) = self.next_told(at) {
                // Who only reads needs no room, and would not be found among those who wait for some.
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

    /// Nobody waits for the answer any more.
    pub(crate) fn forget_told(&mut self, to: ReplyTo) {
        if self.config.voters.is_sole() {
            return;
        }
        for lead in self.state.groups.iter_mut().filter_map(|group| group.lead.as_mut()) {
            lead.told.waiting.retain(|(_, request)| request.reply_to != to);
        }
    }

    /// Whether nobody waits for what is being written here: others have it. Then more may be written beside it.
    pub(crate) fn is_told(&self) -> bool {
        let is_told = |group: &Group| group.log.last().is_none_or(|(index, _)| index <= group.committed);
        !self.config.voters.is_sole() && self.state.groups.iter().all(is_told)
    }
}
