//! A subscription session: the worker's side of following all streams under a prefix.
//!
//! The session attaches to each of its groups, and keeps a poll waiting there. A poll grants *turns*: a stream and a
//! position. The session reads each turn once, converts the reply into events, and reports its progress with the next
//! poll. A stream has one turn at a time, so its events are in order. Groups alternate, so none can starve another.
//!
//! The session of a named consumer is one of its members. Its client commits, and a window limits the work that the
//! client has not finished. An unnamed subscription installs a temporary consumer in each group, and commits by itself.
//!
//! [`Subscription`] is a pure state machine. The server and the simulator take requests and reads from it, and report
//! the result of each. They decide how many reads run at once, and how large those are.
//! See docs/contributors/design/subscriptions.md and docs/contributors/design/tier.md#sweeps.

mod attachment;
mod events;
mod member;
mod probes;
mod sweeps;
mod temporary;
#[cfg(test)]
mod tests;
mod window;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::num::NonZeroU32;

use model::claim::CreateToken;
use model::consumer::{Delivery, EventOrigin, FailureReason};
use model::planted_bugs::planted;
use model::{BasinId, BasinName, Failure, GroupId, Holder, NamePrefix, Rejected, StreamId, Unavailable};

use self::attachment::{Change, SessionAttachment};
pub use self::attachment::{Request, RequestId};
use self::events::events_of;
pub use self::events::{BatchEvent, Event};
use self::member::MemberFlow;
use self::sweeps::{ANTICIPATION_US, SweepScheduler};
use crate::event::{
    AttachmentId, Expiry, Follow, Lane, MemberReport, MemberSession, ReadLimits, ReadReply, Reply, Retry, Target, Turn,
    TurnEnd, TurnPoll,
};

/// The parameters of a session.
#[derive(Debug, Clone)]
pub struct SubscriptionConfig {
    /// The ID of the basin.
    pub basin_id: BasinId,
    /// The name of the basin.
    pub basin: BasinName,
    /// The streams that the session follows.
    pub source: SubscriptionSource,
    /// True if the events include command records, such as fences and trims.
    pub includes_commands: bool,
    /// The most records in one event of a member, if it has set a limit.
    pub event_records_max: Option<NonZeroU32>,
    /// A random number, from which the IDs of the attachments and temporary consumers count up.
    pub first_id: u64,
}

/// The streams that a session follows.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum SubscriptionSource {
    /// A member's share of the streams of a named consumer, from their committed positions.
    Named(MemberSession),
    /// The streams whose names have this prefix, from now on.
    Unnamed(NamePrefix),
}

/// The IDs of streams are unique only within their group.
type StreamKey = (GroupId, StreamId);

/// The reason why a session has ended.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum SubscriptionEnd {
    /// The session of a member has expired.
    Expired(Expiry),
    /// The member has reported more finished work than its session has sent.
    FalseReport {
        /// The reported weight.
        finished: u64,
        /// The weight of the session's events.
        sent: u64,
    },
    /// The session of a member has reached no data group for several seconds. Another node may do better.
    CutOff,
    /// A group has no room for another member or unnamed subscription.
    AtLimit,
    /// The subscription is unnamed, and cannot continue without skipping records.
    Lost,
    /// The subscription could not start, or a group has rejected it.
    Failed(Failure),
}

/// A turn that the caller must read, and then return to the [`Subscription`] exactly once.
#[derive(Debug, Clone)]
pub struct TurnRead {
    /// The stream, with its ID.
    pub target: Target,
    /// The first sequence number to read.
    pub seq_num: u64,
    /// The sequence number of the stream's tail when the turn was granted. It is greater than `seq_num`.
    pub tail_seq_num: u64,
    /// See [`Turn::term`](crate::event::Turn::term).
    pub term: u32,
    /// See [`Turn::generation`](crate::event::Turn::generation).
    pub generation: u32,
    /// The most records that the read may return. Only a member's turn has this limit.
    pub records_max: Option<u64>,
    /// The lane whose limits apply to the read.
    pub lane: Lane,
    retry: Retry,
    is_at_position: bool,
    attachment: AttachmentId,
    number: u64,
}

