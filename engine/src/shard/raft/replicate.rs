//! Log replication: connects the Raft replicas of a shard's groups to its log and to its peers.
//!
//! This module passes peer messages to the replicas, writes replicated entries and hard states to the log, sends
//! entries together with their frames, and discards a leader's pending state when it steps down. A node without peers
//! exchanges no messages.
//!
//! ```text
//! message -> replica -> persist   -> copied byte for byte into the open extent -> sealed with everything else
//!                       send      -> frames from the tail cache or the log
//!                       committed -> apply the entries that are also durable here
//! ```
//!
//! See ADR 0015.

use std::collections::VecDeque;
use std::ops::Range;

use bytes::Bytes;
use model::planted_bugs::{Mutation, planted};
use model::{GroupId, Unavailable};
use replication::{Descriptor, EntryHeader, HardState, Message, MessageKind, Output, Persist, ReplicaId};

use crate::event::{Effect, Effects, LogReadId, Now, Op, PeerMessage, Reply, ReplyTo, Request, SessionId};
use crate::format::entry::{ENTRY_BYTES, EntryPayload, HARD_STATE_BYTES, encode_hard_state};
use crate::format::extent::{VerifiedFrame, verify_frames_from};
use crate::format::frame::{FRAME_HEADER_BYTES, FrameHeader, FrameKind};
use crate::format::lsn::{LogEnd, round_up};
use crate::log::{BLOCK_BYTES, Lsn};
use crate::shard::Shard;
use crate::shard::raft::catch_up::CatchUp;
use crate::shard::raft::client_locality::counts_as_load;
use crate::shard::raft::disk_pressure::DiskPressureTracker;
use crate::shard::raft::forwarded_appends::ForwardedAppends;
use crate::shard::raft::health::Health;
use crate::shard::raft::leader_transfer::LeaderTransfer;
use crate::shard::raft::log_retention::LogRetention;
use crate::shard::raft::read_index::ReadIndexTracker;
use crate::shard::raft::read_repair::RepairFetches;
use crate::shard::raft::retained_entries::extract_entry_frames;
use crate::shard::raft::snapshot::Snapshots;
use crate::shard::raft::status::ReplicationLatencies;
use crate::shard::read::ReadConsumer;
use crate::shard::recovery::replay::decode_op;
use crate::shard::state::group::{Group, LogEntry, Spans, UNPLACED};
use crate::shard::timer::earliest;
use crate::shard::write::commit::WokenStreams;
use crate::shard::write::stage::StagedOp;

/// The replication state of a shard.
#[derive(Debug)]
pub(crate) struct ReplicationState {
    /// Persist requests from the replicas that are not yet in the open extent, in order.
    persist_queue: VecDeque<PersistRequest>,
    /// The total size of the frames in `persist_queue`.
    pub(crate) persist_queue_bytes: u64,
    /// Messages waiting to be sent to peers.
    outbox: VecDeque<(usize, ReplicaId, Message)>,
    /// The time at which the replicas next need a tick. `last_tick_us` is the time of the previous one.
    next_tick_us: Option<u64>,
    pub(crate) last_tick_us: u64,
    /// The time of the last step.
    pub(crate) step_us: u64,
    pub(crate) waits: ReplicationLatencies,
    /// The positions of the extents at which recovery may have to start, each as the log end left by its predecessor.
    pub(crate) extents: VecDeque<LogEnd>,
    /// The replay position at the previous checkpoint. The log after it is retained for lagging followers.
    retained_from: LogEnd,
    pub(crate) read_index: ReadIndexTracker,
    pub(crate) catch_up: CatchUp,
    pub(crate) repair_fetches: RepairFetches,
    pub(crate) snapshots: Snapshots,
    pub(crate) forwarded: ForwardedAppends,
    pub(crate) leader_transfer: LeaderTransfer,
    pub(crate) health: Health,
    pub(crate) retention: LogRetention,
    pub(crate) disk_pressure: DiskPressureTracker,
}

