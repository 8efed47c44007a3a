//! A subscription's attachment to one group: attaching, polling, and the turns that it holds.
//!
//! Progress is reported by sending a new poll while the previous one waits. The group then replies to the previous one,
//! so no poll is cancelled and no granted turn has to be sent again. At most two polls are outstanding, which makes the
//! reports of one round trip share a request.
//!
//! After a grant, the next poll waits briefly for the first report. It would otherwise be replaced at once, and a lone
//! record would cost six peer messages instead of four.

use std::collections::{BTreeMap, VecDeque};

use model::planted_bugs::planted;
use model::{BasinId, Failure, GroupId};

use super::temporary::TemporaryConsumer;
use super::{SubscriptionEnd, SubscriptionSource, TurnRead};
use crate::event::{
    AttachmentId, Availability, ConsumerAction, ConsumerReply, Extension, Lane, MemberReport, MemberSession, Op, Reply,
    SessionNotice, Turn, TurnEnd, TurnPoll, TurnProgress,
};

/// A request of a subscription to the leader of one of its groups.
#[derive(Debug)]
pub struct Request {
    /// The value to pass back with the reply.
    pub id: RequestId,
    /// The operation.
    pub op: Op,
}

/// Identifies the purpose of a [`Request`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct RequestId {
    pub(super) group: GroupId,
    /// `None` for the commit of an unnamed subscription, which concerns all of its attachments to the group.
    attachment: Option<AttachmentId>,
    /// The number of reports that the group has received once it replies to this request.
    reports_count: u64,
}

/// The consequence of a reply for the whole session.
pub(super) enum Change {
    Nothing,
    /// The caller must call [`SessionAttachment::restart`].
    Detached,
    /// The group has a new leader or has forgotten the session, and does not know the member's long jobs.
    Attached,
    Reported(MemberReport),
    Ended(SubscriptionEnd),
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Phase {
    /// An unnamed subscription installs its temporary consumer.
    Installing,
    /// The group is a storage class without streams. The session tries again at intervals.
    Unused,
    Attaching,
    Attached,
}

/// The session's state for one group.
#[derive(Debug)]
pub(super) struct SessionAttachment {
    group: GroupId,
    id: AttachmentId,
    member: MemberSession,
    /// `None` for a named consumer.
    temporary: Option<TemporaryConsumer>,
    phase: Phase,
    /// The number of requests without a reply, apart from a commit.
    outstanding_count: usize,
    /// The number of consecutive failures, and the time of the first.
    failures: Option<(u32, u64)>,
    retry_at_us: u64,
    /// The time before which a poll is sent only if it has something to report.
    idle_poll_at_us: u64,
    received_count: u64,
    lanes: [LaneTurns; 2],
    /// The number of the latest notice, and the turns that it has recalled.
    notices_seen: u64,
    recalled_below: u64,
    /// The extension for the next poll, if one is due.
    extension: Option<Extension>,
    /// The time at which the session announced that the member is busy, while the polls repeat that.
    busy_us: Option<u64>,
    /// The turns whose streams must wait for the member, each with the time at which it is given back anyway.
    parked: VecDeque<(u64, TurnProgress)>,
    /// The ends of turns that are reported later, by time and turn number.
    postponed: BTreeMap<(u64, u64), TurnEnd>,
    /// The reports that the group has not confirmed. The first has the number `confirmed_count`.
    reports: VecDeque<TurnProgress>,
    confirmed_count: u64,
    /// The number of reports that are confirmed or on their way.
    sent_count: u64,
    /// For each lane, true while the group is in the session's queue of groups with turns.
    pub(super) is_listed: [bool; 2],
}

/// The turns that the session holds in one lane.
#[derive(Debug, Default)]
struct LaneTurns {
    queued: VecDeque<Turn>,
    reading_count: usize,
    parked_count: usize,
}

impl SessionAttachment {
    /// Creates an attachment that sends its first request at `at_us`.
    pub(super) fn new(
        at_us: u64,
        group: GroupId,
        id: AttachmentId,
        basin: BasinId,
        source: &SubscriptionSource,
    ) -> Self {
        match source {
            SubscriptionSource::Named(member) => Self::attaching(at_us, group, id, member.clone()),
            SubscriptionSource::Unnamed(prefix) => {
                let temporary = TemporaryConsumer::new(basin, id.0, prefix.clone());
                let attachment = Self::attaching(at_us, group, id, temporary.member());
                Self { temporary: Some(temporary), phase: Phase::Installing, ..attachment }
            }
        }
    }