/// An event that the caller must send to the client.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SessionEvent {
    /// Its content.
    pub event: Event,
    /// For a member: the fields that the event carries, and those that its cursor must bring back.
    pub delivery: Option<(Delivery, EventOrigin)>,
}

impl TurnRead {
    /// Returns `limits`, lowered to what the turn may deliver.
    #[must_use]
    pub fn limit(&self, limits: ReadLimits) -> ReadLimits {
        ReadLimits { count: limits.count.into_iter().chain(self.records_max).min(), ..limits }
    }

    const fn stream_key(&self) -> StreamKey {
        (self.target.group, self.target.stream_id.expect("a turn has the ID of its stream"))
    }

    /// Returns the request that reads the turn. It is a follow, which needs no ReadIndex round below the tail.
    /// `limits` must come from [`Self::limit`].
    #[must_use]
    pub fn follow(&self, limits: ReadLimits) -> Follow {
        let limits = ReadLimits { reports_trim_point: true, ..limits };
        Follow { target: self.target.clone(), from_seq_num: self.seq_num, limits }
    }
}

/// The state of one session.
#[derive(Debug)]
pub struct Subscription {
    config: SubscriptionConfig,
    groups: BTreeMap<GroupId, SessionAttachment>,
    /// The times at which groups may have a request to send, in microseconds.
    wakeups: BTreeSet<(u64, GroupId)>,
    /// For each lane, the groups that may have a turn to read, in the order in which they are served. None is listed
    /// twice.
    ready: [VecDeque<GroupId>; 2],
    sweeps: SweepScheduler,
    /// `None` for an unnamed subscription.
    flow: Option<MemberFlow>,
    /// The time of the next check of a member's timeouts.
    tick_at_us: u64,
    /// The last time at which such a check found a reachable data group.
    reachable_us: u64,
    /// The groups for which the start waits.
    starting: BTreeSet<GroupId>,
    start_deadline_us: u64,
    /// The number of turns that have been granted and not yet been given to the caller.
    queued_count: usize,
    uncommitted_count: usize,
    /// The most turns that the session holds in one group, if it has few groups.
    group_turns_max: usize,
    next_id: u64,
    end: Option<SubscriptionEnd>,
}

impl Subscription {
    /// Creates a session that follows the streams of `groups`.
    #[must_use]
    pub fn new(now_us: u64, config: SubscriptionConfig, groups: &[GroupId]) -> Self {
        let event_records_max = config.event_records_max.map_or(u64::MAX, |count| count.get().into());
        let flow = match &config.source {
            SubscriptionSource::Named(member) => Some(MemberFlow::new(now_us, member, event_records_max)),
            SubscriptionSource::Unnamed(_) => None,
        };
        let mut subscription = Self {
            next_id: config.first_id,
            config,
            groups: BTreeMap::new(),
            wakeups: BTreeSet::new(),
            ready: Default::default(),
            sweeps: SweepScheduler::new(GROUP_TURNS_MIN),
            flow,
            tick_at_us: now_us + TICK_US,
            reachable_us: now_us,
            starting: groups.iter().copied().collect(),
            start_deadline_us: now_us + START_US_MAX,
            queued_count: 0,
            uncommitted_count: 0,
            group_turns_max: TurnPoll::OPEN_TURNS_MAX,
            end: None,
        };
        groups.iter().for_each(|group| subscription.follow(now_us, *group));
        subscription
    }

    /// Lowers the number of turns that the session holds in each group, to at least 1. The simulator does this to make
    /// a few streams compete for turns.
    #[must_use]
    pub fn with_group_turns_max(mut self, turns_max: usize) -> Self {
        self.group_turns_max = turns_max.clamp(1, TurnPoll::OPEN_TURNS_MAX);
        self.sweeps = SweepScheduler::new(GROUP_TURNS_MIN.min(self.group_turns_max));
        self
    }

