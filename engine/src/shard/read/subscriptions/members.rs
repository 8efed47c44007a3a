//! The members of one consumer in one group: joining, leaving, and the timeouts that end a membership
//! (docs/contributors/design/subscriptions.md).
//!
//! | The member | Its streams go to the others |
//! |---|---|
//! | closes its session, or its process dies | at once if it holds none, and otherwise after [`CLOSED_US_MAX`] |
//! | has a session on a node that fails | after [`TurnPoll::IDLE_US_MAX`], unless it reconnects |
//! | sends no heartbeat | once its *home* group has ended the session, after [`MEMBER_SILENCE_SECS_MAX`] |
//! | announces that it leaves | at once, and without a failure |
//! | reports that it is stopping | after [`LAST_COMMIT_US`], apart from those of its long jobs |
//! | reports that it is busy | at once, if one of them is ready. It keeps those that it holds, until it returns them |
//!
//! Only the home group receives heartbeats, so an idle member costs one request for each, not one for each group.
//!
//! See [`delivery`](super::delivery) for the terms, and for the states of a stream.

use std::collections::BTreeMap;
use std::ops::Bound;

use model::consumer::{ConsumerKey, MEMBER_SILENCE_SECS_MAX, MemberId, MemberStatus, StreamPosition};
use model::planted_bugs::planted;
use model::{Holder, StreamId};
use smallvec::SmallVec;

use super::assignment::{Assignment, HoldStatus, TenureEnd};
use super::attachment::{Attachment, WaitingPoll};
use super::delivery::SharedStreams;
use super::failures::Failures;
use crate::event::{
    AttachmentId, Availability, ConsumerReply, Expiry, Extension, FailedEvent, InstallState, MemberReport,
    MemberSession, ReplyTo, ReturnedEvent, TurnPoll, TurnProgress,
};
use crate::shard::groups::group::Group;
use crate::stream::state::Stream;
use crate::stream::table::StreamTable;

/// The members of one consumer.
#[derive(Debug)]
pub(super) struct Members {
    consumer: ConsumerKey,
    by_id: BTreeMap<MemberId, Member>,
    shared: SharedStreams,
    /// The time since which the consumer has had members in this group without interruption.
    attended_us: u64,
    /// The stream after which the current check of all holds continues, if one is in progress.
    checked_to: Option<Bound<StreamId>>,
    /// The start of the next check of all holds.
    check_at_us: u64,
    /// False until the consumer's scan has ended and `start_us` has passed. There are no turns before that.
    has_started: bool,
    start_us: u64,
}

/// The consequences of a change, which the caller must carry out.
#[derive(Debug, Default)]
pub(super) struct Notices {
    /// The members whose waiting polls may get turns.
    pub(super) woken: SmallVec<MemberId, 2>,
    /// The replies to waiting polls.
    pub(super) replies: SmallVec<(ReplyTo, ConsumerReply), 1>,
    /// The holders of the members that are gone.
    pub(super) gone: Vec<Holder>,
    /// The time at which the next sweep is due, if that should not wait for the regular one.
    pub(super) deadline_us: Option<u64>,
}

#[derive(Debug)]
struct Member {
    session: MemberSession,
    /// The client towards whose share of all members this one counts.
    holder: Holder,
    attachment: Attachment,
    /// True if the member is in the queue of those to serve.
    is_woken: bool,
    /// True once the session has ended.
    is_closed: bool,
    /// The time at which the member is gone, unless a poll waits.
    gone_at_us: u64,
    /// The time of the last heartbeat, or of the start of the session.
    heartbeat_us: u64,
    /// The last time at which the session extended all of its events.
    extended_us: u64,
    /// The time at which the member announced that it leaves.
    left_us: u64,
    /// The times at which the member's availability changed, and at which the session last announced it.
    changed_us: u64,
    announced_us: u64,
    /// The offsets of the events that the session has recently returned, with the time of each.
    returns: BTreeMap<u64, u64>,
}

impl Members {
    /// The maximum number of streams that one call of [`Self::check_streams`] visits.
    pub(super) const SLICE_STREAMS_MAX: usize = 256;