    /// Forgets all turns, and attaches again at `at_us`.
    pub(super) fn restart(&mut self, at_us: u64, id: AttachmentId) {
        let attachment = Self::attaching(at_us, self.group, id, self.member.clone());
        *self = Self { temporary: self.temporary.take(), is_listed: self.is_listed, ..attachment };
    }

    fn attaching(at_us: u64, group: GroupId, id: AttachmentId, member: MemberSession) -> Self {
        Self {
            group,
            id,
            member,
            temporary: None,
            phase: Phase::Attaching,
            outstanding_count: 0,
            failures: None,
            retry_at_us: at_us,
            idle_poll_at_us: 0,
            received_count: 0,
            lanes: Default::default(),
            notices_seen: 0,
            recalled_below: 0,
            extension: None,
            busy_us: None,
            parked: VecDeque::new(),
            postponed: BTreeMap::new(),
            reports: VecDeque::new(),
            confirmed_count: 0,
            sent_count: 0,
            is_listed: [false; 2],
        }
    }

    pub(super) const fn id(&self) -> AttachmentId {
        self.id
    }

    pub(super) const fn retry_at_us(&self) -> u64 {
        self.retry_at_us
    }

    pub(super) fn queued_count(&self) -> usize {
        self.lanes.iter().map(|lane| lane.queued.len()).sum()
    }

    pub(super) fn uncommitted_count(&self) -> usize {
        self.temporary.as_ref().map_or(0, TemporaryConsumer::uncommitted_count)
    }

    /// Returns the times at which a delayed poll, or the commit of an unnamed subscription, becomes due.
    pub(super) fn deadlines_us(&self) -> impl Iterator<Item = u64> {
        self.temporary.as_ref().and_then(TemporaryConsumer::commit_at_us).into_iter().chain([self.idle_poll_at_us])
    }

    /// Returns true if no record that is appended from now on can go unnoticed, and the next gets a turn at once.
    pub(super) const fn has_started(&self) -> bool {
        matches!(self.phase, Phase::Attached | Phase::Unused)
    }

    /// Returns true if the group's leader has the session, and replies to it.
    pub(super) fn is_reachable(&self) -> bool {
        self.phase == Phase::Attached && self.failures.is_none()
    }

    pub(super) fn has_sent(&self, request: RequestId) -> bool {
        request.attachment.is_none_or(|id| id == self.id)
    }

    /// Returns true if an unnamed subscription has not reached the group for too long.
    pub(super) fn is_lost(&self, now_us: u64) -> bool {
        self.temporary.is_some() && self.failures.is_some_and(|(_, since_us)| now_us >= since_us + UNREACHABLE_US_MAX)
    }

    /// Returns true if a turn of a lane may be read now.
    pub(super) fn has_turn(&self, lane: Lane) -> bool {
        let is_full = self.temporary.as_ref().is_some_and(TemporaryConsumer::is_full);
        let LaneTurns { queued, reading_count, .. } = &self.lanes[lane as usize];
        !queued.is_empty() && *reading_count < READS_MAX && !is_full
    }

    pub(super) const fn is_reading(&self, lane: Lane) -> bool {
        self.lanes[lane as usize].reading_count > 0
    }

    /// Returns the number of turns that are held in the slow lane, apart from the queued probes.
    pub(super) fn tiered_turns_count(&self) -> usize {
        let LaneTurns { queued, reading_count, .. } = &self.lanes[Lane::Slow as usize];
        reading_count + queued.iter().filter(|turn| !turn.retry.is_probe()).count()
    }

    /// Removes the next turn. The caller must pass it to [`Self::start_read`] or [`Self::park`].
    pub(super) fn take_turn(&mut self, lane: Lane) -> Option<Turn> {
        self.has_turn(lane).then(|| self.lanes[lane as usize].queued.pop_front())?
    }

    pub(super) const fn start_read(&mut self, lane: Lane) {
        self.lanes[lane as usize].reading_count += 1;
    }

    /// Gives a turn back at `at_us`, or with [`Self::unpark`]. Its stream then gets a new turn with current numbers.
    pub(super) fn park(&mut self, at_us: u64, turn: &Turn) {
        self.parked.push_back((at_us, unread(turn)));
        self.lanes[turn.lane as usize].parked_count += 1;
    }