    /// Follows `group` too, unless the session does already. An unnamed subscription is lost instead, because it cannot
    /// determine which of the group's records were appended since the start.
    ///
    /// The group is a class shard that some node lacked, until that node restarted with other settings.
    pub fn add_group(&mut self, now_us: u64, group: GroupId) {
        if self.groups.contains_key(&group) {
            return;
        }
        if self.is_named() { self.follow(now_us, group) } else { self.finish(SubscriptionEnd::Lost) }
    }

    /// Returns true once the session delivers every record that is appended from now on.
    ///
    /// An unnamed subscription needs all of its groups for that. A named one only waits for a first reply from each, so
    /// that one unavailable group does not block the others.
    #[must_use]
    pub fn has_started(&self) -> bool {
        self.starting.is_empty()
    }

    /// Returns the reason why the session has ended, if it has. It then yields no further requests, reads or events.
    #[must_use]
    pub const fn end(&self) -> Option<&SubscriptionEnd> {
        self.end.as_ref()
    }

    /// Returns the time in microseconds by which [`Self::next_request`] must be called again. It must also be called
    /// after any other method that changes the session.
    #[must_use]
    pub fn deadline_us(&self) -> Option<u64> {
        let start_us = (!self.has_started()).then_some(self.start_deadline_us);
        let tick_us = self.is_named().then_some(self.tick_at_us);
        self.wakeups.first().map(|(at_us, _)| *at_us).into_iter().chain(start_us).chain(tick_us).min()
    }

    /// Returns the number of turns that wait to be read. It is bounded by the number of groups.
    #[must_use]
    pub const fn queued_count(&self) -> usize {
        self.queued_count
    }

    /// Returns the number of streams whose deliveries an unnamed subscription has yet to commit. It is bounded by the
    /// number of groups.
    #[must_use]
    pub const fn uncommitted_count(&self) -> usize {
        self.uncommitted_count
    }

    /// Returns the next request to send to the leader of its group. Its reply, or the failure to send it, must be
    /// passed to [`Self::on_reply`].
    pub fn next_request(&mut self, now_us: u64) -> Option<Request> {
        if !self.has_started() && now_us >= self.start_deadline_us {
            self.give_up_on_start();
        }
        if now_us >= self.tick_at_us {
            self.tick(now_us);
        }
        let turns_max = (HELD_TURNS_MAX / self.groups.len().max(1)).max(GROUP_TURNS_MIN).min(self.group_turns_max);
        while self.end.is_none()
            && let Some((at_us, group)) = self.wakeups.first().copied().filter(|(at_us, _)| *at_us <= now_us)
        {
            let attachment = self.groups.get_mut(&group).expect("groups are never removed");
            if attachment.is_lost(now_us) {
                self.finish(SubscriptionEnd::Lost);
            } else if let Some(request) = attachment.next_request(now_us, turns_max) {
                return Some(request);
            } else {
                self.wakeups.remove(&(at_us, group));
                self.wakeups.extend(attachment.deadlines_us().filter(|at_us| *at_us > now_us).map(|at| (at, group)));
            }
        }
        None
    }

    /// Handles the reply to a request.
    pub fn on_reply(&mut self, now_us: u64, id: RequestId, reply: Reply) {
        let group = id.group;
        let Some(attachment) = self.groups.get_mut(&group).filter(|attachment| attachment.has_sent(id)) else { return };
        self.queued_count -= attachment.queued_count();
        self.uncommitted_count -= attachment.uncommitted_count();
        let change = attachment.on_reply(now_us, id, reply);
        if matches!(change, Change::Detached) {
            attachment.restart(now_us + REATTACH_DELAY_US, AttachmentId(self.next_id));
            self.next_id = self.next_id.wrapping_add(1);
        }
        attachment.set_busy(now_us, self.flow.as_ref().is_some_and(MemberFlow::is_busy));
        self.queued_count += attachment.queued_count();
        self.uncommitted_count += attachment.uncommitted_count();
        let has_started = attachment.has_started();
        self.wakeups.insert((attachment.retry_at_us().max(now_us), group));
        self.mark_ready(group);
        match change {
            Change::Nothing => {}
            Change::Detached => self.flow.iter_mut().for_each(MemberFlow::on_detached),
            Change::Attached => self.extend(now_us, group),
            Change::Reported(report) => self.on_report(now_us, report),
            Change::Ended(end) => self.finish(end),
        }
        if self.end.is_none() && (has_started || self.is_named()) {
            self.starting.remove(&group);
        }
    }