    pub(super) fn new(group: &Group, consumer: ConsumerKey, has_peers: bool) -> Self {
        // The first member that reaches a new leader would otherwise get the streams of all others.
        let leader_state = group.leader_state.as_ref().filter(|_| has_peers && !consumer.id.is_temporary());
        Self {
            consumer,
            by_id: BTreeMap::new(),
            shared: SharedStreams { assignment: Assignment::new(group.id), failures: Failures::new(consumer.id) },
            attended_us: 0,
            checked_to: None,
            check_at_us: 0,
            has_started: false,
            start_us: leader_state.map_or(0, |leader_state| leader_state.since_us + NEW_LEADER_WAIT_US),
        }
    }

    pub(super) fn len(&self) -> usize {
        self.by_id.len()
    }

    /// Returns true if there is nothing to remember. Failures must outlast the members that they kill.
    pub(super) fn is_unused(&self) -> bool {
        self.by_id.is_empty() && self.shared.assignment.len() == 0 && self.shared.failures.is_empty()
    }

    pub(super) const fn failures(&self) -> &Failures {
        &self.shared.failures
    }

    pub(super) fn contains(&self, id: MemberId) -> bool {
        self.by_id.contains_key(&id)
    }

    pub(super) fn has_session(&self, id: MemberId) -> bool {
        self.by_id.get(&id).is_some_and(|member| !member.is_closed)
    }

    pub(super) fn is_attached(&self, id: MemberId, attachment: AttachmentId) -> bool {
        self.by_id.get(&id).is_some_and(|member| member.attachment.id == attachment && !member.is_closed)
    }

    /// Returns true if a later session of the same member has replaced this one.
    pub(super) fn was_replaced(&self, session: &MemberSession) -> bool {
        let member = self.by_id.get(&session.key.id);
        member.is_some_and(|member| member.session.session > session.session && !member.is_closed)
    }

    pub(super) fn member_with(&self, stream: StreamId) -> Option<MemberId> {
        self.shared.assignment.member_with(stream)
    }

    pub(super) fn received_end(&self, stream: StreamId) -> u64 {
        self.shared.assignment.received_end(stream)
    }

    pub(super) fn statuses(&self) -> Vec<MemberStatus> {
        let status = |(id, member): (&MemberId, &Member)| MemberStatus {
            id: *id,
            name: member.session.name.clone(),
            uncommitted_streams: member.attachment.tenure.map_or(0, |it| self.shared.assignment.holds_count(it)),
        };
        self.by_id.iter().map(status).collect()
    }

    /// Adds a member, or gives it a new attachment. It then continues at the committed positions of its streams.
    pub(super) fn attach(
        &mut self,
        group: &Group,
        now_us: u64,
        attachment: AttachmentId,
        session: MemberSession,
        holder: Holder,
        notices: &mut Notices,
    ) {
        let id = session.key.id;
        if self.is_attached(id, attachment) {
            return;
        }
        if self.by_id.is_empty() {
            self.attended_us = now_us;
        }
        let mut member = Member::new(now_us, Attachment::new(attachment, self.consumer.id), session, holder);
        let mut interrupted = Vec::new();
        if let Some(mut earlier) = self.by_id.remove(&id) {
            earlier.end_poll(ConsumerReply::Detached, notices);
            interrupted = earlier.attachment.abandon_turns(&group.applied.streams, &mut self.shared.assignment);
            member.succeed(&earlier);
        }
        let has_tenure = member.attachment.tenure.is_some();
        self.by_id.insert(id, member);
        if has_tenure {
            // A session that is still busy or stopping repeats that.
            self.set_availability(now_us, id, Availability::Ready, notices);
        } else {
            self.admit(id, notices);
        }
        notices.woken.extend(interrupted.into_iter().filter_map(|stream| self.offer(stream)));
        self.start_if_ready(group, now_us, notices);
    }

    /// Records the end of a session.
    pub(super) fn close(&mut self, now_us: u64, id: MemberId, attachment: AttachmentId, notices: &mut Notices) {
        if let Some(member) = self.by_id.get_mut(&id).filter(|it| it.attachment.id == attachment && !it.is_closed) {
            member.close(now_us, ConsumerReply::Detached, &self.shared.assignment, notices);
        }
    }

