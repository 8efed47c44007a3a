//! The parameters of requests that read records, or wait for them.

use model::Holder;

use crate::event::reply::ReadBatch;
use crate::event::target::{StreamSpec, Target};

/// The start position of a read.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ReadStart {
    /// At this sequence number.
    SeqNum(u64),
    /// At the first record with this timestamp or a later one.
    Timestamp(u64),
    /// This many records before the tail.
    TailOffset(u64),
}

/// The remaining limits of a read. `None` means unlimited.
///
/// The limits are exact for batches. For whole frames they only size the reply, which has at least one frame: `bytes`
/// then bounds the stored bytes, and a frame may extend beyond `count`, `until` and `end_seq_num`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct ReadLimits {
    /// Maximum number of records.
    pub count: Option<u64>,
    /// Maximum metered bytes.
    pub bytes: Option<u64>,
    /// Stop before the first record with this timestamp or a later one.
    pub until: Option<u64>,
    /// Maximum number of batches in one reply, at least 1. This bounds the reply's memory.
    pub batches: usize,
    /// If true, `batches` only sizes a read from the disk, and the reply holds all of its records, in as many batches
    /// as they need. Otherwise, the records that do not fit are read from the disk again for the next reply.
    pub keeps_fetched: bool,
    /// If true, the reply is for another replica. A new batch starts at a large gap in arrival time, gaps in sequence
    /// numbers are returned as frames, and the reply ends before a plain frame that follows a whole one.
    pub split_by_age: bool,
    /// If true, every frame is returned whole, and the reply has no batches.
    pub whole_frames: bool,
    /// If true, the reply has the stream's trim point.
    pub reports_trim_point: bool,
    /// Stop before this sequence number. Unlike `count`, it does not depend on how many numbers have a record.
    pub end_seq_num: Option<u64>,
}

impl ReadLimits {
    /// Returns true if the read is a turn of a subscription. No other read requests the trim point.
    pub(crate) const fn is_turn(&self) -> bool {
        self.reports_trim_point
    }

    /// Subtracts a delivered batch from the limits.
    pub fn consume(&mut self, batch: &ReadBatch) {
        for (limit, used) in [(&mut self.count, batch.records_count), (&mut self.bytes, batch.metered_bytes)] {
            *limit = limit.map(|rest| rest.saturating_sub(used));
        }
    }

    /// Returns whether the record or byte limit is exhausted.
    #[must_use]
    pub fn is_exhausted(&self) -> bool {
        self.count == Some(0) || self.bytes == Some(0)
    }
}

/// A read that does not wait.
#[derive(Debug, Clone)]
pub struct Read {
    /// The stream.
    pub target: Target,
    /// Present when the basin creates missing streams on read.
    pub create: Option<StreamSpec>,
    /// The start position.
    pub start: ReadStart,
    /// If true, a start position beyond the tail is moved to the tail.
    pub clamp: bool,
    /// If true, starting at the tail is allowed because the worker will follow the stream. Otherwise it is an error
    /// (HTTP 416).
    pub may_follow: bool,
    /// True if the read continues an earlier reply. It can then still read records that were trimmed within the grace
    /// period. A follow is always a continuation.
    pub is_continuation: bool,
    /// The remaining limits.
    pub limits: ReadLimits,
}

impl Read {
    /// Returns the first read of an existing stream. It starts at the tail if `start` is beyond it, and may follow.
    #[must_use]
    pub const fn new(target: Target, start: ReadStart, limits: ReadLimits) -> Self {
        Self { target, create: None, start, clamp: true, may_follow: true, is_continuation: false, limits }
    }

    /// Returns a read that continues an earlier reply at `next_seq_num`.
    #[must_use]
    pub const fn continuation(target: Target, next_seq_num: u64, limits: ReadLimits) -> Self {
        let start = ReadStart::SeqNum(next_seq_num);
        Self { target, create: None, start, clamp: false, may_follow: true, is_continuation: true, limits }
    }
}

/// A read that waits for records.
#[derive(Debug, Clone)]
pub struct Follow {
    /// The stream, with its ID set.
    pub target: Target,
    /// The first number wanted: the tail that the previous reply to this reader reported. The reply to a follow relies
    /// on that, and is not confirmed by a quorum again.
    pub from_seq_num: u64,
    /// The remaining limits.
    pub limits: ReadLimits,
}

/// A request for the status of several streams of one shard. They may belong to different groups.
///
/// The reply is not confirmed by a quorum. It reports committed state, but a deposed leader can report an old one.
#[derive(Debug, Clone)]
pub struct Watch {
    /// The streams, at most [`Watch::STREAMS_MAX`]. The shard rejects a larger request.
    pub streams: Vec<WatchedStream>,
    /// The time of the reply, and its contents.
    pub mode: WatchMode,
}

impl Watch {
    /// Maximum streams in one request, so that the shard can serve it in one step.
    pub const STREAMS_MAX: usize = 1024;

    /// Returns the holder towards whose share the watch counts while it waits.
    #[must_use]
    pub fn holder(&self) -> Holder {
        self.streams.first().map_or(Holder::ANONYMOUS, |watched| watched.target.holder)
    }

    /// Returns a request for the status of one stream, in a mode that does not wait.
    #[must_use]
    pub fn of_one(target: Target, mode: WatchMode) -> Self {
        Self { streams: vec![WatchedStream { target, tail_seq_num: 0 }], mode }
    }
}

/// One stream of a [`Watch`].
#[derive(Debug, Clone)]
pub struct WatchedStream {
    /// The stream.
    pub target: Target,
    /// The tail that the requester knows, or the last stable offset for [`WatchMode::WaitStable`]. Only the modes that
    /// wait use it.
    pub tail_seq_num: u64,
}

/// The variants of a [`Watch`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum WatchMode {
    /// Replies at once.
    Poll,
    /// Replies as soon as any stream has a later tail than the known one, is trimmed, or fails.
    Wait,
    /// Like [`Self::Wait`], but for a later last stable offset. Appends behind an open transaction do not end it.
    WaitStable,
    /// Replies at once, and includes the stored bytes of each stream.
    Measure,
    /// Replies at once, even on a follower. The state of a follower can be arbitrarily old.
    Replica,
    /// Replies at once, and includes the aborted ranges. They can be many, so the request should have one stream.
    /// A follower replies too, because the outcome of a record below the last stable offset is final.
    Aborted {
        /// Ranges that end below this sequence number are left out.
        from_seq_num: u64,
    },
}