/// A persist request from a replica that does not originate from locally staged operations.
#[derive(Debug)]
struct PersistRequest {
    group: usize,
    /// The request's number, which is reported back to the replica once it is durable.
    number: u64,
    hard_state: HardState,
    entries: VecDeque<ReceivedEntry>,
}

/// A replicated entry with its verified frames.
#[derive(Debug)]
pub(crate) struct ReceivedEntry {
    head: EntryHeader,
    frames: Bytes,
    /// The decoded operations. Their offsets are relative to the first frame.
    ops: Vec<StagedOp>,
}

impl ReplicationState {
    pub(crate) fn new(extents: VecDeque<LogEnd>, retained_from: LogEnd) -> Self {
        let (persist_queue, outbox, read_index) = (VecDeque::new(), VecDeque::new(), ReadIndexTracker::default());
        Self {
            persist_queue,
            persist_queue_bytes: 0,
            outbox,
            next_tick_us: None,
            last_tick_us: 0,
            step_us: 0,
            waits: ReplicationLatencies::default(),
            extents,
            retained_from,
            read_index,
            catch_up: CatchUp::default(),
            repair_fetches: RepairFetches::default(),
            snapshots: Snapshots::default(),
            forwarded: ForwardedAppends::default(),
            leader_transfer: LeaderTransfer::default(),
            health: Health::default(),
            retention: LogRetention::default(),
            disk_pressure: DiskPressureTracker::default(),
        }
    }

    /// Returns true if a group has a persist request that has not been written yet.
    pub(crate) fn has_queued_persist(&self, group: usize) -> bool {
        self.persist_queue.iter().any(|persist| persist.group == group)
    }
}

impl Shard {
    /// Handles a peer's message to a group. `frames` holds the frames of all entries in the message, in order.
    pub(crate) fn on_peer_message(
        &mut self,
        now: Now,
        from: ReplicaId,
        group: GroupId,
        (message, frames): (PeerMessage, Bytes),
        effects: &mut Effects,
    ) {
        self.peers.health.links.record_message(now.mono_us, from);
        let mut message = match (message, self.state.group_index(group)) {
            (PeerMessage::Snapshot(snapshot_message), Some(at)) if self.config.voters.members.contains(&from) => {
                return self.on_snapshot_message(now, from, at, (snapshot_message, &frames), effects);
            }
            (PeerMessage::Health(report), Some(at)) if self.config.voters.members.contains(&from) => {
                return self.peers.health.record_report(now.mono_us, &self.config.voters, (at, from), &report);
            }
            (PeerMessage::Snapshot(_) | PeerMessage::Health(_), _) => {
                self.stats.invalid_peer_messages_total += 1;
                return;
            }
            // These messages extend a log that this replica does not have yet.
            (
                PeerMessage::Raft(Message { kind: MessageKind::AppendEntries | MessageKind::SnapshotNeeded, .. }),
                Some(at),
            ) if self.is_awaiting_snapshot(at) => {
                return;
            }
            (PeerMessage::Raft(Message { kind: MessageKind::TimeoutNow, .. }), _) if self.is_draining => return,
            (PeerMessage::Raft(message), _) => message,
        };
        if let (MessageKind::TimeoutNow, Some(at)) = (message.kind, self.state.group_index(group)) {
            self.note_transfer_request(now, at, from, message.hint);
            if self.decline_transfer(now, at, from, message.hint, effects) {
                return;
            }
        }
        let received = split_received_entries(group, &message, frames);
        let (Some(at), Some(mut received)) = (self.state.group_index(group), received) else {
            self.stats.invalid_peer_messages_total += 1;
            return;
        };
        self.truncate_to_free_space(&mut message);
        self.record_peer_pressure(now, at, from, &message);
        self.peers.catch_up.on_response(from, at, &message);
        let replica = &mut self.state.groups[at].replica;
        if replica.step(now.mono_us, from, message).is_err() {
            self.stats.invalid_peer_messages_total += 1;
            return;
        }
        // If this replica just became the leader, its next heartbeat is due earlier.
        self.peers.next_tick_us = earliest(&[self.peers.next_tick_us, replica.next_deadline_us()]);
        self.on_role_change(now, at, effects);
        self.handle_ready(at, &mut received, effects);
        self.apply_and_persist(now, [at], effects);
        if self.is_draining {
            // A follower may have just caught up, and can now take over.
            self.transfer_leadership(at, effects);
        }
    }

