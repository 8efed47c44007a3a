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
use model::mutation::{Mutation, planted};
use model::{GroupId, Unavailable};
use replication::{Descriptor, EntryHead, HardState, Message, MessageKind, Output, Persist, ReplicaId};

use crate::event::{Effect, Effects, LogReadId, Now, Op, PeerMessage, Reply, ReplyTo, Request, SessionId};
use crate::format::entry::{ENTRY_BYTES, EntryPayload, HARD_STATE_BYTES, encode_hard_state};
use crate::format::extent::{ProvedFrame, prove_from};
use crate::format::frame::{FRAME_HEADER_BYTES, FrameHeader, FrameKind};
use crate::format::place::{LogEnd, round_up};
use crate::log::{BLOCK_BYTES, Lsn};
use crate::shard::Shard;
use crate::shard::askers::counts_as_load;
use crate::shard::barrier::Barrier;
use crate::shard::behind::Behind;
use crate::shard::borrow::Borrows;
use crate::shard::copy::Copies;
use crate::shard::durable::Woken;
use crate::shard::fate::Fates;
use crate::shard::group::{Group, LogEntry, Spans, UNPLACED};
use crate::shard::handover::Handover;
use crate::shard::health::Health;
use crate::shard::kept::sift;
use crate::shard::log_retention::LogRetention;
use crate::shard::read::Waiting;
use crate::shard::replay::op_of;
use crate::shard::shortage::Shortages;
use crate::shard::shown::Waits;
use crate::shard::stage::Staged;
use crate::shard::timer::earliest;

/// The replication state of a shard.
#[derive(Debug)]
pub(crate) struct Peers {
    /// Persist requests from the replicas that are not yet in the open extent, in order.
    followed: VecDeque<Followed>,
    /// The total size of the frames in `persist_queue`.
    pub(crate) followed_bytes: u64,
    /// Messages waiting to be sent to peers.
    outbox: VecDeque<(usize, ReplicaId, Message)>,
    /// The time at which the replicas next need a tick. `last_tick_us` is the time of the previous one.
    next_wake_us: Option<u64>,
    pub(crate) woken_us: u64,
    /// The time of the last step.
    pub(crate) step_us: u64,
    pub(crate) waits: Waits,
    /// The positions of the extents at which recovery may have to start, each as the log end left by its predecessor.
    pub(crate) extents: VecDeque<LogEnd>,
    /// The replay position at the previous checkpoint. The log after it is retained for lagging followers.
    kept_from: LogEnd,
    pub(crate) barrier: Barrier,
    pub(crate) behind: Behind,
    pub(crate) borrows: Borrows,
    pub(crate) copies: Copies,
    pub(crate) fates: Fates,
    pub(crate) handover: Handover,
    pub(crate) health: Health,
    pub(crate) retention: LogRetention,
    pub(crate) shortages: Shortages,
}

/// A persist request from a replica that does not originate from locally staged operations.
#[derive(Debug)]
struct Followed {
    group: usize,
    /// The request's number, which is reported back to the replica once it is durable.
    number: u64,
    promises: HardState,
    entries: VecDeque<Sent>,
}

/// A replicated entry with its verified frames.
#[derive(Debug)]
pub(crate) struct Sent {
    head: EntryHead,
    frames: Bytes,
    /// The decoded operations. Their offsets are relative to the first frame.
    ops: Vec<Staged>,
}

impl Peers {
    pub(crate) fn new(extents: VecDeque<LogEnd>, kept_from: LogEnd) -> Self {
        let (followed, outbox, barrier) = (VecDeque::new(), VecDeque::new(), Barrier::default());
        Self {
            followed,
            followed_bytes: 0,
            outbox,
            next_wake_us: None,
            woken_us: 0,
            step_us: 0,
            waits: Waits::default(),
            extents,
            kept_from,
            barrier,
            behind: Behind::default(),
            borrows: Borrows::default(),
            copies: Copies::default(),
            fates: Fates::default(),
            handover: Handover::default(),
            health: Health::default(),
            retention: LogRetention::default(),
            shortages: Shortages::default(),
        }
    }

