//! The members of one consumer in one group: joining, leaving, and the timeouts that end a membership (ADR 0096).
//!
//! | The member | Its streams go to the others |
//! |---|---|
//! | closes its session, or its process dies | at once if it holds none, and otherwise after [`CLOSED_US_MAX`] |
//! | has a session on a node that fails | after [`TurnPoll::IDLE_US_MAX`], unless it reconnects |
//! | sends no heartbeat | once its *home* group has ended the session, after [`MEMBER_SILENCE_SECS_MAX`] |
//! | has records but commits none | after its commit timeout. It is *stalled* until it commits again |
//!
//! Only the home group receives heartbeats, so an idle member costs one request for each, not one for each group.
//!
//! A member's *attachment* is this leader's state for its session. The session keeps a *poll* waiting, and the leader
//! replies with *turns*: streams to read, each with a position. A member has a *tenure* while it can get streams, and
//! *holds* a stream while it has uncommitted records of it. [`Assignment`] decides which member gets which stream.

use std::collections::BTreeMap;

use model::consumer::{ConsumerKey, MEMBER_SILENCE_SECS_MAX, MemberId, MemberStatus};
use model::planted_bugs::planted;
use model::{Holder, StreamId};
use smallvec::SmallVec;

use super::assignment::Assignment;
use super::attachment::{Attachment, WaitingPoll};
use crate::event::{AttachmentId, ConsumerReply, Expiry, InstallState, MemberSession, ReplyTo, TurnPoll, TurnProgress};
use crate::shard::groups::group::Group;
use crate::stream::state::Stream;
use crate::stream::table::StreamTable;

/// The members of one consumer.
#[derive(Debug)]
pub(super) struct Members {
    consumer: ConsumerKey,
    by_id: BTreeMap<MemberId, Member>,
    assignment: Assignment,
    /// False until the consumer's scan has ended and `start_us` has passed. There are no turns before that.
    has_started: bool,
    start_us: u64,
}

/// The consequences of a change, which the caller must carry out.
#[derive(Debug, Default)]
pub(super) struct Notices {
    /// The members whose waiting polls may get turns.
    pub(super) woken: SmallVec<[MemberId; 2]>,
    /// The replies to waiting polls.
    pub(super) replies: SmallVec<[(ReplyTo, ConsumerReply); 1]>,
    /// The holders of the members that are gone.
    pub(super) gone: Vec<Holder>,
    /// The time at which [`Members::check_timeouts`] is due, if that should not wait for the regular sweep.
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
    /// The last time at which the member committed something, or had nothing to commit.
    progress_us: u64,
    /// The last time at which this group, as the member's home, had its progress sent to the other groups.
    announced_us: Option<u64>,
    /// A hash of the cursors in the last commit. A commit that repeats them is no progress.
    last_cursors_hash: Option<u64>,
}

impl Members {
    pub(super) fn new(group: &Group, consumer: ConsumerKey, has_peers: bool) -> Self {
        // The first member that reaches a new leader would otherwise get the streams of all others.
        let leader_state = group.leader_state.as_ref().filter(|_| has_peers && !consumer.id.is_temporary());
        Self {
            consumer,
            by_id: BTreeMap::new(),
            assignment: Assignment::new(group.id),
            has_started: false,
            start_us: leader_state.map_or(0, |leader_state| leader_state.since_us + NEW_LEADER_WAIT_US),
        }
    }

    pub(super) fn len(&self) -> usize {
        self.by_id.len()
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
        self.assignment.member_with(stream)
    }

    pub(super) fn received_end(&self, stream: StreamId) -> u64 {
        self.assignment.received_end(stream)
    }

