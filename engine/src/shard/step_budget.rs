//! Step budgets: every step counts its work in *units*, and the shard records the maximum for each kind of step.
//!
//! A unit is about 100 ns of CPU time, such as scanning a frame, releasing an index entry, sending a reply or encoding
//! a checkpoint row. During a step the shard handles no other event, and with the inline driver its worker serves no
//! connection either.
//!
//! Any work that grows with the amount of stored data is therefore split into batches, and [`StepKind::work_max`]
//! limits each kind of step. The simulator checks every step against that limit. `/metrics` reports the longest steps,
//! with the CPU time that the driver measures.

use crate::event::{Event, GroupQuery, Op, TierDone};

macro_rules! kinds {
    ($($variant:ident, $name:literal, $doc:literal;)*) => {
        /// The kind of work that a step performs.
        #[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
        pub enum StepKind {
            #[default]
            $(#[doc = $doc] $variant,)*
        }

        impl StepKind {
            /// All kinds of step.
            pub const ALL: [Self; KINDS_COUNT] = [$(Self::$variant),*];

            /// Returns the kind's name, as used in metric labels.
            #[must_use]
            pub const fn name(self) -> &'static str {
                match self { $(Self::$variant => $name,)* }
            }
        }
    };
}

kinds! {
    Append, "append", "Admits a batch and copies it into the open extent.";
    Read, "read", "Serves a read, a follow or a tail request.";
    Change, "change", "Creates, changes or deletes a stream, basin, lease or access token.";
    List, "list", "Lists streams, reports storage usage, or serves a backup.";
    Seal, "seal", "Ends a burst by sealing and writing the open extent.";
    Apply, "apply", "Applies a durable extent, sends its replies and wakes readers.";
    LogRead, "log_read", "Handles a completed read of the log.";
    Segment, "segment", "Handles a segment that is ready, failed to be prepared, or became reusable.";
    Checkpoint, "checkpoint", "Encodes the next piece of a checkpoint.";
    Tables, "tables", "Performs the next batch of table or tier maintenance.";
    Timer, "timer", "Handles expiry, deletion of empty streams and idle extents.";
    Message, "message", "Handles a message from a peer or from another group.";
    Drain, "drain", "Starts draining for shutdown.";
}

impl StepKind {
    /// Returns the kind of step that handles `event`.
    #[must_use]
    pub const fn of(event: &Event) -> Self {
        match event {
            Event::Request(request) => match request.op.inner() {
                Op::Append(_) | Op::Produce(_) | Op::Producers(_) | Op::Compaction(_) | Op::Restore(_) => Self::Append,
                Op::Read(_)
                | Op::Follow(_)
                | Op::Watch(_)
                | Op::CancelFollow(_)
                | Op::CancelAppend(_)
                | Op::CheckTail { .. }
                | Op::Locate { .. }
                | Op::AppliedIndex { .. }
                | Op::Probe { .. }
                | Op::AwaitApplied { .. }
                | Op::Leadership(_)
                | Op::QueryGroup { query: GroupQuery::Statuses { .. } | GroupQuery::Lineage, .. }
                | Op::FollowerRead(_)
                | Op::ResolveForwarded(_) => Self::Read,
                Op::ListStreams { .. }
                | Op::ListGroupStreams { .. }
                | Op::DescribeStream { .. }
                | Op::MeterStorage(_)
                | Op::QueryGroup {
                    query: GroupQuery::Storage(_) | GroupQuery::Claims { .. } | GroupQuery::Basin(_),
                    ..
                }
                | Op::Backup(_)
                | Op::Class { .. } => Self::List,
                Op::OpenSession { .. }
                | Op::EndSession(_)
                | Op::CreateStream { .. }
                | Op::EnsureStream { .. }
                | Op::ReconfigureStream { .. }
                | Op::GetStreamConfig { .. }
                | Op::DeleteStream { .. }
                | Op::NoteClaim { .. }
                | Op::SyncPartition { .. }
                | Op::TrimStream { .. }
                | Op::MarkLost(_)
                | Op::StartScrub
                | Op::Lease { .. }
                | Op::ClearEpoch { .. }
                | Op::CreateBasin { .. }
                | Op::EnsureBasin { .. }
                | Op::ReconfigureBasin { .. }
                | Op::DeleteBasin { .. }
                | Op::IssueToken { .. }
                | Op::Coordinator { .. }
                | Op::Consumer(_)
                | Op::Cluster(_)
                | Op::Replica(_)
                | Op::RevokeTokenAlone { .. }
                | Op::RevokeToken { .. } => Self::Change,
            },
            Event::BurstEnd => Self::Seal,
            Event::ExtentDurable { .. } => Self::Apply,
            Event::LogRead { .. } | Event::Tier(TierDone::Read(..)) => Self::LogRead,
            Event::SegmentReady { .. }
            | Event::SegmentFailed { .. }
            | Event::SegmentRemoved(_)
            | Event::Allowance(_) => Self::Segment,
            Event::CheckpointWritten | Event::CheckpointFailed { .. } => Self::Checkpoint,
            Event::TableDone(_) | Event::TableFailed { .. } | Event::Tier(_) | Event::Resumed => Self::Tables,
            Event::Timer | Event::Halt(_) | Event::FeatureLevel(_) | Event::ExpectedLevel(_) => Self::Timer,
            Event::Group { .. } | Event::Peer { .. } | Event::Heartbeat { .. } => Self::Message,
            Event::Drain => Self::Drain,
        }
    }