    /// Takes all streams from a member that leaves. The next sweep releases those that it holds.
    pub(super) fn leave(&mut self, now_us: u64, id: MemberId, notices: &mut Notices) {
        let Some(member) = self.by_id.get_mut(&id) else { return };
        let Some(tenure) = member.attachment.tenure else { return };
        member.left_us = now_us;
        member.attachment.recall_turns();
        member.attachment.forget_all();
        self.shared.assignment.end(tenure, TenureEnd::Left);
        self.checked_to = Some(Bound::Unbounded);
        notices.check_at(now_us);
        self.restart_walks(notices);
    }

    /// Drops all members.
    pub(super) fn disband(self) -> Notices {
        let mut notices = Notices::default();
        for mut member in self.by_id.into_values() {
            member.end_poll(ConsumerReply::Detached, &mut notices);
            notices.gone.push(member.holder);
        }
        notices
    }

    /// Starts to grant turns, once the scan has ended and the members have had time to reach a new leader.
    pub(super) fn start_if_ready(&mut self, group: &Group, now_us: u64, notices: &mut Notices) {
        if self.has_started {
            return;
        }
        let is_scanning = group.applied.keyed_rows.consumers().state_of(self.consumer) == Some(InstallState::Scanning);
        if now_us < self.start_us {
            notices.check_at(self.start_us);
        } else if !planted!(is_scanning, DeliveryPrecedesScan => false) {
            self.has_started = true;
            self.restart_walks(notices);
        }
    }

    /// Records a commit of a member, and passes its report on to its session.
    pub(super) fn on_heartbeat(
        &mut self,
        alive_us: Option<u64>,
        id: MemberId,
        report: Option<MemberReport>,
        notices: &mut Notices,
    ) {
        let Some(member) = self.by_id.get_mut(&id) else { return };
        member.heartbeat_us = alive_us.unwrap_or(member.heartbeat_us);
        if let Some(report) = report.filter(|report| report.session == member.session.session) {
            member.attachment.relay(report);
            notices.woken.extend(member.wake().then_some(id));
        }
    }

    /// Restarts the timeouts of some events of a member, and records its availability.
    pub(super) fn extend(
        &mut self,
        now_us: u64,
        streams: &StreamTable,
        id: MemberId,
        extension: &Extension,
        notices: &mut Notices,
    ) {
        let Some(member) = self.by_id.get_mut(&id) else { return };
        let Some(tenure) = member.attachment.tenure else { return };
        if extension.covers_all {
            member.extended_us = now_us;
        }
        for end in &extension.long_jobs {
            if let Some(stream) = streams.get(end.stream) {
                self.shared.assignment.extend(tenure, self.consumer.id, stream, *end);
            }
        }
        if self.shared.assignment.availability(tenure) != Some(Availability::Stopping) {
            self.set_availability(now_us, id, extension.availability, notices);
        }
    }

    /// Handles a member's report of a failed event.
    ///
    /// The member now drops the stream's events until one starts at the position. The delivery therefore starts again
    /// even if the report is a repetition.
    pub(super) fn fail(
        &mut self,
        now_us: u64,
        stream: &Stream,
        id: MemberId,
        event: &FailedEvent,
        notices: &mut Notices,
    ) {
        if self.may_rewind(stream, id, event.end) {
            self.shared.failures.on_reported(now_us, stream, event);
            self.rewind(stream, id, notices);
        }
    }

    /// Handles an event that a busy member has returned.
    ///
    /// A repetition is ignored. The member may have received the stream again, and may be running its handler.
    pub(super) fn take_back(
        &mut self,
        now_us: u64,
        stream: &Stream,
        id: MemberId,
        event: &ReturnedEvent,
        notices: &mut Notices,
    ) {
        let Some(member) = self.by_id.get_mut(&id).filter(|it| it.session.session == event.session) else { return };
        if member.returns.insert(event.offset, now_us).is_none() && self.may_rewind(stream, id, event.end) {
            self.shared.failures.on_returned(now_us, stream, event.start_seq_num);
            self.attachment_mut(id).into_iter().for_each(|attachment| attachment.resume_at(stream.id));
            self.rewind(stream, id, notices);
        }
    }