    /// Returns the next turn to read in a lane. It is from the group that has waited the longest.
    pub fn next_read(&mut self, now_us: u64, lane: Lane) -> Option<TurnRead> {
        if !self.has_started() || self.end.is_some() || self.flow.as_ref().is_some_and(|flow| !flow.is_open(lane)) {
            return None;
        }
        loop {
            while lane == Lane::Slow
                && let Some(group) = self.sweeps.activate_next(now_us, &self.groups)
            {
                self.mark_ready(group);
            }
            let group = self.ready[lane as usize].pop_front()?;
            let attachment = self.groups.get_mut(&group).expect("groups are never removed");
            attachment.is_listed[lane as usize] = false;
            if lane == Lane::Slow && !self.sweeps.admit(now_us, group, attachment) {
                continue;
            }
            let Some(turn) = attachment.take_turn(lane) else { continue };
            self.queued_count -= 1;
            let records_max = self.flow.as_mut().map(|flow| flow.admit(now_us, group, &turn));
            if records_max == Some(None) {
                attachment.park(now_us + PARKED_US_MAX, &turn);
                self.wakeups.insert((now_us + PARKED_US_MAX, group));
                self.mark_ready(group);
                continue;
            }
            attachment.start_read(lane);
            let attachment = attachment.id();
            self.mark_ready(group);
            return Some(self.read_of(group, attachment, turn, records_max.flatten()));
        }
    }

    /// Ends a turn, and returns the events to deliver. The reply must have no whole frames; see
    /// [`RecordView`](crate::read::view::RecordView).
    pub fn on_read(&mut self, now_us: u64, read: &TurnRead, mut reply: ReadReply) -> Vec<SessionEvent> {
        if read.lane == Lane::Slow {
            self.sweeps.on_read(now_us, read.target.group, reply.batches.iter().map(|batch| batch.metered_bytes).sum());
        }
        if self.groups[&read.target.group].is_recalled(read) {
            self.end_unread(now_us, read, TurnEnd::At(read.seq_num));
            return Vec::new();
        }
        if let Some(end_seq_num) = read.retry.single_below {
            // The failed records may be gone, and the group would refuse a cursor beyond them.
            reply.batches.retain(|batch| batch.last.seq_num < end_seq_num);
            reply.next_seq_num = reply.next_seq_num.min(end_seq_num);
        }
        let is_current = self.end_turn(now_us, read, TurnEnd::At(reply.next_seq_num));
        let events =
            if is_current { events_of(read.seq_num, reply, self.config.includes_commands) } else { Vec::new() };
        let mut deliveries = self.flow.as_mut().map(|flow| flow.deliver(now_us, read, &events)).into_iter().flatten();
        events.into_iter().map(|event| SessionEvent { event, delivery: deliveries.next() }).collect()
    }