    /// Returns the maximum units of work for a step of this kind.
    #[must_use]
    pub const fn work_max(self) -> u64 {
        match self {
            // One piece of rows, plus one more row.
            Self::Checkpoint => 1_500,
            // A scan of 8,192 frames.
            Self::Read | Self::LogRead => 12_000,
            // An extent of 1,024 operations, the readers that it wakes, and an extent full of deferred requests.
            Self::Apply | Self::Seal => 20_000,
            // Evicting the entries of 1,024 streams, scanning 2,048 rows, and deferred requests.
            Self::Tables => 20_000,
            // 256 due streams, 128 streams of a deleted basin, 4,096 entries at the end of their trim grace period, and
            // postponed work.
            Self::Timer => 17_000,
            Self::Append | Self::Change | Self::List | Self::Segment | Self::Message | Self::Drain => 20_000,
        }
    }
}

/// The longest steps of a shard since startup, indexed by [`StepKind`].
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct LongestSteps {
    /// The largest number of work units in a step.
    pub work: [u64; KINDS_COUNT],
    /// The longest CPU time in nanoseconds, among the steps that the driver measured.
    pub cpu_ns: [u64; KINDS_COUNT],
    /// The number of steps that took more than 1 ms of CPU time.
    pub over_1ms_total: u64,
    /// The number of steps that took more than 5 ms of CPU time.
    pub over_5ms_total: u64,
}

impl LongestSteps {
    /// Records the CPU time of a step, or of several steps of which this kind did the most work.
    pub fn record_cpu_time(&mut self, kind: StepKind, cpu_ns: u64) {
        let longest = &mut self.cpu_ns[kind as usize];
        *longest = cpu_ns.max(*longest);
        self.over_1ms_total += u64::from(cpu_ns > 1_000_000);
        self.over_5ms_total += u64::from(cpu_ns > 5_000_000);
    }
}

/// Counts the work of the current step.
#[derive(Debug, Default)]
pub(crate) struct StepBudget {
    kind: StepKind,
    units: u64,
    steps_total: u64,
    longest: [u64; KINDS_COUNT],
}

impl StepBudget {
    pub(crate) const fn begin(&mut self, kind: StepKind) {
        self.kind = kind;
        self.units = 0;
        self.steps_total += 1;
    }

    pub(crate) const fn add(&mut self, units: u64) {
        self.units += units;
    }

    /// Reclassifies the current step.
    pub(crate) const fn reclassify(&mut self, kind: StepKind) {
        self.kind = kind;
    }

    pub(crate) fn end(&mut self) {
        let longest = &mut self.longest[self.kind as usize];
        *longest = self.units.max(*longest);
    }

    /// Returns the work of the current step so far.
    pub(crate) const fn units(&self) -> u64 {
        self.units
    }

    pub(crate) const fn last(&self) -> (StepKind, u64) {
        (self.kind, self.units)
    }

    pub(crate) const fn steps_total(&self) -> u64 {
        self.steps_total
    }

    pub(crate) const fn longest(&self) -> [u64; KINDS_COUNT] {
        self.longest
    }
}

const KINDS_COUNT: usize = 13;
/// The cost of staging an operation as a frame with its header.
pub(crate) const STAGE_COST: u64 = 4;
/// The cost of applying an operation.
pub(crate) const APPLY_COST: u64 = 4;
/// The cost of removing a stream from its group.
pub(crate) const REMOVE_COST: u64 = 32;
/// The cost of completing or advancing a read, excluding the frames scanned.
pub(crate) const READ_COST: u64 = 8;
/// The cost of flushing or evicting one stream's index entries.
pub(crate) const FLUSH_COST: u64 = 2;
/// The cost of looking up or changing the position of a consumer or subscription in one stream.
pub(crate) const POSITION_COST: u64 = 2;
/// The cost of listing a stream.
pub(crate) const LIST_COST: u64 = 2;
/// The cost of a checkpoint row, excluding its bytes.
pub(crate) const ROW_COST: u64 = 1;
/// The frame bytes that are copied and checksummed in one unit.
pub(crate) const COPIED_BYTES_PER_UNIT: usize = 512;
/// The checkpoint bytes that are encoded and checksummed in one unit.
pub(crate) const ENCODED_BYTES_PER_UNIT: usize = 128;