    /// Returns true if a group is installing a snapshot, or is incomplete and waiting to install one.
    fn is_awaiting_snapshot(&self, at: usize) -> bool {
        self.peers.snapshots.is_installing_group(at) || self.state.groups[at].is_partial
    }

    /// Ticks the Raft replicas and polls replication timeouts, if due.
    pub(crate) fn tick_replicas(&mut self, now: Now, effects: &mut Effects) {
        if self.config.voters.is_single_node() || self.next_tick_us().is_some_and(|at_us| now.mono_us < at_us) {
            return;
        }
        self.peers.last_tick_us = now.mono_us;
        let groups = 0..self.state.groups.len();
        self.peers.next_tick_us = groups.clone().filter_map(|at| self.state.groups[at].replica.tick(now.mono_us)).min();
        self.poll_disk_pressure(now);
        for at in groups.clone() {
            self.on_role_change(now, at, effects);
            self.handle_ready(at, &mut Vec::new(), effects);
            self.state.groups[at].time_out_awaited(now.mono_us, effects);
        }
        self.apply_and_persist(now, groups, effects);
        self.poll_snapshot_install(now, effects);
        self.poll_repair_fetches(now, effects);
        self.poll_forwarded_appends(now, effects);
        if self.is_draining {
            self.transfer_all_leadership(effects);
        }
    }

    /// Returns when [`Shard::tick_replicas`] is next due. Ticks are more frequent while a request to a peer may need a
    /// retry.
    pub(crate) fn next_tick_us(&self) -> Option<u64> {
        let ReplicationState { snapshots, leader_transfer, repair_fetches, forwarded, .. } = &self.peers;
        let is_waiting = !repair_fetches.is_empty() || forwarded.has_waiters();
        let has_outstanding_requests =
            self.is_draining || snapshots.is_installing() || leader_transfer.is_in_progress() || is_waiting;
        let retry_at_us = has_outstanding_requests.then_some(self.peers.last_tick_us + RETRY_TICK_US);
        earliest(&[self.peers.next_tick_us, retry_at_us]).filter(|_| !self.config.voters.is_single_node())
    }

    fn apply_and_persist(&mut self, now: Now, groups: impl IntoIterator<Item = usize>, effects: &mut Effects) {
        let mut woken = WokenStreams::new();
        for at in groups {
            self.apply_committed(now, at, &mut woken, effects);
        }
        self.wake_all(now, woken, effects);
        self.write_persist_queue(now, effects);
    }

    /// Handles all pending outputs of a group's replica. `received` holds the entries of the message just delivered,
    /// which include any entries to persist.
    pub(crate) fn handle_ready(&mut self, at: usize, received: &mut Vec<ReceivedEntry>, effects: &mut Effects) {
        while let Some(output) = self.state.groups[at].replica.poll() {
            match output {
                Output::Persist(Persist { number, entries, hard_state }) => {
                    let take = |head: EntryHeader| {
                        let found = received
                            .iter()
                            .position(|received| received.head == head)
                            .map(|at| received.swap_remove(at));
                        assert!(found.is_some() || head.descriptor.is_none(), "an entry must arrive with its frames");
                        found.unwrap_or_else(|| ReceivedEntry { head, frames: Bytes::new(), ops: Vec::new() })
                    };
                    let entries: VecDeque<ReceivedEntry> = entries.into_iter().map(take).collect();
                    if let Some(first) = entries.front() {
                        self.truncate_group_log(at, first.head.index);
                    }
                    self.peers.persist_queue_bytes +=
                        entries.iter().map(|received| received.frames.len() as u64).sum::<u64>();
                    self.peers.persist_queue.push_back(PersistRequest {
                        group: at,
                        number,
                        hard_state: hard_state,
                        entries,
                    });
                }
                Output::Send(to, message) => self.peers.outbox.push_back((at, to, message)),
                Output::Committed(index) => self.on_committed(at, index),
                Output::LeadershipConfirmed(round) => self.on_leadership_confirmed(at, round, effects),
                Output::SnapshotNeeded(leader) => self.start_snapshot_install(at, leader),
            }
        }
    }