    /// Returns true if a group has a persist request that has not been written yet.
    pub(crate) fn promises(&self, group: usize) -> bool {
        self.followed.iter().any(|followed| followed.group == group)
    }
}

impl Shard {
    /// Handles a peer's message to a group. `frames` holds the frames of all entries in the message, in order.
    pub(crate) fn peer_said(
        &mut self,
        now: Now,
        from: ReplicaId,
        group: GroupId,
        (message, frames): (PeerMessage, Bytes),
        effects: &mut Effects,
    ) {
        self.peers.health.links.record_message(now.mono_us, from);
        let mut message = match (message, self.state.group(group)) {
            (PeerMessage::Copy(copy), Some(at)) if self.config.voters.all.contains(&from) => {
                return self.copy_said(now, from, at, (copy, &frames), effects);
            }
            (PeerMessage::Health(report), Some(at)) if self.config.voters.all.contains(&from) => {
                return self.peers.health.record_report(now.mono_us, &self.config.voters, (at, from), &report);
            }
            (PeerMessage::Copy(_) | PeerMessage::Health(_), _) => {
                self.stats.peers_refused_total += 1;
                return;
            }
            // These messages extend a log that this replica does not have yet.
            (PeerMessage::Consensus(Message { kind: MessageKind::Append | MessageKind::Behind, .. }), Some(at))
                if self.waits_for_copy(at) =>
            {
                return;
            }
            (PeerMessage::Consensus(Message { kind: MessageKind::Stand, .. }), _) if self.is_draining => return,
            (PeerMessage::Consensus(message), _) => message,
        };
        if let (MessageKind::Stand, Some(at)) = (message.kind, self.state.group(group)) {
            self.note_transfer_request(now, at, from, message.hint);
            if self.declines(now, at, from, message.hint, effects) {
                return;
            }
        }
        let sent = sent_entries(group, &message, frames);
        let (Some(at), Some(mut sent)) = (self.state.group(group), sent) else {
            self.stats.peers_refused_total += 1;
            return;
        };
        self.cut_to_room(&mut message);
        self.hear_shortage(now, at, from, &message);
        self.peers.behind.answered(from, at, &message);
        let replica = &mut self.state.groups[at].replica;
        if replica.receive(now.mono_us, from, message).is_err() {
            self.stats.peers_refused_total += 1;
            return;
        }
        // If this replica just became the leader, its next heartbeat is due earlier.
        self.peers.next_wake_us = earliest(&[self.peers.next_wake_us, replica.next_wake_us()]);
        self.settle_role(now, at, effects);
        self.hear(at, &mut sent, effects);
        self.follow_up(now, [at], effects);
        if self.is_draining {
            // A follower may have just caught up, and can now take over.
            self.hand_over(at, effects);
        }
    }

    /// Returns true if a group is installing a snapshot, or is incomplete and waiting to install one.
    fn waits_for_copy(&self, at: usize) -> bool {
        self.peers.copies.is_of(at) || self.state.groups[at].is_partial
    }

    /// Ticks the Raft replicas and polls replication timeouts, if due.
    pub(crate) fn wake_replicas(&mut self, now: Now, effects: &mut Effects) {
        if self.config.voters.is_sole() || self.next_wake_us().is_some_and(|at_us| now.mono_us < at_us) {
            return;
        }
        self.peers.woken_us = now.mono_us;
        let groups = 0..self.state.groups.len();
        self.peers.next_wake_us = groups.clone().filter_map(|at| self.state.groups[at].replica.wake(now.mono_us)).min();
        self.mind_shortages(now);
        for at in groups.clone() {
            self.settle_role(now, at, effects);
            self.hear(at, &mut Vec::new(), effects);
            self.state.groups[at].give_up_awaited(now.mono_us, effects);
        }
        self.follow_up(now, groups, effects);
        self.mind_copies(now, effects);
        self.mind_borrows(now, effects);
        self.mind_fates(now, effects);
        if self.is_draining {
            self.hand_over_all(effects);
        }
    }