    /// Ends a turn whose read has failed. Returns true if the stream is unreadable, which the caller must report.
    /// Otherwise it was deleted, or it will soon get another turn.
    pub fn on_read_failed(&mut self, now_us: u64, read: &TurnRead, failure: &Failure) -> bool {
        match failure {
            Failure::Unavailable(Unavailable::TierUnreachable | Unavailable::TierTimeout) if self.is_named() => {
                self.on_unreadable(now_us, read, &failure.to_string());
                false
            }
            Failure::Unavailable(_) | Failure::Redirect(_) => {
                let end = TurnEnd::At(planted!(read.seq_num, FailedTurnSkipped => read.tail_seq_num));
                self.end_unread(now_us + READ_RETRY_US, read, end);
                false
            }
            Failure::Rejected(
                Rejected::StreamNotFound(..)
                | Rejected::StreamDeleting(..)
                | Rejected::BasinNotFound(_)
                | Rejected::BasinDeleting(_),
            ) => {
                self.end_unread(now_us, read, TurnEnd::Dropped);
                false
            }
            Failure::Rejected(_) | Failure::Corrupt(_) => self.on_unreadable(now_us, read, &failure.to_string()),
        }
    }

    /// Ends a turn whose records the caller cannot get. A consumer retries the stream after a delay, and an unnamed
    /// subscription stops following it. Returns true if the caller must report that.
    pub fn on_unreadable(&mut self, now_us: u64, read: &TurnRead, reason: &str) -> bool {
        let end = if self.is_named() { TurnEnd::Unreadable(FailureReason::new(reason)) } else { TurnEnd::Dropped };
        self.end_unread(now_us, read, end)
    }

    /// Returns the requests that release the session's state in its groups. Their replies do not matter.
    pub fn detach_requests(&self) -> impl Iterator<Item = Request> {
        self.groups.values().filter_map(SessionAttachment::detach)
    }

    const fn is_named(&self) -> bool {
        self.flow.is_some()
    }

    fn follow(&mut self, now_us: u64, group: GroupId) {
        let SubscriptionConfig { basin_id, source, .. } = &self.config;
        self.groups.insert(group, SessionAttachment::new(now_us, group, AttachmentId(self.next_id), *basin_id, source));
        self.next_id = self.next_id.wrapping_add(1);
        self.wakeups.insert((now_us, group));
    }

    fn read_of(&self, group: GroupId, attachment: AttachmentId, turn: Turn, records_max: Option<u64>) -> TurnRead {
        let target = Target {
            group,
            basin_id: self.config.basin_id,
            basin: self.config.basin.clone(),
            stream: turn.name,
            stream_id: Some(turn.stream),
            create_token: CreateToken::default(),
            holder: Holder::ANONYMOUS,
        };
        TurnRead {
            target,
            seq_num: turn.seq_num,
            tail_seq_num: turn.tail_seq_num,
            term: turn.term,
            generation: turn.generation,
            records_max,
            lane: turn.lane,
            retry: turn.retry,
            is_at_position: turn.uncommitted_count == 0,
            attachment,
            number: turn.number,
        }
    }

    /// Like [`Self::end_turn`], for a turn without events.
    fn end_unread(&mut self, at_us: u64, read: &TurnRead, end: TurnEnd) -> bool {
        if let Some(flow) = &mut self.flow {
            flow.deliver(at_us, read, &[]);
        }
        self.end_turn(at_us, read, end)
    }

    /// Reports the end of a turn at `at_us`. Returns false if the turn is obsolete, so that it must yield no events.
    fn end_turn(&mut self, at_us: u64, read: &TurnRead, end: TurnEnd) -> bool {
        let group = read.target.group;
        let Some(attachment) = self.groups.get_mut(&group).filter(|attachment| attachment.id() == read.attachment)
        else {
            return false;
        };
        self.uncommitted_count -= attachment.uncommitted_count();
        attachment.end_turn(at_us, read, end);
        self.uncommitted_count += attachment.uncommitted_count();
        self.wakeups.insert((at_us, group));
        if read.lane == Lane::Slow && !attachment.is_reading(Lane::Slow) {
            // Another group may then take the place of this one.
            self.wakeups.insert((at_us + ANTICIPATION_US, group));
        }
        self.mark_ready(group);
        self.end.is_none()
    }