    /// Truncates a group's log at `index` because a new leader's entry conflicts with it.
    ///
    /// This must happen immediately, since the new entry may be committed before it is written here. Requests that wait
    /// for a truncated entry get their reply once its outcome is certain.
    pub(crate) fn truncate_group_log(&mut self, at: usize, index: u64) {
        for waiting in self.peers.persist_queue.iter_mut().filter(|waiting| waiting.group == at) {
            let kept_count = waiting.entries.partition_point(|received| received.head.index < index);
            self.peers.persist_queue_bytes -=
                waiting.entries.drain(kept_count..).map(|received| received.frames.len() as u64).sum::<u64>();
        }
        if index <= self.state.groups[at].last().0 {
            let overwritten = self.state.groups[at].overwrite(index, UNPLACED);
            self.stage.orphaned_groups.insert(at);
            self.peers.forwarded.record_overwritten(at, overwritten);
        }
    }

    /// Writes queued persist requests to the open extent, as far as space allows.
    pub(crate) fn write_persist_queue(&mut self, now: Now, effects: &mut Effects) {
        while let Some(mut next) = self.peers.persist_queue.pop_front() {
            if !self.write_persist_request(now, &mut next, effects) {
                self.peers.persist_queue.push_front(next);
                return;
            }
        }
    }

    fn write_persist_request(&mut self, now: Now, next: &mut PersistRequest, effects: &mut Effects) -> bool {
        let at = next.group;
        if self.is_awaiting_snapshot(at) {
            // Do not advance the commit index: the entries meant to replace overwritten ones may have been discarded
            // unwritten.
            next.hard_state.commit = self.state.groups[at].written_hard_state.commit;
        }
        if planted!(self.state.groups[at].must_write(next.hard_state), VoteNotPersisted => false) {
            if !self.ensure_replicated_space(now, HARD_STATE_BYTES, effects) {
                return false;
            }
            let payload = encode_hard_state(next.hard_state);
            let header = FrameHeader::new(FrameKind::HardState, self.state.groups[at].id);
            self.writer.open().put_bytes(header, &payload);
            self.state.groups[at].written_hard_state = next.hard_state;
        }
        while let Some(received) = next.entries.front() {
            // Any extent fits the frames that a group can have in another node's extent, plus the entry.
            if !self.ensure_replicated_space(
                now,
                received.frames.len().saturating_sub(FRAME_HEADER_BYTES).max(ENTRY_BYTES),
                effects,
            ) {
                return false;
            }
            let received = next.entries.pop_front().expect("the queue has a first entry");
            self.peers.persist_queue_bytes -= received.frames.len() as u64;
            self.write_replicated_entry(now, at, received);
        }
        if Mutation::FollowerAcksEarly.is_on() {
            self.state.groups[at].replica.on_persisted(next.number);
        }
        self.stage.replicated_persists.push((at, next.number));
        self.stage.must_seal = true;
        true
    }

    /// Copies a replicated entry's frames into the open extent byte for byte, followed by the entry itself.
    fn write_replicated_entry(&mut self, now: Now, at: usize, received: ReceivedEntry) {
        let ReceivedEntry { head: EntryHeader { term, index, descriptor }, frames, mut ops } = received;
        let mut spans = Spans::default();
        if !frames.is_empty() {
            let offset = self.writer.open().put_frames(&frames);
            spans.add(offset, u32::try_from(frames.len()).expect("an extent is at most a few MiB"));
            for op in &mut ops {
                if let StagedOp::Batch(op, ..) = op {
                    op.offset += offset;
                }
            }
        }
        let payload = EntryPayload { term, index, descriptor }.encode();
        self.writer.open().put_bytes(FrameHeader::new(FrameKind::Entry, self.state.groups[at].id), &payload);
        self.stage.ops_count += ops.len();
        let (lsn, is_durable, submitted_us) = (UNPLACED, false, now.mono_us);
        let entry = LogEntry { index, term, descriptor, lsn, spans, is_durable, submitted_us, ops };
        self.state.groups[at].log.push(entry);
        self.stage.must_seal = true;
    }