    /// Returns when [`Shard::tick_replicas`] is next due. Ticks are more frequent while a request to a peer may need a
    /// retry.
    pub(crate) fn next_wake_us(&self) -> Option<u64> {
        let Peers { copies, handover, borrows, fates, .. } = &self.peers;
        let is_waiting = !borrows.is_empty() || fates.are_open();
        let is_asking = self.is_draining || copies.is_under_way() || handover.is_under_way() || is_waiting;
        let again_us = is_asking.then_some(self.peers.woken_us + ASK_AGAIN_US);
        earliest(&[self.peers.next_wake_us, again_us]).filter(|_| !self.config.voters.is_sole())
    }

    fn follow_up(&mut self, now: Now, groups: impl IntoIterator<Item = usize>, effects: &mut Effects) {
        let mut woken = Woken::new();
        for at in groups {
            self.apply_committed(now, at, &mut woken, effects);
        }
        self.wake_all(now, woken, effects);
        self.write_followed(now, effects);
    }

    /// Handles all pending outputs of a group's replica. `received` holds the entries of the message just delivered,
    /// which include any entries to persist.
    pub(crate) fn hear(&mut self, at: usize, sent: &mut Vec<Sent>, effects: &mut Effects) {
        while let Some(output) = self.state.groups[at].replica.poll() {
            match output {
                Output::Persist(Persist { number, entries, hard_state }) => {
                    let take = |head: EntryHead| {
                        let found = sent.iter().position(|sent| sent.head == head).map(|at| sent.swap_remove(at));
                        assert!(found.is_some() || head.descriptor.is_none(), "an entry must arrive with its frames");
                        found.unwrap_or_else(|| Sent { head, frames: Bytes::new(), ops: Vec::new() })
                    };
                    let entries: VecDeque<Sent> = entries.into_iter().map(take).collect();
                    if let Some(first) = entries.front() {
                        self.forget_from(at, first.head.index);
                    }
                    self.peers.followed_bytes += entries.iter().map(|sent| sent.frames.len() as u64).sum::<u64>();
                    self.peers.followed.push_back(Followed { group: at, number, promises: hard_state, entries });
                }
                Output::Send(to, message) => self.peers.outbox.push_back((at, to, message)),
                Output::Committed(index) => self.note_committed(at, index),
                Output::Confirmed(round) => self.still_leads(at, round, effects),
                Output::Lacks(leader) => self.lacks(at, leader),
            }
        }
    }

    /// Truncates a group's log at `index` because a new leader's entry conflicts with it.
    ///
    /// This must happen immediately, since the new entry may be committed before it is written here. Requests that wait
    /// for a truncated entry get their reply once its outcome is certain.
    pub(crate) fn forget_from(&mut self, at: usize, index: u64) {
        for waiting in self.peers.followed.iter_mut().filter(|waiting| waiting.group == at) {
            let stays = waiting.entries.partition_point(|sent| sent.head.index < index);
            self.peers.followed_bytes -=
                waiting.entries.drain(stays..).map(|sent| sent.frames.len() as u64).sum::<u64>();
        }
        if index <= self.state.groups[at].last().0 {
            let dead = self.state.groups[at].overwrite(index, UNPLACED);
            self.stage.dead.insert(at);
            self.peers.fates.overwritten(at, dead);
        }
    }

    /// Writes queued persist requests to the open extent, as far as space allows.
    pub(crate) fn write_followed(&mut self, now: Now, effects: &mut Effects) {
        while let Some(mut next) = self.peers.followed.pop_front() {
            if !self.put_followed(now, &mut next, effects) {
                self.peers.followed.push_front(next);
                return;
            }
        }
    }

