//! A subscription's attachment to one group: attaching, polling, and the turns that it holds.
//!
//! Progress is reported by sending a new poll while the previous one waits. The group then replies to the previous one,
//! so no poll is cancelled and no granted turn has to be sent again. At most two polls are outstanding, which makes the
//! reports of one round trip share a request.

use std::collections::{BTreeMap, VecDeque};

use model::planted_bugs::planted;
use model::{BasinId, Failure, GroupId};

use super::temporary::TemporaryConsumer;
use super::{SubscriptionEnd, SubscriptionSource, TurnRead};
use crate::event::{
    AttachmentId, ConsumerAction, ConsumerReply, MemberSession, Op, Reply, Turn, TurnPoll, TurnProgress,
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
    received_count: u64,
    queued: VecDeque<Turn>,
    reading_count: usize,
    /// The ends of turns that are reported later, by time and turn number.
    postponed: BTreeMap<(u64, u64), Option<u64>>,
    /// The reports that the group has not confirmed. The first has the number `confirmed_count`.
    reports: VecDeque<TurnProgress>,
    confirmed_count: u64,
    /// The number of reports that are confirmed or on their way.
    sent_count: u64,
    /// True while the group is in the session's queue of groups with turns.
    pub(super) is_listed: bool,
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

    const fn attaching(at_us: u64, group: GroupId, id: AttachmentId, member: MemberSession) -> Self {
        Self {
            group,
            id,
            member,
            temporary: None,
            phase: Phase::Attaching,
            outstanding_count: 0,
            failures: None,
            retry_at_us: at_us,
            received_count: 0,
            queued: VecDeque::new(),
            reading_count: 0,
            postponed: BTreeMap::new(),
            reports: VecDeque::new(),
            confirmed_count: 0,
            sent_count: 0,
            is_listed: false,
        }
    }

    pub(super) const fn id(&self) -> AttachmentId {
        self.id
    }

    pub(super) const fn retry_at_us(&self) -> u64 {
        self.retry_at_us
    }

    pub(super) fn queued_count(&self) -> usize {
        self.queued.len()
    }

    pub(super) fn uncommitted_count(&self) -> usize {
        self.temporary.as_ref().map_or(0, TemporaryConsumer::uncommitted_count)
    }

    /// Returns the time at which an unnamed subscription commits next, if it has anything to commit.
    pub(super) fn commit_at_us(&self) -> Option<u64> {
        self.temporary.as_ref()?.commit_at_us()
    }

    /// Returns true if no record that is appended from now on can go unnoticed, and the next gets a turn at once.
    pub(super) const fn has_started(&self) -> bool {
        matches!(self.phase, Phase::Attached | Phase::Unused)
    }

    pub(super) fn has_sent(&self, request: RequestId) -> bool {
        request.attachment.is_none_or(|id| id == self.id)
    }

    /// Returns true if an unnamed subscription has not reached the group for too long.
    pub(super) fn is_lost(&self, now_us: u64) -> bool {
        self.temporary.is_some() && self.failures.is_some_and(|(_, since_us)| now_us >= since_us + UNREACHABLE_US_MAX)
    }

    /// Returns true if a turn may be read now.
    pub(super) fn has_turn(&self) -> bool {
        let is_full = self.temporary.as_ref().is_some_and(TemporaryConsumer::is_full);
        !self.queued.is_empty() && self.reading_count < READS_MAX && !is_full
    }

    pub(super) fn take_turn(&mut self) -> Option<Turn> {
        if !self.has_turn() {
            return None;
        }
        self.reading_count += 1;
        self.queued.pop_front()
    }

    /// Ends a turn that was taken. The group learns of it at `at_us`.
    pub(super) fn end_turn(&mut self, at_us: u64, read: &TurnRead, next_seq_num: Option<u64>) {
        self.reading_count -= 1;
        self.postponed.insert((at_us, read.number), next_seq_num);
        if let Some(temporary) = &mut self.temporary
            && let Some(end_seq_num) = next_seq_num.filter(|end| *end > read.seq_num)
        {
            temporary.on_delivered(at_us, read.target.stream_id.expect("a turn has the ID of its stream"), end_seq_num);
        }
    }

    /// Returns the next request, if one is due. The attachment holds at most `turns_max` turns.
    pub(super) fn next_request(&mut self, now_us: u64, turns_max: usize) -> Option<Request> {
        while let Some(entry) = self.postponed.first_entry().filter(|entry| entry.key().0 <= now_us) {
            let ((_, turn), next_seq_num) = entry.remove_entry();
            self.reports.push_back(TurnProgress { turn, next_seq_num });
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
        let has_news = self.sent_count < self.confirmed_count + self.reports.len() as u64 || self.failures.is_some();
        let outstanding_max = if self.phase == Phase::Attached && has_news { 2 } else { 1 };
        if must_flush || self.outstanding_count >= outstanding_max {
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
            (Phase::Attaching | Phase::Unused, Reply::Done) => self.enter(Phase::Attached),
            (Phase::Attached, Reply::Consumer(ConsumerReply::Turns(turns))) => return self.on_turns(request, turns),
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
            None => ConsumerAction::Detach(self.member.key, self.id),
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
        let progress: Vec<_> = self.reports.iter().copied().take(TurnPoll::OPEN_TURNS_MAX).collect();
        self.sent_count = self.confirmed_count + progress.len() as u64;
        let room = turns_max.saturating_sub(self.queued.len() + self.reading_count + self.postponed.len());
        let turns_max = u32::try_from(room).expect("at most OPEN_TURNS_MAX");
        TurnPoll { member: self.member.key, attachment: self.id, received: self.received_count, progress, turns_max }
    }

    fn request(&self, action: ConsumerAction) -> Request {
        let id = RequestId { group: self.group, attachment: Some(self.id), reports_count: self.sent_count };
        Request { id, op: Op::consumer(self.group, action) }
    }

    const fn enter(&mut self, phase: Phase) {
        self.phase = phase;
        self.failures = None;
    }

    fn on_turns(&mut self, request: RequestId, turns: Vec<Turn>) -> Change {
        if let Some((temporary, turn)) = self.temporary.as_mut().zip(turns.last())
            && !temporary.accept_term(turn.term)
        {
            return Change::Ended(SubscriptionEnd::Lost);
        }
        self.failures = None;
        while self.confirmed_count < request.reports_count {
            self.reports.pop_front();
            self.confirmed_count += 1;
        }
        // Two outstanding polls can both return a turn.
        for turn in turns {
            let is_new = turn.number == self.received_count;
            self.received_count += u64::from(is_new);
            if planted!(is_new, TurnReadTwice => true) {
                self.queued.push_back(turn);
            }
        }
        Change::Nothing
    }

    fn back_off(&mut self, now_us: u64) {
        let (count, _) = self.failures.get_or_insert((0, now_us));
        self.retry_at_us = now_us + (RETRY_US_MIN << (*count).min(RETRY_DOUBLINGS_MAX));
        *count = count.saturating_add(1);
        self.sent_count = self.confirmed_count;
    }
}

/// Maximum concurrent reads of one group, so that a group whose reads hang leaves room for the others.
const READS_MAX: usize = 32;
/// The time for which an unnamed subscription retries its requests. A leader keeps its temporary consumer for longer.
const UNREACHABLE_US_MAX: u64 = 20_000_000;
/// The interval at which a session checks whether a storage class has come into use.
const UNUSED_CHECK_US: u64 = 1_000_000;
/// The pause after the first failure. It doubles with each further one, up to 160 ms.
const RETRY_US_MIN: u64 = 10_000;
const RETRY_DOUBLINGS_MAX: u32 = 4;