    /// Makes all sessions give back the turns that they have not delivered.
    pub(super) fn recall_turns(&mut self, notices: &mut Notices) {
        for (id, member) in &mut self.by_id {
            member.attachment.recall_turns();
            notices.woken.extend(member.wake().then_some(*id));
        }
    }

    /// Schedules a sweep for the end of the earliest delay.
    pub(super) fn schedule_retry(&self, notices: &mut Notices) {
        self.shared.failures.next_retry_us().into_iter().for_each(|at_us| notices.check_at(at_us));
    }

    /// Passes a stream that has changed to the member that has it. Returns that member if its poll must be served.
    pub(super) fn offer(&mut self, stream: &Stream) -> Option<MemberId> {
        self.shared.failures.review(stream);
        let released_by = self.shared.assignment.review(self.consumer.id, stream);
        let id = self.shared.assignment.member_with(stream.id).filter(|_| self.has_started)?;
        if let Some(former) = released_by.filter(|former| *former != id).and_then(|it| self.by_id.get_mut(&it)) {
            former.attachment.forget(stream.id);
        }
        let member = self.by_id.get_mut(&id).expect("every candidate with a tenure is a member");
        member.attachment.offer(stream, &self.shared);
        member.wake().then_some(id)
    }

    /// Ends turns, unless they have already ended.
    pub(super) fn end_turns(
        &mut self,
        now_us: u64,
        streams: &StreamTable,
        id: MemberId,
        progress: &[TurnProgress],
        notices: &mut Notices,
    ) {
        for progress in progress {
            let Some(member) = self.by_id.get_mut(&id) else { return };
            if let Some(stream) = member.attachment.end_turn(now_us, streams, &mut self.shared, progress) {
                notices.woken.extend(self.offer(stream));
            }
        }
    }

    /// Makes `poll` the waiting poll of a member.
    pub(super) fn wait(&mut self, now_us: u64, id: MemberId, poll: WaitingPoll, notices: &mut Notices) {
        if let Some(member) = self.by_id.get_mut(&id) {
            member.end_poll(ConsumerReply::Turns(Vec::new()), notices);
            member.attachment.poll = Some(poll);
            member.gone_at_us = now_us + TurnPoll::IDLE_US_MAX;
        }
    }

    pub(super) fn cancel_poll(&mut self, now_us: u64, id: MemberId) {
        if let Some(member) = self.by_id.get_mut(&id) {
            member.attachment.poll = None;
            member.gone_at_us = now_us + TurnPoll::IDLE_US_MAX;
        }
    }

    pub(super) fn attachment_mut(&mut self, id: MemberId) -> Option<&mut Attachment> {
        self.by_id.get_mut(&id).map(|member| &mut member.attachment)
    }

    pub(super) fn clear_woken(&mut self, id: MemberId) {
        if let Some(member) = self.by_id.get_mut(&id) {
            member.is_woken = false;
        }
    }

    /// Replies to the waiting poll of a member, if there is news for it. Returns the number of streams visited.
    pub(super) fn serve(&mut self, group: &Group, now_us: u64, id: MemberId, notices: &mut Notices) -> usize {
        let Some(member) = self.by_id.get_mut(&id) else { return 0 };
        let mut visited_count = 0;
        if let Some(notice) = member.attachment.unseen_notice().cloned() {
            member.reply_to_poll(now_us, ConsumerReply::Notice(notice), notices);
        } else if self.has_started {
            let (turns, count) = member.attachment.take_turns(group, &mut self.shared);
            visited_count = count;
            if !turns.is_empty() {
                member.reply_to_poll(now_us, ConsumerReply::Turns(turns), notices);
            }
        } else {
            return 0;
        }
        // A search that has reached its limit continues in a later step.
        notices.woken.extend(member.wake().then_some(id));
        visited_count
    }

