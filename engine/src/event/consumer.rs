//! The requests of consumers and subscriptions to one data group or class shard, and their replies
//! (docs/contributors/design/subscriptions.md).
//!
//! The session of a *member* *attaches* to each group and polls it. A poll grants *turns*: a stream and the position at
//! which to read it. A later poll reports how far the session got. Every request is idempotent.

use std::sync::Arc;

use model::consumer::{
    ConsumerKey, ConsumerLag, ConsumerStart, EventOrigin, FailureReason, InstallState, MemberId, MemberStatus,
    RetryCause, StreamLag, StreamPosition,
};
use model::{GroupId, Holder, NamePrefix, Position, StreamId, StreamName};

/// A request about the consumers or subscriptions of one group. Only its leader serves it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ConsumerRequest {
    /// A data group or the group of a class shard.
    pub group: GroupId,
    /// The action.
    pub action: ConsumerAction,
    /// The holder towards whose share a member or an installed consumer counts.
    pub holder: Holder,
}

/// The actions of a [`ConsumerRequest`]. Those that need an installed consumer reply with
/// [`ConsumerReply::NotInstalled`] without it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ConsumerAction {
    /// Installs a consumer, unless the group has it or has dropped its basin. Replies with `Reply::Done` once every
    /// later append is tracked, or with [`ConsumerReply::AtLimit`] for a temporary consumer.
    Install {
        /// The consumer.
        consumer: ConsumerKey,
        /// The prefix of the names of its streams.
        prefix: NamePrefix,
        /// The start in this group. For the earliest records, the leader scans its streams in the background.
        start: ConsumerStart,
    },
    /// Starts to remove a consumer and its positions. Replies with `Reply::Done`, also if it is not installed.
    Uninstall(ConsumerKey),
    /// Lists the named consumers from this key on. Replies with [`ConsumerReply::Installed`].
    List(ConsumerKey),
    /// Replies with [`ConsumerReply::Description`].
    Describe(ConsumerKey),
    /// Searches a slice of the streams on which a consumer is behind. Replies with [`ConsumerReply::Backlog`].
    Backlog {
        /// The consumer.
        consumer: ConsumerKey,
        /// The start of the slice: 0, or the `next` of the previous reply.
        from: u32,
        /// Streams that are behind by fewer sequence numbers are omitted, unless they are failing.
        records_min: u64,
        /// Maximum streams in the reply. It has the failing ones, and then those that are furthest behind.
        limit: u32,
    },
    /// Lists streams of a consumer in preparation of a seek. Replies with [`ConsumerReply::Ranges`].
    Ranges(ConsumerKey, StreamSelection),
    /// Makes the group refuse the seeks whose claims are below this one. Replies with `Reply::Done` or
    /// [`ConsumerReply::Superseded`].
    FenceSeeks(ConsumerKey, u64),
    /// Sets positions, and invalidates the earlier cursors of their streams. Replies with `Reply::Done`,
    /// [`ConsumerReply::Superseded`] or [`ConsumerReply::PositionDiffers`].
    ///
    /// The positions are explicit, so that a delayed request cannot skip records that were appended after it was sent.
    Seek(ConsumerKey, SeekPage),
    /// Raises positions. Replies with [`ConsumerReply::Committed`].
    Commit {
        /// The consumer.
        consumer: ConsumerKey,
        /// At most [`StreamPosition::PER_COMMIT_MAX`] positions.
        positions: Vec<StreamPosition>,
        /// The lowest [`Turn::term`] of their cursors.
        term: u32,
    },
    /// Notifies a group of a commit, usually the member's home. Replies with `Reply::Done`, with
    /// [`ConsumerReply::Detached`] if the member has no session, or with `NotLeader` if a new leader cannot know that.
    Heartbeat {
        /// The member.
        member: MemberKey,
        /// True if the member has sent the commit itself, which shows that it is alive.
        is_own: bool,
        /// The progress to pass on to its session.
        report: Option<MemberReport>,
    },
    /// Delivers streams again from their positions, after a delay. Replies with `Reply::Done`. An event is ignored if
    /// its stream is with another member, or has been moved by a seek.
    Fail {
        /// The member that has received the events.
        member: MemberKey,
        /// At most [`StreamPosition::PER_COMMIT_MAX`] events.
        events: Vec<FailedEvent>,
        /// The lowest [`Turn::term`] of their cursors.
        term: u32,
    },
    /// Like [`Self::Fail`], for events that a busy member has not started. There is no delay, and no attempt is
    /// counted.
    Return {
        /// The member that has received the events.
        member: MemberKey,
        /// At most [`StreamPosition::PER_COMMIT_MAX`] events.
        events: Vec<ReturnedEvent>,
    },
    /// Takes all streams from a member, without counting that as a failure. Replies with `Reply::Done`.
    Leave(MemberKey),
    /// Adds a member, or replaces its attachment. Replies with `Reply::Done`, [`ConsumerReply::AtLimit`] or
    /// [`ConsumerReply::Expired`].
    Attach(AttachmentId, MemberSession),
    /// Ends turns, and waits for new ones. Replies with [`ConsumerReply::Turns`], [`ConsumerReply::Notice`],
    /// [`ConsumerReply::Detached`] or [`ConsumerReply::Expired`]. It is cancelled like a follow.
    Poll(TurnPoll),
    /// Ends turns, and closes an attachment, if it exists. The member is gone unless it attaches again soon. Replies
    /// with `Reply::Done`.
    Detach(MemberKey, AttachmentId, Vec<TurnProgress>),
}

