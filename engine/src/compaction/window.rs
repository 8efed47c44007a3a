//! Key compaction of a stream whose dirty keys exceed the key map, as a block nested loop join.
//!
//! The pass divides the stream into *windows*: ranges whose keys fit in the map. For each window, it loads those keys,
//! and then reads all later dirty records to find the last occurrence of each. Every survivor is thus written once,
//! however small the map is. The price is one read of the dirty records for each window
//! (docs/contributors/design/compaction.md#running-passes).

use std::ops::Range;

use super::key_map::KeyMap;
use super::source::{PassError, Source};
use crate::event::{CompactionRequest, PassPlan, Reply};

/// The scan that fills the map for one window.
#[derive(Debug)]
pub(super) struct WindowScan {
    source: Source,
    /// It reaches to the end of the pass until a key does not fit.
    window: Range<u64>,
}

impl WindowScan {
    /// Starts the first window of `remaining`, which must reach to the end of the pass. The map must be empty.
    pub(super) fn new(plan: &PassPlan, remaining: Range<u64>) -> Self {
        Self { source: Source::new(plan, remaining.clone()), window: remaining }
    }

    /// Returns the next request, or `None` once the map has the last record of each key in the window.
    pub(super) fn next_read(&mut self, plan: &PassPlan) -> Option<CompactionRequest> {
        self.source.next_read(plan)
    }

    /// Notes the keys in a reply.
    pub(super) fn add(&mut self, plan: &PassPlan, map: &mut KeyMap, reply: Reply) -> Result<(), PassError> {
        self.source.add(plan, reply)?;
        while let Some(frame) = self.source.next_frame() {
            if let Some(rejected) = frame.insert_keys(plan, map)? {
                self.window.end = self.window.end.min(rejected);
                // A clean record supersedes no other.
                self.source.ignore_below(plan.dirty_seq_num);
            }
        }
        Ok(())
    }

    /// Returns the window, and the value for `PassSummary::skipped_seq_num`.
    pub(super) fn finish(self) -> (Range<u64>, u64) {
        (self.window, self.source.skipped_seq_num())
    }
}