    /// Gives back all parked turns. Returns true if there were any.
    pub(super) fn unpark(&mut self) -> bool {
        let has_parked = !self.parked.is_empty();
        self.reports.extend(self.parked.drain(..).map(|(_, progress)| progress));
        self.lanes.iter_mut().for_each(|lane| lane.parked_count = 0);
        has_parked
    }

    /// Sends an extension with the next poll, unless it is empty. Returns true if a poll is due for it.
    pub(super) fn extend(&mut self, extension: Extension) -> bool {
        if extension != Extension::default() || self.extension.is_some() {
            self.extension = Some(extension);
        }
        self.extension.is_some()
    }

    /// Records whether the member is busy. Returns true if a poll is due for that.
    ///
    /// The session announces that to the group only if it has granted turns, so a long job costs nothing in the other
    /// groups. It then gets those turns back, and grants them again if no other member is ready.
    pub(super) fn set_busy(&mut self, now_us: u64, is_busy: bool) -> bool {
        if !is_busy && self.busy_us.take().is_some() {
            self.extension.get_or_insert_default();
            return true;
        }
        let is_known = self.busy_us.is_some_and(|announced_us| now_us < announced_us + Availability::BUSY_US_MAX / 2);
        if !is_busy || is_known || self.queued_count() == 0 {
            return false;
        }
        self.busy_us = Some(now_us);
        self.reports.extend(self.lanes.iter_mut().flat_map(|lane| lane.queued.drain(..)).map(|turn| unread(&turn)));
        true
    }

    /// Returns true if the leader has recalled a turn, so that it must yield no events.
    pub(super) const fn is_recalled(&self, read: &TurnRead) -> bool {
        read.number < self.recalled_below
    }

    /// Ends a turn that was read. The group learns of it at `at_us`.
    pub(super) fn end_turn(&mut self, at_us: u64, read: &TurnRead, end: TurnEnd) {
        self.lanes[read.lane as usize].reading_count -= 1;
        if let Some(temporary) = &mut self.temporary
            && let TurnEnd::At(end_seq_num) = end
            && end_seq_num > read.seq_num
        {
            temporary.on_delivered(at_us, read.stream_key().1, end_seq_num);
        }
        self.postponed.insert((at_us, read.number), end);
    }

    /// Returns the next request, if one is due. The attachment holds at most `turns_max` turns.
    pub(super) fn next_request(&mut self, now_us: u64, turns_max: usize) -> Option<Request> {
        while let Some(entry) = self.postponed.first_entry().filter(|entry| entry.key().0 <= now_us) {
            let ((_, turn), end) = entry.remove_entry();
            self.reports.push_back(TurnProgress { turn, end });
        }
        if self.parked.front().is_some_and(|(at_us, _)| *at_us <= now_us) {
            self.unpark();
        }
        if now_us < self.retry_at_us {
            return None;
        }
        // A new attachment starts at the committed positions, so they must include everything that was delivered.
        let must_flush =
            planted!(self.phase == Phase::Attaching, UnnamedAttachesAgain => false) && self.uncommitted_count() > 0;
        if let Some(commit) = self.temporary.as_mut().and_then(|temporary| temporary.next_commit(now_us, must_flush)) {
            let request = self.request(commit);
            return Some(Request { id: RequestId { attachment: None, ..request.id }, ..request });
        }
        // After a failure, only the reply to a replaced poll shows that an idle group is reachable again.
        let has_reports = self.sent_count < self.confirmed_count + self.reports.len() as u64;
        let has_news = has_reports || self.extension.is_some() || self.failures.is_some();
        let outstanding_max = if self.phase == Phase::Attached && has_news { 2 } else { 1 };
        if must_flush || self.outstanding_count >= outstanding_max || (!has_news && now_us < self.idle_poll_at_us) {
            return None;
        }
        let action = match (self.phase, &self.temporary) {
            (Phase::Installing | Phase::Unused, Some(temporary)) => temporary.installation(),
            (Phase::Installing | Phase::Unused | Phase::Attaching, _) => {
                ConsumerAction::Attach(self.id, self.member.clone())
            }
            (Phase::Attached, _) => ConsumerAction::Poll(self.poll(turns_max)),
        };
        self.outstanding_count += 1;
        self.idle_poll_at_us = 0;
        Some(self.request(action))
    }