    pub(super) fn statuses(&self) -> Vec<MemberStatus> {
        let status = |(id, member): (&MemberId, &Member)| MemberStatus {
            id: *id,
            name: member.session.name.clone(),
            uncommitted_streams: member.attachment.tenure.map_or(0, |tenure| self.assignment.holds_count(tenure)),
            is_stalled: member.attachment.tenure.is_none(),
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
        let mut member = Member::new(now_us, Attachment::new(attachment, self.consumer.id), session, holder);
        let mut interrupted = Vec::new();
        if let Some(mut earlier) = self.by_id.remove(&id) {
            earlier.end_poll(ConsumerReply::Detached, notices);
            interrupted = earlier.attachment.abandon_turns(&group.applied.streams, &mut self.assignment);
            member.succeed(&earlier);
        }
        let has_tenure = member.attachment.tenure.is_some();
        self.by_id.insert(id, member);
        if !has_tenure {
            self.admit(now_us, id, notices);
        }
        notices.woken.extend(interrupted.into_iter().filter_map(|stream| self.offer(stream)));
        self.start_if_ready(group, now_us, notices);
    }

    /// Records the end of a session.
    pub(super) fn close(&mut self, now_us: u64, id: MemberId, attachment: AttachmentId, notices: &mut Notices) {
        if let Some(member) = self.by_id.get_mut(&id).filter(|it| it.attachment.id == attachment && !it.is_closed) {
            member.close(now_us, ConsumerReply::Detached, &self.assignment, notices);
        }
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
            self.search_backlogs(notices);
        }
    }

    /// Records a commit of a member. Returns true if the other groups must learn of its progress.
    pub(super) fn on_heartbeat(&mut self, now_us: u64, id: MemberId, cursors_hash: Option<u64>) -> bool {
        let Some(member) = self.by_id.get_mut(&id) else { return false };
        member.heartbeat_us = now_us;
        if cursors_hash.is_none() || cursors_hash == member.last_cursors_hash {
            return false;
        }
        member.last_cursors_hash = cursors_hash;
        member.progress_us = now_us;
        let is_due = member.announced_us.is_none_or(|at_us| now_us >= at_us + member.announce_interval_us());
        if is_due {
            member.announced_us = Some(now_us);
        }
        is_due
    }

    pub(super) fn on_progress(&mut self, now_us: u64, id: MemberId) {
        if let Some(member) = self.by_id.get_mut(&id) {
            member.progress_us = now_us;
        }
    }

    /// Records the progress of the member that has a stream.
    pub(super) fn on_committed(&mut self, now_us: u64, stream: StreamId) {
        if let Some(id) = self.assignment.member_with(stream) {
            self.on_progress(now_us, id);
        }
    }

    /// Passes a stream that has changed to the member that has it. Returns that member if its poll must be served.
    pub(super) fn offer(&mut self, stream: &Stream) -> Option<MemberId> {
        if !self.has_started {
            return None;
        }
        let released_by = self.assignment.review(self.consumer.id, stream);
        let id = self.assignment.member_with(stream.id)?;
        if let Some(former) = released_by.filter(|former| *former != id).and_then(|it| self.by_id.get_mut(&it)) {
            former.attachment.forget(stream.id);
        }
        let member = self.by_id.get_mut(&id).expect("every candidate is a member");
        member.attachment.offer(stream, &self.assignment);
        member.wake().then_some(id)
    }

