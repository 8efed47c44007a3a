//! Entries that are committed but not yet applied: takes their early acknowledgements, and releases the requests that
//! wait for them. See `early_ack` for the rules.

use std::mem;

use model::GroupId;

use crate::event::{Appended, Now, ReplyTo, Request};
use crate::shard::config::ShardConfig;
use crate::shard::group_slot::GroupSlot;
use crate::shard::groups::Groups;
use crate::shard::groups::group::Group;
use crate::shard::log::stage::{BatchReply, StagedOp};

/// The acknowledgement of an append, which backpressure may still delay.
#[derive(Debug)]
pub(crate) struct AppendAck {
    pub(crate) to: ReplyTo,
    pub(crate) appended: Appended,
    pub(crate) group: GroupId,
    /// The stored size of the append.
    pub(crate) frame_bytes: u32,
}

impl Groups {
    /// Acknowledges the appends that are committed by the followers but not yet durable here.
    ///
    /// Returns the acknowledgements, which the caller must send.
    pub(crate) fn take_early_acks(&mut self, config: &ShardConfig, now: Now, slot: GroupSlot) -> Vec<AppendAck> {
        let Group { id, log, leader_state, applied, committed, applied_index, .. } = &mut self.groups[slot];
        let Some(leader_state) = leader_state else { return Vec::new() };
        leader_state.early_acks.unapplied_streams.retain(|_, last| *last > *applied_index);
        let mut acks = Vec::new();
        let acked_up_to = leader_state.early_acks.up_to;
        for entry in log.committed_mut(*committed).filter(|entry| entry.index > acked_up_to) {
            if *id != GroupId::METADATA {
                // A follower may apply the entry first, and serve it to a reader.
                leader_state.early_acks.up_to = entry.index;
            }
            for op in &mut entry.ops {
                // Other operations get their reply when they are applied, and so do appends to a stream that is not
                // applied yet.
                let StagedOp::Batch(op, reply @ BatchReply::Ack(_), times) = op else { continue };
                // The client may learn of the append from another node that has applied it.
                leader_state.early_acks.up_to = entry.index;
                let stream = applied.streams.get(op.stream);
                if stream.is_none() {
                    leader_state.early_acks.unapplied_streams.insert(op.stream, entry.index);
                } else if let Some(last) = leader_state.early_acks.unapplied_streams.get_mut(&op.stream) {
                    *last = entry.index;
                    continue;
                }
                let Some(stream) = stream else { continue };
                let BatchReply::Ack(to) = mem::replace(reply, BatchReply::NoReply) else { continue };
                let times = times.complete(entry.submitted_us, entry.durable_us, now.mono_us);
                let class = config.class_of(&stream.config);
                let start = op.first;
                let end = op.end;
                let trim_point = stream.trim_point;
                let appended =
                    Appended { start, end, tail: end, trim_point, stream: op.stream, class, is_repeat: false, times };
                acks.push(AppendAck { to, appended, group: *id, frame_bytes: op.frame_bytes });
            }
        }
        acks
    }

    /// Returns the groups with requests that wait for acknowledged entries, in the order of their IDs.
    pub(crate) fn with_early_ack_waiters(&self) -> Vec<GroupSlot> {
        let mut slots: Vec<_> =
            self.active().filter(|group| group.has_early_ack_waiters()).map(|group| group.slot).collect();
        slots.sort_unstable_by_key(|slot| self[*slot].id);
        slots
    }

    pub(crate) fn pop_early_ack_waiter(&mut self, slot: GroupSlot) -> Option<Request> {
        let Group { leader_state, applied_index, .. } = &mut self.groups[slot];
        let waiting = &mut leader_state.as_mut()?.early_acks.waiting;
        waiting.front().filter(|(index, _)| *index <= *applied_index)?;
        waiting.pop_front().map(|(_, request)| request)
    }

    /// Removes a waiting request whose client no longer waits for the reply.
    pub(crate) fn cancel_early_ack_waiter(&mut self, to: ReplyTo) {
        for slot in self.with_early_ack_waiters() {
            self[slot].leader_state().early_acks.waiting.retain(|(_, request)| request.reply_to != to);
        }
    }

    /// Returns true if every entry being written here is already committed by other replicas. More writes may then be
    /// in flight.
    pub(crate) fn are_all_entries_committed(&self, config: &ShardConfig) -> bool {
        let is_committed = |group: &Group| {
            group.log.last().is_none_or(|(index, _)| index <= group.committed || group.log.is_durable(index))
        };
        config.membership.has_peers && self.active().all(is_committed)
    }
}
