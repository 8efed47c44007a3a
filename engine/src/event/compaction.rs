//! The requests that the key compaction job (`crate::compaction`) sends to a shard of its own node, and their results.

use std::sync::Arc;

use bytes::Bytes;
use model::config::CompactionConfig;
use model::{BasinId, GroupId, StreamId, StreamName};

use crate::format::frame::FrameHeader;
use crate::stream::marks::RecordMarks;

/// One step of key compaction. It is never forwarded and needs no ReadIndex, because a deposed leader cannot commit the
/// result.
///
/// A request of a pass that has ended, for example with a leader change, fails with `Unavailable::NotLeader`.
#[derive(Debug, Clone)]
pub enum CompactionRequest {
    /// Examines a bounded number of compacted streams, and begins a pass over the first that is due and that the
    /// filter admits. Replies with `Reply::Compaction`.
    Begin(ScanCursor, PassFilter),
    /// Reads whole frames of the stream. Replies with `Reply::Read`.
    Read {
        /// The pass.
        pass: PassId,
        /// The first sequence number to read.
        from_seq_num: u64,
        /// The sequence number at which to stop.
        end_seq_num: u64,
    },
    /// Queries the stream's aborted ranges. Replies with `Reply::Watched`.
    Aborted {
        /// The pass.
        pass: PassId,
        /// Ranges that end below this sequence number are left out.
        from_seq_num: u64,
    },
    /// Appends frames to the open part, which the first such request creates. Replies with `Reply::Appended`.
    Append {
        /// The pass.
        pass: PassId,
        /// Consecutive sparse frames that fit in one extent. The shard sets their group, stream and arrival time.
        frames: Vec<(FrameHeader, Bytes)>,
    },
    /// Completes the open part, which is not the last. Replies with `Reply::Done`. The shard switches to the part as
    /// soon as that is safe.
    CompletePart {
        /// The pass.
        pass: PassId,
        /// The progress of the pass.
        summary: PassSummary,
    },
    /// Ends the pass. Replies with `Reply::Done`. The shard switches to the last part as soon as that is safe.
    Finish {
        /// The pass.
        pass: PassId,
        /// The result of the pass.
        outcome: PassOutcome,
    },
}

/// The passes that a compactor runs. A shard has at most one compactor for each variant.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum PassFilter {
    /// Passes of any length.
    All,
    /// Only short passes, which therefore never wait for a long one. See [`PassPlan::is_short`].
    Short,
}

/// A position among the compacted streams of a shard. The default is the start.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ScanCursor {
    pub(crate) group: GroupId,
    pub(crate) slot: u32,
}

impl Default for ScanCursor {
    fn default() -> Self {
        Self { group: GroupId::METADATA, slot: 0 }
    }
}

/// The reply to [`CompactionRequest::Begin`].
#[derive(Debug, Clone)]
pub struct ScanResult {
    /// The pass that has begun, if a stream was due.
    pub plan: Option<PassPlan>,
    /// The position at which to continue, or `None` after the last stream.
    pub next: Option<ScanCursor>,
}

/// The ID of a pass, which is valid for one leader and term.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct PassId {
    /// The group of the stream.
    pub group: GroupId,
    /// The compacted stream.
    pub stream: StreamId,
    pub(crate) term: u64,
    /// The time at which the leader took office, on the monotonic clock. The term does not suffice: a Standard or
    /// Express shard that reopens before its term is durable uses that term again, and its compactors keep running.
    pub(crate) leader_since_us: u64,
    pub(crate) number: u64,
}