impl ConsumerAction {
    /// Returns whether the action may write to the log.
    #[must_use]
    pub const fn is_mutation(&self) -> bool {
        matches!(
            self,
            Self::Install { .. } | Self::Uninstall(_) | Self::Commit { .. } | Self::FenceSeeks(..) | Self::Seek(..)
        )
    }
}

/// The positions that one request of a seek sets.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SeekPage {
    /// The seek's claim, with which it has fenced the group.
    pub claim: u64,
    /// At most [`StreamPosition::PER_COMMIT_MAX`] positions.
    pub targets: Vec<StreamPosition>,
    /// The position that the consumer must have in each of the streams, if the seek is conditional.
    pub if_position: Option<u64>,
}

/// The streams that [`ConsumerAction::Ranges`] lists.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum StreamSelection {
    /// The stream with this name.
    One(StreamName),
    /// One page of the streams after this name.
    After(NamePrefix),
}

/// The address of a member in a group.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct MemberKey {
    /// The member's consumer.
    pub consumer: ConsumerKey,
    /// The member's ID.
    pub id: MemberId,
}

/// One session of a member.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct MemberSession {
    /// The member.
    pub key: MemberKey,
    /// Orders the sessions of the member: the start of this one, in Unix microseconds. A later one replaces it.
    pub session: u64,
    /// The member's name, for operators. It may be empty.
    pub name: Arc<str>,
    /// The group that receives the member's heartbeats. Without one, the member needs to send none.
    pub home: Option<GroupId>,
    /// The time in seconds after which an uncommitted event fails.
    pub commit_timeout_s: u32,
    /// The number of events that the member handles at the same time. It is at least 1.
    pub concurrency: u32,
}

/// The progress of a member's session. It travels from a commit through a group's leader to the session
/// (docs/contributors/design/subscriptions.md#flow-control-and-retries).
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct MemberReport {
    /// See [`MemberSession::session`].
    pub session: u64,
    /// The weight of the events that the member has finished, if it has stated that.
    pub finished: Option<u64>,
    /// The events whose handlers had been running for long when it stated `finished`.
    pub long_jobs: Vec<LongJob>,
    /// Whether it can start further events.
    pub availability: Availability,
    /// The highest [`EventOrigin::offset`] of the events that it has committed or failed.
    pub committed_offset: u64,
    /// The same for the probes among them.
    pub probed_offset: u64,
}