    fn put_followed(&mut self, now: Now, next: &mut Followed, effects: &mut Effects) -> bool {
        let at = next.group;
        if self.waits_for_copy(at) {
            // Do not advance the commit index: the entries meant to replace overwritten ones may have been discarded
            // unwritten.
            next.promises.commit = self.state.groups[at].written.commit;
        }
        if planted!(self.state.groups[at].must_write(next.promises), PromiseUnwritten => false) {
            if !self.make_room_for_another(now, HARD_STATE_BYTES, effects) {
                return false;
            }
            let payload = encode_hard_state(next.promises);
            let header = FrameHeader::new(FrameKind::HardState, self.state.groups[at].id);
            self.writer.open().put_bytes(header, &payload);
            self.state.groups[at].written = next.promises;
        }
        while let Some(sent) = next.entries.front() {
            // Any extent fits the frames that a group can have in another node's extent, plus the entry.
            if !self.make_room_for_another(
                now,
                sent.frames.len().saturating_sub(FRAME_HEADER_BYTES).max(ENTRY_BYTES),
                effects,
            ) {
                return false;
            }
            let sent = next.entries.pop_front().expect("the queue has a first entry");
            self.peers.followed_bytes -= sent.frames.len() as u64;
            self.put_entry(now, at, sent);
        }
        if Mutation::FollowerToldEarly.is_on() {
            self.state.groups[at].replica.persisted(next.number);
        }
        self.stage.followed.push((at, next.number));
        self.stage.must_seal = true;
        true
    }