    /// Handles a possible leader change. If this node has stepped down, discards its pending state and redirects the
    /// waiting requests.
    pub(crate) fn on_role_change(&mut self, now: Now, at: usize, effects: &mut Effects) {
        let was_leader = self.state.groups[at].leader_state.is_some();
        let lost = self.state.groups[at].sync_leader_state(now.mono_us);
        if !was_leader && self.state.groups[at].leader_state.is_some() {
            // The previous leader may have left data to upload, and no further write may come to trigger that.
            self.tier.request_check();
        }
        let group = &mut self.state.groups[at];
        let (leader, term) = (group.replica.leader(), group.replica.term());
        let published = std::mem::replace(&mut group.published_leader, (leader, term));
        if published != (leader, term) {
            effects.push(Effect::PublishLeader { group: group.id, leader, term });
            self.stats.leaders_changed_total += u64::from(published.0 != leader);
        }
        let Some(lead) = lost else { return };
        for to in lead.held_replies.into_values().flatten().map(|(to, _)| to).chain(lead.early_acks.into_waiters()) {
            effects.reply(to, not_leader_reply());
        }
        self.abort_read_index(at, effects);
        self.redirect_readers(self.state.groups[at].id);
        if !Mutation::SessionOutlivesLeader.is_on() {
            self.poisoned.extend(lead.sessions);
        }
        let staged = self.stage.withdraw(at);
        staged.into_iter().filter_map(StagedOp::into_requester).for_each(|to| effects.reply(to, not_leader_reply()));
    }

    /// Redirects a request if this node does not lead its group, and otherwise registers it for ReadIndex. Returns true
    /// if the request was redirected, or was queued behind early acknowledgements.
    pub(crate) fn reject_if_not_leader(&mut self, request: &Request, effects: &mut Effects) -> bool {
        if self.config.voters.is_single_node() {
            return false;
        }
        let Some(at) = request.op.group().and_then(|group| self.state.group_index(group)) else { return false };
        let group = &mut self.state.groups[at];
        let append = if let Op::Append(append) = &request.op { Some(append) } else { None };
        let (session, origin) =
            (append.and_then(|append| append.session), append.and_then(|append| append.origin.as_deref()));
        // The sender of an append addressed to another term treats it as failed, or soon will.
        let is_current_term = origin.is_none_or(|origin| origin.term == group.replica.term());
        if let Some(lead) = group.leader_state.as_mut().filter(|_| planted!(is_current_term, OtherTermAccepted => true))
        {
            lead.sessions.extend(session);
            if counts_as_load(&request.op) {
                lead.client_locality.record_request(request.forwarded_by.unwrap_or(self.config.voters.local_id));
            }
            self.peers.read_index.register_request(at, request.reply_to);
            return lead.early_acks.defer_if_ahead(request, group.applied_index);
        }
        // Later appends of the session must fail too, even if this node is the leader again by then.
        self.poisoned.extend(session.filter(|_| !Mutation::SessionOutlivesLeader.is_on()));
        effects.reply(request.reply_to, not_leader_reply());
        true
    }

    /// Replies with a group's local applied index.
    pub(crate) fn reply_applied_index(&self, to: ReplyTo, group: GroupId, effects: &mut Effects) {
        let at = self.state.group_index(group);
        effects.reply(to, at.map_or_else(not_leader_reply, |at| Reply::Applied(self.state.groups[at].applied_index)));
    }