    /// Ends a turn, unless it has already ended.
    pub(super) fn end_turn(
        &mut self,
        streams: &StreamTable,
        id: MemberId,
        progress: TurnProgress,
        notices: &mut Notices,
    ) {
        let Some(member) = self.by_id.get_mut(&id) else { return };
        if let Some(stream) = member.attachment.end_turn(streams, &mut self.assignment, progress) {
            notices.woken.extend(self.offer(stream));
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

    pub(super) fn clear_woken(&mut self, id: MemberId) {
        if let Some(member) = self.by_id.get_mut(&id) {
            member.is_woken = false;
        }
    }

    /// Replies to the waiting poll of a member, if there are turns for it. Returns the number of streams visited.
    pub(super) fn serve(&mut self, group: &Group, now_us: u64, id: MemberId, notices: &mut Notices) -> usize {
        let Some(member) = self.by_id.get_mut(&id).filter(|_| self.has_started) else { return 0 };
        let (turns, visited_count) = member.attachment.take_turns(group, &mut self.assignment);
        if turns.is_empty() {
            // The search continues in a later step if it has reached its limit.
            notices.woken.extend(member.wake().then_some(id));
        } else {
            member.end_poll(ConsumerReply::Turns(turns), notices);
            member.gone_at_us = now_us + TurnPoll::IDLE_US_MAX;
        }
        visited_count
    }

    /// Removes the members that are gone, and takes the streams of those that are stalled.
    pub(super) fn check_timeouts(&mut self, group: &Group, now_us: u64, notices: &mut Notices) {
        self.start_if_ready(group, now_us, notices);
        let mut has_freed_streams = false;
        let is_gone =
            |_: &MemberId, member: &mut Member| member.attachment.poll.is_none() && now_us >= member.gone_at_us;
        for (_, member) in self.by_id.extract_if(.., is_gone) {
            member.attachment.tenure.into_iter().for_each(|tenure| self.assignment.remove(tenure));
            notices.gone.push(member.holder);
            has_freed_streams = planted!(true, HandoverLosesStream => false);
        }
        let has_others = self.by_id.len() > 1;
        let mut recovered = Vec::new();
        for (id, member) in &mut self.by_id {
            if has_others && member.session.home == Some(group.id) && member.is_silent(now_us) {
                member.close(now_us, ConsumerReply::Expired(Expiry::Silent), &self.assignment, notices);
            } else if member.attachment.poll.is_none() {
                notices.check_at(member.gone_at_us);
            }
            if member.attachment.tenure.is_some() {
                has_freed_streams |= member.check_commits(now_us, &mut self.assignment);
            } else if !member.is_overdue(now_us) || self.assignment.candidates_count() == 0 {
                recovered.push(*id);
            }
        }
        recovered.into_iter().for_each(|id| self.admit(now_us, id, notices));
        if has_freed_streams {
            self.search_backlogs(notices);
        }
    }

    /// Lets a member get streams.
    fn admit(&mut self, now_us: u64, id: MemberId, notices: &mut Notices) {
        let member = self.by_id.get_mut(&id).expect("the member exists");
        member.attachment.tenure = Some(self.assignment.add(now_us, id));
        member.progress_us = now_us;
        member.attachment.search_backlog();
        notices.woken.extend(member.wake().then_some(id));
    }

    /// Makes every member look for streams that it did not have before.
    fn search_backlogs(&mut self, notices: &mut Notices) {
        for (id, member) in &mut self.by_id {
            member.attachment.search_backlog();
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
            progress_us: now_us,
            announced_us: None,
            last_cursors_hash: None,
        }
    }

    /// Takes over the streams and the timeouts of the member's earlier attachment.
    fn succeed(&mut self, earlier: &Self) {
        self.holder = earlier.holder;
        self.attachment.tenure = earlier.attachment.tenure;
        self.progress_us = earlier.progress_us;
        if self.session.session == earlier.session.session {
            self.heartbeat_us = earlier.heartbeat_us;
        }
    }

    /// Returns true if the caller must queue the member to be served.
    fn wake(&mut self) -> bool {
        self.attachment.may_reply() && !std::mem::replace(&mut self.is_woken, true)
    }

    fn end_poll(&mut self, reply: ConsumerReply, notices: &mut Notices) {
        notices.replies.extend(self.attachment.poll.take().map(|poll| (poll.to, reply)));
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

    /// Applies the commit timeout. Returns true if that makes streams available.
    fn check_commits(&mut self, now_us: u64, assignment: &mut Assignment) -> bool {
        let Some(tenure) = self.attachment.tenure else { return false };
        if assignment.holds_count(tenure) == 0 {
            self.progress_us = now_us;
        }
        if self.is_overdue(now_us) && assignment.candidates_count() > 1 {
            assignment.remove(tenure);
            self.attachment.forget_all();
            return true;
        }
        // A member that commits a stream only after further records would otherwise stop that stream for ever.
        assignment.end_handovers(tenure, |since_us| now_us >= since_us + self.commit_timeout_us())
    }

    /// Returns true if the commit timeout has passed. A group learns of commits in other groups late, by up to the
    /// interval of the announcements.
    fn is_overdue(&self, now_us: u64) -> bool {
        now_us >= self.progress_us + self.commit_timeout_us() + self.announce_interval_us()
    }

    fn commit_timeout_us(&self) -> u64 {
        u64::from(self.session.commit_timeout_s) * 1_000_000
    }

    fn announce_interval_us(&self) -> u64 {
        self.commit_timeout_us() / 4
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
/// The time for which a new leader grants no turns. Sessions retry at least every 160 ms.
const NEW_LEADER_WAIT_US: u64 = 250_000;