    pub(super) fn on_reply(&mut self, now_us: u64, request: RequestId, reply: Reply) -> Change {
        if request.attachment.is_none() {
            return self.on_commit_reply(now_us, &reply);
        }
        self.outstanding_count -= 1;
        let is_unnamed = self.temporary.is_some();
        match (self.phase, reply) {
            (Phase::Installing | Phase::Unused, Reply::Done) if is_unnamed => self.enter(Phase::Attaching),
            (Phase::Attaching | Phase::Unused, Reply::Done) => {
                self.enter(Phase::Attached);
                return Change::Attached;
            }
            (Phase::Attached, Reply::Consumer(ConsumerReply::Notice(notice))) => {
                return self.on_notice(request, notice);
            }
            (Phase::Attached, Reply::Consumer(ConsumerReply::Turns(turns))) => {
                return self.on_turns(now_us, request, turns);
            }
            (Phase::Attaching, Reply::Consumer(ConsumerReply::NotInstalled)) if is_unnamed => {
                return Change::Ended(SubscriptionEnd::Lost);
            }
            (Phase::Installing | Phase::Unused, Reply::Consumer(ConsumerReply::UnusedClass)) => self.on_unused(now_us),
            (Phase::Attaching, Reply::Consumer(ConsumerReply::UnusedClass)) if !is_unnamed => self.on_unused(now_us),
            (_, Reply::Consumer(ConsumerReply::Detached)) => return Change::Detached,
            (_, Reply::Consumer(ConsumerReply::AtLimit)) => return Change::Ended(SubscriptionEnd::AtLimit),
            (_, Reply::Consumer(ConsumerReply::Expired(why))) => return Change::Ended(SubscriptionEnd::Expired(why)),
            (_, Reply::Failed(failure @ Failure::Rejected(_))) => {
                return Change::Ended(SubscriptionEnd::Failed(failure));
            }
            // This includes a group without the named consumer. After a restore, the reconciler installs it again.
            _ => self.back_off(now_us),
        }
        Change::Nothing
    }

    /// Returns the request that releases the session's state in the group, if it may have any.
    pub(super) fn detach(&self) -> Option<Request> {
        let action = match &self.temporary {
            Some(_) => ConsumerAction::Uninstall(self.member.key.consumer),
            // The leader must know the last deliveries, because one of them may have killed the member.
            None => {
                let postponed =
                    self.postponed.iter().map(|((_, turn), end)| TurnProgress { turn: *turn, end: end.clone() });
                let parked = self.parked.iter().map(|(_, progress)| progress.clone());
                let queued = self.lanes.iter().flat_map(|lane| &lane.queued).map(unread);
                let progress = self.reports.iter().cloned().chain(postponed).chain(parked).chain(queued);
                ConsumerAction::Detach(self.member.key, self.id, progress.take(TurnPoll::OPEN_TURNS_MAX).collect())
            }
        };
        (self.phase != Phase::Unused).then(|| self.request(action))
    }

    fn on_commit_reply(&mut self, now_us: u64, reply: &Reply) -> Change {
        let temporary = self.temporary.as_mut().expect("only an unnamed subscription commits");
        let is_committed = matches!(reply, Reply::Consumer(ConsumerReply::Committed { .. }));
        temporary.end_commit(now_us, is_committed);
        if matches!(reply, Reply::Consumer(ConsumerReply::NotInstalled) | Reply::Failed(Failure::Rejected(_))) {
            return Change::Ended(SubscriptionEnd::Lost);
        }
        if self.phase == Phase::Attaching && !is_committed {
            self.back_off(now_us);
        }
        Change::Nothing
    }

    fn on_unused(&mut self, now_us: u64) {
        self.enter(Phase::Unused);
        self.retry_at_us = now_us + UNUSED_CHECK_US;
        if let Some(temporary) = &mut self.temporary {
            temporary.start_at_earliest();
            self.member = temporary.member();
        }
    }