    /// Replies once the given entry is applied locally.
    pub(crate) fn await_applied(
        &mut self,
        now: Now,
        to: ReplyTo,
        (group, index): (GroupId, u64),
        effects: &mut Effects,
    ) {
        match self.state.group_index(group).map(|at| &mut self.state.groups[at]) {
            Some(group) if group.applied_index < index => {
                group.awaited.entry(index).or_default().push((to, now.mono_us + AWAIT_APPLIED_TIMEOUT_US));
            }
            Some(_) => effects.reply(to, Reply::Done),
            None => effects.reply(to, not_leader_reply()),
        }
    }

    /// Forgets a session that has ended.
    pub(crate) fn forget_session(&mut self, session: SessionId) {
        if !self.config.voters.is_single_node() {
            self.state.groups.iter_mut().flat_map(|group| &mut group.leader_state).for_each(|lead| {
                lead.sessions.remove(&session);
            });
        }
    }

    /// Sends the queued peer messages with their frames.
    pub(crate) fn flush_peer_messages(&mut self, now: Now, effects: &mut Effects) {
        if self.peers.outbox.is_empty() && self.peers.catch_up.is_empty() {
            return;
        }
        while let Some((group, to, message)) = self.peers.outbox.pop_front() {
            let Some(message) = self.adjust_for_disk_pressure(now, group, to, message) else { continue };
            let committed = self.state.groups[group].committed;
            if let Some(message) = self.peers.catch_up.hold(to, group, message, committed) {
                self.send_raft_message(to, group, message, effects);
            }
        }
        loop {
            let groups = &self.state.groups;
            let locate = |group: usize, next: &Message| Some(groups[group].log.locate(next.entries.first()?)?.0);
            let Some((to, group, message)) = self.peers.catch_up.next(now, self.applied_end, locate) else { return };
            if groups[group].replica.term() != message.term {
                continue;
            }
            let Some(message) = self.adjust_for_disk_pressure(now, group, to, message) else { continue };
            if let Some(last) = self.send_raft_message(to, group, message, effects) {
                self.peers.catch_up.record_sent(now, to, group, last);
            }
        }
    }

    /// Sends a message with as many entries as are available. Returns the index of the last entry covered, or `None` if
    /// nothing can be sent now.
    fn send_raft_message(
        &mut self,
        to: ReplicaId,
        group: usize,
        mut message: Message,
        effects: &mut Effects,
    ) -> Option<u64> {
        let (frames, count, stopped) = self.collect_entry_frames(to, group, &message.entries);
        let rest = message.entries.split_off(count);
        let last = message.entries.last().map_or((message.index, message.index_term), |last| (last.index, last.term));
        if let Some(first) = rest.first().map(|first| first.index) {
            if let StopReason::Unavailable = stopped {
                if count == 0 {
                    self.state.groups[group].replica.on_entry_unavailable(first, to);
                    return None;
                }
            } else {
                let rest = Message { index: last.0, index_term: last.1, entries: rest, ..message };
                self.peers.catch_up.requeue(to, group, rest);
                if let StopReason::NeedsRead(from, end) = stopped {
                    self.fetch_frames(to, from, end, effects);
                }
                if count == 0 {
                    return None;
                }
            }
        }
        let (group, message) = (self.state.groups[group].id, PeerMessage::Raft(message));
        effects.push(Effect::SendPeer { to, group, message, frames });
        Some(last.0)
    }

    /// Collects the frames of a prefix of `entries`. Also returns the length of the prefix and the reason why it ended.
    fn collect_entry_frames(
        &self,
        to: ReplicaId,
        group: usize,
        entries: &[EntryHeader],
    ) -> (Vec<Bytes>, usize, StopReason) {
        let (mut frames, mut bytes_left) = (Vec::new(), MESSAGE_BYTES_MAX);
        for (count, head) in entries.iter().enumerate() {
            let Some(descriptor) = head.descriptor else { continue };
            bytes_left = match bytes_left.checked_sub(descriptor.frames_bytes) {
                Some(left) => left,
                None if count == 0 => 0,
                None => return (frames, count, StopReason::Full),
            };
            match self.frames_of_entry(to, group, head, descriptor) {
                Ok(own_frames) => frames.extend(own_frames),
                Err(stopped) => return (frames, count, stopped),
            }
        }
        (frames, entries.len(), StopReason::Full)
    }