/// The inputs of a pass.
#[derive(Debug, Clone)]
pub struct PassPlan {
    /// The ID of the pass.
    pub id: PassId,
    /// The stream's basin.
    pub basin: BasinId,
    /// The stream's name.
    pub name: StreamName,
    /// The stream's settings. The pass is abandoned if they change.
    pub config: Arc<CompactionConfig>,
    /// The sequence number at which the first new part starts: the first that is untrimmed, or the one at which an
    /// interrupted pass continues.
    pub first_seq_num: u64,
    /// The first record whose key may also occur earlier in the stream.
    pub dirty_seq_num: u64,
    /// The end of the current base, or `owner_first_seq_num` if there is none.
    pub base_end_seq_num: u64,
    /// The first of the stream's own records. The new base must extend at least to here.
    pub owner_first_seq_num: u64,
    /// The sequence number at which the pass ends at the latest: the last stable offset, or the end of the interrupted
    /// pass that it continues.
    pub stable_seq_num: u64,
    /// No aborted transaction has a record from here up to `stable_seq_num`.
    pub aborted_end_seq_num: u64,
    /// Records that arrived in this second or later are within the minimum lag. `None` if there is no minimum.
    pub min_lag_cutoff_s: Option<u32>,
    /// Tombstones below this sequence number have been kept for long enough.
    pub expired_seq_num: u64,
    /// True if the base has expired tombstones that no pass has considered yet.
    pub has_expired_tombstones: bool,
    /// The start of the newest records, which the pass leaves alone.
    pub active: ActiveSegment,
    /// The estimated size of the base and the dirty records, in metered bytes.
    pub input_bytes: u64,
    /// The number of parts that the pass may write. It is at least 1.
    pub parts_max: usize,
    /// True if the pass continues one that was interrupted.
    pub is_continued: bool,
}

impl PassPlan {
    /// Returns an upper bound on the number of dirty keys.
    #[must_use]
    pub const fn keys_max(&self) -> u64 {
        self.stable_seq_num - self.dirty_seq_num
    }

    /// Returns true if the pass takes about a second at most, and its key map is so small that it counts as a buffer.
    #[must_use]
    pub const fn is_short(&self) -> bool {
        self.input_bytes <= SHORT_BYTES_MAX && self.keys_max() <= SHORT_KEYS_MAX
    }
}

/// The start of the records that Kafka would have in its active segment: the first frame that meets both limits.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ActiveSegment {
    /// The metered bytes of the stream's own records before the frame, at least.
    pub after_bytes: u64,
    /// The arrival time of the frame in seconds since the Unix epoch, at least.
    pub since_s: u32,
}

impl ActiveSegment {
    /// Lets a pass compact even the newest record.
    pub const EMPTY: Self = Self { after_bytes: u64::MAX, since_s: u32::MAX };
}

/// The way in which a pass ended.
#[derive(Debug, Clone)]
pub enum PassOutcome {
    /// The last part is complete.
    Rewritten(PassSummary),
    /// Nothing could be compacted, because the first record is within the minimum lag or the active segment.
    WithinMinLag {
        /// The arrival time of that record, in seconds since the Unix epoch.
        arrived_s: u32,
    },
    /// The pass failed, and the parts that have not been switched must be discarded.
    Failed,
}

/// The result of a pass up to the end of a part.
#[derive(Debug, Clone, Default)]
pub struct PassSummary {
    /// The end of the part.
    pub written_seq_num: u64,
    /// The end of the pass.
    pub end_seq_num: u64,
    /// The end of the last range that reads skipped, or 0. The shard verifies that the range was trimmed.
    pub skipped_seq_num: u64,
    /// The arrival times of the records that were not in the previous base.
    pub arrivals: RecordMarks,
    /// The arrival time of the record at `end_seq_num` in seconds since the Unix epoch, if the pass saw it.
    pub next_arrived_s: Option<u32>,
    /// True if a tombstone became the only record of its key in this part.
    pub has_new_tombstones: bool,
    /// The number of records that were removed.
    pub removed_count: u64,
}

const SHORT_BYTES_MAX: u64 = 64 << 20;
/// The key map of a short pass takes up to 3 MiB.
const SHORT_KEYS_MAX: u64 = 1 << 16;
