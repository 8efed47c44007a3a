//! The requests of consumers and subscriptions to one data group or class shard, and their replies (ADR 0085).
//!
//! The session of a *member* *attaches* to each group and polls it. A poll grants *turns*: a stream and the position at
//! which to read it. A later poll reports how far the session got. Every request is idempotent.

use std::sync::Arc;

use model::consumer::{
    ConsumerKey, ConsumerLag, ConsumerStart, InstallState, MemberId, MemberStatus, StreamLag, StreamPosition,
};
use model::{GroupId, Holder, NamePrefix, Position, StreamId, StreamName};

/// A request about the consumers or subscriptions of one group. Only its leader serves it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ConsumerRequest {
    /// A data group or the group of a class shard.
    pub group: GroupId,
    /// The action.
    pub action: ConsumerAction,
    /// The holder towards whose share a member or a temporary consumer counts.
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
        /// Streams that are behind by fewer sequence numbers are omitted.
        records_min: u64,
        /// Maximum streams in the reply. It has those that are furthest behind.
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
    /// Notifies a member's home group of a commit, which shows that the member is alive. Replies with `Reply::Done` or
    /// [`ConsumerReply::ProgressDue`].
    Heartbeat {
        /// The member.
        member: MemberKey,
        /// A hash of the commit's cursors, if it has any. Repeating a commit is no progress.
        cursors_hash: Option<u64>,
    },
    /// Notifies a group that a member has committed something, in any group. Replies with `Reply::Done`.
    Progress(MemberKey),
    /// Adds a member, or replaces its attachment. Replies with `Reply::Done`, [`ConsumerReply::AtLimit`] or
    /// [`ConsumerReply::Expired`].
    Attach(AttachmentId, MemberSession),
    /// Ends turns, and waits for new ones. Replies with [`ConsumerReply::Turns`], [`ConsumerReply::Detached`] or
    /// [`ConsumerReply::Expired`]. It is cancelled like a follow.
    Poll(TurnPoll),
    /// Closes an attachment, if it exists. The member is gone unless it attaches again soon. Replies with
    /// `Reply::Done`.
    Detach(MemberKey, AttachmentId),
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
    /// The time in seconds for which the member may have records without committing any.
    pub commit_timeout_s: u32,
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
    /// Maximum turns in the reply. With 0, the poll only reports progress and keeps the attachment alive.
    pub turns_max: u32,
}

impl TurnPoll {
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
}

/// The end of a turn.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct TurnProgress {
    /// The number of the turn.
    pub turn: u64,
    /// The sequence number at which the next turn starts, or `None` if the stream is deleted or unreadable. The
    /// attachment then grants no further turn for it, until a seek.
    pub next_seq_num: Option<u64>,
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
    },
    /// A seek with this higher claim has fenced the group. Nothing has changed.
    Superseded(u64),
    /// The consumer has this position instead of the one that a seek requires. Nothing has changed.
    PositionDiffers(u64),
    /// Consecutive turns. There are none if a newer poll has replaced this one.
    Turns(Vec<Turn>),
    /// The sender of the heartbeat must send [`ConsumerAction::Progress`] to the other groups.
    ProgressDue,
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
