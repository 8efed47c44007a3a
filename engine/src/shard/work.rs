//! What steps cost: each counts *units* of work, and the shard keeps the most that a step of each kind has had.
//!
//! A unit stands for about 100 ns: a frame looked at, an index entry let go, an answer sent, a row of a checkpoint.
//! While a step goes on, its shard hears of nothing else, and with the inline driver no connection of its front either. So
//! whatever grows with what is stored is done in portions, and [`StepKind::work_max`] says what a step of a kind may take at
//! most. The simulator holds every step to it; `/metrics` shows the longest, with the processor time that drivers measure.

use crate::event::{Event, Op, TierDone};

macro_rules! kinds {
    ($($variant:ident, $name:literal, $doc:literal;)*) => {
        /// What a step is about.
        #[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
        pub enum StepKind {
            #[default]
            $(#[doc = $doc] $variant,)*
        }

        impl StepKind {
            /// All of them.
            pub const ALL: [Self; KINDS_COUNT] = [$(Self::$variant),*];

            /// In a word.
            #[must_use]
            pub const fn name(self) -> &'static str {
                match self { $(Self::$variant => $name,)* }
            }
        }
    };
}

kinds! {
    Append, "append", "A batch is admitted and copied.";
    Read, "read", "A read, a follow, a tail.";
    Change, "change", "A stream, basin, lease or token is made, changed or taken away.";
    List, "list", "Streams are listed, or what is stored is counted.";
    Seal, "seal", "The end of a burst: the open extent goes on its way.";
    Apply, "apply", "An extent is durable: what is in it is applied and answered, and readers are woken.";
    LogRead, "log_read", "A piece of the log has come.";
    Segment, "segment", "A segment is ready, or not to be had, or may be used again.";
    Checkpoint, "checkpoint", "The next piece of a checkpoint.";
    Tables, "tables", "The next portion of what is done about tables.";
    Timer, "timer", "Expiry, deletion of empty streams, idle extents.";
    Message, "message", "A group says something to one of this shard.";
    Drain, "drain", "The node stops.";
}

impl StepKind {
    /// Of an event.
    #[must_use]
    pub const fn of(event: &Event) -> Self {
        match event {
            Event::Request(request) => match &request.op {
                Op::Append(_) => Self::Append,
                Op::Read(_)
                | Op::Follow(_)
                | Op::CancelFollow(_)
                | Op::CheckTail { .. }
                | Op::AppliedIndex { .. }
                | Op::Probe { .. }
                | Op::AwaitApplied { .. }
                | Op::Lead(_)
                | Op::Recall { .. } => Self::Read,
                Op::ListStreams { .. } | Op::MeterStorage(_) | Op::OfClass { .. } => Self::List,
                Op::OpenSession { .. }
                | Op::EndSession(_)
                | Op::CreateStream { .. }
                | Op::EnsureStream { .. }
                | Op::ReconfigureStream { .. }
                | Op::GetStreamConfig { .. }
                | Op::DeleteStream { .. }
                | Op::Lease { .. }
                | Op::CreateBasin { .. }
                | Op::EnsureBasin { .. }
                | Op::ReconfigureBasin { .. }
                | Op::DeleteBasin { .. }
                | Op::IssueToken { .. }
                | Op::RevokeToken { .. } => Self::Change,
            },
            Event::BurstEnd => Self::Seal,
            Event::ExtentDurable { .. } => Self::Apply,
            Event::LogRead { .. } | Event::Tier(TierDone::Read(..)) => Self::LogRead,
            Event::SegmentReady { .. } | Event::SegmentFailed { .. } => Self::Segment,
            Event::CheckpointWritten | Event::CheckpointFailed { .. } => Self::Checkpoint,
            Event::TableDone(_) | Event::TableFailed { .. } | Event::Tier(_) | Event::Resumed => Self::Tables,
            Event::Timer => Self::Timer,
            Event::Group { .. } | Event::Peer { .. } => Self::Message,
            Event::Drain => Self::Drain,
        }
    }

    /// Units that a step of this kind may take at most.
    #[must_use]
    pub const fn work_max(self) -> u64 {
        match self {
            // A piece of rows, and one row more.
            Self::Checkpoint => 1_500,
            // 8,192 frames are looked at.
            Self::Read | Self::LogRead => 12_000,
            // An extent of 1,024 operations, the readers that it woke, and an extent full of what waited for room.
            Self::Apply | Self::Seal => 20_000,
            // 1,024 streams whose entries leave memory, 2,048 rows of a sweep, and what waited for room.
            Self::Tables => 20_000,
            // 256 streams whose time has come, 128 of a basin that is gone, 4,096 entries kept for readers, what is behind.
            Self::Timer => 17_000,
            Self::Append | Self::Change | Self::List | Self::Segment | Self::Message | Self::Drain => 20_000,
        }
    }
}

/// The longest steps of a shard since its start, by [`StepKind`].
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct LongestSteps {
    /// Units of work.
    pub work: [u64; KINDS_COUNT],
    /// Processor time in nanoseconds, of steps that a driver has measured.
    pub cpu_ns: [u64; KINDS_COUNT],
    /// Steps that took more than a millisecond of it.
    pub over_1ms_total: u64,
    /// More than five.
    pub over_5ms_total: u64,
}

impl LongestSteps {
    /// Notes what a step, or a few of which this one had the most work, took.
    pub fn measured(&mut self, kind: StepKind, cpu_ns: u64) {
        let longest = &mut self.cpu_ns[kind as usize];
        *longest = cpu_ns.max(*longest);
        self.over_1ms_total += u64::from(cpu_ns > 1_000_000);
        self.over_5ms_total += u64::from(cpu_ns > 5_000_000);
    }
}

/// Counts the work of the step that goes on.
#[derive(Debug, Default)]
pub(crate) struct Work {
    kind: StepKind,
    units: u64,
    steps_total: u64,
    longest: [u64; KINDS_COUNT],
}

impl Work {
    pub(crate) const fn begin(&mut self, kind: StepKind) {
        (self.kind, self.units) = (kind, 0);
        self.steps_total += 1;
    }

    pub(crate) const fn add(&mut self, units: u64) {
        self.units += units;
    }

    /// The step turned out to be about something else.
    pub(crate) const fn turns_into(&mut self, kind: StepKind) {
        self.kind = kind;
    }

    pub(crate) fn end(&mut self) {
        let longest = &mut self.longest[self.kind as usize];
        *longest = self.units.max(*longest);
    }

    /// Of the step that goes on.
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
/// An operation staged: a frame with its header.
pub(crate) const STAGED: u64 = 4;
/// An operation applied.
pub(crate) const APPLIED: u64 = 4;
/// A stream taken out of its group.
pub(crate) const REMOVED: u64 = 32;
/// A read answered or taken to its next piece, beside the frames it looked at.
pub(crate) const READ: u64 = 8;
/// A stream whose rows are given away, or whose entries leave memory.
pub(crate) const LEFT: u64 = 2;
/// A stream listed.
pub(crate) const LISTED: u64 = 2;
/// A row of a checkpoint, beside its bytes.
pub(crate) const ROW: u64 = 1;
/// Bytes of a frame that are copied and summed in a unit.
pub(crate) const COPIED_BYTES: usize = 512;
/// Bytes of a checkpoint that are encoded and summed in a unit.
pub(crate) const BYTES: usize = 128;