impl MemberReport {
    /// Returns a report without any progress.
    #[must_use]
    pub fn new(session: u64) -> Self {
        Self { session, ..Self::default() }
    }

    /// Records that the member has committed or failed an event. An event of another session is ignored.
    pub fn add_event(&mut self, origin: &EventOrigin) {
        if origin.session != self.session {
            return;
        }
        self.committed_offset = self.committed_offset.max(origin.offset);
        if origin.is_probe {
            self.probed_offset = self.probed_offset.max(origin.offset);
        }
    }

    /// Adds another report of the same session. Reports may arrive in any order.
    pub fn merge(&mut self, other: Self) {
        let is_stopping = [self.availability, other.availability].contains(&Availability::Stopping);
        if other.finished.is_some() && other.finished >= self.finished {
            self.finished = other.finished;
            self.long_jobs = other.long_jobs;
            self.availability = other.availability;
        }
        if is_stopping {
            self.availability = Availability::Stopping;
        }
        self.committed_offset = self.committed_offset.max(other.committed_offset);
        self.probed_offset = self.probed_offset.max(other.probed_offset);
    }
}

/// Whether a member can start further events. A stream goes to the most available member, which is the lowest value.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum Availability {
    /// It has a free handler, or will soon have one.
    #[default]
    Ready,
    /// All of its handlers have long jobs. It gets streams only while no member is ready.
    Busy,
    /// It only finishes its long jobs, and gets no streams. This is final for its session.
    Stopping,
}

impl Availability {
    /// The time in microseconds after which a leader forgets that a member is busy, unless a poll repeats it. A delayed
    /// poll could otherwise keep a ready member from its streams.
    pub const BUSY_US_MAX: u64 = 10_000_000;
}

/// An event whose handler has been running for long.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct LongJob {
    /// The group of its stream.
    pub group: GroupId,
    /// The position that its cursor commits.
    pub end: StreamPosition,
    /// The weight of the session's unfinished events of the stream.
    pub weight: u64,
}

/// An event that a member has failed to handle.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct FailedEvent {
    /// The position that its cursor would commit.
    pub end: StreamPosition,
    /// The first sequence number that it covers.
    pub start_seq_num: u64,
    /// The attempt with which it was delivered.
    pub attempt: u32,
    /// The delay before the next attempt in milliseconds, if the member has chosen one. It has then *postponed* the
    /// event, which is no fault of its records.
    pub delay_ms: Option<u32>,
    /// The member's reason.
    pub reason: FailureReason,
}

/// An event that a busy member has dropped without starting it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ReturnedEvent {
    /// The position that its cursor would commit.
    pub end: StreamPosition,
    /// The first sequence number that it covers.
    pub start_seq_num: u64,
    /// See [`Turn::term`].
    pub term: u32,
    /// See [`EventOrigin::session`].
    pub session: u64,
    /// See [`EventOrigin::offset`]. It identifies the event within its session.
    pub offset: u64,
}

impl ReturnedEvent {
    /// Returns the event that a cursor with these fields stands for.
    #[must_use]
    pub const fn new(end: StreamPosition, term: u32, origin: &EventOrigin) -> Self {
        Self { end, start_seq_num: origin.start_seq_num, term, session: origin.session, offset: origin.offset }
    }
}

/// The ID of the state that a leader keeps in memory for one session. The session chooses it at random, and uses it
/// only once in each group.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct AttachmentId(pub u64);

/// A request for turns.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TurnPoll {
    /// The member.
    pub member: MemberKey,
    /// The member's attachment.
    pub attachment: AttachmentId,
    /// The number of turns that the session has received. The reply starts with the turn that has this number.
    pub received: u64,
    /// The turns that have ended, at most [`TurnPoll::OPEN_TURNS_MAX`]. A repeated report is ignored.
    pub progress: Vec<TurnProgress>,
    /// Maximum turns of the fast lane in the reply.
    pub turns_max: u32,
    /// The same for the slow lane. If both are 0, the poll only reports progress and keeps the attachment alive.
    pub slow_turns_max: u32,
    /// The [`SessionNotice::number`] of the latest notice that the session has received, or 0.
    pub notices_seen: u64,
    /// The events that must not time out yet, and the member's availability.
    pub extension: Extension,
}

