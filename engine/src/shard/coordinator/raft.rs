//! Handles peer messages, ticks and role changes, and writes replicated entries as space in the log allows.

use bytes::Bytes;
use model::GroupId;
use model::planted_bugs::{Mutation, planted};
use replication::{Message, MessageKind, ReplicaId};

use crate::event::{Effect, Effects, Now, Op, PeerMessage, Request};
use crate::format::entry::HARD_STATE_BYTES;
use crate::shard::Shard;
use crate::shard::coordinator::commit::WokenStreams;
use crate::shard::coordinator::step::log_bytes_max;
use crate::shard::group_slot::GroupSlot;
use crate::shard::groups::client_locality::counts_as_load;
use crate::shard::groups::group::LeaderState;
use crate::shard::groups::group::not_leader_reply;
use crate::shard::log::stage::StagedOp;
use crate::shard::raft::replicate::{PersistRequest, finish_persist, split_received_entries, write_hard_state};

impl Shard {
    /// Serves the waiting requests whose entries are now applied.
    pub(super) fn serve_early_ack_waiters(&mut self, now: Now, effects: &mut Effects) {
        if self.cx.config.voters.is_single_node() {
            return;
        }
        for slot in self.groups.slots() {
            while let Some(request) = self.groups.pop_early_ack_waiter(slot) {
                // A read needs no space, and must not be deferred, because a cancellation would not find it there.
                let needed_bytes = log_bytes_max(&request.op);
                if needed_bytes > 0 && self.must_pause(&request.op) {
                    self.paused.push_back(request);
                } else if needed_bytes == 0 || self.ensure_extent_space(now, needed_bytes, effects) {
                    self.dispatch_request(now, request, effects);
                } else {
                    self.deferred.push_back(request);
                }
            }
        }
    }

    /// Handles a peer's message to a group. `frames` holds the frames of all entries in the message, in order.
    pub(super) fn on_peer_message(
        &mut self,
        now: Now,
        from: ReplicaId,
        group: GroupId,
        (message, frames): (PeerMessage, Bytes),
        effects: &mut Effects,
    ) {
        self.replicator.record_message(now, from);
        let message = match (message, self.groups.slot(group)) {
            (PeerMessage::Snapshot(snapshot_message), Some(slot)) if self.cx.config.voters.members.contains(&from) => {
                return self.on_snapshot_message(now, from, slot, (snapshot_message, &frames), effects);
            }
            (PeerMessage::Health(report), Some(slot)) if self.cx.config.voters.members.contains(&from) => {
                return self.replicator.record_health_report(
                    now.mono_us,
                    &self.cx.config.voters,
                    (slot, from),
                    &report,
                );
            }
            (PeerMessage::Snapshot(_) | PeerMessage::Health(_), _) => {
                self.cx.stats.invalid_peer_messages_total += 1;
                return;
            }
            // These messages extend a log that this replica does not have yet.
            (
                PeerMessage::Raft(Message { kind: MessageKind::AppendEntries | MessageKind::SnapshotNeeded, .. }),
                Some(slot),
            ) if self.replicator.is_awaiting_snapshot(&self.groups, slot) => {
                return;
            }
            (PeerMessage::Raft(Message { kind: MessageKind::TimeoutNow, .. }), _) if self.cx.is_draining => return,
            (PeerMessage::Raft(message), _) => message,
        };
        if let (MessageKind::TimeoutNow, Some(slot)) = (message.kind, self.groups.slot(group)) {
            self.replicator.note_transfer_request(now, slot, from, message.hint);
            if self.replicator.decline_transfer(
                &self.cx.config,
                &mut self.log,
                &mut self.groups,
                now,
                (slot, from, message.hint),
                effects,
            ) {
                return;
            }
        }
        let received = split_received_entries(group, &message, frames);
        let (Some(slot), Some(mut received)) = (self.groups.slot(group), received) else {
            self.cx.stats.invalid_peer_messages_total += 1;
            return;
        };
        if !self.replicator.step_replica(&mut self.cx, &self.log, &mut self.groups, now, (slot, from), message) {
            return;
        }
        self.on_role_change(now, slot, effects);
        self.replicator.handle_ready(&self.cx.config, &mut self.log, &mut self.groups, slot, &mut received, effects);
        self.apply_and_persist(now, [slot], effects);
        if self.cx.is_draining {
            // A follower may have just caught up, and can now take over.
            self.replicator.transfer_leadership(&self.cx.config, &mut self.log, &mut self.groups, slot, effects);
        }
    }

    /// Ticks the Raft replicas and polls replication timeouts, if due.
    pub(super) fn tick_replicas(&mut self, now: Now, effects: &mut Effects) {
        if self.cx.config.voters.is_single_node()
            || self.replicator.next_tick_us(&self.cx).is_some_and(|at_us| now.mono_us < at_us)
        {
            return;
        }
        self.replicator.tick(&self.cx.config, &mut self.groups, now);
        for slot in self.groups.slots() {
            self.on_role_change(now, slot, effects);
            self.replicator.handle_ready(
                &self.cx.config,
                &mut self.log,
                &mut self.groups,
                slot,
                &mut Vec::new(),
                effects,
            );
            self.groups[slot].time_out_awaited(now.mono_us, effects);
        }
        self.apply_and_persist(now, self.groups.slots(), effects);
        self.poll_snapshot_install(now, effects);
        self.poll_repair_fetches(now, effects);
        self.replicator.poll_forwarded_appends(&mut self.groups, now, effects);
        if self.cx.is_draining {
            self.replicator.transfer_all_leadership(&self.cx.config, &mut self.log, &mut self.groups, effects);
        }
    }