    /// Removes the members that are gone, and ends the sessions of those that are silent.
    pub(super) fn check_members(&mut self, group: &Group, now_us: u64, notices: &mut Notices) {
        self.start_if_ready(group, now_us, notices);
        let mut has_freed_streams = false;
        let is_gone =
            |_: &MemberId, member: &mut Member| member.attachment.poll.is_none() && now_us >= member.gone_at_us;
        let end = if self.consumer.id.is_temporary() { TenureEnd::Left } else { TenureEnd::Lost };
        for (_, member) in self.by_id.extract_if(.., is_gone) {
            member.attachment.tenure.into_iter().for_each(|tenure| self.shared.assignment.end(tenure, end));
            self.checked_to = Some(Bound::Unbounded);
            notices.gone.push(member.holder);
            has_freed_streams = planted!(true, HandoverLosesStream => false);
        }
        let has_others = self.by_id.len() > 1;
        for member in self.by_id.values_mut() {
            member.returns.retain(|_, at_us| now_us < *at_us + RETURN_MEMORY_US);
            if has_others && member.session.home == Some(group.id) && member.is_silent(now_us) {
                member.close(now_us, ConsumerReply::Expired(Expiry::Silent), &self.shared.assignment, notices);
            } else if member.attachment.poll.is_none() {
                notices.check_at(member.gone_at_us);
            } else if member.attachment.tenure.is_none() && now_us >= member.left_us + LEAVING_US_MAX {
                // Its announcement may have been overtaken by its next session. A new attachment gets streams again.
                member.close(now_us, ConsumerReply::Detached, &self.shared.assignment, notices);
            }
        }
        if has_freed_streams {
            self.restart_walks(notices);
        }
        let outdated = self.by_id.iter().filter(|(_, member)| member.may_be_ready(now_us, &self.shared.assignment));
        for id in outdated.map(|(id, _)| *id).collect::<Vec<_>>() {
            self.set_availability(now_us, id, Availability::Ready, notices);
        }
    }

    /// Checks a slice of the holds, and ends the delays that are over. Returns the number of streams visited. If that
    /// is [`Self::SLICE_STREAMS_MAX`], more work may be due at once.
    pub(super) fn check_streams(&mut self, streams: &StreamTable, now_us: u64, notices: &mut Notices) -> usize {
        if self.checked_to.is_none() && now_us >= self.check_at_us && !self.consumer.id.is_temporary() {
            self.checked_to = Some(Bound::Unbounded);
        }
        let attended_us = if self.by_id.is_empty() { now_us } else { self.attended_us };
        let mut visited_count = 0;
        while visited_count < Self::SLICE_STREAMS_MAX {
            if let Some(id) = self.next_to_check(now_us) {
                self.check_hold(now_us, id, streams.get(id), notices);
            } else if let Some(id) = self.shared.failures.end_delay(now_us, attended_us) {
                notices.woken.extend(streams.get(id).and_then(|stream| self.offer(stream)));
            } else {
                break;
            }
            visited_count += 1;
        }
        self.schedule_retry(notices);
        visited_count
    }

    /// Returns the next stream of the current check of all holds, or ends that check.
    fn next_to_check(&mut self, now_us: u64) -> Option<StreamId> {
        let next = self.shared.assignment.next_held(self.checked_to?);
        self.checked_to = next.map(Bound::Excluded);
        self.check_at_us =
            now_us + CHECK_PAUSE_US_MIN.max(self.shared.assignment.len() as u64 * CHECK_PAUSE_US_PER_HOLD);
        next
    }

    /// Releases a stream if its holder is gone, or has not committed it in time.
    fn check_hold(&mut self, now_us: u64, id: StreamId, stream: Option<&Stream>, notices: &mut Notices) {
        let Some(stream) = stream else {
            self.shared.assignment.release(id);
            return;
        };
        let committed = stream.committed_by(self.consumer.id);
        let Some(hold) = self.shared.assignment.check(now_us, id, committed) else { return };
        if let Some(end) = hold.tenure_end {
            self.shared.assignment.release(id);
            if end == TenureEnd::Lost && committed < hold.end_seq_num {
                self.shared.failures.on_member_lost(now_us, stream, hold.end_seq_num);
            }
            return notices.woken.extend(self.offer(stream));
        }
        let Some(holder) = self.by_id.get(&hold.member) else { return };
        if holder.has_given_up(now_us, stream, &hold) {
            self.rewind(stream, hold.member, notices);
        } else if holder.is_overdue(now_us, hold.since_us) {
            // After a reconnection or a seek, the stream may still be waiting for its turn.
            if holder.attachment.has_delivered(stream) {
                self.shared.failures.on_timed_out(now_us, stream);
            }
            self.rewind(stream, hold.member, notices);
        }
    }