/// Restarts the commit timeouts of some events of a member, and carries its availability.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Extension {
    /// The ends of the member's long jobs in this group. A new leader learns from them which streams it holds.
    pub long_jobs: Vec<StreamPosition>,
    /// True if the member's other events are waiting for a handler, so that none of them may time out.
    pub covers_all: bool,
    /// Every poll of a busy member repeats that it is busy. One poll suffices to announce that it is stopping.
    pub availability: Availability,
}

impl TurnPoll {
    /// Returns the first poll of an attachment, which requests as many turns as possible.
    #[must_use]
    pub fn first(member: MemberKey, attachment: AttachmentId) -> Self {
        Self {
            member,
            attachment,
            received: 0,
            progress: Vec::new(),
            turns_max: u32::MAX,
            slow_turns_max: u32::MAX,
            notices_seen: 0,
            extension: Extension::default(),
        }
    }

    /// Maximum turns of an attachment that have not ended. At the limit, polls wait.
    pub const OPEN_TURNS_MAX: usize = 256;
    /// A member is gone if it has had no waiting poll for this long, in microseconds. Its node has then failed.
    pub const IDLE_US_MAX: u64 = 3_000_000;
}

/// The permission to read one stream once. A stream has at most one open turn in an attachment.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Turn {
    /// The turns of an attachment are numbered consecutively from 0.
    pub number: u64,
    /// The stream's ID.
    pub stream: StreamId,
    /// The stream's name.
    pub name: StreamName,
    /// The first sequence number to deliver. It is below the tail, and may be below the trim point.
    pub seq_num: u64,
    /// The sequence number of the stream's tail when the turn was granted.
    pub tail_seq_num: u64,
    /// The group's Raft term, at most `u32::MAX`. It shows a later restore or recovery, after which the same sequence
    /// numbers can denote other records.
    pub term: u32,
    /// See [`StreamPosition::generation`].
    pub generation: u32,
    /// The count of sequence numbers between the committed position and `seq_num`.
    pub uncommitted_count: u64,
    /// The lane in which the turn waits.
    pub lane: Lane,
    /// The consequences of the stream's earlier failures.
    pub retry: Retry,
}

/// The two kinds of turns. Each has its own queues and limits, so that slow turns cannot hold up the others.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Lane {
    /// Every turn of an unnamed subscription, and most turns of a member.
    Fast,
    /// The turns of a member that may wait for the bucket, and probes, which wait for each other.
    Slow,
}

impl Lane {
    /// Both lanes, in the order of their numbers.
    pub const ALL: [Self; 2] = [Self::Fast, Self::Slow];
}

/// The rules for a turn that follow from the failures of its stream. The default is for a stream without any.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Retry {
    /// The number of deliveries of the turn's first record that have not succeeded.
    pub attempts_count: u32,
    /// See [`Delivery::failures_count`](model::consumer::Delivery::failures_count).
    pub failures_count: u32,
    /// If present, the turn delivers at most one record, and covers no sequence number from this one on.
    pub single_below: Option<u64>,
    /// Present if the stream is suspected of killing members.
    pub probe: Option<ProbeKind>,
    /// The cause of the latest failure of the turn's first record.
    pub cause: Option<RetryCause>,
}

impl Retry {
    /// Returns true if the stream is suspected of killing members.
    #[must_use]
    pub const fn is_probe(&self) -> bool {
        self.probe.is_some()
    }
}

/// The way in which a session keeps a *probe*, which is the turn of a suspect stream, apart from other probes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ProbeKind {
    /// The next probe starts after this one is committed, or has run for several seconds.
    Staggered,
    /// No other probe runs at the same time, however long this one takes.
    Exclusive,
}