    /// Returns an entry's frames from the tail cache, or from the log ranges read for this follower.
    fn frames_of_entry(
        &self,
        to: ReplicaId,
        group: usize,
        head: &EntryHeader,
        descriptor: Descriptor,
    ) -> Result<Vec<Bytes>, StopReason> {
        let group = &self.state.groups[group];
        let (lsn, spans) = group.log.locate(head).ok_or(StopReason::Unavailable)?;
        let own_frames = |pieces| extract_entry_frames(pieces, group.id, descriptor).ok_or(StopReason::Unavailable);
        if let Some(found) = self.cache.at(lsn, 0) {
            return own_frames(spans.iter().map(|span| found.extent.slice(span)).collect());
        }
        let locate = |span: Range<usize>| (lsn.plus(span.start as u64), lsn.plus(span.end as u64));
        let mut pieces = Vec::new();
        if !spans.iter().all(|span| self.peers.catch_up.collect_frames(to, locate(span), &mut pieces)) {
            let end = lsn.plus(spans.iter().last().map_or(0, |span| round_up(span.end) as u64));
            let is_available = self.space.contains(self.geometry.segment(lsn)) && end <= self.applied_end;
            return Err(if is_available { StopReason::NeedsRead(lsn, end) } else { StopReason::Unavailable });
        }
        let frames = own_frames(pieces)?;
        // The follower would reject corrupt frames forever, so it needs a snapshot instead.
        let is_intact = match &frames[..] {
            [one] => verify_frames_from(one, 0).is_ok(),
            // A frame may span two ranges.
            several => verify_frames_from(&several.concat(), 0).is_ok(),
        };
        if is_intact { Ok(frames) } else { Err(StopReason::Unavailable) }
    }

    /// Starts reading this part of the log for a lagging follower.
    fn fetch_frames(&mut self, to: ReplicaId, from: Lsn, end: Lsn, effects: &mut Effects) {
        // Read only the applied log. Bytes beyond it may change while the read is in flight.
        let written = self.applied_end;
        let range_end = |at: Lsn| {
            let left = self.geometry.segment_bytes - self.geometry.offset(at);
            let is_available = self.space.contains(self.geometry.segment(at));
            // End the range with a large entry. Otherwise every large entry would span two ranges and need copying for
            // verification.
            let needed = end.0.saturating_sub(at.0);
            let bytes = if needed > CATCH_UP_READ_BYTES / 2 { needed } else { CATCH_UP_READ_BYTES };
            if is_available { at.plus(left.min(bytes)).min(written) } else { at }
        };
        for (base, end) in self.peers.catch_up.plan_reads(to, from, end, range_end) {
            self.last_read_id += 1;
            let id = LogReadId(self.last_read_id);
            let (segment, offset) = (self.geometry.segment(base), self.geometry.offset(base));
            let len = u32::try_from(end.0 - base.0).expect("a range fits in u32");
            self.reads.insert(id, ReadConsumer::Peer(to, base));
            effects.push(Effect::ReadLog { id, segment, offset, len });
        }
    }

    /// Returns the LSN before which every entry is applied or never will be.
    pub(crate) fn applied_to(&self) -> Lsn {
        if planted!(self.config.voters.is_single_node(), TableBeforeApplied => true) {
            return self.applied_end;
        }
        let waiting = self.state.groups.iter().filter_map(Group::settled_to);
        waiting.min().map_or(self.applied_end, |lsn| lsn.min(self.applied_end))
    }