    /// Copies a replicated entry's frames into the open extent byte for byte, followed by the entry itself.
    fn put_entry(&mut self, now: Now, at: usize, sent: Sent) {
        let Sent { head: EntryHead { term, index, descriptor }, frames, mut ops } = sent;
        let mut spans = Spans::default();
        if !frames.is_empty() {
            let offset = self.writer.open().put_frames(&frames);
            spans.add(offset, u32::try_from(frames.len()).expect("an extent is at most a few MiB"));
            for op in &mut ops {
                if let Staged::Batch(op, ..) = op {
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
    pub(crate) fn settle_role(&mut self, now: Now, at: usize, effects: &mut Effects) {
        let was_led = self.state.groups[at].lead.is_some();
        let lost = self.state.groups[at].settle_role(now.mono_us);
        if !was_led && self.state.groups[at].lead.is_some() {
            // The previous leader may have left data to upload, and no further write may come to trigger that.
            self.tier.look();
        }
        let group = &mut self.state.groups[at];
        let (leader, term) = (group.replica.leader(), group.replica.term());
        let told = std::mem::replace(&mut group.told_leader, (leader, term));
        if told != (leader, term) {
            effects.push(Effect::PublishLeader { group: group.id, leader, term });
            self.stats.leaders_changed_total += u64::from(told.0 != leader);
        }
        let Some(lead) = lost else { return };
        for to in lead.held.into_values().flatten().map(|(to, _)| to).chain(lead.told.give_up()) {
            effects.reply(to, not_leading());
        }
        self.leads_no_more(at, effects);
        self.send_readers_on(self.state.groups[at].id);
        if !Mutation::SessionOutlivesLeader.is_on() {
            self.poisoned.extend(lead.sessions);
        }
        let staged = self.stage.withdraw(at);
        staged.into_iter().filter_map(Staged::asker).for_each(|to| effects.reply(to, not_leading()));
    }

    /// Redirects a request if this node does not lead its group, and otherwise registers it for ReadIndex. Returns true
    /// if the request was redirected, or was queued behind early acknowledgements.
    pub(crate) fn turns_away(&mut self, request: &Request, effects: &mut Effects) -> bool {
        if self.config.voters.is_sole() {
            return false;
        }
        let Some(at) = request.op.group().and_then(|group| self.state.group(group)) else { return false };
        let group = &mut self.state.groups[at];
        let append = if let Op::Append(append) = &request.op { Some(append) } else { None };
        let (session, origin) =
            (append.and_then(|append| append.session), append.and_then(|append| append.origin.as_deref()));
        // The sender of an append addressed to another term treats it as failed, or soon will.
        let is_meant = origin.is_none_or(|origin| origin.term == group.replica.term());
        if let Some(lead) = group.lead.as_mut().filter(|_| planted!(is_meant, OtherTermTaken => true)) {
            lead.sessions.extend(session);
            if counts_as_load(&request.op) {
                lead.askers.came(request.through.unwrap_or(self.config.voters.me));
            }
            self.peers.barrier.came(at, request.reply_to);
            return lead.told.keeps(request, group.applied_index);
        }
        // Later appends of the session must fail too, even if this node is the leader again by then.
        self.poisoned.extend(session.filter(|_| !Mutation::SessionOutlivesLeader.is_on()));
        effects.reply(request.reply_to, not_leading());
        true
    }

    /// Replies with a group's local applied index.
    pub(crate) fn applied_index(&self, to: ReplyTo, group: GroupId, effects: &mut Effects) {
        let at = self.state.group(group);
        effects.reply(to, at.map_or_else(not_leading, |at| Reply::Applied(self.state.groups[at].applied_index)));
    }

    /// Replies once the given entry is applied locally.
    pub(crate) fn await_applied(
        &mut self,
        now: Now,
        to: ReplyTo,
        (group, index): (GroupId, u64),
        effects: &mut Effects,
    ) {
        match self.state.group(group).map(|at| &mut self.state.groups[at]) {
            Some(group) if group.applied_index < index => {
                group.awaited.entry(index).or_default().push((to, now.mono_us + AWAITED_US));
            }
            Some(_) => effects.reply(to, Reply::Done),
            None => effects.reply(to, not_leading()),
        }
    }

    /// Forgets a session that has ended.
    pub(crate) fn forget_session(&mut self, session: SessionId) {
        if !self.config.voters.is_sole() {
            self.state.groups.iter_mut().flat_map(|group| &mut group.lead).for_each(|lead| {
                lead.sessions.remove(&session);
            });
        }
    }

    /// Sends the queued peer messages with their frames.
    pub(crate) fn send_peers(&mut self, now: Now, effects: &mut Effects) {
        if self.peers.outbox.is_empty() && self.peers.behind.is_empty() {
            return;
        }
        while let Some((group, to, message)) = self.peers.outbox.pop_front() {
            let Some(message) = self.fit_to_room(now, group, to, message) else { continue };
            let committed = self.state.groups[group].committed;
            if let Some(message) = self.peers.behind.hold(to, group, message, committed) {
                self.send_peer(to, group, message, effects);
            }
        }
        loop {
            let groups = &self.state.groups;
            let place = |group: usize, next: &Message| Some(groups[group].log.place(next.entries.first()?)?.0);
            let Some((to, group, message)) = self.peers.behind.next(now, self.applied_end, place) else { return };
            if groups[group].replica.term() != message.term {
                continue;
            }
            let Some(message) = self.fit_to_room(now, group, to, message) else { continue };
            if let Some(last) = self.send_peer(to, group, message, effects) {
                self.peers.behind.sent(now, to, group, last);
            }
        }
    }

    /// Sends a message with as many entries as are available. Returns the index of the last entry covered, or `None` if
    /// nothing can be sent now.
    fn send_peer(&mut self, to: ReplicaId, group: usize, mut message: Message, effects: &mut Effects) -> Option<u64> {
        let (frames, count, stopped) = self.frames_of(to, group, &message.entries);
        let rest = message.entries.split_off(count);
        let last = message.entries.last().map_or((message.index, message.index_term), |last| (last.index, last.term));
        if let Some(first) = rest.first().map(|first| first.index) {
            if let Stopped::Gone = stopped {
                if count == 0 {
                    self.state.groups[group].replica.has_lost(first, to);
                    return None;
                }
            } else {
                let rest = Message { index: last.0, index_term: last.1, entries: rest, ..message };
                self.peers.behind.hold_first(to, group, rest);
                if let Stopped::Cold(from, end) = stopped {
                    self.fetch_frames(to, from, end, effects);
                }
                if count == 0 {
                    return None;
                }
            }
        }
        let (group, message) = (self.state.groups[group].id, PeerMessage::Consensus(message));
        effects.push(Effect::SendPeer { to, group, message, frames });
        Some(last.0)
    }

    /// Collects the frames of a prefix of `entries`. Also returns the length of the prefix and the reason why it ended.
    fn frames_of(&self, to: ReplicaId, group: usize, entries: &[EntryHead]) -> (Vec<Bytes>, usize, Stopped) {
        let (mut frames, mut bytes_left) = (Vec::new(), MESSAGE_BYTES_MAX);
        for (count, head) in entries.iter().enumerate() {
            let Some(descriptor) = head.descriptor else { continue };
            bytes_left = match bytes_left.checked_sub(descriptor.frames_bytes) {
                Some(left) => left,
                None if count == 0 => 0,
                None => return (frames, count, Stopped::Full),
            };
            match self.frames_of_entry(to, group, head, descriptor) {
                Ok(own) => frames.extend(own),
                Err(stopped) => return (frames, count, stopped),
            }
        }
        (frames, entries.len(), Stopped::Full)
    }

    /// Returns an entry's frames from the tail cache, or from the log ranges read for this follower.
    fn frames_of_entry(
        &self,
        to: ReplicaId,
        group: usize,
        head: &EntryHead,
        descriptor: Descriptor,
    ) -> Result<Vec<Bytes>, Stopped> {
        let group = &self.state.groups[group];
        let (lsn, spans) = group.log.place(head).ok_or(Stopped::Gone)?;
        let own = |pieces| sift(pieces, group.id, descriptor).ok_or(Stopped::Gone);
        if let Some(found) = self.cache.at(lsn, 0) {
            return own(spans.iter().map(|span| found.extent.slice(span)).collect());
        }
        let place = |span: Range<usize>| (lsn.plus(span.start as u64), lsn.plus(span.end as u64));
        let mut pieces = Vec::new();
        if !spans.iter().all(|span| self.peers.behind.take(to, place(span), &mut pieces)) {
            let end = lsn.plus(spans.iter().last().map_or(0, |span| round_up(span.end) as u64));
            let is_there = self.space.has(self.geometry.segment(lsn)) && end <= self.applied_end;
            return Err(if is_there { Stopped::Cold(lsn, end) } else { Stopped::Gone });
        }
        let frames = own(pieces)?;
        // The follower would reject corrupt frames forever, so it needs a snapshot instead.
        let is_whole = match &frames[..] {
            [one] => prove_from(one, 0).is_ok(),
            // A frame may span two ranges.
            several => prove_from(&several.concat(), 0).is_ok(),
        };
        if is_whole { Ok(frames) } else { Err(Stopped::Gone) }
    }

    /// Starts reading this part of the log for a lagging follower.
    fn fetch_frames(&mut self, to: ReplicaId, from: Lsn, end: Lsn, effects: &mut Effects) {
        // Read only the applied log. Bytes beyond it may change while the read is in flight.
        let written = self.applied_end;
        let piece_end = |at: Lsn| {
            let left = self.geometry.segment_bytes - self.geometry.offset(at);
            let is_there = self.space.has(self.geometry.segment(at));
            // End the range with a large entry. Otherwise every large entry would span two ranges and need copying for
            // verification.
            let needed = end.0.saturating_sub(at.0);
            let bytes = if needed > PIECE_BYTES / 2 { needed } else { PIECE_BYTES };
            if is_there { at.plus(left.min(bytes)).min(written) } else { at }
        };
        for (base, end) in self.peers.behind.lacks(to, from, end, piece_end) {
            self.last_read += 1;
            let id = LogReadId(self.last_read);
            let (segment, offset) = (self.geometry.segment(base), self.geometry.offset(base));
            let len = u32::try_from(end.0 - base.0).expect("a range fits in u32");
            self.reads.insert(id, Waiting::Peer(to, base));
            effects.push(Effect::ReadLog { id, segment, offset, len });
        }
    }

    /// Returns the LSN before which every entry is applied or never will be.
    pub(crate) fn applied_to(&self) -> Lsn {
        if planted!(self.config.voters.is_sole(), TableBeforeApplied => true) {
            return self.applied_end;
        }
        let waiting = self.state.groups.iter().filter_map(Group::settled_to);
        waiting.min().map_or(self.applied_end, |lsn| lsn.min(self.applied_end))
    }

    /// Returns the replay start for a new checkpoint. Replay covers all unapplied entries, and some more for lagging
    /// followers.
    pub(crate) fn replay_place(&mut self) -> LogEnd {
        let now = self.writer.replay_from();
        if self.config.voters.is_sole() {
            return now;
        }
        let from = self.replayed_from();
        self.peers.kept_from = now;
        for group in &mut self.state.groups {
            group.dead = group.dead.filter(|(_, last)| from <= *last);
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
        let from = if self.config.voters.is_sole() { self.writer.replay_from().end } else { self.replayed_from() };
        self.geometry.segment(from) > self.geometry.segment(self.checkpoint.in_force())
    }

    /// Returns the oldest LSN that unapplied entries or lagging followers need.
    fn replayed_from(&self) -> Lsn {
        let oldest = self.state.groups.iter().filter_map(|group| group.log.first_lsn()).min().unwrap_or(UNPLACED);
        let mut from = oldest.min(self.peers.kept_from.end);
        let dead = || self.state.groups.iter().filter_map(|group| group.dead);
        while let Some((first, _)) = dead().find(|(first, last)| *first < from && from <= *last) {
            from = first;
        }
        from
    }
}

/// The reason why no more entries are added to a message.
enum Stopped {
    /// The message is full or has all its entries.
    Full,
    /// This part of the log must be read first.
    Cold(Lsn, Lsn),
    /// The entry's frames are unavailable, because its location is no longer or not yet known. Raft requests it again.
    Gone,
}

/// Splits a message into its entries with their frames. Returns `None` if the frames do not match the entries.
fn sent_entries(group: GroupId, message: &Message, mut frames: Bytes) -> Option<Vec<Sent>> {
    let mut sent = Vec::with_capacity(message.entries.len());
    for head in &message.entries {
        let bytes = head.descriptor.map_or(0, |descriptor| descriptor.frames_bytes as usize);
        if frames.len() < bytes {
            return None;
        }
        let frames = frames.split_to(bytes);
        let ops = head.descriptor.map_or(Some(Vec::new()), |descriptor| prove(group, descriptor, &frames))?;
        sent.push(Sent { head: *head, frames, ops });
    }
    frames.is_empty().then_some(sent)
}

/// Decodes frames into operations. Returns `None` unless the frames match the descriptor exactly.
fn prove(group: GroupId, descriptor: Descriptor, frames: &[u8]) -> Option<Vec<Staged>> {
    let (frames, crc) = prove_from(frames, 0).ok()?;
    let is_covered = frames.len() == descriptor.frames_count as usize && crc == descriptor.frames_crc;
    let op = |(frame, payload, at): &ProvedFrame<'_>| op_of(frame, payload, *at).filter(|_| frame.group == group);
    frames.iter().map(op).collect::<Option<_>>().filter(|_| is_covered)
}

/// Returns the reply for a request that did not take effect and can be retried at another replica.
pub(crate) fn not_leading() -> Reply {
    Reply::Failed(Unavailable::NotLeading.into())
}

/// The maximum time that a request waits for an entry to be applied locally.
const AWAITED_US: u64 = 3_000_000;
/// The tick interval while requests to peers are outstanding.
const ASK_AGAIN_US: u64 = 25_000;
/// The maximum frame bytes in a message. A single entry may exceed this.
const MESSAGE_BYTES_MAX: u32 = 4 << 20;
/// The size of a log read for a lagging follower, except for large entries.
const PIECE_BYTES: u64 = 1 << 20;
const _: () = assert!(PIECE_BYTES.is_multiple_of(BLOCK_BYTES as u64));