    /// Returns false if a seek has moved a stream since the event that ends at `end`, or if another member holds it.
    fn may_rewind(&self, stream: &Stream, id: MemberId, end: StreamPosition) -> bool {
        let is_sought = stream.position_of(self.consumer.id).is_some_and(|it| it.invalidates(end.generation));
        !is_sought && self.shared.assignment.holder(stream.id).is_none_or(|holder| holder == id)
    }

    /// Takes a stream from a member, so that its delivery starts again at its position.
    fn rewind(&mut self, stream: &Stream, id: MemberId, notices: &mut Notices) {
        self.shared.assignment.rewind(stream.id);
        if let Some(member) = self.by_id.get_mut(&id) {
            member.attachment.rewind(stream.id);
        }
        notices.woken.extend(self.offer(stream));
        self.schedule_retry(notices);
    }

    /// Lets a member get streams. The others give back the turns that wait in their sessions.
    fn admit(&mut self, id: MemberId, notices: &mut Notices) {
        let member = self.by_id.get_mut(&id).expect("the member exists");
        member.attachment.tenure = Some(self.shared.assignment.add(id));
        self.recall_turns(notices);
    }

    /// Records the availability of a member. A change moves the streams that no member holds.
    fn set_availability(&mut self, now_us: u64, id: MemberId, availability: Availability, notices: &mut Notices) {
        let Some(member) = self.by_id.get_mut(&id) else { return };
        let Some(tenure) = member.attachment.tenure else { return };
        member.announced_us = now_us;
        let assignment = &mut self.shared.assignment;
        if assignment.availability(tenure) == Some(availability) {
            return;
        }
        member.changed_us = now_us;
        assignment.set_availability(tenure, availability);
        let best = self.by_id.values().filter_map(|member| member.availability(assignment)).min();
        for (other_id, member) in &mut self.by_id {
            let current = member.availability(assignment);
            if current != Some(Availability::Ready) {
                member.attachment.recall_turns();
            }
            let gains_streams = match availability {
                Availability::Ready => *other_id == id,
                Availability::Busy | Availability::Stopping => current == best,
            };
            if gains_streams {
                member.attachment.resume_walk(*other_id == id);
            }
            notices.woken.extend(member.wake().then_some(*other_id));
        }
    }

    /// Makes every member look for streams that it did not have before.
    fn restart_walks(&mut self, notices: &mut Notices) {
        for (id, member) in &mut self.by_id {
            member.attachment.restart_walk();
            notices.woken.extend(member.wake().then_some(*id));
        }
    }
}

impl Member {
    const fn new(now_us: u64, attachment: Attachment, session: MemberSession, holder: Holder) -> Self {
        Self {
            session,
            holder,
            attachment,
            is_woken: false,
            is_closed: false,
            gone_at_us: now_us + TurnPoll::IDLE_US_MAX,
            heartbeat_us: now_us,
            extended_us: 0,
            left_us: 0,
            changed_us: 0,
            announced_us: 0,
            returns: BTreeMap::new(),
        }
    }

    /// Takes over the streams and the timeouts of the member's earlier attachment.
    fn succeed(&mut self, earlier: &Self) {
        self.holder = earlier.holder;
        self.attachment.tenure = earlier.attachment.tenure;
        self.extended_us = earlier.extended_us;
        if self.session.session == earlier.session.session {
            self.heartbeat_us = earlier.heartbeat_us;
            self.returns.clone_from(&earlier.returns);
        }
    }

    /// Returns true if the caller must queue the member to be served.
    fn wake(&mut self) -> bool {
        (self.attachment.may_reply() || self.attachment.may_locate()) && !std::mem::replace(&mut self.is_woken, true)
    }