    /// Returns the replay start for a new checkpoint. Replay covers all unapplied entries, and some more for lagging
    /// followers.
    pub(crate) fn choose_replay_start(&mut self) -> LogEnd {
        let now = self.writer.replay_from();
        if self.config.voters.is_single_node() {
            return now;
        }
        let from = self.oldest_needed_lsn();
        self.peers.retained_from = now;
        for group in &mut self.state.groups {
            group.overwritten_range = group.overwritten_range.filter(|(_, last)| from <= *last);
        }
        while self.peers.extents.front().is_some_and(|extent| extent.end < from) {
            self.peers.extents.pop_front();
        }
        // All extents in flight come after the durable ones.
        self.peers.extents.front().copied().unwrap_or(now)
    }

    /// Returns true if a new checkpoint would start replay in a later segment, even if nothing was written since the
    /// last one.
    pub(crate) fn can_replay_less(&self) -> bool {
        let from =
            if self.config.voters.is_single_node() { self.writer.replay_from().end } else { self.oldest_needed_lsn() };
        self.geometry.segment(from) > self.geometry.segment(self.checkpoint.active_replay_start())
    }

    /// Returns the oldest LSN that unapplied entries or lagging followers need.
    fn oldest_needed_lsn(&self) -> Lsn {
        let oldest = self.state.groups.iter().filter_map(|group| group.log.first_lsn()).min().unwrap_or(UNPLACED);
        let mut from = oldest.min(self.peers.retained_from.end);
        let overwritten = || self.state.groups.iter().filter_map(|group| group.overwritten_range);
        while let Some((first, _)) = overwritten().find(|(first, last)| *first < from && from <= *last) {
            from = first;
        }
        from
    }
}

/// The reason why no more entries are added to a message.
enum StopReason {
    /// The message is full or has all its entries.
    Full,
    /// This part of the log must be read first.
    NeedsRead(Lsn, Lsn),
    /// The entry's frames are unavailable, because its location is no longer or not yet known. Raft requests it again.
    Unavailable,
}

/// Splits a message into its entries with their frames. Returns `None` if the frames do not match the entries.
fn split_received_entries(group: GroupId, message: &Message, mut frames: Bytes) -> Option<Vec<ReceivedEntry>> {
    let mut received = Vec::with_capacity(message.entries.len());
    for head in &message.entries {
        let bytes = head.descriptor.map_or(0, |descriptor| descriptor.frames_bytes as usize);
        if frames.len() < bytes {
            return None;
        }
        let frames = frames.split_to(bytes);
        let ops = head.descriptor.map_or(Some(Vec::new()), |descriptor| verify_frames(group, descriptor, &frames))?;
        received.push(ReceivedEntry { head: *head, frames, ops });
    }
    frames.is_empty().then_some(received)
}

/// Decodes frames into operations. Returns `None` unless the frames match the descriptor exactly.
fn verify_frames(group: GroupId, descriptor: Descriptor, frames: &[u8]) -> Option<Vec<StagedOp>> {
    let (frames, crc) = verify_frames_from(frames, 0).ok()?;
    let is_covered = frames.len() == descriptor.frames_count as usize && crc == descriptor.frames_crc;
    let op = |(frame, payload, at): &VerifiedFrame<'_>| decode_op(frame, payload, *at).filter(|_| frame.group == group);
    frames.iter().map(op).collect::<Option<_>>().filter(|_| is_covered)
}

/// Returns the reply for a request that did not take effect and can be retried at another replica.
pub(crate) fn not_leader_reply() -> Reply {
    Reply::Failed(Unavailable::NotLeader.into())
}

/// The maximum time that a request waits for an entry to be applied locally.
const AWAIT_APPLIED_TIMEOUT_US: u64 = 3_000_000;
/// The tick interval while requests to peers are outstanding.
const RETRY_TICK_US: u64 = 25_000;
/// The maximum frame bytes in a message. A single entry may exceed this.
const MESSAGE_BYTES_MAX: u32 = 4 << 20;
/// The size of a log read for a lagging follower, except for large entries.
const CATCH_UP_READ_BYTES: u64 = 1 << 20;
const _: () = assert!(CATCH_UP_READ_BYTES.is_multiple_of(BLOCK_BYTES as u64));