/// News for a session from the leader of one group. A later notice replaces an earlier one.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct SessionNotice {
    /// The notices of an attachment are numbered from 1.
    pub number: u64,
    /// The session must end the turns below this number without delivering them, because of a seek or a new member.
    pub recalled_below: u64,
    /// The merged reports that this group has received for the session.
    pub report: Option<MemberReport>,
}

/// The end of a turn.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TurnProgress {
    /// The number of the turn.
    pub turn: u64,
    /// Its result.
    pub end: TurnEnd,
}

/// The result of a turn.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum TurnEnd {
    /// The next turn starts at this sequence number. It is the turn's own if nothing was delivered.
    At(u64),
    /// A member's session could not read the stream. It gets another turn after a delay.
    Unreadable(FailureReason),
    /// The stream is deleted, or an unnamed subscription cannot read it. The attachment grants no further turn for it,
    /// until a seek.
    Dropped,
}

/// The replies to a [`ConsumerRequest`], other than `Reply::Done` and failures.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ConsumerReply {
    /// One page of consumers, ordered by key.
    Installed {
        /// The consumers.
        consumers: Vec<InstalledConsumer>,
        /// The key at which the next page starts, if there is one.
        next: Option<ConsumerKey>,
    },
    /// The state of a consumer in this group.
    Description {
        /// Its lag.
        lag: ConsumerLag,
        /// Its members, ordered by ID.
        members: Vec<MemberStatus>,
    },
    /// The streams of one slice that are furthest behind.
    Backlog {
        /// The streams, in no particular order.
        streams: Vec<StreamLag>,
        /// The start of the next slice, if there is one.
        next: Option<u32>,
    },
    /// One page of streams, ordered by name.
    Ranges {
        /// The streams.
        streams: Vec<StreamRange>,
        /// The name after which the next page starts, if there may be one.
        next: Option<NamePrefix>,
    },
    /// The commit is durable.
    Committed {
        /// The indexes of the positions whose streams no longer exist.
        deleted: Vec<u32>,
        /// The indexes of the positions that a seek has invalidated.
        stale: Vec<u32>,
        /// The indexes of the positions that lie beyond a failed event.
        refused: Vec<u32>,
    },
    /// A seek with this higher claim has fenced the group. Nothing has changed.
    Superseded(u64),
    /// The consumer has this position instead of the one that a seek requires. Nothing has changed.
    PositionDiffers(u64),
    /// Consecutive turns. There are none if a newer poll has replaced this one.
    Turns(Vec<Turn>),
    /// A notice that the session has not seen.
    Notice(SessionNotice),
    /// The group does not have the consumer, or is removing it.
    NotInstalled,
    /// There is no room for another member or temporary consumer.
    AtLimit,
    /// The session must end.
    Expired(Expiry),
    /// This node does not have the attachment. The session attaches again.
    Detached,
    /// The reply to any request for a storage class that has never had a stream. It has no journal, so it cannot store
    /// anything. Once it has one, all of its records are new.
    UnusedClass,
}

/// The reason why the session of a member must end.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Expiry {
    /// Another session of the same member has attached.
    Replaced,
    /// The member has sent no heartbeat for too long.
    Silent,
    /// The member has a full window, and has finished nothing within its commit timeout.
    Stuck,
}

/// A consumer as one group has it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct InstalledConsumer {
    /// The consumer.
    pub key: ConsumerKey,
    /// Its state in the group.
    pub state: InstallState,
    /// Its lag in the group. It is incomplete during the scan.
    pub lag: ConsumerLag,
    /// True if it has streams in the group, and the leader has reserved more positions than it has room for.
    pub is_over_budget: bool,
}

/// The records of a stream among which a seek can choose.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct StreamRange {
    /// The stream's ID.
    pub stream: StreamId,
    /// The stream's name.
    pub name: StreamName,
    /// The first sequence number that has not been trimmed.
    pub first_seq_num: u64,
    /// The stream's tail.
    pub tail: Position,
    /// True if the consumer has a position in the stream.
    pub is_behind: bool,
}