    fn end_poll(&mut self, reply: ConsumerReply, notices: &mut Notices) {
        notices.replies.extend(self.attachment.poll.take().map(|poll| (poll.to, reply)));
    }

    /// Replies to the waiting poll. The session must send the next one soon.
    fn reply_to_poll(&mut self, now_us: u64, reply: ConsumerReply, notices: &mut Notices) {
        self.end_poll(reply, notices);
        self.gone_at_us = now_us + TurnPoll::IDLE_US_MAX;
    }

    fn close(&mut self, now_us: u64, reply: ConsumerReply, assignment: &Assignment, notices: &mut Notices) {
        self.end_poll(reply, notices);
        self.is_closed = true;
        let has_holds = self.attachment.tenure.is_some_and(|tenure| assignment.holds_count(tenure) > 0);
        self.gone_at_us = if has_holds { now_us + CLOSED_US_MAX } else { now_us };
        notices.check_at(self.gone_at_us);
    }

    /// Returns true if the member's heartbeats have stopped and a poll waits. Only that poll can notify the session
    /// that it must end.
    fn is_silent(&self, now_us: u64) -> bool {
        self.attachment.poll.is_some() && now_us >= self.heartbeat_us + u64::from(MEMBER_SILENCE_SECS_MAX) * 1_000_000
    }

    /// Returns `None` while the member gets no streams.
    fn availability(&self, assignment: &Assignment) -> Option<Availability> {
        assignment.availability(self.attachment.tenure?)
    }

    /// Returns true if the member will not commit a stream that it holds.
    fn has_given_up(&self, now_us: u64, stream: &Stream, hold: &HoldStatus) -> bool {
        match hold.availability {
            Availability::Ready => false,
            // It has had time to commit what it has finished.
            Availability::Stopping => !hold.has_long_job && now_us >= self.changed_us + LAST_COMMIT_US,
            // It holds the stream only for events from before a reconnection or a seek. It has dropped those by now,
            // and cannot return what it no longer has.
            Availability::Busy => {
                !hold.had_long_job && now_us >= self.changed_us + RETURNING_US && self.attachment.has_nothing_of(stream)
            }
        }
    }

    /// Returns true if the member counts as busy, but its session has not repeated that for long.
    fn may_be_ready(&self, now_us: u64, assignment: &Assignment) -> bool {
        let is_busy = self.availability(assignment) == Some(Availability::Busy);
        is_busy && now_us >= self.announced_us + Availability::BUSY_US_MAX
    }

    /// Returns true if the commit timeout has passed for a stream without progress since `since_us`.
    fn is_overdue(&self, now_us: u64, since_us: u64) -> bool {
        now_us >= since_us.max(self.extended_us) + WAITING_US + u64::from(self.session.commit_timeout_s) * 1_000_000
    }
}

impl Notices {
    fn check_at(&mut self, at_us: u64) {
        self.deadline_us = Some(self.deadline_us.map_or(at_us, |other_us| other_us.min(at_us)));
    }
}

/// The time for which a member with uncommitted records keeps its streams after its session has ended, so that it can
/// reconnect and commit them.
const CLOSED_US_MAX: u64 = 1_000_000;
/// The time for which a member may keep its session after it has announced that it leaves.
const LEAVING_US_MAX: u64 = 10_000_000;
/// The time in which a stopping member commits the events that it has finished.
const LAST_COMMIT_US: u64 = 1_500_000;
/// The time in which a busy member returns the events that wait in it, and commits those that it has finished.
const RETURNING_US: u64 = 3_000_000;
/// The time for which a repetition of a return is recognized. It far exceeds the time for which clients repeat a
/// request.
const RETURN_MEMORY_US: u64 = 30_000_000;
/// The time for which an event may wait behind others in its member's window. The commit timeout starts after it.
const WAITING_US: u64 = 2_000_000;
/// The pause between two checks of all holds. It grows with their number, which limits the share of the shard's time.
const CHECK_PAUSE_US_MIN: u64 = 500_000;
const CHECK_PAUSE_US_PER_HOLD: u64 = 20;
/// The time for which a new leader grants no turns. Sessions retry at least every 160 ms.
const NEW_LEADER_WAIT_US: u64 = 250_000;
