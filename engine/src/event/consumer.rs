//! The requests of consumers and subscriptions to one data group or class shard, and their replies (ADR 0085).
//!
//! A session *attaches* to each group and polls it. A poll grants *turns*: a stream and the position at which to read
//! it. A later poll reports how far the session got. Every request is idempotent.

use model::consumer::{ConsumerKey, ConsumerLag, ConsumerStart, InstallState, StreamPosition};
use model::{BasinId, GroupId, Holder, NamePrefix, StreamId, StreamName};

/// A request about the consumers or subscriptions of one group.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ConsumerRequest {
    /// A data group or the group of a class shard.
    pub group: GroupId,
    /// The action.
    pub action: ConsumerAction,
    /// The holder towards whose share an attachment counts.
    pub holder: Holder,
}

/// The actions of a [`ConsumerRequest`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ConsumerAction {
    /// Installs a consumer, unless the group has it or has dropped its basin. Replies with `Reply::Done` once every
    /// later append is tracked.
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
    /// Lists the installed consumers from this key on. Replies with [`ConsumerReply::Installed`].
    List(ConsumerKey),
    /// Replies with [`ConsumerReply::Lag`] or [`ConsumerReply::NotInstalled`].
    Lag(ConsumerKey),
    /// Raises positions. Replies with [`ConsumerReply::Committed`] or [`ConsumerReply::NotInstalled`].
    Commit {
        /// The consumer.
        consumer: ConsumerKey,
        /// At most [`StreamPosition::PER_COMMIT_MAX`] positions.
        positions: Vec<StreamPosition>,
        /// The lowest [`Turn::term`] of their cursors.
        term: u32,
    },
    /// Creates an attachment. Replies with `Reply::Done`, [`ConsumerReply::NotInstalled`] or
    /// [`ConsumerReply::Superseded`].
    Attach(AttachmentId, SubscriptionSource),
    /// Ends turns, and waits for new ones. Replies with [`ConsumerReply::Turns`] or [`ConsumerReply::Detached`]. It is
    /// cancelled like a follow.
    Poll(TurnPoll),
    /// Drops an attachment, if it exists. Replies with `Reply::Done`.
    Detach(AttachmentId),
}

impl ConsumerAction {
    /// Returns whether the action may write to the log.
    #[must_use]
    pub const fn is_mutation(&self) -> bool {
        matches!(self, Self::Install { .. } | Self::Uninstall(_) | Self::Commit { .. })
    }

    /// Returns whether the action concerns only an attachment, which any replica can have.
    #[must_use]
    pub const fn is_for_attachment(&self) -> bool {
        matches!(self, Self::Attach(..) | Self::Poll(_) | Self::Detach(_))
    }
}

/// The ID of the state that one replica keeps in memory for one session. The session chooses it at random, and uses it
/// only once in each group.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct AttachmentId(pub u64);

/// The streams that an attachment follows.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum SubscriptionSource {
    /// A named consumer, from its committed positions. Only the leader accepts it.
    Named {
        /// The consumer.
        consumer: ConsumerKey,
        /// The session's epoch. The leader serves the highest one that it has seen.
        epoch: u64,
    },
    /// An unnamed subscription, which receives the records that this replica applies from now on.
    Unnamed {
        /// The basin.
        basin: BasinId,
        /// The prefix of the stream names.
        prefix: NamePrefix,
        /// `Earliest` adds the records that the group already has. A session changes to it after
        /// [`ConsumerReply::UnusedClass`].
        start: ConsumerStart,
    },
}

/// A request for turns.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TurnPoll {
    /// The attachment.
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
    /// An attachment is dropped if it has had no waiting poll for this long, in microseconds.
    pub const IDLE_US_MAX: u64 = 30_000_000;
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
}

/// The end of a turn.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct TurnProgress {
    /// The number of the turn.
    pub turn: u64,
    /// The sequence number at which the next turn starts, or `None` if the stream is deleted or unreadable. The
    /// attachment then grants no further turn for it.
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
    /// The consumer's lag in this group.
    Lag(ConsumerLag),
    /// The commit is durable.
    Committed {
        /// The indexes of the positions whose streams no longer exist.
        deleted: Vec<u32>,
    },
    /// Consecutive turns. There are none if a newer poll has replaced this one.
    Turns {
        /// The turns.
        turns: Vec<Turn>,
        /// A replica that has applied this index has the records of all these turns.
        applied_index: u64,
    },
    /// The group does not have the consumer, or is removing it.
    NotInstalled,
    /// The group has seen a higher epoch of the consumer.
    Superseded,
    /// The replica does not have the attachment. A named session attaches again, and an unnamed one is lost.
    Detached,
    /// The reply to any request for a storage class that has never had a stream. It has no journal, so it cannot store
    /// anything. Once it has one, all of its records are new.
    UnusedClass,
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
}