    fn mark_ready(&mut self, group: GroupId) {
        let attachment = self.groups.get_mut(&group).expect("groups are never removed");
        for lane in Lane::ALL {
            if attachment.has_turn(lane) && !std::mem::replace(&mut attachment.is_listed[lane as usize], true) {
                self.ready[lane as usize].push_back(group);
            }
        }
    }

    fn on_report(&mut self, now_us: u64, report: MemberReport) {
        let Some(flow) = &mut self.flow else { return };
        match flow.on_report(now_us, report) {
            Ok(groups) => groups.into_iter().for_each(|group| self.extend(now_us, group)),
            Err(end) => self.finish(end),
        }
        self.follow_member(now_us);
    }

    /// Gives back the turns that have waited for a change of the member, and announces whether it is busy.
    fn follow_member(&mut self, now_us: u64) {
        let is_busy = self.flow.as_ref().is_some_and(MemberFlow::is_busy);
        for (group, attachment) in &mut self.groups {
            self.queued_count -= attachment.queued_count();
            let has_news = attachment.set_busy(now_us, is_busy);
            self.queued_count += attachment.queued_count();
            self.wakeups.extend((attachment.unpark() || has_news).then_some((now_us, *group)));
        }
    }

    /// Sends a group the member's events that must not time out.
    fn extend(&mut self, now_us: u64, group: GroupId) {
        if let Some((flow, attachment)) = self.flow.as_ref().zip(self.groups.get_mut(&group)) {
            self.wakeups.extend(attachment.extend(flow.extension_for(group)).then_some((now_us, group)));
        }
    }

    /// Checks the timeouts of a member.
    fn tick(&mut self, now_us: u64) {
        let late_us = now_us - self.tick_at_us;
        self.tick_at_us = now_us + TICK_US;
        let Some(flow) = &mut self.flow else { return };
        let was_busy = flow.is_busy();
        if let Err(end) = flow.tick(now_us) {
            return self.finish(end);
        }
        let has_changed = flow.is_busy() != was_busy;
        if flow.take_due_extension(now_us) {
            for group in self.groups.keys().copied().collect::<Vec<_>>() {
                self.extend(now_us, group);
            }
        }
        if has_changed {
            self.follow_member(now_us);
        }
        // A class shard needs no other node. A node that was paused has not tried to reach any.
        if self.groups.iter().any(|(group, attachment)| !group.is_class_group() && attachment.is_reachable()) {
            self.reachable_us = now_us;
        }
        self.reachable_us = now_us.min(self.reachable_us + late_us);
        if now_us >= self.reachable_us + CUT_OFF_US_MAX {
            self.finish(SubscriptionEnd::CutOff);
        }
    }

    fn give_up_on_start(&mut self) {
        if self.is_named() {
            self.starting.clear();
        } else {
            self.finish(SubscriptionEnd::Failed(Unavailable::NotLeader.into()));
        }
    }

    fn finish(&mut self, end: SubscriptionEnd) {
        self.end.get_or_insert(end);
    }
}

/// The time for which the start waits for a group. Clients abandon a session after 10 s of silence.
const START_US_MAX: u64 = 5_000_000;
/// The pause before a session attaches again, so that a group that keeps dropping it causes no busy loop.
const REATTACH_DELAY_US: u64 = 10_000;
/// The time after which a turn whose read was unavailable is given back. Its stream then joins the end of the queue.
const READ_RETRY_US: u64 = 100_000;
/// The time after which a turn is given back if its stream has its share of the window, and no report arrives.
const PARKED_US_MAX: u64 = 250_000;
/// The interval between two checks of a member's timeouts.
const TICK_US: u64 = 500_000;
/// The time for which a member's session may reach no data group. It outlasts an election.
const CUT_OFF_US_MAX: u64 = 5_000_000;
/// The turns that a session holds, divided equally among its groups. Further streams wait in their groups.
const HELD_TURNS_MAX: usize = 1024;
/// The turns that a session may hold in each group, however many groups it has.
const GROUP_TURNS_MIN: usize = 8;