    fn apply_and_persist(&mut self, now: Now, slots: impl IntoIterator<Item = GroupSlot>, effects: &mut Effects) {
        let mut woken = WokenStreams::new();
        for slot in slots {
            self.apply_committed(now, slot, &mut woken, effects);
        }
        self.wake_all(now, woken, effects);
        self.write_persist_queue(now, effects);
    }

    /// Writes queued persist requests to the open extent, as far as space allows.
    pub(super) fn write_persist_queue(&mut self, now: Now, effects: &mut Effects) {
        while let Some(mut next) = self.replicator.pop_persist() {
            if !self.write_persist_request(now, &mut next, effects) {
                self.replicator.requeue_persist(next);
                return;
            }
        }
    }

    fn write_persist_request(&mut self, now: Now, next: &mut PersistRequest, effects: &mut Effects) -> bool {
        if self.replicator.needs_hard_state(&self.groups, next) {
            if !self.ensure_replicated_space(now, HARD_STATE_BYTES, effects) {
                return false;
            }
            write_hard_state(&mut self.log, &mut self.groups, next);
        }
        while let Some(bytes) = next.next_entry_bytes() {
            if !self.ensure_replicated_space(now, bytes, effects) {
                return false;
            }
            self.replicator.write_next_entry(&mut self.log, &mut self.groups, now, next);
        }
        finish_persist(&mut self.log, &mut self.groups, next);
        true
    }

    /// Handles a possible leader change.
    pub(super) fn on_role_change(&mut self, now: Now, slot: GroupSlot, effects: &mut Effects) {
        let was_leader = self.groups[slot].leader_state.is_some();
        let lost = self.groups[slot].sync_leader_state(now.mono_us);
        if !was_leader && self.groups[slot].leader_state.is_some() {
            // The previous leader may have left data to upload, and no further write may come to trigger that.
            self.tier.request_check();
            let deadline_ms = self.groups[slot].coordinator_deadline_ms();
            self.groups.row_schedule.tick_by(deadline_ms);
        }
        let group = &mut self.groups[slot];
        let (leader, term) = (group.replica.leader(), group.replica.term());
        let published = std::mem::replace(&mut group.published_leader, (leader, term));
        if published != (leader, term) {
            effects.push(Effect::PublishLeader { group: group.id, leader, term });
            self.cx.stats.leaders_changed_total += u64::from(published.0 != leader);
        }
        if let Some(leader_state) = lost {
            self.step_down(slot, leader_state, effects);
        }
    }

    /// Discards the pending state of a group that this node no longer leads, and redirects the waiting requests.
    pub(super) fn step_down(&mut self, slot: GroupSlot, leader_state: LeaderState, effects: &mut Effects) {
        for to in leader_state
            .held_replies
            .into_values()
            .flatten()
            .map(|(to, _)| to)
            .chain(leader_state.early_acks.into_waiters())
        {
            effects.reply(to, not_leader_reply());
        }
        leader_state.coordinators.into_failures().for_each(|(to, reply)| effects.reply(to, reply));
        self.replicator.abort_read_index(slot, effects);
        self.reader.redirect_readers(self.groups[slot].id);
        if !Mutation::SessionOutlivesLeader.is_on() {
            self.poisoned.extend(leader_state.sessions);
        }
        let staged = self.log.withdraw_ops(slot);
        staged.into_iter().filter_map(StagedOp::into_requester).for_each(|to| effects.reply(to, not_leader_reply()));
    }

    /// Redirects a request if this node does not lead its group, and otherwise registers it for ReadIndex. Returns true
    /// if the request was redirected, or was queued behind early acknowledgements.
    pub(crate) fn reject_if_not_leader(&mut self, request: &Request, effects: &mut Effects) -> bool {
        if self.cx.config.voters.is_single_node() {
            return false;
        }
        let Some(slot) = request.op.group().and_then(|group| self.groups.slot(group)) else { return false };
        let group = &mut self.groups[slot];
        let append = if let Op::Append(append) = &request.op { Some(append) } else { None };
        let (session, origin) =
            (append.and_then(|append| append.session), append.and_then(|append| append.origin.as_deref()));
        // The sender of an append addressed to another term treats it as failed, or soon will.
        let is_current_term = origin.is_none_or(|origin| origin.term == group.replica.term());
        if let Some(leader_state) =
            group.leader_state.as_mut().filter(|_| planted!(is_current_term, OtherTermAccepted => true))
        {
            leader_state.sessions.extend(session);
            if counts_as_load(&request.op) {
                leader_state
                    .client_locality
                    .record_request(request.forwarded_by.unwrap_or(self.cx.config.voters.local_id));
            }
            self.replicator.register_request(slot, request.reply_to);
            return leader_state.early_acks.defer_if_ahead(request, group.applied_index);
        }
        // Later appends of the session must fail too, even if this node is the leader again by then.
        self.poisoned.extend(session.filter(|_| !Mutation::SessionOutlivesLeader.is_on()));
        effects.reply(request.reply_to, not_leader_reply());
        true
    }
}