    fn poll(&mut self, turns_max: usize) -> TurnPoll {
        let progress: Vec<_> = self.reports.iter().take(TurnPoll::OPEN_TURNS_MAX).cloned().collect();
        self.sent_count = self.confirmed_count + progress.len() as u64;
        let room = |lane: Lane, turns_max: usize, returning_count: usize| {
            let LaneTurns { queued, reading_count, .. } = &self.lanes[lane as usize];
            let room = turns_max.saturating_sub(queued.len() + reading_count + returning_count);
            u32::try_from(room).expect("at most OPEN_TURNS_MAX")
        };
        let slow_max = if self.temporary.is_some() { 0 } else { turns_max.min(SLOW_TURNS_MAX) };
        let fast_max = turns_max.min(TurnPoll::OPEN_TURNS_MAX - slow_max);
        let mut extension = self.extension.take().unwrap_or_default();
        if self.busy_us.is_some() {
            extension.availability = extension.availability.max(Availability::Busy);
        }
        TurnPoll {
            member: self.member.key,
            attachment: self.id,
            received: self.received_count,
            progress,
            turns_max: room(Lane::Fast, fast_max, self.postponed.len()),
            // Probes that wait for a long one would otherwise take the places of the fast lane.
            slow_turns_max: room(Lane::Slow, slow_max, self.lanes[Lane::Slow as usize].parked_count),
            notices_seen: self.notices_seen,
            extension,
        }
    }

    fn request(&self, action: ConsumerAction) -> Request {
        let id = RequestId { group: self.group, attachment: Some(self.id), reports_count: self.sent_count };
        Request { id, op: Op::consumer(self.group, action) }
    }

    const fn enter(&mut self, phase: Phase) {
        self.phase = phase;
        self.failures = None;
    }

    fn on_turns(&mut self, now_us: u64, request: RequestId, turns: Vec<Turn>) -> Change {
        if let Some((temporary, turn)) = self.temporary.as_mut().zip(turns.last())
            && !temporary.accept_term(turn.term)
        {
            return Change::Ended(SubscriptionEnd::Lost);
        }
        self.confirm(request);
        // Two outstanding polls can both return a turn.
        for turn in turns {
            let is_new = turn.number == self.received_count;
            self.received_count += u64::from(is_new);
            if planted!(is_new, TurnReadTwice => true) {
                self.idle_poll_at_us = now_us + REPORT_WAIT_US;
                self.accept(turn);
            }
        }
        Change::Nothing
    }

    fn on_notice(&mut self, request: RequestId, notice: SessionNotice) -> Change {
        self.confirm(request);
        self.notices_seen = self.notices_seen.max(notice.number);
        if notice.recalled_below > self.recalled_below {
            self.recalled_below = notice.recalled_below;
            self.unpark();
            let queued: Vec<_> = self.lanes.iter_mut().flat_map(|lane| lane.queued.drain(..)).collect();
            queued.into_iter().for_each(|turn| self.accept(turn));
        }
        notice.report.map_or(Change::Nothing, Change::Reported)
    }

    /// Queues a turn, or gives it back if it is recalled.
    fn accept(&mut self, turn: Turn) {
        if turn.number < self.recalled_below {
            self.reports.push_back(unread(&turn));
        } else {
            self.lanes[turn.lane as usize].queued.push_back(turn);
        }
    }

    /// Records that the group has replied to a poll.
    fn confirm(&mut self, request: RequestId) {
        self.failures = None;
        while self.confirmed_count < request.reports_count {
            self.reports.pop_front();
            self.confirmed_count += 1;
        }
    }

    fn back_off(&mut self, now_us: u64) {
        let (count, _) = self.failures.get_or_insert((0, now_us));
        self.retry_at_us = now_us + (RETRY_US_MIN << (*count).min(RETRY_DOUBLINGS_MAX));
        *count = count.saturating_add(1);
        self.sent_count = self.confirmed_count;
    }
}

const fn unread(turn: &Turn) -> TurnProgress {
    TurnProgress { turn: turn.number, end: TurnEnd::At(turn.seq_num) }
}

/// The time for which a poll waits for the first report after a grant. It covers a read in another zone, and limits the
/// delay that a slow read causes for the other streams of its group.
pub(super) const REPORT_WAIT_US: u64 = 3_000;
/// Maximum concurrent reads of one group in one lane, so that a group whose reads hang leaves room for the others.
const READS_MAX: usize = 32;
/// Maximum turns of one group in the slow lane. They leave most of [`TurnPoll::OPEN_TURNS_MAX`] to the fast one.
const SLOW_TURNS_MAX: usize = 2 * READS_MAX;
/// The time for which an unnamed subscription retries its requests. A leader keeps its temporary consumer for longer.
const UNREACHABLE_US_MAX: u64 = 20_000_000;
/// The interval at which a session checks whether a storage class has come into use.
const UNUSED_CHECK_US: u64 = 1_000_000;
/// The pause after the first failure. It doubles with each further one, up to 160 ms.
const RETRY_US_MIN: u64 = 10_000;
const RETRY_DOUBLINGS_MAX: u32 = 4;
