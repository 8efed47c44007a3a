//! Foreground first: the order in which a driver passes events to its shard.
//!
//! An append passes a shard several times, and would wait each time for any long step. A driver therefore holds back
//! the *background* events, such as completed reads, and delivers them in short slices between bursts. They keep their
//! order, and run at full speed while nothing else arrives. A busy shard still gives them a share of its time.
//!
//! See docs/contributors/design/append-path.md#foreground-first.

use std::collections::VecDeque;

use model::planted_bugs::planted;

use crate::event::Event;
use crate::shard::StepKind;

/// The background events of one shard. They are bounded by its jobs in flight, and by the requests of the workers.
#[derive(Debug, Default)]
pub struct BackgroundQueue {
    events: VecDeque<Event>,
    /// The time since which the first event has waited for a slice.
    waiting_since_us: u64,
}

/// What competes with the background events of a shard.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Competition {
    /// The last burst was empty.
    None,
    /// The last burst had foreground events.
    Foreground,
    /// So it had, but the log is filling up. Appends then depend on cleaning, uploads and checkpoints.
    ForegroundInFullLog,
}

impl BackgroundQueue {
    /// Keeps a background event, and returns any other.
    pub fn hold_back(&mut self, now_us: u64, event: Event) -> Option<Event> {
        if !is_background(StepKind::of(&event)) {
            return Some(event);
        }
        if self.events.is_empty() {
            self.waiting_since_us = now_us;
        }
        self.events.push_back(event);
        None
    }

    /// Returns true if no event waits.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.events.is_empty()
    }

    /// Returns the time for which the driver must now deliver events, in microseconds, if it must deliver any.
    #[must_use]
    pub fn slice_us(&self, now_us: u64, competition: Competition) -> Option<u64> {
        let waited_us = now_us.saturating_sub(self.waiting_since_us);
        let earned_us = match competition {
            Competition::None => SLICE_US,
            Competition::Foreground => planted!(waited_us / FOREGROUND_WEIGHT, BackgroundStarves => 0),
            Competition::ForegroundInFullLog => planted!(waited_us, BackgroundStarves => 0),
        };
        (!self.is_empty() && earned_us >= SLICE_US).then_some(earned_us.min(SLICE_US_MAX))
    }

    /// Takes the next event of a slice.
    pub fn pop(&mut self) -> Option<Event> {
        self.events.pop_front()
    }

    /// Records that a slice has ended.
    pub const fn end_slice(&mut self, now_us: u64) {
        self.waiting_since_us = now_us;
    }
}

const fn is_background(kind: StepKind) -> bool {
    match kind {
        StepKind::LogRead | StepKind::Tables | StepKind::Checkpoint | StepKind::List => true,
        // A read request only starts a read, or delivers records from the cache.
        StepKind::Read
        | StepKind::Append
        | StepKind::Change
        | StepKind::Seal
        | StepKind::Apply
        | StepKind::Segment
        | StepKind::Timer
        | StepKind::Message
        | StepKind::Drain => false,
    }
}

/// The usual length of a slice. It ends with the step that passes this time.
pub const SLICE_US: u64 = 200;
/// A long wait for the CPU must not be followed by a long slice.
const SLICE_US_MAX: u64 = 5_000;
/// A busy shard spends this many times as long on the foreground as on the background.
const FOREGROUND_WEIGHT: u64 = 4;
